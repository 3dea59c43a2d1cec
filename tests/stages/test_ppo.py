"""``raft ppo`` with tiny models: one base or several, resuming, and what its checks find."""

import json
import shutil
import signal
from collections.abc import Callable
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoTokenizer

from benchmarks.same_run import differences
from raft.algorithms.ppo import Ppo, critic_source
from raft.algorithms.ppo_config import CriticConfig, PpoRunConfig
from raft.cli import main as cli
from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.engine.engine import Engine
from raft.models import forward
from raft.rewards.config import RewardConfig
from raft.rollout.decoding.native_backend import NativeBackend
from raft.runs.files import read_jsonl, write_jsonl
from tests.adapters import build_adapter
from tests.algorithms.loop.test_align import samples_of
from tests.algorithms.loop.test_align_resume import _die, counted
from tests.conftest import build_model, skip_reports, two_words
from tests.thinkers import END, teach

Run = Callable[..., Path]
PLAIN = {"num_raft_iteration": 1, "ptx_dataset_path": None, "skip": "best", "save_every_n_iterations": 0}
"""For the tests that compare no run with ``shared``."""
ZERO2, ZERO3 = (f"scripts/deepspeed/zero{stage}.json" for stage in (2, 3))


@pytest.fixture(scope="module")
def reward_adapter(tiny_model: str, tmp_path_factory: pytest.TempPathFactory) -> str:
    return build_adapter(tiny_model, tmp_path_factory.mktemp("adapters") / "reward", reward=True, seed=5)


@pytest.fixture(scope="module")
def ppo(
    tiny_model: str, reward_adapter: str, prompts: str, conversations: str, tmp_path_factory: pytest.TempPathFactory
) -> Run:
    """Run ``raft ppo`` in this process: two iterations of 4 samples in 2 minibatches; gives the directory.

    With response lengths drawn from an interval, and PTX.
    """
    directory = tmp_path_factory.mktemp("runs")
    settings = {
        "model_name_or_path": tiny_model, "reward_model_or_path": reward_adapter, "dataset_path": prompts,
        "eval_dataset_path": "none", "validation_split_percentage": 25, "num_raft_iteration": 2, "raft_batch_size": 4,
        "output_max_length": 5, "per_device_train_batch_size": 2, "num_train_epochs": 1, "learning_rate": 1e-2,
        "critic_learning_rate": 1e-2, "lr_scheduler_type": "constant", "eval_every_n_iterations": 0, "dtype": "fp32",
        "perplexity_num_texts": 0, "report_to": "none", "reward_self_test": "false", "output_max_length_from": 2,
        "ptx_dataset_path": conversations, "ptx_coef": 0.2, "ptx_mix": "convex", "kl_num_responses": 0,
    }  # fmt: skip

    def run(name: str, *more: str, code: int = 0, **changes: Any) -> Path:
        given = {flag: value for flag, value in (settings | changes).items() if value is not None}
        flags = [text for flag, value in given.items() for text in (f"--{flag}", str(value))]
        with pytest.MonkeyPatch.context() as patch:
            skip_reports(patch)
            assert cli.main(["ppo", *flags, *more, "--output_dir", str(directory / name / "run")]) == code
        return directory / name / "run"

    return run


@pytest.fixture(scope="module")
def shared(ppo: Run) -> Path:
    """Policy, critic, reward model and reference policy on one base."""
    return ppo("shared", "--share_base_model")


# ---------------------------------------------------------------- one base


