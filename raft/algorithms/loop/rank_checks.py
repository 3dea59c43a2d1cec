"""Check that all ranks of a distributed command have the same flags and input files, before any waits for another.

Start at :func:`check_processes`. Most flags are compared by value. A flag that names a file is compared by the file's
contents, because nodes may have equal copies under different paths, or different files under the same path.

For that, each rank computes a *fingerprint* of the input: a dict of short values, such as ``{"config.json": "9f2c",
"model.safetensors": "41ab"}`` for a model. An error can then name the part that differs. A *digest* is a hash.

A new flag needs no code here. If it names a file, declare that with ``argument(reads=...)``.
"""

import json
import os
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import xxhash

from raft.algorithms.loop.anchoring import names_file
from raft.algorithms.loop.benchmarks import benchmark_name, is_lm_eval_task
from raft.algorithms.loop.candidates import name_and_target
from raft.algorithms.loop.task import Task
from raft.core import distributed, hub, text_files
from raft.core.config import DDP_TIMEOUT, RunConfig
from raft.core.distributed import from_rank_0
from raft.core.errors import UserError, describe_rank
from raft.core.model_identity import PIECE, digest_of_weights
from raft.core.resources import located, named
from raft.core.settings import Inputs, flags_in, flat_settings, is_given
from raft.core.terminal import visible, without_passwords
from raft.core.text_files import entries
from raft.data import seen_prompts
from raft.data.databases import COLUMN_PLACEHOLDER, databases_at
from raft.data.files.locations import files_of, listed_paths, without_split
from raft.data.files.raw_rows import in_memory, is_local, iter_values, suffix_of
from raft.models.adapter_settings import RECORD_FILE, adapter_base, is_adapter
from raft.models.model_files import INDEX
from raft.models.pretrained import check_model_path, model_in
from raft.models.tokenizer import VOCABULARIES
from raft.rewards.functions.loading import load_module, registered, source_code
from raft.rewards.models.contract import FILE as CONTRACT
from raft.rewards.spec import FILE_OPTIONS, FUNCTION, RewardSpec, parse_specs
from raft.rollout.episodes.config import PYTHON_TOOL, name_and_code
from raft.rollout.samplers.kinds import KINDS, names_model
from raft.runs import nodes
from raft.runs.files import refuse_unwritable
from raft.runs.provenance import digest, digest_of_code, digest_of_file
from raft.runs.run_directory import new_run_path

Fingerprint = dict[str, Any]
Fingerprinter = Callable[[Any, str], Fingerprint]  # takes a flag's value, and the flag's name for error messages

# The flags that are not compared by their value:
REWARD_FLAGS = ("reward", "reward_model_or_path", "judge", "task")  # the reward sources that they name are compared
RANK_0_FLAGS = ("output_dir", "output_file", "probe_dir", "card_figure", "update_card")  # only rank 0 uses them
# Nodes may have different limits for their connections.
PER_NODE_FLAGS = ("ddp_timeout", "reward_timeout", "reward_retries", "reward_requests", "endpoint_requests")

MODEL_FILES = (
    *("config.json", "generation_config.json", "adapter_config.json", "tokenizer_config.json", *VOCABULARIES),
    *("special_tokens_map.json", "added_tokens.json", "chat_template.*", "*.py", "*.safetensors"),
    *(RECORD_FILE, CONTRACT, seen_prompts.FILE),
)
"""The files that loading a model reads. Cards, logs and the state of an optimizer may be on one node only."""
NOT_CACHED = "not in the hub's cache"
PATH_KEYS = ("base_model_name_or_path", "_name_or_path", "name_or_path", "nvme_path")  # JSON keys that may differ
MAX_FULL_BYTES = 1 << 30  # a larger data set is hashed only in pieces, because every rank reads it at start-up
NUM_PIECES = 16  # pieces to hash per file, above MAX_FULL_BYTES
NUM_STREAMED_ROWS = 100  # rows to hash of a stream, which may never end
SILENT_SECONDS = 2.0  # a rank that cannot start waits this long for the others before it says why

_checked_config: Any = None  # the config that has passed check_processes, so that a second call with it does nothing


