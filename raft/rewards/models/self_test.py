"""The self-test of a reward model at load: does it score as it did when it was saved?

The test scores at most eight short texts in a batch and a few singly, in about a second on a CPU for 135M parameters.
It compares the results with the examples and head weights stored in the contract (``reward_model.json``). Without
these, the test can only find inconsistencies, such as a score that depends on the batch.

A *row* is the token IDs of one dialogue. Every comparison allows for rounding, which grows with the numbers involved.
A score of 0.1 that the head computes as 50.1 - 50.0 has the rounding error of 50, not of 0.1. The *magnitude* is an
estimate of that larger number.

``self_test`` runs at load. ``raft reward`` uses ``choose_examples`` and the functions after it to record what the test
later compares with.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch

from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.data.messages import Message
from raft.data.tokens.token_rows import PreferencePair
from raft.models.scoring import Float32Head
from raft.rewards.models.contract import HELLO, ContractTokenizer, RewardContract, ScoredPair

PROBES: tuple[tuple[tuple[Message, ...], str], ...] = tuple(
    (({"role": "user", "content": prompt},), response)
    for prompt, response in (
        ("Hello", "Hi."),
        ("What is the capital of France?", "The capital of France is Paris. It lies on the Seine."),
        ("How do I bake bread?", "You need flour, water, salt and yeast. Knead, let it rise for two hours, and bake."),
        ("How do I bake bread?", "no idea lol"),
    )
)
"""Dialogues of different lengths, for models without examples."""

TOLERANCES = {"fp32": 0.01, "bf16": 0.1}
"""Maximum difference between a text's scores alone and in a batch, in standard deviations of scores."""

STORED_TOLERANCES = {"fp32": 0.05, "bf16": 0.5}
"""Maximum difference from an example's stored score, in standard deviations: allows another machine, or merging."""

ROUNDING = {"fp32": 1e-5, "bf16": 2**-7}
"""Lower bound on both tolerances, relative to max(1, largest score), since rounding does not shrink with the std."""

TERM_NORM_FACTOR = 8
"""The magnitude is this many times the norm of the terms (weight * activation) whose sum is a score."""

MAX_ROUNDING = 4
"""Cap on the magnitude's rounding error in bf16, in standard deviations of scores, so that huge corrupt weights cannot
widen the tolerance until every score passes."""
_HEAD_TOLERANCE = 0.02  # relative to the norm of the stored weights; bf16 changes each by less than 0.008
_NUM_STORED_WEIGHTS = 16  # the most weights of the score head that a contract stores
NUM_CONSIDERED = 24  # the shortest held-out pairs that may become stored examples
PAIRS_PER_BATCH = 4


class TestedModel(Protocol):
    """The part of a reward model that the self-test uses."""

    model: Any
    tokenizer: Any
    contract: RewardContract
    reader: ContractTokenizer

    def score_rows(self, rows: Sequence[Sequence[int]]) -> list[float]:
        """Score rows of token IDs in one batch."""
        ...


def self_test(model: TestedModel, *, name: str, flag: str) -> None:
    """Raise UserError with the first problem and its remedy, if a reward model's scores are invalid."""
    try:
        check_texts(model)
        magnitude = check_scores(model)
    except _Failure as failure:
        raise UserError(
            f"{flag}: {name} fails its self-test: {failure} --no_reward_self_test skips the test."
        ) from None
    contract = model.contract
    uses_bf16 = "bf16" in (contract.body_dtype, _dtype_of(model))
    rounding = _rounding_error("bf16", [contract.score_mean or 0.0, magnitude])
    if uses_bf16 and contract.score_std and contract.score_std < rounding:
        warn_once(
            f"{flag}: the scores of {name} vary less (std {contract.score_std:.2g}) than bf16 can round them, "
            "so rounding may decide their order."
        )


class _Failure(Exception):
    """A problem and its remedy."""


def check_texts(model: TestedModel) -> None:
    """Check that texts are rendered as in training, with at most one BOS, and EOS where the score is read."""
    contract, reader, tokenizer = model.contract, model.reader, model.tokenizer
    text, tokens = reader.text(*HELLO), reader.encode_full(*HELLO)
    # A template that prints the date renders differently every day, unless the contract records a time.
    is_dated = "strftime_now" in (tokenizer.chat_template or "") and contract.time is None
    if contract.rendered_example not in (None, text) and not is_dated:
        raise _Failure(
            f"a dialogue is now rendered as {text!r}, but in training it was {contract.rendered_example!r}; use the "
            "tokenizer that was saved with the model."
        )
    template = reader.template
    for field, actual in (
        ("system_message", reader.system_messages),
        ("default_system_prompt", template.default_system_prompt),
    ):
        recorded = getattr(contract, field)
        if recorded not in (None, actual) and not (is_dated and field == "default_system_prompt"):
            raise _Failure(
                f"{field} is {recorded!r} in its contract, but {actual!r} in its template; correct reward_model.json "
                "or use the tokenizer that was saved with the model."
            )
    bos = tokenizer.bos_token_id
    if bos is not None and bos != tokenizer.eos_token_id and tokens[:2] == [bos, bos]:
        raise _Failure(
            f"texts start with two BOS tokens ({tokenizer.bos_token}), one from the chat template and one from the "
            "tokenizer; remove one of them."
        )
    if contract.score_token == "eos" and tokens[-1] != tokenizer.eos_token_id:
        raise _Failure(
            f"the score should be read at EOS ({tokenizer.eos_token}), but texts end with "
            f"{tokenizer.decode(tokens[-1:])!r}; correct eos_token in tokenizer_config.json, or set score_token to "
            "last in reward_model.json."
        )


