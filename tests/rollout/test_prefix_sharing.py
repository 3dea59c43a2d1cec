"""Models with windows or recurrent layers read a common beginning once, and write what a pass without cache writes."""

from contextlib import nullcontext

import pytest
import torch

from raft.core.config import ModelConfig
from raft.models.auto import load_causal_lm
from raft.models.tokenizer import load_tokenizer
from raft.rollout.decoding.native_backend import NativeBackend
from raft.rollout.decoding.rollout import rollout
from raft.rollout.decoding.slots import takes_slots
from raft.rollout.generation import SamplingParams
from tests import families

BEGINNING = [5 + 7 * i % 90 for i in range(200)]
PROMPTS = [BEGINNING + rest for rest in ([9], [10, 11, 12], [13], [14, 15, 16], [17, 18, 19], [20])]
WHOLE = sum(map(len, PROMPTS))


def load(family, folder, **changes):
    families.build(family, folder, **changes)
    model = load_causal_lm(ModelConfig(str(folder))).eval().requires_grad_(False)
    for parameter in model.parameters():  # so that context matters
        parameter.mul_(3 if parameter.dim() > 1 else 1)
    return model, NativeBackend(load_tokenizer(ModelConfig(str(folder))))


def sampled(model, backend, *, batch_size=12, num_tokens=5):
    """Sample two greedy responses to each prompt, and count the tokens that the model reads for them."""
    sampling, counts = SamplingParams(temperature=0.0, max_tokens=num_tokens, min_tokens=num_tokens), []
    options = {"sampling": sampling, "rollout_batch_size": batch_size, "seed": 0, "iteration": 1, "may_stream": True}
    hook = model.get_input_embeddings().register_forward_pre_hook(lambda _, ids: counts.append(ids[0].numel()))
    with hook, torch.no_grad(), backend.sampling_from(nullcontext(model)):
        responses = rollout(backend, PROMPTS, num_samples=2, **options)
    return [response.tokens for response in responses], sum(counts)


def assert_greedy(model, responses):
    for prompt, first, second in zip(PROMPTS, responses[::2], responses[1::2], strict=True):
        logits = model(input_ids=torch.tensor([prompt + first]), use_cache=False).logits[0, len(prompt) - 1 : -1]
        logits[:, model.config.get_text_config().eos_token_id] = -torch.inf
        assert first == second == logits.argmax(1).tolist()


@pytest.mark.parametrize(
    "family",
    ["Mistral", "Gemma 2", "Gemma 3", "Gemma 4", "gpt-oss", "GPT-Neo", "BLOOM", "LFM2", "Qwen3.5", "Qwen3-Next",
     "Granite 4", "Nemotron-H"],
)  # fmt: skip
def test_the_beginning_is_read_once(family, tmp_path, capsys):
    model, backend = load(family, tmp_path)
    responses, num_read = sampled(model, backend)
    assert_greedy(model, responses)
    assert "failed the test" not in capsys.readouterr().err
    assert num_read < 500 < WHOLE / 2  # 200 + 12 of the prompts, 48 in decoding, and the model's self-tests


@pytest.mark.parametrize("family", ["Mistral", "Gemma 3 (text)", "Gemma 3", "Gemma 4 (text)"])
@pytest.mark.parametrize("window", [204, 208])
def test_a_window_that_no_text_reaches_is_full_attention(family, window, tmp_path):
    model, backend = load(family, tmp_path, sliding_window=window)
    responses = sampled(model, backend, batch_size=12)[0]
    assert_greedy(model, responses)
    assert sampled(model, backend, batch_size=8)[0] == responses
    with backend.sampling_from(nullcontext(model)):
        assert backend.streams() == (family != "Gemma 4 (text)")  # its layers have heads of two sizes


@pytest.mark.parametrize("family", ["Mistral", "Gemma 3 (text)"])
@pytest.mark.parametrize("window", [7, 204])  # shorter than the prompts, and outgrown by the responses
def test_slots_keep_a_window(family, window, tmp_path, capsys):
    model, backend = load(family, tmp_path, sliding_window=window)
    assert_greedy(model, sampled(model, backend, batch_size=8, num_tokens=20)[0])
    assert takes_slots(model)
    assert model.config.sliding_window == window, "the self-test has restored it"


@pytest.mark.parametrize("switch", [200, 202, 205])
def test_longrope_rotates_the_beginning_as_the_whole_text(switch, tmp_path):
    rope = {"rope_type": "longrope", "rope_theta": 1e4, "short_factor": [1.0] * 4, "long_factor": [7.0] * 4}
    changes = {"rope_parameters": rope, "original_max_position_embeddings": switch, "sliding_window": 100}
    model, backend = load("Phi-3", tmp_path, **changes)
    for prompt, response in zip(PROMPTS, sampled(model, backend)[0][::2], strict=True):
        texts = [torch.tensor([prompt + response[:i]]) for i in range(len(response))]
        logits = torch.stack([model(input_ids=text, use_cache=False).logits[0, -1] for text in texts])
        logits[:, model.config.eos_token_id] = -torch.inf
        assert response == logits.argmax(1).tolist()


def test_a_model_that_loses_its_state_reads_whole_prompts(tmp_path, capsys):
    model, backend = load("Mamba", tmp_path)  # in transformers, it continues its state only by single tokens
    responses, num_read = sampled(model, backend)
    assert_greedy(model, responses)
    assert num_read > WHOLE
    assert "failed the test of reading a common beginning once" in capsys.readouterr().err
