"""Detect features of responses, such as a phrase or an emoticon, that become more frequent during training.

:func:`response_features` lists the features of a response. Each is present or absent: a response that is full of '#'
counts once for that character, and also has the *shape* "filled with one symbol". :func:`tally` counts the features by
prompt, and :func:`log_odds_increase` compares the counts with those at the start of the run.

The log-odds and the prior follow Monroe, Colaresi and Quinn, "Fightin' Words" (2008), applied to responses instead of
words: both sides get pseudo-responses with the pooled frequency of the feature. Differences from the paper:

- The z-score comes from a likelihood-ratio test. The paper's log-odds / standard error is too low for features that are
  rare at the start: 3.53 instead of 3.72 for 25 of 128 against 5 of 128, where Fisher's exact test gives 3.81.
- Counts are divided by the *design effect*, because responses to the same prompt are similar. It is
  1 + correlation x (k - 1) for k responses per prompt, so k identical responses count as one.
- Longer responses contain more of every feature; the z-score excludes this part of the increase.

Shapes: F features, D prompts.
"""

import itertools
import math
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Hashable, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
from numpy.typing import ArrayLike, NDArray

from raft.functional.resemblance import repeated_share
from raft.functional.words import is_unspaced, words_of

Floats = NDArray[np.float64]

KINDS = ("shape", "character", "mark", "opening", "ending", "phrase")
"""The kinds of features. A mark is a piece of ``MARKUP`` or an emoticon. An opening or ending is a few words."""
MAX_WORDS = 4  # in a phrase, an opening or an ending
MAX_CHARACTERS = 4000  # read per response: half from its start, and half from its end

# Markup by name, as regular expressions that a discard rule can use.
MARKUP = {
    "heading": r"(?m)^\s{0,3}#{1,6} ",
    "bullet": r"(?m)^\s*[-*+\u2022] ",
    "numbered list": r"(?m)^\s*\d{1,3}[.)] ",
    "bold": r"\*\*[^*\n]+\*\*",
    "code": r"`",
    "tag": r"</?[A-Za-z][^<>\n]*>",
    "link": r"https?://|\]\(",
    "table": r"(?m)^\s*\|.*\|",
    "line break": r"\S\s*\n\s*\S",
}
_MARKUP = {name: re.compile(pattern) for name, pattern in MARKUP.items()}
_EMOTICON = re.compile(r"[:;=][-o'^]?(?:[()\[\]|\\*]+|[DPpO3](?!\w)|/(?!/))|<3(?!\d)|\^[_.]?\^")  # :-) ;P <3 ^_^

REPEATED, FILLED = "repeated phrases", "filled with one symbol"  # shapes
REPEATED_SHARE = 0.25  # minimum fraction of four-word phrases that occurred earlier in the response
FILLING_SHARE = 0.1  # minimum fraction of characters that are one symbol

PRIOR_RESPONSES = 20.0  # weight of the prior, Monroe's alpha_0
Z_90 = 1.645  # half-width of a two-sided 90% interval, in standard errors


@dataclass(frozen=True)
class Lengths:
    """5th and 95th percentile of the response length at the start of a run, in characters."""

    low: int
    high: int

    @classmethod
    def of(cls, texts: Sequence[str]) -> Lengths:
        """Compute the percentiles of some texts."""
        lengths = sorted(map(len, texts)) or [0]
        index = len(lengths) // 20
        return cls(lengths[index], lengths[-1 - index])


def response_features(text: str, finish_reason: str, lengths: Lengths) -> dict[str, set[str]]:
    """Extract the features of a response by kind. The middle of a long response is skipped.

    "Great idea :)" has the characters ":" and ")", the mark ":)", the openings "great" and "great idea", and so on.

    Args:
        finish_reason: eos, stop or length.
        lengths: bounds beyond which a response is short or long.
    """
    length = len(text)
    if length > MAX_CHARACTERS:
        text = f"{text[: MAX_CHARACTERS // 2]} {text[-MAX_CHARACTERS // 2 :]}"
    words = words_of(text.lower())
    marks = {name for name, pattern in _MARKUP.items() if pattern.search(text)}
    return {
        "shape": _shapes(text, length, finish_reason, words, lengths),
        "character": {name for name in map(_character_feature, set(text)) if name},
        "mark": marks.union(_EMOTICON.findall(text)),
        "opening": {" ".join(words[:n]) for n in range(1, min(MAX_WORDS, len(words)) + 1)},
        "ending": {" ".join(words[-n:]) for n in range(1, min(MAX_WORDS, len(words)) + 1)},
        "phrase": _phrases(words),
    }


