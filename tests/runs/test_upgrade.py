"""The runs, checkpoints, adapters and reward models in tests/releases open whole, and stopped runs continue."""

import io
import json
import os
import shutil
from collections import Counter
from contextlib import chdir, closing, redirect_stderr, redirect_stdout
from functools import cache
from pathlib import Path

import pytest
import yaml
from safetensors.torch import load_file, save_file

import raft as api
from raft.algorithms.loop.config import AlignConfig
from raft.cli.arguments import parse
from raft.cli.main import main
from raft.core import hub
from raft.core.config_files import flattened
from raft.core.errors import UserError
from raft.evaluation.verdict.comparison import Sources
from raft.runs.files import read_jsonl, write_jsonl
from raft.runs.stored_run import settings_of
from raft.runs.upgrade import FORMAT
from tests.processes import ROOT, Forked
from tests.releases.layouts import make

RELEASES = ROOT / "tests/releases"
FORMATS = {
    1: "e3029c6", 2: "d79b153", 3: "4e0ae99", 4: "839e3d97", 5: "13bec043", 6: "896c640c", 7: "1642f5d5",
    8: "44c89816", 9: "7c48bc65", 10: "d378c353", 11: "74bf0028", 12: "2144c53c",
}  # fmt: skip
STOPPED = [(n, path.name) for n, commit in FORMATS.items() for path in sorted(RELEASES.glob(f"{commit}/*_stopped"))]
NF4 = {"quant_type": "nf4", "blocksize": 64, "compress_statistics": True}
LAYOUTS = json.loads((RELEASES / "layouts/expected.json").read_text())


def raft(line, code=0):
    """Run a command line, and return what it prints."""
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(io.StringIO()) as errors:
        ended = main(line.split())
    assert ended == code, errors.getvalue()[-3000:]
    return errors.getvalue() + output.getvalue()


def copy_of(version, folder):
    """Copy stored runs, and make them newer than their inputs again: git keeps no times."""
    shutil.copytree(RELEASES / FORMATS.get(version, version), folder, dirs_exist_ok=True)
    for file in folder.glob("*/environment.json"):
        file.touch()
    return folder


@pytest.fixture
def enter(tmp_path, monkeypatch, no_curves):
    """Change into a copy of the folder of a format, or of ``layouts``."""

    def copy(version):
        monkeypatch.chdir(copy_of(version, tmp_path))

    return copy


def resume_line(run):
    shorter = "--num_train_epochs 2" if "_text_stopped" in run else ""  # of 40
    return f"{run.partition('_')[0]} --resume --output_dir {run} {shorter}"


@pytest.fixture(scope="module")
def continued(tmp_path_factory):
    """Continue a stopped run, once for all tests; return the copy of its directory, and what it has printed."""

    @cache
    def resume(version, run):
        folder = copy_of(version, tmp_path_factory.mktemp("release"))
        with chdir(folder):
            return folder / run, raft(resume_line(run))

    return resume


def losses(run):
    return [row["train/loss"] for row in read_jsonl(Path(run, "metrics.jsonl")) if {"step", "train/loss"} <= set(row)]


def settings(run):
    return flattened(yaml.safe_load(Path(run, "config.yaml").read_text()))


