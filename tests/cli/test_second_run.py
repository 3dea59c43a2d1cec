"""A run remembers what its user chose, so that a changed copy of its config and a longer run get fitting defaults."""

import re
import shlex
import shutil
from pathlib import Path

import pytest
import yaml

import raft as toolkit
from raft.algorithms.loop.config import AlignConfig
from raft.cli.arguments import from_dict, parse
from raft.cli.commands import COMMANDS
from raft.cli.main import main
from raft.core.config_files import flattened
from raft.core.errors import UserError
from raft.core.settings import is_given, to_dict, with_derived
from raft.runs.config_file import to_yaml
from raft.runs.files import write_jsonl
from tests.cli.test_defaults import CASES

TASK = "--dataset_path rows.jsonl --reward rule:math"


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def parsed(line, command="align"):
    return parse(COMMANDS[command].load(())[0], line.split(), prog=command)


def stored(line, command="align", **measured):
    Path("run").mkdir(exist_ok=True)
    Path("run/config.yaml").write_text(text := to_yaml(with_derived(parsed(line, command), **measured)))
    return text


def test_an_unchanged_config_repeats_its_run_and_its_record():
    for command, *flags in (case for case in CASES[::3] if case[0] != "evaluate"):
        text = stored(" ".join(flags), command)
        assert to_yaml(parsed("--config run/config.yaml", command)) == text


def values_in(line):
    values = flattened(to_dict(parsed(line)))
    return {name: values[name] for name in re.findall(r"--(\w+)", line)}


CHANGES = [
    "--use_lora",
    "--use_lora --lora_alpha 64",
    "--algorithm grpo",
    "--algorithm online-dpo --use_lora",
    "--learning_rate 5e-6",
    "--learning_rate 1e-5",
    "--target_step 2",
    "--target_step 0",
    "--reward rule:eos",
    "--gradient_accumulation_steps 2",
    "--dataset_path raft:sums",
]


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("first", [TASK, f"{TASK} --use_lora --raft_batch_size 16 --temperature 1"])
def test_a_change_gives_the_run_that_it_would_have_given_at_first(first, change):
    """The change is a flag, an edit of the text, or an edit of the loaded file."""
    text = stored(first)
    flags = values_in(change)
    expected = from_dict(AlignConfig, values_in(first) | flags)
    assert parsed(f"--config run/config.yaml {change}") == expected

    settings = yaml.safe_load(text)
    for group in settings.values():
        group.update({name: value for name, value in flags.items() if name in group})
    Path("edited.yaml").write_text(yaml.safe_dump(settings))
    assert parsed("--config edited.yaml") == expected
    assert from_dict(AlignConfig, settings) == from_dict(AlignConfig, flattened(settings)) == expected


@pytest.mark.parametrize(("command", "rate"), [("sft", 2e-4), ("dpo", 5e-6), ("align", 1e-4)])
def test_lora_gets_its_rate_unless_one_was_chosen(command, rate, capsys):
    stored("--dataset_path rows.jsonl", command)
    assert parsed("--config run/config.yaml --use_lora", command).training.learning_rate == rate
    assert re.search(r"you changed use_lora, the run chooses again: .*learning_rate \(was", capsys.readouterr().err)
    stored("--dataset_path rows.jsonl --learning_rate 2e-6", command)
    assert parsed("--config run/config.yaml --use_lora", command).training.learning_rate == 2e-6


@pytest.mark.parametrize("change", [*CHANGES[:8], "--algorithm raft", "--algorithm raft++", "--system hi"])
def test_the_same_holds_for_the_default_run(change):
    stored("")
    assert parsed(f"--config run/config.yaml {change}") == parsed(change)
    assert parsed("--config run/config.yaml --dataset_path rows.jsonl").reward == parsed("").reward
    assert parsed("--config run/config.yaml --reward_model_or_path org/model").reward.reward == []
    assert not is_given(parsed("--output_dir run --resume --max_minutes 60"), "num_raft_iteration")


@pytest.mark.parametrize("choice", ["--use_lora", "--algorithm online-dpo", "--learning_rate 3e-5", "--max_minutes 5"])
def test_a_deleted_line_is_a_change(choice):
    text = stored(f"{TASK} {choice}", num_raft_iteration=600 if "minutes" in choice else 6)
    Path("edited.yaml").write_text(re.sub(rf"(?m)^  {choice.split()[0][2:]}: .*\n", "", text))
    assert parsed("--config edited.yaml") == parsed(TASK)


