"""Every pair of settings of raft sft, reward and dpo ends well, or is refused before training."""

import pytest

from tests.pairs.runs import check_ends_well, check_refusals, rows_as_parameters

pytestmark = pytest.mark.usefixtures("inputs")
TRAINERS = ("sft", "reward", "dpo")


@pytest.mark.parametrize(("trainer", "row"), [row for trainer in TRAINERS for row in rows_as_parameters(trainer)])
def test_a_run_ends_well(trainer, row):
    check_ends_well(trainer, row)


@pytest.mark.parametrize("trainer", TRAINERS)
def test_conflicts_are_refused(trainer, capsys):
    check_refusals(trainer, capsys)
