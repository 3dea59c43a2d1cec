"""Votes, thumbs, typed end tokens, copied prompts and scores, and the honest files that look like them."""

import csv
import json
from pathlib import Path

import pytest

from raft.cli.main import main
from raft.core.errors import UserError
from raft.data.loading import load_rows
from raft.data.reading import ReadingConfig

END = "<|im_end|>"
QUESTIONS = [f"Where is cat number {i}?" for i in range(4)]
VOTE = {"prompt": "Q", "response_a": "bad", "response_b": "good"}


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(rows, name="rows.jsonl"):
    with Path(name).open("w", newline="", encoding="utf-8") as file:
        if name.endswith(".csv"):
            csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
        else:
            file.writelines(json.dumps(row) + "\n" for row in rows)
    return name


def load(rows, kind="preference", name="rows.jsonl", **flags):
    lines = []
    data = load_rows(write(rows, name), kinds={kind}, reading=ReadingConfig(**flags), say=lines.append)
    return data.rows, "\n".join(lines)


def pairs(chosen="Home.", rejected="Away.", prompts=QUESTIONS, **columns):
    return [{"prompt": p, "chosen": chosen.format(p), "rejected": rejected.format(p), **columns} for p in prompts]


def chat(*texts):
    return [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(texts)]


@pytest.fixture
def preview(tiny_model, capsys):
    def run(rows, *flags):
        assert main(["preview", write(rows), "--model_name_or_path", tiny_model, "--json", *flags]) == 0
        printed = capsys.readouterr()
        return printed.out.splitlines()[:-1], printed.err

    return run


@pytest.mark.parametrize("stage", ["sft", "reward", "dpo", "align"])
@pytest.mark.parametrize("form", [f"%s{END}", "%s </s>\n", f"%s{END}\n<|endoftext|>"])
def test_leftovers_give_the_tokens_of_a_clean_file(preview, stage, form):
    assert preview(pairs(form % "Home.", form % "Away."), "--stage", stage)[0] == preview(pairs(), "--stage", stage)[0]


@pytest.mark.parametrize("stage", ["sft", "align"])
def test_every_answer_of_a_dialogue_loses_its_end_token(preview, stage):
    typed, clean = ([{"messages": chat("Q", f"a{end}", "R", f"b{end}")}] for end in (END, ""))
    assert preview(typed, "--stage", stage)[0] == preview(clean, "--stage", stage)[0]


@pytest.mark.parametrize("stage", ["sft", "dpo"])
def test_the_raw_template_keeps_end_tokens(preview, stage):
    rows, flags = pairs("Home. <|end|>", "Away.</s>"), ("--stage", stage, "--template", "raw")
    shown = json.loads(preview(rows, *flags)[0][0])
    assert "".join(shown.get("chosen", shown)["tokens"]).endswith(f"Home.Ġ<|end|>{END}")
    if stage == "dpo":
        assert "".join(shown["rejected"]["tokens"]).endswith(f"Away.</s>{END}")


@pytest.mark.parametrize("stage", ["sft", "reward", "dpo"])
def test_formatted_rows_are_pointed_to_the_raw_template(preview, stage):
    rows = pairs(f"Home.{END}", f"Away.{END}", [f"<|im_start|>user\n{text}{END}" for text in QUESTIONS])
    assert "pass --template raw" in preview(rows, "--stage", stage)[1]
    assert "warning" not in preview(rows, "--stage", stage, "--template", "raw")[1]


HONEST = {
    "punctuation": (pairs("{}!", "{}"), ""),
    "greeting": (pairs("{} there", "{} you", ["Hi", "Hey", "Hello"]), ""),
    "html": (pairs("<s>old</s>", "a <s>b</s>"), ""),
    "xml": (pairs('<s id="0">Hello.</s>', '<s\nid="1">Bye.</s>'), ""),
    "polite rewrite": (pairs("{} Thank you!", "{} Reply now."), "copy of its prompt in 4 of 4"),
    "completion": (pairs("{}ing today", "{}ed", ["I am still work"]) + pairs("{} Call me", "{} Hey"), "5 of 5"),
    "token in the question": (pairs(f"Yes, {END}", prompts=[f"Is it {END}?"]), ""),
    "sampled": (pairs(f"a{END}", chosen_tokens=[1], rejected_tokens=[2]), ""),
    "quoted token": (pairs() + pairs(f"It is {END}", prompts=["Which token?"]), "1 of 5 rows (first: rows.jsonl:5)"),
    "token as the fault": (pairs("Home.", f"Home.{END}"), "4 of 4"),
    "code": (pairs("{} return 1", "{} pass", [f"def number_{i}():" for i in range(4)]), "copy of its prompt in 4 of 4"),
    "requested copy": (pairs("{} Home.", "{} Away.", system="Repeat the question."), "4 of 4"),
    "copy as the fault": (pairs("Home.", "{} Home."), "4 of 4"),
    "some copies": (pairs() + pairs("{} Home.", "{} Away."), "4 of 8"),
    "no margin": (pairs(margin=0), ""),
}


