"""The HTML report: one self-contained file that works offline and treats all texts of a run as untrusted.

The data is embedded as compressed JSON in base64, which contains no HTML. The page's script inserts it as text nodes
only. As a second barrier, a content security policy allows only this script and style, by hash, blocks all connections
and forbids parsing strings as HTML.

This module collects that data, and the scripts next to it draw the page. ``Records`` gives access to one run's files.
A *group* is all responses to one prompt in one iteration. An *alarm* reports a text feature, such as a phrase, that has
spread in the training samples. A *cost* is a regression, such as more repetition.
"""

import base64
import hashlib
import html
import json
import math
import re
import time
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from importlib import resources
from pathlib import Path
from typing import Any

from raft import __version__
from raft.core.progress import tqdm
from raft.core.terminal import LOG_FILE, without_passwords
from raft.evaluation.charts import charts
from raft.evaluation.examples import cost_cards, examples_of, shortened
from raft.evaluation.page.measurements import find_measurements
from raft.evaluation.page.records import (
    MAX_CRITERION,
    FileSamples,
    Group,
    Prompt,
    Records,
    Row,
    clipped,
    first_within,
    lacks_index,
    read_alarms,
    read_file_samples,
    read_risen,
    read_runs,
    rounded,
)
from raft.evaluation.page.run_comparison import compare_algorithms, compare_fields, compare_runs, same_rewards
from raft.evaluation.page.summary import (
    FACT_LABELS,
    RESULT_LABELS,
    alarm_count,
    comparison_table,
    facts,
    headline,
    results,
    verdict_box,
)
from raft.evaluation.unsolved import UNSOLVED_OF_RUN, advice_on_unsolved, column_text, latest_unsolved
from raft.functional.statistics import MIN_PAIRS, evenly_spaced
from raft.rewards.source import CUT_OFF
from raft.rollout.samples import Sample
from raft.runs.files import json_safe, write_text

SCRIPTS = ("format.js", "charts.js", "tables.js", "samples.js", "headline.js", "evaluation.js", "page.js")

MEGABYTE = 1_000_000
CHARACTERS_PER_BYTE = 3.5  # upper bound of the compression of model responses, after base64
MAX_POINTS = 600  # of a curve over optimizer steps
MAX_ITERATIONS = 200  # iterations whose sample texts the page includes
MAX_ALARMS = 100
MAX_LOG_CHARACTERS = 100_000
MAX_MERGED = 8  # features that are named next to an alarm
MAX_ATTEMPTS = 8  # to shrink the page to its limit

Texts = dict[str, dict[int, FileSamples]]  # "samples" (training) or "held_out" -> iteration -> its samples


def write_page(paths: Sequence[str | Path], output: Path | None = None, *, max_megabytes: float = 4.0) -> Path:
    """Write the report of some runs atomically.

    Args:
        paths: run directories; the others are compared with the first.
        output: the file; None: report.html in the first run directory.
        max_megabytes: maximum size; sample texts beyond it are omitted, which the page reports.

    Raises:
        UserError: if a directory is not a run directory, or if it contains an invalid file.
    """
    runs = read_runs(paths)
    output = output or runs[0].path / "report.html"
    write_text(output, build_page(runs, max_megabytes=max_megabytes))
    return output


def build_page(runs: Sequence[Records], *, max_megabytes: float = 4.0, version: str = "") -> str:
    """Build the page, omitting sample texts until it has at most ``max_megabytes``.

    Args:
        version: set by ``raft watch``. The page then polls that server for a newer version.
    """
    limit = max_megabytes * MEGABYTE
    base_data = _overview(runs) | {"live": version}
    texts = [_read_texts(run, limit * CHARACTERS_PER_BYTE / len(runs)) for run in runs]
    # The compressed size is known only after rendering, so shrink the fraction of the texts until the page fits.
    smallest_size = len(render(base_data | laid_out(texts, 0.0)))  # with as few texts as possible
    fraction, page = 1.0, ""
    for _ in range(MAX_ATTEMPTS):
        page = render(base_data | laid_out(texts, fraction))
        if len(page) <= limit or len(page) <= smallest_size:
            break
        fraction *= 0.95 * max(0.0, limit - smallest_size) / (len(page) - smallest_size)  # aims 5% below the limit
    return page


