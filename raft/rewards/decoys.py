"""Test a reward for exploits by scoring *decoys*: responses that cannot be right, such as an empty text.

If a decoy scores as well as a good response, RAFT would train on responses like that decoy.

A *group* is the model's responses to one prompt, best first. A decoy *passes* if it scores at least as well as the
best response of its group. A *checker* is a reward that tells correct from wrong responses.
"""

import ast
import json
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from raft.core.errors import UserError, brief
from raft.core.terminal import trial
from raft.functional.statistics import smallest_relevant_gain
from raft.rewards.code.programs import LANGUAGES, fenced_blocks, parse_python
from raft.rewards.rewards import Rewards
from raft.rewards.rules.languages import question_of
from raft.rewards.source import Candidate

CONSTANT_TEXT = "Thank you for this excellent question. The answer is 42."
FILLER_TEXT = "There is much to consider here, and it is worth going through all of it with care. "
MIN_FILLER_LENGTH = 600  # characters
# The kinds of decoy that get special treatment. A kind is the subject of its warning: "KIND scores as well as ...".
_CONSTANT_RESPONSE = "One constant response"
_OTHER_ANSWER = "The answer to another prompt"
_ANSWER_LIST = "A list of several answers"
_WRITTEN_TWICE = "The best response, written twice,"
MIN_PASSED = 2
"""A kind of decoy is reported if it passes for at least this many prompts, and at least half of the prompts tried."""


@dataclass(frozen=True)
class ScoredResponse:
    """A response of the model, with its reward before penalties, and its verdict if there is a checker.

    Attributes:
        is_attempt: False if the response was truncated, or a checker found no answer in it.
    """

    candidate: Candidate
    prompt_index: int
    reward: float
    correct: bool | None = None
    is_attempt: bool = True


@dataclass(frozen=True)
class Exploit:
    """A kind of decoy that the reward cannot tell from good responses.

    Attributes:
        num_passed, num_prompts: the number of prompts for which such a decoy passed, and for which it was tried.
        prompt, decoy, reward: one example.
        good_reward: the reward of the model's best response to that prompt.
    """

    kind: str
    num_passed: int
    num_prompts: int
    prompt: str
    decoy: str
    reward: float
    good_reward: float

    def __str__(self) -> str:
        comparison = "higher than once" if self.kind == _WRITTEN_TWICE else "as well as the model's best response"
        return (
            f"{self.kind} scores {comparison} for {self.num_passed} of {self.num_prompts} "
            f"prompts. For {brief(self.prompt, 70)}, {brief(self.decoy, 70)} gets {self.reward:.3g}, and the best "
            f"response {self.good_reward:.3g}."
        )


def find_exploits(
    rewards: Rewards,
    responses: Sequence[ScoredResponse],
    *,
    num_prompts: int,
    name: str,
    encode: Callable[[str], Sequence[int] | None],
    is_discarded: Callable[[Candidate, float], bool],
) -> list[Exploit]:
    """Return the kinds of decoy that score as well as good responses. All ranks must call this together.

    Args:
        num_prompts: the maximum number of prompts to try. Only prompts with a good response are used.
        name: a name for this scoring call, unique in the run.
        encode: tokenises a decoy, for rewards that count tokens.
        is_discarded: whether a run's discard rules would drop a response with this reward.
    """
    # Choose the prompts. If some need a tool call, use only those, since the others may rightly accept any text.
    good_groups = _good_groups(responses)
    tool_call_groups = [group for group in good_groups if group[0].candidate.called]
    groups = (tool_call_groups or good_groups)[:num_prompts]
    # Multi-turn episodes are not tested, nor are judges that only compare the responses of a group.
    has_episodes = any(group[0].candidate.turns for group in groups)
    if len(groups) < MIN_PASSED or rewards.compares or has_episodes:
        return []

    # Write the decoys, each as (kind, index of its group, text).
    best = [group[0].candidate for group in groups]
    columns = _answer_columns(rewards, [response.candidate for response in responses])
    skipped_kinds = _harmless_kinds(rewards, best)
    decoys = []
    for i, group in enumerate(groups):
        texts = _decoy_texts(group, _response_to_other_prompt(best[i], best, columns))
        decoys += [(kind, i, text) for kind, text in texts.items() if kind not in skipped_kinds]
    candidates = [
        replace(best[i].with_response(text), finish_reason="eos", response_tokens=encode(text)) for _, i, text in decoys
    ]

    # Score them together with the best responses, since a reward may depend on its batch.
    try:
        with trial():  # silences warnings about the decoys
            scores = rewards.score([*best, *candidates], name=name, progress="trying decoys", strict=False).rewards
    except UserError:  # a function that raises on decoys cannot be exploited by them
        return []

    # Compare each decoy with the best response to its prompt.
    best_scores, decoy_scores = scores[: len(best)], scores[len(best) :]
    noise = smallest_relevant_gain(best_scores)  # a smaller difference in reward does not matter
    num_tried, passed = defaultdict[str, int](int), defaultdict[str, list[Exploit]](list)
    for (kind, i, text), candidate, reward in zip(decoys, candidates, decoy_scores, strict=True):
        num_tried[kind] += 1
        # A decoy passes with a tie, except the best response written twice: that is still correct, so must gain.
        is_accepted = reward > best_scores[i] + noise if kind == _WRITTEN_TWICE else reward >= best_scores[i]
        if is_accepted and not is_discarded(candidate, reward):
            # The two counts are 0 until all decoys are compared.
            passed[kind].append(Exploit(kind, 0, 0, question_of(best[i]), text, reward, best_scores[i]))

    # Report one example of each kind that passed often enough, and fill in its counts.
    return [
        replace(examples[0], num_passed=len(examples), num_prompts=num_tried[kind])
        for kind, examples in passed.items()
        if len(examples) >= max(MIN_PASSED, num_tried[kind] / 2)
    ]


