"""Prepare rows with tools: convert public data sets, find the expected calls, and repair or flag bad calls.

Before a row is parsed, :func:`in_openai_layout` converts the layouts of three public data sets:

* BFCL has the columns ``question`` and ``function``.
* Hermes has tools, calls and results as tags in its texts: ``<tools>``, ``<tool_call>`` and ``<tool_response>``.
* OLMo has ``functions`` in the first message, and each call as a line of Python, such as ``tide(port='Ayr')``.

After parsing, a row for sampling is cut before the answer that the model must give, and that answer's calls become the
*expected calls* (see ``raft.data.expected_calls``). A row for training gets a ``fault`` if it would teach a bad call.
The fault is a short reason, by which the loader skips and counts the row.

An *answer* is an assistant turn. A *structured* call is one in the toolkit's own ``<tool_call>`` tags, as opposed to a
call that the data has as plain text in some other format. A *decision turn* is an answer in which the model decides
whether to call a tool. A prompt keeps the positions of these in ``Row._steps``, and the turns that were cut off in
``Row._later``.
"""

import ast
import io
import json
import keyword
import re
import tokenize
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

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
    expecting,
    misfit_of,
    without_added_nulls,
)
from raft.data.messages import (
    LOSS_FLAG_COLUMNS,
    ROLES,
    UNREADABLE_CALL,
    Message,
    assistant,
    check_encodable,
    is_blank,
    quote,
    raise_field_error,
    role_of,
    speaker,
)
from raft.data.nested_values import parse_nested
from raft.data.rows import DIALOGUE_COLUMNS, PAIR_REPLY_COLUMNS, REPLY_COLUMNS, Columns, Row, plain_name

EXPECTED_CALL_COLUMNS = (CALLS_COLUMN, "answers", "ground_truth", "tool_calls", "answer")
"""The columns that can have the expected calls, the likeliest first."""
DECLINE = "None of my tools can do that."
DECLINED = f'row that expects no call, and has no response: trained on "{DECLINE}"'
CALLS_AS_JSON = (
    "calls read as plain JSON, and not in the template's form, because --reference_columns marks their column"
)
_LIKE_CALLS = re.compile(r"""\s*[\[{][\s\[{]*["'](name|function|arguments|tool_calls)["']\s*:""")  # as [{"name":
_ENDS_OF_CALLS = ("]", "}", ">", "```")

# Hermes. Group 1 is the text between a pair of tags, which must not contain the same tag.
_TOOLS = re.compile(r"<tools>((?:(?!</?tools>).)*)</tools>", re.DOTALL)
_CALL = re.compile(r"\s*<tool_call>((?:(?!</?tool_call>).)*)</tool_call>", re.DOTALL)
_RESULT = re.compile(r"<tool_response>((?:(?!</?tool_response>).)*)</tool_response>", re.DOTALL)
_TAG = re.compile(r"</?(tools|tool_call|tool_response)>")
# The white space after a sentence, a call or a paragraph.
_SENTENCE_END = re.compile(r"((?<=[.!?])\s+|(?<=<tool_call>)\n\s*|\n\n\s*)")
_PADDING = re.compile(r"\A(?:\s|\\n)+")  # some files write the line breaks around their JSON as a literal \n

# OLMo.
_ESCAPE_SUFFIX = "_is_a_keyword"  # lets Python parse an argument with a name such as "from"
_JSON_TO_PYTHON = {"true": "True", "false": "False", "null": "None"}
_PARSE_ERRORS = (SyntaxError, ValueError, TypeError, RecursionError, MemoryError, tokenize.TokenError)


def in_openai_layout(row: Columns, source: str) -> Columns:
    """Give a row of BFCL, Hermes or OLMo its messages and the column ``tools``. Other rows stay as they are."""
    if "function" in row and "question" in row and is_blank(row.get("tools")):
        row = _from_bfcl(row, source)
    for name in (*DIALOGUE_COLUMNS, "prompt"):
        turns = row.get(name)
        # Search the turns for signs of Hermes or OLMo. Without the column "tools", the first message must list the
        # tools, so searching that message is enough.
        text = str(turns[:1] if isinstance(turns, list) and "tools" not in row else turns)
        if "<tool" in text:
            row = _from_hermes(row, name)
        if "functions" in text:
            row = _from_olmo(row, name, source)
    check_encodable({name: row[name] for name in ("tools", "functions") if name in row}, source)
    return row


