"""``raft reward`` from the command line to a reward model that transformers and peft load."""

import json
import math
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest
import torch
from safetensors.torch import load_file

from raft.cli import main as cli
from raft.cli.arguments import parse
from raft.core.config import TrainingConfig
from raft.core.errors import UserError
from raft.data.split import spread
from raft.data.tokens.batching import batching_for_pairs, padded
from raft.data.tokens.token_rows import PreferencePair, TokenRow
from raft.functional.preference_loss import bradley_terry_loss
from raft.rewards.models.reward_model import load_reward_model
from raft.stages.offline_config import PreferenceConfig, RewardModelingConfig
from raft.stages.reward_modeling import preference_loss
from raft.stages.reward_pairs import padding_fraction
from tests.conftest import CHAT_TEMPLATE, run_raft
from tests.stages.runs import files, read_metrics, run_and_kill, run_many, with_best

REPORTED = {"loss", "accuracy", "margin", "score", "score_squared"}
OF_A_RUN = {
    "config.yaml", "environment.json", "metrics.jsonl", "summary.json", "report.html", "plots/loss.png",
    "tensorboard/events", "split.digests", "spoiled.json", "raft_seen_prompts.digests",
}  # fmt: skip
OF_A_REWARD_MODEL = {
    "final/README.md",
    "final/reward_model.json",
    "final/raft_seen_prompts.digests",
    "final/tokenizer.json",
    "final/tokenizer_config.json",
    "final/chat_template.jinja",
}
ADAPTER = {"final/adapter_config.json", "final/adapter_model.safetensors", "final/raft_adapter.json"}
WHOLE_MODEL = {"final/config.json", "final/model.safetensors"}
HEAD = "base_model.model.score.weight"
NUM_STEPS = 10  # two epochs over 18 pairs in steps of 4, the last step with 2
NUM_HELD_OUT = 6
LEAN = ("--skip", "best", "checks", "report")
# Llama, 32 wide, 1 layer, 64 in between, 4 heads on 2: embeddings, attention (q k v o), MLP, norms; and the head.
PARTS = {"embeddings": 384 * 32, "attention": 2 * 32 * 32 + 2 * 32 * 16, "mlp": 3 * 32 * 64, "norms": 3 * 32}
RANKS = 2 * (32 + 32) + 2 * (32 + 16) + 3 * (32 + 64)  # inputs and outputs of every linear layer
NUM_TRAINED = {"full": sum(PARTS.values()) + 32, "adapter": 4 * RANKS + 32}


def from_the_full_one(root: Path) -> list[object]:
    """Flags to continue from a reward model, whose head must be kept whatever the flag for new heads is."""
    return ["--model_name_or_path", root / "full/final", "--score_head_init", "zero"]


@pytest.fixture(scope="module")
def flags(tiny_model: str, preferences: str) -> list[object]:
    """Common flags of the runs; 6 of the 24 pairs are held out."""
    return [
        *("reward", "--model_name_or_path", tiny_model, "--dataset_path", preferences, "--dtype", "fp32"),
        *("--validation_split_percentage", 25, "--per_device_train_batch_size", 4, "--num_train_epochs", 2),
        *("--learning_rate", 6e-3, "--lora_r", 4, "--eval_steps", 5, "--save_steps", 5, "--warmup_ratio", 0.1),
    ]


