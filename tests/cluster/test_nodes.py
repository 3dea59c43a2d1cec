"""Several nodes, each with a working copy of its own: they meet, and notice what differs between them."""

import json
import re
import socket
from pathlib import Path

import pytest

from tests.cluster.stages import ON_POLICY, SFT, add_node, cluster_shell, differences_from, undisturbed
from tests.conftest import ROOT, run_ranks
from tests.processes import free_port
from tests.shell import with_flags

CHECKS = """
import json, sys, time
from pathlib import Path
from raft.core import distributed
from raft.core.errors import UserError
from raft.runs import nodes

directory = Path(sys.argv[1])
distributed.initialize()
rank = distributed.rank()
nodes.VISIBLE_WITHIN = 0.2

def error(check, *arguments):
    try:
        check(*arguments)
    except UserError as error:
        return str(error)

found = {"same": error(nodes.check_nodes, directory / "new/run", {"seed": 1})}
found["flags"] = error(nodes.check_nodes, directory / "run", {"seed": 1, "learning_rate": 1 + rank})
(directory / str(rank)).mkdir()
found["not shared"] = error(nodes.check_nodes, directory / str(rank) / "run", {})
found["data"] = error(nodes.refuse_difference, {"--dataset_path": f"digest {rank}"}, nodes.input_mismatch_error)
time.time = lambda: 1e9 + 300 * rank
found["clocks"] = error(nodes.check_nodes, directory / "run", {})
versions, nodes.package_versions = nodes.package_versions, lambda: {"torch": f"2.{rank}"}
found["packages"] = error(nodes.check_nodes, directory / "run", {})
nodes._digest_of_code = lambda: str(rank)
found["code"] = error(nodes.check_nodes, directory / "run", {})
found = distributed.all_gather(found)
if distributed.is_main():
    print(json.dumps(found))
distributed.shutdown()
"""
MEET_NOBODY = """
import os, sys
os.environ |= {"RANK": sys.argv[2], "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": sys.argv[1]}
from raft.core import distributed
from raft.core.errors import UserError
distributed.MEET_WITHIN_MINUTES = 0.01
try:
    distributed.initialize()
except UserError as error:
    print(error)
"""


def test_differences_between_nodes_are_errors_on_all_of_them(tmp_path: Path) -> None:
    *lines, last = run_ranks(CHECKS, 2, tmp_path).splitlines()
    found, other = json.loads(last)
    assert found == other | {"not shared": found["not shared"]}  # which names a directory of each node
    assert found["same"] is found["clocks"] is None
    assert [line for line in lines if line.startswith("warning: the clocks of rank 0 on ")] == lines
    assert lines[0].endswith(" differ by 300 seconds")
    expected = {
        "flags": ("--learning_rate: rank 1 on ", " got 2, rank 0 got 1. Run the same command on all nodes."),
        "not shared": ("--output_dir: ", " on a file system that all nodes mount."),
        "data": ("--dataset_path: rank 1 on ", " than rank 0 (digest 0). Copy them from there."),
        "packages": ("rank 1 on ", " has torch 2.1, rank 0 has 2.0. Install the same packages on all nodes."),
        "code": ("the code in ", " differs from rank 0's. Copy it to all nodes."),
    }
    for name, (start, end) in expected.items():
        assert found[name].startswith(start), found[name]
        assert found[name].endswith(end), found[name]
    assert not list(tmp_path.glob(".raft-trial-*"))


def test_a_node_that_meets_nobody_names_address_and_port() -> None:
    port = free_port()
    (line,) = run_ranks(MEET_NOBODY, 1, port, 1).splitlines()
    assert line.startswith("MASTER_ADDR, MASTER_PORT: rank 1 on ")
    assert f"127.0.0.1:{port}" in line


def test_a_port_in_use_is_named() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        (line,) = run_ranks(MEET_NOBODY, 1, port, 0).splitlines()
    assert line == f"MASTER_PORT: 127.0.0.1:{port} is in use. Choose another port on all nodes."


def test_nodes_meet_by_torchrun_and_by_the_deepspeed_launcher(
    tmp_path: Path, tiny_model: str, conversations: str
) -> None:
    shell = cluster_shell(tmp_path, tiny_model, conversations)
    short = {"max_steps": 2, "skip": ["checks", "report"]}
    shell.adapt = lambda program, arguments: with_flags(arguments, short if program == "raft sft" else {})
    expected, other = undisturbed(shell), add_node(shell)
    (tmp_path / "hosts").write_text("n1 slots=1\nn2 slots=1\n")
    for launcher in (
        "torchrun --nnodes 2 --nproc_per_node 1 --rdzv_backend c10d --rdzv_endpoint 127.0.0.1:{port} -m",
        f"deepspeed --hostfile {tmp_path}/hosts --no_ssh --node_rank {{node}} --master_addr 127.0.0.1 "
        "--master_port {port} --module",
    ):
        port = free_port()
        first, second = (f"{launcher.format(port=port, node=node)} raft sft {SFT}" for node in (0, 1))
        result = shell.run(f"{first} & node=$!; cd {other} && {second} && wait $node")
        assert result.code == 0, result.errors
        assert differences_from(expected, shell) == []


@pytest.mark.long
def test_the_recipe_for_three_nodes_runs_on_two(
    tmp_path: Path, tiny_model: str, tiny_reward_model: str, conversations: str, prompts: str
) -> None:
    """The command in the recipe, with one process per node and small numbers: ZeRO-3 for policy and critic."""
    shell = cluster_shell(tmp_path, tiny_model, conversations)
    recipe, port = "scripts/configs/chinese_alpaca_2_rlhf.yaml", free_port()
    (command,) = re.findall(r"On each machine: (.+?)\n# Set", (ROOT / recipe).read_text(), re.S)
    command = command.replace("\\\n#", "").replace("--nnodes 3 --nproc_per_node 8", "--nnodes 2 --nproc_per_node 1")
    small = ON_POLICY | {
        "model_name_or_path": tiny_model, "reward_model_or_path": tiny_reward_model, "dataset_path": prompts,
        "prompt_max_length": 64, "num_eval_prompts": 2, "dtype": "fp32", "num_raft_iteration": 1,
    }  # fmt: skip
    flags = " ".join(f"--{name} {value}" for name, value in small.items())
    command = command.replace("HOST:29500", f"127.0.0.1:{port}") + f" {flags}"
    result = shell.run(f"{command} & node=$!; cd {add_node(shell)} && {command} && wait $node")
    assert result.code == 0, result.errors
    run = shell.root / "output_models/rlhf"
    assert {"critic/loss", "train/ratio"} <= json.loads((run / "iterations/0001/metrics.json").read_text()).keys()
    assert (run / "final/model.safetensors").is_file()
