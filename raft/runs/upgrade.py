"""Read runs, checkpoints and models that earlier versions wrote. Only this module knows the old formats.

Each function takes one stored item and returns it in the current format, with explicit values for whatever the old code
implied. Reading changes no file, so a read-only folder opens too. Only a resumed run is upgraded on disk: it calls
:func:`detach_checkpoints`, and then writes ``environment.json`` and ``config.yaml`` as any run does. Each write is
atomic, and each file is recognised by its own contents, so a kill between them is harmless. Does not import torch.

    format   1      2      3, 4        5      6      7      8      9      10     11     12
    release  0.1.0  0.2.0  0.3.0.dev0  0.3.0  1.0.0  1.1.0  1.2.0  1.3.0  1.4.0  1.5.0  2.0.0

Below, ``version`` is such a format number, and ``flat`` is a config.yaml without its groups. *Data rules* are the way
in which a format read, split and rendered data. Up to format 11, the flag ``data_rules`` could select earlier ones.
The *record of origins* in a config.yaml says which values the user chose: see ``raft.runs.config_file``. The *journal*
stores the completed *work units* of an iteration, such as batches of responses: see ``raft.runs.journal``.

The sections below cover settings, runs, checkpoints, reward models and language models, and can be read separately.
"""

import os
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal

from raft.core import text_files
from raft.core.config_files import flattened, load_yaml
from raft.core.errors import UserError
from raft.core.resources import FILES, PREFIX, ROOT, located
from raft.core.terminal import without_passwords
from raft.core.text_files import entries
from raft.runs.card_file import has_checksum, without_reward_names
from raft.runs.config_file import ORIGINS_KEY, is_written_by_run, recorded_names, with_updated_checksums
from raft.runs.files import write_json, write_jsonl

FORMAT = 12
ENVIRONMENT = "environment.json"

Split = Literal["end", "rows"]
"""An old way to choose the held-out rows.

end: the last rows of the file.
rows: rows from the whole file, even if one is the beginning of a longer dialogue that is trained on.
"""


# ------------------------------------------------------------------ settings

_MOVED_MODULES = {
    "raft.rollout.calculator": "raft.examples.calculator",
    "raft.rewards.summary": "raft.examples.summary",
}
_MARKED_COLUMNS = ("query?", "text?")  # format 5 listed these in reference_columns if a reward function read them
_CODE_FLAGS = ("reward", "judge", "discard_rule", "tools", "environment", "reply")
# [NAME=]rule:json up to its option partial=true, which scored from -1 to 0 up to format 11, and now gives the F1
_PARTIAL_JSON = re.compile(r"^((?:[\w.-]+=)?rule:json(?:,.*)?),partial=(?i:true)\b")

_LATER_FLAGS: dict[tuple[str, str], tuple[str, Any]] = {  # (group, flag) -> (its commands, value in older runs)
    ("training", "export_rounding"): ("sft reward dpo align ppo", "none"),
    ("data", "loss_distribution"): ("sft", "model"),
    ("data", "train_on"): ("sft", "responses"),
    ("data", "kl_loss_coefficient"): ("sft", 0.0),
    ("data", "spoiled_pairs"): ("reward", "false"),
    ("raft", "loss_distribution"): ("align ppo", "model"),
    ("backend", "rollout_backend"): ("align ppo", "native"),
    ("backend", "merge_for_sampling"): ("align ppo", "false"),
    ("discard", "discard_wrong"): ("align ppo", False),
    ("algorithm", "algorithm"): ("align", "raft"),
    ("algorithm", "kl_loss_coefficient"): ("align", 0.0),
    ("algorithm", "kl_budget"): ("align", 0.0),
    ("rounds", "sampling_strategy"): ("align", "fixed"),
    ("pool", "second_try"): ("align", "false"),
    ("step", "target_step"): ("align", 0.0),
}


def settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Translate the values in an old config.yaml, flat or in groups, to those that the current flags accept.

    A flag that the file lacks stays unset, so a new run gets its current default. A config that no run wrote is
    returned unchanged.
    """
    flat = flattened(stored)
    if (version := _format_of_settings(flat)) == FORMAT:
        return dict(stored)
    return _with_values(stored, _with_origins(flat, _upgraded_values(flat, version)))


def _with_origins(flat: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``changes`` with an updated record of origins, so that they do not count as the user's edits."""
    if not isinstance(record := flat.get(ORIGINS_KEY), str):
        return dict(changes)
    record = record.replace("searched ", "derived ")  # a kind of entry that no longer exists
    return {**changes, ORIGINS_KEY: with_updated_checksums(record, flat, changes)}


