"""The search reaches the same rate in bf16 as in fp32, whatever an iteration's steps and responses.

The policy is simulated: its KL per token grows with the sum of the squared rates. Rounding adds 0.001 or 0.005 nats,
as it does for SmolLM2-135M and distilgpt2, and each measurement of it errs.
"""

from contextlib import nullcontext
from math import log, sqrt
from random import Random
from types import SimpleNamespace

import pytest

from raft.algorithms.loop import step_size
from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.loop.progress import Progress
from raft.algorithms.loop.step_size import Evidence, RateSearch
from raft.cli.arguments import parse
from raft.data.tokens.token_rows import TokenRow

FIRST_RATE, LARGEST, NUM_ITERATIONS = 2e-6, 4 * log(8), 20
ENGINE = SimpleNamespace(generating=lambda by_layer: nullcontext())


@pytest.fixture(scope="module")
def config():
    flags = f"--reward rewards.py:any --dtype bf16 --raft_batch_size 64 --learning_rate {FIRST_RATE} --target_step 4"
    return parse(AlignConfig, flags.split(), prog="")


@pytest.fixture
def simulate(config, monkeypatch):
    def run(
        right_rate,
        num_steps,
        num_tokens,
        rounding,
        warm_up=0,
        exponent=1.0,
        power=2,
        seed=0,
        selections=None,
        decay=1.0,
    ):
        """Return the KL per response of each iteration. At the right rate, the first one moves by ``LARGEST``.

        The KL grows with the steps to the ``exponent``, and the rate to the ``power``. The control assumes 1 and 2.
        """
        random, progress, rates, moved = Random(seed), Progress(), [], []
        rows = [TokenRow([0] * (num_tokens + 1), [False] + [True] * num_tokens)] * 64

        def true_kl():
            mean = sum((rate / right_rate) ** power for rate in rates) / len(rates)
            return LARGEST * decay ** len(moved) * mean * (len(rates) / num_steps) ** exponent

        def noise(record, model, probes, batching):
            return rounding * num_tokens * len(probes) * random.lognormvariate(0, 0.05 + 0.5 / sqrt(num_tokens))

        monkeypatch.setattr(step_size, "record_predictions", lambda *arguments: {})
        monkeypatch.setattr(step_size, "rounding_kl", noise)
        monkeypatch.setattr(step_size, "kl_since", lambda *arguments: noise(*arguments) + true_kl() * 8)
        for iteration in range(len(selections) if selections else NUM_ITERATIONS):
            rates.clear()
            evidence = Evidence(selections[iteration] if selections else log(8), num_tokens, 0)
            control = RateSearch(config, ENGINE, None, progress, rows, evidence, num_steps)
            control.start()
            for step in range(num_steps):
                rates.append(control.peak * (min(1, (iteration + step / num_steps) / warm_up) if warm_up else 1))
                control.count_step(rates[-1])
            control.end()
            moved.append(true_kl())
        return moved

    return run


SIZES = pytest.mark.parametrize(("num_steps", "num_tokens"), [(4, 16), (4, 1024), (16, 128), (256, 16), (256, 1024)])


@SIZES
@pytest.mark.parametrize("rounding", [0.0, 0.005])
@pytest.mark.parametrize("warm_up", [0, 2], ids=["no warm-up", "a warm-up of two iterations"])
def test_a_rate_that_is_far_too_low_rises_until_the_step_is_justified(
    simulate, num_steps, num_tokens, rounding, warm_up
):
    for seed in range(3):
        moved = simulate(25 * FIRST_RATE, num_steps, num_tokens, rounding, warm_up, seed=seed)
        assert min(moved[5:]) > LARGEST / 5
        assert max(moved) < 2 * LARGEST


@SIZES
@pytest.mark.parametrize("warm_up", [0, 2])
def test_rounding_does_not_hide_a_high_rate(simulate, num_steps, num_tokens, warm_up):
    moved = simulate(FIRST_RATE / 5, num_steps, num_tokens, 0.005, warm_up)
    assert LARGEST / 5 < min(moved[2:]) <= max(moved[2:]) < 1.5 * LARGEST


@pytest.mark.parametrize("num_steps", [4, 256])
@pytest.mark.parametrize("warm_up", [0, 2])
def test_rounding_does_not_lower_a_right_rate(simulate, num_steps, warm_up):
    """The responses are so long that rounding adds 60% to the KL."""
    moved = simulate(FIRST_RATE, num_steps, 1024, 0.005, warm_up)
    assert 0.75 * LARGEST < min(moved[2:]) <= max(moved[2:]) < 1.5 * LARGEST


@pytest.mark.parametrize("power", [1, 3])
def test_the_kl_need_not_grow_with_the_square_of_the_rate(simulate, power):
    for right_rate in (FIRST_RATE / 5, 25 * FIRST_RATE):
        moved = simulate(right_rate, 16, 128, 0.005, power=power)
        assert LARGEST / 5 < min(moved[5:]) <= max(moved[5:]) < 1.5 * LARGEST


@pytest.mark.parametrize("rounding", [0.0, 0.001])
def test_a_large_first_step_of_many_does_not_end_the_search(simulate, rounding):
    moved = simulate(25 * FIRST_RATE, 256, 128, rounding, exponent=0.0)
    assert min(moved[2:]) > LARGEST / 5
    moved = simulate(4 * FIRST_RATE, 256, 128, rounding, exponent=0.5)
    assert min(moved[2:]) > LARGEST / 5


def test_a_policy_that_moves_less_as_it_learns_gets_no_ever_higher_rate(simulate):
    moved = simulate(4 * FIRST_RATE, 8, 256, 0.005, selections=[0.3] * NUM_ITERATIONS, decay=0.7)
    at_one_rate = [kl / 0.7**iteration for iteration, kl in enumerate(moved)]
    assert at_one_rate[5:] == pytest.approx([at_one_rate[5]] * 15)


def test_a_task_that_one_iteration_has_taught_ends_the_search(simulate):
    """The first step asks for three times the rate. The second step is tiny, because little is left to learn."""
    moved = simulate(3 * FIRST_RATE, 4, 4, 0.0, exponent=0.0, selections=[log(8), 0.25, 0.1], decay=0.001)
    rate_factors = [sqrt(kl / 0.001**iteration / moved[0]) for iteration, kl in enumerate(moved)]
    assert rate_factors[1] == pytest.approx(3)
    assert rate_factors[2] == pytest.approx(rate_factors[1])


@pytest.mark.parametrize("selections", [[0.0] * 10 + [0.05] * 10, [0.01] * 20], ids=["ties at first", "nearly solved"])
def test_a_selection_that_justifies_hardly_any_step_keeps_the_first_rate(simulate, selections):
    assert simulate(30 * FIRST_RATE, 8, 256, 0.005, selections=selections) == pytest.approx([LARGEST / 900] * 20)


@pytest.mark.parametrize("warm_up", [10, 20])
@pytest.mark.parametrize(("selection", "num_tokens"), [(log(8), 1024), (0.5, 512)])
def test_a_long_warm_up_does_not_use_up_the_search(simulate, warm_up, selection, num_tokens):
    moved = simulate(25 * FIRST_RATE, 16, num_tokens, 0.005, warm_up, selections=[selection] * 30)
    assert selection / 2 < moved[-1] < 8 * selection
