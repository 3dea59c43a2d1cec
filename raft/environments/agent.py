"""The user's tools, environments and replies: everything that answers a model within an episode."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any

from raft.core.errors import UserError
from raft.core.workers import needs_main_thread
from raft.data.chat.tool_calls import structured, with_tools
from raft.data.dialogues import OWN_PROMPT, Message
from raft.environments.config import ENVIRONMENT_REWARD, ActingConfig, Tools, methods_of, schemas_for
from raft.environments.sessions import Session, Sessions
from raft.rewards.checkers import declared_by
from raft.rewards.functions.function import FunctionSource
from raft.rewards.functions.kind import function_reads
from raft.rewards.functions.registered import call_own_code, load_function
from raft.rewards.rewards import NamedSource, Rewards
from raft.rewards.source import Candidate, of_environment
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Turn


class Agent:
    """The tools, environments and replies of a command.

    Attributes:
        has_reward: whether an environment has ``get_reward``.
        correct_score: the reward of a correct episode, if the environments say it.
        scorers: by key, reward functions that need the living environments; called when a chunk's episodes have ended.
    """

    def __init__(self, config: ActingConfig) -> None:
        self.config, self.functions, self.factories = config, config.functions(), config.factories()
        self.reply = load_function(config.reply, "--reply") if config.reply else None
        examples = {name: call_own_code("--environment", make) for name, make in self.factories.items()}
        if not all(hasattr(one, "reset") for one in examples.values()):
            raise UserError("--environment: got a class without reset, expected a method reset(self, **row).")
        self._readers = [*(one.reset for one in examples.values()), *filter(None, [self.reply])]
        self.has_reward = any(hasattr(one, "get_reward") for one in examples.values())
        declared = {declared_by(one, "--environment") for one in examples.values()}
        if len(declared) > 1:
            raise UserError(
                "--environment: got different values of correct_score, expected the same in all or in none."
            )
        self.correct_score = next(iter(declared), None)
        self.schemas = {name: schemas_for(self._tools_of(one)) for name, one in (examples or {"": None}).items()}
        self.sessions = Sessions(config.tool_timeout)
        self.scorers: dict[str, Callable[[Sequence[Candidate], list[Any]], list[Any]]] = {}

    def reads(self, column: str) -> bool:
        """Whether a column of the prompts chooses the environment, or ``reset`` or ``--reply`` reads it."""
        is_choice = column == "environment" and "" not in self.schemas
        return is_choice or any(function_reads(reader, column) for reader in self._readers)

    def _tools_of(self, environment: object) -> Tools:
        """Return the functions of ``--tools`` and the methods of an environment, by name."""
        return self.functions | methods_of(environment)

    def _kind(self, columns: Mapping[str, Any]) -> str:
        name = "" if "" in self.schemas else str(columns.get("environment"))
        if name not in self.schemas:
            raise UserError(f'column "environment": got {name}, expected one of {", ".join(self.schemas)}.')
        return name

    def equipped(self, messages: Sequence[Message], columns: Mapping[str, Any]) -> tuple[Message, ...]:
        """Give a prompt the schemas of its tools."""
        schemas = self.schemas[self._kind(columns)]
        return tuple(with_tools(messages, schemas) if schemas else messages)

    def start(self, prompt: Prompt) -> tuple[Session, str]:
        """Create the environment of an episode; also return the text of its ``reset``."""
        session = self.sessions.open(self.functions)
        if not self.factories:
            return session, ""
        make, row = self.factories[self._kind(prompt.extra)], deepcopy(prompt.extra)
        row["prompt"] = structured(
            [one | {"content": one["content"].replace(OWN_PROMPT, "")} for one in prompt.messages]
        )

        def begin() -> Any:
            session.environment = call_own_code("--environment", make)
            return call_own_code("--environment", session.environment.reset, **row)

        text = self.sessions.run(session, begin)
        if self.scorers and any(map(_is_connection, getattr(session.environment, "__dict__", {}).values())):
            self.sessions.use_main_thread(session, "reward functions read its SQLite connection")
        if not text and prompt.messages[-1]["content"] == OWN_PROMPT:
            raise UserError(
                "--environment: reset returned no text, expected the prompt. Return it, or pass --dataset_path."
            )
        session.tools = self._tools_of(session.environment)
        return session, self.sessions.as_text(text or "")

    def replies(self, session: Session, messages: Sequence[Message], row: Mapping[str, Any]) -> list[Turn]:
        """Ask for the user's reply to an answer; nothing ends the episode."""
        if not self.reply:
            return []
        text = self.sessions.run(
            session, partial(call_own_code, "--reply", self.reply, structured(messages), **deepcopy(row))
        )
        return [] if text is None else [Turn(str(text), role="user")]

    def reward(self, session: Session) -> float | None:
        """Ask the environment for its reward; one without ``get_reward`` gives 0 if others have it."""
        if not hasattr(session.environment, "get_reward"):
            return 0.0 if self.has_reward else None
        ask = partial(call_own_code, "--environment", session.environment.get_reward)
        try:
            reward = self.sessions.run(session, ask)
        except UserError as error:
            if session.worker and session.worker.has_moved and needs_main_thread(error):
                return None  # its SQLite connection is in the thread of a call that has not ended
            raise
        return None if reward is None else float(reward)

    def connect(self, rewards: Rewards, *others: Rewards) -> Rewards:
        """Let all reward functions see the environments, and return ``rewards`` with ``get_reward`` among them."""
        # A flag has a path, which may differ between nodes. A reward and a judge may have the same name.
        by_key = {f"{i}/{one.name}": one.source for i, its in enumerate((rewards, *others)) for one in its.sources}
        for key, source in by_key.items() if self.factories else ():
            if isinstance(source, FunctionSource) and source.reads_environments:
                source._episode_key, self.scorers[key] = key, source.score_ending
        if not self.has_reward:
            return rewards
        sources = [*rewards.sources]
        at = next((i for i, one in enumerate(sources) if one.flag.endswith(ENVIRONMENT_REWARD)), len(sources))
        own = FunctionSource(of_environment, flag="--environment", batch_size=1024)
        named = sources[at] if sources[at:] else NamedSource("environment", own, flag=own.flag)
        sources[at : at + 1] = [replace(named, correct_score=self.correct_score)]
        return Rewards(sources, rewards.combination)


def _is_connection(value: object) -> bool:
    return type(value).__module__ == "sqlite3"


def load_agent(config: ActingConfig) -> Agent | None:
    """Load the code that the flags name; None if they name none."""
    return Agent(config) if config.acts else None
