"""`raft chat`: chat with one or several models, with the sampler of raft align.

In a terminal, answers are streamed, Ctrl-C ends an answer, and control characters are escaped. Over a pipe, every line
of stdin is a message and only the answers are written to stdout, so a conversation can be scripted.
"""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from raft.commands.task._chat_task import ChatTask
from raft.commands.task._chat_tools import offered_tools
from raft.commands.task.chat_config import ChatConfig
from raft.core import distributed
from raft.core.config import require
from raft.core.errors import UserError
from raft.core.terminal import side_by_side, visible
from raft.data.chat.thoughts import with_thoughts
from raft.data.chat.tool_calls import with_tools
from raft.data.dialogues import Message
from raft.environments.agent import load_agent
from raft.environments.episodes import acting
from raft.models.pretrained import silence_libraries
from raft.rollout.samplers.kinds import SamplerOptions, load_sampler, names_model
from raft.rollout.samplers.responder import Answer, Responder, load_responder, sampling_of
from raft.rollout.samplers.saved_model import find_sources, sampler_names
from raft.runs.files import write_jsonl

COMMANDS = {
    "/again": "regenerate the last answer with a new seed",
    "/reset": "clear the conversation",
    "/system [TEXT]": "set the system message; `none` removes it; without TEXT, show it",
    "/save FILE": "write the conversation as JSON lines, a format that raft sft reads",
    "/help": "list the commands; //text sends a message that starts with /",
    "/quit": "quit, like Ctrl-D",
}


def main(config: ChatConfig) -> None:
    """Load the models and answer until the input ends."""
    require(distributed.world_size() == 1, "raft chat: got several processes, expected one. Start it without --nproc.")
    silence_libraries()
    models = config.models
    paths = [("--model_name_or_path", models.model_name_or_path), *(("--compare", path) for path in models.compare)]
    offered = offered_tools(config.acting)
    agent, responders = load_agent(replace(config.acting, tools=[]) if offered else config.acting), []
    require(not models.adapter or names_model(paths[0][1]), f"--adapter: got {paths[0][1]}, expected a model for it.")
    sources = find_sources([(flag, text) for flag, text in paths if names_model(text)], models.adapter)
    for (flag, text), name in zip(paths, sampler_names([text for _, text in paths], sources), strict=True):
        if names_model(text):
            responder = load_responder(next(source for source in sources if source.name == name), config.loading)
        else:
            responder = Responder(name, load_sampler(text, flag, SamplerOptions(config.loading)))
        if agent:
            responder.sampler, responder.equip = acting(responder.sampler, agent), partial(agent.equipped, columns={})
        if offered:
            responder.equip, responder.streams = partial(with_tools, schemas=offered), False
        responders.append(responder)
    Chat(config, responders).run()


