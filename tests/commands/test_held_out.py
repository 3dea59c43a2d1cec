"""Held out means never seen, a prompt is one unit of evidence, and an evaluation reuses what a run has stored."""

import json
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

import raft
from raft.algorithms.loop.unseen_prompts import seen_by_model
from raft.cli.main import main
from raft.core import hub
from raft.data import seen_prompts
from raft.data.loading import load_split
from raft.data.seen_prompts import split_again
from raft.evaluation.page.records import read_records
from raft.evaluation.page.summary import headline
from raft.functional.statistics import wilson_interval
from raft.rollout.samplers.model_sampler import ModelSampler
from raft.runs.files import read_jsonl, write_jsonl

RELEASES = Path(__file__).parents[1] / "releases"
ROWS = [{"question": f"Code {i}?", "answer": "abcd"[i % 4]} for i in range(80)]
SCORED = {"reward": "own.py:length", "output_max_length": 3, "dtype": "fp32"}
SHORT = {"num_raft_iteration": 1, "raft_batch_size": 4, "num_samples_per_prompt": 2, "num_train_epochs": 1, **SCORED}
SHORT |= {"kl_num_responses": 0, "perplexity_num_texts": 0, "drift_false_alarms": 0, "skip": ["best"]}
ONE_STEP = {"max_steps": 1, "skip": ["best", "checks"]}
REWARD = "reward --max_steps 1 --num_stored_examples 0 --score_head_init small --spoiled_pairs false --skip best checks"


@pytest.fixture(autouse=True)
def work(talkative_model, tmp_path, monkeypatch, no_reports, rough_probes):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(talkative_model, "model")
    Path("own.py").write_text("def length(responses): return [float(sum(map(ord, text))) for text in responses]")
    write_jsonl(Path("all.jsonl"), ROWS)


def sft(rows, name="first", **flags):
    return raft.sft(model_name_or_path="model", dataset_path=rows, output_dir=name, **ONE_STEP | flags)


def num_seen(model, rows, **flags):
    result = raft.evaluate(model, dataset_path=rows, output_dir="out", **SCORED, **flags)
    return result["prompts"]["num_seen"]


def test_prompts_are_recognised_by_content_through_a_merged_model(capsys):
    # The checks after training run with a prompt template too.
    sft(ROWS[:20], use_lora=True, system="Be brief.", prompt_template="Answer this: {question}", skip=[])
    raft.merge(adapter="first/final", output_dir="merged")
    shutil.rmtree("first")
    retyped = [{"prompt": f" Code\n{i}?"} for i in range(15, 30)]  # 15 to 19 were trained on
    assert num_seen("merged", retyped) == 5
    assert (
        "10 prompts of the 15 rows of python:dataset_path (5 are skipped, because a model has seen"
        in capsys.readouterr().out
    )
    assert num_seen("merged", ROWS[15:30], prompt_template="Q: {question} A:", system="Be long.") == 5
    assert num_seen("merged", ROWS[20:30]) == 0


@pytest.mark.parametrize("size", [0, 16])
def test_a_truncated_record_is_refused(size):
    sft(ROWS[:4])
    record = Path("first/final/raft_seen_prompts.digests")
    record.write_bytes(record.read_bytes()[:size])
    with pytest.raises(ValueError, match="is damaged"):
        num_seen("first/final", ROWS[:4])


def test_a_value_may_contain_the_text_of_the_template():
    sft([{"text": "Good. Very good", "response": "Yes"}], prompt_template="Sentiment of: {text}.")
    assert num_seen("first/final", [{"prompt": "Good. Very good"}, {"prompt": "Good"}]) == 1


def test_choices_are_recognised_whether_a_template_or_the_loader_has_added_them():
    rows = [{"question": f"Code {i}?", "A": "x", "B": "y", "answer": "A"} for i in range(3)]
    sft(rows[:2])
    assert num_seen("first/final", rows, prompt_template="{question}\nA. {A}\nB. {B}\nAnswer:") == 2


def test_the_next_stage_is_told_of_the_prompts_that_its_model_knows(capsys):
    sft(ROWS[:4], name="briefly", system="Be brief.", prompt_template="Decode: {question}")
    raft.align(model_name_or_path="briefly/final", dataset_path=ROWS[4:], output_dir="run", **SHORT)
    said = capsys.readouterr().err
    assert "was trained with a system message, and these prompts have none" in said
    assert "was trained with --prompt_template 'Decode: {question}'" in said