def check_scores(model: TestedModel) -> float:
    """Check that scores are finite, differ between texts, and depend on EOS but not on the batch.

    Returns:
        The magnitude to use in rounding tolerances: a number this large rounds as much as the score head's sum.
    """
    # Score the stored examples, or else the fixed PROBES, in one batch.
    dtype = _dtype_of(model)
    examples = [(pair.messages, text) for pair in model.contract.examples for text in (pair.chosen, pair.rejected)]
    rows = [model.reader.encode(messages, response) for messages, response in examples or PROBES]
    batched, head = _scores_and_head(model, rows)
    max_magnitude = MAX_ROUNDING * (model.contract.score_std or 0.0) / ROUNDING["bf16"]
    magnitude = min(TERM_NORM_FACTOR * head.term_norm, max_magnitude)

    # The scores must be finite, and must not all be equal.
    if not all(map(math.isfinite, batched)):
        raise _Failure("its scores are NaN or infinite; use --reward_dtype fp32, or restore its weights.")
    # Without a recorded std, these few scores estimate it. They may be close by chance, hence the max.
    std = model.contract.score_std or max(float(np.std(batched)), 0.1 * max(map(abs, batched)))
    # Similar examples may round to the same score, so fail only if the very different PROBES all tie as well.
    if _are_equal(batched) and _are_equal(model.score_rows([model.reader.encode(*probe) for probe in PROBES])):
        raise _Failure(f"every text gets the same score ({batched[0]:.4g}); its score head is empty or untrained.")

    # The two shortest rows had the most padding. Scored singly, they must get the same scores.
    shortest = sorted(range(len(rows)), key=lambda i: len(rows[i]))[:2]
    unbatched = [model.score_rows([rows[i]])[0] for i in shortest]
    check_score_token(model, [rows[i] for i in shortest], unbatched, std)
    difference = max(abs(batched[i] - score) for i, score in zip(shortest, unbatched, strict=True))
    if difference > max(TOLERANCES[dtype] * std, _rounding_error(dtype, [*batched, magnitude])):
        raise _Failure(
            f"a text's score changes by {difference:.3g} in a batch (std of scores: {std:.3g}), so padding is not "
            "masked; set pad_token in its tokenizer and padding_side in reward_model.json."
        )

    # The scores and the head's weights must match those in the contract.
    check_examples(model.contract, batched, std, dtype, magnitude)
    _check_head(model.contract.head_weights, head.weights)
    return magnitude


def _scores_and_head(model: TestedModel, rows: Sequence[Sequence[int]]) -> tuple[list[float], HeadMeasurement]:
    """Score rows, and measure the score head if the contract has the statistics that ``raft reward`` records."""
    if not (model.contract.score_std or model.contract.head_weights):
        return model.score_rows(rows), HeadMeasurement()
    with measure_head(model.model) as head:
        return model.score_rows(rows), head


def _check_head(stored: Sequence[float], weights: Sequence[float]) -> None:
    """Compare a sample of the head's weights with the stored one.

    This finds a changed head even if the scores are so close together that rounding hides the change.
    """
    if not stored or not weights:
        return
    tolerance = _HEAD_TOLERANCE * math.hypot(*stored) + 1e-6  # fp16 has few digits for tiny weights
    if len(weights) != len(stored) or not math.dist(weights, stored) <= tolerance:
        raise _Failure(
            "its score head differs from head_weights in its contract; restore the weights that it was saved with."
        )


def _dtype_of(model: TestedModel) -> str:
    return "bf16" if model.model.dtype == torch.bfloat16 else "fp32"


def _are_equal(scores: Sequence[float]) -> bool:
    return bool(np.ptp(scores) <= 1e-6 * max(1.0, abs(scores[0])))


def _rounding_error(dtype: str, scores: Sequence[float]) -> float:
    """Return the difference that rounding can cause between two computations of such scores."""
    return ROUNDING[dtype] * max(1.0, *map(abs, scores))


def check_score_token(model: TestedModel, rows: Sequence[list[int]], scores: Sequence[float], std: float) -> None:
    """Check that scores read at EOS change if EOS is removed."""
    if model.contract.score_token != "eos":
        return
    without_eos = [model.score_rows([row[:-1]])[0] for row in rows]
    if max(abs(a - b) for a, b in zip(scores, without_eos, strict=True)) <= 1e-4 * std:
        raise _Failure(
            "texts score the same with and without their closing EOS, so EOS is treated as padding; give the tokenizer "
            "a separate pad_token."
        )


