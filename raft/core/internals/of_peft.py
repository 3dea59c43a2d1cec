"""Speed up, merge and inspect peft's adapters, using non-public parts of peft.

Three functions replace the forward pass of LoRA layers: :func:`add_adapters_before_rounding` for precision in bf16,
:func:`fuse_adapters` for faster training in fp32, and :func:`merged_copies` for faster sampling. Below, ``adapted`` is
a PEFT model, and ``down`` and ``up`` are LoRA's matrices A and B. *Trainable tokens* are single rows of the embeddings
that peft trains, such as those of added tokens.

The non-public parts are:

* ``lora.Linear`` and its dictionaries by adapter name are needed to add an adapter's output before rounding to bf16.
* The classes of peft's wrappers are needed to merge sharded weights layer by layer, and to see which of two tied
  embeddings has an adapter.
* ``ParamWrapper._activate_lora`` adds an adapter to *fused experts*, where one 3D parameter holds the matrices of all
  experts of a layer. Sampling calls it once, and not for every token.
* ``all-linear`` is resolved by two functions that peft calls only if it is the only target.
* ``is_torchao_available`` caches its answer.
"""

import warnings
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from copy import copy
from functools import partial
from importlib.util import find_spec
from types import MethodType
from typing import Any

import torch
from torch import nn

from raft.core.internals.of_deepspeed import full_shape, is_partitioned
from raft.core.internals.of_torch import Fp16Cache, Product, is_packable, linear_with, pack, packed_linear
from raft.core.internals.of_transformers import wants_hub_kernels
from raft.core.internals.patching import hidden_package, patched
from raft.functional.rounding import frozen_linear, lora_linear, narrow

QUANTIZED_LAYERS = {"Linear4bit", "Ragged4bit", "Linear8bit", "QuantizedWithUpdate"}
# These classes compute a matrix product and nothing else. Their subclasses may not, such as the routers of some
# mixtures of experts.
_PLAIN_LAYERS = {"Linear", "FalconLinear", "Conv1D", *QUANTIZED_LAYERS}


def prepare_peft() -> None:
    """Check the optional packages that peft looks at for any adapter. Call this before creating or loading one."""
    from peft.import_utils import is_torchao_available

    import_bitsandbytes()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Found an incompatible version of torchao")  # nothing uses it
        is_torchao_available()


def import_bitsandbytes() -> None:
    """Import bitsandbytes, if it is installed. On CPUs with AVX512-BF16, its import would download a kernel."""
    if find_spec("bitsandbytes") and not wants_hub_kernels():
        with hidden_package("kernels"):
            import bitsandbytes  # noqa: F401


def add_adapters_before_rounding(model: nn.Module) -> None:
    """Make the LoRA layers of a bf16 model add their output inside the base layer's matrix product.

    peft adds the adapter's output to a result that is already rounded to bf16. The second rounding then erases every
    output of the adapter that is less than half the distance between two bf16 values.
    """
    from peft.tuners.lora import Linear

    layers: list[Any] = [layer for layer in model.modules() if type(layer) is Linear]
    for layer in layers:
        base = layer.base_layer
        is_lora_or_dora = all(layer.use_dora.get(name) for name in layer.lora_variant)  # plain LoRA lists no variant
        if is_lora_or_dora and type(base).__name__ in _PLAIN_LAYERS:
            layer.forward = MethodType(_adapted_forward, layer)
            base.forward = MethodType(_base_forward, base)


def _adapted_forward(layer: Any, inputs: torch.Tensor) -> Any:
    """Compute the outputs of a layer's active adapters, and let the base layer add them to its own."""
    addend = None
    if not layer.disable_adapters and not layer.merged:
        names = _active_adapters(layer)
        if len(names) == 1 and (matrices := _plain_matrices(layer, names[0], inputs.dtype)):
            return lora_linear(inputs, *matrices, layer.scaling[names[0]], layer.base_layer.bias)
        outputs = [_adapter_output(layer, name, inputs) for name in names]
        if outputs:
            addend = sum(outputs[1:], outputs[0]).to(inputs.dtype)
    # Call the module and not its forward method, because its hooks gather its weights under ZeRO-3.
    return layer.base_layer(inputs, addend)


