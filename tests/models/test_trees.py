"""Trees give the loss and the gradient of padded rows: by segments, by the GPU's kernel, and with recomputation."""

from itertools import pairwise

import pytest
import torch
from torch.nn.attention import varlen as kernels
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification

from benchmarks.speed.counts import count, draw_rows
from raft.data.tokens.batching import PACKED, batching_for_pairs, padded, shard_rows
from raft.data.tokens.prefix_tree import Segment
from raft.data.tokens.token_rows import PreferencePair, TokenRow
from raft.models import packed_attention
from raft.models.forward import PLAIN_SAMPLING, read_outputs, row_scores
from raft.models.packed_attention import can_pack, enable_checkpointing
from raft.models.scoring import ScoringModel

START = [*range(10, 17)]
TEXTS = [[*START, 30, 31, 32], [5, 6, 7], [*START, 20, 21], [*START, 20, 21], [*START, 20, 21, 22, 23, 24, 25], START]


@pytest.fixture
def kernel(monkeypatch):
    """Install FlashAttention's formula for sequences of several lengths, with a fault if one is named."""

    def install(fault=None):
        def attend(query, key, value, queries, keys, max_q, max_k, *, scale, window_size, enable_gqa):
            assert (window_size, max_q, max_k) == ((-1, 0), queries.diff().max(), keys.diff().max())
            key, value = (tensor.repeat_interleave(query.shape[1] // key.shape[1], 1) for tensor in (key, value))
            key, parts = key.detach() + 0 * key if fault == "gradient" else key, []
            for (a, b), (c, d) in zip(pairwise(queries.tolist()), pairwise(keys.tolist()), strict=True):
                scores = scale * torch.einsum("qhs,khs->hqk", query[a:b], key[c:d])
                seen = torch.ones(b - a, d - c).tril(0 if fault == "mask" else d - c - (b - a)).bool()
                parts.append(torch.einsum("hqk,khs->qhs", scores.where(seen, -torch.inf).softmax(-1), value[c:d]))
            return torch.cat(parts)

        monkeypatch.setattr(packed_attention, "varlen_runs_on", lambda device: True)
        if fault != "missing":
            monkeypatch.setattr(kernels, "varlen_attn", attend)

    yield install
    packed_attention.is_varlen_proven.cache_clear()


@pytest.mark.filterwarnings("ignore:`gradient_checkpointing_enable` is deprecated:FutureWarning")
@pytest.mark.parametrize("scores", [False, True])
@pytest.mark.parametrize("recomputes", [False, True])
@pytest.mark.parametrize("in_one_call", [False, True])
def test_a_tree_equals_separate_rows(tiny_model, kernel, scores, recomputes, in_one_call):
    model = (AutoModelForSequenceClassification if scores else AutoModelForCausalLM).from_pretrained(tiny_model)
    if in_one_call:
        kernel()
    assert can_pack(model)
    if recomputes:
        enable_checkpointing(model)
    model.train()
    if scores:
        pairs = [PreferencePair(*map(TokenRow.scored, (TEXTS[i], TEXTS[i + 3])), margin=0.0) for i in range(3)]
        batch = batching_for_pairs(PACKED).collate(pairs)
        found = row_scores(ScoringModel(model), batch)
        expected = [model(torch.tensor([text])).logits[0, 0] for text in TEXTS]
    else:
        batch = PACKED.collate([TokenRow(text, [False] * (len(text) - 2) + [True] * 2) for text in TEXTS])
        found = batch.sum_by_row(read_outputs(model, batch, PLAIN_SAMPLING.logprobs))
        expected = [model(torch.tensor([text])).logits[0].log_softmax(-1)[[-3, -2], text[-2:]].sum() for text in TEXTS]
    assert batch.input_ids.numel() < 0.7 * sum(map(len, TEXTS))
    results = [
        [x, *torch.autograd.grad(x @ torch.arange(1.0, 7), [*model.parameters()])]
        for x in (found, torch.stack(expected))
    ]
    torch.testing.assert_close(*results, atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize("fault", ["mask", "gradient", "missing"])
def test_a_kernel_that_fails_its_test_is_not_used(tiny_model, kernel, fault, capsys):
    kernel(fault)
    assert not can_pack(AutoModelForCausalLM.from_pretrained(tiny_model))
    assert "rows are padded" in capsys.readouterr().err


def test_torch_takes_the_arguments():
    query, key = (torch.empty(1, heads, 9, 16, device="meta", dtype=torch.bfloat16) for heads in (4, 2))
    paths = packed_attention.Paths.of([Segment(4), Segment(2, 0), Segment(3, 0)], query.device)
    assert packed_attention.varlen_attend(query, key, key, paths, 0.25).shape == (1, 9, 4, 16)


def test_ranks_get_equally_many_tokens_in_as_few_passes():
    before, after = (count(draw_rows()[:256], batching, 1) for batching in (padded(0), PACKED))
    assert before[0] < 0.55 < 0.95 < after[1]
    assert after[2] == before[2]


def test_responses_to_a_long_prompt_stay_on_one_rank():
    rows = [TokenRow([i // 4] * 50 + [i], [False] * 50 + [True]) for i in range(8)]
    assert shard_rows(rows, range(8), PACKED, micro_batch_size=4, rank=1, world_size=2) == [[4, 5, 6, 7]]
