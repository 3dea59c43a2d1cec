"""Files that are written beside the loop equal those written within it, also after a crash."""

import errno
import shlex
import threading
from pathlib import Path

import pytest
from transformers import AutoModelForCausalLM

from raft.cli.main import main
from raft.engine import checkpoint as state_module
from raft.runs import manifest
from raft.runs.files import read_jsonl
from raft.runs.run_directory import Backlog
from tests.algorithms.loop.test_rejection_sampling import ALIGN, align, assert_same, work  # noqa: F401
from tests.stages.runs import run_many

pytestmark = pytest.mark.usefixtures("no_reports")

BESIDE = "--write_in_background true"
SMALL = "--output_max_length 3 --num_eval_prompts 2 --kl_num_responses 0"


@pytest.fixture(autouse=True)
def slow_disk(monkeypatch):
    """The next iteration trains before a checkpoint is written, unless the loop waits for it."""
    finish, wait, is_awaited = state_module.StateFiles.finish, Backlog.wait, threading.Event()

    def finish_late(files, path):
        is_awaited.wait(0.4 * files.defers)
        return finish(files, path)

    def wait_openly(backlog, *, until_mark=False):
        job = backlog._marked_job if until_mark else backlog._last_job
        if job and not job.done():  # a wait for nothing must not speed up the disk
            is_awaited.set()
        try:
            wait(backlog, until_mark=until_mark)
            assert not job or job.done()
        finally:
            is_awaited.clear()

    monkeypatch.setattr(state_module.StateFiles, "finish", finish_late)
    monkeypatch.setattr(Backlog, "wait", wait_openly)


def contents(run):
    timed = ("time", "seconds/", "memory/")
    log = [{k: v for k, v in row.items() if not k.startswith(timed)} for row in read_jsonl(Path(run, "metrics.jsonl"))]
    patterns = ("iterations/*/s*", "iterations/*/drift*", "held_out/*", "[bf]*/*.safetensors", "exports/*/*.[jst]*")
    return log, {path.relative_to(run): path.read_bytes() for one in patterns for path in Path(run).glob(one)}


@pytest.mark.parametrize(
    "flags", ["--dtype bf16 --export_every_n_iterations 1", "--deepspeed raft:zero3 --save_steps 1"]
)
def test_a_full_disk_stops_the_run_and_it_resumes_from_the_copy(flags, monkeypatch, capsys):
    flags += f" {SMALL} --save_every_n_iterations 1"
    align(flags, 3, out="plain")
    write = manifest.write_manifest

    def failing(directory, *arguments):
        if directory.name == "000002.part":
            raise OSError(errno.ENOSPC, "No space left on device", str(directory))
        write(directory, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(manifest, "write_manifest", failing)
        assert main(shlex.split(f"{ALIGN} {flags} {BESIDE} --num_raft_iteration 3 --output_dir run"))
    assert "000002" in capsys.readouterr().err
    assert manifest.find_corruption(Path("run/checkpoints/000001")) is None
    align(f"{flags} {BESIDE} --resume", 3)
    assert contents("run") == contents("plain")


@pytest.mark.parametrize("memory", [0, 2**40])
def test_weights_are_not_read_back_with_or_without_room_for_a_copy(memory, monkeypatch):
    read, entry = [], manifest._entry
    monkeypatch.setattr(state_module, "free_memory", lambda *_: memory)
    monkeypatch.setattr(manifest, "_entry", lambda path: read.append(path.suffix) or entry(path))
    align(f"{SMALL} {BESIDE}")
    assert ".pt" not in read
    assert manifest.find_corruption(Path("run/checkpoints/000001")) is None
    assert ".pt" in read


def test_rounded_and_exact_weights_are_exported_from_a_copy_and_best_shares_those_of_final():
    model = AutoModelForCausalLM.from_pretrained("tiny")
    model.bfloat16().float().save_pretrained("tiny")
    Path("f.py").write_text(
        "def later(responses, trainer_state): return [99 * trainer_state.global_step] * len(responses)"
    )
    flags = f"--reward f.py:later --learning_rate 1e-5 {SMALL}"
    align(flags, out="plain")
    align(f"{flags} {BESIDE}")
    assert contents("run") == contents("plain")
    assert_same("run/final/exact", "plain/final/exact")
    for run in ("run", "plain"):
        assert Path(run, "best/exact/model.safetensors").samefile(f"{run}/final/exact/model.safetensors")
        assert not Path(run, "best/config.json").samefile(f"{run}/final/config.json")
    before = Path("run/best/model.safetensors").read_bytes()
    model.save_pretrained("run/final")
    assert Path("run/best/model.safetensors").read_bytes() == before


def test_two_ranks():
    commands = []
    for name, flags in (("plain", "3"), ("run", f"2 {BESIDE}"), ("run", f"3 {BESIDE} --resume")):
        line = f"{ALIGN} --deepspeed raft:zero2 --pool_iterations 2 --output_dir {name} --num_raft_iteration {flags}"
        line += f" {SMALL} --eval_every_n_iterations 0 --skip report"
        own = ("tiny", "prompts.", "r.py", name)
        commands.append([Path.cwd() / word if word.startswith(own) else word for word in line.split()])
    run_many(Path.cwd(), commands, num_processes=2)
    assert_same("run/final", "plain/final")