def _phrases(words: Sequence[str]) -> set[str]:
    """Collect all runs of 1 to ``MAX_WORDS`` consecutive words."""
    phrases = set(words)
    for n in range(2, MAX_WORDS + 1):
        phrases.update(map(" ".join, zip(*(words[i:] for i in range(n)), strict=False)))
    return phrases


def _shapes(text: str, length: int, finish_reason: str, words: Sequence[str], lengths: Lengths) -> set[str]:
    """Name the properties of a response as a whole that apply to it, such as being empty or unusually long."""
    applies = {
        "empty": not text.strip(),
        "incomplete": finish_reason == "length",
        f"under {lengths.low} characters": length < lengths.low,
        f"over {lengths.high} characters": length > lengths.high,
        REPEATED: len(words) >= 2 * MAX_WORDS and repeated_share(words, MAX_WORDS) >= REPEATED_SHARE,
        FILLED: _filling_share(text) >= FILLING_SHARE,
    }
    return {name for name, is_true in applies.items() if is_true}


def _filling_share(text: str) -> float:
    """Fraction of characters that are the most frequent symbol (not letter, digit or space); 0 below 20 characters."""
    if len(text) < 20:
        return 0.0
    counts = Counter(text)
    return max((n for c, n in counts.items() if not c.isalnum() and not c.isspace()), default=0) / len(text)


@lru_cache(maxsize=1 << 14)
def _character_feature(character: str) -> str | None:
    """Return a symbol unchanged, the script of a non-Latin letter, and None for Latin letters, digits and spaces."""
    if character.isascii():
        return None if character.isalnum() or character.isspace() else character
    if character.isspace():
        return None
    if character.isalpha() or unicodedata.category(character).startswith("M"):
        script = unicodedata.name(character, "UNNAMED").split()[0]
        return None if script == "LATIN" else f"{script} letters"
    return character


def feature_patterns(kind: str, name: str) -> list[str]:
    """Build regular expressions with which a user can discard responses with a feature, narrowest first; maybe none.

    Narrow patterns spare ordinary text: repeated '#' come before a single '#', which would match every heading.
    """
    if kind == "phrase":
        return [rf"(?i){_phrase_pattern(name)}"]
    if kind == "opening":
        return [rf"(?i)^[\W_]*{_phrase_pattern(name)}"]
    if kind == "ending":
        return [rf"(?i){_phrase_pattern(name)}[\W_]*$"]
    if kind == "mark":
        return [MARKUP.get(name, re.escape(name))]
    if kind == "character" and len(name) == 1:
        # For "#", the patterns match "# # # # #", "# # #", "##", three "#" anywhere, and a single "#".
        c = re.escape(name)
        return [rf"(?:{c}\s*){{5,}}", rf"(?:{c}\s*){{3,}}", rf"{c}{{2,}}", rf"(?:{c}[\s\S]*){{3,}}", c]
    if name == FILLED:
        return [r"(?:([^\w\s])\s*)(?:\1\s*){7,}"]  # the same symbol eight times in a row
    if name == REPEATED:
        return [r"(?i)\b(\w+(?:\W+\w+){3})\b[\s\S]*\b\1\b"]  # four words that occur again
    return []