def _format_of_settings(flat: Mapping[str, Any]) -> int:
    """Detect the format whose data rules these settings follow. Formats 3 to 11 state it as ``data_rules``."""
    if "data_rules" in flat:  # an invalid value counts as the last format that had this flag
        return flat["data_rules"] if flat["data_rules"] in range(1, FORMAT) else FORMAT - 1
    # Formats 1, 2 and 12 remain. Of these, only 12 has export_rounding, and only 1 lacks invalid_rows.
    if "export_rounding" in flat or not is_written_by_run(flat):
        return FORMAT
    return 2 if "invalid_rows" in flat else 1


def _upgraded_values(flat: Mapping[str, Any], version: int) -> dict[str, Any]:
    """Return the current equivalents of the stored values whose form or meaning has changed."""
    values = {name: _with_moved_modules(flat[name]) for name in _CODE_FLAGS if name in flat}
    if flat.get("sampling_strategy") == "auto":
        values["sampling_strategy"] = "fixed"
    if isinstance(columns := flat.get("reference_columns"), list):
        values["reference_columns"] = [name for name in columns if name not in _MARKED_COLUMNS]
    if flat.get("reward") and flat.get("reward_model_or_path") == "data/reward_model":  # an unused default
        values["reward_model_or_path"] = f"{PREFIX}helpful"
    if flat.get("save_every_minutes") == 0 and "num_raft_iteration" in flat and is_written_by_run(flat):
        # Up to format 10, 0 was the default, and did not mean never. A default has no entry in the record of origins.
        recorded = recorded_names(flat)
        # Without any record, only the format shows whether the 0 was that default.
        was_default = "save_every_minutes" not in recorded if recorded else version <= 10
        if was_default:
            values["save_every_minutes"] = None
    return values


def _with_moved_modules(value: Any) -> Any:
    """Rename the modules of raft that a value names, as in ``raft.rewards.summary:reward``."""
    if isinstance(value, list):
        return [*map(_with_moved_modules, value)]
    if not isinstance(value, str):
        return value
    return re.sub(r"(?<![\w./])raft\.[\w.]+", lambda old: _MOVED_MODULES.get(old[0], old[0]), value)


