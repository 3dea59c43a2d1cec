"""Models that the sampler does not support are refused by name before sampling starts; others are accepted."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from transformers import (
    AutoTokenizer,
    FalconH1Config,
    FalconH1ForCausalLM,
    Gemma2Config,
    Gemma2ForCausalLM,
    GPT2Config,
    GPT2LMHeadModel,
    GraniteMoeHybridConfig,
    GraniteMoeHybridForCausalLM,
    Lfm2Config,
    Lfm2ForCausalLM,
    LlamaConfig,
    MambaConfig,
    MambaForCausalLM,
    OpenAIGPTConfig,
    OpenAIGPTLMHeadModel,
    Phi3Config,
)

from raft.cli import main as cli
from raft.core.errors import UserError
from raft.models.kv_cache import has_kv_cache, is_recurrent
from raft.rollout.samplers.saved_model import check_tokenizer_matches_model, refuse_unknown_tokens, rope_warning
from tests.conftest import run_raft

SHAPE: dict[str, Any] = {
    "vocab_size": 40, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2,
    "num_key_value_heads": 1,
}  # fmt: skip
SMALL: dict[str, Any] = {"vocab_size": 40, "n_embd": 16, "n_layer": 2, "n_head": 2}
STATES: dict[str, Any] = {"mamba_d_ssm": 16, "mamba_n_heads": 2, "mamba_d_head": 8, "mamba_d_state": 4}


def lfm2(vocab_size: int = 40) -> Lfm2Config:
    return Lfm2Config(**SHAPE | {"vocab_size": vocab_size}, layer_types=["conv", "full_attention"])


@pytest.mark.parametrize(
    ("kind", "config"),
    [
        (GPT2LMHeadModel, GPT2Config(**SMALL)),
        (Gemma2ForCausalLM, Gemma2Config(**SHAPE, head_dim=8, sliding_window=4)),  # alternating with full attention
        (GraniteMoeHybridForCausalLM, GraniteMoeHybridConfig(**SHAPE, mamba_n_heads=2, layer_types=["attention"] * 2)),
    ],
)
def test_plain_kv_caches_are_accepted(kind: Any, config: Any) -> None:
    assert has_kv_cache(kind(config).eval())


@pytest.mark.parametrize(
    ("kind", "config", "by_configuration"),
    [
        (Lfm2ForCausalLM, lfm2(), True),
        (FalconH1ForCausalLM, FalconH1Config(**SHAPE, **STATES, pad_token_id=0), True),
        (MambaForCausalLM, MambaConfig(vocab_size=40, hidden_size=16, num_hidden_layers=1, state_size=4), True),
        (OpenAIGPTLMHeadModel, OpenAIGPTConfig(**SMALL), False),  # no cache at all
    ],
)
def test_recurrent_layers_and_models_without_a_cache_are_recognised(kind, config, by_configuration):
    model = kind(config).eval()
    assert (has_kv_cache(model), is_recurrent(model)) == (False, by_configuration)


def test_tokens_without_an_embedding_are_refused(tiny_model: str) -> None:
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    pad, eos = tokenizer.pad_token_id, tokenizer.eos_token_id
    assert pad < eos
    check_tokenizer_matches_model(tokenizer, eos + 1, name="m", where="--models")
    with pytest.raises(UserError, match=rf"^--models: a token that ends responses has token ID {eos}, but m has"):
        check_tokenizer_matches_model(tokenizer, eos, name="m", where="--models")
    with pytest.raises(UserError, match=f"the pad token has token ID {pad}"):
        check_tokenizer_matches_model(tokenizer, pad, name="m", where="--models")
    refuse_unknown_tokens([[1, 8], []], 9, name="m", where="--models")
    with pytest.raises(UserError, match="a prompt has token ID 9, but m has 9 embeddings"):
        refuse_unknown_tokens([[1], [9, 8]], 9, name="m", where="--models")


def test_rotary_positions_that_depend_on_the_longest_sequence_give_a_warning() -> None:
    factors: dict[str, Any] = {"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [2.0] * 4}
    lengths = {"max_position_embeddings": 64, "original_max_position_embeddings": 32}
    config = Phi3Config(**SHAPE, **lengths, pad_token_id=0, rope_parameters=factors)
    assert rope_warning(config, 32, name="m", flags="--a") is None
    warning = rope_warning(config, 33, name="some/model", flags="--a")
    assert warning is not None
    assert "can reach 33 tokens. Beyond 32, the rotary positions of some/model depend on the longest" in warning
    assert rope_warning(LlamaConfig(**SHAPE), 10**6, name="m", flags="--a") is None
    assert rope_warning(GPT2Config(**SMALL), 10**6, name="m", flags="--a") is None


@pytest.fixture(scope="module")
def unsupported(tiny_model: str, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """A model whose tokenizer has one token more than it has embeddings."""
    directory = tmp_path_factory.mktemp("unsupported")
    shutil.copytree(tiny_model, directory / "larger")
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    tokenizer.add_special_tokens({"pad_token": "<pad>"})
    tokenizer.save_pretrained(directory / "larger")
    return {name: str(directory / name) for name in ("larger",)}


@pytest.mark.parametrize(
    ("command", "which"),
    [("align", "larger"), ("compare", "larger")],
)
def test_commands_refuse_unsupported_models_before_anything_runs(
    command: str,
    which: str,
    unsupported: dict[str, str],
    prompts: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    model, data, run = unsupported[which], ["--dataset_path", prompts], tmp_path / "run"
    name, *more = command.split()
    flag, *flags = {
        "align": ["--model_name_or_path", model, *data, "--reward", "rule:eos", "--output_dir", str(run)],
        "compare": ["--models", model, *data],
        "chat": ["--model_name_or_path", model],
    }[name]
    assert cli.main([name, flag, *flags, "--dtype", "fp32", *more]) == 2
    error = capsys.readouterr().err
    message = "the pad token has token ID "
    assert f"raft {name}: error: {flag}: {message}" in error
    assert model in error
    assert not run.exists()


@pytest.mark.parametrize("command", ["align", "compare"])
def test_commands_warn_of_rotary_positions_that_change(
    command: str, tiny_model: str, tiny_reward_model: str, prompts: str, tmp_path: Path
) -> None:
    model = str(shutil.copytree(tiny_model, tmp_path / "long"))
    settings = json.loads((tmp_path / "long/config.json").read_text())
    settings["rope_parameters"] |= {"rope_type": "longrope", "factor": 2.0, "original_max_position_embeddings": 8}
    settings["rope_parameters"] |= {"short_factor": [1.0] * 4, "long_factor": [2.0] * 4}
    (tmp_path / "long/config.json").write_text(json.dumps(settings))
    flags = {
        "align": [
            *("--model_name_or_path", model, "--reward_model_or_path", tiny_reward_model, "--num_raft_iteration", 1),
            *("--raft_batch_size", 1, "--output_max_length", 3, "--eval_dataset_path", "none"),
            *("--output_dir", tmp_path / "run", "--perplexity_num_texts", 0, "--kl_num_responses", 0),
        ],
        "compare": [model, "--num_rows", 2, "--max_new_tokens", 3],
    }[command]
    done = run_raft(command, *flags, "--dataset_path", prompts, "--dtype", "fp32")
    limits = {"align": "--prompt_max_length and --output_max_length", "compare": "--max_new_tokens"}[command]
    (warning,) = {line for line in done.stderr.splitlines() if "rotary positions" in line}
    assert all(part in warning for part in ("Beyond 8,", model, f"lower {limits} "))
