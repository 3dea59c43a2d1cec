"""All commands read a task alike: the same prompt tokens, the same held-out rows, and the same hidden answers."""

import json
import sqlite3
from functools import cache
from pathlib import Path

import pytest
import yaml
from transformers import AutoTokenizer

import raft
from raft.cli.main import main
from raft.core.config_files import flattened
from raft.core.errors import UserError
from raft.core.resources import located
from raft.rewards.sql.rule import Sql
from raft.rollout.episodes.episodes import Episodes
from raft.rollout.samplers.model_sampler import ModelSampler
from raft.runs.files import read_jsonl, write_jsonl
from tests.processes import ROOT

CODE = """
def short(responses): return [-len(text) for text in responses]
def with_input(responses, input): return [sum(map(ord, a + b)) for a, b in zip(responses, input)]
def with_query(responses, query): return [sum(map(ord, a + b)) for a, b in zip(responses, query)]
"""
OF_THE_TASK = (
    *("dataset_path", "columns", "prompt_template", "sql_schema", "system", "template", "chat_template_kwargs"),
    *("reward", "tools", "environment", "max_turns"),
)
SMALL = {"model_name_or_path": "model", "dtype": "fp32", "output_max_length": 2, "validation_split_percentage": 25}
SMALL |= {"num_raft_iteration": 1, "raft_batch_size": 9, "num_samples_per_prompt": 2, "kl_num_responses": 0}
BARE_RUN = "--learning_rate 0 --num_train_epochs 1 --perplexity_num_texts 0 --drift_false_alarms 0 --skip best"
FILES = [*(ROOT / "scripts/configs").rglob("*.yaml"), *(ROOT / "benchmarks/tasks").glob("*.yaml")]
SHIPPED = {str(file.relative_to(ROOT)): flattened(yaml.safe_load(file.read_text())) for file in sorted(FILES)}
SHIPPED = {name: flags for name, flags in SHIPPED.items() if flags.keys() & {"reward", "reward_model_or_path"}}
QUESTIONS = [{"question": f"What is {i} + 1?", "answer": str(i + 1)} for i in range(12)]
PUBLISHED = {
    "banking77": [{"text": f"Card {i} is lost", "category": "ab"[i % 2]} for i in range(12)],
    "geoquery": [{"question": f"Lakes over {i}?", "query": f"SELECT a FROM t WHERE a > {i}"} for i in range(12)],
    "wikisql": [{"schema": "t(a)", "question": f"Over {i}?", "database": "geography.sqlite", "answer": [[i]]}
                for i in range(12)],
    "commongen": [{"words": f"dog, {i}", "concepts": ["dog"]} for i in range(12)],
    "mbpp": [{"text": f"Return {i}.", "code": "pass", "test_list": [f"assert f() == {i}"]} for i in range(12)],
    "minimal": [{"problem": row["question"], "answer": row["answer"]} for row in QUESTIONS],
}  # fmt: skip


@pytest.fixture(autouse=True)
def work(talkative_model, tmp_path, monkeypatch, no_reports, rough_probes):
    monkeypatch.chdir(tmp_path)
    Path("model").symlink_to(talkative_model)
    Path("own.py").write_text(CODE)
    monkeypatch.setattr(Sql, "_run", cache(Sql._run))  # each query takes a process, and the commands repeat them


@pytest.fixture
def asked(monkeypatch):
    """Record the tokens of the prompts that models answer, by the purpose of the draw and the row."""
    found = {}

    def recording(sample):
        def record(self, prompts, k, params, draw):
            found.setdefault(draw.purpose, {}).update({prompt.source: [*prompt.tokens] for prompt in prompts})
            return sample(self, prompts, k, params, draw)

        return record

    for kind in (ModelSampler, Episodes):
        monkeypatch.setattr(kind, "sample", recording(kind.sample))
    return found


def previewed(capsys, *flags):
    capsys.readouterr()
    assert main(["preview", "--json", *flags]) == 0
    return [json.loads(line) for line in capsys.readouterr().out.splitlines()[:-1]]


def prompts_of_all_commands(rows, settings, asked, capsys):
    """Check that the commands agree on a task, and return the text of its first prompt."""
    write_jsonl(Path("rows.jsonl"), rows)
    Path("task.yaml").write_text(yaml.safe_dump(settings | SMALL | {"dataset_path": "rows.jsonl"}))

    def tokens_of(*command):
        asked.clear()
        assert main([*command, "--config", "task.yaml"]) == 0
        return dict(asked)

    of_run = tokens_of("align", "--output_dir", "run", *BARE_RUN.split())
    held_out = of_run.pop("held_out")
    training = of_run.pop("sampling")
    assert of_run.get("second_try", {}).items() <= training.items()
    assert (len(training), len(held_out)) == (9, 3)
    assert [*tokens_of("sample", "--output_file", "samples.jsonl").values()] == [training]
    probed = tokens_of("probe", "--probe_prompts", "all", "--probe_samples", "2", "--probe_temperature", "0")
    assert [*probed.values()] == [training]
    assert tokens_of("evaluate", "model", "--output_dir", "out") == {"held_out": held_out}
    shown = {row["source"]: row["token_ids"] for row in previewed(capsys, "--config", "task.yaml")}
    assert shown == training | held_out
    return AutoTokenizer.from_pretrained("model").decode(shown["rows.jsonl:1"])


