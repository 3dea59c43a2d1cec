"""A new score head is fitted to the training pairs, and a run on a reward model that has hardly learned says so."""

import json
import math
import shutil
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file

from raft.functional.preference_loss import Comparisons, fit_head
from raft.runs.files import read_jsonl, write_jsonl
from tests.conftest import build_tokenizer
from tests.published import raft

pytestmark = pytest.mark.usefixtures("no_curves")


def read(path):
    return json.loads(path.read_text())


def comparisons(differences, groups=None, level=0.0, margin=0.0):
    count = len(differences)
    sides = level + differences / 2, level - differences / 2
    groups = torch.arange(count) if groups is None else groups
    return Comparisons(*sides, torch.full((count,), margin), groups, torch.ones(count, dtype=torch.bool))


@pytest.mark.parametrize("start", [0.0, -2.0])
def test_three_wins_in_four_give_their_log_odds_with_some_caution(start):
    head = fit_head(torch.tensor([start]), comparisons(torch.tensor([[1.0], [1.0], [1.0], [-1.0]] * 2500)))
    assert math.log(3) - 2 * (10_000 * 3 / 16) ** -0.5 < head.item() < math.log(3) - 0.01  # two standard errors


def test_a_synthetic_response_only_has_to_lose():
    """Labels want the weight log 4. At their own loss, as many synthetic wins would raise it to log 9."""
    pairs = replace(comparisons(torch.ones(400, 1)), is_labelled=torch.arange(400) < 200)
    assert fit_head(torch.zeros(1), pairs, label_smoothing=0.2).item() == pytest.approx(math.log(4), abs=2e-3)


def test_smoothing_and_margins_count_as_in_the_loss():
    head = fit_head(torch.zeros(1), comparisons(torch.ones(400, 1), margin=0.5), label_smoothing=0.2)
    assert head.item() == pytest.approx(0.5 + math.log(0.8 / 0.2), abs=2e-3)


def test_centering_holds_the_head_back():
    """The sums of scores are +w and -w, so the slope is 2 c w - sigmoid(-w), which this c makes 0 at w = log 3."""
    pairs = comparisons(torch.ones(400, 1), level=torch.tensor([[0.5], [-0.5]] * 200))
    head = fit_head(torch.zeros(1), pairs, centering=1 / (8 * math.log(3)))
    assert head.item() == pytest.approx(math.log(3), abs=2e-3)


def test_clean_pairs_do_not_inflate_the_scores():
    growing = torch.tensor([0.1, 1.0]).repeat_interleave(200)[:, None]
    assert fit_head(torch.zeros(1), comparisons(growing)).item() == pytest.approx(8)


def test_noise_is_not_learned_even_if_a_prompt_repeats_it():
    noise = torch.randn(50, 200, generator=torch.Generator().manual_seed(0)).repeat_interleave(4, 0)
    head = fit_head(torch.zeros(200), comparisons(noise, torch.arange(200) // 4))
    assert head.norm() < 0.3
    assert fit_head(torch.zeros(200), comparisons(noise)).norm() > 1


def test_scores_stay_near_zero_if_the_states_are_far_from_it():
    differences = torch.randn(200, 3, generator=torch.Generator().manual_seed(0)) + torch.tensor([2.0, 2.0, 0.0])
    level = torch.tensor([50.0, 0.0, 20.0])
    head = fit_head(torch.zeros(3), comparisons(differences, level=level))
    assert abs(head @ level) < 1e-3
    assert (differences @ head > 0).float().mean() > 0.95


@pytest.fixture(scope="module")
def runs(tiny_model, tmp_path_factory):
    root = tmp_path_factory.mktemp("fitted")
    rows = [{"prompt": f"Rate {i}.", "chosen": f"{i} is good", "rejected": f"{i} is awful"} for i in range(80)]
    write_jsonl(root / "pairs.jsonl", rows)
    flags = f"--model_name_or_path {tiny_model} --dataset_path {root}/pairs.jsonl --dtype fp32 --skip checks report"
    variants = {"fitted": "", "watched": "--export_steps 5 --save_steps 5"}
    variants |= {"trained": "--score_head_init zero --spoiled_pairs false"}
    for name, flag in variants.items():
        raft(f"reward {flags} {flag} --output_dir {root}/{name}")
    return root


def test_a_few_steps_give_a_confident_model_and_the_export_is_the_measured_one(runs, tmp_path):
    fitted, trained = (read(runs / name / "summary.json") for name in ("fitted", "trained"))
    assert fitted["loss"] < 0.1 < 0.65 < trained["loss"]
    raft(f"score --reward {runs}/fitted/final --dataset_path {runs}/pairs.jsonl --output_file {tmp_path}/scores.jsonl")
    assert min(row["chosen_score"] - row["rejected_score"] for row in read_jsonl(tmp_path / "scores.jsonl")) > 1


def test_a_head_that_amplifies_rounding_loads_with_a_warning(tmp_path, capsys):
    """An untrained encoder gives all texts nearly the same state, so the fit needs large weights that cancel."""
    from transformers import BertConfig, BertForMaskedLM

    tokenizer = build_tokenizer(tmp_path / "bert")
    shape = {"hidden_size": 36, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 3}
    torch.manual_seed(0)
    BertForMaskedLM(BertConfig(vocab_size=len(tokenizer), **shape)).save_pretrained(tmp_path / "bert")
    pairs = tmp_path / "pairs.jsonl"
    write_jsonl(pairs, [{"prompt": f"Film {i}?", "chosen": "Fine.", "rejected": "Dull."} for i in range(8)])
    flags = f"--dataset_path {pairs} --dtype bf16 --skip report --output_dir {tmp_path}/run"
    raft(f"reward --model_name_or_path {tmp_path}/bert {flags}")
    raft(f"score --reward {tmp_path}/run/final --dataset_path {pairs} --output_file {tmp_path}/scores.jsonl")
    assert "so rounding may decide their order" in capsys.readouterr().err


def test_evaluations_and_interruptions_change_nothing(runs, tmp_path):
    shutil.copytree(runs / "watched", tmp_path / "resumed", ignore=shutil.ignore_patterns("final", "summary.json"))
    raft(f"reward --output_dir {tmp_path}/resumed --resume")
    finals = (run / "final" for run in (runs / "fitted", runs / "watched", tmp_path / "resumed"))
    assert len({(final / "adapter_model.safetensors").read_bytes() for final in finals}) == 1


def test_a_checkpoint_is_exported_with_its_fitted_head(runs, tmp_path):
    raft(f"export {runs}/watched --output_dir {tmp_path}/model")
    folders = tmp_path / "model", runs / "watched/exports/000005"
    torch.testing.assert_close(*(load_file(folder / "adapter_model.safetensors") for folder in folders))


@pytest.mark.parametrize("name", ["fitted", "trained"])
def test_the_verdict_names_a_reward_model_that_has_hardly_learned(runs, talkative_model, prompts, tmp_path, name):
    flags = f"--model_name_or_path {talkative_model} --dataset_path {prompts} --eval_dataset_path {prompts}"
    size = "--num_raft_iteration 1 --raft_batch_size 2 --num_samples_per_prompt 2 --output_max_length 8"
    size += " --kl_num_responses 0 --kl_loss_coefficient 0 --skip best report"
    raft(f"align {flags} {size} --reward {runs}/{name}/final --output_dir {tmp_path}/run")
    notes = " ".join(read(tmp_path / "run/summary.json")["verdict"]["notes"])
    assert ("has hardly learned" in notes) == (name == "trained")
