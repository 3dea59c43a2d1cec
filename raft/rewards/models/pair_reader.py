"""Tokenizer, contract and token rows of a new reward model. Does not import torch."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from raft.core.config import ModelConfig
from raft.data.chat.templates import ConversationTemplate
from raft.data.rows import Row
from raft.data.tally import Tally
from raft.data.tokens.compact import compacted
from raft.data.tokens.encoding import IDENTICAL, TOO_LONG, TRUNCATED, Overlong, TokenRow, is_rejected
from raft.data.tokens.preferences import PreferencePair, encode_scored_pairs, kept_pairs
from raft.models.pretrained import is_encoder, load_tokenizer
from raft.rewards.models.contract import RewardContract
from raft.rewards.models.contract_tokenizer import ContractTokenizer, with_rendering


class PairReader:
    """Encodes pairs for the model that ``raft reward`` starts from.

    A decoder reads a dialogue in its template, and is scored at EOS. An encoder reads prompt and response as two texts,
    unless ``--template`` names another form, and pools them itself.
    """

    def __init__(self, model: ModelConfig) -> None:
        self.pools = is_encoder(model)
        self.tokenizer = load_tokenizer(model, needs_eos=not self.pools)
        self.form = "pair" if self.pools and model.template == "auto" else model.template
        self.template = ConversationTemplate(self.tokenizer, "raw" if self.form == "pair" else model.template)

    def contract(self, max_length: int, **fields: Any) -> RewardContract:
        """Return the contract of the model; raise UserError if its template cannot render a dialogue."""
        token = "pooled" if self.pools else "eos"
        return with_rendering(
            RewardContract(self.form, max_length=max_length, score_token=token, label=0, **fields), self.tokenizer
        )

    def encode(
        self, rows: Iterable[Row], *, max_length: int, overlong: Overlong, compact: bool = False
    ) -> tuple[list[PreferencePair], Tally]:
        """Encode pairs as scoring will, and count those that are truncated or dropped; UserError if none is left."""
        if not self.pools:
            return encode_scored_pairs(rows, self.template, max_length=max_length, overlong=overlong, compact=compact)
        reader = ContractTokenizer(self.tokenizer, self.contract(max_length))

        def encode(row: Row, counts: Tally) -> PreferencePair | None:
            if is_rejected(row, self.template, counts):
                return None
            with row.named():
                full = reader.encode_all(sides := row.sides())
            chosen, rejected = (reader.truncate(tokens, *side) for tokens, side in zip(full, sides, strict=True))
            is_long = max(map(len, full)) > max_length
            if chosen == rejected or (is_long and overlong == "drop"):
                counts.add(TOO_LONG if is_long and overlong == "drop" else IDENTICAL, row.source)
                return None
            counts.remark(*([TRUNCATED] if is_long else []), source=row.source)
            better, worse = (compacted(TokenRow.scored(tokens), compact) for tokens in (chosen, rejected))
            return PreferencePair(better, worse, margin=row.margin or 0.0)

        return kept_pairs(rows, encode, max_length)
