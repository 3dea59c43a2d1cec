"""Make the runs of this folder: PYTHONPATH=<checkout of 7c48bc65> OMP_NUM_THREADS=1 python make.py"""

import json
import shutil
import signal
import sys
from pathlib import Path

from raft.cli.main import main
from raft.runs.run_directory import RunDirectory, close_all

L = "--model_name_or_path tiny --dtype fp32 --use_lora --lora_r 2 --lora_target_modules q_proj v_proj"
B = f"{L} --per_device_train_batch_size 2"
QUARTER = "--validation_split_percentage 25"
A = f"{B} --num_raft_iteration 3 --raft_batch_size 4 --output_max_length 8 --dataset_path prompts.jsonl {QUARTER}"
PAIRS, MODEL = f"--dataset_path pairs.jsonl {QUARTER}", "--reward reward_lora/final"
RUNS = {  # name: command, and the optimizer step in which SIGTERM arrives
    "sft_lora": (f"sft {L} --dataset_path chats.jsonl", None),
    "reward_lora": (f"reward {L} {PAIRS}", None),
    "align_complete": (f"align {A} --learning_rate 0.01 --num_samples_per_prompt 2 {MODEL}", None),
    "align_defaults_stopped": (f"align {A} {MODEL}", 3),
    "align_checker_stopped": (f"align {A} --reward my_rewards.py:even,correct=1", 3),
    "sft_stopped": (f"sft {L} --dataset_path chats.jsonl {QUARTER} --num_train_epochs 3", 4),
    "sft_tokens_stopped": (f"sft {B} --dataset_path tagged.jsonl --add_tokens <answer>", 3),
    "reward_stopped": (f"reward {B} {PAIRS}", 5),
    "dpo_stopped": (f"dpo {L} {PAIRS} --num_train_epochs 2", 4),
    "ppo_stopped": (f"ppo {A} {MODEL}", 3),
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
        losses[name] = [row["train/loss"] for row in rows if "step" in row and "train/loss" in row]
        shutil.copy("longer/final/adapter_model.safetensors", f"weights/{name}.safetensors")
        shutil.rmtree("longer")
Path("losses.json").write_text(json.dumps(losses) + "\n")
