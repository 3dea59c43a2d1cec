import math
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from raft.functional.logprobs import entropy, kl_divergence, token_logprobs
from raft.functional.policy_loss import (
    Aggregation,
    adapted_kl_coefficient,
    clipped_surrogate,
    explained_variance,
    gae,
    kl_k3,
    mean_metrics,
    policy_loss,
    policy_metrics,
    response_weights,
    sft_loss,
    shaped_rewards,
    value_loss,
    whiten,
)

RATIOS = torch.tensor([0.5, 1.0, 1.5], dtype=torch.float64)


def random_tokens(num: int, *, seed: int = 0) -> dict[str, torch.Tensor]:
    """One row of log-probabilities and advantages, with log-ratios wide enough that some are clipped."""
    generator = torch.Generator().manual_seed(seed)
    draw = torch.randn(4, 1, num, generator=generator, dtype=torch.float64)
    logprobs = -draw[0].abs()
    return {
        "logprobs": logprobs,
        "old_logprobs": logprobs + 0.3 * draw[1],
        "advantages": draw[2],
        "reference_logprobs": logprobs + 0.5 * draw[3],
        "entropies": draw[3].abs(),
    }


def gradient(logprobs: torch.Tensor, **arguments: Any) -> tuple[torch.Tensor, torch.Tensor]:
    """Loss and its gradient with respect to the log-probabilities."""
    logprobs = logprobs.detach().clone().requires_grad_()
    loss = policy_loss(logprobs, **arguments)
    return loss.detach(), torch.autograd.grad(loss, logprobs)[0]


@pytest.mark.parametrize(
    ("advantage", "losses", "gradients"),
    [
        # Clipped to 0.8 ... 1.3. A = 1: min(rho, clip) = 0.5, 1, 1.3; the last no longer depends on rho.
        (1.0, [-0.5, -1.0, -1.3], [-0.5, -1.0, 0.0]),
        # A = -1: min(-rho, -clip) = -0.8, -1, -1.5; the first does not depend on rho.
        (-1.0, [0.8, 1.0, 1.5], [0.0, 1.0, 1.5]),
        (2.0, [-1.0, -2.0, -2.6], [-1.0, -2.0, 0.0]),
        (0.0, [0.0, 0.0, 0.0], [0.0, 0.0, 0.0]),
    ],
)
def test_surrogate_by_hand(advantage: float, losses: list[float], gradients: list[float]) -> None:
    log_ratio = RATIOS.log().requires_grad_()
    terms = clipped_surrogate(log_ratio, torch.full_like(RATIOS, advantage), clip_low=0.2, clip_high=0.3)
    assert terms.tolist() == pytest.approx(losses, abs=1e-12)
    # d rho / d log rho = rho.
    assert torch.autograd.grad(terms.sum(), log_ratio)[0].tolist() == pytest.approx(gradients, abs=1e-12)


def test_dual_clip_bounds_the_loss_of_a_negative_advantage() -> None:
    options = {"clip_low": 0.2, "clip_high": 0.3, "dual_clip": 1.2}
    # A = -2: 2 * max(rho, 0.8) = 1.6, 2, 3, of which the last is more than 1.2 * 2 = 2.4.
    log_ratio = RATIOS.log().requires_grad_()
    terms = clipped_surrogate(log_ratio, torch.full_like(RATIOS, -2.0), **options)
    assert terms.tolist() == pytest.approx([1.6, 2.0, 2.4], abs=1e-12)
    assert torch.autograd.grad(terms.sum(), log_ratio)[0].tolist() == pytest.approx([0, 2, 0], abs=1e-12)
    positive = clipped_surrogate(RATIOS.log(), torch.ones_like(RATIOS), **options)
    assert positive.tolist() == pytest.approx([-0.5, -1.0, -1.3], abs=1e-12)


@given(st.floats(0, 5), st.floats(-3, 3), st.floats(0.01, 0.99), st.floats(0.01, 0.99))
def test_positive_advantages_are_only_clipped_from_above(
    advantage: float, log_ratio: float, clip_low: float, other_low: float
) -> None:
    inputs = torch.tensor([log_ratio], dtype=torch.float64), torch.tensor([advantage], dtype=torch.float64)
    first, second = (clipped_surrogate(*inputs, clip_low=low, clip_high=0.2) for low in (clip_low, other_low))
    assert first.item() == second.item()


