"""Translates the format of a stored run into settings of its rewards. Does not import torch.

This is the only module of ``rewards`` that asks for formats. Each public function is called where an object is built.
"""

from __future__ import annotations

import re
from dataclasses import fields, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

from raft.core.versions import Since
from raft.data.chat.thoughts import Reading
from raft.rewards.candidate import Candidate

if TYPE_CHECKING:
    from raft.rewards.models.contract import RewardContract
    from raft.rewards.rule import Rule
    from raft.rewards.source import RewardSource


def translate_kind(kind: Any) -> None:
    """Give a new ``raft.rewards.kinds.Kind`` the settings that the format had."""
    spec = kind.spec
    if not Since.JUDGE_IN_JSON.applies() and spec.kind == "llm":
        kind.spec = replace(spec, options={"format": "text"} | spec.options)
    if not Since.CHECKERS.applies() and "correct" not in spec.options:
        kind.correct_score = None
    if not Since.CHECKERS.applies() and spec.kind == "function":
        kind.adapts_verl = False
    if not Since.SCORES_OF_CARDS.applies() and spec.kind == "model":
        kind.assume_contract = _contract_without_card
        kind.completes_contract = False
        kind.own_code_may_pool = False
    if not Since.DIVIDED_SCORING.applies() and spec.kind == "model":
        kind.divides_batches = False


def translate_source(source: RewardSource) -> None:
    """Make a loaded source score every response, and only after the sampling, if the format did so."""
    if not Since.SCORED_ONCE.applies():
        source.is_independent = False
        source.patience = None


def translated_candidate(candidate: Candidate) -> Candidate:
    """Return a new candidate in the form in which the format read its response."""
    if Since.ONE_READING.applies():
        return candidate
    return _WithoutThoughts(**{member.name: getattr(candidate, member.name) for member in fields(candidate)})


def translated_benchmark_rule(rule: Rule) -> Rule:
    """Return the default checker of ``--benchmark``, or the one that the format had in its place."""
    if Since.CHECKERS.applies():
        return rule
    return _number_or_text


def _continues() -> bool:
    """Whether training reads a reward model as scoring does. Up to format 5, the flags alone decided that."""
    return Since.CONTINUED_REWARD_MODELS.applies()


class _WithoutThoughts(Candidate):
    """A candidate whose whole response is the answer, even if it has the markup of thoughts."""

    @cached_property
    def reading(self) -> Reading:
        return Reading("", self.response)

    @property
    def response_gives_reading(self) -> bool:
        return True


def _number_or_text(candidate: Candidate) -> float:
    """Compare the last number of the response if the column ``answer`` is a number, and otherwise its whole text."""
    from raft.rewards.answers.rules import Exact
    from raft.rewards.arithmetic import correct

    answer = candidate.extra["answer"]
    if re.fullmatch(r"(?s)(.*####)?\s*-?\d[\d,.]*\s*", str(answer)):
        is_correct = correct([candidate.reading.answer or ""], [answer]) == [1.0]
    else:
        is_correct = Exact()(candidate) == 0
    return 0.0 if is_correct else -1.0


def _contract_without_card(classifier: Any, tokenizer: Any, template: str) -> RewardContract:
    """Assume a contract without looking at how the model's card reads the score.

    A decoder is read at its EOS, and an encoder gets prompt and response as one text.
    """
    from raft.models.scoring import has_score_head
    from raft.rewards.models.compatibility import default_contract, default_max_length, is_of_deepspeed_chat
    from raft.rewards.models.contract import RewardContract

    if is_of_deepspeed_chat(classifier):
        return default_contract(classifier, tokenizer, template)
    max_length = default_max_length(classifier, tokenizer)
    if has_score_head(classifier):
        return RewardContract(max_length=max_length, score_token="eos")
    template = "chat" if tokenizer.chat_template else "raw"
    return RewardContract(template=template, score_token="pooled", max_length=max_length, truncation_side="left")


def _has_earlier_prompts() -> bool:
    """Whether judges get the prompts of format 8, so that a resumed run's scores stay comparable."""
    return not Since.JUDGES_MAY_TIE.applies()
