"""The records of a run: its progress, its checkpoints and its reports."""
