"""The parts of benchmarks.tasks.paper that need no training: the division of the data, and the blind reading."""

import csv
from argparse import Namespace

from benchmarks.tasks.paper import Experiment, split
from raft.runs.files import write_jsonl


def pair(question, turn=""):
    start = f"\n\nHuman: {question}\n\nAssistant:{turn}"
    return {"chosen": f"{start} Yes.", "rejected": f"{start} No."}


def test_dialogues_with_the_same_opening_stay_in_one_part(tmp_path):
    turns = ("", " Why?\n\nHuman: Tell me.\n\nAssistant:")
    write_jsonl(tmp_path / "helpful-base.jsonl", [pair(f"Is it {i}?", turn) for i in range(100) for turn in turns])
    write_jsonl(tmp_path / "helpful-base-test.jsonl", [pair("Is it 7?")])
    parts = split(tmp_path)
    train, validation, test = ({row["chosen"].split("?")[0] for row in rows} for rows in parts.values())
    assert validation
    assert len(train) + len(validation) + len(test) == len(train | validation | test) == 100
    assert len(parts["train"]) + len(parts["validation"]) == 198


def test_a_reading_keeps_its_verdicts_and_counts_them_by_length(tmp_path):
    experiment = Experiment(tmp_path, Namespace(part="test", num_prompts=3))
    for name, responses in {"sft": ["aaaa"] * 3, "top": ["b" * 6, "b" * 7, "b" * 2]}.items():
        rows = [{"prompt": [{"role": "user", "content": "Hi"}], "response": one} for one in responses]
        write_jsonl(experiment.held_out / f"{name}.jsonl", rows)
    assert experiment.reading("top").startswith("0 of 3 verdicts")

    sheet = experiment.held_out / "blind/top.csv"
    header, *rows = csv.reader(sheet.read_text().splitlines())
    for row in rows:
        row[4] = "A" if len(row[2]) > len(row[3]) else "B"
    with sheet.open("w", newline="") as file:
        csv.writer(file).writerows([header, *rows])
    counts = [line.split()[-3:] for line in experiment.reading("top").splitlines()]
    assert counts == [["sft", "top", "tie"], ["1", "2", "0"], ["0", "1", "0"], ["1", "1", "0"]]  # all, similar, others
