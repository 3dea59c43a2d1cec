"""The held-out evaluation of a run and of ``raft evaluate``.

It uses the same random numbers every time, and no discard rules or penalties.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from raft.core import distributed, json_file, token_usage
from raft.core.config import require
from raft.engine.engine import Engine
from raft.environments.failures import check_calls, common_failure
from raft.onpolicy.config import OnPolicyConfig
from raft.onpolicy.correctness import least_reward, pass_at
from raft.onpolicy.metrics import episode_metrics, held_out_metrics, held_out_text, source_metrics
from raft.onpolicy.policy_metrics import PolicyMetrics
from raft.onpolicy.progress import Progress
from raft.onpolicy.refusals import check_first_rewards
from raft.onpolicy.reporter import say
from raft.onpolicy.scoring import Scorer, assign_rewards
from raft.onpolicy.skills import Benchmarks
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw, Sampler
from raft.rollout.samples import Sample
from raft.runs.run_directory import RunDirectory


@dataclass(frozen=True)
class Evaluation:
    """One measurement of a sampler on held-out prompts and benchmarks.

    Attributes:
        progress: its ``iteration`` numbers the evaluation, and its ``scales`` are those of the first one.
        sampler: with its agent, if it has one.
        unaided: the sampler without the agent, which answers benchmarks.
        rivals: gets samples, and returns the responses that a comparing judge ranks them against.
        model: lends the model to the tasks of lm-eval; None if the sampler has none.
    """

    config: OnPolicyConfig
    progress: Progress
    prompts: Sequence[Prompt]
    sampler: Sampler
    unaided: Sampler
    scorer: Scorer
    benchmarks: Benchmarks
    rivals: Callable[[Sequence[Sample]], Sequence[Sample]]
    model: Callable[[], AbstractContextManager[Any]] | None

    @contextmanager
    def sampling(self) -> Iterator[Callable[[], list[Sample]]]:
        """Yield the function that samples a response to each prompt; scoring may start while it runs."""
        early = self.scorer.scoring_early("held_out_scoring", str(self.progress.iteration), None)
        with self.progress.timed("evaluation"), early as on_ended:
            params = self.config.sampling.at(self.config.held_out.eval_temperature)
            yield partial(self.sampler.sample, self.prompts, 1, params, replace(self.draw(), on_ended=on_ended))

    def responses(self, check: Callable[[Sequence[Sample]], None]) -> list[Sample]:
        """Sample and score one response to each prompt, with any sampler; ``check`` gets them before the scores."""
        with self.sampling() as sample:
            check(samples := _per_prompt(sample(), 1))
        self.score(samples, with_judges=True)
        return samples

    def metrics(self, samples: Sequence[Sample]) -> dict[str, Any]:
        """Compute the metrics of :meth:`responses`, and measure pass@k and benchmarks."""
        metrics = held_out_metrics(samples) | source_metrics(samples, "held_out_")
        return metrics | episode_metrics(samples, "held_out/") | self._pass_at() | self._benchmarks()

    def draw(self, first_id: int = 0) -> Draw:
        """Return the random numbers of held-out samples, which are those of every other evaluation."""
        return Draw(self.config.run.seed, "held_out", 0, first_id, attempt=str(self.progress.iteration))

    def score(self, samples: Sequence[Sample], *, with_judges: bool) -> None:
        """Set the rewards of held-out samples. All evaluations are normalised by the first one."""
        progress, first_id = self.progress, samples[0].sample_id
        name = f"{progress.iteration}/{first_id}" if first_id else str(progress.iteration)
        rivals = self.rivals(samples) if self.scorer.rewards.compares or self.scorer.judges.compares else ()
        with progress.timed("evaluation"):
            options: dict[str, Any] = {"scales": progress.scales, "with_judges": with_judges}
            scored = self.scorer.score(samples, "held_out_scoring", name, rivals=rivals, **options)
        assign_rewards(samples, scored, None, None)
        progress.scales = dict(scored.scales)

    def _pass_at(self) -> dict[str, float]:
        sampling, n, rewards = self.config.sampling, self.config.held_out.eval_samples_per_prompt, self.scorer.rewards
        if n == 1:
            return {}
        with self.progress.timed("evaluation"):
            params, draw = sampling.at(sampling.temperature), self.draw(len(self.prompts))
            samples = _per_prompt(self.sampler.sample(self.prompts, n, params, draw), n)
        if not samples:
            return {}
        self.score(samples, with_judges=False)
        return pass_at(samples, n, least_reward(self.config, rewards), has_checkers=bool(rewards.checkers))

    def _benchmarks(self) -> dict[str, float]:
        greedy, task, metrics = self.config.sampling.at(0), f"benchmark/{self.progress.iteration}", dict[str, float]()
        with self.progress.timed("evaluation"):
            for i, (name, questions) in enumerate(self.benchmarks.questions.items(), len(self.prompts) + 1):
                if answers := self.unaided.sample(questions, 1, greedy, self.draw(i)):
                    metrics[f"skills/{name}"] = self.benchmarks.accuracy(name, answers, task)
            if self.benchmarks.tasks and self.model:
                with self.model() as policy:
                    metrics |= self.benchmarks.of_tasks(policy)
        return metrics


def _per_prompt(samples: Sequence[Sample], count: int) -> list[Sample]:
    """Keep the first N samples of each prompt that has N: a column may have more, and an endpoint may lose some."""
    totals, seen, kept = Counter(sample.prompt_index for sample in samples), Counter[int](), []
    for sample in samples:
        seen[sample.prompt_index] += 1
        if seen[sample.prompt_index] <= count <= totals[sample.prompt_index]:
            kept.append(sample)
    return kept


@dataclass
class Evaluator:
    """Evaluates the policy of a run, and records the results.

    Attributes:
        sampler: the policy, with its agent if it has one.
        unaided: the policy alone, which answers benchmarks.
        export: saves the policy under a name in the run directory.
    """

    config: OnPolicyConfig
    directory: RunDirectory
    progress: Progress
    engine: Engine
    prompts: Sequence[Prompt]
    sampler: Sampler
    unaided: Sampler
    scorer: Scorer
    measures: PolicyMetrics
    benchmarks: Benchmarks
    export: Callable[[str], None]
    first_samples: Sequence[Sample] = ()

    @property
    def evaluation(self) -> Evaluation:
        """The evaluation of the current policy."""
        parts = (self.config, self.progress, self.prompts, self.sampler, self.unaided, self.scorer, self.benchmarks)
        return Evaluation(*parts, self._rivals, self.engine.generating)

    def evaluate(self) -> dict[str, Any]:
        """Record and return the metrics, and decide whether the policy is the best so far and whether to stop."""
        config, progress, iteration = self.config, self.progress, self.progress.iteration
        with self.engine.as_exported():  # so that the figures are those of best/ and final/
            with self.evaluation.sampling() as sample:
                self._check_calls(samples := sample())
            self.evaluation.score(samples, with_judges=True)
            if progress.at_the_start:
                check_first_rewards(config, samples)
            metrics = self.evaluation.metrics(samples)
            metrics["held_out/weights_changed_share"] = self.engine.changed_fraction()
            with progress.timed("evaluation"), self.engine.generating(by_layer=True) as policy:
                metrics |= self.measures.of_evaluation(policy, samples, name=str(iteration))
        metrics |= token_usage.new_metrics("held_out_")
        decision = progress.evaluated(metrics, samples, config.stopping, self.prompts)
        self.directory.log(
            {"iteration": iteration, **metrics, **decision.metrics, **progress.new_seconds("evaluation")}
        )
        self.directory.write_jsonl(f"held_out/{iteration:04d}.jsonl", (sample.as_json() for sample in samples))
        for line in (held_out_text(metrics, samples), *decision.lines()):
            say(self.directory, f"iteration {iteration}: {line}")
        if self.exports_now:
            self.export(f"exports/{iteration:06d}")
        return metrics

    def is_due(self, is_last: bool) -> bool:
        """Whether this is the last iteration, one that is exported, or one of every ``eval_every_n_iterations``."""
        every = self.config.held_out.eval_every_n_iterations
        return is_last or self.exports_now or bool(every and self.progress.iteration % every == 0)

    @property
    def exports_now(self) -> bool:
        """Whether this is one of every ``export_every_n_iterations``."""
        every, iteration = self.config.raft.export_every_n_iterations, self.progress.iteration
        return bool(every and iteration) and iteration % every == 0

    def _check_calls(self, samples: Sequence[Sample]) -> None:
        """Raise UserError before training if a tool fails, and not only the likeliest call of it."""
        if self.progress.at_the_start and common_failure(samples):
            draw = self.evaluation.draw()
            again = replace(draw, attempt="again")
            check_calls(self.sampler.sample(self.prompts, 1, self.config.sampling.for_training(), again), again, draw)

    def _rivals(self, samples: Sequence[Sample]) -> Sequence[Sample]:
        """Return the responses of the first evaluation, since ranks alone show no progress."""
        if self.progress.at_the_start and not samples[0].sample_id:
            self.first_samples = samples
        elif not self.first_samples:  # after a restart
            file = self.directory.path / "held_out" / "0000.jsonl"
            stored = distributed.broadcast(file.read_bytes() if distributed.is_main() and file.is_file() else b"")
            require(bool(stored), f"--resume: {file} is missing; compare=group needs the responses before training.")
            rows = (json_file.parse_object(line, str(file)) for line in stored.splitlines())
            self.first_samples = [Sample.from_json(row, str(file)) for row in rows]
        return self.first_samples
