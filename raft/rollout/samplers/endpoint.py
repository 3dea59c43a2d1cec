"""A model behind an OpenAI-compatible endpoint as a sampler."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, replace
from random import Random
from typing import Any

from raft.core import distributed
from raft.core.config import require
from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.core.versions import Since
from raft.data.chat.template_settings import KEY, parse_settings, settings_of
from raft.data.chat.thoughts import with_thoughts
from raft.data.chat.tool_calls import schemas_of, structured, uses_tools
from raft.data.dialogues import PREFILL, Message, assistant
from raft.endpoints.chat_endpoint import NEUTRAL, SENT_BACK, ChatEndpoint
from raft.endpoints.chat_replies import Reply
from raft.endpoints.http_client import UNPARSED, HttpClient, check_reachable
from raft.rewards.batches import map_batches
from raft.rewards.remote.protocol import token_of_environment
from raft.rewards.source import MIN_FAILED
from raft.rewards.spec import KEY_VARIABLE, parse_specs
from raft.rollout.parameters import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import AS_SENT, Draw, TurnDraw, text_samples
from raft.rollout.samplers.kinds import SamplerOptions
from raft.rollout.samples import Sample
from raft.runs.ahead import Ahead
from raft.runs.journal import discard_units
from raft.runs.provenance import digest

Request = tuple[Sequence[Message], SamplingParams, int]  # with its seed
LOST = "lost"  # in place of a finish reason; the text then says why
MIN_PROMPTS = 3  # without any answer, which show that the endpoint is at fault


class Endpoint:
    """A model at ``/chat/completions``. Each response is a request, since llama.cpp limits ``n`` to its slots.

    Attributes:
        sends_stop: whether the server gets the stop strings. Responses end at them in any case.
    """

    template = None

    def __init__(self, text: str, flag: str, options: SamplerOptions) -> None:
        (spec,) = parse_specs([text], flag)
        is_known = spec.kind == "llm" and spec.options.keys() <= {"model", "max_tokens"}
        require(is_known, f"{spec.flag}: expected llm:URL,model=NAME, optionally with ,max_tokens=N.")
        check_reachable(spec.target, spec.flag)
        self.identity, self.num_threads, self.flag = spec.options["model"], options.remote.requests, spec.flag
        self.max_tokens, self.sends_stop = int(spec.options.get("max_tokens", 0)), True
        self.settings = parse_settings(options.loading.chat_template_kwargs or {}, f"--{KEY}")
        client = HttpClient(spec.target, options.remote, token=token_of_environment(KEY_VARIABLE), flag=spec.flag)
        self.chat = ChatEndpoint(client, self.identity)
        self._ahead: Ahead | None = None

    @contextmanager
    def asking(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> Iterator[None]:
        """Send this rank's share of the requests of :meth:`sample` in the background, within this context."""

        def work(batch: Sequence[Request]) -> list[Any]:
            return [self._written(*request)[0] for request in batch]

        self._ahead = Ahead(f"endpoint/{draw.iteration}/{draw.attempt}", work, 1, self.num_threads)
        requests = self._requests(prompts, k, params, draw)[distributed.rank() :: distributed.world_size()]
        try:
            self._ahead.add([(_key(request), request) for request in requests])
            yield
        finally:
            self._ahead.close()
            self._ahead = None

    def sample(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Sample]:
        """See :class:`raft.rollout.samplers.interface.Sampler`. A request without an answer gives no sample."""
        asked, messages = self._requests(prompts, k, params, draw), dict[int, str]()
        name = f"endpoint/{draw.iteration}/{draw.first_id}" + (f"/{draw.attempt}" if draw.attempt else "")
        known = self._ahead.results("asking") if self._ahead else {}

        def ask(i: int) -> tuple[Any, ...]:
            if not (found := known and known.get(_key(asked[i]))):
                found, messages[i] = self._written(*asked[i])
            return i // k, *found

        if isinstance(draw, TurnDraw):
            with ThreadPoolExecutor(self.num_threads) as pool:
                written = [*pool.map(ask, range(len(asked)))]
        else:
            written = map_batches(
                name,
                [[i] for i in range(len(asked))],
                lambda unit: ask(unit[0]),
                key=lambda unit: [asked[unit[0]][0], asdict(asked[0][1]), draw.seed, self.identity],
                progress="asking",
                num_threads=self.num_threads,
            )
        tasks = [] if isinstance(draw, TurnDraw) else [name, f"endpoint/{draw.iteration}/{draw.attempt}"]
        self._report_losses(written, prompts, tasks)
        is_later_turn = isinstance(draw, TurnDraw) and draw.turn > 0  # its episode must not count as finished
        kept = {
            i: (one[0], "", "length") if one[2] == LOST else one
            for i, one in enumerate(written)
            if one[2] != LOST or is_later_turn
        }
        samples = text_samples([one[:3] for one in kept.values()], prompts, draw, self.identity)
        for sample, (i, (_, text, _, *thoughts)) in zip(samples, kept.items(), strict=True):  # format 3 has no thoughts
            has_thoughts = any(thoughts) and Since.ONE_READING.applies()
            sample.as_sampled = with_thoughts(thoughts[0], text) if has_thoughts else None
            sample.as_sent = messages[i] if isinstance(draw, TurnDraw) else None
        return samples

    def _requests(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Request]:
        params, requests = replace(params, max_tokens=self.max_tokens or params.max_tokens), list[Request]()
        for i in range(len(prompts) * k):
            # The first ID of candidates is not known yet when their requests are sent.
            place = [draw.attempt, i] if draw.purpose == "sampling" and draw.attempt else [draw.first_id + i]
            key = draw.key(i) if isinstance(draw, TurnDraw) else [draw.seed, draw.iteration, *place]
            prompt = prompts[i // k]
            requests.append((prompt.guided or prompt.messages, params, Random(json.dumps(key)).getrandbits(31)))
        return requests

    def _written(self, messages: Sequence[Message], params: SamplingParams, seed: int) -> tuple[list[str], str]:
        """Return the text, the finish reason and the reasoning of a response; and what the server wants back."""
        reply = self.ask(messages, params, seed)
        sent = json.dumps({key: reply.message[key] for key in ("tool_calls", *SENT_BACK) if reply.message.get(key)})
        return [*_ended(reply, params.stop, is_started=bool(messages[-1].get(PREFILL))), reply.thoughts], sent

    def ask(self, messages: Sequence[Message], params: SamplingParams, seed: int = 0) -> Reply:
        """Request one response."""
        fields = NEUTRAL | {name: getattr(params, name) for name in ("temperature", "top_p", "top_k", "max_tokens")}
        fields |= {"seed": seed} | ({"stop": [*params.stop]} if params.stop and self.sends_stop else {})
        request = self.request_for(messages)
        turns, tools = request.pop("messages"), request.pop("tools", [])
        return self.chat.reply(turns, fields | request, tools)

    def request_for(self, messages: Sequence[Message]) -> dict[str, Any]:
        """Return the fields of a request that decide how the server writes the prompt."""
        fields: dict[str, Any] = {"messages": as_openai(messages)}
        fields |= {KEY: settings} if (settings := self.settings | settings_of(messages)) else {}
        if messages[-1].get(PREFILL):
            fields |= {"continue_final_message": True, "add_generation_prompt": False}
        tools = [{"type": "function", "function": schema} for schema in schemas_of(messages)]
        return fields | ({"tools": tools} if tools else {})

    def _report_losses(self, written: Sequence[Sequence[Any]], prompts: Sequence[Prompt], tasks: Sequence[str]) -> None:
        """Warn of requests without an answer; raise UserError if many were sent and none has one."""
        if not (lost := [one for one in written if one[2] == LOST]):
            return
        first = f"The first, for {prompts[lost[0][0]].source or 'a message'}: {lost[0][1]}"
        if len(lost) == len(written) >= MIN_FAILED and len({prompts[one[0]].source for one in lost}) >= MIN_PROMPTS:
            for task in tasks:
                discard_units(task)  # a resumed run asks again
            raise UserError(f"{self.flag}: none of {len(lost)} requests got an answer. {first}.")
        warn_once(f"{self.flag}: {len(lost)} of {len(written)} requests got no answer. {first}")


def _key(request: Request) -> str:
    return digest([request[0], asdict(request[1]), request[2]])


def _ended(reply: Reply, stop: Sequence[str], *, is_started: bool) -> tuple[str, str]:
    """Return the text of a reply up to a stop string, which some servers ignore, and its finish reason."""
    if reply.lost:
        return ("", "length") if UNPARSED in reply.lost else (reply.lost, LOST)
    text = min([reply.text, *(reply.text.partition(one)[0] for one in stop)], key=len)
    text = reply.text if reply.message.get("tool_calls") else text
    reason = "stop" if text != reply.text else "length" if reply.cut_off else "eos"
    return text.rstrip() if is_started else text.strip(), reason


def as_openai(messages: Sequence[Message]) -> list[dict[str, Any]]:
    """Convert a conversation to OpenAI's form, in which the arguments of a call are JSON text.

    The endpoint's own calls go back as it sent them, with their IDs and its reasoning.
    """
    start = [assistant(messages[-1][PREFILL])] if messages[-1].get(PREFILL) else []
    messages = [*({key: value for key, value in one.items() if key not in (KEY, PREFILL)} for one in messages), *start]
    converted = structured(messages) if uses_tools(messages) else [*map(dict, messages)]
    renamed: dict[str, str] = {}
    for message in converted:
        own = json.loads(message.pop(AS_SENT, "{}"))
        calls: Sequence[Any] = message.get("tool_calls", ())
        if message["role"] == "tool":
            message.pop("name", None)
            message |= {"tool_call_id": renamed[key]} if (key := message.get("tool_call_id")) in renamed else {}
        for call in calls:
            given = call["function"]["arguments"]
            call["function"]["arguments"] = given if isinstance(given, str) else json.dumps(given, ensure_ascii=False)
        sent = own.pop("tool_calls", ())
        for call, original in zip(calls, sent, strict=False) if len(sent) == len(calls) else ():
            if isinstance(original, dict) and original.get("id"):
                renamed[call["id"]] = original["id"]
                call |= {key: original[key] for key in ("id", "extra_content") if key in original}  # Gemini's signature
        message |= own if calls else {}
    return converted
