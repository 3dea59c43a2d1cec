"""Every stage obeys the values in a config file or object, whichever release wrote it."""

import importlib
import json
import os
import shutil
from copy import replace
from pathlib import Path

import pytest
import yaml

import raft
from raft.cli.arguments import parse
from raft.cli.main import COMMANDS, main
from raft.core.config_files import flattened
from raft.core.settings import choices_in, origin_of, with_flags
from raft.runs.config_file import _checksum
from raft.runs.files import read_jsonl, write_jsonl
from raft.stages import dpo
from tests.processes import ROOT

RELEASES = ROOT / "tests/releases"
STORED = [
    f"{path.parent.name}/{path.name}"
    for name in ("sft_lora", "reward_lora", "align_complete", "dpo_stopped", "ppo_stopped")
    for path in sorted(RELEASES.glob(f"*/{name}"))
]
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
FUNCTIONS = {"sft": raft.sft, "reward": raft.reward_model, "dpo": raft.dpo, "align": raft.align}
SKIP = ["best", "checks", "report"]


@pytest.fixture(autouse=True)
def _inputs(tmp_path, monkeypatch, no_reports):
    """The model has large weights, the rows are labels and the reward is a checker, because defaults follow those."""
    monkeypatch.chdir(tmp_path)
    shutil.copytree(RELEASES / "7c48bc65/tiny", "tiny")
    Path("parity.py").write_text(CHECKER)
    rows = [(f"Is {n} even?", ("yes", "no")[n % 2]) for n in range(30)]
    files = {
        "labels": [{"prompt": prompt, "completion": label} for prompt, label in rows[:12]],
        "pairs": [{"prompt": prompt, "chosen": f"I say {label}.", "rejected": "What?"} for prompt, label in rows],
        "prompts": [{"prompt": prompt} for prompt, _ in rows[4:]],
        "held_out": [{"prompt": prompt} for prompt, _ in rows[:4]],
    }
    for name, lines in files.items():
        write_jsonl(Path(f"{name}.jsonl"), lines)


def steps_of(run):
    steps = [row for row in read_jsonl(Path(run, "metrics.jsonl")) if row.keys() >= {"step", "train/loss"}]
    return [(step["train/loss"], step["train/learning_rate"]) for step in steps]


def in_release(run):
    """Change into a copy of the folder of a stored run, and return its config."""
    commit, name = run.split("/")
    os.chdir(shutil.copytree(RELEASES / commit, commit))
    return Path(name, "config.yaml")


@pytest.fixture(autouse=True)
def _kl_of_short_responses(monkeypatch):
    """DPO only logs this KL. --output_max_length would change a setting of the stored configs."""
    kl_metrics = dpo.kl_metrics

    def shortened(config, *others):
        return kl_metrics(replace(config, kl=replace(config.kl, output_max_length=2)), *others)

    monkeypatch.setattr(dpo, "kl_metrics", shortened)


def settings(file):
    values = flattened(yaml.safe_load(Path(file).read_text()))
    ignored = ("origins", "output_dir", "skip", "data_rules")
    return {name: value for name, value in values.items() if name not in ignored}


def repeat(stage, file, *flags, run="again"):
    assert main([stage, "--config", str(file), "--output_dir", run, "--skip", *SKIP, *flags]) == 0
    return settings(f"{run}/config.yaml")


@pytest.mark.parametrize("run", STORED)
def test_a_new_run_obeys_the_values_in_the_config_of_any_release(run):
    file = in_release(run)
    stated = {name: value for name, value in settings(file).items() if value not in ("auto", None)}
    again = repeat(file.parent.name.partition("_")[0], file)
    if stated.get("save_every_minutes") == 0:  # the default of that time
        stated["save_every_minutes"] = None
    assert {name: again[name] for name in stated} == stated
    assert "kept" not in json.loads(Path("again/environment.json").read_text())


def test_it_reads_a_list_of_calls_as_calls():
    """1.4.0 trained such a list as plain text."""
    file, rows = in_release("d378c353/sft_lora"), read_jsonl(Path("calls.jsonl"))
    call = {"name": "calc", "arguments": {"sum": "1 + 3"}}
    reply = {"role": "assistant", "content": "", "tool_calls": [{"type": "function", "function": call}]}
    forms = {
        "listed": {"prompt": "1 + 3?", "response": json.dumps([call])},
        "proper": {"messages": [{"role": "user", "content": "1 + 3?"}, reply]},
    }
    for name, row in forms.items():
        write_jsonl(Path("calls.jsonl"), [row | {"tools": rows[0]["tools"]}] * 4)
        repeat("sft", file, run=name)
    assert steps_of("listed") == steps_of("proper")


def test_it_holds_out_rows_from_the_whole_file():
    """Format 4 held out the last rows."""
    file = in_release("839e3d97/align_complete")
    repeat("align", file)
    files = (Path(run, "held_out/0000.jsonl") for run in (file.parent, "again"))
    before, now = ([row["prompt_id"] for row in read_jsonl(one)] for one in files)
    assert len(before) == len(now)
    assert before != now


def test_it_gets_todays_default_for_a_flag_that_the_file_lacks():
    file = in_release("7c48bc65/align_checker_stopped")
    assert "second_try" not in settings(file)
    assert parsed("align", file, "").pool.second_try == "auto"


