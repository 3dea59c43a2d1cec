"""Compare training and sampling on the GPU with plain computations on the CPU, for `raft doctor --gpu`.

Each check takes a ``Subject``, a small random model that needs no download, and returns an ``Outcome``. The *reference*
is the same model on the CPU in fp32. A *slot* is a row of the decoding batch under continuous batching.

- Training checks compare gradients and optimizer steps with a loop that reads one row at a time.
- Sampling checks decode greedily. Rounding may decide a tie differently, after which two responses have nothing in
  common. So they measure each token's *shortfall*: its log-probability below the reference's top token there.
"""

from collections.abc import Iterable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from functools import lru_cache, partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal, NamedTuple

import torch
from safetensors.torch import save_file
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from transformers import AutoModelForCausalLM, LlamaConfig, PreTrainedTokenizerFast

from raft.algorithms.loop.sampler_setup import measure_gpu_memory
from raft.core import distributed
from raft.core.config import LoraConfig, ModelConfig, TrainingConfig
from raft.core.devices import resolve_dtype
from raft.core.internals.of_peft import lora_matrices
from raft.core.resources import located
from raft.data.tokens.batching import Batch, collate, collate_packed
from raft.data.tokens.token_rows import TokenRow
from raft.engine.build import build_policy, load_trainable, supports_prefix_sharing, text_batching
from raft.engine.engine import Engine
from raft.engine.losses import micro_batches, next_token_loss
from raft.models.adapter_loading import merged_weights
from raft.models.loading import DTYPES
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.decoding.capacity import with_vllm_memory
from raft.rollout.decoding.native_backend import NativeBackend, load_backend
from raft.rollout.decoding.rollout import rollout
from raft.rollout.generation import Backend, SamplingParams

EOS = 2  # token ID
GRADIENT_LIMIT = {"bf16": 0.1, "fp32": 0.01}  # relative; rounding to bf16 causes about 0.03
UPDATE_LIMIT = 0.1  # relative
NUM_STEPS = 2  # the second step shows that the first has reached the weights of every rank
_TRY_EAGER = "Try --attn_implementation eager."
SHORTFALL_LIMIT = {"bf16": 0.02, "fp32": 0.001}  # mean, in nats; rounding to bf16 causes less than 0.002
PROMPT_LENGTHS = (3, 17, 40, 9, 25, 12)
NUM_SAMPLES = 2  # per prompt; they share its prefill
# Each response gets a random length limit from 4 to 24, so that the rows of a batch end at different steps.
SAMPLING = SamplingParams(temperature=0.0, max_tokens=24, max_tokens_from=4)
BATCH_SIZE = 6  # of 12 responses, so that the second half reuses graphs and slots
TRAINING = TrainingConfig(learning_rate=1e-2)  # large, so that stale weights would give different responses
LORA_TRAINING = TrainingConfig(learning_rate=5e-2)  # larger still, because an adapter starts at zero
DECODE_WITH_EAGER = "Try --attn_implementation eager, which decodes without graphs and slots."


@dataclass(frozen=True)
class Outcome:
    """The result of a check on one rank. ``details`` go only into the report."""

    status: Literal["ok", "warn", "fail"]
    text: str
    details: Mapping[str, Any] = field(default_factory=dict)


def _pass_or_fail(error: float, limit: float, text: str, remedy: str) -> Outcome:
    """Pass a fast path whose error is within the limit. An error of NaN fails."""
    details = {"error": error, "limit": limit}
    if error <= limit:
        return Outcome("ok", text, details)
    return Outcome("fail", f"{text}. {remedy}", details)


class Shape(NamedTuple):
    """The sizes of a Llama."""

    hidden_size: int
    num_hidden_layers: int
    num_attention_heads: int
    num_key_value_heads: int
    head_dim: int
    intermediate_size: int
    vocab_size: int
    tie_word_embeddings: bool

    def config(self, **settings: Any) -> LlamaConfig:
        """Build the configuration of transformers."""
        tokens = {"bos_token_id": 1, "eos_token_id": EOS, "pad_token_id": EOS}
        settings |= {"architectures": ["LlamaForCausalLM"], "max_position_embeddings": 8192}
        return LlamaConfig(**self._asdict(), **tokens, **settings)