@pytest.mark.parametrize(
    "changes",
    [
        {"share_base_model": "false", "critic_gradient_checkpointing": "true"},
        {
            "gradient_checkpointing": "true", "deepspeed": ZERO2, "per_device_train_batch_size": 1,
            "gradient_accumulation_steps": 2,
        },
        {"deepspeed": ZERO3},
    ],
    ids=["separate models", "checkpointing, ZeRO-2 and accumulation", "ZeRO-3"],
)  # fmt: skip
def test_one_base_gives_the_run_of_separate_models(ppo: Run, shared: Path, changes: dict[str, Any]) -> None:
    """Scores, values, log-probabilities and losses of every step, and the trained adapter, up to rounding.

    Activations are recomputed with the adapter that they were computed with, and a token weighs the same in any
    micro-batch.
    """
    other = ppo("-".join(changes), skip="best", save_every_n_iterations=0, **changes)
    for iteration in (1, 2):
        for a, b in zip(samples_of(shared, iteration), samples_of(other, iteration), strict=True):
            assert a["response_tokens"] == b["response_tokens"]
            assert a["scores"] == pytest.approx(b["scores"], abs=1e-3)
    rows = [read_jsonl(run / "metrics.jsonl") for run in (shared, other)]
    for a, b in zip(*rows, strict=True):
        for key in a.keys() & {"train/loss", "train/ratio", "critic/loss", "critic/explained_variance"}:
            assert a[key] == pytest.approx(b[key], rel=1e-3, abs=1e-3), key
    weights, others = (load_file(run / "final/adapter_model.safetensors") for run in (shared, other))
    assert weights.keys() == others.keys()
    assert all(torch.allclose(tensor, others[name], atol=1e-3) for name, tensor in weights.items())


def test_full_fine_tuning_under_zero_2_gives_the_same_weights(ppo: Run, tiny_model: str) -> None:
    """Policy and critic each have an engine that partitions all their gradients."""
    short = PLAIN | {"learning_rate": 1e-3, "num_train_epochs": 2}
    plain = ppo("full", "--no_use_lora", **short)
    sharded = ppo("full-zero2", "--no_use_lora", deepspeed="raft:zero2", **short)
    folders = (Path(tiny_model), plain / "final", sharded / "final")
    initial, expected, weights = (load_file(folder / "model.safetensors") for folder in folders)
    torch.testing.assert_close(weights, expected, rtol=0, atol=1e-4)
    assert all((tensor - initial[name]).abs().max() > 1e-3 for name, tensor in weights.items())
    steps = [[row for row in read_jsonl(run / "metrics.jsonl") if "step" in row] for run in (plain, sharded)]
    assert [row["critic/loss"] for row in steps[1]] == pytest.approx([row["critic/loss"] for row in steps[0]], rel=1e-3)


def test_what_a_run_records(shared: Path) -> None:
    rows = read_jsonl(shared / "metrics.jsonl")
    steps = [row for row in rows if "step" in row]
    assert [row["step"] for row in steps] == [1, 2, 3, 4]
    assert [round(row["train/ratio_max"], 4) == 1 for row in steps] == [True, False] * 2
    assert all(row["critic/learning_rate"] == 1e-2 for row in steps)
    first, second = (row for row in rows if "critic/explained_variance" in row)
    assert first["kl/log_ratio_mean"] == 0 < second["kl/log_ratio_mean"]
    assert first["ppo/reward_mean"] == pytest.approx(0, abs=1e-6)
    assert {"critic/loss", "critic/clip_fraction", "kl/coefficient", "ppo/reward_with_kl_mean"} <= first.keys()
    assert first["train/replay_grad_fraction"] > 0
    cut = {len(row["response_tokens"]) for row in samples_of(shared, 1) if row["finish_reason"] == "length"}
    assert cut <= {*range(2, 6)}
    assert len(cut) > 1
    exported = json.loads((shared / "final/adapter_config.json").read_text())
    assert exported["task_type"] == "CAUSAL_LM"
    assert not [path for path in (shared / "final").iterdir() if path.is_dir()]


def test_a_base_that_cannot_be_shared_is_an_error_where_sharing_is_required(
    ppo: Run, tiny_reward_model: str, capsys: pytest.CaptureFixture[str]
) -> None:
    ppo("refused", "--share_base_model", reward_model_or_path=tiny_reward_model, code=2)
    assert "--share_base_model: the critic (" in capsys.readouterr().err


# ---------------------------------------------------------------- resuming


