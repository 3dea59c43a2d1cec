"""What a run saves and prints: its progress, its checkpoints and its reports."""
