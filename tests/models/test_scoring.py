"""Scores are computed at the last real token, in fp32, whatever the padding."""

from typing import Any

import pytest
import torch
from transformers import (
    AutoModelForSequenceClassification,
    BertConfig,
    BertForSequenceClassification,
    BloomConfig,
    Gemma3Config,
    GPT2Config,
    GPTNeoConfig,
    LlamaConfig,
    MistralConfig,
    Qwen2Config,
)

from raft.core.config import LoraConfig
from raft.core.errors import UserError
from raft.data.tokens.batching import PACKED, batching_for_pairs, pad_left, pad_right, padded
from raft.data.tokens.token_rows import PreferencePair, TokenRow
from raft.functional.preference_loss import bradley_terry_loss
from raft.models.forward import row_scores
from raft.models.loading import cast
from raft.models.lora import attach
from raft.models.scoring import Float32Head, ScoringModel, initialize_head, scores_packed_rows, use_float32_head
from raft.rewards.models.reward_model import load_reward_model

EOS, PAD = 2, 0
ROWS = [[5, 60, 61, EOS], [7, EOS], [9, 80, 81, 82, 83, 84, EOS], [5, EOS, 60, EOS]]


@pytest.fixture
def classifier(tiny_reward_model: str) -> Any:
    return AutoModelForSequenceClassification.from_pretrained(tiny_reward_model).eval()


@torch.no_grad()
def separate_score(classifier: Any, row: list[int]) -> float:
    """The score of a row without padding, from body and head."""
    hidden = classifier.model(input_ids=torch.tensor([row])).last_hidden_state
    return (hidden[0, -1] @ classifier.score.weight[0]).item()


@pytest.mark.parametrize("pad", [pad_right, pad_left])
@pytest.mark.parametrize("pad_token_id", [PAD, EOS])
@torch.no_grad()
def test_last_real_token(classifier: Any, pad: Any, pad_token_id: int) -> None:
    """Also if EOS pads: transformers itself would then score the token before EOS."""
    classifier.config.pad_token_id = pad_token_id
    input_ids, mask = pad(ROWS, pad_token_id)
    scores = ScoringModel(classifier)(input_ids=input_ids, attention_mask=mask)
    assert scores.shape == (4,)
    expected = torch.tensor([separate_score(classifier, row) for row in ROWS])
    torch.testing.assert_close(scores, expected, rtol=0, atol=1e-5)
    assert scores.std() > 0.1  # otherwise a wrong token would go unnoticed


@torch.no_grad()
def test_the_previous_token_has_another_score(classifier: Any) -> None:
    """Otherwise the test above could not detect an off-by-one error."""
    for row in ROWS:
        assert abs(separate_score(classifier, row) - separate_score(classifier, row[:-1])) > 1e-3


@torch.no_grad()
def test_label(classifier: Any) -> None:
    classifier.score = torch.nn.Linear(32, 3, bias=True)
    classifier.config.num_labels = 3
    input_ids, mask = pad_right(ROWS, PAD)
    hidden = classifier.model(input_ids=input_ids[:1, :4]).last_hidden_state[0, -1]
    expected = classifier.score(hidden)
    found = [ScoringModel(classifier, label)(input_ids=input_ids, attention_mask=mask)[0] for label in range(3)]
    torch.testing.assert_close(torch.stack(found), expected, rtol=0, atol=1e-5)


@torch.no_grad()
def test_with_an_adapter(classifier: Any) -> None:
    adapted = attach(classifier, LoraConfig(use_lora=True), task="SEQ_CLS", modules_to_save=["score"])
    for name, parameter in adapted.named_parameters():
        if parameter.requires_grad and "lora_A" not in name:
            parameter.normal_(std=0.1)
    input_ids, mask = pad_right(ROWS, EOS)
    scores = ScoringModel(adapted.eval())(input_ids=input_ids, attention_mask=mask)
    merged = adapted.merge_and_unload()
    expected = torch.tensor([separate_score(merged, row) for row in ROWS])
    torch.testing.assert_close(scores, expected, rtol=0, atol=1e-5)


@torch.no_grad()
def test_classifier_without_a_score_layer_uses_its_own_forward() -> None:
    config = BertConfig(
        vocab_size=100, hidden_size=16, num_hidden_layers=1, num_attention_heads=2, intermediate_size=16
    )
    config.num_labels = 2
    model = BertForSequenceClassification(config).eval()
    input_ids, mask = pad_right(ROWS, PAD)
    scores = ScoringModel(model, label=1)(input_ids=input_ids, attention_mask=mask)
    torch.testing.assert_close(scores, model(input_ids=input_ids, attention_mask=mask).logits[:, 1])


# ---------------------------------------------------------------- the fp32 head


