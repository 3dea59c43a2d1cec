"""The settings of a command: its config class, the values that it is built from, and copies with other values.

A *config* is a frozen dataclass whose fields are groups of flags (``raft.core.flags``). ``raft.cli.arguments`` builds
it from the command line, files or keywords, and ``raft.core.default_rules`` fills in what the user has left open.

Every value has an *origin*, which says who set it:

* It is a *choice* if the user set it: by a flag ("user"), in a file ("file"), or for a stored run ("run").
* It is "inherited" if a stored run derived it as a default, and it comes from that run's config.yaml.
* It is "default_run" if it comes from raft:default, the bundled config file that applies if the user names no data
  and no reward.
* Otherwise it is "default".

A value with any origin but "default" is *given*. A flag is *open*, so that a run may choose its value, if it is not
given or holds a *placeholder*: "auto", None or [].

A config holds a bundled file as its path, and stored settings hold it as ``raft:NAME``. ``located`` converts such a
name to the path, and ``named`` converts back.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar

from raft.core.flags import Flag, Group, Origin
from raft.core.resources import located, named

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

DRY_RUN = ("--dry_run", "Print the memory and disk space that the run needs, like raft plan, and exit.")
_CHOICES = ("user", "file", "run")  # the origins of values that the user chose, now or for an earlier run
_PLACEHOLDERS: tuple[Any, ...] = ("auto", None, [])


class Given(dict[str, Any]):
    """Values by flag, each with its origin. The parser collects them before it builds a config."""

    def __init__(self, values: Mapping[str, Any] | None = None, origin: Origin = "user") -> None:
        super().__init__()
        self._origins: dict[str, Origin] = {}
        self.add(values or {}, origin)

    def add(self, values: Mapping[str, Any], origin: Origin = "user") -> None:
        """Set values with this origin. If ``values`` is a ``Given``, copy its origins instead."""
        for name, value in values.items():
            self[name] = value
            self._origins[name] = values.origin(name) if isinstance(values, Given) else origin

    def rewrite(self, values: Mapping[str, Any], origin: Origin = "default") -> None:
        """Set values like :meth:`add`, except that a flag which is already present keeps its origin."""
        self.add(Given(values, origin).only(lambda name: name not in self))
        self.update(values)

    def origin(self, name: str) -> Origin:
        """Return the origin of a flag; "default" if it is absent."""
        return self._origins.get(name, "default") if name in self else "default"

    def is_choice(self, name: str) -> bool:
        """Whether the user chose a value, for this run or for the stored run that the value comes from."""
        return self.origin(name) in _CHOICES

    def is_of_default_run(self, name: str) -> bool:
        """Whether a value is from raft:default."""
        return self.origin(name) == "default_run"

    def is_inherited(self, name: str) -> bool:
        """Whether a value is a default that a stored run derived."""
        return self.origin(name) == "inherited"

    def without_default_run(self, task_flags: Sequence[str]) -> Given:
        """Remove the values that came from raft:default, before a command parses these settings again.

        * If the user has named no data and no reward, remove all such values: the command reads raft:default again.
        * If the user has named either, and these are the settings of a stored run, remove all such values except the
          data and the reward. The user can thus replace one of the two and keep the other.
        * Otherwise nothing is removed.

        Args:
            task_flags: the flags that name data or rewards, and so replace the default run.
        """
        if not task_flags:
            return self
        others = self.only(lambda name: not self.is_of_default_run(name))
        names_own_task = any(name in others and not others.is_inherited(name) for name in task_flags)
        if not names_own_task:
            return others
        is_stored_run = any(map(self.is_inherited, self))
        return self.only(lambda name: name in others or name in task_flags) if is_stored_run else self

    def only(self, keeps: Callable[[str], bool]) -> Given:
        """Return a copy with only the flags whose name ``keeps`` accepts."""
        subset = Given()
        for name in filter(keeps, self):
            subset.add({name: self[name]}, self.origin(name))
        return subset


@dataclass(frozen=True)
class Inputs:
    """The inputs that ``raft.cli.inputs`` checks first, in addition to flags with ``argument(reads=...)``.

    Attributes:
        run, reward, discard: the command's groups of these names, if it uses them.
        judges: the specs of its held-out judges.
        connects: whether remote scorers must be reachable before the command starts.
        unread: flags whose paths the command will not open.
    """

    run: Any = None
    reward: Any = None
    judges: Sequence[Any] = ()
    discard: Any = None
    connects: bool = True
    unread: Sequence[str] = ()


class CommandConfig:
    """The base class of every command's config. A subclass's docstring is the introduction of its ``--help``.

    The parser calls the class methods in the order in which they stand here. ``given`` is a :class:`Given`.
    """

    examples: ClassVar[tuple[str, ...]] = ()
    """Command lines for ``--help``."""
    common: ClassVar[tuple[str, ...]] = ()
    """The flags of the short ``--help``; empty if it shows all."""
    unused: ClassVar[tuple[str, ...]] = ()
    """Flags that the command accepts with a shared group, but that have no effect. The help omits them."""
    first_groups: ClassVar[tuple[str, ...]] = ()
    """The groups with which the help starts."""
    extra_help: ClassVar[tuple[tuple[str, str], ...]] = ()
    """The name and the help of flags that are handled outside the parser."""
    before_flags: ClassVar[str] = ""
    """The words between the command and its flags in the usage line."""
    defaults: ClassVar[tuple[Any, ...]] = ()
    """The rules for defaults that depend on other flags or on measurements: see ``raft.core.default_rules``."""
    default_run: ClassVar[str | None] = None
    """The config file that applies if the user sets none of the flags in ``replaces_default_run``."""
    replaces_default_run: ClassVar[tuple[str, ...]] = ()

    @classmethod
    def choose(cls, arguments: Sequence[str]) -> tuple[Any, list[str]]:
        """Return the config class for a command line, and the arguments that it parses."""
        return cls, list(arguments)

    @classmethod
    def with_implied_arguments(
        cls, files: Sequence[str], flags: Mapping[str, Any]
    ) -> tuple[Sequence[str], Mapping[str, Any]]:
        """Add to the user's ``--config`` files and flags, before any file is read."""
        return files, flags

    @classmethod
    def used_in_file(cls, settings: Mapping[str, Any]) -> Mapping[str, Any]:
        """Reduce the contents of a config file, which may be another command's, to what this command uses."""
        return settings

    @classmethod
    def implied_by_files(cls, files: Sequence[Mapping[str, Any]], values: Mapping[str, Any]) -> dict[str, Any]:
        """Derive further settings from the whole contents of the config files."""
        return {}

    @classmethod
    def ignored_in_files(cls, given: Given) -> set[str]:
        """Name the flags whose values in config files are dropped, because other flags overrule them."""
        return set()

    @classmethod
    def ignored_in_default_run(cls, given: Mapping[str, Any]) -> set[str]:
        """Name the settings of ``default_run`` that conflict with the command or with the user's flags."""
        return set()

    @classmethod
    def dependent_defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Derive the defaults that depend on other flags."""
        return {}

    def inputs(self) -> Inputs:
        """Return what to check before the command starts."""
        return Inputs()


def default_groups(config_class: type[DataclassInstance]) -> dict[str, Group]:
    """Build each group of a config class with the command's defaults."""
    return {group.name: group.default_factory() for group in fields(config_class)}  # type: ignore[operator]