def test_a_run_remembers_its_prompts_on_other_data_and_in_an_export():
    write_jsonl(Path("a.jsonl"), ROWS[:20])
    flags = {**SHORT, "model_name_or_path": "model", "dataset_path": "a.jsonl", "output_dir": "run"}
    raft.align(**flags)
    write_jsonl(Path("a.jsonl"), ROWS[20:40])
    raft.align(**flags | {"num_raft_iteration": 2}, resume=True, changed_inputs="accept")
    shutil.rmtree("run/final")
    assert main(["export", "run", "--output_dir", "exported"]) == 0
    assert num_seen("exported", ROWS[:20]) == 4
    assert num_seen("exported", ROWS[20:40]) == 4


def recorded(run, rows):
    """Return the questions among the rows that the final model of a run has recorded."""
    prompts = [[{"role": "user", "content": row["question"]}] for row in rows]
    answers = seen_prompts.were_seen(prompts, None, seen_by_model(run))
    return {row["question"] for row, is_seen in zip(rows, answers, strict=True) if is_seen}


def test_a_run_records_exactly_the_prompts_that_it_drew_from_changed_data():
    write_jsonl(Path("a.jsonl"), ROWS[:8])
    write_jsonl(Path("test.jsonl"), ROWS[-2:])
    data = {"dataset_path": "a.jsonl", "eval_dataset_path": "test.jsonl"}
    raft.align(model_name_or_path="model", output_dir="run", **data, **SHORT | {"raft_batch_size": 8})
    # The first change comes after a full epoch. The last resumption is on unchanged data.
    for iteration, rows in enumerate((ROWS[8:16], ROWS[16:76], ROWS[16:76]), 2):
        write_jsonl(Path("a.jsonl"), rows)
        run = raft.align(output_dir="run", resume=True, changed_inputs="accept", num_raft_iteration=iteration)
        assert recorded("run", ROWS) == {sample["prompt"][0]["content"] for sample in run.samples()}


def test_a_resumed_run_rebuilds_a_missing_record():
    raft.align(model_name_or_path="model", dataset_path="all.jsonl", output_dir="run", **SHORT)
    Path("run", seen_prompts.FILE).unlink()
    raft.align(output_dir="run", resume=True, num_raft_iteration=2)
    assert len(recorded("run", ROWS)) == 8


def test_many_copies_of_one_prompt_are_hardly_any_evidence():
    rows = [{"prompt": str(max(i, 900)), "answer": "y", "said": "yn"[i > 900]} for i in range(1000)]
    result = raft.evaluate("column:said", dataset_path=rows, reward="rule:exact", output_dir="out")
    assert result["models"][0]["accuracy_ci95"][0] < 0.25


def test_a_system_message_counts_where_it_tells_prompts_apart():
    rows = [{"system": f"The code is {i}.", "prompt": "What is the code?", "response": str(i)} for i in range(8)]
    sft(rows[:3])
    assert num_seen("first/final", rows) == 3


def test_every_turn_of_a_dialogue_and_both_stages_count():
    turns = [{"role": role, "content": text} for role, text in zip(["user", "assistant"] * 2, "ABCD", strict=True)]
    sft([{"messages": turns}])
    pairs = [{"prompt": "E", "chosen": "yes", "rejected": "no"}]
    known = [pairs[0] | {"prompt": "A"}]
    data = {"dataset_path": pairs, "eval_dataset_path": known}
    raft.dpo(model_name_or_path="first/final", kl_num_responses=0, output_dir="second", **data, **ONE_STEP)
    assert json.loads(Path("second/summary.json").read_text())["num_held_out_seen"] == 1  # with other responses
    seen = [{"prompt": turns[:1]}, {"prompt": turns[:3]}, {"prompt": "E"}]
    assert num_seen("second/final", [*seen, {"prompt": "C"}]) == 3


def dialogues():
    """Write 20 dialogues as pairs, each once with one question and once with two."""
    turns = [[{"role": "user", "content": f"Q{i}"}] for i in range(20)]
    more = [{"role": "assistant", "content": "yes"}, {"role": "user", "content": "Why?"}]
    prompts = [*turns, *([*first, *more] for first in turns)]
    write_jsonl(Path("pairs.jsonl"), ({"prompt": prompt, "chosen": "yes", "rejected": "no"} for prompt in prompts))
    return "pairs.jsonl"


