import itertools
import math

import numpy as np
import pytest

from raft.functional.statistics import (
    CalibrationBin,
    buckets,
    calibration_curve,
    calibration_error_by_chance,
    describe_interval,
    expected_calibration_error,
    mean_interval,
    mean_preference_nll,
    paired_bootstrap_interval,
    pearson,
    ranks,
    spearman,
    wilson_interval,
)


def test_large_samples_match_the_normal_approximation() -> None:
    differences = np.random.default_rng(3).normal(0.3, 1.2, size=2000)
    low, high = paired_bootstrap_interval(differences)
    half = 1.959963984540054 * differences.std() / math.sqrt(differences.size)
    # A 2.5% quantile of 10,000 normal draws has a standard error of 0.027 standard deviations: allow four.
    tolerance = 4 * 0.027 * half / 1.96
    assert low == pytest.approx(differences.mean() - half, abs=tolerance)
    assert high == pytest.approx(differences.mean() + half, abs=tolerance)


@pytest.mark.parametrize("differences", [[0.0, 1.0], [-1.0, 0.5, 4.0]])
def test_small_samples_match_the_enumeration_of_all_resamples(differences: list[float]) -> None:
    means = [float(np.mean(draw)) for draw in itertools.product(differences, repeat=len(differences))]
    # The quantiles at 40% confidence (30% and 70%) lie well inside an atom of these distributions.
    expected = tuple(np.quantile(means, [0.3, 0.7], method="inverted_cdf"))
    assert paired_bootstrap_interval(differences, confidence=0.4) == pytest.approx(expected, abs=1e-12)


def test_equal_differences_give_an_interval_of_width_0() -> None:
    assert paired_bootstrap_interval(np.full(50, 0.25)) == (0.25, 0.25)


def test_the_interval_does_not_depend_on_the_block_size(monkeypatch: pytest.MonkeyPatch) -> None:
    differences = np.random.default_rng(0).normal(size=31)
    interval = paired_bootstrap_interval(differences)
    monkeypatch.setattr("raft.functional.statistics._BLOCK_ELEMENTS", 31 * 64)
    assert interval == paired_bootstrap_interval(differences)


def test_a_wider_confidence_gives_a_wider_interval() -> None:
    differences = np.random.default_rng(0).normal(size=40)
    narrow = paired_bootstrap_interval(differences, confidence=0.5)
    wide = paired_bootstrap_interval(differences, confidence=0.99)
    assert wide[0] < narrow[0] < differences.mean() < narrow[1] < wide[1]


def test_one_pair_has_no_interval() -> None:
    assert all(math.isnan(bound) for bound in paired_bootstrap_interval([0.5]))


def test_reports_have_intervals_from_ten_pairs() -> None:
    values = [0.0, 1.0] * 5
    assert mean_interval(values) == (0.1, 0.9)  # Student's interval is 0.12 to 0.88
    assert mean_interval(3 * values) == paired_bootstrap_interval(3 * values)
    assert mean_interval(values[:9]) is mean_interval([]) is None
    assert describe_interval((-0.25, 0.5), 10) == "95% interval -0.250 to +0.500"
    assert describe_interval((0.25, 0.5), 10, form=".1f") == "95% interval 0.2 to 0.5"
    assert describe_interval(None, 1) == "no 95% interval: 1 prompt, at least 10 needed"
    assert describe_interval(None, 9, unit="cases") == "no 95% interval: 9 cases, at least 10 needed"


@pytest.mark.parametrize("differences", [[], [[1.0, 2.0]], [1.0, math.nan], [1.0, math.inf]])
def test_invalid_differences_are_rejected(differences: list[float]) -> None:
    with pytest.raises(ValueError, match="all finite"):
        paired_bootstrap_interval(differences)


@pytest.mark.parametrize(("num_right", "num"), [(0, 10), (3, 10), (144, 201), (0.5, 3), (7, 7)])
def test_the_proportion_is_z_standard_errors_from_the_wilson_bounds(num_right: float, num: int) -> None:
    """The definition: |p - b| = z * sqrt(b (1 - b) / n) at both bounds b."""
    share = num_right / num
    low, high = wilson_interval(num_right, num)
    assert 0 <= low <= share <= high <= 1
    for bound in (low, high):
        distance = 1.959963985 * math.sqrt(bound * (1 - bound) / num)
        assert abs(share - bound) == pytest.approx(distance, abs=1e-9)


def test_wilson_by_hand() -> None:
    z_squared = 1.959963985**2
    assert wilson_interval(0, 10) == (0, pytest.approx(z_squared / (10 + z_squared)))
    assert wilson_interval(10, 10) == (pytest.approx(10 / (10 + z_squared)), 1)
    assert wilson_interval(5, 10) == pytest.approx((0.236593, 0.763407), abs=1e-6)
    assert all(math.isnan(bound) for bound in wilson_interval(0, 0))


@pytest.mark.parametrize(("num_right", "num"), [(3, 2), (-1, 2)])
def test_wilson_rejects_invalid_arguments(num_right: float, num: int) -> None:
    with pytest.raises(ValueError, match="expected a number in"):
        wilson_interval(num_right, num)


def test_pearson_by_hand() -> None:
    # differences from the mean: (-1, 0, 1) and (-1, 1, 0): 1 / sqrt(2 * 2)
    assert pearson([1, 2, 3], [1, 3, 2]) == pytest.approx(0.5)
    assert pearson([1, 2, 3], [-2, -4, -6]) == pytest.approx(-1)


