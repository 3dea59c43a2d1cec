"""Check that all processes of a command would do the same work, before any of them waits for another.

Every flag of the config is compared, so a new flag needs no code here. A plain flag is compared by its value. A flag
that declares ``reads`` is compared by the contents of the files that it names, which the ``of_*`` functions describe.
``BY_FLAG`` and the ``OF_*`` tuples list the exceptions.
"""

import json
import os
import sys
import threading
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
from raft.algorithms.loop.benchmarks import is_task, name_of
from raft.algorithms.loop.candidates import name_and_target
from raft.algorithms.loop.task import Task
from raft.core import distributed, hub, text_files
from raft.core.config import DDP_TIMEOUT, RunConfig
from raft.core.distributed import from_rank_0
from raft.core.errors import UserError, describe_rank
from raft.core.model_identity import PIECE, digest_of_weights
from raft.core.resources import located, named
from raft.core.settings import Inputs, is_given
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

# ----------------------------------------------------------------------------------------------------------------------
# Describe each input by its contents, so that copies under different paths compare equal.
#
# A description maps the parts of an input, such as the files of a model, to short values. Nothing here loads a model or
# waits for another rank.

Parts = dict[str, Any]

MODEL_FILES = (
    *("config.json", "generation_config.json", "adapter_config.json", "tokenizer_config.json", *VOCABULARIES),
    *("special_tokens_map.json", "added_tokens.json", "chat_template.*", "*.py", "*.safetensors"),
    *(RECORD_FILE, CONTRACT, seen_prompts.FILE),
)
"""The files that loading a model reads. Cards, logs and the state of an optimizer may be on one node only."""
NOT_CACHED = "not in the hub's cache"
PATH_KEYS = ("base_model_name_or_path", "_name_or_path", "name_or_path", "nvme_path")  # in JSON files
MAX_FULL_BYTES = 1 << 30  # per data set or flag of databases, to hash in full; every rank does so at start-up
NUM_PIECES = 16  # pieces to hash per file, above MAX_FULL_BYTES
NUM_STREAMED_ROWS = 100  # a stream may never end


def of_file(path: str, flag: str) -> Parts:
    """Describe a JSON object by its keys and values, ignoring formatting. Describe any other file by its bytes."""
    try:
        settings = json.loads(Path(path).read_bytes())
    except ValueError, RecursionError:
        settings = None
    return (
        dict(_flatten_settings(settings, "")) if isinstance(settings, dict) else {"digest": digest_of_file(Path(path))}
    )


def _flatten_settings(settings: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, str]]:
    for key, value in sorted(settings.items()):
        if isinstance(value, dict) and value:
            yield from _flatten_settings(value, f"{prefix}{key}.")
        elif key not in PATH_KEYS:
            yield prefix + key, json.dumps(value, sort_keys=True)


def of_data(dataset_path: str, flag: str) -> Parts:
    """Describe data sets. File names within a directory count, because they decide the split and the order."""
    parts: Parts = {}
    for number, (name, split) in enumerate(map(without_split, listed_paths(dataset_path, flag)), 1):
        suffix = f" of data set {number}" * (number > 1)
        parts[f"split{suffix}"] = split
        digest_bytes = _choose_digest(paths := files_of(name, flag))
        for path in paths:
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
    if path not in in_memory and os.path.isfile(path):
        return digest([suffix_of(path), digest_bytes(Path(path))])
    if not is_local(path) or os.path.exists(path):  # on the hub, or a pipe, which only one reader may empty
        return path
    limit = None if isinstance(in_memory.get(path), Sized) else NUM_STREAMED_ROWS
    return digest(islice(iter_values(path), limit))


def of_model(name: str, flag: str, base: str | None = None) -> Parts:
    """Describe a model, a run's model, or an adapter with its base. A model on the hub has a name and a commit."""
    name = model_in(name)
    if not os.path.isdir(name):
        check_model_path(name, flag)
        file = hub.file_in(name, "config.json")
        return {"hub name": name, "commit": file and file.parent.name} | (_missing_offline(file.parent) if file else {})
    files = [file for file in entries(Path(name)) if any(fnmatchcase(file.name, pattern) for pattern in MODEL_FILES)]
    parts: Parts = {file.name: _digest_model_file(file) for file in files if file.is_file()}
    if is_adapter(name):
        base_parts = of_model(adapter_base(name, base=base), flag)
        parts |= {f"{part} of its base model": value for part, value in base_parts.items()}
    return parts


