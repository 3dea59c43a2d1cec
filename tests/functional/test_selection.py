"""Selection, preference pairs and best-of-k estimates, against their definitions and numbers derived by hand."""

import math
from itertools import combinations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft.functional.selection import (
    PairSelection,
    Strategy,
    best_of,
    best_of_n_mean,
    correlation,
    differ_share,
    expected_random_reward,
    mean_estimate,
    prompts_with_signal,
    reward_above,
    reward_stds,
    select,
    select_pairs,
    share_estimate,
)

NAN = math.nan
# Few distinct values, so that ties, signed zeros, infinities and discarded samples occur often.
REWARDS = st.sampled_from([None, NAN, -math.inf, -1.5, -0.0, 0.0, 1 / 64, 2.0, math.inf])
BATCHES = st.lists(st.tuples(REWARDS, st.integers(0, 4)), max_size=24)
MANY = 1000


def chosen(
    strategy: Strategy, rewards: list[float | None], prompts: list[int], num: int = MANY, **more: object
) -> list[int]:
    return select(strategy, rewards, prompts, num, np.random.default_rng(0), **more)  # type: ignore[arg-type]


def is_valid(reward: float | None) -> bool:
    return reward is not None and not math.isnan(reward)


def beats(rewards: list[float | None], left: int, right: int) -> bool:
    """Whether sample ``left`` ranks before ``right``: the definition, pairwise, without sorting."""
    if not is_valid(rewards[left]):
        return False
    if not is_valid(rewards[right]):
        return True
    return rewards[left] > rewards[right] or (rewards[left] == rewards[right] and left < right)


def best_by_counting(rewards: list[float | None], group: list[int], num: int) -> list[int]:
    """Members of ``group`` that fewer than ``num`` other members beat."""
    return [
        one
        for one in group
        if is_valid(rewards[one]) and sum(beats(rewards, other, one) for other in group if other != one) < num
    ]


@given(BATCHES, st.integers(0, 30))
def test_top_keeps_the_samples_that_few_others_beat(batch: list[tuple[float | None, int]], num_selected: int) -> None:
    rewards, prompts = [row[0] for row in batch], [row[1] for row in batch]
    assert chosen("top", rewards, prompts, num_selected) == best_by_counting(
        rewards, [*range(len(batch))], num_selected
    )


@given(BATCHES, st.integers(0, 4))
def test_local_keeps_the_best_of_each_prompt_and_of_these_the_best(
    batch: list[tuple[float | None, int]], num_selected: int
) -> None:
    rewards, prompts = [row[0] for row in batch], [row[1] for row in batch]
    groups = [[index for index, other in enumerate(prompts) if other == prompt] for prompt in set(prompts)]
    best = sorted(index for group in groups for index in best_by_counting(rewards, group, 1))
    assert chosen("local", rewards, prompts) == best
    assert chosen("local", rewards, prompts, num_selected) == best_by_counting(rewards, best, num_selected)


@given(BATCHES, st.integers(0, 30), st.integers(0, 5))
def test_random_takes_one_valid_sample_per_prompt(
    batch: list[tuple[float | None, int]], num_selected: int, seed: int
) -> None:
    rewards, prompts = [row[0] for row in batch], [row[1] for row in batch]
    first, again = (select("random", rewards, prompts, num_selected, np.random.default_rng(seed)) for _ in range(2))
    assert first == again == sorted(first)
    assert all(is_valid(rewards[index]) for index in first)
    taken = {prompts[index] for index in first}
    possible = {prompt for reward, prompt in zip(rewards, prompts, strict=True) if is_valid(reward)}
    assert len(first) == len(taken) == min(num_selected, len(possible))


def test_examples_by_hand() -> None:
    rewards, prompts = [0.5, 2.0, NAN, 2.0, None, NAN, -1.0], [0, 0, 0, 1, 2, 2, 1]
    assert chosen("top", rewards, prompts, 2) == [1, 3]
    assert chosen("top", rewards, prompts, 1) == [1]
    assert chosen("top", rewards, prompts, 3) == [0, 1, 3]
    assert chosen("local", rewards, prompts) == [1, 3]
    assert chosen("local", [NAN, None], [0, 1]) == chosen("top", [], []) == []


