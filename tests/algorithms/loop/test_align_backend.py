"""``raft align --rollout_backend vllm`` with a fake vLLM, in the hardest case for the weight sync."""

from pathlib import Path
from typing import Any

import pytest

from raft.cli import main as cli
from raft.runs.files import read_jsonl
from tests.algorithms.loop.test_align import command_line
from tests.conftest import run_ranks
from tests.rollout import fake_vllm

pytestmark = pytest.mark.usefixtures("no_reports")

UNMEASURED = {"kl_num_responses": 0, "reward_self_test": False}
SCRIPT = """
import sys
from raft.cli.main import main
from tests.rollout import fake_vllm

with fake_vllm.installed():
    assert main(sys.argv[1:]) == 0
"""


def test_vllm_samples_from_a_sharded_policy_with_adapters(
    talkative_model: str,
    tiny_reward_model: str,
    prompts: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    started: list[Any] = []

    class Recorded(fake_vllm.LLM):
        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options)
            started.append(self)

    monkeypatch.setattr(fake_vllm, "LLM", Recorded)
    flags = command_line(
        **UNMEASURED,
        model_name_or_path=talkative_model,
        reward_model_or_path=tiny_reward_model,
        dataset_path=prompts,
        eval_dataset_path="none",
        validation_split_percentage=25,
        num_raft_iteration=2,
        raft_batch_size=3,
        num_samples_per_prompt=2,
        output_max_length=6,
        inference_batch_size_per_device=4,
        num_train_epochs=1,
        learning_rate=3e-2,
        eval_every_n_iterations=0,
        use_lora=True,
        deepspeed="scripts/deepspeed/zero3.json",
        dtype="fp32",
        output_dir=tmp_path / "run",
    )
    with fake_vllm.installed():
        # Every weight sync is checked against the policy's log-probabilities, also after training.
        assert cli.main(["align", *flags, "--rollout_backend", "vllm"]) == 0
    (llm,) = started
    assert llm.max_model_len == 256 + 6
    # Held-out responses before and after, two iterations of six samples in one call.
    handed_over = ["weights", "reload_weights", "kv_cache", "generate"]
    evaluation = sampling = [*handed_over, "generate", "sleep"]
    assert llm.calls == ["sleep", *evaluation, *sampling, *sampling, *evaluation]
    rows = read_jsonl(tmp_path / "run/iterations/0002/samples.jsonl")
    assert len({tuple(row["response_tokens"]) for row in rows}) > 3


@pytest.mark.parametrize("algorithm", ["raft++", "grpo"])
def test_policy_gradients_train_on_responses_of_vllm(
    algorithm: str, talkative_model: str, tiny_reward_model: str, prompts: str, tmp_path: Path
) -> None:
    """On the first step the ratios are 1: the trainer computes the probabilities of the sampled tokens itself."""
    flags = command_line(
        **UNMEASURED,
        model_name_or_path=talkative_model,
        reward_model_or_path=tiny_reward_model,
        dataset_path=prompts,
        eval_dataset_path="none",
        validation_split_percentage=25,
        num_raft_iteration=1,
        raft_batch_size=3,
        num_samples_per_prompt=3,
        output_max_length=6,
        dtype="fp32",
        output_dir=tmp_path / "run",
        algorithm=algorithm,
        num_train_epochs=1,
        rollout_backend="vllm",
    )
    with fake_vllm.installed():
        assert cli.main(["align", *flags]) == 0
    first = next(row for row in read_jsonl(tmp_path / "run/metrics.jsonl") if "train/ratio" in row)
    assert (first["train/ratio_min"], first["train/ratio_max"]) == pytest.approx((1.0, 1.0), abs=1e-4)


def test_ranks_that_share_a_vllm_sample_what_one_rank_does(
    talkative_model: str, tiny_reward_model: str, prompts: str, tmp_path: Path
) -> None:
    """The three chunks of an iteration leave one rank without work, but vLLM needs both."""
    flags = command_line(
        **UNMEASURED,
        model_name_or_path=talkative_model,
        reward_model_or_path=tiny_reward_model,
        dataset_path=prompts,
        eval_dataset_path="none",
        validation_split_percentage=25,
        num_raft_iteration=1,
        raft_batch_size=3,
        num_samples_per_prompt=4,
        output_max_length=3,
        inference_batch_size_per_device=4,
        use_lora=True,
        deepspeed="raft:zero3",
        dtype="fp32",
        rollout_backend="vllm",
        skip="report",
    )
    with fake_vllm.installed():
        assert cli.main(["align", *flags, "--output_dir", str(tmp_path / "1")]) == 0
    run_ranks(SCRIPT, 2, "align", *flags, "--vllm_tensor_parallel_size", 2, "--output_dir", tmp_path / "2")
    samples = []
    for name in ("1", "2"):
        rows = read_jsonl(tmp_path / name / "iterations/0001/samples.jsonl")
        samples.append([row["response_tokens"] for row in rows])
    assert samples[0] == samples[1]
    assert len({tuple(tokens) for tokens in samples[0]}) > 3
