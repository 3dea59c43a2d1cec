"""Loads the task of a run before any model: prompts, tools and environments, benchmarks, and help while sampling."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar

from raft.core.config import require
from raft.data.chat.templates import ConversationTemplate
from raft.data.other_columns import reading_columns
from raft.data.tokens.encoding import TokenRow
from raft.engine.export import adopt_template
from raft.environments.agent import Agent, load_agent
from raft.onpolicy import earlier
from raft.onpolicy.candidates import Candidates, load_candidates
from raft.onpolicy.config import ENVIRONMENT_REWARD, AlignConfig, OnPolicyConfig
from raft.onpolicy.data import load_replayed_rows, read_prompts, settle_prompts
from raft.onpolicy.rejection_config import GuidanceConfig
from raft.onpolicy.skills import Benchmarks
from raft.rewards.candidate import with_all_columns
from raft.rewards.columns import reward_reads, sources_name, sources_read
from raft.rewards.discard_rules import discard_rules_read
from raft.rewards.functions.registered import source_code
from raft.rollout.prompts import Guide, Prompt
from raft.runs.provenance import digest, digest_of_code
from raft.runs.run_directory import RunDirectory

C = TypeVar("C", bound=OnPolicyConfig)


@dataclass(frozen=True)
class Task:
    """Everything that a run reads besides models and reward sources.

    Attributes:
        agent: plays the episodes, if the run has tools, an environment or replies.
        held_out_sources: the file and line of each held-out row.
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

    @property
    def all_prompts(self) -> list[Prompt]:
        """The prompts for training, and then the held-out ones."""
        return [*self.prompts, *self.held_out]

    @property
    def longest_context(self) -> int:
        """The most tokens that a response continues: of a prompt with its help, or of a benchmark's question."""
        questions = [question for some in self.benchmarks.questions.values() for question in some]
        return self.num_guiding + max(len(prompt.tokens) for prompt in (*self.all_prompts, *questions))

    def with_all_columns(self) -> tuple[list[Prompt], list[Prompt]]:
        """Return the prompts for training and the held-out ones, all with the same columns."""
        completed = with_all_columns(self.all_prompts)
        return completed[: len(self.prompts)], completed[len(self.prompts) :]

    def digests(self, config: OnPolicyConfig) -> dict[str, str]:
        """Digest the inputs that only some runs have, by flag: see ``raft.runs.provenance``."""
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


def load_task(config: OnPolicyConfig, template: ConversationTemplate, directory: RunDirectory) -> Task:
    """Load the task of a run."""
    config, task = settle_task(config, template, directory)
    return replace(task, replayed=load_replayed_rows(config, template))


def settle_task(config: C, template: ConversationTemplate, directory: RunDirectory) -> tuple[C, Task]:
    """Load a task, and return it with the config that has its defaults.

    The task has no replayed rows yet, because their length depends on the limit on responses.
    """
    agent = load_run_agent(config)
    earlier.parts().check_discarding(config, agent)
    with reading_for(config, agent):
        data = read_prompts(config)
        config, prompts, held_out = settle_prompts(config, template, agent, data)
        held_out_sources = [row.source for row in data.held_out]
        del data  # the rows may be large, and are not needed again
        benchmarks = Benchmarks(config, template)
    adopt_template(template, (prompt.messages for prompt in prompts), directory)
    guide, num_guiding = load_guide(config, prompts, template)
    candidates = load_candidates(config, prompts, template, agent)
    return config, Task(agent, prompts, held_out, held_out_sources, benchmarks, guide, num_guiding, candidates, ())


def load_run_agent(config: OnPolicyConfig) -> Agent | None:
    """Load tools and environments; raise UserError if the run would have no reward."""
    agent = load_agent(config.acting)
    require(
        agent is None or agent.has_reward or ENVIRONMENT_REWARD not in config.reward.reward,
        "--environment: it has no get_reward. Add that method, or pass --reward.",
    )
    return agent


def reading_for(config: OnPolicyConfig, agent: Agent | None, *others: str) -> AbstractContextManager[None]:
    """Return the context in which to read prompts. It tells the loader which columns the run reads.

    Args:
        others: further columns that the caller reads.
    """
    specs = [*config.reward.specs(), *config.held_out.judges()]
    return reading_columns(lambda name: name in others or run_reads(config, agent, name), partial(sources_name, specs))


def run_reads(config: OnPolicyConfig, agent: Agent | None, column: str) -> bool:
    """Whether anything other than the model reads a column of the prompts."""
    held_out = config.held_out
    candidates = config.pool.candidates if isinstance(config, AlignConfig) else ()
    return (
        column == (held_out.group_by or "harmful")
        or any(condition.name == column for condition in held_out.gate().conditions)
        or any(text.endswith(f"column:{column}") for text in candidates)
        or reward_reads(config.reward, column)
        or sources_read(held_out.judges(), column)
        or discard_rules_read(config.discard, column)
        or (agent is not None and agent.reads(column))
    )


def load_guide(config: OnPolicyConfig, prompts: Sequence[Prompt], template: ConversationTemplate) -> tuple[Guide, int]:
    """Load the help while sampling, and count the tokens that it adds to a prompt."""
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
