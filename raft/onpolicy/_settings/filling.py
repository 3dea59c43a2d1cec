"""The advice of the plan and of the run for an iteration that is too small for its GPUs."""

from __future__ import annotations

from typing import Any

from raft.onpolicy.config import OnPolicyConfig
from raft.rollout.decoding.capacity import Room, num_slots


def filling_advice(config: OnPolicyConfig, model: Any, room: Room, slot: int, num_processes: int) -> str | None:
    """Name the batch that fills the GPUs if it is at least twice as large. A response needs ``slot`` bytes."""
    num_samples = config.raft.num_prompts * config.raft.samples_per_prompt
    capacity = num_slots(model, room, slot, num_samples=num_samples, num_processes=1)
    batch_size = config.raft.raft_batch_size * capacity * num_processes // num_samples
    if batch_size < 2 * config.raft.raft_batch_size:
        return None
    return (
        f"each GPU decodes {-(-num_samples // num_processes)} responses together, and has room for {capacity}: "
        f"--raft_batch_size {batch_size} fills it"
    )
