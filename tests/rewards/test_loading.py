"""Test each kind of source after loading it from `--reward`."""

from pathlib import Path

from raft.rewards.config import RewardConfig
from raft.rewards.rewards import load_rewards
from raft.rewards.source import Candidate
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample
from tests.other_programs.test_services import server  # noqa: F401
from tests.rewards.test_third_party_models import encoder, pairs  # noqa: F401

QUESTION = ({"role": "user", "content": "Why?"},)


def load(text):
    return load_rewards(RewardConfig(reward=[text], reward_self_test=False))


def test_a_judge_is_asked_for_json(server):  # noqa: F811
    load(f"llm:{server.url},model=m")
    assert ["response_format" in body for _, body in server.seen] == [True]


def test_equal_responses_are_scored_once(server):  # noqa: F811
    rewards = load(f"llm:{server.url},model=m")
    server.seen.clear()
    rewards.score([Candidate(QUESTION, "So.")] * 2, name="test", progress=None)
    assert len(server.seen) == 1


def test_a_rule_is_a_checker():
    assert load("rule:exact").checkers == {"exact": 0.0}


def test_a_parameter_with_a_name_of_verl_is_not_a_column(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("of_column.py").write_text("def reward(model_output): return [len(model_output[0])]")
    candidates = [Candidate(QUESTION, "So.", extra={"model_output": "12345"})]
    assert load("of_column.py:reward").score(candidates, name="test").rewards == [1.0]


def test_an_encoder_gets_two_texts(pairs):  # noqa: F811
    contract = load(str(pairs)).sources[0].source.contract
    assert (contract.template, contract.truncation_side) == ("pair", "longest")


def test_thoughts_that_the_prompt_opens_are_not_part_of_the_answer():
    sample = Sample(0, 0, Prompt("p", QUESTION, [], {}, "<think>"), "Hm</think>So.")
    assert sample.reading.answer == "So."
    assert "prompt_tail" in sample.as_json()
