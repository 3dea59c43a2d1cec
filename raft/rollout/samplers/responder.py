"""Answer one conversation at a time, as ``raft chat`` does, with a loaded model or any other sampler."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, replace
from typing import Any

from raft.core.errors import UserError
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.thoughts import Reading
from raft.data.messages import Message
from raft.models.config_json import max_context_length
from raft.rollout.answering_config import AnswerConfig, LoadingConfig
from raft.rollout.decoding.native_backend import NativeBackend
from raft.rollout.discards import has_malformed_call
from raft.rollout.generation import SamplingParams
from raft.rollout.length_limits import REMOTE_CONTEXT, needing_more_room
from raft.rollout.prompts import Prompt, prompt_tail
from raft.rollout.samplers.interface import Sampler, TurnDraw, as_sampler
from raft.rollout.samplers.model_sampler import LiveModel, ModelSampler, ReadyBackend, rest_of
from raft.rollout.samplers.saved_model import Source, load_model, load_template, refuse_unknown_tokens
from raft.rollout.samples import Sample


def sampling_of(config: AnswerConfig) -> SamplingParams:
    """Convert the flags to the sampler's parameters."""
    return SamplingParams(
        temperature=config.temperature,
        top_p=config.top_p,
        top_k=config.top_k,
        max_tokens=config.max_new_tokens,
        stop=tuple(config.stop),
    )


@dataclass
class Answer:
    """The answer to one message.

    Attributes:
        tokens: the token IDs as sampled, EOS included.
        turns: the messages to add to the conversation if there were tool calls; empty for a plain answer.
        reading: the text, split into thoughts and final answer.
    """

    text: str
    tokens: list[int]
    finish_reason: str
    turns: Sequence[Message] = ()
    reading: Reading | None = None


