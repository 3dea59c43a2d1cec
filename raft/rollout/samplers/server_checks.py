"""Check that an inference server renders prompts, samples and returns tool calls as the model did in training.

A *finding* is a message that describes one difference to the user. It refers to the server as "it". *Trained* values
come from the model as the toolkit runs it, and *served* values come from the server. There are four checks:

* :func:`decoding_finding`: the server's default sampling settings.
* :class:`PromptCheck`: its chat template, tokenizer and context length.
* :func:`parsing_finding`: whether it returns tool calls as ``tool_calls``.
* :func:`order_finding`: whether it drops arguments of tool calls.
"""

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from typing import Any, NamedTuple

from raft.core import text_files
from raft.core.errors import UserError
from raft.data.chat.jinja_template import SETTINGS_KEY
from raft.data.chat.sampled_responses import called_in_text
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tokenizing import common_start
from raft.data.chat.tool_calls import UNREADABLE, Call, schemas_of
from raft.data.chat.tool_formats import with_served_order
from raft.data.messages import Message
from raft.models.endpoints.chat import NEUTRAL
from raft.models.serving import WITHOUT_BOS
from raft.rollout.generation import SamplingParams
from raft.rollout.samplers.endpoint import Endpoint
from raft.rollout.samples import Sample

_PROBE_TOKENS = 32  # the length of the responses that reveal a server's sampling settings
_QUOTED_CHARACTERS = 60  # of each text, from their first difference
_NUM_COMPARED_TEXTS = 3
_NUM_CALLS_REQUESTED = 4
_CONTEXT_STEP = 256  # the contexts of servers are multiples of this
Show = Callable[[Endpoint, ConversationTemplate, Sequence[Message]], str | None]
"""Asks a server for its rendered prompt of a conversation, as :func:`served_prompt` does."""


def decoding_finding(
    endpoint: Endpoint, prompts: Sequence[Sequence[Message]], params: SamplingParams, *, has_flags: bool
) -> str | None:
    """Return a finding if, for the same seed, the server's default settings give other responses than ``params``.

    Args:
        has_flags: whether the command has flags, such as ``--temperature``, for the settings that clients send.
    """
    # ``endpoint`` omits the fields in ``endpoint.unsent``, such as top_k, so the server's defaults apply to them.
    # ``explicit`` is a copy that sends the run's values instead. NEUTRAL turns off the settings that a run lacks.
    run_settings = NEUTRAL | {"temperature": params.temperature, "top_p": params.top_p, "top_k": params.top_k}
    left_to_server = endpoint.unsent - {*endpoint.chat.extra_body}
    run_values = {name: value for name, value in run_settings.items() if name in left_to_server}
    explicit = copy(endpoint)
    explicit.unsent = endpoint.unsent - {*run_values}
    short_params = replace(params, max_tokens=min(params.max_tokens, _PROBE_TOKENS))

    def answer(client: Endpoint, seed: int) -> tuple[str, str] | None:
        reply = client.ask(prompts[seed], short_params, seed)  # a prompt's index serves as its seed
        return None if reply.lost else (reply.thoughts, reply.text)

    def answers_differ(seed: int) -> bool:
        with_settings, by_default = answer(explicit, seed), answer(endpoint, seed)
        if not with_settings or not by_default or with_settings == by_default:
            return False
        # The repetition rules out a server that ignores the seed.
        return answer(explicit, seed) == with_settings and answer(endpoint, seed) == by_default

    if not any(map(answers_differ, range(len(prompts)))):
        return None
    values = ", ".join(f"{name} {value:g}" for name, value in sorted(run_values.items(), reverse=True))
    issue = f"its default decoding differs from the run's ({values}). Serve it as the model's card says"
    if not has_flags:
        return f"{issue}, or let your clients send these values."
    return f"{issue}. If your clients send their own values, pass them here as --temperature, --top_p or --top_k."


