import math
import re
from collections.abc import Sequence
from statistics import NormalDist

import numpy as np
import pytest

from raft.functional.drift import (
    MARKUP,
    Lengths,
    Tally,
    feature_patterns,
    holm,
    intraclass_correlation,
    log_likelihood_ratio,
    log_odds_increase,
    normal_sf,
    peeking_factor,
    response_features,
    tally,
)
from raft.functional.words import split_words


def single(counts: Sequence[float], size: int) -> Tally:
    """Counts of independent responses: one per prompt."""
    rows = np.zeros((size, len(counts)))
    for column, count in enumerate(counts):
        rows[: int(count), column] = 1
    return Tally(rows, np.ones(size))


def test_tally_by_hand() -> None:
    found = tally([{"a", "b"}, {"a"}, set(), {"b", "c"}], ["p", "q", "p", "q"], ["a", "b"])
    assert found.counts.tolist() == [[1, 1], [1, 1]]
    assert found.sizes.tolist() == [2, 2]
    assert found.total.tolist() == [2, 2]
    assert found.size == 4
    assert tally([set()], ["p"], ["a"]).counts.tolist() == [[0]]


def test_intraclass_correlation_by_hand() -> None:
    counts = np.array([[4.0, 2.0, 2.0, 3.0], [4.0, 2.0, 2.0, 3.0], [0.0, 2.0, 2.0, 1.0], [0.0, 2.0, 0.0, 1.0]])
    # Fractions 1/2, 1/2, 3/8, 1/2 of 16, four per prompt: expected 4, 4, 15/4, 4. Residuals 2 2 2 2, none,
    # 1/2 1/2 1/2 3/2, 1 1 1 1: inflations 16 * 4/3 / 4, 0, 3 * 4/3 / (15/4) and 4 * 4/3 / 4.
    assert intraclass_correlation(Tally(counts, np.full(4, 4.0))) == pytest.approx([1.0, 0.0, (16 / 15 - 1) / 3, 1 / 9])
    assert intraclass_correlation(single([3, 0], 10)).tolist() == [0, 0]
    assert intraclass_correlation(Tally(np.array([[5.0]]), np.array([8.0]))).tolist() == [0]


def test_log_likelihood_ratio_is_half_of_g() -> None:
    """G of a 2 x 2 table, cell by cell: 2 * sum(observed * log(observed / expected))."""
    table = np.array([[25.0, 103.0], [5.0, 123.0]])
    expected = table.sum(1, keepdims=True) * table.sum(0, keepdims=True) / table.sum()
    g = 2 * (table * np.log(table / expected)).sum()
    size = np.array([128.0])
    found = log_likelihood_ratio(np.array([25 / 128]), size, np.array([5 / 128]), size)
    assert 2 * found == pytest.approx([g])


def test_log_odds_increase_by_hand() -> None:
    found = log_odds_increase(single([25], 128), [single([5], 128)], prior_responses=20)
    prior = 20 * 30 / 256
    now, start = (25 + prior) / 148, (5 + prior) / 148
    assert found.ratio == pytest.approx([now / start])
    odds = [(y + prior) / (128 + 20 - y - prior) for y in (25, 5)]  # Monroe et al. 2008, equation 15
    assert found.log_odds == pytest.approx([math.log(odds[0] / odds[1])])
    table = np.array([[25 + prior, 123 - prior], [5 + prior, 143 - prior]])
    expected = table.sum(1, keepdims=True) * table.sum(0, keepdims=True) / table.sum()
    assert found.z == pytest.approx([math.sqrt(2 * (table * np.log(table / expected)).sum())])
    error = math.sqrt(1 / table[0, 0] - 1 / 148 + 1 / table[1, 0] - 1 / 148)
    assert found.ratio_low == pytest.approx(found.ratio * math.exp(-1.645 * error))


def test_the_z_score_is_close_to_fishers_exact_test() -> None:
    p = sum(math.comb(30, i) * math.comb(226, 128 - i) for i in range(25, 31)) / math.comb(256, 128)
    exact = -NormalDist().inv_cdf(p)
    z = float(log_odds_increase(single([25], 128), [single([5], 128)]).z[0])
    assert exact == pytest.approx(3.8, abs=0.05)
    assert exact - 0.25 < z <= exact + 0.05


