"""Reward functions written for verl: ``compute_score(data_source, solution_str, ground_truth, extra_info)``.

This file must not name TRL's extra arguments, because a function gets those that its file mentions.
"""

import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from numbers import Real
from typing import Any

from raft.core.concurrency import completed
from raft.core.errors import UserError
from raft.core.terminal import is_trial, warn_once
from raft.data.nested_values import parse_nested
from raft.rewards.functions.trl_arguments import source_text
from raft.rewards.source import signature_of

RESPONSES = ("solution_str", "solution_strs", "predict_str", "model_output")
"""Parameter names under which verl functions take the response."""
TRUTHS = ("ground_truth", "answer")
"""Columns with the correct answer, for rows without ``reward_model.ground_truth``."""
_MARKER = re.compile(r"Assistant:|ASSISTANT:|<\|im_start\|>assistant|\[/INST\]|<start_of_turn>model|<.Assistant.>")
"""Markers that end a prompt. A function that contains one probably expects the prompt before the response."""
_NUM_EQUAL, _NUM_EQUAL_WITH_MARKER = 64, 8  # identical failing scores before a warning


def is_of_verl(parameters: Mapping[str, inspect.Parameter]) -> bool:
    """Whether a function with these parameters expects verl's arguments."""
    native_names = parameters.keys() & {"responses", "completions", "prompts", "final_answers", "response_tokens"}
    return not native_names and any(name in parameters for name in RESPONSES)


def adapted(function: Callable[..., Any], flag: str) -> Callable[..., list[Any]]:
    """Wrap a verl function, per response or batched (``solution_strs``), as a reward function of this toolkit."""
    parameters = signature_of(function).parameters
    is_batched = "solution_strs" in parameters
    takes_all = any(entry.kind is entry.VAR_KEYWORD for entry in parameters.values())

    first_scores: list[Any] = []
    cause = lacks_prompt(function)
    num_before_warning = _NUM_EQUAL_WITH_MARKER if marker_in(function) else _NUM_EQUAL

    def warn_if_constant(scores: Sequence[Any]) -> None:
        """Warn if the first scores are all the same failure."""
        if is_trial() or len(first_scores) >= num_before_warning:
            return
        first_scores.extend(score if isinstance(score, Real) else None for score in scores)
        score, *others = {*first_scores} or {None}
        if len(first_scores) >= num_before_warning and not others and score is not None and score <= 0:
            warn_once(f"{flag}: the first {len(first_scores)} responses all got {float(score):g}. {cause}")

    def call(arguments: Mapping[str, Any]) -> Any:
        standard_names = (
            [name + "s" * is_batched for name in ("data_source", "ground_truth", "extra_info")] if takes_all else []
        )
        passed = {name: value for name, value in arguments.items() if name in (*parameters, *standard_names)}
        try:
            signature_of(function).bind(**passed)
        except TypeError as error:
            raise UserError(f"{flag}: {error}; available: {', '.join(arguments)}.") from None
        return completed(function(**passed))

    def scores(completions: Sequence[Any], log_extra: Callable[..., None], **columns: Any) -> list[Any]:
        texts = ["".join(message.get("content") or "" for message in messages) for messages in completions]
        rows = [{name: values[i] for name, values in columns.items()} for i in range(len(texts))]
        calls = [_verl_arguments(text, row, flag, parameters) for text, row in zip(texts, rows, strict=True)]
        if is_batched:
            results = [*call({f"{name}s": [entry[name] for entry in calls] for name in calls[0]})]
        else:
            results = [*map(call, calls)]
        result_dicts = [result if isinstance(result, Mapping) else {} for result in results]
        for name in dict.fromkeys(name for entry in result_dicts for name in entry if name != "score"):
            if getattr(function, "independent", False) is True:
                warn_once(f"{flag}: {name} is not recorded, because an independent function gives only its score")
            else:
                log_extra(name, [entry.get(name) for entry in result_dicts])
        warn_if_constant(numbers := [_score(result) for result in results])
        return numbers

    return scores


def marker_in(function: Callable[..., Any]) -> str | None:
    """Return the first chat marker, such as "Assistant:", in a function's file; None if there is none."""
    match = _MARKER.search(source_text(function))
    return match[0] if match else None


def lacks_prompt(function: Callable[..., Any]) -> str:
    """Return the hint for a function that expects the prompt before the response."""
    name = next(name for name in RESPONSES if name in signature_of(function).parameters)
    marker = marker_in(function)
    sought = f'"{marker}"' if marker else "a part of the prompt"
    return f"{name} holds only the response, without the prompt. If the function looks for {sought}, remove that step."


def _verl_arguments(text: str, row: Mapping[str, Any], flag: str, parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Build verl's keyword arguments for one response, from its text and its prompt's columns."""
    reward_model = parse_nested(row.get("reward_model"))
    truths = [reward_model.get(TRUTHS[0]) if isinstance(reward_model, Mapping) else None, *map(row.get, TRUTHS)]
    truth = next((value for value in truths if value is not None), None)
    if not {"reward_model", *TRUTHS} & row.keys() and any(name.startswith(TRUTHS[0]) for name in parameters):
        raise UserError(
            f"{flag}: no prompt has a ground truth, expected the column reward_model, {' or '.join(TRUTHS)}."
        )
    name = next(name for name in RESPONSES if name in parameters).removesuffix("s")
    context = {"data_source": row.get("data_source"), "extra_info": parse_nested(row.get("extra_info")) or {}}
    return {name: text, "ground_truth": truth, **context}


def _score(result: Any) -> Any:
    """Extract the score from a verl result: a dictionary with ``score``, a tuple, or a number."""
    if isinstance(result, Mapping) and "score" in result:
        return result["score"]
    return result[0] if isinstance(result, tuple | list) and result else result
