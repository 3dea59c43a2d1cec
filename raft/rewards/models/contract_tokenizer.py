"""Tokenise dialogues for a reward model, formatted as its contract (``reward_model.json``) specifies."""

import json
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from functools import cached_property
from typing import Any

from raft.core.errors import UserError
from raft.data.chat.chat_renderer import BOS
from raft.data.chat.jinja_template import run_time
from raft.data.chat.templates import ConversationTemplate
from raft.data.messages import Message
from raft.rewards.models.contract import RewardContract

WHOLE = ("template", "before_pad")
"""The values of ``score_token`` for which the chat template renders the whole dialogue."""
HELLO: tuple[tuple[Message, ...], str] = (({"role": "user", "content": "Hello"},), "Hi")
"""The dialogue of a contract's ``rendered_example``."""


class ContractTokenizer:
    """Turns a prompt and a response into token IDs.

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
        self.template = ConversationTemplate(tokenizer, template, time=time, rendering=contract.details)  # type: ignore[arg-type]
        if contract.score_token in WHOLE and self.template.template != "chat":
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

    def _shown(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Return a prompt as the model sees it, with system messages dropped or merged as the contract says."""
        turns = [message for message in messages if message["role"] != "system"]
        if not 0 < len(turns) < len(messages) or self.system_messages == self.template.system_messages:
            return messages
        if self.system_messages == "merged":
            first_user = next((i for i, message in enumerate(turns) if message["role"] == "user"), 0)
            texts = [message["content"] for message in messages if message["role"] == "system" and message["content"]]
            turns[first_user] = turns[first_user] | {"content": "\n\n".join([*texts, turns[first_user]["content"]])}
        return [messages[0] | turns[0], *turns[1:]]  # the first message has the tools and the template's settings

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
        dialogues = [(self._shown(messages), response) for messages, response in dialogues]
        score_token, template = self.contract.score_token, self.template
        if self.is_pair:
            return self.tokenizer([self._texts(*dialogue) for dialogue in dialogues]).input_ids
        if self._adds_special_tokens or score_token in (*WHOLE, "pooled"):
            texts = [self.text(messages, response) for messages, response in dialogues]
            # A chat template writes BOS itself.
            rows = self.tokenizer(texts).input_ids if self._adds_special_tokens else template.texts.encode_all(texts)
            return [*map(_without_padding, rows)] if score_token == "before_pad" else rows
        prompts: dict[str, tuple[str, list[int]]] = {}
        prompt_parts = []
        for messages, _ in dialogues:
            key = json.dumps(messages)
            if key not in prompts:
                rendered = template.render_prompt(messages)
                prompts[key] = rendered, template.encode_rendered(rendered)
            prompt_parts.append(prompts[key])
        response_texts = [
            template.scored_text(*dialogue, text) for dialogue, (text, _) in zip(dialogues, prompt_parts, strict=True)
        ]
        response_parts = template.texts.continuations(
            [(text, tail) for (text, _), tail in zip(prompt_parts, response_texts, strict=True)]
        )
        rows = [[*prompt_ids, *tail] for (_, prompt_ids), (tail, _) in zip(prompt_parts, response_parts, strict=True)]
        return rows if score_token == "eos" else [row[:-1] for row in rows]

    def _texts(self, messages: Sequence[Message], response: str) -> str | tuple[str, str]:
        """Return (prompt, response) for a pair encoder, or by default only the response if the prompt is empty."""
        prompt = _lines(messages)
        return (prompt, response) if prompt or self.template.rendering.pairs_empty_prompts else response

    def truncate(self, tokens: list[int], messages: Sequence[Message], response: str) -> list[int]:
        """Truncate a dialogue's token IDs to ``max_length``; raise UserError if nothing of the response remains."""
        limit = self.contract.max_length
        if len(tokens) <= limit:
            return tokens
        messages = self._shown(messages)
        if self.is_pair and self.contract.truncation_side == "longest":
            return self.tokenizer([self._texts(messages, response)], truncation=True, max_length=limit).input_ids[0]
        from_left = self.contract.truncation_side == "left"
        if not from_left and (length := self.prompt_length(messages)) >= limit:
            raise UserError(
                f"a prompt has {length} tokens, but the reward model scores only the first {limit} of prompt and "
                f"response, so the response to {messages[-1]['content'][:60]!r} would be cut off. Use shorter prompts "
                "or a reward model with a longer context."
            )
        if self.is_pair and isinstance(self._texts(messages, response), str):
            return self.tokenizer(response, truncation=True, max_length=limit).input_ids
        if self.is_pair:
            prompt, num_special = _lines(messages), self.tokenizer.num_special_tokens_to_add(pair=True)
            cuts_prompt_only = from_left and len(tokens) - limit < self.prompt_length(messages) - num_special
            if from_left and not cuts_prompt_only:  # the entire prompt is cut off
                prompt = ""
            truncation = "only_first" if cuts_prompt_only else "only_second"
            return self.tokenizer(prompt, response, truncation=truncation, max_length=limit).input_ids
        if self._adds_special_tokens:  # let the tokenizer truncate, so that the special tokens survive
            return self.tokenizer(self.text(messages, response), truncation=True, max_length=limit).input_ids
        return tokens[-limit:] if from_left else tokens[:limit]

    def prompt_length(self, messages: Sequence[Message]) -> int:
        """Count the tokens of a prompt, and the special tokens that the tokenizer adds to every text."""
        messages = self._shown(messages)
        if self.is_pair:
            num_special = self.tokenizer.num_special_tokens_to_add(pair=True)
            return num_special + len(self.tokenizer(_lines(messages), add_special_tokens=False).input_ids)
        if self._adds_special_tokens:
            return len(self.tokenizer(self.template.texts.restore(self.template.render_prompt(messages))).input_ids)
        return len(self.template.encode_prompt(messages))

    def loses_prompt(self, tokens: Sequence[int], messages: Sequence[Message]) -> bool:
        """Whether truncation on the left removes the entire prompt and part of the response."""
        num_special = self.tokenizer.num_special_tokens_to_add(pair=self.is_pair) if self._adds_special_tokens else 0
        return len(tokens) - self.contract.max_length > self.prompt_length(messages) - num_special

    def text(self, messages: Sequence[Message], response: str) -> str:
        """Render the text to tokenise. Control tokens spelled in messages are escaped, except for encoders."""
        template, score_token, messages = self.template, self.contract.score_token, self._shown(messages)
        if self.is_pair:
            return f"{_lines(messages)}{self.tokenizer.sep_token or ''}{response}"
        if score_token in WHOLE or (score_token == "pooled" and template.template == "chat"):
            return template.render_whole([*messages, {"role": "assistant", "content": response}])
        closing = template.eos if score_token == "eos" else ""
        text = template.render_prompt(messages)
        text += template.scored_text(messages, response, text, end=closing)
        return template.texts.restore(text) if self._adds_special_tokens else text


def _without_padding(tokens: list[int]) -> list[int]:
    """Remove the pad tokens with which a template ends, as transformers skips them."""
    return tokens[: next((i for i in range(len(tokens), 0, -1) if tokens[i - 1] != tokens[-1]), 1)]


def _lines(messages: Sequence[Message]) -> str:
    """Join the messages of a prompt, one per line."""
    return "\n".join(message["content"] for message in messages)


def with_rendering(contract: RewardContract, tokenizer: Any) -> RewardContract:
    """Return the contract with a record of how its template renders dialogues, to save with a trained model."""
    reader = ContractTokenizer(tokenizer, contract)
    template = reader.template
    text = tokenizer.get_chat_template() if template.template == "chat" else None
    return replace(
        contract,
        template="pair" if reader.is_pair else template.template,
        chat_template=text,
        time=(contract.time or run_time().isoformat()) if "strftime_now" in (text or "") else None,
        system_message=reader.system_messages,
        default_system_prompt=template.default_system_prompt,
        rendered_example=reader.text(*HELLO),
    )


# ----------------------------------------------------------------------------------------------------------------------
# Restore BOS for a reward model whose tokenizer adds it but whose chat template does not.

ADDED_BOS = BOS + "{# which the tokenizer adds +#}"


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
