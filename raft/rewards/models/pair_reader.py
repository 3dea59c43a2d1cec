"""Set up the tokenizer and the contract for ``raft reward``, and encode its preference pairs.

The *contract* (``reward_model.json``) records how inputs are formatted, so that scoring matches training.

A *pair* is a prompt with a chosen and a rejected response. The template ``pair`` is something else: an encoder takes
prompt and response as a text pair, as in BERT. A ``Tally`` counts rows for the report on the data: ``add`` counts a
dropped row, and ``remark`` a kept one with a caveat.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from copy import replace
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from transformers import AutoModelForSequenceClassification

from raft.core import hub, text_files
from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.core.internals.of_transformers import import_remote_code, without_downloaded_kernels
from raft.data.chat.jinja_template import set_defaults
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tokenizing import Rendering
from raft.data.rows import Row, Tally
from raft.data.tokens.conversations import TOO_LONG, TRUNCATED, Overlong, is_rejected
from raft.data.tokens.encoding import IDENTICAL, encode_each_pair, encode_scored_pairs
from raft.data.tokens.token_rows import PreferencePair, TokenRow, compacted
from raft.models.adapter_loading import load_merged_config
from raft.models.adapter_settings import adapter_task, is_adapter, num_labels
from raft.models.classes import is_classifier, model_class
from raft.models.model_files import refuse_pickled
from raft.models.pretrained import MODEL_FLAG, is_encoder
from raft.models.scoring import (
    ValueHead,
    find_value_head,
)
from raft.models.tokenizer import load_tokenizer
from raft.rewards.models.contract import TEMPLATE_SCORE_TOKENS, ContractTokenizer, RewardContract, record_rendering
from raft.rewards.models.contract_resolution import (
    load_reward_tokenizer,
    refuse_untrusted_code,
    resolve_contract,
)
from raft.runs.upgrade import LegacyBehaviour

# Fields of a contract that describe the saved weights, and so become invalid when training continues.
_STALE_FIELDS = (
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
    """The tokenizer and input format of the model that ``raft reward`` starts from.

    A saved reward model keeps the format that scoring uses. With a new head, a decoder gets the dialogue in its
    template and is scored at EOS, and an encoder gets prompt and response as a text pair, which it pools.
    ``--template`` overrides the template in every case.

    Args:
        needs_weights: False if the caller will load no weights, so that none are downloaded.
        kept: behaviour that a resumed run inherits from the version that started it.

    Attributes:
        saved: the reward model that training continues; None if the head is new.
        pools: whether the model is an encoder, which pools the whole text into one score.
        form: the name of the input format, such as ``chat`` or ``pair``, as in the contract's field ``template``.
        template: the object that renders conversations in that format.
        reading: a draft of the contract, without metrics or examples. :meth:`contract` completes it.
        num_labels: the number of classifier outputs; None: as in its config.json.
    """

    def __init__(self, model: ModelConfig, *, needs_weights: bool = True, kept: LegacyBehaviour | None = None) -> None:
        kept = kept or LegacyBehaviour()
        self.pools = is_encoder(model)
        # ``reads_by_flags`` marks a resumed run whose flags alone decide the format, even for a saved reward model.
        self.saved = None if kept.reads_by_flags else SavedRewardModel.find(model, needs_weights=needs_weights)
        self.num_labels: int | None = 1

        # A new head: the flags and the kind of model decide the format.
        if self.saved is None:
            render_rules = Rendering.of(kept.rendering)
            self.tokenizer = load_tokenizer(model, needs_eos=not self.pools, checks=render_rules.checks_tokenizer)
            self.form: str = "pair" if self.pools and model.template == "auto" else model.template
            template = "raw" if self.form == "pair" else model.template
            self.template = ConversationTemplate(self.tokenizer, template, rendering=render_rules)
            score_token = "pooled" if self.pools else "eos"
            self.reading = RewardContract(self.form, score_token=score_token, label=0, rendering=kept.rendering)
            return

        # A saved reward model: its contract decides the format.
        if self.saved.has_label:  # keep all of its outputs, instead of a single one
            name = model.model_name_or_path
            self.num_labels = num_labels(name) if is_adapter(name) else None
        self.tokenizer = load_reward_tokenizer(replace(model, chat_template_kwargs=None), self.saved.stored)
        self.reading = self._continued_contract(self.saved, model)
        self.form, self.template = self.reading.template, ContractTokenizer(self.tokenizer, self.reading).template

    @property
    def has_own_limit(self) -> bool:
        """Whether the saved model's ``max_length`` comes from another tool or a handwritten contract."""
        if self.saved is None:
            return False
        was_trained_here = self.saved.stored and self.saved.stored.rendered_example  # only raft reward writes that
        return not was_trained_here

    def _continued_contract(self, saved: SavedRewardModel, model: ModelConfig) -> RewardContract:
        """Return the saved contract with the user's flags applied, and the metrics of the old weights cleared."""
        overrides: dict[str, Any] = {} if model.template == "auto" else {"template": model.template}
        if saved.stored and model.template not in ("auto", saved.stored.template):
            # --template has changed the template, and the stored system_message describes the old one.
            overrides["system_message"] = None
        if (
            saved.stored
            and saved.stored.score_token in TEMPLATE_SCORE_TOKENS
            and model.template in ("human_assistant", "raw")
        ):
            overrides["score_token"] = "eos"  # the new template has no closing tokens of a chat template, only EOS
        contract = saved.contract(self.tokenizer, self.num_labels, overrides)
        # Move the contract's own chat template, if any, into the tokenizer. The returned contract then has none.
        self.tokenizer.chat_template = contract.chat_template or self.tokenizer.chat_template
        if model.chat_template_kwargs:
            set_defaults(self.tokenizer, model.chat_template_kwargs)
        cleared: dict[str, Any] = dict.fromkeys(_STALE_FIELDS)
        return replace(contract, chat_template=None, examples=(), head_weights=(), is_unproven=False, **cleared)

    def contract(self, max_length: int, **fields: Any) -> RewardContract:
        """Return the contract of the model; raise UserError if its template cannot render a dialogue."""
        return record_rendering(replace(self.reading, max_length=max_length, **fields), self.tokenizer)

    def encode(
        self, rows: Iterable[Row], *, max_length: int, overlong: Overlong, compact: bool = False
    ) -> tuple[list[PreferencePair], Tally]:
        """Encode pairs as scoring will, and count those that are truncated or dropped; UserError if none is left."""
        if not (self.pools or self.saved):  # a decoder with a new head, which is scored at EOS
            return encode_scored_pairs(rows, self.template, max_length=max_length, overlong=overlong, compact=compact)
        reader = ContractTokenizer(self.tokenizer, self.contract(max_length))
        return encode_each_pair(rows, partial(_encode_pair, reader, overlong, compact), max_length)


