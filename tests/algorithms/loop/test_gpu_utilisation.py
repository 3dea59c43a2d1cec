"""A long run keeps its GPU busy: slots follow the free memory, vLLM schedules itself, and checkpoints follow time."""

import time
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import yaml
from transformers import AutoModelForCausalLM, Qwen2Config

from raft.algorithms.loop import checkpoints, sampler_setup
from raft.algorithms.loop.algorithm_config import RaftConfig
from raft.algorithms.loop.config import AlignConfig, SamplingConfig
from raft.algorithms.loop.progress import decide
from raft.algorithms.loop.run import OnPolicyRun
from raft.core.errors import UserError
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.decoding.capacity import GpuMemory, num_slots, slot_bytes, with_vllm_memory
from raft.stages import onpolicy
from raft.stages.planning.meta_device import counting
from tests.algorithms.loop.test_large_runs import align
from tests.algorithms.loop.test_rejection_sampling import ALIGN, work  # noqa: F401
from tests.rollout import fake_vllm

pytestmark = pytest.mark.usefixtures("no_reports")
GIB = 2**30
SHORT = "--output_max_length 2 --num_eval_prompts 2"
ONE_STEP = f"{SHORT} --num_train_epochs 1"


@pytest.fixture(scope="module")
def seven_billion():
    shape = Qwen2Config(
        hidden_size=3584, intermediate_size=18944, num_hidden_layers=28, num_attention_heads=28, num_key_value_heads=4
    )
    with torch.device("meta"):
        return AutoModelForCausalLM.from_config(shape, dtype=torch.bfloat16).eval()


def test_slots_follow_the_free_memory(seven_billion):
    with counting():
        slot = slot_bytes(seven_billion, 4096, 1024)
    # 28 layers of 4 heads of 128, a KV cache in bf16: a row, its prompt while it is copied, and the logits.
    assert slot == 57344 * (4096 + 1024) + 40 * 151936

    def slots(total, held, num_processes=1, num_samples=4096):
        room = GpuMemory(total * GIB, held * GIB)
        return num_slots(seven_billion, room, slot, num_samples=num_samples, num_processes=num_processes)

    assert slots(80, 15) == slots(80, 15, 8) == 160  # 49 GiB hold 175, and a graph takes multiples of 32
    assert slots(80, 40) == 64  # 24 GiB hold 85
    assert slots(80, 76) == 7  # half of the last 4 GiB
    assert slots(80, 90) == 1
    assert slots(80, 15, 8, num_samples=128) == 16


@pytest.mark.parametrize(("total", "held", "fraction"), [(80, 16, 0.6), (80, 60, 0.28), (16, 15, 0.9)])
def test_vllm_gets_the_spare_memory_and_room_for_its_weights(seven_billion, total, held, fraction):
    room = GpuMemory(total * GIB, held * GIB)
    for flag, expected in ((None, fraction), (0.5, 0.5)):
        backend = with_vllm_memory(BackendConfig(vllm_gpu_memory_utilization=flag), room, seven_billion, torch.bfloat16)
        assert backend.vllm_gpu_memory_utilization == expected


def recorded(group, name):
    return yaml.safe_load(Path("run/config.yaml").read_text())[group][name]


def test_a_run_prints_its_slots_and_keeps_them_when_it_resumes_with_more_memory(monkeypatch, capsys):
    monkeypatch.setattr(sampler_setup, "slot_bytes", lambda *_: GIB)
    monkeypatch.setattr(sampler_setup, "measure_gpu_memory", lambda _: GpuMemory(10 * GIB, 2 * GIB))
    align(f"{ONE_STEP} --use_lora")
    line = "--inference_batch_size_per_device 6: a response needs 1024 MiB, and the GPU has 6.0 GiB to spare"
    assert line in capsys.readouterr().out
    assert recorded("backend", "merge_for_sampling") == "false", "the slots have taken all"
    monkeypatch.setattr(sampler_setup, "measure_gpu_memory", lambda _: GpuMemory(80 * GIB, 2 * GIB))
    align(f"{ONE_STEP} --use_lora --resume", 2)
    assert recorded("sampling", "inference_batch_size_per_device") == 6


@pytest.mark.parametrize(("num_iterations", "is_tried"), [(2, False), (200, True)])
def test_auto_tries_vllm_for_a_small_model_if_the_run_is_long(num_iterations, is_tried, monkeypatch, capsys):
    def stop(run):
        raise UserError("loaded")

    monkeypatch.setattr(sampler_setup, "measure_gpu_memory", lambda _: GpuMemory(80 * GIB, 2 * GIB))
    monkeypatch.setattr(sampler_setup, "VLLM_FROM_TOKENS", 10_000)
    monkeypatch.setattr(sampler_setup, "find_spec", lambda name: True)
    monkeypatch.setattr(onpolicy, "started", stop)
    with fake_vllm.installed(), pytest.raises(AssertionError):
        align("", num_iterations)
    printed = capsys.readouterr()
    assert "loaded" in printed.err
    assert ("s with vllm" in printed.out) == is_tried


