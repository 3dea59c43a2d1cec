"""Split rows into training and held-out sets, and decide which prompts are the same and so belong on one side.

Held-out rows are spread over the whole file, so they are representative even if the file is sorted.

Two prompts are the same if they differ only in spacing, in case, or in a system message or an *instruction* that many
rows of their data set share. An instruction is a sentence at the start or the end of a user message, such as "Write
only the number." A shared sentence still counts if it tells prompts apart, as "Translate into French:" does next to
"Translate into German:". Prompts are compared by *digests* (64-bit hashes), because a saved model records only those.
"""

import math
import random
import re
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from fractions import Fraction
from itertools import chain

from xxhash import xxh3_64_intdigest

from raft.core.errors import UserError
from raft.data.messages import Message, user
from raft.data.reading import PromptTemplate
from raft.data.rows import Row

FLAG = "--validation_split_percentage"
_ENOUGH_HELD_OUT = 200  # rows; a paired comparison on them shows a gain in accuracy of about 7 points
_MAX_PERCENT = 20.0  # the most that a default holds out
ROWS_THAT_SUFFICE = 4000  # from this size on, the default of 5% holds out _ENOUGH_HELD_OUT rows
_MIN_ROWS_TO_RAISE = 100  # in a smaller file, even _MAX_PERCENT would be too few rows
_GOLDEN = 0x9E3779B97F4A7C15  # 2^64 divided by the golden ratio, for Fibonacci hashing
_NUM_SURVEYED = 1000  # prompts in which to look for shared sentences
_MIN_SHARED_FRACTION, _MIN_SHARED_ROWS = 0.1, 5  # a shared sentence must reach both
_MAX_ALTERNATIVES = 3  # if more shared sentences compete for one position, they are content, such as passages
_MAX_WORDS = 200  # only the first N words of a sentence are compared
_SENTENCE_END = re.compile(r"(?<=[.?!:])\s|(?<=[。？！：])|\n")
# Each punctuation mark as (mark, with a space before it, with a space after it), for ``folded``.
_SIGNS = [(sign, f" {sign}", f"{sign} ") for sign in ".,?!:;+-*/=()。，？！："]
_ONE_WORD = re.compile(r"\W*(?:[0-9a-z]+\W*)?")  # such as "7": too little to identify a prompt
# A number, a Chinese character, a word, or any sign except the punctuation of a sentence.
_WORD = re.compile(r"-?\d+(?:[.,:/]\d+)*|[\u3040-\u9fff]|[^\W\d\u3040-\u9fff]+|[^\s.,:;?!。，：？！]")
_VARIANT_SEED, _INSTRUCTION_SEED = 2, 3  # seeds that keep these digests apart from those of prompts


def _shuffle_key(number: int) -> int:
    """Hash a row number to a sort key. For every N, the N lowest keys are spread evenly and aperiodically."""
    return (number + 1) * _GOLDEN % 2**64


def spread[T](items: Sequence[T], count: int | None) -> list[T]:
    """Take up to ``count`` items from all over a sequence, in their order; None: all."""
    return [items[i] for i in sorted(sorted(range(len(items)), key=_shuffle_key)[:count])]


def in_file_order(rows: Iterable[Row]) -> list[Row]:
    """Sort rows by their numbers in the data set."""
    return sorted(rows, key=lambda row: row.number or 0)


def _row_numbers(rows: Sequence[Row]) -> list[int]:
    return [i if row.number is None else row.number for i, row in enumerate(rows)]


def enough_to_hold_out(rows: Sequence[Row], percentage: float) -> float:
    """Raise a percentage so that it holds out enough rows to see a gain, if the file can spare them.

    Like :func:`split_rows`, this counts the rows of the file, so that commands that skip other rows agree.
    """
    total = 1 + max(_row_numbers(rows), default=0)
    if total < _MIN_ROWS_TO_RAISE:
        return percentage
    enough = math.ceil(1000 * _ENOUGH_HELD_OUT / total) / 10  # in percent, rounded up to one decimal
    return max(percentage, min(enough, _MAX_PERCENT))


