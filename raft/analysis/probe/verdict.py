"""The conclusion of a probe: whether RAFT will help, and what would.

The figures are measured. The thresholds are rules of thumb, which docs/probe.md lists beside real runs.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from raft.analysis.probe.findings import Findings, Setting
from raft.analysis.probe.trials import Trials
from raft.functional.statistics import MIN_PAIRS
from raft.onpolicy.config import AlignConfig
from raft.rewards.rules import BELOW, WRONG

TOO_HARD, TOO_EASY = 0.05, 0.9  # fractions of solved responses
MOSTLY_TIES = 0.9
ENOUGH_RESPONSES = 64


@dataclass(frozen=True)
class Verdict:
    """A conclusion.

    Attributes:
        kind: its name for programs.
        step: the command to run next, align or probe; None if the task must change first.
        remedy: what would help.
    """

    kind: str
    step: str | None
    sentence: str
    remedy: str = ""


def conclude(found: Findings, trials: Trials, config: AlignConfig, k: int) -> Verdict:
    """Return the first obstacle to learning, or else what selection among k responses gives."""
    if found.main.num_per_prompt < 2:
        return Verdict("unclear", None, "One response per prompt shows nothing about selection.", _MORE)
    obstacles = (*_of_responses(found, config), *_of_reward(found, trials))
    verdict, num_responses = obstacles[0] if obstacles else _promise(found, k), len(trials.main.samples)
    if num_responses >= ENOUGH_RESPONSES and found.main.num_prompts >= MIN_PAIRS:
        return verdict
    doubt = f"This rests on only {num_responses} responses; --probe_prompts 32 --probe_samples 8 measures more."
    return replace(verdict, remedy=f"{verdict.remedy.replace(_MORE, '')} {doubt}".lstrip())


def _of_responses(found: Findings, config: AlignConfig) -> Iterator[Verdict]:
    """Yield the reasons why the model's responses leave nothing to select."""
    main, lengths, first = found.main, found.lengths, found.main.curve[0]
    needs_solved = found.is_binary or config.discards_wrong or config.discard.discard_below is not None
    solved = first.solved.mean if first.solved and needs_solved else None
    is_too_hard, has_ties = solved is not None and solved < TOO_HARD, main.ties >= MOSTLY_TIES
    is_stuck = is_too_hard or has_ties or first.usable < TOO_HARD
    unaided = found.settings.get("unaided", main).curve[0].solved
    if found.is_binary and unaided and unaided.mean >= TOO_EASY:
        sentence = f"RAFT has little to teach: the model already solves {unaided.mean:.0%} of its attempts."
        yield Verdict("too_easy", None, sentence, _HARDER)
    if is_stuck and main.cut_off > 0.5 and lengths.tried:
        sentence = f"RAFT cannot work yet: {main.cut_off:.0%} of the responses are cut off at {lengths.limit} tokens."
        yield Verdict("cut_off", "probe", sentence, _LONGER if lengths.num_ended else _ENDLESS)
    if (plain := found.settings.get("unaided")) and (
        (plain.versus_main and plain.versus_main.low > 0) or (is_too_hard and _has_signal(plain, needs_solved))
    ):
        yield Verdict("harmful_help", "probe", "The help in the prompt does harm: the responses are better without it.")
    other = found.settings.get("other_temperature")
    if is_stuck and other and other.temperature and _has_signal(other, needs_solved):
        sentence = f"RAFT has little to select at temperature {main.temperature:g}, and more at {other.temperature:g}."
        yield Verdict("temperature", "probe", sentence)
    if is_too_hard and first.solved:
        rate = f"only {first.solved.mean:.1%} of the attempts" if first.solved.mean else "no attempt"
        why = "and so rare a success is often luck" if first.solved.mean else "so there is nothing to train on"
        remedy = _NO_CALLS if found.calling is not None and found.calling < 0.5 else _EASIER
        yield Verdict("too_hard", None, f"RAFT is unlikely to help: the model solves {rate}, {why}.", remedy)
    if first.usable < TOO_HARD:
        reason = next((one for one in found.discarded if not one.startswith((WRONG, BELOW))), WRONG)
        sentence = f"RAFT has nothing to train on: {1 - first.usable:.0%} of the responses are discarded ({reason})."
        yield Verdict("discarded", None, sentence, "Loosen that rule, or mend the reward if it gives no score.")
    if has_ties and main.distinct < 0.25 and "unaided" not in found.settings:
        sentence = "RAFT has nothing to choose from: the responses to a prompt are nearly all the same text."
        yield Verdict("no_variety", None, sentence, "Raise --temperature, --top_p or --top_k, and probe again.")


