"""The one place that decides how a saved reward model is read, for scoring and for further training."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from transformers import AutoModelForSequenceClassification

from raft.core import hub, json_file
from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.data.chat.builtin_templates import automatic_template
from raft.internals._older_code import with_older_names
from raft.internals.of_transformers import without_downloaded_kernels
from raft.models.classes import is_classifier, model_class, needs_own_code
from raft.models.lora import adapter_task, load_merged_config
from raft.models.pretrained import MODEL_FLAG, is_adapter, load_tokenizer
from raft.models.scoring import skip_padding
from raft.models.tokenizer_files import saved_pad_token_id
from raft.models.value_heads import ValueHead, find_value_head
from raft.models.weights import refuse_pickled
from raft.rewards.models._bos import ADDED_BOS
from raft.rewards.models.compatibility import check_contract, default_contract, resolve_label
from raft.rewards.models.contract import RewardContract

SHOWN_FIELDS = ("score_token", "max_length", "truncation_side", "padding_side", "label", "function_to_apply", "sign")


def tokenizer_of(model: ModelConfig, stored: RewardContract | None, **options: Any) -> Any:
    """Load a reward model's tokenizer by the rules of its contract. ``options`` are those of ``load_tokenizer``."""
    return load_tokenizer(model, needs_eos=False, checks=not stored or stored.details.checks_tokenizer, **options)


def contract_of(
    stored: RewardContract | None,
    classifier: Any,
    tokenizer: Any,
    *,
    name: str,
    where: str,
    overrides: Mapping[str, Any],
    label: int | str | None = None,
) -> RewardContract:
    """Take each field from the user's ``overrides``, else from the stored contract, else from the model; check them."""
    if stored is None and is_adapter(name):  # trainers copy it into the base's settings, which are not saved
        skip_padding(classifier, saved_pad_token_id(tokenizer))
    contract = stored or default_contract(classifier, tokenizer, overrides.get("template", "auto"))
    contract = replace(contract, **overrides)
    if label is None:
        index = resolve_label(contract.label, classifier.config, name=where, source="label of its contract")
    else:
        index = resolve_label(label, classifier.config, name=where, by_text=True)
    contract = replace(contract, label=index)
    check_contract(contract, classifier, tokenizer, where=where)
    return contract


def described(contract: RewardContract, tokenizer: Any) -> str:
    """List the fields of a contract that a user should compare with the model's card."""
    template = contract.template
    if template == "auto":
        template = "chat" if contract.chat_template else automatic_template(tokenizer)
    if template == "chat" and (contract.chat_template or "").startswith(ADDED_BOS):
        template += ' after BOS ("chat_template": null in a contract omits it)'
    return ", ".join([f"template {template}", *(f"{field} {getattr(contract, field)}" for field in SHOWN_FIELDS)])


def refuse_untrusted_code(settings: Any, model: ModelConfig, flag: str) -> None:
    """Raise UserError if transformers would put its usual classifier in the place of the model's own."""
    if not model.trust_remote_code and needs_own_code(settings):
        raise UserError(
            f"{flag}: {model.model_name_or_path} is {settings.architectures[0]}, which computes its scores with its "
            "own code. Pass --trust_remote_code after reading the code."
        )


@dataclass(frozen=True)
class SavedRewardModel:
    """A reward model that training starts from, as its files describe it."""

    model: ModelConfig
    stored: RewardContract | None
    value_head: ValueHead | None

    @classmethod
    def find(cls, model: ModelConfig, *, needs_weights: bool) -> SavedRewardModel | None:
        """Return None for a model whose head will be new. Without ``needs_weights``, no weights are downloaded."""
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
        """Return :func:`contract_of` the model, with a value head's bias, for which a classifier has no place."""
        name = self.model.model_name_or_path
        outline, where = self._outline(num_labels), f"{MODEL_FLAG}: {name}"
        contract = contract_of(self.stored, outline, tokenizer, name=name, where=where, overrides=overrides)
        return replace(contract, bias=contract.bias + self.value_head.bias.item()) if self.value_head else contract

    def _outline(self, num_labels: int | None) -> Any:
        """Build the classifier without weights; ``num_labels`` None: as many outputs as its config.json has."""
        kind, trust = AutoModelForSequenceClassification, self.model.trust_remote_code
        settings = load_merged_config(self.model.model_name_or_path, kind, trust_remote_code=trust)
        refuse_untrusted_code(settings, self.model, MODEL_FLAG)
        settings.num_labels = num_labels or settings.num_labels
        with torch.device("meta"), without_downloaded_kernels(None):
            build = partial(model_class(kind, settings).from_config, settings, trust_remote_code=trust)
            try:
                classifier = with_older_names(build)
            except ImportError as error:
                raise UserError(f"{MODEL_FLAG}: could not load {self.model.model_name_or_path}: {error}") from error
        if self.value_head:
            classifier.raft_value_head = self.value_head.name
        return classifier


def _has_classifier(name: str) -> bool:
    """Whether a model or adapter has a trained classifier. This runs no code of the model, and needs no config.json."""
    if is_adapter(name):
        return adapter_task(name) == "SEQ_CLS"
    settings = json_file.read_object(file, MODEL_FLAG) if (file := hub.file_in(name, "config.json")) else {}
    return is_classifier(SimpleNamespace(**{"architectures": None, **settings}))
