"""A GPU is used, or the user learns why not: drivers, cards and the builds of torch. nvidia-smi is a script here."""

import itertools
import os
import subprocess
import sys
import threading

import pytest
import torch
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.nn import functional

from raft.cli.main import main
from raft.commands import doctor
from raft.core import concurrency, devices, distributed, environment
from raft.core.errors import UserError
from raft.core.internals.of_deepspeed import import_deepspeed
from raft.rollout.decoding.cuda_graphs import HostSyncs
from raft.stages.planning.meta_device import counting
from tests.conftest import ROOT

CU126 = "torch==2.14.1+cu126 --extra-index-url https://download.pytorch.org/whl/cu126"


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Return a function that installs an nvidia-smi for a driver and its cards."""

    def install(driver, *cards):
        rows = "".join(f"{driver}, {card}\\n" for card in cards)
        known = f"printf '{rows}'" if driver >= "510" else "exit 2"  # older ones lack compute_cap
        tool = tmp_path / "nvidia-smi"
        tool.write_text(f'#!/bin/sh\ncase "$1" in *compute_cap*) {known} ;; *) echo {driver} ;; esac\n')
        tool.chmod(0o755)

    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    for name in ("CUDA_VISIBLE_DEVICES", "DS_ACCELERATOR"):
        monkeypatch.delenv(name, raising=False)
    return install


@pytest.mark.skipif(not torch.__version__.startswith(devices.BUILDS[0].torch), reason="another torch has other builds")
def test_the_table_of_builds_is_that_of_the_pinned_torch(monkeypatch):
    assert f"\ntorch=={devices.BUILDS[0].torch}" in (ROOT / "constraints.txt").read_text()
    for build in devices.BUILDS:
        own = torch.cuda.PYTORCH_RELEASES_CODE_CC[build.cuda]
        assert {machine: set(kernels) for machine, kernels in build.kernels.items()} == own
        monkeypatch.setattr("torch.version.cuda", build.cuda)
        for kernel, card in itertools.product({*itertools.chain(*own.values())}, torch.cuda.DEVICE_REQUIREMENT):
            if card >= min(own["x86_64"]):
                expected = torch.cuda._code_compatible_with_device(card, kernel)
                assert devices.has_kernels([kernel], card, build.cuda) == expected, (kernel, card)


@pytest.mark.parametrize(
    ("driver", "cards", "code", "expected"),
    [
        ("580.65.06", ["9.0", "8.9"], 0, ""),
        ("550.54.15", ["7.5"], 0, CU126),
        ("580.65.06", ["7.0"], 0, CU126),
        ("535.104.05", ["6.1"], 0, CU126),
        ("570.86.10", ["12.0"], 1, "Update the NVIDIA driver from 570 to 580 or later."),
        (
            "470.57.02",
            ["7.0"],
            1,
            "Update the NVIDIA driver from 470 to 525 or later. The GPU needs compute capability 5.0 or higher.",
        ),
        ("580.65.06", ["7.0", "12.0"], 1, "No build of torch supports compute capability 7.0 and 12.0"),
        ("540.4.0", ["8.7"], 1, "Update the NVIDIA driver from 540 to 580 or later."),
        ("580.65.06", ["8.7"], 0, ""),
    ],
)
def test_the_scripts_learn_the_build_that_fits_without_any_package(machine, driver, cards, code, expected):
    machine(driver, *cards)
    done = subprocess.run([sys.executable, "-S", "-m", "raft.core.devices"], cwd=ROOT, capture_output=True, text=True)
    assert (done.returncode, (done.stdout + done.stderr).strip().partition(": choose")[0]) == (code, expected)


def test_an_old_driver_is_named_by_the_doctor_and_by_a_run(machine, tiny_model, tiny_reward_model, monkeypatch, capsys):
    machine("550.54.15", "8.0")
    monkeypatch.setattr("torch.version.cuda", "13.0")
    text = (
        f"torch is built for CUDA 13.0, which needs driver 580, found 550. Run: {sys.executable} -m pip install {CU126}"
    )
    assert next(doctor._device()) == doctor.Finding("device", "fail", text)
    monkeypatch.setattr("torch.distributed.is_initialized", lambda: False)
    monkeypatch.setattr("torch.distributed.init_process_group", lambda *_, **__: None)
    command = ["sft", "--dataset_path", "raft:reviews", "--model_name_or_path", "tests", "--dtype", "fp32"]
    assert main(command) == 2
    printed = capsys.readouterr()
    assert f"error: the GPU cannot be used (RAFT_TORCH=cpu chooses the CPU): {text}" in printed.err
    assert "device: CPU" not in printed.out
    for other in (["chat", tiny_model], ["serve-reward", "--reward", tiny_reward_model]):
        assert main(other) == 2
        assert text in capsys.readouterr().err
    monkeypatch.setenv("RAFT_TORCH", "cpu")
    assert main(command) == 2  # tests is not a model
    assert "device: CPU, 1 thread; dtype: fp32" in capsys.readouterr().out


@pytest.mark.parametrize("reply", ["No devices were found", "NVIDIA-SMI has failed"])
def test_a_node_that_has_only_nvidia_smi_runs_on_its_cpu(machine, tmp_path, reply, capsys):
    machine("550.54.15")
    (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\necho {reply}; exit 6\n")
    devices.check_usable()
    assert f'no GPU is used: nvidia-smi fails with "{reply}"' in capsys.readouterr().err


def test_a_login_node_installs_the_build_that_the_user_names():
    command, variables = [sys.executable, "-S", "-m", "raft.core.devices"], os.environ | {"RAFT_TORCH": "cu126"}
    assert subprocess.check_output(command, cwd=ROOT, env=variables, text=True) == f"{CU126}\n"


def test_more_ranks_than_gpus_are_refused(monkeypatch):
    with_card(monkeypatch, "L4", (8, 9))
    monkeypatch.setenv("LOCAL_RANK", "1")
    with pytest.raises(UserError, match="local rank 1 needs its own GPU, but torch sees only 1"):
        devices.check_usable()


def test_the_threads_of_rewards_and_tools_use_the_gpu_of_their_rank(monkeypatch):
    state = threading.local()
    state.index = 3
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: getattr(state, "index", 0))
    monkeypatch.setattr(torch.cuda, "set_device", lambda index: setattr(state, "index", index))
    assert concurrency.Worker().submit(torch.cuda.current_device).result() == 3


def test_the_advice_fits_an_environment_of_uv_with_vllm(machine, tmp_path, monkeypatch):
    machine("580.65.06", "8.0")
    monkeypatch.setattr("torch.version.cuda", None)
    (tmp_path / "vllm-0.36.0.dist-info").mkdir()
    (tmp_path / "vllm-0.36.0.dist-info/METADATA").write_text("Name: vllm\nRequires-Dist: torch==2.14.0\n")
    (tmp_path / "uv").touch(0o755)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("raft.core.requirements._version", lambda package: None)  # no pip
    assert f"Run: uv pip install --python {sys.executable} " in devices.problem()
    assert " torch==2.14.0+cu132 " in devices.problem()
    machine("550.54.15", "8.0")
    assert devices.problem().endswith("Use an environment without vLLM.")


def test_the_error_of_nvidia_smi_is_quoted(machine, tmp_path):
    machine("550.54.15", "8.0")
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho Driver/library version mismatch; exit 18\n")
    assert devices.problem().startswith('nvidia-smi fails with "Driver/library version mismatch".')


@pytest.mark.parametrize(("order", "cards"), [("FASTEST_FIRST", (70, 89)), ("PCI_BUS_ID", (89,))])
def test_a_number_selects_a_card_only_in_the_order_of_nvidia_smi(machine, tmp_path, monkeypatch, order, cards):
    machine("580.65.06")
    script = '#!/bin/sh\n[ "$3" = --id=1 ] || echo 580.65, 7.0\necho 580.65, 8.9\n'
    (tmp_path / "nvidia-smi").write_text(script)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    monkeypatch.setenv("CUDA_DEVICE_ORDER", order)
    assert devices.find_gpus().capabilities == cards


def test_a_hidden_gpu_is_no_fault(machine, monkeypatch):
    machine("550.54.15", "8.0")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert devices.problem() is None


def test_without_nvidia_smi_the_kernel_module_names_the_driver(machine, tmp_path, monkeypatch):
    (file := tmp_path / "version").write_text(
        "NVRM version: NVIDIA UNIX x86_64 Kernel Module  535.104.05  Sat Aug 19\n"
    )
    monkeypatch.setattr(devices, "VERSION_FILE", file)
    monkeypatch.setattr(devices, "SIGNS", (str(file),))
    monkeypatch.setattr("shutil.which", lambda name, path=None: None)
    monkeypatch.setattr("torch.version.cuda", None)
    assert devices.problem().endswith(f"is built without CUDA. Run: {sys.executable} -m pip install {CU126}")


def test_only_torch_sends_deepspeed_to_the_cpu(machine, monkeypatch):
    environment.set_defaults()
    assert "DS_ACCELERATOR" not in os.environ
    script = 'source scripts/common.sh; echo "${DS_ACCELERATOR:-unset}"'
    assert subprocess.check_output(["bash", "-c", script], cwd=ROOT) == b"unset\n"
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")
    monkeypatch.setattr("torch.cuda.is_available", lambda: True)
    with pytest.raises(UserError, match="DS_ACCELERATOR is cpu, but torch uses a GPU"):
        import_deepspeed()


def with_card(monkeypatch, name, capability):
    monkeypatch.setattr("torch.version.cuda", "13.0")
    answers = {"is_available": True, "device_count": 1, "get_device_name": name, "get_device_capability": capability}
    answers["mem_get_info"] = (1, 1)
    answers["get_arch_list"] = ["sm_75", "sm_80", "sm_86", "sm_90", "sm_100", "sm_120", "compute_120"]
    for function, answer in answers.items():
        monkeypatch.setattr(torch.cuda, function, lambda *_, answer=answer: answer)


def test_a_card_without_kernels_is_refused(machine, monkeypatch):
    machine("580.65.06", "7.0")
    with_card(monkeypatch, "L4", (8, 9))
    devices.check_usable()
    with_card(monkeypatch, "V100", (7, 0))
    with pytest.raises(UserError, match=r"has no kernels for the V100\. Run: .*\+cu126"):
        devices.check_usable()


def test_a_card_that_another_process_holds_is_refused_and_a_rank_opens_only_its_own(machine, monkeypatch):
    def memory(device):
        if device.index == 1:
            raise RuntimeError("CUDA error: busy or unavailable\nmore lines")

    with_card(monkeypatch, "L4", (8, 9))
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "mem_get_info", memory)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    monkeypatch.setenv("LOCAL_RANK", "0")
    devices.check_usable()
    monkeypatch.setenv("LOCAL_RANK", "1")
    with pytest.raises(UserError, match=r"GPU 1 .*busy or unavailable\).*nvidia-smi.*CUDA_VISIBLE_DEVICES"):
        devices.check_usable()
    assert next(doctor._device()).status == "fail"


@pytest.mark.parametrize(("capability", "is_quadratic"), [((7, 5), True), ((8, 0), False)])
def test_the_plan_counts_the_quadratic_kernel_for_bf16_before_ampere(monkeypatch, capability, is_quadratic):
    with_card(monkeypatch, "", capability)
    query = torch.empty(1, 2, 1024, 8, dtype=torch.bfloat16, device="meta")
    with counting(on_gpu=True) as live:
        functional.scaled_dot_product_attention(query, query, query)
    assert (live.peak >= 2 * 1024**2 * 4) == is_quadratic


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_operators_that_wait_for_the_gpu_are_found(mode):
    def waits(function, tensor):
        with mode(), HostSyncs() as syncs:
            function(tensor)
        return bool(syncs.found)

    for function in (torch.Tensor.item, bool, torch.where, torch.nonzero, lambda one: one[one > 0]):
        assert waits(function, torch.ones(1)), function
    with FakeTensorMode():  # its tensors name a GPU without needing one
        on_gpu = torch.ones(2, device="cuda")
        assert waits(torch.Tensor.cpu, on_gpu)
        assert not waits(lambda one: torch.where(one > 0, one * 2, 0), on_gpu)


def test_nodes_with_and_without_a_gpu_do_not_wait_for_each_other(machine, monkeypatch):
    machine("550.54.15", "8.0")
    monkeypatch.setattr("torch.version.cuda", "13.0")
    monkeypatch.setattr("torch.distributed.is_initialized", lambda: False)
    monkeypatch.setattr("torch.distributed.init_process_group", lambda *_, **__: None)
    store = torch.distributed.HashStore()
    monkeypatch.setattr(distributed, "_meet", lambda: store)
    monkeypatch.setattr(distributed, "_schedule_as_batch", lambda: None)
    monkeypatch.setattr(os, "environ", os.environ | {"WORLD_SIZE": "2", "RANK": "0"})
    with monkeypatch.context() as first:
        with_card(first, "A100", (8, 0))
        first.setattr("torch.cuda.set_device", lambda _: None)
        distributed.initialize()
    os.environ.update(RANK="1", RAFT_TORCH="cpu")
    with pytest.raises(UserError, match=r"has no usable GPU, but the first node has one\. torch is built for CUDA 13"):
        distributed.initialize()
