"""The scoreboard measures its cells once, chooses on the validation rows, and writes what it has recorded."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.scoreboard import grpo, page, tasks, workspace
from benchmarks.scoreboard.__main__ import main
from benchmarks.scoreboard.record import Cell, Record
from benchmarks.tasks import fluency
from benchmarks.tasks.trial import ROOT
from raft.algorithms.loop.config import AlignConfig
from raft.cli.arguments import parse
from raft.cli.main import main as raft
from raft.core.settings import given_settings
from raft.runs.files import read_jsonl, write_jsonl

SHORT = ["--output_max_length=2", "--raft_batch_size=4", "--num_samples_per_prompt=2", "--num_eval_prompts=2"]
TINY = {"align": SHORT, "evaluate": ["--output_max_length=2"], "sft": ["--max_steps=1", "--kl_loss_coefficient=0"]}
TINY["reward"] = ["--max_steps=1", "--num_rows=20", "--spoiled_pairs=false", "--skip=checks"]
FOLDERS = ["--data=data", "--runs_dir=runs", "--page=pages/scoreboard.md"]


@pytest.fixture
def commands(tmp_path, monkeypatch, no_reports):
    """Run the commands in this process with tiny numbers, and list them."""
    called = []

    def run(folder, *words, version):
        called.append(words)
        with monkeypatch.context() as patch:
            patch.chdir(folder)
            assert raft([*words, *TINY.get(words[0], ())]) == 0
        return 3.0

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(workspace, "raft", run)
    monkeypatch.setattr(workspace, "NUM_EXAMPLES", 1)
    return called


@pytest.fixture
def record(commands):
    return Record(Path("pages/results/scoreboard.jsonl"))


@pytest.fixture
def wikisql(commands, talkative_model, monkeypatch):
    task = replace(tasks.TASKS["wikisql"], model=str(talkative_model), num_prompts=32, advice="Be brief.")
    monkeypatch.setitem(tasks.TASKS, "wikisql", task)
    row = {"schema": "t(a)", "database": "CREATE TABLE t (a);", "answer": "[[7]]", "gold_query": "SELECT a FROM t"}
    for part, count in {"train": 40, "validation": 2, "test": 3}.items():
        write_jsonl(Path(f"data/wikisql/{part}.jsonl"), [row | {"question": f"{part} {i}"} for i in range(count)])
    return [*FOLDERS, "--tasks=wikisql"]


def figures(scores):
    return {"score": sum(map(int, scores)) / len(scores), "scores": " ".join(scores)}


def test_it_measures_each_cell_once_and_names_those_older_than_the_code(wikisql, commands, record, capsys):
    flags = [*wikisql, "--methods", "untrained", "prompt", "sft", "raft"]
    main(flags)
    assert "| 0% | 0% | 0% | not yet run | 0%, 0% |" in Path("pages/scoreboard.md").read_text()
    tested = {name for name, result in record.read().items() if len(result.get("test", {}).get("scores", "")) == 5}
    assert tested == {f"wikisql {name}" for name in ("untrained", "prompt", "sft", "raft --seed=0", "raft --seed=1")}

    prompts = [row["question"] for row in read_jsonl(Path("runs/wikisql/train.jsonl"))]
    references = [row["messages"] for row in read_jsonl(Path("runs/wikisql/references.jsonl"))]
    assert [(user["content"], answer["content"]) for _, user, answer in references] == [
        (f"t(a)\n{prompt}", "SELECT a FROM t") for prompt in prompts
    ]
    assert "gold_query" not in Path("runs/wikisql/train.jsonl").read_text()
    assert all("--dtype=bf16" in words for words in commands if words[0] == "merge")

    commands.clear()
    cell = Cell.named("wikisql raft --seed=1")
    record.put(cell, record.get(cell) | {"code": "earlier"})
    main(flags)
    assert not commands
    assert capsys.readouterr().out.endswith("Older than the code, until you pass --renew: wikisql raft --seed=1\n")
    main([*flags, "--renew"])
    assert [words[0] for words in commands] == ["align", "merge", "evaluate"]
    assert "Older" not in capsys.readouterr().out
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(tasks.TASKS, "wikisql", replace(tasks.TASKS["wikisql"], advice="Be long."))
        main([*FOLDERS, "--tasks"])
    assert "--renew: wikisql untrained, wikisql prompt, wikisql sft" in capsys.readouterr().out

    commands.clear()
    main([*FOLDERS, "--trials", "wikisql raft --seed=0", "wikisql raft --raft_batch_size=16"])
    assert [words[0] for words in commands] == ["merge", "evaluate", "align", "merge", "evaluate"]
    assert {"--raft_batch_size=16", "--num_raft_iteration=2"} <= {*commands[2]}
    assert not any("test.jsonl" in word for words in commands for word in words)


def test_the_validation_rows_choose_the_prompt_and_the_settings_of_trl(wikisql, record, monkeypatch):
    validated = {"untrained": "00", "prompt advice": "10", "prompt examples": "11", "prompt both": "01"}
    validated |= {f"grpo --learning_rate={rate} --num_generations=8": "00" for rate in ("1e-05", "0.0001")}
    validated |= {"grpo --learning_rate=3e-05 --num_generations=8": "10"}
    for name, scores in validated.items():
        record.put(Cell.named(f"wikisql {name}"), {"validation": figures(scores)})
    origin = {"commit": "abc", "processor": "a CPU"}
    record.put(Cell.named("wikisql raft --seed=0"), origin | {"minutes": 6, "test": figures("111")})
    record.put(Cell.named("wikisql raft --seed=1"), origin | {"minutes": 8, "test": figures("110")})
    trained, evaluated = [], []

    def train(cell, model, rows, config, minutes, output):
        trained.append((cell.words, minutes))
        (output / "final").mkdir(parents=True)
        return {"trl": "9.9", "minutes": minutes}

    def evaluate(space, cell, model, part, *flags):
        evaluated.append((cell.words, part))
        return figures("11" if part == "validation" else "100")

    monkeypatch.setattr(grpo, "train", train)
    monkeypatch.setattr(workspace.Workspace, "evaluated", evaluate)
    main([*wikisql, "--methods", "prompt", "grpo"])
    winner = ("--learning_rate=3e-05", "--num_generations=4")
    assert trained == [(winner, 7)]
    assert evaluated == [(("examples",), "test"), (winner, "validation"), (winner, "test")]
    text = Path("pages/scoreboard.md").read_text()
    assert "| not yet run | 33% | not yet run | 33% | 100%, 67% |" in text
    assert "RAFT minus TRL's GRPO: +50.0" in text
    assert "TRL 9.9 had `--learning_rate=3e-05 --num_generations=4`" in text


def test_any_response_can_be_recorded(record):
    result = {"responses": ["one\u2028two\x85three"]}
    for name in ("sql sft", "sql raft"):
        record.put(Cell.named(name), result)
    assert record.get(Cell.named("sql sft")) == {"cell": "sql sft"} | result


def test_the_references_of_snips_are_calls(commands, record, talkative_model, monkeypatch):
    monkeypatch.setitem(tasks.TASKS, "snips", replace(tasks.TASKS["snips"], model=str(talkative_model)))
    tool = {"type": "function", "function": {"name": "f", "parameters": {"type": "object", "properties": {}}}}
    answers = [[{"name": "f", "arguments": {"a": 1}}], []]
    for part in ("train", "validation", "test"):
        rows = [{"query": f"{part} {i}", "tools": [tool], "answers": calls} for i, calls in enumerate(answers)]
        write_jsonl(Path(f"data/snips/{part}.jsonl"), rows)
    main([*FOLDERS, "--trials", "snips sft"])
    chats = [row["messages"] for row in read_jsonl(Path("runs/snips/references.jsonl"))]
    targets = {user["content"]: answer for user, answer in chats}
    assert targets["train 0"]["tool_calls"][0]["function"] == {"name": "f", "arguments": '{"a": 1}'}
    assert targets["train 1"] == {"role": "assistant", "content": "None of my tools can do that."}


def test_gsm8k_gives_each_method_its_time_and_only_sft_the_solutions(commands, record, talkative_model, monkeypatch):
    task = replace(tasks.TASKS["gsm8k-short"], model=str(talkative_model), num_test_rows=3)
    monkeypatch.setitem(tasks.TASKS, "gsm8k-short", task)
    monkeypatch.setattr(tasks, "NUM_VALIDATION", 2)
    for part in ("train", "test"):
        rows = [{"question": f"{part} {i}", "answer": "2+5 = <<2+5=7>>7\n#### 7"} for i in range(6)]
        write_jsonl(Path(f"data/gsm8k/{part}.jsonl"), rows)
    monkeypatch.setitem(TINY, "align", [*SHORT, "--num_raft_iteration=1"])
    main([*FOLDERS, "--trials", "gsm8k-short sft"])
    main([*FOLDERS, "--tasks=gsm8k-short", "--methods", "sft", "raft", "--seeds=0"])
    assert [words[0] for words in commands if "--max_minutes=60" in words] == ["sft", "align"]
    train, validation = (read_jsonl(Path(f"runs/gsm8k-short/{part}.jsonl")) for part in ("train", "validation"))
    assert sorted(row["question"] for row in train + validation) == [f"train {i}" for i in range(6)]
    assert {row["answer"] for row in train} == {"7"}
    assert read_jsonl(Path("runs/gsm8k-short/references.jsonl"))[0]["messages"][-1]["content"] == "2+5 = 7\n#### 7"
    assert record.get(Cell.named("gsm8k-short raft --seed=0"))["verdict"] == "unknown"
    assert "| not yet run |  |  |  | 0%<br><sub>tokens 2</sub> |" in Path("pages/scoreboard.md").read_text()


def test_a_pipeline_runs_its_first_stages_once(commands, record, talkative_model, tiny_reward_model, monkeypatch):
    task = tasks.TASKS["reviews"]
    pipeline = replace(task.pipeline, judge=str(tiny_reward_model))
    monkeypatch.setitem(tasks.TASKS, "reviews", replace(task, model=str(talkative_model), pipeline=pipeline))
    monkeypatch.setattr(tasks, "NUM_TEST", 4)
    monkeypatch.setattr(fluency, "MODEL", str(talkative_model))
    monkeypatch.setitem(TINY, "sft", [*TINY["sft"], "--num_rows=20", "--skip=checks"])
    monkeypatch.setitem(TINY, "align", [*SHORT, "--num_raft_iteration=1"])
    main([*FOLDERS, "--tasks=reviews", "--methods=raft"])
    assert [words[0] for words in commands] == ["sft", "reward", "align", "evaluate", "align", "evaluate"]
    assert not any("--use_lora" in words for words in commands)
    result = record.get(Cell.named("reviews raft --seed=1"))
    assert (result["verdict"], result["test"].keys() >= {"distinct-2", "fluent"}) == ("unknown", True)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--trials", "sql"], "--trials: got 'sql', expected a task, one of untrained"),
        (["--trials", "chess raft"], "--trials: got the task chess, expected one of sql"),
        (["--trials", "sql raft --raft_batch_size 16"], "expected flags of the form --name=value"),
        (["--trials", "sql grpo --learning_rate=1e-4"], "or --learning_rate=X and --num_generations=N"),
        (["--tasks", "snips"], "benchmarks/scoreboard.md lists the files"),
    ],
)
def test_a_mistake_is_named(commands, capsys, flags, message):
    with pytest.raises(SystemExit, match="2"):
        main([*FOLDERS, *flags])
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("task", tasks.TASKS)
def test_no_task_has_a_training_setting(task):
    config = parse(AlignConfig, ["--config", tasks.TASKS[task].config], prog="align")
    given = given_settings(config).without_default_run(AlignConfig.replaces_default_run)
    of_the_task = {"model_name_or_path", "dataset_path", "columns", "system", "prompt_template", "reward"}
    of_evaluation = {"eval_dataset_path", "eval_temperature", "eval_every_n_iterations"}
    assert given.keys() <= {*of_the_task, *of_evaluation, "output_max_length", "use_lora", "num_raft_iteration"}


def test_the_published_tables_are_those_of_the_record(tmp_path):
    files = ("README.md", "benchmarks/scoreboard.md")
    (tmp_path / "benchmarks/results").mkdir(parents=True)
    for name in files:
        shutil.copy(Path(ROOT, name), tmp_path / name)
    table = page.write(Record(Path(ROOT, "benchmarks/results/scoreboard.jsonl")), tmp_path / files[1])
    for name in files:
        assert table in Path(ROOT, name).read_text()
        assert (tmp_path / name).read_text() == Path(ROOT, name).read_text(), "run python -m benchmarks.scoreboard"
