"""Every command that takes a run gives the same answer after everything that ordinarily happens to one."""

import io
import json
import os
import re
import shlex
import shutil
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import pytest
from safetensors.numpy import load_file

import raft
from raft.algorithms.loop.config import AlignConfig
from raft.cli.arguments import parse
from raft.cli.main import main
from raft.runs.files import read_jsonl, write_jsonl
from tests.conftest import skip_curves
from tests.evaluation.test_verdict import data_of
from tests.other_programs.test_services import server  # noqa: F401

LORA = "--use_lora --learning_rate 0.01 --dtype fp32 --lr_scheduler_type constant --report_to none"
LORA += " --skip checks report"
SPLIT, SHORT = "--validation_split_percentage 25", "--output_max_length 4"
ALIGN = (
    f"align {LORA} {SPLIT} {SHORT} --model_name_or_path base --dataset_path rows.jsonl --reward own.py:length "
    "--raft_batch_size 2 --num_samples_per_prompt 2 --temperature 0.7 --eval_temperature 0 --no_discard_unfinished "
    "--kl_num_responses 0 --num_train_epochs 1"
)


def run(line, code=0):
    with redirect_stdout(text := io.StringIO()), redirect_stderr(text):
        assert main(shlex.split(line)) == code, text.getvalue()
    return text.getvalue()


def rows_of(name, count):
    return [{"prompt": f"{name} {i}", "chosen": "fox" * (i + 1), "rejected": "dog"} for i in range(count)]


class Places(NamedTuple):
    data: str = "."
    run: str = "out/run"
    merged: str = ""

    @property
    def model(self):
        return self.merged or self.run


# ------------------------------------------------------------------ what happens, from inside the project


def moved_and_linked():
    os.chdir("..")
    os.rename("project", "there")
    os.symlink("there/out/run", "latest")
    return Places("there", "latest")


def renamed():
    os.renames("out/run", "archive/old/first")
    return Places(run="archive/old/first")


def merged_and_copied():
    run("merge --adapter out/run/final --output_dir served --dtype fp32")
    os.chdir("..")
    shutil.copytree("project", "copy")
    write_jsonl(Path("project/rows.jsonl"), rows_of("other", 20))
    return Places("copy", "copy/out/run", merged="copy/served")


def resumed_and_renamed():
    shutil.rmtree("out/run")
    os.rename("out/half", "out/run")
    run("align --resume --output_dir out/run --num_raft_iteration 2")
    return renamed()


def reordered():
    write_jsonl(Path("rows.jsonl"), rows_of("old", 20)[::-1])
    return Places()


def extended():
    write_jsonl(Path("rows.jsonl"), rows_of("new", 3) + rows_of("old", 20))
    return Places()


# ------------------------------------------------------------------ what the commands say


def old_responses(file):
    return sorted(
        [str(row["prompt"]), row["response"]] for row in read_jsonl(Path(file)) if "old" in str(row["prompt"])
    )


def weights(folder):
    return [float(tensor.sum()) for file in Path(folder).glob("*.safetensors") for tensor in load_file(file).values()]


def of_the_model(at):
    """Ask the commands that need only the model, or its samples."""
    fixed = f"--dataset_path {at.data}/fixed.jsonl"
    run(f"sample --model_name_or_path {at.model} {fixed} {SHORT} --output_file sampled.jsonl")
    yield "sample", old_responses("sampled.jsonl")
    with patch("sys.stdin", io.StringIO("Hello\n")):
        yield "chat", re.search(r'"text": ".*?",', run(f"chat {at.model} {SHORT} --temperature 0 --json"))[0]
    run(f"compare {at.data}/base {at.model} {fixed} --max_new_tokens 4 --output_file compared.json")
    yield "compare", re.findall(r'"text": .*', Path("compared.json").read_text())
    samples = {
        "own": (at.model, f"{at.data}/samples.jsonl"),
        "initial": (f"{at.data}/base", f"{at.run}/iterations/0001/selected.jsonl"),
    }
    for name, (model, file) in samples.items():
        printed = run(
            f"sft {LORA} --model_name_or_path {model} --dataset_path {file} --max_steps 1 --output_dir {name}"
        )
        assert "are fitted as they were sampled" in printed
        yield f"sft on {name} samples", round(raft.Run(name).metrics("step")[0]["train/loss"], 3)
    run(f"merge --adapter {at.run}/final --output_dir merged")
    yield "merge", weights("merged")
    run(f"export {at.run} --output_dir exported")
    yield "export", weights("exported")
    yield "Run.load", sum(weight.sum().item() for weight in raft.Run(at.run).load()[0].parameters())


