"""Check that all nodes have the same software and settings, and share the output directory.

``raft.algorithms.loop.rank_checks`` chooses the settings and inputs to compare.
"""

import tempfile
import time
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import xxhash

import raft
from raft.core import distributed
from raft.core.errors import UserError, describe_rank
from raft.core.text_files import entries
from raft.runs.files import nearest_existing_path
from raft.runs.provenance import package_versions
from raft.runs.run_directory import TRIAL_PREFIX

MAX_CLOCK_DIFFERENCE = 60.0  # seconds
VISIBLE_WITHIN = 10.0  # seconds until all nodes must see a new file; network file systems cache directories


def check_nodes(run: Path, settings: Mapping[str, Any]) -> None:
    """Check that all ranks can work together, before models are loaded; call it on all ranks together.

    Args:
        run: the run directory, as rank 0 chose it.
        settings: this rank's values by flag.

    Raises:
        UserError: on all ranks, naming the first rank that differs from rank 0.
    """
    if distributed.world_size() == 1:
        return
    check_software()
    refuse_difference(settings, setting_mismatch_error)
    _check_shared_file_system(run)

    # Only warn of different clocks, because no result depends on the time.
    distributed.barrier()  # so that all ranks read their clocks at the same moment
    clocks = distributed.all_gather((time.time(), describe_rank()))
    (min_time, earliest), (max_time, latest) = min(clocks), max(clocks)
    if distributed.is_main() and max_time - min_time > MAX_CLOCK_DIFFERENCE:
        print(f"warning: the clocks of {earliest} and {latest} differ by {max_time - min_time:.0f} seconds")


def check_software() -> None:
    """Raise UserError on all ranks if they differ in the code of raft, or in the version of a package."""
    refuse_difference({"raft": _digest_of_code(), **package_versions()}, _version_mismatch_error)


def refuse_difference(values: Mapping[str, Any], describe: Callable[[str, Any, Any, str], str]) -> None:
    """Raise UserError on all ranks if a value of one rank differs from rank 0's.

    Args:
        values: this rank's values by name.
        describe: formats the error from the name, the value of rank 0, the other value, and the rank that has it,
            such as "rank 3 on node2".
    """
    # Each rank contributes its values and its description. The first pair is that of rank 0.
    (expected, _), *others = distributed.all_gather((dict(values), describe_rank()))
    for actual, where in others:
        for name in {**expected, **actual}:
            if expected.get(name) != actual.get(name):
                raise UserError(describe(name, expected.get(name), actual.get(name), where))


def input_mismatch_error(flag: str, expected: str, actual: str, where: str) -> str:
    """Format the error for data or weights that differ between nodes."""
    return f"{flag}: {where} has other contents ({actual}) than rank 0 ({expected}). Copy them from there."


def _version_mismatch_error(name: str, expected: str, actual: str, where: str) -> str:
    if name == "raft":
        return f"the code in {Path(raft.__file__).parent} of {where} differs from rank 0's. Copy it to all nodes."
    return f"{where} has {name} {actual}, rank 0 has {expected}. Install the same packages on all nodes."


def setting_mismatch_error(flag: str, expected: Any, actual: Any, where: str) -> str:
    """Format the error for a flag that differs between ranks."""
    return f"--{flag}: {where} got {actual}, rank 0 got {expected}. Run the same command on all nodes."


@cache
def _digest_of_code() -> str:
    digest, root = xxhash.xxh3_64(), Path(raft.__file__).parent
    for path in entries(root, "**/*.py"):
        digest.update(str(path.relative_to(root)).encode() + b"\n" + path.read_bytes())
    return digest.hexdigest()


def _check_shared_file_system(run: Path) -> None:
    """Raise UserError on all ranks if one of them does not see a file that rank 0 creates next to the run."""
    parent = nearest_existing_path(run)
    # Every rank creates a file, but only rank 0's is in ``parent``. All ranks then look for that one.
    with tempfile.NamedTemporaryFile(prefix=TRIAL_PREFIX, dir=parent if distributed.is_main() else None) as file:
        test_file = parent / distributed.broadcast(Path(file.name).name)
        deadline = time.monotonic() + VISIBLE_WITHIN
        while not test_file.exists() and time.monotonic() < deadline:
            time.sleep(0.1)
        reports = distributed.all_gather((test_file.exists(), describe_rank()))
    if ranks := [rank for sees_file, rank in reports if not sees_file]:
        raise UserError(
            f"--output_dir: {run} is not shared: {ranks[0]} does not see the files of rank 0 there. Choose a directory "
            "on a file system that all nodes mount."
        )
