"""Make the runs of this folder: OMP_NUM_THREADS=1 PYTHONPATH=<checkout of 2144c53c> python make.py"""

import json
import os
import shutil
import signal
import sys
from pathlib import Path

import raft
from raft.cli.main import main
from raft.runs.run_directory import RunDirectory, close_all

L = "--model_name_or_path tiny --dtype fp32 --use_lora --lora_r 2 --lora_target_modules q_proj v_proj"
TWO, QUARTER = "--per_device_train_batch_size 2", "--validation_split_percentage 25"
LOOP = f"{TWO} {QUARTER} --num_raft_iteration 3 --raft_batch_size 4 --output_max_length 8"
PAIRS, MODEL = f"--dataset_path pairs.jsonl {QUARTER}", "--dataset_path prompts.jsonl --reward reward_lora/final"
FUNCTION = "--dataset_path alike.jsonl --reward my_rewards.py:rare"
THOUGHTS = f"--dataset_path thoughts.jsonl {TWO} {QUARTER} --num_train_epochs 1"
RUNS = {  # name: command, and the optimizer step in which SIGTERM arrives
    "sft_lora": (f"sft {L} --dataset_path calls.jsonl {QUARTER}", None),
    "reward_lora": (f"reward {L} {PAIRS}", None),
    "align_complete": (f"align {L} {LOOP} {MODEL} --learning_rate 0.01 --num_samples_per_prompt 2", None),
    "align_function_stopped": (f"align {L} {LOOP} {FUNCTION} --stop e t --seed 4", 3),
    "sft_second_stopped": (f"sft --model_name_or_path sft_lora --dtype fp32 {THOUGHTS}", 2),
    "reward_stopped": (f"reward {L} {TWO} {PAIRS}", 5),
    "dpo_stopped": (f"dpo {L} {PAIRS} --num_train_epochs 2", 4),
    "ppo_stopped": (f"ppo {L} {LOOP} {MODEL}", 3),
}
log = RunDirectory.log


def run(command, directory, last_step):
    def log_and_stop(self, metrics):
        log(self, metrics)
        if metrics.get("step", -1) == last_step:
            signal.raise_signal(signal.SIGTERM)

    RunDirectory.log, sys.argv[1:] = log_and_stop, [*command.split(), "--output_dir", directory]
    assert main() == (143 if last_step else 0)
    close_all()
    for picture in Path(directory).rglob("*.png"):
        picture.unlink()
    shutil.rmtree(Path(directory, "tensorboard"), ignore_errors=True)
    Path(directory, "before_after.md").unlink(missing_ok=True)
    if not last_step:
        Path(directory, "report.html").write_text("")


def whole_losses(command):
    run(command, "longer", None)
    rows = [json.loads(line) for line in Path("longer/metrics.jsonl").read_text().splitlines()]
    shutil.rmtree("longer")
    return [row["train/loss"] for row in rows if "step" in row and "train/loss" in row]


assert Path(raft.__file__).is_relative_to(os.environ["PYTHONPATH"])
losses = {}
for name, (command, step) in RUNS.items():
    run(command, name, step)
    if step:
        losses[name] = whole_losses(command)
Path("losses.json").write_text(json.dumps(losses) + "\n")
