"""Batches: golden tensors, the loss against a plain forward pass, and the distribution of rows over ranks."""

import itertools
import math
from collections.abc import Sequence

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from transformers import AutoModelForCausalLM

from raft.data.tokens.batching import (
    IGNORED,
    PACKED,
    batching_for_pairs,
    collate,
    min_padding_groups,
    pad_left,
    pad_right,
    padded,
    plan_epoch,
    shard_neighbours,
    shard_step,
)
from raft.data.tokens.token_rows import PreferencePair, TokenRow, pack
from raft.engine.losses import next_token_loss
from raft.models.forward import target_logits

PAD = 0
X = IGNORED


def row(num_prompt: int, *response: int) -> TokenRow:
    """A prompt of the tokens 91, 92, ... and a response with a loss."""
    prompt = [91 + i for i in range(num_prompt)]
    return TokenRow(prompt + list(response), [False] * num_prompt + [True] * len(response))


# ---------------------------------------------------------------- golden


def test_rows_are_aligned_at_their_first_target() -> None:
    """Prompts of 2 and 4 tokens, responses of 3 and 1: all responses start in column 4."""
    batch = collate([row(2, 11, 12, 2), row(4, 2)], PAD)
    assert batch.input_ids.tolist() == [[PAD, PAD, 91, 92, 11, 12, 2], [91, 92, 93, 94, 2, PAD, PAD]]
    assert batch.attention_mask is not None
    assert batch.attention_mask.tolist() == [[0, 0, 1, 1, 1, 1, 1], [1, 1, 1, 1, 1, 0, 0]]
    assert batch.position_ids.tolist() == [[0, 0, 0, 1, 2, 3, 4], [0, 1, 2, 3, 4, 0, 0]]
    assert batch.labels.tolist() == [[X, X, X, X, 11, 12, 2], [X, X, X, X, 2, X, X]]
    assert batch.columns.tolist() == [3, 4, 5]  # three columns of logits for four targets, not seven
    assert batch.weight == 4


def test_eos_has_a_loss_even_if_it_is_the_pad_token() -> None:
    batch = collate([row(1, 11, 2), row(1, 2)], 2)
    assert batch.labels.tolist() == [[X, 11, 2], [X, 2, X]]
    assert batch.attention_mask is not None
    assert batch.attention_mask.tolist() == [[1, 1, 1], [1, 1, 0]]
    assert batch.weight == 3


def test_several_responses_in_a_row() -> None:
    """Columns skip the gap between the responses."""
    two_turns = TokenRow([91, 92, 11, 93, 94, 12], [False, False, True, False, False, True])
    batch = collate([two_turns], PAD)
    assert batch.labels.tolist() == [[X, X, 11, X, X, 12]]
    assert batch.columns.tolist() == [1, 4]


def test_the_first_token_is_not_a_target() -> None:
    batch = collate([TokenRow([11, 12, 13], [True] * 3)], PAD)
    assert batch.labels.tolist() == [[X, 12, 13]]
    assert batch.columns.tolist() == [0, 1]
    assert batch.weight == 2


def test_a_row_without_targets_has_weight_0() -> None:
    batch = collate([TokenRow([11, 12], [False, False])], PAD)
    assert batch.weight == 0
    assert batch.columns.tolist() == [0]  # so that a forward pass works


def test_packed_rows() -> None:
    batch = collate(pack([[11, 12, 13], [21, 22], [31, 32, 33, 34]], 5), PAD)
    assert batch.input_ids.tolist() == [[31, 32, 33, 34, PAD], [11, 12, 13, 21, 22]]
    assert batch.labels.tolist() == [[X, 32, 33, 34, X], [X, 12, 13, X, 22]]  # 21 is not predicted from 13
    assert batch.position_ids.tolist() == [[0, 1, 2, 3, 0], [0, 1, 2, 0, 1]]  # the pad token is its own document
    assert batch.columns.tolist() == [0, 1, 2, 3]
    assert batch.attention_mask is None
    assert batch.weight == 6


def scored_pair(chosen: list[int], rejected: list[int], margin: float = 0.0) -> PreferencePair:
    return PreferencePair(TokenRow.scored(chosen), TokenRow.scored(rejected), margin=margin)


def test_pairs() -> None:
    pairs = [scored_pair([1, 2, 3], [1, 4], 0.5), scored_pair([5], [5, 6])]
    batch = batching_for_pairs(padded(PAD)).collate(pairs)
    assert batch.input_ids.tolist() == [[1, 2, 3], [5, PAD, PAD], [1, 4, PAD], [5, 6, PAD]]
    assert batch.attention_mask.tolist() == [[1, 1, 1], [1, 0, 0], [1, 1, 0], [1, 1, 0]]
    assert batch.pair_values["margin"].tolist() == [0.5, 0.0]
    assert batch.weight == 2


