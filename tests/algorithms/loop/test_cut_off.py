"""By default, responses that were cut off give way to finished ones, but never so that the ranking is reversed."""

import json
import shutil
from pathlib import Path

import pytest

from raft.cli import main as cli
from raft.rollout.discards import with_cut_off_last
from raft.runs.files import read_jsonl, write_jsonl
from tests.algorithms.test_policy_gradient import LEAN, undrawn  # noqa: F401
from tests.evaluation.test_alignment import sample

REWARDS = """
def length(responses, finish_reasons):
    return [len(text) + 50 * (reason == "length") for text, reason in zip(responses, finish_reasons)]

def equal(responses):
    return [1.0] * len(responses)
"""


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rewards.py").write_text(REWARDS)


def selected_from(*prompts, flags=""):
    """Select among the scores of each prompt. Those in brackets belong to responses that were cut off."""
    rows = [
        {
            "prompt": f"prompt {number}",
            "response": f"{score} at {place}",
            "response_tokens": [5],
            "source": f"sampled.jsonl:{place}",
            "score": float(score.strip("()")),
            "finish_reason": "length" if "(" in score else "eos",
        }
        for number, scores in enumerate(prompts)
        for place, score in enumerate(scores.split())
    ]
    write_jsonl(Path("scored.jsonl"), rows)
    assert (
        cli.main(f"select --dataset_path scored.jsonl --output_file kept.jsonl --no_discard_wrong {flags}".split()) == 0
    )
    return " ".join(row["response"].split()[0] for row in read_jsonl(Path("kept.jsonl")))


@pytest.mark.parametrize(
    ("scores", "flags", "expected"),
    [
        ("(8) 6 1 1", "", "6"),  # the mean is 4, so 6 has half of the gain
        ("(8) 5.9 1.1 1", "", "1"),  # only the other prompt is left
        ("(-2) -4 -9 -9", "", "-4"),
        ("(0.1) (0.1) 0.1", "", "0.1"),
        ("(3) (4)", "", "(4)"),
        ("(8) 5 0 0 0 0 0 0", "--discard_below 1", "5"),  # the discarded ones count in the mean
        ("(8) (7) 1", "--discard_unfinished", "1"),
        ("(8) 6 1 1", "--no_discard_unfinished", "(8)"),
        ("(9) (8) 8 6 0 0 0 0", "--keep_per_prompt 2", "8 6"),
        ("(9) (8) 8 0 0 0 0 0", "--keep_per_prompt 2", "8 0 1"),  # the second finished response is below the mean
    ],
)
def test_finished_responses_must_keep_half_of_the_gain(scores, flags, expected):
    assert f"{selected_from(scores, '0 1', flags=flags)} ".startswith(f"{expected} ")


def test_top_compares_the_responses_to_all_prompts():
    flags = "--collection_strategy top --raft_batch_size 2"
    assert selected_from("(9)", "8", "7", "0", "0", "0", flags=flags) == "8 7"
    assert selected_from("(9)", "(8)", "(7)", "6.9", "0", "0", flags=flags) == "6.9"


@pytest.fixture
def align(in_a_folder, talkative_model, prompts):
    write_jsonl(Path("rows.jsonl"), (row | {"gold": "you"} for row in read_jsonl(Path(prompts))))

    def run(reward, flags=""):
        line = f"align --model_name_or_path {talkative_model} --dataset_path rows.jsonl --reward rewards.py:{reward}"
        line += " --num_raft_iteration 1 --raft_batch_size 16 --output_max_length 6 --kl_num_responses 0 --dtype fp32"
        line += f" --num_train_epochs 1 --per_device_train_batch_size 16 {LEAN}"
        assert cli.main(f"{line} --report_to none --output_dir run {flags}".split()) == 0
        folder = Path("run/iterations/0001")
        return read_jsonl(folder / "samples.jsonl"), json.loads((folder / "metrics.json").read_text())

    return run


@pytest.mark.parametrize(
    "flags", ["", "--collection_strategy top", "--algorithm raft++", "--sampling_strategy adaptive"]
)
def test_a_reward_that_prefers_cut_off_responses_gets_neither_those_nor_the_worst(align, flags):
    rows, metrics = align("length", flags)
    assert 0.1 < metrics["response/eos_share"] < 0.9
    assert not favoured_over_finished(rows)
    assert flags.endswith("top") or any(row["discarded"] == "much worse than a cut-off response" for row in rows)


