"""Parts of the loop without a run."""

import json
from pathlib import Path

import pytest
from transformers import AutoTokenizer

from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.loop.progress import Progress
from raft.algorithms.loop.task_setup import load_prompts
from raft.cli.arguments import parse
from raft.core.settings import with_flags
from raft.data.chat.templates import ConversationTemplate


def test_seconds_are_logged_once() -> None:
    progress = Progress()
    progress.seconds = {"loading": 9.0, "evaluation": 4.0}
    assert progress.new_seconds("evaluation") == {"seconds/evaluation": 4.0}
    progress.seconds |= {"sampling": 2.0, "checkpoints": 1.0}
    assert progress.new_seconds() == {"seconds/sampling": 2.0, "seconds/checkpoints": 1.0}
    assert progress.new_seconds() == {}
    progress.seconds |= {"sampling": 5.0, "evaluation": 6.0}
    assert progress.new_seconds("evaluation") == {"seconds/evaluation": 2.0}
    assert progress.new_seconds() == {"seconds/sampling": 3.0}


def test_incompletely_rendered_prompts_are_counted(
    tiny_model: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    tokenizer.chat_template = "{% for m in messages if m['role'] != 'system' %}[{{ m['content'] }}]{% endfor %}"
    path = tmp_path / "prompts.jsonl"
    rows = [{"prompt": "Hi", "system": "Be kind."}, {"prompt": "Hello"}, {"prompt": "Bread " * 99}, {"prompt": "So?"}]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    flags = ["--dataset_path", str(path), "--prompt_max_length", "40", "--eval_dataset_path", str(path)]
    config = parse(AlignConfig, [*flags, "--raft_batch_size", "1"], prog="raft align")
    prompts, held_out = load_prompts(config, ConversationTemplate(tokenizer))
    assert (len(prompts), len(held_out)) == (3, 3)
    assert capsys.readouterr().out.splitlines() == [
        f"3 training prompts from {path}, 3 held-out; 2 dropped (longer than 40 tokens)",
        "2 prompts: system message dropped by the chat template",
    ]
    config = with_flags(config, {"eval_dataset_path": None, "validation_split_percentage": 50})
    load_prompts(config, ConversationTemplate(tokenizer))
    assert capsys.readouterr().out.splitlines() == [
        f"1 training prompts from {path}, 2 held-out; 1 dropped (longer than 40 tokens)",
        "1 prompts: system message dropped by the chat template",
    ]


def test_means_are_over_the_steps_that_have_the_metric() -> None:
    progress = Progress()
    for step in ({"loss": 1.0, "a": 2.0, "b": 4.0}, {"loss": 4.0, "a": 5.0}):
        progress.count_step(step | {"weight": step["loss"]})
    assert progress.end_training() == {"loss": 17 / 5, "a": 22 / 5, "b": 4.0}
    assert vars(progress) == vars(Progress())