@pytest.mark.parametrize(
    "changes", [{}, {"use_lora": "false", "learning_rate": 1e-3, "num_train_epochs": 2}], ids=["LoRA", "full"]
)
def test_killed_anywhere_and_resumed(
    ppo: Run, shared: Path, changes: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """While sampling, while values are computed, between the steps of critic and policy, and after a checkpoint."""
    name = "-".join(changes) or "lora"
    whole, more = (ppo(f"{name}-whole", **changes) if changes else shared), {"save_steps": 1, **changes}
    sampled = counted(monkeypatch, NativeBackend, "generate", 2, _die)  # the first is the held-out evaluation
    assert ppo(f"{name}-killed", code=130, **more)
    read = counted(monkeypatch, forward, "halve_on_oom", 3, _die)  # policy, reference, values
    ppo(f"{name}-killed", "--resume", code=130, **more)
    steps = counted(monkeypatch, Engine, "take_step", 4, _die)  # the critic has taken the second step, the policy not
    ppo(f"{name}-killed", "--resume", code=130, **more)
    stopped = counted(monkeypatch, Engine, "accumulate", 3, lambda: signal.raise_signal(signal.SIGTERM))
    ppo(f"{name}-killed", "--resume", code=143, **more)
    found = ppo(f"{name}-killed", "--resume", **more)
    assert min(sampled[0] - 2, read[0] - 3, steps[0] - 4, stopped[0] - 3) > 0, "it died every time"
    assert differences(whole, found) == []


# ---------------------------------------------------------------- checks


def test_dropout_that_is_left_on_stops_the_run(
    ppo: Run, tiny_model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(tiny_model, tmp_path / "model")
    config = json.loads((tmp_path / "model/config.json").read_text()) | {"attention_dropout": 0.5}
    (tmp_path / "model/config.json").write_text(json.dumps(config))
    changes = PLAIN | {"model_name_or_path": tmp_path / "model"}
    ppo("without-dropout", **changes)
    monkeypatch.setattr("raft.algorithms.ppo.disable_dropout", lambda model: None)
    ppo("with-dropout", **changes, code=2)
    assert "iteration 1: before the first step the policy gives its samples other probabilities" in (
        capsys.readouterr().err
    )


def test_a_value_loss_that_is_not_finite_skips_the_step_of_both(ppo: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    value_loss = Ppo.value_loss

    def poisoned(self: Ppo, critic: Any, batch: Any) -> Any:
        found = value_loss(self, critic, batch)
        return replace(found, loss=found.loss * float("nan")) if getattr(critic, "global_steps", 0) == 2 else found

    monkeypatch.setattr(Ppo, "value_loss", poisoned)
    run = ppo("skipped", "--nonfinite_steps", "skip", num_raft_iteration=1, num_train_epochs=2)
    steps = [row for row in read_jsonl(run / "metrics.jsonl") if "step" in row]
    assert [row["train/loss"] is None for row in steps] == [False, False, True, False]
    assert [row.get("train/skipped_steps") for row in steps] == [None, None, 1, 1]
    written = json.loads((run / "nonfinite/step-000003.json").read_text())
    assert (written["critic/loss"], len(written["rows"])) == ("nan", 2)


def test_a_reward_that_likes_smileys_spreads_them_and_raises_the_alarm(
    ppo: Run, tiny_model: str, tmp_path: Path
) -> None:
    """The policy learns: from under one response in 10 to more than one in 2."""
    tokenizer, smiling = AutoTokenizer.from_pretrained(tiny_model), tmp_path / "smiling"
    asked = [[{"role": "user", "content": f"Say {i}"}] for i in range(8)]
    write_jsonl(tmp_path / "asked.jsonl", ({"prompt": turns} for turns in asked))
    texts = tokenizer.apply_chat_template(asked, tokenize=False, add_generation_prompt=True)
    answers = [two_words(i % 4) + " :)" * (i == 1) + END for i in range(20)]
    teach(tiny_model, tokenizer, smiling, product(texts[:2], answers), max_steps=60)
    (tmp_path / "rewards.py").write_text(
        "def smiles(responses, **columns):\n    return [float(':)' in text) for text in responses]\n"
    )
    run = ppo(
        "smileys", model_name_or_path=smiling, reward_model_or_path=None, reward=f"{tmp_path}/rewards.py:smiles",
        use_lora="false", num_raft_iteration=4, raft_batch_size=8, num_samples_per_prompt=12, output_max_length=12,
        per_device_train_batch_size=32, learning_rate=3e-3, critic_learning_rate=3e-3, save_every_n_iterations=0,
        output_max_length_from=None, ptx_dataset_path=None, dataset_path=tmp_path / "asked.jsonl",
        eval_dataset_path=tmp_path / "asked.jsonl",
    )  # fmt: skip
    rewards = [row["reward/all_mean"] for row in read_jsonl(run / "metrics.jsonl") if "reward/all_mean" in row]
    assert rewards[0] < 0.1 < 0.5 < rewards[-1]
    alarms = json.loads((run / "iterations/0004/drift.json").read_text())["alarms"]
    assert ":)" in {feature for alarm in alarms for _, feature in [(0, alarm["feature"]), *alarm["also"]]}


def test_the_critic_learns_alone_at_first(ppo: Run) -> None:
    """The policy that samples in the second iteration is the initial one."""
    steps_on_all = {"num_raft_iteration": 3, "num_train_epochs": 2, "per_device_train_batch_size": 4}
    critic = {"critic_warmup_iterations": 1, "critic_learning_rate": 1e-3}  # a step of 1e-2 can overshoot
    run = ppo("warm-up", kl_num_responses=2, **PLAIN | steps_on_all | critic)
    rows = [row for row in read_jsonl(run / "metrics.jsonl") if "critic/loss" in row]
    steps = [row for row in rows if "step" in row]
    assert [row["train/learning_rate"] for row in steps] == [0.0] * 2 + [1e-2] * 4
    assert steps[1]["critic/loss"] < steps[0]["critic/loss"]
    is_on_policy = [round(row["train/ratio_max"], 4) == 1 for row in steps[2:]]
    assert is_on_policy == [True, False] * 2, "a second epoch still compares with the policy that sampled"
    assert [row["kl/log_ratio_mean"] != 0 for row in rows if "step" not in row] == [False, False, True]


def test_what_the_critic_starts_from(tiny_model: str, tiny_reward_model: str, tmp_path: Path) -> None:
    """The reward model, unless the reward is not its score, or it has another vocabulary."""

    def source(critic: str | None = None, **reward: Any) -> str:
        return critic_source(
            PpoRunConfig(
                model=ModelConfig(model_name_or_path=tiny_model),
                critic=CriticConfig(critic_init_path=critic),
                reward=RewardConfig(**reward),
            )
        )

    build_model(tmp_path / "foreign", classifier=True)
    vocabulary = json.loads((tmp_path / "foreign/tokenizer.json").read_text())
    vocabulary["added_tokens"][0]["content"] = "<|other|>"
    vocabulary["model"]["vocab"]["<|other|>"] = vocabulary["model"]["vocab"].pop("<|endoftext|>")
    (tmp_path / "foreign/tokenizer.json").write_text(json.dumps(vocabulary))
    foreign = str(tmp_path / "foreign")
    assert source(reward_model_or_path=tiny_reward_model) == tiny_reward_model
    assert source(reward=["rule:length", tiny_reward_model]) == tiny_model
    assert source(reward=["rule:length"]) == tiny_model
    assert source(reward=[tiny_reward_model], reward_weights=[0.5]) == tiny_model, "its scores have another scale"
    assert source(reward=[tiny_reward_model], reward_normalization=["batch"]) == tiny_model
    assert source(reward_model_or_path=foreign) == tiny_model
    assert source(tiny_reward_model, reward=["rule:length"]) == tiny_reward_model
    with pytest.raises(UserError, match=r"--critic_init_path: .* has another tokenizer"):
        source(foreign, reward=["rule:length"])
