"""vLLM as the rollout backend: in this process, on this rank's device, asleep while the policy trains.

Every rollout starts with a weight sync in memory (adapters merged) and a probe that compares the next-token
log-probabilities of both models: after a partial sync, vLLM would still write plausible text.

With tensor parallelism, a group of ranks shares one vLLM and calls it in lockstep with the requests of all its ranks.

Every call to vLLM runs in ``VLLM.active()``, which swaps in vLLM's process-wide settings, such as its CUDA stream.

Only this module and ``vllm_process`` import vLLM. They need these non-public parts: the workers' ``reload_weights``,
which takes tensors from memory, ``current_platform``, which knows whether the device can sleep, the allocator of
sleep mode, and the engine's ``shutdown``.
"""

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
from raft.core.internals.of_transformers import as_in_files, unwrapped
from raft.data.chat.markup import end_tokens
from raft.data.chat.tokenizing import vocabulary_size
from raft.models.adapter_loading import merged_weights
from raft.models.adapter_settings import adapter_base, is_adapter
from raft.models.config_json import num_token_ids
from raft.models.export_check import checked_names
from raft.models.sharding import full_weights
from raft.rollout.decoding.backend_config import BackendConfig, refuse_for_vllm
from raft.rollout.decoding.vllm_process import FLAG, NATIVE, VLLM, check_vllm, import_vllm, start_vllm
from raft.rollout.generation import (
    LONG_RESPONSE,
    NUM_ALTERNATIVES,
    Backend,
    GeneratedResponse,
    SamplingParams,
    likeliest_exits,
)

MAX_BIASED = 1024  # maximum token IDs in a request's logit_bias, which keeps vLLM from sampling padding IDs
REQUESTS_PER_SLOT = 16  # limits the size of one call to vLLM, which cannot be interrupted
PROBE_LENGTH = 16
NUM_COMPARED = 20  # tokens whose log-probabilities are compared: vLLM's default maximum
Request = tuple[list[int], dict[str, Any]]  # a prompt, and the arguments of vLLM's SamplingParams
MAX_DIFFERENCE = {"fp32": 0.02, "bf16": 0.5}  # mean, in nats; a missing weight causes several nats


