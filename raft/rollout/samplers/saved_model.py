"""Locate saved models, adapters and runs, load them as samplers, and check them against tokenizer and prompts.

A *source* is the location of a model. A *guest* is a model that samples during a training run, and so shares its device
with the policy. *Width* counts the tokens of prompt plus response. ``rope_switch`` gives the length beyond which a
LongRoPE model, such as Phi-3, changes its rotary positions.
"""

import gc
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from copy import replace
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM

from raft.core import distributed
from raft.core.config import ModelConfig
from raft.core.devices import check_usable, resolve_dtype
from raft.core.errors import UserError
from raft.core.terminal import warn_once, without_passwords
from raft.data.chat.markup import end_tokens
from raft.data.chat.templates import ConversationTemplate
from raft.models.adapter_loading import load_merged_config
from raft.models.adapter_settings import adapter_base, adapter_task, is_adapter
from raft.models.auto import load_causal_lm, load_merged
from raft.models.config_json import check_context_length, max_context_length, num_token_ids, rope_switch
from raft.models.loading import DTYPES, fingerprint, reward_model_error
from raft.models.pretrained import check_model_available, model_in
from raft.models.sharding import moved_to
from raft.models.tokenizer import load_tokenizer
from raft.rollout.answering_config import LoadingConfig
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.decoding.capacity import GpuMemory, fitting_batch_size, num_slots, slot_bytes, with_vllm_memory
from raft.rollout.decoding.native_backend import NativeBackend, load_backend
from raft.rollout.decoding.vllm_process import check_vllm
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.kinds import SamplerOptions, names_model, short_name
from raft.rollout.samplers.model_sampler import ModelSampler, ReadyBackend

ASSUMED_PROMPT_LENGTH = 1024  # tokens, to choose the batch size; an OOM with longer prompts halves the batch
GUEST_ROWS = 64  # responses per batch of a model that shares its device with the policy


@dataclass(frozen=True)
class Source:
    """The location of a model.

    Attributes:
        name: short and unique, for output.
        path: directory or hub name of a full model, or directory of a LoRA adapter.
        base: directory or hub name of an adapter's base model; None for a full model.
        flag: the flag that named the model, for errors.
    """

    name: str
    path: str
    base: str | None
    flag: str

    def config(self, loading: LoadingConfig) -> ModelConfig:
        """Build the ``ModelConfig`` that the loaders in ``raft.models`` take."""
        return ModelConfig(model_name_or_path=self.path, **vars(loading))


def find_sources(paths: Sequence[tuple[str, str]], adapter: str | None = None) -> list[Source]:
    """Locate the models that the flags name and give each a unique name.

    Args:
        paths: (flag, value) for every model: a full model, a LoRA adapter, or a run directory.
        adapter: LoRA adapter to load on the first model.

    Raises:
        UserError: if a model is a reward model or is named twice, or ``adapter`` is not an adapter.
    """
    sources = []
    for index, (flag, path) in enumerate(paths):
        path, base = model_in(path), None  # model_in resolves a run directory to its model
        if adapter and index == 0:  # the adapter becomes the model, and the named model becomes its base
            flag, path, base = "--adapter", model_in(adapter), path
            if not is_adapter(path):
                raise UserError(f"--adapter: {adapter} has no adapter_config.json, expected a LoRA adapter.")
        elif is_adapter(path):
            base = adapter_base(path)
        if is_adapter(path) and adapter_task(path) == "SEQ_CLS":
            raise reward_model_error(flag, path)
        sources.append(Source("", path, base, flag))  # the name follows, once all paths are known
    names = short_names([source.path for source in sources])
    return [replace(source, name=name) for source, name in zip(sources, names, strict=True)]


