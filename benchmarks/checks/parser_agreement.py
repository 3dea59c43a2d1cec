"""Compare the calls that the toolkit reads with those that the clients of vLLM and llama-server get.

    python benchmarks/checks/parser_agreement.py MODEL SAMPLES LLAMA_CPP

SAMPLES is a file of ``raft sample`` for prompts with tools, which MODEL has written in the form of Hermes. LLAMA_CPP
is the source of llama.cpp, which has the chat templates of other families. It needs vLLM, and llama-server on PATH.

Each family gets two calls of the samples in its own form, and near misses of them. vLLM's parsers run in this process.
llama-server runs a model without weights, in which each text is one token that a request can force.
"""

import argparse
import json
import logging
import os
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

from transformers import AutoTokenizer

ROOT = Path(__file__).resolve().parents[2]
if str(ROOT) not in sys.path:
    sys.path.insert(0, str(ROOT))

from raft.data.chat.templates import ConversationTemplate  # noqa: E402
from raft.data.chat.thoughts import END_THINK, unclosed_thoughts_in  # noqa: E402
from raft.data.chat.tool_calls import UNREADABLE, Call, Schema, schemas_of, with_tools  # noqa: E402
from raft.data.chat.tool_formats import with_served_order  # noqa: E402
from raft.rollout.samples import Sample  # noqa: E402
from raft.runs.files import read_jsonl  # noqa: E402
from tests.other_programs.real_programs import posted, running  # noqa: E402
from tests.processes import free_port  # noqa: E402

FAMILIES = {  # a chat template in llama.cpp, and vLLM's parser for it
    "Qwen-Qwen2.5-7B-Instruct": "hermes",
    "meta-llama-Llama-3.1-8B-Instruct": "llama3_json",
    "mistralai-Mistral-Nemo-Instruct-2407": "mistral",
    "Qwen3-Coder": "qwen3_coder",
    "GLM-4.7-Flash": "glm47",
    "MiniMax-M2": "minimax_m2",
    "google-gemma-4-31B-it": "gemma4",
    "LFM2.5-8B-A1B": "lfm2",
}
QUESTION = [{"role": "user", "content": "Help me."}]
MARK = re.compile(r"<[^<>]*>|\[[A-Z_]+\]|[{}\[\]()]")
Case = tuple[str, list[Schema]]
Reader = Callable[[str, list[Schema]], list[Call] | None]  # None: the server's grammar rules the text out


