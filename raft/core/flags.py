"""Declare flags, and convert their values. pydantic validates the values, and records which ones were passed.

A *group* is a frozen model whose fields are flags. It is one section of ``--help`` and of a config file::

    class LoraConfig(Group):
        "LoRA"

        lora_r: int = argument(16, "Rank of the adapters.", ge=1)
"""

import ast
import json
import math
import os
import re
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from types import NoneType
from typing import Annotated, Any, Literal, Never, Self, Union, get_args, get_origin

from pydantic import BaseModel, ConfigDict, Field, PrivateAttr, TypeAdapter, ValidationError

from raft.core.errors import UserError, did_you_mean

Origin = Literal["user", "file", "run", "default_run", "inherited", "default"]
"""Where the value of a flag comes from.

    user         the command line, a keyword in Python, or an argument of a group's constructor
    file         a --config file
    run          a stored run's config.yaml, where the user chose the value for that run
    default_run  raft:default, the bundled config file that applies if the user names no data and no reward
    inherited    a stored run's config.yaml, where that run derived the value
    default      no one set the value, so the run may choose it
"""
OnResume = Literal["fixed", "free", "rows_per_step", "next_iteration"]
"""Whether a resumed run may change a flag.

    fixed           no: the change would make it a different run
    free            yes: no sample, selection or optimizer step depends on it, except for rounding
    rows_per_step   yes, if the number of rows per optimizer step stays the same
    next_iteration  yes: later iterations use the new value, and work done since the last checkpoint is repeated
"""
Reads = Literal["file", "data", "model", "run", "adapter"]
"""The kind of input that a flag names.

    file     a file
    data     files, directories or hub data sets
    model    directory or hub name of a model
    run      a model, or a run directory whose final/ is used
    adapter  directory of an adapter for another model
"""

NONE_WORDS = ("none", "null")
TRUE_WORDS = ("true", "yes", "on", "1")
FALSE_WORDS = ("false", "no", "off", "0")
_EXPECTED_BY_TYPE = {
    int: "a whole number such as 8",
    float: "a number such as 1e-5",
    bool: "true or false",
    str: "text (in YAML, put it in quotes)",
}
# The flags whose values may contain paths: names such as output_dir or dataset_path, and the listed names.
_PATH_FLAG_NAME = re.compile(
    r"(_dir|_path|file|files)$|^(reward|judge|discard_rule|runs?|blind|tools|environment|reply|candidates|benchmark)$"
)
_HOME = re.compile(r"(?:^|(?<=[,=])|(?<=, ))~(?=/)")  # the ~ of ~/a.jsonl, also in a list or after NAME=
_SCIENTIFIC_NOTATION = re.compile(r"[+-]?[\d.]+[eE][+-]?\d+")


@dataclass(frozen=True)
class Bounds:
    """The range of a number: greater or equal, greater than, less or equal, less than. None means no bound."""

    ge: float | None = None
    gt: float | None = None
    le: float | None = None
    lt: float | None = None

    def __str__(self) -> str:
        """Describe a range that has a lower bound: ``>= 1`` or ``in (0, 1]``."""
        if self.le is None and self.lt is None:
            return f">= {self.ge}" if self.gt is None else f"> {self.gt}"
        low = f"[{self.ge}" if self.gt is None else f"({self.gt}"
        high = f"{self.le}]" if self.lt is None else f"{self.lt})"
        return f"in {low}, {high}"


@dataclass(frozen=True)
class FlagOptions:
    """The options that :func:`argument` declares for a flag, in addition to its type and default."""

    help: str
    aliases: tuple[str, ...]
    metavar: str | None
    bounds: Bounds
    required: bool
    commas: bool
    positional: bool
    bare: str | None
    on_resume: OnResume
    resolved_at_start: bool
    reads: Reads | None