def small_tasks():
    """Reduce each shipped config to its task, with twelve rows. A function stands in for models and sandboxes."""
    tasks = {}
    for name, flags in SHIPPED.items():
        task = {flag: flags[flag] for flag in OF_THE_TASK if flag in flags}
        rewards = task.get("reward", ["model"])
        if not all(text.startswith(("rule:", "raft.")) for text in rewards) or rewards == ["rule:code"]:
            task["reward"] = ["own.py:short"]
        else:  # the tiny model is never right, and a run needs rewards that differ
            task |= {"reward": [*rewards, "own.py:short"], "discard_wrong": False}
        tasks.setdefault(repr(task), pytest.param(name, task, id=name))
    return [*tasks.values()]


@pytest.mark.parametrize(("name", "task"), small_tasks())
def test_commands_agree_on_a_shipped_task(name, task, asked, capsys):
    path = task.get("dataset_path", "")
    rows = PUBLISHED.get(Path(name).stem.partition("_")[0], QUESTIONS)
    path = "raft:requests" if name.endswith("snips.yaml") else path
    if path.startswith(("raft:", "data/arithmetic")):
        rows = read_jsonl(Path(located(path)) if path.startswith("raft:") else ROOT / path)[:12]
    for row in (row for row in rows if "tools" in row):  # the tiny model's context holds only one
        called = [call["name"] for call in row["answers"]]
        row["tools"] = sorted(row["tools"], key=lambda tool: tool["function"]["name"] not in called)[:1]
    with sqlite3.connect("geography.sqlite") as database:
        database.executescript("CREATE TABLE t(a); INSERT INTO t VALUES (20);")
    database.close()
    assert "SELECT a FROM" not in prompts_of_all_commands(rows, task, asked, capsys)


@pytest.mark.parametrize("name", SHIPPED)
def test_preview_takes_a_shipped_config_as_it_is(name, capsys):
    row = {"problem": "1 + 1?", "question": "1 + 1?", "schema": "t(a)", "answer": "2", "test_list": ["assert f()"]}
    row |= {"words": "dog", "concepts": ["dog"]}
    write_jsonl(Path("rows.jsonl"), [row | {"prompt": "1 + 1?", "text": "1 + 1?", "category": "a", "code": "pass"}])
    assert previewed(capsys, "rows.jsonl", "--config", str(ROOT / name), "--model_name_or_path", "model")


def texts_of_sft(capsys):
    rows = previewed(capsys, "--config", "task.yaml", "--stage", "sft")
    return [AutoTokenizer.from_pretrained("model").decode(row["token_ids"]) for row in rows]


@pytest.mark.parametrize("column", ["instruction", "prompt"])
def test_the_input_of_an_instruction_stays_if_a_reward_reads_it(column, asked, capsys):
    rows = [{column: f"Summarise {i}.", "input": f"Order {i} is late.", "output": "Late."} for i in range(12)]
    prompt = prompts_of_all_commands(rows, {"reward": "own.py:with_input"}, asked, capsys)
    assert "Summarise 0. Order 0 is late." in " ".join(prompt.split())
    assert texts_of_sft(capsys)[0].startswith(prompt)


def test_an_input_among_the_reference_columns_is_hidden(asked, capsys):
    hiding = {"reference_columns": ["input"]}
    rows = [{"prompt": f"Summarise {i}.", "input": f"Order {i} is late."} for i in range(12)]
    assert "late" not in prompts_of_all_commands(rows, {"reward": "own.py:with_input", **hiding}, asked, capsys)


def test_a_query_that_a_function_checks_against_is_hidden_everywhere(asked, capsys):
    rows = [{"question": f"Lakes over {i}?", "query": f"SECRET {i}", "response": "Two."} for i in range(12)]
    prompt = prompts_of_all_commands(rows, {"reward": "own.py:with_query", "system": "Be brief."}, asked, capsys)
    assert "SECRET" not in prompt
    assert texts_of_sft(capsys)[0].startswith(prompt)
    scored = raft.score(dataset_path="rows.jsonl", reward="own.py:with_query", system="Be brief.")
    assert "SECRET" not in str(scored[0]["prompt"])


