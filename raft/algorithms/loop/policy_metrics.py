"""Measure the policy with forward passes: log-probabilities, entropy, KL to the reference policy, and perplexity.

A ``name`` identifies a result in the journal, the run's on-disk cache of finished work. It must be unique in the run.

The *reference policy* is the initial model. Under ZeRO-3, ``by_layer`` and ``layer_by_layer`` gather a model's weights
one layer at a time. The *reference texts* are unrelated: they are the fixed texts on which perplexity is measured.
"""

from collections.abc import Iterable, Sequence
from contextlib import redirect_stderr
from dataclasses import replace
from functools import partial
from io import StringIO
from statistics import median
from typing import Any

from raft.algorithms.loop.config import OnPolicyConfig
from raft.algorithms.loop.task import Task
from raft.core import distributed
from raft.core.errors import UserError
from raft.data.chat.templates import ConversationTemplate
from raft.data.files.locations import HELD_OUT
from raft.data.loading import load_rows
from raft.data.rows import Row
from raft.data.tokens.batching import Batching
from raft.data.tokens.encoding import encode_rows
from raft.data.tokens.token_rows import TokenRow
from raft.engine.engine import Engine
from raft.functional.words import words_of
from raft.models.forward import (
    RESPONSE_POSITION,
    SampledFrom,
    logprobs_per_token,
    perplexity,
    policy_statistics,
    reference_policy,
    response_logprobs,
)
from raft.models.sharding import layer_by_layer
from raft.rollout.samples import Sample

_MIN_TEXT_WORDS = 5  # "The answer is 42" is still a final answer
ROWS_AT_ONCE = 8  # two models' logits over the full vocabulary are in memory for each row


class PolicyMetrics:
    """The measurements that need forward passes: log-probabilities, entropy, KL and perplexity.

    Args:
        template: the policy's chat template.
        batching: turns token rows into batches.
        reference: the frozen reference policy, on every rank for a KL penalty and otherwise on rank 0. None if
            resetting the policy's adapter gives the reference policy.
        context, held_out: passed to :func:`load_reference_texts`.

    Attributes:
        texts: the tokenised texts on which to measure perplexity.
    """

    def __init__(
        self,
        config: OnPolicyConfig,
        template: ConversationTemplate,
        batching: Batching,
        reference: Any | None,
        context: int,
        held_out: Sequence[str] = (),
    ) -> None:
        self.num_responses = config.measuring.kl_num_responses
        self.uses_kl_penalty = config.raft.kl_coefficient > 0
        self.reference, self.batching = reference, batching
        # Use the small CPU batch size on GPUs too, because the logits of every token are in memory.
        self.batch_size = config.reward.scoring_batch_size(on_gpu=False)
        self.texts = load_reference_texts(config, template, context, held_out)

    def iteration_metrics(self, policy: Any, samples: Sequence[Sample]) -> dict[str, float]:
        """Measure the entropy and the KL of the policy, on its samples of an iteration."""
        keys = {"entropy": "entropy/policy", "kl": "kl/per_token", "kl_response": "kl/per_response"}
        return {keys[name]: value for name, value in self._statistics(policy, samples).items()}

    def evaluation_metrics(
        self, policy: Any, samples: Sequence[Sample], name: str, max_texts: int | None
    ) -> dict[str, float]:
        """Measure the entropy and the KL on held-out samples, and the perplexity on up to ``max_texts`` texts."""
        metrics = {f"held_out/{key}": value for key, value in self._statistics(policy, samples).items()}
        if texts := self.texts[:max_texts]:
            metrics["held_out/perplexity"] = perplexity(
                policy, texts, batching=self.batching, batch_size=ROWS_AT_ONCE, name=f"perplexity/{name}"
            )
        return metrics

    def log_ratios(self, engine: Engine, samples: Sequence[Sample], name: str) -> list[float] | None:
        """Compute log(policy / reference) of each response. Return None if the run has no KL penalty."""
        if not self.uses_kl_penalty:
            return None
        rows = [sample.token_row() for sample in samples]
        logprobs_under = partial(response_logprobs, batching=self.batching, batch_size=self.batch_size)
        with engine.generating(by_layer=True) as policy, layer_by_layer(self.reference):
            policy_logprobs = logprobs_under(policy, rows, name=f"policy/{name}")
            with reference_policy(policy, self.reference) as reference:
                reference_logprobs = logprobs_under(reference, rows, name=f"reference/{name}")
        return [current - initial for current, initial in zip(policy_logprobs, reference_logprobs, strict=True)]

    def logprobs(self, model: Any, rows: Sequence[TokenRow], source: SampledFrom, name: str) -> list[list[float]]:
        """Compute the log-probability of each token in the rows' loss masks. ``source`` has the sampling settings."""
        rows = [with_positions(row) for row in rows]
        return logprobs_per_token(
            model, rows, source, name=f"logprobs/{name}", batching=self.batching, batch_size=self.batch_size
        )

    def _statistics(self, policy: Any, samples: Sequence[Sample]) -> dict[str, float]:
        """Compute entropy and KL on a few samples. Only rank 0 does so, because it has the reference policy."""
        if not self.num_responses:
            return {}
        statistics: dict[str, float] = {}
        with layer_by_layer(self.reference):
            if distributed.is_main():
                rows = [sample.token_row() for sample in spread_evenly(samples, self.num_responses)]
                statistics = policy_statistics(
                    policy, self.reference, rows, batching=self.batching, batch_size=ROWS_AT_ONCE
                )
            return distributed.broadcast(statistics)


