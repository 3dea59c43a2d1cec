"""Flags of ``raft serve-reward``."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from raft.core.argument import argument
from raft.core.config import require
from raft.core.inputs import HasInputs, Inputs
from raft.rewards.config import RemoteCodeConfig, RewardConfig
from raft.rewards.spec import TOKEN_VARIABLE


@dataclass(frozen=True)
class ServeOptions:
    """Server"""

    host: str = argument(
        "127.0.0.1", f"Address to listen on; {TOKEN_VARIABLE} must be set if other machines can reach it."
    )
    port: int = argument(8000, "Port to listen on; 0: any free port.")
    max_request_mb: float = argument(16.0, "Maximum request size in MB.")

    def __post_init__(self) -> None:
        require(0 <= self.port < 65536, f"--port: got {self.port}, expected an integer from 0 to 65535.")
        require(self.max_request_mb > 0, f"--max_request_mb: got {self.max_request_mb}, expected a number > 0.")


@dataclass(frozen=True)
class ServeRewardConfig(HasInputs):
    """Serve reward models, functions or rules over HTTP."""

    server: ServeOptions = field(default_factory=ServeOptions)
    reward: RewardConfig = field(default_factory=RewardConfig)
    code: RemoteCodeConfig = field(default_factory=RemoteCodeConfig)

    def inputs(self) -> Inputs:
        """See :class:`HasInputs`."""
        return Inputs(reward=self.reward)

    _is_server: ClassVar[bool] = True  # a restart continues no work, so it reuses no answers of a judge
    examples: ClassVar[tuple[str, ...]] = (
        "raft serve-reward --reward raft:harmless",
        "raft serve-reward --reward my_rewards:correct --port 8001",
    )