def of_the_records(at):
    yield "drift", run(f"drift {at.run}").replace(at.run, "RUN")
    run(f"report {at.run}")
    yield "report", data_of(Path(at.run, "report.html").read_text())["runs"][0]["measures"]


def of_the_held_out_rows(at, endpoint):
    run(f"evaluate {at.run} --output_dir evaluated")
    yield "evaluate", old_responses("evaluated/responses.jsonl")
    run(f"evaluate {at.run} --config {at.run}/config.yaml --output_dir evaluated")
    yield "evaluate with its config", old_responses("evaluated/responses.jsonl")
    data = f"--dataset_path {at.data}/rows.jsonl {SPLIT} {SHORT}"
    run(f"sample --model_name_or_path {at.run} {data} --num_samples_per_prompt 1 --output_file training.jsonl")
    yield "sample its training rows", [prompt for prompt, _ in old_responses("training.jsonl")]
    pairs = f"--dataset_path {at.data}/rows.jsonl {SPLIT} --num_probed_pairs 0"
    run(f"evaluate-reward --reward {at.data}/out/rm/final {pairs} --output_dir pairs")
    rows = read_jsonl(Path(at.data, "rows.jsonl"))
    scored = (rows[int(row["source"].rpartition(":")[2]) - 1] for row in read_jsonl(Path("pairs/scores.jsonl")))
    yield "evaluate-reward", sorted(row["prompt"] for row in scored if "old" in row["prompt"])
    run(f"compare {at.run} {endpoint} --output_file served.json")
    yield "compare with a server", re.findall(r"old \d+", Path("served.json").read_text())


def of_training(at, has_changed):
    """With other rows, these commands cannot give the same model, and must say why."""
    config = f"--config {at.run}/config.yaml"
    assert ("rows.jsonl has changed" in run(f"align {config} --output_dir again")) == has_changed
    resume = f"align {config} --resume auto --num_raft_iteration 3"
    if has_changed:
        assert "--dataset_path: contents differ" in run(resume, 2)
    run(resume + " --changed_inputs accept" * has_changed)
    yield "held out after --resume", [prompt for prompt, _ in old_responses(f"{at.run}/held_out/0003.jsonl")]
    if not has_changed:
        yield "a new run from its config", weights("again/final")
        yield "--resume", weights(f"{at.run}/final")


def answers(at, endpoint, has_changed=False, only_of_rows=False):
    parts = [] if only_of_rows else [of_the_model(at), of_the_records(at)]
    parts += [of_the_held_out_rows(at, endpoint), of_training(at, has_changed)]
    return {command: answer for part in parts for command, answer in part}


@pytest.fixture
def endpoint(server):  # noqa: F811
    server.answer = lambda body: (200, {"choices": [{"message": {"content": "fox"}, "finish_reason": "stop"}]}, {})
    return f"llm:{server.url}/v1,model=served"


