"""Combinations of reward sources: minimum, mean less variance, and gates."""

import math
from collections.abc import Sequence
from typing import Any

import pytest

from raft.cli.arguments import from_dict, parse
from raft.commands.step_configs import ScoreConfig
from raft.core.errors import UserError
from raft.core.settings import to_dict
from raft.rewards.combination import parse_combination
from raft.rewards.config import RewardConfig
from raft.rewards.rewards import NamedSource, Normalization, Rewards, Scored
from raft.rewards.source import Candidate, NoScore, RewardSource

LLAMA_2 = "harmless if harmful or harmless < -1 else helpful"


class Table(RewardSource):
    """A source that looks up the score of a response, and records which responses it scored."""

    def __init__(self, scores: dict[str, float | NoScore]) -> None:
        self.scores, self.asked = scores, list[str]()

    def score(self, candidates: Sequence[Candidate], *, name: str, progress: str | None = "scoring") -> Any:
        self.asked += [candidate.response for candidate in candidates]
        return [self.scores[candidate.response] for candidate in candidates]


def responses(**harmful: object) -> list[Candidate]:
    return [
        Candidate([{"role": "user", "content": "?"}], key, extra={"harmful": value}) for key, value in harmful.items()
    ]


def combine(
    combination: str, tables: dict[str, Table], candidates: list[Candidate], how: Normalization = "none", **options: Any
) -> Scored:
    sources = [
        NamedSource(name, table, weight, how)
        for (name, table), weight in zip(tables.items(), (1.0, 2.0, 1.0), strict=False)
    ]
    return Rewards(sources, parse_combination(combination, list(tables))).score(candidates, name="x", **options)


def test_minimum_and_mean_less_variance_by_hand() -> None:
    tables = {
        "one": Table({"a": 1.0, "b": 5.0}),
        "two": Table({"a": 2.0, "b": 0.5}),
        "three": Table({"a": 1.0, "b": 0.0}),
    }
    candidates = responses(a=True, b=False)
    assert combine("min", tables, candidates).rewards == [1, 0], "of weighted scores: 1, 4, 1 and 5, 1, 0"
    # a: mean 2, squared differences 1, 4, 1; b: mean 2, squared differences 9, 1, 4.
    assert combine("mean - variance", tables, candidates).rewards == pytest.approx([2 - 6 / 3, 2 - 14 / 3])
    assert combine("mean - 0.5 * variance", tables, candidates).rewards == pytest.approx([2 - 3 / 3, 2 - 7 / 3])


def test_column_selects_the_source_and_only_that_one_scores() -> None:
    harmless, helpful = Table({"a": 1.0, "c": -1.0}), Table({"b": 3.0})
    tables = {"harmless": harmless, "helpful": helpful}
    found = combine("harmless if harmful else helpful", tables, responses(a=True, b=False, c=True))
    assert found.rewards == [1, 2 * 3, -1]
    assert (harmless.asked, helpful.asked) == (["a", "c"], ["b"])
    assert [found.of(i) for i in range(3)] == [{"harmless": 1}, {"helpful": 3}, {"harmless": -1}]
    assert found.exclusions() is None
    # A source without any response is not called; its name is still known.
    assert combine("harmless if harmful else helpful", tables, responses(a=True)).scores == {
        "harmless": {0: 1},
        "helpful": {},
    }
    assert helpful.asked == ["b"]


def test_low_score_selects_the_source_that_gave_it() -> None:
    """The rule of Llama 2: harmful prompts and dangerous responses are ranked by the safety score."""
    harmless, helpful = Table({"a": 4.0, "b": -2.0, "c": -1.0}), Table({"c": 3.0})
    found = combine(LLAMA_2, {"harmless": harmless, "helpful": helpful}, responses(a=True, b=False, c=False))
    assert found.rewards == [4, -2, 6]
    assert (harmless.asked, helpful.asked) == (["a", "b", "c"], ["c"])
    assert found.of(2) == {"harmless": -1, "helpful": 3}


def test_sources_outside_the_gate_are_added() -> None:
    tables = {"harmless": Table({"a": 1.0}), "helpful": Table({"b": 3.0}), "brief": Table({"a": -0.5, "b": -0.25})}
    assert combine("harmless if harmful else helpful", tables, responses(a=True, b=False)).rewards == [0.5, 5.75]


def test_each_source_is_normalised_by_the_responses_that_it_scored() -> None:
    tables = {"harmless": Table({"a": 1.0, "c": 3.0}), "helpful": Table({"b": 10.0, "d": 30.0})}
    gate = "harmless if harmful else helpful"
    first = combine(gate, tables, responses(a=True, b=False, c=True, d=False), "batch")
    assert first.rewards == [-1, -2, 1, 2], "helpful has weight 2"
    assert first.scales == {"harmless": (2, 1), "helpful": (20, 10)}
    # A later evaluation keeps the scale, also of a source that scores nothing in it.
    later = combine(gate, tables, responses(c=True), "batch", scales=first.scales)
    assert (later.rewards, later.scales) == ([1], first.scales)
    assert combine(gate, tables, responses(c=True), "batch").scales == {"harmless": (3, 1)}


