"""Continuous batching gives the samples of chunks in fewer steps, and a restart repeats its arithmetic."""

import gc
import os
from collections import ChainMap
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.core import signals
from raft.core.config import ModelConfig
from raft.rollout.decoding import shared_prompts, slot_attention, slots
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.decoding.drawing import STEPS_PER_LOOK, Drawing
from raft.rollout.decoding.native_backend import NativeBackend, load_backend
from raft.rollout.decoding.rollout import rollout
from raft.rollout.decoding.vllm_process import VLLM
from raft.rollout.generation import SamplingParams, uniforms_of
from raft.runs.journal import Journal, use_journal
from tests.rollout import fake_vllm

PROMPTS = [[*range(10 + i % 3, 14 + i)] for i in range(14)]
SAMPLING = SamplingParams(max_tokens=16, max_tokens_from=1)
SHORT = replace(SAMPLING, max_tokens=6)
FEW = PROMPTS[::3]  # their responses still outnumber the slots
LAYOUTS = ["shared prompts", "many bands", "copied prompts"]
WAYS = [*((layout, True) for layout in LAYOUTS), ("shared prompts", False), ("many bands", False)]
"""A layout, and whether the rollout may stream. Only slots copy their prompts."""


@pytest.fixture
def model(tiny_model):
    return AutoModelForCausalLM.from_pretrained(tiny_model, dtype=torch.float32)


@pytest.fixture
def backend(tiny_model):
    return NativeBackend(AutoTokenizer.from_pretrained(tiny_model))


@pytest.fixture(params=LAYOUTS)
def each_layout(request, monkeypatch):
    monkeypatch.setattr(slots, "_MIN_SAVED", 0)
    if request.param == "many bands":
        monkeypatch.setattr(shared_prompts, "MAX_PADDING", 0)
    if request.param == "copied prompts":  # as on a GPU
        monkeypatch.setattr(slots, "can_share_prompts", lambda *_: False)


def sample(backend, model, sampling=SAMPLING, may_stream=True, prompts=PROMPTS, notes_exits=False):
    with backend.sampling_from(nullcontext(model)):
        options = {"num_samples": 3, "rollout_batch_size": 8, "seed": 0, "iteration": 1, "notes_exits": notes_exits}
        return rollout(backend, prompts, sampling=sampling, may_stream=may_stream, **options)


def bound(responses):
    lengths = [len(one.tokens) for one in responses]
    return sum(lengths) / 8 + max(lengths)


@pytest.mark.parametrize(
    ("each_layout", "settings"),  # the settings decide the next token, and the layout only its logits
    [
        ("shared prompts", {}),
        ("many bands", {"stop": ("e", "t ")}),
        ("copied prompts", {"min_tokens": 9, "top_k": 5}),
        ("shared prompts", {"temperature": 0}),
    ],
    indirect=["each_layout"],
)
def test_the_samples_of_chunks_in_fewer_steps(backend, model, each_layout, settings):
    steps, sampling = [], replace(SAMPLING, **settings)
    bias = 3 * (torch.arange(model.config.vocab_size) == model.config.eos_token_id) * bool(sampling.temperature)
    model.lm_head.register_forward_hook(lambda _, inputs, logits: logits + bias)
    model.model.embed_tokens.register_forward_pre_hook(lambda _, inputs: steps.append(inputs[0].shape[1] == 1))
    streamed, num_steps = sample(backend, model, sampling), sum(steps)
    assert streamed == sample(backend, model, sampling, may_stream=False)
    assert num_steps <= bound(streamed)
    assert settings or sum(steps) - num_steps > bound(streamed)


@pytest.mark.usefixtures("each_layout")
def test_tokens_are_those_of_plain_passes_also_if_prompts_come_back(backend, model):
    prompts = [PROMPTS[i] for i in torch.randint(6, (50,), generator=torch.Generator().manual_seed(0)) * 2]
    keys = [[0, i] for i in range(50)]
    with backend.sampling_from(nullcontext(model)):
        responses = {i: one for ended in backend.stream(prompts, keys, SHORT, {}, 16) for i, one in ended.items()}
    for i, prompt in enumerate(prompts):
        logits = model(torch.tensor([prompt + responses[i].tokens])).logits[0, len(prompt) - 1 : -1]
        numbers = torch.from_numpy(uniforms_of(keys[i], SHORT))[: len(logits), None]
        assert responses[i].tokens == (logits.softmax(-1).cumsum(-1) <= numbers).sum(-1).tolist()


