"""The parts of ``raft reward``."""
