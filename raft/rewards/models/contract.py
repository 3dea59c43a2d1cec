"""The reward contract: how training formatted inputs, saved with the model so that scoring does the same."""

import dataclasses
import json
import sys
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from datetime import datetime
from pathlib import Path
from typing import Any

from raft.core import hub, text_files
from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.data.chat.tokenizing import Rendering
from raft.data.messages import Message, parse_messages, quote
from raft.functional.statistics import wilson_interval
from raft.runs import upgrade
from raft.runs.files import write_json

FILE = "reward_model.json"

CHOICES: dict[str, tuple[object, ...]] = {
    "template": ("auto", "chat", "human_assistant", "raw", "pair", "lmflow"),
    "system_message": (None, "rendered", "merged", "dropped"),
    "score_token": ("eos", "last", "template", "before_pad", "pooled"),
    "padding_side": ("right", "left"),
    "truncation_side": ("left", "right", "longest"),
    "body_dtype": (None, "bf16", "fp32"),
    "score_dtype": ("fp32",),
    "function_to_apply": ("none", "softmax", "log_softmax", "sigmoid"),
    "sign": (1, -1),
    "format": tuple(range(1, upgrade.FORMAT + 1)),
    "split": (None, "end", "rows"),
}
TEXTS = ("chat_template", "default_system_prompt", "rendered_example", "time", "base_model", "base_model_fingerprint")
NUMBERS = ("accuracy", "num_pairs", "score_mean", "score_std", "margin")
# These are inferred from the model if it has no contract.
_MODEL_SPECIFIC_FIELDS = ("template", "score_token", "max_length", "truncation_side", "format")


@dataclass(frozen=True)
class ScoredPair:
    """A held-out pair with its scores when the reward model was saved."""

    messages: tuple[Message, ...]
    chosen: str
    rejected: str
    chosen_score: float
    rejected_score: float


