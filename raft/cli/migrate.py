"""`raft migrate`: translate the settings of LLaMA-Factory, TRL, LMFlow, DeepSpeed-Chat or ColossalChat, key by key."""

import os
import re
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Literal

from raft.cli import migration_rules as rules
from raft.cli.arguments import from_dict
from raft.cli.commands import COMMANDS
from raft.cli.job_files import Launch, flags_of, read_job, read_launch, read_python, read_text
from raft.cli.migration_defaults import add_defaults, read_recipe, resolve_alias, tool_of
from raft.cli.schema import schema_of
from raft.core.config_files import load_yaml
from raft.core.errors import UserError, reason_of
from raft.core.flags import Group, argument
from raft.core.settings import CommandConfig
from raft.core.terminal import visible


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


@dataclass
class Translation:
    """Settings of a raft command, and the keys that they came from.

    Attributes:
        origins: by setting, the comment on its line: the original line if that differs, or the reason for the value.
        unmatched: by original key, the reason why its effect is lost.
        not_needed: by original key, the reason why it needs no counterpart.
        notes: for the head of the file, such as a command to run first.
    """

    tool: str
    command: str
    settings: dict[str, Any] = field(default_factory=dict)
    origins: dict[str, str] = field(default_factory=dict)
    unmatched: dict[str, str] = field(default_factory=dict)
    not_needed: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)


def main(config: MigrateConfig) -> None:
    """Print the translation, and on stderr what is still missing."""
    path = Path(config.migrate.file)
    try:
        launch, is_script = _read(path)
        stage = None if "stage" in launch.flags else launch.stage
        command = stage if stage and config.migrate.command == "auto" else config.migrate.command
        ranks = config.migrate.num_processes or launch.num_ranks
        translation = translate(launch.flags, path.parent, command=command, is_script=is_script, num_ranks=ranks)
    except UserError as error:
        raise UserError(f"{str(path) if str(path) not in str(error) else ''}: {error}".removeprefix(": ")) from error
    if translation.tool == "another tool" and re.search(r"\braft_align\.py\b", read_text(path)):
        _add_lmflow_constants(translation)  # the script is LMFlow's, although no flag showed that
    add_defaults(translation, read_recipe(path, launch.flags, is_script=is_script, num_ranks=ranks or 1))
    translation.notes += _first_steps(translation, path)
    print("\n".join(lines_of(translation, path)))
    for note in translation.notes:
        print(visible(note), file=sys.stderr)
    if translation.unmatched:
        print(f"without a counterpart: {visible(', '.join(translation.unmatched))}", file=sys.stderr)
    try:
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


def _read(path: Path) -> tuple[Launch, bool]:
    """Read a file of any supported kind. Also return whether it is a script, whose values may be unresolved code."""
    if path.suffix.lower() == ".py":
        return read_python(read_text(path), path), True
    if path.suffix.lower() not in (".yaml", ".yml", ".json"):
        return read_launch(path), True
    if path.is_file() and re.search(r"""(?m)^[\s{"']*apiVersion\W*:""", text := read_text(path)):
        import yaml

        try:
            return read_job([*yaml.safe_load_all(text)], path), True
        except (yaml.YAMLError, RecursionError) as error:
            raise UserError(f"{path}: invalid YAML: {reason_of(error)}") from None
    return Launch(load_yaml(path)), False


def translated_command(command: str, arguments: Sequence[str]) -> str:
    """Return a hint with the raft command that matches another tool's flags, or "" if they are not another tool's."""
    if command not in ("sft", "reward", "dpo", "align", "ppo", "merge"):
        return ""
    given, flags = flags_of(arguments), schema_of(_config_class(command)).flags
    unknown = given.keys() - flags.keys() - {"config", "local_rank"}
    if len(unknown) < 2 or not any(resolve_alias(key, flags) or key in rules.NOT_NEEDED for key in unknown):
        return ""
    files = {"config": given.pop("config")} if "config" in given else {}
    translation = translate(given, Path(), command=command, num_ranks=int(os.environ.get("WORLD_SIZE", 0)) or None)
    words = ["raft", command]
    for name, value in (files | translation.settings).items():
        words += [f"--{name}", *map(str, (value or ["none"]) if isinstance(value, list) else [value])]
    unmatched = "; ".join(f"--{key} ({reason})" for key, reason in translation.unmatched.items())
    notes = [*translation.notes, *([f"without a counterpart: {unmatched}"] if unmatched else [])]
    return f" raft migrate translates the command to `{shlex.join(words)}`" + "".join(f"; {n}" for n in notes) + "."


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
    tool = tool_of({str(key) for key in mapping})
    if tool is None and command == "auto":
        raise UserError(
            "these keys are not typical of LLaMA-Factory, TRL, LMFlow or DeepSpeed-Chat. Name the command: --command "
            "sft, for example."
        )
    job = {str(key): value for key, value in mapping.items() if value is not None}  # null: the default
    for key, value in job.items():  # convert quoted numbers, except names and paths, which may be all digits
        if (
            isinstance(value, str)
            and re.fullmatch(r"-?(0|[1-9]\d*)(\.\d+)?", value)
            and not re.search("name|dir|path|dataset", key)
        ):
            job[key] = float(value) if "." in value else int(value)
    translation = Translation(tool or "another tool", rules.command_of(job) if command == "auto" else command)
    if command == "grpo":
        translation.command = "align"
    if translation.command == "align" and (command == "grpo" or job.keys() & {"num_generations", "reward_funcs"}):
        translation.settings["algorithm"] = "grpo"
    if translation.tool == "DeepSpeed-Chat" and translation.command == "ppo":
        translation.settings |= rules.FIXED
    if translation.tool in ("DeepSpeed-Chat", "ColossalChat") and translation.command == "reward":
        translation.settings["use_lora"] = False
    if translation.tool == "ColossalChat" and translation.command == "ppo":
        translation.settings["use_lora"] = False
    _translate_keys(
        translation, rules.Job(job, directory, translation.command, num_ranks, translation.notes), is_script
    )
    if translation.settings.get("save_every_minutes") == 0 and translation.settings.pop("save_steps", None):
        translation.not_needed["save_steps"] = "save_strategy turns checkpoints off"
    if shortest := translation.settings.get("output_max_length_from"):
        translation.settings.setdefault("output_max_length", max(128, shortest))  # LMFlow's default
    if translation.tool == "LMFlow" and job.keys() & {"num_raft_iteration", "raft_batch_size", "output_reward_path"}:
        _add_lmflow_constants(translation)
    if translation.command == "reward" and "score_head_init" not in translation.settings:
        translation.settings["score_head_init"] = "transformers"
        translation.origins["score_head_init"] = "remove this line for a fitted head, which learns more from few pairs"
    return translation


