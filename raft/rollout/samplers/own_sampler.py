"""A user's class as a sampler: ``FILE.py:CLASS``. It needs only a method ``sample`` that returns texts in samples."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raft.core.config import require
from raft.core.errors import brief
from raft.rewards.functions.registered import call_own_code, load_function, source_code
from raft.rollout.parameters import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw, Written
from raft.rollout.samplers.kinds import SamplerOptions
from raft.rollout.samplers.text_sampler import TextSampler
from raft.rollout.samples import Sample
from raft.runs.provenance import digest_of_code


class OwnSampler(TextSampler):
    """Calls the user's class, and checks what it returns."""

    def __init__(self, text: str, flag: str, options: SamplerOptions) -> None:
        super().__init__(text, flag, options)
        self.instance = call_own_code(self.flag, load_function(text, flag))
        expected = "expected a class with a method sample(self, prompts, k, params, draw)"
        require(callable(getattr(self.instance, "sample", None)), f"{self.flag}: found no method sample, {expected}.")
        self.identity = digest_of_code(source_code(text)) or text

    def write(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Written]:
        num_prompts = len(prompts)  # the user's code may change the list
        samples = call_own_code(self.flag, self.instance.sample, prompts, k, params, draw)
        if not isinstance(samples, list | tuple):
            samples = [samples]
        written = [self._checked(sample, num_prompts) for sample in samples]
        return sorted(written, key=lambda response: response[0])

    def _checked(self, sample: Any, num_prompts: int) -> Written:
        returned = f"{self.flag}: sample returned"
        require(isinstance(sample, Sample), f"{returned} {brief(sample)}, expected a list of Sample.")
        index, text, reason = sample.prompt_index, sample.response, sample.finish_reason
        require(index in range(num_prompts), f"{returned} prompt_index {index!r}, expected 0 to {num_prompts - 1}.")
        require(isinstance(text, str), f"{returned} the response {brief(text)}, expected a text.")
        require(reason in ("eos", "stop", "length"), f"{returned} {reason!r}, expected eos, stop or length.")
        return index, text, reason
