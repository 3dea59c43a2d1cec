"""RAFT: reward-ranked fine-tuning (arXiv 2304.06767, Algorithm 1).

Each iteration samples b*k responses, keeps the b with the highest rewards, and fine-tunes on them with the loss of SFT.
b is ``--raft_batch_size``. ``--collection_strategy`` decides which responses compete:

    local   sample k responses to each of b prompts, and keep the best response to each prompt
    top     sample one response to each of b*k prompts, and keep the best b of them all
    random  sample as for local, but keep a random response; this is a control for experiments

This code deviates from the paper in six ways:

* The optimizer and the learning-rate schedule continue from one iteration to the next.
* Held-out responses are sampled at a temperature of their own.
* The loss can use the sampling temperature: see ``raft.data.tokens.token_rows``.
* Without ``--learning_rate``, the run chooses its learning rate: see ``raft.algorithms.loop.step_size``.
* With a learned reward, or a *checker* (a reward that verifies correctness) that accepts free text, the loss has an
  *anchor*, which is a KL term that keeps the policy near the reference policy: see ``raft.functional.policy_loss``.
* With a checker, unsolved prompts may get a second try: see ``raft.algorithms.loop.second_try``.

For the anchor, the reference policy reads the selected responses once, before training. Its prediction at each token is
stored as a *sketch*: the log-probabilities of a few likely and a few sampled tokens. So a step runs only the policy,
and the reference is never on the device together with activations. A resumed run recomputes the sketches.

    raft align --collection_strategy local --num_samples_per_prompt 8
"""

from collections.abc import Hashable, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import batched
from statistics import fmean
from typing import Any

import numpy as np
import torch
from torch.utils.checkpoint import checkpoint

from raft.algorithms.loop.algorithm import Configured, within_max_steps
from raft.algorithms.loop.algorithm_config import RaftConfig
from raft.algorithms.loop.anchoring import scaled_budget
from raft.algorithms.loop.candidates import ranking_values
from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.loop.reporter import log_detail
from raft.algorithms.loop.rounds import max_samples
from raft.algorithms.loop.run import OnPolicyRun
from raft.algorithms.loop.step_size import Evidence
from raft.core import distributed
from raft.core.config import TrainingConfig, require
from raft.core.errors import UserError
from raft.core.memory import halve_on_oom
from raft.core.progress import tqdm
from raft.data.tokens.batching import Batch, Batching, measuring_groups, measuring_limit
from raft.data.tokens.token_rows import NEUTRAL_SETTINGS, TokenRow, with_sampling_settings
from raft.engine.engine import Engine
from raft.engine.loop import count_steps
from raft.engine.losses import next_token_loss, read_in_chunks
from raft.engine.sums import LossFn, LossSums, Sums
from raft.functional import selection
from raft.functional.logprobs import token_logprobs
from raft.functional.policy_loss import excess_penalty, logprob_and_kl, sketch
from raft.functional.sampling import as_sampled
from raft.functional.selection import selection_kl
from raft.models.forward import in_slices, read_outputs, reference_policy
from raft.models.loading import disable_dropout
from raft.models.sharding import layer_by_layer
from raft.rollout.discards import has_malformed_call
from raft.rollout.samplers.model_sampler import with_served_order
from raft.rollout.samples import POLICY, Sample, first_tries, read_samples, rewards_of

REFERENCE = "reference"  # the name of the sketches among a row's values
_INITIAL_LENGTH_KEY = "initial_length"  # the key in ``Progress.memory``
_BATCHES_PER_EXCHANGE = 4  # per rank, between two exchanges of sketches; this limits duplicates in memory
_MAX_ROUNDING_KL = 0.01  # nats per token; bf16 causes about 0.001