def _encode_pair(
    reader: ContractTokenizer, overlong: Overlong, compact: bool, row: Row, counts: Tally
) -> PreferencePair | None:
    """Encode both responses by a contract. Return None for a dropped pair, and add the reason to ``counts``."""
    if is_rejected(row, reader.template, counts):  # the chat template cannot render this row
        return None
    with row.named():  # errors name the row's file and line
        dialogues = row.sides()  # (messages, response) for the chosen and the rejected response
        full_rows = reader.encode_all(dialogues)
    is_long = max(map(len, full_rows)) > reader.contract.max_length
    try:
        token_rows = [reader.truncate(full, *dialogue) for full, dialogue in zip(full_rows, dialogues, strict=True)]
    except UserError:  # the prompt fills the limit
        counts.add(TOO_LONG, row.source)
        return None
    if is_long and overlong == "drop":
        counts.add(TOO_LONG, row.source)
        return None
    if token_rows[0] == token_rows[1]:
        counts.add(IDENTICAL, row.source)
        return None
    if is_long:
        counts.remark(TRUNCATED, source=row.source)

    # Find where each response starts in its truncated tokens. An encoder's starts stay 0.
    response_starts = [0, 0]
    if reader.contract.score_token != "pooled":
        counts.remark(*reader.template.remarks(row.messages), source=row.source)
        for i, (messages, _) in enumerate(dialogues):
            num_cut = len(full_rows[i]) - len(token_rows[i]) if reader.contract.truncation_side == "left" else 0
            response_starts[i] = max(0, reader.prompt_length(messages) - num_cut)
    chosen, rejected = (compacted(TokenRow.scored(tokens), compact) for tokens in token_rows)
    return PreferencePair(chosen, rejected, margin=row.margin or 0.0, starts=(response_starts[0], response_starts[1]))


