"""Read a run directory for the HTML report: its settings, metrics, drift alarms and samples.

Missing files and unknown or missing keys are accepted, because the run may be unfinished or from an earlier version.

A run of the paper's size has 100 MB of samples, so the report shows only some prompts, each with all of its responses.
The prompts with an iteration's extreme responses come first. The others follow in an order that depends only on the
prompt, so that every iteration shows the same prompts. A run stores this order in an index next to each large file,
from which the report reads only the rows that it shows.

A *drift alarm* reports a text feature, such as a phrase, that has spread in the training samples. The run's *verdict*
says whether training helped. ``reward_is_verdict`` uses the word differently: the reward only says correct or wrong.
"""

import hashlib
import json
import re
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO

from raft.algorithms.loop.metrics import reward_is_verdict
from raft.core import text_files
from raft.core.errors import UserError
from raft.core.text_files import entries
from raft.evaluation.accuracy import Label, labels_of_run
from raft.evaluation.changes import Pair, paired
from raft.evaluation.charts import REWARD
from raft.evaluation.metrics_log import Metrics, number, read_metrics
from raft.evaluation.verdict.comparison import Sources
from raft.evaluation.verdict.costs import Balance
from raft.evaluation.verdict.decision import Verdict
from raft.evaluation.verdict.onpolicy import verdict_of_run
from raft.functional.diversity import diversity_report
from raft.functional.words import tokenize
from raft.rollout.samples import POLICY, Sample, read_samples
from raft.runs.files import write_json
from raft.runs.stored_run import settings_of

Row = dict[str, Any]
Prompt = tuple[tuple[str, str], ...]  # the role and content of each message

RUN_FILES = ("config.yaml", "environment.json", "metrics.jsonl", "summary.json")
MIN_WORDS = 3  # diversity metrics say nothing about shorter responses

MAX_CHARACTERS = 4000  # per text; the middle of longer ones is omitted
MAX_CRITERION = 300  # characters of a judge's criterion
EXTREMES = 3  # responses to keep per iteration of each extreme: best, worst, longest, shortest, discarded
MIN_BYTES = 100_000  # smaller files get no index
_EMPTY_TOKEN_FIELDS: Row = {"response_tokens": [], "response_mask": []}  # these take most of a row's memory
# Captures `17, 4, 9` in `"response_tokens": [17, 4, 9]`. A response's text cannot match: JSON escapes its quotes.
_TOKENS = re.compile(rb'"response_tokens": \[(\d[\d, ]*)\]')


