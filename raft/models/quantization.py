"""Quantise the frozen base model of a LoRA adapter (QLoRA, arXiv 2305.14314): 4 bits with bitsandbytes, or 8 bits.

The linear layers are replaced after the adapter is attached, so peft needs no support for them. The output head, the
embeddings and the adapter itself keep their precision. Training, sampling and scoring use the same weights.

An adapter learns to make up for the errors of the quantisation, so it would behave differently on unquantised weights.
Loading such an adapter therefore rounds its base to the quantised values (:func:`round_base`).

After merging, the weights are the quantised values plus a small low-rank *update*, which quantising again would round
away. A merged model therefore keeps the update's two factors in a file. A run that starts from that model subtracts the
update, quantises the remainder, and adds the update back.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, cast

import torch
from safetensors.torch import load_file, save_file
from torch import nn

from raft.core import distributed, hub
from raft.core.errors import UserError
from raft.core.internals.of_peft import lora_layers, matrix_of
from raft.core.internals.of_torch import OnDemand, set_source, source_of
from raft.core.internals.of_transformers import forget_conversions
from raft.core.progress import tqdm
from raft.core.requirements import install_command
from raft.core.terminal import warn_once
from raft.functional.rounding import frozen_linear, narrow
from raft.models.adapter_settings import (
    DTYPE_KEY,
    PREFIX,
    UPDATE_KEY,
    read_record,
    recorded_bits,
    recorded_unquantised_fingerprint,
)
from raft.models.classes import freeze_other_modalities, other_modalities
from raft.models.model_files import shapes
from raft.models.sharding import full_weights

BYTES_PER_WEIGHT = {4: 0.516, 8: 1.0}
"""Bytes per weight; with 4 bits, every 64 weights share a scale of 8 bits."""
_NEVER_QUANTISED = {"lm_head", "score", "classifier", "original_module", "modules_to_save", "token_adapter"}


BLOCK_SIZE = 64  # weights that share a scale in NF4, the 4-bit format of QLoRA
UPDATE_FILE = "update/factors.safetensors"  # in a subfolder: servers load every top-level safetensors file
Factors = tuple[torch.Tensor, torch.Tensor]
"""The matrices ``up`` (out_features, rank) and ``down`` (rank, in_features) of an update, in fp32."""
Update = dict[str, Factors]
"""The factors of each layer, by :func:`layer_name`."""


def quantize(model: Any, bits: int) -> None:
    """Replace the frozen linear layers of a model by quantised ones, in place.

    Args:
        model: a PEFT model on the CPU.
        bits: 4 or 8.

    Raises:
        UserError: if the model has no such layers, like GPT-2.
    """
    layers = dict(quantizable_layers(model))
    if not layers:
        raise UserError(f"--load_in_{bits}bit: got a model without linear layers to quantise; remove the flag.")
    update = read_update(model)
    for name in list(layers):
        owner, _, child = name.rpartition(".")
        layer = _restore_fp32(layers.pop(name))  # popped, so that the original layers are freed one by one
        setattr(model.get_submodule(owner), child, quantized_layer(layer, bits, update.get(layer_name(name))))
        del layer  # before the next layer is upcast
    for module in model.modules():  # upcast the 16-bit layers that stay unquantised, such as an unusually named head
        _restore_fp32(module)


@contextmanager
def linear_layers_in(dtype: torch.dtype | None) -> Iterator[None]:
    """In this block, load linear layers in ``dtype``, the 16-bit dtype of their files. None changes nothing.

    This saves memory in an fp32 run. The layers are marked ``raft_is_16bit``, and :func:`quantize` upcasts one at a
    time. transformers loads a weight in the dtype of its placeholder on the meta device, so a hook changes that.
    """

    def use_file_dtype(owner: nn.Module, name: str, layer: Any) -> None:
        if dtype and type(layer) is nn.Linear and layer.weight.is_meta and name not in _NEVER_QUANTISED:
            layer.weight = nn.Parameter(layer.weight.to(dtype))
            layer.raft_is_16bit = True  # type: ignore[assignment]

    with nn.modules.module.register_module_module_registration_hook(use_file_dtype):
        yield


@contextmanager
def with_fp32_placeholders(model: nn.Module) -> Iterator[None]:
    """In this block, give the layers of :func:`linear_layers_in` dummy fp32 weights, so that new adapters are in fp32.

    peft casts an adapter to the dtype of the layer that it wraps.
    """
    if (head := getattr(model, "get_output_embeddings", lambda: None)()) is not None:
        _restore_fp32(head)  # peft copies the rows of trained tokens from it
    layers: list[Any] = [layer for layer in model.modules() if getattr(layer, "raft_is_16bit", False)]
    weights = {layer.weight: layer.weight.data for layer in layers if layer.weight.dtype != torch.float32}
    for parameter in weights:
        parameter.data = torch.zeros(()).expand(parameter.shape)  # takes no memory
    try:
        yield
    finally:
        for parameter, data in weights.items():
            parameter.data = data


def _restore_fp32(layer: Any) -> Any:
    """Undo :func:`linear_layers_in` for one layer, in place."""
    if vars(layer).pop("raft_is_16bit", False):
        layer.weight.data = layer.weight.data.float()
    return layer


def quantizable_layers(model: Any) -> Iterator[tuple[str, nn.Linear]]:
    """Yield the frozen linear layers of a model except its output head, by name."""
    for name, layer in model.named_modules():
        is_frozen = type(layer) is nn.Linear and not layer.weight.requires_grad
        if is_frozen and not _NEVER_QUANTISED & set(name.split(".")) and layer is not model.get_output_embeddings():
            yield name, layer


def is_published_quantised(model: Any) -> bool:
    """Whether a model's files already have quantised weights, as opposed to a run quantising them after loading."""
    return bool(getattr(model.config, "quantization_config", None))


