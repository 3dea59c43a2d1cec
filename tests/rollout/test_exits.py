"""The likeliest tokens of a step, and the exits that follow from them."""

import math

import numpy as np
import pytest
import torch

from raft.functional.sampling import likeliest_tokens
from raft.rollout.generation import MAX_EXITS, likeliest_exits


@pytest.mark.parametrize("size", [5, 300, 4096, 5000])
def test_the_top_tokens_are_those_of_a_sort(size):
    logits = torch.randn(6, size, generator=torch.Generator().manual_seed(size))
    logits[0, -4:] += 9  # several in the last section, which is incomplete
    tokens, logprobs = likeliest_tokens(logits, torch.arange(6) % size, 8)
    assert torch.equal(tokens[:, 1:], logits.argsort(descending=True)[:, :8])
    assert torch.allclose(logprobs, logits.log_softmax(-1).gather(1, tokens))


def test_an_exit_has_the_probability_of_its_whole_beginning():
    tokens = np.array([[7, 7, 8], [4, 5, 4], [1, 2, 0]])
    with np.errstate(divide="ignore"):
        logprobs = np.log([[0.8, 0.8, 0.2], [0.25, 0.75, 0.25], [0.5, 0.5, 0.0]])
    exits = likeliest_exits(tokens, logprobs)
    assert [item[:2] for item in exits] == [(1, 5), (0, 8), (2, 2)]
    assert [math.exp(item.logprob) for item in exits] == pytest.approx([0.8 * 0.75, 0.2, 0.8 * 0.25 * 0.5])


def test_of_equally_likely_exits_the_earliest_are_kept():
    tokens, logprobs = np.tile([1, 2], (40, 1)), np.tile([0.0, -9.0], (40, 1))
    assert [item.position for item in likeliest_exits(tokens, logprobs)] == [*range(MAX_EXITS)]