@given(st.floats(-5, -0.01), st.floats(-3, 3), st.floats(0.01, 3), st.floats(0.01, 3))
def test_negative_advantages_are_only_clipped_from_below(
    advantage: float, log_ratio: float, clip_high: float, other_high: float
) -> None:
    inputs = torch.tensor([log_ratio], dtype=torch.float64), torch.tensor([advantage], dtype=torch.float64)
    first, second = (clipped_surrogate(*inputs, clip_low=0.2, clip_high=high) for high in (clip_high, other_high))
    assert first.item() == second.item()


def logits_and_labels() -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(3)
    logits = torch.randn(2, 5, 7, generator=generator).requires_grad_()
    labels = torch.randint(7, (2, 5), generator=generator)
    labels[0, 3:] = -100
    return logits, labels


def test_the_first_step_has_the_gradient_of_reinforce() -> None:
    """For RAFT++, whose advantages are 1, that is the gradient of SFT; the loss is minus the number of tokens."""
    logits, labels = logits_and_labels()
    counts = labels >= 0
    logprobs = token_logprobs(logits, labels.clamp(min=0))
    for advantage in (torch.ones(2, 5), torch.linspace(-2, 1, 10).reshape(2, 5)):
        loss = policy_loss(logprobs, logprobs.detach(), advantage, counts.float())
        (found,) = torch.autograd.grad(loss, logits, retain_graph=True)
        reinforce = -(advantage * logprobs).where(counts, 0.0).sum()
        (expected,) = torch.autograd.grad(reinforce, logits, retain_graph=True)
        torch.testing.assert_close(found, expected, atol=1e-6, rtol=0)
    raft = policy_loss(logprobs, logprobs.detach(), torch.ones(2, 5), counts.float())
    assert raft.item() == -8
    (found,) = torch.autograd.grad(raft, logits, retain_graph=True)
    (expected,) = torch.autograd.grad(sft_loss(logits, labels), logits)
    torch.testing.assert_close(found, expected, atol=1e-6, rtol=0)


def test_off_policy_raft_plus_plus_is_sft_times_the_ratio_until_clipped() -> None:
    logprobs = torch.log(torch.tensor([[0.1, 0.22, 0.3]], dtype=torch.float64))
    old = torch.log(torch.tensor([[0.2, 0.2, 0.2]], dtype=torch.float64))  # ratios 0.5, 1.1, 1.5
    _, found = gradient(logprobs, old_logprobs=old, advantages=torch.ones(1, 3), weights=torch.ones(1, 3))
    assert found.tolist()[0] == pytest.approx([-0.5, -1.1, 0.0], abs=1e-12)


def test_k3_by_hand() -> None:
    """p is twice as likely as q: 1/2 - 1 + ln 2."""
    assert kl_k3(torch.log(torch.tensor([2.0], dtype=torch.float64))).item() == pytest.approx(math.log(2) - 0.5)


def test_the_expected_k3_is_the_kl_and_its_gradient_that_of_the_reverse_kl() -> None:
    generator = torch.Generator().manual_seed(0)
    logits, reference = torch.randn(2, 6, generator=generator)
    logits.requires_grad_()
    log_p, log_q = torch.log_softmax(logits, -1), torch.log_softmax(reference, -1)
    expectation = (log_p.detach().exp() * kl_k3(log_p - log_q)).sum()  # the gradient flows through the estimate only
    assert expectation.item() == pytest.approx(kl_divergence(logits, reference).item(), abs=1e-6)
    (found,) = torch.autograd.grad(expectation, logits, retain_graph=True)
    (expected,) = torch.autograd.grad(kl_divergence(reference, logits), logits)
    torch.testing.assert_close(found, expected, atol=1e-6, rtol=0)


