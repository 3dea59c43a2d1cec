"""Use a sequence classifier as a reward model: find its head, and compute one fp32 score per sequence.

A classifier is a transformer *body* and a *head*. A decoder's head is a linear layer ``score`` at the last token, and
an encoder's head pools over the text. Remote code may compute something else, which is called a *custom forward* here.

Other tools save a reward model as a language model with a *value head*, which becomes the ``score`` layer on loading.
Their layouts are in ``trl/models/modeling_value_head.py`` (0.11), ``llamafactory/train/callbacks.py`` (0.9),
``openrlhf/models/model.py`` (0.11) and ``dschat/utils/model/reward_model.py``.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from torch import nn
from torch.nn import functional
from transformers.modeling_outputs import CausalLMOutput

from raft.core import hub, text_files
from raft.core.config import HeadInit, LoraConfig, ModelConfig
from raft.core.errors import UserError
from raft.core.memory import is_out_of_memory
from raft.models.adapter_settings import ADAPTER_WEIGHTS, PREFIX, adapter_base, is_adapter
from raft.models.classes import was_saved_by_remote_class
from raft.models.loading import cast
from raft.models.model_files import INDEX, check_weights, pickled_weights, read_optional_json, shapes
from raft.models.on_disk import is_on_demand
from raft.models.packed_attention import can_pack
from raft.models.sharding import full_weights, layer_by_layer

VALUE_HEAD_FILE = "value_head.safetensors"  # LLaMA-Factory saves the head separately
DEEPSPEED_CHAT = "v_head"  # the name of the value head in DeepSpeed-Chat
_VALUE_HEAD_NAMES = ("v_head.summary", DEEPSPEED_CHAT, "value_head")
BODY_NAMES = {r"^(?:rwtransformer|rwtranrsformer|pretrained_model)\.": ""}
"""Prefixes that other tools put before the names of the body's weights; early DeepSpeed-Chat has the misspelled one."""
# Heads that need their own code: "v_head.summary.0.weight" (several layers, as in GRM), "regression_head." (UltraRM).
_CUSTOM_HEAD = re.compile(r"(v|value)_head\..*\d|(regression|reward)_head\.")


class Float32Head(nn.Linear):
    """A linear layer that computes in fp32, whatever dtype its weights have.

    Between 2 and 4, bfloat16 has steps of 1/64: many samples of a prompt would have tied scores.
    """

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        """Map (..., hidden size) of any float dtype to (..., labels) in fp32."""
        bias = None if self.bias is None else self.bias.float()
        return functional.linear(hidden.float(), self.weight.float(), bias)


def use_float32_head(classifier: Any) -> None:
    """Make the output layer of a transformers classifier compute in fp32; its weights stay the same."""
    name, old = output_layer(classifier)
    if isinstance(old, nn.Linear) and not isinstance(old, Float32Head):
        new = Float32Head(old.in_features, old.out_features, bias=old.bias is not None, device=old.weight.device)
        new.weight, new.bias = old.weight, old.bias
        classifier.set_submodule(name, new)
    elif old is None and has_score_head(classifier):  # a head of several layers, as INF-ORM has
        classifier.score.register_forward_pre_hook(lambda head, inputs: inputs[0].to(next(head.parameters()).dtype))


def output_layer(classifier: Any) -> tuple[str, Any]:
    """Return the name and the linear layer that gives a classifier's scores; ("", None) if that layer is unknown."""
    modules = {} if has_custom_forward(classifier) else dict(classifier.named_modules())
    names = ("score", "classifier", "classifier.out_proj")
    return next(((name, modules[name]) for name in names if isinstance(modules.get(name), nn.Linear)), ("", None))


def head_modules(classifier: Any) -> list[str]:
    """Name the modules that a LoRA run trains in full: those outside the body, and a newly initialised pooler."""
    if has_score_head(classifier):
        return ["score"]
    names = [
        name for name, child in classifier.named_children() if child is not _body(classifier) and [*child.parameters()]
    ]
    # ``raft_missing`` lists the weights that the model's files lacked, and that loading has initialised at random.
    has_new_pooler = any(".pooler." in key for key in getattr(classifier, "raft_missing", ()))
    return [*names, "pooler"] if has_new_pooler else names


