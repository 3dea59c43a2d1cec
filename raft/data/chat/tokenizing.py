"""Tokenise text with two guarantees that plain tokenisation lacks.

1. *Control tokens*, such as ``<|im_end|>``, come only from the template. A message that spells one is text, so neither
   user nor policy can end a turn or open another one. Contents are *protected* before a template renders them: each
   control token in them is replaced by a *mark*, two reserved characters that no text contains. The mark is later
   encoded as the token's spelling, in ordinary tokens.
2. A conversation has the tokens of its full text, and each prompt in it is a prefix of them. Tokenising prompt and
   answer separately would give SentencePiece models a lone "▁" before every answer; tokenising the full text can merge
   the prompt's end with the answer, which never happens in sampling. :meth:`TextEncoder.continuations` uses the tokens
   of the full text. Only where those would change the prompt's tokens does it tokenise the answer separately.
"""

import json
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Any

from raft.core.errors import UserError, brief
from raft.core.internals.of_transformers import token_ids
from raft.data.chat.thoughts import END_THINK, THINK
from raft.data.tokens.prefix_tree import common_prefix_length

# A mark is U+FDD0, which Unicode reserves for internal use, and a private-use character that numbers the token.
# There are two kinds of marks, each numbered in its own private-use plane of Unicode.
MARK = "\ufdd0"
CONTENT_PLANE = 0x100000  # the first number for control tokens that a content spells
TEMPLATE_PLANE = 0xF0000  # the first number for control tokens that the template writes


@dataclass(frozen=True)
class Rendering:
    """Options for turning a conversation into tokens. A reward model must get the options that it was trained with.

    All models use the defaults, except for a reward model whose *contract* overrides them. The contract
    (``RewardContract``) is the saved description of how that model's inputs were built.

    Attributes:
        has_leads: an answer follows the text that the chat template writes before it, such as a channel.
        anchors: texts that can be put before a separately encoded text, so that SentencePiece adds no space to it.
        checks_tokenizer: the loaded tokenizer is corrected if it deviates from its tokenizer.json.
        has_own_thoughts: ``<think>`` tags in data are rewritten in the model's own markup, such as ``[THINK]``.
        raw_space: stands between the last word of a raw prompt and the first word of its response.
        pairs_empty_prompts: an encoder reads a text without a prompt as a pair, whose first text is empty.
        has_call_tokens: an answer's text keeps the tokens that mark calls, and a call's turn ends where sampling stops.
        serves_calls: tools and calls are written as servers write them. Otherwise a schema keeps all its fields, and a
            template without tools gets tags such as ``<calc>``.
        has_json_values: a call has ``null`` and JSON where its template would print Python's spelling.
    """

    has_leads: bool = True
    anchors: tuple[str, ...] = ("\n", "\x00")
    checks_tokenizer: bool = True
    has_own_thoughts: bool = True
    raw_space: str = " "
    pairs_empty_prompts: bool = False
    has_call_tokens: bool = True
    serves_calls: bool = True
    has_json_values: bool = True

    @classmethod
    def of(cls, changes: object) -> Rendering:
        """Apply the ``rendering`` of a contract to the defaults. Raises UserError if it is invalid."""
        defaults = {option.name: option.default for option in fields(cls)}
        if not isinstance(changes, Mapping) or changes.keys() - defaults.keys():
            raise UserError(f"rendering: got {brief(changes)}, expected an object with some of {', '.join(defaults)}.")
        values: dict[str, Any] = {
            name: tuple(value) if isinstance(value, list) else value for name, value in changes.items()
        }
        for name, value in values.items():
            has_texts = not isinstance(value, tuple) or all(isinstance(item, str) for item in value)
            if type(value) is not type(defaults[name]) or not has_texts:
                raise UserError(f"rendering.{name}: got {brief(value)}, expected a value like {brief(defaults[name])}.")
        return cls(**values)


DEFAULT_RENDERING = Rendering()