def test_a_decrease_has_a_negative_z_and_no_change_has_0() -> None:
    found = log_odds_increase(single([5, 0, 128, 25], 128), [single([25, 0, 128, 25], 128)])
    assert found.z[0] < -3
    assert found.z[1:] == pytest.approx([0, 0, 0], abs=1e-6)
    assert np.isfinite(found.log_odds).all()
    assert np.isfinite(found.ratio_low).all()


def test_the_parts_of_the_start_are_pooled() -> None:
    together = log_odds_increase(single([20], 100), [single([6], 150)])
    apart = log_odds_increase(single([20], 100), [single([4], 100), single([2], 50)])
    assert apart.z == pytest.approx(together.z)


def test_responses_to_the_same_prompt_count_less() -> None:
    def prompts(counts: list[int]) -> Tally:
        return Tally(np.array(counts, float)[:, None], np.full(len(counts), 8.0))

    spread = log_odds_increase(prompts([2] * 16), [prompts([0] * 15 + [1])])
    clustered = log_odds_increase(prompts([8] * 4 + [0] * 12), [prompts([0] * 15 + [1])])
    assert spread.z[0] > 5
    # 32 of 128 in four prompts count like about four of sixteen, also at the start.
    assert clustered.z[0] < 2


def test_the_increase_explained_by_length_is_excluded() -> None:
    start = single([400], 1600)  # a quarter; twice as long, 1 - (3/4)^2 = 7/16 have it: 700 of 1600
    plain = log_odds_increase(single([700], 1600), [start], prior_responses=1)
    longer = log_odds_increase(single([700], 1600), [start], prior_responses=1, lengthening=2)
    assert plain.z[0] > 11
    assert longer.z == pytest.approx([0], abs=0.05)
    assert longer.log_odds == pytest.approx(plain.log_odds)  # frequencies and ratios are unchanged
    assert longer.ratio_low == pytest.approx(plain.ratio_low)
    beyond = log_odds_increase(single([900], 1600), [start], prior_responses=1, lengthening=2)
    # logit(9/16) - logit(7/16) of logit(9/16) - logit(1/4): the part of the increase that length does not explain
    part = (math.log(9 / 7) - math.log(7 / 9)) / (math.log(9 / 7) - math.log(1 / 3))
    whole = log_odds_increase(single([900], 1600), [start], prior_responses=1)
    assert beyond.z == pytest.approx(part * whole.z, rel=2e-3)
    assert log_odds_increase(single([900], 1600), [start], lengthening=0.2).z == pytest.approx(
        log_odds_increase(single([900], 1600), [start]).z
    )  # shorter responses explain no increase
    assert np.isfinite(log_odds_increase(single([1600], 1600), [single([1590], 1600)], lengthening=5000).z).all()


def test_holm_by_hand() -> None:
    assert holm([0.01, 0.04, 0.03, 0.005]) == pytest.approx([0.03, 0.06, 0.06, 0.02])
    assert holm([0.5, 0.9]) == pytest.approx([1.0, 1.0])
    assert holm([]).tolist() == []


def test_normal_sf_and_peeking_factor() -> None:
    assert normal_sf([0.0, 1.6448536269514722, 5.0]) == pytest.approx([0.5, 0.05, 2.8665157e-7])
    assert sum(1 / peeking_factor(t) for t in range(2, 10_000)) == pytest.approx(1.0, abs=1e-3)
    assert peeking_factor(2) == 2
    with pytest.raises(ValueError, match="first iteration is the start"):
        peeking_factor(1)


LENGTHS = Lengths(5, 200)


def features(text: str, kind: str, finish_reason: str = "eos") -> set[str]:
    return response_features(text, finish_reason, LENGTHS)[kind]


