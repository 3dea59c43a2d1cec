"""The part of a model's card that starts a server whose defaults are the prompt and the decoding of the run."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from raft.core import json_file
from raft.core.folders import entries
from raft.data.chat._served_tools import HERMES, OWN_SYNTAX, TAGS
from raft.models._positions import LENGTH, context_in, scaling_of, text_part
from raft.models._quantised_record import UPDATE_KEY, bits_for_other_programs, record_of
from raft.models._task import USUAL_CONTEXT, ModelTask
from raft.models.adapter_settings import beyond_plain

WITHOUT_BOS = "--override-kv tokenizer.ggml.add_bos_token=bool:false"
_VLLM_RANKS = (8, 16, 32, 64, 128, 256, 320, 512)  # --max-lora-rank takes no values between these


def commands(
    directory: Path, name: str, task: ModelTask, adapter: Mapping[str, Any], base: str, tool_form: object = None
) -> str:
    """Format the commands for vLLM and llama.cpp, and what Ollama's clients must send.

    Args:
        name: under which readers find the model in ``directory``.
        adapter, base: the contents of adapter_config.json, empty for a full model, and the name of its base model.
        tool_form: as the model records it, if it was trained with tools.
    """
    decoding = {"top_p": task.top_p, "top_k": task.top_k, "min_p": 0}
    sent = f"`top_p` {task.top_p:g}"
    if task.temperature is not None:
        decoding, sent = {"temperature": task.temperature} | decoding, f"`temperature` {task.temperature:g} and {sent}"

    vllm = 'vllm serve "$model" --served-model-name aligned'
    rank = max([adapter.get("r", 0), *(adapter.get("rank_pattern") or {}).values()])
    limit = next((limit for limit in _VLLM_RANKS if limit >= rank), None)
    merging = " First merge the adapter with `raft merge --dtype bf16`."
    needs_other_base = bits_for_other_programs(directory) or record_of(directory).get(UPDATE_KEY)
    if adapter and (limit is None or beyond_plain(adapter) or needs_other_base):
        name = "MERGED"
    elif adapter:
        merging = merging.replace("First", "For llama.cpp and Ollama, first")
        vllm = f'vllm serve {shlex.quote(base)} --enable-lora --max-lora-rank {limit} --lora-modules aligned="$model"'
        vllm += ' --tokenizer "$model" --generation-config "$model"'
    vllm += f" --override-generation-config '{json.dumps(decoding)}'"  # vLLM ignores do_sample
    if tool_form in (HERMES, OWN_SYNTAX):
        vllm += f" --enable-auto-tool-choice --tool-call-parser {'hermes' if tool_form == HERMES else 'PARSER'}"
    if "--enable-lora" in vllm and base != adapter.get("base_model_name_or_path"):  # cards have no absolute paths
        vllm += "  # complete the path of the base model"

    flags = (f"--{key.replace('_', '-').replace('temperature', 'temp')} {value:g}" for key, value in decoding.items())
    llama = f"llama-server --model model.gguf {' '.join(flags)}{' --reasoning off' * _starts_thinking(directory)}"
    if task.context:
        llama += f" --ctx-size {task.context} --parallel 1"  # parallel requests share the context, and would fail
    llama += f" {WITHOUT_BOS}" * task.omits_bos
    lines = [
        f"Either command starts a server with the prompt format and decoding of the run.{merging * bool(adapter)}",
        "",
        "```bash",
        f"model={shlex.quote(name)}",
        vllm,
        f"{llama}  # after llama.cpp's convert_hf_to_gguf.py",
        "```",
        "",
        _on_tools(tool_form)
        or f"For Ollama, use the `Modelfile`. Its `/v1` ignores two of that file's settings, so send {sent} there.",
        *(f"\n**Warning:** {loss}" for loss in lost_in_gguf(directory, task.context)),
    ]
    if task.omits_bos:
        lines.append("\n**Warning:** Ollama adds a BOS token to each prompt, which training did not have.")
    return "\n".join(lines)


def lost_in_gguf(directory: Path, context: int | None) -> Iterator[str]:
    """Yield a sentence for each part of a full model that llama.cpp's converter drops without a warning."""
    file, remedy = directory / "config.json", "Serve this model with vLLM or transformers."
    config = json_file.read_object(file) if file.is_file() else {}
    if config.get("model_type") in ("gemma", "gemma2") and config.get("tie_word_embeddings") is False:
        yield f"llama.cpp and Ollama ignore the trained output layer of this Gemma, and so write other text. {remedy}"
    if scaling_of(config).get("rope_type") == "dynamic" and not str(config.get("model_type")).startswith("hunyuan"):
        yield f"llama.cpp and Ollama ignore dynamic RoPE scaling, and so have only the original context. {remedy}"
    length = text_part(config).get(LENGTH) or 0  # some makers have multiplied it by the factor already
    wanted, is_linear = context_in(config), scaling_of(config).get("rope_type") == "linear"
    if is_linear and length < min(wanted or 0, context or USUAL_CONTEXT):
        yield f"llama.cpp and Ollama read only {length} tokens. Convert a copy whose `{LENGTH}` is {wanted}."
    if config.get("vision_config"):
        yield "The GGUF file has only the text part. For images, also run the converter with `--mmproj`."


def _on_tools(tool_form: object) -> str:
    if tool_form == TAGS:
        return (
            "The model was trained to call tools in tags that servers do not parse, and its chat template ignores "
            "`tools`. Use `raft chat --tools`, or train its base model again."
        )
    if tool_form not in (HERMES, OWN_SYNTAX):
        return ""
    parser = " Replace PARSER by vLLM's parser for the base model." if tool_form == OWN_SYNTAX else ""
    return (
        "The model was trained with tools. Send their schemas as `tools` with each request, and read the reply's "
        f"`tool_calls`. In transformers, pass `tools=` with the messages.{parser} Ollama's `Modelfile` has no tools."
    )


def _starts_thinking(directory: Path) -> bool:
    """Whether ``enable_thinking=True``, which llama-server passes by default, changes the saved model's prompts."""
    files = entries(directory, "chat_template.jinja") or entries(directory, "tokenizer_config.json")
    if not any(b"enable_thinking" in file.read_bytes() for file in files):
        return False
    from jinja2 import TemplateError
    from transformers import PreTrainedTokenizerFast

    with suppress(OSError, ValueError, TypeError, TemplateError):  # raft compare still finds the difference
        tokenizer: Any = PreTrainedTokenizerFast.from_pretrained(directory)
        asked, options = [{"role": "user", "content": "Hi"}], {"tokenize": False, "add_generation_prompt": True}
        own = tokenizer.apply_chat_template(asked, **options)
        return bool(own != tokenizer.apply_chat_template(asked, enable_thinking=True, **options))
    return False