def test_ties_go_to_the_lower_index_and_zeros_tie() -> None:
    assert chosen("top", [-0.0, 0.0, 0.0], [0, 1, 2], 2) == [0, 1]
    assert chosen("top", [0.0, -0.0, 0.0], [0, 1, 2], 2) == [0, 1]
    assert chosen("local", [1.0, 1.0, 1.0, 1.0], [0, 1, 0, 1]) == [0, 1]


def test_each_text_is_selected_once_and_other_prompts_keep_their_next_best() -> None:
    rewards, prompts = [5.0, 1.0, 4.0, 3.0, 2.0, 6.0], [0, 0, 1, 1, 2, 2]
    texts = ["yes", "no", "yes", "maybe", "no", "no"]
    assert chosen("local", rewards, prompts) == [0, 2, 5]
    # "no" of the last prompt is first (6), then "yes" of the first (5): the second keeps "maybe".
    assert chosen("local", rewards, prompts, texts=texts) == [0, 3, 5]
    assert chosen("top", rewards, prompts, 3) == [0, 2, 5]
    assert chosen("top", rewards, prompts, 4, texts=texts) == [0, 3, 5]
    # A text that its prompt did not select is still free: the first selects "yes", so the second can select "no".
    assert chosen("local", [2.0, 1.0, 0.0], [0, 0, 1], texts=["yes", "no", "no"]) == [0, 2]
    for seed in range(20):
        found = select("random", rewards, prompts, MANY, np.random.default_rng(seed), texts=texts)
        assert len({texts[i] for i in found}) == len(found)


def test_random_is_uniform_over_the_samples_of_a_prompt() -> None:
    generator = np.random.default_rng(0)
    draws = [select("random", [9.0, NAN, 0.0, 0.0], [0, 0, 0, 0], 1, generator)[0] for _ in range(3000)]
    for index in (0, 2, 3):  # standard deviation of a count: sqrt(3000 * 1/3 * 2/3) = 26
        assert abs(draws.count(index) - 1000) < 5 * 26


def test_a_reward_without_a_prompt_is_rejected() -> None:
    with pytest.raises(ValueError, match="one prompt ID per reward"):
        chosen("top", [1.0, 2.0], [0])


# Two responses to "a", three to "b" of which one was discarded, one to "c", and "d" without a valid one.
RANKED_REWARDS = [1.0, 3.0, 5.0, NAN, 9.0, 4.0, NAN]
PROMPTS = ["a", "a", "b", "b", "b", "c", "d"]


def test_random_choice_and_best_of_n_by_hand() -> None:
    assert expected_random_reward(RANKED_REWARDS, PROMPTS) == pytest.approx((2 + 7 + 4) / 3)
    assert best_of_n_mean(RANKED_REWARDS, PROMPTS) == pytest.approx((3 + 9 + 4) / 3)


def test_random_choice_is_the_expectation_of_the_control_run() -> None:
    from raft.functional.selection import select

    generator = np.random.default_rng(0)
    means = []
    for _ in range(4000):
        chosen = select("random", RANKED_REWARDS, PROMPTS, len(PROMPTS), generator)
        means.append(np.mean([RANKED_REWARDS[i] for i in chosen]))
    error = np.std(means) / math.sqrt(len(means))
    assert np.mean(means) == pytest.approx(expected_random_reward(RANKED_REWARDS, PROMPTS), abs=4 * error)


def test_best_of_n_equals_local_selection() -> None:
    from raft.functional.selection import select

    chosen = select("local", RANKED_REWARDS, PROMPTS, len(PROMPTS), np.random.default_rng(0))
    assert best_of_n_mean(RANKED_REWARDS, PROMPTS) == pytest.approx(np.mean([RANKED_REWARDS[i] for i in chosen]))


