"""The optimizer steps of an iteration, the control of their size, and the end of the training."""
