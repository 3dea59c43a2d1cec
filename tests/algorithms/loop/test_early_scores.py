"""Servers work while the policy samples, and equal responses are scored once; the results stay the same."""

import json
import shlex
import signal
import threading
from collections import Counter
from contextlib import nullcontext
from pathlib import Path

import pytest
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.cli.main import main
from raft.rewards.source import RewardSource
from raft.rollout.decoding.drawing import Drawing
from raft.rollout.decoding.native_backend import NativeBackend
from raft.rollout.decoding.rollout import rollout
from raft.rollout.decoding.stream import Stream
from raft.rollout.generation import SamplingParams
from raft.rollout.samplers.endpoint import Endpoint
from raft.runs.files import read_jsonl
from tests.algorithms.loop.test_rejection_sampling import ALIGN, align, assert_same, samples, work  # noqa: F401
from tests.conftest import run_raft
from tests.other_programs.test_services import said, server  # noqa: F401
from tests.rewards.test_ranking_judges import judge

pytestmark = pytest.mark.usefixtures("no_reports")

SLOTS = (
    "--inference_batch_size_per_device 2 --num_eval_prompts 1 --output_max_length 3 --num_train_epochs 1 "
    "--kl_num_responses 0 --skip report"
)
FUNCTIONS = """
import json, threading

def plain(responses):
    with open("calls.jsonl", "a") as file:
        print(json.dumps([threading.current_thread() is threading.main_thread(), responses]), file=file)
    return [text.count("e") for text in responses]

def early(responses):
    return plain(responses)

early.independent = True
"""


@pytest.fixture
def far(server):  # noqa: F811
    def answer(body):
        if "<response label" in str(body):
            return judge(body)
        if "messages" in body:
            return said(f"Score: {1 + len(str(body['messages'])) % 9}")
        return 200, {"scores": [one["response"].count("e") for one in body.get("candidates", ())]}, {}

    server.answer = answer
    Path("f.py").write_text(FUNCTIONS)
    return server


def scored(far):
    asked = (one for _, body in far.seen for one in body.get("candidates", ()))
    return Counter((one["messages"][-1]["content"], tuple(one["response_tokens"] or ())) for one in asked)


def work_after_sampling(monkeypatch):
    """Let no source or server start early, and score equal responses again."""
    for name, value in (("is_independent", False), ("early_scoring", None)):
        monkeypatch.setattr(RewardSource, name, property(lambda source, value=value: value, lambda source, new: None))
    monkeypatch.setattr(Endpoint, "asking", lambda *arguments: nullcontext())


def watch_steps(monkeypatch, watch):
    """Call a function with the number of responses that have ended, after each step of the slots."""
    steps = Stream.responses

    def watched(stream, requests):
        count = 0
        for ended in steps(stream, requests):
            yield ended
            watch(count := count + len(ended))

    monkeypatch.setattr(Stream, "responses", watched)


@pytest.mark.parametrize(
    "flags",
    [
        "--reward {url}",
        "--reward llm:{url},model=far",
        "--reward llm:{url},model=far,compare=group",
        "--candidates llm:{url},model=far",
        "--reward {url} f.py:early f.py:plain",
    ],
)
def test_a_server_is_asked_before_sampling_ends_and_the_rewards_are_the_same(far, flags, monkeypatch):
    flags, answer, asked = f"{SLOTS} {flags.format(url=far.url)}", far.answer, threading.Event()
    with monkeypatch.context() as patch:
        work_after_sampling(patch)
        align(flags, out="plain")

    def noting(body):
        if Path("run/held_out").exists() and "Say" in str(body):
            asked.set()
        return answer(body)

    far.answer, in_time = noting, []
    watch_steps(monkeypatch, lambda count: count in (12, 13) and in_time.append(asked.wait(20)))
    align(flags)
    assert set(in_time) == {True}
    assert samples() == read_jsonl(Path("plain/iterations/0001/samples.jsonl"))
    assert_same("run/final", "plain/final")


@pytest.mark.parametrize(("name", "is_once"), [("plain", False), ("early", True)])
def test_a_function_gets_all_responses_in_the_main_thread_unless_it_is_independent(far, name, is_once):
    align(f"{SLOTS} --reward f.py:{name} --top_k 2 --output_max_length 1 --raft_batch_size 1")
    calls, texts = (
        [*map(json.loads, Path("calls.jsonl").read_text().splitlines())],
        [row["response"] for row in samples()],
    )
    assert len({*texts}) < len(texts)
    assert ([True, texts] in calls) != is_once
    assert any(not in_main for in_main, _ in calls) == is_once
    assert [row["reward"] for row in samples()] == [2 * text.count("e") for text in texts]  # with ALIGN's


