"""RAFT: reward-ranked fine-tuning (arXiv 2304.06767, Algorithm 1).

Keep the best 1/k of the samples and fine-tune on them. Deviations from the paper: optimizer and schedule persist across
iterations, and held-out responses have their own temperature.

    raft align --collection_strategy local --num_samples_per_prompt 8
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch

from raft.core import distributed
from raft.core.config import TrainingConfig
from raft.data.tokens.encoding import TokenRow
from raft.engine.engine import Engine
from raft.engine.loop import count_steps
from raft.engine.losses import next_token_loss
from raft.functional import selection
from raft.onpolicy.algorithm import Configured
from raft.onpolicy.config import AlignConfig, RaftConfig
from raft.onpolicy.rounds import max_samples
from raft.onpolicy.run import OnPolicyRun
from raft.rollout.samples import Sample, read_samples, rewards_of


@dataclass(frozen=True)
class Raft(Configured):
    """Trains on the best b of b*k samples: ``top`` of all, or ``local`` of each prompt's k."""

    config: AlignConfig
    title: str = "RAFT"
    reads_reference: bool = False
    penalizes: bool = False
    initial: list[torch.Tensor] = field(default_factory=list, compare=False)  # for --restart_from_initial

    @property
    def num_rows(self) -> int:
        """The most responses trained on in an iteration: b by default."""
        return max_kept(self.config) * min(self.config.pool.pool_iterations, self.config.raft.num_raft_iteration)

    def num_steps(self, training: TrainingConfig, *, num_iterations: int) -> int:
        """Steps of all epochs of all iterations, while the pool fills."""
        sizes = (max_kept(self.config) * min(i + 1, self.config.pool.pool_iterations) for i in range(num_iterations))
        steps = sum(count_steps(size, training) for size in sizes)
        return steps if training.max_steps < 0 else min(steps, training.max_steps)

    def build_engines(self, policy: Engine) -> dict[str, Engine]:
        """None but the policy's."""
        if self.config.pool.restart_from_initial:
            self.initial[:] = policy.local_copy()
        return {}

    def update(self, run: OnPolicyRun, samples: Sequence[Sample]) -> dict[str, Any]:
        """Keep the best samples (lines 6 and 7) and fine-tune on them (line 8)."""
        generator = np.random.default_rng([self.config.run.seed, run.progress.iteration])
        selected = run.keep(samples, select(self.config.raft, samples, generator))
        rows = [sample.token_row() for sample in selected]
        if (size := self.config.pool.pool_iterations) > 1:
            rows = list({tuple(row.tokens): row for row in [*earlier_rows(run, size - 1), *rows]}.values())
        if self.initial and rows and not run.progress.steps_taken:
            run.engine.restart(self.initial)
        return run.train(rows, next_token_loss) | ({"samples/num_pooled": len(rows)} if size > 1 else {})


def max_kept(config: AlignConfig) -> int:
    """The most samples that an iteration selects."""
    b, pool = config.raft.raft_batch_size, config.pool
    return b * min(config.raft.num_kept, max_samples(config) // b + len(pool.candidates) * pool.candidates_per_prompt)


def earlier_rows(run: OnPolicyRun, count: int) -> list[TokenRow]:
    """Read the selected samples of the last ``count`` iterations before this one from the run's files."""
    run.directory.backlog.wait()
    distributed.barrier()
    rows = []
    for iteration in range(max(1, run.progress.iteration - count), run.progress.iteration):
        for sample in read_samples(run.directory.path / run.directory.iteration(iteration) / "selected.jsonl"):
            sample.prompt = replace(sample.prompt, tokens=run.template.encode_prompt(sample.prompt.messages))
            rows.append(sample.token_row())
    return rows


def select(config: RaftConfig, samples: Sequence[Sample], generator: np.random.Generator) -> list[int]:
    """Indices of the samples that the collection strategy keeps."""
    texts = [(config.deduplicate_responses or sample.prompt_index, sample.text) for sample in samples]
    return selection.select(
        config.collection_strategy,
        rewards_of(samples),
        [sample.prompt_index for sample in samples],
        config.raft_batch_size * config.num_kept,
        generator,
        texts=texts,
        per_prompt=config.num_kept,
    )
