"""Flags for tools and environments, and the user's code that they name. Does not import torch.

With any of ``--tools``, ``--environment`` and ``--reply``, the model *acts*: each sample is then an *episode*, a
conversation in which the user's code answers the model's turns.
"""

import inspect
import os
import re
from collections.abc import Callable, Mapping
from typing import Any

from raft.core.config import require
from raft.core.errors import UserError
from raft.core.flags import Group, argument
from raft.core.resources import PREFIX
from raft.data.reading import ForEnvironments, ReadingConfig
from raft.rewards.builtin_rules import from_options
from raft.rewards.code.rule import Runner
from raft.rewards.functions.loading import describe_error, load_function, load_module
from raft.rewards.sandboxes.jobs import Unsupported
from raft.rewards.spec import parse_options

Tools = dict[str, Callable[..., Any]]
OWN_PROMPTS = "raft:episodes"  # placeholder prompts, for an environment without a data set
ENVIRONMENT_REWARD = "environment=raft.rewards.source:of_environment"  # the result of get_reward, as a --reward
PYTHON_TOOL = "tool:python"  # the built-in tool that runs Python, in the sandbox of the reward rule:code
MAX_CHARACTERS = 2000  # of a program's printed output, since the model has to read that output
_BETWEEN_TOOLS = re.compile(r",(?!\w+=)")  # a comma, unless an option follows it, as in tool:python,sandbox=monty


class ActingConfig(Group):
    """Tools and environments (your own code, which runs with your rights: docs/tools.md)"""

    tools: list[str] = argument(
        [],
        "Functions that the model can call, with type annotations and docstrings: FILE.py or a module for all its "
        "public ones, or FILE.py:FUNCTION. tool:python[,sandbox=...] runs the model's programs in a sandbox. "
        "raft chat also takes a JSON file of schemas, and then only shows the calls.",
        metavar="CODE",
    )
    environment: list[str] = argument(
        [],
        "FILE.py:CLASS with reset(**row) and optionally get_reward(), created for each sample; its other public "
        "methods are tools. Several as NAME=FILE.py:CLASS, chosen by the column environment.",
        metavar="CODE",
        aliases=("environment_factory",),
    )
    reply: str | None = argument(
        None,
        "FILE.py:FUNCTION(messages, **row) that returns the next user message after a turn without calls, or None.",
        metavar="CODE",
    )
    max_turns: int = argument(4, "Maximum turns of the model in an episode.", ge=1)
    tool_timeout: float = argument(30.0, "Seconds after which a call's result is an error.", on_resume="free", gt=0)

    def check(self) -> None:
        is_named = len(self.environment) < 2 or all("=" in text for text in self.environment)
        require(is_named, "--environment: got several without names, expected NAME=FILE.py:CLASS for each.")

    @property
    def acts(self) -> bool:
        """Whether a sample is an episode."""
        return bool(self.tools or self.environment or self.reply)

    def reading(self, flags: ReadingConfig) -> ReadingConfig:
        """Return the settings for reading prompts. With an environment, rows may lack a prompt."""
        if self.environment:
            return ForEnvironments(**vars(flags))
        return flags

    def functions(self) -> Tools:
        """Load the tools of ``--tools``, by name."""
        # The flag parser has split the value at every comma, also inside one tool's options. Join those again:
        # ["a.py", "tool:python", "sandbox=monty"] becomes ["a.py", "tool:python,sandbox=monty"].
        targets = _BETWEEN_TOOLS.split(",".join(self.tools)) if self.tools else []
        loaded = [function for target in targets for function in _load_tools(target)]
        tools = {function.__name__: function for function in loaded}
        require(len(tools) == len(loaded), "--tools: got two functions of the same name, expected different names.")
        return tools

    def factories(self) -> Tools:
        """Load the environment classes or factories, by name. A single unnamed environment has the name ""."""
        parts = map(name_and_code, self.environment)
        return {name: load_function(target, "--environment") for name, target in parts}