@given(st.one_of(st.floats(-500, 500), st.floats(-0.01, 0.01)).filter(lambda x: x == 0 or abs(x) > 1e-30))
def test_k3_is_at_least_0_and_finite(log_ratio: float) -> None:
    assert 0 <= kl_k3(torch.tensor(log_ratio)) < math.inf


def test_k3_is_accurate_for_nearly_equal_policies() -> None:
    # x = 1e-3: exp(-x) - 1 + x = x^2 / 2 - x^3 / 6 = 4.99833e-7; 1 - 0.9990005 in fp32 would be off by 6e-8.
    assert kl_k3(torch.tensor(1e-3)).item() == pytest.approx(4.99833e-7, rel=1e-3)


def test_the_whole_loss_by_hand() -> None:
    # Two tokens, ratios 1 and 1.5, A = 1 and -1: terms -1 and 1.5. Twice as likely as under the reference, both:
    # k3 = ln 2 - 1/2. Entropies 1 and 2. Weights 1/2 and 2.
    old = torch.log(torch.tensor([[0.5, 0.4]], dtype=torch.float64))
    logprobs = torch.log(torch.tensor([[0.5, 0.6]], dtype=torch.float64))
    loss = policy_loss(
        logprobs,
        old,
        torch.tensor([[1.0, -1.0]], dtype=torch.float64),
        torch.tensor([[0.5, 2.0]], dtype=torch.float64),
        reference_logprobs=logprobs - math.log(2),
        kl_coefficient=0.1,
        entropies=torch.tensor([[1.0, 2.0]], dtype=torch.float64),
        entropy_coefficient=0.01,
    )
    k3 = math.log(2) - 0.5
    assert loss.item() == pytest.approx(0.5 * (-1 + 0.1 * k3 - 0.01) + 2 * (1.5 + 0.1 * k3 - 0.02), abs=1e-12)


def test_the_entropy_bonus_raises_the_entropy() -> None:
    logits = torch.tensor([[[2.0, 0.0, -1.0]]], requires_grad=True)
    logprobs = token_logprobs(logits, torch.tensor([[0]]))
    zero = torch.zeros(1, 1)
    loss = policy_loss(logprobs, logprobs.detach(), zero, zero + 1, entropies=entropy(logits), entropy_coefficient=0.1)
    (found,) = torch.autograd.grad(loss, logits)
    assert entropy(logits - found) > entropy(logits)


@pytest.mark.parametrize("value", [0.0, math.nan, -math.inf])
@pytest.mark.parametrize(
    "replaced", [["logprobs"], ["old_logprobs"], ["advantages"], ["reference_logprobs"], ["entropies"], None]
)
def test_masked_positions_have_no_effect(replaced: list[str] | None, value: float) -> None:
    tokens = random_tokens(4)
    weights = torch.tensor([[1.0, 0.0, 1.0, 0.0]], dtype=torch.float64)
    options: dict[str, Any] = {"kl_coefficient": 0.1, "entropy_coefficient": 0.1}
    counted = {name: tensor[:, ::2] for name, tensor in tokens.items()}
    expected, _ = gradient(**counted, weights=weights[:, ::2], **options)
    for name in replaced or tokens:
        tokens[name] = tokens[name].where(weights > 0, value)
    loss, found = gradient(**tokens, weights=weights, **options)
    assert loss.item() == pytest.approx(expected.item(), abs=1e-12)
    assert found[0, 1::2].tolist() == [0, 0]
    assert found.isfinite().all()
    sums, maxima = policy_metrics(*(tokens[name] for name in ("logprobs", "old_logprobs", "advantages")), weights)
    assert all(math.isfinite(v.item()) for v in [*sums.values(), *maxima.values()])


def test_extreme_log_ratios_stay_finite() -> None:
    logprobs = torch.tensor([[-0.1, -300.0]])
    old, advantage = torch.tensor([[-300.0, -0.1]]), torch.tensor([[-1.0, 1.0]])
    loss, found = gradient(logprobs, old_logprobs=old, advantages=advantage, weights=torch.ones(1, 2))
    assert loss.item() == pytest.approx(math.exp(20), rel=1e-6)
    assert found.isfinite().all()


