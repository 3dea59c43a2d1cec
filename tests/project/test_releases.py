"""Programs written against a released version keep working, and its runs and models open."""

from __future__ import annotations

import importlib
import inspect
import io
import json
import math
import shutil
import subprocess
import sys
from contextlib import closing, redirect_stderr, redirect_stdout
from functools import cache
from importlib.metadata import EntryPoint
from operator import attrgetter
from pathlib import Path

import pytest
from numpy.linalg import norm
from safetensors.numpy import load_file

from raft.cli.arguments import parse
from raft.cli.flag import convert_texts
from raft.cli.main import COMMANDS, main
from raft.cli.schema import schema_of
from raft.core import hub
from raft.core.moves import MOVES
from raft.core.versions import Since
from raft.functional.step_size import selection_kl
from raft.onpolicy.config import AlignConfig
from raft.runs._earlier import CORRECTIONS
from raft.runs.files import read_jsonl, write_jsonl
from tests.processes import ROOT, Forked, working_directory

RELEASES = ROOT / "tests/releases"
FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH, TENTH = COMMITS = (
    "e3029c6", "d79b153", "4e0ae99", "839e3d97", "13bec043", "896c640c", "1642f5d5", "44c89816", "7c48bc65", "d378c353"
)  # fmt: skip
STOPPED = [(path.parent.name, path.name) for path in sorted(RELEASES.glob("*/*_stopped"))]


def run_here(line, code=0):
    """Run a command line, and return what it prints."""
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(io.StringIO()) as errors:
        ended = main(line.split())
    assert ended == code, errors.getvalue()[-3000:]
    return errors.getvalue() if code else output.getvalue()


def run_apart(line, code=0):
    """The same in a new process, for the real model."""
    with closing(Forked(("-m", "raft"), line.split(), directory=Path.cwd())) as process:
        ended, (output, errors) = process.wait(300), process.printed()
    assert ended == code, errors[-3000:]
    return errors if code else output


