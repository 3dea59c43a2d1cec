"""Store a run's *task* with its exported model: how prompts were built, and how held-out responses were decoded.

The task is saved in tokenizer_config.json, next to the system message and the stop strings. It is not part of the chat
template, so a client that builds the prompt itself does not apply the task twice. Does not import torch.

The format of tool calls is saved there too, under ``TOOL_FORM``. It is ``HERMES`` (JSON in ``<tool_call>``),
``OWN_SYNTAX`` (the syntax of the chat template) or ``TAGS`` (such as ``<calc>2 * 3</calc>``; no server parses it).

``tokenizer.init_kwargs`` holds what an export writes to tokenizer_config.json. ``tokenizer.raft_chat_template`` is the
chat template for exports, if it differs from the one that the run uses.
"""

import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, get_type_hints

from raft.core.errors import UserError, brief
from raft.data.chat.jinja_template import SETTINGS_KEY, set_defaults, settings_of
from raft.data.chat.markup import markup_of, record_sampling, stop_strings
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tool_calls import uses_tools
from raft.data.chat.tool_formats import HERMES, OWN_SYNTAX, TAGS, TOOL_FORM, with_preamble, with_served_fields
from raft.data.messages import PREFILL, Message, user
from raft.data.reading import PromptTemplate, parse_template
from raft.data.rows import Row
from raft.runs import upgrade
from raft.runs.run_directory import RunDirectory
from raft.runs.stored_run import run_of

TASK = "training_task"
"""The key in tokenizer_config.json. A stored model may lack it."""
USUAL_CONTEXT, _CONTEXT_STEP = 4096, 1024  # Ollama's default context; longer ones are rounded up to the step
# The fields of a GenerationConfig that do not affect the choice of a token.
_NOT_SAMPLING_SETTINGS = (
    "bos_token_id", "eos_token_id", "pad_token_id", "decoder_start_token_id", "max_length", "max_new_tokens",
    "use_cache", "cache_implementation", "cache_config", "transformers_version",
)  # fmt: skip
_HERMES_OPENING = re.compile(r'<tool_call>\s*\{"name": "\Z')  # the text before a tool's name in the Hermes format
# Jinja code that is prepended to a chat template without a system role.
_MERGES_SYSTEM = r"""{#- The template below has no system role, so a system message opens the first user message. -#}
{%- if messages | length > 1 and messages[0].role == 'system' and messages[1].role == 'user' -%}
  {%- set messages = [{'role': 'user', 'content': messages[0].content ~ '\n\n' ~ messages[1].content}]
      + messages[2:] -%}
{%- endif %}
"""