def test_pairs_with_a_shared_prefix() -> None:
    pairs = [scored_pair([1, 1, 1, 2, 3, 9], [1, 1, 1, 2, 4, 5, 9], 0.5), scored_pair([7, 9], [8, 9])]
    batch = batching_for_pairs(PACKED).collate(pairs)
    assert batch.input_ids.tolist() == [[1, 1, 1, 2, 3, 9, 4, 5, 9, 7, 9, 8, 9]]
    assert batch.position_ids.tolist() == [[0, 1, 2, 3, 4, 5, 4, 5, 6, 0, 1, 0, 1]]
    assert batch.ends[1].tolist() == [5, 10, 8, 12]  # the chosen responses first
    assert batch.pair_values["margin"].tolist() == [0.5, 0.0]
    assert batch.weight == 2
    assert [*map(batching_for_pairs(PACKED).length, pairs)] == [9, 4]
    assert [*map(batching_for_pairs(padded(PAD)).length, pairs)] == [7, 2]


def test_padding() -> None:
    ids, mask = pad_right([[1, 2, 3], [4]], 9)
    assert (ids.tolist(), mask.tolist()) == ([[1, 2, 3], [4, 9, 9]], [[1, 1, 1], [1, 0, 0]])
    ids, mask = pad_left([[1, 2, 3], [4]], 9)
    assert (ids.tolist(), mask.tolist()) == ([[1, 2, 3], [9, 9, 4]], [[1, 1, 1], [0, 0, 1]])


def test_moving_a_batch_keeps_other_fields() -> None:
    batch = collate(pack([[11, 12]], 5), PAD).to(torch.device("meta"))
    assert batch.input_ids.device.type == batch.columns.device.type == "meta"
    assert (batch.attention_mask, batch.weight) == (None, 1)


# ---------------------------------------------------------------- the loss


@torch.no_grad()
def test_loss_matches_a_plain_forward_pass_of_each_row(tiny_model: str) -> None:
    """The reference has no padding, positions or columns: one row at a time."""
    model = AutoModelForCausalLM.from_pretrained(tiny_model).eval()
    generator = torch.Generator().manual_seed(0)

    def random_tokens(length: int) -> list[int]:
        return torch.randint(3, 300, (length,), generator=generator).tolist()

    rows = [TokenRow(random_tokens(p + r), [False] * p + [True] * r) for p, r in [(9, 3), (2, 12), (30, 1), (0, 5)]]
    rows.append(TokenRow(random_tokens(12), [False] * 4 + [True] * 3 + [False] * 2 + [True] * 3))
    expected, targets = 0.0, []
    for one in rows:
        logprobs = model(input_ids=torch.tensor([one.tokens])).logits[0].double().log_softmax(-1)
        places = [t for t in range(1, len(one.tokens)) if one.loss_mask[t]]
        expected -= sum(logprobs[t - 1, one.tokens[t]].item() for t in places)
        targets.append([one.tokens[t] for t in places])
    batch = collate(rows, PAD)
    loss = next_token_loss(model, batch).loss
    assert loss.item() == pytest.approx(expected, rel=1e-5)
    logits, labels = target_logits(model, batch)
    assert logits.shape[:2] == labels.shape == (5, len(batch.columns))
    assert [[label for label in line if label != X] for line in labels.tolist()] == targets
    assert batch.weight == sum(map(len, targets)) == sum(one.num_targets for one in rows)


# ---------------------------------------------------------------- distribution over steps and ranks


@given(
    num_rows=st.integers(1, 60),
    micro_batch_size=st.integers(1, 7),
    world_size=st.integers(1, 5),
    data=st.data(),
)
def test_every_row_is_used_once_and_all_ranks_have_the_same_number_of_micro_batches(
    num_rows: int, micro_batch_size: int, world_size: int, data: st.DataObject
) -> None:
    lengths = data.draw(st.lists(st.integers(1, 50), min_size=num_rows, max_size=num_rows))
    step = data.draw(st.permutations(range(num_rows)))
    shards = [
        shard_step(step, lengths.__getitem__, micro_batch_size=micro_batch_size, rank=rank, world_size=world_size)
        for rank in range(world_size)
    ]
    taken = [i for shard in shards for micro_batch in shard for i in micro_batch]
    assert sorted(taken) == list(range(num_rows))
    assert {len(shard) for shard in shards} == {math.ceil(num_rows / world_size / micro_batch_size)}
    assert all(len(micro_batch) <= micro_batch_size for shard in shards for micro_batch in shard)
    rows_of_ranks = [sum(map(len, shard)) for shard in shards]
    assert max(rows_of_ranks) - min(rows_of_ranks) <= 1
    for shard in shards:
        own = [lengths[i] for micro_batch in shard for i in micro_batch]
        assert own == sorted(own, reverse=True)  # similar lengths together, the longest first


def test_sharding_by_hand() -> None:
    lengths = {3: 10, 5: 40, 7: 30, 8: 20, 9: 30}

    def shard(rank: int) -> list[list[int]]:
        return shard_step([3, 5, 7, 8, 9], lengths.__getitem__, micro_batch_size=2, rank=rank, world_size=2)

    assert shard(0) == [[5, 9], [3]]  # by length: 5 7 9 8 3, dealt in turn; 7 and 9 tie, and the lower number is first
    assert shard(1) == [[7, 8], []]


