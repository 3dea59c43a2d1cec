"""Loss and gradient of the policy-gradient algorithms equal those of TRL's GRPOTrainer."""

from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.algorithms.loop.config import AlgorithmConfig, AlignConfig, SamplingConfig
from raft.algorithms.policy_gradient import PolicyGradient
from raft.data.tokens.batching import collate
from raft.data.tokens.token_rows import TokenRow
from raft.functional.policy_loss import Aggregation
from raft.models.forward import SampledFrom

pytest.importorskip("trl", reason="TRL is not installed")

PROMPTS = [[5, 9], [7, 11, 13], [5, 9]]
RESPONSES = [[40, 41, 42], [50], [60, 61, 62, 63]]
ADVANTAGES = [1.2, -0.7, -0.5]
TEMPERATURE, MAX_LENGTH = 0.85, 6


def padded(rows: list[list[int]], *, left: bool = False) -> tuple[torch.Tensor, torch.Tensor]:
    """IDs and mask, (rows, longest)."""
    width = max(map(len, rows))
    fill = [[0] * (width - len(row)) for row in rows]
    ids = [gap + row if left else row + gap for row, gap in zip(rows, fill, strict=True)]
    mask = [gap + [1] * len(row) if left else [1] * len(row) + gap for row, gap in zip(rows, fill, strict=True)]
    return torch.tensor(ids), torch.tensor(mask)


@pytest.mark.filterwarnings("ignore")  # TRL's own
@pytest.mark.parametrize(
    ("aggregation", "loss_type"), [("sequence", "grpo"), ("token", "dapo"), ("constant", "dr_grpo")]
)
def test_loss_and_gradient_equal_those_of_trl(
    tiny_model: str, tmp_path: Path, aggregation: Aggregation, loss_type: str
) -> None:
    """With clipped ratios, a KL term and responses of different lengths."""
    from datasets import Dataset
    from trl import GRPOConfig, GRPOTrainer

    settings = GRPOConfig(
        output_dir=str(tmp_path), loss_type=loss_type, beta=0.1, epsilon=0.2, epsilon_high=0.28,
        temperature=TEMPERATURE, max_completion_length=MAX_LENGTH, num_generations=2, per_device_train_batch_size=2,
        use_cpu=True, bf16=False, gradient_checkpointing=False, report_to="none", use_bias_correction_kl=False,
    )  # fmt: skip
    trainer = GRPOTrainer(
        AutoModelForCausalLM.from_pretrained(tiny_model), lambda completions, **columns: [0.0] * len(completions),
        settings, train_dataset=Dataset.from_list([{"prompt": "Hi"}] * 2),
        processing_class=AutoTokenizer.from_pretrained(tiny_model),
    )  # fmt: skip
    (prompt_ids, prompt_mask), (ids, mask) = padded(PROMPTS, left=True), padded(RESPONSES)
    model = trainer.model.eval()
    whole = torch.cat([prompt_ids, ids], 1), torch.cat([prompt_mask, mask], 1)
    logprobs = trainer._get_per_token_logps_and_entropies(model, *whole, ids.shape[1])[0].detach()
    generator = torch.Generator().manual_seed(0)
    old, reference = (logprobs + 0.4 * torch.randn(logprobs.shape, generator=generator) for _ in range(2))
    inputs = {
        "prompt_ids": prompt_ids, "prompt_mask": prompt_mask, "completion_ids": ids, "completion_mask": mask,
        "advantages": torch.tensor(ADVANTAGES), "old_per_token_logps": old, "ref_per_token_logps": reference,
        "num_items_in_batch": mask.sum(),
    }  # fmt: skip
    expected = trainer.compute_loss(model, inputs)
    gradients = torch.autograd.grad(expected, list(model.parameters()))

    algorithm = PolicyGradient(
        AlignConfig(
            algorithm=AlgorithmConfig("grpo", None, aggregation, 0.2, 0.28, kl_loss_coefficient=0.1),
            sampling=SamplingConfig(temperature=TEMPERATURE, output_min_length=0, output_max_length=MAX_LENGTH),
        )
    )
    rows = []
    for i, (prompt, response) in enumerate(zip(PROMPTS, RESPONSES, strict=True)):
        values = {
            name: [0.0] * len(prompt) + tensor[i, : len(response)].tolist()
            for name, tensor in (("old_logprobs", old), ("reference_logprobs", reference))
        }
        row = TokenRow(prompt + response, [False] * len(prompt) + [True] * len(response), values=values)
        rows.append(algorithm.with_advantage(row, ADVANTAGES[i]))
    own, batch = AutoModelForCausalLM.from_pretrained(tiny_model).eval(), collate(rows, 0)
    result = algorithm.loss(SampledFrom(TEMPERATURE))(own, batch)
    loss = result.loss / batch.weight
    assert result.sums["clip_low"] + result.sums["clip_high"] > 0
    assert loss.item() == pytest.approx(expected.item(), abs=1e-6)
    for gradient, other in zip(torch.autograd.grad(loss, list(own.parameters())), gradients, strict=True):
        assert torch.allclose(gradient, other, atol=1e-5)
