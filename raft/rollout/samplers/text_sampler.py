"""Samplers without a model or tokens: a base class, a wrapper for a user's class, and answers from a data column.

A *draw* identifies one sampling call; a ``TurnDraw`` asks for one turn of multi-turn conversations. The *journal* is
the run's record of finished work, from which it resumes.
"""

from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

from raft.core.config import require
from raft.core.errors import UserError, brief, did_you_mean
from raft.core.terminal import warn_once
from raft.data.cells import messages_in
from raft.data.dialects import with_openai_messages
from raft.data.messages import parse_content, parse_messages
from raft.rewards.functions.loading import call_user_code, load_function, source_code
from raft.rollout.generation import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw, Sampler, TurnDraw, Written, text_samples
from raft.rollout.samplers.kinds import SamplerOptions, short_name
from raft.rollout.samples import Sample
from raft.runs.journal import map_units
from raft.runs.provenance import digest_of_code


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
        # A single unit of work: one rank calls write(), unless the journal has a result under this key.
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


class UserSampler(TextSampler):
    """The user's class, named as ``FILE.py:CLASS``. It needs only a method ``sample``, whose results are checked."""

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
        return sorted(written, key=lambda response: response[0])  # by the index of the prompt

    def _checked(self, sample: Any, num_prompts: int) -> Written:
        prefix = f"{self.flag}: sample returned"
        require(isinstance(sample, Sample), f"{prefix} {brief(sample)}, expected a list of Sample.")
        index, text, reason = sample.prompt_index, sample.response, sample.finish_reason
        require(index in range(num_prompts), f"{prefix} prompt_index {index!r}, expected 0 to {num_prompts - 1}.")
        require(isinstance(text, str), f"{prefix} the response {brief(text)}, expected a text.")
        require(reason in ("eos", "stop", "length"), f"{prefix} {reason!r}, expected eos, stop or length.")
        return index, text, reason


class Column(Sampler):
    """The answers in a column of the prompt data (``column:NAME``): a text, a list of texts, or a conversation.

    In a conversation, the last answer is the response. With tools or an environment, all answers after the last user
    message are replayed, and their tool calls are run.
    """

    is_recorded = True

    def __init__(self, text: str, flag: str, options: SamplerOptions) -> None:
        self.identity = text.removeprefix("column:")  # the column's name
        self.flag = flag

    def sample(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Sample]:
        if isinstance(draw, TurnDraw):  # a user's sampler gets turns through sample(), and may delegate them here
            return self.next_turn(prompts, params, draw)
        answers = []
        for index, prompt in enumerate(prompts):
            answers += [(index, turns[-1], "eos") for turns in self._responses(prompt)]
        return text_samples(answers, prompts, draw, self.identity)

    def next_turn(self, conversations: Sequence[Prompt], params: SamplingParams, draw: TurnDraw) -> list[Sample]:
        """See :meth:`Sampler.next_turn`. A conversation gets no answer once its recorded turns are used up."""
        answers = []
        for index, conversation in enumerate(conversations):
            responses = self._responses(conversation)
            choice = draw.choices[index]  # which of the prompt's recorded responses this conversation replays
            if choice < len(responses) and draw.turn < len(responses[choice]):
                answers.append((index, responses[choice][draw.turn], "eos"))
        return text_samples(answers, conversations, draw, self.identity)

    def responses_per_prompt(self, prompts: Sequence[Prompt], wanted: int) -> int:
        """Return the largest number of responses to any prompt. Raise UserError if the column is missing or invalid."""
        name, columns = self.identity, {key for prompt in prompts for key in prompt.extra}
        require(name in columns, f"{self.flag}: no prompt has the column {name}.{did_you_mean(name, columns)}")
        return max(1, *(len(self._responses(prompt)) for prompt in prompts))

    def check_prompts(self, prompts: Sequence[Prompt]) -> None:
        """See :meth:`Sampler.check_prompts`. Counting the responses reads every value of the column."""
        self.responses_per_prompt(prompts, 1)

    def _responses(self, prompt: Prompt) -> list[list[str]]:
        """Read the responses to a prompt, each as the texts of its turns.

        The cell "4" gives ``[["4"]]``, and ``["4", "four"]`` gives two responses, ``[["4"], ["four"]]``. A conversation
        that ends with a tool call, its result and an answer gives one response with two turns.
        """
        value = prompt.extra.get(self.identity)
        if isinstance(value, str) and value.lstrip().startswith("["):
            value = messages_in(value) or value  # the cell may hold messages written as text
        if _is_conversation(value):
            return [self._final_answers(value, prompt)]
        values = value if isinstance(value, list) else [value]
        if values and all(map(_is_conversation, values)):  # several conversations, each with one response
            return [self._final_answers(item, prompt) for item in values]
        # Each remaining value is a one-turn response: a text, or a single message.
        texts = [self._content(item, prompt) if isinstance(item, dict) else item for item in values]
        if any(isinstance(item, dict | list) for item in texts):
            where = f'{prompt.source}: field "{self.identity}"'
            raise UserError(f"{where}: got {brief(value)}, expected one or more texts.")
        return [[str(item).strip()] for item in texts if item is not None and str(item).strip()]

    def _content(self, message: dict[str, Any], prompt: Prompt) -> Any:
        """Return a message's text. A dict without "content" is returned unchanged, and the caller refuses it."""
        content = message.get("content", message)
        return parse_content(content, prompt.source, self.identity) if isinstance(content, list) else content

    def _final_answers(self, value: object, prompt: Prompt) -> list[str]:
        """Return the texts of a conversation's answers after its last user message."""
        column = self.identity
        row = with_openai_messages(prompt.extra | {column: value}, [column], prompt.source)  # converts other formats
        messages = parse_messages(row[column], prompt.source, column)
        if messages[-1]["role"] != "assistant":
            actual = f"a conversation that ends with a {messages[-1]['role']} message"
            raise UserError(f'{prompt.source}: field "{self.identity}": got {actual}, expected an answer at its end.')
        start = max((i for i, message in enumerate(messages) if message["role"] == "user"), default=0)
        return [message["content"].strip() for message in messages[start:] if message["role"] == "assistant"]


def _roles(value: object) -> list[object]:
    """List the roles of a value's messages. ShareGPT data has the key "from" instead of "role"."""
    messages = value if isinstance(value, list) else []
    return [message.get("role", message.get("from")) for message in messages if isinstance(message, dict)]


def _is_conversation(value: object) -> bool:
    """Whether a value has a message that is not the assistant's. A list of only answers is several responses."""
    return any(role not in (None, "assistant") for role in _roles(value))
