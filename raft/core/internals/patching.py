"""Replace the methods of a library's object, or hide a package, for a while."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def patched(instance: Any, attributes: dict[str, Any]) -> Iterator[None]:
    """Override attributes of one object inside the ``with`` block. Its class does not change."""
    originals = {name: value for name, value in vars(instance).items() if name in attributes}
    vars(instance).update(attributes)
    try:
        yield
    finally:
        for name in attributes:
            del vars(instance)[name]
        vars(instance).update(originals)


@contextmanager
def hidden_package(package: str) -> Iterator[None]:
    """Make a package look as if it were not installed, inside the ``with`` block."""
    modules: dict[str, Any] = sys.modules
    originals = {package: modules[package]} if package in modules else {}
    modules[package] = None  # makes an import raise ImportError
    try:
        yield
    finally:
        del modules[package]
        modules.update(originals)
