"""The tables that compare several models on the same prompts, for `raft evaluate` and for the page of `raft report`.

:func:`score_table` has a row for each model, with the settings in which their runs differ, its score, and the paired
difference to the first model. :func:`field_table` has precision, recall and F1 for each field of ``rule:json``.

The *metric* ranks the models: ``F1``, ``accuracy`` or ``reward``. An *entry* has one model's figures, as under
``models`` in evaluation.json.
"""

import os
import re
import zlib
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import permutations
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from raft.algorithms.loop.metrics import extraction_scores
from raft.core.errors import UserError
from raft.core.terminal import without_passwords
from raft.evaluation.changes import Pair, change_in_metric
from raft.evaluation.document import Table
from raft.evaluation.verdict.comparison import Sources
from raft.functional.field_counts import F1, MEASURES, Counts, total
from raft.rollout.samples import Sample, accuracy_interval, reward_interval
from raft.runs import upgrade
from raft.runs.config_file import was_derived
from raft.runs.stored_run import parent_run, paths_in, settings_of

Entry = Mapping[str, Any]

METRICS = ("accuracy", "reward", F1)
_MAX_FIELDS = 200  # fields to list; the references can have more if their keys are data, such as names
_MAX_UNKNOWN_FIELDS = 5  # fields to list that occur in responses but in no reference
_MAX_PRINTED_FIELDS = 30
_MAX_CELL = 40  # characters of a setting or of a field's name
# These flags say where a run's files go, what it records, or which file its other settings came from.
_BOOKKEEPING = re.compile(
    r"\w+_dir|resume|origins|changed_inputs|task|skip|report_to|run_name|write_in_background|(save|logging)_\w+"
)


def main_metric(samples_by_model: Sequence[Sequence[Sample]], sources: Sources) -> str:
    """Choose the metric: F1 if that is the reward, else the accuracy if every model has one, else the reward."""
    if sources.rank_by_f1([sample for samples in samples_by_model for sample in samples]):
        return F1
    have_verdicts = all(any(sample.correct is not None for sample in samples) for samples in samples_by_model)
    return "accuracy" if have_verdicts else "reward"


def scores(samples: Sequence[Sample]) -> dict[str, Any]:
    """Summarise one sample per prompt. A *scored* sample has a reward, and a *checked* one has a checker's verdict."""
    verdicts = [sample.correct for sample in samples if sample.correct is not None]
    rewards = [sample.reward for sample in samples if sample.reward is not None]
    return {
        "num_prompts": len(samples),
        "num_scored": len(rewards),
        "num_checked": len(verdicts),
        "num_correct": sum(verdicts) if verdicts else None,
        "accuracy": fmean(verdicts) if verdicts else None,
        "accuracy_ci95": accuracy_interval(samples),
        "reward": fmean(rewards) if rewards else None,
        "reward_ci95": reward_interval(samples),
        **(extraction_scores(samples) or dict.fromkeys([*MEASURES, "F1_ci95"])),
    }


def differences(pairs: Sequence[Pair]) -> dict[str, Any]:
    """Return an entry's paired difference in each metric."""
    return {f"{metric}_difference": difference(change_in_metric(metric, pairs).figures()) for metric in METRICS}


def difference(figures: Entry) -> dict[str, Any] | None:
    """Reduce the result of ``Change.figures`` to the difference and its interval; None if no prompt was paired."""
    if not figures["num_prompts"]:
        return None
    return {"mean": figures["difference"], "ci95": figures["ci95"], "num_prompts": figures["num_prompts"]}


def score_table(models: Sequence[Entry], metric: str, *, shows_details: bool = True) -> Table:
    """Lay out the models' scores. With ``shows_details``, add their settings and the lengths of their responses."""
    form = number_format(metric)
    scale, signed_form, unit = (100, "+.1f", " (points)") if metric == "accuracy" else (1, "+.3f", "")
    flags = [*dict.fromkeys(flag for model in models for flag in model["settings"])] if shows_details else []
    extras = {"accuracy": ("accuracy", ".1%")} if metric == F1 else {}  # the key and the format, by column title
    if shows_details and "length" in models[0]:
        extras |= {"cut off": ("cut_off_share", ".1%"), "tokens": ("length", ".1f")}
    paired_titles = [f"difference{unit}", "95% interval"] if len(models) > 1 else []
    rows = [["model", *flags, metric, "95% interval", *paired_titles, *extras]]
    for model in models:
        row = [model["name"], *(model["settings"].get(flag, "-") for flag in flags)]
        row += [number_text(model[metric], form), interval_text(model[f"{metric}_ci95"], form)]
        if change := model[f"{metric}_difference"]:
            bounds = [scale * bound for bound in change["ci95"] or ()]
            row += [number_text(scale * change["mean"], signed_form), interval_text(bounds, signed_form)]
        else:
            row += [""] * len(paired_titles)
        rows.append([*row, *(number_text(model[key], extra_form) for key, extra_form in extras.values())])
    return Table(rows)


def number_format(metric: str) -> str:
    """Return the format specification of a metric."""
    return ".1%" if metric == "accuracy" else ".3f"


def number_text(value: float | None, form: str) -> str:
    """Format a figure, or a dash if it is unknown."""
    return "-" if value is None else format(value, form)


def interval_text(bounds: Sequence[float] | None, form: str) -> str:
    """Format an interval, or a dash if there is none."""
    return f"{bounds[0]:{form}} to {bounds[1]:{form}}" if bounds else "-"