@pytest.mark.parametrize(
    ("flags", "num_trained", "minutes"),
    [
        ({}, 20_000_000, 0),
        ({}, 1_500_000_000, 19),  # 21 GB are 19.6 GiB
        ({}, 7_600_000_000, 30),
        ({"save_every_minutes": 5}, 7_600_000_000, 5),
        ({"save_every_minutes": 0}, 20_000_000, None),
        ({"save_every_n_iterations": 1}, 7_600_000_000, None),
    ],
)
def test_large_checkpoints_are_rare_by_default(flags, num_trained, minutes):
    assert checkpoints.minutes_between_checkpoints(RaftConfig(**flags), num_trained) == minutes


def test_the_trial_gives_vllm_the_rows_that_a_run_gives_it():
    def rows_of(name):
        config = AlignConfig(
            raft=RaftConfig(raft_batch_size=50, num_samples_per_prompt=4),
            sampling=SamplingConfig(inference_batch_size_per_device=8),
            backend=BackendConfig(rollout_backend=name),
        )
        calls = []
        backend = SimpleNamespace(sampling_from=nullcontext, generate=lambda _, rows, *others: calls.append(len(rows)))
        engine = SimpleNamespace(generating=lambda by_layer: None)
        sampler_setup.estimate_rollout_seconds(config, backend, engine, [SimpleNamespace(tokens=[5])])
        return calls[-1]

    assert (rows_of("native"), rows_of("vllm")) == (8, 16 * 8)


def test_falling_back_from_a_corrupt_checkpoint_restores_the_best_policy_of_that_time(monkeypatch):
    def bests_are(*iterations):
        def deciding(config, evaluations, excluded):
            best = max((i for i in iterations if i <= evaluations[-1].iteration), default=0)
            return replace(decide(config, evaluations, excluded), best_iteration=best)

        monkeypatch.setattr("raft.algorithms.loop.progress.decide", deciding)

    flags = f"{ONE_STEP} --eval_every_n_iterations 1 --save_total_limit 2"
    bests_are(1, 3)
    align(flags, 2)
    first = Path("run/best/model.safetensors").read_bytes()
    align(f"{flags} --resume", 3)
    assert Path("run/best/model.safetensors").read_bytes() != first
    next(Path("run/checkpoints/000003").rglob("*.pt")).write_bytes(b"")
    bests_are(1)
    align(f"{flags} --resume", 4)
    assert Path("run/best/model.safetensors").read_bytes() == first


def test_a_new_best_policy_needs_no_checkpoint_and_a_resumed_run_gets_the_old_one_back(monkeypatch, capsys):
    def always_better(config, evaluations, excluded):
        return replace(decide(config, evaluations, excluded), best_iteration=evaluations[-1].iteration)

    def dies_in_iteration_5(run):
        if run.progress.iteration == 5:
            raise UserError("killed")

    def best():
        return Path("run/best/model.safetensors").read_bytes()

    monkeypatch.setattr("raft.algorithms.loop.progress.decide", always_better)
    monkeypatch.setattr(OnPolicyRun, "ask_to_stop", dies_in_iteration_5)
    monkeypatch.setattr("raft.engine.retention.WEIGHTS_PER_MINUTE", 1)
    flags = f"{ONE_STEP} --eval_every_n_iterations 1 --write_in_background true --lr_scheduler_type constant"
    align(flags, 2)
    assert "--save_every_minutes 30: a checkpoint has about" in capsys.readouterr().out
    second = best()
    with pytest.raises(AssertionError):
        align(f"{flags} --resume", 6)
    assert sorted(path.name for path in Path("run/checkpoints").iterdir()) == ["000002", "000002.best"]
    assert best() != second

    monkeypatch.setattr(
        "raft.algorithms.loop.progress.decide", lambda *known: replace(decide(*known), best_iteration=2)
    )
    align(f"{flags} --resume", 3)
    assert best() == second
    assert [path.name for path in Path("run/checkpoints").iterdir()] == ["000003"]


def test_a_checkpoint_inside_an_iteration_keeps_the_best_policy_of_the_whole_one_and_its_clock(monkeypatch):
    def best_until(last):
        def decided(config, evaluations, excluded):
            return replace(decide(config, evaluations, excluded), best_iteration=min(last, evaluations[-1].iteration))

        monkeypatch.setattr("raft.algorithms.loop.progress.decide", decided)

    def takes_twenty_minutes(run):
        minutes.append(20)
        if run.progress.iteration == dies_in:
            raise UserError("killed")

    minutes, dies_in = [], 0
    monkeypatch.setattr("raft.engine.retention.WEIGHTS_PER_MINUTE", 1)
    flags = f"{SHORT} --eval_every_n_iterations 1 --lr_scheduler_type constant --save_steps 1"
    best_until(1)
    align(flags, 2)
    first = Path("run/best/model.safetensors").read_bytes()

    best_until(99)
    dies_in = 4
    monkeypatch.setattr(OnPolicyRun, "ask_to_stop", takes_twenty_minutes)
    with pytest.raises(AssertionError):
        align(f"{flags} --resume", 6)
    assert Path("run/best/model.safetensors").read_bytes() != first
    best_until(1)
    align(f"{flags} --resume", 3)
    assert Path("run/best/model.safetensors").read_bytes() == first

    dies_in = 7
    minutes.clear()
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + 60 * sum(minutes))
    monkeypatch.setattr("raft.engine.keeper.time", clock)
    with pytest.raises(AssertionError):
        align(f"{flags} --resume", 9)
    assert not Path("run/checkpoints/000003").exists(), "a later whole checkpoint has replaced it"
