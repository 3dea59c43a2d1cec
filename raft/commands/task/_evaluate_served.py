"""The part of ``raft evaluate RUN llm:URL,model=NAME`` that asks whether the server answers as the run's model does."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raft.analysis.serving import ending_findings
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.turns import end_tokens
from raft.endpoints._proxy import is_local
from raft.models._task import ModelTask
from raft.onpolicy._server_check import ServerCheck
from raft.reports.evaluation import Result
from raft.rollout.parameters import SamplingParams
from raft.rollout.samplers.endpoint import Endpoint
from raft.rollout.samplers.interface import Sampler


def check_for(
    sampler: Sampler, template: ConversationTemplate, run: Result, sampling: SamplingParams, *, is_wanted: bool
) -> ServerCheck | None:
    """Start the check of an endpoint. A public one is rather another model, and charges for requests."""
    if not (isinstance(sampler, Endpoint) and (is_wanted or is_local(sampler.chat.client.address.hostname or ""))):
        return None
    prompts = [(sample.prompt.messages,) * 2 for sample in run.samples]
    task = ModelTask.of_tokenizer(template.tokenizer)  # models of earlier releases have none
    has_decoding = task.temperature is not None if task else not is_wanted
    check = ServerCheck(sampler, template, prompts, run.samples, sampling, has_decoding)
    check.probe(as_ordinary_client=True)
    return check


def entry_of(check: ServerCheck, run: Result, served: Result) -> dict[str, Any]:
    """Return what evaluation.json has for this server."""
    tokenizer, pairs = check.template.tokenizer, zip(run.samples, served.samples, strict=True)
    ends: Sequence[str] = [tokenizer.decode([token]) for token in end_tokens(tokenizer)]
    findings = [*check.findings(served.samples), *ending_findings(run.samples, served.samples, ends)]
    num_same = sum(own.shown.strip() == other.shown.strip() for own, other in pairs)
    return {
        "run": run.name,
        "num_prompts": len(run.samples),
        "num_same": None if check.sampling.temperature else num_same,
        "findings": findings,
    }
