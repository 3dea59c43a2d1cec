"""The worked (few-shot) examples of `raft probe`: search for the best set, and find it again for `raft evaluate`.

The untrained model with these examples before each prompt is a baseline that training should beat. Messages call it the
*prompt to beat*. probe.json records the model, the reward and the rows that the examples come from. From this
*provenance*, `raft evaluate` tells whether the examples match its first model and its task.

A *trial* is a set of scored responses under one setting, and ``trials.main`` has those with the run's settings. An
example comes from one of two *pools*: the model's best responses there, or the data's own answers that pass the reward
(``KnownResponses``). A ``Guide`` puts examples before a prompt.
"""

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from itertools import cycle
from pathlib import Path
from typing import Any

from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.loop.task import Task
from raft.algorithms.loop.unseen_prompts import seen_in_examples
from raft.commands.probe_trials import Prober
from raft.commands.task_configs import MOST_PROMPTS, EvaluateConfig, ProbeConfig
from raft.core import text_files
from raft.core.config import require
from raft.core.errors import UserError
from raft.core.resources import located, named
from raft.core.settings import origin_of
from raft.core.terminal import note, warn_once, without_passwords
from raft.data import seen_prompts
from raft.data.chat.tool_calls import schemas_of
from raft.data.loading import Dataset
from raft.data.rows import Row
from raft.evaluation.document import counted
from raft.evaluation.probe.baselines import (
    DATA,
    MODEL,
    ExampleSearch,
    ExampleSet,
    KnownResponses,
    best_responses_in_data,
    best_responses_of_model,
)
from raft.evaluation.probe.findings import Findings, Trial, Trials
from raft.evaluation.probe.verdict import is_trainable
from raft.functional.statistics import MIN_PAIRS
from raft.models.pretrained import model_in
from raft.rewards.kinds import reward_reads
from raft.rewards.rewards import Rewards
from raft.rollout.prompts import Guide, Prompt
from raft.rollout.samples import Sample
from raft.runs.provenance import digest
from raft.runs.run_directory import new_run_path
from raft.runs.stored_run import relocated_config, run_of

RESULT, SECTION = "probe.json", "worked_examples"  # the file that describes the examples, and its key
_SET_SIZES = (4, 8, 4)  # the number of examples in each set to try
_MAX_SET_TOKENS = 1024  # per example set; every decode step attends to them


