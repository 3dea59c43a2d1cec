"""Load a run's task before any model: prompts, tools and environments, benchmarks, and guidance for sampling."""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from raft.algorithms.loop.benchmarks import Benchmarks
from raft.algorithms.loop.candidates import Candidates, answered_first, load_candidates
from raft.algorithms.loop.config import AlignConfig, OnPolicyConfig
from raft.algorithms.loop.config_groups import GuidanceConfig
from raft.algorithms.loop.data import settle_prompts
from raft.algorithms.loop.free_text import reason_to_move_far
from raft.algorithms.loop.signal_checks import check_discarding
from raft.algorithms.loop.task import Task
from raft.algorithms.loop.unseen_prompts import SeenInRun, seen_at_start, unknown_training, with_models_split
from raft.core import distributed
from raft.core.config import require
from raft.core.default_rules import decided
from raft.core.distributed import from_rank_0
from raft.core.errors import UserError
from raft.core.resources import located
from raft.core.terminal import note
from raft.data import seen_prompts
from raft.data.chat.templates import ConversationTemplate
from raft.data.seen_prompts import with_stable_split
from raft.data.tokens.token_rows import TokenRow, compacted
from raft.engine.export import adopt_template
from raft.models.saved_task import keep_tags_of_run
from raft.rewards.functions.loading import source_code
from raft.rewards.source import with_all_columns
from raft.rollout.episodes.agent import Agent, load_agent
from raft.rollout.episodes.config import ENVIRONMENT_REWARD
from raft.rollout.prompts import Guide, Prompt
from raft.rollout.samples import read_samples
from raft.runs import stored_run
from raft.runs.provenance import digest, digest_of_code
from raft.runs.run_directory import RunDirectory


@dataclass(frozen=True)
class TaskInputs:
    """Everything that a run reads besides models and reward sources.

    Attributes:
        agent: plays the episodes, if the run has tools, an environment or replies.
        held_out_sources: the file and line of each held-out row.
        guide: the system text and worked examples that are added to prompts only for sampling.
        num_guiding: the number of tokens that the guide adds to a prompt.
        replayed: the rows of ``--replay_dataset_path``.
    """

    agent: Agent | None
    prompts: Sequence[Prompt]
    held_out: Sequence[Prompt]
    held_out_sources: Sequence[str]
    benchmarks: Benchmarks
    guide: Guide
    num_guiding: int
    candidates: Sequence[Candidates]
    replayed: Sequence[TokenRow]
    seen: SeenInRun | None = None

    @property
    def all_prompts(self) -> list[Prompt]:
        """The prompts for training, and then the held-out ones."""
        return [*self.prompts, *self.held_out]

    @property
    def longest_context(self) -> int:
        """An upper bound on the tokens before a response: the longest prompt or benchmark question, plus the guide."""
        questions = [question for benchmark in self.benchmarks.questions.values() for question in benchmark]
        return self.num_guiding + max(len(prompt.tokens) for prompt in (*self.all_prompts, *questions))

    def with_all_columns(self) -> tuple[list[Prompt], list[Prompt]]:
        """Return the prompts for training and the held-out ones, all with the same columns."""
        completed = with_all_columns(self.all_prompts)
        return completed[: len(self.prompts)], completed[len(self.prompts) :]

    def digests(self, config: OnPolicyConfig) -> dict[str, str]:
        """Digest the inputs that only some runs have, by flag: see ``raft.runs.resume_policy``."""
        acting = config.acting
        inputs: dict[str, list[Any]] = {
            "--tools": _digests_of_code(acting.tools),
            "--environment": _digests_of_code(acting.environment),
            "--reply": _digests_of_code([acting.reply or ""]),
            "--sampling_examples": [*self.guide.examples],
            "--candidates": [source.sampler.identity for source in self.candidates],
            "--benchmark": self.benchmarks.contents(),
        }
        return {flag: digest([parts]) for flag, parts in inputs.items() if parts}


