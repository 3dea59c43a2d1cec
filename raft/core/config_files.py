"""Read YAML config files, and pick from a file the settings that apply to one command.

A file lists flags at its top level (``seed: 1``) or under their group (``training: {seed: 1}``). Several commands can
share a file, as when ``raft evaluate`` reads the file of ``raft align``.
"""

import json
import os
import re
from collections.abc import Collection, Iterator, Mapping
from copy import deepcopy
from dataclasses import fields
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raft.core.errors import UserError
from raft.core.text_files import decode

if TYPE_CHECKING:
    import yaml

KeyPath = tuple[str, ...]  # the place of a key in a file, such as ("training", "seed")
MAX_BYTES = 1 << 18  # PyYAML is slow, and this is fifty times the size of any command's settings
_MERGE_TAG = "tag:yaml.org,2002:merge"  # the tag of the key <<
_TEXT_TAG = "tag:yaml.org,2002:str"
_GUESSED_TAGS = {f"tag:yaml.org,2002:{name}" for name in ("bool", "int", "float", "timestamp", "value")}
NOT_DECIMAL = re.compile(r"[-+]?(?:0[\d_xb]|[\d_]+:)")
"""Matches the start of the numbers that YAML reads in another base: for it, 010 is 8, and 1:30 is 90."""
_NO_BREAK_SPACE_AFTER_KEY = re.compile(r"(?m)^( *\w+:)\xa0")  # as in text that was copied from a web page
# Finds both files in "a.jsonl,b.jsonl", and only "rewards.py" in "length=rewards.py:score".
_POSSIBLE_PATH = re.compile(r"(?:^|(?<=[,=]))[^,=:]+(?=[,:]|$)")
_PREFIXES = ("raft", "rule", "llm")  # as in raft:sums; never a path, even if a folder has such a name


def flags_of(config_class: Any) -> Iterator[tuple[str, str]]:
    """Yield the group and the name of every flag, and of its aliases."""
    for group in fields(config_class):
        for flag in group.default_factory().flags().values():  # type: ignore[operator]  # every group has a factory
            yield from ((group.name, name) for name in (flag.name, *flag.options.aliases))


