"""Compare a model on an inference server with the run that trained it: its reward, stop tokens, prompts, decoding."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from raft.core.distributed import from_rank_0
from raft.data.chat.jinja_template import SETTINGS_KEY, settings_of
from raft.data.chat.templates import ConversationTemplate
from raft.data.messages import Message
from raft.functional.statistics import mean_interval, plausible_range, ratio_interval, wilson_interval
from raft.models.endpoints.chat import NEUTRAL
from raft.rollout.generation import SamplingParams
from raft.rollout.samplers.endpoint import Endpoint
from raft.rollout.samplers.server_checks import (
    PromptCheck,
    decoding_finding,
    order_finding,
    parsing_finding,
    served_prompt,
)
from raft.rollout.samples import Sample, differences_per_prompt

# ----------------------------------------------------------------------------------------------------------------------
# Measure how much of a run's improvement the served model keeps, and whether its responses end as in training.

MANY = 0.25  # fraction of the responses that must end differently; rounding the weights affects fewer


@dataclass(frozen=True)
class Kept:
    """The served model's improvement over the untrained model, as a fraction of the trained model's improvement.

    Attributes:
        share: None if the run has no significant gain.
        num_prompts: the number of prompts with a reward for all three models.
    """

    share: float | None
    ci95: tuple[float, float] | None
    num_prompts: int


def gain_kept(before: Sequence[Sample], trained: Sequence[Sample], served: Sequence[Sample]) -> Kept:
    """Compare the responses of three models to the same prompts; the interval is a bootstrap over the prompts."""
    rows = [
        triple
        for triple in zip(before, trained, served, strict=True)
        if all(sample.reward is not None for sample in triple)
    ]
    gains, served_gains = (
        np.array(differences_per_prompt(((row[0], row[column]) for row in rows), lambda sample: sample.reward))
        for column in (1, 2)
    )
    bounds = plausible_range(mean_interval(gains), float(gains.mean()), len(gains)) if len(gains) else None
    if bounds is None or bounds[0] <= 0:
        return Kept(None, None, len(gains))
    return Kept(float(served_gains.sum() / gains.sum()), ratio_interval(served_gains, gains), len(gains))


def ending_findings(trained: Sequence[Sample], served: Sequence[Sample], end_tokens: Sequence[str]) -> Iterator[str]:
    """Yield a sentence for each sign that a server's stop tokens differ from those of training.

    The requests must contain no stop strings, so that the finish reason ``stop`` means that the client cut a response.
    """
    num = len(served)
    if count := sum(sample.finish_reason == "stop" for sample in served):
        yield (
            f"it does not stop at the stop strings of training: {count} of {num} responses went past one. They were "
            "scored up to there, so your clients must send these strings as stop."
        )
    for token in end_tokens:
        if count := sum(
            token in sample.response and token not in original.response
            for original, sample in zip(trained, served, strict=True)
        ):
            yield f"its stop tokens differ from training: {count} of {num} responses contain {token!r}."
            return
    cut, cut_trained = (
        sum(sample.finish_reason == "length" and bool(sample.response) for sample in samples)
        for samples in (served, trained)
    )
    if cut - cut_trained >= MANY * num and wilson_interval(cut, num)[0] > wilson_interval(cut_trained, num)[1]:
        yield (
            f"{cut} of its {num} responses reach the length limit, but only {cut_trained} of the trained model's. The "
            "usual causes are another template, other stop tokens, or too few bits."
        )
    pairs = zip(trained, served, strict=True)
    num_early = sum(
        sample.finish_reason == "eos" and _is_proper_prefix(sample.response, original.response)
        for original, sample in pairs
    )
    if num_early >= max(3, MANY * num):
        yield f"its stop tokens seem to differ: {num_early} of {num} responses end within the trained model's."


def _is_proper_prefix(text: str, whole: str) -> bool:
    return len(text) < len(whole) and whole.startswith(text)


# ----------------------------------------------------------------------------------------------------------------------
# Report the findings about each server in the output of ``raft evaluate``.


def served_remarks(report: Mapping[str, Any]) -> Iterator[str]:
    """Say for each server how it differs from the run, or that it does not."""
    for name, served in report.get("served", {}).items():
        run, count = served["run"], served["num_prompts"]
        if served["num_same"] is not None:
            yield f"{name} gives the same response as {run} to {served['num_same']} of {count} prompts."
        for finding in served["findings"]:
            yield f"warning: if {name} serves {run}: {finding}"
        if not served["findings"]:
            yield f"Found no difference in how {name} reads the {count} prompts of {run}, decodes, or ends responses."


# ----------------------------------------------------------------------------------------------------------------------
# Find how a server treats a run's model differently from training, for ``raft evaluate`` and ``raft compare``.

_NUM_DECODED = 8  # prompts to answer both with and without the run's sampling parameters
Messages = Sequence[Message]


def leave_defaults_to_server(endpoint: Endpoint, prompts: Sequence[Messages], sent: Collection[str] = ()) -> None:
    """Make an endpoint omit decoding and template settings, as an ordinary client does, except those in ``sent``."""
    if SETTINGS_KEY not in sent:
        endpoint.settings = {}
    if any(settings_of(prompt) != settings_of(prompts[0]) for prompt in prompts):
        sent = {*sent, SETTINGS_KEY}  # no default can replace a column that differs between rows
    endpoint.unsent = {*NEUTRAL, "temperature", SETTINGS_KEY} - {*sent}


@dataclass
class ServerCheck:
    """A test of whether a server renders prompts, decodes and parses responses as training did.

    On all ranks, call :meth:`probe`, let the endpoint answer the prompts, and then call :meth:`findings`.

    Attributes:
        prompts: pairs of (messages as sent, messages as in training). A server may add the system message itself.
        trained: the response of the run's model to each prompt.
        has_decoding: whether the run chose ``sampling``. If not, any server default is acceptable.
    """

    endpoint: Endpoint
    template: ConversationTemplate
    prompts: Sequence[tuple[Messages, Messages]]
    trained: Sequence[Sample]
    sampling: SamplingParams
    has_decoding: bool = True
    _probed: list[str | None] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._prompt_check = PromptCheck(self.template, self.prompts, served_prompt)

    def probe(self, *, as_ordinary_client: bool = False) -> None:
        """Send a few test requests. With ``as_ordinary_client``, rely on the server's default settings."""
        from_rank_0(partial(self._probe, as_ordinary_client=as_ordinary_client))
        self.endpoint.record_token_counts()

    def _probe(self, *, as_ordinary_client: bool) -> None:
        sent, client = [messages for messages, _ in self.prompts], copy(self.endpoint)
        if as_ordinary_client:
            leave_defaults_to_server(client, sent)
        decoded = sent[:_NUM_DECODED] if self.has_decoding else []
        with _without_cache(client):
            self._prompt_check.compare_texts(client)
            self._probed = [
                decoding_finding(client, decoded, self.sampling, has_flags=not as_ordinary_client),
                parsing_finding(client, sent, self.trained, self.sampling),
            ]

    def findings(self, served: Sequence[Sample]) -> list[str]:
        """Return a sentence for each difference. ``served`` has the server's answer to each prompt."""
        self.endpoint.gather_token_counts()
        return from_rank_0(partial(self._findings, served))

    def _findings(self, served: Sequence[Sample]) -> list[str]:
        with _without_cache(self.endpoint):
            prompt_findings = [*self._prompt_check.findings(self.endpoint)]
        return [*prompt_findings, *filter(None, [*self._probed, order_finding(self.trained, served)])]


@contextmanager
def _without_cache(endpoint: Endpoint) -> Iterator[None]:
    """Bypass the response cache, so that test requests reach the server."""
    reuses, endpoint.chat.reuses = endpoint.chat.reuses, False
    try:
        yield
    finally:
        endpoint.chat.reuses = reuses
