import pytest
import torch

from raft.functional.rounding import NUM_LANDMARKS, dither, evenly_spaced, lora_linear, narrow


def normal(seed=0):
    return torch.randn(1000, 500, generator=torch.Generator().manual_seed(seed))


def test_every_bf16_number_rounds_back_to_itself():
    numbers = torch.arange(-(2**15), 2**15, dtype=torch.int16).view(torch.bfloat16).repeat(20)
    torch.testing.assert_close(dither(numbers, 1).bfloat16(), numbers, atol=0, rtol=0, equal_nan=True)
    assert not dither(torch.zeros(100), 1).any()


@pytest.mark.parametrize("sign", [1, -1])
def test_a_tenth_of_a_step_moves_a_tenth_of_the_weights(sign):
    values, counts = (sign * narrow(torch.full((100_000,), sign * (1.5 + 0.1 / 128)))).unique(return_counts=True)
    assert values.tolist() == [1.5, 1.5 + 1 / 128]
    assert counts[1].item() == pytest.approx(10_000, abs=300)  # three standard deviations


@pytest.mark.parametrize("published", [torch.bfloat16, torch.float16, torch.float32])
@pytest.mark.parametrize("size", [1e-4, 1e-3, 1e-2])
def test_an_update_survives_on_any_grid(published, size):
    base, update = normal().to(published).float(), size * normal(1)
    kept = ((narrow(base + update) - base) * update).sum() / update.square().sum()
    assert kept.item() == pytest.approx(1, abs=0.08)


def test_spread_weights_and_16_bit_checkpoints_are_rounded_as_torch_does():
    for weights in (normal(), normal().half().float(), normal().bfloat16().float(), torch.zeros(0), torch.tensor(0.1)):
        assert torch.equal(narrow(weights), weights.bfloat16())


def test_a_shard_gets_the_noise_of_its_place():
    weights = normal().flatten()
    assert torch.equal(dither(weights[300_001:], 7, start=300_001), dither(weights, 7)[300_001:])


def test_noise_has_no_pattern_within_a_matrix_or_between_seeds():
    first, second = (dither(torch.full((512, 512), 1.5), seed) - 1.5 for seed in (0, 1))
    assert torch.linalg.matrix_norm(first / first.std(), 2) < 1.05 * 2 * 512**0.5  # of independent entries
    assert torch.cosine_similarity(first.flatten(), second.flatten(), 0).abs() < 0.01


def test_the_values_of_a_fingerprint_are_rounded_to_nearest():
    weights = torch.full((1000,), 1.5 + 0.2 / 128)
    assert set(narrow(weights)[evenly_spaced(weights, NUM_LANDMARKS)].tolist()) == {1.5}


def test_fp16_keeps_a_tenth_of_its_own_step_and_changes_nothing_else():
    moved, kept = torch.full((100_000,), -(1.5 + 0.1 / 1024)), torch.full((100_000,), 1.5 + 1 / 1024)
    rounded = narrow(torch.cat([moved, kept]), torch.float16).float()
    assert {*rounded[:100_000].tolist()} == {-1.5, -(1.5 + 1 / 1024)}
    assert (rounded[:100_000] != -1.5).float().mean() == pytest.approx(0.1, abs=0.005)
    assert torch.equal(rounded[100_000:], kept)


@pytest.mark.parametrize(("num_rows", "inputs_need_grad"), [(3, False), (3, True), (0, True)])  # 0: an idle expert
def test_a_lora_product_has_the_value_and_the_gradients_of_its_formula(num_rows, inputs_need_grad):
    generator = torch.Generator().manual_seed(0)
    shapes = (num_rows, 2, 5), (4, 5), (2, 5), (4, 2), (4,)
    inputs, weight, down, up, bias = (torch.randn(shape, generator=generator).double() for shape in shapes)
    inputs = inputs.transpose(0, 1)  # not contiguous
    trained = [tensor.requires_grad_() for tensor in (down, up, inputs)[: 2 + inputs_need_grad]]
    outputs = lora_linear(inputs, weight, down, up, 0.7, bias), inputs @ (weight + 0.7 * up @ down).T + bias
    torch.testing.assert_close(*outputs)
    torch.testing.assert_close(*(torch.autograd.grad(output.square().sum(), trained) for output in outputs))
