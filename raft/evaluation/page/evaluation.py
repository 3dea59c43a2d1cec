"""The page of ``raft evaluate``: which model is better and by how much, accuracy by label or field, the responses."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raft.evaluation.accuracy import as_text, by_label, expected_in
from raft.evaluation.page.headline import comparison_table, cost_cards, example, graded
from raft.evaluation.page.page import imprint, render
from raft.evaluation.page.records import clipped
from raft.evaluation.results import (
    Result,
    Summary,
    conclusions,
    describe_rows,
    describe_sampling,
    main_kind,
    remarks,
    shown_comparisons,
    shown_models,
)
from raft.evaluation.verdict.costs import Balance
from raft.evaluation.verdict.sources import Sources
from raft.rollout.samples import Sample
from raft.runs.files import json_safe, write_text

MAX_PROMPTS, MAX_CHARACTERS = 200, 2000  # most prompts to show, and most characters of each text


def write_evaluation_page(
    path: Path,
    report: Summary,
    results: Sequence[Result],
    answers: Sequence[str],
    *,
    checked: str | None = None,
    sources: Sources | None = None,
) -> None:
    """Write the page.

    Args:
        report: the content of evaluation.json.
        answers: each prompt's label, if it has one.
        checked: the column of reference answers, if the checker (the reward that grades answers) names one.
    """
    kind, is_verdict = main_kind(report), report["reward_is_verdict"]
    last = report["models"][-1]
    models = [*(model for model in shown_models(report) if model is not last), last]  # the page is about the last
    names = [model["name"] for model in models]
    results = sorted(results, key=lambda result: names.index(result.name))
    responses = [*zip(*(result.samples for result in results), strict=True)]
    baseline_help = (report.get("prompt_to_beat") or {}).get("help", {})
    sentence, *differences = conclusions(report)
    differing_first = sorted(
        responses, key=lambda samples: len({(sample.correct, sample.reward) for sample in samples}) == 1
    )
    evaluation: dict[str, Any] = {
        "sentence": sentence,
        "details": " ".join(differences[:1]),
        "notes": [*differences[1:], *remarks(report)],
        "kind": kind,
        "models": [{"name": model["name"], "score": model[kind], "ci95": model[f"{kind}_ci95"]} for model in models],
        "example": None,
        "measures": None,
        "costs": [],
        "labels": _labels(answers, results) if answers else [],
        "fields": [{"name": name, "models": [model["fields"][name] for model in models]} for name in last["fields"]],
        "num_prompts": len(responses),
        "responses": [
            [graded(sample, is_verdict=is_verdict, limit=MAX_CHARACTERS) for sample in samples]
            for samples in differing_first[:MAX_PROMPTS]
        ],
        "expected": [_expected(samples, checked) for samples in differing_first[:MAX_PROMPTS]],
        "facts": [
            *((model["name"], model["model"]) for model in models),
            ("Prompts", describe_rows(report["prompts"])),
            ("Reward", ", ".join(report["settings"]["reward"])),
            ("System message", report["settings"]["system"] or "none"),
            *(("Help", text) for text in [*report["settings"]["help"], *baseline_help.values()]),
            ("Sampling", describe_sampling(report["settings"])),
        ],
    }
    if comparisons := shown_comparisons(report):
        rival = comparisons[0]["against"]
        pairs = [(samples[names.index(rival)], samples[-1]) for samples in responses]
        evaluation["example"] = example(pairs, is_verdict=is_verdict, names=(rival, names[-1]))
    if len(report["models"]) > 1:
        balance = Balance([(samples[0], samples[-1]) for samples in responses], sources or Sources())
        pair_names = (names[0], names[-1])
        evaluation |= {"measures": comparison_table(balance, pair_names), "costs": cost_cards(balance, pair_names)}
    write_text(path, render(json_safe(imprint(names[-1]) | {"evaluation": evaluation})))


def _expected(samples: Sequence[Sample], checked: str | None) -> str | None:
    """Return the reference of a prompt whose responses a checker has judged."""
    answer = expected_in(samples[0].prompt.extra, checked)
    if answer is None or all(sample.correct is None for sample in samples):
        return None
    return clipped(as_text(answer), MAX_CHARACTERS)[0]


def _labels(answers: Sequence[str], results: Sequence[Result]) -> list[dict[str, Any]]:
    """Build one row per label. As on the screen, ``num_prompts`` counts all prompts, accuracy only the graded ones."""
    by_model = [
        {label.name: label for label in by_label(answers, [[sample] for sample in result.samples])}
        for result in results
    ]
    rows = []
    for name, num_prompts in sorted(Counter(answers).items()):
        labels = [model_labels.get(name) for model_labels in by_model]
        if any(labels):
            accuracies = [label and label.num_correct[0] / label.num_prompts for label in labels]
            mistakes = labels[-1].mistakes if labels[-1] else []
            rows.append({"name": name, "num_prompts": num_prompts, "accuracies": accuracies, "mistakes": mistakes})
    return rows
