"""Resuming from a checkpoint equals an uninterrupted run bit for bit; checkpoints are atomic."""

import json
import os
import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from raft.core.errors import UserError
from raft.core.internals.deepspeed_checkpoints import copy_flat_range, reshard_stage_1_2, reshard_stage_3
from raft.engine import checkpoint
from raft.engine.checkpoint import (
    check_resumable,
    follow_schedule,
    load_latest,
    save_checkpoint,
    seed_for_new_world_size,
)
from raft.runs.manifest import write_manifest
from raft.runs.run_directory import RunDirectory
from tests.engine.cases import NEVER_SAVED, ON_ONE, ON_TWO, SAVED, Results, on_both
from tests.engine.scenarios import Case, launch, run_directory

RESHARDED = [(1, case) for case in SAVED if case in ON_TWO]
TO_TWO = ["fp32-zero0", "bf16-zero0", "fp32-zero1", "bf16-zero2-offload", "fp32-zero3", "bf16-zero3-lora"]
RESHARDED += [(2, case) for case in SAVED if case.name.removeprefix("saved-") in TO_TWO]


def continuing(case: Case, prefix: str = "", **changes: Any) -> Case:
    """A case that continues from the checkpoint of another."""
    return replace(case, name=prefix + case.name, load=case.name, save_after=(), export=False, **changes)


@pytest.fixture(scope="module")
def resumed(tiny_model: str, engine_directory: Path, results: Results) -> Results:
    """Resume from the checkpoints in new processes; incomplete later checkpoints are ignored.

    The cases named ``resharded-`` load them on two ranks instead of one, and on one instead of two.
    """
    by_size = {}
    for world_size, launched in ((1, ON_ONE), (2, ON_TWO)):
        saved = [case for case in SAVED if case in launched]
        for case in saved:
            checkpoints = run_directory(engine_directory, case.name, world_size) / "checkpoints"
            assert names(checkpoints) == ["000002"]
            (checkpoints / "000003").mkdir()
            (checkpoints / "000004.part").mkdir()
            (checkpoints / "000004.part" / checkpoint.STATE).write_text('{"num_steps": 4}')
        by_size[world_size] = [continuing(case) for case in saved]
    for world_size, cases in by_size.items():
        other = 3 - world_size
        cases += [continuing(case, "resharded-", load_from=other) for to, case in RESHARDED if to == world_size]
        cases.append(continuing(SAVED[0], "reset-", load_from=other, forget=True))
    return {size: launch(engine_directory, tiny_model, size, cases) for size, cases in by_size.items()}


@pytest.mark.parametrize(("world_size", "name"), on_both(SAVED))
def test_steps_after_resuming_equal_those_of_an_uninterrupted_run(
    results: Results, resumed: Results, world_size: int, name: str
) -> None:
    expected, actual = results[world_size][name], resumed[world_size][name]
    assert actual["resumed_at"] == 2
    assert len(expected["metrics"]) == 4
    assert actual["metrics"] == expected["metrics"][2:]  # exactly: loss, gradient norm and learning rate
    assert actual["weights"].keys() == expected["weights"].keys()
    for weight, value in expected["weights"].items():
        assert torch.equal(actual["weights"][weight], value), weight


