"""`raft probe`: sample and score like a run without training, and recommend a method and its flags.

``raft.commands.probe_trials`` samples the trials, and ``raft.evaluation.probe`` analyses them. This file writes the
results, and searches for worked (few-shot) examples as a baseline that training must beat.

*Known* responses are those that the data already has. *Help* is an extra system message or examples in the prompt.
"""

import fnmatch
import json
import math
import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, redirect_stdout
from dataclasses import asdict, replace
from itertools import cycle
from pathlib import Path
from typing import Any

import yaml

from raft.algorithms.loop import data
from raft.algorithms.loop.config import AlignConfig
from raft.commands.examples_file import EXAMPLES, SECTION, origin
from raft.commands.probe_trials import Prober, run_trials
from raft.commands.task_configs import MOST_PROMPTS, ProbeConfig
from raft.core import distributed
from raft.core.config import require
from raft.core.errors import UserError
from raft.core.resources import named
from raft.core.settings import given_settings
from raft.core.terminal import warn_once
from raft.core.text_files import entries
from raft.data import seen_prompts
from raft.data.chat.tool_calls import schemas_of
from raft.data.files.raw_rows import in_memory
from raft.evaluation.probe import report
from raft.evaluation.probe.advice import (
    DATA,
    MODEL,
    Advice,
    Known,
    WorkedExamples,
    advise,
    compare,
    find_known,
    for_next_probe,
    for_sft,
    good_responses,
    is_trainable,
    responses_in_data,
)
from raft.evaluation.probe.findings import Findings, find
from raft.evaluation.probe.trials import ExampleSearch, ExampleSet, Trial, Trials
from raft.evaluation.probe.verdict import Proposal, conclude, unless_examples_suffice, with_examples, with_known
from raft.functional.statistics import MIN_PAIRS
from raft.models.pretrained import model_in, silence_libraries
from raft.rewards.functions.loading import registered
from raft.rewards.rewards import Rewards
from raft.rollout.prompts import Guide, Prompt
from raft.rollout.samplers.kinds import names_model
from raft.rollout.samples import Sample
from raft.runs.files import json_safe, refuse_unwritable, write_json, write_jsonl, write_text
from raft.runs.run_directory import new_run_path

RESULT, PICTURE, SAMPLES, RATES, SETTINGS = FILES = (
    *("probe.json", "probe.png", "samples.jsonl", "pass_rates.jsonl", "align.yaml"),
)


def main(config: ProbeConfig) -> dict[str, Any]:
    """Probe on all ranks; rank 0 writes and prints. Returns the content of probe.json."""
    silence_libraries()
    distributed.initialize()
    directory = _directory(config)
    with redirect_stdout(sys.stderr) if config.probe.json else nullcontext():
        prober, trials, prompts = run_trials(config)
        findings = find(trials, config)
        known_responses = find_known(findings, trials)
        trials = replace(trials, search=search_examples(prober, trials, findings, known_responses, prompts))
    worked_examples = compare(trials.search, findings)
    best, *others = proposals = _proposals(config, findings, trials, known_responses, worked_examples, directory)
    result: dict[str, Any] = json_safe(
        best.as_json()
        | {"raft_alone": others[0].as_json() if others else None, "directory": str(directory), **asdict(findings)}
        | {
            "known_responses": known_responses and asdict(known_responses),
            "constant_answer": trials.constant and asdict(trials.constant),
        }
        | {"examples": report.examples(trials.main, config), "holes": [*map(asdict, trials.holes)]}
        | {SECTION: _about_examples(prober, trials, worked_examples, directory)}
    )
    if distributed.is_main():
        write_json(directory / RESULT, result)
        _write_examples(directory / EXAMPLES, config, trials, worked_examples)
        write_settings(directory / SETTINGS, config, names_task=best.verdict.step == "sft")
        _write_rows(directory, trials, _pass_rates(findings, trials, prompts))
        report.draw_picture(findings, directory / PICTURE)
        text = report.describe(findings, trials, config, proposals, directory)
        print(json.dumps(result, indent=2) if config.probe.json else text)
    return result