def test_gradient_equals_finite_differences() -> None:
    tokens = random_tokens(6)
    logprobs, weights = tokens.pop("logprobs").requires_grad_(), torch.full((1, 6), 0.7, dtype=torch.float64)

    def loss(x: torch.Tensor) -> torch.Tensor:
        return policy_loss(x, weights=weights, dual_clip=1.1, kl_coefficient=0.3, entropy_coefficient=0.1, **tokens)  # type: ignore[arg-type]

    assert torch.autograd.gradcheck(loss, (logprobs,))


def test_response_weights_by_hand() -> None:
    assert response_weights("token", 4, 10) == (1.0, 4)
    assert response_weights("sequence", 4, 10) == (0.25, 1)
    assert response_weights("constant", 4, 10) == (0.1, 1)
    with pytest.raises(ValueError, match="got 'mean', expected token"):
        response_weights("mean", 4, 10)  # type: ignore[arg-type]


@pytest.mark.parametrize("aggregation", ["token", "sequence", "constant"])
def test_aggregations_equal_their_definitions(aggregation: Aggregation) -> None:
    lengths, terms = [1, 3, 2], torch.tensor([5.0, 1.0, 2.0, 6.0, -1.0, 3.0])
    parts = terms.split(lengths)
    expected = {
        "token": terms.mean(),  # (5 + 9 + 2) / 6
        "sequence": torch.stack([part.mean() for part in parts]).mean(),  # (5 + 3 + 1) / 3 = 3
        "constant": torch.stack([part.sum() for part in parts]).mean() / 8,  # (16 / 3) / 8 = 2/3
    }
    weights = [response_weights(aggregation, length, 8) for length in lengths]
    token_weights = torch.tensor([w for (w, _), length in zip(weights, lengths, strict=True) for _ in range(length)])
    zeros = torch.zeros(6)
    # A ratio of 1: the term is minus the advantage.
    loss = policy_loss(zeros, zeros, -terms, token_weights) / sum(d for _, d in weights)
    assert loss.item() == pytest.approx(expected[aggregation].item(), abs=1e-6)


@settings(deadline=None, max_examples=60)
@given(
    st.lists(st.integers(1, 6), min_size=1, max_size=7),
    st.sampled_from(["token", "sequence", "constant"]),
    st.lists(st.integers(0, 5), min_size=7, max_size=7),
    st.booleans(),
)
def test_loss_and_gradient_do_not_depend_on_the_micro_batches(
    lengths: list[int], aggregation: Aggregation, places: list[int], packed: bool
) -> None:
    """Responses of one step, split over up to six micro-batches (on any ranks), padded or packed into one row.

    The engine adds up loss_sum / total over micro-batches and ranks; total is the sum of all denominators.
    """
    tokens = random_tokens(sum(lengths))
    options = {"kl_coefficient": 0.2, "entropy_coefficient": 0.1, "dual_clip": 2.0}
    weights = [response_weights(aggregation, length, 9) for length in lengths]
    tokens["weights"] = torch.tensor(
        [[w for (w, _), length in zip(weights, lengths, strict=True) for _ in range(length)]], dtype=torch.float64
    )
    total = sum(denominator for _, denominator in weights)
    loss, expected = gradient(**tokens, **options)
    metrics = policy_metrics(*(tokens[n] for n in ("logprobs", "old_logprobs", "advantages", "weights")))

    leaf = tokens["logprobs"].clone().requires_grad_()
    responses = [
        {name: row[0] for name, row in zip(tokens, row_of, strict=True)}
        for row_of in zip(*(t.split(lengths, dim=1) for t in (tokens | {"logprobs": leaf}).values()), strict=True)
    ]
    divided, sums, maxima = torch.zeros((), dtype=torch.float64), dict[str, float](), dict[str, float]()
    for place in range(6):
        batch = [response for response, at in zip(responses, places, strict=False) if at == place]
        if not batch:
            continue
        columns = {name: [response[name] for response in batch] for name in tokens}
        if packed:
            micro = {name: torch.cat(rows)[None] for name, rows in columns.items()}
        else:
            micro = {name: torch.nn.utils.rnn.pad_sequence(rows, True) for name, rows in columns.items()}
        divided = divided + policy_loss(**micro, **options) / total  # type: ignore[arg-type]
        some = policy_metrics(*(micro[n] for n in ("logprobs", "old_logprobs", "advantages", "weights")))
        sums = {name: sums.get(name, 0.0) + value.item() / total for name, value in some[0].items()}
        maxima = {name: max(maxima.get(name, -math.inf), value.item()) for name, value in some[1].items()}
    assert divided.item() == pytest.approx(loss.item() / total, abs=1e-12)
    torch.testing.assert_close(torch.autograd.grad(divided, leaf)[0], expected / total, atol=1e-12, rtol=0)
    whole = mean_metrics(*({name: value.item() for name, value in part.items()} for part in metrics))
    assert mean_metrics(sums, maxima) == pytest.approx(whole, abs=1e-12)