def _from_bfcl(row: Columns, source: str) -> Columns:
    """Convert BFCL's ``question`` to ``prompt``, and its ``function`` to ``tools``."""
    turns, tools = parse_nested(row["question"]), parse_nested(row["function"])
    if not (isinstance(turns, list) and turns and isinstance(tools, list | dict)):
        return row
    if isinstance(turns[0], list) and len(turns) > 1:
        expected = "one. BFCL's tasks of several turns need tools that run: see docs/tools.md"
        raise_field_error(source, "question", f"{len(turns)} turns", expected)
    others = {name: value for name, value in row.items() if name not in ("question", "function")}
    if "irrelevance" in str(row.get("id")) and is_blank(row.get("ground_truth")):  # such a task expects no call
        others["ground_truth"] = []
    return others | {"prompt": turns[0] if isinstance(turns[0], list) else turns, "tools": tools}


def _from_hermes(row: Columns, name: str) -> Columns:
    """Extract the tools, calls and results from the tags in the column ``name``, so any template can render them."""
    if not (turns := _turns_in(row[name])):
        return row
    roles = [ROLES.get(speaker(turn), "tool") for turn in turns]
    keys = ["value" if isinstance(turn.get("value"), str) else "content" for turn in turns]  # where each text is

    # Find the tools: in their own column, or else in the system message.
    system = turns[0].get(keys[0]) if roles[0] == "system" else None
    system_tools = (
        _tools_in_system(system, has_calls="<tool_call>" in str(turns[1:])) if isinstance(system, str) else []
    )
    tools = _tools_in_columns(row) or system_tools
    # A column with one loss flag per message would no longer line up with the converted messages.
    has_flags = any(isinstance(row.get(flags), list) for flags in LOSS_FLAG_COLUMNS)
    if not tools or has_flags:
        return row

    # Convert the turns, and remove the tools from the system message.
    names, converted = [tool["name"] for tool in tools], list[Columns]()
    for turn, role, key in zip(turns, roles, keys, strict=True):
        converted += _untagged(turn, role, key, names) if isinstance(turn.get(key), str) else [turn]
    if system_tools:
        rest = _without_tools(str(system))
        converted[:1] = [turns[0] | {keys[0]: rest}] if rest else []
    return row | {name: converted} | ({} if _tools_in_columns(row) else {"tools": tools})


def _tools_in_system(text: str, *, has_calls: bool) -> list[Schema]:
    """List the tools between the tags of a system message: one list, or an object on each line.

    Entries with only a name count as tools only if ``has_calls``: ``<tools>`` may also list hammers and saws.
    """
    for block in _TOOLS.findall(text):
        for parts in ([block], block.splitlines()):
            with suppress(ValueError, RecursionError):
                tools = [tool for part in parts if part.strip() for tool in objects_in(_tagged_value(part))]
                if any(has_calls or tool.keys() & {"parameters", "input_schema", "description"} for tool in tools):
                    return tools
    return []


def _without_tools(system: str) -> str:
    """Remove the tools from a system message, and the sentences that name their tags. Other instructions stay."""
    # Shrink the list of tools and each example call to a bare tag. Then drop every sentence that has a tag.
    marked = _CALL.sub(" <tool_call>", _TOOLS.sub("<tools>", system))
    parts = _SENTENCE_END.split(marked)  # sentence, white space, sentence, ...
    sentences = zip(parts[::2], [*parts[1::2], ""], strict=True)
    return "".join(text + space for text, space in sentences if not _TAG.search(text)).strip()


def _untagged(turn: Columns, role: str, key: str, tools: Sequence[str]) -> list[Columns]:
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
    expected = expected_in(_tagged_value(tagged[1]), tools)
    return "\n" + with_calls("", [call.example() for call in expected]) if expected else tagged[0]


def _tagged_value(text: str) -> Any:
    """Parse the text between two Hermes tags, without the white space and written line breaks around it."""
    text = _PADDING.sub("", text).rstrip()
    return parse_nested(text.removesuffix("\\n"))


def _from_olmo(row: Columns, name: str, source: str) -> Columns:
    """Convert an OLMo row: ``functions`` in the first message, calls as Python, results from ``environment``."""
    turns = _turns_in(row[name])
    tools = _tools_in_columns({"tools": turns[0].get("functions")}) if turns else []
    if not tools:
        return row
    converted = []
    for number, turn in enumerate(turns):
        message = {key: value for key, value in turn.items() if key not in ("functions", "function_calls")}
        if not is_blank(raw_calls := turn.get("function_calls")):
            message["tool_calls"] = _calls_in_lines(raw_calls, tools) if isinstance(raw_calls, str) else raw_calls
            if message["tool_calls"] is None:
                expected = "a call on each line, such as tide(port='Ayr')"
                raise_field_error(source, f"{name}[{number}].function_calls", quote(str(raw_calls)), expected)
        converted.append(message | {"role": "tool"} if message.get("role") == "environment" else message)
    return row | {name: converted, "tools": _tools_in_columns(row) or tools}


