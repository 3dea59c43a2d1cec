"""A run's own correct responses, kept as worked examples for similar prompts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from raft.data.dialogues import PREFILL, Message
from raft.functional._resemblance import WordIndex, Words, distinct_words, resemblance
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample
from raft.runs.provenance import digest

MAX_SOLUTIONS = 2000
MAX_EXAMPLE_TOKENS = 1024  # that all examples together add to a prompt
NUM_EXAMPLES = 4
_NUM_NEAREST = 64  # among which examples with different answers are sought
_SAME_ANSWER = 0.7  # the resemblance from which an answer shows nothing new


@dataclass(frozen=True)
class Solution:
    """A training prompt with a correct answer. Checkpoints save its fields.

    Attributes:
        key: see :func:`key_of`.
        system: a digest of the prompt's system message. An answer may be right only under that message.
        turns: the other messages of the prompt.
    """

    prompt_id: str
    key: str
    system: str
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


def with_new_solutions(stored: Sequence[Mapping[str, Any]], samples: Sequence[Sample]) -> list[Solution]:
    """Add the best correct response to each prompt of an iteration, and keep the latest ``MAX_SOLUTIONS``."""
    solutions = {fields["key"]: Solution(**fields) for fields in stored}
    best: dict[int, Sample] = {}
    for sample in filter(_can_be_example, samples):
        rival = best.setdefault(sample.prompt_index, sample)
        if (sample.reward or 0.0) > (rival.reward or 0.0):
            best[sample.prompt_index] = sample
    for solution in map(_solution_of, best.values()):
        solutions.pop(solution.key, None)
        solutions[solution.key] = solution
    return [*solutions.values()][-MAX_SOLUTIONS:]


def _can_be_example(sample: Sample) -> bool:
    return is_solution(sample) and sample.finish_reason != "length" and bool(sample.reading.answer)


def _solution_of(sample: Sample) -> Solution:
    """Keep the answer without its thoughts, as chat templates do for the earlier turns of a conversation."""
    prompt = sample.prompt
    turns = [{key: value for key, value in turn.items() if key != PREFILL} for turn in prompt.messages]
    turns = [turn for turn in turns if turn["role"] != "system"]
    return Solution(prompt.prompt_id, key_of(prompt), _system_of(prompt), turns, sample.reading.answer or "")


def _system_of(prompt: Prompt) -> str:
    return digest([message for message in prompt.messages if message["role"] == "system"])


class SolutionIndex:
    """Solutions by the words of their prompts.

    Args:
        ignored: words that do not make two prompts similar.
    """

    def __init__(self, solutions: Iterable[Solution], ignored: Words) -> None:
        self._ignored = ignored
        self._by_system: dict[str, list[Solution]] = defaultdict(list)
        for solution in solutions:
            self._by_system[solution.system].append(solution)
        self._indexes = {
            system: WordIndex([words_in(solution.turns) - ignored for solution in some])
            for system, some in self._by_system.items()
        }

    def examples_for(self, prompt: Prompt) -> list[tuple[Solution, float]]:
        """Return solutions of similar prompts with their resemblances, the nearest first. Their answers differ."""
        system, key = _system_of(prompt), key_of(prompt)
        if system not in self._indexes:
            return []
        examples: list[tuple[Solution, float]] = []
        answers: list[Words] = []
        for place, closeness in self._indexes[system].nearest(words_in(prompt.messages) - self._ignored, _NUM_NEAREST):
            solution = self._by_system[system][place]
            answer = distinct_words(solution.answer)
            if solution.key == key or any(resemblance(answer, shown) >= _SAME_ANSWER for shown in answers):
                continue
            examples.append((solution, closeness))
            answers.append(answer)
            if len(examples) == NUM_EXAMPLES:
                break
        return examples
