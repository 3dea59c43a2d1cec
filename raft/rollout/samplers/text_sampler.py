"""Text-only samplers: a base class that handles ranks and resuming, and the adapter for a user's sampler class."""

from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

from raft.core.config import require
from raft.core.errors import brief
from raft.core.terminal import warn_once
from raft.rewards.functions.loading import call_user_code, load_function, source_code
from raft.rollout.parameters import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw, Sampler, TurnDraw, Written, text_samples
from raft.rollout.samplers.kinds import SamplerOptions, short_name
from raft.rollout.samples import Sample
from raft.runs.journal import map_units
from raft.runs.resume_policy import digest_of_code


class TextSampler(Sampler):
    """A sampler whose subclass defines only :meth:`write`, which runs on one rank. The journal keeps the result.

    Args:
        text: the value of the flag, with its prefix. It is the default ``identity``.
        flag: the flag that named the sampler, for messages.
    """

    def __init__(self, text: str, flag: str, options: SamplerOptions) -> None:
        self.identity = text
        self.name = short_name(text)
        self.flag = f"{flag} {text}"

    def write(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Written]:
        """Write k responses to each prompt, in the order of the prompts.

        Each response is the index of its prompt, its text, and its finish reason: ``eos``, ``stop`` or ``length``.
        """
        raise NotImplementedError

    def sample(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Sample]:
        """See :meth:`Sampler.sample`."""
        guided = _with_guidance(prompts)
        key = [[[prompt.messages, prompt.extra] for prompt in guided], k, asdict(params), draw.seed, self.identity]
        task = f"{draw.name}/{self.name}"
        (written,) = map_units(task, 1, lambda _: self.write(guided, k, params, draw), key=lambda _: key)
        if len(written) < k * len(prompts):
            warn_once(f"{self.flag}: sample returned fewer than k = {k} responses to some prompts")
        return text_samples(written, prompts, draw, self.name)

    def next_turn(self, conversations: Sequence[Prompt], params: SamplingParams, draw: TurnDraw) -> list[Sample]:
        """See :meth:`Sampler.next_turn`."""
        written = self.write(_with_guidance(conversations), 1, params, draw)
        return text_samples(written, conversations, draw, self.name)


def _with_guidance(prompts: Sequence[Prompt]) -> list[Prompt]:
    """Put ``--sampling_system`` and ``--sampling_examples`` into the messages of the prompts."""
    return [replace(prompt, messages=prompt.guided or prompt.messages, guided=()) for prompt in prompts]


# ----------------------------------------------------------------------------------------------------------------------
# A user's class as a sampler: ``FILE.py:CLASS``. The class needs only a method ``sample`` that returns samples.


class OwnSampler(TextSampler):
    """Calls the user's class, and checks what it returns."""

    def __init__(self, text: str, flag: str, options: SamplerOptions) -> None:
        super().__init__(text, flag, options)
        self.instance = call_user_code(self.flag, load_function(text, flag))
        expected = "expected a class with a method sample(self, prompts, k, params, draw)"
        require(callable(getattr(self.instance, "sample", None)), f"{self.flag}: found no method sample, {expected}.")
        self.identity = digest_of_code(source_code(text)) or text

    def write(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Written]:
        num_prompts = len(prompts)  # the user's code may change the list
        samples = call_user_code(self.flag, self.instance.sample, prompts, k, params, draw)
        if not isinstance(samples, list | tuple):
            samples = [samples]
        written = [self._checked(sample, num_prompts) for sample in samples]
        return sorted(written, key=lambda response: response[0])

    def _checked(self, sample: Any, num_prompts: int) -> Written:
        prefix = f"{self.flag}: sample returned"
        require(isinstance(sample, Sample), f"{prefix} {brief(sample)}, expected a list of Sample.")
        index, text, reason = sample.prompt_index, sample.response, sample.finish_reason
        require(index in range(num_prompts), f"{prefix} prompt_index {index!r}, expected 0 to {num_prompts - 1}.")
        require(isinstance(text, str), f"{prefix} the response {brief(text)}, expected a text.")
        require(reason in ("eos", "stop", "length"), f"{prefix} {reason!r}, expected eos, stop or length.")
        return index, text, reason
