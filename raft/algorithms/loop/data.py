"""Load, check and digest the data of an on-policy run: prompts, and supervised rows to replay."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from raft.algorithms.loop.config import OnPolicyConfig
from raft.algorithms.loop.config_groups import MAX_HELD_OUT
from raft.algorithms.loop.task import Task
from raft.algorithms.loop.task_defaults import with_budget_defaults, with_data_defaults
from raft.algorithms.loop.unseen_prompts import (
    SeenInRun,
    describe_left_out,
    only_unseen,
    refuse_all_seen,
    seen_at_start,
    seen_beside_prompts,
    with_models_split,
)
from raft.core import distributed, text_files
from raft.core.errors import UserError, brief, did_you_mean
from raft.core.resources import PREFIX, named
from raft.core.settings import is_given
from raft.data.chat.templates import ConversationTemplate
from raft.data.loading import Dataset, load_rows
from raft.data.rows import Row, format_counts
from raft.data.seen_prompts import Digests, digests_of, union
from raft.data.split import SamePrompts, spread
from raft.data.tokens.batching import Batching
from raft.data.tokens.encoding import encode_rows
from raft.data.tokens.token_rows import TokenRow, refuse_unknown_ids
from raft.engine.build import (
    initial_weights,
    num_embeddings,
)
from raft.engine.engine import Engine
from raft.engine.loop import Replay
from raft.models.auto import check_fits_context
from raft.models.config_json import check_context_length
from raft.rollout.length_limits import given_limits
from raft.rollout.prompts import TOO_LONG, Prompt, encode_prompts
from raft.runs.provenance import digest


def load_prompts(config: OnPolicyConfig, template: ConversationTemplate) -> tuple[list[Prompt], list[Prompt]]:
    """Encode training and held-out prompts, and print how many were dropped."""
    at_start = seen_at_start(config)
    config = with_models_split(config, {config.model.model_name_or_path: at_start})
    task = Task.of(config)
    _, prompts, held_out, _ = settle_prompts(config, template, task, task.split({"prompt"}), at_start)
    return prompts, held_out


def settle_prompts[C: OnPolicyConfig](
    config: C,
    template: ConversationTemplate,
    task: Task,
    data: Dataset,
    at_start: Digests | None = None,
    *,
    takes_first: bool = False,
    needs_new: bool = True,
) -> tuple[C, list[Prompt], list[Prompt], SeenInRun]:
    """Encode and filter the prompts. Return the resolved config, training and held-out prompts, and seen prompts.

    Args:
        at_start: the digests of the prompts that the initial model has seen, if they were read already.
        takes_first: see :func:`limited`.
        needs_new: raise UserError if every held-out prompt occurs in earlier training or in this run's training.
    """
    at_start = seen_at_start(config) if at_start is None else at_start
    for rows in (data.rows, data.held_out):
        rows[:] = task.as_asked(rows)
    config = with_data_defaults(config, template, task, data)
    held_out = config.held_out
    limit = config.sampling.prompt_max_length
    encode = partial(
        encode_prompts, template=template, max_length=limit, flag="--dataset_path", is_default=task.is_limit_open
    )

    def lengths(rows: Sequence[Row]) -> list[int]:
        return [len(prompt.tokens) + config.sampling.output_max_length for prompt in encode(rows)[0]]

    check_fits_context(config.model, data.rows, lengths, flags=given_limits(config))
    prompts, counts = encode(data.rows, together=True, compact=True)
    if config.raft.skip_solved:
        num_encoded, prompts = len(prompts), without_solved(prompts, config.raft.skip_solved)
        if distributed.is_main():
            print(f"skipping {num_encoded - len(prompts)} of {num_encoded} prompts, which were always solved")
    flag = "--eval_dataset_path" if held_out.eval_dataset_path else "--dataset_path"
    held_out_prompts, held_out_counts = encode(data.held_out, flag=flag, together=True)
    seen, num_distinct = _seen_in_run(config, prompts, at_start)
    num_encoded, held_out_prompts = len(held_out_prompts), _unseen_held_out(held_out_prompts, task, seen, needs_new)
    num_held_out = len(held_out_prompts)
    held_out_prompts = limited(held_out_prompts, config, takes_first=takes_first)
    check_columns(config, prompts, held_out_prompts)
    task.warn_of_other_training(config.model.model_name_or_path, template.tokenizer, prompts)
    config = with_budget_defaults(config, len(prompts), len(held_out_prompts))
    if distributed.is_main():
        counts += held_out_counts
        num_dropped, total = counts.pop(TOO_LONG, 0), len(held_out_prompts)
        dropped = f"; {num_dropped} dropped (longer than {limit} tokens)" if num_dropped else ""
        # An environment can vary equal prompts.
        has_repeats = num_distinct < len(prompts) and not task.acting.environment
        training = f"{len(prompts)} training prompts" + (f" ({num_distinct} distinct prompts)" if has_repeats else "")
        print(f"{training} from {named(config.raft.dataset_path)}, {total} held-out{dropped}")
        if task.is_limit_open:
            longest = max(len(prompt.tokens) for prompt in (*prompts, *held_out_prompts))
            print(f"--prompt_max_length {limit}: the longest prompt that the run uses has {longest} tokens")
        for line in unused_prompts(config, len(prompts), num_held_out):
            print(line)
        if config.model.template == "auto" and not template.tokenizer.chat_template:
            print(
                "the model has no chat template, so each prompt stands between ###Human: and ###Assistant:. "
                "To continue texts as they are, add --template raw"
            )
        for remark, count in counts.items():
            print(f"{count} prompts: {remark}")
        if data.skipped.left_out:
            print(f"skipped: {format_counts(data.skipped.left_out)}")
        if num_held_out < num_encoded:
            print(describe_left_out(num_encoded - num_held_out, "prompts"))
    return config, prompts, held_out_prompts, seen


def _seen_in_run(config: OnPolicyConfig, prompts: Sequence[Prompt], at_start: Digests) -> tuple[SeenInRun, int]:
    """Build the record of the prompts that the policy sees in this run, and count the distinct training prompts."""
    conversations, template = [prompt.messages for prompt in prompts], config.reading.template
    same, prior = SamePrompts(conversations, template), seen_beside_prompts(config, at_start)
    trained, num_distinct = digests_of(conversations, same)
    return SeenInRun(prior, prompts, template, same, union(prior, trained), config.run.seed), num_distinct


def _unseen_held_out(held_out: Sequence[Prompt], task: Task, seen: SeenInRun, needs_new: bool) -> list[Prompt]:
    """Keep the held-out prompts that the policy will never train on.

    If all were seen, raise UserError if ``needs_new``; otherwise keep all. Also keep all if the user evaluates on the
    training data, or if an environment can pose new tasks under the same prompt.
    """
    if unseen := only_unseen(held_out, task.reading.template, seen.in_the_end):
        return unseen
    if needs_new and held_out and not (task.measures_training_rows or task.acting.environment):
        refuse_all_seen(len(held_out), task)
    return [*held_out]


def limited(prompts: Sequence[Prompt], config: OnPolicyConfig, *, takes_first: bool = False) -> list[Prompt]:
    """Choose ``--num_eval_prompts`` evenly spaced prompts.

    Take the first ones instead with ``takes_first``, or for built-in ``raft:`` data, which is already shuffled.
    """
    count, path = config.held_out.num_eval_prompts, named(config.held_out.eval_dataset_path or "")
    if takes_first or path.startswith(PREFIX):
        return [*prompts[:count]]
    return spread(prompts, count)


def unused_prompts(config: OnPolicyConfig, num_prompts: int, num_held_out: int) -> Iterator[str]:
    """Yield a line if the default limits the held-out prompts, and one if the run reaches few of the user's prompts."""
    raft = config.raft
    if num_held_out > MAX_HELD_OUT == config.held_out.num_eval_prompts:
        yield f"evaluating {MAX_HELD_OUT} of {num_held_out} held-out prompts; --num_eval_prompts none: all"
    num_used = raft.num_prompts * raft.num_raft_iteration
    if num_used < num_prompts / 2 and not named(raft.dataset_path).startswith("raft:"):
        time_hint = "" if is_given(config, "num_raft_iteration") else ". To use as many as fit, set --max_minutes"
        yield (
            f"this run starts with {raft.num_prompts} prompts per iteration, {num_used} of {num_prompts} in all; "
            f"to use all, set --num_raft_iteration {-(-num_prompts // raft.num_prompts)}{time_hint}"
        )


