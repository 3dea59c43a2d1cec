"""The user's tools, environments and replies: everything that answers a model within an episode."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Any

from raft.core.errors import UserError
from raft.data.dialogues import Message
from raft.data.rows import Row
from raft.data.tool_calls import Call, structured, with_tools
from raft.environments.config import ENVIRONMENT_REWARD, ActingConfig, Tools, methods_of, schemas_for
from raft.rewards.function import FunctionSource
from raft.rewards.registered import call_own_code, completed, describe, load_function
from raft.rewards.rewards import NamedSource, Rewards
from raft.rewards.source import Candidate, of_environment
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Turn

MAX_RESULT = 100_000  # characters


@dataclass
class Session:
    """The tools of one episode, with its own instance of the environment."""

    tools: Tools
    environment: Any = None
    num_failed_calls: int = 0


class Agent:
    """The tools, environments and replies of a command.

    Attributes:
        has_reward: whether an environment has ``get_reward``.
        scorers: by flag, reward functions that need the living environments; called when a chunk's episodes have ended.
    """

    def __init__(self, config: ActingConfig) -> None:
        self.config, self.functions, self.factories = config, config.functions(), config.factories()
        self.reply = load_function(config.reply, "--reply") if config.reply else None
        examples = {name: call_own_code("--environment", make) for name, make in self.factories.items()}
        if not all(hasattr(one, "reset") for one in examples.values()):
            raise UserError("--environment: got a class without reset, expected a method reset(self, **row).")
        self.has_reward = any(hasattr(one, "get_reward") for one in examples.values())
        self.schemas = {
            name: schemas_for(self.functions | methods_of(one)) for name, one in (examples or {"": None}).items()
        }
        self.scorers: dict[str, Callable[[Sequence[Candidate], list[Any]], list[Any]]] = {}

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
        if not self.factories:
            return Session(self.functions), ""
        environment = call_own_code("--environment", self.factories[self._kind(prompt.extra)])
        row = deepcopy(prompt.extra) | {"prompt": structured(prompt.messages)}
        text = call_own_code("--environment", environment.reset, **row)
        return Session(self.functions | methods_of(environment), environment), str(text or "")

    def results(self, session: Session, calls: Sequence[Call]) -> list[Turn]:
        """Run the calls of a turn in their order."""
        return [Turn(self._result(session, call), role="tool") for call in calls]

    def replies(self, messages: Sequence[Message], columns: Mapping[str, Any]) -> list[Turn]:
        """Ask for the user's reply to an answer; nothing ends the episode."""
        text = call_own_code("--reply", self.reply, structured(messages), **deepcopy(columns)) if self.reply else None
        return [] if text is None else [Turn(str(text), role="user")]

    def reward(self, session: Session) -> float | None:
        """Ask the environment for its reward; one without ``get_reward`` gives 0 if others have it."""
        ask = getattr(session.environment, "get_reward", lambda: 0.0 if self.has_reward else None)
        reward = call_own_code("--environment", ask)
        return None if reward is None else float(reward)

    def connect(self, rewards: Rewards, *others: Rewards) -> Rewards:
        """Let all reward functions see the environments, and return ``rewards`` with ``get_reward`` among them."""
        functions = [one.source for its in (rewards, *others) for one in its.sources]
        for source in functions if self.factories else ():
            if isinstance(source, FunctionSource) and source.reads_environments:
                self.scorers[source.flag] = source.score_ending
        if not self.has_reward or any(one.flag.endswith(ENVIRONMENT_REWARD) for one in rewards.sources):
            return rewards
        own = FunctionSource(of_environment, flag="--environment", batch_size=1024)
        return Rewards([*rewards.sources, NamedSource("environment", own, flag=own.flag)], rewards.combination)

    def _result(self, session: Session, call: Call) -> str:
        outcomes = [(True, f"Error: no result within {self.config.tool_timeout:g} seconds")]

        def run() -> None:
            try:
                if call.name not in session.tools:
                    raise LookupError(f"no tool {call.name}; available: {', '.join(session.tools)}")
                if not isinstance(call.arguments, dict):
                    raise TypeError("the arguments are not a JSON object")
                outcomes.append((False, str(completed(session.tools[call.name](**deepcopy(call.arguments))))))
            except (Exception, SystemExit) as error:
                outcomes.append((True, f"Error: {describe(error)}"))

        thread = threading.Thread(target=run, daemon=True)  # a call that never returns must not hold up the exit
        thread.start()
        thread.join(self.config.tool_timeout)
        has_failed, text = outcomes[-1]
        session.num_failed_calls += has_failed
        return text[:MAX_RESULT].encode(errors="replace").decode()


def load_agent(config: ActingConfig) -> Agent | None:
    """Load the code that the flags name; None if they name none."""
    return Agent(config) if config.acts else None


def with_schemas(rows: Sequence[Row], agent: Agent | None) -> list[Row]:
    """Give the prompts of rows the schemas of their tools."""
    return [replace(row, messages=agent.equipped(row.messages, row.extra)) if agent else row for row in rows]
