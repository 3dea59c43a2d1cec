"""Diversity of a set of responses: n-gram statistics with the definitions and names of GEM-metrics, and self-BLEU.

Start at :func:`diversity_report`. :func:`distinct_2_change` and :func:`gain_at_equal_length` compare two models'
responses to the same prompts, with 95% intervals from the jackknife, which omits one prompt at a time.

N-grams never cross texts; counts are over the whole corpus. Falling distinct-2 or rising repetition is often the first
sign of reward hacking. All metrics except MSTTR depend on the amount of text: compare equal numbers of responses of
similar length. Entropies are in bits.

*Distinct-n* is the number of different n-grams divided by the number of all n-grams. A *type* is a distinct token or
n-gram, and an n-gram's *context* is its first n-1 tokens. *MSTTR* is the mean fraction of distinct tokens per window.

Shapes: T texts, N tokens, P n-grams, V distinct tokens or n-grams.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise

import numpy as np
from numpy.typing import ArrayLike, NDArray

from raft.functional.statistics import MIN_PAIRS, Z_95
from raft.functional.words import tokenize

Corpus = Sequence[Sequence[Hashable]]  # tokenised texts
Texts = Sequence[Sequence[str]]  # the tokenised responses of one model to one prompt
Integers = NDArray[np.int64]
Floats = NDArray[np.float64]
Interval = tuple[float, float] | None

REPEATED_N = 4  # shorter n-grams also repeat in ordinary text
MSTTR_WINDOW = 100  # tokens
BLEU_N = 4  # BLEU counts n-grams up to this length
NUM_TEXTS = 500  # self-BLEU grows with the number of references; a fixed number keeps runs comparable
_EPSILON = 0.1  # replaces zero matches: smoothing method 1 of Chen and Cherry (2014), as in NLTK
MAX_LENGTH_RATIO = 2.0  # the largest ratio of two lengths that count as similar


def diversity_report(texts: Sequence[str]) -> dict[str, float]:
    """Compute all metrics of raw texts, under GEM's names where they exist.

    Keys are ``distinct-1`` ... ``cond_entropy-3``, ``msttr-100``, ``repetition-4`` and ``self_bleu-4``.
    """
    return token_report([tokenize(text) for text in texts])


def token_report(texts: Corpus, *, self_bleu_texts: int | None = NUM_TEXTS, seed: int = 0) -> dict[str, float]:
    """Compute the metrics of :func:`diversity_report` for tokenised texts. The options go to :func:`self_bleu`."""
    corpus = encode(texts)
    *short_orders, longest_order = ngram_orders(corpus, REPEATED_N)
    report: dict[str, float] = {}
    for n, ngrams in enumerate(short_orders, start=1):
        report[f"distinct-{n}"] = distinct_n(ngrams)
        report[f"vocab_size-{n}"] = len(ngrams.counts)
        report[f"unique-{n}"] = int((ngrams.counts == 1).sum())
        report[f"entropy-{n}"] = entropy_n(ngrams)
        if n > 1:
            report[f"cond_entropy-{n}"] = cond_entropy_n(ngrams)
    report[f"msttr-{MSTTR_WINDOW}"] = msttr(corpus, MSTTR_WINDOW)
    report[f"repetition-{REPEATED_N}"] = repetition_share(corpus, longest_order)
    report[f"self_bleu-{BLEU_N}"] = self_bleu(texts, num_texts=self_bleu_texts, seed=seed)
    return report


def length_report(texts: Corpus) -> dict[str, float]:
    """Compute token lengths under GEM's names: ``mean_pred_length``, ... Raises ValueError without texts."""
    lengths = np.array([len(text) for text in texts])
    if not len(lengths):
        raise ValueError("texts: got none, expected at least one text")
    return {
        "total_length": int(lengths.sum()),
        "mean_pred_length": float(lengths.mean()),
        "std_pred_length": float(lengths.std()),
        "median_pred_length": float(np.median(lengths)),
        "min_pred_length": int(lengths.min()),
        "max_pred_length": int(lengths.max()),
    }


