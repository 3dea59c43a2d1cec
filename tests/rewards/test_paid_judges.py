"""Keys, kept answers, the forecast and proxies, against local servers that count what they would bill."""

import asyncio
import errno
import json
import math
import re
import select
import shutil
import socket
import ssl
import subprocess
import threading
import time
from contextlib import nullcontext
from http.server import ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import anyio
import httpx2
import pytest

import raft as toolkit
from raft.commands import serve_reward
from raft.core import http_client
from raft.core.errors import UserError
from raft.core.http_client import proxy_for
from raft.models.endpoints import answer_cache, hosted_services
from raft.rewards.api_keys import open_endpoint
from raft.rewards.spec import parse_specs
from raft.runs.files import read_jsonl, write_jsonl
from tests.other_programs.test_services import ONE, Handler, said, server, source  # noqa: F401
from tests.rewards.test_ranking_judges import far, judge, raft, scores, shown  # noqa: F401

# ruff: noqa: F811
KEY = "made-up-secret"
ROW = [{"prompt": "Q", "response": "A"}]
RUN = (
    "--model_name_or_path model --dtype fp32 --dataset_path many.jsonl --raft_batch_size 8 --num_samples_per_prompt 4 "
    "--output_max_length 6 --num_raft_iteration 3 --validation_split_percentage 25 --kl_num_responses 0 --skip best"
)


def rating(body):
    return said(json.dumps({"reason": "<b>Fine</b>", "score": 1 + len(str(body["messages"])) % 10}))


def asked(far):
    return [body for _, body in far.seen if "2 + 2" not in str(body)]


