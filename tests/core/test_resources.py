"""Names of packaged files are accepted as paths, and are what records show. test_wheel.py installs them."""

import re
from pathlib import Path

import pytest

from raft.algorithms.loop.config import AlignConfig
from raft.cli.arguments import from_dict, help_text, parse
from raft.core import resources
from raft.core.errors import UserError
from raft.core.resources import located, named
from raft.core.settings import to_dict
from raft.runs.config_file import to_yaml
from raft.runs.resume_policy import check_settings_unchanged
from tests.conftest import ROOT


def test_names_become_paths_and_paths_names(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(ROOT)
    assert located("raft:zero2") == "scripts/deepspeed/zero2.json"
    assert located("raft:prompts,mine.jsonl") == "data/prompts/train.jsonl,mine.jsonl"
    assert located(["raft:sums", "x"]) == ["data/arithmetic/train.jsonl", "x"]
    assert located(None) is None
    monkeypatch.chdir(tmp_path)  # outside the repository, paths are absolute
    assert located("raft:zero2") == str(resources.ROOT / "scripts/deepspeed/zero2.json")
    for value in ("raft:zero2", "raft:prompts,mine.jsonl", ["raft:sums", "x"], "draft:x", 3):
        assert named(located(value)) == value
    with pytest.raises(
        UserError, match=r'^--deepspeed: got raft:zero4, expected raft: and one of .*Did you mean "zero3"'
    ):
        located("raft:zero4", "--deepspeed")


def test_flags_hold_paths_and_records_hold_names(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    flags = ["--config", "raft:default", "--deepspeed", "raft:zero2", "--judge", "mine=raft:harmless,label=0"]
    config = parse(AlignConfig, flags, prog="raft align")
    assert config.raft.dataset_path == str(ROOT / "data/arithmetic/train.jsonl")
    assert config.training.deepspeed == str(ROOT / "scripts/deepspeed/zero2.json")
    (judge,) = config.held_out.judges()
    assert (judge.name, judge.target, judge.options) == ("mine", located("raft:harmless"), {"label": "0"})
    record = to_yaml(config)
    assert str(ROOT) not in record
    for line in ("dataset_path: raft:sums", "deepspeed: raft:zero2", "- mine=raft:harmless,label=0"):
        assert line in record
    assert from_dict(AlignConfig, to_dict(config)) == config


def test_defaults_are_shown_by_name() -> None:
    page = " ".join(help_text(AlignConfig, prog="raft align").split())
    for default in ("otherwise raft:prompts.", "otherwise raft:held_out_prompts.", "(default: raft:helpful)"):
        assert default in page


def test_the_documentation_lists_all_names() -> None:
    listed = re.findall(r"`raft:([\w.]+)`", (ROOT / "data/README.md").read_text())
    assert listed == list(resources.FILES)


def test_runs_from_before_the_names_can_be_resumed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    config = from_dict(AlignConfig, {})
    recorded = to_dict(config)
    recorded["raft"]["dataset_path"] = "data/arithmetic/train.jsonl"
    recorded["reward"]["reward_model_or_path"] = "data/reward_models/helpful"
    assert check_settings_unchanged(config, recorded) == []
    recorded["raft"]["dataset_path"] = "data/prompts/held_out.jsonl"
    with pytest.raises(UserError, match=r"--dataset_path: the original run used data/prompts/held_out.jsonl"):
        check_settings_unchanged(config, recorded)
