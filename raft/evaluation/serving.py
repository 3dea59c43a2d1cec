"""Check a model on an inference server against the run that trained it: its reward, stop tokens, prompts and decoding.

A *finding* is a sentence about one difference, in which "it" is the server. `raft evaluate` and `raft compare` both
print them. The *trained* (``local``) responses come from the run's own model, and the *served* (``remote``) ones from
the server. An *ordinary client* sends no decoding or template settings, and so gets the server's defaults.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from raft.core.distributed import from_rank_0
from raft.data.chat.jinja_template import SETTINGS_KEY, settings_of
from raft.data.chat.markup import end_tokens
from raft.data.chat.templates import ConversationTemplate
from raft.data.messages import Message
from raft.evaluation.changes import change_in
from raft.functional.statistics import describe_interval, ratio_interval, wilson_interval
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

Messages = Sequence[Message]

_NUM_DECODED = 8  # prompts to answer both with and without the run's sampling parameters
_MANY = 0.25  # fraction of the responses that must end differently for a finding; rounded weights change fewer
# Rounding rarely changes how a greedy response starts (its first quarter, at least 4 characters). Suspect that the
# server has other weights if the start differs in 80% of the responses, and in at least 10 of them.
_MIN_START_CHARS, _DIVERGING_FRACTION, _MIN_DIVERGING = 4, 0.8, 10


def leave_defaults_to_server(endpoint: Endpoint, prompts: Sequence[Messages], sent: Collection[str] = ()) -> None:
    """Make an endpoint omit decoding and template settings, as an ordinary client does, except those in ``sent``."""
    if SETTINGS_KEY not in sent:
        endpoint.settings = {}
    # If the prompts differ in their template settings, such as enable_thinking, no default can replace those.
    if any(settings_of(prompt) != settings_of(prompts[0]) for prompt in prompts):
        sent = {*sent, SETTINGS_KEY}
    optional_parameters = {*NEUTRAL, "temperature", SETTINGS_KEY}  # of decoding, and of the chat template
    endpoint.unsent = optional_parameters - {*sent}


@dataclass
class ServerCheck:
    """A test of whether a server renders prompts, decodes and parses responses as training did.

    On all ranks, call :meth:`probe`, let the endpoint answer the prompts, and then call :meth:`findings`.

    Attributes:
        prompts: pairs of (messages as sent, messages as in training). A server may add the system message itself.
        trained: the response of the run's model to each prompt.
        has_decoding: whether the run chose the parameters in ``sampling``. If not, the server's decoding is not tested.
    """

    endpoint: Endpoint
    template: ConversationTemplate
    prompts: Sequence[tuple[Messages, Messages]]
    trained: Sequence[Sample]
    sampling: SamplingParams
    has_decoding: bool = True
    _early_findings: list[str | None] = field(default_factory=list)  # from `probe`; None for a test that passed

    def __post_init__(self) -> None:
        self._prompt_check = PromptCheck(self.template, self.prompts, served_prompt)

    def probe(self, *, as_ordinary_client: bool = False) -> None:
        """Send a few test requests. With ``as_ordinary_client``, rely on the server's default settings."""
        from_rank_0(partial(self._probe, as_ordinary_client=as_ordinary_client))
        self.endpoint.record_token_counts()  # `findings` compares the server's prompt lengths with those of training

    def _probe(self, *, as_ordinary_client: bool) -> None:
        sent_prompts = [messages for messages, _ in self.prompts]
        client = copy(self.endpoint)  # so that the real endpoint keeps its settings
        if as_ordinary_client:
            leave_defaults_to_server(client, sent_prompts)
        decoding_prompts = sent_prompts[:_NUM_DECODED] if self.has_decoding else []
        with _without_cache(client):
            self._prompt_check.compare_texts(client)
            self._early_findings = [
                decoding_finding(client, decoding_prompts, self.sampling, has_flags=not as_ordinary_client),
                parsing_finding(client, sent_prompts, self.trained, self.sampling),
            ]

    def findings(self, served: Sequence[Sample], num_answered: int) -> list[str]:
        """List the differences. ``served`` has one sample per prompt, of which ``num_answered`` have a response."""
        self.endpoint.gather_token_counts()
        tokenizer = self.template.tokenizer
        end_texts = [tokenizer.decode([token]) for token in end_tokens(tokenizer)]
        findings = [*from_rank_0(partial(self._findings, served)), *_ending_findings(self.trained, served, end_texts)]
        if num_answered < len(served):
            findings.append(f"it answered only {num_answered} of {len(served)} prompts.")
        return findings

    def agreement(self, served: Sequence[Sample], num_answered: int) -> dict[str, Any]:
        """Return the ``findings`` and the number of equal responses, for a server's entry in evaluation.json."""
        findings, is_greedy = self.findings(served, num_answered), not self.sampling.temperature
        pairs = zip(self.trained, served, strict=True)
        texts = [(local.shown.strip(), remote.shown.strip()) for local, remote in pairs]
        num_diverging = sum(_starts_differently(local, remote) for local, remote in texts)
        if is_greedy and not findings and num_diverging >= max(_MIN_DIVERGING, _DIVERGING_FRACTION * len(texts)):
            sentence = f"{num_diverging} of {len(texts)} responses differ near their start."
            findings.append(f"{sentence} It may have other weights.")
        num_same = sum(local == remote for local, remote in texts) if is_greedy else None
        return {"num_prompts": len(texts), "num_same": num_same, "findings": findings}

    def _findings(self, served: Sequence[Sample]) -> list[str]:
        """List the findings on prompts, decoding and tool calls. Only rank 0 calls this, since it sends requests."""
        with _without_cache(self.endpoint):
            prompt_findings = [*self._prompt_check.findings(self.endpoint)]
        return [*prompt_findings, *filter(None, [*self._early_findings, order_finding(self.trained, served)])]


