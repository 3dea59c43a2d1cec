"""Check a model before and after SFT, reward modelling or DPO, and record which checks were skipped.

:class:`Checks` runs any check. :class:`WritingCheck` compares a language model's responses and general-text perplexity
before and after training. The last sections plan the checks' memory, and detect data sets of labels.
"""

import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import compress
from typing import Any

import torch

from raft.core import distributed
from raft.core.errors import UserError
from raft.core.internals.of_deepspeed import full_shape
from raft.core.memory import device_memory, halve_on_oom, memory_in_use
from raft.core.optional_work import Extra, extra, failing_together
from raft.data.chat.markup import end_tokens, task_tokens
from raft.data.chat.templates import ConversationTemplate
from raft.data.rows import Row
from raft.data.split import spread
from raft.data.tokens.batching import Batch, Batching
from raft.data.tokens.conversations import last_span
from raft.data.tokens.token_rows import TokenRow
from raft.engine.build import num_embeddings
from raft.engine.engine import Engine
from raft.engine.loop import rows_per_step
from raft.engine.losses import evaluation_batches, next_token_loss
from raft.engine.sums import LossFn, LossSums, Sums, Totals, total_weight
from raft.evaluation.offline_summary import shortened
from raft.evaluation.verdict.measures import is_stuck_text, repeats_itself
from raft.functional.engine_memory import can_gather_weights
from raft.models.config_json import max_context_length
from raft.models.forward import target_logits
from raft.models.kv_cache import measured_cache_bytes
from raft.rollout.decoding.capacity import GpuMemory
from raft.rollout.decoding.native_backend import generate
from raft.rollout.generation import SamplingParams
from raft.stages.planning.machine import Machine
from raft.stages.planning.parts import Pass, RunParts

TOO_LARGE = "the whole model does not fit on one device"


def fits_whole(engine: Engine) -> bool:
    """Whether every rank has the full weights, or has the memory to gather them for sampling. Call on all ranks."""
    if engine.zero_stage < 3:
        return True
    device = distributed.device()
    weight_bytes = sum(full_shape(weight).numel() * weight.element_size() for weight in engine.module.parameters())
    used_bytes = GpuMemory.measured().held if device.type == "cuda" else memory_in_use(device)
    return all(
        distributed.all_gather(
            can_gather_weights(used_bytes, weight_bytes, device_memory(device, distributed.world_size()))
        )
    )


@dataclass
class Checks:
    """The checks of one run. Rank 0 computes them, and the other ranks only contribute their weights.

    Attributes:
        skip: the values of ``--skip``.
        has_time: returns whether ``--max_minutes`` leaves time for the checks.
        seconds: the time that the checks have taken so far.
        is_whole: whether the current check has the full weights. Otherwise each forward pass gathers them by layer.
        omitted: the reason why a check was skipped, by the name of the check.
    """

    engine: Engine
    skip: Collection[str]
    has_time: Callable[[], bool] = lambda: True
    seconds: float = 0.0
    is_whole: bool = True
    omitted: dict[str, str] = field(default_factory=dict)

    @property
    def are_on(self) -> bool:
        """Whether the user has left the checks enabled."""
        return "checks" not in self.skip

    def run(self, name: str, check: Callable[[Any], object], *, needs_whole: bool = False) -> None:
        """Call ``check`` with the model as it would be exported, unless it was omitted before. Call on all ranks."""
        if name in self.omitted:
            return
        if obstacle := self._obstacle(needs_whole):
            self.omitted[name] = obstacle
            return
        engine, start = self.engine, time.monotonic()
        with (
            extra(name, is_joint=True) as attempt,
            engine.as_exported() if engine.num_steps else nullcontext(),
            engine.generating(by_layer=not self.is_whole) as model,
            failing_together(),
        ):
            if distributed.is_main():
                check(model)
        self.seconds += time.monotonic() - start
        if attempt.cause:
            self.omitted[name] = f"it failed with {attempt.cause}"

    def _obstacle(self, needs_whole: bool) -> str:
        if not self.are_on:
            return "--skip checks"
        if not self.has_time():
            return "--max_minutes left no time"
        self.is_whole = self.is_whole and fits_whole(self.engine)
        return TOO_LARGE if needs_whole and not self.is_whole else ""


# ----------------------------------------------------------------------------------------------------------------------
# The writing check: what a model answers before and after SFT or DPO, whether it stops, and what it has forgotten.
#
# Greedy decoding produces exactly the target response if each target token is the likeliest after the preceding tokens.
# One forward pass shows that, so only a few examples are actually decoded. The number of rows to check follows the
# number of rows trained on.

