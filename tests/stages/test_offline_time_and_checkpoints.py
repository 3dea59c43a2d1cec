"""SFT, reward modelling and DPO keep to their time, save themselves, keep their best model, and give a verdict."""

import json
import os
import pty
import select
import shlex
import signal
import sys
import time
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.learning import conversation
from raft.cli.main import main
from raft.engine.engine import Engine
from raft.runs.files import read_jsonl, write_jsonl
from raft.stages.offline.checks import GENERAL_TEXTS
from raft.stages.offline.progress import HeldOutHistory
from tests.conftest import run_raft
from tests.processes import Forked

pytestmark = pytest.mark.usefixtures("no_reports")
LEAN = "--skip checks report"
OVERFITS = "--validation_split_percentage 35 --num_train_epochs 11 --learning_rate 1e-2"  # a verdict needs ten rows
OVERFITS += f" --lr_scheduler_type constant --eval_steps 6 {LEAN}"
REWARD = "reward --score_head_init small"  # fitting a head takes longer than the rest of a run
DPO = "dpo --kl_num_responses 0 --output_max_length 2"
COMMANDS = ["sft", REWARD, DPO]


@pytest.fixture
def train(tmp_path, monkeypatch, tiny_model):
    """Run a command on 32 pairs of random words, or on 48 labelled rows. Returns the summary."""
    monkeypatch.chdir(tmp_path)
    random = Random(0)

    def words():
        return " ".join(random.choices(["the", "cat", "dog", "sat", "on", "a", "mat", "and", "ran"], k=6))

    write_jsonl(
        Path("pairs.jsonl"), [{"prompt": f"{i} {words()}", "chosen": words(), "rejected": words()} for i in range(32)]
    )
    labels = [("cat", "pet"), ("dog", "pet"), ("tree", "plant"), ("car", "thing")]
    write_jsonl(Path("labels.jsonl"), [{"prompt": f"{i} {a}", "completion": b} for i in range(12) for a, b in labels])

    def run(line, name="run", data="pairs", code=0):
        files = [f"--model_name_or_path={tiny_model}", f"--dataset_path={data}.jsonl", f"--output_dir={name}"]
        assert main([*line.split(), *files]) == code
        return summary_of(name) if code == 0 else None

    return run


@pytest.fixture
def clock(monkeypatch):
    """Let each step take a minute, and nothing else any time. ``at`` maps a step to what happens before it."""
    found, step = SimpleNamespace(now=0.0, at={}), Engine.train_step

    def slow(engine, *arguments, **options):
        found.at.pop(engine.num_steps + 1, lambda: None)()
        found.now += 60
        return step(engine, *arguments, **options)

    monkeypatch.setattr(Engine, "train_step", slow)
    for module in ("stages.offline.progress", "engine.keeper", "runs.run_directory"):
        monkeypatch.setattr(f"raft.{module}.time", SimpleNamespace(**vars(time) | {"monotonic": lambda: found.now}))
    return found


def crash():
    raise KeyboardInterrupt


def summary_of(run):
    return json.loads(Path(run, "summary.json").read_text())


def logged(key, run="run"):
    return {row["step"]: row[key] for row in read_jsonl(Path(run, "metrics.jsonl")) if key in row}


def assert_same_weights(*folders):
    torch.testing.assert_close(*(load_file(next(Path(one).glob("*.safetensors"))) for one in folders), rtol=0, atol=0)


@pytest.mark.parametrize("command", ["sft", "reward", DPO])  # the time includes that for fitting the head
def test_the_schedule_ends_with_the_time(train, clock, command):
    line = f"{command} --num_rows 8 --num_train_epochs 20 --eval_steps 6"
    line += " --learning_rate 1e-3 --lr_scheduler_type linear --warmup_ratio 0"
    # Of 600 seconds, 12 are for the export, 8 for the report and 60 for the checks.
    assert train(f"{line} --max_minutes 10")["stopped"]["rule"] == "max_minutes"
    assert "8 of 20 steps" in str(summary_of("run")["verdict"])
    assert command != "reward" or "8 of 20 steps" in Path("run/final/README.md").read_text()  # it has no verdict
    assert [*logged("train/learning_rate").values()][2:] == pytest.approx([1e-3 * left / 8 for left in range(6, 0, -1)])
    assert train(f"{line} --max_minutes 10 --resume")["num_steps"] == 8
    assert train(f"{line} --max_minutes 20 --resume")["num_steps"] == 18
    assert "stopped" not in train(f"{line} --max_minutes 99 --save_every_minutes 0 {LEAN} --resume")
    assert not Path("run/checkpoints").exists()  # raft export would take its outdated step


