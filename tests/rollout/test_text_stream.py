"""Streamed pieces add up to the full response, and none has to be taken back."""

from typing import Any

import pytest
from transformers import AutoTokenizer

from raft.rollout.generation import GeneratedResponse, SamplingParams, response_texts
from raft.rollout.samplers.model_sampler import TextStream, rest_of


@pytest.fixture(scope="module")
def tokenizer(tiny_model: str) -> Any:
    return AutoTokenizer.from_pretrained(tiny_model)


def stream(tokenizer: Any, text: str, stop: tuple[str, ...] = (), reason: Any = "eos") -> tuple[list[str], str, str]:
    """The streamed pieces, these joined with the rest that follows at the end, and the text of the full response."""
    tokens = tokenizer(text).input_ids
    pieces: list[str] = []
    found = TextStream(tokenizer, stop, pieces.append)
    for token in tokens:
        found.add(token)
    before = list(pieces)
    whole = response_texts(GeneratedResponse(tokens, reason), SamplingParams(stop=stop), tokenizer)[0]
    return before, found.shown + rest_of(whole, found.shown), whole


@pytest.mark.parametrize(
    "text",
    [
        "Hello there, how are you?",
        "héllo ✓ 🙂 数学",
        "  spaces  around  ",
        "a\n\n b \n",
        "",
        "ends inside \ufffd",
        "日本",
    ],
)
def test_the_pieces_together_are_the_response(tokenizer: Any, text: str) -> None:
    before, together, whole = stream(tokenizer, text)
    assert together == whole == text.strip()
    assert all(piece for piece in before)
    if "\ufffd" not in text:
        assert "".join(before) == whole  # certain text is not held back
        assert not any("\ufffd" in piece for piece in before)  # no partial characters


def test_characters_of_several_tokens_are_not_split(tokenizer: Any) -> None:
    assert len(tokenizer("🙂").input_ids) > 1
    assert stream(tokenizer, "🙂🙂")[0] == ["🙂", "🙂"]


def test_a_stop_string_is_never_shown_not_even_partly(tokenizer: Any) -> None:
    before, together, whole = stream(tokenizer, "fine, ##thanks ###Human", ("###Human",), "stop")
    assert together == whole == "fine, ##thanks"
    assert "".join(before) == "fine, ##thanks"


def test_a_partial_stop_string_is_shown_once_the_text_continues_otherwise(tokenizer: Any) -> None:
    before, together, _ = stream(tokenizer, "one ###Hum of bees", ("###Human",))
    assert together == "one ###Hum of bees"
    assert before[0].startswith("one") or before[0] == "o"
    before, together, _ = stream(tokenizer, "it ends ###Hum", ("###Human",))
    assert "".join(before) == "it ends"
    assert together == "it ends ###Hum"


class Revising:
    """Writes a space before a full stop until more text follows."""

    def decode(self, tokens: list[str], skip_special_tokens: bool = False) -> str:
        return "".join(tokens).replace(" .", "." if len(tokens) > 2 else " .")


def test_text_that_a_tokenizer_revises_is_not_taken_back() -> None:
    pieces: list[str] = []
    found = TextStream(Revising(), (), pieces.append)
    for token in ("so", " .", " What"):
        found.add(token)
    assert pieces == ["so", " ."]
    assert rest_of("so. What", found.shown) == ". What"
