"""Preference pairs have the tokens that ``raft sft`` trains on and ``raft align`` samples from, in any batch layout."""

from dataclasses import replace
from typing import Any

import pytest
from transformers import AutoTokenizer

from raft.core.errors import UserError
from raft.data.chat.templates import ConversationTemplate
from raft.data.rows import Row
from raft.data.tokens.batching import PACKED, batching_for_pairs, padded
from raft.data.tokens.encoding import encode_preferences, encode_rows
from raft.data.tokens.token_rows import PreferencePair, TokenRow
from tests.conftest import SENTENCES
from tests.data.test_templates import FORGETFUL, STRICT, WITH_BOS

PROMPTS = [
    ("Hello",),
    ("Hello", "Hi, how are you?", "I am fine."),
    ("Hello", "<think>A greeting.</think>Hi.", "Bread?", "No.", "Why not?"),
]


def row(*prompt: str, chosen: str = "Thank you.", rejected: str = "Runs away from it.") -> Row:
    messages = tuple({"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(prompt))
    return Row("here", messages=messages, chosen=chosen, rejected=rejected)


def template_of(tiny_model: str, template: str, chat_template: str = "") -> ConversationTemplate:
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    tokenizer.chat_template = chat_template or tokenizer.chat_template
    return ConversationTemplate(tokenizer, template)  # type: ignore[arg-type]


@pytest.fixture(scope="module")
def template(tiny_model: str) -> ConversationTemplate:
    return template_of(tiny_model, "chat")


@pytest.mark.parametrize("prompt", PROMPTS, ids=len)
@pytest.mark.parametrize(
    ("name", "chat_template"),
    [("chat", ""), ("chat", FORGETFUL), ("chat", WITH_BOS), ("chat", STRICT), ("human_assistant", ""), ("raw", "")],
)
def test_both_rows_are_those_of_sft_after_the_prompt_of_align(
    tiny_model: str, name: str, chat_template: str, prompt: tuple[str, ...]
) -> None:
    template = template_of(tiny_model, name, chat_template)
    ((pair,), _) = encode_preferences([row(*prompt)], template, max_length=512)
    messages = row(*prompt).messages
    prompt_tokens = template.encode_prompt(messages)
    assert pair.prompt_length == len(prompt_tokens)
    earlier = frozenset(range(1, len(prompt), 2))
    for side, response in ((pair.chosen, "Thank you."), (pair.rejected, "Runs away from it.")):
        conversation = Row("here", (*messages, {"role": "assistant", "content": response}), no_loss=earlier)
        assert encode_rows([conversation], template, max_length=512).rows == [side]
        assert side.tokens[: len(prompt_tokens)] == prompt_tokens
        assert side.loss_mask == [i >= len(prompt_tokens) for i in range(len(side.tokens))]
        response_tokens = side.tokens[len(prompt_tokens) :]
        assert response_tokens.count(template.tokenizer.eos_token_id) == 1
        assert response_tokens[-1] == template.tokenizer.eos_token_id


def test_pairs_that_truncation_leaves_nothing_of_are_dropped_and_counted(template: ConversationTemplate) -> None:
    whole = row("Hello")
    late = row(SENTENCES[1] * 2)  # the prompt alone is over the limit
    alike = row("Hello", chosen=f"{SENTENCES[0]} Yes.", rejected=f"{SENTENCES[0]} No.")  # they differ after the limit
    long = row("Hello", rejected=SENTENCES[0] * 2)
    ((expected,), _) = encode_preferences([whole], template, max_length=512)
    limit = len(expected.rejected.tokens)
    assert limit > len(expected.chosen.tokens)

    pairs, counts = encode_preferences([whole, late, alike, long], template, max_length=limit)
    assert counts == {
        "dropped: no response within the length limit": 1,
        "dropped: chosen and rejected are identical within the length limit": 1,
        "truncated": 1,
    }
    assert counts.remarks == {"truncated": 1}
    assert [pair.row for pair in pairs] == [whole, long]
    assert pairs[0] == expected
    assert len(pairs[1].rejected.tokens) == limit

    pairs, counts = encode_preferences([whole, late, alike, long], template, max_length=limit, overlong="drop")
    assert pairs == [expected]
    assert counts == {"dropped: too long": 3}
    with pytest.raises(UserError, match=f"no pair is left .* {limit} tokens .*--max_length"):
        encode_preferences([late], template, max_length=limit)


def test_responses_to_different_prompts_are_not_a_pair() -> None:
    mask = [False, False, True]
    with pytest.raises(AssertionError, match="the same prompt"):
        PreferencePair(TokenRow([1, 2, 3], mask), TokenRow([1, 4, 3], mask))
    with pytest.raises(AssertionError, match="the same prompt"):
        PreferencePair(TokenRow([1, 2, 3], mask), TokenRow([1, 2, 3], [False, True, True]))


# ---------------------------------------------------------------- batches


def pair_of(prompt: list[int], chosen: list[int], rejected: list[int], **values: Any) -> PreferencePair:
    rows = (
        TokenRow(prompt + response, [False] * len(prompt) + [True] * len(response)) for response in (chosen, rejected)
    )
    return PreferencePair(*rows, **values)


def test_both_responses_follow_one_prompt_by_hand() -> None:
    """The last token of a prompt is repeated before each response. The second prompt is too short to be shared."""
    pairs = [pair_of([1, 1, 1, 2, 3], [4, 5], [6]), pair_of([1, 2], [7], [8, 9])]
    batch = batching_for_pairs(PACKED).collate(pairs)
    assert batch.input_ids.tolist() == [[1, 1, 1, 2, 3, 4, 5, 3, 6, 1, 2, 7, 1, 2, 8, 9]]
    assert batch.position_ids.tolist() == [[0, 1, 2, 3, 4, 5, 6, 4, 5, 0, 1, 2, 0, 1, 2, 3]]
    n = -100
    assert batch.labels.tolist() == [[n, n, n, n, n, 4, 5, n, 6, n, n, 7, n, n, 8, 9]]
    assert batch.columns.tolist() == [4, 5, 7, 10, 13, 14]
    chosen, rejected = batch.sum_by_row(batch.labels[:, batch.columns + 1].float()).chunk(2)
    assert (chosen.tolist(), rejected.tolist()) == ([4 + 5, 7], [6, 8 + 9])
    assert batch.weight == 2


@pytest.mark.parametrize("batching", [padded(0), PACKED], ids=["padded", "packed"])
def test_reference_logprobs_are_in_the_order_of_the_pairs(batching: Any) -> None:
    pairs = [pair_of([5], [2], [3], reference_logprobs=(-1.0, -2.0)), pair_of([1], [2], [3])]
    pairs[1] = replace(pairs[1], reference_logprobs=(-3.0, -4.0))
    collate = batching_for_pairs(batching).collate
    assert collate(pairs).pair_values["reference"].tolist() == [[-1.0, -2.0], [-3.0, -4.0]]
    assert not collate([pair_of([1], [2], [3])]).pair_values