def split_rows(
    rows: list[Row], validation_split_percentage: float, *, from_end: bool = False, whole_dialogues: bool = True
) -> tuple[list[Row], list[Row]]:
    """Split rows into (train, validation): N percent are held out, rounded up to at least one row.

    The choice depends on the rows' numbers in the file, so commands that skip other rows, or that build other prompts,
    agree on it as long as no prompt repeats. Rows with the same prompt stay together.

    Args:
        from_end: hold out the last rows instead.
        whole_dialogues: also keep a prompt together with the longer dialogues that start with it.
    """
    if not 0 <= validation_split_percentage < 100:
        raise UserError(f"{FLAG}: got {validation_split_percentage}, expected a number in [0, 100).")
    # Exact: as floats, 1.1 % of 1,000 rows is slightly more than 11 and would round up to 12.
    fraction = Fraction(str(validation_split_percentage)) / 100
    count = math.ceil(fraction * len(rows))
    if count == len(rows) == 1:  # no percentage can help, and the user may have set none
        raise UserError("the data has only 1 row, so none can be held out. Add rows, or pass --eval_dataset_path.")
    if rows and count == len(rows):
        raise UserError(
            f"{FLAG}: got {validation_split_percentage}, which holds out all {len(rows)} rows. Use a smaller "
            "percentage or more rows."
        )
    if from_end or not count:
        return rows[: len(rows) - count], rows[len(rows) - count :]

    # Hold out the row numbers with the lowest shuffle keys. Rows with the same prompt follow their group's first row.
    numbers = _row_numbers(rows)
    total = max(numbers) + 1
    max_held_out_key = sorted(map(_shuffle_key, range(total)))[math.ceil(fraction * total) - 1]
    leaders = _group_leaders(rows, numbers, count, whole_dialogues=whole_dialogues)
    held_out = {i for i, number in enumerate(leaders) if _shuffle_key(number) <= max_held_out_key}
    if not 0 < len(held_out) < len(rows):  # with few rows one side can be empty, so ignore numbers and groups
        held_out = {*spread(range(len(rows)), count)}
    return [row for i, row in enumerate(rows) if i not in held_out], [rows[i] for i in sorted(held_out)]


def _group_leaders(rows: Sequence[Row], numbers: Sequence[int], max_size: int, *, whole_dialogues: bool) -> list[int]:
    """Return for each row the number of the first row in its group. Groups of over ``max_size`` rows are not formed.

    A group is the rows with one prompt, and with ``whole_dialogues`` also the longer dialogues that start with it. For
    example, the rows 0, 1 and 2 with the prompts A, B and A give [0, 1, 0]. A row without a group gets its own number.
    """
    conversations = [*map(conversation_of, rows)]
    matcher = SamePrompts(conversations)
    # A row has one key for each of its user messages. The last key identifies its whole prompt.
    row_keys = [keys if whole_dialogues else keys[-1:] for keys in map(matcher.keys, conversations)]
    sizes = Counter(chain.from_iterable(row_keys))  # the number of rows that have each key
    group_keys = {keys[-1] for keys in row_keys if keys and sizes[keys[-1]] <= max_size}
    leaders, leader_by_key = list[int](), dict[int, int]()
    for keys, number in zip(row_keys, numbers, strict=True):
        group_key = next((key for key in keys if key in group_keys), None)
        leaders.append(number if group_key is None else leader_by_key.setdefault(group_key, number))
    return leaders


def folded(text: str) -> str:
    """Write a text in lower case, with single spaces, and none next to punctuation. "1 23" differs from "12 3"."""
    text = " ".join(text.casefold().split())
    for sign, space_then_sign, sign_then_space in _SIGNS:  # faster than a regular expression
        if sign in text:
            text = text.replace(space_then_sign, sign).replace(sign_then_space, sign)
    return text


