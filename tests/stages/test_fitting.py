"""A run on GPUs chooses its micro-batches, gradient checkpointing and ZeRO stage from its plan."""

import json
import shlex
from pathlib import Path

import pytest
import yaml

from raft.cli.main import main
from raft.stages import fitting
from raft.stages.planning.machine import Machine
from tests.algorithms.loop.test_rejection_sampling import ALIGN, MODEL, assert_same, work  # noqa: F401

pytestmark = pytest.mark.usefixtures("no_reports")

LOOP = (
    f"{ALIGN} --kl_num_responses 0 --num_eval_prompts 2 --output_max_length 12 --learning_rate 1e-3 "
    "--num_train_epochs 1 --inference_batch_size_per_device 16 --skip best"
)
LEANEST = "--micro_batch_tokens 1 --gradient_checkpointing --deepspeed raft:zero0"
NOTHING = {"micro_batch_tokens": 0, "gradient_checkpointing": False, "deepspeed": "raft:zero0"}


def raft(line):
    return main(shlex.split(line))


@pytest.fixture
def plan(capsys):
    def planned(line, num_bytes=2**40):
        capsys.readouterr()
        assert raft(f"plan {line} --device_memory {num_bytes / 2**30} --json") == 0
        return json.loads(capsys.readouterr().out)

    return planned


@pytest.fixture
def gpu_of(monkeypatch):
    """Let runs plan for a GPU of some bytes. They still compute on the CPU."""

    def install(num_bytes, **others):
        monkeypatch.setattr(fitting, "this_machine", lambda *_: Machine(int(num_bytes), on_gpu=True, **others))

    return install


def chosen():
    return json.loads(Path("run/environment.json").read_text())["chosen"]


def test_the_choice_changes_no_result_and_a_run_on_other_gpus_chooses_again(plan, gpu_of, capsys):
    assert raft(f"{LOOP} --num_raft_iteration 2 --output_dir plain") == 0
    assert "memory:" not in capsys.readouterr().out, "a CPU chooses nothing"

    gpu_of(plan(f"{LOOP} {LEANEST}")["peaks"]["training"] * 1.05 / 0.85)
    assert raft(f"{LOOP} --num_raft_iteration 1 --output_dir run") == 0
    num_tokens = chosen()["micro_batch_tokens"]
    assert 24 < num_tokens < 48, "one row"
    line = f"memory: chose --micro_batch_tokens {num_tokens} --gradient_checkpointing true --deepspeed raft:zero0; "
    assert line in capsys.readouterr().out
    recorded = yaml.safe_load(Path("run/config.yaml").read_text())
    assert [(recorded["model"] | recorded["training"])[name] for name in NOTHING] == [None] * 3

    gpu_of(2**40)
    stored = Path("run/environment.json")
    stored.write_text(json.dumps(json.loads(stored.read_text()) | {"gpus": ["a smaller card"]}))
    assert raft("align --resume --output_dir run --num_raft_iteration 2") == 0
    assert chosen() == NOTHING
    assert_same("plain/final", "run/final", atol=2e-4)


def test_offloading_must_save_more_than_a_little(plan):
    line = f"{LOOP} --use_lora --model_shape num_hidden_layers=1 hidden_size=2048 vocab_size=400"
    line += " --micro_batch_tokens 1 --gradient_checkpointing"
    leanest = plan(f"{line} --deepspeed raft:zero0")["peaks"]["training"]
    assert plan(line, leanest / 0.855)["chosen"]["deepspeed"] == "raft:zero0"


def test_a_run_is_refused_only_if_nothing_fits(plan, gpu_of, capsys):
    gpu_of(plan(f"{LOOP} {LEANEST}")["peaks"]["training"] / 1.5, host_memory=1)  # so it cannot offload
    assert raft(f"{LOOP} --output_dir run") == 2
    error = capsys.readouterr().err
    assert "--gradient_checkpointing true --deepspeed raft:zero0. To save memory: --use_lora" in error
    assert not Path("run").exists()


def test_a_refusal_advises_no_quantisation_under_zero_3(gpu_of, capsys):
    gpu_of(1000)
    for stage, is_advised in ((2, True), (3, False)):
        assert raft(f"{LOOP} --use_lora --deepspeed raft:zero{stage} --output_dir run") == 2
        assert ("--load_in_4bit" in capsys.readouterr().err) == is_advised


@pytest.mark.parametrize(("stage", "data"), [("sft", "chats"), ("reward", "pairs"), ("dpo", "pairs")])
def test_stages_on_fixed_data_keep_the_flags_that_are_set(stage, data, gpu_of, capsys):
    line = f"{stage} {MODEL} --dataset_path {data}.jsonl --max_steps 1 --deepspeed raft:zero0 --output_dir run"
    line += " --no_use_lora --no_gradient_checkpointing --skip checks"
    gpu_of(1000)
    assert raft(line) == 2
    assert "--deepspeed none (the run chooses)" in capsys.readouterr().err
    if stage == "sft":
        assert raft(f"{line} --no_check_memory") == 0
        assert list(chosen()) == ["micro_batch_tokens"]


SHAPE = "--model_shape num_hidden_layers=4 hidden_size=8192 intermediate_size=32768 vocab_size=400"
LARGE = f"{LOOP} {SHAPE} --dtype bf16 --num_processes 8"


@pytest.mark.parametrize(("gib", "zero"), [(45, 1), (18, 3)])
def test_the_fastest_setting_that_fits(gib, zero, plan):
    """4 x 2^30 parameters: 8 GiB of weights, 8 of gradients and 48 of optimizer state."""
    planned = plan(LARGE, gib * 2**30)
    assert planned["chosen"] == NOTHING | {"deepspeed": f"raft:zero{zero}"}
    assert planned["peaks"]["training"] <= 0.85 * gib * 2**30


def test_long_rows_get_smaller_micro_batches_before_checkpointing(plan):
    line = f"{LOOP} --model_shape num_hidden_layers=1 hidden_size=64 vocab_size=400 --output_max_length 3000"
    four_rows = plan(line)["peaks"]["training"]
    flags = plan(line, 0.6 * four_rows / 0.85)["chosen"]
    assert flags == NOTHING | {"micro_batch_tokens": pytest.approx(2 * 3000, abs=100)}


@pytest.mark.parametrize("algorithm", ["raft", "raft++ --entropy_coefficient 0.1", "online-dpo"])
def test_no_loss_holds_all_its_logits(algorithm, plan):
    line = f"{LOOP} --model_shape num_hidden_layers=1 hidden_size=64 intermediate_size=64 vocab_size=100000"
    line += " --output_max_length 2000 --temperature 1"
    logits = 4 * 2000 * 100_000 * 4  # rows, tokens, vocabulary, fp32
    assert plan(f"{line} --algorithm {algorithm}")["peaks"]["training"] < logits


def test_the_critic_is_in_the_checkpoints_on_disk(plan):
    line = f"{LOOP} --no_use_lora"
    alone, with_critic = (plan(one)["disk"]["checkpoints"] for one in (line, line.replace("align", "ppo")))
    assert 1.5 * alone < with_critic < 2.1 * alone


def test_the_critic_is_planned_with_its_own_checkpointing(plan):
    line = f"{LOOP.replace('align', 'ppo')} --no_use_lora --gradient_checkpointing --output_max_length 200"
    line += " --model_shape num_hidden_layers=3 hidden_size=64 vocab_size=400"
    assert plan(line)["peaks"]["training"] < plan(f"{line} --no_critic_gradient_checkpointing")["peaks"]["training"]