def test_sft_says_how_to_leave_the_reward_model_unseen_prompts(capsys):
    reward = f"{REWARD} --dataset_path {dialogues()} --model_name_or_path"
    sft("pairs.jsonl")
    printed = capsys.readouterr()
    assert "pass --validation_split_percentage 10 here" in printed.err
    (loss,) = (row["train/loss"] for row in read_jsonl(Path("first/metrics.jsonl")) if "train/loss" in row)
    assert f"step 1: training loss {loss:.4f}" in printed.out
    assert main(f"{reward} first/final --output_dir warned".split()) == 0
    assert "training: 40 rows\nnot evaluating 4 held-out rows" in capsys.readouterr().out
    summary = json.loads(Path("warned/summary.json").read_text())
    assert (summary["accuracy"], summary["num_held_out_pairs"], summary["num_held_out_skipped"]) == (None, 0, 4)

    assert main(f"{reward} first/final --eval_dataset_path pairs.jsonl --output_dir chosen".split()) == 0
    caveat = "earlier training had 40 of the held-out prompts"
    assert caveat in Path("chosen/final/README.md").read_text()
    assert caveat in headline(read_records("chosen"))["details"]
    capsys.readouterr()

    sft("pairs.jsonl", name="second", validation_split_percentage=10)
    assert main(f"{reward} second/final --output_dir quiet".split()) == 0
    printed = "".join(capsys.readouterr())
    assert not any(text in printed for text in ("not evaluating", "no rows are held out", "training loss"))


def test_a_dialogue_is_held_out_with_its_start_except_by_a_stored_split():
    flags = SimpleNamespace(eval_dataset_path=None, validation_split_percentage=25)

    def held_out(split):
        data = split_again(load_split(dialogues(), flags, kinds={"preference"}), split)
        assert len(data.rows) + len(data.held_out) == 40
        return {row.number for row in data.held_out}

    by_rows = held_out("rows")
    starts = {i for i in by_rows if i < 20}  # row i + 20 continues row i
    assert len(by_rows) == 10
    assert held_out(None) == starts | {i + 20 for i in starts} != by_rows


def test_a_row_for_every_turn_is_split_by_whole_dialogues():
    def turns(i):
        return [{"role": ("user", "assistant")[n % 2], "content": f"{i}.{n}"} for n in range(20)]

    write_jsonl(Path("turns.jsonl"), ({"prompt": turns(i)[:end]} for i in range(20) for end in range(1, 20, 2)))
    flags = SimpleNamespace(eval_dataset_path=None, validation_split_percentage=10)
    data = load_split("turns.jsonl", flags, kinds={"prompt"})
    trained, held_out = ({row.messages[0]["content"] for row in rows} for rows in (data.rows, data.held_out))
    assert not trained & held_out
    assert len(data.held_out) == 10 * len(held_out) > 0


def test_a_run_has_seen_only_the_prompts_that_it_drew_and_its_examples():
    write_jsonl(Path("examples.jsonl"), [{"prompt": "Example?", "response": "Yes."}])
    run = raft.align(
        model_name_or_path="model", dataset_path="all.jsonl", sampling_examples="examples.jsonl", output_dir="run",
        **SHORT,
    )  # fmt: skip
    assert len({sample["prompt_id"] for sample in run.samples()}) == 4
    assert num_seen("run/final", [*ROWS, {"question": "Example?"}]) == 5


def test_a_run_evaluates_only_what_its_model_has_not_seen():
    sft("all.jsonl", validation_split_percentage=15)  # 12 of the 24 rows that the run holds out
    raft.align(
        model_name_or_path="first/final", dataset_path="all.jsonl", validation_split_percentage=30, output_dir="run",
        **SHORT,
    )  # fmt: skip
    asked = [row["prompt"] for row in read_jsonl(Path("run/held_out/0001.jsonl"))]
    assert len(asked) == 12
    assert num_seen("run/final", [{"prompt": prompt} for prompt in asked]) == 0
    result = raft.evaluate("run", output_dir="again")
    assert (result["prompts"]["num_prompts"], result["prompts"]["num_seen"]) == (12, 12)


def test_a_run_without_a_new_prompt_is_refused_unless_the_user_names_the_training_file():
    sft("all.jsonl")
    flags = {"model_name_or_path": "first/final", "dataset_path": "all.jsonl", "output_dir": "run", **SHORT}
    with pytest.raises(ValueError, match=r"all 4 held-out prompts occur in .* pass --eval_dataset_path all\.jsonl"):
        raft.align(**flags)
    assert not Path("run").exists()
    notes = raft.align(**flags, eval_dataset_path="all.jsonl", num_eval_prompts=4).summary["verdict"]["notes"]
    assert notes[0].startswith("4 of the 4 held-out prompts were in the model's training data")


