"""Score the responses that the data of a probe holds, as if a model had written them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from raft.analysis.probe.trials import Trial
from raft.commands.task.probe_config import ProbeConfig
from raft.core._once import trial
from raft.core.errors import UserError
from raft.core.terminal import note
from raft.data._call_layouts import response_for
from raft.data._expected_calls import COLUMN, expected_in
from raft.data._json_values import json_text
from raft.data.chat.tool_calls import schemas_of
from raft.data.columns import REPLIES
from raft.data.nested_fields import field_at
from raft.data.other_columns import is_metadata
from raft.onpolicy._collecting.scoring import assign_rewards
from raft.onpolicy._loading.task import Task
from raft.rewards._roles import checks_calls
from raft.rewards.functions.trl_arguments import scoring_at
from raft.rewards.rewards import Rewards, Scale
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw, text_samples

MOST_PROMPTS, MOST_COLUMNS = 64, 6


def score_data(
    config: ProbeConfig, prompts: Sequence[Prompt], rewards: Rewards, scales: Mapping[str, Scale]
) -> dict[str, Trial]:
    """Score every column that could have responses; under the empty name, the responses of conversations."""
    trials = {}
    of_calls = _of_calls(prompts) if checks_calls(config.reward.specs()) else {}
    responses = of_calls or _of_conversations(config, prompts) | _of_columns(config, prompts)
    for column, texts in responses.items():
        samples = text_samples([(i, text, "eos") for i, text in texts.items()], prompts, Draw(), column)
        candidates = [one.as_candidate() for one in samples]
        try:
            with trial(), scoring_at(global_step=0, max_steps=config.raft.num_raft_iteration, epoch=0.0):
                scored = rewards.score(candidates, name=f"probe/{column}", scales=scales, strict=False)
        except UserError as error:  # a reward function need not cope with a text that is not a response
            what = f"the column {column}" if column else "the last answers"
            note(f"{what} could not be scored as responses: {error}")
            continue
        assign_rewards(samples, scored, None, None)
        trials[column] = Trial(0.0, 0, samples, scored.rewards)
    return trials


def _of_calls(prompts: Sequence[Prompt]) -> dict[str, dict[int, str]]:
    """Write the expected calls as SFT would. Any other column would pass where no call is right."""
    texts = {}
    for i, prompt in enumerate(prompts):
        expected = expected_in(prompt.extra.get(COLUMN), [tool["name"] for tool in schemas_of(prompt.messages)])
        if expected is not None:
            texts[i] = response_for(expected)
    return {"": texts} if texts else {}


def _of_columns(config: ProbeConfig, prompts: Sequence[Prompt]) -> dict[str, dict[int, str]]:
    """Collect texts, numbers and the references of ``rule:json`` by column and prompt, the likeliest columns first."""
    likely = [*REPLIES, "solution", *config.reading.reference_paths]
    others = (name for prompt in prompts for name in prompt.extra if not is_metadata(name))
    columns: dict[str, dict[int, str]] = {}
    for column in dict.fromkeys([*likely, *others]):
        is_json = config.reading.holds_json(column)
        written = (_as_response(field_at(prompt.extra, column), is_json=is_json) for prompt in prompts)
        texts = {i: text for i, text in enumerate(written) if text}
        is_asked = all(text in prompts[i].messages[-1]["content"] for i, text in texts.items())
        if texts and (column in likely or not is_asked) and texts not in columns.values():
            columns[column] = texts
    return dict([*columns.items()][:MOST_COLUMNS])


def _as_response(value: object, *, is_json: bool) -> str:
    """Write a cell as a response; return an empty text if it cannot be one."""
    if is_json:
        with suppress(ValueError):
            return json_text(value)
    return str(value).strip() if isinstance(value, str | int | float) else ""


def _of_conversations(config: ProbeConfig, prompts: Sequence[Prompt]) -> dict[str, dict[int, str]]:
    """Read the rows of the prompts again, now with their last answers."""
    kinds, sources = {"conversation", "preference", "prompt", "text"}, {one.source for one in prompts}
    rows = Task.of(config).rows(kinds, only=sources, say=lambda _: None).rows
    answers = {
        row.source: row.chosen or row.messages[-1]["content"]
        for row in rows
        if row.kind == "preference" or (row.kind == "conversation" and row.is_dialogue)
    }
    texts = {i: answers[prompt.source] for i, prompt in enumerate(prompts) if prompt.source in answers}
    return {"": texts} if texts else {}
