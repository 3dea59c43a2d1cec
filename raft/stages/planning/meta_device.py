"""Build models and count their tensors on torch's meta device, where tensors have shapes but take no memory.

:func:`language_model` and :func:`score_model` need only a model's config.json. Inside :func:`counting`, the model's own
code then runs, so the count holds for every architecture. Both steps take seconds, so their results are cached.
"""

import hashlib
import json
import os
import re
import time
import weakref
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from copy import deepcopy
from functools import cache
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from tokenizers.pre_tokenizers import ByteLevel
from torch.nn import functional
from torch.nn.attention import varlen as kernels
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, GPT2Tokenizer, LlamaConfig
from transformers.utils import is_flash_attn_2_available

from raft.core import hub
from raft.core.config import LoraConfig, ModelConfig
from raft.core.devices import resolve_dtype
from raft.core.errors import UserError
from raft.core.internals.of_transformers import import_remote_code, without_downloaded_kernels
from raft.core.internals.patching import patched
from raft.engine.build import stored_16bit_dtype
from raft.models import forward, packed_attention
from raft.models.adapter_loading import load_merged_config
from raft.models.adapter_settings import is_adapter
from raft.models.auto import has_saved_score_head
from raft.models.classes import freeze_other_modalities, model_class
from raft.models.continuing import frozen_part
from raft.models.loading import DTYPES, attention_of, cast, fingerprint, is_stored_in_fp32, reward_model_error
from raft.models.lora import adapt
from raft.models.packed_attention import enable_checkpointing, may_pack
from raft.models.pretrained import (
    MODEL_FLAG,
    check_model_available,
    refuse_architecture,
    refuse_attention,
)
from raft.models.quantization import BYTES_PER_WEIGHT, quantizable_layers
from raft.models.scoring import ScoringModel, cast_body, find_value_head, head_modules, output_layer, use_float32_head
from raft.models.shared_base import SharedBase
from raft.models.tokenizer import load_tokenizer
from raft.rewards.models.contract_resolution import require_classifier
from raft.runs.files import write_json
from raft.runs.provenance import package_versions
from raft.stages.planning.machine import Machine

MMAP_THRESHOLD = 32 << 20
"""The size in bytes from which glibc returns a freed block to the OS. It keeps smaller blocks (mallopt(3))."""
_MIN_SECONDS_TO_CACHE = 0.5  # cache a result on disk only if it took at least this long
_COPIES_TO_QUANTIZE = 4  # quantising holds this many fp32 copies of one layer's weights
_QUADRATIC_ATTENTION = functional.scaled_dot_product_attention  # on the meta device, it builds the full score matrix
_RESULTS: ContextVar[dict[Hashable, Any] | None] = ContextVar("results", default=None)


@contextmanager
def caching_plans() -> Iterator[None]:
    """Keep the results of :func:`cached_in_plan` until the block ends. Plan only one run inside it."""
    token = _RESULTS.set({})
    try:
        yield
    finally:
        _RESULTS.reset(token)


def cached_in_plan[T](key: Hashable, compute: Callable[[], T]) -> T:
    """Call ``compute``, unless this :func:`caching_plans` block already has a result for ``key``."""
    results = _RESULTS.get()
    if results is None:
        return compute()
    if key not in results:
        results[key] = compute()
    result: T = results[key]
    return result


def cached_on_disk(description: str, compute: Callable[[], list[int]]) -> list[int]:
    """Call ``compute``, unless the user's cache has its result for this description, source code and libraries."""
    name = hashlib.sha256(f"{description}{_code_version()}".encode()).hexdigest()[:32]
    path = Path(os.path.expanduser(os.environ.get("XDG_CACHE_HOME") or "~/.cache"), "raft", "plans", f"{name}.json")
    with suppress(OSError, ValueError, TypeError):  # a missing or corrupt file is computed again
        return [int(size) for size in json.loads(path.read_bytes())]
    start = time.process_time()
    sizes = compute()
    if time.process_time() - start >= _MIN_SECONDS_TO_CACHE:
        with suppress(OSError):  # a read-only home only costs time
            write_json(path, sizes)
    return sizes


