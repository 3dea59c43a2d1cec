"""Hostile input: it cannot run code, escape its directory, control a terminal, exhaust memory or reveal secrets."""

import ast
import gzip
import io
import json
import logging
import re
import socket
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from raft.cli import main as cli
from raft.core.config_files import load_yaml
from raft.core.errors import UserError
from raft.core.http_client import RemoteSettings
from raft.core.terminal import visible, without_passwords
from raft.data.loading import load_rows
from raft.evaluation.onpolicy_summary import write_before_after
from raft.rewards.remote_scorer import TOKEN_VARIABLE, RemoteSource, decode_request, decode_response, read_token
from raft.rewards.rewards import Scored
from raft.rewards.source import Candidate, NoScore
from raft.rewards.spec import parse_specs
from raft.runs import manifest
from raft.runs.files import write_json, write_jsonl
from raft.runs.journal import Journal
from raft.runs.provenance import environment
from tests.conftest import ROOT

ESCAPE = "\x1b]0;owned\x07\x1b[2J\x9b31m\u202egnp"


def error_of(*argv: str, capsys: pytest.CaptureFixture[str]) -> str:
    assert cli.main(list(argv)) == 2
    error = capsys.readouterr().err
    assert error.count("\n") == 1
    return error


# ---------------------------------------------------------------- terminal output