class Responder:
    """Answers conversations with its ``sampler``.

    Args:
        name: the model's name in output.
        model: a causal language model in eval mode, or a sampler if ``template`` is None.
        template: encodes conversations.
    """

    def __init__(self, name: str, model: Any, template: ConversationTemplate | None = None) -> None:
        self.name, self.model, self.template = name, model, template
        self.sampler: Sampler
        # ``equip`` adds the schemas of tools to the messages, if a caller sets it. ``tuple`` changes no message.
        self.equip: Callable[[Sequence[Message]], Sequence[Message]] = tuple
        self.streams = True  # a caller turns this off if the answer's tool calls must be parsed before they are shown
        self._started = ExitStack()  # keeps the backend running for good, so that all answers share its packed weights
        if template:
            context = max_context_length(model.config)
            running = ReadyBackend(NativeBackend(template.tokenizer), batch_size=1)
            self.sampler = ModelSampler(template, LiveModel(running, lambda: nullcontext(model), context))
            self._started.enter_context(self.sampler.running(width=context, num_samples=1))
        else:
            self.sampler = as_sampler(model)

    @property
    def reads_system(self) -> bool:
        """Whether the chat template includes system messages; some ignore them."""
        return not self.template or self.template.system_messages != "dropped"

    def answer(
        self,
        messages: Sequence[Message],
        sampling: SamplingParams,
        seed: Sequence[int],
        on_text: Callable[[str], None] = lambda piece: None,
        *,
        may_exceed_limit: bool = False,
    ) -> Answer:
        """Answer a conversation that ends with a user message.

        Args:
            seed: the same seed gives the same answer.
            on_text: called with the answer piece by piece.
            may_exceed_limit: whether an answer with thoughts may continue beyond ``sampling.max_tokens``.

        Raises:
            UserError: if the last message alone exceeds the model's context, or the template rejects it.
        """
        prompt = self._prompt(self.equip(messages), sampling)
        shown = list[str]()  # the pieces that the sampler has streamed

        def show(piece: str) -> None:
            shown.append(piece)
            on_text(piece)

        draw = TurnDraw(keys=[seed], on_text=show if self.streams else None)
        samples = self.sampler.next_turn([prompt], sampling, draw)
        sample = next(iter(samples), None)
        if sample is None:
            raise UserError(f"{self.name} has no answer to this message.")
        if may_exceed_limit and not sample.episode:
            sample = self._with_more_room(sample, sampling, draw, shown)
        if rest := rest_of(sample.text, "".join(shown)):
            on_text(rest)
        involves_tools = sample.episode or sample.called  # an episode with tools, or a response with a tool call
        turns = [turn.as_message() for turn in sample.turns] if involves_tools else ()
        # Keep a broken turn as plain text. As a tool call, it could make the template reject the rest of the chat.
        if sample.aborted or has_malformed_call(sample):
            turns = [{"role": "assistant", "content": sample.response}]
        return Answer(sample.text, sample.response_tokens, sample.finish_reason, turns, sample.reading)

    def _with_more_room(self, sample: Sample, sampling: SamplingParams, draw: TurnDraw, shown: Sequence[str]) -> Sample:
        """Double the limit while the answer needs more room. A model continues it, and an endpoint starts again."""
        if not (self.template or self.sampler.may_ask_again):
            return sample
        room = self.sampler.context - len(sample.prompt.context) if self.template else REMOTE_CONTEXT
        pieces = list[str]()  # of one round, whose stream starts with the whole answer so far

        def show_new(piece: str) -> None:
            pieces.append(piece)
            if draw.on_text and (rest := rest_of("".join(pieces), "".join(shown))):
                draw.on_text(rest)

        while sampling.max_tokens < room and needing_more_room([sample]):
            sampling = replace(sampling, max_tokens=min(2 * sampling.max_tokens, room))
            pieces.clear()
            keys, beginning = [[*draw.keys[0], sampling.max_tokens]], tuple(sample.response_tokens)
            next_draw = TurnDraw(keys=keys, on_text=show_new, beginnings=(beginning,))
            longer = self.sampler.next_turn([sample.prompt], sampling, next_draw)
            if not longer:  # the server has refused the limit
                break
            (sample,) = longer
        return sample

    def _prompt(self, messages: Sequence[Message], sampling: SamplingParams) -> Prompt:
        """Encode a conversation. A model drops the oldest turns if its context is too short."""
        if not self.template:
            # No model is loaded here. The sampler's own template encodes the prompt, if the sampler has one.
            return Prompt(prompt_id="", messages=tuple(messages), tokens=[], extra={}).encoded(self.sampler.template)
        tokens = fit(messages, self.template, max_context_length(self.model.config), sampling.max_tokens)
        num_ids = len(self.model.get_input_embeddings().weight)
        refuse_unknown_tokens([tokens], num_ids, name=self.name, where="the message")
        tail = prompt_tail(self.template, messages)  # the template's text after the last message
        return Prompt(prompt_id="", messages=tuple(messages), tokens=tokens, extra={}, tail=tail)


def fit(messages: Sequence[Message], template: ConversationTemplate, context: int, max_new_tokens: int) -> list[int]:
    """Encode a conversation; drop its oldest turns, but never the system message, until it fits the context.

    Args:
        context: the model's context length in tokens.
        max_new_tokens: tokens of the context to reserve for the answer.

    Raises:
        UserError: if the last message alone does not fit, or the template rejects the conversation.
    """
    num_system = 1 if messages and messages[0]["role"] == "system" else 0
    system, turns = list(messages[:num_system]), list(messages[num_system:])
    while True:
        tokens = template.encode_prompt([*system, *turns])
        if len(tokens) + max_new_tokens <= context:
            return tokens
        if len(turns) == 1:
            raise UserError(
                f"the message has {len(tokens)} tokens with its template, but the model's context is {context}, and "
                f"--max_new_tokens reserves {max_new_tokens} of them. Shorten the message or lower --max_new_tokens."
            )
        # Drop the turns before the next user message, or else all but the last turn.
        later_user_turns = (i for i in range(1, len(turns)) if turns[i]["role"] == "user")
        turns = turns[next(later_user_turns, len(turns) - 1) :]


def load_responder(source: Source, loading: LoadingConfig) -> Responder:
    """Load a model with its template."""
    return Responder(source.name, load_model(source, loading), load_template(source, loading))