def test_a_run_that_had_no_time_to_learn_is_told_to_train_on(train, clock, capsys):
    verdict = train("sft --learning_rate 1e-5 --num_train_epochs 2 --max_minutes 10", data="labels")["verdict"]
    assert (verdict["outcome"], verdict["flags"]["max_minutes"]) == ("learned too little", 30)
    assert "--resume" in (command := capsys.readouterr().out.splitlines()[-1])
    assert "--max_minutes 30" in command


def test_ample_time_changes_nothing(train):
    train(f"sft --warmup_ratio 0.5 {LEAN}", "plain")
    assert "stopped" not in train("sft --warmup_ratio 0.5 --max_minutes 100")
    assert_same_weights("plain/final", "run/final")
    assert not {"best", "checkpoints"} & {*os.listdir("run")}


@pytest.mark.parametrize(
    ("flags", "kept"), [("", ["000005"]), ("--save_every_minutes 3", ["000006"]), ("--save_steps 0", [])]
)
def test_a_crash_loses_only_minutes(train, clock, flags, kept):
    clock.at[8] = crash
    train(f"sft --num_train_epochs 2 {LEAN} {flags}", code=130)
    assert [path.name for path in Path("run").glob("checkpoints/*")] == kept
    train("sft --resume")
    assert Path("run/checkpoints").exists() == ("minutes" in flags)


@pytest.mark.parametrize("command", COMMANDS)
def test_the_latest_checkpoints_are_kept_also_on_resume(train, clock, command):
    clock.at[4] = crash
    train(f"{command} --max_steps 4 --save_steps 1 --save_total_limit 3 {LEAN}", code=130)
    assert sorted(os.listdir("run/checkpoints")) == ["000001", "000002", "000003"]
    train(f"{command.split()[0]} --resume")
    assert sorted(os.listdir("run/checkpoints")) == ["000002", "000003", "000004"]


def test_default_checkpoints_outlast_a_run_that_keeps_several(train, clock):
    train(f"sft --num_train_epochs 3 --save_total_limit 2 {LEAN}")
    assert sorted(os.listdir("run/checkpoints")) == ["000005", "000010"]


def test_a_full_disk_costs_only_what_nobody_asked_for(train, clock, monkeypatch, capsys):
    monkeypatch.setattr("raft.engine.keeper.shutil", SimpleNamespace(disk_usage=lambda path: SimpleNamespace(free=0)))
    assert train(f"sft {OVERFITS}")["verdict"]["use"] == "final"
    assert not Path("run/best").exists()
    assert "no new checkpoint is written" in capsys.readouterr().err


def test_the_best_step_is_kept_also_across_a_crash(train, clock):
    line = f"sft {OVERFITS}"
    summary, losses = train(f"{line} --export_steps 6"), logged("eval/loss")
    best = min(losses, key=losses.get)
    assert 0 < best == summary["best_step"] < summary["num_steps"]
    assert_same_weights("run/best", f"run/exports/{best:06d}")
    assert summary["verdict"]["use"] == "best"
    assert "overfitted" in summary["verdict"]["finding"]

    clock.at[best + 1] = crash  # best/ is then newer than the checkpoint
    train(f"{line} --save_steps {best - 1}", "again", code=130)
    assert train("sft --resume", "again") == summary
    for name in ("best", "final"):
        assert_same_weights(f"run/{name}", f"again/{name}")


def test_the_best_reward_model_has_its_own_results(train):
    """A quarter of the held-out pairs contradict training, so their loss falls at first, and then rises."""
    rows = [row | {"prompt": f"9{row['prompt']}"} for row in read_jsonl(Path("pairs.jsonl"))]
    swapped = [row | {"chosen": row["rejected"], "rejected": row["chosen"]} for row in rows[:8]]
    write_jsonl(Path("mixed.jsonl"), swapped + rows[8:])
    line = f"{REWARD} --eval_dataset_path mixed.jsonl --eval_steps 4 --num_train_epochs 8 {LEAN}"
    summary = train(f"{line} --learning_rate 1e-2 --lr_scheduler_type constant --dtype fp32")
    assert 0 < summary["best_step"] < summary["num_steps"]
    contract = json.loads(Path("run/best/reward_model.json").read_text())
    assert contract["score_mean"] == logged("eval/score")[summary["best_step"]]
    assert main(["score", "--reward=run/best", "--dataset_path=pairs.jsonl", "--output_file=scores.jsonl"]) == 0


