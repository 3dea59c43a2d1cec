"""Records where each setting came from, so that no code has to guess it by comparing a value with its default.

A *group* is one dataclass of flags in a config. ``raft:default`` is the bundled config file of the default run.

The parser records the origins of a command line. In Python, arguments passed to a group's constructor, to
``dataclasses.replace`` or to ``with_settings`` count as set by the user. All other flags keep their origin. Origins are
not fields: equality, ``repr``, ``vars`` and ``asdict`` do not show them. A run stores them in config.yaml.
"""

import inspect
import json
import re
import weakref
import zlib
from collections.abc import Callable, Mapping
from dataclasses import Field, asdict, field, fields, replace
from functools import cache, wraps
from itertools import filterfalse
from typing import Any, Literal, cast

from raft.core.config_files import flattened
from raft.core.resources import named

Origin = Literal["user", "file", "run", "default"]
"""The source of a setting.

    user     a flag, a keyword, or an argument of a config's constructor
    file     a --config file, or raft:default
    run      a run's config.yaml, except for a value that was edited in it
    default  no one gave it; it may depend on other flags
"""

_Source = Literal[Origin, "default_run", "inherited", "open"]
"""An ``Origin``, or one of three finer labels for values that the user did not choose.

    default_run  from raft:default
    inherited    the default of a stored run
    open         a default learning rate that the run may fit to its model: see ``raft.core.deciding``
"""
_SHOWN_AS: dict[_Source, Origin] = {"default_run": "file", "inherited": "run", "open": "default"}

_recorded: dict[int, dict[str, _Source]] = {}
"""The origins in each existing group, by the group's ``id``. A flag without an entry has the default of its group."""


class Given(dict[str, Any]):
    """Values by flag, each with its origin. The hooks of a config class, such as ``defaults_for``, receive this."""

    def __init__(self, values: Mapping[str, Any] | None = None, origin: _Source = "user") -> None:
        super().__init__()
        self._sources: dict[str, _Source] = {}
        self.add(values or {}, origin)

    def add(self, values: Mapping[str, Any], origin: _Source = "user") -> None:
        """Set values with this origin. If ``values`` is a ``Given``, copy its origins instead."""
        for name, value in values.items():
            self[name] = value
            self._sources[name] = values._source(name) if isinstance(values, Given) else origin

    def rewrite(self, values: Mapping[str, Any], origin: Origin = "default") -> None:
        """Set values, and keep the origins of existing flags. New flags get their origin as in :meth:`add`."""
        for name, value in values.items():
            if name not in self:
                self._sources[name] = values._source(name) if isinstance(values, Given) else origin
            self[name] = value

    def take_origins(self, other: Given) -> None:
        """Copy the origins from ``other`` for the flags that both have."""
        self._sources.update({name: other._source(name) for name in other})

    def origin(self, name: str) -> Origin:
        """Return the origin of a flag; "default" if it is absent."""
        source = self._source(name)
        return _SHOWN_AS.get(source) or cast(Origin, source)

    @staticmethod
    def _of_group(group: Any) -> Given:
        """Return the values of a config's group, with their origins."""
        return values_of(group)

    @staticmethod
    def _sources_of(group: Any) -> dict[str, _Source]:
        """Return the mutable record of a group's origins, not a copy."""
        return _recorded[id(group)]

    def is_choice(self, name: str) -> bool:
        """Whether the user chose a value, for this run or for the stored run that the value comes from."""
        return self._source(name) not in ("default", *_SHOWN_AS)

    def is_of_default_run(self, name: str) -> bool:
        """Whether a value is from raft:default."""
        return self._source(name) == "default_run"

    def is_inherited(self, name: str) -> bool:
        """Whether a value is the default of a stored run."""
        return self._source(name) == "inherited"

    def only(self, keeps: Callable[[str], bool]) -> Given:
        """Return a copy with only the flags whose name ``keeps`` accepts."""
        kept = Given(self)
        for name in filterfalse(keeps, self):
            del kept[name]
        return kept

    def without_default_run(self, config_class: type) -> Given:
        """Return a copy without the values of raft:default, if the command would read that file again.

        If the user replaces the data or the reward of a stored run, the only values kept from raft:default are the
        remaining flags of its task (``replaces_default_run``).
        """
        remaining = self.only(lambda name: not self.is_of_default_run(name))
        task_flags = getattr(config_class, "replaces_default_run", ())
        if task_flags and not any(name in remaining and not remaining.is_inherited(name) for name in task_flags):
            return remaining
        is_stored = bool(task_flags) and any(map(self.is_inherited, self))
        return self.only(lambda name: name in remaining or name in task_flags or not is_stored)

    def _source(self, name: str) -> _Source:
        return self._sources.get(name, "default") if name in self else "default"


