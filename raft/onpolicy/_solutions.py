"""A run's own correct responses, kept as worked examples for similar prompts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from raft.core.errors import UserError
from raft.data.chat.probes import PROBE
from raft.data.chat.template_settings import KEY
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.thoughts import read, with_thoughts
from raft.data.chat.tool_calls import schemas_of, with_calls
from raft.data.dialogues import PREFILL, Message, assistant, user
from raft.functional._resemblance import WordIndex, Words, distinct_words, resemblance
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample
from raft.runs.provenance import digest

MAX_SOLUTIONS = 2000
MAX_EXAMPLE_TOKENS = 1024  # that all examples together add to a prompt
NUM_EXAMPLES = 4
_MAX_CHARACTERS = 8 * MAX_EXAMPLE_TOKENS  # of a solution; a longer one would not fit
_NUM_NEAREST = 64  # among which examples with different answers are sought
_SAME_ANSWER = 0.7  # the resemblance from which an answer shows nothing new


@dataclass(frozen=True)
class Solution:
    """A training prompt with a correct answer. Checkpoints save its fields.

    Attributes:
        key: see :func:`key_of`.
        setting: see :func:`setting_of`.
        turns: the other messages of the prompt.
    """

    prompt_id: str
    key: str
    setting: str
    turns: Sequence[Message]
    answer: str


def key_of(prompt: Prompt) -> str:
    """Identify a prompt by its messages, so that its copies in other rows count as the same prompt."""
    return digest([prompt.messages])


def words_in(messages: Iterable[Message]) -> Words:
    """List the words of a prompt, without those of its system message."""
    return distinct_words("\n".join(message["content"] for message in messages if message["role"] != "system"))


def is_solution(sample: Sample) -> bool:
    """Whether a response is correct, and may be trained on."""
    return bool(sample.correct) and not sample.discarded


def shows_thoughts(template: ConversationTemplate) -> bool:
    """Whether a template keeps the thoughts of earlier turns. Those of models that were trained to think drop them."""
    try:
        return PROBE in template.render_prompt([user("a"), assistant(with_thoughts(PROBE, "b")), user("c")])
    except UserError:
        return False


def with_new_solutions(
    stored: Sequence[Mapping[str, Any]], samples: Sequence[Sample], *, keeps_thoughts: bool
) -> list[Solution]:
    """Add the best correct response to each prompt of an iteration, and keep the latest ``MAX_SOLUTIONS``."""
    solutions = {fields["key"]: Solution(**fields) for fields in stored}
    best: dict[int, Sample] = {}
    for sample in filter(_can_be_example, samples):
        rival = best.setdefault(sample.prompt_index, sample)
        if (sample.reward or 0.0) > (rival.reward or 0.0):
            best[sample.prompt_index] = sample
    for sample in best.values():
        solution = _solution_of(sample, _as_example(sample, keeps_thoughts))
        if len(solution.answer) + sum(len(turn["content"]) for turn in solution.turns) <= _MAX_CHARACTERS:
            solutions.pop(solution.key, None)
            solutions[solution.key] = solution
    return [*solutions.values()][-MAX_SOLUTIONS:]


def _can_be_example(sample: Sample) -> bool:
    return is_solution(sample) and sample.finish_reason != "length" and bool(sample.reading.answer or sample._called)


def _as_example(sample: Sample, keeps_thoughts: bool) -> str:
    if called := sample._called:
        return called.text if keeps_thoughts else with_calls(read(called.content).answer or "", called.calls)
    return _whole_response(sample) if keeps_thoughts else sample.reading.answer or ""


def _whole_response(sample: Sample) -> str:
    """Join a response with its beginning, if the prompt or the template has written that."""
    candidate = sample.as_candidate()
    if prefill := sample.prompt.messages[-1].get(PREFILL):
        return prefill + candidate.continuation
    return candidate.opening + sample.response


def _solution_of(sample: Sample, answer: str) -> Solution:
    prompt = sample.prompt
    turns = [{"role": turn["role"], "content": turn["content"]} for turn in prompt.messages if turn["role"] != "system"]
    return Solution(prompt.prompt_id, key_of(prompt), setting_of(prompt), turns, answer)


def setting_of(prompt: Prompt) -> str:
    """Digest what a prompt and its examples must share: the system message, the tools and the template's settings."""
    system = [turn["content"] for turn in prompt.messages if turn["role"] == "system"]
    return digest([system, schemas_of(prompt.messages), [turn[KEY] for turn in prompt.messages if KEY in turn]])


class SolutionIndex:
    """Solutions by the words of their prompts.

    Args:
        ignored: words that do not make two prompts similar.
    """

    def __init__(self, ignored: Words) -> None:
        self._ignored = ignored
        self._words: dict[str, Words] = {}
        self._by_setting: dict[str, list[Solution]] = {}
        self._indexes: dict[str, WordIndex] = {}

    def hold(self, solutions: Sequence[Solution]) -> None:
        """Index these solutions in place of the earlier ones. Only new prompts are split into words."""
        known = self._words
        self._words = {one.key: known.get(one.key) or words_in(one.turns) - self._ignored for one in solutions}
        self._by_setting = defaultdict(list)
        for solution in solutions:
            self._by_setting[solution.setting].append(solution)
        self._indexes = {
            setting: WordIndex([self._words[solution.key] for solution in some])
            for setting, some in self._by_setting.items()
        }

    def examples_for(self, prompt: Prompt) -> list[Solution]:
        """Return solutions of similar prompts, the nearest first. Those whose answers show nothing new come last."""
        setting, key = setting_of(prompt), key_of(prompt)
        if setting not in self._indexes:
            return []
        found = self._indexes[setting].nearest(words_in(prompt.messages) - self._ignored, _NUM_NEAREST)
        nearest = (self._by_setting[setting][place] for place, _ in found)
        different, repeating, answers = list[Solution](), list[Solution](), list[Words]()
        for solution in (solution for solution in nearest if solution.key != key):
            answer = distinct_words(solution.answer)
            if any(resemblance(answer, shown) >= _SAME_ANSWER for shown in answers):
                repeating.append(solution)
                continue
            different.append(solution)
            answers.append(answer)
            if len(different) == NUM_EXAMPLES:
                break
        return [*different, *repeating][:NUM_EXAMPLES]
