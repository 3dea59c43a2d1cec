"""The covering set has every flag and every pair of values. No run is started here."""

from itertools import combinations, product

import pytest

from tests.pairs import flags
from tests.pairs.covering import Space
from tests.pairs.flags import TRAINERS, flags_of, is_excluded, refusals_of, rows_of, selected, space_without, values_of


def pairs_in(rows):
    return {pair for row in rows for pair in combinations(sorted(row.items()), 2)}


def pairs_of(trainer):
    values = values_of(trainer)
    settings = sorted({(flag, value) for flag in values for value in values[flag]} - {*flags.refused_settings(trainer)})
    return {(first, second) for first, second in combinations(settings, 2) if first[0] != second[0]}


@pytest.mark.parametrize("trainer", TRAINERS)
def test_every_flag_has_values_or_a_reason(trainer):
    values = values_of(trainer)
    missing = [name for name, flag in flags_of(trainer).items() if name not in values and not is_excluded(flag)]
    assert not missing, "add these flags to VALUES or to EXCLUDED in tests/pairs/flags.py"


def test_the_tables_name_only_existing_flags_and_values():
    known = {name for trainer in TRAINERS for name in flags_of(trainer)}
    listed, excluded = {key.rpartition(":")[2] for key in flags.VALUES}, {*" ".join(flags.EXCLUDED.values()).split()}
    assert listed | excluded <= known
    assert not listed & excluded
    rules = [*flags.REFUSED_WITHOUT.items(), *flags.IDLE_WITHOUT.items()]
    texts = [flags.LONG, *flags.REFUSED.values(), *(f"{key.rpartition(':')[2]} {needs}" for key, needs in rules)]
    assert [word for word in " ".join(texts).split() if not any(selected(one, word) for one in TRAINERS)] == []


@pytest.mark.parametrize("trainer", TRAINERS)
def test_a_pair_is_missing_only_if_every_run_with_it_has_a_refusal_that_is_tested(trainer):
    tested = [settings for settings, _ in refusals_of(trainer) if len(settings) == 2]
    accepted = space_without(trainer, tested)
    usual, long = rows_of(trainer)
    missing = {pair for pair in pairs_of(trainer) - pairs_in(usual) if accepted.plainest(*pair)}
    assert [pair for pair in missing if {flag for flag, _ in pair}.isdisjoint(flags.LONG.split())] == []
    assert missing <= pairs_in(long)


def test_a_flag_of_lora_meets_the_others_in_runs_with_lora():
    usual, _ = rows_of("sft")
    with_lora = pairs_in(row for row in usual if row["use_lora"] == "true")
    for pair in pairs_of("sft"):
        if ("lora_dropout", "0.1") in pair and dict(pair).keys().isdisjoint({"use_lora", *flags.LONG.split()}):
            assert pair in with_lora


@pytest.mark.parametrize("seed", range(3))
def test_the_search_finds_the_pairs_that_all_allowed_rows_have(seed):
    values = {"a": "012", "b": "01", "c": "012", "d": "01", "e": "012"}
    forbidden = [(("a", "1"), ("b", "0")), (("b", "1"), ("c", "2")), (("d", "1"), ("e", "0"))]  # so a=1 excludes c=2
    rows = [dict(zip(values, row, strict=True)) for row in product(*values.values())]
    allowed = [row for row in rows if pairs_in([row]).isdisjoint(forbidden)]
    chosen = Space(values, forbidden).cover(seed)
    assert pairs_in(chosen) == pairs_in(allowed)
    assert len(chosen) <= 14
    assert chosen == Space(values, forbidden).cover(seed)
