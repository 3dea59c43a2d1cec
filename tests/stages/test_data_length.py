"""The default --max_length follows the data, and a limit that cuts answers gets a warning."""

import re
from pathlib import Path

import pytest
import yaml
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.data.messages import assistant, user
from raft.data.rows import Row
from raft.data.tokens.encoding import rows_to_measure
from raft.runs.files import write_jsonl
from raft.stages import fitting
from tests.published import raft

pytestmark = pytest.mark.usefixtures("no_reports")


@pytest.fixture
def limit_of(tmp_path, monkeypatch, tiny_model):
    """Train on pairs whose responses differ only after 1,300 tokens, and on short ones."""
    monkeypatch.chdir(tmp_path)
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    long = tokenizer.decode(tokenizer("the cat sat " * 1300, add_special_tokens=False).input_ids[:1300])

    def run(command, context=8192, num_short=1):
        AutoModelForCausalLM.from_pretrained(tiny_model, max_position_embeddings=context).save_pretrained("model")
        tokenizer.save_pretrained("model")
        texts = enumerate([long, long, *["a"] * num_short])
        write_jsonl(
            Path("a.jsonl"), [{"prompt": f"{i}", "chosen": f"{a} yes", "rejected": f"{a} no"} for i, a in texts]
        )
        flags = "--validation_split_percentage 0 --max_steps 1 --skip checks report --output_dir run"
        raft(f"{command} --model_name_or_path model --dataset_path a.jsonl {flags}")
        return yaml.safe_load(Path("run/config.yaml").read_text())["data"]["max_length"]

    return run


@pytest.mark.parametrize("command", ["sft", "reward", "dpo"])
def test_long_rows_stay_whole(limit_of, command, capsys):
    assert limit_of(command, num_short=198) == 1536
    raft(f"preview --stage {command} --model_name_or_path model --dataset_path a.jsonl")
    assert "truncated" not in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    ("command", "options", "limit", "lost"),
    [
        ("sft --max_length 1024", {}, 1024, "2 of 3 training rows lose the end of their answer"),
        ("dpo", {"context": 1100}, 1100, "2 of 3 training rows lose all that tells chosen from rejected"),
    ],
)
def test_a_limit_that_cuts_answers_is_named(limit_of, capsys, command, options, limit, lost):
    assert limit_of(command, **options) == limit
    warning = next(line for line in capsys.readouterr().err.splitlines() if lost in line)
    assert "(first: a.jsonl:1). Raise --max_length" in warning


def test_the_user_chooses_if_only_shorter_rows_fit_into_the_memory(limit_of, monkeypatch, capsys):
    monkeypatch.setattr(fitting, "choose_for_cpus", lambda config, *_: ({}, config.data.max_length > 1024))
    with pytest.raises(AssertionError):
        limit_of("sft")
    assert re.search(r"--max_length: .*\b1536 tokens.*--max_length 1024", capsys.readouterr().err)
    assert not Path("run").exists()
    assert limit_of("sft --no_check_memory") == 1536


def test_a_row_with_few_bytes_and_many_tokens_is_measured():
    texts = ["the cat sat on the mat " * 100] * 200 + ["1,7;" * 400]
    rows = [Row("", (user("Q"), assistant(text))) for text in texts]
    assert rows[-1] in rows_to_measure([Row("", text="A document."), *rows], 1024)