def with_positions(row: TokenRow) -> TokenRow:
    """Add each token's position in its response: [0, 0, 0, 1, 2] for a prompt of two tokens and a response of three.

    :class:`SampledFrom` needs the positions to exclude the end tokens before ``--output_min_length``, as sampling does.
    """
    start = row.loss_mask.index(True) if any(row.loss_mask) else len(row.tokens)
    positions = [max(0, i - start) for i in range(len(row.tokens))]
    return replace(row, values={**row.values, RESPONSE_POSITION: positions})


def spread_evenly(samples: Sequence[Sample], count: int) -> list[Sample]:
    """Choose at most ``count`` samples, evenly spaced, so that they belong to different prompts if possible."""
    count = min(count, len(samples))
    return [samples[i * len(samples) // count] for i in range(count)]


def load_reference_texts(
    config: OnPolicyConfig, template: ConversationTemplate, context: int, held_out: Sequence[str] = ()
) -> list[TokenRow]:
    """Load the texts for perplexity: the targets are the responses, or all tokens of a plain text.

    Args:
        context: maximum sequence length of the policy.
        held_out: the file and line of each held-out row, if known. The training rows are then not parsed again.
    """
    measuring, flag = config.measuring, "--perplexity_dataset_path"
    if not measuring.perplexity_num_texts:
        return []
    if measuring.perplexity_dataset_path:
        kinds = {"conversation", "preference", "text"}
        rows = load_rows(
            measuring.perplexity_dataset_path, kinds=kinds, reading=config.reading, flag=flag, splits=HELD_OUT
        ).rows
    else:
        task = Task.of(config)
        with redirect_stderr(StringIO()):  # hide the notes about the data, which loading the prompts has printed
            rows = task.held_out({"conversation", "preference", "prompt"}, held_out)
        if _are_final_answers(rows):
            return []
    rows = list(_with_response(rows))[: measuring.perplexity_num_texts]
    limit = min(config.sampling.prompt_max_length + config.sampling.output_max_length, context)
    try:
        return encode_rows(rows, template, max_length=limit).rows if rows else []
    except UserError:  # no response starts within the limit
        if not measuring.perplexity_dataset_path:
            return []
        raise UserError(
            f"{flag} {measuring.perplexity_dataset_path}: none of the first {len(rows)} rows has a response within "
            f"{limit} tokens (--prompt_max_length and --output_max_length)."
        ) from None


def _are_final_answers(rows: Iterable[Row]) -> bool:
    """Whether most responses are only a number, a label or the like. Their perplexity says nothing about fluency."""
    responses = (row.text or row.messages[-1]["content"] for row in _with_response(rows))
    lengths = [len(words_of(response)) for response in responses]
    return bool(lengths) and median(lengths) < _MIN_TEXT_WORDS


def _with_response(rows: Iterable[Row]) -> Iterable[Row]:
    """Keep texts and conversations; turn a pair into a conversation with the chosen response."""
    for row in rows:
        if row.kind == "preference":
            yield row.as_chosen()
        elif row.kind in ("conversation", "text"):
            yield row