def test_reward_stds_by_hand() -> None:
    # Means 2, 7, 4; within: (1 + 1 + 4 + 4) / (5 - 3) = 5. Over all 4.4: between, of means:
    # (2 * 2.4^2 + 2 * 2.6^2 + 0.4^2) / 2 = 12.6; n0 = (5 - 9 / 5) / 2 = 1.6; (12.6 - 5) / 1.6 = 4.75.
    assert reward_stds(RANKED_REWARDS, PROMPTS) == pytest.approx((math.sqrt(5), math.sqrt(4.75)))


def test_reward_stds_recover_those_of_simulated_rewards() -> None:
    generator = np.random.default_rng(1)
    prompts = np.repeat(np.arange(2000), 4)
    rewards = 1.5 * generator.normal(size=2000)[prompts] + 0.5 * generator.normal(size=8000)
    assert reward_stds(rewards, prompts.tolist()) == pytest.approx((0.5, 1.5), rel=0.05)


@pytest.mark.parametrize(
    ("rewards", "prompts", "expected"),
    [
        ([], [], (NAN, NAN)),
        ([1.0, 2.0], ["a", "b"], (NAN, NAN)),  # top: one response each
        ([1.0, 3.0], ["a", "a"], (math.sqrt(2), NAN)),
        ([1.0, 3.0, 3.0, 1.0], ["a", "a", "b", "b"], (math.sqrt(2), 0.0)),  # the estimate would be negative
    ],
)
def test_undefined_reward_stds(rewards: list[float], prompts: list[str], expected: tuple[float, float]) -> None:
    assert reward_stds(rewards, prompts) == pytest.approx(expected, nan_ok=True)


def test_without_rewards_the_statistics_are_nan() -> None:
    for statistic in (expected_random_reward, best_of_n_mean):
        assert math.isnan(statistic([], []))
        assert math.isnan(statistic([NAN], ["a"]))
    with pytest.raises(ValueError, match="one prompt ID per reward"):
        reward_stds([1.0], [])


def test_fraction_of_prompts_whose_values_differ() -> None:
    assert differ_share(["x", "x", "x", "y", "z"], ["a", "a", "b", "b", "c"]) == 0.5  # "c" has a single value
    assert math.isnan(differ_share(["x"], ["a"]))


def test_prompts_with_signal_have_two_different_rewards() -> None:
    assert prompts_with_signal(RANKED_REWARDS, PROMPTS) == {"a", "b"}  # c has one reward, d none
    assert prompts_with_signal([1.0, 1.0, NAN, 0.0, -0.0], ["a", "a", "a", "b", "b"]) == set()
    assert prompts_with_signal([0.1 + 0.2, 0.3], ["a", "a"]) == {"a"}  # rewards are compared exactly


@pytest.mark.parametrize(
    ("rewards", "quantile", "expected"),
    [
        ([4.0, 1.0, 3.0, 2.0], 0.75, 4.0),  # the best quarter
        ([4.0, 1.0, 3.0, 2.0], 0.5, 3.0),  # the better half
        ([4.0, 1.0, 3.0, 2.0], 0.0, 2.0),  # all but the worst
        ([0.0, 0.0, NAN, 0.0, 1.0], 0.25, 1.0),  # one correct answer in four
        ([0.0, 1.0, 1.0, 1.0], 0.75, 1.0),  # three: no reward is above the quantile
        ([2.0, 2.0], 0.5, 2.0),
        ([NAN], 0.5, -math.inf),
    ],
)
def test_lowest_reward_above_a_quantile(rewards: list[float], quantile: float, expected: float) -> None:
    assert reward_above(rewards, quantile) == expected


def test_correlations_by_hand() -> None:
    rewards, lengths = [1.0, 2.0, NAN, 4.0], [10, 20, 99, 30]
    assert correlation(rewards, lengths) == pytest.approx(np.corrcoef([1, 2, 4], [10, 20, 30])[0, 1])
    # Length correlates positively with reward between prompts, negatively within.
    rewards, lengths, prompts = [1.0, 2.0, 11.0, 13.0], [20, 10, 40, 20], ["a", "a", "b", "b"]
    assert correlation(rewards, lengths) > 0
    # Differences from the prompts' means: -0.5 0.5 -1 1 and 5 -5 10 -10.
    assert correlation(rewards, lengths, prompts) == pytest.approx(-1.0)
    assert math.isnan(correlation([0.1, 0.1, 0.1], [1, 2, 3]))
    assert math.isnan(correlation([1.0, 2.0], [1, 2], ["a", "b"]))
    assert math.isnan(correlation([], []))


