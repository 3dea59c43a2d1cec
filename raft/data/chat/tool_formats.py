"""Write tools and calls for training exactly as inference servers (llama.cpp and vLLM) will write them.

A model gets tools in one of three formats, which its tokenizer_config.json records under ``TOOL_FORM``:

* ``own``: the chat template supports tools, and has its own syntax for calls.
* ``hermes``: the template lacks tools. A *preamble*, which is Jinja code before the template, rewrites tools, calls and
  results as plain messages. A call becomes ``<tool_call>{"name": ..., "arguments": ...}</tool_call>``, which servers
  parse. Training runs the preamble, and an export prepends it to the template, so both render the same prompts.
* ``tags``: the template lacks tools, and the model has learned to write ``<calc>2 * 3</calc>``. No server parses that.

Servers also drop some fields of a tool (:func:`as_served`), and fix the order of arguments (:func:`with_served_order`).
"""

import json
import re
from collections.abc import Sequence
from functools import cache
from typing import Any

from raft.data.chat.jinja_template import SETTINGS_KEY, map_templates
from raft.data.chat.json_schema import ResolvedSchema, parameters_of, properties_of
from raft.data.chat.tool_calls import (
    Call,
    Messages,
    Schema,
    as_arguments,
    schemas_of,
    split_calls,
    structured,
    with_calls,
)

TOOL_FORM = "training_tool_form"
HERMES, OWN_SYNTAX, TAGS = "hermes", "own", "tags"

# The preamble uses only the most common constructs, because llama.cpp has its own engine for Jinja.
# A saved preamble is recognised by its first and last line, so a new wording must change those lines.
_FIRST_LINE = "{#- Write tools, calls and results as plain messages for the template below. -#}\n"
_LAST_LINE = "{%- set messages = plain.messages %}\n"
# The first part of the preamble turns calls into text of the assistant, and results into user messages. Its macro uses
# filters and no loop: vLLM takes a loop over a content as a sign that the template wants lists of parts, and not texts.
_CALLS_AND_RESULTS = r"""{%- macro plain_text(given) -%}
  {%- if given is string -%}{{ given }}{%- elif given -%}{{ given | map(attribute='text') | join('\n') }}{%- endif -%}
{%- endmacro -%}
{%- set plain = namespace(messages=[], text='', role='') -%}
{%- for message in messages -%}
  {%- if message.role == 'tool' -%}
    {%- set plain.text = '<tool_response>\n' ~ plain_text(message.content) ~ '\n</tool_response>' -%}
    {%- if plain.role == 'tool' -%}
      {%- set plain.text = plain.messages[-1].content ~ '\n' ~ plain.text -%}
      {%- set plain.messages = plain.messages[:-1] -%}
    {%- endif -%}
    {%- set plain.messages = plain.messages + [{'role': 'user', 'content': plain.text}] -%}
  {%- elif message.tool_calls -%}
    {%- set plain.text = plain_text(message.content) -%}
    {%- for entry in message.tool_calls -%}
      {%- set called = entry.function if entry.function else entry -%}
      {%- set given = called.arguments if called.arguments is string else called.arguments | tojson -%}
      {%- set plain.text = plain.text ~ ('\n' if plain.text else '') ~ '<tool_call>\n{"name": ' ~ (called.name | tojson)
          ~ ', "arguments": ' ~ given ~ '}\n</tool_call>' -%}
    {%- endfor -%}
    {%- set plain.messages = plain.messages + [{'role': 'assistant', 'content': plain.text}] -%}
  {%- else -%}
    {%- set plain.messages = plain.messages + [message] -%}
  {%- endif -%}
  {%- set plain.role = message.role -%}
{%- endfor -%}
"""
# The second part describes the tools. _IN_SYSTEM_MESSAGE or _IN_USER_MESSAGE then puts that description into the first
# message, and _END closes the block.
_TOOLS = r"""{%- if tools -%}
  {%- set plain.text = 'You can call these tools:' -%}
  {%- for entry in tools -%}
    {%- set offered = entry.function if entry.function else entry -%}
    {%- set plain.text = plain.text ~ '\n' ~ offered.name ~ (': ' ~ offered.description if offered.description else '')
        ~ '\nSchema of its arguments: ' ~ (offered.parameters | tojson if offered.parameters else '{}') -%}
  {%- endfor -%}
  {%- set plain.text = plain.text ~ '\n\nWrite each call in this form:\n'
      ~ '<tool_call>\n{"name": NAME, "arguments": JSON_OBJECT}\n</tool_call>' -%}
  {%- if plain.messages and plain.messages[0].role == 'system' -%}
    {%- set own_text = plain_text(plain.messages[0].content) -%}
    {%- set plain.text = (own_text ~ '\n\n' if own_text else '') ~ plain.text -%}
    {%- set plain.messages = plain.messages[1:] -%}
  {%- endif -%}
"""
_IN_SYSTEM_MESSAGE = """  {%- set plain.messages = [{'role': 'system', 'content': plain.text}] + plain.messages -%}
"""
_IN_USER_MESSAGE = r"""  {%- if plain.messages and plain.messages[0].role == 'user' -%}
    {%- set plain.text = plain.text ~ '\n\n' ~ plain_text(plain.messages[0].content) -%}
    {%- set plain.messages = plain.messages[1:] -%}
  {%- endif -%}
  {%- set plain.messages = [{'role': 'user', 'content': plain.text}] + plain.messages -%}
"""
_END = """  {%- set tools = none -%}
{%- endif -%}
"""
_ANY_PREAMBLE = re.compile(f"{re.escape(_FIRST_LINE)}.*?{re.escape(_LAST_LINE)}", re.DOTALL)
_SERVED_FIELDS = """{#- Give each tool the fields that it had in training, whichever program passes it. -#}
{%- if tools -%}
  {%- set as_trained = namespace(tools=[]) -%}
  {%- for entry in tools -%}
    {%- set offered = entry.function if entry.function else entry -%}
    {%- set as_trained.tools = as_trained.tools + [{'type': 'function', 'function': {'name': offered.name,
        'description': offered.description or '', 'parameters': offered.parameters or {} } }] -%}
  {%- endfor -%}
  {%- set tools = as_trained.tools -%}
{%- endif %}
"""
""":func:`as_served` in Jinja. vLLM keeps ``strict`` and passes null for a missing field, unlike llama.cpp."""


