"""The on-policy loop, the same for every algorithm: sample, score, measure, update, record.

Completed units of work (a response, a batch of scores, a measurement) are kept in the journal, so that a run can resume
within an iteration. All other files go through the directory's backlog, which may write them beside the next phase.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import copy as shallow_copy
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Protocol

from raft.core import distributed, signals
from raft.core.config import TrainingConfig
from raft.core.memory import peak_memory
from raft.core.progress import tqdm
from raft.core.versions import Since
from raft.data.batching import Batching
from raft.data.encoding import TokenRow
from raft.data.templates import ConversationTemplate
from raft.engine.checkpoint import load_latest, remove_unfinished, save_checkpoint
from raft.engine.engine import Engine
from raft.engine.export import export_later
from raft.engine.loop import train_steps
from raft.engine.nonfinite import NonfiniteHandler
from raft.engine.replay import Replay
from raft.engine.sums import LossFn, Sums
from raft.environments.agent import Agent
from raft.environments.episodes import acting
from raft.models.logprobs import SampledFrom, reference_policy
from raft.models.sharding import layer_by_layer
from raft.onpolicy.candidates import Candidates
from raft.onpolicy.config import OnPolicyConfig
from raft.onpolicy.metrics import episode_metrics, held_out_metrics, held_out_text, mean_reward, source_metrics
from raft.onpolicy.policy_metrics import PolicyMetrics
from raft.onpolicy.progress import ON_ITERATION, Progress
from raft.onpolicy.reporter import Reporter, read_metrics_of, report_iteration, with_group
from raft.onpolicy.rounds import next_prompts
from raft.onpolicy.scoring import apply_discard_rules, apply_judges, assign_rewards
from raft.onpolicy.skills import Benchmarks, accuracy, pass_at
from raft.rewards.rewards import Rewards, Scale
from raft.rewards.rules import DiscardConfig
from raft.rewards.trl_arguments import scoring_at
from raft.rollout.backend import Backend
from raft.rollout.model_sampler import LiveModel, ModelSampler, Running
from raft.rollout.prompts import Guide, Prompt, draw_prompts
from raft.rollout.samplers import Draw
from raft.rollout.samples import Sample
from raft.runs.journal import Journal, compute_once
from raft.runs.run_directory import RunDirectory

OnIteration = Callable[[int, dict[str, Any]], object]
"""Called on rank 0 with an iteration's number and metrics; the run stops if it returns true."""


class Algorithm(Protocol):
    """Updates the policy on an iteration's scored samples.

    Attributes:
        title: label of the progress bar.
        num_rows: maximum number of responses trained on per iteration.
        reads_reference: whether ``update`` needs log-probabilities of the reference policy.
        penalizes: whether ``update`` applies ``--kl_coefficient`` and ``--missing_eos_penalty``; else they lower the
            rewards.
    """

    @property
    def title(self) -> str: ...
    @property
    def num_rows(self) -> int: ...
    @property
    def reads_reference(self) -> bool: ...
    @property
    def penalizes(self) -> bool: ...

    def num_steps(self, training: TrainingConfig, *, num_iterations: int) -> int:
        """Optimizer steps of the whole run, for the learning-rate schedule; discarded samples can make it fewer."""

    def build_engines(self, policy: Engine) -> Mapping[str, Engine]:
        """Further engines to train, by name, such as a critic; they get the policy's batches."""

    def update(self, run: OnPolicyRun, samples: Sequence[Sample]) -> Mapping[str, Any]:
        """Update the policy and return the iteration's metrics.

        Read the models through ``run`` and before the first optimizer step, so that the iteration can be resumed.
        """


class Configured:
    """An algorithm with a ``config``: a run gives it the settings that loading has resolved."""

    def with_config(self: Any, config: Any) -> Any:
        """Return this algorithm with the run's final settings."""
        final = shallow_copy(self)
        vars(final)["config"] = config  # also in a frozen dataclass, and whatever a subclass takes in __init__
        return final


