"""Pairs, and batches of pairs and prefixes, as in 0.2.0: see ``raft.core.moves``. No command uses them.

Shapes: N pairs, B rows, L positions, K columns with targets.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate
from typing import Any

import torch
from transformers import Cache, DynamicLayer

from raft.api.released_steps import is_close
from raft.core.memory import is_out_of_memory
from raft.data.chat.templates import ConversationTemplate
from raft.data.rows import Row
from raft.data.tally import Tally
from raft.data.tokens.batching import PACKED, Batch, collate, collate_packed, pad_right
from raft.data.tokens.encoding import Overlong, TokenRow
from raft.data.tokens.preferences import PreferencePair, encode_scored_pairs
from raft.data.tokens.prefix_tree import common_prefix_length
from raft.functional.branches import CHOSEN, PADDING, REJECTED, SHARED, branch_attention, branch_positions
from raft.internals.of_transformers import attention_name, cache_argument, cache_of
from raft.models.forward import target_logits
from raft.models.kv_cache import is_plain_kv
from raft.models.loading import has_full_attention, max_context_length
from raft.models.scoring import has_score_head, separate_rows

SEGMENT = "segment"


@dataclass(frozen=True)
class PreferenceBatch:
    """A micro-batch of N preference pairs.

    Attributes:
        rows: B = 2N rows, the chosen responses first; with ``segments``, B = N rows with both responses each; with
            ``responses``, a packed row.
        weight: number of pairs.
        segments: (B, L), see ``raft.functional.branches``; None if every response has its own row.
        responses: columns of every response's targets in a packed row, the chosen responses first.
        reference_logprobs: (2, N), of the chosen and the rejected responses; None without a reference policy.
    """

    rows: Batch
    weight: int
    segments: torch.Tensor | None = None
    responses: tuple[slice, ...] = ()
    reference_logprobs: torch.Tensor | None = None

    @property
    def plain(self) -> Batch:
        """The same pairs as losses take them."""
        batch, reference = self.rows, self.reference_logprobs
        if self.segments is not None:
            parts = [(self.segments == SHARED) | (self.segments == side) for side in (CHOSEN, REJECTED)]
            rows = [
                TokenRow(ids[own].tolist(), (labels[own] >= 0).tolist())
                for part in parts
                for ids, labels, own in zip(batch.input_ids, batch.labels, part, strict=True)
            ]
            batch = collate(rows, 0).to(self.segments.device)
        return replace(batch, weight=self.weight, of_pairs={} if reference is None else {"reference": reference.T})

    def to(self, device: torch.device) -> PreferenceBatch:
        """Copy the batch to another device."""
        segments, reference = (
            None if tensor is None else tensor.to(device, non_blocking=True)
            for tensor in (self.segments, self.reference_logprobs)
        )
        return replace(self, rows=self.rows.to(device), segments=segments, reference_logprobs=reference)

    def sum_by_response(self, values: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Sum values (B, K) of the targets over the chosen and over the rejected responses, (N,) each."""
        if self.segments is None:
            sums = torch.stack([values[0, part].sum() for part in self.responses]) if self.responses else values.sum(1)
            chosen, rejected = sums.chunk(2)
            return chosen, rejected
        segments = self.segments[:, self.rows.columns + 1]
        return values.where(segments == CHOSEN, 0.0).sum(1), values.where(segments == REJECTED, 0.0).sum(1)