@pytest.mark.parametrize("case", HONEST)
def test_responses_that_may_be_meant_stay(case):
    written, warning = HONEST[case]
    rows, said = load(written)
    assert [(row.chosen, row.rejected) for row in rows] == [(row["chosen"], row["rejected"]) for row in written]
    assert warning in said
    assert said.startswith("warning") == bool(warning)


def test_a_bare_end_token_is_an_empty_response():
    assert len(load(pairs(f"Home.{END}") + pairs(END), "conversation")[0]) == 4


def test_each_file_decides_for_itself():
    paths = write(pairs() * 3, "1.jsonl"), write(pairs("Home.</s>"), "2.csv")
    assert {row.chosen for row in load_rows(",".join(paths), kinds={"preference"}).rows} == {"Home."}


VOTES = [
    *(VOTE | {"winner": winner} for winner in ("B", "model_b", "Response B")),
    VOTE | {"model_a": "x-1", "model_b": "y-2", "winner": "y-2"},
    {"Question": "Q", "Answer A": "good", "Answer B": "bad", "Winner": "a"},
    {"prompt": "Q", "response_0": "bad", "response_1": "good", "better_response_id": 1, "safer_response_id": 0},
    {"prompt": "Q", "response1": "good", "response2": "bad", "winner": 1.0},
    {"conversation_a": chat("Q", "bad"), "conversation_b": chat("Q", "good"), "winner": "model_b", "judge": "u1"},
    {"prompt": '["Q"]', "response_a": '["bad"]', "response_b": '["good"]', "winner_model_a": 0, "winner_model_b": 1},
]


@pytest.mark.parametrize("name", ["rows.jsonl", "rows.csv"])
@pytest.mark.parametrize("vote", VOTES)
def test_the_winner_is_chosen(vote, name):
    (row,), _ = load([vote], name=name)
    assert ([*row.messages], row.chosen, row.rejected) == (chat("Q"), "good", "bad")
    assert [*load([vote], "conversation", name)[0][0].messages] == chat("Q", "good")
    assert [*load([vote], "prompt", name)[0][0].messages] == chat("Q")


def test_ties_are_skipped_but_keep_their_prompts():
    written = [VOTE | {"winner": winner} for winner in ("b", "tie", "tie (bothbad)", "both_bad", "", None)]
    rows, said = load(written)
    assert len(rows) == 1
    assert "without a winner: 5" in said
    assert [row.extra["response_a"] for row in load(written, "prompt")[0]] == ["bad"] * 6


def test_an_unclear_vote_is_refused():
    with pytest.raises(UserError, match=r'rows.jsonl:1: field "winner".*expected a, b or tie'):
        load([VOTE | {"winner": 1}])
    with pytest.raises(UserError, match="--columns winner=COLUMN"):
        load([VOTE | {"label": "b"}])


def test_flags_and_known_columns_outrank_a_vote():
    vote = VOTE | {"winner": "b", "safer": "a"}
    for columns in (["winner=safer"], ["chosen=response_a", "rejected=response_b"]):
        assert load([vote], columns=columns)[0][0].chosen == "bad"
    assert len(load([vote, vote | {"safer": None}], columns=["winner=safer"])[0]) == 1
    assert [*load([vote], "conversation", columns=["response=safer"])[0][0].messages] == chat("Q", "a")
    assert [*load([vote | {"messages": chat("Judge", "b")}], "conversation")[0][0].messages] == chat("Judge", "b")