def origin_of(config: Any, flag: str) -> Origin:
    """Return where the value of a flag came from.

    Args:
        config: a command's config, one of its groups, or the values that ``defaults_for`` receives. All values of a
            plain mapping are the user's.

    Raises:
        KeyError: if the config or group has no such flag.
    """
    if isinstance(config, Mapping):
        return Given(config).origin(flag)
    groups = [config] if id(config) in _recorded else vars(config).values()
    for group in groups:
        if id(group) in _recorded and flag in vars(group):
            return values_of(group).origin(flag)
    raise KeyError(f"{type(config).__name__} has no flag {flag}")


def is_given(config: Any, flag: str) -> bool:
    """Whether the user, a file or a stored run has set a flag, even to its default value."""
    return origin_of(config, flag) != "default"


def given_settings(config: Any) -> Given:
    """Return every setting that is not a default. The parser can rebuild the config from these."""
    toolkit_class = next((base for base in type(config).__mro__ if base.__module__.startswith("raft.")), type(config))
    given, default_groups = Given(), vars(type(config)()) | vars(toolkit_class())
    for name, group in vars(config).items():
        if (origins := _recorded.get(id(group))) is None:  # a subclass's own field
            continue
        for flag, value in vars(group).items():
            # A group or a subclass that the user has built can have other defaults, which count as the user's.
            has_other_default = value != getattr(default_groups[name], flag, None) or flag in _redeclared_flags(
                group.__class__
            )
            origin = origins.get(flag, "user" if has_other_default else "default")
            if origin not in ("default", "open"):
                given.add({flag: named(value)}, origin)
    return given


@cache
def _redeclared_flags(group_class: type) -> set[str]:
    """Name the toolkit's flags to which a subclass has given a default of its own."""
    names_by_is_toolkit: dict[bool, set[str]] = {True: set(), False: set()}
    for base in group_class.__mro__:
        names_by_is_toolkit[base.__module__.startswith("raft.")].update(inspect.get_annotations(base))
    return names_by_is_toolkit[True] & names_by_is_toolkit[False]


def with_origins[C](group: C, values: Given) -> C:
    """Return a copy of a group with the matching ``values`` and their origins. Flags of other groups are ignored."""
    group_values = {name: value for name, value in values.items() if name in vars(group)}
    copied = replace(group, **group_values)  # type: ignore[type-var]  # every group is a dataclass
    _recorded[id(copied)].update({name: values._source(name) for name in group_values})
    return copied


def with_derived[C](config: C, **flags: Any) -> C:
    """Return a copy of a config with values that the toolkit has derived.

    The flags keep their origins. If the user only passed a placeholder, as in ``--dtype auto``, the origin becomes
    "default".
    """
    new_groups = {}
    for name, group in vars(config).items():
        if group_flags := {flag: value for flag, value in flags.items() if flag in vars(group)}:
            values = values_of(group)
            values.rewrite(group_flags)
            for flag, value in group_flags.items():
                default = group.__dataclass_fields__[flag].default
                if default in ("auto", None) and getattr(group, flag) == default != value:
                    values.add({flag: value}, "default")
            new_groups[name] = with_origins(group, values)
    return replace(config, **new_groups)  # type: ignore[type-var]  # every config is a dataclass


def as_defaults[C](group: C) -> C:
    """Make the arguments of a new group the defaults of a command: ``as_defaults(LoraConfig(use_lora=True))``."""
    _recorded[id(group)].clear()
    return group


def values_of(group: Any) -> Given:
    """Return the values of a group whose origin is recorded."""
    values = Given()
    for flag, source in _recorded[id(group)].items():
        values.add({flag: getattr(group, flag)}, source)
    return values


# ------------------------------------------------------------------ how a group learns its origins

_COPY_KEYWORD = "_copied_origins"
"""The extra keyword by which ``dataclasses.replace`` passes a group's origins to its copy."""


