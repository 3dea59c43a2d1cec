"""Find the Python program in a response, among its Markdown code blocks and tags, and parse Python code.

``program_of`` is the entry point. A task has either *assertions*, which call functions of the program by name, or
*stdin/stdout tests*, which run it as a script. ``names`` lists what the assertions call, and is None for the latter.
"""

import ast
import re
import symtable
import textwrap
import threading
import warnings
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from raft.rewards.rules.languages import question_of
from raft.rewards.source import Candidate

LANGUAGES = ("python", "python3", "py", "py3")
_FUTURE_IMPORT = re.compile(r"^from __future__ import .*\n", re.MULTILINE)  # "from __future__ import annotations\n"
# "import os, re", "from a import *"
_IMPORT = re.compile(r"^(?:import [\w., ]+|from [\w.]+ import [\w*, ]+)$", re.MULTILINE)
_BETWEEN_NAMES = re.compile(r"[ ,.]+")  # "os.path, re"
# "input()", "sys.stdin", "open(0)", outside a comment
_READS_STDIN = re.compile(r"^[^#\n]*?(?:\binput\b|stdin|open\(0)", re.MULTILINE)
# "def add", "class Stack", "add = lambda"
_DEFINITION = re.compile(r"^(?:(?:async +)?def|class) +(\w+)|^(\w+) *= *lambda\b", re.MULTILINE)
_START_OF_CODE = re.compile(r"^(?:from|import|def) ", re.MULTILINE)  # "def add(a, b):"


# The fence, its language and the rest of the line: "```python", "~~~"
_OPENING_FENCE = re.compile(r"(```+|^[ \t]*~~~+)[ \t]*([\w+#.-]*)(.*)")
_FENCE_WITH_LANGUAGE = re.compile(r"[ \t]*```+[A-Za-z]")  # "```python"
PARSE_ERRORS = (SyntaxError, ValueError, RecursionError, MemoryError)
_PARSE_LOCK = threading.Lock()  # the filters of warnings are shared by all threads


def program_of(candidate: Candidate, names: Collection[str] | None) -> str:
    """Return the program in the answer's code blocks, or else the answer's whole text.

    If the prompt ends with a function that has no body, the result includes the prompt's code, and the answer may be
    just that body.

    Args:
        names: the names that the assertions need from the program; None for stdin/stdout tests.
    """
    answer = _text_with_code(candidate)
    blocks = fenced_blocks(answer, LANGUAGES)
    program = _join_blocks(blocks, names) if blocks else answer
    dedented = textwrap.dedent(program).strip()
    if names is None or not dedented:
        return dedented

    # If the prompt ends with an unfinished function, as in HumanEval, combine the code with the prompt's.
    prompt_code, function = _unfinished_function(question_of(candidate))
    if function is None:
        return dedented
    if function.name in _defined_names(dedented):  # the answer has the whole function, so add only what precedes it
        return preceded_by(_lines_before(function, prompt_code), dedented)
    return prompt_code + _indented_body(program, was_fenced=bool(blocks))  # the answer is only the body


def _text_with_code(candidate: Candidate) -> str:
    """Narrow a response to the part that has its code: after its thoughts, and inside any ``<answer>`` tag."""
    answer = candidate.reading.answer or ""
    if answer == candidate.completion.strip():  # no thoughts: use the unstripped text, to keep the first indent
        answer = candidate.completion
    # If the prompt ends inside a code block, the response starts with code, and its first fence closes that block.
    prompt_opens_block = question_of(candidate).count("```") % 2 == 1
    before_fence, _, after_fence = answer.partition("```")
    if prompt_opens_block and before_fence.strip() and after_fence[:1].isspace():
        answer = before_fence
    return inside_tags(answer, "answer")


def _indented_body(body: str, *, was_fenced: bool) -> str:
    """Indent the body of a function, unless its first line is indented already."""
    first_line, *other_lines = body.strip("\n").split("\n")
    if first_line[:1].isspace():
        return body
    # Stripping a response removes only the indent of its first line: "total = a + b\n    return total".
    if not was_fenced and all(line[:1].isspace() or not line for line in other_lines):
        return f"    {body.strip()}"
    return textwrap.indent(body, "    ")


def prompt_helpers(candidate: Candidate) -> str:
    """Return the prompt's code before the function that it asks for; nothing if it does not end with a function."""
    prompt_code, function = _unfinished_function(question_of(candidate))
    return "\n".join(_lines_before(function, prompt_code)) if function else ""


def preceded_by(lines: Sequence[str], program: str) -> str:
    """Put lines before a program, but after its imports from ``__future__``, which must come first."""
    return "\n".join([*_FUTURE_IMPORT.findall(program), *lines, _FUTURE_IMPORT.sub("", program)])


