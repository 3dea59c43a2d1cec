"""Render and tokenise many chats faster than transformers does, with the same tokens.

:func:`encoded` splits texts into words, and encodes each distinct word only once. That is exact only if no stage of the
tokenizer looks across the space before a word. The code lists the settings for which that holds: byte-level BPE as in
GPT-2, Llama 3 and Qwen, and SentencePiece's BPE as in Llama 2 and Gemma. Every other tokenizer gets whole texts.

:func:`rendered` skips the conversions of ``apply_chat_template``, which take most of its time. It depends on the
private ``_compile_jinja_template`` of transformers. Templates still run in transformers' own sandbox.
"""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from itertools import chain
from typing import Any

_MIN_TEXTS = 1024  # fewer texts have too few words in common
_MAX_TOKENS = 1_000_000  # in the word cache, which then takes about 100 MB
_SPACE = "\u2581"  # SentencePiece's replacement for a space
# The pre-tokenizer pattern of Llama 3 and Qwen, in its four published variants. They are safe, because none has a
# lookbehind, or matches a space after a visible character.
_SAFE_PATTERNS = {
    rf"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{{L}}\p{{N}}]?{word}+|\p{{N}}{digits}| ?[^\s{letters}\p{{N}}]+[\r\n]*"
    r"|\s*[\r\n]+|\s+(?!\S)|\s+"
    for word, letters in ((r"\p{L}", r"\p{L}"), (r"[\p{L}\p{M}]", r"\p{L}\p{M}"))
    for digits in ("", "{1,3}")
}
_REPLACE_SPACES = {"type": "Replace", "pattern": {"String": " "}, "content": _SPACE}
_word_caches: ContextVar[dict[Any, _WordEncoder] | None] = ContextVar("words by tokenizer", default=None)


@contextmanager
def remembering_words() -> Iterator[None]:
    """Cache encoded words across calls in this block. No tokenizer may change inside the block."""
    token = _word_caches.set({})
    try:
        yield
    finally:
        _word_caches.reset(token)


def encoded(backend: Any, texts: Sequence[str]) -> list[list[int]]:
    """Encode texts with a ``tokenizers.Tokenizer`` that neither truncates nor pads; add no special tokens."""
    encoder = _word_encoder(backend, len(texts))
    if encoder is not None and (ids := encoder.encode(texts)) is not None:
        return ids
    # In parts, because an encoding takes many times the memory of its IDs.
    parts = (texts[start : start + _MIN_TEXTS] for start in range(0, len(texts), _MIN_TEXTS))
    return [encoding.ids for part in parts for encoding in backend.encode_batch_fast(part, add_special_tokens=False)]


def _word_encoder(backend: Any, num_texts: int) -> _WordEncoder | None:
    """Return an encoder that caches words; None if its cache would not pay off."""
    encoders = _word_caches.get()
    if encoders is None:  # outside remembering_words(), the cache serves only one call
        return _WordEncoder(backend) if num_texts >= _MIN_TEXTS else None
    if backend not in encoders:
        encoders[backend] = _WordEncoder(backend)
    return encoders[backend]


class _WordEncoder:
    """An encoder of texts word by word: "How are you?" gets the IDs of "How", " are" and " you?".

    A text's first word has no space before it, and so has a separate cache.

    ``backend``, here and below, is the ``tokenizers.Tokenizer`` inside a tokenizer of transformers.
    """

    def __init__(self, backend: Any) -> None:
        self.boundary = _word_boundary(backend)
        self.first_words, self.later_words = _Encodings(backend, ""), _Encodings(backend, " ")  # the words' prefixes

    def encode(self, texts: Sequence[str]) -> list[list[int]] | None:
        """Return the token IDs of each text; None if splitting at spaces could change this tokenizer's tokens."""
        if self.boundary is None:
            return None
        return [
            self.first_words[first] + [*chain.from_iterable(map(self.later_words.__getitem__, later))]
            for first, *later in map(self.boundary.split, texts)
        ]


class _Encodings(dict[str, list[int]]):
    """A cache of the token IDs of ``prefix + word``, by word. An entry is computed on first use."""

    def __init__(self, backend: Any, prefix: str) -> None:
        self.backend, self.prefix, self.num_tokens = backend, prefix, 0

    def __missing__(self, word: str) -> list[int]:
        ids: list[int] = self.backend.encode_batch_fast([self.prefix + word], add_special_tokens=False)[0].ids
        self.num_tokens += len(ids)
        if self.num_tokens <= _MAX_TOKENS:
            self[word] = ids
        return ids


def _word_boundary(backend: Any) -> re.Pattern[str] | None:
    """Match the spaces before which a text can be cut without changing its tokens; None if none are known."""
    model, added_tokens = backend.model, backend.get_added_tokens_decoder().values()
    if type(model).__name__ != "BPE" or model.dropout or any(token.single_word for token in added_tokens):
        return None
    safe_ends = _safe_word_ends(backend)
    if not safe_ends:
        return None
    # A cut must not split an added token. The token "<a b>" makes a space after "a" unsafe. The token "<mask>" with
    # rstrip swallows the next space, and so makes a space after ">" unsafe.
    for token in added_tokens:
        content = token.content + " " if token.rstrip else token.content
        safe_ends -= set(re.findall(f".(?=[ {_SPACE}])", content))  # the characters before a space
    if not safe_ends:
        return None
    return re.compile(f" (?<=[{re.escape(''.join(sorted(safe_ends)))}] )")  # a space after one of these characters


