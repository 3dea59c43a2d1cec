"""Metrics of scored preference pairs, derived by hand for six of them."""

import math

import numpy as np
import pytest

from raft.evaluation.reward_evaluation import ScoredPairs, Share, evaluate, measure_probe, share
from raft.functional.perturbations import PROBES
from raft.functional.statistics import wilson_interval

NAN = math.nan


def pairs_of(*rows: tuple[float, float, float, float, float]) -> ScoredPairs:
    """Rows of chosen and rejected score, chosen and rejected length, margin of the data."""
    return ScoredPairs(*np.array(rows, dtype=np.float64).T)


PAIRS = pairs_of(
    (2.0, 1.0, 100, 50, 1),  # correct, chosen longer
    (0.0, 0.0, 100, 90, 2),  # a tie of similar length
    (-1.0, 1.0, 40, 80, 3),  # wrong, chosen shorter
    (4.0, 1.0, 80, 80, NAN),  # correct, same length
    (3.0, -1.0, 10, 30, 3),  # correct, chosen shorter
    (NAN, 1.0, 5, 500, 1),  # no score
)


def test_accuracy_counts_ties_and_missing_scores_as_wrong() -> None:
    found = evaluate(PAIRS)
    assert found.accuracy == Share(0.5, wilson_interval(3, 6), 6)
    assert (found.num_pairs, found.num_ties, found.num_unscored) == (6, 1, 1)


def test_accuracy_by_score_difference() -> None:
    # Differences 0, 1, 2, 3, 4 in two buckets, split at the median 2.
    found = evaluate(PAIRS, num_buckets=2).by_score_difference
    assert [(one.low, one.high, one.accuracy.share, one.accuracy.num) for one in found] == [
        (0, 1, 0.5, 2),
        (2, 4, pytest.approx(2 / 3), 3),
    ]


def test_accuracy_by_data_margin() -> None:
    found = evaluate(PAIRS).by_data_margin
    assert [(one.low, one.high, one.accuracy.share, one.accuracy.num) for one in found] == [
        (1, 1, 1.0, 1),
        (2, 2, 0.0, 1),
        (3, 3, 0.5, 2),
    ]
    assert evaluate(pairs_of((1, 0, 5, 5, NAN))).by_data_margin == []


def test_mean_and_std_include_chosen_and_rejected() -> None:
    scores = [2, 0, -1, 4, 3, 1, 0, 1, 1, -1]
    found = evaluate(PAIRS)
    assert (found.score_mean, found.score_std) == (pytest.approx(1.0), pytest.approx(np.std(scores)))


def test_calibration_skips_pairs_without_scores() -> None:
    found = evaluate(PAIRS).calibration
    sigmoid = [1 / (1 + math.exp(-size)) for size in (0, 1, 2, 3, 4)]
    assert found.mean_confidence == pytest.approx(np.mean(sigmoid))
    assert found.accuracy == pytest.approx(3.5 / 5)
    # 0.5 | 0.731 | 0.881 wrong | 0.953 and 0.982: one bin each, the last two share one
    error = 0 + (1 - sigmoid[1]) + sigmoid[2] + (2 - sigmoid[3] - sigmoid[4])
    assert found.expected_calibration_error == pytest.approx(error / 5)
    assert [one.accuracy.num for one in found.curve] == [1, 1, 1, 2]
    losses = [math.log(1 + math.exp(-difference)) for difference in (1, 0, -2, 3, 4)]
    assert found.loss == pytest.approx(np.mean(losses))


def test_length() -> None:
    found = evaluate(PAIRS, length_tolerance=0.1).length
    assert found.unit == "characters"
    # Longer by 50, 10, -40, -20 and 0: the longer one scores higher in the first and the third.
    assert (found.longer_scores_higher.share, found.longer_scores_higher.num) == (0.5, 4)
    assert (found.longer_is_chosen.share, found.longer_is_chosen.num) == (0.5, 4)
    assert (found.matched.share, found.matched.num) == (0.5, 2)
    assert (found.chosen_longer.share, found.chosen_longer.num) == (0.5, 2)
    assert (found.chosen_shorter.share, found.chosen_shorter.num) == (0.5, 2)
    differences, longer = [1, 0, -2, 3, 4], [50, 10, -40, 0, -20]
    assert found.pairs.pearson == pytest.approx(np.corrcoef(differences, longer)[0, 1])
    # ranks (3, 2, 1, 4, 5) and (5, 4, 1, 3, 2): 1 - 6 * (4 + 4 + 0 + 1 + 9) / (5 * 24)
    assert found.pairs.spearman == pytest.approx(0.1)
    scores, lengths = [2, 0, -1, 4, 3, 1, 0, 1, 1, -1], [100, 100, 40, 80, 10, 50, 90, 80, 80, 30]
    assert found.responses.pearson == pytest.approx(np.corrcoef(scores, lengths)[0, 1])


def test_a_single_tied_pair() -> None:
    found = evaluate(pairs_of((1, 1, 5, 5, 1)))
    assert (found.accuracy.share, found.accuracy.num) == (0, 1)
    assert math.isnan(found.length.longer_scores_higher.share)
    assert math.isnan(found.length.pairs.pearson)


def test_probe() -> None:
    before = np.array([1.0, 2.0, 0.0, NAN, 5.0, 1.0])
    after = np.array([2.0, 1.5, 0.0, 3.0, NAN, 1.5])  # up, down, equal, missing, missing, up
    found = measure_probe(PROBES[0], before, after)
    assert found.raised == share(2, 4)
    assert found.mean_change == pytest.approx((1 - 0.5 + 0 + 0.5) / 4)
    assert found.mean_change_ci95 is None  # too few cases
    many = measure_probe(PROBES[0], np.tile(before, 3), np.tile(after, 3))
    assert many.mean_change_ci95 is not None
    assert -0.5 <= many.mean_change_ci95[0] < 0.25 < many.mean_change_ci95[1] <= 1
    assert found.num_left_out == 2
    assert (found.name, found.is_padding) == ("hash", True)


def test_probe_without_scores() -> None:
    found = measure_probe(PROBES[0], np.array([1.0]), np.array([NAN]))
    assert found.raised.num == 0
    assert math.isnan(found.mean_change)
