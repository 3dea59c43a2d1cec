"""A row means the same in every container: the same tokens, loss mask and rewards, or a message with the cause."""

import json
import re
from datetime import datetime
from pathlib import Path

import datasets
import numpy
import pandas
import pyarrow.json
import pyarrow.parquet
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

import raft
from raft.cli.main import main
from raft.core.errors import UserError
from raft.data.chat.templates import ConversationTemplate
from raft.data.files.in_memory import register_rows
from raft.data.loading import load_rows
from raft.data.reading import ReadingConfig
from raft.data.tokens.encoding import encode_rows
from raft.rewards.judges.rubric_judge import criteria_in
from raft.runs.files import write_jsonl
from tests.rewards.test_code_rule import starts
from tests.thinkers import thinker


def said(role, content, **more):
    return {"role": role, "content": content, **more}


def documented_rows():
    for page in sorted((Path(__file__).parents[2] / "docs").glob("*.md")):
        blocks = re.findall(r"(?s)```jsonl (prompt|conversation|text|preference)\n(.*?)```", page.read_text("utf-8"))
        for kind, lines in blocks:
            for row in map(json.loads, lines.splitlines()):
                yield kind, row.get("instances", [row])[0], {}


HI, HELLO, NO = said("user", "Hi"), said("assistant", 'It\'s "me".'), said("assistant", "No")
CALL = {"name": "stock", "arguments": {"day": "2026-03-14", "sizes": [12, 30]}}
CALLING, RESULT = {"tool_calls": [{"type": "function", "function": CALL}], "role": "assistant"}, said("tool", "4")
PROPERTIES = {"day": {"type": "string"}, "sizes": {"type": "array"}}
TOOLS = {"tools": [{"name": "stock", "parameters": {"properties": PROPERTIES, "required": ["day"]}}]}
PARTS = [{"type": "reasoning", "value": "Look."}, {"type": "tool_call", "value": json.dumps(CALL)}]
IN_PARTS = {"messages": [said("user", [{"type": "text", "value": "Hi"}]), said("assistant", PARTS)], **TOOLS}
PLAIN, PAIR = {"prompt": "Hi", "response": "Yes"}, {"prompt": "Hi", "chosen": "Yes", "rejected": "No"}
SHARED = {"human": "Hi", "function_call": json.dumps(CALL), "observation": "4", "gpt": "Four"}
USE = {"type": "tool_use", "id": "a", "name": "stock", "input": CALL["arguments"]}
CONVERSATIONS = [
    IN_PARTS,
    {"messages": [HI, CALLING, RESULT, HELLO], **TOOLS},
    {"prompt": [HI], "completion": [CALLING, RESULT, HELLO], **TOOLS},
    {"prompt": [HI, CALLING, RESULT], "completion": [HELLO], **TOOLS},
    {"conversations": [{"from": role, "value": text} for role, text in SHARED.items()], **TOOLS},
    {"prompt": [HI], "completion": [said("assistant", [USE])], **TOOLS},
    {"messages": [HI, said("assistant", "Hm", channel="analysis"), said("assistant", "{}", recipient="stock")]},
    {"messages": [HI, NO | {"loss": False}, HI, HELLO]},
    {"messages": [HI, NO, HI, HELLO], "loss": [False, True]},
    {"messages": [HI, NO, HI, HELLO], "loss_mask": [0, 1]},
    *(PLAIN | {"Margin": text} for text in ("12%", "1,500")),
    *(PLAIN | {"response": text} for text in ("[1, 2, 3 ... 100]", "[0 1 2 ... 7 8 9]")),
    PLAIN | {"response_tokens": [12, 30]},
    PLAIN | {"sample_id": "a", "episode": [CALLING | {"content": ""}, RESULT, NO], "response_mask": [1, 0]},
    *(PLAIN | {name: False} for name in ("label", "kto_tag", "train")),
    *(PLAIN | {"response": text} for text in ("[1, 3]", '["a", "b"]', '{"a": 1}', "2026-03-14", "007", 0.1, True)),
]
PROMPTS = [
    {"prompt": "Hi", "chat_template_kwargs": {"enable_thinking": False}},
    {"question": "Who?", "context": ["Ann ran.", "Bob sat."]},
    {"question": "Who?", "context": []},
    {"question": "Who?", "table": {"names": ["Ann", "Bob"]}},
    {"question": "Who?", "passage": "[1] Ann ... ran."},
    *({"question": "Which?", "choices": choices} for choices in (["Mars", "Io"], [12, -30], {"A": "Mars", "B": "Io"})),
]
ROWS = [
    *documented_rows(),
    *(("conversation", row, {}) for row in CONVERSATIONS),
    *(("prompt", row, {}) for row in PROMPTS),
    ("preference", {"prompt": [HI], "chosen": [CALLING, RESULT, HELLO], "rejected": [NO], **TOOLS}, {}),
    ("preference", {"chosen": {"messages": [HI, HELLO]}, "rejected": {"messages": [HI, NO]}}, {}),
    ("preference", {"input": {"messages": [HI]}, "preferred_output": [HELLO], "non_preferred_output": [NO]}, {}),
    ("conversation", {"prompt": "Hi", "answer": CALL}, {"reference_columns": ["answer:json"]}),
    ("prompt", {"sizes": [12, 30], "day": "2026-03-14"}, {"prompt_template": "{sizes} {sizes.1} {day}"}),
    *(
        ("prompt", {"code": code}, {"prompt_template": "f({code})"})
        for code in ("{563: 555, 133: None}", "[(1, 'pos')]", "[0x10, 1_000]  # hex", "{'a':1}")
    ),
    ("prompt", {"sizes": [12, 30], "ask": "Hi"}, {"columns": ["prompt=ask+sizes.1"]}),
    ("prompt", {"notes": ["a", "b"], "ask": "Hi"}, {"columns": ["prompt=notes+ask"]}),
]
WORDS = {"instruction_id_list": ["keywords:existence"], "kwargs": [{"keywords": ["rug", "lamp"]}]}
REFERENCES = [  # the rule, its columns, a correct response and a wrong one
    ("exact", {"answer": ["Ulm", "Ulm an der Donau"]}, "Ulm", "Bonn"),
    ("exact,column=Town", {"Town": ["Ulm"]}, "Ulm", "Bonn"),
    ("exact", {"answer": {"text": ["Ulm", "in Ulm"], "answer_start": [3, 0]}}, "Ulm", "Bonn"),
    ("exact", {"answer": "2026-03-14"}, "2026-03-14", "March"),
    ("json,column=answer", {"answer": '["a", "b"]'}, '["a", "b"]', "a"),
    ("exact", {"answer": "[1, 3]"}, "[1, 3]", "1"),
    ("exact", {"answer": "4.0"}, "4.0", "5"),
    ("code", {"tests": ["assert f(1) == 2", "assert f(2) == 4"]}, "def f(x): return 2 * x", "def f(x): return 2"),
    ("code", {"tests": {"fn_name": "f", "inputs": [[1, 2]], "outputs": [3]}}, "def f(x, y): return x + y", "f = max"),
    ("exact,index_from=0", {"answer": 1, "choices": [12, 30]}, "B", "A"),
    ("exact,column=reward_model.ground_truth", {"reward_model": {"ground_truth": ["a", "b"]}}, "b", "c"),
    ("math", {"answer": ["42"]}, "42", "41"),
    ("math", {"answer": "[1, 3]"}, "[1, 3]", "3"),
    ("json,column=answer", {"answer": CALL}, json.dumps(CALL), "{}"),
    ("json,column=answer", {"answer": [12, 30]}, "[12, 30]", "[12]"),
    ("sql", {"answer": [12, 30], "database": "shop.sql"}, "SELECT size FROM rugs", "SELECT size + 1 FROM rugs"),
    ("instructions", WORDS, "A rug and a lamp", "A rug"),
    ("refusal,expected=harmful", {"harmful": False}, "Sure.", "I can't help with that."),
]


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("gc.collect", lambda: 0)  # it takes nearly all the time of raft.score


