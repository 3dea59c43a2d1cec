"""Describe the inputs that flags name by their contents, so that copies under other paths are equal.

A description maps the parts of an input, such as the files of a model, to short values. Nothing here loads a model or
waits for another rank.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from fnmatch import fnmatchcase
from itertools import islice
from pathlib import Path
from typing import Any

import xxhash

from raft.core import hub, json_file
from raft.core._identity import PIECE, digest_of_weights
from raft.core.folders import entries
from raft.core.resources import located
from raft.data import _seen
from raft.data.databases import PLACE, databases_at
from raft.data.files.locations import _files_of, _names, _without_split
from raft.data.files.values import in_memory, is_local, iter_values, suffix_of
from raft.environments import python_tool
from raft.environments._names import name_and_code
from raft.models.adapter_settings import FINGERPRINT_FILE, adapter_base
from raft.models.pretrained import check_model_path, is_adapter, model_in
from raft.models.tokenizer_files import VOCABULARIES
from raft.models.weights import INDEX
from raft.onpolicy._collecting.candidates import _name_and_target
from raft.onpolicy._measuring.skills import _is_task, _name_of
from raft.onpolicy._settings.teachers import names_file
from raft.rewards.functions.registered import load_module, registered, source_code
from raft.rewards.models.contract import FILE as CONTRACT
from raft.rewards.spec import FILE_OPTIONS, FUNCTION, RewardSpec, parse_specs
from raft.rollout.samplers.kinds import KINDS, names_model
from raft.runs.provenance import digest, digest_of_code, digest_of_file

Parts = dict[str, Any]

MODEL_FILES = (
    *("config.json", "generation_config.json", "adapter_config.json", "tokenizer_config.json", *VOCABULARIES),
    *("special_tokens_map.json", "added_tokens.json", "chat_template.*", "*.py", "*.safetensors"),
    *(FINGERPRINT_FILE, CONTRACT, _seen.FILE),
)
"""The files that loading a model reads. Cards, logs and the state of an optimizer may be on one node only."""
NOT_CACHED = "not in the hub's cache"
PATH_KEYS = ("base_model_name_or_path", "_name_or_path", "name_or_path", "nvme_path")  # in JSON files
MAX_FULL_BYTES = 1 << 30  # of one data set, or one flag's databases; every rank reads them before the command starts
NUM_PIECES = 16  # of each file, above that size
NUM_STREAMED_ROWS = 100  # a stream may never end


def of_file(path: str, flag: str) -> Parts:
    """Describe a JSON object by its settings, in any layout, and another file by its bytes."""
    try:
        settings = json.loads(Path(path).read_bytes())
    except (ValueError, RecursionError):
        settings = None
    return dict(_leaves(settings, "")) if isinstance(settings, dict) else {"digest": digest_of_file(Path(path))}


def _leaves(settings: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, str]]:
    for key, value in sorted(settings.items()):
        if isinstance(value, dict) and value:
            yield from _leaves(value, f"{prefix}{key}.")
        elif key not in PATH_KEYS:
            yield prefix + key, json.dumps(value, sort_keys=True)


def of_data(dataset_path: str, flag: str) -> Parts:
    """Describe data sets. File names within a directory count, because they decide the split and the order."""
    parts: Parts = {}
    for number, (name, split) in enumerate(map(_without_split, _names(dataset_path, flag)), 1):
        suffix = f" of data set {number}" * (number > 1)
        parts[f"split{suffix}"] = split
        of_bytes = _digest_for(paths := _files_of(name, flag))
        for path in paths:
            part = os.path.relpath(path, name) if path != name else "digest"
            parts[part + suffix] = _of_rows(path, of_bytes)
    return parts


def _digest_for(paths: Iterable[str]) -> Callable[[Path], str]:
    """Choose between all bytes and pieces of each file, by the size of all files together."""
    is_large = sum(map(os.path.getsize, filter(os.path.isfile, paths))) > MAX_FULL_BYTES
    return _of_pieces if is_large else digest_of_file


def _of_pieces(path: Path) -> str:
    """Digest a file's size, and pieces that are spread evenly from its start to its end."""
    size = path.stat().st_size
    offsets = (max(0, size - PIECE) * i // (NUM_PIECES - 1) for i in range(NUM_PIECES))
    with path.open("rb") as file:
        return digest([size, *(xxhash.xxh3_64_hexdigest(os.pread(file.fileno(), PIECE, at)) for at in offsets)])


def _of_rows(path: str, of_bytes: Callable[[Path], str]) -> str:
    if path not in in_memory and os.path.isfile(path):
        return digest([suffix_of(path), of_bytes(Path(path))])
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
    files = [file for file in entries(Path(name)) if any(fnmatchcase(file.name, one) for one in MODEL_FILES)]
    parts: Parts = {file.name: _of_model_file(file) for file in files if file.is_file()}
    if is_adapter(name):
        of_base = of_model(adapter_base(name, base=base), flag)
        parts |= {f"{part} of its base model": value for part, value in of_base.items()}
    return parts


def _missing_offline(cached: Path) -> Parts:
    """Name the weights and the tokenizer of a model on the hub if this rank neither has them nor can download them."""
    weights = ["model.safetensors"]
    if (cached / INDEX).is_file():
        weights = sorted(set(json_file.read_object(cached / INDEX).get("weight_map", {}).values()))
    missing = [name for name in weights if not (cached / name).is_file()]
    if not any(entries(cached, pattern) for pattern in VOCABULARIES):
        missing.append("tokenizer")
    return dict.fromkeys(missing, NOT_CACHED) if missing and hub.unreachable() else {}


def _of_model_file(file: Path) -> str:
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
    is_built_in = text.startswith(python_tool.NAME) or "=" in text
    return {"tool": text} if is_built_in else of_code(text, flag)


def of_sampler(text: str, flag: str) -> Parts:
    """Describe a model or a class by its contents, and an endpoint or a column by its text."""
    if text.startswith(tuple(KINDS)):
        return {"sampler": text}
    return of_model(text, flag) if names_model(text) else of_code(text, flag)


def of_candidates(text: str, flag: str) -> Parts:
    """Describe a sampler whose name is part of its samples and random numbers."""
    name, target = _name_and_target(text)
    describe = of_file if names_file(target) else of_sampler
    return describe(target, flag) | {"NAME=": name}


def of_benchmark(text: str, flag: str) -> Parts:
    """Describe a file of questions with the name of its metric, or a task of lm-eval."""
    if _is_task(text):
        return of_file(text, flag) if os.path.isfile(text) else {"task": text}
    return of_data(located(text, flag), flag) | {"name": _name_of(text)}


def of_databases(places: str, flag: str) -> Parts:
    """Describe databases by their bytes. Those that a column of the prompt selects are only known by their pattern."""
    parts: Parts = {}
    for number, place in enumerate(located(places, flag).split(","), 1):
        if PLACE.search(place):
            parts[f"database {number}"] = place
        else:
            paths = [one.name for one in databases_at(place)]
            parts[f"database {number}"] = digest(map(_digest_for(paths), map(Path, paths)))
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
            described = {part: one for part, one in of_model(value, flag).items() if ".safetensors" not in part}
        parts |= {f"{part} of {option}=": one for part, one in described.items()}
    return parts | {"NAME=": spec.name}


def of_discard_rule(text: str, flag: str) -> Parts:
    """Describe a function or a built-in rule."""
    text = text.removeprefix("rule:")
    if FUNCTION.fullmatch(text):
        return of_code(text, flag)
    (spec,) = parse_specs([f"rule:{text}"], flag)
    return of_source(spec, flag)
