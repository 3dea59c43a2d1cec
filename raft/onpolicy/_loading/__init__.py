"""From settings to a run: its task, its data, its sampler, and the checks before it starts."""
