"""The self-test at load, on tiny models that are each broken in one way."""

import json
import re
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import GPT2Config, GPT2ForSequenceClassification

import raft
from raft.cli import main as cli
from raft.core.errors import UserError
from raft.models.scoring import ScoringModel
from raft.rewards.models.contract import ContractTokenizer, RewardContract, ScoredPair, record_rendering
from raft.rewards.models.reward_model import RewardModel, load_reward_model
from raft.rewards.models.self_test import PROBES, self_test
from raft.runs.files import read_jsonl
from tests.conftest import CHAT_TEMPLATE, build_model, build_tokenizer

HEAD = "score.weight"


@pytest.fixture
def path(tiny_reward_model: str, tmp_path: Path) -> Path:
    """A copy of the reward model that a test may break."""
    return Path(shutil.copytree(tiny_reward_model, tmp_path / "model"))


def load(path: str | Path, **options: Any) -> RewardModel:
    return load_reward_model(str(path), base=None, dtype="fp32", batch_size=8, **options)


def change_weights(path: Path, change: Any) -> None:
    weights = load_file(path / "model.safetensors")
    change(weights)
    save_file(weights, path / "model.safetensors", metadata={"format": "pt"})


def failure(path: str | Path) -> str:
    """Return the self-test's message; without the test, the model must load."""
    with pytest.raises(UserError) as caught:
        load(path)
    load(path, test=False)
    message = str(caught.value)
    prefix = f"--reward_model_or_path: {path} fails its self-test: "
    assert message.startswith(prefix)
    assert message.endswith("--no_reward_self_test skips the test.")
    assert "\n" not in message
    return message.removeprefix(prefix)


def pairs(model: RewardModel) -> tuple[ScoredPair, ...]:
    """Build two pairs with the model's own scores; the higher one is chosen."""
    scores = model.score_rows([model.reader.encode(*probe) for probe in PROBES])
    ranked = []
    for i in (0, 2):
        better, worse = (i, i + 1) if scores[i] > scores[i + 1] else (i + 1, i)
        ranked.append(ScoredPair(PROBES[i][0], PROBES[better][1], PROBES[worse][1], scores[better], scores[worse]))
    # The first two probes have different prompts, but a pair has one: score again.
    rows = [model.reader.encode(pair.messages, text) for pair in ranked for text in (pair.chosen, pair.rejected)]
    again = model.score_rows(rows)
    return tuple(
        replace(pair, chosen_score=again[2 * i], rejected_score=again[2 * i + 1]) for i, pair in enumerate(ranked)
    )


def with_examples(path: Path, **changes: Any) -> RewardContract:
    """Save a complete contract with a model."""
    RewardContract().save(path)
    model = load(path)
    contract = record_rendering(RewardContract(score_std=1.0, score_mean=0.0), model.tokenizer)
    contract = replace(contract, examples=pairs(model), **changes)
    contract.save(path)
    return contract


# ---------------------------------------------------------------- valid models


def test_valid_model_passes_with_and_without_examples(path: Path) -> None:
    load(path)
    contract = with_examples(path)
    assert load(path).contract == replace(contract, label=0)
    load_reward_model(str(path), base=None, dtype="bf16", batch_size=8)