def test_metrics_by_hand() -> None:
    # Ratios 0.5, 1, 1.5 and a masked 9; A < 0 at 0.5 and A > 0 at 1.5: both are clipped.
    ratio = torch.tensor([[0.5, 1.0, 1.5, 9.0]], dtype=torch.float64)
    old = torch.full_like(ratio, -1.0)
    sums, maxima = policy_metrics(
        old + ratio.log(),
        old,
        torch.tensor([[-1.0, 1.0, 1.0, 1.0]]),
        torch.tensor([[0.1, 0.1, 0.1, 0.0]]),
    )
    found = mean_metrics(*({name: value.item() for name, value in part.items()} for part in (sums, maxima)))
    assert sums["tokens"].item() == 3
    assert found == pytest.approx(
        {
            "ratio": 1.0,
            "clip_low": 1 / 3,
            "clip_high": 1 / 3,
            # KL(old || new): k1 is the mean of -ln ratio, k3 that of ratio - 1 - ln ratio; ratios average 1.
            "kl_k1": -math.log(0.75) / 3,
            "kl_k3": -math.log(0.75) / 3,
            "ratio_max": 1.5,
            "ratio_min": 0.5,
        }
    )


def test_a_clip_without_effect_is_not_counted() -> None:
    ratio = torch.tensor([[0.5, 1.5, 4.0]])
    advantages, zeros = torch.tensor([[1.0, -1.0, -1.0]]), torch.zeros(1, 3)
    sums, _ = policy_metrics(ratio.log(), zeros, advantages, torch.ones(1, 3), dual_clip=3.0)
    assert (sums["clip_low"].item(), sums["clip_high"].item(), sums["dual_clip"].item()) == (0, 0, 1)


def test_a_micro_batch_without_tokens_adds_nothing() -> None:
    zeros = torch.zeros(1, 2)
    sums, maxima = policy_metrics(zeros, zeros, zeros, zeros)
    assert all(value.item() == 0 for value in sums.values())
    assert all(value.item() == -math.inf for value in maxima.values())
    loss, found = gradient(zeros, old_logprobs=zeros, advantages=zeros + 1, weights=zeros)
    assert loss.item() == 0
    assert found.tolist() == [[0, 0]]


# Four tokens: rewards r, values V. delta_t = r_t + gamma V_{t+1} - V_t with V_4 = 0 and gamma = 1:
#   t    r    V    delta
#   0    0    1    0 + 2 - 1 =  1
#   1   -1    2   -1 + 0 - 2 = -3
#   2    0    0    0 + 4 - 0 =  4
#   3    3    4    3 + 0 - 4 = -1
REWARDS = torch.tensor([[0.0, -1.0, 0.0, 3.0]], dtype=torch.float64)
VALUES = torch.tensor([[1.0, 2.0, 0.0, 4.0]], dtype=torch.float64)
ALL = torch.ones(1, 4, dtype=torch.bool)


