"""The short help of each stage leads to a good run."""

import re
from pathlib import Path

import pytest

from raft.cli.arguments import parse
from raft.cli.commands import COMMANDS
from raft.cli.help import flag_sections, help_text
from raft.cli.schema import schema_of
from raft.core.config_files import flattened
from raft.core.settings import to_dict

DOCS = Path(__file__).parents[2] / "docs"
ADVICE = {  # the page and the heading whose table says which flags to set
    "sft": ("sft.md", "The settings that matter"),
    "reward": ("reward_models.md", "The settings that matter"),
    "align": ("rejection_sampling.md", "The settings that matter"),
    "ppo": ("algorithms.md", "PPO"),
    "dpo": ("dpo.md", "Metrics"),
}


def class_of(command):
    return COMMANDS[command].load(["--help"])[0]


def short_help(stage):
    """Map the flags of the page to their texts."""
    page = help_text(class_of(stage), prog=stage, is_short=True).partition("\nGeneral:")[0]
    entries = re.findall(r"^  --(?:\[no_\])?(\w+)(.*(?:\n   .*)*)", page, re.M)
    return {name: " ".join(text.split()) for name, text in entries}


@pytest.mark.parametrize("stage", ADVICE)
def test_it_has_the_settings_that_matter(stage):
    page, heading = ADVICE[stage]
    section = (DOCS / page).read_text(encoding="utf-8").partition(f"# {heading}\n")[2].partition("\n#")[0]
    advised = set(re.findall(r"--(?:no_)?(\w+)", " ".join(re.findall(r"^\|.*", section, re.M))))
    assert advised, f'docs/{page} has no table of flags under "{heading}"'
    shown = set(short_help(stage))
    assert advised <= shown == set(class_of(stage).common)
    assert len(shown) <= 25


@pytest.mark.parametrize("stage", ADVICE)
def test_each_flag_has_one_default(stage):
    for name, text in short_help(stage).items():
        assert len(re.findall(r"[Dd]efault:|\(required\)", text)) == 1, name


@pytest.mark.parametrize(("stage", "number"), [*((stage, 0) for stage in ADVICE), ("align", 1)])
def test_the_example_is_a_real_run_and_gets_the_stated_defaults(stage, number):
    config_class = class_of(stage)
    words = config_class.examples[number].split()[2:]
    needed = {"model_name_or_path", "dataset_path", "reward", "output_dir"}
    needed |= {"max_minutes"} if stage in ("align", "ppo") else set()  # the others end with their data
    assert all(f"--{name}" in words for name in needed & schema_of(config_class).flags.keys())
    config = parse(config_class, words, prog=stage)
    settings = flattened(to_dict(config.with_learning_rates() if stage == "ppo" else config))
    stated = {
        name: float(match[1])
        for name, text in short_help(stage).items()
        if f"--{name}" not in words and (match := re.search(r"default: (\d[\d.e-]*)\)", text))
    }
    assert "learning_rate" in stated
    assert stated == {name: settings[name] for name in stated}


@pytest.mark.parametrize("command", COMMANDS)
def test_no_flag_of_the_full_help_states_its_default_twice(command):
    for _, entries in flag_sections(class_of(command)):
        for flag, text in entries:
            assert len(re.findall(r"[Dd]efault:|Default with|default is the first", text)) <= 1, flag


def test_the_full_help_defines_its_conditions():
    page = " ".join(help_text(class_of("align"), prog="align").split())
    assert "A checker is a reward that knows" in page
    assert "with RAFT, and a checker: 4" in page


@pytest.mark.parametrize(
    ("command", "listed", "hidden"),
    [
        ("evaluate", "--temperature --deepspeed --load_in_4bit", "--learning_rate --lora_r --clip_low"),
        ("probe", "--raft_batch_size --resume", "--learning_rate --early_stopping --save_steps"),
        ("sample", "--temperature", "--gradient_checkpointing"),
        ("align", "--learning_rate --resume", "--origins"),
    ],
)
def test_the_full_help_lists_only_flags_that_affect_the_command(command, listed, hidden):
    page = help_text(class_of(command), prog=command).replace("[no_]", "")
    names = {*re.findall(r"^  (--\w+)", page, re.MULTILINE)}
    assert names >= {*listed.split()}
    assert names.isdisjoint(hidden.split())


@pytest.mark.parametrize("command", COMMANDS)
def test_unused_flags_exist_and_are_still_accepted(command):
    schema = schema_of(class_of(command))
    assert {*getattr(class_of(command), "unused", ())} <= schema.flags.keys()
