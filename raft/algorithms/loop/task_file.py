"""Read a config file of ``raft align`` (a *task file*) in a command without a reward, such as ``raft sft``.

That command then sees the same rows as ``raft align``.
"""

from collections import ChainMap
from collections.abc import Mapping, Sequence
from typing import Any

from raft.algorithms.loop.config import AlignConfig, RaftConfig, SamplingConfig
from raft.algorithms.loop.config_groups import HeldOutConfig
from raft.algorithms.loop.defaults import of_raft
from raft.core.config_files import flags_of, flattened, load_yaml, own_settings
from raft.core.errors import UserError, brief
from raft.core.flags import argument
from raft.core.resources import held_out_of, located
from raft.core.terminal import note, warn_once
from raft.rewards.references import answer_column, checks_results, flag_strings, reference_columns
from raft.runs import upgrade

MAX_NAMED = 8
OF_A_TASK = frozenset({"reward", "reward_model_or_path", "environment", "num_raft_iteration"})
"""Settings that mark a config file as a task file, unless the command has a flag of the same name."""
EVALUATED = ("sampling", "backend", "guidance", "reward", "discard", "held_out", "acting")
"""The groups of flags that an evaluation takes from a task's file, also after ``raft sft``."""


def task_argument() -> Any:
    """Declare the flag ``task`` of a command that has no reward."""
    return argument(
        [],
        "Configs of raft align whose rewards belong to this data. Default: those among --config.",
        metavar="FILE",
        commas=False,
        on_resume="free",
    )


def settings_in(files: Sequence[str]) -> dict[str, Any]:
    """Read the files of ``--task`` into one flat dict of settings."""
    settings: dict[str, Any] = {}
    for path in files:
        try:
            settings |= flattened(upgrade.settings(load_yaml(located(path, "--task"))))
        except UserError as error:  # a run can continue without its task, if that does not change its rows
            warn_once(f"--task is ignored: {error}")
    return settings


def decoding_in(files: Sequence[str], output_max_length: int) -> dict[str, Any]:
    """Return the decoding settings that ``raft evaluate`` uses for a task, under the names of ``ModelTask``.

    ``output_max_length`` applies only if the task's files set no limit.
    """
    settings = settings_in(files)
    if "max_new_tokens" in settings:
        settings["output_max_length"] = settings["max_new_tokens"]
    defaults = vars(SamplingConfig()) | vars(HeldOutConfig())
    values = defaults | {"output_max_length": output_max_length} | settings
    try:
        return {
            "temperature": float(values["eval_temperature"]),
            "top_p": float(values["top_p"]),
            "top_k": int(values["top_k"]),
            "min_new_tokens": int(values["output_min_length"]),
            "max_new_tokens": int(values["output_max_length"]),
        }
    except TypeError, ValueError:  # the evaluation itself reports the invalid setting
        return {}


def matches_references(files: Sequence[str]) -> bool:
    """Whether the reward of a task accepts only the data's own response, such as a label or an object."""
    settings = settings_in(files)
    return answer_column(settings) is not None and not checks_results(settings)


def is_task(config_class: type, settings: Mapping[str, Any]) -> bool:
    """Whether the settings come from a config file of ``raft align``, and not from one of this command."""
    command_flags = {name for _, name in flags_of(config_class)}
    return not (OF_A_TASK - command_flags).isdisjoint(flattened(settings))


def usable_settings(
    config_class: type, settings: Mapping[str, Any], runs: Sequence[type] = (AlignConfig,), *, evaluates: bool = False
) -> Mapping[str, Any]:
    """Keep only the settings of a task file that the command has flags for. Return other files unchanged.

    Args:
        runs: the config classes that such a file may belong to.
        evaluates: the command ends with an evaluation, which reads the file again.
    """
    if not is_task(config_class, settings):
        return settings
    return settings_of_task(config_class, settings, runs, evaluates=evaluates)


