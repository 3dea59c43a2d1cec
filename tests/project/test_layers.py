"""A subpackage imports only from those below it, and there are no circular imports."""

import ast
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from raft.cli.main import COMMANDS

# Subpackages from top to bottom: a module imports only from its own and from those below it.
ORDER = (
    "cli", "commands", "stages", "evaluation", "examples", "algorithms", "rollout", "rewards", "engine", "models",
    "data", "runs", "core", "functional",
)  # fmt: skip

TRAINERS = ("sft", "reward", "dpo", "align", "ppo")
TAKE_FACTS = ("decided", "with_defaults", "with_learning_rate", "Facts")

REPOSITORY = Path(__file__).parents[2]
ROOT = REPOSITORY / "raft"


def modules_of(root: Path) -> dict[str, Path]:
    """Module names below a directory -> their files."""
    names = {file: file.relative_to(root.parent).with_suffix("").parts for file in sorted(root.rglob("*.py"))}
    return {".".join(parts).removesuffix(".__init__"): file for file, parts in names.items()}


MODULES = modules_of(ROOT)


@cache
def references_in(file: Path) -> list[ast.AST]:
    """The imports and attributes in a file."""
    nodes = ast.walk(ast.parse(file.read_text(encoding="utf-8")))
    return [node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom | ast.Attribute)]


def dotted(node: ast.AST) -> str:
    """The name in an expression such as ``raft.core.hub``. Anything else before a dot is left empty."""
    if isinstance(node, ast.Attribute):
        return f"{dotted(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


def imports_of(file: Path, modules: dict[str, Path]) -> set[str]:
    """Modules that a file imports: at its top, within functions, for type checking, or as attributes of a package."""
    found: set[str] = set()
    for node in references_in(file):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            names = {f"{node.module}.{alias.name}" for alias in node.names}
            found |= names & modules.keys() or {node.module}
        elif isinstance(node, ast.Attribute):
            found.add(dotted(node))
    return found & modules.keys()


def subpackage_of(name: str) -> str:
    """``raft.data.loading`` -> ``data``; ``raft`` -> an empty text."""
    return name.split(".")[1] if "." in name else ""


@pytest.mark.parametrize("own", ORDER)
def test_imports_point_down(own: str) -> None:
    for name in (name for name in MODULES if subpackage_of(name) == own):
        for other in imports_of(MODULES[name], MODULES) - {"raft"}:
            assert ORDER.index(subpackage_of(other)) >= ORDER.index(own), f"{name} imports {other}, which is above it"


def test_the_loop_knows_no_algorithm() -> None:
    for name in (name for name in MODULES if name.startswith("raft.algorithms.loop")):
        others = {other for other in imports_of(MODULES[name], MODULES) if subpackage_of(other) == "algorithms"}
        assert all(other.startswith("raft.algorithms.loop") for other in others), name


def test_no_path_starts_with_an_underscore() -> None:
    assert [name for name in MODULES if "._" in name] == ["raft.__main__"]


def test_reading_a_run_or_a_disk_does_not_import_the_hub() -> None:
    """The hub's client goes offline only at its import, and `raft doctor` must work with a broken transformers."""
    code = "import sys, raft.evaluation.verdict.finished_run, raft.evaluation.page.page, raft.stages.planning.machine\n"
    code += "assert not {'huggingface_hub', 'transformers'} & sys.modules.keys()"
    subprocess.run([sys.executable, "-c", code], cwd=REPOSITORY, check=True)


def test_the_entry_point_imports_no_numerical_library() -> None:
    code = "import sys, raft.cli.main; assert not {'numpy', 'torch'} & sys.modules.keys()"
    subprocess.run([sys.executable, "-c", code], cwd=REPOSITORY, check=True)


def test_the_root_of_the_package_contains_only_its_api() -> None:
    assert {file.name for file in ROOT.glob("*.py")} == {"__init__.py", "__main__.py"}
    assert {folder.name for folder in ROOT.iterdir() if (folder / "__init__.py").exists()} == set(ORDER)
    assert {*map(subpackage_of, MODULES)} == {"", "__main__", *ORDER}, "a folder without __init__.py"


@pytest.mark.parametrize("root", [ROOT, REPOSITORY / "benchmarks"], ids=lambda root: root.name)
def test_no_circular_imports(root: Path) -> None:
    modules = modules_of(root)
    # Everything can import the version from `raft`, which imports the Python API at its first use.
    graph = {name: imports_of(file, modules) - {name, "raft"} for name, file in modules.items()}
    while leaves := [name for name, others in graph.items() if not others & graph.keys()]:
        for name in leaves:
            del graph[name]
    assert not graph, f"in an import cycle, or dependent on one: {sorted(graph)}"


def test_commands_never_import_each_other() -> None:
    commands = {command.module for command in COMMANDS.values()}
    for path in [*(ROOT / "stages").rglob("*.py"), *(ROOT / "commands").rglob("*.py")]:
        assert not commands & imports_of(path, MODULES), path.name


def test_engine_and_models_are_algorithm_independent() -> None:
    """They cannot import the loop's config, but a caller could pass it to them."""
    of_the_loop = {"raft", "algorithm", "raft_batch_size", "num_raft_iteration", "collection_strategy"}
    for name, file in MODULES.items():
        if name.startswith(("raft.engine", "raft.models", "raft.functional", "raft.data.tokens")):
            attributes = {node.attr for node in references_in(file) if isinstance(node, ast.Attribute)}
            assert not attributes & of_the_loop, name


def test_nothing_imports_the_examples() -> None:
    assert not [name for name, file in MODULES.items() if "examples" in map(subpackage_of, imports_of(file, MODULES))]


def test_only_the_upgrade_interprets_a_format():
    """The others write today's number into a new run and a new contract."""
    knowing = {name for name, file in MODULES.items() if "FORMAT" in {*imported_names(file)}}
    assert knowing == {"raft.runs.provenance", "raft.rewards.models.contract"}


def imported_names(file):
    for node in references_in(file):
        if isinstance(node, ast.ImportFrom):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.Attribute):
            yield node.attr


CHANGE_SETTINGS = {
    "the table of defaults": "core.default_rules",
    "reading flags, files and stored runs": "cli.arguments runs.resume_policy commands.export",
    "what a stored run or model fixes": "algorithms.loop.progress algorithms.loop.unseen_prompts",
    "speed and memory": "stages.start stages.fitting stages.onpolicy algorithms.loop.sampler_setup",
    "the path of the model": "cli.commands cli.model_copies commands.plan",
    "PPO's two rates, and the limit of raft evaluate": "algorithms.ppo_config algorithms.loop.response_limit",
}


def test_only_the_table_decides_a_default():
    changing = {name for name, file in MODULES.items() if {"with_derived", "with_given"} & {*imported_names(file)}}
    allowed = {f"raft.{name}" for names in CHANGE_SETTINGS.values() for name in names.split()}
    assert changing == allowed, "add a row to raft/algorithms/loop/defaults.py, and call decided"


def test_some_stage_measures_each_fact_of_the_table():
    rows = (row for command in COMMANDS.values() if command.name in TRAINERS for row in command.load(())[0].defaults)
    nodes = (node for file in MODULES.values() for node in ast.walk(ast.parse(file.read_bytes())))
    calls = (node for node in nodes if isinstance(node, ast.Call) and dotted(node.func) in TAKE_FACTS)
    assert {fact for row in rows for fact in row.facts} <= {word.arg for call in calls for word in call.keywords}