class Chat:
    """A conversation with every model; all receive the same messages."""

    def __init__(self, config: ChatConfig, responders: list[Responder]) -> None:
        self.config, self.responders = config, responders
        self.sampling, self.system = sampling_of(config.answers), config.answers.system
        self.turns: list[list[Message]] = [[] for _ in responders]
        self._tasks = [ChatTask(responder, config.answers) for responder in responders]
        self._message = ""  # the last one, as it was entered
        self.attempt = 0  # earlier answers to the last message
        self.is_terminal = sys.stdout.isatty()
        self.is_interactive = sys.stdin.isatty() and self.is_terminal
        self.saved: set[Path] = set()

    def run(self) -> None:
        """Handle messages and commands until the input ends."""
        if self.is_interactive:
            names = ", ".join(responder.name for responder in self.responders)
            self.say(f"chatting with {names}; /help lists the commands")
        for task in self._tasks:
            for line in task.describe():
                self.say(visible(line))
        self.warn_system_ignored()
        for line in read_lines(self.is_interactive):
            before = [list(turns) for turns in self.turns], self.attempt, self._message
            try:
                if line.startswith("/") and not line.startswith("//"):
                    if not self.run_command(line):
                        return
                else:
                    self.handle_message(line.removeprefix("/"))
            except UserError as error:
                if not self.is_interactive:
                    raise
                self.turns, self.attempt, self._message = before  # as if the line had not been entered
                self.say(str(error))

    # ---------------------------------------------------------------- messages

    def handle_message(self, message: str) -> None:
        """Answer a user message."""
        for turns, task in zip(self.turns, self._tasks, strict=True):
            turns.append({"role": "user", "content": task.prompt(message, is_first=not turns)})
        self.attempt, self._message = 0, message
        self.answer(message)

    def answer(self, message: str) -> None:
        """Generate and print every model's answer to the last message."""
        at_once = self.config.models.json or (self.is_interactive and len(self.responders) > 1)
        answers = []
        for number, responder in enumerate(self.responders):
            if at_once and self.is_interactive:
                print(f"{visible(responder.name)} ...", end="", flush=True)
            answers.append(self.answer_of(number, silently=at_once))
            if at_once and self.is_interactive:
                print("\r\x1b[K", end="", flush=True)
        for turns, task, answer in zip(self.turns, self._tasks, answers, strict=True):
            turns += answer.turns or [{"role": "assistant", "content": task.completed(answer) or remembered(answer)}]
        names = [responder.name for responder in self.responders]
        if self.config.models.json:
            by_name = {
                name: {"text": one.text, "finish_reason": one.finish_reason, "num_tokens": len(one.tokens)}
                | (vars(one.reading) if one.reading and (one.reading.thoughts or one.reading.answer is None) else {})
                for name, one in zip(names, answers, strict=True)
            }
            print(json.dumps({"message": message, "answers": by_name}, ensure_ascii=self.is_terminal), flush=True)
        elif at_once:
            texts = [answer.text for answer in answers]
            print(side_by_side(names, texts, shutil.get_terminal_size().columns), flush=True)

    def answer_of(self, number: int, *, silently: bool) -> Answer:
        """Generate one model's answer, streamed unless ``silently``. In a terminal, Ctrl-C ends it."""
        responder, task, pieces = self.responders[number], self._tasks[number], list[str]()

        def show(piece: str) -> None:
            pieces.append(piece)
            if not silently:
                print(self.clean(piece), end="", flush=True)

        if not silently and len(self.responders) > 1:
            print(f"{self.clean(responder.name)}:")
        turn = sum(message["role"] == "user" for message in self.turns[number])
        seed = (self.config.answers.seed, turn, self.attempt)
        try:
            answer = responder.answer(task.started(self.conversation(number)), task.sampling(self.sampling), seed, show)
        except KeyboardInterrupt:
            if not self.is_interactive:
                raise
            answer = Answer("".join(pieces), [], "interrupted")
        if not silently:
            print(flush=True)
        return answer

    def clean(self, text: str) -> str:
        """Escape control characters if stdout is a terminal."""
        return visible(text) if self.is_terminal else text

    def conversation(self, number: int) -> list[Message]:
        """A model's messages, the system message first."""
        text = self.system or self._tasks[number].system
        system = [{"role": "system", "content": text}] if text else []
        return system + self.turns[number]

    # ---------------------------------------------------------------- commands

    def run_command(self, line: str) -> bool:
        """Run a command; return False to end the conversation.

        Raises:
            UserError: if the command is unknown or fails.
        """
        name, _, rest = line.partition(" ")
        rest = rest.strip()
        if name in ("/quit", "/exit"):
            return False
        actions = {
            "/again": self.again,
            "/reset": self.reset,
            "/system": lambda: self.set_system(rest),
            "/save": lambda: self.save(rest),
            "/help": self.help,
        }
        if name not in actions:
            raise UserError(f"unknown command {visible(name)}; /help lists all, and //... sends a message.")
        actions[name]()
        return True

    def again(self) -> None:
        """Answer the last message again with a new seed."""
        if not self.turns[0]:
            raise UserError("/again: there is no message to answer yet.")
        for turns in self.turns:
            turns.pop()
            while turns[-1]["role"] != "user":  # calls and their results
                turns.pop()
        self.attempt += 1
        self.answer(self._message)

    def reset(self) -> None:
        """Clear the conversation, but not the system message."""
        for turns in self.turns:
            turns.clear()
        self.say("conversation cleared")

    def set_system(self, text: str) -> None:
        """Set or show the system message."""
        if text:
            self.system = None if text.lower() == "none" else text
            for task in self._tasks:
                task.system = None
        shown = dict.fromkeys(self.system or task.system for task in self._tasks)
        for system in shown:
            self.say(f"system message: {visible(system)}" if system else "no system message")
        self.warn_system_ignored()

    def warn_system_ignored(self) -> None:
        """Name the models whose chat template ignores system messages."""
        names = [responder.name for responder in self.responders if not responder.reads_system]
        if self.system and names:
            self.say(f"the chat template ignores the system message: {', '.join(names)}")

    def save(self, name: str) -> None:
        """Write one line per model: its name and conversation. Only files that this chat wrote are replaced."""
        if not name:
            raise UserError("/save: expected a file name, such as /save talk.jsonl")
        path = Path(name).expanduser()
        if path.exists() and path.resolve() not in self.saved:
            raise UserError(f"/save: {path} already exists. Choose another file name.")
        rows = []
        for number, responder in enumerate(self.responders):
            messages, equip = self.conversation(number), getattr(responder, "equip", list)  # a user's class may lack it
            rows.append({"model": responder.name, "messages": [*equip(messages)] if messages else []})
        try:
            write_jsonl(path, rows)
        except OSError as error:
            raise UserError(f"/save: {path}: {error.strerror}") from error
        self.saved.add(path.resolve())
        self.say(f"saved to {path.resolve()}")

    def help(self) -> None:
        """List the commands."""
        self.say("\n".join(f"  {name:<16}{text}" for name, text in COMMANDS.items()))

    def say(self, text: str) -> None:
        """Print a status line: to stderr if a program reads stdout."""
        print(text, file=sys.stdout if self.is_interactive else sys.stderr, flush=True)


def remembered(answer: Answer) -> str:
    """Return an answer as later turns see it: with its thoughts in tags, which the chat template lays out or drops."""
    reading = getattr(answer, "reading", None)
    return with_thoughts(reading.thoughts, reading.answer or "") if reading and reading.thoughts else answer.text


def read_lines(interactive: bool) -> Iterator[str]:
    """Yield non-blank input lines; in a terminal with a prompt, editing and history."""
    if interactive:
        with suppress(ImportError):  # not available on Windows
            import readline  # noqa: F401  # input() uses it once imported
    elif hasattr(sys.stdin, "reconfigure"):
        sys.stdin.reconfigure(errors="replace")
    while True:
        try:
            line = input("> ") if interactive else sys.stdin.readline()
        except EOFError:
            print()
            return
        if not interactive and not line:
            return
        if line.strip():
            yield line.strip()