@pytest.mark.parametrize(
    ("flags", "prefers_finished"),
    [("", True), ("--no_discard_unfinished", False), ("--collection_strategy random", False)],
)
def test_among_equal_responses_a_finished_one_is_trained_on(align, flags, prefers_finished):
    rows, metrics = align("equal", flags)
    can_finish = {row["sample_id"] // 8 for row in rows if row["finish_reason"] == "eos"}
    ends = {row["finish_reason"] for row in rows if row["selected"] and row["sample_id"] // 8 in can_finish}
    assert (ends == {"eos"}) == prefers_finished
    assert metrics["samples/num_selected"] == 16


def test_dynamic_sampling_replaces_no_prompt_that_it_trains_on(align):
    _, metrics = align("length", "--sampling_strategy dynamic --num_samples_per_prompt 2")
    assert metrics["samples/num_selected"] == round(16 * (1 - metrics["samples/incomplete_fraction"])) > 0


def test_a_finished_candidate_wins_a_tie_with_responses_that_were_cut_off(align):
    rows, _ = align("equal", "--candidates column:gold --num_samples_per_prompt 1")
    selected = {(row.get("source"), row["finish_reason"]) for row in rows if row["selected"]}
    assert selected == {(None, "eos"), ("gold", "eos")}


@pytest.mark.parametrize("flags", ["", "--algorithm grpo"])
def test_the_responses_of_a_model_that_never_stops_compete_by_their_rewards(align, tiny_model, flags):
    rows, _ = align("length", f"--model_name_or_path {tiny_model} {flags} --raft_batch_size 4")
    assert any(row["selected"] and row["finish_reason"] == "length" for row in rows)
    assert not any(row["discarded"] for row in rows)


def favoured_over_finished(rows):
    can_finish = {row["prompt_id"] for row in rows if row["finish_reason"] == "eos"}
    return sum(row["selected"] and row["finish_reason"] == "length" for row in rows if row["prompt_id"] in can_finish)


@pytest.mark.parametrize("algorithm", ["grpo", "rloo", "reinforce", "online-dpo"])
def test_no_other_algorithm_favours_a_cut_off_response_at_any_scale_of_reward(align, algorithm):
    flags = f"--algorithm {algorithm} --raft_batch_size 4"
    rows, _ = align("length", flags)
    assert not favoured_over_finished(rows)
    assert any(row["selected"] for row in rows)
    rows, _ = align("length", f"{flags} --missing_eos_penalty 1 --overwrite_output_dir")
    assert favoured_over_finished(rows)


def test_ppo_does_not_favour_cut_off_responses_and_resumes_with_its_own_penalty(talkative_model, prompts):
    line = f"ppo --model_name_or_path {talkative_model} --dataset_path {prompts} --reward rewards.py:length"
    line += " --raft_batch_size 16 --output_max_length 6 --num_train_epochs 1 --kl_num_responses 0 --dtype fp32"
    line += " --skip report --num_eval_prompts 2"
    for run, flags, is_favoured in (("default", "", False), ("zero", "--missing_eos_penalty 0", True)):
        assert cli.main(f"{line} --num_raft_iteration 1 --output_dir {run} {flags}".split()) == 0
        assert cli.main(f"ppo --resume --num_raft_iteration 2 --output_dir {run}".split()) == 0
        rows = read_jsonl(Path(run, "iterations/0002/samples.jsonl"))
        assert any(row["selected"] and row["finish_reason"] == "length" for row in rows) == is_favoured


def test_a_wrong_response_is_not_favoured_for_being_finished(align):
    rows, _ = align("equal,correct=2", "--algorithm grpo --raft_batch_size 4")
    assert {row["finish_reason"] for row in rows} == {"eos", "length"}
    assert not any(row["selected"] for row in rows)
    rows, _ = align("equal,correct=1", "--algorithm grpo --raft_batch_size 4 --overwrite_output_dir")
    assert {row["finish_reason"] for row in rows if row["selected"]} == {"eos"}


def write_thoughts(thoughts, *scored, **fields):
    """Write responses to one prompt: the best one is cut off in these thoughts, the others have their score as text."""
    common = {"prompt": "Go", "response_tokens": [5], "finish_reason": "length"}
    others = [common | {"response": str(score), "score": score, "finish_reason": end} for score, end in scored]
    write_jsonl(Path("scored.jsonl"), [common | {"response": thoughts, "score": 99} | fields, *others])


def written_by(command):
    assert cli.main(f"{command} --output_file out.jsonl".split()) == 0
    return read_jsonl(Path("out.jsonl"))


@pytest.mark.parametrize(
    ("thoughts", "fields"),
    [
        *((f"{opening}Hm", {}) for opening in ("<think>", "<seed:think>", "[THINK]", "<|channel|>analysis<|message|>")),
        ("<think>Hm</think>\n", {}),
        ("Hm", {"prompt_tail": "assistant\n<think>\n"}),
        ("Hm", {"as_sampled": "<think>Hm"}),
    ],
)
def test_cut_off_thoughts_are_neither_selected_nor_chosen(thoughts, fields):
    write_thoughts(thoughts, (2, "eos"), (1, "eos"), **fields)
    assert [row["score"] for row in written_by("select --dataset_path scored.jsonl")] == [2]
    assert [(row["chosen"][0]["content"], row["margin"]) for row in written_by("pairs scored.jsonl")] == [("2", 1)]


def test_a_cut_off_response_to_a_list_of_texts_does_not_prevent_pairs():
    write_thoughts("Hm", (2, "eos"), (1, "eos"), prompt=["Go"])
    assert len(written_by("pairs scored.jsonl")) == 1


def test_cut_off_thoughts_can_be_rejected():
    write_thoughts("<think>Hm", (100, "eos"))
    assert written_by("pairs scored.jsonl")[0]["rejected"][0]["content"] == "<think>Hm"


@pytest.mark.parametrize(
    ("others", "flags", "expected"),
    [
        ([(1, "eos")], "--collection_strategy top --raft_batch_size 2", [1]),
        ([(1, "eos")], "--keep_per_prompt 2", [1]),
        ([(1, "eos")], "--no_discard_unfinished", [99]),
        ([(1, "eos")], "--collection_strategy random --keep_per_prompt 2", [99, 1]),
        ([(8, "length"), (6, "eos"), (1, "eos"), (1, "eos")], "", [6]),  # as without the thoughts
        ([(1, "eos"), *[(0, "length")] * 10], "", [1]),  # hardly any response ends
        ([], "", [99]),
    ],
)
def test_cut_off_thoughts_give_way_to_any_answer_by_default(others, flags, expected):
    write_thoughts("<think>Hm", *others)
    selected = written_by(f"select --dataset_path scored.jsonl --no_discard_wrong {flags}")
    assert [row["score"] for row in selected] == expected


@pytest.mark.parametrize(
    ("flags", "prefers_answers"),
    [
        ("", True),
        ("--algorithm raft++ --collection_strategy top", True),
        ("--algorithm online-dpo", True),
        ("--no_discard_unfinished", False),
        ("--algorithm online-dpo --no_discard_unfinished --missing_eos_penalty 0", False),
    ],
)
def test_a_run_prefers_finished_responses_to_thoughts_that_its_prompt_opened(
    align, talkative_model, flags, prefers_answers
):
    template = shutil.copytree(talkative_model, Path("thinker")) / "chat_template.jinja"
    template.write_text(template.read_text() + "{% if add_generation_prompt %}<think>{% endif %}")
    rows, _ = align("length", f"--model_name_or_path thinker --raft_batch_size 8 {flags}")
    can_finish = {row["prompt_id"] for row in rows if row["finish_reason"] == "eos"}
    ends = {row["finish_reason"] for row in rows if row["selected"] and row["prompt_id"] in can_finish}
    assert (ends == {"eos"}) == prefers_answers


def test_select_skips_a_prompt_whose_responses_tie_at_the_low_score():
    assert selected_from("0 0 0", "0 1 0", "1 1 1", flags="--discard_wrong") == "1 1"


def test_a_score_that_only_one_response_has_is_no_tie():
    assert selected_from("0", flags="--discard_wrong") == "0"
    assert selected_from("3", "7", flags="--discard_wrong") == "3 7"
    assert selected_from("0", "1", "0", flags="--discard_wrong") == "1"


def test_a_tie_is_judged_at_the_score_that_would_be_selected():
    assert selected_from("9 9 9 9", "10 3 2 1", flags="--discard_wrong") == "9 10"
    assert selected_from("1 1 1 0", "1 1 1 1", "2 1 0 0", flags="--discard_wrong") == "2"


@pytest.mark.parametrize(("finished", "is_tie"), [(0.0, True), (1.0, False)])
def test_a_cut_off_response_ties_with_the_wrong_ones_of_a_plain_function(finished, is_tie):
    samples = [sample(0, 0.0, "x", finish_reason=reason) for reason in ("eos", "eos", "eos", "length")]
    *others, cut_off = with_cut_off_last(samples, [0] * 4, [*[finished] * 3, 1.0])
    assert others == [finished] * 3
    assert cut_off == finished if is_tie else cut_off < finished


def test_a_chat_never_favours_a_cut_off_response_even_if_nearly_all_are(align):
    rows, metrics = align("length", "--algorithm grpo --output_max_length 2 --raft_batch_size 8")
    assert 0 < metrics["response/eos_share"] <= 0.1
    assert not favoured_over_finished(rows)
