"""Measures for reward penalties: repetition and copying as fractions, and length as a penalty from 0 (none) to -1."""


def overlong_penalty(length: int, max_length: int, cache: int) -> float:
    """Soft overlong punishment (DAPO, arXiv 2503.14476, eq. 13).

    Args:
        length: |y|, response length in tokens.
        max_length: L_max, at which the penalty reaches -1.
        cache: L_cache, number of tokens before L_max over which the penalty grows.
    """
    if length <= max_length - cache:
        return 0.0
    if length <= max_length:
        return ((max_length - cache) - length) / cache
    return -1.0


def outside_bounds(length: int, shortest: int, longest: int | None) -> float:
    """-1 if the length is below ``shortest`` or above ``longest``, else 0."""
    return -1.0 if length < shortest or (longest is not None and length > longest) else 0.0
