"""Finds out whether a server writes prompts as a model's own template does, and decodes as its run did."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from typing import Any

from raft.core import json_file
from raft.core.errors import UserError
from raft.data.chat.templates import ConversationTemplate
from raft.data.dialogues import Message
from raft.endpoints.chat_endpoint import NEUTRAL
from raft.rollout.parameters import SamplingParams
from raft.rollout.samplers.endpoint import Endpoint

_PROBE_TOKENS = 32


def _decoding_finding(
    endpoint: Endpoint, prompts: Sequence[Sequence[Message]], params: SamplingParams, *, has_flags: bool
) -> str | None:
    """Say whether the server's defaults for the unsent fields give other responses than ``params`` with one seed.

    Args:
        has_flags: whether the command has flags for the decoding of clients.
    """
    wanted = NEUTRAL | {"temperature": params.temperature, "top_p": params.top_p, "top_k": params.top_k}
    unsent = {name: value for name, value in wanted.items() if name in endpoint.unsent - {*endpoint.chat.extra_body}}
    explicit, short = copy(endpoint), replace(params, max_tokens=min(params.max_tokens, _PROBE_TOKENS))
    explicit.unsent = endpoint.unsent - {*unsent}
    for seed, messages in enumerate(prompts):
        replies = (client.ask(messages, short, seed) for client in (explicit, endpoint) * 2)
        texts = (None if reply.lost else (reply.thoughts, reply.text) for reply in replies)
        own, plain = next(texts), next(texts)
        # The repetition rules out a server that ignores the seed.
        if own and plain and own != plain and next(texts) == own and next(texts) == plain:
            values = ", ".join(f"{name} {value:g}" for name, value in sorted(unsent.items(), reverse=True))
            found = f"its default decoding differs from the run's ({values}). Serve it as the model's card says"
            if not has_flags:
                return f"{found}, or let your clients send these values."
            return (
                f"{found}. If your clients send their own values, pass them here as --temperature, --top_p or --top_k."
            )
    return None


def served_prompt(endpoint: Endpoint, template: ConversationTemplate, messages: Sequence[Message]) -> str | None:
    """Ask a server for the text that it makes of a conversation; None if it has no way to show that."""
    known = endpoint.chat.client
    request = endpoint.chat.with_extra_body(endpoint.request_for(messages) | {"model": endpoint.identity})
    root = known.address._replace(path=known.address.path.removesuffix("/v1")).geturl()
    client = type(known)(root, replace(known.settings, retries=0), token=known.token, flag=known.flag)
    ways: Sequence[tuple[str, dict[str, Any], Callable[[Any], Any]]] = (
        ("/apply-template", {}, lambda body: body["prompt"]),  # llama.cpp
        ("/tokenize", {}, lambda body: template.tokenizer.decode(body["tokens"])),  # vLLM
        (  # Ollama
            f"{known.address.path.removeprefix(client.address.path)}/chat/completions",
            {"_debug_render_only": True, "max_tokens": 1},
            lambda body: body["_debug_info"]["rendered_template"],
        ),
    )
    for path, further, text_in in ways:
        with suppress(UserError, LookupError, TypeError, ValueError, OverflowError):
            text = text_in(json_file.parse(client.request("POST", path, json.dumps(request | further).encode()), ""))
            if text and isinstance(text, str):
                return text
    return None
