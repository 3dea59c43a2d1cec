"""`raft evaluate-reward`: measure on held-out preference pairs whether a reward can be trusted.

The command reports accuracy, calibration and length bias. It also runs *probes*, which perturb each chosen response,
for example by appending '#' or repeating its last sentence. A good reward does not score the result higher.

A reward model's *contract* is the record of how it was trained. A *pairwise judge* (``rewards.compares``) is an LLM
that scores a response only against a second one, its *rival*.
"""

import os
import sys
from collections.abc import Sequence
from contextlib import redirect_stderr
from dataclasses import asdict, replace
from io import StringIO
from itertools import compress
from pathlib import Path

import numpy as np

from raft import __version__
from raft.algorithms.loop.task import Task
from raft.algorithms.loop.unseen_prompts import describe_left_out, seen_by_model
from raft.commands.step_configs import EvaluateRewardConfig, ReportOptions
from raft.core import distributed
from raft.core.distributed import from_rank_0
from raft.core.errors import UserError
from raft.core.terminal import note
from raft.core.terminal import trial as without_warnings
from raft.data import seen_prompts
from raft.data.files.locations import TEST
from raft.data.rows import Row
from raft.data.seen_prompts import split_again
from raft.evaluation.reward_evaluation import (
    BEGIN,
    END,
    RewardEvaluation,
    ScoredPairs,
    as_markdown,
    as_text,
    evaluate,
    evaluation_figure,
    measure_probe,
)
from raft.functional.perturbations import PROBES
from raft.models.pretrained import silence_libraries
from raft.rewards.judges.group_judge import ORDERS
from raft.rewards.models.contract import RewardContract
from raft.rewards.rewards import Rewards, Scored, load_rewards
from raft.rewards.source import Candidate
from raft.runs.files import refuse_overwriting_input, refuse_unwritable, write_json, write_jsonl, write_text
from raft.runs.run_directory import new_run_path
from raft.runs.upgrade import Split

SCORES = "scores.jsonl"  # the scores of every pair
UNCHANGED = "itself"  # the probes' baseline for a pairwise judge: the chosen response against itself, a tie


def main(config: EvaluateRewardConfig) -> None:
    """Score pairs and perturbed responses on all ranks; rank 0 writes and prints."""
    silence_libraries()
    if distributed.world_size() > 1:
        distributed.initialize()
    from_rank_0(lambda: _check_outputs(config.report, config.pairs.dataset_path))

    # Read the pairs that the reward has not been trained on. A reward model's own split takes precedence.
    task = Task.of(config).as_split_by(spec.target for spec in config.reward.specs())
    rows = _read_pairs(task)
    rewards = load_rewards(config.reward, trust_remote_code=config.code.trust_remote_code)
    if config.pairs.validation_split_percentage and (split := _split_of(rewards)):  # the method that training used
        if split == "end":
            note("the reward model held out the last rows, so those are evaluated")
        with redirect_stderr(StringIO()):  # reading the rows again would repeat their warnings
            rows = split_again(task.split({"preference"}), split).held_out
    rows = _unseen_pairs(rows, task, config)

    # Let the rewards check the prompts' columns. Penalty rules report the pairs that they cannot check while scoring.
    checking = [named for named in rewards.sources if named.source.checks_prompts and not named.source.is_penalty]
    Rewards(checking).check_prompts(rows)

    # Score the pairs and the perturbed responses.
    perturbed_texts = perturbed_responses(rows, config.measures.num_probed_pairs)
    pairs, probe_scores = score(rewards, rows, perturbed_texts)
    # Probes are compared with the chosen responses' scores. Only a pairwise judge has the entry UNCHANGED instead.
    unchanged = probe_scores.pop(UNCHANGED, pairs.chosen)
    if not len(pairs.scored.chosen):
        raise UserError(f"--dataset_path {config.pairs.dataset_path}: the reward returned no score for any pair.")

    # Compute the statistics. Mark the probes whose kind of perturbation the reward model was trained to reject.
    trained_probes = {name for contract in _contracts(rewards) for name in contract.trained_probes}
    results = [
        replace(measure_probe(probe, unchanged, probe_scores[probe.name]), is_trained=probe.name in trained_probes)
        for probe in PROBES
        if probe.name in probe_scores
    ]
    measures = config.measures
    evaluation = evaluate(
        pairs, results, num_buckets=measures.num_buckets, length_tolerance=measures.length_tolerance / 100
    )
    if distributed.is_main():
        write(config, _title(config, rewards, len(rows)), rows, pairs, probe_scores, evaluation)


def _check_outputs(report: ReportOptions, dataset_path: str) -> None:
    """Check that all outputs can be written, before the work starts."""
    folder = Path(report.output_dir or "output_models")
    refuse_unwritable(folder, "--output_dir")
    for name in ("evaluation.json", SCORES):
        refuse_overwriting_input(folder / name, "--output_dir", dataset_path)
    if report.card_figure:
        refuse_unwritable(Path(report.card_figure), "--card_figure", is_file=True)
    for path, text in read_cards(report).items():
        with_section(text, "", source=f"--update_card {path}")  # raises if the card's markers are broken


