"""Read the calls of an answer in the data, and count those that no model should learn."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from raft.data._expected_calls import COLUMN, expected_in
from raft.data.chat._called import called_in_text
from raft.data.chat.call_reading import fitted
from raft.data.chat.tool_calls import OPENER, UNREADABLE, Call, Schema, schemas_of, split_calls
from raft.data.chat.tool_syntax import properties_of
from raft.data.dialogues import Message
from raft.data.rows import Row
from raft.data.tally import Tally, listed


def calls_of(message: Message, tools: Sequence[Schema]) -> list[Call]:
    """List the calls of an answer, in any form that the checker reads. One that cannot be read has no name."""
    text, calls = split_calls(message["content"])
    return [*calls, *_in_words(text, tools, has_others=bool(calls))]


def _in_words(text: str, tools: Sequence[Schema], *, has_others: bool) -> list[Call]:
    """Beside proper calls, only markup is a call: the words may quote one."""
    if has_others and not OPENER.search(text):
        return []
    called = called_in_text(text, tools)
    return [Call("", one.arguments) if one.name == UNREADABLE else one for one in called.calls] if called else []


def describe_broken(rows: Collection[Row]) -> str:
    """Write the warning; "" if all calls are sound."""
    counts = Tally()
    for row in rows:
        if tools := schemas_of(row.messages):
            for fault in dict.fromkeys(filter(None, _faults_in(row, tools))):
                counts.add(fault, row.source)
    if not counts:
        return ""
    return f"warning: rows with broken calls: {listed(counts)}. The first is {next(iter(counts.first.values()))}"


def _faults_in(row: Row, tools: Sequence[Schema]) -> Iterator[str]:
    for message in (row.as_chosen() if row.kind == "preference" else row).messages:
        if message["role"] == "assistant":
            proper = split_calls(message["content"])[1]
            for call in calls_of(message, tools):
                is_text = call.name and call not in proper
                yield "a call as text in the answer, and not in tool_calls" if is_text else _fault_of(call, tools)
    for one in expected_in(row.extra.get(COLUMN), [tool["name"] for tool in tools]) or ():
        yield _fault_of(one.example(), tools)


def _fault_of(call: Call, tools: Sequence[Schema]) -> str:
    if not call.name:
        return "a call that cannot be read"
    if isinstance(call.arguments, str):
        return "arguments that are not a JSON object"
    tool = next((tool for tool in tools if tool["name"] == call.name), None)
    if tool is None:
        return "a tool that the row does not offer"
    if (known := properties_of(tools, call.name)) and call.arguments.keys() - known.keys():
        return "an argument that the tool lacks"
    required = tool["parameters"].get("required") if isinstance(tool.get("parameters"), dict) else None
    if isinstance(required, list) and any(str(name) not in call.arguments for name in required):
        return "a required argument that is missing"
    return "a value in quotes whose type is not string" if fitted(call, tools) != call else ""
