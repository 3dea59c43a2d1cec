"""The samples of an iteration: prompts are drawn, the policy and other samplers answer, and rewards score them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace

from raft.engine.engine import Engine
from raft.environments.failures import check_calls
from raft.onpolicy.phases import Phase
from raft.onpolicy.policy_metrics import PolicyMetrics
from raft.onpolicy.progress import Progress
from raft.onpolicy.refusals import check_first_rewards
from raft.onpolicy.rounds import drop_candidates_without_gain, next_prompts
from raft.onpolicy.scoring import Scorer, apply_discard_rules, assign_rewards
from raft.rewards.rewards import Scale
from raft.rollout.prompts import Prompt, draw_prompts
from raft.rollout.samplers.interface import Draw, Sampler
from raft.rollout.samples import Sample


@dataclass
class Collector:
    """Collects scored samples for training.

    Attributes:
        sampler: the policy, with its agent if it has one.
        scales: of the scores in the iteration's first round, by which the others are normalised too.
    """

    prompts: Sequence[Prompt]
    sampler: Sampler
    scorer: Scorer
    measures: PolicyMetrics
    engine: Engine
    progress: Progress
    scales: Mapping[str, Scale] = field(default_factory=dict)

    def collect(self, phase: Phase) -> list[Sample]:
        """Return the policy's samples of this iteration, followed by the candidates, all with their rewards."""
        draw, first = Draw(phase.config.run.seed, "sampling", self.progress.iteration), self.take_prompts(phase, [])
        with ExitStack() as stack:
            for source in phase.candidates:
                stack.enter_context(source.asking([*first.values()], phase.config.sampling.for_training(), draw))
            return self._collect(phase)

    def _collect(self, phase: Phase) -> list[Sample]:
        samples: list[Sample] = []
        together = bool(phase.candidates) and self.scorer.rewards.compares  # one ranking of all responses to a prompt
        while prompts := self.take_prompts(phase, samples):  # once, unless sampling is dynamic or adaptive
            responses = self.sample(phase, prompts, first_id=len(samples))
            others = self.ask_candidates(phase, responses) if together else []
            self.score(phase, [*responses, *others])
            samples += responses
        if self.progress.iteration == 1:
            check_first_rewards(phase.config, samples)
        return samples + (others if together else self.take_candidates(phase, samples))

    def take_prompts(self, phase: Phase, samples: Sequence[Sample]) -> dict[int, Prompt]:
        """Return the prompts that need responses next, by their number in the iteration, from a seeded permutation."""
        numbers = next_prompts(phase.config, samples)
        return dict(zip(numbers, self._prompts_at(phase, numbers), strict=True))

    def sample(self, phase: Phase, prompts: Mapping[int, Prompt], first_id: int) -> list[Sample]:
        """Sample k responses to each prompt from the current policy."""
        config, iteration = phase.config, self.progress.iteration
        draw = Draw(config.run.seed, "sampling", iteration, first_id, attempt=str(iteration))
        k, params = config.raft.samples_per_prompt, config.sampling.for_training()
        early = self.scorer.scoring_early("scoring", self._name(first_id), None if phase.candidates else k)
        with self.progress.timed("sampling"), early as on_ended:
            samples = self.sampler.sample([*prompts.values()], k, params, replace(draw, on_ended=on_ended))
            samples = renumbered(samples, [*prompts])
        check_calls(samples, draw)
        return samples

    def take_candidates(self, phase: Phase, own: Sequence[Sample]) -> list[Sample]:
        """Get and score the responses of other samplers to the prompts of the policy's samples."""
        others = self.ask_candidates(phase, own) if phase.candidates else []
        if others:
            self.score(phase, others)
            drop_candidates_without_gain(others, own, phase.config.raft)
        return others

    def ask_candidates(self, phase: Phase, own: Sequence[Sample]) -> list[Sample]:
        """Get these responses without scoring them."""
        numbers, config, others = sorted({sample.prompt_index for sample in own}), phase.config, list[Sample]()
        prompts = self._prompts_at(phase, numbers)
        for source in phase.candidates:
            draw = Draw(config.run.seed, "sampling", self.progress.iteration, first_id=len(own) + len(others))
            with self.progress.timed("sampling"):
                others += renumbered(source.sample(prompts, config.sampling.for_training(), draw), numbers)
        return others

    def score(self, phase: Phase, samples: Sequence[Sample]) -> None:
        """Set the reward of each sample of a round, with penalties and discard rules."""
        config, first_id = phase.config, samples[0].sample_id
        name, penalizes = self._name(first_id), not phase.algorithm.penalizes
        with self.progress.timed("scoring"):
            scales, with_judges = self.scales if first_id else None, config.held_out.judge_samples
            scored = self.scorer.score(samples, "scoring", name, scales=scales, with_judges=with_judges)
            log_ratios = self.measures.log_ratios(self.engine, samples, name) if penalizes else None
        assign_rewards(samples, scored, log_ratios, config.raft if penalizes else None)
        self.scales = scored.scales
        apply_discard_rules(samples, [sample.as_candidate() for sample in samples], scored, config, f"discard/{name}")

    def _name(self, first_id: int) -> str:
        return f"{self.progress.iteration}/{first_id}" if first_id else str(self.progress.iteration)

    def _prompts_at(self, phase: Phase, numbers: Sequence[int]) -> list[Prompt]:
        seed, cursor = phase.config.run.seed, self.progress.cursor
        indices = draw_prompts(len(self.prompts), seed=seed, cursor=cursor, count=1 + max(numbers, default=-1))
        return [phase.guide.applied(self.prompts[indices[number]], self.sampler.template) for number in numbers]


def renumbered(samples: list[Sample], numbers: Sequence[int]) -> list[Sample]:
    """Replace each sample's place among the prompts of a call by the number of that prompt in the iteration."""
    for sample in samples:
        sample.prompt_index = numbers[sample.prompt_index]
    return samples