class _Setting(NamedTuple):
    """A run's value of one flag. In ``identity``, digests replace paths, so that two paths to one file are equal."""

    text: str
    identity: str
    is_chosen: bool


def differing_settings(runs: Sequence[Path | None]) -> list[dict[str, str]]:
    """List each run's values of the flags in which the runs differ. A model without a run, None, has no values.

    A flag counts only if a user chose it for one of the runs, because other values merely follow from flags or from
    the data. It must also differ between runs of the same command: SFT and RAFT differ in nearly everything.
    """
    settings_by_run = [_settings(run) if run else {} for run in runs]
    commands = [settings.get("command") for settings in settings_by_run]
    shown: list[dict[str, str]] = [{} for _ in runs]
    for flag in dict.fromkeys(flag for settings in settings_by_run for flag in settings):
        values = {i: settings[flag] for i, settings in enumerate(settings_by_run) if flag in settings}
        if not any(
            one.is_chosen and one.identity != other.identity and (flag == "command" or commands[i] == commands[j])
            for (i, one), (j, other) in permutations(values.items(), 2)
        ):
            continue
        texts = {value.identity: value.text for value in values.values()}
        num_alike = Counter(texts.values())
        for i, value in values.items():
            text = texts[value.identity]
            if num_alike[text] > 1:  # such as a data file that has grown between two runs
                text += f" #{zlib.crc32(ascii(value.identity).encode()) % 0x10000:04x}"
            shown[i][flag] = text
    return shown


def _settings(run: Path) -> dict[str, _Setting]:
    """Read a run's command and flags; {} if its records are corrupt."""
    with suppress(UserError, OSError):
        stored, environment = settings_of(run), upgrade.environment(run)
        command = environment.get("command")
        settings = {"command": _Setting(command, command, is_chosen=True)} if isinstance(command, str) else {}
        for flag, value in stored.items():
            if _BOOKKEEPING.fullmatch(flag):
                continue
            text = identity = format_setting(value)
            for _, path in paths_in({flag: value}):
                if recorded := environment.get("paths", {}).get(path):
                    text = text.replace(path, parent_run(Path(os.path.normpath(path))).name or path)
                    identity = identity.replace(path, recorded.get("digest") or recorded["model"]["weights"])
            settings[flag] = _Setting(_shortened(text) or "none", identity, not was_derived(stored, flag))
        return settings
    return {}


def format_setting(value: Any) -> str:
    """Format a setting as on the command line, without the secrets in an address."""
    if isinstance(value, list):
        return ", ".join(map(format_setting, value))
    if isinstance(value, float):
        return f"{value:g}"
    return str(value).lower() if isinstance(value, bool) or value is None else without_passwords(str(value))


def _shortened(text: str) -> str:
    return text if len(text) <= _MAX_CELL else text[:_MAX_CELL] + "..."


def field_scores(counts_by_response: Sequence[Mapping[str, Counts] | None]) -> dict[str, Any]:
    """Return an entry's ``fields``, and its ``unknown_fields``: those that responses have, but no reference."""
    by_name = defaultdict[str, list[Counts]](list)
    for fields in counts_by_response:
        for name, counts in (fields or {}).items():
            by_name[name].append(counts)
    totals = {name: total(counts) for name, counts in by_name.items()}
    known = Counter({name: counts.num_expected for name, counts in totals.items() if counts.num_expected})
    unknown = Counter({name: counts.num_given for name, counts in totals.items() if not counts.num_expected})
    return {
        "fields": {name: _figures(totals[name]) for name in _most_frequent(known, _MAX_FIELDS)},
        "all_fields": _figures(total(totals.values())) if known else None,
        "unknown_fields": dict(unknown.most_common(_MAX_UNKNOWN_FIELDS)),
    }


def _figures(counts: Counts) -> dict[str, float]:
    return {measure: counts.score(measure) for measure in MEASURES} | counts._asdict()


def _most_frequent(counts: Counter[str], limit: int) -> list[str]:
    """Choose the ``limit`` most frequent names, in their original order."""
    frequent = dict(counts.most_common(limit))
    return [name for name in counts if name in frequent]


def field_table(models: Sequence[Entry]) -> Table | None:
    """Lay out precision, recall and F1 of the most frequent fields, and of all; None if no field was counted."""
    if not all(model["all_fields"] for model in models):
        return None

    def row(name: str, figures: Sequence[Entry | None]) -> list[str]:
        cells = ["{precision:.3f} / {recall:.3f} / {F1:.3f}".format(**model) if model else "-" for model in figures]
        return [_shortened(name), str(max(model["num_expected"] for model in figures if model)), *cells]

    counts = Counter({name: field["num_expected"] for model in models for name, field in model["fields"].items()})
    rows = [["precision / recall / F1", "values", *(model["name"] for model in models)]]
    for name in _most_frequent(counts, _MAX_PRINTED_FIELDS):
        rows.append(row(name, [model["fields"].get(name) for model in models]))
    return Table([*rows, row("all fields", [model["all_fields"] for model in models])])


def field_table_of(responses: Mapping[str, Sequence[Sample]]) -> Table | None:
    """Build the :func:`field_table` from each model's responses, by its name."""
    counts = {name: [sample.field_counts for sample in samples] for name, samples in responses.items()}
    return field_table([{"name": name, **field_scores(model_counts)} for name, model_counts in counts.items()])
