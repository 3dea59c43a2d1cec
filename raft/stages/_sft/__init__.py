"""The parts of ``raft sft``."""
