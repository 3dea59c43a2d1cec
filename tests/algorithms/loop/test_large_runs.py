"""Memory checks, remedies on resume, defaults for many prompts, and the correction for vLLM."""

import json
import math
import shlex
from pathlib import Path
from types import SimpleNamespace

import pytest

from raft.algorithms.clipped_loss import corrected_for_sampler
from raft.algorithms.loop import sampler_setup
from raft.cli.main import main
from raft.data.tokens.token_rows import TokenRow
from raft.runs.files import read_jsonl, write_jsonl
from raft.stages import onpolicy
from tests.algorithms.loop.test_rejection_sampling import ALIGN, assert_same, work  # noqa: F401
from tests.conftest import run_raft, run_ranks
from tests.rollout import fake_vllm
from tests.stages.runs import copied_after, run_until

pytestmark = pytest.mark.usefixtures("no_reports")

BRIEF = "--num_eval_prompts 1 --eval_every_n_iterations 0 --num_train_epochs 1"


def raft(line):
    assert main(shlex.split(line)) == 0


def align(flags, iterations=1, out="run"):
    small = "--kl_num_responses 0 --output_max_length 5"
    raft(f"{ALIGN} {small} --num_raft_iteration {iterations} --output_dir {out} {flags}")


def test_a_plan_for_a_gpu_counts_host_memory(capsys):
    raft(f"plan {ALIGN} --device_memory 1 --json")
    plan = json.loads(capsys.readouterr().out)
    assert plan["on_gpu"]
    assert plan["host"]["offloaded"] == plan["host"]["loading, at most"] == plan["held"]["policy: weights"]


@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_a_resumed_run_takes_flags_that_save_memory(dtype, capsys):
    flags = f"--dtype {dtype} --learning_rate 1e-3 --deepspeed raft:zero1 --output_max_length 3 --num_eval_prompts 1"
    with copied_after(1, "run"):
        align(flags, 2, out="whole")
    align(f"{flags} --resume --gradient_checkpointing --deepspeed raft:zero2_offload", 2)
    assert_same("whole/final", "run/final", atol=5e-4)


def test_many_prompts_on_one_rank_and_on_two(tiny_reward_model, capsys):
    write_jsonl(Path("prompts.jsonl"), ({"prompt": f"Say {i}", "prompt_id": i} for i in range(520)))
    flags = f"--output_max_length 2 --inference_batch_size_per_device 128 --judge {tiny_reward_model}"
    flags += " --reward_batch_size 128 --prompt_max_length 99 --perplexity_num_texts 0 --skip report"
    line = f"{ALIGN} {flags} --num_raft_iteration 1 --kl_num_responses 0"
    run_until("sampling", f"{line} --output_dir run".split())
    printed = capsys.readouterr().out
    assert "evaluating 512 of 520" in printed
    assert "4 of 520 in all; to use all, set --num_raft_iteration 130" in printed
    words = f"{line} --output_dir two".split()
    own = ("tiny", "prompts.", "r.py", "two")
    run_raft(*(Path.cwd() / word if word.startswith(own) else word for word in words), num_processes=2)
    one, two = (read_jsonl(Path(name, "held_out/0000.jsonl")) for name in ("run", "two"))
    assert len(one) == 512
    assert two == [row | {"judges": pytest.approx(row["judges"], abs=1e-4)} for row in one]


@pytest.mark.parametrize(("minutes", "is_saved"), [(1e-6, True), (60, False)])
def test_checkpoints_by_time(minutes, is_saved):
    align(f"{BRIEF} --save_every_n_iterations 0 --save_every_minutes {minutes} --save_total_limit 2", 2)
    assert [Path(f"run/checkpoints/00000{i}").exists() for i in (1, 2)] == [is_saved, True]


def test_the_drift_watch_resumes_from_its_state(monkeypatch):
    from raft.evaluation.drift_alarms import Responses

    flags = "--eval_every_n_iterations 0 --num_train_epochs 1"
    with copied_after(3, "run"):
        align(flags, 4, out="whole")
    folders, read = [], Responses.read
    monkeypatch.setattr(
        Responses,
        "read",
        lambda path, rows=(): folders.append("memory" if rows else path.parent.name) or read(path, rows),
    )
    align(f"{flags} --resume", 4)
    assert folders == ["held_out", "0001", "memory"]
    for name in ("drift.json", "drift_state.json"):
        assert Path("run/iterations/0004", name).read_text() == Path("whole/iterations/0004", name).read_text()


def test_truncated_importance_weights_by_hand():
    values = {"old_logprobs": [0, math.log(0.1), math.log(0.8)], "advantages": [0, 3.0, -1.0]}
    rows, sampled = [TokenRow([1, 2, 3], [False, True, True], values=values)], [math.log(0.2)] * 2
    (row,), metrics = corrected_for_sampler(rows, [SimpleNamespace(logprobs=sampled)], cap=2)
    assert row.values["advantages"] == pytest.approx([0, 1.5, -2])
    assert [*metrics.values()] == pytest.approx([1.5 * math.log(2), math.log(4)])


@pytest.mark.parametrize("command", ["align --algorithm grpo", "ppo"])
def test_vllm_reports_the_distribution_that_it_sampled_from(command):
    flags = "--rollout_backend vllm --temperature 0.7 --output_min_length 2 --num_raft_iteration 1 --output_dir run"
    with fake_vllm.installed():
        raft(f"{ALIGN.replace('align', command)} {BRIEF} --kl_num_responses 0 --output_max_length 4 {flags}")
    assert json.loads(Path("run/iterations/0001/metrics.json").read_text())["vllm/logprob_difference_max"] < 1e-4


