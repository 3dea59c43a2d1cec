"""Findings of a probe that do not rule out a run, but that its user must know."""

from __future__ import annotations

from collections.abc import Iterator

from raft.analysis.probe.findings import Findings
from raft.analysis.probe.trials import Trials
from raft.functional.statistics import MIN_PAIRS
from raft.onpolicy.config import AlignConfig

TOO_HARD = 0.05  # the fraction of solved responses
ENOUGH_RESPONSES = 64
FREQUENT = 0.25  # the fraction of the prompts that have one answer
FOLLOWS_LENGTH = 0.5  # a correlation


def doubts(found: Findings, trials: Trials) -> Iterator[str]:
    """Yield the reasons why a higher reward may not be a better response."""
    main, first, gains = found.main, found.main.curve[0], found.judges_gains
    for name, score in trials.idle.items():
        idle = f"{name} gave every response {score:g}, so it has no part in the selection"
        yield f"{idle}. Check it, unless it is a penalty."
    if trials.may_be_checker and not found.solving and len(main.rewards) == 2:
        low, high = main.rewards
        yield f"The reward was only ever {low:g} or {high:g}. If a right answer earns more, the model wrote none."
    if found.needs_solved and first.solved and first.solved.mean < TOO_HARD:
        yield f"Only {first.solved.mean:.1%} of the checked responses are solved: read whether that is luck."
    if found.is_binary and found.guessing and not found.headline(first).low > found.guessing:
        yield f"That is not measurably above a random choice, {found.guessing:.0%}."
    if (constant := trials.constant) and first.solved and constant.accuracy >= max(FREQUENT, first.solved.mean):
        yield "The model does no better than a constant answer, and training may teach it just that answer."
    if falling := [name for name, gain in gains.items() if gain.high < 0]:
        yield f"The held-out judge {falling[0]} rates the selected responses below random ones."
    elif gains and not any(gain.low > 0 for gain in gains.values()):
        yield "No held-out judge confirms a gain yet; more --probe_prompts would tell."


def cautions(found: Findings, trials: Trials, config: AlignConfig, *, will_train: bool) -> Iterator[str]:
    """Yield what limits any verdict."""
    if trials.holes:
        yield (
            "The reward also accepts responses that solve nothing, as shown above. Make it stricter before you train, "
            "or exclude such responses with --discard_rule."
        )
    if will_train and config.discard.discard_unfinished and not found.is_binary and found.main.cut_off > 0.5:
        yield (
            f"{found.main.cut_off:.0%} of the responses are cut off and discarded, so the best of k is only the best "
            "of the others. Raise --output_max_length, unless you want shorter responses."
        )
    if found.unscored > TOO_HARD:
        unsolved = ", and count as not solved" * bool(found.solving)
        yield f"{found.unscored:.0%} of the responses got no score{unsolved}. Check the reward and your columns."
    if will_train and abs(correlation := found.lengths.correlation) >= FOLLOWS_LENGTH:
        yield f"The reward follows length: training will make responses {'longer' if correlation > 0 else 'shorter'}."
    if will_train and config.raft.collection_strategy == "random":
        yield "This run selects at random. The best of k is what --collection_strategy local would select."
    if (count := len(trials.main.samples)) < ENOUGH_RESPONSES or found.main.num_prompts < MIN_PAIRS:
        more = "--probe_prompts 32" if found.main.num_prompts < trials.num_prompts else "a higher --probe_samples"
        yield f"The verdict rests on only {count} responses; {more} measures more."