# Show 3 example responses, decode up to 16 to detect degeneration, and by default stop each after 32 tokens.
NUM_EXAMPLES, NUM_DECODED, EXAMPLE_TOKENS = 3, 16, 32
# For short responses, check 10% as many rows as were trained on, between 24 and 200.
LEAST_ROWS, MAX_SHORT_RESPONSES, CHECKED_FRACTION = 24, 200, 1 / 10
MAX_LONG_RESPONSES = 16  # long responses to check, at their end token only
NUM_LABELS = 100  # labels to check before and after DPO
NUM_SURVEYED = 2000  # rows sampled to decide whether the responses are labels or free text
WRITING_CHECK, RESPONSES = "the writing check", "the check of responses"


class WritingCheck:
    """A check that measures the initial model on construction, and the trained model in :meth:`results`.

    All ranks must call it together. The arguments after ``checks`` are those of :class:`_Comparison`.
    """

    def __init__(self, checks: Checks, *arguments: Any, **options: Any) -> None:
        def measure(_: Any) -> None:
            self._comparison = _Comparison(checks, *arguments, **options)

        self.checks = checks
        checks.run(WRITING_CHECK, measure)

    def results(self) -> dict[str, Any]:
        """Return the entry ``check`` of summary.json, on rank 0: see docs/run_directory.md."""
        results: dict[str, Any] = {}
        self.checks.run(WRITING_CHECK, lambda _: results.update(self._comparison.results()))
        return results


def is_free_text(trained: Sequence[TokenRow]) -> bool:
    """Whether the rows have responses, and these are free text rather than labels."""
    responses = _last_responses(trained)
    return bool(responses) and not are_labels(responses)