def argument(
    default: Any,
    help: str,
    *,
    aliases: Sequence[str] = (),
    metavar: str | None = None,
    required: bool = False,
    commas: bool = True,
    positional: bool = False,
    bare: str | None = None,
    on_resume: OnResume = "fixed",
    resolved_at_start: bool = False,
    reads: Reads | None = None,
    **bounds: float,
) -> Any:
    """Declare a field of a group as a flag.

    Args:
        metavar: the placeholder of the value in ``--help``. Three forms also widen what the flag accepts: ``JSON``
            takes a mapping, ``N|word`` (such as ``N|all``) lets a text flag take an integer, and ``X|inf`` takes
            infinity.
        required: None and empty values are refused once flags and files are read.
        commas: ``a,b`` is two values of a list; False for regular expressions and the like.
        positional: takes the values before the first flag (``raft plot RUN``); at most one flag of a command.
        bare: the value of a flag that is passed without a value, such as "true" for ``--resume``.
        on_resume: whether a resumed run may change the flag.
        resolved_at_start: on resume, replace ``auto`` and none with the values saved by the original run.
        reads: the flag names an input, which is checked before a command starts and can be ``raft:NAME``.
        bounds: the range of a number, as in ``ge=0, lt=1``. See :class:`Bounds`.
    """
    options = FlagOptions(
        help=help,
        aliases=tuple(aliases),
        metavar=metavar,
        bounds=Bounds(**bounds),
        required=required,
        commas=commas,
        positional=positional,
        bare=bare,
        on_resume=on_resume,
        resolved_at_start=resolved_at_start,
        reads=reads,
    )
    field = Field(default)
    field.metadata.append(options)
    return field


@dataclass(frozen=True)
class Flag:
    """One field of a group.

    Attributes:
        kind: int, float, str, bool or a Literal. For a list, this is the type of its items.
        optional: the value may be None.
        group: the name of the flag's group in a command's config; empty for a group by itself.
    """

    name: str
    kind: Any
    is_list: bool
    optional: bool
    default: Any
    options: FlagOptions
    group: str = ""

    @property
    def is_switch(self) -> bool:
        """Whether the flag works without a value."""
        return self.kind is bool and not self.is_list

    @property
    def names_path(self) -> bool:
        """Whether the value is a path, or can contain paths."""
        return bool(self.options.reads or _PATH_FLAG_NAME.search(self.name))

    @property
    def choices(self) -> dict[str, Any]:
        """The values of a Literal by their text; empty for other types."""
        return {str(choice): choice for choice in get_args(self.kind)}

    @property
    def expected(self) -> str:
        """The expected type, in words for an error."""
        expected = f"one of {', '.join(self.choices)}" if self.choices else _EXPECTED_BY_TYPE[self.kind]
        return f"{expected} or none" if self.optional and not self.is_list else expected

    def split(self, text: str) -> list[str]:
        """Split a list flag's text, ``a,b`` or ``["a", "b"]``. The commas of an endpoint only separate its options."""
        items = _list_in(text)
        if items is not None and all(isinstance(item, str) or self.kind is not str for item in items):
            return [*map(str, items)]
        is_endpoint = text.startswith("llm:http")  # such as llm:http://host/v1,model=NAME
        splits = self.options.commas and not is_endpoint
        pieces = [piece.strip() for piece in text.split(",")] if splits else [text]
        return [piece for piece in pieces if piece]

    def convert(self, value: Any, where: str) -> Any:
        """Convert a value from the command line, from YAML or from Python to the flag's type.

        Raises:
            UserError: starting with ``where``, if the value has another type.
        """
        if self.optional and (value is None or self._is_none_word(value)):
            return None
        if not self.is_list:
            return self._convert_item(value, where)
        if isinstance(value, str):
            value = self.split(value)
        items = value if isinstance(value, list | tuple) else [value]
        if _is_split_list(items):
            raise UserError(f"""{where}: got a list in brackets, expected separate values, or JSON: '["a", "b"]'.""")
        if self.choices and len(items) == 1 and (items[0] is None or self._is_none_word(items[0])):
            return []  # for a list of choices, none means the empty list
        return [self._convert_item(item, where) for item in items]

    def check_range(self, value: Any) -> None:
        """Raise UserError if a number is outside the flag's bounds."""
        bounds = self.options.bounds
        if value is None or bounds == Bounds():
            return
        try:
            _range_validator(bounds).validate_python(value)
        except ValidationError:
            number = "an integer" if self.kind is int else "a number"
            raise UserError(f"--{self.name}: got {value}, expected {number} {bounds}.") from None

    def _is_none_word(self, value: Any) -> bool:
        """Whether a value is the word none or null, and that word is not one of the flag's choices."""
        return isinstance(value, str) and value.lower() in NONE_WORDS and value.lower() not in self.choices

    def _convert_item(self, value: Any, where: str) -> Any:
        if str(self.options.metavar).endswith("|inf") and value in ("inf", math.inf):
            return math.inf
        if self.kind is int and isinstance(value, int) and not isinstance(value, bool):
            return value  # pydantic would turn a subclass, such as the micro-batches' SoftLimit, into a plain int
        if isinstance(value, str) and "\0" in value:  # invalid in every file name, pattern and model
            raise self._wrong_type(value, where)
        try:
            return _converter(self.kind).validate_python(self._normalised(value))
        except ValidationError:
            raise self._wrong_type(value, where) from None

    def _wrong_type(self, value: Any, where: str) -> UserError:
        hint = did_you_mean(value, self.choices) if isinstance(value, str) else ""
        return UserError(f"{where}: got {quoted(value)}, expected {self.expected}.{hint}")

    def _normalised(self, value: Any) -> Any:
        """Rewrite the forms of a value that people type, and that pydantic would reject or misread."""
        if self.kind is str:
            return self._as_text(value)
        if isinstance(value, bool):  # YAML's true is not the number 1, but it can be the choice "true"
            value = str(value).lower()
        if not isinstance(value, str):
            return value
        if self.kind is int and _SCIENTIFIC_NOTATION.fullmatch(value):
            return _converter(float).validate_python(value)  # pydantic takes 1000.0 as an int, but not "1e3"
        return self.choices.get(value, value)  # a choice need not be a text: "4" becomes 4 for Literal[4, 8]

    def _as_text(self, value: Any) -> Any:
        """Convert what a text flag also accepts: a path object, a mapping, a number, or a list of data paths."""
        metavar = self.options.metavar or ""
        if isinstance(value, os.PathLike):
            value = os.fspath(value)
        if isinstance(value, dict) and metavar == "JSON":
            return json.dumps(value, ensure_ascii=False, default=str)
        if type(value) is int and metavar.split("|")[0] == "N":  # YAML's 8 becomes "8" for a flag that takes N|all
            return str(value)
        if self.options.reads == "data" and isinstance(value, list) and all(isinstance(path, str) for path in value):
            value = ",".join(value)  # ["a.jsonl", "b.jsonl"] becomes "a.jsonl,b.jsonl"
        if isinstance(value, str) and self.names_path:  # no shell expands ~ in a YAML file
            return _HOME.sub(lambda match: os.path.expanduser(match[0]), value)
        return value


