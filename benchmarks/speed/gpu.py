"""GPU efficiency of sampling, scoring and fine-tuning, for SmolLM2-135M and larger Llama shapes.

First the limits of the GPU are measured (a copy, a matrix product), then every rate is compared with them. A decode
step must read all weights and the KV cache once; a training step is limited by its matrix products. Larger shapes have
random weights, which do not affect speed. Results are written after every row.

    python benchmarks/speed/gpu.py                       # a few minutes on one GPU
    python benchmarks/speed/gpu.py --small               # smoke test, also on a CPU
"""

import gc
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ClassVar, Literal

from raft.core.flags import Group
from raft.core.settings import CommandConfig

ROOT = Path(__file__).resolve().parents[2]
if str(ROOT) not in sys.path:
    sys.path.insert(0, str(ROOT))

import torch  # noqa: E402

from raft.cli.arguments import parse  # noqa: E402
from raft.core import distributed  # noqa: E402
from raft.core.errors import UserError  # noqa: E402
from raft.core.flags import argument  # noqa: E402
from raft.runs.files import write_json  # noqa: E402
from raft.runs.provenance import environment  # noqa: E402

Part = Literal["sampling", "scoring", "sft", "backends"]
Way = Literal["raft", "generate"]

# hidden, layers, heads, key heads, MLP, vocabulary, tied
SHAPES = {"1b": (2048, 16, 32, 8, 8192, 128256, True), "7b": (4096, 32, 32, 32, 11008, 32000, False)}
SHAPES["tiny"] = (64, 2, 2, 1, 64, 512, True)


class Measuring(Group):
    """Measuring"""

    parts: list[Part] = argument(["sampling", "scoring", "sft"], "Parts to measure.")
    models: list[str] = argument(
        ["HuggingFaceTB/SmolLM2-135M-Instruct", "1b", "7b"], "Directories of models, or 1b and 7b: Llama shapes."
    )
    rows: list[int] = argument([64, 256, 1024], "Responses per batch.")
    ways: list[Way] = argument(["raft", "generate"], "The built-in sampler, or transformers' generate.")
    prompt_tokens: int = argument(64, "Tokens per prompt.")
    output_max_length: int = argument(128, "Tokens per response; EOS is masked until then.")
    num_samples_per_prompt: int = argument(8, "k: responses that share a prefill.")
    sft_length: int = argument(2048, "Tokens per training row.")
    sft_rows: int = argument(16, "Rows per optimizer step.")
    time_limit: float = argument(420.0, "Start no more rows after N seconds.")
    small: bool = argument(False, "Smoke test with tiny numbers.")
    results_file: str = argument("benchmarks/results/gpu.json", "File of the result.")


@dataclass(frozen=True)
class GpuConfig(CommandConfig):
    """Compare sampling, scoring and fine-tuning on one GPU with its physical limits."""

    measuring: Measuring = field(default_factory=Measuring)

    examples: ClassVar[tuple[str, ...]] = (
        "python benchmarks/speed/gpu.py",
        "python benchmarks/speed/gpu.py --parts sampling --models 7b --rows 64 256",
        "python benchmarks/speed/gpu.py --small --results_file small.json",
    )


def main(config: GpuConfig) -> dict[str, Any]:
    """Measure all parts; print every row and write the results so far after it."""
    measuring = small(config.measuring) if config.measuring.small else config.measuring
    distributed.initialize()
    begin = time.perf_counter()
    rows: list[dict[str, Any]] = []
    result: dict[str, Any] = {"environment": environment(), "limits": limits(), "rows": rows}
    print(f"limits: {result['limits']}", flush=True)
    print("| model | part | rows | per second | fraction of the limit | peak GiB |\n|---|---|---|---|---|---|")
    for name in measuring.models:
        for row in measurements(name, measuring, result["limits"], lambda: time.perf_counter() - begin):
            rows.append(row)
            print(table_line(row), flush=True)
            write_json(Path(measuring.results_file), result)
    return result


def table_line(row: dict[str, Any]) -> str:
    """Format a measurement, or the reason why it was skipped."""
    rates = [f"{_short(row[key])} {unit}" for unit in ("tokens", "texts") if (key := f"{unit}_per_second") in row]
    rate, share = rates[0] if rates else f"skipped: {row['skipped']}", row.get("mfu", row.get("share_of_bound"))
    cells = row["model"], f"{row['part']} {row.get('backend', '')}", row.get("rows"), rate, share, row.get("peak_gib")
    return "| " + " | ".join("" if cell is None else _short(cell).strip() for cell in cells) + " |"


def small(measuring: Measuring) -> Measuring:
    """Return the same options with tiny numbers."""
    values: dict[str, Any] = {"rows": [8], "output_max_length": 8, "sft_length": 64, "sft_rows": 2}
    return Measuring(**{**vars(measuring), **values, "models": measuring.models[:1]})