class _Comparison:
    """The measurements of the writing check, on one rank. Without the full weights, only forgetting is measured.

    Args:
        trained, held_out: the token rows with the target responses.
        rows: the held-out rows as they were read, or the training rows if none are held out.
        named: the values of ``--add_tokens``.
        are_chosen: the targets are the chosen responses of pairs, which the model need not imitate.
        max_tokens: the most tokens of a decoded response.

    Attributes:
        part: the split that ``rows`` comes from: "held-out" or "training".
        ends: the IDs of the tokens that end a response.
        added: the IDs of the tokens that the user has added to the vocabulary.
        questions: the user messages of each example, by the row's location in the data.
        decoded: the rows whose prompts are decoded, the examples first.
        limit: the maximum number of new tokens in decoding.
        before: the initial model's responses to these prompts.
    """

    def __init__(
        self,
        checks: Checks,
        template: ConversationTemplate,
        batching: Batching,
        trained: Sequence[TokenRow],
        held_out: Sequence[TokenRow],
        rows: Sequence[Row],
        *,
        named: Sequence[str] = (),
        are_chosen: bool = False,
        max_tokens: int = EXAMPLE_TOKENS,
    ) -> None:
        self.checks, engine = checks, checks.engine
        self.engine, self.batching, self.tokenizer, self.are_chosen = engine, batching, template.tokenizer, are_chosen
        self.context, self.ends = max_context_length(engine.module.config), end_tokens(self.tokenizer, engine.module)
        self.trained, self.part = _last_responses(trained), "held-out" if held_out else "training"
        self.rows = _last_responses(held_out) if held_out else self.trained
        # The examples are the shortest rows that differ in both prompt and response.
        by_length = sorted(spread(self.rows, 8 * NUM_EXAMPLES), key=lambda row: -len(row.tokens))
        by_response = {_response(row): row for row in by_length}
        self.examples = [*{_prompt(row): row for row in by_response.values()}.values()][-NUM_EXAMPLES:]
        sources = {row.source for row in self.examples}
        self.questions = {row.source: _user_messages(row) for row in rows if row.source in sources}
        self.is_free_text = bool(self.rows) and (are_chosen or not are_labels(self.trained))
        self.decoded = self.examples + (self._more_prompts() if self.is_free_text else [])
        self.limit = self._limit(max_tokens)
        self.labels = spread(self.trained, NUM_LABELS) if are_chosen and are_labels(self.trained) else []
        self.forgetting = Forgetting(engine.module, template, self._evaluate)
        self.added = {*task_tokens(self.tokenizer).values(), *self.tokenizer.convert_tokens_to_ids([*named])}
        self.added -= {*self.ends}
        if checks.is_whole:
            self.before = self._responses()
            self.chosen_before = self._measure_chosen() if are_chosen and self.decoded else {}

    def results(self) -> dict[str, Any]:
        """Measure the trained model."""
        perplexity_ratio = self.forgetting.factor()
        results = {} if perplexity_ratio is None else {"forgetting": perplexity_ratio}
        if self.checks.is_whole:
            return results | self._compare_responses()
        self.checks.omitted[RESPONSES] = TOO_LARGE
        return results

    def _compare_responses(self) -> dict[str, Any]:
        responses = self._responses() if self.before else []
        results = self._change_of_chosen() if self.chosen_before else self._matches()
        if self.before and responses:
            results |= self._degeneration_flags(self.before, responses)
        results["examples"] = [
            {
                "prompt": shortened(self._question_of(row)),
                "wanted": self._text(_response(row)),
                "before": old,
                "after": new,
            }
            for row, old, new in zip(self.examples, self.before, responses, strict=False)
        ]
        return results | {"rows": self.part}

    def _question_of(self, row: TokenRow) -> str:
        """Find the user message that a row answers. The row may be an earlier turn of its dialogue."""
        prompt, questions = self.tokenizer.decode([*_prompt(row)]), self.questions.get(row.source or "") or [""]
        return max(reversed(questions), key=lambda text: prompt.rfind(text) + len(text) if text in prompt else 0)

    def _more_prompts(self) -> list[TokenRow]:
        """Choose further short prompts to decode. Training rows qualify too, since they also reveal repetition."""
        candidates = {_prompt(row): row for part in (self.trained, self.rows) for row in spread(part, 2 * NUM_DECODED)}
        for row in self.examples:
            candidates.pop(_prompt(row), None)
        fitting = [prompt for prompt in candidates if len(prompt) + EXAMPLE_TOKENS <= self.context]
        return [candidates[prompt] for prompt in sorted(fitting, key=len)[: NUM_DECODED - len(self.examples)]]

    def _limit(self, max_tokens: int) -> int:
        """Limit decoding to twice the target length. After DPO, allow enough tokens to reveal repetition."""
        wanted = 2 * max((row.num_targets for row in self.decoded), default=0)
        if self.are_chosen:
            wanted = max(wanted, EXAMPLE_TOKENS)
        longest_prompt = max((len(_prompt(row)) for row in self.decoded), default=0)
        return min(wanted, max_tokens, self.context - longest_prompt)

    def _degeneration_flags(self, before: list[dict[str, Any]], after: list[dict[str, Any]]) -> dict[str, Any]:
        """Flag the responses that repeat themselves, never end or are empty, before and after training."""
        return {
            "repeating": [
                [*map(self._repeats, self.decoded, responses, strict=False)] for responses in (before, after)
            ],
            "endless": [
                [*map(self._is_endless, self.decoded, responses, strict=False)] for responses in (before, after)
            ],
            "empty": [[not response["text"] for response in responses] for responses in (before, after)],
            "is_unchanged": before == after,
        }

    def _is_endless(self, row: TokenRow, response: dict[str, Any]) -> bool:
        return not response["stops"] and 2 * row.num_targets <= self.limit

    def _repeats(self, row: TokenRow, response: dict[str, Any]) -> bool:
        return _is_repetitive(response["text"]) and not _is_repetitive(self._text(_response(row)))

    def _measure_chosen(self) -> Sums:
        """Measure the loss on the chosen responses, whether the model stops after them, and its correct labels."""
        end_counts = self._evaluate([*map(self._target_end_and_added, self.decoded)], self._count_matches)
        loss = self._evaluate([replace(row, weight=None) for row in self.decoded], next_token_loss)["loss"]
        exact = self._evaluate(self.labels, self._count_matches)["exact"] if self.labels else 0.0
        return end_counts | {"loss": loss, "exact": round(exact * len(self.labels))}

    def _change_of_chosen(self) -> dict[str, Any]:
        before, after = self.chosen_before, self._measure_chosen()
        rates = {"num_ends": after["ends"], "num_stops": after["stops"], "num_stops_before": before["stops"]}
        counts = {name: round(rate * len(self.decoded)) for name, rate in rates.items()}
        labels = {"chosen_labels": [before["exact"], after["exact"], len(self.labels)]} if self.labels else {}
        return {**counts, **labels, "chosen_loss": [before["loss"], after["loss"]]}

    def _evaluate(self, rows: Sequence[TokenRow], loss_fn: LossFn) -> Sums:
        with distributed.alone():
            batches = evaluation_batches(rows, self.batching, **self.engine.batch_limits)
        totals = Totals()
        for batch in batches:  # under ZeRO-3, the other ranks only supply their shards
            totals.add(loss_fn(self.engine.module, batch.to(distributed.device())), counts=True)
        with distributed.alone():
            sums, _, (weight,) = totals.read(total_weight(batches))
        return {name: value / weight for name, value in sums.items()}

    def _matches(self) -> dict[str, Any]:
        """Count the responses that end where they should, and the short ones that are exactly right."""
        if not self.rows:
            return {}
        num_wanted = math.ceil(CHECKED_FRACTION * self.engine.num_steps * rows_per_step(self.engine.training))
        is_short = sum(row.num_targets <= LONGEST_LABEL for row in self.rows) >= SHORT * len(self.rows)
        if is_short:
            short = [row for row in self.rows if row.num_targets <= LONGEST_LABEL]
            rows = spread(short, min(max(num_wanted, LEAST_ROWS), MAX_SHORT_RESPONSES))
        else:
            rows = [self._target_end_and_added(row) for row in spread(self.rows, min(num_wanted, MAX_LONG_RESPONSES))]
        if not rows:
            return {}
        means = self._evaluate(rows, self._count_matches)
        count_names = ("ends", "stops", "added", "added_written") if means["added"] else ("ends", "stops")
        results: dict[str, Any] = {f"num_{name}": round(means[name] * len(rows)) for name in count_names}
        if is_short and (trained := self.trained):
            commonest = Counter(map(_response, trained)).most_common(1)[0][0]
            results |= {"num_rows": len(rows), "exact": means["exact"], "has_labels": are_labels(trained)}
            results["most_common"] = sum(_response(row) == commonest for row in rows) / len(rows)
        return results

    def _target_end_and_added(self, row: TokenRow) -> TokenRow:
        """Keep the loss only on a row's last token and on its added tokens."""
        mask = [has_loss and token in self.added for token, has_loss in zip(row.tokens, row.loss_mask, strict=True)]
        return replace(row, loss_mask=[*mask[:-1], True])

    def _count_matches(self, model: Any, batch: Batch) -> LossSums:
        """Count the rows, end tokens and added tokens that greedy decoding would get right."""
        logits, targets = target_logits(model, batch)
        ends, likeliest = torch.tensor(self.ends).to(targets.device), logits.argmax(-1)
        is_end = torch.isin(targets, ends)
        stops = is_end & torch.isin(likeliest, ends)
        exact = (batch.sum_by_row(((likeliest != targets) & ~stops).float()) == 0).sum()
        added = torch.tensor([*self.added], dtype=torch.long).to(targets.device)
        is_added = torch.isin(targets, added)
        counts = {"added": is_added.sum(), "added_written": (is_added & torch.isin(likeliest, added)).sum()}
        return LossSums(exact.float(), {"exact": exact, "ends": is_end.sum(), "stops": stops.sum()} | counts)

    def _responses(self) -> list[dict[str, Any]]:
        """Decode the examples. A failure only skips this check: a trainable model may be unable to sample."""
        if not self.decoded:
            return []
        with Extra(RESPONSES, expected=(UserError,)).attempt() as attempt:  # a ruined model has no finite logits
            return halve_on_oom(self._decode, len(self.decoded), what="examples")
        self.checks.omitted[RESPONSES] = f"it failed with {attempt.cause}"
        return []

    def _decode(self, indices: range) -> list[dict[str, Any]]:
        prompts = [[*_prompt(self.decoded[i])] for i in indices]
        greedy, uniforms = SamplingParams(temperature=0.0, max_tokens=self.limit), torch.zeros(len(prompts), self.limit)
        responses = generate(self.engine.module, prompts, range(len(prompts)), uniforms, greedy, self.tokenizer)
        return [
            {"text": self._text(response.tokens), "stops": response.finish_reason != "length"} for response in responses
        ]

    def _text(self, tokens: Sequence[int]) -> str:
        return shortened(self.tokenizer.decode([token for token in tokens if token not in self.ends]))