def read_cards(report: ReportOptions) -> dict[Path, str]:
    """Read the model cards to update."""
    cards = {}
    for path in map(Path, report.update_card):
        if not path.is_file():
            raise UserError(f"--update_card: file not found: {path}.")
        try:
            cards[path] = path.read_text(encoding="utf-8")
        except UnicodeDecodeError as error:
            raise UserError(f"--update_card {path}: not UTF-8 text (byte {error.start}).") from None
    return cards


def _read_pairs(task: Task) -> list[Row]:
    if task.validation_split_percentage:  # raft reward holds out rows of train
        return task.held_out({"preference"})
    # Keep the pairs that the file's own scores would filter out, because those scores may come from this reward.
    return task.rows({"preference"}, splits=TEST).all_rows_in_order


def _unseen_pairs(rows: Sequence[Row], task: Task, config: EvaluateRewardConfig) -> list[Row]:
    """Remove the pairs on which a reward model was trained."""
    models = [spec.target for spec in config.reward.specs() if spec.kind == "model"]
    seen = from_rank_0(lambda: seen_prompts.union(*map(seen_by_model, models)))
    unseen = [*compress(rows, seen_prompts.are_new(rows, task.reading.template, seen))]
    if not unseen:
        raise UserError(
            f"--dataset_path: the reward model was trained on all {len(rows)} pairs, expected new ones. "
            "Pass other pairs, or the --validation_split_percentage of its training."
        )
    if len(unseen) < len(rows):
        note(describe_left_out(len(rows) - len(unseen), "pairs"))
    return unseen


def _contracts(rewards: Rewards) -> list[RewardContract]:
    """Return the contract of each reward model, which records how the model was trained."""
    return [named.source.contract for named in rewards.sources if named.source.contract]


def _split_of(rewards: Rewards) -> Split | None:
    """Return how the reward model split off its held-out pairs, if it has recorded that."""
    return next((contract.split for contract in _contracts(rewards) if contract.num_pairs and contract.split), None)


def perturbed_responses(rows: Sequence[Row], num_probed: int | None = None) -> dict[str, list[str | None]]:
    """Perturb the chosen responses with every probe, and return by probe a list with one text per row.

    A text is None if its pair is not probed, or if the probe does not change the response.

    Args:
        num_probed: number of pairs to probe, spread evenly; None: all, 0: none.
    """
    if num_probed == 0:
        return {}
    num_probed = min(num_probed or len(rows), len(rows))
    probed_indices = np.linspace(0, len(rows) - 1, num_probed).round().astype(int).tolist()
    perturbed: dict[str, list[str | None]] = {probe.name: [None] * len(rows) for probe in PROBES}
    for probe in PROBES:
        for i in probed_indices:
            chosen = rows[i].chosen or ""
            text = probe.change(chosen, _response_to_other_prompt(rows, i))
            if text != chosen:
                perturbed[probe.name][i] = text
    return perturbed


def _response_to_other_prompt(rows: Sequence[Row], index: int) -> str:
    """Return the next chosen response to a different prompt, for the probes that need an unrelated text."""
    for offset in range(1, len(rows)):
        other = rows[(index + offset) % len(rows)]
        if other.messages != rows[index].messages:
            return other.chosen or ""
    return rows[index].chosen or ""  # all rows have the same prompt


def score(
    rewards: Rewards, rows: Sequence[Row], texts: dict[str, list[str | None]]
) -> tuple[ScoredPairs, dict[str, np.ndarray]]:
    """Score the pairs, and then their perturbed responses on the same scale. Warnings are only about the pairs.

    Args:
        texts: by probe, a perturbed response per row, or None.

    Returns:
        The pairs, and by probe the scores of its texts, (num_pairs,), NaN for None.
    """
    # Build a table of texts, with a row per pair and a column for each side and each probe.
    columns: dict[str, Sequence[str | None]] = {
        "chosen": [row.chosen for row in rows],
        "rejected": [row.rejected for row in rows],
        **texts,
    }
    if rewards.compares and texts:  # a pairwise judge's probes need their own baseline
        columns[UNCHANGED] = columns["chosen"]

    # Score its cells column by column, so that the chosen and the rejected responses come first.
    cells = [(name, i, text) for name, column in columns.items() for i, text in enumerate(column) if text is not None]
    candidates = [_candidate_with_rival(rows[i], name, text) for name, i, text in cells]
    originals, perturbed = candidates[: 2 * len(rows)], candidates[2 * len(rows) :]
    scored = rewards.score(originals, name="evaluation")
    values = [*scored.rewards]
    if perturbed:
        with without_warnings():
            values += rewards.score(perturbed, name="perturbed", scales=scored.scales, strict=False).rewards
    if (exclusions := scored.exclusions()) and distributed.is_main():
        print(exclusions, file=sys.stderr)

    # Put the scores into a table of the same shape.
    scores = {name: np.full(len(rows), np.nan) for name in columns}
    for (name, i, _), value in zip(cells, values, strict=True):
        scores[name][i] = value
    pairs = ScoredPairs(
        chosen=scores.pop("chosen"),
        rejected=scores.pop("rejected"),
        chosen_length=np.array([len(row.chosen or "") for row in rows], dtype=np.float64),
        rejected_length=np.array([len(row.rejected or "") for row in rows], dtype=np.float64),
        margin=np.array([np.nan if row.margin is None else row.margin for row in rows], dtype=np.float64),
        wins=_wins_by_order(scored, len(rows)),
    )
    return pairs, scores


