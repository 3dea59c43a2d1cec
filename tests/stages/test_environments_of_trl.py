"""Tools and environments that depend on their thread or event loop, fail, or bring their own prompts."""

import asyncio
import signal
import sqlite3
import threading
from pathlib import Path

import pytest

import raft
from raft.core.errors import UserError
from raft.environments.agent import Agent
from raft.environments.config import ActingConfig
from raft.environments.episodes import acting
from raft.rewards.registered import register
from raft.rollout.prompts import Prompt
from raft.rollout.samplers import Draw
from raft.rollout.samples import Sample
from raft.rollout.sampling import SamplingParams
from raft.runs.files import read_jsonl
from tests.thinkers import END, teach, thinker

CALL = '<tool_call>{"name": "look", "arguments": {}}</tool_call>'


class Caller:
    identity, template = "caller", None

    def sample(self, prompts, k, params, draw):
        return [Sample(0, i, one, CALL if len(one.messages) < 5 else "Done") for i, one in enumerate(prompts)]


def results(**flags):
    agent = Agent(ActingConfig(**flags))
    prompt = Prompt("", tuple(agent.equipped([{"role": "user", "content": "Q"}], {})), [], {})
    samples = acting(Caller(), agent).sample([prompt], 4, SamplingParams(), Draw())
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


@pytest.mark.parametrize("need", ["signal", "connection"])
def test_tools_that_need_the_main_thread_get_it(need):
    database = sqlite3.connect(":memory:")

    def look() -> int:
        """Look."""
        if need == "signal":
            signal.signal(signal.SIGALRM, signal.getsignal(signal.SIGALRM))
            return 7
        return database.execute("select 7").fetchone()[0]

    assert results(tools=[register(look)])[0] == ["7"] * 8


@pytest.fixture
def flags(made_once, tiny_model, tmp_path, no_reports):
    def make(folder):
        tokenizer = thinker(tiny_model)
        tools = [{"type": "function", "function": Agent(ActingConfig([register(Game().look)])).schemas[""][0]}]
        asked = [[{"role": "user", "content": text}] for text in ("Go", "No")]
        prompts = tokenizer.apply_chat_template(asked, tools=tools, tokenize=False, add_generation_prompt=True)
        teach(tiny_model, tokenizer, folder, {prompts[0]: CALL + END, prompts[1]: f"<tool_call>look!{END}"})

    sizes = {"num_raft_iteration": 1, "raft_batch_size": 2, "num_samples_per_prompt": 4, "num_eval_prompts": 2}
    model = {"model_name_or_path": made_once("looker", make), "dtype": "fp32", "temperature": 0.05}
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


def test_a_run_stops_if_all_calls_fail_alike_and_resumes_with_the_mended_tool(flags, monkeypatch):
    monkeypatch.setattr(Game, "is_broken", True)
    with pytest.raises(UserError, match=r"8 of 8 tool calls failed alike: .*no such file"):
        raft.align(environment_factory=Game, **flags)
    monkeypatch.setattr(Game, "is_broken", False)
    raft.align(environment_factory=Game, resume="auto", **flags)
    rows = read_jsonl(flags["output_dir"] / "iterations/0001/samples.jsonl")
    assert [(row["prompt"][-1]["content"], row["episode"][-1]["content"]) for row in rows] == [("Go", "7")] * 8


def test_unreadable_calls_are_counted_and_rows_need_no_prompt(flags, capsys):
    rows = [{"task": "No", "prompt_id": "a"}, {"task": "Go", "prompt_id": "b"}]
    raft.align(environment_factory=Game, dataset_path=rows, eval_dataset_path=rows, **flags)
    assert "warning: 0.50 calls per episode cannot be read" in capsys.readouterr().out
    assert "look!" in (flags["output_dir"] / "iterations/0001/samples.jsonl").read_text()
