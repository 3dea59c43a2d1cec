"""Tell servers how to prompt and decode an exported model as its training did. Does not import torch.

vLLM and llama.cpp get a command line in the model card. ``tests/other_programs/test_real_cards.py`` compares the names
of the parsers here with those of vLLM.

*Thoughts* are a model's reasoning, such as the text in ``<think>``. ``tool_form`` is its format of tool calls:
``HERMES`` (JSON in ``<tool_call>``), ``OWN_SYNTAX`` (the chat template's own) or ``TAGS`` (which no server parses).
A ``ModelTask`` holds the run's prompt and decoding settings.

Ollama gets a ``Modelfile``, with the chat template translated to Go's template language. Without that file, Ollama
guesses a template, or from 0.30 on runs the model's template with thinking turned on.
"""

import json
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import cycle, islice, product
from pathlib import Path
from typing import Any, NamedTuple

from raft.core import text_files
from raft.core.errors import UserError
from raft.core.text_files import entries
from raft.data.chat.markup import SYSTEM, markup_of, stop_strings
from raft.data.chat.probes import PROBE
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.thoughts import THINK, split_thoughts, trailing_opening_tag
from raft.data.chat.tool_formats import HERMES, OWN_SYNTAX, TAGS, TOOL_FORM
from raft.models.adapter_settings import UPDATE_KEY, bits_for_other_programs, non_plain_setting, read_record
from raft.models.config_json import LENGTH, ORIGINAL, context_in, recorded_positions, scaling_of, text_part
from raft.models.model_files import write_sorted_json
from raft.models.saved_task import USUAL_CONTEXT, ModelTask, as_exported

WITHOUT_BOS = "--override-kv tokenizer.ggml.add_bos_token=bool:false"
# A shell command that finds the GGUF key of the context length, such as "llama.context_length". Its first part is
# llama.cpp's name for the architecture, which often differs from the model_type.
_FIND_CONTEXT_KEY = "LC_ALL=C grep -aom1 '[a-z0-9_-]*[.]context_length' model.gguf"
_INLINE_REFERENCES = (
    " Inline each `$ref` in the schemas, and give every argument a type. Otherwise vLLM can return values as strings."
)
_VLLM_RANKS = (8, 16, 32, 64, 128, 256, 320, 512)  # --max-lora-rank takes no values between these


REASONING_PARSERS = {  # by the tag that opens the thoughts
    THINK: "qwen3",
    "<seed:think>": "seed_oss",
    "<think:opensource>": "hy_v4",
    "<|open|>think<|sep|>": "kimi_k3",
    "<mm:think>": "minimax_m3",
    "[THINK]": "mistral",
    "<|channel>thought": "gemma4",
    "to=self<|message|>": "muse_glimmer",
    "<|content_thinking|>": "inkling",
}
_PARSERS_THAT_ASSUME_THOUGHTS = ("qwen3", "seed_oss", "hy_v4", "kimi_k3")
"""These parsers treat a response without thought markup as all thoughts, so the client gets no answer."""
TOOL_CALL_PARSERS = {  # by a pattern for the text before the first call's name
    r"<seed:tool_call>": "seed_oss",
    r"<minimax:tool_call>": "minimax_m2",
    r"\]<\]minimax\[>\[": "minimax_m3",
    r"<tool_call>\s*<function=": "qwen3_coder",
    r"<tool_call>\Z": "glm47",
    r'\A\s*\{"name": "': "llama3_json",
    r"\[TOOL_CALLS\]": "mistral",
    r"<\|tool_call>call:": "gemma4",
    r"<\|tool_calls_section_begin\|>": "kimi_k2",
    r"<\|open\|>tools": "kimi_k3",
    r"<\|tool_call_start\|>": "lfm2",
    r"<\|tools_prefix\|>": "apertus",
    r"DSML.function_calls>": "deepseek_v32",
    r"DSML.tool_calls>": "deepseek_v4",
    r'<function name="': "minicpm5",
    r'<tool_calls>\[\{"name": "': "jamba",
    r"<atem:invoke ": "muse_glimmer",
    r"<\|content_invoke_tool_json\|>": "inkling",
}
MODELFILE, GGUF = "Modelfile", "model.gguf"
# Marker texts that stand for the messages of a conversation, to find what a chat template writes around them.
_SYSTEM, _USER, _ANSWER, _NEXT = (PROBE + letter for letter in "SUAN")
_GO_ESCAPES = {"\n": "\\n", "\\": "\\\\", '"': "\\x22"}
_PHI_3_TOKENS = {"<unk>", "<s>", "</s>", "<|endoftext|>"}  # llama.cpp requires these in a model named phi3
PARSED_BY_OLLAMA = ("gpt_oss", "gemma4", "laguna", "nemotron_h")  # model types for which Ollama picks a parser


