"""Learn from preference pairs: the Bradley-Terry loss of reward models, a fit of their score head, and DPO's losses.

Every loss returns a sum over pairs, which the engine divides by the number of pairs in the optimizer step.

A reward model's *score head* is its last linear layer. :func:`fit_head` refits it on the hidden states that training
has collected. A pair is *labelled* if it comes from the data, and *synthetic* if its rejected response was made by
perturbing a text.

In DPO, the *implicit reward* of a response is beta x (log pi - log pi_ref), with log-probabilities summed over its
tokens. h is the implicit reward of the chosen response minus that of the rejected one. IPO, SimPO, ORPO and the SFT
term use token means instead of sums.

Shapes: B pairs of a batch. For the score head: N pairs, H input features, F fits that are solved together.
"""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch.nn.functional import logsigmoid, normalize, softplus

NUM_FOLDS = 5  # of the cross-validation that chooses the score head's ridge penalty
PENALTIES = tuple(10 ** (exponent / 4) for exponent in range(8, -9, -1))  # per feature: 100 down to 0.01
PATIENCE = 3  # the search stops after N penalties in a row without a lower validation loss
MAX_MEAN_DIFFERENCE = 8.0  # between the fitted scores of a pair, beyond its margin: odds of 3,000 to 1
_SYNTHETIC_SHARPNESS = 8  # a synthetic response only has to lose: pushing it far down costs accuracy on labelled pairs
_BF16_RESOLUTION = 2**-7  # a feature that varies less, relative to its size, is noise in serving


def bradley_terry_loss(
    chosen_scores: torch.Tensor,
    rejected_scores: torch.Tensor,
    *,
    margin: torch.Tensor | float = 0.0,
    label_smoothing: float = 0.0,
    centering: float = 0.0,
) -> torch.Tensor:
    """Negative log-likelihood of the preferences in nats, summed over pairs (InstructGPT, arXiv 2203.02155, eq. 1).

    Args:
        chosen_scores, rejected_scores: (B,).
        margin: (B,) or scalar, subtracted from the score difference (Llama 2, arXiv 2307.09288, eq. 2).
        label_smoothing: probability in [0, 0.5) that a label is wrong.
        centering: weight of (chosen + rejected)^2, which keeps scores centred at 0 (arXiv 2312.09244, section 2).
    """
    difference = chosen_scores.float() - rejected_scores.float() - margin
    likelihood = (1 - label_smoothing) * logsigmoid(difference)
    likelihood = likelihood + label_smoothing * logsigmoid(-difference)
    offset = (chosen_scores.float() + rejected_scores.float()).square()
    return (centering * offset - likelihood).sum()


@dataclass(frozen=True)
class Comparisons:
    """Pairs of inputs to the score head, in training order. ``better`` should score higher than ``worse``.

    Attributes:
        better, worse: (N, H).
        margins: (N,), the score difference that each pair should reach.
        groups: (N,) integers. Cross-validation keeps a group together, because its comparisons may share a response.
        is_labelled: (N,), false for synthetic pairs. Validation skips these easy pairs, which favour too low a penalty.
    """

    better: torch.Tensor
    worse: torch.Tensor
    margins: torch.Tensor
    groups: torch.Tensor
    is_labelled: torch.Tensor


def fit_head(
    head: torch.Tensor, comparisons: Comparisons, *, label_smoothing: float = 0.0, centering: float = 0.0
) -> torch.Tensor:
    """Refit a linear score head (H,) by Bradley-Terry regression, and return its new weights.

    The fit adds a correction to ``head`` that keeps the mean score. Cross-validation chooses the ridge penalty on that
    correction, or no correction at all. The options are those of :func:`bradley_terry_loss`, for the labelled pairs.
    """
    better, worse = comparisons.better.double(), comparisons.worse.double()
    differences, sums, is_labelled = better - worse, better + worse, comparisons.is_labelled

    # Corrections are measured in units of each feature's typical difference, so that one penalty suits all features.
    mean = sums[is_labelled].mean(0) / 2
    scale = (differences[is_labelled].square().mean(0) + (_BF16_RESOLUTION * mean).square()).sqrt()
    scale = scale.where(scale > 0, torch.inf)  # a feature that is always 0 gets no correction
    mean_direction = normalize(mean / scale, dim=0)

    def corrected_heads(corrections: torch.Tensor) -> torch.Tensor:
        """Apply each column of corrections (H, F) to the head."""
        # Remove the part that would shift the mean score, because bf16 scores far from 0 would tie.
        projected = corrections - torch.outer(mean_direction, mean_direction @ corrections)
        return head[:, None] + projected / scale[:, None]

    def losses(corrections: torch.Tensor) -> torch.Tensor:
        """Compute the loss (N, F) of every pair under every corrected head."""
        logits = differences @ corrected_heads(corrections) - comparisons.margins[:, None]
        off_centre = centering * (sums @ corrected_heads(corrections)).square() if centering else 0.0
        # ``bradley_terry_loss`` in another form. A synthetic pair gets a sharper loss, which is near 0 once it is won.
        labelled_losses = softplus(-logits) + label_smoothing * logits + off_centre
        return labelled_losses.where(is_labelled[:, None], softplus(-logits, beta=_SYNTHETIC_SHARPNESS))

    no_corrections = mean.new_zeros(len(head), NUM_FOLDS + 1)
    corrections = _cross_validated(losses, comparisons, no_corrections)
    fitted = corrected_heads(corrections)[:, -1]  # the last column is fitted to all pairs
    return _limit_score_growth(head.double(), fitted, comparisons).to(head.dtype)


