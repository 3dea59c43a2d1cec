"""Run benchmarks during a run, to measure abilities that the reward ignores."""

import math
import random
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch

from raft.algorithms.loop.config import OnPolicyConfig
from raft.algorithms.loop.unseen_prompts import only_unseen
from raft.core import distributed
from raft.core.config import require
from raft.core.errors import UserError, reason_of
from raft.core.requirements import install_libraries
from raft.core.resources import located
from raft.core.settings import is_given
from raft.core.terminal import note, warn_once
from raft.data.cells import Readers, Role
from raft.data.chat.templates import ConversationTemplate
from raft.data.loading import load_rows
from raft.data.rows import Row
from raft.data.seen_prompts import NO_DIGESTS, Digests
from raft.rewards.answers.rules import FinalAnswer
from raft.rewards.batches import RuleSource
from raft.rewards.builtin_rules import Rule, declared, load_rule
from raft.rewards.rewards import NamedSource, Rewards
from raft.rewards.source import Candidate
from raft.rollout.prompts import Prompt, encode_prompts, prompt_of
from raft.rollout.samples import Sample
from raft.runs.provenance import digest_of_file

FLAG = "--benchmark"


def checker_for(name: str, questions: Sequence[Row], config: OnPolicyConfig) -> NamedSource:
    """Choose a benchmark's checker: a reward rule that can check most questions, else ``FinalAnswer``."""
    rule = _rule_of_reward(questions, config)
    if rule is None:
        for row in questions:
            require("answer" in row.extra, f'{FLAG}: {row.source} has no column "answer".')
        rule = FinalAnswer()
    source = RuleSource(rule)
    checker = NamedSource(name, source, flag=f"{FLAG} {name}", correct_score=source.declared.correct_score or 0.0)
    Rewards([checker]).check_prompts(questions)
    return checker


def _rule_of_reward(questions: Sequence[Row], config: OnPolicyConfig) -> Rule | None:
    """Find the first rule of the reward that can check more than half of the questions."""
    prompts = [Candidate.from_prompt(row) for row in questions]
    for spec in config.reward.specs():
        if spec.kind == "rule":
            rule = load_rule(spec.target, spec.options, spec.flag)
            if 2 * sum(map(declared(rule).can_check, prompts)) > len(prompts):
                return rule
    return None


def is_task(text: str) -> bool:
    """Whether a value of ``--benchmark`` is a task of lm-eval, and not a file of questions."""
    return text.endswith(".yaml") or bool(re.fullmatch(r"[\w-]+", text) and not Path(text).exists())


def name_of(text: str) -> str:
    """Name a benchmark after its file, without the folder and the suffixes."""
    return Path(text.removeprefix("raft:")).name.partition(".")[0]


def _new_questions(rows: Sequence[Row], text: str, seen: Digests) -> list[Row]:
    """Remove the questions that the model is trained on, and report how many there are."""
    unseen = only_unseen(rows, None, seen)
    if num_seen := len(rows) - len(unseen):
        note(f"{FLAG} {text}: not evaluating {num_seen} questions, because the model is trained on them")
    return unseen