def _lines_before(function: ast.FunctionDef, code: str) -> list[str]:
    first_line = min([function.lineno, *(node.lineno for node in function.decorator_list)])
    return code.split("\n")[: first_line - 1]


def _join_blocks(blocks: Sequence[str], names: Collection[str] | None) -> str:
    """Choose the main code block, and join it with the blocks that define what it or the tests need.

    The main block is the last block that defines one of ``names``. For stdin/stdout tests, it is the last block that
    reads stdin, directly or through the blocks that it needs.
    """
    if len(blocks) == 1:
        return blocks[0]
    # For each block, the global names that it defines, and those that it needs from elsewhere.
    defines, needs = zip(*map(_global_names_if_valid, blocks), strict=True)
    for main in reversed(range(len(blocks))):
        if names is None:  # stdin/stdout tests
            program = "\n".join(blocks[index] for index in _needed_blocks(defines, needs, main, ()))
            if not _READS_STDIN.search(program):
                continue
        else:
            if not _defined_names(blocks[main]) & {*names}:
                continue
            # The main block goes last, so that its definitions win when the tests run.
            helpers = [blocks[index] for index in _needed_blocks(defines, needs, main, names) if index != main]
            program = "\n".join([*helpers, blocks[main]])
        return preceded_by(_used_imports(blocks[:main], program), program)
    return blocks[-1]


def _global_names_if_valid(block: str) -> tuple[set[str], set[str]]:
    try:
        return global_names(block)
    except PARSE_ERRORS:  # an invalid draft provides only imports
        return set(), set()


def _needed_blocks(
    defines: Sequence[set[str]], needs: Sequence[set[str]], main: int, names: Collection[str]
) -> list[int]:
    """Return the sorted indices of ``main`` and the blocks it needs, preferring the nearest earlier definition.

    If blocks 0 and 1 both define ``helper``, and the main block 2 calls it, the result is ``[1, 2]``.

    Args:
        defines: the global names that each block defines.
        needs: the global names that each block only reads.
        names: the names that the tests need.
    """
    chosen, others = {main}, [*reversed(range(main)), *range(main + 1, len(defines))]
    while True:
        needed = {*names}.union(*(needs[index] for index in chosen))
        missing = needed.difference(*(defines[index] for index in chosen))
        provider = next((index for index in others if defines[index] & missing), None)
        if provider is None:
            return sorted(chosen)
        chosen.add(provider)


def _used_imports(blocks: Sequence[str], program: str) -> list[str]:
    """List the imports in earlier blocks that a program uses, or that import ``*``."""
    used = words_in(program) | {"*"}
    lines = [line for block in blocks for line in _IMPORT.findall(block) if "__future__" not in line]
    # Compare the words after "import": "import numpy as np" is kept if the program has "numpy", "as" or "np".
    return [line for line in lines if used & {*_BETWEEN_NAMES.split(line.rpartition("import ")[2])}]


def _defined_names(code: str) -> set[str]:
    """Return the functions and classes that code defines at its top level, even if it has a syntax error."""
    return {def_name or lambda_name for def_name, lambda_name in _DEFINITION.findall(code)}


def _unfinished_function(question: str) -> tuple[str, ast.FunctionDef | None]:
    """Return the prompt's code and its last function, if that has no body yet; otherwise ``("", None)``.

    A docstring, ``pass``, ``...`` and imports do not count as a body.
    """
    # The code may be the whole prompt, its last code block, or all from the first "def", "import" or "from" on.
    possible_code = [question, *fenced_blocks(question, LANGUAGES)[-1:]]
    if start := _START_OF_CODE.search(question):
        possible_code.append(question[start.start() :])
    for text in map(str.rstrip, possible_code):
        code = f"{text}\n    pass\n" if text.endswith(":") else f"{text}\n"
        with suppress(IndexError, *PARSE_ERRORS):
            last = parse_python(code).body[-1]
            if isinstance(last, ast.FunctionDef) and all(map(_does_nothing, last.body)):
                return code, last
    return "", None


def _does_nothing(node: ast.stmt) -> bool:
    is_constant = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_constant or isinstance(node, ast.Pass | ast.Import | ast.ImportFrom)


def fenced_blocks(answer: str, languages: Collection[str]) -> list[str]:
    """Return the Markdown blocks tagged with one of ``languages``, else the untagged ones. The last may be unclosed."""
    blocks = [*_all_fenced_blocks(answer)]
    tagged = [text for language, text in blocks if language in languages]
    untagged = [text for language, text in blocks if not language]
    return [textwrap.dedent(text) for text in tagged or untagged if text.strip()]