class TextEncoder:
    """Converts text to token IDs for one tokenizer.

    Args:
        tokenizer: a transformers tokenizer.
        chat_template: its source, if one is used. Added tokens in it are control tokens even if the tokenizer does not
            mark them as special, such as ``<｜User｜>`` of DeepSeek.
        anchors: see ``Rendering``.
    """

    def __init__(self, tokenizer: Any, chat_template: str = "", *, anchors: Sequence[str] = Rendering.anchors) -> None:
        self.tokenizer = tokenizer
        self._chat_template = chat_template
        self._anchors = anchors

    @cached_property
    def control_tokens(self) -> list[str]:
        """Tokens that start or end turns, longest first. ``<think>`` is excluded, since messages contain reasoning."""
        added = self.tokenizer.added_tokens_decoder.values()
        contents = {
            token.content
            for token in added
            if token.special or (token.content in self._chat_template and not token.content.isspace())
        }
        return sorted(contents - {THINK, END_THINK}, key=lambda text: (-len(text), text))

    @cached_property
    def _control_pattern(self) -> re.Pattern[str]:
        return re.compile(any_of(self.control_tokens))

    def protect(self, content: str, keep: Collection[str] = ()) -> str:
        """Replace each control token in ``content`` by a mark, except those in ``keep``. Idempotent."""
        return self._control_pattern.sub(
            lambda match: match[0] if match[0] in keep else self._mark(match[0], CONTENT_PLANE), content
        )

    def restore(self, text: str) -> str:
        """Invert :meth:`protect`."""
        return self._mark_pattern(CONTENT_PLANE).sub(
            lambda match: self.control_tokens[ord(match[1]) - CONTENT_PLANE], text
        )

    def spells_control_tokens(self, content: str) -> bool:
        """Whether a content contains the text of a control token."""
        return self._control_pattern.search(content) is not None

    def _mark(self, token: str, plane: int) -> str:
        return MARK + chr(plane + self.control_tokens.index(token))

    def _mark_pattern(self, plane: int) -> re.Pattern[str]:
        last = plane + len(self.control_tokens) - 1
        return re.compile(f"{MARK}([{chr(plane)}-{chr(last)}])" if self.control_tokens else "(?!)")

    def encode(self, text: str) -> list[int]:
        """Encode rendered text; protected control tokens are encoded as text."""
        return self.encode_all([text])[0]

    def encode_all(self, texts: Sequence[str]) -> list[list[int]]:
        """Encode several texts in one call of the tokenizer."""
        if not texts:
            return []
        encoded = token_ids(self.tokenizer, list(texts))
        return [
            self._encode_marked(text) if MARK in text else tokens for text, tokens in zip(texts, encoded, strict=True)
        ]

    def _encode_marked(self, text: str) -> list[int]:
        """Encode a text that has protected control tokens, so that those become ordinary tokens.

        ``_marked_tokenizer`` knows control tokens only as marks. So the two kinds of control tokens swap their forms::

            from the template:  <|im_end|>  ->  mark        ->  the control token
            from a content:     mark        ->  <|im_end|>  ->  ordinary tokens
        """
        # A content must not forge one of the template's marks.
        text = self._mark_pattern(TEMPLATE_PLANE).sub("\N{REPLACEMENT CHARACTER}", text)
        text = self._control_pattern.sub(lambda match: self._mark(match[0], TEMPLATE_PLANE), text)
        text = self.restore(text)
        if self._marked_tokenizer is None:
            return self._encode_pieces(text)
        return self._marked_tokenizer.encode(text, add_special_tokens=False).ids

    @cached_property
    def _marked_tokenizer(self) -> Any | None:
        """A copy of the fast tokenizer in which control tokens are renamed to marks; None without a fast backend.

        The copy encodes the normal spelling of a control token as ordinary text.
        """
        from tokenizers import Tokenizer

        if not hasattr(self.tokenizer, "backend_tokenizer"):
            return None
        state = json.loads(self.tokenizer.backend_tokenizer.to_str())
        names = {token: self._mark(token, TEMPLATE_PLANE) for token in self.control_tokens}
        for token in state["added_tokens"]:
            token["content"] = names.get(token["content"], token["content"])
        model = state["model"]
        if isinstance(model["vocab"], dict):
            model["vocab"] = {names.get(piece, piece): token for piece, token in model["vocab"].items()}
        else:  # Unigram would find control tokens among its pieces
            model["vocab"] = [[names.get(piece, piece), score] for piece, score in model["vocab"]]
        if model.get("unk_token") in names:
            model["unk_token"] = names[model["unk_token"]]
        return Tokenizer.from_str(json.dumps(state | {"post_processor": None, "truncation": None, "padding": None}))

    def _encode_pieces(self, text: str) -> list[int]:
        """Encode marks as control tokens, and each text between them separately, for a slow tokenizer."""
        tokens: list[int] = []
        for i, piece in enumerate(self._mark_pattern(TEMPLATE_PLANE).split(text)):
            if i % 2:  # split() alternates between text and the number of a mark
                tokens.append(self.tokenizer.convert_tokens_to_ids(self.control_tokens[ord(piece) - TEMPLATE_PLANE]))
            elif piece:
                tokens += self.tokenizer(piece, add_special_tokens=False, split_special_tokens=True).input_ids
        return tokens

    def continuations(self, texts: Sequence[tuple[str, str]]) -> list[tuple[list[int], bool]]:
        """Encode each text as the continuation of the text before it.

        Args:
            texts: (before, text), both rendered.

        Returns:
            For each, the token IDs of ``text``, and whether they continue the tokens of ``before`` as in the full text.
            If not, the tokenizer would merge across the boundary, and ``text`` is tokenised separately.
        """
        # Tokens before a control token do not depend on later text. So only the tail of `before` is tokenised: the
        # part from its last control token on, such as "<|im_start|>assistant\n".
        tails = {before: before[self._last_control_token(before) :] for before, _ in texts}
        prefix_tokens = dict(zip(tails, self.encode_all(list(tails.values())), strict=True))
        encoded = self.encode_all([tails[before] + text for before, text in texts])
        results = []
        for (before, text), tokens in zip(texts, encoded, strict=True):
            num_before = len(prefix_tokens[before])
            keeps_prefix = tokens[:num_before] == prefix_tokens[before]
            results.append((tokens[num_before:] if keeps_prefix else self._encode_separately(text), keeps_prefix))
        return results

    def _encode_separately(self, text: str) -> list[int]:
        """Encode a text on its own, without the space that SentencePiece puts before every text.

        The text is encoded after an *anchor*, such as a line break, whose tokens are then removed again.
        """
        for anchor in self._anchors:
            start, tokens = self.encode_all([anchor, anchor + text])
            if start and tokens[: len(start)] == start:
                return tokens[len(start) :]
        return self.encode(text)

    def _last_control_token(self, text: str) -> int:
        """Index of the last control token in rendered text; 0 if there is none."""
        return max((match.start() for match in self._control_pattern.finditer(text)), default=0)


def vocabulary_size(tokenizer: Any) -> int:
    """Return the first ID beyond a tokenizer's tokens; added ones may follow a gap."""
    if not hasattr(tokenizer, "added_tokens_decoder"):  # a stand-in with only what sampling needs
        return 10**9  # no limit
    return max([len(tokenizer), *(token + 1 for token in tokenizer.added_tokens_decoder)])


def any_of(texts: Iterable[str]) -> str:
    """Build a regular expression that matches any of these texts, the earlier ones first; without texts, nothing."""
    return "|".join(map(re.escape, texts)) or "(?!)"  # (?!) never matches


def common_start(texts: Sequence[str]) -> str:
    """Return the longest text that all texts start with."""
    return texts[0][: common_prefix_length(texts)]


def common_end(*texts: str) -> str:
    """Return the longest text that all texts end with."""
    return common_start([text[::-1] for text in texts])[::-1]