def logged(run, key):
    """Return a metric of each held-out evaluation of a run."""
    return [row.get(key) for row in read_jsonl(Path(run, "metrics.jsonl")) if "held_out/reward_mean" in row]


def test_a_run_evaluates_no_copy_of_a_training_prompt_and_counts_its_own_copies(capsys):
    write_jsonl(Path("test.jsonl"), [{"prompt": f"CODE {i} ?\nWrite one letter."} for i in range(14, 26)])
    write_jsonl(Path("skill.jsonl"), ROWS[18:21])
    flags = {"dataset_path": ROWS[:20] * 2, "eval_dataset_path": "test.jsonl", "benchmark": "skill.jsonl", **SHORT}
    raft.align(model_name_or_path="model", output_dir="run", **flags)
    printed = "".join(capsys.readouterr())
    assert "40 training prompts (20 distinct prompts)" in printed
    assert "not evaluating 6 held-out prompts" in printed
    assert "skill.jsonl: not evaluating 2 questions" in printed
    asked = [row["prompt"][0]["content"][:7] for row in read_jsonl(Path("run/held_out/0001.jsonl"))]
    assert asked == [f"CODE {i}" for i in range(20, 26)]


def test_the_loss_of_sft_is_that_of_the_new_rows():
    mixed, new = (
        sft(ROWS[:20], name, eval_dataset_path=rows) for name, rows in [("a", ROWS[10:30]), ("b", ROWS[20:30])]
    )
    assert mixed.summary["loss"] == new.summary["loss"]
    assert "10 held-out rows were skipped" in " ".join(mixed.summary["verdict"]["notes"])
    with pytest.raises(ValueError, match="--eval_dataset_path: all 5 held-out prompts occur"):
        sft(ROWS[:20], "c", eval_dataset_path=[row | {"answer": "other"} for row in ROWS[:5]])


def test_a_file_with_one_prompt_holds_out_its_new_responses():
    rows = [{"prompt": "Write a poem.", "response": f"Verse {i}"} for i in range(20)]
    run = sft(rows[:16], eval_dataset_path=rows[14:])
    assert (run.summary["num_held_out_rows"], run.summary["num_held_out_skipped"]) == (4, 2)


def test_scores_of_a_comparison_and_of_a_reward_model_are_of_new_rows(capsys):
    write_jsonl(Path("pairs.jsonl"), ({"prompt": row["question"], "chosen": "yes", "rejected": "no"} for row in ROWS))
    assert (
        main(f"{REWARD} --dataset_path pairs.jsonl --num_rows 20 --model_name_or_path model --output_dir rm".split())
        == 0
    )
    flags = "--dataset_path pairs.jsonl --num_rows 24 --output_dir out"
    assert main(f"evaluate-reward --reward rm/final {flags}".split()) == 0
    assert len(read_jsonl(Path("out/scores.jsonl"))) == 24 - 18

    sft(ROWS[:20])
    compare = "compare model first --dataset_path all.jsonl --num_rows 2 --max_new_tokens 2 --reward own.py:length"
    assert main(f"{compare} --output_file both.md".split()) == 0
    assert "skipping 20 of 80 prompts" in capsys.readouterr().err
    assert re.findall(r"Code \d+", Path("both.md").read_text()) == ["Code 20", "Code 21"]


OFFLINE = {"save_steps": 1, "skip": ["best", "checks"]}
STAGES = {
    "align": SHORT | {"raft_batch_size": 12},
    "sft": OFFLINE,
    "dpo": OFFLINE | {"kl_num_responses": 0},
    "reward_model": OFFLINE | {"score_head_init": "small", "num_stored_examples": 0},
}


@pytest.mark.parametrize("command", STAGES)
def test_each_prompt_keeps_its_side_when_the_data_is_shuffled_and_extended(command):
    pairs = [{"prompt": row["question"], "chosen": "yes", "rejected": "no"} for row in ROWS[:32]]
    flags = {"model_name_or_path": "model", "validation_split_percentage": 25, "output_dir": "run", "resume": "auto"}
    flags |= STAGES[command]
    length, trained = "num_raft_iteration" if command == "align" else "max_steps", []
    for number, (rows, changes) in enumerate(
        [(pairs[:16], "refuse"), (pairs[::-1], "accept"), (pairs[::-1], "refuse")]
    ):
        run = getattr(raft, command)(dataset_path=rows, changed_inputs=changes, **flags | {length: number + 1})
        trained.append(recorded("run", ROWS[:16]))
        assert not run.summary.get("num_held_out_seen")
    assert trained[0] == trained[2]
    assert len(trained[0]) == 12
    if command == "align":
        first, last = (
            {row["prompt"][0]["content"] for row in read_jsonl(Path(f"run/held_out/000{i}.jsonl"))} for i in (0, 3)
        )
        assert first < last
        assert not last & recorded("run", ROWS)


