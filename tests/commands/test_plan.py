"""`raft plan`: what it prints, that it starts nothing, and that it refuses what the stage refuses."""

import json
import re
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file

from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.ppo_config import PpoRunConfig
from raft.cli.arguments import parse
from raft.cli.main import main, rewrite_dry_run
from raft.engine.engine import Engine
from raft.models import loading
from raft.runs.run_directory import RunDirectory
from raft.stages.planning.estimate import estimate
from raft.stages.planning.machine import Machine
from raft.stages.planning.plans import describe_run

Capture = pytest.CaptureFixture[str]
SLOTS = ["--inference_batch_size_per_device", 4]  # choosing them takes two passes through the model
NO_CHECKS = ["--skip", "checks"]


def planned(capsys: Capture, *arguments: object) -> dict[str, Any]:
    assert main(["plan", *map(str, arguments), "--json"]) == 0
    plan: dict[str, Any] = json.loads(capsys.readouterr().out)
    return plan


def refused(capsys: Capture, *arguments: object) -> str:
    assert main([*map(str, arguments)]) == 2
    return capsys.readouterr().err.partition("error: ")[2]


@pytest.fixture
def sft(tiny_model: str, conversations: str) -> list[object]:
    return ["sft", "--model_name_or_path", tiny_model, "--dataset_path", conversations, "--dtype", "fp32"]


@pytest.fixture
def align(tiny_model: str, tiny_reward_model: str, prompts: str) -> list[object]:
    return [
        "align", "--model_name_or_path", tiny_model, "--reward_model_or_path", tiny_reward_model,
        "--dataset_path", prompts, "--eval_dataset_path", prompts, "--raft_batch_size", 2,
        "--num_samples_per_prompt", 2, "--dtype", "fp32", "--reward_dtype", "fp32",
    ]  # fmt: skip


@pytest.fixture(autouse=True)
def nothing_starts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Any:
    """No run directory is claimed, no engine is built, no weight is loaded, and the working directory stays empty."""

    def refuse(*_: object, **__: object) -> None:
        raise AssertionError("a plan started something")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(RunDirectory, "start", refuse)
    monkeypatch.setattr(Engine, "__init__", refuse)
    monkeypatch.setattr(loading, "load_full_model", refuse)
    yield
    assert list(tmp_path.iterdir()) == []


def test_sft_by_hand(sft: list[object], tiny_model: str, capsys: Capture) -> None:
    plan = planned(capsys, *sft, "--save_steps", 1, "--skip", "best")
    weights = sum(tensor.nbytes for tensor in load_file(Path(tiny_model) / "model.safetensors").values())
    assert plan["held"]["policy: weights"] == weights
    assert plan["held"]["policy: optimizer state"] == 2 * weights, "Adam's moments"
    assert plan["disk"]["checkpoints"] == 3 * weights
    tokenizer = sum(path.stat().st_size for path in Path(tiny_model).glob("tokenizer*"))
    assert plan["disk"]["models"] == 2 * (weights + tokenizer)  # with exact/
    assert plan["verdict"] == "fits"


def test_reward(tiny_model: str, preferences: str, capsys: Capture) -> None:
    flags = ["--model_name_or_path", tiny_model, "--dataset_path", preferences]
    full, lora = (planned(capsys, "reward", *flags, more)["held"] for more in ("--no_use_lora", "--use_lora"))
    assert lora["reward model: optimizer state"] < full["reward model: optimizer state"]


def test_align_holds_frozen_models_only_if_the_run_loads_them(align: list[object], capsys: Capture) -> None:
    def frozen(*flags: object) -> set[str]:
        held = planned(capsys, *align, *SLOTS, *flags)["held"]
        return {name.removesuffix(": weights") for name in held} & {"reward model", "reference policy"}

    assert frozen() == {"reward model", "reference policy"}, "the KL to the reference is measured"
    assert frozen("--kl_num_responses", 0) == {"reward model"}
    assert frozen("--use_lora", "--kl_coefficient", 0.1) == {"reward model"}, "adapters are disabled instead"
    unshared = frozen("--use_lora", "--kl_coefficient", 0.1, "--no_share_base_model")
    assert unshared == {"reward model", "reference policy"}


@pytest.mark.parametrize("algorithm", ["raft++", "reinforce", "grpo", "online-dpo"])
def test_every_algorithm_has_a_plan(algorithm: str, align: list[object], capsys: Capture) -> None:
    plan = planned(capsys, *align, *SLOTS, "--algorithm", algorithm)
    assert plan["verdict"] == "fits"
    assert list(plan["peaks"]) == ["sampling", "scoring", "measuring", "training"]