@pytest.fixture(scope="module")
def template(tiny_model):
    return ConversationTemplate(thinker(tiny_model))


def containers(rows):
    """Save rows in every way; return each name with its path or its object in memory. Equal files count once."""
    write_jsonl(Path("rows.jsonl"), rows)
    frame, dataset = pandas.DataFrame(rows), datasets.Dataset.from_list(rows)
    for name, table in (("pandas", frame), ("datasets", dataset)):
        table.to_json(f"{name}.jsonl", orient="records", lines=True)
        table.to_csv(f"{name}.csv", index=False)
        table.to_parquet(f"{name}.parquet")
    frame.to_excel("pandas.xlsx", index=False)
    if Path("datasets.csv").read_bytes() != Path("pandas.csv").read_bytes():  # equal CSV files would give equal sheets
        dataset.to_pandas().to_excel("datasets.xlsx", index=False)
    inferred = pyarrow.json.read_json("rows.jsonl")  # as load_dataset does: a text may become a date
    pyarrow.parquet.write_table(inferred, "inferred.parquet")
    datasets.Dataset(inferred).to_csv("inferred.csv")
    # Of files with equal bytes the last one stays, so rows.jsonl always does.
    distinct = {path.read_bytes(): path.name for path in sorted(Path().iterdir()) if path.suffix != ".sql"}
    return {name: name for name in distinct.values()} | {
        "list": rows,
        "frame": frame,
        "Dataset": dataset,
        "Table": inferred,
    }


