"""raft score grades the response and never its reference, and returns a row for every row."""

import json
import math
from pathlib import Path

import pytest

import raft
from raft.core.errors import UserError
from raft.core.resources import located
from raft.data.loading import load_rows
from raft.runs.files import read_jsonl, write_jsonl

ASKED = "Ida has 30 pens and buys 12. How many has she?"


@pytest.mark.parametrize("question", ["question", "problem", "prompt", "query", "Question"])
@pytest.mark.parametrize("column", ["response", "completion", "output", "Response"])
def test_the_response_is_graded_even_if_it_is_empty(question, column):
    responses = ["She has 41.", "", None, " ", "She has 42."]
    rows = [{question: ASKED, "answer": "30+12=42\n#### 42", column: response} for response in responses]
    scored = raft.score(rows, reward="rule:math")
    assert [row["verdict"] for row in scored] == ["wrong"] * 4 + ["correct"]
    assert [row["response"] for row in scored] == ["She has 41.", "", "", " ", "She has 42."]


def test_a_checker_does_not_compare_references_with_themselves(capsys):
    rows = [{"question": ASKED, "answer": "#### 42", "generation": "41"}]
    with pytest.raises(UserError, match=r"compare the column answer with itself.*--columns response="):
        raft.score(rows, reward="rule:math")
    assert raft.score(rows, reward="rule:length,min=1,unit=words")[0]["response"] == "#### 42"
    assert "no row has a response, so the column answer is scored" in capsys.readouterr().err


@pytest.mark.parametrize("responses", [["4", "42"], [4, 42]])
def test_a_list_of_responses_is_refused(responses):
    with pytest.raises(UserError, match=r"rows\[0\]: found a list of 2"):
        raft.score([{"question": ASKED, "answer": "42", "all": responses}], reward="rule:math", columns="response=all")


def test_a_list_may_be_the_json_of_one_response():
    rows = [{"question": ASKED, "answer": [4, 42], "response": [4, 42]}]
    assert raft.score(rows, reward="rule:json,column=answer")[0]["verdict"] == "correct"


def test_a_response_on_which_the_checker_fails_is_not_correct(capsys):
    def is_42(responses):
        return [float(int(response) == 42) for response in responses]

    is_42.correct_score = 1
    raft.score([{"prompt": ASKED, "response": response} for response in ("42", "many", "41", "few")], reward=is_42)
    assert "1 of 4 responses are correct (25.0%); 2 x is_42 no score" in capsys.readouterr().err


def test_the_users_columns_survive_two_scorings(tmp_path):
    own = {"source": "contest:12", "score": [3, 4], "verdict": "hard", "original_score": 1, "tags": {"level": 2}}
    files = [tmp_path / f"{number}.jsonl" for number in range(3)]
    write_jsonl(files[0], [{"prompt": ASKED, "answer": ["42", "forty-two"], "response": "41"} | own])
    raft.score(dataset_path=files[0], reward=["rule:exact", "rule:math,column=original_score"], output_file=files[1])
    raft.score(dataset_path=files[1], reward="rule:length,min=1,unit=words", output_file=files[2])
    (first,), (second,) = map(read_jsonl, files[1:])
    kept = {"original_source": "contest:12", "original_original_score": [3, 4], "original_verdict": "hard"}
    kept |= {"original_score": 1, "tags": {"level": 2}, "answer": ["42", "forty-two"], "response": "41"}
    kept["prompt"] = [{"role": "user", "content": ASKED}]
    assert first.items() >= (kept | {"score": -2, "verdict": "wrong"}).items()
    assert second == kept | {"source": second["source"], "score": 0, "is_penalty": True}
    assert second["source"].endswith("1.jsonl:1")


def test_scored_calls_can_be_scored_again(tmp_path):
    call = {"name": "tide", "arguments": {"port": "Ayr"}}
    tools = [{"name": "tide", "parameters": {"type": "object", "properties": {"port": {"type": "string"}}}}]
    rows = [
        {"query": "Tide?", "tools": tools, "answers": [call], "response": text} for text in (json.dumps(call), "No")
    ]
    first = raft.score(rows, reward="rule:calls", output_file=tmp_path / "scored.jsonl")
    again = raft.score(dataset_path=tmp_path / "scored.jsonl", reward="rule:calls")
    assert [row["verdict"] for row in again] == ["correct", "wrong"]
    assert [row["prompt"] for row in again] == [row["prompt"] for row in first]


def test_a_pattern_demands_a_format_in_addition_to_the_answers_of_the_included_equations():
    pattern = r"rule:regex,pattern=(?s)\A(?!<think>.*</think>\s*<answer>.*</answer>\s*\Z)"
    tagged = "<think>Solve\nit.</think> <answer>{}</answer>"
    equations = read_jsonl(Path(located("raft:equations")))[:2]  # 2 - 13 * 10 = -128 and 15 * 13 + 9 = 204
    responses = [tagged.format(10), tagged.format(13), r"\boxed{10}"]
    rows = [equation | {"response": response} for equation in equations for response in responses]
    assert [row["score"] for row in raft.score(rows, reward=["rule:math", pattern])] == [0, -1, -1, -1, 0, -2]


def test_a_skipped_row_keeps_its_place():
    rows = [{"prompt": prompt, "answer": "42", "response": "42"} for prompt in (ASKED, "", ASKED)]
    first, skipped, last = raft.score(rows, reward="rule:math")
    assert first["verdict"] == last["verdict"] == "correct"
    assert skipped["skipped"]
    assert math.isnan(skipped["score"])


@pytest.mark.parametrize("column", ["response", "completion"])
def test_sft_trains_on_the_response_too(column, tmp_path):
    (tmp_path / "rows.csv").write_text(f"question,answer,{column}\nHow many?,42,She has 42.\n")
    (row,) = load_rows(str(tmp_path / "rows.csv"), kinds={"conversation"}).rows
    assert row.messages[-1]["content"] == "She has 42."
