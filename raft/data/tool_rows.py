"""Prepare rows with tools: convert public data set formats, find the expected calls, and repair or flag bad calls.

The first two sections run before and after a row is parsed. The rest read Hermes and OLMo rows, and check calls.
"""

import ast
import io
import json
import keyword
import re
import tokenize
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

from raft.data.cells import CANDIDATES, DIALOGUES, role_of
from raft.data.chat.call_reading import calls_in_text, read_calls, repaired
from raft.data.chat.json_schema import InvalidSchemaError, resolved
from raft.data.chat.sampled_responses import Called
from raft.data.chat.tool_calls import (
    CALL_OPENER,
    UNREADABLE,
    Call,
    Schema,
    as_arguments,
    decoded_schema,
    objects_in,
    schemas_of,
    split_calls,
    uses_tools,
    with_calls,
    with_tools,
)
from raft.data.expected_calls import (
    CALLS_COLUMN,
    WRONG_VALUE,
    Expected,
    as_cell,
    as_json_schema,
    expected_in,
    misfit_of,
    of_calls,
    without_added_nulls,
)
from raft.data.messages import (
    FLAG_COLUMNS,
    ROLES,
    UNREADABLE_CALL,
    Message,
    assistant,
    check_encodable,
    is_blank,
    quote,
    raise_field_error,
)
from raft.data.nested_values import parse_nested
from raft.data.response_checks import is_sampled
from raft.data.rows import REPLY_COLUMNS, Row, plain_name

Columns = dict[str, Any]
REFERENCES = (CALLS_COLUMN, "answers", "ground_truth", "tool_calls", "answer")
"""The columns that can have the expected calls, the likeliest first."""
DECLINE = "None of my tools can do that."
DECLINED = f'row that expects no call, and has no response: trained on "{DECLINE}"'
AS_JSON = "calls read as plain JSON, and not in the template's form, because --reference_columns marks their column"
_LIKE_CALLS = re.compile(r"""\s*[\[{][\s\[{]*["'](name|function|arguments|tool_calls)["']\s*:""")

# ---------------------------------------------------------------- before a row is parsed


def in_one_layout(row: Columns, source: str) -> Columns:
    """Give a row of BFCL, Hermes or OLMo its messages and the column ``tools``. Other rows stay as they are."""
    if "function" in row and "question" in row and is_blank(row.get("tools")):
        row = _from_bfcl(row, source)
    for name in (*DIALOGUES, "prompt"):
        turns = row.get(name)
        text = str(turns[:1] if isinstance(turns, list) and "tools" not in row else turns)
        if "<tool" in text:
            row = _from_hermes(row, name)
        if "functions" in text:
            row = _from_olmo(row, name, source)
    check_encodable({name: row[name] for name in ("tools", "functions") if name in row}, source)
    return row


def _from_olmo(row: Columns, name: str, source: str) -> Columns:
    """Convert an OLMo row: ``functions`` in the first message, calls as Python, results from ``environment``."""
    turns = _turns_in(row[name])
    tools = tools_of({"tools": turns[0].get("functions")}) if turns else []
    if not tools:
        return row
    converted = []
    for number, turn in enumerate(turns):
        message = {key: value for key, value in turn.items() if key not in ("functions", "function_calls")}
        if not is_blank(raw_calls := turn.get("function_calls")):
            message["tool_calls"] = calls_in_lines(raw_calls, tools) if isinstance(raw_calls, str) else raw_calls
            if message["tool_calls"] is None:
                expected = "a call on each line, such as tide(port='Ayr')"
                raise_field_error(source, f"{name}[{number}].function_calls", quote(str(raw_calls)), expected)
        converted.append(message | {"role": "tool"} if message.get("role") == "environment" else message)
    return row | {name: converted, "tools": tools_of(row) or tools}


def _turns_in(cell: Any) -> list[Columns]:
    turns = parse_nested(cell)
    return turns if isinstance(turns, list) and all(isinstance(turn, dict) for turn in turns) else []