@dataclass(frozen=True)
class Raft(Configured):
    """The RAFT update. ``raft.algorithms.loop.algorithm.Algorithm`` describes its members.

    With ``--pool_iterations N``, an iteration trains on a *pool*: the selected samples of the last N iterations.

    Attributes:
        initial: a copy of the initial weights for ``--restart_from_initial``. It is empty without that flag.
    """

    config: AlignConfig
    title: str = "RAFT"
    reads_reference: bool = False  # the anchor does not count: it can do with a reference policy on rank 0 alone
    penalizes: bool = False  # the loop subtracts the KL and EOS penalties before it calls update
    initial: list[torch.Tensor] = field(default_factory=list, compare=False)

    def select(self, samples: Sequence[Sample], generator: np.random.Generator) -> list[int]:
        """Return the indices of the samples to train on. Of equally good ones, the earlier is kept.

        A subclass can override this. It must return no discarded sample, and at most b times ``--keep_per_prompt``
        indices. All ranks must return the same indices, so take random numbers from ``generator``.
        """
        return select(self.config.raft, samples, generator)

    def update(self, run: OnPolicyRun, samples: Sequence[Sample]) -> dict[str, Any]:
        """Rank the samples and keep the best (lines 6 and 7 of Algorithm 1), then train on them (line 8)."""
        generator = np.random.default_rng([self.config.run.seed, run.progress.iteration])
        indices = _checked_indices(self.select(samples, generator), samples, self.config)
        selected = run.keep(samples, indices)

        # Add the selected samples of earlier iterations.
        pool_metrics = {}
        pool_iterations = self.config.pool.pool_iterations
        if pool_iterations > 1:
            selected = _without_duplicates([*_earlier_samples(run, pool_iterations - 1), *selected])
            pool_metrics["samples/num_pooled"] = len(selected)

        # Build the token rows. with_served_order sorts the arguments of tool calls as llama-server requires.
        selected = [with_served_order(sample, run.template) for sample in selected]
        rows = [sample.token_row() for sample in selected]
        if self.config.raft.loss_distribution == "sampling":
            rows = with_sampling_settings(rows, [sample.sampled_with for sample in selected])

        # With --restart_from_initial, reset the weights and the optimizer.
        resumes_training = run.progress.steps_taken > 0  # then the restart has already happened
        if self.initial and rows and not resumes_training:
            run.engine.restart(self.initial)

        # Train. The evidence says how far the rows justify moving the policy, and steers the learning rate.
        evidence = _evidence(self.config.raft, samples, indices, rows)
        if not self.config.is_anchored:
            return run.train(rows, next_token_loss, evidence=evidence) | pool_metrics
        budget = _kl_budget(run, samples, self.config.algorithm.kl_budget)
        loss = anchored_loss(self.config.algorithm.kl_loss_coefficient, budget)
        if rows:
            rows = _with_reference_sketches(run, rows)
        return run.train(rows, loss, evidence=evidence, complete=partial(_refuse_noisy_model, run)) | pool_metrics

    @property
    def num_rows(self) -> int:
        """The maximum number of responses that one iteration trains on. By default, it is b."""
        return self._max_rows(self.config.raft.num_raft_iteration)

    def num_steps(self, training: TrainingConfig, *, num_iterations: int) -> int:
        """Count the optimizer steps that the first ``num_iterations`` iterations take at most."""
        iterations = range(1, num_iterations + 1)
        steps = sum(count_steps(self._max_rows(iteration), training) for iteration in iterations)
        return within_max_steps(steps, training)

    def build_engines(self, policy: Engine) -> dict[str, Engine]:
        """Return {}, because RAFT trains only the policy. Copy its initial weights if iterations restart from them."""
        if self.config.is_anchored:
            disable_dropout(policy.module, keep_lora=True)  # the anchor would measure dropout noise as KL
        if self.config.pool.restart_from_initial:
            self.initial[:] = policy.local_copy()
        return {}

    def _max_rows(self, iteration: int) -> int:
        """Count the responses that an iteration trains on at most. A pool grows during the first iterations."""
        return max_kept(self.config) * min(iteration, self.config.pool.pool_iterations)