class _TemplateNeeds(NamedTuple):
    """The server settings that a chat template needs.

    Attributes:
        thought_flags: vLLM's flags for a reasoning parser.
        thought_advice: a sentence for the model card on the limits of those flags.
        call_parser: the name of vLLM's tool-call parser.
        starts_thinking: whether ``enable_thinking=True``, which llama-server passes by default, changes its prompts.
        needs_types: whether parsing a tool call needs the argument types from its schema: see ``CallSyntax``.
    """

    thought_flags: str = ""
    thought_advice: str = ""
    call_parser: str | None = None
    starts_thinking: bool = False
    needs_types: bool = False


def server_commands(
    directory: Path, name: str, task: ModelTask, adapter: Mapping[str, Any], base: str, tool_form: object = None
) -> str:
    """Format the model card's commands for vLLM and llama.cpp, and say what Ollama's clients must send.

    Args:
        name: the path or hub name under which readers find the model in ``directory``.
        adapter, base: the contents of adapter_config.json, empty for a full model, and the name of its base model.
        tool_form: the model's recorded tool-call format, if it was trained with tools.
    """
    needs = _template_needs(directory, tool_form)
    file = directory / "config.json"
    # An adapter has no config.json, but its record has the context length and the RoPE settings of its base.
    config = text_files.read_json_object(file) if file.is_file() else recorded_positions(directory)
    parser = "hermes" if tool_form == HERMES else (needs.call_parser or "PARSER")  # the reader must replace PARSER

    # Choose what vLLM serves: the model, the adapter on its base, or a model that the user must merge first.
    introduction = "Either command starts a server with the prompt format and decoding of the run."
    vllm, remark = 'vllm serve "$model" --served-model-name aligned', ""
    if adapter and (max_rank := _vllm_lora_rank(directory, adapter)):
        introduction += " For llama.cpp and Ollama, first merge the adapter with `raft merge --dtype bf16`."
        vllm = f"vllm serve {shlex.quote(base)} --enable-lora --max-lora-rank {max_rank}"
        vllm += ' --lora-modules aligned="$model" --tokenizer "$model" --generation-config "$model"'
        if base != adapter.get("base_model_name_or_path"):  # cards have no absolute paths
            remark = "  # complete the path of the base model"
    elif adapter:
        introduction += " First merge the adapter with `raft merge --dtype bf16`."
        name = "MERGED"

    # Add the flags for decoding, the context length, thoughts and tools.
    vllm += f" --override-generation-config '{json.dumps(_decoding(task))}'"  # vLLM ignores do_sample
    vllm += " --chat-template-content-format string"  # it would pass lists of parts, which some templates print
    vllm = _with_context_length(vllm, config, task.context) + needs.thought_flags
    if tool_form in (HERMES, OWN_SYNTAX):
        vllm += f" --enable-auto-tool-choice --tool-call-parser {parser}"

    commands = ["```bash", f"model={shlex.quote(name)}", vllm + remark, _llama_command(task, config, needs), "```"]
    usage = _tools_paragraph(tool_form, parser, needs_types=needs.needs_types) or _ollama_paragraph(task)
    warnings = [f"**Warning:** {warning}" for warning in _server_warnings(config, task)]
    return "\n\n".join(filter(None, [introduction, "\n".join(commands), usage, needs.thought_advice, *warnings]))