@dataclass(frozen=True)
class _Input:
    """A file, model or reward that a flag names on one rank. Two inputs are equal if their fingerprints are.

    Attributes:
        fingerprint: None if the input is unreadable. If no rank can read it, the command decides whether that matters.
        text: the flag's value, or the reason why the input is unreadable.
    """

    fingerprint: Fingerprint | None
    text: str = field(compare=False)


def check_processes(command: str, config: Any) -> None:
    """Join the process group. Raise the same UserError on all ranks if one differs from rank 0, or has failed."""
    global _checked_config
    if distributed.world_size() == 1 or config is _checked_config:
        return
    inputs = config.inputs()
    _join_group(None, flat_settings(config).get("ddp_timeout", DDP_TIMEOUT))
    # refuse_difference compares a dict with rank 0's. Its second argument words the error for a key that differs.
    nodes.refuse_difference({"command": command}, _command_mismatch)
    if inputs.run:
        _check_run_directory(inputs.run, command)
    settings, fingerprinted = _settings_and_inputs(config, inputs)
    nodes.refuse_difference(settings, nodes.setting_mismatch_error)
    nodes.refuse_difference(fingerprinted, _contents_mismatch)
    nodes.refuse_difference({name: is_given(config, name) for name in settings}, _origin_mismatch)
    _checked_config = config


def report_failure(error: Exception) -> None:
    """Take the place of :func:`check_processes` on a rank that cannot start, so that no other rank waits for it."""
    failure = f"{describe_rank()} cannot start: {error}"
    line = visible(without_passwords(f"waiting to stop the other ranks, because {failure}"))
    notice = threading.Timer(SILENT_SECONDS, partial(print, line, file=sys.stderr, flush=True))
    if distributed.local_rank() == 0:  # another node may take minutes to come up
        notice.start()
    try:
        with suppress(UserError):  # this rank has its own error to show
            _join_group(failure, DDP_TIMEOUT)
    finally:
        notice.cancel()


def _join_group(failure: str | None, timeout: float) -> None:
    """Join the process group, and raise UserError on all ranks if any of them cannot start.

    Args:
        failure: why this rank cannot start; None if it can.
        timeout: in seconds.
    """
    distributed.initialize(timeout / 60)
    nodes.check_software()
    if first_failure := next(filter(None, distributed.all_gather(failure)), None):
        raise UserError(first_failure)


def _check_run_directory(flags: RunConfig, command: str) -> None:
    """Check that all nodes share the run directory. On resume, each rank's own ``--output_dir`` must be that run."""
    path = Path(distributed.broadcast(flags.output_dir or new_run_path(command)))
    from_rank_0(partial(refuse_unwritable, path, "--output_dir"))
    # A new run uses only rank 0's --output_dir, so all ranks compare the same value, None.
    nodes.check_nodes(path, {"output_dir": None if flags.resume == "false" else Path(flags.output_dir or "")})


def _settings_and_inputs(config: Any, inputs: Inputs) -> tuple[dict[str, Any], dict[str, _Input]]:
    """Return the values of the plain flags, and the inputs that the other flags name.

    A flag can name several inputs, so their keys are numbered: ``--reward 0``, ``--reward 1``.
    """
    settings: dict[str, Any] = {}
    fingerprinted: dict[str, _Input] = {}
    counts: Counter[str] = Counter()

    def add_input(flag: str, text: str, fingerprinter: Fingerprinter, value: Any) -> None:
        key = f"{flag} {counts[flag]}"
        counts[flag] += 1
        try:
            fingerprinted[key] = _Input(fingerprinter(value, flag), text)
        except (UserError, OSError) as error:
            fingerprinted[key] = _Input(None, str(error).removeprefix(f"{flag}: ").rstrip("."))

    # The reward sources and the held-out judges.
    if inputs.reward:
        fingerprint_with_base = partial(reward_fingerprint, base=inputs.reward.reward_base_model)
        for spec in (*inputs.reward.specs(), *inputs.judges):
            add_input(spec.flag.split()[0], spec.target, fingerprint_with_base, spec)
    # The code that the files of --task name, which decides which columns become part of a prompt.
    if flat_settings(config).get("task"):
        task = Task.of(config)
        for spec in task.sources:
            add_input("--task", spec.target, reward_fingerprint, spec)
        if not hasattr(config, "acting"):  # otherwise --tools and --environment name this code
            for text in task.acting.tools:
                add_input("--task", text, tool_fingerprint, text)
            for text in task.acting.environment:
                add_input("--task", text, code_fingerprint, text)

    # All other flags: by their contents if they name an input, and otherwise by their value.
    for _, flag, value in flags_in(config):
        if flag.name in (*REWARD_FLAGS, *RANK_0_FLAGS, *PER_NODE_FLAGS, *inputs.unread):
            continue
        fingerprinter = FINGERPRINTER_BY_KIND.get(flag.options.reads or "") or FINGERPRINTER_BY_FLAG.get(flag.name)
        if fingerprinter is None:
            settings[flag.name] = named(value)
            continue
        texts = value if isinstance(value, list) else [value]
        for text in filter(None, texts):
            add_input(f"--{flag.name}", text, fingerprinter, text)
    return settings, fingerprinted