def flattened(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a file without their groups: {"training": {"max-steps": 1}} gives {"max_steps": 1}."""
    groups = (value if isinstance(value, Mapping) else {key: value} for key, value in settings.items())
    return {_flag_name(name): value for group in groups for name, value in group.items()}


def own_settings(
    settings: Mapping[str, Any], ours: Mapping[str, str], others: Collection[tuple[str, str]]
) -> dict[str, Any]:
    """Remove the settings that only other commands have. Unknown keys stay, so that the parser rejects them.

    For ``raft evaluate``, {"learning_rate": 1e-5, "seed": 1, "typo": 2} becomes {"seed": 1, "typo": 2}.

    Args:
        settings: the contents of a config file.
        ours: maps each flag of this command to its group.
        others: the (group, flag) pairs of the other commands.
    """
    other_groups = {group for group, _ in others}
    foreign_flags = {flag for _, flag in others} - ours.keys()
    applicable: dict[str, Any] = {}
    for key, value in settings.items():
        if key in other_groups and isinstance(value, Mapping):  # a group of flags
            for name, item in value.items():
                flag = _flag_name(name)
                if flag in foreign_flags:
                    continue
                if (key, flag) in others and ours[flag] != key:  # this command has the flag in another group
                    applicable[name] = item  # the top level accepts a flag of any group
                else:
                    applicable.setdefault(key, {})[name] = item
            continue
        # Any other key is a single flag, an unknown key, or a group heading with nothing under it.
        is_empty_group = key in other_groups and key not in ours and value is None
        if _flag_name(key) not in foreign_flags and not is_empty_group:
            applicable[key] = value
    return applicable


def _flag_name(key: object) -> str:
    return str(key).replace("-", "_")


def with_callers_paths(text: str) -> str:
    """Resolve the relative paths in a setting against the folder that a script was called from, if they exist there.

    The toolkit's shell scripts change the working directory, and store the original one in ``RAFT_CALLER_DIR``.
    """
    caller_dir = os.environ.get("RAFT_CALLER_DIR", os.getcwd())

    def resolve(part: re.Match[str]) -> str:
        candidate = os.path.join(caller_dir, part[0].strip())
        return candidate if os.path.exists(candidate) and part[0] not in _PREFIXES else part[0]

    return text if caller_dir == os.getcwd() else _POSSIBLE_PATH.sub(resolve, text)


def load_yaml(path: str | Path) -> dict[Any, Any]:
    """Read a YAML mapping of plain values (empty file: empty mapping); raises UserError for anything else."""
    return load_yaml_with_lines(path)[0]


def load_yaml_with_lines(
    path: str | Path, text_keys: frozenset[KeyPath] = frozenset(), *, may_be_blank: bool = True
) -> tuple[dict[Any, Any], dict[KeyPath, int]]:
    """As ``load_yaml``, plus the line (from 1) of every key by its path, such as ``("training", "seed")``.

    Args:
        text_keys: the keys whose values stay as they are written, such as no or 1.10. Only null is not a text.
        may_be_blank: whether a file may have only comments, or nothing, as after a failed ``raft migrate > run.yaml``.
    """
    import yaml

    try:
        with open(path, "rb") as file:
            data = file.read(MAX_BYTES + 1)
        if len(data) > MAX_BYTES:
            raise UserError(f"{path}: found more than {MAX_BYTES:,} bytes, expected a file of settings")
        parsed = _parse(decode(data), str(path), text_keys)
        if parsed is None and not may_be_blank:
            raise UserError(f"{path}: found no settings, expected `key: value` lines")
        return deepcopy(parsed or ({}, {}))  # the caller must not change the cached result
    except OSError as error:
        raise UserError(f"{path}: cannot be read ({error.strerror or error})") from None
    except UnicodeEncodeError:
        raise UserError(f"--config: got {str(path)!r}, expected a valid file name.") from None
    except UnicodeDecodeError as error:
        raise UserError(f"{path}: not UTF-8 text (byte {error.start}). Save it as UTF-8") from None
    except yaml.YAMLError as error:
        raise UserError(_describe(error, str(path))) from None
    except RecursionError:
        raise UserError(f"{path}: nested too deeply for a configuration") from None
    except ValueError as error:
        if isinstance(error, UserError):
            raise
        raise UserError(f"{path}: {error}") from None


@lru_cache(maxsize=8)  # the model cards and the page of a run all read its settings
def _parse(text: str, path: str, text_keys: frozenset[KeyPath]) -> tuple[dict[Any, Any], dict[KeyPath, int]] | None:
    """Parse YAML in the two steps of ``yaml.safe_load``, and check the keys and record their lines in between."""
    import yaml

    text = _NO_BREAK_SPACE_AFTER_KEY.sub(r"\1 ", text)
    if _is_json(text):
        text = text.replace("\t", " ")  # JSON is valid YAML, except for its tabs
    loader = yaml.SafeLoader(text)
    root = loader.get_single_node()
    if root is None:
        return None
    if not isinstance(root, yaml.MappingNode):
        kind = "list" if isinstance(root, yaml.SequenceNode) else "single value"
        raise UserError(f"{path}: expected `key: value` lines at the top level, found a {kind}")
    lines = dict(_key_lines(root, path, text_keys, path=(), seen=set()))
    return _construct(loader, root, path), lines


def _is_json(text: str) -> bool:
    try:
        json.loads(text)
    except ValueError:
        return False
    return True


def _construct(loader: yaml.SafeLoader, root: yaml.Node, path: str | Path) -> dict[Any, Any]:
    """Build the Python values of a parsed document."""
    try:
        mapping = loader.construct_document(root)
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        # A value that only looks like a date, such as 2024-13-45, or that does not match its tag: !!timestamp x.
        reason = error if isinstance(error, ValueError) else "a value does not match its tag (!!...); remove the tag"
        raise UserError(f"{path}: {reason}") from None
    if not isinstance(mapping, dict):  # such as a !!set
        raise UserError(f"{path}: expected `key: value` lines at the top level, found a {type(mapping).__name__}")
    return mapping


def _key_lines(
    node: yaml.Node, file: str, text_keys: frozenset[KeyPath], path: KeyPath, seen: set[int]
) -> Iterator[tuple[KeyPath, int]]:
    """Yield every key's path and line, such as (("training", "seed"), 3). ``seen`` has the IDs of visited nodes.

    Reject repeated keys, which PyYAML would silently overwrite. Tag as text the values that it would read differently
    than the command line does.
    """
    import yaml

    if id(node) in seen:  # an alias; it may even point at its own parent
        return
    seen.add(id(node))
    if isinstance(node, yaml.ScalarNode) and node.tag in _GUESSED_TAGS:
        flag_path = tuple(_flag_name(key) for key in path if key != "[]")
        if flag_path in text_keys or NOT_DECIMAL.match(node.value):
            node.tag = _TEXT_TAG
    if isinstance(node, yaml.SequenceNode):
        for item in node.value:
            yield from _key_lines(item, file, text_keys, (*path, "[]"), seen)
    if not isinstance(node, yaml.MappingNode):
        return
    first_lines: dict[str, int] = {}
    for key, value in node.value:
        line = key.start_mark.line + 1
        if key.tag == _MERGE_TAG:
            _check_merges_are_flat(value, f"{file}, line {line}")
        elif isinstance(key, yaml.ScalarNode):
            if key.value in first_lines:
                raise UserError(
                    f'{file}, line {line}: key "{key.value}" is already set on line {first_lines[key.value]}'
                )
            first_lines[key.value] = line
            yield (*path, key.value), line
            yield from _key_lines(value, file, text_keys, (*path, key.value), seen)


def _check_merges_are_flat(node: yaml.Node, where: str) -> None:
    """Reject nested merges: each level multiplies the size, so a few lines could exhaust memory."""
    import yaml

    for merged in node.value if isinstance(node, yaml.SequenceNode) else [node]:
        if isinstance(merged, yaml.MappingNode) and any(key.tag == _MERGE_TAG for key, _ in merged.value):
            raise UserError(f"{where}: merges a mapping (<<) that merges another, expected plain `key: value` lines")


def _describe(error: yaml.YAMLError, file: str) -> str:
    """Describe a PyYAML error in one line."""
    import yaml

    mark = getattr(error, "problem_mark", None)
    if isinstance(error, yaml.reader.ReaderError):
        code = error.character if isinstance(error.character, int) else ord(error.character)
        return f"{file}: the character U+{code:04X} is not allowed (character {error.position + 1})"
    where = file if mark is None else f"{file}, line {mark.line + 1}"
    problem = getattr(error, "problem", None) or getattr(error, "reason", None) or str(error)
    if problem.startswith("could not determine a constructor for the tag"):
        return f"{where}: tags such as {problem.split()[-1]} are not allowed, only plain values"
    return f"{where}: not valid YAML ({problem})"