def _decoding(task: ModelTask) -> dict[str, float]:
    """Return the sampling settings for a server. They include neutral values, because servers have other defaults."""
    temperature = {} if task.temperature is None else {"temperature": task.temperature}
    return {**temperature, "top_p": task.top_p, "top_k": task.top_k, "min_p": 0}


def _vllm_lora_rank(directory: Path, adapter: Mapping[str, Any]) -> int | None:
    """Choose vLLM's ``--max-lora-rank`` for an adapter; None if vLLM can serve the adapter only after merging."""
    needs_other_base = bits_for_other_programs(directory) or read_record(directory).get(UPDATE_KEY)
    if needs_other_base or non_plain_setting(adapter):
        return None
    rank = max([adapter.get("r", 0), *(adapter.get("rank_pattern") or {}).values()])
    return next((limit for limit in _VLLM_RANKS if limit >= rank), None)


def _llama_command(task: ModelTask, config: Mapping[str, Any], needs: _TemplateNeeds) -> str:
    flags = {"temperature": "--temp", "top_p": "--top-p", "top_k": "--top-k", "min_p": "--min-p"}
    parts = ["llama-server --model model.gguf", *(f"{flags[key]} {value:g}" for key, value in _decoding(task).items())]
    if needs.starts_thinking:
        parts.append("--reasoning off")
    if task.context:
        parts.append(f"--ctx-size {task.context} --parallel 1")  # parallel requests share the context, and would fail
    if task.omits_bos:
        parts.append(WITHOUT_BOS)
    if _gguf_context_too_short(config, task.context):
        parts.append(f'--override-kv "$({_FIND_CONTEXT_KEY})=int:{context_in(config)}"')
    return " ".join(parts) + "  # after llama.cpp's convert_hf_to_gguf.py"


def _ollama_paragraph(task: ModelTask) -> str:
    settings = f"`top_p` {task.top_p:g}"
    if task.temperature is not None:
        settings = f"`temperature` {task.temperature:g} and {settings}"
    return f"For Ollama, use the `Modelfile`. Its `/v1` ignores two of that file's settings, so send {settings} there."


def _with_context_length(vllm: str, config: Mapping[str, Any], context: int | None) -> str:
    """Add ``--max-model-len`` to the command ``vllm``, if vLLM would misread the model's RoPE scaling.

    Args:
        context: the number of tokens that the run needed; None if the usual context suffices.
    """
    text_config, scaling = text_part(config), scaling_of(config)
    stated_length, scaled_length, kind = text_config.get(LENGTH), context_in(config), scaling.get("rope_type")
    # YaRN: raise the limit. vLLM computes all positions, but takes the length in config.json as already scaled.
    if kind == "yarn" and scaled_length != stated_length:
        return f"VLLM_ALLOW_LONG_MAX_MODEL_LEN=1 {vllm} --max-model-len {scaled_length}"
    # Dynamic scaling: lower the limit. vLLM would accept longer prompts, but has no positions for them.
    if kind == "dynamic" and scaled_length != stated_length:
        return f"{vllm} --max-model-len {stated_length}"
    # LongRoPE: raise the limit if the run needs more than vLLM's default, the length before the model was extended.
    original_length = scaling.get(ORIGINAL) or text_config.get(ORIGINAL)
    if kind == "longrope" and context and scaled_length and context > (original_length or scaled_length):
        return f"{vllm} --max-model-len {min(context, scaled_length)}"
    return vllm