@torch.no_grad()
def initialize_head(classifier: Any, how: HeadInit) -> None:
    """Initialise a new output layer by ``--score_head_init``. ``fitted`` starts like ``small``, and is fitted later.

    ``small`` is normal with std 1 / (hidden size + 1): the initial scores are small compared with the differences of
    about 1 after training. ``transformers`` keeps that library's initial weights, with std 0.02 or 0.04.
    """
    if how == "transformers":
        return
    _, head = output_layer(classifier)
    if head is None:
        raise UserError(f"--score_head_init: got {how}, expected transformers: this model has no score layer.")
    with full_weights([head.weight], changed=True):
        if how == "zero":
            head.weight.zero_()
        else:
            head.weight.normal_(std=1 / (head.in_features + 1))


def has_score_head(classifier: Any) -> bool:
    """Whether a classifier applies a ``score`` layer to one token, as decoders do; encoders pool."""
    return hasattr(classifier, "score") and not has_custom_forward(classifier)


def skip_padding(classifier: Any, pad_token_id: int | None) -> None:
    """Set the pad token that transformers skips in a decoder. Encoders keep theirs: RoBERTa counts positions by it."""
    if has_score_head(classifier):
        classifier.config.get_text_config().pad_token_id = pad_token_id


def has_custom_forward(classifier: Any) -> bool:
    """Whether a decoder's remote code computes more than a ``score`` layer at the last token."""
    return getattr(classifier, "raft_custom_forward", False)


@torch.no_grad()
def detect_custom_forward(classifier: Any) -> None:
    """Set :func:`has_custom_forward` for remote code, by comparing its output with a plain ``score`` layer's."""
    is_remote_code = type(classifier).__module__.startswith("transformers_modules")
    is_encoder = hasattr(classifier, "classifier")
    if not is_remote_code or is_encoder:
        return
    ids = torch.arange(10, 18, device=classifier.get_input_embeddings().weight.device)[None]  # any short text
    inputs = {"input_ids": ids, "attention_mask": torch.ones_like(ids)}

    def outputs(compute: Callable[[], torch.Tensor]) -> torch.Tensor:
        """Return the flat outputs, or an empty tensor if the model fails."""
        try:
            with layer_by_layer(classifier):
                return compute().float().flatten()
        except Exception as error:  # for example, ArmoRM refuses a text without the markup of its template
            if is_out_of_memory(error):
                raise
            return torch.empty(0)

    actual = outputs(lambda: classifier(**inputs).logits)
    expected = outputs(lambda: classifier.score(_body(classifier)(**inputs).last_hidden_state[:, -1]))
    tolerance = 1e-4 if classifier.dtype == torch.float32 else 2e-2
    is_standard = actual.shape == expected.shape and torch.allclose(actual, expected, rtol=tolerance, atol=tolerance)
    classifier.raft_custom_forward = not (is_standard and hasattr(classifier, "score"))
    # Remote code may ignore num_labels, so record its real number of outputs, unless the pass failed and gave none.
    if len(actual) not in (0, classifier.config.num_labels):
        classifier.config.num_labels = len(actual)


# Applied to a classifier's outputs before one of them is selected; named as in the pipelines of transformers.
OUTPUT_FUNCTIONS: dict[str, Callable[[torch.Tensor], torch.Tensor]] = {
    "none": lambda outputs: outputs,
    "softmax": lambda outputs: outputs.softmax(-1),
    "log_softmax": lambda outputs: outputs.log_softmax(-1),
    "sigmoid": torch.sigmoid,
}


