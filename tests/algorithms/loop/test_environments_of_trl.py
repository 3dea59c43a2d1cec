"""Tools and environments that depend on their thread or event loop, fail, or bring their own prompts."""

import asyncio
import itertools
import signal
import sqlite3
import threading
import time
from contextlib import nullcontext
from pathlib import Path

import pytest

import raft
from raft.core.errors import UserError
from raft.data.chat.tool_formats import as_served
from raft.rewards.functions.loading import register
from raft.rollout.episodes.agent import Agent, check_calls
from raft.rollout.episodes.config import ActingConfig
from raft.rollout.episodes.episodes import with_episodes
from raft.rollout.generation import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw
from raft.rollout.samples import Sample
from raft.runs.files import read_jsonl
from tests.thinkers import END, teach, thinker

CALL = '<tool_call>{"name": "look", "arguments": {}}</tool_call>'


class Caller:
    identity, template = "caller", None

    def __init__(self, calls):
        self.calls = calls

    def sample(self, prompts, k, params, draw):
        return [
            Sample(0, i, one, CALL if len(one.messages) < 2 * self.calls else "Done") for i, one in enumerate(prompts)
        ]


def results(calls=2, **flags):
    agent = Agent(ActingConfig(**flags))
    prompt = Prompt("", tuple(agent.equipped([{"role": "user", "content": "Q"}], {})), [], {})
    samples = with_episodes(Caller(calls), agent).sample([prompt], 4, SamplingParams(), Draw())
    return [turn.content for one in samples for turn in one.turns if turn.role == "tool"], samples


def test_one_thread_serves_an_episode(capsys):
    class Database:
        def reset(self):
            self.database, self.threads = sqlite3.connect(":memory:"), {threading.current_thread()}

        def look(self) -> int:
            """Look."""
            self.threads.add(threading.current_thread())
            return self.database.execute("select 7").fetchone()[0]

        @staticmethod
        def helper(anything): ...

        def get_reward(self):
            return len(self.threads | {threading.current_thread()})

    texts, samples = results(environment=[register(Database)])
    assert texts == ["7"] * 8
    assert [one.episode.reward for one in samples] == [1] * 4
    assert "main thread" not in "".join(capsys.readouterr())


def test_async_tools_share_one_loop():
    lock = asyncio.Semaphore(1)

    async def look() -> int:
        """Look."""
        async with lock:
            await asyncio.sleep(0.01)
        return 7

    assert results(tools=[register(look)], tool_timeout=5)[0] == ["7"] * 8


def test_an_async_tool_that_blocks_leaves_the_others_their_time():
    async def look() -> int:
        """Look."""
        time.sleep(0.2)
        return 7

    assert results(calls=1, tools=[register(look)], tool_timeout=0.5)[0] == ["7"] * 4


def test_a_late_async_tool_is_cancelled():
    async def look() -> int:
        """Look."""
        await asyncio.sleep(99)

    assert results(tools=[register(look)], tool_timeout=0.1)[0] == ["Error: no result within 0.1 seconds"] * 8


@pytest.mark.parametrize("need", ["signal", "caught signal", "connection"])
def test_episodes_that_need_the_main_thread_start_again_there(need):
    database = sqlite3.connect(":memory:")

    class Counting:
        def reset(self):
            self.count = 0

        def look(self) -> int:
            """Look."""
            self.count += 1
            try:
                if need == "connection":
                    database.execute("select 1")
                else:
                    signal.signal(signal.SIGALRM, signal.getsignal(signal.SIGALRM))
            except ValueError as error:
                if need == "signal":
                    raise
                return f"Sorry: {error}"
            return self.count

    assert results(environment=[register(Counting)])[0] == ["1", "2"] * 4


def test_a_call_without_end_costs_only_its_episode():
    release, numbers = threading.Event(), itertools.count()

    class Database:
        def reset(self):
            self.database, self.hangs = sqlite3.connect(":memory:"), next(numbers) == 0

        def look(self) -> int:
            """Look."""
            return self.get_reward() and (not self.hangs or release.wait())

        def get_reward(self):
            return self.database.execute("select 1").fetchone()[0]

    _, samples = results(environment=[register(Database)], tool_timeout=3)
    release.set()
    assert sorted(str(one.episode.reward) for one in samples) == ["1.0", "1.0", "1.0", "None"]


