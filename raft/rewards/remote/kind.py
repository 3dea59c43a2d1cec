"""``http://host:port``: a remote scorer as a kind of reward source."""

from __future__ import annotations

from raft.endpoints.http_client import check_reachable
from raft.rewards.kinds import Kind, Loading
from raft.rewards.source import RewardSource


class RemoteKind(Kind):
    """A server of ``raft serve-reward``, or one of LLaMA-Factory if the option ``tokenizer`` is given."""

    def _says_learned(self) -> bool:
        declared = self.spec.options.get("learned")
        return declared == "true" if declared else "tokenizer" in self.spec.options  # LLaMA-Factory serves only models

    def reads(self, column: str) -> bool:
        """Return True, because a request has all columns."""
        return True

    def check_exists(self, *, base: str | None, connects: bool) -> None:
        if connects:
            check_reachable(self.spec.target, self.spec.flag)

    def load(self, loading: Loading) -> RewardSource:
        from raft.core.config import ModelConfig
        from raft.data.chat.templates import ConversationTemplate
        from raft.models.pretrained import load_tokenizer
        from raft.rewards.remote.client import LlamaFactorySource, RemoteSource

        address, flag = self.spec.target, self.spec.flag
        source: RemoteSource
        if name := self.spec.options.get("tokenizer"):
            tokenizer = load_tokenizer(ModelConfig(name, trust_remote_code=loading.trust_remote_code), flag=flag)
            source = LlamaFactorySource(address, loading.remote, ConversationTemplate(tokenizer), flag=flag)
        else:
            source = RemoteSource(address, loading.remote, flag=flag)
        source.check_health()
        return source