def measurements(
    name: str, measuring: Measuring, limit: dict[str, float], elapsed: Callable[[], float]
) -> Iterator[dict[str, Any]]:
    """Measure every row of one model; on OOM, report it as skipped."""
    parts: dict[str, Callable[[], Iterator[dict[str, Any]]]] = {
        "sampling": lambda: sampling_rows(name, measuring, limit),
        "scoring": lambda: scoring_rows(name, measuring, limit),
        "sft": lambda: sft_rows(name, measuring, limit),
        "backends": lambda: backend_rows(name, measuring),
    }
    for part in measuring.parts:
        if elapsed() > measuring.time_limit:
            yield {"part": part, "model": name, "skipped": "time limit"}
            continue
        try:
            yield from ({"part": part, "model": Path(name).name} | row for row in parts[part]())
        except torch.OutOfMemoryError:
            yield {"part": part, "model": Path(name).name, "skipped": "out of memory"}
        gc.collect()
        torch.cuda.empty_cache()  # does nothing without a GPU


# ---------------------------------------------------------------- limits


def limits() -> dict[str, float]:
    """Bytes per second of a device-to-device copy (read and written), and FLOP per second of a bf16 product."""
    size = 2**30 if torch.cuda.is_available() else 2**24
    source = torch.empty(size, dtype=torch.uint8, device=distributed.device())
    target = torch.empty_like(source)
    edge = 8192 if torch.cuda.is_available() else 256
    a = torch.randn(edge, edge, device=distributed.device(), dtype=torch.bfloat16)
    b = torch.randn_like(a)
    return {
        "bytes_per_second": 2 * size / seconds_of(lambda: target.copy_(source)),
        "bf16_flops_per_second": 2 * edge**3 / seconds_of(lambda: a @ b),
    }