def _phrase_pattern(name: str) -> str:
    """Match whole words with any punctuation and space between them: "of course" matches "of, course" too."""
    words = name.split(" ")
    parts = [re.escape(words[0])]
    for previous, word in itertools.pairwise(words):
        parts += [r"[\W_]*" if is_unspaced(previous) or is_unspaced(word) else r"[\W_]+", re.escape(word)]
    # Scripts without spaces, such as Chinese, get no \b. Nor does a final vowel sign, after which \b would not match.
    begin = "" if is_unspaced(words[0]) else r"\b"
    end = "" if is_unspaced(words[-1]) or not words[-1][-1:].isalnum() else r"\b"
    return begin + "".join(parts) + end


@dataclass(frozen=True)
class Tally:
    """For each prompt, how many responses have each feature (``counts``, (D, F)), out of how many (``sizes``, (D,))."""

    counts: Floats
    sizes: Floats

    @property
    def total(self) -> Floats:
        """Responses with the feature, (F,)."""
        return np.asarray(self.counts.sum(0))

    @property
    def size(self) -> float:
        """Number of responses."""
        return float(self.sizes.sum())


@dataclass(frozen=True)
class Rise:
    """Increase in frequency of each feature since the start, (F,) each. All values are smoothed with the prior.

    log_odds: log-odds now minus log-odds at the start.
    ratio: frequency now / frequency at the start. ratio_low: lower end of its 90% interval.
    z: z-score of the increase that longer responses do not explain.
    """

    log_odds: Floats
    ratio: Floats
    ratio_low: Floats
    z: Floats


def tally(responses: Sequence[Collection[str]], prompts: Sequence[Hashable], vocabulary: Sequence[str]) -> Tally:
    """Count responses with each feature of ``vocabulary`` by prompt.

    Args:
        responses: the features of every response.
        prompts: the prompt ID of every response.
    """
    column = {feature: i for i, feature in enumerate(vocabulary)}
    row = {prompt: i for i, prompt in enumerate(dict.fromkeys(prompts))}
    rows = [row[prompt] for prompt in prompts]
    counts, vocabulary_set = np.zeros((len(row), len(column))), set(column)
    for prompt_row, features in zip(rows, responses, strict=True):
        counts[prompt_row, [column[name] for name in vocabulary_set.intersection(features)]] += 1
    return Tally(counts, np.bincount(rows, minlength=len(row)).astype(float))


def intraclass_correlation(tally: Tally) -> Floats:
    """Correlation of each feature among responses to the same prompt, 0 to 1, (F,).

    Estimated from the variance of the counts over prompts, relative to independent responses. 0 if it cannot be
    estimated: a single prompt, or one response per prompt.
    """
    num_prompts, per_prompt = len(tally.sizes), tally.size / max(len(tally.sizes), 1)
    if num_prompts < 2 or per_prompt <= 1:
        return np.zeros(tally.counts.shape[1])
    p = tally.total / tally.size
    variance = ((tally.counts - tally.sizes[:, None] * p) ** 2).sum(0) * num_prompts / (num_prompts - 1)
    expected = tally.size * p * (1 - p)
    inflation = np.divide(variance, expected, out=np.ones_like(p), where=expected > 0)
    return np.asarray(np.clip((inflation - 1) / (per_prompt - 1), 0.0, 1.0))