@dataclass
class _OpenBlock:
    """A Markdown code block whose closing fence has not been read yet."""

    fence: str
    language: str
    max_indentation: int  # of the closing fence; a fence further to the right is part of a docstring
    lines: list[str] = field(default_factory=list)

    def is_closing_line(self, line: str) -> bool:
        """Whether a line starts with the closing fence."""
        return line.lstrip().startswith(self.fence) and _indentation(line) <= self.max_indentation

    def is_code_with_closing_fence(self, line: str) -> bool:
        """Whether the closing fence directly follows a line of code. A fence in a comment does not count."""
        return line.rstrip().endswith(self.fence) and line.strip() != self.fence and "#" not in line


def _all_fenced_blocks(answer: str) -> Iterator[tuple[str, str]]:
    """Yield the language and the text of each block."""
    block: _OpenBlock | None = None
    for line in answer.replace("\r\n", "\n").split("\n"):
        # Look for an opening fence outside a block. Also do so at "```python" if the open block is still empty: the
        # earlier fence was then only a mention, as in "I put the code between ``` marks:".
        if block is None or (_FENCE_WITH_LANGUAGE.match(line) and not any(block.lines)):
            if opening := _OPENING_FENCE.search(line):
                # The groups are the fence, the language and the rest of the line.
                block = _OpenBlock(opening[1].strip(), opening[2].lower(), max_indentation=_indentation(line) + 3)
                code, closing_fence, _ = opening[3].partition(block.fence)
                if closing_fence:  # the whole block is on this line
                    yield block.language, code
                    block = None
        elif block.is_closing_line(line):
            yield block.language, "\n".join(block.lines)
            block = None
        elif block.is_code_with_closing_fence(line):
            yield block.language, "\n".join([*block.lines, line.rstrip().removesuffix(block.fence)])
            block = None
        else:
            block.lines.append(line)
    if block is not None:  # the answer ends inside a block
        yield block.language, "\n".join(block.lines).rstrip().removesuffix(block.fence)


def _indentation(line: str) -> int:
    return len(line.expandtabs(4)) - len(line.expandtabs(4).lstrip())


def inside_tags(answer: str, *tags: str) -> str:
    """Narrow an answer to the text in its last ``<tag>...</tag>``, for each tag in turn. Keep it if it has no such tag.

    The closing tag may be missing, since a stop string removes it. An opening tag is only a mention, and is ignored,
    if it follows a quotation mark, or if it is unclosed and follows a code block or a ``\\boxed``.
    """
    for tag in tags:
        head, closing_tag, _ = answer.rpartition(f"</{tag}>")
        before, opening_tag, inner = (head if closing_tag else answer).rpartition(f"<{tag}>")
        is_mention = before.endswith(("'", '"')) or (not closing_tag and ("```" in before or "\\boxed" in before))
        if opening_tag and not is_mention:
            answer = inner
    return answer


@contextmanager
def _without_warnings() -> Iterator[None]:
    """Silence Python's warnings about the style of parsed code."""
    with _PARSE_LOCK, warnings.catch_warnings(action="ignore"):
        yield


def parse_python(code: str) -> ast.Module:
    """Parse the code of a model or a user. Raises one of ``PARSE_ERRORS``."""
    with _without_warnings():
        return ast.parse(code)


def global_names(code: str) -> tuple[set[str], set[str]]:
    """Return the global names that code defines, and those that it only reads. Raises one of ``PARSE_ERRORS``."""
    with _without_warnings():
        module = symtable.symtable(code, "<code>", "exec")
    scopes, referenced, defined = [module], set(), set()
    for scope in scopes:  # the list grows by the nested scopes
        scopes += scope.get_children()
        for symbol in scope.get_symbols():
            if scope is not module and not symbol.is_global():
                continue
            if symbol.is_assigned() or symbol.is_imported():
                defined.add(symbol.get_name())
            else:
                referenced.add(symbol.get_name())
    return defined, referenced - defined


def unparse(statements: list[ast.stmt]) -> str:
    """Return the code of statements."""
    return ast.unparse(ast.Module(statements, []))


def walk_all(nodes: Iterable[ast.AST]) -> list[ast.AST]:
    """List the nodes and all their descendants."""
    return [descendant for node in nodes for descendant in ast.walk(node)]


def variable_names(nodes: Iterable[ast.AST]) -> set[str]:
    """Return the variables and functions that the nodes read or assign. Attributes do not count."""
    return {node.id for node in walk_all(nodes) if isinstance(node, ast.Name)}


def words_in(text: str) -> set[str]:
    """Return everything in a text that may be an identifier, also in strings, comments and prose."""
    return {*re.findall(r"\w+", text)}
