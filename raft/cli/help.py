"""The --help pages of ``raft`` and its commands: their content, taken from a config class, and their layout."""

import inspect
import re
import shutil
import textwrap
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from raft.cli.schema import listed_flags, schema_of
from raft.core.default_rules import Default, Derived, default_in
from raft.core.flags import Flag

METAVARS = {int: "N", float: "X", str: "TEXT"}
_USUAL = "usual default"
_LEGEND = {
    _USUAL: "A usual default applies to runs like the first example. For other runs, see docs/defaults.md.",
    "a checker": "A checker is a reward that knows whether a response is correct, such as rule:math.",
}


def help_text(config_class: Any, *, prog: str, is_short: bool = False) -> str:
    """Format a command's --help page: the docstring of its config class, its ``examples``, and its flags by group.

    Args:
        is_short: show only the flags in ``common``, if the config class has it.
    """
    schema, common_flags = schema_of(config_class), config_class.common if is_short else ()
    sections, num_flags = flag_sections(config_class, common_flags), len(listed_flags(config_class))
    config_help = (
        "Read settings from YAML, flat or grouped as above; later files override earlier ones, flags override all."
    )
    general = [("--config FILE ...", config_help), *config_class.extra_help, ("--help", "Show this page.")]
    if common_flags:
        general.append(("--help_all", f"Show all {num_flags} flags, with all their defaults."))
    sections.append(("General", general))
    leading = f"{_usage_metavar(schema.positional)} " if schema.positional else config_class.before_flags
    usage = f"{prog} {leading}[--flag value ...] [--config file.yaml ...]"
    about = config_class.__doc__ if _has_docstring(config_class) else prog
    texts = " ".join(word for _, entries in sections for _, text in entries for word in text.split())
    about = "\n\n".join([inspect.cleandoc(about or prog), *(note for term, note in _LEGEND.items() if term in texts)])
    return help_page(about, usage, config_class.examples, sections)


def flag_sections(config_class: Any, shown: Collection[str] = ()) -> list[Section]:
    """List a command's flags by group, for --help and the docs. A non-empty ``shown`` limits the list to its flags."""
    schema, listed = schema_of(config_class), listed_flags(config_class)
    rows, run = config_class.defaults, _usual_run(config_class) if shown else {}
    sections: list[Section] = []
    for name, group in schema.groups.items():
        flags = [flag for flag in listed if flag.group == name]
        if entries := [_entry(flag, rows, run) for flag in flags if not shown or flag.name in shown]:
            title = _title(type(group), name)
            sections.append((title.partition(" (")[0] if shown else title, entries))  # "(...)" is about the full list
    return sections


def default_cases(flag: Flag, rows: Sequence[Default]) -> list[tuple[str, str, str]]:
    """List the value, the condition and the reason of each default of a flag. The first one that applies wins.

    ``rows`` are the command's rules for defaults that depend on other flags.
    """
    rules = [rule for rule in reversed(rows) if rule.flag == flag.name]
    if rules and all(rule.when for rule in rules) and rules[-1].value != flag.default and not _states_default(flag):
        rules.append(Default(flag.name, (), flag.default, ""))
    values = (rule.value.text if isinstance(rule.value, Derived) else _as_typed(rule.value) or "none" for rule in rules)
    conditions = (", and ".join(condition.text for condition in rule.when) for rule in rules)
    return [*zip(values, conditions, (rule.why for rule in rules), strict=True)]


def _usual_run(config_class: Any) -> dict[str, Any]:
    """Return the flags of the command's first example, for which the short page shows the "usual default".

    Switches that are on by default count as given. The result is empty if the example has no ``--dataset_path``.
    """
    flags, example = schema_of(config_class).flags, next(iter(config_class.examples), "")
    if "--dataset_path" not in example:
        return {}
    given = re.findall(r"--(\w+)(?: (?!--)(\S+))?", example)
    switches = {name: True for name, flag in flags.items() if flag.default is True}
    return switches | {name: flags[name].convert(text or "true", example) for name, text in given}


def _states_default(flag: Flag) -> bool:
    """Whether the flag's help text already states its default, so that the declared value is only a placeholder."""
    return not flag.default and "default:" in flag.options.help.lower()


def _default(flag: Flag, rows: Sequence[Default], run: Mapping[str, Any]) -> str:
    """Describe a flag's default given the flags in ``run``. If ``run`` is empty, describe all its defaults."""
    cases = default_cases(flag, rows)
    if _states_default(flag) or (not cases and flag.default == ""):
        return ""
    if not any(when for _, when, _ in cases):
        return glued(f"(default: {cases[0][0] if cases else _as_typed(flag.default)})")
    if run:
        return glued(f"({_USUAL}: {_as_typed(default_in(run, rows, flag.name, flag.default))})")
    texts = [f"with {when}: {value}" if when else f"otherwise {value}" for value, when, _ in cases]
    if len(texts) > 2:
        return "\n- ".join(["The default is the first that applies:", *texts])
    return f"Default {'; '.join(texts)}."