def collate_preferences(
    pairs: Sequence[PreferencePair], *, sharing: bool = False, packing: bool = False
) -> PreferenceBatch:
    """Stack preference pairs into a batch.

    Args:
        sharing: put both responses of a pair after one copy of their prompt, if the batch then has fewer positions.
        packing: pack all responses by :func:`raft.data.tokens.batching.collate_packed` instead.
    """
    references = [pair.reference_logprobs for pair in pairs if pair.reference_logprobs is not None]
    assert len(references) in (0, len(pairs)), "either all pairs have reference log-probabilities or none"
    reference_logprobs = torch.tensor(references).T if references else None
    responses = [pair.chosen for pair in pairs] + [pair.rejected for pair in pairs]
    if packing:
        places = _places(responses)
        return PreferenceBatch(
            collate_packed(responses), len(pairs), responses=places, reference_logprobs=reference_logprobs
        )
    rows = collate(responses, pad_token_id=0)
    batch = PreferenceBatch(rows, len(pairs), reference_logprobs=reference_logprobs)
    if not sharing:
        return batch
    shared = collate([_in_one_row(pair) for pair in pairs], pad_token_id=0)
    if shared.input_ids.numel() >= rows.input_ids.numel():
        return batch
    assert shared.attention_mask is not None, "only packed rows have none"
    segments = shared.values[SEGMENT].long().where(shared.attention_mask.bool(), PADDING)
    # Both responses continue at the position after the shared tokens.
    num_chosen = (segments == CHOSEN).sum(1, keepdim=True)
    positions = shared.position_ids - num_chosen * (segments == REJECTED)
    return replace(batch, rows=replace(shared, position_ids=positions, values={}), segments=segments)


def _places(rows: Sequence[TokenRow]) -> tuple[slice, ...]:
    """Place of each row's targets among those of the packed row."""
    order = PACKED.arranged(rows, range(len(rows)))
    ends = dict(zip(order, accumulate(rows[i].num_targets for i in order), strict=True))
    return tuple(slice(ends[i] - row.num_targets, ends[i]) for i, row in enumerate(rows))


def _in_one_row(pair: PreferencePair) -> TokenRow:
    """Both responses after one prompt. The last prompt token is repeated, since it predicts the first token of each."""
    start = pair.prompt_length - 1
    chosen, rejected = pair.chosen, pair.rejected
    segments = [SHARED] * start + [CHOSEN] * (len(chosen.tokens) - start) + [REJECTED] * (len(rejected.tokens) - start)
    return TokenRow(
        chosen.tokens + rejected.tokens[start:],
        chosen.loss_mask + rejected.loss_mask[start:],
        values={SEGMENT: segments},
    )


def shared_length(pair: PreferencePair) -> int:
    """Number of tokens of a pair in one row, its prompt counted once."""
    return len(pair.chosen.tokens) + len(pair.rejected.tokens) - pair.prompt_length + 1


def chosen_tokens(pair: PreferencePair) -> list[int]:
    """Token IDs of the chosen row, by which pairs that start alike are sorted together."""
    return pair.chosen.tokens


def separate_length(pair: PreferencePair) -> int:
    """Number of tokens of the longer row of a pair."""
    return max(len(pair.chosen.tokens), len(pair.rejected.tokens))


@dataclass(frozen=True)
class PairRow:
    """A preference pair: two token rows with the same prompt, and an optional margin."""

    chosen: list[int]
    rejected: list[int]
    margin: float = 0.0
    row: Row | None = None  # source of the pair
    chosen_start: int = 0  # index of the response's first token
    rejected_start: int = 0

    @property
    def rows(self) -> tuple[TokenRow, TokenRow]:
        """The chosen and the rejected row."""
        return TokenRow.scored(self.chosen), TokenRow.scored(self.rejected)

    @property
    def values(self) -> dict[str, float]:
        """The margin, for the loss."""
        return {"margin": self.margin}

    @cached_property
    def num_shared(self) -> int:
        """Length of the shared prefix, never including the last token of either row, where the score is read."""
        return common_prefix_length([self.chosen[:-1], self.rejected[:-1]])


def _pair_rows(pairs: Sequence[PreferencePair]) -> list[PairRow]:
    return [PairRow(one.chosen.tokens, one.rejected.tokens, one.margin or 0.0, one.row, *one.starts) for one in pairs]


def encode_pairs(
    rows: Iterable[Row], template: ConversationTemplate, *, max_length: int, overlong: Overlong = "truncate"
) -> tuple[list[PairRow], Tally]:
    """See :func:`raft.data.tokens.preferences.encode_scored_pairs`."""
    pairs, counts = encode_scored_pairs(rows, template, max_length=max_length, overlong=overlong)
    return _pair_rows(pairs), counts