def _from_bfcl(row: Columns, source: str) -> Columns:
    turns, tools = parse_nested(row["question"]), parse_nested(row["function"])
    if not (isinstance(turns, list) and turns and isinstance(tools, list | dict)):
        return row
    if isinstance(turns[0], list) and len(turns) > 1:
        expected = "one. BFCL's tasks of several turns need tools that run: see docs/tools.md"
        raise_field_error(source, "question", f"{len(turns)} turns", expected)
    others = {name: value for name, value in row.items() if name not in ("question", "function")}
    if "irrelevance" in str(row.get("id")) and is_blank(row.get("ground_truth")):  # these have no file of answers
        others["ground_truth"] = []
    return others | {"prompt": turns[0] if isinstance(turns[0], list) else turns, "tools": tools}


def _from_hermes(row: Columns, name: str) -> Columns:
    if not (turns := _turns_in(row[name])):
        return row
    roles = [ROLES.get(str(turn.get("role") or turn.get("from")).strip().lower(), "tool") for turn in turns]
    keys = ["value" if isinstance(turn.get("value"), str) else "content" for turn in turns]
    system = turns[0].get(keys[0]) if roles[0] == "system" else None
    system_tools = tools_in_system(system, has_calls="<tool_call>" in str(turns[1:])) if isinstance(system, str) else []
    tools = tools_of(row) or system_tools
    has_flags = any(isinstance(row.get(flags), list) for flags in FLAG_COLUMNS)  # these would no longer line up
    if not tools or has_flags:
        return row
    names, converted = [tool["name"] for tool in tools], list[Columns]()
    for turn, role, key in zip(turns, roles, keys, strict=True):
        converted += untagged(turn, role, key, names) if isinstance(turn.get(key), str) else [turn]
    if system_tools:
        rest = without_tools(str(system))
        converted[:1] = [turns[0] | {keys[0]: rest}] if rest else []
    return row | {name: converted} | ({} if tools_of(row) else {"tools": tools})


def tools_of(row: Columns) -> list[Schema]:
    """List the tools in a row's columns. The parser reports invalid ones."""
    for name in ("tools", "functions"):
        if name in row:
            with suppress(ValueError, RecursionError):
                return objects_in(parse_nested(row[name]))
    return []


@dataclass(frozen=True)
class Reference:
    """A column that contains only the expected calls of a row.

    Attributes:
        is_text_in_table: whether the cell is a string in an Arrow table, so Arrow has not added any nulls to it.
    """

    column: str
    expected: list[Expected]
    is_text_in_table: bool = False

    @classmethod
    def find(cls, row: Columns, names: Sequence[str], *, has_added_nulls: bool) -> Reference | None:
        """Take the first of these columns that has calls, in a row with tools."""
        tools = {tool["name"]: tool for tool in tools_of(row)}
        columns = {plain_name(str(name)): name for name in row}
        for name in (columns[name] for name in names if name in columns):
            cell, is_reply = row[name], plain_name(name) in (*REPLY_COLUMNS, *CANDIDATES)
            expected = None if is_reply and _is_text_or_message(cell) else expected_in(cell, tools)
            if is_reply and any(call.has_choices and call.name not in tools for call in expected or ()):
                continue  # an ordinary JSON answer whose values are lists looks like a BFCL call
            if expected is None and plain_name(name) in REFERENCES and isinstance(parse_nested(cell), str):
                expected = [Expected("", cell)] if _LIKE_CALLS.match(cell) else None
            if expected is not None and (tools or not (expected or is_reply)):
                if has_added_nulls and not isinstance(cell, str):
                    expected = [_without_added_nulls(call, tools.get(call.name, {})) for call in expected]
                return cls(name, expected, has_added_nulls and isinstance(cell, str))
        return None

    def reply(self, words: str = "") -> Columns:
        """Return the assistant message that makes these calls. The row parser later removes nulls added by Arrow."""
        calls = [dict(vars(entry.example())) for entry in self.expected]
        for call in calls if self.is_text_in_table else ():
            if isinstance(call["arguments"], dict):
                call["arguments"] = json.dumps(call["arguments"], default=str)
        return {"role": "assistant", "content": words or DECLINE * (not calls), "tool_calls": calls or None}