def _gguf_context_too_short(config: Mapping[str, Any], context: int | None) -> bool:
    """Whether a GGUF file declares a shorter context than linear RoPE scaling allows and the run needs.

    Some model authors have already multiplied the length by the factor.
    """
    needed = min(context_in(config) or 0, context or USUAL_CONTEXT)
    return scaling_of(config).get("rope_type") == "linear" and (text_part(config).get(LENGTH) or 0) < needed


def _server_warnings(config: Mapping[str, Any], task: ModelTask) -> Iterator[str]:
    """Yield a sentence for each part of a model that a server or llama.cpp's converter drops without a warning."""
    remedy = "Serve this model with vLLM or transformers."
    length = text_part(config).get(LENGTH) or 0
    scaled_length, kind = context_in(config) or 0, scaling_of(config).get("rope_type")
    if config.get("model_type") in ("gemma", "gemma2") and config.get("tie_word_embeddings") is False:
        yield f"llama.cpp and Ollama ignore the trained output layer of this Gemma, and so write other text. {remedy}"
    if kind == "dynamic" and length < scaled_length:
        yield (
            f"vLLM, llama.cpp and Ollama ignore dynamic RoPE scaling, and so read only {length} tokens. "
            f"For up to {scaled_length}, use the Python code above."
        )
    if _gguf_context_too_short(config, task.context):
        yield (
            f"Ollama, and llama.cpp without an override of `context_length`, read only {length} tokens. "
            f"Convert a copy whose `{LENGTH}` is {scaled_length}."
        )
    if config.get("vision_config"):
        yield "The GGUF file has only the text part. For images, also run the converter with `--mmproj`."
    if task.omits_bos:
        yield "Ollama adds a BOS token to each prompt, which training did not have."


def _tools_paragraph(tool_form: object, parser: str, *, needs_types: bool) -> str:
    if tool_form == TAGS:
        return (
            "The model was trained to call tools in tags that servers do not parse, and its chat template ignores "
            "`tools`. Use `raft chat --tools`, or train its base model again."
        )
    if tool_form not in (HERMES, OWN_SYNTAX):
        return ""
    hint = " Replace PARSER by vLLM's parser for the base model." if parser == "PARSER" else ""
    paragraph = (
        "The model was trained with tools. Send their schemas as `tools` with each request, and read the reply's "
        f"`tool_calls`. In transformers, pass `tools=` with the messages.{hint} Ollama's `Modelfile` has no tools."
    )
    return paragraph + _INLINE_REFERENCES if needs_types else paragraph


def _template_needs(directory: Path, tool_form: object) -> _TemplateNeeds:
    """Work out what the saved chat template needs from the servers."""
    from jinja2 import TemplateError
    from transformers import PreTrainedTokenizerFast

    if any(entries(directory, "tokenizer.json")):
        with suppress(OSError, ValueError, TypeError, TemplateError, UserError):  # missing or incompatible template
            tokenizer: Any = PreTrainedTokenizerFast.from_pretrained(directory)
            thought_flags, thought_advice = _flags_for_thoughts(tokenizer)
            syntax = markup_of(tokenizer).call_syntax if tool_form == OWN_SYNTAX else None
            return _TemplateNeeds(
                thought_flags,
                thought_advice,
                call_parser=_tool_call_parser(syntax.opening) if syntax else None,
                starts_thinking=_test_prompt(tokenizer, enable_thinking=True) != _test_prompt(tokenizer),
                needs_types=bool(syntax and syntax.needs_types),
            )
    return _TemplateNeeds()


def _tool_call_parser(opening: str) -> str | None:
    """Name vLLM's parser for a template that writes ``opening`` before a tool's name; None if none is known."""
    return next((name for pattern, name in TOOL_CALL_PARSERS.items() if re.search(pattern, opening)), None)