def test_a_run_whose_held_out_rows_are_all_gone_evaluates_none_that_it_has_trained_on():
    flags = {"validation_split_percentage": 25, "save_steps": 1}
    sft(ROWS, **flags)
    trained = recorded("first", ROWS)
    rows = [row for row in ROWS if row["question"] in trained]
    assert sft(rows, **flags, resume=True, changed_inputs="accept").summary["num_held_out_skipped"] == 15


def test_runs_without_a_record_of_their_split_do_not_evaluate_their_training_rows_on_new_data():
    write_jsonl(Path("all.jsonl"), ROWS[:20])
    data = {"model_name_or_path": "model", "dataset_path": "all.jsonl", "validation_split_percentage": 50}
    flags = {**SHORT, **data, "raft_batch_size": 10, "output_dir": "run"}
    raft.align(**flags)
    raft.sft(**data, **OFFLINE, max_steps=1, output_dir="sft")
    write_jsonl(Path("all.jsonl"), ROWS[1:20] + ROWS[:1])
    for run in ("run", "sft"):
        Path(run, "split.digests").unlink()
    raft.align(**flags | {"num_raft_iteration": 2}, resume=True, changed_inputs="accept")
    first, last = (
        {row["prompt"][0]["content"] for row in read_jsonl(Path(f"run/held_out/000{i}.jsonl"))} for i in (0, 2)
    )
    assert last < first
    run = raft.sft(**data, **OFFLINE, max_steps=2, output_dir="sft", resume=True, changed_inputs="accept")
    assert run.summary["num_held_out_rows"] == len(last)


def test_a_reward_model_remembers_its_pairs_for_further_training():
    pairs = [{"prompt": row["question"], "chosen": "yes", "rejected": "no"} for row in ROWS[:40]]
    write_jsonl(Path("pairs.jsonl"), pairs)
    reward = f"{REWARD} --dataset_path pairs.jsonl --model_name_or_path"
    assert main(f"{reward} model --output_dir first".split()) == 0
    raft.merge(adapter="first/final", output_dir="merged")
    assert main(f"{reward} merged --validation_split_percentage 25 --output_dir second".split()) == 0
    summary = json.loads(Path("second/summary.json").read_text())
    assert (summary["num_held_out_pairs"], summary["num_held_out_skipped"]) == (4, 10 - 4)
    assert "unknown_training" not in summary


def as_of_an_earlier_release(folder):
    """Remove what releases before 1.0.0 did not write."""
    for record in Path(folder).rglob("*.digests"):
        record.unlink()
    for file in Path(folder).rglob("tokenizer_config.json"):
        settings = json.loads(file.read_text())
        del settings["training_task"]
        file.write_text(json.dumps(settings))


def on_task(model, **flags):
    """Evaluate on task.yaml; return the prompts, and the sentence about unknown training."""
    result = raft.evaluate(model, config="task.yaml", output_dir="out", **flags)
    asked = {row["prompt"][0]["content"] for row in read_jsonl(Path("out/responses.jsonl"))}
    return asked, result["models"][-1]["metrics"].get("held_out/unknown_training", "")


@pytest.fixture
def task():
    write_jsonl(Path("many.jsonl"), ({"question": f"Code {i}?", "answer": "a"} for i in range(100)))
    write_jsonl(Path("new.jsonl"), ({"question": f"New {i}?"} for i in range(3)))
    Path("task.yaml").write_text(yaml.safe_dump({"dataset_path": "many.jsonl", **SCORED}))


