"""Load, inspect and call the user's Python code, which a flag names as ``module:function`` or ``file.py:function``.

That text is the function's *target*. The Python API also accepts function objects, for which ``register`` makes up a
target.
"""

import importlib
import importlib.util
import inspect
import linecache
import re
import sys
import textwrap
import traceback
from annotationlib import Format
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from raft.core.concurrency import await_if_coroutine
from raft.core.errors import UserError, did_you_mean
from raft.data.files import in_memory

registered: dict[str, Callable[..., Any]] = {}
"""Registered functions, by the ``module:name`` that stands for them in flags and records."""


def register(function: Callable[..., Any]) -> str:
    """Register a function and return its ``module:name``. If the name is taken, a number is appended."""
    name = re.sub(r"\W", "_", getattr(function, "__name__", type(function).__name__)).strip("_")
    target, number = f"{function.__module__}:{name}", 1
    # setdefault registers the function under the first name that is free, unless it is registered already.
    while registered.setdefault(target, function) is not function:
        number += 1
        target = f"{function.__module__}:{name}_{number}"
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
    module = load_module(module_name or function_name, flag)  # without a colon, module_name is empty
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
        hint = " Name a file of a package as package.module:function." if is_relative else ""
        raise UserError(f"{flag}: could not import {module_name}: {describe_error(error)}.{hint}") from error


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
    """Return the code whose digest tells a resumed run that a function has changed.

    This is the function's file or, for a registered function, only its definition. Return None if the source is
    unavailable, or for a lambda, whose lines hold other code too.
    """
    module_name, _, name = target.rpartition(":")
    try:
        if target in registered:
            if name.startswith("lambda"):
                return None
            return textwrap.dedent(inspect.getsource(registered[target])).encode()
        file = module_name if module_name.endswith(".py") else getattr(sys.modules.get(module_name), "__file__", None)
        return Path(file or "").read_bytes()
    except OSError, TypeError:  # a compiled module, a callable object
        return None


def source_text(function: Callable[..., Any]) -> str:
    """Return a function's signature, constants and file as one text, in which to search for the names that it uses."""
    unwrapped = inspect.unwrap(getattr(function, "func", function))  # skip functools.partial and decorators
    # The code of a function, or else of a callable object's __call__; None for a built-in function.
    code = getattr(unwrapped, "__code__", None) or getattr(type(unwrapped).__call__, "__code__", None)
    text = f"{signature_of(function)} {code and code.co_consts}"
    if code:  # read the file with linecache, since inspect.findsource would scan every imported module
        linecache.checkcache(code.co_filename)
        text += "".join(linecache.getlines(code.co_filename, getattr(unwrapped, "__globals__", None)))
    return text


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of a user's function, whose annotations may name types that it has not imported."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def takes_kwargs(parameters: Mapping[str, inspect.Parameter]) -> bool:
    """Whether a function with these parameters has ``**kwargs``."""
    return any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())


def call_user_code(flag: str, function: Callable[..., Any], /, *arguments: Any, **columns: Any) -> Any:
    """Call a function, async or not, with the ``columns`` that it accepts. Its exceptions become a UserError."""
    parameters = signature_of(function).parameters if columns else {}
    if not takes_kwargs(parameters):
        columns = {name: value for name, value in columns.items() if name in parameters}
    try:
        return await_if_coroutine(function(*arguments, **columns))
    except Exception as error:
        name = getattr(function, "__qualname__", function)
        _, *inner_frames = traceback.extract_tb(error.__traceback__)  # the first frame is this function's own
        location = f" in {Path(inner_frames[0].filename).name}, line {inner_frames[0].lineno}" if inner_frames else ""
        # Arrays in the user's data reach the function as lists, which may be the cause.
        remedy = f" {in_memory.ARRAYS_REMEDY}." if in_memory.misses_arrays(error) else ""
        raise UserError(f"{flag}: {name} raised {describe_error(error)}{location}.{remedy}") from error


def describe_error(error: BaseException) -> str:
    """Format an exception as its type and the start of its message, such as ``KeyError ('answer')``."""
    return type(error).__name__ + (f" ({short_message(error)})" if str(error) else "")


def short_message(error: BaseException) -> str:
    """Return the start of an exception's message, on one line."""
    return " ".join(str(error).split())[:200]
