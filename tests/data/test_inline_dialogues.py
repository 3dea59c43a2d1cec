"""Dialogues whose markers lack blank lines, as in DeepSpeed-Chat's files."""

import pytest

from raft.cli.main import main
from raft.runs.files import write_jsonl


@pytest.mark.parametrize("stage", ["sft", "reward", "align"])
@pytest.mark.parametrize(
    ("prompt", "template", "has_note"),
    [
        (" Human: Hi Assistant: Hello. Human: Why? Assistant:", "auto", True),
        ("Human: Hi\nAssistant:", "human_assistant", True),
        ("Human: Hi\n\nAssistant: Hello.\n\nHuman: Why?\n\nAssistant:", "auto", False),
        ("\n\nHuman: Hi Assistant:", "auto", True),
        ("Human: Hi Assistant:", "raw", False),
        ("Translate this. Human: Hi Assistant: Hello.", "auto", False),
        ("Human: is this word a noun?", "auto", False),
    ],
)
def test_markers_without_blank_lines_get_a_note(stage, prompt, template, has_note, talkative_model, tmp_path, capsys):
    write_jsonl(tmp_path / "pairs.jsonl", [{"prompt": prompt, "chosen": " Yes.", "rejected": " No."}])
    flags = [f"--dataset_path={tmp_path}/pairs.jsonl", f"--model_name_or_path={talkative_model}"]
    assert main(["preview", *flags, f"--stage={stage}", f"--template={template}"]) == 0
    assert ("1 x dialogue read as one user message" in capsys.readouterr().out) == has_note
