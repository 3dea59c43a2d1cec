"""The commands that show a run from the files in its directory, also while it trains.

- `raft report` writes one self-contained HTML page about one or several runs.
- `raft watch` serves that page and keeps it current. Its server writes no file and listens only on loopback.
- `raft plot` redraws the PNG files of the curves.
- `raft drift` repeats the search for text patterns (*features*) that training has made more frequent. An *alarm* is a
  feature whose rise exceeds the thresholds, which may be a sign of reward hacking.
"""

import re
import signal
import socket
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar

from raft.algorithms.loop.config import DriftConfig
from raft.core.errors import UserError
from raft.core.flags import Group, argument
from raft.core.settings import CommandConfig
from raft.core.terminal import visible
from raft.runs.files import refuse_unwritable

WATCHED_FILES = ("metrics.jsonl", "summary.json")  # every new record of a run changes one of these
LOOPBACK_HOST = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d+)?")  # a Host header, with an optional port
MAX_TIME_FRACTION = 0.05  # of one core, for building pages
MAX_CONNECTIONS = 32
SECONDS_TO_ASK = 20.0  # timeout for a client to send its request


class ReportOptions(Group):
    """Runs"""

    runs: list[str] = argument(
        [],
        "Run directories of raft align, sft or reward, finished or not; the others are compared with the first.",
        metavar="RUN",
        required=True,
        commas=False,
        positional=True,
    )
    output_file: str | None = argument(
        None, "File to write. Default: report.html in the first run directory.", metavar="FILE"
    )
    max_megabytes: float = argument(4.0, "Maximum page size in MB; sample texts are omitted beyond it.", gt=0)


@dataclass(frozen=True)
class ReportConfig(CommandConfig):
    """Write one HTML page about one or several runs: summary, alarms, curves, samples before and after training."""

    report: ReportOptions = field(default_factory=ReportOptions)

    examples: ClassVar[tuple[str, ...]] = (
        "raft report output_models/first_run",
        "raft report output_models/sft output_models/aligned --output_file comparison.html",
    )


class WatchOptions(Group):
    """Runs"""

    runs: list[str] = argument(
        [], "Run directories; several are compared, as by raft report.", metavar="RUN", required=True, commas=False,
        positional=True,
    )  # fmt: skip
    port: int = argument(8265, "Port on this machine; 0: any free port.", ge=0, le=65535)


@dataclass(frozen=True)
class WatchConfig(CommandConfig):
    """Show the page of raft report in a browser, and keep it current during the run.

    For a run on another machine, run this there through a tunnel: ssh -L 8265:localhost:8265 MACHINE raft watch RUN.
    """

    watch: WatchOptions = field(default_factory=WatchOptions)

    examples: ClassVar[tuple[str, ...]] = ("raft watch output_models/first_run",)


class PlotOptions(Group):
    """Run"""

    run_dir: str = argument(
        "", "Run directory; its plots/ are replaced.", metavar="RUN", required=True, positional=True
    )


@dataclass(frozen=True)
class PlotConfig(CommandConfig):
    """Redraw the curves of a run from its metrics.jsonl."""

    plot: PlotOptions = field(default_factory=PlotOptions)

    examples: ClassVar[tuple[str, ...]] = ("raft plot output_models/first_run",)


class DriftRunOptions(Group):
    """Run"""

    run_dir: str = argument(
        "", "Run directory of raft align; its drift.json files are replaced.", metavar="RUN", required=True,
        positional=True,
    )  # fmt: skip
    iteration: int = argument(0, "Print the table of this iteration; 0: the last.", ge=0)


@dataclass(frozen=True)
class DriftToolConfig(CommandConfig):
    """Repeat a run's drift analysis, with the same or other thresholds."""

    run: DriftRunOptions = field(default_factory=DriftRunOptions)
    drift: DriftConfig = field(default_factory=DriftConfig)

    examples: ClassVar[tuple[str, ...]] = (
        "raft drift output_models/first_run",
        "raft drift output_models/first_run --iteration 3 --drift_ratio 2",
    )


def main(config: ReportConfig | WatchConfig | PlotConfig | DriftToolConfig) -> None:
    """Run the command that the config belongs to."""
    match config:
        case ReportConfig():
            _report(config)
        case WatchConfig():
            _watch(config)
        case PlotConfig():
            _plot(config)
        case DriftToolConfig():
            _drift(config)


def _report(config: ReportConfig) -> None:
    """Write the page and print its path and size."""
    from raft.evaluation.page.page import write_page

    options = config.report
    output = Path(options.output_file) if options.output_file else None
    if output:
        refuse_unwritable(output, "--output_file", is_file=True)
    written = write_page(options.runs, output, max_megabytes=options.max_megabytes)
    print(f"{written} ({written.stat().st_size / 1e6:.2f} MB)")


def _plot(config: PlotConfig) -> None:
    """Draw the curves that the run has data for and print the files written."""
    from raft.evaluation.curves import draw_align_curves

    run_dir = Path(config.plot.run_dir)
    path = run_dir / "metrics.jsonl"
    if not path.is_file():
        raise UserError(f"--run_dir: got {run_dir} without metrics.jsonl, expected a run directory.")
    written = draw_align_curves(run_dir)
    if not written:
        raise UserError(f"{path}: expected metrics of reward, diversity, loss or seconds.")
    for file in written:
        print(file)


