"""rule:instructions through raft.score: verdicts by hand and beside lm-eval's, forms of the columns, and refusals."""

import gzip
import json
import random
import runpy
from functools import cache
from pathlib import Path

import pytest

import raft
from raft.core.errors import UserError
from raft.core.resources import located
from raft.rewards.rules.instructions import CHECKS
from raft.runs.files import read_jsonl
from tests.conftest import ROOT

nltk = pytest.importorskip("nltk")
langdetect = pytest.importorskip("langdetect")

IFEVAL = ROOT.parent / "shared/data/ifeval/test.jsonl.gz"
NEED_PUNKT = {"length_constraints:number_sentences", "change_case:capital_word_frequency"}
ENGLISH = "the weather is very nice and we are going to the park with the children"
FRENCH = "nous allons au parc avec les enfants parce qu'il fait beau"
FEW, MANY = {"relation": "less than"}, {"relation": "at least"}
# A kind, its arguments, a response that follows it, and one that just misses it.
CASES = [
    ("capital_word_frequency", {"capital_frequency": 3, "capital_relation": "at least"}, "I DON'T", "I DO Not"),
    ("english_capital", {}, ENGLISH.upper(), ENGLISH.upper() + "s"),
    ("english_lowercase", {}, ENGLISH, FRENCH),
    ("repeat_prompt", {"prompt_to_repeat": "Say hi."}, "say hi. Hi!", "Sure. Say hi."),
    ("two_responses", {}, "a\n******\nb\n******", "a ****** a"),
    ("number_placeholders", {"num_placeholders": 2}, "[a] and []", "[a] and [b\n]"),
    ("postscript", {"postscript_marker": "P.S."}, "Hi.\np. s. Bye", "Hi.\nPS Bye"),
    ("constrained_response", {}, "Well. My answer is no.", "My answer is No."),
    ("json_format", {}, '```json\n{"a": 1}\n```', 'Here: {"a": 1}'),
    ("multiple_sections", {"section_spliter": "Part", "num_sections": 2}, "Part 1 a Part2 b", "Part 1 a PART 2 b"),
    ("number_bullet_lists", {"num_bullets": 2}, "**A**\n* a\n  - b", "* a\n- b\n---"),
    ("number_highlighted_sections", {"num_highlights": 2}, "*a* and **b**", "**a** and * *"),
    ("title", {}, "<<A>> b", "<< >> b"),
    ("existence", {"keywords": ["cat", "dog"]}, "Cats, DOGS", "Cats"),
    ("forbidden_words", {"forbidden_words": ["cat", "dog"]}, "Cats", "A Dog."),
    ("frequency", {"keyword": "cat", "frequency": 2, **FEW}, "Cat", "Cat cats"),
    ("letter_frequency", {"letter": "b", "let_frequency": 3, "let_relation": "at least"}, "Bob b", "Bob"),
    ("response_language", {"language": "fr"}, FRENCH, ENGLISH),
    (
        "nth_paragraph_first_word",
        {"num_paragraphs": 2, "nth_paragraph": 2, "first_word": "so"},
        'a\n\n"So, b',
        "a\n\nSo b\n\nc",
    ),
    ("number_paragraphs", {"num_paragraphs": 2}, "***\na\n***\nb", "a\n***\n***\nb"),
    ("number_sentences", {"num_sentences": 3, **FEW}, "Dr. Lee paid 3.50 euros. Why?", "One. Two! Three?"),
    ("number_words", {"num_words": 3, **MANY}, "don't go", "do - go"),
    ("no_comma", {}, "a; b", "a, b"),
    ("end_checker", {"end_phrase": "Bye now."}, '"Hi. bye now."', "Bye now. Hi."),
    ("quotation", {}, '"a\nb"', '"'),
]
NAMES = {name.partition(":")[2]: name for name in CHECKS}


def row(response, *instructions):
    names, arguments = [NAMES.get(one[0], one[0]) for one in instructions], [one[1] for one in instructions]
    return {"prompt": "Q", "response": response, "instruction_id_list": names, "kwargs": arguments}


def verdicts(rows=None, options="", **flags):
    return [one["verdict"] == "correct" for one in raft.score(rows, reward="rule:instructions" + options, **flags)]


def test_each_kind_accepts_and_rejects():
    assert [case[0] for case in CASES] == [*NAMES]
    assert verdicts([row(case[2], case) for case in CASES]) == [True] * 25
    assert verdicts([row(case[3], case) for case in CASES]) == [False] * 25


def test_thoughts_are_not_checked_and_an_answer_is_needed():
    responses = ["<think>a, b</think>c", "<think>a b", "<think>a</think> "]
    assert verdicts([row(text, ("no_comma", {})) for text in responses]) == [True, False, False]


def test_loose_verdicts_and_partial_credit():
    rows = [row('Sure, here:\n**"a b"**', ("no_comma", {}), ("quotation", {}))]
    assert (verdicts(rows), verdicts(rows, ",loose=true")) == ([False], [True])
    rows = [row("a b", ("no_comma", {}), ("number_words", {"num_words": 3, **MANY}), ("title", {}), ("no_comma", {}))]
    whole, partial = (raft.score(rows, reward="rule:instructions" + more)[0] for more in ("", ",partial=true"))
    assert (whole["score"], partial["score"], partial["verdict"]) == (-1, -0.5, "wrong")
    assert partial["failures"] == {
        "instructions": "length_constraints:number_words: num_words=3, relation='at least', also " + NAMES["title"]
    }