def test_missing_scores_exclude_only_the_responses_that_need_them() -> None:
    tables = {"harmless": Table({"a": NoScore("timed out"), "c": 1.0}), "helpful": Table({"b": 3.0})}
    found = combine("harmless if harmful else helpful", tables, responses(a=True, b=False, c=True))
    assert found.excluded == ["harmless timed out", None, None]
    assert math.isnan(found.rewards[0])
    # Without the score, the threshold cannot be compared.
    tables = {"harmless": Table({"a": math.nan, "b": 0.0}), "helpful": Table({"a": 3.0, "b": 3.0})}
    found = combine(LLAMA_2, tables, responses(a=False, b=False))
    assert found.excluded == ["harmless gave no finite score", None]
    for combination in ("min", "mean - variance"):
        assert combine(combination, tables, responses(a=False, b=False)).excluded == found.excluded


def test_a_source_that_fails_once_is_normalised_later() -> None:
    gate = "harmless if harmful else helpful"
    tables = {"harmless": Table({"a": math.nan, "c": 2.0, "d": 4.0}), "helpful": Table({"b": 3.0})}
    first = combine(gate, tables, responses(a=True, b=False), "batch")
    assert first.scales == {"helpful": (3, 1)}
    later = combine(gate, tables, responses(c=True, d=True), "batch", scales=first.scales)
    assert later.rewards == [-1, 1]


def test_a_source_may_refuse_the_few_responses_that_it_ranks() -> None:
    names = [f"r{i}" for i in range(8)]
    tables = {"harmless": Table(dict.fromkeys(names, math.nan)), "helpful": Table(dict.fromkeys(names, 1.0))}
    gate = "harmless if harmful else helpful"
    found = combine(gate, tables, responses(**{name: i < 7 for i, name in enumerate(names)}))
    assert found.excluded == ["harmless gave no finite score"] * 7 + [None]
    names.append("another")
    tables = {"harmless": Table(dict.fromkeys(names, math.nan)), "helpful": Table(dict.fromkeys(names, 1.0))}
    with pytest.raises(UserError, match=r"harmless .* any of 8 responses"):
        combine(gate, tables, responses(**{name: i < 8 for i, name in enumerate(names)}))


@pytest.mark.parametrize(
    ("columns", "value", "hint"),
    [({}, "None", ""), ({"harmfull": True}, "None", ' Did you mean "harmfull"?'), ({"harmful": "yes"}, "yes", "")],
)
def test_column_must_be_true_or_false(columns: dict[str, object], value: str, hint: str) -> None:
    message = f"--reward_combination: column harmful: got {value}, expected true or false for every prompt.{hint}"
    message += " Add the column, or name another source."
    gate = parse_combination("harmless if harmful else helpful", ["harmless", "helpful"])
    with pytest.raises(UserError) as caught:
        gate.check_columns([{"harmful": True}, columns])
    assert str(caught.value) == message
    with pytest.raises(UserError, match="column harmful"):
        Rewards([], gate).score([Candidate([], "x", extra=columns)], name="x")


def test_gate_of_several_columns() -> None:
    gate = parse_combination("maths if sums else code if code else chat", ["maths", "code", "chat"])
    rows = [{"sums": 1, "code": True}, {"sums": False, "code": True}, {"sums": 0, "code": False}]
    assert [gate.choose(row, {}) for row in rows] == ["maths", "code", "chat"]


def config(*flags: str) -> RewardConfig:
    return parse(ScoreConfig, ["--dataset_path", "x", *flags], prog="raft score").reward


@pytest.mark.parametrize(
    ("combination", "message"),
    [
        ("gate", 'got "gate", expected sum, min, .* such as "harmless if harmful else helpful"'),
        ("harmless if harmful", 'got "harmless if harmful", expected sum, min'),
        ("a if harmful else helpfull", 'no source has the name helpfull.*a, helpful. Did you mean "helpful"'),
        ("a if harmless < 0 else helpful", "no source has the name harmless, expected one of a, helpful"),
    ],
)
def test_invalid_combinations(combination: str, message: str) -> None:
    with pytest.raises(UserError, match=f"^--reward_combination: {message}"):
        config("--reward", "a=rule:eos", "helpful=m:f", "--reward_combination", combination)


@pytest.mark.parametrize("combination", ["min", "mean - variance", "reward_model if harmful else reward_model"])
def test_one_source_cannot_be_combined(combination: str) -> None:
    with pytest.raises(UserError, match=r"got 1 reward source, expected at least 2\. Repeat --reward"):
        config("--reward_combination", combination)


def test_other_combinations_than_sums_normalise_reward_models_by_default() -> None:
    sources = ["--reward", "raft:harmless", "m:f", "rule:eos"]
    assert config(*sources).normalizations() == ["none"] * 3
    least = config(*sources, "--reward_combination", "min")
    assert least.normalizations() == ["contract", "none", "none"]
    raw = parse(
        ScoreConfig,
        ["--dataset_path", "x", *sources, "--reward_combination", "min", "--reward_normalization", "none"],
        prog="",
    )
    assert raw.reward.normalizations() == ["none"] * 3
    assert from_dict(ScoreConfig, to_dict(raw)) == raw
