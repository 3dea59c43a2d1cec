import platform

import pytest
import torch

from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.loop.setup import micro_batches_per_step
from raft.algorithms.registry import algorithm_of
from raft.cli.arguments import parse
from raft.core.config import LoraConfig, ModelConfig, TrainingConfig
from raft.core.devices import has_native_bf16, resolve_dtype
from raft.engine.build import build_policy


def machine(
    monkeypatch: pytest.MonkeyPatch, *, name: str = "x86_64", avx512_bf16: bool = False, amx: bool = False
) -> None:
    """Simulate a machine without a GPU."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(platform, "machine", lambda: name)
    monkeypatch.setattr(torch.cpu, "_is_avx512_bf16_supported", lambda: avx512_bf16, raising=False)
    monkeypatch.setattr(torch.cpu, "_is_amx_tile_supported", lambda: amx, raising=False)


def test_auto_is_fp32_on_old_cpus(monkeypatch: pytest.MonkeyPatch) -> None:
    machine(monkeypatch)
    assert resolve_dtype("auto") == "fp32"
    machine(monkeypatch, name="AMD64")
    assert resolve_dtype("auto") == "fp32"


@pytest.mark.parametrize("feature", ["avx512_bf16", "amx"])
def test_a_cpu_that_has_native_bf16_does(feature: str, monkeypatch: pytest.MonkeyPatch) -> None:
    machine(monkeypatch, **{feature: True})  # type: ignore[arg-type]
    assert resolve_dtype("auto") == "bf16"


def test_auto_is_fp32_if_torch_cannot_detect_support(monkeypatch: pytest.MonkeyPatch) -> None:
    machine(monkeypatch)
    monkeypatch.delattr(torch.cpu, "_is_avx512_bf16_supported")
    monkeypatch.delattr(torch.cpu, "_is_amx_tile_supported")
    assert resolve_dtype("auto") == "fp32"


@pytest.mark.parametrize(("capability", "expected"), [((7, 5), "fp32"), ((8, 0), "bf16"), ((9, 0), "bf16")])
def test_auto_is_bf16_on_gpus_from_ampere(
    capability: tuple[int, int], expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine(monkeypatch)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: capability)
    assert resolve_dtype("auto") == expected


def test_explicit_dtypes_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    machine(monkeypatch)
    assert (resolve_dtype("bf16"), resolve_dtype("fp32")) == ("bf16", "fp32")


def test_detection_works_on_this_machine() -> None:
    assert has_native_bf16() in (True, False)


def test_training_disables_cudnn_attention(tiny_model: str) -> None:
    torch.backends.cuda.enable_cudnn_sdp(True)
    policy = ModelConfig(model_name_or_path=tiny_model, dtype="fp32")
    build_policy(policy, LoraConfig(), TrainingConfig(), seed=0, total_steps=1)
    assert not torch.backends.cuda.cudnn_sdp_enabled()
    assert torch.backends.cuda.mem_efficient_sdp_enabled()  # used instead with a mask (tests/second_device/test_gpu.py)


@pytest.mark.parametrize(("is_native", "expected"), [(True, "bf16"), (False, "fp32")])
def test_auto_asks_onednn_on_arm(is_native, expected, monkeypatch):
    machine(monkeypatch, name="aarch64")
    monkeypatch.setattr(torch.backends.mkldnn, "is_available", lambda: True)
    monkeypatch.setattr(torch.ops.mkldnn, "_is_mkldnn_bf16_supported", lambda: is_native, raising=False)
    assert resolve_dtype("auto") == expected


@pytest.mark.parametrize(
    ("flags", "expected"),
    [("", 1), ("--algorithm grpo --updates_per_iteration 2", 16), ("--replay_dataset_path x", 2)],
)
def test_micro_batches_of_a_step_decide_the_dtype_of_sums(flags, expected):
    config = parse(AlignConfig, f"--raft_batch_size 64 --num_samples_per_prompt 8 {flags}".split(), prog="")
    assert micro_batches_per_step(config, algorithm_of(config), 2) == expected  # grpo: 512 / 2 steps / 2 ranks / 8
