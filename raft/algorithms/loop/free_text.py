"""Find out whether the checkers of a run accept free text, for which RAFT has an anchor by default.

A *checker* is a reward that verifies correctness. A checker with a *reference*, such as an answer or tests, pins down
what a correct response says, and the model may have to move far from its initial weights to say it. A checker of
*conditions*, such as words that the prompt asks for, accepts any text that meets them. Only the anchor (a KL term in
the loss) then keeps the model from learning nonsense that meets the conditions.

So a run gets the anchor if it has a checker of conditions and no checker with a reference. Other checkers, such as a
format check, do not affect that choice.
"""

from collections.abc import Iterator, Mapping, Sequence
from enum import IntEnum
from typing import Any

from raft.algorithms.loop.config import OnPolicyConfig
from raft.data.split import spread
from raft.functional.resemblance import boilerplate
from raft.functional.words import folded, words_of
from raft.rewards.kinds import Kind, kind_of
from raft.rewards.references import has_reference, valid_specs
from raft.rollout.prompts import Prompt

_NUM_PROMPTS = 256  # prompts to inspect, to tell conditions from references
_MIN_SHOWN_FRACTION = 0.9  # a column is a condition if more than this fraction of the prompts show its value
_ANSWER_WORDS = {"answer", "label", "solution", "reference", "gold", "truth", "correct"}
_ANSWER_LAST_WORDS = {"expected", "output", "result", "response", "completion", "target"}  # but not output_format


class _CheckerType(IntEnum):
    """The kind of thing that a checker tests. With several checkers, the lowest value decides."""

    REFERENCE = 0
    CONDITIONS = 1
    OTHER = 2


_CONDITIONS_RESULT = _CheckerType.CONDITIONS, ""


def reason_to_move_far(config: OnPolicyConfig, prompts: Sequence[Prompt]) -> str | None:
    """Say why the model may have to move far. Return "" if it need not, and None with episodes or no checker."""
    kinds = map(kind_of, valid_specs(vars(config.reward), "reward"))
    checkers = [kind for kind in kinds if kind.correct_score is not None]
    if config.acting.acts or not checkers:
        return None
    inspected = spread(prompts, _NUM_PROMPTS)
    verdicts = [_classify(checker, inspected) for checker in checkers]
    return min(verdicts, key=lambda verdict: verdict[0])[1]


def _classify(checker: Kind, prompts: Sequence[Prompt]) -> tuple[_CheckerType, str]:
    """Tell what a checker tests, and why the model may then have to move far."""
    spec = checker.spec
    if (spec.kind, spec.target) == ("rule", "json") and not spec.options.get("column"):
        return _CheckerType.OTHER, "rule:json asks for a new form of answer"
    if (uses_reference := has_reference(spec)) is not None:
        return (
            (_CheckerType.REFERENCE, f"rule:{spec.target} knows the right answer")
            if uses_reference
            else _CONDITIONS_RESULT
        )
    if spec.kind not in ("function", "rule"):
        return _CheckerType.OTHER, f"{spec.name} may know the right answers"
    columns = dict.fromkeys(column for prompt in prompts for column in prompt.extra)
    relevant = (column for column in columns if _is_named_as_answer(column) or _varies(column, prompts))
    read_columns = [*filter(checker.names, relevant)]
    if not read_columns:
        reason = f"the checker {spec.name} reads no conditions from the rows, so it may ask for a new form of answer"
        return _CheckerType.OTHER, reason
    for column in read_columns:
        if _is_named_as_answer(column) or not _is_condition(column, prompts):
            return _CheckerType.REFERENCE, f"the checker {spec.name} has a reference, the column {column}"
    return _CONDITIONS_RESULT


def _varies(column: str, prompts: Sequence[Prompt]) -> bool:
    """Whether a column differs between rows. A constant, such as a task name, is neither reference nor condition."""
    return len({repr(prompt.extra.get(column)) for prompt in prompts}) > 1


def _is_named_as_answer(column: str) -> bool:
    """Whether a column's name suggests an answer. Values cannot tell if a prompt contains its answer (extraction)."""
    words = [word.removesuffix("s") for word in words_of(folded(column))]
    if not _ANSWER_WORDS.isdisjoint(words):
        return True
    return not _ANSWER_LAST_WORDS.isdisjoint(words[-1:])


def _is_condition(column: str, prompts: Sequence[Prompt]) -> bool:
    """Whether a column only repeats what its prompt asks for, such as the words to use.

    Words that all prompts share do not count: a prompt that lists every label does not reveal the right label.
    """
    prompt_words = [_words(*(turn["content"] for turn in prompt.messages)) for prompt in prompts]
    common = boilerplate(prompt_words)
    values = (_words(*_texts(prompt.extra.get(column))) for prompt in prompts)
    is_shown = [
        value <= words and not value <= common for value, words in zip(values, prompt_words, strict=True) if value
    ]
    return sum(is_shown) > _MIN_SHOWN_FRACTION * len(is_shown)


def _words(*texts: str) -> frozenset[str]:
    """Collect words and numbers, except single Latin letters: those are tags or choices, and match by chance."""
    words = (word for text in texts for word in words_of(folded(text)))
    return frozenset(word for word in words if not (len(word) == 1 and word.isascii() and word.isalpha()))


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, Mapping):
        value = [*value.values()]
    if isinstance(value, list | tuple):
        yield from (text for part in value for text in _texts(part))
    elif value is not None:
        yield str(value)
