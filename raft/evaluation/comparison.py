"""Compare models' responses to the same prompts side by side, in Markdown, HTML or JSON.

Prompts and responses are untrusted: Markdown and HTML escape them.
"""

import html
import json
import re
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from raft.algorithms.loop.metrics import repeats_verdict
from raft.data.messages import Message
from raft.evaluation.verdict.costs import joined
from raft.evaluation.verdict.measures import cells, laid_out
from raft.functional.diversity import diversity_report
from raft.functional.statistics import (
    describe_interval,
    describe_number,
    mean_interval,
    share_interval,
    value_per_cluster,
)
from raft.runs.files import json_safe


@dataclass
class Response:
    """One model's response to one prompt.

    Attributes:
        num_tokens: None if the sampler returns only text, as an endpoint does.
        finish_reason: eos, stop or length.
        scores: by reward source.
        reward: weighted sum of the scores; None if not scored.
        correct: the verdict of the checkers; None without one.
    """

    text: str
    num_tokens: int | None
    finish_reason: str
    scores: dict[str, float] = field(default_factory=dict)
    reward: float | None = None
    correct: bool | None = None


@dataclass
class Comparison:
    """Prompts, and every model's responses to them in the same order.

    Attributes:
        responses: by model name.
        settings: sampling parameters.
        served: the ``verdict`` and ``findings`` of each endpoint that serves a run's model, by name.
        units: one key per prompt. Copies of a prompt share a key and count once in an interval. Default: no copies.
        changes: for each model after the first, by name: its ``comparison`` with the first, ``costs`` and ``notes``.
    """

    prompt_ids: Sequence[str]
    prompts: Sequence[Sequence[Message]]
    responses: Mapping[str, Sequence[Response]]
    settings: Mapping[str, Any]
    served: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    units: Sequence[Hashable] = ()
    changes: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    @property
    def names(self) -> list[str]:
        """Model names, in the order given."""
        return list(self.responses)


def summarize_models(comparison: Comparison) -> dict[str, dict[str, Any]]:
    """Compute every model's accuracy, reward, length, EOS rate and distinct-2, and compare it with the first model.

    ``change`` is the mean paired difference with its 95% bootstrap interval, if there are enough prompts; ``wins`` is
    the fraction of prompts with a higher reward. Only the ``num_prompts`` prompts with both rewards count.
    """
    baseline = comparison.responses[comparison.names[0]]
    units = comparison.units or range(len(baseline))
    summaries = {}
    for name, responses in comparison.responses.items():
        rewards = [response.reward for response in responses if response.reward is not None]
        summary: dict[str, Any] = {"reward": float(np.mean(rewards))} if rewards else {}
        if verdicts := [response.correct for response in responses if response.correct is not None]:
            unit_responses = zip(units, responses, strict=True)
            interval = share_interval(
                [(unit, response.correct) for unit, response in unit_responses if response.correct is not None]
            )
            summary |= {"accuracy": float(np.mean(verdicts)), "accuracy_ci95": interval}
        rows = zip(units, baseline, responses, strict=True)
        changes = [(unit, b.reward - a.reward) for unit, a, b in rows if a.reward is not None and b.reward is not None]
        differences, by_prompt = [change for _, change in changes], value_per_cluster(changes)
        if differences and responses is not baseline:
            summary |= {
                "change": float(np.mean(differences)),
                "change_ci95": mean_interval(by_prompt),
                "num_prompts": len(by_prompt),
                "wins": float(np.mean([difference > 0 for difference in differences])),
            }
        if lengths := [response.num_tokens for response in responses if response.num_tokens is not None]:
            summary["length"] = float(np.mean(lengths))
        summary["eos_share"] = float(np.mean([response.finish_reason != "length" for response in responses]))
        summary["distinct-2"] = diversity_report([response.text for response in responses])["distinct-2"]
        summaries[name] = summary | dict(comparison.changes.get(name, {}))
    return summaries


def as_json(comparison: Comparison) -> str:
    """Return a JSON object with ``settings``, ``models`` (their summaries) and ``prompts`` with all responses."""
    rows = [
        {
            "prompt_id": prompt_id,
            "prompt": list(prompt),
            "responses": {name: vars(responses[i]) for name, responses in comparison.responses.items()},
        }
        for i, (prompt_id, prompt) in enumerate(zip(comparison.prompt_ids, comparison.prompts, strict=True))
    ]
    document = {"settings": comparison.settings, "models": summarize_models(comparison), "prompts": rows}
    document |= {"served": comparison.served} if comparison.served else {}
    return json.dumps(json_safe(document), indent=2, ensure_ascii=False, allow_nan=False) + "\n"


# ---------------------------------------------------------------- tables