def seconds_of(function: Callable[[], Any], repeats: int = 5) -> float:
    """Median seconds of a call after a warm-up."""
    found = []
    for _ in range(repeats + 1):
        synchronize()
        begin = time.perf_counter()
        function()
        synchronize()
        found.append(time.perf_counter() - begin)
    return sorted(found[1:])[repeats // 2]


def synchronize() -> None:
    """Wait for the GPU."""
    if torch.cuda.is_available():
        torch.cuda.synchronize()


# ---------------------------------------------------------------- models


def load_language_model(name: str, dtype: torch.dtype) -> Any:
    """Load a model from a directory, or create a Llama of a given shape with random weights, on the device."""
    from transformers import AutoModelForCausalLM, LlamaConfig

    if name not in SHAPES:
        model: Any = AutoModelForCausalLM.from_pretrained(name, dtype=dtype, attn_implementation="sdpa")
        return model.to(distributed.device()).eval()
    hidden, layers, heads, key_heads, mlp, vocabulary, tied = SHAPES[name]
    config = LlamaConfig(
        vocab_size=vocabulary, hidden_size=hidden, intermediate_size=mlp, num_hidden_layers=layers,
        num_attention_heads=heads, num_key_value_heads=key_heads, tie_word_embeddings=tied,
        max_position_embeddings=8192, eos_token_id=2, pad_token_id=2, bos_token_id=1,
    )  # fmt: skip
    with torch.device(distributed.device()):
        return AutoModelForCausalLM.from_config(config, dtype=dtype, attn_implementation="sdpa").eval()


class Ids:
    """The part of a tokenizer that sampling needs."""

    eos_token_id, pad_token_id = 2, 2


def random_ids(model: Any, num_rows: int, length: int, generator: torch.Generator | None = None) -> torch.Tensor:
    """Random token IDs (num_rows, length)."""
    return torch.randint(3, model.config.vocab_size, (num_rows, length), generator=generator)


def num_parameters(model: Any) -> int:
    """Number of parameters; tied ones count once."""
    return sum(parameter.numel() for parameter in model.parameters())


def matrix_parameters(model: Any) -> int:
    """Number of parameters in matrix products: all, except for an embedding that is not also the output head."""
    embedding = model.get_input_embeddings().weight
    tied = model.get_output_embeddings().weight is embedding
    return num_parameters(model) - (0 if tied else embedding.numel())


# ---------------------------------------------------------------- sampling


def sampling_rows(name: str, measuring: Measuring, limit: dict[str, float]) -> Iterator[dict[str, Any]]:
    """Tokens per second by batch size and decoder, and the fraction of the limit."""
    model = load_language_model(name, torch.bfloat16 if torch.cuda.is_available() else torch.float32)
    for num_rows in measuring.rows:
        bound = sampling_bound(model, num_rows, measuring, limit)
        for backend in measuring.ways:
            seconds = sampling_seconds(model, num_rows, measuring, backend)
            rate = num_rows * measuring.output_max_length / seconds
            yield {
                "backend": backend, "rows": num_rows, "seconds": seconds, "tokens_per_second": rate,
                "bound_tokens_per_second": bound, "share_of_bound": rate / bound, "peak_gib": peak_gib(),
            }  # fmt: skip


def sampling_bound(model: Any, num_rows: int, measuring: Measuring, limit: dict[str, float]) -> float:
    """Maximum tokens per second if every step reads each weight, key and value once, or only multiplies."""
    config, weight = model.config, next(model.parameters())
    width = measuring.prompt_tokens + measuring.output_max_length / 2
    key_heads = config.num_key_value_heads * config.hidden_size // config.num_attention_heads
    cache_bytes = num_rows * width * 2 * config.num_hidden_layers * key_heads * weight.element_size()
    weight_bytes = matrix_parameters(model) * weight.element_size()
    reading = (cache_bytes + weight_bytes) / limit["bytes_per_second"]
    multiplying = 2 * matrix_parameters(model) * num_rows / limit["bf16_flops_per_second"]
    return num_rows / max(reading, multiplying)


def sampling_seconds(model: Any, num_rows: int, measuring: Measuring, backend: Way) -> float:
    """Seconds of a batch of responses, prefill included, after a warm-up."""
    from raft.rollout.decoding import native_backend as sampler

    k, length = measuring.num_samples_per_prompt, measuring.output_max_length
    generator = torch.Generator().manual_seed(0)
    prompts = random_ids(model, num_rows // k, measuring.prompt_tokens, generator)
    rows = [i for i in range(num_rows // k) for _ in range(k)]
    uniforms = torch.rand(num_rows, length, generator=generator)
    settings = sampler.SamplingParams(max_tokens=length, min_tokens=length)
    device = distributed.device()

    def generate() -> None:
        model.generate(
            prompts.to(device), attention_mask=torch.ones_like(prompts, device=device), do_sample=True, temperature=1.0,
            top_k=0, top_p=1.0, num_return_sequences=k, max_new_tokens=length, min_new_tokens=length, pad_token_id=2,
        )  # fmt: skip

    def ours() -> None:
        sampler.generate(model, prompts.tolist(), rows, uniforms, settings, Ids())

    reset_peak()
    return seconds_of(generate if backend == "generate" else ours, repeats=1)


def backend_rows(name: str, measuring: Measuring) -> Iterator[dict[str, Any]]:
    """Tokens per second of the built-in sampler and of vLLM, for four responses of any length per slot."""
    from tokenizers import Tokenizer, models
    from transformers import PreTrainedTokenizerFast

    from raft.core.config import ModelConfig
    from raft.rollout.decoding.backend_config import BackendConfig
    from raft.rollout.decoding.native_backend import load_backend
    from raft.rollout.decoding.rollout import rollout
    from raft.rollout.generation import SamplingParams

    on_gpu, size, k = torch.cuda.is_available(), measuring.rows[-1], measuring.num_samples_per_prompt
    model = load_language_model(name, torch.bfloat16 if on_gpu else torch.float32)
    model.config.architectures = [type(model).__name__]
    words = models.WordLevel({str(i): i for i in range(model.config.vocab_size)}, unk_token="0")
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=Tokenizer(words), eos_token="2", pad_token="2")
    prompts = random_ids(model, 4 * size // k, measuring.prompt_tokens).tolist()
    sampling = SamplingParams(max_tokens=2 * measuring.output_max_length, max_tokens_from=1)
    options: dict[str, Any] = {"num_samples": k, "sampling": sampling, "rollout_batch_size": size, "may_stream": True}
    vllm = BackendConfig(
        rollout_backend="vllm",
        sampling_weights="auto",
        vllm_gpu_memory_utilization=0.6,
        vllm_options=[] if on_gpu else ["enforce_eager=true"],
    )
    for config in (BackendConfig(rollout_backend="native"), vllm):
        row = {"backend": config.rollout_backend, "rows": size}
        if config is vllm and not find_spec("vllm"):
            yield row | {"skipped": "vLLM is not installed"}
            continue
        with TemporaryDirectory() as folder:
            for part in (model.config, tokenizer):
                part.save_pretrained(folder)
            source, width = (
                ModelConfig(model_name_or_path=folder, dtype="bf16" if on_gpu else "fp32"),
                len(prompts[0]) + sampling.max_tokens,
            )
            torch.cuda.empty_cache()
            backend = load_backend(config, source, tokenizer, width=width)
        with backend.sampling_from(nullcontext(model)):
            for iteration in range(2):  # the first is a warm-up
                begin = time.perf_counter()
                responses = rollout(backend, prompts, seed=0, iteration=iteration, **options)
            seconds = time.perf_counter() - begin
        yield row | {"seconds": seconds, "tokens_per_second": sum(len(one.tokens) for one in responses) / seconds}


# ---------------------------------------------------------------- scoring and training


def scoring_rows(name: str, measuring: Measuring, limit: dict[str, float]) -> Iterator[dict[str, Any]]:
    """Texts and FLOP per second of a forward pass over rows of prompt and response."""
    from raft.models.scoring import ScoringModel

    model = load_language_model(name, torch.bfloat16 if torch.cuda.is_available() else torch.float32)
    model.score = torch.nn.Linear(model.config.hidden_size, 1, device=distributed.device(), dtype=torch.float32)
    scoring, num_matrix = ScoringModel(_HeadAsFloat(model)), matrix_parameters(model)
    num_matrix -= model.get_output_embeddings().weight.numel()  # scoring does not use the output head
    length = measuring.prompt_tokens + measuring.output_max_length
    for num_rows in measuring.rows[-2:]:
        ids = random_ids(model, num_rows, length).to(distributed.device())
        reset_peak()
        with torch.no_grad():
            seconds = seconds_of(partial(scoring, input_ids=ids, attention_mask=torch.ones_like(ids)))
        flops = 2 * num_matrix * ids.numel()
        yield {
            "rows": num_rows, "length": length, "texts_per_second": num_rows / seconds, "seconds": seconds,
            "mfu": flops / seconds / limit["bf16_flops_per_second"], "peak_gib": peak_gib(),
        }  # fmt: skip


class _HeadAsFloat(torch.nn.Module):
    """A language model's body with a score head in fp32, in the form that ScoringModel expects."""

    base_model_prefix = "model"

    def __init__(self, language_model: Any) -> None:
        super().__init__()
        self.model, head = language_model.model, language_model.score
        self.score = lambda hidden: head(hidden.float())


def sft_rows(name: str, measuring: Measuring, limit: dict[str, float]) -> Iterator[dict[str, Any]]:
    """Tokens and FLOP per second of optimizer steps with the engine, on full rows with loss on every token."""
    from raft.core.config import TrainingConfig
    from raft.data.tokens.batching import collate
    from raft.data.tokens.token_rows import TokenRow
    from raft.engine.engine import Engine
    from raft.engine.losses import next_token_loss

    model = load_language_model(name, torch.float32)
    config, num_matrix = model.config, matrix_parameters(model)
    length, num_rows = measuring.sft_length, measuring.sft_rows
    checkpointing = name == "7b"
    if checkpointing:  # its optimizer does not fit on one GPU: all layers run backward, but only every eighth trains
        for i, layer in enumerate(model.model.layers):
            layer.requires_grad_(i % 8 == 0)
        num_matrix -= sum(one.numel() for one in model.parameters() if not one.requires_grad) // 3
    engine = Engine(
        model, TrainingConfig(learning_rate=1e-5), total_steps=100, bf16=torch.cuda.is_available(),
        gradient_checkpointing=checkpointing,
    )  # fmt: skip
    micro = max(1, min(num_rows, 2 if name in SHAPES else 8))
    ids = random_ids(model, num_rows, length).tolist()
    rows = [TokenRow(row, [True] * length) for row in ids]
    batches = [collate(rows[at : at + micro], 2) for at in range(0, num_rows, micro)]
    reset_peak()
    seconds = seconds_of(lambda: engine.train_step(batches, next_token_loss), repeats=3)
    # 6 FLOP per parameter and token, plus the attention's products (causal: half); recomputation is not counted.
    num_tokens = num_rows * length
    flops = 6 * num_tokens * (num_matrix + length * config.hidden_size * config.num_hidden_layers)
    yield {
        "rows": num_rows, "length": length, "micro_batch": micro, "gradient_checkpointing": checkpointing,
        "tokens_per_second": num_tokens / seconds, "seconds": seconds,
        "mfu": flops / seconds / limit["bf16_flops_per_second"], "peak_gib": peak_gib(),
    }  # fmt: skip


# ---------------------------------------------------------------- memory and command line


def reset_peak() -> None:
    """Reset the peak memory."""
    if torch.cuda.is_available():
        torch.cuda.reset_peak_memory_stats()


def peak_gib() -> float | None:
    """Peak memory since the last reset."""
    return torch.cuda.max_memory_allocated() / 2**30 if torch.cuda.is_available() else None


def _short(value: Any) -> str:
    if not isinstance(value, float):
        return str(value)
    return f"{value:.3g}" if value < 1000 else f"{value:,.0f}"


def run(arguments: Sequence[str]) -> None:
    """The command line."""
    try:
        main(parse(GpuConfig, arguments, prog="python benchmarks/speed/gpu.py"))
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    run(sys.argv[1:])
