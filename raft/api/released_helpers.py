"""Released helpers, members and arguments, expressed through today's code. No command imports this module.

The tables of ``raft.core.moves`` say which name each definition stands for.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from enum import Enum
from functools import partial, wraps
from itertools import dropwhile
from math import ceil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from raft.analysis.probe.verdict import Proposal
from raft.core import distributed, versions
from raft.core._deciding import derive
from raft.core.config import require
from raft.core.memory import device_memory
from raft.data import databases, loading
from raft.data._readers import NO_READERS, Reads
from raft.data.chat import thought_layout, tool_turns
from raft.data.chat.markup import markup_of
from raft.data.chat.probes import PROBE, QUESTION
from raft.data.chat.tool_calls import transcript
from raft.data.dialogues import Message, assistant
from raft.data.rows import Row
from raft.data.tokens.preferences import encode_scored_pairs
from raft.engine.earlier import _was_padded
from raft.environments.earlier import agent_features
from raft.environments.sessions import _is_text_blocks
from raft.functional import diversity
from raft.internals.patching import patched
from raft.models.kv_cache import cache_bytes
from raft.onpolicy import setup
from raft.onpolicy._collecting import scoring
from raft.onpolicy._loading.task import Task
from raft.onpolicy._settings import defaults
from raft.reports import probe_text
from raft.rewards import checkers
from raft.rewards import rule as rules
from raft.rewards.answers import choices, equality
from raft.rewards.answers.reading import Reference
from raft.rewards.answers.symbolic import Formula, same_formula
from raft.rewards.answers.text import has_words, unwrapped
from raft.rewards.answers.values import Name, Value, read_value
from raft.rewards.arithmetic import correct
from raft.rewards.builtin_rules import load_rule
from raft.rewards.candidate import Candidate
from raft.rewards.columns import sources_name
from raft.rewards.references import _sources_with_columns, has_only_checkers
from raft.rollout.decoding import rollout
from raft.rollout.decoding.capacity import MAX_SLOTS
from raft.rollout.samplers import model_sampler
from raft.rollout.samples import Sample
from raft.stages._offline.data_set import encode_split

# ---------------------------------------------------------------- formats


class Since(Enum):
    """The rules that ``raft.core.versions.Since`` no longer lists, with the first format that has each."""

    ROWS_OF_0_2 = BEST_FIT_PACKING = (2,)
    OTHER_COLUMNS = ONE_SPLIT = TOOLS_IN_DATA = PAIRS_OF_SEVERAL_TURNS = (3,)
    CLASSIFIERS_BY_BODY = UNIQUE_TRACKER_NAMES = (3,)
    SCHEMAS_AS_TEXT = WHOLE_THREADS = ARROW_AS_DATASETS = CELLS_AS_SHOWN = PROMPT_SETTINGS = QUERY_AS_ANSWER = (4,)
    FITTED_SCHEDULE = OWN_PHASES = REWARDS_WITHOUT_SIGNAL = SIGNS_WITH_ENVIRONMENTS = REFUSALS_WITHOUT_SIGNAL = (4,)
    RATE_BY_RULE = (10,)

    def applies(self, version: int | None = None) -> bool:
        """Whether a format has this rule; by default, the format that is being followed."""
        return bool((version or versions.rules()) >= self.value[0])


def follows_data_rules(main: Callable[..., Any]) -> Callable[..., Any]:
    """Run a command by the rules that its ``--data_rules`` name."""

    @wraps(main)
    def run(config: Any, *arguments: Any, **options: Any) -> Any:
        with versions.following(config.reading.data_rules):
            return main(config, *arguments, **options)

    return run


def sorts_by_length(engine: Any) -> bool:
    """Whether this is a run that 0.2.0 started with padded rows."""
    return _was_padded(engine.recomputes)


# ---------------------------------------------------------------- data


def load_rows(dataset_path: str, *, start: str = "", max_rows: int | None = None, **options: Any) -> loading.Dataset:
    """Load the rows from the one whose ``source`` is ``start``. Earlier lines are parsed too."""
    if not start:
        return loading.load_rows(dataset_path, max_rows=max_rows, **options)
    data = loading.load_rows(dataset_path, **options)
    line = re.sub(r"\[\d+\]$", "", start)  # one line can give several rows
    rows = list(dropwhile(lambda row: row.source != line and not row.source.startswith(f"{line}["), data.rows))
    require(bool(rows), f"start: got {start}, expected the source of a row in {dataset_path}.")
    return replace(data, rows=rows[:max_rows])


def completed(self: Any, row: Row, raw: Mapping[str, Any], origins: Mapping[str, str], *, used: Collection[str]) -> Any:
    """See ``OtherColumns.completed``; ``used`` are the columns that ``--columns`` has joined."""
    reading = SimpleNamespace(joined=set(used), template=None, references=lambda row: [])
    return self.completed(row, raw, origins, reading)


def reading_columns(is_read: Reads, is_named: Reads = lambda name: False) -> AbstractContextManager[None]:
    """Tell the loader who reads a column, and who asks for it by its name, within this context."""
    return patched(NO_READERS, {"reads": is_read, "names": is_named})


def reading_for(config: Any, agent: Any, *others: str) -> AbstractContextManager[None]:
    """Do that for the rewards and flags of a run. ``others``: further columns that the caller reads."""
    task = Task.of(config, agent)
    return reading_columns(lambda name: name in others or task.reads(name), partial(sources_name, task.sources))


def run_reads(config: Any, agent: Any, column: str) -> bool:
    """Whether anything other than the model reads a column of the prompts."""
    return Task.of(config, agent).reads(column)


def named_columns(values: Mapping[str, Any], columns: Sequence[str]) -> list[str]:
    """Keep the columns that a reward function or a judge's prompt asks for by name."""
    sources = [spec for spec in _sources_with_columns(values) if spec.kind != "rule"]
    return [column for spec in sources for column in columns if sources_name([spec], column)]