@dataclass(frozen=True)
class ModelTask:
    """A run's prompt and decoding settings. ``temperature`` is None if the run sampled no held-out responses.

    Attributes:
        sql_schema: the database whose CREATE statements the prompts had.
        prefill: the start of the answer, if all prompts had the same one.
        rendered_prefill: the text that the prefill adds after the chat template's generation prompt.
        has_own_prefills: whether the start of the answer differed between prompts.
        context: the context length for a prompt with its response, if that exceeds the default of servers.
        omits_bos: whether the prompts lacked a BOS that the tokenizer adds to any other text.
    """

    prompt_template: str | None = None
    sql_schema: str | None = None
    prefill: str = ""
    rendered_prefill: str = ""
    has_own_prefills: bool = False
    temperature: float | int | None = None
    top_p: float | int = 1.0
    top_k: int = 0
    min_new_tokens: int = 0
    max_new_tokens: int | None = None
    context: int | None = None
    omits_bos: bool = False

    @classmethod
    def of_run(cls, settings: Mapping[str, Any], shared: Mapping[str, Any]) -> ModelTask:
        """Build the task from a run's flattened settings and the result of :func:`shared_by` for its prompts."""
        # ``record_task`` stores these three keys separately. The other keys are fields of this class.
        values = {name: value for name, value in shared.items() if name not in ("system", SETTINGS_KEY, TOOL_FORM)}
        if database := settings.get("sql_schema"):
            values["sql_schema"] = Path(database).name if database.startswith("/") else database  # hide local paths
        if "eval_temperature" in settings:  # the run samples responses
            values |= {name: settings[name] for name in ("top_p", "top_k")}
            values["temperature"] = settings["eval_temperature"]
            values["min_new_tokens"] = settings["output_min_length"]
            values["max_new_tokens"] = settings["output_max_length"]
        if (context := _context_of(settings)) > USUAL_CONTEXT:
            values["context"] = math.ceil(context / _CONTEXT_STEP) * _CONTEXT_STEP
        return cls(settings.get("prompt_template"), **values)

    @classmethod
    def read(cls, settings: Mapping[str, Any], model: object) -> ModelTask | None:
        """Read the task in the contents of a model's tokenizer_config.json; None if it has none."""
        if (record := settings.get(TASK)) is None:
            return None
        where, types = f"{model}/tokenizer_config.json: {TASK}", get_type_hints(cls)
        if not isinstance(record, dict):
            raise UserError(f"{where}: found {brief(record)}, expected an object.")
        values = {name: value for name, value in record.items() if name in types}
        for name, value in values.items():
            if not isinstance(value, types[name]):
                expected = getattr(types[name], "__name__", types[name])
                raise UserError(f"{where}.{name}: found {brief(value)}, expected {expected}.")
        return cls(**values)

    @classmethod
    def of_tokenizer(cls, tokenizer: Any) -> ModelTask | None:
        """Return the task that a tokenizer carries; None if it has none."""
        return cls.read(getattr(tokenizer, "init_kwargs", {}), getattr(tokenizer, "name_or_path", ""))

    @property
    def template(self) -> PromptTemplate | None:
        """The parsed ``prompt_template``."""
        return parse_template(self.prompt_template) if self.prompt_template else None

    @property
    def puts_schema_first(self) -> bool:
        """Whether the schema stands before the question, because the template has no place for it."""
        return bool(self.sql_schema) and not (self.template and self.template.reads("schema"))

    @property
    def generate_options(self) -> dict[str, Any]:
        """The arguments of transformers' ``generate`` that choose tokens as the held-out evaluation did."""
        if self.temperature is None:
            return {}
        if self.temperature == 0:
            return {"do_sample": False, "min_new_tokens": self.min_new_tokens}
        sampling = {"do_sample": True, "temperature": float(self.temperature), "top_p": self.top_p, "top_k": self.top_k}
        return sampling | {"min_new_tokens": self.min_new_tokens}

    def configure(self, settings: Any) -> list[str]:
        """Replace the sampling settings in a ``GenerationConfig`` by those of this task.

        The limit on length is not written, because vLLM would enforce it on clients that ask for more.

        Returns:
            The removed settings with their values, such as "repetition_penalty 1.1". The run has ignored them.
        """
        decoding = self.generate_options
        if self.temperature is None:  # the run sampled nothing, so keep the model's own do_sample and temperature
            decoding = {"do_sample": settings.do_sample, "temperature": settings.temperature}
            if settings.do_sample:
                decoding["top_k"] = 0  # the default of transformers is 50

        # Give each sampling setting its value in ``decoding``, and reset the others to None.
        removed = []
        default_config = type(settings)()
        for name in vars(default_config):
            if name.startswith("_") or name in _NOT_SAMPLING_SETTINGS:
                continue
            if getattr(settings, name) and name not in decoding:
                removed.append(f"{name} {getattr(settings, name)}")
            setattr(settings, name, decoding.get(name))
        if settings.max_new_tokens and self.max_new_tokens:
            settings.max_new_tokens = max(settings.max_new_tokens, self.max_new_tokens)
        return removed


def as_exported(tokenizer: Any) -> Any:
    """Copy a tokenizer, and give it the chat template for exports, which a run keeps in ``raft_chat_template``."""
    exported = copy(tokenizer)
    exported.chat_template = getattr(tokenizer, "raft_chat_template", tokenizer.chat_template)
    return exported


def _context_of(settings: Mapping[str, Any]) -> int:
    """Count the tokens that a run allows for a row, or for a prompt with its response."""
    sampled = (settings.get("prompt_max_length") or 0) + (settings.get("output_max_length") or 0)
    return int(max(settings.get("max_length") or 0, sampled))


def _omits_bos(template: ConversationTemplate, messages: Sequence[Message]) -> bool:
    """Whether the tokenizer adds BOS to a plain text, but the template's prompt has none."""
    bos = [template.tokenizer.bos_token_id]
    return template.tokenizer("a").input_ids[:1] == bos and template.encode_prompt(messages)[:1] != bos


def shared_by(conversations: Iterable[Sequence[Message]], template: ConversationTemplate) -> dict[str, Any]:
    """Find the system message, the start of the answer and the chat template's settings that all conversations have.

    The result may be ``{"system": "Be brief.", "prefill": "Answer:", "rendered_prefill": "Answer:"}``. Its other
    possible keys are ``SETTINGS_KEY``, and the fields ``has_own_prefills`` and ``omits_bos`` of :class:`ModelTask`.
    """
    systems, prefills, settings = set[str](), set[str](), set[str]()
    for messages in conversations:
        systems.add(messages[0]["content"] if messages[0]["role"] == "system" else "")
        prefills.add(messages[-1].get(PREFILL, ""))
        settings.add(json.dumps(settings_of(messages), sort_keys=True))

    shared: dict[str, Any] = {}
    if (common_settings := _only_value(settings)) not in ("", "{}"):  # "": they differ; "{}": there are none
        shared[SETTINGS_KEY] = common_settings
    if system := _only_value(systems):
        shared["system"] = system
    has_conversations = bool(systems)
    with suppress(UserError):  # the template may reject this message
        if has_conversations and _omits_bos(template, [user("Hi")]):
            shared["omits_bos"] = True
    if len(prefills) > 1:
        shared["has_own_prefills"] = True
    if prefill := _only_value(prefills):
        shared["prefill"] = prefill
        shared["rendered_prefill"] = _render_prefill(template, prefill, shared.get(SETTINGS_KEY, "{}"))
    return shared