@dataclass
class OnPolicyRun:
    """The data and models of a run (see :func:`raft.onpolicy.setup.load_run`), and the verbs of its loop.

    Attributes:
        engines: the models in training by name, ``policy`` first; they are saved and restored together.
        source: the distribution that responses are sampled from.
        made_from: digests of data, weights and rewards, by flag.
        scales: of the scores in the iteration's first round, by which the others are normalised too.
        metrics: of the iteration, and of its held-out evaluation.
        recorded, saved_steps: the last iteration with metrics, and the optimizer steps in the last checkpoint.
    """

    config: OnPolicyConfig
    directory: RunDirectory
    algorithm: Algorithm
    reporter: Reporter
    progress: Progress
    journal: Journal
    tokenizer: Any
    prompts: Sequence[Prompt]
    held_out: Sequence[Prompt]
    engines: Mapping[str, Engine]
    batching: Batching
    replay: Replay | None
    rewards: Rewards
    judges: Rewards
    measures: PolicyMetrics
    backend: Backend
    source: SampledFrom
    made_from: Mapping[str, str]
    scales: Mapping[str, Scale] = field(default_factory=dict)
    on_iteration: OnIteration | None = None
    metrics: dict[str, Any] = field(default_factory=dict)
    recorded: int = 0
    saved_steps: int = 0
    guide: Guide = field(default_factory=Guide)
    candidates: Sequence[Candidates] = ()
    max_prompt_length: int | None = None
    agent: Agent | None = None
    benchmarks: Benchmarks | None = None
    saved_at: float = field(default_factory=time.monotonic)

    def run(self) -> None:
        """Algorithm 1 of arXiv 2304.06767, with any update."""
        progress = self.progress
        with self.writing(), self.saved_when_stopped():
            if self.directory.resumes:
                self.resume()
            if progress.at_the_start:
                self.evaluate()
            for progress.iteration in self.iterations():
                samples: list[Sample] = []
                while prompts := self.take_prompts(samples):  # once, unless sampling is dynamic or adaptive
                    responses = self.sample(prompts, first_id=len(samples))
                    self.score(responses)
                    samples += responses
                own, samples = samples, [*samples, *self.take_candidates(samples)]
                self.write("samples.jsonl", samples)
                self.metrics = measured = self.measure(own)
                updated = self.algorithm.update(self, samples)
                self.record(samples, {**measured, **updated})
                if self.evaluates_now():
                    self.evaluate()
                self.ask_to_stop()
                self.checkpoint()
                self.keep_best()
        self.finish()

    @property
    def engine(self) -> Engine:
        """The policy's engine."""
        return self.engines["policy"]

    @cached_property
    def template(self) -> ConversationTemplate:
        """The policy's template."""
        return ConversationTemplate(self.tokenizer, self.config.model.template)

    # ---------------------------------------------------------------- verbs of the loop

    def take_prompts(self, samples: Sequence[Sample] = ()) -> dict[int, Prompt]:
        """The prompts that need responses next, by their number in the iteration, from a seeded permutation."""
        numbers, seed, cursor = next_prompts(self.config, samples), self.config.run.seed, self.progress.cursor
        indices = draw_prompts(len(self.prompts), seed=seed, cursor=cursor, count=1 + max(numbers, default=-1))
        guide = Guide() if self.progress.has_switched else self.guide
        return {number: guide.applied(self.prompts[indices[number]], self.template) for number in numbers}

    def take_candidates(self, own: Sequence[Sample]) -> list[Sample]:
        """Get and score the responses of ``--candidates`` to the prompts of the policy's samples."""
        prompts, others = {sample.prompt_index: sample.prompt for sample in own}, list[Sample]()
        sampling, seed = self.config.sampling.for_training(), self.config.run.seed
        for source in () if self.progress.has_switched else self.candidates:
            draw = Draw(seed, iteration=self.progress.iteration, first_id=len(own) + len(others))
            with self.progress.timed("sampling"):
                others += source.sample([*prompts.values()], sampling, draw)
        for sample in others:
            sample.prompt_index = [*prompts][sample.prompt_index]
        if others:
            self.score(others)
        return others

    def sample(
        self,
        prompts: Mapping[int, Prompt],
        first_id: int = 0,
        *,
        held_out: bool = False,
        count: int = 1,
        temperature: float | None = None,
        acts: bool = True,
    ) -> list[Sample]:
        """Sample responses from the current policy; every held-out evaluation uses the same random numbers.

        Args:
            count, temperature: of held-out responses; None: ``--eval_temperature``.
            acts: whether tools and environments apply.
        """
        config, iteration = self.config, self.progress.iteration
        temperature = config.held_out.eval_temperature if temperature is None else temperature
        sampling = config.sampling.at(temperature) if held_out else config.sampling.for_training()
        num_samples, phase = (count, "evaluation") if held_out else (config.raft.samples_per_prompt, "sampling")
        running = Running(self.backend, config.sampling.rollout_batch_size, may_stream=Since.SLOTS.applies())
        model = LiveModel(running, lambda: self.engine.generating(by_layer=config.backend.reads_by_layer), 10**9)
        sampler = acting(ModelSampler(self.template, model), self.agent if acts else None, self.max_prompt_length)
        purpose, numbers = "held_out" if held_out else "sampling", [*prompts]
        draw = Draw(config.run.seed, purpose, 0 if held_out else iteration, first_id, attempt=str(iteration))
        with self.progress.timed(phase):
            samples = sampler.sample([*prompts.values()], num_samples, sampling, draw)
        return [replace(sample, prompt_index=numbers[sample.prompt_index]) for sample in samples]

    def score(self, samples: Sequence[Sample], *, held_out: bool = False) -> None:
        """Set the reward of each sample of a round; discard rules and penalties are for training samples."""
        phase, first_id = "held_out_scoring" if held_out else "scoring", samples[0].sample_id
        name = f"{self.progress.iteration}/{first_id}" if first_id else str(self.progress.iteration)
        scales = self.progress.scales if held_out else self.scales if first_id else None
        steps = {"global_step": self.engine.num_steps, "max_steps": self.engine.total_steps}
        position = scoring_at(**steps, epoch=self.progress.cursor / len(self.prompts))
        with self.progress.timed("evaluation" if held_out else "scoring"), position as logs:
            candidates = [sample.as_candidate() for sample in samples]
            options: dict[str, Any] = {"progress": phase, "scales": scales, "strict": not first_id}
            scored = self.rewards.score(candidates, name=f"{phase}/{name}", **options)
            unpenalized = held_out or self.algorithm.penalizes
            log_ratios = None if unpenalized else self.measures.log_ratios(self.engine, samples, name)
            if held_out or self.config.held_out.judge_samples:
                judges, strict = f"{phase}/{name}/judges", self.progress.at_the_start
                apply_judges(self.judges, samples, candidates, judges, strict=strict)
        for sample, candidate in zip(samples, candidates, strict=True):
            sample.logs = logs.get(id(candidate), {})
        if exclusions := scored.exclusions():
            self.say(exclusions)
        assign_rewards(samples, scored, log_ratios, None if unpenalized else self.config.raft)
        if held_out:
            self.progress.scales = dict(scored.scales)  # all evaluations are normalised by the first one
            return
        self.scales = scored.scales
        rules = DiscardConfig() if self.progress.has_switched else self.config.discard
        apply_discard_rules(samples, candidates, scored, self.config, f"discard/{name}", rules)

    def measure(self, samples: Sequence[Sample]) -> dict[str, float]:
        """Entropy of the policy that generated the samples, and its KL to the reference policy."""
        if not self.config.measuring.kl_num_responses:
            return {}
        with self.progress.timed("measuring"), self.engine.generating(by_layer=True) as policy:
            name = f"measuring/{self.progress.iteration}"
            return compute_once(name, lambda: self.measures.of_iteration(policy, samples))

    def record(self, samples: Sequence[Sample], measured: Mapping[str, Any]) -> None:
        """Log the iteration's metrics, print a line, and draw the curves."""
        progress, backlog = self.progress, self.directory.backlog
        memory = distributed.all_reduce_max(peak_memory()) / 2**30
        known = {**measured, **progress.new_seconds(), "memory/peak_GiB": memory}
        progress.training_reward = mean_reward(samples)
        progress.cursor += 1 + max(sample.prompt_index for sample in samples)
        self.recorded, self.metrics = progress.iteration, {}
        if distributed.is_main():
            clock = Progress(progress.iteration) if backlog.defers else progress  # the run does not wait for it then
            backlog.add(
                report_iteration, self.reporter, self.directory, self.config, clock, samples, known, self.metrics
            )

    def evaluate(self) -> None:
        """Measure the held-out reward, and decide whether the policy is the best so far and whether to stop."""
        iteration = self.progress.iteration
        with self.engine.as_exported():  # so that the figures are those of best/ and final/
            samples = self.sample(dict(enumerate(self.held_out)), held_out=True)
            self.score(samples, held_out=True)
            metrics = held_out_metrics(samples) | source_metrics(samples, "held_out_")
            metrics |= episode_metrics(samples, "held_out/") | self.measure_skills()
            metrics["held_out/weights_changed_share"] = self.engine.changed_fraction()
            with self.progress.timed("evaluation"), self.engine.generating(by_layer=True) as policy:
                metrics |= self.measures.of_evaluation(policy, samples, name=str(iteration))
        decision = self.progress.evaluated(metrics, samples, self.config.stopping)
        seconds = self.progress.new_seconds("evaluation")
        self.metrics |= metrics
        self.directory.log({"iteration": iteration, **metrics, **decision.metrics, **seconds})
        self.directory.write_jsonl(f"held_out/{iteration:04d}.jsonl", (sample.as_json() for sample in samples))
        for line in (held_out_text(metrics, samples), *decision.lines()):
            self.say(f"iteration {iteration}: {line}")
        if self.exports_now():
            self.export(f"exports/{iteration:06d}")

    def measure_skills(self) -> dict[str, float]:
        """Measure pass@k and benchmarks, without any influence on the run."""
        config, first_id, metrics = self.config, len(self.held_out), dict[str, float]()
        if (n := config.held_out.eval_samples_per_prompt) > 1:
            prompts, least = dict(enumerate(self.held_out)), config.discard.discard_below
            samples = self.sample(prompts, first_id, held_out=True, count=n, temperature=config.sampling.temperature)
            self.score(samples, held_out=True)
            usual = float(any(spec.kind != "rule" for spec in config.reward.specs()))
            metrics |= pass_at(samples, n, usual if least is None else least)
        for i, (name, questions) in enumerate(self.benchmarks.questions.items() if self.benchmarks else (), 1):
            answers = self.sample(dict(enumerate(questions)), first_id + i, held_out=True, temperature=0, acts=False)
            metrics[f"skills/{name}"] = accuracy(answers)
        if self.benchmarks and self.benchmarks.tasks:
            with self.progress.timed("evaluation"), self.engine.generating() as policy:
                metrics |= self.benchmarks.of_tasks(policy)
        return metrics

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

    def checkpoint(self, within: bool = False) -> None:
        """Save the state for ``--resume``: during an iteration's training (``within``), or after it.

        That is by iterations or minutes, after the last one, and with every policy that is exported to
        ``best/``, because a run resumed from before it could not restore the previous one.
        """
        progress, every = self.progress, self.config.raft.save_every_n_iterations
        is_due = progress.iteration % every == 0 if every else False
        if minutes := self.config.raft.save_every_minutes:
            is_due |= distributed.broadcast(time.monotonic() - self.saved_at >= 60 * minutes)
        is_due |= bool(every or minutes) and (self.is_last or progress.best_iteration == progress.iteration)
        if not (within or is_due):
            return
        self.save(progress.iteration - within, within=within)  # an unfinished iteration is repeated
        backlog = self.directory.backlog
        if within:
            return
        if not backlog.defers or (self.directory.resumes and not self.journal.was_cleared):
            backlog.wait()  # the journal of a resumed run may have files that the next iteration would append to
            self.journal.clear()
            return
        for path in self.journal.files() if distributed.is_main() else ():
            backlog.add(path.unlink)
        backlog.mark()
        distributed.barrier()

    def writing(self) -> AbstractContextManager[None]:
        """Write files in the background within this context, if the flag or a GPU asks for it."""
        wanted = self.config.raft.write_in_background
        defers = distributed.device().type != "cpu" if wanted is None else wanted
        return self.directory.backlog.in_background() if defers else nullcontext()

    @contextmanager
    def saved_when_stopped(self) -> Iterator[None]:
        """Save the steps since the last checkpoint if the process is asked to stop; training does so itself."""
        try:
            yield
        except signals.Stopped:
            if self.engine.num_steps > self.saved_steps:
                self.save(self.recorded)
            raise

    def save(self, number: int, *, within: bool = False) -> None:
        """Write the checkpoint of iteration ``number``, or one ``within`` the next."""
        state, keep = vars(self.progress) | {"iteration": number}, self.config.raft.save_total_limit
        with self.progress.timed("checkpoints"):
            self.directory.backlog.wait(until_mark=True)
            needs = self.journal.files() if within else ()
            save_checkpoint(self.engines, self.directory, number, state, keep=keep, within=within, needs=needs)
        self.saved_steps, self.saved_at = self.engine.num_steps, time.monotonic()

    def keep_best(self) -> None:
        """Export the best policy so far to ``best/``; on resume too, if the run died after its checkpoint."""
        if 0 < self.progress.iteration == self.progress.best_iteration:
            self.export("best")

    def resume(self) -> None:
        """Continue from the last checkpoint; later work is repeated, unless it is in the journal."""
        self.progress.restore(
            load_latest(self.engines, self.directory, keep=self.config.raft.save_total_limit), self.config.stopping
        )
        self.journal.complete = self.progress.steps_taken > 0
        if distributed.is_main():
            self.directory.forget_after(self.progress.iteration)
        done, steps = self.progress.iteration, self.progress.steps_taken
        self.recorded, self.saved_steps = done, self.engine.num_steps
        self.say(f"resumed after iteration {done} (+{steps} optimizer steps of the next)")
        if not steps:
            self.keep_best()
        if steps or self.progress.at_the_start:
            return
        self.metrics = read_metrics_of(self.directory, done)
        if self.evaluates_now():
            self.evaluate_once()
        if self.progress.asked < done:
            self.ask_to_stop()

    def evaluate_once(self) -> None:
        """Evaluate the current policy, unless that was done: the run may have been stopped before, or shortened."""
        if self.progress.evaluations[-1].iteration != self.progress.iteration:
            self.evaluate()
            self.checkpoint()
            self.keep_best()

    def finish(self) -> None:
        """Save ``final/`` and write the summary."""
        self.evaluate_once()
        self.export("final")
        if distributed.is_main():
            self.reporter.finish(vars(self.progress))
            remove_unfinished(self.directory)
        self.journal.clear()
        self.directory.close()
        distributed.barrier()

    # ---------------------------------------------------------------- for algorithms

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
        config, progress = self.config.training, self.progress
        if not rows:
            self.say(f"iteration {progress.iteration}: no sample is left to train on; skipping training")
            return {"train/loss": None}
        self.journal.complete = False
        first_epoch = (progress.iteration - 1) * config.num_train_epochs
        steps = train_steps(
            self.engine,
            rows,
            loss_fn,
            batching or self.batching,
            epochs=range(first_epoch, first_epoch + config.num_train_epochs),
            seed=self.config.run.seed,
            save=lambda: self.checkpoint(within=True),
            replay=self.replay,
            nonfinite=NonfiniteHandler(self.directory, self.tokenizer),
            save_steps=self.config.raft.save_steps,
            skip_steps=progress.steps_taken,
            steps_per_epoch=steps_per_epoch,
            partners={name: (self.engines[name], its_loss) for name, its_loss in further.items()},
        )
        with progress.timed("training"):
            for reported in tqdm(steps, "training", unit="step", leave=False, disable=not distributed.is_main()):
                metrics = complete(dict(reported))
                if self.engine.num_steps % config.logging_steps == 0:
                    self.directory.log({"step": self.engine.num_steps} | with_group(metrics))
                progress.count_step(metrics)
        return with_group(progress.end_training())

    # ---------------------------------------------------------------- details

    def iterations(self) -> Iterator[int]:
        """Numbers of the remaining iterations, under a progress bar; an evaluation may end them."""
        done, total = self.progress.iteration, self.config.raft.num_raft_iteration
        hidden = not distributed.is_main()
        with tqdm(desc=self.algorithm.title, initial=done, total=total, unit="iteration", disable=hidden) as bar:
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

    def evaluates_now(self) -> bool:
        """Whether this is the last iteration, or one of every ``eval_every_n_iterations``."""
        every = self.config.held_out.eval_every_n_iterations
        return self.is_last or self.exports_now() or bool(every and self.progress.iteration % every == 0)

    def exports_now(self) -> bool:
        """Whether this is one of every ``export_every_n_iterations``."""
        every, iteration = self.config.raft.export_every_n_iterations, self.progress.iteration
        return bool(every and iteration) and iteration % every == 0

    def write(self, name: str, samples: Sequence[Sample]) -> None:
        """Write samples to the iteration's folder."""
        self.directory.write_samples(self.progress.iteration, name, (sample.as_json() for sample in samples))

    def export(self, name: str) -> None:
        """Save the policy for transformers, or its adapter for peft, in the run directory."""
        with self.progress.timed("saving"):
            base = self.config.model.model_name_or_path
            export_later(
                self.directory.backlog, self.engine, self.tokenizer, self.directory.path / name, base_model=base
            )

    def say(self, text: str) -> None:
        """Print a line on rank 0, above the progress bars."""
        if distributed.is_main():
            self.directory.backlog.add(tqdm.write, text)  # after the line of the iteration