def search_examples(
    prober: Prober, trials: Trials, findings: Findings, known: KnownResponses | None, prompts: Sequence[Prompt]
) -> ExampleSearch:
    """Try sets of worked examples, on all ranks. ``prompts`` has all training prompts, the probed prompts first."""
    config, num_probed = prober.config, len(trials.main.groups)
    if reason := _reason_to_skip(config, prompts[:num_probed]):
        return ExampleSearch(reason)
    # Sample no more responses than the main trial. A test prompt needs up to 4: one without examples, and one per set.
    num_test_prompts = min(num_probed, len(trials.main.samples) // 4, MOST_PROMPTS)
    if num_test_prompts < MIN_PAIRS:  # too few for a paired significance test
        return ExampleSearch(f"a probe needs at least {MIN_PAIRS} prompts with 4 responses each for that")
    pools = _example_pools(prober, trials, findings, known)
    if not pools:
        return ExampleSearch("no finished response is good enough to be an example, or its prompt is also held out")
    longest_prompt = max(prompts, key=lambda prompt: len(prompt.tokens))
    sets = _build_sets(prober, pools, longest_prompt, _num_sets(trials))
    if not sets:
        return ExampleSearch("no example fits before the longest prompt")

    # Test the sets on prompts that are not themselves examples.
    example_prompts = {repr(sample.prompt.messages) for examples in sets for sample in examples.samples}
    # Probed prompts come last. Some solved ones have become examples, so the rest are harder than average, which would
    # exaggerate the gain.
    test_prompts = [
        prompt
        for prompt in (*prompts[num_probed:], *prompts[:num_probed])
        if repr(prompt.messages) not in example_prompts
    ]
    if len(test_prompts) < MIN_PAIRS:
        return ExampleSearch(f"fewer than {MIN_PAIRS} other training prompts remain to try them on")
    without_judges = replace(prober, judges=Rewards([]))
    return _try_sets(without_judges, sets, test_prompts[:num_test_prompts])


def _reason_to_skip(config: ProbeConfig, prompts: Sequence[Prompt]) -> str:
    if config.guidance.sampling_examples:
        return "you gave your own with --sampling_examples"
    if not is_trainable(config):
        return "they would be the prompt to beat only for a model that can be trained"
    if config.acting.acts or any(schemas_of(prompt.messages) for prompt in prompts):
        return "the probe does not write examples with tools or environments"
    return ""


def _example_pools(
    prober: Prober, trials: Trials, findings: Findings, known: KnownResponses | None
) -> dict[str, list[Sample]]:
    """Collect the possible examples by their source, the data or the model."""
    pools = {MODEL: best_responses_of_model(trials, findings)}
    if known and not known.is_bare:  # final answers without reasoning would teach the model to skip its steps
        pools = {DATA: best_responses_in_data(trials.in_data[known.column], findings)} | pools
    pools = {source: _not_held_out(prober, samples) for source, samples in pools.items()}
    return {source: samples for source, samples in pools.items() if samples}


def _not_held_out(prober: Prober, samples: Sequence[Sample]) -> list[Sample]:
    """Drop the samples whose prompt also occurs in the held-out rows."""
    prompts = [sample.prompt.messages for sample in samples]
    repeated = seen_prompts.were_seen(prompts, prober.config.reading.template, prober.held_out)
    return [sample for sample, is_repeated in zip(samples, repeated, strict=True) if not is_repeated]


def _num_sets(trials: Trials) -> int:
    """Return how many sets to try: 3, or 2 if most tokens are prompt tokens, because each set repeats the prefill."""
    samples = trials.main.samples
    num_sampled = sum(len(sample.response_tokens) for sample in samples)
    num_encoded = sum(len(samples[indices[0]].prompt.tokens) for indices in trials.main.groups.values())
    return len(_SET_SIZES) - 1 if num_encoded > num_sampled else len(_SET_SIZES)


def _build_sets(prober: Prober, pools: dict[str, list[Sample]], longest: Prompt, count: int) -> list[ExampleSet]:
    """Build up to ``count`` example sets, each of which fits before the ``longest`` prompt.

    With both pools, the sets have up to 4 examples from the data, 8 from the model, and 4 more from the data. Each set
    prefers examples that no earlier set used.
    """
    sets: list[ExampleSet] = []
    for size, source in zip(_SET_SIZES[:count], cycle(pools)):
        pool, chosen = pools[source], ExampleSet(source, ())
        for sample in pool[: 2 * size]:  # twice as many as needed, because some may be too long
            larger = ExampleSet(source, (*chosen.samples, sample))
            if len(chosen.samples) < size and _fits(prober, larger, longest):
                chosen = larger
        pool.sort(key=lambda sample: sample in chosen.samples)  # moves the used examples to the end
        if chosen.samples and all(chosen.turns != earlier.turns for earlier in sets):
            sets.append(chosen)
    return sets


def _fits(prober: Prober, examples: ExampleSet, longest: Prompt) -> bool:
    """Whether the set fits the context with the longest prompt and a response.

    A set must also stay within ``_MAX_SET_TOKENS``, unless it has only one example.
    """
    sampler = prober.sampler
    try:
        num_tokens = len(Guide(examples=examples.turns).applied(longest, sampler.template).context)
    except UserError as error:
        warn_once(f"skipping worked examples that the chat template rejects: {error}")
        return False
    is_short = len(examples.samples) == 1 or num_tokens - len(longest.tokens) <= _MAX_SET_TOKENS
    return is_short and num_tokens + prober.config.sampling.output_max_length <= sampler.context


def _try_sets(prober: Prober, sets: Sequence[ExampleSet], prompts: Sequence[Prompt]) -> ExampleSearch:
    """Decode the prompts greedily, without examples and with each set. All sets share one call, to fill the batches."""
    sampler, count = prober.sampler, len(prompts)
    guides = [Guide(examples=examples.turns) for examples in sets]
    with_examples = [guide.applied(prompt, sampler.template) for guide in guides for prompt in prompts]
    max_length = max(len(prompt.context) for prompt in with_examples) + prober.config.sampling.output_max_length
    with sampler.running(max_length, len(with_examples)):
        plain = prober.greedy(f"{count} other prompts", prompts)
        all_sets = prober.greedy(f"these prompts with {counted(len(sets), 'set')} of worked examples", with_examples)

    def trial_of_set(number: int) -> Trial:
        """Extract one set's responses. In ``all_sets``, prompt i of that set has the index number * count + i."""
        indices = [i for i, sample in enumerate(all_sets.samples) if sample.prompt_index // count == number]
        samples = [replace(all_sets.samples[i], prompt_index=all_sets.samples[i].prompt_index % count) for i in indices]
        rewards = [all_sets.rewards[i] for i in indices]
        return Trial(temperature=0.0, max_tokens=all_sets.max_tokens, samples=samples, rewards=rewards)

    return ExampleSearch(plain=plain, sets=sets, trials=[trial_of_set(number) for number in range(len(sets))])


def provenance_of(config: AlignConfig, rewards: Rewards, prompts: Iterable[Prompt]) -> dict[str, Any]:
    """Return the provenance of examples with these prompts: the model, the reward and the digests of the rows."""
    model = _model_identity(config.model.model_name_or_path)
    return {"model": model, "reward": _reward_identity(config, rewards), "rows": [*_by_digest(config, prompts)]}


def find_examples(config: EvaluateConfig, task: Task, data: Dataset, rewards: Rewards) -> tuple[Path, Guide] | None:
    """Find the examples that a probe saved for the first model and this task, next to a run or in output_models."""
    if config.guidance.sampling_examples or origin_of(config, "sampling_examples") == "user":  # also a user's "none"
        return None
    runs = [run for run in map(run_of, config.models) if run]
    saved = _saved_examples(runs, _model_identity(config.models[0]))
    if not saved:
        return None
    try:
        training = data.rows or _rows_of_run(task, runs)
    except UserError as error:
        note(f"not using the examples of raft probe, because the training prompts cannot be read: {error}")
        return None
    if not training:  # there is no task to compare with
        return None

    # Take the first file that matches the task. If none does, report why the first one failed.
    row_by_digest = _by_digest(config, [*training, *data.held_out])
    refusals = []
    for file, provenance in saved.items():
        try:
            require(
                provenance.get("reward") == _reward_identity(config, rewards),
                "the reward differs from that of its probe",
            )
            has_all_rows = {*provenance["rows"]}.issubset(row_by_digest)
            require(has_all_rows, "the prompts or columns of its examples differ from the data")
            _refuse_held_out(file, [row_by_digest[key] for key in provenance["rows"]], data.held_out, task)
            return file, Guide.load(None, str(file))
        except UserError as error:
            refusals.append(f"not using {file}: {error}")
    note(refusals[0])
    return None


def _refuse_held_out(file: Path, rows: Sequence[Row], held_out: Sequence[Row], task: Task) -> None:
    """Raise UserError if a held-out prompt is among the examples in ``file``, or among the ``rows`` they came from."""
    template = task.reading.template
    example_digests = seen_prompts.union(seen_prompts.digests_of_rows(rows, template), seen_in_examples(str(file)))
    count = sum(seen_prompts.were_seen([row.messages for row in held_out], template, example_digests))
    require(not count, f"its examples show {count} of the held-out prompts")


def _saved_examples(runs: Sequence[Path], model: str) -> dict[Path, Mapping[str, Any]]:
    """Map each examples file for this model to its provenance. The runs' own probes come first, then the newest."""
    folders = [*(run.parent for run in runs), Path(new_run_path("probe")).parent]
    results = {result for folder in folders for result in folder.glob(f"*/{RESULT}") if os.path.isfile(result)}
    run_probes = {Path(f"{run}_probe") for run in runs}
    saved: dict[Path, Mapping[str, Any]] = {}
    for result in sorted(results, key=lambda path: (path.parent not in run_probes, -path.stat().st_mtime, path)):
        with suppress(UserError, OSError, KeyError, TypeError):  # not from a probe that saved examples
            section = text_files.read_json_object(result)[SECTION]
            provenance = section["origin"]
            if provenance["model"] == model:
                saved[result.with_name(Path(section["file"]).name)] = {
                    **provenance,
                    "rows": [*map(str, provenance["rows"])],
                }
    return saved


def _rows_of_run(task: Task, runs: Sequence[Path]) -> list[Row]:
    """Read the training file of the first run, for a task that has only rows to evaluate."""
    path = EvaluateConfig.flat(relocated_config(runs[0])).get("dataset_path") if runs else None
    if not path:
        return []
    return task.as_asked(replace(task, dataset_path=located(path)).rows({"prompt"}, say=lambda _: None).rows)


def _by_digest[R: (Row, Prompt)](config: AlignConfig, rows: Iterable[R]) -> dict[str, R]:
    """Key the rows by a digest of their messages and column values.

    SFT renames columns, so a column's name is part of the digest only if the reward reads that column. For example,
    a row keeps its digest if its unread column "solution" is renamed to "response".
    """
    is_read = cache(partial(reward_reads, config.reward))

    def key(row: Row | Prompt) -> str:
        digests: dict[str, str] = {name: digest([value]) for name, value in row.extra.items() if value is not None}
        digests_of_read_columns = {name: digests[name] for name in filter(is_read, digests)}
        return digest([row.messages, sorted({*digests.values()}), digests_of_read_columns])

    return {key(row): row for row in rows}


def _model_identity(text: str) -> str:
    """Return a name for comparing models: the absolute path of a local one, or else its hub name or address."""
    path = Path(model_in(located(text)))
    return str(path.resolve()) if path.is_dir() else without_passwords(text)


def _reward_identity(config: AlignConfig, rewards: Rewards) -> list[str]:
    """Name the reward, and digest its code, files and weights."""
    texts = config.reward.reward or [config.reward.reward_model_or_path]
    return [*(without_passwords(named(text)) for text in texts), digest(source.identity for source in rewards.sources)]