def _only_value(values: set[str]) -> str:
    """Return the only text in a set; "" if it has several, or none."""
    return next(iter(values)) if len(values) == 1 else ""


def _render_prefill(template: ConversationTemplate, prefill: str, template_settings: str) -> str:
    """Find the text that a prefill adds to a prompt, by rendering a question with and without it."""
    question = user("Hi") | {SETTINGS_KEY: template_settings}
    prefilled = template.render_prompt([question | {PREFILL: prefill}])
    return prefilled.removeprefix(template.render_prompt([question]))


def record_task(tokenizer: Any, settings: Mapping[str, Any], shared: Mapping[str, Any]) -> None:
    """Store a run's task in the tokenizer for its exports, replacing any earlier task: see :meth:`ModelTask.of_run`."""
    record_sampling(tokenizer, stop=stop_strings(tokenizer), system=shared.get("system") or settings.get("system"))

    # Make the exported chat template render prompts as training did.
    exported = as_exported(tokenizer)
    if SETTINGS_KEY in shared:  # from a data column; --chat_template_kwargs is already in the template
        set_defaults(exported, shared[SETTINGS_KEY], warns=False)
        tokenizer.raft_chat_template = exported.chat_template
    # If the template has no system role, training has merged the system message into the first user message.
    template = exported.chat_template
    if isinstance(template, str) and _MERGES_SYSTEM not in template and markup_of(exported).system_messages == "merged":
        tokenizer.raft_chat_template = _MERGES_SYSTEM + template  # exports then do the same
    record_tool_form(tokenizer, shared.get(TOOL_FORM))

    # Store only the fields that differ from their defaults.
    task = asdict(ModelTask.of_run(settings, shared))
    tokenizer.init_kwargs[TASK] = {name: value for name, value in task.items() if value != getattr(ModelTask, name)}


def record_tool_form(tokenizer: Any, form: str | None) -> None:
    """Record a run's tool-call format for its exports. A run without tools passes None, and keeps the model's format.

    If the exported chat template has its own tool-call syntax, that syntax is recorded. Otherwise, every format except
    ``TAGS`` adds a preamble to the template that writes tools in the Hermes format.
    """
    form = form or tokenizer.init_kwargs.get(TOOL_FORM)
    exported = as_exported(tokenizer)
    if not (form and exported.chat_template):
        return
    markup = markup_of(exported)
    if syntax := markup.call_syntax:
        form = HERMES if _HERMES_OPENING.search(syntax.opening) else OWN_SYNTAX
        tokenizer.raft_chat_template = with_served_fields(exported.chat_template)
    elif form != TAGS:
        form, has_system = HERMES, markup.system_messages == "rendered"
        tokenizer.raft_chat_template = with_preamble(exported.chat_template, has_system=has_system)
    tokenizer.init_kwargs[TOOL_FORM] = form


def keep_tags_of_model(tokenizer: Any, model: str) -> None:
    """Use the ``TAGS`` format for tool calls if the model was trained on it, but did not record a format."""
    if TOOL_FORM not in tokenizer.init_kwargs and upgrade.has_learned_tags(Path(model), run_of(model)):
        _use_tags_format(tokenizer)


def keep_tags_of_run(tokenizer: Any, run: RunDirectory, rows: Iterable[Row], *, has_tools: bool = False) -> None:
    """Use the ``TAGS`` format for a resumed run that began with it, if the run's flags or rows have tools."""
    began_with_tags = run.kept.calls_as_tags  # ``kept``: behaviour of the toolkit's version that started the run
    if began_with_tags and (has_tools or any(uses_tools(row.messages) for row in rows)):
        _use_tags_format(tokenizer)


def _use_tags_format(tokenizer: Any) -> None:
    """Choose ``TAGS``, unless the chat template has a syntax for tool calls."""
    if not (tokenizer.chat_template and markup_of(tokenizer).call_syntax):
        tokenizer.init_kwargs[TOOL_FORM] = TAGS