SMALL = Shape(128, 2, 4, 2, 64, 128, 256, False)
"""Grouped-query attention with heads of size 64 uses the same kernels as published models do."""


def random_model(shape: Shape, dtype: torch.dtype, device: torch.device, **settings: Any) -> Any:
    """Create a language model in eval mode, with the same weights on every rank."""
    torch.manual_seed(0)
    with torch.device(device):
        model = AutoModelForCausalLM.from_config(shape.config(**settings), dtype=dtype, attn_implementation="sdpa")
    return model.eval()


def number_tokenizer(vocab_size: int) -> PreTrainedTokenizerFast:
    """Create a tokenizer whose tokens are their own IDs."""
    words = WordLevel({str(i): i for i in range(vocab_size)}, unk_token="0")
    return PreTrainedTokenizerFast(tokenizer_object=Tokenizer(words), eos_token=str(EOS), pad_token=str(EOS))


def random_tokens(length: int, seed: int, vocab_size: int = SMALL.vocab_size) -> list[int]:
    """Draw token IDs other than the special ones."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(EOS + 1, vocab_size, (length,), generator=generator).tolist()


class Subject:
    """A small random model on disk. A check loads it twice: on the GPU as a run does, and on the CPU as reference.

    Attributes:
        settings: its path, and the dtype that a run takes on this GPU.
    """

    def __init__(self, folder: Path) -> None:
        # With the usual small weights, attention would be nearly uniform and would hide wrong positions.
        model = random_model(SMALL, torch.bfloat16, torch.device("cpu"), initializer_range=0.1)
        # model.save_pretrained writes only on rank 0, but each rank has its own folder.
        model.config.save_pretrained(folder)
        save_file(model.state_dict(), folder / "model.safetensors", metadata={"format": "pt"})
        self.tokenizer = number_tokenizer(SMALL.vocab_size)
        self.tokenizer.save_pretrained(folder)
        self.settings = ModelConfig(model_name_or_path=str(folder), dtype=resolve_dtype("auto"))

    def engine(
        self, training: TrainingConfig, settings: ModelConfig | None = None, lora: LoraConfig | None = None
    ) -> Engine:
        """Load the policy on the GPU."""
        return build_policy(settings or self.settings, lora or LoraConfig(), training, seed=0, total_steps=100)

    def reference(self, weights: dict[str, torch.Tensor] | None = None) -> Any:
        """Load the model with transformers only: on the CPU, in fp32, with eager attention."""
        path = self.settings.model_name_or_path
        model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32, attn_implementation="eager")
        if weights is not None:
            model.load_state_dict(weights)
        return model

    @torch.no_grad()
    def reference_with_adapter(self, engine: Engine, lora: LoraConfig) -> Any:
        """Load the reference with the engine's adapter merged in. For QLoRA, first quantise and dequantise the base."""
        on_cpu = load_trainable(self.settings, lora, seed=0)
        model = self.reference(dict(merged_weights(on_cpu, base_only=True)))
        for name, (down, up, scaling) in lora_matrices(engine.module).items():  # LoRA's A and B
            model.get_submodule(name).weight += scaling * up.cpu().float() @ down.cpu().float()
        return model


def _weights_of(engine: Engine) -> dict[str, torch.Tensor]:
    """Copy the weights that the policy computes with to the host, in fp32."""
    with engine.generating() as module:
        return {name: weight.to("cpu", torch.float32, copy=True) for name, weight in module.named_parameters()}


def packed_attention(subject: Subject) -> Outcome:
    """Check the gradient of packed rows that share a prompt prefix (tree attention), with gradient checkpointing."""
    engine = subject.engine(TrainingConfig(), replace(subject.settings, gradient_checkpointing=True))
    if not supports_prefix_sharing(engine):
        if subject.settings.dtype == "fp32":
            return Outcome("ok", "not used: its kernel needs bf16, so runs pad their rows")
        return Outcome("warn", "torch's varlen_attn failed its test, so runs pad their rows, which is slower")
    lengths = [(70, 130), (70, 9), (70, 1), (21, 40)]  # (prompt, response); the first three share their prompt
    rows = [_training_row(num_prompt, num_response) for num_prompt, num_response in lengths]
    return _check_gradient(subject, engine, rows, [collate_packed(rows)])


