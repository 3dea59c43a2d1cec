"""The raw data of ``raft probe``: scored responses, in one trial per sampling setting."""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np

from raft.data.chat.jinja_template import SETTINGS_KEY
from raft.data.messages import PREFILL, Message, assistant
from raft.evaluation.accuracy import Constant
from raft.functional.selection import Floats, best_of
from raft.rewards.decoys import Exploit
from raft.rollout.samples import Sample
from raft.runs.resume_policy import digest


@dataclass(frozen=True)
class Trial:
    """Responses that were sampled with one setting, and scored as a run would.

    Attributes:
        rewards: each sample's reward before penalties and discard rules; NaN if it has no score.
        seconds: the time spent on sampling and on scoring.
    """

    temperature: float
    max_tokens: int
    samples: Sequence[Sample]
    rewards: Sequence[float]
    seconds: Mapping[str, float] = field(default_factory=dict)

    @cached_property
    def groups(self) -> dict[int, list[int]]:
        """The indices of each prompt's samples, by prompt index."""
        groups = defaultdict(list)
        for index, sample in enumerate(self.samples):
            groups[sample.prompt_index].append(index)
        return dict(groups)

    @property
    def num_per_prompt(self) -> int:
        """The largest number of responses to any prompt."""
        return max(map(len, self.groups.values()))

    @cached_property
    def ranks(self) -> Floats:
        """The order of selection, (num_samples,): by reward, with discarded samples below all others."""
        keys = [
            (True, sample.reward) if sample.reward is not None else (False, -math.inf if math.isnan(raw) else raw)
            for sample, raw in zip(self.samples, self.rewards, strict=True)
        ]
        rank = {key: number for number, key in enumerate(sorted(set(keys)))}
        return np.array([rank[key] for key in keys], np.float64)

    def values(self, read: Callable[[Sample], float]) -> Floats:
        """Return one number for each sample."""
        return np.array([read(sample) for sample in self.samples], np.float64)

    def best_of(self, k: int, values: Floats, first: int | None = None) -> Floats:
        """Return each prompt's expected value for the best of k. ``first`` limits the samples used per prompt."""
        return np.array(
            [best_of(k, self.ranks[indices[:first]], values[indices[:first]]) for indices in self.groups.values()]
        )

    @property
    def cut_off(self) -> list[Sample]:
        """The samples that reached the maximum length."""
        return [sample for sample in self.samples if sample.finish_reason == "length"]

    @property
    def distinct_share(self) -> float:
        """The fraction of responses that are not duplicates within their prompt, excluding each prompt's first."""
        texts = {(sample.prompt_index, sample.text) for sample in self.samples}
        num_later = len(self.samples) - len(self.groups)
        return (len(texts) - len(self.groups)) / num_later if num_later else 1.0


@dataclass(frozen=True)
class ExampleSet:
    """Prompts with good responses, all from one source."""

    source: str
    samples: tuple[Sample, ...]

    @property
    def conversations(self) -> list[list[Message]]:
        """The examples as the messages of ``--sampling_examples``."""
        return [_conversation(sample) for sample in self.samples]

    @property
    def file_name(self) -> str:
        """A name with a hash of the contents, so that no later probe overwrites a file that a run reads."""
        return f"examples-{digest(self.conversations)[:8]}.jsonl"

    @property
    def turns(self) -> tuple[Message, ...]:
        """The messages that are prepended to each prompt."""
        return tuple(turn for conversation in self.conversations for turn in conversation)


@dataclass(frozen=True)
class ExampleSearch:
    """Greedy responses to the same prompts, without examples and with each set.

    Attributes:
        skipped: why no set was tried; then the other attributes are empty.
        plain: the responses without examples.
        trials: the responses with each of the ``sets``.
    """

    skipped: str = ""
    plain: Trial | None = None
    sets: Sequence[ExampleSet] = ()
    trials: Sequence[Trial] = ()

    def by_name(self) -> dict[str, Trial]:
        """Name the trials for samples.jsonl."""
        named = {f"examples_{number}": trial for number, trial in enumerate(self.trials, 1)}
        return {"no_examples": self.plain, **named} if self.plain else {}


@dataclass(frozen=True)
class Trials:
    """All trials of a probe, and facts about its task. The additional trials use the first prompts of ``main``.

    Attributes:
        main: with the settings of the run.
        other_temperature: the same settings at another temperature.
        unaided: without ``--sampling_system`` and ``--sampling_examples`` ("the help"), if the run has them.
        longer: some of the responses that were truncated in ``main``, sampled again with a higher limit.
        num_prompts: the number of prompts in the training data.
        room: the most response tokens that fit into the context after the longest prompt.
        at_chance: a warning with each reward model's accuracy, if all sources are reward models at chance level.
        idle: the score of each reward source that gave every response the same low score.
        rates: names of the judges for which lower is better.
        checking_judges: the judges in ``rates`` that check answers against a reference.
        may_be_checker: whether the reward is a single function or server that does not say which score means correct.
        of_data: the data's own responses to ``num_checked`` prompts, by column.
        constant: the answer that most training prompts accept.
        about_labels: sentences on the labels of the training prompts, if they have any.
        holes: the kinds of decoy responses that cannot be correct, but score like the best responses of ``main``.
        greedy: one response to each prompt, at temperature 0.
        search: the search for worked examples, which uses other prompts.
        bill: sentences that forecast the run's usage of endpoints.
    """

    main: Trial
    other_temperature: Trial | None = None
    unaided: Trial | None = None
    longer: Trial | None = None
    num_prompts: int = 0
    room: int = 10**9
    at_chance: Sequence[str] = ()
    idle: Mapping[str, float] = field(default_factory=dict)
    rates: Sequence[str] = ()
    checking_judges: Sequence[str] = ()
    may_be_checker: bool = False
    of_data: Mapping[str, Trial] = field(default_factory=dict)
    num_checked: int = 0
    constant: Constant | None = None
    holes: Sequence[Exploit] = ()
    about_labels: Sequence[str] = ()
    greedy: Trial | None = None
    search: ExampleSearch | None = None
    bill: Sequence[str] = ()

    def by_name(self) -> dict[str, Trial]:
        """Return the trials that were made on the probed prompts."""
        return {name: trial for name, trial in vars(self).items() if isinstance(trial, Trial)}


def _conversation(sample: Sample) -> list[Message]:
    """Join a prompt and its response into one conversation. The response includes the prompt's prefill, if any."""
    messages = sample.prompt.messages
    turns = [
        {key: value for key, value in turn.items() if key not in (SETTINGS_KEY, PREFILL)}
        for turn in messages
        if turn["role"] != "system"
    ]
    prefill = messages[-1].get(PREFILL, "")
    return [*turns, assistant(prefill + (sample.as_sampled or sample.response) if prefill else sample.response)]
