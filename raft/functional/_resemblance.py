"""Find the texts that most resemble another one, in any language and without a model.

The *resemblance* of two texts is the fraction of their distinct words that both have (the Jaccard index). All numbers
count as the same word, so that two questions of one kind resemble each other whatever their values.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence

import numpy as np

from raft.functional._unicode import alphanumeric_runs, folded, is_unspaced

Words = frozenset[str]
_NUMBER = "0"
_NEARLY_ALL = 0.9


def distinct_words(text: str) -> Words:
    """List a text's words. A script without spaces contributes pairs of characters, since single ones say little."""
    words = [_NUMBER if word.isdecimal() else word for word in alphanumeric_runs(folded(text))]
    followers = [*words[1:], ""]
    return frozenset(word + after if is_unspaced(word) else word for word, after in zip(words, followers, strict=False))


def resemblance(left: Words, right: Words) -> float:
    """Return the fraction of the words of two texts that both have; 0 if neither has any."""
    return len(left & right) / max(1, len(left | right))


def boilerplate(texts: Sequence[Words]) -> Words:
    """Find the words that nearly all texts have, such as those of a prompt template."""
    counts = Counter(word for words in texts for word in words)
    return frozenset(word for word, count in counts.items() if count > _NEARLY_ALL * len(texts))


def typical_resemblance(texts: Sequence[Words]) -> float:
    """Return the median resemblance of a text to its nearest other one. Each text must occur only once."""
    if len(texts) < 2:
        return 0.0
    index = WordIndex(texts)
    return float(np.median([index.nearest(words, 2)[1][1] for words in texts]))  # the nearest is the text itself


class WordIndex:
    """An inverted index of texts. A lookup reads only the lists of its own words."""

    def __init__(self, texts: Sequence[Words]) -> None:
        places = defaultdict(list)
        for place, words in enumerate(texts):
            for word in words:
                places[word].append(place)
        self._places = {word: np.array(found) for word, found in places.items()}
        self._sizes = np.array([len(words) for words in texts], dtype=int)

    def nearest(self, words: Words, count: int) -> list[tuple[int, float]]:
        """Return the places and resemblances of up to ``count`` texts, the nearest first. Later texts win a tie."""
        num_shared = np.zeros(len(self._sizes), dtype=int)
        for word in words & self._places.keys():
            num_shared[self._places[word]] += 1
        resemblances = num_shared / np.maximum(1, self._sizes + len(words) - num_shared)
        order = np.argsort(resemblances, kind="stable")[::-1][:count]
        return [(int(place), float(resemblances[place])) for place in order]
