"""Check the rank of a new adapter before peft does, whose error names no flag."""

from __future__ import annotations

from raft.core.config import LoraConfig
from raft.core.errors import UserError


def check_rank(lora: LoraConfig, flag: str) -> None:
    """Raise UserError if a new adapter cannot be initialised at this rank."""
    if lora.use_lora and lora.init_lora_weights == "orthogonal" and lora.lora_r % 2:
        raise UserError(f"{flag}: got {lora.lora_r}, expected an even number with --init_lora_weights orthogonal.")