def _without_added_nulls(expected: Expected, tool: Schema) -> Expected:
    schema = resolved(decoded_schema(tool).get("parameters"))
    return replace(expected, arguments=without_added_nulls(expected.arguments, schema))


def response_for(expected: Sequence[Expected]) -> str:
    """Write a response that makes the expected calls."""
    return with_calls("", [call.example() for call in expected]) or DECLINE


def _is_text_or_message(cell: Any) -> bool:
    """Whether a cell is a text or a message, and not only calls."""
    value = parse_nested(cell)
    items = map(parse_nested, value if isinstance(value, list) else [value])
    return any(not isinstance(item, dict) or "role" in item or "from" in item for item in items)


# ---------------------------------------------------------------- after it is parsed


def with_json_schemas(row: Row, tools: Sequence[Schema]) -> Row:
    """Attach these tools to a row, with their parameters converted to JSON Schema."""
    converted = [as_json_schema(tool, row.source) for tool in tools]
    if converted == schemas_of(row.messages):
        return row
    others = (message | {"tools": "[]"} if "tools" in message else message for message in row.messages)
    return replace(row, messages=tuple(with_tools([*others], converted)))


def with_decoded_arguments(row: Row) -> Row:
    """Decode arguments that were JSON-encoded twice."""

    def decode_message(message: Message) -> Message:
        text, calls = split_calls(message["content"]) if _is_answer(message) else ("", [])
        decoded = [*map(_decoded, calls)]
        return message if decoded == calls else message | {"content": with_calls(text, decoded)}

    return replace(row, messages=tuple(map(decode_message, row.messages)))


def _decoded(call: Call) -> Call:
    with suppress(ValueError, RecursionError):
        if isinstance(call.arguments, str) and isinstance(inner := as_arguments(json.loads(call.arguments)), dict):
            return Call(call.name, inner)
    return call


def with_expected(row: Row, expected: Sequence[Expected]) -> Row:
    """Store the expected calls in ``row.extra``, where rewards read them."""
    return replace(row, extra={**row.extra, CALLS_COLUMN: as_cell(expected)})


def as_prompt(row: Row, columns: Columns) -> Row:
    """Cut a row with tools before the answer that the model must give, and store that answer's calls as expected.

    That answer is the first after the prompt column, or the call with which a conversation ends. Any other conversation
    is cut after the user's last turn. ``columns`` is the standardised raw row that ``row`` was parsed from.
    """
    tools = schemas_of(row.messages)
    if row.kind in ("prompt", "text") or row.prefill:
        ends_with_user = row.is_dialogue and row.messages[-1]["role"] == "user" and CALLS_COLUMN not in row.extra
        has_calls = ends_with_user and any(calls_of(turn, tools) for turn in filter(_is_answer, row.messages))
        return replace(row, _steps=_steps_in(row.messages, row)) if has_calls else row.as_prompt()
    messages, prompt = (row.as_chosen() if row.kind == "preference" else row).messages, row.as_prompt()
    num_prompt_messages = _num_prompt_messages(row, columns)
    first = max(
        len(prompt.messages), num_prompt_messages or (len(messages) - 1 if calls_of(messages[-1], tools) else 0)
    )
    end = next(i for i in range(first, len(messages)) if _is_answer(messages[i]))
    if end > len(prompt.messages) and messages[end - 1]["role"] == "tool":
        prompt = replace(prompt, messages=messages[:end])
    is_final_answer = row.columns[-1:] == ("answer",) and not calls_of(messages[end], tools)  # such as 42, after calls
    if CALLS_COLUMN in row.extra or is_final_answer:
        return prompt
    prompt = replace(
        prompt, _later=messages[len(prompt.messages) :], _steps=() if num_prompt_messages else _steps_in(messages, row)
    )
    return with_expected(prompt, of_calls(calls_of(messages[end], tools)))


def _num_prompt_messages(row: Row, columns: Columns) -> int:
    """Count the messages that the file has as the prompt; 0 if it has one whole conversation."""
    if row.kind == "preference":
        return len(row.messages)
    reply = columns.get(row.columns[-1])
    turns = reply if isinstance(reply, list) else [reply]
    is_whole = row.is_dialogue or any(role_of(turn) == "user" for turn in turns)
    return 0 if is_whole else max(1, len(row.messages) - len(turns))


