"""Resolve a ``--dataset_path`` to the files of one split, and load the data sets that it names on the hub.

A path is a list with commas. Each part is a file, a directory (or ``directory::split``), a hub name
(``owner/name[:config[:split]]``), a reasoning-gym task, or a name such as ``python:data`` for rows in memory.

A directory's files are narrowed in three steps: to one file format, to one *split* (train, validation or test, by the
words in their paths), and to one *named split*, such as ``train_sft`` as opposed to ``train_prefs``.
"""

import os
import re
import shlex
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

from raft.core import hub
from raft.core.errors import UserError, nearest_path, reason_of
from raft.core.requirements import install_libraries
from raft.core.resources import GYM
from raft.core.terminal import note, warn_once
from raft.core.text_files import is_leftover
from raft.data.files.gym_tasks import task_of
from raft.data.files.raw_rows import (
    FORMATS,
    SUFFIXES,
    column_types_of,
    in_memory,
    is_local,
    iter_values,
    splits_in_memory,
    suffix_of,
    with_column_types,
)
from raft.data.files.streams import COMPRESSIONS, compression_of, refuse_unsupported_format
from raft.data.reading import ReadingConfig
from raft.data.rows import plain_name

_ALLOWED_SUFFIXES = f"{', '.join(FORMATS)}, also with {', '.join(COMPRESSIONS)}"
# A directory's other files are often copies or notes, so only one group of formats is read: the files in _FIRST_CHOICE,
# or else the first of _FORMAT_GROUPS that the directory has.
_FIRST_CHOICE = (".json", ".jsonl", ".json.gz", ".jsonl.gz", ".parquet")
_FORMAT_GROUPS = ((".json", ".jsonl", ".ndjson", ".parquet"), (".arrow",), (".csv", ".tsv"), (".xlsx",), (".txt",))
# A file name with the name of its split: "train_sft-00000-of-00003.parquet" (group 1) or "test_prefs.jsonl" (group 2).
_NAMED_SPLIT = re.compile(r"(.+)-\d{5}-of-\d{5}\b.*|([a-z]+[-_](?:prefs|sft|gen|dpo|rm|rl))\..*")
# Hidden files, READMEs, Excel's lock files, the caches of `datasets`, licences and requirements.
_OTHER_FILE = re.compile(r"\.|readme|~\$|cache-.*\.arrow$|(licen[cs]e|requirements)\.txt$")
MAX_METADATA_BYTES = 1 << 22  # a larger JSON file always counts as data
_HUB_NAME = re.compile(r"(?P<owner>[\w.-]+)/[\w.-]+(:[\w.-]*(:[\w.-]+)?)?")
# Words in file and directory names that mark a split, as in `datasets`.
_SPLITS = {
    "train": ("train", "training"),
    "validation": ("validation", "valid", "val", "dev"),
    "test": ("test", "testing", "eval", "evaluation"),
}
HELD_OUT = ("validation", "test")  # splits for evaluation during training, in order of preference
TEST = ("test", "validation")  # splits for evaluation of a trained model
# Metadata that `datasets` writes next to the data.
_NOT_DATA = {"dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json"}


def check_dataset_path(dataset_path: str, flag: str) -> None:
    """Check that :func:`load_rows` will find every file, directory and hub data set, without reading them.

    Raises:
        UserError: if one is missing, or is on the hub while the hub is unreachable.
    """
    for name in listed_paths(dataset_path, flag):
        name = without_split(name)[0]
        files_of(name, flag)  # raises UserError for a missing path
        if not is_local(name):
            hub.check_available(name.partition(":")[0], "datasets", flag)


def find_files(dataset_path: str, flag: str, splits: Sequence[str], reading: ReadingConfig) -> list[str]:
    """Expand a path into files and hub names, in reading order. ``splits`` are the wanted splits, the best first."""
    paths: list[str] = []
    for name, split in map(without_split, listed_paths(dataset_path, flag)):
        files = files_of(name, flag)
        if name in splits_in_memory:
            files = _require_single_split(_select_split(files, name, splits), name, flag)
        elif os.path.isdir(name):
            files = _select_format(files, name, reading)
            if not split:
                files = _select_split(files, name, splits)
            files = _select_named_split(files, name, split, flag)
        paths += files
    return paths


def without_split(name: str) -> tuple[str, str]:
    """Split ``directory::split`` into its two parts. Return any other name with the split ""."""
    directory, _, split = name.rpartition("::")
    return (directory, split) if os.path.isdir(directory) else (name, "")