def test_ppo_also_holds_a_critic(align: list[object], capsys: Capture) -> None:
    flags = [*align[1:], *SLOTS]
    without, full = (planned(capsys, stage, *flags, "--no_use_lora")["held"] for stage in ("align", "ppo"))
    assert set(full) - set(without) == {"critic: weights", "critic: optimizer state"}
    assert full["critic: optimizer state"] == pytest.approx(full["policy: optimizer state"], rel=0.3), (
        "no output matrix"
    )
    policy = flags[flags.index("--model_name_or_path") + 1]
    shared = planned(capsys, "ppo", *flags, "--use_lora", "--critic_init_path", policy)["held"]
    own = planned(capsys, "ppo", *flags, "--use_lora")["held"]  # from the reward model, which is a full one
    assert shared["critic: weights"] < own["critic: weights"], "its adapter and head, on the policy's base"


def test_offloaded_models_are_on_the_gpu_only_in_their_phases(align: list[object]) -> None:
    """The reward model while it scores, the reference policy also while the KL is measured."""
    gpu = Machine(memory=2**40, on_gpu=True)

    def planned_on_gpu(*flags: str) -> Any:
        config = parse(PpoRunConfig, [*map(str, align[1:] + SLOTS), "--no_use_lora", *flags], prog="raft ppo")
        return estimate(describe_run(config, gpu), gpu)

    held, away = planned_on_gpu(), planned_on_gpu("--offload_reward_model", "--offload_reference_model")
    reward, reference = (held.held[f"{role}: weights"] for role in ("reward model", "reference policy"))
    assert held.held.keys() - away.held.keys() == {"reward model: weights", "reference policy: weights"}
    saved = {phase: held.peaks[phase] - away.peaks[phase] for phase in held.peaks}
    assert saved["sampling"] == saved["training"] == reward + reference
    assert 0 < saved["scoring"] <= max(reward, reference)
    assert saved["measuring"] == reward


def test_dpo_holds_a_reference_policy_to_measure_the_kl(tiny_model: str, preferences: str, capsys: Capture) -> None:
    flags = ["dpo", "--model_name_or_path", tiny_model, "--dataset_path", preferences, *NO_CHECKS]
    assert "reference policy: weights" in planned(capsys, *flags)["held"]
    assert "reference policy: weights" not in planned(capsys, *flags, "--use_lora")["held"]


@pytest.mark.parametrize(
    ("phase", "flag"),
    [
        ("sampling", "--inference_batch_size_per_device"),
        ("scoring", "--reward_batch_size"),
        ("measuring", "--kl_num_responses"),
        ("training", "--per_device_train_batch_size"),
    ],
)
def test_the_batch_size_of_each_phase(phase: str, flag: str, align: list[object]) -> None:
    machine = Machine(memory=2**40, on_gpu=True)

    def peak(batch_size: int) -> int:
        flags = [*align[1:], *SLOTS, "--raft_batch_size", 64, flag, batch_size]
        config = parse(AlignConfig, list(map(str, flags)), prog="raft align")
        parts = describe_run(config, machine)
        return estimate(replace(parts, passes=[one for one in parts.passes if one.phase == phase]), machine).peak

    assert peak(1) < peak(8)


def test_text(align: list[object], capsys: Capture) -> None:
    assert main(["plan", *map(str, align)]) == 0
    text = capsys.readouterr().out
    for line in ("  policy: weights", "  reference policy: weights", "  sampling", "  checkpoints", "fits: "):
        assert f"\n{line}" in text
    assert "to save memory" not in text


@pytest.mark.parametrize("stage", ["sft", "reward", "dpo", "align", "ppo"])
def test_the_dry_run_of_every_stage_is_its_plan(stage: str) -> None:
    assert rewrite_dry_run([stage, "--dry_run", "--seed", "1"]) == ["plan", stage, "--seed", "1"]


def test_dry_run_is_the_same(sft: list[object], capsys: Capture) -> None:
    pages = []
    for words in (["plan", *sft], [*sft, "--dry_run"]):
        assert main(list(map(str, words))) == 0
        pages.append([line for line in capsys.readouterr().out.splitlines() if ": weights" in line])
    assert pages[0] == pages[1] != []


WIDE = ["--model_shape", "num_hidden_layers=1", "hidden_size=8192", "vocab_size=400"]


def advised(capsys: Capture, *arguments: object) -> dict[str, str]:
    """Map each change that a plan advises to its verdict."""
    assert main(["plan", *map(str, arguments)]) == 0
    return dict(re.findall(r"^  (.+) \((fits|tight|does not fit): .+\)$", capsys.readouterr().out, re.MULTILINE))


def test_too_little_memory(sft: list[object], capsys: Capture) -> None:
    assert main(["plan", *map(str, sft), *NO_CHECKS, "--device_memory", "0.01", "--use_cpu"]) == 0
    assert "\nno single flag saves much" in capsys.readouterr().out, "the libraries alone need more"
    small = [*sft, *WIDE, "--device_memory", "0.01", "--use_cpu"]
    assert advised(capsys, *small) == {"--use_lora": "does not fit"}, "the checks matter only if all else fits"
    small += NO_CHECKS
    assert advised(capsys, *small, "--use_lora") == {"--load_in_4bit": "does not fit"}
    assert advised(capsys, *small, "--use_lora", "--deepspeed", "raft:zero3") == {}, "ZeRO-3 refuses 4 bits"