def settle_task[C: OnPolicyConfig](
    config: C, template: ConversationTemplate, directory: RunDirectory
) -> tuple[C, TaskInputs]:
    """Load a task. Return the config with the defaults that depend on the task, and the task's inputs.

    The task has no replayed rows yet, because their length depends on the limit on responses.
    """
    agent = load_run_agent(config)
    check_discarding(config, agent)
    seen_by_model = seen_at_start(config)
    config = with_models_split(config, {config.model.model_name_or_path: seen_by_model})
    task = Task.of(config, agent)
    data = with_stable_split(task.split({"prompt"}), directory)
    has_tools = bool(config.acting.tools or config.acting.environment)
    keep_tags_of_run(template.tokenizer, directory, data.rows, has_tools=has_tools)
    takes_first = directory.kept.split == "end"
    seen_in_run = from_rank_0(
        lambda: seen_prompts.recorded_in(directory.path) if directory.resumes else seen_prompts.NO_DIGESTS
    )
    seen_before = seen_prompts.union(seen_by_model, seen_in_run)  # a resumed run may have had other data
    config, prompts, held_out, seen = settle_prompts(
        config, template, task, data, seen_before, takes_first=takes_first, needs_new=not directory.resumes
    )
    if not directory.resumes:
        config = decided(config, reason_to_move_far=partial(reason_to_move_far, config, prompts))
    prompts = with_first_ids(prompts, "dataset_path", task.dataset_path, directory)
    flag = "eval_dataset_path" if task.eval_dataset_path else "dataset_path"
    held_out = with_first_ids(held_out, flag, task.eval_dataset_path or task.dataset_path, directory)
    directory.has_other_prompts = (
        directory.resumes and distributed.is_main() and _held_out_changed(held_out, directory.path)
    )
    seen.unknown = unknown_training("the initial model", seen_by_model, task)
    if seen.unknown:
        note(seen.unknown)
    held_out_sources = [row.source for row in data.held_out]
    del data  # the rows may be large, and are not needed again
    benchmarks = Benchmarks(config, template, seen.in_the_end, needs_new=not directory.resumes)
    adopt_template(template, (prompt.messages for prompt in prompts), directory)
    guide, num_guiding = load_guide(config, prompts, template)
    candidates = load_candidates(config, prompts, template, agent, held_out, directory.kept.sampler_names)
    prompts = answered_first(prompts, (source.sampler for source in candidates), config.run.seed)
    inputs = TaskInputs(
        agent, prompts, held_out, held_out_sources, benchmarks, guide, num_guiding, candidates, (), seen
    )
    return config, inputs


def _held_out_changed(held_out: Sequence[Prompt], run: Path) -> bool:
    """Whether the held-out questions differ from the run's first evaluation. An added or removed column is ignored."""
    stored: dict[object, str] = {}
    with suppress(UserError, OSError):  # it may have stopped before that evaluation
        stored = {
            sample.prompt.prompt_id: _question(sample.prompt) for sample in read_samples(run / "held_out/0000.jsonl")
        }
    pairs = [(_question(prompt), stored[prompt.prompt_id]) for prompt in held_out if prompt.prompt_id in stored]
    return bool(stored) and not (pairs and all(new in old or old in new for new, old in pairs))


def _question(prompt: Prompt) -> str:
    return next((message["content"] for message in prompt.messages if message["role"] == "user"), "")


def load_run_agent(config: OnPolicyConfig) -> Agent | None:
    """Load tools and environments; raise UserError if the run would have no reward."""
    agent = load_agent(config.acting)
    require(
        agent is None or agent.has_reward or ENVIRONMENT_REWARD not in config.reward.reward,
        "--environment: it has no get_reward. Add that method, or pass --reward.",
    )
    return agent


def load_guide(config: OnPolicyConfig, prompts: Sequence[Prompt], template: ConversationTemplate) -> tuple[Guide, int]:
    """Load ``--sampling_system`` and ``--sampling_examples``, and count the tokens that they add to a prompt."""
    flags = config.guidance if isinstance(config, AlignConfig) else GuidanceConfig()
    guide = Guide.load(flags.sampling_system, flags.sampling_examples)
    longest = max(prompts, key=lambda prompt: len(prompt.tokens))
    return guide, max(0, len(guide.applied(longest, template).context) - len(longest.tokens))


def _digests_of_code(texts: Sequence[str]) -> list[str | None]:
    """Digest the user's files that texts such as ``NAME=tools.py:search`` name. The toolkit's own code is skipped."""
    digests = []
    for text in texts:
        if not text or text.startswith("raft."):
            continue
        target = text.rpartition("=")[2]
        if ":" not in text:  # a whole module, without the name of a function
            target += ":"
        digests.append(digest_of_code(source_code(target)))
    return digests


# ----------------------------------------------------------------------------------------------------------------------
# Keep the IDs of prompts when a run resumes on data that has moved.
#
# A prompt's ID contains its file's path. The digest of the data includes the IDs, and reports pair responses by ID.


def with_first_ids(prompts: list[Prompt], flag: str, paths: str, run: RunDirectory) -> list[Prompt]:
    """Rewrite prompt IDs to use the paths that ``flag`` had when the run first started, and record those paths."""
    first_paths = located(run.resumes and stored_run.first_data_path(flag, run.path)) or paths
    run.first_paths[flag] = first_paths
    if first_paths == paths:
        return prompts
    old_prefixes: dict[str, str] = {}
    for new, old in zip(_without_splits(paths), _without_splits(first_paths), strict=False):
        old_prefixes |= {os.path.join(new, ""): os.path.join(old, "")} if os.path.isdir(new) else {new: old}

    def renamed(prompt: Prompt) -> Prompt:
        prefix = max((path for path in old_prefixes if prompt.prompt_id.startswith(path)), key=len, default="")
        if not prefix or prompt.prompt_id != prompt.source:
            return prompt
        return compacted(replace(prompt, prompt_id=old_prefixes[prefix] + prompt.prompt_id.removeprefix(prefix)))

    return [*map(renamed, prompts)]


def _without_splits(paths: str) -> list[str]:
    return [path.strip().partition("::")[0] for path in paths.split(",")]
