"""The flags of ``raft plan``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, make_dataclass, replace
from typing import Any, ClassVar

from raft.algorithms.ppo_config import PpoRunConfig
from raft.core.argument import argument
from raft.core.config import require
from raft.core.errors import UserError, nearest
from raft.core.inputs import Inputs
from raft.onpolicy.config import AlignConfig
from raft.stages.dpo_config import DPOConfig
from raft.stages.reward_config import RewardModelingConfig
from raft.stages.sft_config import SFTConfig

STAGES = {"sft": SFTConfig, "reward": RewardModelingConfig, "dpo": DPOConfig, "align": AlignConfig, "ppo": PpoRunConfig}


@dataclass(frozen=True)
class PlanOptions:
    """Plan"""

    num_processes: int | None = argument(None, "Processes of the run. Default: those of the launcher, or one.")
    device_memory: float | None = argument(
        None, "GiB of the GPU of one process. Default: this machine's GPU, or its host memory.", metavar="GIB"
    )
    device_tflops: float = argument(
        745.0, "For the hours: TFLOP/s of the GPU's dense matrix products in --dtype. The default fits an H200 in bf16."
    )
    device_bandwidth: float = argument(4.1, "For the hours: TB/s of the GPU's memory. The default fits an H200.")
    json: bool = argument(False, "Print one JSON object with sizes in bytes.")
    model_shape: list[str] = argument(
        [], "Plan for a Llama with these sizes, such as hidden_size=2048 num_hidden_layers=22.", metavar="NAME=VALUE"
    )
    use_cpu: bool = argument(False, "On a machine without GPUs, --device_memory is host memory.")

    def __post_init__(self) -> None:
        processes, memory = self.num_processes, self.device_memory
        require(processes is None or processes >= 1, f"--num_processes: got {processes}, expected an integer >= 1.")
        require(memory is None or memory > 0, f"--device_memory: got {memory}, expected a number > 0.")
        for name, value in (("device_tflops", self.device_tflops), ("device_bandwidth", self.device_bandwidth)):
            require(value > 0, f"--{name}: got {value}, expected a number > 0.")


@dataclass(frozen=True)
class PlanConfig:
    """Estimate the memory and disk space of a run before it starts, and the hours of align and ppo on GPUs.

    Takes the flags of the stage: raft plan align, ppo, sft, reward or dpo. raft align --dry_run is the same.
    """

    plan: PlanOptions = field(default_factory=PlanOptions)

    before_flags: ClassVar[str] = "STAGE "
    examples: ClassVar[tuple[str, ...]] = (
        "raft plan align --num_raft_iteration 20",
        "raft plan sft --dataset_path conversations.jsonl --use_lora",
        "raft plan align --num_processes 8 --device_memory 80 --deepspeed raft:zero2",
    )

    @staticmethod
    def choose(arguments: Sequence[str]) -> tuple[Any, list[str]]:
        """The config class of the named stage, with these options, and the arguments after its name.

        Raises:
            UserError: for an unknown or missing name.
        """
        if "--help" in arguments[:1] or "-h" in arguments[:1]:
            return PlanConfig, list(arguments)
        name = arguments[0] if arguments else ""
        if name not in STAGES:
            raise UserError(f'got "{name}", expected a stage: {", ".join(STAGES)}.{nearest(name, STAGES)}')
        return with_options(STAGES[name]), list(arguments[1:])


def with_options(config_class: Any) -> Any:
    """A stage's config class with the options of this command."""

    def inputs(config: Any) -> Inputs:
        unread = ["model_name_or_path"] if config.plan.model_shape else []
        return replace(config_class.inputs(config), run=None, connects=False, unread=unread)

    options = [("plan", PlanOptions, field(default_factory=PlanOptions))]
    made: Any = make_dataclass(f"Plan{config_class.__name__}", options, bases=(config_class,), frozen=True)
    made.__doc__ = f"Plan before running. {config_class.__doc__}"
    made.also, made.examples, made.common, made.inputs = (), (), (), inputs
    return made
