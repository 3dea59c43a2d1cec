"""vLLM leaves the process as it found it, and what it cannot do is handled, or refused before any model loads."""

import gc
import json
import os
import random
import shutil
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from raft.algorithms.loop import sampler_setup, setup
from raft.cli.main import main
from raft.core.devices import BUILDS
from raft.rollout.decoding import backend_config
from raft.rollout.decoding.vllm_process import shut_down_vllm
from raft.rollout.samplers import saved_model
from tests.algorithms.loop.test_large_runs import BRIEF
from tests.algorithms.loop.test_rejection_sampling import ALIGN, align, raft, read_jsonl, samples, work  # noqa: F401
from tests.conftest import ROOT
from tests.rollout import fake_vllm

pytestmark = pytest.mark.usefixtures("no_reports", "fake")
VLLM = "--rollout_backend vllm"
RUN = f"{ALIGN} --output_dir run"
SAMPLE = "sample --model_name_or_path tiny --dataset_path prompts.jsonl --output_file out.jsonl --output_max_length 4"
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32}
DYNAMIC = {"rope_type": "dynamic", "factor": 2.0}


@pytest.fixture
def fake():
    with fake_vllm.installed():
        yield


@pytest.fixture
def refusal(monkeypatch, capsys):
    """A function from a command line to its error, which must come before any model loads."""
    monkeypatch.delattr(setup, "load_policy")
    monkeypatch.delattr(saved_model, "load_model")

    def refuse(line):
        assert main(f"{line} {VLLM}".split()) == 2
        return capsys.readouterr().err

    return refuse


def set_rope(rope, **others):
    config = json.loads(Path("tiny/config.json").read_text())
    config["rope_parameters"] |= rope
    Path("tiny/config.json").write_text(json.dumps(config | others))


@pytest.mark.slow
@pytest.mark.skipif(not torch.__version__.startswith(BUILDS[0].torch), reason="the stand-in needs the pinned torch")
def test_no_call_leaves_a_trace_on_a_gpu(tiny_model):
    command = [sys.executable, "-m", "tests.second_device.with_vllm", tiny_model]
    environment = os.environ | {"NCCL_ASYNC_ERROR_HANDLING": "1", "OMP_NUM_THREADS": "2"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    moments = ("failed start", "start", "gathering weights", "sync", "sampling", "sleep")
    assert done.stdout.endswith(f"{ {moment: [] for moment in moments} } []\n"), done.stdout + done.stderr[-3000:]


@pytest.mark.parametrize("outcome", ["loses", "fails"])
def test_a_trial_of_vllm_changes_neither_the_process_nor_the_model(outcome, monkeypatch):
    flags, probe = f"{BRIEF} --use_lora --lora_dropout 0.5", sampler_setup.estimate_rollout_seconds
    align(f"{flags} --rollout_backend native", out="native")
    before = fake_vllm.settings_of_process(), dict(os.environ)
    monkeypatch.setattr(sampler_setup, "may_gain_from_vllm", lambda *_: True)
    monkeypatch.setattr(
        sampler_setup,
        "estimate_rollout_seconds",
        lambda *given: probe(*given) + 99 * (given[1].identity[:1] == ["vllm"]),
    )
    if outcome == "fails":
        monkeypatch.setattr(fake_vllm, "AutoTokenizer", None)
    group = torch.distributed.group.WORLD
    align(flags)
    gc.collect()
    assert torch.distributed.group.WORLD is group is not None
    pool = fake_vllm.CuMemAllocator.instance
    assert (pool.is_mapped, pool.is_taken) == (False, False)
    assert (fake_vllm.settings_of_process(), dict(os.environ)) == before
    weights = (load_file(f"{run}/final/adapter_model.safetensors") for run in ("native", "run"))
    torch.testing.assert_close(*weights, rtol=0, atol=0)


def test_a_vllm_that_cannot_wake_sleeps_on(monkeypatch, capsys):
    def wake_partly(llm):
        pool.is_mapped = True
        raise RuntimeError("out of memory")

    raft(f"{SAMPLE} {VLLM}")
    pool = fake_vllm.CuMemAllocator.instance
    with monkeypatch.context() as full_gpu:
        full_gpu.setattr(fake_vllm.LLM, "wake_up", wake_partly)
        assert main(f"{SAMPLE} {VLLM} --output_file second.jsonl".split()) == 2
    assert "no room to wake and end an earlier vLLM" in capsys.readouterr().err
    assert (pool.is_mapped, pool.is_taken) == (False, True)
    shut_down_vllm()
    assert (pool.is_mapped, pool.is_taken) == (False, False)


def test_a_process_keeps_the_precision_that_it_set_by_the_new_api(request):
    matmul = torch.backends.cuda.matmul
    request.addfinalizer(partial(setattr, matmul, "fp32_precision", matmul.fp32_precision))
    matmul.fp32_precision = "tf32"
    raft(f"{SAMPLE} {VLLM}")
    assert matmul.fp32_precision == "tf32"


def test_the_work_of_other_threads_during_sampling_stays(monkeypatch):
    drawn, generate = [], fake_vllm.LLM.generate

    def score():
        drawn.append(random.random())
        monkeypatch.setenv("SET_BY_A_REWARD", "1")

    def generate_while_scoring(*arguments, **options):
        thread = threading.Thread(target=score)
        thread.start()
        thread.join()
        return generate(*arguments, **options)

    monkeypatch.setattr(fake_vllm.LLM, "generate", generate_while_scoring)
    raft(f"{SAMPLE} {VLLM}")
    assert len(set(drawn)) == len(drawn) > 1
    assert "SET_BY_A_REWARD" in os.environ


def test_five_stop_strings_work():
    raft(f"{SAMPLE} {VLLM} --output_max_length 20 --stop a e i o u")
    rows = read_jsonl(Path("out.jsonl"))
    assert "stop" in {row["finish_reason"] for row in rows}
    assert not {*"aeiou"} & {letter for row in rows for letter in row["response"]}


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (f"{RUN} --temperature 2.5", "--temperature: got 2.5, expected 0 or a number from 0.01 to 2 for vLLM"),
        (f"{RUN} --eval_temperature 0.001", "--eval_temperature: got 0.001, expected 0 or a number from"),
        (f"{SAMPLE} --temperature 3", "--temperature: got 3, expected"),
        ("compare tiny --dataset_path prompts.jsonl --temperature 3", "--temperature: got 3, expected"),
        (f"{RUN} --use_lora --use_dora", "--use_dora: vLLM needs plain LoRA"),
        (f"{RUN} --use_lora --vllm_adapter_only --dtype fp32", "got --dtype fp32, expected bf16"),
        (f"{RUN} --use_lora --vllm_adapter_only --dtype bf16 --lora_r 513", "got --lora_r 513, expected at most 512"),
        (f"{RUN} --vllm_tensor_parallel_size 2", "expected a divisor of the 1 processes"),
        (f"{SAMPLE} --vllm_options eager=true", "--vllm_options: got eager, expected an argument of LLM"),
    ],
)
def test_flags_that_vllm_cannot_follow_are_refused(line, message, refusal):
    assert message in refusal(line)


