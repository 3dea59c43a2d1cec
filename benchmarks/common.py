"""Shared by the peers: the workload, timing, prompts and models."""

import io
import resource
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Literal

from raft.core.config import require
from raft.core.flags import Group, argument

Precision = Literal["bf16", "autocast", "fp32"]
"""Precision of the peers: bf16 weights, fp32 weights under torch.autocast to bf16, or fp32."""
WEIGHTS = {"bf16": "bfloat16", "autocast": "float32", "fp32": "float32"}


class Work(Group):
    """Work: the same for every peer"""

    model_name_or_path: str = argument("HuggingFaceTB/SmolLM2-135M-Instruct", "Model to train.")
    reward_model_or_path: str = argument("data/reward_models/harmless", "Reward model: classifier or LoRA adapter.")
    reward_base_model: str | None = argument(None, "Base model of a LoRA reward adapter. Default: the adapter's own.")
    dataset_path: str = argument("data/prompts/train.jsonl", "Prompts.")
    num_prompts: int = argument(16, "b: prompts per iteration.")
    num_samples_per_prompt: int = argument(4, "k: responses per prompt.")
    output_max_length: int = argument(64, "Maximum response length in tokens; EOS can end a response earlier.")
    prompt_max_length: int = argument(256, "Drop prompts longer than this many tokens.")
    learning_rate: float = argument(1e-5, "Learning rate.")
    iterations: int = argument(3, "Timed iterations.")
    warm_up: bool = argument(True, "Run an iteration first that is not counted.")
    num_eval_prompts: int = argument(96, "Held-out prompts of this toolkit's evaluation, which is reported separately.")
    seed: int = argument(0, "Seed.")
    cache_implementation: str | None = argument(
        None, "KV cache of transformers' generate in TRL, such as static. Default: its own choice."
    )

    def check(self) -> None:
        for name in ("num_prompts", "output_max_length", "iterations", "num_eval_prompts"):
            require(getattr(self, name) >= 1, f"--{name}: got {getattr(self, name)}, expected an integer >= 1.")
        k = self.num_samples_per_prompt
        require(k >= 2, f"--num_samples_per_prompt: got {k}, expected an integer >= 2 (GRPO compares responses).")

    @property
    def num_iterations(self) -> int:
        """Number of iterations, warm-up included."""
        return self.iterations + int(self.warm_up)

    def timed(self, values: Sequence[float]) -> list[float]:
        """Select the timed iterations from a list of all."""
        return list(values[int(self.warm_up) :])


@dataclass
class Measurement:
    """The measurement of one peer.

    Attributes:
        iterations: for every timed iteration, the wall-clock seconds of its phases and their ``total``, which includes
            time outside of the phases.
        warm_up: the same for the warm-up iteration; empty if there is none.
        response_tokens: mean response length in every timed iteration, EOS included.
        peak_rss_mib: largest resident memory of the process up to the last iteration.
        num_threads: torch's threads.
        apart: seconds of work outside of the iterations.
    """

    iterations: list[dict[str, float]]
    warm_up: dict[str, float]
    response_tokens: list[float]
    peak_rss_mib: float
    num_threads: int
    apart: dict[str, float] = field(default_factory=dict)


class Stopwatch:
    """Times iterations and their phases."""

    def __init__(self) -> None:
        self.laps: list[dict[str, float]] = []
        self.peak_rss_mib = 0.0
        self.start()

    def start(self) -> None:
        """Start an iteration."""
        self._phases: dict[str, float] = {}
        self._begin = time.perf_counter()

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Add the time spent inside to a phase."""
        begin = time.perf_counter()
        yield
        self.add(name, time.perf_counter() - begin)

    def add(self, name: str, seconds: float) -> None:
        """Add seconds to a phase."""
        self._phases[name] = self._phases.get(name, 0.0) + seconds

    def lap(self) -> None:
        """End an iteration and start the next."""
        self.laps.append(self._phases | {"total": time.perf_counter() - self._begin})
        self.note_memory()
        self.start()

    def note_memory(self) -> None:
        """Record the process's peak memory so far."""
        self.peak_rss_mib = peak_rss_mib()

    def measurement(
        self, work: Work, response_tokens: Sequence[float], apart: dict[str, float] | None = None
    ) -> Measurement:
        """Return the measurement; ``response_tokens`` has one number per iteration, warm-up included."""
        import torch

        return Measurement(
            iterations=self.laps[int(work.warm_up) :],
            warm_up=self.laps[0] if work.warm_up else {},
            response_tokens=work.timed(response_tokens),
            peak_rss_mib=self.peak_rss_mib,
            num_threads=torch.get_num_threads(),
            apart=apart or {},
        )


