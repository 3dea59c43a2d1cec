from collections.abc import Sequence
from functools import cache
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.core.errors import UserError
from raft.data.tokens.prefix_tree import prefix_tree
from raft.rollout.decoding import native_backend as sampler
from raft.rollout.decoding import prefill
from raft.rollout.decoding.decoders import EagerDecoder
from raft.rollout.decoding.drawing import STEPS_PER_LOOK
from raft.rollout.decoding.native_backend import generate
from raft.rollout.decoding.shared_prompts import SharedPromptDecoder, can_share_prompts
from raft.rollout.decoding.slots import takes_slots
from raft.rollout.generation import GeneratedResponse, SamplingParams, response_texts

Loaded = tuple[Any, Any]
TEXTS = ["Hello", "Bread needs flour, water, salt and time. Bake it until it is brown.", "dog runs", "I cannot help"]


def load(directory: str) -> Loaded:
    return AutoModelForCausalLM.from_pretrained(directory).eval(), AutoTokenizer.from_pretrained(directory)


@pytest.fixture(autouse=True, params=["eager", "shared", "slots"])
def decoder(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Runs every test with each decoder. Slots are the decoder of a GPU."""
    if request.param == "eager":
        monkeypatch.setattr(sampler, "can_share_prompts", lambda *_: False)
    if request.param == "slots":
        monkeypatch.setattr(
            sampler, "prefers_slots", lambda model, width: model.config.model_type != "script" and takes_slots(model)
        )
    return request.param


@pytest.fixture(scope="module")
def tiny(tiny_model: str) -> Loaded:
    loaded = load(tiny_model)
    assert can_share_prompts(loaded[0])  # now, so that no test scripts the passes of these probes
    assert takes_slots(loaded[0])
    return loaded


@pytest.fixture(scope="module")
def talkative(talkative_model: str) -> Loaded:
    loaded = load(talkative_model)
    assert can_share_prompts(loaded[0])  # now, so that no test counts the passes of these probes
    assert takes_slots(loaded[0])
    return loaded


def encode(tokenizer: Any, texts: Sequence[str] = TEXTS) -> list[list[int]]:
    return [
        tokenizer(f"<|im_start|>user\n{text}<|im_end|>\n<|im_start|>assistant\n").input_ids for text in texts
    ]  # fmt: skip


def uniforms(rows: int, columns: int, seed: int = 0) -> torch.Tensor:
    return torch.from_numpy(np.random.default_rng(seed).random((rows, columns), dtype=np.float32))


def draw(
    loaded: Loaded,
    prompts: list[list[int]],
    rows: list[int],
    numbers: torch.Tensor,
    **options: Any,
) -> Any:
    sampling = SamplingParams(max_tokens=numbers.shape[1], **options)
    return generate(loaded[0], prompts, rows, numbers, sampling, loaded[1])


# ------------------------------------------------------------------------------------------- prefill


def test_packed_prompts_give_the_same_responses(talkative: Loaded, monkeypatch: pytest.MonkeyPatch) -> None:
    """The prefill has neither padding nor the prompts' common start more than once."""
    prompts, rows, numbers = encode(talkative[1], [*TEXTS, TEXTS[1], "Hello!"]), [3, 0, 0, 5, 4, 2, 1], uniforms(7, 20)
    found, shapes = [], []
    handle = talkative[0].register_forward_pre_hook(
        lambda module, args, kwargs: shapes.append(tuple(kwargs["input_ids"].shape)), with_kwargs=True
    )
    for packs in (True, False):
        monkeypatch.setattr(prefill, "can_pack", lambda *_, packs=packs: packs)
        found.append(draw(talkative, prompts, rows, numbers))
    handle.remove()
    assert found[0] == found[1]
    tree = prefix_tree(sorted(prompts), [len(prompt) - 1 for prompt in sorted(prompts)])
    packed, padded = (shape for shape in shapes if shape[1] > 1)
    assert padded[1] == max(map(len, prompts))
    assert packed[0] == 1
    assert packed[1] <= sum(piece.end - piece.start for piece in tree)  # slots also skip the repeated prompt
    assert packed[1] < 0.7 * sum(map(len, prompts))


# ------------------------------------------------------------------------------------------- greedy decoding


@cache  # the same for every decoder
def greedy(model: Any, prompt: tuple[int, ...], max_tokens: int, min_tokens: int = 0) -> list[int]:
    """The response of transformers. One prompt at a time, so that it does not depend on padding."""
    ids, limits = torch.tensor([prompt]), {"max_new_tokens": max_tokens, "min_new_tokens": min_tokens}
    (text,) = model.generate(ids, attention_mask=torch.ones_like(ids), do_sample=False, **limits)
    return text[len(prompt) :].tolist()


@pytest.mark.parametrize("min_tokens", [0, 6])
@pytest.mark.parametrize("which", ["tiny", "talkative"])
def test_temperature_0_equals_generate_token_for_token(
    which: str, min_tokens: int, request: pytest.FixtureRequest
) -> None:
    model, tokenizer = loaded = request.getfixturevalue(which)
    prompts = encode(tokenizer)
    assert len({len(prompt) for prompt in prompts}) == 4
    found = draw(loaded, prompts, [0, 1, 2, 3], uniforms(4, 24), temperature=0.0, min_tokens=min_tokens)
    for prompt, response in zip(prompts, found, strict=True):
        expected = greedy(model, tuple(prompt), 24, min_tokens)
        assert response.tokens == expected
        assert response.finish_reason == ("eos" if expected[-1] == tokenizer.eos_token_id else "length")
    if which == "talkative" and not min_tokens:
        assert {response.finish_reason for response in found} == {"eos"}
        assert len({len(response.tokens) for response in found}) > 1


@pytest.mark.parametrize(
    "texts",
    [
        ["Hello", "Bread needs flour", "dog runs"],  # one group of similar lengths, the longest in the middle
        ["dog runs away", "Hello", "Bread needs flour, water, salt and time.", "I can", "The quick brown fox jumps"],
    ],
)
def test_every_response_is_to_its_own_prompt(talkative: Loaded, texts: list[str]) -> None:
    """If the cache had another order than the prompts, the second token would continue a neighbour's response."""
    model, tokenizer = talkative
    prompts = encode(tokenizer, texts)
    rows = [i for i in range(len(prompts)) for _ in range(2)][::-1]
    found = draw(talkative, prompts, rows, uniforms(len(rows), 16), temperature=0.0)
    for row, response in zip(rows, found, strict=True):
        assert response.tokens == greedy(model, tuple(prompts[row]), 16)


def test_a_stop_string_that_is_a_special_token_ends_a_response(tiny: Loaded) -> None:
    prompts, rows, numbers = encode(tiny[1]), [0, 1, 2, 3] * 32, uniforms(128, 12)
    free = draw(tiny, prompts, rows, numbers)
    stopped = draw(tiny, prompts, rows, numbers, stop=("<|im_start|>",))
    going_on = [one for one in free if 1 in one.tokens[:-1]]
    assert going_on, "otherwise this test is empty"
    for one, other in zip(free, stopped, strict=True):
        length = one.tokens.index(1) + 1 if 1 in one.tokens else len(one.tokens)
        assert other.tokens == one.tokens[:length]
        assert other.finish_reason == ("eos" if 1 in one.tokens else one.finish_reason)


# ------------------------------------------------------------------------------------------- the distribution


@pytest.mark.parametrize("options", [{}, {"temperature": 0.7, "top_k": 20, "top_p": 0.9}])
def test_first_tokens_follow_the_model_with_left_padding(tiny: Loaded, options: dict[str, Any]) -> None:
    model, tokenizer = tiny
    prompts, count = encode(tokenizer), 2000
    evenly = (torch.arange(count, dtype=torch.float32) + 0.5) / count
    rows = [prompt for prompt in range(4) for _ in range(count)]
    found = draw(tiny, prompts, rows, evenly.repeat(4)[:, None], **options)
    for i, prompt in enumerate(prompts):
        with torch.no_grad():
            logits = model(torch.tensor([prompt])).logits[0, -1].double() / options.get("temperature", 1.0)
        p = torch.softmax(logits, 0)
        if options:
            order = p.argsort(descending=True)[:20]
            p = torch.zeros_like(p).scatter(0, order, p[order] / p[order].sum())
            order = order[p[order].cumsum(0) - p[order] < 0.9]
            p = torch.zeros_like(p).scatter(0, order, p[order] / p[order].sum())
        drawn = np.bincount([one.tokens[0] for one in found[i * count : (i + 1) * count]], minlength=len(p)) / count
        # Evenly spaced numbers: every token's frequency matches its probability to within one sample, plus fp32 error.
        np.testing.assert_allclose(drawn, p, atol=1.1 / count)


def test_every_token_matches_its_uniform_number(talkative: Loaded) -> None:
    """At every step, not only the first: recomputed from full unpadded sequences without a cache."""
    model, tokenizer = talkative
    prompts, rows, numbers = encode(tokenizer), [0, 1, 2, 3, 3, 2, 1, 0], uniforms(8, 16, seed=3)
    found = draw(talkative, prompts, rows, numbers)
    assert len({len(one.tokens) for one in found}) > 2
    for row, prompt in enumerate(rows):
        tokens = found[row].tokens
        with torch.no_grad():
            logits = model(torch.tensor([prompts[prompt] + tokens]), use_cache=False).logits[0]
        cumulative = torch.softmax(logits[len(prompts[prompt]) - 1 : -1].double(), -1).cumsum(-1)
        for step, token in enumerate(tokens):
            low = cumulative[step, token - 1] if token else 0.0
            assert low - 1e-5 <= numbers[row, step] <= cumulative[step, token] + 1e-5


# ------------------------------------------------------------------------------------------- batches that shrink


def test_k_responses_share_the_prefill_and_equal_separate_calls(
    talkative: Loaded, decoder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, tokenizer = talkative
    monkeypatch.setattr(sampler, "BranchingDecoder", lambda decoder, rows: decoder)
    for kind in (EagerDecoder, SharedPromptDecoder):
        monkeypatch.setattr(kind, "compacts_below", 0.0)
    prompts, numbers = encode(tokenizer), uniforms(12, 20)
    rows = [2, 0, 0, 3, 1, 1, 2, 2, 3, 0, 1, 3]
    widths: list[tuple[int, ...]] = []
    handle = model.register_forward_pre_hook(
        lambda module, args, kwargs: widths.append(tuple(kwargs["input_ids"].shape)), with_kwargs=True
    )
    together = draw(talkative, prompts, rows, numbers)
    handle.remove()
    assert [num_rows for num_rows, width in widths if width > 1] == [1]  # one prefill for all
    assert set(widths) - {one for one in widths if one[1] > 1} == {(12, 1)} or decoder == "slots"
    separate = [
        draw(talkative, [prompts[prompt]], [0], numbers[i : i + 1])[0] for i, prompt in enumerate(rows)
    ]  # fmt: skip
    assert together == separate
    assert len({len(one.tokens) for one in together}) > 3


def test_removing_finished_rows_does_not_change_the_others(
    talkative: Loaded, decoder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    prompts, rows, numbers = encode(talkative[1]), [i % 4 for i in range(24)], uniforms(24, 24, seed=1)
    monkeypatch.setattr(sampler, "BranchingDecoder", lambda decoder, rows: decoder)
    results, widths = {}, {}
    for share in (0.0, 0.5, 7 / 8, 1.0):  # never, ..., immediately
        for kind in (EagerDecoder, SharedPromptDecoder):
            monkeypatch.setattr(kind, "compacts_below", share)
        seen: list[Any] = []
        handle = talkative[0].register_forward_pre_hook(
            lambda module, args, kwargs, seen=seen: seen.append(kwargs["input_ids"].shape), with_kwargs=True
        )
        results[share] = draw(talkative, prompts, rows, numbers)
        handle.remove()
        widths[share] = [num_rows for num_rows, width in seen if width == 1]  # decode steps, without the prefill
    assert results[0.0] == results[0.5] == results[7 / 8] == results[1.0]
    if decoder == "slots":  # they always shrink by an eighth
        assert len(set(widths[0.0])) > 4
        return
    assert set(widths[0.0]) == {24}
    assert len(set(widths[1.0])) > 4
    # Immediately: every step has exactly the running rows.
    lengths = [len(one.tokens) for one in results[1.0]]
    assert widths[1.0] == [sum(length > step for length in lengths) for step in range(1, max(lengths))]
    assert sum(widths[1.0]) <= sum(widths[7 / 8]) <= sum(widths[0.5]) < sum(widths[0.0])


def test_on_tokens_counts_every_token(talkative: Loaded) -> None:
    model, tokenizer = talkative
    heard: list[int] = []
    numbers = uniforms(8, 16)
    found = generate(
        model,
        encode(tokenizer),
        [0, 0, 1, 1, 2, 2, 3, 3],
        numbers,
        SamplingParams(max_tokens=16),
        tokenizer,
        heard.append,
    )
    assert sum(heard) == sum(len(one.tokens) for one in found)
    assert 8 <= heard[0] <= 16


def test_models_without_a_plain_kv_cache(tiny: Loaded, tmp_path: Any) -> None:
    """Sliding-window models keep transformers' own cache; rows are expanded and removed there too."""
    from transformers import MistralConfig, MistralForCausalLM

    config = MistralConfig(
        vocab_size=384, hidden_size=32, intermediate_size=64, num_hidden_layers=2, num_attention_heads=4,
        num_key_value_heads=2, sliding_window=8, initializer_range=0.2, eos_token_id=2, pad_token_id=0, bos_token_id=1,
    )  # fmt: skip
    torch.manual_seed(0)
    model, tokenizer = MistralForCausalLM(config).eval(), tiny[1]
    prompts, rows, numbers = encode(tokenizer), [0, 1, 1, 2, 3, 3], uniforms(6, 10)
    together = draw((model, tokenizer), prompts, rows, numbers, stop=("e", "o"))
    separate = [draw((model, tokenizer), [prompts[p]], [0], numbers[i : i + 1], stop=("e", "o"))[0]
                for i, p in enumerate(rows)]  # fmt: skip
    assert together == separate
    assert len({len(one.tokens) for one in together}) > 1, "some rows leave the batch early"


# ------------------------------------------------------------------------------------------- where responses end


def test_eos_is_kept_as_the_last_token_and_nowhere_else(talkative: Loaded) -> None:
    eos = talkative[1].eos_token_id
    found = draw(talkative, encode(talkative[1]), [i % 4 for i in range(40)], uniforms(40, 12))
    assert {one.finish_reason for one in found} == {"eos", "length"}
    for one in found:
        assert eos not in one.tokens[:-1]
        assert (one.tokens[-1] == eos) == (one.finish_reason == "eos")
        if one.finish_reason == "length":
            assert len(one.tokens) == 12


@pytest.mark.parametrize("min_tokens", [0, 1, 5])
def test_eos_cannot_come_before_min_tokens(talkative: Loaded, min_tokens: int) -> None:
    found = draw(talkative, encode(talkative[1]), [i % 4 for i in range(60)], uniforms(60, 10), min_tokens=min_tokens)
    # EOS directly after min_tokens other tokens is valid, and occurs here.
    assert min(len(one.tokens) for one in found) == min_tokens + 1
    assert max(len(one.tokens) for one in found) <= 10


def test_a_limit_of_one_token(talkative: Loaded) -> None:
    found = draw(talkative, encode(talkative[1]), [0, 1, 2, 3], uniforms(4, 1), min_tokens=1)
    assert [(len(one.tokens), one.finish_reason) for one in found] == [(1, "length")] * 4


def scripted(tokenizer: Any, text: str) -> Loaded:
    """A fake model that answers every prompt with exactly this text."""
    ids = [*tokenizer(text).input_ids, tokenizer.eos_token_id]

    class Script(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.embedding, self.step = torch.nn.Embedding(len(tokenizer), 1), 0
            self.config = SimpleNamespace(_attn_implementation="none", model_type="script")
            self.config.get_text_config = lambda: self.config

        def get_input_embeddings(self) -> torch.nn.Module:
            return self.embedding

        def forward(self, input_ids: torch.Tensor, **kwargs: Any) -> Any:
            from transformers.cache_utils import DynamicCache

            logits = torch.full((len(input_ids), 1, len(tokenizer)), -10.0)
            logits[..., ids[min(self.step, len(ids) - 1)]] = 10.0
            self.step += 1
            cache = kwargs.get("cache") or kwargs.get("past_key_values") or DynamicCache()
            states = torch.zeros(len(input_ids), 1, input_ids.shape[1], 1)
            cache.update(states, states, 0)
            return SimpleNamespace(logits=logits, past_key_values=cache)

    return Script(), tokenizer


@pytest.mark.parametrize(
    ("text", "stop", "expected"),
    [
        ("good day###Human: more", ["###Human"], "good day"),  # spans many tokens
        ("good day ##Human ###Hum", ["###Human"], None),  # only a partial match
        ("one. two. three.", ["."], "one"),  # a single character
        ("say \u4f60\u597d and go", ["\u4f60\u597d"], "say"),  # several tokens per character
        ("so \U0001f642\U0001f642\U0001f642\U0001f642\U0001f642\U0001f642 on", ["\U0001f642" * 5], "so"),
        ("a\n\nb", ["\n\n"], "a"),
        ("x stop y", ["y", " stop"], "x"),  # the first match counts
        ("END", ["END"], ""),
    ],
)
def test_stop_strings(tiny: Loaded, text: str, stop: list[str], expected: str | None) -> None:
    tokenizer = tiny[1]
    ids = tokenizer(text).input_ids
    loaded = scripted(tokenizer, text)
    (one,) = draw(loaded, [[5, 6]], [0], uniforms(1, 60), temperature=0.0, stop=tuple(stop))
    sampling = SamplingParams(stop=tuple(stop))
    if expected is None:
        assert one.finish_reason == "eos"
        assert one.tokens == [*ids, tokenizer.eos_token_id]
        assert response_texts(one, sampling, tokenizer)[0] == text
        return
    assert one.finish_reason == "stop"
    # As sampled, up to the token that completes the stop string.
    assert one.tokens == ids[: len(one.tokens)]
    assert any(string in tokenizer.decode(one.tokens) for string in stop)
    assert not any(string in tokenizer.decode(one.tokens[:-1]) for string in stop)
    assert response_texts(one, sampling, tokenizer)[0] == expected


def test_a_stop_string_that_the_full_text_does_not_contain(tiny: Loaded) -> None:
    """Some decoders write a token differently after other tokens, such as WordPiece its ##."""
    generated = GeneratedResponse(tiny[1]("so on").input_ids, "stop")
    assert response_texts(generated, SamplingParams(stop=("##",)), tiny[1])[0] == "so on"


def test_a_stop_string_ends_only_its_own_row(tiny: Loaded) -> None:
    _model, tokenizer = tiny
    prompts, rows, numbers = encode(tokenizer), [i % 4 for i in range(16)], uniforms(16, 8)
    free = draw(tiny, prompts, rows, numbers)
    stopped = draw(tiny, prompts, rows, numbers, stop=("e",))
    reasons = {one.finish_reason for one in stopped}
    assert reasons >= {"stop", "length"}
    for one, other in zip(stopped, free, strict=True):
        assert one.tokens == other.tokens[: len(one.tokens)]
        hits = [i for i in range(len(other.tokens)) 
                if "e" in tokenizer.decode(other.tokens[: i + 1], skip_special_tokens=True)]  # fmt: skip
        assert len(one.tokens) == (hits[0] + 1 if hits else len(other.tokens))
        assert (one.finish_reason == "stop") == bool(hits)


def test_response_text_has_no_special_tokens_or_surrounding_whitespace(tiny: Loaded) -> None:
    tokenizer = tiny[1]
    ids = tokenizer(" Hello there \n<|im_end|>").input_ids
    assert response_texts(GeneratedResponse(ids, "eos"), SamplingParams(), tokenizer)[0] == "Hello there"
    # A stop string stays in the text if the response did not end by it.
    ids = tokenizer("a###Human").input_ids
    sampling = SamplingParams(stop=("###Human",))
    assert response_texts(GeneratedResponse(ids, "length"), sampling, tokenizer)[0] == "a###Human"
    assert response_texts(GeneratedResponse([tokenizer.eos_token_id], "eos"), SamplingParams(), tokenizer)[0] == ""


# ------------------------------------------------------------------------------------------- streaming


def test_on_token_receives_the_tokens_of_the_first_response(talkative: Loaded) -> None:
    model, tokenizer = talkative
    streamed: list[int] = []
    arguments = [0, 1, 2, 3, 0], uniforms(5, 24), SamplingParams(max_tokens=24), tokenizer
    found = generate(model, encode(tokenizer), *arguments, on_token=streamed.append)
    assert streamed == found[0].tokens
    assert len({len(response.tokens) for response in found}) > 1  # some left the batch before others


# ------------------------------------------------------------------------------------------- non-finite logits


@pytest.mark.parametrize("temperature", [0.0, 1.0])
@pytest.mark.parametrize(("at", "every"), [(0, 1), (2, 1), (2, 8), (3, 8)])
def test_non_finite_logits_end_sampling_with_an_error(
    tiny: Loaded, at: int, every: int, temperature: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At any sync interval, and before the model receives a token ID without an embedding."""
    monkeypatch.setitem(STEPS_PER_LOOK, "cpu", every)
    prompts, forward, steps = [[5, 6, 7]] * 2, tiny[0].forward, iter(range(9))

    def diverging(**options: Any) -> Any:
        output = forward(**options)
        output.logits[:2, -1, 3] = float("nan") if next(steps) == at else 0.0
        return output

    monkeypatch.setattr(tiny[0], "forward", diverging)
    with pytest.raises(UserError, match=r"^the policy's logits are NaN or infinite\."):
        draw(tiny, prompts, [0, 1], uniforms(2, 4), temperature=temperature, min_tokens=4)


@pytest.fixture(autouse=True)
def _no_probe(monkeypatch):
    """These tests count and script forward passes, and their models all have a KV cache."""
    monkeypatch.setattr("raft.rollout.decoding.native_backend.has_kv_cache", lambda model: True)
