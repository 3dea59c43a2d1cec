"""``raft push`` against a hub on this machine, which speaks HTTP like the real one."""

import base64
import json
import re
import shutil
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from raft.cli.main import main
from raft.data.chat.markup import SYSTEM
from raft.rewards.models.contract import RewardContract, ScoredPair
from raft.runs.files import write_jsonl
from tests.evaluation.test_alignment import sample
from tests.evaluation.test_model_card import finished_run

RELEASES = Path(__file__).parents[1] / "releases"


class Hub(ThreadingHTTPServer):
    """Accepts uploads of small files, and records them."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.status = 200
        self.is_private = True
        self.rejects = ""  # the metadata of a card
        self.files: dict[str, str] = {}
        self.created: dict[str, Any] = {}
        self.tokens: set[str | None] = set()

    def answer(self, path: str, body: str) -> dict[str, Any]:
        if path.endswith("/validate-yaml") and self.rejects:
            return {"errors": [{"message": self.rejects}], "warnings": []}
        if path.endswith("/repos/create"):
            self.created = json.loads(body)
            return {"url": f"{self.url}/me/aligned"}
        if "/preupload/" in path:
            files = json.loads(body)["files"]
            return {"files": [{"path": f["path"], "uploadMode": "regular", "shouldIgnore": False} for f in files]}
        if "/tree/" in path:
            return [{"type": "file", "path": name, "size": 1, "oid": "0"} for name in self.files]
        if "/commit/" in path:
            for row in map(json.loads, body.splitlines()):
                if row["key"] == "deletedFile":
                    del self.files[row["value"]["path"]]
            rows = [row["value"] for row in map(json.loads, body.splitlines()) if row["key"] == "file"]
            self.files |= {row["path"]: base64.b64decode(row["content"]).decode() for row in rows}
            return {"success": True, "commitOid": "0" * 40, "commitUrl": f"{self.url}/me/aligned/commit/{'0' * 40}"}
        return {"id": "me/aligned", "private": self.is_private}


class Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0)).decode()
        self.server.tokens.add(self.headers.get("Authorization"))
        found = self.server.answer(self.path, body)
        answer = json.dumps(found).encode()
        if self.path.endswith("/auth-check") and "/base/" not in self.path:
            self.send_response(404)
            self.send_header("X-Error-Code", "RepoNotFound")
        else:
            self.send_response(400 if "errors" in found else self.server.status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def do_GET(self) -> None:
        if "/resolve/" not in self.path:
            return self.do_POST()
        content = self.server.files[self.path.rpartition("/")[2]].encode()
        self.send_response(200)
        for name, value in {"ETag": "1" * 40, "X-Repo-Commit": "0" * 40, "Content-Length": len(content)}.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(content if self.command == "GET" else b"")

    do_HEAD = do_GET

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    hub = Hub()
    threading.Thread(target=hub.serve_forever, args=(0.01,), daemon=True).start()
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", hub.url)
    files = hub.url + "/{repo_id}/resolve/{revision}/{filename}"
    monkeypatch.setattr("huggingface_hub.constants.HUGGINGFACE_CO_URL_TEMPLATE", files)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    yield hub
    hub.shutdown()
    hub.server_close()


def test_the_model_its_card_and_the_curve_are_uploaded(
    hub: Hub, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = finished_run(tmp_path / "run")
    assert main(["push", str(run), "me/aligned"]) == 0
    assert capsys.readouterr().out == f"{hub.url}/me/aligned\n"
    assert {"name": "aligned", "organization": "me"}.items() <= hub.created.items()
    assert hub.created.get("private") or hub.created["visibility"] == "private"  # by version of huggingface_hub
    assert hub.files.keys() == {"config.json", "README.md", "reward.png"}
    assert 'pipeline("text-generation", "me/aligned", ' in hub.files["README.md"]
    assert "Bearer hf_secret" in hub.tokens
    assert hub.tokens <= {"Bearer hf_secret", None}


def test_a_loss_is_refused_or_shown_in_the_card(hub: Hub, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The run is of a release that stored no verdict. The merged model carries the warning out of the run."""
    release = RELEASES / "839e3d97"
    run = shutil.copytree(release / "align_complete", tmp_path / "run")
    for iteration, reward in ((0, 1.0), (2, 0.5), (3, 0.25)):
        write_jsonl(run / f"held_out/{iteration:04d}.jsonl", (sample(i, reward).as_json() for i in range(12)))
    warning = "Training made the model worse. The held-out reward fell from 1.000 to 0.250"
    assert main(["push", str(run), "me/aligned"]) == 2
    assert "calls its last model worse" in capsys.readouterr().err
    merged, base = str(tmp_path / "merged"), str(release / "tiny")
    assert main(["merge", "--adapter", f"{run}/final", "--model_name_or_path", base, "--output_dir", merged]) == 0
    Path(merged, "model.safetensors").unlink()  # this hub takes only texts
    assert main(["push", merged, "me/aligned"]) == 0
    assert f"> **Warning:** {warning}" in hub.files["README.md"]
    assert 'pipeline("text-generation", "me/aligned", ' in hub.files["README.md"]
    assert "\nmodel=me/aligned\nvllm serve" in hub.files["README.md"]