def notes(self: Any, *, is_included: bool = False) -> Iterator[str]:
    """See ``OtherColumns.notes``; included data gets no note on unused columns."""
    yield from self.notes(lists_unused=not is_included)


def encode_data(data: loading.Dataset, config: Any, template: Any) -> tuple[list[Any], list[Any]]:
    """Split and tokenise preference pairs."""
    options = {"max_length": config.max_length, "overlong": config.overlong, "compact": True}
    return encode_split(data, lambda rows: encode_scored_pairs(rows, template, **options))


def databases_of(places: str, candidate: Candidate) -> tuple[databases.Database, ...]:
    """Find the databases of a candidate's prompt."""
    return databases.databases_of(places, candidate.column)


def distinct_n(texts: Any, n: int) -> float:
    """See ``raft.functional.diversity.distinct_n``."""
    return diversity.distinct_n(texts, n)


def repetition_share(texts: Any, n: int = diversity.REPEATED_N) -> float:
    """See ``raft.functional.diversity.repetition_share``."""
    return diversity.repetition_share(texts, n)


# ---------------------------------------------------------------- chat templates


def without_special(tokenizer: Any, text: str) -> str:
    """Remove the special tokens from a decoded text."""
    return markup_of(tokenizer).without_special(text)


def after_turn_end(tokenizer: Any) -> str:
    """Return what must follow an answer's last token to end a response."""
    return markup_of(tokenizer).after_end


def answer_marker(tokenizer: Any) -> str:
    """Return the markup before a sampled answer, such as its channel."""
    return markup_of(tokenizer).answer_marker


def render_chat(self: Any, messages: Sequence[Message], *, add_generation_prompt: bool) -> str:
    """Render messages with the chat template of a ``ConversationTemplate``."""
    renderer = markup_of(self.tokenizer, self.options, self.time).renderer
    return renderer.render(messages, add_generation_prompt=add_generation_prompt)


def shown_response(row: Mapping[str, Any]) -> str:
    """Return the response in a row of samples.jsonl; for an episode of several turns, all of them."""
    turns = row.get("episode") or []
    has_calls = any(turn.get("tool_calls") for turn in turns)
    return transcript(turns) if len(turns) > 1 or has_calls else str(row.get("response") or "")


class ToolTurns(tool_turns.ToolTurns):
    """The turns with tools of a ``ConversationTemplate``."""

    def __init__(self, template: Any) -> None:
        super().__init__(template.layout)
        self.template = template


class ThoughtLayout(thought_layout.ThoughtLayout):
    """The markup of one model's thoughts. ``render`` writes messages in its chat template."""

    def __init__(self, render: Callable[[Sequence[Message]], str], tokenizer: Any) -> None:
        answer = assistant(PROBE) | dict.fromkeys(thought_layout.REASONING_KEYS, thought_layout.SPOT)
        try:
            has_field = thought_layout.SPOT in render([*QUESTION, answer])
        except Exception:  # templates raise anything for what they do not support
            has_field = False
        super().__init__(thought_layout.find_thought_layout(tokenizer).opening, has_field)

    def in_fields(self, messages: Sequence[Message]) -> list[Message]:  # type: ignore[override]
        """Move the thoughts of all answers into the fields that templates read."""
        return list(map(super().in_fields, messages))