def _has_signal(setting: Setting, needs_solved: bool) -> bool:
    """Whether a trial is clearly above the thresholds."""
    first = setting.curve[0]
    usable = min(first.usable, first.solved.mean if first.solved and needs_solved else 1.0)
    return usable >= 2 * TOO_HARD and 1 - setting.ties >= 2 * (1 - MOSTLY_TIES)


def _of_reward(found: Findings, trials: Trials) -> Iterator[Verdict]:
    """Yield the reasons why the reward's choice is not to be trusted."""
    judges = {name: judged for name, judged in found.judges.items() if not judged.is_rate}
    is_confirmed = any(judged.gain.low > 0 for judged in judges.values())
    if found.main.ties >= MOSTLY_TIES and not (found.is_binary and "unaided" in found.settings):
        sentence = f"RAFT cannot rank: for {found.main.ties:.0%} of the prompts, all responses get the same reward."
        yield Verdict("ties", None, sentence, _EASIER if found.is_binary else _FINER)
    for name, judged in judges.items():
        if judged.gain.high < 0 and not is_confirmed:
            sentence = f"RAFT would do harm: the judge {name} rates the selected responses below random ones."
            yield Verdict("misleading_reward", None, sentence, _OTHER_REWARD)
    for doubt in () if is_confirmed else trials.doubts:
        yield Verdict("chance_reward", None, f"RAFT would learn noise: the reward model is {doubt}.", _OTHER_REWARD)


def _promise(found: Findings, k: int) -> Verdict:
    """Describe the gain of a task without obstacles."""
    main, form = found.main, ".0%" if found.is_binary else ".2f"
    one, best = (found.headline(main.at(size)).mean for size in (1, k))
    gain = f"the best of {main.at(k).k} responses "
    gain += f"solves {best:{form}} of the prompts" if found.is_binary else f"has a reward of {best:{form}}"
    gain += f", a single response {one:{form}}"
    if unaided := found.settings.get("unaided"):
        before = found.headline(unaided.curve[0]).mean
        gain += f", and {before:{form}} without the help in the prompt"
        if one - before > 2 * (best - one) and one > before:
            remedy = "Keep the help in your prompts, or train so that the model no longer needs it."
            return Verdict("prompt_suffices", "align", f"A prompt gives most of what RAFT can: {gain}.", remedy)
    if found.is_binary and found.guessing and not found.headline(main.curve[0]).low > found.guessing:
        sentence = f"RAFT may only train on guesses: {gain}, and a random choice {found.guessing:.0%}."
        return Verdict("unclear", "align", sentence, _MORE)
    judges = {name: judged for name, judged in found.judges.items() if not judged.is_rate}
    if judges and not any(judged.gain.low > 0 for judged in judges.values()):
        sentence = f"RAFT should raise the reward, but no judge confirms a gain: {gain}."
        return Verdict("unclear", "align", sentence, _MORE)
    if found.is_binary or judges:
        return Verdict("helps", "align", f"RAFT should help: {gain}.")
    remedy = "Read the responses above, or add a --judge, to see whether a higher reward is a better response."
    return Verdict("helps", "align", f"RAFT should raise the reward: {gain}.", remedy)


_MORE = "Measure more: raise --probe_prompts or --probe_samples."
_HARDER = "Use harder prompts. To find them among these, probe with --probe_prompts all and train with --skip_solved."
_LONGER = "Allow longer responses, or ask for short ones with --system, and probe again."
_ENDLESS = (
    "A longer limit did not end them either. Thinking models need thousands of tokens; a base model needs --stop, or "
    "raft sft first."
)
_EASIER = (
    "If the responses above are really wrong, give worked examples (--sampling_examples), a teacher (--candidates) or "
    "easier prompts, run raft sft first, or take a larger model. If they are right, mend the reward."
)
_NO_CALLS = "The model rarely calls a tool. Show calls in worked examples (--sampling_examples), or run raft sft first."
_FINER = (
    "If the responses above differ in quality, use another reward that tells them apart. If all are bad, give worked "
    "examples (--sampling_examples) or run raft sft first."
)
_OTHER_REWARD = "Use another reward, or train this one on more pairs; raft evaluate-reward measures it."