def load_replayed_rows(config: OnPolicyConfig, template: ConversationTemplate) -> list[TokenRow]:
    """Load the supervised rows to mix into each step, if any. Their length limit is that of prompt plus response."""
    path, sampling, flag = config.replay.replay_dataset_path, config.sampling, "--replay_dataset_path"
    if path is None:
        return []
    data = load_rows(path, kinds={"conversation", "text"}, reading=config.reading, flag=flag)
    limit = sampling.prompt_max_length + sampling.output_max_length
    rows = [row.with_system(sampling.system) for row in data.rows]
    encoded = encode_rows(
        rows, template, max_length=limit, flag=f"For {flag}, --prompt_max_length + --output_max_length"
    )
    if distributed.is_main():
        counts = format_counts(data.skipped + encoded.counts)
        print(f"{len(encoded.rows)} supervised rows to replay" + (f"; {counts}" if counts else ""))
    return encoded.rows


def replay_of(config: OnPolicyConfig, rows: Sequence[TokenRow], batching: Batching) -> Replay:
    """Bundle the replayed rows with their weight in the loss."""
    replay = config.replay
    return Replay(rows, replay.replay_coef, config.run.seed, batching, is_convex=replay.replay_mix == "convex")


def check_columns(config: OnPolicyConfig, prompts: Sequence[Prompt], held_out: Sequence[Prompt]) -> None:
    """Raise UserError unless the prompts have the columns that the gates and ``--group_by`` name."""
    for gate in (config.reward.combination(), config.held_out.gate()):
        gate.check_columns([prompt.extra for prompt in (*prompts, *held_out)])
    column, columns = config.held_out.group_by, {name for prompt in held_out for name in prompt.extra}
    if column and column not in columns:
        raise UserError(f"--group_by: no held-out prompt has the column {column}.{did_you_mean(column, columns)}")