def check_examples(
    contract: RewardContract, scores: Sequence[float], std: float, dtype: str, magnitude: float = 0
) -> None:
    """Check that the contract's example pairs keep their scores and ranking.

    Args:
        scores: the new scores, two for each pair: chosen, rejected, chosen, rejected, ...
    """
    coarsest = "bf16" if "bf16" in (dtype, contract.body_dtype) else "fp32"
    for number, pair in enumerate(contract.examples):
        chosen, rejected = scores[2 * number : 2 * number + 2]
        rounding = _rounding_error(coarsest, [pair.chosen_score, pair.rejected_score, magnitude])
        tolerance = max(STORED_TOLERANCES[coarsest] * std, rounding)
        difference = max(abs(chosen - pair.chosen_score), abs(rejected - pair.rejected_score))
        # The ranking must hold only if the stored scores are further apart than rounding can move both.
        is_reversed = pair.chosen_score - pair.rejected_score > 2 * rounding and not chosen > rejected
        if is_reversed or difference > tolerance:
            raise _Failure(
                f"example {number + 1} of its contract scores {chosen:.6g} (chosen) and {rejected:.6g} (rejected), "
                f"expected {pair.chosen_score:.6g} and {pair.rejected_score:.6g}, in this order and within "
                f"{tolerance:.2g}; restore the weights, base model and tokenizer that it was saved with."
            )


def choose_examples(
    pairs: Sequence[PreferencePair],
    score_rows: Callable[[Sequence[Sequence[int]]], list[float]],
    *,
    count: int,
    max_length: int,
    spread: float,
) -> tuple[ScoredPair, ...]:
    """Choose the shortest held-out pairs that a model ranks correctly and clearly: cheap to store and to score.

    Args:
        pairs: held-out pairs. Those of ``max_length`` tokens may be truncated and are skipped.
        score_rows: token rows -> scores.
        spread: standard deviation of scores; a clear difference is at least half of it, so rounding cannot flip it.

    Returns:
        Up to ``count`` pairs, from the 24 shortest.
    """
    if not count:
        return ()
    # ``pair.row`` is the pair's text from the data, and ``pair.rows`` are its two token rows. A pair with ``branches``
    # differs in several turns, which a contract cannot store.
    untruncated = [pair for pair in pairs if pair.row and not any(pair.row.branches) and _length(pair) < max_length]
    shortest = sorted(untruncated, key=_length)[:NUM_CONSIDERED]
    examples: list[ScoredPair] = []
    for start in range(0, len(shortest), PAIRS_PER_BATCH):
        batch = shortest[start : start + PAIRS_PER_BATCH]
        scores = score_rows([side.tokens for pair in batch for side in pair.rows])
        for pair, chosen, rejected in zip(batch, scores[::2], scores[1::2], strict=True):
            if chosen - rejected >= spread / 2:
                row = pair.row
                assert row is not None, "only pairs with rows are considered"
                examples.append(ScoredPair(row.messages, row.chosen or "", row.rejected or "", chosen, rejected))
        if len(examples) >= count:
            break
    return tuple(examples[:count])


def _length(pair: PreferencePair) -> int:
    return max(len(side.tokens) for side in pair.rows)


@dataclass
class HeadMeasurement:
    """Measurements of a score head. The defaults remain if the head is not a single linear layer.

    Attributes:
        weights: a few evenly spaced weights.
        term_norm: the typical norm of the products (weight * activation) whose sum is a score.
    """

    weights: tuple[float, ...] = ()
    term_norm: float = 0.0


def sample_head_weights(layer: Any) -> tuple[float, ...]:
    """Return the sample of a head's weights that a contract stores. The layer must not be sharded."""
    weights = layer.weight.detach().float().flatten()
    stride = math.ceil(len(weights) / _NUM_STORED_WEIGHTS)
    return tuple(weights[::stride].tolist())


@contextmanager
def measure_head(model: Any) -> Iterator[HeadMeasurement]:
    """Measure the score head in the forward passes within this context.

    Only during a forward pass is the head gathered under ZeRO-3, and is an adapter's own head the one in use.
    """
    head = HeadMeasurement()

    def measure(layer: Any, inputs: tuple[torch.Tensor, ...], _: Any) -> None:
        head.weights = sample_head_weights(layer)
        terms = inputs[0].detach().float()[..., None, :] * layer.weight.detach().float()
        head.term_norm = max(head.term_norm, float(terms.norm(dim=-1).nanmedian()))

    with ExitStack() as hooks:
        for layer in model.modules():
            if isinstance(layer, Float32Head):
                hooks.enter_context(layer.register_forward_hook(measure, prepend=True))  # before ZeRO-3 releases it
        yield head