def _missing_offline(cached: Path) -> Parts:
    """Name the weights and the tokenizer of a model on the hub if this rank neither has them nor can download them."""
    weights = ["model.safetensors"]
    if (cached / INDEX).is_file():
        weights = sorted(set(text_files.read_json_object(cached / INDEX).get("weight_map", {}).values()))
    missing = [name for name in weights if not (cached / name).is_file()]
    if not any(entries(cached, pattern) for pattern in VOCABULARIES):
        missing.append("tokenizer")
    return dict.fromkeys(missing, NOT_CACHED) if missing and hub.unreachable() else {}


def _digest_model_file(file: Path) -> str:
    if file.name.endswith("config.json"):
        return digest([of_file(str(file), "")])
    return (digest_of_weights(file) or "a corrupt file") if file.suffix == ".safetensors" else digest_of_file(file)


def of_code(text: str, flag: str) -> Parts:
    """Describe ``[NAME=]MODULE[:FUNCTION]`` by the source of that module or file, without its comments."""
    name, target = name_and_code(text)
    module, _, function = target.rpartition(":") if ":" in target else (target, "", "")
    if target not in registered and not os.path.isfile(module):
        source_file = getattr(load_module(module, flag), "__file__", None)
        source = Path(source_file).read_bytes() if source_file else None
    else:
        source = source_code(f"{module}:{function}")
    return {"name": name, "function": function, "code": digest_of_code(source) or module}


def of_tool(text: str, flag: str) -> Parts:
    """Describe a value of ``--tools``, which may also be the built-in tool or one of its options."""
    is_built_in = text.startswith(PYTHON_TOOL) or "=" in text
    return {"tool": text} if is_built_in else of_code(text, flag)


def of_sampler(text: str, flag: str) -> Parts:
    """Describe a model or a class by its contents, and an endpoint or a column by its text."""
    if text.startswith(tuple(KINDS)):
        return {"sampler": text}
    return of_model(text, flag) if names_model(text) else of_code(text, flag)


def of_candidates(text: str, flag: str) -> Parts:
    """Describe a source of ``--candidates``, with its name, which appears in its samples and seeds them."""
    name, target = name_and_target(text)
    describe = of_file if names_file(target) else of_sampler
    return describe(target, flag) | {"NAME=": name}


def of_benchmark(text: str, flag: str) -> Parts:
    """Describe a file of questions with the name of its metric, or a task of lm-eval."""
    if is_task(text):
        return of_file(text, flag) if os.path.isfile(text) else {"task": text}
    return of_data(located(text, flag), flag) | {"name": name_of(text)}


def of_databases(places: str, flag: str) -> Parts:
    """Describe databases by their bytes. If a prompt's column fills in the path, use only the path's pattern."""
    parts: Parts = {}
    for number, location in enumerate(located(places, flag).split(","), 1):
        if COLUMN_PLACEHOLDER.search(location):
            parts[f"database {number}"] = location
        else:
            paths = [database.name for database in databases_at(location)]
            parts[f"database {number}"] = digest(map(_choose_digest(paths), map(Path, paths)))
    return parts


def of_source(spec: RewardSpec, flag: str, base: str | None = None) -> Parts:
    """Describe a reward source with the files in its options. Its name counts, because scores are stored under it."""
    options = dict(spec.options)
    if spec.kind == "model":
        parts = of_model(spec.target, flag, options.pop("base", base))
    else:
        parts = of_code(spec.target, flag) if spec.kind == "function" else {"source": f"{spec.kind}:{spec.target}"}
    for option, value in options.items():
        described: Parts = {"value": value}
        if option in (*FILE_OPTIONS, "contract", "rubric") and os.path.isfile(value):
            described = of_file(value, flag)
        elif option == "database":
            described = of_databases(value, flag)
        elif option == "tokenizer":
            described = {part: item for part, item in of_model(value, flag).items() if ".safetensors" not in part}
        parts |= {f"{part} of {option}=": item for part, item in described.items()}
    return parts | {"NAME=": spec.name}


