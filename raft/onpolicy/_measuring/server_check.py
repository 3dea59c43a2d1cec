"""Find how a server treats a run's model differently from training, for ``raft evaluate`` and ``raft compare``."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, field
from functools import partial

from raft.core._rank_0 import from_rank_0
from raft.data.chat.template_settings import KEY, settings_of
from raft.data.chat.templates import ConversationTemplate
from raft.data.dialogues import Message
from raft.endpoints.chat_endpoint import NEUTRAL
from raft.rollout.parameters import SamplingParams
from raft.rollout.samplers._prompt_check import PromptCheck
from raft.rollout.samplers._served_calls import order_finding, parsing_finding
from raft.rollout.samplers.endpoint import Endpoint
from raft.rollout.samplers.served_template import _decoding_finding, served_prompt
from raft.rollout.samples import Sample

_NUM_DECODED = 8  # prompts that are answered with and without the run's decoding
Messages = Sequence[Message]


def leave_defaults_to_server(endpoint: Endpoint, prompts: Sequence[Messages], sent: Collection[str] = ()) -> None:
    """Make an endpoint send no decoding or template settings, as an ordinary client does, except for these flags."""
    if KEY not in sent:
        endpoint.settings = {}
    if any(settings_of(one) != settings_of(prompts[0]) for one in prompts):
        sent = {*sent, KEY}  # no default can replace a column that differs between rows
    endpoint.unsent = {*NEUTRAL, "temperature", KEY} - {*sent}


@dataclass
class ServerCheck:
    """On all ranks, call :meth:`probe`, let the endpoint answer the prompts, and then call :meth:`findings`.

    Attributes:
        prompts: each as it is sent, and as training had it: a server may add the system message.
        trained: the answer of the run's model to each.
        has_decoding: whether the run chose ``sampling``. If not, any default of the server is right.
    """

    endpoint: Endpoint
    template: ConversationTemplate
    prompts: Sequence[tuple[Messages, Messages]]
    trained: Sequence[Sample]
    sampling: SamplingParams
    has_decoding: bool = True
    _probed: list[str | None] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._of_prompts = PromptCheck(self.template, self.prompts, served_prompt)

    def probe(self, *, as_ordinary_client: bool = False) -> None:
        """Send a few requests of its own, as the endpoint does or with the server's defaults."""
        from_rank_0(partial(self._probe, as_ordinary_client=as_ordinary_client))
        self.endpoint._count_prompts()

    def _probe(self, *, as_ordinary_client: bool) -> None:
        sent, client = [messages for messages, _ in self.prompts], copy(self.endpoint)
        if as_ordinary_client:
            leave_defaults_to_server(client, sent)
        decoded = sent[:_NUM_DECODED] if self.has_decoding else []
        with _without_cache(client):
            self._of_prompts.compare_texts(client)
            self._probed = [
                _decoding_finding(client, decoded, self.sampling, has_flags=not as_ordinary_client),
                parsing_finding(client, sent, self.trained, self.sampling),
            ]

    def findings(self, served: Sequence[Sample]) -> list[str]:
        """Return a sentence for each difference. ``served`` has the server's answer to each prompt."""
        self.endpoint._gather_counts()
        return from_rank_0(partial(self._findings, served))

    def _findings(self, served: Sequence[Sample]) -> list[str]:
        with _without_cache(self.endpoint):
            of_prompts = [*self._of_prompts.findings(self.endpoint)]
        return [*of_prompts, *filter(None, [*self._probed, order_finding(self.trained, served)])]


@contextmanager
def _without_cache(endpoint: Endpoint) -> Iterator[None]:
    """Tests of the server must reach it."""
    reuses, endpoint.chat.reuses = endpoint.chat.reuses, False
    try:
        yield
    finally:
        endpoint.chat.reuses = reuses
