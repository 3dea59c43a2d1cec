"""Failures at the end of a run are found before its first step, and leave no files."""

import builtins
import json
import shutil
from collections import namedtuple
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from raft.cli import main as cli
from raft.engine.engine import Engine
from raft.evaluation import plots
from raft.runs.run_directory import RunDirectory
from raft.stages import ending
from tests.conftest import run_ranks, skip_curves

PassMemory = namedtuple("PassMemory", "total used free")
COMMANDS = ("sft", "reward", "align")


@pytest.fixture
def flags(
    tiny_model: str, tiny_reward_model: str, conversations: str, preferences: str, prompts: str, tmp_path: Path
) -> dict[str, list[str]]:
    """Flags of a minimal run of each training command, with its own copy of the model."""
    model, data = tmp_path / "model", {"sft": conversations, "reward": preferences, "align": prompts}
    shutil.copytree(tiny_model, model)
    common = ["--model_name_or_path", str(model), "--output_dir", str(tmp_path / "out/run"), "--dtype", "fp32"]
    common += ["--max_steps", "1", "--per_device_train_batch_size", "4", "--skip", "checks"]
    found = {command: [*common, "--dataset_path", path] for command, path in data.items()}
    found["reward"] += ["--score_head_init", "small"]
    found["align"] += ["--reward_model_or_path", tiny_reward_model, "--num_raft_iteration", "1", "--raft_batch_size"]
    found["align"] += ["2", "--num_samples_per_prompt", "2", "--output_max_length", "4", "--num_eval_prompts", "2"]
    found["align"] += ["--no_reward_self_test", "--kl_num_responses", "0"]
    return found


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """A list with an item per optimizer step; plots and reports are not written."""
    taken: list[int] = []
    train_step = Engine.train_step

    def counted(engine: Engine, *arguments: Any, **options: Any) -> Any:
        taken.append(engine.num_steps)
        return train_step(engine, *arguments, **options)

    monkeypatch.setattr(Engine, "train_step", counted)
    save = plots.save
    skip_curves(monkeypatch)
    monkeypatch.setattr(plots, "save", save)  # the trial plot is tested here
    return taken


def refused(arguments: Sequence[str], capsys: pytest.CaptureFixture[str]) -> str:
    """The single line of an error."""
    capsys.readouterr()
    assert cli.main(list(arguments)) == 2
    (line,) = [line for line in capsys.readouterr().err.splitlines() if "error:" in line]
    return line


def no_trace(tmp_path: Path) -> bool:
    return sorted(path.name for path in tmp_path.iterdir()) == ["model"]


