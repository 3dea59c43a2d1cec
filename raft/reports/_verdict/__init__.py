"""Decide whether a run has made its model better, and at what cost."""