ENGINES = """
import sys, torch
from pathlib import Path
from raft.core import distributed
from raft.core.config import LoraConfig, ModelConfig, TrainingConfig
from raft.core.resources import located
from raft.data.tokens.batching import collate
from raft.data.tokens.token_rows import TokenRow
from raft.engine import losses
from raft.engine.build import build_policy
from raft.engine.checkpoint import load_engine, save_engine

folder, dtype, lora = Path(sys.argv[1]), sys.argv[2], LoraConfig(use_lora=sys.argv[3] == "True")
distributed.initialize()

def start(stage):
    training = TrainingConfig(learning_rate=1e-3, deepspeed=located(f"raft:zero{stage}"))
    return build_policy(ModelConfig(str(folder / "tiny"), dtype=dtype), lora, training, seed=0, total_steps=9)

def step(engine):
    tokens = [*range(10 + engine.num_steps, 17 + engine.num_steps + 30 * distributed.rank())]
    return engine.train_step([collate([TokenRow(tokens, [True] * len(tokens))], 0)], losses.next_token_loss)

def weights(engine):
    with engine.gathered():
        return torch.cat([one.detach().flatten().clone() for one in engine.trained])
"""
THROUGH_STAGES = """
for i in range(7):
    (folder / str(i)).mkdir(exist_ok=True)
first = start(0)
step(first), step(first)
before, moves = weights(first), []
save_engine(first, folder / "0")
for i, stage in enumerate([2, 3, 0, 3, "2_offload", 0]):
    distributed.barrier()
    engine = start(stage)
    load_engine(engine, folder / str(i))
    assert torch.equal(before, weights(engine)), stage
    save_engine(engine, folder / str(i + 1))
    metrics = step(engine)
    moves.append((weights(engine) - before).float())
assert step(first) == metrics and torch.equal(weights(first), weights(engine))
assert all((move - moves[-1]).norm() < 0.1 * moves[-1].norm() for move in moves)
"""
IN_CHUNKS = """
from raft.models.forward import PLAIN_SAMPLING
whole, chunked, sizes, loss = start(3), start(3), [], losses.sft_loss
expected = [step(whole) for _ in range(3)]
losses.MAX_LOGITS = 8 * whole.module.config.vocab_size
losses.sft_loss = lambda logits, labels: sizes.append(labels.numel()) or loss(logits, labels)
torch.testing.assert_close([step(chunked) for _ in range(3)], expected, rtol=1e-4, atol=0)
assert max(sizes) == (6, 8)[distributed.rank()]
def by_token(model, batch):
    logprobs = losses.read_in_chunks(model, batch, lambda *chunk: PLAIN_SAMPLING.logprobs(*chunk)[..., None])
    return losses.LossSums(-logprobs.sum())
losses.next_token_loss = by_token
by_chunks = start(3)
torch.testing.assert_close([step(by_chunks) for _ in range(3)], expected, rtol=1e-4, atol=0)
"""


@pytest.mark.parametrize(("dtype", "lora"), [("fp32", False), ("bf16", False), ("bf16", True)])
def test_a_checkpoint_passes_through_all_stages_bit_for_bit(dtype, lora):
    run_ranks(ENGINES + THROUGH_STAGES, 2, Path.cwd(), dtype, lora)


def test_zero3_computes_logits_in_chunks_if_only_one_rank_has_many():
    run_ranks(ENGINES + IN_CHUNKS, 2, Path.cwd(), "fp32", False)


def test_a_merged_copy_samples_the_same_and_leaves_the_policy_alone():
    for merges in ("true", "false"):
        align(f"{BRIEF} --num_train_epochs 2 --use_lora --merge_for_sampling {merges}", 2, out=merges)
    assert_same("true/final", "false/final")


@pytest.mark.parametrize(("slow", "chosen"), [("native", "vllm"), ("vllm", "native"), ("broken", "native")])
def test_the_faster_backend_is_the_default_and_a_resumed_run_keeps_it(slow, chosen, monkeypatch, capsys):
    probe, started, seen = sampler_setup.estimate_rollout_seconds, onpolicy.started, []

    def delayed(config, *arguments):
        return probe(config, *arguments) + 99 * (config.backend.rollout_backend == slow)

    monkeypatch.setattr(sampler_setup, "may_gain_from_vllm", lambda *_: True)
    monkeypatch.setattr(sampler_setup, "estimate_rollout_seconds", delayed)
    monkeypatch.setattr(onpolicy, "started", lambda run: seen.append(run) or started(run))
    if slow == "broken":
        monkeypatch.setattr(fake_vllm.LLM, "collective_rpc", lambda *_, **options: None)
    with fake_vllm.installed():
        align(BRIEF)
        assert ("sampling without vLLM" in capsys.readouterr().err) == (slow == "broken")
        slow = chosen
        align(f"{BRIEF} --resume", 2)
    backends = [run.collector.sampler.model.running.backend for run in seen]
    assert [type(backend).__name__.lower() for backend in backends] == [f"{chosen}backend"] * 2
    assert all(run.phases.current.algorithm.config == run.reporter.config == run.config for run in seen)


@pytest.mark.parametrize("bits", [4, 8])
def test_vllm_samples_from_a_quantised_base(bits):
    with fake_vllm.installed():
        align(f"{BRIEF} --use_lora --load_in_{bits}bit --rollout_backend vllm --algorithm grpo", 2)
    assert json.loads(Path("run/iterations/0002/metrics.json").read_text())["vllm/logprob_difference_max"] < 1e-4
