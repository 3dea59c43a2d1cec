"""The documentation matches the code: files, anchors, commands, flags, modules, functions, formats."""

import ast
import importlib
import itertools
import json
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from raft.cli.arguments import help_text, parse
from raft.cli.main import COMMANDS, rewrite_dry_run
from raft.cli.migration_rules import NAMES_ELSEWHERE
from raft.data.formats import parse_row
from raft.rewards.models.contract import RewardContract
from tests.documented import settings_in
from tests.project.test_layers import ORDER

ROOT = Path(__file__).parents[2]
PLACES = ("*.md", "docs/**/*.md", "data/**/*.md", "benchmarks/**/*.md", "output_models/*.md")
PAGES = sorted({path for place in PLACES for path in ROOT.glob(place)})
SCRIPTS = sorted((ROOT / "scripts").glob("*.sh"))
MIGRATION = ROOT / "docs/migration.md"

_LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
_FENCE = re.compile(r"^```([^\n]*)\n(.*?)^```$", re.M | re.S)
_FLAG = re.compile(r"--([a-z]\w*)")
_EXTERNAL_FLAGS = {
    "all",
    "chat",  # of vLLM, like --reasoning-parser
    "reasoning",
    "extra",  # of uv, like --no-dev and --no-sync
    "no",
    "nproc",
    "config_dir",
    "help",
    "help_all",
    "origins",  # only in a run's config.yaml, so no help lists it
    "config",
    "version",
}  # of the scripts, or of launchers around them


@dataclass(frozen=True)
class CommandLine:
    """``raft NAME ARGUMENTS``, directly or through a script, as printed on a page."""

    where: str
    name: str
    arguments: tuple[str, ...]


def name_of(path: Path) -> str:
    return str(path.relative_to(ROOT))


def without_code(text: str) -> str:
    return _FENCE.sub("", text)


def anchors(path: Path) -> set[str]:
    """URL fragments that GitHub creates for the headings of a page."""
    headings = re.findall(r"^#+ (.+)$", without_code(path.read_text(encoding="utf-8")), re.M)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def logical_lines(block: str) -> Iterator[str]:
    yield from re.sub(r"\\\n\s*", " ", block).splitlines()


def command_of(script: str) -> str | None:
    """The raft command that a script launches, or None."""
    match = re.search(r"^launch (\w+)", (ROOT / "scripts" / script).read_text(encoding="utf-8"), re.M)
    return match[1] if match else None


def command_lines(where: str, block: str) -> Iterator[CommandLine]:
    for line in logical_lines(block):
        words = list(itertools.takewhile(lambda word: word != ">", shlex.split(line, comments=True)))
        for i, word in enumerate(words):
            if script := re.fullmatch(r"scripts/(\w+\.sh)", word):
                assert (ROOT / word).is_file(), f"{where} names {word}, which does not exist"
                name = command_of(script[1])
                if name:
                    yield CommandLine(where, name, tuple(words[i + 1 :]))
                break
            if word == "raft" and (i == 0 or words[i - 1] in ("-m", "--module")):
                yield CommandLine(where, words[i + 1], tuple(words[i + 2 :]))
                break


def printed_command_lines() -> list[CommandLine]:
    """Command lines in the shell blocks of all pages and in the headers of all scripts."""
    lines: list[CommandLine] = []
    for page in PAGES:
        for language, block in _FENCE.findall(page.read_text(encoding="utf-8")):
            if language.strip() in ("bash", "sh", "shell", "console"):
                lines += command_lines(name_of(page), block)
    for script in SCRIPTS:
        header = re.findall(r"^#     ( *(?:bash|--|NUM|RAFT).*)$", script.read_text(encoding="utf-8"), re.M)
        lines += command_lines(name_of(script), "\n".join(header) + "\n")
    return lines


def config_class(name: str) -> Any:
    command = COMMANDS[name]
    return getattr(importlib.import_module(command.flags or command.module), command.config_class_name)


@cache
def flags_of(name: str) -> set[str]:
    """All flags of a command, including aliases and ``--no_`` forms."""
    text = help_text(config_class(name), prog=f"raft {name}")
    switches = set(re.findall(r"--\[no_\](\w+)", text))
    return set(_FLAG.findall(text)) | switches | {f"no_{switch}" for switch in switches}


