"""Ranks share work and values, and a single process behaves like a group of one."""

import json

import pytest
import torch

from raft.core import distributed
from tests.conftest import run_ranks
from tests.processes import run_forked

SCRIPT = """
import json
import torch
from raft.core import distributed

distributed.initialize()
rank = distributed.rank()
chunks = distributed.take_chunks("a", 9)
mine = [next(chunks)]
distributed.barrier()
if rank == 1:  # rank 0 is still busy with its first chunk
    mine += chunks
distributed.barrier()
mine += chunks
taken = distributed.all_gather(mine)
again = distributed.all_gather(list(distributed.take_chunks("b", 3)))
used = distributed.all_gather(list(distributed.take_chunks("a", 9)))
values = torch.tensor([1.0 + rank, 2.0**60 * rank, 1e-9], dtype=torch.float64)
found = {
    "taken": taken,
    "again": again,
    "used": used,
    "broadcast": distributed.all_gather(distributed.broadcast(f"from {rank}")),
    "sum": distributed.all_gather(distributed.reduce_sum(values).tolist()),
    "main": distributed.all_gather(distributed.is_main()),
    "world": distributed.world_size(),
}
distributed.barrier()
if distributed.is_main():
    print(json.dumps(found))
distributed.shutdown()
"""


def test_two_ranks() -> None:
    found = json.loads(run_ranks(SCRIPT, 2).splitlines()[-1])
    slow, quick = found["taken"]
    assert sorted(slow + quick) == list(range(9))  # each chunk once
    assert quick == sorted(quick)
    assert len(slow) == 1  # ranks take chunks when they are ready
    assert sorted(found["again"][0] + found["again"][1]) == [0, 1, 2]  # another name is another counter
    assert found["used"] == [[], []]  # a counter can be used only once
    assert found["broadcast"] == ["from 0", "from 0"]
    assert found["sum"] == [[3.0, 2.0**60, 2e-9]] * 2
    assert found["main"] == [True, False]
    assert found["world"] == 2


def test_one_process_needs_no_group(monkeypatch: pytest.MonkeyPatch) -> None:
    if distributed.world_size() != 1:
        pytest.skip("another test has created a larger group")
    assert distributed.rank() == 0
    assert distributed.is_main()
    assert list(distributed.take_chunks("a", 4)) == [0, 1, 2, 3]
    assert list(distributed.take_chunks("a", 0)) == []
    assert distributed.broadcast({"a": 1}) == {"a": 1}
    assert distributed.all_gather("x") == ["x"]
    assert distributed.reduce_sum(torch.tensor([1.5, 2.0])).tolist() == [1.5, 2.0]
    distributed.barrier()


def test_rank_is_known_before_the_group_is_initialized(monkeypatch: pytest.MonkeyPatch) -> None:
    """The command line reports errors only from rank 0, before there is a process group."""
    monkeypatch.setattr(distributed.dist, "is_initialized", lambda: False)
    monkeypatch.setenv("RANK", "3")
    monkeypatch.setenv("LOCAL_RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "4")
    assert (distributed.rank(), distributed.local_rank(), distributed.world_size()) == (3, 1, 4)
    assert not distributed.is_main()


ERRORS = """
from raft.cli.main import main
from raft.commands import doctor
from raft.core import distributed
from raft.core.errors import UserError

def fail(config):
    if config.doctor.json or distributed.rank() == 1:
        raise UserError("of all ranks" if config.doctor.json else "of one rank")

doctor.main = fail
distributed.initialize()
main(["doctor", "--json"])
distributed.SAME_ERROR_WITHIN_SECONDS = 0.05
main(["doctor"])
distributed.barrier()
"""


def test_an_error_of_all_ranks_is_printed_once_and_that_of_one_rank_with_its_number() -> None:
    of_all, of_one = run_forked(("-c", ERRORS), num_processes=2).stderr.splitlines()
    assert of_all == "raft doctor: error: of all ranks"
    assert of_one.startswith("rank 1 on ")
    assert of_one.endswith(": raft doctor: error: of one rank")


LOPSIDED = """
from torch.distributed import distributed_c10d as c10d
from raft.core import distributed

distributed.initialize()
sizes = []

def counted(collective):
    def call(tensors, *arguments, **options):
        sizes.extend(tensor.nbytes for tensor in (tensors if isinstance(tensors, list) else [tensors]))
        return collective(tensors, *arguments, **options)
    return call

c10d.all_gather, c10d.broadcast = counted(c10d.all_gather), counted(c10d.broadcast)
values = ["a" * 5_000_000, None, "c" * 2_000_000]
for all_gather in (distributed.all_gather, distributed.make_background_gather()):
    assert all_gather(values[distributed.rank()]) == values
print(sum(sizes))
"""


def test_a_large_value_is_not_padded_to_one_copy_per_rank():
    assert int(run_ranks(LOPSIDED, 3).splitlines()[-1]) == pytest.approx(2 * 7_000_000, abs=1000)