def _flags_for_thoughts(tokenizer: Any) -> tuple[str, str]:
    """Choose vLLM's reasoning parser, such that it never takes an answer for thoughts.

    Returns:
        The flags, and a sentence of advice for the model card. Either may be empty.
    """
    prompt, thought_markup = _test_prompt(tokenizer), markup_of(tokenizer).thoughts
    ending = split_thoughts(prompt[-80:])  # only the end: a system message may mention the tags
    ends_with_closing_tag = ending and ending.rest is not None and not ending.rest.strip()
    if ends_with_closing_tag:  # such as "<think></think>", with which a template turns thinking off
        return "", ""

    # Find the tag that opens the thoughts, and its parser.
    forced_tag = trailing_opening_tag(prompt)  # if the prompt itself ends with that tag, the model always thinks
    opening = forced_tag or _tag_in_template(tokenizer, thought_markup)
    if not opening or opening.startswith("<|channel|>"):  # vLLM parses gpt-oss without a flag
        return "", ""
    if not (name := REASONING_PARSERS.get(opening)):
        return "", "No parser of vLLM is known for this model's thoughts, so they stay in `content`."
    flag = f"--reasoning-parser {name}"
    if forced_tag or name not in _PARSERS_THAT_ASSUME_THOUGHTS:
        return f" {flag}", ""

    # The model may answer without thinking, as Qwen3's base models do, and this parser would then lose the answer.
    # With thinking set to off, the parser deepseek_v4 takes text for thoughts only after <think>. So use that parser,
    # if one of these settings turns thinking off without changing the prompt.
    for setting in ({"thinking": False}, {"enable_thinking": False}):
        if opening == THINK and _test_prompt(tokenizer, **setting) == prompt:
            return (
                f" --reasoning-parser deepseek_v4 --default-chat-template-kwargs '{json.dumps(setting)}'",
                "Any thoughts stay in `content` in Ollama, and in vLLM's streamed replies. If the model always thinks, "
                f"replace vLLM's two flags for thoughts by `{flag}`, which also parses streams.",
            )
    return "", f"If the model always thinks, add `{flag}`. vLLM would take any other answer for thoughts."


def _tag_in_template(tokenizer: Any, thought_markup: Any) -> str | None:
    """Return the tag with which a chat template opens thoughts; None if it has none."""
    if thought_markup and thought_markup.opening:
        return str(thought_markup.opening)
    return THINK if THINK in str(tokenizer.chat_template) else None


def _test_prompt(tokenizer: Any, **settings: bool) -> str:
    """Render a question that is long enough to keep the system turn's markup away from the end of the prompt."""
    messages = [{"role": "user", "content": "How do I get over jet lag? " * 4}]
    return str(tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True, **settings))


@dataclass(frozen=True)
class Layout:
    """The texts that a chat template writes around messages. A prompt joins them with the messages, here in capitals::

    without a system message:  start USER to_answer ANSWER from_answer USER end
    with a system message:     to_system SYSTEM from_system USER to_answer ANSWER from_answer USER end
    """

    start: str
    to_system: str
    from_system: str
    to_answer: str
    from_answer: str
    end: str

    def render(self, system: str | None, turns: Sequence[str]) -> str:
        """Render a prompt as the Go template of :meth:`in_go` would. The first and last turns are the user's."""
        text = self.start if system is None else self.to_system + system + self.from_system
        gaps = islice(cycle([self.to_answer, self.from_answer]), len(turns) - 1)
        return text + "".join(turn + gap for turn, gap in zip(turns, [*gaps, self.end], strict=True))

    def in_go(self, system: str | None) -> str:
        """Write the layout as a Go template. ``system`` is the default for conversations without a system message."""
        start = self.start if system is None else self.to_system + system + self.from_system
        # In Go, "gt (len (slice $.Messages $i)) 1" means that another message follows this one.
        return f"""{{{{ if .System }}}}{_to_go(self.to_system)}{{{{ .System }}}}{_to_go(self.from_system)}
{{{{- else }}}}{_to_go(start)}{{{{ end }}}}
{{{{- range $i, $message := .Messages }}}}
{{{{- if eq .Role "assistant" }}}}{{{{ .Content }}}}
{{{{- if gt (len (slice $.Messages $i)) 1 }}}}{_to_go(self.from_answer)}{{{{ end }}}}
{{{{- else if ne .Role "system" }}}}{{{{ .Content }}}}
{{{{- if gt (len (slice $.Messages $i)) 1 }}}}{_to_go(self.to_answer)}{{{{ else }}}}{_to_go(self.end)}{{{{ end }}}}
{{{{- end }}}}
{{{{- end }}}}"""