def served_prompt(endpoint: Endpoint, template: ConversationTemplate, messages: Sequence[Message]) -> str | None:
    """Ask a server for its rendered prompt of a conversation; None if the server cannot show it."""
    chat_client = endpoint.chat.client
    request = endpoint.chat.with_extra_body(endpoint.request_for(messages) | {"model": endpoint.identity})
    # The routes lie outside /v1, so they need a client for the server's root. It makes no retries.
    root = chat_client.address._replace(path=chat_client.address.path.removesuffix("/v1")).geturl()
    client = type(chat_client)(
        root, replace(chat_client.settings, retries=0), token=chat_client.token, flag=chat_client.flag
    )
    # Try each server's way: the path, more fields for the request, and how to read the prompt from the reply.
    routes: Sequence[tuple[str, dict[str, Any], Callable[[Any], Any]]] = (
        ("/apply-template", {}, lambda body: body["prompt"]),  # llama.cpp
        ("/tokenize", {}, lambda body: template.tokenizer.decode(body["tokens"])),  # vLLM
        (  # Ollama
            f"{chat_client.address.path.removeprefix(client.address.path)}/chat/completions",
            {"_debug_render_only": True, "max_tokens": 1},
            lambda body: body["_debug_info"]["rendered_template"],
        ),
    )
    for path, extra_fields, extract in routes:
        with suppress(UserError, LookupError, TypeError, ValueError, OverflowError):
            reply = client.request("POST", path, json.dumps(request | extra_fields).encode())
            text = extract(text_files.parse_json(reply, ""))
            if text and isinstance(text, str):
                return text
    return None


class _CheckedPrompt(NamedTuple):
    """The messages of a prompt as a client sends them and as training rendered them, and its tokens in training."""

    sent: Sequence[Message]
    in_training: Sequence[Message]
    tokens: list[int]


class PromptCheck:
    """A comparison of the prompts that a server renders with the prompts of training.

    It compares token counts for all prompts, and the text of the shortest prompts, which no server truncates.

    Args:
        prompts: for each prompt, the messages that a client sends, and the messages that training has rendered.
    """

    def __init__(
        self, template: ConversationTemplate, prompts: Sequence[tuple[Sequence[Message], Sequence[Message]]], show: Show
    ) -> None:
        self._template, self._show = template, show
        self._shows_prompts, self._text_finding = False, ""
        encoded = (_CheckedPrompt(sent, trained, template.encode_prompt(trained)) for sent, trained in prompts)
        self._prompts = sorted(encoded, key=lambda prompt: len(prompt.tokens))

    def compare_texts(self, endpoint: Endpoint) -> None:
        """Compare the text of the shortest prompts, and remember the first difference for :meth:`findings`."""
        for prompt in self._prompts[:_NUM_COMPARED_TEXTS]:
            served = self._show(endpoint, self._template, prompt.sent)
            correct_texts = self._correct_texts(prompt.in_training, prompt.tokens)
            if served is None:
                continue
            self._shows_prompts = True
            if served not in correct_texts:
                remedy = self._thinking_remedy(endpoint, prompt.sent, correct_texts)
                self._text_finding = _template_finding(served, correct_texts) + remedy
                return

    def _correct_texts(self, messages: Sequence[Message], tokens: list[int]) -> list[str]:
        """List the texts that a correctly configured server may show for a prompt.

        Decoded tokens can differ from the rendered text: SentencePiece adds a space after each special token, and
        Phi-3's special tokens strip the following newline. A server may also add the BOS after it has shown the text.
        """
        template, bos = self._template, self._template.tokenizer.bos_token or ""
        texts = template.tokenizer.decode(tokens), template.texts.restore(template.render_prompt(messages))
        return [form for text in texts for form in (text, text.removeprefix(bos), bos + text)]

    def findings(self, endpoint: Endpoint) -> Iterator[str]:
        """Yield a finding for each difference. Call :meth:`compare_texts` first.

        Prompts that the endpoint has already counted are not sent again.
        """
        counts = [Count(len(prompt.tokens), endpoint.num_prompt_tokens_of(prompt.sent)) for prompt in self._prompts]
        # A served count is -1 if the server refused the prompt, and 0 if its reply had no count.
        refused_lengths = [count.trained for count in counts if count.served < 0]
        answered_lengths = [count.trained for count in counts if count.served >= 0]
        if refused_lengths and answered_lengths and min(refused_lengths) > max(answered_lengths):
            yield (
                f"it refuses the {len(refused_lengths)} longest of {len(counts)} prompts, from {min(refused_lengths)} "
                f"tokens. Give it a context of {max(refused_lengths)} tokens plus a response, in llama-server with "
                "--ctx-size."
            )
        if self._text_finding:
            yield self._text_finding
        if not self._has_stable_counts(endpoint, counts):
            yield "its counts of tokens change between equal requests, so a cut prompt or a BOS would not be noticed."
            return
        counts = [count for count in counts if count.served > 0]
        if not (counts or self._shows_prompts):
            yield "its chat template could not be checked: it neither shows prompts nor counts tokens."
        has_bos = any(prompt.tokens[:1] == [self._template.tokenizer.bos_token_id] for prompt in self._prompts)
        is_same_text = (not self._text_finding) if self._shows_prompts else None
        yield from count_findings(counts, has_bos=has_bos, is_same_text=is_same_text)

    def _has_stable_counts(self, endpoint: Endpoint, counts: Sequence[Count]) -> bool:
        """Whether the server's token counts are stable. Some omit cached tokens, as a repeated request shows."""
        for prompt, count in zip(self._prompts, counts, strict=True):
            if 0 < count.served < count.trained:  # test only the first count that is too low
                again = (endpoint.ask(prompt.sent, SamplingParams(temperature=0, max_tokens=1)) for _ in range(2))
                return all(reply.num_prompt_tokens == count.served for reply in again)
        return True

    def _thinking_remedy(self, endpoint: Endpoint, messages: Sequence[Message], correct_texts: Sequence[str]) -> str:
        """Return advice if turning thinking off makes the server render one of the ``correct_texts``; else ""."""
        no_thinking = copy(endpoint)
        no_thinking.unsent = endpoint.unsent - {SETTINGS_KEY}
        no_thinking.settings = endpoint.settings | {"enable_thinking": False}
        if self._show(no_thinking, self._template, messages) not in correct_texts:
            return ""
        return (
            " The server turns thinking on. Start llama-server with --reasoning off, or let your clients send "
            f'{SETTINGS_KEY} {{"enable_thinking": false}}.'
        )