def short_names(paths: Sequence[str]) -> list[str]:
    """Shorten paths to the fewest trailing parts that keep them unique. ``RUN/final`` is named ``RUN``.

    ``runs/sft/final`` and ``runs/dpo/final`` give ``sft`` and ``dpo``. ``a/sft`` and ``b/sft`` keep both parts.

    Raises:
        UserError: if two are the same.
    """
    parts = [Path(path).resolve().parts if Path(path).exists() else tuple(path.split("/")) for path in paths]
    for i, path in enumerate(paths):
        if parts[i] in parts[:i]:
            raise UserError(f"{path} is named twice. Name different models.")
    run_names = [_named_by_run(part) for part in parts]
    if len(set(run_names)) == len(run_names):  # still unique without "final"
        parts = run_names
    depth = 1
    while len({part[-depth:] for part in parts}) < len(parts):
        depth += 1
    return ["/".join(part[-depth:]) for part in parts]


def sampler_names(texts: Sequence[str], sources: Sequence[Source]) -> list[str]:
    """Give samplers of any kind unique names. ``sources`` has one entry for each text that names a model.

    A model keeps the name of its source. Any other sampler gets its short name, such as ``Bot`` for ``my.py:Bot``, or
    its whole text if that name is ambiguous. Endpoints that differ only in a hidden key also get a number.
    """
    model_names = (source.name for source in sources)
    names = [next(model_names) if names_model(text) else short_name(text) for text in texts]
    shown = []
    for i, (name, text) in enumerate(zip(names, texts, strict=True)):
        if text in texts[:i] and not names_model(text):
            raise UserError(f"{text} is named twice. Name different models.")
        is_unique = names_model(text) or names.count(name) == 1
        shown.append(name if is_unique else without_passwords(text))
    return [name if shown.count(name) == 1 else f"{name} ({number})" for number, name in enumerate(shown, 1)]


def _named_by_run(parts: tuple[str, ...]) -> tuple[str, ...]:
    """``(..., run, final)`` -> ``(..., run)``; ``(..., run, best)`` -> ``(..., run/best)``."""
    if len(parts) < 2 or parts[-1] not in ("final", "best"):
        return parts
    return parts[:-1] if parts[-1] == "final" else (*parts[:-2], "/".join(parts[-2:]))


def read_config(source: Source, loading: LoadingConfig) -> Any:
    """Read the transformers configuration of a model without loading it."""
    options: dict[str, Any] = {"trust_remote_code": loading.trust_remote_code, "flag": source.flag}
    return load_merged_config(source.path, AutoModelForCausalLM, base=source.base, **options)


def load_template(source: Source, loading: LoadingConfig) -> ConversationTemplate:
    """Load the tokenizer and template of a model. An adapter without a tokenizer uses its base's."""
    tokenizer = load_tokenizer(source.config(loading), base=source.base, flag=source.flag)
    return ConversationTemplate(tokenizer, loading.template)


def load_model(source: Source, loading: LoadingConfig) -> Any:
    """Load a model in eval mode on this rank's device.

    Raises:
        UserError: if it cannot be loaded, or is not a language model.
    """
    check_usable()
    config, dtype = source.config(loading), DTYPES[resolve_dtype(loading.dtype)]
    if source.base is not None:  # an adapter, which is merged into its base
        model = load_merged(config, AutoModelForCausalLM, base=source.base, dtype=dtype)
    else:
        model = load_causal_lm(config, dtype=dtype, flag=source.flag)
    return model.eval().requires_grad_(False).to(distributed.device())