@pytest.mark.parametrize(
    ("fail", "stops"),
    [
        (lambda count: int(None), True),
        (lambda count: {}[object()], True),
        (lambda count: count < 2 or 1 / 0, False),
    ],
    ids=["inner type error", "addresses", "game over"],
)
def test_which_errors_stop_a_run(fail, stops):
    class Failing:
        def reset(self):
            self.count = 0

        def look(self) -> int:
            """Look."""
            self.count += 1
            return fail(self.count)

    samples = results(calls=20, environment=[register(Failing)], max_turns=21)[1]
    with pytest.raises(UserError, match="80 of 80") if stops else nullcontext():
        check_calls(samples, Draw())


def test_the_models_own_mistakes_do_not_stop_a_run_and_blocks_are_text():
    class Asking:
        def reset(self):
            return [{"type": "text", "text": "!"}]

        def look(self, where: str) -> int:
            """Look.

            Args:
                where: any
            """

    texts, samples = results(environment=[register(Asking)])
    assert ("missing 1 required" in texts[0], samples[0].prompt.messages[-1]["content"]) == (True, "Q!")
    check_calls(samples, Draw())


@pytest.fixture
def flags(made_once, tiny_model, tmp_path, no_reports):
    def make(folder):
        tokenizer = thinker(tiny_model)
        (schema,) = Agent(ActingConfig([register(Game().look)])).schemas[""]
        tools = [{"type": "function", "function": as_served(schema)}]
        asked = [[{"role": "user", "content": text}] for text in ("Go", "No")]
        prompts = tokenizer.apply_chat_template(asked, tools=tools, tokenize=False, add_generation_prompt=True)
        teach(tiny_model, tokenizer, folder, [(prompts[0], CALL + END), (prompts[1], f"<tool_call>look!{END}")])

    sizes = {"num_raft_iteration": 1, "raft_batch_size": 2, "num_samples_per_prompt": 4, "num_eval_prompts": 2}
    model = {"model_name_or_path": made_once("looker", make), "dtype": "fp32", "temperature": 0.05}
    sizes |= {"kl_num_responses": 0, "skip": ["best", "report"], "num_train_epochs": 1}
    return sizes | model | {"max_turns": 1, "output_max_length": 70, "output_dir": tmp_path / "run"}


class Game:
    is_broken = False

    def reset(self, task="Go", **row):
        return task

    def look(self) -> int:
        """Look."""
        return Path("no such file").read_text() if self.is_broken else 7

    def get_reward(self):
        return 1


@pytest.mark.parametrize("held_out", [2, 8])
def test_a_run_stops_if_all_calls_fail_alike_and_resumes_with_the_mended_tool(flags, monkeypatch, held_out):
    flags |= {"num_eval_prompts": held_out}
    monkeypatch.setattr(Game, "is_broken", True)
    with pytest.raises(UserError, match=r"8 of 8 tool calls failed alike: .*no such file"):
        raft.align(environment_factory=Game, **flags)
    monkeypatch.setattr(Game, "is_broken", False)
    raft.align(environment_factory=Game, resume="auto", **flags)
    rows = read_jsonl(flags["output_dir"] / "iterations/0001/samples.jsonl")
    assert [(row["prompt"][-1]["content"], row["episode"][-1]["content"]) for row in rows] == [("Go", "7")] * 8
    if held_out == 8:  # enough to stop before the first evaluation is recorded
        assert {row["episode"][-1]["content"] for row in read_jsonl(flags["output_dir"] / "held_out/0000.jsonl")} == {
            "7"
        }


def test_any_exception_of_an_environment_ends_the_wait():
    class Odd(BaseException): ...

    class Raising(Game):
        def get_reward(self):
            raise Odd

    with pytest.raises(Odd):
        results(environment=[register(Raising)])


def test_unreadable_calls_are_counted_and_rows_need_no_prompt(flags, capsys):
    rows = [{"task": "No", "prompt_id": "a"}, {"task": "Go", "prompt_id": "b"}]
    raft.align(environment_factory=Game, dataset_path=rows, eval_dataset_path=rows, **flags)
    assert "warning: 0.50 calls per episode cannot be read" in capsys.readouterr().out
    assert "look!" in (flags["output_dir"] / "iterations/0001/samples.jsonl").read_text()