def test_pearson_equals_numpy() -> None:
    x, y = np.random.default_rng(0).normal(size=(2, 50))
    assert pearson(x, y) == pytest.approx(np.corrcoef(x, y)[0, 1], abs=1e-12)


def test_equal_values_share_their_mean_rank() -> None:
    assert ranks([30, 10, 20, 20]).tolist() == [4, 1, 2.5, 2.5]
    assert ranks([7, 7, 7]).tolist() == [2, 2, 2]


def test_spearman_is_1_for_any_increasing_relation() -> None:
    assert spearman([1, 2, 3, 4], [1, 4, 9, 1000]) == pytest.approx(1)
    # ranks (1, 2.5, 2.5, 4) and (1, 2, 3, 4): 4.5 / sqrt(4.5 * 5)
    assert spearman([1, 2, 2, 3], [10, 20, 30, 40]) == pytest.approx(math.sqrt(0.9))


@pytest.mark.parametrize("constant", [[0.1, 0.1, 0.1], [1e9, 1e9, 1e9]])
def test_a_constant_series_has_no_correlation(constant: list[float]) -> None:
    assert math.isnan(pearson(constant, [1, 2, 3]))
    assert math.isnan(spearman([1, 2, 3], constant))


def test_too_short_or_unequal_series() -> None:
    assert math.isnan(pearson([], []))
    assert math.isnan(pearson([1], [2]))
    with pytest.raises(ValueError, match="same length"):
        pearson([1, 2], [1, 2, 3])


# sigmoid(log 3) = 3/4, sigmoid(log 19) = 19/20; one pair is a tie, one is wrong.
DIFFERENCES = [0.0, math.log(3), -math.log(3), math.log(19), math.log(19)]


def members(values: list[float], num_buckets: int) -> list[tuple[float, float, list[int]]]:
    return [(one.low, one.high, one.indices.tolist()) for one in buckets(values, num_buckets)]


def test_buckets_have_similar_sizes() -> None:
    assert members([5, 1, 3, 2, 4, 6], 3) == [(1, 2, [1, 3]), (3, 4, [2, 4]), (5, 6, [0, 5])]


def test_equal_values_share_a_bucket() -> None:
    assert members([1, 1, 1, 1, 2, 3, 4, 5], 4) == [(1, 1, [0, 1, 2, 3]), (2, 3, [4, 5]), (4, 5, [6, 7])]


def test_few_distinct_values_get_a_bucket_each() -> None:
    assert members([1, 3, 2, 3, 1], 4) == [(1, 1, [0, 4]), (2, 2, [2]), (3, 3, [1, 3])]
    assert members([7, 7], 4) == [(7, 7, [0, 1])]


def test_calibration_curve_by_hand() -> None:
    curve = calibration_curve(DIFFERENCES)
    expected = [(0.5, 0.6, 0.5, 0.5, 1), (0.7, 0.8, 0.75, 1, 2), (0.9, 1.0, 0.95, 2, 2)]
    for found, (low, high, confidence, num_right, num) in zip(curve, expected, strict=True):
        assert (found.low, found.high) == (pytest.approx(low), pytest.approx(high))
        assert (found.confidence, found.num_right, found.num) == (pytest.approx(confidence), num_right, num)


def test_expected_calibration_error_by_hand() -> None:
    # |0.5 - 0.5| + |1 - 2 * 0.75| + |2 - 2 * 0.95| = 0.6 of five pairs
    assert expected_calibration_error(DIFFERENCES) == pytest.approx(0.12)


def test_confidence_1_is_in_the_last_bin() -> None:
    assert calibration_curve([1000.0, -1000.0]) == [CalibrationBin(0.9, 1.0, 1.0, 1.0, 2)]


def test_error_by_chance_of_a_single_pair() -> None:
    # Correct with probability 3/4 (error 1/4), else wrong (error 3/4): 3/8 on average.
    mean, limit = calibration_error_by_chance([math.log(3)])
    assert mean == pytest.approx(0.375, abs=0.025)
    assert limit == pytest.approx(0.75)


def test_perfect_calibration_exceeds_the_95_percent_quantile_in_5_percent_of_cases() -> None:
    generator = np.random.default_rng(0)
    exceeded = 0
    for _ in range(100):
        sizes = generator.exponential(1.0, size=150)
        differences = np.where(generator.random(150) < 1 / (1 + np.exp(-sizes)), sizes, -sizes)
        limit = calibration_error_by_chance(differences, num_resamples=100)[1]
        exceeded += expected_calibration_error(differences) > limit
    assert 1 <= exceeded <= 12


def test_preference_loss_by_hand() -> None:
    assert mean_preference_nll([0.0]) == pytest.approx(math.log(2))
    assert mean_preference_nll([math.log(3), 0.0]) == pytest.approx((math.log(4 / 3) + math.log(2)) / 2)
    assert mean_preference_nll([-1000.0]) == pytest.approx(1000)


@pytest.mark.parametrize("values", [[], [1.0, math.nan], [math.inf], [[1.0]]])
def test_invalid_values_are_rejected(values: list[float]) -> None:
    for measure in (calibration_curve, mean_preference_nll, lambda array: buckets(array, 4)):
        with pytest.raises(ValueError, match="all finite"):
            measure(values)
