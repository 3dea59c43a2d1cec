"""Changes that a command makes to its own process before it imports torch."""

import gc
import os
import socket
import subprocess
import sys
from importlib.util import find_spec

import pytest

from raft.core import environment


@pytest.mark.parametrize(("has_gpu", "given", "expected"), [(False, None, "1"), (False, "0", "0"), (True, None, None)])
def test_huge_pages_are_the_default_only_without_a_gpu(has_gpu, given, expected, monkeypatch, tmp_path):
    monkeypatch.setattr(os, "environ", {"THP_MEM_ALLOC_ENABLE": given} if given else {})
    monkeypatch.setattr("sys.platform", "linux")
    monkeypatch.setattr("shutil.which", lambda name, path=None: has_gpu)
    monkeypatch.setattr(environment, "HUGE_PAGES", tmp_path)
    environment.set_defaults()
    assert os.environ.get("THP_MEM_ALLOC_ENABLE") == expected


def test_garbage_is_collected_again_after_a_failed_import(monkeypatch):
    monkeypatch.setattr(gc, "freeze", lambda: None)
    with pytest.raises(ImportError, match="enabled: False"), environment.freezing_gc():
        raise ImportError(f"enabled: {gc.isenabled()}")
    assert gc.isenabled()


@pytest.mark.skipif(not find_spec("triton"), reason="only torch for GPUs has Triton")
def test_a_process_that_has_imported_triton_ends_silently():
    script = "from raft.core.environment import freezing_gc\nwith freezing_gc():\n    import triton"
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, check=True).stderr == b""


def test_an_endless_timeout_of_a_mirror_does_not_overflow(monkeypatch):
    import httpx2
    from huggingface_hub import constants

    monkeypatch.setenv("HF_HUB_ETAG_TIMEOUT", "1500000000")
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 1500000000)
    environment.set_defaults()
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))  # it does not listen, so connections are refused
        with pytest.raises(httpx2.ConnectError):
            httpx2.head(f"http://127.0.0.1:{unused.getsockname()[1]}", timeout=constants.HF_HUB_ETAG_TIMEOUT)