def encode(data: Any, config: Any, template: ConversationTemplate) -> tuple[list[PairRow], list[PairRow]]:
    """Split and tokenise the preference pairs of a decoder, and print how many were dropped."""
    from raft.stages._offline.data_set import encode_split

    options = {"max_length": config.max_length, "overlong": config.overlong}
    train, held_out = encode_split(data, lambda rows: encode_scored_pairs(rows, template, **options))
    return _pair_rows(train), _pair_rows(held_out)


@dataclass(frozen=True)
class PairBatch:
    """A micro-batch of preference pairs: rows 0..B-1 are chosen, rows B..2B-1 their rejected counterparts.

    With ``segments``, each row holds both responses of a pair (see ``raft.functional.branches``): B rows, not 2B.

    Attributes:
        input_ids: (2B, L) or (B, L), padded on the right.
        attention_mask: as input_ids.
        margins: (B,).
        weight: number of pairs.
        segments: (B, L), or None if every response has its own row.
    """

    input_ids: torch.Tensor
    attention_mask: torch.Tensor
    margins: torch.Tensor
    weight: int
    segments: torch.Tensor | None = None

    def to(self, device: torch.device) -> PairBatch:
        """Copy the batch to another device."""
        moved: dict[str, Any] = {k: v.to(device) for k, v in vars(self).items() if torch.is_tensor(v)}
        return replace(self, **moved)

    @property
    def plain(self) -> Batch:
        """The same pairs as losses take them."""
        ids, mask = separate_rows(self.input_ids, self.attention_mask, self.segments)
        rows = [TokenRow.scored(row[is_text.bool()].tolist()) for row, is_text in zip(ids, mask, strict=True)]
        return replace(collate(rows, 0), weight=self.weight, of_pairs={"margin": self.margins}).to(ids.device)


def collate_pairs(pairs: Sequence[PairRow], pad_token_id: int, *, sharing: bool = False) -> PairBatch:
    """Stack preference pairs into a batch, padded on the right.

    With ``sharing``, both responses of a pair share one row after their common prefix, if that saves positions.
    """
    margins = torch.tensor([pair.margin for pair in pairs])
    if sharing and max(map(shared_prefix_pair_length, pairs)) < 2 * max(map(pair_length, pairs)):
        input_ids, attention_mask = pad_right(
            [[*pair.chosen, *pair.rejected[pair.num_shared :]] for pair in pairs], pad_token_id
        )
        segments, _ = pad_right([_segments(pair) for pair in pairs], PADDING)
        return PairBatch(input_ids, attention_mask, margins, len(pairs), segments)
    sequences = [pair.chosen for pair in pairs] + [pair.rejected for pair in pairs]
    input_ids, attention_mask = pad_right(sequences, pad_token_id)
    return PairBatch(input_ids, attention_mask, margins, len(pairs))


def _segments(pair: PairRow) -> list[int]:
    num_chosen, num_rejected = len(pair.chosen) - pair.num_shared, len(pair.rejected) - pair.num_shared
    return [SHARED] * pair.num_shared + [CHOSEN] * num_chosen + [REJECTED] * num_rejected


def pair_length(pair: PairRow) -> int:
    """Number of tokens of the longer response of a pair, prompt included."""
    return max(len(pair.chosen), len(pair.rejected))


def shared_prefix_pair_length(pair: PairRow) -> int:
    """Number of tokens of a pair in one row, its shared prefix counted once."""
    return len(pair.chosen) + len(pair.rejected) - pair.num_shared


def pair_logits(model: Any, batch: PreferenceBatch) -> tuple[torch.Tensor, torch.Tensor]:
    """Compute the logits (B, K, V) at the batch's K columns, and return them with the labels (B, K) they predict."""
    if batch.segments is None:
        return target_logits(model, batch.rows)
    return target_logits(model, replace(batch.rows, attention_mask=pair_attention_mask(model, batch.segments)))