def _command_mismatch(_: str, expected: str, actual: str, where: str) -> str:
    return f"{where} runs raft {actual}, rank 0 runs raft {expected}. Run the same command on all nodes."


def _origin_mismatch(flag: str, expected: bool, actual: bool, where: str) -> str:
    """Describe a flag that one rank was given, and another has left at its default.

    Even equal values are refused, because the run may later change a default, but never a value that was given.
    """
    given, default = ("rank 0", where) if expected else (where, "rank 0")
    return f"--{flag}: {given} got this flag, but {default} did not. Run the same command on all nodes."


def _contents_mismatch(key: str, expected: _Input | None, actual: _Input | None, where: str) -> str:
    """Describe how the input of the rank ``where`` differs from rank 0's, which is ``expected``."""
    flag = key.split()[0]
    if expected is None or actual is None:  # only one of the ranks has this input, such as a second --reward
        return nodes.setting_mismatch_error(
            flag.removeprefix("--"), expected and expected.text, actual and actual.text, where
        )
    if expected.fingerprint is None:
        return f"{flag}: rank 0 cannot read it: {expected.text}. Copy it to all nodes."
    if actual.fingerprint is None:
        return f"{flag}: {where} cannot read it: {actual.text}. Copy it to all nodes."

    # Both ranks can read the input, so name the first part that differs. The part "NAME=" is the user's name for it.
    expected_parts, actual_parts = expected.fingerprint, actual.fingerprint
    absent = object()
    all_parts = expected_parts | actual_parts
    part = next(part for part in all_parts if expected_parts.get(part, absent) != actual_parts.get(part, absent))
    expected_value, actual_value = expected_parts.get(part, "none"), actual_parts.get(part, "none")
    if NOT_CACHED in (expected_value, actual_value):
        offline_rank = where if actual_value == NOT_CACHED else "rank 0"
        return f"{flag}: {offline_rank} is offline, and its cache of {actual.text} lacks {part}. Copy it to all nodes."
    remedy = "Write the same NAME= before it on all nodes" if part == "NAME=" else "Use the same one on all nodes"
    return (
        f"{flag}: {actual.text} of {where} differs from {expected.text} of rank 0. "
        f"{part.replace('NAME=', 'name')}: got {actual_value}, expected {expected_value}. {remedy}."
    )


def file_fingerprint(path: str, flag: str) -> Fingerprint:
    """Fingerprint a JSON object by its keys and values, ignoring formatting, and any other file by its bytes."""
    try:
        settings = json.loads(Path(path).read_bytes())
    except ValueError, RecursionError:
        settings = None
    if isinstance(settings, dict):
        return dict(_flatten_settings(settings, ""))
    return {"digest": digest_of_file(Path(path))}


def _flatten_settings(settings: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, str]]:
    """Flatten nested settings, so that {"a": {"b": 1}} yields ("a.b", "1"). Skip the keys that hold local paths."""
    for key, value in sorted(settings.items()):
        if isinstance(value, dict) and value:
            yield from _flatten_settings(value, f"{prefix}{key}.")
        elif key not in PATH_KEYS:
            yield prefix + key, json.dumps(value, sort_keys=True)


def data_fingerprint(dataset_path: str, flag: str) -> Fingerprint:
    """Fingerprint data sets. File names within a directory count, because they decide the split and the order."""
    parts: Fingerprint = {}
    for number, (name, split) in enumerate(map(without_split, listed_paths(dataset_path, flag)), 1):
        suffix = f" of data set {number}" if number > 1 else ""
        parts[f"split{suffix}"] = split
        paths = files_of(name, flag)
        digest_bytes = _choose_digest(paths)
        for path in paths:  # a file in a directory is named by its relative path, and a single file "digest"
            part = os.path.relpath(path, name) if path != name else "digest"
            parts[part + suffix] = _digest_data_file(path, digest_bytes)
    return parts