def distance(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> float:
    """Largest difference of any weight."""
    return max((one[name] - other[name]).abs().max().item() for name in one)


@pytest.mark.parametrize(("world_size", "case"), RESHARDED, ids=lambda value: getattr(value, "name", value))
def test_the_optimizer_state_is_the_same_on_another_number_of_ranks(
    resumed: Results, world_size: int, case: Case
) -> None:
    """Weights and moments are bitwise equal."""
    expected, actual = resumed[3 - world_size][case.name], resumed[world_size][f"resharded-{case.name}"]
    assert actual["state"] == expected["state"]
    assert actual["resumed_at"] == 2
    for before, after in [
        (expected["loaded"], actual["loaded"]),
        *((expected["moments"][key], actual["moments"][key]) for key in ("exp_avg", "exp_avg_sq")),
    ]:
        assert before.keys() == after.keys()
        assert any(value.any() for value in before.values())
        assert distance(before, after) == 0


@pytest.mark.parametrize(
    ("world_size", "case"),
    [(to, case) for to, case in RESHARDED if case.dtype == "fp32" and not case.lora],
    ids=lambda value: getattr(value, "name", value),
)
def test_steps_are_the_same_up_to_rounding_on_another_number_of_ranks(
    results: Results, resumed: Results, world_size: int, case: Case
) -> None:
    expected, actual = results[3 - world_size][case.name], resumed[world_size][f"resharded-{case.name}"]
    assert [step.keys() for step in actual["metrics"]] == [step.keys() for step in expected["metrics"][2:]]
    for before, after in zip(expected["metrics"][2:], actual["metrics"], strict=True):
        assert after == {name: pytest.approx(value, rel=1e-5) for name, value in before.items()}
        assert after["learning_rate"] == before["learning_rate"]
    assert distance(expected["weights"], actual["weights"]) < 1e-6


@pytest.mark.parametrize("world_size", [1, 2])
def test_steps_differ_without_the_moments(results: Results, resumed: Results, world_size: int) -> None:
    expected, reset = results[3 - world_size]["saved-fp32-zero0"], resumed[world_size]["reset-saved-fp32-zero0"]
    assert distance(expected["weights"], reset["weights"]) > 1e-3  # a thousand times the rounding error


@given(sizes=st.lists(st.integers(1, 5), min_size=1, max_size=5), data=st.data())
def test_copy_a_range_of_concatenated_tensors(sizes: list[int], data: st.DataObject) -> None:
    total = sum(sizes)
    values = torch.arange(1.0, total + 1)
    start, length = data.draw(st.integers(0, total + 3)), data.draw(st.integers(0, total + 3))
    end = data.draw(st.integers(0, total))
    padded = torch.cat([torch.where(torch.arange(total) < end, values, 0.0), torch.zeros(2 * total + 6)])
    found = copy_flat_range(values.split(sizes), start=start, length=length, end=end)
    assert torch.equal(found, padded[start : start + length])


def shard(**changes: Any) -> dict[str, Any]:
    """The shard of five weights that one of two ranks saved, with changes."""
    default = {"base_optimizer_state": {"state": {}}, "single_partition_of_fp32_groups": [torch.zeros(2)]}
    return default | {"fp32_flat_groups": [torch.zeros(3)], "optimizer_state_dict": {"state": {}}} | changes


def test_unsupported_layouts_of_the_optimizer_state_are_rejected() -> None:
    """Stages 1 and 2 cut five weights into 2 and 3; stage 3 into 3 and, with padding, 3."""
    weights = SimpleNamespace(numel=lambda: 5, ds_numel=5)
    layout = {"round_robin_gradients": False, "single_partition_of_fp32_groups": [torch.zeros(5)]}
    layout |= {"round_robin_bit16_groups": [[weights]], "round_robin_bit16_padding": [[0]], "fp16_groups": [[weights]]}
    optimizer, round_robin = SimpleNamespace(**layout), SimpleNamespace(**layout | {"round_robin_gradients": True})
    last = shard(single_partition_of_fp32_groups=[torch.zeros(3)])
    reshard_stage_1_2(optimizer, [shard(), last])
    for shards, reshard, layout_of, reason in [
        ([shard(), last], reshard_stage_1_2, round_robin, "round_robin_gradients is set"),
        (
            [shard(base_optimizer_state=[]), last],
            reshard_stage_1_2,
            optimizer,
            "saved with elastic_checkpoint",
        ),
        ([shard(), shard()], reshard_stage_1_2, optimizer, "do not add up to the weights"),
        (
            [shard(), shard(fp32_flat_groups=[torch.zeros(5)])],
            reshard_stage_3,
            optimizer,
            "do not add up",
        ),
    ]:
        with pytest.raises(UserError, match=f"--resume: cannot re-shard .*{reason}.* the original number"):
            reshard(layout_of, shards)


def test_ranks_have_different_reproducible_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    states = [torch.Generator().manual_seed(seed).get_state() for seed in (0, 1)]
    places = [(rank, size) for size in (1, 2, 3) for rank in range(size)]

    def seeds() -> list[int]:
        values = []
        for rank, size in places:
            monkeypatch.setattr("raft.core.distributed.rank", lambda rank=rank: rank)
            monkeypatch.setattr("raft.core.distributed.world_size", lambda size=size: size)
            values += [seed_for_new_world_size(state, step) for state in states for step in (2, 12)]
        return values

    assert len(set(seeds())) == 4 * len(places)
    assert seeds() == seeds()


@pytest.mark.parametrize(("world_size", "name"), on_both(SAVED))
def test_a_checkpoint_restores_the_state_of_the_stage(resumed: Results, world_size: int, name: str) -> None:
    assert resumed[world_size][name]["state"] == {"number": 2, "num_steps": 2, "log_length": 0, "cursor": [1, 2]}


@pytest.mark.parametrize("case", NEVER_SAVED, ids=lambda case: case.name)
def test_saving_does_not_disturb_the_run(results: Results, case: Case) -> None:
    saved, unsaved = results[1][case.name.removeprefix("never-")], results[1][case.name]
    assert saved["metrics"] == unsaved["metrics"]


def test_checkpoints_of_adapters_exclude_the_frozen_weights(results: Results, engine_directory: Path) -> None:
    checkpoints = run_directory(engine_directory, "saved-fp32-zero0-lora", 1) / "checkpoints"
    file = checkpoints / "000002/model/engine/mp_rank_00_model_states.pt"
    saved = torch.load(file, weights_only=True)["module"]
    # DeepSpeed excludes parameters by name, and misses the second name of tied weights.
    others = [name for name in saved if "lora_" not in name and "lm_head" not in name]
    assert len(saved) >= 14
    assert others == []


class FakeEngine:
    """Saves its number of steps instead of weights."""

    def __init__(self, num_steps: int = 0) -> None:
        self.num_steps = num_steps

    def save_state(self, directory: Path) -> None:
        (directory / "weights").write_text(str(self.num_steps))

    def load_state(self, directory: Path) -> None:
        self.num_steps = int((directory / "weights").read_text())


class FailingEngine(FakeEngine):
    """Fails while saving."""

    def save_state(self, directory: Path) -> None:
        super().save_state(directory)
        raise OSError("no space left on device")


@pytest.fixture(autouse=True)
def fake_engines_save_themselves(monkeypatch: pytest.MonkeyPatch) -> None:
    """Real engines run only in subprocesses, which this does not affect."""
    monkeypatch.setattr(checkpoint, "save_engine", lambda engine, directory, _: engine.save_state(directory))
    monkeypatch.setattr(checkpoint, "load_engine", lambda engine, directory: engine.load_state(directory))


def names(checkpoints: Path) -> list[str]:
    """Names of all files in a directory."""
    return sorted(path.name for path in checkpoints.iterdir())


def complete_checkpoints(checkpoints: Path) -> list[Path]:
    found = (path.parent for path in checkpoints.glob("*/manifest.json"))
    return sorted(path for path in found if re.fullmatch(r"[\d-]+", path.name))


def save(checkpoints: Path, number: int, keep: int = 1, engine: type[FakeEngine] = FakeEngine) -> None:
    """Save a checkpoint of a fake engine."""
    save_checkpoint({"model": engine(number)}, RunDirectory(checkpoints.parent), number, {}, keep=keep)  # type: ignore[arg-type]


@pytest.fixture
def checkpoints(tmp_path: Path) -> Path:
    return tmp_path / "checkpoints"


def test_engines_are_saved_and_restored_together_by_name(checkpoints: Path) -> None:
    """Such as a policy and its critic; the steps of the first one count."""
    run = RunDirectory(checkpoints.parent)
    save_checkpoint({"policy": FakeEngine(7), "critic": FakeEngine(3)}, run, 2, {})  # type: ignore[dict-item]
    engines = {"policy": FakeEngine(), "critic": FakeEngine()}
    assert load_latest(engines, run)["num_steps"] == 7  # type: ignore[arg-type]
    assert [engine.num_steps for engine in engines.values()] == [7, 3]
    with pytest.raises(OSError, match="no space left"):  # saves none of them
        save_checkpoint({"policy": FakeEngine(8), "critic": FailingEngine(4)}, run, 3, {})  # type: ignore[dict-item]
    assert [path.name for path in complete_checkpoints(checkpoints)] == ["000002"]


def test_an_old_checkpoint_without_names_of_engines(checkpoints: Path) -> None:
    save(checkpoints, 2)
    folder = checkpoints / "000002"
    (folder / "model/weights").rename(folder / "weights")
    (folder / "model").rmdir()
    (folder / "manifest.json").unlink()
    write_manifest(folder)
    engine = FakeEngine()
    load_latest({"policy": engine}, RunDirectory(checkpoints.parent))  # type: ignore[dict-item]
    assert engine.num_steps == 2


@pytest.mark.parametrize(("keep", "expected"), [(1, ["000006"]), (2, ["000004", "000006"])])
def test_the_newest_checkpoints_are_kept(checkpoints: Path, keep: int, expected: list[str]) -> None:
    for number in (2, 4, 6):
        save(checkpoints, number, keep)
    assert names(checkpoints) == expected
    assert json.loads((checkpoints / "000006/state.json").read_text())["number"] == 6


def test_the_old_checkpoint_is_deleted_after_the_new_one_is_complete(
    checkpoints: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(checkpoints, 2)
    seen = []

    def observe(path: Path) -> None:
        seen.append((path.name, [p.name for p in complete_checkpoints(checkpoints)]))
        shutil_rmtree(path)

    shutil_rmtree = checkpoint.shutil.rmtree
    monkeypatch.setattr(checkpoint.shutil, "rmtree", lambda path, **options: observe(path) if path.exists() else None)
    save(checkpoints, 4)
    assert seen == [("000002", ["000002", "000004"])]


def test_a_killed_deletion_is_completed(checkpoints: Path) -> None:
    run = RunDirectory(checkpoints.parent)
    save(checkpoints, 4)
    for number in ("000002", "000003-000007"):
        (checkpoints / number).mkdir()
        (checkpoints / number / "state.json").touch()  # the manifest is gone already
    load_latest({"model": FakeEngine()}, run)  # type: ignore[arg-type]
    assert names(checkpoints) == ["000004"]


@pytest.mark.parametrize("when", ["saving", "listing", "renaming"])
def test_after_a_crash_the_old_checkpoint_is_the_latest(
    checkpoints: Path, monkeypatch: pytest.MonkeyPatch, when: str
) -> None:
    run = RunDirectory(checkpoints.parent)
    save(checkpoints, 2)
    written = {"000002": (checkpoints / "000002/manifest.json").read_bytes()}

    def fail(old: Path, new: Path) -> None:
        name = {"listing": "manifest.json", "renaming": "000004"}[when]
        if new.name == name:
            raise OSError("killed")
        os_replace(old, new)

    os_replace = os.replace
    with monkeypatch.context() as patched:
        if when != "saving":
            patched.setattr(os, "replace", fail)
        with pytest.raises(OSError, match=r"killed|no space"):
            save(checkpoints, 4, engine=FailingEngine if when == "saving" else FakeEngine)
    assert names(checkpoints) == ["000002"]
    (checkpoints / "000004.part").mkdir()  # a killed process cannot clean up
    engine = FakeEngine()
    assert load_latest({"model": engine}, run)["number"] == 2  # type: ignore[arg-type]
    assert engine.num_steps == 2
    assert (checkpoints / "000002/manifest.json").read_bytes() == written["000002"]
    save(checkpoints, 4)  # replaces the incomplete one
    assert names(checkpoints) == ["000004"]


def test_metrics_after_the_checkpoint_are_removed(checkpoints: Path) -> None:
    run = RunDirectory(checkpoints.parent)
    for step in range(1, 6):
        run.log({"step": step, "train/loss": 1.0})
        if step == 3:
            save(checkpoints, 3)
    load_latest({"model": FakeEngine()}, run)  # type: ignore[arg-type]
    lines = (run.path / "metrics.jsonl").read_text().splitlines()
    assert [json.loads(line)["step"] for line in lines] == [1, 2, 3]


def test_without_a_checkpoint_a_run_starts_again(checkpoints: Path) -> None:
    run, engine = RunDirectory(checkpoints.parent), FakeEngine()
    run.log({"step": 1})
    (checkpoints / "000002.part").mkdir(parents=True)  # incomplete
    assert load_latest({"model": engine}, run) == {}  # type: ignore[arg-type]
    assert engine.num_steps == 0
    assert (run.path / "metrics.jsonl").read_text() == ""


def corrupt(path: Path, how: str) -> None:
    """Delete, truncate or change a file."""
    content = path.read_bytes()
    if how == "deleted":
        path.unlink()
    elif how == "truncated":
        path.write_bytes(content[: len(content) // 2])
    else:
        path.write_bytes(bytes([content[0] ^ 1, *content[1:]]))


@pytest.mark.parametrize("how", ["deleted", "truncated", "flipped"])
@pytest.mark.parametrize("file", ["model/weights", "state.json", "manifest.json"])
def test_a_corrupt_checkpoint_is_reported_and_the_previous_one_used(
    checkpoints: Path, capsys: pytest.CaptureFixture[str], file: str, how: str
) -> None:
    for number in (2, 4):
        save(checkpoints, number, keep=2)
    corrupt(checkpoints / "000004" / file, how)
    engine = FakeEngine()
    assert load_latest({"model": engine}, RunDirectory(checkpoints.parent))["number"] == 2  # type: ignore[arg-type]
    assert engine.num_steps == 2
    assert f"000004 is corrupt: {Path(file).name}" in capsys.readouterr().err
    assert names(checkpoints) == ["000002", "000004.damaged"]
    save(checkpoints, 6)  # corrupt ones do not count towards ``keep``
    assert [path.name for path in complete_checkpoints(checkpoints)] == ["000006"]
    assert "000002" not in names(checkpoints)


def test_checkpoints_without_a_manifest_are_not_ignored(checkpoints: Path) -> None:
    """Starting again silently would overwrite the progress of the run."""
    save(checkpoints, 2)
    (checkpoints / "000002/manifest.json").unlink()
    run = RunDirectory(checkpoints.parent)
    run.log({"step": 1})
    with pytest.raises(UserError, match=r"--resume: .*000002 is corrupt: manifest\.json"):
        load_latest({"model": FakeEngine()}, run)  # type: ignore[arg-type]
    assert names(checkpoints) == ["000002"]
    assert '"step": 1' in (run.path / "metrics.jsonl").read_text()


def test_without_a_valid_checkpoint_the_run_cannot_resume(checkpoints: Path) -> None:
    save(checkpoints, 2)
    corrupt(checkpoints / "000002/model/weights", "truncated")
    with pytest.raises(UserError, match=r"--resume: .*000002 is corrupt: .* no other checkpoint"):
        load_latest({"model": FakeEngine()}, RunDirectory(checkpoints.parent))  # type: ignore[arg-type]


def test_changed_settings_cannot_make_the_only_checkpoint_unusable(checkpoints: Path) -> None:
    changed = ["num_raft_iteration"]
    (checkpoints / "000000-000002").mkdir(parents=True)
    check_resumable(RunDirectory(checkpoints.parent), changed)  # inside the first iteration
    (checkpoints / "000001-000006").mkdir()
    with pytest.raises(UserError, match=r"^--num_raft_iteration: .* the only checkpoint \(.*000001-000006\) is inside"):
        check_resumable(RunDirectory(checkpoints.parent), changed)
    (checkpoints / "000001").mkdir()
    check_resumable(RunDirectory(checkpoints.parent), changed)


def test_a_longer_run_follows_the_longer_schedule_immediately() -> None:
    """Linear from 1 to 0: after 2 of 2 steps the learning rate is 0, after 2 of 4 it is 0.5."""
    parameter = torch.nn.Parameter(torch.zeros(1))
    state, rates = {}, []
    for total in (2, 4):
        optimizer = torch.optim.SGD([parameter], lr=1.0)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step, total=total: 1 - step / total)
        if state:
            scheduler.load_state_dict(state)
            optimizer.param_groups[0]["lr"] = rates[-1]
        follow_schedule(scheduler)
        for _ in range(2):
            rates.append(optimizer.param_groups[0]["lr"])
            optimizer.step()
            scheduler.step()
        state = scheduler.state_dict()
        rates.append(optimizer.param_groups[0]["lr"])
    assert rates == [1.0, 0.5, 0.0, 0.5, 0.25, 0.0]


def test_a_checkpoint_inside_an_iteration_is_replaced_by_the_next_and_replaces_none_between_iterations(
    checkpoints: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = RunDirectory(checkpoints.parent)
    needed = run.path / "journal/sampling.jsonl"
    needed.parent.mkdir()
    needed.write_text("samples")
    save(checkpoints, 3)
    for steps in (7, 8):
        save_checkpoint({"model": FakeEngine(steps)}, run, 3, {}, keep=1, within=True, needs=[needed])  # type: ignore[arg-type]
        assert names(checkpoints) == ["000003", f"000003-{steps:06d}"]
    engine = FakeEngine()
    load_latest({"model": engine}, run)  # type: ignore[arg-type]
    assert engine.num_steps == 8
    needed.unlink()  # a corrupt dependency: the previous checkpoint is still valid
    load_latest({"model": engine}, run)  # type: ignore[arg-type]
    assert engine.num_steps == 3
    assert "000003-000008 is corrupt: sampling.jsonl: No such file" in capsys.readouterr().err
    save(checkpoints, 4)
    assert [path.name for path in complete_checkpoints(checkpoints)] == ["000004"]