def padded_rows(subject: Subject) -> Outcome:
    """Check the gradient of padded batches of 64 and 192 tokens, at which cuDNN's attention returns NaN."""
    groups = [[_training_row(width - 20, 20), _training_row(10, 12)] for width in (64, 192)]
    batches = [collate(group, EOS) for group in groups]
    rows = [row for group in groups for row in group]
    return _check_gradient(subject, subject.engine(TrainingConfig()), rows, batches)


def small_updates(subject: Subject) -> Outcome:
    """Check that updates hundreds of times smaller than the spacing of bf16 values are not rounded away."""
    if subject.settings.dtype == "fp32":
        return Outcome("ok", "not used: this GPU has no native bf16, so runs train in fp32")
    return _check_steps(subject, TrainingConfig(learning_rate=1e-6), "Use --dtype fp32.")


def zero(subject: Subject, name: str) -> Outcome:
    """Check optimizer steps with one of the bundled DeepSpeed ZeRO configs, such as ``raft:zero2``."""
    training = TrainingConfig(learning_rate=1e-3, deepspeed=located(name))
    return _check_steps(subject, training, f"Set --deepspeed to another file than {name}.")


def _train(subject: Subject, engine: Engine) -> list[float]:
    """Take optimizer steps, with the rows split over ranks and micro-batches. Return the gradient norms."""
    rows = _rows_of_a_step()
    batching = text_batching([engine], subject.tokenizer)
    batches = micro_batches(rows, range(len(rows)), batching, micro_batch_size=2)
    return [engine.train_step(batches, next_token_loss)["grad_norm"] for _ in range(NUM_STEPS)]


def _training_row(num_prompt: int, num_response: int) -> TokenRow:
    """Create a row. Prompts of the same length are equal."""
    prompt, response = random_tokens(num_prompt, seed=num_prompt), random_tokens(num_response, seed=1000 + num_response)
    return TokenRow(prompt + response, [False] * num_prompt + [True] * num_response)


