from functools import partial
from pathlib import Path

import pytest

from tests.pairs.runs import write_inputs


@pytest.fixture
def inputs(made_once, tiny_model, tmp_path, monkeypatch, no_reports):
    """Work in a new directory that has the models and files of the runs."""
    write = partial(write_inputs, tiny_model=tiny_model)
    for path in Path(made_once("pairs", write)).iterdir():
        (tmp_path / path.name).symlink_to(path)
    # The real key depends on the flags that build a prompt, so each run would need its own raft probe.
    monkeypatch.setattr("raft.algorithms.loop.task_setup.pass_rate_key", lambda prompt: prompt.extra["answer"])
    monkeypatch.chdir(tmp_path)