def _preamble(has_system: bool) -> str:
    """Assemble the preamble. It lists the tools in the first user message if the template has no system message."""
    placement = _IN_SYSTEM_MESSAGE if has_system else _IN_USER_MESSAGE
    return _FIRST_LINE + _CALLS_AND_RESULTS + _TOOLS + placement + _END + _LAST_LINE


def with_preamble(chat_template: Any, *, has_system: bool) -> Any:
    """Prepend the preamble to a tokenizer's ``chat_template``, replacing any earlier one."""
    return map_templates(chat_template, lambda source: _preamble(has_system) + without_preamble(source))


def without_preamble(chat_template: Any) -> Any:
    """Undo :func:`with_preamble`; any other template stays as it is."""
    return map_templates(
        chat_template, lambda source: _ANY_PREAMBLE.sub("", source) if isinstance(source, str) else source
    )


def as_plain_messages(messages: Messages, *, has_system: bool) -> list[dict[str, str]]:
    """Rewrite a conversation in the format ``hermes``, by running the preamble on it."""
    variables = {"messages": structured(messages), "tools": schemas_of(messages)}
    # make_module runs the Jinja code, and exposes the variables that it has set.
    plain: list[dict[str, str]] = _compiled_preamble(has_system).make_module(variables).messages
    if SETTINGS_KEY in messages[0]:  # the first message carries chat_template_kwargs, and may have been replaced
        plain[0] = plain[0] | {SETTINGS_KEY: messages[0][SETTINGS_KEY]}
    return plain


@cache
def _compiled_preamble(has_system: bool) -> Any:
    from jinja2 import Environment

    environment = Environment()
    environment.filters["tojson"] = lambda value: json.dumps(value, ensure_ascii=False)  # as in transformers
    return environment.from_string(_preamble(has_system))