def _last_responses(rows: Sequence[TokenRow]) -> list[TokenRow]:
    """Sample some conversations, truncate each after its last response, and make only that response the target."""
    truncated_rows = []
    for row in spread(rows, NUM_SURVEYED):
        span = last_span(row.loss_mask) if row.last_response is None else row.last_response
        if span.start > 0:  # plain text has no prompt
            truncated = TokenRow([*row.tokens[: span[-1] + 1]], [], source=row.source, weight=1)
            truncated_rows.append(_with_last_targets(truncated, len(span)))
    return truncated_rows


def _with_last_targets(row: TokenRow, count: int) -> TokenRow:
    return replace(row, loss_mask=[False] * (len(row.tokens) - count) + [True] * count)


def _is_repetitive(text: str) -> bool:
    return repeats_itself(text) or is_stuck_text(text, False)


def _prompt(row: TokenRow) -> tuple[int, ...]:
    return tuple(row.tokens[: -row.num_targets])


def _response(row: TokenRow) -> tuple[int, ...]:
    return tuple(row.tokens[row.loss_mask.index(True) :])


def _user_messages(row: Row) -> list[str]:
    return [message["content"].strip() for message in row.messages if message["role"] == "user"]


# ----------------------------------------------------------------------------------------------------------------------
# Measure forgetting as the change in perplexity on a few general texts, which no run trains on.