def dequantized(model: Any) -> Any:
    """Restore published quantised weights in place, to train or merge into them; UserError if transformers cannot."""
    if not is_published_quantised(model):
        return model
    name = model.name_or_path
    try:
        model.dequantize(model.get_input_embeddings().weight.dtype)
    except (RuntimeError, ValueError) as error:
        raise UserError(
            f"{name} has quantised weights that transformers cannot restore. Train with --use_lora, and merge into the "
            "original with `raft merge --model_name_or_path ORIGINAL`."
        ) from error
    forget_conversions(model)
    warn_once(f"{name} has quantised weights: using them dequantised, which is less exact than its original")
    return freeze_other_modalities(model.requires_grad_(True))


def quantized_layer(layer: nn.Linear, bits: int, update: Factors | None = None) -> nn.Module:
    """Quantise a layer. A low-rank ``update`` that was merged into its weights is kept separately, unquantised."""
    if update:
        up, down = update
        if (up.shape[0], down.shape[1]) == layer.weight.shape:
            return QuantizedWithUpdate(layer, bits, up, down)
    return _to_4bit(layer) if bits == 4 else Linear8bit(layer)


def _to_4bit(layer: nn.Linear) -> nn.Module:
    """Quantise a layer to NF4, with 8-bit scales."""
    logging.getLogger("bitsandbytes").setLevel(logging.ERROR)  # it recommends further packages
    import bitsandbytes

    if layer.in_features % BLOCK_SIZE:
        return Ragged4bit(layer)
    dtype = layer.weight.dtype
    quantized = bitsandbytes.nn.Linear4bit(
        layer.in_features, layer.out_features, bias=False, compute_dtype=dtype, quant_type="nf4", device="meta"
    )
    codes, scales = to_nf4(layer.weight)
    quantized.weight = bitsandbytes.nn.Params4bit(
        codes, requires_grad=False, quant_state=scales, quant_type="nf4", module=quantized, bnb_quantized=True
    )
    quantized.quant_state = scales
    quantized.bias = layer.bias
    keep_4bit_layout(quantized)
    return quantized


