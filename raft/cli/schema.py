"""The flags of a command, collected from its config class."""

from __future__ import annotations

import types
from collections.abc import Iterator
from dataclasses import MISSING, dataclass, fields, is_dataclass
from functools import cache
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from raft.cli.flag import EXPECTED, Flag, underscored

RESERVED = ("config", "help", "help_all", "h", "local_rank")


@dataclass(frozen=True)
class Schema:
    """The flags of a config class."""

    groups: dict[str, Any]  # instances with the command's defaults
    flags: dict[str, Flag]  # by name and alias
    negations: dict[str, Flag]  # switches by their --no_ name

    @property
    def positional(self) -> Flag | None:
        """The flag that takes the values before the first flag."""
        flags = {flag.name: flag for flag in self.flags.values() if flag.options["positional"]}
        assert len(flags) <= 1, f"more than one positional flag: {', '.join(flags)}"
        return next(iter(flags.values()), None)


def schema_of(config_class: type) -> Schema:
    """Collect the flags of a command from its config class, whose ``first_groups`` precede the others."""
    schema, first = Schema({}, {}, {}), getattr(config_class, "first_groups", ())
    for group in sorted(fields(config_class), key=lambda group: [*first, group.name].index(group.name)):
        instance = group.default if group.default_factory is MISSING else group.default_factory()
        where = f"{config_class.__name__}.{group.name}"
        assert is_dataclass(instance), f"{where} needs a dataclass instance as its default"
        schema.groups[group.name] = instance
        for flag in _flags_of(group.name, instance):
            negations = [f"no_{flag.name}"] if flag.is_switch else []
            names = [flag.name, *map(underscored, flag.options["aliases"])]
            for name in names + negations:
                is_taken = name in RESERVED or name in schema.flags or name in schema.negations
                assert not is_taken, f"{where}: flag --{name} is taken already"
            schema.flags.update(dict.fromkeys(names, flag))
            schema.negations.update(dict.fromkeys(negations, flag))
    return schema


@cache  # it compiles every annotation, and commands share their groups of flags
def _types_of(group: type) -> dict[str, Any]:
    return get_type_hints(group, localns={"KW_ONLY": object})  # Python 3.10 refuses this marker as a type


def _flags_of(group: str, instance: Any) -> Iterator[Flag]:
    hints = _types_of(instance.__class__)
    for item in fields(instance):
        where = f"{type(instance).__name__}.{item.name}"
        assert "help" in item.metadata, f"{where} is not declared with argument()"
        kind, optional = _without_none(hints[item.name])
        is_list = get_origin(kind) is list
        kind = get_args(kind)[0] if is_list else kind
        assert kind in EXPECTED or get_origin(kind) is Literal, f"{where}: type {kind} is not supported"
        yield Flag(item.name, group, kind, is_list, optional, getattr(instance, item.name), item.metadata)


def _without_none(hint: Any) -> tuple[Any, bool]:
    """Remove ``| None`` from a type; also return whether it was there."""
    if get_origin(hint) not in (Union, types.UnionType):
        return hint, False
    kinds = [kind for kind in get_args(hint) if kind is not type(None)]
    return (kinds[0] if len(kinds) == 1 else hint), len(kinds) < len(get_args(hint))