def _select_format(files: list[str], directory: str, reading: ReadingConfig) -> list[str]:
    """Select the files of the preferred format, and print the names of the others."""
    data_files = [path for path in files if not _is_metadata_file(path, reading)] or files
    groups = ([path for path in data_files if suffix_of(path) in group] for group in _FORMAT_GROUPS)
    chosen = [path for path in data_files if path.lower().endswith(_FIRST_CHOICE)] or next(filter(None, groups))
    if ignored := sorted(os.path.relpath(path, directory) for path in {*files} - {*chosen}):
        more = f", ... ({len(ignored)} files)" if len(ignored) > 10 else ""
        note(f"{directory}: ignoring {', '.join(ignored[:10])}{more}")
    return chosen


def _is_metadata_file(path: str, reading: ReadingConfig) -> bool:
    """Whether a file is one JSON object without any known column, such as statistics about the data."""
    if not path.lower().endswith(".json") or not os.path.isfile(path) or os.path.getsize(path) > MAX_METADATA_BYTES:
        return False
    source, value = next(iter_values(path, encoding=reading.encoding), ("", None))
    is_whole_file = source == path  # the location of one row among several also has a line or an index
    if not is_whole_file or not isinstance(value, dict):
        return False
    # A key with a number, as in {"prompt": 1200}, is a statistic and not a column.
    names = {plain_name(key) for key, item in value.items() if not isinstance(item, int | float)}
    return not names & {"instances", *reading.header_names}


def _select_named_split(files: list[str], directory: str, split: str, flag: str) -> list[str]:
    """Select the files of ``split``; without one, refuse several splits such as train_prefs and train_sft."""
    files_by_split: dict[str | None, list[str]] = defaultdict(list)
    for path in files:
        match = _NAMED_SPLIT.fullmatch(Path(path).name)
        if (Path(path).parent.parent / "dataset_dict.json").is_file():  # save_to_disk writes a folder per split
            files_by_split[Path(path).parent.name].append(path)
        elif match and split_of(name := match[1] or match[2]):  # train_sft-00000-of-00003.parquet -> train_sft
            files_by_split[name].append(path)
        else:  # train.jsonl -> train, if a split is requested; otherwise None, so that it causes no ambiguity
            files_by_split[split_of(os.path.relpath(path, directory)) if split else None].append(path)
    split_names = sorted(filter(None, files_by_split))
    is_missing = split and split not in files_by_split
    is_ambiguous = not split and len(split_names) > 1
    if is_missing or is_ambiguous:
        remedy = f" Choose one: {flag} {directory}::{split_names[0]}" if split_names else ""
        listing = ", ".join(split_names) or "(none)"
        raise UserError(f"{flag}: {directory} has the splits {listing}, expected {split or 'one'}.{remedy}")
    return files_by_split[split] if split else files


def _require_single_split(paths: list[str], name: str, flag: str) -> list[str]:
    """Return the paths that remain of a dict of splits in memory; raise UserError if there are several."""
    splits = sorted(path.removeprefix(f"{name}/") for path in paths)
    if len(splits) > 1:
        raise UserError(f'{flag}: got the splits {", ".join(splits)}, expected one. Choose one: data["{splits[0]}"]')
    return paths


def listed_paths(dataset_path: str, flag: str) -> list[str]:
    """Split a list of paths at its commas; an existing path that contains commas is not split."""
    names = [dataset_path] if os.path.exists(dataset_path) else [part.strip() for part in dataset_path.split(",")]
    if not all(names):
        raise UserError(f'{flag}: got an empty path in "{dataset_path}", expected files or hub data sets')
    # A reasoning-gym task has commas of its own, as in reasoning-gym:TASK,size=100.
    joined: list[str] = []
    for name in names:
        if joined and joined[-1].startswith(GYM) and "=" in name and not name.startswith(GYM):
            joined[-1] += f",{name}"  # an option of that task
        else:
            joined.append(name)
    return joined


def files_of(name: str, flag: str) -> list[str]:
    """List the data files of a directory. For a file, a hub data set or rows in memory, return just that name."""
    if name in in_memory:
        return splits_in_memory.get(name, [name])
    if name.startswith(GYM):
        try:
            task_of(name)  # raises UserError for an unknown task or option
        except UserError as error:
            raise UserError(f"{flag}: {error}") from error
        return [name]
    if os.path.isdir(name):
        return _files_under(name, flag)
    if os.path.exists(name):
        if not name.lower().endswith(SUFFIXES):
            expected = f"expected a file that ends with one of {_ALLOWED_SUFFIXES}"
            if os.path.isfile(name) and not compression_of(name):
                refuse_unsupported_format(name)
            raise UserError(f"{flag}: got {name}, {expected}")
        return [name]
    match = _HUB_NAME.fullmatch(name)
    # "data/prmopts" with an existing data/ is a typo, not the name of a hub data set.
    if match and not name.lower().endswith(SUFFIXES) and not os.path.isdir(match["owner"]):
        return [name]
    raise UserError(
        f"{flag}: {name} does not exist{nearest_path(name)}, expected a file "
        f"({_ALLOWED_SUFFIXES}), a directory of them or a hub data set (owner/name)"
    )


