"""A run's verdict for its readers: the screen, the page, the model card, `raft merge` and `raft push`."""

from __future__ import annotations

import math
import re
import shlex
import textwrap
from collections.abc import Mapping
from itertools import count
from pathlib import Path
from typing import Any

from raft.core import json_file
from raft.core._choices import was_derived
from raft.core.errors import UserError
from raft.core.terminal import visible, without_passwords
from raft.reports._verdict.remedies import remedy_for
from raft.reports.metrics_log import number, read_metrics
from raft.reports.verdict import Verdict, verdict_of_run
from raft.runs._stored_run import run_around, settings_of

_CARD_WARNING = "> **Warning:** "
_INITIAL = "the model that the run started from"
_RATE_FACTOR = 5  # by which a repeated run changes a fixed learning rate
_MORE_TIME = 3  # times the minutes that a run has taken
_IN_MEMORY = re.compile(r"\b(python|__main__):\w")  # in config.yaml: rows and functions that only a Python caller has


def verdict_advice(run: Path, summary: Mapping[str, Any], verdict: Verdict) -> dict[str, str]:
    """Name the ``model`` to use and the next ``command`` with its ``purpose``, for the run where it is now."""
    settings = settings_of(run)
    model = str(run / verdict["use"])
    if verdict["use"] == "initial":
        name = settings.get("model_name_or_path")
        model = f"{without_passwords(str(name))}, {_INITIAL}" if name else _INITIAL
    purpose, arguments = _next_command(run, summary, verdict, settings)
    return {"model": model, "purpose": purpose, "command": shlex.join(["raft", *map(str, arguments)])}


def screen_verdict(run: Path, summary: Mapping[str, Any]) -> str:
    """Format the last lines that a run prints. The command has a line of its own, to be copied."""
    verdict = summary["verdict"]
    advice = verdict_advice(run, summary, verdict)
    sentences = " ".join(filter(None, [f"{outcome_label(verdict)}.", verdict["finding"], *verdict["notes"]]))
    indent = " " * len("verdict: ")
    lines = textwrap.wrap(f"verdict: {sentences}", 110, subsequent_indent=indent, break_on_hyphens=False)
    if verdict["warning"] and verdict["outcome"] != "better":  # the first sentence has the costs of a better model
        lines.append(f"warning: {short_warning(verdict, str(run / 'final'))}")
    lines += [f"use:     {advice['model']}", f"next:    {advice['purpose']}:", f"{indent}{advice['command']}"]
    return visible("\n".join(lines))


def outcome_label(verdict: Verdict) -> str:
    """Name the outcome, which never reads as a plain gain if it has a cost."""
    has_cost = verdict["outcome"] == "better" and (verdict.get("costs") or verdict.get("warning"))
    label = f"{verdict['outcome']} {verdict['scope']}" if verdict.get("scope") else str(verdict["outcome"])
    return f"{label}, at a cost" if has_cost else label


def short_warning(verdict: Verdict, final: str) -> str:
    """Warn of a loss next to the verdict, which has the figures; ``final`` names the last model."""
    if verdict["outcome"] == "unknown" and not verdict.get("fallen_judges"):
        return f"{final} seems to be worse than {_INITIAL}"
    respect = "" if verdict["outcome"] == "worse" else "in some respects, "
    return f"{respect}{final} is worse than {_INITIAL}"


def card_verdict(verdict: Verdict, name: str) -> str:
    """Format the paragraph for the card of ``final/`` or ``best/``. It names no path, because cards are published."""
    if warning := _warning_for(verdict, name):
        notes = f"**Verdict on the run's last model: {outcome_label(verdict)}.** {' '.join(verdict['notes'])}"
        return f"{card_warning(warning)}\n\n{notes}".rstrip()
    model = _INITIAL if verdict["use"] == "initial" else f"its {verdict['use']}/"
    use = f"The run recommends {model}."
    if verdict["use"] == name:
        use = "This is the model to use." if name == "best" else ""
    subject = "Verdict" if name == "final" else "Verdict on the run's last model"
    opening = f"**{subject}: {outcome_label(verdict)}.**"
    return " ".join(filter(None, [opening, verdict["finding"], *verdict["notes"], use]))


