"""Set up the tokenizer and the contract for ``raft reward``, and encode its preference pairs.

The *contract* (``reward_model.json``) records how inputs are formatted, so that scoring matches training.
"""

from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from typing import Any

from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.data.chat.template_settings import set_defaults
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tokenizing import Rendering
from raft.data.rows import Row, Tally
from raft.data.tokens.conversations import TOO_LONG, TRUNCATED, Overlong, is_rejected
from raft.data.tokens.encoding import IDENTICAL, encode_each_pair, encode_scored_pairs
from raft.data.tokens.token_rows import PreferencePair, TokenRow, compacted
from raft.models.adapter_settings import is_adapter, num_labels
from raft.models.pretrained import is_encoder
from raft.models.tokenizer import load_tokenizer
from raft.rewards.models.compatibility import SavedRewardModel, tokenizer_of
from raft.rewards.models.contract import RewardContract
from raft.rewards.models.contract_tokenizer import WHOLE, ContractTokenizer, with_rendering
from raft.runs.upgrade import Kept

_FIELDS_OF_OLD_WEIGHTS = (
    "body_dtype",
    "base_model",
    "base_model_fingerprint",
    "accuracy",
    "num_pairs",
    "score_mean",
    "score_std",
    "margin",
    "split",
)


class PairReader:
    """Encodes pairs for the model that ``raft reward`` starts from.

    A saved reward model keeps the format that scoring uses. With a new head, a decoder gets the dialogue in its
    template and is scored at EOS, and an encoder gets prompt and response as a text pair, which it pools.
    ``--template`` overrides the template in every case.

    Args:
        needs_weights: False if the caller will load no weights, so that none are downloaded.
        kept: behaviour that a resumed run inherits from the version that started it.

    Attributes:
        saved: the reward model that training continues; None if the head is new.
        pools: whether the model is an encoder, which pools the whole text into one score.
        form: the contract's ``template``, such as ``chat`` or ``pair``.
        reading: the contract so far, with only the fields that decide the scores.
        num_labels: the number of classifier outputs; None: as in its config.json.
    """

    def __init__(self, model: ModelConfig, *, needs_weights: bool = True, kept: Kept | None = None) -> None:
        self.pools, kept = is_encoder(model), kept or Kept()
        self.saved = None if kept.reads_by_flags else SavedRewardModel.find(model, needs_weights=needs_weights)
        self.num_labels: int | None = 1
        if self.saved is None:
            details = Rendering.of(kept.rendering)
            self.tokenizer = load_tokenizer(model, needs_eos=not self.pools, checks=details.checks_tokenizer)
            self.form: str = "pair" if self.pools and model.template == "auto" else model.template
            template = "raw" if self.form == "pair" else model.template
            self.template = ConversationTemplate(self.tokenizer, template, rendering=details)
            score_token = "pooled" if self.pools else "eos"
            self.reading = RewardContract(self.form, score_token=score_token, label=0, rendering=kept.rendering)
            return
        if self.saved.has_label:
            self.num_labels = num_labels(name) if is_adapter(name := model.model_name_or_path) else None
        self.tokenizer = tokenizer_of(replace(model, chat_template_kwargs=None), self.saved.stored)
        self.reading = self._continued(self.saved, model)
        self.form, self.template = self.reading.template, ContractTokenizer(self.tokenizer, self.reading).template

    @property
    def has_own_limit(self) -> bool:
        """Whether the saved model's ``max_length`` stems from another tool or from a handwritten contract."""
        return self.saved is not None and not (self.saved.stored and self.saved.stored.rendered_example)

    def _continued(self, saved: SavedRewardModel, model: ModelConfig) -> RewardContract:
        """Return the saved contract with the user's flags applied, and the metrics of the old weights cleared."""
        overrides: dict[str, Any] = {} if model.template == "auto" else {"template": model.template}
        if saved.stored and model.template not in ("auto", saved.stored.template):
            overrides["system_message"] = None  # the stored value describes the old template
        if saved.stored and saved.stored.score_token in WHOLE and model.template in ("human_assistant", "raw"):
            overrides["score_token"] = "eos"  # these templates end at EOS
        contract = saved.contract(self.tokenizer, self.num_labels, overrides)
        self.tokenizer.chat_template = contract.chat_template or self.tokenizer.chat_template
        if model.chat_template_kwargs:
            set_defaults(self.tokenizer, model.chat_template_kwargs)
        cleared: dict[str, Any] = dict.fromkeys(_FIELDS_OF_OLD_WEIGHTS)
        return replace(contract, chat_template=None, examples=(), head_weights=(), is_unproven=False, **cleared)

    def contract(self, max_length: int, **fields: Any) -> RewardContract:
        """Return the contract of the model; raise UserError if its template cannot render a dialogue."""
        return with_rendering(replace(self.reading, max_length=max_length, **fields), self.tokenizer)

    def encode(
        self, rows: Iterable[Row], *, max_length: int, overlong: Overlong, compact: bool = False
    ) -> tuple[list[PreferencePair], Tally]:
        """Encode pairs as scoring will, and count those that are truncated or dropped; UserError if none is left."""
        if not (self.pools or self.saved):
            return encode_scored_pairs(rows, self.template, max_length=max_length, overlong=overlong, compact=compact)
        reader = ContractTokenizer(self.tokenizer, self.contract(max_length))
        return encode_each_pair(rows, partial(_encode_pair, reader, overlong, compact), max_length)


def _encode_pair(
    reader: ContractTokenizer, overlong: Overlong, compact: bool, row: Row, counts: Tally
) -> PreferencePair | None:
    """Encode both responses by a contract, or count why the pair is dropped."""
    if is_rejected(row, reader.template, counts):
        return None
    with row.named():
        full_tokens = reader.encode_all(sides := row.sides())
    is_long = max(map(len, full_tokens)) > reader.contract.max_length
    try:
        chosen, rejected = (reader.truncate(tokens, *side) for tokens, side in zip(full_tokens, sides, strict=True))
    except UserError:  # the prompt fills the limit
        counts.add(TOO_LONG, row.source)
        return None
    if chosen == rejected or (is_long and overlong == "drop"):
        counts.add(TOO_LONG if is_long and overlong == "drop" else IDENTICAL, row.source)
        return None
    counts.remark(*([TRUNCATED] if is_long else []), source=row.source)
    starts = [0, 0]
    if reader.contract.score_token != "pooled":
        counts.remark(*reader.template.remarks(row.messages), source=row.source)
        for i, (tokens, (messages, _)) in enumerate(zip((chosen, rejected), sides, strict=True)):
            num_cut = len(full_tokens[i]) - len(tokens) if reader.contract.truncation_side == "left" else 0
            starts[i] = max(0, reader.prompt_length(messages) - num_cut)
    chosen_row, rejected_row = (compacted(TokenRow.scored(tokens), compact) for tokens in (chosen, rejected))
    return PreferencePair(chosen_row, rejected_row, margin=row.margin or 0.0, starts=(starts[0], starts[1]))
