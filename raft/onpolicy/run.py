"""The on-policy loop, the same for every algorithm: collect, update, record."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any

from raft.core import distributed, token_usage
from raft.core.memory import peak_memory
from raft.core.progress import tqdm
from raft.data.chat.templates import ConversationTemplate
from raft.data.tokens.batching import Batching
from raft.data.tokens.encoding import TokenRow
from raft.engine.engine import Engine
from raft.engine.sums import LossFn, Sums
from raft.models.logprobs import SampledFrom, reference_policy
from raft.models.sharding import layer_by_layer
from raft.onpolicy.checkpoints import Checkpoints
from raft.onpolicy.collecting import Collector
from raft.onpolicy.config import OnPolicyConfig
from raft.onpolicy.correctness import idle_sources, lower_score_warnings
from raft.onpolicy.cut_off import cut_off_warning
from raft.onpolicy.evaluation import Evaluator
from raft.onpolicy.metrics import mean_reward
from raft.onpolicy.phases import Phases
from raft.onpolicy.policy_metrics import PolicyMetrics
from raft.onpolicy.progress import ON_ITERATION, OnIteration, Progress
from raft.onpolicy.released import Released, takes_loaded_parts
from raft.onpolicy.reporter import Reporter, read_metrics_of, report_iteration, say
from raft.onpolicy.training import Trainer
from raft.rollout.samples import POLICY, Sample
from raft.runs.journal import compute_once
from raft.runs.run_directory import RunDirectory


@takes_loaded_parts
@dataclass
class OnPolicyRun(Released):
    """A run, as :func:`raft.onpolicy.setup.load_run` returns it."""

    def run(self) -> None:
        """Algorithm 1 of arXiv 2304.06767, with any update."""
        with self.checkpoints.guarding():
            if self.directory.resumes:
                self.resume()
            if self.progress.at_the_start:
                self.evaluator.evaluate()
            for iteration in self.iterations():
                self.progress.iteration, phase = iteration, self.phases.current
                samples = self.collector.collect(phase)
                self.write("samples.jsonl", samples)
                self.metrics = self.measure(samples)
                self.record(samples, {**self.metrics, **phase.algorithm.update(self, samples)})
                self.end_iteration()
        self.finish()

    config: OnPolicyConfig
    directory: RunDirectory
    progress: Progress
    engines: Mapping[str, Engine]  # the models in training by name, "policy" first
    template: ConversationTemplate  # of the policy
    phases: Phases
    collector: Collector
    measures: PolicyMetrics
    trainer: Trainer
    evaluator: Evaluator
    checkpoints: Checkpoints
    reporter: Reporter
    made_from: Mapping[str, str]  # digests of data, weights and rewards, by flag
    on_iteration: OnIteration | None = None
    metrics: dict[str, Any] = field(default_factory=dict)  # of the iteration, and of its evaluation
    has_warned_of_cut_off: bool = field(default=False, init=False)

    # ---------------------------------------------------------------- for algorithms

    @property
    def engine(self) -> Engine:
        """The policy's engine."""
        return self.engines["policy"]

    @property
    def source(self) -> SampledFrom:
        """The distribution that the iteration's responses were sampled from."""
        return self.phases.current.source

    def keep(self, samples: Sequence[Sample], indices: Sequence[int]) -> list[Sample]:
        """Record and return the samples that the update makes more likely."""
        selected, kept = set(indices), [samples[i] for i in indices]
        for i, sample in enumerate(samples):
            sample.selected = i in selected
        self.write("samples.jsonl", samples)
        self.write("selected.jsonl", kept)
        return kept

    def logprobs(
        self, rows: Sequence[TokenRow], name: str, *, model: str = "policy", reader: SampledFrom | None = None
    ) -> list[list[float]]:
        """Log-probability of each row's targets at the sampling temperature.

        Args:
            name: unique in the iteration.
            model: name of an engine, or ``reference`` for the reference policy.
            reader: reads something else than log-probabilities, such as a critic's values.
        """
        with self.reading(model) as module:
            return self.measures.logprobs(module, rows, reader or self.source, f"{name}/{self.progress.iteration}")

    @contextmanager
    def reading(self, model: str = "policy") -> Iterator[Any]:
        """The module of an engine, or the ``reference`` policy, for reading before the iteration's first step."""
        of_reference = model == "reference"
        copy = self.measures.reference if of_reference else None
        with (
            self.progress.timed("scoring"),
            self.engines["policy" if of_reference else model].generating(by_layer=True) as module,
            layer_by_layer(copy),
            reference_policy(module, copy) if of_reference else nullcontext(module) as read,
        ):
            yield read

    def train(
        self,
        rows: Sequence[Any],
        loss_fn: LossFn,
        *,
        batching: Batching | None = None,
        steps_per_epoch: int | None = None,
        complete: Callable[[Sums], Sums] = lambda metrics: metrics,
        **further: LossFn,
    ) -> dict[str, float | None]:
        """Take the iteration's optimizer steps and return the means of their metrics.

        Args:
            loss_fn: loss of the policy.
            batching: of rows that are not token rows, such as preference pairs.
            steps_per_epoch: optimizer steps; None: by the batch size flags.
            complete: turns the sums that the losses report for a step into metrics.
            further: losses of other engines, such as ``critic=value_loss``; its metrics are ``critic/loss`` etc.
        """
        losses = {"policy": loss_fn, **further}
        return self.trainer.train(self.phases.current.config, rows, losses, batching, steps_per_epoch, complete)

    def say(self, text: str) -> None:
        """Print a line on rank 0, above the progress bars."""
        say(self.directory, text)

    # ---------------------------------------------------------------- steps of the loop

    def iterations(self) -> Iterator[int]:
        """Numbers of the remaining iterations, under a progress bar; an evaluation may end them."""
        done, total = self.progress.iteration, self.config.raft.num_raft_iteration
        hidden = not distributed.is_main()
        with tqdm(desc=self.phases.title, initial=done, total=total, unit="iteration", disable=hidden) as bar:
            for iteration in range(done + 1, total + 1):
                if (self.progress.stopped or self.engine.is_done) and not self.progress.steps_taken:
                    return  # but an iteration resumed during its training is completed
                yield iteration
                bar.update()

    @property
    def is_last(self) -> bool:
        """Whether no iteration follows the current one."""
        ends = self.progress.iteration == self.config.raft.num_raft_iteration
        return ends or self.engine.is_done or self.progress.stopped is not None

    def write(self, name: str, samples: Sequence[Sample]) -> None:
        """Write samples to the iteration's folder."""
        self.directory.write_samples(self.progress.iteration, name, (sample.as_json() for sample in samples))

    def measure(self, samples: Sequence[Sample]) -> dict[str, float]:
        """Entropy of the policy that generated the samples, and its KL to the reference policy."""
        if not self.config.measuring.kl_num_responses:
            return {}
        own, name = [sample for sample in samples if sample.source == POLICY], f"measuring/{self.progress.iteration}"
        with self.progress.timed("measuring"), self.engine.generating(by_layer=True) as policy:
            return compute_once(name, lambda: self.measures.of_iteration(policy, own))

    def record(self, samples: Sequence[Sample], measured: Mapping[str, Any]) -> None:
        """End the iteration: choose the next phase, log the metrics, print a line, and draw the curves."""
        progress, backlog, config = self.progress, self.directory.backlog, self.phases.current.config
        of_switch, announcement = self.phases.advance(samples, measured)
        memory = distributed.all_reduce_max(peak_memory()) / 2**30
        known = {
            **measured,
            **of_switch,
            **token_usage.new_metrics(),
            **progress.new_seconds(),
            "memory/peak_GiB": memory,
        }
        progress.training_reward = mean_reward(samples)
        progress.cursor += 1 + max(sample.prompt_index for sample in samples)
        self.checkpoints.recorded, self.metrics = progress.iteration, {}
        if distributed.is_main():
            clock = Progress(progress.iteration) if backlog.defers else progress  # the run does not wait for it then
            backlog.add(
                report_iteration, self.reporter, self.directory, self.config, clock, samples, known, self.metrics
            )
        if progress.iteration == 1:
            for warning in lower_score_warnings(self.phases.all[0].config, self.collector.scorer.rewards, samples):
                self.say(warning)
            for name, score in idle_sources(self.collector.scorer.rewards, samples).items():
                self.say(f"warning: {name} gave every response {score:g}, so it has no part in the ranking: check it")
        is_raw = self.template.template == "raw"
        if not self.has_warned_of_cut_off and (cut_off := cut_off_warning(config, samples, is_raw=is_raw)):
            self.has_warned_of_cut_off = True
            self.say(cut_off)
        if announcement:
            self.say(announcement)

    def end_iteration(self) -> None:
        """Evaluate and save. In the last iteration, the disk works beside the evaluation and the plots."""
        overlaps = self.is_last and self.directory.backlog.defers
        if overlaps:
            self.checkpoints.export("final")
        if self.evaluator.is_due(self.is_last):
            self.metrics |= self.evaluator.evaluate()
        self.ask_to_stop()
        if overlaps:
            with self.progress.timed("saving"):
                self.directory.backlog.wait()  # the plots read the metrics
        self.checkpoints.after_iteration(self.is_last)
        if overlaps and distributed.is_main():
            with self.progress.timed("plots"):
                self.reporter.draw()

    def ask_to_stop(self) -> None:
        """Call ``on_iteration`` and stop the run if it returns true."""
        if self.on_iteration is None:
            return
        iteration = self.progress.iteration
        self.directory.backlog.wait()
        stops = distributed.is_main() and bool(self.on_iteration(iteration, dict(self.metrics)))
        self.progress.asked = iteration
        if distributed.broadcast(stops):
            self.progress.stopped = {"rule": ON_ITERATION, "reason": "on_iteration returned true"}

    def resume(self) -> None:
        """Restore the last checkpoint, and complete its iteration if the run stopped after the training."""
        self.checkpoints.resume()
        if self.progress.steps_taken or self.progress.at_the_start:
            return
        self.metrics = read_metrics_of(self.directory, self.progress.iteration)
        if self.evaluator.is_due(self.is_last):
            self.evaluate_once()
        if self.progress.asked < self.progress.iteration:
            self.ask_to_stop()

    def evaluate_once(self) -> None:
        """Evaluate the current policy, unless that was done: the run may have been stopped before, or shortened."""
        if self.progress.evaluations[-1].iteration != self.progress.iteration:
            self.metrics |= self.evaluator.evaluate()
            self.checkpoints.after_iteration(self.is_last)

    def finish(self) -> None:
        """Save ``final/`` and write the summary."""
        self.evaluate_once()
        self.checkpoints.export("final")
        if distributed.is_main():
            self.reporter.finish(vars(self.progress))
        self.checkpoints.close()