@pytest.mark.parametrize(
    ("gamma", "lambda_", "expected"),
    [
        # lambda = 0: A = delta.
        (1.0, 0.0, [1, -3, 4, -1]),
        # lambda = 1: A = sum of the rewards to come - V: 2 - 1, 2 - 2, 3 - 0, 3 - 4.
        (1.0, 1.0, [1, 0, 3, -1]),
        # lambda = 1/2, from the end: -1; 4 - 1/2 = 3.5; -3 + 1.75 = -1.25; 1 - 0.625 = 0.375.
        (1.0, 0.5, [0.375, -1.25, 3.5, -1]),
        # gamma = lambda = 1/2: delta = 0, -3, 2, -1; A: -1; 2 - 1/4 = 1.75; -3 + 0.4375 = -2.5625; -0.640625.
        (0.5, 0.5, [-0.640625, -2.5625, 1.75, -1]),
    ],
)
def test_gae_by_hand(gamma: float, lambda_: float, expected: list[float]) -> None:
    advantages, returns = gae(REWARDS, VALUES, ALL, gamma=gamma, lambda_=lambda_)
    assert advantages[0].tolist() == pytest.approx(expected, abs=1e-12)
    assert returns[0].tolist() == pytest.approx([a + v for a, v in zip(expected, VALUES[0].tolist(), strict=True)])


def test_masked_tokens_are_skipped() -> None:
    """Before, inside and after the response, with any value."""
    mask = torch.tensor([[False, True, True, False, False, True, True, False]])
    padded = [torch.full((1, 8), 1e6, dtype=torch.float64).masked_scatter(mask, t) for t in (REWARDS, VALUES)]
    advantages, returns = gae(*padded, mask, lambda_=0.5)
    expected = gae(REWARDS, VALUES, ALL, lambda_=0.5)
    assert advantages[mask].tolist() == expected[0][0].tolist()
    assert returns[mask].tolist() == expected[1][0].tolist()
    assert not advantages[~mask].any()
    assert not returns[~mask].any()


@given(
    st.lists(st.tuples(st.floats(-9, 9), st.floats(-9, 9)), min_size=1, max_size=8), st.floats(0, 1), st.floats(0, 1)
)
def test_gae_is_the_sum_of_its_definition(tokens: list[tuple[float, float]], gamma: float, lambda_: float) -> None:
    rewards, values = torch.tensor(tokens, dtype=torch.float64).T[:, None]
    found, _ = gae(rewards, values, torch.ones(1, len(tokens), dtype=torch.bool), gamma=gamma, lambda_=lambda_)
    next_values = [v for _, v in tokens[1:]] + [0.0]
    deltas = [r + gamma * after - v for (r, v), after in zip(tokens, next_values, strict=True)]
    for t in range(len(tokens)):
        expected = sum((gamma * lambda_) ** i * delta for i, delta in enumerate(deltas[t:]))
        assert found[0, t].item() == pytest.approx(expected, abs=1e-9)


def test_shaped_rewards_by_hand() -> None:
    # Log-ratios 0.5, -1, 2, 0 at beta = 0.1; the score 3 is added at the last unmasked token.
    logprobs = torch.tensor([[-1.0, -2.0, -1.0, -1.0]] * 2)
    reference = torch.tensor([[-1.5, -1.0, -3.0, -1.0]] * 2)
    mask = torch.tensor([[True, True, True, True], [False, True, True, False]])
    found = shaped_rewards(torch.tensor([3.0, 5.0]), logprobs, reference, mask, 0.1)
    torch.testing.assert_close(found, torch.tensor([[-0.05, 0.1, -0.2, 3.0], [0.0, 0.1, 4.8, 0.0]]))


def test_a_row_without_tokens_gets_no_score() -> None:
    zeros = torch.zeros(1, 3)
    assert not shaped_rewards(torch.tensor([3.0]), zeros, zeros, zeros > 0, 0.1).any()


def test_nan_at_masked_positions_does_not_propagate() -> None:
    logprobs, mask = torch.tensor([[-1.0, math.nan]]), torch.tensor([[True, False]])
    assert shaped_rewards(torch.tensor([2.0]), logprobs, logprobs, mask, 0.1).tolist() == [[2, 0]]