def _calls_in_lines(text: str, tools: Sequence[Schema]) -> list[dict[str, Any]] | None:
    """Parse OLMo's lines of Python, evaluating only constants. Return None unless all calls can be read."""
    with suppress(*_PARSE_ERRORS):
        return [*map(_call_in, ast.parse(_as_python(text.strip())).body)]
    # The text is not valid Python, as in get-time(). Rewrite it as Llama's list of calls, whose parser is lenient.
    listed = re.sub(r"\)\s*\n\s*", "),", text.strip())  # two lines a() and b() become "a(),b()"
    _, calls = read_calls(f"<|python_tag|>[{listed}]", tools, None)
    return [*map(vars, calls)] if calls and all(call.name != UNREADABLE for call in calls) else None


def _call_in(line: ast.stmt) -> dict[str, Any]:
    """Convert a statement such as ``tide(port='Ayr')`` to a name and arguments; raise ValueError for any other."""
    call = line.value if isinstance(line, ast.Expr) else None
    if not isinstance(call, ast.Call) or call.args or not all(argument.arg for argument in call.keywords):
        raise ValueError("not a call with named arguments")
    arguments = {
        str(argument.arg).removesuffix(_ESCAPE_SUFFIX): ast.literal_eval(argument.value) for argument in call.keywords
    }
    return {"name": ast.unparse(call.func), "arguments": json.loads(json.dumps(arguments))}


def _as_python(text: str) -> str:
    """Make calls valid Python: ``f(from=true)`` becomes ``f(from_is_a_keyword=True)``."""
    renamed = []
    for token, following in pairwise(tokenize.generate_tokens(io.StringIO(text).readline)):
        if following.string != "=":
            renamed.append((token.type, _JSON_TO_PYTHON.get(token.string, token.string)))
        elif keyword.iskeyword(token.string):
            renamed.append((token.type, token.string + _ESCAPE_SUFFIX))
        else:
            renamed.append((token.type, token.string))
    return str(tokenize.untokenize(renamed))


def _turns_in(cell: Any) -> list[Columns]:
    turns = parse_nested(cell)
    return turns if isinstance(turns, list) and all(isinstance(turn, dict) for turn in turns) else []


def _tools_in_columns(row: Columns) -> list[Schema]:
    """List the tools in a row's columns. The parser reports invalid ones."""
    for name in ("tools", "functions"):
        if name in row:
            with suppress(ValueError, RecursionError):
                return objects_in(parse_nested(row[name]))
    return []


@dataclass(frozen=True)
class CallsCell:
    """A cell of a raw row that contains only tool calls, with those calls parsed.

    Attributes:
        is_text_in_table: whether the cell is a string in an Arrow table, so Arrow has not added any nulls to it.
    """

    column: str
    expected: list[Expected]
    is_text_in_table: bool = False

    @classmethod
    def find(cls, row: Columns, names: Sequence[str], *, has_added_nulls: bool) -> CallsCell | None:
        """Return the first of the columns ``names`` that has calls; None if none has."""
        tools = {tool["name"]: tool for tool in _tools_in_columns(row)}
        columns = {plain_name(str(name)): name for name in row}
        for name in names:
            if name not in columns:
                continue
            cell = row[columns[name]]
            if (expected := _calls_in_cell(cell, name, tools)) is None:
                continue
            if has_added_nulls and not isinstance(cell, str):
                expected = [_without_added_nulls(call, tools.get(call.name, {})) for call in expected]
            return cls(columns[name], expected, is_text_in_table=has_added_nulls and isinstance(cell, str))
        return None

    def reply(self, text: str = "") -> Columns:
        """Return the assistant message that makes these calls after ``text``, or that declines if there are none."""
        calls = [dict(vars(expected.example())) for expected in self.expected]
        if not calls:
            return {"role": "assistant", "content": text or DECLINE, "tool_calls": None}
        for call in calls:
            # The parser would remove null arguments from an object, but leaves JSON text alone.
            if self.is_text_in_table and isinstance(call["arguments"], dict):
                call["arguments"] = json.dumps(call["arguments"], default=str)
        return {"role": "assistant", "content": text, "tool_calls": calls}