@cache
def _code_version() -> str:
    """Return a text that changes whenever a file of this package or a library's version does."""
    last_edit = max(path.stat().st_mtime_ns for path in Path(__file__).parents[2].rglob("*.py"))
    return f"{__file__}{last_edit}{package_versions()}"


def language_model(config: ModelConfig, lora: LoraConfig | None = None) -> Any:
    """Build a language model for training, or a frozen one if ``lora`` is None.

    Raises:
        UserError: for a reward model.
    """
    if has_saved_score_head(config):
        raise reward_model_error(MODEL_FLAG, config.model_name_or_path)
    return cached_in_plan(repr(("language model", config, lora)), lambda: _language_model(config, lora))


def _language_model(config: ModelConfig, lora: LoraConfig | None) -> Any:
    model = _prepare(_build(AutoModelForCausalLM, config), config, lora, task="CAUSAL_LM")
    model.raft_loading_bytes = _loading_bytes(model, config, lora or LoraConfig(use_lora=False))
    return model


def _loading_bytes(model: Any, config: ModelConfig, lora: LoraConfig) -> int:
    """Bound the host memory in which ``raft.engine.build`` loads a language model."""
    num_weights = sum(parameter.numel() for parameter in model.parameters())
    quantized_sizes = [layer.weight.numel() for _, layer in quantizable_layers(model)] if lora.bits else []
    fp32, bf16 = torch.float32.itemsize, torch.bfloat16.itemsize
    if resolve_dtype(config.dtype) == "bf16":
        loads_in_fp32 = is_adapter(config.model_name_or_path) or is_stored_in_fp32(config)
        loaded_bytes = (fp32 if loads_in_fp32 else bf16) * num_weights
    else:
        loaded_bytes = fp32 * num_weights
        if stored_16bit_dtype(config, lora):  # the layers to quantise stay in 16 bits
            loaded_bytes -= (fp32 - bf16) * sum(quantized_sizes)
    # The quantised weights come on top, because the allocator may not release the original weights' memory.
    quantized_bytes = int(BYTES_PER_WEIGHT.get(lora.bits, 0) * sum(quantized_sizes))
    return loaded_bytes + quantized_bytes + _COPIES_TO_QUANTIZE * fp32 * max(quantized_sizes, default=0)


def score_model(
    config: ModelConfig, lora: LoraConfig | None = None, *, base: str | None = None, flag: str = MODEL_FLAG
) -> ScoringModel:
    """Build a reward model or critic for training, or a frozen one if ``lora`` is None.

    Args:
        base: the base model of an adapter. None uses the base that the adapter names.
        flag: the flag that named the model, for error messages.

    Raises:
        UserError: if a frozen model is not a sequence classifier.
    """
    return cached_in_plan(repr(("score model", config, lora, base)), lambda: _score_model(config, lora, base, flag))


def _score_model(config: ModelConfig, lora: LoraConfig | None, base: str | None, flag: str) -> ScoringModel:
    name = config.model_name_or_path
    # Only a frozen, complete classifier keeps the head in its config.json. All others get a head with one output.
    has_new_head = lora is not None or is_adapter(name) or find_value_head(name, flag) is not None
    settings = {"num_labels": 1, "pad_token_id": 0} if has_new_head else {}
    classifier = _build(AutoModelForSequenceClassification, config, base=base, flag=flag, **settings)
    if not has_new_head:
        require_classifier(classifier.config, where=f"{flag}: {config.model_name_or_path}")
    has_own_code = type(classifier).__module__.startswith("transformers_modules")  # by --trust_remote_code
    if has_own_code and output_layer(classifier)[1] is None and classifier.base_model is not classifier:
        # The model has a body, but no usual output layer. Its own head may read token values, which meta tensors lack,
        # so a linear layer stands in for that head. The body takes nearly all the memory anyway.
        classifier.score = torch.nn.Linear(classifier.config.get_text_config().hidden_size, 1, device="meta")
    if lora is None:
        use_float32_head(classifier)
        cast_body(classifier, DTYPES[resolve_dtype(config.dtype)])
        return ScoringModel(classifier.requires_grad_(False))
    return ScoringModel(_prepare(classifier, config, lora, task="SEQ_CLS", modules_to_save=head_modules(classifier)))