@dataclass(frozen=True)
class RewardContract:
    """Rules for turning texts into scores, and metrics of the model.

    Attributes:
        template: how messages become text (see ConversationTemplate). ``pair``, for encoders: the tokenizer gets the
            prompt, one line per message, and the response as two texts.
        chat_template: source of the chat template; null: the tokenizer's own.
        system_message: what the template does with a system message: ``rendered``, ``merged`` into the first user
            message (if the template rejects system messages) or ``dropped``.
        default_system_prompt: what the template adds to a dialogue without a system message.
        rendered_example: the full text of the dialogue "Hello", "Hi".
        time: ISO 8601 time of training, for chat templates with ``strftime_now``; null: the current run's time.
        max_length: maximum number of tokens.
        truncation_side: which end a longer text loses: ``left`` is the start of its prompt. ``longest``: the end of
            the longer text of a pair; of a single text, its end.
        padding_side: where shorter texts of a batch are padded.
        score_token: the token whose output is the score. ``eos``: the EOS that closes the response. ``last``: the
            response's last token, without EOS. ``template``: the last token of the chat template, such as a line
            break after EOS. ``before_pad``: the token before that, if it is the model's pad token. ``pooled``: the
            classifier decides, as for encoders with a [CLS] token.
        label: the output that is the score: an index, or a name as a string; null: the only output.
        function_to_apply: applied to all outputs before selecting one; ``none``: the raw logit.
        sign: 1, or -1 if lower outputs are better.
        body_dtype: compute dtype in which the metrics below were measured.
        score_dtype: dtype of the score head.
        base_model: name or path of an adapter's base model; null for a full model.
        base_model_fingerprint: digest of the base model's weights.
        accuracy: fraction of held-out pairs whose chosen response scores strictly higher.
        num_pairs: number of held-out pairs.
        score_mean, score_std: mean and standard deviation of the scores of held-out responses.
        examples: held-out pairs with their scores, for the self-test.
        format: version of the file that the contract was read from: see ``raft.runs.upgrade``.
        rendering: the details of tokenizer and template that differ from the defaults of ``Rendering``.
        bias: added to the outputs before ``function_to_apply``. It comes from the value head that training started at.
        split: how training held out its pairs, if not as ``raft reward`` does: see ``raft.runs.upgrade.Split``.
        trained_probes: the robustness tests whose perturbations also appeared in training.
        margin: mean of chosen minus rejected score on held-out pairs. Set only if it is so small that runs must warn.
        is_unproven: whether the accuracy drops to chance once repeated prompts and training prompts are excluded.
        head_weights: a few weights of the score head, for the self-test.

    An invalid value raises UserError with the name of its field.
    """

    template: str = "auto"
    chat_template: str | None = None
    system_message: str | None = None
    default_system_prompt: str | None = None
    rendered_example: str | None = None
    time: str | None = None
    max_length: int = 512
    truncation_side: str = "left"
    padding_side: str = "right"
    score_token: str = "eos"
    label: int | str | None = None
    function_to_apply: str = "none"
    sign: int = 1
    body_dtype: str | None = None
    score_dtype: str = "fp32"
    base_model: str | None = None
    base_model_fingerprint: str | None = None
    accuracy: float | None = None
    num_pairs: int | None = None
    score_mean: float | None = None
    score_std: float | None = None
    examples: tuple[ScoredPair, ...] = ()
    format: int = upgrade.FORMAT
    rendering: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    bias: float = 0.0
    split: upgrade.Split | None = None
    trained_probes: tuple[str, ...] = ()
    margin: float | None = None
    is_unproven: bool = False
    head_weights: tuple[float, ...] = ()

    def __post_init__(self) -> None:
        for name, choices in CHOICES.items():
            value = getattr(self, name)
            _check(name, value, value in choices, f"one of {', '.join(map(_short_json, choices))}")
        for name in TEXTS:
            value = getattr(self, name)
            _check(name, value, isinstance(value, str | None), "a string or null")
        for name in NUMBERS:
            value = getattr(self, name)
            _check(name, value, value is None or _is_number(value), "a number or null")
        length, label, std = self.max_length, self.label, self.score_std
        _check("max_length", length, type(length) is int and length >= 1, "an integer >= 1")
        _check("is_unproven", self.is_unproven, isinstance(self.is_unproven, bool), "true or false")
        _check("bias", self.bias, _is_number(self.bias), "a number")
        _check("score_std", std, std is None or std >= 0, "a number >= 0 or null")
        is_index = type(label) is int and label >= 0
        _check("label", label, is_index or isinstance(label, str | None), "an integer >= 0, a name or null")
        probes = self.trained_probes
        are_names = isinstance(probes, list | tuple) and all(isinstance(name, str) for name in probes)
        _check("trained_probes", probes, are_names, "a list of names")
        object.__setattr__(self, "trained_probes", tuple(probes))
        weights = self.head_weights
        are_numbers = isinstance(weights, list | tuple) and all(map(_is_number, weights))
        _check("head_weights", weights, are_numbers, "a list of numbers")
        object.__setattr__(self, "head_weights", tuple(weights))
        if self.time is not None:
            _check("time", self.time, _is_time(self.time), "a time such as 2026-01-31T12:00:00, or null")
        Rendering.of(self.rendering)

    @property
    def details(self) -> Rendering:
        """All details of tokenizer and template."""
        return Rendering.of(self.rendering)

    def chance_warning(self) -> str | None:
        """Return a warning if the held-out accuracy is not measurably above 50% (95% interval); otherwise None."""
        if self.accuracy is None or not self.num_pairs or self.num_pairs < 1 or not 0 <= self.accuracy <= 1:
            return None
        if self.is_unproven:
            return "not measurably above chance, if only new prompts count, and each of them once"
        low, high = wilson_interval(self.accuracy * self.num_pairs, self.num_pairs)
        measured = f"{self.accuracy:.1%} of {self.num_pairs} held-out pairs (95% interval: {low:.0%} to {high:.0%})"
        assessment = (
            "below chance, as if chosen and rejected were swapped" if high < 0.5 else "not measurably above chance"
        )
        return f"{assessment}: it ranks {measured} correctly" if low <= 0.5 else None

    def save(self, directory: Path) -> None:
        """Write ``reward_model.json``."""
        write_json(directory / FILE, asdict(self) | {"format": upgrade.FORMAT})

    @classmethod
    def load(cls, directory: str) -> RewardContract | None:
        """Read ``reward_model.json`` of a directory or of a model on the hub; None if there is none."""
        path: Path | None = Path(directory) / FILE
        if not Path(directory).is_dir():
            remedy = f"Run `hf download {directory}` with a connection. If it has no such file, pass its directory"
            path = hub.file_of(directory, FILE, unless_absent=f"{remedy} instead: {hub.folder_of(directory)}")
        return read_as_complete(path) if path and path.is_file() else None

    @classmethod
    def read(cls, path: Path, *, is_partial: bool = False) -> RewardContract:
        """Read a contract, or the fields that a user has written. Raises UserError for an invalid file."""
        values = upgrade.contract(text_files.read_json_object(path), is_partial=is_partial)
        field_names = {field.name for field in fields(cls)}
        if unknown := sorted(set(values) - field_names):
            unknown_text = ", ".join(map(quote, unknown[:5])) + (", ..." if len(unknown) > 5 else "")
            raise UserError(f"{path}: unknown fields {unknown_text}, expected {', '.join(sorted(field_names))}.")
        try:
            values = {**values, "examples": _parse_examples(values.get("examples") or ())}
            return cls(**values)
        except UserError as error:
            raise UserError(f"{path}: {error}") from error