def contents(folder):
    return {path.relative_to(folder): path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def prompt_ids(file):
    return [row["prompt_id"] for row in read_jsonl(Path(file))]


def responses(file):
    return [(row["prompt_id"], row["response"], row["reward"]) for row in read_jsonl(file)]


def scores(rows, model):
    with redirect_stdout(io.StringIO()) as output:
        assert main(f"score --dataset_path {rows} --reward_model_or_path {model} --reward_dtype fp32".split()) == 0
    return [json.loads(line)["score"] for line in output.getvalue().splitlines()]


def weights_of(model):
    (file,) = Path(model).glob("*model.safetensors")
    return {name: value.tolist() for name, value in load_file(file).items()}


# ------------------------------------------------------------------ stopped runs


@pytest.mark.parametrize(("version", "run"), STOPPED)
def test_a_stopped_run_continues_and_loses_nothing(continued, no_curves, version, run):
    stored, (copy, printed) = RELEASES / FORMATS[version] / run, continued(version, run)
    assert weights_of(copy / "final")
    assert printed.count("upgrading this run from raft ") == (version < FORMAT)
    assert "was edited" not in printed
    assert json.loads((copy / "environment.json").read_text())["format"] == FORMAT
    assert "data_rules" not in settings(copy)

    before = losses(stored)
    assert losses(copy)[: len(before)] == before
    assert len(losses(copy)) > len(before)
    for file in stored.glob("iterations/*/metrics.json"):  # of the complete iterations
        assert contents(copy / file.parent.relative_to(stored)).items() >= contents(file.parent).items()
    for file in stored.glob("iterations/*/samples.jsonl") if version <= 3 or version >= 11 else ():
        assert responses(copy / file.relative_to(stored)) == responses(file)
    for file in stored.glob("held_out/*.jsonl"):
        assert (copy / "held_out" / file.name).read_bytes() == file.read_bytes()
        assert prompt_ids(max(copy.glob("held_out/*.jsonl"))) == prompt_ids(file)


@pytest.mark.parametrize(("version", "run"), STOPPED)
def test_a_stopped_run_keeps_its_settings(continued, no_curves, version, run):
    stated, now = settings(RELEASES / FORMATS[version] / run), settings(continued(version, run)[0])
    respelled = ("data_rules", "origins", "save_every_minutes", "reference_columns", "reward_model_or_path")
    stated = {name: value for name, value in stated.items() if value not in ("auto", None) and name not in respelled}
    changed = {name for name, value in stated.items() if now[name] != value and "raft.rollout." not in str(value)}
    assert changed <= ({"num_train_epochs"} if "_text" in run else set())
    if run.startswith("align"):  # it has no feature that its version lacked
        assert version >= 8 or now["kl_loss_coefficient"] == stated.get("kl_loss_coefficient", 0)
        assert version >= 10 or now["second_try"] == "false"


@pytest.mark.parametrize(
    ("version", "run"),
    [
        (2, "align_stopped"),
        (2, "dpo_stopped"),
        (2, "ppo_stopped"),
        (3, "align_candidates_stopped"),
        (3, "align_pool_stopped"),
        (3, "align_tools_stopped"),
        (4, "sft_split_stopped"),
        (5, "sft_split_stopped"),
        (8, "reward_stopped"),
        (9, "sft_tokens_stopped"),
        (9, "ppo_stopped"),
        (10, "dpo_stopped"),
        (11, "sft_stopped"),
        (11, "align_checker_stopped"),
        *((version, run) for version, run in STOPPED if version == 12),
    ],
)
def test_a_run_that_no_correction_concerns_takes_the_steps_of_its_own_version(continued, no_curves, version, run):
    """That needs its weights, its optimizer's state, its split and its place in the data."""
    expected = json.loads((RELEASES / FORMATS[version] / "losses.json").read_text())[run]
    if run == "align_checker_stopped":
        expected = expected[:4]  # the iterations that start after the resume also train on branches
    assert losses(continued(version, run)[0])[: len(expected)] == pytest.approx(expected, abs=1e-3)


def test_an_upgraded_run_is_not_upgraded_again_and_keeps_what_it_has_inherited(enter):
    enter(4)
    held_out = prompt_ids("align_complete/held_out/0000.jsonl")
    assert held_out == [f"prompts.jsonl:{line}" for line in range(len(read_jsonl(Path("prompts.jsonl"))) + 1)[-3:]]
    for iterations in (4, 5):
        printed = raft(f"align --resume --output_dir align_complete --num_raft_iteration {iterations}")
        assert ("upgrading" in printed) == (iterations == 4)
        assert prompt_ids(f"align_complete/held_out/000{iterations}.jsonl") == held_out
    trained = {name for file in Path("align_complete").glob("iterations/*/samples.jsonl") for name in prompt_ids(file)}
    assert not trained & {*held_out}
    raft("evaluate align_complete --output_dir evaluated")
    assert prompt_ids("evaluated/responses.jsonl") == held_out * 2


@pytest.mark.parametrize(("version", "run"), [(2, "align_stopped"), (4, "align_reference_stopped")])
@pytest.mark.parametrize("num_writes", range(4))
def test_a_kill_in_the_middle_of_an_upgrade_is_harmless(enter, continued, monkeypatch, version, run, num_writes):
    enter(version)
    written, replace = [], os.replace

    class Killed(BaseException):
        pass

    def replace_or_die(source, target):
        if run in str(target):
            if len(written) == num_writes:
                raise Killed
            written.append(Path(target).name)
        replace(source, target)

    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", replace_or_die)
        with pytest.raises(Killed):
            raft(resume_line(run))
    files = ["manifest.json", "environment.json", "config.yaml"]
    assert written == (["collected_2.jsonl", *files] if version == 2 else files)[:num_writes]
    raft(resume_line(run))
    assert weights_of(f"{run}/final") == weights_of(continued(version, run)[0] / "final")


@pytest.mark.parametrize(("version", "run"), [(7, "align_defaults_stopped"), (10, "align_checker_stopped")])
def test_a_job_can_repeat_its_first_command(enter, continued, version, run):
    enter(version)
    task = "align --model_name_or_path tiny --dataset_path prompts.jsonl --reward reward_lora/final --use_lora"
    arguments = json.loads(Path(run, "environment.json").read_text())["arguments"] if version == 10 else [task]
    raft(" ".join([*arguments, f"--resume auto --output_dir {run}"]))
    assert weights_of(f"{run}/final") == weights_of(continued(version, run)[0] / "final")


def resume_with_judge(run):
    """Check that a run asks for no answer that it has, and return its stopped iteration's samples, then and now."""
    (stopped,) = (path for path in Path(run, "iterations").iterdir() if not (path / "metrics.json").exists())

    def samples():
        keys = ("prompt_id", "response", "reward", "selected")
        return [[row[key] for key in keys] for row in read_jsonl(stopped / "samples.jsonl")]

    asked, before, is_finished = Counter(), samples(), (stopped / "metrics.json").exists
    with make.serving(lambda request: asked.update([(request["model"], is_finished())]), port=0) as port:
        for file in (Path(run, "config.yaml"), Path(run, "environment.json")):
            file.write_text(file.read_text().replace(f":{make.PORT}/", f":{port}/"))
        raft(resume_line(run))
    assert (asked["judge", False], asked["teacher", False]) == (1, 0), "only the test of the judge at the start"
    assert asked["judge", True] > 0
    return before, samples()


@pytest.mark.parametrize(
    ("run", "was_killed"),
    [*((name, False) for name in make.PAID), ("align_2_judge", True), ("align_8_judge", True)],
)
def test_no_answer_is_paid_for_twice(enter, tmp_path, monkeypatch, run, was_killed):
    enter("layouts")
    if was_killed:
        shutil.rmtree(f"{run}/checkpoints/000001-000005")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    # Its own version trained on low ties. With --no_discard_wrong, the changed rule would repeat the iteration.
    monkeypatch.setattr("raft.algorithms.loop.collector.skip_low_ties", lambda *_: None)
    before, after = resume_with_judge(run)
    assert after == before
    assert losses(run) == pytest.approx(LAYOUTS[run]["losses"], abs=1e-3)


@pytest.mark.parametrize("run", ["align_8_judge", "align_10_tools"])
def test_an_iteration_in_training_keeps_the_rows_that_would_be_skipped_today(enter, tmp_path, monkeypatch, run):
    """The first run has selected a tie at a low score, and the second a response that was cut off."""
    enter("layouts")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    before, after = resume_with_judge(run)
    assert after == before
    assert losses(run)[:8] == pytest.approx(LAYOUTS[run]["losses"][:8], abs=1e-3)


def test_a_repeated_iteration_skips_low_ties_and_keeps_the_scores_that_were_paid_for(enter, tmp_path, monkeypatch):
    enter("layouts")
    shutil.rmtree("align_8_judge/checkpoints/000001-000005")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    before, _ = resume_with_judge("align_8_judge")
    rows = read_jsonl(Path("align_8_judge/iterations/0002/samples.jsonl"))
    assert [row["reward"] or row["low_reward"] for row in rows] == [reward for _, _, reward, _ in before]
    assert [row["low_reward"] for row in rows if row["discarded"] == "tied at a low score"] == [3, 3]


# ------------------------------------------------------------------ inputs that have changed or moved


@pytest.mark.parametrize(("version", "run"), [(4, "align_reference_stopped"), (10, "sft_stopped")])
def test_an_upgrade_does_not_excuse_changed_data(enter, version, run):
    enter(version)
    file = Path(settings(run)["dataset_path"])
    write_jsonl(file, read_jsonl(file)[::-1])
    assert "--dataset_path: contents differ" in raft(resume_line(run), 2)
    assert contents(run) == contents(RELEASES / FORMATS[version] / run)


@pytest.mark.parametrize(
    ("version", "run", "file"),
    [(4, "sft_split_stopped", "chats.jsonl"), (3, "align_classifier_stopped", "classifier/model.safetensors")],
)
def test_a_run_without_a_record_of_its_files_refuses_newer_ones(enter, version, run, file):
    enter(version)
    if file.endswith(".jsonl"):
        write_jsonl(Path(file), read_jsonl(Path(file))[::-1])
    else:
        save_file({name: -value for name, value in load_file(file).items()}, file, {"format": "pt"})
    later = Path(run, "environment.json").stat().st_mtime + 3600
    os.utime(file, (later, later))
    assert "contents differ" in raft(resume_line(run), 2)
    assert "counts as unchanged" not in raft(f"{resume_line(run)} --changed_inputs accept")


def test_a_user_can_confirm_that_a_newer_file_is_unchanged_and_loses_no_work(enter, continued):
    enter(4)
    run = "align_reference_stopped"
    os.utime(f"{run}/environment.json", (0, 0))
    assert "Say which" in raft(resume_line(run), 2)
    assert "(+" in raft(f"{resume_line(run)} --changed_inputs unchanged"), "it continues inside the iteration"
    assert weights_of(f"{run}/final") == weights_of(continued(4, run)[0] / "final")


def test_an_upgrade_does_not_excuse_other_rows_in_memory(enter):
    enter(4)
    rows, flags = read_jsonl(Path("chats.jsonl")), {"output_dir": "run", "save_steps": 1, "skip": ["checks", "report"]}
    api.sft(model_name_or_path="tiny", dataset_path=rows[:4], max_steps=1, **flags)
    file = Path("run/environment.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": 10, "rules": 10}))
    with pytest.raises(UserError, match="contents differ"):
        api.sft(dataset_path=rows[4:], resume=True, **flags)