@dataclass(frozen=True)
class Records:
    """The files of a run that the report reads.

    Attributes:
        path: run directory.
        name: title on the page.
        config: settings by flag name, without groups.
        environment: versions, commit, hardware, command line.
        summary: results; empty if the run is not finished.
        metrics: by iteration and by optimizer step.
    """

    path: Path
    name: str
    config: Mapping[str, Any]
    environment: Mapping[str, Any]
    summary: Mapping[str, Any]
    metrics: Metrics

    @property
    def command(self) -> str:
        """The command that started the run, such as align, or "" if unknown."""
        if isinstance(recorded := self.environment.get("command"), str) and recorded:
            return recorded
        if "num_raft_iteration" in self.config or entries(self.path, "iterations/*"):
            return "ppo" if "gae_lambda" in self.config else "align"  # only `raft ppo` has this flag
        arguments = self.environment.get("arguments")
        return str(arguments[0]) if isinstance(arguments, list) and arguments else ""

    def sample_files(self) -> dict[int, Path]:
        """Return the samples.jsonl of each iteration."""
        return _by_iteration({path.parent.name: path for path in self.path.glob("iterations/*/samples.jsonl")})

    def held_out_files(self) -> dict[int, Path]:
        """Return the file of held-out responses of each evaluated iteration. Iteration 0 is before training."""
        return _by_iteration({path.stem: path for path in self.path.glob("held_out/*.jsonl")})

    def drift_files(self) -> dict[int, Path]:
        """Return the drift.json of each iteration."""
        return _by_iteration({path.parent.name: path for path in self.path.glob("iterations/*/drift.json")})

    @cached_property
    def pairs(self) -> list[Pair]:
        """The first and the last response to each held-out prompt; none before the second evaluation."""
        files = [*self.held_out_files().values()]
        return paired(read_samples(files[0]), read_samples(files[-1])) if len(files) > 1 else []

    @cached_property
    def balance(self) -> Balance:
        """The improvements and regressions between the first and the last held-out evaluation."""
        evaluated = [*self.held_out_files()] or [0]
        first, last = (self.metrics.iterations.get(iteration, {}) for iteration in (evaluated[0], evaluated[-1]))
        group_by = str(self.config.get("group_by") or "harmful")
        sources = Sources.of({**self.config, "learned": self.environment.get("learned")})
        return Balance(self.pairs, sources, group_by, (first, last))

    @cached_property
    def verdict(self) -> Verdict | None:
        """The verdict of a finished run; None if the run has continued since it wrote its summary."""
        if self.command in ("sft", "reward", "dpo"):
            last_step = max(self.metrics.steps, default=0)
            is_summary_current = last_step <= number(self.summary.get("num_steps"))  # false without a summary
        else:
            last_iteration = max([*self.held_out_files(), *self.sample_files()], default=-1)
            is_summary_current = self.summary.get("num_iterations") == last_iteration
        return verdict_of_run(self.path, self.summary) if is_summary_current else None

    @cached_property
    def labels(self) -> list[Label]:
        """The held-out results by class label, if the task is a classification."""
        return labels_of_run(self.pairs)

    @cached_property
    def idle_metrics(self) -> set[str]:
        """The metrics that get no chart, because they are uninformative in this run or only repeat the accuracy."""
        files = [*self.held_out_files().values()]
        samples = [sample for pair in self.pairs for sample in pair]
        if files and not samples:
            samples = [*read_samples(files[0])]
        mean_rewards = {key for _, _, key in REWARD} if reward_is_verdict(samples) else set()
        return mean_rewards | self._idle_diversity()

    def _idle_diversity(self) -> set[str]:
        """Return the names of the diversity metrics if most responses are too short to vary; else an empty set.

        A prompt counts if its responses before and after training are both short. In a classification task, it counts
        if the response after training is short.
        """

        def is_short(sample: Sample) -> bool:
            return len(tokenize(sample.response[:200])) < MIN_WORDS

        num_short = sum(is_short(after) for before, after in self.pairs if self.labels or is_short(before))
        if num_short <= len(self.pairs) / 2:
            return set()
        prefixes = ("diversity/", "diversity/selected_", "held_out/")
        metric_names = diversity_report([]).keys()
        return {prefix + name for prefix in prefixes for name in metric_names}


def read_records(path: str | Path, name: str = "") -> Records:
    """Read a run directory.

    Raises:
        UserError: if it is not a run directory, or if it contains an invalid file.
    """
    path = Path(path)
    if not any((path / file).is_file() for file in RUN_FILES):
        problem = "is not a run directory" if path.is_dir() else "does not exist"
        if path.is_file():
            problem = "is a file"
        raise UserError(f"{path} {problem}; expected a directory with one of {', '.join(RUN_FILES)}.")
    return Records(
        path=path,
        name=name or path.resolve().name,
        config=settings_of(path),
        environment=_read_json_if_exists(path / "environment.json"),
        summary=_read_json_if_exists(path / "summary.json"),
        metrics=read_metrics(path / "metrics.jsonl"),
    )


def read_runs(paths: Sequence[str | Path]) -> list[Records]:
    """Read several run directories, and give them distinct names."""
    return [read_records(path, name) for path, name in zip(paths, distinct_names(paths), strict=True)]


def distinct_names(paths: Sequence[str | Path]) -> list[str]:
    """Name runs by the shortest distinct ends of their paths: "a/run", "b/run". A repeated path gets "a/run (2)"."""
    parts = [Path(path).resolve().parts for path in paths]
    for length in range(1, max(map(len, parts), default=0) + 1):
        names = ["/".join(path[-length:]) for path in parts]
        if len(set(names)) == len(set(parts)):
            break
    return [f"{name} ({names[:i].count(name) + 1})" if name in names[:i] else name for i, name in enumerate(names)]


def read_alarms(records: Records) -> list[Row]:
    """Read the drift alarms of all iterations in order, each with its ``iteration``."""
    return [
        {**row, "iteration": iteration}
        for iteration, path in records.drift_files().items()
        for row in _rows(_read_json_if_exists(path).get("alarms"))
    ]


def read_risen(records: Records) -> list[Row]:
    """Read the features that increased without raising an alarm, from the last drift.json."""
    files = list(records.drift_files().values())
    return _rows(_read_json_if_exists(files[-1]).get("risen")) if files else []


def _rows(value: Any) -> list[Row]:
    """Keep the objects of a JSON list; [] for any other value."""
    return [row for row in value if isinstance(row, dict)] if isinstance(value, list) else []


def _by_iteration(files_by_name: Mapping[str, Path]) -> dict[int, Path]:
    """Sort files by the iteration that names them. Other names, such as those of temporary files, are ignored."""
    return dict(sorted((int(name), path) for name, path in files_by_name.items() if name.isdecimal()))