def test_a_reward_model_is_uploaded_without_the_pairs_of_its_self_test(hub: Hub, tmp_path: Path) -> None:
    pair = ScoredPair(({"role": "user", "content": "a secret"},), "yes", "no", 1.0, 0.0)
    (tmp_path / "config.json").write_text("{}")
    RewardContract(accuracy=0.7, examples=(pair,)).save(tmp_path)
    assert main(["push", str(tmp_path), "me/reward"]) == 0
    assert hub.files.keys() == {"config.json", "reward_model.json"}
    assert json.loads(hub.files["reward_model.json"])["accuracy"] == 0.7
    assert "secret" not in str(hub.files)


def test_refusals(hub: Hub, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = finished_run(tmp_path / "run")

    def error(*arguments: object) -> str:
        assert main(["push", *map(str, arguments)]) == 2
        return capsys.readouterr().err

    assert "got 1 values, expected two: the run, and OWNER/NAME on the hub" in error(run)
    assert "expected a run with final/, or the directory of a model" in error(tmp_path, "me/aligned")
    assert "got the name me/a/b, expected OWNER/NAME" in error(run, "me/a/b")
    hub.rejects = "base_model with value /tmp/x is not valid"
    assert "best/README.md: " in (found := error(run, "me/aligned"))
    assert hub.rejects in found
    hub.rejects, hub.status = "", 401
    assert "(status 401). Log in with `hf auth login`, or set HF_TOKEN." in error(run, "me/aligned")
    (run / "best/adapter_config.json").write_text('{"base_model_name_or_path": "output_models/sft/final"}')
    assert f"Merge it first: raft merge --adapter {run}/best --dtype bf16" in error(run, "me/aligned")
    assert hub.files == {}


def test_an_earlier_model_is_deleted_but_not_the_users_files(hub, tmp_path):
    old, own = ["adapter_config.json", "model-00001-of-00002.safetensors"], ["LICENSE", "v1/config.json", "q4.gguf"]
    hub.files = dict.fromkeys(old + own, "")
    assert main(["push", str(finished_run(tmp_path / "run")), "me/aligned"]) == 0
    assert hub.files.keys() & {*old, *own} == set(own)


def test_other_failures_are_not_blamed_on_the_card(hub, tmp_path, capsys):
    command, hub.status = ["push", str(finished_run(tmp_path / "run")), "me/aligned"], 400
    assert main(command) == 2
    assert "refused the upload to me/aligned (status 400)" in capsys.readouterr().err
    hub.shutdown()
    hub.server_close()
    assert main(command) == 2
    assert "no connection" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("base", "was_local", "is_uploaded"),
    [("owner/base", False, True), ("owner/base", True, False), ("models/sft", False, False)],
)
def test_an_adapter_needs_a_base_on_the_hub(base, was_local, is_uploaded, hub, tmp_path, capsys):
    (tmp_path / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": base}))
    if was_local:
        (tmp_path / "raft_adapter.json").write_text(json.dumps({"base_model": {"path": base, "weights": "0"}}))
    assert main(["push", str(tmp_path), "me/aligned"]) == (0 if is_uploaded else 2)
    assert bool(hub.created) == bool(hub.files) == is_uploaded
    assert ("which is not on the hub" in capsys.readouterr().err) != is_uploaded


def test_a_card_gets_the_corrected_base_which_needs_no_owner(hub, tmp_path):
    (tmp_path / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": "base"}))
    card = "---\nbase_model: {0}\ntags:\n- base_model:adapter:{0}\n---\nText"
    (tmp_path / "README.md").write_text(card.format("/home/me/model"))
    assert main(["push", str(tmp_path), "me/aligned"]) == 0
    assert hub.files["README.md"] == card.format("base")


def test_a_public_repository_needs_the_users_word(hub, tmp_path, capsys):
    command, hub.is_private = ["push", str(finished_run(tmp_path / "run")), "me/aligned"], False
    assert main(command) == 2
    assert "me/aligned is public" in capsys.readouterr().err
    assert not hub.files
    assert main([*command, "--private", "false"]) == 0
    assert "config.json" in hub.files


def test_own_texts_are_named_and_local_ones_stay(hub, tmp_path, capsys):
    (tmp_path / "config.json").write_text('{"text_config": {"_name_or_path": "/home/secret/model", "size": 1}}')
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({SYSTEM: "Work for Acme."}))
    (tmp_path / ".env").write_text("secret")
    assert main(["push", str(tmp_path), "me/aligned"]) == 0
    assert 'contain your system message: "Work for Acme."' in capsys.readouterr().err
    assert json.loads(hub.files["config.json"]) == {"text_config": {"size": 1}}
    assert "secret" not in str(hub.files)


@pytest.mark.parametrize("card", sorted(RELEASES.glob("*/[ar]*/final/README.md")), ids=lambda card: card.parts[-4])
def test_an_earlier_card_keeps_its_edits_but_not_its_flags(card, hub, tmp_path):
    own = "\n## Intended use\n\nIt was, trained by me on purpose, only for research.\n"
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "README.md").write_text(card.read_text() + own)
    assert main(["push", str(tmp_path), "me/aligned"]) == 0
    assert hub.files["README.md"].endswith(own)
    assert not re.search(r"\.jsonl|--model_name|reward_lora/final", hub.files["README.md"])
    assert (tmp_path / "README.md").read_text() == card.read_text() + own