def test_a_program_can_pass_the_loaded_config_of_a_release():
    groups = yaml.safe_load(in_release("74bf0028/sft_lora").read_text())
    run = raft.sft(**flattened(groups) | {"output_dir": "loaded", "skip": SKIP})
    now, before = ([loss for loss, _ in steps_of(path)] for path in (run.path, "sft_lora"))
    assert now == pytest.approx(before, abs=1e-4)


def flags_of(stage):
    return [*f"--model_name_or_path tiny --dtype fp32 {STAGES[stage]} --output_dir run".split(), "--skip", *SKIP]


@pytest.mark.parametrize("stage", STAGES)
def test_a_config_repeats_its_run(stage):
    """Only the first run has checks and best/, so skipping them changes no loss."""
    short = " --output_max_length 2" if stage == "dpo" else ""
    line = f"{stage} --model_name_or_path tiny --dtype fp32 {STAGES[stage]}{short} --output_dir run --skip report"
    assert main(line.split()) == 0
    assert repeat(stage, "run/config.yaml") == settings("run/config.yaml")
    assert steps_of("again") == steps_of("run")


def parsed(stage, file, flags):
    return parse(COMMANDS[stage].load(())[0], f"--config {file} --output_dir new {flags}".split(), prog=stage)


@pytest.mark.parametrize("run", ["4e0ae99/align_complete", "7c48bc65/ppo_stopped", "d378c353/align_complete"])
def test_the_zero_minutes_that_a_release_wrote_as_its_default_do_not_mean_never(run):
    file = in_release(run)
    stage = file.parent.name.partition("_")[0]
    assert settings(file)["save_every_minutes"] == 0
    assert parsed(stage, file, "").raft.save_every_minutes is None
    assert parsed(stage, file, "--save_every_minutes 0").raft.save_every_minutes == 0
    resumed = parse(COMMANDS[stage].load(())[0], ["--resume", "--output_dir", str(file.parent)], prog=stage)
    assert resumed.raft.save_every_minutes is None


def test_zero_minutes_mean_never_also_in_a_repeat_and_in_an_edited_file():
    assert main(["align", *flags_of("align")]) == 0
    repeat("align", "run/config.yaml", run="usual")
    repeat("align", "run/config.yaml", "--save_every_minutes", "0", run="never")
    assert (Path("usual/checkpoints").exists(), Path("never/checkpoints").exists()) == (True, False)
    Path("edited.yaml").write_text(
        Path("usual/config.yaml").read_text().replace("save_every_minutes: null", "save_every_minutes: 0")
    )
    for file in ("never/config.yaml", "edited.yaml"):
        assert parsed("align", file, "").raft.save_every_minutes == 0


def test_another_reward_gets_todays_recipe():
    config = parsed("align", in_release("d378c353/align_checker_stopped"), "--reward raft:helpful")
    assert (config.raft.loss_distribution, config.training.learning_rate) == ("sampling", 1e-4)
    assert config.step.target_step > 0


@pytest.mark.parametrize("flags", ["--eval_dataset_path pairs.jsonl", "--lora_r 4", "--model_name_or_path ./tiny"])
def test_a_change_that_the_rate_does_not_depend_on_keeps_it(flags):
    assert main(["sft", *flags_of("sft")]) == 0
    config = parsed("sft", "run/config.yaml", flags)
    assert origin_of(config, "learning_rate") == origin_of(config, "num_train_epochs") == "inherited"


def test_another_model_gets_its_own_rate_and_the_run_says_which_it_took(capsys):
    assert main(["sft", *flags_of("sft")]) == 0
    file = Path("run/config.yaml")  # now with the default of an earlier version
    text = file.read_text().replace("learning_rate: 0.002", "learning_rate: 0.0002")
    file.write_text(text.replace(_checksum(2e-3), _checksum(2e-4)))
    assert repeat("sft", file, "--seed", "1", run="kept")["learning_rate"] == 2e-4
    assert "0.0002, as its config shows. The default for this model is 0.002" in capsys.readouterr().out
    shutil.copytree(RELEASES / "d378c353/narrow", "other")
    assert repeat("sft", file, "--model_name_or_path", "other")["learning_rate"] != 2e-4
    assert "changed model_name_or_path, the run chooses again: max_length (was 512), lea" in capsys.readouterr().err


def test_data_counts_as_changed_by_its_contents():
    assert main(["sft", *flags_of("sft")]) == 0
    shutil.copy("labels.jsonl", "copy.jsonl")
    assert (
        repeat("sft", "run/config.yaml", "--dataset_path", "copy.jsonl", "--learning_rate", "1e-3", run="copy")[
            "num_train_epochs"
        ]
        == 5
    )
    Path("labels.jsonl").write_text('{"prompt": "Hi", "completion": "A free text."}\n')
    assert repeat("sft", "run/config.yaml")["num_train_epochs"] == 1


@pytest.mark.parametrize("stage", FUNCTIONS)
def test_main_trains_at_the_rate_that_its_config_shows_and_so_does_a_repeat(stage):
    module = importlib.import_module(f"raft.stages.{stage.replace('reward', 'reward_modeling')}")
    config_class = COMMANDS[stage].load(())[0]
    config = with_flags(config_class(), choices_in(parse(config_class, flags_of(stage), prog=stage)))
    module.main(config)
    ran = settings("run/config.yaml")
    assert ran["learning_rate"] == config.training.learning_rate or stage == "ppo"  # which shows none
    assert repeat(stage, "run/config.yaml")["learning_rate"] == ran["learning_rate"]
    assert steps_of("run") == steps_of("again")