@pytest.fixture(autouse=True)
def expected(made_once, talkative_model, endpoint, tmp_path, monkeypatch):
    """The answers of the untouched project, a copy of which is the working directory."""

    def train(directory):
        shutil.copytree(talkative_model, tmp_path / "first/base")
        monkeypatch.chdir(tmp_path / "first")
        Path("own.py").write_text("def length(responses): return [len(text) for text in responses]")
        for name, count in {"rows": 20, "fixed": 3}.items():
            write_jsonl(Path(f"{name}.jsonl"), rows_of("old", count))
        run(f"{ALIGN} --num_raft_iteration 1 --output_dir out/half")
        run(f"{ALIGN} --num_raft_iteration 2 --output_dir out/run")
        brief = "--max_steps 1 --score_head_init small"
        run(f"reward {LORA} {SPLIT} {brief} --model_name_or_path base --dataset_path rows.jsonl --output_dir out/rm")
        cold = f"{SHORT} --temperature 0.7 --top_k 5"
        run(f"sample --model_name_or_path out/run --dataset_path fixed.jsonl {cold} --output_file samples.jsonl")
        shutil.copytree(".", directory, dirs_exist_ok=True)
        (directory / "answers.json").write_text(json.dumps(answers(Places(), endpoint)))
        shutil.rmtree(tmp_path / "first")

    skip_curves(monkeypatch)
    monkeypatch.chdir(shutil.copytree(made_once("stored-run-table", train), tmp_path / "project"))
    return json.loads(Path("answers.json").read_text())


@pytest.mark.parametrize("event", [moved_and_linked, merged_and_copied, resumed_and_renamed, reordered, extended])
def test_every_command_gives_the_same_answer(event, expected, endpoint):
    assert all(expected.values()), expected
    # To the commands that do not read the rows, one change of them is like another.
    found = answers(event(), endpoint, has_changed=event in (reordered, extended), only_of_rows=event is reordered)
    assert found == {command: expected[command] for command in found}


def test_the_samples_of_another_model_stay_plain_texts():
    shutil.rmtree("out/run")
    os.rename("out/half", "out/run")  # the path that the samples name
    line = f"sft {LORA} --model_name_or_path out/run --dataset_path samples.jsonl --max_steps 1 --output_dir other"
    assert "which is not the model in training" in run(line)


def place_of(config, *flags):
    return parse(AlignConfig, ["--config", str(config), "--resume", "auto", *flags], prog="").run.output_dir


@pytest.mark.parametrize("is_recorded", [True, False], ids=["recorded", "only in the arguments"])
def test_an_output_dir_that_the_user_chose_is_obeyed(is_recorded):
    config = Path(renamed().run, "config.yaml")
    environment = config.with_name("environment.json")
    if not is_recorded:  # as up to format 8
        record = json.loads(environment.read_text()) | {"arguments": ["--output_dir=out/run"]}
        del record["output_dir"]
        environment.write_text(json.dumps(record))
    assert place_of(config) == str(config.parent)
    assert place_of(config, "--dataset_path", shutil.copy("rows.jsonl", "moved.jsonl")) == str(config.parent)
    config.with_name("other.yaml").write_text(re.sub(r"\bseed: \d+", "seed: 7", config.read_text()))
    assert place_of(config.with_name("other.yaml")) == "out/run"
    assert place_of(config, "--seed", "7") == "out/run", "another seed means a new run"
    assert place_of(config, "--output_dir", "out/run") == "out/run"
    for edited in (config.with_name("second.yaml"), config):
        edited.write_text(config.read_text().replace("out/run", "out/second"))
        assert place_of(edited) == "out/second"


def test_a_copy_says_that_its_config_names_the_original(capsys):
    assert place_of(shutil.copytree("out/run", Path("out/copy")) / "config.yaml") == "out/run"
    assert "To continue out/copy, pass it as --output_dir" in capsys.readouterr().err


def test_a_project_with_its_own_data_does_not_continue_the_run_of_its_config(tmp_path, monkeypatch):
    shutil.copy("rows.jsonl", "..")
    os.chdir("..")
    assert place_of("project/out/run/config.yaml") == "out/run"
    os.chdir("project/base")  # as the scripts do, which run in the repository
    monkeypatch.setenv("RAFT_CALLER_DIR", str(tmp_path))
    assert place_of(tmp_path / "project/out/run/config.yaml") == str(tmp_path / "out/run")


def test_a_repeated_command_keeps_the_data_that_it_found_next_to_its_config():
    os.chdir("..")
    line = "align --config project/out/half/config.yaml --output_dir job --resume auto"
    run(line)
    write_jsonl(Path("rows.jsonl"), rows_of("other", 20))
    run(f"{line} --num_raft_iteration 2")
    assert weights("job/final") == weights("project/out/run/final")
