"""`raft align` with a failing HTTP scorer: the run stops with one line, and resuming it loses nothing."""

import asyncio
import json
import math
import socket
import time
from http import HTTPStatus
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import anyio
import httpx2
import pytest

from benchmarks.same_run import differences
from raft.cli import main as cli
from raft.core import http_client
from raft.rollout.decoding.native_backend import NativeBackend
from raft.runs.files import read_jsonl
from tests.conftest import skip_reports
from tests.rewards.sources import Answer, Gone, by_length, server, slowly

Told = tuple[int, str]  # exit code and stderr


def score(number: int, path: str, body: bytes) -> tuple[int, bytes]:
    """A scorer that also scores empty responses."""
    if path == "/health":
        return by_length(number, path, body)
    return 200, json.dumps({"scores": [len(row["response"]) for row in json.loads(body)["candidates"]]}).encode()


class Runs:
    """Starts ``raft align`` repeatedly in one directory, each time with a scorer that a test controls.

    Attributes:
        scored: the responses that were scored, as JSON.
        drawn: chunks of responses that were sampled.
    """

    def __init__(self, flags: list[str], capsys: pytest.CaptureFixture[str]) -> None:
        self.flags, self.capsys, self.scored, self.drawn = flags, capsys, [], 0
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]

    def __call__(self, directory: Path, answer: Answer | None, **changes: Any) -> Told:
        """Start the run once, with a scorer or without."""

        def listening(number: int, path: str, body: bytes) -> tuple[int, bytes]:
            status, said = answer(number, path, body)  # type: ignore[misc]
            if path == "/score" and said == score(number, path, body)[1]:
                self.scored += map(json.dumps, json.loads(body)["candidates"])
            return status, said

        settings = {"reward_retries": 0, "reward_requests": 1} | changes
        flags = [text for name, value in settings.items() for text in (f"--{name}", str(value))]
        flags += ["--reward", f"http://127.0.0.1:{self.port}", "--output_dir", str(directory), "--resume", "auto"]
        if answer is None:
            code = cli.main(["align", *self.flags, *flags])
        else:
            with server(listening, self.port):
                code = cli.main(["align", *self.flags, *flags])
        errors = [line for line in self.capsys.readouterr().err.splitlines() if "error:" in line]
        assert len(errors) == (code == 2)
        return code, "".join(errors)