def _list_in(text: str) -> list[Any] | None:
    """Parse a list in the syntax of JSON or Python; None for any other text, such as [PAD] or [a-z]."""
    if text.lstrip().startswith("["):
        for parse in (json.loads, ast.literal_eval):
            with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
                with warnings.catch_warnings(action="ignore"):  # of an escape such as \d
                    value = parse(text.strip())
                return value if isinstance(value, list) else None
    return None


def _is_split_list(items: Sequence[Any]) -> bool:
    """Whether the items are the pieces of a list in brackets, as of ["a", "b"] once a shell has removed its quotes."""
    if len(items) < 2 or not all(isinstance(item, str) for item in items):
        return False
    return bool(re.fullmatch(r"\[[^\]]+", items[0]) and re.fullmatch(r"[^\[]+\]", items[-1]))


@cache
def _converter(kind: Any) -> TypeAdapter[Any]:
    return TypeAdapter(kind, config=ConfigDict(allow_inf_nan=False))


@cache
def _range_validator(bounds: Bounds) -> TypeAdapter[float]:
    return TypeAdapter(Annotated[float, Field(**vars(bounds))])


def quoted(value: Any) -> str:
    """Format a value for an error: quoted as in YAML, on one line, truncated."""
    if isinstance(value, list | tuple | dict):  # with YAML aliases it may be huge or contain itself
        return "a mapping" if isinstance(value, dict) else "a list"
    text = json.dumps(value, ensure_ascii=False, default=str)
    return text if len(text) <= 80 else text[:77] + "..."


class _Absent:
    """A descriptor that hides an inherited attribute."""

    def __get__(self, instance: object, owner: type) -> Never:
        raise AttributeError


