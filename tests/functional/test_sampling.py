import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from raft.functional.logprobs import token_logprobs
from raft.functional.policy_loss import sft_loss
from raft.functional.sampling import as_sampled, draw_tokens, restricted

LAST_FLOAT_BELOW_1 = float(np.nextafter(np.float32(1), np.float32(0)))
INF = float("inf")


def allowed(logits: np.ndarray, top_p: float, top_k: int) -> np.ndarray:
    """Tokens that may be sampled, from the definitions: rank, and probability mass of the higher ranks."""
    keep = np.isfinite(logits)
    if top_k:
        keep &= np.array([(logits > value).sum() < top_k for value in logits])
    p = np.where(keep, np.exp(logits - logits[keep].max()), 0.0)
    p /= p.sum()
    for token in np.flatnonzero(keep):
        # Ties rank by token ID.
        before = sum(p[o] for o in range(len(p)) if p[o] > p[token] or (p[o] == p[token] and o < token))
        keep[token] = before < top_p
    return keep


def probabilities(logits: list[float], temperature: float = 1.0, top_p: float = 1.0, top_k: int = 0) -> np.ndarray:
    """Exact sampling distribution in fp64."""
    scaled = np.array(logits, dtype=np.float64) / temperature
    p = np.where(allowed(scaled, top_p, top_k), np.exp(scaled - scaled.max()), 0.0)
    return p / p.sum()


def by_walking(p: np.ndarray, uniform: float) -> int:
    """Inverse transform by hand: accumulate probabilities until they exceed the uniform number."""
    mass = 0.0
    for token, share in enumerate(p):
        mass += share
        if mass > uniform:
            return token
    return int(np.flatnonzero(p)[-1])


def draw(logits: list[float], uniforms: list[float], **options: float) -> list[int]:
    """Sample from the same logits once per uniform number."""
    rows = torch.tensor(logits).expand(len(uniforms), -1)
    return draw_tokens(rows, torch.tensor(uniforms, dtype=torch.float32), **options).tolist()  # type: ignore[arg-type]


def evenly(count: int) -> list[float]:
    """Evenly spaced numbers in [0, 1): every interval gets its proportion, to within one."""
    return [(i + 0.5) / count for i in range(count)]


def test_the_uniform_number_is_looked_up_in_the_cumulative_distribution() -> None:
    # Probabilities 1/8, 1/2, 3/8: token 0 below 0.125, token 1 below 0.625, token 2 from there. All exact in fp32.
    logits = torch.log(torch.tensor([1.0, 4.0, 3.0])).tolist()
    assert draw(logits, [0.0, 0.12, 0.13, 0.62, 0.63, 0.99]) == [0, 0, 1, 1, 2, 2]


@pytest.mark.parametrize("temperature", [0.0, 1e-6])
def test_greedy_picks_the_most_likely_token_for_any_number(temperature: float) -> None:
    assert draw([0.5, 2.0, -1.0, 1.99], [0.0, 0.5, LAST_FLOAT_BELOW_1], temperature=temperature) == [1, 1, 1]


def test_greedy_ties_go_to_the_lowest_id() -> None:
    assert draw([1.0, 3.0, 3.0, 3.0], [0.99], temperature=0.0) == [1]


@pytest.mark.parametrize(
    "options",
    [{}, {"temperature": 0.7}, {"top_p": 0.8}, {"top_k": 3}, {"temperature": 0.7, "top_p": 0.9, "top_k": 12}],
)
def test_samples_equal_the_inverse_transform_by_hand(options: dict[str, float]) -> None:
    generator = np.random.default_rng(0)
    logits = generator.normal(scale=2.0, size=(300, 20)).astype(np.float32)
    logits[generator.random(logits.shape) < 0.2] = -np.inf
    uniforms = generator.random(300, dtype=np.float32)
    drawn = draw_tokens(torch.from_numpy(logits), torch.from_numpy(uniforms), **options)  # type: ignore[arg-type]
    expected = [
        by_walking(probabilities(row.tolist(), **options), float(u))  # type: ignore[arg-type]
        for row, u in zip(logits, uniforms, strict=True)
    ]
    assert drawn.tolist() == expected


