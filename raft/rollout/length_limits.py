"""Compute the defaults of ``--prompt_max_length`` and ``--output_max_length`` from measured lengths in tokens."""

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from raft.core.errors import UserError
from raft.core.settings import origin_of
from raft.data.chat.templates import ConversationTemplate
from raft.data.loading import longest_and_sampled_rows
from raft.data.rows import Row
from raft.data.split import spread
from raft.rollout.generation import GeneratedResponse

LENGTH_LIMITS = ("prompt_max_length", "output_max_length")
_NUM_MEASURED = 1000  # prompts to tokenise for the 99th percentile
_OUTLIER_FACTOR = 2.0  # a prompt is an outlier above N times the 99th percentile of prompt lengths
_ROUNDED_TO = 32  # tokens
_PROMPT_MARGIN = 1.1  # a prompt that was not measured may be a little longer than the measured ones
_RESPONSE_MARGIN = 1.25  # a response in training may be longer than the trial responses
_MIN_ENDED_FRACTION = 0.9  # if fewer trial responses have ended, the limit must stay at its maximum
_MIN_EOS_RATE = 0.1  # a model that ends at most this fraction of its responses counts as a base model without EOS
_MIN_EOS_RATE_RAW = 0.5  # the same for --template raw, where a text is expected to run up to the limit


def given_length_flags(config: Any) -> str:
    """Name the length flags that the user has set, for an error message; "" if both limits are defaults."""
    return " and ".join(f"--{flag}" for flag in LENGTH_LIMITS if is_chosen(config, flag))


def is_chosen(config: Any, flag: str) -> bool:
    """Whether the user or a config file has set a limit. A default inherited from a stored run does not count."""
    return origin_of(config, flag) not in ("default", "inherited")


def prompt_limit(
    rows: Sequence[Row], template: ConversationTemplate, *, system: str | None, least: int, room: int, reserved: int = 0
) -> int:
    """Choose a limit that keeps all prompts except outliers, for which every batch would have to reserve memory.

    Args:
        least: the minimum limit to return.
        room: maximum prompt tokens that fit in the model's context.
        reserved: the value of ``--output_max_length`` if the user has set it; only decides the error's advice.

    Raises:
        UserError: if no prompt fits.
    """

    def sorted_lengths(subset: Sequence[Row]) -> list[int]:
        measured = []
        for row in subset:
            with suppress(UserError):  # skip a row that the template rejects; encode_prompts reports it later
                measured.append(len(template.encode_prompt(row.with_system(system).messages)))
        return sorted(measured)

    # Find the longest prompt that fits, except outliers. If the 99th percentile is 300 tokens, a prompt of 550 counts,
    # and one of 5,000 does not.
    typical = sorted_lengths(spread(rows, _NUM_MEASURED))
    if not typical:
        return least
    shortest, percentile_99 = typical[0], typical[len(typical) * 99 // 100]
    cutoff = min(_OUTLIER_FACTOR * percentile_99, room)
    all_measured = typical + sorted_lengths(longest_and_sampled_rows(rows))
    needed = max((length for length in all_measured if length <= cutoff), default=0)
    if not needed and shortest > least:  # no measured prompt fits in ``room``, nor in the minimum limit
        fix = "lower --output_max_length" if shortest < room + reserved else "use a model with a longer context"
        raise UserError(
            f"every prompt is too long for the model's context: the shortest has {shortest} tokens, and {max(room, 0)} "
            f"fit in addition to a response. Shorten the prompts, or {fix}."
        )
    if needed <= least:
        return least
    return max(least, min(_rounded_up(_PROMPT_MARGIN * needed), room))


def response_limit(responses: Sequence[GeneratedResponse], *, least: int, most: int, template: str) -> int:
    """Choose a limit that nearly all responses fit in, from trial responses that were sampled with the limit ``most``.

    Args:
        least: the minimum limit. Also returned if a model without a chat template does not end its responses.
        template: the value of ``--template``.
    """
    lengths = [len(response.tokens) for response in responses if response.finish_reason != "length"]  # not cut off
    if template != "chat" and not ends_responses(len(lengths), len(responses), is_raw=template == "raw"):
        return least
    if len(lengths) < _MIN_ENDED_FRACTION * len(responses):
        return most
    return max(least, min(_rounded_up(_RESPONSE_MARGIN * max(lengths)), most))


def ends_responses(num_ended: int, num_responses: int, *, is_raw: bool) -> bool:
    """Whether a model ends its responses by itself. ``is_raw``: it continues texts, without a chat template."""
    min_fraction = _MIN_EOS_RATE_RAW if is_raw else _MIN_EOS_RATE
    return num_ended > min_fraction * num_responses


def _rounded_up(num_tokens: float) -> int:
    return math.ceil(num_tokens / _ROUNDED_TO) * _ROUNDED_TO
