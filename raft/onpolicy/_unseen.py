"""Keep the prompts that a model has seen out of its evaluation, and record those that a run shows to it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from raft.data import _seen
from raft.data._seen import Digests
from raft.data.earlier import _holds_out_only_unseen
from raft.data.loading import load_rows
from raft.data.prompt_template import PromptTemplate
from raft.functional.statistics import MIN_PAIRS
from raft.models.pretrained import model_in
from raft.onpolicy._task import Task
from raft.onpolicy.config import AlignConfig, OnPolicyConfig
from raft.rollout.prompts import Prompt, draw_prompts


def seen_beside_prompts(config: OnPolicyConfig) -> Digests:
    """Digest what a run's model sees apart from its prompts: earlier training, replayed rows and worked examples."""
    parts = [_seen.seen_by(model_in(config.model.model_name_or_path))]
    if path := config.replay.replay_dataset_path:
        kinds = {"conversation", "text"}
        data = load_rows(path, kinds=kinds, reading=config.reading, flag="--replay_dataset_path", say=lambda _: None)
        parts.append(_seen.digests_of_rows(data.rows))
    if isinstance(config, AlignConfig):
        parts.append(seen_in_examples(config.guidance.sampling_examples))
    return _seen.union(*parts)


def seen_in_examples(path: str | None) -> Digests:
    """Digest the prompts of ``--sampling_examples``."""
    if not path:
        return _seen.NOTHING
    data = load_rows(path, kinds={"conversation"}, flag="--sampling_examples", say=lambda _: None)
    return _seen.digests_of_rows(data.rows)


def num_seen(prompts: Sequence[Prompt], task: Task, seen: Digests) -> int:
    """Count the prompts that are among the digests."""
    return sum(_were_seen(prompts, task, seen))


def only_unseen(prompts: Sequence[Prompt], task: Task, seen: Digests) -> list[Prompt]:
    """Remove the seen prompts from the held-out ones, unless the user has named these rows, or too few would remain."""
    if task.eval_dataset_path or not _holds_out_only_unseen(task.reading):
        return [*prompts]
    unseen = [prompt for prompt, is_seen in zip(prompts, _were_seen(prompts, task, seen), strict=True) if not is_seen]
    return unseen if len(unseen) >= MIN_PAIRS else [*prompts]


def _were_seen(prompts: Sequence[Prompt], task: Task, seen: Digests) -> list[bool]:
    return _seen.were_seen([prompt.messages for prompt in prompts], task.reading.template, seen)


@dataclass
class SeenInRun:
    """The prompts that the policy of a run has seen.

    Attributes:
        digests: those of :func:`seen_beside_prompts`, and of the first ``num_drawn`` prompts in the run's order.
        prompts: to train on.
        num_held_out: the held-out prompts that are among either.
    """

    digests: Digests
    prompts: Sequence[Prompt]
    template: PromptTemplate | None
    seed: int
    num_held_out: int
    num_drawn: int = 0

    @classmethod
    def of(
        cls, before: Digests, task: Task, prompts: Sequence[Prompt], held_out: Sequence[Prompt], seed: int
    ) -> SeenInRun:
        """Count the held-out prompts that the policy has seen, or may see in this run."""
        template = task.reading.template
        own = _seen.digests_of((prompt.messages for prompt in prompts), template)
        return cls(before, prompts, template, seed, num_seen(held_out, task, _seen.union(before, own)))

    def after(self, num_drawn: int) -> Digests:
        """Return the digests once the run has drawn this many prompts."""
        total = len(self.prompts)
        if (count := min(num_drawn, total) - self.num_drawn) > 0:
            drawn = draw_prompts(total, seed=self.seed, cursor=self.num_drawn, count=count)
            new = _seen.digests_of((self.prompts[i].messages for i in drawn), self.template)
            self.digests = _seen.union(self.digests, new)
            self.num_drawn += count
        return self.digests