def _with_values(stored: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Replace the values of flags in their places, and remove ``data_rules``."""
    return {
        name: _with_values(value, changes) if isinstance(value, Mapping) else changes.get(name, value)
        for name, value in stored.items()
        if name != "data_rules"
    }


def settings_of_run(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Upgrade a config.yaml to describe its own run, unlike :func:`settings`, which prepares it for a new run.

    A flag that did not exist yet gets the value that gives the old behaviour, and bundled prompts get their old rows.
    """
    flat = flattened(stored)
    if (version := _format_of_settings(flat)) == FORMAT:
        return dict(stored)
    changes, groups = _upgraded_values(flat, version), dict(stored)
    for name in ("dataset_path", "eval_dataset_path"):
        if version == 1 and isinstance(flat.get(name), str):
            changes[name] = ",".join(map(_format_1_prompts, flat[name].split(",")))
    if isinstance(judges := changes.get("judge"), list):  # their stored scores count mistakes, as without the option
        changes["judge"] = [_PARTIAL_JSON.sub(r"\1", str(judge)) for judge in judges]
    for (group, flag), (commands, value) in _LATER_FLAGS.items():
        if _command_of(flat) in commands.split() and flag not in flat and isinstance(groups.get(group, {}), dict):
            groups[group] = groups.get(group, {}) | {flag: value}
            changes[flag] = value
    return _with_values(groups, _with_origins(flat, changes))


def as_lenient_as_before(reward: str) -> str | None:
    """Add options so that a reward rule accepts the prompts it did up to format 11. None if the rule is unchanged.

    ``rule:calls`` becomes ``rule:calls,form_only=true``, and ``rule:sql`` becomes ``rule:sql,may_copy=true``.
    """
    if re.match(r"([\w.-]+=)?rule:calls(,(?!.*column=)|$)", reward):  # [NAME=]rule:calls without a column
        return re.sub(r",match_case=\w+", "", reward) + ",form_only=true"
    return f"{reward},may_copy=true" if re.match(r"([\w.-]+=)?rule:sql(,|$)", reward) else None


def _format_1_prompts(path: str) -> str:
    """Map a path of the bundled prompts to their format 1 version, because the current files have different rows."""
    for name in ("prompts", "held_out_prompts"):
        if path.endswith(FILES[name]):
            is_users_file = Path(path).is_file() and Path(path).read_bytes() != (ROOT / FILES[name]).read_bytes()
            return path if is_users_file else located(f"{PREFIX}{name}_0.1.0")
    return path


def _command_of(flat: Mapping[str, Any]) -> str:
    """Infer the command that wrote a config.yaml from a flag that is typical of it."""
    by_flag = {"critic_learning_rate": "ppo", "num_raft_iteration": "align", "margin_weight": "reward", "beta": "dpo"}
    return next((command for flag, command in by_flag.items() if flag in flat), "sft")


# ------------------------------------------------------------------ runs


@dataclass(frozen=True)
class LegacyBehaviour:
    """Behaviour inherited from the version that started a run. A resume stores it in ``environment.json``.

    Attributes:
        split: how the run holds out rows. With ``end``, it evaluates the first held-out rows instead of a sample.
        calls_as_tags: whether tool calls are tags, such as ``<calc>2 * 3</calc>``, if the chat template has no tools.
        rendering: how the reward model that the run trains renders conversations: see ``_RENDERING``.
        reads_by_flags: whether the flags alone decide that model's input format, even if the run started from a reward
            model that has its own.
        sampler_names: the samplers' names in the run's records and journal, by their value in ``--candidates``.
        evaluates_trained: whether the held-out loss of SFT, DPO or a reward model includes rows that are trained on.
    """

    split: Split | None = None
    calls_as_tags: bool = False
    rendering: Mapping[str, Any] = field(default_factory=dict)
    reads_by_flags: bool = False
    sampler_names: Mapping[str, str] = field(default_factory=dict)
    evaluates_trained: bool = False


def environment(run: Path, flag: str = "") -> dict[str, Any]:
    """Read a run's environment.json in the current format; {} if there is none. Raises UserError if it is corrupt."""
    if not (run / ENVIRONMENT).exists():
        return {}
    stored = text_files.read_json_object(run / ENVIRONMENT, flag)
    is_current = stored.keys() >= {"output_dir", "first_paths", "started_with", "exports_template"}
    is_from_other_program = "raft" not in stored
    if is_current or is_from_other_program:
        return stored
    # Derive the missing entries from the run's settings and its command line.
    flat = flattened(settings_of_run(_config_of(run)))
    arguments = stored["arguments"] if isinstance(stored.get("arguments"), list) else []
    words = [part for word in arguments for part in str(word).split("=", 1)]  # --flag=value is --flag value
    batch = {name: flat.get(name) for name in ("per_device_train_batch_size", "gradient_accumulation_steps")}
    implied = {
        "output_dir": dict(pairwise(words)).get("--output_dir"),
        "first_paths": {name: flat.get(name) for name in ("dataset_path", "eval_dataset_path")},
        "started_with": {"processes": stored.get("world_size", 1), **batch},
        "exports_template": flat.get("template") != "raw",
    }
    return implied | stored


def _config_of(run: Path) -> dict[str, Any]:
    with suppress(UserError):  # the code that reads the settings reports the error
        return load_yaml(run / "config.yaml")
    return {}


def _stored_environment(run: Path) -> dict[str, Any]:
    with suppress(UserError, OSError):  # a damaged run must not keep its model from loading
        return text_files.read_json_object(run / ENVIRONMENT)
    return {}


def _environment_section(run: Path, key: str) -> dict[str, Any]:
    group = _stored_environment(run).get(key)
    return group if isinstance(group, dict) else {}


def _format_of_run(run: Path) -> int:
    """Detect the format whose behaviour a run follows. Formats up to 11 kept that behaviour when they resumed a run."""
    stored = _stored_environment(run)
    if stored.get("format") == FORMAT:
        return FORMAT
    if (rules := stored.get("rules", 0)) in range(1, FORMAT):
        return int(rules)
    return _format_of_settings(flattened(_config_of(run)))


def _format_of_data(run: Path) -> int:
    """Like :func:`_format_of_run`, but lower if the user chose older data rules, as with ``--data_rules 4``."""
    version = _format_of_run(run)
    return version if version == FORMAT else min(version, _format_of_settings(flattened(_config_of(run))))


def check_readable(run: Path) -> None:
    """Raise UserError if a later version wrote the run."""
    if (number := environment(run, "--resume").get("format", FORMAT)) not in range(1, FORMAT + 1):
        raise UserError(f"--resume: {run} has format {number}, expected 1 to {FORMAT}. Upgrade the toolkit.")


def check_resumable(run: Path) -> None:
    """Raise UserError if a later version wrote the run, or if its stored scores have another scale than new ones."""
    check_readable(run)
    flat = flattened(_config_of(run)) if _format_of_run(run) < FORMAT else {}
    for flag in ("reward", "judge"):
        for source in flat[flag] if isinstance(flat.get(flag), list) else ():
            if _PARTIAL_JSON.match(str(source)):
                raise UserError(
                    f"--resume: {run} has scores from -1 to 0 for --{flag} {source}, which now gives 0 to 1. Finish "
                    "the run with the release that began it, or start a new run from its model or from raft export."
                )


def announcement(run: Path) -> str | None:
    """Return the message that a resumed run prints if an earlier version started it; else None."""
    if _format_of_run(run) == FORMAT:
        return None
    release = _stored_environment(run).get("raft", "an earlier version")
    return f"upgrading this run from raft {release}: it keeps its settings and results, and follows today's rules"


def legacy_behaviour(run: Path) -> LegacyBehaviour:
    """Return what a run keeps from the version that started it. A run of this version has the defaults."""
    if (version := _format_of_run(run)) == FORMAT:
        record = _environment_section(run, "kept")
        names = {item.name for item in fields(LegacyBehaviour)}
        return LegacyBehaviour(**{name: value for name, value in record.items() if name in names})
    flat = flattened(_config_of(run))
    command = _command_of(flat)
    samplers = [str(text) for text in flat.get("candidates") or ()] if version <= 10 else []
    return LegacyBehaviour(
        split=_split_of(_format_of_data(run)),
        calls_as_tags=version <= 10,
        rendering=_rendering_of(version) if command == "reward" else {},
        reads_by_flags=version <= 5 and command == "reward",
        # An endpoint was named after the last part of its whole value: "KEY" for llm:URL,model=m,key_variable=KEY.
        sampler_names={text: re.split("[/:=]", text.rstrip("/"))[-1] for text in samplers if text.startswith("llm:")},
        evaluates_trained=command in ("sft", "dpo", "reward"),
    )


def _split_of(version: int) -> Split | None:
    if version <= 4:
        return "end"
    return "rows" if version == 5 else None


# The keys of input digests. In "--reward [NAME=]TARGET,...", the group is "llm:" or the path of a model.
_DATA_FLAG = re.compile(r"--(\w*dataset_path|benchmark|sampling_examples|candidates)")
_SOURCE_FLAG = re.compile(r"--(?:reward|judge) (?:\w[\w.-]*=)?(llm:|[^,:]+(?=,|$)).*")


def stale_digests(run: Path) -> list[str]:
    """List the inputs whose digest depends on the toolkit's version, and so may differ although the files are the same.

    These are data sets, LLM judges, and reward models without a contract file.
    """
    if (version := _format_of_data(run)) == FORMAT:
        return []
    default_model = str(flattened(_config_of(run)).get("reward_model_or_path"))
    stale = []
    for flag in map(without_passwords, _environment_section(run, "inputs")):
        as_source = f"--reward {default_model}" if flag == "--reward_model_or_path" else flag
        if source := _SOURCE_FLAG.fullmatch(as_source):  # "--judge llm:..." or "--reward models/rm"
            if version <= 10 and not Path(located(source[1]), "reward_model.json").is_file():
                stale.append(flag)
        elif _DATA_FLAG.fullmatch(flag):  # "--dataset_path"
            stale.append(flag)
    return stale


def path_entry(path: str, run: Path) -> dict[str, str] | None:
    """Derive an input's path relative to a run that recorded no ``paths`` (up to format 7). There is no digest."""
    if os.path.isabs(path) and os.path.exists(path):
        return None
    output = flattened(load_yaml(run / "config.yaml")).get("output_dir")
    if not output or not isinstance(output, str):
        return None
    if os.path.isabs(output) != os.path.isabs(path):  # relating the two would need the old working directory
        return None
    from_run = os.path.relpath(path, output)
    is_path = re.search("[./]", path) or os.path.isfile(run / from_run / "config.json")  # not a bare word
    return {"from_run": from_run} if is_path else None


# ------------------------------------------------------------------ checkpoints

_MANIFEST, _STATE = "manifest.json", "state.json"
_DETACHED_KEY = "is_free_of_journal"  # set in a manifest by detach_checkpoints


def detach_checkpoints(run: Path) -> None:
    """Let an old run's checkpoints inside an iteration resume without a complete journal.

    The current version may divide the iteration into different work units. The run reuses the units that it finds, such
    as paid API responses, and computes the rest with the checkpoint's weights. The journal may therefore grow.
    """
    if _format_of_data(run) >= 11:
        return
    if _format_of_run(run) <= 3:  # rescue the samples of the iterations after the last checkpoint
        numbers = [path.name.partition("-")[0] for path in entries(run / "checkpoints", "*[0-9]")]
        last_saved = max(map(int, filter(str.isdecimal, numbers)), default=0)
        last_started = len(entries(run / "iterations", "*[0-9]"))
        for iteration in range(last_saved + 1, last_started + 1):
            _copy_samples_to_journal(run, iteration)
    # A manifest lists the files that its checkpoint needs. Remove those of the journal, which start with "../".
    for file in entries(run / "checkpoints", f"*-*[0-9]/{_MANIFEST}"):  # a dash means inside an iteration
        with suppress(UserError):  # loading reports a corrupt checkpoint
            if isinstance(files := text_files.read_json_object(file).get("files"), dict):
                local_files = {name: entry for name, entry in files.items() if not name.startswith("../")}
                write_json(file, {"files": local_files, _DETACHED_KEY: True})


def collected_file(run: Path, iteration: int) -> Path:
    """Return the path of scored samples that an iteration reuses instead of sampling. The file may not exist."""
    return run / "journal" / f"collected_{iteration}.jsonl"


def _copy_samples_to_journal(run: Path, iteration: int) -> None:
    """Copy the samples of an iteration without a checkpoint to the journal.

    The work units of formats 1 to 3 cannot be reused.
    """
    stored, flat = run / f"iterations/{iteration:04d}/samples.jsonl", flattened(_config_of(run))
    if not stored.is_file():
        return
    fraction = flat.get("top_reward_percentage")
    num_samples = round(1 / fraction) if fraction else flat.get("num_samples_per_prompt") or 8
    # With the collection strategy "top", each response has a prompt of its own.
    rows_per_prompt = 1 if flat.get("collection_strategy") == "top" else num_samples
    rows = [row for _, row in text_files.read_json_lines(stored)]
    first_round_size = num_samples * flat["raft_batch_size"]
    if len(rows) < first_round_size or not all("prompt_id" in row for row in rows):
        return  # the file is corrupt, so the iteration samples again
    # Give each row the index of its prompt. The first round of sampling is sorted by prompt, and may repeat an ID.
    # Later rounds and other models' responses follow it in any order.
    prompt_ids = [row["prompt_id"] for row in rows[:first_round_size:rows_per_prompt]]
    for number, row in enumerate(rows):
        if number < first_round_size:
            index = number // rows_per_prompt
        else:
            if row["prompt_id"] not in prompt_ids:
                prompt_ids.append(row["prompt_id"])
            index = prompt_ids.index(row["prompt_id"])
        row |= {"prompt_index": index, "selected": False}
    collected_file(run, iteration).parent.mkdir(exist_ok=True)
    write_jsonl(collected_file(run, iteration), rows)


def state(checkpoint: Path) -> dict[str, Any]:
    """Read the state.json of a checkpoint in the current format. Raises UserError if it is corrupt."""
    stored = text_files.read_json_object(checkpoint / _STATE)
    if "held_out" in stored:  # SFT, DPO or a reward model
        return _with_evaluations(stored)
    if "iteration" not in stored:
        return stored
    # An on-policy run. Add the fields of raft.algorithms.loop.progress.Progress that old formats lacked: all seconds
    # count as logged already, and the user's on_iteration counts as called for this iteration.
    values = {"seconds_told": stored.get("seconds", {}), "asked": stored["iteration"]} | stored
    step_size = values.get("memory", {}).get("step_size", {})  # the state of RAFT's search for a learning rate
    step_size.pop("sampling_kl", None)
    if (checkpoint / _MANIFEST).is_file() and text_files.read_json_object(checkpoint / _MANIFEST).get(_DETACHED_KEY):
        values["needs_journal"] = False
        step_size["record"] = None  # today's rules may measure the step on other rows
    return values


def _with_evaluations(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Fill in the checkpoint state of SFT, DPO or a reward model. Up to format 8, it had only the last evaluation."""
    step = stored.get("evaluated_step")
    # Keep the last evaluation only if it measured the initial model (step 0) or this checkpoint's model.
    is_up_to_date = stored["held_out"] and step in (0, stored["num_steps"])
    evaluations = [(step, stored["held_out"])] if is_up_to_date else []
    return {"evaluations": evaluations, "by_row": [], "best_iteration": 0, "evaluated_step": step, **stored}


def engine_folder(checkpoint: Path, name: str) -> Path:
    """Locate the state of one engine in a checkpoint. Format 1 had only one, without a folder of its own."""
    return checkpoint / name if (checkpoint / name).is_dir() else checkpoint


# ------------------------------------------------------------------ reward models

_RENDERING = (  # a field of raft.data.chat.tokenizing.Rendering, the last format that lacked it, and its value there
    ("has_leads", 2, False),
    ("anchors", 2, ()),
    ("checks_tokenizer", 2, False),
    ("has_own_thoughts", 3, False),
    ("raw_space", 3, ""),
    ("pairs_empty_prompts", 3, True),
    ("has_call_tokens", 7, False),
    ("serves_calls", 10, False),
    ("has_json_values", 11, False),
)


def _rendering_of(version: int) -> dict[str, Any]:
    return {name: value for name, last, value in _RENDERING if version <= last}


def contract(stored: Mapping[str, Any], *, is_partial: bool = False) -> dict[str, Any]:
    """Upgrade the fields of a reward_model.json, the *contract* that says how to format a reward model's input.

    Args:
        is_partial: the user has written these fields for a model without a contract. Any other file that does not
            state its format is of format 2 or earlier.
    """
    values = dict(stored) if is_partial else {"format": 2, **stored}
    version, data_format = values.get("format", FORMAT), values.pop("data_rules", 0)
    if version not in range(1, FORMAT):
        return values
    implied: dict[str, Any] = {"rendering": _rendering_of(version)}
    implied["split"] = _split_of(data_format if data_format in range(1, FORMAT) else version)
    if version <= 7:  # no BOS was assumed
        implied["chat_template"] = None
    return implied | values


def as_digested(values: Mapping[str, Any]) -> dict[str, Any]:
    """Reduce a contract to the fields that its digest covers, so that the digests in stored runs stay valid."""
    version = values["format"]
    is_omitted = {
        "time": values["time"] is None,
        "bias": not values["bias"],
        "format": version < 3,
        "rendering": version < FORMAT or not values["rendering"],
    }
    as_stored = {**values, "format": min(version, 11)}  # so that inferred contracts keep their old digests
    return {name: value for name, value in as_stored.items() if not is_omitted.get(name)}


# ------------------------------------------------------------------ language models

_CARD_WITH_TOOLS = b"The results were measured with tools, an environment or replies"
_NON_EMPTY_TOOL_LIST = re.compile(rb'"(tools|functions|tool_calls)"\s*:\s*("?\[)\s*[^\s\]]')  # in a row of JSON
_HEAD_BYTES = 1 << 18  # read only this much of a file
_METHODS = r"\w+ \(arXiv [\d.]+\)|supervised fine-tuning|raft\+\+|reinforce(?:-rej)?|rloo|(?:dr-)?grpo|online-dpo"
# (pattern, replacement) for the passages of old model cards that could contain paths, names or samples.
_PRIVATE_IN_CARDS: tuple[tuple[str, str | Callable[[re.Match[str]], str]], ...] = (
    # The run's command line, and its settings.
    (r"^[ \t$`]*raft (sft|dpo|align|ppo) --(?!help)(.*\\\n)*.*\n?(\n*    .*\n)*\n?", ""),
    (r"^```yaml\nmodel:\n  model_name_or_path: (.*\n)+?```\n", ""),
    # Opening sentences, which name the data and the base model.
    (rf"^.*, trained by ({_METHODS}) on .*", r"Trained with \1."),
    (r"^Bradley-Terry reward model on .*, trained by `raft reward` on\s`.*?`", "Trained by `raft reward`"),
    (r"^.* aligned by (RAFT \(arXiv 2304\.06767\), iteration \d+ of \d+).*", r"Aligned by \1."),
    (r"^.*fine-tuned by `raft sft` on.*", "Fine-tuned by `raft sft`."),
    (r"^LoRA adapter `.*` merged into `.*` (in fp32 by `raft merge`)", r"A LoRA adapter, merged \1"),
    # Error messages, names of rewards, and quotes from samples.
    (r"(?<=\. )This verdict lacks .*?(?= The run recommends | This is the model to use|$)", "Some checks failed."),
    (r"If \S+ gets its scores from a model", "If the reward gets its scores from a model"),
    (r"^    (reward|judge) [\w.-]+(?=.*  [+-]\d)", lambda row: f"    {row[1]}".ljust(len(row[0]))),
    (r"^    (drift|stopped early)\b.*\n(      .*\n)*", ""),
)
# Sentences that identify an old card of this toolkit. The tag "raft" would also match retrieval-augmented fine-tuning.
_RAFT_CARD = re.compile(
    r"The figures hold for data like .*, and for one run with one seed\."  # a result
    r"|aligned by RAFT \(arXiv 2304\.06767\), iteration \d|fine-tuned by `raft sft` on"  # a result of format 1
    r"|in fp32 by `raft merge`"
    r'|over jet lag\?"\},\n\]\n(stop = .*\n)?answer = chat\(|answer = chat\("The sea is"'  # the example of an export
)


def has_learned_tags(model: Path, run: Path | None) -> bool:
    """Whether an old model was trained to call tools with tags such as ``<calc>``, as formats up to 10 did.

    Such a model does not record this. Look for tools in its run's flags, first samples and data, or else in its card.
    """
    if run is None:
        return _CARD_WITH_TOOLS in _start_of(model / "README.md")
    if not legacy_behaviour(run).calls_as_tags:
        return False
    flat = flattened(_config_of(run))
    if flat.get("tools") or flat.get("environment"):
        return True
    # Search the first samples and each data file, which may have moved together with the run.
    files = entries(run, "iterations/*/samples.jsonl")[:1]
    for path in map(str.strip, str(flat.get("dataset_path")).split(",")):
        with suppress(UserError):
            entry = _environment_section(run, "paths").get(path) or path_entry(path, run) or {}
            nearby = run / str(entry.get("from_run", "") if isinstance(entry, dict) else "")
            files.append(nearby if nearby.is_file() else Path(located(path)))
    return any(_NON_EMPTY_TOOL_LIST.search(_start_of(file)) for file in files)


def _start_of(file: Path) -> bytes:
    with suppress(OSError):
        if file.is_file():  # reading a pipe would wait
            with file.open("rb") as opened:
                return opened.read(_HEAD_BYTES)
    return b""


def held_out_five_percent(model: Path, run: Path | None) -> bool:
    """Whether a model without a record of its prompts is from format 5 or earlier, which held out 5% by default.

    Later formats record their prompts, so any sign that this toolkit has trained the model is enough.
    """
    if run or (model / "raft_adapter.json").is_file():
        return True
    return bool(_RAFT_CARD.search(_start_of(model / "README.md").decode(errors="replace")))


def is_earlier_card(card: str) -> bool:
    """Whether format 11 or earlier has written a card, which the user may have edited since."""
    return not has_checksum(card) and bool(_RAFT_CARD.search(card) or "trained by `raft reward`" in card)


def without_private_settings(card: str) -> str:
    """Remove from a card what format 11 and earlier copied from a run's flags and notes, and keep all other text."""
    for pattern, replacement in _PRIVATE_IN_CARDS:
        card = re.sub(pattern, replacement, card, flags=re.MULTILINE)
    verdict_line = r"(?m)^.*(\*\*Verdict|\*\*Warning:\*\* Training made).*"  # it quotes samples and names local models
    quotation = r"(?<!\w)'.*?'(?!\w)"
    return re.sub(verdict_line, lambda line: without_reward_names(re.sub(quotation, "'...'", line[0])), card)


def mend_generation_config(generation: Any) -> None:
    """Restore greedy decoding, which format 6 stored as a temperature too low to sample with."""
    if generation.temperature == 1e-6:
        generation.do_sample, generation.temperature, generation.top_k = False, None, None
