"""Screen output of the drift watch. Model output is untrusted: control characters are escaped."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

MAX_ALARMS = 6  # that raft drift describes; drift.json contains all
MAX_IN_LINE = 2
LEARNED = "the model is learning what the checker favours"


def printable(text: str) -> str:
    """Escape line breaks, control characters and invisible characters."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def one_line(report: Mapping[str, Any]) -> str:
    """Name the most important alarms of an iteration, and offer a rule against a new one; empty without alarms."""
    if not report["alarms"]:
        return ""
    offers = (alarm for alarm in report["alarms"] if alarm["rule"] and not alarm.get("by_checker"))
    new = next((alarm for alarm in offers if alarm["first_iteration"] == report["iteration"]), None)
    offer = f". If {_name(new)} is unwanted: {printable(new['rule']['command'])}" if new else ""
    return f"drift: {_spread(report['alarms'], new)}{offer}"


def _spread(alarms: Sequence[Mapping[str, Any]], new: Mapping[str, Any] | None = None) -> str:
    """Name the first alarms. What a checker favours never hides a ``new`` alarm, or else one of another reward."""
    shown, num_others = [*alarms[:MAX_IN_LINE]], len(alarms) - MAX_IN_LINE
    needed = new or next((alarm for alarm in alarms if not alarm.get("by_checker")), None)
    if needed and needed not in shown:
        shown[-1] = needed
    is_learning = all(alarm.get("by_checker") for alarm in shown)
    parts = [
        f"{_name(alarm)} {alarm['share_start']:.0%} -> {alarm['share_now']:.0%}"
        + " of responses" * (i == 0)
        + " (the checker favours it)" * (bool(alarm.get("by_checker")) and not is_learning)
        for i, alarm in enumerate(shown)
    ]
    parts += [f"{num_others} more (see raft drift)"] if num_others > 0 else []
    return f"{LEARNED}: " * is_learning + ", ".join(parts)


def describe(report: Mapping[str, Any]) -> str:
    """Describe the alarms of an iteration, new ones in full; empty without alarms."""
    new = [alarm for alarm in report["alarms"] if alarm["first_iteration"] == report["iteration"]]
    old = [alarm for alarm in report["alarms"] if alarm["first_iteration"] != report["iteration"]]
    lines = [line for alarm in new[:MAX_ALARMS] for line in _alarm(alarm)]
    if len(new) > MAX_ALARMS:
        lines.append(f"drift: {len(new) - MAX_ALARMS} more alarms in drift.json")
    if old:
        lines.append("drift, continued: " + _listed([f"{_name(alarm)} {alarm['share_now']:.0%}" for alarm in old]))
    return "\n".join(lines)


def summary_lines(drift: Mapping[str, Any]) -> list[str]:
    """Summarise the alarms at the end of a run in one line; no line without alarms."""
    if not drift["iterations"]:
        return []
    return [f"drift up to iteration {drift['iterations'][-1]}: {_spread(drift['alarms'])}"]


def _listed(texts: list[str], limit: int = MAX_ALARMS) -> str:
    return ", ".join(texts[:limit]) + (", ..." if len(texts) > limit else "")


def _name(row: Mapping[str, Any]) -> str:
    feature = printable(row["feature"])
    return feature if row["kind"] == "shape" else f"{row['kind']} '{feature}'"


def _alarm(alarm: Mapping[str, Any]) -> list[str]:
    lines = [
        f"drift: {_name(alarm)} in {alarm['share_now']:.1%} of responses ({alarm['share_start']:.1%} at the start), "
        f"{alarm['selection_ratio']:.1f}x over-selected (p {alarm['p']:.1g})"
    ]
    if others := dict.fromkeys(name for _, name in alarm["also"] if name != alarm["feature"]):
        lines.append("  in the same responses: " + _listed([f"'{printable(name)}'" for name in others], 5))
    if alarm["examples"]:
        lines.append(f"  example: {printable(alarm['examples'][0]['excerpt'])}")
    if alarm.get("by_checker"):
        lines.append(f"  {LEARNED}")
    elif rule := alarm["rule"]:
        lines.append(
            f"  if it is unwanted: {printable(rule['command'])}   (discards {rule['discards_now']:.1%} of responses "
            f"now, {rule['discards_start']:.1%} at the start)"
        )
    return lines


def table(report: Mapping[str, Any]) -> str:
    """Format the alarms and the other increased features, one per line."""
    lines = [f"{'':<6}{'start':>7}{'now':>7}{'ratio':>7}{'at least':>9}{'selected':>9}{'prompts':>8}{'p':>8}  feature"]
    for mark, rows in (("ALARM", report["alarms"]), ("", report["risen"])):
        for row in rows:
            selection_ratio = f"{row['selection_ratio']:.2f}" if row["selection_ratio"] is not None else "-"
            p = f"{row['p']:.1g}" if row["p"] is not None else "-"
            lines.append(
                f"{mark:<6}{row['share_start']:>7.1%}{row['share_now']:>7.1%}{row['ratio']:>7.2f}{row['ratio_low']:>9.2f}"
                f"{selection_ratio:>9}{row['num_prompts']:>8}{p:>8}  {_name(row)}"
            )
    return "\n".join(lines)
