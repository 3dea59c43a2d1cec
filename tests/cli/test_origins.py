"""A setting knows where it came from, and a given value is obeyed even if it equals the default."""

import copy
import pickle
from copy import replace
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st

from raft.algorithms.loop.candidates import _sampler_options
from raft.algorithms.loop.config import AlignConfig, AlignTrainingConfig
from raft.algorithms.ppo_config import PpoRunConfig
from raft.cli import api
from raft.cli.arguments import parse
from raft.cli.schema import schema_of
from raft.commands.model_configs import CompareConfig
from raft.commands.probe import write_settings
from raft.commands.task_configs import EvaluateConfig, ProbeConfig
from raft.core.config import LoraConfig, TrainingConfig
from raft.core.config_files import flattened, load_yaml
from raft.core.settings import given_settings, is_given, origin_of, to_dict, with_derived, with_flags
from raft.runs.config_file import to_yaml
from raft.stages.offline_config import DPOConfig, RewardModelingConfig
from raft.stages.sft_config import SFTConfig

CHECKER = "--dataset_path raft:sums --reward rule:math"
CLASSES = {
    "align": AlignConfig,
    "ppo": PpoRunConfig,
    "sft": SFTConfig,
    "dpo": DPOConfig,
    "reward": RewardModelingConfig,
}


@pytest.fixture(autouse=True)
def _no_inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(api, "check_inputs", lambda config: None)


def parsed(line, config_class=AlignConfig):
    return parse(config_class, line.split(), prog="raft")


def called(config, command="align", **flags):
    """Return the config with which a function of the Python API starts its command."""
    return api._checked_config(command, config, flags)


def after_probe(line, added=""):
    write_settings(Path("align.yaml"), parsed(line, ProbeConfig))
    return parsed(f"--config align.yaml {added}")


def store_run(line):
    Path("run").mkdir()
    Path("run/config.yaml").write_text(to_yaml(parsed(line)))
    Path("run/environment.json").write_text("{}")


# ------------------------------------------------------------------ every flag at its default


def as_words(values):
    words = []
    for name, value in values.items():
        items = (value or [""]) if isinstance(value, list) else [value]
        words += [f"--{name}", *("null" if item is None else str(item) for item in items)]
    return words


def by_command_line(command, values):
    return parse(CLASSES[command], as_words(values), prog="raft")


def by_yaml(command, values):
    Path("settings.yaml").write_text(yaml.safe_dump(values))
    return parsed("--config settings.yaml", CLASSES[command])


def by_keywords(command, values):
    return called(None, command, **values)


def by_config_object(command, values):
    config = CLASSES[command]()
    for name, group in vars(config).items():
        own = {flag: value for flag, value in values.items() if flag in vars(group)}
        config = replace(config, **{name: replace(group, **own)})
    return called(config, command)


def by_probe(command, values):
    write_settings(Path("align.yaml"), parse(ProbeConfig, as_words(values), prog="raft"))
    return parsed("--config align.yaml")


WAYS = {by_command_line: "user", by_yaml: "file", by_keywords: "user", by_config_object: "user", by_probe: "file"}
CONTEXTS = [  # flags that change the defaults of others
    ("align", {}),
    ("align", {"use_lora": True}),
    ("align", {"use_lora": True, "reward": ["rule:math"], "dataset_path": "raft:sums"}),
    ("align", {"algorithm": "online-dpo", "dataset_path": "raft:sums"}),
    ("ppo", {}),
    ("sft", {"dataset_path": "rows.jsonl"}),
    ("reward", {"dataset_path": "rows.jsonl"}),
    ("dpo", {"dataset_path": "rows.jsonl", "use_lora": True}),
]


def settable_defaults(command, way):
    defaults = {}
    for flag in schema_of(CLASSES[command]).flags.values():
        has_no_words = flag.default == "" or (flag.default == [] and not flag.options.commas)
        if way in (by_command_line, by_probe) and has_no_words:
            continue
        if way is by_probe and flag.name in ("resume", "overwrite_output_dir"):  # its file never replaces a run
            continue
        defaults[flag.name] = flag.default
    return defaults


