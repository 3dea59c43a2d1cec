"""A run's own correct responses, kept as worked examples for similar prompts."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from raft.core.errors import UserError
from raft.data.chat.jinja_template import SETTINGS_KEY
from raft.data.chat.probes import PROBE
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.thoughts import read, with_thoughts
from raft.data.chat.tool_calls import schemas_of, with_calls
from raft.data.messages import PREFILL, Message, assistant, user
from raft.functional.resemblance import CommonText, Wording, WordingIndex, Words, distinct_words, resemblance
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample
from raft.runs.resume_policy import digest

MAX_SOLUTIONS = 2000
MAX_EXAMPLE_TOKENS = 1024  # the most tokens that all examples together add to a prompt
NUM_EXAMPLES = 4
TRAINING_COST = 3  # the cost of training on a token, as a multiple of a forward pass on it
_MAX_CHARACTERS = 8 * MAX_EXAMPLE_TOKENS  # per solution; a longer one would not fit
_NUM_NEAREST = 64  # the most similar solutions, among which examples with different answers are chosen
_DUPLICATE_RESEMBLANCE = 0.7  # two answers with at least this resemblance count as duplicates


@dataclass(frozen=True)
class Solution:
    """A training prompt with a correct answer. Checkpoints save its fields.

    Attributes:
        key: see :func:`key_of`.
        setting: see :func:`setting_of`.
        turns: the messages of the prompt, without its system message.
        is_written: whether the user wrote the answer.
    """

    prompt_id: str
    key: str
    setting: str
    turns: Sequence[Message]
    answer: str
    is_written: bool = False


def key_of(prompt: Prompt) -> str:
    """Identify a prompt by its messages, so that its copies in other rows count as the same prompt."""
    return digest([prompt.messages])


def text_in(messages: Iterable[Message]) -> str:
    """Join the messages of a prompt, without its system message."""
    return "\n".join(message["content"] for message in messages if message["role"] != "system")


def is_solution(sample: Sample) -> bool:
    """Whether a response is correct, and may be trained on."""
    return bool(sample.correct) and not sample.discarded


def solved_prompts(samples: Iterable[Sample]) -> set[int]:
    """Find the numbers of the prompts that have a solution."""
    return {sample.prompt_index for sample in samples if is_solution(sample)}


def unsolved_prompts(samples: Sequence[Sample]) -> dict[int, Prompt]:
    """Find the prompts that have a wrong response, and no correct one from any source."""
    wrong = {sample.prompt_index: sample.prompt for sample in samples if sample.correct is False}
    return {number: wrong[number] for number in sorted(wrong.keys() - solved_prompts(samples))}


def shows_thoughts(template: ConversationTemplate) -> bool:
    """Whether a template keeps the thoughts of earlier turns. The templates of reasoning models drop them."""
    try:
        return PROBE in template.render_prompt([user("a"), assistant(with_thoughts(PROBE, "b")), user("c")])
    except UserError:
        return False


def with_new_solutions(
    stored: Sequence[Mapping[str, Any]], samples: Sequence[Sample], *, keeps_thoughts: bool
) -> list[Solution]:
    """Add the best correct response to each prompt of an iteration, and keep the latest ``MAX_SOLUTIONS``.

    User-written solutions come last, so that they are the last to be evicted, and win a tie between examples.
    """
    solutions = {fields["key"]: Solution(**fields) for fields in stored}
    best: dict[int, Sample] = {}
    for sample in filter(_can_be_example, samples):
        rival = best.setdefault(sample.prompt_index, sample)
        if (sample.is_written, sample.reward or 0.0) > (rival.is_written, rival.reward or 0.0):
            best[sample.prompt_index] = sample
    for sample in best.values():
        solution = _solution_of(sample, _as_example(sample, keeps_thoughts))
        if solutions.get(solution.key, solution).is_written and not solution.is_written:
            continue
        if len(solution.answer) + sum(len(turn["content"]) for turn in solution.turns) <= _MAX_CHARACTERS:
            solutions.pop(solution.key, None)
            solutions[solution.key] = solution
    return sorted(solutions.values(), key=lambda solution: solution.is_written)[-MAX_SOLUTIONS:]


def _can_be_example(sample: Sample) -> bool:
    return is_solution(sample) and sample.finish_reason != "length" and bool(sample.reading.answer or sample._called)


def _as_example(sample: Sample, keeps_thoughts: bool) -> str:
    if called := sample._called:
        return called.text if keeps_thoughts else with_calls(read(called.content).answer or "", called.calls)
    return _whole_response(sample) if keeps_thoughts else sample.reading.answer or ""


def _whole_response(sample: Sample) -> str:
    """Prepend to a response the prefill or the opening text that the prompt or the template has supplied."""
    candidate = sample.as_candidate()
    if prefill := sample.prompt.messages[-1].get(PREFILL):
        return prefill + candidate.continuation
    return candidate.opening + sample.response


def _solution_of(sample: Sample, answer: str) -> Solution:
    prompt = sample.prompt
    turns = [{"role": turn["role"], "content": turn["content"]} for turn in prompt.messages if turn["role"] != "system"]
    return Solution(prompt.prompt_id, key_of(prompt), setting_of(prompt), turns, answer, sample.is_written)


def setting_of(prompt: Prompt) -> str:
    """Digest what a prompt and its examples must share: the system message, the tools and the template's settings."""
    system = [turn["content"] for turn in prompt.messages if turn["role"] == "system"]
    return digest(
        [system, schemas_of(prompt.messages), [turn[SETTINGS_KEY] for turn in prompt.messages if SETTINGS_KEY in turn]]
    )


class SolutionIndex:
    """An index that finds the solutions whose prompts are worded most like a given prompt.

    Args:
        common: the boilerplate that the task's prompts share, which does not count towards similarity.
    """

    def __init__(self, common: CommonText) -> None:
        self._common = common
        self._words: dict[str, Wording] = {}
        self._by_setting: dict[str, list[Solution]] = {}
        self._indexes: dict[str, WordingIndex] = {}

    def hold(self, solutions: Sequence[Solution]) -> None:
        """Index these solutions in place of the earlier ones. Only new prompts are split into words."""
        cached = self._words
        self._words = {
            solution.key: cached.get(solution.key) or self._common.wording(text_in(solution.turns))
            for solution in solutions
        }
        self._by_setting = defaultdict(list)
        for solution in solutions:
            self._by_setting[solution.setting].append(solution)
        self._indexes = {
            setting: WordingIndex([self._words[solution.key] for solution in group])
            for setting, group in self._by_setting.items()
        }

    def examples_for(self, prompt: Prompt) -> list[Solution]:
        """Return solutions of similar prompts, the most similar first. Those with duplicate answers come last."""
        setting, key = setting_of(prompt), key_of(prompt)
        if setting not in self._indexes:
            return []
        indices = self._indexes[setting].nearest(self._common.wording(text_in(prompt.messages)), _NUM_NEAREST)
        nearest = (self._by_setting[setting][i] for i in indices)
        distinct, duplicates, answers = list[Solution](), list[Solution](), list[Words]()
        for solution in (solution for solution in nearest if solution.key != key):
            answer = distinct_words(solution.answer)
            if any(resemblance(answer, shown) >= _DUPLICATE_RESEMBLANCE for shown in answers):
                duplicates.append(solution)
                continue
            distinct.append(solution)
            answers.append(answer)
            if len(distinct) == NUM_EXAMPLES:
                break
        return [*distinct, *duplicates][:NUM_EXAMPLES]