def test_assumed_contract_is_reported(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    load(path)
    (line,) = (line for line in capsys.readouterr().err.splitlines() if "reward_model.json" in line)
    assert line == (
        f"warning: {path} has no reward_model.json; assuming template chat, score_token template, max_length 512, "
        "truncation_side left, padding_side right, label 0, function_to_apply none, sign 1"
    )
    RewardContract().save(path)
    load(path)
    assert "assuming" not in capsys.readouterr().err


# ---------------------------------------------------------------- texts


def test_text_rendered_differently_than_in_training(path: Path) -> None:
    contract = with_examples(path)
    replace(contract, chat_template=CHAT_TEMPLATE.replace("<|im_start|>", "<|im_start|>the ")).save(path)
    message = failure(path)
    assert "a dialogue is now rendered as '<|im_start|>the user" in message
    assert "in training it was '<|im_start|>user" in message


def test_template_with_todays_date_passes(path: Path) -> None:
    contract = with_examples(path)
    dated = CHAT_TEMPLATE + "{% if false %}{{ strftime_now('%d') }}{% endif %}"
    replace(contract, chat_template=dated, rendered_example="as it was yesterday").save(path)
    load(path)


WITH_DEFAULT = (
    "{% if messages[0]['role'] != 'system' %}<|im_start|>system\nBe good.<|im_end|>\n{% endif %}" + CHAT_TEMPLATE
)
DROPPING = "{% set messages = messages | rejectattr('role', 'equalto', 'system') | list %}" + CHAT_TEMPLATE


@pytest.mark.parametrize(
    ("chat_template", "recorded", "message"),
    [
        (DROPPING, {"system_message": "rendered"}, "system_message is 'rendered' in its contract, but 'dropped' in"),
        (
            None,
            {"default_system_prompt": "Be strict."},
            "default_system_prompt is 'Be strict.' in its contract, but '' in",
        ),
        (WITH_DEFAULT, {"default_system_prompt": ""}, "default_system_prompt is '' in its contract, but 'Be good.' in"),
    ],
)
def test_contract_with_wrong_system_message_fields(
    path: Path, chat_template: str | None, recorded: dict[str, Any], message: str
) -> None:
    RewardContract(chat_template=chat_template, **recorded).save(path)
    assert failure(path).startswith(
        f"{message} its template; correct reward_model.json or use the tokenizer that was saved with the model."
    )


@pytest.mark.parametrize(("chat_template", "default"), [(CHAT_TEMPLATE, ""), (WITH_DEFAULT, "Be good.")])
def test_contract_with_correct_system_message_fields(path: Path, chat_template: str, default: str) -> None:
    RewardContract(chat_template=chat_template, system_message="rendered", default_system_prompt=default).save(path)
    load(path)


def test_default_system_prompt_with_todays_date_passes(path: Path) -> None:
    dated = WITH_DEFAULT + "{% if false %}{{ strftime_now('%d') }}{% endif %}"
    RewardContract(chat_template=dated, default_system_prompt="as it was yesterday").save(path)
    load(path)


def test_two_bos_tokens(path: Path) -> None:
    RewardContract(chat_template="{{ bos_token }}" + CHAT_TEMPLATE).save(path)
    assert failure(path).startswith("texts start with two BOS tokens (<|im_start|>), one from the chat template")


def test_tokenizer_without_the_eos_token(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    RewardContract().save(path)
    monkeypatch.setattr(
        ContractTokenizer, "encode_full", lambda reader, messages, response: reader.tokenizer("text").input_ids
    )
    assert failure(path).startswith("the score should be read at EOS (<|im_end|>), but texts end with ")


# ---------------------------------------------------------------- contradictory scores


def test_score_head_of_zeros(path: Path) -> None:
    change_weights(path, lambda weights: weights[HEAD].zero_())
    assert failure(path).startswith("every text gets the same score (0); its score head is empty or untrained.")


def test_infinite_scores(path: Path) -> None:
    change_weights(path, lambda weights: weights[HEAD].fill_(float("inf")))
    assert failure(path).startswith("its scores are NaN or infinite")


def test_padding_that_changes_scores(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    forward = ScoringModel.forward

    def unmasked(model: ScoringModel, input_ids: torch.Tensor, attention_mask: torch.Tensor) -> torch.Tensor:
        return forward(model, input_ids, torch.ones_like(attention_mask))

    monkeypatch.setattr("raft.rewards.models.reward_model.scores_packed_rows", lambda model: False)
    monkeypatch.setattr(ScoringModel, "forward", unmasked)
    message = failure(path)
    assert message.startswith("a text's score changes by ")
    assert "padding_side in reward_model.json" in message


def test_a_decoder_is_padded_on_the_right_whatever_its_contract_says(tmp_path: Path) -> None:
    """GPT-2 counts positions from the start of the row, so left padding would shift the text."""
    path = tmp_path / "gpt2"
    tokenizer = build_tokenizer(path)
    torch.manual_seed(0)
    settings = GPT2Config(
        vocab_size=len(tokenizer), n_embd=32, n_layer=2, n_head=4, n_positions=512, num_labels=1, initializer_range=0.2
    )
    settings.pad_token_id = tokenizer.pad_token_id
    GPT2ForSequenceClassification(settings).save_pretrained(path)
    RewardContract(padding_side="left").save(path)
    load(path)


def test_eos_treated_as_padding(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """transformers' own forward: if EOS is the pad token, it reads the score before the EOS of the response."""
    settings = json.loads((path / "config.json").read_text())
    (path / "config.json").write_text(json.dumps(settings | {"pad_token_id": 2}))
    RewardContract().save(path)
    load(path)

    def forward(model: ScoringModel, input_ids: torch.Tensor, attention_mask: torch.Tensor) -> torch.Tensor:
        return model.classifier(input_ids=input_ids, attention_mask=attention_mask).logits[:, 0]

    monkeypatch.setattr("raft.rewards.models.reward_model.scores_packed_rows", lambda model: False)
    monkeypatch.setattr(ScoringModel, "forward", forward)
    assert failure(path).startswith("texts score the same with and without their closing EOS")


# ---------------------------------------------------------------- examples


def test_reversed_ranking_of_examples(path: Path) -> None:
    first = with_examples(path).examples[0]
    change_weights(path, lambda weights: weights[HEAD].neg_())
    message = failure(path)
    assert f"scores {-first.chosen_score:.6g} (chosen) and {-first.rejected_score:.6g} (rejected)" in message
    assert "restore the weights, base model and tokenizer that it was saved with" in message


def test_changed_scores_of_examples(path: Path) -> None:
    contract = with_examples(path)
    change_weights(path, lambda weights: weights[HEAD].mul_(1.5))
    message = failure(path)
    first = contract.examples[0]
    assert f"expected {first.chosen_score:.6g} and {first.rejected_score:.6g}" in message
    scores = re.search(r"scores (\S+) \(chosen\) and (\S+)", message).groups()
    assert [*map(float, scores)] == pytest.approx([1.5 * first.chosen_score, 1.5 * first.rejected_score], rel=1e-5)


def test_rounding_does_not_fail_nearly_equal_scores(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The stored scores are off by 100 of their std, and in the other order, but by less than bf16 resolves."""
    change_weights(path, lambda weights: weights[HEAD].mul_(1e-3))
    contract = with_examples(path, score_std=1e-5, body_dtype="bf16")
    pair = contract.examples[0]
    rounded = ScoredPair(pair.messages, pair.rejected, pair.chosen, pair.rejected_score + 1e-3, pair.chosen_score)
    replace(contract, examples=(rounded,)).save(path)
    load(path)
    assert "vary less (std 1e-05) than bf16 can round them, so rounding may" in capsys.readouterr().err
    replace(contract, examples=(replace(rounded, chosen_score=0.02),)).save(path)
    assert "expected 0.02 and " in failure(path)


@pytest.mark.parametrize("weight", [1e4, 1e37])
def test_a_damaged_head_does_not_widen_its_own_tolerance(path: Path, weight: float) -> None:
    with_examples(path, body_dtype="bf16")
    change_weights(path, lambda weights: weights[HEAD][0, 3].fill_(weight))
    assert "within 4; restore the weights" in failure(path)


def test_replaced_weights(path: Path, tmp_path: Path) -> None:
    with_examples(path)
    build_model(tmp_path / "other", classifier=True, seed=9)
    shutil.copy(tmp_path / "other/model.safetensors", path)
    assert "example 1 of its contract scores" in failure(path)


def test_examples_ranked_wrongly_when_saved_pass(path: Path) -> None:
    """A model that ranked a pair wrongly when it was saved may still do so."""
    contract = with_examples(path)
    swapped = [
        replace(pair, chosen=pair.rejected, rejected=pair.chosen, chosen_score=pair.rejected_score,
                rejected_score=pair.chosen_score)
        for pair in contract.examples
    ]  # fmt: skip
    replace(contract, examples=tuple(swapped)).save(path)
    load(path)


def test_number_of_forward_passes(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with_examples(path)
    model = load(path, test=False)
    passes: list[int] = []
    score_rows = model.score_rows
    monkeypatch.setattr(model, "score_rows", lambda rows: passes.append(len(rows)) or score_rows(rows))
    self_test(model, name="model", flag="--flag")
    assert passes == [4, 1, 1, 1, 1]


# ---------------------------------------------------------------- on the command line


def test_commands_run_the_self_test_unless_disabled(
    path: Path, preferences: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    change_weights(path, lambda weights: weights[HEAD].zero_())
    flags = ["--dataset_path", preferences, "--reward_model_or_path", str(path), "--num_rows", "3"]
    flags += ["--output_file", str(tmp_path / "scores.jsonl")]
    assert cli.main(["score", *flags]) == 2
    assert capsys.readouterr().err.splitlines()[-1] == (
        f"raft score: error: --reward_model_or_path: {path} fails its self-test: every text gets the same score (0); "
        "its score head is empty or untrained. --no_reward_self_test skips the test."
    )
    assert not (tmp_path / "scores.jsonl").exists()
    assert cli.main(["score", *flags, "--no_reward_self_test"]) == 0
    assert (tmp_path / "scores.jsonl").exists()


@pytest.mark.parametrize("factor", [-1, 1.5])
@pytest.mark.parametrize("flags", [{"validation_split_percentage": 0}, {"use_lora": True, "num_stored_examples": 0}])
def test_a_changed_head_fails_whatever_the_scores_show(
    tiny_model: str, tmp_path: Path, no_reports: None, flags: dict[str, Any], factor: float
) -> None:
    """Without examples, or with a difference within rounding, no score tells."""
    rows = [{"prompt": f"Film {i}?", "chosen": "Fine.", "rejected": "Dull."} for i in range(8)]
    short = {"max_steps": 1, "learning_rate": 1e-6, "score_head_init": "small", "skip": ["checks"], "dtype": "bf16"}
    raft.reward_model(model_name_or_path=tiny_model, dataset_path=rows, output_dir=tmp_path, **short, **flags)
    final = tmp_path / "final"
    raft.score(rows, reward=str(final))
    (file,) = final.glob("*.safetensors")
    save_file({name: one * (factor if "score" in name else 1) for name, one in load_file(file).items()}, file)
    with pytest.raises(UserError, match="its score head differs from head_weights"):
        raft.score(rows, reward=str(final))


@pytest.mark.parametrize("use_lora", [True, False])
def test_the_export_of_a_checkpoint_records_its_head(tiny_model, tmp_path, no_reports, use_lora):
    rows = [{"prompt": f"Film {i}?", "chosen": "Fine.", "rejected": "Dull."} for i in range(16)]
    flags = {"save_steps": 1, "save_total_limit": 2, "validation_split_percentage": 0, "skip": ["checks"]}
    raft.reward_model(
        model_name_or_path=tiny_model, dataset_path=rows, output_dir=tmp_path / "run", use_lora=use_lora, **flags
    )
    export = tmp_path / "export"
    assert cli.main(["export", str(tmp_path / "run"), "--checkpoint", "000001", "--output_dir", str(export)]) == 0
    raft.score(rows, reward=str(export))
    (file,) = export.glob("*.safetensors")
    save_file({name: -one if "score" in name else one for name, one in load_file(file).items()}, file)
    with pytest.raises(UserError, match="its score head differs from head_weights"):
        raft.score(rows, reward=str(export))


def test_contract_from_a_flag(path: Path, preferences: str, tmp_path: Path) -> None:
    flags = ["--dataset_path", preferences, "--reward_model_or_path", str(path), "--num_rows", "3"]
    flags += ["--reward_dtype", "fp32", "--output_file"]
    assert cli.main(["score", *flags, str(tmp_path / "plain.jsonl")]) == 0
    (tmp_path / "negated.json").write_text('{"sign": -1}')
    contract = ["--reward_contract", str(tmp_path / "negated.json")]
    assert cli.main(["score", *flags, str(tmp_path / "negated.jsonl"), *contract]) == 0
    plain, negated = (read_jsonl(tmp_path / name) for name in ("plain.jsonl", "negated.jsonl"))
    assert [row["chosen_score"] for row in plain] == [-row["chosen_score"] for row in negated]
