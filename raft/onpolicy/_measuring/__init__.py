"""What a run measures: its samples, its held-out prompts, its policy and its benchmarks."""
