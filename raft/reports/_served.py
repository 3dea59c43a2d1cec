"""The sentences of an evaluation about servers that follow a run."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any


def served_remarks(report: Mapping[str, Any]) -> Iterator[str]:
    """Say for each server how it differs from the run, or that it does not."""
    for name, served in report.get("served", {}).items():
        run, count = served["run"], served["num_prompts"]
        if served["num_same"] is not None:
            yield f"{name} gives the same response as {run} to {served['num_same']} of {count} prompts."
        for finding in served["findings"]:
            yield f"warning: if {name} serves {run}: {finding}"
        if not served["findings"]:
            yield f"Found no difference in how {name} reads the {count} prompts of {run}, decodes, or ends responses."