def test_a_model_of_an_earlier_release_keeps_its_split_through_later_stages(task, capsys):
    write_jsonl(Path("many.jsonl"), ({"question": f"Code {i}?", "answer": "a"} for i in range(200)))
    sft("many.jsonl", validation_split_percentage=5, use_lora=True)
    raft.merge(adapter="first/final", output_dir="earlier")
    unseen, said = on_task("earlier")
    assert (len(unseen), said) == (10, "")
    as_of_an_earlier_release("earlier")
    asked, said = on_task("earlier")
    assert asked == unseen
    assert said.startswith("warning: earlier stems from training that left no record")
    assert said in capsys.readouterr().err
    assert len(on_task("earlier", validation_split_percentage=20)[0]) == 40
    assert on_task("earlier", validation_split_percentage=50)[1] == said
    assert on_task("earlier", eval_dataset_path="new.jsonl")[1].startswith("There is no full record of what earlier")
    flags = "--model_name_or_path earlier --raft_batch_size 2 --num_samples_per_prompt 2 --output_dir before"
    for command in ("align --dry_run", "probe"):
        capsys.readouterr()
        assert main(f"{command} --config task.yaml {flags}".split()) == 0
        assert "190 training prompts from many.jsonl, 10 held-out" in capsys.readouterr().out

    raft.align(model_name_or_path="earlier", dataset_path="many.jsonl", use_lora=True, output_dir="run", **SHORT)
    assert {row["prompt"][0]["content"] for row in read_jsonl(Path("run/held_out/0001.jsonl"))} == unseen
    assert logged("run", "held_out/unknown_training") == [said.replace("earlier", "the initial model"), None]
    raft.merge(adapter="run/final", output_dir="later")
    asked, said = on_task("later")
    assert asked == unseen
    assert said.startswith("warning: later stems")
    raft.sft(
        model_name_or_path="later",
        dataset_path="many.jsonl",
        validation_split_percentage=10,
        output_dir="last",
        **ONE_STEP,
    )
    assert json.loads(Path("last/summary.json").read_text())["unknown_training"].startswith(
        "warning: the initial model"
    )


def test_the_settings_of_an_earlier_run_show_what_it_held_out():
    raft.align(model_name_or_path="model", dataset_path="all.jsonl", output_dir="run", use_lora=True, **SHORT)
    as_of_an_earlier_release("run")
    Path("task.yaml").write_text(yaml.safe_dump({"dataset_path": "all.jsonl", **SCORED}))
    assert on_task("run")[1].startswith("There is no full record of what run")
    with pytest.raises(ValueError, match=r"run was trained on this file, .* --validation_split_percentage 5\."):
        on_task("run", validation_split_percentage=50)


def test_a_stored_run_keeps_its_split_if_it_started_from_an_earlier_model(task, monkeypatch):
    flags = {**SHORT, "dataset_path": "many.jsonl"}
    raft.align(
        **flags | {"raft_batch_size": 20}, model_name_or_path="model", validation_split_percentage=5, output_dir="old"
    )
    as_of_an_earlier_release("old")
    with monkeypatch.context() as as_of_1_0_0:
        as_of_1_0_0.setattr(seen_prompts, "_without_record", lambda model: seen_prompts.NO_DIGESTS)
        raft.align(**flags, model_name_or_path="old/final", output_dir="run")
    raft.align(output_dir="run", resume=True, num_raft_iteration=2)
    assert len(read_jsonl(Path("run/held_out/0002.jsonl"))) == 20
    raft.align("run/config.yaml", num_raft_iteration=1, output_dir="again")
    assert len(read_jsonl(Path("again/held_out/0001.jsonl"))) == 20, "a repeat keeps the split"
    raft.align(**flags, model_name_or_path="old/final", output_dir="new")
    assert len(read_jsonl(Path("new/held_out/0001.jsonl"))) == 5, "a new run holds out only unseen rows"
    other = raft.align("new/config.yaml", model_name_or_path="model", output_dir="other")
    assert len(read_jsonl(other.path / "held_out/0001.jsonl")) == 20, "that split was not the user's choice"
    assert raft.evaluate("run", validation_split_percentage=5, output_dir="out")["prompts"]["num_prompts"] == 5
    with pytest.raises(ValueError, match="old was trained on this file"):
        on_task("run", with_initial=True, model_name_or_path="old/final")


def test_the_base_of_an_adapter_without_a_record_removes_no_held_out_prompts_from_a_run(task):
    sft("many.jsonl", validation_split_percentage=15)
    raft.sft(model_name_or_path="first/final", dataset_path=ROWS[:4], use_lora=True, output_dir="second", **ONE_STEP)
    Path("second/final", seen_prompts.FILE).unlink()
    raft.align(model_name_or_path="second/final", dataset_path="many.jsonl", output_dir="run", **SHORT)
    assert len(read_jsonl(Path("run/held_out/0001.jsonl"))) == 20


