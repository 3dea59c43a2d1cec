"""Packed attention: loss and gradients equal those of separate rows; unsupported models are detected."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from transformers import (
    AutoModelForCausalLM,
    BloomConfig,
    BloomForCausalLM,
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
    MambaConfig,
    MambaForCausalLM,
    MistralConfig,
    MistralForCausalLM,
    Qwen2Config,
    Qwen2ForCausalLM,
)

from raft.data.tokens.batching import IGNORED, collate_packed
from raft.data.tokens.prefix_tree import Segment
from raft.data.tokens.token_rows import TokenRow, pack, unpack
from raft.engine.losses import next_token_loss
from raft.models.packed_attention import attention_along, supports_packed_attention

SIZES: dict[str, Any] = {"vocab_size": 40, "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2}
HEADS: dict[str, Any] = {"num_attention_heads": 4, "num_key_value_heads": 2}


def rows() -> list[TokenRow]:
    """Two dialogues and a packed row of two texts."""
    dialogues = [
        TokenRow([5, 6, 7, 8, 9], [False, False, True, True, True]),
        TokenRow([10, 11, 12], [False, True, True]),
    ]
    return [*dialogues, *pack([[13, 14, 15, 16], [17, 18]], 6)]


def separate_loss(model: Any, documents: list[tuple[list[int], list[bool]]]) -> torch.Tensor:
    """Summed loss from plain forward passes of transformers, one per document."""
    losses = []
    for ids, loss_mask in documents:
        logits = model(input_ids=torch.tensor([ids])).logits[0, :-1]
        keep = torch.tensor(loss_mask[1:])
        losses.append(torch.nn.functional.cross_entropy(logits[keep], torch.tensor(ids)[1:][keep], reduction="sum"))
    return torch.stack(losses).sum()


def test_packed_batch_by_hand() -> None:
    batch = collate_packed(rows())
    x = IGNORED
    assert batch.tree == (Segment(5), Segment(3), Segment(4), Segment(2))
    assert batch.attention_mask is None
    assert batch.input_ids.tolist() == [[5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18]]
    assert batch.position_ids.tolist() == [[0, 1, 2, 3, 4, 0, 1, 2, 0, 1, 2, 3, 0, 1]]
    assert batch.labels.tolist() == [[x, x, 7, 8, 9, x, 11, 12, x, 14, 15, 16, x, 18]]
    assert batch.columns.tolist() == [1, 2, 3, 5, 6, 8, 9, 10, 12]
    assert batch.weight == 9


def responses() -> list[TokenRow]:
    """Responses to two prompts that start with the same tokens, and a text."""
    texts = [([5, 6, 7, 8, 9, 10, 11], 5), ([5, 6, 7, 8, 20, 21, 22, 23], 7), ([5, 6, 7, 8, 9, 10, 12, 13], 5)]
    return [TokenRow(ids, [i >= first for i in range(len(ids))]) for ids, first in [*texts, ([5, 6, 7], 0)]]


def test_shared_prefixes_by_hand() -> None:
    """The token before a target is not shared, so that both responses to a prompt are predicted."""
    batch = collate_packed(responses())
    x = IGNORED
    assert batch.tree == (Segment(3), Segment(4), Segment(3, 1), Segment(4, 1), Segment(4, 1))
    assert batch.input_ids.tolist() == [[5, 6, 7, 5, 6, 7, 8, 9, 10, 11, 9, 10, 12, 13, 20, 21, 22, 23]]
    assert batch.position_ids.tolist() == [[0, 1, 2, 0, 1, 2, 3, 4, 5, 6, 4, 5, 6, 7, 4, 5, 6, 7]]
    assert batch.labels.tolist() == [[x, 6, 7, x, x, x, x, x, 10, 11, x, 10, 12, 13, x, x, x, 23]]
    assert collate_packed(responses(), sharing=False).tree == (Segment(7), Segment(8), Segment(8), Segment(3))


@pytest.mark.parametrize("rows", [rows, responses])
@pytest.mark.parametrize("kind", ["tiny", "grouped", "gpt2"])
def test_loss_and_gradients_equal_those_of_separate_rows(
    kind: str, rows: Callable[[], list[TokenRow]], tiny_model: str
) -> None:
    torch.manual_seed(0)
    model: Any = {
        "tiny": lambda: AutoModelForCausalLM.from_pretrained(tiny_model, dtype=torch.float32),
        "grouped": lambda: LlamaForCausalLM(LlamaConfig(**SIZES, **HEADS)),
        "gpt2": lambda: GPT2LMHeadModel(
            GPT2Config(vocab_size=40, n_embd=16, n_layer=2, n_head=2, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0)
        ),
    }[kind]()
    assert supports_packed_attention(model.eval())
    model.train()
    before = model.config._attn_implementation
    loss = next_token_loss(model, collate_packed(rows())).loss
    assert model.config._attn_implementation == before
    loss.backward()
    packed = {name: p.grad.clone() for name, p in model.named_parameters()}
    model.zero_grad()
    expected = separate_loss(model, [(row.tokens, row.loss_mask) for row in unpack(rows())])
    expected.backward()
    assert loss.item() == pytest.approx(expected.item(), rel=1e-5)
    for name, p in model.named_parameters():
        torch.testing.assert_close(packed[name], p.grad, rtol=1e-4, atol=1e-5, msg=name)


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (lambda: Qwen2ForCausalLM(Qwen2Config(**SIZES, **HEADS)), True),
        (lambda: MistralForCausalLM(MistralConfig(**SIZES, **HEADS, sliding_window=4)), False),
        (lambda: LlamaForCausalLM(LlamaConfig(**SIZES, **HEADS, attn_implementation="eager")), False),
        (lambda: BloomForCausalLM(BloomConfig(vocab_size=40, hidden_size=16, n_layer=2, n_head=2)), False),
        (lambda: MambaForCausalLM(MambaConfig(vocab_size=40, hidden_size=16, num_hidden_layers=2)), False),
    ],
    ids=["grouped heads", "sliding window", "eager", "no positions", "recurrent"],
)
def test_supported_models(make: Callable[[], Any], expected: bool) -> None:
    torch.manual_seed(0)
    assert supports_packed_attention(make().eval()) is expected


def test_unstable_control_tokens_do_not_fail_the_test(capsys: pytest.CaptureFixture[str]) -> None:
    model: Any = LlamaForCausalLM(LlamaConfig(**SIZES | {"vocab_size": 1024}, **HEADS)).eval()
    model.get_input_embeddings().register_forward_hook(
        lambda module, ids, embedded: embedded + (ids[0] < 32)[..., None] * torch.randn_like(embedded)
    )
    assert supports_packed_attention(model)
    assert capsys.readouterr().err == ""


def test_state_carried_across_documents_is_detected(capsys: pytest.CaptureFixture[str]) -> None:
    model: Any = LlamaForCausalLM(LlamaConfig(**SIZES, **HEADS)).eval()
    assert supports_packed_attention(model)
    model.get_input_embeddings().register_forward_hook(lambda module, ids, embedded: embedded.cumsum(1))
    assert not supports_packed_attention(model)
    assert "failed the test of packed rows, so it runs more slowly (its output differs" in capsys.readouterr().err


def test_the_attention_implementation_is_restored_after_an_error() -> None:
    model = LlamaForCausalLM(LlamaConfig(**SIZES, **HEADS))
    with pytest.raises(RuntimeError), attention_along(model, [Segment(3)]):
        model(input_ids=torch.tensor([[1, 2]]))  # the documents are longer than the row
    assert model.config._attn_implementation == "sdpa"
