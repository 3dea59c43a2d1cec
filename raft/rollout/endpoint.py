"""A model behind an OpenAI-compatible endpoint as a sampler."""

from __future__ import annotations

import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from random import Random
from typing import Any

from raft.core.config import require
from raft.core.terminal import warn_once
from raft.core.versions import Since
from raft.data.dialogues import PREFILL, Message, assistant
from raft.data.template_settings import KEY, parse_settings, settings_of
from raft.data.thoughts import with_thoughts
from raft.data.tool_calls import schemas_of, structured, uses_tools
from raft.rewards.batches import map_batches
from raft.rewards.http_client import UNPARSED, HttpClient, Refused, check_reachable
from raft.rewards.llm_judge import ChatEndpoint
from raft.rewards.protocol import token_of_environment
from raft.rewards.spec import KEY_VARIABLE, parse_specs
from raft.rollout.kinds import SamplerOptions
from raft.rollout.prompts import Prompt
from raft.rollout.samplers import Draw, TurnDraw, text_samples
from raft.rollout.samples import Sample
from raft.rollout.sampling import SamplingParams


class Endpoint:
    """A model at ``/chat/completions``. Each response is a request, since llama.cpp limits ``n`` to its slots."""

    template = None

    def __init__(self, text: str, flag: str, options: SamplerOptions) -> None:
        (spec,) = parse_specs([text], flag)
        require(spec.kind == "llm" and [*spec.options] == ["model"], f"{spec.flag}: expected llm:URL,model=NAME.")
        check_reachable(spec.target, spec.flag)
        self.identity, self.num_threads = spec.options["model"], options.remote.requests
        self.settings = parse_settings(options.loading.chat_template_kwargs or {}, f"--{KEY}")
        client = HttpClient(spec.target, options.remote, token=token_of_environment(KEY_VARIABLE), flag=spec.flag)
        self.chat = ChatEndpoint(client, self.identity)

    def sample(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Sample]:
        """See :class:`raft.rollout.samplers.Sampler`."""
        asked = [prompt.guided or prompt.messages for prompt in prompts for _ in range(k)]

        def ask(i: int) -> tuple[Any, ...]:
            key = draw.key(i) if isinstance(draw, TurnDraw) else [draw.seed, draw.iteration, draw.first_id + i]
            return i // k, *self._answer(asked[i], params, seed=Random(json.dumps(key)).getrandbits(31))

        if isinstance(draw, TurnDraw):
            with ThreadPoolExecutor(self.num_threads) as pool:
                written = [*pool.map(ask, range(len(asked)))]
        else:
            written = map_batches(
                f"endpoint/{draw.iteration}/{draw.first_id}" + (f"/{draw.attempt}" if draw.attempt else ""),
                [[i] for i in range(len(asked))],
                lambda unit: ask(unit[0]),
                key=lambda unit: [asked[unit[0]], asdict(params), draw.seed, self.identity],
                progress="asking",
                num_threads=self.num_threads,
            )
        samples = text_samples([one[:3] for one in written], prompts, draw, self.identity)
        for sample, (_, text, _, *thoughts) in zip(samples, written, strict=True):  # journals of format 3 have none
            sample.as_sampled = (
                with_thoughts(thoughts[0], text) if any(thoughts) and Since.ONE_READING.applies() else None
            )
        return samples

    def _answer(self, messages: Sequence[Message], params: SamplingParams, seed: int) -> tuple[str, str, str]:
        """Return the text of one response followed by its calls, its finish reason, and its reasoning."""
        # llama.cpp applies its own top_k, top_p and min_p unless they are sent.
        fields = {name: getattr(params, name) for name in ("temperature", "top_p", "top_k", "max_tokens")}
        fields |= {"min_p": 0.0, "seed": seed} | ({"stop": [*params.stop]} if params.stop else {})
        fields |= {KEY: settings} if (settings := self.settings | settings_of(messages)) else {}
        if messages[-1].get(PREFILL):
            fields |= {"continue_final_message": True, "add_generation_prompt": False}
        tools = [{"type": "function", "function": schema} for schema in schemas_of(messages)]
        try:
            text, reason, thoughts = self.chat.reply(as_openai(messages), fields, tools)
        except Refused as error:
            if UNPARSED not in str(error):
                raise
            warn_once(f"{self.identity}: the server cannot read some of its responses; they count as cut off")
            return "", "length", ""
        text = text.rstrip() if messages[-1].get(PREFILL) else text.strip()
        return text, "length" if reason in ("length", "content_filter") else "eos", thoughts


def as_openai(messages: Sequence[Message]) -> list[dict[str, Any]]:
    """Convert a conversation to OpenAI's form, in which the arguments of a call are JSON text."""
    start = [assistant(messages[-1][PREFILL])] if messages[-1].get(PREFILL) else []
    messages = [*({key: value for key, value in one.items() if key not in (KEY, PREFILL)} for one in messages), *start]
    if not uses_tools(messages):
        return [*map(dict, messages)]
    converted = structured(messages)
    for message in converted:
        if message["role"] == "tool":
            message.pop("name", None)
        for call in message.get("tool_calls", ()):
            given = call["function"]["arguments"]
            call["function"]["arguments"] = given if isinstance(given, str) else json.dumps(given, ensure_ascii=False)
    return converted
