"""Entropy, KL and perplexity against plain transformers: one row at a time, unpadded, in double precision."""

import copy
import math
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.core.config import LoraConfig
from raft.data.tokens.batching import padded
from raft.data.tokens.token_rows import TokenRow
from raft.models.forward import perplexity, policy_statistics, reference_policy
from raft.models.lora import attach
from raft.rollout.decoding.native_backend import NativeBackend
from raft.rollout.decoding.rollout import rollout
from raft.rollout.generation import SamplingParams
from tests.conftest import build_model

ROWS = [
    TokenRow([5, 9, 7, 300, 12, 2], [False] * 2 + [True] * 4),
    TokenRow([40, 41, 42, 43, 44, 45, 46, 2], [False] * 7 + [True]),
    TokenRow([17, 4, 200], [False, True, True]),
]


def load(directory: str | Path) -> Any:
    return AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32).eval()


@pytest.fixture(scope="module")
def policy(tiny_model: str) -> Any:
    return load(tiny_model)


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> Any:
    directory = tmp_path_factory.mktemp("models") / "other"
    build_model(directory, seed=7)
    return load(directory)


def statistics(policy: Any, reference: Any | None, rows: list[TokenRow], batch_size: int = 2) -> dict[str, float]:
    return policy_statistics(policy, reference, rows, batching=padded(0), batch_size=batch_size)


def logprobs(model: Any, row: TokenRow) -> torch.Tensor:
    """Log-probabilities (K, V) of all tokens at the row's K targets."""
    with torch.no_grad():
        logits = model(torch.tensor([row.tokens])).logits[0].double()
    targets = [i for i, trained in enumerate(row.loss_mask) if trained]
    return torch.log_softmax(logits, -1)[[i - 1 for i in targets]]


def test_statistics_are_those_of_plain_transformers(policy: Any, reference: Any) -> None:
    entropies, distances, sums = [], [], []
    for row in ROWS:
        p, q = logprobs(policy, row), logprobs(reference, row)
        entropies += (-(p.exp() * p).sum(-1)).tolist()
        distances += (p.exp() * (p - q)).sum(-1).tolist()
        sums.append(sum(distances[-len(p) :]))
    expected = {"entropy": np.mean(entropies), "kl": np.mean(distances), "kl_response": np.mean(sums)}
    assert len(entropies) == 7
    for batch_size in (1, 2, 3):
        assert statistics(policy, reference, ROWS, batch_size) == pytest.approx(expected, rel=1e-4)


def test_the_kl_of_a_policy_to_itself_is_zero(policy: Any) -> None:
    found = statistics(policy, copy.deepcopy(policy), ROWS)
    assert found["kl"] == pytest.approx(0.0, abs=1e-7)
    assert found["kl_response"] == pytest.approx(0.0, abs=1e-7)
    assert found["entropy"] > 0


def test_the_mean_log_ratio_of_samples_at_temperature_1_estimates_the_same(
    policy: Any, reference: Any, tiny_model: str
) -> None:
    """The mean log-ratio (k1) is unbiased there; ours has the same mean and less noise."""
    tokenizer, num_samples = AutoTokenizer.from_pretrained(tiny_model), 400
    options: dict[str, Any] = {"seed": 0, "iteration": 0, "rollout_batch_size": 100}
    sampling, backend = SamplingParams(temperature=1.0, max_tokens=4), NativeBackend(tokenizer)
    with backend.sampling_from(nullcontext(policy)):
        drawn = rollout(backend, [[5, 9, 7]], num_samples=num_samples, sampling=sampling, **options)
    rows = [TokenRow([5, 9, 7, *one.tokens], [False] * 3 + [True] * len(one.tokens)) for one in drawn]
    tokens = pad_sequence([torch.tensor(row.tokens) for row in rows], batch_first=True)  # on the right: no mask needed
    is_target = pad_sequence([torch.tensor(row.loss_mask) for row in rows], batch_first=True)[:, 1:]
    with torch.no_grad():
        p, q = (model(tokens[:, :-1]).logits.double().log_softmax(-1) for model in (policy, reference))
    ratios = ((p - q).gather(2, tokens[:, 1:, None])[..., 0] * is_target).sum(1).tolist()
    error = np.std(ratios) / math.sqrt(num_samples)
    assert error < 0.1 * np.mean(ratios)
    assert statistics(policy, reference, rows, 100)["kl_response"] == pytest.approx(np.mean(ratios), abs=4 * error)


def test_adapters_are_disabled_for_the_reference_policy(policy: Any) -> None:
    adapted = attach(copy.deepcopy(policy), LoraConfig(use_lora=True, lora_r=4), task="CAUSAL_LM").eval()
    assert statistics(adapted, None, ROWS)["kl"] == pytest.approx(0.0, abs=1e-7)  # new adapters change nothing
    torch.manual_seed(0)
    for name, parameter in adapted.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(parameter, std=0.3)
    found = statistics(adapted, None, ROWS)
    assert found["kl"] > 0.01
    assert found == pytest.approx(statistics(adapted, policy, ROWS), rel=1e-5)
    with pytest.raises(RuntimeError, match="in the middle"), reference_policy(adapted, None):
        raise RuntimeError("in the middle")
    assert statistics(adapted, policy, ROWS) == pytest.approx(found, rel=1e-5)  # enabled again


def test_the_reference_copy_returns_to_its_device(policy: Any) -> None:
    moves: list[str] = []

    class Copy:
        """A fake module on another device that records where it is moved."""

        def parameters(self) -> Any:
            return iter([torch.empty(0, device="meta")])

        def to(self, device: torch.device) -> None:
            moves.append(str(device))

    with reference_policy(policy, Copy()):
        assert moves == ["cpu"]
    with pytest.raises(RuntimeError, match="in the middle"), reference_policy(policy, Copy()):
        raise RuntimeError("in the middle")
    assert moves == ["cpu", "meta"] * 2


def test_perplexity_is_that_of_plain_transformers(policy: Any) -> None:
    values = []
    for row in ROWS:
        targets = torch.tensor([token for token, trained in zip(row.tokens, row.loss_mask, strict=True) if trained])
        values += logprobs(policy, row).gather(1, targets[:, None]).flatten().tolist()
    found = perplexity(policy, ROWS, batching=padded(0), batch_size=2, name="test")
    assert found == pytest.approx(math.exp(-np.mean(values)), rel=1e-4)
