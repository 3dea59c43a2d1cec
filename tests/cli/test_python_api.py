"""The Python API: functions as rewards, judges and discard rules; callbacks; the run as an object."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from datasets import Dataset

import raft
from raft.core.config import ModelConfig
from raft.core.config_files import load_yaml
from raft.core.errors import UserError
from raft.rewards.functions.loading import register, registered
from raft.stages.sft_config import SFTConfig, SupervisedDataConfig
from tests.conftest import SENTENCES, run_ranks, skip_curves

ALIGN = """
import json, signal, sys
from pathlib import Path
import raft

model, prompts, run = sys.argv[1:]
asked = []

def longest(responses):
    return [len(response) for response in responses]

def make(bound):
    def above(response_tokens):
        return [len(tokens) > bound for tokens in response_tokens]
    return above

def scores(value):  # by another function of the same name every time
    def constant(responses):
        return [value] * len(responses)
    return [row["score"] for row in raft.score([{"prompt": "a", "response": "b"}], reward=[constant])]

def stop(iteration, metrics):
    handler = signal.getsignal(signal.SIGTERM)
    assert (scores(1.0), scores(2.0)) == ([1.0], [2.0]), "not those of the run's journal"
    assert signal.getsignal(signal.SIGTERM) == handler != signal.SIG_DFL, "the run still stops on request"
    asked.append([iteration, metrics["reward/all_mean"], metrics.get("held_out/reward_mean")])
    return iteration == 3

flags = dict(
    model_name_or_path=Path(model), dataset_path=prompts, eval_dataset_path=None, validation_split_percentage=25,
    reward=[longest, lambda responses: [1.0] * len(responses), "rule:eos"], judge=make(1), judge_samples=True,
    discard_rule=make(99), raft_batch_size=2, num_samples_per_prompt=2, output_max_length=4, num_raft_iteration=4,
    eval_every_n_iterations=2, kl_num_responses=0, num_train_epochs=1, output_dir=run, skip=["best", "report"],
)
first = raft.align(on_iteration=stop, **flags)
again = raft.align(resume=True, **flags)  # stopped runs stay stopped
if asked:
    samples = list(first.samples())
    names = list(samples[0]["scores"]), list(samples[0]["judges"]), sorted({row["iteration"] for row in samples})
    print(json.dumps([str(again.path), asked, first.summary["stopped"], *names, len(first.dataset())]))
"""


def test_functions_and_a_callback_on_two_ranks(tiny_model: str, prompts: str, tmp_path: Path) -> None:
    printed = run_ranks(ALIGN, 2, tiny_model, prompts, tmp_path / "run").splitlines()[-1]
    path, asked, stopped, sources, judges, iterations, num_samples = json.loads(printed)
    run = raft.Run(path)
    assert run.path == tmp_path / "run"
    rewards = {row["iteration"]: (row.get("reward/all_mean"), row.get("held_out/reward_mean")) for row in run.metrics()}
    assert asked == [[1, rewards[1][0], None], [2, *rewards[2]], [3, rewards[3][0], None]]
    assert stopped == {"rule": "on_iteration", "reason": "on_iteration returned true"}
    assert (sources, judges, iterations, num_samples) == (["longest", "lambda", "eos"], ["above"], [1, 2, 3], 12)
    settings = (run.path / "config.yaml").read_text()
    for line in ("- __main__:longest", "- __main__:lambda", "judge:\n  - __main__:above", "- __main__:above_2"):
        assert line in settings


NOTEBOOK = """
import asyncio, json, sys
import raft

model, chats, prompts, folder = sys.argv[1:]

async def score(responses):
    await asyncio.sleep(0)
    return [float(len(response)) for response in responses]

async def cells():  # a notebook runs its cells within an event loop
    first = raft.sft(model_name_or_path=model, dataset_path=chats, max_steps=1, use_lora=True, output_dir=folder + "/1")
    merged = raft.merge(adapter=first.path / "final", output_dir=folder + "/2")
    second = raft.align(
        model_name_or_path=merged, dataset_path=prompts, eval_dataset_path=prompts, reward=score, raft_batch_size=2,
        num_samples_per_prompt=2, output_max_length=4, num_raft_iteration=1, kl_num_responses=0,
        output_dir=folder + "/3",
    )
    rows = [{"prompt": "Hello", "response": "Hi"}, {"prompt": "Hello", "chosen": "Hi!", "rejected": "x"}]
    loaded = [[type(part).__name__ for part in run.load()] for run in (first, second)]
    numbers = [first.metrics("step")[0]["step"], second.summary["num_iterations"]]
    print(json.dumps([*numbers, raft.score(rows, reward=score), loaded]))

