"""The example configs of verifiable rewards and of an LLM judge run, with their own prompts and a tiny model."""

import json
from pathlib import Path

import pytest

from raft.cli import main as cli
from raft.runs.files import read_jsonl
from tests.conftest import skip_reports
from tests.rewards.sources import server


@pytest.mark.parametrize(
    ("name", "package"), [("math", "math_verify"), ("exact", "json"), ("json", "jsonschema"), ("llm_judge", "json")]
)
def test_example_config_runs(
    name: str, package: str, talkative_model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip(package)
    skip_reports(monkeypatch)
    settings = {
        "config": f"raft:{name}", "model_name_or_path": talkative_model, "output_dir": tmp_path / "run",
        "num_raft_iteration": 1, "raft_batch_size": 2, "num_samples_per_prompt": 2, "output_max_length": 4,
        "num_eval_prompts": 2, "prompt_max_length": 400, "dtype": "fp32", "discard_below": -1,
        "discard_unfinished": "false", "skip": "report", "kl_num_responses": 0,
    }  # fmt: skip
    reply = json.dumps({"choices": [{"message": {"content": "Score: 7"}}]}).encode()
    with server(lambda *_: (200, reply)) as (address, _):
        flags = [text for key, value in settings.items() for text in (f"--{key}", str(value))]
        judge = ["--reward", f"llm:{address}/v1,model=tiny"] if name == "llm_judge" else []
        assert cli.main(["align", *flags, *judge]) == 0
    rows = read_jsonl(tmp_path / "run/iterations/0001/samples.jsonl")
    assert sum(not row.get("retry") for row in rows) == 4
    assert {row["reward"] for row in rows} <= ({7.0} if judge else {-1.0, 0.0, 1.0})