def _plain_matrices(layer: Any, name: str, dtype: torch.dtype) -> tuple[Any, Any, Any] | None:
    """Return the matrices of the base, A and B, or None unless they are all that the layer needs, and are unsharded."""
    base, down, up = layer.base_layer, layer.lora_A[name], layer.lora_B[name]
    if type(base) is not nn.Linear or layer.lora_variant or layer.lora_bias[name]:
        return None
    matrices = base.weight, down.weight, up.weight
    is_ready = all(matrix.dtype == dtype and not is_partitioned(matrix) for matrix in matrices)
    return matrices if is_ready and type(layer.lora_dropout[name]) is nn.Identity else None


def _active_adapters(layer: Any) -> list[str]:
    """List the active adapters that have weights in this layer."""
    return [name for name in layer.active_adapters if name in layer.lora_A]


def _adapter_output(layer: Any, name: str, inputs: torch.Tensor) -> Any:
    down = layer.lora_A[name]
    up = layer.lora_B[name]
    scaling = layer.scaling[name]
    inputs = layer.lora_dropout[name](inputs.to(down.weight.dtype))
    if not layer.use_dora.get(name):
        # Scaling the low-rank activations is cheaper than scaling the output, but would miss a bias of ``up``.
        return up(down(inputs) * scaling) if up.bias is None else up(down(inputs)) * scaling
    dora = layer.lora_magnitude_vector[name]
    return dora(inputs, lora_A=down, lora_B=up, scaling=scaling, base_layer=layer.base_layer, adapter_name=name)


def _base_forward(base: Any, inputs: torch.Tensor, addend: torch.Tensor | None = None) -> torch.Tensor:
    return frozen_linear(inputs, partial(matrix_of, base), base.bias, addend)


def matrix_of(base: Any) -> Any:
    """Return the weights of a base layer as a matrix (out_features, in_features). 4-bit weights are dequantised."""
    weight = base.weight
    if hasattr(weight, "quant_state"):
        from bitsandbytes.functional import dequantize_4bit

        return dequantize_4bit(weight.data, weight.quant_state)
    if type(base).__name__ == "Conv1D":  # GPT-2 stores its weights transposed
        return weight.T
    return weight


@contextmanager
def merged_copies(model: nn.Module, *, fp16_cache: Fp16Cache | None = None) -> Iterator[None]:
    """Run each plain LoRA layer as one product with a merged copy of its weights. The model's weights do not change.

    On a CPU, the merged copy is stored in oneDNN's faster layout. A large base layer that fits in 16 bits is not merged
    there: the adapter's output is added to that of a 16-bit copy. This is faster, because merged weights need either
    32 bits or stochastic rounding.
    """
    from peft.tuners.lora import Linear

    with ExitStack() as stack, torch.no_grad():
        for layer in lora_layers(model).values():
            base = layer.base_layer
            is_plain = type(layer) is Linear and type(base).__name__ in _PLAIN_LAYERS and not layer.lora_variant
            if not is_plain or any(up.bias is not None for up in layer.lora_B.values()):
                continue
            is_large = type(base) is nn.Linear and is_packable(base.weight)
            if is_large and base.weight.dtype == torch.bfloat16:
                forward = _with_adapters_in_bf16(base, layer)
            elif fp16_cache and is_large and (fp16_linear := fp16_cache.product(base)):
                forward = _with_adapters(fp16_linear, layer)
            else:
                forward = linear_with(_merged_weight(layer), base.bias)
            stack.enter_context(patched(layer, {"forward": forward}))
        yield


def _with_adapters(base: Product, layer: Any) -> Product:
    """Return a layer that adds the outputs of the active adapters to those of ``base``, with two products each."""
    matrices = _adapter_matrices(layer)

    def forward(inputs: torch.Tensor) -> torch.Tensor:
        rows = inputs.reshape(-1, inputs.shape[-1])
        outputs = base(rows)
        for down, up in matrices:
            outputs.addmm_(rows @ down, up)
        return outputs.view(*inputs.shape[:-1], outputs.shape[-1])

    return forward


def _with_adapters_in_bf16(base: nn.Linear, layer: Any) -> Product:
    """Return a layer that adds the outputs of the active adapters inside a product with a packed copy of ``base``."""
    packed = pack(base.weight)
    matrices = [(down.bfloat16(), up.bfloat16()) for down, up in _adapter_matrices(layer)]

    def forward(inputs: torch.Tensor) -> torch.Tensor:
        updates = [inputs @ down @ up for down, up in matrices]
        return packed_linear(inputs, packed, base.bias, sum(updates[1:], updates[0]) if updates else None)

    return forward