def test_the_default_runs_config_with_another_task():
    stored("")
    assert parsed(f"--config run/config.yaml {TASK} --use_lora") == parsed(f"{TASK} --use_lora")
    assert parsed("--config run/config.yaml", "sft").data.dataset_path == parsed("").raft.dataset_path
    stored("--algorithm grpo")
    assert parsed("--config run/config.yaml --algorithm raft") == parsed("")


OF_A_CPU = {"dtype": "fp32", "reward_dtype": "fp32", "rollout_backend": "native", "merge_for_sampling": "true"}
OF_A_CPU |= {"inference_batch_size_per_device": 256, "sampling_weights": "whole"}
MEASURED = {"output_max_length": 128, "prompt_max_length": 300, "max_length": 100, "stop": ["###"], **OF_A_CPU}
MEASURED |= {"validation_split_percentage": 12.0, "num_train_epochs": 5, "gradient_accumulation_steps": 2}
MEASURED |= {"num_raft_iteration": 50, "eval_every_n_iterations": 9, "critic_learning_rate": 0.1}


OF_THE_MODEL = {"output_max_length", "prompt_max_length", "max_length", "stop"}


@pytest.mark.parametrize("command", ["sft", "reward", "dpo", "align", "ppo"])
def test_a_new_run_derives_only_what_follows_its_machine_or_a_change(command):
    line = "--dataset_path rows.jsonl --seed 3"
    first = flattened(yaml.safe_load(stored(f"{line} --dtype auto", command, **MEASURED)))
    fresh = flattened(to_dict(parsed(line, command)))
    of_the_split = {"validation_split_percentage"} if command in ("align", "ppo") else set()
    for change, derived in {
        "--seed 4 --dataset_path rows.jsonl": set(),
        "--model_name_or_path org/large": OF_THE_MODEL | of_the_split,
    }.items():
        again = flattened(to_dict(parsed(f"--config run/config.yaml {change}", command)))
        for name in MEASURED.keys() & again.keys():
            assert again[name] == (fresh if name in {*derived, *OF_A_CPU} else first)[name], (change, name)
    resumed = flattened(to_dict(parsed("--config run/config.yaml --output_dir run --resume", command)))
    assert all(resumed.get(name, value) == value for name, value in MEASURED.items())


@pytest.mark.parametrize("command", ["evaluate", "sample", "score", "sft"])
def test_other_commands_take_the_task_without_the_machine(command):
    def settings(text):
        Path("task.yaml").write_text(text)
        own = {"evaluate": "org/large", "sample": "--output_file out.jsonl"}.get(command, "")
        return flattened(to_dict(parsed(f"{own} --config task.yaml", command)))

    assert settings(stored(TASK, **OF_A_CPU)) == settings(stored(TASK))
    assert "fp32" in settings(stored(f"{TASK} --dtype fp32 --reward_dtype fp32", **OF_A_CPU)).values()
    assert "bf16" in settings(stored(TASK, **OF_A_CPU).replace("fp32", "bf16")).values()


def test_sft_keeps_the_rows_of_a_runs_task():
    Path("task.yaml").write_text(stored("--dataset_path raft:sums --reward rule:math"))
    first = parsed("--config task.yaml", "sft")
    assert first.data.eval_dataset_path == parsed("--config task.yaml").held_out.eval_dataset_path
    assert "answer" in first.reading.reference_columns
    stored("--config task.yaml", "sft")
    assert parsed("--config run/config.yaml", "sft") == first


def test_a_runs_default_does_not_replace_the_choice_of_another_file():
    stored(TASK)
    Path("mine.yaml").write_text("temperature: 0.3")
    assert parsed("--config mine.yaml run/config.yaml").sampling.temperature == 0.3


def test_a_config_of_version_1_1_trains_as_it_did():
    text = stored(TASK, loss_distribution="sampling")
    Path("old.yaml").write_text(re.sub(r"  kl_budget: .*\n", "", text))
    assert parsed("--config old.yaml").raft.loss_distribution == "sampling"