class SavedModel:
    """A model that is in memory only while it samples: see :class:`model_sampler.Model`."""

    def __init__(self, source: Source, template: ConversationTemplate, options: SamplerOptions) -> None:
        self.source, self.tokenizer, self.options = source, template.tokenizer, options
        self.config = read_config(source, options.loading)
        self.identity, self.context = source.path, max_context_length(self.config)
        check_vllm(options.backend, source.config(options.loading))

    @contextmanager
    def start(self, width: int, num_samples: int) -> Iterator[ReadyBackend]:
        """Load the model, and free its memory afterwards."""
        options, name = self.options, self.source.path
        check_context_length(self.config, width, flags=options.length_flags)
        length_flags = options.length_flags or SamplerOptions.length_flags
        if warning := rope_warning(self.config, width, name=name, flags=length_flags):
            warn_once(warning.removeprefix("warning: "))
        check_vllm(options.backend, self.source.config(options.loading), width=width)

        gc.collect()  # frees any model that sampled earlier
        torch.cuda.empty_cache()
        loading = replace(options.loading, dtype=resolve_dtype(options.loading.dtype))
        model = load_model(self.source, loading)
        size, settings = self._choose_sizes(model, width, num_samples)
        backend = load_backend(settings, self.source.config(loading), self.tokenizer, width=width)
        # Stored samples are keyed by the identity, so a resumed command never reuses those of another model.
        backend.identity += [name, loading.dtype, fingerprint(model)]
        with backend.sampling_from(nullcontext(model)):
            yield ReadyBackend(backend, size)
        del model, backend
        gc.collect()
        torch.cuda.empty_cache()

    def _choose_sizes(self, model: Any, width: int, num_samples: int) -> tuple[int, BackendConfig]:
        """Choose the responses per batch and vLLM's memory, unless flags set them."""
        batch_size, settings = self.options.batch_size, self.options.backend
        if distributed.device().type != "cuda":
            return batch_size or fitting_batch_size(model, width, num_samples), settings
        gpu_memory = GpuMemory.measured().tightest()  # of the rank with the least spare memory
        bytes_per_response = slot_bytes(model, width, min(width, ASSUMED_PROMPT_LENGTH))
        batch_size = batch_size or num_slots(
            model, gpu_memory, bytes_per_response, num_samples=num_samples, num_processes=distributed.world_size()
        )
        return batch_size, with_vllm_memory(settings, gpu_memory, model, model.dtype)


class GuestModel:
    """A model that waits in host memory while a policy is trained: see :class:`model_sampler.Model`.

    The batches do not depend on the number of ranks, so a run can resume from its journal on any number of ranks.
    """

    def __init__(self, source: Source, template: ConversationTemplate, options: SamplerOptions) -> None:
        self.flags = ": ".join(filter(None, (source.flag, options.length_flags)))  # the start of a length error
        self.tokenizer = template.tokenizer
        self.model = load_model(source, options.loading).to("cpu")
        self.identity, self.context = fingerprint(self.model), max_context_length(self.model.config)

    @contextmanager
    def start(self, width: int, num_samples: int) -> Iterator[ReadyBackend]:
        """Move the model to the device within this context."""
        check_context_length(self.model.config, width, flags=self.flags)
        backend = NativeBackend(self.tokenizer)
        with moved_to(self.model, distributed.device()), backend.sampling_from(nullcontext(self.model)):
            yield ReadyBackend(backend, min(fitting_batch_size(self.model, width), GUEST_ROWS), may_stream=False)


class SavedModelSampler(ModelSampler):
    """The sampler of a :class:`SavedModel`. Its checks need only the model's configuration, and no weights."""

    def __init__(self, source: Source, template: ConversationTemplate, options: SamplerOptions) -> None:
        model = SavedModel(source, template, options)
        super().__init__(template, model)
        self.source = source
        self.config = model.config
        self.base_model = source.base or source.path

    def check_tokenizer(self) -> None:
        """Raise UserError if the pad token or an end token has no embedding."""
        num_ids = num_token_ids(self.config)
        check_tokenizer_matches_model(self.template.tokenizer, num_ids, name=self.source.path, where=self.source.flag)

    def check_prompts(self, prompts: Sequence[Prompt]) -> None:
        """Raise UserError if a token of a prompt has no embedding."""
        tokens = (prompt.tokens for prompt in prompts)
        refuse_unknown_tokens(tokens, num_token_ids(self.config), name=self.source.path, where=self.source.flag)


