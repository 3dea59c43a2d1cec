"""Find the labels and the best constant answer among the reference answers of prompts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from raft.rewards.answers.column import accepted_answers
from raft.rewards.batches import RuleSource
from raft.rewards.rewards import Rewards
from raft.rewards.source import Candidate
from raft.rewards.sql.expected import is_query
from raft.rewards.sql.rule import Sql
from raft.rollout.prompts import Prompt

MAX_CHARACTERS = 80  # of a label
MIN_PER_LABEL = 4  # prompts on average; with fewer, the answers are not labels that repeat
MAX_GROUPS = 200  # labels that raft evaluate lists


@dataclass(frozen=True)
class Constant:
    """An answer, and its score as the response to every prompt."""

    answer: str
    num_correct: int
    num_prompts: int
    accuracy: float


def best_constant(prompts: Sequence[Prompt], rewards: Rewards) -> Constant | None:
    """Find the reference answer that the most prompts accept; None if the checkers have no reference answers.

    References are compared as texts, without case and outer white space. No checker runs, so answers that are only
    equivalent, such as 0.5 and 1/2, count separately.
    """
    _, references = _references(prompts, rewards)
    counts = Counter(key for texts in references for key in dict.fromkeys(text.casefold() for text in texts))
    if not counts:
        return None
    [(key, count)], total = counts.most_common(1), sum(map(bool, references))
    answer = next(text for texts in references for text in texts if text.casefold() == key)
    return Constant(answer, count, total, count / total)


def labels_of(prompts: Sequence[Prompt], rewards: Rewards) -> tuple[str, list[str]] | None:
    """Return the column of the references and each prompt's label, if they are short texts that repeat."""
    column, references = _references(prompts, rewards)
    labels = [texts[0] for texts in references if len(texts) == 1 and len(texts[0]) <= MAX_CHARACTERS]
    repeats = 2 <= len({*labels}) <= min(MAX_GROUPS, len(labels) / MIN_PER_LABEL)
    return (column, labels) if repeats and len(labels) == len(prompts) else None


def _references(prompts: Sequence[Prompt], rewards: Rewards) -> tuple[str, list[list[str]]]:
    """Return the one column that checkers compare responses with, and the accepted answers of each prompt in it."""
    columns: dict[str, str | None] = {}  # with the option index_from of a rule that reads final answers
    for source in (one.source for one in rewards.sources if one.name in rewards.checkers):
        if not isinstance(source, RuleSource):
            columns.setdefault("answer", None)
        elif isinstance(rule := source.rule, Sql) and not any(is_query(one.extra.get(rule.column)) for one in prompts):
            return "", []  # expected rows are not responses
        elif (column := getattr(source.rule, "column", "")) in source.needs:
            columns[column] = getattr(source.rule, "index_from", None)
    if len(columns) != 1:
        return "", []
    [(column, index_from)] = columns.items()

    def accepted(candidate: Candidate) -> list[str]:
        if index_from is None:
            value = candidate.column(column)
            return [str(value)] if isinstance(value, str | int | float) else []
        texts = accepted_answers(candidate, column, index_from)
        return texts if isinstance(texts, list) else []

    found = (accepted(Candidate(prompt.messages, "", extra=prompt.extra)) for prompt in prompts)
    # GSM8K has the final answer after its solution.
    return column, [[*filter(None, (text.rpartition("####")[2].strip() for text in texts))] for texts in found]