@pytest.mark.parametrize("rule", ["level --early_stopping_patience 2", "falling"])
def test_early_stopping(train, rule):
    line = f"sft --validation_split_percentage 25 --num_train_epochs 20 --learning_rate 1e-2 {LEAN}"
    summary, losses = train(f"{line} --early_stopping {rule}"), logged("eval/loss")
    best, last = summary["best_step"], summary["num_steps"]
    risen = (step for step in losses if step > best and losses[step] > 1.05 * losses[best])
    assert 60 > last == (next(risen) if rule == "falling" else best + 2 * 6)
    assert train("sft --resume")["num_steps"] == last
    assert train(f"sft --resume --early_stopping none --max_steps {last + 7}")["num_steps"] == last + 7


def test_a_short_time_still_has_evaluations(train, clock):
    train("sft --validation_split_percentage 25 --num_train_epochs 1000 --max_minutes 12")
    assert [*logged("eval/loss")] == [0, 3, 6, 9, 10]


@pytest.mark.parametrize("command", COMMANDS)
def test_trained_rows_give_no_verdict_and_the_verdict_comes_last(train, command, capsys, monkeypatch):
    monkeypatch.setattr(sys, "stderr", sys.stdout)
    verdict = train(f"{command} --eval_dataset_path pairs.jsonl --learning_rate 1e-3 --num_train_epochs 2")["verdict"]
    assert verdict["outcome"] in ("unknown", "learned too little")
    assert "32 of the 32 held-out rows do not count" in " ".join(verdict["notes"])
    assert capsys.readouterr().out.splitlines()[-2].startswith("next: ")


def test_raft_doubts_a_reward_model_that_has_only_memorised_its_pairs(train):
    line = "reward --eval_dataset_path pairs.jsonl --learning_rate 1e-2 --num_train_epochs 6 --spoiled_pairs false"
    assert train(f"{line} --eval_steps 0 {LEAN}", "memorised")["accuracy"] > 0.8
    sizes = "--num_raft_iteration 1 --raft_batch_size 2 --output_max_length 4 --no_discard_unfinished"
    sizes += " --num_samples_per_prompt 2 --kl_num_responses 0 --kl_loss_coefficient 0 --skip best report"
    train(f"align --reward rm=memorised/final --eval_dataset_path pairs.jsonl {sizes}")
    last = read_jsonl(Path("run/metrics.jsonl"))[-1]
    assert (last["held_out/rewards_at_chance"], len(last["held_out/seen_prompts"].split())) == ("rm", 2)


@pytest.mark.parametrize("data", ["pairs", "rejected", "others"])
def test_sft_on_a_response_spoils_pairs_but_sft_on_their_prompts_does_not(train, data):
    longer = [[row["prompt"], row["rejected"], "and?", "a tree"] for row in read_jsonl(Path("pairs.jsonl"))]
    write_jsonl(Path("rejected.jsonl"), [{"messages": conversation(None, *turns)} for turns in longer])
    said = "of 16 held-out pairs" if data == "others" else "16 held-out rows were skipped"
    write_jsonl(Path("others.jsonl"), [row | {"chosen": "a tree"} for row in read_jsonl(Path("pairs.jsonl"))])
    train(f"sft --max_steps 4 {LEAN}", "sft", data=data)
    line = f"{REWARD} --model_name_or_path sft/final --dataset_path pairs.jsonl --validation_split_percentage 50 {LEAN}"
    assert main([*line.split(), "--output_dir=run"]) == 0
    verdict = summary_of("run")["verdict"]
    assert said in " ".join([verdict["finding"], *verdict["notes"]])


def rows_in_checkpoint():
    return dict(json.loads(next(Path("run").glob("checkpoints/*/state.json")).read_text())["by_row"])


@pytest.mark.parametrize("command", [*COMMANDS, f"{DPO} --loss_type orpo"])
def test_the_rows_add_up_to_the_logged_loss(train, command):
    train(f"{command} --validation_split_percentage 50 --learning_rate 1e-3 --save_steps 2 {LEAN}")
    means = {step: sum(rows["loss"]) / sum(rows["weight"]) for step, rows in rows_in_checkpoint().items()}
    assert means == pytest.approx(logged("eval/loss"), rel=1e-5)


