"""Online DPO and ``raft pairs``: which responses are paired, which policy is the reference, ``raft dpo`` on them."""

import json
import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.online_dpo import OnlineDpo
from raft.cli import main as cli
from raft.cli.arguments import parse
from raft.runs.files import read_jsonl, write_jsonl
from tests.algorithms.test_policy_gradient import flags, reward, rows_of, undrawn, weights  # noqa: F401
from tests.conftest import skip_reports

ONE_STEP = {
    "algorithm": "online-dpo", "per_device_train_batch_size": 8, "lr_scheduler_type": "constant",
    "output_min_length": 3, "output_max_length": 8, "missing_eos_penalty": 0,
}  # fmt: skip


@pytest.fixture(scope="module")
def runs(talkative_model: str, prompts: str, reward: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:  # noqa: F811
    """Two iterations with each kind of reference policy, by how often it is updated."""
    root = tmp_path_factory.mktemp("online-dpo")
    with pytest.MonkeyPatch.context() as patch:
        skip_reports(patch)
        for every in (0, 1, 2):
            command = ONE_STEP | {"update_reference_every_n_iterations": every}
            assert cli.main(flags(talkative_model, prompts, reward, root / str(every), **command)) == 0
    return root


def test_the_best_and_the_worst_response_to_each_prompt_are_trained_on(runs: Path) -> None:
    samples = read_jsonl(runs / "1/iterations/0001/samples.jsonl")
    by_prompt: dict[str, list[float]] = {}
    for sample in samples:
        by_prompt.setdefault(sample["prompt_id"], []).append(sample["reward"])
    with_pair = [prompt for prompt, rewards in by_prompt.items() if len(set(rewards)) > 1]
    chosen = [sample for sample in samples if sample["selected"]]
    assert [sample["prompt_id"] for sample in chosen] == with_pair
    assert all(sample["reward"] == max(by_prompt[sample["prompt_id"]]) for sample in chosen)
    first = rows_of(runs / "1", "pairs/num")[0]
    assert (first["pairs/num"], first["pairs/num_ties"], first["pairs/num_unscored"]) == (
        len(with_pair), 3 - len(with_pair), 0,
    )  # fmt: skip


def test_the_reference_is_the_initial_the_current_or_an_earlier_policy(runs: Path) -> None:
    """With 2, the policy at the start of iteration 1 is also the reference of iteration 2, like the initial model."""
    fixed, current, earlier = (rows_of(runs / name, "step") for name in ("0", "1", "2"))
    assert [step["train/loss"] for step in current] == pytest.approx([math.log(2)] * 2, abs=1e-5)
    assert fixed[0]["train/loss"] == pytest.approx(math.log(2), abs=1e-5)
    assert abs(fixed[1]["train/margin"]) > 1e-3
    for a, b in zip(fixed, earlier, strict=True):
        assert {**a, "time": 0} == {**b, "time": 0}
    assert all(torch.equal(tensor, weights(runs / "2")[name]) for name, tensor in weights(runs / "0").items())


def test_pairs_of_a_run_train_raft_dpo_as_online_dpo_did(
    runs: Path, talkative_model: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The same tokens, loss and step: equal weights after one iteration."""
    file, first = tmp_path / "pairs.jsonl", tmp_path / "first/iterations/0001"
    first.mkdir(parents=True)
    (first / "samples.jsonl").write_bytes((runs / "1/iterations/0001/samples.jsonl").read_bytes())
    assert cli.main(["pairs", str(tmp_path / "first"), "--output_file", str(file)]) == 0
    rows = read_jsonl(file)
    expected = rows_of(runs / "1", "pairs/num")[0]["pairs/num"]
    assert capsys.readouterr().out.startswith(f"{expected} pairs in {file}; prompts without one: ")
    assert len(rows) == expected
    assert all(row["margin"] > 0 for row in rows)
    command = {
        "model_name_or_path": talkative_model, "dataset_path": file, "validation_split_percentage": 0, "dtype": "fp32",
        "learning_rate": 1e-3, "lr_scheduler_type": "constant", "warmup_ratio": 0, "report_to": "none",
        "output_dir": tmp_path / "dpo",
    }  # fmt: skip
    assert cli.main(["dpo", *(text for name, value in command.items() for text in (f"--{name}", str(value)))]) == 0
    (step,), online = rows_of(tmp_path / "dpo", "step"), rows_of(runs / "1", "step")[0]
    for name in ("train/loss", "train/grad_norm", "train/logprobs/chosen", "train/logprobs/rejected", "train/weight"):
        assert step[name] == pytest.approx(online[name], rel=1e-5)


def test_responses_below_the_limit_of_a_run_are_in_its_pairs(tmp_path: Path) -> None:
    """With --discard_below 1, as in the default run: their reward is known, unlike that of others discarded."""
    rows = [
        {"response": "4", "reward": 1.0, "low_reward": None},
        {"response": "5", "reward": None, "low_reward": 0.0},
        {"response": "6", "reward": None, "low_reward": None},
    ]
    common = {"prompt_id": "sum", "prompt": [{"role": "user", "content": "2 + 2 ="}], "response_tokens": [5]}
    write_jsonl(tmp_path / "run/iterations/0001/samples.jsonl", [common | row for row in rows])
    assert cli.main(["pairs", str(tmp_path / "run"), "--output_file", str(tmp_path / "pairs.jsonl")]) == 0
    (pair,) = read_jsonl(tmp_path / "pairs.jsonl")
    assert [pair[side][0]["content"] for side in ("chosen", "rejected")] == ["4", "5"]
    assert pair["margin"] == 1.0


def test_pairs_of_a_run_train_a_reward_model_with_their_margins(
    runs: Path, talkative_model: str, tmp_path: Path
) -> None:
    file, losses = tmp_path / "pairs.jsonl", []
    assert cli.main(["pairs", str(runs / "0"), "--output_file", str(file)]) == 0
    for weight in (0, 1):
        command = {
            "model_name_or_path": talkative_model, "dataset_path": file, "validation_split_percentage": 0,
            "dtype": "fp32", "max_steps": 1, "report_to": "none", "output_dir": tmp_path / str(weight),
            "margin_weight": weight, "score_head_init": "small", "skip": "best,checks,report",
        }  # fmt: skip
        assert (
            cli.main(["reward", *(text for name, value in command.items() for text in (f"--{name}", str(value)))]) == 0
        )
        losses.append(rows_of(tmp_path / str(weight), "step")[0]["train/loss"])
    assert losses[1] > losses[0], "the margin is subtracted from the difference of the scores"


def test_random_pairs_and_a_run_without_samples(runs: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "pairs.jsonl"
    assert cli.main(["pairs", str(runs / "0"), "--output_file", str(file), "--pairing", "best-random"]) == 0
    assert all(row["margin"] > 0 for row in read_jsonl(file))
    assert cli.main(["pairs", str(tmp_path), "--output_file", str(file)]) == 2
    assert "without iterations/0001/samples.jsonl, expected a run of raft align" in capsys.readouterr().err


def config(*arguments: object) -> AlignConfig:
    return parse(AlignConfig, [*map(str, arguments)], prog="raft align")


def test_a_loss_without_reference_keeps_no_earlier_policy() -> None:
    algorithm = OnlineDpo(
        config("--algorithm", "online-dpo", "--loss_type", "simpo", "--update_reference_every_n_iterations", 2)
    )
    assert algorithm.reference(SimpleNamespace(reading=lambda model: model)) == "policy"  # type: ignore


def test_defaults_are_those_of_the_published_recipe() -> None:
    def defaults(*arguments: str) -> tuple[float, float, int, Any]:
        found = config("--algorithm", "online-dpo", *arguments)
        epochs, loss = found.training.num_train_epochs, found.dpo.options
        return found.sampling.temperature, found.training.learning_rate, epochs, json.dumps(loss)

    loss = json.dumps({"beta": 0.1, "label_smoothing": 0.0})
    assert defaults() == (1.0, 5e-7, 2, loss)
    assert defaults("--use_lora") == (1.0, 5e-6, 2, loss)
    assert defaults("--learning_rate", "1e-4", "--temperature", "0.7") == (0.7, 1e-4, 2, loss)
    raft = config("--dataset_path", "prompts.jsonl", "--reward_model_or_path", "reward")
    assert (raft.sampling.temperature, raft.training.learning_rate) == (0.85, 2e-6)


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("--algorithm grpo --beta 0.04", "--beta: got 0.04 with --algorithm grpo"),
        (
            "--algorithm online-dpo --kl_loss_coefficient 0.1",
            "--kl_loss_coefficient: got 0.1 with --algorithm online-dpo",
        ),
        ("--algorithm online-dpo --clip_high 0.3", "--clip_high: got 0.3 with --algorithm online-dpo"),
        ("--algorithm grpo --deduplicate_responses", "--deduplicate_responses: got true with --algorithm grpo"),
    ],
)
def test_flags_of_other_algorithms_are_refused(flags: str, error: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["align", *flags.split()]) == 2
    assert error in capsys.readouterr().err