_COLUMNS: dict[str, tuple[str, Callable[[Mapping[str, Any]], str]]] = {
    "accuracy": (
        "accuracy, 95% interval",
        lambda summary: "{:.1%}, {:.1%} to {:.1%}".format(summary["accuracy"], *summary["accuracy_ci95"]),
    ),
    "reward": ("mean reward", lambda summary: f"{summary['reward']:.3f}"),
    "change": ("change, 95% interval", lambda summary: f"{summary['change']:+.3f}, {_interval(summary)}"),
    "wins": ("prompts improved", lambda summary: f"{summary['wins']:.0%}"),
    "length": ("tokens", lambda summary: f"{summary['length']:.1f}"),
    "eos_share": ("finished", lambda summary: f"{summary['eos_share']:.0%}"),
    "distinct-2": ("distinct-2", lambda summary: describe_number(summary["distinct-2"])),
}


def _interval(summary: Mapping[str, Any]) -> str:
    return describe_interval(summary["change_ci95"], summary["num_prompts"]).removeprefix("95% interval ")


def _summary_table(comparison: Comparison) -> list[list[str]]:
    """A header row, then one row per model."""
    summaries = summarize_models(comparison)
    keys = [key for key in _COLUMNS if any(key in summary for summary in summaries.values())]
    keys = [key for key in keys if key != "reward" or not _reward_is_verdict(comparison)]
    rows = [["model", *(_COLUMNS[key][0] for key in keys)]]
    for name, summary in summaries.items():
        rows.append([name, *(_COLUMNS[key][1](summary) if key in summary else "" for key in keys)])
    return rows


def _change_tables(comparison: Comparison) -> list[tuple[list[list[str]], str]]:
    """Return a table and its caption for each model after the first, comparing that model with the first."""
    tables = []
    for name, change in comparison.changes.items():
        costs = [cost["text"] for cost in change["costs"]]
        sentences = [f"{name} has a cost: {joined(costs)}."] if costs else []
        rows = cells(change["comparison"], names=(comparison.names[0], name))
        tables.append((rows, " ".join([*sentences, *change["notes"]])))
    return tables


def _reward_is_verdict(comparison: Comparison) -> bool:
    return repeats_verdict(
        (response.correct, response.reward) for responses in comparison.responses.values() for response in responses
    )


def _note(response: Response) -> str:
    """Line below a response: its verdict, reward, scores if there are several, length, and any truncation."""
    parts = [] if response.correct is None else ["correct" if response.correct else "wrong"]
    parts += [] if response.reward is None else [f"reward {response.reward:.3f}"]
    if len(response.scores) > 1:
        parts += [f"{name} {describe_number(score)}" for name, score in response.scores.items()]
    parts += ["no reward"] if response.scores and response.reward is None else []
    length = f"{len(response.text)} characters" if response.num_tokens is None else f"{response.num_tokens} tokens"
    return ", ".join([*parts, length, *(["truncated"] * (response.finish_reason == "length"))])


def _prompt_text(messages: Sequence[Message]) -> str:
    """Return the text of a single user message, else every message with its role."""
    if len(messages) == 1 and messages[0]["role"] == "user":
        return messages[0]["content"]
    return "\n\n".join(f"{message['role']}: {message['content']}" for message in messages)


def _endpoint_remarks(comparison: Comparison) -> list[str]:
    """List each endpoint's verdict (how much of the run's improvement it keeps) and the warnings about its server."""
    return [
        line
        for name, result in comparison.served.items()
        for line in (result["verdict"], *(f"Warning: {name}: {finding}" for finding in result["findings"]))
    ]


def _settings(comparison: Comparison) -> str:
    return ", ".join(f"{name} {value}" for name, value in comparison.settings.items())


# ---------------------------------------------------------------- Markdown

_MARKUP = re.compile(r"[\\`*_\[\]!|~<>&@:]")


def as_markdown(comparison: Comparison) -> str:
    """Format the summary and a table with one row per prompt and one column per model."""
    summary = [[_escape(cell) for cell in row] for row in _summary_table(comparison)]
    remarks = map(_cell, _endpoint_remarks(comparison))
    rows = [["prompt", *map(_escape, comparison.names)]]
    for i, prompt in enumerate(comparison.prompts):
        responses = [column[i] for column in comparison.responses.values()]
        rows.append([_cell(_prompt_text(prompt)), *(f"{_cell(r.text)}<br>*{_escape(_note(r))}*" for r in responses)])
    title = f"# {len(comparison.prompts)} prompts, {len(comparison.names)} models"
    changes: list[str] = []
    for table, sentences in _change_tables(comparison):
        changes += filter(None, [_table([[*map(_escape, row)] for row in table]), _cell(sentences)])
    return "\n\n".join([title, _cell(_settings(comparison)), _table(summary), *changes, *remarks, _table(rows)]) + "\n"


