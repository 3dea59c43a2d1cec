"""Read the calls in the tokens that a model has sampled."""

from __future__ import annotations

from raft.data.chat._called import called_in_tokens
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tool_calls import schemas_of
from raft.data.dialogues import PREFILL
from raft.rollout.samples import Sample


def with_calls_read(sample: Sample, template: ConversationTemplate) -> Sample:
    """Give a new sample its calls. If its prompt has started the answer, they are read from the whole text instead."""
    messages = sample.prompt.messages
    if schemas_of(messages) and PREFILL not in messages[-1]:
        sample.called_in_tokens = called_in_tokens(template, messages, sample.response_tokens, sample.prompt.tail)
    return sample
