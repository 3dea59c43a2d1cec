"""The restored helpers, members and arguments work when a program calls them as their release allowed."""

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from raft.onpolicy.candidates import Candidates
from raft.onpolicy.sampler_setup import resolve_merging
from raft.onpolicy.scoring import apply_discard_rules
from raft.tools.score import as_rivals

import raft
from raft.algorithms.registry import algorithm_of
from raft.cli.arguments import parse
from raft.core import versions
from raft.core.errors import UserError
from raft.data import sampled_text, thought_layout, tool_calls, tool_turns, turns
from raft.data.chat.templates import ConversationTemplate
from raft.data.dialogues import assistant, user
from raft.data.loading import load_rows
from raft.data.other_columns import OtherColumns
from raft.data.rows import Row
from raft.engine.build import sorts_by_length
from raft.environments.sessions import as_text
from raft.functional.diversity import distinct_n, repetition_share
from raft.onpolicy import skills
from raft.onpolicy.config import AlignConfig
from raft.onpolicy.setup import load_run
from raft.reports import probe_text
from raft.rewards import answer_check, answer_choices, answer_equality, llm_judge, sql_databases
from raft.rewards.answers.reading import Response
from raft.rewards.answers.values import read_value
from raft.rewards.builtin_rules import load_rule, start_rule
from raft.rewards.checkers import declared_by
from raft.rewards.columns import rule_reads
from raft.rewards.source import EpisodeCandidate
from raft.rollout import column, model_sampler, rollout
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.kinds import SamplerOptions
from raft.rollout.samples import Sample
from raft.runs.files import write_jsonl
from raft.stages.common import open_run
from raft.stages.onpolicy import RunReporter, started
from raft.stages.reward_config import PreferenceConfig
from raft.stages.reward_modeling import encode_data
from tests.processes import ROOT
from tests.thinkers import END, thinker


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def prompt_with(**columns):
    return Prompt("id", (user("Q"),), [1], columns)


