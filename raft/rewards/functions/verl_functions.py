"""Reward functions written for verl: ``compute_score(data_source, solution_str, ground_truth, extra_info)``."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from numbers import Real
from typing import Any

from raft.core._once import is_trial
from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.core.workers import completed
from raft.data.dialects import structured
from raft.rewards.functions.trl_arguments import source_text

RESPONSES = ("solution_str", "solution_strs", "predict_str", "model_output")
TRUTHS = ("ground_truth", "answer")
"""Columns with the correct answer, where a row has no ``reward_model.ground_truth``."""
_MARKER = re.compile(r"Assistant:|ASSISTANT:|<\|im_start\|>assistant|\[/INST\]|<start_of_turn>model|<.Assistant.>")
"""Ends of prompts, after which a function may look for the response."""
_NUM_EQUAL, _NUM_EQUAL_WITH_MARKER = 64, 8  # scores before a warning


def is_of_verl(parameters: Mapping[str, inspect.Parameter]) -> bool:
    """Whether a function with these parameters expects verl's arguments."""
    is_ours = parameters.keys() & {"responses", "completions", "prompts", "final_answers", "response_tokens"}
    return not is_ours and any(name in parameters for name in RESPONSES)


def adapted(function: Callable[..., Any], flag: str) -> Callable[..., list[Any]]:
    """Wrap a function of one response, or with ``solution_strs`` of a batch, as one of ours."""
    parameters = inspect.signature(function).parameters
    is_batched = "solution_strs" in parameters
    takes_all = any(one.kind is one.VAR_KEYWORD for one in parameters.values())

    first_scores: list[Any] = []
    cause = _lacks_prompt(function)
    num_telling = _NUM_EQUAL_WITH_MARKER if _marker_in(function) else _NUM_EQUAL

    def watch(scores: Sequence[Any]) -> None:
        """Warn if the first scores are all the same failure."""
        if is_trial() or len(first_scores) >= num_telling:
            return
        first_scores.extend(score if isinstance(score, Real) else None for score in scores)
        score, *others = {*first_scores} or {None}
        if len(first_scores) >= num_telling and not others and score is not None and score <= 0:
            warn_once(f"{flag}: the first {len(first_scores)} responses all got {float(score):g}. {cause}")

    def call(arguments: Mapping[str, Any]) -> Any:
        usual = [name + "s" * is_batched for name in ("data_source", "ground_truth", "extra_info")] if takes_all else []
        taken = {name: value for name, value in arguments.items() if name in (*parameters, *usual)}
        try:
            inspect.signature(function).bind(**taken)
        except TypeError as error:
            raise UserError(f"{flag}: {error}; available: {', '.join(arguments)}.") from None
        return completed(function(**taken))

    def scores(completions: Sequence[Any], log_extra: Callable[..., None], **columns: Any) -> list[Any]:
        texts = ["".join(message.get("content") or "" for message in messages) for messages in completions]
        rows = [{name: values[i] for name, values in columns.items()} for i in range(len(texts))]
        calls = [_arguments(text, row, flag, parameters) for text, row in zip(texts, rows, strict=True)]
        if is_batched:
            results = [*call({f"{name}s": [one[name] for one in calls] for name in calls[0]})]
        else:
            results = [*map(call, calls)]
        named = [result if isinstance(result, Mapping) else {} for result in results]
        for name in dict.fromkeys(name for one in named for name in one if name != "score"):
            if getattr(function, "independent", False) is True:
                warn_once(f"{flag}: {name} is not recorded, because an independent function gives only its score")
            else:
                log_extra(name, [one.get(name) for one in named])
        watch(numbers := [_score(result) for result in results])
        return numbers

    return scores


def _marker_in(function: Callable[..., Any]) -> str | None:
    match = _MARKER.search(source_text(function))
    return match[0] if match else None


def _lacks_prompt(function: Callable[..., Any]) -> str:
    """Explain why a function fails that expects the prompt before the response."""
    name = next(name for name in RESPONSES if name in inspect.signature(function).parameters)
    marker = _marker_in(function)
    sought = f'"{marker}"' if marker else "a part of the prompt"
    return f"{name} holds only the response, without the prompt. If the function looks for {sought}, remove that step."


def _arguments(text: str, row: Mapping[str, Any], flag: str, parameters: Mapping[str, Any]) -> dict[str, Any]:
    judging = structured(row.get("reward_model"))
    truths = [judging.get(TRUTHS[0]) if isinstance(judging, Mapping) else None, *map(row.get, TRUTHS)]
    truth = next((one for one in truths if one is not None), None)
    if not {"reward_model", *TRUTHS} & row.keys() and any(name.startswith(TRUTHS[0]) for name in parameters):
        raise UserError(
            f"{flag}: no prompt has a ground truth, expected the column reward_model, {' or '.join(TRUTHS)}."
        )
    name = next(name for name in RESPONSES if name in parameters).removesuffix("s")
    known = {"data_source": row.get("data_source"), "extra_info": structured(row.get("extra_info")) or {}}
    return {name: text, "ground_truth": truth, **known}


def _score(result: Any) -> Any:
    if isinstance(result, Mapping) and "score" in result:
        return result["score"]
    return result[0] if isinstance(result, tuple | list) and result else result