def parse_as_raft(line: CommandLine) -> None:
    """Parse a command line as raft does.

    Raises:
        UserError: for an unknown flag or an invalid value.
    """
    rest = list(line.arguments)
    while "--nproc" in rest:
        at = rest.index("--nproc")
        del rest[at : at + 2]
    if rest == ["..."]:  # "and your own flags"
        return
    if rest != ["--help"]:
        name, *rest = rewrite_dry_run([line.name, *rest])
        config, rest = COMMANDS[name].load(rest)
        parse(config, rest, prog=f"raft {line.name}")


def tables(text: str, heading: str) -> Iterator[list[str]]:
    """Cells of every table row below a heading, up to the next heading of its level, without header rows."""
    level = heading.partition(" ")[0]
    section = re.split(rf"^{level} ", text.partition(f"{heading}\n")[2], maxsplit=1, flags=re.M)[0]
    lines = section.splitlines()
    for i, line in enumerate(lines):
        following = lines[i + 1] if i + 1 < len(lines) else ""
        if line.startswith("|") and not line.startswith("|--") and not following.startswith("|--"):
            yield [cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]]


# ---------------------------------------------------------------- links


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_every_relative_link_works(page: Path) -> None:
    for target in _LINK.findall(without_code(page.read_text(encoding="utf-8"))):
        if re.match(r"[a-z]+:", target):
            continue
        path, _, fragment = target.partition("#")
        file = (page.parent / path).resolve() if path else page
        assert file.exists(), f"{name_of(page)} links to {target}, which does not exist"
        if fragment:
            assert fragment in anchors(file), f"{name_of(page)} links to {target}, which has no such heading"


def test_every_page_is_linked_from_the_readme() -> None:
    links = {target.partition("#")[0] for target in _LINK.findall((ROOT / "README.md").read_text(encoding="utf-8"))}
    assert {name_of(path) for path in (ROOT / "docs").glob("*.md")} <= links


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_every_named_file_of_the_repository_exists(page: Path) -> None:
    text = _LINK.sub("", page.read_text(encoding="utf-8"))
    for path in re.findall(r"(?<![\w/])(?:scripts|docs|tests|raft|benchmarks)/[\w/]+\.\w+", text):
        assert (ROOT / path).exists(), f"{name_of(page)} names {path}, which does not exist"


def test_pages_contain_no_path_of_one_machine() -> None:
    for page in PAGES:
        paths = re.findall(r"(?<![\w.])/(?:home|root|tmp|work|Users)/\S*", page.read_text(encoding="utf-8"))
        assert not paths, f"{name_of(page)}: {paths}"


# ---------------------------------------------------------------- commands and flags


def test_there_are_commands_to_check() -> None:
    lines = printed_command_lines()
    assert {line.name for line in lines} >= {"sft", "reward", "align", "merge", "score", "plot"}
    assert {line.where for line in lines} >= {"README.md", "docs/clusters.md", "scripts/run_finetune.sh"}


@pytest.mark.parametrize("line", printed_command_lines(), ids=lambda line: f"{line.where}: {line.name}")
def test_every_printed_command_is_valid(line: CommandLine, tmp_path: Path) -> None:
    assert line.name in COMMANDS, f"{line.where} names raft {line.name}"
    files = settings_in(ROOT / line.where)
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    arguments = (str(tmp_path / word) if word in files else word for word in line.arguments)
    parse_as_raft(replace(line, arguments=tuple(arguments)))


@pytest.mark.parametrize("name", COMMANDS)
def test_every_example_in_help_is_valid(name: str) -> None:
    for example in getattr(config_class(name), "examples", ()):
        for line in command_lines(f"raft {name} --help", example):
            parse_as_raft(line)


@pytest.mark.parametrize("page", [page for page in PAGES if "benchmarks" not in page.parts], ids=name_of)
def test_every_flag_in_the_text_is_a_flag_of_some_command(page: Path) -> None:
    known = set().union(*(flags_of(name) for name in COMMANDS)) | _EXTERNAL_FLAGS
    text = without_code(page.read_text(encoding="utf-8"))
    if page == MIGRATION:  # its left column has the flags of other tools
        text = "\n".join(cell for row in migration_rows() for cell in row[1:])
    for span in re.findall(r"`([^`\n]+)`", text):
        unknown = set(_FLAG.findall(span)) - known
        assert not unknown, f"{name_of(page)}: `{span}`"


def test_every_command_that_the_text_names_exists() -> None:
    for page in PAGES:
        for name in re.findall(r"`raft ([a-z][a-z-]*)", page.read_text(encoding="utf-8")):
            assert name in COMMANDS, f"{name_of(page)} names raft {name}"