@pytest.mark.parametrize("command", COMMANDS)
def test_a_tokenizer_that_cannot_be_saved(
    command: str,
    flags: dict[str, list[str]],
    steps: list[int],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    from transformers import PreTrainedTokenizerBase

    def broken(*_: object, **__: object) -> None:
        raise TypeError("Object of type AddedToken is not JSON serializable")

    monkeypatch.setattr(PreTrainedTokenizerBase, "save_pretrained", broken)
    line = refused([command, *flags[command]], capsys)
    assert line == (
        f"raft {command}: error: --model_name_or_path: {tmp_path}/model: its tokenizer cannot be saved: "
        "Object of type AddedToken is not JSON serializable"
    )
    assert not steps
    assert no_trace(tmp_path)


@pytest.mark.parametrize("command", COMMANDS)
def test_generation_settings_that_cannot_be_saved(
    command: str,
    flags: dict[str, list[str]],
    steps: list[int],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The settings have an unknown kind. Reward models have none, and adapters are saved without."""
    from transformers import GenerationConfig

    def refuse(*_: object, **__: object) -> None:
        raise ValueError("flux_p is not a number")

    monkeypatch.setattr(GenerationConfig, "save_pretrained", refuse)
    flags[command] += ["--skip", "report"]
    if command == "reward":
        assert cli.main([command, *flags[command]]) == 0
        return
    line = refused([command, *flags[command]], capsys)
    assert "its generation_config.json cannot be saved: flux_p is not a number" in line
    assert not steps
    assert no_trace(tmp_path)
    assert cli.main([command, *flags[command], "--use_lora"]) == 0


@pytest.mark.parametrize("command", COMMANDS)
def test_a_disk_that_is_too_small(
    command: str,
    flags: dict[str, list[str]],
    steps: list[int],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The run needs what its plan says without extras; files of an earlier start count as free space."""
    flags[command] += ["--skip", "report"]
    off = ["--skip=best", "--save_every_n_iterations=0" if command == "align" else "--save_steps=0"]
    assert cli.main(["plan", command, *flags[command], *off, "--json"]) == 0
    planned = sum(json.loads(capsys.readouterr().out.splitlines()[-1])["disk"].values())
    free = [planned - 1]
    monkeypatch.setattr(shutil, "disk_usage", lambda path: PassMemory(2 * planned, 0, free[0]))
    line = refused([command, *flags[command]], capsys)
    assert f"error: --output_dir: got {tmp_path}/out/run with " in line
    assert not steps
    assert no_trace(tmp_path)
    free[0] += 1
    assert cli.main([command, *flags[command]]) == 0
    again = [command, *flags[command], "--overwrite_output_dir"]
    for missing in (0, 1):
        written = sum(path.stat().st_size for path in (tmp_path / "out/run").rglob("*") if path.is_file())
        free[0] = planned - written - missing
        assert missing or cli.main(again) == 0
    assert "error: --output_dir" in refused(again, capsys)
    assert (tmp_path / "out/run/summary.json").is_file()  # the run to be replaced


def test_reports_that_cannot_be_written(
    flags: dict[str, list[str]],
    steps: list[int],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    real = builtins.__import__

    def without_matplotlib(name: str, *arguments: Any, **options: Any) -> Any:
        if name.split(".")[0] == "matplotlib":
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        return real(name, *arguments, **options)

    monkeypatch.setattr(builtins, "__import__", without_matplotlib)
    monkeypatch.delenv("RAFT_TEST_STRICT")
    assert cli.main(["sft", *flags["sft"]]) == 0
    assert "plots and report cannot be written (ModuleNotFoundError: No module named" in capsys.readouterr().err


RANKS = """
import sys
from transformers import PreTrainedTokenizerBase
from raft.cli import main as cli
from raft.core import distributed

def broken(*_, **__):
    assert distributed.is_main()
    raise TypeError("not JSON")

PreTrainedTokenizerBase.save_pretrained = broken
code = cli.main(sys.argv[1:])
assert code == 2, code
print("every rank")
"""


def test_all_ranks_exit(flags: dict[str, list[str]], tmp_path: Path) -> None:
    """Otherwise the second would wait for the first: ``run_ranks`` fails unless every rank exits with 0."""
    arguments = [*flags["sft"], "--per_device_train_batch_size", "2"]
    assert "every rank" in run_ranks(RANKS, 2, "sft", *arguments, timeout=120)
    assert no_trace(tmp_path)


def test_a_killed_trial_does_not_block_the_run_directory(tmp_path: Path) -> None:
    (tmp_path / "run" / f"{ending.TRIAL_PREFIX}abc").mkdir(parents=True)
    RunDirectory(tmp_path / "run").check(resume=False, overwrite=False)
    (tmp_path / "run/notes.txt").touch()
    with pytest.raises(ValueError, match="is not empty"):
        RunDirectory(tmp_path / "run").check(resume=False, overwrite=False)


def test_the_trial_is_quick_and_leaves_nothing(tiny_model: str, tmp_path: Path) -> None:
    import time
    from types import SimpleNamespace

    from raft.core.config import ModelConfig, RunConfig
    from raft.models.auto import load_causal_lm
    from raft.models.tokenizer import load_tokenizer

    config: Any = SimpleNamespace(model=ModelConfig(model_name_or_path=tiny_model), run=RunConfig())
    model, run = load_causal_lm(config.model), RunDirectory(tmp_path / "runs/run")
    engine: Any = SimpleNamespace(module=model)
    ending.try_ending(run, engine, load_tokenizer(config.model), config, {})  # imports
    began = time.thread_time()
    ending.try_ending(run, engine, load_tokenizer(config.model), config, {})
    assert time.thread_time() - began < 1.0
    assert list(tmp_path.iterdir()) == []


def test_sampling_settings_without_do_sample_and_another_turn_end(
    flags: dict[str, list[str]], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """As in published models. Training and merging keep the temperature, but not what evaluation ignores."""
    from transformers import AutoModelForCausalLM

    flags["sft"] += ["--skip", "report"]
    model = tmp_path / "model"
    settings = {"temperature": 0.6, "top_p": 0.9, "eos_token_id": 0, "bos_token_id": 1}
    (model / "generation_config.json").write_text(json.dumps(settings))
    tokenizer = json.loads((model / "tokenizer_config.json").read_text())
    (model / "tokenizer_config.json").write_text(json.dumps(tokenizer | {"eos_token": "<|endoftext|>"}))
    assert cli.main(["sft", *flags["sft"]]) == 0
    said = "generation_config.json: do_sample enabled for temperature, top_p"
    assert said in capsys.readouterr().out.splitlines()
    adapter = [*flags["sft"], "--output_dir", str(tmp_path / "lora"), "--use_lora"]
    assert cli.main(["sft", *adapter]) == 0
    assert "generation_config" not in capsys.readouterr().out  # an adapter is saved without
    merged = ["--adapter", str(tmp_path / "lora/final"), "--output_dir", str(tmp_path / "merged")]
    assert cli.main(["merge", *merged]) == 0
    for directory in ("out/run/final", "merged"):
        found = AutoModelForCausalLM.from_pretrained(tmp_path / directory).generation_config
        assert (found.do_sample, found.temperature, found.top_p, found.eos_token_id) == (True, 0.6, None, [0, 2])
