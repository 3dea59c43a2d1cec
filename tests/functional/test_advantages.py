import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft.functional.advantages import ESTIMATORS, advantages, is_binary, signed

NAN = float("nan")
# Two prompts, interleaved: a has rewards 1, 2, 6 (mean 3, differences -2, -1, 3), b has 0 and 4 (mean 2).
REWARDS = [1.0, 0.0, 2.0, 4.0, 6.0]
PROMPTS = ["a", "b", "a", "b", "a"]
BASELINED = ["rloo", "grpo", "dr-grpo"]

groups = st.lists(
    st.tuples(st.sampled_from("abc"), st.sampled_from([NAN, -1.0, 0.0, 0.1, 0.5, 1.0, 7.25])), min_size=1, max_size=12
)


@pytest.mark.parametrize(
    ("estimator", "expected"),
    [
        ("raft++", [1, 1, 1, 1, 1]),
        ("reinforce", [1, 0, 2, 4, 6]),
        ("reinforce-rej", [1, 0, 2, 4, 6]),
        # a: 1 - (2+6)/2 = -3, 2 - (1+6)/2 = -1.5, 6 - (1+2)/2 = 4.5; b: 0 - 4, 4 - 0.
        ("rloo", [-3, -4, -1.5, 4, 4.5]),
        ("dr-grpo", [-2, -2, -1, 2, 3]),
    ],
)
def test_by_hand(estimator: str, expected: list[float]) -> None:
    result = advantages(estimator, REWARDS, PROMPTS)
    assert result.values.tolist() == pytest.approx(expected, abs=1e-12)
    assert result.has_signal.tolist() == [True] * 5
    assert result.no_signal_fraction == 0


def test_grpo_by_hand() -> None:
    # a: squared differences 4 + 1 + 9 = 14: sample variance 7. b: 4 + 4 = 8: sample variance 8.
    values = advantages("grpo", REWARDS, PROMPTS).values
    a, b = math.sqrt(7) + 1e-4, math.sqrt(8) + 1e-4
    assert values.tolist() == pytest.approx([-2 / a, -2 / b, -1 / a, 2 / b, 3 / a], abs=1e-12)


def test_discarded_responses_are_excluded() -> None:
    # The mean of a is that of 1 and 6; all rewards of c were discarded.
    result = advantages("dr-grpo", [1, 0, None, 4, 6, NAN], [*PROMPTS, "c"])
    assert result.values.tolist() == [-2.5, -2, 0, 2, 2.5, 0]
    assert result.has_signal.tolist() == [True, True, False, True, True, False]
    assert result.no_signal_fraction == pytest.approx(1 / 3)


@pytest.mark.parametrize("estimator", [*BASELINED, "reinforce-rej"])
def test_equal_rewards_and_single_responses_have_no_signal(estimator: str) -> None:
    # 0.1 + 0.1 + 0.1 is not 3 * 0.1 in floating point: subtracting the mean would leave a remainder.
    result = advantages(estimator, [0.1, 0.1, 0.1, 3.0, 0.0, 1.0], ["a", "a", "a", "b", "c", "c"])
    assert result.values[:4].tolist() == [0, 0, 0, 0]
    assert result.has_signal.tolist() == [False] * 4 + [True] * 2
    assert result.no_signal_fraction == pytest.approx(2 / 3)


def test_reinforce_keeps_prompts_with_equal_rewards_unless_they_are_0() -> None:
    result = advantages("reinforce", [1, 1, 0, 0], "aabb")
    assert result.values.tolist() == [1, 1, 0, 0]
    assert result.has_signal.tolist() == [True, True, False, False]


def test_a_reward_at_the_mean_has_signal_if_its_prompt_does() -> None:
    result = advantages("dr-grpo", [0, 1, 2], "aaa")
    assert result.values[1] == 0
    assert result.has_signal.all()


def test_reinforce_rej_needs_signed_rewards_to_learn_from_wrong_answers() -> None:
    rewards, prompts = [1, 0, 1, 1, 0, 0], "aabbcc"
    # As released: wrong answers get 0, which equals RAFT++ on the correct answers of mixed prompts.
    assert advantages("reinforce-rej", rewards, prompts).values.tolist() == [1, 0, 0, 0, 0, 0]
    # As defined: prompts all correct or all wrong are rejected; in the others wrong answers get -1.
    result = advantages("reinforce-rej", signed(rewards), prompts)
    assert result.values.tolist() == [1, -1, 0, 0, 0, 0]
    assert result.has_signal.tolist() == [True, True, False, False, False, False]


def test_signed_maps_wrong_and_correct_answers_to_minus_1_and_1() -> None:
    np.testing.assert_array_equal(signed([0, 1, None, 0.5]), [-1, 1, NAN, 0])


def test_is_binary() -> None:
    assert is_binary([0, 1, None])
    assert is_binary([1, 1])
    assert not is_binary([0, 1, 0.5])
    assert not is_binary([None])
    assert not is_binary([-1, 1])


@given(groups)
def test_rloo_is_k_over_k_minus_1_times_dr_grpo(samples: list[tuple[str, float]]) -> None:
    prompts, rewards = zip(*samples, strict=True)
    scored = [prompt for prompt, reward in samples if not math.isnan(reward)]
    sizes = np.array([max(2, scored.count(prompt)) for prompt in prompts])
    expected = sizes / (sizes - 1) * advantages("dr-grpo", rewards, prompts).values
    np.testing.assert_allclose(advantages("rloo", rewards, prompts).values, expected, atol=1e-12)


@given(groups, st.sampled_from(BASELINED), st.floats(-5, 5))
def test_a_constant_added_to_rewards_changes_nothing_with_a_baseline(
    samples: list[tuple[str, float]], estimator: str, offset: float
) -> None:
    prompts, rewards = zip(*samples, strict=True)
    shifted = advantages(estimator, np.array(rewards) + offset, prompts).values
    np.testing.assert_allclose(shifted, advantages(estimator, rewards, prompts).values, atol=1e-9)


@given(groups, st.sampled_from(list(ESTIMATORS)), st.randoms())
def test_order_changes_nothing_and_advantages_with_a_baseline_sum_to_0(
    samples: list[tuple[str, float]], estimator: str, random: object
) -> None:
    prompts, rewards = zip(*samples, strict=True)
    result = advantages(estimator, rewards, prompts)
    assert np.isfinite(result.values).all()
    assert not result.values[np.isnan(rewards)].any()
    if estimator in BASELINED:
        for prompt in set(prompts):
            assert result.values[np.array(prompts) == prompt].sum() == pytest.approx(0, abs=1e-9)
    order = np.random.default_rng(random.randrange(99)).permutation(len(samples))  # type: ignore[attr-defined]
    shuffled = advantages(estimator, np.array(rewards)[order], [prompts[i] for i in order])
    np.testing.assert_allclose(shuffled.values, result.values[order], atol=1e-12)
    assert shuffled.has_signal.tolist() == result.has_signal[order].tolist()
    assert shuffled.no_signal_fraction == result.no_signal_fraction


def test_no_responses() -> None:
    result = advantages("grpo", [], [])
    assert result.values.shape == (0,)
    assert math.isnan(result.no_signal_fraction)


def test_errors() -> None:
    with pytest.raises(ValueError, match="got inf, expected finite"):
        advantages("grpo", [1, math.inf], "aa")
    with pytest.raises(ValueError, match="one prompt ID per reward"):
        advantages("grpo", [1, 2], "a")
