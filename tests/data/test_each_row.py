"""Rows that are encoded on several cores give the results, counts and errors of one."""

import json
import os
import signal
from functools import partial

import pytest
from transformers import AutoTokenizer

from raft.core import concurrency
from raft.core.errors import UserError
from raft.core.internals.of_transformers import token_ids
from raft.data.chat.templates import ConversationTemplate
from raft.data.formats import parse_row
from raft.data.loading import load_rows
from raft.data.tokens import encoding
from raft.data.tokens.encoding import encode_preferences, encode_rows, encode_scored_pairs
from raft.rollout.prompts import encode_prompts


@pytest.fixture(autouse=True)
def three_cores(monkeypatch):
    monkeypatch.setattr(concurrency, "num_cores", lambda: 3)
    monkeypatch.setattr(encoding, "ROWS_AT_ONCE", 3)


def conversations(rows, template):
    encoded = encode_rows(rows, template, max_length=60, overlong="drop", compact=True)
    return encoded.rows, encoded.counts


@pytest.mark.parametrize(
    ("columns", "encode"),
    [
        ({"response": "A"}, conversations),
        ({}, lambda *both: encode_prompts(*both, max_length=60, flag="--dataset_path")),
        ({"chosen": "A", "rejected": "B"}, lambda *both: encode_preferences(*both, max_length=60, compact=True)),
        ({"chosen": "A", "rejected": "B"}, lambda *both: encode_scored_pairs(*both, max_length=60)),
    ],
)
def test_results_and_counts_are_those_of_one_part(tiny_model, columns, encode, monkeypatch):
    texts = [f"Q{i}" + "<|im_end|>" * (i % 9 == 8) + " z" * 99 * (i % 7 == 6) for i in range(50)]
    rows = [parse_row({"prompt": text, **columns}, f"rows:{i}")[0] for i, text in enumerate(texts)]
    template = ConversationTemplate(AutoTokenizer.from_pretrained(tiny_model))
    found, counts = encode(rows, template)
    monkeypatch.setattr(encoding, "ROWS_AT_ONCE", 99)
    expected, all_counts = encode(rows, template)
    assert found == expected
    assert ([*counts.items()], vars(counts)) == ([*all_counts.items()], vars(all_counts))
    assert {"rows:6", "rows:8"} == {*counts.first.values()}


def test_the_parts_of_a_killed_copy_are_done_here():
    parent = os.getpid()

    def work(part):
        if part == 8 and os.getpid() != parent:
            os.kill(os.getpid(), signal.SIGKILL)
        return part, os.getpid()

    parts, processes = zip(*concurrency.map_in_forks(work, range(15)), strict=True)
    assert parts == tuple(range(15))
    assert [part for part in parts if processes[part] == parent] == [0, 8, 11, 14]
    assert not any(os.path.exists(f"/proc/{pid}") for pid in {*processes} - {parent})


def test_the_first_error_is_raised():
    def work(part):
        if part in (9, 10):
            raise UserError(f"row {part}")

    with pytest.raises(UserError, match="row 9"):
        list(concurrency.map_in_forks(work, range(15)))


@pytest.mark.parametrize("earlier", [{}, {"truncation": True, "max_length": 2}, {"split_special_tokens": True}])
def test_token_ids_do_not_depend_on_earlier_calls(tiny_model, earlier):
    tokenizer, texts = AutoTokenizer.from_pretrained(tiny_model), ["Hello<|im_end|> there", ""]
    expected = tokenizer(texts, add_special_tokens=False).input_ids
    tokenizer("Hi", **earlier)
    assert token_ids(tokenizer, texts) == expected


@pytest.mark.parametrize("name", ["rows.jsonl", "rows.json", "lmflow.json"])
def test_loading_some_sources_gives_their_rows(name, tmp_path):
    rows = [{"input": f"Q{i}", "output": "A"} for i in range(14)]
    whole = {"type": "text2text", "instances": rows} if name == "lmflow.json" else rows
    (tmp_path / name).write_text("\n".join(map(json.dumps, rows)) if name == "rows.jsonl" else json.dumps(whole))
    load = partial(load_rows, str(tmp_path / name), kinds={"conversation"})
    last = load().rows[-3:]
    assert load(only={row.source for row in last}).rows == last