@pytest.mark.parametrize("columns", [[], ["text=text"]])
def test_a_text_beside_a_vote_is_a_document(columns):
    written = [{"text": text, "response_a": "bad", "response_b": "good", "winner": "b"} for text in ("Q", "")]
    assert [row.text for row in load(written, "text", columns=columns)[0]] == ["Q"]
    assert [*load(written, "conversation", columns=["prompt=text"])[0][0].messages] == chat("Q", "good")


@pytest.mark.parametrize("marks", ["123", "012", "abc"])
def test_a_vote_among_three_is_not_a_pair(marks):
    with pytest.raises(UserError, match="chosen and rejected for each loser"):
        load([{"prompt": "Q", "winner": marks[0]} | {f"response_{mark}": mark for mark in marks}])


@pytest.mark.parametrize("name", ["rows.jsonl", "rows.csv"])
def test_a_dialogue_ends_with_the_judged_turn(name):
    vote = {"conversation_a": chat("Q", "a1", "R", "a2"), "conversation_b": chat("Q", "b1", "R", "b2"), "winner": "b"}
    rows, _ = load([vote | {"turn": turn} for turn in (1, 2, None)], name=name)
    assert [(row.chosen, row.rejected) for row in rows] == [("b1", "a1"), ("b2", "a2"), ("b2", "a2")]
    assert [*rows[0].as_chosen().messages] == chat("Q", "b1")
    with pytest.raises(UserError, match="counted from 1"):
        load([vote | {"turn": 0}], name=name)


@pytest.mark.parametrize("name", ["rows.jsonl", "rows.csv"])
@pytest.mark.parametrize("kind", ["preference", "conversation"])
def test_a_vote_in_chosen_is_pointed_to_its_flag(kind, name):
    written = [VOTE | {"chosen": "B"}]
    with pytest.raises(UserError, match="--columns winner=chosen"):
        load(written, kind, name)
    (row,), _ = load(written, kind, name, columns=["winner=chosen"])
    assert (row.chosen or row.messages[-1]["content"]) == "good"


def rated(column, up, down):
    return [{"prompt": "Q", "response": "good", column: up}, {"prompt": "Q", "response": "bad", column: down}]


THUMBS = [
    *[("Thumb", "up", "down"), ("feedback", "👍", "thumbs_down"), ("vote", "so-so", "👎"), ("thumbs_up", True, False)],
    *[("thumbs_up", 1, 0), ("score", 1.0, 0.0), ("rating", 1, -1), ("vote", "👍🏽", "👎🏽")],
]


@pytest.mark.parametrize("name", ["rows.jsonl", "rows.csv"])
@pytest.mark.parametrize(("column", "up", "down"), THUMBS)
def test_a_thumb_down_stays_with_a_warning_whose_flag_works(column, up, down, name):
    written = rated(column, up, down)
    rows, said = load(written, "conversation", name)
    assert len(rows) == 2
    assert f"warning: {column} is {down} in 1 of 2 rows" in said
    assert f"--columns desirable={column} skips" in said
    rows, said = load(written, "conversation", name, columns=[f"desirable={column}"])
    assert ([[*row.messages] for row in rows], said) == ([chat("Q", "good")], "")
    assert "warning" not in load(written, "prompt", name)[1]
    with pytest.raises(UserError, match=rf"raft sft --columns desirable={column} .*raft pairs"):
        load(written[1:], name=name)


def test_a_scale_is_not_a_thumb():
    assert "warning" not in load(rated("score", 5, 0), "conversation")[1]
    with pytest.raises(UserError, match=r"\(raft pairs"):
        load(rated("score", 5, 0))


def test_a_label_needs_no_flag():
    written = [row | {"score": 0} for row in rated("label", True, False)]
    assert "warning" not in load(written, "conversation")[1]
    with pytest.raises(UserError, match=r"raft sft trains on the good.*raft pairs"):
        load(written)


def test_pairs_are_made_from_lines_or_an_array(capsys):
    written = rated("score", 1, 0)
    Path("array.json").write_text(json.dumps(written, indent=1), encoding="utf-8-sig")
    for name in (write(written), write(written, "lines.json"), "array.json"):
        assert main(["pairs", name, "--output_file", f"{name}.jsonl"]) == 0
        assert load_rows(f"{name}.jsonl", kinds={"preference"}).rows[0].chosen == "good"
    Path("array.json").write_text("[1]")
    assert main(["pairs", "array.json", "--output_file", "pairs.jsonl"]) == 2
    assert "array.json[0]: found int" in capsys.readouterr().err
