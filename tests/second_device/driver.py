"""Run commands on the second device: python -m tests.second_device.driver CARD TINY_MODEL FOLDER [CASE ...]

Each rank of a case is forked from this process, which imports the libraries once. It writes CASE.RANK.log, and
CASE.RANK.json with its exit code and all that the device counted and refused, even where the toolkit caught that.
"""

from __future__ import annotations

import importlib
import io
import json
import os
import shlex
import socket
import sys
import traceback
from pathlib import Path

from raft.core.environment import lasting_objects
from tests.processes import spare_time
from tests.second_device import doctor
from tests.second_device.cases import AFTER_A_TRIAL, CASES, prepare_defaults
from tests.second_device.installation import install
from tests.second_device.places import card, counts, refusals

CARDS = {"H100": ((9, 0), 80 << 30), "T4": ((7, 5), 15 << 30)}
SHARED_MODULES = [
    "matplotlib.backends.backend_agg", "matplotlib.figure", "peft", "tensorboard.summary.writer.event_file_writer",
    "transformers.models.llama.modeling_llama", "raft.cli.main", "raft.reports.model_card", "raft.reports.page.page",
    "raft.stages.align", "raft.stages.ppo", "raft.stages.reward_modeling",
]  # fmt: skip


def run_rank(arguments: list[str], stem: str) -> None:
    """Run a command in this forked process, and end it."""
    from raft.cli.main import main

    with open(f"{stem}.log", "w") as file:
        for descriptor in (1, 2):
            os.dup2(file.fileno(), descriptor)
    spare_time()
    sys.stdin = io.StringIO("Hello\nAnd again\n")
    try:
        code = main(arguments)
    except SystemExit as end:
        code = end.code
    except BaseException:
        code = 1
        traceback.print_exc()
    sys.stdout.flush()
    Path(f"{stem}.json").write_text(json.dumps({"code": code, "refused": sorted({*refusals}), "counts": counts}))
    os._exit(0)


def run_case(name: str, model: str, folder: Path) -> None:
    """Run a command on all its ranks."""
    num_ranks, command = (CASES | AFTER_A_TRIAL | doctor.CASES)[name]
    arguments = [word.format(model=model, data=folder, out=folder / name) for word in shlex.split(command)]
    with socket.create_server(("127.0.0.1", 0)) as free:
        world = {"WORLD_SIZE": num_ranks, "LOCAL_WORLD_SIZE": num_ranks, "MASTER_PORT": free.getsockname()[1]}
    sys.stdout.flush()  # or the children would print it again
    children = []
    for rank in range(num_ranks):
        if (child := os.fork()) == 0:
            if num_ranks > 1:
                os.environ |= {key: str(value) for key, value in (world | {"RANK": rank, "LOCAL_RANK": rank}).items()}
            if name in doctor.CASES:
                doctor.prepare(name)
            elif name.startswith("defaults"):
                prepare_defaults()
            run_rank(arguments, f"{folder / name}.{rank}")
        children.append(child)
    for child in children:
        os.waitpid(child, 0)


def prepare_first_case() -> None:
    """Do once the slow imports that every forked process would repeat. DeepSpeed is not among them."""
    from transformers import conversion_mapping

    from raft.reports import curves

    for module in SHARED_MODULES:
        importlib.import_module(module)
    conversion_mapping.get_checkpoint_conversion_mapping("llama")  # builds the table of all models
    curves.draw_align_curves = curves.draw_training_curves = lambda directory, **options: []  # slow


def prepare_later_cases() -> None:
    """Import DeepSpeed, and let it find out which of its ops this machine can compile."""
    import deepspeed

    from raft.internals.of_deepspeed.importing import import_muon_uncompiled

    assert deepspeed.ops.__compatible_ops__
    import_muon_uncompiled()


def main(name: str, model: str, folder: str, *cases: str) -> None:
    """Run the cases. The first imports DeepSpeed itself, which then has to find the device and stay silent."""
    card.name = name
    first, *others = cases or [*CASES, *AFTER_A_TRIAL, *doctor.BY_CARD[name]]
    with lasting_objects():
        install(*CARDS[name])
        prepare_first_case()
    run_case(first, model, Path(folder))
    with lasting_objects():
        prepare_later_cases()
    for case in others:
        run_case(case, model, Path(folder))


if __name__ == "__main__":
    main(*sys.argv[1:])