class ScoringModel(nn.Module):
    """A module that scores sequences with a transformers classifier, with or without LoRA.

    transformers scores the last token that is not the pad token: if EOS pads, that is the token before EOS. Here only
    the attention mask decides.

    Args:
        label: index of the output that is the score.
        function_to_apply: name in ``OUTPUT_FUNCTIONS``; applied to all outputs first.
        second_text_after: ID of the separator token, for encoders with token types: its first occurrence in a row
            ends the first text of a pair.
        bias: added to all outputs before the function.
    """

    def __init__(
        self,
        model: Any,
        label: int = 0,
        function_to_apply: str = "none",
        second_text_after: int | None = None,
        *,
        bias: float = 0.0,
    ) -> None:
        super().__init__()
        self.model, self.output_bias = model, bias
        self.label, self.function_to_apply, self.second_text_after = label, function_to_apply, second_text_after

    @property
    def classifier(self) -> Any:
        """The transformers model, without a PEFT wrapper."""
        return self.model.get_base_model() if hasattr(self.model, "get_base_model") else self.model

    @property
    def dtype(self) -> torch.dtype:
        """Dtype of the body, which may not be a submodule: see ``raft.models.shared_base``."""
        dtype: torch.dtype = self.classifier.dtype
        return dtype

    def forward(
        self,
        input_ids: torch.Tensor,
        attention_mask: torch.Tensor,
        *,
        position_ids: torch.Tensor | None = None,
        logits_to_keep: torch.Tensor | None = None,
        use_cache: bool = False,
    ) -> Any:
        """Score B sequences of length L.

        Args:
            input_ids: (B, L).
            attention_mask: (B, L), 1 for real tokens; padding on either side. None for a packed row.
            position_ids: (B, L), for a packed row.
            logits_to_keep: (K,), the positions to score. ``raft.models.forward.read_outputs`` passes them.

        Returns:
            The scores (B,) in fp32. With ``logits_to_keep``, a language model's output with ``logits`` (B, K, 1).
        """
        classifier = self.classifier
        if not has_score_head(classifier):  # one score per text, which is repeated for every requested position
            scores = self._pooled_scores(input_ids, attention_mask)
            if logits_to_keep is None:
                return scores
            return CausalLMOutput(logits=scores[:, None, None].expand(-1, len(logits_to_keep), 1))
        options = {"position_ids": position_ids} if attention_mask is None else {"attention_mask": attention_mask}
        hidden = _body(classifier)(input_ids=input_ids, use_cache=use_cache, **options).last_hidden_state
        if logits_to_keep is not None:
            scores = self._score(classifier.score(hidden[:, logits_to_keep]))
            return CausalLMOutput(logits=scores.view(len(input_ids), -1, 1))
        # Score the last real token of each row: the mask [0, 1, 1, 0] gives [0, 2, 3, 0], whose maximum is at index 2.
        positions_from_1 = torch.arange(1, attention_mask.shape[1] + 1, device=input_ids.device)
        last_positions = (attention_mask * positions_from_1).argmax(1)
        rows = torch.arange(len(input_ids), device=input_ids.device)
        return self._score(classifier.score(hidden[rows, last_positions]))

    def _pooled_scores(self, input_ids: torch.Tensor, attention_mask: torch.Tensor) -> torch.Tensor:
        """Compute the scores (B,) with the classifier's own forward pass, for encoders and remote code."""
        options = {}
        if self.second_text_after is not None:  # token types: 0 up to and including the first separator, then 1
            is_separator = (input_ids == self.second_text_after).long()
            options["token_type_ids"] = (is_separator.cumsum(1) - is_separator).clamp(max=1)
        outputs = self.classifier(input_ids=input_ids, attention_mask=attention_mask, **options).logits
        return self._score(outputs.reshape(len(input_ids), -1))

    def _score(self, outputs: torch.Tensor) -> torch.Tensor:
        """Select the label's scores from outputs (..., labels); flat, in fp32."""
        return OUTPUT_FUNCTIONS[self.function_to_apply](outputs.float() + self.output_bias)[..., self.label].flatten()

    def gradient_checkpointing_enable(self, **options: Any) -> None:
        """Recompute activations in the backward pass."""
        self.model.gradient_checkpointing_enable(**options)


def _body(classifier: Any) -> Any:
    return getattr(classifier, classifier.base_model_prefix)


def scores_packed_rows(classifier: Any) -> bool:
    """Whether a classifier in eval mode scores packed rows; encoders, which pool, need padded ones."""
    return has_score_head(classifier) and can_pack(classifier)


def can_load_in_bf16(model: ModelConfig, lora: LoraConfig) -> bool:
    """Whether training can start from a body in bf16. DoRA, PiSSA and OLoRA need fp32 weights to initialise."""
    return model.dtype == "bf16" and not (lora.use_lora and (lora.use_dora or lora.changes_base))


def cast_body(classifier: Any, dtype: torch.dtype) -> None:
    """Cast a classifier's body in place, and keep its head in fp32. With ``on_disk``, no full fp32 copy is made.

    An encoder stays in fp32, because its head is more than a linear layer. Remote code expects a single dtype.
    """
    if has_custom_forward(classifier):
        cast(classifier, dtype)
    elif has_score_head(classifier):
        for part in classifier.children():
            cast(part, torch.float32 if part is classifier.score else dtype)
    if is_on_demand(classifier):  # some fp32 weights are still on disk; casting them to fp32 loads them into memory
        fp32_weights = [weight for weight in classifier.parameters() if weight.dtype == torch.float32]
        cast(torch.nn.ParameterList(fp32_weights), torch.float32)


