"""The part of ``raft evaluate RUN llm:URL,model=NAME`` that asks whether the server answers as the run's model does."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raft.analysis.serving import ending_findings
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.turns import end_tokens
from raft.endpoints._proxy import is_local
from raft.models._task import ModelTask
from raft.onpolicy._measuring.server_check import ServerCheck
from raft.reports.evaluation import Result
from raft.rollout.parameters import SamplingParams
from raft.rollout.samplers.endpoint import Endpoint
from raft.rollout.samplers.interface import Sampler

_START, _MOST, _MIN_APART = 4, 0.8, 10  # characters, share, responses: rounding rarely changes a start


def check_for(
    sampler: Sampler,
    template: ConversationTemplate,
    run: Result,
    sampling: SamplingParams,
    *,
    is_wanted: bool,
    has_episodes: bool,
) -> ServerCheck | None:
    """Start the check of an endpoint. A public one is rather another model, and one with a cache may be gone."""
    if not isinstance(sampler, Endpoint):
        return None
    if not is_wanted and (sampler.chat.reuses or not is_local(sampler.chat.client.address.hostname or "")):
        return None
    prompts = [(sample.prompt.messages,) * 2 for sample in run.samples]
    task = ModelTask.of_tokenizer(template.tokenizer)  # a stored model may have none
    has_decoding = task.temperature is not None if task else not is_wanted
    check = ServerCheck(sampler, template, prompts, run.samples, sampling, has_decoding)
    sampler.sends_stop = has_episodes  # otherwise, see whether the server has them
    check.probe(as_ordinary_client=True)
    return check


def entry_of(check: ServerCheck, run: Result, served: Result) -> dict[str, Any]:
    """Return what evaluation.json has for this server."""
    tokenizer, count = check.template.tokenizer, len(run.samples)
    pairs = [(own.shown.strip(), other.shown.strip()) for own, other in zip(run.samples, served.samples, strict=True)]
    ends: Sequence[str] = [tokenizer.decode([token]) for token in end_tokens(tokenizer)]
    findings = [*check.findings(served.samples), *ending_findings(run.samples, served.samples, ends)]
    if len(served.answered) < count:
        findings.append(f"it answered only {len(served.answered)} of {count} prompts.")
    num_apart = sum(not other.startswith(own[: max(_START, len(own) // 4)]) for own, other in pairs)
    if not (findings or check.sampling.temperature) and num_apart >= max(_MIN_APART, _MOST * count):
        findings.append(f"{num_apart} of {count} responses differ near their start. It may have other weights.")
    num_same = sum(own == other for own, other in pairs)
    return {
        "run": run.name,
        "num_prompts": count,
        "num_same": None if check.sampling.temperature else num_same,
        "findings": findings,
    }