@contextmanager
def _without_cache(endpoint: Endpoint) -> Iterator[None]:
    """Bypass the response cache, so that test requests reach the server."""
    used_cache = endpoint.chat.reuses
    endpoint.chat.reuses = False
    try:
        yield
    finally:
        endpoint.chat.reuses = used_cache


def _starts_differently(local: str, remote: str) -> bool:
    return not remote.startswith(local[: max(_MIN_START_CHARS, len(local) // 4)])


def _ending_findings(trained: Sequence[Sample], served: Sequence[Sample], end_texts: Sequence[str]) -> Iterator[str]:
    """Yield a finding for each sign that a server's stop tokens differ from those of training.

    The requests must contain no stop strings. The finish reason ``stop`` then means that the server wrote past a stop
    string, and that this client cut the response there. ``end_texts`` has the model's end-of-turn tokens as text, such
    as ``<|im_end|>``.
    """
    total, pairs = len(served), [*zip(trained, served, strict=True)]
    if count := sum(sample.finish_reason == "stop" for sample in served):
        yield (
            f"it does not stop at the stop strings of training: {count} of {total} responses went past one. They were "
            "scored up to there, so your clients must send these strings as stop."
        )
    # The server writes an end token as text.
    for token in end_texts:
        if count := sum(token in remote.response and token not in local.response for local, remote in pairs):
            yield f"its stop tokens differ from training: {count} of {total} responses contain {token!r}."
            return
    # The server stops too late.
    num_cut, num_cut_in_training = _count_cut_off(served), _count_cut_off(trained)
    served_low, _ = wilson_interval(num_cut, total)
    _, trained_high = wilson_interval(num_cut_in_training, total)
    is_measurable = served_low > trained_high
    if is_measurable and num_cut - num_cut_in_training >= _MANY * total:
        yield (
            f"{num_cut} of its {total} responses reach the length limit, but only {num_cut_in_training} of the trained "
            "model's. The usual causes are another template, other stop tokens, or too few bits."
        )
    # The server stops too early.
    num_early = sum(_ends_early(remote, local) for local, remote in pairs)
    if num_early >= max(3, _MANY * total):
        yield f"its stop tokens seem to differ: {num_early} of {total} responses end within the trained model's."


def _count_cut_off(samples: Sequence[Sample]) -> int:
    return len([sample for sample in samples if sample.finish_reason == "length" and sample.response])


def _ends_early(remote: Sample, local: Sample) -> bool:
    """Whether the server ended its turn within the trained response, such as after "Yes." of "Yes. It is."."""
    is_prefix = local.response.startswith(remote.response) and remote.response != local.response
    return remote.finish_reason == "eos" and is_prefix


def served_remarks(report: Mapping[str, Any]) -> Iterator[str]:
    """Say for each server in evaluation.json how it differs from the run, or that it does not."""
    for name, served in report.get("served", {}).items():
        run, count = served["run"], served["num_prompts"]
        if served["num_same"] is not None:
            yield f"{name} gives the same response as {run} to {served['num_same']} of {count} prompts."
        for finding in served["findings"]:
            yield f"warning: if {name} serves {run}: {finding}"
        if not served["findings"]:
            yield f"Found no difference in how {name} reads the {count} prompts of {run}, decodes, or ends responses."


def gain_kept(
    name: str, before: Sequence[Sample], trained: Sequence[Sample], served: Sequence[Sample], findings: Sequence[str]
) -> dict[str, Any]:
    """Measure which fraction of a run's gain in reward the server ``name`` keeps. Return its entry for `raft compare`.

    With mean rewards of 0.2 before, 0.7 trained and 0.6 served, the server keeps 80%. The entry's ``verdict`` is a
    sentence that says so.

    Args:
        before, trained, served: the responses of the initial, the trained and the served model to the same prompts.
    """
    rows = zip(before, trained, served, strict=True)
    scored = [row for row in rows if all(sample.reward is not None for sample in row)]
    trained_pairs = [(initial, local) for initial, local, _ in scored]
    served_pairs = [(initial, remote) for initial, _, remote in scored]
    gain = change_in("reward", trained_pairs)
    kept: dict[str, Any] = {"share": None, "ci95": None, "num_prompts": gain.num_prompts}
    if not gain.rose:
        verdict = f"The run has no significant gain on these {gain.num_prompts} prompts"
        verdict += f", so there is none for {name} to keep."
        served_change = change_in("reward", [*zip(trained, served, strict=True)])
        if served_change.ci95 and served_change.fell:
            findings = ["it scores measurably less than the trained model.", *findings]
        return {"gain_kept": kept, "verdict": verdict, "findings": [*findings]}

    gains = differences_per_prompt(trained_pairs, lambda sample: sample.reward)
    served_gains = differences_per_prompt(served_pairs, lambda sample: sample.reward)
    fraction, interval = float(np.sum(served_gains) / np.sum(gains)), ratio_interval(served_gains, gains)
    verdict = f"{name} keeps {fraction:.0%} of the gain ({describe_interval(interval, gain.num_prompts, form='.0%')})."
    if interval and fraction < 1 and interval[1] < 1:
        verdict += " That is measurably less than the trained model."
    elif interval and fraction < 1:
        verdict += " The interval includes 100%, so the difference may be chance."
    return {"gain_kept": kept | {"share": fraction, "ci95": interval}, "verdict": verdict, "findings": [*findings]}
