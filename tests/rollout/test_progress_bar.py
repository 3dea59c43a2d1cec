"""The sampler's bar moves while prompts are read, in every way of sampling."""

import re
from contextlib import nullcontext

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from raft.core import distributed, progress
from raft.rollout.decoding.native_backend import NativeBackend
from raft.rollout.decoding.rollout import rollout
from raft.rollout.generation import SamplingParams
from raft.runs.journal import Journal, use_journal
from tests.rollout.test_turn_slots import play, policy  # noqa: F401

SIZES = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 4, "vocab_size": 384}
HEADS = {"num_attention_heads": 2, "num_key_value_heads": 2}
KINDS = {
    "packed": ("llama", HEADS),
    "padded": ("mistral", HEADS | {"sliding_window": 8}),
    "recurrent": ("mamba", {"state_size": 4}),
}
PROMPTS = [[10 + i] * 96 for i in range(4)]


@pytest.fixture(autouse=True)
def every_line(monkeypatch):
    monkeypatch.setattr(progress, "SECONDS_PER_LINE", 0.0)


@pytest.fixture
def sample(tiny_model, capsys):
    """Sample four tokens for each prompt; return the responses and the lines of the log."""

    def run(kind, prompts=PROMPTS, size=4):
        torch.manual_seed(0)
        name, options = KINDS[kind]
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(name, **SIZES, **options)).eval()
        backend, sampling = NativeBackend(AutoTokenizer.from_pretrained(tiny_model)), SamplingParams(max_tokens=4)
        options = {"num_samples": 1, "rollout_batch_size": size, "seed": 0, "iteration": 0, "may_stream": True}
        with backend.sampling_from(nullcontext(model)):
            responses = rollout(backend, prompts, sampling=sampling, **options)
        return responses, [line for line in capsys.readouterr().err.splitlines() if "responses:" in line]

    return run


def percents(lines):
    return sorted({int(re.search(r"(\d+)%", line)[1]) for line in lines} - {0})


def before_sampling(lines):
    return [line for line in lines if "sampled" not in line]


@pytest.mark.parametrize("kind", KINDS)
def test_one_pass_over_all_prompts_moves_the_bar_with_each_layer(sample, monkeypatch, kind):
    responses, lines = sample(kind)
    assert percents(before_sampling(lines)) == [24, 48, 72, 96], "384 of 400 tokens, in four layers"
    monkeypatch.setattr(distributed, "is_main", lambda: False)
    assert sample(kind) == (responses, []), "the same responses without a bar"


@pytest.mark.parametrize("kind", ["packed", "padded"], ids=["slots", "chunks"])
def test_later_prompts_count_when_they_are_read(sample, kind):
    _, lines = sample(kind, size=2)
    assert percents(before_sampling(lines))[-1] == 48
    assert {62, 74, 86} <= {*percents(lines)}


@pytest.mark.parametrize("kind", ["packed", "padded"])
def test_a_common_beginning_counts_once(sample, kind):
    _, lines = sample(kind, [[9] * 60 + [10 + i] for i in range(4)])
    assert percents(before_sampling(lines))[-1] == 80, "64 of 80 tokens"


def test_the_prompts_of_journaled_responses_count_without_being_read(sample, tmp_path):
    for _ in range(2):
        with use_journal(Journal(tmp_path)):
            _, lines = sample("packed", size=2)
    assert percents(lines) == [25, 50, 75]


def test_episodes_show_their_prompts_and_replies(policy, capsys):  # noqa: F811
    play(policy, 16)
    lines = capsys.readouterr().err.splitlines()
    assert percents(before_sampling([line for line in lines if "responses:" in line]))
    later = [re.search(r"([\d,]+) tokens read, .* sampled", line) for line in lines]
    assert len({found[1] for found in later if found}) > 2