def test_head_computes_in_fp32() -> None:
    """Weights 1 and 1/512: bf16 has steps of 1/128 at 1, so their sum would be 1."""
    head = Float32Head(2, 1, bias=False).to(torch.bfloat16)
    head.weight.data = torch.tensor([[1.0, 1 / 512]], dtype=torch.bfloat16)
    hidden = torch.ones(1, 2, dtype=torch.bfloat16)
    assert torch.nn.functional.linear(hidden, head.weight).item() == 1
    score = head(hidden)
    assert score.dtype == torch.float32
    assert score.item() == 1 + 1 / 512


@pytest.mark.parametrize("bias", [False, True])
def test_a_replaced_head_keeps_its_weights(classifier: Any, bias: bool) -> None:
    old = torch.nn.Linear(32, 1, bias=bias)
    classifier.score = old
    use_float32_head(classifier)
    assert isinstance(classifier.score, Float32Head)
    assert classifier.score.weight is old.weight
    assert classifier.score.bias is old.bias
    same = classifier.score
    use_float32_head(classifier)
    assert classifier.score is same


def test_reward_model_in_bf16_keeps_head_and_positions_in_fp32(tiny_reward_model: str) -> None:
    classifier = load_reward_model(tiny_reward_model, base=None, dtype="bf16", batch_size=2).model.classifier
    assert classifier.score.weight.dtype == torch.float32
    assert classifier.model.rotary_emb.inv_freq.dtype == torch.float32
    assert classifier.model.layers[0].self_attn.q_proj.weight.dtype == torch.bfloat16


@torch.no_grad()
def test_bf16_models_have_no_tied_scores(classifier: Any) -> None:
    """64 texts with scores around 3 have 64 distinct scores; a bf16 head has steps of 1/64 there."""
    classifier.score.weight.mul_(4)
    generator = torch.Generator().manual_seed(0)
    input_ids = torch.randint(3, 300, (64, 6), generator=generator)
    mask = torch.ones_like(input_ids)
    cast(classifier, torch.bfloat16)
    plain = ScoringModel(classifier)(input_ids=input_ids, attention_mask=mask)
    use_float32_head(classifier)
    exact = ScoringModel(classifier)(input_ids=input_ids, attention_mask=mask)
    assert len(set(exact.tolist())) == 64
    assert len(set(plain.tolist())) < 64
    torch.testing.assert_close(plain, exact, rtol=2**-8, atol=1e-3)


# ---------------------------------------------------------------- two responses in one row


def scored_pair(chosen: list[int], rejected: list[int]) -> PreferencePair:
    return PreferencePair(TokenRow.scored(chosen), TokenRow.scored(rejected))


PAIRS = [
    scored_pair([5, 6, 7, 60, 61, 62, EOS], [5, 6, 7, 60, 71, EOS]),
    scored_pair([5, EOS], [5, 70, 71, 72, EOS]),
    scored_pair([7, 9, EOS, 8, 80, EOS], [7, 9, EOS, 8, EOS]),
    scored_pair([9, 90, EOS], [8, 90, EOS]),  # no common prefix
]
SMALL = {"vocab_size": 100, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4, "num_labels": 1}
SMALL |= {"initializer_range": 0.3, "pad_token_id": PAD}
LLAMA_LIKE = {**SMALL, "intermediate_size": 48, "num_key_value_heads": 2, "max_position_embeddings": 64}
GPT_NEO = {**SMALL, "num_layers": 2, "num_heads": 4, "max_position_embeddings": 512}


def build(config: Any) -> Any:
    torch.manual_seed(0)
    return AutoModelForSequenceClassification.from_config(config).eval()


def scores_and_gradients(model: Any, sharing: bool) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
    batch = batching_for_pairs(PACKED if sharing else padded(PAD)).collate(PAIRS)
    assert batch.input_ids.shape == ((1, 29) if sharing else (8, 7))
    scores = row_scores(ScoringModel(model), batch)
    bradley_terry_loss(*scores.chunk(2), centering=0.1).backward()
    gradients = {name: p.grad.clone() for name, p in model.named_parameters() if p.grad is not None}
    model.zero_grad()
    return scores.detach(), gradients


@pytest.mark.parametrize(
    ("config", "lora"),
    [(LlamaConfig(**LLAMA_LIKE), True), (Qwen2Config(**LLAMA_LIKE), False), (GPT2Config(**SMALL), False)],
)
def test_sharing_changes_neither_scores_nor_gradients(config: Any, lora: bool) -> None:
    model = build(config)
    assert scores_packed_rows(model)
    if lora:
        model = attach(model, LoraConfig(use_lora=True), task="SEQ_CLS", modules_to_save=["score"]).eval()
    plain, expected = scores_and_gradients(model, sharing=False)
    shared, gradients = scores_and_gradients(model, sharing=True)
    torch.testing.assert_close(shared, plain, rtol=1e-5, atol=1e-5)
    assert plain.std() > 0.1
    assert gradients.keys() == expected.keys()
    for name, value in expected.items():
        torch.testing.assert_close(gradients[name], value, rtol=1e-4, atol=1e-5, msg=name)