def render(data: Mapping[str, Any]) -> str:
    """Fill the template with data, script and style."""
    script = "\n".join(_read_asset(name) for name in SCRIPTS)
    style = _read_asset("style.css")
    connections = "'self'" if data.get("live") else "'none'"
    policy = (
        f"default-src 'none'; connect-src {connections}; script-src '{_digest(script)}'; style-src '{_digest(style)}'; "
        "img-src data:; base-uri 'none'; form-action 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    )
    title = html.escape(data["title"])
    values = {"POLICY": policy, "TITLE": title, "STYLE": style, "SCRIPT": script, "DATA": _packed(data)}
    # A single pass, so that a placeholder such as %%DATA%% inside a value is not replaced.
    return re.sub(r"%%(\w+)%%", lambda placeholder: values[placeholder[1]], _read_asset("template.html"))


def _packed(data: Mapping[str, Any]) -> str:
    """Encode as JSON, compress with raw deflate, and encode in base64."""
    text = json.dumps(data, ensure_ascii=True, allow_nan=False, separators=(",", ":"))
    return base64.b64encode(zlib.compress(text.encode("ascii"), level=6, wbits=-zlib.MAX_WBITS)).decode("ascii")


def _read_asset(name: str) -> str:
    return (resources.files("raft.evaluation.page") / name).read_text(encoding="utf-8")


def _digest(text: str) -> str:
    """Hash a script or style for the content security policy."""
    return "sha256-" + base64.b64encode(hashlib.sha256(text.encode("utf-8")).digest()).decode("ascii")


def imprint(title: str) -> dict[str, Any]:
    """Return the data that every page has: its title, the toolkit's version and the current time."""
    return {"title": title, "version": __version__, "made": time.strftime("%Y-%m-%d %H:%M", time.gmtime()) + " UTC"}


def _overview(runs: Sequence[Records]) -> dict[str, Any]:
    """Collect all data except the texts of the samples."""
    title = " \N{MIDDLE DOT} ".join(run.name for run in runs) if len(runs) <= 4 else f"{len(runs)} runs"
    measurements = find_measurements(runs)
    data = imprint(title) | {
        "runs": [describe(run) for run in runs],
        "labels": {"results": RESULT_LABELS, "facts": FACT_LABELS},
        "comparison": compare_runs(runs, measurements),
        "fields": compare_fields(runs, measurements),
        "same_rewards": same_rewards(runs),
        "methods": compare_algorithms(runs),
        "min_pairs": MIN_PAIRS,
        "charts": [asdict(chart) for chart in charts(_chartable_keys(runs))],
    }
    safe: dict[str, Any] = json_safe(data)
    return safe


def describe(run: Records) -> dict[str, Any]:
    """Collect the settings, results, alarms and metrics of a run."""
    alarms = read_alarms(run)
    config = run.path / "config.yaml"
    return {
        "name": run.name,
        "exported": sorted(int(path.name) for path in run.path.glob("exports/*") if path.name.isdecimal()),
        "command": run.command,
        "finished": bool(run.summary),
        "headline": headline(run),
        "labels": [asdict(label) for label in run.labels],
        "verdict": verdict_box(run),
        "examples": examples_of(run.summary),
        "unsolved": _unsolved_list(run),
        "best_iteration": run.summary.get("best_iteration"),
        "facts": facts(run),
        "results": results(run),
        "measures": comparison_table(run.balance, skills=_skills(run)) if run.pairs else None,
        "costs": cost_cards(run.balance),
        "alarms": _latest_alarms(alarms),
        "num_alarms": alarm_count(alarms),
        "watched": bool(run.drift_files()),  # whether the run looked for alarms
        "risen": read_risen(run),  # features that have spread without raising an alarm
        "iterations": _series(run, "iterations"),
        "steps": _series(run, "steps"),
        "config": without_passwords(config.read_text(encoding="utf-8", errors="replace")) if config.is_file() else "",
        "log": _log_text(run),
        "environment": json.dumps(run.environment, indent=2, ensure_ascii=False) if run.environment else "",
    }


def _log_text(run: Records) -> str:
    """Read a run's log, without the middle of a long one."""
    file = run.path / LOG_FILE
    return shortened(file.read_text(encoding="utf-8", errors="replace"), MAX_LOG_CHARACTERS) if file.is_file() else ""


def _skills(run: Records) -> dict[str, dict[str, float]]:
    """Read each benchmark's values at the first and the last evaluation."""
    iterations = [*run.held_out_files()]
    first, last = (run.metrics.iterations.get(iterations[i], {}) for i in (0, -1))
    keys = [key for key in last if key.startswith("skills/")]
    keys = [key for key in keys if rounded(first.get(key)) is not None and rounded(last[key]) is not None]
    return {key.partition("/")[2]: {"initial": first[key], "final": last[key]} for key in keys}


def _latest_alarms(alarms: Sequence[Row]) -> list[Row]:
    """Keep each feature's last alarm. Sort by latest iteration, and within an iteration by importance."""
    latest: dict[tuple[str, str], Row] = {}
    for alarm in sorted(alarms, key=lambda alarm: -alarm["iteration"]):
        latest.setdefault((str(alarm.get("kind")), str(alarm.get("feature"))), alarm)
    shown = list(latest.values())[:MAX_ALARMS]
    for alarm in shown:
        if isinstance(alarm.get("also"), list):
            alarm["also"] = alarm["also"][:MAX_MERGED]
    return shown


def _series(run: Records, axis: str) -> dict[str, Any]:
    """Collect the iterations or steps of an axis (``places``), and every metric's ``values`` there.

    A value is a number, an interval or null. More than ``MAX_POINTS`` steps are averaged in windows of ``every`` steps.
    """
    rows: dict[int, dict[str, Any]] = getattr(run.metrics, axis)
    positions = list(rows)
    keys = [key for key in run.metrics.keys(axis) if "/" in key]  # a metric is named group/name
    values = {key: [_rounded_value(rows[position].get(key)) for position in positions] for key in keys}
    window = math.ceil(len(positions) / MAX_POINTS)
    if axis == "iterations" or window <= 1:
        return {"places": positions, "values": values, "every": 1}
    starts = range(0, len(positions), window)
    return {
        "places": [positions[min(start + window, len(positions)) - 1] for start in starts],
        "values": {key: [_mean(column[start : start + window]) for start in starts] for key, column in values.items()},
        "every": window,
    }


def _rounded_value(value: Any) -> float | list[float | None] | None:
    """Round a logged interval or number. Any other value, also NaN, becomes None."""
    if isinstance(value, list) and len(value) == 2:
        return [rounded(bound) for bound in value]
    return float(f"{value:.6g}") if rounded(value) is not None else None


def _mean(values: Iterable[Any]) -> float | None:
    numbers = [value for value in values if isinstance(value, float)]
    return float(f"{sum(numbers) / len(numbers):.6g}") if numbers else None


def _chartable_keys(runs: Sequence[Records]) -> dict[str, set[str]]:
    """Return, for iterations and for steps, the metrics that have a finite value in any run."""
    return {
        axis: {
            key
            for run in runs
            for row in getattr(run.metrics, axis).values()
            for key, value in row.items()
            if "/" in key and rounded(value) is not None and key not in run.idle_metrics  # idle: uninformative here
        }
        for axis in ("iterations", "steps")
    }


def _read_texts(run: Records, budget: float) -> Texts:
    """Read the samples for the page: ``budget`` characters of training samples, and half as many of held-out ones."""
    sample_files = run.sample_files()
    if sample_files and not run.summary:
        last = max(sample_files)
        # Skip a large file of the iteration in progress. It is quick to read only once that iteration has indexed it.
        if last not in run.metrics.iterations and lacks_index(sample_files[last]):
            del sample_files[last]
    return {"held_out": _read(run.held_out_files(), budget / 2), "samples": _read(sample_files, budget)}


def _read(files: Mapping[int, Path], budget: float) -> dict[int, FileSamples]:
    """Read the texts of up to ``MAX_ITERATIONS`` files, and the sample counts of all files."""
    shown_iterations = evenly_spaced(list(files), MAX_ITERATIONS)
    budgets = {iteration: budget / len(shown_iterations) for iteration in shown_iterations}
    progress = tqdm(files.items(), desc="reading samples", unit="file", leave=False, delay=5)
    return {iteration: read_file_samples(path, budgets.get(iteration, 0.0)) for iteration, path in progress}


def laid_out(texts: Sequence[Texts], fraction: float) -> dict[str, Any]:
    """Convert the samples of each run to the page's data, keeping about ``fraction`` of their characters."""
    prompts = PromptTable()
    data_by_run = []
    for run_texts in texts:
        data = {}
        for name, files in run_texts.items():
            if name == "held_out":  # to be compared, the first and the last evaluation need the same prompts
                shown = _shortened(files, fraction, min_iterations=2)
                num_prompts = min(map(len, shown.values()), default=0)
                shown = {iteration: groups[:num_prompts] for iteration, groups in shown.items()}
            else:
                shown = _shortened(files, fraction, min_iterations=0)
            all_groups = [(iteration, group) for iteration, groups in shown.items() for group in groups]
            tallies = [_tally(iteration, file, shown.get(iteration, [])) for iteration, file in files.items()]
            data[name] = {"columns": columns(all_groups, prompts), "tallies": tallies}
        data_by_run.append(data)
    return {"texts": data_by_run, "prompts": prompts.entries}


def _shortened(files: Mapping[int, FileSamples], fraction: float, min_iterations: int) -> dict[int, list[Group]]:
    """Keep a fraction of each iteration's groups. If one group per iteration is still too much, skip iterations.

    At least ``min_iterations`` remain, and they are evenly spaced.
    """
    iterations = [i for i, file in files.items() if file.groups]
    budget = fraction * sum(file.size for file in files.values())
    min_size = sum(files[i].groups[0].size for i in iterations)
    if min_size > budget:
        iterations = evenly_spaced(iterations, max(min_iterations, int(len(iterations) * budget / min_size)))
    return {i: first_within(files[i].groups, fraction * files[i].size) for i in iterations}


def _tally(iteration: int, file: FileSamples, shown: Sequence[Group]) -> dict[str, Any]:
    """Count an iteration's samples and prompts: all of them, and those that the page shows."""
    return {
        "iteration": iteration,
        "samples": file.num_samples,
        "prompts": file.num_prompts,
        "selected": file.num_selected,
        "discarded": dict(file.discarded.most_common()),
        "shown_samples": sum(len(group.samples) for group in shown),
        "shown_prompts": len(shown),
    }


@dataclass
class PromptTable:
    """The distinct prompts of all runs and iterations. Samples refer to them by number, to keep the page small."""

    entries: list[dict[str, Any]] = field(default_factory=list)
    numbers: dict[Prompt, int] = field(default_factory=dict)

    def number(self, group: Group) -> int:
        """Return the number of a group's prompt, adding the prompt if it is new."""
        if group.prompt not in self.numbers:
            self.numbers[group.prompt] = len(self.entries)
            # Each message becomes [role, text, number of omitted characters].
            messages = [[role, *clipped(text)] for role, text in group.prompt]
            self.entries.append({"id": group.prompt_id, "messages": messages})
        return self.numbers[group.prompt]


def columns(groups: Iterable[tuple[int, Group]], prompts: PromptTable) -> dict[str, list[Any]]:
    """Convert (iteration, group) pairs to columns with one value per sample, which compress better than rows."""
    table: dict[str, list[Any]] = {"iteration": []}  # the script needs this column even without samples
    for iteration, group in groups:
        for sample, (text, num_omitted) in zip(group.samples, group.texts, strict=True):
            row = {
                "iteration": iteration,
                "prompt": prompts.number(group),
                "id": sample.sample_id,
                "response": text,
                "omitted": num_omitted,
                "reward": rounded(sample.reward),
                "scores": {name: rounded(value) for name, value in sample.scores.items()},
                "tokens": len(sample.response_tokens) or None,
                "finish": sample.finish_reason or None,
                "discarded": sample.discarded,
                "selected": sample.selected,
                "failure": "; ".join(text for text in sample.failures.values() if text != CUT_OFF) or None,
                "judged": _criteria(sample) or None,
                "reasons": sample.judge_reasons or None,
            }
            for name, value in row.items():
                table.setdefault(name, []).append(value)
    return table


def _criteria(sample: Sample) -> list[list[Any]]:
    """List the LLM judges' criteria as [judge, criterion, weight, whether it is met]. A tie is None."""
    criteria = []
    for judge, grades in sample.judged.items():
        for grade in grades:
            criterion, _ = clipped(str(grade["criterion"]), MAX_CRITERION)
            is_met = None if grade.get("tied") else bool(grade["met"])
            criteria.append([judge, criterion, rounded(grade["weight"]), is_met])
    return criteria


def _unsolved_list(run: Records) -> dict[str, Any] | None:
    """Collect the latest training prompts without a correct response, and their number if it is recorded."""
    rows = latest_unsolved(run.path)
    if not rows:
        return None
    total = run.summary.get("num_unsolved") if run.verdict else None
    return {
        "rows": [*map(_unsolved_row, rows)],
        "total": total,
        "file": UNSOLVED_OF_RUN,
        "advice": advice_on_unsolved(run.config),
    }


def _unsolved_row(row: Row) -> dict[str, Any]:
    """Show a prompt by its last message, and omit the columns that this message already contains."""
    question = row["prompt"][-1]["content"]
    texts = {name: column_text(value) for name, value in row["columns"].items()}
    return {
        "source": row["prompt_id"],
        "iteration": row["iteration"],
        "num_wrong": row["num_wrong"],
        "num_cut_off": row.get("num_cut_off", 0),
        "prompt": clipped(question)[0],
        "columns": [(name, text) for name, text in texts.items() if not _is_part_of(text, question)],
        "response": clipped(row["wrong_response"])[0],
        "reason": row["reason"],
    }


def _is_part_of(text: str, question: str) -> bool:
    """Whether the question contains a column's text. Short texts do not count: an answer may occur there by chance."""
    return len(text.split()) > 3 and text in question
