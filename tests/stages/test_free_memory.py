"""Plans and runs use the memory that is free, and give back what they no longer need. The machines are simulated."""

import gc
import json
import os
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from transformers import AutoModelForCausalLM, RwkvConfig

import raft as api
from raft.cli.main import main
from raft.core import memory
from raft.core.config import LoraConfig, ModelConfig
from raft.core.terminal import start_command
from raft.engine import build
from raft.rollout.decoding.capacity import GpuMemory
from raft.stages.planning import estimate, meta_device
from tests.algorithms.loop.test_rejection_sampling import assert_same, work  # noqa: F401
from tests.stages.test_fitting import LEANEST, LOOP, NOTHING, chosen, gpu_of, plan, raft  # noqa: F401

pytestmark = pytest.mark.usefixtures("no_reports")
GIB = 2**30
# Two layers of 4 x 4096^2 + 3 x 4096 x 16384 = 2^28 weights each, which take 1 GiB in bf16 and 2 GiB in fp32.
WIDE = f"{LOOP} --use_lora --model_shape num_hidden_layers=2 hidden_size=4096 intermediate_size=16384 vocab_size=400"


@pytest.fixture
def machine(monkeypatch):
    """Give `raft plan` cards of 24 GiB with some free GiB each, and a host."""

    def install(*free, host=64, is_integrated=False):
        answers = {
            "is_available": lambda: True,
            "is_current_stream_capturing": lambda: False,
            "device_count": lambda: len(free),
            "get_device_capability": lambda *_: (8, 9),
            "get_device_properties": lambda *_: SimpleNamespace(
                name="card", total_memory=24 * GIB, is_integrated=is_integrated
            ),
            "mem_get_info": lambda device: (int(free[device.index] * GIB), 24 * GIB),
        }
        for name, answer in answers.items():
            monkeypatch.setattr(torch.cuda, name, answer)
        monkeypatch.setattr(memory, "free_host_memory", lambda: int(host * GIB))

    return install


@pytest.mark.parametrize(
    ("free", "verdict"),
    [((24, 24), "of 24.00 GiB\n"), ((24, 0.5), "of 512.0 MiB free (23.50 GiB of 24.00 GiB are in use)\n")],
)
def test_a_plan_has_what_is_free_on_the_fullest_card(free, verdict, machine, monkeypatch, capsys):
    machine(*free)
    monkeypatch.setattr("raft.commands.plan.tried_remedies", lambda *_: [])  # a plan for each
    assert raft(f"plan {WIDE} {LEANEST} --dtype bf16 --num_processes 2") == 0
    out = capsys.readouterr().out
    assert verdict in out
    assert ("does not fit" in out) == (min(free) < 1)


@pytest.mark.parametrize(
    ("flags", "gib", "verdict"),
    [
        ("--dtype bf16", 1, "fits"),
        ("--dtype fp32", 2, "fits"),
        ("--dtype fp32 --load_in_8bit", 2 + 0.5 + 1, "does not fit"),  # in 8 bits too, and 4 x a layer of 256 MiB
    ],
)
def test_a_plan_compares_the_weights_before_quantisation_with_the_host(flags, gib, verdict, machine, capsys):
    machine(24, host=2.5)
    assert raft(f"plan {WIDE} {LEANEST} {flags} --json") == 0
    planned = json.loads(capsys.readouterr().out)
    assert planned["host"]["loading, at most"] / GIB == pytest.approx(gib, rel=0.03)
    assert planned["host_verdict"] == verdict


def test_a_run_refuses_a_busy_card_and_too_little_host_memory(gpu_of, capsys):  # noqa: F811
    gpu_of(GIB, taken=GIB - 1000, host_memory=1000)
    assert raft(f"{LOOP} {LEANEST} --output_dir run") == 2
    assert "of 1.00 GiB are in use" in capsys.readouterr().err
    gpu_of(GIB, host_memory=1000)
    assert raft(f"{LOOP} {LEANEST} --output_dir run") == 2
    assert "of host memory, but 0.0 MiB are free" in capsys.readouterr().err