def select(config: RaftConfig, samples: Sequence[Sample], generator: np.random.Generator) -> list[int]:
    """Return the indices of the samples that the collection strategy keeps. Only ``random`` uses the generator."""
    # Of the samples with the same key, at most one is kept. --deduplicate_responses applies that across prompts too.
    keys: Sequence[Hashable]
    if config.deduplicate_responses:
        keys = [sample.text for sample in samples]
    else:
        keys = [(sample.prompt_index, sample.text) for sample in samples]
    return selection.select(
        config.collection_strategy,
        ranking_values(samples),
        [sample.prompt_index for sample in samples],
        config.raft_batch_size * config.num_kept,
        generator,
        texts=keys,
        per_prompt=config.num_kept,
    )


def _checked_indices(indices: Iterable[int], samples: Sequence[Sample], config: AlignConfig) -> list[int]:
    """Sort the selected indices. Refuse invalid ones, discarded samples, and more samples than the run planned for."""
    selected = sorted({int(index) for index in indices})
    returned = f"--algorithm {config.algorithm.algorithm}: select returned"
    for i in selected:
        require(0 <= i < len(samples), f"{returned} {i}, expected an index from 0 to {len(samples) - 1}.")
        reason = samples[i].discarded
        require(not reason, f"{returned} sample {i}, which is discarded ({reason}), expected only others.")
    count, max_count = len(selected), config.raft.raft_batch_size * config.raft.num_kept
    require(count <= max_count, f"{returned} {count} samples, expected at most {max_count}: see --keep_per_prompt.")
    return selected


def _evidence(
    config: RaftConfig, samples: Sequence[Sample], indices: Sequence[int], rows: Sequence[TokenRow]
) -> Evidence | None:
    """Describe how far the selection justifies moving the policy. ``rows`` may include pooled earlier samples."""
    if not rows:
        return None
    selected = [samples[i] for i in indices]
    # The more samples were rejected, the more KL the selection justifies. The *branches* of the second try (variants
    # of wrong responses) are omitted: they are decoded greedily, so their failures do not show how rare success is.
    rejected = [sample for i, sample in enumerate(samples) if sample.branched_at is None and i not in indices]
    competitors = selected + rejected
    groups = [0 if config.collection_strategy == "top" else sample.prompt_index for sample in competitors]
    # A guided prompt had extra help for sampling, such as examples, which the training row lacks.
    off_policy = [sample for sample in selected if sample.source != POLICY or sample.prompt.guided]
    off_policy_fraction = _num_tokens(off_policy) / max(1, _num_tokens(selected))
    mean_length = fmean(row.num_targets for row in rows)
    return Evidence(
        # The selected samples are the first competitors, so the range lists their indices.
        selection_kl=selection_kl(rewards_of(competitors), groups, range(len(selected))),
        on_policy_tokens=mean_length * (1 - off_policy_fraction),
        off_policy_tokens=mean_length * off_policy_fraction,
    )


def _num_tokens(samples: Sequence[Sample]) -> int:
    return sum(sum(sample.loss_mask) for sample in samples)


def max_kept(config: AlignConfig) -> int:
    """Count the most samples that an iteration selects: b times ``--keep_per_prompt``, or all if there are fewer."""
    b = config.raft.raft_batch_size
    candidates_per_prompt = len(config.pool.candidates) * config.pool.candidates_per_prompt
    available_per_prompt = max_samples(config) // b + candidates_per_prompt
    return b * min(config.raft.num_kept, available_per_prompt)


def _earlier_samples(run: OnPolicyRun, count: int) -> list[Sample]:
    """Read the selected samples of the last ``count`` iterations before the current one."""
    run.directory.backlog.wait()  # rank 0 may still be writing these files
    distributed.barrier()
    current = run.progress.iteration
    samples = []
    for iteration in range(max(1, current - count), current):
        path = run.directory.path / run.directory.iteration(iteration) / "selected.jsonl"
        for sample in read_samples(path):
            if sample.source != POLICY and has_malformed_call(sample):  # it has no tokens of the policy to train on
                continue
            prompt_tokens = run.template.encode_prompt(sample.prompt.messages)  # the file has only the messages
            sample.prompt = replace(sample.prompt, tokens=prompt_tokens)
            samples.append(sample)
    return samples


