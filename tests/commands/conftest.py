"""Fixtures that spare a command the work that its test does not look at."""

import pytest


@pytest.fixture
def rough_probes(monkeypatch):
    """A probe draws no picture."""
    monkeypatch.setattr("raft.evaluation.probe.report.draw_picture", lambda found, path: None)
