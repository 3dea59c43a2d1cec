"""Thoughts in a column of their own, or between other markers, are trained in the model's markup."""

import csv

import pytest

from raft.core.errors import UserError
from raft.data.chat.templates import ConversationTemplate
from raft.data.loading import load_rows
from raft.data.reading import ReadingConfig
from raft.data.tokens.encoding import encode_rows
from raft.runs.files import write_jsonl
from tests.thinkers import END, thinker

ASKED, ANSWERED = {"role": "user", "content": "Q"}, {"role": "assistant", "content": "8"}
HM, THOUGHT = "Hm, so.", "<think>\nHm, so.\n</think>\n\n8"
MARKED = f"<|begin_of_thought|>\n\n{HM}\n\n<|end_of_thought|>\n\n<|begin_of_solution|>\n\n8\n\n<|end_of_solution|>"
S1 = {"question": "Q", "solution": "By hand.", "gemini_thinking_trajectory": "Or not.", "gemini_attempt": "7"}
S1 |= {"deepseek_thinking_trajectory": HM, "deepseek_attempt": "8"}
LAYOUTS = {
    "s1K": {"question": "Q", "solution": "By hand.", "cot": None, "thinking_trajectories": [HM], "attempt": "8"},
    "s1K-1.1": S1,
    "medical-o1": {"Question": "Q", "Complex_CoT": HM, "Response": "8"},
    "Dolphin-R1": {"messages": [ASKED], "reasoning": HM, "answer": "8"},
    "GeneralThought": {"question": "Q", "reference_answer": "9", "model_reasoning": HM, "model_answer": "8"},
    "API fields": {"input": "Q", "reasoning_content": HM, "content": "8"},
    "OpenThoughts' metadata": {"problem": "Q", "deepseek_reasoning": HM, "deepseek_solution": "8"},
    "OpenThoughts": {
        "system": "Think in <|begin_of_thought|> ... <|end_of_thought|>.",
        "conversations": [{"from": "user", "value": "Q"}, {"from": "assistant", "value": MARKED}],
    },
    "dialogue": {"messages": [ASKED, ANSWERED], "thinking": f"<think>{HM}</think>"},
    "copy": {"prompt": "Q", "response": THOUGHT, "reasoning": HM},
    "number": {"question": "Q", "thoughts": HM, "answer": 8},
}


@pytest.fixture
def load(tmp_path):
    def load(row, kind="conversation", suffix=".jsonl", say=print, **flags):
        path = tmp_path / f"rows{suffix}"
        if suffix == ".csv":
            with path.open("w", newline="") as file:
                csv.writer(file).writerows([row, row.values()])
        else:
            write_jsonl(path, [row])
        return load_rows(str(path), kinds={kind}, reading=ReadingConfig(**flags), say=say).rows

    return load


def contents(rows):
    return [message["content"] for row in rows for message in row.messages]


@pytest.mark.parametrize("suffix", [".jsonl", ".csv"])
@pytest.mark.parametrize("name", LAYOUTS)
def test_published_layouts_have_their_thoughts(load, name, suffix):
    assert contents(load(LAYOUTS[name], suffix=suffix)) == ["Q", THOUGHT]


@pytest.mark.parametrize(("family", "expected"), [("ministral", f"[THINK]{HM}[/THINK]8"), (None, THOUGHT)])
def test_a_model_without_a_markup_learns_think_tags(load, tiny_model, family, expected):
    tokenizer = thinker(tiny_model, family or "tags")
    if not family:
        tokenizer.chat_template = f"{{% for m in messages %}}{{{{ m.content }}}}{END}{{% endfor %}}"
    (row,) = encode_rows(load(S1), ConversationTemplate(tokenizer), max_length=999).rows
    assert tokenizer.decode(row.tokens[row.loss_mask.index(True) :]) == expected + END


@pytest.mark.parametrize("kind", ["prompt", "conversation"])
def test_prompt_and_reference_stay_without_thoughts(load, kind):
    (row,) = load({"question": "Q", "context": HM, "answer": "8"}, kind, columns=["thoughts=context"])
    assert (contents([row.as_prompt()]), row.extra["answer"]) == (["Q"], "8")
    assert contents([row])[1:] == ([THOUGHT] if kind == "conversation" else [])
    assert load(S1, kind)[0].extra["solution"] == "By hand."