@pytest.fixture
def runs(
    talkative_model: str, prompts: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Runs:
    """b=4, k=3, two iterations: batches of 3 (held out), 5, 5, 2, 5, 5, 2 and 3 responses, in that order."""
    settings = {
        "model_name_or_path": talkative_model, "dataset_path": prompts, "eval_dataset_path": "none",
        "validation_split_percentage": 25, "num_raft_iteration": 2, "raft_batch_size": 4, "num_samples_per_prompt": 3,
        "output_max_length": 8, "inference_batch_size_per_device": 5, "reward_batch_size": 5,
        "per_device_train_batch_size": 2, "num_train_epochs": 1, "learning_rate": 3e-3,
        "eval_every_n_iterations": 0, "dtype": "fp32", "kl_num_responses": 0,
    }  # fmt: skip
    skip_reports(monkeypatch)
    monkeypatch.setattr(http_client, "FIRST_PAUSE", 0.01)
    runs = Runs([text for name, value in settings.items() for text in (f"--{name}", str(value))], capsys)
    draw = NativeBackend.generate

    def counted(*arguments: Any) -> Any:
        runs.drawn += 1
        return draw(*arguments)

    monkeypatch.setattr(NativeBackend, "generate", counted)
    return runs


def after(good: int, answer: Answer) -> Answer:
    """Give this answer after ``good`` batches; before, and for /health, behave like a working scorer."""
    batches = 0

    def answered(number: int, path: str, body: bytes) -> tuple[int, bytes]:
        nonlocal batches
        batches += path == "/score"
        return answer(number, path, body) if batches > good else score(number, path, body)

    return answered


def garbage(said: bytes) -> Answer:
    """Answer every request with the same bytes."""
    return lambda number, path, body: (200, said)


@pytest.mark.usefixtures("in_chunks")
def test_resuming_after_every_kind_of_scorer_failure_loses_nothing(
    runs: Runs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each start scores a batch or two more. The result equals a run with a scorer that never failed."""
    assert runs(tmp_path / "whole/run", score) == (0, "")
    expected, runs.scored, drawn, runs.drawn = runs.scored, [], runs.drawn, 0
    run, delays, send = tmp_path / "run", [], httpx2.AsyncHTTPTransport.handle_async_request
    clock = SimpleNamespace(**vars(time) | {"monotonic": lambda: time.monotonic() + sum(delays)})
    monkeypatch.setattr(asyncio.base_events, "time", clock)  # the event loop keeps the deadline of a request

    async def stall_on_timeout_status(transport: Any, request: httpx2.Request) -> httpx2.Response:
        """Let the deadline pass inside the event loop, so that no reply can arrive before the client sees it."""
        response = await send(transport, request)
        if response.status_code == HTTPStatus.GATEWAY_TIMEOUT:
            delays.append(31)
            await anyio.sleep_forever()
        return response

    monkeypatch.setattr(httpx2.AsyncHTTPTransport, "handle_async_request", stall_on_timeout_status)

    def gone(number: int, path: str, body: bytes) -> tuple[int, bytes]:
        raise Gone

    def late(number: int, path: str, body: bytes) -> tuple[int, bytes]:
        return HTTPStatus.GATEWAY_TIMEOUT, b""

    def dead_after(good: int, answer: Answer, message: str, **changes: Any) -> None:
        """Start a run that fails with one line with the address and the answer."""
        code, line = runs(run, after(good, answer), **changes)
        assert code == 2
        assert line.startswith(f"raft align: error: --reward http://127.0.0.1:{runs.port}: {message}")
        assert line.endswith(f"To continue: --output_dir {run} --resume.")

    silent = json.dumps({"scores": [float("nan")] * 3}).encode()
    dead_after(0, garbage(silent), "source remote returned no score for any of 3 responses: ")
    dead_after(2, gone, "no response to POST /score after 2 attempts: Connection", reward_retries=1)
    code, line = runs(run, None)  # no server
    assert (code, "no server answers at 127.0.0.1" in line) == (2, True)
    dead_after(1, late, "no response to POST /score after 1 attempt: timed out after 30 s.", reward_timeout=30)
    dead_after(0, garbage(b"<html>busy</html>"), "invalid response from the scorer: expected JSON, got b'<html>busy")
    dead_after(1, garbage(b'{"scores": [1, 2, 3, 4]}'), "invalid response from the scorer: got 4 scores for 5")
    words = b'{"scores": ["good", 1, 1, 1, 1]}'
    dead_after(1, garbage(words), "invalid response from the scorer: scores: expected only numbers and null.")
    dead_after(0, garbage(b" " * (1 << 21)), "the reply has more than")
    assert runs(run, slowly(score, 0.05)) == (0, "")
    assert differences(tmp_path / "whole/run", run) == []
    assert sorted(runs.scored) == sorted(expected)  # no response is scored twice
    assert runs.drawn == drawn == 1 + 3 + 3 + 1  # no chunk is sampled twice


def test_a_response_with_a_non_finite_score_is_discarded(runs: Runs, tmp_path: Path) -> None:
    """It does not count as a failure of the scorer; the number is printed."""

    def some_nan(number: int, path: str, body: bytes) -> tuple[int, bytes]:
        if path == "/health":
            return score(number, path, body)
        rows = json.loads(body)["candidates"]
        return 200, json.dumps({"scores": [math.nan if len(row["response"]) % 2 else 1 for row in rows]}).encode()

    assert runs(tmp_path / "run", some_nan, num_raft_iteration=1)[0] == 0
    rows = read_jsonl(tmp_path / "run/iterations/0001/samples.jsonl")
    reasons = [row["discarded"] for row in rows]
    assert reasons == ["remote gave no finite score" if len(row["response"]) % 2 else None for row in rows]
    assert len({*reasons}) == 2
    assert not any(row["selected"] for row in rows if row["discarded"])