def keep_4bit_layout(model: Any) -> None:
    """Stop bitsandbytes from repacking weights in eval mode on CPUs with AVX512-BF16: gradients would be 78% off."""
    for layer in model.modules():
        if hasattr(layer, "support_avx512bf16_for_cpu"):
            layer.support_avx512bf16_for_cpu = False


class _FrozenLinear(nn.Module):
    """A frozen linear layer that dequantises its weights for each pass."""

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        self.in_features, self.out_features, self.bias = layer.in_features, layer.out_features, layer.bias

    @property
    def weight(self) -> torch.Tensor:
        """The dequantised weights, (out_features, in_features)."""
        raise NotImplementedError

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Compute the layer for inputs (..., in_features)."""
        return frozen_linear(inputs, lambda: self.weight, self.bias)


class Linear8bit(_FrozenLinear):
    """A frozen linear layer with 8-bit weights and a scale per output; the input keeps its precision.

    bitsandbytes also rounds the input, on a CPU only in eval mode: there, log-probabilities from sampling and training
    would differ.
    """

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__(layer)
        original_device = layer.weight.device
        weight = layer.weight.detach().to(quantizing_device() if layer.weight.is_cpu else original_device)
        largest = weight.float().abs().amax(1, keepdim=True).clamp(min=1e-30)
        # The largest weight maps to 126, so it still fits into 127 after the scale is rounded to bf16. The divisor is a
        # tensor, because GPUs divide by a plain number less exactly.
        scale = (largest / torch.full_like(largest, 126)).bfloat16()
        self.values = nn.Parameter(
            (weight / scale.float()).round().to(torch.int8).to(original_device), requires_grad=False
        )
        self.scale = nn.Parameter(scale.to(original_device, weight.dtype), requires_grad=False)

    @property
    def weight(self) -> torch.Tensor:
        """The dequantised weights, (out_features, in_features); DoRA reads them."""
        return self.values * self.scale


class Ragged4bit(_FrozenLinear):
    """A frozen NF4 layer that also works if its row length is not a multiple of the block size.

    On CPUs with AVX-512, bitsandbytes 0.50 restores such rows wrongly, by 28 to 40%. This layer therefore reshapes its
    weights to (number of blocks, BLOCK_SIZE) for bitsandbytes.
    """

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__(layer)
        flat = layer.weight.detach().flatten()
        blocks = nn.functional.pad(flat, (0, -len(flat) % BLOCK_SIZE)).view(-1, BLOCK_SIZE)
        values, self.scales = to_nf4(blocks)
        self.values = nn.Parameter(values, requires_grad=False)

    @property
    def weight(self) -> torch.Tensor:
        """The dequantised weights, (out_features, in_features)."""
        from bitsandbytes.functional import dequantize_4bit

        self.scales.to(self.values.device)
        flat: torch.Tensor = dequantize_4bit(self.values.data, self.scales).flatten()
        return flat[: self.out_features * self.in_features].view(self.out_features, self.in_features)


class QuantizedWithUpdate(_FrozenLinear):
    """A frozen layer whose weights are a quantised matrix plus ``up @ down``, the update of a merged adapter."""

    def __init__(self, layer: nn.Linear, bits: int, up: torch.Tensor, down: torch.Tensor) -> None:
        super().__init__(layer)
        rest = _linear_with(layer.weight.detach().float() - up @ down)  # the weights without the update
        self.rest = Ragged4bit(rest) if bits == 4 else Linear8bit(rest)
        self.up, self.down = (nn.Parameter(factor.to(layer.weight.dtype), requires_grad=False) for factor in (up, down))

    @property
    def weight(self) -> torch.Tensor:
        """The dequantised weights. The sum is in fp32, because a matrix in bf16 would absorb a small update."""
        rest = self.rest.values * self.rest.scale.float() if isinstance(self.rest, Linear8bit) else self.rest.weight
        return (rest + self.up @ self.down).to(self.up.dtype)


def to_nf4(weight: torch.Tensor) -> tuple[torch.Tensor, Any]:
    """Quantise a matrix of full blocks. Return the packed 4-bit codes and bitsandbytes' ``QuantState``, on the CPU.

    The codes are exactly those of bitsandbytes on a CPU. Its own search is slow there, and its GPU kernels may round
    differently. An adapter needs the same base on every device, so this search gives identical results everywhere.
    """
    from bitsandbytes.functional import QuantState, get_4bit_type, quantize_blockwise

    levels = get_4bit_type("nf4", device="cpu")
    bounds = ((levels[:-1] + levels[1:]) / 2).tolist()  # the midpoints between the 16 values of NF4
    codes, absmax = _encode(weight.detach().reshape(-1, BLOCK_SIZE), bounds)
    # Double quantisation: the blocks' scales are centred, and stored in 8 bits.
    offset = absmax.mean()
    scales, nested_state = quantize_blockwise(absmax - offset, blocksize=256)
    layout: dict[str, Any] = {"shape": weight.shape, "dtype": weight.dtype, "blocksize": BLOCK_SIZE}
    return codes.view(-1, 1), QuantState(
        scales, code=levels, quant_type="nf4", offset=offset, state2=nested_state, **layout
    )


def quantizing_device() -> torch.device:
    """Return the GPU if the command already uses it. Otherwise, as in ``raft merge``, return the CPU."""
    return distributed.device() if torch.cuda.is_initialized() else torch.device("cpu")


def _encode(blocks: torch.Tensor, bounds: list[float]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the codes of all weights, two in each byte, and each block's largest magnitude.

    A block is scaled to the range from -1 to 1. A weight's code is then the number of ``bounds`` below the weight.
    """
    device = quantizing_device()
    blocks_at_once = 1024 * torch.get_num_threads() if device.type == "cpu" else 2**16  # fits the cache, or fills a GPU
    packed, magnitudes = [], []
    for part in blocks.split(blocks_at_once):
        values = part.to(device).float()
        absmax = values.abs().amax(1)
        scaled = values * absmax.clamp(min=1e-38).reciprocal()[:, None]
        codes, above = torch.zeros_like(scaled), torch.empty_like(scaled)  # CPUs are slower with booleans
        for bound in bounds:
            codes += torch.gt(scaled, bound, out=above)
        high, low = codes[:, ::2], codes[:, 1::2]  # the two halves of each byte
        packed.append(low.add(high, alpha=16).int().to(torch.uint8).cpu())  # 16 * high + low
        magnitudes.append(absmax.cpu())
    return torch.cat(packed), torch.cat(magnitudes)