def write_modelfile(model: Any, tokenizer: Any, directory: Path) -> None:
    """Add the Modelfile to the directory of a saved language model, and the name that its GGUF file needs."""
    _name_for_converter(tokenizer, directory)
    eos_ids = model.generation_config.eos_token_id
    eos_ids = eos_ids if isinstance(eos_ids, list) else [eos_ids]
    tokens = [tokenizer.decode([token]) for token in eos_ids if token is not None]
    lines = _modelfile_lines(tokenizer, tokens, has_parser=model.config.model_type.startswith(PARSED_BY_OLLAMA))
    (directory / MODELFILE).write_text("\n".join(lines) + "\n", encoding="utf-8", newline="\n")


def _name_for_converter(tokenizer: Any, directory: Path) -> None:
    """Name a model "phi3" if it has Phi-3's tokenizer. Only then does llama.cpp drop spaces after special tokens.

    The converter takes the name from config.json, and otherwise from the folder.
    """
    rstrip_by_token = {token.content: token.rstrip for token in getattr(tokenizer, "added_tokens_decoder", {}).values()}
    if rstrip_by_token.get("<|end|>") and rstrip_by_token.keys() >= _PHI_3_TOKENS:
        file = directory / "config.json"
        config = json.loads(file.read_bytes()) | {"_name_or_path": "phi3"}  # the converter turns phi-3 into "Phi 3"
        write_sorted_json(file, config)


def _modelfile_lines(tokenizer: Any, end_tokens: Sequence[str], *, has_parser: bool) -> Iterator[str]:
    """Yield the lines of a Modelfile. ``has_parser``: whether Ollama picks a parser for this model by itself."""
    tokenizer = as_exported(tokenizer)
    system, layout = getattr(tokenizer, "init_kwargs", {}).get(SYSTEM), layout_of(tokenizer)
    if system and layout and _is_trimmed(system, ConversationTemplate(tokenizer)):
        system = system.strip()  # as the chat template does

    yield "# For Ollama. In this directory:"
    yield f"#   python llama.cpp/convert_hf_to_gguf.py . --outtype q8_0 --outfile {GGUF}"
    yield "#   ollama create NAME"
    if getattr(tokenizer, "init_kwargs", {}).get(TOOL_FORM):
        yield "# The model was trained with tools, which this file does not support. See README.md."
    yield f"FROM ./{GGUF}"

    # The chat template and the system message.
    if layout:
        system_in_template = None if _can_quote(system or "") else system  # if the SYSTEM line cannot express it
        yield f'TEMPLATE """{layout.in_go(system_in_template)}"""'
        if not has_parser:
            # From 0.30, Ollama prefers the GGUF's template if that knows tools or thoughts, and then turns thinking on.
            yield "# Keep the next line: without a parser, Ollama may ignore the template above."
            # A reasoning parser treats all text before </think> as thoughts, so the prompt must open <think>.
            yield f"PARSER {'qwen3-vl-thinking' if trailing_opening_tag(layout.end) == THINK else 'passthrough'}"
    elif tokenizer.chat_template:
        yield "# The chat template could not be translated, so Ollama chooses one. Check it with raft compare."
    else:
        yield "TEMPLATE {{ .Prompt }}"
    if system and _can_quote(system):
        yield f'SYSTEM """{system}"""'
    elif system and not layout:
        yield f"# Send this system message, which a Modelfile cannot express: {json.dumps(system)}"

    # The stop strings and the decoding settings.
    for text in filter(None, dict.fromkeys([*end_tokens, *stop_strings(tokenizer)])):
        if _can_quote(text):
            yield f'PARAMETER stop """{text}"""'
        else:
            yield f"# Send this stop string, which a Modelfile cannot express: {json.dumps(text)}"
    yield "PARAMETER repeat_penalty 1"
    task = ModelTask.of_tokenizer(tokenizer)
    if task is None:
        return
    if task.context:
        yield f"PARAMETER num_ctx {task.context}"
    yield f"PARAMETER top_p {task.top_p}"
    yield f"PARAMETER top_k {task.top_k}"
    if task.temperature is not None:
        yield f"PARAMETER temperature {task.temperature}"
        yield f"PARAMETER num_predict {task.max_new_tokens}"