def _proposals(
    config: ProbeConfig,
    findings: Findings,
    trials: Trials,
    known: Known | None,
    worked: WorkedExamples | None,
    directory: Path,
) -> list[Proposal]:
    """Return the recommended next step. If that step is SFT, add the best step without SFT as a second proposal."""
    advice, settings = advise(findings, trials, config, str(directory / RATES)), _settings(config)
    unaided = conclude(findings, trials, config, advice)
    verdict = with_examples(unaided, worked) if is_trainable(config) and not config.needs.ratios else unaided
    if verdict is not unaided and trials.search and worked:
        file = directory / trials.search.sets[worked.best].file_name
        # The other advice is for responses without the examples.
        threshold = {flag: value for flag, value in advice.flags.items() if flag == "discard_below"}
        advice = Advice({"sampling_examples": str(file), **threshold})
    elif verdict.step != "align":
        advice = for_next_probe(verdict.kind, findings, trials, config) if verdict.step else Advice({})
    elif not names_model(teacher := config.model.model_name_or_path):  # an endpoint can only be a teacher
        advice.flags["model_name_or_path"] = "YOUR_MODEL"
        advice.flags |= {"candidates": [*config.pool.candidates, teacher]} if config.needs.pool else {}
    verdict = unless_examples_suffice(verdict, worked, findings)
    best = with_known(verdict, known if is_trainable(config) and not config.pool.candidates else None)
    steps = [(best, for_sft(known, config)), (verdict, advice)] if known and best.step == "sft" else [(best, advice)]
    return [Proposal(outcome, flags, _command(outcome.step, directory, settings, flags)) for outcome, flags in steps]


def _directory(config: ProbeConfig) -> Path:
    """Choose the output directory. It may hold an earlier probe's files, which are replaced, but no other files."""
    run = config.run.output_dir
    next_to_run = f"{os.path.abspath(run) if Path(run).name in ('', '..') else Path(run)}_probe" if run else None
    directory = Path(distributed.broadcast(config.probe.probe_dir or next_to_run or new_run_path("probe")))
    refuse_unwritable(directory, "--probe_dir")
    names = [path.name.removesuffix(".part") for path in entries(directory)] if directory.is_dir() else []
    others = {*names} - {*FILES, EXAMPLES, *fnmatch.filter(names, "examples-????????.jsonl")}
    is_reusable = not others and (not names or RESULT in names)
    require(
        is_reusable, f"--probe_dir: {directory} has other files, expected a new directory or that of an earlier probe."
    )
    is_input = config.raft.skip_solved and Path(config.raft.skip_solved).resolve().parent == directory.resolve()
    require(not is_input, f"--probe_dir: {directory} contains the file of --skip_solved. Choose another directory.")
    return directory


def _pass_rates(findings: Findings, trials: Trials, prompts: Sequence[Prompt]) -> list[dict[str, Any]]:
    """List each prompt's pass rate without help in the prompt. A prompt solved only with help is worth training on."""
    trial = trials.unaided or trials.main
    if findings.solving is None:
        return []
    solved = findings.solving.of(trial)
    outcomes = {i: [x for x in solved[indices].tolist() if not math.isnan(x)] for i, indices in trial.groups.items()}
    return [
        data.pass_rate_row(prompts[i], sum(passes) / len(passes), len(passes))
        for i, passes in outcomes.items()
        if passes
    ]


def _settings(config: ProbeConfig, *, names_task: bool = False) -> dict[str, Any]:
    """Return the ``raft align`` settings that the user gave. Omit defaults, which new flags may change."""
    given = given_settings(config)
    given = given.only(lambda flag: not given.is_inherited(flag))
    settings = dict(given.without_default_run(AlignConfig.replaces_default_run))
    if names_task:  # raft sft has no default run and derives no reward, so the file must name the task
        task = {"dataset_path": named(config.raft.dataset_path), "reward": config.reward.reward}
        of_default_run = {flag: value for flag, value in given.items() if flag != "learning_rate"}
        settings = task | of_default_run | settings
    if config.raft.top_reward_percentage is not None:  # so that a flag can change k
        settings.pop("top_reward_percentage", None)
        settings["num_samples_per_prompt"] = config.raft.k
    if "model_name_or_path" in settings and names_model(settings["model_name_or_path"]):
        settings["model_name_or_path"] = model_in(settings["model_name_or_path"])
    omitted = {*vars(config.probe), "overwrite_output_dir", "resume"}  # the printed command must not replace a run
    if config.run.output_dir and entries(Path(config.run.output_dir)):
        omitted.add("output_dir")
    return {flag: value for flag, value in settings.items() if flag not in omitted}


