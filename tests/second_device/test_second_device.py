"""The commands run with their GPU defaults on a stand-in for an H100 and a T4: see ``tests.second_device``."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from raft.cli.main import main
from raft.core.gpu import TORCH
from tests.conftest import ROOT, skip_reports
from tests.second_device import doctor
from tests.second_device.cases import CASES, TRIAL, write_data, write_models

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not torch.__version__.startswith(TORCH), reason="the stand-in needs the pinned torch"),
]


def run_module(*arguments):
    environment = {name: value for name, value in os.environ.items() if name != "DS_ACCELERATOR"}
    command = [sys.executable, "-m", *map(str, arguments)]
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=900, check=False)


@pytest.fixture(scope="module", params=["H100", "T4"])
def card(request):
    return request.param


@pytest.fixture(scope="module")
def folder(card, tiny_model, tmp_path_factory):
    """The inputs of the cases, among them a trial on the CPU."""
    write_data(folder := tmp_path_factory.mktemp(card))
    write_models(tiny_model, folder / "models")
    with pytest.MonkeyPatch.context() as patch:
        skip_reports(patch)
        for name, (_, command) in TRIAL.items():
            assert main(command.format(model=tiny_model, data=folder, out=folder / name).split()) == 0
    return folder


@pytest.fixture(scope="module")
def result(card, tiny_model, folder):
    """Run all cases; return a function from a case's name to the record and the log of a rank."""
    done = run_module("tests.second_device.driver", card, tiny_model, folder)
    assert done.returncode == 0, done.stderr[-3000:]

    def of(case, rank=0):
        stem = folder / f"{case}.{rank}"
        return json.loads(Path(f"{stem}.json").read_text()) | {"log": Path(f"{stem}.log").read_text()}

    return of


def test_the_device_refuses_planted_mistakes():
    done = run_module("tests.second_device.planted")
    assert done.stdout.strip() == "22 refused, 8 accepted, replay right", done.stderr[-3000:]


@pytest.mark.parametrize("case", CASES)
def test_a_command_does_nothing_that_cuda_refuses(result, case):
    for found in (result(case, rank) for rank in range(CASES[case][0])):
        assert (found["code"], found["refused"]) == (0, []), found["log"][-3000:]
        assert found["counts"]["host syncs"], "it did not use the device"


def test_the_config_of_a_trial_on_a_cpu_resolves_as_its_flags_do(folder, result):
    assert result("again")["code"] == 0, result("again")["log"][-3000:]
    trial, fresh, again = (
        (folder / name / "config.yaml").read_text().replace(f"{folder / name}\n", "\n")
        for name in ("trial", "defaults-lora", "again")
    )
    assert again == fresh != trial


def test_the_fast_paths_run(card, result):
    for case in ("align", "align-slots-lora", "ppo", "chat"):
        assert result(case)["counts"]["graph replays"] > 0
    assert ("varlen_attn" in result("dpo")["counts"]) == (card == "H100")


def test_a_first_start_names_device_and_dtype_without_warnings_of_deepspeed(card, result):
    log = result("reward")["log"]
    assert f"device: 1 x {card} (cuda); dtype: {'bf16' if card == 'H100' else 'fp32'}\n" in log
    assert "WARNING" not in log


@pytest.mark.parametrize("case", ["reward", "sft", "dpo", "align", "ppo", "align-2"])
def test_a_run_that_fits_chooses_the_fastest_settings(result, case):
    flags = "--micro_batch_tokens 0 --gradient_checkpointing false --deepspeed raft:zero0"
    assert f"memory: chose {flags}; " in result(case)["log"]


@pytest.mark.parametrize("case", ["dynamic-rope", "experts"])
def test_a_model_that_waits_for_the_gpu_is_never_captured_and_named_once(card, result, case):
    found, is_captured = result(case), (card, case) == ("H100", "experts")
    assert found["log"].count("sampling is slower: the model's decode step waits for the GPU") == (not is_captured)
    assert ("graphs" in found["counts"]) == is_captured


