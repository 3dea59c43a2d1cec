"""Find the reason in a judge's reply, for the records and the page."""

from __future__ import annotations

from collections.abc import Mapping

from raft.rewards.judges.judge import after_thoughts, as_object

MAX_CHARACTERS = 4000


def reason_in(reply: str, criteria: Mapping[str, str] | None = None) -> str:
    """Return the field ``reason``, or that of each of the criteria by label, or else the reply without its thoughts."""
    fields = as_object(text := after_thoughts(reply))
    parts = [(name, fields.get(label)) for label, name in (criteria or {}).items()]
    lines = [f"{name[:80]} \u2014 {one['reason']}" for name, one in parts if isinstance(one, dict) and "reason" in one]
    text = str("\n".join(lines) or fields.get("reason", text)).strip().encode(errors="replace").decode()
    return text[:MAX_CHARACTERS] + "\N{HORIZONTAL ELLIPSIS}" * (len(text) > MAX_CHARACTERS)
