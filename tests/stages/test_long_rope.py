"""With LongRoPE, the loss and log-probabilities of a short row do not depend on a long row of the same step."""

from pathlib import Path

import pytest
import torch
from transformers import AutoTokenizer, Phi3Config, Phi3ForCausalLM, Phi3ForSequenceClassification

from raft.data.tokens.batching import PACKED, padded, shard_rows
from raft.data.tokens.token_rows import TokenRow
from raft.models.forward import response_logprobs, split_at_rope_switch
from raft.rewards.models.reward_model import load_reward_model
from raft.rewards.source import Candidate
from tests.algorithms.loop.test_rejection_sampling import raft, read_jsonl, work, write_jsonl  # noqa: F401

pytestmark = pytest.mark.usefixtures("no_reports")
SWITCH = 64
ROWS = [TokenRow([*range(10, 10 + length)], [False] + [True] * (length - 1)) for length in (9, 65, 64, 20, 70)]


@pytest.fixture
def phi(work):  # noqa: F811
    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained("tiny")
    config = Phi3Config(
        vocab_size=len(tokenizer), hidden_size=32, intermediate_size=32, num_hidden_layers=2, num_attention_heads=4,
        max_position_embeddings=512, original_max_position_embeddings=SWITCH, initializer_range=0.3, pad_token_id=0,
        rope_parameters={"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [8.0] * 4},
        eos_token_id=tokenizer.eos_token_id,
    )  # fmt: skip
    model = Phi3ForCausalLM(config).eval()
    model.save_pretrained("phi")
    tokenizer.save_pretrained("phi")
    return model


def losses(command, flags, **answers):
    prompts = [*(f"Say {i}" for i in range(11)), "z" * 90]
    write_jsonl(Path("rows.jsonl"), ({"prompt": prompt} | answers for prompt in prompts))
    raft(
        f"{command} --model_name_or_path phi --dtype fp32 --dataset_path rows.jsonl --validation_split_percentage 0 "
        "--max_length 256 --learning_rate 1e-20 --num_train_epochs 1 --per_device_train_batch_size 4 "
        f"--gradient_accumulation_steps 1 --output_dir run --overwrite_output_dir --skip report {flags}"
    )
    return [row["train/loss"] for row in read_jsonl(Path("run/metrics.jsonl")) if "train/loss" in row]


@pytest.mark.parametrize("flags", ["--output_max_length 2", "--no_share_prompts --skip checks"])
def test_a_policy_equal_to_its_reference_has_a_loss_of_log_2(flags, phi):
    assert losses("dpo", flags, chosen="It is so.", rejected="Not at all.") == pytest.approx([0.69315] * 3, abs=1e-4)


@pytest.mark.parametrize(
    ("command", "answers"),
    [
        ("sft --skip checks", {"response": "It is so."}),
        ("reward --score_head_init small", {"chosen": "It is so.", "rejected": "No."}),
    ],
)
def test_the_loss_is_that_of_single_rows(command, answers, phi):
    together, single = (losses(command, f"--micro_batch_tokens {limit}", **answers) for limit in (1000, 1))
    assert together == pytest.approx(single, abs=1e-4)


def test_the_scores_of_a_reward_model_are_those_of_single_rows(phi):
    phi.config.num_labels = 1
    Phi3ForSequenceClassification(phi.config).save_pretrained("phi")
    model = load_reward_model("phi", base=None, dtype="fp32", batch_size=8)
    candidates = [Candidate.from_text(text, question="Say") for text in ("It is so.", "z" * 90, "No.", "y" * 80)]
    single = [model.score([candidate], name="single", progress=None)[0] for candidate in candidates]
    assert model.score(candidates, name="together", progress=None) == pytest.approx(single, abs=1e-4)


def test_log_probabilities_are_those_of_single_rows(phi):
    batching = split_at_rope_switch(padded(0), phi)
    together, single = (response_logprobs(phi, ROWS, batching=batching, batch_size=n, name="rows") for n in (5, 1))
    assert together == pytest.approx(single, rel=1e-5)


@pytest.mark.parametrize("batching", [PACKED, padded(0)])
def test_ranks_get_equally_many_unmixed_batches(batching, phi):
    split = split_at_rope_switch(batching, phi)
    shards = [shard_rows(ROWS, range(5), split, micro_batch_size=5, rank=rank, world_size=2) for rank in (0, 1)]
    long, short = (sorted(first + second) for first, second in zip(*shards, strict=True))
    assert (long, short) == ([1, 4], [0, 2, 3])
