"""`raft migrate`: translate the settings of LLaMA-Factory, TRL, LMFlow, DeepSpeed-Chat or ColossalChat, key by key.

``job_files`` reads the other tool's file, ``migration_rules`` has the counterpart of each key, and
``migration_defaults`` adds the values that the file leaves to that tool's defaults.
"""

import os
import re
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, ClassVar, Literal

from raft.cli import migration_rules as rules
from raft.cli.arguments import from_dict
from raft.cli.commands import COMMANDS
from raft.cli.job_files import flags_of, read_launch, read_text
from raft.cli.migration_defaults import Translation, add_defaults, add_lmflow_constants
from raft.cli.schema import schema_of
from raft.core.errors import UserError
from raft.core.flags import Group, argument
from raft.core.settings import CommandConfig
from raft.core.terminal import visible

_COMMAND_BY_STAGE = {"pt": "sft", "sft": "sft", "rm": "reward", "dpo": "dpo", "ppo": "ppo"}  # of LLaMA-Factory
_TYPICAL_KEYS = {
    "merge": "export_dir output_model_path",
    "ppo": "num_ppo_epochs total_episodes reward_model_path actor_model_name_or_path num_collect_steps",
    "align": "reward_funcs num_generations num_raft_iteration raft_batch_size reward_model_name_or_path",
    "reward": "center_rewards_coefficient num_padding_at_beginning",
    "dpo": "beta loss_type max_prompt_length",
}
"""By command, the keys that identify a file as meant for it. The first command with a matching key wins."""
_NUMBER = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?")
_MAX_COMMENT_LENGTH = 200


class MigrateOptions(Group):
    """Settings file"""

    file: str = argument(
        "",
        "YAML file, Kubernetes job, shell or Python script of LLaMA-Factory, TRL, LMFlow, DeepSpeed-Chat or "
        "ColossalChat.",
        metavar="FILE",
        required=True,
        positional=True,
    )
    command: Literal["auto", "sft", "reward", "dpo", "align", "ppo", "merge"] = argument(
        "auto", "The raft command that will read the result. auto: the one for the stage that the file describes."
    )
    num_processes: int | None = argument(
        None, "Processes on all nodes, which multiply batch sizes per device. Default: as the file says, else 1.", ge=1
    )


@dataclass(frozen=True)
class MigrateConfig(CommandConfig):
    """Translate the settings of another tool into a file for --config.

    The result goes to stdout, with the original key after each line and a list of keys without a counterpart.
    """

    migrate: MigrateOptions = field(default_factory=MigrateOptions)

    examples: ClassVar[tuple[str, ...]] = (
        "raft migrate job.yaml > run.yaml",
        "raft migrate train.sh > run.yaml",
        "raft migrate job.yaml --command dpo",
    )


def main(config: MigrateConfig) -> None:
    """Print the translation to stdout, and what the user must still do to stderr."""
    options, path = config.migrate, Path(config.migrate.file)
    try:
        launch = read_launch(path)
        if options.num_processes:
            launch = replace(launch, num_nodes=1, per_node=options.num_processes)
        command: str = options.command
        if command == "auto" and launch.stage and "stage" not in launch.flags:
            command = launch.stage
        translation = translate(
            launch.flags, path.parent, command=command, is_script=launch.is_script, num_ranks=launch.num_ranks
        )
    except UserError as error:
        raise UserError(str(error) if str(path) in str(error) else f"{path}: {error}") from error
    if translation.tool == "another tool" and re.search(r"\braft_align\.py\b", read_text(path)):
        add_lmflow_constants(translation)  # the script is LMFlow's, although no flag showed that
    add_defaults(translation, launch)
    translation.notes += _first_steps(translation, path)
    print("\n".join(lines_of(translation, path)))
    for note in translation.notes:
        print(visible(note), file=sys.stderr)
    if translation.unmatched:
        print(f"without a counterpart: {visible(', '.join(translation.unmatched))}", file=sys.stderr)
    try:  # build the config only to report what the command would still refuse
        from_dict(_config_class(translation.command), translation.settings)
    except UserError as error:
        print(f"to do: {error}", file=sys.stderr)