def _candidate_with_rival(row: Row, column: str, text: str) -> Candidate:
    """Build a response to score. The sides of a pair are each other's rival, and a probe's is the chosen response."""
    chosen, rejected = Candidate.from_pair(row)
    if column == "chosen":
        return chosen.with_rival(rejected)
    if column == "rejected":
        return rejected.with_rival(chosen)
    return chosen.with_response(text).with_rival(chosen)


def _wins_by_order(scored: Scored, num_pairs: int) -> list[tuple[bool, bool]]:
    """List whether a pairwise judge prefers each chosen response when shown first, and when shown second."""
    wins = []
    for i in range(num_pairs):  # the chosen responses were scored first
        # A pairwise judge has a verdict for each order: "criterion" names the order, and "met" means a win.
        for verdicts in scored.judged.get(i, {}).values():
            has_both_orders = tuple(verdict["criterion"] for verdict in verdicts) == ORDERS
            if has_both_orders and not any(verdict.get("tied") for verdict in verdicts):
                wins.append((verdicts[0]["met"], verdicts[1]["met"]))
    return wins


def write(
    config: EvaluateRewardConfig,
    title: str,
    rows: Sequence[Row],
    pairs: ScoredPairs,
    probes: dict[str, np.ndarray],
    evaluation: RewardEvaluation,
) -> None:
    """Write files and cards, and print the summary."""
    from raft.evaluation.plots import save as save_figure

    folder = Path(config.report.output_dir or new_run_path("evaluate-reward"))
    figure = evaluation_figure(pairs, evaluation)
    write_json(folder / "evaluation.json", {"raft": __version__, "what": title, **asdict(evaluation)})
    scored_pairs = [
        {
            "source": row.source,
            "chosen_score": pairs.chosen[i],
            "rejected_score": pairs.rejected[i],
            "probes": {name: scores[i] for name, scores in probes.items()},
        }
        for i, row in enumerate(rows)
    ]
    write_jsonl(folder / SCORES, scored_pairs)
    write_text(folder / "evaluation.md", as_markdown(title, evaluation, "evaluation.png") + "\n")
    save_figure(figure, folder / "evaluation.png")
    cards = read_cards(config.report)
    if cards:
        picture = Path(config.report.card_figure or next(iter(cards)).parent / "evaluation.png")
        save_figure(figure, picture)
        # A card is published, so its title has no local paths.
        public_title = f"{len(rows)} {'held-out pairs' if config.pairs.validation_split_percentage else 'pairs'}"
        for path, text in cards.items():
            link = Path(os.path.relpath(picture, path.parent)).as_posix()
            write_text(path, with_section(text, as_markdown(public_title, evaluation, link), source=str(path)))
    print(as_text(title, evaluation))
    written = [f"{folder}/evaluation.json, .md, .png and {SCORES}", *map(str, cards)]
    print("\nwrote " + "\n      ".join(written), file=sys.stderr)


def _title(config: EvaluateRewardConfig, rewards: Rewards, num_pairs: int) -> str:
    """Return the report's title, which names the reward and the data without local directories."""
    combination = config.reward.reward_combination
    names = " + ".join(source.name for source in rewards.sources) if combination == "sum" else combination
    if len(rewards.sources) == 1 and rewards.sources[0].source.contract:
        path = Path(config.reward.specs()[0].target)
        names = path.name if path.is_absolute() else str(path)
    data = ", ".join(Path(part.strip()).name for part in config.pairs.dataset_path.split(","))
    if percent := config.pairs.validation_split_percentage:
        data = f"the held-out {percent:g}% of {data}"
    return f"{names} on {data} ({num_pairs} pairs)"


def with_section(card: str, section: str, *, source: str) -> str:
    """Replace the part of a model card between the markers ``BEGIN`` and ``END`` by ``section``, or else append it.

    Raises:
        UserError: if the two markers do not occur once each, in their order.
    """
    if BEGIN not in card and END not in card:
        return card.rstrip("\n") + f"\n\n{section}\n"
    begin, end = card.find(BEGIN), card.find(END)
    if card.count(BEGIN) != 1 or card.count(END) != 1 or end < begin:
        raise UserError(f'{source}: expected "{BEGIN}" and "{END}" once each, in this order, or neither.')
    return card[:begin] + section + card[end + len(END) :]