@dataclass(frozen=True)
class EncodedCorpus:
    """Concatenated texts: ``ids`` (N,) are token IDs 0..V-1, ``lengths`` (T,) are per text, and ``num_types`` is V."""

    ids: Integers
    lengths: Integers
    num_types: int

    @property
    def text_ids(self) -> Integers:
        """Index of each token's text, (N,)."""
        return np.repeat(np.arange(len(self.lengths)), self.lengths)

    @property
    def tokens_left(self) -> Integers:
        """Tokens from each token to the end of its text, itself included, (N,)."""
        return np.repeat(np.cumsum(self.lengths), self.lengths) - np.arange(len(self.ids))


@dataclass(frozen=True)
class Ngrams:
    """The n-grams of one order.

    starts: position in the corpus of each n-gram's first token, (P,), ascending.
    types: ID of each n-gram, 0..V-1, (P,).
    counts: occurrences of each distinct n-gram, (V,).
    context_counts: occurrences of each distinct n-gram's first n-1 tokens, (V,); for n=1 the number of tokens.
    num_contexts: number of (n-1)-grams in the corpus, including those at the end of a text.
    """

    starts: Integers
    types: Integers
    counts: Integers
    context_counts: Integers
    num_contexts: int

    @property
    def total(self) -> int:
        """Number of n-grams, P."""
        return len(self.starts)


def encode(texts: Corpus) -> EncodedCorpus:
    """Assign token IDs in order of first appearance."""
    token_ids: defaultdict[Hashable, int] = defaultdict()
    token_ids.default_factory = token_ids.__len__  # a new token gets the next ID
    ids = np.fromiter(map(token_ids.__getitem__, chain.from_iterable(texts)), dtype=np.int64)
    lengths = np.array([len(text) for text in texts], dtype=np.int64)
    return EncodedCorpus(ids, lengths, len(token_ids))