def card_warning(warning: str) -> str:
    """Format a warning as the line of a model card that :func:`loss_warning` finds again."""
    return _CARD_WARNING + " ".join(warning.split())


def loss_warning(model: Path) -> str | None:
    """Return the warning of the run that trained the model in this directory, if the run ended with a loss.

    A model that has left its run, such as a merged one, has the warning in its card.
    """
    model = model.resolve()
    run = run_around(model)
    try:
        if run != model and (run / "summary.json").is_file():
            verdict = verdict_of_run(run, json_file.read_object(run / "summary.json"))
            return _warning_for(verdict, model.name) if verdict else None
    except UserError:
        pass  # corrupt records must not keep the user from an intact model
    card = model / "README.md"
    lines = card.read_text(encoding="utf-8", errors="replace").splitlines() if card.is_file() else []
    warnings = (line.removeprefix(_CARD_WARNING) for line in lines if line.startswith(f"{_CARD_WARNING}Training made"))
    return next(warnings, None)


def _warning_for(verdict: Verdict, name: str) -> str | None:
    """Return the run's warning, unless ``name`` is the earlier model that the verdict recommends instead."""
    if not verdict.get("warning") or name == verdict["use"] == "best":
        return None
    return str(verdict["warning"])


def _next_command(
    run: Path, summary: Mapping[str, Any], verdict: Verdict, settings: Mapping[str, Any]
) -> tuple[str, list[object]]:
    """Return the purpose and the arguments of the command that takes the verdict's next step."""
    step = verdict["next_step"]
    run = run.absolute() if str(run).startswith("-") else run  # it would be read as a flag
    if step == "compare":
        return _blind_comparison(run, verdict, settings)
    if step in ("chat", "repeat", "evaluate-reward"):
        return _trial_or_repetition(run, verdict, settings)

    command = "ppo" if "gae_lambda" in settings else "align"
    if step == "counter_costs":
        first = remedy_for(verdict["costs"][0], settings)  # the gravest; other costs often follow from it
        if first.flags and _is_repeatable(settings):
            return f"train again, and {first.action}", _repetition(run, command, [*first.flags])
        return f"{first.text}. To see what changed in the responses", ["drift", run]
    if step == "longer" and verdict["use"] == "final" and not _is_repeatable(settings):
        flag = "max_minutes" if was_derived(settings, "num_raft_iteration") else "a higher num_raft_iteration"
        return f"call again with resume=True and {flag}, or try the trained model", ["chat", run / "final"]
    if _is_repeatable(settings):
        if step == "longer":
            return _longer_run(run, command, summary, settings)
        if step == "probe" and command == "align":
            return "find out what would help", ["probe", "--config", run / "config.yaml"]
        if step in ("smaller_steps", "larger_steps") and (flags := _step_flags(run, settings, step == "larger_steps")):
            return f"train again with {step.replace('_', ' ')}", _repetition(run, command, flags)
    return "see what changed in the responses", ["drift", run]


def _blind_comparison(run: Path, verdict: Verdict, settings: Mapping[str, Any]) -> tuple[str, list[object]]:
    trained = run / ("best" if verdict["use"] == "best" else "final")
    models = [without_passwords(str(settings.get("model_name_or_path"))), trained]
    flags = ["--dataset_path", "NEW_PROMPTS", "--num_rows", 40, "--blind", run / "blind.csv"]
    return "read both models' answers to new prompts, without their names", ["compare", *models, *flags]


