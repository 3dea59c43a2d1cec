"""Flags of the rollout backend, which generates the responses: the built-in ("native") sampler, or vLLM.

vLLM has its own copy of the policy. The *weight sync* updates that copy before each rollout.
"""

import json
from collections.abc import Mapping
from typing import Any, Literal

from raft.core.config import require
from raft.core.errors import UserError
from raft.core.flags import Group, argument

MANAGED_OPTIONS = {
    "model", "tokenizer", "trust_remote_code", "dtype", "seed", "load_format", "generation_config", "hf_overrides",
    "max_model_len", "gpu_memory_utilization", "enable_sleep_mode", "distributed_executor_backend",
    "tensor_parallel_size", "model_impl", "skip_tokenizer_init", "enable_lora", "logprobs_mode", "max_logprobs",
}  # fmt: skip
"""vLLM arguments that other flags set, or that the weight sync depends on."""

PARALLEL = {
    "pipeline_parallel_size", "data_parallel_size", "prefill_context_parallel_size", "decode_context_parallel_size",
    "enable_expert_parallel",
}  # fmt: skip
"""vLLM arguments that would start more processes."""

VLLM_TEMPERATURES = (0.01, 2.0)  # vLLM silently increases a temperature below this range, and refuses one above it


def refuse_for_vllm(settings: Mapping[str, Any]) -> None:
    """Raise UserError if a temperature among a command's flags is neither 0 (greedy) nor in vLLM's range."""
    low, high = VLLM_TEMPERATURES
    for name, value in settings.items():
        if name.endswith("temperature") and value and not low <= value <= high:
            raise UserError(
                f"--{name}: got {value:g}, expected 0 or a number from {low:g} to {high:g} for vLLM. Use "
                "--rollout_backend native."
            )


class BackendConfig(Group):
    """Rollout backend"""

    rollout_backend: Literal["auto", "native", "vllm"] = argument(
        "auto",
        "native: the built-in sampler. vllm: vLLM, which you must install (docs/performance.md). auto: in training "
        "on a GPU, an installed vLLM if the model or the run is large, and vLLM is faster in a trial.",
        resolved_at_start=True,
        on_resume="next_iteration",
    )
    sampling_weights: Literal["auto", "whole", "layers"] = argument(
        "auto",
        "Under ZeRO-3, the weights that every rank gathers to sample. whole: all. layers: one layer at a time, for "
        "policies that do not fit on one device; slow. auto: whole if they fit.",
        on_resume="free",
    )
    vllm_gpu_memory_utilization: float | None = argument(
        None,
        "Fraction of GPU memory that vLLM uses during sampling, weights included; training gets it back. "
        "Default: what is free, up to 80% of the GPU in use.",
        on_resume="free",
        gt=0,
        le=1,
    )
    vllm_tensor_parallel_size: int = argument(
        1,
        "Ranks that share one vLLM, each with a part of every layer, for policies that do not fit on one device. Must "
        "divide the number of ranks.",
        on_resume="free",
        ge=1,
    )
    vllm_options: list[str] = argument(
        [],
        "More arguments for vLLM's LLM class, such as enforce_eager=true; values are JSON or text.",
        commas=False,
        metavar="NAME=VALUE",
    )
    vllm_importance_sampling_cap: float = argument(
        2.0,
        "PPO and policy gradients weight each token by its probability in training over that in vLLM, up to this "
        "value; 0: no correction.",
        ge=0,
    )
    merge_for_sampling: Literal["auto", "true", "false", "experts"] = argument(
        "auto",
        "Let the built-in sampler use a merged copy of a LoRA policy, which is faster. experts: merge LoRA only into "
        "MoE expert weights. auto: if memory allows, merge the experts, and also the other layers for algorithms "
        "without probability ratios.",
        resolved_at_start=True,
        on_resume="free",
    )
    vllm_adapter_only: bool = argument(
        False,
        "Send vLLM the base of a LoRA policy once, and then only the adapter; by default it gets merged weights. "
        "Needs bf16, and host memory for the base.",
    )

    def check(self) -> None:
        uses_vllm = self.rollout_backend == "vllm"
        require(
            not uses_vllm or self.sampling_weights != "layers",
            "--sampling_weights: got layers with --rollout_backend vllm, which divides large models by "
            "--vllm_tensor_parallel_size.",
        )
        size = self.vllm_tensor_parallel_size
        # The vLLM flags are refused only with auto. Native ignores them, so that a user can turn vLLM off by one flag.
        is_explicit = self.rollout_backend != "auto"
        require(is_explicit or size == 1, "--vllm_tensor_parallel_size requires --rollout_backend vllm.")
        require(is_explicit or not self.vllm_options, "--vllm_options requires --rollout_backend vllm.")
        require(is_explicit or not self.vllm_adapter_only, "--vllm_adapter_only requires --rollout_backend vllm.")
        self.llm_arguments()  # raises UserError for an invalid option

    @property
    def reads_by_layer(self) -> bool:
        """Whether the backend needs only one layer of a sharded policy at a time; vLLM keeps its own copy."""
        return self.rollout_backend == "vllm" or self.sampling_weights == "layers"

    def llm_arguments(self) -> dict[str, Any]:
        """Parse ``vllm_options`` to keyword arguments: ["enforce_eager=true"] gives {"enforce_eager": True}.

        Raises:
            UserError: for the first option that is malformed or set by another flag, or that adds processes.
        """
        arguments: dict[str, Any] = {}
        for option in self.vllm_options:
            name, separator, text = option.partition("=")
            require(bool(name and separator), f"--vllm_options: got {option!r}, expected NAME=VALUE.")
            require(
                name not in PARALLEL,
                f"--vllm_options: {name} is not supported. Start more processes to sample faster; "
                "--vllm_tensor_parallel_size divides a large model over them.",
            )
            require(name not in MANAGED_OPTIONS, f"--vllm_options: {name} is set by other flags.")
            try:
                arguments[name] = json.loads(text)
            except ValueError:
                arguments[name] = text
        return arguments
