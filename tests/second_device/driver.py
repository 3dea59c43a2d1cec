"""Run commands on the second device: python -m tests.second_device.driver TINY_MODEL FOLDER [CASE ...]

This process imports the libraries once, and forks the ranks. For each case, a rank writes CARD/CASE.RANK.log, and
CARD/CASE.RANK.json with its exit code and all that the device counted and refused, even where the toolkit caught that.
"""

import importlib
import io
import json
import os
import runpy
import shlex
import socket
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

from raft.core.environment import freezing_gc
from tests.processes import spare_time
from tests.second_device import doctor
from tests.second_device.cases import AFTER_A_TRIAL, CASES, prepare_defaults
from tests.second_device.installation import install
from tests.second_device.places import card, counts, refusals

CARDS = {"H100": ((9, 0), 80 << 30), "T4": ((7, 5), 15 << 30)}
ALL_CASES = CASES | AFTER_A_TRIAL | doctor.CASES
SHARED_MODULES = [
    "matplotlib.backends.backend_agg", "matplotlib.figure", "peft", "tensorboard.summary.writer.event_file_writer",
    "transformers.models.llama.modeling_llama", "transformers.optimization", "raft.cli.main", "raft.cli.model_copies",
    "raft.cli.sft", "raft.evaluation.model_card", "raft.evaluation.page.page", "raft.stages.align", "raft.stages.dpo",
    "raft.stages.ppo", "raft.stages.reward_modeling",
]  # fmt: skip
ENGINE_MODULES = [  # DeepSpeed imports them for its first engine, if its version has them
    "deepspeed.compile.backend", "deepspeed.module_inject.auto_ep_config", "deepspeed.module_inject.auto_ep_layer",
    "deepspeed.runtime.quantization.config",
]  # fmt: skip


def run_recorded(program: Callable[[], int], stem: str) -> None:
    """Run a program in this forked process, and write its log and its record."""
    counts.clear()
    refusals.clear()
    with open(f"{stem}.log", "w") as file:
        for descriptor in (1, 2):
            os.dup2(file.fileno(), descriptor)
    sys.stdin = io.StringIO("Hello\nAnd again\n")
    try:
        code = program()
    except SystemExit as end:
        code = end.code
    except BaseException:
        code = 1
        traceback.print_exc()
    sys.stdout.flush()
    Path(f"{stem}.json").write_text(json.dumps({"code": code, "refused": sorted({*refusals}), "counts": counts}))


def run_planted(folder: Path) -> None:
    """Test the device itself."""

    def program() -> int:
        runpy.run_module("tests.second_device.planted")
        return 0

    if (child := os.fork()) == 0:
        run_recorded(program, f"{folder}/planted")
        os._exit(0)
    os.waitpid(child, 0)


def run_case(name: str, model: str, folder: Path, rank: int) -> None:
    """Run a command in this forked process."""
    from raft.cli.main import main

    if name in doctor.CASES:
        doctor.prepare(name)
    elif name.startswith("defaults"):
        prepare_defaults()
    runs, words = folder / card.name, shlex.split(ALL_CASES[name].command)
    arguments = [word.format(model=model, data=folder, runs=runs, out=runs / name) for word in words]
    run_recorded(partial(main, arguments), f"{runs / name}.{rank}")


def launch(names: list[str], card_name: str, model: str, folder: Path) -> None:
    """Fork ranks with this card, which run the cases in their order."""
    card.name = card_name
    (card.major, card.minor), card.total_memory = CARDS[card_name]
    (folder / card_name).mkdir(exist_ok=True)
    num_ranks = max((ALL_CASES[name].num_ranks for name in names), default=0)
    with socket.create_server(("127.0.0.1", 0)) as free:
        world = {"WORLD_SIZE": num_ranks, "LOCAL_WORLD_SIZE": num_ranks, "MASTER_PORT": free.getsockname()[1]}
    sys.stdout.flush()  # or the children would print it again
    children = []
    for rank in range(num_ranks):
        if (child := os.fork()) == 0:
            if num_ranks > 1:
                os.environ |= {key: str(value) for key, value in (world | {"RANK": rank, "LOCAL_RANK": rank}).items()}
            spare_time()
            for name in names:
                run_case(name, model, folder, rank)
            os._exit(0)
        children.append(child)
    for child in children:
        os.waitpid(child, 0)


def prepare_first_case() -> None:
    """Do once the slow work that every forked process would repeat. Importing DeepSpeed is not part of it."""
    import cpuinfo
    from transformers import conversion_mapping

    from raft.algorithms.loop.config import AlignConfig
    from raft.algorithms.ppo_config import PpoRunConfig
    from raft.cli.schema import schema_of
    from raft.evaluation import curves
    from raft.functional import preference_loss
    from raft.runs.nodes import _digest_of_code
    from raft.stages.planning.meta_device import _code_version

    for module in SHARED_MODULES:
        importlib.import_module(module)
    conversion_mapping.get_checkpoint_conversion_mapping("llama")  # builds the table of all models
    cpuinfo.get_cpu_info = cache(cpuinfo.get_cpu_info)  # DeepSpeed asks it, and it measures the clock for a second
    cpuinfo.get_cpu_info()
    _code_version()
    _digest_of_code()
    for config in (AlignConfig, PpoRunConfig):
        schema_of(config)
    curves.draw_align_curves = curves.draw_training_curves = lambda directory, **options: []  # slow
    preference_loss.PENALTIES = preference_loss.PENALTIES[::4]  # the same range; each takes thousands of operators


def prepare_later_cases() -> None:
    """Import DeepSpeed, and let it find out which of its ops this machine can compile."""
    import deepspeed

    from raft.core.internals.of_deepspeed import import_muon_uncompiled

    assert deepspeed.ops.__compatible_ops__
    import_muon_uncompiled()
    for module in ENGINE_MODULES:
        with suppress(ImportError):
            importlib.import_module(module)


def main(model: str, folder: str, *chosen: str) -> None:
    """Run the cases. The first of a card imports DeepSpeed itself, which has to find the device and stay silent."""
    names = chosen or ALL_CASES
    # A new process is slow until it has filled its caches. But ranks that fail wait, and the doctor's patches last.
    # A chat must do without the process group of a training.
    alone = [name for name in names if ALL_CASES[name].num_ranks > 1 or name in (*doctor.CASES, "chat")]
    with freezing_gc():
        install()
        prepare_first_case()
    run_planted(Path(folder))
    for card_name in CARDS:
        together = [name for name in names if name not in alone and card_name in ALL_CASES[name].cards]
        launch(together, card_name, model, Path(folder))
    with freezing_gc():
        prepare_later_cases()
    for name in alone:
        for card_name in ALL_CASES[name].cards:
            launch([name], card_name, model, Path(folder))


if __name__ == "__main__":
    main(*sys.argv[1:])
