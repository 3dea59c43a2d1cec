"""``--tools tool:python``: the runner of ``rule:code`` as a tool."""

from __future__ import annotations

from collections.abc import Callable

from raft.core.errors import UserError
from raft.rewards.builtin_rules import from_options
from raft.rewards.code.rule import Runner
from raft.rewards.sandboxes.jobs import Unsupported
from raft.rewards.spec import rule_options

NAME = "tool:python"
MAX_CHARACTERS = 2000
"""The longest result, since the model has to read it."""


def load_python_tool(text: str) -> Callable[[str], str]:
    """Build the tool from ``tool:python[,option=value]``; raise UserError unless its sandbox works."""
    flag = f"--tools {text}"
    runner = from_options(Runner, NAME, rule_options(text.partition(",")[2], flag), flag)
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