def _template_finding(served: str, correct_texts: Sequence[str]) -> str:
    """Quote the place where the server's prompt departs from the most similar correct text."""
    num_equal = {text: len(common_start([served, text])) for text in correct_texts}
    closest = max(correct_texts, key=lambda text: num_equal[text])
    start = max(0, num_equal[closest] - 10)  # quote some equal text too
    quoted = slice(start, start + _QUOTED_CHARACTERS)
    return (
        f"its chat template differs from training. From character {start} of a prompt, the server writes "
        f"{served[quoted]!r}, where training had {closest[quoted]!r}."
    )


class Count(NamedTuple):
    """The token count of one prompt in training (``trained``) and on the server (``served``)."""

    trained: int
    served: int

    @property
    def surplus(self) -> int:
        """The tokens that the server has added, such as 1 for a BOS; negative if it counts fewer than training."""
        return self.served - self.trained


def split_off_cut(counts: Sequence[Count]) -> tuple[list[Count], list[Count]]:
    """Return the counts of the complete prompts and of the prompts that the server truncates, each sorted by length.

    A different template shifts all counts equally, and a different tokenizer can change any count. Truncation changes
    only the counts of the longest prompts.
    """
    counts = sorted(counts)
    if not counts:
        return [], []
    shortest, longest = counts[0], counts[-1]
    max_served = max(count.served for count in counts)

    # Even the shortest prompt may be truncated. Then every prompt gets the same count, which is too low.
    if shortest.surplus < 0 and all(count.served == max_served for count in counts):
        if shortest.trained < longest.trained:  # trained 600 and 700, served 500 and 500
            return [], counts
        if max_served % _CONTEXT_STEP == 0:  # trained 600, served 512, which looks like a context length
            return [], counts

    # Otherwise the shortest prompt shows the surplus of a complete prompt. Later prompts with another surplus are
    # truncated if none of them could fit: trained 100, 600 and 700, served 101, 512 and 512.
    num_complete = next((i for i, count in enumerate(counts) if count.surplus != shortest.surplus), len(counts))
    complete, suspects = counts[:num_complete], counts[num_complete:]
    if all(count.trained + shortest.surplus > max_served for count in suspects):
        return complete, suspects
    return counts, []  # the surpluses differ for another reason than truncation


