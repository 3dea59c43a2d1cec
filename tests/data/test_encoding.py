"""Encoding of rows: every dropped row is counted, and packed documents do not attend to each other."""

import copy
import pickle
import tracemalloc
from collections import Counter
from dataclasses import asdict, replace
from itertools import pairwise
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.core.errors import UserError
from raft.data.chat.templates import ConversationTemplate
from raft.data.rows import Row
from raft.data.tokens.batching import collate
from raft.data.tokens.conversations import FOREIGN_TOKENS
from raft.data.tokens.encoding import encode_rows, encode_scored, encode_scored_pairs
from raft.data.tokens.token_rows import TokenRow, pack
from raft.models.forward import target_logits
from raft.rollout.prompts import encode_prompts
from tests.conftest import SENTENCES


@pytest.fixture(scope="module")
def template(tiny_model: str) -> ConversationTemplate:
    return ConversationTemplate(AutoTokenizer.from_pretrained(tiny_model))


def conversation(*contents: str) -> Row:
    messages = tuple({"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(contents))
    return Row("here", messages=messages)


def pair(prompt: str, chosen: str, rejected: str, margin: float | None = None) -> Row:
    messages = ({"role": "user", "content": prompt},)
    return Row("here", messages=messages, chosen=chosen, rejected=rejected, margin=margin)


# ---------------------------------------------------------------- conversations


def test_conversation(template: ConversationTemplate) -> None:
    row = conversation("Hello", "I am fine.")
    encoded = encode_rows([row], template, max_length=512)
    tokens, trained = template.encode(row.messages)
    assert encoded.rows == [TokenRow(tokens, trained)]
    assert encoded.rows[0].num_targets == len(template.texts.encode("I am fine.<|im_end|>"))
    assert not encoded.counts


def test_too_long_conversations(template: ConversationTemplate) -> None:
    short, long = conversation("Hello", "I am fine."), conversation("Hello", SENTENCES[0])
    late = conversation(SENTENCES[1] * 2, "I am fine.")  # its prompt exceeds the limit
    short_tokens, long_tokens = (template.encode(row.messages)[0] for row in (short, long))
    limit = len(short_tokens) + 2
    assert limit < len(long_tokens)

    truncated = encode_rows([short, long, late], template, max_length=limit)
    assert [row.tokens for row in truncated.rows] == [short_tokens, long_tokens[:limit]]
    assert truncated.rows[1].num_targets == limit - len(template.encode_prompt(long.messages[:-1]))
    assert truncated.counts == {"truncated": 2, "dropped: no response within the length limit": 1}

    dropped = encode_rows([short, long, late], template, max_length=limit, overlong="drop")
    assert [row.tokens for row in dropped.rows] == [short_tokens]
    assert dropped.counts == {"dropped: too long": 2}

    with pytest.raises(UserError, match=f"no row is left .* {limit} tokens .*no response within.*--max_length"):
        encode_rows([late], template, max_length=limit)


def test_changes_by_the_chat_template_are_counted(tiny_model: str) -> None:
    """This one ignores system messages and drops all but the last word of earlier answers."""
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    tokenizer.chat_template = (
        "{% for m in messages if m['role'] != 'system' %}<|im_start|>{{ m['role'] }}\n"
        "{{ m['content'] if loop.last else m['content'].split()[-1] }}<|im_end|>\n{% endfor %}"
        "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
    )
    template = ConversationTemplate(tokenizer)
    system = ({"role": "system", "content": "Be kind."},)
    dropped = "system message dropped by the chat template"
    changed = "assistant message rewritten by the chat template"
    rows = [conversation("Hi", "Yes."), conversation("Hi", "Oh yes.", "So?", "Yes.")]
    rows.append(Row("here", (*system, *rows[0].messages)))
    encoded = encode_rows(rows, template, max_length=512)
    assert encoded.counts == {dropped: 1, changed: 1}
    assert len(encoded.rows) == 4, "the rewritten answer has a row of its own"
    plain = pair("Hi", "Yes.", "No.")
    with_system = Row("here", (*system, *plain.messages), chosen="Yes.", rejected="No.")
    assert encode_scored_pairs([plain, with_system, with_system], template, max_length=512)[1] == {dropped: 2}
    prompts = [Row(f"here:{i}", one.messages) for i, one in enumerate((plain, with_system))]
    assert encode_prompts(prompts, template, max_length=512, flag="--dataset_path")[1] == {dropped: 1}


def test_a_row_of_exactly_max_length_is_kept(template: ConversationTemplate) -> None:
    row = conversation("Hello", "I am fine.")
    limit = len(template.encode(row.messages)[0])
    assert not encode_rows([row], template, max_length=limit, overlong="drop").counts
    assert encode_rows([row, row], template, max_length=limit - 1).counts == {"truncated": 2}


def test_sampled_token_ids_are_used_unchanged(template: ConversationTemplate) -> None:
    """Also if the tokenizer would merge them. Those of another tokenizer are ignored."""
    letters = tuple(template.tokenizer.convert_tokens_to_ids([*"you"]))
    text = conversation("Hello", "you")
    rows = [replace(text, response_tokens=letters), replace(text, response_tokens=(40, 41, 42)), text]
    encoded = encode_rows(rows, template, max_length=99)
    sampled, foreign, plain = encoded.rows
    assert tuple(sampled.tokens[-3:]) == letters
    assert sampled.num_targets == 3
    assert foreign == plain != sampled
    assert encoded.counts == {FOREIGN_TOKENS: 1}


# ---------------------------------------------------------------- plain text


def test_every_token_of_plain_text_has_a_loss(template: ConversationTemplate) -> None:
    (row,) = encode_rows([Row("here", text=SENTENCES[1])], template, max_length=512).rows
    assert row.tokens == template.encode_document(SENTENCES[1])
    assert row.loss_mask == [True] * len(row.tokens)
    assert row.positions is None
    assert row.num_targets == len(row.tokens) - 1  # the first is not predicted


def test_long_text_is_split_into_rows_without_losing_a_token(template: ConversationTemplate) -> None:
    tokens = template.encode_document(" ".join(SENTENCES))
    encoded = encode_rows([Row("here", text=" ".join(SENTENCES))], template, max_length=16)
    assert [token for row in encoded.rows for token in row.tokens] == tokens
    assert [len(row.tokens) for row in encoded.rows[:-1]] == [16] * (len(encoded.rows) - 1)
    assert encoded.counts == {"cut into several rows": 1}
    short = Row("here", text="Hello")
    dropped = encode_rows([short, Row("here", text=" ".join(SENTENCES))], template, max_length=16, overlong="drop")
    assert [row.tokens for row in dropped.rows] == [template.encode_document("Hello")]
    assert dropped.counts == {"dropped: too long": 1}


def test_only_plain_text_is_packed(template: ConversationTemplate) -> None:
    """A conversation keeps its own row; documents share rows."""
    texts = [Row("here", text=sentence) for sentence in SENTENCES]
    encoded = encode_rows([*texts, conversation("Hello", "I am fine.")], template, max_length=200, packing=True)
    unpacked, *packed = encoded.rows
    assert unpacked.positions is None
    assert len(packed) == 1
    starts = [i for i, position in enumerate(packed[0].positions or []) if position == 0]
    assert len(starts) == 4
    assert packed[0].num_targets == len(packed[0].tokens) - 4  # no document is predicted from another one


def test_best_fit_by_hand() -> None:
    """Lengths 5 4 4 3 2 into rows of 8: [5 3], [4 4], [2]; the 3 fits next to the 5, the 2 nowhere."""
    documents = [[20] * 2, [40] * 4, [50] * 5, [41] * 4, [30] * 3]
    rows = pack(documents, 8)
    assert [row.tokens for row in rows] == [[50] * 5 + [30] * 3, [40] * 4 + [41] * 4, [20] * 2]
    assert [len(row.tokens) for row in pack([[5] * 5, [6] * 6, [2] * 2], 8)] == [8, 5]  # the fullest row that has room
    assert [row.positions for row in rows] == [[0, 1, 2, 3, 4, 0, 1, 2], [0, 1, 2, 3, 0, 1, 2, 3], [0, 1]]
    assert [row.num_targets for row in rows] == [6, 6, 1]


@given(lengths=st.lists(st.integers(1, 12), min_size=1, max_size=25), capacity=st.integers(12, 30))
def test_packing_keeps_all_documents_whole(lengths: list[int], capacity: int) -> None:
    documents = [[100 + i] * length for i, length in enumerate(lengths)]
    rows = pack(documents, capacity)
    found = []
    for row in rows:
        assert row.positions is not None
        assert len(row.tokens) == len(row.loss_mask) == len(row.positions) <= capacity
        for token, position in zip(row.tokens, row.positions, strict=True):
            if position == 0:
                found.append([token])
            else:
                found[-1].append(token)
                assert position == len(found[-1]) - 1
    assert sorted(found) == sorted(documents)
    # First fit: the first document of a row did not fit into any earlier row.
    for i, row in enumerate(rows):
        opening = row.tokens.count(row.tokens[0])
        assert all(capacity - len(earlier.tokens) < opening for earlier in rows[:i])


@torch.no_grad()
def test_packing_does_not_change_the_logits(template: ConversationTemplate, tiny_model: str) -> None:
    model = AutoModelForCausalLM.from_pretrained(tiny_model).eval()
    documents = [template.encode_document(text) for text in [*SENTENCES, "Hello there", "Bread", "I am fine"]]
    rows = pack(documents, 60)
    assert 1 < len(rows) < len(documents)
    batch = collate(rows, template.tokenizer.pad_token_id)
    assert batch.attention_mask is None
    logits, labels = target_logits(model, batch)
    found: list[tuple[int, ...]] = []
    for i, row in enumerate(rows):
        starts = [at for at, position in enumerate(row.positions or []) if position == 0] + [len(row.tokens)]
        for begin, end in pairwise(starts):
            document = row.tokens[begin:end]
            alone = model(input_ids=torch.tensor([document])).logits[0, :-1]
            inside = (batch.columns >= begin) & (batch.columns < end - 1)
            torch.testing.assert_close(logits[i, inside], alone, rtol=0, atol=2e-5)
            assert labels[i, inside].tolist() == document[1:]
            found.append(tuple(document))
    assert Counter(found) == Counter(map(tuple, documents))
    assert batch.weight == sum(len(document) - 1 for document in documents)


# ---------------------------------------------------------------- preferences


def test_scored_text_ends_with_eos(template: ConversationTemplate) -> None:
    messages = [{"role": "user", "content": "Hello there"}]
    whole, start = encode_scored(template, messages, "thank you")
    assert whole == template.encode([*messages, {"role": "assistant", "content": "thank you"}])[0]
    assert whole[-1] == template.tokenizer.eos_token_id
    assert whole[:start] == template.encode_prompt(messages)


def test_pairs(template: ConversationTemplate) -> None:
    rows = [pair("Hello", "thank you", "runs away", margin=1.5), pair("Hello", "thank you", SENTENCES[0])]
    sides = [[encode_scored(template, row.messages, text)[0] for text in (row.chosen or "", row.rejected or "")]
             for row in rows]  # fmt: skip
    pairs, counts = encode_scored_pairs(rows, template, max_length=999)
    assert [[one.chosen.tokens, one.rejected.tokens] for one in pairs] == sides
    assert [one.margin for one in pairs] == [1.5, 0.0]
    assert not counts
    limit = max(map(len, sides[0]))
    pairs, counts = encode_scored_pairs(rows, template, max_length=limit)
    num_prompt = len(template.encode_prompt(rows[1].messages))
    num_dropped = min(len(sides[1][1]) - limit, num_prompt)
    assert (pairs[1].chosen.tokens, pairs[1].rejected.tokens) == (sides[1][0][num_dropped:], sides[1][1][-limit:])
    assert counts == {"truncated": 1}
    pairs, counts = encode_scored_pairs(rows, template, max_length=limit, overlong="drop")
    assert [one.margin for one in pairs] == [1.5]
    assert counts == {"dropped: too long": 1}
    with pytest.raises(UserError, match=r"no pair is left .* 4 tokens .*2 x dropped: too long"):
        encode_scored_pairs(rows, template, max_length=4, overlong="drop")


def test_truncated_pairs_keep_the_same_part_of_the_prompt(template: ConversationTemplate) -> None:
    """So both responses are compared in one context, which training encodes once."""
    row = pair(" ".join(SENTENCES), "thank you", "thank you very much, my friend")
    ((whole,), _) = encode_scored_pairs([row], template, max_length=9999)
    limit = len(whole.rejected.tokens) - 5
    ((short,), _) = encode_scored_pairs([row], template, max_length=limit)
    assert (short.chosen.tokens, short.rejected.tokens) == (whole.chosen.tokens[5:], whole.rejected.tokens[5:])
    assert len(short.rejected.tokens) == limit


def test_number_of_targets() -> None:
    everything: Any = [True] * 4
    assert TokenRow([5, 6, 7, 8], everything).num_targets == 3
    assert TokenRow([5, 6, 7, 8], [False, False, True, True]).num_targets == 2
    assert TokenRow([5, 6, 7, 8], everything, positions=[0, 1, 0, 1]).num_targets == 2


def test_a_conversation_that_the_template_refuses_is_named(template: ConversationTemplate) -> None:
    """Many templates raise an error unless user and assistant alternate."""
    strict: Any = copy.deepcopy(template.tokenizer)
    strict.chat_template = (
        "{% for m in messages %}{% if (m['role'] == 'user') != (loop.index0 % 2 == 0) %}"
        "{{ raise_exception('roles must alternate') }}{% endif %}{{ m['content'] }}{% endfor %}"
    )
    alternating = ConversationTemplate(strict, "chat")
    twice = ({"role": "user", "content": "a"}, {"role": "user", "content": "b"})
    answer = {"role": "assistant", "content": "c"}
    message = r"^x\.jsonl:7: the chat template rejects a conversation of user, user: roles must alternate$"
    with pytest.raises(UserError, match=message):
        encode_rows([Row("x.jsonl:7", (*twice, answer))], alternating, max_length=99)
    with pytest.raises(UserError, match=r"^x\.jsonl:7: the chat template rejects"):
        encode_scored_pairs([Row("x.jsonl:7", twice, chosen="c", rejected="d")], alternating, max_length=99)
    with pytest.raises(UserError, match=message):
        encode_prompts([Row("x.jsonl:7", twice)], alternating, max_length=99, flag="--dataset_path")


def test_compact_rows_are_equal_and_small():
    sizes, rows = {}, {}
    for compact in (True, False):
        tracemalloc.start()
        rows[compact] = pack([range(1000, 2000)] * 20, 2000, compact=compact)
        sizes[compact] = tracemalloc.get_traced_memory()[0] / 20_000
        tracemalloc.stop()
    assert sizes[True] < 11 < 70 < sizes[False]  # bytes per token, with its mask and position
    assert pickle.loads(pickle.dumps(rows[True])) == rows[False]
    assert repr(asdict(rows[True][0])) == repr(asdict(rows[False][0]))