def _calls_in_cell(cell: Any, name: str, tools: Collection[str]) -> list[Expected] | None:
    """Parse the calls in the column ``name``; None if the cell holds anything else. [] expects that no call is made."""
    expected = None
    if name in (*REPLY_COLUMNS, *PAIR_REPLY_COLUMNS):
        if not tools:  # without tools, JSON in a reply is only data
            return None
        if not _is_text_or_message(cell):
            expected = expected_in(cell, tools)
        if any(call.has_choices and call.name not in tools for call in expected or ()):
            return None  # ordinary JSON such as {"a": {"b": [1]}}, which only looks like BFCL's accepted values
    else:
        expected = expected_in(cell, tools)

    # A broken call, such as '[{"name": "tide", "argu', is kept without a name. It later becomes the row's fault.
    is_unparsed_text = expected is None and isinstance(parse_nested(cell), str)
    if is_unparsed_text and name in EXPECTED_CALL_COLUMNS and _LIKE_CALLS.match(cell):
        expected = [Expected("", cell)]
    if expected and not tools:  # a row without tools can only expect that no call is made
        return None
    return expected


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


def with_standard_tools(row: Row, tools: Sequence[Schema], expected_calls: CallsCell | None) -> Row:
    """Convert a row's tools to JSON Schema, decode arguments that were encoded twice, and attach the expected calls."""
    messages: Sequence[Message] = row.messages
    converted = [as_json_schema(tool, row.source) for tool in tools]
    if converted != schemas_of(messages):
        without_schemas = [message | {"tools": "[]"} if "tools" in message else message for message in messages]
        messages = with_tools(without_schemas, converted)
    row = replace(row, messages=tuple(map(_with_decoded_arguments, messages)))
    return _with_expected(row, expected_calls.expected) if expected_calls else row


def _with_decoded_arguments(message: Message) -> Message:
    if not _is_answer(message):
        return message
    text, calls = split_calls(message["content"])
    decoded = [*map(_decoded_twice, calls)]
    return message if decoded == calls else message | {"content": with_calls(text, decoded)}


def _decoded_twice(call: Call) -> Call:
    """Parse arguments that are still a string, because the file encoded them as JSON twice."""
    with suppress(ValueError, RecursionError):
        if isinstance(call.arguments, str) and isinstance(inner := as_arguments(json.loads(call.arguments)), dict):
            return Call(call.name, inner)
    return call


def _with_expected(row: Row, expected: Sequence[Expected]) -> Row:
    """Store the expected calls in ``row.extra``, where rewards read them."""
    return replace(row, extra={**row.extra, CALLS_COLUMN: as_cell(expected)})


def as_prompt_with_expected_calls(row: Row, columns: Columns) -> Row:
    """Cut a row with tools before the answer that the model must give, and store that answer's calls as expected.

    ``columns`` is the standardised raw row that ``row`` was parsed from.
    """
    tools = schemas_of(row.messages)
    if row.kind in ("prompt", "text") or row.prefill:
        return _unanswered_as_prompt(row, tools)

    # Cut after the last user turn, or after the tool result that the answer follows.
    messages, prompt = _chosen_messages(row), row.as_prompt()
    prompt_column_length = _num_prompt_messages(row, columns)
    is_whole_conversation = prompt_column_length == 0
    if is_whole_conversation and _calls_of(messages[-1], tools):  # [user, call, result, call]: ask for the last call
        search_from = max(len(prompt.messages), len(messages) - 1)
    else:  # [user, call, result, text]: ask for the first answer after the last user turn and the prompt column
        search_from = max(len(prompt.messages), prompt_column_length)
    answer_index = next(i for i in range(search_from, len(messages)) if _is_answer(messages[i]))
    if answer_index > len(prompt.messages) and messages[answer_index - 1]["role"] == "tool":
        prompt = replace(prompt, messages=messages[:answer_index])

    # Expect that answer's calls.
    calls = _calls_of(messages[answer_index], tools)
    if CALLS_COLUMN in row.extra:  # the row has its own expected calls
        return prompt
    if row.columns[-1:] == ("answer",) and not calls:  # a final result, such as 42, does not tell which calls it takes
        return prompt
    decision_turns = _decision_turns(messages, row) if is_whole_conversation else ()
    prompt = replace(prompt, _later=messages[len(prompt.messages) :], _steps=decision_turns)
    return _with_expected(prompt, expecting(calls))


