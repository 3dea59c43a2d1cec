"""Write the model card's Python example, which runs a language model without the toolkit. Does not import torch.

The example repeats the model's *task* (``ModelTask``): how its run built prompts and decoded responses.
"""

import json
import os
import re
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

from raft.core.text_files import entries
from raft.data.chat.markup import STOP_STRINGS, SYSTEM
from raft.data.chat.tool_formats import TOOL_FORM
from raft.data.rows import CHOICE_COLUMNS, plain_name
from raft.models import serving
from raft.models.adapter_settings import bits_for_other_programs
from raft.models.model_files import GENERATION, main_dtype, read_optional_json
from raft.models.saved_task import ModelTask
from raft.models.tokenizer import TOKENIZER_CONFIG

_EXAMPLE_MESSAGE = "How do I get over jet lag?"
_EXAMPLE_SCHEMA = "CREATE TABLE flights (origin TEXT, hours INTEGER);"
_PIPELINE_CALL = 'chat = pipeline("text-generation", '


def usage_card(directory: Path, place: Path) -> str:
    """Format a model card without results. The model is in ``directory`` now, and will be moved to ``place``."""
    return f"# {place.name}\n\n{answering_example(directory, without_private_paths(str(place)))}\n"


def answering_example(directory: Path, name: str, *, system: str | None = None, task: ModelTask | None = None) -> str:
    """Format the code that uses and serves the model or adapter in ``directory``, which readers find as ``name``.

    Args:
        system, task: fallbacks, used if the model's files record no system message or task.
    """

    settings = read_optional_json(directory / TOKENIZER_CONFIG)
    adapter = read_optional_json(directory / "adapter_config.json")
    task = ModelTask.read(settings, directory) or task or ModelTask()
    code = python_example(
        name,
        is_adapter=bool(adapter),
        system=settings.get(SYSTEM) or system,
        ends=read_optional_json(directory / GENERATION).get("eos_token_id"),
        stop=settings.get(STOP_STRINGS) or (),
        chats=any(entries(directory, "*chat_template*")) or bool(settings.get("chat_template")),
        task=task,
        dtype="bfloat16" if main_dtype(directory) == "BF16" else "float32",  # weights are saved as they were trained
        bits=bits_for_other_programs(directory),
    )
    base = without_private_paths(str(adapter.get("base_model_name_or_path")))
    return f"{code}\n\n{serving.server_commands(directory, name, task, adapter, base, settings.get(TOOL_FORM))}"


def python_example(
    published_as: str,
    *,
    is_adapter: bool,
    system: str | None = None,
    ends: int | list[int] | None = None,
    stop: Sequence[str] = (),
    chats: bool = True,
    task: ModelTask | None = None,
    dtype: str = "float32",
    bits: object = 0,
) -> str:
    """Format a Python snippet that answers a message; transformers loads adapters too if peft is installed.

    Args:
        published_as: the path or hub name under which readers find the model.
        ends, stop: the token IDs and the strings that end a response.
        chats: whether the model has a chat template; otherwise it continues a text.
        dtype: the dtype in which the snippet loads an adapter's base model.
        bits: 4 or 8 if the snippet must quantise that base, as the run did; otherwise 0.
    """
    task, name = task or ModelTask(), _literal(published_as)
    imports = ["pipeline"]
    lines: list[str] = []  # the snippet after its import

    # Write the code that builds the pipeline.
    arguments = [name]
    model_kwargs: list[str] = []
    if is_adapter:  # by default, transformers takes the tokenizer and the generation settings from the adapter's base
        arguments += [f"tokenizer={name}", f'dtype="{dtype}"']
    arguments.append('device_map="auto"')
    if is_adapter and ends is not None:
        imports.insert(0, "GenerationConfig")
        model_kwargs.append(f'"generation_config": GenerationConfig(eos_token_id={ends}),  # not that of the base')
    if bits:
        imports.insert(0, "BitsAndBytesConfig")
        model_kwargs.append(f'"quantization_config": BitsAndBytesConfig({quantization_code(bits, dtype)}),')
    if model_kwargs:
        lines += ["own = {", *(f"    {line}" for line in model_kwargs), "}"]
        arguments.append("model_kwargs=own")
    if task.generate_options:
        decoding = ", ".join(f'"{key}": {value}' for key, value in task.generate_options.items())
        lines.append(f"decoding = {{{decoding}}}  # as measured")
        arguments.append("**decoding")
    lines.append(f"{_PIPELINE_CALL}{', '.join(arguments)})  # {needed_packages(is_adapter, bits)}")

    # Write the code that calls it.
    options = f"max_new_tokens={task.max_new_tokens or 64}"
    if stop:
        lines.append(f"stop = {_literal([*stop])}  # as in training")
        options += ", stop_strings=stop, tokenizer=chat.tokenizer"
    if chats:
        lines += [*_message_lines(task, system), *_answer_lines(task, options)]
    else:
        lines.append(f'answer = chat("The sea is", return_full_text=False, {options})[0]["generated_text"]')
    if stop:
        lines.append("answer = min((answer.split(text)[0] for text in stop), key=len)")
    code = ["```python", f"from transformers import {', '.join(imports)}\n", *lines, "print(answer.strip())", "```"]
    return "\n".join(code) + _client_instructions(task, system, stop)


def needed_packages(is_adapter: bool, bits: object) -> str:
    """Name the packages that a snippet needs in addition to transformers; peft installs accelerate."""
    package = "peft" if is_adapter else "accelerate"
    return f"with {package} and bitsandbytes installed" if bits else f"with {package} installed"


