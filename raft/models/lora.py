"""LoRA adapters with peft: attach, load and merge them, and verify their base model."""

import re
import shlex
import warnings
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.nn.functional import normalize
from transformers import PreTrainedModel
from transformers.pytorch_utils import Conv1D

from raft.core.config import LoraConfig
from raft.core.errors import UserError
from raft.core.internals.of_deepspeed import full_shape
from raft.core.internals.of_peft import (
    QUANTIZED_LAYERS,
    adapted_weights,
    patch_trainable_tokens,
    prepare_peft,
    routed_experts,
    set_dropout,
    spell_out_all_linear,
    without_gathering,
)
from raft.core.terminal import note, warn_once
from raft.data.chat.templates import ConversationTemplate
from raft.functional.rounding import evenly_spaced
from raft.models.classes import other_modalities, stored_weight_names, stored_weights_lack
from raft.models.loading import fingerprint, unquantised_fingerprint
from raft.models.quantization import (
    is_published_quantised,
    quantisation_of,
    quantize,
    shown_in_fp32,
)
from raft.models.sharding import full_weights


def attach(
    model: PreTrainedModel,
    config: LoraConfig,
    *,
    task: str,
    modules_to_save: list[str] | None = None,
    tokens: Sequence[int] = (),
) -> Any:
    """Freeze a model and add trainable LoRA adapters to its linear layers.

    Args:
        task: peft's task type, ``"CAUSAL_LM"`` or ``"SEQ_CLS"``.
        modules_to_save: modules to train and save in full, such as a score head.
        tokens: IDs whose embeddings are trained too.

    Raises:
        UserError: if a target module does not exist in the model.
    """
    base_fingerprint = fingerprint(model)
    original_fingerprint = unquantised_fingerprint(model) if is_published_quantised(model) else None
    quantisation = quantisation_of(model, config.bits)
    with shown_in_fp32(model):
        adapted = adapt(model, config, task=task, modules_to_save=modules_to_save, tokens=tokens)
    note(describe(adapted, config.lora_target_modules))
    adapted.raft_original_fingerprint, adapted.raft_quantisation = original_fingerprint, quantisation
    if config.bits and not original_fingerprint:
        quantize(adapted, config.bits)
    adapted.raft_base_fingerprint, adapted.raft_base_bits = base_fingerprint, config.bits
    return adapted


def adapt(
    model: PreTrainedModel,
    config: LoraConfig,
    *,
    task: str,
    modules_to_save: list[str] | None = None,
    tokens: Sequence[int] = (),
) -> Any:
    """Add LoRA adapters like :func:`attach`, without quantising the base model or recording its fingerprint."""
    import peft

    prepare_peft()
    check_rank(config, "--lora_r")
    names = config.lora_target_modules
    check_named_layers(model, names)
    targets = {name: targets_of(model, name) for name in names if name != ALL_LINEAR}
    if missing := [name for name, matches in targets.items() if not any(matches)]:
        raise UserError(f"--lora_target_modules: got {missing[0]}, but the model has no module of that name.")
    aliases = {name: [*modules, *weights, FUSED.get(name, name)] for name, (modules, weights) in targets.items()}
    settings = _peft_settings(model, config, task, modules_to_save, tokens)
    _set_targets(settings, model, config, [*targets.values()])
    fit_adapter(settings, fused_targets(model, names) or ())
    embedding = model.get_input_embeddings().weight
    tied = [name for name, module in model.named_modules() if getattr(module, "weight", None) is embedding]
    try:
        with ignore_corrected_settings(), _gathered_token_rows(model, settings):
            warnings.filterwarnings("ignore", message="Model has `tie_word_embeddings=True`")  # checked below
            adapted: Any = peft.get_peft_model(model, settings)
    except ValueError as error:
        raise UserError(f"--lora_target_modules: {names}: {error}") from error
    if config.lora_dropout and not set_dropout(adapted, config.lora_dropout):
        warn_once("--lora_dropout applies to linear layers; peft has no dropout for the fused weights of experts")
    targeted = [*adapted.base_model.targeted_module_names, *adapted.base_model.targeted_parameter_names]
    for name, spellings in aliases.items():
        if not any(is_named(target, alias) for target in targeted for alias in spellings):
            raise UserError(f"--lora_target_modules: got {name}, but the model has no module of that name.")
    skipped = [name for name, layer in model.named_modules() if type(layer) is nn.Linear and ".layers." in name]
    if settings.target_parameters and (skipped := [name for name in skipped if name.rpartition(".")[2] in names]):
        warn_once(f"--lora_target_modules: peft adapts the experts, but not {len(skipped)} layers such as {skipped[0]}")
    if len(tied) > 1 and (tied_targets := set(tied) & set(adapted.base_model.targeted_module_names)):
        target = min(tied_targets)
        other = next(name for name in tied if name != target)
        raise UserError(
            f"--lora_target_modules: got {target}, which shares its weights with {other} (tied embeddings), so merging "
            "would change both. Remove it from the list."
        )
    patch_trainable_tokens(adapted)
    return adapted