def of_discard_rule(text: str, flag: str) -> Parts:
    """Describe a function or a built-in rule."""
    text = text.removeprefix("rule:")
    if FUNCTION.fullmatch(text):
        return of_code(text, flag)
    (spec,) = parse_specs([f"rule:{text}"], flag)
    return of_source(spec, flag)


# ----------------------------------------------------------------------------------------------------------------------
# Compare each rank's flags and input descriptions with those of rank 0.

Describe = Callable[[Any, str], Parts]

BY_KIND: dict[str, Describe] = {
    "file": of_file,
    "data": of_data,
    "model": of_model,
    "adapter": of_model,
    "run": of_sampler,
}
BY_FLAG: dict[str, Describe] = {
    "model_name_or_path": of_sampler,
    "candidates": of_candidates,
    "benchmark": of_benchmark,
    "sql_schema": of_databases,
    "discard_rule": of_discard_rule,
    "tools": of_tool,
    "environment": of_code,
    "reply": of_code,
    **dict.fromkeys(("blind", "eval_dataset_path"), lambda path, flag: {}),  # only their presence counts
}
"""Flags that name an input but do not declare ``reads``."""
OF_SOURCES = ("reward", "reward_model_or_path", "judge", "task")  # compared as the rewards that they name
OF_RANK_0 = ("output_dir", "output_file", "probe_dir", "card_figure", "update_card")  # only rank 0 uses them
# These flags may differ between nodes.
OF_EACH_NODE = ("ddp_timeout", "reward_timeout", "reward_retries", "reward_requests", "endpoint_requests")
SILENT_SECONDS = 2.0  # a rank that cannot start waits this long for the others before it says why

_checked: Any = None  # the last config, so that a training command does not repeat its dispatcher's check


@dataclass(frozen=True)
class _Input:
    """An input of one rank.

    Attributes:
        parts: its description; None if unreadable. If no rank can read it, the command decides whether that matters.
        text: its value in the flag, or the reason why it cannot be read.
    """

    parts: Parts | None
    text: str = field(compare=False)


def check_processes(command: str, config: Any) -> None:
    """Join the process group. Raise the same UserError on all ranks if one differs from rank 0, or has failed."""
    global _checked
    if distributed.world_size() == 1 or config is _checked:
        return
    flags = {name: value for group in vars(config).values() for name, value in vars(group).items()}
    inputs = config.inputs()
    _meet(None, flags.get("ddp_timeout", DDP_TIMEOUT))
    nodes.refuse_difference({"command": command}, _command_mismatch)
    if inputs.run:
        _check_run_directory(inputs.run, command)
    settings, described = _describe(config, inputs)
    nodes.refuse_difference(settings, nodes.setting_mismatch_error)
    nodes.refuse_difference(described, _contents_mismatch)
    nodes.refuse_difference({name: is_given(config, name) for name in settings}, _origin_mismatch)
    _checked = config


def report_failure(error: Exception) -> None:
    """Take the place of :func:`check_processes` on a rank that cannot start, so that no other rank waits for it."""
    failure = f"{describe_rank()} cannot start: {error}"
    line = visible(without_passwords(f"waiting to stop the other ranks, because {failure}"))
    notice = threading.Timer(SILENT_SECONDS, partial(print, line, file=sys.stderr, flush=True))
    if distributed.local_rank() == 0:  # another node may take minutes to come up
        notice.start()
    try:
        with suppress(UserError):  # this rank has its own error to show
            _meet(failure, DDP_TIMEOUT)
    finally:
        notice.cancel()


def _meet(failure: str | None, timeout: float) -> None:
    """Join the process group, and raise UserError on all ranks if any rank passes a ``failure``."""
    distributed.initialize(timeout / 60)
    nodes.check_software()
    if first_failure := next(filter(None, distributed.all_gather(failure)), None):
        raise UserError(first_failure)