class Benchmarks:
    """The benchmarks of a run: ``questions`` holds the prompts of each file by name, and ``tasks`` the lm-eval tasks.

    Without a template, questions are not tokenised. Questions whose digests are in ``seen`` are skipped, because the
    model is trained on them. With ``needs_new``, a file that has no unseen question is refused.
    """

    def __init__(
        self,
        config: OnPolicyConfig,
        template: ConversationTemplate | None,
        seen: Digests = NO_DIGESTS,
        *,
        needs_new: bool = True,
    ) -> None:
        self.limit, self.tokenizer = config.held_out.benchmark_rows, template.tokenizer if template else None
        self.questions: dict[str, list[Prompt]] = {}
        self.tasks: list[str] = []
        self._checkers: dict[str, NamedSource] = {}
        self._manager: Any = None
        for text in config.held_out.benchmark:
            if is_task(text):
                if not find_spec("lm_eval"):
                    raise UserError(f"{FLAG}: {text} is a task of lm-eval. Run `{install_libraries('lm-eval')}`.")
                self.tasks.append(text)
                continue
            rows = load_rows(
                located(text, FLAG),
                kinds={"prompt"},
                flag=FLAG,
                max_rows=self.limit,
                splits=("test", "validation", "train"),
                readers=Readers(roles={"answer": Role.ANSWER}),
            ).rows
            if not (rows := _new_questions(rows, text, seen)):
                require(not needs_new, f"{FLAG} {text}: the model is trained on all its questions, expected new ones.")
                continue
            sampling, name = config.sampling, name_of(text)
            require(name not in self.questions, f"{FLAG}: got two files named {name}, expected different names.")
            self._checkers[name] = checker_for(name, rows, config)
            if template is None:
                self.questions[name] = [prompt_of(row.with_system(sampling.system)) for row in rows]
                continue
            limit, is_default = sampling.prompt_max_length, not is_given(config, "prompt_max_length")
            self.questions[name], _ = encode_prompts(
                rows, template, max_length=limit, flag=FLAG, system=sampling.system, is_default=is_default
            )
            if num_dropped := len(rows) - len(self.questions[name]):
                dropped = f"{num_dropped} questions are dropped (longer than {limit} tokens)"
                warn_once(f"{FLAG} {text}: {dropped}. To keep them, raise --prompt_max_length")

    def contents(self) -> list[Any]:
        """Return the questions, and the files that define tasks, so that a resumed run notices a change."""
        questions = [
            [prompt.messages, prompt.extra.get("answer", prompt.extra)]
            for prompts in self.questions.values()
            for prompt in prompts
        ]
        return [*questions, *(digest_of_file(Path(task)) for task in self.tasks if Path(task).is_file())]

    def accuracy(self, name: str, answers: Sequence[Sample], task: str) -> float:
        """Return the accuracy of the answers to a file's questions, on all ranks. ``task`` is a unique journal name."""
        candidates = [sample.as_candidate() for sample in answers]
        scored = Rewards([self._checkers[name]]).score(candidates, name=task, progress=None, strict=False)
        if exclusions := scored.exclusions():
            warn_once(f"{FLAG}: {exclusions}")
        return fmean(scored.correct.values()) if scored.correct else math.nan

    def of_tasks(self, policy: Any) -> dict[str, float]:
        """Run the tasks of lm-eval on rank 0, and return their metrics on all ranks."""
        metrics_or_error: dict[str, float] | str = {}
        if distributed.is_main():
            try:
                metrics_or_error = self._evaluate(policy)
            except Exception as error:  # unknown task, missing data, ...: they share no base class
                metrics_or_error = f"{FLAG} {' '.join(self.tasks)}: lm-eval failed: {reason_of(error)}"
        if isinstance(metrics_or_error := distributed.broadcast(metrics_or_error), str):
            raise UserError(metrics_or_error)
        return metrics_or_error

    def _evaluate(self, policy: Any) -> dict[str, float]:
        from lm_eval import simple_evaluate
        from lm_eval.models.huggingface import HFLM
        from lm_eval.tasks import TaskManager

        self._manager = self._manager or TaskManager(include_defaults=not all(t.endswith(".yaml") for t in self.tasks))
        with own_random_numbers():
            results = simple_evaluate(
                HFLM(pretrained=policy, tokenizer=self.tokenizer, batch_size=8, backend="causal"), tasks=[*self.tasks],
                task_manager=self._manager, limit=self.limit, bootstrap_iters=0, log_samples=False,
            )["results"]  # fmt: skip
        return {
            f"skills/{task}_{key.removesuffix(',none').replace(',', '_')}": float(value)
            for task, metrics in results.items()
            for key, value in metrics.items()
            if "," in key and "stderr" not in key and isinstance(value, int | float)
        }


@contextmanager
def own_random_numbers() -> Iterator[None]:
    """Restore the global RNG states on exit: lm-eval seeds them, and users' rewards and environments use them."""
    python_state, numpy_state = random.getstate(), np.random.get_state()
    try:
        with torch.random.fork_rng(devices=[distributed.device()] if torch.cuda.is_available() else []):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