def _drift(config: DriftToolConfig) -> None:
    """Print the alarms of every iteration and the table of one; replace every ``drift.json``."""
    from raft.evaluation.drift import RunDriftDetector, samples_file
    from raft.evaluation.drift_alarms import describe, table
    from raft.runs.run_directory import RunDirectory

    run = Path(config.run.run_dir)
    last = 0  # the last iteration that has samples
    while samples_file(run, last + 1).is_file():
        last += 1
    if not last:
        raise UserError(f"--run_dir: got {run} without {samples_file(Path(), 1)}, expected a run of raft align.")
    if config.run.iteration > last:
        raise UserError(f"--iteration: got {config.run.iteration}, expected an integer <= {last}, the run's last.")
    detector = RunDriftDetector(RunDirectory(run), config.drift)
    for iteration in range(1, last + 1):
        report = detector.look(iteration)  # analyses the iteration, and writes its drift.json
        num_alarms = len(report["alarms"])
        print(f"iteration {iteration}: {num_alarms} {'alarm' if num_alarms == 1 else 'alarms'}")
        if text := describe(report):
            print(text)
        if iteration == (config.run.iteration or last):
            shown_report = report
    num_tested = shown_report["num_tested"]
    print(f"\niteration {shown_report['iteration']}: more frequent than at the start ({num_tested} features tested)")
    print(table(shown_report))


def _watch(config: WatchConfig) -> None:
    """Serve the page until Ctrl-C or SIGTERM."""
    options = config.watch
    page = LivePage(options.runs)
    page.build()  # reports an invalid directory before the server starts
    try:
        server = Server(options.port, page)
    except OSError as error:
        raise UserError(f"--port {options.port}: {error.strerror}. Choose another one.") from None
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # raises KeyboardInterrupt, like Ctrl-C
    try:
        print(f"http://127.0.0.1:{server.server_port} (stop with Ctrl-C)", flush=True)
        server.serve_forever()
    except KeyboardInterrupt:
        print("stopped")
    finally:
        server.server_close()


class LivePage:
    """The page of some runs, rebuilt when their records change.

    Large runs take seconds to read, so rebuilding is throttled to ``MAX_TIME_FRACTION`` of the time. After a build of
    2 seconds, the page stays unchanged for 40 seconds.
    """

    def __init__(self, runs: Sequence[str]) -> None:
        self.runs = runs
        self._lock = threading.Lock()
        self._version, self._page = "", b""
        self._next_time = 0.0  # the page is not rebuilt before this time

    def version(self) -> str:
        """Return the version on disk, or that of the last build while rebuilding is throttled. The browser polls it."""
        return self._version_on_disk() if time.monotonic() >= self._next_time else self._version

    def build(self) -> bytes:
        """Return the page, rebuilt if it is outdated; UserError if a run cannot be read."""
        from raft.evaluation.page.page import build_page
        from raft.evaluation.page.records import read_runs

        with self._lock:
            version, start = self.version(), time.monotonic()
            if version != self._version:
                self._page = build_page(read_runs(self.runs), version=version).encode()
                now = time.monotonic()
                build_seconds = now - start
                self._version, self._next_time = version, now + build_seconds / MAX_TIME_FRACTION
            return self._page

    def _version_on_disk(self) -> str:
        """Build a version string from the sizes and modification times of the runs' records."""
        files = filter(Path.is_file, (Path(run, name) for run in self.runs for name in WATCHED_FILES))
        return "v" + "-".join(f"{status.st_size}.{status.st_mtime_ns}" for status in map(Path.stat, files))


class Server(ThreadingHTTPServer):
    """A server for one page on loopback, with a limited number of connections."""

    def __init__(self, port: int, page: LivePage) -> None:
        self.page = page
        self._free_slots = threading.BoundedSemaphore(MAX_CONNECTIONS)
        super().__init__(("127.0.0.1", port), Handler)

    def process_request(self, request: Any, client_address: Any) -> None:
        """Serve a connection in its own thread, or close it if there are too many."""
        if self._free_slots.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(self, request: socket.socket, client_address: Any) -> None:  # type: ignore[override]
        """Serve a connection, then release its slot."""
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free_slots.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore browsers that disconnect; print other errors."""
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class Handler(BaseHTTPRequestHandler):
    """A request handler that answers ``/`` with the page and ``/version`` with its version."""

    server: Server
    timeout = SECONDS_TO_ASK

    def do_GET(self) -> None:
        """Answer a request of a browser on this machine."""
        if not LOOPBACK_HOST.fullmatch(self.headers.get("Host", "")):  # guards against DNS rebinding
            return self._answer(HTTPStatus.FORBIDDEN, "Open this page as http://127.0.0.1.")
        if self.path == "/version":
            return self._answer(HTTPStatus.OK, self.server.page.version())
        if self.path != "/":
            return self._answer(HTTPStatus.NOT_FOUND, "The only page is /.")
        try:
            return self._answer(HTTPStatus.OK, self.server.page.build(), "text/html")
        except UserError as error:  # the run was moved or deleted
            return self._answer(HTTPStatus.SERVICE_UNAVAILABLE, visible(str(error)))

    def _answer(self, status: HTTPStatus, body: str | bytes, kind: str = "text/plain") -> None:
        content = body if isinstance(body, bytes) else body.encode()
        self.send_response(status)
        headers = {"Content-Type": f"{kind}; charset=utf-8", "Content-Length": str(len(content))}
        headers |= {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff", "X-Frame-Options": "DENY"}
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: object) -> None:
        """Print nothing."""
