"""A user's class as a sampler: ``FILE.py:CLASS``. It needs only a method ``sample`` that returns texts in samples."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

from raft.core.config import require
from raft.core.errors import brief
from raft.core.terminal import warn_once
from raft.rewards.functions.registered import call_own_code, load_function, source_code
from raft.rollout.parameters import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw, TurnDraw, Written, text_samples
from raft.rollout.samplers.kinds import SamplerOptions, short_name
from raft.rollout.samples import Sample
from raft.runs.journal import map_units
from raft.runs.provenance import digest_of_code


class OwnSampler:
    """Calls the class on one rank and journals its samples, so that it need not know about ranks or resuming."""

    template = None

    def __init__(self, text: str, flag: str, options: SamplerOptions) -> None:
        self.name, self.flag = short_name(text), f"{flag} {text}"
        self.own = call_own_code(self.flag, load_function(text, flag))
        expected = "expected a class with a method sample(self, prompts, k, params, draw)"
        require(callable(getattr(self.own, "sample", None)), f"{self.flag}: found no method sample, {expected}.")
        self.identity = digest_of_code(source_code(text)) or text

    def sample(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Sample]:
        """See :class:`raft.rollout.samplers.interface.Sampler`."""

        asked = [replace(prompt, messages=prompt.guided or prompt.messages, guided=()) for prompt in prompts]

        def write(_: int = 0) -> list[Written]:
            return self._checked(call_own_code(self.flag, self.own.sample, asked, k, params, draw), len(prompts))

        if isinstance(draw, TurnDraw):
            return text_samples(write(), prompts, draw, self.name)
        key = [[[prompt.messages, prompt.extra] for prompt in asked], k, asdict(params), draw.seed]
        (written,) = map_units(f"{draw.name}/{self.name}", 1, write, key=lambda _: [*key, self.identity])
        if len(written) < k * len(prompts):
            warn_once(f"{self.flag}: sample returned fewer than k = {k} responses to some prompts")
        return text_samples(written, prompts, draw, self.name)

    def _checked(self, samples: Any, num_prompts: int) -> list[Written]:
        written = []
        for sample in samples if isinstance(samples, list | tuple) else [samples]:
            found = f"{self.flag}: sample returned"
            require(isinstance(sample, Sample), f"{found} {brief(sample)}, expected a list of Sample.")
            index, text, reason = sample.prompt_index, sample.response, sample.finish_reason
            require(index in range(num_prompts), f"{found} prompt_index {index!r}, expected 0 to {num_prompts - 1}.")
            require(isinstance(text, str), f"{found} the response {brief(text)}, expected a text.")
            require(reason in ("eos", "stop", "length"), f"{found} {reason!r}, expected eos, stop or length.")
            written.append((index, text, reason))
        return sorted(written, key=lambda one: one[0])