# ---------------------------------------------------------------- rewards


def is_mathematics(answer: str) -> bool:
    """Tell whether a correct answer is more than prose."""
    return Reference(answer).is_mathematics


def letter_and_text(answer: str) -> tuple[str, str] | None:
    """Split a choice that has its text, such as ``(B) Jupiter``; None for other answers."""
    match = choices._LABELLED.fullmatch(unwrapped(answer))
    return (match[1], match[2]) if match and choices.read_choice(answer) else None


def is_name(answer: str) -> bool:
    """Tell whether an answer is only words in ``\\text``."""
    return isinstance(read_value(answer).form, Name)


def is_numeric(answer: str) -> bool:
    """Tell whether each part of an answer is a number."""
    return read_value(answer).is_numeric


def same_answer(expected: str, given: str, same_expression: Callable[[str, str], bool]) -> bool:
    """Compare two answers, and call ``same_expression`` only if neither their texts nor their numbers decide."""
    return equality._same(read_value(expected), read_value(given), lambda a, b: same_expression(a.latex, b.latex))


def verify(expected: str, given: str) -> bool:
    """Compare two expressions with math-verify."""
    return same_formula(Formula(expected, has_percent="%" in expected), Formula(given, has_percent="%" in given))


def is_answered_by(self: Any, given: Value, expected: Value, *, is_last_step: bool) -> bool:
    """Tell whether a value that equals the reference answers a ``Question``. Only a copy does not, in any step."""
    return not self.is_copied_by(given, expected)


def _ends_with_step(response: Any) -> bool:
    """Whether a ``Response`` marks no answer, and its value comes from the last step of a solution in prose."""
    return not response._stated.is_marked and not response.is_enclosed and has_words(response._own_part)


ends_with_step = property(_ends_with_step)


def start_rule(rule: Any, flag: str) -> None:
    """Start the sandbox of a rule that has one."""
    rules.start_rule(rules.declared(rule), flag)


def rule_reads(rule: Any, column: str) -> bool:
    """Whether a built-in rule reads a column, or a field in it."""
    return rules.declared(rule).reads(column)


def declared_by(owner: object, flag: str) -> float | None:
    """Return the ``correct_score`` of a rule, a function or an environment."""
    return checkers.declared_by(owner, flag)


def complete(self: Any, messages: Sequence[Message], fields: Mapping[str, Any]) -> tuple[str, str | None]:
    """Return the text and the finish reason of a ``ChatEndpoint``'s reply; raise Refused if the server rejects it."""
    reply = self._negotiate(messages, fields, (), None, [])
    return reply.text, reply.cut_off or "stop"


def as_rivals(one: Candidate, other: Candidate) -> list[Candidate]:
    """Make two candidates each other's rival."""
    return [one.with_rival(other), other.with_rival(one)]


def accuracy(samples: Sequence[Sample]) -> float:
    """Return the fraction of correct responses: by their last number if ``answer`` is a number, else by their text."""
    exact = load_rule("exact", {}, "--benchmark")

    def is_correct(sample: Sample) -> bool:
        answer = sample.prompt.extra["answer"]
        if re.fullmatch(r"(?s)(.*####)?\s*-?\d[\d,.]*\s*", str(answer)):
            return correct([sample.response], [answer]) == [1.0]
        return exact(sample.as_candidate()) == 0

    return sum(map(is_correct, samples)) / len(samples)


# ---------------------------------------------------------------- sampling


def as_text(value: Any) -> str:
    """Convert what a tool has returned. A list of text blocks may stand for its texts."""
    if agent_features().joins_text_blocks and _is_text_blocks(value):
        return "".join(str(block.get("text")) for block in value)
    return str(value)


def max_per_prompt(self: Any, prompts: Sequence[Any]) -> Any:
    """Count the most responses that a ``Column`` has for one prompt."""
    return self.responses_per_prompt(prompts, 1)


def sample_of(sample_id: int, index: int, prompt: Any, one: Any, texts: Any) -> Sample:
    """Join a response with its prompt and its decoded texts."""
    return model_sampler.sample_of(sample_id, index, prompt, one, texts)


