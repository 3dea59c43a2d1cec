"""Judges, reward servers, the hub and launchers, against local servers that behave as their documents say."""

import json
import os
import shutil
import signal
import threading
import time
from contextlib import closing
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from transformers import AttentionInterface

from raft.cli.main import main
from raft.cli.migrate import translate
from raft.core import http_client
from raft.core.errors import UserError
from raft.evaluation.model_card import front_matter
from raft.models.adapter_settings import adapter_base
from raft.models.loading import wrap_flash_attention
from raft.rewards.config import RewardConfig
from raft.rewards.kinds import Loading, kind_of
from raft.rewards.models.contract import RewardContract
from raft.rewards.source import Candidate
from raft.rewards.spec import parse_specs
from tests.conftest import run_ranks
from tests.processes import Forked, free_port

ONE = Candidate([{"role": "user", "content": "Q"}], "A")


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        self.server.seen.append((self.path, body))
        self.server.headers = self.headers
        status, reply, headers = self.server.answer(body)
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(json.dumps(reply).encode() if self.command != "HEAD" else b"")

    do_GET = do_HEAD = do_POST

    def log_message(self, *arguments):
        pass


def said(text, reason="stop"):
    return 200, {"choices": [{"message": {"content": text}, "finish_reason": reason}]}, {}


NOW = 1e9  # the client's clock stands still


@pytest.fixture
def server(monkeypatch):
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.seen, server.pauses, server.url = [], [], f"http://127.0.0.1:{server.server_port}"
        server.answer = lambda body: said("Score: 5")
        clock = SimpleNamespace(sleep=server.pauses.append, monotonic=time.monotonic, time=lambda: NOW)
        monkeypatch.setattr(http_client, "time", clock)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def source(text):
    return kind_of(parse_specs([text])[0]).load(Loading(RewardConfig()))


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        (said("Score: 1", "length"), "was cut off"),
        (said("Score: 1", "content_filter"), "was cut off"),
        (said("<think>Score: 3, or"), "gave no score"),
        (said("Score: 3</think>Rating: 8/10"), 8),
        (said("Score: 85"), "gave a score outside its scale"),
        (said('{"score": 7, "reason": "not a score 2"}'), 7),
    ],
)
def test_only_a_finished_score_on_the_scale_counts(server, reply, expected):
    judge = source(f"llm:{server.url},model=m,temperature=none")
    server.answer = lambda body: reply
    (score,) = judge.score_batch([ONE])
    assert getattr(score, "reason", score) == expected
    assert server.seen[-1][1].keys() == {"model", "messages", "max_tokens", "response_format"}


def test_fields_that_an_endpoint_refuses_are_dropped(server):
    def answer(body):
        wrong = [name for name in ("max_tokens", "temperature", "response_format") if name in body]
        return (400, {"error": {"message": f"Unsupported parameter: {wrong[0]}"}}, {}) if wrong else said("Score: 5")

    server.answer = answer
    assert source(f"llm:{server.url},model=m").score_batch([ONE]) == [5]
    assert (len(server.seen), [*server.seen[-1][1]]) == (5, ["model", "messages", "max_completion_tokens"])


def test_a_busy_server_is_waited_for_but_not_a_used_up_quota(server):
    replies = [(503, {}, {"Retry-After": when}) for when in ("40", formatdate(NOW + 60, usegmt=True)) * 2]
    replies += [(408, {}, {}), (409, {}, {}), said("5"), (429, {"error": {"code": "insufficient_quota"}}, {})]
    server.answer = lambda body: replies.pop(0)
    judge = source(f"llm:{server.url},model=m")
    with pytest.raises(UserError, match="quota is used up"):
        judge.score_batch([ONE])
    assert sum(server.pauses) == pytest.approx(40 + 60 + 40 + 60 + 8 + 16, abs=10)


def test_requests_that_overflow_a_shared_context_are_sent_one_by_one(server):
    judge, running = source(f"llm:{server.url},model=m"), []

    def answer(body):
        running.append(None)
        time.sleep(0.03)
        is_alone = len(running) == 1
        time.sleep(0.03)
        running.pop()
        return said("5") if is_alone else (500, {"error": {"message": "Context size has been exceeded."}}, {})

    server.answer = answer
    assert judge.score([ONE] * 8, name="crowded") == [5] * 8


@pytest.mark.skipif(not shutil.which("llama-server"), reason="llama.cpp is not installed")
def test_llama_server_as_a_judge(llama_server):
    judge = source(f"llm:{llama_server},model=tiny")
    scores = judge.score([Candidate(ONE.messages, f"{i} zq" * 150) for i in range(4)], name="llama")
    assert set(scores) <= set(range(1, 11))


def test_a_migrated_reward_server_of_llama_factory(server, tiny_model):
    job = {"stage": "ppo", "model_name_or_path": tiny_model, "reward_model": f"{server.url}/v1/score/evaluation"}
    server.answer = lambda body: (200, {"scores": [0.5] * len(body["messages"])}, {})
    assert source(*translate(job, Path()).settings["reward"]).score_batch([ONE]) == [0.5]
    text = "<|im_start|>user\nQ<|im_end|>\n<|im_start|>assistant\nA<|im_end|>"
    assert server.seen[-1] == ("/v1/score/evaluation", {"model": "model", "messages": [text]})