@contextmanager
def _gathered_token_rows(model: Any, settings: Any) -> Iterator[None]:
    """Gather the embeddings and the output layer, if peft will copy the rows of trained tokens from them."""
    if not settings.trainable_token_indices:
        yield
        return
    layers = filter(None, (model.get_input_embeddings(), model.get_output_embeddings()))
    with full_weights(dict.fromkeys(layer.weight for layer in layers)), without_gathering():
        yield


def _peft_settings(
    model: Any, config: LoraConfig, task: str, modules_to_save: list[str] | None, tokens: Sequence[int]
) -> Any:
    """Make peft's settings for an adapter on all linear layers."""
    import peft

    return peft.LoraConfig(
        task_type=task,
        target_modules=ALL_LINEAR,
        r=config.lora_r,
        lora_alpha=config.lora_alpha,  # type: ignore[arg-type]  # peft accepts any number
        use_rslora=config.use_rslora,
        use_dora=config.use_dora,
        init_lora_weights=True if config.init_lora_weights == "default" else config.init_lora_weights,
        modules_to_save=modules_to_save,
        bias="none",
        exclude_modules=_excluded_modules(model, all_linear=ALL_LINEAR in config.lora_target_modules),
        trainable_token_indices=_trained_rows(model, config, tokens),
    )


def _set_targets(settings: Any, model: Any, config: LoraConfig, named: Sequence[Targets]) -> None:
    """Target the named modules and weights, plus those of ``all-linear`` if the user has listed it."""
    if ALL_LINEAR in config.lora_target_modules:
        spell_out_all_linear(settings, model)
    else:
        settings.target_modules = set()
    settings.target_modules = {*settings.target_modules, *(name for modules, _ in named for name in modules)}
    weights = {*(settings.target_parameters or ()), *(name for _, weights in named for name in weights)}
    settings.target_parameters = sorted(weights) or None
    refuse_variants_on_experts(model, config, weights)


def _trained_rows(model: Any, config: LoraConfig, tokens: Sequence[int]) -> list[int] | dict[str, list[int]] | None:
    """Build peft's ``trainable_token_indices``: a list for tied embeddings, otherwise a dict by layer name."""
    if not tokens:
        return None
    head, embedding = model.get_output_embeddings(), model.get_input_embeddings()
    if head.weight is embedding.weight:
        return [*tokens]
    names = {module: name for name, module in model.named_modules()}
    return {names[layer]: [*tokens] for layer in (head, embedding) if layer is head or is_frozen(model, layer, config)}


def _excluded_modules(model: Any, *, all_linear: bool) -> str | None:
    """Return a regex of the modules that get no adapter, such as a vision tower, which text never reaches."""
    names = other_modalities(model)
    if all_linear:
        names += [*bypassed_layers(model), *linear_in_name_only(model)]
    patterns = sorted({re.sub(r"(?<=\.)\d+", r"\\d+", re.escape(name)) for name in names})
    return rf"({'|'.join(patterns)})(\..*)?" if patterns else None


@contextmanager
def ignore_corrected_settings() -> Iterator[None]:
    """Silence peft about settings that it corrects itself."""
    with warnings.catch_warnings():
        # For experts in a single parameter, peft sets its own rank pattern, then looks for it among the modules.
        warnings.filterwarnings("ignore", message="The following (rank|alpha)_pattern keys did not match")
        warnings.filterwarnings("ignore", message="fan_in_fan_out is set to False")  # for the Conv1D layers of GPT-2
        yield