def prompts_per_turn(prompt: Row) -> Iterator[Row]:
    """Expand a whole conversation into one prompt per turn in ``Row._steps``. Yield any other prompt unchanged."""
    messages, name = (*prompt.messages, *prompt._later), prompt.extra.get("prompt_id", prompt.source)
    if not prompt._steps:
        yield prompt
    for number, index in enumerate(prompt._steps, 1):
        extra = {**prompt.extra, "prompt_id": f"{name}#{number}"} if prompt._steps[1:] else prompt.extra
        step = replace(prompt, messages=messages[:index], extra=extra, _later=(), _steps=())
        yield with_expected(step, of_calls(calls_of(messages[index], schemas_of(messages))))


def _is_answer(message: Message) -> bool:
    return message["role"] == "assistant"


def _steps_in(messages: Sequence[Message], row: Row) -> tuple[int, ...]:
    """Find the answers in which the model decides whether to call a tool, as negative indices.

    An answer that only describes a tool result is excluded, because no check of calls could score it.
    """
    tools = schemas_of(row.messages)

    def is_step(i: int) -> bool:
        before = messages[i - 1]["role"]
        return before == "user" or (before == "tool" and bool(calls_of(messages[i], tools)))

    answers = (i for i in range(1, len(messages)) if _is_answer(messages[i]) and i not in row.no_loss)
    return tuple(i - len(messages) for i in answers if is_step(i))


# ----------------------------------------------------------------------------------------------------------------------
# Read conversations that have their tools, calls and results as tags in their texts, as those of Hermes do.
#
# Once extracted, tools, calls and results can be rendered by any model's chat template.

Raw = dict[str, Any]
_TOOLS = re.compile(r"<tools>((?:(?!</?tools>).)*)</tools>", re.DOTALL)
_CALL = re.compile(r"\s*<tool_call>((?:(?!</?tool_call>).)*)</tool_call>", re.DOTALL)
_RESULT = re.compile(r"<tool_response>((?:(?!</?tool_response>).)*)</tool_response>", re.DOTALL)
_TAG = re.compile(r"</?(tools|tool_call|tool_response)>")
_SENTENCE_END = re.compile(r"((?<=[.!?])\s+|(?<=<tool_call>)\n\s*|\n\n\s*)")
_PADDING = re.compile(r"\A(?:\s|\\n)+")  # some files spell the line breaks around their JSON


def tools_in_system(text: str, *, has_calls: bool) -> list[Schema]:
    """List the tools between the tags of a system message: one list, or an object on each line.

    Entries with only a name count as tools only if ``has_calls``: ``<tools>`` may also list hammers and saws.
    """
    for block in _TOOLS.findall(text):
        for parts in ([block], block.splitlines()):
            with suppress(ValueError, RecursionError):
                tools = [tool for part in parts if part.strip() for tool in objects_in(_value_of(part))]
                if any(has_calls or tool.keys() & {"parameters", "input_schema", "description"} for tool in tools):
                    return tools
    return []


def without_tools(system: str) -> str:
    """Remove the tools from a system message, and the sentences that name their tags. Other instructions stay."""
    marked = _CALL.sub(" <tool_call>", _TOOLS.sub("<tools>", system))
    parts = _SENTENCE_END.split(marked)
    sentences = zip(parts[::2], [*parts[1::2], ""], strict=True)
    return "".join(text + space for text, space in sentences if not _TAG.search(text)).strip()


def untagged(turn: Raw, role: str, key: str, tools: Sequence[str]) -> list[Raw]:
    """Rewrite an answer's tagged calls as JSON, or split tagged results into messages. ``turn[key]`` is the text."""
    text = turn[key]
    if role == "assistant":
        written = _CALL.sub(lambda tagged: _as_json(tagged, tools), text)
        return [turn if written == text else turn | {key: written.strip()}]
    results = _RESULT.findall(text)
    if results and not _RESULT.sub("", text).strip():
        return [{"role": "tool", "content": result.strip()} for result in results]
    return [turn]


