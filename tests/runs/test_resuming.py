"""Settings that a resumed run may change, and those that it reuses."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.ppo_config import PpoRunConfig
from raft.cli.arguments import from_dict, parse
from raft.core.config import TrainingConfig
from raft.core.errors import UserError
from raft.core.settings import flags_in, to_dict
from raft.runs.config_file import to_yaml
from raft.runs.resume_policy import (
    apply_recorded_settings,
    check_settings_unchanged,
    initial_step_settings,
    keep_rows_per_step,
)
from raft.stages.offline_config import DPOConfig
from raft.stages.reward_modeling import RewardModelingConfig
from raft.stages.sft import SFTConfig

RELIABILITY = Path(__file__).parents[2] / "docs" / "reliability.md"


def config(**settings: Any) -> AlignConfig:
    return from_dict(AlignConfig, settings)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"seed": 1}, "--seed: the original run used 0, got 1"),
        ({"temperature": 0.5}, "--temperature: the original run used 1.0, got 0.5"),
        ({"use_lora": True}, "--use_lora: the original run used false, got true"),
        # Otherwise best_iteration could name a policy whose weights no longer exist.
        ({"best_max_kl": 0.1}, "--best_max_kl: the original run used none, got 0.1"),
        ({"best_min_distinct_2": 0.8}, "--best_min_distinct_2: the original run used none, got 0.8"),
        ({"best_max_length_ratio": 1.5}, "--best_max_length_ratio: the original run used none, got 1.5"),
    ],
)
def test_changes_of_fixed_flags_are_refused(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError) as error:
        check_settings_unchanged(config(**changes), to_dict(config()))
    assert str(error.value).startswith(message)
    assert str(error.value).endswith("; this cannot change on resume. See docs/reliability.md.")


def test_free_flags_may_change() -> None:
    changed = config(logging_steps=5, save_steps=3, save_total_limit=2, output_dir="moved", resume="true",
                     eval_every_n_iterations=1, early_stopping="both", early_stopping_patience=5)  # fmt: skip
    assert check_settings_unchanged(changed, to_dict(config(eval_every_n_iterations=1))) == []


def test_discard_rules_take_effect_in_the_next_iteration() -> None:
    changed = check_settings_unchanged(config(discard_shorter_than=5, discard_regex=["#"]), to_dict(config()))
    assert changed == ["discard_regex", "discard_shorter_than"]
    # A longer run has another schedule, so samples in the journal may belong to a policy that it never reaches.
    assert check_settings_unchanged(config(num_raft_iteration=20, max_steps=9), to_dict(config())) == [
        "num_raft_iteration", "max_steps",
    ]  # fmt: skip


def test_new_flags_may_have_any_value() -> None:
    recorded = to_dict(config())
    del recorded["training"]["adam_beta1"], recorded["discard"]
    check_settings_unchanged(config(adam_beta1=0.8), recorded)


def test_settings_resolved_at_the_first_start_are_reused() -> None:
    recorded = to_dict(config(dtype="bf16", inference_batch_size_per_device=128))
    resumed = apply_recorded_settings(config(), recorded)
    assert (resumed.model.dtype, resumed.sampling.inference_batch_size_per_device) == ("bf16", 128)
    check_settings_unchanged(resumed, recorded)
    said = apply_recorded_settings(config(dtype="fp32"), recorded)
    assert said.model.dtype == "fp32"
    with pytest.raises(UserError, match="--dtype: the original run used bf16, got fp32"):
        check_settings_unchanged(said, recorded)


def test_the_recorded_reward_batch_size_is_reused() -> None:
    recorded = to_dict(config(reward_batch_size=32))
    resumed = apply_recorded_settings(config(), recorded)
    assert resumed.reward.reward_batch_size == 32
    assert check_settings_unchanged(resumed, recorded) == []


def test_docs_list_the_flags_that_may_change() -> None:
    declared: dict[str, set[str]] = {"free": set(), "rows_per_step": set(), "next_iteration": set(), "fixed": set()}
    for one in (AlignConfig(), SFTConfig(), RewardModelingConfig(), DPOConfig(), PpoRunConfig()):
        for _, flag, _ in flags_in(one):
            declared[flag.options.on_resume].add(flag.name)
    page = RELIABILITY.read_text(encoding="utf-8")
    section = page.partition("## Settings that may change on resume")[2].partition("\n## ")[0]
    policies = {"free:": "free", "free if": "rows_per_step", "from the": "next_iteration"}
    rows = re.findall(r"^\| (`--.*`) \| (free:|free if|from the)", section, re.MULTILINE)
    documented = {policy: set() for policy in policies.values()}
    for flags, words in rows:
        documented[policies[words]] |= set(re.findall(r"`--(\w+)`", flags))
    assert documented == {policy: flags for policy, flags in declared.items() if policy != "fixed"}


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [([], "false"), (["--resume"], "true"), (["--resume", "true"], "true"), (["--resume", "auto"], "auto")],
)
def test_resume_on_the_command_line(arguments: list[str], expected: str) -> None:
    assert parse(AlignConfig, [*arguments, "--output_dir", "x"], prog="raft align").run.resume == expected


@pytest.mark.parametrize("resume", ["true", "auto"])
def test_settings_of_the_run_need_not_be_repeated(tmp_path: Path, resume: str) -> None:
    started = config(seed=3, algorithm="grpo", num_raft_iteration=9, output_dir="before", overwrite_output_dir=True)
    (tmp_path / "config.yaml").write_text(to_yaml(started).replace("seed: 3", "seed: 3\n  of_another_version: 1"))
    arguments = ["--resume", resume, "--output_dir", str(tmp_path)]
    resumed = parse(AlignConfig, [*arguments, "--num_raft_iteration", "12"], prog="raft align")
    assert (resumed.run.seed, resumed.algorithm.algorithm, resumed.raft.num_raft_iteration) == (3, "grpo", 12)
    assert (resumed.run.output_dir, resumed.run.overwrite_output_dir) == (str(tmp_path), False)
    assert parse(AlignConfig, ["--output_dir", str(tmp_path)], prog="raft align").run.seed == 0, "a new run"


def test_resume_in_yaml_may_be_a_boolean() -> None:
    assert config(resume=True, output_dir="x").run.resume == "true"
    with pytest.raises(UserError, match=r'--resume: got "maybe", expected one of false, true, auto'):
        parse(AlignConfig, ["--resume", "maybe", "--output_dir", "x"], prog="raft align")
    with pytest.raises(UserError, match="--resume requires --output_dir"):
        config(resume="auto")


def training(size: int, accumulation: int) -> TrainingConfig:
    return TrainingConfig(per_device_train_batch_size=size, gradient_accumulation_steps=accumulation)


STARTED = {"processes": 2, "per_device_train_batch_size": 4, "gradient_accumulation_steps": 3}  # 24 rows per step
NOW = {"processes": 1, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 5}


@pytest.mark.parametrize(("processes", "accumulation"), [(1, 6), (2, 3), (3, 2), (6, 1)])
def test_another_number_of_processes_keeps_the_rows_per_step(processes: int, accumulation: int) -> None:
    kept, message = keep_rows_per_step(training(4, 3), STARTED, {}, processes)
    assert kept == accumulation
    assert training(4, kept).rows_per_step(processes) == 24
    assert (message is None) == (processes == 2)
    # The resolved value is recorded; the same command still gives the same.
    assert keep_rows_per_step(training(4, 3), STARTED, {"training": vars(training(4, kept))}, processes)[0] == kept


def test_flags_that_keep_the_rows_per_step_may_change() -> None:
    kept, message = keep_rows_per_step(training(2, 6), STARTED, {"training": vars(training(4, 3))}, 2)
    assert kept == 6
    assert message is not None
    assert message.startswith(
        "resuming on 2 processes (started on 2) with --per_device_train_batch_size 2 --gradient_accumulation_steps 6, "
        "which keeps 24 rows per step"
    )
    # The flags of its last start, on one process.
    assert keep_rows_per_step(training(2, 6), STARTED, {"training": vars(training(2, 6))}, 1)[0] == 12


@pytest.mark.parametrize(
    ("size", "accumulation", "processes", "message"),
    [
        (4, 1, 2, "got 8 = 4 .* Use --per_device_train_batch_size 4 --gradient_accumulation_steps 3, which keeps 24"),
        (8, 1, 1, "got 8 = 8 .* Use --per_device_train_batch_size 8 --gradient_accumulation_steps 3, which keeps 24"),
        (4, 3, 4, "got 48 = 4 .* Use --per_device_train_batch_size 3 --gradient_accumulation_steps 2, which keeps 24"),
        (4, 3, 5, r"got 60 = 4 .* Use a number of processes that divides 24\."),
    ],
)
def test_other_rows_per_step_are_refused_with_valid_flags(
    size: int, accumulation: int, processes: int, message: str
) -> None:
    begins = "--gradient_accumulation_steps: the original run used 24 rows per optimizer step, "
    with pytest.raises(UserError, match=begins + message):
        keep_rows_per_step(training(size, accumulation), STARTED, {"training": vars(training(4, 3))}, processes)


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        (json.dumps({"world_size": 8, "started_with": STARTED}), STARTED),
        ('{"raft": "0.1.0", "world_size": 8}', STARTED | {"processes": 8}),  # older than the record
        ("{}", NOW),
        (None, NOW),
        ('{"started_with": {"processes": 2}}', None),
        ('{"started_with": [2, 4, 3]}', None),
        ('{"raft": "0.1.0", "world_size": 0}', None),
        ('{"raft": "0.1.0", "world_size": true}', None),
    ],
)
def test_initial_step_settings(tmp_path: Path, environment: str | None, expected: dict[str, int] | None) -> None:
    if environment is not None:
        (tmp_path / "environment.json").write_text(environment)
    (tmp_path / "config.yaml").write_text(to_yaml(SFTConfig(training=training(4, 3))))
    if expected is not None:
        assert initial_step_settings(tmp_path, NOW) == expected
    else:
        with pytest.raises(UserError, match=r"environment\.json or config\.yaml has invalid step settings"):
            initial_step_settings(tmp_path, NOW)