def test_each_packed_text_has_its_own_loss(train, tiny_model):
    texts = ["the cat sat on a mat " * 3, "a dog ran", "a cat"]
    write_jsonl(Path("test.jsonl"), [{"text": text.strip()} for text in texts])
    write_jsonl(Path("texts.jsonl"), [{"text": "a cat"}])
    notes = train("sft --eval_dataset_path test.jsonl --save_steps 1 --dtype fp32", data="texts")["verdict"]["notes"]
    tokenizer, model = AutoTokenizer.from_pretrained(tiny_model), AutoModelForCausalLM.from_pretrained(tiny_model)
    rows = [tokenizer(text.strip() + tokenizer.eos_token, return_tensors="pt").input_ids for text in texts]
    expected = [model(ids, labels=ids).loss.item() * (ids.numel() - 1) for ids in rows[:2]]
    assert rows_in_checkpoint()[0]["loss"] == pytest.approx(expected, rel=1e-5)
    assert "1 held-out rows were skipped" in " ".join(notes)


def test_a_checkpoint_without_rows_resumes_to_the_same_verdict(train, clock, monkeypatch):
    line = f"sft --validation_split_percentage 50 --learning_rate 1e-2 --num_train_epochs 3 --save_steps 3 {LEAN}"
    expected, as_state = train(line, "whole")["verdict"], HeldOutHistory.as_state
    monkeypatch.setattr(HeldOutHistory, "as_state", lambda progress: as_state(progress) | {"by_row": []})
    clock.at[5] = crash
    train(line, code=130)
    assert train("sft --resume")["verdict"] == expected


def test_free_text_gets_a_blind_comparison_and_a_ruined_dpo_model_no_recommendation(train, tiny_model, capsys):
    rows = [{"prompt": f"film {i}", "chosen": f"{i} is good.", "rejected": f"{i} is bad."} for i in range(100)]
    write_jsonl(Path("films.jsonl"), rows)
    train("sft --validation_split_percentage 20 --learning_rate 1e-2 --num_train_epochs 4 --eval_steps 0", data="films")
    said = capsys.readouterr().out
    assert "verdict: better at imitating your data" in said
    write_jsonl(Path("new.jsonl"), [{"prompt": "film 100"}, {"prompt": "film 101"}])
    compare = shlex.split(said.splitlines()[-1].replace("NEW_PROMPTS", "new.jsonl"))[1:]
    assert main([*compare, "--output_max_length=8"]) == 0
    assert Path("run/blind.csv").is_file()

    line = "dpo --model_name_or_path run/final --dataset_path films.jsonl --output_max_length 16 --learning_rate"
    for rate, use in (("1e-3", "final"), ("0.1", "initial")):
        assert main([*line.split(), rate, "--output_dir", use]) == 0
        assert (summary_of(use)["accuracy"], summary_of(use)["verdict"]["use"]) == (1, use)
    assert "\nbefore: " in capsys.readouterr().out


def test_early_stopping_needs_held_out_rows(train, capsys):
    train("sft --early_stopping both", code=2)
    assert "--validation_split_percentage" in capsys.readouterr().err.splitlines()[-1]
    assert not Path("run").exists()


IN_TERMINAL = """
import os, signal, sys
signal.signal(signal.SIGHUP, signal.SIG_DFL)
terminal = os.open({name!r}, os.O_WRONLY | os.O_NOCTTY)
os.dup2(terminal, 1)
os.dup2(terminal, 2)
sys.stdout, sys.stderr = (open(number, "w", buffering=1, closefd=False) for number in (1, 2))
"""


def test_a_closed_terminal_leaves_a_checkpoint(train, tiny_model):
    ours, its = pty.openpty()
    line = f"sft --model_name_or_path {tiny_model} --dataset_path pairs.jsonl --num_train_epochs 200 --output_dir run"
    before = IN_TERMINAL.format(name=os.ttyname(its))
    with closing(Forked(("-m", "raft"), line.split(), directory=Path.cwd(), before=before)) as run:
        while not Path("run/metrics.jsonl").exists():
            assert run.poll() is None
            if select.select([ours], [], [], 0.05)[0]:
                os.read(ours, 1000)
        os.close(its)
        os.close(ours)
        for _ in ("kernel", "shell"):
            with suppress(ProcessLookupError):
                os.kill(run.ranks[0].pid, signal.SIGHUP)
            time.sleep(0.005)
        assert run.wait(300) == 129
    assert [int(path.name) for path in Path("run/checkpoints").iterdir()] == [max(logged("train/loss"))]


def test_nohup_keeps_a_run_going(train, clock):
    clock.at[2] = lambda: os.kill(os.getpid(), signal.SIGHUP)
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        assert train(f"sft --max_steps 4 {LEAN}")["num_steps"] == 4
    finally:
        signal.signal(signal.SIGHUP, before)