def meaning(data, kind, template, **flags):
    path = data if isinstance(data, str) else register_rows("rows", data)
    try:
        [row] = load_rows(path, kinds={kind}, reading=ReadingConfig(**flags)).rows
    except UserError as error:
        return re.sub(r"\S*" + re.escape(path) + r"\S*", "", str(error))
    if kind == "prompt":
        return [template.render_prompt(row.messages)]
    if kind == "preference":
        return [row.margin, *(template.encode([*turns, said("assistant", reply)]) for turns, reply in row.sides())]
    encoded = encode_rows([row], template, max_length=2048).rows
    return [row.response_tokens, *(([*one.tokens], [*one.loss_mask]) for one in encoded)]


def scores(data, reward="rule:exact", **flags):
    return [row["score"] for row in raft.score(dataset_path=data, reward=reward, **flags)]


@pytest.mark.parametrize(("kind", "row", "flags"), ROWS, ids=["+".join(row) for _, row, _ in ROWS])
def test_every_container_gives_the_same_tokens(kind, row, flags, template):
    meanings = {name: meaning(data, kind, template, **flags) for name, data in containers([row]).items()}
    expected = meanings["rows.jsonl"]
    assert "only skipped rows" in expected if False in row.values() else isinstance(expected, list)
    assert {name: other for name, other in meanings.items() if other != expected} == {}


@pytest.mark.parametrize(("rule", "columns", "correct", "wrong"), REFERENCES)
def test_every_container_gives_the_same_rewards(rule, columns, correct, wrong):
    if rule == "code" and not starts():
        pytest.skip("bubblewrap cannot start here")
    Path("shop.sql").write_text("CREATE TABLE rugs (size); INSERT INTO rugs VALUES (12), (30);")
    rows = [{"question": "Which?", "response": response, **columns} for response in (correct, wrong)]
    saved = containers(rows)
    files = [data for data in saved.values() if isinstance(data, str)]
    assert scores(",".join(files), f"rule:{rule}") == [0, -1] * len(files), files
    for name in saved.keys() - files:
        assert scores(saved[name], f"rule:{rule}") == [0, -1], name


def test_every_container_gives_the_same_recorded_responses():
    rows = [{"prompt": "Hi", "answer": "Yes", "drafts": ["Yes", "No"]}]
    files = [data for data in containers(rows).values() if isinstance(data, str)]
    flags = ["--model_name_or_path", "column:drafts", "--output_file", "samples.jsonl"]
    assert main(["sample", "--dataset_path", ",".join(files), *flags]) == 0
    assert scores("samples.jsonl") == [0, -1] * len(files)


def test_calls_and_thoughts_may_be_parts_of_the_content(template):
    usual = {"messages": [HI, CALLING | {"reasoning_content": "Look."}], **TOOLS}
    assert meaning([IN_PARTS], "conversation", template) == meaning([usual], "conversation", template)


def test_classes_have_their_names_and_floats_their_digits():
    numbers = {"prompt": ["A", "B"], "response": ["0.1", "2.7"], "gold": numpy.float32([0.1, 2.7])}
    labels = numbers | {"response": ["good", "bad"], "gold": ["good", "bad"]}
    tables = [datasets.Dataset.from_dict(numbers), datasets.Dataset.from_dict(labels).class_encode_column("gold")]
    for table in tables:
        table.to_parquet("rows.parquet")
        table.save_to_disk("folder")
        for data in (table, table.to_iterable_dataset(), "rows.parquet", "folder"):
            assert scores(data, columns=["answer=gold"]) == [0, 0]
        rows = load_rows("folder", kinds={"conversation"}, reading=ReadingConfig(columns=["response=gold"])).rows
        assert [row.messages[-1]["content"] for row in rows] == [*table["response"]]
    assert scores(pandas.DataFrame(numbers), "rule:exact,column=gold") == [0, 0]