def write_llama(shape: Sequence[str], model: ModelConfig, directory: str) -> None:
    """Write an imaginary model for ``--model_shape``: a Llama's config.json, and the tokenizer of ``model``.

    Args:
        shape: texts such as ``hidden_size=2048``, each with a positive integer, true or false.
    """
    sizes: dict[str, Any] = {"max_position_embeddings": 1 << 20}
    for text in shape:
        name, _, value = text.partition("=")
        if not re.fullmatch(r"[1-9]\d*|true|false", value) or not hasattr(LlamaConfig(), name):
            raise UserError(f"--model_shape: got {text}, expected a size of a Llama, such as hidden_size=2048.")
        sizes[name] = json.loads(value)
    write_json(Path(directory, "config.json"), {"model_type": "llama", **sizes})
    try:
        check_model_available(model.model_name_or_path, MODEL_FLAG)
        tokenizer = load_tokenizer(model)
    except UserError:
        print(f"{model.model_name_or_path} has no tokenizer here: counting one token per byte")
        tokenizer = GPT2Tokenizer(vocab={byte: i for i, byte in enumerate(sorted(ByteLevel.alphabet()))}, merges=[])
    tokenizer.save_pretrained(directory)


def _build(
    auto_class: Any, config: ModelConfig, *, base: str | None = None, flag: str = MODEL_FLAG, **settings: Any
) -> Any:
    """Build a model in fp32 from its config.json, in which ``settings`` replace values."""
    name, trust = config.model_name_or_path, config.trust_remote_code
    model_config = load_merged_config(name, auto_class, base=base, flag=flag, trust_remote_code=trust)
    attention = attention_of(config, model_config)
    if attention == "flash_attention_2" and not is_flash_attn_2_available():  # only the planning machine lacks it
        attention = "sdpa"
    model_config.update(settings)
    model_config.get_text_config().output_router_logits = False
    options: dict[str, Any] = {"attn_implementation": attention, "trust_remote_code": trust}
    with torch.device("meta"), without_downloaded_kernels(attention):
        try:
            build = model_class(auto_class, model_config).from_config
            return freeze_other_modalities(
                import_remote_code(lambda: build(model_config, dtype=torch.float32, **options))
            )
        except (ValueError, ImportError) as error:
            refuse_attention(error, attention, name)
            refuse_architecture(error, auto_class, name, flag)
            raise UserError(f"{flag}: could not load {name}: {error}") from error


def _prepare(model: Any, config: ModelConfig, lora: LoraConfig | None, **options: Any) -> Any:
    """Freeze the model or add LoRA, and cast it, as a run does. ``options`` go to ``adapt``."""
    dtype = DTYPES[resolve_dtype(config.dtype)]
    if lora is None:
        model.requires_grad_(False)
    elif lora.use_lora:
        with torch.device("meta"):
            model = adapt(model, lora, **options)
        if lora.bits:  # nothing is quantised here, so record how many weights in ``dtype`` would take the same memory
            for _, layer in quantizable_layers(model):
                weight: Any = layer.weight
                weight.stored_numel = int(weight.numel() * BYTES_PER_WEIGHT[lora.bits] / dtype.itemsize)
    if lora is not None and config.gradient_checkpointing:
        enable_checkpointing(model)
    return cast(model, dtype)


def planned_base(config: ModelConfig, lora: LoraConfig) -> SharedBase:
    """Describe a LoRA policy's base model, so that a plan can test which other adapters may share it, as a run does.

    If the weights are not on this machine, only the model's name identifies it.
    """
    policy, base = language_model(config, lora), frozen_part(config, lora)
    name = base.model_name_or_path
    if lora.use_lora:
        # A run sets these two attributes when it loads the policy, and ``SharedBase`` reads them.
        policy.raft_base_bits = lora.bits
        policy.raft_base_fingerprint = cached_in_plan(("fingerprint", name), lambda: _stored_fingerprint(base))
    return SharedBase(policy, nullcontext, name, resolve_dtype(config.dtype))


def _stored_fingerprint(config: ModelConfig) -> str | None:
    """Fingerprint the memory-mapped weight files. Return None if a weight is missing from them or is quantised."""
    model: Any = deepcopy(language_model(config))
    try:
        for file in hub.folder_of(config.model_name_or_path).glob("model*.safetensors"):
            weights = load_file(file)
            for part in (model, model.base_model):  # the names in GPT-2's file lack the prefix "transformer."
                part.load_state_dict(weights, strict=False, assign=True)
        return fingerprint(model)
    except RuntimeError, OSError, SafetensorError:  # a weight is still on the meta device, or is stored quantised
        return None


