"""The configs and the checkers of published tasks."""

from pathlib import Path

import pytest

from benchmarks.tasks import rewards, trial
from raft.cli.main import main
from raft.runs.files import write_jsonl

ROWS = {
    "banking77": {"text": "Where is my card?", "category": "card_arrival"},
    "geoquery": {"question": "how large is texas", "query": "SELECT area FROM state"},
    "mbpp": {"text": "Write one.", "code": "def one():\r\n  return 1", "test_list": ["assert one() == 1"]},
    "word_problems": {"question": "What is 2 + 3?", "answer": "2 + 3 = <<2+3=5>>5\n#### 5"},
}
PROMPTS = {"mbpp": "Write one.\nIt must pass this test: assert one() == 1"}


@pytest.fixture(autouse=True)
def work(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("task", ROWS)
def test_a_config_gives_the_prompt_and_the_response(task, talkative_model, capsys):
    prompt, response, *_ = ROWS[task].values()
    write_jsonl(Path("rows.jsonl"), [ROWS[task]] * 2)
    flags = [f"--config={trial.CONFIGS}/{task}.yaml", "--dataset_path=rows.jsonl"]
    flags += [f"--model_name_or_path={talkative_model}", "--max_length=2000", "--num_shown=1"]
    for stage in ("align", "sft"):
        assert main(["preview", *flags, "--stage", stage]) == 0
        shown = "\n".join(line for line in capsys.readouterr().out.splitlines() if not line.startswith("   column"))
        assert PROMPTS.get(task, prompt) in shown
        is_listed = task == "banking77"  # by the system message
        assert shown.count(response.splitlines()[-1]) == (stage == "sft") + is_listed


def test_an_expression_counts_by_its_own_value():
    responses = ["14 - 5", "$3 × 3 = 10", "(20 - 2) / 2", "9", "14 - 4 = 9", "It is 14 - 5", "9 / 0", "14 -"]
    assert rewards.expression(responses, ["9"] * 8) == [1, 1, 1, 0, 0, 0, 0, 0]


def test_a_sentence_needs_every_concept_in_some_form_and_is_no_list():
    pytest.importorskip("simplemma")
    right = ["The men threw a ball.", "A man is throwing balls!"]
    wrong = [
        "A man has a ball.",
        "Here are man, throw, ball for you.",
        "A man stands. He throws a ball.",
        "Man throw ball.",
        "A man throws a ball to the",
        "A man sees a throw and a ball.",
        "A man is a type of ball that throws a type of man.",
    ]
    assert rewards.sentence(right + wrong, ["man_N#throw_V#ball_N"] * 9) == [1, 1] + [0] * 7
