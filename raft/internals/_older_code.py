"""Runs a model's own code that was written for transformers 4, where that takes only names that do nothing."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def with_older_names(load: Callable[[], T]) -> T:
    """Call a function that imports a model's code. A docstring that transformers no longer has becomes an empty one.

    Raises:
        ImportError: with a remedy, if the code needs anything else that transformers lacks.
    """
    while True:
        try:
            return load()
        except ImportError as error:
            if not (error.name or "").startswith("transformers.") and error.name != "transformers":
                raise
            module = sys.modules.get(error.name or "")
            name = re.match(r"cannot import name '(\w+_DOCSTRING|_\w+_FOR_DOC)'", str(error))
            if not (name and module) or hasattr(module, name[1]):
                raise ImportError(
                    f"its code needs another version of transformers ({str(error).partition(' (')[0]}), so correct "
                    "that import in a local copy of the model, or serve it from another environment"
                ) from error
            setattr(module, name[1], "")