class RecordingField(Field):
    """The field of a flag. It makes the class that declares it record origins, so groups need no base class."""

    __slots__ = ()

    def __set_name__(self, owner: Any, name: str) -> None:
        owner.__new__ = staticmethod(_new_group)
        owner.__signature__ = _SignatureOfInit()
        owner.__getstate__ = _get_state
        owner.__setstate__ = _set_state
        setattr(owner, _COPY_KEYWORD, property(lambda group: _recorded[id(group)]))


class _SignatureOfInit:
    """The signature of a group's class, which ``inspect`` would otherwise take from ``_new_group``."""

    def __get__(self, group: Any, owner: Any) -> inspect.Signature:
        signature = inspect.signature(owner.__init__)
        return signature.replace(parameters=list(signature.parameters.values())[1:])


def _new_group(cls: type, /, *arguments: Any, **keywords: Any) -> Any:
    _prepare(cls)  # only now, since @dataclass writes __init__ after __set_name__ has run
    group: Any = object.__new__(cls)
    _recorded[id(group)] = {}
    weakref.finalize(group, _recorded.pop, id(group)).atexit = False
    return group


@cache
def _prepare(cls: Any) -> None:
    """Make a group's constructor record the caller's arguments, but not the fields that ``replace`` copies.

    ``replace`` passes its own keywords first, and then one for each other entry of ``__dataclass_fields__``. An extra
    first entry therefore separates the two. It has no field type, so the rest of ``dataclasses`` ignores it.
    """
    for flag in fields(cls):  # a subclass may give a flag another default, as a plain value
        inherited = (getattr(base, "__dataclass_fields__", {}).get(flag.name) for base in cls.__mro__)
        flag.metadata = next(
            (base_field.metadata for base_field in inherited if base_field and base_field.metadata), flag.metadata
        )
    separator: Any = field()
    separator.name = _COPY_KEYWORD
    cls.__dataclass_fields__ = {_COPY_KEYWORD: separator, **cls.__dataclass_fields__}
    if "__init__" in vars(cls):
        cls.__init__ = _recording(cls.__init__, [flag.name for flag in fields(cls) if not flag.kw_only])
    else:
        _prepare(next(base for base in cls.__mro__ if "__init__" in vars(base)))


def _recording(initialize: Callable[..., None], positional: list[str]) -> Callable[..., None]:
    @wraps(initialize)
    def __init__(group: Any, /, *arguments: Any, **keywords: Any) -> None:
        origins = _recorded[id(group)]
        names = [*positional[: len(arguments)], *keywords]
        if _COPY_KEYWORD in keywords:
            origins.update(keywords.pop(_COPY_KEYWORD))
            names = names[: names.index(_COPY_KEYWORD)]
        origins.update({name: "user" for name in names if name in group.__dataclass_fields__})
        initialize(group, *arguments, **keywords)

    return __init__


def _get_state(group: Any) -> dict[str, Any]:
    """Let ``copy`` and ``pickle`` take the origins along."""
    return {**vars(group), _COPY_KEYWORD: _recorded[id(group)]}


def _set_state(group: Any, state: Mapping[str, Any]) -> None:
    values = dict(state)
    _recorded[id(group)].update(values.pop(_COPY_KEYWORD, {}))
    vars(group).update(values)


# ----------------------------------------------------------------------------------------------------------------------
# The *record*: the setting ``origins`` in a run's config.yaml, which lists the chosen and the derived values.
#
# The record has a checksum of each value, so a value that the user edits in a copy of the file counts as chosen. A
# second copy of the value would not do, because a search and replace would change both.

ORIGINS_KEY = "origins"
OF_A_START = ("output_dir", "overwrite_output_dir", "resume")
"""Flags that say how a run starts, not what it does."""
# The origin that each kind of entry gets when a record is read.
_ORIGIN_BY_KIND: dict[str, Any] = {"chosen": "run", "derived": "inherited", "default_run": "default_run"}
_MAX_CHOSEN_FRACTION = 0.8  # if more flags look chosen, they came from a config.yaml without a record
_Record = dict[str, tuple[str, str]]  # the kind and the checksum of each flag


