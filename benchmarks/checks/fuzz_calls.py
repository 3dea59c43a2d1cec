"""Fuzz targets for the responses of a model: calls in loops, and calls for schemas that refer to themselves."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from hypothesis import strategies as st

import raft
from benchmarks.checks.fuzz_data import naming, quietly
from benchmarks.checks.fuzz_target import Target
from raft.data.chat.call_reading import CallSyntax, learn_syntax, read_calls
from raft.data.chat.sampled_responses import called_in_text, is_malformed
from raft.data.chat.thoughts import read
from raft.data.chat.tool_calls import Call, split_calls, with_calls
from raft.data.chat.tool_formats import read_tagged_calls

SIZE, SECONDS = 100_000, 1.0  # of a loop, and the CPU time that a reader may take for it
KINDS = {"x": {"type": "string"}, "y": {"type": "array"}}
TOOLS = [{"name": "f", "parameters": {"type": "object", "properties": KINDS}}]
STARTS = (
    "", "<think>", '<tool_call>{"name": "', '<tool_call>{"name": "f", "arguments": {"x": "',
    '{"name": "f", "arguments": ',
    '[f(x="a")', "[f(y=[", "<|python_tag|>[f(x='", "<function=f><parameter=x>", "<function=f><parameter=y>",
    "<function=f>", '<invoke name="f"><parameter name="', "<tool_call>f<arg_key>", "<|tool_call>call:f{x:",
    "[TOOL_CALLS]", "to=", "<f>", "<think></",
)  # fmt: skip
UNITS = (
    " ", "\n", "a", "1", "a:", "a,", "1,", '\\"', '"', "'", "[", "{", "(", "<", ")]", "}", "`", "call", "<a>",
    "<a>1</a>", '{"a":', '{"a": [1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1], "b": ', '{"name": "f", "arguments": {',
    "<tool_call>{",
    '<tool_call>{"name": "f", "arguments": {"x": "a"}}\n', '<tool_call>{"name": "f", "arguments": {}}</tool_call>',
    "<![CDATA[ a ", "<parameter=x>", "<parameter=x>a</parameter>", '<invoke name="f">', "<f>", "<escape>", '<|"|>',
    "<start_function_call>call:f{", "<|python_start|>[f(", "f(x='a'), ", "x='a', ", "to=functions.f{", "<think>",
    "</think>", "<|end|>", "Here are my reasoning steps:", "<response>",
)  # fmt: skip
ENDS = (".", "", "}", ")]", '"}}</tool_call>', "</parameter></function>", "<tool_call>{", "}<tool_call|>")
LOOPS = st.tuples(
    st.sampled_from(STARTS), st.lists(st.sampled_from(UNITS), min_size=1, max_size=2), st.sampled_from(ENDS)
)


@contextmanager
def _in_time(what: str) -> Iterator[None]:
    start = time.process_time()
    yield
    assert time.process_time() - start < SECONDS, f"{what} took more than {SECONDS:g} s"


@cache
def _syntaxes() -> list[CallSyntax | None]:
    """Learn a syntax with JSON and one with tags, as from chat templates."""

    def tagged(call: Any) -> str:
        arguments = "".join(f"<parameter={key}>{value}</parameter>" for key, value in call.arguments.items())
        return f"<function={call.name}>{arguments}</function>"

    writers = (lambda call: json.dumps(vars(call)), tagged)
    return [learn_syntax(lambda calls, write=write: "\n".join(map(write, calls))) for write in writers]  # type: ignore[misc]


def read_loop(plan: Any, directory: Path | None = None) -> None:
    """Give each reader of calls and thoughts a response that repeats itself."""
    start, units, end = plan
    unit = "".join(units)
    text = start + unit * (SIZE // len(unit)) + end
    with _in_time("reading thoughts"):
        read(text)
    with _in_time("reading the toolkit's own tags"):
        is_malformed(*split_calls(text))
        read_tagged_calls(text, TOOLS)
    with _in_time("reading calls"):
        called_in_text(text, TOOLS)
    for syntax in _syntaxes():
        assert syntax is not None
        with _in_time("reading a template's calls"):
            read_calls(text, TOOLS, syntax)


def check_recursive(plan: Any, directory: Path) -> None:
    """Score a call with a filter of nested operators, whose schema is as Pydantic writes it."""
    union, path, leaf, form_only = plan
    choices = {union: [{"$ref": f"#/$defs/{name}"} for name in ("and", "or", "not", "is")]}

    def operator(name: str, of: Any) -> dict[str, Any]:
        return {"type": "object", "properties": {"of": of, "op": {"const": name}}, "required": ["of", "op"]}

    definitions = {name: operator(name, {"type": "array", "items": choices}) for name in ("and", "or", "not")}
    definitions["is"] = operator("is", {"type": "string"})
    tool = {"name": "f", "parameters": {"type": "object", "properties": {"x": choices}, "$defs": definitions}}

    def nested(value: Any) -> Call:
        value = {"of": value, "op": "is"}
        for name in path:
            value = {"of": [value], "op": name}
        return Call("f", {"x": value})

    row = {"query": "Q", "tools": [tool], "response": with_calls("", [nested(leaf)])}
    row |= {} if form_only else {"answers": [vars(nested("a"))]}
    with quietly():
        (scored,) = raft.score([row], reward=f"rule:calls,form_only={str(form_only).lower()}")
    is_right = isinstance(leaf, str) if form_only else leaf == "a"
    assert scored["verdict"] == ("correct" if is_right else "wrong"), scored.get("failures")


def call_targets() -> list[Target]:
    """Responses with calls."""
    paths = st.integers(0, 30).flatmap(
        lambda n: st.lists(st.sampled_from(("and", "or", "not")), min_size=n, max_size=n)
    )
    filters = st.tuples(st.sampled_from(("anyOf", "oneOf")), paths, st.sampled_from(("a", "b", 5, None)), st.booleans())
    return [
        Target("looping response", LOOPS, read_loop, naming("(?!)"), 6),
        Target("recursive schema", filters, check_recursive, naming("(?!)"), 2),
    ]