def _first_steps(translation: Translation, path: Path) -> Iterator[str]:
    """Yield what the user must do because the other tool's file does not say it."""
    settings = translation.settings
    if translation.command not in ("align", "ppo"):
        return
    if f"{path}:" in str(settings.get("reward")):
        yield f"first: remove the trainer from {path}, which is imported for its reward functions"
    if not settings.keys() & {"reward", "reward_model_or_path"}:
        yield "first: set reward"
    if settings.get("max_steps", -1) > 0 and "num_raft_iteration" not in settings:
        yield "first: set num_raft_iteration, which is the length of a run here; max_steps can only shorten it"


def translated_command(command: str, arguments: Sequence[str]) -> str:
    """Return a hint with the raft command that matches another tool's flags, or "" if they are not another tool's."""
    if command not in ("sft", "reward", "dpo", "align", "ppo", "merge"):
        return ""
    given, flags = flags_of(arguments), schema_of(_config_class(command)).flags
    unknown = given.keys() - flags.keys() - {"config", "local_rank"}
    # A single unknown flag gets its own hint. Of several, at least one must be a known key of another tool.
    is_from_other_tool = len(unknown) >= 2 and any(
        rules.resolve_alias(key, flags) or key in rules.NOT_NEEDED for key in unknown
    )
    if not is_from_other_tool:
        return ""
    files = {"config": given.pop("config")} if "config" in given else {}
    translation = translate(given, Path(), command=command, num_ranks=int(os.environ.get("WORLD_SIZE", 0)) or None)
    words = ["raft", command]
    for name, value in (files | translation.settings).items():
        values = value if isinstance(value, list) else [value]
        words += [f"--{name}", *map(str, values or ["none"])]
    sentences = [f" raft migrate translates the command to `{shlex.join(words)}`", *translation.notes]
    if translation.unmatched:
        unmatched = "; ".join(f"--{key} ({reason})" for key, reason in translation.unmatched.items())
        sentences.append(f"without a counterpart: {unmatched}")
    return "; ".join(sentences) + "."


def translate(
    mapping: Mapping[Any, Any],
    directory: Path,
    *,
    command: str = "auto",
    is_script: bool = False,
    num_ranks: int | None = None,
) -> Translation:
    """Translate the settings of another tool.

    Args:
        directory: the settings file's directory, in which relative paths of data sets are looked up.
        command: name of the raft command, grpo for that algorithm, or auto.
        is_script: whether values may contain shell variables and commands.
        num_ranks: processes that the other tool starts; None: unknown.

    Raises:
        UserError: if the keys are those of no known tool, or describe a stage that does not exist here.
    """
    tool = rules.tool_of({str(key) for key in mapping})
    if tool is None and command == "auto":
        raise UserError(
            "these keys are not typical of LLaMA-Factory, TRL, LMFlow or DeepSpeed-Chat. Name the command: --command "
            "sft, for example."
        )
    # A key with null has the tool's default.
    settings = {str(key): _unquote_number(str(key), value) for key, value in mapping.items() if value is not None}
    is_grpo = command == "grpo"
    if is_grpo:
        command = "align"
    elif command == "auto":
        command = _command_of(settings)
    translation = Translation(tool or "another tool", command)
    job = rules.Job(settings, directory, command, num_ranks, translation.notes)

    # These settings come first, so that the file's keys override them.
    if command == "align" and (is_grpo or job.has_grpo_keys):
        translation.settings["algorithm"] = "grpo"
    if (tool, command) == ("DeepSpeed-Chat", "ppo"):
        translation.settings |= rules.DEEPSPEED_CHAT_PPO
    if tool in ("DeepSpeed-Chat", "ColossalChat") and command in ("reward", "ppo"):
        translation.settings["use_lora"] = False
    _translate_keys(translation, job, is_script)
    _complete_settings(translation, job)
    return translation


def _complete_settings(translation: Translation, job: rules.Job) -> None:
    """Adjust the settings that depend on several keys, or on what the other tool hard-codes."""
    settings = translation.settings
    if settings.get("save_every_minutes") == 0:  # the translation of "save_strategy: no"
        save_steps = settings.pop("save_steps", None)
        if save_steps:
            translation.not_needed["save_steps"] = "save_strategy turns checkpoints off"
    if shortest := settings.get("output_max_length_from"):  # the lower end of a range of length limits
        settings.setdefault("output_max_length", max(128, shortest))  # 128 is LMFlow's default
    has_raft_keys = job.settings.keys() & {"num_raft_iteration", "raft_batch_size", "output_reward_path"}
    if translation.tool == "LMFlow" and has_raft_keys:
        add_lmflow_constants(translation)
    if translation.command == "reward" and "score_head_init" not in settings:
        advice = "remove this line for a fitted head, which learns more from few pairs"
        translation.set("score_head_init", "transformers", advice)


