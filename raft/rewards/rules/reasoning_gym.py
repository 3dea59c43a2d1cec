"""``rule:reasoning_gym``: a response is correct if the scorer of its reasoning-gym task gives it 1.

reasoning-gym is a library of generated puzzles. A *task* is one kind of puzzle, and its *scorer* is its method
``score_answer``. Each prompt stores the task's name and the generated puzzle, its *entry*, in the column
``GYM_COLUMN``. Some scorers pass an answer to ``eval``. This rule has no sandbox, so it refuses those tasks.
"""

import inspect
from ast import literal_eval
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from types import CodeType
from typing import Any, ClassVar

from raft.core.errors import UserError, brief
from raft.core.resources import GYM
from raft.data.files.gym_tasks import GYM_COLUMN, registry, task_of
from raft.rewards.code.programs import inside_tags
from raft.rewards.source import Candidate, NoScore, Wrong

_TASK_FIELD = f"{GYM_COLUMN}.task"
NONSENSE = "qzx"  # an answer that no scorer should accept
REMEDY = "Choose another task, or check the column answer with --reward rule:math or rule:exact"
CODE_RUNNERS = ("eval", "exec", "sympy", "subprocess")
"""Built-ins and packages that run a string as code. SymPy evaluates any string that it is given."""


@dataclass(frozen=True)
class ReasoningGym:
    """-1 unless the task's scorer gives 1 to the text in ``<answer>``, or to the whole answer without these tags.

    Attributes:
        partial: a wrong answer gets the scorer's partial credit, minus 1.
    """

    partial: bool = False
    correct_score: ClassVar[float] = 0.0
    needs: ClassVar[dict[str, str]] = {GYM_COLUMN: f"written by --dataset_path {GYM}TASK"}

    def __post_init__(self) -> None:
        registry()  # imports reasoning-gym, to report a missing package now and not after the first sampling

    def can_check(self, candidate: Candidate) -> bool:
        """Whether the prompt is from reasoning-gym."""
        return candidate.column(_TASK_FIELD) is not None

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Raise UserError for an invalid task, and for a scorer that would run a response or that accepts nonsense."""
        for prompt in filter(self.can_check, prompts):
            score = self(prompt.with_response(NONSENSE))  # also loads the task, and raises if that is invalid or unsafe
            if score == self.correct_score:
                task = prompt.column(_TASK_FIELD)
                raise UserError(f"{task}: the scorer of this task accepts {NONSENSE!r} as an answer. {REMEDY}")

    def __call__(self, candidate: Candidate) -> float | NoScore:
        if not self.can_check(candidate):
            return NoScore(f"was given no {GYM_COLUMN}", self.needs[GYM_COLUMN])
        task = _safe_task(str(candidate.column(_TASK_FIELD)))
        if not (answer := inside_tags(candidate.reading.answer or "", "answer").strip()):
            return Wrong("no answer")
        entry = literal_eval(candidate.column(f"{GYM_COLUMN}.entry"))  # stored as the text of a Python dictionary
        try:
            score = float(task.score_answer(answer, entry))
        except Exception as error:  # many scorers raise for an answer in another format
            return Wrong("unreadable answer", brief(error, 100))
        if score >= 1:
            return 0.0
        credit = max(score, 0) if self.partial else 0
        return Wrong("other answer", f"{brief(answer)} scores {score:.2g}", credit - 1.0)


def _safe_task(path: str) -> Any:
    """Load a task, or raise UserError if its scorer might run a response as code."""
    task = task_of(path)
    task_class: type = type(task)
    if name := _find_code_runner(task_class):
        raise UserError(
            f"{path}: the scorer of this task uses {name}, which may run a response as code outside a sandbox. "
            + REMEDY
        )
    return task


@cache
def _find_code_runner(task_class: Any) -> str | None:
    """Find one of ``CODE_RUNNERS`` in a task's scorer, or in the code of reasoning-gym that the scorer may call."""
    # Follow the names in the scorer's bytecode from function to function, without running any of them.
    pending, seen = [task_class.score_answer], set[Any]()
    while pending:
        function = inspect.unwrap(pending.pop())
        if function in seen or not inspect.isfunction(function):
            continue
        seen.add(function)
        for name in _referenced_names(function.__code__):
            if name.partition(".")[0] in CODE_RUNNERS:  # "eval", or a local import such as "sympy.parsing"
                return name
            # The name may be a global of the function's module, or a method of the task.
            for value in (function.__globals__.get(name), *(getattr(base, name, None) for base in task_class.__mro__)):
                module = value.__name__ if inspect.ismodule(value) else getattr(value, "__module__", None)
                package = str(module).partition(".")[0]
                if package in CODE_RUNNERS:  # such as parse_expr, which the module has imported from SymPy
                    return package
                if package == "reasoning_gym":
                    pending += _functions_in(value)
    return None


def _functions_in(value: Any) -> list[Any]:
    """List the functions of a class or a module, or the value itself if it is a function."""
    members = [value]
    if inspect.isclass(value) or inspect.ismodule(value):
        members = [member for _, member in inspect.getmembers(value, inspect.isroutine)]
    return [getattr(member, "__func__", member) for member in members if callable(member)]  # unwrap bound methods


def _referenced_names(code: CodeType) -> Iterator[str]:
    """Yield the globals, attributes and imports that code names, also in its nested functions."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _referenced_names(constant)