def as_tagged_messages(messages: Messages) -> list[dict[str, str]]:
    """Rewrite a conversation in the format ``tags``. The system message lists the tools, and results are user turns."""
    schemas = schemas_of(messages)
    turns: list[dict[str, str]] = []
    previous_role = ""
    for message in messages:
        turn = {key: value for key, value in message.items() if key != "tools"}
        if message["role"] == "assistant":
            turn["content"] = _write_tagged_calls(message["content"], schemas)
        elif message["role"] == "tool":  # consecutive results share one turn
            earlier_results = turns.pop()["content"] + "\n" if previous_role == "tool" else ""
            turn |= {"role": "user", "content": f"{earlier_results}<result>{message['content']}</result>"}
        turns.append(turn)
        previous_role = message["role"]
    if not schemas:
        return turns

    # List the tools in the system message.
    system = turns.pop(0) if turns[0]["role"] == "system" else {}
    lines = [system["content"], ""] if system else []
    lines.append("You can call these tools:")
    for schema in schemas:
        name = schema["name"]
        arguments = _sole_string_argument(schemas, name) or json.dumps(properties_of(schemas, name), ensure_ascii=False)
        lines.append(f"<{name}>{arguments}</{name}> {schema.get('description') or ''}".rstrip())
    return [system | {"role": "system", "content": "\n".join(lines)}, *turns]


def _write_tagged_calls(content: str, schemas: Sequence[Schema]) -> str:
    """Write an answer's calls as ``<name>JSON</name>``, or ``<name>text</name>`` for a tool that takes one string."""
    text, calls = split_calls(content)
    lines = [text] if text else []
    for call in calls:
        body: Any = call.arguments
        if isinstance(body, dict):
            key = _sole_string_argument(schemas, call.name)
            body = body[key] if [*body] == [key] else json.dumps(body, ensure_ascii=False)
        lines.append(f"<{call.name}>{body}</{call.name}>")
    return "\n".join(lines)


def read_tagged_calls(text: str, schemas: Sequence[Schema]) -> tuple[str, list[Call]]:
    """Split an answer in the format ``tags`` into its text and its calls. Unknown and unclosed tags stay text.

    For example, ``Wait. <calc>2 * 3</calc>`` gives "Wait." and ``[Call("calc", {"expression": "2 * 3"})]``.
    """
    names = "|".join(re.escape(schema["name"]) for schema in schemas)
    pattern = re.compile(rf"<({names})>(.*?)(?P<closing></\1>|\Z)", re.DOTALL)
    calls = []
    for name, body, closing in pattern.findall(text):
        if closing:
            key = _sole_string_argument(schemas, name)
            calls.append(Call(name, {key: body.strip()} if key else as_arguments(body or "{}")))
    return pattern.sub(lambda call: "" if call["closing"] else call[0], text).strip(), calls


def _sole_string_argument(schemas: Sequence[Schema], name: str) -> str | None:
    """Name the argument of a tool that takes exactly one string; None for any other tool."""
    properties = properties_of(schemas, name)
    return next((key for key in properties if len(properties) == 1 and properties[key].get("type") == "string"), None)


def as_served(schema: Schema) -> Schema:
    """Keep the fields of a tool that llama.cpp passes to a template, in its order and with its defaults."""
    return {
        "name": schema["name"],
        "description": schema.get("description") or "",
        "parameters": schema.get("parameters") or {},
    }


def with_served_fields(chat_template: Any) -> Any:
    """Prepend :func:`as_served`, in Jinja, to a template with its own tool support, so all servers render alike."""
    return map_templates(chat_template, lambda source: source if _SERVED_FIELDS in source else _SERVED_FIELDS + source)


def with_served_order(call: Call, schemas: Sequence[Schema]) -> Call:
    """Put a call's required arguments first, then the optional ones, each in the order of the schema.

    This is the only order that llama.cpp's grammar allows. A model that has learned another order loses arguments.
    """
    return Call(call.name, _ordered(call.arguments, parameters_of(schemas, call.name)))


def in_served_order(content: str, schemas: Sequence[Schema]) -> str:
    """Apply :func:`with_served_order` to the calls in an answer. An answer that is in order keeps its exact text."""
    text, calls = split_calls(content)
    ordered = [with_served_order(call, schemas) for call in calls]
    is_in_order = repr(ordered) == repr(calls)  # == ignores the order of keys
    return content if is_in_order else with_calls(text, ordered)


def _ordered(value: Any, schema: ResolvedSchema) -> Any:
    """Order the keys of every object in a value: required, then optional, then undeclared ones."""
    if not isinstance(value, dict | list):
        return value
    schema = schema.narrowed(value)  # picks the member of a union that fits the value
    if isinstance(value, list):
        return [_ordered(item, schema.at_index(i)) for i, item in enumerate(value)]
    required = [key for key in schema.properties if key in schema.required]
    keys = dict.fromkeys([*required, *schema.properties, *value])
    return {key: _ordered(value[key], schema.at_key(key)) for key in keys if key in value}
