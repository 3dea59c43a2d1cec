"""Read a stored run: find its directory, its settings and its inputs, even after they have moved.

All commands read runs through this module, so that they agree on where a run's data and models are now.
"""

import os
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

import xxhash

from raft.core.config_files import KeyPath, flattened, load_yaml, load_yaml_with_lines, with_callers_paths
from raft.core.errors import UserError
from raft.core.model_identity import Reference, places_of, warn_of_change
from raft.core.resources import located
from raft.core.terminal import warn_once
from raft.core.text_files import entries
from raft.runs import config_file, upgrade

# ------------------------------------------------------------------ place


def run_around(model: Path) -> Path:
    """Map ``RUN/final``, ``RUN/best`` or ``RUN/exports/N`` to ``RUN``. Return any other path unchanged."""
    if model.parent.name == "exports":
        return model.parent.parent
    return model.parent if model.name in ("final", "best") else model


def run_of(model: str) -> Path | None:
    """Find the run directory of a model: the path itself, or the run of a ``final``, ``best`` or export."""
    return next(filter(_is_run, (Path(model), run_around(Path(model)))), None)


def _is_run(path: Path) -> bool:
    return all(os.path.isfile(path / name) for name in ("config.yaml", upgrade.ENVIRONMENT))


def run_of_config(file: Path) -> Path | None:
    """Return the run directory if ``file`` is its config.yaml, or an edited copy in the same folder; else None."""
    if not (file.is_file() and "raft" in environment_of(file.parent)):
        return None
    return file.parent if file.name == "config.yaml" or config_file.ORIGINS_KEY in flattened(load_yaml(file)) else None


def place_to_resume(file: Path, output_dir: str, changes: Mapping[str, Any], *, may_start: bool) -> str:
    """Choose the directory to resume when ``output_dir`` comes from the config ``file``.

    If the file is a run's own config, resume that run, even if it has moved. Keep ``output_dir`` instead if the user
    has edited it, if it also holds a run, or if the config serves as a template for a new run.

    Args:
        may_start: whether the command starts a new run if it finds none.
        changes: the user's new values of settings that a resumed run must keep.
    """
    if not (run := run_of_config(file)) or run.resolve() == Path(output_dir).resolve():
        return output_dir
    settings = flattened(upgrade.settings(load_yaml(file)))
    if settings.get("output_dir") != settings_of(run).get("output_dir"):
        return output_dir
    is_edited = not _was_started_in(Path(str(settings.get("output_dir"))), run)
    is_varied = not all(names_same_inputs(name, settings.get(name), value, run) for name, value in changes.items())
    is_template = is_edited or is_varied or is_other_project(settings, run)
    if (is_template if may_start else is_edited) or _is_run(Path(output_dir)):
        action = "continuing" if _is_run(Path(output_dir)) else "starting a new run in" if may_start else "looking in"
        warn_once(f"--resume: {action} {output_dir}, as {file} says. To continue {run}, pass it as --output_dir")
        return output_dir
    warn_once(f"--resume: {output_dir} has no run, so this continues {run}. For a new run, pass --output_dir")
    return str(run)


def _was_started_in(output_dir: Path, run: Path) -> bool:
    """Whether a run was started with this ``--output_dir``. If an old run has no record, compare folder names."""
    recorded = environment_of(run).get("output_dir")
    return Path(recorded) == output_dir if recorded else run.resolve().name == output_dir.name


# ------------------------------------------------------------------ settings


def as_written(run: Path) -> tuple[dict[str, Any], dict[KeyPath, int]]:
    """Read a run's settings by group, upgraded to the current format, and their line numbers for error messages."""
    groups, lines = load_yaml_with_lines(run / "config.yaml")
    return upgrade.settings_of_run(groups), lines


def groups_of(run: Path) -> dict[str, Any]:
    """Read a run's settings by group, with each input path updated to where that input is now."""
    return relocated(as_written(run)[0], run)