def test_unified_memory_is_what_the_host_has_free_and_is_not_offloaded(machine, capsys):
    def chosen_stage():
        assert raft(f"plan {WIDE.replace('--use_lora', '')} --dtype bf16 --micro_batch_tokens 1 --json") == 0
        return json.loads(capsys.readouterr().out)["chosen"]["deepspeed"]

    machine(1, host=20, is_integrated=True)  # CUDA counts the page cache as used
    assert GpuMemory.measured() == GpuMemory(total=24 * GIB, held=4 * GIB)
    machine(9.5, host=9.5)
    assert chosen_stage() == "raft:zero2_offload"
    machine(9.5, host=9.5, is_integrated=True)
    assert chosen_stage() == "raft:zero0"


def test_a_plan_names_a_card_that_another_process_holds(machine, monkeypatch, capsys):
    def busy(device):
        raise RuntimeError("CUDA error: busy or unavailable")

    machine(24, 24)
    monkeypatch.setattr(torch.cuda, "mem_get_info", busy)
    start_command()
    assert raft(f"plan {LOOP} {LEANEST} --num_processes 2") == 0
    out, error = capsys.readouterr()
    assert "of 0.0 MiB free (24.00 GiB of 24.00 GiB are in use)" in out
    assert "GPU 0 refuses this process (CUDA error: busy or unavailable). See with nvidia-smi" in error


V2 = {"job/memory.max": 8 * GIB, "job/memory.current": 7 * GIB, "job/step/memory.max": "max"}
V1 = {"memory/job/memory.limit_in_bytes": 8 * GIB, "memory/job/memory.usage_in_bytes": 7 * GIB}