def _rows_of_a_step() -> list[TokenRow]:
    """Create 4 rows per rank. Every two rows share a prompt, and all responses have different lengths."""
    return [_training_row(5 + i // 2, 4 + i) for i in range(4 * distributed.world_size())]


def _check_gradient(subject: Subject, engine: Engine, rows: Sequence[TokenRow], batches: Sequence[Batch]) -> Outcome:
    """Compare the gradient with the CPU's. All ranks get the same batches, so averaging over ranks changes nothing."""
    engine.accumulate(batches, next_token_loss)
    reference = subject.reference()
    _plain_backward(reference, rows)
    actual = _flat(weight.grad for weight in engine.module.parameters())
    expected = _flat(weight.grad for weight in reference.parameters())
    error = float((actual - expected).norm() / expected.norm())
    limit = GRADIENT_LIMIT[subject.settings.dtype]
    text = f"the gradient differs by {error:.1%} from that of separate rows (limit {limit:.0%})"
    return _pass_or_fail(error, limit, text, _TRY_EAGER)


def _check_steps(subject: Subject, training: TrainingConfig, remedy: str) -> Outcome:
    """Compare optimizer steps with the CPU's: how far the weights move along the CPU's update, and gradient norms.

    Single weights cannot be compared, because bf16 training rounds them stochastically. The norms are compared
    because Adam's update hides the scale of a gradient.
    """
    engine = subject.engine(replace(training, lr_scheduler_type="constant"))
    norms = _train(subject, engine)
    initial, expected_update, expected_norms = _plain_steps(subject, training.learning_rate)
    update = _flat(_weights_of(engine).values()) - initial

    # Project the update onto the expected one: 1 means that the weights moved exactly as far.
    progress = float(update @ expected_update / expected_update.square().sum())
    norm_error = float((torch.tensor(norms) / torch.tensor(expected_norms) - 1).abs().max())
    error = float(torch.tensor([abs(progress - 1), norm_error]).max())  # unlike Python's max, this keeps a NaN
    text = (
        f"the weights move {progress:.0%} as far as with plain AdamW, and gradient norms differ by {norm_error:.1%} "
        f"(limit {UPDATE_LIMIT:.0%})"
    )
    return _pass_or_fail(error, UPDATE_LIMIT, text, remedy)


@lru_cache(maxsize=1)  # all ZeRO stages have the same reference
def _plain_steps(subject: Subject, learning_rate: float) -> tuple[torch.Tensor, torch.Tensor, list[float]]:
    """Return the initial weights, their update, and the norms of the gradients."""
    model, training = subject.reference(), TrainingConfig()
    initial = _flat(model.parameters())
    optimizer = torch.optim.AdamW(model.parameters(), lr=learning_rate, weight_decay=training.weight_decay)
    norms = []
    for _ in range(NUM_STEPS):
        optimizer.zero_grad()
        _plain_backward(model, _rows_of_a_step())
        norms.append(float(torch.nn.utils.clip_grad_norm_(model.parameters(), training.max_grad_norm)))
        optimizer.step()
    return initial, _flat(model.parameters()) - initial, norms


def _plain_backward(model: Any, rows: Sequence[TokenRow]) -> None:
    """Compute the gradient of the mean loss per response token."""
    num_targets = sum(sum(row.loss_mask) for row in rows)
    for row in rows:
        tokens, is_target = torch.tensor(row.tokens), torch.tensor(row.loss_mask[1:])
        logits = model(tokens[None]).logits[0, :-1]
        loss = torch.nn.functional.cross_entropy(logits[is_target], tokens[1:][is_target], reduction="sum")
        (loss / num_targets).backward()


def _flat(tensors: Iterable[Any]) -> torch.Tensor:
    return torch.cat([tensor.detach().cpu().float().flatten() for tensor in tensors])


def cuda_graphs(subject: Subject) -> Outcome:
    """Check responses that are decoded in fixed batches, where each decode step replays a CUDA graph."""
    engine = subject.engine(TRAINING)
    outcome = _check_responses(subject, engine, NativeBackend(subject.tokenizer), DECODE_WITH_EAGER, in_slots=False)
    has_captured_graph = hasattr(engine.module, "raft_has_graphs")  # the decoder sets this attribute
    if outcome.status == "ok" and not has_captured_graph:
        fault = getattr(engine.module, "raft_graph_fault", "the KV cache has an unknown layout")
        return Outcome("warn", f"none was captured, so sampling is slower: {fault}", outcome.details)
    return outcome


def slots(subject: Subject) -> Outcome:
    """Check continuous batching, in which a new response takes a row of the batch (a slot) as soon as it is free."""
    engine, backend = subject.engine(TRAINING), NativeBackend(subject.tokenizer)
    with backend.sampling_from(engine.generating()):
        if not backend.streams():  # whether continuous batching passes the backend's self-test
            return Outcome("warn", "they failed their test, so runs sample in chunks, which is slower")
    return _check_responses(subject, engine, backend, DECODE_WITH_EAGER, in_slots=True)


def vllm(subject: Subject) -> Outcome:
    """Check that vLLM samples from a LoRA policy before and after an update, with the memory that a run gives it."""
    if find_spec("vllm") is None:
        return Outcome("ok", "not used: it is not installed")
    lora = LoraConfig(use_lora=True)
    engine, config = subject.engine(LORA_TRAINING, lora=lora), BackendConfig(rollout_backend="vllm")
    if memory := measure_gpu_memory([engine]):
        config = with_vllm_memory(config, memory, engine.module, DTYPES[subject.settings.dtype])
    max_length = max(PROMPT_LENGTHS) + SAMPLING.max_tokens
    backend = load_backend(config, subject.settings, subject.tokenizer, width=max_length)
    check = partial(_check_responses, subject, engine, backend, "Use --rollout_backend native.", in_slots=True)
    before = check(reference=subject.reference())
    _train(subject, engine)
    after = check(reference=subject.reference_with_adapter(engine, lora))
    if before.status == "fail":
        return before
    return Outcome(after.status, f"after an update, {after.text}", after.details)


def _check_responses(
    subject: Subject, engine: Engine, backend: Backend, remedy: str, *, in_slots: bool, reference: Any = None
) -> Outcome:
    """Decode greedily on the GPU, and check the mean shortfall. The default reference has the engine's weights.

    Args:
        remedy: the advice to print if the check fails.
        in_slots: allow continuous batching; otherwise decode in fixed batches.
    """
    prompts = [random_tokens(length, seed=length) for length in PROMPT_LENGTHS]
    with backend.sampling_from(engine.generating()), distributed.alone():  # so that every GPU samples all responses
        responses = rollout(
            backend, prompts, num_samples=NUM_SAMPLES, sampling=SAMPLING, rollout_batch_size=BATCH_SIZE,
            seed=0, iteration=0, may_stream=in_slots,
        )  # fmt: skip
    if reference is None:
        reference = subject.reference(_weights_of(engine))
    shortfalls = torch.cat(
        [_shortfalls(reference, prompts[i // NUM_SAMPLES], response.tokens) for i, response in enumerate(responses)]
    )
    error, limit = float(shortfalls.mean()), SHORTFALL_LIMIT[subject.settings.dtype]
    text = f"greedy tokens are {error:.4f} nats below the best of a plain forward pass (limit {limit})"
    return _pass_or_fail(error, limit, text, remedy)


@torch.no_grad()
def _shortfalls(reference: Any, prompt: Sequence[int], response: Sequence[int]) -> torch.Tensor:
    """Subtract each response token's log-probability from that of the most likely token."""
    logits = reference(torch.tensor([[*prompt, *response]])).logits[0, len(prompt) - 1 : -1]
    return logits.amax(-1) - logits[torch.arange(len(response)), torch.tensor(response)]


def lora(subject: Subject, bits: int = 0) -> Outcome:
    """Train an adapter, and then check its gradient and its responses. ``bits`` quantises the base model, unless 0."""
    if bits == 4 and find_spec("bitsandbytes") is None:
        return Outcome("ok", "not used: bitsandbytes is not installed")
    config = LoraConfig(use_lora=True, load_in_4bit=bits == 4, load_in_8bit=bits == 8)
    engine = subject.engine(LORA_TRAINING, replace(subject.settings, gradient_checkpointing=True), config)
    remedy = f"Train without --load_in_{bits}bit." if bits else "Train without --use_lora."
    _train(subject, engine)
    if not all(up.any() for _, up, _ in lora_matrices(engine.module).values()):  # ``up`` is B, which starts at zero
        return Outcome("fail", f"{NUM_STEPS} steps did not change the adapter. {remedy}")
    reference = subject.reference_with_adapter(engine, config)

    error, limit = _gradient_error(subject, engine, reference), GRADIENT_LIMIT[subject.settings.dtype]
    gradient = _pass_or_fail(error, limit, f"the adapter's gradient differs by {error:.1%} (limit {limit:.0%})", remedy)
    if gradient.status == "fail":
        return gradient

    backend = NativeBackend(subject.tokenizer, merges=not bits)  # like a run, merge the adapter unless it is QLoRA
    remedy = remedy if bits else "Use --merge_for_sampling false."
    responses = _check_responses(subject, engine, backend, remedy, in_slots=True, reference=reference)
    details = {**responses.details, "gradient": gradient.details}
    return Outcome(responses.status, f"{gradient.text}, and {responses.text}", details)


def _gradient_error(subject: Subject, engine: Engine, reference: Any) -> float:
    """Return the relative error of the gradients of LoRA's A and B.

    The expected gradients follow by the chain rule from the reference's gradient of W + scaling * B @ A.
    """
    rows = [_training_row(21, num_response) for num_response in (40, 9, 1)]
    engine.accumulate([text_batching([engine], subject.tokenizer).collate(rows)], next_token_loss)
    _plain_backward(reference, rows)
    actual, expected = [], []
    for name, (down, up, scaling) in lora_matrices(engine.module).items():
        merged_grad = scaling * reference.get_submodule(name).weight.grad
        actual += [down.grad, up.grad]
        expected += [
            up.detach().to("cpu", torch.float32).T @ merged_grad,
            merged_grad @ down.detach().to("cpu", torch.float32).T,
        ]
    return float((_flat(actual) - _flat(expected)).norm() / _flat(expected).norm())
