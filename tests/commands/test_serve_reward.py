"""`raft serve-reward` in a separate process, with the client that runs use and with plain requests."""

import asyncio
import json
import os
import re
import signal
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from raft.cli.arguments import parse
from raft.commands.serve_reward import check_token_for_remote_hosts, main
from raft.commands.step_configs import ServeRewardConfig
from raft.core.errors import UserError
from raft.core.http_client import RemoteSettings
from raft.rewards.remote_scorer import Batcher, RemoteSource
from raft.rewards.source import Candidate, NoScore, Scores
from tests.processes import Forked

ASKED = [{"role": "user", "content": "Why?"}]


@contextmanager
def served(*flags: str, token: str | None = None) -> Iterator[tuple[str, Forked]]:
    """Run the command on a free port and yield its address; kill it at the end if it still runs."""
    environment = {name: value for name, value in os.environ.items() if name != "RAFT_REWARD_TOKEN"}
    environment |= {"RAFT_REWARD_TOKEN": token} if token else {}
    with closing(Forked(("-m", "raft"), ["serve-reward", "--port", 0, *flags], environment=environment)) as server:
        while not (line := server.printed()[0]).endswith("\n") and server.poll() is None:
            time.sleep(0.02)
        assert line.startswith("serving "), server.printed()
        yield line.split(" at ")[1].strip(), server


def post(address: str, body: bytes, **headers: str) -> tuple[int, Any]:
    request = urllib.request.Request(f"{address}/score", body, headers)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(request, timeout=30) as response:
            return response.status, json.loads(response.read())
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.loads(error.read())


def candidates(*responses: str) -> list[Candidate]:
    return [Candidate(ASKED, response, "eos", {"answer": "xy"}) for response in responses]


def test_a_client_gets_the_scores_of_the_source(tiny_reward_model: str) -> None:
    from raft.rewards.models.reward_model import load_reward_model

    texts = candidates("Fine.", "", "Bread needs flour, water, salt and time.", "xy")
    direct = load_reward_model(tiny_reward_model, base=None, dtype="fp32", batch_size=4).score(texts, name="x")
    flags = ["--reward", tiny_reward_model, "tests.rewards.sources:trl", "--reward_weights", "1,100"]
    with served(*flags, "--reward_dtype", "fp32") as (address, process):
        source = RemoteSource(address, RemoteSettings(batch_size=3), flag="--reward x")
        source.check_health()
        found = source.score(texts, name="x", progress=None)
        process.terminate()
        assert process.wait(30) == 0
        out, err = process.printed()
    assert found == pytest.approx([score + 100 * (i == 3) for i, score in enumerate(direct)], abs=1e-5)
    assert re.fullmatch("[0-9a-f]{16}", source.identity or "")  # a resumed run compares it
    assert out.splitlines()[1:] == ["stopped"]
    assert "Traceback" not in err


def test_refusals_exclusions_and_the_end(tmp_path: Any) -> None:
    flags = ["--reward", "tests.rewards.sources:choosy", "--max_request_mb", "0.01"]
    with served(*flags, token="s3cret") as (address, process):
        welcome = {"Authorization": "Bearer s3cret"}
        row: dict[str, Any] = {"messages": ASKED, "response": "xx"}
        body = json.dumps({"candidates": [row, row | {"response": "bw"}, row | {"response": "v"}]}).encode()
        assert post(address, body)[0] == 401
        assert post(address, body, Authorization="Bearer s3cre")[0] == 401
        assert post(address, body, **welcome) == (
            200, {"scores": [2.0, None, None], "reasons": [None, "choosy raised ValueError", "choosy returned None"]},
        )  # fmt: skip
        status, answer = post(address, b"[1]", **welcome)
        assert status == 400
        assert "candidates: expected a list" in answer["error"]
        assert post(address, b" " * 10_001, **welcome) == (413, {"error": "the request has more than 10000 bytes"})
        alone = json.dumps({"candidates": [row | {"response": "bw"}]}).encode()
        assert post(address, alone, **welcome)[1]["scores"] == [None], "a single response without a score is valid"
        status, answer = post(address, json.dumps({"candidates": [row | {"response": "bw"}] * 8}).encode(), **welcome)
        assert status == 500
        assert "raised ValueError (there is a w in it) for every response of a batch" in answer["error"]
        assert post(address, b'{"candidates": []}', **welcome) == (200, {"scores": [], "reasons": []})
        os.kill(process.ranks[0].pid, signal.SIGINT)
        assert process.wait(30) == 0
        assert "s3cret" not in "".join(process.printed())