def _read_json_if_exists(path: Path) -> dict[str, Any]:
    return text_files.read_json_object(path) if path.is_file() else {}


@dataclass
class Group:
    """All responses to a prompt in one iteration or evaluation."""

    prompt: Prompt
    prompt_id: str
    samples: list[Sample]

    @cached_property
    def texts(self) -> list[tuple[str, int]]:
        """Each response as the page shows it, and the number of characters that are omitted."""
        return [clipped(text_of(sample)) for sample in self.samples]

    @cached_property
    def size(self) -> int:
        """The size on the page, in characters."""
        prompt_size = sum(min(len(text), MAX_CHARACTERS) for _, text in self.prompt)
        return prompt_size + sum(len(text) for text, _ in self.texts) + sum(map(_size_of_values, self.samples))


@dataclass
class FileSamples:
    """The groups that were read from a file of samples, the most important first, and counts for the whole file."""

    groups: list[Group]
    num_prompts: int
    num_samples: int
    num_selected: int
    discarded: Counter[str]

    @property
    def size(self) -> int:
        """The size of all groups, in characters."""
        return sum(group.size for group in self.groups)


def first_within(groups: Iterable[Group], budget: float) -> list[Group]:
    """Take groups until their total size would exceed ``budget`` characters, but at least one group."""
    taken: list[Group] = []
    for group in groups:
        budget -= group.size
        if taken and budget < 0:
            break
        taken.append(group)
    return taken


def messages(prompt: Any) -> Prompt:
    """Convert a prompt, a list of messages or a text, to (role, content) pairs."""
    return prompt_of(Sample.from_json({"prompt": prompt}))


def prompt_of(sample: Sample) -> Prompt:
    """Return the role and content of each message of a sample's prompt; one blank message if it has none."""
    return tuple((message["role"], message["content"]) for message in sample.prompt.messages) or (("", ""),)


def text_of(sample: Sample) -> str:
    """Return the response as the page shows it."""
    if sample.is_second_try:
        return f"[second try] {sample.shown}"
    return sample.shown if sample.source == POLICY else f"[from {sample.source}] {sample.shown}"


def clipped(text: str, limit: int = MAX_CHARACTERS) -> tuple[str, int]:
    """Omit the middle of a text longer than ``limit``. Return the text and the number of omitted characters."""
    if len(text) <= limit:
        return text, 0
    half = limit // 2
    return text[:half] + "\n\N{HORIZONTAL ELLIPSIS}\n" + text[-half:], len(text) - 2 * half


def rounded(value: Any) -> float | None:
    """Round a finite number to four decimals; None for anything else."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not abs(value) <= sys.float_info.max:
        return None
    return round(value, 4)


def _size_of_values(sample: Sample) -> int:
    """Count the characters of the judges' criteria and reasons for a sample, and 40 for its numbers."""
    criteria = (str(grade["criterion"]) for grades in sample.judged.values() for grade in grades)
    return 40 + sum(min(len(text), MAX_CRITERION) for text in criteria) + sum(map(len, sample.judge_reasons.values()))


@dataclass(frozen=True)
class Index:
    """The positions of the rows in a file of samples, by prompt.

    Attributes:
        num_bytes: the file's size when it was indexed, to detect a stale index.
        groups: the byte offsets of the rows of each prompt, most important prompt first.
        discarded: the number of discarded samples for each reason.
    """

    num_bytes: int
    groups: list[list[int]]
    num_selected: int
    discarded: dict[str, int]


def write_index(file: Path, rows: Sequence[Row] = ()) -> None:
    """Index a samples.jsonl or a held-out file if it exists and is large; ``rows``: its rows, if they are in memory."""
    if file.is_file() and file.stat().st_size >= MIN_BYTES:
        write_json(_index_file(file), asdict(_build_index(file, rows)))


def read_file_samples(file: Path, budget: float) -> FileSamples:
    """Read a file's most important prompts within ``budget`` characters, and count all. A budget of 0 only counts."""
    index = _read_index(file) or _build_index(file)
    groups: list[Group] = []
    if budget:
        with _open_binary(file) as opened:
            groups = first_within((_read_group(opened, offsets) for offsets in index.groups), budget)
    num_samples = sum(map(len, index.groups))
    return FileSamples(groups, len(index.groups), num_samples, index.num_selected, Counter(index.discarded))


def lacks_index(file: Path) -> bool:
    """Whether a file is large, and would have to be read in full."""
    return file.stat().st_size >= MIN_BYTES and _read_index(file) is None


def _is_held_out(file: Path) -> bool:
    return file.parent.name == "held_out"