asyncio.run(cells())
"""


@pytest.mark.usefixtures("no_curves")
def test_several_calls_in_a_running_event_loop(
    tiny_model: str, conversations: str, prompts: str, tmp_path: Path
) -> None:
    printed = run_ranks(NOTEBOOK, 1, tiny_model, conversations, prompts, tmp_path).splitlines()[-1]
    step, num_iterations, scored, loaded = json.loads(printed)
    assert (step, num_iterations) == (1, 1)
    assert [row.get("score", row.get("chosen_score")) for row in scored] == [2.0, 3.0]
    assert all("source" not in row for row in scored)
    assert loaded == [["LlamaForCausalLM", "TokenizersBackend"]] * 2


def test_mistakes_are_named_before_anything_starts(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r'unknown key "raft_batchsize"\. Did you mean "raft_batch_size"'):
        raft.align(raft_batchsize=3)
    config = SFTConfig(model=ModelConfig(str(tmp_path)), data=SupervisedDataConfig(dataset_path="nowhere.jsonl"))
    with pytest.raises(UserError, match=r"--dataset_path: nowhere\.jsonl does not exist"):
        raft.sft(config)
    with pytest.raises(UserError, match=r"--dataset_path: elsewhere\.jsonl does not exist"):
        raft.sft(config, dataset_path="elsewhere.jsonl")
    with pytest.raises(UserError, match="is not a run directory"):
        raft.Run(tmp_path)
    with pytest.raises(AttributeError, match="has no attribute 'trian'"):
        raft.trian  # noqa: B018


def test_rows_in_place_of_a_path(tiny_model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    skip_curves(monkeypatch)
    monkeypatch.setattr("raft.evaluation.page.page.write_page", lambda runs: None)
    rows = [{"prompt": f"Say {word}.", "completion": word} for word in SENTENCES[:4]]
    others = [row | {"prompt": f"Spell {i}."} for i, row in enumerate(rows[:3])]
    flags: dict[str, Any] = {
        "model_name_or_path": tiny_model, "per_device_train_batch_size": 8, "dtype": "fp32", "report_to": "none",
        "save_steps": 1, "num_train_epochs": 2, "eval_dataset_path": Dataset.from_list(others),
        "output_dir": tmp_path / "run", "skip": ["best", "checks"],
    }  # fmt: skip
    run = raft.sft(dataset_path=(row for row in rows), max_steps=1, **flags)
    assert run.summary["num_held_out_rows"] == 3
    assert load_yaml(run.path / "config.yaml")["data"]["dataset_path"] == "python:dataset_path"
    with pytest.raises(UserError, match="--dataset_path: contents differ from the original run"):
        raft.sft(dataset_path=rows[::-1], max_steps=2, resume=True, **flags)
    assert raft.sft(dataset_path=rows, max_steps=2, resume=True, **flags).summary["num_steps"] == 2
    with pytest.raises(UserError, match=r"^python:dataset_path\[4\]: found a row with the keys \"words\""):
        raft.sft(dataset_path=[*rows, {"words": 1}])


def test_a_dataset_of_prompts_reaches_a_reward_and_a_discard_rule(tiny_model, tmp_path, no_reports) -> None:
    def given(responses, answer):
        return answer

    def asks_about_two(prompts, responses):
        return ["2" in prompt[-1]["content"] for prompt in prompts]

    run = raft.align(
        model_name_or_path=tiny_model, reward=given, discard_rule=asks_about_two, discard_unfinished=False,
        dataset_path=Dataset.from_list([{"prompt": f"What is {n} + 4?", "answer": n + 4} for n in (1, 2, 3)]),
        eval_dataset_path=[{"prompt": "What is 0 + 4?", "answer": 4}], raft_batch_size=3, num_samples_per_prompt=2,
        output_max_length=4, num_raft_iteration=1, num_train_epochs=1, kl_num_responses=0, report_to="none",
        output_dir=tmp_path / "run", discard_wrong=False,
    )  # fmt: skip
    samples, reason = list(run.samples()), f"rule {__name__}:asks_about_two"
    assert len(samples) == 6
    assert {(row["reward"], row["discarded"]) for row in samples} == {(5, None), (None, reason), (7, None)}
    assert {row["reward"] for row in samples if row["selected"]} == {5, 7}


def test_a_data_frame_of_a_parquet_file_has_arrays_and_gaps() -> None:
    turns = np.array([{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}], dtype=object)
    frame = pd.DataFrame({"messages": [turns, turns], "answer": [4.0, float("nan")]})
    seen = []
    raft.score(frame, reward=lambda responses, answer: seen.extend(zip(responses, answer, strict=True)) or [0, 0])
    assert seen == [("b", 4.0), ("b", None)]


def test_functions_of_the_same_name_stay_apart() -> None:
    def make(value: int) -> Any:
        return lambda responses: [value] * len(responses)

    registered.clear()
    one, other = make(1), make(2)
    names = [register(function) for function in (one, other, one, len)]
    assert names == [f"{__name__}:lambda", f"{__name__}:lambda_2", f"{__name__}:lambda", "builtins:len"]
    registered.clear()
