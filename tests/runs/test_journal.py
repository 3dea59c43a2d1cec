"""The journal returns completed units after a restart, bit for bit, and nothing else."""

import json
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raft.core import signals
from raft.core.errors import UserError
from raft.runs.journal import Journal, compute_once, flatten_units, map_units, use_journal
from tests.conftest import run_ranks


class Worker:
    """Squares numbers and records them."""

    def __init__(self) -> None:
        self.done: list[int] = []

    def __call__(self, number: int) -> dict[str, Any]:
        self.done.append(number)
        return {"square": number**2, "third": number / 3, "nan": float("nan") if number == 2 else 0.0}


@pytest.fixture
def worker() -> Worker:
    return Worker()


@pytest.fixture(autouse=True)
def _restore_signal_handlers() -> Iterator[None]:
    yield
    signals.forget()


def run(directory: Path, work: Callable[[int], Any], num_units: int = 5, salt: str = "", name: str = "a/1") -> Any:
    """Process some units with a journal."""
    with use_journal(Journal(directory)):
        return map_units(name, num_units, work, key=lambda number: [salt, number])


def test_completed_units_are_read_and_not_repeated(tmp_path: Path, worker: Worker) -> None:
    first = run(tmp_path, worker)
    assert worker.done == [0, 1, 2, 3, 4]
    again = run(tmp_path, worker)
    assert worker.done == [0, 1, 2, 3, 4]
    assert repr(again) == repr(first)  # to the last digit, including NaN
    assert first[1] == {"square": 1, "third": 1 / 3, "nan": 0.0}


def test_without_a_journal_units_are_repeated(worker: Worker) -> None:
    for _ in range(2):
        assert map_units("a", 2, worker, key=lambda number: number)[1]["square"] == 1
    assert worker.done == [0, 1, 0, 1]


def test_units_of_another_key_or_name_are_not_found(tmp_path: Path, worker: Worker) -> None:
    run(tmp_path, worker)
    run(tmp_path, worker, salt="another prompt")
    run(tmp_path, worker, name="a/2")
    assert worker.done == [0, 1, 2, 3, 4] * 3


def test_similar_task_names_have_separate_files(tmp_path: Path, worker: Worker) -> None:
    """Two reward models, rm-1.5 and rm-1_5, score the same candidates in one run."""
    for name in ("scoring/1/rm-1.5", "scoring/1/rm-1_5", "scoring/1/rm-1é5"):
        run(tmp_path, worker, name=name)
    assert worker.done == [0, 1, 2, 3, 4] * 3
    assert len(list(tmp_path.iterdir())) == 3


def test_keys_are_computed_before_the_work_modifies_its_input(tmp_path: Path, worker: Worker) -> None:
    for _ in range(2):
        given = [{"text": "a"} for _ in range(5)]

        def work(number: int) -> Any:
            given[number]["text"] += "!"  # noqa: B023
            return worker(number)

        with use_journal(Journal(tmp_path)):
            map_units("a/1", 5, work, key=lambda number: given[number])
    assert worker.done == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("cut", [1, 30])
def test_truncated_lines_are_ignored(tmp_path: Path, worker: Worker, cut: int) -> None:
    whole = run(tmp_path, worker)
    (path,) = tmp_path.iterdir()
    path.write_bytes(path.read_bytes()[:-cut])
    assert repr(run(tmp_path, worker)) == repr(whole)
    # If only its line break is missing, the last unit is complete.
    assert worker.done == [0, 1, 2, 3, 4] + [4] * (cut > 1)
    assert repr(run(tmp_path, worker)) == repr(whole)  # later units start on a new line
    assert worker.done == [0, 1, 2, 3, 4] + [4] * (cut > 1)


def test_a_changed_byte_is_detected(tmp_path: Path, worker: Worker) -> None:
    run(tmp_path, worker)
    (path,) = tmp_path.iterdir()
    path.write_bytes(path.read_bytes().replace(b'"square": 9', b'"square": 8'))
    assert run(tmp_path, worker)[3]["square"] == 9
    assert worker.done == [0, 1, 2, 3, 4, 3]