def check_texts(config: OnPolicyConfig, engine: Engine, texts: Mapping[str, Sequence[TokenRow]]) -> None:
    """Raise UserError if the rows of a flag have token IDs unknown to the policy, or exceed its context length."""
    for flag, rows in texts.items():
        refuse_unknown_ids(rows, num_embeddings(engine.module), name=config.model.model_name_or_path, flag=flag)
        longest = max((len(row.tokens) for row in rows), default=0)
        check_context_length(engine.module.config, longest, flags=given_limits(config))


def input_digests(
    config: OnPolicyConfig,
    engine: Engine,
    prompts: Sequence[Prompt],
    held_out: Sequence[Prompt],
    texts: Mapping[str, Sequence[TokenRow]],
) -> dict[str, str]:
    """Digest the data and the initial weights by flag, for ``raft.runs.resume_policy``. ``texts`` is keyed by flag."""

    def digest_of(prompts: Sequence[Prompt]) -> str:
        return digest(part for row in prompts for part in (row.tokens, [row.prompt_id, row.messages, row.extra]))

    digests = initial_weights(config, engine)
    if config.held_out.eval_dataset_path:
        digests |= {"--dataset_path": digest_of(prompts), "--eval_dataset_path": digest_of(held_out)}
    else:
        digests["--dataset_path"] = digest_of([*prompts, *held_out])
    for flag, rows in texts.items():
        if rows:
            digests[flag] = digest(part for row in rows for part in (row.tokens, row.loss_mask))
    return digests


# ----------------------------------------------------------------------------------------------------------------------
# ``--skip_solved``: skip the training prompts that `raft probe` always solved, according to its pass_rates.jsonl.

SKIP_FLAG = "--skip_solved"
MIN_PROBE_SAMPLES = 4  # a prompt with fewer samples never counts as always solved


def key_of(prompt: Prompt) -> str:
    """Identify a prompt by its content, so that its file may be moved or reordered."""
    return digest([prompt.messages, {name: value for name, value in prompt.extra.items() if value is not None}])


def pass_rate_row(prompt: Prompt, pass_rate: float, num_samples: int) -> dict[str, Any]:
    """Return one prompt's row of pass_rates.jsonl."""
    return {"prompt_id": prompt.prompt_id, "key": key_of(prompt), "pass_rate": pass_rate, "num_samples": num_samples}


def without_solved(prompts: Sequence[Prompt], path: str) -> list[Prompt]:
    """Return the prompts that the file does not list with a pass rate of 1.

    Raises:
        UserError: if the file is malformed, lists none of these prompts, or lists all of them as solved.
    """
    rates: dict[str, float] = {}
    for where, row in text_files.read_json_lines(Path(path)):
        key, rate = row.get("key"), row.get("pass_rate")
        if (
            not isinstance(key, str)
            or isinstance(rate, bool)
            or not isinstance(rate, int | float)
            or not 0 <= rate <= 1
        ):
            expected = "a text and a number in [0, 1], as in the pass_rates.jsonl of raft probe"
            problem = f"found key {brief(key)} and pass_rate {brief(rate)}"
            raise UserError(f"{SKIP_FLAG}: {where}: {problem}, expected {expected}.")
        too_few_samples = isinstance(count := row.get("num_samples"), int) and count < MIN_PROBE_SAMPLES
        rates[key] = min(0 if too_few_samples else rate, rates.get(key, 1.0))
    if not rates:
        raise UserError(f"{SKIP_FLAG}: {path} is empty, expected the pass_rates.jsonl of raft probe.")
    keys = [*map(key_of, prompts)]
    if rates.keys().isdisjoint(keys):
        raise UserError(
            f"{SKIP_FLAG}: none of the {len(rates)} prompts in {path} is a training prompt. Probe with the same "
            "--dataset_path, --columns, --system and --tools."
        )
    unsolved = [prompt for prompt, key in zip(prompts, keys, strict=True) if rates.get(key) != 1]
    if not unsolved:
        raise UserError(
            f"{SKIP_FLAG}: {path} lists all {len(prompts)} training prompts as always solved. Use harder ones."
        )
    return unsolved