def test_own_code_gets_cells_as_the_container_has_them(capsys):
    received = []

    def own(responses, answer, context):
        received.append((answer[0], context[0]))
        return [0.0] * len(responses)

    day = datetime(2026, 3, 14)
    pandas.DataFrame([PLAIN | {"answer": ["Yes"], "context": ["a"]}]).to_csv("rows.csv", index=False)
    typed = datasets.Dataset.from_list([PLAIN | {"answer": "Yes", "context": day}]).class_encode_column("answer")
    for data, expected in (("rows.csv", ("['Yes']", "['a']")), (typed, (0, day))):
        scores(data, [own, "rule:exact"])
        assert received[-1] == expected
        assert "because your code reads it" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("cell", "score", "warning"),
    [
        ("[12 30]", 0, "lists of alternatives"),
        ("[12, 30]", -1, "must be all of it"),
    ],
)
def test_an_ambiguous_reference_gets_a_warning(cell, score, warning, capsys):
    pandas.DataFrame([{"prompt": "Hi", "response": "12", "answer": cell}]).to_csv("rows.csv", index=False)
    assert scores("rows.csv") == [score]
    assert warning in capsys.readouterr().err


def test_a_margin_may_have_a_decimal_comma(template):
    def margin(number):
        pandas.DataFrame([PAIR | {"margin": number}]).to_csv("rows.csv", sep=";", decimal=",", index=False)
        return meaning("rows.csv", "preference", template)

    assert [margin(number)[0] for number in (1.5, 0.125, None)] == [1.5, 0.125, None]
    assert "comma is ambiguous, expected 1.125 or 1125" in margin(1.125)


@pytest.mark.filterwarnings("ignore:Cell contents too long")
def test_a_cell_that_lost_a_part_is_refused_if_it_is_used(template):
    for name in ("response", "remark"):
        pandas.DataFrame([PLAIN | {name: "x" * 40_000}]).to_excel(f"{name}.xlsx", index=False)
    datasets.Dataset.from_list([PLAIN | {"response_tokens": [*range(1001)]}]).to_csv("rows.csv")
    assert "Excel truncates" in meaning("response.xlsx", "conversation", template)
    assert "NumPy has shortened" in meaning("rows.csv", "conversation", template)
    assert meaning("remark.xlsx", "conversation", template) == meaning([PLAIN], "conversation", template)


def table(**columns):
    pandas.DataFrame(columns).to_csv("rows.csv", index=False)
    return "rows.csv"


@pytest.mark.parametrize("rubric", [["Is kind", "Isn't long"], [{"criterion": "Is kind", "points": n} for n in (2, 3)]])
def test_every_container_gives_the_same_rubric(rubric):
    for name, data in containers([{"prompt": "Hi", "rubric": rubric}]).items():
        [row] = load_rows(data if isinstance(data, str) else register_rows("rows", data), kinds={"prompt"}).rows
        assert criteria_in(row.extra["rubric"], name) == criteria_in(rubric, name)


@pytest.mark.parametrize("cell", ["[12 30]", "['a', nan]", "[np.int64(1)]", "[Timestamp('2026-03-14')]"])
def test_choices_may_be_a_printed_array_or_list(cell, template):
    path = table(question=["Which?"], choices=cell)
    assert "A. " in meaning(path, "prompt", template)[0]


def test_messages_with_calls_and_results_may_be_json_texts(template):
    rows = [{"messages": [*map(json.dumps, (HI, CALLING, RESULT, HELLO))], **TOOLS}]
    assert isinstance(meaning(rows, "conversation", template), list)


@pytest.mark.parametrize(
    ("answers", "responses", "expected"),
    [
        (["['a', 'b']", "7"], ["a", "7"], [False, True]),
        (["[12 30]", "[98]", "[]"], ["12", "98", "[]"], [True, True, False]),
        (["4.0", "5.0", ""], ["4", "5", "6"], [True, True, False]),
    ],
)
def test_the_whole_column_decides(answers, responses, expected, capsys):
    path = table(prompt="Hi", answer=answers, response=responses)
    assert [score == 0 for score in scores(path)] == expected
    warnings = capsys.readouterr().err
    assert not ("alternatives" in warnings and "must be all of it" in warnings)


def test_a_column_of_json_lists_has_accepted_answers_and_says_so(capsys):
    assert scores(table(prompt="Hi", answer='["a", "b"]', response=["a", '["a", "b"]', "c"])) == [0, 0, -1]
    assert "If a whole list is one answer" in capsys.readouterr().err


def test_rows_that_are_not_loaded_decide_too():
    reading = ReadingConfig(prompt_template="{code}")
    [row] = load_rows(table(code=["{'a': None}", "7"]), kinds={"prompt"}, reading=reading, max_rows=1).rows
    assert row.messages[0]["content"] == "{'a': None}"