def summary_as_text(comparison: Comparison) -> str:
    """Format the summary for the screen, without the responses."""
    summary = _summary_table(comparison)
    widths = [max(map(len, column)) for column in zip(*summary, strict=True)]
    blocks = [f"{len(comparison.prompts)} {_settings(comparison)}"]
    blocks.append("\n".join("  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in summary))
    blocks += [f"{laid_out(table)}\n{sentences}".rstrip() for table, sentences in _change_tables(comparison)]
    return "\n\n".join([*blocks, "\n".join(_endpoint_remarks(comparison))]).rstrip() + "\n"


def _table(rows: Sequence[Sequence[str]]) -> str:
    """Format rows as a Markdown table, with the first row as its header."""
    lines = ["| " + " | ".join(row) + " |" for row in rows]
    return "\n".join([lines[0], "|" + "---|" * len(rows[0]), *lines[1:]])


def _cell(text: str) -> str:
    return "<br>".join(_escape(line) for line in text.splitlines())


def _escape(text: str) -> str:
    """Escape Markdown and HTML markup as character entities."""
    return _MARKUP.sub(lambda match: f"&#{ord(match[0])};", text)


# ---------------------------------------------------------------- HTML

_STYLE = """
:root { color-scheme: light dark; --line: #8886; --soft: #8882; }
body { font: 15px/1.5 system-ui, sans-serif; margin: 1.5rem; }
h1 { font-size: 1.3rem; } p, .note { opacity: .75; }
.wide { overflow-x: auto; }
table { border-collapse: collapse; margin: 1rem 0; }
th, td { border: 1px solid var(--line); padding: .5rem .7rem; text-align: left; vertical-align: top; }
th { background: var(--soft); } table.answers thead th { position: sticky; top: 0; background: Canvas; }
table.answers { width: 100%; table-layout: fixed; min-width: calc(16rem * var(--columns)); }
td { white-space: pre-wrap; overflow-wrap: anywhere; }
td.best { box-shadow: inset 3px 0 #009E73; }
.note { display: block; margin-top: .5rem; font-size: .85em; }
"""


def as_html(comparison: Comparison) -> str:
    """Format as one page without scripts or network access; a bar marks the best response to each prompt."""
    title = f"{len(comparison.prompts)} prompts, {len(comparison.names)} models"
    rows = []
    for i, prompt in enumerate(comparison.prompts):
        responses = [column[i] for column in comparison.responses.values()]
        rewards = [response.reward for response in responses if response.reward is not None]
        best = max(rewards) if len(rewards) > 1 and max(rewards) > min(rewards) else None
        response_cells = (
            _answer(response, is_best=best is not None and response.reward == best) for response in responses
        )
        rows.append(f"<tr><td>{html.escape(_prompt_text(prompt))}</td>{''.join(response_cells)}</tr>")
    names = "".join(f"<th>{html.escape(name)}</th>" for name in ["prompt", *comparison.names])
    return "\n".join(
        [
            '<!doctype html>\n<html lang="en">\n<meta charset="utf-8">',
            "<meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'unsafe-inline'\">",
            '<meta name="viewport" content="width=device-width, initial-scale=1">',
            f"<title>{title}</title>\n<style>{_STYLE}</style>",
            f"<h1>{title}</h1>\n<p>{html.escape(_settings(comparison))}</p>",
            _html_table(_summary_table(comparison)),
            *(f"{_html_table(table)}<p>{html.escape(text)}</p>" for table, text in _change_tables(comparison)),
            *(f"<p>{html.escape(remark)}</p>" for remark in _endpoint_remarks(comparison)),
            f'<div class="wide"><table class="answers" style="--columns: {len(comparison.names) + 1}">',
            f"<thead><tr>{names}</tr></thead>\n<tbody>",
            *rows,
            "</tbody></table></div>\n</html>\n",
        ]
    )


def _html_table(rows: Sequence[Sequence[str]]) -> str:
    body = "".join(_row("td", row) for row in rows[1:])
    return f'<div class="wide"><table><thead>{_row("th", rows[0])}</thead>\n<tbody>{body}</tbody></table></div>'


def _row(tag: str, texts: Sequence[str]) -> str:
    return "<tr>" + "".join(f"<{tag}>{html.escape(cell)}</{tag}>" for cell in texts) + "</tr>"


def _answer(response: Response, *, is_best: bool) -> str:
    """Format a response and its note as an HTML table cell."""
    note = f'<span class="note">{html.escape(_note(response))}</span>'
    opening = '<td class="best">' if is_best else "<td>"
    return f"{opening}{html.escape(response.text)}{note}</td>"
