"""Translates the format of a stored run into the settings that its samplers and backends are built with."""

from __future__ import annotations

from dataclasses import dataclass

from raft.core.versions import Since


@dataclass(frozen=True)
class SamplerFeatures:
    """Features that all samplers of a new run have. A resumed run of an earlier format lacks some of them.

    Attributes:
        reads_conversations: a conversation in a column is one response, even if it is stored as JSON text.
        tidies_messages: such a conversation may be a server's log, with reasoning and null fields.
        keeps_thoughts: a sample of a teacher keeps its thoughts apart from its answer.
        asks_ahead: an endpoint works on its candidates while the policy samples.
        reports_logprobs: vLLM reports the probabilities of its tokens, if the algorithm can correct for them.
        vllm_schedules: vLLM decides how many responses it decodes together.
    """

    reads_conversations: bool
    tidies_messages: bool
    keeps_thoughts: bool
    asks_ahead: bool
    reports_logprobs: bool
    vllm_schedules: bool


def sampler_features() -> SamplerFeatures:
    """Return the features of the format that is being followed."""
    return SamplerFeatures(
        reads_conversations=Since.CONVERSATIONS_IN_COLUMNS.applies(),
        tidies_messages=Since.LOGGED_MESSAGES.applies(),
        keeps_thoughts=Since.ONE_READING.applies(),
        asks_ahead=Since.SCORED_ONCE.applies(),
        reports_logprobs=Since.SAMPLER_CORRECTION.applies(),
        vllm_schedules=Since.VLLM_SCHEDULES.applies(),
    )


def _prefers_answers() -> bool:
    return Since.ANSWERS_FIRST.applies()