class LiveBytes(TorchDispatchMode):
    """A counter of the bytes in live tensors that operations create.

    Args:
        keeps_below: the size below which the allocator keeps freed blocks: ``MMAP_THRESHOLD`` on a CPU, 0 on a GPU.

    Attributes:
        peak: the most bytes that the process needs at a time.
        small_blocks: the part of ``peak`` in small blocks, which the allocator does not return to the OS.
    """

    def __init__(self, keeps_below: int = 0) -> None:
        super().__init__()
        self.keeps_below = keeps_below
        self.peak = self.small_blocks = 0
        self._live_small = self._live_large = 0  # the bytes that are in use now, in small and in large blocks
        self._addresses: set[int] = set()  # of the storages that are being counted
        # The shape, strides and dtype of each earlier result, by its operation and arguments.
        self._layouts: dict[Hashable, tuple[torch.Size, tuple[int, ...], torch.dtype]] = {}

    def __torch_dispatch__(
        self, func: Any, types: Sequence[type], args: tuple[Any, ...] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Run an operation and count what it creates."""
        if func is torch.ops.aten._local_scalar_dense.default and args[0].is_meta:
            # ``item()`` of a meta tensor has no value. transformers calls it to ask if a mask lacks padding: say no.
            return 0.0
        # If an equal operation has run before, only allocate a result of the same layout.
        call = (func, _signature(args), _signature([*(kwargs or {}).items()]))
        if call in self._layouts:  # layers repeat their operations, and many meta kernels are slow Python
            shape, strides, dtype = self._layouts[call]
            output = torch.empty_strided(shape, strides, dtype=dtype, device="meta")
            self._add(output.untyped_storage())
            return output
        # ``_cdata`` is the address of a storage. An output with a known address is a view, and takes no new memory.
        inputs = {tensor.untyped_storage()._cdata for tensor in tree_leaves((args, kwargs)) if torch.is_tensor(tensor)}
        outputs = func(*args, **(kwargs or {}))
        for tensor in tree_leaves(outputs):
            if torch.is_tensor(tensor) and tensor.untyped_storage()._cdata not in inputs | self._addresses:
                self._add(tensor.untyped_storage())
                # Keep the layout only if allocating one tensor reproduces all that the operation does.
                is_only_output = tensor is outputs
                if is_only_output and not func._schema.is_mutable and _fills_meta_storage(tensor):
                    self._layouts[call] = (tensor.shape, tensor.stride(), tensor.dtype)
        return outputs

    def _add(self, storage: torch.UntypedStorage) -> None:
        self._addresses.add(storage._cdata)
        self._count(storage.nbytes())
        weakref.finalize(storage, self._free, storage._cdata, storage.nbytes())

    def _free(self, key: int, size: int) -> None:
        self._addresses.discard(key)
        self._count(-size)

    def _count(self, size: int) -> None:
        """Record an allocation, or a release if ``size`` is negative, and update the peaks."""
        if abs(size) < self.keeps_below:
            self._live_small += size
        else:
            self._live_large += size
        self.small_blocks = max(self.small_blocks, self._live_small)
        self.peak = max(self.peak, self.small_blocks + self._live_large)


def _signature(value: Any) -> Hashable:
    """Reduce the arguments of an operation to what decides the layout of its result."""
    if isinstance(value, torch.Tensor):
        if not value.is_meta:  # its values may matter, so never reuse a cached layout
            return object()
        return value.shape, value.stride(), value.dtype
    if isinstance(value, list | tuple):
        return tuple(map(_signature, value))
    kind: Any = type(value)
    return kind, value


def _fills_meta_storage(tensor: torch.Tensor) -> bool:
    """Whether a tensor is on the meta device and takes up its whole storage, unlike a slice of a larger buffer."""
    return tensor.is_meta and tensor.untyped_storage().nbytes() == tensor.nbytes


def _attention(*inputs: torch.Tensor, attn_mask: torch.Tensor | None = None, **options: Any) -> torch.Tensor:
    """Call the fused attention kernel, which ``scaled_dot_product_attention`` does not select on the meta device."""
    query, _, value = inputs
    mask = None if attn_mask is None else attn_mask.detach().to(query.dtype)
    output: torch.Tensor = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(*inputs, attn_mask=mask)[0]
    missing = value.shape[-1] - output.shape[-1]  # latent attention has values of another size
    return functional.pad(output, (0, missing)) if missing else output


def _attention_before_ampere(*inputs: torch.Tensor, **options: Any) -> torch.Tensor:
    """Simulate attention on GPUs without a fused bf16 kernel, where bf16 needs memory quadratic in the length."""
    query, key, value = inputs
    return (_QUADRATIC_ATTENTION if query.dtype == torch.bfloat16 else _attention)(query, key, value, **options)


class _Varlen(torch.autograd.Function):
    """A stand-in that allocates FlashAttention's tensors for a packed row. Inputs are (tokens, heads, size)."""

    @staticmethod
    def forward(context: Any, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor) -> torch.Tensor:
        output = query.new_empty(*query.shape[:2], value.shape[2])
        context.save_for_backward(query, key, value, output, query.new_empty(query.shape[:2], dtype=torch.float32))
        return output

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, ...]:
        query, key, value, *_ = context.saved_tensors
        # Never read: the buffers exist only so that their memory is counted.
        buffers = [torch.empty_like(query, dtype=torch.float32)]
        if key.shape[1] != query.shape[1]:  # GQA: key and value gradients are computed per query head, then summed
            buffers += [tensor.new_empty(len(tensor), query.shape[1], tensor.shape[2]) for tensor in (key, value)]
        return tuple(map(torch.empty_like, (query, key, value)))