def _files_under(directory: str, flag: str) -> list[str]:
    """List the data files in a directory and its subfolders, except hidden and temporary ones; there must be one."""
    files: list[str] = []
    for folder, subfolders, names in os.walk(directory):
        subfolders[:] = sorted(name for name in subfolders if not (name.startswith(".") or is_leftover(name)))
        files += [os.path.join(folder, name) for name in names if _is_data_file(name.lower())]
    if not files:
        raise UserError(f"{flag}: found no data file in {directory}, expected at least one of {_ALLOWED_SUFFIXES}")
    for path in files:
        if re.search(r"\.sync-conflict-|conflicted copy", os.path.basename(path)):  # of Syncthing, Dropbox, Nextcloud
            warn_once(
                f"{path} looks like a copy from a sync conflict. It is read too; move it away if it repeats rows."
            )
    return sorted(files)


def _select_split(files: list[str], directory: str, splits: Sequence[str]) -> list[str]:
    """Select the files of one split if a directory has several: held-out data must not be trained on."""
    split_by_path = {path: split_of(os.path.relpath(path, directory)) for path in files}
    split = next((split for split in splits if split in split_by_path.values()), None)
    others = Counter(other for other in split_by_path.values() if other not in (split, None))
    if split is None or not others:
        return files

    # Tell the user which splits are ignored.
    ignored = ", ".join(f"{other} ({n} {'files' if n > 1 else 'file'})" for other, n in sorted(others.items()))
    remedy = "Pass files or directories explicitly to use them."
    as_held_out = f"--eval_dataset_path {directory}"
    if directory in splits_in_memory:
        ignored, remedy = ", ".join(sorted(others)), 'Pass data["NAME"] to use another.'
        as_held_out = "eval_dataset_path=data"
    if split == "train":
        remedy += f" In training, {as_held_out} evaluates on split {min(others, key=HELD_OUT.index)}."
    note(f"{directory}: using split {split}, ignoring {ignored}. {remedy}")

    wanted = (split, None) if split == "train" else (split,)  # files without a split in their name belong to train
    return [path for path in files if split_by_path[path] in wanted]


def advice_on_unsplit_file(error: str, dataset_path: str, flag: str) -> str:
    """Suggest ``DIRECTORY::train`` if the error is about a file without a split in its name, next to train files."""
    for directory in filter(os.path.isdir, listed_paths(dataset_path, flag)):
        splits = {path: split_of(os.path.relpath(path, directory)) for path in _files_under(directory, flag)}
        if "train" in splits.values() and any(error.startswith(path) for path in splits if not splits[path]):
            return (
                f"{flag}: files in {directory} without a split in their name are read too, and one is invalid. "
                f"To read only the train files, pass {shlex.quote(f'{directory}::train')}."
            )
    return ""


def split_of(path: str) -> str | None:
    """Return the split in a path: "data/dev-01.jsonl" gives "validation". None if it names no split, or several."""
    words = set(re.split(r"[-._ 0-9/\\]+", path.lower()))
    matches = [split for split, names in _SPLITS.items() if words.intersection(names)]
    return matches[0] if len(matches) == 1 else None


def _is_data_file(name: str) -> bool:
    return name.endswith(SUFFIXES) and not _OTHER_FILE.match(name) and name not in _NOT_DATA


def iter_hub_values(name: str, flag: str, splits: Sequence[str]) -> Iterator[tuple[str, object]]:
    """Yield (source, raw row) for a hub data set: the split in its name, or else the first of ``splits`` it has."""
    try:
        from datasets import get_dataset_split_names, load_dataset
    except ImportError as error:
        needed = install_libraries("datasets")
        raise UserError(f"{flag}: {name} does not exist locally, and the hub needs `{needed}`") from error
    repository, config, requested_split = [*name.split(":"), "", ""][:3]
    try:
        split = requested_split or splits[0]
        if len(splits) > 1 and not requested_split:
            available = get_dataset_split_names(repository, config or None)
            split = next((name for name in splits if name in available), "train")
        dataset = load_dataset(repository, config or None, split=split)
    except Exception as error:  # network, hub, cache and parsing errors share no base class
        reason = reason_of(error)
        raise UserError(
            f"{flag}: {name} does not exist locally and could not be loaded from the hub ({reason}); "
            "expected a file, a directory or a reachable hub data set"
        ) from error
    types = column_types_of(dataset)
    for i, row in enumerate(dataset):
        yield f"{name}[{i}]", with_column_types(row, types)