class Group(BaseModel):
    """A group of flags. The first line of a subclass's docstring is its title in ``--help``.

    The arguments of the constructor and of ``copy.replace`` count as set by the user, even if they equal the default.
    pydantic lists them in ``model_fields_set``.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=True, protected_namespaces=())
    _origins: Mapping[str, Origin] = PrivateAttr(default={})
    """The origins of the values in ``model_fields_set``. A value without an entry is the user's."""

    def __init__(self, /, *first_values: Any, **values: Any) -> None:
        names = [*self.flags()][: len(first_values)]  # positional arguments fill the flags in their declared order
        positional = dict(zip(names, first_values, strict=True))
        converted = dict(**self._converted(positional), **self._converted(values))
        super().__init__(**converted)
        vars(self).update(converted)  # pydantic has turned subclasses of int into plain ones
        self._validate()

    def check(self) -> None:
        """Override this to raise UserError if flags of the group conflict. The defaults must pass it too."""

    def _validate(self) -> None:
        for name, flag in self.flags().items():
            if name in self.model_fields_set:
                flag.check_range(getattr(self, name))
        self.check()

    def origin(self, flag: str) -> Origin:
        """Return where the value of a flag came from."""
        return self._origins.get(flag, "user") if flag in self.model_fields_set else "default"

    def with_values(self, values: Mapping[str, Any], origins: Mapping[str, Origin]) -> Self:
        """Return a checked copy with these values, which already have the right types, and with their origins."""
        group = self.model_copy(update=values)
        group._origins = {**self._origins, **origins}
        group._validate()
        return group

    @classmethod
    def with_defaults(cls, **defaults: Any) -> Self:
        """Build the group for a command that has other defaults: ``LoraConfig.with_defaults(use_lora=True)``."""
        return cls.model_construct(set(), **defaults)  # the empty set says that no flag counts as passed

    @classmethod
    def default(cls, flag: str) -> Any:
        """Return the declared default of a flag."""
        return cls.model_fields[flag].default

    @classmethod
    def flags(cls) -> dict[str, Flag]:
        """Return the group's flags by name."""
        return _flags_of(cls)

    @classmethod
    def _converted(cls, values: Mapping[str, Any]) -> dict[str, Any]:
        flags = cls.flags()
        if unknown_names := values.keys() - flags.keys():
            name = next(iter(unknown_names))
            raise UserError(f'{cls.__name__} has no flag "{name}".{did_you_mean(name, flags)}')
        return {name: flags[name].convert(value, f"--{name}") for name, value in values.items()}

    def __replace__(self, /, **values: Any) -> Self:
        return self.with_values(self._converted(values), dict.fromkeys(values, "user"))

    def __eq__(self, other: object) -> bool:
        """Compare the values, and ignore their origins."""
        return type(self) is type(other) and vars(self) == vars(other)


Group.json = _Absent()  # type: ignore[assignment]  # pydantic's deprecated method would conflict with the flag --json


@cache
def _flags_of(group_class: type[Group]) -> dict[str, Flag]:
    """Build each flag from its field's annotation, which is ``X`` or ``list[X]``, optionally with ``| None``."""
    flags = {}
    for name, field in group_class.model_fields.items():
        types = get_args(field.annotation) if get_origin(field.annotation) is Union else (field.annotation,)
        (kind,) = (kind for kind in types if kind is not NoneType)
        is_list = get_origin(kind) is list
        kind = get_args(kind)[0] if is_list else kind
        assert kind in _EXPECTED_BY_TYPE or get_origin(kind) is Literal, f"{name}: type {kind} is not supported"
        flags[name] = Flag(name, kind, is_list, NoneType in types, field.default, _options_of(group_class, name))
    return flags


def _options_of(group_class: type[Group], name: str) -> FlagOptions:
    """Find a flag's ``argument(...)`` call. If a subclass only writes ``lora_r: int = 8``, a base class has it."""
    for base in group_class.__mro__:
        if issubclass(base, Group) and name in base.model_fields and base.model_fields[name].metadata:
            options: FlagOptions = base.model_fields[name].metadata[0]
            return options
    raise AssertionError(f"{group_class.__name__}.{name} is not declared with argument()")
