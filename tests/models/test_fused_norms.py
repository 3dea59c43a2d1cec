"""Norms run as one kernel on a GPU, but only those that compute what torch's function does."""

import pytest
import torch
from torch.profiler import profile
from transformers import AutoModelForCausalLM

from raft.models.fused_norms import fuse_norms
from tests.families import build


@pytest.mark.parametrize(
    ("family", "num_fused"), [("Llama", 5), ("Qwen3", 9), ("Gemma 3 (text)", 0), ("Qwen3.5 (text)", 0), ("GPT-2", 0)]
)
def test_outputs_and_gradients_stay_the_same(family, num_fused, tmp_path, monkeypatch):
    build(family, tmp_path)
    model = AutoModelForCausalLM.from_pretrained(tmp_path).eval()
    norms = [weight for name, weight in model.named_parameters() if "norm" in name or "ln_" in name]
    for weight in norms:
        torch.nn.init.normal_(weight)

    def run():
        logits = model(torch.tensor([[5, 6, 7]]), use_cache=False).logits
        return [logits, *torch.autograd.grad(logits.square().sum(), norms)]

    expected = run()
    fuse_norms(model)
    monkeypatch.setattr(torch.Tensor, "is_cuda", True)
    with profile() as recorded:
        found = run()
    assert sum(event.name == "aten::rms_norm" for event in recorded.events()) == num_fused
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4)
