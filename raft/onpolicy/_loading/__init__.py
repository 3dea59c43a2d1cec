"""Build a run from its settings: its task, its data, its sampler, and the checks before it starts."""
