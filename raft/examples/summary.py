"""An example of a reward for one-sentence summaries: ``--reward raft.examples.summary:conveys``

Each document comes with the *points* that a summary should make, the main one first. A summary gets credit for their
words, and penalties for faults such as invented words and excess length. ``data/summaries`` has the two columns.
"""

import re
from collections.abc import Sequence
from itertools import pairwise

from raft.functional.words import alphanumeric_runs, folded

MAIN_WEIGHT = 0.6  # the other points share the rest
FREE_WORDS = 26  # a longer summary gets a penalty for each further word
FREE_NEW_PAIRS = 2  # pairs of adjacent words that the document lacks; many of them mean broken phrases
STEM_LENGTH = 4  # words that start with the same letters count as equal
PENALTIES = {"invented": 0.04, "new_pairs": 0.015, "words": 0.03, "repeated": 0.05, "clauses": 0.1, "sentences": 0.3}
FUNCTION_WORDS = frozenset(re.findall(r"\w+", """
    a an the and or but so as because of to in on at by for from with is are was were be been being has have had will
    would it its this that these those they them their he she his her i my me we our us you your s t do does did there
    which who while after writer reviewer
"""))  # fmt: skip
_FURTHER_CLAUSE = re.compile(r", (?:and|so|but)\b")  # ", but"
# A line break, or the space in "It rains. We stay", but not that of Dr. Smith
_BETWEEN_SENTENCES = re.compile(r"(?:(?<=[.!?])|(?<=[.!?]\"))(?<!\b[DM][rs]\.)(?<!\bMrs\.)\s+(?![a-z])|\s*\n\s*")


def conveys(responses: Sequence[str], document: Sequence[str], points: Sequence[Sequence[str]]) -> list[float]:
    """Score summaries: 1 for all points without a fault, about 0.6 for the main point only."""
    scores = []
    for summary, text, text_points in zip(responses, document, points, strict=True):
        earned, counts = credit(summary, text_points), faults(summary, text, text_points)
        scores.append(earned - sum(PENALTIES[name] * count for name, count in counts.items()))
    return scores


def credit(summary: str, points: Sequence[str]) -> float:
    """Weigh the fraction of each point's words that a summary has; squared, since half a point says little."""
    if isinstance(points, str) or not points or not all(map(_stems, points)):
        raise ValueError(f"points: got {points!r}, expected a list of statements, the main one first.")
    main, *others = ((len(stems & _stems(summary)) / len(stems)) ** 2 for stems in map(_stems, points))
    if not others:
        return main
    return MAIN_WEIGHT * main + (1 - MAIN_WEIGHT) * sum(others) / len(others)


def faults(summary: str, text: str, points: Sequence[str]) -> dict[str, int]:
    """Count the faults of each kind in ``PENALTIES``."""
    words, pairs = _words(summary), set(pairwise(_words(text)))
    content = [word for word in words if word not in FUNCTION_WORDS]
    return {
        "invented": len(_stems(summary) - _stems(" ".join([text, *points]))),
        "new_pairs": max(0, sum(pair not in pairs for pair in pairwise(words)) - FREE_NEW_PAIRS),
        "words": max(0, len(words) - FREE_WORDS),
        "repeated": len(content) - len(set(content)),
        "clauses": max(0, len(_FURTHER_CLAUSE.findall(summary)) - 1),
        "sentences": len(sentences(summary)) - 1,
    }


def sentences(text: str) -> list[str]:
    """Split at line breaks and ends of sentences; there is at least one part."""
    return _BETWEEN_SENTENCES.split(text.strip())


def _words(text: str) -> list[str]:
    return alphanumeric_runs(folded(text))


def _stems(text: str) -> set[str]:
    """Return the stems of all words but function words."""
    return {word[:STEM_LENGTH] for word in _words(text) if word not in FUNCTION_WORDS}