def test_slots_read_each_prompt_once_and_only_while_it_has_responses(backend, model, monkeypatch):
    assert slots.can_share_prompts(model)
    prompts, shapes = [[5] * 300] * 4 + [[6] * 10] * 4 + [[7] * 20] * 4, []
    attend = shared_prompts.attention_with_mass
    for module in (shared_prompts, slot_attention):
        monkeypatch.setattr(
            module, "attention_with_mass", lambda q, k, *rest: shapes.append(k.shape[::2]) or attend(q, k, *rest)
        )
    with backend.sampling_from(nullcontext(model)):
        list(backend.stream(prompts, [[i] for i in range(12)], SamplingParams(max_tokens=2, min_tokens=2), {}, 8))
    num_layers = model.config.num_hidden_layers
    assert shapes == [(8, 1), (1, 300), (1, 10)] * num_layers + [(4, 1), (1, 20)] * num_layers  # rows, tokens
    shapes.clear()
    sample(backend, model, SHORT)
    assert (8, 1 + len(PROMPTS[-1])) in shapes, "short prompts are faster to copy"


@pytest.mark.parametrize("settings", [{}, {"stop": ("e", "t ")}, {"min_tokens": 5, "stop": ("a",)}])
@pytest.mark.parametrize("may_stream", [False, True])
def test_looking_every_few_steps_changes_no_response(backend, model, settings, may_stream, monkeypatch):
    sampling = replace(SAMPLING, **settings)
    expected = sample(backend, model, sampling, may_stream=False, notes_exits=True)
    monkeypatch.setitem(STEPS_PER_LOOK, "cpu", 5)
    responses = sample(backend, model, sampling, may_stream, notes_exits=True)
    assert [replace(one, exits=[]) for one in responses] == [replace(one, exits=[]) for one in expected]
    for one, other in zip(responses, expected, strict=True):
        assert [item.logprob for item in one.exits] == pytest.approx([item.logprob for item in other.exits], abs=1e-4)
        assert 0 <= max(item.position for item in one.exits) < len(one.tokens)


def test_a_short_row_does_not_read_the_width_of_a_long_one(backend, model, monkeypatch):
    assert slots.takes_slots(model)
    monkeypatch.setattr(slots, "can_share_prompts", lambda *_: False)
    prompts, shapes, attend = [[5] * 400, [6] * 9, [7] * 10, [8] * 390], [], slot_attention.attention_with_mass
    monkeypatch.setattr(
        slot_attention, "attention_with_mass", lambda q, k, *rest: shapes.append(k.shape[::2]) or attend(q, k, *rest)
    )
    with backend.sampling_from(nullcontext(model)):
        list(backend.stream(prompts, [[i] for i in range(4)], SamplingParams(max_tokens=2, min_tokens=2), {}, 4))
    assert shapes == [(1, 401), (2, 11), (1, 391)] * model.config.num_hidden_layers  # rows, tokens


@pytest.mark.parametrize("steps_per_look", [1, 3])
def test_replays_of_stopped_responses_occupy_the_same_slots(backend, model, steps_per_look, monkeypatch):
    assert slots.takes_slots(model)
    monkeypatch.setitem(STEPS_PER_LOOK, "cpu", steps_per_look)
    steps, step = [], slots.Slots.step
    monkeypatch.setattr(slots.Slots, "step", lambda *inputs: steps.append(inputs[3].tolist()) or step(*inputs))

    def stream(known):
        steps.clear()
        with backend.sampling_from(nullcontext(model)):
            ended = backend.stream(PROMPTS, [[i] for i in range(14)], replace(SAMPLING, stop=("e", "t")), known, 6)
            return dict(ChainMap(*ended)), [*steps]

    responses, expected = stream({})
    known = {i: one for i, one in responses.items() if (len(one.tokens), one.finish_reason) == (1, "stop")}
    assert known
    others, found = stream(known)
    assert (others | known, found) == (responses, expected)