@pytest.mark.parametrize(
    "card", sorted(RELEASES.glob("*/*/final/README.md")), ids=lambda card: "/".join(card.parts[-4:-2])
)
def test_released_models_are_recognised_outside_their_runs(card):
    release, run = card.parts[-4:-2]
    shutil.copytree(card.parent, "copy", ignore=shutil.ignore_patterns("raft_*"))
    if release == "layouts":
        is_before_1_0_0 = int(run.split("_")[1]) <= 5  # the name has the format
    else:
        is_before_1_0_0 = release in ("e3029c6", "d79b153", "4e0ae99", "839e3d97", "13bec043")
    is_earlier = is_before_1_0_0 and not (card.parent / "reward_model.json").is_file()
    assert (
        seen_prompts.seen_by("copy").tolist() == [seen_prompts.UNRECORDED, seen_prompts.FIVE_PERCENT][: 1 + is_earlier]
    )


@pytest.mark.parametrize("folder", ["reward_lora", "reward_lora/final"])
def test_a_reward_model_of_1_0_0_is_only_unrecorded(folder):
    assert seen_prompts.seen_by(str(RELEASES / "896c640c" / folder)).tolist() == [seen_prompts.UNRECORDED]


def test_only_the_toolkits_own_text_marks_a_card():
    example = (RELEASES / "13bec043/sft_lora/final/README.md").read_text().partition("## Use")[2]
    others = (
        "---\ntags:\n- raft\n---",
        "---\ntags: [raft]\n---",
        "# A\n\n```python\nfrom transformers import pipeline",
    )
    for card in (example, *others):
        Path("model/README.md").write_text(card)
        assert (seen_prompts.FIVE_PERCENT in seen_prompts.seen_by("model")) == (card == example)


def test_a_model_on_the_hub_is_read_only_from_the_cache(monkeypatch):
    repository = Path("cache/models--org--name").absolute()
    shutil.copytree("model", snapshot := repository / "snapshots" / ("a" * 40))
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(snapshot.name)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(repository.parent))
    monkeypatch.setattr(hub, "unreachable", lambda: pytest.fail("this check waits on an offline machine"))
    assert not len(seen_by_model("org/name"))
    (snapshot / "tokenizer_config.json").write_text('{"training_task": {}}')
    assert seen_by_model("org/name").tolist() == [seen_prompts.UNRECORDED]


def test_a_run_reads_the_record_of_its_model_once(monkeypatch):
    reads = []
    monkeypatch.setattr(seen_prompts, "_without_record", lambda model: reads.append(model) or seen_prompts.NO_DIGESTS)
    raft.align(model_name_or_path="model", dataset_path="all.jsonl", output_dir="run", **SHORT)
    assert reads == ["model"]


@pytest.mark.parametrize(
    ("files", "warns"),
    [((), False), (("trainer_state.json",), True), (("trainer_state.json", ".gitattributes"), False)],
)
def test_only_local_fine_tuning_by_another_program_is_a_reason_to_warn(task, capsys, files, warns):
    for name in files:
        Path("model", name).write_text("{}")
    asked, said = on_task("model")
    assert len(asked) == 20
    assert said.startswith("warning: " if warns else "There is no full record of what model")
    assert capsys.readouterr().err.count(said) == 1


def test_a_copy_without_its_record_warns_and_keeps_todays_split(task):
    sft("many.jsonl")
    shutil.copytree("first/final", "pushed", ignore=shutil.ignore_patterns("*.digests"))
    asked, said = on_task("pushed")
    assert len(asked) == 20
    assert said.startswith("warning: ")


def test_copies_of_a_prompt_are_no_further_evidence():
    rows = [
        {"prompt": f"{i} + 100?", "answer": "y", "old": "yn"[i >= 12], "new": "yn"[not 3 <= i < 17]} for i in range(30)
    ]
    flags = {"reward": "rule:exact", "output_dir": "out"}
    once, copied = (raft.evaluate("column:old", "column:new", dataset_path=rows * n, **flags) for n in (1, 8))
    for result in (once, copied):
        new = result["models"][1]
        assert new["accuracy_ci95"] == pytest.approx(wilson_interval(14, 30))
        assert new["accuracy_difference"]["num_prompts"] == 30
        assert new["accuracy_difference"]["ci95"] == pytest.approx(once["models"][1]["accuracy_difference"]["ci95"])
        assert new["accuracy_difference"]["ci95"][0] < 0


@pytest.fixture
def calls(monkeypatch):
    """Count how often a model answers."""
    made, sample = [], ModelSampler.sample
    monkeypatch.setattr(ModelSampler, "sample", lambda self, *rest: made.append(self) or sample(self, *rest))
    return made


