"""Copies of prompts are recognised across data sets, in the split, and in the records of earlier releases."""

from pathlib import Path

import pytest

from raft.data import seen_prompts
from raft.data.messages import user
from raft.data.rows import Row
from raft.data.split import split_rows
from raft.rollout.samples import read_samples

RELEASES = Path(__file__).parents[1] / "releases"
STORIES = [f"Ann has {a} sheep. She buys {b} more. How many has she now?" for a in range(4) for b in range(5)]
WORDS = [f"the {size} {animal}" for size in ("big", "small") for animal in ("cat", "dog", "hen", "owl", "ant")]
QUESTIONS = [f"Who is in line {i}?" for i in range(10)]


def rows(texts, system=None):
    return [Row("", (user(text),)).with_system(system) for text in texts]


def num_seen(trained, evaluated):
    return sum(seen_prompts.were_seen([row.messages for row in evaluated], None, seen_prompts.digests_of_rows(trained)))


def each(form, texts):
    return rows(map(form.format, texts))


@pytest.mark.parametrize(
    "copies",
    [
        rows(text.upper() for text in STORIES),
        rows(text.replace("?", " ?").replace(". ", ".\n\n") for text in STORIES),
        each("{} Write only the number.", STORIES),
        each("Solve this problem. Think first.\nProblem: {}\nAnswer:", STORIES),
        rows(STORIES, "Be brief."),
        rows(STORIES[:10], "Be brief.") + rows(STORIES[10:]),
    ],
)
def test_copies_are_recognised_in_both_directions(copies):
    assert num_seen(rows(STORIES), copies) == num_seen(copies, rows(STORIES)) == 20


def test_an_instruction_may_replace_another():
    assert num_seen(each("{} Let's think step by step.", QUESTIONS), each("Be exact.\n{}", QUESTIONS)) == 10
    assert num_seen(each("Solve this problem. {}", QUESTIONS), each("Solve this problem:\n{}", QUESTIONS)) == 10


def test_a_long_run_of_signs_takes_no_time():
    drawings = each("Describe this. " + "-" * 200_000 + " {} x", range(6))
    assert num_seen(drawings, drawings) == 6


@pytest.mark.parametrize(
    ("trained", "evaluated"),
    [
        (rows(STORIES[:15]), rows(STORIES[15:])),  # all evaluated rows start with the same sentence
        (rows(STORIES[:5]), rows(STORIES[5:10])),  # and so do the trained ones
        (rows(STORIES), rows(text.replace("buys", "sells") for text in STORIES)),
        (rows(STORIES), rows(text.replace("she now", "she lost") for text in STORIES)),
        (each("Translate into French: {}", WORDS), each("Translate into German: {}", WORDS)),
        (each("The rate is 3.5 percent. {}", QUESTIONS), each("The rate is 4.2 percent. {}", QUESTIONS)),
        (each("Let x = -3 and y = 1,200. {}", QUESTIONS), each("Let x = 5 and y = 9. {}", QUESTIONS)),
        (each("Let x = a + b. {}", QUESTIONS), each("Let x = a - b. {}", QUESTIONS)),
        (each("Is it ≤ the price? {}", QUESTIONS), each("Is it ≥ the price? {}", QUESTIONS)),
        (each("दिन बताओ: {}", QUESTIONS), each("दान बताओ: {}", QUESTIONS)),
        (each("Is this a pet? {}", WORDS), each("Is this not a pet? {}", WORDS)),
        (each("翻译成法语。{}", WORDS), each("翻译成德语。{}", WORDS)),
        (each("Is it a prime? {}", range(10)), each("Write that number in binary. {}", range(10))),
        (rows(["Sort 1 23", "# #"]), rows(["Sort 12 3", "##"])),
        (
            [row for word in WORDS[:5] for row in each(f"I saw {word} {word[-3:]}. {{}}", QUESTIONS)],
            each("Bo is away. {}", QUESTIONS),
        ),
    ],
)
def test_other_prompts_stay_different(trained, evaluated):
    assert num_seen(trained, evaluated) == 0


@pytest.mark.parametrize("form", ["{}\n", " {}", "{} Write only the number."])
def test_the_split_keeps_copies_together(form):
    questions = [f"What is {a} + {b}?" for a in range(10) for b in range(6)]
    trained, held_out = split_rows(rows(questions) + each(form, reversed(questions)), 30)
    asked = [{row.messages[0]["content"].strip().partition("?")[0] for row in part} for part in (trained, held_out)]
    assert not asked[0] & asked[1]
    assert len(held_out) == 2 * len(asked[1]) >= 30


def test_a_record_of_an_earlier_release_still_names_its_prompts():
    run = RELEASES / "74bf0028/align_complete"
    prompts = [sample.prompt.messages for sample in read_samples(min(run.glob("iterations/*/samples.jsonl")))]
    assert prompts[0][-1]["content"] != prompts[0][-1]["content"].lower()
    assert all(seen_prompts.were_seen(prompts, None, seen_prompts.seen_by(str(run / "final"))))
