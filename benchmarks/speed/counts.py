"""Count the padding of the standard case on GPUs with the run's own code; needs no GPU.

Eight ranks, 1,024 prompts of about 170 tokens, k = 8, responses of about 250 tokens and at most 512.

    python benchmarks/speed/counts.py
"""

import sys
from pathlib import Path

import numpy as np

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from raft.data.tokens.batching import PACKED, Batching, padded, plan_epoch, shard_rows
from raft.data.tokens.token_rows import TokenRow

NUM_ROWS, NUM_RANKS, MICRO_BATCH = 1024, 8, 8


def draw_rows() -> list[TokenRow]:
    """Draw rows of log-normal lengths that have no token in common."""
    generator = np.random.default_rng(0)
    responses = np.minimum(512, generator.lognormal(np.log(220), 0.7, NUM_ROWS).astype(int) + 1)
    prompts = np.minimum(512, generator.lognormal(np.log(120), 0.8, NUM_ROWS).astype(int) + 10)
    return [
        TokenRow([i] * (p + r), [False] * p + [True] * r)
        for i, (p, r) in enumerate(zip(prompts, responses, strict=True))
    ]


def count(rows: list[TokenRow], batching: Batching, accumulation: int) -> tuple[float, float, int]:
    """Return the fraction of positions that are text, the same with waits for the slowest rank, and the passes."""
    passes = []
    for step in plan_epoch(len(rows), rows_per_step=MICRO_BATCH * accumulation * NUM_RANKS, seed=0, epoch=0):
        sizes = {"micro_batch_size": MICRO_BATCH, "world_size": NUM_RANKS}
        by_rank = [shard_rows(rows, step, batching, rank=rank, **sizes) for rank in range(NUM_RANKS)]
        for parts in zip(*by_rank, strict=True):
            passes.append([batching.collate([rows[i] for i in part]).input_ids.numel() for part in parts])
    text = sum(len(row.tokens) for row in rows)
    return text / sum(map(sum, passes)), text / NUM_RANKS / sum(map(max, passes)), len(passes)


if __name__ == "__main__":
    print("| batches | micro-batches per step | text | with waiting | passes per rank |\n|---|---|---|---|---|")
    for name, batching in (("padded", padded(0)), ("tree", PACKED)):
        for accumulation in (1, 4):
            print(
                "| {} | {} | {:.0%} | {:.0%} | {} |".format(
                    name, accumulation, *count(draw_rows(), batching, accumulation)
                )
            )