def record_of(config: Any, groups: Mapping[str, Any]) -> str:
    """Format the record of a config whose values are in ``groups``. Flags at their plain default are omitted."""
    given, defaults = given_settings(config), flattened(asdict(type(config)()))
    if sum(map(given.is_choice, defaults)) > _MAX_CHOSEN_FRACTION * len(defaults):
        return ""
    entries: dict[str, list[str]] = {kind: [] for kind in _ORIGIN_BY_KIND}
    for name, value in flattened(groups).items():
        kind = _kind_of(given, name)
        is_default = kind == "derived" and _checksum(value) == _checksum(defaults[name])
        is_omitted = is_default or name in (ORIGINS_KEY, "changed_inputs", *OF_A_START)
        if not is_omitted:
            entries[kind].append(f"{name}={_checksum(value)}")
    return "; ".join(" ".join([kind, *items]) for kind, items in entries.items() if items)


def _kind_of(given: Given, name: str) -> str:
    if given.is_choice(name):
        return "chosen"
    return "default_run" if given.is_of_default_run(name) else "derived"


def is_of_run(settings: Mapping[str, Any]) -> bool:
    """Whether a training command wrote these settings, judging by four flags that no user would set together."""
    return settings.keys() >= {"adam_epsilon", "nonfinite_steps", "max_nonfinite_steps", "attn_implementation"}


def restamped(record: str, settings: Mapping[str, Any], changes: Mapping[str, Any]) -> str:
    """Update the checksums in a record, so that ``changes`` do not count as edits. New settings count as derived."""
    for name, value in changes.items():
        if name in settings:
            record = record.replace(f" {name}={_checksum(settings[name])}", f" {name}={_checksum(value)}")
        elif record:
            record += f"; derived {name}={_checksum(value)}"
    return record


def as_recorded(settings: Mapping[str, Any], plain: Mapping[str, Any], origin: Origin) -> Given:
    """Give the settings of a file their origins.

    In the result, the key ``origins`` lists the chosen flags that the user has deleted from the file.

    Args:
        plain: the default of each flag, before the table of defaults applies.
        origin: the origin for edited values, and for all values of a file without a record.
    """
    if not (record := _read(settings)):
        return Given(settings, origin)
    values = Given()
    for name, value in settings.items():
        kind, checksum = record.get(name) or ("derived", _checksum(plain[name]))
        is_edited = name in OF_A_START or _checksum(value) != checksum
        values.add({name: value}, origin if is_edited else _ORIGIN_BY_KIND[kind])
    values[ORIGINS_KEY] = " ".join(name for name in record.keys() - settings.keys() if record[name][0] == "chosen")
    return values


def edited_in(settings: Mapping[str, Any], plain: Mapping[str, Any]) -> list[str]:
    """List the settings that the record shows to have been edited since the run wrote them."""
    values = as_recorded(settings, plain, "file")
    return [name for name in values if values.origin(name) == "file" and values.is_choice(name) and _read(settings)]


def still_derived(settings: Mapping[str, Any]) -> set[str]:
    """Name the settings that a run has derived, and that no one has edited since."""
    return {name for name, entry in _read(settings).items() if entry == ("derived", _checksum(settings.get(name)))}


def was_derived(settings: Mapping[str, Any], name: str) -> bool:
    """Whether the record shows that a setting was derived, not chosen. False without a record."""
    record = _read(settings)
    return bool(record) and record.get(name, ("derived",))[0] == "derived"


def recorded_names(settings: Mapping[str, Any]) -> set[str]:
    """Name the settings that have an entry in the record; none if there is no record."""
    return {*_read(settings)}


def _read(settings: Mapping[str, Any]) -> _Record:
    parts = re.findall(rf"({'|'.join(_ORIGIN_BY_KIND)})((?:\s+\w+=\w+)+)", str(settings.get(ORIGINS_KEY)))
    return {name: (kind, checksum) for kind, text in parts for name, checksum in re.findall(r"(\w+)=(\w+)", text)}


def _checksum(value: Any) -> str:
    normalised = json.loads(json.dumps(value, default=str), parse_int=float)  # 4 and 4.0 are equal
    return f"{zlib.crc32(repr(normalised).encode(errors='backslashreplace')):08x}"


def drop_derived(group: Any, *flags: str) -> None:
    """Reset each of these flags to its class default, unless the flag was given. Call this in ``__post_init__``.

    The parser never derives a value that contradicts a choice, but ``dataclasses.replace`` can add the choice later.
    """
    for flag in flags:
        if not is_given(group, flag):
            object.__setattr__(group, flag, getattr(type(group), flag))
