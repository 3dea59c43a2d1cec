"""The start of a training command: impossible settings are refused, unused ones are reported."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from torch import nn

from raft.algorithms.loop import sampler_setup as setup
from raft.algorithms.loop.config import AlignConfig
from raft.cli.arguments import parse
from raft.cli.main import main
from raft.core.errors import UserError
from raft.core.resources import located
from raft.rollout.decoding.backend_config import BackendConfig
from raft.runs.resume_policy import apply_recorded_settings, check_settings_unchanged
from raft.stages.offline_config import RewardModelingConfig
from raft.stages.sft_config import SFTConfig
from raft.stages.start import resolve_reward_dtype, unused_flags


@pytest.fixture
def adapter(tmp_path: Path, tiny_model: str) -> Path:
    """A minimal LoRA adapter of a reward model."""
    (tmp_path / "adapter").mkdir()
    settings = {"base_model_name_or_path": tiny_model, "peft_type": "LORA", "task_type": "SEQ_CLS"}
    (tmp_path / "adapter/adapter_config.json").write_text(json.dumps(settings))
    return tmp_path / "adapter"


@pytest.mark.parametrize(
    ("command", "flags"), [("sft", ["--use_lora"]), ("align", ["--use_lora", "--reward=rule:eos"])]
)
def test_a_policy_on_a_reward_adapter_is_refused(
    command: str, flags: list[str], adapter: Path, preferences: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """peft would silently load the new adapter on the base model of the first."""
    run = adapter.parent / "run"
    arguments = ["--model_name_or_path", adapter, "--dataset_path", preferences, "--output_dir", run, *flags]
    assert main([command, *map(str, arguments)]) == 2
    assert capsys.readouterr().err.splitlines()[-1] == (
        f"raft {command}: error: --model_name_or_path: got the reward model {adapter}, expected a language model. "
        "Use it with raft score."
    )
    assert not run.exists()


ROWS = ["--dataset_path", "rows.jsonl"]
HELD_OUT = [*ROWS, "--validation_split_percentage", "5"]


@pytest.mark.parametrize(
    ("config_class", "flags", "expected"),
    [
        (SFTConfig, ROWS, []),
        (SFTConfig, [*ROWS, "--use_lora", "--lora_r", "4"], []),
        (SFTConfig, [*HELD_OUT, "--eval_steps", "10"], []),
        (RewardModelingConfig, [*ROWS, "--lora_r", "4", "--eval_steps", "10"], []),
        (AlignConfig, [], []),
        (SFTConfig, [*ROWS, "--lora_r", "4"], ["--lora_r 4 has no effect without --use_lora"]),
        (
            RewardModelingConfig,
            [*ROWS, "--no_use_lora", "--lora_alpha", "8", "--lora_target_modules", "q_proj,v_proj"],
            [
                "--lora_alpha 8.0 has no effect without --use_lora",
                "--lora_target_modules q_proj v_proj has no effect without --use_lora",
            ],
        ),
        (
            SFTConfig,
            [*ROWS, "--eval_steps", "10"],
            ["--eval_steps 10 has no effect without held-out rows: --validation_split_percentage is 0"],
        ),
        (
            AlignConfig,
            ["--eval_steps", "10"],
            ["--eval_steps 10 has no effect in raft align; use --eval_every_n_iterations"],
        ),
        (
            AlignConfig,
            ["--algorithm", "online-dpo", "--discard_unfinished", "--reward", "rule:eos"],
            [
                "--discard_unfinished with online-dpo: truncated responses are never the rejected ones, so responses "
                "can become longer. Without that flag, they are ranked last"
            ],
        ),
    ],
)
def test_unused_flags_are_reported(config_class: Any, flags: list[str], expected: list[str]) -> None:
    assert list(unused_flags(parse(config_class, flags, prog="raft"))) == expected


@pytest.mark.parametrize("alpha", ["0", "-16"])
def test_lora_alpha_must_be_positive(alpha: str) -> None:
    with pytest.raises(UserError, match=rf"--lora_alpha: got {alpha}"):
        parse(SFTConfig, [*ROWS, "--use_lora", "--lora_alpha", alpha], prog="raft sft")


@pytest.mark.parametrize(
    ("flags", "recorded", "settled"),
    [
        (["--dtype", "fp32"], {}, "fp32"),
        (["--dtype", "bf16"], {}, "bf16"),
        (["--dtype", "fp32", "--reward_dtype", "bf16"], {}, "bf16"),
        (["--dtype", "fp32"], {"reward": {"reward_dtype": "auto"}}, "auto"),
        (["--dtype", "fp32"], {"reward": {"reward_dtype": "bf16"}}, "bf16"),
    ],
)
def test_the_default_reward_dtype_is_the_policys(flags: list[str], recorded: dict[str, Any], settled: str) -> None:
    own_reward = ["--dataset_path", "prompts.jsonl", "--reward_model_or_path", "reward"]
    config = apply_recorded_settings(parse(AlignConfig, [*own_reward, *flags], prog="raft align"), recorded)
    config = resolve_reward_dtype(config, recorded)
    assert config.reward.reward_dtype == settled
    assert not check_settings_unchanged(config, recorded)
    resolve_reward_dtype(parse(SFTConfig, ROWS, prog="raft sft"), {})  # without rewards


def test_the_data_is_described(tiny_model: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    from transformers import AutoTokenizer

    from raft.data.chat.templates import ConversationTemplate
    from raft.stages.offline.data_set import SFT_KINDS, load_data_set
    from raft.stages.sft import encode_data

    texts = [{"prompt": f"Hello {length}", "response": "there " * length} for length in (1, 98, 2, 3, 4, 99)]
    rows = tmp_path / "rows.jsonl"
    rows.write_text("".join(f"{json.dumps(row)}\n" for row in [*texts, {"text": "So long."}, {"prompt": "and?"}]))
    flags = ["--dataset_path", str(rows), "--max_length", "64", "--validation_split_percentage", "30"]  # lines 2, 5, 7
    template = ConversationTemplate(AutoTokenizer.from_pretrained(tiny_model))
    config = parse(SFTConfig, [*flags, "--overlong", "drop"], prog="raft sft")
    train, held_out = encode_data(config, template, load_data_set(config, SFT_KINDS))
    assert (len(train), len(held_out)) == (3, 2)
    assert capsys.readouterr().out.splitlines() == [
        "training: 4 rows -> 3 token rows; 1 x dropped: too long",
        "held-out: 3 rows -> 2 token rows; 1 x dropped: too long",
        "skipped: 1 x prompt without a response",
    ]


@pytest.mark.parametrize(
    ("memory", "choice", "text"),
    [
        (40, "whole", "sampling under ZeRO-3 gathers all weights on every rank (weights 10.0 GiB, in use 20.0 GiB"),
        (
            39,
            "layers",
            "sampling under ZeRO-3 gathers one layer at a time, which is slow: all do not fit (weights 10.0",
        ),
    ],
)
def test_sampling_gathers_all_weights_if_they_leave_a_quarter_of_the_memory(
    memory: int, choice: str, text: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(setup, "device_memory", lambda device, num_processes: memory << 30)
    monkeypatch.setattr(setup, "memory_in_use", lambda device: 20 << 30)
    weights = nn.Linear(5 << 20, 1 << 9, bias=False, device="meta")  # 10 GiB
    engine: Any = SimpleNamespace(zero_stage=3, module=weights)
    assert setup.resolve_sampling_weights(AlignConfig(), engine).backend.sampling_weights == choice
    assert capsys.readouterr().out.startswith(text)
    for stage, given in ((2, "auto"), (3, "whole"), (3, "layers")):
        engine.zero_stage = stage
        config = AlignConfig(backend=BackendConfig(sampling_weights=given))
        assert setup.resolve_sampling_weights(config, engine) is config


@pytest.mark.parametrize(
    ("flags", "held_out"),
    [
        ("--dataset_path raft:prompts,raft:harmful_prompts", "raft:held_out_prompts,raft:held_out_harmful_prompts"),
        ("--dataset_path README.md", None),
        ("--dataset_path raft:prompts,README.md", None),
        ("--dataset_path README.md --eval_dataset_path raft:held_out_sums", "raft:held_out_sums"),
        ("--reward rule:refusal", "raft:held_out_prompts"),
        ("", "raft:held_out_sums"),
    ],
)
def test_held_out_prompts_are_of_the_same_kind_as_those_for_training(flags: str, held_out: str | None) -> None:
    assert parse(AlignConfig, flags.split(), prog="raft align").held_out.eval_dataset_path == located(held_out)