def test_requests_of_clients_that_have_gone_are_not_scored(tmp_path: Path) -> None:
    (tmp_path / "slow.py").write_text(
        "import os, time\n\ndef score(responses):\n    open(__file__ + '.log', 'a').write(' '.join(responses) + ' ')\n"
        "    while not os.path.exists(__file__ + '.go'):\n        time.sleep(0.01)\n    return [1.0] * len(responses)\n"
    )
    with served("--reward", f"{tmp_path}/slow.py:score") as (address, _), ThreadPoolExecutor() as threads:

        def ask(response: str, seconds: float) -> list[float | NoScore]:
            source = RemoteSource(address, RemoteSettings(timeout=seconds, retries=0), flag="--reward x")
            return source.score(candidates(response), name="x", progress=None)

        first = threads.submit(ask, "first", 20)
        while not (tmp_path / "slow.py.log").is_file():
            time.sleep(0.01)
        with pytest.raises(UserError):
            ask("impatient", 0.2)
        for _ in range(2):  # once the server has answered these, it has also seen that the client has gone
            RemoteSource(address, RemoteSettings(), flag="--reward x").check_health()
        (tmp_path / "slow.py.go").touch()
        assert ask("last", 20) == first.result() == [1.0]
    assert (tmp_path / "slow.py.log").read_text() == "first last "


def test_pending_requests_are_batched_and_fail_separately() -> None:
    batches: list[list[str]] = []
    first, go_on = threading.Event(), threading.Event()

    def score(batch: Sequence[Candidate]) -> Scores:
        batches.append([candidate.response for candidate in batch])
        first.set()
        go_on.wait(10)
        if "bad" in batches[-1]:
            raise UserError("a bad one")
        return [float(len(candidate.response)) for candidate in batch]

    async def run() -> list[Any]:
        batcher = Batcher(score, batch_size=4)
        worker = asyncio.create_task(batcher.run())
        requests = [asyncio.create_task(batcher.score(candidates("a")))]
        while not first.is_set():  # the others arrive while the first is scored
            await asyncio.sleep(0.005)
        parts = [["bb", "c"], ["bad"], ["d"], ["eee"]]
        requests += [asyncio.create_task(batcher.score(candidates(*part))) for part in parts]
        await asyncio.sleep(0.02)
        go_on.set()
        found = await asyncio.wait_for(asyncio.gather(*requests, return_exceptions=True), 30)
        worker.cancel()
        return found

    found = asyncio.run(run())
    assert found[:2] == [[1.0], [2.0, 1.0]]
    assert str(found[2]) == "a bad one"
    assert found[3:] == [[1.0], [3.0]]
    # Batched up to batch_size; after a failure, the requests of the batch one by one.
    assert batches == [["a"], ["bb", "c", "bad", "d"], ["bb", "c"], ["bad"], ["d"], ["eee"]]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--host", "0.0.0.0"], "--host 0.0.0.0: reachable from other machines. Set RAFT_REWARD_TOKEN"),
        (
            ["--reward", "rule:eos", "--reward_normalization", "batch"],
            "--reward_normalization: got batch, which a server",
        ),
        (["--reward", "no_such:thing"], "could not import no_such"),
        (["--port", "70000"], "--port: got 70000"),
        (["--max_request_mb", "0"], "--max_request_mb: got 0"),
    ],
)
def test_invalid_flags_are_refused(flags: list[str], message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAFT_REWARD_TOKEN", raising=False)
    with pytest.raises(UserError) as caught:
        main(parse(ServeRewardConfig, flags, prog="raft serve-reward"))
    assert message in str(caught.value)


def test_a_port_in_use_is_refused() -> None:
    import socket

    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        with pytest.raises(UserError, match=rf"--host 127.0.0.1 --port {port}: Address already in use"):
            main(parse(ServeRewardConfig, ["--reward", "rule:eos", "--port", port], prog="raft serve-reward"))


def test_local_addresses_need_no_token() -> None:
    for host in ("127.0.0.1", "127.8.8.8", "::1", "localhost"):
        check_token_for_remote_hosts(host, None)
    check_token_for_remote_hosts("0.0.0.0", "s3cret")
    for host in ("0.0.0.0", "::", "192.168.0.7", "example.org"):
        with pytest.raises(UserError, match="RAFT_REWARD_TOKEN"):
            check_token_for_remote_hosts(host, None)


def test_without_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    with pytest.raises(UserError, match=r"pip install 'starlette>="):
        main(parse(ServeRewardConfig, ["--reward", "rule:eos"], prog="raft serve-reward"))