def _safe_word_ends(backend: Any) -> set[str]:
    """Return the characters that a BPE never merges with a following space: at most the visible ones of ASCII."""
    visible_ascii = {chr(code) for code in range(ord("!"), ord("~") + 1)}
    normalizers = [step for step in _steps(backend.normalizer) if step["type"] != "NFC"]
    pre_tokenizers = _steps(backend.pre_tokenizer)

    if _only_marks_spaces(normalizers, pre_tokenizers):  # SentencePiece, as in Llama 2, whose merges may cross a space
        model = backend.model
        if model.ignore_merges or model.continuing_subword_prefix or model.end_of_word_suffix:
            return set()  # these settings treat a separate word differently from the same word inside a text
        return visible_ascii & _unmerged_ends(backend)
    if not normalizers and _splits_at_spaces(pre_tokenizers):  # byte-level BPE, as in GPT-2
        return visible_ascii
    return set()


def _steps(stage: Any) -> list[dict[str, Any]]:
    """List the settings of each step of a normalizer or pre-tokenizer."""
    try:
        state = json.loads(stage.__getstate__()) if stage is not None else {"normalizers": []}
    except Exception:  # tokenizers raises this class for a step that is written in Python
        state = {"type": "custom"}
    return [*state.get("normalizers", state.get("pretokenizers", [state]))]


def _splits_at_spaces(steps: Sequence[dict[str, Any]]) -> bool:
    """Whether these pre-tokenizer steps are those of a byte-level BPE that starts a new piece at each word."""
    match [step for step in steps if step["type"] != "Digits"]:
        case [{"type": "ByteLevel", "add_prefix_space": False, "use_regex": True}]:
            return True
        case [
            {"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": False}
            | {"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Removed", "invert": True},
            {"type": "ByteLevel"},
        ]:
            return pattern in _SAFE_PATTERNS
    return False


def _only_marks_spaces(normalizers: Sequence[dict[str, Any]], steps: Sequence[dict[str, Any]]) -> bool:
    """Whether these normalizer and pre-tokenizer steps only replace spaces by ``_SPACE``, as SentencePiece does."""
    if normalizers == [_REPLACE_SPACES]:  # Gemma then splits at spaces, of which none is left
        return all(step.get("pattern") == {"String": " "} and not step["invert"] for step in steps)
    return not normalizers and [(step["type"], step.get("replacement")) for step in steps] == [("Metaspace", _SPACE)]


@lru_cache(maxsize=4)
def _unmerged_ends(backend: Any) -> set[str]:
    """Find the characters that are tokens, and that no token joins with a following space, as "of the" does "f"."""
    vocabulary = backend.get_vocab(with_added_tokens=False)
    merged = set(re.findall(f".(?={_SPACE})", "\n".join(vocabulary)))
    characters = {token for token in vocabulary if len(token) == 1}
    return characters - merged if _SPACE in vocabulary else set()


_NUM_CHECKED = 20  # the first N outputs are compared with apply_chat_template
_templates: ContextVar[dict[tuple[int, str], _CompiledTemplate] | None] = ContextVar("chat templates", default=None)


@contextmanager
def rendering_many() -> Iterator[None]:
    """Enable the fast path of :func:`rendered` in this block. No tokenizer may change its special tokens inside it."""
    token = _templates.set({})
    try:
        yield
    finally:
        _templates.reset(token)


def rendered(tokenizer: Any, messages: Sequence[dict[str, Any]], add_generation_prompt: bool) -> str | None:
    """Render messages that have only a role and a text, within :func:`rendering_many`.

    Return None if this fast path does not apply. The caller must then use ``apply_chat_template``.
    """
    templates, source = _templates.get(), tokenizer.chat_template
    if templates is None or not isinstance(source, str) or not messages:
        return None
    if any(len(message) != 2 or type(message["content"]) is not str for message in messages):
        return None
    if (key := (id(tokenizer), source)) not in templates:
        templates[key] = _CompiledTemplate(tokenizer)
    try:
        return templates[key].render(messages, add_generation_prompt)
    except Exception:  # apply_chat_template reports the error
        return None


class _CompiledTemplate:
    """A compiled chat template. It is disabled if any of its first outputs differs from ``apply_chat_template``."""

    def __init__(self, tokenizer: Any) -> None:
        from transformers import PreTrainedTokenizerBase

        self.tokenizer, self.num_checked = tokenizer, 0
        self.template: Any = None
        self.is_usable = type(tokenizer).apply_chat_template is PreTrainedTokenizerBase.apply_chat_template

    def render(self, messages: Sequence[dict[str, Any]], add_generation_prompt: bool) -> str | None:
        if not self.is_usable:
            return None
        if self.template is None:
            from transformers.utils.chat_template_utils import _compile_jinja_template

            self.template = _compile_jinja_template(self.tokenizer.chat_template)
            self.names = {**self.template.globals, **self.tokenizer.special_tokens_map}
        options = {"tools": None, "documents": None, "add_generation_prompt": add_generation_prompt}
        # Call Jinja's compiled function directly: Template.render would copy all variables again.
        context = self.template.new_context({**self.names, **options, "messages": messages}, shared=True)
        text = "".join(self.template.root_render_func(context))
        if self.num_checked < _NUM_CHECKED:
            self.is_usable = text == self.tokenizer.apply_chat_template(messages, tokenize=False, **options)
            self.num_checked += 1
        return text if self.is_usable else None
