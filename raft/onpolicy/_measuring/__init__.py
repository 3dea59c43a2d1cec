"""Measure a run's samples, its held-out prompts, its policy and its benchmarks."""
