"""Loss and gradient of a batch of preference pairs equal those of TRL's DPOTrainer."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.core.config import PreferenceLossConfig
from raft.data.tokens.batching import PACKED, batching_for_pairs
from raft.data.tokens.token_rows import PreferencePair, TokenRow
from raft.engine.losses import preference_loss, with_reference_logprobs

pytest.importorskip("trl", reason="TRL is not installed")


def pairs_of(batch: dict[str, torch.Tensor]) -> list[PreferencePair]:
    """The pairs of TRL's batch, whose first half are the chosen responses."""
    rows = []
    for tokens, mask, completion in zip(
        batch["input_ids"], batch["attention_mask"].bool(), batch["completion_mask"].bool(), strict=True
    ):
        rows.append(TokenRow(tokens[mask].tolist(), completion[mask].tolist()))
    half = len(rows) // 2
    return [PreferencePair(*pair) for pair in zip(rows[:half], rows[half:], strict=True)]


@pytest.mark.filterwarnings("ignore")  # TRL's own
@pytest.mark.parametrize(
    ("loss_type", "options"),
    [("sigmoid", {}), ("robust", {"label_smoothing": 0.1}), ("hinge", {}), ("ipo", {})],
)
def test_loss_and_gradient_equal_those_of_trl(
    tiny_model: str, talkative_model: str, preferences: str, tmp_path: Path, loss_type: Any, options: dict[str, Any]
) -> None:
    from datasets import Dataset
    from trl import DPOConfig, DPOTrainer

    model, reference = (AutoModelForCausalLM.from_pretrained(name) for name in (talkative_model, tiny_model))
    settings = DPOConfig(
        output_dir=str(tmp_path), loss_type=[loss_type], beta=0.05, per_device_train_batch_size=6, use_cpu=True,
        bf16=False, gradient_checkpointing=False, report_to="none", disable_tqdm=True, **options,
    )  # fmt: skip
    rows = [json.loads(line) for line in Path(preferences).read_text().splitlines()]
    trainer = DPOTrainer(
        model, reference, settings, train_dataset=Dataset.from_list(rows[:6]),
        processing_class=AutoTokenizer.from_pretrained(tiny_model),
    )  # fmt: skip
    batch = next(iter(trainer.get_train_dataloader()))
    expected = trainer.compute_loss(model.eval(), batch)
    gradients = torch.autograd.grad(expected, list(model.parameters()))

    batching = batching_for_pairs(PACKED)
    pairs = with_reference_logprobs(pairs_of(batch), reference.eval(), batching, name="reference")
    found = preference_loss(PreferenceLossConfig(loss_type, beta=0.05, **options))(model, batching.collate(pairs))
    loss = found.loss / len(pairs)
    torch.testing.assert_close(loss, expected, rtol=1e-5, atol=1e-6)
    largest = max(gradient.abs().max().item() for gradient in gradients)
    assert largest > 1e-3
    for gradient, other in zip(torch.autograd.grad(loss, list(model.parameters())), gradients, strict=True):
        torch.testing.assert_close(gradient, other, rtol=1e-4, atol=1e-5 * largest)