def test_samples_that_were_cut_short_are_not_taken_for_an_iteration(enter):
    enter(2)
    file = Path("align_stopped/iterations/0002/samples.jsonl")
    write_jsonl(file, read_jsonl(file)[:5])
    raft(resume_line("align_stopped"))
    assert len(read_jsonl(file)) == len(read_jsonl(Path("align_stopped/iterations/0001/samples.jsonl")))


def test_a_base_with_a_bare_name_is_found_from_another_folder(enter, monkeypatch):
    enter(7)
    Path("elsewhere").mkdir()
    monkeypatch.chdir("elsewhere")
    raft("export ../align_complete --output_dir exported")
    assert weights_of("exported") == weights_of("../align_complete/final")


def test_moved_models_are_recognised_by_their_contents(enter, tiny_reward_model, talkative_model):
    enter(2)
    Path("models").mkdir()
    for name in ("tiny", "reward_lora"):
        shutil.move(name, "models")
    resume = "align --resume --output_dir align_stopped --model_name_or_path {} --reward {}"
    assert "contents differ" in raft(resume.format(talkative_model, "models/reward_lora/final"), 2)
    shutil.copytree(tiny_reward_model, "other/reward_lora/final")
    assert "contents differ" in raft(resume.format("models/tiny", "other/reward_lora/final"), 2)
    assert "(+2 optimizer steps" in raft(resume.format("models/tiny", "models/reward_lora/final"))