@pytest.mark.parametrize(
    ("edited", "is_kept"), [("{}", False), ("My title\n{}", True), ("{}My licence\n", True), ("My own card", True)]
)
def test_a_card_is_replaced_only_if_it_was_not_edited_on_the_hub(hub, tmp_path, capsys, edited, is_kept):
    assert main(["push", str(finished_run(tmp_path / "first")), "me/aligned"]) == 0
    hub.files = {"README.md": (remote := edited.format(hub.files["README.md"]))}
    assert main(["push", str(finished_run(tmp_path / "second")), "me/aligned"]) == 0
    assert "config.json" in hub.files
    assert hub.files["README.md"] == remote if is_kept else "# second" in hub.files["README.md"]
    assert ("so it is kept" in capsys.readouterr().err) == is_kept


@pytest.mark.parametrize("is_ours", [True, False])
def test_only_the_flags_in_an_earlier_versions_card_are_removed_on_the_hub(hub, tmp_path, is_ours):
    card = "# Mine\n\n    raft align --reward http://host/SECRET\n\nMy thanks.\n"
    card += "The figures hold for data like a.jsonl, and for one run with one seed.\n" * is_ours
    hub.files = {"README.md": card}
    assert main(["push", str(finished_run(tmp_path / "run")), "me/aligned"]) == 0
    assert ("SECRET" in hub.files["README.md"], "My thanks." in hub.files["README.md"]) == (not is_ours, True)