@pytest.fixture
def raft(commit, tmp_path, monkeypatch, no_curves):
    """Run command lines in a copy of a release's folder."""
    shutil.copytree(RELEASES / commit, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    return run_here


@pytest.fixture(scope="module")
def continued(tmp_path_factory):
    """Continue a stopped run, once for all tests; return the copy of its directory, and what it has printed."""

    @cache
    def resume(commit, run):
        folder = shutil.copytree(RELEASES / commit, tmp_path_factory.mktemp(commit), dirs_exist_ok=True)
        shorter = "--num_train_epochs 2" if "_text" in run else ""  # of 40
        with working_directory(folder):
            return folder / run, run_here(f"{run.partition('_')[0]} --resume --output_dir {run} {shorter}")

    return resume


def of_steps(run, key):
    return [row[key] for row in read_jsonl(Path(run, "metrics.jsonl")) if {"step", "train/loss"} <= set(row)]


def losses(run):
    return of_steps(run, "train/loss")


def assert_same_weights(file, expected_file):
    """At a low rate, the losses hardly show another rule. The tolerance is for the rounding of other CPUs."""
    weights, expected = load_file(file), load_file(expected_file)
    assert weights.keys() == expected.keys()
    for name, value in expected.items():
        assert norm(weights[name] - value) <= 0.01 * norm(value), name


@pytest.mark.parametrize("commit", [FIRST, SECOND, THIRD, FOURTH])
def test_python_names_and_arguments_remain(commit):
    """These lists also have names that a module only imports. test_promises.py compares all definitions."""
    for line in (RELEASES / commit / "names.txt").read_text().splitlines():
        module, *entries = line.split()
        imported = importlib.import_module(module)
        for name, _, arguments in (entry.rstrip(")").partition("(") for entry in entries):
            function, released = attrgetter(name)(imported), arguments.split(",")
            assert callable(function)
            if arguments:
                signature = inspect.signature(function)
                signature.bind(**dict.fromkeys(released))
                assert [one for one in signature.parameters if one in released] == released, f"{module}.{name}"


def test_constants_of_the_second_release_remain():
    from raft.data.batching import BatchT
    from raft.rollout.backend_config import USE_VLLM_HINT

    from raft.data.files import ALWAYS_ALLOWED, MAX_EXPANSION
    from raft.reports.panels import CRITIC_PANELS, PREFERENCE_PANELS

    assert (BatchT.__name__, MAX_EXPANSION, ALWAYS_ALLOWED) == ("BatchT", 200, 64 << 20)
    assert (len(CRITIC_PANELS), len(PREFERENCE_PANELS), USE_VLLM_HINT) == (4, 3, ", or --rollout_backend vllm")


def test_every_move_leads_to_the_same_objects():
    for old, new in MOVES.items():
        before, now = (EntryPoint("", f"raft.{place}", "").load() for place in (old, new))
        names = [] if before is now else [name for name in before.__all__ if f"{old}:{name}" not in MOVES]
        assert before is now or (names and all(getattr(before, name) is getattr(now, name) for name in names))


def test_a_package_still_has_its_moved_modules_as_attributes():
    program = "import raft.onpolicy; print(raft.onpolicy.stopping.__name__, hasattr(raft.onpolicy, 'stoping'))"
    printed = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert printed.split() == ["raft.onpolicy.stopping", "False"]


def test_a_patch_at_the_old_place_of_a_module_reaches_the_new_one():
    from unittest import mock

    import dill

    from raft.onpolicy._measuring import metrics

    original = metrics.ranking_metrics
    for create in (False, True):
        with mock.patch("raft.onpolicy.metrics.ranking_metrics", create=create) as stand_in:
            assert metrics.ranking_metrics is stand_in
        assert metrics.ranking_metrics is original
    old = importlib.import_module("raft.onpolicy.metrics")
    assert dill.loads(dill.dumps(old)) is old


def test_functions_of_the_first_release_take_their_arguments():
    from raft.functional.diversity import distinct_n, repetition_share
    from raft.functional.selection import select_local, select_top

    rewards, prompts = [3.0, 4.0, 1.0, 1.0, None], "aabbc"
    assert vars(select_local(rewards, prompts)) == {"indices": [1, 2], "skipped_prompts": ["c"]}
    assert select_top(rewards, prompts, 2).indices == [0, 1]
    assert (distinct_n([list("ababa")], 2), repetition_share([list("ababa")], 2)) == (0.5, 0.5)


@pytest.mark.parametrize("commit", COMMITS)
def test_commands_flags_and_choices_remain(commit):
    for line in (RELEASES / commit / "flags.txt").read_text().splitlines():
        (command, *stage), entries = (part.split() for part in line.split(":"))
        flags = schema_of(COMMANDS[command].load(stage)[0]).flags
        for name, _, choices in (entry.partition("=") for entry in entries):
            assert name in flags, command
            for choice in filter(None, choices.split("|")):
                convert_texts(flags[name], [choice], name)


@pytest.mark.parametrize("module", ["raft.cli", "raft.cli.main"])
def test_both_entry_points_work(module):
    code = f"from {module} import main; raise SystemExit(main())"
    assert subprocess.check_output([sys.executable, "-c", code, "--version"], cwd=ROOT).startswith(b"raft 1.")


@pytest.mark.parametrize(("commit", "run"), STOPPED)
def test_a_stopped_run_continues(continued, no_curves, commit, run):
    release = RELEASES / commit
    before, is_within = losses(release / run), any((release / run).glob("checkpoints/*-*"))
    copy, printed = continued(commit, run)
    has_adapter = (commit, run) != (TENTH, "align_defaults_stopped")
    weights = copy / "final" / ("adapter_model.safetensors" if has_adapter else "model.safetensors")
    assert weights.is_file()
    assert len(losses(copy)) > len(before)
    (lacking,) = (line for line in printed.splitlines() if line.startswith("this run keeps the rules of "))
    for named, version in ((EIGHTH, "1.2.0"), (NINTH, "1.3.0"), (TENTH, "1.4.0")):
        assert (f"rules of {version}" in lacking) == (commit == named)
    assert ("the split of changed data" in lacking) == (commit not in (EIGHTH, NINTH, TENTH))
    assert ("KL budget" in lacking) == (run.startswith("align") and commit not in (NINTH, TENTH))
    assert ("going back to the last whole checkpoint" in printed) == (commit == FIRST and is_within)
    expected = json.loads((release / "losses.json").read_text())[run] if commit != FIRST else before
    assert losses(copy)[: len(expected)] == pytest.approx(expected, abs=0.05 if "bf16" in run else 1e-3)
    if commit in (NINTH, TENTH):
        assert_same_weights(weights, release / f"weights/{run}.safetensors")
    if commit == TENTH:
        rates = json.loads((release / "rates.json").read_text())[run]
        assert of_steps(copy, "train/learning_rate") == pytest.approx(rates, rel=0.01)


def test_a_resumed_run_names_every_rule_that_changes_more_than_speed_or_memory():
    assert {*Since.__members__} - {name for *_, names in CORRECTIONS for name in names.split()} == {
        *("SMALL_CPU_BATCHES", "FUSED_ADAPTERS", "DIVIDED_SCORING", "TREES_ON_GPUS", "SLOTS", "EPISODES_IN_SLOTS"),
        *("SCORED_ONCE", "VLLM_SCHEDULES", "BOUNDED_DIVERSITY", "CHOSEN_MEMORY", "RARE_EVALUATIONS"),
        *("SAMPLED_WINDOWS", "SEEN_ANSWERS", "SHARED_BEGINNINGS"),
    }


def test_a_stored_run_with_a_checker_keeps_its_linear_schedule(continued, no_curves):
    run, _ = continued(FIFTH, "align_checker_stopped")
    rates = [row["train/learning_rate"] for row in read_jsonl(run / "metrics.jsonl") if "step" in row]
    assert rates == pytest.approx([5e-4 * (12 - step) / 12 for step in range(12)])


def test_a_stored_run_samples_in_rounds_only_to_finish_its_iteration(continued, no_curves):
    run, _ = continued(FIFTH, "align_rounds_stopped")
    first, stopped, last = (len(read_jsonl(run / f"iterations/000{i}/samples.jsonl")) for i in (1, 2, 3))
    assert stopped < first == last == 4 * 16


def test_a_stored_run_keeps_its_step_control_and_its_discards(continued, no_curves):
    run, _ = continued(SIXTH, "align_defaults_stopped")
    last = json.loads((run / "iterations/0003/metrics.json").read_text())
    rows = read_jsonl(run / "iterations/0003/samples.jsonl")
    rewards = [math.nan if row["reward"] is None else row["reward"] for row in rows]
    selected = [i for i, row in enumerate(rows) if row["selected"]]
    of_selection = selection_kl(rewards, [i // 8 for i in range(len(rows))], selected)
    assert last["step_size/justified"] > of_selection + 0.01, "the low temperature counts"
    assert {row["discarded"] for row in rows if row["finish_reason"] == "length"} == {"no EOS"}


@pytest.mark.parametrize("commit", [SEVENTH])
def test_a_stored_run_keeps_its_responses_epochs_and_loss_if_its_command_is_repeated(raft):
    run = "align_defaults_stopped"
    task = "--model_name_or_path tiny --dataset_path prompts.jsonl --reward reward_lora/final --use_lora"
    raft(f"align {task} --resume auto --output_dir {run}")
    assert len(read_jsonl(Path(run, "iterations/0003/samples.jsonl"))) == 4 * 8
    assert losses(run) == pytest.approx(json.loads(Path("losses.json").read_text())[run], abs=1e-4)
    assert "kl_loss_coefficient: 0.0\n" in Path(run, "config.yaml").read_text()


@pytest.mark.parametrize("commit", [TENTH])
def test_a_stored_run_keeps_its_rates_and_its_second_try_if_its_command_is_repeated(raft):
    run = "align_checker_stopped"
    raft(" ".join([*json.loads(Path(run, "environment.json").read_text())["arguments"], "--resume auto"]))
    assert any(row.get("example_ids") for row in read_jsonl(Path(run, "iterations/0003/samples.jsonl")))
    assert_same_weights(f"{run}/final/adapter_model.safetensors", f"weights/{run}.safetensors")


def test_a_stored_reward_run_writes_a_contract_that_its_release_can_read(continued, no_curves):
    folders = (continued(TENTH, "reward_stopped")[0], RELEASES / TENTH / "reward_lora")
    written, released = (json.loads((folder / "final/reward_model.json").read_text()) for folder in folders)
    assert written.keys() == released.keys()


@pytest.mark.parametrize("commit", [TENTH])
def test_a_stored_model_keeps_the_tags_of_its_calls(raft):
    for model, has_tags in (("sft_lora/final", True), ("tiny", False)):
        shown = raft(f"preview --model_name_or_path {model} --dataset_path calls.jsonl")
        assert ("<calc>1 + 3</calc>" in shown) == has_tags


@pytest.mark.parametrize("commit", COMMITS)
def test_stored_models_and_runs_open(raft):
    raft("merge --adapter sft_lora/final --output_dir merged")
    raft("report align_complete sft_lora")
    assert "</html>" in Path("align_complete/report.html").read_text()
    raft("align --resume --output_dir align_complete --num_raft_iteration 4")
    assert json.loads(Path("align_complete/summary.json").read_text())["num_iterations"] == 4
    samples = Path("align_complete/held_out/0000.jsonl")
    lines = raft(f"score --dataset_path {samples} --reward_model_or_path reward_lora/final --reward_dtype fp32")
    scores = [json.loads(line)["score"] for line in lines.splitlines()]
    assert scores == pytest.approx([row["reward"] for row in read_jsonl(samples)], abs=1e-4)


@pytest.mark.parametrize("commit", COMMITS)
def test_the_last_checkpoint_of_a_stored_run_exports_as_its_final_model(raft):
    raft("export align_complete --output_dir exported")
    final, exported = (load_file(f"{name}/adapter_model.safetensors") for name in ("align_complete/final", "exported"))
    assert {name: value.tolist() for name, value in final.items()} == {k: v.tolist() for k, v in exported.items()}


@pytest.mark.parametrize("commit", [FOURTH])
def test_stored_runs_keep_their_split(raft):
    last = [f"prompts.jsonl:{line}" for line in range(len(read_jsonl(Path("prompts.jsonl"))) + 1)[-3:]]
    assert [row["prompt_id"] for row in read_jsonl(Path("align_complete/held_out/0000.jsonl"))] == last
    raft("evaluate align_complete --output_dir evaluated")
    assert [row["prompt_id"] for row in read_jsonl(Path("evaluated/responses.jsonl"))] == last * 2
    flags = "--dataset_path pairs.jsonl --validation_split_percentage 50 --num_probed_pairs 0 --reward_dtype fp32"
    raft(f"evaluate-reward --reward reward_lora/final {flags} --output_dir pairs")
    count = len(read_jsonl(Path("pairs.jsonl")))
    lines = [int(row["source"].rpartition(":")[2]) for row in read_jsonl(Path("pairs/scores.jsonl"))]
    assert lines == [*range(count // 2 + 1, count + 1)]


@pytest.mark.parametrize("commit", [SECOND])
def test_moved_models_are_recognised_by_their_contents(raft, tiny_reward_model, talkative_model):
    Path("models").mkdir()
    for name in ("tiny", "reward_lora"):
        shutil.move(name, "models")
    resume = "align --resume --output_dir align_stopped --model_name_or_path {} --reward {}"
    assert "contents differ" in raft(resume.format(talkative_model, "models/reward_lora/final"), 2)
    shutil.copytree(tiny_reward_model, "other/reward_lora/final")
    assert "contents differ" in raft(resume.format("models/tiny", "other/reward_lora/final"), 2)
    assert "(+2 optimizer steps" in raft(resume.format("models/tiny", "models/reward_lora/final"))


@pytest.mark.parametrize("commit", [SECOND])
@pytest.mark.parametrize("num_common", [0, 2])
def test_changed_held_out_prompts_are_paired_by_prompt(raft, num_common):
    held, run = Path("held.jsonl"), Path("align_stopped")
    write_jsonl(held, [{"prompt": "Something new"}, *read_jsonl(held)[:num_common]])
    assert "held-out prompts changed" in raft(f"align --resume --output_dir {run} --changed_inputs accept")
    reward = json.loads((run / "summary.json").read_text())["held_out_reward"]
    assert reward["num_prompts"] == (run / "before_after.md").read_text().count("\n## ") == num_common
    if num_common:
        before, after = ([row["reward"] for row in read_jsonl(run / f"held_out/000{i}.jsonl")] for i in (0, 3))
        assert (reward["initial"], reward["final"]) == pytest.approx((sum(before[:2]) / 2, sum(after[1:]) / 2))


def test_runs_on_the_first_prompts_find_them(tmp_path):
    text = (RELEASES / FIRST / "align_function_stopped/config.yaml").read_text()
    (tmp_path / "config.yaml").write_text(text.replace(" prompts.jsonl", " data/prompts/train.jsonl"))
    named, resume = "--dataset_path data/prompts/train.jsonl", f"--resume --output_dir {tmp_path}"
    for flags, count in (
        (resume, 384),
        (f"{resume} {named}", 384),
        (f"--config {tmp_path}/config.yaml", 384),
        (named, 174),
    ):
        assert len(read_jsonl(Path(parse(AlignConfig, flags.split(), prog="").raft.dataset_path))) == count


@pytest.mark.parametrize("commit", [FIRST])
def test_a_later_format_is_refused(raft):
    Path("sft_text_stopped/environment.json").write_text('{"raft": "9", "format": 99}')
    assert "has format 99" in raft("sft --resume --output_dir sft_text_stopped", 2)


@pytest.mark.parametrize("commit", [FIRST])
@pytest.mark.parametrize("model", ["tiny", "absent"])
def test_plans_take_the_first_flags_and_have_the_first_keys(raft, model):
    shape = "hidden_size=8 num_hidden_layers=1 intermediate_size=16 num_attention_heads=2 vocab_size=500"
    flags = f"--no_probe --probe_seconds 1 --model_shape {shape} --dtype fp32 --json"
    plan = json.loads(raft(f"plan sft --model_name_or_path {model} --dataset_path chats.jsonl {flags}"))
    assert plan["parts"]["policy: weights"] == 4 * (2 * 500 * 8 + 4 * 8 * 8 + 3 * 8 * 16 + 3 * 8)
    assert (plan["disk_free"], plan["seconds"]) == (plan["free_disk"], {})


@pytest.mark.parametrize("commit", [FIRST])
def test_scores_of_pairs_have_both_names_unless_one_is_data(raft):
    command = "evaluate-reward --dataset_path pairs.jsonl --reward my_rewards.py:short --output_dir"
    for rest in ("out --num_probed_pairs 2", "out", "."):
        raft(f"{command} {rest}")
    assert Path("out/pairs.jsonl").read_text() == Path("out/scores.jsonl").read_text()
    assert Path("pairs.jsonl").read_text() == (RELEASES / FIRST / "pairs.jsonl").read_text()


@pytest.mark.slow
def test_the_first_reward_model_gives_its_recorded_scores_on_the_prepared_base(tmp_path, monkeypatch):
    if reason := hub.unreachable():
        pytest.skip(reason)
    monkeypatch.chdir(tmp_path)
    shutil.copytree(ROOT / "data/reward_model", "old")
    example = json.loads(Path("old/reward_model.json").read_text())["examples"][0]
    write_jsonl(Path("one.jsonl"), [{"prompt": example["messages"], "response": example["chosen"]}])
    score = "score --dataset_path one.jsonl --reward_model_or_path old --reward_dtype fp32 --no_reward_self_test"
    assert "`raft prepare` writes it" in run_apart(score, 2)
    run_apart("prepare")
    assert "is there already" in run_apart("prepare")
    assert json.loads(run_apart(score))["score"] == pytest.approx(example["chosen_score"], abs=1e-3)
    shutil.rmtree("output_models")