def _cross_validated(
    losses: Callable[[torch.Tensor], torch.Tensor], comparisons: Comparisons, zeros: torch.Tensor
) -> torch.Tensor:
    """Fit corrections (H, F) with falling ridge penalties, and return those of the penalty that validates best.

    Each of the first ``NUM_FOLDS`` columns holds out one fold. The last column is fitted to all pairs.

    Args:
        losses: maps corrections to the loss of every pair in every fit, (N, F).
        zeros: the corrections to start from.
    """
    # Number the groups 0, 1, 2 ... and deal them to the folds in turn. No pair is in the last column's fold.
    folds = comparisons.groups.unique(return_inverse=True)[1] % NUM_FOLDS  # type: ignore[no-untyped-call]
    is_held_out = folds[:, None] == torch.arange(NUM_FOLDS + 1)
    validation_mask = is_held_out & comparisons.is_labelled[:, None]

    # Fit 0 is the unchanged head. Each later fit has the next lower penalty, and starts from the previous fit.
    fits, validation_losses, best = [zeros], [losses(zeros)[validation_mask]], 0
    for index, penalty in enumerate(PENALTIES, 1):
        fits.append(_minimised(losses, ~is_held_out, penalty * len(zeros), fits[-1]))
        validation_losses.append(losses(fits[-1])[validation_mask])
        if validation_losses[-1].sum() < validation_losses[best].sum():
            best = index
        elif best and index - best == PATIENCE:  # not while best is 0: synthetic pairs can raise the loss at first
            break
    # Choose the highest penalty whose loss is within one standard error of the best loss. The best penalty itself is
    # too low for the final model, whose hidden states vary more than those collected early in training.
    for index in range(1, best):
        excess = validation_losses[index] - validation_losses[best]
        if excess.mean() <= excess.std(correction=0) / len(excess) ** 0.5:
            return fits[index]
    return fits[best]


def _minimised(
    losses: Callable[[torch.Tensor], torch.Tensor], mask: torch.Tensor, penalty: float, start: torch.Tensor
) -> torch.Tensor:
    """Find the weights (H, F) that minimise the ridge penalty plus the losses (N, F) where ``mask`` is true."""
    weights = start.clone().requires_grad_()
    solver = torch.optim.LBFGS([weights], max_iter=200, history_size=10, line_search_fn="strong_wolfe")

    def objective() -> torch.Tensor:
        solver.zero_grad()
        total = (losses(weights)[mask].sum() + penalty / 2 * weights.square().sum()) / len(mask)
        total.backward()  # type: ignore[no-untyped-call]
        return total.detach()

    solver.step(objective)  # type: ignore[no-untyped-call]
    return weights.detach()


def _limit_score_growth(head: torch.Tensor, fitted: torch.Tensor, comparisons: Comparisons) -> torch.Tensor:
    """Interpolate from ``head`` to ``fitted``, but stop at a mean score difference of ``MAX_MEAN_DIFFERENCE``.

    The difference is measured on the last quarter of the labelled pairs, whose inputs are closest to the final model's.
    Data without label noise would otherwise give scores so large that a run's reward penalties have no effect.
    """
    latest = comparisons.is_labelled.nonzero()[:, 0].chunk(4)[-1]
    difference = (comparisons.better[latest].double() - comparisons.worse[latest]).mean(0)
    max_growth = max(0.0, float(MAX_MEAN_DIFFERENCE + comparisons.margins[latest].mean() - difference @ head))
    growth = float(difference @ (fitted - head))
    return head.lerp(fitted, max_growth / growth) if growth > max_growth else fitted


@dataclass(frozen=True)
class PairLogprobs:
    """Response log-probabilities of B pairs, in nats, summed over tokens, (B,) each.

    Attributes:
        chosen, rejected: of the policy, with gradient.
        num_chosen_tokens, num_rejected_tokens: response lengths, at least 1.
        reference_chosen, reference_rejected: of the reference policy; None for losses in :data:`REFERENCE_FREE`.
    """

    chosen: torch.Tensor
    rejected: torch.Tensor
    num_chosen_tokens: torch.Tensor
    num_rejected_tokens: torch.Tensor
    reference_chosen: torch.Tensor | None = None
    reference_rejected: torch.Tensor | None = None

    def log_ratios(self) -> tuple[torch.Tensor, torch.Tensor]:
        """log pi - log pi_ref of the chosen and the rejected responses."""
        assert self.reference_chosen is not None, "this loss needs log-probabilities of the reference policy"
        assert self.reference_rejected is not None, "this loss needs log-probabilities of the reference policy"
        return self.chosen - self.reference_chosen, self.rejected - self.reference_rejected

    def means(self) -> tuple[torch.Tensor, torch.Tensor]:
        """log pi per token of the chosen and the rejected responses."""
        return self.chosen / self.num_chosen_tokens, self.rejected / self.num_rejected_tokens


