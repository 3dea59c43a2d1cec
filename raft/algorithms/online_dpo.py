"""Online DPO: preference optimisation on the policy's own samples (RLHF Workflow, arXiv 2405.07863, section 3).

In every iteration, the best and the worst of the k responses to each prompt form a preference pair. Unlike in the
paper, the optimizer and the learning-rate schedule continue from one iteration to the next.

``raft.algorithms.loop.algorithm.Algorithm`` describes the members of :class:`OnlineDpo`. A response is *cut off* if it
has reached the length limit.

    raft align --algorithm online-dpo --num_samples_per_prompt 8
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import numpy as np

from raft.algorithms.loop.algorithm import Configured
from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.loop.run import OnPolicyRun
from raft.algorithms.loop.scoring import ranks_cut_off_last, without_kl_differences
from raft.algorithms.loop.signal_checks import check_compares_responses, check_keeps_duplicates
from raft.core.config import TrainingConfig
from raft.data.tokens.token_rows import PreferencePair
from raft.engine.build import preference_batching
from raft.engine.engine import Engine, at_snapshot, take_snapshot
from raft.engine.loop import count_steps
from raft.engine.losses import add_reference, preference_loss, uses_reference
from raft.engine.sums import Sums
from raft.functional.selection import PairSelection, Rewards, select_pairs, shuffled
from raft.models.loading import disable_dropout
from raft.rollout.discards import rewards_for_pairs, with_cut_off_last
from raft.rollout.samples import Sample, rewards_of


@dataclass(frozen=True)
class OnlineDpo(Configured):
    """The online DPO update, which trains on one preference pair per prompt with any loss of ``raft dpo``."""

    config: AlignConfig
    title: str = "online DPO"
    penalizes: bool = False  # the loop subtracts the KL and EOS penalties before it calls update

    def __post_init__(self) -> None:
        check_compares_responses(self.config)
        check_keeps_duplicates(self.config, "--algorithm online-dpo")

    @property
    def num_rows(self) -> int:
        """The most pairs per iteration: one for each prompt."""
        return self.config.raft.num_prompts

    @property
    def reads_reference(self) -> bool:
        """Whether the loss needs the initial model as its reference, and not a later state of the policy."""
        return uses_reference(self.config.dpo) and not self.config.dpo.update_reference_every_n_iterations

    def num_steps(self, training: TrainingConfig, *, num_iterations: int) -> int:
        """Count the optimizer steps of all epochs and iterations, assuming one pair per prompt."""
        return count_steps(self.num_rows, training, num_rounds=num_iterations)

    def build_engines(self, policy: Engine) -> dict[str, Engine]:
        """Return {}, because only the policy is trained. Disable its dropout, as ``raft dpo`` does."""
        disable_dropout(policy.module, keep_lora=True)
        return {}

    def update(self, run: OnPolicyRun, samples: Sequence[Sample]) -> dict[str, Any]:
        """Pair the samples, score the pairs with the reference policy, and train on them."""
        iteration, loss_config = run.progress.iteration, self.config.dpo
        selection = self.select(samples, iteration, is_cut_off_last=ranks_cut_off_last(self.config, run.progress))
        run.keep(samples, [chosen for chosen, _ in selection.pairs])
        pairs = [PreferencePair(samples[i].token_row(), samples[j].token_row()) for i, j in selection.pairs]
        batching = preference_batching(run.engine)
        reference_policy = self.reference(run)  # may take a new snapshot of the policy
        rows = add_reference(pairs, loss_config, reference_policy, batching, name=f"pairs/{iteration}")
        metrics = run.train(rows, preference_loss(loss_config), batching=batching, complete=_with_train_prefix)
        counts = {"num": len(pairs), "num_ties": selection.num_ties, "num_unscored": selection.num_unscored}
        return metrics | {f"pairs/{name}": count for name, count in counts.items()}

    def select(self, samples: Sequence[Sample], iteration: int, *, is_cut_off_last: bool = False) -> PairSelection:
        """Pair the best and the worst response to each prompt. The control strategy ``random`` pairs at random.

        Args:
            is_cut_off_last: treat a cut-off response as the worst response to its prompt.
        """
        # Responses whose rewards differ only by the KL penalty count as a tie, and form no pair.
        rewards: Rewards = without_kl_differences(np.array(rewards_of(samples)), samples, self.config.raft)
        groups: list[Any] = [sample.prompt_index for sample in samples]  # only samples of one group can form a pair
        if self.config.acting.environment:  # its reset() may give each sample a different prompt
            groups = [(sample.prompt_index, *sample.prompt.tokens) for sample in samples]
        if is_cut_off_last:
            rewards = with_cut_off_last(samples, groups, rewards)
        if self.config.raft.collection_strategy == "random":
            rewards = shuffled(rewards, groups, np.random.default_rng([self.config.run.seed, iteration]))
        elif self.config.discard.discard_unfinished is None:  # by default, cut-off reasoning never beats an answer
            rewards = rewards_for_pairs(samples, groups, rewards)
        return select_pairs(rewards, groups, [tuple(sample.response_tokens) for sample in samples])

    def reference(self, run: OnPolicyRun) -> AbstractContextManager[Any]:
        """Return a context that yields the reference policy: the initial model, the current policy or a snapshot."""
        update_interval = self.config.dpo.update_reference_every_n_iterations
        if update_interval == 0:  # never updated
            return run.reading("reference")
        if update_interval == 1 or not uses_reference(self.config.dpo):
            return run.reading("policy")
        # The reference is a snapshot of the policy, which is renewed every update_interval iterations.
        resumes_training = run.progress.steps_taken > 0  # then the checkpoint has the snapshot
        if run.phases.num_done % update_interval == 0 and not resumes_training:
            take_snapshot(run.engine)
        return at_snapshot(run.engine)


def _with_train_prefix(metrics: Sums) -> Sums:
    """Name the metrics of a step as in ``raft dpo``: ``rewards/chosen`` becomes ``train/rewards/chosen``.

    The trainer adds that prefix only to names without a slash, such as ``loss``.
    """
    return {f"train/{name}" if "/" in name else name: value for name, value in metrics.items()}
