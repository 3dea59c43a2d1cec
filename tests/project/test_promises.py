"""The public Python names of every release remain, with their arguments.

``scripts/write_signatures.py`` writes the lists. ``raft/core/moves.py`` is the place to restore a name or an argument.
"""

from __future__ import annotations

import importlib
import inspect
from fnmatch import fnmatchcase
from functools import cache
from inspect import Parameter, Signature
from operator import attrgetter

import pytest
from raft.onpolicy.checkpoints import Checkpoints

from raft.api import released_helpers
from raft.core.moves import ARGUMENTS
from tests.processes import ROOT

RELEASES = ROOT / "tests/releases"
COMMITS = (
    "e3029c6", "d79b153", "4e0ae99", "839e3d97", "13bec043", "896c640c", "1642f5d5", "44c89816", "7c48bc65", "d378c353"
)  # fmt: skip
FORWARDED = {
    "OnPolicyRun.export": Checkpoints.export,
    "OnPolicyRun.save": Checkpoints.save,
    "OnPolicyRun.saved_when_stopped": Checkpoints.guarding,
}
"""Methods that are now properties, and the method that each returns."""
NAMED = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


def lines_of(file):
    return [line for line in (RELEASES / file).read_text().splitlines() if line and not line.startswith("#")]


def parsed(arguments):
    """Read a signature such as ``a,b=,*,c=``."""
    return inspect.signature(eval(f"lambda {arguments.replace('=', '=None')}: None"))


def changes(old: Signature, new: Signature, *, by_keyword=False):
    """Yield the reasons why a call that fits ``old`` may not fit ``new``, or may mean something else."""
    kinds = {parameter.kind for parameter in new.parameters.values()}
    for position, (name, before) in enumerate(old.parameters.items()):
        now = new.parameters.get(name)
        if before.kind in VARIADIC:
            if before.kind not in kinds:
                yield f"{name} is gone"
        elif now is None:
            if not (before.kind == Parameter.KEYWORD_ONLY and Parameter.VAR_KEYWORD in kinds):
                yield f"{name} is gone"
        else:
            has_moved = now.kind == Parameter.KEYWORD_ONLY or list(new.parameters).index(name) != position
            if before.kind != Parameter.KEYWORD_ONLY and has_moved and not by_keyword:
                yield f"{name} has moved"
            if before.kind in NAMED and now.kind not in NAMED:
                yield f"{name} is not a keyword"
            if before.default is not Parameter.empty and now.default is Parameter.empty:
                yield f"{name} has no default"
    for name, now in new.parameters.items():
        if name not in old.parameters and now.default is Parameter.empty and now.kind not in VARIADIC:
            yield f"{name} is new and has no default"


def signatures_of(value):
    """Return the signature of a function or a class, and that of its adapter if it has one."""
    if inspect.ismodule(value):  # raft.cli.main
        value = value.__call__
    signatures = [inspect.signature(value)]
    function = value.__init__ if inspect.isclass(value) else value
    place = f"{getattr(function, '__module__', '')}:{getattr(function, '__qualname__', '')}".removeprefix("raft.")
    if place in ARGUMENTS:
        adapter = getattr(released_helpers, ARGUMENTS[place][0])
        parameters = list(inspect.signature(adapter).parameters.values())
        signatures.append(Signature(parameters[1:] if inspect.isclass(value) else parameters))
    return signatures


def is_field(module, name):
    """Tell whether ``Class.name`` is declared as an attribute of instances, which serves as well as a property."""
    class_name, _, member = name.partition(".")
    bases = getattr(getattr(module, class_name, None), "__mro__", ())
    return any(member in inspect.get_annotations(base) for base in bases)


@cache  # most entries are in the lists of several releases
def fault_of(module, entry, *, by_keyword=False):
    """Describe how today's module breaks one entry of a list; "" if it does not."""
    name, bracket, arguments = entry.removesuffix(")").partition("(")
    try:
        value = FORWARDED.get(name) or attrgetter(name)(module)
    except AttributeError:
        return "" if not bracket and is_field(module, name) else "is gone"
    if not bracket:
        return ""
    if not callable(value):
        return "is not callable"
    reasons = [list(changes(parsed(arguments), now, by_keyword=by_keyword)) for now in signatures_of(value)]
    return ", ".join(min(reasons, key=len))


@cache
def faults_of(commit):
    """Map each broken name of a release to its fault, and to the fault that remains in calls with keywords."""
    faults = {}
    for line in lines_of(f"{commit}/signatures.txt"):
        if not line.startswith(" "):
            module_name, module = line, None
            try:
                module = importlib.import_module(line)
            except ModuleNotFoundError:
                faults[line] = ("is gone", "is gone")
            continue
        entry = line.strip()
        name = entry.partition("(")[0]
        class_name = name.rpartition(".")[0]
        if module is None or (class_name and not hasattr(module, class_name)):
            continue  # the module or the class has the fault
        if fault := fault_of(module, entry):
            faults[f"{module_name}:{name}"] = (fault, fault_of(module, entry, by_keyword=True))
    return faults


def exceptions():
    """Yield the last release of each exception, its pattern, and whether calls with keywords must still work."""
    for line in lines_of("exceptions.txt"):
        commit, pattern, *by_keyword = line.split()
        yield commit, pattern, bool(by_keyword)


@pytest.mark.parametrize("commit", COMMITS)
def test_names_and_arguments_remain(commit):
    faults = {name: fault for name, (fault, _) in faults_of(commit).items()}
    if commit == COMMITS[0]:
        for name in lines_of(f"{commit}/lost.txt"):
            assert faults.pop(name, None), f"{name} works again: remove it from lost.txt"
    for last_commit, pattern, by_keyword in exceptions():
        if COMMITS.index(commit) <= COMMITS.index(last_commit):
            for name in [name for name in faults if fnmatchcase(name, pattern)]:
                faults[name] = faults_of(commit)[name][1] if by_keyword else ""
    if faults.get(field := "raft.core.origins:RecordingField") == "doc is new and has no default":
        del faults[field]  # it inherits its arguments from dataclasses.Field, to which Python 3.14 has added one
    broken = [f"{name}: {fault}" for name, fault in faults.items() if fault]
    assert not broken, "\n".join(["Restore these, or list them in raft/core/moves.py:", *broken])


def test_every_exception_is_needed():
    for commit, pattern, _ in exceptions():
        assert any(fnmatchcase(name, pattern) for name in faults_of(commit)), pattern


def test_every_stored_release_is_compared():
    assert {folder.name for folder in RELEASES.iterdir() if folder.is_dir()} == set(COMMITS)


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        ("a,b=,d=,*,c=,e=", []),
        ("a,b=,c=", []),
        ("a,b=", ["c is gone"]),
        ("a,x=,*,c=", ["b is gone"]),
        ("a,x=,b=,*,c=", ["b has moved"]),
        ("a,*,b=,c=", ["b has moved"]),
        ("a,/,b=,*,c=", ["a is not a keyword"]),
        ("a,b,*,c=", ["b has no default"]),
        ("a,b=,*,c=,d", ["d is new and has no default"]),
    ],
)
def test_the_comparison_finds_each_kind_of_break(now, expected):
    assert list(changes(parsed("a,b=,*,c="), parsed(now))) == expected
