"""A run decides by what an algorithm or a rule declares, and never by its name."""

import re
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import pytest
import yaml

import raft
from benchmarks.same_run import differences
from raft.algorithms import registry
from raft.algorithms.loop.algorithm_config import NEEDS
from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.policy_gradient import PolicyGradient
from raft.algorithms.raft import Raft
from raft.cli.arguments import parse
from raft.core.config_files import flattened
from raft.core.errors import UserError
from raft.rewards.builtin_rules import RULES, RuleRow
from raft.runs.files import read_jsonl
from tests.docs.test_extending import SCRIPTS

pytestmark = pytest.mark.usefixtures("no_reports")
NOUNS = ("dog", "river", "bread", "chair", "cloud", "train", "stone", "apple")
ROWS = [{"prompt": f"Write line {i} with the word {noun}", "word": noun} for i in range(5) for noun in NOUNS]


@pytest.fixture(autouse=True)
def _forget_registrations(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tables = [(table, dict(table)) for table in (registry._ALGORITHMS, NEEDS, RULES)]
    yield
    for table, before in tables:
        table.clear()
        table.update(before)


@pytest.fixture
def align(tiny_model):
    def run(name, **flags):
        small = {"num_raft_iteration": 1, "output_max_length": 4, "dataset_path": ROWS, "use_lora": True}
        raft.align(model_name_or_path=tiny_model, output_dir=name, **small | flags)
        return flattened(yaml.safe_load(Path(name, "config.yaml").read_text()))

    return run


def has_letter(responses, word):
    return [float(one[0] in text) for text, one in zip(responses, word, strict=True)]


has_letter.correct_score = 1


@dataclass(frozen=True)
class HasLetter:
    column: str = "word"
    correct_score = 0.0

    @property
    def needs(self):
        return {self.column: "a word"}

    def __call__(self, candidate):
        return float(candidate.column(self.column)[0] in candidate.response) - 1


def test_raft_under_another_name_trains_the_same_weights(align):
    registry.register("mine", Raft, NEEDS["raft"])
    flags = {"reward": has_letter, "num_raft_iteration": 2, "second_try": "true"}
    plain, other = align("plain", **flags), align("other", algorithm="mine", **flags)

    assert {name for name in plain if plain[name] != other[name]} == {"algorithm", "output_dir", "origins"}
    assert (plain["target_step"], plain["kl_budget"]) == (4, 12)
    assert any("second_try/num_prompts" in row for row in read_jsonl(Path("other/metrics.jsonl")))
    assert not differences(Path("plain/final"), Path("other/final"), re.compile(r"(?!.*safetensors).*"))


def test_every_subclass_gets_the_defaults_of_raft(align):
    class OwnUpdate(Raft):
        def update(self, run, samples):
            return super().update(run, samples[::2])

    registry.register("own", OwnUpdate)
    registry.register("undeclared", Raft)
    assert NEEDS["own"] == NEEDS["undeclared"] == NEEDS["raft"]
    settings = align("own", algorithm="own", reward=has_letter)
    assert (settings["target_step"], settings["kl_budget"]) == (4, 12)


def test_declared_needs_replace_those_of_raft(align):
    needs = replace(NEEDS["raft"], is_like_raft=False, lora_defaults={"critic_learning_rate": 1e-5})
    registry.register("own", Raft, needs)
    settings = align("own", algorithm="own", reward=has_letter)
    assert [settings[name] for name in ("learning_rate", "target_step", "kl_budget")] == [5e-5, 0, 0]


def test_a_selection_can_have_a_parameter_and_a_name_can_be_registered_again(capsys):
    @dataclass(frozen=True)
    class First(Raft):
        count: int = 1

        def select(self, samples, generator):
            return super().select(samples, generator)[: self.count]

    def target_of(make, needs=None):
        registry.register("first", make, needs)
        return parse(AlignConfig, ["--algorithm", "first", "--dataset_path", "a.jsonl"], prog="").step.target_step

    assert target_of(partial(First, count=2)) == 4
    assert target_of(PolicyGradient) == 0
    assert "first" not in NEEDS
    assert target_of(lambda config: First(config), NEEDS["raft"]) == 4
    assert not capsys.readouterr().err


def test_the_manuals_selection_keeps_the_shortest_of_the_best(align):
    (script,) = (script for script in SCRIPTS if "class Shortest" in script)
    assert len(script.splitlines()) < 20
    exec(script.rpartition("raft.align")[0], {})
    settings = align("run", algorithm="shortest", reward=lambda responses: [1] * len(responses), stop=["a", "e", "t"])

    samples, selected = (read_jsonl(Path(f"run/iterations/0001/{name}.jsonl")) for name in ("samples", "selected"))
    lengths = {}
    for sample in samples:
        if not sample.get("discarded"):
            lengths.setdefault(sample["prompt_id"], []).append(len(sample["response_tokens"]))
    assert any(some[0] > min(some) for some in lengths.values())  # which RAFT would keep
    kept = {sample["prompt_id"]: len(sample["response_tokens"]) for sample in selected}
    assert kept == {name: min(some) for name, some in lengths.items()}
    assert (settings["raft_batch_size"], settings["target_step"]) == (32, 4)


@pytest.mark.parametrize(
    ("indices", "message"),
    [
        (lambda samples: [len(samples)], "returned 128, expected an index from 0 to 127"),
        (lambda samples: [i for i, one in enumerate(samples) if one.discarded], "which is discarded"),
        (lambda samples: [i for i, one in enumerate(samples) if not one.discarded], "expected at most 32"),
    ],
)
def test_a_selection_that_the_run_cannot_train_on_is_refused(align, indices, message):
    class Own(Raft):
        def select(self, samples, generator):
            return indices(samples)

    registry.register("own", Own)
    with pytest.raises(UserError, match=f"--algorithm own: select.*{message}"):
        align("run", algorithm="own", reward=lambda responses: [None, *map(len, responses[1:])])


@pytest.mark.parametrize(
    ("declared", "column", "budget"),
    [(None, "word", 12), (None, "answer", 0), (False, "answer", 12), (True, "word", 0)],
)
def test_a_rule_gets_the_anchor_by_its_row_or_else_as_a_function_does(align, declared, column, budget):
    RULES["letter"] = RuleRow(HasLetter, has_reference=declared)
    rows = [{"prompt": row["prompt"], column: row["word"]} for row in ROWS]
    settings = align("run", reward=f"rule:letter,column={column}", dataset_path=rows, raft_batch_size=2)
    assert settings["kl_budget"] == budget