def test_neighbours_are_sharded_by_hand() -> None:
    """Seven rows on two ranks, at most two at a time: four micro-batches of one or two neighbours."""

    def shard(rank: int) -> list[list[int]]:
        return shard_neighbours([9, 4, 6, 1, 0, 3, 8], micro_batch_size=2, rank=rank, world_size=2)

    assert shard(0) == [[9], [1, 0]]
    assert shard(1) == [[4, 6], [3, 8]]
    assert shard_neighbours([5], micro_batch_size=2, rank=0, world_size=2) == [[]]


def test_groups_by_hand() -> None:
    # 100 and 90 cost 200 positions together, 190 and a pass separately. Adding the 10 costs 100, or 10 and a pass.
    assert min_padding_groups([100, 90, 10], max_rows=8, pass_cost=20) == [2, 1]
    assert min_padding_groups([100, 90, 10], max_rows=8, pass_cost=9) == [1, 1, 1]
    assert min_padding_groups([100, 90, 10], max_rows=8, pass_cost=91) == [3]
    assert min_padding_groups([7, 7, 7, 7, 7], max_rows=2, pass_cost=1) == [2, 2, 1]
    assert min_padding_groups([], max_rows=2, pass_cost=1) == []


@given(
    lengths=st.lists(st.integers(1, 60), min_size=1, max_size=9).map(lambda found: sorted(found, reverse=True)),
    max_rows=st.integers(1, 5),
    pass_cost=st.integers(0, 40),
)
def test_no_other_groups_are_cheaper(lengths: list[int], max_rows: int, pass_cost: int) -> None:
    def cost(sizes: Sequence[int]) -> int:
        starts = [sum(sizes[:i]) for i in range(len(sizes))]
        return sum(size * lengths[start] + pass_cost for start, size in zip(starts, sizes, strict=True))

    found = min_padding_groups(lengths, max_rows, pass_cost)
    assert sum(found) == len(lengths)
    assert max(found) <= max_rows
    cuts = itertools.product([False, True], repeat=len(lengths) - 1)
    ways = ([len(list(run)) for _, run in itertools.groupby(itertools.accumulate([0, *way]))] for way in cuts)
    assert cost(found) == min(cost(way) for way in ways if max(way) <= max_rows)


@given(
    lengths=st.lists(st.integers(1, 50), min_size=1, max_size=30),
    micro_batch_size=st.integers(1, 7),
    world_size=st.integers(1, 5),
    pass_cost=st.integers(0, 100),
)
def test_all_ranks_split_their_rows_alike(
    lengths: list[int], micro_batch_size: int, world_size: int, pass_cost: int
) -> None:
    def shards(cost: int | None) -> list[list[list[int]]]:
        return [
            shard_step(
                range(len(lengths)), lengths.__getitem__, micro_batch_size=micro_batch_size, rank=rank,
                world_size=world_size, pass_cost=cost,
            )
            for rank in range(world_size)
        ]  # fmt: skip

    def rows_of_ranks(shards_of_ranks: list[list[list[int]]]) -> list[list[int]]:
        return [[i for micro_batch in shard for i in micro_batch] for shard in shards_of_ranks]

    split = shards(pass_cost)
    assert rows_of_ranks(split) == rows_of_ranks(shards(None))  # each rank has the same rows either way
    assert len({len(shard) for shard in split}) == 1
    assert all(len(micro_batch) <= micro_batch_size for shard in split for micro_batch in shard)
    assert all(shard[0] for shard in split[:1])


@given(num_rows=st.integers(1, 80), rows_per_step=st.integers(1, 20), seed=st.integers(0, 2**31 - 1))
def test_an_epoch_has_every_row_once(num_rows: int, rows_per_step: int, seed: int) -> None:
    steps = plan_epoch(num_rows, rows_per_step=rows_per_step, seed=seed, epoch=3)
    assert sorted(i for step in steps for i in step) == list(range(num_rows))
    assert [len(step) for step in steps[:-1]] == [rows_per_step] * (len(steps) - 1)
    assert 1 <= len(steps[-1]) <= rows_per_step
    assert steps == plan_epoch(num_rows, rows_per_step=rows_per_step, seed=seed, epoch=3)
    evenly = plan_epoch(num_rows, rows_per_step=rows_per_step, seed=seed, epoch=3, num_steps=4)
    assert [i for step in evenly for i in step] == [i for step in steps for i in step]
    assert len(evenly) == min(4, num_rows)
    assert max(map(len, evenly), default=0) - min(map(len, evenly), default=0) <= 1


def test_order_depends_on_seed_and_epoch() -> None:
    orders = [plan_epoch(50, rows_per_step=50, seed=seed, epoch=epoch) for seed in (0, 1) for epoch in (0, 1)]
    assert len({tuple(steps[0]) for steps in orders}) == 4
