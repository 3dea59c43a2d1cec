"""The first two steps of an iteration: sample responses, and score them."""