def test_value_loss_by_hand() -> None:
    # Old value 1, clip 0.5, so a value counts as 0.5 ... 1.5.       V     R    V - R   clipped - R   half the larger
    values = torch.tensor([[1.2, 3.0, 3.0, 0.0]])  #                1.2   2.0   -0.8      -0.8             0.32
    returns = torch.tensor([[2.0, 2.0, 4.0, -1.0]])  #              3.0   2.0    1.0      -0.5             0.5
    old = torch.ones(1, 4)  #                                       3.0   4.0   -1.0      -2.5             3.125
    values.requires_grad_()  #                                      0.0  -1.0    1.0       1.5             1.125
    loss = value_loss(values, old, returns, torch.tensor([[1.0, 1.0, 2.0, 1.0]]), clip=0.5)
    assert loss.item() == pytest.approx(0.32 + 0.5 + 2 * 3.125 + 1.125)
    # The last two are clipped, from above and from below: no gradient. The others have V - R.
    assert torch.autograd.grad(loss, values)[0].tolist()[0] == pytest.approx([-0.8, 1.0, 0.0, 0.0])
    assert value_loss(values, old, returns, torch.ones(1, 4), clip=None).item() == pytest.approx(0.32 + 3 * 0.5)


@pytest.mark.parametrize("with_nan", [{"values"}, {"old_values"}, {"returns"}, {"values", "old_values", "returns"}])
def test_masked_values_have_no_gradient(with_nan: set[str]) -> None:
    tensors = {name: torch.tensor([[0.0, 0.0]]) for name in ("old_values", "returns")}
    tensors["values"] = torch.tensor(
        [[1.0, 0.1]]
    )  # the masked value is within the clip range, where the gradient is non-zero
    for name in with_nan:
        tensors[name][0, 1] = math.nan
    values = tensors.pop("values").requires_grad_()
    loss = value_loss(values, **tensors, weights=torch.tensor([[1.0, 0.0]]))
    assert loss.item() == pytest.approx(0.5)
    assert torch.autograd.grad(loss, values)[0].tolist() == [[1.0, 0.0]]


def test_whiten_by_hand() -> None:
    # 1, 3, 5 and a masked 99: mean 3, population variance 8/3.
    values, mask = torch.tensor([[1.0, 3.0, 5.0, 99.0]]), torch.tensor([[True, True, True, False]])
    std = math.sqrt(8 / 3)
    assert whiten(values, mask)[0].tolist() == pytest.approx([-2 / std, 0, 2 / std, 0], abs=1e-6)
    divided = whiten(values, mask, shift_mean=False)
    assert divided[0].tolist() == pytest.approx([1 / std, 3 / std, 5 / std, 0], abs=1e-6)


def test_equal_values_whiten_to_0() -> None:
    values, mask = torch.full((1, 3), 0.1), torch.ones(1, 3, dtype=torch.bool)
    assert whiten(values, mask).abs().max() < 1e-3


def test_explained_variance_by_hand() -> None:
    # Returns 0, 2 (variance 1), errors 0.5, -0.5 (variance 1/4); the third token is masked.
    values, returns = torch.tensor([[-0.5, 2.5, 9.0]]), torch.tensor([[0.0, 2.0, 1.0]])
    mask = torch.tensor([[True, True, False]])
    assert explained_variance(values, returns, mask) == pytest.approx(0.75)
    assert explained_variance(returns, returns, mask) == 1
    assert explained_variance(torch.ones(1, 3), returns, mask) == 0
    assert math.isnan(explained_variance(values, torch.ones(1, 3), mask))
    assert math.isnan(explained_variance(values, returns, mask & False))


@pytest.mark.parametrize(
    ("kl", "expected"),
    [
        (6.0, 0.1),  # on target
        (6.6, 0.1 * (1 + 0.1 * 0.05)),  # 10% above, 500 of 10,000 responses
        (60.0, 0.1 * (1 + 0.2 * 0.05)),  # bounded at 20%
        (0.0, 0.1 * (1 - 0.2 * 0.05)),
    ],
)
def test_adapted_kl_coefficient_by_hand(kl: float, expected: float) -> None:
    assert adapted_kl_coefficient(0.1, kl, target=6.0, num_samples=500) == pytest.approx(expected, abs=1e-12)
