"""Write the table and the picture from the record."""

from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np

from benchmarks.learning import difference
from benchmarks.scoreboard.record import GRPO, PROMPT, RAFT, SFT, TEST, UNTRAINED, VALIDATION, Cell, Record, cells_of
from benchmarks.scoreboard.tasks import TASKS
from benchmarks.tasks.trial import Result
from raft.evaluation import plots
from raft.runs.files import write_text

START, END = "<!-- python -m benchmarks.scoreboard writes this part. -->", "<!-- End of the written part. -->"
TITLES = {UNTRAINED: "untrained", PROMPT: "best prompt", SFT: "SFT", GRPO: "TRL's GRPO", RAFT: "RAFT"}
_STYLES = {
    UNTRAINED: (plots.ALL, "|"),
    PROMPT: (plots.ORANGE, "s"),
    SFT: (plots.GREEN, "D"),
    GRPO: (plots.VERMILION, "^"),
    RAFT: (plots.BLUE, "o"),
}
_BESIDE_THE_SCORE = {"fluent": ".0%", "distinct-2": ".2f", "tokens": ".0f"}  # the figures, and their formats
_PROMPTS = {"": "the plain one", "both": "advice and examples"}
Entries = dict[str, dict[str, list[Result]]]
"""The tested results, by task and method. It has only the tasks with a result."""


def write(record: Record, path: Path) -> str:
    """Rewrite the page and its picture, and the table of a README one folder above. Return the table."""
    with record.lock:
        return _write(_entries(record), path)


def _write(entries: Entries, path: Path) -> str:
    table = _table(entries)
    picture = path.parent / "results/scoreboard.png"
    _draw(entries, picture)
    link = f"![The scores of the table, with a row for each task](results/{picture.name})"
    _replace(path, "\n\n".join([table, link, *_notes(entries)]))
    readme = path.parent.parent / "README.md"
    if readme.is_file() and START in readme.read_text(encoding="utf-8"):
        _replace(readme, table)
    return table


def trials_table(record: Record, cells: Sequence[Cell]) -> str:
    """Compare runs on the validation rows, each with the first one of its task."""
    lines, first = [["run", "score", "points above the first (95% interval)", "minutes"]], dict[str, Cell]()
    for cell in cells:
        result, baseline = record.get(cell), first.setdefault(cell.task, cell)
        gain = difference(_scores([result], VALIDATION), _scores([record.get(baseline)], VALIDATION))
        shown = _figures([result], VALIDATION)
        lines.append([cell.name, shown, "" if cell is baseline else gain, str(result.get("minutes", ""))])
    return _markdown(lines)


def _entries(record: Record) -> Entries:
    results = {name: result for name, result in record.read().items() if TEST in result}

    def tested(task: str, method: str) -> list[Result]:
        return [results[cell.name] for cell in cells_of(task, method) if cell.name in results]

    entries = {task: {method: tested(task, method) for method in TITLES} for task in TASKS}
    return {task: methods for task, methods in entries.items() if any(methods.values())}


def _label(task: str) -> str:
    return f"{TASKS[task].title}, {Path(TASKS[task].model).name.removesuffix('-Instruct')}"


def _table(entries: Entries) -> str:
    lines = [["task and model", *TITLES.values()]]
    for task, methods in entries.items():
        shown = {method: _figures(methods[method], TEST) or "not yet run" for method in TASKS[task].methods}
        lines.append([_label(task), *(shown.get(method, "") for method in TITLES)])
    return _markdown(lines)


def _figures(results: Sequence[Result], part: str) -> str:
    """Show the score of each seed, and below it the figures that reveal a gamed score."""
    if not results:
        return ""

    def listed(name: str, form: str) -> str:
        return ", ".join(format(result[part][name], form) for result in results)

    beside = [f"{name} {listed(name, form)}" for name, form in _BESIDE_THE_SCORE.items() if name in results[0][part]]
    return listed("score", ".0%") + "".join(f"<br><sub>{text}</sub>" for text in beside)


def _scores(results: Iterable[Result], part: str) -> np.ndarray:
    return np.array([[*map(float, result[part]["scores"].split())] for result in results])


def _notes(entries: Entries) -> list[str]:
    """Give the differences, the minutes and the choices of each task, and the code that was measured."""
    lines = [f"- **{_label(task)}.** {' '.join(_facts(methods))}" for task, methods in entries.items()]
    results = [result for methods in entries.values() for method in (SFT, RAFT) for result in methods[method]]
    commits = ", ".join(sorted({one["commit"] for one in results}))
    processors = " or ".join(sorted({one["processor"] for one in results}))
    origin = [f"SFT and RAFT were trained on one thread of {processors}. Their commits: {commits}."] if results else []
    return ["\n".join(lines), *origin]


def _facts(methods: dict[str, list[Result]]) -> Iterable[str]:
    of_raft = methods[RAFT]
    for method in (PROMPT, SFT, GRPO):
        if of_raft and methods[method]:
            gain = difference(_scores(of_raft, TEST), _scores(methods[method], TEST))
            yield f"RAFT minus {TITLES[method]}: {gain} points."
    minutes = [
        f"{TITLES[method]} {' and '.join(format(one['minutes'], '.0f') for one in methods[method])}"
        for method in (SFT, GRPO, RAFT)
        if methods[method]
    ]
    if minutes:
        yield f"Minutes of training: {', '.join(minutes)}."
    for result in methods[PROMPT]:
        name = " ".join(Cell.named(result["chosen"]).words)
        yield f"Best prompt: {_PROMPTS.get(name, name)}."
    for result in methods[GRPO]:
        yield f"TRL {result['trl']} had `{' '.join(Cell.named(result['chosen']).words)}`."
    if verdicts := [f'"{result["verdict"]}"' for result in of_raft if "verdict" in result]:
        yield f"RAFT's verdicts: {' and '.join(verdicts)}."


def _draw(entries: Entries, path: Path) -> None:
    figure, (axes,) = plots.new_figure([0.5 + 0.42 * len(entries)])
    for number, (method, (colour, marker)) in enumerate(_STYLES.items()):
        offset = 0.11 * (number - 2)  # so that equal scores do not hide each other
        points = [
            (100 * result[TEST]["score"], row + offset)
            for row, methods in enumerate(entries.values())
            for result in methods[method]
        ]
        if points:
            scores, places = zip(*points, strict=True)
            axes.scatter(scores, places, c=colour, marker=marker, label=TITLES[method], zorder=3)
    plots.dress(axes, "Score on the test rows, % (RAFT has a point for each seed)")
    axes.set_yticks(range(len(entries)), map(_label, entries))
    axes.set(xlim=(0, 103), ylim=(max(1, len(entries)) - 0.5, -0.5))
    if entries:
        figure.legend(loc="outside lower center", ncols=len(TITLES), frameon=False, fontsize=9)
    plots.save(figure, path)


def _markdown(lines: Sequence[Sequence[str]]) -> str:
    head, *rows = (f"| {' | '.join(line)} |" for line in lines)
    return "\n".join([head, "|---" * len(lines[0]) + "|", *rows])


def _replace(path: Path, text: str) -> None:
    """Replace the written part of a page, and keep the text around it."""
    before, _, rest = (path.read_text(encoding="utf-8") if path.is_file() else "").partition(START)
    after = rest.partition(END)[2] or "\n"
    write_text(path, f"{before}{START}\n\n{text}\n\n{END}{after}")