@pytest.mark.parametrize("suffix", ["parquet", "csv"])
def test_tables_fill_arguments_with_nulls_or_hold_them_as_text(tmp_path, suffix):
    pandas = pytest.importorskip("pandas")
    table = pandas.DataFrame([row(case[place], case) for case in CASES for place in (2, 3)])
    if suffix == "csv":
        table.assign(kwargs=table["kwargs"].map(json.dumps)).to_csv(tmp_path / "rows.csv", index=False)
    else:
        table.to_parquet(tmp_path / "rows.parquet")
    assert verdicts(dataset_path=str(tmp_path / f"rows.{suffix}")) == [True, False] * 25


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (row("a", ("punctuation:no_commas", {})), 'found punctuation:no_commas.*Did you mean "punctuation:no_comma"'),
        (row("a", ("number_words", MANY)), "num_words: found None, expected an integer"),
        (row("a", ("number_words", {"num_words": 3, "relation": "over"})), "expected one of less than, at least"),
        (row("a", ("existence", {"keywords": "cat"})), "found 'cat', expected a list of words"),
        (row("a", ("title", {"num_words": 3})), "found num_words, expected none"),
        (row("a", ("response_language", {"language": "French"})), "found 'French', expected one of af, "),
        (row("a", ("title", {})) | {"kwargs": [{}, {}]}, "expected a list of 1"),
        ({"prompt": "Q", "response": "a"}, "no prompt has the column instruction_id_list"),
    ],
)
def test_invalid_instructions_are_refused(given, message):
    with pytest.raises(UserError, match=message):
        verdicts([given])


def test_a_wrong_option_is_refused():
    with pytest.raises(UserError, match="loose: got 'maybe'"):
        verdicts([row("a", ("title", {}))], ",loose=maybe")


@pytest.mark.parametrize("source", ["included", "ifeval"])
def test_verdicts_equal_those_of_lm_eval(monkeypatch, source):
    """Without NLTK's punkt_tab on the machine, lm-eval cannot check two kinds, and they are skipped."""
    pytest.importorskip("immutabledict")
    monkeypatch.setattr(nltk, "download", lambda name: None)
    monkeypatch.setattr(langdetect.DetectorFactory, "seed", 0)
    monkeypatch.setattr(langdetect, "detect", cache(langdetect.detect))  # lm-eval asks nine times about most responses
    theirs = pytest.importorskip("lm_eval.tasks.ifeval.utils").process_results
    if source == "ifeval" and not IFEVAL.exists():
        pytest.skip(f"needs {IFEVAL}")
    included = read_jsonl(Path(located("raft:held_out_instructions")))
    prompts = (
        included if source == "included" else [*map(json.loads, gzip.decompress(IFEVAL.read_bytes()).splitlines())]
    )
    try:
        nltk.data.find("tokenizers/punkt_tab")
    except LookupError:
        prompts = [one for one in prompts if NEED_PUNKT.isdisjoint(one["instruction_id_list"])]
    # lm-eval counts a random letter in place of a sign such as "#".
    prompts = [one for one in prompts if all(its.get("letter", "a").isalpha() for its in one["kwargs"])]
    draw, rows = random.Random(0), []
    for prompt in prompts:
        pieces = [text for case in CASES if NAMES[case[0]] in prompt["instruction_id_list"] for text in case[2:]]
        values = [value for its in prompt["kwargs"] for value in its.values()]
        pieces += [" ".join(one) if isinstance(one, list) else str(one) for one in values] + ["Sure, here:", "* a"]
        for _ in range(5 if source == "included" else 2):  # IFEval has four times as many prompts
            response = draw.choice([" ", "\n", "\n\n"]).join(draw.choices(pieces, k=draw.randint(1, 4)))
            rows.append({"key": 0, **prompt, "response": response})
    results = [theirs(one, [one["response"]]) for one in rows]
    for options, key in (("", "prompt_level_strict_acc"), (",loose=true", "prompt_level_loose_acc")):
        expected = [result[key] for result in results]
        assert verdicts(rows, options) == expected
        assert 0.1 < sum(expected) / len(expected) < 0.9


def test_the_included_prompts_are_those_of_their_script_and_valid(tmp_path):
    main = runpy.run_path(str(ROOT / "scripts/make_instruction_prompts.py"))["main"]
    main.__globals__["FOLDER"] = tmp_path
    main()
    train, held_out = (read_jsonl(Path(located(f"raft:{name}"))) for name in ("instructions", "held_out_instructions"))
    assert (train, held_out) == (read_jsonl(tmp_path / "train.jsonl"), read_jsonl(tmp_path / "held_out.jsonl"))
    assert len({one["prompt"] for one in train + held_out}) == 1128
    assert {name for one in held_out for name in one["instruction_id_list"]} == {*CHECKS}
    assert len(verdicts([one | {"response": "A, b."} for one in train + held_out])) == 1128
