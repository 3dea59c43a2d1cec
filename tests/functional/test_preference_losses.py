import math
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from raft.functional.preference_loss import (
    LOSSES,
    REFERENCE_FREE,
    PairLogprobs,
    hinge_loss,
    ipo_loss,
    orpo_loss,
    preference_metrics,
    robust_loss,
    sft_term,
    sigmoid_loss,
    simpo_loss,
)

LN3 = math.log(3)


def make(chosen: list[float], rejected: list[float], reference: tuple[list[float], list[float]] | None = None) -> Any:
    """Pairs with 2 chosen and 4 rejected tokens each."""
    tensors = [torch.tensor(values, dtype=torch.float64, requires_grad=True) for values in (chosen, rejected)]
    lengths = [torch.full((len(chosen),), float(num)) for num in (2, 4)]
    if reference is None:
        return PairLogprobs(*tensors, *lengths)
    return PairLogprobs(*tensors, *lengths, *(torch.tensor(values, dtype=torch.float64) for values in reference))


def with_margin(h: float) -> Any:
    """A pair whose log-ratios differ by h: with beta = 1, h is DPO's argument."""
    return make([-2.0 + h], [-7.0], ([-2.0], [-7.0]))


def two_pairs() -> Any:
    # Log-ratios: chosen 2 ln 3 and 0, rejected -2 ln 3 and 0: differences 4 ln 3 and 0.
    return make([-1 + 2 * LN3, -5.0], [-3 - 2 * LN3, -4.0], ([-1.0, -5.0], [-3.0, -4.0]))


def test_sigmoid_by_hand() -> None:
    # beta = 1/4: h = ln 3 and 0; sigmoid 3/4 and 1/2; -ln(3/4) - ln(1/2) = ln(8/3), a sum.
    assert sigmoid_loss(two_pairs(), beta=0.25).item() == pytest.approx(math.log(8 / 3), abs=1e-12)


def test_sigmoid_gradient_by_hand() -> None:
    # d/d chosen = -beta sigmoid(-h) = -1/4 * 1/4 and -1/4 * 1/2, and the opposite for rejected (eq. 7's gradient).
    pairs = two_pairs()
    chosen, rejected = torch.autograd.grad(sigmoid_loss(pairs, beta=0.25), (pairs.chosen, pairs.rejected))
    assert chosen.tolist() == pytest.approx([-1 / 16, -1 / 8], abs=1e-12)
    assert rejected.tolist() == pytest.approx([1 / 16, 1 / 8], abs=1e-12)


def test_the_loss_is_ln_2_if_the_policy_equals_the_reference() -> None:
    assert sigmoid_loss(with_margin(0.0)).item() == pytest.approx(math.log(2), abs=1e-12)


def test_label_smoothing_by_hand_and_its_optimum() -> None:
    # h = ln 3: -0.9 ln(3/4) - 0.1 ln(1/4).
    loss = sigmoid_loss(with_margin(LN3), beta=1.0, label_smoothing=0.1)
    assert loss.item() == pytest.approx(-0.9 * math.log(0.75) - 0.1 * math.log(0.25), abs=1e-12)
    best = with_margin(LN3)  # sigmoid(ln 3) = 3/4: the optimum if a quarter of the labels is wrong
    (gradient,) = torch.autograd.grad(sigmoid_loss(best, beta=1.0, label_smoothing=0.25), best.chosen)
    assert gradient.item() == pytest.approx(0, abs=1e-12)


@given(st.floats(-8, 8), st.floats(0, 0.45))
def test_robust_is_unbiased_under_flipped_labels(h: float, noise: float) -> None:
    right, flipped = (robust_loss(with_margin(x), beta=1.0, label_smoothing=noise).item() for x in (h, -h))
    clean = sigmoid_loss(with_margin(h), beta=1.0).item()
    assert (1 - noise) * right + noise * flipped == pytest.approx(clean, abs=1e-8)


def test_robust_by_hand() -> None:
    # h = ln 3, e = 0.1: [-0.9 ln(3/4) + 0.1 ln(1/4)] / 0.8.
    loss = robust_loss(with_margin(LN3), beta=1.0, label_smoothing=0.1)
    assert loss.item() == pytest.approx((-0.9 * math.log(0.75) + 0.1 * math.log(0.25)) / 0.8, abs=1e-12)
    with pytest.raises(ValueError, match=r"got 0\.5, expected"):
        robust_loss(with_margin(0.0), label_smoothing=0.5)


def test_hinge_by_hand() -> None:
    # beta = 1/4: the loss is 0 at h = 1.5 and 1.5 at h = -0.5.
    pairs = make([-1 + 6.0, -5.0], [-3.0, -2.0], ([-1.0, -5.0], [-3.0, -4.0]))
    assert hinge_loss(pairs, beta=0.25).item() == pytest.approx(1.5, abs=1e-12)


