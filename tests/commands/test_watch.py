"""``raft watch``: a current page for browsers on this machine, and nothing else."""

import http.client
import json
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from raft.commands import report
from raft.commands.report import LivePage, Server
from raft.runs.files import write_text
from tests.conftest import ROOT
from tests.evaluation.page_runs import HOSTILE, data_of, write_align_run


@pytest.fixture
def run(tmp_path: Path) -> Path:
    return write_align_run(tmp_path / "run", num_iterations=1, texts=HOSTILE, finished=False)


@pytest.fixture
def server(run: Path) -> Iterator[Server]:
    server = Server(0, LivePage([str(run)]))
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()


def ask(server: Server, path: str = "/", host: str | None = None, method: str = "GET") -> tuple[int, str]:
    connection = http.client.HTTPConnection("127.0.0.1", server.server_port, timeout=20)
    connection.request(method, path, headers={"Host": host or f"127.0.0.1:{server.server_port}"})
    answer = connection.getresponse()
    text = answer.read().decode()
    assert answer.headers["Cache-Control"] == "no-store" or answer.status == 501
    connection.close()
    return answer.status, text


def log_iteration(run: Path, iteration: int) -> None:
    line = json.dumps({"iteration": iteration, "held_out/reward_mean": 7.0}) + "\n"
    write_text(run / "metrics.jsonl", (run / "metrics.jsonl").read_text() + line)


def test_the_page_follows_the_run_and_writes_nothing(server: Server, run: Path) -> None:
    before = sorted(run.rglob("*"))
    status, page = ask(server)
    version = ask(server, "/version")[1]
    assert (status, data_of(page)["live"]) == (200, version)
    assert "connect-src 'self'" in page
    assert ask(server)[1] == page  # not built again
    log_iteration(run, 9)
    server.page._next_time = time.monotonic() + 99
    assert ask(server, "/version")[1] == version  # it was built a moment ago
    server.page._next_time = 0.0
    assert ask(server, "/version")[1] != version
    assert data_of(ask(server)[1])["runs"][0]["iterations"]["places"][-1] == 9
    assert sorted(run.rglob("*")) == before


def test_other_requests_are_refused(server: Server, run: Path) -> None:
    for host in ("localhost", "localhost:8265", "[::1]:1"):
        assert ask(server, "/version", host)[0] == 200
    for host in ("evil.example", "127.0.0.1.evil.example:80", "[", ""):
        assert ask(server, "/", host or " ")[0] == 403
    for path in ("/config.yaml", "/../run/config.yaml", "/version?x"):
        assert ask(server, path)[0] == 404
    assert ask(server, method="POST")[0] == 501
    shutil.rmtree(run)
    status, text = ask(server)
    assert (status, text.startswith(f"{run} does not exist")) == (503, True)


def test_connections_are_limited(server: Server) -> None:
    server._free_slots = threading.BoundedSemaphore(1)
    with socket.create_connection(("127.0.0.1", server.server_port)), pytest.raises(ConnectionError):
        ask(server)


def test_the_command_stops_at_ctrl_c(run: Path) -> None:
    program = "from raft.cli.main import main; import sys; sys.exit(main())"
    command = [sys.executable, "-c", program, "watch", str(run), "--port", "0"]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=ROOT,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # background jobs of a shell ignore it
    ) as process:  # fmt: skip
        assert process.stdout is not None
        assert process.stdout.readline().startswith("http://127.0.0.1:")
        process.send_signal(signal.SIGINT)
        output, errors = process.communicate(timeout=60)
    assert (process.returncode, output, errors) == (0, "stopped\n", "")


def test_a_port_in_use(run: Path, server: Server) -> None:
    from raft.commands.report import WatchConfig, WatchOptions
    from raft.core.errors import UserError

    with pytest.raises(UserError, match=f"--port {server.server_port}: "):
        report.main(WatchConfig(WatchOptions(runs=[str(run)], port=server.server_port)))
