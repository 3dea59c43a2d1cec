"""``rule:instructions``: a response is correct if it follows every instruction in IFEval's two columns."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from typing import Any, ClassVar

from raft.core.errors import UserError, brief, nearest
from raft.core.requirements import install_libraries
from raft.data.dialects import structured
from raft.rewards.instructions.checks import CHECKS, RELATIONS
from raft.rewards.instructions.language import PACKAGES, languages
from raft.rewards.source import Candidate, NoScore, Wrong

IDS, ARGUMENTS = "instruction_id_list", "kwargs"
_BY_CHARACTER = "it does not mark where words or sentences end; rule:length,unit=characters limits the length"


@dataclass(frozen=True)
class Instructions:
    """-1 unless the answer follows all instructions of its prompt: IFEval's prompt-level strict accuracy.

    Attributes:
        loose: an instruction also counts if the answer follows it without its first line, last line or asterisks.
        partial: a wrong answer gets minus the fraction of the instructions that it misses.
    """

    loose: bool = False
    partial: bool = False
    correct_score: ClassVar[float] = 0.0
    is_checked_as_discard_rule: ClassVar[bool] = True
    needs: ClassVar[dict[str, str]] = {
        IDS: 'the kinds of instruction, such as ["punctuation:no_comma"]',
        ARGUMENTS: "an object of arguments for each instruction, such as [{}]",
    }

    def __post_init__(self) -> None:
        if missing := [name for name in PACKAGES if not find_spec(name)]:
            raise UserError(f"rule:instructions needs {' and '.join(missing)}: {install_libraries(*missing)}.")

    def can_check(self, candidate: Candidate) -> bool:
        """Whether the prompt has instructions."""
        return candidate.column(IDS) is not None

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Raise UserError for the first prompt whose instructions are unknown or have invalid arguments."""
        for prompt in filter(self.can_check, prompts):
            try:
                instructions_of(prompt)
            except ValueError as error:
                asked = "".join(message["content"] for message in prompt.messages[-1:])
                raise UserError(f"the prompt {brief(asked)}: {error}") from error

    def __call__(self, candidate: Candidate) -> float | NoScore:
        try:
            instructions = instructions_of(candidate)
        except ValueError as error:
            return NoScore("was given no valid instructions", str(error))
        answer = candidate.reading.answer or ""
        answer = candidate.response if answer == candidate.response.strip() else answer  # empty lines count
        texts = [text for text in (_loosened(answer) if self.loose else [answer]) if text.strip()]
        verdicts = [(name, check, _follows(check, texts)) for name, check in instructions]
        missed = [(name, check) for name, check, verdict in verdicts if verdict is False]
        if not missed:
            unclear = [name for name, _, verdict in verdicts if verdict is None]
            return NoScore(f"cannot check {unclear[0]} in this script", _BY_CHARACTER) if unclear else 0.0
        name, check = missed[0]
        details = [f"{key}={brief(value)}" for key, value in check.keywords.items()]
        details += [f"also {other}" for other, _ in missed[1:]]
        return Wrong(name, ", ".join(details), -len(missed) / len(instructions) if self.partial else -1.0)


def _follows(check: Callable[[str], bool | None], texts: Sequence[str]) -> bool | None:
    """Tell whether any of the texts follows an instruction; None if one may."""
    verdict: bool | None = False
    for result in map(check, texts):
        if result:
            return True
        verdict = None if result is None else verdict
    return verdict


def _loosened(answer: str) -> list[str]:
    lines = answer.split("\n")
    texts = [answer, *("\n".join(kept).strip() for kept in (lines[1:], lines[:-1], lines[1:-1]))]
    return [*dict.fromkeys([*texts, *(text.replace("*", "") for text in texts)])]


def instructions_of(candidate: Candidate) -> list[tuple[str, partial[bool | None]]]:
    """List the name and the check of each instruction of a prompt, or raise ValueError."""
    names, arguments = (structured(candidate.column(column)) for column in (IDS, ARGUMENTS))
    if not isinstance(names, list) or not names:
        raise ValueError(f"{IDS}: found {brief(names)}, expected a list of {Instructions.needs[IDS]}")
    if not isinstance(arguments, list) or len(arguments) != len(names):
        raise ValueError(f"{ARGUMENTS}: found {brief(arguments)}, expected a list of {len(names)}, one per instruction")
    return [(name, _bound(str(name), structured(given) or {})) for name, given in zip(names, arguments, strict=True)]


def _bound(name: str, given: object) -> partial[bool | None]:
    if name not in CHECKS:
        raise ValueError(f"{IDS}: found {name}, expected one of {', '.join(CHECKS)}.{nearest(name, CHECKS)}")
    if not isinstance(given, Mapping):
        raise ValueError(f"{ARGUMENTS} of {name}: found {brief(given)}, expected an object")
    check = CHECKS[name]
    _, *parameters = inspect.signature(check).parameters
    # Parquet gives every object the keys of all others, with null.
    if unknown := [key for key, value in given.items() if value and key not in parameters]:
        raise ValueError(f"{ARGUMENTS} of {name}: found {unknown[0]}, expected {', '.join(parameters) or 'none'}")
    return partial(check, **{key: _argument(key, given.get(key), f"{ARGUMENTS} of {name}") for key in parameters})


def _argument(key: str, value: Any, where: str) -> Any:
    """Check an argument by its name. lm-eval replaces a missing one by a random one, which cannot be a reward."""
    if key.startswith(("num_", "nth_")) or key.endswith("frequency"):
        if type(value) in (int, float) and value >= 0 and value % 1 == 0:  # pandas writes 3 as 3.0 next to a null
            return int(value)
        expected = "an integer >= 0"
    elif key.endswith("words"):
        if isinstance(value, list) and value and all(isinstance(word, str) and word for word in value):
            return value
        expected = "a list of words"
    else:
        choices = RELATIONS if key.endswith("relation") else languages() if key == "language" else ()
        if isinstance(value, str) and value.strip() and (not choices or value in choices):
            return value.strip()
        expected = f"one of {', '.join(choices)}" if choices else "a text"
    raise ValueError(f"{where}: {key}: found {brief(value)}, expected {expected}")