def flags_in(config: Any) -> Iterator[tuple[str, Flag, Any]]:
    """Yield the group's name, the declaration and the value of every flag."""
    for group_name, group in vars(config).items():
        for flag in group.flags().values():
            yield group_name, flag, getattr(group, flag.name)


def flat_settings(config: Any) -> dict[str, Any]:
    """Return the value of each flag by its name."""
    return {name: value for group in vars(config).values() for name, value in vars(group).items()}


def to_dict(config: Any) -> dict[str, dict[str, Any]]:
    """Convert a config to a portable ``{group: {flag: value}}``, which ``raft.cli.arguments.from_dict`` reads."""
    return {
        group_name: {name: _portable(value) for name, value in vars(group).items()}
        for group_name, group in vars(config).items()
    }


def _portable(value: Any) -> Any:
    """Convert a value for YAML: a plain int, or ``raft:NAME`` instead of the path of a bundled file."""
    is_int = isinstance(value, int) and not isinstance(value, bool)
    return int(value) if is_int else named(value)  # YAML cannot write a subclass of int


def origin_of(config: Any, flag: str) -> Origin:
    """Return where the value of a flag came from, in a config or in one of its groups."""
    groups = [config] if isinstance(config, Group) else vars(config).values()
    for group in groups:
        if flag in vars(group):
            return group.origin(flag)
    raise KeyError(f"{type(config).__name__} has no flag {flag}")