def test_no_message_acts_on_the_terminal(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Messages quote their subject, here the hostile name of a column."""
    data = tmp_path / "a.jsonl"
    data.write_text(json.dumps({ESCAPE: "x"}) + "\n")
    error = error_of("score", "--dataset_path", str(data), "--reward", "rule:eos", capsys=capsys)
    assert "a.jsonl:1: found a row with the keys" in error
    assert error == visible(error)
    error = error_of("score", "--dataset_path", f"no{ESCAPE}such", "--reward", "rule:eos", capsys=capsys)
    assert r"\x1b]0;owned\x07" in error
    assert error == visible(error)


def test_responses_at_the_end_of_a_run_cannot_control_the_terminal(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    prompt = [{"role": "user", "content": f"Why?{ESCAPE}"}]
    for name, reward in (("0000", 0.0), ("0001", 1.0)):
        row = {"sample_id": 0, "prompt_id": "p", "prompt": prompt, "response": f"So.{ESCAPE}", "reward": reward}
        write_jsonl(tmp_path / f"held_out/{name}.jsonl", [row])
    pair = {"initial": 0.0, "final": 1.0}
    summary: dict[str, Any] = {name: pair for name in ("distinct_1", "distinct_2", "length", "eos_share")}
    summary |= {"comparison": [], "held_out_reward": {**pair, "difference": 1.0, "ci95": [0.0, 1.0], "num_prompts": 1}}
    alarm = {"kind": "phrase", "feature": f"so{ESCAPE}", "share_start": 0.0, "share_now": 1.0}
    summary |= {"drift": {"iterations": [1], "alarms": [alarm]}}
    write_before_after(tmp_path, summary | {"seconds": {"total": 1.0}, "num_iterations": 1})
    printed = capsys.readouterr().out
    assert "So." in printed
    assert printed == visible(printed)


def test_reasons_of_scorers_cannot_control_the_terminal() -> None:
    body = json.dumps({"scores": [None, 1.0], "reasons": [f"a\n{ESCAPE}" + "b" * 500, None]}).encode()
    first, second = decode_response(body, 2)
    assert second == 1.0
    assert isinstance(first, NoScore)
    assert first.reason.isprintable()
    assert len(first.reason) <= 100
    said = Scored({}, [0.0], ["x raised ValueError"], {}, {"x raised ValueError": ESCAPE}).exclusions()
    assert said is not None
    assert said == visible(said)


def test_scores_on_a_terminal_are_ascii(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    (tmp_path / "a.jsonl").write_text(json.dumps({"prompt": "x", "response": f"y{ESCAPE}"}) + "\n")
    screen = Terminal()
    monkeypatch.setattr(sys, "stdout", screen)
    assert cli.main(["score", "--dataset_path", str(tmp_path / "a.jsonl"), "--reward", "rule:regex,pattern=z"]) == 0
    assert "\\u009b" in screen.getvalue()
    assert screen.getvalue().isascii()


# ---------------------------------------------------------------- code and names


def test_nothing_here_unpickles() -> None:
    """`torch.load` is only used with weights_only, and nothing else constructs arbitrary objects."""
    calls = []
    for path in sorted((ROOT / "raft").rglob("*.py")):
        text = path.read_text(encoding="utf-8")
        if not re.search(r"pickle|dill|joblib|marshal|shelve|\b(eval|exec|load|unsafe_load)\(", text):
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Import | ast.ImportFrom):
                names = [alias.name for alias in node.names] + [getattr(node, "module", None) or ""]
                if ast.unparse(node) == "from pickle import UnpicklingError":
                    continue
                assert not {"pickle", "dill", "cloudpickle", "joblib", "marshal", "shelve"} & set(names), path.name
            if isinstance(node, ast.Call):
                called = ast.unparse(node.func)
                if called == "exec" and path.match("sandboxes/harness.py"):  # it runs only in a sandbox
                    continue
                assert called not in ("eval", "exec", "yaml.load", "yaml.unsafe_load", "np.load"), path.name
                calls += [ast.unparse(node)] if called == "torch.load" else []
    assert len(calls) == 3
    assert all("weights_only=True" in call for call in calls)


def test_names_of_sources_lead_nowhere(tmp_path: Path) -> None:
    """A source is named after the last part of its path, and its journal files after the source."""
    names = [spec.name for spec in parse_specs(["../../etc/pass wd"])]
    assert names == ["pass_wd"]
    for name in ("../../outside", "/etc/x", "a/b", "..", "\0"):
        journal = Journal(tmp_path / "journal")
        journal.write(f"score/{name}", 0, None, 1)
        journal.close()
    written = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert {path.parent for path in written} == {tmp_path / "journal"}
    with pytest.raises(UserError, match="expected a path, hub name"):
        parse_specs([".."])


# ---------------------------------------------------------------- bombs


def test_a_gzip_file_that_unpacks_without_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft.data.files.streams.ALWAYS_ALLOWED", 1 << 16)
    bomb, data = tmp_path / "bomb.jsonl.gz", tmp_path / "data.jsonl.gz"
    bomb.write_bytes(gzip.compress(b" " * (1 << 22)))
    with pytest.raises(UserError, match=r"bomb\.jsonl\.gz: found a gzip file that unpacks to more than 200 times"):
        load_rows(str(bomb), kinds={"prompt"})
    data.write_bytes(gzip.compress(b'{"prompt": "What is bread?"}\n' * 2000))  # as repetitive as data may be
    assert len(load_rows(str(data), kinds={"prompt"}).rows) == 2000


def test_yaml_that_grows_by_merging_is_refused_at_once(tmp_path: Path) -> None:
    levels = [f"l{i}: &l{i} {{<<: [{', '.join([f'*l{i - 1}'] * 9)}]}}" for i in range(1, 30)]
    file = tmp_path / "laughs.yaml"
    file.write_text("l0: &l0 {seed: 1}\n" + "\n".join(levels))
    with pytest.raises(UserError, match=r"laughs\.yaml, line 3: merges a mapping \(<<\) that merges another"):
        load_yaml(file)
    file.write_text("l0: &l0 {seed: 1}\nl1: {<<: *l0, x: 2}\nl2: {<<: [*l0]}\n")
    assert load_yaml(file)["l1"] == {"seed": 1, "x": 2}


def test_a_huge_settings_file_is_rejected_unparsed(tmp_path: Path) -> None:
    file = tmp_path / "huge.yaml"
    file.write_text("a: " + "x" * 300_000)
    with pytest.raises(UserError, match=r"huge\.yaml: found more than 262,144 bytes"):
        load_yaml(file)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a: !!python/object/apply:os.system [id]", "line 1: tags such as 'tag:yaml.org,2002:python/object/apply"),
        ("a: !!python/name:os.system", "tags such as"),
        ("a: !!timestamp x", "a value does not match its tag"),
        ("!!set {a, b}", "found a set"),
        ("a: \x01", "the character U+0001 is not allowed (character 4)"),
    ],
)
def test_yaml_builds_plain_values_alone(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "a.yaml").write_text(text)
    with pytest.raises(UserError) as caught:
        load_yaml(tmp_path / "a.yaml")
    assert str(caught.value).startswith(f"{tmp_path}/a.yaml")
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("files_listed", "fault"),
    [
        ({"/dev/zero": {"bytes": 0, "xxh3_64": "x"}}, "zero is not a file"),
        ({"a\0b": {"bytes": 0}}, "lists an invalid file name"),
        ({"weights": {"bytes": "5"}}, "weights: no size in the manifest"),
        ({"weights": 5}, "weights: no size in the manifest"),
        ([1], "manifest.json cannot be read"),
    ],
)
def test_manifests_that_lie(tmp_path: Path, files_listed: Any, fault: str) -> None:
    (tmp_path / "weights").write_bytes(b"12345")
    write_json(tmp_path / manifest.NAME, {"files": files_listed})
    assert fault in str(manifest.find_corruption(tmp_path))


# ---------------------------------------------------------------- HTTP


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"messages": [{"role": "tool", "content": "x"}]}, r"candidates\[0\].messages: got role 'tool'"),
        ({"response_tokens": [1, "2"]}, "token IDs, integers >= 0"),
        ({"response_tokens": [1 << 40]}, "token IDs, integers >= 0"),
        ({"response": "\ud800"}, "half of a surrogate pair"),
        ({"columns": {"a": json.loads("[" * 200 + "]" * 200)}}, "expected JSON"),
    ],
)
def test_invalid_requests_to_a_scorer(change: dict[str, Any], message: str) -> None:
    row = {"messages": [{"role": "user", "content": "x"}], "response": "y"}
    assert decode_request(json.dumps({"candidates": [row]}).encode()) == [Candidate(row["messages"], "y")]  # type: ignore[arg-type]
    with pytest.raises(UserError, match=message):
        decode_request(json.dumps({"candidates": [row | change]}).encode())


def test_a_score_too_large_for_a_float() -> None:
    with pytest.raises(UserError, match="more than 300 digits"):
        decode_response(b'{"scores": [1' + b"0" * 400 + b"]}", 1)


def test_a_scorer_that_never_ends_its_headers_is_left() -> None:
    """The socket's own timeout restarts with each packet, so it never expires."""
    stop = threading.Event()

    def drip(listening: socket.socket) -> None:
        connection, _ = listening.accept()
        with connection:
            connection.sendall(b"HTTP/1.1 200 OK\r\n")
            while not stop.wait(0.05):
                try:
                    connection.sendall(b"x" * 64)
                except OSError:
                    return

    with socket.create_server(("127.0.0.1", 0)) as listening:
        thread = threading.Thread(target=drip, args=[listening])
        thread.start()
        try:
            address = f"http://127.0.0.1:{listening.getsockname()[1]}"
            began = time.monotonic()
            with pytest.raises(UserError, match=r"timed out after 0\.3 s"):
                RemoteSource(address, RemoteSettings(timeout=0.3, retries=0), flag="--reward x").check_health()
            assert time.monotonic() - began < 30  # the client refuses a header of 64 KiB, after 51 seconds
        finally:
            stop.set()
            thread.join()


def test_a_client_that_never_ends_its_headers_is_left(monkeypatch: pytest.MonkeyPatch) -> None:
    uvicorn = pytest.importorskip("uvicorn")
    from raft.commands import serve_reward
    from raft.rewards.remote_scorer import build_app

    monkeypatch.setattr(serve_reward, "SECONDS_TO_ASK", 0.3)
    app = build_app(lambda batch: [1.0] * len(batch), names=["x"], identity="y", batch_size=4, max_bytes=1000)
    config = uvicorn.Config(app, http=serve_reward.impatient_protocol(), log_level="critical", log_config=None)
    server = uvicorn.Server(config)
    monkeypatch.setattr(server, "install_signal_handlers", lambda: None, raising=False)
    logging.getLogger("uvicorn").setLevel(logging.CRITICAL)
    with serve_reward.listen("127.0.0.1", 0) as listening:
        address = listening.getsockname()
        thread = threading.Thread(target=server.run, kwargs={"sockets": [listening]}, daemon=True)
        thread.start()
        try:
            with socket.create_connection(address, timeout=20) as connection:
                connection.sendall(b"POST /score HTTP/1.1\r\nHost: x\r\n")
                assert connection.recv(100) == b""  # closed by the server
            RemoteSource(f"http://127.0.0.1:{address[1]}", RemoteSettings(), flag="").check_health()
        finally:
            server.should_exit = True
            thread.join(20)
    assert not thread.is_alive()


# ---------------------------------------------------------------- secrets


@pytest.mark.parametrize("token", ["s3cret\n", "s3 cret", "s3cr\u00e9t"])
def test_a_token_that_is_invalid_in_a_header_is_not_printed(monkeypatch: pytest.MonkeyPatch, token: str) -> None:
    monkeypatch.setenv(TOKEN_VARIABLE, token)
    with pytest.raises(UserError, match="trailing space or line break") as caught:
        read_token()
    assert "s3" not in str(caught.value)
    with pytest.raises(UserError, match=TOKEN_VARIABLE):
        RemoteSource("http://127.0.0.1:1", RemoteSettings(retries=0), flag="").check_health()


@pytest.mark.parametrize(
    "text",
    [
        "http://me:hunter2@host:1",
        "http://me:hunter2@host:port",
        "reward=https://hunter2@host",
        "a=http://:hunter2@[::1",
    ],
)
def test_a_password_in_an_address_is_rejected_and_not_printed(text: str) -> None:
    with pytest.raises(UserError, match="RAFT_REWARD_TOKEN") as caught:
        parse_specs([text])
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    "text", ["http://a b", "http://h\u00f6st/", "http://" + "a" * 70, "http://a..b", "http://h/\u00fc"]
)
def test_invalid_addresses(text: str) -> None:
    with pytest.raises(UserError, match="--reward http://"):
        parse_specs([text])


def test_passwords_in_other_flags_are_neither_printed_nor_recorded(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    address = "https://me:hunter2@example.org/data.jsonl"
    error = error_of("score", "--dataset_path", address, "--reward", "rule:eos", capsys=capsys)
    assert "https://...@example.org/data.jsonl" in error
    monkeypatch.setattr(sys, "argv", ["raft", "sft", "--dataset_path", address])
    assert environment()["arguments"] == ["sft", "--dataset_path", "https://...@example.org/data.jsonl"]
    assert without_passwords("see http://host:1/a@b and a:b@c") == "see http://host:1/a@b and a:b@c"


def test_a_config_with_an_invalid_file_name(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["align", "--config", "\ud800"]) == 2
    assert "--config: got '\\ud800', expected a valid file name." in capsys.readouterr().err