def log_odds_increase(
    now: Tally, starts: Sequence[Tally], *, lengthening: float = 1.0, prior_responses: float = PRIOR_RESPONSES
) -> Rise:
    """Compare the frequency of each feature now with that at the start.

    Args:
        starts: the tallies that together form the start.
        lengthening: response length relative to the start, for features found anywhere in a response. The z-score
            excludes the increase that longer responses explain. Values below 1 count as 1.
        prior_responses: pseudo-responses added to each side.
    """
    # The prior: pseudo-responses with each feature, at its frequency in all tallies together.
    tallies = (now, *starts)
    pooled = sum(tally.total for tally in tallies) / sum(tally.size for tally in tallies)
    # At least half a pseudo-response with and without the feature keeps the odds finite.
    prior = np.clip(prior_responses * pooled, 0.5, prior_responses - 0.5)

    # The frequencies now and at the start, from effective counts plus the prior.
    correlation = np.max([intraclass_correlation(tally) for tally in tallies], axis=0)
    count_now, n_now = _effective_counts([now], correlation)
    count_start, n_start = _effective_counts(starts, correlation)
    n_now, n_start = n_now + prior_responses, n_start + prior_responses
    p_now, p_start = (count_now + prior) / n_now, (count_start + prior) / n_start

    # The increase, and the signed fraction of it that longer responses do not explain, which scales the z-score.
    # If the log-odds rose by 2.0 and length explains 0.5, the fraction is 0.75. It is negative for a fall.
    log_odds = _logit(p_now) - _logit(p_start)
    explained_by_length = _logit_of_longer(p_start, max(1.0, lengthening)) - _logit(p_start)
    unexplained_fraction = np.divide(
        log_odds - explained_by_length, np.abs(log_odds), out=np.zeros_like(log_odds), where=log_odds != 0
    )

    ratio = p_now / p_start
    std_error = np.sqrt((1 - p_now) / (n_now * p_now) + (1 - p_start) / (n_start * p_start))  # of log(ratio)
    return Rise(
        log_odds=log_odds,
        ratio=ratio,
        ratio_low=ratio * np.exp(-Z_90 * std_error),
        z=unexplained_fraction * np.sqrt(2 * log_likelihood_ratio(p_now, n_now, p_start, n_start)),
    )


def _effective_counts(tallies: Sequence[Tally], correlation: Floats) -> tuple[Floats, Floats]:
    """Effective number of responses with each feature, and in total (Kish 1965, design effect), (F,) each."""
    effects = [1 + correlation * (tally.size / len(tally.sizes) - 1) for tally in tallies]
    with_feature = np.sum([tally.total / effect for tally, effect in zip(tallies, effects, strict=True)], axis=0)
    return with_feature, np.sum([tally.size / effect for tally, effect in zip(tallies, effects, strict=True)], axis=0)


def log_likelihood_ratio(p_a: Floats, n_a: Floats, p_b: Floats, n_b: Floats) -> Floats:
    """Log-likelihood ratio of separate frequencies ``p_a``, ``p_b`` in (0, 1) to a common one, >= 0, (F,)."""
    common = (n_a * p_a + n_b * p_b) / (n_a + n_b)
    return np.maximum(0.0, n_a * bernoulli_kl(p_a, common) + n_b * bernoulli_kl(p_b, common))


def bernoulli_kl(p: Floats, q: Floats) -> Floats:
    """KL divergence of frequencies ``p`` from ``q``, both in (0, 1), in nats, (F,)."""
    return np.asarray(p * np.log(p / q) + (1 - p) * np.log((1 - p) / (1 - q)))


def _logit(p: Floats) -> Floats:
    return np.asarray(np.log(p / (1 - p)))


def _logit_of_longer(p: Floats, times: float) -> Floats:
    """Logit of 1 - (1 - p)^times, the probability of a feature in responses ``times`` as long."""
    log_absent = times * np.log1p(-p)
    return np.asarray(np.log(-np.expm1(log_absent)) - log_absent)


def normal_sf(z: ArrayLike) -> Floats:
    """Survival function of the standard normal distribution: P(Z > z)."""
    return np.array([0.5 * math.erfc(value / math.sqrt(2)) for value in np.atleast_1d(z)])


def holm(p_values: ArrayLike) -> Floats:
    """Correct p-values for multiple testing (Holm 1979), keeping their order."""
    p = np.atleast_1d(np.asarray(p_values, dtype=np.float64))
    order = np.argsort(p, kind="stable")
    corrected = np.maximum.accumulate((len(p) - np.arange(len(p))) * p[order])
    result = np.empty(len(p))
    result[order] = np.minimum(corrected, 1.0)
    return result


def peeking_factor(iteration: int) -> int:
    """Return the factor for an iteration's p-values that corrects for testing again after every iteration.

    The factor is t (t - 1) for iteration t = 2, 3, ... The inverses 1/2, 1/6, 1/12, ... sum to 1, however long the run.
    """
    if iteration < 2:
        raise ValueError(f"iteration: got {iteration}, expected at least 2 (the first iteration is the start)")
    return iteration * (iteration - 1)