def peak_rss_mib() -> float:
    """Largest resident memory of this process so far."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak / (2**20 if sys.platform == "darwin" else 2**10)


@contextmanager
def silence() -> Iterator[None]:
    """Silence a peer's output, progress bars included; exceptions still pass."""
    from transformers.utils import logging

    logging.set_verbosity_error()
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        yield


# ---------------------------------------------------------------- commands and processes


def command_line(settings: Mapping[str, Any]) -> list[str]:
    """Convert settings to flags: a switch for a bool, nothing for None and empty lists."""
    flags: list[str] = []
    for name, value in settings.items():
        if isinstance(value, bool):
            flags.append(f"--{name}" if value else f"--no_{name}")
        elif isinstance(value, list):
            flags += [f"--{name}", *map(str, value)] if value else []
        elif value is not None:
            flags += [f"--{name}", str(value)]
    return flags


def run_raft(command: str, *arguments: str) -> str:
    """Run a ``raft`` command in this process, as from a command line; return its output.

    Raises:
        RuntimeError: if it fails, with the end of its output.
    """
    from raft.cli import main as cli

    output, errors = io.StringIO(), io.StringIO()
    with redirect_stdout(output), redirect_stderr(errors):
        code = cli.main([command, *arguments])
    if code:
        raise RuntimeError(f"raft {command} {' '.join(arguments)} exited with {code}: {errors.getvalue()[-3000:]}")
    return output.getvalue()


def in_own_process[Result](function: Callable[..., Result], *arguments: Any) -> Result:
    """Call a function in a new process, so that calls do not share memory, threads or settings.

    The process is forked where that is safe, which saves the imports; GPU drivers do not survive a fork.
    """
    import torch

    forks = sys.platform == "linux" and not torch.cuda.is_available()
    with ProcessPoolExecutor(1, mp_context=get_context("fork" if forks else "spawn")) as pool:
        return pool.submit(function, *arguments).result()


# ---------------------------------------------------------------- data and models


def prompt_batches(work: Work, tokenizer: Any) -> list[list[list[dict[str, str]]]]:
    """The prompts that this toolkit samples, as messages: b per iteration."""
    from raft.data.chat.templates import ConversationTemplate
    from raft.data.loading import load_rows
    from raft.rollout.prompts import draw_prompts, encode_prompts

    rows = load_rows(work.dataset_path, kinds={"prompt"}).rows
    template = ConversationTemplate(tokenizer)
    prompts, _ = encode_prompts(rows, template, max_length=work.prompt_max_length, flag="--dataset_path")
    b, num_iterations = work.num_prompts, work.num_iterations
    drawn = draw_prompts(len(prompts), seed=work.seed, cursor=0, count=b * num_iterations)
    messages = [[dict(message) for message in prompts[i].messages] for i in drawn]
    return [messages[b * i : b * (i + 1)] for i in range(num_iterations)]


def load_tokenizer(path: str) -> Any:
    """Load a tokenizer with a pad token."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(path)
    if tokenizer.pad_token is None:
        tokenizer.pad_token = tokenizer.eos_token
    return tokenizer


def classifier_of(work: Work, precision: Precision) -> tuple[Any, Any]:
    """Load the reward model in a peer's precision, with its tokenizer. A LoRA adapter is merged into its base."""
    import torch
    from transformers import AutoModelForSequenceClassification

    from raft.models.adapter_settings import adapter_base

    path = work.reward_model_or_path
    is_adapter = (Path(path) / "adapter_config.json").is_file()
    base = adapter_base(path, base=work.reward_base_model) if is_adapter else path
    classifier: Any = AutoModelForSequenceClassification.from_pretrained(base, num_labels=1, dtype=torch.float32)
    if is_adapter:
        from peft import PeftModel

        classifier = PeftModel.from_pretrained(classifier, path).merge_and_unload()
    tokenizer = load_tokenizer(path if (Path(path) / "tokenizer_config.json").is_file() else base)
    classifier.config.pad_token_id = tokenizer.pad_token_id
    return classifier.to(torch.float32 if precision == "fp32" else torch.bfloat16).eval(), tokenizer