def layer_name(name: str) -> str:
    """Name a layer without peft's wrappers: ``base_model.model.mlp.up_proj.base_layer`` gives ``mlp.up_proj``."""
    return name.removeprefix(PREFIX).removesuffix(".base_layer")


def read_update(model: Any) -> Update:
    """Read the update from the directory or repository that a model was loaded from; it is empty for most models."""
    source = getattr(model, "name_or_path", "")
    if not (source and (file := hub.file_in(str(source), UPDATE_FILE))):
        return {}
    names = {name.rpartition(".")[0] for name in shapes(file)}  # fails unless the file is complete
    tensors = load_file(file)
    return {name: (tensors[f"{name}.up"], tensors[f"{name}.down"]) for name in names}


@torch.no_grad()
def update_after_merge(adapted: Any) -> Update:
    """Concatenate the LoRA matrices of a PEFT model with the factors of any update that its base already has."""
    update, active = read_update(adapted), adapted.active_adapter
    for name, layer in lora_layers(adapted.get_base_model()).items():
        if type(layer.base_layer) is torch.nn.Linear and active in layer.lora_A:
            up, down = layer.scaling[active] * layer.lora_B[active].weight.float(), layer.lora_A[active].weight.float()
            earlier_up, earlier_down = update.get(name, (up[:, :0], down[:0]))  # by default, empty factors of rank 0
            # The product of the joined factors is earlier_up @ earlier_down + up @ down.
            update[name] = torch.cat([earlier_up, up], 1), torch.cat([earlier_down, down])
    return update


