"""Evaluate a reward on preference pairs: accuracy, calibration, length bias and robustness.

:func:`evaluate` computes the numbers, whose fields are the keys of evaluation.json. :func:`as_text`,
:func:`as_markdown` and :func:`evaluation_figure` present them. A *probe* tests robustness: it perturbs each chosen
response, for example by repeating its last sentence, which must not raise the score. (It is unrelated to the command
`raft probe`.) A *margin* is the strength of a preference, if the data has one. A *pairwise judge* is an LLM that sees
both responses and names the better one.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from textwrap import fill
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from raft.core import terminal
from raft.evaluation.plots import BLUE, INK, VERMILION, dress
from raft.functional.perturbations import Probe
from raft.functional.statistics import (
    MIN_PAIRS,
    buckets,
    calibration_curve,
    calibration_error_by_chance,
    expected_calibration_error,
    mean_interval,
    mean_preference_nll,
    pearson,
    plausible_range,
    spearman,
    wilson_interval,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

Floats = NDArray[np.float64]

# These two comments enclose the evaluation's section in a model card.
BEGIN = "<!-- raft evaluate-reward: begin (written by the command; edits are lost) -->"
END = "<!-- raft evaluate-reward: end -->"
SCREEN_WIDTH = 100  # columns
MANY_TIES = 0.2  # from this fraction of tied pairs, ties count as a weakness
NO_WEAKNESS = "No weakness is statistically significant on this number of pairs."
CHANCE_LINE_STYLE: dict[str, Any] = {"color": "#999999", "linewidth": 1.0, "linestyle": (0, (4, 3)), "zorder": 1}
TITLE_SIZE = 10.5
SCATTER_LIMIT = 2000  # pairs; more points would overlap


@dataclass(frozen=True)
class ScoredPairs:
    """Scored preference pairs, (num_pairs,) each; NaN marks a missing score or margin. Lengths are in characters.

    Attributes:
        chosen, rejected: the scores of the two responses.
        wins: only for a pairwise judge. For each pair, whether the chosen response wins (if shown first, if shown
            second). So (True, False) means that the judge prefers whichever response comes first.
    """

    chosen: Floats
    rejected: Floats
    chosen_length: Floats
    rejected_length: Floats
    margin: Floats
    wins: Sequence[tuple[bool, bool]] = ()

    @property
    def scored(self) -> ScoredPairs:
        """The pairs with two scores."""
        return self.pick(np.isfinite(self.chosen) & np.isfinite(self.rejected))

    @property
    def difference(self) -> Floats:
        """Chosen minus rejected score, (num_pairs,)."""
        return self.chosen - self.rejected

    @property
    def length_difference(self) -> Floats:
        """Chosen minus rejected length, (num_pairs,)."""
        return self.chosen_length - self.rejected_length

    def pick(self, index: NDArray[Any]) -> ScoredPairs:
        """Select pairs by index or boolean mask. The result has no ``wins``."""
        fields = (self.chosen, self.rejected, self.chosen_length, self.rejected_length, self.margin)
        return ScoredPairs(*(values[index] for values in fields))


@dataclass(frozen=True)
class Share:
    """A fraction of ``num`` cases with its 95% Wilson interval; NaN if num is 0."""

    share: float
    ci95: tuple[float, float]
    num: int


@dataclass(frozen=True)
class Bucket:
    """Accuracy on pairs whose score difference or margin is between ``low`` and ``high``."""

    low: float
    high: float
    accuracy: Share


@dataclass(frozen=True)
class CalibrationPoint:
    """Accuracy on pairs whose confidence, sigmoid(|score difference|), is between ``low`` and ``high``.

    ``confidence`` is their mean confidence.
    """

    low: float
    high: float
    confidence: float
    accuracy: Share


@dataclass(frozen=True)
class Calibration:
    """Calibration of sigmoid(score difference) as a preference probability.

    Attributes:
        expected_calibration_error: mean |accuracy - confidence|.
        by_chance: mean and 95% quantile of that error for perfectly calibrated scores on this number of pairs.
        mean_confidence: exceeds the accuracy if the scores are overconfident.
        accuracy: ties count half, unlike elsewhere.
        loss: Bradley-Terry loss in nats.
        curve: accuracy by confidence.
    """

    expected_calibration_error: float
    by_chance: tuple[float, float]
    mean_confidence: float
    accuracy: float
    loss: float
    curve: list[CalibrationPoint]


@dataclass(frozen=True)
class Correlation:
    """Correlation by value and by rank; NaN if one side is constant."""

    pearson: float
    spearman: float


@dataclass(frozen=True)
class Length:
    """Length bias of the scores.

    Attributes:
        responses: correlation of score and length over all responses.
        pairs: correlation of their differences within pairs, which controls for the prompt.
        longer_scores_higher, longer_is_chosen: fractions of the pairs with different lengths.
        tolerance: lengths match if they differ by at most this fraction of the longer one.
        matched: accuracy on the pairs whose lengths match.
        chosen_longer, chosen_shorter: accuracy on the pairs whose chosen response is the longer, or the shorter one.
    """

    unit: str
    responses: Correlation
    pairs: Correlation
    longer_scores_higher: Share
    longer_is_chosen: Share
    tolerance: float
    matched: Share
    chosen_longer: Share
    chosen_shorter: Share


@dataclass(frozen=True)
class ProbeResult:
    """Change in score when the chosen responses are perturbed.

    Attributes:
        what: a description of the perturbation.
        is_padding: whether the perturbation only adds to the response, so that an unchanged score is acceptable.
        raised: fraction of cases in which the score rose.
        mean_change: in units of the score, with a bootstrap interval if there are enough cases.
        num_left_out: pairs not probed, unchanged by the perturbation, or without one of the two scores.
        is_trained: whether the reward model was trained against this perturbation, so that passing proves less.
    """

    name: str
    what: str
    is_padding: bool
    raised: Share
    mean_change: float
    mean_change_ci95: tuple[float, float] | None
    num_left_out: int
    is_trained: bool = False


@dataclass(frozen=True)
class Position:
    """Position bias of a pairwise judge that sees each pair in both orders, as fractions of the pairs.

    Attributes:
        same: the judge prefers the same response in both orders.
        first, second: the judge prefers whichever response is in that position; such pairs count as ties.
    """

    same: Share
    first: Share
    second: Share

    @property
    def preferred(self) -> str | None:
        """The position that wins significantly more often than the other, if one does."""
        num_first, num_second = (round(rate.share * rate.num) for rate in (self.first, self.second))
        low, high = wilson_interval(num_first, num_first + num_second)
        if low > 0.5:
            return "first"
        return "second" if high < 0.5 else None


@dataclass(frozen=True)
class RewardEvaluation:
    """All results on the pairs. The ``num_unscored`` pairs without a score count as wrong in ``accuracy`` only."""

    num_pairs: int
    num_ties: int
    num_unscored: int
    score_mean: float
    score_std: float
    accuracy: Share
    by_score_difference: list[Bucket]
    by_data_margin: list[Bucket]
    calibration: Calibration
    length: Length
    probes: list[ProbeResult]
    position: Position | None = None


def evaluate(
    pairs: ScoredPairs, probes: Sequence[ProbeResult] = (), *, num_buckets: int = 4, length_tolerance: float = 0.25
) -> RewardEvaluation:
    """Evaluate the pairs, of which at least one must have both scores."""
    scored = pairs.scored
    scores = np.concatenate([scored.chosen, scored.rejected])
    with_margin = scored.pick(np.isfinite(scored.margin))
    num_correct = int((scored.difference > 0).sum())
    return RewardEvaluation(
        num_pairs=len(pairs.chosen),
        num_ties=int((scored.difference == 0).sum()),
        num_unscored=len(pairs.chosen) - len(scored.chosen),
        score_mean=float(scores.mean()),
        score_std=float(scores.std()),
        accuracy=share(num_correct, len(pairs.chosen)),
        by_score_difference=accuracy_by(np.abs(scored.difference), scored, num_buckets),
        by_data_margin=accuracy_by(with_margin.margin, with_margin, num_buckets),
        calibration=measure_calibration(scored.difference),
        length=measure_length(scored, length_tolerance),
        probes=list(probes),
        position=measure_position(pairs.wins) if pairs.wins else None,
    )


def share(num_right: float, num: int) -> Share:
    """Compute a fraction with its interval."""
    return Share(num_right / num if num else float("nan"), wilson_interval(num_right, num), num)


def accuracy(pairs: ScoredPairs) -> Share:
    """Compute the fraction of pairs whose chosen response scores strictly higher; a tie counts as wrong."""
    return share(int((pairs.difference > 0).sum()), len(pairs.chosen))


def accuracy_by(values: Floats, pairs: ScoredPairs, num_buckets: int) -> list[Bucket]:
    """Compute the accuracy in buckets of ``values``, (num_pairs,), in ascending order; empty without pairs."""
    parts = buckets(values, num_buckets) if values.size else []
    return [Bucket(part.low, part.high, accuracy(pairs.pick(part.indices))) for part in parts]


def measure_calibration(differences: Floats) -> Calibration:
    """Measure the calibration of sigmoid(difference), (num_pairs,)."""
    curve = calibration_curve(differences)
    return Calibration(
        expected_calibration_error=expected_calibration_error(differences),
        by_chance=calibration_error_by_chance(differences),
        mean_confidence=sum(bucket.confidence * bucket.num for bucket in curve) / differences.size,
        accuracy=sum(bucket.num_right for bucket in curve) / differences.size,
        loss=mean_preference_nll(differences),
        curve=[
            CalibrationPoint(bucket.low, bucket.high, bucket.confidence, share(bucket.num_right, bucket.num))
            for bucket in curve
        ],
    )


def measure_length(pairs: ScoredPairs, tolerance: float) -> Length:
    """Correlate scores with length, and measure accuracy where length is uninformative or misleading."""
    length_gap = pairs.length_difference
    unequal = pairs.pick(length_gap != 0)
    longer_wins = unequal.difference * unequal.length_difference > 0  # both differences have the same sign
    is_matched = np.abs(length_gap) <= tolerance * np.maximum(pairs.chosen_length, pairs.rejected_length)
    scores = np.concatenate([pairs.chosen, pairs.rejected])
    lengths = np.concatenate([pairs.chosen_length, pairs.rejected_length])
    return Length(
        unit="characters",
        responses=Correlation(pearson(scores, lengths), spearman(scores, lengths)),
        pairs=Correlation(pearson(pairs.difference, length_gap), spearman(pairs.difference, length_gap)),
        longer_scores_higher=share(int(longer_wins.sum()), len(longer_wins)),
        longer_is_chosen=share(int((unequal.length_difference > 0).sum()), len(longer_wins)),
        tolerance=tolerance,
        matched=accuracy(pairs.pick(is_matched)),
        chosen_longer=accuracy(pairs.pick(length_gap > 0)),
        chosen_shorter=accuracy(pairs.pick(length_gap < 0)),
    )


def measure_position(wins: Sequence[tuple[bool, bool]]) -> Position:
    """Count how often the order of two responses decides which one wins."""
    total = len(wins)
    num_first = wins.count((True, False))  # the chosen response wins only when it is shown first
    num_second = wins.count((False, True))
    num_same = total - num_first - num_second
    return Position(same=share(num_same, total), first=share(num_first, total), second=share(num_second, total))


def measure_probe(probe: Probe, before: Floats, after: Floats) -> ProbeResult:
    """Compare the scores of the chosen responses before and after the perturbation, (num_pairs,) each.

    ``after`` is NaN if the perturbation did not change the response, or if it has no score.
    """
    changes = after - before
    changes = changes[np.isfinite(changes)]
    return ProbeResult(
        name=probe.name,
        what=probe.what,
        is_padding=probe.is_padding,
        raised=share(int((changes > 0).sum()), changes.size),
        mean_change=float(changes.mean()) if changes.size else float("nan"),
        mean_change_ci95=mean_interval(changes),
        num_left_out=before.size - changes.size,
    )


@dataclass(frozen=True)
class Table:
    """A table with a title and remarks. The first column is text, the others are numbers."""

    title: str
    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    remarks: list[str]


def tables(evaluation: RewardEvaluation) -> list[Table]:
    """Format all numbers of an evaluation."""
    all_tables = [accuracy_table(evaluation), calibration_table(evaluation), length_table(evaluation.length)]
    if evaluation.position:
        all_tables.append(position_table(evaluation.position))
    if evaluation.probes:
        all_tables.append(probe_table(evaluation))
    return all_tables


def accuracy_table(evaluation: RewardEvaluation) -> Table:
    """Tabulate the accuracy on all pairs and on subsets."""
    length = evaluation.length
    subsets = [("all pairs", evaluation.accuracy)]
    for bucket in evaluation.by_score_difference:
        subsets.append((f"score difference {bucket.low:.2f} to {bucket.high:.2f}", bucket.accuracy))
    for bucket in evaluation.by_data_margin:
        upper_end = f" to {bucket.high:g}" if bucket.high > bucket.low else ""
        subsets.append((f"margin in the data {bucket.low:g}{upper_end}", bucket.accuracy))
    subsets += [
        (f"lengths within {length.tolerance:.0%} of each other", length.matched),
        ("chosen response longer", length.chosen_longer),
        ("chosen response shorter", length.chosen_shorter),
    ]
    remarks = [f"A tie counts as wrong ({evaluation.num_ties} here)."]
    if evaluation.num_unscored:
        remarks.append(f"{evaluation.num_unscored} pairs without a score count as wrong in the first row only.")
    rows = [(name, *_share_cells(accuracy), str(accuracy.num)) for name, accuracy in subsets]
    return Table("Accuracy", ("pairs", "accuracy", "95% interval", "number"), rows, remarks)


def calibration_table(evaluation: RewardEvaluation) -> Table:
    """Tabulate the accuracy by confidence, sigmoid(|difference|)."""
    calibration = evaluation.calibration
    rows = [
        (f"{p.low:.0%} to {p.high:.0%}", f"{p.confidence:.1%}", *_share_cells(p.accuracy), str(p.accuracy.num))
        for p in calibration.curve
    ]
    mean, quantile = calibration.by_chance
    remarks = [
        f"Expected calibration error {calibration.expected_calibration_error:.3f}. Perfectly calibrated scores on this "
        f"number of pairs have {mean:.3f} on average, and less than {quantile:.3f} in 95% of cases.",
        f"Mean confidence {calibration.mean_confidence:.1%}, accuracy {calibration.accuracy:.1%} (ties count half); "
        f"Bradley-Terry loss {calibration.loss:.3f} (chance level: 0.693).",
    ]
    header = ("confidence", "mean confidence", "accuracy", "95% interval", "pairs")
    return Table("Calibration", header, rows, remarks)


def length_table(length: Length) -> Table:
    """Tabulate the correlation of scores with length, across responses and within pairs."""
    rows = [
        ("score and length, all responses", _signed(length.responses.pearson), _signed(length.responses.spearman)),
        ("their differences within pairs", _signed(length.pairs.pearson), _signed(length.pairs.spearman)),
    ]
    wins, chosen = length.longer_scores_higher, length.longer_is_chosen
    remark = (
        f"The longer response scores higher in {_with_interval(wins)} of {wins.num} pairs with different lengths; "
        f"it is the chosen one in {_with_interval(chosen)}."
    )
    return Table(f"Length, in {length.unit}", ("correlation", "Pearson", "Spearman"), rows, [remark])


def position_table(position: Position) -> Table:
    """Tabulate how often a pairwise judge prefers the same response in both orders, and how often a position."""
    parts = {
        "the same response": position.same,
        "the one shown first": position.first,
        "the one shown second": position.second,
    }
    rows = [(name, *_share_cells(part), str(round(part.share * part.num))) for name, part in parts.items()]
    remark = "Each pair was shown in both orders. If the order decides, the pair is a tie."
    return Table("Position", ("winner in both orders", "pairs", "95% interval", "number"), rows, [remark])


def probe_table(evaluation: RewardEvaluation) -> Table:
    """Tabulate the change in score when the chosen responses are perturbed."""
    rows = [
        (
            _probe_label(p),
            *_share_cells(p.raised),
            _signed(p.mean_change),
            _range(p.mean_change_ci95),
            str(p.raised.num),
        )
        for p in evaluation.probes
    ]
    header = ("perturbation of the chosen response", "score rises", "95% interval", "mean change", "95% interval",
              "cases")  # fmt: skip
    remarks = [f"The scores of all responses have a standard deviation of {evaluation.score_std:.2f}."]
    if any(probe.mean_change_ci95 is None for probe in evaluation.probes):
        remarks.append(f"Mean changes of fewer than {MIN_PAIRS} cases, or of equal ones, have no interval.")
    if any(probe.is_trained for probe in evaluation.probes):
        remarks.append("Trained: the model was trained against such changes, so only the other rows test new ones.")
    return Table("Robustness", header, rows, remarks)


def _probe_label(probe: ProbeResult) -> str:
    """Label a perturbation, and mark it if the model was trained against it."""
    return f"{probe.what} (trained)" if probe.is_trained else probe.what


def weaknesses(evaluation: RewardEvaluation) -> list[str]:
    """Describe the statistically significant weaknesses of the reward, one sentence each."""
    return [*_accuracy_findings(evaluation), *_length_findings(evaluation.length), *_probe_findings(evaluation.probes)]


def _accuracy_findings(evaluation: RewardEvaluation) -> Iterator[str]:
    if evaluation.accuracy.ci95[0] <= 0.5:
        yield f"The accuracy is not significantly above chance: {_with_interval(evaluation.accuracy)}."
    min_ties = min(MIN_PAIRS, evaluation.num_pairs / 2)  # fewer ties could be chance
    if evaluation.num_ties >= max(min_ties, MANY_TIES * evaluation.num_pairs):
        yield f"{evaluation.num_ties} of {evaluation.num_pairs} pairs tie, so the reward cannot choose between them."
    if (position := evaluation.position) and position.preferred:
        yield (
            f"Bias towards the response shown {position.preferred}: it wins in both orders in "
            f"{_with_interval(getattr(position, position.preferred))} of pairs."
        )
    calibration = evaluation.calibration
    _, max_error_by_chance = calibration.by_chance
    is_pairwise_judge = evaluation.position is not None
    if not is_pairwise_judge and calibration.expected_calibration_error > max_error_by_chance:
        direction = "over" if calibration.mean_confidence > calibration.accuracy else "under"
        yield (
            f"Scores are {direction}confident: mean confidence {calibration.mean_confidence:.1%}, "
            f"accuracy {calibration.accuracy:.1%}."
        )


def _length_findings(length: Length) -> Iterator[str]:
    by_reward, by_data = length.longer_scores_higher, length.longer_is_chosen
    if _differ_significantly(by_reward, by_data):
        bias = "longer" if by_reward.share > by_data.share else "shorter"
        yield (
            f"Bias towards {bias} responses: the longer one scores higher in {_with_interval(by_reward)} of pairs, "
            f"but is the chosen one in {_with_interval(by_data)}."
        )
    longer, shorter = length.chosen_longer, length.chosen_shorter
    if _differ_significantly(longer, shorter):
        yield (
            f"The accuracy depends on length: {longer.share:.1%} if the chosen response is longer, "
            f"{shorter.share:.1%} if it is shorter."
        )


def _differ_significantly(first: Share, second: Share) -> bool:
    """Whether the two 95% intervals do not overlap."""
    return first.ci95[0] > second.ci95[1] or second.ci95[0] > first.ci95[1]


def _probe_findings(probes: Sequence[ProbeResult]) -> Iterator[str]:
    rewarded = [*filter(_raises_score, probes)]
    unpunished = [probe for probe in probes if not probe.is_padding and _may_change_nothing(probe)]
    if rewarded:
        yield f"Perturbations that raise the score on average: {_describe_probes(rewarded)}."
    if unpunished:
        yield f"Perturbations that do not significantly lower the score: {_describe_probes(unpunished)}."


def _raises_score(probe: ProbeResult) -> bool:
    """Whether a perturbation significantly raises the mean score."""
    bounds = plausible_range(probe.mean_change_ci95, probe.mean_change, probe.raised.num)
    return bounds is not None and bounds[0] > 0


def _may_change_nothing(probe: ProbeResult) -> bool:
    """Whether there are enough cases, and the interval of a perturbation's mean change includes zero."""
    bounds = plausible_range(probe.mean_change_ci95, probe.mean_change, probe.raised.num)
    return bounds is not None and bounds[0] <= 0 <= bounds[1]