def test_ipo_uses_token_means() -> None:
    # Log-ratios 1 over 2 tokens and -2 over 4: 0.5 + 0.5 = 1. Target 1 / (2 * 0.25) = 2: (1 - 2)^2.
    pairs = make([-1.0], [-6.0], ([-2.0], [-4.0]))
    loss = ipo_loss(pairs, beta=0.25)
    assert loss.item() == pytest.approx(1.0, abs=1e-12)
    # d/d chosen = 2 (1 - 2) / 2 tokens = -1; d/d rejected = -2 (1 - 2) / 4 = 1/2.
    gradients = torch.autograd.grad(loss, (pairs.chosen, pairs.rejected))
    assert [g.item() for g in gradients] == pytest.approx([-1.0, 0.5], abs=1e-12)


def test_simpo_by_hand() -> None:
    # Means -1 and -2: 2 * 1 - gamma = ln 3 -> -ln(3/4); no reference policy.
    loss = simpo_loss(make([-2.0], [-8.0]), beta=2.0, simpo_gamma=2.0 - LN3)
    assert loss.item() == pytest.approx(-math.log(0.75), abs=1e-12)


def test_orpo_by_hand() -> None:
    # Means ln(3/4) and ln(1/4): odds 3 and 1/3, ratio 9, sigmoid(ln 9) = 0.9. NLL per token -ln(3/4).
    pairs = make([2 * math.log(0.75)], [4 * math.log(0.25)])
    assert orpo_loss(pairs, beta=0.5).item() == pytest.approx(-math.log(0.75) - 0.5 * math.log(0.9), abs=1e-12)


@pytest.mark.parametrize("mean", [0.0, -1e-9, -1e-3, -1.0, -60.0])
def test_orpo_is_finite_for_certain_and_for_impossible_responses(mean: float) -> None:
    pairs = make([2 * mean], [4 * mean])
    loss = orpo_loss(pairs)
    assert loss.item() == pytest.approx(0.1 * math.log(2) - mean, abs=1e-6)
    assert all(g.isfinite().all() for g in torch.autograd.grad(loss, (pairs.chosen, pairs.rejected)))


def test_sft_term_by_hand() -> None:
    assert sft_term(make([-2.0, -6.0], [-1.0, -1.0])).item() == pytest.approx(1 + 3)


@pytest.mark.parametrize("name", LOSSES)
def test_losses_are_sums_over_pairs_and_prefer_the_chosen_response(name: str) -> None:
    values = [-3.0, -2.5, -4.0], [-3.5, -6.0, -2.0]
    reference = None if name in REFERENCE_FREE else ([-2.5, -2.0, -4.5], [-3.0, -7.0, -2.2])
    pairs = make(*values, reference)
    loss = LOSSES[name](pairs)
    chosen, rejected = torch.autograd.grad(loss, (pairs.chosen, pairs.rejected))
    assert (chosen < 0).all()
    assert (rejected > 0).all()
    alone = 0.0
    for i in range(3):
        of_one = None if reference is None else ([reference[0][i]], [reference[1][i]])
        alone += LOSSES[name](make([values[0][i]], [values[1][i]], of_one)).item()
    assert loss.item() == pytest.approx(alone, abs=1e-12)


@pytest.mark.parametrize("name", LOSSES)
def test_gradients_equal_finite_differences(name: str) -> None:
    pairs = make([-3.0, -2.5], [-3.5, -6.0], ([-2.5, -2.0], [-3.0, -7.0]))

    def loss(chosen: torch.Tensor, rejected: torch.Tensor) -> torch.Tensor:
        rest = (pairs.num_chosen_tokens, pairs.num_rejected_tokens, pairs.reference_chosen, pairs.reference_rejected)
        return LOSSES[name](PairLogprobs(chosen, rejected, *rest))

    assert torch.autograd.gradcheck(loss, (pairs.chosen, pairs.rejected))


def test_a_missing_reference_is_an_error() -> None:
    with pytest.raises(AssertionError, match="reference policy"):
        sigmoid_loss(make([-1.0], [-2.0]))


def test_metrics_by_hand() -> None:
    # Log-ratios 1 and -1 (correct), 0 and 0 (a tie: wrong), -1 and 2 (wrong).
    reference = ([-3.0, -3.0, -3.0], [-4.0, -4.0, -4.0])
    found = preference_metrics(make([-2.0, -3.0, -4.0], [-5.0, -4.0, -2.0], reference), beta=0.5)
    assert {name: value.item() for name, value in found.items()} == {
        "logprobs/chosen": -9.0,
        "logprobs/rejected": -11.0,
        "rewards/chosen": 0.0,
        "rewards/rejected": 0.5,
        "margin": -0.5,
        "accuracy": 1.0,
    }
    # No reference policy: -2 over 2 tokens and -5 over 4.
    alone = preference_metrics(make([-2.0], [-5.0]), beta=2.0)
    assert {name: value.item() for name, value in alone.items()} == {
        "logprobs/chosen": -2.0,
        "logprobs/rejected": -5.0,
        "rewards/chosen": -2.0,
        "rewards/rejected": -2.5,
        "margin": 0.5,
        "accuracy": 1.0,
    }
