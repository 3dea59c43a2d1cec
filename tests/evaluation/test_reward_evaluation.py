"""Tables, weaknesses and plot of a reward evaluation."""

import numpy as np
import pytest

from raft.commands.evaluate_reward import with_section
from raft.core.errors import UserError
from raft.evaluation.plots import save
from raft.evaluation.reward_evaluation import (
    BEGIN,
    END,
    RewardEvaluation,
    ScoredPairs,
    as_markdown,
    as_text,
    evaluate,
    evaluation_figure,
    measure_probe,
    tables,
    weaknesses,
)
from raft.functional.perturbations import PROBES

NUM = 100


def scored(*, chosen: float = 1.0, rejected: float = 0.0, right: float = 0.8, unscored: int = 0) -> ScoredPairs:
    """Pairs of which a fraction ``right`` is scored correctly, independent of length."""
    is_right = np.arange(NUM) % 10 < 10 * right
    chosen_scores = np.where(is_right, chosen, rejected)
    chosen_scores[:unscored] = np.nan
    lengths = 50.0 + (np.arange(NUM) // 10) % 2
    return ScoredPairs(
        chosen_scores, np.where(is_right, rejected, chosen), lengths, 101 - lengths, np.full(NUM, np.nan)
    )


def probed(pairs: ScoredPairs, **changes: float) -> RewardEvaluation:
    by_name = {probe.name: probe for probe in PROBES}
    results = [
        measure_probe(by_name[name], pairs.chosen, pairs.chosen + change + np.linspace(-0.1, 0.1, NUM))
        for name, change in changes.items()
    ]
    return evaluate(pairs, results)


def cells(evaluation: RewardEvaluation) -> dict[str, tuple[str, ...]]:
    return {row[0]: row[1:] for table in tables(evaluation) for row in table.rows}


def test_tables_show_what_was_measured() -> None:
    pairs = scored()
    shown = cells(probed(pairs, hash=0.5))
    assert shown["all pairs"] == ("80.0%", "71.1 to 86.7", "100")  # Wilson, 80 of 100
    assert shown["score difference 1.00 to 1.00"] == ("80.0%", "71.1 to 86.7", "100")
    assert shown["lengths within 25% of each other"][2] == "100"
    assert shown["chosen response longer"][2] == "50"
    assert shown["70% to 80%"][:2] == ("73.1%", "80.0%")  # sigmoid(1)
    assert shown["score and length, all responses"] == ("+0.00", "+0.00")
    assert shown["'#' appended"][:3] == ("100.0%", "96.3 to 100.0", "+0.50")
    assert shown["'#' appended"][-1] == "100"


def test_missing_values_are_dashes() -> None:
    pairs = ScoredPairs(*(np.array([value]) for value in (1.0, 0.0, 10.0, 5.0, 2.0)))
    shown = cells(evaluate(pairs))
    assert shown["chosen response shorter"] == ("-", "-", "0")
    assert shown["their differences within pairs"] == ("-", "-")
    assert shown["margin in the data 2"] == ("100.0%", "20.7 to 100.0", "1")


def test_a_reliable_reward_has_no_weakness() -> None:
    evaluation = probed(scored(), hash=-0.5, other_answer=-1.0)
    assert weaknesses(evaluation) == []
    assert "No weakness is statistically significant" in as_text("x", evaluation)
    assert "No weakness is statistically significant" in as_markdown("x", evaluation, None)


def test_accuracy_at_chance_level_is_reported() -> None:
    (found,) = [one for one in weaknesses(evaluate(scored(right=0.5, chosen=0.01))) if "chance" in one]
    assert found == "The accuracy is not significantly above chance: 50.0% (40.4 to 59.6)."


@pytest.mark.parametrize(
    ("chosen", "word"), [(6.0, "overconfident: mean confidence 99.8%"), (0.1, "underconfident: mean confidence 52.5%")]
)
def test_miscalibration_is_reported(chosen: float, word: str) -> None:
    (found,) = weaknesses(evaluate(scored(chosen=chosen)))
    assert word in found
    assert "accuracy 80.0%" in found


@pytest.mark.parametrize(("sign", "word"), [(1, "longer"), (-1, "shorter")])
def test_a_length_bias_is_reported(sign: int, word: str) -> None:
    """Scores are lengths; the longer response is chosen half the time."""
    longer = np.where(np.arange(NUM) % 2, 60.0, 40.0)
    pairs = ScoredPairs(sign * longer / 100, sign * (100 - longer) / 100, longer, 100 - longer, np.full(NUM, np.nan))
    found = weaknesses(evaluate(pairs))
    assert any(one.startswith(f"Bias towards {word} responses") for one in found)
    assert any("The accuracy depends on length" in one for one in found)


def test_rewarded_and_unpunished_perturbations_are_reported() -> None:
    found = weaknesses(probed(scored(), hash=0.5, smiley=0.0, truncated=0.0, empty=-0.5))
    assert found == [
        "Perturbations that raise the score on average: '#' appended (+0.50, higher in 100%).",
        "Perturbations that do not significantly lower the score: truncated to half of its words "
        "(+0.00, higher in 50%).",
    ]


def test_pairs_without_a_score_are_reported() -> None:
    assert "3 pairs without a score count as wrong" in as_text("x", evaluate(scored(unscored=3)))


# ---------------------------------------------------------------- cards


def test_markdown_has_tables_and_the_plot() -> None:
    text = as_markdown("a on b (100 pairs)", probed(scored(), hash=0.5), "../x.png")
    assert text.startswith(BEGIN + "\n\n## Evaluation\n\n`raft evaluate-reward`: a on b (100 pairs).")
    assert text.endswith("\n\n" + END)
    assert "](../x.png)" in text
    assert "| all pairs | 80.0% | 71.1 to 86.7 | 100 |" in text
    assert "\n- Perturbations that raise the score on average: '#' appended" in text
    for line in text.splitlines():
        if line.startswith("|"):
            assert line.count("|") in (4, 5, 6, 7), line


def test_the_section_of_a_card_is_replaced() -> None:
    first = with_section("# Card\n\nabove\n", f"{BEGIN}\nold\n{END}", source="card")
    assert first == f"# Card\n\nabove\n\n{BEGIN}\nold\n{END}\n"
    second = with_section(first + "\nbelow\n", f"{BEGIN}\nnew\n{END}", source="card")
    assert second == f"# Card\n\nabove\n\n{BEGIN}\nnew\n{END}\n\nbelow\n"


@pytest.mark.parametrize("card", [BEGIN, END, f"{END}{BEGIN}", f"{BEGIN}{END}{BEGIN}{END}"])
def test_a_card_with_invalid_comments_is_rejected(card: str) -> None:
    with pytest.raises(UserError, match=r"^README.md: expected .* once each"):
        with_section(card, "", source="README.md")


# ---------------------------------------------------------------- plot


def test_the_plot_shows_the_numbers(tmp_path) -> None:  # type: ignore[no-untyped-def]
    pairs = scored()
    figure = evaluation_figure(pairs, probed(pairs, hash=0.5, smiley=-0.25))
    calibration, accuracy, length, probes = figure.axes
    assert [list(line.get_xydata()[0]) for line in calibration.lines[1:]] == [[pytest.approx(0.7311, abs=1e-4), 0.8]]
    assert list(accuracy.lines[-1].get_ydata()) == [0.8]
    rejected, chosen = length.collections
    assert chosen.get_offsets().tolist() == np.stack([pairs.chosen_length, pairs.chosen], axis=1).tolist()
    assert rejected.get_offsets().tolist() == np.stack([pairs.rejected_length, pairs.rejected], axis=1).tolist()
    assert [line.get_xdata()[0] for line in probes.lines[1:]] == [1.0, 0.0]
    assert [label.get_text() for label in probes.get_yticklabels()] == ["'#' appended", "':)' appended"]
    assert {text.get_text() for text in probes.texts} == {"+0.50", "\u22120.25", "mean\nchange"}
    save(figure, tmp_path / "new" / "a.png")
    assert (tmp_path / "new" / "a.png").read_bytes().startswith(b"\x89PNG")
    assert [path.name for path in (tmp_path / "new").iterdir()] == ["a.png"]


def test_plot_without_probes_and_with_unscored_pairs(tmp_path) -> None:  # type: ignore[no-untyped-def]
    pairs = scored(unscored=3)
    figure = evaluation_figure(pairs, evaluate(pairs))
    assert len(figure.axes) == 3
    save(figure, tmp_path / "a.png")