def load(text: str, flag: str, options: SamplerOptions) -> ModelSampler:
    """Load the sampler of a model, an adapter or a run."""
    check_model_available(model_in(text), flag)
    (source,) = find_sources([(flag, text)])
    template = load_template(source, options.loading)
    if options.is_guest:
        return ModelSampler(template, GuestModel(source, template, options))
    return SavedModelSampler(source, template, options)


def refuse_unknown_tokens(prompts: Iterable[Sequence[int]], num_ids: int, *, name: str, where: str) -> None:
    """Raise UserError for the first prompt with a token ID >= ``num_ids``, the number of embeddings.

    Args:
        name: the model's name.
        where: the start of the message, such as the model's flag.
    """
    for prompt in prompts:
        _check_id(max(prompt, default=0), "a prompt", num_ids, name, where)


def check_tokenizer_matches_model(
    tokenizer: Any, num_ids: int, *, name: str, where: str, model: Any = None, stop: Sequence[str] = ()
) -> None:
    """Raise UserError if the pad token or an end token has an ID >= ``num_ids``, the number of embeddings.

    Args:
        name, where: see :func:`refuse_unknown_tokens`.
        model, stop: see :func:`raft.data.chat.markup.end_tokens`.
    """
    _check_id(tokenizer.pad_token_id, "the pad token", num_ids, name, where)
    for token in end_tokens(tokenizer, model, stop):
        _check_id(token, "a token that ends responses", num_ids, name, where)


def _check_id(token: int, what: str, num_ids: int, name: str, where: str) -> None:
    if token >= num_ids:
        raise UserError(
            f"{where}: {what} has token ID {token}, but {name} has {num_ids} embeddings. Wrong tokenizer, or "
            "embeddings not resized?"
        )


def rope_warning(config: Any, longest: int, *, name: str, flags: str) -> str | None:
    """Return a warning if RoPE will depend on the longest sequence of a batch; else None.

    Beyond its original context, a LongRoPE model applies the longest row's RoPE factors to the whole batch. Short and
    long rows therefore get separate batches, but a long row's first tokens were still sampled with the short factors.

    Args:
        longest: maximum tokens of prompt and response, limited by ``flags``.
    """
    context = rope_switch(config) or longest  # a model without LongRoPE gets no warning
    if longest <= context:
        return None
    return (
        f"warning: sequences can reach {longest} tokens. Beyond {context}, the rotary positions of {name} depend on "
        f"the longest sequence of a batch. That slows sampling, and changes the log-probabilities of a response that "
        f"crosses that length; lower {flags} to avoid this"
    )


def room_before_rope_switch(config: Any, prompts: Iterable[Sequence[int]]) -> int | None:
    """Return the highest limit at which no response crosses LongRoPE's original context; None if none can cross it."""
    context, rope = rope_switch(config), getattr(config.get_text_config(), "rope_parameters", None) or {}
    switch_changes_nothing = rope.get("short_factor", ()) == rope.get("long_factor")  # false if both are missing
    if not context or switch_changes_nothing:
        return None
    return min((context - len(prompt) for prompt in prompts if len(prompt) <= context), default=None)


def refuse_crossing_responses(config: Any, prompts: Iterable[Sequence[int]], limit: int, *, name: str) -> None:
    """Raise UserError if a response of ``limit`` tokens can start within LongRoPE's original context and end beyond it.

    An example is a prompt of 4000 tokens with a limit of 200, if the original context is 4096. Training would give that
    response's first tokens other probabilities than sampling did.
    """
    context, room = rope_switch(config), room_before_rope_switch(config, prompts)
    if room is not None and limit > room:
        raise UserError(
            f"--output_max_length: a response can cross token {context}, where {name} changes its rotary positions, "
            "so this algorithm would train on wrong probabilities. Lower --prompt_max_length and --output_max_length "
            f"to a sum of {context}, or set short_factor to the values of long_factor in a copy of its config.json."
        )