def _command(step: str | None, directory: Path, settings: Mapping[str, Any], advice: Advice) -> str | None:
    """Return the next command; None if there is none, or if Python objects are among the settings."""
    texts = [text for value in settings.values() for text in _flag_words(value)]
    if step is None or any(text in in_memory or text.rpartition("=")[2] in registered for text in texts):
        return None
    words = [word for flag, value in advice.chosen.items() for word in (f"--{flag}", *_flag_words(value))]
    return shlex.join(["raft", step, "--config", str(directory / SETTINGS), *words])


def _flag_words(value: Any) -> list[str]:
    """Write a setting as the words after its flag."""
    if isinstance(value, list):
        return [*map(str, value)]
    return [] if value is True else ["none" if value is None else str(value)]


def write_settings(path: Path, config: ProbeConfig, *, names_task: bool = False) -> None:
    """Write the probed settings as a config file for ``raft align``. With ``names_task``, it suits ``raft sft`` too."""
    write_text(path, yaml.safe_dump(_settings(config, names_task=names_task), sort_keys=False))


def _about_examples(prober: Prober, trials: Trials, worked: WorkedExamples | None, directory: Path) -> dict[str, Any]:
    """Return the key ``worked_examples`` of probe.json."""
    if not (trials.search and worked):
        return {"file": None, "skipped": trials.search and trials.search.skipped}
    best = trials.search.sets[worked.best]
    provenance = origin(prober.config, prober.rewards, (sample.prompt for sample in best.samples))
    return {"file": str(directory / best.file_name), "skipped": None, **asdict(worked), "origin": provenance}


def _write_examples(path: Path, config: ProbeConfig, trials: Trials, worked: WorkedExamples | None) -> None:
    """Write the best example set under its own name and to ``path``.

    If there is no set, remove the stale file at ``path``, unless it is an input of this probe.
    """
    given = config.guidance.sampling_examples
    if trials.search and worked:
        best = trials.search.sets[worked.best]
        for file in (path.with_name(best.file_name), path):
            write_jsonl(file, ({"messages": turns} for turns in best.conversations))
    elif not (given and path.resolve() in (Path(part).resolve() for part in given.split(","))):
        path.unlink(missing_ok=True)


def _write_rows(directory: Path, trials: Trials, rates: Sequence[Mapping[str, Any]]) -> None:
    rows = (
        {"trial": name} | sample.as_json(standalone=True)
        for name, trial in (trials.by_name() | (trials.search.by_name() if trials.search else {})).items()
        for sample in trial.samples
    )
    write_jsonl(directory / SAMPLES, rows)
    if rates:
        write_jsonl(directory / RATES, rates)
    else:
        (directory / RATES).unlink(missing_ok=True)


# ----------------------------------------------------------------------------------------------------------------------
# Find the best few-shot prompt: try sets of good responses as examples, with greedy decoding, on other prompts.

SIZES = (4, 8, 4)  # the number of examples in each set
MAX_SET_TOKENS = 1024  # per example set; every decode step attends to them