def _varlen_attn(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, *bounds: Any, **options: Any) -> Any:
    return _Varlen.apply(query, key, value)


def _grouped_mm(tokens: torch.Tensor, weights: torch.Tensor, **options: Any) -> torch.Tensor:
    """Stand in for ``grouped_mm``, which the meta device has only in bf16. One expert gives the same output size."""
    return tokens @ weights[0]


def _autocast(*arguments: Any, **options: Any) -> Any:
    """Stand in for ``torch.autocast``, which the meta device lacks. peft calls it to disable autocast for experts."""
    return nullcontext()


@contextmanager
def counting(*, on_gpu: bool = False) -> Iterator[LiveBytes]:
    """Count the tensors created in this block, with stand-ins for what the meta device lacks."""
    lacks_fused_bf16 = on_gpu and is_before_ampere()
    attention = _attention_before_ampere if lacks_fused_bf16 else _attention
    with ExitStack() as stack:
        stack.enter_context(patched(functional, {"scaled_dot_product_attention": attention, "grouped_mm": _grouped_mm}))
        stack.enter_context(patched(torch, {"autocast": _autocast}))
        if on_gpu:  # pretend that the GPU's kernel for packed rows works here, and replace it with _Varlen
            kernel_tests = dict.fromkeys(("varlen_runs_on", "is_varlen_proven"), lambda *_: True)
            stack.enter_context(patched(packed_attention, kernel_tests))
            stack.enter_context(patched(kernels, {"varlen_attn": _varlen_attn}))
            stack.enter_context(patched(forward, {"LOGITS_PER_SLICE": {"meta": forward.LOGITS_PER_SLICE["cuda"]}}))
        yield stack.enter_context(LiveBytes(0 if on_gpu else MMAP_THRESHOLD))


def will_pack(module: Any, machine: Machine, length: int | None = None) -> bool:
    """Whether the run will join this model's rows without padding, unless its test of the loaded model fails.

    Padded rows need more memory, for an attention mask that grows with the square of their length.

    Args:
        length: the most tokens of a row, if known. A sliding window of at least this length then allows packing.
    """
    if machine.on_gpu and (module.get_input_embeddings().weight.dtype == torch.float32 or is_before_ampere()):
        return False  # FlashAttention has no such kernel
    return may_pack(module.config, length)


def is_before_ampere() -> bool:
    """Whether this machine has a GPU without fused kernels for bf16."""
    return torch.cuda.is_available() and torch.cuda.get_device_capability() < (8, 0)