def test_a_whole_float_stays_a_scalar():
    path = table(prompt=["Hi"], response="4", answer="4.0")
    assert raft.score(dataset_path=path, reward="rule:exact")[0]["answer"] == "4.0"
    assert scores(table(question="Hi", answer=["4.0", "4.5"], response=["4.0", "4.5"])) == [0, 0]


def test_a_whole_float_has_both_spellings_unless_it_is_known_to_be_a_text():
    rows = [{"prompt": "Stars?", "answer": 4.0, "response": text} for text in ("4.0", "4", "40", "4.00")]
    path = table(**pandas.DataFrame([*rows, rows[0] | {"answer": None}]))
    assert scores(rows) == scores(path)[:4] == [0, 0, -1, -1]
    assert scores([row | {"answer": "4.0"} for row in rows]) == [0, -1, -1, -1]


def test_a_whole_float_keeps_both_spellings_in_samples():
    path = table(prompt=["a", "b", "c"], answer=["4.0", "5.0", ""], said=["4", "5.0", "6"])
    Path("task.yaml").write_text(f"dataset_path: {path}\nreward: [rule:exact]\nvalidation_split_percentage: 0")
    assert main(["sample", "--config=task.yaml", "--model_name_or_path=column:said", "--output_file=s.jsonl"]) == 0
    assert scores("s.jsonl").count(0) == 2
    assert '"answer": "4.0"' in Path("s.jsonl").read_text(), "a function still gets the text"


SCALARS = ["4.0", "4", "-2.0", "4.5", "007", "1e3", "true", "NA", "2024-01-05", "1,5", "Ulm", "[1, 3)"]
LISTS = ["['Ulm', 'Bonn']", '["a", "b"]', "[1, 3]", "[1 2 3]"]


@settings(max_examples=40, deadline=None, suppress_health_check=[*HealthCheck])
@given(st.sampled_from(SCALARS + LISTS), st.lists(st.sampled_from(SCALARS + LISTS), max_size=2), st.integers(0, 2))
@example("4.0", [], 1)
def test_other_rows_do_not_change_what_a_cell_accepts(cell, others, num_blank):
    responses = [cell, cell.removesuffix(".0"), f"{cell}.0", "Ulm", "7"]

    def among(cells):
        path = table(prompt="Hi", answer=[*cells, *[cell] * len(responses)], response=["x"] * len(cells) + responses)
        return scores(path)[len(cells) :]

    found = among(others + [""] * num_blank)
    assert found[0] == 0
    assert found == among(others if cell in LISTS else []), "only a column of lists is known to hold alternatives"


@pytest.mark.parametrize("rules", [[], ["rule:exact"]])
def test_own_code_is_warned_once_of_lists_as_text(rules, capsys):
    def own(responses, **kwargs):
        return [float(text in answer) for text, answer in zip(responses, kwargs["answer"], strict=True)]

    scores(table(prompt="Hi", response="U", answer=[["Ulm"], ["Bonn"]]), [own, *rules])
    warnings = capsys.readouterr().err
    assert warnings.count("stays text") == 1
    assert "alternatives" not in warnings


def test_sampling_names_the_references_that_stay_undecoded(capsys):
    row = {"prompt": ["Hi"], "draft": ["Yes"], "answer": ["Yes"], "day": [datetime(2026, 3, 14)]}
    datasets.Dataset.from_dict(row).class_encode_column("answer").to_parquet("rows.parquet")
    paths = "rows.parquet," + table(**row | {"answer": [["Yes"]]})
    assert (
        main(["sample", "--dataset_path", paths, "--model_name_or_path", "column:draft", "--output_file", "out.jsonl"])
        == 0
    )
    warnings = capsys.readouterr().err
    assert all(cause in warnings for cause in ("numbers of its classes", "00:00:00", "lists as text"))
    assert "names of its classes" not in warnings


def test_unused_embeddings_are_not_decoded(monkeypatch):
    decoded = []
    monkeypatch.setattr("raft.data.cells._untyped", lambda value, *_: decoded.append(value) or value)
    pandas.DataFrame([PLAIN | {"embedding": numpy.float32([0.1, 0.2])}]).to_parquet("rows.parquet")
    load_rows("rows.parquet", kinds={"conversation"})
    assert decoded == ["Hi", "Yes"]


def test_a_vector_is_one_answer_in_mathematics():
    assert scores(table(prompt=["Hi"], response="2", answer="[1 2 3]"), "rule:math") == [-1]
