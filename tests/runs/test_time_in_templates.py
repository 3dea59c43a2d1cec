"""A chat template that reads the time gets that of the run's first start, also on resume."""

import json
import shutil
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from raft.cli import main as cli
from raft.data.chat import jinja_template
from raft.models.tokenizer import load_tokenizer
from raft.rewards.models.contract import ContractTokenizer, RewardContract
from raft.rewards.models.reward_model import RewardModel, load_reward_model
from tests.conftest import CHAT_TEMPLATE
from tests.stages.runs import copied_after

DATED = "{{ strftime_now('%d %b %Y') }}\n" + CHAT_TEMPLATE
MONDAY, TUESDAY = datetime(2026, 1, 5, 23, 59), datetime(2026, 1, 6, 0, 1)
UNFITTED = ["--score_head_init", "zero", "--skip", "checks"]


@pytest.fixture(autouse=True)
def own_clock(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Give each command its own clock, as if in its own process; plots are not drawn."""
    for name in ("curves.draw_align_curves", "curves.draw_training_curves", "page.page.write_page"):
        monkeypatch.setattr(f"raft.evaluation.{name}", lambda path, **_: None)
    yield
    jinja_template.fix_run_time(None)


def at(now: datetime, monkeypatch: pytest.MonkeyPatch, *arguments: object) -> int:
    """Run a command as if it was started at this time."""
    jinja_template.fix_run_time(None)
    monkeypatch.setattr(jinja_template, "_process_start", lambda: now)
    return cli.main([str(argument) for argument in arguments])


@pytest.fixture
def model(tiny_model: str, tmp_path: Path) -> Path:
    shutil.copytree(tiny_model, tmp_path / "model")
    (tmp_path / "model/chat_template.jinja").write_text(DATED)
    return tmp_path / "model"


@pytest.fixture
def sft(model: Path, conversations: str, tmp_path: Path) -> list[object]:
    return [
        "sft", "--model_name_or_path", model, "--dataset_path", conversations, "--output_dir", tmp_path / "run",
        "--dtype", "fp32", "--save_steps", 1, "--skip", "checks", "report", "--per_device_train_batch_size", 2,
    ]  # fmt: skip


def load(directory: Path) -> RewardModel:
    return load_reward_model(str(directory), base=None, dtype="fp32", batch_size=8)


def environment(run: Path) -> Any:
    return json.loads((run / "environment.json").read_text())


def test_a_resumed_run_keeps_its_time(
    sft: list[object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run = tmp_path / "run"
    assert at(MONDAY, monkeypatch, *sft, "--max_steps", 1) == 0
    before = environment(run)
    assert before["time"] == "2026-01-05T23:59:00"
    for steps in (2, 3):  # the record survives a resume
        assert at(TUESDAY, monkeypatch, *sft, "--max_steps", steps, "--resume") == 0
        assert {key: environment(run)[key] for key in ("time", "inputs")} == {
            key: before[key] for key in ("time", "inputs")
        }
    other = [*sft[:6], tmp_path / "other", *sft[7:]]
    assert at(TUESDAY, monkeypatch, *other, "--max_steps", 1) == 0
    found = environment(tmp_path / "other")
    assert found["time"] == "2026-01-06T00:01:00"
    assert (
        found["inputs"]["--dataset_path"] != before["inputs"]["--dataset_path"]
    )  # which shows that the template has seen it


def test_missing_and_invalid_records(
    sft: list[object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "run/environment.json"
    assert at(MONDAY, monkeypatch, *sft, "--max_steps", 1) == 0
    found = json.loads(path.read_text())
    del found["time"]
    path.write_text(json.dumps(found))
    assert at(MONDAY, monkeypatch, *sft, "--max_steps", 2, "--resume") == 0
    assert environment(tmp_path / "run")["time"] == "2026-01-05T23:59:00"
    for wrong in ("yesterday", 5):
        path.write_text(json.dumps(found | {"time": wrong}))
        assert at(TUESDAY, monkeypatch, *sft, "--max_steps", 3, "--resume") == 2
        message = f"{path}: time: found {wrong!r}, expected one such as 2026-01-31T12:00:00."
        assert f"raft sft: error: --resume: {message}" in capsys.readouterr().err


def test_align_resumed_after_midnight(
    model: Path,
    tiny_reward_model: str,
    prompts: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its prompts and training rows equal those of an uninterrupted run."""
    flags = [
        "align", "--model_name_or_path", model, "--reward_model_or_path", tiny_reward_model, "--dataset_path", prompts,
        "--dtype", "fp32", "--raft_batch_size", 2, "--num_samples_per_prompt", 2, "--output_max_length", 4,
        "--per_device_train_batch_size", 2, "--no_reward_self_test", "--reward_dtype", "fp32",
        "--kl_num_responses", 0, "--num_train_epochs", 1, "--num_raft_iteration", 2,
    ]  # fmt: skip
    whole, broken = tmp_path / "whole", tmp_path / "broken"
    with copied_after(1, broken):
        assert at(MONDAY, monkeypatch, *flags, "--output_dir", whole) == 0
    assert at(TUESDAY, monkeypatch, *flags, "--output_dir", broken, "--resume") == 0
    name = "iterations/0002/samples.jsonl"
    assert environment(whole)["inputs"] == environment(broken)["inputs"]
    assert [json.loads(line)["prompt"] for line in (whole / name).read_text().splitlines()] == [
        json.loads(line)["prompt"] for line in (broken / name).read_text().splitlines()
    ]


TWO = """
import json, sys
from datetime import datetime
from raft.cli import main as cli
from raft.core import distributed
from raft.data.chat import jinja_template as clock
clock._process_start = lambda: datetime(2026, 1, 5 + distributed.rank(), 12)
assert cli.main(sys.argv[1:]) == 0
print(json.dumps(distributed.all_gather(clock.run_time().isoformat())))
"""


def test_all_ranks_have_the_time_of_the_first(sft: list[object], tmp_path: Path) -> None:
    from tests.conftest import run_ranks

    output = run_ranks(TWO, 2, *sft, "--max_steps", 1, timeout=200)
    assert json.loads(output.splitlines()[-1]) == ["2026-01-05T12:00:00"] * 2


def test_a_reward_model_formats_texts_with_the_time_of_its_training(
    model: Path, preferences: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flags = ["--model_name_or_path", model, "--dataset_path", preferences, "--output_dir", tmp_path / "run"]
    flags += ["--dtype", "fp32", "--num_train_epochs", 4, "--learning_rate", 1e-3, "--no_use_lora", *UNFITTED]
    assert at(MONDAY, monkeypatch, "reward", *flags) == 0
    final = tmp_path / "run/final"
    contract = RewardContract.load(str(final))
    assert contract is not None
    assert contract.time == "2026-01-05T23:59:00"
    assert contract.examples  # so that the self-test compares scores as well
    jinja_template.fix_run_time(None)
    monkeypatch.setattr(jinja_template, "_process_start", lambda: TUESDAY)
    scorer = load(final)  # the self-test fails if texts or scores differ from training
    text = scorer.reader.text(({"role": "user", "content": "Hello"},), "Hi")
    assert text.startswith("05 Jan 2026\n")
    assert text == contract.rendered_example
    assert scorer.reader.template.default_system_prompt == contract.default_system_prompt


def test_a_reward_model_with_another_recorded_time_is_refused(
    model: Path, preferences: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from raft.core.errors import UserError

    flags = ["--model_name_or_path", model, "--dataset_path", preferences, "--output_dir", tmp_path / "run"]
    flags += ["--dtype", "fp32", "--max_steps", 1, "--no_use_lora", *UNFITTED]
    assert at(MONDAY, monkeypatch, "reward", *flags) == 0
    path = tmp_path / "run/final/reward_model.json"
    found = json.loads(path.read_text())
    path.write_text(json.dumps(found | {"time": "2026-02-05T10:00:00"}))
    with pytest.raises(UserError, match="a dialogue is now rendered as '05 Feb 2026"):
        load(path.parent)
    path.write_text(json.dumps(found | {"time": "soon"}))
    with pytest.raises(UserError, match=r'reward_model.json: time: got "soon", expected a time such as 2026-01-31T'):
        load(path.parent)
    path.write_text(json.dumps({key: value for key, value in found.items() if key != "time"}))
    load(path.parent)  # of an earlier version: formatted with the current time


def test_contracts_of_templates_without_a_time_have_none(tiny_model: str) -> None:
    from raft.core.config import ModelConfig
    from raft.rewards.models.contract import record_rendering

    tokenizer = load_tokenizer(ModelConfig(model_name_or_path=tiny_model))
    assert record_rendering(RewardContract(), tokenizer).time is None
    tokenizer.chat_template = DATED
    contract = record_rendering(RewardContract(), tokenizer)
    assert contract.time == jinja_template.run_time().isoformat()
    dated = ContractTokenizer(tokenizer, RewardContract(time="2020-02-29T08:00:00"))
    assert dated.text(({"role": "user", "content": "Hello"},), "Hi").startswith("29 Feb 2020\n")