def _index_file(file: Path) -> Path:
    """Return the index's path. It is in the iteration's folder, which a resumed run deletes before repeating it."""
    if _is_held_out(file):
        return file.parents[1] / "iterations" / file.stem / "held_out_index.json"
    return file.with_name("samples_index.json")


def _read_index(file: Path) -> Index | None:
    """Return the index on disk; None if it is missing, corrupt or stale."""
    try:
        stored = text_files.read_json_object(_index_file(file))
        groups = [[int(offset) for offset in offsets] for offsets in stored["groups"] if offsets]
        discarded = {reason: int(count) for reason, count in stored["discarded"].items()}
        index = Index(stored["num_bytes"], groups, int(stored["num_selected"]), discarded)
    except UserError, LookupError, TypeError, ValueError, AttributeError:
        return None
    return index if index.num_bytes == file.stat().st_size else None


def _build_index(file: Path, rows: Sequence[Row] = ()) -> Index:
    """Index a file. ``rows`` has its parsed rows if they are in memory, and otherwise each line is parsed."""
    # Group the samples by prompt. Here a sample's ID is the byte offset of its row.
    by_prompt: dict[Prompt, list[Sample]] = {}
    samples = []
    with _open_binary(file) as opened:
        offset, cached_rows = 0, iter(rows)
        for line_number, line in enumerate(opened, start=1):
            if not line.isspace():
                row = next(cached_rows, None) or _parse(line, f"{file}, line {line_number}")[0]
                sample = Sample.from_json({**row, **_EMPTY_TOKEN_FIELDS, "sample_id": offset})
                by_prompt.setdefault(prompt_of(sample), []).append(sample)
                samples.append(sample)
            offset += len(line)

    # Order the prompts, those with extreme responses first.
    # Held-out files ignore the extremes, so that every evaluation shows the same prompts.
    extreme = set() if _is_held_out(file) else _extreme_prompts([*chain.from_iterable(by_prompt.values())])
    prompts = sorted(by_prompt, key=lambda prompt: (prompt not in extreme, _shuffle_key(prompt)))
    return Index(
        num_bytes=offset,
        groups=[[sample.sample_id for sample in by_prompt[prompt]] for prompt in prompts],
        num_selected=sum(bool(sample.selected) for sample in samples),
        discarded=dict(Counter(sample.discarded for sample in samples if sample.discarded)),
    )


def _extreme_prompts(samples: Sequence[Sample]) -> set[Prompt]:
    """Find the prompts of the best, worst, longest, shortest and, for each reason, discarded responses."""
    scored = [sample for sample in samples if sample.reward is not None]
    by_reward = sorted(scored, key=lambda sample: sample.reward or 0.0)
    by_length = sorted(samples, key=lambda sample: len(sample.text))
    extremes = [*by_reward[:EXTREMES], *by_reward[-EXTREMES:], *by_length[:EXTREMES], *by_length[-EXTREMES:]]
    num_taken_by_reason: Counter[str] = Counter()
    for sample in samples:
        if sample.discarded and num_taken_by_reason[sample.discarded] < EXTREMES:
            num_taken_by_reason[sample.discarded] += 1
            extremes.append(sample)
    return {*map(prompt_of, extremes)}


def _shuffle_key(prompt: Prompt) -> bytes:
    """Return a pseudo-random sort key that depends only on the prompt."""
    return hashlib.blake2b(json.dumps(prompt).encode(), digest_size=8).digest()


def _open_binary(file: Path) -> BinaryIO:
    try:
        return open(file, "rb", buffering=1 << 17)
    except OSError as error:
        raise UserError(f"{file}: cannot be read ({error.strerror or error}).") from None


def _read_group(opened: BinaryIO, offsets: Sequence[int]) -> Group:
    samples = []
    for offset in offsets:
        opened.seek(offset)
        row, num_tokens = _parse(opened.readline(), f"{opened.name}, byte {offset}")
        if num_tokens:
            row["response_tokens"] = [0] * num_tokens  # the page shows only their number
        samples.append(Sample.from_json(row))
    return Group(prompt_of(samples[0]), samples[0].prompt.prompt_id, samples)


def _parse(line: bytes, where: str) -> tuple[Row, int]:
    """Parse a row without its token IDs, which would take most of the time. Return the row and the number of IDs."""
    tokens = _TOKENS.search(line)
    if tokens is None:
        return text_files.parse_json_object(line, where), 0
    without_tokens = line[: tokens.start(1)] + line[tokens.end(1) :]
    return text_files.parse_json_object(without_tokens, where), tokens[1].count(b",") + 1