def _add_lmflow_constants(translation: Translation) -> None:
    """Set what LMFlow's RAFT aligner hard-codes. Its filters only get a note, because they can drop all of the data."""
    settings = translation.settings
    if translation.command != "align" or settings.get("algorithm", "raft") != "raft":
        return
    constants: dict[str, Any] = {"temperature": 0.85, "loss_distribution": "model"}
    if not settings.keys() & {"kl_loss_coefficient", "kl_budget"}:
        constants["kl_loss_coefficient"] = 0.0
        translation.notes.append("LMFlow has no anchor. To keep a long run near its start, remove kl_loss_coefficient")
    if "prompt_max_length" not in settings:
        translation.notes.append("LMFlow drops long prompts. To do the same, set prompt_max_length: 256")
    if "collection_strategy" not in settings:
        translation.notes.append("assuming collection_strategy: local. With top, LMFlow does not cut or discard")
    if settings.get("collection_strategy", "local") == "local":
        constants["stop"] = ["###Human"]
        if "discard_regex" not in settings:
            translation.notes.append("LMFlow discards responses with a #. To do the same, set discard_regex: ['#']")
    for name, value in constants.items():
        if name not in settings:
            settings[name], translation.origins[name] = value, "hard-coded in LMFlow"


def _translate_keys(translation: Translation, job: rules.Job, is_script: bool) -> None:
    flags = schema_of(_config_class(translation.command)).flags
    for key, value in job.settings.items():
        if is_script and key not in rules.NOT_NEEDED and re.search(r"\$[\w{(]|`", str(value)):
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
            if (flag.name, translation.settings[flag.name]) != (key, value):
                translation.origins[flag.name] = f"{key}: {value}"


def _counterparts(
    key: str, value: Any, job: rules.Job, flags: Mapping[str, Any], translation: Translation
) -> Iterator[tuple[str, Any]]:
    """Yield the settings for a key of another tool, or record why there is none."""
    if key in rules.NOT_NEEDED:
        translation.not_needed[key] = rules.NOT_NEEDED[key]
    elif rule := rules.RULES.get(key):
        try:
            result = rule(value, job)
        except AttributeError, LookupError, TypeError, ValueError:
            result = f"cannot convert {value!r}"
        if isinstance(result, str):
            translation.unmatched[key] = result
        else:
            yield from result.items()
    elif name := key if key in flags else resolve_alias(key, flags):
        yield name, value
    else:
        translation.unmatched[key] = "no such setting"


def lines_of(translation: Translation, path: Path) -> Iterator[str]:
    """Yield the lines of the new YAML file. Text from the input appears only as YAML values or in comments."""
    import yaml

    def comment(text: str) -> str:
        return visible(" ".join(text.split()))[:200]

    yield f"# {comment(path.name)}, translated from {translation.tool}: raft {translation.command} --config run.yaml"
    yield from (f"# {visible(' '.join(note.split()))}" for note in translation.notes)
    for name, value in translation.settings.items():
        style = None if isinstance(value, list) else False
        line = yaml.safe_dump({name: value}, default_flow_style=style, width=10**6).strip()
        origin = translation.origins.get(name)
        yield f"{line}  # {comment(origin)}" if origin else line
    for title, reasons in (("Without a counterpart", translation.unmatched), ("Not needed", translation.not_needed)):
        if reasons:
            yield f"\n# {title}:"
            yield from (f"#   {comment(key)}: {comment(reason)}" for key, reason in reasons.items())


def _config_class(command: str) -> Any:
    return COMMANDS[command].load([])[0]
