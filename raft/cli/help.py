"""Format the --help pages of ``raft`` and its commands.

A page has an introduction, a usage line, examples, and a section for each group of flags, all taken from the command's
config class. Some defaults depend on other flags: see the rules of ``raft.core.default_rules``. ``--help_all`` lists
every case of such a default. ``--help`` shows only the *usual default*, which applies to the page's first example.
"""

import inspect
import re
import shutil
import textwrap
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from raft.cli.schema import listed_flags, schema_of
from raft.core.default_rules import Default, Derived, default_in
from raft.core.flags import Flag

Entry = tuple[str, str]  # a flag or a command, and its description
Section = tuple[str, Sequence[Entry]]  # a title, and the entries under it

_MIN_WIDTH, _MAX_WIDTH = 40, 100  # of the page, in columns
_MAX_NAME_WIDTH = 36  # a longer flag or command gets a line of its own
_MAX_PHRASE_WIDTH = 40  # longer choices or notes may be broken over lines
_NO_BREAK_SPACE = "\N{NO-BREAK SPACE}"  # printed as an ordinary space
_METAVARS = {int: "N", float: "X", str: "TEXT"}
_FLAG_AND_VALUE = re.compile(r"--(\w+)(?: (?!--)(\S+))?")  # in an example; a switch has no value
_USUAL_DEFAULT = "usual default"
_LEGEND = {  # term -> the explanation that a page adds if it uses the term
    _USUAL_DEFAULT: "A usual default applies to runs like the first example. For other runs, see --help_all.",
    "a checker": "A checker is a reward that knows whether a response is correct, such as rule:math.",
}


def help_text(config_class: Any, *, prog: str, is_short: bool = False) -> str:
    """Format a command's --help page: the docstring of its config class, its ``examples``, and its flags by group.

    Args:
        prog: the command as the user types it, such as "raft align".
        is_short: show only the flags in ``config_class.common``, unless that is empty.
    """
    common_flags = config_class.common if is_short else ()
    config_help = (
        "Read settings from YAML, flat or grouped as above; later files override earlier ones, flags override all."
    )
    general = [("--config FILE ...", config_help), *config_class.extra_help, ("--help", "Show this page.")]
    if common_flags:
        general.append(("--help_all", f"Show all {len(listed_flags(config_class))} flags, with all their defaults."))
    sections = [*flag_sections(config_class, common_flags), ("General", general)]

    positional = schema_of(config_class).positional
    before_flags = f"{_usage_metavar(positional)} " if positional else config_class.before_flags
    usage = f"{prog} {before_flags}[--flag value ...] [--config file.yaml ...]"

    all_help = " ".join(word for _, entries in sections for _, text in entries for word in text.split())
    explanations = [explanation for term, explanation in _LEGEND.items() if term in all_help]
    about = "\n\n".join([_docstring(config_class) or prog, *explanations])
    return help_page(about, usage, config_class.examples, sections)


def flag_sections(config_class: Any, only: Collection[str] = ()) -> list[Section]:
    """List a command's flags by group, for --help and the docs. ``only`` names the flags of the short page."""
    flags = [flag for flag in listed_flags(config_class) if not only or flag.name in only]
    example_flags = _flags_of_first_example(config_class) if only else {}
    sections: list[Section] = []
    for name, group in schema_of(config_class).groups.items():
        title = _title(type(group), name)
        if only:
            title = title.partition(" (")[0]  # a remark in brackets is about the full list
        if entries := [_entry(flag, config_class.defaults, example_flags) for flag in flags if flag.group == name]:
            sections.append((title, entries))
    return sections


def default_cases(flag: Flag, rules: Sequence[Default]) -> list[tuple[str, str, str]]:
    """List the value, the condition and the reason of each default that the command's ``rules`` give a flag.

    The first case that applies wins. A case whose condition is "" always applies.
    """
    flag_rules = [rule for rule in reversed(rules) if rule.flag == flag.name]  # a later rule overrides an earlier one
    # If every rule has a condition, end with the flag's declared default, unless that would repeat the last case or the
    # help text.
    are_all_conditional = flag_rules and all(rule.when for rule in flag_rules)
    if are_all_conditional and flag_rules[-1].value != flag.default and not _states_default(flag):
        flag_rules.append(Default(flag.name, (), flag.default, ""))  # no condition and no reason
    cases = []
    for rule in flag_rules:
        value = rule.value.text if isinstance(rule.value, Derived) else (_as_typed(rule.value) or "none")
        cases.append((value, ", and ".join(condition.text for condition in rule.when), rule.why))
    return cases


def _flags_of_first_example(config_class: Any) -> dict[str, Any]:
    """Return the flags of the command's first example, for which the short page shows the "usual default".

    Switches that are on by default count as given. The result is empty if the example has no ``--dataset_path``.
    """
    flags, example = schema_of(config_class).flags, next(iter(config_class.examples), "")
    if "--dataset_path" not in example:
        return {}
    given = _FLAG_AND_VALUE.findall(example)
    switches = {name: True for name, flag in flags.items() if flag.default is True}
    return switches | {name: flags[name].convert(text or "true", example) for name, text in given}


def _states_default(flag: Flag) -> bool:
    """Whether the flag's help text already states its default, so that the declared value is only a placeholder."""
    return not flag.default and "default:" in flag.options.help.lower()