def _adapter_matrices(layer: Any) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """List the two factors of each active adapter in fp32: (in_features, rank), and (rank, out_features) scaled."""
    return [
        (layer.lora_A[name].weight.float().T.contiguous(), layer.scaling[name] * layer.lora_B[name].weight.float().T)
        for name in _active_adapters(layer)
    ]


def _merged_weight(layer: Any) -> torch.Tensor:
    """Add the active adapters to the base weights in fp32, and round the sum to the base's dtype (unbiased)."""
    weight = matrix_of(layer.base_layer)
    merged = weight.float()
    for name in _active_adapters(layer):
        update = layer.scaling[name] * layer.lora_B[name].weight.float() @ layer.lora_A[name].weight.float()
        merged = merged + update
    return narrow(merged, weight.dtype)


def adapted_layers(model: nn.Module) -> dict[str, Any]:
    """Return all layers that peft has wrapped, by name: the :func:`lora_layers`, and those for trainable tokens."""
    from peft.tuners.tuners_utils import BaseTunerLayer

    return {name: layer for name, layer in model.named_modules() if isinstance(layer, BaseTunerLayer)}


def lora_matrices(adapted: Any) -> dict[str, tuple[Any, Any, float]]:
    """Return ``(A, B, scaling)`` of the active adapter, by the name of the linear layer in the base model."""
    active = adapted.active_adapter
    return {
        name: (layer.lora_A[active].weight, layer.lora_B[active].weight, layer.scaling[active])
        for name, layer in lora_layers(adapted.get_base_model()).items()
        if active in layer.lora_A
    }


def set_dropout(adapted: Any, rate: float) -> bool:
    """Add dropout to a new adapter, and return whether all its LoRA layers have got it.

    peft refuses dropout altogether if the adapter targets a bare parameter, such as the fused weights of experts. This
    function gives dropout to all other layers.
    """
    from peft.tuners.lora import ParamWrapper

    layers = lora_layers(adapted).values()
    plain_layers = [layer for layer in layers if not isinstance(layer, ParamWrapper)]
    for layer in plain_layers:
        layer.lora_dropout[adapted.active_adapter] = nn.Dropout(rate).train(layer.training)
    is_everywhere = len(plain_layers) == len(layers)
    if is_everywhere:
        adapted.active_peft_config.lora_dropout = rate
    return is_everywhere


def splits_tied(adapted: Any) -> bool:
    """Whether a PEFT model ties its input and output embeddings, but adapts them differently."""
    from peft.tuners.lora import LoraLayer
    from peft.utils.other import TrainableTokensWrapper

    model = adapted.get_base_model()
    embeddings = model.get_input_embeddings()
    head = model.get_output_embeddings()
    if embeddings is None or head is None:
        return False
    base_embeddings = innermost(embeddings)
    base_head = innermost(head)
    if base_embeddings is not None and base_head is not None and base_embeddings.weight is not base_head.weight:
        return False  # they are not tied
    head_trains_own_tokens = isinstance(head, TrainableTokensWrapper) and not head.token_adapter.tied_adapter
    return head_trains_own_tokens or isinstance(embeddings, LoraLayer) or isinstance(head, LoraLayer)


def innermost(layer: Any) -> Any:
    """Return the base model's layer inside a wrapper of peft; None for LoRA around another wrapper of peft."""
    from peft.tuners.lora import LoraLayer
    from peft.utils.other import AuxiliaryTrainingWrapper

    if isinstance(layer, LoraLayer):
        if isinstance(layer.base_layer, AuxiliaryTrainingWrapper):
            return None
        return layer.base_layer
    if isinstance(layer, AuxiliaryTrainingWrapper):
        return layer.original_module
    return layer


def lora_layers(model: nn.Module) -> dict[str, Any]:
    """Return the LoRA layers by name. Layers for trainable tokens are not among them."""
    from peft.tuners.lora import LoraLayer

    return {name: layer for name, layer in model.named_modules() if isinstance(layer, LoraLayer)}