def write_update(update: Update, directory: Path) -> None:
    """Write ``UPDATE_FILE`` to a merged model's directory, unless the update is empty."""
    if update:
        (directory / UPDATE_FILE).parent.mkdir()
        ups = {f"{name}.up": up for name, (up, _) in update.items()}
        save_file(ups | {f"{name}.down": down for name, (_, down) in update.items()}, directory / UPDATE_FILE)


def quantisation_of(model: Any, bits: int) -> dict[str, Any]:
    """Describe how a run stores its base, for the record of its adapters. Call this before quantising."""
    if not (bits or is_published_quantised(model)):
        return {}
    is_bf16 = model.get_input_embeddings().weight.dtype == torch.bfloat16
    return {DTYPE_KEY: "bf16" if is_bf16 else "fp32", UPDATE_KEY: bool(read_update(model))}


@torch.no_grad()
def round_base(adapted: Any, adapter: str) -> None:
    """Round the base of a loaded adapter to the quantised values of training. The layers stay ordinary linear layers.

    Raises:
        UserError: if those values cannot be computed.
    """
    record, bits = read_record(adapter), recorded_bits(adapter)
    if not isinstance(bits, int) or bits not in BYTES_PER_WEIGHT:  # training did not quantise the base
        return
    if recorded_unquantised_fingerprint(adapter):  # the base was published quantised, so the run did not round it
        return

    # UPDATE_KEY says whether the base had an update in training. If the record lacks the key, use any update there is.
    update = read_update(adapted) if record.get(UPDATE_KEY, True) else {}
    problem = f"{adapter} was trained on a base in {bits} bits"
    if bits == 4 and find_spec("bitsandbytes") is None:
        raise UserError(f"{problem}, and quantising that base needs bitsandbytes: {install_command('quant')}.")
    if record.get(UPDATE_KEY) and not update:
        raise UserError(
            f"{problem} with {UPDATE_FILE}, which this base lacks. Use a complete copy of the base's folder."
        )

    # Repeat what training did to each layer, and keep the dequantised result.
    dtype = torch.bfloat16 if record.get(DTYPE_KEY) == "bf16" else torch.float32  # fp32 keeps the files' own values
    layers = [(name, layer) for name, layer in quantizable_layers(adapted) if ".lora_" not in name]
    # Skip parts such as a vision tower, which training on text has not used.
    unused = tuple(f"{PREFIX}{name}." for name in other_modalities(adapted.get_base_model()))
    layers = [(name, layer) for name, layer in layers if not f"{name}.".startswith(unused)]
    for name, layer in tqdm(layers, desc="quantising the base", unit="layer", leave=False, delay=1):
        with full_weights([layer.weight], changed=True):
            copy = _linear_with(narrow(source_of(layer.weight)().cpu(), dtype))
            rounded_values = partial(_in_fp32, quantized_layer(copy, bits, update.get(layer_name(name))))
            if isinstance(layer.weight, OnDemand):  # a weight on disk: compute its values at each use
                set_source(cast(nn.Parameter, layer.weight), rounded_values)
            else:
                layer.weight.copy_(rounded_values())


def _linear_with(weight: torch.Tensor) -> nn.Linear:
    """Wrap a matrix in a frozen linear layer without a bias."""
    layer = nn.Linear(weight.shape[1], weight.shape[0], bias=False, device="meta")
    layer.weight = nn.Parameter(weight, requires_grad=False)
    return layer


def _in_fp32(layer: nn.Module) -> torch.Tensor:
    matrix: torch.Tensor = matrix_of(layer)
    return matrix.float()
