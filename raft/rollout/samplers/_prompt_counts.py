"""Tell from a server's counts of prompt tokens whether it cuts prompts, or writes them in another way."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raft.models._serving import WITHOUT_BOS

_CONTEXT_STEP = 256  # the contexts of servers are multiples of this


class Count(NamedTuple):
    """The tokens of one prompt in training, and on the server."""

    own: int
    served: int

    @property
    def surplus(self) -> int:
        return self.served - self.own


def split_off_cut(counts: Sequence[Count]) -> tuple[list[Count], list[Count]]:
    """Return the prompts that the server reads whole, and those that it cuts, each from the shortest to the longest.

    Another template changes all prompts alike, and another tokenizer changes any of them. A cut changes the longest.
    """
    counts = sorted(counts)
    if not counts:
        return [], []
    most, usual = max(one.served for one in counts), counts[0].surplus
    is_constant = usual < 0 and all(one.served == most for one in counts)
    if is_constant and (counts[0].own < counts[-1].own or most % _CONTEXT_STEP == 0):
        return [], counts
    num_whole = next((i for i, one in enumerate(counts) if one.surplus != usual), len(counts))
    if all(one.own + usual > most for one in counts[num_whole:]):
        return counts[:num_whole], counts[num_whole:]
    return counts, []


def count_findings(counts: Sequence[Count], *, has_bos: bool, is_same_text: bool | None) -> Iterator[str]:
    """Yield a sentence for each cause of other counts.

    Args:
        has_bos: whether the prompts of training start with a BOS.
        is_same_text: whether the server shows the text of training; None if it shows none.
    """
    whole, cut = split_off_cut(counts)
    if cut:
        yield (
            f"it cuts {len(cut)} of {len(counts)} prompts: it counts {cut[-1].served} tokens in one that had "
            f"{cut[-1].own}. Give it a context of {cut[-1].own} tokens plus a response, in Ollama with num_ctx."
        )
    other = [one for one in whole if one.surplus]
    if not other or is_same_text is False:
        return
    example = f"it counts {other[0].served} tokens in a prompt that had {other[0].own}"
    surpluses = {one.surplus for one in whole}
    if surpluses == {1}:
        remedy = "" if has_bos else f" Start llama-server with {WITHOUT_BOS}."
        yield f"it seems to add a {'second ' * has_bos}BOS to every prompt: {example}.{remedy}"
    elif surpluses == {-1} and has_bos:
        yield f"it seems to omit the BOS of every prompt: {example}."
    else:
        is_tokenizer = is_same_text or len(surpluses) > 1
        cause = "its chat template or its tokenizer" if is_tokenizer else "its chat template"
        cause = "its tokenizer" if is_same_text else cause
        yield f"{cause} differs from training in {len(other)} of {len(whole)} prompts: {example}."