def read_as_complete(path: Path) -> RewardContract:
    """Read a file as the whole contract. Warn if it is handwritten and omits a model-specific field."""
    contract = RewardContract.read(path)
    if problem := _missing_fields_message(path, contract):
        warn_once(problem)
    return contract


def refuse_incomplete(path: Path | None) -> None:
    """Raise UserError if a handwritten contract omits a model-specific field, so no new run trains on a guess."""
    if path and (problem := _missing_fields_message(path, RewardContract.read(path))):
        raise UserError(problem)


def _missing_fields_message(path: Path, contract: RewardContract) -> str:
    """Describe the model-specific fields that a handwritten contract omits; "" if there are none."""
    written_fields = text_files.read_json_object(path)
    if "rendered_example" in written_fields or not (
        missing := [name for name in _MODEL_SPECIFIC_FIELDS if name not in written_fields]
    ):
        return ""
    defaults = ", ".join(f"{name} {getattr(contract, name)}" for name in missing)
    return f"{path} lacks fields, whose fixed defaults may not fit the model: {defaults}. Add them."


def _parse_examples(values: Any) -> tuple[ScoredPair, ...]:
    expected = sorted(field.name for field in fields(ScoredPair))
    if not isinstance(values, list | tuple) or any(
        not isinstance(value, Mapping) or sorted(value) != expected for value in values
    ):
        raise UserError(f"examples: expected a list of objects with the fields {', '.join(expected)}.")
    for i, value in enumerate(values):
        messages = value["messages"]
        _check(f"examples[{i}].messages", messages, isinstance(messages, list | tuple), "a list")
        parse_messages(list(messages), "examples", f"[{i}].messages")
        for name in ("chosen", "rejected"):
            text, score = value[name], value[f"{name}_score"]
            _check(f"examples[{i}].{name}", text, isinstance(text, str), "a string")
            _check(f"examples[{i}].{name}_score", score, _is_number(score), "a number")
    return tuple(ScoredPair(**{**value, "messages": tuple(value["messages"])}) for value in values)


def _check(field: str, value: object, is_valid: bool, expected: str) -> None:
    if not is_valid:
        raise UserError(f"{field}: got {_short_json(value)}, expected {expected}.")


def _is_time(text: str) -> bool:
    try:
        datetime.fromisoformat(text)
    except ValueError:
        return False
    return True


def _is_number(value: object) -> bool:
    """Whether a value is a finite number that fits into a float."""
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) <= sys.float_info.max


def _short_json(value: object) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= 80 else text[:77] + "..."


# ----------------------------------------------------------------------------------------------------------------------
# Say whether a reward model has learned too little to be trusted, by the held-out results in its contract.

LEAST_MARGIN = 0.03  # a calibrated model that ranks 55% of the pairs correctly has about this mean margin


def is_at_chance(contract: RewardContract | None) -> bool:
    """Whether a model's held-out accuracy is known and not measurably above chance."""
    return contract is not None and contract.chance_warning() is not None


def doubt_about(contract: RewardContract | None) -> str | None:
    """Return a warning that completes "This reward model ...", or None if its held-out results look fine."""
    if contract is None:
        return None
    if warning := contract.chance_warning():
        return f"is {warning}"
    if contract.margin is None or contract.margin >= LEAST_MARGIN:
        return None
    margin_text = f"a chosen held-out response leads by only {contract.margin:.2g} on average"
    return f"has hardly learned: {margin_text}, expected at least {LEAST_MARGIN}"