def search_examples(
    prober: Prober, trials: Trials, found: Findings, known: Known | None, prompts: Sequence[Prompt]
) -> ExampleSearch:
    """Try sets of worked examples, on all ranks. ``prompts`` has all training prompts, the probed prompts first."""
    config, num_probed = prober.config, len(trials.main.groups)
    if reason := _reason_to_skip(config, prompts[:num_probed]):
        return ExampleSearch(reason)
    count = min(num_probed, len(trials.main.samples) // 4, MOST_PROMPTS)
    if count < MIN_PAIRS:
        return ExampleSearch(f"a probe needs at least {MIN_PAIRS} prompts with 4 responses each for that")
    pools = _example_pools(prober, trials, found, known)
    if not pools:
        return ExampleSearch("no finished response is good enough to be an example, or its prompt is also held out")
    sets = _build_sets(prober, pools, max(prompts, key=lambda prompt: len(prompt.tokens)), _num_sets(trials))
    if not sets:
        return ExampleSearch("no example fits before the longest prompt")

    example_prompts = {repr(sample.prompt.messages) for examples in sets for sample in examples.samples}
    # Probed prompts come last: most of them are ones that the model failed, which would exaggerate the gain.
    others = [
        prompt
        for prompt in (*prompts[num_probed:], *prompts[:num_probed])
        if repr(prompt.messages) not in example_prompts
    ]
    if len(others) < MIN_PAIRS:
        return ExampleSearch(f"fewer than {MIN_PAIRS} other training prompts remain to try them on")
    return _try(replace(prober, judges=Rewards([])), sets, others[:count])


def _reason_to_skip(config: ProbeConfig, prompts: Sequence[Prompt]) -> str:
    if config.guidance.sampling_examples:
        return "you gave your own with --sampling_examples"
    if not is_trainable(config):
        return "they would be the prompt to beat only for a model that can be trained"
    if config.acting.acts or any(schemas_of(prompt.messages) for prompt in prompts):
        return "the probe does not write examples with tools or environments"
    return ""


def _example_pools(prober: Prober, trials: Trials, findings: Findings, known: Known | None) -> dict[str, list[Sample]]:
    """Collect the possible examples by their source. Bare final answers would teach the model to skip its steps."""
    pools = {MODEL: good_responses(trials, findings)}
    if known and not known.is_bare:
        pools = {DATA: responses_in_data(trials.of_data[known.column], findings)} | pools
    pools = {source: _not_held_out(prober, samples) for source, samples in pools.items()}
    return {source: samples for source, samples in pools.items() if samples}


def _not_held_out(prober: Prober, samples: Sequence[Sample]) -> list[Sample]:
    """Drop the samples whose prompt also occurs in the held-out rows."""
    prompts = [sample.prompt.messages for sample in samples]
    repeated = seen_prompts.were_seen(prompts, prober.config.reading.template, prober.held_out)
    return [sample for sample, is_repeated in zip(samples, repeated, strict=True) if not is_repeated]


def _num_sets(trials: Trials) -> int:
    """Omit the last set if prefill takes most of the time, because each set encodes the prompts again."""
    samples = trials.main.samples
    num_sampled = sum(len(sample.response_tokens) for sample in samples)
    num_encoded = sum(len(samples[indices[0]].prompt.tokens) for indices in trials.main.groups.values())
    return len(SIZES) - (num_encoded > num_sampled)


def _build_sets(prober: Prober, pools: dict[str, list[Sample]], longest: Prompt, count: int) -> list[ExampleSet]:
    """Build the example sets, alternating between the sources. Each set prefers examples that no earlier set used."""
    sets: list[ExampleSet] = []
    for size, source in zip(SIZES[:count], cycle(pools)):
        pool, chosen = pools[source], ExampleSet(source, ())
        for sample in pool[: 2 * size]:
            larger = ExampleSet(source, (*chosen.samples, sample))
            if len(chosen.samples) < size and _fits(prober, larger, longest):
                chosen = larger
        pool.sort(key=lambda sample: sample in chosen.samples)
        if chosen.samples and all(chosen.turns != earlier.turns for earlier in sets):
            sets.append(chosen)
    return sets


def _fits(prober: Prober, examples: ExampleSet, longest: Prompt) -> bool:
    """Whether the set fits the context with the longest prompt and a response.

    A set must also stay within ``MAX_SET_TOKENS``, unless it has only one example.
    """
    sampler = prober.sampler
    try:
        num_tokens = len(Guide(examples=examples.turns).applied(longest, sampler.template).context)
    except UserError as error:
        warn_once(f"skipping worked examples that the chat template rejects: {error}")
        return False
    is_short = len(examples.samples) == 1 or num_tokens - len(longest.tokens) <= MAX_SET_TOKENS
    return is_short and num_tokens + prober.config.sampling.output_max_length <= sampler.context


def _try(prober: Prober, sets: Sequence[ExampleSet], prompts: Sequence[Prompt]) -> ExampleSearch:
    """Decode the prompts greedily, without examples and with each set. All sets share one call, to fill the batches."""
    sampler, count = prober.sampler, len(prompts)
    guides = [Guide(examples=examples.turns) for examples in sets]
    helped = [guide.applied(prompt, sampler.template) for guide in guides for prompt in prompts]
    width = max(len(prompt.context) for prompt in helped) + prober.config.sampling.output_max_length
    with sampler.running(width, len(helped)):
        plain = prober._greedy(f"{count} other prompts", prompts)
        guided = prober._greedy(f"these prompts with {len(sets)} set{'s' * (len(sets) > 1)} of worked examples", helped)

    def trial_of_set(number: int) -> Trial:
        indices = [i for i, sample in enumerate(guided.samples) if sample.prompt_index // count == number]
        samples = [replace(guided.samples[i], prompt_index=guided.samples[i].prompt_index % count) for i in indices]
        return Trial(0.0, guided.max_tokens, samples, [guided.rewards[i] for i in indices])

    return ExampleSearch(plain=plain, sets=sets, trials=[trial_of_set(number) for number in range(len(sets))])