@dataclass(frozen=True)
class SavedRewardModel:
    """A reward model that training starts from, as its files describe it.

    Attributes:
        stored: its ``reward_model.json``, if it has one.
        value_head: the separate score head of a model from TRL, OpenRLHF or a similar tool.
    """

    model: ModelConfig
    stored: RewardContract | None
    value_head: ValueHead | None

    @classmethod
    def find(cls, model: ModelConfig, *, needs_weights: bool) -> SavedRewardModel | None:
        """Inspect a model; None if it has no trained head. Weights are downloaded only with ``needs_weights``."""
        name, head = model.model_name_or_path, None
        if needs_weights:
            head = find_value_head(name, MODEL_FLAG)
        elif Path(name).is_dir():
            with suppress(UserError):  # the directory need not have its weights yet
                head = find_value_head(name, MODEL_FLAG)
        if head or _has_classifier(name):
            return cls(model, RewardContract.load(name), head)
        if needs_weights and Path(name).is_dir():
            refuse_pickled(Path(name), flag=MODEL_FLAG)  # such a file may have the head
        return None

    @property
    def has_label(self) -> bool:
        """Whether the contract selects an output, so that the classifier may have several."""
        return self.value_head is None and self.stored is not None and self.stored.label is not None

    def contract(self, tokenizer: Any, num_labels: int | None, overrides: Mapping[str, Any]) -> RewardContract:
        """Resolve the contract, and add the bias of any value head, which a classifier's head cannot store."""
        name = self.model.model_name_or_path
        weightless_model, where = self._meta_classifier(num_labels), f"{MODEL_FLAG}: {name}"
        contract = resolve_contract(
            self.stored, weightless_model, tokenizer, name=name, where=where, overrides=overrides
        )
        return replace(contract, bias=contract.bias + self.value_head.bias.item()) if self.value_head else contract

    def _meta_classifier(self, num_labels: int | None) -> Any:
        """Build the classifier without weights; ``num_labels`` None: as many outputs as its config.json has."""
        auto_class, trust = AutoModelForSequenceClassification, self.model.trust_remote_code
        config = load_merged_config(self.model.model_name_or_path, auto_class, trust_remote_code=trust)
        refuse_untrusted_code(config, self.model, MODEL_FLAG)
        config.num_labels = num_labels or config.num_labels
        with torch.device("meta"), without_downloaded_kernels(None):
            build = partial(model_class(auto_class, config).from_config, config, trust_remote_code=trust)
            try:
                classifier = import_remote_code(build)
            except ImportError as error:
                raise UserError(f"{MODEL_FLAG}: could not load {self.model.model_name_or_path}: {error}") from error
        if self.value_head:
            classifier.raft_value_head = self.value_head.name
        return classifier


def _has_classifier(name: str) -> bool:
    """Whether a model or adapter has a trained classifier. This runs no code of the model, and needs no config.json."""
    if is_adapter(name):
        return adapter_task(name) == "SEQ_CLS"
    file = hub.file_in(name, "config.json")
    config = text_files.read_json_object(file, MODEL_FLAG) if file else {}
    return is_classifier(SimpleNamespace(**{"architectures": None, **config}))
