"""Collect the samples of an iteration: take prompts, sample responses to them, and score the responses.

With fixed sampling, an iteration does this once. The other strategies do it in several *rounds*, until there are enough
useful responses: see ``raft.algorithms.loop.rounds``. Prompts that are still unsolved may then get more rounds: see
``raft.algorithms.loop.second_try``.

*Candidates* are responses from samplers other than the policy, such as a teacher model (``--candidates``). They answer
the same prompts and get the same rewards, so an algorithm can train on them too.

A *phase* is the current algorithm with its settings. A ``Draw`` identifies a sampling call, and seeds its samples.
A *checker* is a reward that says whether a response is correct. A response is *cut off* if it reaches the length limit.

The *second try* first decodes *branches*: a wrong response's prefix, followed by an *exit*, which is a likely token
that the policy did not sample. Then it samples the remaining unsolved prompts with few-shot examples. A *retry* is the
wider term: a second try, or a later round's response to a prompt whose earlier responses have failed.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field, replace

import torch

from raft.algorithms.loop.algorithm import Phase
from raft.algorithms.loop.algorithm_config import UNTIL_CORRECT
from raft.algorithms.loop.branches import Branch, BranchSearch, SpecialTokens, discard_by_length, greedy_params
from raft.algorithms.loop.candidates import WrittenResponses
from raft.algorithms.loop.config import OnPolicyConfig
from raft.algorithms.loop.policy_metrics import PolicyMetrics
from raft.algorithms.loop.progress import Progress
from raft.algorithms.loop.reporter import log_detail, print_line
from raft.algorithms.loop.rounds import (
    drop_candidates_without_gain,
    max_samples,
    next_prompts,
    next_response_numbers,
    seed_ids,
)
from raft.algorithms.loop.scoring import (
    Scorer,
    apply_discard_rules,
    assign_rewards,
    avoids_cut_off,
    discard_cut_off,
    journal_name,
    resolve_cut_off_responses,
    skip_low_ties,
)
from raft.algorithms.loop.second_try import SecondTry
from raft.algorithms.loop.signal_checks import PROMPTS_IN_A_RUN, check_first_rewards, find_reward_exploits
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

_SKIPS_LOW_TIES_KEY = "skips_low_ties"  # the key in ``Progress.memory``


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
        """The score of a correct response, by the name of each declared checker. An inferred one may be revoked."""
        return self.scorer.rewards.without_inferred_checker().checkers

    def collect(self, phase: Phase) -> list[Sample]:
        """Return the policy's samples of this iteration, the candidates and the second tries, all with rewards."""
        stored_samples = self._samples_of_upgraded_run()
        if stored_samples is not None:
            return stored_samples
        config = phase.config
        draw = Draw(config.run.seed, "sampling", self.progress.iteration)
        first_prompts = [*self._next_prompts(phase, samples=[]).values()]
        with ExitStack() as stack, without_full_gc():
            # An endpoint starts on its candidates now, and works on them while the policy samples.
            for source in phase.candidates:
                stack.enter_context(source.prefetching(first_prompts, config.sampling.for_training(), draw))
            samples = self._collect_in_rounds(phase)
            tries = self._second_tries(phase, phase.second_try, samples) if phase.second_try else []
        if any(sample.correct is None for sample in tries):  # no checker has discarded the responses that remain
            skip_low_ties(config, self.scorer.rewards, samples + tries)
        if self.progress.iteration == 1:  # a correct branch may be the first response that exploits the reward
            correct_branches = [sample for sample in tries if sample.branched_at is not None and sample.solved]
            self._warn_of_exploits(phase, [sample for sample in samples if sample.source == POLICY] + correct_branches)
        return samples + tries

    def _samples_of_upgraded_run(self) -> list[Sample] | None:
        """Read this iteration's samples if a run of an earlier version has stored them: see ``raft.runs.upgrade``."""
        if self.scorer.directory is None:
            return None
        file = collected_file(self.scorer.directory.path, self.progress.iteration)
        if not file.is_file():
            return None
        return [replace(sample, prompt=sample.prompt.encoded(self.sampler.template)) for sample in read_samples(file)]

    def _collect_in_rounds(self, phase: Phase) -> list[Sample]:
        """Sample and score the rounds of ``--sampling_strategy``. Return the policy's samples and the candidates."""
        config, strategy = phase.config, phase.config.rounds.sampling_strategy
        # A judge that ranks the responses to a prompt against each other must see the candidates in the same call.
        scores_together = bool(phase.candidates) and self.scorer.rewards.compares
        samples: list[Sample] = []
        candidates: list[Sample] = []

        # Sample and score rounds until no prompt needs more responses.
        with self._sampler_kept_ready(config) if strategy == UNTIL_CORRECT else nullcontext():
            while prompts := self._next_prompts(phase, samples):
                responses = self.sample(phase, prompts, samples)
                if scores_together:
                    candidates = self._sample_candidates(phase, responses)
                self.score(phase, [*responses, *candidates])
                _reject_wrong_written(phase, candidates)
                if strategy == "dynamic":  # the next round replaces only the prompts that have no response left
                    self._resolve_cut_off(config, responses)
                samples += responses
        if strategy == UNTIL_CORRECT:  # order and number the samples as fixed sampling would
            samples.sort(key=lambda sample: sample.prompt_index)
            for sample_id, sample in enumerate(samples):
                sample.sample_id = sample_id
        if self.progress.iteration == 1:
            check_first_rewards(config, samples)
        if not scores_together:
            candidates = self._scored_candidates(phase, samples)

        # Now that each prompt has all its responses, discard those that should not be selected.
        samples += candidates
        self._resolve_cut_off(config, samples)
        if self._discards_bad_responses:
            self.progress.memory[_SKIPS_LOW_TIES_KEY] = True
            skip_low_ties(config, self.scorer.rewards, samples)  # such as a prompt's responses that all score 0
        return samples

    def _second_tries(self, phase: Phase, second_try: SecondTry, samples: Sequence[Sample]) -> list[Sample]:
        """Sample and score branches for the unsolved prompts, and then responses with examples for the rest."""
        if second_try.is_skipped(samples):
            return []
        config, template = phase.config, self.sampler.template
        params = config.sampling.for_training()
        special = SpecialTokens.from_tokenizer(template.tokenizer, params.stop) if template else SpecialTokens()
        search = BranchSearch(samples, params, second_try.max_prompt_length, special)
        # If the run discards cut-off responses, a branch must finish if an earlier response to its prompt has finished.
        must_end = samples if avoids_cut_off(config, self.progress) else ()
        scoring_needs_device = self.measures.uses_kl_penalty or learned_sources_by_name(vars(config.reward), "reward")

        all_samples = [*samples]
        branches = search.next_round(all_samples)
        # Keep the sampler ready between the rounds, unless scoring needs the device for forward passes.
        with self._sampler_kept_ready(config) if branches and not scoring_needs_device else nullcontext():
            while branches:
                has_next_round = search.rounds_left > 0
                continuations = self._sample_branches(phase, second_try, branches, all_samples, has_next_round)
                self.score(phase, continuations)
                discard_by_length(continuations, params, must_end)
                all_samples += continuations
                self._resolve_cut_off(config, all_samples)
                branches = search.next_round(all_samples)
            all_samples += self._few_shot_tries(phase, second_try, all_samples)
        return all_samples[len(samples) :]  # only the second tries

    def _sample_branches(
        self,
        phase: Phase,
        second_try: SecondTry,
        branches: Sequence[Branch],
        earlier: Sequence[Sample],
        notes_exits: bool,
    ) -> list[Sample]:
        """Decode one continuation of each branch. With ``notes_exits``, record where a next round can branch off."""
        prompts = [branch.parent.prompt for branch in branches]
        beginnings = tuple(branch.beginning for branch in branches)
        batch_size = second_try.batch_size(prompts, max(map(len, beginnings)))
        draw = self._second_try_draw(phase.config, earlier, batch_size)
        draw = replace(draw, beginnings=beginnings, notes_exits=notes_exits)
        params = greedy_params(phase.config.sampling.for_training(), branches)
        with self.progress.timed("sampling"):
            continuations = self.sampler.sample(prompts, 1, params, draw)
        for branch, sample in zip(branches, continuations, strict=True):
            branch.mark(sample)
        return _renumbered(continuations, [branch.parent.prompt_index for branch in branches])

    def _second_try_draw(self, config: OnPolicyConfig, earlier: Sequence[Sample], batch_size: int) -> Draw:
        """Return the ``Draw`` of a second try, whose sample IDs continue after those of the ``earlier`` samples."""
        first_id = 1 + max(sample.sample_id for sample in earlier)
        return Draw(config.run.seed, "second_try", self.progress.iteration, first_id, max_batch_size=batch_size)

    def _few_shot_tries(self, phase: Phase, second_try: SecondTry, samples: Sequence[Sample]) -> list[Sample]:
        """Sample and score k responses with examples, for the unsolved prompts that ``second_try`` chooses."""
        with self.progress.timed("sampling"):
            few_shot = second_try.few_shot_prompts(samples)
        if not few_shot:
            return []
        prompts = {number: entry.prompt for number, entry in few_shot.items()}
        draw = self._second_try_draw(phase.config, samples, second_try.batch_size(prompts.values()))
        tries = self._sample_policy(phase, prompts, phase.config.raft.k, draw, is_retry=True)
        for sample in tries:
            sample.example_ids = few_shot[sample.prompt_index].example_ids
        self.score(phase, tries)
        self._resolve_cut_off(phase.config, [*samples, *tries])
        return tries

    def _resolve_cut_off(self, config: OnPolicyConfig, samples: Sequence[Sample]) -> None:
        """Decide which cut-off responses stay discarded, once their prompts get no more responses."""
        resolve_cut_off_responses(config, self.progress, samples, discards_far_worse=self._discards_bad_responses)

    @property
    def _discards_bad_responses(self) -> bool:
        """Whether to discard responses that tie at a low reward, or score far below a cut-off response.

        The exception is a run of an earlier version that resumes during an iteration's training. It has selected its
        samples without this rule, and must train on the same ones.
        """
        resumes_training = self.progress.steps_taken > 0
        if not resumes_training:
            return True
        return bool(self.progress.memory.get(_SKIPS_LOW_TIES_KEY))  # only a run that has used the rule has this key

    @contextmanager
    def _sampler_kept_ready(self, config: OnPolicyConfig) -> Iterator[None]:
        """Keep the policy's weights ready for sampling during the ``with`` block, so that no round prepares them."""
        with ExitStack() as stack:
            if not config.held_out.judge_samples:  # a judge may need the device, or the policy's base model
                max_length = config.sampling.prompt_max_length + config.sampling.output_max_length
                with self.progress.timed("sampling"):
                    stack.enter_context(self.sampler.running(max_length, max_samples(config)))
            yield

    def _warn_of_exploits(self, phase: Phase, samples: Sequence[Sample]) -> None:
        """Warn if decoys (responses that solve nothing) score as well as the best samples. Skipped for paid rewards."""
        scorer = self.scorer
        if any(reward.source.is_paid for reward in scorer.rewards.sources):
            return
        with self.progress.timed("scoring"), trainer_state_context(**scorer.position()):
            exploits = find_reward_exploits(
                phase.config,
                scorer.rewards,
                samples,
                self.sampler.template,
                num_prompts=PROMPTS_IN_A_RUN,
                has_penalties=not phase.algorithm.penalizes,
            )
        if exploits and scorer.directory:
            first, *others = exploits
            print_line(scorer.directory, f"warning: the reward accepts responses that solve nothing:\n  {first}")
            for exploit in others:
                log_detail(scorer.directory, f"  {exploit}")

    def _next_prompts(self, phase: Phase, samples: Sequence[Sample]) -> dict[int, Prompt]:
        """Return the prompts of the next round by their number in the iteration, or {} if no round follows.

        Args:
            samples: the scored samples of the earlier rounds.
        """
        numbers = next_prompts(phase.config, samples)
        return dict(zip(numbers, self._prompts_at(phase, numbers), strict=True))

    def sample(self, phase: Phase, prompts: Mapping[int, Prompt], earlier: Sequence[Sample]) -> list[Sample]:
        """Sample one round of responses from the current policy: usually k to each prompt.

        Args:
            prompts: by their number in the iteration.
            earlier: the scored samples of the earlier rounds.
        """
        config, strategy = phase.config, phase.config.rounds.sampling_strategy
        iteration = self.progress.iteration
        k = config.raft.samples_per_prompt
        notes_exits = phase.second_try is not None and phase.second_try.notes_exits
        first_id = len(earlier)
        draw = Draw(config.run.seed, "sampling", iteration, first_id, attempt=str(iteration), notes_exits=notes_exits)
        if strategy == UNTIL_CORRECT:
            response_numbers = next_response_numbers(config, earlier)
            k = len(response_numbers)
            # Seed each response as fixed sampling would, so that both strategies get the same responses.
            draw = replace(draw, numbers=seed_ids(config, [*prompts], response_numbers))
        # A later round samples the same prompts again, except with dynamic sampling, which takes new prompts.
        is_retry = bool(earlier) and strategy != "dynamic"
        return self._sample_policy(phase, prompts, k, draw, is_retry=is_retry)

    def _sample_policy(
        self, phase: Phase, prompts: Mapping[int, Prompt], k: int, draw: Draw, *, is_retry: bool
    ) -> list[Sample]:
        """Sample k responses to each prompt. ``is_retry`` says that earlier responses to these prompts have failed."""
        config = phase.config
        params = config.sampling.for_training()
        # Slow reward sources start on finished responses while the others are still being sampled. A judge that
        # compares the k responses to a prompt cannot start early if candidates will join them later.
        group_size = None if phase.candidates else k
        early_scoring = self.scorer.scoring_early(
            "scoring", journal_name(self.progress.iteration, draw.first_id), group_size
        )
        with self.progress.timed("sampling"), early_scoring as on_ended:
            if on_ended:
                draw = replace(draw, on_ended=lambda sample: on_ended(replace(sample, is_retry=is_retry)))
            samples = _renumbered(self.sampler.sample(list(prompts.values()), k, params, draw), list(prompts))
        # Stop the run if a tool is broken. Retries are not checked: even a working tool may fail on all their prompts.
        if not is_retry:
            check_calls(samples, draw)
        sampled_with = config.sampling.sampled_with(config.model.model_name_or_path)
        return [replace(sample, is_retry=is_retry, sampled_with=sampled_with) for sample in samples]

    def _scored_candidates(self, phase: Phase, policy_samples: Sequence[Sample]) -> list[Sample]:
        """Get the candidates for the prompts that the policy has answered, and score them."""
        if not phase.candidates:
            return []
        candidates = self._sample_candidates(phase, policy_samples)
        if candidates:
            self.score(phase, candidates)
            _reject_wrong_written(phase, candidates)
            drop_candidates_without_gain(candidates, policy_samples, phase.config.raft)
        return candidates

    def _sample_candidates(self, phase: Phase, policy_samples: Sequence[Sample]) -> list[Sample]:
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
            candidates += _renumbered(responses, numbers)
        return candidates

    @torch.enable_grad()  # a sampler that is kept ready disables gradients, which the user's checker may need
    def score(self, phase: Phase, samples: Sequence[Sample]) -> None:
        """Set the reward of each sample of a round: combine its scores, subtract penalties, and apply discard rules."""
        config = phase.config
        first_id = samples[0].sample_id
        name = journal_name(self.progress.iteration, first_id)
        scales = None if first_id == 0 else self.scales  # the first round measures them
        # Some algorithms, such as PPO, apply the penalties for KL and for a missing EOS in their update instead.
        penalties = None if phase.algorithm.penalizes else config.raft

        with self.progress.timed("scoring"):
            # The held-out judges only feed the metrics, which exclude second tries.
            with_judges = config.held_out.judge_samples and not samples[0].is_second_try
            scored = self.scorer.score(samples, "scoring", name, scales=scales, with_judges=with_judges)
            log_ratios = None
            if penalties is not None:
                log_ratios = self.measures.log_ratios(self.engine, samples, name)
        assign_rewards(samples, scored, log_ratios, penalties)
        self.scales = scored.scales
        apply_discard_rules(samples, [sample.as_candidate() for sample in samples], scored, config, f"discard/{name}")
        template = self.sampler.template
        discard_cut_off(config, self.progress, samples, template=template.template if template else "chat")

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


def _renumbered(samples: list[Sample], numbers: Sequence[int]) -> list[Sample]:
    """Change each ``prompt_index`` from the prompt's place in a sampler's call to its number in the iteration.

    For example, a round may sample for the prompts with ``numbers`` [4, 7]. The sampler calls them 0 and 1.
    """
    for sample in samples:
        sample.prompt_index = numbers[sample.prompt_index]
    return samples
