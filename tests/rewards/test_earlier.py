"""A run of an earlier format loads its reward sources as that format had them."""

from pathlib import Path

import pytest
from raft.core.versions import following

from raft.rewards.config import RewardConfig
from raft.rewards.loading import load_rewards
from raft.rewards.source import Candidate
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample
from tests.other_programs.test_services import server  # noqa: F401
from tests.rewards.test_compatibility import encoder, pairs  # noqa: F401

QUESTION = ({"role": "user", "content": "Why?"},)


def load(text, version):
    with following(version):
        return load_rewards(RewardConfig(reward=[text], reward_self_test=False))


def test_a_judge_of_format_2_is_asked_for_text_and_keeps_its_identity(server):  # noqa: F811
    old, new = (load(f"llm:{server.url},model=m", version) for version in (2, 3))
    assert ["response_format" in body for _, body in server.seen] == [False, True]
    assert old.identities() == new.identities()


@pytest.mark.parametrize(("version", "num_requests"), [(3, 2), (4, 1)])
def test_equal_responses_are_scored_once_from_format_4(server, version, num_requests):  # noqa: F811
    rewards = load(f"llm:{server.url},model=m", version)
    server.seen.clear()
    with following(version):
        rewards.score([Candidate(QUESTION, "So.")] * 2, name="test", progress=None)
    assert len(server.seen) == num_requests


def test_sources_are_checkers_from_format_4():
    assert [load("rule:exact", version).checkers for version in (3, 4)] == [{}, {"exact": 0.0}]


def test_a_parameter_with_a_name_of_verl_is_a_column_in_format_3(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("of_column.py").write_text("def reward(model_output): return [len(model_output[0])]")
    candidates = [Candidate(QUESTION, "So.", extra={"model_output": "12345"})]
    scored = [load("of_column.py:reward", version).score(candidates, name="test") for version in (3, 4)]
    assert [result.rewards for result in scored] == [[5.0], [1.0]]


def test_an_encoder_gets_two_texts_from_format_4(pairs):  # noqa: F811
    contracts = [load(str(pairs), version).sources[0].source.contract for version in (3, 4)]
    assert [(one.template, one.truncation_side) for one in contracts] == [("raw", "left"), ("pair", "longest")]


@pytest.mark.parametrize(("version", "answer", "stores_tail"), [(3, "Hm</think>So.", False), (4, "So.", True)])
def test_thoughts_are_part_of_the_answer_in_format_3(version, answer, stores_tail):
    sample = Sample(0, 0, Prompt("p", QUESTION, [], {}, "<think>"), "Hm</think>So.")
    with following(version):
        assert sample.reading.answer == answer
        assert ("prompt_tail" in sample.as_json()) == stores_tail