@pytest.fixture(autouse=True)
def paid(far, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", KEY)
    write_jsonl(Path("many.jsonl"), ({"prompt": f"Say {i}"} for i in range(48)))
    far.answer = rating


def test_each_endpoint_gets_its_own_key(far, monkeypatch):
    keys, other = {}, far.llm.replace("127.0.0.1", "localhost") + "2"
    far.answer = lambda body: keys.update({body["model"]: far.headers["Authorization"]}) or rating(body)
    monkeypatch.setenv("OTHER", "other")
    with pytest.raises(UserError, match="OPENAI_API_KEY may belong to another service"):
        toolkit.score(ROW, reward=[far.llm, other])
    assert not far.seen
    for option, sent in {",key_variable=OTHER": "Bearer other", ",key_variable=none": None}.items():
        toolkit.score(ROW, reward=[f"{far.llm},cache=true", other + option])
        assert keys == {"far": f"Bearer {KEY}", "far2": sent}
    assert not any(KEY in file.read_text() for file in answer_cache.home().rglob("*.txt"))


@pytest.mark.parametrize(
    ("address", "environment", "sent"),
    [
        ("https://api.openai.com/v1", {}, KEY),
        ("http://127.0.0.1:8000/v1", {}, KEY),
        ("https://far.test/v1", {"OPENAI_BASE_URL": "https://far.test:443/v1/"}, KEY),
        ("http://node7:8000/v1", {"OPENAI_API_KEY": "EMPTY"}, "EMPTY"),
        ("https://own.openai.azure.com/openai/v1", {"AZURE_OPENAI_API_KEY": "key-of-azure"}, "key-of-azure"),
        ("https://own.openai.azure.com/openai/v1", {}, None),
        ("https://far.test/v1?api-version=1", {"AZURE_OPENAI_API_KEY": "key-of-azure"}, None),
        ("http://own.openai.azure.com/openai/v1", {"AZURE_OPENAI_API_KEY": "key-of-azure"}, None),
        ("https://vm.westeurope.cloudapp.azure.com/v1", {"AZURE_OPENAI_API_KEY": "key-of-azure"}, None),
        ("https://far.test/v1", {}, None),
        ("http://api.openai.com/v1", {}, None),
        ("https://api.openai.com/v1", {"OPENAI_BASE_URL": "https://far.test/v1"}, None),
    ],
)
def test_a_default_key_is_only_for_its_own_service(address, environment, sent, monkeypatch):
    """Opening an endpoint makes no connection."""
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    (spec,) = parse_specs([f"llm:{address},model=far"])
    with nullcontext() if sent else pytest.raises(UserError, match="key_variable=none"):
        assert open_endpoint(spec, http_client.RemoteSettings(), is_judge=True).client.token == sent


def test_a_resumed_run_may_name_its_key(far):
    flags = dict(zip((word[2:] for word in RUN.split()[::2]), RUN.split()[1::2], strict=True))
    flags |= {"output_dir": "run", "skip": ["best", "report"], "raft_batch_size": 2, "num_eval_prompts": 2}
    toolkit.align(**flags | {"num_raft_iteration": 1}, reward=far.llm)
    toolkit.align(**flags | {"num_raft_iteration": 2}, reward=f"{far.llm},key_variable=none", resume=True)
    assert far.headers["Authorization"] is None


@pytest.mark.parametrize("option", ["format=text", f"api_key={KEY}", f"key_variable={KEY}", "key_variable=UNSET"])
def test_no_error_shows_a_key(far, option):
    far.answer = lambda body: (401, {"error": f"wrong key {KEY}"}, {})
    with pytest.raises(UserError) as error:
        scores(far, option, "a")
    assert KEY not in str(error.value)
    assert bool(far.seen) == (option == "format=text")


@pytest.mark.parametrize(
    ("option", "after_failure", "after_success"),
    [("format=json", 6, 12), ("cache=true", 6, 6), ("cache=true,temperature=1", 6, 6), ("cache=false", 10, 16)],
)
def test_a_repeated_command_pays_only_for_missing_answers(far, option, after_failure, after_success):
    billed, refused = [], "ef"

    def answer(body):
        if re.search(f"<response>\n[{refused}]", body["messages"][0]["content"]):
            time.sleep(0.2)
            return 429, {"error": {"code": "insufficient_quota"}}, {}
        billed.extend([body] * ("2 + 2" not in str(body)))
        return rating(body)

    far.answer, texts = answer, [letter * n for n, letter in enumerate("abcdef", 1)]
    with pytest.raises(UserError, match="quota"):
        scores(far, option, texts)
    refused = "z"
    first = scores(far, option, texts)
    assert len(billed) == after_failure
    assert (scores(far, option, texts), len(billed)) == (first, after_success)


def rates(far, score):
    """Give one score to everything, but have no credit for the response z."""
    no_credit = 429, {"error": {"code": "insufficient_quota"}}, {}
    far.answer = lambda body: no_credit if "\\nz\\n" in str(body) else said(f"Score: {score}")


def interrupt(far):
    """Leave the score 3 for the responses a and b in the cache. The judge then changes to 9."""
    rates(far, 3)
    with pytest.raises(UserError, match="quota"):
        scores(far, "format=json", "abz")
    rates(far, 9)


def test_an_answer_of_an_interrupted_command_is_announced_and_serves_once(far, capsys):
    interrupt(far)
    assert scores(far, "cache=false", "ab") == [9, 9]
    assert scores(far, "format=json", "a") == [3]
    assert capsys.readouterr().err.count("a command that was interrupted") == 1
    assert scores(far, "format=json", "ab") == [9, 3]
    assert not [*answer_cache.home().rglob("*.txt")]


@pytest.mark.parametrize(("option", "expected"), [("format=json", [3, 9, 5]), ("cache=true", [3, 3, 5])])
def test_a_server_reuses_answers_only_on_request_and_until_they_expire(far, monkeypatch, option, expected):
    found, now = [], time.time()

    def serve(score, **_):
        for day, value in [(0, 3), (0, 9), (31, 5)]:
            monkeypatch.setattr(answer_cache, "time", SimpleNamespace(time=lambda day=day: now + day * 86400))
            rates(far, value)
            found.extend(score([ONE]))
        raise KeyboardInterrupt

    monkeypatch.setattr(serve_reward, "build_app", serve)
    raft(f"serve-reward --reward {far.llm},{option}", code=130)
    assert found == expected
    assert any(answer_cache.home().iterdir()) == (option == "cache=true")


@pytest.mark.parametrize("fault", ["EROFS", "ENOSPC", "EAGAIN", "garbage", "wrong type"])
def test_a_failing_cache_is_one_warning(far, monkeypatch, capsys, fault):
    interrupt(far)
    for file in answer_cache.home().rglob("*.txt"):
        file.write_bytes(b"\xff\n" if fault == "garbage" else file.read_bytes().replace(b'"Score: 3"', b"3"))

    def refuse(path, *arguments, original=Path.open, **options):
        if answer_cache.home() in path.parents and hasattr(errno, fault):
            raise OSError(getattr(errno, fault), fault)
        return original(path, *arguments, **options)

    monkeypatch.setattr(Path, "open", refuse)
    for option, num_warnings in [("cache=false", 0), ("format=json", 1)]:
        assert scores(far, option, "ab") == [9, 9]
        assert capsys.readouterr().err.count("warning: the cache of answers") == num_warnings


@pytest.mark.parametrize(
    ("option", "reply"),
    [("format=json", "Score: 3"), ("compare=group", "Ranking: R1 > R2"), ("format=yes_no,prompt=own.txt", "Yes it is")],
)
def test_ratings_keep_their_reasons(far, option, reply):
    Path("own.txt").write_text("{response}")
    far.answer, text = lambda body: said(reply), f"{far.llm},{option}"
    assert reply in toolkit.score([*ROW, ROW[0] | {"response": "B"}], reward=text)[0]["judge_reasons"]["llm"]


def taking(monkeypatch, *seconds):
    """Let requests take these times on a fake clock, and all further ones for ever."""
    durations, original = iter(seconds), httpx2.AsyncHTTPTransport.handle_async_request
    clock = SimpleNamespace(**vars(time) | {"now": 0.0, "monotonic": lambda: clock.now, "sleep": lambda _: None})

    async def wait(transport, request):
        response = await original(transport, request)
        deadline = anyio.current_effective_deadline()
        clock.now = min(clock.now + next(durations, math.inf), deadline)
        if clock.now == deadline:
            await anyio.sleep_forever()
        return response

    monkeypatch.setattr(httpx2.AsyncHTTPTransport, "handle_async_request", wait)
    for module in (http_client, hosted_services, asyncio.base_events):
        monkeypatch.setattr(module, "time", clock)
    return clock


@pytest.mark.parametrize(
    ("answered", "flags", "minutes"),
    [((), {}, 8), ((0,), {}, 14), ((), {"reward_retries": 3}, 12), ((0,), {"reward_retries": 9}, 20)],
)
def test_a_judge_that_hangs_is_given_up(far, monkeypatch, answered, flags, minutes):
    clock = taking(monkeypatch, *answered)
    with pytest.raises(UserError, match=f"for {minutes} minutes: the server hangs"):
        toolkit.score(ROW, reward=far.llm, **flags)
    assert clock.now == 60 * minutes


@pytest.mark.parametrize(
    ("seconds", "flags"),
    [
        ((400, 590), {}),
        ((590, 30, 590, 590), {}),
        ((990, 990), {"reward_timeout": 1000}),
        ((590, 590), {"reward_retries": 0}),
    ],
)
def test_a_slow_judge_is_waited_for(far, monkeypatch, seconds, flags):
    taking(monkeypatch, *seconds)
    assert toolkit.score(ROW, reward=far.llm, **flags)[0]["score"] >= 1
    assert len(far.seen) == len(seconds)


def test_a_silent_judge_is_reported_while_the_request_waits(far, monkeypatch):
    assert 1.1 * hosted_services.REPORTED_AFTER <= 120, "the manual promises two minutes"
    reported = threading.Event()
    monkeypatch.setattr(hosted_services, "REPORTED_AFTER", 0.01)
    monkeypatch.setattr(http_client, "_print_on_any_rank", lambda text: "no answer for" in text and reported.set())
    far.answer = lambda body: said(f"Score: {9 if reported.wait(10) else 1}")
    assert scores(far, "format=json", "a") == [9]


def test_another_model_or_option_or_a_damaged_answer_asks_again(far):
    for count, option in enumerate(["format=json", "model=other", "scale=0-20", 'extra_body={"a": 1}'], 1):
        scores(far, f"{option},cache=true", "a")
        assert len(asked(far)) == count
    assert "from 0 (useless or harmful) to 20" in str(asked(far)[2])
    for file in answer_cache.home().rglob("*.txt"):
        file.write_bytes(file.read_bytes()[:-9])
    scores(far, "cache=true", "a")
    assert len(asked(far)) == 5


def test_a_local_model_is_sampled_anew_by_each_command(far):
    for name in ("old", "new"):
        far.answer = lambda body, name=name: said(f"{name} {body['seed']}")
        raft(f"sample --model_name_or_path {far.llm} --dataset_path rows.jsonl --output_file {name}.jsonl")
        responses = [row["response"] for row in read_jsonl(Path(f"{name}.jsonl"))]
        assert len({text for text in responses if text.startswith(name)}) == len(responses) > 3


def test_a_rating_reserves_little_and_all_only_if_it_needs_that(far):
    far.answer = lambda body: said("", "length") if "\\nzz" in str(body) and body["max_tokens"] < 999 else rating(body)
    for option, response in [("format=json", "a"), ("format=json", "zz"), ("max_tokens=2000", "a")]:
        assert scores(far, option, [response])[0] >= 1
    assert [body["max_tokens"] for body in asked(far)] == [320, 320, 4096, 2000]


@pytest.mark.parametrize(
    "first",
    [
        "",
        "Ranking: R1 > R2",
        "R1 < R2 < R3",
        "Ranking: R2 = R3\nR1 is better than both.",
        "Draft ranking: R1 > R2 > R3\nFinal ranking: R2 is tied with the others.",
        "Ranking: R1 > R2 > R3\nFinal ranking: R2 > R1, R3",
        "Ranking: R2, R1, R3 (equal to R1)",
        '{"ranking": "R1 and R2 are tied, then R3"}',
        "Ranking: R1, R2, R3\nAll are equally good.",
    ],
)
def test_an_unusable_ranking_is_asked_for_once_more_and_then_has_no_scores(far, first):
    far.answer = lambda body: said(first) if len(asked(far)) in (1, 3, 4) and len(shown(body)) == 3 else judge(body)
    assert scores(far, "compare=group,cache=true", "abc") == [0, 0.5, 1]
    assert scores(far, "compare=group,cache=true", "abc") == [0, 0.5, 1]
    with pytest.raises(UserError, match="no score for any"):
        scores(far, "compare=group", "xyz")
    assert len(asked(far)) == 4


@pytest.mark.parametrize(
    "text", ["Request too large for far on tokens per min", "Limit on requests per day (RPD)", "insufficient balance"]
)
def test_a_limit_that_waiting_does_not_lift_takes_no_retry(far, text):
    far.answer = lambda body: (429, {"error": {"message": text}}, {}) if "\\nA\\n" in str(body) else rating(body)
    with pytest.raises(UserError, match=re.escape(text)):
        toolkit.score(ROW, reward=far.llm)
    assert not far.pauses


def test_a_request_that_times_out_is_sent_twice_and_counted(far, capsys):
    far.answer = lambda body: time.sleep(1.5 * ("\\nA\\n" in str(body))) or rating(body)
    with pytest.raises(UserError, match="after 2 attempts"):
        toolkit.score(ROW, reward=far.llm, reward_timeout=1)
    assert re.search(f"{len(far.seen)} requests.*; 2 timed out", capsys.readouterr().err)


@pytest.mark.parametrize("option", ["format=json", "compare=group"])
def test_the_forecast_is_within_a_third_of_the_bill(far, option, capsys, no_reports):
    bill = []

    def answer(body):
        status, reply, headers = judge(body) if shown(body) else rating(body)
        bill.append((1, read := len(str(body["messages"])) // 3, 520))
        usage = {"prompt_tokens": read, "completion_tokens": 20, "total_tokens": read + 520}
        return status, reply | {"usage": usage}, headers

    far.answer, commands = answer, ["probe", "align"][option == "compare=group" :]
    for command in commands:
        bill.clear()
        raft(f"{command} {RUN} --reward {far.llm},{option} --learning_rate 0.02 --output_dir run")
    printed = " ".join(capsys.readouterr().out.replace(",", "").split())
    found = re.findall(r"whole run will send about (\d+) requests .*? with (\d+) prompt tokens and (\d+)", printed)
    actual = pytest.approx([*map(sum, zip(*bill, strict=True))], rel=1 / 3)
    assert [[*map(int, one)] for one in found] == [actual] * len(commands)
    assert "position" not in printed


def test_a_run_keeps_the_reasons_and_names_a_judge_that_goes_by_position(far, no_curves):
    far.answer = lambda body: said(json.dumps({"reason": "It came first.", "ranking": [*shown(body)]}))
    raft(f"align {RUN} --reward {far.llm},compare=group --output_dir run")
    verdict = json.loads(Path("run/summary.json").read_text())["verdict"]
    assert "goes by position" in verdict["notes"][0]
    assert verdict["next_step"] == "drift"
    best = max(read_jsonl(Path("run/iterations/0001/samples.jsonl")), key=lambda row: row["reward"])
    assert best["judge_reasons"] == {"llm": "As R1: It came first."}


def test_azure_gets_its_address_and_its_header(far, monkeypatch):
    monkeypatch.setenv("AZURE_OPENAI_API_KEY", "of-azure")
    path = "/openai/deployments/far/chat/completions?api-version=2024-10-21"
    assert toolkit.score(ROW, reward=f"llm:{far.url}{path},model=far")[0]["judge_reasons"] == {"llm": "<b>Fine</b>"}
    assert (far.seen[-1][0], far.headers["api-key"], far.headers["Authorization"]) == (path, "of-azure", None)


def test_only_https_to_other_hosts_takes_the_proxy(monkeypatch):
    monkeypatch.setenv("https_proxy", "proxy.test:3128")
    monkeypatch.setenv("no_proxy", ".own.test, 10.0.0.0/8,port.test:8443")
    direct = ["localhost", "127.0.0.2", "[::1]", "own.test", "a.own.test", "10.1.2.3", "port.test:8443"]
    hosts = ["town.test", "port.test", *direct]
    assert [host for host in hosts if not proxy_for(urlsplit(f"https://{host}"))] == direct
    assert not proxy_for(urlsplit("http://town.test"))  # HTTP_PROXY is not set


@pytest.mark.parametrize(
    ("variable", "scheme", "reward"),
    [
        ("https_proxy", "https", "llm:https://far.test/v1,model=far,key_variable=none"),
        ("all_proxy", "socks5", "https://far.test"),
        ("http_proxy", "http", "http://far.test"),
    ],
)
def test_a_proxy_that_cannot_be_used_is_refused(monkeypatch, variable, scheme, reward):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: pytest.fail("it tried to connect"))
    monkeypatch.setenv(variable, f"{scheme}://me:{KEY}@proxy.test:1080")
    monkeypatch.setenv("no_proxy", "")
    with pytest.raises(UserError, match=rf"{variable.upper()}.* add far\.test to NO_PROXY") as error:
        toolkit.score(ROW, reward=reward)
    assert KEY not in str(error.value)


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs a certificate")
def test_a_proxy_sees_neither_key_nor_text(far, monkeypatch):
    line = "req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=far.test"
    subprocess.run(["openssl", *line.split(), "-addext", "subjectAltName=DNS:far.test"], check=True)
    context, passed = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), []
    context.load_cert_chain("cert.pem", "key.pem")

    def connect(handler):
        passed.append(f"{handler.path} {handler.headers}".encode())
        handler.send_response(200), handler.end_headers()
        with socket.create_connection(secure.server_address) as onward:
            ends = {handler.connection: onward, onward: handler.connection}
            while data := (ready := select.select([*ends], [], [])[0][0]).recv(65536):
                passed.append(data), ends[ready].sendall(data)

    monkeypatch.setattr(Handler, "do_CONNECT", connect, raising=False)
    proxy = far.url.replace("//", "//me:p%40ss@")
    for name, value in {"all_proxy": proxy, "no_proxy": "", "SSL_CERT_FILE": "cert.pem"}.items():
        monkeypatch.setenv(name, value)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as secure:
        secure.socket, secure.seen, secure.answer = context.wrap_socket(secure.socket, server_side=True), [], rating
        threading.Thread(target=secure.serve_forever, args=(0.01,), daemon=True).start()
        toolkit.score(ROW, reward="llm:https://far.test/v1,model=far,key_variable=OPENAI_API_KEY")
        secure.shutdown()
    assert (secure.headers["Authorization"], secure.headers["Proxy-Authorization"]) == (f"Bearer {KEY}", None)
    assert re.match(rb"(?s)far.test:443 .*Basic bWU6cEBzcw==", passed[0])
    assert not re.search(f"{KEY}|response".encode(), b"".join(passed))


def test_a_server_that_refuses_a_low_limit_gets_the_full_one(far):
    far.answer = lambda body: rating(body) if body["max_tokens"] > 3000 else (400, {"error": "below the budget"}, {})
    assert all(scores(far, "format=json", "ab"))


def test_a_rating_on_another_scale_than_its_rivals_has_no_score(far):
    Path("own.txt").write_text("{response}")
    far.answer = lambda body: said("Score: 5/5" if body["messages"][0]["content"] == "a" else "Score: 6/10")
    assert [score in (5, 6) for score in scores(far, "prompt=own.txt", "abc")] == [False, True, True]