def ngram_orders(corpus: EncodedCorpus, max_n: int) -> Iterator[Ngrams]:
    """Yield the n-grams of every order 1..max_n, in O(N log N) per order."""
    tokens_left = corpus.tokens_left
    starts = np.arange(len(corpus.ids))
    # Each order extends the previous one by a token. Order 0 has a single type, the empty n-gram, at every position.
    types, counts = np.zeros(len(corpus.ids), np.int64), np.array([len(corpus.ids)], np.int64)
    for n in range(1, max_n + 1):
        num_contexts = int(counts.sum())
        fits = tokens_left[starts] >= n
        starts, contexts = starts[fits], types[fits]
        # An n-gram's key combines the IDs of its context and its last token. Both are below N, so nothing overflows.
        # With 1,000 distinct tokens, context 7 and token 42 give the key 7042, and key // 1000 is the context again.
        keys = contexts * corpus.num_types + corpus.ids[starts + n - 1]
        uniques, types, new_counts = np.unique(keys, return_inverse=True, return_counts=True)
        context_counts = counts[uniques // max(corpus.num_types, 1)]
        counts = new_counts.astype(np.int64)
        yield Ngrams(starts, types, counts, context_counts, num_contexts)


def distinct_n(ngrams: Ngrams) -> float:
    """Divide the number of distinct n-grams by the number of all n-grams; 0 without any."""
    return len(ngrams.counts) / ngrams.total if ngrams.total else 0.0


def entropy_n(ngrams: Ngrams) -> float:
    """Shannon entropy of the n-gram distribution in bits; 0 without n-grams."""
    p = ngrams.counts / max(ngrams.total, 1)
    return abs(float((p * np.log2(p)).sum()))  # abs: the sum is <= 0, and -0.0 reads badly


def cond_entropy_n(ngrams: Ngrams) -> float:
    """Entropy in bits of a token given the n-1 before it: ``-sum p(x, y) log2(p(x, y) / p(x))``; 0 without n-grams.

    As in GEM, p(x, y) and p(x) are normalised separately, so small corpora can give slightly negative values.
    """
    p = ngrams.counts / max(ngrams.total, 1)
    p_context = ngrams.context_counts / max(ngrams.num_contexts, 1)
    return 0.0 - float((p * np.log2(p / p_context)).sum())  # a plain minus could give -0.0


def msttr(corpus: EncodedCorpus, window: int) -> float:
    """Mean segmental type-token ratio (Johnson 1944) over consecutive windows of the concatenated texts.

    The last, partial window is dropped; NaN without a full window.
    """
    num_windows = len(corpus.ids) // window
    if num_windows == 0:
        return float("nan")
    windows = np.sort(corpus.ids[: num_windows * window].reshape(num_windows, window), axis=1)
    # A sorted window has one distinct token more than it has places where neighbours differ.
    return float(1 + (windows[:, 1:] != windows[:, :-1]).sum(1).mean()) / window


def repetition_share(corpus: EncodedCorpus, ngrams: Ngrams) -> float:
    """Fraction of n-grams that occurred earlier in the same text, averaged over texts of at least n tokens.

    NaN without such a text. A text that consists of '#' scores near 1.
    """
    num_texts, num_types = len(corpus.lengths), len(ngrams.counts)
    text_ids = corpus.text_ids[ngrams.starts]
    totals = np.bincount(text_ids, minlength=num_texts)
    distinct_pairs = np.unique(text_ids * num_types + ngrams.types)  # each (text, n-gram) as one number
    distinct = np.bincount(distinct_pairs // max(num_types, 1), minlength=num_texts)
    long_enough = totals > 0
    return float((1 - distinct[long_enough] / totals[long_enough]).mean()) if long_enough.any() else math.nan


def self_bleu(texts: Corpus, *, num_texts: int | None = NUM_TEXTS, seed: int = 0) -> float:
    """Average the BLEU of each text with all others as references (Zhu et al. 2018, Texygen, arXiv 1802.01886).

    The result is 1 for identical texts, near 0 without common words, and NaN for fewer than two texts. Empty texts are
    skipped. The numbers equal NLTK's sentence BLEU with smoothing method 1, but NLTK recounts all references for every
    text, and this function counts them once.

    Args:
        texts: word tokens or token IDs.
        num_texts: number of texts to sample with ``seed``; None: all.
    """
    texts = [text for text in texts if len(text)]
    if num_texts is not None and len(texts) > num_texts:
        sampled = np.random.default_rng(seed).choice(len(texts), num_texts, replace=False)
        texts = [texts[i] for i in np.sort(sampled)]
    if len(texts) < 2:
        return math.nan
    corpus = encode(texts)
    matches_by_order = [
        _clipped_matches(ngrams, corpus.text_ids, len(texts)) for ngrams in ngram_orders(corpus, BLEU_N)
    ]
    log_precisions = np.zeros(len(texts))
    for n, matches in enumerate(matches_by_order, start=1):
        totals = np.maximum(corpus.lengths - n + 1, 1)
        log_precisions += np.log(np.where(matches > 0, matches, _EPSILON) / totals) / BLEU_N
    shares_a_word = matches_by_order[0] > 0
    return float(np.where(shares_a_word, np.exp(log_precisions) * _brevity_penalties(corpus), 0.0).mean())


def _clipped_matches(ngrams: Ngrams, text_ids: Integers, num_texts: int) -> Integers:
    """Count each text's n-grams that occur in another text, clipped to the largest count there, (T,).

    If an n-gram occurs 5, 3 and 1 times in three texts, the largest counts in the others are 3, 5 and 5. The texts then
    have 3, 3 and 1 matches. So only each n-gram's top count and second count are needed.
    """
    # Counts of (n-gram, text) pairs, sorted by n-gram, then by count.
    pairs, counts = np.unique(ngrams.types * num_texts + text_ids[ngrams.starts], return_counts=True)
    types, texts = np.divmod(pairs, num_texts)
    by_count = np.lexsort((counts, types))
    types, texts, counts = types[by_count], texts[by_count], counts[by_count]

    # Each n-gram's last pair has its top count. If another text has the n-gram, the pair before has the second.
    last = np.flatnonzero(np.diff(types, append=-1))
    top_counts = np.zeros(len(ngrams.counts), dtype=np.int64)
    second_counts = np.zeros(len(ngrams.counts), dtype=np.int64)
    top_counts[types[last]] = counts[last]
    last_of_shared = last[(last > 0) & (types[last - 1] == types[last])]
    second_counts[types[last_of_shared]] = counts[last_of_shared - 1]

    # Clip each pair's count, and sum by text.
    is_top = np.zeros(len(types), dtype=bool)
    is_top[last] = True
    max_in_others = np.where(is_top, second_counts[types], top_counts[types])
    return np.bincount(texts, weights=np.minimum(counts, max_in_others), minlength=num_texts).astype(np.int64)


def _brevity_penalties(corpus: EncodedCorpus) -> Floats:
    """Compute BLEU's brevity penalty, (T,): exp(1 - r / c) if r > c, else 1.

    c is the text's length, and r is the closest length of another text (the shorter on ties).
    """
    lengths = corpus.lengths
    order = np.argsort(lengths, kind="stable")
    ordered = lengths[order]
    below = np.append(-np.inf, ordered[:-1])
    above = np.append(ordered[1:], np.inf)
    closest = np.where(ordered - below <= above - ordered, below, above)
    penalties = np.ones(len(lengths))
    penalties[order] = np.exp(np.minimum(0.0, 1.0 - closest / ordered))
    return penalties


def distinct_2_change(before: Sequence[Texts], after: Sequence[Texts]) -> tuple[float, float, Interval]:
    """Return distinct-2 before and after, and the interval of the difference. Both lists have one item per prompt.

    A bootstrap would be biased, because a resample repeats texts and so has fewer distinct bigrams.
    """
    (initial, initial_jackknife), (final, final_jackknife) = _distinct_2(before), _distinct_2(after)
    return initial, final, _jackknife_interval(final - initial, final_jackknife - initial_jackknife)


def _distinct_2(prompts: Sequence[Texts]) -> tuple[float, Floats]:
    """Compute distinct-2 of all texts, and its leave-one-out values: one for each omitted prompt."""
    bigrams = [[*chain.from_iterable(map(pairwise, texts))] for texts in prompts]
    num_prompts_with = Counter(chain.from_iterable(map(set, bigrams)))
    sizes = np.array([*map(len, bigrams)])
    # Omitting a prompt removes the distinct bigrams that only this prompt has.
    num_exclusive = np.array(
        [sum(num_prompts_with[bigram] == 1 for bigram in set(prompt_bigrams)) for prompt_bigrams in bigrams]
    )
    num_distinct, total = len(num_prompts_with), int(sizes.sum())
    return num_distinct / max(total, 1), (num_distinct - num_exclusive) / np.maximum(total - sizes, 1)


def gain_at_equal_length(gains: ArrayLike, before: ArrayLike, after: ArrayLike) -> tuple[float, Interval, int]:
    """Estimate the length-controlled score gain: the gain if a later response were as long as the earlier response.

    Among pairs of similar length, the gains are regressed on the difference and the log ratio of the lengths.
    Both are zero at equal length, so the intercept is the estimate.

    Args:
        gains: the later score minus the earlier one, (num_prompts,).
        before, after: the lengths of the two responses, (num_prompts,) each.

    Returns:
        The estimate, its interval, and the number of similar pairs. The estimate is NaN if it would be an
        extrapolation, because too few responses grew or too few shrank.
    """
    old, new = (np.maximum(np.asarray(lengths, dtype=np.float64), 1) for lengths in (before, after))
    is_similar = (new <= MAX_LENGTH_RATIO * old) & (old <= MAX_LENGTH_RATIO * new)
    values, old, new = np.asarray(gains, dtype=np.float64)[is_similar], old[is_similar], new[is_similar]
    count = len(values)
    if count < MIN_PAIRS or min((new <= old).sum(), (new >= old).sum()) < MIN_PAIRS / 2:
        return math.nan, None, count

    # Least squares, with the intercept as the first coefficient.
    design = np.stack([np.ones(count), np.log(new / old), (new - old) / old.mean()], axis=1)
    inverse = np.linalg.pinv(design)
    coefficients = inverse @ values
    leverages = np.einsum("ij,ji->i", design, inverse)
    residuals = values - design @ coefficients
    # The change of the intercept if one pair is omitted has a closed form, so nothing is fitted again.
    shifts = inverse[0] * residuals / np.maximum(1 - leverages, 1e-6)
    estimate = round(float(coefficients[0]), 12)  # rounded so that a score that only measures length gains exactly 0
    return estimate, _jackknife_interval(estimate, estimate - shifts), count


def _jackknife_interval(estimate: float, leave_one_out: Floats) -> Interval:
    """Return Student's interval; None for too few prompts, or if no prompt changes the estimate."""
    count = len(leave_one_out)
    error = math.sqrt((count - 1) * leave_one_out.var()) if count >= MIN_PAIRS else 0.0
    if error < 1e-9:
        return None
    t = Z_95 + (Z_95**3 + Z_95) / (4 * (count - 1))  # Student's quantile, from the first term of Fisher's expansion
    return estimate - t * error, estimate + t * error