def _without_duplicates(samples: Sequence[Sample]) -> list[Sample]:
    """Remove samples with the same tokens. The latest duplicate is kept, at the position of the earliest."""
    by_tokens = {tuple(sample.token_row().tokens): sample for sample in samples}
    return list(by_tokens.values())


def _kl_budget(run: OnPolicyRun, samples: Sequence[Sample], flag_value: float) -> float:
    """Return the KL budget in nats per response: ``--kl_budget``, raised if the run's first responses are long."""
    is_first_iteration = _INITIAL_LENGTH_KEY not in run.progress.memory
    lengths = [sum(sample.loss_mask) for sample in first_tries(samples)]
    length = run.progress.memory.setdefault(_INITIAL_LENGTH_KEY, fmean(lengths or [0]))
    budget = scaled_budget(flag_value, length)
    if is_first_iteration and budget > flag_value:
        log_detail(
            run.directory,
            f"anchor: the first responses average {length:.0f} tokens, so the budget is {budget:.3g} nats each",
        )
    return budget


def anchored_loss(coefficient: float, budget: float) -> LossFn:
    """Return the loss of SFT plus the anchor, for rows with sketches.

    Args:
        budget: the KL of a response above which its penalty grows quadratically. 0 disables that growth.
    """

    def loss(model: Any, batch: Batch) -> LossSums:
        logprob_per_token, kl_per_token = read_in_chunks(model, batch, _logprob_and_kl).unbind(-1)
        logprobs, kl = batch.sum_by_row(logprob_per_token), batch.sum_by_row(kl_per_token)  # one value per response
        penalty = kl
        metrics = {"anchor_kl": kl.sum()}
        if budget:
            excess = excess_penalty(kl, budget)
            penalty = kl + excess
            # Metrics are divided by the step's tokens, so count the tokens of the responses above the budget.
            lengths = batch.sum_by_row(torch.ones_like(batch.targets, dtype=kl.dtype))
            metrics["over_kl_budget"] = (lengths * (excess > 0)).sum()
        return LossSums((coefficient * penalty - logprobs).sum(), metrics)

    return loss


def kl_loss(model: Any, batch: Batch) -> LossSums:
    """Compute only the anchor's KL, for rows that are not to be imitated."""
    _, kl = read_in_chunks(model, batch, _logprob_and_kl).unbind(-1)
    return LossSums(batch.sum_by_row(kl).sum())


def _logprob_and_kl(logits: torch.Tensor, batch: Batch) -> torch.Tensor:
    """Map logits (batch, targets, vocabulary) to each target's log-probability as sampled, and KL at temperature 1."""
    has_sampling_settings = any(name in batch.values for name in NEUTRAL_SETTINGS)  # such as a temperature
    if has_sampling_settings:
        return in_slices(_sampled_logprob_and_kl, logits, batch)
    return torch.stack(logprob_and_kl(logits, batch.at_targets(REFERENCE)), -1)


def _sampled_logprob_and_kl(logits: torch.Tensor, batch: Batch) -> torch.Tensor:
    """Compute :func:`_logprob_and_kl` for rows whose sampling distribution is not the model's own.

    The backward pass recomputes the KL's distribution, so that only one is stored, as without the anchor.
    """
    _, kl = checkpoint(logprob_and_kl, logits, batch.at_targets(REFERENCE), use_reentrant=False)
    settings = {name: batch.at_targets(name) for name in NEUTRAL_SETTINGS if name in batch.values}
    sampled = as_sampled(logits, batch.targets, **settings, limits=None)
    return torch.stack([token_logprobs(sampled, batch.targets.clamp(min=0)), kl], -1)