@pytest.mark.parametrize("num_common", [0, 2])
def test_changed_held_out_prompts_are_paired_by_prompt(enter, num_common):
    enter(2)
    held, run = Path("held.jsonl"), Path("align_stopped")
    write_jsonl(held, [{"prompt": "Something new"}, *read_jsonl(held)[:num_common]])
    assert "held-out prompts changed" in raft(f"align --resume --output_dir {run} --changed_inputs accept")
    reward = json.loads((run / "summary.json").read_text())["held_out_reward"]
    assert reward["num_prompts"] == (run / "before_after.md").read_text().count("\n## ") == num_common
    if num_common:
        before, after = ([row["reward"] for row in read_jsonl(run / f"held_out/000{i}.jsonl")] for i in (0, 3))
        assert (reward["initial"], reward["final"]) == pytest.approx((sum(before[:2]) / 2, sum(after[1:]) / 2))


def test_only_a_resumed_run_of_the_first_format_gets_its_included_prompts(tmp_path):
    text = (RELEASES / FORMATS[1] / "align_function_stopped/config.yaml").read_text()
    (tmp_path / "config.yaml").write_text(text.replace(" prompts.jsonl", " data/prompts/train.jsonl"))
    for flags, count in ((f"--resume --output_dir {tmp_path}", 384), (f"--config {tmp_path}/config.yaml", 174)):
        assert len(read_jsonl(Path(parse(AlignConfig, flags.split(), prog="").raft.dataset_path))) == count


