"""Find the Python program in a response."""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Collection, Sequence
from contextlib import suppress

from raft.rewards.code.assertions import parse
from raft.rewards.code.blocks import fenced_blocks, inside_tags
from raft.rewards.source import Candidate

LANGUAGES = ("python", "python3", "py", "py3")
_FUTURE = re.compile(r"^from __future__ import .*\n", re.MULTILINE)
_IMPORT = re.compile(r"^(?:import [\w., ]+|from [\w.]+ import [\w*, ]+)$", re.MULTILINE)
_CONSTANT = re.compile(r"^([A-Z][A-Z_0-9]*) *=", re.MULTILINE)
_READS = re.compile(r"^[^#\n]*?(?:\binput\b|stdin|open\(0)", re.MULTILINE)


def program_of(candidate: Candidate, names: Collection[str] | None) -> str:
    """Return the answer's last code block that the tests can use, or else its whole text.

    If the prompt is a function without a body, the program follows it, and may be that body.

    Args:
        names: that assertions use; None for tests with inputs and outputs.
    """
    answer = candidate.reading.answer or ""
    if answer == candidate.completion.strip():
        answer = candidate.completion  # with the indentation of its first line
    asked = next((turn["content"] for turn in reversed(candidate.messages) if turn["role"] == "user"), "")
    if asked.count("```") % 2 and not answer.lstrip().startswith("```") and answer.partition("```")[2][:1].isspace():
        answer = answer.partition("```")[0]  # it closes the block that the prompt has opened
    blocks = fenced_blocks(answer := inside_tags(answer, "answer"), LANGUAGES)
    program = _chosen(blocks, names) if blocks else answer
    whole = textwrap.dedent(program).strip()
    start, function = _unfinished_function(asked) if names is not None else ("", None)
    if not (function and whole):
        return whole
    if function.name in _defined(whole):  # it needs only the imports and helpers before that function
        before = start.split("\n")[: min([function.lineno, *(node.lineno for node in function.decorator_list)]) - 1]
        return "\n".join([*_FUTURE.findall(whole), *before, _FUTURE.sub("", whole)])
    first, *rest = program.strip("\n").split("\n")
    if first[:1].isspace():
        return start + program
    has_lost_indent = not blocks and all(line[:1].isspace() or not line for line in rest)
    return start + ("    " + program.strip() if has_lost_indent else textwrap.indent(program, "    "))


def _chosen(blocks: Sequence[str], names: Collection[str] | None) -> str:
    """Choose a block, and put before it the imports of earlier blocks, and the blocks whose definitions it needs."""
    fits = [bool(_READS.search(block) if names is None else _defined(block) & {*names}) for block in blocks]
    at = max((i for i, fit in enumerate(fits) if fit), default=len(blocks) - 1)
    program = blocks[at]
    for block in [*reversed(blocks[:at]), *blocks[at + 1 :]] if any(fits) else ():
        missing = {*re.findall(r"\w+", program), *(names or ())} - _defined(program) - {*_CONSTANT.findall(program)}
        if missing & {*_defined(block), *_CONSTANT.findall(block)}:
            program = f"{block}\n{program}"
    used = set(re.findall(r"\w+", program)) | {"*"}
    imports = [
        line
        for block in blocks[:at]
        for line in _IMPORT.findall(block)
        if used & {*re.split(r"[ ,.]+", line.rpartition("import ")[2])}
    ]
    return "\n".join([*(line for line in imports if any(fits) and "__future__" not in line), program])


def _defined(code: str) -> set[str]:
    found = re.findall(r"^(?:(?:async +)?def|class) +(\w+)|^(\w+) *= *lambda\b", code, re.MULTILINE)
    return {first or second for first, second in found}


def _unfinished_function(asked: str) -> tuple[str, ast.FunctionDef | None]:
    """Return the prompt's code and its last function, if that has no body yet."""
    first = re.search(r"^(?:from|import|def) ", asked, re.MULTILINE)
    for code in (asked, *fenced_blocks(asked, LANGUAGES)[-1:], asked[first.start() :] if first else ""):
        code = code.rstrip() + ("\n    pass\n" if code.rstrip().endswith(":") else "\n")
        with suppress(SyntaxError, ValueError, IndexError, RecursionError, MemoryError):
            last = parse(code).body[-1]
            if isinstance(last, ast.FunctionDef) and all(map(_does_nothing, last.body)):
                return code, last
    return "", None


def _does_nothing(node: ast.stmt) -> bool:
    is_constant = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_constant or isinstance(node, ast.Pass | ast.Import | ast.ImportFrom)