def test_evaluation_reuses_the_first_responses_only_if_nothing_differs(calls):
    write_jsonl(Path("test.jsonl"), ROWS[:4])
    write_jsonl(Path("train.jsonl"), ROWS[4:12])
    data = {"dataset_path": "train.jsonl", "eval_dataset_path": "test.jsonl"}
    raft.align(model_name_or_path="model", output_dir="run", use_lora=True, **data, **SHORT)

    def evaluated(**flags):
        calls.clear()
        raft.evaluate("run", output_dir="out", **flags)
        return len(calls), read_jsonl(Path("out/responses.jsonl"))

    num_calls, reused = evaluated()
    assert num_calls == 1
    for other in (
        {"seed": 5},
        {"eval_temperature": 0.9},
        {"system": "Hi"},
        {"dtype": "bf16"},
        {"output_max_length": 4},
    ):
        assert evaluated(**other)[0] == 2
    calls.clear()
    assert (
        main(["compare", "model", "run", "--dataset_path", "test.jsonl", "--max_new_tokens", "3", "--dtype", "fp32"])
        == 0
    )
    assert len(calls) == 2

    Path("run/first_responses.json").rename("key.json")
    assert evaluated() == (2, reused)
    Path("key.json").rename("run/first_responses.json")
    sft(ROWS[70:], learning_rate=0.01)  # other weights at the same path
    shutil.copyfile("first/final/model.safetensors", "model/model.safetensors")
    calls.clear()
    with pytest.raises(ValueError, match="base"):  # the adapter notices
        evaluated()
    assert not calls


def test_sft_on_a_task_ends_with_the_accuracy_before_and_after(capsys):
    write_jsonl(Path("all.jsonl"), [row | {"answer": "a"} for row in ROWS])
    task = {"model_name_or_path": "model", "dataset_path": "all.jsonl", "reward": "rule:exact", "dtype": "fp32"}
    Path("task.yaml").write_text(yaml.safe_dump(task | {"validation_split_percentage": 15, "eval_temperature": 0}))
    assert (
        main(
            [
                "sft",
                "--config",
                "task.yaml",
                "--learning_rate",
                "0.01",
                "--num_train_epochs",
                "5",
                "--output_dir",
                "run",
            ]
        )
        == 0
    )
    assert "run is better than model: accuracy 100.0% against 0.0%." in capsys.readouterr().out
    assert json.loads(Path("run/evaluation/evaluation.json").read_text())["prompts"]["num_prompts"] == 12


def test_sft_is_evaluated_and_exported_with_room_for_its_responses():
    write_jsonl(Path("all.jsonl"), [row | {"answer": "z" * 99} for row in ROWS[:20]])  # 100 tokens with the end
    task = {"model_name_or_path": "model", "dataset_path": "all.jsonl", "reward": "rule:exact", "eval_temperature": 0.3}
    Path("task.yaml").write_text(yaml.safe_dump(task))
    raft.sft("task.yaml", max_steps=1, output_dir="run", dtype="fp32")
    assert json.loads(Path("run/evaluation/evaluation.json").read_text())["settings"]["output_max_length"] == 125
    assert json.loads(Path("run/final/generation_config.json").read_text())["temperature"] == 0.3
    assert "max_new_tokens=125" in Path("run/final/README.md").read_text()


def test_a_reward_that_fails_does_not_fail_sft(capsys):
    Path("own.py").write_text("def length(responses): raise OSError('away')")
    Path("task.yaml").write_text(yaml.safe_dump({"model_name_or_path": "model", "dataset_path": "all.jsonl", **SCORED}))
    assert main(["sft", "--config", "task.yaml", "--max_steps", "1", "--output_dir", "run"]) == 0
    assert "the model is saved, but its responses were not measured" in capsys.readouterr().err
    assert Path("run/final/config.json").is_file()


def test_a_run_whose_prompts_were_all_trained_resumes():
    flags = {"model_name_or_path": "model", "dataset_path": ROWS[:4], "output_dir": "run", **SHORT}
    raft.align(**flags, eval_dataset_path=flags["dataset_path"])
    raft.align(**flags | {"output_dir": "other", "raft_batch_size": 2}, eval_dataset_path=ROWS[4:6])
    later = {"output_dir": "other", "raft_batch_size": 2, "num_raft_iteration": 2, "dataset_path": ROWS[4:6]}
    raft.align(**flags | later, eval_dataset_path=ROWS[4:6], resume=True, changed_inputs="accept")
    assert logged("run", "held_out/num_seen")[-1] == 4
    assert logged("other", "held_out/num_seen")[-1] == 2
