"""vLLM as the rollout backend: in this process, on this rank's device, asleep while the policy trains.

Every rollout starts with a weight sync in memory (adapters merged) and a probe that compares the next-token
log-probabilities of both models: after a partial sync, vLLM would still write plausible text.

With tensor parallelism, a group of ranks shares one vLLM and calls it in lockstep with the requests of all its ranks.

This is the only module that imports vLLM. It needs two non-public parts: the workers' ``reload_weights``, which takes
tensors from memory, and ``current_platform``, which knows whether the device can sleep.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from raft.core import distributed
from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.core.requirements import install_command
from raft.data.chat.tokenizing import vocabulary_size
from raft.data.chat.turns import end_tokens
from raft.internals._experts import routed_experts
from raft.internals._file_layout import as_in_files
from raft.internals.of_transformers import unwrapped
from raft.models._export_check import checked_names
from raft.models.adapter_settings import adapter_base
from raft.models.adapter_vocabulary import outside_layers
from raft.models.loading import num_token_ids
from raft.models.lora import merged_weights
from raft.models.pretrained import is_adapter, load_config
from raft.models.sharding import full_weights
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.decoding.backend_interface import Backend
from raft.rollout.decoding.capacity import HOST_FRACTION
from raft.rollout.parameters import GeneratedResponse, SamplingParams

FLAG = "--rollout_backend vllm"
MAX_BIASED = 1024  # token IDs in the logit_bias of a request
REQUESTS_PER_SLOT = 16  # in one call, which cannot be interrupted
LORA_RANKS = (8, 16, 32, 64, 128, 256, 512)  # for which vLLM reserves room
ENVIRONMENT = {  # unless the user has set them
    "VLLM_LOGGING_LEVEL": "ERROR",
    "VLLM_NO_USAGE_STATS": "1",
    # Up to 0.33, vLLM's warm-up compiles this sampler with nvcc. It never serves requests with seeds, as ours are.
    "VLLM_USE_FLASHINFER_SAMPLER": "0",
}
PROBE_LENGTH = 16
NUM_COMPARED = 20  # tokens whose log-probabilities are compared: vLLM's default maximum
Request = tuple[list[int], dict[str, Any]]  # a prompt, and the arguments of vLLM's SamplingParams
MAX_DIFFERENCE = {"fp32": 0.02, "bf16": 0.5}  # mean, in nats; a missing weight causes several


class VllmBackend(Backend):
    """See :class:`raft.rollout.decoding.backend_interface.Backend`. Each rank runs its own vLLM, or a part of one.

    Args:
        config: memory fraction and vLLM options.
        model: of the policy; vLLM reads its configuration, not its weights.
        tokenizer: of the policy; see :func:`raft.data.chat.turns.end_tokens`.
        width: maximum tokens of prompt and response.
        with_logprobs: whether responses have the log-probabilities of the distribution that they were drawn from.
        lora_rank: of the policy's adapter, if vLLM gets the base once and then only the adapter; else 0.

    Raises:
        UserError: if vLLM is not installed or does not start, its ranks cannot form equal groups, or the policy is an
            adapter that changes embeddings or output layer: vLLM reads the configuration of the base.
    """

    def __init__(
        self,
        config: BackendConfig,
        model: ModelConfig,
        tokenizer: Any,
        *,
        width: int,
        with_logprobs: bool = False,
        lora_rank: int = 0,
    ) -> None:
        name = model.model_name_or_path
        if is_adapter(name) and (tensor := outside_layers(name)):
            raise UserError(
                f"{FLAG}: {name} changes embeddings or output layer ({tensor}), which vLLM does not support. Run "
                f"`raft merge --adapter {name} --output_dir MERGED` and use MERGED, or --rollout_backend native."
            )
        self._group = _Group(config.vllm_tensor_parallel_size)
        vllm = _import_vllm()
        from vllm.platforms import current_platform

        assert model.dtype != "auto", "resolved before sampling"
        self._tokenizer, self._width, self._dtype = tokenizer, width, model.dtype
        self._settings = _settings(model.model_name_or_path)
        self._spare_ids = range(0)
        self._sampling_params = vllm.SamplingParams
        self._can_sleep = bool(current_platform.is_sleep_mode_available())
        more = config.llm_arguments()
        self.identity: list[Any] = ["vllm", vllm.__version__, dict(more)]
        self._with_logprobs = with_logprobs
        self._adapter_folder, self._num_syncs = TemporaryDirectory(prefix="raft-") if lora_rank else None, 0
        self._options: dict[str, Any] = {"use_tqdm": False}  # of every call
        self._num_threads = torch.get_num_threads()
        if with_logprobs:
            more["logprobs_mode"] = "processed_logprobs"
        if self._group.size > 1:
            more["tensor_parallel_size"] = self._group.size
        with self._calling():
            self._llm = _start(
                vllm.LLM,
                max_model_len=width,
                gpu_memory_utilization=config.vllm_gpu_memory_utilization or HOST_FRACTION,
                enable_sleep_mode=self._can_sleep,
                distributed_executor_backend="external_launcher",  # in this run's process group
                **_with_model(more, model, lora_rank, on_cpu=current_platform.is_cpu()),
            )
        self._sleep()

    @contextmanager
    def sampling_from(self, policy: AbstractContextManager[Any]) -> Iterator[None]:
        """See :class:`raft.rollout.decoding.backend_interface.Backend`. Exits ``policy`` before sampling starts."""
        try:
            with policy as module:
                self._sync_weights(module)
            with distributed.helping(self._help):
                yield
        finally:
            self._sleep()

    def generate(
        self,
        prompts: Sequence[Sequence[int]],
        rows: Sequence[int],
        random_keys: Sequence[Sequence[int]],
        sampling: SamplingParams,
        on_tokens: Callable[[int], None] = lambda num_tokens: None,
    ) -> list[GeneratedResponse]:
        """See :class:`raft.rollout.decoding.backend_interface.Backend`. Calls ``on_tokens`` once, at the end."""
        requests = [
            (list(prompts[row]), self._settings_of(sampling, key)) for row, key in zip(rows, random_keys, strict=True)
        ]
        answers = self._group.answers(self._answer, requests) or []
        responses = [self._response(output, sampling) for output in answers]
        for response, output in zip(responses, answers, strict=True) if self._with_logprobs else ():
            response.logprobs = [output.logprobs[i][token].logprob for i, token in enumerate(response.tokens)]
        on_tokens(sum(len(response.tokens) for response in responses))
        return responses

    def streams(self) -> bool:
        return True

    def stream(
        self,
        prompts: Sequence[Sequence[int]],
        random_keys: Sequence[Sequence[int]],
        sampling: SamplingParams,
        known: Mapping[int, GeneratedResponse],
        num_slots: int,
        on_tokens: Callable[[int], None] = lambda num_tokens: None,
    ) -> Iterator[dict[int, GeneratedResponse]]:
        """Queue many requests per slot for vLLM's scheduler; a call that was not journaled in full is repeated."""
        size = REQUESTS_PER_SLOT * num_slots
        for start in range(0, len(prompts), size):
            numbers = range(len(prompts))[start : start + size]
            if any(i not in known for i in numbers):
                responses = self.generate(prompts, numbers, random_keys[start : start + size], sampling, on_tokens)
                yield {i: one for i, one in zip(numbers, responses, strict=True) if i not in known}

    def _help(self) -> None:
        """Take part in the sampling of the group's other ranks until none has requests."""
        while self._group.answers(self._answer, ()) is not None:
            pass

    def _answer(self, requests: Sequence[Request]) -> list[Any]:
        """The completion of each request; all ranks of a group call this with the same ones."""
        # Cached prefixes change how vLLM splits the prefill, and so its rounding; samples must not depend on them.
        self._llm.reset_prefix_cache()
        with self._calling():
            outputs = self._llm.generate(
                [{"prompt_token_ids": prompt} for prompt, _ in requests],
                [self._sampling_params(**settings) for _, settings in requests],
                **self._options,
            )
        return [output.outputs[0] for output in outputs]

    def _settings_of(self, sampling: SamplingParams, key: Sequence[int]) -> dict[str, Any]:
        """Arguments of vLLM's ``SamplingParams`` for the response with this random key."""
        return dict(
            temperature=sampling.temperature,
            top_p=sampling.top_p,
            top_k=sampling.top_k,
            max_tokens=sampling.limit(key),
            min_tokens=sampling.min_tokens,
            seed=int(np.random.default_rng(list(key)).integers(2**63 - 1)),
            stop=list(sampling.stop) or None,
            # The same end tokens as in the built-in sampler, whatever the model's files say.
            ignore_eos=True,
            stop_token_ids=end_tokens(self._tokenizer, self._settings, sampling.stop),
            logprobs=0 if self._with_logprobs else None,
            detokenize=bool(sampling.stop),
            skip_special_tokens=True,
            logit_bias=dict.fromkeys(self._spare_ids, -100.0) or None,
        )

    def _response(self, output: Any, sampling: SamplingParams) -> GeneratedResponse:
        assert output.finish_reason in ("stop", "length"), f"vLLM ended a response by {output.finish_reason}"
        tokens = list(output.token_ids)
        # vLLM ignores stop strings before min_tokens; the built-in sampler does not.
        for length in range(1, min(sampling.min_tokens, len(tokens)) + 1 if sampling.stop else 1):
            text = self._tokenizer.decode(tokens[:length], skip_special_tokens=True)
            if any(stop in text for stop in sampling.stop):
                return GeneratedResponse(tokens[:length], "stop")
        if isinstance(output.stop_reason, str):
            return GeneratedResponse(tokens, "stop")
        ends = end_tokens(self._tokenizer, self._settings, sampling.stop)
        return GeneratedResponse(tokens, "eos" if tokens[-1] in ends else "length")

    def _sync_weights(self, module: Any) -> None:
        """Copy a policy's weights to vLLM in memory, tensor by tensor, and verify the result."""
        if torch.cuda.is_available():
            torch.cuda.empty_cache()  # vLLM cannot use memory that torch's allocator has cached
        self._spare_ids = range(vocabulary_size(self._tokenizer), num_token_ids(module.config))[:MAX_BIASED]
        self._wake("weights")
        if not self._keeps_base:
            weights = merged_weights(module, base_only=bool(self._adapter_folder))
            if routed_experts(module):  # vLLM reads them as they are published, which is often one by one
                weights = checked_names(unwrapped(module), as_in_files(unwrapped(module), weights))
            self._llm.collective_rpc("reload_weights", kwargs={"weights_iterator": weights})
        self._num_syncs += 1
        if self._adapter_folder:
            self._send_adapter(module, self._adapter_folder.name)
        self._wake("kv_cache")
        self._llm.reset_prefix_cache()
        difference, limit = self._difference(module), MAX_DIFFERENCE[self._dtype]
        if not difference < limit:
            raise UserError(
                f"{FLAG}: after the weight sync, vLLM's log-probabilities differ by {difference:.2f} nats on average "
                f"(limit {limit}): vLLM {self.identity[1]} does not support this model as is. Use --rollout_backend "
                "native."
            )

    @property
    def _keeps_base(self) -> bool:
        return bool(self._adapter_folder and self._num_syncs)

    def _send_adapter(self, module: Any, folder: str) -> None:
        """Save the adapter for the next calls; vLLM reads it when it first sees the request's number."""
        from vllm.lora.request import LoRARequest

        with full_weights(parameter for parameter in module.parameters() if parameter.requires_grad):
            module.save_pretrained(folder, selected_adapters=[module.active_adapter], save_embedding_layers=False)
        self._options["lora_request"] = LoRARequest(f"policy-{self._num_syncs}", self._num_syncs, folder)

    @torch.no_grad()
    def _difference(self, module: Any) -> float:
        """Mean absolute difference, in nats, of both models' log-probabilities for the top tokens after a probe."""
        embedding = module.get_input_embeddings()
        length, vocabulary = min(PROBE_LENGTH, self._width - 1), embedding.num_embeddings
        probe = [vocabulary * (i + 1) // (length + 1) for i in range(length)]
        logits = module(input_ids=torch.tensor([probe], device=embedding.weight.device)).logits[0, -1]
        expected = torch.log_softmax(logits.float(), -1).tolist()
        parameters = self._sampling_params(
            temperature=0.0, max_tokens=1, logprobs=min(NUM_COMPARED, vocabulary), detokenize=False, ignore_eos=True
        )
        with self._calling():
            (output,) = self._llm.generate([{"prompt_token_ids": probe}], parameters, **self._options)
        logprobs = output.outputs[0].logprobs[0]
        return float(np.mean([abs(entry.logprob - expected[token]) for token, entry in logprobs.items()]))

    @contextmanager
    def _calling(self) -> Iterator[None]:
        """Call vLLM with its own number of threads, and give the trainer its threads and random states back.

        On a GPU, vLLM starts by setting one thread for the whole process. Its compiled code expects that number.
        """
        trainer_threads = torch.get_num_threads()
        _use_threads(self._num_threads)
        try:
            with _random_state_kept():
                yield
        finally:
            self._num_threads = torch.get_num_threads()
            _use_threads(trainer_threads)

    def _wake(self, tag: str) -> None:
        if self._can_sleep:
            self._llm.wake_up(tags=[tag])

    def _sleep(self) -> None:
        """Free weights and KV cache; only a base that is not sent again moves to host memory."""
        if self._can_sleep:
            self._llm.sleep(level=1 if self._keeps_base else 2)


class _Group:
    """The ranks that share one vLLM: ``size`` neighbours.

    Raises:
        UserError: unless all ranks can form such groups.
    """

    def __init__(self, size: int) -> None:
        distributed.initialize()
        self.size, num_ranks = size, distributed.world_size()
        if num_ranks % size:
            raise UserError(
                f"--vllm_tensor_parallel_size: got {size}, expected a divisor of the {num_ranks} processes."
            )
        self._group = dist.new_subgroups(size, timeout=distributed.timeout(), backend="gloo")[0] if size > 1 else None

    def answers(
        self, answer: Callable[[Sequence[Request]], list[Any]], requests: Sequence[Request]
    ) -> list[Any] | None:
        """Answer the requests of the whole group together; return those to this rank's, or None if there are none."""
        by_rank: list[Sequence[Request]] = [requests] * self.size
        if self._group is not None:
            dist.all_gather_object(by_rank, requests, group=self._group)
        if not any(by_rank):
            return None
        start = sum(map(len, by_rank[: distributed.rank() % self.size]))
        return answer([request for part in by_rank for request in part])[start : start + len(requests)]


def _import_vllm() -> Any:
    """Import vLLM with its engine in this process and logging silenced.

    Raises:
        UserError: if it is not installed or cannot be imported.
    """
    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"  # the weight sync passes tensors in memory
    for name, value in ENVIRONMENT.items():
        os.environ.setdefault(name, value)
    try:
        import vllm

        vllm.LLM, vllm.SamplingParams  # noqa: B018  # lazy: imports the rest
    except ImportError as error:
        raise UserError(
            f"{FLAG}: cannot import vLLM ({error}). Run {install_command('vllm')}, preferably in a separate "
            "environment: each vLLM release requires one version of torch."
        ) from error
    return vllm


def _settings(name: str) -> Any:
    """Load the model's generation_config.json, which can name more end tokens; None if there is none."""
    from transformers import GenerationConfig

    name = adapter_base(name) if is_adapter(name) else name
    try:
        return SimpleNamespace(generation_config=GenerationConfig.from_pretrained(name))
    except OSError:
        return None


def _with_model(arguments: dict[str, Any], model: ModelConfig, lora_rank: int, *, on_cpu: bool) -> dict[str, Any]:
    """Add to vLLM's arguments those that describe the policy; its weights follow at each sync."""
    name, more = model.model_name_or_path, dict(arguments)
    base = adapter_base(name) if is_adapter(name) else name
    if lora_rank:
        if model.dtype != "bf16":
            raise UserError(f"--vllm_adapter_only: got --dtype {model.dtype}, expected bf16, as vLLM's kernels do.")
        more |= {"enable_lora": True, "max_lora_rank": next((r for r in LORA_RANKS if r >= lora_rank), lora_rank)}
    if on_cpu:  # vLLM packs a copy of the output head; reloading a tied embedding would not update it
        more["hf_overrides"] = {"tie_word_embeddings": False}
        # After part of a prefill, vLLM rewinds the request's random generator, which only a GPU's can do.
        more.setdefault("enable_chunked_prefill", False)
    if getattr(load_config(base, trust_remote_code=model.trust_remote_code, flag=FLAG), "quantization_config", None):
        more.setdefault("hf_overrides", {})["quantization_config"] = None  # it gets restored weights
    return more | {
        "model": base,
        "tokenizer": name,
        "trust_remote_code": model.trust_remote_code,
        "dtype": {"bf16": "bfloat16", "fp32": "float32"}[model.dtype],
        "seed": 0,
        "load_format": "dummy",
        "model_impl": "vllm",  # its wrapper of transformers would patch the policy's classes in this process
        "generation_config": "vllm",  # ignore the model's own: flags and tokenizer decide
    }


def _start(llm: Callable[..., Any], **arguments: Any) -> Any:
    try:
        return llm(**arguments)
    except (TypeError, ValueError) as error:  # unknown argument; unsupported model, dtype or memory size
        lines = str(error).strip().splitlines() or [type(error).__name__]
        raise UserError(f"{FLAG}: vLLM failed to start: {' '.join(line.strip() for line in lines[:3])}") from error


def _use_threads(num_threads: int) -> None:
    if num_threads != torch.get_num_threads():  # vLLM's CPU build warns of every call
        torch.set_num_threads(num_threads)


@contextmanager
def _random_state_kept() -> Iterator[None]:
    """Restore the process's random states, which vLLM seeds and uses; dropout and reward functions need them."""
    state, numpy_state = random.getstate(), np.random.get_state()
    devices = [distributed.device()] if torch.cuda.is_available() else []
    with torch.random.fork_rng(devices=devices):
        try:
            yield
        finally:
            random.setstate(state)
            np.random.set_state(numpy_state)
