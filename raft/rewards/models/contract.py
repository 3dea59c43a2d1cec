"""The *contract* of a reward model, ``reward_model.json``, and the tokenisation that it specifies.

The contract records how training formatted the inputs and where it read the score, so that scoring does the same. It
also has the model's held-out results. ``ContractTokenizer`` turns a prompt and a response into token IDs accordingly.

A *dialogue* is a prompt's messages with one response. A *pair* is a chosen and a rejected response, except in the
template ``pair`` and ``is_pair``: there an encoder takes prompt and response as a text pair, as in BERT. The
*self-test* checks at load that a model still gives its stored scores.
"""

import dataclasses
import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from datetime import datetime
from functools import cached_property
from pathlib import Path
from typing import Any

from raft.core import hub, text_files
from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.data.chat.jinja_template import run_time
from raft.data.chat.templates import BOS, ConversationTemplate
from raft.data.chat.tokenizing import Rendering
from raft.data.messages import Message, parse_messages, quote
from raft.functional.statistics import wilson_interval
from raft.runs import upgrade
from raft.runs.files import write_json

FILE = "reward_model.json"
LEAST_MARGIN = 0.03  # a calibrated model that ranks 55% of the pairs correctly has about this mean margin
TEMPLATE_SCORE_TOKENS = ("template", "before_pad")
"""The values of ``score_token`` for which the chat template renders the whole dialogue, including its end."""
HELLO: tuple[tuple[Message, ...], str] = (({"role": "user", "content": "Hello"},), "Hi")
"""The prompt and the response of a contract's ``rendered_example``."""
ADDED_BOS = BOS + "{# which the tokenizer adds +#}"
"""The text that :func:`template_with_bos` prepends to a chat template."""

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
_TEXT_FIELDS = (
    "chat_template",
    "default_system_prompt",
    "rendered_example",
    "time",
    "base_model",
    "base_model_fingerprint",
)
_NUMBER_FIELDS = ("accuracy", "num_pairs", "score_mean", "score_std", "margin")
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
        split: how training held out its pairs: see ``raft.runs.upgrade.Split``; null: as ``raft reward`` does.
        trained_probes: the probes of ``raft evaluate-reward``, which edit a response to try to fool the model, whose
            kind of edit also appeared in training.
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
        for name in _TEXT_FIELDS:
            value = getattr(self, name)
            _check(name, value, isinstance(value, str | None), "a string or null")
        for name in _NUMBER_FIELDS:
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
        Rendering.of(self.rendering)  # raises for an invalid value

    @property
    def details(self) -> Rendering:
        """The field ``rendering`` as an object, with the defaults filled in."""
        return Rendering.of(self.rendering)

    def chance_warning(self) -> str | None:
        """Return a warning if the held-out accuracy is not measurably above 50% (95% interval); otherwise None."""
        if self.accuracy is None or not self.num_pairs or self.num_pairs < 1 or not 0 <= self.accuracy <= 1:
            return None
        if self.is_unproven:
            return "not measurably above chance, if only new prompts count, and each of them once"
        low, high = wilson_interval(self.accuracy * self.num_pairs, self.num_pairs)
        measured = f"{self.accuracy:.1%} of {self.num_pairs} held-out pairs (95% interval: {low:.0%} to {high:.0%})"
        if high < 0.5:
            return f"below chance, as if chosen and rejected were swapped: it ranks {measured} correctly"
        if low <= 0.5:
            return f"not measurably above chance: it ranks {measured} correctly"
        return None

    def save(self, directory: Path) -> None:
        """Write ``reward_model.json``."""
        write_json(directory / FILE, asdict(self) | {"format": upgrade.FORMAT})

    @classmethod
    def load(cls, directory: str) -> RewardContract | None:
        """Read ``reward_model.json`` of a directory or of a model on the hub; None if there is none."""
        path: Path | None = Path(directory) / FILE
        if not Path(directory).is_dir():
            remedy = f"Run `hf download {directory}` with a connection. If it has no such file, pass its directory"
            path = hub.download_file(directory, FILE, unless_absent=f"{remedy} instead: {hub.folder_of(directory)}")
        return read_as_complete(path) if path and path.is_file() else None

    @classmethod
    def read(cls, path: Path, *, is_partial: bool = False) -> RewardContract:
        """Read a contract; raise UserError for an invalid file.

        Args:
            is_partial: the user has written these fields for a model that has no contract of its own.
        """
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
    is_handwritten = "rendered_example" not in written_fields
    missing = [name for name in _MODEL_SPECIFIC_FIELDS if name not in written_fields]
    if not (is_handwritten and missing):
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


