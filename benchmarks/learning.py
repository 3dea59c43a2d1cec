"""Shared by the benchmarks of what is learned: answers of a stored model, results that are kept, differences."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import ArrayLike
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.common import in_own_process
from raft.functional.statistics import mean_interval
from raft.models.pretrained import silence_libraries
from raft.rollout.decoding.backend import NativeBackend
from raft.rollout.decoding.generate import response_text
from raft.rollout.parameters import SamplingParams
from raft.runs.files import write_json

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SEARCH_SEED = 1000
BATCH = 128
Messages = list[dict[str, str]]


def conversation(system: str | None, *turns: str) -> Messages:
    """Write messages: the user's and the assistant's in turn."""
    messages = [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(turns)]
    return [{"role": "system", "content": system}, *messages] if system else messages


def answers(
    path: Path | str,
    prompts: Sequence[Messages],
    max_tokens: int,
    weights: torch.dtype = torch.bfloat16,
    stop: tuple[str, ...] = (),
) -> list[dict[str, str]]:
    """Answer greedily, with the weights as transformers loads them in a dtype; the arithmetic is fp32."""
    silence_libraries()
    tokenizer = AutoTokenizer.from_pretrained(path)
    model = AutoModelForCausalLM.from_pretrained(path, dtype=weights).float().eval()
    ids: Any = tokenizer.apply_chat_template([*prompts], add_generation_prompt=True, return_dict=False)
    backend, sampling, found = NativeBackend(tokenizer), SamplingParams(0, max_tokens=max_tokens, stop=stop), []
    with backend.sampling_from(nullcontext(model)):
        for start in range(0, len(ids), BATCH):
            rows = range(len(ids))[start : start + BATCH]
            found += backend.generate(ids, rows, [[0]] * len(rows), sampling)
    return [{"response": response_text(one, sampling, tokenizer), "finish_reason": one.finish_reason} for one in found]


def once(path: Path, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function in a process of its own, unless its result is in the JSON file ``path``."""
    if not path.is_file():
        print(f"measuring {path}", flush=True)
        write_json(path, {"result": in_own_process(function, *arguments)})
    return json.loads(path.read_text(encoding="utf-8"))["result"]


def difference(values: ArrayLike, baseline: ArrayLike, scale: float = 100, form: str = "+.1f") -> str:
    """Format the mean difference of (seeds, questions) or (questions,), with its 95% interval over the questions."""
    change = scale * (np.atleast_2d(values).mean(0) - np.atleast_2d(baseline).mean(0))
    interval = " to ".join(f"{end:{form}}" for end in mean_interval(change) or ())
    return f"{change.mean():{form}}" + (f" ({interval})" if interval else "")


def bits(texts: Sequence[str]) -> np.ndarray:
    """Read rows such as 0110, in which results store whether each answer was right."""
    return np.array([[*map(int, text)] for text in texts])


def print_table(*rows: Sequence[object]) -> None:
    """Print a Markdown table; the first row is its head."""
    for row in (rows[0], ["---"] * len(rows[0]), *rows[1:]):
        print("|", " | ".join(map(str, row)), "|")
