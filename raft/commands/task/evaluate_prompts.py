"""The prompts of ``raft evaluate``: the rows that a run holds out, in the tokens of every model."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from raft.commands.task.evaluate_config import ANY_LENGTH, EvaluateConfig
from raft.core.config import require
from raft.core.origins import is_given
from raft.core.resources import named
from raft.core.terminal import note, warn_once
from raft.data.chat.templates import ConversationTemplate
from raft.data.files.locations import HELD_OUT
from raft.data.loading import Dataset, listed, load_rows, load_split
from raft.data.rows import Row
from raft.environments.agent import Agent, with_schemas
from raft.onpolicy.data import check_columns, limited
from raft.rewards.source import with_all_columns
from raft.rollout.length_limits import prompt_limit
from raft.rollout.prompts import TOO_LONG, Prompt, encode_prompts, prompt_of

MAX_NAMED = 3  # files of a directory that are named; they show which split was read


def load_held_out(
    config: EvaluateConfig, templates: Sequence[ConversationTemplate | None], agent: Agent | None
) -> tuple[list[list[Prompt]], dict[str, Any]]:
    """Encode the same prompts with each template, and say which rows they are.

    A prompt that is too long for one template is dropped for all, so that responses can be paired.
    """
    data = _read(config)
    rows = with_schemas(data.held_out, agent)
    encoded = [_encode(config, rows, template, data) for template in templates]
    common = set.intersection(*({*map(_key, prompts)} for prompts in encoded))
    require(bool(common), "--prompt_max_length: every prompt is too long for one of the models.")
    fitting = [[prompt for prompt in prompts if _key(prompt) in common] for prompts in encoded]
    # A reward may name a column that only training rows have.
    columns = [prompt_of(row) for row in {tuple(row.extra): row for row in data.rows}.values()]
    kept = [limited(prompts, config) for prompts in fitting]
    check_columns(config, columns, kept[0])
    return [with_all_columns([*columns, *prompts])[len(columns) :] for prompts in kept], {
        "path": named(",".join(data.files)),
        "held_out_percentage": data.held_out_percentage,
        "num_rows": len(rows),
        "num_dropped": len(rows) - len(fitting[0]),
        "num_prompts": len(kept[0]),
        "first_rows": config.evaluate.num_rows if _limits_rows(config) else None,
    }


def _limits_rows(config: EvaluateConfig) -> bool:
    path = config.raft.dataset_path
    return not path or config.held_out.eval_dataset_path in (None, path)


def _read(config: EvaluateConfig) -> Dataset:
    """Read the rows to evaluate as ``held_out``, with the training rows if they are others; ``files`` names them."""
    evaluated = config.held_out.eval_dataset_path
    path, reading, max_rows = config.raft.dataset_path, config.acting.reading(config.reading), config.evaluate.num_rows
    if max_rows and not _limits_rows(config):
        warn_once("--num_rows does not limit --eval_dataset_path; --num_eval_prompts does")
    if evaluated and path in ("", evaluated):
        data = load_rows(evaluated, kinds={"prompt"}, reading=reading, max_rows=max_rows, splits=(*HELD_OUT, "train"))
        data = replace(data, rows=[], held_out=data.rows, files=[evaluated] if data.files[MAX_NAMED:] else data.files)
    else:
        data = load_split(path, config.held_out, kinds={"prompt"}, reading=reading, max_rows=max_rows)
        data = replace(data, files=[evaluated or path])
    if data.skipped.left_out:
        note(f"skipped: {listed(data.skipped.left_out)}")
    return data


def _encode(
    config: EvaluateConfig, rows: Sequence[Row], template: ConversationTemplate | None, data: Dataset
) -> list[Prompt]:
    limit, system = config.sampling.prompt_max_length, config.sampling.system
    if template is None:
        return [prompt_of(row.with_system(system)) for row in rows]
    if limit != ANY_LENGTH and not is_given(config, "prompt_max_length"):  # as a run of this task chooses it
        limit = prompt_limit([*data.rows, *rows], template, system=system, least=limit, room=ANY_LENGTH)
    flag = "--dataset_path" if _limits_rows(config) else "--eval_dataset_path"
    prompts, counts = encode_prompts(rows, template, max_length=limit, flag=flag, system=system, together=True)
    for remark, count in counts.items():
        remark = f"dropped (longer than --prompt_max_length {limit})" if remark == TOO_LONG else remark
        warn_once(f"{count} of {len(rows)} prompts: {remark}")
    return prompts


def _key(prompt: Prompt) -> tuple[str, str]:
    return prompt.source, repr(prompt.messages)