def _describe_default(flag: Flag, rules: Sequence[Default], example_flags: Mapping[str, Any]) -> str:
    """Describe a flag's default in one of these forms:

    - "(default: 8)" if the default has no conditions;
    - "(usual default: 8)" for a run with ``example_flags``;
    - "Default with --use_lora: 8; otherwise 4." if ``example_flags`` is empty. More than two cases become a list.
    """
    cases = default_cases(flag, rules)
    if _states_default(flag) or (not cases and flag.default == ""):
        return ""
    if not any(when for _, when, _ in cases):  # the default has no conditions
        only_value = cases[0][0] if cases else _as_typed(flag.default)
        return _unbreakable(f"(default: {only_value})")
    if example_flags:
        usual = default_in(example_flags, rules, flag.name, flag.default)
        return _unbreakable(f"({_USUAL_DEFAULT}: {_as_typed(usual)})")
    texts = [f"with {when}: {value}" if when else f"otherwise {value}" for value, when, _ in cases]
    if len(texts) > 2:
        return "\n- ".join(["The default is the first that applies:", *texts])
    return f"Default {'; '.join(texts)}."


def _entry(flag: Flag, rules: Sequence[Default], example_flags: Mapping[str, Any]) -> Entry:
    """Format a flag with the placeholder of its value, and its help with its default."""
    metavar = flag.options.metavar or _METAVARS.get(flag.kind, "")
    text = flag.options.help
    if flag.choices and not flag.options.metavar:
        metavar = "{" + ",".join(flag.choices) + "}"
        if len(metavar) > _MAX_PHRASE_WIDTH:
            metavar, text = "NAME", f"{text} One of {', '.join(flag.choices)}."
    name = f"--[no_]{flag.name}" if flag.is_switch else f"--{flag.name} {metavar}{_ellipsis_if_list(flag)}"
    notes = [f"also --{alias}" for alias in flag.options.aliases]
    if flag.options.positional:
        notes.insert(0, "the flag name is optional")
    if flag.options.required and flag.default in (None, "", []):
        notes.insert(0, "required")
    elif default := _describe_default(flag, rules, example_flags):
        text += f" {default}"
    return name, " ".join([text, *(_unbreakable(f"({note})") for note in notes)])


def _usage_metavar(flag: Flag) -> str:
    """Format the placeholder of a positional flag's values in the usage line: ``RUN`` or ``RUN ...``."""
    choices = "{" + ",".join(flag.choices) + "}" if flag.choices else ""
    return (flag.options.metavar or choices or _METAVARS.get(flag.kind, "")) + _ellipsis_if_list(flag)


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
        is_small = re.fullmatch(r"0\.000\d", repr(value))  # 0.0002 becomes 2e-4; repr does that only below 0.0001
        mantissa, _, exponent = (f"{value:.0e}" if is_small else repr(value)).partition("e")
        return f"{mantissa}e{int(exponent)}" if exponent else mantissa
    return str(value)


def _title(group_class: type, name: str) -> str:
    doc = _docstring(group_class)
    return doc.splitlines()[0].rstrip(".:") if doc else name.replace("_", " ").capitalize()


def _docstring(cls: type) -> str:
    """Return the docstring of a class, or "" if it has none. ``dataclass`` fills a missing one with the signature."""
    doc = inspect.cleandoc(cls.__doc__ or "")
    return "" if doc.startswith(f"{cls.__name__}(") else doc


def help_page(about: str, usage: str, examples: Sequence[str], sections: Sequence[Section]) -> str:
    """Format the page for the terminal's width, at most 100 columns. ``about`` is a docstring."""
    width = max(_MIN_WIDTH, min(_MAX_WIDTH, shutil.get_terminal_size((_MAX_WIDTH, 24)).columns))
    blocks = [*_paragraphs(about, width), "\n".join(_wrap(f"Usage: {usage}", width, indent="  "))]
    if examples:
        example_lines = [line for example in examples for line in _example_lines(example, width)]
        blocks.append("\n".join(["Examples:", *example_lines]))
    max_name_width = min(_MAX_NAME_WIDTH, width // 2 - 4)
    name_widths = [len(name) for _, entries in sections for name, _ in entries if len(name) <= max_name_width]
    column = max(name_widths, default=max_name_width) + 4  # where descriptions start; a name has 2 spaces on each side
    for title, entries in sections:
        lines = [line for name, description in entries for line in _entry_lines(name, description, column, width)]
        blocks.append("\n".join([f"{title}:", *lines]))
    return "\n\n".join(blocks).replace(_NO_BREAK_SPACE, " ")


def _unbreakable(text: str) -> str:
    """Keep a short ``text`` on one line of the page."""
    return text.replace(" ", _NO_BREAK_SPACE) if len(text) <= _MAX_PHRASE_WIDTH else text


def _paragraphs(docstring: str, width: int) -> list[str]:
    paragraphs = re.split(r"\n\s*\n", inspect.cleandoc(docstring).strip())
    return ["\n".join(_wrap(paragraph, width)) for paragraph in paragraphs if paragraph]


def _wrap(text: str, width: int, indent: str = "") -> list[str]:
    return textwrap.wrap(text, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def _example_lines(command: str, width: int) -> list[str]:
    """Format a command to copy, broken only before flags, so that flag and value stay together."""
    # Only a space that is followed by "--" stays breakable.
    lines = _wrap(re.sub(r"[ \n]+(?!--)", _NO_BREAK_SPACE, command), width - 4, indent="    ")
    return [f"  {line} \\" for line in lines[:-1]] + [f"  {lines[-1]}"]


def _entry_lines(name: str, description: str, column: int, width: int) -> Iterator[str]:
    """Yield the name, and the description from ``column`` on. A name that is too long gets a line of its own."""
    lines = [line for part in description.splitlines() for line in _wrap(part, width - column)] or [""]
    if len(name) + 4 > column:
        yield f"  {name}"
    else:
        first_line = lines.pop(0)
        yield f"  {name.ljust(column - 2)}{first_line}".rstrip()
    for line in lines:
        yield " " * column + line
