"""Tell the help that is meant to move a model far from a file of a few written responses. Does not import torch."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any

from raft.data.files.values import FORMATS, suffix_of
from raft.rewards.references import texts_of

TEACHERS = ("candidates", "sampling_system", "sampling_examples")


def names_file(text: str) -> bool:
    """Whether a value of ``--candidates`` names a file of rows, and not a model or another kind of sampler."""
    path = re.sub(r"^[\w.-]+=", "", text)
    is_other_kind = ":" in path and not os.path.isfile(path)
    return suffix_of(path) in FORMATS and not is_other_kind and not os.path.isdir(path)


def teacher_in(flags: Mapping[str, Any]) -> str | None:
    """Name a flag that gives the run a teacher, if there is one."""
    others = {"candidates": [text for text in texts_of(flags.get("candidates")) if not names_file(text)]}
    return next(filter({**flags, **others}.get, TEACHERS), None)