def _as_json(tagged: re.Match[str], tools: Sequence[str]) -> str:
    """Rewrite one tagged call as JSON. An unreadable call is left unchanged, and counted as a fault later."""
    expected = expected_in(_value_of(tagged[1]), tools)
    return "\n" + with_calls("", [call.example() for call in expected]) if expected else tagged[0]


def _value_of(text: str) -> Any:
    text = _PADDING.sub("", text).rstrip()
    return parse_nested(text.removesuffix("\\n"))


# ----------------------------------------------------------------------------------------------------------------------
# Read the calls of OLMo's conversations: one line of Python for each. Only constants are evaluated.

_ESCAPE_SUFFIX = "_is_a_keyword"
_JSON_TO_PYTHON = {"true": "True", "false": "False", "null": "None"}
_PARSE_ERRORS = (SyntaxError, ValueError, TypeError, RecursionError, MemoryError, tokenize.TokenError)


def calls_in_lines(text: str, tools: Sequence[Schema]) -> list[dict[str, Any]] | None:
    """Return the name and the arguments of each call; None unless all can be read."""
    with suppress(*_PARSE_ERRORS):
        return [*map(_call_in, ast.parse(_as_python(text.strip())).body)]
    listed = re.sub(r"\)\s*\n\s*", "),", text.strip())  # invalid Python, as in get-time(): parse by the schemas
    calls = read_calls(f"<|python_tag|>[{listed}]", tools, None)[1]
    return [*map(vars, calls)] if calls and all(call.name != UNREADABLE for call in calls) else None


def _call_in(line: ast.stmt) -> dict[str, Any]:
    call = line.value if isinstance(line, ast.Expr) else None
    if not isinstance(call, ast.Call) or call.args or not all(argument.arg for argument in call.keywords):
        raise ValueError("not a call with named arguments")
    arguments = {
        str(argument.arg).removesuffix(_ESCAPE_SUFFIX): ast.literal_eval(argument.value) for argument in call.keywords
    }
    return {"name": ast.unparse(call.func), "arguments": json.loads(json.dumps(arguments))}


def _as_python(text: str) -> str:
    """Rename arguments such as ``from``, and constants such as ``true``."""
    tokens = [(token.type, token.string) for token in tokenize.generate_tokens(io.StringIO(text).readline)]
    renamed = [
        (kind, word + _ESCAPE_SUFFIX * keyword.iskeyword(word) if following == "=" else _JSON_TO_PYTHON.get(word, word))
        for (kind, word), (_, following) in pairwise(tokens)
    ]
    return str(tokenize.untokenize(renamed))


# ----------------------------------------------------------------------------------------------------------------------
# Read the calls of an answer in the data, mend those whose meaning is clear, and name the fault of the others.

_ENDS_OF_CALLS = ("]", "}", ">", "```")


def calls_of(message: Message, tools: Sequence[Schema]) -> list[Call]:
    """List the calls of an answer, in any common form. One that cannot be read has no name."""
    text, calls = split_calls(message["content"])
    called = _calls_in_prose(text, tools, has_others=bool(calls))
    as_text = called.calls if called else ()
    return [*calls, *(Call("", call.arguments) if call.name == UNREADABLE else call for call in as_text)]


def _calls_in_prose(text: str, tools: Sequence[Schema], *, has_others: bool) -> Called | None:
    """Find calls in an answer's text. If it ``has_others``, require call markup, since the text may quote a call."""
    return None if has_others and not CALL_OPENER.search(text) else _parse_leniently(text, tools)


def _parse_leniently(text: str, tools: Sequence[Schema]) -> Called | None:
    """Parse calls in any known format. Leniency is safe, because the chat template renders the calls again."""
    thoughts, _, words, calls = calls_in_text(text, tools)
    return Called((thoughts + words).strip(), tuple(calls)) if calls else None


def with_mended_calls(row: Row, tools: Sequence[Schema]) -> Row:
    """Convert calls written as plain text to structured calls, and cast quoted values to their declared types.

    Samples, rejected responses and turns without a loss are not changed, since their faults may be intended.
    """
    if is_sampled(row):
        return row

    def repair_turn(turn: Message) -> Message:
        return turn | {"content": _repair_calls(turn["content"], tools)} if turn["role"] == "assistant" else turn

    messages = tuple(turn if i in row.no_loss else repair_turn(turn) for i, turn in enumerate(row.messages))
    branches = tuple(map(repair_turn, row.branches[0])), row.branches[1]
    return replace(row, messages=messages, branches=branches, chosen=row.chosen and _repair_calls(row.chosen, tools))


