"""The toolkit's requirements: from setup.py in the repository, else from the metadata of the installed package.

This module needs no other package, because the scripts ask it what a new environment lacks.
"""

import ast
import re
import shlex
import shutil
import sys
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

PROJECT = "raft-toolkit"
ROOT = Path(__file__).parents[2]
TESTED = "tested"  # the extra that pins the tested versions


def install_command(extra: str) -> str:
    """Format the command that installs the libraries of an extra: an optional dependency group in setup.py.

    The command never names the toolkit: on PyPI, that name belongs to an unrelated project.
    """
    libraries = read_requirements()[extra]
    if not libraries:  # the metadata omits libraries that do not support the running Python version
        return f"install the extra {extra} with Python 3.14"
    return f"{installer()} {shlex.join(libraries)}"


def install_libraries(*names: str) -> str:
    """Format the command that installs some libraries with the toolkit's bounds: ``pip install 'torch>=2.13'``."""
    requirements = {text for extra, texts in read_requirements().items() if extra != TESTED for text in texts}
    by_name = {_package_name(text): text for text in sorted(requirements)}
    return f"{installer()} {shlex.join(by_name.get(name, name) for name in names)}"


def installer(*, for_torch: bool = False) -> str:
    """Return the start of a command that installs into this environment. An environment made by uv has no pip.

    Args:
        for_torch: the command also names an index of PyTorch, and must work while the environment is not active.
    """
    python = shlex.quote(sys.executable)
    if _version("pip"):
        return f"{python} -m pip install" if for_torch else "pip install"
    if not shutil.which("uv"):
        return f"{python} -m ensurepip && {python} -m pip install"
    if for_torch:  # by default, uv would take every package that PyTorch's index has only from there
        return f"uv pip install --python {python} --index-strategy unsafe-best-match"
    return "uv pip install"


def unmet_requirements(requirements: list[str]) -> list[str]:
    """Return the requirements that are missing or have the wrong version, as in ``torch>=2.13 (found 2.7)``."""
    if not find_spec("packaging"):  # a new environment: check only the names, and skip requirements with a "; marker"
        return [text for text in requirements if ";" not in text and not _version(_package_name(text))]
    from packaging.requirements import Requirement

    unmet = []
    for text in requirements:
        requirement = Requirement(text)
        if requirement.marker is not None and not requirement.marker.evaluate():
            continue
        if not (version := _version(requirement.name)):
            unmet.append(text)
        elif not requirement.specifier.contains(version, prereleases=True):
            unmet.append(f"{text} (found {version})")
    return unmet


def _package_name(requirement: str) -> str:
    """Return ``torch`` for ``torch>=2.13``."""
    return re.split(r"[^\w-]", requirement)[0]


def _version(package: str) -> str | None:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def read_requirements(root: Path = ROOT) -> dict[str, list[str]]:
    """Return requirements such as ``torch>=2.10`` by extra; the core requirements have the key ``""``."""
    if (root / "setup.py").is_file():  # parse the file's constants without running it
        nodes = [
            node for node in ast.parse((root / "setup.py").read_text("utf-8")).body if isinstance(node, ast.Assign)
        ]
        values = {ast.unparse(node.targets[0]): node.value for node in nodes}
        lines = (root / "constraints.txt").read_text("utf-8").splitlines()
        return {
            "": ast.literal_eval(values["REQUIREMENTS"]),
            **ast.literal_eval(values["EXTRAS"]),
            TESTED: [line for line in lines if line[:1].isalpha()],
        }
    extras = metadata.metadata(PROJECT).get_all("Provides-Extra") or []
    return {extra: declared(PROJECT, extra) for extra in ["", *extras]}


def declared(package: str, extra: str = "") -> list[str]:
    """Return what an installed package requires on this machine, or what one of its extras adds."""
    from packaging.requirements import Requirement

    def applies(requirement: Requirement, extra: str) -> bool:
        return requirement.marker is None or requirement.marker.evaluate({"extra": extra})

    parsed = [Requirement(text) for text in metadata.requires(package) or []]
    # For an extra, skip the requirements that apply without it.
    chosen = [
        requirement
        for requirement in parsed
        if applies(requirement, extra) and not (extra and applies(requirement, ""))
    ]
    for requirement in chosen:
        requirement.marker = requirement.url = None
    return [*map(str, chosen)]
