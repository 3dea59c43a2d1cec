"""A checkpoint that cannot be read is not corrupt, and a hub's cache that cannot be written to names its remedy."""

import errno
import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest

from raft.commands import doctor
from raft.core import distributed
from raft.core.errors import UserError
from raft.models.pretrained import check_model_available, load_pretrained
from raft.runs import manifest
from tests.algorithms.loop.test_rejection_sampling import align, work  # noqa: F401
from tests.stages.test_fitting import raft

pytestmark = pytest.mark.usefixtures("no_reports")
RESUME = "align --resume --output_dir run --num_raft_iteration 3"


def fail_on(patch, owner, function, name, number):
    """Let a function fail for one path. File modes would not stop root."""
    original = getattr(owner, function)

    def failing(path):
        if str(path).endswith(name):
            raise OSError(number, os.strerror(number), str(path))
        return original(path)

    patch.setattr(owner, function, failing)


def test_an_unreadable_checkpoint_is_kept_and_a_corrupt_one_cannot_be_resumed(monkeypatch, capsys):
    align("--save_total_limit 2", 2)
    for owner, function, name, number in (
        (manifest, "_entry", "000002/state.json", errno.EIO),
        (manifest, "_entry", "000002/state.json", errno.ESTALE),
        (Path, "read_bytes", "000002/manifest.json", errno.EACCES),
        (Path, "iterdir", "run/checkpoints", errno.EACCES),
    ):
        with monkeypatch.context() as patch:
            fail_on(patch, owner, function, name, number)
            assert raft(RESUME) == 2
        error = capsys.readouterr().err
        assert name in error
        assert os.strerror(number) in error
        assert "overwrite" not in error
        assert sorted(os.listdir("run/checkpoints")) == ["000001", "000002"]

    for file in Path("run/checkpoints").rglob("*.pt"):
        file.write_bytes(b"")
    assert raft(RESUME) == 2
    assert capsys.readouterr().err.endswith("--overwrite_output_dir true, without --resume.\n")


def test_a_rank_raises_the_read_error_of_another(monkeypatch):
    manifest.write_manifest(Path("tiny"))
    sent = []
    monkeypatch.setattr(distributed, "all_gather", lambda mine: sent.append(mine) or sent)
    with monkeypatch.context() as patch:
        fail_on(patch, manifest, "_entry", "tiny/config.json", errno.EIO)
        with pytest.raises(UserError):
            manifest.find_corruption(Path("tiny"))
    with pytest.raises(UserError, match=r"tiny/config\.json: cannot be read \(Input/output error"):
        manifest.find_corruption(Path("tiny"))


@pytest.fixture
def read_only_home(tmp_path, monkeypatch):
    """Make the home read-only also for root, and let a server on this machine stand for the hub."""
    home, access = tmp_path / "home", os.access
    home.mkdir()
    for name in ("HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "HF_HUB_OFFLINE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HF_HOME", str(home / "huggingface"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(os, "access", lambda path, *rest, **options: path != home and access(path, *rest, **options))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(home / "huggingface" / "hub"))
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", address)
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
        yield home
        server.shutdown()


def test_a_read_only_cache_names_hf_home(read_only_home):
    def denied(name):
        raise OSError("remove the lock") from PermissionError(errno.EACCES, "Permission denied")

    remedy = "home/huggingface/hub cannot be written to. Set HF_HOME to a writable directory."
    with pytest.raises(UserError, match=remedy):
        check_model_available("me/absent", "--model")
    with pytest.raises(UserError, match=remedy):
        load_pretrained(SimpleNamespace(from_pretrained=denied), "me/absent", "--model")
    assert doctor._hub().status == "warn"
    assert doctor._hub().text.endswith(remedy)
