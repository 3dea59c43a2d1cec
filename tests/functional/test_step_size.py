"""The distances of RAFT's step size, against numbers derived by hand."""

from math import log, nan

import pytest
import torch

from raft.functional.logprobs import top_k_kl
from raft.functional.selection import selection_kl


@pytest.mark.parametrize(
    ("rewards", "groups", "selected", "expected"),
    [
        ([0.1, 0.9, 0.3, 0.2], "aaaa", [1], log(4)),
        ([0.1, 0.9, 0.3, 0.2], "aaaa", [0], log(4)),
        ([0.1, 0.9, 0.3, 0.2], "aaaa", [1, 2], log(2)),
        ([1, 1, 1, 1], "aaaa", [0], 0),
        ([1, nan, nan, 1, 1, 1, nan, nan], "aaaabbcc", [0, 4], (log(2) + 0) / 2),
        ([nan, nan], "aa", [], 0),
    ],
    ids=["best of four", "random control", "two of four", "all correct", "unsolved prompts", "nothing selected"],
)
def test_a_selection_justifies_the_log_of_how_rare_its_responses_are(rewards, groups, selected, expected):
    assert selection_kl(rewards, groups, selected) == pytest.approx(expected)


def test_the_kl_treats_unrecorded_tokens_as_one():
    new = torch.tensor([[0.2, 0.2, 0.5, 0.1]]).log() + 3
    kl = top_k_kl(new, torch.tensor([[0, 1]]), torch.tensor([[0.6, 0.3]]).log())
    assert kl.item() == pytest.approx(0.2 * log(0.2 / 0.6) + 0.2 * log(0.2 / 0.3) + 0.6 * log(0.6 / 0.1), abs=1e-6)


def test_a_certain_model_that_stays_certain_has_not_moved():
    logits = torch.tensor([[90.0, 0.0, -torch.inf]])
    logprobs, tokens = logits.log_softmax(-1).topk(2)
    assert top_k_kl(logits, tokens, logprobs).item() == pytest.approx(0, abs=1e-9)