@pytest.fixture(scope="module")
def adapter(flags: list[object], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An uninterrupted run with the default, LoRA."""
    run = tmp_path_factory.mktemp("reward") / "adapter"
    run_raft(*flags, "--output_dir", run)
    return run


@pytest.fixture(scope="module")
def on_two(flags: list[object], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The same under ZeRO-3 on two processes, with the same global batch."""
    run = tmp_path_factory.mktemp("reward") / "on-two"
    zero = run.with_name("zero3.json")
    zero_3 = {"stage": 3, "stage3_param_persistence_threshold": 0}  # otherwise DeepSpeed does not shard small weights
    zero.write_text(json.dumps({"zero_optimization": zero_3}))
    sharing = ("--per_device_train_batch_size", 2, "--deepspeed", zero)
    run_raft(*flags, *sharing, "--save_steps", 0, "--output_dir", run, num_processes=2)
    return run


@pytest.fixture(scope="module")
def others(flags: list[object], adapter: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Directory of further runs, all made in one process."""
    root = tmp_path_factory.mktemp("reward-others")
    run_and_kill([*flags, "--output_dir", root / "killed"], after_step=8)
    assert not (root / "killed/final").exists()
    # As after a kill between the last step and the export.
    shutil.copytree(adapter, root / "finished")
    shutil.rmtree(root / "finished/final")
    (root / "finished/summary.json").unlink()
    lean, in_halves = (*flags, *LEAN), ("--per_device_train_batch_size", 2, "--gradient_accumulation_steps", 2)
    run_many(
        root,
        [
            [*flags, "--output_dir", root / "killed", "--resume"],
            [*flags, "--output_dir", root / "finished", "--resume"],
            [*flags, "--output_dir", root / "full", "--no_use_lora", "--save_steps", 0],
            [*flags, "--output_dir", root / "alone", "--max_steps", 1, "--validation_split_percentage", 0],
            [*lean, "--output_dir", root / "unshared", "--no_share_prompts", *in_halves, "--save_steps", 0],
            [*lean, "--output_dir", root / "zero", "--score_head_init", "zero", "--max_steps", 3],
            [*lean, "--output_dir", root / "small", "--score_head_init", "small", "--max_steps", 1],
            [*lean, "--output_dir", root / "large", "--score_head_init", "transformers", "--max_steps", 1],
            [*lean, "--output_dir", root / "again", *from_the_full_one(root), "--max_steps", 1],
        ],
    )
    return root


def load_plain(final: Path, tiny_model: str) -> Any:
    """Load a saved reward model with plain transformers and peft; fail if its head is missing."""
    from peft import PeftModel
    from transformers import AutoModelForSequenceClassification

    if not (final / "adapter_config.json").exists():
        model, report = AutoModelForSequenceClassification.from_pretrained(final, output_loading_info=True)
        assert not report["missing_keys"]
        return model.eval()
    torch.manual_seed(12345)  # another initial head than in the run
    base = AutoModelForSequenceClassification.from_pretrained(tiny_model, num_labels=1)
    return PeftModel.from_pretrained(base, final).eval()


def held_out_scores(final: Path, tiny_model: str, preferences: str) -> torch.Tensor:
    """Scores (pairs, 2) of the chosen and rejected held-out responses, one text at a time."""
    from transformers import AutoTokenizer

    model, tokenizer = load_plain(final, tiny_model), AutoTokenizer.from_pretrained(final)
    scores = []
    for line in spread(Path(preferences).read_text().splitlines(), NUM_HELD_OUT):
        pair = json.loads(line)
        user = [{"role": "user", "content": pair["prompt"]}]
        prompt = tokenizer(tokenizer.apply_chat_template(user, add_generation_prompt=True, tokenize=False)).input_ids
        for side in ("chosen", "rejected"):
            response = tokenizer(pair[side] + tokenizer.eos_token).input_ids
            with torch.no_grad():
                # transformers computes the score at the last token: the EOS that closes the response.
                scores.append(model(input_ids=torch.tensor([prompt + response])).logits[0, 0])
    return torch.stack(scores).view(-1, 2)


def test_the_files_of_a_run(adapter: Path, on_two: Path, others: Path) -> None:
    checkpoint = {name for name in files(adapter) if name.startswith("checkpoints/")}
    assert {name.split("/")[1] for name in checkpoint} == {f"{NUM_STEPS:06d}"}
    assert files(adapter) - checkpoint == with_best(OF_A_RUN | OF_A_REWARD_MODEL | ADAPTER)
    assert files(on_two) == with_best(OF_A_RUN | OF_A_REWARD_MODEL | ADAPTER)
    assert files(others / "full") == with_best(OF_A_RUN | OF_A_REWARD_MODEL | WHOLE_MODEL)


def test_metrics_are_written_for_every_step_and_evaluation(adapter: Path) -> None:
    trained, evaluated = read_metrics(adapter, "train"), read_metrics(adapter, "eval")
    assert [row["step"] for row in trained] == list(range(1, NUM_STEPS + 1))
    assert [row["step"] for row in evaluated] == [0, 5, 10]
    others = {"learning_rate", "grad_norm", "weight"}
    assert all(row.keys() == {"step"} | {f"train/{name}" for name in REPORTED | others} for row in trained)
    assert all(row.keys() == {"step"} | {f"eval/{name}" for name in REPORTED} for row in evaluated)
    assert [row["train/weight"] for row in trained] == 2 * [4, 4, 4, 4, 2]
    # Cosine after one step of warm-up: 0, then from the peak to nearly 0.
    rates = [row["train/learning_rate"] for row in trained]
    expected = [0.0] + [3e-3 * (1 + math.cos(math.pi * step / 9)) for step in range(9)]
    assert rates == pytest.approx(expected)
    assert parse(RewardModelingConfig, ["--dataset_path", "x"], prog="").training.warmup_ratio == 0.03


@pytest.mark.parametrize("name", ["adapter", "on_two", "full"])
def test_training_learns_to_tell_polite_from_impolite(adapter: Path, on_two: Path, others: Path, name: str) -> None:
    run = {"adapter": adapter, "on_two": on_two, "full": others / "full"}[name]
    trained, evaluated = read_metrics(run, "train"), read_metrics(run, "eval")
    assert sum(row["train/loss"] for row in trained[-5:]) < 0.6 * sum(row["train/loss"] for row in trained[:5])
    assert evaluated[-1]["eval/accuracy"] >= 5 / 6
    assert evaluated[-1]["eval/loss"] < 0.5 * evaluated[0]["eval/loss"]


@pytest.mark.parametrize("name", ["adapter", "on_two", "full"])
def test_the_evaluation_matches_the_saved_model(
    adapter: Path, on_two: Path, others: Path, tiny_model: str, preferences: str, name: str
) -> None:
    run = {"adapter": adapter, "on_two": on_two, "full": others / "full"}[name]
    scores = held_out_scores(run / "final", tiny_model, preferences)
    margins = scores[:, 0] - scores[:, 1]
    expected = {
        "step": NUM_STEPS,
        "eval/accuracy": (margins > 0).float().mean().item(),
        "eval/loss": torch.log1p(torch.exp(-margins)).mean().item(),
        "eval/margin": margins.mean().item(),
        "eval/score": scores.mean().item(),
        "eval/score_squared": scores.square().mean().item(),
    }
    found = read_metrics(run, "eval")[-1]
    assert found == pytest.approx(expected, rel=1e-4, abs=1e-5)
    contract = json.loads((run / "final/reward_model.json").read_text())
    assert contract["accuracy"] == found["eval/accuracy"]
    assert contract["num_pairs"] == NUM_HELD_OUT
    assert contract["score_mean"] == pytest.approx(scores.mean().item(), rel=1e-4, abs=1e-5)
    assert contract["score_std"] == pytest.approx(scores.std(correction=0).item(), rel=1e-4)
    assert json.loads((run / "summary.json").read_text()) == {
        **dict.fromkeys(("best_step", "best", "verdict", "worst_pairs", "has_new_head"), ANY),
        "num_steps": NUM_STEPS,
        "accuracy": found["eval/accuracy"],
        "loss": found["eval/loss"],
        "num_train_pairs": 18,
        "num_held_out_pairs": NUM_HELD_OUT,
        "num_trained_parameters": NUM_TRAINED["full" if name == "full" else "adapter"],
        "unknown_training": ANY,
        "num_spoiled": ANY,
        "weaknesses": ANY,
    }


def test_the_model_records_its_training(adapter: Path, others: Path, tiny_model: str) -> None:
    from transformers import AutoModelForCausalLM

    from raft.models.loading import fingerprint

    contract = json.loads((adapter / "final/reward_model.json").read_text())
    assert contract["template"] == "chat"
    assert contract["max_length"] == 512
    assert contract["score_token"] == "eos"
    assert contract["base_model"] == tiny_model
    assert contract["base_model_fingerprint"] == fingerprint(AutoModelForCausalLM.from_pretrained(tiny_model))
    assert json.loads((adapter / "final/adapter_config.json").read_text())["base_model_name_or_path"] == tiny_model
    assert (contract["truncation_side"], contract["padding_side"]) == ("left", "right")
    assert (contract["label"], contract["sign"]) == (0, 1)
    assert (contract["body_dtype"], contract["score_dtype"]) == ("fp32", "fp32")
    assert contract["chat_template"] == CHAT_TEMPLATE
    assert (contract["system_message"], contract["default_system_prompt"]) == ("rendered", "")
    assert contract["rendered_example"] == ("<|im_start|>user\nHello<|im_end|>\n<|im_start|>assistant\nHi<|im_end|>")
    whole = json.loads((others / "full/final/reward_model.json").read_text())
    assert whole["base_model"] is None
    card = (adapter / "final/README.md").read_text()
    assert f"Held-out accuracy: {contract['accuracy']:.1%} of 6 pairs" in card


@pytest.mark.parametrize("name", ["adapter", "on_two", "full"])
def test_examples_are_held_out_pairs_with_their_scores(
    adapter: Path, on_two: Path, others: Path, tiny_model: str, preferences: str, name: str
) -> None:
    """The self-test compares them when the model is loaded."""
    final = {"adapter": adapter, "on_two": on_two, "full": others / "full"}[name] / "final"
    contract = json.loads((final / "reward_model.json").read_text())
    pairs = [json.loads(line) for line in spread(Path(preferences).read_text().splitlines(), NUM_HELD_OUT)]
    scores = held_out_scores(final, tiny_model, preferences)
    found = {example["chosen"]: example for example in contract["examples"]}
    assert 1 <= len(found) <= 4
    for pair, (chosen, rejected) in zip(pairs, scores.tolist(), strict=True):
        if pair["chosen"] in found:
            example = found.pop(pair["chosen"])
            assert example["messages"] == [{"role": "user", "content": pair["prompt"]}]
            assert example["rejected"] == pair["rejected"]
            assert example["chosen_score"] == pytest.approx(chosen, abs=1e-4)
            assert example["rejected_score"] == pytest.approx(rejected, abs=1e-4)
            assert chosen - rejected >= contract["score_std"] / 2
    assert not found
    model = load_reward_model(str(final), base=None, dtype="fp32", batch_size=4)
    assert len(model.contract.examples) == len(contract["examples"])


def test_an_adapter_saved_under_zero_3_has_its_head(adapter: Path, on_two: Path) -> None:
    one = load_file(adapter / "final/adapter_model.safetensors")
    two = load_file(on_two / "final/adapter_model.safetensors")
    assert two[HEAD].shape == (1, 32)
    assert two[HEAD].abs().sum() > 0
    assert one.keys() == two.keys()
    for name, value in one.items():
        torch.testing.assert_close(two[name], value, rtol=0, atol=1e-4, msg=name)


def test_ranks_and_stages_do_not_change_the_trajectory(adapter: Path, on_two: Path) -> None:
    for prefix in ("train", "eval"):
        for mine, expected in zip(read_metrics(on_two, prefix), read_metrics(adapter, prefix), strict=True):
            assert mine == pytest.approx(expected, rel=1e-3, abs=1e-5)


def test_max_steps_ends_early(others: Path) -> None:
    assert [row["step"] for row in read_metrics(others / "zero", "train")] == [1, 2, 3]
    assert [row["step"] for row in read_metrics(others / "zero", "eval")] == [0, 3]
    assert json.loads((others / "zero/summary.json").read_text())["num_steps"] == 3


def test_without_held_out_pairs_no_accuracy_is_recorded(others: Path) -> None:
    assert read_metrics(others / "alone", "eval") == []
    contract = json.loads((others / "alone/final/reward_model.json").read_text())
    assert [contract[name] for name in ("accuracy", "num_pairs", "score_mean", "score_std")] == 4 * [None]
    assert contract["examples"] == []
    assert "Held-out accuracy: not measured" in (others / "alone/final/README.md").read_text()


@pytest.mark.parametrize("name", ["killed", "finished"])
def test_resuming_equals_no_interruption(adapter: Path, others: Path, name: str) -> None:
    run = others / name
    assert files(run) == files(adapter)
    for prefix in ("train", "eval"):
        assert read_metrics(run, prefix) == read_metrics(adapter, prefix)
    for file in ("summary.json", "final/reward_model.json"):
        assert json.loads((run / file).read_text()) == json.loads((adapter / file).read_text())
    mine, expected = (load_file(path / "final/adapter_model.safetensors") for path in (run, adapter))
    assert mine.keys() == expected.keys()
    assert all(torch.equal(mine[weight], value) for weight, value in expected.items())


def test_sharing_prompts_and_accumulation_do_not_change_the_trajectory(adapter: Path, others: Path) -> None:
    for prefix in ("train", "eval"):
        for mine, expected in zip(
            read_metrics(others / "unshared", prefix), read_metrics(adapter, prefix), strict=True
        ):
            assert mine == pytest.approx(expected, rel=1e-3, abs=1e-5)
    assert "share_prompts: true" in (adapter / "config.yaml").read_text()


def test_a_zero_head_ties_all_pairs_and_ties_count_as_wrong(others: Path) -> None:
    first, *_, last = read_metrics(others / "zero", "eval")
    assert (first["eval/accuracy"], first["eval/margin"], first["eval/score_squared"]) == (0, 0, 0)
    assert first["eval/loss"] == pytest.approx(math.log(2), abs=1e-6)
    assert last["eval/score_squared"] > 0  # and it learns


def test_a_small_head_starts_near_zero(others: Path) -> None:
    large, small = (read_metrics(others / name, "eval")[0]["eval/score_squared"] for name in ("large", "small"))
    # Standard deviation 0.2 (initializer_range) instead of 1/33: a factor of 6.6, or 44 squared, up to chance.
    assert 0 < small < large / 5


def test_an_existing_head_is_kept(others: Path) -> None:
    begins, ended = read_metrics(others / "again", "eval")[0], read_metrics(others / "full", "eval")[-1]
    assert begins["eval/loss"] == pytest.approx(ended["eval/loss"], rel=1e-4)
    assert begins["eval/accuracy"] == ended["eval/accuracy"]


def scored_pair(chosen: list[int], rejected: list[int], margin: float = 0.0) -> PreferencePair:
    return PreferencePair(TokenRow.scored(chosen), TokenRow.scored(rejected), margin=margin)


def test_options_reach_the_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    """By hand: differences 1 with a margin of 2 * 0.5, 2 without a margin, and a tie."""
    options = PreferenceConfig("pairs.jsonl", margin_weight=2.0, label_smoothing=0.2, centering=0.1)
    scores = torch.tensor([2.0, 1.0, 0.5, 1.0, -1.0, 0.5])
    batch = batching_for_pairs(padded(0)).collate([scored_pair([1], [2], margin) for margin in (0.5, 0.0, 0.0)])
    monkeypatch.setattr("raft.stages.reward_modeling.row_scores", lambda model, batch: scores)
    found = preference_loss(options)(None, batch)
    loss, sums = found.loss, {name: value.item() for name, value in found.sums.items()}
    of_two = 0.8 * math.log(1 + math.exp(-2)) + 0.2 * math.log(1 + math.exp(2))
    assert loss.item() == pytest.approx(2 * math.log(2) + of_two + 0.1 * (9 + 0 + 1), abs=1e-6)
    assert sums == pytest.approx({"accuracy": 2, "margin": 3, "score": 2.0, "score_squared": 3.75})


@pytest.mark.parametrize(
    "wrong", [{"margin_weight": -1.0}, {"centering": -0.1}, {"label_smoothing": 0.5}, {"max_length": 7}]
)
def test_invalid_settings_are_refused(wrong: dict[str, float]) -> None:
    ((name, value),) = wrong.items()
    with pytest.raises(UserError, match=f"--{name}: got {value}, expected"):
        PreferenceConfig("pairs.jsonl", **wrong)  # type: ignore[arg-type]


def test_padding_fraction() -> None:
    """Steps of two pairs of lengths 4 + 4 and 2 + 2 without a shared prefix: 16 positions for 12 tokens."""
    pairs = [scored_pair([1, 2, 3, 4], [5, 6, 7, 8]), scored_pair([1, 2], [3, 4])]
    training = TrainingConfig(per_device_train_batch_size=2)
    assert padding_fraction(pairs, training, 0, batching_for_pairs(padded(0))) == 4 / 16
    apart = TrainingConfig(per_device_train_batch_size=1, gradient_accumulation_steps=2)
    assert padding_fraction(pairs, apart, 0, batching_for_pairs(padded(0))) == 0


def test_a_nan_loss_stops_the_run(
    flags: list[object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Both texts of each pair in the step are written to nonfinite/."""
    calls = iter(range(100))

    def loss(*scores: torch.Tensor, **options: Any) -> torch.Tensor:
        return bradley_terry_loss(*scores, **options) * (torch.inf if torch.is_grad_enabled() and next(calls) else 1.0)

    monkeypatch.setattr("raft.stages.reward_modeling.bradley_terry_loss", loss)
    run = tmp_path / "run"
    own = ["--per_device_train_batch_size=6", "--spoiled_pairs=false", f"--output_dir={run}"]
    assert cli.main([*map(str, flags), *own]) == 2
    file = run / "nonfinite/step-000002.json"
    start = "raft reward: error: step 2: the loss is not finite (loss inf): step skipped, rows written to "
    assert f"{start}{file}." in capsys.readouterr().err
    written = json.loads(file.read_text())
    assert (written["loss"], len(written["rows"])) == ("inf", 6)
    for row in written["rows"]:
        assert "thank you very much" in row["chosen_text"]
        assert "runs away from it" in row["rejected_text"]
        assert len(row["chosen"]) > 4
    assert sum(row["loss"] for row in written["rows"]) / 6 < 10