def test_migrated_data_sets(tmp_path):
    about = {"file_name": "a.json", "hf_hub_url": "owner/a", "columns": {"prompt": "content"}}
    (tmp_path / "dataset_info.json").write_text(json.dumps({"a": about}))
    settings = translate({"stage": "pt", "dataset": "a", "dataset_dir": str(tmp_path)}, Path()).settings
    assert settings == {"dataset_path": "owner/a", "columns": ["text=content"]}


@pytest.fixture
def cached(tmp_path, monkeypatch):
    """The hub's cache, with the revisions main and v1 of owner/m."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    (folder := tmp_path / "models--owner--m").joinpath("refs").mkdir(parents=True)
    for revision, commit in (("main", "a" * 40), ("v1", "b" * 40)):
        (folder / "refs" / revision).write_text(commit)
        (folder / "snapshots" / commit).mkdir(parents=True)
        (folder / "snapshots" / commit / "config.json").write_text("{}")
    return folder / "snapshots" / ("a" * 40)


def test_the_revision_of_a_base_and_its_licence(cached, tmp_path):
    (tmp_path / "adapter_config.json").write_text('{"base_model_name_or_path": "owner/m", "revision": "v1"}')
    assert Path(adapter_base(str(tmp_path))).name == "b" * 40
    (cached / "README.md").write_text("---\nlicense: other\nlicense_name: own\nlicense_link: LICENSE\n---\n")
    card = front_matter("owner/m", tags=[], datasets=[], is_adapter=False)
    assert "license_name: own\nlicense_link: https://huggingface.co/owner/m/blob/main/LICENSE" in card


def test_a_contract_is_absent_only_if_the_hub_says_so(cached, server, monkeypatch):
    with pytest.raises(UserError, match=r"cannot find out.*HF_HUB_OFFLINE.*pass its directory"):
        RewardContract.load("owner/m")
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")
    monkeypatch.setenv("HF_ENDPOINT", server.url)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setattr("huggingface_hub.constants.HUGGINGFACE_CO_URL_TEMPLATE", server.url + "/{repo_id}/{filename}")
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", server.url)
    monkeypatch.setattr(time, "sleep", lambda seconds: None)
    server.answer = lambda body: (503, {}, {})
    with pytest.raises(UserError, match="status 503"):
        RewardContract.load("owner/m")
    server.answer = lambda body: (404, {}, {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": "a" * 40})
    assert RewardContract.load("owner/m") is None
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert RewardContract.load("owner/m") is None


def test_flash_attention_gets_no_fp32():
    seen, states = [], torch.zeros(1, 1, 2, 4, device="meta")
    AttentionInterface.register("test_kernel", lambda module, *inputs: (seen.extend(inputs[:3]) or inputs[0], None))
    wrap_flash_attention("test_kernel")
    assert AttentionInterface()["test_kernel"](None, states, states, states, None)[0].dtype == torch.float32
    assert [one.dtype for one in seen] == [torch.bfloat16] * 3


@pytest.mark.parametrize("variable", ["SLURM_STEP_NUM_TASKS", "OMPI_COMM_WORLD_SIZE"])
def test_tasks_that_would_train_alone_are_refused(variable, monkeypatch, capsys):
    monkeypatch.setenv(variable, "2")
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    assert main(["sft", "--dataset_path", "raft:sums"]) == 2
    assert "each task would train alone" in capsys.readouterr().err


def test_all_groups_of_ranks_follow_ddp_timeout(tiny_model, tmp_path):
    script = f"""
import torch
from raft.core.config import ModelConfig, RunConfig
from raft.core.internals.of_deepspeed import import_deepspeed
from raft.stages.start import open_run
from raft.stages.sft_config import SFTConfig

run = RunConfig(output_dir="{tmp_path}/run", ddp_timeout=7260)
open_run(SFTConfig(model=ModelConfig("{tiny_model}"), run=run), "sft")
groups = import_deepspeed().comm.new_group([0, 1]), torch.distributed.group.WORLD
print(*(group._get_backend(torch.device("cpu")).options._timeout for group in groups))
"""
    assert "2:01:00 2:01:00" in run_ranks(script, 2)


def test_ctrl_c_under_the_deepspeed_launcher_saves(tiny_model, conversations, tmp_path):
    ranks = "eyJsb2NhbGhvc3QiOiBbMCwgMV19"  # {"localhost": [0, 1]}
    line = f"--world_info={ranks} --master_port={free_port()} --module raft sft "
    line += f"--model_name_or_path {tiny_model} --dataset_path {conversations} --num_train_epochs 9999 "
    line += f"--logging_steps 1 --output_dir {tmp_path}/run"
    launch = """
import os, types, deepspeed.launcher.launch as launch, tests.processes
launch.subprocess = types.SimpleNamespace(Popen=tests.processes.ForkedChild)
os.setsid()
launch.main()
"""
    with closing(Forked(("-c", launch), line.split())) as launcher:
        while launcher.poll() is None and not any(file.stat().st_size for file in tmp_path.glob("run/metrics.jsonl")):
            time.sleep(0.1)
        os.killpg(launcher.ranks[0].pid, signal.SIGINT)
        assert launcher.wait(90) is not None
        assert "stopped by SIG" in launcher.printed()[1]
    assert [*tmp_path.glob("run/checkpoints/*/manifest.json")]