def _entry(flag: Flag, rows: Sequence[Default], run: Mapping[str, Any]) -> Entry:
    metavar = flag.options.metavar or METAVARS.get(flag.kind, "")
    text = flag.options.help
    if flag.choices and not flag.options.metavar:
        metavar = "{" + ",".join(flag.choices) + "}"
        if len(metavar) > 40:
            metavar, text = "NAME", f"{text} One of {', '.join(flag.choices)}."
    left = f"--[no_]{flag.name}" if flag.is_switch else f"--{flag.name} {metavar}{_ellipsis_if_list(flag)}"
    notes = [f"also --{alias}" for alias in flag.options.aliases]
    if flag.options.positional:
        notes.insert(0, "the flag name is optional")
    if flag.options.required and flag.default in (None, "", []):
        notes.insert(0, "required")
    elif default := _default(flag, rows, run):
        text += f" {default}"
    return left, " ".join([text, *(glued(f"({note})") for note in notes)])


def _usage_metavar(flag: Flag) -> str:
    """Placeholder of a positional flag's values in the usage line: RUN, or RUN ..."""
    choices = "{" + ",".join(flag.choices) + "}" if flag.choices else ""
    return (flag.options.metavar or choices or METAVARS.get(flag.kind, "")) + _ellipsis_if_list(flag)


def _ellipsis_if_list(flag: Flag) -> str:
    """Return " ..." for a list flag, unless its placeholder names each value, as ``RUN OWNER/NAME`` does."""
    return " ..." if flag.is_list and " " not in (flag.options.metavar or "") else ""


def _as_typed(value: Any) -> str:
    """Format a default as a user would type it: 2e-5 rather than 2e-05, true rather than True."""
    if isinstance(value, list):
        return ",".join(map(_as_typed, value)) or "none"
    if value is None or isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        text = f"{value:.0e}" if re.fullmatch(r"0\.000\d", repr(value)) else repr(value)
        return re.sub(r"e([+-])0*", r"e\1", text).replace("e+", "e")
    return str(value)


def _title(group_class: type, name: str) -> str:
    doc = (group_class.__doc__ or "").strip() if _has_docstring(group_class) else ""
    return doc.splitlines()[0].rstrip(".:") if doc else name.replace("_", " ").capitalize()


def _has_docstring(cls: type) -> bool:
    """Whether the class has its own docstring; ``dataclass`` fills a missing one with the signature."""
    return not (cls.__doc__ or "").startswith(f"{cls.__name__}(")


# ----------------------------------------------------------------------------------------------------------------------
# Layout of a --help page: a title, a usage line, examples, and sections of aligned entries.

Entry = tuple[str, str]  # flag or command, description
Section = tuple[str, Sequence[Entry]]

MAX_WIDTH = 100
MAX_LEFT = 36  # a longer left side gets a line of its own
GLUE = "\N{NO-BREAK SPACE}"  # prevents a line break; printed as an ordinary space


def help_page(about: str, usage: str, examples: Sequence[str], sections: Sequence[Section]) -> str:
    """Format the page for the terminal's width, at most 100 columns. ``about`` is a docstring."""
    width = max(40, min(MAX_WIDTH, shutil.get_terminal_size((MAX_WIDTH, 24)).columns))
    blocks = [*_paragraphs(about, width), "\n".join(_wrap(f"Usage: {usage}", width, indent="  "))]
    if examples:
        example_lines = [line for example in examples for line in _example(example, width)]
        blocks.append("\n".join(["Examples:", *example_lines]))
    widest = min(MAX_LEFT, width // 2 - 4)
    left_widths = [len(left) for _, entries in sections for left, _ in entries if len(left) <= widest]
    column = max(left_widths, default=widest) + 4
    for title, entries in sections:
        lines = [line for left, right in entries for line in _entry_lines(left, right, column, width)]
        blocks.append("\n".join([f"{title}:", *lines]))
    return "\n\n".join(blocks).replace(GLUE, " ")


def glued(text: str) -> str:
    """Keep a short ``text`` on one line of the page."""
    return text.replace(" ", GLUE) if len(text) <= 40 else text


def _paragraphs(docstring: str, width: int) -> list[str]:
    paragraphs = re.split(r"\n\s*\n", inspect.cleandoc(docstring).strip())
    return ["\n".join(_wrap(paragraph, width)) for paragraph in paragraphs if paragraph]


def _wrap(text: str, width: int, indent: str = "") -> list[str]:
    return textwrap.wrap(text, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def _example(command: str, width: int) -> list[str]:
    """Format a command to copy, broken only before flags, so that flag and value stay together."""
    lines = _wrap(re.sub(r"[ \n]+(?!--)", GLUE, command), width - 4, indent="    ")
    return [f"  {line} \\" for line in lines[:-1]] + [f"  {lines[-1]}"]


def _entry_lines(left: str, right: str, column: int, width: int) -> Iterator[str]:
    lines = [line for part in right.splitlines() for line in _wrap(part, width - column)] or [""]
    if len(left) + 4 > column:
        yield f"  {left}"
    else:
        yield f"  {left.ljust(column - 2)}{lines.pop(0)}".rstrip()
    for line in lines:
        yield " " * column + line