def is_given(config: Any, flag: str) -> bool:
    """Whether the user, a file or a stored run has set a flag, even to its default value."""
    return origin_of(config, flag) != "default"


def is_choice(config: Any, flag: str) -> bool:
    """Whether the user chose the value of a flag. A default that a stored run has passed on is not a choice."""
    return origin_of(config, flag) in _CHOICES


def given_settings(config: Any) -> Given:
    """Return every setting that is not a default. The parser can rebuild the config from these."""
    # Compare with the defaults of the toolkit's own class. If the user's subclass or group has other defaults, these
    # count as the user's settings.
    classes = [base for base in type(config).__mro__ if is_dataclass(base)]
    command_class = next((base for base in classes if base.__module__.startswith("raft.")), classes[0])
    given, defaults = Given(), default_groups(command_class)
    for group_name, group in vars(config).items():
        if not isinstance(group, Group):  # a field that the user's subclass has added
            continue
        for name, value in vars(group).items():
            default = getattr(defaults.get(group_name, group), name, None)
            if name not in group.model_fields_set and value != default:  # a default of the user's own class
                given.add({name: named(value)}, "user")
            elif group.origin(name) != "default":
                given.add({name: named(value)}, group.origin(name))
    return given


def choices_in(config: Any) -> Given:
    """Return the settings that the user chose, for this run or for the stored run that the config comes from."""
    given = given_settings(config)
    return given.only(given.is_choice)


def open_flags(config: Any) -> set[str]:
    """Name the flags whose value a run may choose: no one has set them, or they have a placeholder such as auto."""
    given = given_settings(config)
    return {name for name, value in flat_settings(config).items() if name not in given or value in _PLACEHOLDERS}


def is_open(config: Any, flag: str) -> bool:
    """Whether a run may choose the value of a flag: see :func:`open_flags`."""
    return flag in open_flags(config)


def with_given[C](config: C, values: Given) -> C:
    """Return a copy of a config with these values and their origins. Flags that the config lacks are ignored."""
    groups = {}
    for group_name, group in vars(config).items():
        is_in_group = vars(group).__contains__
        if group_values := values.only(is_in_group):
            groups[group_name] = group.with_values(group_values, {name: values.origin(name) for name in group_values})
    return replace(config, **groups)  # type: ignore[type-var]  # every config is a dataclass


def with_flags[C](config: C, flags: Mapping[str, Any]) -> C:
    """Return a copy of a config with values that count as the user's: ``with_flags(config, {"seed": 1})``."""
    return with_given(config, Given({name: located(value) for name, value in flags.items()}))


def with_derived[C](config: C, **flags: Any) -> C:
    """Return a copy of a config with values that the toolkit has derived.

    The flags keep their origins, unless the new value fills a placeholder. After ``--dtype auto``, a derived dtype has
    the origin "default", because the user has not chosen it.
    """
    values = Given()
    for group_name, flag, value in flags_in(config):
        if flag.name in flags:
            holds_placeholder = flag.default in ("auto", None) and value == flag.default
            fills_placeholder = holds_placeholder and flags[flag.name] != flag.default
            origin: Origin = "default" if fills_placeholder else getattr(config, group_name).origin(flag.name)
            values.add({flag.name: flags[flag.name]}, origin)
    return with_given(config, values)
