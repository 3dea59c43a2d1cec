"""Keep the IDs of prompts when a run resumes on data that has moved.

An ID has the path of its file. The digest of the data covers it, and reports pair responses by it.
"""

from __future__ import annotations

import os
from dataclasses import replace

from raft.core.resources import located
from raft.data.tokens.compact import compacted
from raft.rollout.prompts import Prompt
from raft.runs import _moved
from raft.runs.run_directory import RunDirectory


def with_first_ids(prompts: list[Prompt], flag: str, paths: str, run: RunDirectory) -> list[Prompt]:
    """Name the prompts of a data flag by its paths at the run's first start, and let the run record those."""
    first = located(run.resumes and _moved.first_value(flag, run.path)) or paths
    run.first_paths[flag] = first
    if first == paths:
        return prompts
    starts: dict[str, str] = {}
    for now, before in zip(_without_splits(paths), _without_splits(first), strict=False):
        starts |= {os.path.join(now, ""): os.path.join(before, "")} if os.path.isdir(now) else {now: before}

    def renamed(prompt: Prompt) -> Prompt:
        start = max((path for path in starts if prompt.prompt_id.startswith(path)), key=len, default="")
        if not start or prompt.prompt_id != prompt.source:
            return prompt
        return compacted(replace(prompt, prompt_id=starts[start] + prompt.prompt_id.removeprefix(start)))

    return [*map(renamed, prompts)]


def _without_splits(paths: str) -> list[str]:
    return [path.strip().partition("::")[0] for path in paths.split(",")]