def count_findings(counts: Sequence[Count], *, has_bos: bool, is_same_text: bool | None) -> Iterator[str]:
    """Yield a finding for each cause of differing token counts.

    Args:
        has_bos: whether the prompts of training start with a BOS.
        is_same_text: whether the server's rendered text equals that of training; None if the server shows no text.
    """
    complete, truncated = split_off_cut(counts)
    if truncated:
        longest = truncated[-1]
        yield (
            f"it cuts {len(truncated)} of {len(counts)} prompts: it counts {longest.served} tokens in one that had "
            f"{longest.trained}. Give it a context of {longest.trained} tokens plus a response, in Ollama with num_ctx."
        )
    differing = [count for count in complete if count.surplus]
    if not differing or is_same_text is False:  # a different text has its own finding, and explains the counts
        return
    example = f"it counts {differing[0].served} tokens in a prompt that had {differing[0].trained}"
    surpluses = {count.surplus for count in complete}
    if surpluses == {1} and has_bos:
        yield f"it seems to add a second BOS to every prompt: {example}."
    elif surpluses == {1}:
        yield f"it seems to add a BOS to every prompt: {example}. Start llama-server with {WITHOUT_BOS}."
    elif surpluses == {-1} and has_bos:
        yield f"it seems to omit the BOS of every prompt: {example}."
    else:
        if is_same_text:
            cause = "its tokenizer"
        elif len(surpluses) == 1:  # a template shifts all counts equally
            cause = "its chat template"
        else:
            cause = "its chat template or its tokenizer"
        yield f"{cause} differs from training in {len(differing)} of {len(complete)} prompts: {example}."


def parsing_finding(
    endpoint: Endpoint, prompts: Sequence[Sequence[Message]], trained: Sequence[Sample], params: SamplingParams
) -> str | None:
    """Return a finding if replies lack ``tool_calls``. Scores alone would show malformed calls, but not the cause.

    Args:
        prompts: the messages to send, one conversation for each sample in ``trained``.
        trained: the responses of the model as the toolkit runs it. They show which prompts should lead to a call.
    """
    expecting_calls = [messages for messages, sample in zip(prompts, trained, strict=True) if _first_calls(sample)]
    asked = expecting_calls[:_NUM_CALLS_REQUESTED]
    replies = [(messages, endpoint.ask(messages, params)) for messages in asked]
    replies = [(messages, reply) for messages, reply in replies if not (reply.lost or reply.cut_off)]
    if not replies or any(reply.calls for _, reply in replies):
        return None
    problem = f"none of {len(replies)} replies has tool_calls, where the trained model called a tool."
    if any(called_in_text(reply.text, schemas_of(messages)) for messages, reply in replies):
        return f"{problem} The server returns calls as text. Start it as the model's card says."
    return f"{problem} The first is {replies[0][1].text[:60]!r}."


def order_finding(trained: Sequence[Sample], served: Sequence[Sample]) -> str | None:
    """Return a finding if replies lose arguments because the model writes them in an order that llama.cpp forbids."""
    losses = [_argument_lost_to_order(expected, actual) for expected, actual in zip(trained, served, strict=True)]
    losses = [loss for loss in losses if loss]
    if not losses:
        return None
    return (
        f"{len(losses)} of {len(served)} replies lack an argument that the trained model wrote, such as {losses[0]}. "
        "llama-server allows only one order: required arguments first, then the others as in the schema. List them "
        "in the order that the model writes, with the required ones first, and train again."
    )


def _argument_lost_to_order(trained: Sample, served: Sample) -> str | None:
    """Name an argument that the served call lacks, if the trained call is out of llama.cpp's order; else None.

    If the schema lists city before unit, and the model writes unit first, the result may be "city of get_weather".
    """
    schemas = schemas_of(trained.prompt.messages)
    for expected, actual in zip(_first_calls(trained), _first_calls(served), strict=False):
        is_in_order = [*with_served_order(expected, schemas).arguments] == [*expected.arguments]
        missing = [key for key in expected.arguments if key not in actual.arguments]
        if expected.name == actual.name and missing and not is_in_order:
            return f"{missing[0]} of {expected.name}"
    return None


def _first_calls(sample: Sample) -> list[Call]:
    """List the well-formed calls of the first turn. Later turns depend on results, and so cannot be compared."""
    calls = sample.turns[0].calls if sample.turns else ()
    return [call for call in calls if call.name != UNREADABLE and isinstance(call.arguments, dict)]