def pair_attention_mask(model: Any, segments: torch.Tensor) -> torch.Tensor:
    """Attention mask of rows with two responses, in the form that the model's attention implementation takes."""
    mask = branch_attention(segments)
    if attention_name(getattr(model, "module", model).config) != "eager":
        return mask
    dtype = next(model.parameters()).dtype  # eager attention adds its mask to the attention scores
    return torch.zeros_like(mask, dtype=dtype).masked_fill_(~mask, torch.finfo(dtype).min)


@torch.no_grad()
def supports_shared_prompts(model: Any) -> bool:
    """Test whether a language model in eval mode gives the same logits if both responses follow one prompt.

    That takes an attention with arbitrary masks (sdpa, eager) and no sliding window. A forward pass finds what the
    configuration does not show: positions that the model counts itself, recurrent layers.
    """
    if not has_full_attention(model.config) or attention_name(model.config) not in ("sdpa", "eager"):
        return False
    # The chosen response, longer than many a window, is between the prompt and the rejected one.
    chosen = [i % 7 + 4 for i in range(min(300, max_context_length(model.config)))]
    rejected = [*chosen[:4], 5, 9]
    rows = [TokenRow(tokens, [i >= 4 for i in range(len(tokens))]) for tokens in (chosen, rejected)]
    pair = PreferencePair(rows[0], rows[1])
    device = model.get_input_embeddings().weight.device
    try:
        shared, _ = pair_logits(model, collate_preferences([pair], sharing=True).to(device))
    except (RuntimeError, TypeError, ValueError) as error:  # no such masks, or no position_ids
        if is_out_of_memory(error):
            raise
        return False
    separate, _ = pair_logits(model, collate_preferences([pair]).to(device))
    of_shared, of_separate = shared[0, -2:], separate[1, :2]  # the rejected response has two tokens
    tolerance = 1e-3 if separate.dtype == torch.float32 else 5e-2
    return bool((of_shared - of_separate).norm() <= tolerance * of_separate.norm())