PAIRED_PROMPTS = ["a", "b", "a", "b", "a", "c", "c", "d", "d", "e"]
PAIRED_REWARDS = [1.0, 5.0, 3.0, 5.0, 2.0, None, 4.0, 7.0, 6.0, 0.0]
RESPONSES = ["p", "q", "r", "s", "t", "u", "v", "w", "w", "x"]


def test_the_best_and_the_worst_response_to_each_prompt() -> None:
    """b has equal rewards, c and e a single one; the responses of d are equal and scored differently by rounding."""
    assert select_pairs(PAIRED_REWARDS, PAIRED_PROMPTS, RESPONSES) == PairSelection(
        [(2, 0)], num_ties=2, num_unscored=2
    )


def test_ties_go_to_the_lower_index() -> None:
    assert select_pairs([1, 2, 2, 1, math.nan], ["a"] * 5, [*range(5)]).pairs == [(1, 0)]
    assert select_pairs([3, 2, 1], ["a"] * 3, ["same", "other", "same"]).pairs == [(0, 1)]


def test_a_random_response_of_lower_reward() -> None:
    generator = np.random.default_rng(0)
    found = {select_pairs([1, 4, 2, 4, 3], ["a"] * 5, [*range(5)], generator).pairs[0] for _ in range(50)}
    assert found == {(1, 0), (1, 2), (1, 4)}


def test_best_of_is_the_mean_over_all_subsets():
    generator = np.random.default_rng(0)
    for _ in range(30):
        keys, values = generator.integers(4, size=7), generator.normal(size=7)
        for k in range(1, 8):
            subsets = [np.array(subset) for subset in combinations(range(7), k)]
            expected = np.mean([values[one][keys[one] == keys[one].max()].mean() for one in subsets])
            assert best_of(k, keys, values) == pytest.approx(expected)


def test_best_of_is_pass_at_k_and_ignores_missing_values():
    solved = [1, 0, 0, 1, 0, math.nan]
    assert [best_of(k, solved, solved) for k in (1, 2, 9)] == pytest.approx([2 / 5, 1 - 3 / 10, 1])
    assert math.isnan(best_of(1, [0], [math.nan]))
    assert best_of(1000, range(2000), range(2000)) == pytest.approx(1000 / 1001 * 2001 - 1)


def test_interval_of_a_mean_is_students():
    estimate = mean_estimate(range(10))  # standard error 0.957427, t = 2.262157
    assert (estimate.mean, estimate.high) == pytest.approx((4.5, 6.66585), abs=1e-3)
    assert math.isnan(mean_estimate(range(9)).low)
    assert math.isnan(mean_estimate([0.1] * 20).low)


def test_no_success_leaves_room_for_rare_ones():
    estimate = share_estimate([0] * 16, 8)
    assert estimate.low == 0
    assert estimate.high == pytest.approx(2.1314**2 / (16 + 2.1314**2), abs=1e-3)


@pytest.mark.parametrize(("a", "b"), [(0.3, 3), (0.5, 0.5), (20, 20)])
def test_interval_of_pass_at_4_covers_the_truth(a, b):
    generator, truth = np.random.default_rng(0), 1 - math.prod((b + i) / (a + b + i) for i in range(4))
    estimates = []
    for _ in range(200):
        solved = generator.random((16, 8)) < generator.beta(a, b, size=(16, 1))
        estimates.append(share_estimate([best_of(4, one, one) for one in solved], 2))
    assert np.mean([one.mean for one in estimates]) == pytest.approx(truth, abs=0.02)
    assert np.mean([one.low <= truth <= one.high for one in estimates]) >= 0.92