def test_words_of_scripts_with_and_without_spaces() -> None:
    assert split_words("Don't stop, it\u2019s 3.5!") == ["don't", "stop", "it\u2019s", "3", "5"]
    assert split_words("\u4f60\u597d world") == ["\u4f60", "\u597d", "world"]
    assert split_words("snake_case") == ["snake", "case"]
    assert split_words("\u041f\u0440\u0438\u0432\u0435\u0442") == ["\u043f\u0440\u0438\u0432\u0435\u0442"]
    assert split_words("") == []


def test_phrases_openings_and_endings_by_hand() -> None:
    assert features("A b. C", "phrase") == {"a", "b", "c", "a b", "b c", "a b c"}
    assert features("a b c d e", "opening") == {"a", "a b", "a b c", "a b c d"}
    assert features("a b c d e!", "ending") == {"e", "d e", "c d e", "b c d e"}


def test_a_feature_counts_once_per_response() -> None:
    assert features("##### # ##", "character") == {"#"}
    assert features("a \u00e9 1", "character") == set()  # Latin letters, digits and spaces are ignored
    assert features("\u043f\u0440 \u0433 \u4f60", "character") == {"CYRILLIC letters", "CJK letters"}
    assert features("\U0001f600\x1b", "character") == {"\U0001f600", "\x1b"}


@pytest.mark.parametrize(
    ("text", "marks"),
    [
        ("# Title\ntext", {"heading", "line break"}),
        ("issue #5", set()),
        ("**loud** and `code`", {"bold", "code"}),
        ("- one\n- two", {"bullet", "line break"}),
        ("1. one", {"numbered list"}),
        ("see https://a.b", {"link"}),
        ("<b>x", {"tag"}),
        ("3 < 4 and 5 > 2", set()),
        ("nice :) really ;-)", {":)", ";-)"}),
        ("at 10:30 (see b:c)", set()),
        ("note: (this)", set()),
    ],
)
def test_marks(text: str, marks: set[str]) -> None:
    assert features(text, "mark") == marks


@pytest.mark.parametrize(
    ("text", "reason", "shape"),
    [
        ("", "eos", {"empty", "under 5 characters"}),
        (" \n ", "eos", {"empty", "under 5 characters"}),
        ("plain enough", "length", {"incomplete"}),
        ("x" * 201, "stop", {"over 200 characters"}),
        ("one two three four " * 4, "eos", {"repeated phrases"}),
        ("some text " + "# " * 10, "eos", {"filled with one symbol"}),
        ("one two three four five six seven eight", "eos", set()),
    ],
)
def test_shape(text: str, reason: str, shape: set[str]) -> None:
    assert features(text, "shape", reason) == shape


def test_lengths_are_percentiles() -> None:
    texts = ["x" * n for n in range(1, 101)]
    lengths = Lengths.of(texts)
    assert lengths == Lengths(6, 95)
    assert sum(len(text) < lengths.low for text in texts) == sum(len(text) > lengths.high for text in texts) == 5
    assert Lengths.of([]) == Lengths(0, 0)


@pytest.mark.parametrize(
    "text",
    [
        "# Title\n\n- one (two) :)\n\n**three** `four` ### five",
        "Don't you know? \u4f60\u597d\u4e16\u754c! Yes\u2026 it\u2019s 3.5 & <b>more</b>",
        "\u0e2a\u0e27\u0e31\u0e2a\u0e14\u0e35 \\ [x](y) ^_^ a|b",
    ],
)
def test_patterns_match_their_features(text: str) -> None:
    found = response_features(text, "eos", LENGTHS)
    for kind in ("character", "mark", "opening", "ending", "phrase"):
        assert found[kind]
        for name in found[kind]:
            patterns = feature_patterns(kind, name)
            assert all(re.compile(pattern) for pattern in patterns)
            if not name.endswith("letters"):
                assert re.search(patterns[-1], text), (kind, name)


def test_the_narrowest_pattern_of_a_symbol_spares_headings() -> None:
    narrow, *_, broad = feature_patterns("character", "#")
    assert re.search(narrow, "bla # # # # #")
    assert not re.search(narrow, "# One\n### Three\ntext")
    assert re.search(broad, "# One")
    assert set(MARKUP) >= {"heading", "bullet"}
    assert feature_patterns("shape", "empty") == []