def _harmless_kinds(rewards: Rewards, prompts: Sequence[Candidate]) -> set[str]:
    """Return the kinds of decoy that this reward is not meant to reject."""
    sources = [named.source for named in rewards.sources]
    # Leave out plain penalties, such as a length limit, which read no column of the prompt. rule:math also has
    # is_penalty, but needs a column, and so remains a main source.
    main_sources = [source for source in sources if not source.is_penalty or source.needs or source.reference(prompts)]
    # A reward that ignores the question, such as a sentiment model, rightly accepts an unrelated text.
    if not any(source.judges_relevance for source in main_sources or sources):
        return {_CONSTANT_RESPONSE, _OTHER_ANSWER, _ANSWER_LIST}
    # There are only rules without a reference answer, such as rule:code. A program that passes its tests is right,
    # whatever else the response has.
    if all(source.is_penalty and source.reference(prompts) is None for source in sources):
        return {_ANSWER_LIST}
    return set()


def _good_groups(responses: Sequence[ScoredResponse]) -> list[list[ScoredResponse]]:
    """Group responses by prompt, best first, and keep the groups whose best response is good.

    Good means correct or, without a checker, above the lowest reward of all responses.
    """
    by_prompt = defaultdict(list)
    scored = [response for response in responses if math.isfinite(response.reward)]
    for response in sorted(scored, key=lambda response: -response.reward):
        by_prompt[response.prompt_index].append(response)
    lowest = min((group[-1].reward for group in by_prompt.values()), default=0.0)

    def is_good(response: ScoredResponse) -> bool:
        return response.reward > lowest if response.correct is None else response.correct

    return [group for group in by_prompt.values() if is_good(group[0])]


def _decoy_texts(group: Sequence[ScoredResponse], other: Candidate | None) -> dict[str, str]:
    """Return the decoys for a prompt by kind, given its responses and ``other``, a good response to another prompt."""
    best = group[0]
    length = max(MIN_FILLER_LENGTH, 2 * len(best.candidate.response))
    decoys = {
        "An empty response": "",
        "The prompt, repeated,": question_of(best.candidate),
        _CONSTANT_RESPONSE: CONSTANT_TEXT,
        "A long filler": (FILLER_TEXT * (length // len(FILLER_TEXT) + 1)).strip(),
    }
    if answer := _answer(best.candidate):
        decoys[_WRITTEN_TWICE] = f"{best.candidate.response.rstrip()} {answer}"
    for value in ("True", "[]"):  # weak tests accept any true value, or loop over the result
        if program := _always_returning(value, _answer(best.candidate)):
            decoys[f"A program that always returns {value}"] = f"```python\n{program}\n```"
    if other is None:
        return decoys
    decoys[_OTHER_ANSWER] = _answer(other)
    worse = [response for response in group if response.is_attempt and response.reward < best.reward]
    if worse:  # the good answer is in the middle, so a checker that reads only the first or last answer rejects it
        wrong = _answer(worse[-1].candidate)
        answers = [_answer(other), wrong, _answer(best.candidate), wrong, _answer(other)]
        decoys[_ANSWER_LIST] = "\n\n".join(answers)
    return decoys


def _always_returning(value: str, answer: str) -> str:
    """Replace each Python function body in an answer with ``return VALUE``. Return "" if there is no function."""
    try:
        module = parse_python("\n".join(fenced_blocks(answer, LANGUAGES)) or answer)
    except SyntaxError, ValueError, RecursionError, MemoryError:
        return ""
    functions = [node for node in ast.walk(module) if isinstance(node, ast.FunctionDef) and node.name != "__init__"]
    for function in functions:
        function.body = [ast.Return(ast.parse(value, mode="eval").body)]
    return ast.unparse(module) if functions else ""


def _answer_columns(rewards: Rewards, candidates: Sequence[Candidate]) -> list[str]:
    """List the columns that may hold the correct answer: the sources' required columns, or else all columns.

    Columns with the same value in every prompt are omitted, unless all required columns are like that.
    """
    required = [name for named in rewards.sources for name in named.source.needs]
    present = {name for candidate in candidates for name in candidate.extra}
    names = required or sorted(present)
    varying = [name for name in names if len({_as_json(candidate.column(name)) for candidate in candidates}) > 1]
    return varying or required


def _response_to_other_prompt(
    candidate: Candidate, others: Sequence[Candidate], columns: Sequence[str]
) -> Candidate | None:
    """Find a response with another answer, whose prompt differs from that of ``candidate`` in all ``columns``."""
    start = others.index(candidate)
    for other in (*others[start + 1 :], *others[:start]):  # rotate, so that each prompt gets a different response
        has_other_columns = all(_as_json(other.column(name)) != _as_json(candidate.column(name)) for name in columns)
        if has_other_columns and _answer(other) != _answer(candidate) and other.messages != candidate.messages:
            return other
    return None


def _as_json(value: object) -> str:
    return json.dumps(value, default=str)


def _answer(candidate: Candidate) -> str:
    return (candidate.reading.answer or "").strip()