def migration_rows() -> list[list[str]]:
    page = MIGRATION.read_text(encoding="utf-8").partition("## Other tools")[0]
    return list(tables(page, "# Coming from another tool"))


def test_the_migration_tables_have_rows_of_every_tool() -> None:
    left = " ".join(row[0] for row in migration_rows())
    for name in ("top_reward_percentage", "num_generations", "finetuning_type", "actor_model_name_or_path"):
        assert name in left


@pytest.mark.parametrize("row", migration_rows(), ids=lambda row: row[0])
def test_every_flag_that_a_migration_table_recommends_exists(row: list[str]) -> None:
    assert len(row) == 3, row
    named = re.findall(r"`raft ([\w-]+)`", row[1])
    assert set(named) <= set(COMMANDS), row[1]
    known = set().union(*(flags_of(name) for name in named or ("align", "sft", "reward", "ppo", "dpo")))
    flags = set(_FLAG.findall(row[1]))
    assert flags <= known, f"{row[1]}: unknown: {flags - known}"
    assert flags or named or not row[1], f"{row[0]} has no equivalent"
    for path in re.findall(r"[\w/]+\.json\b", row[1]):
        assert (ROOT / path).is_file(), path


def test_the_migration_tables_agree_with_the_hints_for_unknown_flags() -> None:
    commands, with_hint = ("align", "sft", "reward", "merge", "ppo", "dpo"), set()
    known = set().union(*(flags_of(name) for name in commands))
    all_hints = {(name, flag) for flag, names in NAMES_ELSEWHERE.items() for name in names.split()}
    hinted = {name for name, _ in all_hints}
    for left, right, _ in migration_rows():
        flags = _FLAG.findall(right)
        for name in re.findall(r"`(?:--)?(\w+)(?:[: ][^`]*)?`", left):
            if flags and name not in flags and (name in hinted or name not in known):
                hints = {(name, flag.removeprefix("--")) for flag in flags} & all_hints
                assert hints, name
                with_hint |= hints
    assert with_hint == all_hints, "hints without a table row"


# ---------------------------------------------------------------- formats, modules, functions


def data_examples() -> list[tuple[str, str]]:
    blocks = _FENCE.findall((ROOT / "docs/data.md").read_text(encoding="utf-8"))
    return [
        (language.split()[1], line)
        for language, block in blocks
        if language.startswith("jsonl ")
        for line in block.splitlines()
    ]


def test_every_kind_of_row_has_examples() -> None:
    assert {kind for kind, _ in data_examples()} == {"conversation", "text", "preference", "prompt"}


@pytest.mark.parametrize(("kind", "line"), data_examples())
def test_every_example_row_has_the_kind_of_its_section(kind: str, line: str) -> None:
    (row,) = parse_row(json.loads(line), "docs/data.md")
    assert row.kind == kind
    if kind == "preference":
        assert (row.chosen, row.rejected) in {("Hello.", "What?"), ("Fine.", "Why?"), ("4", "5")}


def modules() -> set[str]:
    names = (path.relative_to(ROOT / "raft").with_suffix("") for path in (ROOT / "raft").rglob("*.py"))
    return {".".join(name.parts) for name in names if name.name not in ("__init__", "__main__")}


def test_the_table_of_layers_lists_all_subpackages() -> None:
    rows = tables((ROOT / "docs/architecture.md").read_text(encoding="utf-8"), "## Layers")
    assert tuple(row[0].strip("`/") for row in rows) == ORDER


def test_every_function_that_papers_md_names_exists() -> None:
    text = (ROOT / "docs/papers.md").read_text(encoding="utf-8")
    subpackages = {name.partition(".")[0] for name in modules() if "." in name}
    names = [name for name in re.findall(r"`([a-z_]+(?:\.\w+)+)`", text) if name.partition(".")[0] in subpackages]
    assert len(names) > 15
    for name in names:
        module = next(
            module for module in sorted(modules(), key=len, reverse=True) if f"{name}.".startswith(f"{module}.")
        )
        tree = ast.parse((ROOT / "raft" / f"{module.replace('.', '/')}.py").read_text(encoding="utf-8"))
        defined = {node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.ClassDef)}
        assert set(name.removeprefix(module).split(".")[1:]) <= defined, name


def test_the_contract_of_reward_models_is_described_field_by_field() -> None:
    text = (ROOT / "docs/reward_models.md").read_text(encoding="utf-8")
    cells = " ".join(row[0] for row in tables(text, "## reward_model.json"))
    assert set(re.findall(r"`(\w+)`", cells)) == {field.name for field in fields(RewardContract)}