def test_vllm_gets_enough_requests_to_stay_full(tiny_model, model):
    with fake_vllm.installed():
        settings, tokenizer = ModelConfig(tiny_model, dtype="fp32"), AutoTokenizer.from_pretrained(tiny_model)
        backend = load_backend(BackendConfig("vllm"), settings, tokenizer, width=64)
        streamed = sample(backend, model)
        assert backend._llm.num_steps < bound(streamed) / 2, "it decodes more responses together than there are slots"
        assert streamed == sample(backend, model, may_stream=False)


def test_vllm_needs_no_compiler_and_leaves_the_trainer_its_threads(tiny_model, model, monkeypatch, request):
    monkeypatch.delenv("VLLM_USE_FLASHINFER_SAMPLER", raising=False)
    request.addfinalizer(partial(torch.set_num_threads, torch.get_num_threads()))
    torch.set_num_threads(2)
    with fake_vllm.installed():
        settings, tokenizer = ModelConfig(tiny_model, dtype="fp32"), AutoTokenizer.from_pretrained(tiny_model)
        sample(load_backend(BackendConfig("vllm"), settings, tokenizer, width=64), model, SHORT)
    assert torch.get_num_threads() == 2
    assert "VLLM_USE_FLASHINFER_SAMPLER" not in os.environ
    with VLLM.active():
        assert os.environ["VLLM_USE_FLASHINFER_SAMPLER"] == "0"


@pytest.mark.parametrize(
    ("each_layout", "dtype", "steps_per_look"),
    [
        ("shared prompts", torch.bfloat16, 1),
        ("many bands", torch.float32, 1),
        ("copied prompts", torch.float32, 1),
        ("copied prompts", torch.bfloat16, 3),
    ],
    indirect=["each_layout"],
)
def test_a_restart_skips_finished_responses_and_gets_the_same_bits(
    backend, model, each_layout, dtype, steps_per_look, tmp_path, monkeypatch
):
    monkeypatch.setitem(STEPS_PER_LOOK, "cpu", steps_per_look)
    steps, draw = [], Drawing.draw

    def recording(drawing, rows, logits):
        requests = enumerate(drawing.requests[row] for row in rows.tolist())
        live = [(i, one, int(drawing.positions(8)[rows[i]])) for i, one in requests if one and not one.known]
        steps.append({(one.number, position, hash(tuple(logits[i].tolist()))) for i, one, position in live})
        return draw(drawing, rows, logits)

    monkeypatch.setattr(Drawing, "draw", recording)
    whole, seen = sample(backend, model.to(dtype)), set().union(*steps)
    with use_journal(Journal(tmp_path)):
        steps.clear()
        with monkeypatch.context() as patch:
            patch.setattr(signals, "requested", lambda: 15 * (len(steps) >= 48))
            with pytest.raises(signals.Stopped):
                sample(backend, model)
        steps.clear()
        assert sample(backend, model) == whole
    assert not any(steps[:16])
    assert set() < set().union(*steps) < seen


@pytest.mark.parametrize(("each_layout", "may_stream"), WAYS, indirect=["each_layout"])
def test_a_size_that_ran_out_of_memory_is_not_tried_again(backend, model, each_layout, may_stream, capsys):
    def limit(_, inputs):
        if len(inputs[0]) > 4:
            raise torch.OutOfMemoryError

    expected = sample(backend, model, SHORT, prompts=FEW)
    model.model.embed_tokens.register_forward_pre_hook(limit)
    assert [sample(backend, model, SHORT, may_stream, FEW) for _ in range(2)] == [expected] * 2
    assert capsys.readouterr().err.count("out of memory") == 1


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("each_layout", "may_stream"), WAYS, indirect=["each_layout"])
def test_no_kv_cache_outlives_its_rollout(backend, model, each_layout, may_stream, dtype):
    def caches():
        return {id(one) for one in gc.get_objects() if type(one) is torch.Tensor and one.dim() == 4}

    gc.collect()
    before = caches()
    sample(backend, model.to(dtype), SHORT, may_stream, FEW)  # training follows at once, without a collection
    assert caches() <= before