def _load_tools(target: str) -> list[Any]:
    """Load one value of ``--tools``: the Python tool, one function, or all public functions of a module."""
    require(
        not names_data(target),
        f"--tools: got the data file {target}, expected Python code. Tools that do not run go into a column "
        "tools of your rows: see docs/calls.md.",
    )
    if target.partition(",")[0] == PYTHON_TOOL:
        return [load_python_tool(target)]
    if ":" in target:
        return [load_function(target, "--tools")]
    module = load_module(target, "--tools")
    functions = filter(inspect.isfunction, vars(module).values())
    public = [item for item in functions if item.__module__ == module.__name__ and not item.__name__.startswith("_")]
    require(bool(public), f"--tools: {target} defines no public function.")
    return public


def methods_of(environment: object) -> Tools:
    """Return the tools of an environment, by name: its public methods, except ``reset`` and ``get_reward``."""
    names = (name for name, _ in inspect.getmembers(type(environment), inspect.isroutine) if not name.startswith("_"))
    methods = {name: getattr(environment, name) for name in names if name not in ("reset", "get_reward")}
    return {name: method for name, method in methods.items() if inspect.ismethod(method)}


def schemas_for(tools: Mapping[str, Callable[..., Any]]) -> list[dict[str, Any]]:
    """Describe functions as transformers does; raise UserError if one lacks annotations or a docstring."""
    from transformers.utils import get_json_schema

    schemas = []
    for name, function in tools.items():
        try:
            schemas.append(get_json_schema(function)["function"])
        except Exception as error:  # its errors share no base class
            expected = "expected type annotations, and a docstring that describes each argument under Args:"
            raise UserError(f"the tool {name}: {describe_error(error)}; {expected}") from error
    return schemas


def name_and_code(text: str) -> tuple[str, str]:
    """Split ``[NAME=]CODE`` into a name, which may be empty, and the code.

    Both parts may contain ``=``, so split at the first ``=`` that an existing file follows, or else at the last ``=``.
    """
    if _names_existing_file(text):  # runs/lr=1/env.py:Game
        return "", text
    for offset, character in enumerate(text):
        if character == "=" and _names_existing_file(text[offset + 1 :]):  # game=runs/lr=1/env.py:Game
            return text[:offset], text[offset + 1 :]
    name, _, code = text.rpartition("=")  # a module, as in game=package.module:Game
    return name, code


def _names_existing_file(code: str) -> bool:
    """Whether the file of ``FILE.py`` or ``FILE.py:CLASS`` exists."""
    return os.path.isfile(code.rpartition(":")[0] or code)


def names_data(target: str) -> bool:
    """Whether a value of ``--tools`` is a data file with tool schemas, and not code that defines tools."""
    is_bundled_data = target.startswith(PREFIX)  # raft:NAME
    # The pattern matches names such as tools.json and tools.jsonl.gz.
    return is_bundled_data or bool(re.search(r"\.(json|jsonl|ndjson|parquet)(\.(gz|bz2|xz|zst))?\Z", target))


def load_python_tool(text: str) -> Callable[[str], str]:
    """Build the tool from ``tool:python[,option=value]``; raise UserError unless its sandbox works."""
    flag = f"--tools {text}"
    options = parse_options(text.partition(",")[2], flag)
    runner = from_options(Runner, PYTHON_TOOL, options, flag)
    try:
        runner.start()
    except UserError as error:
        raise UserError(f"{flag}: {error}") from error

    def python(code: str) -> str:
        """Run a Python program and return what it prints. It keeps nothing from earlier calls, and has no network.

        Args:
            code: the program
        """
        try:
            outcome = runner.run(code)
        except Unsupported as error:
            return f"not supported: {error}"
        printed, half = outcome.stdout.rstrip(), MAX_CHARACTERS // 2
        if len(printed) > MAX_CHARACTERS:
            printed = f"{printed[:half]}\n({len(printed) - MAX_CHARACTERS} characters skipped)\n{printed[-half:]}"
        failure = f"{outcome.failure}: {outcome.message}".removesuffix(": ")
        return "\n".join(part for part in (printed, failure) if part) or "(the program printed nothing)"

    return python