@pytest.mark.parametrize("case", ["unpadded", "unpadded-fp32", "sft", "align"])
def test_grouped_queries_never_take_the_quadratic_kernel(result, case):
    """The memory plan counts fused attention."""
    assert not result(case)["counts"].get("quadratic attention")


@pytest.mark.parametrize("case", [case for case in CASES if case.startswith("defaults")])
def test_a_run_without_rate_and_lengths_chooses_them(result, case):
    log = result(case)["log"]
    assert "and then follows the measured steps" in log
    assert "--prompt_max_length 256: " in log
    assert ": 12 of 12 first responses ended" in log


def test_zero3_decides_on_all_that_the_fullest_gpu_holds_after_a_step(result):
    """Reward model, reference policy and Adam's moments come after the first responses. Rank 1 has 1 MiB less."""
    first, second = (result("defaults-2-zero3", rank)["counts"] for rank in range(2))
    assert first["bytes expected"] == second["bytes expected"] == pytest.approx(second["bytes found"], abs=1000)


def doctor_report(found):
    """Read the file that the last line names, and map each check of --gpu to its record."""
    path = found["log"].splitlines()[-1].partition("written to ")[2].partition(": attach")[0]
    report = json.loads(Path(path).read_text())
    assert report["unfinished_check"] is None
    return {check["check"]: check for check in report["checks"] if "ranks" in check}


def test_the_doctor_passes_a_sound_gpu_on_every_rank(card, result):
    for case in set(doctor.BY_CARD[card]) - {"doctor-faults"}:
        num_ranks = doctor.CASES[case][0]
        for found in (result(case, rank) for rank in range(num_ranks)):
            assert (found["code"], found["refused"]) == (0, []), found["log"][-3000:]
        for check in doctor_report(result(case)).values():
            assert [outcome["status"] for outcome in check["ranks"]] == ["ok"] * num_ranks, check


def test_the_doctor_uses_the_fast_paths_that_a_card_has(card, result):
    if card == "T4":
        checks = doctor_report(result("doctor-fp32"))
        assert [name for name in checks if "not used" in checks[name]["text"]] == [
            "packed rows",
            "bf16 updates",
            "vLLM",
        ]
        return
    checks, counts = doctor_report(result("doctor")), result("doctor")["counts"]
    assert counts["graph replays"] > 0 < counts["varlen_attn"]
    for name in ("packed rows", "CUDA graphs", "slots", "bf16 updates", "ZeRO-1", "ZeRO-2", "ZeRO-3", "vLLM"):
        assert "error" in checks[name]["ranks"][0]["details"], name
    for name in ("LoRA", "LoRA 8-bit", "LoRA 4-bit"):
        assert {"error", "gradient"} <= checks[name]["ranks"][0]["details"].keys(), name
    for phase in ("training", "sampling"):
        measured = checks[phase]["ranks"][0]["details"]
        assert measured["tokens_per_second"] > 0
        assert measured["peak_bytes"] == pytest.approx(measured["planned_bytes"], rel=0.25)


def test_the_doctor_finds_planted_faults_and_continues_after_each(card, result):
    if card == "T4":
        pytest.skip("the faults are in paths of bf16")
    found = result("doctor-faults")
    checks = doctor_report(found)
    assert found["code"] == 1
    assert "no kernel image" in checks["padded rows"]["ranks"][0]["details"]["traceback"]
    for name in ("packed rows", "CUDA graphs", "bf16 updates", "LoRA", "LoRA 8-bit"):
        details = checks[name]["ranks"][0]["details"]
        assert checks[name]["status"] == "fail"
        assert details["error"] > 2 * details["limit"], name
    assert checks["vLLM"]["status"] == "fail"
    assert checks["vLLM"]["text"].endswith("Use --rollout_backend native.")
    assert "warn  workload       speed is not measured: it needs " in found["log"]