def test_an_exception_loses_only_the_current_unit(tmp_path: Path, worker: Worker) -> None:
    def failing(number: int) -> Any:
        if number == 3:
            raise RuntimeError("out of memory")
        return worker(number)

    with pytest.raises(RuntimeError, match="out of memory"):
        run(tmp_path, failing)
    run(tmp_path, worker)
    assert worker.done == [0, 1, 2, 3, 4]


def test_a_signal_ends_the_work_after_the_current_unit(tmp_path: Path, worker: Worker) -> None:
    def interrupted(number: int) -> Any:
        if number == 1:
            signal.raise_signal(signal.SIGTERM)
        return worker(number)

    signals.listen()
    with pytest.raises(signals.Stopped) as stop:
        run(tmp_path, interrupted)
    assert stop.value.code == 143
    assert worker.done == [0, 1]
    signals.forget()
    assert [result["square"] for result in run(tmp_path, worker)] == [0, 1, 4, 9, 16]
    assert worker.done == [0, 1, 2, 3, 4]


def test_units_that_were_trained_on_must_be_complete(tmp_path: Path, worker: Worker) -> None:
    with use_journal(Journal(tmp_path)) as journal:
        map_units("a", 2, worker, key=lambda number: number)
        assert compute_once("b", lambda: [1.5]) == [1.5]
        journal.complete = True
        map_units("a", 2, worker, key=lambda number: number)
        assert compute_once("b", lambda: [2.5]) == [1.5]
        with pytest.raises(UserError, match=r"--resume: .* is missing part of a,"):
            map_units("a", 3, worker, key=lambda number: number)
        with pytest.raises(UserError, match="is missing part of c"):
            compute_once("c", lambda: 1)
        assert worker.done == [0, 1]
        journal.clear()
    assert not tmp_path.exists()


def test_progress_includes_units_read_from_the_journal(tmp_path: Path, worker: Worker) -> None:
    run(tmp_path, worker, num_units=2)
    reported: list[int] = []
    with use_journal(Journal(tmp_path)):
        map_units("a/1", 4, worker, key=lambda number: ["", number], on_done=reported.append)
    assert reported == [0, 1, 2, 3]


def test_flatten_units() -> None:
    assert flatten_units([[2, 0], [1]], [["c", "a"], ["b"]]) == ["a", "b", "c"]


TWO = """
import json, signal, sys, time
from pathlib import Path
from raft.core import distributed
from raft.core import signals
from raft.runs.journal import Journal, map_units, use_journal

distributed.initialize()
rank, done = distributed.rank(), []

directory, end_chunks = Path(sys.argv[1]), distributed.end_chunks
distributed.end_chunks = lambda name: (end_chunks(name), (directory / "ended").touch())

def wait_for(event):
    while not (directory / event).exists():
        time.sleep(0.01)

def work(number):
    done.append(number)
    (directory / f"began-{number}").touch()
    if number == 3 and sys.argv[2] == "stop":
        wait_for("began-4")
        signal.raise_signal(signal.SIGINT)
    if number == 4 and sys.argv[2] == "stop":
        wait_for("ended")
    return number ** 2

signals.listen()
code, found = 0, None
with use_journal(Journal(directory / "journal")):
    try:
        found = map_units("a", 12, work, key=lambda number: number)
    except signals.Stopped as stop:
        code = stop.code
everything = distributed.all_gather([code, done, found])
if distributed.is_main():
    print(json.dumps(everything))
signals.forget()
distributed.shutdown()
"""


def test_two_ranks_stop_together_and_lose_nothing(tmp_path: Path) -> None:
    """One of them receives the signal; both finish their unit, and the next run does the rest."""
    stopped = json.loads(run_ranks(TWO, 2, tmp_path, "stop").splitlines()[-1])
    assert [code for code, _, _ in stopped] == [130, 130]
    assert sorted(stopped[0][1] + stopped[1][1]) == [0, 1, 2, 3, 4]  # 4 is the other rank's current unit
    resumed = json.loads(run_ranks(TWO, 2, tmp_path, "go").splitlines()[-1])
    assert sorted(resumed[0][1] + resumed[1][1]) == list(range(5, 12))
    assert [found for _, _, found in resumed] == [[number**2 for number in range(12)]] * 2
