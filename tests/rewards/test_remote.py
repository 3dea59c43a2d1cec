import asyncio
import gzip
import json
import logging
import signal
import socket
import threading
import time
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

import raft
from raft.core import http_client, signals
from raft.core.concurrency import SharedIterator, run_in_threads
from raft.core.errors import UserError
from raft.core.http_client import RemoteSettings
from raft.rewards.remote_scorer import RemoteSource, decode_request, encode_request
from raft.rewards.source import Candidate, NoScore
from tests.rewards.sources import Answer, by_length, server, slowly

MESSAGES = [{"role": "user", "content": "Why?"}]
CANDIDATES = [Candidate(MESSAGES, "x" * i, "eos", {"answer": i}, "<tail>", [5] * i) for i in range(7)]


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Record the pauses between attempts instead of waiting."""
    pauses: list[float] = []
    monkeypatch.setattr(http_client, "time", SimpleNamespace(sleep=pauses.append, monotonic=time.monotonic))
    monkeypatch.delenv("RAFT_REWARD_TOKEN", raising=False)
    return pauses


def ask(address: str, candidates: list[Candidate] = CANDIDATES, **settings: Any) -> list[float | NoScore]:
    source = RemoteSource(address, RemoteSettings(**settings), flag="--reward http://x")
    return source.score(candidates, name="test", progress=None)


def test_ordered_batches_with_all_fields() -> None:
    with server(by_length) as (address, seen):
        found = ask(address, batch_size=3, requests=2)
    assert found == [NoScore("gave no score"), 1.0, 2.0, 3.0, 4.0, 5.0, 6.0]
    assert [path for path, _, _ in seen] == ["/score"] * 3
    bodies = sorted((json.loads(body)["candidates"] for _, _, body in seen), key=lambda rows: len(rows[0]["response"]))
    assert [len(rows) for rows in bodies] == [3, 3, 1]
    assert bodies[1][0] == {
        "messages": MESSAGES, "response": "xxx", "finish_reason": "eos", "prompt_tail": "<tail>",
        "response_tokens": [5, 5, 5], "columns": {"answer": 3},
    }  # fmt: skip


def test_address_with_a_path() -> None:
    def answer(number: int, path: str, body: bytes) -> tuple[int, bytes]:
        return by_length(number, path.removeprefix("/v1"), body)

    with server(answer) as (address, seen):
        RemoteSource(f"{address}/v1", RemoteSettings(), flag="").check_health()
        ask(f"{address}/v1")
    assert {path for path, _, _ in seen} == {"/v1/health", "/v1/score"}


def test_concurrent_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    highest = current = 0
    lock = threading.Lock()
    all_there = threading.Barrier(4, timeout=20)

    def answer(number: int, path: str, body: bytes) -> tuple[int, bytes]:
        nonlocal highest, current
        with lock:
            current += 1
            highest = max(highest, current)
        all_there.wait()
        with lock:
            current -= 1
        return by_length(number, path, body)

    with server(answer) as (address, _):
        ask(address, CANDIDATES[:4], batch_size=1, requests=4)
    assert highest == 4


def test_a_rate_limit_takes_no_retry(short_pauses: list[float]) -> None:
    def answer(number: int, path: str, body: bytes) -> tuple[int, bytes]:
        return (429, b"too many") if number < 7 else by_length(number, path, body)

    with server(answer) as (address, _):
        assert ask(address, CANDIDATES[1:2], retries=0) == [1.0]
    assert sum(short_pauses) == 0.5 + 1 + 2 + 4 + 8 + 16 + 30
    short_pauses.clear()
    message = "after 600 s: status 429 Too Many Requests"
    patient = server(lambda *_: (429, b"too many"), headers={"Retry-After": "250"})
    with patient as (address, _), pytest.raises(UserError, match=message):
        ask(address, CANDIDATES[1:2])
    assert sum(short_pauses) == 2 * 250


@pytest.mark.parametrize("status", [500, 503])
def test_transient_failures_are_retried_with_increasing_delay(status: int, short_pauses: list[float]) -> None:
    def answer(number: int, path: str, body: bytes) -> tuple[int, bytes]:
        return (status, b"not now") if number < 3 else by_length(number, path, body)

    with server(answer) as (address, seen):
        assert ask(address, CANDIDATES[1:2], retries=3) == [1.0]
    assert len(seen) == 4
    assert short_pauses == [0.5, 1.0, 2.0]


def test_number_of_attempts_is_limited(short_pauses: list[float]) -> None:
    message = r"--reward http://x: no response to POST /score after 3 attempts: status 500"
    with server(lambda *_: (500, b"the model is gone")) as (address, seen), pytest.raises(UserError, match=message):
        ask(address, retries=2, requests=1, batch_size=9)
    assert len(seen) == 3


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        (lambda *_: (200, b"<html>hello</html>"), "invalid response from the scorer: expected JSON, got b'<html>"),
        (lambda *_: (200, b'{"scores": [1.0]}'), "got 1 scores for 7 responses"),
        (lambda *_: (200, b'{"scores": ["a", 1, 1, 1, 1, 1, 1]}'), "scores: expected only numbers and null"),
        (lambda *_: (200, b"[1, 2, 3, 4, 5, 6, 7]"), "scores: expected a list"),
        (lambda *_: (200, b'{"scores": [1, 1, 1, 1, 1, 1, 1], "reasons": [null]}'), "got 1 reasons for 7"),
        (lambda *_: (401, b"who are you"), "POST /score failed with status 401 Unauthorized: 'who are you'"),
        (lambda *_: (302, b""), "POST /score failed with status 302"),
        (lambda *_: (200, b" " * (1 << 21)), "the reply has more than"),
    ],
)
def test_invalid_replies_are_not_retried(answer: Answer, message: str) -> None:
    with server(answer) as (address, seen), pytest.raises(UserError) as caught:
        ask(address, batch_size=9)
    assert message in str(caught.value)
    assert str(caught.value).startswith("--reward http://x: ")
    assert len(seen) == 1


def started(address: str) -> RemoteSource:
    """A scorer with the default limits that has answered once."""
    source = RemoteSource(address, RemoteSettings(), flag="--reward http://x")
    source.check_health()
    return source


def test_a_scorer_may_restart(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    with server(by_length) as (address, _):
        source = started(address)
    pauses: list[float] = []
    with ExitStack() as restarted:

        def sleep(seconds: float) -> None:
            pauses.append(seconds)
            if sum(pauses) > 150:
                restarted.enter_context(server(by_length, int(address.rpartition(":")[2])))

        monkeypatch.setattr(http_client, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: sum(pauses)))
        assert source.score(CANDIDATES[1:3], name="test", progress=None) == [1.0, 2.0]
    *warnings, last = capsys.readouterr().err.splitlines()
    assert [line.rpartition(". ")[2] for line in warnings] == [f"Waiting up to {s} s more." for s in (596, 536, 476)]
    assert warnings[0].startswith("warning: --reward http://x: the server does not answer: ConnectionRefusedError")
    assert last == "--reward http://x: the server answers again."


def test_a_scorer_that_stays_away_is_waited_for_once(short_pauses: list[float]) -> None:
    with server(by_length) as (address, _):
        source = started(address)
    with pytest.raises(UserError, match="no response to POST /score for 10 minutes: ConnectionRefusedError"):
        source.score_batch(CANDIDATES)
    assert sum(short_pauses) == pytest.approx(600, abs=5)
    with pytest.raises(UserError, match="after 4 attempts"):
        source.score_batch(CANDIDATES)


def test_a_signal_ends_the_waiting(short_pauses: list[float], monkeypatch: pytest.MonkeyPatch) -> None:
    with server(by_length) as (address, _):
        source = started(address)
    monkeypatch.setattr(signals, "requested", lambda: 15 * (len(short_pauses) >= 6))
    with pytest.raises(signals.Stopped, match="SIGTERM"):
        source.score(CANDIDATES, name="test", progress=None)
    assert len(short_pauses) == 6


def test_a_scorer_that_hangs_is_announced_and_waited_for_ten_minutes(monkeypatch, capsys):
    with server(by_length) as (address, _):
        source = started(address)
    clock = []

    def hang(*_):
        clock.append(250)
        raise http_client.TimedOut("timed out after 250 s")

    monkeypatch.setattr(http_client, "time", SimpleNamespace(sleep=clock.append, monotonic=lambda: sum(clock)))
    monkeypatch.setattr(http_client.HttpClient, "_send_once", hang)
    with pytest.raises(UserError, match="for 13 minutes: timed out"):  # the third attempt began within the limit
        source.score_batch(CANDIDATES)
    assert "Waiting up to 350 s more" in capsys.readouterr().err


def test_ctrl_c_ends_the_waiting_of_all_threads(monkeypatch, request):
    earlier = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores the signal
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, earlier))
    with server(by_length) as (address, _):
        source = started(address)
    pauses, first = [], threading.Lock()

    def sleep(seconds):
        pauses.append(seconds)
        time.sleep(0.05)
        if len(pauses) > 10 and first.acquire(blocking=False):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    monkeypatch.setattr(http_client, "time", SimpleNamespace(sleep=sleep, monotonic=time.monotonic))
    with pytest.raises(KeyboardInterrupt):
        run_in_threads(lambda _: source.score_batch(CANDIDATES), SharedIterator(iter(range(2))), 2)
    assert len(pauses) < 100  # ten minutes are 120 pauses in each thread


def test_ctrl_c_ends_a_request_and_closes_its_connection(request: pytest.FixtureRequest) -> None:
    earlier = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores the signal
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, earlier))
    closed = threading.Event()

    def interrupt(listener: socket.socket) -> None:
        connection, _ = listener.accept()
        with connection:
            connection.settimeout(30)
            connection.recv(1 << 16)
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            while connection.recv(1 << 16):
                pass
            closed.set()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=interrupt, args=(listener,))
        thread.start()
        source = RemoteSource(f"http://127.0.0.1:{listener.getsockname()[1]}", RemoteSettings(), flag="")
        with pytest.raises(KeyboardInterrupt):
            source.check_health()
        thread.join()
    assert closed.is_set()


def test_scoring_works_in_a_running_event_loop() -> None:
    async def notebook_cell(address: str) -> list[Any]:
        return raft.score([{"prompt": "Q", "response": "abc"}], reward=address)

    with server(by_length) as (address, _):
        assert asyncio.run(notebook_cell(address))[0]["score"] == 3


def test_requests_add_no_lines_to_the_users_log(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    records: list[logging.LogRecord] = []
    monkeypatch.setattr(logging.root, "handlers", [SimpleNamespace(level=logging.INFO, handle=records.append)])
    request.addfinalizer(partial(logging.root.setLevel, logging.root.level))
    logging.root.setLevel(logging.INFO)
    with server(by_length) as (address, _):
        ask(address)
    assert records == []


def test_the_size_limit_applies_to_the_decompressed_reply() -> None:
    compressed = server(lambda *_: (200, gzip.compress(b" " * (1 << 21))), headers={"Content-Encoding": "gzip"})
    with compressed as (address, _), pytest.raises(UserError, match="the reply has more than"):
        ask(address)


def test_a_redirect_takes_the_token_nowhere(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFT_REWARD_TOKEN", "made-up-secret")
    with server(by_length) as (other, seen_by_other):
        redirecting = server(lambda *_: (307, b""), headers={"Location": f"{other}/score"})
        with redirecting as (address, _), pytest.raises(UserError, match="status 307"):
            ask(address)
    assert not seen_by_other


def test_connection_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    source = RemoteSource(f"http://127.0.0.1:{port}", RemoteSettings(), flag="--reward http://x")
    with pytest.raises(UserError, match=r"no response to GET /health after 4 attempts: ConnectionRefusedError"):
        source.check_health()


def test_slow_reply_times_out() -> None:
    message = r"after 1 attempt: timed out after 0\.2 s"
    with server(slowly(by_length, 0.6)) as (address, _), pytest.raises(UserError, match=message):
        ask(address, CANDIDATES[:1], timeout=0.2, retries=0)


def test_dripping_reply_times_out() -> None:
    """Every packet arrives in time, but the full reply does not."""
    stop = threading.Event()

    def drip(listener: socket.socket) -> None:
        connection, _ = listener.accept()
        with connection:
            connection.recv(1 << 16)
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n")
            while not stop.wait(0.05):
                try:
                    connection.sendall(b" ")
                except OSError:
                    return

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=drip, args=(listener,))
        thread.start()
        begin = time.monotonic()
        with pytest.raises(UserError, match=r"timed out after 0\.3 s"):
            ask(f"http://127.0.0.1:{listener.getsockname()[1]}", CANDIDATES[:1], timeout=0.3, retries=0)
        assert time.monotonic() - begin < 30  # the whole reply takes 50
        stop.set()
        thread.join()


def test_a_reply_that_ends_before_its_announced_length_is_incomplete() -> None:
    def break_off(listener: socket.socket) -> None:
        connection, _ = listener.accept()
        with connection:
            connection.sendall(b'HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n{"scores": [1]}')
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(1 << 16):  # unread bytes would reset the connection
                pass

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=break_off, args=(listener,))
        thread.start()
        with pytest.raises(UserError, match="without sending complete message body"):
            ask(f"http://127.0.0.1:{listener.getsockname()[1]}", CANDIDATES[:1], retries=0)
        thread.join()


def test_token_comes_from_the_environment_and_stays_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFT_REWARD_TOKEN", "s3cret")
    with server(lambda *_: (403, b"no")) as (address, seen), pytest.raises(UserError) as caught:
        ask(address, CANDIDATES[:1])
    assert seen[0][1]["Authorization"] == "Bearer s3cret"
    assert "s3cret" not in str(caught.value)


def test_among_several_scorers_only_one_that_demands_the_token_gets_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def locked(number: int, path: str, body: bytes) -> tuple[int, bytes]:
        return by_length(number, path, body) if "Authorization" in own[number][1] else (401, b"")

    monkeypatch.setenv("RAFT_REWARD_TOKEN", "made-up-secret")
    with server(locked) as (first, own), server(by_length) as (second, foreign):
        raft.score([{"prompt": "Q", "response": "A"}], reward=[first, second])
    assert own[-1][1]["Authorization"] == "Bearer made-up-secret"
    assert foreign
    assert "made-up-secret" not in str(foreign)


def test_a_run_must_know_that_a_model_gives_the_scores(tiny_model: str, prompts: str, tmp_path: Any) -> None:
    with server(lambda *_: (200, b'{"learned": true}')) as (address, _), pytest.raises(UserError, match="learned=true"):
        raft.align(model_name_or_path=tiny_model, dataset_path=prompts, reward=address, output_dir=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_request_round_trip() -> None:
    assert decode_request(encode_request(CANDIDATES)) == CANDIDATES


def test_a_server_gets_all_turns_of_an_episode() -> None:
    call = {"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}
    turns = [{"role": "assistant", "tool_calls": [call]}, {"role": "tool", "content": "2"}]
    episode = Candidate([{"role": "user", "content": "1 + 1?"}], "2", turns=turns)
    assert decode_request(encode_request([episode])) == [episode]


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b'{"candidates": [{"messages": [], "response": "", "turns": [3]}]}', r"candidates\[0\].turns: expected"),
        (b"{", "expected JSON"),
        (b"[]", "candidates: expected a list"),
        (b'{"candidates": [{"messages": [], "response": 3}]}', r"candidates\[0\].response: expected a string"),
        (b'{"candidates": [{"messages": [{"role": "user"}], "response": ""}]}', r"candidates\[0\].messages: expected"),
        (b'{"candidates": [7]}', r"candidates\[0\].messages: expected a list"),
    ],
)
def test_invalid_requests(body: bytes, message: str) -> None:
    with pytest.raises(UserError, match=message):
        decode_request(body)