class VllmBackend(Backend):
    """See :class:`Backend`. Each rank runs its own vLLM, or a part of one.

    Args:
        config: memory fraction and vLLM options.
        model: the policy's flags. vLLM reads the model's configuration, not its weights.
        tokenizer: the policy's tokenizer; see :func:`raft.data.chat.markup.end_tokens`.
        width: maximum tokens of prompt and response.
        with_logprobs: whether responses have the log-probabilities of the distribution that they were drawn from.
        lora_rank: the rank of the policy's adapter if vLLM gets the base once and then only the adapter; else 0.

    Raises:
        UserError: see :func:`raft.rollout.decoding.vllm_process.check_vllm`, or if vLLM does not start.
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
        check_vllm(config, model, width=width, lora_rank=lora_rank)
        self._group, vllm = _TensorParallelGroup(config.vllm_tensor_parallel_size), import_vllm()
        assert model.dtype != "auto", "resolved before sampling"
        self._tokenizer, self._width, self._dtype = tokenizer, width, model.dtype
        self._end_settings = _end_settings(model.model_name_or_path)
        self._padding_ids = range(0)  # IDs in the model's padded vocabulary that the tokenizer lacks
        self._sampling_params = vllm.SamplingParams
        self.identity: list[Any] = ["vllm", vllm.__version__, config.llm_arguments()]
        self._with_logprobs = with_logprobs
        # The folder through which vLLM gets the adapter with --vllm_adapter_only; None if vLLM gets merged weights.
        self._adapter_folder = TemporaryDirectory(prefix="raft-") if lora_rank else None
        self._num_syncs = 0
        self._generate_options: dict[str, Any] = {"use_tqdm": False}  # passed to every generate call
        self._llm, self._can_sleep = start_vllm(
            config, model, width=width, with_logprobs=with_logprobs, lora_rank=lora_rank
        )
        self._sleep()

    @contextmanager
    def sampling_from(self, policy: AbstractContextManager[Any]) -> Iterator[None]:
        """See :class:`Backend`. Exits ``policy`` before sampling starts."""
        try:
            with policy as module:
                self._sync_weights(module)
            # A rank that has finished must keep serving its group's vLLM, or the group's other ranks would hang.
            with distributed.before_each_collective(self._serve_other_ranks):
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
        """See :class:`Backend`. Calls ``on_tokens`` once, at the end."""
        refuse_for_vllm({"temperature": sampling.temperature})
        requests = [
            (list(prompts[row]), self._request_settings(sampling, key))
            for row, key in zip(rows, random_keys, strict=True)
        ]
        outputs = self._group.answers(self._answer, requests) or []
        responses = [self._response(output, sampling) for output in outputs]
        for response, output in zip(responses, outputs, strict=True):
            if self._with_logprobs:
                response.logprobs = [output.logprobs[i][token].logprob for i, token in enumerate(response.tokens)]
            if self.notes_exits:  # exits are likely tokens that the response did not sample
                response.exits = likeliest_exits(*self._top_tokens(output, sampling))
        on_tokens(sum(len(response.tokens) for response in responses))
        return responses

    def _top_tokens(self, output: Any, sampling: SamplingParams) -> tuple[np.ndarray, np.ndarray]:
        """Tabulate the sampled token and the top tokens at each position, for :func:`likeliest_exits`.

        vLLM also lists tokens that could not be sampled: padding IDs, and EOS before ``min_tokens``. These are removed.
        """
        ends, shape = self.end_tokens(sampling), (min(len(output.token_ids), LONG_RESPONSE), 1 + NUM_ALTERNATIVES)
        tokens, logprobs = np.zeros(shape, np.int64), np.full(shape, -np.inf)
        for position, (drawn, top) in enumerate(zip(output.token_ids[:LONG_RESPONSE], output.logprobs, strict=False)):
            excluded = (drawn, *ends) if position < sampling.min_tokens else (drawn,)
            row = [drawn, *(token for token in top if token not in excluded and token not in self._padding_ids)]
            tokens[position, : len(row)], logprobs[position, : len(row)] = row, [top[token].logprob for token in row]
        return tokens, logprobs

    def end_tokens(self, sampling: SamplingParams) -> list[int]:
        return end_tokens(self._tokenizer, self._end_settings, sampling.stop)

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
        """Queue many requests per slot in each call, since vLLM's scheduler does the continuous batching."""
        return self._stream_in_batches(prompts, random_keys, sampling, known, REQUESTS_PER_SLOT * num_slots, on_tokens)

    def _serve_other_ranks(self) -> None:
        """Take part in the sampling of the group's other ranks until none has requests."""
        while self._group.answers(self._answer, ()) is not None:  # (): this rank has no requests of its own
            pass

    def _answer(self, requests: Sequence[Request]) -> list[Any]:
        """Generate the completion of each request. All ranks of a group must call this with the same requests."""
        with VLLM.active():
            # Cached prefixes change how vLLM splits the prefill, and so its rounding; samples must not depend on them.
            self._llm.reset_prefix_cache()
            outputs = self._llm.generate(
                [{"prompt_token_ids": prompt} for prompt, _ in requests],
                [self._sampling_params(**settings) for _, settings in requests],
                **self._generate_options,
            )
        return [output.outputs[0] for output in outputs]

    def _request_settings(self, sampling: SamplingParams, key: Sequence[int]) -> dict[str, Any]:
        """Arguments of vLLM's ``SamplingParams`` for the response with this random key."""
        num_top_tokens = 0 if self._with_logprobs else None  # 0: only the sampled token; None: no log-probabilities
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
            stop_token_ids=self.end_tokens(sampling),
            logprobs=NUM_ALTERNATIVES if self.notes_exits else num_top_tokens,
            detokenize=bool(sampling.stop),
            skip_special_tokens=True,
            logit_bias=dict.fromkeys(self._padding_ids, -100.0) or None,
        )

    def _response(self, output: Any, sampling: SamplingParams) -> GeneratedResponse:
        assert output.finish_reason in ("stop", "length"), f"vLLM ended a response by {output.finish_reason}"
        tokens = list(output.token_ids)
        # vLLM ignores stop strings before min_tokens; the built-in sampler does not.
        # Search those first tokens here, and cut the response at a stop string.
        num_unchecked = min(sampling.min_tokens, len(tokens)) if sampling.stop else 0
        for length in range(1, num_unchecked + 1):
            text = self._tokenizer.decode(tokens[:length], skip_special_tokens=True)
            if any(stop in text for stop in sampling.stop):
                return GeneratedResponse(tokens[:length], "stop")
        if isinstance(output.stop_reason, str):  # a stop string; an end token would be an int
            return GeneratedResponse(tokens, "stop")
        return GeneratedResponse(tokens, "eos" if tokens[-1] in self.end_tokens(sampling) else "length")

    def _sync_weights(self, module: Any) -> None:
        """Copy a policy's weights to vLLM in memory, tensor by tensor, and verify the result."""
        if torch.cuda.is_available():
            torch.cuda.empty_cache()  # vLLM cannot use memory that torch's allocator has cached
        self._padding_ids = range(vocabulary_size(self._tokenizer), num_token_ids(module.config))[:MAX_BIASED]

        # Send all weights, or only the base if the adapter goes separately. Such a base is sent only at the first sync.
        self._wake("weights")
        if not self._keeps_base:
            # vLLM expects the names and the layout of the model's files, such as one tensor per expert.
            weights = as_in_files(unwrapped(module), merged_weights(module, base_only=bool(self._adapter_folder)))
            weights = checked_names(unwrapped(module), weights)
            with VLLM.active():  # ZeRO-3 gathers each weight on training's CUDA stream
                self._llm.collective_rpc("reload_weights", kwargs={"weights_iterator": VLLM.from_host(weights)})
        self._num_syncs += 1
        if self._adapter_folder:
            self._send_adapter(module, self._adapter_folder.name)

        # Check that vLLM now predicts what the policy predicts.
        self._wake("kv_cache")
        difference, limit = self._probe_difference(module), MAX_DIFFERENCE[self._dtype]
        if not difference < limit:  # also true for NaN
            raise UserError(
                f"{FLAG}: after the weight sync, vLLM's log-probabilities differ by {difference:.2f} nats on average "
                f"(limit {limit}): vLLM {self.identity[1]} does not support this model as is. {NATIVE}"
            )

    @property
    def _keeps_base(self) -> bool:
        """Whether vLLM already has the base of a LoRA policy, and needs only the adapter."""
        return bool(self._adapter_folder and self._num_syncs)

    def _send_adapter(self, module: Any, folder: str) -> None:
        """Save the adapter for later calls. vLLM loads the files when it first sees the new adapter ID in a request."""
        with full_weights(parameter for parameter in module.parameters() if parameter.requires_grad):
            module.save_pretrained(folder, selected_adapters=[module.active_adapter], save_embedding_layers=False)
        with VLLM.active():
            from vllm.lora.request import LoRARequest

            self._generate_options["lora_request"] = LoRARequest(f"policy-{self._num_syncs}", self._num_syncs, folder)

    @torch.no_grad()
    def _probe_difference(self, module: Any) -> float:
        """Mean absolute difference, in nats, of both models' log-probabilities for the top tokens after a probe."""
        embedding = module.get_input_embeddings()
        length, vocabulary = min(PROBE_LENGTH, self._width - 1), embedding.num_embeddings
        probe = [vocabulary * (i + 1) // (length + 1) for i in range(length)]  # evenly spaced token IDs
        logits = module(input_ids=torch.tensor([probe], device=embedding.weight.device)).logits[0, -1]
        expected = torch.log_softmax(logits.float(), -1).tolist()
        num_compared = min(NUM_COMPARED, vocabulary)
        with VLLM.active():
            self._llm.reset_prefix_cache()
            parameters = self._sampling_params(  # without a seed, vLLM would draw one from NumPy's random state
                temperature=0.0, seed=0, max_tokens=1, logprobs=num_compared, detokenize=False, ignore_eos=True
            )
            (output,) = self._llm.generate([{"prompt_token_ids": probe}], parameters, **self._generate_options)
        logprobs = output.outputs[0].logprobs[0]
        return float(np.mean([abs(entry.logprob - expected[token]) for token, entry in logprobs.items()]))

    def _wake(self, tag: str) -> None:
        """Let vLLM allocate one part of its GPU memory again: "weights" or "kv_cache"."""
        if self._can_sleep:
            with VLLM.active():
                self._llm.wake_up(tags=[tag])

    def _sleep(self) -> None:
        """Free vLLM's weights and KV cache. A LoRA base that is synced only once is offloaded to host memory."""
        if self._can_sleep:
            with VLLM.active():
                self._llm.sleep(level=1 if self._keeps_base else 2)  # level 1 offloads the weights, 2 discards them


class _TensorParallelGroup:
    """The ``size`` consecutive ranks that share one tensor-parallel vLLM."""

    def __init__(self, size: int) -> None:
        self.size = size
        self._group = dist.new_subgroups(size, timeout=distributed.timeout(), backend="gloo")[0] if size > 1 else None

    def answers(
        self, answer: Callable[[Sequence[Request]], list[Any]], requests: Sequence[Request]
    ) -> list[Any] | None:
        """Run the whole group's requests together. Return this rank's results, or None if no rank has requests."""
        by_rank: list[Sequence[Request]] = [requests] * self.size  # the gather overwrites each entry
        if self._group is not None:
            dist.all_gather_object(by_rank, requests, group=self._group)
        if not any(by_rank):
            return None
        # This rank's results come after those of the group's lower ranks.
        start = sum(map(len, by_rank[: distributed.rank() % self.size]))
        return answer([request for part in by_rank for request in part])[start : start + len(requests)]


def _end_settings(name: str) -> Any:
    """Load the model's generation_config.json, which can name more end tokens; None if the model has no such file.

    The result is an object with the attribute ``generation_config``, which ``end_tokens`` takes in place of a model.
    """
    from transformers import GenerationConfig

    name = adapter_base(name) if is_adapter(name) else name
    try:
        return SimpleNamespace(generation_config=GenerationConfig.from_pretrained(name))
    except OSError:
        return None