def _unanswered_as_prompt(row: Row, tools: Sequence[Schema]) -> Row:
    """Make a prompt of a row without a final answer.

    The dialogue [user, call, result, text, user] also gets its decision turns, for :func:`prompts_per_turn`.
    """
    ends_with_question = row.is_dialogue and row.messages[-1]["role"] == "user"
    if not ends_with_question or CALLS_COLUMN in row.extra:
        return row.as_prompt()
    has_earlier_calls = any(_calls_of(turn, tools) for turn in row.messages if _is_answer(turn))
    return replace(row, _steps=_decision_turns(row.messages, row)) if has_earlier_calls else row.as_prompt()


def _chosen_messages(row: Row) -> tuple[Message, ...]:
    """Return the messages of a conversation, or of a pair's chosen side."""
    return row.as_chosen().messages if row.kind == "preference" else row.messages


def _num_prompt_messages(row: Row, columns: Columns) -> int:
    """Count the messages that the file has as the prompt; 0 if it has one whole conversation."""
    if row.kind == "preference":
        return len(row.messages)
    reply = columns.get(row.columns[-1])
    turns = reply if isinstance(reply, list) else [reply]
    is_whole = row.is_dialogue or any(role_of(turn) == "user" for turn in turns)
    return 0 if is_whole else max(1, len(row.messages) - len(turns))


def prompts_per_turn(prompt: Row) -> Iterator[Row]:
    """Expand a conversation with tools into one prompt for each answer that decides whether to call a tool.

    Any other prompt is yielded unchanged.
    """
    if not prompt._steps:
        yield prompt
    messages, prompt_id = (*prompt.messages, *prompt._later), prompt.extra.get("prompt_id", prompt.source)
    for number, index in enumerate(prompt._steps, 1):
        extra = {**prompt.extra, "prompt_id": f"{prompt_id}#{number}"} if len(prompt._steps) > 1 else prompt.extra
        shorter = replace(prompt, messages=messages[:index], extra=extra, _later=(), _steps=())
        yield _with_expected(shorter, expecting(_calls_of(messages[index], schemas_of(messages))))


def _is_answer(message: Message) -> bool:
    return message["role"] == "assistant"


def _decision_turns(messages: Sequence[Message], row: Row) -> tuple[int, ...]:
    """Find the answers in which the model decides whether to call a tool, as negative indices.

    An answer that only describes a tool result is excluded, because no check of calls could score it. For example,
    [user, call, result, call, result, text] gives (-5, -3).
    """
    tools = schemas_of(row.messages)

    def is_decision(i: int) -> bool:
        before = messages[i - 1]["role"]
        return before == "user" or (before == "tool" and bool(_calls_of(messages[i], tools)))

    answers = (i for i in range(1, len(messages)) if _is_answer(messages[i]) and i not in row.no_loss)
    return tuple(i - len(messages) for i in answers if is_decision(i))


def _calls_of(message: Message, tools: Sequence[Schema]) -> list[Call]:
    """List the calls of an answer: the structured ones, then any in its text. An unreadable call has no name."""
    text, calls = split_calls(message["content"])
    if calls and not CALL_OPENER.search(text):  # next to structured calls, JSON without a call's markup is only quoted
        return [*calls]
    called = _parse_leniently(text, tools)
    in_text = called.calls if called else ()
    return [*calls, *(Call("", call.arguments) if call.name == UNREADABLE else call for call in in_text)]


def _parse_leniently(text: str, tools: Sequence[Schema]) -> Called | None:
    """Parse calls in any known format. Leniency is safe, because the chat template renders the calls again."""
    thoughts, _, prose, calls = calls_in_text(text, tools)
    return Called((thoughts + prose).strip(), tuple(calls)) if calls else None


def with_repaired_calls(row: Row, tools: Sequence[Schema]) -> Row:
    """Convert calls written as plain text to structured calls, and cast quoted values to their declared types.

    Samples, rejected responses and turns without a loss are not changed, since their faults may be intended.
    """
    if row.is_sample:
        return row

    def repair_turn(turn: Message) -> Message:
        return turn | {"content": _repair_calls(turn["content"], tools)} if turn["role"] == "assistant" else turn

    messages = tuple(turn if i in row.no_loss else repair_turn(turn) for i, turn in enumerate(row.messages))
    branches = tuple(map(repair_turn, row.branches[0])), row.branches[1]
    return replace(row, messages=messages, branches=branches, chosen=row.chosen and _repair_calls(row.chosen, tools))