class SamePrompts:
    """A prompt matcher for one data set, which ignores the system messages and instructions that many rows share.

    Args:
        template: the prompt template, whose fixed text is ignored too.
        is_recorded: whether a digest is among those that a model has saved of its training prompts
            (``raft.data.seen_prompts``). Only needed to compare this data set with such a record.
        fold: removes the differences in spelling that do not count.
    """

    def __init__(
        self,
        conversations: Sequence[Sequence[Message]],
        template: PromptTemplate | None = None,
        is_recorded: Callable[[int], bool] = lambda digest: False,
        fold: Callable[[str], str] = folded,
    ) -> None:
        # In a sample of the prompts, find the sentences that many start or end with, and the shared system messages.
        surveyed = random.Random(0).sample(conversations, min(len(conversations), _NUM_SURVEYED))
        questions = {next((turn["content"] for turn in turns if turn["role"] == "user"), "") for turns in surveyed}
        prompts = {tuple(filter(None, map(fold, _SENTENCE_END.split(text)))) for text in questions}
        openings = _shared_openings(prompts, is_recorded)
        endings = _shared_openings({sentences[::-1] for sentences in prompts}, is_recorded)
        systems = Counter(fold(_system_of(turns)) for turns in surveyed)

        self.fold, self._template = fold, template
        self._instructions = openings | endings
        # Endings are matched in the reversed text, so that one kind of pattern serves both ends.
        self._opening = _leading_sentences_pattern(openings)
        self._reversed_ending = _leading_sentences_pattern({text[::-1] for text in endings})
        self._shared_systems = {*systems} if len(systems) == 1 else _shared_texts(systems, len(surveyed))

    def keys(self, messages: Sequence[Message]) -> list[int]:
        """Return one number for the prompt that ends at each user message, to compare prompts within one data set."""
        system = self.distinctive_system_digest(messages)
        return [without_instructions ^ system for without_instructions, *_ in self.digests(messages)]  # ^ combines them

    def digests(self, messages: Sequence[Message]) -> Iterator[list[int]]:
        """Yield the digests of the prompt that ends at each user message, without its system message.

        For "Add 2 and 3. Be brief.", where many rows end with "Be brief.", the list has the digests of:

        1. "Add 2 and 3.", the text without shared instructions;
        2. the full text;
        3. the text without the fixed parts of the prompt template, in two forms, if that template has built it.

        Prompts from two data sets are the same if their lists have a digest in common.
        """
        # Both digests are chained from turn to turn. The core of a prompt is its text without the instructions.
        full_digest = core_digest = 0
        for role, text in _turns_of_prompt(messages):
            content, digest_before = self.fold(text), full_digest
            full_digest = digest(content, digest_before)
            if role != "user":
                core_digest = digest(content, core_digest)
                continue
            if self._instructions:
                core_digest = digest(self._without_instructions(content), core_digest)
            else:
                core_digest = full_digest
            column_texts = self._template.column_texts_in(text) if self._template else ()
            yield [core_digest, full_digest, *(digest(self.fold(part), digest_before) for part in column_texts)]

    def distinctive_system_digest(self, messages: Sequence[Message]) -> int:
        """Digest the system message if it distinguishes this prompt; 0 if there is none, or if many rows share it."""
        text = _system_of(messages)
        return 0 if not text or self.fold(text) in self._shared_systems else self.system_digest(messages)

    def system_digest(self, messages: Sequence[Message]) -> int:
        """Digest the system message; 0 without one."""
        text = _system_of(messages)
        return digest(self.fold(text)) if text else 0

    def instruction_digests(self) -> list[int]:
        """Digest the shared instructions for a model's record, so that later data can detect a one-word variant."""
        return [key for text in self._instructions for key in (_instruction_digest(text), *_variant_digests(text))]

    def _without_instructions(self, text: str) -> str:
        """Strip the shared sentences from both ends of a folded text, unless at most one word would remain."""
        without_opening = self._opening.sub("", text, 1)
        core = self._reversed_ending.sub("", without_opening[::-1], 1)[::-1]
        return text if _ONE_WORD.fullmatch(core) else core


