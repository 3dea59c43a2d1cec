"""A config object means what the same keywords mean. A stage's ``main`` differs only in its learning rate."""

import copy
import re
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import pytest
import yaml
from transformers import AutoModelForCausalLM, AutoTokenizer

import raft
from benchmarks.same_run import differences
from raft.algorithms.loop.config import AlignConfig
from raft.core.config import TrainingConfig
from raft.core.config_files import flattened
from raft.core.errors import UserError
from raft.core.settings import with_flags
from raft.runs.files import read_jsonl, write_jsonl
from raft.stages import align, reward_modeling, sft
from raft.stages.offline_config import PreferenceConfig, RewardModelingConfig
from raft.stages.sft_config import SFTConfig

pytestmark = pytest.mark.usefixtures("no_reports")

OF_THE_MANUAL = """
import raft
from raft.stages.sft_config import SFTConfig, SupervisedDataConfig

config = SFTConfig(data=SupervisedDataConfig(dataset_path="chats.jsonl"))
run = raft.sft(config, max_steps=2, output_dir="output_models/from_config")
"""
"""The program in docs/python.md."""


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def settings_of(run):
    return flattened(yaml.safe_load(Path(run, "config.yaml").read_text()))


def other_settings(first, second):
    first, second = settings_of(first), settings_of(second)
    return {name for name in first if first[name] != second[name]} - {"output_dir", "origins"}


def test_the_program_of_the_manuals_trains_on_long_rows_as_keywords_do(tiny_model):
    AutoModelForCausalLM.from_pretrained(tiny_model, max_position_embeddings=4096).save_pretrained("model")
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    tokenizer.save_pretrained("model")
    long = tokenizer.decode(tokenizer("the cat sat " * 1200, add_special_tokens=False).input_ids[:1200])
    prompts = [long, long, "a", "b"]
    write_jsonl(Path("chats.jsonl"), [{"prompt": f"{i} {text}", "response": "a mat"} for i, text in enumerate(prompts)])
    flags = {"model_name_or_path": "model", "skip": ["checks"], "num_train_epochs": 2}
    names = {"flags": flags}
    exec(re.sub(r"\)\n$", ", **flags)", OF_THE_MANUAL), names)
    raft.sft(dataset_path="chats.jsonl", max_steps=2, output_dir="keywords", **flags)

    assert names["run"].summary["num_train_rows"] == len(prompts)
    assert not other_settings(names["run"].path, "keywords")
    assert not differences(names["run"].path / "final", Path("keywords/final"), re.compile(r"README\.md"))


def test_a_reward_model_learns_from_an_object_as_from_keywords(tiny_model):
    chooser = Random(0)

    def words():
        return " ".join(chooser.choices(["the", "cat", "dog", "sat", "on", "a", "mat"], k=3))

    pairs = ({"prompt": f"{i}", "chosen": f"{words()} good", "rejected": f"{words()} bad"} for i in range(80))
    write_jsonl(Path("pairs.jsonl"), pairs)
    flags = {"model_name_or_path": tiny_model, "validation_split_percentage": 25, "skip": ["checks"]}
    config = with_flags(RewardModelingConfig(data=PreferenceConfig(dataset_path="pairs.jsonl")), flags)
    by_keywords = raft.reward_model(dataset_path="pairs.jsonl", output_dir="keywords", **flags).summary["accuracy"]
    by_object = raft.reward_model(config, output_dir="object").summary["accuracy"]
    by_main = raft.Run(reward_modeling.main(with_flags(config, {"output_dir": "main"}))).summary["accuracy"]

    assert by_object == by_main == by_keywords > 0.9
    assert settings_of("main")["score_head_init"] == "fitted"


def test_only_main_keeps_the_rate_that_an_object_shows(tiny_model):
    write_jsonl(Path("labels.jsonl"), [{"prompt": f"{i}", "response": "ab"[i % 2]} for i in range(8)])
    flags = {"model_name_or_path": tiny_model, "dataset_path": "labels.jsonl", "use_lora": True, "skip": ["checks"]}
    config = with_flags(SFTConfig(), flags)
    raft.sft(output_dir="keywords", **flags)
    raft.sft(config, output_dir="object")
    sft.main(with_flags(config, {"output_dir": "main"}))

    assert settings_of("keywords")["num_train_epochs"] == 5
    assert not other_settings("object", "keywords")
    assert other_settings("main", "keywords") == {"learning_rate"}
    rates = [row["train/learning_rate"] for row in read_jsonl(Path("main/metrics.jsonl")) if "train/loss" in row]
    assert max(rates) == pytest.approx(config.training.learning_rate)


def test_the_default_of_a_subclass_is_its_authors_choice(tiny_model):
    class Longer(TrainingConfig):
        num_train_epochs: int = 3

    @dataclass(frozen=True)
    class Mine(SFTConfig):
        training: Longer = field(default_factory=Longer)
        remark: str = "not a flag"

    write_jsonl(Path("labels.jsonl"), [{"prompt": f"{i}", "response": "ab"[i % 2]} for i in range(8)])
    flags = {"model_name_or_path": tiny_model, "dataset_path": "labels.jsonl", "skip": ["checks"], "output_dir": "run"}
    assert settings_of(sft.main(with_flags(SFTConfig(training=Longer()), flags)))["num_train_epochs"] == 3
    assert settings_of(raft.sft(Mine(), **flags | {"output_dir": "mine"}).path)["num_train_epochs"] == 3


def test_a_group_names_a_wrong_flag_or_value_when_it_is_built():
    with pytest.raises(UserError, match=r"--num_train_epochs: got 0, expected an integer >= 1"):
        TrainingConfig(num_train_epochs=0)
    with pytest.raises(UserError, match=r'"learning_rat".*"learning_rate"'):
        copy.replace(TrainingConfig(), learning_rat=1e-4)
    with pytest.raises(UserError, match=r"--top_p: got 7, expected a number in \(0, 1\]"):
        with_flags(AlignConfig(), {"top_p": 7})
    assert copy.replace(TrainingConfig(), learning_rate="1e-4").learning_rate == 1e-4


def test_main_of_raft_has_the_recipe_and_a_resumed_run_keeps_what_it_had(tiny_model):
    write_jsonl(Path("rows.jsonl"), [{"prompt": f"Say {i}", "answer": "a", "hint": "b"} for i in range(40)])
    flags = {"model_name_or_path": tiny_model, "dataset_path": "rows.jsonl", "reward": ["rule:exact"]}
    flags |= {"num_raft_iteration": 1, "output_max_length": 2, "reference_columns": ["hint"]}
    config = with_flags(AlignConfig(), flags)
    raft.align(output_dir="keywords", learning_rate=config.training.learning_rate, **flags)
    align.main(with_flags(config, {"output_dir": "main"}))
    assert settings_of("main")["raft_batch_size"] == 32
    assert not other_settings("main", "keywords")

    align.main(with_flags(config, {"output_dir": "other", "raft_batch_size": 16, "temperature": 1.0}))
    align.main(with_flags(config, {"output_dir": "other", "resume": "true", "num_raft_iteration": 2}))
    assert [settings_of("other")[name] for name in ("raft_batch_size", "temperature")] == [16, 1]
    assert Path("other/iterations/0002").is_dir()