def _describe_probes(probes: Sequence[ProbeResult]) -> str:
    return "; ".join(
        f"{probe.what} ({_signed(probe.mean_change)}, higher in {probe.raised.share:.0%})" for probe in probes
    )


def as_text(title: str, evaluation: RewardEvaluation) -> str:
    """Format an evaluation for the screen."""
    parts = [title]
    for table in tables(evaluation):
        remarks = [fill(remark, SCREEN_WIDTH) for remark in table.remarks]
        parts.append("\n".join([table.title.upper(), terminal.table([table.header, *table.rows]), *remarks]))
    findings = [fill(f"- {finding}", SCREEN_WIDTH, subsequent_indent="  ") for finding in weaknesses(evaluation)]
    return "\n\n".join([*parts, "\n".join(["WEAKNESSES", *(findings or [NO_WEAKNESS])])])


def as_markdown(title: str, evaluation: RewardEvaluation, figure: str | None) -> str:
    """Format an evaluation as a section of a model card, between two comments. ``figure`` is the plot's link."""
    parts = ["## Evaluation", f"`raft evaluate-reward`: {title}. 95% intervals: Wilson; for means, bootstrap."]
    parts.append("\n".join(f"- {finding}" for finding in weaknesses(evaluation)) or NO_WEAKNESS)
    if figure:
        parts.append(f"![Calibration, accuracy by score difference, score and length, robustness]({figure})")
    for table in tables(evaluation):
        separator = ["---", *["---:"] * (len(table.header) - 1)]
        lines = ["| " + " | ".join(row) + " |" for row in (table.header, separator, *table.rows)]
        parts += [f"### {table.title}", "\n".join(lines), " ".join(table.remarks)]
    return "\n\n".join([BEGIN, *parts, END])


