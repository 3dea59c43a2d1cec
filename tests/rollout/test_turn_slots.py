"""Episodes keep their KV cache between turns, take slots, and do not wait for each other's tools."""

import threading
from contextlib import nullcontext

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.data.chat.templates import ConversationTemplate
from raft.rewards.functions.loading import register
from raft.rollout.decoding.native_backend import NativeBackend
from raft.rollout.decoding.slots import Slots
from raft.rollout.episodes.agent import Agent
from raft.rollout.episodes.config import ActingConfig
from raft.rollout.episodes.episodes import with_episodes
from raft.rollout.generation import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw
from raft.rollout.samplers.model_sampler import LiveModel, ModelSampler, ReadyBackend
from raft.runs.journal import Journal, use_journal


@pytest.fixture(scope="module")
def policy(talkative_model):
    model = AutoModelForCausalLM.from_pretrained(talkative_model, dtype=torch.float32).eval()
    return ConversationTemplate(AutoTokenizer.from_pretrained(talkative_model)), model


def eight_turns(messages, number):
    return None if len(messages) == 16 else f"Question {number + len(messages)}" + "?" * (number % 3)


def three_turns(messages, number):
    return None if len(messages) == 6 else eight_turns(messages, number)


def play(policy, slots, reply=three_turns, on_ended=None):
    template, model = policy
    live = LiveModel(ReadyBackend(NativeBackend(template.tokenizer), slots), lambda: nullcontext(model), 10**6)
    sampler = with_episodes(ModelSampler(template, live), Agent(ActingConfig(reply=register(reply), max_turns=8)))
    prompts = [Prompt("", ({"role": "user", "content": f"Question {i}"},), [], {"number": i}) for i in range(5)]
    params, draw = SamplingParams(max_tokens=400, stop=("e", "o")), Draw(on_ended=on_ended)
    return sampler.sample([one.encoded(template) for one in prompts], 2, params, draw)


def rows(samples):
    return [one.as_json() for one in samples]


def counted(policy, slots):
    """Play long episodes, and count the tokens that the model reads for them."""
    counts = []
    with policy[1].get_input_embeddings().register_forward_pre_hook(lambda _, ids: counts.append(ids[0].numel())):
        return play(policy, slots, eight_turns), sum(counts)


@pytest.fixture(scope="module")
def in_rounds(policy):
    """The same for a backend without such slots, which reads every turn with all turns before it."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(NativeBackend, "streams", lambda *_: False)
        return counted(policy, 16)


def record_positions(monkeypatch):
    steps, step = [], Slots.step
    monkeypatch.setattr(Slots, "step", lambda slots, *inputs: steps.append(inputs[1].tolist()) or step(slots, *inputs))
    return steps


@pytest.fixture(scope="module")
def undisturbed(policy):
    """The rows of short episodes in four slots, and the positions of each step."""
    with pytest.MonkeyPatch.context() as patch:
        steps = record_positions(patch)
        return rows(play(policy, 4)), steps


@pytest.mark.parametrize("slots", [1, 4, 16])
def test_each_token_is_encoded_once_and_the_episodes_are_those_of_rounds(policy, in_rounds, slots):
    (found, read_in_slots), (expected, read_in_rounds) = counted(policy, slots), in_rounds
    assert rows(found) == rows(expected)
    assert {len(one.turns) for one in found} == {15}
    total = sum(len(one.prompt.tokens) + len(one.response_tokens) for one in found)
    assert read_in_slots <= 1.2 * total
    assert read_in_rounds > 3 * total


def test_a_reply_that_sleeps_delays_only_its_own_episode(policy, undisturbed):
    ended, others_have_ended = [], threading.Event()

    def reply(messages, number):
        assert number or others_have_ended.wait(60)
        return three_turns(messages, number)

    def on_ended(sample):
        ended.append(sample.prompt_index)
        if len(ended) == 8:
            others_have_ended.set()

    assert rows(play(policy, 4, reply, on_ended)) == undisturbed[0]
    assert ended[8:] == [0, 0]


@pytest.mark.parametrize("num_ended", [2, 5, 9])  # the first two end together
def test_after_a_restart_the_others_get_the_same_batches_and_no_reply_is_repeated(
    policy, undisturbed, num_ended, tmp_path, monkeypatch
):
    shapes, replied, ended = record_positions(monkeypatch), [], []
    expected, whole = undisturbed

    def stop(sample):
        ended.append(sample.prompt_index)
        if len(ended) == num_ended:
            raise KeyboardInterrupt

    with use_journal(Journal(tmp_path)), pytest.raises(KeyboardInterrupt):
        play(policy, 4, on_ended=stop)
    shapes.clear()
    with use_journal(Journal(tmp_path)):
        found = play(policy, 4, lambda messages, number: replied.append(number) or three_turns(messages, number))
    assert rows(found) == expected
    assert len(replied) == 3 * (10 - num_ended)
    assert all(positions in whole for positions in shapes)


def test_long_replies_are_encoded_in_pieces_and_less_memory_changes_nothing(policy, undisturbed, monkeypatch):
    sizes, allocate = [], Slots.__init__

    def allocating(slots, model, num_rows, width):
        sizes.append(num_rows)
        if num_rows > 2:
            raise MemoryError
        allocate(slots, model, num_rows, width)

    monkeypatch.setattr("raft.rollout.decoding.slots.MAX_PIECE", 3)
    monkeypatch.setattr(Slots, "__init__", allocating)
    assert rows(play(policy, 4)) == undisturbed[0]
    assert sizes[-2:] == [4, 2]