def vllm_fraction(self: Any, weights: int, cache: int, memory: int) -> float:
    """Return vLLM's fraction of a GPU for a ``BackendConfig``, from the bytes of weights, KV cache and GPU."""
    needed = (weights / self.vllm_tensor_parallel_size + cache) / memory + 0.03  # and its activations
    return float(self.vllm_gpu_memory_utilization or round(min(max(needed, 0.3), 0.9), 2))


def default_rollout_batch_size(
    model_config: Any,
    width: int,
    dtype: Any,
    *,
    num_samples: int,
    num_processes: int | None = None,
    memory: int | None = None,
    row_bytes: int | None = None,
    on_gpu: bool = False,
) -> int:
    """Choose the maximum responses per batch; with ``on_gpu`` for a GPU, even if this machine has none."""
    num_processes = num_processes or distributed.world_size()
    if not on_gpu:
        sizes = {"num_processes": num_processes, "memory": memory, "row_bytes": row_bytes}
        return rollout.default_rollout_batch_size(model_config, width, dtype, num_samples=num_samples, **sizes)
    quarter = (memory or device_memory(distributed.device(), num_processes)) // 4
    rows = max(1, quarter // (row_bytes or cache_bytes(model_config, width, dtype)))
    limit = min(MAX_SLOTS, 1 << (rows.bit_length() - 1))
    if num_processes == 1:
        return limit
    num_chunks = num_processes * ceil(num_samples / (num_processes * limit))
    return ceil(num_samples / num_chunks)


# ---------------------------------------------------------------- the loop

has_switched = property(lambda progress: "switched_after" in progress.memory)
keeps_thoughts = property(lambda candidates: candidates.teacher_thoughts)


def init_candidates(
    self: Any, name: str, sampler: Any, k: int, template: Any, keeps_thoughts: bool | None = None
) -> None:
    """Build ``Candidates``."""
    self.__init__(name, sampler, k, template, teacher_thoughts=keeps_thoughts)


def ask_candidates(self: Any, phase: Any, own: Sequence[Sample]) -> Any:
    """See ``Collector.ask_candidates``."""
    return self.ask_candidates(phase, own)


def take_candidates(self: Any, phase: Any, own: Sequence[Sample]) -> Any:
    """See ``Collector.take_candidates``."""
    return self.take_candidates(phase, own)


def evaluator_draw(self: Any, first_id: int = 0) -> Any:
    """See ``Evaluation.draw``."""
    return self.evaluation.draw(first_id)


def evaluator_score(self: Any, samples: Sequence[Sample], *, with_judges: bool) -> None:
    """See ``Evaluation.score``."""
    self.evaluation.score(samples, with_judges=with_judges)


def apply_discard_rules(samples: Any, candidates: Any, scored: Any, config: Any, name: str, rules: Any = None) -> None:
    """Discard samples by ``rules``, instead of those of the flags."""
    scoring.apply_discard_rules(samples, candidates, scored, replace(config, discard=rules or config.discard), name)


def load_run(
    config: Any, directory: Any, algorithm: Any, reporter: Any, *, check: Callable[[Any, int], None] | None = None
) -> Any:
    """Load a run. ``check`` gets the settings and the length of the longest prompt, before any model is loaded."""

    def fit(settings: Any, directory: Any, length: int) -> Any:
        if check:
            check(settings, length)
        return settings

    return setup.load_run(config, directory, algorithm, reporter, fit)


def describe(
    found: Any, trials: Any, config: Any, verdict: Any, advice: Any, command: str | None, directory: Path
) -> str:
    """Return the output of ``raft probe`` for one verdict."""
    return probe_text.describe(found, trials, config, [Proposal(verdict, advice, command)], directory)


def checker_defaults(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return RAFT's own defaults for a run on checkers; {} with other rewards, and for other algorithms."""
    flags = derive(defaults.ON_POLICY, given) | dict(given)
    return defaults.of_raft(given) if has_only_checkers(flags) else {}


def defaults_of(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults that depend on the algorithm and on LoRA."""
    names = ("algorithm", "use_lora", "restart_from_initial", "learning_rate", "temperature")
    return defaults.of_align({name: given[name] for name in names if name in given} | {"target_step": 0})


def step_size_defaults(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults with which RAFT finds its own learning rate."""
    rows = (row for row in defaults.ALIGN if defaults.ADAPTING in row.when)
    return derive(rows, {"use_lora": False, **given})


WITH_A_CHECKER = checker_defaults({"reward": ["rule:math"]})
LEARNING_RATE, LORA_RATE_WITH_A_CHECKER = 1e-5, 1e-4
checker_defaults_for = staticmethod(checker_defaults)
