"""The one way in which judges and samplers ask for answers: each is paid for once, and counts towards the forecast."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from raft.core import token_usage
from raft.endpoints import _bill
from raft.endpoints._answers import Answers, answers_of
from raft.endpoints._proxy import is_local
from raft.endpoints.chat_endpoint import ChatEndpoint, Messages
from raft.endpoints.chat_replies import Reply
from raft.endpoints.http_client import Refused

AT_THE_LIMIT = ("length", "max_tokens", "model_length")
_CHARACTERS_PER_TOKEN = 4  # if the server reports no tokens
_FOR_THOUGHTS = 2048  # tokens; their length varies widely


class ThriftyEndpoint(ChatEndpoint):
    """Adds :meth:`answer`. The inherited ``reply`` always asks, as a test of the server must.

    Attributes:
        reuses: the option ``cache``; None: answers serve only to continue an interrupted command.
        is_judge: else it samples.
    """

    reuses: bool | None = None
    is_judge = False
    _needed, _served = 0, ""

    def reply(self, messages: Messages, fields: Mapping[str, Any], tools: Messages = ()) -> Reply:
        reply = super().reply(messages, fields, tools)
        self._needed = max(self._needed, 2 * _written(reply), _FOR_THOUGHTS * _has_thought(reply))
        self._served = self._served or reply.model
        return reply

    def answer(
        self,
        messages: Messages,
        fields: Mapping[str, Any],
        tools: Messages = (),
        *,
        is_usable: Callable[[Reply], bool] = lambda reply: True,
        usual_tokens: int | None = None,
    ) -> Reply:
        """Return a kept answer to this request, or else send it.

        Args:
            is_usable: no other answer is kept, because a mended server may give a better one.
            usual_tokens: the expected length of a reply. Only a reply that is cut off gets all of ``max_tokens``.
        """
        sent: list[Reply] = []

        def send() -> Reply:
            limit = max(usual_tokens or 0, self._needed)
            is_reduced = bool(usual_tokens) and limit < fields["max_tokens"]
            if is_reduced and (short := self._unless_refused(messages, {**fields, "max_tokens": limit}, tools)):
                sent.append(short)
            if not sent or sent[0].cut_off in AT_THE_LIMIT:
                sent.append(self.reply(messages, fields, tools))
                if is_reduced and len(sent) == 1 and not sent[0].lost:  # the server has refused the limit
                    self._needed = fields["max_tokens"]
            return replace(sent[-1], num_timeouts=0)

        whole = self.with_extra_body(fields)
        is_random = bool(whole.get("temperature"))
        kept = self._store()
        reply = kept.once([messages, whole, tools], send, is_usable, is_random=is_random) if kept else send()
        token_usage.count(self.name, reused=int(not sent))
        for one in sent or [reply]:
            count = 1 + one.num_timeouts  # a service bills an answer that came too late
            read = one.num_prompt_tokens or len(json.dumps(messages, ensure_ascii=False)) // _CHARACTERS_PER_TOKEN
            _bill.add(self.client.flag, self.name, requests=count, read=count * read, written=count * _written(one))
        return reply

    def _unless_refused(self, messages: Messages, fields: Mapping[str, Any], tools: Messages) -> Reply | None:
        with suppress(Refused):
            reply = self.reply(messages, fields, tools)
            if not reply.is_refused:
                return reply
            token_usage.count(self.name, lost=-1)  # it is asked for again
        return None

    def _store(self) -> Answers | None:
        if self.reuses is False:
            return None
        address = self.client.address
        is_near = is_local(address.hostname or "")
        # llama.cpp ignores the name in a request. Its reply to a judge's example shows which model it has.
        endpoint = address.geturl(), self.model, self._served if is_near and self.is_judge else ""
        return answers_of(endpoint, self.client.flag, is_lasting=bool(self.reuses))


def _written(reply: Reply) -> int:
    return reply.num_completion_tokens or len(reply.thoughts + reply.text) // _CHARACTERS_PER_TOKEN


def _has_thought(reply: Reply) -> bool:
    """Many services hide the thoughts, and only count their tokens."""
    return bool(reply.thoughts) or "</think>" in reply.text or reply.num_completion_tokens > len(reply.text) + 32