def _is_trimmed(system: str, template: ConversationTemplate) -> bool:
    """Whether the chat template strips the white space around the system message."""
    conversations = (
        [{"role": "system", "content": text}, {"role": "user", "content": _USER}] for text in (system, system.strip())
    )
    return len({*map(template.render_prompt, conversations)}) == 1


def layout_of(tokenizer: Any) -> Layout | None:
    """Find the layout of a tokenizer's chat template; None if no layout reproduces the template's prompts."""
    if not tokenizer.chat_template:
        return None
    template = ConversationTemplate(tokenizer)
    adds_bos = tokenizer.bos_token and tokenizer("a").input_ids[:1] == [tokenizer.bos_token_id]

    def render(system: str | None, turns: Sequence[str]) -> str:
        messages = [{"role": role, "content": text} for role, text in zip(cycle(["user", "assistant"]), turns)]
        text = template.render_prompt([{"role": "system", "content": system}, *messages] if system else messages)
        return text.removeprefix(tokenizer.bos_token) if adds_bos else text  # Ollama adds it

    with suppress(UserError, ValueError, TypeError):  # the template rejects, repeats or omits a message
        layout = _split_at_markers(render(_SYSTEM, [_USER]), render(None, [_USER, _ANSWER, _NEXT]))
        # Test the layout on other conversations: with and without a system message, and with one and five turns.
        for system, turns in product((None, "Zero"), (["One"], ["One", "Two", "Three", "Four", "Five"])):
            if layout.render(system, turns) != render(system, turns):
                return None
        return layout
    return None


def _split_at_markers(with_system: str, with_answer: str) -> Layout:
    """Read a layout from two rendered prompts. Raise ValueError if a marker that it splits at is missing.

    Args:
        with_system: to_system, _SYSTEM, from_system, _USER, end.
        with_answer: start, _USER, to_answer, _ANSWER, from_answer, _NEXT, end.
    """
    to_system, after_system = with_system.split(_SYSTEM)
    from_system = after_system.partition(_USER)[0]
    start, after_user = with_answer.split(_USER)
    to_answer, after_answer = after_user.split(_ANSWER)
    from_answer, end = after_answer.split(_NEXT, 1)
    return Layout(start, to_system, from_system, to_answer, from_answer, end)


def _to_go(text: str) -> str:
    """Write a text as a Go string literal, escaping every character that a Modelfile would change."""

    def escape(char: str) -> str:
        if char in _GO_ESCAPES:
            return _GO_ESCAPES[char]
        return char if char.isprintable() else f"\\U{ord(char):08x}"

    return '{{ "' + "".join(map(escape, text)) + '" }}'


def _can_quote(text: str) -> bool:
    """Whether a text stays the same between triple quotes: a Modelfile has no escapes, and drops unusual spaces."""
    return '"""' not in text and all(char.isprintable() or char in "\n\t" for char in text)
