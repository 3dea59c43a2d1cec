"""Cases of ``raft doctor --gpu`` on the stand-in, with a tiny workload, a fake vLLM, and planted faults.

Every operator is slow on the stand-in, so only the case ``doctor`` runs all checks.
"""

import sys
from contextlib import ExitStack
from dataclasses import replace
from importlib.machinery import ModuleSpec
from unittest.mock import patch

from raft.models.quantization import Linear8bit
from tests.second_device.cases import H100, T4, Case

COMMAND = "doctor --gpu --output_dir {out}"
CASES = {
    "doctor": Case(H100, COMMAND),
    "doctor-2": Case(H100, COMMAND, num_ranks=2),
    "doctor-faults": Case(H100, COMMAND),  # the faults are in paths of bf16
    "doctor-fp32": Case(T4, COMMAND),
}
LASTING = ExitStack()


def faults():
    """Map the name of a check to a fault that it must find."""
    from raft.core.internals import of_peft
    from raft.models import packed_attention
    from tests.rollout.fake_vllm import LLM
    from tests.second_device.graphs import Graph

    attend, reload, first_weights = packed_attention.varlen_attend, LLM.collective_rpc, []

    def lose_gradient_of_values(query, key, value, paths, scaling):
        is_self_test = scaling == 0.1
        return attend(query, key, value if is_self_test else value.detach(), paths, scaling)

    def replay_without_attention(graph, replay=Graph.replay):
        graph.steps = [step for step in graph.steps if "attention" not in str(step[0])]
        replay(graph)

    def restore_wrongly_on_gpu(layer):
        return layer.values * (layer.scale.flip(0) if layer.values.is_cuda else layer.scale)

    def keep_first_weights(llm, method, *, kwargs):
        if not first_weights:
            first_weights.extend((name, weight.clone()) for name, weight in kwargs["weights_iterator"])
        return reload(llm, method, kwargs={"weights_iterator": first_weights})

    return {
        "padded rows": patch("raft.engine.engine.Engine.accumulate", side_effect=RuntimeError("no kernel image")),
        "packed rows": patch.object(packed_attention, "varlen_attend", lose_gradient_of_values),
        "CUDA graphs": patch.object(Graph, "replay", replay_without_attention),
        "bf16 updates": patch("raft.engine.precision.dither_master_weights"),
        "LoRA": patch.object(of_peft, "_merged_weight", lambda layer: layer.base_layer.weight),
        "LoRA 8-bit": patch.object(Linear8bit, "weight", property(restore_wrongly_on_gpu)),
        "vLLM": patch.object(LLM, "collective_rpc", keep_first_weights),
    }


def prepare(case: str) -> None:
    """Patch the process of a case, which ends with it."""
    from huggingface_hub import constants

    from raft.commands import gpu_checks, gpu_parity
    from tests.rollout import fake_vllm

    constants.HF_HUB_OFFLINE = True
    gpu_parity.SMALL = gpu_parity.SMALL._replace(num_hidden_layers=1)
    gpu_parity.SAMPLING = replace(gpu_parity.SAMPLING, max_tokens=10)
    gpu_checks.WORKLOADS[:] = [
        gpu_checks.Workload("tiny", gpu_parity.SMALL, num_slots=8, prompt_length=8, response_length=4)
    ]
    if case in ("doctor", "doctor-faults"):
        LASTING.enter_context(fake_vllm.installed())
        sys.modules["vllm"].__spec__ = ModuleSpec("vllm", None)

    checks = gpu_checks.FAST_PATHS
    if case == "doctor-faults":
        planted = faults()
        gpu_parity.vllm = _under(planted.pop("vLLM"), gpu_parity.vllm)
        gpu_checks.FAST_PATHS = {name: _under(fault, checks[name]) for name, fault in planted.items()}
        LASTING.enter_context(patch("torch.cuda.mem_get_info", return_value=(2**20, 80 << 30)))
    elif case == "doctor-2":
        gpu_checks.FAST_PATHS = {"ZeRO-3": checks["ZeRO-3"]}
        gpu_checks._measurements = list
    elif case == "doctor-fp32":
        gpu_checks.FAST_PATHS = {
            name: checks[name] for name in ("padded rows", "packed rows", "bf16 updates", "LoRA 4-bit")
        }
        gpu_checks._measurements = list


def _under(fault, check):
    def run(subject):
        with fault:
            return check(subject)

    return run