def _unquote_number(key: str, value: Any) -> Any:
    """Convert a number in quotes, unless it is a name or a path, which may be all digits."""
    if not (isinstance(value, str) and _NUMBER.fullmatch(value)) or re.search("name|dir|path|dataset", key):
        return value
    return float(value) if "." in value else int(value)


def _command_of(settings: Mapping[str, Any]) -> str:
    """Return the raft command for the stage that a settings file describes.

    Raises:
        UserError: if there is no such stage.
    """
    if "stage" in settings:
        stage = str(settings["stage"])
        if stage not in _COMMAND_BY_STAGE:
            raise UserError(f"stage: got {stage}, expected one of {', '.join(_COMMAND_BY_STAGE)}.")
        return _COMMAND_BY_STAGE[stage]
    if settings.get("lora_task_type") == "SEQ_CLS":
        return "reward"
    return next((command for command, names in _TYPICAL_KEYS.items() if settings.keys() & set(names.split())), "sft")


def _translate_keys(translation: Translation, job: rules.Job, is_script: bool) -> None:
    """Add the counterpart of each of the job's keys to the translation, or the reason why there is none."""
    flags = schema_of(_config_class(translation.command)).flags
    for key, value in job.settings.items():
        if is_script and key not in rules.NOT_NEEDED and rules.UNEVALUATED_CODE.search(str(value)):
            translation.unmatched[key] = f"set it: the script takes it from {value}"
            continue
        for name, counterpart in _counterparts(key, value, job, flags, translation):
            flag = flags.get(name)
            if flag is None:
                translation.unmatched[key] = f"raft {translation.command} has no --{name}"
                continue
            try:
                translation.settings[flag.name] = flag.convert(counterpart, key)
            except UserError as error:
                translation.unmatched[key] = str(error).removeprefix(f"{key}: ")
                continue
            if (flag.name, translation.settings[flag.name]) != (key, value):  # quote the original if it differs
                translation.origins[flag.name] = f"{key}: {value}"


def _counterparts(
    key: str, value: Any, job: rules.Job, flags: Mapping[str, Any], translation: Translation
) -> Iterator[tuple[str, Any]]:
    """Yield (flag, value) for each setting that replaces a key of another tool, or record why there is none."""
    if key in rules.NOT_NEEDED:
        translation.not_needed[key] = rules.NOT_NEEDED[key]
    elif rule := rules.RULES.get(key):
        try:
            result = rule(value, job)
        except AttributeError, LookupError, TypeError, ValueError:  # the rules do not check the value's type
            result = f"cannot convert {value!r}"
        if isinstance(result, str):  # the reason why there is no counterpart
            translation.unmatched[key] = result
        else:
            yield from result.items()
    elif key in flags:
        yield key, value
    elif alias := rules.resolve_alias(key, flags):
        yield alias, value
    else:
        translation.unmatched[key] = "no such setting"


def lines_of(translation: Translation, path: Path) -> Iterator[str]:
    """Yield the lines of the new YAML file. Text from the input appears only as YAML values or in comments."""
    import yaml

    def comment(text: str) -> str:
        return visible(" ".join(text.split()))[:_MAX_COMMENT_LENGTH]

    yield f"# {comment(path.name)}, translated from {translation.tool}: raft {translation.command} --config run.yaml"
    yield from (f"# {visible(' '.join(note.split()))}" for note in translation.notes)
    for name, value in translation.settings.items():
        style = None if isinstance(value, list) else False  # None writes a list on one line, as [a, b]
        line = yaml.safe_dump({name: value}, default_flow_style=style, width=10**6).strip()
        origin = translation.origins.get(name)
        yield f"{line}  # {comment(origin)}" if origin else line
    for title, reasons in (("Without a counterpart", translation.unmatched), ("Not needed", translation.not_needed)):
        if reasons:
            yield f"\n# {title}:"
            yield from (f"#   {comment(key)}: {comment(reason)}" for key, reason in reasons.items())


def _config_class(command: str) -> Any:
    config_class, _ = COMMANDS[command].load(arguments=[])
    return config_class
