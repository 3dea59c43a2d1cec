"""What a file or an object says is what runs, in every stage and whichever release wrote the file."""

import importlib
import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

import raft
from raft.cli.arguments import parse
from raft.cli.main import COMMANDS, main
from raft.core._choices import _checksum
from raft.core.origins import origin_of
from raft.core.shared_files import flattened
from raft.onpolicy._training.rate_search import searches_its_rate
from raft.stages import dpo
from tests.repeats.make import HERE, STAGES, steps_of, write_inputs

RELEASES = sorted(path.parent.name for path in HERE.glob("*/steps.json"))
STORED = [
    (commit, stage) for commit in RELEASES for stage in STAGES if commit != "e3029c6" or stage not in ("dpo", "ppo")
]
CORRECTED = {  # these runs had a fault that no flag brings back, so only their settings and rates repeat
    *((commit, "ppo") for commit in ("d79b153", "4e0ae99")),  # a random value head
    *((commit, "align") for commit in ("e3029c6", "d79b153")),  # half a character at the end of a response
}
FUNCTIONS = {"sft": raft.sft, "reward": raft.reward_model, "dpo": raft.dpo, "align": raft.align}
SKIP = ["best", "checks", "report"]


@pytest.fixture(autouse=True)
def _inputs(tmp_path, monkeypatch, no_reports):
    monkeypatch.chdir(tmp_path)
    write_inputs()


@pytest.fixture(autouse=True)
def _kl_of_short_responses(monkeypatch):
    """DPO only logs this KL. --output_max_length would change a setting of the stored configs."""
    kl_metrics = dpo.kl_metrics

    def shortened(config, *others):
        return kl_metrics(replace(config, kl=replace(config.kl, output_max_length=2)), *others)

    monkeypatch.setattr(dpo, "kl_metrics", shortened)


def settings(file):
    values = flattened(yaml.safe_load(Path(file).read_text()))
    return {name: value for name, value in values.items() if name not in ("origins", "output_dir", "skip")}


def repeat(stage, file, *flags, run="again"):
    assert main([stage, "--config", str(file), "--output_dir", run, "--skip", *SKIP, *flags]) == 0
    return settings(f"{run}/config.yaml")


@pytest.mark.parametrize(("commit", "stage"), STORED)
def test_the_config_of_a_release_repeats_its_run(commit, stage):
    file = HERE / commit / f"{stage}.yaml"
    stated = {name: value for name, value in settings(file).items() if value not in ("auto", None)}
    again = repeat(stage, file)
    if stated.get("save_every_minutes") == 0:  # the default of that time
        stated["save_every_minutes"] = None
    assert {name: again[name] for name in stated} == stated
    before, now = json.loads((HERE / commit / "steps.json").read_text())[stage], steps_of("again")
    assert now["learning_rate"] == pytest.approx(before["learning_rate"], rel=1e-2)
    assert (commit, stage) in CORRECTED or now["loss"] == pytest.approx(before["loss"], abs=1e-4)


def flags_of(stage):
    return [*f"--model_name_or_path tiny --dtype fp32 {STAGES[stage]} --output_dir run".split(), "--skip", *SKIP]


@pytest.mark.parametrize("stage", STAGES)
def test_so_does_todays(stage):
    """Only the first run has checks and best/, so skipping them changes no loss."""
    short = " --output_max_length 2" if stage == "dpo" else ""
    line = f"{stage} --model_name_or_path tiny --dtype fp32 {STAGES[stage]}{short} --output_dir run --skip report"
    assert main(line.split()) == 0
    assert repeat(stage, "run/config.yaml") == settings("run/config.yaml")
    assert steps_of("again") == steps_of("run")


def test_so_does_the_config_of_a_repeated_run_and_the_rate_from_which_it_searched_stays_a_default():
    first = repeat("align", HERE / "7c48bc65/align.yaml", run="first")
    assert repeat("align", "first/config.yaml") == first
    assert (first["second_try"], steps_of("again")) == ("false", steps_of("first"))
    assert parsed("align", "first/config.yaml", "--no_use_lora").training.learning_rate == 2e-6
    assert parsed("align", "first/config.yaml", "--learning_rate 3e-5").step.target_step == 0


def parsed(stage, file, flags):
    return parse(COMMANDS[stage].load(())[0], f"--config {file} --output_dir new {flags}".split(), prog=stage)