@pytest.mark.parametrize("line", [RUN, SAMPLE])
def test_a_vllm_that_would_change_training_is_refused(line, refusal, monkeypatch):
    monkeypatch.setattr(sys.modules["vllm"], "__version__", "0.34.1")
    assert "found vLLM 0.34.1, which limits torch's memory" in refusal(line)
    monkeypatch.setenv("VLLM_BATCH_INVARIANT", "1")
    assert "VLLM_BATCH_INVARIANT would replace torch's kernels" in refusal(line)


@pytest.mark.parametrize("line", [RUN, SAMPLE])
def test_positions_that_vllm_rotates_differently_are_refused(line, refusal):
    config = json.loads(Path("tiny/config.json").read_text())
    num_pairs = config["hidden_size"] // config["num_attention_heads"] // 2
    set_rope(DYNAMIC)
    assert "tiny has dynamic RoPE" in refusal(line)
    factors = {"short_factor": [1.0] * num_pairs, "long_factor": [2.0] * num_pairs}
    set_rope({"rope_type": "longrope", "original_max_position_embeddings": 8, **factors})
    assert "tiny has LongRoPE, and for rows of over 8 tokens" in refusal(line)


def test_a_stored_run_that_vllm_now_refuses_continues_with_the_built_in_sampler(monkeypatch, capsys):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(backend_config, "VLLM_TEMPERATURES", (0, 2))
        align(f"{BRIEF} {VLLM} --temperature 0.005 --save_every_n_iterations 1 --vllm_options enforce_eager=true")
    resume = "align --output_dir run --resume --num_raft_iteration 2"
    assert main(resume.split()) == 2
    assert "Use --rollout_backend native" in capsys.readouterr().err
    raft(f"{resume} --rollout_backend native")
    assert samples(2)


@pytest.mark.parametrize("flags", ["--temperature 2.5", "--use_lora --use_dora", "dynamic"])
def test_auto_does_not_start_a_vllm_that_would_fail(flags, monkeypatch):
    if flags == "dynamic":
        set_rope(DYNAMIC)
    started = []
    monkeypatch.setattr(sampler_setup, "may_gain_from_vllm", lambda *_: True)
    monkeypatch.setattr(fake_vllm, "_take_process", started.append)
    align(f"{BRIEF} {flags.removeprefix('dynamic')}")
    assert samples()
    assert not started


def test_vllm_samples_within_the_context_of_yarn_also_from_an_adapter_whose_base_lacks_it():
    plain = shutil.copy("tiny/config.json", "plain.json")
    set_rope(YARN, max_position_embeddings=32)
    flags = f"{BRIEF} {VLLM} --use_lora --prompt_max_length 100 --algorithm grpo"
    assert align(flags)[0]["vllm/logprob_difference_max"] < 1e-4
    shutil.copy(plain, "tiny/config.json")
    set_rope({}, max_position_embeddings=32)
    greedy = f"{SAMPLE} --model_name_or_path run/final --prompt_max_length 100 --temperature 0 --dtype fp32"
    raft(f"{greedy} {VLLM}")
    raft(f"{greedy} --output_file native.jsonl")
    assert read_jsonl(Path("out.jsonl")) == read_jsonl(Path("native.jsonl"))