@pytest.mark.parametrize(
    ("command", "context", "way"),
    [
        (command, context, way)
        for command, context in CONTEXTS
        for way in WAYS
        if way is not by_probe or command == "align"
    ],
)
def test_every_flag_at_its_default_survives(command, context, way):
    defaults = settable_defaults(command, way)

    def check(names):
        values = {name: defaults[name] for name in names} | context
        config = way(command, values)
        result = flattened(to_dict(config))
        for name in values.keys() - {"reference_columns"}:  # the rewards add theirs
            assert (name, result[name], origin_of(config, name)) == (name, values[name], WAYS[way])

    check(defaults)
    some_flags = given(st.sets(st.sampled_from(sorted(defaults)), max_size=30))
    few = settings(max_examples=5, suppress_health_check=list(HealthCheck))
    seed(f"{command} {context} {way.__name__}")(few(some_flags(check)))()  # other flags for each case


# ------------------------------------------------------------------ faults of guessing


def test_a_config_object_with_lora_keeps_the_rate_of_full_fine_tuning():
    lora = LoraConfig(use_lora=True)
    config = AlignConfig(lora=lora, training=AlignTrainingConfig(learning_rate=1e-5))
    assert called(config).training.learning_rate == 1e-5
    assert called(AlignConfig(lora=lora)).training.learning_rate == parsed("--use_lora").training.learning_rate != 1e-5


def test_a_given_rate_survives_a_probe_and_lora():
    assert after_probe(f"{CHECKER} --learning_rate 2e-5", "--use_lora").training.learning_rate == 2e-5


def test_no_default_of_raft_leaks_through_a_probe_into_grpo():
    config = after_probe(f"{CHECKER} --use_lora", "--algorithm grpo")
    assert load_yaml(Path("align.yaml")) == {"dataset_path": "raft:sums", "reward": ["rule:math"], "use_lora": True}
    assert config == parsed(f"{CHECKER} --use_lora --algorithm grpo")


def test_a_probe_leaves_the_default_run_to_raft_align():
    assert after_probe("--seed 1", "--use_lora") == parsed("--seed 1 --use_lora")
    assert load_yaml(Path("align.yaml")) == {"seed": 1}
    write_settings(Path("align.yaml"), parsed("", ProbeConfig), names_task=True)
    config = parsed("--config align.yaml", SFTConfig)
    assert config.data.dataset_path == parsed("").raft.dataset_path
    assert not is_given(config, "learning_rate")


@pytest.mark.parametrize(
    ("flags", "scores"),
    [("", False), ("--reward_model_or_path raft:helpful", True), ("--reward rule:math --score false", False)],
)
def test_compare_scores_if_a_reward_is_named(flags, scores):
    assert parsed(f"a b {flags}", CompareConfig).scores == scores


@pytest.mark.parametrize(
    ("flags", "timeout"),
    [
        ("", 600),
        ("--reward_timeout 60", 60),
        ("--config own.yaml", 60),
        ("--config run/config.yaml", 600),
        ("--resume --output_dir run", 600),
        ("--resume --output_dir run --reward_timeout 60", 60),
    ],
)
def test_a_teacher_obeys_a_chosen_timeout(flags, timeout):
    store_run("")
    Path("own.yaml").write_text("reward_timeout: 60")
    assert _sampler_options(parsed(flags)).remote.timeout == timeout


# ------------------------------------------------------------------ origins


def test_each_layer_has_its_origin():
    Path("own.yaml").write_text("seed: 0\ntop_k: 0")
    config = parsed("--config own.yaml --top_k 0 --use_lora")
    expected = {"top_k": "user", "seed": "file", "temperature": "default_run", "learning_rate": "default"}
    assert {name: origin_of(config, name) for name in expected} == expected
    assert origin_of(config.sampling, "top_k") == "user"
    with pytest.raises(KeyError, match="no flag seed"):
        origin_of(config.sampling, "seed")