def fit_adapter(settings: Any, fused: Collection[str]) -> None:
    """Change peft's settings for a new adapter, so that it targets the same layers as the stored adapter.

    Args:
        fused: the weights of experts that peft itself finds for the names in ``--lora_target_modules``.
    """
    paths = [name.partition(".lora_A.")[0] for name in stored_weight_names() if ".lora_A." in name]
    if not paths:
        return
    modules = [path.partition("base_model.model.")[2].replace(".base_layer", "") for path in paths]
    targets = settings.target_parameters or ()
    layers = [module for module in modules if not any(_owns(module, weight) for weight in targets)]
    if settings.exclude_modules and any(re.fullmatch(settings.exclude_modules, layer) for layer in layers):
        settings.exclude_modules = None
    if isinstance(indices := settings.trainable_token_indices, dict):
        trained_rows = {
            layer: tokens for layer, tokens in indices.items() if not stored_weights_lack(f"{layer}.token_adapter.")
        }
        settings.trainable_token_indices = trained_rows or None
    settings.target_parameters = [weight for weight in targets if _is_adapted(weight, targets, modules, fused)] or None


def _owns(module: str, weight: str) -> bool:
    return f".{module}".endswith(f".{weight.rpartition('.')[0]}")


def _is_adapted(weight: str, targets: Collection[str], modules: list[str], fused: Collection[str]) -> bool:
    """Whether the stored adapter covers a bare weight. peft's names show only the module, so count its adapters."""
    owner = weight.rpartition(".")[0]
    num_stored = max((modules.count(path) for path in modules if _owns(path, weight)), default=0)
    num_wanted = sum(other.rpartition(".")[0] == owner for other in targets)
    return num_stored >= num_wanted or (num_stored > 0 and weight in fused)


def check_rank(lora: LoraConfig, flag: str) -> None:
    """Raise UserError if a new adapter cannot be initialised at this rank. peft's own error names no flag."""
    if lora.use_lora and lora.init_lora_weights == "orthogonal" and lora.lora_r % 2:
        raise UserError(f"{flag}: got {lora.lora_r}, expected an even number with --init_lora_weights orthogonal.")


ALL_LINEAR, EXPERTS = "all-linear", "experts"
_OLD_EXPERT_NAMES = {"input_linear": "experts.gate_up_proj", "output_linear": "experts.down_proj"}
_LINEAR_ONLY_INITS = ("pissa", "olora", "orthogonal")  # initialisations that peft has only for linear layers
_LARGE_FRACTION = 0.1  # report an unadapted part if it has at least this fraction of the weights
Targets = tuple[list[str], list[str]]
"""peft's ``target_modules`` and ``target_parameters``."""


def is_named(path: str, name: str) -> bool:
    """Whether a path of modules ends with a name."""
    return f".{path}".endswith(f".{name}")


def bypassed_layers(model: Any) -> list[str]:
    """List the layers whose weights Mamba's kernels read without calling them, and so without their adapters."""
    kinds = {path: type(module).__name__ for path, module in model.named_modules()}
    mixers = [path for path, kind in kinds.items() if "Mamba" in kind or "Mixer" in kind]
    return [f"{path}.{name}" for path in mixers for name in ("out_proj", "dt_proj") if f"{path}.{name}" in kinds]


def linear_in_name_only(model: Any) -> list[str]:
    """List the routers and grouped projections that inherit from a linear layer, but compute something else."""
    return [path for path, module in model.named_modules() if _is_linear_in_name_only(module)]


def check_named_layers(model: Any, names: Sequence[str]) -> None:
    """Warn of a named layer whose adapter may never train. With ``all-linear``, raise UserError."""
    bypassed = bypassed_layers(model)
    for name in (name for name in names if any(is_named(path, name) for path in bypassed)):
        problem = f"--lora_target_modules: got {name}, whose adapter the kernels of Mamba layers ignore"
        if ALL_LINEAR in names:
            raise UserError(f"{problem}. Remove it from the list.")
        warn_once(f"{problem}, so it may never train")


def _is_linear_in_name_only(module: nn.Module) -> bool:
    return isinstance(module, nn.Linear) and type(module).__name__.endswith(("Router", "GroupedLinear"))


