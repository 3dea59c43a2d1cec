"""Find the Python program in a response."""

import ast
import re
import symtable
import textwrap
import threading
import warnings
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from raft.rewards.rules.languages import question_of
from raft.rewards.source import Candidate

LANGUAGES = ("python", "python3", "py", "py3")
_FUTURE = re.compile(r"^from __future__ import .*\n", re.MULTILINE)
_IMPORT = re.compile(r"^(?:import [\w., ]+|from [\w.]+ import [\w*, ]+)$", re.MULTILINE)
_READS_STDIN = re.compile(r"^[^#\n]*?(?:\binput\b|stdin|open\(0)", re.MULTILINE)


def program_of(candidate: Candidate, names: Collection[str] | None) -> str:
    """Return the program in the answer's code blocks, or else the answer's whole text.

    If the prompt ends with a function that has no body, the result includes the prompt's code, and the answer may be
    just that body.

    Args:
        names: the names that the assertions need from the program; None for stdin/stdout tests.
    """
    answer = candidate.reading.answer or ""
    if answer == candidate.completion.strip():
        answer = candidate.completion  # with the indentation of its first line
    question = question_of(candidate)
    if question.count("```") % 2 and not answer.lstrip().startswith("```") and answer.partition("```")[2][:1].isspace():
        answer = answer.partition("```")[0]  # it closes the block that the prompt has opened
    blocks = fenced_blocks(answer := inside_tags(answer, "answer"), LANGUAGES)
    program = _join_blocks(blocks, names) if blocks else answer
    dedented = textwrap.dedent(program).strip()
    prompt_code, function = _unfinished_function(question) if names is not None else ("", None)
    if not (function and dedented):
        return dedented
    if function.name in _defined_names(dedented):  # it needs only the imports and helpers before that function
        return preceded_by(_lines_before(function, prompt_code), dedented)
    first, *rest = program.strip("\n").split("\n")
    if first[:1].isspace():
        return prompt_code + program
    has_lost_indent = not blocks and all(line[:1].isspace() or not line for line in rest)
    return prompt_code + ("    " + program.strip() if has_lost_indent else textwrap.indent(program, "    "))


def helpers_of(candidate: Candidate) -> str:
    """Return the prompt's code before the function that it asks for; nothing if it does not end with a function."""
    prompt_code, function = _unfinished_function(question_of(candidate))
    return "\n".join(_lines_before(function, prompt_code)) if function else ""


def preceded_by(lines: Sequence[str], program: str) -> str:
    """Put lines before a program, but after its imports from ``__future__``, which must come first."""
    return "\n".join([*_FUTURE.findall(program), *lines, _FUTURE.sub("", program)])


def _lines_before(function: ast.FunctionDef, code: str) -> list[str]:
    first_line = min([function.lineno, *(node.lineno for node in function.decorator_list)])
    return code.split("\n")[: first_line - 1]


@dataclass(frozen=True)
class _Block:
    """A block of code, with the global names that it defines and those that it needs from elsewhere."""

    text: str
    defines: frozenset[str]
    needs: frozenset[str]

    @classmethod
    def of(cls, text: str) -> _Block:
        try:
            return cls(text, *map(frozenset, global_names(text)))
        except SyntaxError, ValueError, RecursionError, MemoryError:  # an invalid draft provides only imports
            return cls(text, frozenset(), frozenset())


def _join_blocks(texts: Sequence[str], names: Collection[str] | None) -> str:
    """Choose the main block, and join it with the blocks that define what it or the tests need.

    The main block is the last block that defines one of ``names``. For stdin/stdout tests, it is the last block that
    reads stdin, directly or through the blocks that it needs.
    """
    if len(texts) == 1:
        return texts[0]
    blocks = [*map(_Block.of, texts)]
    for main in reversed(range(len(blocks))):
        if names is not None and not _defined_names(texts[main]) & {*names}:
            continue
        chosen = _with_needed(blocks, main, names or ())
        if names is None and not _READS_STDIN.search("\n".join(texts[i] for i in chosen)):
            continue
        if names is not None:  # the main block goes last, so that its definitions win when the tests run
            chosen = sorted(chosen, key=lambda i: i == main)
        program = "\n".join(texts[i] for i in chosen)
        return preceded_by(_used_imports(texts[:main], program), program)
    return texts[-1]


def _with_needed(blocks: Sequence[_Block], main: int, names: Collection[str]) -> list[int]:
    """Return the sorted indices of ``main`` and the blocks it needs, preferring the nearest earlier definition."""
    chosen, others = {main}, [*reversed(range(main)), *range(main + 1, len(blocks))]
    while True:
        needed = {*names}.union(*(blocks[i].needs for i in chosen)).difference(*(blocks[i].defines for i in chosen))
        helper = next((i for i in others if i not in chosen and blocks[i].defines & needed), None)
        if helper is None:
            return sorted(chosen)
        chosen.add(helper)