def test_todays_calls_never_import_the_helpers():
    code = (
        "import sys; from raft.functional.diversity import distinct_n; import raft.core.versions; "
        "distinct_n([['a']], 1); sys.exit('raft.api.released_helpers' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)


def test_a_call_that_fits_no_release_gets_the_error_of_today():
    with pytest.raises(TypeError, match="unexpected keyword argument 'words'"):
        distinct_n(words=[["a"]])


def test_rules_of_formats():
    assert [versions.Since.OTHER_COLUMNS.applies(version) for version in (2, 3, None)] == [False, True, True]
    rules = versions.follows_data_rules(lambda config: versions.rules())
    assert rules(SimpleNamespace(reading=SimpleNamespace(data_rules=2))) == 2
    engine = SimpleNamespace(recomputes=True)
    with versions.following(2):
        assert sorts_by_length(engine)
    assert not sorts_by_length(engine)


def test_rows_are_read_from_a_start():
    write_jsonl(Path("rows.jsonl"), [{"prompt": f"Q{line}"} for line in range(1, 13)])
    data = load_rows("rows.jsonl", kinds=["prompt"], start="rows.jsonl:10", max_rows=2)
    assert [row.messages[0]["content"] for row in data.rows] == ["Q10", "Q11"]
    with pytest.raises(UserError, match=r"got rows\.jsonl:13"):
        load_rows("rows.jsonl", kinds=["prompt"], start="rows.jsonl:13")


@pytest.mark.parametrize("used", [[], ["context"]])
def test_other_columns(used):
    others, raw = OtherColumns(trains=False), {"context": "The sky is green.", "colour": "green"}
    row = Row("row", messages=(user("Which colour?"),), extra=raw, columns=("prompt",))
    row = others.completed(row, raw, {}, used=used)
    assert ("The sky is green." in row.messages[0]["content"]) == (not used)
    assert ["colour" in " ".join(others.notes(is_included=value)) for value in (False, True)] == [True, False]


def test_pairs_are_encoded(tiny_model):
    write_jsonl(Path("pairs.jsonl"), [{"prompt": "Q", "chosen": "A", "rejected": "B"}])
    data = load_rows("pairs.jsonl", kinds=["preference"])
    parts = encode_data(data, PreferenceConfig("pairs.jsonl"), ConversationTemplate(thinker(tiny_model)))
    assert [len(part) for part in parts] == [1, 0]


def test_markup(tiny_model):
    tokenizer = thinker(tiny_model, "harmony")
    template = ConversationTemplate(tokenizer)
    assert turns.answer_marker(tokenizer) == "<|channel|>final<|message|>"
    assert turns.after_turn_end(tokenizer) == ""
    assert sampled_text.without_special(tokenizer, f"A{END}") == "A"
    assert template.render_chat([user("A")], add_generation_prompt=False) == f"<|im_start|>user:A{END}"
    asked = tool_calls.with_tools([user("A")], [{"name": "calc"}])
    tokens = tokenizer(f"<|channel|>final<|message|>B{END}").input_ids
    assert tool_turns.ToolTurns(template).read(asked, tokens) == ("B", [])
    layout = thought_layout.ThoughtLayout(lambda chat: tokenizer.apply_chat_template(chat, tokenize=False), tokenizer)
    question, answer = layout.in_fields([user("A"), assistant("<think>T</think>B")])
    assert (question, answer["reasoning_content"], answer["content"]) == (user("A"), "T", "B")
    assert layout.has_field


def test_texts():
    assert tool_calls.shown_response({"response": "A"}) == "A"
    assert "first" in tool_calls.shown_response(
        {"response": "last", "episode": [assistant("first"), assistant("last")]}
    )
    assert (as_text([{"type": "text", "text": "6"}]), as_text([6])) == ("6", "[6]")
    assert (distinct_n(texts=[list("ababa")], n=2), repetition_share([list("ababa")], n=2)) == (0.5, 0.5)


def test_final_answers():
    assert [*map(answer_check.is_mathematics, ["3/4", "the blue whale"])] == [True, False]
    assert [*map(answer_choices.letter_and_text, ["(B) Red giant", "3"])] == [("B", "Red giant"), None]
    assert [*map(answer_equality.is_name, [r"\text{east}", "x"])] == [True, False]
    assert [*map(answer_equality.is_numeric, ["x = 3", "x + y = 3"])] == [True, False]
    assert [answer_equality.same_answer("1/2", given, lambda a, b: False) for given in ("0.5", "2")] == [True, False]
    assert [answer_equality.same_answer("x+1", given, answer_equality.verify) for given in ("1+x", "x")] == [
        True,
        False,
    ]
    question, expected = Response("", "Factor $x^2 - 1$.").question, read_value("(x-1)(x+1)")
    given = map(read_value, ["(x+1)(x-1)", "x^2 - 1"])
    assert [question.is_answered_by(value, expected, is_last_step=False) for value in given] == [True, False]
    assert [Response(text).ends_with_step for text in ("So there are 24 apples.", r"\boxed{24}")] == [True, False]


def test_rules_and_candidates():
    def start():
        raise UserError("no sandbox")

    with pytest.raises(UserError, match="--reward: no sandbox"):
        start_rule(SimpleNamespace(start=start), "--reward")
    rule = load_rule("exact", {"column": "gold.text"}, "--reward")
    assert [rule_reads(rule, name) for name in ("gold", "answer")] == [True, False]
    assert declared_by(owner=rule, flag="--reward") == 0
    one = EpisodeCandidate([user("Q")], "A", extra={"schema": "CREATE TABLE t (a);"})
    assert [each.rival.response for each in as_rivals(one, replace(one, response="B"))] == ["B", "A"]
    assert [database.script for database in sql_databases.databases_of("{schema}", one)] == ["CREATE TABLE t (a);"]


def test_a_chat_endpoint_completes():
    reply = {"choices": [{"message": {"content": "Hi"}, "finish_reason": "length"}]}
    client = SimpleNamespace(flag="--judge", request=lambda *request, check, retries: check(json.dumps(reply).encode()))
    assert llm_judge.ChatEndpoint(client, "judge").complete([user("Q")], {}) == ("Hi", "length")


def test_samples():
    response = SimpleNamespace(tokens=[5], finish_reason="eos", logprobs=None)
    correct = model_sampler.sample_of(0, 0, prompt_with(answer="12"), one=response, texts=("It is 12.", None))
    wrong = Sample(1, 0, prompt_with(answer="yes"), "no")
    assert skills.accuracy([correct, wrong]) == 0.5
    assert skills.pass_at([replace(correct, reward=1), wrong], 2, 1) == {"skills/pass@1": 0.5, "skills/pass@2": 1}
    sampler = column.Column("column:tries", "--candidates", SamplerOptions())
    assert sampler.max_per_prompt([prompt_with(tries=["a"]), prompt_with(tries=["a", "b"])]) == 2
    assert Candidates("tries", sampler, 1, None, keeps_thoughts=False).keeps_thoughts is False


@pytest.mark.parametrize(("on_gpu", "expected"), [(False, 256), (True, 512)])
def test_sizes_for_a_gpu(on_gpu, expected):
    sizes = {"num_samples": 9999, "memory": 4 * 600, "row_bytes": 1, "on_gpu": on_gpu}
    assert rollout.default_rollout_batch_size(None, 8, torch.float32, **sizes) == expected
    assert BackendConfig().vllm_fraction(weights=40, cache=10, memory=100) == 0.53


def test_the_text_of_a_probe(monkeypatch):
    describe, calls = probe_text.describe, []
    monkeypatch.setattr(probe_text, "describe", lambda *arguments: calls.append(arguments) or describe(*arguments))
    rows = [{"prompt": f"Say {n}.", "answer": n, "tries": [str(n), "0"]} for n in range(1, 7)]
    flags = {"dataset_path": rows, "eval_dataset_path": rows, "reward": "rule:exact", "num_samples_per_prompt": 2}
    raft.probe(model_name_or_path="column:tries", probe_dir="probe", **flags)
    found, trials, config, (best, *_), directory = calls[0]
    text = describe(found, trials, config, best.verdict, best.advice, best.command, directory)
    assert "Verdict:" in text
    assert text == describe(found, trials, config, [best], directory)


def test_the_parts_of_a_run(tiny_model, no_reports):
    write_jsonl(Path("rows.jsonl"), [{"prompt": f"Q{n}", "known": f"K{n}"} for n in range(4)])
    flags = (
        f"--model_name_or_path {tiny_model} --dtype fp32 --dataset_path rows.jsonl --validation_split_percentage 50 "
        "--reward rule:length,max=1 --raft_batch_size 2 --num_samples_per_prompt 2 --output_max_length 4 "
        "--candidates column:known --eval_samples_per_prompt 2 --export_every_n_iterations 1 --output_dir run"
    )
    config, directory = open_run(parse(AlignConfig, flags.split(), prog=""), "align")
    lengths = []
    reporter = RunReporter(directory, config)
    run = load_run(config, directory, algorithm_of(config), reporter, check=lambda _, length: lengths.append(length))
    assert set(lengths) == {max(len(prompt.tokens) for prompt in run.prompts)}
    assert resolve_merging(config, run.engine).backend.merge_for_sampling == "false"
    with started(run), run.writing():
        held_out = run.evaluator.sampler.sample(run.held_out, 1, run.config.sampling.at(0), run.evaluator.draw())
        run.evaluator.score(held_out, with_judges=False)
        assert all(sample.reward is not None for sample in held_out)
        assert set(run.measure_skills()) == {"skills/pass@1", "skills/pass@2"}
        assert not run.exports_now()
        run.progress.iteration = 1
        assert run.exports_now()
        assert not run.progress.has_switched

        phase, samples = run.phases.current, run.sample(run.take_prompts())
        known = sorted({sample.prompt.extra["known"] for sample in samples})
        assert sorted(one.response for one in run.collector.ask_candidates(phase, own=samples)) == known
        run.score(samples)
        assert sorted(one.response for one in run.collector.take_candidates(phase, own=samples)) == known

        samples = [Sample(0, 0, run.prompts[0], text) for text in ("keep", "drop")]
        candidates, rules = [one.as_candidate() for one in samples], replace(config.discard, discard_regex=["drop"])
        apply_discard_rules(samples, candidates, SimpleNamespace(rewards=[0, 0]), run.config, "own", rules)
        assert [bool(sample.discarded) for sample in samples] == [False, True]