@pytest.mark.parametrize(
    ("column", "expected"),
    [
        ("response=gemini_attempt", "<think>\nOr not.\n</think>\n\n7"),
        ("thoughts=gemini_thinking_trajectory", "<think>\nOr not.\n</think>\n\n7"),
        ("response=solution", "By hand."),
        ("answer=solution", THOUGHT),
    ],
)
def test_thoughts_go_with_their_own_response(load, column, expected):
    assert contents(load(S1, columns=[column])) == ["Q", expected]


@pytest.mark.parametrize(
    ("cell", "flags", "expected"),
    [
        ("off", {}, ["Q", "8"]),
        (True, {}, ["Q", "8"]),
        ("0.8", {}, ["Q", "8"]),
        (HM, {"reference_columns": ["reasoning"]}, ["Q", "8"]),
        (HM, {"prompt_template": "{question} {reasoning}"}, [f"Q {HM}", "8"]),
        (HM, {"columns": ["response=reasoning+answer"]}, ["Q", f"{HM}\n\n8"]),
    ],
)
def test_a_column_with_another_use_has_no_thoughts(load, cell, flags, expected):
    assert contents(load({"question": "Q", "reasoning": cell, "answer": "8"}, **flags)) == expected


@pytest.mark.parametrize("grade", [{"Judge score": 2}, {"verdict": "pass"}, {"label": True}, {"rating": None}])
def test_the_reasoning_for_a_grade_is_trained_only_on_request(load, grade):
    row = {"messages": [ASKED, ANSWERED], "reasoning": HM} | grade
    assert contents(load(row)) == ["Q", "8"]
    assert contents(load(row, columns=["thoughts=reasoning"])) == ["Q", THOUGHT]
    assert contents(load(LAYOUTS["API fields"] | grade)) == ["Q", THOUGHT]


@pytest.mark.parametrize("reply", ["response", "answer"])
@pytest.mark.parametrize(
    ("column", "expected"),
    [(name, "8") for name in ("label", "Department", "query_type", "icd_code")]
    + [(name, THOUGHT) for name in ("Final Answer", "assistant", "gold_sql", "code")],
)
def test_the_reasoning_for_a_class_is_trained_only_on_request(load, reply, column, expected):
    row, columns = {"text": "Q", column: "8", "reasoning": HM}, ["prompt=text", f"{reply}={column}"]
    assert contents(load(row, columns=columns)) == ["Q", expected]
    assert contents(load(row, columns=[*columns, "thoughts=reasoning"])) == ["Q", THOUGHT]


def test_an_excerpt_of_the_answer_is_not_repeated(load):
    answer = f'{{"reasoning": "{HM}", "sum": 8}}'
    assert contents(load({"prompt": "Q", "response": answer, "reasoning": HM})) == ["Q", answer]


def test_the_answer_of_an_evaluated_model_does_not_replace_the_right_one(load):
    row = {"question": "Q", "answer": "9", "model_reasoning": HM, "model_answer": "8"}
    assert contents(load(row)) == ["Q", "9"]
    assert contents(load(row, columns=["response=model_answer"])) == ["Q", THOUGHT]


def test_a_note_names_the_column(load):
    notes = []
    load(LAYOUTS["medical-o1"], say=notes.append)
    (note,) = notes
    assert "thoughts: Complex_CoT" in note


def test_a_blank_response_is_not_replaced_by_the_reference(load):
    with pytest.raises(UserError, match="prompt without a response"):
        load(LAYOUTS["s1K"] | {"attempt": None})


def test_named_thoughts_must_be_text(load):
    with pytest.raises(UserError, match=r'rows.jsonl:1: field "thoughts": found .*expected a string'):
        load({"question": "Q", "steps": {"a": 1}, "answer": "8"}, columns=["thoughts=steps"])


def test_markers_in_pairs_and_in_unfinished_thoughts(load):
    (pair,) = load({"prompt": "Q", "chosen": MARKED, "rejected": "<|begin_of_thought|>Hm"}, "preference")
    assert (pair.chosen, pair.rejected) == (THOUGHT, "<think>Hm")
