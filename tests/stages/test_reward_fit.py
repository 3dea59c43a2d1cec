"""``raft reward`` refuses unsupported models before training, and respects the model's context."""

import json
import re
import shutil
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoTokenizer, BartConfig, BartForConditionalGeneration

from raft.cli import main as cli
from raft.rewards.models.reward_model import load_reward_model


def train(path: str | Path, preferences: str, run: Path, *flags: str) -> int:
    """Take one step in this process; returns the exit code."""
    given = ["--model_name_or_path", str(path), "--dataset_path", preferences, "--output_dir", str(run)]
    short = ["--max_steps", "1", "--score_head_init", "small", "--skip", "report"]
    return cli.main(["reward", *given, "--dtype", "fp32", *short, *flags])


@pytest.fixture
def path(tiny_model: str, tmp_path: Path) -> Path:
    """A copy of the language model that a test can change."""
    return Path(shutil.copytree(tiny_model, tmp_path / "model"))


def test_encoder_decoders_are_refused(
    tiny_model: str, preferences: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    shape = {"d_model": 16, "encoder_layers": 1, "decoder_layers": 1, "encoder_ffn_dim": 16, "decoder_ffn_dim": 16}
    BartForConditionalGeneration(BartConfig(vocab_size=len(tokenizer), **shape)).save_pretrained(tmp_path / "bart")
    tokenizer.save_pretrained(tmp_path / "bart")
    assert train(tmp_path / "bart", preferences, tmp_path / "run", "--max_length", "60") == 2
    assert capsys.readouterr().err.splitlines()[-1] == (
        f"raft reward: error: --model_name_or_path: {tmp_path / 'bart'}: got BartForSequenceClassification, which has "
        "a head of its own kind, expected a decoder or an encoder such as BERT."
    )


def test_a_tokenizer_with_more_tokens_than_embeddings_is_refused(
    path: Path, preferences: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tokenizer: Any = AutoTokenizer.from_pretrained(path)
    num_rows = len(tokenizer)
    tokenizer.add_tokens(["<|new|>"])
    tokenizer.save_pretrained(path)
    assert train(path, preferences, tmp_path / "run") == 2
    error = f"{path}: the tokenizer has token IDs up to {num_rows}, but the model has {num_rows} embeddings"
    assert f"--model_name_or_path: {error}" in capsys.readouterr().err


def test_a_max_length_beyond_the_context_is_refused(
    path: Path, preferences: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert train(path, preferences, tmp_path / "run", "--max_length", "1024") == 2
    assert re.search(r"--max_length: got 1024, .*\b512\b", capsys.readouterr().err)


def test_the_default_max_length_is_lowered_to_the_context(
    path: Path, preferences: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = json.loads((path / "config.json").read_text())
    (path / "config.json").write_text(json.dumps(settings | {"max_position_embeddings": 40}))
    rows = [json.loads(line) for line in Path(preferences).read_text().splitlines()]
    rows = [{**row, "prompt": row["prompt"] * 10} for row in rows]  # all longer than 40 tokens
    pairs = tmp_path / "pairs.jsonl"
    pairs.write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert train(path, str(pairs), tmp_path / "run") == 0
    said = capsys.readouterr().out
    assert "--max_length: lowered from 512 to 40, the model's context\n" in said
    assert "training: 21 rows; 21 x truncated\n" in said
    final = tmp_path / "run/final"
    assert json.loads((final / "reward_model.json").read_text())["max_length"] == 40
    load_reward_model(str(final), base=None, dtype="fp32", batch_size=4, test=False)


def test_a_margin_weight_without_margins_is_refused(
    tiny_model: str, preferences: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert train(tiny_model, preferences, tmp_path / "run", "--margin_weight", "1") == 2
    message = capsys.readouterr().err.splitlines()[-1]
    assert message.endswith(f"--margin_weight: got 1, expected 0: no row of {preferences} has a margin.")
    assert not (tmp_path / "run/final").exists()
