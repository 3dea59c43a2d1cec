"""The interface of a reward source: candidates in, one score each out. Does not import torch.

The author of a source or a rule imports everything from here: the interface, ``Candidate`` and the kinds of score.
"""

import inspect
from annotationlib import Format
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from raft.core.errors import UserError, did_you_mean
from raft.rewards.candidate import Candidate as Candidate
from raft.rewards.candidate import HasPrompt
from raft.rewards.scores import NoScore as NoScore
from raft.rewards.scores import Scale, Scores
from raft.rewards.scores import Wrong as Wrong
from raft.rewards.spec import FILE_OPTIONS, RewardSpec
from raft.runs.resume_policy import digest, digest_of_file

if TYPE_CHECKING:
    from raft.rewards.models.contract import RewardContract

MIN_FAILED = 8
"""A source counts as broken if it fails on all of at least this many responses. Fewer may just be unscorable."""


@dataclass(frozen=True)
class Reference:
    """The column of the prompts that a checker compares responses with.

    Attributes:
        index_from: the rule's option ``index_from``: the index of the first choice in a multiple-choice question.
            None if the checker does not read final answers.
        is_response: whether the column's value is itself a correct response. False for the expected rows of a query.
    """

    column: str
    index_from: str | None = None
    is_response: bool = True


class RewardSource:
    """A loaded source of scores. A subclass writes :meth:`score`; every other member has a default.

    Attributes:
        needs: the columns of the prompts that the source requires, each with a hint for a user who lacks it.
        is_independent: whether a score depends only on its own candidate. Equal responses are then scored once.
        patience: (batch size, number of threads) for early scoring, if the source waits for a server or a process. A
            run then calls :meth:`score_batch` while the policy is still sampling.
        is_paid: whether a score may cost money, as from an LLM judge or a server. Exploit probes skip it.
        compares: whether the source scores a response against others: its group, or ``Candidate.rival``.
        is_penalty: whether 0 means that a response passes and all other scores are negative, as with built-in rules.
        may_be_checker: whether the user can declare the source a checker, with ``,correct=SCORE``.
        is_environment_reward: whether the source passes on the results of an environment's ``get_reward``.
        judges_relevance: whether a good answer to another prompt should score lower. False for a sentiment model.
        contract: a reward model's ``reward_model.json``; None for every other source.
    """

    needs: Mapping[str, str] = MappingProxyType({})
    is_independent: bool = False
    patience: tuple[int, int] | None = None
    is_paid: bool = False
    compares: bool = False
    is_penalty: bool = False
    may_be_checker: bool = False
    is_environment_reward: bool = False
    judges_relevance: bool = True
    contract: RewardContract | None = None

    def score(self, candidates: Sequence[Candidate], *, name: str, progress: str | None = "scoring") -> Scores:
        """Score candidates on all ranks together.

        Args:
            candidates: the same on every rank.
            name: unique in the run; names the counter that ranks take batches from.
            progress: label of the progress bar; None: no bar.

        Every rank gets all scores in the order of ``candidates``, NaN or NoScore where there is none, or a UserError
        if the source does not work.
        """
        raise NotImplementedError(f"{type(self).__name__} has no method score")

    def score_batch(self, batch: Sequence[Candidate]) -> Scores:
        """Score candidates on this rank only. Only a source with ``patience`` needs this method."""
        raise NotImplementedError(f"{type(self).__name__} has no method score_batch")

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Raise UserError if the source cannot work with these prompts, whose responses are empty."""

    @property
    def checks_prompts(self) -> bool:
        """Whether the source overrides :meth:`check_prompts`."""
        return type(self).check_prompts is not RewardSource.check_prompts

    def reference(self, prompts: Sequence[Candidate]) -> Reference | None:
        """Describe the column with the correct answers, for a checker. Return None if it uses no such column."""
        return Reference("answer")

    def identify(self, spec: RewardSpec, scale: Scale | None) -> str | None:
        """Digest everything that determines the scores, so that a resumed run notices a change; None if unknown.

        Args:
            scale: the mean and std by which ``--reward_normalization contract`` normalises the scores.
        """
        ignored = ("key_variable", "cache") if spec.kind == "llm" else ()
        options = {name: value for name, value in spec.options.items() if name not in ignored}
        for name in options.keys() & FILE_OPTIONS:
            options[name] = digest_of_file(Path(options[name]))
        return digest([spec.target, options | self.digests_of_options()])

    def digests_of_options(self) -> dict[str, str]:
        """Digest the content of the files that options name, by option, for :meth:`identify`."""
        return {}

    def offload(self) -> None:
        """Keep any weights in host memory between scoring calls."""


class _SourceAdapter(RewardSource):
    """A wrapper that adds the defaults of :class:`RewardSource` to a user's object with a method ``score``."""

    def __init__(self, original: Any) -> None:
        self._original = original
        for name in ("needs", "is_independent", "patience", "is_paid", "compares", "score_batch", "check_prompts"):
            if hasattr(original, name):
                setattr(self, name, getattr(original, name))

    def score(self, candidates: Sequence[Candidate], *, name: str, progress: str | None = "scoring") -> Scores:
        return self._original.score(candidates, name=name, progress=progress)

    @property
    def checks_prompts(self) -> bool:
        return "check_prompts" in vars(self)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_original"), name)


def as_source(source: Any) -> RewardSource:
    """Give any object with a method ``score`` all members of :class:`RewardSource`."""
    if isinstance(source, RewardSource):
        return source
    return _SourceAdapter(source)


def check_prompts(source: RewardSource, prompts: Sequence[HasPrompt], flag: str) -> None:
    """Raise UserError, starting with ``flag``, unless a source works with these prompts."""
    check_needs(source, {name for prompt in prompts for name in prompt.extra}, flag)
    if not source.checks_prompts:
        return
    try:
        source.check_prompts([Candidate.of_prompt(prompt) for prompt in prompts])
    except UserError as error:
        raise UserError(f"{flag}: {str(error).rstrip('.')}.") from error


def check_needs(source: RewardSource, columns: Collection[str], flag: str) -> None:
    """Raise UserError, starting with ``flag``, if a source needs a column that no prompt has."""
    for name, hint in as_source(source).needs.items():
        if name not in columns and name.partition(".")[0] not in columns:
            present = f"found {', '.join(sorted(columns))}" if columns else "they have no columns"
            raise UserError(
                f"{flag}: no prompt has the column {name} ({hint}); {present}.{did_you_mean(name, columns)}"
            )


def of_environment(environment_reward: Sequence[float | None] = ()) -> list[float | None]:
    """The reward function that returns what ``get_reward`` of each episode's environment gave."""
    return [*environment_reward]


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of a user's function, whose annotations may name types that it has not imported."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