@pytest.mark.parametrize(
    ("options", "support"),
    [
        ({}, 5),
        ({"temperature": 0.7}, 5),
        ({"temperature": 2.0}, 5),
        # At temperature 1: 0.6341, 0.2333, 0.0858, 0.0316, 0.0153. The first two sum to 0.8674, so 0.9 needs three.
        ({"top_p": 0.9}, 3),
        ({"top_p": 0.6}, 1),
        ({"top_k": 2}, 2),
        ({"top_k": 50}, 5),
        # top_k applies first: among three tokens the first has probability 0.6652, the first two 0.9099.
        ({"top_k": 3, "top_p": 0.9}, 2),
    ],
)
def test_frequencies_equal_the_probabilities(options: dict[str, float], support: int) -> None:
    logits, count = [1.0, 2.0, -INF, 0.0, -1.0, -1.72], 4000
    drawn = np.bincount(draw(logits, evenly(count), **options), minlength=6) / count
    exact = probabilities(logits, **options)  # type: ignore[arg-type]
    assert np.count_nonzero(drawn) == np.count_nonzero(exact) == support
    # Each token is selected by one interval of the evenly spaced numbers, or by none.
    np.testing.assert_allclose(drawn, exact, atol=1.01 / count)


def test_temperature_by_hand() -> None:
    # Logits 0 and ln 4 at temperature 0.5 are 0 and ln 16: probabilities 1/17 and 16/17 = 0.0588 and 0.9412.
    logits = torch.log(torch.tensor([1.0, 4.0])).tolist()
    assert draw(logits, [0.058, 0.059], temperature=0.5) == [0, 1]
    # At temperature 1 they are 1/5 and 4/5.
    assert draw(logits, [0.199, 0.201]) == [0, 1]


def test_top_p_keeps_the_token_that_reaches_it() -> None:
    logits = torch.log(torch.tensor([0.5, 0.25, 0.25])).tolist()
    assert set(draw(logits, evenly(100), top_p=0.5)) == {0}  # the first token reaches 0.5
    assert set(draw(logits, evenly(100), top_p=0.51)) == {0, 1}  # ties go to the lower ID
    assert set(draw(logits, evenly(100), top_p=0.76)) == {0, 1, 2}


@given(
    st.lists(st.sampled_from([-INF, -80.0, -3.0, 0.0, 0.5, 30.0]), min_size=1, max_size=12).filter(
        lambda row: max(row) > -INF
    ),
    st.sampled_from([0.0, 1e-45, 1e-8, 0.25, 0.5, 0.999999, LAST_FLOAT_BELOW_1]),
    st.sampled_from([0.0, 0.3, 1.0, 5.0]),
    st.sampled_from([1.0, 0.9, 1e-6]),
    st.sampled_from([0, 1, 2]),
)
def test_tokens_at_minus_infinity_are_never_sampled(
    row: list[float], uniform: float, temperature: float, top_p: float, top_k: int
) -> None:
    token = draw(row, [uniform], temperature=temperature, top_p=top_p, top_k=top_k)[0]
    assert 0 <= token < len(row)
    assert row[token] > -INF


def test_the_ends_of_the_interval_select_allowed_tokens() -> None:
    # Forbidden tokens at both ends: 0 must skip the first; the last float below 1 must not reach the last.
    logits = [-INF, 0.0, 0.0, 0.0, -INF]
    assert draw(logits, [0.0, LAST_FLOAT_BELOW_1]) == [1, 3]
    # A large vocabulary, whose cumulative sum does not end at exactly 1.
    wide = torch.zeros(1, 50_001)
    wide[:, -1] = -INF
    assert draw_tokens(wide, torch.tensor([LAST_FLOAT_BELOW_1])).item() == 49_999


