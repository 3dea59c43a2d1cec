"""The default --max_length follows the data, and a limit that cuts answers gets a warning."""

from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.planning.machine import this_machine
from raft.runs.files import write_jsonl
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
    assert limit_of(command) == 1536
    raft(f"preview --stage {command} --model_name_or_path model --dataset_path a.jsonl")
    assert "truncated" not in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    ("command", "options", "limit", "lost"),
    [
        ("sft --max_length 1024", {}, 1024, "2 of 3 training rows lose the end of their answer"),
        ("sft", {"num_short": 198}, 1024, "2 of 200 training rows lose the end of their answer"),
        ("dpo", {"context": 1100}, 1100, "2 of 3 training rows lose all that tells chosen from rejected"),
    ],
)
def test_a_limit_that_cuts_answers_is_named(limit_of, capsys, command, options, limit, lost):
    assert limit_of(command, **options) == limit
    warning = next(line for line in capsys.readouterr().err.splitlines() if lost in line)
    assert "(first: a.jsonl:1). Raise --max_length" in warning


def test_the_limit_stays_within_the_memory(limit_of, monkeypatch, capsys):
    machine = this_machine(Path(), 1)
    monkeypatch.setattr("raft.stages._offline.data_length.this_machine", lambda *_: replace(machine, memory=2**20))
    assert limit_of("sft") == 1024
    assert "--max_length 1536 would suit the data" in capsys.readouterr().err