def add_adapter(adapted: Any, name: str, settings: Any) -> None:
    """Add a further adapter to a PEFT model, whose base may be quantised.

    peft casts orthogonal initial values to the dtype of the base's weights, which fails for the uint8 of 4-bit layers.
    """
    is_quantised = any(weight.dtype == torch.uint8 for weight in adapted.parameters())
    if settings.init_lora_weights != "orthogonal" or not is_quantised:
        adapted.add_adapter(name, settings)
        return
    default_init = copy(settings)
    default_init.init_lora_weights = True
    adapted.add_adapter(name, default_init)
    for layer in lora_layers(adapted).values():
        if name in layer.lora_A:
            _initialize_orthogonally(layer, name)


def _initialize_orthogonally(layer: Any, name: str) -> None:
    down, up = layer.lora_A[name], layer.lora_B[name]
    device = down.weight.device
    with patched(layer, {"get_base_layer": lambda: down}):  # peft reads only its dtype
        layer.orthogonal_init(name)
    down.to(device)
    up.to(device)


def fuse_adapters(model: nn.Module) -> None:
    """Make the plain LoRA layers of an unsharded model train in fp32 with fewer passes over memory.

    peft writes an adapter's wide output, scales it, and adds it to the base layer's output. Here one matrix product
    does all three. Inference still uses peft's code.
    """
    if not any(hasattr(module, "peft_config") for module in model.modules()):
        return
    from peft.tuners.lora import Linear

    layers: list[Any] = [layer for layer in model.modules() if type(layer) is Linear]
    for layer in layers:
        is_patched = "forward" in vars(layer)
        if type(layer.base_layer) is nn.Linear and not is_patched:
            layer.forward = MethodType(_fused_forward, layer)


def _fused_forward(layer: Any, inputs: torch.Tensor, *arguments: Any, **options: Any) -> Any:
    """Add the adapters' outputs in place while training a plain LoRA layer in fp32. Otherwise run peft's forward."""
    is_plain_lora = not layer.lora_variant and not any(layer.lora_bias.values())  # a variant is DoRA, for example
    adds_adapters = not layer.disable_adapters and not layer.merged
    is_fp32 = inputs.dtype == torch.float32 and not torch.is_autocast_enabled(inputs.device.type)
    can_fuse = is_plain_lora and adds_adapters and is_fp32 and torch.is_grad_enabled()
    if arguments or options or not can_fuse:
        return type(layer).forward(layer, inputs, *arguments, **options)
    rows = inputs.reshape(-1, inputs.shape[-1])
    outputs = layer.base_layer(rows)
    for name in _active_adapters(layer):
        low_rank = layer.lora_A[name](layer.lora_dropout[name](rows)) * layer.scaling[name]
        outputs.addmm_(low_rank, layer.lora_B[name].weight.T)
    return outputs.view(*inputs.shape[:-1], outputs.shape[-1])


def routed_experts(model: Any) -> dict[str, Any]:
    """Return the weights that hold one matrix for each expert of a layer, by their names without peft's wrappers."""
    return {
        f"{path}.{name}".replace(".base_layer", ""): weight
        for path, module in model.named_modules()
        if "expert" in f"{path} {type(module).__name__}".lower()
        for name, weight in module.named_parameters(recurse=False)
        if len(full_shape(weight)) == 3
    }


@contextmanager
def merged_experts(model: nn.Module) -> Iterator[None]:
    """Add the adapter to copies of the experts once. peft computes the same sum in every forward pass."""
    with ExitStack() as stack, torch.no_grad():
        merged = [(layer, _merged_parameter(layer)) for layer in wrapped_parameters(model)]
        for layer, weight in merged:
            stack.enter_context(patched(layer.get_base_layer(), {layer.parameter_name: weight}))
            stack.enter_context(patched(layer, {"forward": layer.base_layer}))  # bypasses the wrapper
        yield


def _merged_parameter(layer: Any) -> torch.Tensor:
    with layer._activate_lora(layer.active_adapters):
        weight: torch.Tensor = getattr(layer.get_base_layer(), layer.parameter_name)
    return weight


def wrapped_parameters(model: nn.Module) -> list[Any]:
    """List peft's wrappers of bare parameters (fused experts and routers), as opposed to linear layers."""
    return [layer for layer in model.modules() if type(layer).__name__ == "ParamWrapper"]


def merged_expert_bytes(model: nn.Module) -> int:
    """Count the memory that :func:`merged_experts` takes."""
    return sum(layer.get_param().nbytes for layer in wrapped_parameters(model))