def test_a_target_that_was_chosen_stays():
    stored(f"{TASK} --target_step 2")
    assert parsed("--config run/config.yaml --learning_rate 1e-6").step.target_step == 2
    with pytest.raises(UserError, match="--target_step: got 2"):
        parsed("--config run/config.yaml --algorithm grpo")


def test_a_resumed_run_derives_nothing_again():
    stored(TASK)
    Path("first.yaml").write_text(Path("run/config.yaml").read_text())
    line = "--config first.yaml --use_lora --output_dir run"
    text = stored(line)
    for again in (line, "--output_dir run", "--output_dir run --learning_rate 1e-4 --model_name_or_path moved"):
        config = parsed(f"{again} --resume")
        assert (config.training.learning_rate, config.step.target_step) == (1e-4, 4)
    assert to_yaml(parsed(f"{line} --resume")).replace("resume: 'true'", "resume: 'false'") == text


def test_an_edit_of_the_config_of_a_resumed_run_is_refused(capsys):
    text = stored(f"{TASK} --learning_rate 0.001")
    parsed("--output_dir run --resume")
    assert not capsys.readouterr().err
    Path("run/config.yaml").write_text(text.replace("learning_rate: 0.001", "learning_rate: 0.01"))
    with pytest.raises(UserError, match=r"config\.yaml: learning_rate was edited"):
        parsed("--output_dir run --resume")
    assert parsed("--config run/config.yaml --output_dir new").training.learning_rate == 0.01
    Path("run/config.yaml").write_text(text.replace("num_raft_iteration: ", "num_raft_iteration: 1"))
    assert parsed("--output_dir run --resume").raft.num_raft_iteration > 10


def test_a_config_of_version_1_gives_way_too():
    text = re.sub(r"  origins: .*\n(    .*\n)*", "", stored(TASK))
    Path("old.yaml").write_text(text)
    assert parsed("--config old.yaml") == parsed(TASK)
    assert "origins: ''" in to_yaml(parsed("--config old.yaml")), "its choices stay unknown"
    assert parsed("--config old.yaml --use_lora").training.learning_rate == 1e-4
    Path("old.yaml").write_text(text.replace("algorithm: raft\n", "algorithm: raft++\n"))
    assert parsed("--config old.yaml").step.target_step == 0


def test_a_run_that_still_improves_names_the_command_that_trains_on(tiny_model, capsys, no_reports):
    write_jsonl(Path("rows.jsonl"), ({"prompt": f"row {n}"} for n in range(140)))
    write_jsonl(Path("held.jsonl"), ({"prompt": f"held {n}"} for n in range(30)))
    Path("own.py").write_text("def letters(responses): return [float(text.count('e')) for text in responses]")
    flags = (
        f"--model_name_or_path {tiny_model} --dataset_path rows.jsonl --eval_dataset_path held.jsonl --dtype fp32 "
        "--reward own.py:letters --raft_batch_size 10 --output_max_length 8 --learning_rate 3e-3 "
        "--kl_num_responses 0 --drift_false_alarms 0 --eval_every_n_iterations 0 --no_discard_wrong --output_dir run "
        "--no_discard_unfinished"  # the model hardly ever stops
    )
    assert main(["align", *shlex.split(flags)]) == 0
    printed = capsys.readouterr().out
    assert "still improving, and has used only 60 of 140 prompts." in " ".join(printed.split())
    command = shlex.split(printed.splitlines()[-1])
    assert command == ["raft", "align", "--output_dir", "run", "--resume", "--num_raft_iteration", "12"]
    num_steps = len(toolkit.Run("run").metrics("step"))

    shutil.copytree("run", "copy")
    assert main(["copy" if word == "run" else word for word in command[1:]]) == 0
    assert toolkit.Run("copy").summary["prompts"]["num_drawn"] == 120

    assert main([*command[1:-2], "--max_minutes", "20"]) == 0
    run = toolkit.Run("run")
    assert run.summary["prompts"] == {"num_drawn": 140, "num_available": 140}
    assert run.metrics("step")[num_steps]["train/learning_rate"] == pytest.approx(3e-3 * (1 - 6 / 14), rel=0.1)
    assert run.verdict["next_step"] == "chat"