def spelling_key(messages: Sequence[Message]) -> Hashable:
    """Return a key for a prompt that ignores only spacing and case. Instructions count: they can change the answer."""
    return tuple(folded(message["content"]) for message in messages)


def conversation_of(row: Row) -> Sequence[Message]:
    """Return a row's messages. A plain text counts as a prompt, because a run can take it as one."""
    return row.messages or [user(row.text or "")]


def digest(text: str, seed: int = 0) -> int:
    """Digest a text; ``seed`` is the digest of what precedes it."""
    return xxh3_64_intdigest(text.encode(errors="replace"), seed=seed)


def _turns_of_prompt(messages: Sequence[Message]) -> list[tuple[str, str]]:
    """List the role and text of each message up to the last user message, except system messages."""
    turns = [(turn["role"], turn["content"]) for turn in messages if turn["role"] != "system"]
    while turns and turns[-1][0] != "user":
        turns.pop()
    return turns


def _system_of(messages: Sequence[Message]) -> str:
    return messages[0]["content"] if messages and messages[0]["role"] == "system" else ""


def _shared_openings(prompts: Collection[tuple[str, ...]], is_recorded: Callable[[int], bool]) -> set[str]:
    """Find the leading sentences that many prompts share: first sentences, then those that follow them, and so on."""

    def replaces_recorded(text: str) -> bool:
        """Whether a sentence is a one-word variant of an instruction that the model was trained on.

        Such a sentence must count: training on "Translate into French:" has not covered "Translate into German:".
        """
        return not is_recorded(_instruction_digest(text)) and any(map(is_recorded, _variant_digests(text)))

    total, openings = len(prompts), set[str]()
    while prompts:
        firsts = Counter(sentences[0] for sentences in prompts if len(sentences) > 1)
        shared = {text for text in _shared_texts(firsts, total) if not replaces_recorded(text)}
        openings |= shared
        prompts = [sentences[1:] for sentences in prompts if sentences and sentences[0] in shared]
    return openings


def _shared_texts(counts: Counter[str], total: int) -> set[str]:
    """Select the texts that many of the ``total`` rows share, and that therefore do not identify a prompt.

    Texts that differ from each other in only one word or in numbers are excluded, because that difference matters:
    "Translate into French:" and "Translate into German:".
    """
    common = [
        text for text, count in counts.items() if text and count >= max(_MIN_SHARED_ROWS, _MIN_SHARED_FRACTION * total)
    ]
    if len(common) > _MAX_ALTERNATIVES:
        return set()
    distinct_wordings = {_instruction_digest(text): text for text in common}
    # Two texts with a common variant differ in only one word or in numbers.
    texts_per_variant = Counter(variant for text in distinct_wordings.values() for variant in _variant_digests(text))
    return {text for text in common if all(texts_per_variant[variant] == 1 for variant in _variant_digests(text))}


def _words(text: str) -> list[str]:
    return _WORD.findall(folded(text))[:_MAX_WORDS]


def _instruction_digest(text: str) -> int:
    return digest(" ".join(_words(text)), _INSTRUCTION_SEED)


def _variant_digests(text: str) -> set[int]:
    """Digest the variants of a text: with one word omitted, whole, and without its numbers.

    "Into French" gives the digests of "french", "into" and "into french". It shares "into" with "Into German".
    """
    words = _words(text)
    variants = [[*words[:i], *words[i + 1 :]] for i in range(len(words) + 1)]
    variants.append([word for word in words if not word[-1].isdigit()])
    return {digest(" ".join(variant), _VARIANT_SEED) for variant in variants}


def _leading_sentences_pattern(sentences: Collection[str]) -> re.Pattern[str]:
    """Match any number of these sentences at the start of a text, but no part of a word."""
    alternatives = "|".join(map(re.escape, sorted(sentences, key=lambda text: (-len(text), text))))
    # A sentence must not end between two word characters, and a space may follow it.
    return re.compile(rf"\A(?:(?:{alternatives})(?:(?<!\w)|(?!\w)) ?)*" if sentences else r"\A")
