"""The scripts' torchrun claims that everything is saved only if every rank has said so."""

import subprocess
import sys

import pytest

RANK = """
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("ready", flush=True)
signal.sigwait([signal.SIGTERM])
sys.exit(int(sys.argv[1 + int(os.environ["RANK"])]))
"""


@pytest.mark.parametrize(("codes", "expected"), [(["143", "143"], 143), (["143", "2"], 2)])
def test_a_rank_that_fails_after_sigterm_decides_the_exit_code(tmp_path, codes, expected):
    (tmp_path / "rank.py").write_text(RANK)
    words = ["-m", "raft.cli.launcher", "--standalone", "--local_addr=127.0.0.1", "--nproc_per_node=2"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, *words, str(tmp_path / "rank.py"), *codes], **pipes) as launcher:
        num_ready = 0
        while num_ready < 2:
            line = launcher.stdout.readline()
            assert line, "the launcher has ended"
            num_ready += line.count("ready")
        launcher.terminate()
        assert "Traceback" not in launcher.communicate(timeout=120)[1]
    assert launcher.returncode == expected
