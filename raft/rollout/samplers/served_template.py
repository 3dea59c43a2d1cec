"""Finds out whether a server writes prompts as a model's own template does, and decodes as its run did."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from operator import itemgetter
from typing import Any

from raft.core import json_file
from raft.core.errors import UserError
from raft.data.chat.template_settings import KEY
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tool_syntax import common_start
from raft.data.dialogues import Message
from raft.endpoints.chat_endpoint import NEUTRAL
from raft.rollout.parameters import SamplingParams
from raft.rollout.samplers._prompt_counts import Count, count_findings
from raft.rollout.samplers.endpoint import Endpoint

SHOWN = 60  # characters of each text, from their first difference
_NUM_TEXTS = 3
_PROBE_TOKENS = 32


def template_finding(
    endpoint: Endpoint, template: ConversationTemplate, prompts: Sequence[tuple[Sequence[Message], Sequence[Message]]]
) -> str | None:
    """Say how the server's prompts differ from the template's, or that this is unknown; None if they are the same.

    Every server counts the tokens of a prompt. llama.cpp, vLLM and Ollama also show its text.

    Args:
        prompts: each as it is sent, and as training had it: a server may add the system message.
    """
    check = _PromptCheck(template, prompts)
    check.compare_texts(endpoint)
    return next(check.findings(endpoint), None)


class _PromptCheck:
    """Compares the text of the shortest prompts, which no server cuts, and the number of tokens of all."""

    def __init__(
        self, template: ConversationTemplate, prompts: Sequence[tuple[Sequence[Message], Sequence[Message]]]
    ) -> None:
        self._template, self._is_shown, self._of_text = template, False, ""
        encoded = ((sent, in_training, template.encode_prompt(in_training)) for sent, in_training in prompts)
        self._prompts = sorted(encoded, key=lambda prompt: len(prompt[2]))

    def compare_texts(self, endpoint: Endpoint) -> None:
        for messages, in_training, tokens in self._prompts[:_NUM_TEXTS]:
            served, forms = served_prompt(endpoint, self._template, messages), self._forms(in_training, tokens)
            self._is_shown |= served is not None
            if served is not None and served not in forms:
                num_same, own = max(((len(common_start([served, one])), one) for one in forms), key=itemgetter(0))
                at = max(0, num_same - 10)
                self._of_text = (
                    f"its chat template differs from training. From character {at} of a prompt, the server writes "
                    f"{served[at : at + SHOWN]!r}, where training had {own[at : at + SHOWN]!r}."
                    f"{_thinking_remedy(endpoint, self._template, messages, forms)}"
                )
                return

    def _forms(self, messages: Sequence[Message], tokens: list[int]) -> list[str]:
        """List the texts that a right server may show for a prompt.

        Decoded tokens need not be the rendered text: SentencePiece adds a space after each special token, and Phi-3's
        take the newline away. A server may add the BOS after it has shown the text.
        """
        template, bos = self._template, self._template.tokenizer.bos_token or ""
        texts = template.tokenizer.decode(tokens), template.texts.restore(template.render_prompt(messages))
        return [form for text in texts for form in (text, text.removeprefix(bos), bos + text)]

    def findings(self, endpoint: Endpoint) -> Iterator[str]:
        """This sends no request for a prompt that the endpoint has answered."""
        counts = [Count(len(tokens), endpoint._num_tokens_in(messages)) for messages, _, tokens in self._prompts]
        counts = [count for count in counts if count.served]
        if self._of_text:
            yield self._of_text
        elif not (counts or self._is_shown):
            yield "its chat template could not be checked: it neither shows prompts nor counts tokens."
        has_bos = any(tokens[:1] == [self._template.tokenizer.bos_token_id] for *_, tokens in self._prompts)
        yield from count_findings(counts, has_bos=has_bos, is_same_text=not self._of_text if self._is_shown else None)


def _thinking_remedy(
    endpoint: Endpoint, template: ConversationTemplate, messages: Sequence[Message], own: Sequence[str]
) -> str:
    """Say what to do if the server writes one of the texts ``own`` once a request turns thinking off."""
    asking = copy(endpoint)
    asking.unsent, asking.settings = endpoint.unsent - {KEY}, endpoint.settings | {"enable_thinking": False}
    if served_prompt(asking, template, messages) not in own:
        return ""
    return (
        " The server turns thinking on. Start llama-server with --reasoning off, or let your clients send "
        f'{KEY} {{"enable_thinking": false}}.'
    )


def _decoding_finding(
    endpoint: Endpoint, prompts: Sequence[Sequence[Message]], params: SamplingParams, *, has_flags: bool
) -> str | None:
    """Say whether the server's defaults for the unsent fields give other responses than ``params`` with one seed.

    Args:
        has_flags: whether the command can be told what clients send.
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
