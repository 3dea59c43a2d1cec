"""Collect the samples of an iteration: take prompts, sample responses to them, and score the responses.

With fixed sampling, an iteration does this once. The other strategies do it in several *rounds*, until there are enough
useful responses: see ``raft.algorithms.loop.rounds``.

*Candidates* are responses from samplers other than the policy, such as a teacher model (``--candidates``). They answer
the same prompts and get the same rewards, so an algorithm can train on them too.

Prompts that are still unsolved may then get more rounds: see ``branches`` and ``second_try``.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cache

import torch

from raft.algorithms.loop.algorithm import Phase
from raft.algorithms.loop.algorithm_config import UNTIL_CORRECT
from raft.algorithms.loop.branches import NUM_ROUNDS, Search, SpecialTokens
from raft.algorithms.loop.candidates import WrittenResponses
from raft.algorithms.loop.config import OnPolicyConfig
from raft.algorithms.loop.policy_metrics import PolicyMetrics
from raft.algorithms.loop.progress import Progress
from raft.algorithms.loop.reporter import say
from raft.algorithms.loop.rounds import (
    drop_candidates_without_gain,
    max_samples,
    next_prompts,
    next_responses,
    random_numbers,
)
from raft.algorithms.loop.scoring import (
    Scorer,
    apply_discard_rules,
    assign_rewards,
    avoids_cut_off,
    discard_cut_off,
    resolve_cut_off_responses,
    skip_low_ties,
)
from raft.algorithms.loop.second_try import SecondTry
from raft.algorithms.loop.signal_checks import PROMPTS_IN_A_RUN, check_first_rewards, holes_of
from raft.core.environment import without_full_gc
from raft.engine.engine import Engine
from raft.rewards.functions.trl_and_verl import trainer_state_context
from raft.rewards.references import learned_sources_by_name
from raft.rewards.rewards import Scale
from raft.rollout.episodes.agent import check_calls
from raft.rollout.prompts import Prompt, draw_prompts
from raft.rollout.samplers.interface import Draw, Sampler
from raft.rollout.samples import POLICY, Sample, read_samples
from raft.runs.upgrade import collected_file

_SKIPS_LOW_TIES_KEY = "skips_low_ties"  # the key in the run's progress


@dataclass
class Collector:
    """The part of a run that samples and scores the responses to train on.

    Attributes:
        prompts: all training prompts.
        sampler: the policy. With tools or an environment, it is the agent that plays episodes with the policy.
        measures: computes the log-probability ratios for the KL penalty.
        engine: the policy's engine.
        scales: the mean and std of each reward source in the iteration's first round. Later rounds and candidates
            are normalised with them too, so that all rewards of an iteration are comparable.
    """

    prompts: Sequence[Prompt]
    sampler: Sampler
    scorer: Scorer
    measures: PolicyMetrics
    engine: Engine
    progress: Progress
    scales: Mapping[str, Scale] = field(default_factory=dict)

    @property
    def checkers(self) -> dict[str, float]:
        """The score of a correct response, by the name of each checker among the rewards."""
        return self.scorer.rewards.checkers

    def collect(self, phase: Phase) -> list[Sample]:
        """Return the policy's samples of this iteration, the candidates and the second tries, all with rewards."""
        directory = self.scorer.directory
        if directory and (file := collected_file(directory.path, self.progress.iteration)).is_file():
            return [
                replace(sample, prompt=sample.prompt.encoded(self.sampler.template)) for sample in read_samples(file)
            ]
        config = phase.config
        draw = Draw(config.run.seed, "sampling", self.progress.iteration)
        first_prompts = self.take_prompts(phase, [])
        with ExitStack() as stack, without_full_gc():
            # An endpoint starts on its candidates now, and works on them while the policy samples.
            for source in phase.candidates:
                stack.enter_context(source.asking(list(first_prompts.values()), config.sampling.for_training(), draw))
            samples = self._collect_in_rounds(phase)
            tries = self._second_tries(phase, samples)
        if self.progress.iteration == 1:  # a correct branch may be the first response that shows a hole
            correct_branches = [sample for sample in tries if sample.branched_at is not None and sample.correct]
            self.try_decoys(phase, [sample for sample in samples if sample.source == POLICY] + correct_branches)
        return samples + tries

    def _collect_in_rounds(self, phase: Phase) -> list[Sample]:
        # A judge that ranks the responses to a prompt against each other must see the candidates in the same call.
        scores_together = bool(phase.candidates) and self.scorer.rewards.compares
        config, samples, candidates = phase.config, list[Sample](), list[Sample]()
        stops_early = config.rounds.sampling_strategy == UNTIL_CORRECT
        with self._sampler_kept_ready(config) if stops_early else nullcontext():
            while prompts := self.take_prompts(phase, samples):
                response_numbers = next_responses(config, samples) if stops_early else None
                is_retry = bool(samples) and config.rounds.sampling_strategy != "dynamic"  # dynamic takes new prompts
                responses = self.sample(phase, prompts, len(samples), responses=response_numbers, is_retry=is_retry)
                if scores_together:
                    candidates = self.ask_candidates(phase, responses)
                self.score(phase, [*responses, *candidates])
                _reject_wrong_written(phase, candidates)
                if config.rounds.sampling_strategy == "dynamic":  # a prompt that keeps a response is not replaced
                    self.settle_cut_off(config, responses)
                samples += responses
        if stops_early:  # training sees the order of fixed sampling
            samples.sort(key=lambda sample: sample.prompt_index)
            for sample_id, sample in enumerate(samples):
                sample.sample_id = sample_id
        if self.progress.iteration == 1:
            check_first_rewards(phase.config, samples)
        if not scores_together:
            candidates = self.take_candidates(phase, samples)
        self.settle_cut_off(config, samples + candidates)
        if self._skips_bad_responses:
            self.progress.memory[_SKIPS_LOW_TIES_KEY] = True
            skip_low_ties(config, self.scorer.rewards, samples + candidates)
        return samples + candidates

    def _second_tries(self, phase: Phase, samples: Sequence[Sample]) -> list[Sample]:
        """Sample and score branches for the unsolved prompts, and then responses with examples for the rest."""
        if phase.second_try is None:
            return []
        scoring_needs_device = self.measures.uses_kl_penalty or learned_sources_by_name(
            vars(phase.config.reward), "reward"
        )
        with ExitStack() as stack:

            @cache
            def keep_sampler_ready() -> None:
                if not scoring_needs_device:
                    stack.enter_context(self._sampler_kept_ready(phase.config))

            branches = self._branches(phase, phase.second_try, samples, keep_sampler_ready)
            return branches + self._tries_with_examples(phase, phase.second_try, [*samples, *branches])

    def _branches(
        self, phase: Phase, second_try: SecondTry, samples: Sequence[Sample], before_sampling: Callable[[], None]
    ) -> list[Sample]:
        """Search the unsolved prompts: decode and score the likeliest branches of their wrong responses."""
        config, all_samples = phase.config, [*samples]
        params, template = config.sampling.for_training(), self.sampler.template
        special = SpecialTokens.of(template.tokenizer, params.stop) if template else SpecialTokens()
        search = Search(samples, params, second_try.room, special, expects_end=avoids_cut_off(config, self.progress))
        for rounds_left in reversed(range(NUM_ROUNDS)):
            if not (branches := search.next_round(all_samples)):
                break
            parents, beginnings = [branch.parent for branch in branches], tuple(branch.beginning for branch in branches)
            prompts, longest = [parent.prompt for parent in parents], max(map(len, beginnings))
            draw = self._second_try_draw(config, all_samples, second_try.batch_size(prompts, longest))
            draw = replace(draw, beginnings=beginnings, notes_exits=rounds_left > 0)
            before_sampling()
            with self.progress.timed("sampling"):
                continuations = self.sampler.sample(prompts, 1, search.params_for(branches), draw)
            for branch, sample in zip(branches, continuations, strict=True):
                branch.mark(sample)
            self.score(phase, renumbered(continuations, [parent.prompt_index for parent in parents]))
            search.discard_by_length(continuations)
            all_samples += continuations
            self.settle_cut_off(config, all_samples)
        return all_samples[len(samples) :]

    def _second_try_draw(self, config: OnPolicyConfig, earlier: Sequence[Sample], batch_size: int) -> Draw:
        first_id = 1 + max(sample.sample_id for sample in earlier)
        return Draw(config.run.seed, "second_try", self.progress.iteration, first_id, max_batch_size=batch_size)

    def _tries_with_examples(self, phase: Phase, second_try: SecondTry, samples: Sequence[Sample]) -> list[Sample]:
        """Sample and score k responses with worked examples, for the unsolved prompts that the phase chooses."""
        with self.progress.timed("sampling"):
            with_examples = second_try.prompts(samples)
        if not with_examples:
            return []
        prompts = {number: entry.prompt for number, entry in with_examples.items()}
        draw = self._second_try_draw(phase.config, samples, second_try.batch_size(prompts.values()))
        tries = self._sample_with(phase, prompts, phase.config.raft.k, draw, is_retry=True)
        for sample in tries:
            sample.example_ids = with_examples[sample.prompt_index].example_ids
        self.score(phase, tries)
        self.settle_cut_off(phase.config, [*samples, *tries])
        return tries

    def settle_cut_off(self, config: OnPolicyConfig, samples: Sequence[Sample]) -> None:
        """Decide which cut-off responses stay discarded, once their prompts get no more responses."""
        resolve_cut_off_responses(config, self.progress, samples, skips=self._skips_bad_responses)

    @property
    def _skips_bad_responses(self) -> bool:
        """Whether to discard responses that tie at a low reward, or score far below a cut-off response.

        This is true, unless the run has resumed inside an iteration whose samples were selected without this rule.
        """
        return not self.progress.steps_taken or bool(self.progress.memory.get(_SKIPS_LOW_TIES_KEY))

    @contextmanager
    def _sampler_kept_ready(self, config: OnPolicyConfig) -> Iterator[None]:
        """Prepare the policy's weights for sampling once for all rounds."""
        with ExitStack() as stack:
            if not config.held_out.judge_samples:  # a judge may need the device, or the policy's base model
                max_length = config.sampling.prompt_max_length + config.sampling.output_max_length
                with self.progress.timed("sampling"):
                    stack.enter_context(self.sampler.running(max_length, max_samples(config)))
            yield

    def try_decoys(self, phase: Phase, samples: Sequence[Sample]) -> None:
        """Warn if decoys (responses that solve nothing) score as well as the best samples. Skipped for paid rewards."""
        scorer = self.scorer
        if any(reward.source.is_paid for reward in scorer.rewards.sources):
            return
        with self.progress.timed("scoring"), trainer_state_context(**scorer.position()):
            holes = holes_of(
                phase.config,
                scorer.rewards,
                samples,
                self.sampler.template,
                num_prompts=PROMPTS_IN_A_RUN,
                has_penalties=not phase.algorithm.penalizes,
            )
        if holes and scorer.directory:
            lines = "".join(f"\n  {hole}" for hole in holes)
            say(scorer.directory, f"warning: the reward accepts responses that solve nothing:{lines}")

    def take_prompts(self, phase: Phase, samples: Sequence[Sample]) -> dict[int, Prompt]:
        """Return the prompts of the next round by their number in the iteration, or {} if no round follows.

        Args:
            samples: the scored samples of the earlier rounds.
        """
        numbers = next_prompts(phase.config, samples)
        return dict(zip(numbers, self._prompts_at(phase, numbers), strict=True))

    def sample(
        self,
        phase: Phase,
        prompts: Mapping[int, Prompt],
        first_id: int,
        *,
        responses: range | None = None,
        is_retry: bool = False,
    ) -> list[Sample]:
        """Sample k responses to each prompt from the current policy. Their IDs start at ``first_id``.

        Args:
            responses: sample only the responses with these numbers.
            is_retry: whether earlier responses to these prompts have failed.
        """
        config = phase.config
        iteration = self.progress.iteration
        k = config.raft.samples_per_prompt
        notes_exits = phase.second_try is not None and phase.second_try.notes_exits
        draw = Draw(config.run.seed, "sampling", iteration, first_id, attempt=str(iteration), notes_exits=notes_exits)
        if responses is not None:
            k, draw = len(responses), replace(draw, numbers=random_numbers(config, [*prompts], responses))
        return self._sample_with(phase, prompts, k, draw, is_retry=is_retry)

    def _sample_with(
        self, phase: Phase, prompts: Mapping[int, Prompt], k: int, draw: Draw, *, is_retry: bool
    ) -> list[Sample]:
        config = phase.config
        params = config.sampling.for_training()
        # Slow reward sources start on finished responses while the others are still being sampled. A judge that
        # compares the k responses to a prompt cannot start early if candidates will join them later.
        group_size = None if phase.candidates else k
        early_scoring = self.scorer.scoring_early("scoring", self._round_name(draw.first_id), group_size)
        with self.progress.timed("sampling"), early_scoring as on_ended:
            if on_ended:
                draw = replace(draw, on_ended=lambda sample: on_ended(replace(sample, is_retry=is_retry)))
            samples = renumbered(self.sampler.sample(list(prompts.values()), k, params, draw), list(prompts))
        if not is_retry:  # a retry may cover only prompts on which even a working tool fails
            check_calls(samples, draw)  # stops the run if a tool is broken
        sampled_with = config.sampling.sampled_with(config.model.model_name_or_path)
        return [replace(sample, is_retry=is_retry, sampled_with=sampled_with) for sample in samples]

    def take_candidates(self, phase: Phase, policy_samples: Sequence[Sample]) -> list[Sample]:
        """Get the candidates for the prompts that the policy has answered, and score them."""
        if not phase.candidates:
            return []
        candidates = self.ask_candidates(phase, policy_samples)
        if candidates:
            self.score(phase, candidates)
            _reject_wrong_written(phase, candidates)
            drop_candidates_without_gain(candidates, policy_samples, phase.config.raft)
        return candidates

    def ask_candidates(self, phase: Phase, policy_samples: Sequence[Sample]) -> list[Sample]:
        """Get the candidates for the prompts that the policy has answered, without scoring them."""
        config = phase.config
        numbers = sorted({sample.prompt_index for sample in policy_samples})
        prompts = self._prompts_at(phase, numbers)
        candidates: list[Sample] = []
        num_policy_samples = len(policy_samples)
        if config.rounds.sampling_strategy == UNTIL_CORRECT:  # give candidates the same seeds as with fixed sampling
            num_policy_samples = max_samples(config)
        for source in phase.candidates:
            first_id = num_policy_samples + len(candidates)
            draw = Draw(config.run.seed, "sampling", self.progress.iteration, first_id)
            with self.progress.timed("sampling"):
                responses = source.sample(prompts, config.sampling.for_training(), draw)
            if isinstance(source.sampler, WrittenResponses):
                for sample in responses:
                    sample.is_written = True
            candidates += renumbered(responses, numbers)
        return candidates

    @torch.enable_grad()  # a sampler that is kept ready disables gradients, which the user's checker may need
    def score(self, phase: Phase, samples: Sequence[Sample]) -> None:
        """Set the reward of each sample of a round: combine its scores, subtract penalties, and apply discard rules."""
        config = phase.config
        first_id = samples[0].sample_id
        name = self._round_name(first_id)
        scales = None if first_id == 0 else self.scales  # the first round measures them
        # Some algorithms, such as PPO, apply the penalties for KL and for a missing EOS in their update instead.
        penalties = None if phase.algorithm.penalizes else config.raft

        with self.progress.timed("scoring"):
            with_judges = config.held_out.judge_samples and not samples[0].is_second_try  # means exclude second tries
            scored = self.scorer.score(samples, "scoring", name, scales=scales, with_judges=with_judges)
            log_ratios = None
            if penalties is not None:
                log_ratios = self.measures.log_ratios(self.engine, samples, name)
        assign_rewards(samples, scored, log_ratios, penalties)
        self.scales = scored.scales
        apply_discard_rules(samples, [sample.as_candidate() for sample in samples], scored, config, f"discard/{name}")
        template = self.sampler.template
        discard_cut_off(config, self.progress, samples, template=template.template if template else "chat")

    def _round_name(self, first_id: int) -> str:
        """Name a round in the journal: ``3`` for the first of iteration 3, ``3/64`` if it starts with sample 64."""
        if first_id == 0:
            return str(self.progress.iteration)
        return f"{self.progress.iteration}/{first_id}"

    def _prompts_at(self, phase: Phase, numbers: Sequence[int]) -> list[Prompt]:
        """Look up prompts by their number in the iteration, and add the phase's system prompt or examples, if any.

        A run goes through the prompts in a seeded random order. Number 0 is the first one after those that earlier
        iterations have used.
        """
        count = 1 + max(numbers, default=-1)
        indices = draw_prompts(len(self.prompts), seed=phase.config.run.seed, cursor=self.progress.cursor, count=count)
        prompts = [self.prompts[indices[number]] for number in numbers]
        return [phase.guide.applied(prompt, self.sampler.template) for prompt in prompts]


def _reject_wrong_written(phase: Phase, candidates: Sequence[Sample]) -> None:
    """Discard the scored responses from the user's files that a checker calls wrong."""
    for source in phase.candidates:
        if isinstance(source.sampler, WrittenResponses):
            source.sampler.reject_wrong(sample for sample in candidates if sample.source == source.name)


def renumbered(samples: list[Sample], numbers: Sequence[int]) -> list[Sample]:
    """Change each ``prompt_index`` from the prompt's place in a sampler's call to its number in the iteration.

    For example, a round may sample for the prompts with ``numbers`` [4, 7]. The sampler calls them 0 and 1.
    """
    for sample in samples:
        sample.prompt_index = numbers[sample.prompt_index]
    return samples