@dataclass(frozen=True)
class ValueHead:
    """A linear head on the last hidden state: its name in the files, ``weight`` (1, hidden size) and ``bias`` (1,)."""

    name: str
    weight: torch.Tensor
    bias: torch.Tensor

    def install(self, classifier: Any, where: str) -> None:
        """Make this head a classifier's ``score`` layer. On a shape mismatch, raise UserError prefixed by ``where``."""
        size = getattr(getattr(classifier, "score", None), "in_features", None)
        if self.weight.shape != (1, size):
            raise UserError(f"{where}: {self.name}.weight has shape {tuple(self.weight.shape)}, expected {(1, size)}.")
        classifier.score = score = torch.nn.Linear(self.weight.numel(), 1)
        with torch.no_grad(), full_weights(score.parameters(), changed=True):
            score.weight.copy_(self.weight)
            score.bias.copy_(self.bias)
        classifier.raft_value_head = self.name  # tells other code that the head is trained, and where it came from
        classifier.raft_missing = []  # the weights that the files lack; the head is no longer one of them
        # Remove OpenRLHF's settings. The head already includes its normalisation, which a saved copy would repeat.
        for name in ("value_head_prefix", "normalize_reward"):
            vars(classifier.config).pop(name, None)


def find_value_head(model: str, flag: str) -> ValueHead | None:
    """Read the value head of a model or adapter; None if it has none, or is a classifier of transformers."""
    settings = read_optional_json(hub.file_in(model, "config.json"))
    architectures = str(settings.get("architectures"))
    declared_name = settings.get("value_head_prefix")  # OpenRLHF
    if "SequenceClassification" in architectures and not declared_name:
        return None
    is_remote_reward_class = "Reward" in architectures and was_saved_by_remote_class(settings, "AutoModel")
    if is_remote_reward_class or was_saved_by_remote_class(settings, "AutoModelForSequenceClassification"):
        return None  # the remote code reads the head

    files = _files_by_tensor(model, flag)
    candidates = [declared_name, *_VALUE_HEAD_NAMES]
    if "RewardModel" in architectures:
        candidates.append("score")
    name = next((name for name in candidates if f"{name}.weight" in files), None)
    if name is None:
        return None

    def read(key: str) -> torch.Tensor:
        with safe_open(str(hub.file_in(model, files[key])), "pt") as tensors:
            return torch.as_tensor(tensors.get_tensor(key)).float()

    weight = read(f"{name}.weight")
    bias = read(f"{name}.bias") if f"{name}.bias" in files else torch.zeros(1)
    mean, std = 0, 1
    if settings.get("normalize_reward"):  # OpenRLHF standardises scores, which the head can do itself
        mean, std = settings.get("mean", 0), settings.get("std", 1)
    return ValueHead(name, weight / std, (bias - mean) / std)


def unknown_head(model: str, flag: str) -> str | None:
    """Name a weight of a head that only the model's own code can run, such as ``regression_head.weight``; or None."""
    return min(filter(_CUSTOM_HEAD.match, _files_by_tensor(model, flag)), default=None)


def any_head(model: str, flag: str) -> str | None:
    """Find evidence that a model has a reward head, such as "score.weight of MODEL"; None if there is none.

    The evidence is a tensor or a pickled file, in the layout of any tool. An adapter's base is searched too.
    """
    keys, pickled = [*_files_by_tensor(model, flag)], [hub.file_in(model, "value_head.bin")]
    if is_adapter(model):
        keys += [key.removeprefix(PREFIX) for key in shapes(Path(model, ADAPTER_WEIGHTS), flag=flag)]
        pickled += [file for file in pickled_weights(Path(model)) if file.stem != "adapter_model"]
    heads = sorted(key for key in keys if re.match(r"(score|classifier|v_head|value_head)\.", key))
    heads += [file.name for file in pickled if file]
    if heads:
        return f"{heads[0]} of {model}"
    return any_head(adapter_base(model), flag) if is_adapter(model) else None


def _files_by_tensor(model: str, flag: str) -> dict[str, str]:
    """Map each tensor to the name of its file. If the value head has a separate file, list only that file."""
    if file := hub.file_in(model, VALUE_HEAD_FILE):
        return dict.fromkeys(shapes(file, flag=flag), VALUE_HEAD_FILE)
    if index := hub.file_in(model, INDEX):
        if Path(model).is_dir():
            check_weights(Path(model), flag=flag)
        return dict(text_files.read_json_object(index)["weight_map"])
    if file := hub.file_in(model, "model.safetensors"):
        return dict.fromkeys(shapes(file, flag=flag), "model.safetensors")
    return {}