class SharedPrefixLayer(DynamicLayer):
    """One layer's KV cache of P prefixes, which R rows continue in a single forward pass; it never grows.

    A prefix is copied to its rows when the forward pass reaches the layer, so only one layer's copies are in memory.

    Args:
        keys, values: (P, heads, L, head size).
        owners: (R,), the prefix of every row.
    """

    def __init__(self, keys: torch.Tensor, values: torch.Tensor, owners: torch.Tensor) -> None:
        super().__init__()
        self.keys: torch.Tensor = keys
        self.values: torch.Tensor = values
        self.owners = owners
        self.dtype, self.device, self.is_initialized = keys.dtype, keys.device, True

    def update(
        self, key_states: torch.Tensor, value_states: torch.Tensor, *args: Any, **kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the prefix of each row, followed by the row's new positions."""
        keys = torch.cat([self.keys[self.owners], key_states], dim=2)
        return keys, torch.cat([self.values[self.owners], value_states], dim=2)

    def get_seq_length(self) -> int:
        """Length of the prefixes, padding included."""
        return self.keys.shape[2]


def with_shared_prefix(cache: Cache, owners: torch.Tensor) -> Cache:
    """Share the KV cache of P prefixes among R rows; ``owners`` (R,) has the prefix of every row."""
    if not is_plain_kv(cache):
        raise ValueError("sliding windows and recurrent states cannot be shared as a prefix")
    layers: list[Any] = cache.layers
    return Cache(layers=[SharedPrefixLayer(layer.keys, layer.values, owners) for layer in layers])


def _body(classifier: Any) -> Any:
    return getattr(classifier, classifier.base_model_prefix)


def _forward_pairs(classifier: Any, input_ids: torch.Tensor, segments: torch.Tensor) -> Any:
    """Run the body on rows with two responses each, which do not attend to each other."""
    mask = pair_attention_mask(classifier, segments)
    return _body(classifier)(
        input_ids=input_ids, attention_mask=mask, position_ids=branch_positions(segments), use_cache=False
    )


def _forward_tails(
    classifier: Any,
    prefix_ids: torch.Tensor,
    prefix_mask: torch.Tensor,
    owners: torch.Tensor,
    tail_ids: torch.Tensor,
    tail_mask: torch.Tensor,
) -> torch.Tensor:
    """Run the body on prefixes, then on tails that attend to them; return the tails' hidden states (B, M, H)."""
    body, positions = _body(classifier), (prefix_mask.cumsum(-1) - 1).clamp(min=0)
    prefixes = body(input_ids=prefix_ids, attention_mask=prefix_mask, position_ids=positions, use_cache=True)
    steps = torch.arange(tail_ids.shape[1], device=tail_ids.device)
    hidden: torch.Tensor = body(
        input_ids=tail_ids,
        attention_mask=torch.cat([prefix_mask[owners], tail_mask], dim=1),
        position_ids=prefix_mask.sum(-1)[owners, None] + steps,
        **cache_argument(body, with_shared_prefix(cache_of(prefixes), owners)),
        use_cache=True,
    ).last_hidden_state
    return hidden


def _may_share(classifier: Any) -> bool:
    """Whether the configuration promises full attention under any mask, and a score layer on one token."""
    takes_masks = attention_name(classifier.config) in ("sdpa", "eager")
    return has_full_attention(classifier.config) and has_score_head(classifier) and takes_masks


@torch.no_grad()
def supports_shared_prefix(classifier: Any) -> bool:
    """Test whether a classifier in eval mode can encode a common prefix once for several texts.

    A forward pass finds what the configuration does not show: positions that the model counts itself, recurrent layers.
    """
    if not _may_share(classifier):
        return False
    device = classifier.get_input_embeddings().weight.device
    prefix, tails = torch.tensor([[4, 5, 6]], device=device), torch.tensor([[7, 8], [9, 10]], device=device)
    owners, ones = torch.zeros(2, dtype=torch.long, device=device), torch.ones_like(tails)
    try:
        shared = _forward_tails(classifier, prefix, torch.ones_like(prefix), owners, tails, ones)
    except (RuntimeError, TypeError, ValueError, AttributeError) as error:  # no position_ids, or another cache
        if is_out_of_memory(error):
            raise
        return False
    texts = torch.cat([prefix[owners], tails], dim=1)
    separate = _body(classifier)(input_ids=texts, attention_mask=torch.ones_like(texts), use_cache=False)
    return is_close(shared, separate.last_hidden_state[:, 3:])


@torch.no_grad()
def supports_pair_rows(classifier: Any) -> bool:
    """Test whether a classifier in eval mode can score both responses of a pair in one row.

    That takes an attention with arbitrary masks (sdpa, eager) and no sliding window. A forward pass finds what the
    configuration does not show.
    """
    if not _may_share(classifier):
        return False
    device = classifier.get_input_embeddings().weight.device
    # A prompt and a rejected response of two tokens; the chosen one between them is longer than many a window.
    ids = torch.arange(min(300, max_context_length(classifier.config)), device=device)
    num_tokens = classifier.config.get_text_config().vocab_size
    row, segments = (num_tokens * (ids % 7 + 1) // 8)[None], torch.ones_like(ids)[None]
    chosen, rejected = row[:, :-2], torch.cat([row[:, :2], row[:, -2:]], dim=1)
    segments[:, :2], segments[:, -2:] = 0, 2
    try:
        paired = _forward_pairs(classifier, row, segments).last_hidden_state[0, [-3, -1]]
    except (RuntimeError, TypeError, ValueError) as error:  # no such masks, or no position_ids
        if is_out_of_memory(error):
            raise
        return False
    separate = [_body(classifier)(input_ids=x, use_cache=False).last_hidden_state[0, -1] for x in (chosen, rejected)]
    return is_close(paired, torch.stack(separate))