def _is_linear(module: nn.Module) -> bool:
    if _is_linear_in_name_only(module):
        return False
    return isinstance(module, nn.Linear | Conv1D) or type(module).__name__ in QUANTIZED_LAYERS


def targets_of(model: Any, name: str) -> Targets:
    """Find the modules and the bare parameters that one name in ``--lora_target_modules`` refers to."""
    modules = {path: module for path, module in model.named_modules() if is_named(path, name)}
    has_layers = any(_is_linear(module) or isinstance(module, nn.Embedding) for module in modules.values())
    if is_named(name, EXPERTS):  # remote code may have a module for each expert
        layers = [path for path, module in model.named_modules() if _is_linear(module) and f".{name}." in f".{path}"]
        if name == EXPERTS:
            return layers, _path_suffixes(routed_experts(model))
        fused = (path.rpartition(".") for path in routed_experts(model))
        return layers, sorted({f"{name}.{weight}" for parent, _, weight in fused if is_named(parent, name)})
    parent, _, last = name.rpartition(".")
    if is_named(parent, EXPERTS) and last in FUSED and not any(is_named(path, name) for path in routed_experts(model)):
        name = parent.removesuffix(EXPERTS) + FUSED[last]
    spellings = [name, f"{name}.weight", FUSED.get(name, name)]
    if name in _OLD_EXPERT_NAMES and not has_layers:
        spellings.append(_OLD_EXPERT_NAMES[name])
    routers = [f"{path}.weight" for path, module in modules.items() if not has_layers and _has_matrix(module)]
    experts = [path for path in routed_experts(model) if any(is_named(path, spelling) for spelling in spellings)]
    weights = _path_suffixes([*experts, *routers], at_least=name)
    is_only_weights = bool(weights) and not has_layers
    # peft doubles the rank of a fused weight if it sees the names of both parts.
    is_fused_half = FUSED.get(name) == FUSED["up_proj"] and any(is_named(path, FUSED[name]) for path in experts)
    return [] if is_only_weights and not is_fused_half else [name], weights


def _has_matrix(module: Any) -> bool:
    weight = getattr(module, "weight", None)
    return isinstance(weight, nn.Parameter) and len(full_shape(weight)) == 2


def _path_suffixes(paths: Iterable[str], at_least: str = "") -> list[str]:
    """Shorten the paths of weights to their last two parts, or to more if the user's name has more."""
    endings = set[str]()
    for path in paths:
        name = at_least if is_named(path, at_least) else f"{at_least}.weight"
        endings.add(".".join(path.split(".")[-max(2, len(name.split("."))) :]))
    return sorted(endings)


def refuse_variants_on_experts(model: Any, config: LoraConfig, weights: Collection[str]) -> None:
    """Raise UserError if peft lacks the requested kind of LoRA for these ``target_parameters``."""
    has_experts = any(is_named(path, name) for path in routed_experts(model) for name in weights)
    if config.use_dora and weights:  # peft has no DoRA for routers either
        flag = "--use_dora"
    elif config.init_lora_weights in _LINEAR_ONLY_INITS and has_experts:
        flag = f"--init_lora_weights {config.init_lora_weights}"
    else:
        return
    in_attention = (path for path, module in model.get_decoder().named_modules() if _is_linear(module))
    names = _last_parts(path for path in in_attention if "attn." in path or "attention." in path) or ["q_proj"]
    raise UserError(f"{flag}: peft has none for experts. Set --lora_target_modules {','.join(names)}.")


def _last_parts(paths: Iterable[str]) -> list[str]:
    return [*dict.fromkeys(path.removesuffix(".weight").rpartition(".")[2] for path in paths)]


