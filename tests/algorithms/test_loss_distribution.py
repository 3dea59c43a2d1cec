"""Only the selection moves the model: its own samples are fitted under the settings that they were sampled with."""

import shutil
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.generation import TemperatureLogitsWarper, TopKLogitsWarper, TopPLogitsWarper

from raft.algorithms.loop.config import AlignConfig
from raft.cli import main as cli
from raft.cli.arguments import parse
from raft.runs.files import read_jsonl, write_jsonl
from tests.algorithms.test_policy_gradient import LEAN, rows_of, undrawn  # noqa: F401
from tests.runs.test_moved_runs import change_weights

COLD = {"temperature": 0.6, "top_k": 20, "top_p": 0.8}


def as_flags(settings):
    return " ".join(f"--{name} {value}" for name, value in settings.items())


@pytest.fixture
def raft(talkative_model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rewards.py").write_text("def length(responses):\n    return [len(text) for text in responses]")
    write_jsonl(
        Path("rows.jsonl"), ({"prompt": f"{i} dog", "gold": "thank you very much " * (i % 2)} for i in range(40))
    )

    def run(line, code=0):
        command, *flags = line.split()
        usual = f"--model_name_or_path {talkative_model} --dtype fp32"
        if command == "align":
            usual += " --dataset_path rows.jsonl --reward rewards.py:length --num_eval_prompts 2 --output_max_length 8"
            usual += " --eval_every_n_iterations 0 --report_to none --output_dir run --num_train_epochs 1"
            usual += " --raft_batch_size 8 --num_raft_iteration 1 --learning_rate 0 --num_samples_per_prompt 2"
            usual += f" --kl_num_responses 0 --per_device_train_batch_size 8 --temperature 1 {LEAN}"
        if command == "sft":
            usual += " --skip best checks report"
        assert cli.main([command, *usual.split(), *flags]) == code

    return run


def mean_loss(path, rows, settings_of):
    """Compute the loss per token with the logits processors of transformers."""
    model, tokenizer = AutoModelForCausalLM.from_pretrained(path), AutoTokenizer.from_pretrained(path)
    losses = []
    for row in rows:
        prompt = tokenizer.apply_chat_template(row["prompt"], add_generation_prompt=True)["input_ids"]
        labels, settings = torch.tensor(row["response_tokens"]), settings_of(row)
        logits = model(torch.tensor([prompt + row["response_tokens"]])).logits[0, len(prompt) - 1 : -1].detach()
        warpers = {"temperature": TemperatureLogitsWarper, "top_k": TopKLogitsWarper, "top_p": TopPLogitsWarper}
        for name, warper in warpers.items():
            logits = warper(settings[name])(None, logits) if name in settings else logits
        losses += torch.nn.functional.cross_entropy(logits, labels, reduction="none").tolist()
    return sum(losses) / len(losses)


def losses(run="run"):
    return [row["train/loss"] for row in read_jsonl(Path(run, "metrics.jsonl")) if {"step", "train/loss"} <= set(row)]


def selected(iteration=1):
    return read_jsonl(Path(f"run/iterations/000{iteration}/selected.jsonl"))


@pytest.fixture
def entropy_kept(raft):
    """Train on unselected samples, and return the entropy at the end as a fraction of the first."""
    usual = "--collection_strategy random --num_samples_per_prompt 1 --raft_batch_size 256 --num_raft_iteration 5"
    usual += " --per_device_train_batch_size 64 --learning_rate 3e-3 --lr_scheduler_type constant"
    usual += " --kl_num_responses 256 --output_max_length 4"

    def run(flags):
        raft(f"align {usual} {flags}")
        entropies = [row["entropy/policy"] for row in rows_of(Path("run"), "entropy/policy")]
        return sum(entropies[-2:]) / 2 / entropies[0]

    return run


@pytest.mark.parametrize(
    "sampling", ["", "--temperature 0.85", "--top_p 0.7"], ids=["defaults", "temperature", "top-p"]
)
def test_under_random_selection_the_entropy_stays_near_its_start(entropy_kept, sampling):
    assert entropy_kept(sampling) == pytest.approx(1, abs=0.15)  # chance moves it by about 0.04


@pytest.mark.parametrize("sampling", ["--temperature 0.85", "--top_p 0.7"])
def test_with_the_published_loss_it_falls(entropy_kept, sampling):
    assert entropy_kept(f"{sampling} --loss_distribution model") < 0.8


@pytest.mark.parametrize(
    ("settings", "max_logits"),
    [
        ({"temperature": 0.6}, 1 << 26),
        ({"temperature": 1.0, "top_k": 3}, 1 << 26),
        ({"temperature": 0.6}, 5000),
        (COLD, 5000),
    ],
    ids=["temperature", "top-k", "temperature in chunks", "all three in chunks"],
)
def test_the_loss_is_that_of_the_sampling_distribution(raft, talkative_model, settings, max_logits, monkeypatch):
    monkeypatch.setattr("raft.engine.losses.MAX_LOGITS", max_logits)
    raft(f"align {as_flags(settings)} --output_min_length 0")
    assert losses() == pytest.approx([mean_loss(talkative_model, selected(), lambda row: settings)], rel=1e-4)


def test_the_published_loss_ignores_the_sampling_settings(raft, talkative_model):
    raft(f"align {as_flags(COLD)} --loss_distribution model")
    assert losses() == pytest.approx([mean_loss(talkative_model, selected(), lambda row: {})], rel=1e-4)


@pytest.mark.parametrize("recipe", ["paper_hh_llama7b.yaml", "hh_rlhf/raft.yaml", "minimal_rl_raft.yaml"])
def test_recipes_of_published_runs_keep_it(recipe):
    path = Path(__file__).parents[2] / "scripts/configs" / recipe
    assert parse(AlignConfig, ["--config", str(path)], prog="").raft.loss_distribution == "model"


def test_a_pool_fits_own_samples_as_sampled_and_a_teacher_plainly(raft, talkative_model):
    flags = "--candidates column:gold --pool_iterations 2 --num_raft_iteration 2 --per_device_train_batch_size 16"
    raft(f"align {as_flags(COLD)} {flags} --output_min_length 0")
    pool = selected(1) + selected(2)
    assert {row.get("source") for row in selected(1)} == {None, "gold"}
    expected = mean_loss(talkative_model, pool, lambda row: {} if "source" in row else COLD)
    assert losses()[1] == pytest.approx(expected, rel=1e-4)


def test_a_token_that_has_left_the_likeliest_ones_still_has_a_finite_loss(raft):
    raft("align --top_k 2 --learning_rate 0.3 --num_train_epochs 4")
    assert len(losses()) == 4
    assert max(losses()) > 1, "more than the log 2 of a token among the two"
    assert not any("train/skipped_steps" in row for row in read_jsonl(Path("run/metrics.jsonl")))


SAMPLED_WITH = {"cold": COLD, "warm": {"temperature": 1.3}, "greedy": {"temperature": 0, "num_samples_per_prompt": 1}}


@pytest.fixture(scope="module")
def sampled(talkative_model, tmp_path_factory):
    """A folder with a file of samples for each of these settings, and with relatives of their model."""
    folder = tmp_path_factory.mktemp("sampled")
    (folder / "link").symlink_to(talkative_model)
    for loader in (AutoModelForCausalLM, AutoTokenizer):
        loader.from_pretrained(talkative_model).save_pretrained(folder / "copy")
    change_weights(shutil.copytree(folder / "copy", folder / "other"))
    write_jsonl(folder / "rows.jsonl", ({"prompt": f"{i} dog"} for i in range(40)))
    sample = f"sample --model_name_or_path {talkative_model} --dtype fp32 --dataset_path {folder}/rows.jsonl"
    sample += " --raft_batch_size 2 --num_samples_per_prompt 2 --output_min_length 0"
    for name, values in SAMPLED_WITH.items():
        assert cli.main(f"{sample} {as_flags(values)} --output_file {folder}/{name}.jsonl".split()) == 0
    return folder


@pytest.mark.parametrize(
    ("flags", "is_tempered"),
    [
        ("", True),
        ("--model_name_or_path link", True),
        ("--model_name_or_path copy", True),
        ("--loss_distribution model", False),
        ("--model_name_or_path other", False),
    ],
)
def test_sft_fits_only_the_samples_of_its_own_model_as_sampled(
    raft, talkative_model, sampled, flags, is_tempered, capsys
):
    shutil.copytree(sampled, ".", symlinks=True, dirs_exist_ok=True)
    rows = [row | {"name": name} for name in SAMPLED_WITH for row in read_jsonl(Path(f"{name}.jsonl"))]
    files = "cold.jsonl,warm.jsonl,greedy.jsonl"
    capsys.readouterr()
    raft(f"sft --dataset_path {files} --per_device_train_batch_size 16 --output_dir sft {flags}")

    fitted = SAMPLED_WITH | {"greedy": {}}
    expected = mean_loss(talkative_model, rows, lambda row: fitted[row["name"]] if is_tempered else {})
    assert losses("sft") == pytest.approx([expected], rel=1e-4)
    assert ("fitted as they were sampled" in "".join(capsys.readouterr())) == is_tempered


def test_sft_fits_an_edited_response_plainly(raft, capsys):
    raft("sample --dataset_path rows.jsonl --raft_batch_size 2 --temperature 0.1 --output_file cold.jsonl")
    edit = {"response": "Bread needs flour", "finish_reason": "eos"}
    write_jsonl(Path("edited.jsonl"), (row | edit for row in read_jsonl(Path("cold.jsonl"))))
    raft("sft --dataset_path edited.jsonl --output_dir default")
    assert "an edited response" in "".join(capsys.readouterr())
    raft("sft --dataset_path edited.jsonl --output_dir plain --loss_distribution model")
    assert losses("default") == losses("plain")


@pytest.mark.parametrize(
    "record", [0.85, {"temperature": 0.85}, {"model": "m", "top_p": 0}, {"model": "m", "top_k": "5"}]
)
def test_sft_names_a_malformed_record(raft, record, capsys):
    write_jsonl(Path("edited.jsonl"), [{"prompt": "dog", "response": "thanks", "sample_id": 0, "sampled_with": record}])
    raft("sft --dataset_path edited.jsonl --output_dir sft", code=2)
    assert 'edited.jsonl:1: "sampled_with": found' in capsys.readouterr().err