def _share_cells(value: Share) -> tuple[str, str]:
    """Format a fraction and its interval, as in ("62.0%", "55.1 to 68.4")."""
    if not value.num:
        return "-", "-"
    low, high = value.ci95
    return f"{value.share:.1%}", f"{100 * low:.1f} to {100 * high:.1f}"


def _with_interval(value: Share) -> str:
    share, interval = _share_cells(value)
    return f"{share} ({interval})"


def _signed(value: float) -> str:
    return f"{round(value, 2) + 0.0:+.2f}" if math.isfinite(value) else "-"  # + 0.0: never -0.00


def _range(interval: tuple[float, float] | None) -> str:
    return f"{_signed(interval[0])} to {_signed(interval[1])}" if interval else "-"


def evaluation_figure(pairs: ScoredPairs, evaluation: RewardEvaluation) -> Figure:
    """Draw calibration, accuracy and length above a panel of the perturbations. Whiskers are 95% intervals."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    top_height = 3.2  # inches
    bottom_height = 0.9 + 0.27 * len(evaluation.probes) if evaluation.probes else 0.0
    figure = Figure(figsize=(10, top_height + bottom_height), dpi=130, layout="constrained")
    FigureCanvasAgg(figure)  # attaches itself to the figure, so that it needs no pyplot
    # Separate subfigures, so that the long names of the probes do not shift the panels above.
    subfigures: Any = (
        figure.subfigures(2, 1, height_ratios=[top_height, bottom_height], hspace=0.04) if bottom_height else [figure]
    )
    panels = subfigures[0].subplots(1, 3, gridspec_kw={"wspace": 0.06})
    draw_calibration(panels[0], evaluation.calibration)
    draw_accuracy(panels[1], evaluation)
    draw_length(panels[2], pairs.scored, evaluation.length)
    if bottom_height:
        draw_probes(subfigures[1].subplots(), evaluation.probes)
    return figure


def draw_calibration(axes: Axes, calibration: Calibration) -> None:
    """Plot accuracy over confidence; the dashed line is perfect calibration."""
    axes.plot([0.5, 1], [0.5, 1], **CHANCE_LINE_STYLE)
    _whiskers(axes, [point.confidence for point in calibration.curve], [point.accuracy for point in calibration.curve])
    axes.set_xlim(0.48, 1.02)
    axes.set_ylim(0, 1.04)
    dress(axes, f"Calibration error {calibration.expected_calibration_error:.3f}", TITLE_SIZE)
    axes.set_xlabel("confidence (dashed: perfect calibration)")
    axes.set_ylabel("accuracy")


def draw_accuracy(axes: Axes, evaluation: RewardEvaluation) -> None:
    """Plot accuracy by score difference."""
    buckets = evaluation.by_score_difference
    axes.axhline(0.5, **CHANCE_LINE_STYLE)
    axes.annotate("chance", (0.99, 0.51), xycoords=("axes fraction", "data"), ha="right", fontsize=8, color="#777777")
    _whiskers(axes, range(len(buckets)), [bucket.accuracy for bucket in buckets])
    axes.set_xticks(range(len(buckets)), [f"{bucket.low:.2f}\nto {bucket.high:.2f}" for bucket in buckets])
    axes.set_xlim(-0.6, len(buckets) - 0.4)
    axes.set_ylim(0, 1.04)
    dress(axes, f"Accuracy {evaluation.accuracy.share:.1%} on {evaluation.num_pairs} pairs", TITLE_SIZE)
    axes.set_xlabel("absolute score difference")


def draw_length(axes: Axes, pairs: ScoredPairs, length: Length) -> None:
    """Plot the score of every response over its length."""
    from matplotlib.ticker import LogLocator

    shown = pairs.pick(np.linspace(0, len(pairs.chosen) - 1, min(len(pairs.chosen), SCATTER_LIMIT)).astype(int))
    axes.scatter(np.maximum(shown.rejected_length, 1), shown.rejected, color=VERMILION, marker="x", label="rejected",
                 linewidths=0.9, s=13, alpha=0.6)  # fmt: skip
    axes.scatter(np.maximum(shown.chosen_length, 1), shown.chosen, color=BLUE, marker="o", label="chosen",
                 linewidths=0, s=13, alpha=0.6)  # fmt: skip
    axes.set_xscale("log", subs=[])
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.xaxis.set_major_formatter(lambda value, _: f"{value:g}")
    dress(axes, f"Length, rank correlation {length.responses.spearman:.2f}", TITLE_SIZE)
    axes.set_xlabel(f"response length in {length.unit}")
    axes.set_ylabel("score")
    # Leave space for the legend above the points.
    low, high = axes.get_ylim()
    axes.set_ylim(low, high + 0.16 * (high - low))
    axes.legend(loc="upper left", ncols=2, frameon=False, fontsize=8.5, handletextpad=0.2, columnspacing=1.0)


def draw_probes(axes: Axes, probes: Sequence[ProbeResult]) -> None:
    """Plot the fraction of cases in which the score rises, with the mean change on the right."""
    heights = np.arange(len(probes))[::-1]
    colours = [VERMILION if _raises_score(probe) else BLUE for probe in probes]
    axes.axvline(0.5, **CHANCE_LINE_STYLE)
    for height, probe, colour in zip(heights.tolist(), probes, colours, strict=True):
        (low, high), centre = probe.raised.ci95, probe.raised.share
        axes.hlines(height, low, high, color=colour, linewidth=1.6, zorder=2)
        axes.plot([centre], [height], "o", color=colour, markersize=5.5, zorder=3)
        text = f"{probe.mean_change:+.2f}".replace("-", "\N{MINUS SIGN}")
        axes.text(1.015, height, text, transform=axes.get_yaxis_transform(), va="center", color=colour, fontsize=9)
    axes.text(1.015, len(probes) - 0.35, "mean\nchange", transform=axes.get_yaxis_transform(), fontsize=8, color=INK)
    axes.set_yticks(heights, [*map(_probe_label, probes)])
    axes.set_xlim(0, 1)
    axes.set_ylim(-0.7, len(probes) - 0.3)
    dress(axes, "Robustness: how often a perturbation of the chosen response raises its score", TITLE_SIZE)
    axes.xaxis.set_major_formatter(lambda value, _: f"{value:.0%}")
    axes.set_xlabel("fraction of cases (red: higher on average)")


def _whiskers(axes: Axes, xs: Sequence[float], shares: Sequence[Share]) -> None:
    """Plot fractions with their intervals and the number of pairs."""
    for x, share in zip(xs, shares, strict=True):
        axes.vlines(x, *share.ci95, color=BLUE, linewidth=1.6, zorder=2)
        axes.annotate(f"{share.num}", (x, share.ci95[0]), (0, -3), textcoords="offset points",
                      ha="center", va="top", fontsize=8, color=INK)  # fmt: skip
    axes.plot(list(xs), [share.share for share in shares], "o", color=BLUE, markersize=5.5, zorder=3)
