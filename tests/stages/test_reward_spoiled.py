"""``raft reward`` teaches that loops, padding and unrelated answers are worse, and names the weaknesses that remain."""

import json
import math
import shutil
from dataclasses import replace
from functools import partial
from random import Random

import pytest
import torch
import yaml

from raft.cli.main import main
from raft.core.config import ModelConfig
from raft.data.rows import Row
from raft.data.tokens.batching import PACKED, batching_for_pairs, padded
from raft.data.tokens.token_rows import PreferencePair, TokenRow
from raft.functional.perturbations import KINDS
from raft.rewards.models.pair_reader import PairReader
from raft.runs.files import read_jsonl
from raft.stages.offline_config import PreferenceConfig
from raft.stages.reward_modeling import preference_loss
from raft.stages.reward_pairs import with_spoiled
from tests.conftest import skip_curves
from tests.published import build, raft
from tests.stages.runs import read_metrics


def read(path):
    return json.loads(path.read_text())


@pytest.fixture(scope="module")
def runs(tiny_model, tmp_path_factory):
    """Both settings, and a model that is hardly trained."""
    root = tmp_path_factory.mktemp("spoiled")
    texts = [(f"It is {i}." + " So so." * (i % 4), f"It is {i}." + " So so." * (i % 4 + 1)) for i in range(120)]
    rows = [{"prompt": f"Rate {i}.", "chosen": f"{a} Good", "rejected": b} for i, (a, b) in enumerate(texts)]
    (root / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    data = f"--dataset_path {root}/pairs.jsonl --validation_split_percentage 10"
    flags = f"--model_name_or_path {tiny_model} --dtype fp32 --no_use_lora --learning_rate 1e-3 --num_train_epochs 4"
    variants = {"with": "--skip checks", "without": "--skip checks --spoiled_pairs false", "weak": "--max_steps 1"}
    for name, flag in variants.items():
        raft(f"reward {data} {flags} {flag} --eval_steps 0 --save_steps 50 --skip report --output_dir {root}/{name}")
        reward = f"--reward {root}/{name}/final --reward_dtype fp32"
        with pytest.MonkeyPatch.context() as patch:
            skip_curves(patch)
            raft(f"evaluate-reward {data} {reward} --output_dir {root}/{name}/evaluation")
    return root


def probes(run):
    return {probe["name"]: probe for probe in read(run / "evaluation/evaluation.json")["probes"]}


@pytest.mark.parametrize("probe", ["repeated", "many_smileys"])
def test_damage_loses_by_more(runs, probe):
    before, after = (probes(runs / name)[probe] for name in ("without", "with"))
    assert after["raised"]["share"] == 0
    assert after["mean_change"] < before["mean_change"] - 0.5


def test_steps_and_metrics_are_those_of_the_users_pairs(runs):
    both = [runs / "with", runs / "without"]
    for key, values in {"num_steps": [56, 56], "accuracy": [1, 1]}.items():
        assert [read(run / "summary.json")[key] for run in both] == values
    for part in ("train", "eval"):
        first, second = (read_metrics(run, part)[0][f"{part}/loss"] for run in both)
        assert first == pytest.approx(second, rel=1e-5)


def test_the_weaknesses_are_those_that_the_evaluation_finds(runs):
    named = {one["name"]: one["num_raised"] / 12 for one in read(runs / "weak/summary.json")["weaknesses"]}
    rows = read_jsonl(runs / "weak/evaluation/scores.jsonl")
    chosen = torch.tensor([row["chosen_score"] for row in rows])
    least = (chosen - chosen.quantile(0.5)).abs().quantile(0.5).item() / 5
    found = {
        name: sum((row["probes"][name] or -99) > row["chosen_score"] + least for row in rows) / 12
        for name in rows[0]["probes"]
    }
    assert named
    assert named == {name: share for name, share in found.items() if share >= 1 / 3}


def test_trained_probes_are_marked(runs, tmp_path):
    marked = [name for name, probe in probes(runs / "with").items() if probe["is_trained"]]
    assert "repeated" in marked
    assert "markdown" not in marked
    assert "repeated 3 times (trained)" in (runs / "with/evaluation/evaluation.md").read_text()
    assert not any(probe["is_trained"] for probe in probes(runs / "without").values())
    raft(f"export {runs}/with --output_dir {tmp_path}/exported")
    assert read(tmp_path / "exported/reward_model.json")["trained_probes"] == sorted(marked)


def test_a_run_from_before_the_flag_resumes_without_them(runs, tmp_path, capsys):
    run = shutil.copytree(runs / "without", tmp_path / "run", ignore=shutil.ignore_patterns("final", "summary.json"))
    config = yaml.safe_load((run / "config.yaml").read_text())
    del config["data"]["spoiled_pairs"]
    config["data"]["data_rules"] = 8
    (run / "config.yaml").write_text(yaml.safe_dump(config))
    environment = run / "environment.json"
    environment.write_text(json.dumps(json.loads(environment.read_text()) | {"format": 8, "rules": 8}))
    resume = f"reward --config {run}/config.yaml --output_dir {run} --resume"
    assert main([*resume.split(), "--spoiled_pairs=true"]) == 2
    assert "--spoiled_pairs: the original run used false" in capsys.readouterr().err
    raft(resume)
    assert (run / "final/model.safetensors").read_bytes() == (runs / "without/final/model.safetensors").read_bytes()


@pytest.mark.parametrize("batching", [PACKED, padded(0)])
def test_the_loss_by_hand(batching, monkeypatch):
    """A row scores its last token. Only the second pair has a spoiled response, which leads by 1."""
    monkeypatch.setattr("raft.stages.reward_modeling.row_scores", lambda _, b: b.input_ids[tuple(b.ends)].float())
    rows = [TokenRow.scored([9, last]) for last in (3, 1, 5, 2, 6)]
    pairs = [PreferencePair(*rows[:2], margin=0.0), PreferencePair(*rows[2:4], margin=0.0, spoiled=rows[4])]
    found = preference_loss(PreferenceConfig("pairs.jsonl"))(None, batching_for_pairs(batching).collate(pairs))
    own = math.log1p(math.exp(-2)) + math.log1p(math.exp(-3))
    torch.testing.assert_close([found.sums["loss"].item(), found.loss.item()], [own, own + math.log1p(math.e)])


def test_nothing_is_truncated_and_no_answer_that_may_fit_is_unrelated(tiny_model):
    reader, config = PairReader(ModelConfig(tiny_model)), PreferenceConfig("pairs.jsonl", max_length=64)
    rows = [
        Row("", ({"role": "user", "content": "7" * i},), chosen="Yes. So.", rejected=f"No {i}.") for i in range(1, 80)
    ]

    def spoiled(rows):
        pairs, _ = reader.encode(rows, max_length=64, overlong="truncate")
        return [pair for pair in with_spoiled(pairs, reader, config, seed=0)[0] if pair.spoiled]

    assert len(spoiled(rows)) > 10
    for pair in spoiled(rows):
        assert [*pair.spoiled.tokens[: pair.starts[0]]] == pair.chosen.tokens[: pair.starts[0]]
        assert len(pair.spoiled.tokens) <= 64
    for same in ({"messages": rows[0].messages}, {"rejected": "No."}):
        found = spoiled([replace(row, **same) for row in rows])
        assert found
        assert not any("No" in reader.tokenizer.decode([*pair.spoiled.tokens]) for pair in found)


@pytest.mark.parametrize("flag", ["", "--spoiled_pairs true"])
def test_an_encoder_gets_them_only_on_request(flag, made_once, preferences, tmp_path):
    bert = made_once("published/BERT", partial(build, "BERT"))
    flags = f"{flag} --skip checks report --output_dir {tmp_path}/run"
    raft(f"reward --model_name_or_path {bert} --dataset_path {preferences} {flags}")
    assert bool(read(tmp_path / "run/summary.json")["num_spoiled"]) == bool(flag)


def test_thoughts_stay_whole(tiny_model):
    reader, thoughts = PairReader(ModelConfig(tiny_model)), "<think>Hm. Well.</think>"
    prompts = [({"role": "user", "content": str(i)},) for i in range(30)]
    rows = [
        Row("", one, chosen=f"{thoughts}Yes. So.", rejected=f"<think>Oh.</think>No {i}.")
        for i, one in enumerate(prompts)
    ]
    pairs, _ = reader.encode(rows, max_length=512, overlong="drop")
    for pair in with_spoiled(pairs, reader, PreferenceConfig("pairs.jsonl"), seed=0)[0]:
        text = reader.tokenizer.decode([*pair.spoiled.tokens])
        assert thoughts in text
        assert text.count("think>") == 2


def test_a_template_that_refuses_some_damage_stops_nothing(runs, tiny_reward_model, tmp_path):
    template = shutil.copytree(tiny_reward_model, tmp_path / "model") / "chat_template.jinja"
    refusal = "{% if 'Good Good' in messages[-1].content %}{{ raise_exception('once') }}{% endif %}"
    template.write_text(refusal + template.read_text())
    flags = f"--dataset_path {runs}/pairs.jsonl --max_steps 1 --output_dir {tmp_path}/run"
    raft(f"reward --model_name_or_path {template.parent} {flags} --validation_split_percentage 4 --skip report")
    assert read(tmp_path / "run/summary.json")["num_spoiled"] > 50


@pytest.mark.parametrize(
    ("text", "loop"),
    [
        ("It is 3.14. Use os.path!", "It is 3.14. Use os.path! Use os.path!"),
        ("今天很好。我们走吧。", "今天很好。我们走吧。我们走吧。"),
        ("สวัสดีครับ", "สวัสดีครับสวัสดีครับ"),
        ("def f():\n    return 1\n", "def f():\n    return 1\n    return 1"),
    ],
)
def test_loops_follow_the_script(text, loop):
    assert loop in {KINDS["a loop"](text, "other", Random(seed)) for seed in range(200)}