@pytest.mark.parametrize("commit", ["4e0ae99", "7c48bc65", "d378c353"])
@pytest.mark.parametrize("stage", ["align", "ppo"])
def test_the_zero_minutes_that_a_release_wrote_as_its_default_do_not_mean_never(commit, stage):
    file = HERE / commit / f"{stage}.yaml"
    assert parsed(stage, file, "").raft.save_every_minutes is None
    assert parsed(stage, file, "--save_every_minutes 0").raft.save_every_minutes == 0


def test_a_resumed_run_of_a_release_keeps_its_checkpoints():
    shutil.copytree(HERE.parent / "releases/7c48bc65", ".", dirs_exist_ok=True)
    flags = ["--resume", "--output_dir", "align_checker_stopped"]
    assert settings("align_checker_stopped/config.yaml")["save_every_minutes"] == 0
    assert parse(COMMANDS["align"].load(())[0], flags, prog="align").raft.save_every_minutes is None


def test_zero_minutes_mean_never_also_in_a_repeat_and_in_an_edited_file():
    old = (HERE / "d378c353/align.yaml").read_text()
    Path("old.yaml").write_text(old.replace("save_every_n_iterations: 0", "save_every_n_iterations: null"))
    repeat("align", "old.yaml", run="usual")
    repeat("align", "old.yaml", "--save_every_minutes", "0", run="never")
    assert (Path("usual/checkpoints").exists(), Path("never/checkpoints").exists()) == (True, False)
    Path("edited.yaml").write_text(
        Path("usual/config.yaml").read_text().replace("save_every_minutes: null", "save_every_minutes: 0")
    )
    for file in ("never/config.yaml", "edited.yaml"):
        assert parsed("align", file, "").raft.save_every_minutes == 0


def test_a_run_of_1_3_0_still_searches_if_it_is_repeated_after_a_resume(capsys):
    shutil.copytree(HERE.parent / "releases/7c48bc65", ".", dirs_exist_ok=True)
    assert main(["align", "--resume", "--output_dir", "align_checker_stopped", "--skip", "report"]) == 0
    assert capsys.readouterr().out.count("learning rate: starts at") == 1
    assert searches_its_rate(parsed("align", "align_checker_stopped/config.yaml", ""))


@pytest.mark.parametrize("rate", [6e-4, 1e-4], ids=["large weights", "usual weights"])
def test_a_rate_that_1_4_0_fitted_to_the_weights_never_rises(rate):
    stored = (HERE / "d378c353/align.yaml").read_text().replace("learning_rate: 0.0006", f"learning_rate: {rate}")
    Path("old.yaml").write_text(stored.replace(_checksum(6e-4), _checksum(rate)))
    repeat("align", "old.yaml", "--lr_scheduler_type=constant", "--save_every_n_iterations=1", run="first")
    repeat("align", "first/config.yaml")
    assert main(["align", "--output_dir", "first", "--resume", "--num_raft_iteration", "3"]) == 0
    assert steps_of("first")["learning_rate"] == pytest.approx([rate] * 3)
    assert steps_of("again")["learning_rate"] == pytest.approx([rate] * 2)


def test_another_reward_gets_todays_recipe():
    config = parsed("align", HERE / "d378c353/align.yaml", "--reward raft:helpful")
    assert (config.raft.loss_distribution, config.training.learning_rate) == ("sampling", 1e-4)
    assert searches_its_rate(config)


@pytest.mark.parametrize("flags", ["--eval_dataset_path pairs.jsonl", "--lora_r 4", "--model_name_or_path ./tiny"])
def test_a_change_that_the_rate_does_not_depend_on_keeps_it(flags):
    config = parsed("sft", HERE / "44c89816/sft.yaml", flags)
    assert origin_of(config, "learning_rate") == origin_of(config, "num_train_epochs") == "run"


def test_another_model_gets_its_own_rate_and_the_run_says_which_it_took(capsys):
    file = HERE / "44c89816/sft.yaml"
    assert repeat("sft", file, "--seed", "1", run="kept")["learning_rate"] == 2e-4
    assert "0.0002, as in the run that this one repeats. The default for this model is 0.002" in capsys.readouterr().out
    shutil.copytree("tiny", "other")
    again = repeat("sft", file, "--model_name_or_path", "other")
    assert (again["learning_rate"], again["num_train_epochs"]) == (2e-3, 1)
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
    config = parse(COMMANDS[stage].load(())[0], flags_of(stage), prog=stage)
    module.main(config)
    ran = settings("run/config.yaml")
    assert ran["learning_rate"] == config.training.learning_rate or stage == "ppo"  # which shows none
    assert repeat(stage, "run/config.yaml")["learning_rate"] == ran["learning_rate"]
    assert steps_of("run") == steps_of("again")