def _trial_or_repetition(run: Path, verdict: Verdict, settings: Mapping[str, Any]) -> tuple[str, list[object]]:
    """Repeat a run with the ``flags`` of its verdict. Without any, try its model."""
    model, flags = run / ("best" if verdict["use"] == "best" else "final"), verdict.get("flags") or {}
    if (minutes := flags.get("max_minutes")) and not _is_in_memory(settings) and (run / "checkpoints").is_dir():
        return "train on", [verdict["command"], "--output_dir", run, "--resume", "--max_minutes", f"{minutes:g}"]
    if flags and not _is_in_memory(settings):
        changed = " and ".join(f"--{name} {value:g}" for name, value in flags.items() if value != settings.get(name))
        arguments: list[object] = [part for name, value in flags.items() for part in (f"--{name}", value)]
        return f"train again with {changed}", _repetition(run, verdict["command"], arguments)
    again = f"call again with {', '.join(f'{name}={value}' for name, value in flags.items())}, or " * bool(flags)
    if verdict.get("command") == "reward":
        return f"{again}test it on other pairs", ["evaluate-reward", "--reward", model, "--dataset_path", "PAIRS"]
    return f"{again}try the trained model", ["chat", model]


def _longer_run(
    run: Path, command: str, summary: Mapping[str, Any], settings: Mapping[str, Any]
) -> tuple[str, list[object]]:
    """Extend a run from its last checkpoint, or repeat it if it has none or was stopped."""
    can_resume = (run / f"checkpoints/{summary['num_iterations']:06d}").is_dir() and not summary.get("stopped")
    seconds, prompts = number(summary.get("seconds", {}).get("total")), summary.get("prompts", {})
    has_unused = prompts.get("num_drawn", 0) < prompts.get("num_available", 0)
    is_open = was_derived(settings, "num_raft_iteration") and not number(settings.get("max_steps")) > 0
    if can_resume and has_unused and is_open and seconds > 0:
        minutes = math.ceil(_MORE_TIME * seconds / 60)
        purpose = f"train on, for {minutes} minute{'s' * (minutes > 1)} in all"
        return purpose, [command, "--output_dir", run, "--resume", "--max_minutes", minutes]
    flags: list[object] = ["--num_raft_iteration", 2 * settings["num_raft_iteration"]]
    if number(settings.get("max_steps")) > 0:
        flags += ["--max_steps", 2 * settings["max_steps"]]
    if number(settings.get("max_minutes")) > 0:
        if summary["num_iterations"] < settings["num_raft_iteration"]:  # it has iterations left
            flags = flags[2:]
        flags += ["--max_minutes", f"{2 * settings['max_minutes']:g}"]
    if can_resume:
        return "continue for twice as long", [command, "--output_dir", run, "--resume", *flags]
    return "train again for twice as long", _repetition(run, command, flags)


def _is_repeatable(settings: Mapping[str, Any]) -> bool:
    """Whether a command line can repeat the run from its config.yaml."""
    return isinstance(settings.get("num_raft_iteration"), int) and not _is_in_memory(settings)


def _is_in_memory(settings: Mapping[str, Any]) -> bool:
    return any(_IN_MEMORY.search(str(value)) for value in settings.values())


def _step_flags(run: Path, settings: Mapping[str, Any], is_larger: bool) -> list[object]:
    """Return the flags that change the step size: the rates, and their target if the run adapted them."""
    rows = read_metrics(run / "metrics.jsonl").iterations.values()
    if any(row.get("step_size/target") is not None for row in rows):
        factors = {"target_step": 2.0}
        if not was_derived(settings, "learning_rate"):  # a derived rate follows the target
            factors["learning_rate"] = 2.0
    else:
        factors = dict.fromkeys(("learning_rate", "switch_learning_rate"), _RATE_FACTOR)
    flags: list[object] = []
    for name, factor in factors.items():
        if (value := number(settings.get(name))) > 0:
            flags += [f"--{name}", f"{value * factor if is_larger else value / factor:.3g}"]
    return flags


def _repetition(run: Path, command: str, flags: list[object]) -> list[object]:
    """Return the arguments that repeat a run with other flags, in a directory that does not exist yet."""
    named = run.resolve() if run.name in ("", "..") else run
    candidates = (named.with_name(f"{named.name}_{attempt}") for attempt in count(2))
    output = next(path for path in candidates if not path.exists())
    return [command, "--config", run / "config.yaml", *flags, "--output_dir", output]
