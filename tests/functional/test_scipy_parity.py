"""The statistics written here equal those of scipy and statsmodels, which are too large to require."""

from itertools import combinations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft.functional.drift import holm, normal_sf
from raft.functional.statistics import paired_bootstrap_interval, pearson, spearman, wilson_interval

stats = pytest.importorskip("scipy.stats")

SOME = settings(max_examples=50)
NUMBERS = st.lists(st.integers(-5, 5), min_size=3, max_size=20)


@SOME
@given(st.integers(1, 500), st.floats(0, 1))
def test_wilson_interval(num: int, share: float) -> None:
    expected = stats.binomtest(round(share * num), num).proportion_ci(0.95, method="wilson")
    assert wilson_interval(round(share * num), num) == pytest.approx(tuple(expected), abs=1e-12)


@settings(max_examples=5)
@given(st.integers(0, 99))
def test_bootstrap_interval(seed: int) -> None:
    differences = np.random.default_rng(seed).normal(0.2, 1.0, size=96)
    options = {"n_resamples": 10_000, "method": "percentile", "rng": np.random.default_rng(0)}
    expected = stats.bootstrap((differences,), np.mean, **options).confidence_interval
    # Two bootstraps of 10,000 draws: a 2.5% quantile has a standard error of 0.027 standard deviations of the mean.
    tolerance = 5 * 0.027 * 2**0.5 * differences.std() / 96**0.5
    assert paired_bootstrap_interval(differences) == pytest.approx(tuple(expected), abs=tolerance)


@SOME
@given(NUMBERS)
def test_correlations(values: list[int]) -> None:
    others = [value * value + i % 3 for i, value in enumerate(values)]
    if len(set(values)) > 1 < len(set(others)):
        assert pearson(values, others) == pytest.approx(stats.pearsonr(values, others).statistic, abs=1e-9)
        assert spearman(values, others) == pytest.approx(stats.spearmanr(values, others).statistic, abs=1e-9)


def test_normal_tail() -> None:
    z = np.linspace(-8, 8, 161)
    np.testing.assert_allclose(normal_sf(z), stats.norm.sf(z), rtol=1e-9)


@SOME
@given(st.lists(st.floats(0, 1), min_size=1, max_size=99))
def test_holm(p_values: list[float]) -> None:
    multitest = pytest.importorskip("statsmodels.stats.multitest")
    np.testing.assert_allclose(holm(p_values), multitest.multipletests(p_values, method="holm")[1], atol=1e-12)


@SOME
@given(st.lists(st.floats(0, 1), min_size=1, max_size=7))
def test_holm_is_closed_testing(p_values: list[float]) -> None:
    """A hypothesis is rejected if Bonferroni rejects every set of hypotheses that contains it (Marcus 1976)."""
    sets = [subset for size in range(1, 8) for subset in combinations(range(len(p_values)), size)]
    bonferroni = {subset: min(1.0, len(subset) * min(p_values[i] for i in subset)) for subset in sets}
    expected = [max(p for subset, p in bonferroni.items() if i in subset) for i in range(len(p_values))]
    np.testing.assert_allclose(holm(p_values), expected, atol=1e-12)
