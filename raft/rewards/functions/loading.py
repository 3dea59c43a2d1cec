"""Resolve ``module:function`` or ``file.py:function`` to a function, imported or registered by the Python API."""

import importlib
import importlib.util
import inspect
import re
import sys
import textwrap
import traceback
from collections.abc import Callable
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any

from raft.core.concurrency import completed
from raft.core.errors import UserError, did_you_mean
from raft.data.files import in_memory
from raft.rewards.source import signature_of

registered: dict[str, Callable[..., Any]] = {}
"""Registered functions, by the ``module:name`` that stands for them in flags and records."""


def register(function: Callable[..., Any]) -> str:
    """Register a function and return its ``module:name``. If the name is taken, a number is appended."""
    name = re.sub(r"\W", "_", getattr(function, "__name__", type(function).__name__)).strip("_")
    for number in count(1):
        target = f"{function.__module__}:{name}" + (f"_{number}" if number > 1 else "")
        if registered.setdefault(target, function) is function:
            break
    return target


@cache
def load_function(target: str, flag: str) -> Callable[..., Any]:
    """Return a registered function, or import one, once. Modules in the current directory take precedence.

    Raises:
        UserError: if there is no such function.
    """
    if target in registered:
        return registered[target]
    module_name, _, function_name = target.rpartition(":")
    module = load_module(module_name or function_name, flag)
    function = getattr(module, function_name, None)
    if not callable(function):
        function_names = [name for name, value in vars(module).items() if inspect.isfunction(value)]
        if module_name == "__main__" and function is None:
            raise UserError(
                f"{flag}: {function_name} was defined in a notebook or script, which this command cannot import. "
                f"Save the function in a file, and pass it as FILE.py:{function_name}."
            )
        problem = "does not exist" if function is None else "is not a function"
        raise UserError(
            f"{flag}: {function_name} {problem} in {module_name}.{did_you_mean(function_name, function_names)}"
        )
    return function


def load_module(module_name: str, flag: str) -> Any:
    """Import a module or a Python file; raise UserError, starting with ``flag``, if that fails."""
    if module_name.endswith(".py") and not Path(module_name).is_file():
        raise UserError(f"{flag}: file not found: {module_name}.")
    try:
        return _import(module_name)
    except (Exception, SystemExit) as error:
        is_relative = isinstance(error, ImportError) and "relative import" in str(error)
        hint = " Name a file of a package as package.module:function." * is_relative
        raise UserError(f"{flag}: could not import {module_name}: {describe(error)}.{hint}") from error


def _import(module_name: str) -> Any:
    if module_name.endswith(".py"):
        path = Path(module_name)
        spec = importlib.util.spec_from_file_location(path.stem, path)
        if spec is None or spec.loader is None:
            raise ImportError(f"{path} cannot be loaded as a module")
        module = importlib.util.module_from_spec(spec)
        sys.modules.setdefault(path.stem, module)  # dataclasses and pickle look up their module by name
        spec.loader.exec_module(module)
        return module
    cwd = str(Path.cwd())
    if cwd not in sys.path:  # an installed command has its own directory there, not the working directory
        sys.path.insert(0, cwd)
    return importlib.import_module(module_name)


def source_code(target: str) -> bytes | None:
    """Return the source of a function from :func:`load_function`: its file or, if registered, its own lines.

    Return None if the source is unavailable, or for a lambda, whose lines hold other code too.
    """
    module_name, _, name = target.rpartition(":")
    try:
        if target in registered:
            source = name.startswith("lambda") or inspect.getsource(registered[target])
            return None if source is True else textwrap.dedent(source).encode()
        file = module_name if module_name.endswith(".py") else getattr(sys.modules.get(module_name), "__file__", None)
        return Path(file or "").read_bytes()
    except OSError, TypeError:  # a compiled module, a callable object
        return None


def call_own_code(flag: str, function: Callable[..., Any], /, *arguments: Any, **columns: Any) -> Any:
    """Call the user's code with the columns that it takes; its errors become a UserError."""
    parameters = signature_of(function).parameters if columns else {}
    if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        columns = {name: value for name, value in columns.items() if name in parameters}
    try:
        return completed(function(*arguments, **columns))
    except Exception as error:
        name, user_frames = getattr(function, "__qualname__", function), traceback.extract_tb(error.__traceback__)[1:2]
        location = "".join(f" in {Path(frame.filename).name}, line {frame.lineno}" for frame in user_frames)
        remedy = f" {in_memory.ARRAYS_REMEDY}." if in_memory.misses_arrays(error) else ""
        raise UserError(f"{flag}: {name} raised {describe(error)}{location}.{remedy}") from error


def describe(error: BaseException) -> str:
    """The type of an exception and the start of its message."""
    return type(error).__name__ + (f" ({one_line(error)})" if str(error) else "")


def one_line(error: BaseException) -> str:
    """The start of an exception's message, on one line."""
    return " ".join(str(error).split())[:200]