def describe(adapted: Any, names: Sequence[str]) -> str:
    """Say which layers a new adapter covers, and which large parts of the model it does not."""
    model, covered = adapted.get_base_model(), adapted_weights(adapted)
    experts, by_part = {*routed_experts(model).values()}, {True: Counter[str](), False: Counter[str]()}
    for path, weight in _matrices(model).items():
        part = "the experts" if weight in experts or f".{EXPERTS}." in path else _last_parts([path])[0]
        by_part[weight in covered][part] += full_shape(weight).numel()
    total, frozen = by_part[True].total() + by_part[False].total(), by_part[False]
    embeddings = [name for name in _last_parts(adapted.base_model.targeted_module_names) if name in names]  # embeddings
    line = f"LoRA adapts {', '.join(dict.fromkeys([*by_part[True], *embeddings]) or names)}"
    large = [part for part, size in frozen.items() if size >= _LARGE_FRACTION * total]
    if not large and frozen.total() >= _LARGE_FRACTION * total:
        large = [*frozen]
    if large:
        labels = ["a part of " * (part in by_part[True]) + part for part in large]
        line += (
            f", but not {', '.join(labels)} ({sum(frozen[part] for part in large) / total:.0%} of the layers' weights)"
        )
    if "the experts" in large and ALL_LINEAR in names:
        line += ". In our test, adapting the experts doubled the time for no clear gain"
    if "the experts" in large:
        line += f". To adapt the experts too, set --lora_target_modules {','.join([*names, EXPERTS])}"
    return line


def _matrices(model: Any) -> dict[str, Any]:
    """List the base's matrices that text passes through, without embeddings and output layer."""
    non_text = tuple(f"{name}." for name in other_modalities(model))
    embeddings: set[Any] = {module.weight for module in model.modules() if isinstance(module, nn.Embedding)}
    embeddings.add(getattr(model.get_output_embeddings(), "weight", None))
    weights = {path.replace(".base_layer", ""): weight for path, weight in model.named_parameters()}
    return {
        path: weight
        for path, weight in weights.items()
        if len(full_shape(weight)) > 1 and not weight.requires_grad and weight not in embeddings
        if not path.startswith(non_text) and ".token_adapter." not in path
    }


FUSED = dict.fromkeys(("gate_proj", "up_proj", "w1", "w3"), "experts.gate_up_proj")
FUSED |= dict.fromkeys(("down_proj", "w2"), "experts.down_proj") | {"gate": "gate.weight"}
"""The parameter in transformers 5 for each module name of transformers 4."""


def has_fused_experts(model: Any) -> bool:
    """Whether the experts of a layer are one parameter."""
    return any(name.endswith(".experts.down_proj") for name, _ in model.named_parameters())


def fused_targets(model: Any, names: Sequence[str]) -> list[str] | None:
    """Return peft's ``target_parameters`` for a list of modules; peft itself translates only a family's own names."""
    parameters = {FUSED[name] for name in names if name in FUSED and name != "gate"}
    return sorted(parameters) if parameters and has_fused_experts(model) else None


MIN_DISTANCE = 0.1
"""Minimum distance from a trained token's row to any other, relative to the median distance from the mean row.

<|im_end|> has 0.02 in SmolLM2-135M and 0.2 in its instruction-tuned version; ordinary tokens have about 0.5 or more.
"""
MIN_RELATIVE_COSINE, MAX_COSINE = 0.4, 0.8
"""Limits for a learned row's highest cosine with another: relative to that of the median token, and absolute.

In SmolLM2, Granite 4.0 and DistilGPT2, random rows reach 0.35 of the median, and noisy copies a cosine of 0.9 or more.
"""
NUM_ORDINARY = 32  # evenly spaced tokens that serve as the baseline
# Advice for serving an adapter that has trained embeddings.
VLLM_ADVICE = "For vLLM, merge the adapter with raft merge, or keep it plain with --skip embeddings."


def is_frozen(model: Any, layer: Any, lora: LoraConfig) -> bool:
    """Whether a LoRA run adapts neither this layer nor any layer that is tied to it."""
    names = [name for name, module in model.named_modules() if getattr(module, "weight", None) is layer.weight]
    is_target = any(f".{name}".endswith(f".{target}") for name in names for target in lora.lora_target_modules)
    return lora.use_lora and not is_target


@torch.no_grad()
def untrained_tokens(layer: Any, tokens: Iterable[int | None]) -> list[int]:
    """List the tokens whose row of an embedding or output layer is nearly that of another token, or the mean of all."""
    with full_weights([weight := layer.weight]):
        valid = [token for token in tokens if token is not None and token < len(weight)]
        if not (valid and weight.is_floating_point()):
            return []
        parts, ids = weight.split(4096), torch.tensor(valid, device=weight.device)  # parts save fp32 memory
        mean = _mean_row(weight)
        from_mean = torch.cat([(part - mean).norm(dim=1) for part in parts])
        rows, nearest = weight[ids] - mean, from_mean[ids]
        for part, part_ids in zip(parts, torch.arange(len(weight), device=ids.device).split(4096), strict=True):
            distances = torch.cdist(rows, part - mean).masked_fill(ids[:, None] == part_ids, torch.inf)
            nearest = nearest.minimum(distances.amin(1))
    return ids[nearest < MIN_DISTANCE * from_mean.median()].tolist()