def _with_reference_sketches(run: OnPolicyRun, rows: Sequence[TokenRow]) -> list[TokenRow]:
    """Add the reference policy's sketches to the rows. The ranks with that model, the *workers*, share the work."""
    frozen_copy, batching = run.measures.reference, run.measures.batching
    # The copy is on all ranks, or only on rank 0. With an adapter, no rank needs a copy, and all are workers.
    ranks_have_copy = distributed.all_gather(frozen_copy is not None)
    num_workers = sum(ranks_have_copy) or len(ranks_have_copy)
    rank = distributed.rank()
    is_worker = rank < num_workers
    batches = measuring_groups(rows, batching, min(distributed.all_gather(measuring_limit())))  # indices of rows

    sketched_rows = [*rows]
    with (
        run.progress.timed("training"),
        run.engine.generating(by_layer=True) as policy,
        layer_by_layer(frozen_copy),
        reference_policy(policy, frozen_copy) if is_worker else nullcontext() as reference,
        tqdm(
            desc="reading with the initial model",
            total=len(batches[::num_workers]),
            unit="batch",
            leave=False,
            disable=rank > 0,
        ) as bar,
    ):
        for next_batches in batched(batches, _BATCHES_PER_EXCHANGE * num_workers, strict=False):
            # Each worker sketches every num_workers-th batch. Then all ranks exchange the results, by row index.
            local_batches = next_batches[rank::num_workers] if is_worker else ()
            local_sketches: dict[int, np.ndarray] = {}
            for indices in local_batches:
                compute = partial(compute_sketches, reference, batching, [rows[i] for i in indices])
                local_sketches.update(zip(indices, halve_on_oom(compute, len(indices), what="responses"), strict=True))
                bar.update()
            for rank_sketches in distributed.all_gather(local_sketches):
                for i, sketches in rank_sketches.items():
                    sketched_rows[i] = with_sketches(rows[i], sketches)
    return sketched_rows


def with_sketches(row: TokenRow, sketches: np.ndarray) -> TokenRow:
    """Store the sketches of a row's target tokens in the row, each at the position of its token."""
    table: Any = np.zeros((len(row.tokens), sketches.shape[1]), np.float32)
    table[1:][row.loss_mask[1:]] = sketches  # nothing predicts the first token
    return replace(row, values={**row.values, REFERENCE: table})


def compute_sketches(model: Any, batching: Batching, rows: Sequence[TokenRow], part: range) -> list[np.ndarray]:
    """Compute a model's sketches for the target tokens of the rows whose indices are in ``part``.

    ``halve_on_oom`` passes ``part``: first all rows, and smaller ranges if the memory runs out.
    """

    def reader(logits: torch.Tensor, batch: Batch) -> torch.Tensor:
        return sketch(logits, batch.targets, batch.position_ids[:, batch.columns])

    batch = batching.collate([rows[i] for i in part]).to(next(model.parameters()).device)
    values = read_outputs(model, batch, partial(in_slices, reader))
    # The batch packs several rows into one sequence. For each predicting position (``columns``), find the row that
    # its target, the next token, belongs to (``owners``); -1 where there is no target.
    row_indices = batch.owners[:, batch.columns + 1].where(batch.targets >= 0, -1)
    return [values[row_indices == row].cpu().numpy() for row in range(len(part))]


def _refuse_noisy_model(run: OnPolicyRun, metrics: Sums) -> Sums:
    """Raise UserError if the anchor measures a KL before any training. Return the step's metrics unchanged."""
    if run.engine.num_steps == 1 and (kl := metrics.get("anchor_kl", 0.0)) > _MAX_ROUNDING_KL:
        raise UserError(
            f"--kl_budget: the anchor measures {kl:.2g} nats per token before any training, expected about 0. Set "
            "dropout and router jitter to 0 in the model's config.json, or train without the anchor: "
            "--kl_loss_coefficient 0."
        )
    return metrics