def test_the_check_agrees_with_transformers(train, tiny_model):
    rows = [*read_jsonl(Path("labels.jsonl"))[:8], {"prompt": "1 cat", "completion": "plant"}]
    rows = [row | {"prompt": f"2{row['prompt']}"} for row in rows]  # new prompts
    write_jsonl(Path("test.jsonl"), rows)
    line = "sft --learning_rate 1e-2 --num_train_epochs 6 --eval_dataset_path test.jsonl --eval_steps 0 --dtype fp32"
    check = train(line, data="labels")["check"]
    tokenizer = AutoTokenizer.from_pretrained("run/final")
    before, after = map(AutoModelForCausalLM.from_pretrained, (tiny_model, "run/final"))

    def answer(prompt):
        chat = [{"role": "user", "content": prompt}]
        ids = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt").input_ids
        tokens = after.generate(ids, do_sample=False, max_new_tokens=9)[0, ids.shape[1] :]
        return tokenizer.decode(tokens, skip_special_tokens=True)

    def loss(model):
        texts = [tokenizer(text, return_tensors="pt").input_ids for text in GENERAL_TEXTS]
        return sum(model(ids, labels=ids).loss * (ids.numel() - 1) for ids in texts) / sum(x.numel() - 1 for x in texts)

    assert 0 < check["exact"] == pytest.approx(sum(answer(row["prompt"]) == row["completion"] for row in rows) / 9)
    assert (check["most_common"], check["num_stops"], check["num_ends"]) == (4 / 9, 9, 9)
    assert check["forgetting"] == pytest.approx((loss(after) - loss(before)).exp().item(), rel=1e-3)
    assert {one["wanted"] for one in check["examples"]} == {"pet", "plant", "thing"}
    assert all(one["after"] == {"text": answer(one["prompt"]), "stops": True} for one in check["examples"])


def test_the_advice_for_unlearned_labels_teaches_them(train, capsys):
    verdict = train("sft --learning_rate 1e-3 --num_train_epochs 5", data="labels")["verdict"]
    assert verdict["outcome"] == "learned too little"
    assert "training responses" in verdict["notes"][0]
    command = next(line for line in capsys.readouterr().out.splitlines() if line.strip().startswith("raft sft"))
    assert main(shlex.split(command)[1:]) == 0
    assert summary_of("run_2")["check"]["exact"] == 1
    assert summary_of("run_2")["verdict"]["outcome"] == "unknown"  # training rows prove no gain


def test_two_ranks_under_zero_3_find_the_same(train, tiny_model):
    line = "sft --learning_rate 1e-2 --num_train_epochs 2 --validation_split_percentage 25 --max_minutes 99"
    line += " --dtype fp32"  # in bf16, rounding can change a greedy response
    alone = train(line, data="labels")
    flags = f"--model_name_or_path {tiny_model} --deepspeed raft:zero3 --per_device_train_batch_size 4"
    files = [f"--dataset_path={Path('labels.jsonl').resolve()}", f"--output_dir={Path('two').resolve()}"]
    run_raft(*line.split(), *flags.split(), *files, num_processes=2)
    check = alone["check"] | {"forgetting": pytest.approx(alone["check"]["forgetting"], rel=0.02)}
    assert (summary_of("two")["check"], summary_of("two")["best_step"]) == (check, alone["best_step"])


@pytest.mark.parametrize("held_out", [0, 25])
def test_a_rate_that_destroys_the_model_is_lowered(train, held_out):
    verdict = train(f"sft --learning_rate 3 --validation_split_percentage {held_out}", data="labels")["verdict"]
    assert (verdict["outcome"], verdict["use"], verdict["flags"]["learning_rate"]) == ("worse", "initial", 1)
    assert "forgetting" in [cost["key"] for cost in verdict["costs"]]


def test_a_wrong_label_leads_the_worst_pairs(train):
    rows = [{"prompt": f"film {i}", "chosen": "good", "rejected": "bad"} for i in range(40)]
    write_jsonl(Path("films.jsonl"), rows[8:])
    write_jsonl(Path("test.jsonl"), [*rows[:7], rows[7] | {"chosen": "bad", "rejected": "good"}])
    (worst,) = train("reward --eval_dataset_path test.jsonl", data="films")["worst_pairs"]
    assert (worst["source"], worst["prompt"], worst["chosen"]) == ("test.jsonl:8", "film 7", "bad")