@pytest.mark.parametrize(
    ("others", "is_shown"), [("id,output", True), ("instruction,output", True), ("question,response", False)]
)
def test_a_marked_input_of_format_5_is_hidden_unless_it_is_the_prompt(enter, others, is_shown):
    enter(5)
    Path("rows.csv").write_text(f"input,{others}\nSECRET,Hi,Ho\n")
    stored = yaml.safe_load(Path("sft_lora/config.yaml").read_text())
    stored["reading"]["reference_columns"] = ["input?", "text?"]
    Path("config.yaml").write_text(yaml.safe_dump(stored))
    printed = raft("sft --config config.yaml --dataset_path rows.csv --validation_split_percentage 0 --output_dir run")
    assert ("not added to the prompt, because a reward reads it: input" not in printed) == is_shown


def test_a_later_format_is_refused(enter):
    enter(1)
    Path("sft_text_stopped/environment.json").write_text('{"raft": "9", "format": 99}')
    assert "has format 99" in raft("sft --resume --output_dir sft_text_stopped", 2)


def test_partial_credit_for_json_is_not_taken_for_an_f1(enter):
    enter(11)
    run, rule = Path("align_checker_stopped"), "rule:json,column=answer,partial=true"
    stored = (run / "config.yaml").read_text()
    (run / "config.yaml").write_text(stored.replace("my_rewards.py:rare,correct=1", rule))
    assert "from -1 to 0" in raft(f"{resume_line(run.name)} --changed_inputs accept", 2)

    # As a judge, the rule stored the fraction of wrong fields.
    (run / "config.yaml").write_text(stored.replace("judge: []", f'judge: ["{rule}"]'))
    assert Sources.of(settings_of(run)).judges["json"].measures_accuracy


# ------------------------------------------------------------------ finished runs and their models


@pytest.mark.parametrize("version", FORMATS)
def test_a_finished_run_reports_and_can_be_extended(enter, version):
    enter(version)
    raft("report align_complete sft_lora")
    assert "</html>" in Path("align_complete/report.html").read_text()
    raft("align --resume --output_dir align_complete --num_raft_iteration 4")
    assert json.loads(Path("align_complete/summary.json").read_text())["num_iterations"] == 4