@torch.no_grad()
def look_learned(head: Any, tokens: Collection[int]) -> bool:
    """Whether all these rows of an output layer look like those of ordinary tokens, and not newly initialised.

    A mean of other rows never has the highest logit, a copy resembles one row closely, and noise resembles none.
    """
    with full_weights([weight := head.weight]):
        if not (tokens and weight.is_floating_point()):
            return True
        ids = torch.cat([torch.tensor([*tokens], device=weight.device), evenly_spaced(weight[:, 0], NUM_ORDINARY)])
        mean = _mean_row(weight)
        lengths = (weight[ids] - mean).norm(dim=1)
        margin = lengths - _highest_projection(weight, ids, lambda rows: rows - mean)
        cosine = _highest_projection(weight, ids, normalize)
        centred = _highest_projection(weight, ids, lambda rows: normalize(rows - mean))
    tested, ordinary = slice(len(tokens)), slice(len(tokens), None)
    can_be_top = margin[tested].min() > MIN_DISTANCE * lengths[ordinary].median()
    has_copy = centred[tested].max() > MAX_COSINE
    has_noise = any(
        values[tested].min() < MIN_RELATIVE_COSINE * values[ordinary].median() for values in (cosine, centred)
    )
    return bool(can_be_top and not has_copy and not has_noise)


def _mean_row(weight: torch.Tensor) -> torch.Tensor:
    return torch.stack([part.float().sum(0) for part in weight.split(4096)]).sum(0) / len(weight)


def _highest_projection(
    weight: torch.Tensor, ids: torch.Tensor, prepare: Callable[[torch.Tensor], torch.Tensor]
) -> torch.Tensor:
    """For each row in ``ids``, find the largest projection of another row onto it. ``prepare`` transforms all rows."""
    directions, highest = normalize(prepare(weight[ids].float())), []
    for part_ids in torch.arange(len(weight), device=ids.device).split(4096):
        projections = directions @ prepare(weight[part_ids].float()).T
        highest.append(projections.masked_fill(ids[:, None] == part_ids, -torch.inf).amax(1))
    return torch.stack(highest).amax(0)


UNTRAINED_END_TOKEN = "the base model never learned the end token {}, and LoRA cannot teach it"


def end_to_train(model: Any, lora: LoraConfig, template: ConversationTemplate, *, has_turns: bool) -> list[int]:
    """Return the ID of the end token if its embedding must be trained alongside LoRA, and print a note. Else [].

    Args:
        has_turns: whether the rows are conversations in the template; other texts end with EOS.
    """
    text = (template.end if has_turns else template.eos).strip()
    tokens = _unlearnable_token(model, lora, template.tokenizer, text)
    if tokens:
        note(f"{UNTRAINED_END_TOKEN.format(text)}: its embedding is trained too. {VLLM_ADVICE}")
    return tokens


def refuse_untrained_end(model: Any, lora: LoraConfig, template: ConversationTemplate) -> None:
    """Raise UserError if a policy that trains on its own samples can neither write the end of a turn nor learn it."""
    if _unlearnable_token(model, lora, template.tokenizer, text := template.end.strip()):
        raise UserError(
            f"--use_lora: {UNTRAINED_END_TOKEN.format(text)}, so responses may never end. Run raft sft first, pass "
            "--template human_assistant, or name the text that ends a response, as in "
            f"--stop {shlex.quote(template.eos)}."
        )


def _unlearnable_token(model: Any, lora: LoraConfig, tokenizer: Any, text: str) -> list[int]:
    """Return the ID of the token ``text`` if it is :func:`untrained_tokens` and the output layer is frozen, else []."""
    if not (lora.use_lora and is_frozen(model, head := model.get_output_embeddings(), lora)):
        return []
    return untrained_tokens(head, [tokenizer.convert_tokens_to_ids(text)])