@pytest.mark.parametrize("at_once", [2**20, 1100, 1])
def test_a_sample_does_not_depend_on_the_rest_of_the_batch(at_once: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft.functional.sampling.CPU_BLOCK_LOGITS", at_once)
    generator = torch.Generator().manual_seed(0)
    logits = torch.randn(64, 500, generator=generator) * 3
    uniforms = torch.rand(64, generator=generator)
    options: dict[str, float] = {"temperature": 0.8, "top_p": 0.95, "top_k": 100}
    together = draw_tokens(logits, uniforms, **options)  # type: ignore[arg-type]
    alone = [draw_tokens(logits[i : i + 1], uniforms[i : i + 1], **options).item() for i in range(64)]  # type: ignore[arg-type]
    assert together.tolist() == alone
    order = torch.randperm(64, generator=generator)
    assert draw_tokens(logits[order], uniforms[order], **options).tolist() == together[order].tolist()  # type: ignore[arg-type]


def test_bfloat16_logits_are_computed_in_fp32() -> None:
    # In bf16 a cumulative sum over 4096 equal probabilities would stop growing early.
    logits = torch.zeros(5, 4096, dtype=torch.bfloat16)
    uniforms = torch.tensor([0.0, 0.25, 0.5, 0.75, 0.9999])
    assert draw_tokens(logits, uniforms).tolist() == [0, 1024, 2048, 3072, 4095]


@pytest.mark.parametrize("options", [{}, {"top_p": 0.9}, {"top_k": 2}, {"temperature": 0.0}])
@pytest.mark.parametrize("value", [float("nan"), INF])
def test_non_finite_logits_give_an_invalid_token(
    options: dict[str, float], value: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only in rows with such logits, also if a CPU processes the rows in blocks."""
    monkeypatch.setattr("raft.functional.sampling.CPU_BLOCK_LOGITS", 8)
    rows = [[0.0, 1.0, 9.0, -INF]] * 3
    rows[1] = [0.0, value, 9.0, -INF]
    assert draw_tokens(torch.tensor(rows), torch.full((3,), 0.5), **options).tolist() == [2, 4, 2]  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"temperature": 0.6},
        {"temperature": 1.7, "top_k": 3},
        {"top_p": 0.85},
        {"temperature": 0.7, "top_p": 0.9, "top_k": 4},
    ],
)
@pytest.mark.parametrize("is_eos_masked", [False, True])
def test_logprobs_over_the_kept_tokens_match_the_sampling_distribution(
    options: dict[str, float], is_eos_masked: bool
) -> None:
    """Each token is selected by an interval of length exp(log-probability), to within one number."""
    logits, count = torch.tensor([1.0, 2.0, 0.3, 0.0, -1.0, -1.72, 1.5]), 20_000
    if is_eos_masked:  # as before the minimum length
        logits[6] = -INF
    frequencies = np.bincount(draw(logits.tolist(), evenly(count), **options), minlength=7) / count
    settings = {"temperature": 1.0, "top_p": 1.0, "top_k": 0} | options
    logprobs = token_logprobs(restricted(logits[None], **settings).expand(7, 7), torch.arange(7))  # type: ignore[arg-type]
    assert (frequencies > 0).tolist() == logprobs.isfinite().tolist()
    np.testing.assert_allclose(logprobs.exp().numpy(), frequencies, atol=1.01 / count)


@given(
    st.lists(st.sampled_from([-INF, -3.0, 0.0, 0.5, 0.5001, 4.0]), min_size=1, max_size=8).filter(
        lambda row: max(row) > -INF
    ),
    st.sampled_from([0.3, 1.0, 2.0]),
    st.sampled_from([1.0, 0.9, 0.5, 1e-6]),
    st.sampled_from([0, 1, 3]),
)
def test_kept_tokens_match_the_definitions(row: list[float], temperature: float, top_p: float, top_k: int) -> None:
    kept = restricted(torch.tensor([row]), temperature, top_p, top_k)[0] > -INF
    assert kept.any()
    assert not kept[torch.tensor(row) == -INF].any()
    expected = allowed(np.array(row) / temperature, top_p, top_k)
    # If the mass before a token equals top_p up to rounding, both answers are correct.
    assert kept.tolist() == expected.tolist() or not np.array_equal(
        allowed(np.array(row) / temperature, top_p - 1e-5, top_k),
        allowed(np.array(row) / temperature, top_p + 1e-5, top_k),
    )


@pytest.mark.parametrize("scale", [0.01, 1, 30])
def test_logits_and_gradient_are_those_of_the_sampler(scale):
    settings = [(p, k) for p in (0.01, 0.5, 0.9, 1.0) for k in (0, 1, 50)]
    logits = scale * torch.randn(len(settings), 3001, generator=torch.Generator().manual_seed(0))
    logits[:, 0] = -torch.inf
    labels, (top_p, top_k) = logits.requires_grad_().argmax(-1), torch.tensor(settings).T
    expected = torch.cat([restricted(row[None], 1, *its) for row, its in zip(logits, settings, strict=True)])
    actual = as_sampled(logits, labels, None, top_p, top_k)
    assert torch.equal(actual, expected)
    assert torch.equal(*(torch.autograd.grad(sft_loss(one, labels), logits)[0] for one in (actual, expected)))


@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_a_broken_logit_reaches_the_loss(value):
    logits, labels = torch.tensor([[0, value, 1]]), torch.tensor([0])
    assert not sft_loss(as_sampled(logits, labels, top_p=torch.tensor([0.9])), labels).isfinite()