def _choose_digest(paths: Iterable[str]) -> Callable[[Path], str]:
    """Choose the digest function: hash whole files, or only pieces if together they exceed ``MAX_FULL_BYTES``."""
    is_large = sum(map(os.path.getsize, filter(os.path.isfile, paths))) > MAX_FULL_BYTES
    return _digest_pieces if is_large else digest_of_file


def _digest_pieces(path: Path) -> str:
    """Digest a file's size, and pieces that are spread evenly from its start to its end."""
    size = path.stat().st_size
    offsets = (max(0, size - PIECE) * i // (NUM_PIECES - 1) for i in range(NUM_PIECES))
    with path.open("rb") as file:
        return digest([size, *(xxhash.xxh3_64_hexdigest(os.pread(file.fileno(), PIECE, offset)) for offset in offsets)])


def _digest_data_file(path: str, digest_bytes: Callable[[Path], str]) -> str:
    """Digest a file by its bytes, and rows that were passed in Python (``in_memory``) by their values."""
    if path not in in_memory and os.path.isfile(path):
        return digest([suffix_of(path), digest_bytes(Path(path))])
    if not is_local(path) or os.path.exists(path):  # a hub name, or a pipe, which reading here would empty
        return path
    limit = None if isinstance(in_memory.get(path), Sized) else NUM_STREAMED_ROWS
    return digest(islice(iter_values(path), limit))


def model_fingerprint(name: str, flag: str, base: str | None = None) -> Fingerprint:
    """Fingerprint a model, a run's model, or an adapter with its base. A model on the hub has a name and a commit."""
    name = model_in(name)
    if not os.path.isdir(name):
        check_model_path(name, flag)
        config_file = hub.file_in(name, "config.json")
        if not config_file:
            return {"hub name": name, "commit": None}
        snapshot = config_file.parent  # the hub's cache names this folder after the commit
        return {"hub name": name, "commit": snapshot.name} | _missing_offline(snapshot)
    files = [file for file in entries(Path(name)) if any(fnmatchcase(file.name, pattern) for pattern in MODEL_FILES)]
    parts: Fingerprint = {file.name: _digest_model_file(file) for file in files if file.is_file()}
    if is_adapter(name):
        base_parts = model_fingerprint(adapter_base(name, base=base), flag)
        parts |= {f"{part} of its base model": value for part, value in base_parts.items()}
    return parts


def _missing_offline(cached: Path) -> Fingerprint:
    """List the files that an offline rank lacks in its cache of a hub model, such as ``{"tokenizer": NOT_CACHED}``."""
    weights = ["model.safetensors"]
    if (cached / INDEX).is_file():
        weights = sorted(set(text_files.read_json_object(cached / INDEX).get("weight_map", {}).values()))
    missing = [name for name in weights if not (cached / name).is_file()]
    if not any(entries(cached, pattern) for pattern in VOCABULARIES):
        missing.append("tokenizer")
    return dict.fromkeys(missing, NOT_CACHED) if missing and hub.unreachable() else {}


def _digest_model_file(file: Path) -> str:
    if file.name.endswith("config.json"):
        return digest([file_fingerprint(str(file), "")])
    if file.suffix == ".safetensors":
        return digest_of_weights(file) or "a corrupt file"
    return digest_of_file(file)


def code_fingerprint(text: str, flag: str) -> Fingerprint:
    """Fingerprint ``[NAME=]MODULE[:FUNCTION]`` by the source of that module or file, without its comments."""
    name, target = name_and_code(text)
    module, function = target.rsplit(":", 1) if ":" in target else (target, "")
    if target in registered or os.path.isfile(module):  # a function that was passed in Python, or a .py file
        source = source_code(f"{module}:{function}")
    else:
        source_file = getattr(load_module(module, flag), "__file__", None)
        source = Path(source_file).read_bytes() if source_file else None
    return {"name": name, "function": function, "code": digest_of_code(source) or module}


def tool_fingerprint(text: str, flag: str) -> Fingerprint:
    """Fingerprint a value of ``--tools``, which may also be the built-in tool or one of its options."""
    is_built_in = text.startswith(PYTHON_TOOL) or "=" in text
    return {"tool": text} if is_built_in else code_fingerprint(text, flag)


def sampler_fingerprint(text: str, flag: str) -> Fingerprint:
    """Fingerprint a model or a class by its contents, and an endpoint or a column by its text."""
    if text.startswith(tuple(KINDS)):
        return {"sampler": text}
    return model_fingerprint(text, flag) if names_model(text) else code_fingerprint(text, flag)


def candidates_fingerprint(text: str, flag: str) -> Fingerprint:
    """Fingerprint a source of ``--candidates``, with its name, which appears in its samples and seeds them."""
    name, target = name_and_target(text)
    fingerprinter = file_fingerprint if names_file(target) else sampler_fingerprint
    return fingerprinter(target, flag) | {"NAME=": name}


def benchmark_fingerprint(text: str, flag: str) -> Fingerprint:
    """Fingerprint a file of questions with the name of its metric, or a task of lm-eval."""
    if is_lm_eval_task(text):
        return file_fingerprint(text, flag) if os.path.isfile(text) else {"task": text}
    return data_fingerprint(located(text, flag), flag) | {"name": benchmark_name(text)}


def databases_fingerprint(places: str, flag: str) -> Fingerprint:
    """Fingerprint databases by their bytes. If a prompt's column fills in the path, use only the path's pattern."""
    parts: Fingerprint = {}
    for number, location in enumerate(located(places, flag).split(","), 1):
        if COLUMN_PLACEHOLDER.search(location):
            parts[f"database {number}"] = location
        else:
            paths = [database.name for database in databases_at(location)]
            parts[f"database {number}"] = digest(map(_choose_digest(paths), map(Path, paths)))
    return parts


def reward_fingerprint(spec: RewardSpec, flag: str, base: str | None = None) -> Fingerprint:
    """Fingerprint a reward source with the files in its options. Its name counts, as scores are stored under it."""
    options = dict(spec.options)
    if spec.kind == "model":
        parts = model_fingerprint(spec.target, flag, options.pop("base", base))
    elif spec.kind == "function":
        parts = code_fingerprint(spec.target, flag)
    else:
        parts = {"source": f"{spec.kind}:{spec.target}"}
    for option, value in options.items():
        option_parts: Fingerprint = {"value": value}
        if option in (*FILE_OPTIONS, "contract", "rubric") and os.path.isfile(value):
            option_parts = file_fingerprint(value, flag)
        elif option == "database":
            option_parts = databases_fingerprint(value, flag)
        elif option == "tokenizer":  # the weights next to a tokenizer do not matter
            option_parts = {
                part: item for part, item in model_fingerprint(value, flag).items() if ".safetensors" not in part
            }
        parts |= {f"{part} of {option}=": item for part, item in option_parts.items()}
    return parts | {"NAME=": spec.name}


def discard_rule_fingerprint(text: str, flag: str) -> Fingerprint:
    """Fingerprint a function or a built-in rule."""
    text = text.removeprefix("rule:")
    if FUNCTION.fullmatch(text):
        return code_fingerprint(text, flag)
    (spec,) = parse_specs([f"rule:{text}"], flag)
    return reward_fingerprint(spec, flag)


FINGERPRINTER_BY_KIND: dict[str, Fingerprinter] = {
    "file": file_fingerprint,
    "data": data_fingerprint,
    "model": model_fingerprint,
    "adapter": model_fingerprint,
    "run": sampler_fingerprint,
}
"""The function for each value of ``argument(reads=...)``."""
FINGERPRINTER_BY_FLAG: dict[str, Fingerprinter] = {
    "model_name_or_path": sampler_fingerprint,
    "candidates": candidates_fingerprint,
    "benchmark": benchmark_fingerprint,
    "sql_schema": databases_fingerprint,
    "discard_rule": discard_rule_fingerprint,
    "tools": tool_fingerprint,
    "environment": code_fingerprint,
    "reply": code_fingerprint,
    **dict.fromkeys(("blind", "eval_dataset_path"), lambda path, flag: {}),  # only their presence counts
}
"""Flags that name an input but do not declare ``reads``."""
