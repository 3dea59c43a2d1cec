"""Make the runs of this folder: PYTHONPATH=<checkout of 13bec043> OMP_NUM_THREADS=1 python make.py"""

import json
import shutil
import signal
import sys
from pathlib import Path

from raft.cli.main import main
from raft.runs.run_directory import RunDirectory, close_all

T = "--dtype fp32 --per_device_train_batch_size 2 --use_lora --lora_r 2"
L = f"--model_name_or_path tiny {T} --lora_target_modules q_proj v_proj"
A = f"{L} --num_raft_iteration 3 --raft_batch_size 4 --output_max_length 8 --num_train_epochs 2"
A += " --dataset_path prompts.jsonl --validation_split_percentage 25"
FAST, SPLIT = "--learning_rate 0.01", "--validation_split_percentage 50"
RUNS = {  # name: command, and the optimizer step in which SIGTERM arrives
    "sft_lora": (f"sft {L} {FAST} --dataset_path chats.jsonl", None),
    "sft_split_stopped": (f"sft {L} {FAST} --dataset_path chats.jsonl {SPLIT}", 3),
    "reward_lora": (f"reward {L} {FAST} --dataset_path pairs.jsonl {SPLIT}", None),
    "align_complete": (f"align {A} {FAST} --num_samples_per_prompt 2 --reward reward_lora/final", None),
    "align_checker_stopped": (f"align {A} --reward my_rewards.py:even,correct=1", 6),
    "align_rounds_stopped": (f"align {A} --num_samples_per_prompt 16 --reward independent.py:mostly,correct=1", 6),
}
log, losses = RunDirectory.log, {}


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


for name, (command, step) in RUNS.items():
    run(command, name, step)
    if step:
        run(command, "longer", None)
        rows = map(json.loads, Path("longer/metrics.jsonl").read_text().splitlines())
        losses[name] = [row["train/loss"] for row in rows if "step" in row and "train/loss" in row]
        shutil.rmtree("longer")
Path("losses.json").write_text(json.dumps(losses) + "\n")