def _check_run_directory(flags: RunConfig, command: str) -> None:
    """Check that all nodes share the run directory. On resume, each rank's own ``--output_dir`` must be that run."""
    path = Path(distributed.broadcast(flags.output_dir or new_run_path(command)))
    from_rank_0(partial(refuse_unwritable, path, "--output_dir"))
    nodes.check_nodes(path, {"output_dir": None if flags.resume == "false" else Path(flags.output_dir or "")})


def _describe(config: Any, inputs: Inputs) -> tuple[dict[str, Any], dict[str, _Input]]:
    """Return the values of plain flags, and the inputs by flag and number."""
    settings: dict[str, Any] = {}
    named_inputs = [*_sources(config, inputs)]
    for group in vars(config).values():
        for flag in group.flags().values():
            value, describe = getattr(group, flag.name), BY_KIND.get(flag.options.reads) or BY_FLAG.get(flag.name)
            if flag.name in (*OF_SOURCES, *OF_RANK_0, *OF_EACH_NODE, *inputs.unread):
                continue
            if describe is None:
                settings[flag.name] = named(value)
            else:
                texts = value if isinstance(value, list) else [value]
                named_inputs += [(f"--{flag.name}", text, partial(describe, text)) for text in texts if text]
    described: dict[str, _Input] = {}
    for name, text, read in named_inputs:
        key = f"{name} {sum(other.startswith(f'{name} ') for other in described)}"
        try:
            described[key] = _Input(read(name), text)
        except (UserError, OSError) as error:
            described[key] = _Input(None, str(error).removeprefix(f"{name}: ").rstrip("."))
    return settings, described


def _sources(config: Any, inputs: Inputs) -> Iterator[tuple[str, str, Callable[[str], Parts]]]:
    """Yield flag, text and description of each reward source, and of the code in ``--task`` that selects columns."""
    base = inputs.reward and inputs.reward.reward_base_model
    specs: list[RewardSpec] = [*inputs.reward.specs(), *inputs.judges] if inputs.reward else []
    for spec in specs:
        yield spec.flag.split()[0], spec.target, partial(of_source, spec, base=base)
    if any(getattr(group, "task", None) for group in vars(config).values()):
        task = Task.of(config)
        for spec in task.sources:
            yield "--task", spec.target, partial(of_source, spec)
        if not hasattr(config, "acting"):
            yield from (("--task", text, partial(of_tool, text)) for text in task.acting.tools)
            yield from (("--task", text, partial(of_code, text)) for text in task.acting.environment)


def _command_mismatch(_: str, expected: str, actual: str, where: str) -> str:
    return f"{where} runs raft {actual}, rank 0 runs raft {expected}. Run the same command on all nodes."


def _origin_mismatch(flag: str, expected: bool, actual: bool, where: str) -> str:
    """Describe a flag that only one rank got. It matters, as a run may adapt a default but never the user's value."""
    given, default = ("rank 0", where) if expected else (where, "rank 0")
    return f"--{flag}: {given} got this flag, but {default} did not. Run the same command on all nodes."


def _contents_mismatch(key: str, expected: _Input | None, actual: _Input | None, where: str) -> str:
    flag = key.split()[0]
    if expected is None or actual is None:
        return nodes.setting_mismatch_error(flag[2:], expected and expected.text, actual and actual.text, where)
    if expected.parts is None or actual.parts is None:
        culprit, problem = ("rank 0", expected.text) if expected.parts is None else (where, actual.text)
        return f"{flag}: {culprit} cannot read it: {problem}. Copy it to all nodes."
    first, parts = expected.parts, actual.parts
    part = next(part for part in first | parts if part not in first or part not in parts or first[part] != parts[part])
    if NOT_CACHED in (first.get(part), parts.get(part)):
        culprit = where if parts.get(part) == NOT_CACHED else "rank 0"
        return f"{flag}: {culprit} is offline, and its cache of {actual.text} lacks {part}. Copy it to all nodes."
    remedy = "Write the same NAME= before it on all nodes" if part == "NAME=" else "Use the same one on all nodes"
    return (
        f"{flag}: {actual.text} of {where} differs from {expected.text} of rank 0. "
        f"{part.replace('NAME=', 'name')}: got {parts.get(part, 'none')}, expected {first.get(part, 'none')}. {remedy}."
    )