def test_a_stored_run_is_the_origin_of_what_is_not_given_again():
    store_run(CHECKER)
    for config in (parsed("--resume --output_dir run --seed 0"), parsed("run --seed 0", EvaluateConfig)):
        assert [origin_of(config, name) for name in ("seed", "output_max_length")] == ["user", "inherited"]


def test_only_the_arguments_of_constructors_and_replace_are_the_users():
    def given_in(group):
        return {name for name in vars(group) if is_given(group, name)}

    assert given_in(LoraConfig(False, lora_alpha=32.0)) == {"use_lora", "lora_alpha"}
    for flag in LoraConfig.flags().values():
        group = LoraConfig(lora_r=16)
        assert given_in(replace(group, **{flag.name: getattr(group, flag.name)})) == {"lora_r", flag.name}
        assert given_in(group) == {"lora_r"}


@pytest.mark.parametrize(
    "change",
    [
        copy.deepcopy,
        lambda config: replace(config, training=copy.copy(config.training)),
        lambda config: pickle.loads(pickle.dumps(config)),
        lambda config: with_flags(config, {"max_steps": 2}),
        lambda config: with_derived(config, learning_rate=1.0, weight_decay=1.0),
        called,
    ],
)
def test_origins_survive_copies(change):
    config = change(parsed("--use_lora --weight_decay 0"))
    names = ("weight_decay", "num_train_epochs", "learning_rate", "warmup_ratio")
    assert [origin_of(config, name) for name in names] == ["user", "default_run", "default", "default"]


@pytest.mark.parametrize(
    "line", ["", "--use_lora", CHECKER, "--config raft:sql", "--algorithm raft,grpo --switch_when 2"]
)
def test_a_parsed_config_passes_through_python_unchanged(line):
    assert called(parsed(line)) == parsed(line)


def test_a_group_keeps_its_own_defaults_where_the_command_has_others():
    config = RewardModelingConfig(lora=LoraConfig(), training=TrainingConfig(max_steps=2))
    config = called(config, "reward", dataset_path="rows.jsonl")
    assert (config.lora.use_lora, config.training.learning_rate) == (False, 2e-5)


@pytest.mark.parametrize("config_class", [AlignConfig, PpoRunConfig, SFTConfig, DPOConfig, RewardModelingConfig])
def test_the_defaults_of_a_command_are_not_given(config_class):
    assert given_settings(config_class()) == {}


def test_origins_are_invisible():
    plain, stated = LoraConfig(), LoraConfig(lora_r=16)
    assert (plain, repr(plain), vars(plain)) == (stated, repr(stated), vars(stated))


@dataclass(frozen=True)
class RateOverrulesWarmup(AlignConfig):
    @classmethod
    def ignored_in_files(cls, given):
        return {"warmup_ratio"} if given.origin("learning_rate") == "user" else set()

    @classmethod
    def dependent_defaults(cls, given):
        return {"warmup_ratio": 0.0 if given.origin("learning_rate") != "default" else 0.5}


@pytest.mark.parametrize(
    ("flags", "ratio"),
    [
        ("", 0.5),
        ("--config own.yaml", 0.25),
        ("--config own.yaml --learning_rate 1e-4", 0),
        ("--config own.yaml --learning_rate 1e-4 --warmup_ratio 0.25", 0.25),
        ("--resume --output_dir run --learning_rate 1e-4", 0.75),
    ],
)
def test_a_flag_can_overrule_another_setting_of_a_file(flags, ratio):
    store_run("--warmup_ratio 0.75")
    Path("own.yaml").write_text("warmup_ratio: 0.25\nlearning_rate: 1e-5")
    assert parsed(flags, RateOverrulesWarmup).training.warmup_ratio == ratio
