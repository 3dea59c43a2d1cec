"""The names that the manual lists exist, and the imports of private ones do not grow."""

import ast
import pkgutil
import runpy
from collections import Counter, defaultdict
from pathlib import Path

import raft

ROOT = Path(__file__).parents[2]
FOR_USERS = runpy.run_path(str(ROOT / "scripts/build_docs.py"))["names_for_users"]()
MODULES = {
    ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): file
    for file in (ROOT / "raft").rglob("*.py")
}
PRIVATE_IMPORTS = "tests/project/private_imports.txt"


def private_imports(tree):
    """Yield the ``_names`` of other modules, imported or used as ``module._name``. Private modules are for all."""
    nodes, imported = [*ast.walk(tree)], []
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imported += [(alias.asname or alias.name, prefix + alias.name) for alias in node.names]
    names, meanings = [name for _, name in imported], dict(imported)
    for node in nodes:
        if isinstance(node, ast.Attribute) and node.attr.startswith("_"):
            first, dot, rest = ast.unparse(node).partition(".")
            names.append(meanings.get(first, first) + dot + rest)
    for name in names:
        module, _, last = name.rpartition(".")
        if module in MODULES and name not in MODULES and last.startswith("_") and not last.endswith("__"):
            yield name


def test_a_private_name_is_found_however_it_is_reached():
    code = """
import raft.core.hub, raft.core.hub as short
from raft.core import _once, hub, hub as other
from raft.core.hub import _a
hub._b, other._c, short._d, raft.core.hub._e.field, hub.__name__, _once.trial, self._f
"""
    assert {*private_imports(ast.parse(code))} == {f"raft.core.hub._{letter}" for letter in "abcde"}


def test_the_list_for_users_has_all_exports_and_only_existing_names():
    assert {f"raft.{name}" for name in raft.__all__} <= set(FOR_USERS)
    for name in FOR_USERS:
        pkgutil.resolve_name(name)


def test_no_new_import_of_a_private_name():
    importers = defaultdict(list)
    for module, file in MODULES.items():
        tree = ast.parse(file.read_bytes())
        for name in set(private_imports(tree)):
            importers[name].append(module)
    lines = (line.split() for line in (ROOT / PRIVATE_IMPORTS).read_text().splitlines() if not line.startswith("#"))
    allowed = Counter(f"{module}.{name}" for module, *names in lines for name in names)
    imported = Counter({name: len(modules) for name, modules in importers.items()})
    faults = [
        f"{name} is private to its module, but has a new import in {' or '.join(importers[name])}. To share it, "
        "remove its underscore."
        for name in imported - allowed
    ]
    faults += [f"{name} has lost an import. Remove it once from {PRIVATE_IMPORTS}." for name in allowed - imported]
    assert not faults, "\n".join(faults)