def experts_fit_on_cpu(num_bytes: int, memory: int) -> bool:
    """Whether a merged copy of the experts, of ``num_bytes``, takes at most a third of a process's ``memory``."""
    return 3 * num_bytes <= memory


def adapted_weights(model: nn.Module) -> set[Any]:
    """Return the parameters of the base model that have an adapter."""
    names = {layer: getattr(layer, "parameter_name", "weight") for layer in adapted_layers(model).values()}
    return {dict(layer.get_base_layer().named_parameters()).get(name) for layer, name in names.items()}


def spell_out_all_linear(settings: Any, model: nn.Module) -> None:
    """Replace ``all-linear`` in a ``peft.LoraConfig`` by the modules and parameters that it means for a model."""
    from peft.tuners.tuners_utils import _maybe_include_all_linear_layers
    from peft.utils.transformers_weight_conversion import convert_peft_config_for_transformers

    convert_peft_config_for_transformers(settings, model=model, conversions=None)
    _maybe_include_all_linear_layers(settings, model)


def without_gathering() -> AbstractContextManager[None]:
    """Keep peft from gathering ZeRO-3's embeddings when it creates trainable tokens, because its code needs CUDA.

    The caller must have gathered these weights already.
    """
    from peft.tuners.trainable_tokens import layer

    return patched(layer, {"check_deepspeed_zero3_enabled": lambda: False})


def patch_trainable_tokens(adapted: Any) -> None:
    """Run peft's trainable tokens without a copy of the embeddings, also under ZeRO-3. Saved adapters stay the same.

    peft's wrapper writes the trained rows into a copy of the whole matrix at every call, and at every use of
    ``weight``. Here the frozen layer runs as it is, and only the outputs of the trained tokens are replaced. The
    wrapper's ``weight`` is then the frozen matrix.
    """
    from peft.utils.other import TrainableTokensWrapper

    name = adapted.active_adapter
    wrappers: list[Any] = [module for module in adapted.modules() if isinstance(module, TrainableTokensWrapper)]
    for wrapper in wrappers:
        weight = wrapper.original_module.weight
        tokens = torch.tensor(wrapper.token_adapter.token_indices[name])
        # For each token ID, its index among the trained rows, or -1. Training IDs 1 and 3 of 4 gives [-1, 0, -1, 1].
        row_of_token = torch.full(full_shape(weight)[:1], -1).index_copy(0, tokens, torch.arange(len(tokens)))
        wrapper.register_buffer("raft_tokens", tokens.to(weight.device), persistent=False)
        wrapper.register_buffer("raft_row_of_token", row_of_token.to(weight.device), persistent=False)
        # vars() bypasses nn.Module.__setattr__, which would register the weight as another parameter.
        vars(wrapper).update(weight=weight, forward=partial(_trainable_tokens_forward, wrapper, name))
        if is_partitioned(weight):
            import deepspeed

            for parameter in wrapper.parameters():
                deepspeed.zero.register_external_parameter(wrapper, parameter)


def has_patched_tokens(module: nn.Module) -> bool:
    """Whether :func:`patch_trainable_tokens` has patched this layer.

    Such a layer reads the weights of its submodules without calling them, so their hooks of ZeRO-3 do not run.
    """
    return "raft_tokens" in module._buffers


def _trainable_tokens_forward(wrapper: Any, name: str, inputs: torch.Tensor) -> torch.Tensor:
    adapter, frozen, tokens = wrapper.token_adapter, wrapper.original_module, wrapper.raft_tokens
    outputs: torch.Tensor = frozen.forward(inputs)
    if adapter.disable_adapters or name not in adapter.active_adapters:
        return outputs
    trained_rows = adapter.trainable_tokens_delta[name].to(outputs.dtype)
    if isinstance(frozen, nn.Linear):  # the output head: replace the logits of the trained tokens
        bias = None if frozen.bias is None else frozen.bias[tokens]
        return outputs.index_copy_(-1, tokens, nn.functional.linear(inputs, trained_rows, bias))
    # The input embeddings: replace the vectors of the trained tokens.
    if (scale := adapter._get_embed_scale()) is not None:  # as in Gemma
        trained_rows = trained_rows * scale.to(trained_rows.dtype)
    row_indices = wrapper.raft_row_of_token[inputs]  # -1 for a token that is not trained
    return torch.where(
        row_indices[..., None] < 0, outputs, nn.functional.embedding(row_indices.clamp(min=0), trained_rows)
    )
