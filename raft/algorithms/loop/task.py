"""The definition of a task: its rows, the roles of their columns, its prompts, its split and its rewards.

Every command that reads the data of a task does so through :class:`Task`, so they all see the same prompts.
This module does not import torch.
"""

import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raft.algorithms.loop.config_groups import HeldOutConfig
from raft.algorithms.loop.task_file import settings_in
from raft.core.config import require
from raft.core.settings import is_given
from raft.core.terminal import warn_once
from raft.data.cells import Readers, Role
from raft.data.chat.markup import SYSTEM
from raft.data.files.in_memory import are_one_object
from raft.data.files.locations import HELD_OUT
from raft.data.loading import Dataset, load_rows, load_split
from raft.data.reading import ReadingConfig
from raft.data.rows import Row
from raft.data.seen_prompts import split_as_stored_run
from raft.data.tool_rows import prompts_per_turn
from raft.models.saved_task import ModelTask
from raft.rewards import references
from raft.rewards.config import RewardConfig
from raft.rewards.discard_rules import DiscardConfig, discard_rules_read
from raft.rewards.kinds import sources_name, sources_read
from raft.rewards.references import (
    checks_calls,
    column_roles,
    flag_strings,
    sources_with_columns,
    stored_response_columns,
)
from raft.rewards.spec import RewardSpec
from raft.rollout.episodes.config import ActingConfig
from raft.rollout.length_limits import is_chosen, prompt_limit
from raft.runs.stored_run import percentage_held_out, run_of

if TYPE_CHECKING:
    from raft.data.chat.templates import ConversationTemplate
    from raft.rollout.episodes.agent import Agent
    from raft.rollout.prompts import Prompt


