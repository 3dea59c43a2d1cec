"""The defaults that depend on other flags, against a snapshot. After a deliberate change, run this file with python."""

import runpy
from itertools import product
from pathlib import Path

from raft.cli.arguments import parse
from raft.cli.commands import COMMANDS
from raft.cli.help import help_text
from raft.cli.schema import schema_of
from raft.core.config_files import flattened
from raft.core.settings import to_dict

SNAPSHOT = Path(__file__).with_name("defaults.txt")
DATA = "--dataset_path rows.jsonl"
LORA = ("--no_use_lora", "--use_lora")
TASKS = ("", f"{DATA} --reward rule:math", f"{DATA} --reward rule:math rule:eos", "--dataset_path raft:prompts")
ALGORITHMS = ("raft", "raft++", "grpo", "online-dpo", "raft,grpo --switch_when 2", "raft,online-dpo --switch_when 2")
OTHERS = (
    "--learning_rate 3e-5",
    "--target_step 0",
    "--target_step 2",
    "--top_reward_percentage 0.5",
    "--gradient_accumulation_steps 2",
    "--restart_from_initial",
    "--discard_below none",
)
ADAPTERS = ("--lora_alpha 16", "--lora_alpha 128", "--use_rslora", "--init_lora_weights pissa")
CASES = (
    *product(["align"], (f"--algorithm {name}" for name in ALGORITHMS), ("", "--use_lora"), TASKS),
    *product(["align"], OTHERS, ("", "--use_lora"), TASKS[:2]),
    *product(["ppo"], LORA, TASKS),
    *product(["sft", "reward", "dpo"], LORA, [DATA]),
    *product(["align", "sft"], ["--use_lora"], ADAPTERS[:3], [DATA]),
    ("sft", "--use_lora", ADAPTERS[3], DATA),
    ("sft", DATA, "--task raft:sql"),
    *product(["align", "ppo"], ["--environment own.py:Game", "--dataset_path reasoning_gym:leg_counting"]),
    *product(["evaluate"], ("", "--temperature 0.3", "--validation_split_percentage 10"), TASKS[:2]),
    ("evaluate", "--config raft:sql --temperature 0.3"),
)
ALWAYS = ("learning_rate", "num_train_epochs", "per_device_train_batch_size", "lr_scheduler_type", "warmup_ratio")


def resolved(line):
    """List the settings of training, and all others that differ from those of the command's bare class."""
    command, *flags = line.split()
    config_class = COMMANDS[command].load(())[0]
    config = parse(config_class, flags, prog=command)
    config = config.with_learning_rates() if command == "ppo" else config
    settings, plain = flattened(to_dict(config)), flattened(to_dict(config_class()))
    shown = (name for name in settings if name in ALWAYS or settings[name] != plain[name])
    return " ".join(f"{name}={settings[name]!r}" for name in shown if f"--{name}" not in flags and name != "system")


def snapshot():
    lines = (" ".join(filter(None, case)) for case in CASES)
    return "".join(f"{line}\n    {resolved(line)}\n" for line in lines)


def test_the_defaults_are_those_of_the_snapshot():
    assert snapshot() == SNAPSHOT.read_text()


def test_the_manual_and_the_help_have_the_table():
    script = runpy.run_path(str(Path(__file__).parents[2] / "scripts" / "write_defaults.py"))
    assert script["FILE"].read_text() == script["text"](), "run scripts/write_defaults.py"
    page = " ".join(help_text(COMMANDS["dpo"].load(())[0], prog="raft dpo").split())
    assert "with --use_lora: 5e-6 - otherwise 5e-7" in page


def test_the_table_names_only_flags():
    classes = [COMMANDS[name].load(())[0] for name in ("sft", "reward", "dpo", "align", "ppo", "evaluate")]
    known = {"config", *(name for one in classes for name in schema_of(one).flags)}
    for config_class in classes:
        for row in config_class.defaults:
            assert row.flag in schema_of(config_class).flags
            assert row.reads <= known


if __name__ == "__main__":
    SNAPSHOT.write_text(snapshot())