def _used_imports(texts: Sequence[str], program: str) -> list[str]:
    """List the imports in earlier blocks that a program uses."""
    used = {*re.findall(r"\w+", program), "*"}
    lines = [line for text in texts for line in _IMPORT.findall(text) if "__future__" not in line]
    return [line for line in lines if used & {*re.split(r"[ ,.]+", line.rpartition("import ")[2])}]


def _defined_names(code: str) -> set[str]:
    matches = re.findall(r"^(?:(?:async +)?def|class) +(\w+)|^(\w+) *= *lambda\b", code, re.MULTILINE)
    return {def_name or lambda_name for def_name, lambda_name in matches}


def _unfinished_function(question: str) -> tuple[str, ast.FunctionDef | None]:
    """Return the prompt's code and its last function, if that has no body yet."""
    code_start = re.search(r"^(?:from|import|def) ", question, re.MULTILINE)
    for code in (
        question,
        *fenced_blocks(question, LANGUAGES)[-1:],
        question[code_start.start() :] if code_start else "",
    ):
        code = code.rstrip() + ("\n    pass\n" if code.rstrip().endswith(":") else "\n")
        with suppress(SyntaxError, ValueError, IndexError, RecursionError, MemoryError):
            last = parse_python(code).body[-1]
            if isinstance(last, ast.FunctionDef) and all(map(_does_nothing, last.body)):
                return code, last
    return "", None


def _does_nothing(node: ast.stmt) -> bool:
    is_constant = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_constant or isinstance(node, ast.Pass | ast.Import | ast.ImportFrom)


# ----------------------------------------------------------------------------------------------------------------------
# Markdown code blocks and tags such as ``<answer>``. Other rules use these helpers too.

_OPENING_FENCE = re.compile(r"(```+|^[ \t]*~~~+)[ \t]*([\w+#.-]*)(.*)")
_FENCE_WITH_LANGUAGE = re.compile(r"[ \t]*```+[A-Za-z]")


def fenced_blocks(answer: str, languages: Collection[str]) -> list[str]:
    """Return the Markdown blocks tagged with one of ``languages``, else the untagged ones. The last may be unclosed."""
    blocks = [*_blocks(answer)]
    tagged = [text for language, text in blocks if language in languages]
    return [textwrap.dedent(text) for text in tagged or [text for tag, text in blocks if not tag] if text.strip()]


def _blocks(answer: str) -> Iterator[tuple[str, str]]:
    """Yield the language and the text of each block. A fence at the end of a line of code closes it, too."""
    fence, language, lines, margin = "", "", list[str](), 0
    for line in answer.replace("\r\n", "\n").split("\n"):
        # If a fence with a language follows an empty block, the earlier fence was only mentioned in prose.
        if not fence or (_FENCE_WITH_LANGUAGE.match(line) and not any(lines)):
            if opening := _OPENING_FENCE.search(line):
                fence, language, lines = opening[1].strip(), opening[2].lower(), []
                margin = _indentation(line) + 3  # a fence further to the right is part of a docstring
                code, closing_fence, _ = opening[3].partition(fence)
                if closing_fence:
                    fence = ""
                    yield language, code
        elif line.lstrip().startswith(fence) and _indentation(line) <= margin:
            yield language, "\n".join(lines)
            fence = ""
        elif line.rstrip().endswith(fence) and line.strip() != fence and "#" not in line:
            yield language, "\n".join([*lines, line.rstrip().removesuffix(fence)])
            fence = ""
        else:
            lines.append(line)
    if fence:
        yield language, "\n".join(lines).rstrip().removesuffix(fence)


def _indentation(line: str) -> int:
    return len(line.expandtabs(4)) - len(line.expandtabs(4).lstrip())


def inside_tags(answer: str, *tags: str) -> str:
    """Narrow an answer to its last ``<tag>...</tag>``, for each tag. A stop string may have removed the closing tag.

    An opening tag is ignored if it follows a quotation mark, or if it is unclosed and follows a code block or a box.
    """
    for tag in tags:
        head, closing_tag, _ = answer.rpartition(f"</{tag}>")
        before, opening_tag, inner = (head if closing_tag else answer).rpartition(f"<{tag}>")
        is_mention = before.endswith(("'", '"')) or (not closing_tag and ("```" in before or "\\boxed" in before))
        answer = inner if opening_tag and not is_mention else answer
    return answer


_PARSE_LOCK = threading.Lock()


def parse_python(code: str) -> ast.Module:
    """Parse a user's code, without Python's warnings about its style. Raises SyntaxError or ValueError."""
    with _PARSE_LOCK, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return ast.parse(code)


def global_names(code: str) -> tuple[set[str], set[str]]:
    """Return the global names that code defines, and those that it only reads. Raises SyntaxError or ValueError."""
    with _PARSE_LOCK, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        scopes = [symtable.symtable(code, "<code>", "exec")]
    referenced, defined = set(), set()
    for scope in scopes:
        scopes += scope.get_children()
        for symbol in scope.get_symbols():
            if scope is not scopes[0] and not symbol.is_global():
                continue
            if symbol.is_assigned() or symbol.is_imported():
                defined.add(symbol.get_name())
            else:
                referenced.add(symbol.get_name())
    return defined, referenced - defined