GENERAL_TEXTS = (
    "A river slows down where it meets the sea, and drops the sand that it has carried from the mountains. Over "
    "thousands of years, this builds a wide and fertile plain.",
    'She missed the last train, so she walked home through the rain. "You should have called me," her brother said, '
    "and put the kettle on without waiting for an answer.",
    "The city council voted on Tuesday to close the old bridge for repairs. The work is expected to take 18 months, "
    "and shop owners fear that they will lose customers.",
    "To free up disk space, open the settings and sort your files by size. Make a backup before you delete anything, "
    "because some programs will not start without their data.",
)


class Forgetting:
    """A measure of forgetting since construction. ``evaluate(rows, loss_fn)`` returns the model's mean loss."""

    def __init__(
        self, model: Any, template: ConversationTemplate, evaluate: Callable[[Sequence[TokenRow], LossFn], Sums]
    ) -> None:
        context, vocabulary_size = max_context_length(model.config), num_embeddings(model)
        texts = (template.encode_document(text)[:-1][:context] for text in GENERAL_TEXTS)
        self.rows = [TokenRow(ids, [True] * len(ids)) for ids in texts if len(ids) > 1 and max(ids) < vocabulary_size]
        self.evaluate = evaluate
        self.initial_loss = self._loss() if self.rows else math.nan

    def factor(self) -> float | None:
        """Return the current perplexity divided by the initial perplexity; None if the model cannot encode any text."""
        if not self.rows:
            return None
        return math.exp(min(self._loss() - self.initial_loss, 50.0))

    def _loss(self) -> float:
        return self.evaluate(self.rows, next_token_loss)["loss"]


# ----------------------------------------------------------------------------------------------------------------------
# Plan the memory of the checks after SFT, reward modelling and DPO.

PROMPT_TOKENS = 256  # the writing check takes short prompts, and halves its batch after an OOM


def with_checks(parts: RunParts, machine: Machine, *, decodes: bool) -> RunParts:
    """Add the checks' gathered ZeRO-3 weights and KV cache to a plan. Their other passes need less than training."""
    model, engines = parts.models[0], [model.memory(machine) for model in parts.models]
    used_bytes = machine.libraries + sum(engine.weights + engine.optimizer for engine in engines)
    has_full_weights = model.zero_stage < 3 or can_gather_weights(used_bytes, engines[0].gathered, machine.memory)
    batch = parts.passes[0].batch
    width = min(PROMPT_TOKENS, batch.input_ids.shape[1]) + EXAMPLE_TOKENS

    def decoding(num_rows: int) -> Pass:
        def hold_cache(module: Any, batch: Batch) -> torch.Tensor:
            size = num_rows * measured_cache_bytes(module, width) if num_rows else 0
            return batch.input_ids.new_empty(size, dtype=torch.uint8)

        halved = partial(decoding, num_rows // 2) if num_rows > 1 else None
        return Pass("checks", model.role, batch, hold_cache, gathers=has_full_weights, halved=halved)

    return replace(parts, passes=[*parts.passes, decoding(NUM_DECODED if decodes and has_full_weights else 0)])


# ----------------------------------------------------------------------------------------------------------------------
# Tell labels from free text.

LONGEST_LABEL = 32  # tokens
# Responses are labels if at least 90% of the rows have a short one, and at least 50% a repeated one.
SHORT, REPEATED = 0.9, 0.5


def are_labels(rows: Sequence[TokenRow]) -> bool:
    """Whether responses look like class labels: nearly all short, and most shared by several distinct rows."""
    distinct = {tuple(row.tokens): row.loss_mask for row in rows}
    counts = Counter(tuple(compress(tokens, loss_mask)) for tokens, loss_mask in distinct.items())
    short = [count for response, count in counts.items() if len(response) <= LONGEST_LABEL]
    repeated = [count for count in short if count > 1]
    are_short = sum(short) >= SHORT * len(distinct)
    are_repeated = len(repeated) > 1 and sum(repeated) >= REPEATED * len(distinct)
    return are_short and are_repeated