@pytest.mark.parametrize(
    "config",
    [
        MistralConfig(**LLAMA_LIKE, sliding_window=4),  # long texts would lose the prompt
        GPTNeoConfig(
            **GPT_NEO, attention_types=[[["global", "local"], 1]], window_size=8
        ),  # likewise, with other names
        Gemma3Config(  # likewise, in a nested configuration
            text_config={**LLAMA_LIKE, "head_dim": 8, "sliding_window": 8, "layer_types": ["sliding_attention"] * 2},
            vision_config={**SMALL, "intermediate_size": 48, "image_size": 28, "patch_size": 14},
            num_labels=1,
        ),
        BertConfig(**SMALL, intermediate_size=48),  # no causal decoder, no score layer
        BloomConfig(**SMALL, n_head=4, n_layer=2),  # counts positions itself, along the row
    ],
    ids=lambda config: config.model_type,
)
def test_unsupported_models(config: Any) -> None:
    assert not scores_packed_rows(build(config))


def test_a_disabled_window_is_supported() -> None:
    assert scores_packed_rows(build(Qwen2Config(**LLAMA_LIKE, use_sliding_window=False, sliding_window=4)))


def test_eager_attention_is_unsupported(classifier: Any) -> None:
    assert scores_packed_rows(classifier)
    classifier.config._attn_implementation = "eager"
    assert not scores_packed_rows(classifier)


def test_running_out_of_memory_is_an_error(classifier: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*arguments: Any, **options: Any) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(type(classifier.model), "forward", full)
    with pytest.raises(torch.OutOfMemoryError):
        scores_packed_rows(classifier)


# ---------------------------------------------------------------- several texts with a shared prefix

PREFIXES = [[5, 60, 61, 9, 11], [7]]
TAILS = [(0, [12, EOS]), (1, [13, 14, 15, EOS]), (0, [EOS]), (0, [60, 61, 62])]


@torch.no_grad()
def shared_prefix_scores(classifier: Any) -> torch.Tensor:
    rows = [TokenRow.scored(PREFIXES[owner] + tail) for owner, tail in TAILS]
    batch = PACKED.collate(rows)
    assert batch.input_ids.numel() == sum(map(len, PREFIXES)) + sum(len(tail) for _, tail in TAILS)
    return row_scores(ScoringModel(classifier), batch)


def test_a_shared_prefix_does_not_change_scores(classifier: Any) -> None:
    expected = [separate_score(classifier, PREFIXES[owner] + tail) for owner, tail in TAILS]
    assert shared_prefix_scores(classifier).tolist() == pytest.approx(expected, abs=1e-5)
    assert len({round(score, 2) for score in expected}) == 4  # they must differ


@pytest.mark.parametrize("config", [GPT2Config(**SMALL), Qwen2Config(**LLAMA_LIKE)], ids=lambda c: c.model_type)
@torch.no_grad()
def test_a_shared_prefix_in_other_architectures(config: Any) -> None:
    classifier = build(config)
    assert scores_packed_rows(classifier)
    expected = []
    for owner, tail in TAILS:
        ids = torch.tensor([PREFIXES[owner] + tail])
        expected += ScoringModel(classifier)(input_ids=ids, attention_mask=torch.ones_like(ids)).tolist()
    assert shared_prefix_scores(classifier).tolist() == pytest.approx(expected, abs=1e-5)


# ---------------------------------------------------------------- a new head


def test_head_initialisation(classifier: Any) -> None:
    before = classifier.score.weight.clone()
    initialize_head(classifier, "transformers")
    assert torch.equal(classifier.score.weight, before)
    initialize_head(classifier, "zero")
    assert classifier.score.weight.count_nonzero() == 0
    classifier.score = torch.nn.Linear(4095, 1, bias=False)
    initialize_head(classifier, "small")
    # The std of 4,095 samples is within 4 * 1.1 % of the true std, 1/4096.
    assert classifier.score.weight.std().item() * 4096 == pytest.approx(1, abs=0.045)


def test_initialisation_needs_an_output_layer() -> None:
    model = build(BertConfig(**SMALL, intermediate_size=48))
    initialize_head(model, "zero")
    assert not model.classifier.weight.any()
    del model.classifier
    initialize_head(model, "transformers")
    with pytest.raises(UserError, match="--score_head_init: got zero"):
        initialize_head(model, "zero")