def is_at_chance(contract: RewardContract | None) -> bool:
    """Whether a model's held-out accuracy is known and not measurably above chance."""
    return contract is not None and contract.chance_warning() is not None


def quality_warning(contract: RewardContract | None) -> str | None:
    """Return a warning that completes "This reward model ...", or None if its held-out results look fine."""
    if contract is None:
        return None
    if warning := contract.chance_warning():
        return f"is {warning}"
    if contract.margin is None or contract.margin >= LEAST_MARGIN:
        return None
    margin_text = f"a chosen held-out response leads by only {contract.margin:.2g} on average"
    return f"has hardly learned: {margin_text}, expected at least {LEAST_MARGIN}"


class ContractTokenizer:
    """A tokenizer for dialogues, each a prompt and a response, that follows a contract.

    Sets the contract's chat template on ``tokenizer``. Raises UserError if the tokenizer does not support the contract.
    """

    def __init__(self, tokenizer: Any, contract: RewardContract) -> None:
        if contract.chat_template:
            tokenizer.chat_template = contract.chat_template
        self.tokenizer, self.contract = tokenizer, contract
        self.is_pair = contract.template == "pair"
        if self.is_pair and contract.score_token != "pooled":
            raise UserError(f"template pair is for encoders: got score_token {contract.score_token}, expected pooled.")
        template = "raw" if self.is_pair else contract.template
        time = datetime.fromisoformat(contract.time) if contract.time else None
        # ``self.template`` renders and tokenises. Its own attribute ``template`` is the format's name, such as "chat".
        self.template = ConversationTemplate(tokenizer, template, time=time, rendering=contract.details)  # type: ignore[arg-type]
        if contract.score_token in TEMPLATE_SCORE_TOKENS and self.template.template != "chat":
            raise UserError(f"score_token {contract.score_token} requires a chat template, and the tokenizer has none.")
        tokenizer.truncation_side = "left" if contract.truncation_side == "left" else "right"
        # An encoder's tokenizer places [CLS] and [SEP] itself.
        self._adds_special_tokens = contract.score_token == "pooled" and self.template.template != "chat"
        if self._adds_special_tokens:
            tokenizer.split_special_tokens = True  # a "[SEP]" written in a response is plain text

    @cached_property
    def system_messages(self) -> str:
        """Whether system messages are rendered, dropped or merged. The contract overrules the template."""
        mode = self.contract.system_message
        return mode if mode in ("dropped", "merged") else self.template.system_messages

    def _apply_system_rule(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Return a prompt as the model sees it, with system messages dropped or merged as the contract says."""
        turns = [message for message in messages if message["role"] != "system"]
        has_system_and_turns = 0 < len(turns) < len(messages)
        # Change nothing if the template already treats system messages as the contract says.
        if not has_system_and_turns or self.system_messages == self.template.system_messages:
            return messages
        if self.system_messages == "merged":
            first_user = next((i for i, message in enumerate(turns) if message["role"] == "user"), 0)
            texts = [message["content"] for message in messages if message["role"] == "system" and message["content"]]
            turns[first_user] = turns[first_user] | {"content": "\n\n".join([*texts, turns[first_user]["content"]])}
        # The first message also carries the tools and the template's settings, so copy those to the new first message.
        return [messages[0] | turns[0], *turns[1:]]

    def encode(self, messages: Sequence[Message], response: str) -> list[int]:
        """Encode a dialogue to at most ``max_length`` token IDs; see :meth:`truncate`."""
        return self.truncate(self.encode_full(messages, response), messages, response)

    def encode_full(self, messages: Sequence[Message], response: str) -> list[int]:
        """Encode a dialogue without truncation."""
        return self.encode_all([(messages, response)])[0]

    def encode_all(self, dialogues: Sequence[tuple[Sequence[Message], str]]) -> list[list[int]]:
        """Encode dialogues without truncation: each distinct prompt once, all texts in one tokenizer call."""
        if not dialogues:
            return []
        dialogues = [(self._apply_system_rule(messages), response) for messages, response in dialogues]
        score_token, template = self.contract.score_token, self.template
        if self.is_pair:
            return self.tokenizer([self._pair_texts(*dialogue) for dialogue in dialogues]).input_ids
        if self._adds_special_tokens or score_token in (*TEMPLATE_SCORE_TOKENS, "pooled"):
            texts = [self.text(messages, response) for messages, response in dialogues]
            # Only an encoder's tokenizer adds special tokens. Text from a chat template already has them, such as BOS.
            rows = self.tokenizer(texts).input_ids if self._adds_special_tokens else template.texts.encode_all(texts)
            return [*map(_without_padding, rows)] if score_token == "before_pad" else rows
        rows = self._encode_with_eos(dialogues)
        return rows if score_token == "eos" else [row[:-1] for row in rows]  # "last": without the EOS

    def _encode_with_eos(self, dialogues: Sequence[tuple[Sequence[Message], str]]) -> list[list[int]]:
        """Encode each prompt as it is for sampling, and append the tokens of its response and EOS."""
        prompts: dict[str, tuple[str, list[int]]] = {}  # text and token IDs, by the JSON of the messages
        prompt_rows, texts = [], []  # for each dialogue: the prompt's token IDs, and (prompt text, response text)
        for messages, response in dialogues:
            key = json.dumps(messages)
            if key not in prompts:
                prompt_text = self.template.render_prompt(messages)
                prompts[key] = prompt_text, self.template.encode_rendered(prompt_text)
            prompt_text, prompt_ids = prompts[key]
            prompt_rows.append(prompt_ids)
            texts.append((prompt_text, self.template.scored_text(messages, response, prompt_text)))
        # Tokenise each response as the continuation of its prompt's text.
        response_rows = [token_ids for token_ids, _ in self.template.texts.continuations(texts)]
        return [[*prompt, *response] for prompt, response in zip(prompt_rows, response_rows, strict=True)]

    def _pair_texts(self, messages: Sequence[Message], response: str) -> str | tuple[str, str]:
        """Return (prompt, response) for a pair encoder, or by default only the response if the prompt is empty."""
        prompt = _prompt_text(messages)
        return (prompt, response) if prompt or self.template.rendering.pairs_empty_prompts else response

    def truncate(self, tokens: list[int], messages: Sequence[Message], response: str) -> list[int]:
        """Truncate a dialogue's token IDs to ``max_length``; raise UserError if nothing of the response remains."""
        limit = self.contract.max_length
        if len(tokens) <= limit:
            return tokens
        messages = self._apply_system_rule(messages)
        if self.is_pair and self.contract.truncation_side == "longest":
            encoded = self.tokenizer([self._pair_texts(messages, response)], truncation=True, max_length=limit)
            return encoded.input_ids[0]
        from_left = self.contract.truncation_side == "left"
        if not from_left and (length := self.prompt_length(messages)) >= limit:
            raise UserError(
                f"a prompt has {length} tokens, but the reward model scores only the first {limit} of prompt and "
                f"response, so the response to {messages[-1]['content'][:60]!r} would be cut off. Use shorter prompts "
                "or a reward model with a longer context."
            )
        if self.is_pair:
            return self._truncate_one_side_of_pair(messages, response, num_excess=len(tokens) - limit)
        if self._adds_special_tokens:  # let the tokenizer truncate, so that the special tokens survive
            return self.tokenizer(self.text(messages, response), truncation=True, max_length=limit).input_ids
        return tokens[-limit:] if from_left else tokens[:limit]

    def _truncate_one_side_of_pair(self, messages: Sequence[Message], response: str, num_excess: int) -> list[int]:
        """Encode a text pair that is ``num_excess`` tokens too long, truncated on the left or on the right."""
        prompt, limit = _prompt_text(messages), self.contract.max_length
        if isinstance(self._pair_texts(messages, response), str):  # the prompt is empty, so there is only one text
            return self.tokenizer(response, truncation=True, max_length=limit).input_ids
        if self.contract.truncation_side != "left":  # the response loses its end
            return self.tokenizer(prompt, response, truncation="only_second", max_length=limit).input_ids
        num_prompt_tokens = self.prompt_length(messages) - self.tokenizer.num_special_tokens_to_add(pair=True)
        if num_excess < num_prompt_tokens:  # the prompt loses its start
            return self.tokenizer(prompt, response, truncation="only_first", max_length=limit).input_ids
        # The entire prompt is lost, and the response may lose its start.
        return self.tokenizer("", response, truncation="only_second", max_length=limit).input_ids

    def prompt_length(self, messages: Sequence[Message]) -> int:
        """Count the tokens of a prompt, and the special tokens that the tokenizer adds to every text."""
        messages = self._apply_system_rule(messages)
        if self.is_pair:
            num_special = self.tokenizer.num_special_tokens_to_add(pair=True)
            return num_special + len(self.tokenizer(_prompt_text(messages), add_special_tokens=False).input_ids)
        if self._adds_special_tokens:
            return len(self.tokenizer(self.template.texts.restore(self.template.render_prompt(messages))).input_ids)
        return len(self.template.encode_prompt(messages))

    def loses_prompt(self, tokens: Sequence[int], messages: Sequence[Message]) -> bool:
        """Whether truncation on the left removes the entire prompt and part of the response."""
        num_special = self.tokenizer.num_special_tokens_to_add(pair=self.is_pair) if self._adds_special_tokens else 0
        return len(tokens) - self.contract.max_length > self.prompt_length(messages) - num_special

    def text(self, messages: Sequence[Message], response: str) -> str:
        """Render the text to tokenise. Control tokens spelled in messages are escaped, except for encoders."""
        template, score_token, messages = self.template, self.contract.score_token, self._apply_system_rule(messages)
        if self.is_pair:
            return f"{_prompt_text(messages)}{self.tokenizer.sep_token or ''}{response}"
        if score_token in TEMPLATE_SCORE_TOKENS or (score_token == "pooled" and template.template == "chat"):
            return template.render_whole([*messages, {"role": "assistant", "content": response}])
        closing = template.eos if score_token == "eos" else ""
        text = template.render_prompt(messages)
        text += template.scored_text(messages, response, text, end=closing)
        # ``restore`` undoes the escaping, which an encoder does not need: its tokenizer splits special tokens itself.
        return template.texts.restore(text) if self._adds_special_tokens else text


def _without_padding(tokens: list[int]) -> list[int]:
    """Remove the final token and its repeats: the template's closing pad tokens, which transformers skips too.

    ``[5, 7, 0, 0]`` gives ``[5, 7]``. At least one token remains.
    """
    pad_id, length = tokens[-1], len(tokens)
    while length > 1 and tokens[length - 1] == pad_id:
        length -= 1
    return tokens[:length]


def _prompt_text(messages: Sequence[Message]) -> str:
    """Join the messages of a prompt, one per line."""
    return "\n".join(message["content"] for message in messages)


def record_rendering(contract: RewardContract, tokenizer: Any) -> RewardContract:
    """Return the contract with a record of how its template renders dialogues, to save with a trained model."""
    reader = ContractTokenizer(tokenizer, contract)
    template = reader.template
    chat_template = tokenizer.get_chat_template() if template.template == "chat" else None
    prints_date = "strftime_now" in (chat_template or "")
    return replace(
        contract,
        template="pair" if reader.is_pair else template.template,
        chat_template=chat_template,
        time=(contract.time or run_time().isoformat()) if prints_date else None,
        system_message=reader.system_messages,
        default_system_prompt=template.default_system_prompt,
        rendered_example=reader.text(*HELLO),
    )


def template_with_bos(tokenizer: Any) -> str | None:
    """Return the chat template with BOS prepended if only the tokenizer adds BOS; otherwise None.

    The first Skywork-Reward models expect this BOS: their cards tokenise the rendered text, as pipelines do.
    """
    bos = tokenizer.bos_token_id
    if tokenizer("a").input_ids[:1] != [bos]:
        return None
    if bos in ConversationTemplate(tokenizer, "chat").encode_prompt(HELLO[0])[:3]:  # white space may come first
        return None
    return ADDED_BOS + str(tokenizer.get_chat_template())