def settings_of_task(
    config_class: type, settings: Mapping[str, Any], runs: Sequence[type], *, evaluates: bool = False
) -> Mapping[str, Any]:
    """Filter a task file as :func:`usable_settings` describes, and report the settings that are ignored."""
    command_flags = {name: group for group, name in flags_of(config_class)}
    if flattened(settings).get("num_samples_per_prompt") is None:  # only raft align and raft ppo accept none
        command_flags.pop("num_samples_per_prompt", None)
    if evaluates:  # the file's time limit, stopping rule and anchor are meant for raft align, not for this command
        command_flags = {name: group for name, group in command_flags.items() if group != "stopping"}
        command_flags.pop("kl_loss_coefficient", None)
    kept = own_settings(settings, command_flags, {pair for run in runs for pair in flags_of(run)})
    used = {*flattened(kept), *(name for group, name in flags_of(AlignConfig) if evaluates and group in EVALUATED)}
    if ignored := [name for name in flattened(settings) if name not in used]:
        more = f" and {len(ignored) - MAX_NAMED} more" * (len(ignored) > MAX_NAMED)
        note(f"--config: ignoring the settings of raft align: {', '.join(ignored[:MAX_NAMED])}{more}")
    return kept


def implied_settings(
    config_class: type, files: Sequence[Mapping[str, Any]], own: Mapping[str, Any], *, trains: bool
) -> dict[str, Any]:
    """Return the settings that make a command read the same prompts as the task's run; {} without a task file.

    Args:
        files: the unfiltered contents of the ``--config`` files, in order.
        own: the command's settings, from all files and flags.
        trains: whether the command trains on the answers.
    """
    tasks = [flattened(file) for file in files if is_task(config_class, file)]
    if not tasks:
        return {}
    values, command_flags = ChainMap({**own}, *reversed(tasks)), {name for _, name in flags_of(config_class)}
    implied: dict[str, Any] = {"reference_columns": _references(values)}
    if "task" not in own:
        paths = zip(own.get("config", ()), files, strict=False)
        implied["task"] = [path for path, file in paths if is_task(config_class, file)]
    if trains:
        implied |= _answers_as_responses(values)
    if "eval_dataset_path" in command_flags - values.keys():
        implied["eval_dataset_path"] = held_out_of(",".join(flag_strings(values.get("dataset_path"))))
    if "num_samples_per_prompt" in command_flags:
        is_of_align = all(task.keys() <= {name for _, name in flags_of(AlignConfig)} for task in tasks)
        implied |= _sampling_of_a_run(values, own, is_of_align=is_of_align)
    return implied


def _sampling_of_a_run(
    values: Mapping[str, Any], command_settings: Mapping[str, Any], *, is_of_align: bool
) -> dict[str, Any]:
    """Return the k and the temperature that the task's run derives. A ``raft ppo`` file gets no RAFT defaults."""
    derived: dict[str, Any] = {}
    unset = {"num_samples_per_prompt", "temperature"} - values.keys()
    if is_of_align and unset and command_settings.get("temperature") != 0:
        derived = {name: value for name, value in of_raft(values).items() if name in unset}
    if "num_samples_per_prompt" not in command_settings and (fraction := values.get("top_reward_percentage")):
        derived["num_samples_per_prompt"] = _k_from_percentage(fraction)
    return derived


def _k_from_percentage(value: Any) -> int:
    """Derive k from ``top_reward_percentage``, which YAML may have read as a text."""
    try:
        fraction = float(value)
    except TypeError, ValueError:
        raise UserError(f"--config: top_reward_percentage: got {brief(value)}, expected a number.") from None
    return RaftConfig(top_reward_percentage=fraction).k


def _references(values: Mapping[str, Any]) -> list[str]:
    """List the columns that the run keeps out of its prompts."""
    columns = [*flag_strings(values.get("reference_columns")), *reference_columns(values), answer_column(values)]
    return [*dict.fromkeys(filter(None, columns))]


def _answers_as_responses(values: Mapping[str, Any]) -> dict[str, Any]:
    """Give the column that the checker reads the name ``answer``, which SFT trains on if there is no response."""
    answer, columns = answer_column(values), flag_strings(values.get("columns"))
    renamed = dict(text.partition("=")[::2] for text in columns)
    if answer and checks_results(values) and not renamed.keys() & {"response", "completion", "output"}:
        note(
            f"--config: rows without a response are trained on their column {answer}. That needs whole solutions or "
            "queries; on final answers or expected rows, use raft align. raft probe tells them apart."
        )
    if not answer or "answer" in (answer, *renamed):
        return {}
    return {"columns": [*columns, f"answer={renamed.get(answer, answer)}"]}
