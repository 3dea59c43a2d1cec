"""The end of a model's turn: the tokens and the stop strings at which sampling stops."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raft.core.errors import UserError, brief
from raft.data.chat.markup import markup_of

STOP_STRINGS = "stop_strings"
SYSTEM = "training_system_message"
SAMPLING = (STOP_STRINGS, SYSTEM)
"""Keys in tokenizer_config.json. In generation_config.json, the first would make a plain ``model.generate()`` fail."""


def end_tokens(tokenizer: Any, model: Any = None, stop: Sequence[str] = ()) -> list[int]:
    """Return the IDs of the tokens that end a response, the tokenizer's EOS first.

    Chat models often end a turn with another token than EOS: Gemma with <end_of_turn>, Phi-3 with <|end|>. The special
    token that the chat template writes after an answer is included, unless it also ends thoughts. So are the one after
    calls, and those in ``generation_config.json``.

    Args:
        tokenizer: with an EOS token.
        model: whose ``generation_config`` is used, if it has one.
        stop: stop strings; special tokens among them are included, since decoded text does not contain them.
    """
    markup = markup_of(tokenizer)
    generation_config = getattr(model, "generation_config", None)
    configured = getattr(generation_config, "eos_token_id", None)
    if not isinstance(configured, list | tuple):
        configured = [configured]
    stops = [tokenizer.convert_tokens_to_ids(text) for text in stop if text in tokenizer.all_special_tokens]
    ends = [tokenizer.eos_token_id, markup.response_end, *configured, *stops, *markup.call_ends]
    return list(dict.fromkeys(token for token in ends if token is not None))


def stop_strings(tokenizer: Any) -> tuple[str, ...]:
    """Return the strings that ended a model's responses in its training; they travel with its tokenizer."""
    stop = getattr(tokenizer, "init_kwargs", {}).get(STOP_STRINGS) or []
    if not isinstance(stop, list) or not all(isinstance(text, str) and text for text in stop):
        where = f"{tokenizer.name_or_path}/tokenizer_config.json"
        raise UserError(f"{where}: {STOP_STRINGS}: found {brief(stop)}, expected a list of texts that are not empty.")
    return tuple(stop)


def record_sampling(tokenizer: Any, stop: Sequence[str] = (), system: str | None = None) -> None:
    """Make these the stop strings and the system message that exports of the model have, instead of earlier ones."""
    settings = getattr(tokenizer, "init_kwargs", {}) | {STOP_STRINGS: [*stop], SYSTEM: system}
    for key in SAMPLING:
        if not settings[key]:
            del settings[key]
    tokenizer.init_kwargs = settings
