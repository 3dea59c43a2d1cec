"""Make the runs of this folder: PYTHONPATH=<checkout of d378c353> OMP_NUM_THREADS=1 python make.py"""

import json
import shutil
import signal
import sys
from pathlib import Path

from raft.cli.main import main
from raft.runs.run_directory import RunDirectory, close_all

L = "--model_name_or_path tiny --dtype fp32 --use_lora --lora_r 2 --lora_target_modules q_proj v_proj"
TWO, QUARTER = "--per_device_train_batch_size 2", "--validation_split_percentage 25"
LOOP = f"{TWO} {QUARTER} --num_raft_iteration 3 --raft_batch_size 4 --output_max_length 8"
PAIRS, MODEL = f"--dataset_path pairs.jsonl {QUARTER}", "--dataset_path prompts.jsonl --reward reward_lora/final"
CHECKER = "--dataset_path alike.jsonl --reward my_rewards.py:rare,correct=1"
RUNS = {  # name: command, and the optimizer step in which SIGTERM arrives
    "sft_lora": (f"sft {L} --dataset_path calls.jsonl", None),
    "reward_lora": (f"reward {L} {PAIRS}", None),
    "align_complete": (f"align {L} {LOOP} {MODEL} --learning_rate 0.01 --num_samples_per_prompt 2", None),
    "align_defaults_stopped": (f"align --model_name_or_path narrow --dtype fp32 {LOOP} {MODEL}", 1),
    "align_checker_stopped": (f"align {L} {LOOP} {CHECKER} --stop e t --seed 4", 3),
    "align_written_stopped": (f"align {L} {LOOP} {CHECKER} --candidates written.jsonl", 1),
    "sft_stopped": (f"sft {L} --dataset_path calls.jsonl", 1),
    "reward_stopped": (f"reward {L} {TWO} {PAIRS}", 5),
    "dpo_stopped": (f"dpo {L} {PAIRS} --num_train_epochs 2", 4),
    "ppo_stopped": (f"ppo {L} {LOOP} {MODEL}", 3),
}
log, losses, rates = RunDirectory.log, {}, {}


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
    shutil.rmtree(Path(directory, "tensorboard"))
    Path(directory, "before_after.md").unlink(missing_ok=True)
    if not last_step:
        Path(directory, "report.html").write_text("")


Path("weights").mkdir()
for name, (command, step) in RUNS.items():
    run(command, name, step)
    if step:
        run(command, "longer", None)
        rows = map(json.loads, Path("longer/metrics.jsonl").read_text().splitlines())
        steps = [row for row in rows if "step" in row and "train/loss" in row]
        losses[name], rates[name] = ([row[key] for row in steps] for key in ("train/loss", "train/learning_rate"))
        (weights,) = Path("longer/final").glob("*model.safetensors")
        shutil.copy(weights, f"weights/{name}.safetensors")
        shutil.rmtree("longer")
Path("losses.json").write_text(json.dumps(losses) + "\n")
Path("rates.json").write_text(json.dumps(rates) + "\n")