def test_the_advice_for_vllm_names_only_changes_that_fit(align: list[object], capsys: Capture) -> None:
    flags = [*align, *WIDE, "--use_lora", "--output_max_length", 8, "--kl_num_responses", 0]
    flags += ["--kl_loss_coefficient", 0, "--micro_batch_tokens", 0, "--no_gradient_checkpointing"]
    weights = planned(capsys, *flags, "--device_memory", 80)["held"]["policy: weights"]
    flags += ["--device_memory", 1.6 * weights / 2**30, "--rollout_backend", "vllm"]
    advice = advised(capsys, *flags)
    assert advice["--rollout_backend native"] == "fits"
    assert advice.keys() <= {"--rollout_backend native", "--load_in_4bit"}
    for change, verdict in advice.items():
        assert planned(capsys, *flags, *change.split())["verdict"] == verdict != "does not fit"


def test_weights_need_not_exist(sft: list[object], tiny_model: str, capsys: Capture, tmp_path: Path) -> None:
    unloaded = tmp_path.parent / f"{tmp_path.name}-unloaded"
    shutil.copytree(tiny_model, unloaded, ignore=shutil.ignore_patterns("*.safetensors"))
    assert (
        planned(capsys, *sft, "--model_name_or_path", unloaded)["held"].keys() == planned(capsys, *sft)["held"].keys()
    )


def test_processes_shard_the_optimizer_state(sft: list[object], capsys: Capture) -> None:
    sft += ["--deepspeed", Path(__file__).parents[2] / "scripts/deepspeed/zero2.json", "--num_processes"]
    one, two = (planned(capsys, *sft, n)["held"] for n in (1, 2))
    assert two["policy: optimizer state"] == one["policy: optimizer state"] // 2
    assert two["policy: weights"] == one["policy: weights"]


def test_reward_model_without_enough_positions(
    preferences: str, tiny_model: str, capsys: Capture, tmp_path: Path
) -> None:
    short = tmp_path.parent / f"{tmp_path.name}-short"
    shutil.copytree(tiny_model, short)
    settings = json.loads((short / "config.json").read_text())
    (short / "config.json").write_text(json.dumps(settings | {"max_position_embeddings": 40}))
    flags = ["reward", "--model_name_or_path", short, "--dataset_path", preferences]
    assert planned(capsys, *flags)["verdict"] == "fits"
    assert "--max_length: " in refused(capsys, "plan", *flags, "--max_length", 60)


@pytest.mark.parametrize(
    "wrong",
    [
        ["align", "--num_raft_iteraton", "3"],
        ["align", "--temperature", "0"],
        ["align", "--top_reward_percentage", "0.125", "--num_samples_per_prompt", "4"],
        ["align", "--learning_rate", "fast"],
        ["sft", "--dataset_path", "chats.jsonl", "--model_name_or_path", "./nowhere"],
    ],
)
def test_errors_are_those_of_the_stage(wrong: list[str], capsys: Capture) -> None:
    assert refused(capsys, "plan", *wrong) == refused(capsys, *wrong) != ""


@pytest.mark.parametrize(("words", "hint"), [([], 'got ""'), (["algin"], 'Did you mean "align"?'), (["--x"], "sft")])
def test_a_stage_must_be_named(words: list[str], hint: str, capsys: Capture) -> None:
    error = refused(capsys, "plan", *words)
    assert hint in error
    assert "sft, reward, dpo, align, ppo" in error


def test_reward_models_that_the_run_refuses(
    align: list[object], tiny_model: str, tmp_path_factory: pytest.TempPathFactory, capsys: Capture
) -> None:
    vit = tmp_path_factory.mktemp("vit")
    (vit / "config.json").write_text('{"model_type": "vit", "architectures": ["SequenceClassification"]}')
    at = align.index("--reward_model_or_path")
    flags = [*align[:at], *align[at + 2 :], "--reward"]
    error = refused(capsys, "plan", *flags, f"r={tiny_model}")
    assert f"--reward r={tiny_model}: {tiny_model} is LlamaForCausalLM, not a sequence classifier" in error
    error = refused(capsys, "plan", *flags, f"r={vit}")
    assert f"--reward r={vit}: transformers has no SequenceClassification model for {vit}" in error


def test_fp32_sums_of_gradients_are_counted():
    from raft.functional.engine_memory import engine_bytes

    sizes = {"num_parameters": 1000, "num_trained": 100, "width": 2}
    few, many = (engine_bytes(**sizes, fp32_sums=sums).backward for sums in (False, True))
    assert many - few == 4 * 100
