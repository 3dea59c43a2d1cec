"""Compare the prompts that a server writes with those of training."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from copy import copy
from operator import itemgetter

from raft.data.chat.template_settings import KEY
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tool_syntax import common_start
from raft.data.dialogues import Message
from raft.rollout.parameters import SamplingParams
from raft.rollout.samplers._prompt_counts import Count, count_findings
from raft.rollout.samplers.endpoint import Endpoint

SHOWN = 60  # characters of each text, from their first difference
_NUM_TEXTS = 3
Show = Callable[[Endpoint, ConversationTemplate, Sequence[Message]], str | None]
"""Asks a server for the text that it makes of a conversation."""


class PromptCheck:
    """Compares the text of the shortest prompts, which no server cuts, and the number of tokens of all."""

    def __init__(
        self, template: ConversationTemplate, prompts: Sequence[tuple[Sequence[Message], Sequence[Message]]], show: Show
    ) -> None:
        self._show = show
        self._template, self._is_shown, self._of_text = template, False, ""
        encoded = ((sent, in_training, template.encode_prompt(in_training)) for sent, in_training in prompts)
        self._prompts = sorted(encoded, key=lambda prompt: len(prompt[2]))

    def compare_texts(self, endpoint: Endpoint) -> None:
        for messages, in_training, tokens in self._prompts[:_NUM_TEXTS]:
            served, forms = self._show(endpoint, self._template, messages), self._forms(in_training, tokens)
            self._is_shown |= served is not None
            if served is not None and served not in forms:
                num_same, own = max(((len(common_start([served, one])), one) for one in forms), key=itemgetter(0))
                at = max(0, num_same - 10)
                self._of_text = (
                    f"its chat template differs from training. From character {at} of a prompt, the server writes "
                    f"{served[at : at + SHOWN]!r}, where training had {own[at : at + SHOWN]!r}."
                    f"{self._thinking_remedy(endpoint, messages, forms)}"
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
        lost, answered = ([one.own for one in counts if (one.served < 0) == is_lost] for is_lost in (True, False))
        if lost and answered and min(lost) > max(answered):
            yield (
                f"it refuses the {len(lost)} longest of {len(counts)} prompts, from {min(lost)} tokens. Give it a "
                f"context of {max(lost)} tokens plus a response, in llama-server with --ctx-size."
            )
        if self._of_text:
            yield self._of_text
        if not self._can_count(endpoint, counts):
            yield "its counts of tokens change between equal requests, so a cut prompt or a BOS would not be noticed."
            return
        counts = [count for count in counts if count.served > 0]
        if not (counts or self._is_shown):
            yield "its chat template could not be checked: it neither shows prompts nor counts tokens."
        has_bos = any(tokens[:1] == [self._template.tokenizer.bos_token_id] for *_, tokens in self._prompts)
        yield from count_findings(counts, has_bos=has_bos, is_same_text=not self._of_text if self._is_shown else None)

    def _can_count(self, endpoint: Endpoint, counts: Sequence[Count]) -> bool:
        """Some servers do not count the tokens that they have in their cache. A repeated request shows that."""
        for (messages, *_), count in zip(self._prompts, counts, strict=True):
            if 0 < count.served < count.own:
                again = (endpoint.ask(messages, SamplingParams(0, max_tokens=1)) for _ in range(2))
                return all(reply.num_prompt_tokens == count.served for reply in again)
        return True

    def _thinking_remedy(self, endpoint: Endpoint, messages: Sequence[Message], own: Sequence[str]) -> str:
        """Say what to do if the server writes one of the texts ``own`` once a request turns thinking off."""
        asking = copy(endpoint)
        asking.unsent, asking.settings = endpoint.unsent - {KEY}, endpoint.settings | {"enable_thinking": False}
        if self._show(asking, self._template, messages) not in own:
            return ""
        return (
            " The server turns thinking on. Start llama-server with --reasoning off, or let your clients send "
            f'{KEY} {{"enable_thinking": false}}.'
        )
