"""Decide which metrics of a run each chart shows, for both the PNG files and the HTML report.

``PANELS`` lists the main charts. The HTML report also charts every other metric that a run has logged. Metrics that
differ only in the samples they cover share a chart, such as ``reward/all_mean``, ``reward/selected_mean`` and
``held_out/reward_mean``. Each of them is a *series* of that chart: "all", "selected" and "held_out".

A :class:`Panel` is a hand-written entry of that list. A :class:`Chart` is what :func:`charts` builds for the HTML
report from the metrics that a run has. A *judge* scores held-out responses in addition to the reward.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from raft.evaluation.plots import (
    ALL,
    GREEN,
    HELD_OUT,
    INK,
    PURPLE,
    SELECTED,
    TRAIN,
    VERMILION,
)

PanelCurve = tuple[str, str, str]  # label, colour, key in metrics.jsonl


@dataclass(frozen=True)
class Panel:
    """A main chart: curves with a common y axis.

    Attributes:
        title: the HTML report omits any part after a colon.
        smooth: whether the curves are noisy, so that a moving average is drawn too.
        figure: the name of the PNG file that contains the panel, if any.
        name: the chart's key in the HTML report; empty unless it is a main chart there.
    """

    title: str
    curves: tuple[PanelCurve, ...]
    height: float = 2.0  # inches
    smooth: bool = False
    figure: str = ""
    name: str = ""


def _standard_curves(all_key: str, selected_key: str, held_out_key: str) -> tuple[PanelCurve, ...]:
    return (("all samples", ALL, all_key), ("selected", SELECTED, selected_key), ("held-out", HELD_OUT, held_out_key))


def _diversity_curves(name: str) -> tuple[PanelCurve, ...]:
    return _standard_curves(f"diversity/{name}", f"diversity/selected_{name}", f"held_out/{name}")


def _html_only_panel(title: str, key: str, held_out_key: str = "") -> Panel:
    """Make ``key`` a main chart of the HTML report, and add the curve ``held_out_key`` to it. No PNG file shows it."""
    return Panel(title, (("held-out", HELD_OUT, held_out_key),) if held_out_key else (), name=key)


def _line(figure: str, title: str, curve: PanelCurve, height: float = 2.0, *, smooth: bool = False) -> Panel:
    """Build a panel with one curve, which is also a main chart in the HTML report."""
    _, _, key = curve
    return Panel(title, (curve,), height, smooth, figure, name=key)


# A *gain* is a metric's change since iteration 0, in standard deviations over the held-out prompts.
GAIN_TITLE = "Held-out reward and judges, change in std"


REWARD = _standard_curves("reward/all_mean", "reward/selected_mean", "held_out/reward_mean")


ACCURACY = (("all samples", ALL, "samples/accuracy"), ("held-out", HELD_OUT, "held_out/accuracy"))


# This order applies both to the HTML report and to the panels within each PNG file.
# A bare number, such as 3.0, is the panel's height in inches.
PANELS = (
    Panel("Fraction of correct answers", ACCURACY, name="samples/accuracy"),
    Panel("Mean reward", REWARD, name="reward/mean"),
    _html_only_panel(GAIN_TITLE, "gain/lines"),
    _html_only_panel("Held-out reward and judges over KL, change in std", "gain/path"),
    Panel("Step size, nats per response: how far each iteration moved the policy",
          (("justified", ALL, "step_size/justified"), ("limit", SELECTED, "step_size/target"),
           ("moved", HELD_OUT, "step_size/kl")),
          3.0, figure="step_size", name="step_size/nats"),
    _line("step_size", "Learning rate, mean of each iteration", ("learning rate", INK, "step_size/learning_rate"), 1.6),
    Panel("distinct-2: fraction of distinct bigrams", _diversity_curves("distinct-2"), 3.0, figure="diversity",
          name="diversity/distinct-2"),
    Panel("Self-BLEU: similarity between responses", _diversity_curves("self_bleu-4"), figure="diversity"),
    Panel("Repetition: 4-grams repeated within a response", _diversity_curves("repetition-4"), figure="diversity"),
    Panel("Tokens per response",
          _standard_curves("response/length_mean", "response/selected_length_mean", "held_out/length_mean"),
          3.0, figure="length", name="response/length_mean"),
    Panel("Finished responses: ended by EOS or a stop string",
          _standard_curves("response/eos_share", "response/selected_eos_share", "held_out/eos_share"),
          figure="length", name="response/eos_share"),
    _html_only_panel("Mean reward over KL, nats per token", "kl/path"),
    _html_only_panel("Fraction of correct answers over KL, nats per token", "kl/accuracy_path"),
    _html_only_panel("KL to the reference policy, nats per token", "kl/per_token", "held_out/kl"),
    Panel("Entropy per token, nats",
          (("all samples", ALL, "entropy/policy"), ("held-out", HELD_OUT, "held_out/entropy")),
          3.0, figure="entropy", name="entropy/policy"),
    Panel("Perplexity of held-out reference texts", (("reference texts", VERMILION, "held_out/perplexity"),),
          figure="entropy"),
    Panel("Mean reward: selected, random choice, best of n",
          (("random choice", ALL, "ranking/random_mean"), ("best of n", VERMILION, "ranking/best_of_n_mean"),
           ("selected", SELECTED, "reward/selected_mean")),  # drawn last: equals the best of n with local selection
          3.0, figure="ranking"),
    Panel("Standard deviation of the reward",
          (("within a prompt", GREEN, "ranking/within_prompt_std"),
           ("between prompts", PURPLE, "ranking/between_prompt_std")),
          figure="ranking", name="ranking/spread"),
    Panel("Correlation of reward and length",
          (("all samples", ALL, "ranking/length_correlation"),
           ("within a prompt", GREEN, "ranking/length_correlation_within_prompt")),
          figure="ranking"),
    Panel("Loss", (("train", TRAIN, "train/loss"), ("held-out", HELD_OUT, "eval/loss")),
          3.0, smooth=True, figure="loss", name="train/loss"),
    Panel("Probability ratio to the old policy",
          (("mean", INK, "train/ratio"), ("maximum", VERMILION, "train/ratio_max"),
           ("minimum", GREEN, "train/ratio_min")),
          3.0, figure="update", name="train/ratio"),
    Panel("Fraction of clipped tokens", (("above", VERMILION, "train/clip_high"), ("below", GREEN, "train/clip_low")),
          figure="update"),
    _line("update", "KL to the old policy (k3), nats per token", ("KL", PURPLE, "train/kl_k3")),
    _html_only_panel("Fraction of tokens clipped above", "train/clip_high"),
    _html_only_panel("Algorithm in use (0 the first, 1 the second)", "algorithm/switched"),
    _html_only_panel("Episodes with a call", "episodes/calling_share"),
    _html_only_panel("Calls that fail", "episodes/failed_share"),
    _line("loss", "Loss of the supervised replay (PTX)", ("replay", GREEN, "train/replay_loss"), 1.6, smooth=True),
    _html_only_panel("Gradient norm of the supervised replay / of the step", "train/replay_grad_fraction"),
    _html_only_panel("Standard deviation of the advantages", "advantage/std"),
    _html_only_panel("Fraction of prompts without signal", "advantage/no_signal_fraction"),
    _line("critic", "Explained variance of the critic", ("critic", INK, "critic/explained_variance"), 3.0),
    _line("critic", "Value loss", ("critic", VERMILION, "critic/loss")),
    Panel("Fraction of clipped values", (("critic", GREEN, "critic/clip_fraction"),), figure="critic"),
    _line("critic", "KL to the reference policy, nats per response", ("all samples", ALL, "kl/log_ratio_mean")),
    _line("loss", "Accuracy on held-out pairs", ("held-out", HELD_OUT, "eval/accuracy"), 1.6),
    Panel("Implicit reward of preference pairs",
          (("chosen", GREEN, "train/rewards/chosen"), ("rejected", VERMILION, "train/rewards/rejected"),
           ("held-out chosen", HELD_OUT, "eval/rewards/chosen"),
           ("held-out rejected", PURPLE, "eval/rewards/rejected")),
          3.0, smooth=True, figure="preferences"),
    _html_only_panel("Implicit reward of the chosen responses", "train/rewards/chosen", "eval/rewards/chosen"),
    _html_only_panel("Implicit reward of the rejected responses", "train/rewards/rejected", "eval/rewards/rejected"),
    Panel("Log-probability of held-out responses, in nats",
          (("chosen", HELD_OUT, "eval/logprobs/chosen"), ("rejected", PURPLE, "eval/logprobs/rejected")),
          figure="preferences"),
    _html_only_panel("Log-probability of the chosen responses, nats", "train/logprobs/chosen", "eval/logprobs/chosen"),
    _line("preferences", "KL to the reference policy, nats per token", ("KL", HELD_OUT, "eval/kl")),
    _line("loss", "Learning rate", ("learning rate", INK, "train/learning_rate"), 1.0),
)  # fmt: skip


def panels_of(figure: str) -> list[Panel]:
    """List the panels of a PNG file, from top to bottom."""
    return [panel for panel in PANELS if panel.figure == figure]


def timed_phases(keys: Iterable[str]) -> list[str]:
    """Return the phases that have a metric ``seconds/PHASE``, in the order in which an iteration runs them."""
    phases = [key.removeprefix("seconds/") for key in keys if key.startswith("seconds/") and key != "seconds/total"]
    known = [phase for phase in ("sampling", "scoring", "measuring", "training", "evaluation") if phase in phases]
    return known + [phase for phase in phases if phase not in known]


# Titles of the main charts, in the order of the page. The other charts follow by section, collapsed.
TITLES = {panel.name: panel.title.partition(":")[0] for panel in PANELS if panel.name}
# The heading for each group of metrics, which is the part of a key before the slash.
SECTIONS = {
    "reward": "Reward",
    "gain": "Held-out judges",
    "judge": "Held-out judges on training samples",
    "held_out_judge": "Held-out judges",
    "skills": "pass@k and benchmarks",
    "episodes": "Tools and turns",
    "candidates": "Candidates by source",
    "second_try": "Second try",
    "algorithm": "Algorithm",
    "ranking": "Ranking",
    "diversity": "Diversity",
    "response": "Responses",
    "kl": "KL to the reference policy",
    "step_size": "Step size",
    "entropy": "Entropy",
    "drift": "Drift watch",
    "train": "Training",
    "advantage": "Advantages",
    "pairs": "Preference pairs",
    "critic": "Critic",
    "ppo": "PPO",
    "eval": "Evaluation",
    "held_out": "Held-out prompts",
    "samples": "Samples",
    "seconds": "Time",
    "memory": "Memory",
}
# Series -> its label in the legend. The series "" is a metric that is alone in its chart.
SERIES_LABELS = {
    "all": "all samples", "selected": "selected", "held_out": "held-out", "within": "within a prompt",
    "between": "between prompts", "moved": "moved", "limit": "limit", "justified": "justified", "": "",
}  # fmt: skip
_SERIES_BY_LABEL = {label: series for series, label in SERIES_LABELS.items()}
# Metric -> (chart, series), if a main chart has another name than the metric:
# "reward/all_mean" -> ("reward/mean", "all").
_CHART_AND_SERIES = {
    key: (panel.name, _SERIES_BY_LABEL[label])
    for panel in PANELS
    for label, _, key in panel.curves
    if panel.name not in ("", key) and label in _SERIES_BY_LABEL
}
# Charts over KL, with the x and y metric of each series. The report shows the first chart that has data.
_OVER_KL = {
    "kl/path": {"all": ("kl/per_token", "reward/all_mean"), "held_out": ("held_out/kl", "held_out/reward_mean")},
    "kl/accuracy_path": {"all": ("kl/per_token", "samples/accuracy"), "held_out": ("held_out/kl", "held_out/accuracy")},
}


@dataclass(frozen=True)
class Curve:
    """A metric in a chart of the HTML report.

    Attributes:
        part: the series, which sets the colour: a key of ``SERIES_LABELS``, or "judge".
        across: the metric on the x axis, such as KL; empty for curves over iterations or steps.
    """

    key: str
    label: str
    part: str
    across: str = ""


@dataclass(frozen=True)
class Chart:
    """A chart of the HTML report.

    Attributes:
        axis: "iterations" or "steps".
        first: whether it is a main chart. The others are collapsed.
        kind: "lines", "bars" (stacked), or "path", which connects the (x, y) points of successive iterations.
    """

    title: str
    section: str
    axis: str
    curves: tuple[Curve, ...]
    first: bool
    kind: str = "lines"


def charts(metrics: Mapping[str, Collection[str]]) -> list[Chart]:
    """Build the charts of the HTML report, the most important first.

    Args:
        metrics: for "iterations" and "steps", the keys that have at least one finite value.
    """
    all_charts: list[Chart] = []
    for axis, keys in metrics.items():
        # An iteration also logs the means of its steps' metrics, but those are charted by step.
        step_keys = metrics.get("steps", ()) if axis == "iterations" else ()
        charted_keys = [key for key in sorted(keys, key=_series_order) if key not in step_keys]

        # Sort the metrics into charts.
        curves_by_chart: dict[str, list[Curve]] = {}
        for key in charted_keys:
            name, series = _chart_and_series(key, keys)
            curves_by_chart.setdefault(name, []).append(Curve(key, SERIES_LABELS[series], series))

        # All times share one chart, and so do all gains. Every other name gets a line chart.
        time_keys = [curves_by_chart[name][0].key for name in sorted(curves_by_chart) if name.startswith("seconds/")]
        gain_keys = [curves[0].key for name, curves in curves_by_chart.items() if name.startswith("gain/")]
        other_names = [name for name in curves_by_chart if not name.startswith(("seconds/", "gain/"))]
        if gain_keys:
            all_charts.append(_gain_chart(gain_keys, "lines"))
        if gain_keys and "held_out/kl" in keys:
            all_charts.append(_gain_chart(gain_keys, "path", x_key="held_out/kl"))
        all_charts += [_line_chart(name, axis, curves_by_chart[name]) for name in other_names]
        if time_keys and axis == "iterations":
            bars = tuple(Curve(f"seconds/{phase}", phase, "") for phase in timed_phases(time_keys))
            all_charts.append(Chart("Seconds per iteration, by phase", "Time", axis, bars, first=True, kind="bars"))
        if chart := _chart_over_kl(axis, keys):
            all_charts.append(chart)
    return sorted(all_charts, key=_order)


def _chart_and_series(key: str, keys: Collection[str]) -> tuple[str, str]:
    """Return the chart and the series of a metric. The series is "" if the metric is alone in its chart."""
    if key in _CHART_AND_SERIES:
        return _CHART_AND_SERIES[key]
    group, _, name = key.partition("/")
    # A held-out metric joins the training samples' metric of the same name, in any group:
    # "held_out/distinct-1" is the series "held_out" of "diversity/distinct-1".
    if group == "held_out":
        for other_key in sorted(keys):
            other_group, _, other_name = other_key.partition("/")
            if other_group and not other_group.startswith("held_out") and other_name.removeprefix("all_") == name:
                return f"{other_group}/{name}", "held_out"
        return key, "held_out"
    # A name may start with its series: "reward/selected_std" is the series "selected" of "reward/std".
    series, _, base_name = name.partition("_")
    if series in ("all", "selected") and base_name:
        return f"{group}/{base_name}", series
    # Any other metric names its chart. It is the series "all" if the run has logged another series of that chart.
    companions = [f"{group}/selected_{name}", f"held_out/{name}"]
    if group != "train":  # a training metric, such as "train/loss", is not measured on "all samples"
        companions += [other_key for other_key, (chart, _) in _CHART_AND_SERIES.items() if chart == key]
    return key, "all" if any(companion in keys for companion in companions) else ""


def _series_order(key: str) -> tuple[int, str]:
    """Sort key: all samples, selected, held-out."""
    if key.startswith(("held_out/", "eval/")):
        return 2, key
    return 1 if "/selected_" in key else 0, key


def _line_chart(name: str, axis: str, curves: list[Curve]) -> Chart:
    group, _, metric = name.partition("/")
    title = TITLES.get(name, metric.replace("_", " ") or name)
    section = SECTIONS.get(group, group.replace("_", " ").capitalize())
    if group == "train" and len(curves) > 1:
        curves = [Curve(curve.key, curve.label or "training", curve.part) for curve in curves]
    return Chart(title, section, axis, tuple(curves), first=name in TITLES or group in ("skills", "candidates"))


def _gain_chart(keys: list[str], kind: str, x_key: str = "") -> Chart:
    """Chart the held-out reward and the judges on a common scale, to reveal over-optimisation."""
    curves = [Curve("gain/reward", "reward", "held_out", x_key)] if "gain/reward" in keys else []
    curves += [Curve(key, key.removeprefix("gain/"), "judge", x_key) for key in sorted(keys) if key != "gain/reward"]
    return Chart(TITLES[f"gain/{kind}"], SECTIONS["gain"], "iterations", tuple(curves), first=True, kind=kind)


def _chart_over_kl(axis: str, keys: Collection[str]) -> Chart | None:
    """Build the first chart of ``_OVER_KL`` for which the run has logged both an x and a y metric."""
    for name, keys_by_series in _OVER_KL.items():
        curves = tuple(
            Curve(y_key, SERIES_LABELS[series], series, x_key)
            for series, (x_key, y_key) in keys_by_series.items()
            if x_key in keys and y_key in keys
        )
        if curves:
            return Chart(TITLES[name], SECTIONS["kl"], axis, curves, first=True, kind="path")
    return None


def _order(chart: Chart) -> tuple[Any, ...]:
    """Sort key: the main charts in the order of ``PANELS``, then the others by section."""
    titles, sections = list(TITLES.values()), list(SECTIONS.values())
    title_rank = titles.index(chart.title) if chart.first and chart.title in titles else len(titles)
    section_rank = sections.index(chart.section) if chart.section in sections else len(sections)
    return (not chart.first, title_rank, section_rank, chart.section, chart.title)