def near_misses(text: str) -> Iterator[str]:
    """Yield a text with one slip, or one harmless change."""
    for mark in MARK.finditer(text):
        yield from (text[: mark.start()] + new + text[mark.end() :] for new in ("", mark[0] * 2))
    yield from (f"I look.\n{text}", f"{text}\nDone.", f"```\n{text}\n```", f"{text}\n{text}", text[: len(text) // 2])
    changes = [('"', "'"), (": ", ":"), (", ", " ,\n"), ("\n", ""), ("arguments", "parameters"), ("}", ",}")]
    yield from (text.replace(old, new) for old, new in changes)
    yield re.sub(r'\{("name": "\w+"), (.*)\}', r"{\2, \1}", text)
    yield re.sub(r'\{"name', '{"type": "function", "name', text)


def as_calls(functions: Sequence[dict[str, Any]]) -> list[Call]:
    """Read calls as a client does."""
    try:
        calls = [Call(one["name"], json.loads(one["arguments"])) for one in functions]
    except ValueError:
        return []
    return calls if all(isinstance(call.arguments, dict) for call in calls) else []


def as_tools(schemas: list[Schema]) -> list[dict[str, Any]]:
    """Write schemas for a request."""
    return [{"type": "function", "function": schema} for schema in schemas]


def of_vllm(name: str, tokenizer: Any) -> Reader:
    """Make a reader of one of vLLM's parsers."""
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
    from vllm.tool_parsers import ToolParserManager

    def read(text: str, schemas: list[Schema]) -> list[Call]:
        request = ChatCompletionRequest(model="model", messages=QUESTION, tools=as_tools(schemas))
        parsed = ToolParserManager.get_tool_parser(name)(tokenizer, request.tools).extract_tool_calls(text, request)
        return as_calls([call.function.model_dump() for call in parsed.tool_calls])

    return read


def write_model(file: str, texts: Sequence[str]) -> dict[str, int]:
    """Write a GGUF file whose logits are all zero, and return the token ID of each text."""
    import gguf
    import numpy as np

    tokens = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), "\u2581", *texts]
    writer, width = gguf.GGUFWriter(file, "llama"), 32
    sizes = {"context_length": 2**15, "embedding_length": width, "block_count": 1, "feed_forward_length": width}
    for key, size in (sizes | {"attention.head_count": 1}).items():
        writer.add_uint32(f"llama.{key}", size)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("llama")
    writer.add_token_list(tokens)
    writer.add_token_types([2, 3, 3] + [6] * 256 + [1] * (1 + len(texts)))
    writer.add_add_space_prefix(False)
    shapes = {"token_embd": (len(tokens), width), "output_norm": (width,)}
    shapes |= {f"blk.0.{name}_norm": (width,) for name in ("attn", "ffn")}
    for name in ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"):
        shapes[f"blk.0.{name}"] = (width, width)
    for name, shape in shapes.items():
        writer.add_tensor(f"{name}.weight", np.zeros(shape, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return {text: token for token, text in enumerate(tokens)}


@contextmanager
def of_llama_server(template: str, texts: Sequence[str]) -> Iterator[Reader]:
    """Start llama-server with a chat template, and yield a reader that makes it sample one of these texts."""
    port = free_port()

    def read(text: str, schemas: list[Schema]) -> list[Call] | None:
        forced = {"logit_bias": [[tokens[text], 60], [tokens["</s>"], 30]], "presence_penalty": 60, "temperature": 0}
        request = {"messages": QUESTION, "tools": as_tools(schemas), "parallel_tool_calls": True, "max_tokens": 3}
        request |= {"tool_choice": "required", "logprobs": True}  # so the grammar applies from the first token
        try:
            reply = posted(f"127.0.0.1:{port}", "/v1/chat/completions", request | forced)
        except HTTPError:  # it cannot parse the tokens that it has sampled instead
            return None
        sampled = [token["id"] for token in reply["choices"][0]["logprobs"]["content"]]
        if sampled not in ([tokens[text]], [tokens[text], tokens["</s>"]]):
            return None
        return as_calls([call["function"] for call in reply["choices"][0]["message"].get("tool_calls", [])])

    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        tokens = write_model("model.gguf", texts)
        Path("template.jinja").write_text(template, encoding="utf-8")
        line = f"llama-server --model model.gguf --chat-template-file template.jinja --host 127.0.0.1 --port {port}"
        with running(f"{line} --parallel 1 --reasoning off", f"127.0.0.1:{port}", os.environ):
            yield read


def compare(name: str, parser: str, template: ConversationTemplate, cases: Sequence[Case]) -> int:
    """Print a row of the table and each call that a client would not get. Return the number of those."""
    counts, tokenizer = Counter[str](), template.tokenizer
    with of_llama_server(tokenizer.chat_template, [*dict.fromkeys(text for text, _ in cases)]) as llama_server:
        readers = {"vLLM": of_vllm(parser, tokenizer), "llama-server": llama_server}
        for text, schemas in cases:
            tokens = tokenizer.encode(text, add_special_tokens=False)
            calls = template.tool_turns.read(with_tools(QUESTION, schemas), tokens)[1]
            ours = [call for call in calls if call.name != UNREADABLE]
            counts["accepted"] += bool(ours)
            for server, read in readers.items():
                theirs = read(text, schemas)
                outcome = "ruled out" if theirs is None else "lost"
                outcome = "same" if (theirs or []) == ours else outcome if ours else "stricter"
                counts[f"{server} {outcome}"] += 1
                if outcome == "lost":
                    print(f"  {server} gives {theirs} for {text!r}")
    print(f"{name}: {len(cases)} texts, " + ", ".join(f"{key} {count}" for key, count in sorted(counts.items())))
    return counts["vLLM lost"] + counts["llama-server lost"]


def with_template(model: str, file: Path) -> ConversationTemplate:
    """Give a model's tokenizer another chat template, and that template's tags as tokens."""
    tokenizer = AutoTokenizer.from_pretrained(model)
    tokenizer.chat_template = file.read_text(encoding="utf-8")
    tokenizer.add_tokens(re.findall(r'<\|"\|>|</?[|\w:]{3,30}>|\[[A-Z_]{4,20}\]', tokenizer.chat_template))
    tokenizer.add_tokens(re.findall(r"<\|eot_id\|>|<turn\|>|<\|im_end\|>|\[e~\[", tokenizer.chat_template), True)
    return ConversationTemplate(tokenizer)


def main() -> int:
    """Print the agreement for the samples, and for each family. Fail if a client would lose an accepted call."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("model", "samples", "llama_cpp"):
        parser.add_argument(name)
    options = parser.parse_args()
    sys.path.append(f"{options.llama_cpp}/gguf-py")
    logging.disable()  # vLLM logs a traceback for each call that it rejects

    own = ConversationTemplate(AutoTokenizer.from_pretrained(options.model))
    samples = [Sample.from_json(row, options.samples) for row in read_jsonl(Path(options.samples))]
    real = [(sample.response, schemas_of(sample.prompt.messages)) for sample in samples]
    num_lost = compare("samples", "hermes", own, real)

    calls = [(call, schemas_of(one.prompt.messages)) for one in samples for call in one.turns[0].calls]
    largest = {call.name: (call, schemas) for call, schemas in sorted(calls, key=lambda pair: len(pair[0].arguments))}
    largest.pop(UNREADABLE, None)
    for family, name in FAMILIES.items():
        template = with_template(options.model, Path(options.llama_cpp, "models/templates", f"{family}.jinja"))
        markup, cases = template.layout.markup, dict[str, list[Schema]]()
        closing = f"{END_THINK}\n\n" if unclosed_thoughts_in(template.render_prompt(QUESTION)) else ""
        for call, schemas in sorted(largest.values(), key=lambda pair: -len(pair[0].arguments))[:2]:
            text = markup.call_writer.write_bare_calls([with_served_order(call, schemas)], markup.stops).strip()
            cases |= {closing + one: schemas for one in (text, *near_misses(text))}
        num_lost += compare(family, name, template, [*cases.items()])
    return int(num_lost > 0)


if __name__ == "__main__":
    sys.exit(main())