@pytest.mark.parametrize(
    ("files", "gib"),
    [
        ({}, 5),
        (V2 | {"job/memory.stat": f"anon 5\ninactive_file {GIB}\nactive_file {GIB}\n"}, 3),
        (V1 | {"memory/job/memory.stat": f"inactive_file 5\ntotal_inactive_file {GIB}\n"}, 2),
    ],
)
def test_free_host_memory_is_the_least_of_the_system_and_its_limits(files, gib, tmp_path, monkeypatch):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    files |= {"proc/self/cgroup": "0::/job/step\n", "proc/meminfo": f"MemFree: 9 kB\nMemAvailable:  {5 << 20} kB\n"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(str(text))
    monkeypatch.setattr(memory, "_ROOT", tmp_path)
    monkeypatch.setattr(memory, "host_memory", lambda: 64 * GIB)
    assert memory.free_memory(torch.device("cpu"), 2) == gib * GIB // 2


@pytest.mark.parametrize("stored", [torch.bfloat16, torch.float16])
def test_a_quantised_model_never_has_all_weights_in_fp32_and_is_the_same(stored, monkeypatch):
    AutoModelForCausalLM.from_pretrained("tiny", dtype=stored).save_pretrained("narrow")
    model, lora = ModelConfig("narrow", dtype="fp32"), LoraConfig(use_lora=True, load_in_8bit=True)
    loaded, attach = [], build.attach

    def noting(module, *arguments, **options):
        loaded.append(module.model.layers[0].mlp.up_proj.weight.dtype)
        return attach(module, *arguments, **options)

    monkeypatch.setattr(build, "attach", noting)
    lean = build.load_trainable(model, lora, seed=0)
    assert loaded == [stored]
    monkeypatch.setattr(build, "stored_16bit_dtype", lambda *_: None)
    plain = build.load_trainable(model, lora, seed=0)
    assert loaded == [stored, torch.float32]
    torch.testing.assert_close(lean.state_dict(), plain.state_dict(), atol=0, rtol=0)
    assert lean.raft_base_fingerprint == plain.raft_base_fingerprint


def test_a_trained_token_starts_from_its_row_in_a_head_of_any_name():
    settings = RwkvConfig(vocab_size=64, hidden_size=16, num_hidden_layers=2, context_length=32)
    stored = AutoModelForCausalLM.from_config(settings).bfloat16()
    stored.save_pretrained("rwkv")
    lora = LoraConfig(use_lora=True, load_in_8bit=True)
    model = build.load_trainable(ModelConfig("rwkv", dtype="fp32"), lora, seed=0, tokens=lambda _: [5])
    (row,) = (weights for name, weights in model.named_parameters() if ".head." in name and "trainable_tokens" in name)
    torch.testing.assert_close(row[0], stored.head.weight[5].float(), atol=0, rtol=0)


def test_a_resumed_run_keeps_its_choice_while_that_fits(plan, gpu_of, capsys):  # noqa: F811
    little = plan(f"{LOOP} {LEANEST}")["peaks"]["training"] * 1.05 / 0.85
    gpu_of(little)
    assert raft(f"{LOOP} --num_raft_iteration 2 --output_dir whole") == 0
    assert raft(f"{LOOP} --num_raft_iteration 1 --output_dir run") == 0
    first = chosen()
    gpu_of(GIB)
    assert raft("align --resume --output_dir run --num_raft_iteration 2") == 0
    assert chosen() == first != NOTHING
    assert_same("whole/final", "run/final")

    stored = Path("run/environment.json")
    stored.write_text(json.dumps(json.loads(stored.read_text()) | {"chosen": NOTHING}))
    gpu_of(little)
    assert raft("align --resume --output_dir run --num_raft_iteration 3") == 0
    assert chosen() == first
    assert "Another choice changes the rounding" in capsys.readouterr().err


def test_a_second_start_counts_no_training_pass_again(plan, tmp_path, monkeypatch):  # noqa: F811
    counted, count = [], estimate._count

    def counting(part, *arguments, **options):
        counted.extend([part.phase] * part.trains)
        return count(part, *arguments, **options)

    def peak(flags):
        counted.clear()
        return plan(f"{LOOP} --temperature 1 --algorithm raft++ {flags}")["peaks"]["training"]

    monkeypatch.setenv("XDG_CACHE_HOME", os.fspath(tmp_path))
    monkeypatch.setattr(meta_device, "_MIN_SECONDS_TO_CACHE", 0)
    monkeypatch.setattr(estimate, "_count", counting)
    first = peak("")
    assert (peak("--seed 7"), counted) == (first, [])
    for flags in ("--gradient_checkpointing", "--entropy_coefficient 0.1", "--output_max_length 50", "--dtype bf16"):
        peak(flags)
        assert counted, flags
    for file in Path("raft/plans").iterdir():
        file.write_text("[1")
    assert peak("") == first


def num_models():
    return sum(type(one) is torch.nn.Embedding and not one.weight.is_meta for one in gc.get_objects())


def test_a_command_line_within_a_program_frees_its_model(monkeypatch):
    monkeypatch.setattr("raft.cli.main.gc", gc)
    gc.collect()
    before = num_models()
    line = "--model_name_or_path tiny --dataset_path prompts.jsonl --reward r.py:vowels --output_max_length 2"
    assert main(f"align {line} --num_raft_iteration 1 --raft_batch_size 2 --output_dir run".split()) == 0
    assert num_models() == before


@pytest.mark.parametrize("error", [None, KeyboardInterrupt, ZeroDivisionError])
def test_a_call_frees_its_model_also_if_a_notebook_keeps_its_traceback(error):
    def ending(number, metrics):
        if error:
            raise error

    gc.collect()
    before, kept = num_models(), []
    try:
        api.align(
            model_name_or_path="tiny", use_lora=True, dataset_path="prompts.jsonl", reward=["r.py:vowels"],
            num_raft_iteration=1, raft_batch_size=2, output_max_length=4, output_dir="run", on_iteration=ending,
        )  # fmt: skip
    except BaseException as raised:
        kept.append(raised)
    assert len(kept) == bool(error)
    assert num_models() == before


def test_a_second_sigint_ends_a_call_and_not_its_process(monkeypatch):
    def interrupted(number, metrics):
        signal.raise_signal(signal.SIGINT)
        signal.raise_signal(signal.SIGINT)

    before = signal.getsignal(signal.SIGINT)
    monkeypatch.setattr(os, "kill", lambda *_: pytest.fail("the process was killed"))
    with pytest.raises(KeyboardInterrupt, match="aborted"):
        api.align(
            model_name_or_path="tiny", dataset_path="prompts.jsonl", reward=["r.py:vowels"], num_raft_iteration=1,
            raft_batch_size=2, output_max_length=4, output_dir="run", on_iteration=interrupted,
        )  # fmt: skip
    assert signal.getsignal(signal.SIGINT) is before