def _repair_calls(content: str, tools: Sequence[Schema]) -> str:
    text, tagged_calls = split_calls(content)
    calls = [repaired(call, tools) for call in tagged_calls]
    # Convert only a text that ends with its calls, because parsing drops any words after them.
    if not tagged_calls and text.rstrip().endswith(_ENDS_OF_CALLS) and (called := _parse_leniently(text, tools)):
        is_example = split_calls(called.text)[0].rpartition("</think>")[2].strip() and not CALL_OPENER.search(text)
        return content if is_example or any(call.name == UNREADABLE for call in called.calls) else called.text
    return content if calls == tagged_calls else with_calls(text, calls)


def fault_of_responses(row: Row, tools: Sequence[Schema], *, as_pair: bool) -> str:
    """Name the first fault in the calls that a row would teach; "" if it has none.

    Args:
        as_pair: whether the answers within a pair's prompt are only context.
    """
    if "response_mask" in row.extra:  # an episode, in which the tools have judged the calls
        return ""
    turns = (row.as_chosen() if row.kind == "preference" else row).messages
    start = len(row.messages) if as_pair else len(turns) - 1 if is_sampled(row) else 0
    answers = [
        turn for i, turn in enumerate(turns) if i >= start and turn["role"] == "assistant" and i not in row.no_loss
    ]
    if row.response_tokens and (called := Called.from_stored_sample(row.extra)):
        answers = [assistant(called.text)]
    expects_calls = answers and not is_sampled(row) and _stored_calls(row, tools)
    if expects_calls and not any(calls_of(turn, tools) for turn in turns if turn["role"] == "assistant"):
        return "response without the calls that its reference has"
    faults = (fault for answer in answers for fault in _faults_in(answer, tools, is_sampled(row)))
    return next(filter(None, faults), "")


def _faults_in(answer: Message, tools: Sequence[Schema], may_be_text: bool) -> Iterator[str]:
    tagged_calls = split_calls(answer["content"])[1]
    for call in calls_of(answer, tools):
        yield _fault_of(call, tools) or (
            "" if may_be_text or call in tagged_calls else "call as text among other words"
        )


def has_unreadable_call(row: Row) -> bool:
    """Whether a row that lists no tools would teach a call that is not valid JSON."""
    if not uses_tools(row.messages) or "response_mask" in row.extra:
        return False
    turns = enumerate((row.as_chosen() if row.kind == "preference" else row).messages)
    answers = (turn["content"] for i, turn in turns if turn["role"] == "assistant" and i not in row.no_loss)
    return any(call.name == UNREADABLE for answer in answers for call in split_calls(answer)[1])


def fault_of_reference(prompt: Row, tools: Sequence[Schema]) -> str:
    """Name the first fault in the calls that a checker would require for a prompt; "" if they have none."""
    turns = (*prompt.messages, *prompt._later)
    calls = [*_stored_calls(prompt, tools), *(call for step in prompt._steps for call in calls_of(turns[step], tools))]
    faults = (_fault_of(call, tools) for call in calls)
    return next((fault for fault in faults if fault not in ("", WRONG_VALUE)), "")  # the checker converts its values


def _stored_calls(row: Row, tools: Sequence[Schema]) -> list[Call]:
    return [call.example() for call in expected_in(row.extra.get(CALLS_COLUMN), [tool["name"] for tool in tools]) or ()]


def _fault_of(call: Call, tools: Sequence[Schema]) -> str:
    if call.name in ("", UNREADABLE):
        return UNREADABLE_CALL
    if isinstance(call.arguments, str):
        return "call whose arguments are not a JSON object"
    try:
        misfit = misfit_of(call, tools, is_data=True)
    except InvalidSchemaError:  # an invalid schema does not make the call wrong
        return ""
    return misfit.kind if misfit else ""