def _repair_calls(content: str, tools: Sequence[Schema]) -> str:
    """Apply :func:`with_repaired_calls` to the content of one answer."""
    text, tagged_calls = split_calls(content)
    if not tagged_calls:
        rewritten = _with_text_calls_structured(text, tools)
        return content if rewritten is None else rewritten
    calls = [repaired(call, tools) for call in tagged_calls]
    return content if calls == tagged_calls else with_calls(text, calls)


def _with_text_calls_structured(text: str, tools: Sequence[Schema]) -> str | None:
    """Rewrite the calls that end a plain text as structured calls; None if the text must stay as it is."""
    if not text.rstrip().endswith(_ENDS_OF_CALLS):  # parsing would drop the words after a call
        return None
    called = _parse_leniently(text, tools)
    if not called or any(call.name == UNREADABLE for call in called.calls):
        return None
    prose_before_calls = split_calls(called.text)[0].rpartition("</think>")[2].strip()
    if prose_before_calls and not CALL_OPENER.search(text):  # 'You could send {"name": ...}' only shows a call
        return None
    return called.text


def fault_of_responses(row: Row, tools: Sequence[Schema], *, as_pair: bool) -> str:
    """Name the first fault in the calls that a row would teach; "" if it has none.

    Args:
        as_pair: whether the answers within a pair's prompt are only context.
    """
    if "response_mask" in row.extra:  # a stored episode, in which the tools have judged the calls
        return ""

    # Select the answers that training would teach.
    turns = _chosen_messages(row)
    if row.response_tokens and (called := Called.from_stored_sample(row.extra)):  # a sample with recorded calls
        answers = [assistant(called.text)]
    elif as_pair:  # the chosen side, after the shared prompt
        answers = _answers_with_loss(row, start=len(row.messages))
    else:
        # Of a sample, only the last answer; of any other row, all answers.
        answers = _answers_with_loss(row, start=len(turns) - 1 if row.is_sample else 0)

    expects_calls = answers and not row.is_sample and _expected_examples(row, tools)
    if expects_calls and not any(_calls_of(turn, tools) for turn in turns if _is_answer(turn)):
        return "response without the calls that its reference has"
    for answer in answers:
        structured_calls = split_calls(answer["content"])[1]
        for call in _calls_of(answer, tools):
            if fault := _fault_of(call, tools):
                return fault
            if not row.is_sample and call not in structured_calls:
                return "call as text among other words"
    return ""


def has_unreadable_call(row: Row) -> bool:
    """Whether a row that lists no tools would teach a call that is not valid JSON."""
    if not uses_tools(row.messages) or "response_mask" in row.extra:
        return False
    calls = (call for answer in _answers_with_loss(row) for call in split_calls(answer["content"])[1])
    return any(call.name == UNREADABLE for call in calls)


def _answers_with_loss(row: Row, start: int = 0) -> list[Message]:
    turns = _chosen_messages(row)
    return [turns[i] for i in range(start, len(turns)) if _is_answer(turns[i]) and i not in row.no_loss]


def fault_of_reference(prompt: Row, tools: Sequence[Schema]) -> str:
    """Name the first fault in the calls that a checker would require for a prompt; "" if they have none."""
    turns = (*prompt.messages, *prompt._later)
    calls = [
        *_expected_examples(prompt, tools),
        *(call for step in prompt._steps for call in _calls_of(turns[step], tools)),
    ]
    faults = (_fault_of(call, tools) for call in calls)
    # A value that the schema does not allow is tolerated, because the checker converts expected values.
    return next((fault for fault in faults if fault not in ("", WRONG_VALUE)), "")


def _expected_examples(row: Row, tools: Sequence[Schema]) -> list[Call]:
    """Return a correct call for each call that the row expects."""
    return [call.example() for call in expected_in(row.extra.get(CALLS_COLUMN), [tool["name"] for tool in tools]) or ()]


def _fault_of(call: Call, tools: Sequence[Schema]) -> str:
    """Say why a call is invalid, such as a missing argument; "" if it is valid."""
    # _calls_of and _calls_in_cell give an unreadable call an empty name.
    if call.name in ("", UNREADABLE):
        return UNREADABLE_CALL
    if isinstance(call.arguments, str):
        return "call whose arguments are not a JSON object"
    try:
        misfit = misfit_of(call, tools, is_data=True)
    except InvalidSchemaError:  # an invalid schema does not make the call wrong
        return ""
    return misfit.kind if misfit else ""