@pytest.mark.parametrize("column", ["question", "prompt"])
def test_the_single_steps_take_the_config_and_build_each_prompt_once(column, asked, capsys):
    rows = [{column: f"What is {i} + 1?", "answer": str(i + 1)} for i in range(12)]
    settings = {"reward": "own.py:short", "prompt_template": f"Be exact: {{{column}}}"}
    prompts_of_all_commands(rows, settings, asked, capsys)
    files = ["--dataset_path", "samples.jsonl", "--output_file", "scored.jsonl"]
    assert main(["score", "--config", "task.yaml", *files]) == 0
    assert main(["select", "--dataset_path", "scored.jsonl", "--output_file", "selected.jsonl"]) == 0
    shown = previewed(capsys, "selected.jsonl", "--config", "task.yaml", "--stage", "sft")
    texts = [AutoTokenizer.from_pretrained("model").decode(row["token_ids"]) for row in shown]
    assert [text.count("Be exact: ") for text in texts] == [1] * 9


@pytest.mark.parametrize("column", ["Question", "problem", "text"])
def test_a_reward_gets_the_column_that_has_become_the_prompt(column):
    Path("more.py").write_text(f"def length(responses, {column.lower()}): return [len(x) for x in {column.lower()}]")
    flags = {"columns": ["prompt=text"]} if column == "text" else {}
    (row,) = raft.score([{column: "Why?", "response": "So."}], reward="more.py:length", **flags)
    assert row["score"] == 4


def test_an_empty_input_reaches_a_reward_as_a_text():
    rows = [{"instruction": "Go.", "input": text, "output": "a"} for text in ("b", "")]
    assert [row["score"] for row in raft.score(rows, reward="own.py:with_input")] == [97 + 98, 97]


def test_sft_keeps_both_classes_of_a_label_that_a_rule_checks(capsys):
    write_jsonl(Path("rows.jsonl"), [{"text": f"Film {i}", "label": i % 2} for i in range(6)])
    task = {"dataset_path": "rows.jsonl", "prompt_template": "Good? {text}", "reward": "rule:exact,column=label"}
    Path("task.yaml").write_text(yaml.safe_dump(task | {"model_name_or_path": "model"}))
    assert len(texts_of_sft(capsys)) == 6


def test_columns_that_the_model_may_miss_are_named(capsys):
    Path("more.py").write_text("def length(responses, article): return [len(x) for x in article]")
    raft.score([{"prompt": "Summarise.", "article": "Long.", "response": "So."}], reward="more.py:length")
    assert "columns that the model does not see: article" in capsys.readouterr().err
    rows = [{"id": 1, "Tweet (EN)": "Hi", "response": "So."}]
    with pytest.raises(UserError, match=r"add --columns 'short=Tweet \(EN\)'"):
        raft.score(rows, reward="own.py:short", prompt_template="{id}: {Tweet (EN)}")
    (row,) = raft.score(rows, reward="own.py:short", prompt_template="{id}: {short}", columns=["short=Tweet (EN)"])
    assert "1: Hi" in str(row["prompt"])


def test_a_query_that_is_the_only_prompt_is_shown(asked, capsys):
    rows = [{"query": f"Lakes over {i}?"} for i in range(12)]
    assert "Lakes over 0?" in prompts_of_all_commands(rows, {"reward": "own.py:with_query"}, asked, capsys)


@pytest.mark.parametrize(
    ("row", "paths", "expected"),
    [
        ({"MESSAGE": "Hi", "Order No": 3.0}, ("message", "order_no"), "Hi\n\n3"),
        ({"Mail": {"parts": ["Hi", "there"]}}, ("mail.parts[0]", "Mail.parts.1"), "Hi\n\nthere"),
        ({"mail": {"body": "Hi", "title": None}}, ("mail.body", "mail.title"), "Hi"),
        ({"body": "Hi", "title": float("nan")}, ("body", "title"), "Hi"),
        ({"body": "", "title": " "}, ("body", "title"), None),
    ],
)
def test_templates_and_columns_read_a_row_alike(row, paths, expected, capsys):
    whole = {"MESSAGE": "a", "Order No": 1, "Mail": {"parts": ["a", "b"]}, "body": "a", "title": "b"}
    whole |= {"mail": {"body": "a", "title": "b"}}
    rows = [one | {"Reply": "Yes."} for one in (row, {name: whole[name] for name in row})]
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    joined = ["--columns", "response=reply", "prompt=" + "+".join(paths)]
    template = ["--columns", "response=reply", "--prompt_template", "Sort: " + "\n\n".join(f"{{{p}}}" for p in paths)]
    for flags, start in ((joined, ""), (template, "Sort: ")):
        shown = previewed(capsys, "rows.jsonl", "--model_name_or_path", "model", *flags)
        texts = [AutoTokenizer.from_pretrained("model").decode(one["token_ids"]) for one in shown]
        assert len(texts) == (2 if expected else 1)
        assert not expected or f"user\n{start}{expected}<|im_end|>" in texts[0]
