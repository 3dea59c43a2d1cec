"""Check that reward sources exist, without loading them; does not import torch."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from raft.core.errors import UserError
from raft.endpoints.http_client import check_reachable
from raft.models.pretrained import check_model_available
from raft.rewards.builtin_rules import load_rule, start_rule
from raft.rewards.functions.registered import load_function
from raft.rewards.spec import FILE_OPTIONS, RewardSpec, suggest_target


def check_sources_exist(specs: Sequence[RewardSpec], *, base: str | None = None, connects: bool = True) -> None:
    """Raise UserError for a missing source, a server that does not answer, or a missing base model of an adapter.

    Args:
        base: of adapters whose source does not name another; None: the one that they record.
        connects: whether servers must answer.
    """
    for spec in specs:
        for option in FILE_OPTIONS:
            if (file := spec.options.get(option)) and not Path(file).is_file():
                raise UserError(f"{spec.flag}: file not found: {file}.")
        if spec.kind == "rule":
            rule = load_rule(spec.target, spec.options, spec.flag)
            if connects:
                start_rule(rule, spec.flag)
        elif spec.kind == "function":
            load_function(spec.target, spec.flag)
        elif spec.kind in ("remote", "llm"):
            if connects:
                check_reachable(spec.target, spec.flag)
        elif spec.kind == "model":
            if not Path(spec.target).is_dir() and (hint := suggest_target(spec.target)):
                raise UserError(f"{spec.flag}: directory not found: {spec.target}; {hint}.")
            check_model_available(spec.target, spec.flag, base=spec.options.get("base", base))