def sigmoid_loss(pairs: PairLogprobs, *, beta: float = 0.1, label_smoothing: float = 0.0) -> torch.Tensor:
    """DPO (arXiv 2305.18290, eq. 7): -log sigmoid(h). With label smoothing: conservative DPO (Mitchell 2023, cDPO).

    Args:
        label_smoothing: probability in [0, 0.5) that a label is wrong; the optimum is at
            sigmoid(h) = 1 - label_smoothing.
    """
    h = _reward_margins(pairs, beta)
    return -((1 - label_smoothing) * logsigmoid(h) + label_smoothing * logsigmoid(-h)).sum()


def robust_loss(pairs: PairLogprobs, *, beta: float = 0.1, label_smoothing: float = 0.1) -> torch.Tensor:
    """Robust DPO (arXiv 2403.00409): an unbiased estimate of the DPO loss if labels are wrong with this probability."""
    if not 0 <= label_smoothing < 0.5:
        raise ValueError(f"label_smoothing: got {label_smoothing}, expected a number in [0, 0.5)")
    h = _reward_margins(pairs, beta)
    unbiased = (1 - label_smoothing) * logsigmoid(h) - label_smoothing * logsigmoid(-h)
    return -unbiased.sum() / (1 - 2 * label_smoothing)


def hinge_loss(pairs: PairLogprobs, *, beta: float = 0.1) -> torch.Tensor:
    """max(0, 1 - h): SLiC's margin (arXiv 2305.10425) on log-ratios (RSO, arXiv 2309.06657)."""
    return torch.relu(1 - _reward_margins(pairs, beta)).sum()


def ipo_loss(pairs: PairLogprobs, *, beta: float = 0.1) -> torch.Tensor:
    """IPO (arXiv 2310.12036, eq. 17): (difference - 1 / (2 beta))^2 of log-ratios per token.

    Token means instead of sums, as IPO's authors confirmed for TRL: with sums the loss would depend on length.
    """
    chosen, rejected = pairs.log_ratios()
    difference = chosen / pairs.num_chosen_tokens - rejected / pairs.num_rejected_tokens
    return (difference - 1 / (2 * beta)).square().sum()


def simpo_loss(pairs: PairLogprobs, *, beta: float = 2.0, simpo_gamma: float = 1.0) -> torch.Tensor:
    """SimPO (arXiv 2405.14734, eq. 6): -log sigmoid(beta x (chosen - rejected) - gamma), log pi per token."""
    chosen, rejected = pairs.means()
    return -logsigmoid(beta * (chosen - rejected) - simpo_gamma).sum()


def orpo_loss(pairs: PairLogprobs, *, beta: float = 0.1) -> torch.Tensor:
    """ORPO (arXiv 2403.07691, eq. 6 and 7): SFT on the chosen response plus beta x -log sigmoid(log odds ratio)."""
    chosen, rejected = pairs.means()
    return sft_term(pairs) - beta * logsigmoid(_log_odds(chosen) - _log_odds(rejected)).sum()


def sft_term(pairs: PairLogprobs) -> torch.Tensor:
    """Negative log-likelihood per token of the chosen responses. A margin loss alone may lower their likelihood."""
    return -pairs.means()[0].sum()


LOSSES: dict[str, Callable[..., torch.Tensor]] = {
    "sigmoid": sigmoid_loss,
    "robust": robust_loss,
    "hinge": hinge_loss,
    "ipo": ipo_loss,
    "simpo": simpo_loss,
    "orpo": orpo_loss,
}
REFERENCE_FREE = frozenset({"simpo", "orpo"})


@torch.no_grad()
def preference_metrics(pairs: PairLogprobs, *, beta: float) -> dict[str, torch.Tensor]:
    """Sums over pairs, on their device: log-probabilities, implicit rewards, their margin, and correctly ranked pairs.

    Without a reference policy the implicit reward is beta x log pi per token, as in SimPO. A tie counts as wrong.
    """
    chosen, rejected = pairs.means() if pairs.reference_chosen is None else pairs.log_ratios()
    return {
        "accuracy": (chosen > rejected).to(chosen.dtype).sum(),
        "margin": beta * (chosen - rejected).sum(),
        "rewards/chosen": beta * chosen.sum(),
        "rewards/rejected": beta * rejected.sum(),
        "logprobs/chosen": pairs.chosen.sum(),
        "logprobs/rejected": pairs.rejected.sum(),
    }


def _reward_margins(pairs: PairLogprobs, beta: float) -> torch.Tensor:
    chosen, rejected = pairs.log_ratios()
    return beta * (chosen - rejected)


def _log_odds(logprobs: torch.Tensor) -> torch.Tensor:
    """log(p / (1 - p)), clamped to stay finite for p = 1."""
    logprobs = logprobs.clamp(max=-1e-6)
    return logprobs - torch.log(-torch.expm1(logprobs))