def settings_of(run: Path) -> dict[str, Any]:
    """Read a run's settings by flag, with the paths as stored. Return {} if it has no config.yaml."""
    return flattened(as_written(run)[0]) if (run / "config.yaml").is_file() else {}


def settings_and_sources(run: Path) -> dict[str, Any]:
    """Return :func:`settings_of` plus ``learned``, the recorded descriptions of the run's rewards and judges."""
    return settings_of(run) | {"learned": environment_of(run).get("learned")}


# ------------------------------------------------------------------ data, model and samples


def percentage_held_out(run: Path, dataset_path: str) -> float:
    """Return the percentage of ``dataset_path`` that a run held out, or 0 if the run used other data."""
    settings, flag = settings_of(run), "dataset_path"
    if settings.get("eval_dataset_path") or not (stored := settings.get(flag)):
        return 0.0
    run_data = located(relocated({flag: stored}, run)[flag])
    run_files, given_files = (
        [os.path.realpath(path.strip()) for path in str(text).split(",")] for text in (run_data, dataset_path)
    )
    return settings.get("validation_split_percentage", 0.0) if run_files == given_files else 0.0


def initial_model_of(run: Path, *, restores: bool = False) -> str:
    """Locate the model that a run started from. With ``restores``, recreate its merged copy if that was deleted."""
    flag = "model_name_or_path"
    return str(relocated({flag: settings_of(run).get(flag) or ""}, run, restores=restores)[flag])


def sampler_of(name: str, file: Path) -> str:
    """Locate the model ``name`` that generated a samples file. For a run's iteration, that is the initial model."""
    run = file.absolute().parent.parent.parent
    if file.absolute().parent.parent.name == "iterations" and _is_run(run):
        return initial_model_of(run)
    return str(next(filter(os.path.isdir, places_of(name, file, shortened=False)), name))


# ----------------------------------------------------------------------------------------------------------------------
# Find the inputs that a run's settings name, after the run has moved or from another working directory.
#
# Look for an input at its stored path and at its path relative to the run directory, and recognise it by its contents.

PLACES_KEY = "paths"  # in environment.json
INPUTS = re.compile(
    r"\w+_(path|file|base_model|contract)|(\w+_)?deepspeed|reward|judge|discard_rule|tools|environment|reply|candidates"
    r"|benchmark|task|sampling_examples|sql_schema|skip_solved"
)
"""The flags that can name files."""
Preference = Literal["original", "changed", "as_written"]
"""The input to use if there are several candidates.

original: the input with the contents that the run used.
changed: like original, but accept a model that has changed in place instead of searching for the original.
as_written: whatever is at the stored path, as with any config file. Search only for a missing input.
"""
_SOURCE_FLAGS = ("reward", "judge", "candidates")
_CODE_FLAGS = ("discard_rule", "tools", "environment", "reply")
_NAME = re.compile(r"^\w[\w.-]*=")
_OPTION = r",(?:prompt|schema|database|rubric|base|contract|tokenizer)=([^,]+)"
_CODE = r"^([^,]+\.py)(?=:\w+(?:,|$)|$)"
_TOOLS = r"(?:^|,)([^,]+\.py)(?=(?::\w+)?(?:,|$))"
_MODEL = "model_name_or_path"
_COPYING_SECONDS = 2  # tolerance for the modification times of a run and inputs that were copied together
_MAX_BYTES = 1 << 24  # bytes that a digest reads from each end of an input


def record_of(settings: Mapping[str, Any], run: Path) -> dict[str, Any]:
    """Record each path in a run's settings: its location relative to the run, and the identity of its contents."""
    record = {}
    for before, path in paths_in(settings):
        if os.path.isfile(path) or (os.path.isdir(path) and not before.endswith(",rubric=")):  # may name a column
            model = Reference.to(path)
            contents = {"model": asdict(model)} if model else {"digest": _digest(path)}
            record[path] = {"from_run": os.path.relpath(path, run), **contents}
    return record