@pytest.mark.parametrize("version", FORMATS)
def test_stored_models_open_without_a_write_so_their_folders_may_be_read_only(enter, version):
    enter(version)
    raft("merge --adapter sft_lora/final --output_dir merged")
    raft("export align_complete --output_dir exported")
    assert weights_of("exported") == weights_of("align_complete/final")
    samples = "align_complete/held_out/0000.jsonl"
    expected = pytest.approx([row["reward"] for row in read_jsonl(Path(samples))], abs=1e-4)
    assert scores(samples, "reward_lora/final") == expected
    raft("merge --adapter reward_lora/final --output_dir merged_reward")
    assert scores(samples, "merged_reward") == expected
    for run in ("sft_lora", "reward_lora", "align_complete"):
        assert contents(run) == contents(RELEASES / FORMATS[version] / run)


def test_evaluations_hold_out_the_rows_that_a_run_and_a_reward_model_did(enter):
    enter(4)
    raft("evaluate align_complete --output_dir evaluated")
    assert prompt_ids("evaluated/responses.jsonl") == prompt_ids("align_complete/held_out/0000.jsonl") * 2
    raft("merge --adapter reward_lora/final --output_dir merged")
    flags = "--dataset_path pairs.jsonl --validation_split_percentage 50 --num_probed_pairs 0 --reward_dtype fp32"
    count = len(read_jsonl(Path("pairs.jsonl")))
    for model in ("reward_lora/final", "merged"):
        raft(f"evaluate-reward --reward {model} {flags} --output_dir pairs")
        lines = [int(row["source"].rpartition(":")[2]) for row in read_jsonl(Path("pairs/scores.jsonl"))]
        assert lines == [*range(count // 2 + 1, count + 1)]


def test_a_reward_model_with_the_raw_template_passes_its_self_test_also_as_an_export(enter):
    """Format 3 put no space between prompt and response."""
    enter(3)
    example = json.loads(Path("reward_gpt2/final/reward_model.json").read_text())["examples"][0]
    write_jsonl(Path("one.jsonl"), [{"prompt": example["messages"], "response": example["chosen"]}])
    raft("merge --adapter reward_gpt2/final --output_dir merged")
    for model in ("reward_gpt2/final", "merged"):
        assert scores("one.jsonl", model) == pytest.approx([example["chosen_score"]], abs=1e-4)
    assert json.loads(Path("merged/reward_model.json").read_text())["rendering"]["raw_space"] == ""


@pytest.mark.parametrize("run", [name for name in LAYOUTS if name.startswith("reward")])
def test_a_reward_model_keeps_the_details_of_its_template(enter, run):
    enter("layouts")
    raft(f"merge --adapter {run}/final --output_dir merged")
    for model in (f"{run}/final", "merged"):
        assert scores(LAYOUTS[run]["rows"], model) == pytest.approx(LAYOUTS[run]["scores"], abs=1e-4)


@pytest.mark.parametrize(
    ("rendering", "message"),
    [([], "rendering: got"), ({"space": ""}, "rendering: got"), ({"raw_space": 1}, "rendering.raw_space: got 1")],
)
def test_invalid_details_are_refused(enter, rendering, message):
    enter(11)
    file = Path("reward_lora/final/reward_model.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | {"rendering": rendering}))
    assert f"{file}: {message}" in raft("score --dataset_path pairs.jsonl --reward reward_lora/final", 2)


def test_a_model_keeps_the_tags_of_its_calls(enter, continued):
    enter(10)
    raft("merge --adapter sft_lora/final --output_dir merged")
    raft("export sft_stopped --output_dir exported")
    shutil.copytree(continued(10, "sft_stopped")[0] / "final", "resumed")
    for model in ("sft_lora/final", "merged", "exported", "resumed", "tiny", "align_complete/final"):
        shown = raft(f"preview --model_name_or_path {model} --dataset_path calls.jsonl")
        assert ("<calc>1 + 3</calc>" in shown) == (model not in ("tiny", "align_complete/final")), model


@pytest.mark.filterwarnings("ignore:target_parameters=")  # the stored sft_9_up_proj names one that its base lacks
@pytest.mark.parametrize("run", [name for name in LAYOUTS if name.startswith("sft")])
def test_a_run_keeps_the_layers_that_it_has_trained(enter, run):
    enter("layouts")
    expected, final = LAYOUTS[run], weights_of(f"{run}/final")
    if "merged" in expected:
        raft(f"merge --adapter {run}/final --output_dir merged")
        merged = {name: value.double() for name, value in load_file("merged/model.safetensors").items()}
        assert merged.keys() == expected["merged"].keys()
        if run.endswith("4bit"):  # its version merged the same update into the base before quantisation
            nf4 = pytest.importorskip("bitsandbytes.functional")
            for name, value in load_file("models/llama/model.safetensors").items():
                if name.endswith("_proj.weight"):
                    merged[name] += value - nf4.dequantize_4bit(*nf4.quantize_4bit(value, **NF4))
        for name, value in merged.items():
            assert [value.sum().item(), value.norm().item()] == pytest.approx(expected["merged"][name], abs=1e-4), name
    raft(f"export {run} --output_dir exported")
    assert weights_of("exported") == final
    raft(f"sft --resume --output_dir {run} --max_steps 4")
    assert weights_of(f"{run}/final").keys() == final.keys()
    assert losses(run) == pytest.approx(expected["losses"], abs=1e-3)


@pytest.mark.parametrize("run", make.HEADS)
def test_a_reward_run_keeps_its_layers_and_the_token_that_it_scores(enter, run):
    enter("layouts")
    names, expected = weights_of(f"{run}/final").keys(), scores("rows_plain.jsonl", f"{run}/final")
    Path(run, "summary.json").unlink()  # or the export would copy the contract of final/
    raft(f"export {run} --output_dir exported")
    assert weights_of("exported").keys() == names
    assert scores("rows_plain.jsonl", "exported") == pytest.approx(expected, abs=1e-4)
    raft(f"reward --resume --output_dir {run} --max_steps 4")
    assert weights_of(f"{run}/final").keys() == names
    assert json.loads(Path(run, "final/reward_model.json").read_text())["score_token"] == "eos"


def test_an_export_gives_an_old_quantised_adapter_its_base(enter):
    enter("layouts")
    raft("export sft_8_4bit --output_dir exported")
    raft("merge --adapter exported --output_dir merged")
    base, merged = weights_of("models/llama"), weights_of("merged")
    assert merged["model.layers.0.mlp.up_proj.weight"] != base["model.layers.0.mlp.up_proj.weight"], "it has no adapter"
    assert merged["model.norm.weight"] == base["model.norm.weight"]


def test_an_adapter_on_a_router_does_not_count_as_an_old_layout(enter):
    enter("layouts")
    make.make_model("phimoe", "PhimoeConfig", {"num_local_experts": 4})
    raft(f"{make.SFT} --model_name_or_path models/phimoe --dataset_path chats.jsonl {make.ALL} router --output_dir run")
    raft("export run --output_dir exported")
    assert weights_of("exported") == weights_of("run/final")
    raft("sft --resume --output_dir run --max_steps 4")


@pytest.mark.slow
def test_the_first_reward_model_gives_its_recorded_scores_on_the_prepared_base(tmp_path, monkeypatch):
    def apart(line, code=0):
        with closing(Forked(("-m", "raft"), line.split(), directory=Path.cwd())) as process:
            ended, (output, errors) = process.wait(300), process.printed()
        assert ended == code, errors[-3000:]
        return errors if code else output

    if reason := hub.unreachable():
        pytest.skip(reason)
    monkeypatch.chdir(tmp_path)
    shutil.copytree(ROOT / "data/reward_model", "old")
    example = json.loads(Path("old/reward_model.json").read_text())["examples"][0]
    write_jsonl(Path("one.jsonl"), [{"prompt": example["messages"], "response": example["chosen"]}])
    score = "score --dataset_path one.jsonl --reward_model_or_path old --reward_dtype fp32 --no_reward_self_test"
    assert "`raft prepare` writes it" in apart(score, 2)
    apart("prepare")
    assert "is there already" in apart("prepare")
    assert json.loads(apart(score))["score"] == pytest.approx(example["chosen_score"], abs=1e-3)
    shutil.rmtree("output_models")
