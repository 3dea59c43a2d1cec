"""Count the requests and tokens that HTTP endpoints report, because users pay for them. Does not import torch."""

import os
import sys
import threading
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from raft.core.terminal import visible

GROUP = "endpoints/"  # the prefix of the metrics
Usage = dict[str, Counter[str]]  # by model: the amounts that docs/metrics.md lists, such as "requests"

_lock = threading.Lock()
_total: Usage = {}  # since the command started
_unlogged: Usage = {}  # since the last call of new_metrics()
_num_commands = 0  # commands in progress; they nest if a reward function calls raft.score


def count(model: str, **amounts: Any) -> None:
    """Add to a model's usage in this process, as in ``count(model, requests=1, prompt_tokens=20)``.

    A call without amounts registers the model. Every rank does that when it loads an endpoint, so that all ranks later
    take part in :func:`_sum_over_ranks`, even those that have sent nothing.
    """
    with _lock:
        for usage in (_total, _unlogged):
            usage.setdefault(model, Counter()).update(amounts)


def new_metrics(prefix: str = "") -> dict[str, float]:
    """Return the usage of all ranks since the previous call, as metrics. Call this on all ranks together."""
    usage = _sum_over_ranks(_unlogged)
    for amounts in _unlogged.values():
        amounts.clear()
    return {f"{prefix}{GROUP}{model}_{kind}": n for model, amounts in usage.items() for kind, n in amounts.items() if n}


def tokens_in(metrics: Mapping[str, Any]) -> int:
    """Sum up the tokens of all endpoints in the result of :func:`new_metrics`."""
    suffixes = ("_prompt_tokens", "_completion_tokens")
    return sum(n for name, n in metrics.items() if name.startswith(GROUP) and name.endswith(suffixes))


@contextmanager
def showing_usage() -> Iterator[None]:
    """Print a command's endpoint usage when it ends. If the command fails, each rank prints its own usage."""
    global _num_commands
    if not _num_commands:
        _total.clear()
        _unlogged.clear()
    _num_commands += 1
    is_outermost = _num_commands == 1
    try:
        yield
        total = _sum_over_ranks(_total) if is_outermost else {}
    except BaseException:  # the other ranks may not get here, so no sum is possible
        if is_outermost:
            has_several_ranks = os.environ.get("WORLD_SIZE", "1") != "1"
            _print_usage(_total, f" on rank {os.environ['RANK']}" if has_several_ranks else "")
        raise
    finally:
        _num_commands -= 1
    if os.environ.get("RANK", "0") == "0":
        _print_usage(total)


def _print_usage(usage: Usage, rank_suffix: str = "") -> None:
    for model, amounts in usage.items():
        if amounts["requests"] or amounts["lost"] or amounts["reused"]:
            print(visible(f"used at the endpoint of {model}{rank_suffix}: {_format_usage(amounts)}"), file=sys.stderr)


def _sum_over_ranks(usage: Usage) -> Usage:
    distributed = sys.modules.get("raft.core.distributed")  # a command that has not imported it has one rank
    if not (usage and distributed and distributed.dist.is_initialized()):
        return {model: amounts.copy() for model, amounts in usage.items()}
    total: Usage = {}
    for rank_usage in distributed.all_gather(usage):
        for model, amounts in rank_usage.items():
            total.setdefault(model, Counter()).update(amounts)
    return total


def _format_usage(amounts: Counter[str]) -> str:
    text = "1 request" if amounts["requests"] == 1 else f"{amounts['requests']:,} requests"
    if amounts["prompt_tokens"] or amounts["completion_tokens"]:
        text += f", {amounts['prompt_tokens']:,} prompt tokens, {amounts['completion_tokens']:,} completion tokens"
    elif amounts["requests"]:
        text += ", for which it reported no tokens"
    remarks = {  # each is appended if its amount is not 0
        "reasoning_tokens": " ({:,} of them for reasoning)",
        "cost": ", cost {:.4g} by its own count",
        "timed_out": "; {:,} timed out, and their tokens are unknown",
        "reused": "; reused answers: {:,} (to ask again, add ,cache=false)",
        "lost": "; {:,} got no answer",
    }
    return text + "".join(remark.format(amounts[kind]) for kind, remark in remarks.items() if amounts[kind])
