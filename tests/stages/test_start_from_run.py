"""A finished run, with or without LoRA, is the start of the next one."""

import json
import shlex
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

import raft
from raft.cli.main import main
from raft.cli.model_copies import _merged_copy_name
from raft.data import seen_prompts
from raft.runs.files import read_jsonl, write_jsonl
from raft.runs.stored_run import settings_of
from tests.conftest import run_raft
from tests.published import edit
from tests.stages.runs import run_until

SFT = "--use_lora --learning_rate 0.01 --max_steps 2 --dtype fp32 --skip checks"
ALIGN = (
    "align --use_lora --reward own.py:length --num_raft_iteration 1 --raft_batch_size 2 --num_samples_per_prompt 2 "
    "--output_max_length 3 --learning_rate 0.01 --dataset_path rows.jsonl --kl_num_responses 0 --num_train_epochs 1"
)


def run(line):
    assert main(shlex.split(line)) == 0


@pytest.fixture(autouse=True)
def work(made_once, talkative_model, conversations, tmp_path, monkeypatch, no_reports):
    def train(directory):
        flags = f"--model_name_or_path {talkative_model} --dataset_path {conversations} --system Hi"
        run(f"sft {SFT} {flags} --output_dir {directory}/sft")

    monkeypatch.chdir(tmp_path)
    shutil.copytree(Path(made_once("second-run", train), "sft"), "sft")
    Path("own.py").write_text("def length(responses): return [float(len(text)) for text in responses]")
    write_jsonl(Path("rows.jsonl"), ({"prompt": f"Q{i}"} for i in range(20)))
    write_jsonl(Path("new.jsonl"), ({"prompt": f"New {i}"} for i in range(20)))


def start_of(name):
    return Path(settings_of(Path(name))["model_name_or_path"])


def copies():
    return sorted(Path().glob("*-merged-*"))


def assert_same_adapter(first, second):
    weights = [load_file(f"{name}/final/adapter_model.safetensors") for name in (first, second)]
    torch.testing.assert_close(*weights, rtol=0, atol=0)
    assert any(matrix.any() for name, matrix in weights[0].items() if "lora_B" in name)


@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_a_run_from_an_adapter_equals_one_from_a_merge_by_hand(dtype, capsys):
    run(f"{ALIGN} --dtype {dtype} --model_name_or_path sft --output_dir run")
    (copy,) = copies()
    assert f"merging sft/final into {copy};" in capsys.readouterr().out
    run(f"merge --adapter sft/final --dtype {dtype} --output_dir by_hand")
    run(f"{ALIGN} --dtype {dtype} --model_name_or_path by_hand --output_dir expected")

    assert_same_adapter("run", "expected")
    assert read_jsonl(Path("run/held_out/0001.jsonl")) == read_jsonl(Path("expected/held_out/0001.jsonl"))
    for file in Path("by_hand").iterdir():
        found, expected = (one.read_bytes().split(b"<!-- raft wrote")[0] for one in (copy / file.name, file))
        assert found == expected.replace(b"by_hand", copy.name.encode()), file
    assert start_of("run") == copy


def test_a_chain_of_lora_runs_in_python():
    flags = dict(use_lora=True, reward="own.py:length", num_raft_iteration=1, raft_batch_size=2, output_max_length=6)
    flags |= dict(num_samples_per_prompt=2, num_train_epochs=1, kl_num_responses=0)
    flags |= dict(dtype="fp32")  # in bf16, rounding can make `evaluate` draw another token than the run did
    first = raft.align(model_name_or_path=raft.Run("sft"), dataset_path="rows.jsonl", output_dir="first", **flags)
    second = raft.align(model_name_or_path=first.path / "final", dataset_path="new.jsonl", output_dir="second", **flags)
    assert [start_of("second"), start_of("first")] == copies()
    seen = [{*seen_prompts.recorded_in(Path(name, "final")).tolist()} for name in ("sft", "first", "second")]
    assert set() < seen[0] < seen[1] < seen[2]
    rewards = [row["held_out/reward_mean"] for row in second.metrics() if "held_out/reward_mean" in row]
    assert [model["reward"] for model in raft.evaluate(second)["models"]] == pytest.approx(rewards)


def test_a_resumed_run_and_a_sweep_share_the_copy_until_the_adapter_changes():
    command = f"{ALIGN} --model_name_or_path sft --lr_scheduler_type constant"
    run(f"{command} --output_dir run")
    (copy,) = copies()
    written = copy.stat().st_ino, copy.stat().st_mtime_ns
    Path("sft/final/README.md").write_text("Another card")
    run(f"{command} --output_dir run --resume --num_raft_iteration 2")
    run(f"{command} --output_dir whole --num_raft_iteration 2")
    assert_same_adapter("run", "whole")
    assert (copies(), (copy.stat().st_ino, copy.stat().st_mtime_ns)) == ([copy], written)

    run("sft --config sft/config.yaml --output_dir sft --overwrite_output_dir --seed 7")
    run_until("evaluation", f"{command} --output_dir other".split())
    assert start_of("other") != copy


