"""Store the config.yaml and the losses of every stage with a release's defaults, for tests/cli/test_repeats.py.

    PYTHONPATH=<checkout of COMMIT> OMP_NUM_THREADS=1 python make.py COMMIT

The model has large weights, the rows are labels and the reward is a checker, because the defaults follow those.
"""

import json
import os
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

try:
    from raft.cli.main import COMMANDS, main
except ImportError:  # 0.1.0
    from raft.cli import COMMANDS, main

HERE = Path(__file__).parent.resolve()
SAMPLING = (
    "--dataset_path prompts.jsonl --eval_dataset_path held_out.jsonl --reward parity.py:even --use_lora "
    "--num_raft_iteration 2 --raft_batch_size 4 --output_max_length 6"
)
STAGES = {
    "sft": "--dataset_path labels.jsonl --use_lora",
    "reward": "--dataset_path pairs.jsonl --no_use_lora",
    "dpo": "--dataset_path pairs.jsonl --use_lora",
    "align": SAMPLING,
    "ppo": SAMPLING,
}
CHECKER = "def even(responses):\n    return [float(len(one) % 2 == 0) for one in responses]\neven.correct_score = 1\n"


def write_inputs():
    shutil.copytree(HERE.parent / "releases/7c48bc65/tiny", "tiny")
    Path("parity.py").write_text(CHECKER)
    rows = [(f"Is {n} even?", ("yes", "no")[n % 2]) for n in range(30)]
    files = {
        "labels": [{"prompt": prompt, "completion": label} for prompt, label in rows[:12]],
        "pairs": [{"prompt": prompt, "chosen": f"I say {label}.", "rejected": "What?"} for prompt, label in rows],
        "prompts": [{"prompt": prompt} for prompt, _ in rows[4:]],
        "held_out": [{"prompt": prompt} for prompt, _ in rows[:4]],
    }
    for name, lines in files.items():
        Path(f"{name}.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))


def train(stage):
    assert main(f"{stage} --model_name_or_path tiny --dtype fp32 {STAGES[stage]} --output_dir {stage}".split()) == 0


def steps_of(run):
    lines = map(json.loads, Path(run, "metrics.jsonl").read_text().splitlines())
    steps = [line for line in lines if line.keys() >= {"step", "train/loss"}]
    return {name: [step[f"train/{name}"] for step in steps] for name in ("loss", "learning_rate")}


if __name__ == "__main__":
    folder, steps = HERE / sys.argv[1], {}
    folder.mkdir(exist_ok=True)
    with TemporaryDirectory() as scratch:
        os.chdir(scratch)
        write_inputs()
        for stage in filter(COMMANDS.__contains__, STAGES):
            train(stage)
            shutil.copy(f"{stage}/config.yaml", folder / f"{stage}.yaml")
            steps[stage] = steps_of(stage)
    (folder / "steps.json").write_text(json.dumps(steps) + "\n")
