"""On a GPU, decode steps replay CUDA graphs, rarely wait for the host, and sample the tokens of a CPU."""

import json
import subprocess
import sys

import pytest
import torch

from raft.core.devices import BUILDS
from tests.conftest import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not torch.__version__.startswith(BUILDS[0].torch), reason="the stand-in needs the pinned torch"),
]


@pytest.fixture(scope="module")
def found(tiny_model):
    command = [sys.executable, "-m", "tests.second_device.decoding", tiny_model]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize("case", ["long", "window"])
def test_graphs_sample_the_tokens_of_a_cpu(found, case):
    expected = found[case]["cpu"]["responses"][0]
    assert found[case]["cuda"]["responses"] == [expected, expected]
    assert found["refused"] == []


def test_one_graph_serves_all_lengths_and_another_the_last_rows(found):
    counts = found["long"]["cuda"]["counts"]
    assert (counts["graphs"], counts["graph replays"]) == (1, 39)  # after the prefill's token, and one eager step
    assert found["window"]["cuda"]["counts"]["graphs"] == 2
    assert {reason for _, reason in found["window"]["cuda"]["responses"][0]} >= {"stop", "length"}


def test_the_host_waits_twice_in_eight_steps_with_stop_strings(found):
    short, long = (found[case]["cuda"]["counts"]["host syncs"] for case in ("short", "long"))
    assert long - short == 2 * (41 - 9) // 8  # for the lengths, and for the last tokens