def quantization_code(bits: object, dtype: str) -> str:
    """Format the arguments of ``BitsAndBytesConfig`` that come closest to ``raft.models.quantization``."""
    if bits == 8:
        return "load_in_8bit=True"
    nf4 = 'bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True'
    return f'load_in_4bit=True, {nf4}, bnb_4bit_compute_dtype="{dtype}"'


def _message_lines(task: ModelTask, system: str | None) -> Iterator[str]:
    """Yield the code that builds the conversation as training did."""
    template, content = task.template, _literal(_EXAMPLE_MESSAGE)
    if template:  # build an example row, and join its columns (``paths``) with the template's literal ``texts``
        yield "row = {  # as texts: a list of texts has one on each line, and other lists and objects are JSON"
        for path in dict.fromkeys(template.paths):
            yield f"    {_literal(path)}: {_literal(_sample_value(path))},"
        yield "}"
        # The template "Q: {question}" gives the code "Q: " + row["question"].
        parts = [_literal(template.texts[0])]
        for path, text in zip(template.paths, template.texts[1:], strict=True):
            parts += [f"row[{_literal(path)}]", _literal(text)]
        joined = " + ".join(part for part in parts if part != '""')
        yield f"prompt = ({joined}).strip()  # as in training"
        content = "prompt"
    if task.puts_schema_first:
        yield f"schema = {_literal(_EXAMPLE_SCHEMA)}  # of your database, each statement on a new line"
        content = f'schema + "\\n\\n" + {content}'
    yield "messages = ["
    if system:
        yield f'    {{"role": "system", "content": {_literal(system)}}},  # as in training'
    yield f'    {{"role": "user", "content": {content}}},'
    yield "]"


def _sample_value(path: str) -> str:
    """Make up a value for a column of the example row: a list of choices, a schema, or else a question."""
    if plain_name(path) in CHOICE_COLUMNS:
        return "A. Sleep\nB. Walk"
    return _EXAMPLE_SCHEMA if plain_name(path) == "schema" else _EXAMPLE_MESSAGE


def _answer_lines(task: ModelTask, options: str) -> Iterator[str]:
    """Yield the code that answers ``messages``."""
    if not (task.prefill or task.has_own_prefills):
        yield f'answer = chat(messages, {options})[0]["generated_text"][-1]["content"]'
        return
    remark = "as in training" if task.prefill else "write your own: in training, it differed between prompts"
    yield f"start = {_literal(task.rendered_prefill)}  # the start of the answer; {remark}"
    yield "text = chat.tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False) + start"
    yield f'answer = chat(text, add_special_tokens=False, return_full_text=False, {options})[0]["generated_text"]'


def _client_instructions(task: ModelTask, system: str | None, stop: Sequence[str]) -> str:
    """Format the paragraph on the parts of the task that a server does not apply by itself."""
    parts = {
        "the system message": system,
        "the filled prompt template": task.prompt_template,
        "the schema": task.sql_schema,
        "the start of the answer": task.prefill or task.has_own_prefills,
        "the stop strings": stop,
        f"`max_tokens` {task.max_new_tokens}": task.max_new_tokens,
    }
    needed = ", ".join(part for part, is_needed in parts.items() if is_needed)
    return f"\n\nIf you serve the model, send these with each request: {needed}." if needed else ""


def with_model_name(card: str, name: str) -> str:
    """Make the code in a model card load the model from another place, such as its new name on the hub."""
    # A reward model's card has the line `name = '...'` before it loads the tokenizer.
    card = re.sub(r"(?m)^name = .*(?=\ntokenizer = AutoTokenizer)", lambda _: f"name = {name!r}", card)
    # A language model's card has `chat = pipeline("text-generation", "NAME", ...`. An adapter's adds tokenizer="NAME".
    call = re.search(rf'(?m)^{re.escape(_PIPELINE_CALL)}(?P<name>".*?")[,)].*', card)
    if not call:
        return card
    card = card.replace(call[0], call[0].replace(call["name"], _literal(name), 2), 1)
    # Also replace the line `model=NAME` above `vllm serve`. Keep `model=MERGED`, which stands for a merged adapter.
    return re.sub(r"(?m)^model=(?!MERGED$).*(?=\n(?:\w+=1 )?vllm serve)", lambda _: f"model={shlex.quote(name)}", card)


def _literal(value: object) -> str:
    """Format texts as Python source on one line, without backticks, which would end the snippet."""
    return json.dumps(value, ensure_ascii=False).replace("`", "\\x60")


def without_private_paths(text: str) -> str:
    """Shorten each absolute path in a setting, since cards are published: /home/ann/models/rm becomes models/rm."""
    absolute_path = r"(?:^|(?<=[,=])|(?<=, ))/[^,]*"  # at the start, or after "," or "="; up to the next comma
    return re.sub(absolute_path, lambda match: _public_path(Path(match[0])), text)


def _public_path(path: Path) -> str:
    """Make a path relative to ``RAFT_CALLER_DIR``, from which a script was called, or else keep its last two parts.

    The relative path is not used if it would reveal the name of the home folder.
    """
    caller, home = Path(os.environ.get("RAFT_CALLER_DIR", "/")), Path(os.path.expanduser("~")).resolve()
    if caller in path.parents and caller not in (*home.parents, Path("/")):
        return str(path.relative_to(caller))
    return "/".join(path.parts[-2:]) if len(path.parts) > 2 else str(path)