def paths_in(settings: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (preceding text, path) for each possible path in the settings, such as (",rubric=", "a.txt")."""
    for name, value in flattened(settings).items():
        for text in _texts(value) if INPUTS.fullmatch(name) else ():
            pieces = _split_paths(name, text)
            yield from zip(pieces[::2], pieces[1::2], strict=False)


def is_other_project(settings: Mapping[str, Any], run: Path) -> bool:
    """Whether the user's working directory has its own copy of an input that the run has next to it."""
    inputs = filter(None, (_Input.of(path, run) for _, path in paths_in(settings) if not os.path.isabs(path)))
    places = ((with_callers_paths(entry.path), entry.nearby) for entry in inputs)
    return any(all(map(os.path.exists, pair)) and not _is_same(*pair) for pair in places)


def names_same_inputs(name: str, stored: Any, value: Any, run: Path) -> bool:
    """Whether a flag's new ``value`` points to the same contents as its ``stored`` value did, at any paths."""
    old, new = ([path for _, path in paths_in({name: text})] for text in (stored, value))
    inputs = (_Input.of(path, run) for path in old)
    return 0 < len(old) == len(new) and all(
        entry and entry.is_at(path) for entry, path in zip(inputs, new, strict=True)
    )


def has_other_contents(name: str, stored: Any, value: Any, run: Path) -> bool:
    """Whether a flag's new ``value`` is known to point to different contents than its ``stored`` value did."""
    old, new = ([path for _, path in paths_in({name: text})] for text in (stored, value))
    inputs = zip((_Input.of(path, run) for path in old), new, strict=False)
    return len(old) != len(new) or any(
        entry and (entry.digest or entry.model) and not entry.is_at(path) for entry, path in inputs
    )


def is_untouched(name: str, value: Any, run: Path) -> bool:
    """Whether a flag's files are older than the run's last start. False for in-memory and Hub data sets."""
    paths = [Path(path) for _, path in paths_in({name: value})]
    if name.endswith("dataset_path") and not all(map(os.path.exists, paths)):
        return False
    last_start = (run / upgrade.ENVIRONMENT).stat().st_mtime + _COPYING_SECONDS
    files = (file for path in paths for file in (entries(path, "*") if os.path.isdir(path) else [path]))
    return all(file.stat().st_mtime <= last_start for file in filter(os.path.isfile, files))


def relocated(
    settings: Mapping[str, Any],
    run: Path,
    *,
    restores: bool = False,
    prefers: Preference = "original",
    in_use: Collection[str] = (),
) -> dict[str, Any]:
    """Return some or all settings of a run, flat or in groups, with the paths that its inputs have now.

    Args:
        restores: recreate a merged copy of a model if it was deleted.
        in_use: real paths of inputs that a later run took from this run. They are used even if they have changed.
    """

    def locate(path: str) -> str:
        stored = _Input.of(path, run)
        is_in_use = stored and os.path.realpath(stored.nearby) in in_use
        place = stored and stored.find(restores=restores, prefers="changed" if is_in_use else prefers)
        return _shortened(place) if place and not _is_same(place, path) else path

    def follow(name: str, value: Any) -> Any:
        if isinstance(value, Mapping):
            return {key: follow(str(key), item) for key, item in value.items()}
        if isinstance(value, list):
            return [follow(name, item) for item in value]
        if not (isinstance(value, str) and INPUTS.fullmatch(name)):
            return value
        pieces = _split_paths(name, value, run)
        pieces[1::2] = map(locate, pieces[1::2])
        text = "".join(pieces)
        is_renamed = name in _SOURCE_FLAGS and _name_of(text) != _name_of(value)
        return f"{_name_of(value)}={text}" if is_renamed else text  # keep the name that the run's records use

    return dict(follow("", settings))


def followed(
    settings: Mapping[str, Any], run: Path, given: Mapping[str, Any], *, subject: Path | None
) -> dict[str, Any]:
    """Relocate the settings that a command takes from a run.

    Args:
        given: the values that override those of the run.
        subject: the run that the command resumes or evaluates, if any.
    """
    is_subject = subject is not None and subject.resolve() == run.resolve()
    start = {} if is_subject or _MODEL in given else _adapter_as_start(settings, run)
    used = {name: value for name, value in settings.items() if name not in given and name not in start}
    if is_subject:
        accepts = given.get("changed_inputs") == "accept"
        return relocated(used, run, restores=True, prefers="changed" if accepts else "original")
    in_use = {*map(os.path.realpath, environment_of(subject).get(PLACES_KEY) or ())} if subject else ()
    return relocated(used, run, restores=True, prefers="as_written", in_use=in_use) | start


def _adapter_as_start(settings: Mapping[str, Any], run: Path) -> dict[str, str]:
    """Start a LoRA run from the adapter, if unchanged, since its merged copy has the old machine's dtype."""
    stored = _Input.of(str(settings.get(_MODEL)), run)
    places = [*filter(os.path.isdir, (stored.nearby, stored.path))] if stored else []
    if stored and places and not any(map(stored.is_at, places)):
        return {}  # the user has edited the copy
    copy = stored.model if stored and settings.get("use_lora") else None
    if not (copy and copy.adapter and copy.dtype == settings.get("dtype") and (adapter := copy.adapter.find(run))):
        return {}
    return {} if copy.base and not copy.base.find(Path(adapter)) else {_MODEL: _shortened(adapter)}


def has_only_moved(name: str, stored: Any, value: Any, run: Path) -> bool:
    """Whether a flag of a resumed run differs from its stored value only in the locations of its files.

    Data and code may have any new path if the run has a digest for that flag, because the digests are compared later.
    """
    has_digest = any(flag.partition(" ")[0] == f"--{name}" for flag in environment_of(run).get("inputs") or ())

    def may_replace(before: str, old: str, new: str) -> bool:
        if _is_same(old, new) or not (recorded := _Input.of(old, run)):
            return _is_same(old, new)
        is_compared = has_digest and bool(recorded.digest or recorded.model) and not re.search(r",\w+=$", before)
        return is_compared or _is_same(recorded.nearby, new) or recorded.is_at(new)

    def has_moved(old: str, new: str) -> bool:
        if name in _SOURCE_FLAGS:
            if name == "candidates" and _name_of(old) != _name_of(new):  # the caller compares the names of rewards
                return False
            old, new = (f"name={_NAME.sub('', text)}" for text in (old, new))
        before, now = _split_paths(name, old, run), _split_paths(name, new)
        return before[::2] == now[::2] and all(map(may_replace, before[::2], before[1::2], now[1::2], strict=False))

    return len(_texts(stored)) == len(_texts(value)) and all(map(has_moved, _texts(stored), _texts(value), strict=True))


def first_value(name: str, run: Path) -> str:
    """Return a data flag as it was at a run's first start."""
    first = environment_of(run).get("first_paths")
    return str(first.get(name) or "") if isinstance(first, dict) else ""


@dataclass(frozen=True)
class _Input:
    """A path in a run's settings, with the contents that it had, if the run has recorded them.

    Attributes:
        nearby: the input's path if it has moved together with the run directory.
    """

    run: Path
    path: str
    nearby: str
    digest: str | None
    model: Reference | None

    @classmethod
    def of(cls, path: str, run: Path) -> _Input | None:
        record = environment_of(run).get(PLACES_KEY)
        entry = record.get(path) if isinstance(record, dict) else upgrade.path_entry(path, run)
        if not isinstance(entry, dict):
            return None
        # The run directory may be a symlink.
        places = [os.path.abspath(root / str(entry.get("from_run"))) for root in (run, run.resolve())]
        nearby = next(filter(os.path.exists, places), places[0])
        model = Reference.read(entry.get("model"), run / upgrade.ENVIRONMENT)
        return cls(run, path, nearby, entry.get("digest"), model)

    def is_at(self, place: str) -> bool:
        return self.model.is_at(Path(place)) if self.model else bool(self.digest) and self.digest == _digest(place)

    def find(self, *, restores: bool, prefers: Preference) -> str | None:
        """Choose the input's current path. Warn if its contents have changed, or if another candidate differs."""
        order = (self.nearby, self.path) if self.model or self.digest else (self.path, self.nearby)
        places = [*filter(os.path.exists, order)]
        is_as_written = prefers == "as_written" and self.path in places
        allowed = [self.path] if is_as_written else places
        keeps_place = is_as_written or (prefers != "original" and self.nearby in places)
        original = next(filter(self.is_at, allowed), None)
        if self.model and not (original or keeps_place):
            original = self.model.find(self.run, restores=restores)
        if not (place := original or next(iter(allowed), None)):
            return None
        others = [other for other in places if not _is_same(other, place)]
        others = [
            other for other in others if not (self.is_at(other) if original else _digest(other) == _digest(place))
        ]
        for other in others:
            subject = "this command" if prefers == "as_written" else self.run
            warn_once(f"{subject} uses {place}, which differs from {other}. To use the latter, pass its path")
        has_changed = not original and not any(map(self.is_at, others))
        if has_changed and self.model:
            warn_of_change(_shortened(place), self.run)
        elif has_changed and self.digest:
            warn_once(f"{_shortened(place)} has changed since {self.run} used it")
        return place


def _digest(path: str) -> str:
    """Digest a file, or the files directly in a folder. Of a large input, use only the size, start and end."""
    result = xxhash.xxh3_64()
    with suppress(OSError):  # the code that loads the input reports the error
        files = [*filter(os.path.isfile, sorted(entries(Path(path))) if os.path.isdir(path) else [Path(path)])]
        for file in files:
            size, limit = file.stat().st_size, _MAX_BYTES // len(files)
            with file.open("rb") as stream:
                result.update(b"%d " % size + stream.read(limit))
                result.update(os.pread(stream.fileno(), limit, max(limit, size - limit)))
    return result.hexdigest()


def _is_same(path: str, other: str) -> bool:
    return os.path.realpath(path) == os.path.realpath(other)


def _shortened(place: str) -> str:
    """Make a path in the working directory relative, unless its start could then mean ``NAME=`` or ``KIND:``."""
    if re.search("[=:]", place):
        return os.path.abspath(place)
    return os.path.relpath(place) if Path(place).is_relative_to(Path.cwd()) else place


def _texts(value: Any) -> list[str]:
    return [str(item) for item in (value if isinstance(value, list) else [value]) if item]


def _split_paths(flag: str, text: str, run: Path | None = None) -> list[str]:
    """Split a flag's value into pieces, with the possible paths at odd indices and other text between them."""
    name = ""
    if flag in (*_SOURCE_FLAGS, *_CODE_FLAGS):
        name = named[0] if (named := _NAME.match(text)) else ""
        pattern = f"{_TOOLS if flag == 'tools' else _CODE}|{_OPTION}" + "|^([^,]+)" * (flag in _SOURCE_FLAGS)
    elif os.path.exists(text) or (run and text in (environment_of(run).get(PLACES_KEY) or ())):
        pattern = "(.+)"  # a file's name may have commas
    else:
        pattern = r"(?:^|,) *([^,]+?) *(?=::|,|$)"
    matches = re.finditer(pattern, text.removeprefix(name))
    cuts = [len(name) + offset for match in matches for offset in match.span(match.lastindex or 0)]
    return [text[start:end] for start, end in zip([0, *cuts], [*cuts, len(text)], strict=True)]


def _name_of(source: str) -> str:
    """Return the name of a reward, judge or candidate model: the given one, or that of its model's folder."""
    if named := _NAME.match(source):
        return named[0].removesuffix("=")
    parts = [part for part in Path(source.partition(",")[0]).parts if part not in ("final", "best")]
    return re.sub(r"[^\w.-]", "_", parts[-1]) if parts else ""


def environment_of(run: Path) -> dict[str, Any]:
    """Read a run's environment.json; {} if it is missing or corrupt."""
    try:
        return upgrade.environment(run)
    except UserError, OSError:  # the commands that need this file report it
        return {}