@pytest.mark.parametrize("num_processes", [1, 2])
def test_equal_responses_to_a_prompt_are_scored_once_on_each_rank(far, num_processes):
    Path("held.jsonl").write_text('{"prompt": "Other"}')
    line = f"{ALIGN} {SLOTS} --reward {far.url} --top_k 2 --output_max_length 1 --num_raft_iteration 1"
    words = f"{line} --output_dir run".replace("eval_dataset_path prompts", "eval_dataset_path held").split()
    own = ("tiny", "prompts.", "held.", "r.py", "run")
    run_raft(*(Path.cwd() / one if one.startswith(own) else one for one in words), num_processes=num_processes)
    distinct = {(row["prompt"][-1]["content"], tuple(row["response_tokens"])) for row in samples()}
    assert len(distinct) <= 8 < len(samples())
    assert {key: n for key, n in scored(far).items() if key[0] != "Other" and key[1]} == dict.fromkeys(distinct, 1)
    assert [row["reward"] for row in samples()] == [2 * row["response"].count("e") for row in samples()]


def test_a_score_from_before_a_stop_is_not_asked_for_again(far, monkeypatch):
    flags = f"{SLOTS} --reward {far.url}"
    align(flags, out="plain")
    far.seen.clear()

    def stop(count):
        for _ in range(2000 * (count >= 12)):
            if any(file.stat().st_size for file in Path("run/journal").glob("scoring*-ahead.jsonl")):
                return signal.raise_signal(signal.SIGTERM)
            threading.Event().wait(0.01)

    with monkeypatch.context() as patch:
        watch_steps(patch, stop)
        assert main(shlex.split(f"{ALIGN} {flags} --num_raft_iteration 1 --output_dir run")) == 143
    align(f"{flags} --resume")
    counts = [scored(far)[row["prompt"][-1]["content"], tuple(row["response_tokens"])] for row in samples()]
    assert counts.count(1) >= 8  # a request that was under way is repeated
    assert samples() == read_jsonl(Path("plain/iterations/0001/samples.jsonl"))


def test_an_error_beside_the_sampler_is_reported_as_usual(far, capsys):
    answer = far.answer
    far.answer = lambda body: (400, "no", {}) if Path("run/held_out").exists() else answer(body)
    assert main(shlex.split(f"{ALIGN} {SLOTS} --reward {far.url} --output_dir run")) == 2
    assert "400" in capsys.readouterr().err


def test_within_one_batch_a_response_is_reported_before_longer_ones_end(tiny_model, monkeypatch):
    backend, events = NativeBackend(AutoTokenizer.from_pretrained(tiny_model)), []
    draw = Drawing.draw
    monkeypatch.setattr(Drawing, "draw", lambda *step: events.append(None) or draw(*step))
    options = {"num_samples": 4, "rollout_batch_size": 99, "seed": 0, "iteration": 1, "first_id": 7}
    with backend.sampling_from(nullcontext(AutoModelForCausalLM.from_pretrained(tiny_model).eval())):
        params = SamplingParams(max_tokens=30, stop=("e", "a"))
        found = rollout(backend, [[5, 6], [7]], sampling=params, on_ended=lambda *one: events.append(one), **options)
    assert sorted(filter(None, events)) == [*enumerate(found)]
    assert [events[: events.index(one)].count(None) for one in enumerate(found)] == [len(one.tokens) for one in found]
    assert len({len(one.tokens) for one in found}) > 2


@pytest.mark.parametrize(("error", "code"), [("ConnectionError", 2), ("GeneratorExit", 0)])
def test_what_fails_beside_the_sampler_is_scored_again_and_an_outage_stops_the_run(error, code, capsys):
    Path("f.py").write_text(f"""
import os, threading

def early(responses):
    is_beside = threading.current_thread() is not threading.main_thread()
    if os.path.exists("run/held_out") and (is_beside or {code}):
        raise {error}
    return [0] * len(responses)

early.independent = True
""")
    assert main(shlex.split(f"{ALIGN} {SLOTS} --reward f.py:early --num_raft_iteration 1 --output_dir run")) == code
    if code:
        assert "for every response of a batch" in capsys.readouterr().err
    else:
        assert [row["scores"]["early"] for row in samples()] == [0] * 16
        assert "work beside sampling failed (GeneratorExit)" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("import signal\ndef f(responses): return [main] * len(responses)", 1),
        ("def f(data_source, solution_str): return {'score': main, 'length': 3}", 0),
        ("def other(log_metric): pass\ndef f(responses): return [main] * len(responses)", 0),
        ("def f(responses, **rest): rest['log_metric']", "independent = True and a use of log_metric"),
    ],
)
def test_which_functions_can_leave_the_main_thread(code, expected, capsys):
    code = code.replace("main", "float(threading.current_thread() is threading.main_thread())")
    Path("f.py").write_text(f"import threading\n{code}\nf.independent = True")
    if main(shlex.split(f"{ALIGN} {SLOTS} --reward f.py:f --num_raft_iteration 1 --output_dir run")):
        assert expected in capsys.readouterr().err
    else:
        assert {row["scores"]["f"] for row in samples()} == {expected}
