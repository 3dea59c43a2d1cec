"""Decide which responses of a run count as correct.

A *source* is one of the run's rewards. A *checker* is a source that gives a verdict, correct or wrong. Where checkers
cannot decide, a response is correct if its reward reaches a threshold.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from raft.rewards.rewards import NamedSource, Rewards
from raft.rollout.prompts import Prompt
from raft.rollout.samples import POLICY, Sample
from raft.runs.files import json_line
from raft.runs.provenance import digest

# If a checker's scores are one of these pairs, 1 means correct. In other pairs, the higher score may be partial credit.
PASS_OR_FAIL = ({0.0, 1.0}, {-1.0, 1.0})


def undeclared(rewards: Rewards) -> list[NamedSource]:
    """List the sources that could be checkers but do not say so: functions, servers, and an environment's reward."""
    possible = [reward for reward in rewards.sources if reward.source.may_be_checker]
    return [reward for reward in possible if reward.correct_score is None and reward.weight > 0]


def least_reward(given: float | None, rewards: Rewards) -> float:
    """Return the lowest reward that counts as correct; -inf if checkers decide. ``given`` is ``--discard_below``."""
    possible_checkers = undeclared(rewards)
    if given is not None and (possible_checkers or not rewards.checkers):
        return given
    if rewards.checkers and not any(reward.source.is_environment_reward for reward in possible_checkers):
        return -math.inf
    if all(reward.source.is_penalty for reward in rewards.sources):
        return 0.0
    return 1.0


def pass_at(samples: Sequence[Sample], n: int, threshold: float, *, has_checkers: bool = False) -> dict[str, float]:
    """Estimate pass@k without bias from n consecutive samples per prompt, for k = 1, 2, 4 ... n (arXiv 2107.03374).

    Args:
        threshold: see :func:`least_reward`.
        has_checkers: skip samples without a verdict, and prompts left empty. If false, an unscored sample is wrong.
    """
    groups = [samples[i : i + n] for i in range(0, len(samples), n)]
    counted = [[sample for sample in group if not has_checkers or sample.correct is not None] for group in groups]
    wrong = [
        [sample.correct is False or not _reaches_threshold(sample, threshold) for sample in group] for group in counted
    ]

    def estimate(k: int) -> float:
        counts = [(sum(flags), len(flags), min(k, len(flags))) for flags in wrong if flags]
        all_wrong_chances = [math.comb(num_wrong, drawn) / math.comb(num, drawn) for num_wrong, num, drawn in counts]
        return 1 - sum(all_wrong_chances) / len(all_wrong_chances) if all_wrong_chances else math.nan

    return {f"skills/pass@{k}": estimate(k) for k in sorted({n, *(2**i for i in range(n.bit_length()))})}


def _reaches_threshold(sample: Sample, threshold: float) -> bool:
    return (-math.inf if sample.reward is None else sample.reward) >= threshold


UNSOLVED_FILE = "unsolved.json"  # in the folder of an iteration
_MAX_COLUMN_CHARACTERS = 1000  # characters; a longer column, such as a database, stays in the data


def unsolved_record(iteration: int, samples: Sequence[Sample]) -> dict[str, Any] | None:
    """List the keys of the ``solved`` prompts, and a row for each ``unsolved`` one. None without a checker."""
    groups: dict[str, list[Sample]] = defaultdict(list)
    for sample in samples:
        is_extra = sample.source != POLICY or sample.branched_at is not None
        is_unusable = is_extra and sample.correct and sample.discarded  # for example, because it is too long
        if sample.correct is not None and not is_unusable:
            groups[record_key(sample.prompt.prompt_id, sample.prompt.messages)].append(sample)
    if not groups:
        return None
    solved = {key: None for key, group in groups.items() if any(sample.correct for sample in group)}
    unsolved = [_row(iteration, group) for key, group in groups.items() if key not in solved]
    return {"solved": [*solved], "unsolved": unsolved}


def record_key(prompt_id: str, messages: Sequence[Mapping[str, str]]) -> str:
    """Identify a prompt. Its ID does not suffice, because several files may number their rows alike."""
    return digest([prompt_id, [turn["content"] for turn in messages]])


def _row(iteration: int, wrong: Sequence[Sample]) -> dict[str, Any]:
    """Describe an unsolved prompt, with a typical one of its ``wrong`` responses."""
    typical = _typical_wrong_sample(wrong)
    prompt = typical.prompt
    columns = {name: value for name, value in prompt.extra.items() if value is not None and name != "prompt_id"}
    return {
        "prompt_id": prompt.prompt_id,
        "iteration": iteration,
        "num_wrong": len(wrong),
        "prompt": [*prompt.messages],
        "columns": {name: value for name, value in columns.items() if _is_short(value)},
        "wrong_response": typical.text,
        "reason": reason_of(typical),
    }


def _typical_wrong_sample(wrong: Sequence[Sample]) -> Sample:
    """Choose the policy's most frequent wrong answer, ignoring second tries and preferring a finished response."""
    first_tries = [sample for sample in wrong if sample.source == POLICY and not sample.is_second_try] or wrong
    counts = Counter(sample.reading.answer for sample in first_tries)
    return max(first_tries, key=lambda sample: (sample.finish_reason != "length", counts[sample.reading.answer]))


def reason_of(sample: Sample) -> str:
    """Say why a response is wrong: the checkers' failure reasons, or else the scores, as for a user's function."""
    scores = (f"{name} gave {score:g}" for name, score in sample.scores.items() if name != "log_ratio")
    reasons = [*(sample.failures.values() or scores)]
    if sample.finish_reason == "length":
        reasons.append("cut off")
    return "; ".join(reasons)


def _is_short(value: object) -> bool:
    try:
        return len(json_line({"": value})) <= _MAX_COLUMN_CHARACTERS
    except TypeError, ValueError, RecursionError:  # rows in memory can hold any object
        return False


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