@dataclass(frozen=True)
class Task:
    """The prompts of a model, and the rewards of its responses. Most attributes are the flags of the same name.

    Attributes:
        reading: renames columns, names the references, and builds the prompt.
        is_split_open: whether the size of the file may raise ``validation_split_percentage``.
        is_limit_open: whether the data may raise ``prompt_max_length``.
        chosen_response_limit: ``--output_max_length`` if the user has set it, else 0.
        sources: the reward sources and the held-out judges.
        named_columns: the columns that other flags name, such as gates and ``--group_by``.
        agent: the loaded code of ``acting``.
        response_columns: the columns that a flag uses as a sampler (``column:NAME``).
        splits: earlier runs, by the percentage that they held out. A split with that percentage reuses the run's split.
    """

    dataset_path: str
    reading: ReadingConfig
    system: str | None = None
    num_rows: int | None = None
    eval_dataset_path: str | None = None
    validation_split_percentage: float = 0.0
    is_split_open: bool = False
    prompt_max_length: int = 0
    is_limit_open: bool = False
    sources: Sequence[RewardSpec] = ()
    named_columns: Collection[str] = ()
    discard: DiscardConfig = field(default_factory=DiscardConfig)
    acting: ActingConfig = field(default_factory=ActingConfig)
    agent: Agent | None = None
    chosen_response_limit: int = 0
    response_columns: Collection[str] = ()
    splits: Mapping[float, Path] = field(default_factory=dict)

    @classmethod
    def of(cls, config: Any, agent: Agent | None = None) -> Task:
        """Resolve the task of any command's config. A command without a reward takes it from the files of --task."""
        flags = {name: value for group in vars(config).values() for name, value in vars(group).items()}
        file_settings = settings_in(flags.get("task", ()))
        reward, held_out = _find_group(config, RewardConfig), _find_group(config, HeldOutConfig)
        sources = reward.specs() if reward else sources_with_columns(file_settings)
        gates = [reward.combination()] if reward else []
        if held_out:
            sources = [*sources, *held_out.judges()]
            gates.append(held_out.gate())
        named_columns = {
            *stored_response_columns(flags),
            *(condition.name for gate in gates for condition in gate.conditions),
        }
        if "group_by" in flags:
            named_columns.add(flags["group_by"] or "harmful")
        limit = flags.get("output_max_length")
        return cls(
            dataset_path=flags["dataset_path"],
            reading=config.reading,
            system=flags.get("system"),
            num_rows=flags.get("num_rows"),
            eval_dataset_path=flags.get("eval_dataset_path"),
            validation_split_percentage=flags.get("validation_split_percentage") or 0.0,
            is_split_open=any(getattr(group, "is_split_open", False) for group in vars(config).values()),
            prompt_max_length=flags.get("prompt_max_length", 0),
            is_limit_open="prompt_max_length" in flags and not is_given(config, "prompt_max_length"),
            sources=sources,
            named_columns=named_columns,
            discard=_find_group(config, DiscardConfig) or DiscardConfig(),
            acting=_find_group(config, ActingConfig) or _acting_in(file_settings),
            agent=agent,
            chosen_response_limit=limit if limit and is_chosen(config, "output_max_length") else 0,
            response_columns=stored_response_columns(flags),
        )

    @property
    def measures_training_rows(self) -> bool:
        """Whether the user evaluates on the training data, by also passing it as ``--eval_dataset_path``."""
        if (evaluated := self.eval_dataset_path) is None:
            return False
        is_same_path = Path(evaluated).resolve() == Path(self.dataset_path).resolve()
        return is_same_path or are_one_object(evaluated, self.dataset_path)

    def as_split_by(self, models: Iterable[str]) -> Task:
        """Reuse the split of the first model that a run trained on this data, unless the user has chosen another."""
        is_split = self.validation_split_percentage and not self.eval_dataset_path
        runs = [*filter(None, map(run_of, models))] if is_split else []
        return replace(self, splits={percentage_held_out(run, self.dataset_path): run for run in reversed(runs)})

    def reads(self, column: str) -> bool:
        """Whether anything other than the model reads a column."""
        return (
            column in self.named_columns
            or sources_read(self.sources, column)
            or discard_rules_read(self.discard, column)
            or (self.agent is not None and self.agent.reads(column))
        )

    def rows(self, kinds: Collection[str], **options: Any) -> Dataset:
        """Read ``dataset_path`` without holding out any row. The options are those of ``load_rows``."""
        options.setdefault("max_rows", self.num_rows)
        return load_rows(self.dataset_path, **self._loader_options(kinds), **options)

    def split(self, kinds: Collection[str]) -> Dataset:
        """Read the rows to train on, and the held-out ones."""
        data = load_split(self.dataset_path, self, max_rows=self.num_rows, **self._loader_options(kinds))
        run = self.splits.get(data.held_out_percentage or 0.0)
        return self._without_contradictions(split_as_stored_run(run, data) if run else data)

    def held_out(self, kinds: Collection[str], sources: Collection[str] = ()) -> list[Row]:
        """Read only the held-out rows. If their ``sources`` are known, no training row is parsed."""
        if self.eval_dataset_path:
            return load_rows(
                self.eval_dataset_path, flag="--eval_dataset_path", splits=HELD_OUT, **self._loader_options(kinds)
            ).rows
        return self.rows(kinds, only={*sources}).rows if sources else self.split(kinds).held_out

    def prompts(self) -> Dataset:
        """Read the prompts to train on and the held-out ones, as the model gets them."""
        data = self.split({"prompt"})
        return replace(data, rows=self.as_asked(data.rows), held_out=self.as_asked(data.held_out))

    def as_asked(self, rows: Sequence[Row]) -> list[Row]:
        """Add the tools and the system message to prompts. With rule:calls, each step of a row becomes a prompt."""
        if agent := self.agent:
            rows = [replace(row, messages=agent.equipped(row.messages, row.extra)) for row in rows]
        elif checks_calls(self.sources):
            rows = [step for row in rows for step in prompts_per_turn(row)]
        return [row.with_system(self.system) for row in rows]

    def prompt_limit(self, data: Dataset, template: ConversationTemplate, room: int) -> int:
        """Return ``--prompt_max_length``. Its default rises to fit the data, up to ``room`` tokens."""
        if not self.is_limit_open:
            return self.prompt_max_length
        rows = [*data.rows, *data.held_out]
        least, reserved = self.prompt_max_length, self.chosen_response_limit
        return prompt_limit(rows, template, system=self.system, least=least, room=room, reserved=reserved)

    def warn_of_other_training(self, name: str, tokenizer: Any, prompts: Sequence[Prompt]) -> None:
        """Warn if a model was trained with a system message or a prompt template that these prompts lack."""
        if tokenizer.init_kwargs.get(SYSTEM) and all(prompt.messages[0]["role"] != "system" for prompt in prompts):
            warn_once(f"{name} was trained with a system message, and these prompts have none. Pass --system")
        saved_task = ModelTask.of_tokenizer(tokenizer)
        if self.reading.template or not (saved_task and saved_task.template):
            return
        if not any(saved_task.template.column_texts_in(prompt.messages[-1]["content"]) for prompt in prompts):
            flag = f"--prompt_template {shlex.quote(saved_task.prompt_template or '')}"
            warn_once(f"{name} was trained with {flag}, and these prompts are built without it")

    def _without_contradictions(self, data: Dataset) -> Dataset:
        """Skip rows with equal prompts and conflicting references. An environment may vary them, so it keeps all."""
        if self.acting.environment:
            return data

        def consistent(rows: list[Row]) -> list[Row]:
            if not (conflicting := references.contradicting_rows(rows, self.sources)):
                return rows
            require(
                len(conflicting) < len(rows),
                f"{rows[0].source}: found another row with this prompt and a contradicting reference, as for every "
                "prompt. Show the model the column that tells them apart, with --prompt_template, or list all "
                "accepted answers in one row.",
            )
            for i in sorted(conflicting):
                data.skipped.add(references.CONTRADICTION, rows[i].source)
            return [row for i, row in enumerate(rows) if i not in conflicting]

        # If the training file is also evaluated, its skipped rows must not become the only unseen held-out rows.
        held_out = consistent(data.held_out) if self.measures_training_rows else data.held_out
        return replace(data, rows=consistent(data.rows), held_out=held_out)

    def _is_own(self, column: str) -> bool:
        """Whether the user's own code may read a column: a function, a remote scorer or an environment."""
        user_rewards = [spec for spec in self.sources if spec.kind not in ("rule", "llm")]
        return sources_read(user_rewards, column) or (self.agent is not None and self.agent.reads(column))

    def _loader_options(self, kinds: Collection[str]) -> dict[str, Any]:
        """Return the loader's arguments that give each column its role."""
        reading = self.acting.reading(self.reading) if "prompt" in kinds else self.reading
        roles = dict.fromkeys(self.response_columns, Role.RESPONSES) | column_roles(self.sources)
        readers = Readers(
            self.reads,
            lambda column: sources_name(self.sources, column),
            self._is_own,
            roles,
            has_rewards=bool(self.sources),
        )
        return {"kinds": kinds, "reading": reading, "readers": readers}


def _find_group[G](config: Any, kind: type[G]) -> G | None:
    return next((group for group in vars(config).values() if isinstance(group, kind)), None)


def _acting_in(settings: Mapping[str, Any]) -> ActingConfig:
    """Return the tools and environments of a task's file, which decide the schemas in its prompts."""
    return ActingConfig(
        tools=flag_strings(settings.get("tools")), environment=flag_strings(settings.get("environment"))
    )