@pytest.mark.parametrize("command", ["sft", "reward", "dpo", "ppo"])
def test_the_other_stages_start_from_an_adapter(command, conversations, preferences):
    flags = f"--max_steps 1 --dataset_path {conversations if command == 'sft' else preferences}"
    if command == "reward":
        flags += " --score_head_init small"
    if command == "ppo":
        flags = "--dataset_path rows.jsonl --reward own.py:length --num_raft_iteration 1 --output_max_length 2"
        flags += " --raft_batch_size 4"
    run(f"{command} {flags} --skip checks --use_lora --model_name_or_path sft/final --output_dir run")
    settings = json.loads(Path("run/final/adapter_config.json").read_text())
    assert Path(settings["base_model_name_or_path"]).resolve() == copies()[0].resolve()


def test_full_fine_tuning_plans_and_probes_write_no_copy(conversations, capsys):
    run(f"sft --model_name_or_path sft --dataset_path {conversations} --max_steps 1 --skip checks --output_dir full")
    run_until("evaluation", f"{ALIGN} --model_name_or_path full --output_dir run".split())
    assert (start_of("full"), start_of("run")) == (Path("sft/final"), Path("full/final"))
    run(f"{ALIGN} --model_name_or_path sft --dry_run")
    assert "the run first merges sft/final" in capsys.readouterr().out
    run(f"{ALIGN.replace('align', 'probe')} --model_name_or_path sft")
    assert not copies()


def test_overwriting_spares_the_adapter_and_its_base(conversations, capsys):
    run(f"sft --model_name_or_path sft --dataset_path {conversations} --max_steps 1 --skip checks --output_dir full")
    run(f"sft {SFT} --model_name_or_path full --dataset_path {conversations} --output_dir lora")
    for output in ("lora", "full"):
        assert main(shlex.split(f"{ALIGN} --model_name_or_path lora --output_dir {output} --overwrite_output_dir")) == 2
        assert f"--overwrite_output_dir would delete {output}," in capsys.readouterr().err
    assert not copies()


def test_one_of_two_ranks_merges(tmp_path, conversations):
    paths = (
        "--model_name_or_path",
        tmp_path / "sft",
        "--dataset_path",
        conversations,
        "--output_dir",
        tmp_path / "run",
    )
    done = run_raft("sft", *SFT.split(), "--skip=checks,report", *paths, num_processes=2)
    assert done.stdout.count(f"merging {tmp_path}/sft/final") == 1
    assert [start_of("run")] == [copy.resolve() for copy in copies()]


def test_the_copy_depends_on_the_weights_of_a_local_base_and_not_on_its_files_dates(talkative_model, capsys):
    shutil.copytree(talkative_model, "base")
    edit("sft/final/adapter_config.json", base_model_name_or_path="base")
    name = _merged_copy_name(Path("sft/final"), "fp32")
    Path("base").rename("old")
    assert main(shlex.split(f"{ALIGN} --model_name_or_path sft")) == 2
    assert "not found: base. Run `raft merge --adapter sft/final --model_name_or_path BASE" in capsys.readouterr().err
    shutil.copytree("old", "base", copy_function=shutil.copyfile)
    assert _merged_copy_name(Path("sft/final"), "fp32") == name

    weights = load_file("old/model.safetensors")
    weights["model.norm.weight"] += 1
    save_file(weights, "base/model.safetensors", {"format": "pt"})
    assert _merged_copy_name(Path("sft/final"), "fp32") != name


def test_a_reward_model_from_its_lora_run_equals_one_from_a_merge_by_hand(tiny_model, preferences, capsys):
    train = f"reward --dataset_path {preferences} --learning_rate 0.01 --max_steps 2 --dtype fp32 --skip checks"
    train += " --score_head_init small"
    run(f"{train} --model_name_or_path {tiny_model} --max_length 77 --template human_assistant --output_dir rm")
    run(f"plan {train} --model_name_or_path rm")
    assert "the run first merges rm/final" in capsys.readouterr().out
    run(f"{train} --model_name_or_path rm --output_dir run")
    run("merge --adapter rm/final --dtype fp32 --output_dir by_hand")
    run(f"{train} --model_name_or_path by_hand --output_dir expected")

    assert_same_adapter("run", "expected")
    contracts = [json.loads(Path(name, "final/reward_model.json").read_text()) for name in ("run", "expected")]
    assert contracts[0] | {"base_model": None} == contracts[1] | {"base_model": None}
    assert contracts[0]["max_length"] == 512  # the context, as this run has no --max_length
