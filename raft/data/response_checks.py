"""Check the responses of a whole file: votes, quality labels, and leftovers of other tools."""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import groupby
from shlex import quote
from typing import Any

from raft.data.cells import messages_in, role_of, truth_of
from raft.data.messages import Message, assistant, changed, describe_value, raise_field_error, user
from raft.data.nested_values import parse_nested
from raft.data.other_columns import QUALITY_TAGS
from raft.data.rows import Row, plain_name

SKIPPED_NO_WINNER = "two responses with a tie or without a vote"
_SIDE = re.compile(r"(response|answer|completion|output|conversation)_?([abc]|\d)")
# The columns label and preference are not among these, because their 1 means either side, depending on the data set.
_WINNER_COLUMNS = ("winner", "better_response_id", "better_response", "preferred", "preferred_response")
_ONE_HOT = ("winner_model_a", "winner_model_b")
_NO_WINNER = re.compile(r"(tie(_?\(.*\))?|tied|draw|equal|same|both(_?(bad|good))?|neither|none|nan)?")
_FEEDBACK_COLUMNS = ("thumb", "thumbs", "thumb_up", "thumbs_up", "feedback", "user_feedback", "rating", "vote", "score")
_EMOJI_MODIFIERS = "[\ufe0f\U0001f3fb-\U0001f3ff]"  # variation selector and skin tones
_THUMBS = {"up": True, "👍": True, "+1": True, "down": False, "👎": False, "-1": False}
_NUMBER = re.compile(r"-?\d+([.,]\d+)?")


@dataclass(frozen=True)
class Ballot:
    """The columns of a vote between two responses, as the file spells them.

    Attributes:
        sides: the two columns with the responses.
        marks: the suffixes of those columns, such as ``a`` and ``b``.
        verdicts: one column that names the winner, or a flag for each side. Empty if the row has neither.
    """

    sides: tuple[str, str]
    marks: tuple[str, str]
    verdicts: tuple[str, ...]

    def winner(self, row: Mapping[str, Any], source: str) -> int | None:
        """Return the index of the better side, or None for a tie or a blank. Raise UserError for any other value."""
        if len(self.verdicts) == 2:
            wins = [truth_of(row[name]) for name in self.verdicts]
            return wins.index(True) if wins.count(True) == 1 else None
        (column,) = self.verdicts
        vote = _plain_value(row[column])
        if _NO_WINNER.fullmatch(vote):
            return None
        winners = [side for side in (0, 1) if vote in self._names_of(side, row)]
        if len(winners) != 1:
            expected = f"{', '.join(self.marks)} or tie, to choose between {' and '.join(self.sides)}"
            raise_field_error(source, column, describe_value(row[column]), expected)
        return winners[0]

    def _names_of(self, side: int, row: Mapping[str, Any]) -> set[str]:
        """List the values that name a side: its mark, its column, and the model that wrote it."""
        mark = self.marks[side]
        models = (_plain_value(value) for name, value in row.items() if plain_name(str(name)) == f"model_{mark}")
        return {mark, f"model_{mark}", f"response_{mark}", plain_name(self.sides[side]), *models}

    def has_lists_of_turns(self, row: Mapping[str, Any]) -> bool:
        """Whether the prompt and both sides are lists with a text per turn."""
        return all(_interleaved(row.get("prompt"), row[side]) for side in self.sides)

    def as_pair(self, row: Mapping[str, Any], winner: int, source: str) -> dict[str, Any]:
        """Replace the columns of the vote by ``chosen`` and ``rejected``."""
        others = {name: value for name, value in row.items() if name not in (*self.sides, *self.verdicts)}
        pair = {"chosen": row[self.sides[winner]], "rejected": row[self.sides[1 - winner]]}
        if self.has_lists_of_turns(row):
            pair = {name: _interleaved(row["prompt"], answers) for name, answers in pair.items()}
            others["prompt"] = None
        turn = next((value for name, value in row.items() if plain_name(str(name)) == "turn"), None)
        return others | {
            name: "" if side is None else _up_to_judged_turn(turn, side, source) for name, side in pair.items()
        }


def _up_to_judged_turn(turn: object, side: Any, source: str) -> Any:
    """End a dialogue with the exchange that was judged. MT-Bench stores both exchanges with a vote on the first."""
    if turn is None:
        return side
    messages, number = messages_in(side), _plain_value(turn)
    roles = [*map(role_of, messages)]
    later_questions = [i for i, role in enumerate(roles) if role == "user" and roles[i - 1 : i] != ["user"]][1:]
    if messages and number == "0":  # the other votes of this file would go to the wrong exchange
        raise_field_error(source, "turn", "0", "the number of the judged exchange, counted from 1")
    ends = {str(exchange): end for exchange, end in enumerate(later_questions, 1)}
    return messages[: ends[number]] if number in ends else side


def _sides_by_stem(columns: Iterable[str]) -> dict[str, dict[str, str]]:
    """Group the columns of rival responses, as in ``{"response": {"a": "Response A", "b": "Response B"}}``."""
    by_stem: dict[str, dict[str, str]] = {}
    for column in columns:
        if match := _SIDE.fullmatch(plain_name(str(column))):
            by_stem.setdefault(match[1], {})[match[2]] = column
    return by_stem


@lru_cache(maxsize=256)
def ballot_of(columns: tuple[str, ...]) -> Ballot | None:
    """Find two columns such as ``response_a`` and ``response_b``, and those that say which is better."""
    names = {plain_name(str(column)): column for column in columns}
    verdicts = tuple(names[name] for name in _WINNER_COLUMNS if name in names)[:1]
    by_stem = _sides_by_stem(columns)
    for stem in sorted(by_stem, key=lambda stem: stem != "response"):  # --columns may have named these
        sides = by_stem[stem]
        if "".join(sorted(sides)) not in ("ab", "01", "12"):
            continue
        first, second = sorted(sides)
        if not verdicts and first == "a" and names.keys() >= {*_ONE_HOT}:
            verdicts = tuple(names[name] for name in _ONE_HOT)
        return Ballot((sides[first], sides[second]), (first, second), verdicts)
    return None


def _interleaved(questions: Any, answers: Any) -> list[Any]:
    """Build a dialogue from two lists with a text per turn, as in Arena's tables; [] for other values."""
    questions = parse_nested(questions)
    if not (isinstance(questions, list) and all(isinstance(text, str) for text in questions)):
        return []
    answers = parse_nested(answers)
    if not isinstance(answers, list) or len(answers) != len(questions):
        return []
    exchanges = zip(questions, answers, strict=True)
    return [turn for question, answer in exchanges for turn in (user(question), assistant(answer or ""))]


def _plain_value(value: object) -> str:
    return plain_name(str(value)).removesuffix(".0")


def thumb_of(cell: object) -> bool | None:
    """Read a thumb up as True and a thumb down as False, as a word, an emoji or a number; None for other values."""
    text = re.sub(f"^thumbs?[-_ ]?|{_EMOJI_MODIFIERS}", "", str(cell).strip().lower()).removesuffix(".0")
    return _THUMBS.get(text, truth_of(cell))


def _feedback_columns(row: Row) -> list[str]:
    """List the columns that may be thumbs. A checker's score is not one: 0 can mean correct."""
    names = [name for name in row.extra if plain_name(str(name)) in _FEEDBACK_COLUMNS]
    return [name for name in names if name != "score" or not _is_checked(row)]


def _is_checked(row: Row) -> bool:
    return "score" in row.extra and row.extra.get("verdict") in ("correct", "wrong", "unscored")


def _is_labelled(row: Row) -> bool:
    """Whether a column already decides if the response is trained on."""
    has_tag = any(thumb_of(row.extra[name]) is not None for name in QUALITY_TAGS if name in row.extra)
    return has_tag or truth_of(row.extra.get("label")) is not None


def _flag_to_skip_by(column: str) -> str:
    return f"--columns {quote(f'desirable={column}')}"


def warn_of_thumbs(rows: Sequence[Row], say: Callable[[str], object]) -> None:
    """Warn of thumbs down, but keep their rows: a thumb may be the class to predict, or rate an earlier response."""
    rated = [row for row in rows if _feedback_columns(row) and row.kind == "conversation" and not _is_labelled(row)]
    for column in dict.fromkeys(name for row in rated for name in _feedback_columns(row)):
        cells = {str(row.extra.get(column)) for row in rated}
        is_scale = any(_NUMBER.fullmatch(cell) and thumb_of(cell) is None for cell in cells)
        downs = sorted(cell for cell in cells if thumb_of(cell) is False)
        if downs and not is_scale:
            bad = [row for row in rated if str(row.extra.get(column)) in downs]
            say(
                f"warning: {column} is {' or '.join(downs)} in {counted(bad, rows)}, which are used like the others. "
                f"If their responses are bad, {_flag_to_skip_by(column)} skips them"
            )


def advice_on_chosen(row: Mapping[str, Any]) -> str:
    """Suggest ``--columns winner=chosen`` if ``chosen`` may hold a vote instead of a response; "" otherwise."""
    ballot = ballot_of(tuple(row))
    if ballot and "chosen" in row and "rejected" not in row:
        return f"if chosen is the vote between {' and '.join(ballot.sides)}, add --columns winner=chosen"
    return ""


def advice_on_votes(row: Row) -> str:
    """Say how to use a row that has a vote but is not a pair; an empty string if it has none."""
    if (ballot := ballot_of(tuple(row.extra))) and not ballot.verdicts:
        first, second = ballot.marks
        return (
            f"to pair {' and '.join(ballot.sides)}, add --columns winner=COLUMN for a column with {first}, {second} "
            "or tie, or --columns chosen=COLUMN rejected=COLUMN"
        )
    for sides in _sides_by_stem(row.extra).values():
        if len(sides) > 2:
            return f"to pair {', '.join(sides.values())}, write a row with chosen and rejected for each loser"
    if row.kind != "conversation":
        return ""
    pairing = "raft pairs makes pairs from JSON rows with prompt, response and score, if a prompt has several responses"
    if _is_labelled(row):
        command = "raft sft"
    elif thumbs := [name for name in _feedback_columns(row) if thumb_of(row.extra[name]) is not None]:
        command = f"raft sft {_flag_to_skip_by(thumbs[0])}"
    else:
        return pairing if "score" in row.extra else ""
    return f"if the rows have a thumb up or down, {command} trains on the good responses only. {pairing}"


# ----------------------------------------------------------------------------------------------------------------------
# Find the rows that the data itself calls wrong: by a mark, by the scores of a pair, or by the opposite pair.

_SCORE_WORDS = [start + word for start in ("", "avg_", "mean_") for word in ("score", "rating", "reward")]
_SCORE_NAMES = [form for word in _SCORE_WORDS for form in (f"{word}_{{}}", f"{{}}_{word}")]
# In the column "correct", 0 may be the index of a choice.
_FALSE_VALUES = {"is_correct": ("false", "0", "0.0"), "correct": ("false",)}
BY_SCORES = "pair whose "  # prefix of every fault that a pair's scores reveal
OUTVOTED = "pair that the data has at least as often in the opposite order"


def with_faults(rows: Sequence[Row], *, as_pairs: bool) -> list[Row]:
    """Give each wrong row its ``fault``. ``as_pairs``: training compares both responses of a pair."""
    faults = {i: fault for i, row in enumerate(rows) if (fault := row.fault or _row_fault(row, as_pairs))}
    if as_pairs:
        faults |= dict.fromkeys(_outvoted({i: row for i, row in enumerate(rows) if i not in faults}), OUTVOTED)
    else:
        faults = dict(_marked_incorrect(rows)) | faults
    return [changed(row, fault=faults[i]) if i in faults else row for i, row in enumerate(rows)]


def _row_fault(row: Row, as_pairs: bool) -> str:
    if row.chosen is not None:
        return _fault_of_scores(row, as_pairs)
    is_scored, is_sample = "score" in row.extra, "sample_id" in row.extra
    if is_scored and row.extra.get("selected") is True:  # raft select keeps a wrong response only on request
        return ""
    if (is_scored or is_sample) and row.extra.get("verdict") in ("wrong", "unscored"):
        return "response whose verdict is wrong"
    return "sample that its run discarded" if is_sample and not is_scored and row.extra.get("discarded") else ""


def _marked_incorrect(rows: Sequence[Row]) -> Iterator[tuple[int, str]]:
    """Yield the responses whose ``correct`` or ``is_correct`` is false, unless that is the class to predict."""
    marked: dict[str, dict[int, bool]] = defaultdict(dict)
    for i, row in enumerate(rows):
        for column in _correctness_columns(tuple(row.extra)):
            if row.kind == "conversation" and column not in row.columns:
                marked[column][i] = str(row.extra[column]).strip().lower() in _FALSE_VALUES[plain_name(column)]
    for column, is_false in marked.items():
        responses = {(mark, rows[i].messages[-1]["content"]) for i, mark in is_false.items()}
        is_class = len(responses) == len({*is_false.values()}) == 2 < len(is_false)  # two fixed responses
        if not is_class:
            yield from ((i, f"response whose {column} is false") for i in is_false if is_false[i])


@lru_cache(maxsize=256)
def _correctness_columns(columns: tuple[str, ...]) -> list[str]:
    return [column for column in columns if plain_name(str(column)) in _FALSE_VALUES]


@lru_cache(maxsize=256)
def score_columns(columns: tuple[str, ...]) -> tuple[str, ...]:
    """Find the columns with the scores of the chosen and the rejected response; () if there are none."""
    names = {plain_name(str(column)): column for column in columns}
    for form in _SCORE_NAMES:
        chosen, rejected = form.format("chosen"), form.format("rejected")
        if chosen in names and rejected in names:
            return names[chosen], names[rejected]
    return ()


def _fault_of_scores(pair: Row, rejects_ties: bool) -> str:
    if rejects_ties and str(pair.extra.get("status")).strip().lower() == "tie":
        return f"{BY_SCORES}status is tie"
    if not (columns := score_columns(tuple(pair.extra))):  # a margin of 0 is the plain loss, and not a tie
        return "pair with a negative margin" if (pair.margin or 0) < 0 else _fault_of_ratings(pair, rejects_ties)
    chosen, rejected = (_number(pair.extra[name]) for name in columns)
    if chosen < rejected:
        return f"{BY_SCORES}{columns[0]} is below its {columns[1]}"
    return f"{BY_SCORES}{columns[0]} equals its {columns[1]}" if chosen == rejected and rejects_ties else ""


def _fault_of_ratings(pair: Row, rejects_ties: bool) -> str:
    """Check a column such as ``rating: [3, 9]``. It is unordered, so ``chosen_score`` must identify the sides."""
    ratings = parse_nested(pair.extra.get("rating"))
    if not (isinstance(ratings, list) and len(ratings) == 2):
        return ""
    low, high = sorted(map(_number, ratings))
    if low < high and _number(pair.extra.get("chosen_score")) == low:
        return f"{BY_SCORES}chosen_score is the lower of its two ratings"
    return f"{BY_SCORES}two ratings are equal" if low == high and rejects_ties else ""


def _number(cell: object) -> float:
    try:
        return float(str(cell).replace(",", "."))
    except ValueError:
        return math.nan


def _outvoted(pairs: dict[int, Row]) -> list[int]:
    """List the pairs that occur at least as often with chosen and rejected swapped, as when annotators disagree."""
    texts = {i: ((row.chosen or "").strip(), (row.rejected or "").strip()) for i, row in pairs.items()}
    orders = {*texts.values()}
    keys = {i: _side_keys(pairs[i]) for i, replies in texts.items() if replies[::-1] in orders}
    votes = Counter(keys.values())
    return [i for i, key in keys.items() if key[0] != key[1] and votes[key] <= votes[key[::-1]]]


def _side_keys(pair: Row) -> tuple[Hashable, ...]:
    """Return a key per side with all that the model reads, since another system message may reverse a preference."""
    return tuple(
        (tuple(tuple(sorted((turn | {"content": turn["content"].strip()}).items())) for turn in before), reply.strip())
        for before, reply in pair.sides()
    )


Say = Callable[[str], object]

# A fixed list, because a file may have been prepared for another model, and a reward may have no tokenizer.
_END_TOKENS = (
    *("<|im_end|>", "<|endoftext|>", "<|eot_id|>", "<|end_of_text|>", "<|eot|>", "<|end|>", "<|return|>", "</s>"),
    *("<eos>", "<end_of_turn>", "<turn|>", "<｜end▁of▁sentence｜>", "<|EOT|>", "<|end_of_turn|>"),
    "<|END_OF_TURN_TOKEN|>",
)
_OPENING_TAG = re.compile(r"<s(\s[^<>]*)?>")  # of HTML, XML or SSML
_MIN_COPIES = 3  # rows; fewer copies may be a coincidence
_MIN_PROMPT_CHARS = 10  # characters; a response starts with a shorter prompt by chance


def without_leftovers(rows: Sequence[Row], say: Say) -> Iterator[Row]:
    """Yield each row, with its leftovers removed. ``say`` gets the notes and warnings."""
    for _, group in groupby(rows, key=lambda row: row.source.rstrip("0123456789[]:")):
        file_rows = [*group]
        unsampled = [row for row in file_rows if row.kind in ("conversation", "preference") and not is_sampled(row)]
        cleaned = _strip_if_most_have_end(unsampled, say)
        _warn_of_copies(cleaned, say)
        changes = {id(old): new for old, new in zip(unsampled, cleaned, strict=True) if new is not old}
        yield from (changes.get(id(row), row) for row in file_rows)


def is_sampled(row: Row) -> bool:
    """Whether raft has recorded the row, so that its text is exactly what a model wrote."""
    return bool(row.response_tokens or row.chosen_tokens) or {"sample_id", "finish_reason"} <= row.extra.keys()


def _responses(row: Row) -> tuple[str, ...]:
    """Return the chosen and the rejected response, or the last answer of a conversation."""
    if row.chosen is None:
        return (row.messages[-1]["content"],)
    return row.chosen, row.rejected or ""


def counted(affected: Sequence[Row], rows: Sequence[Row]) -> str:
    """Say how many rows are affected, and where the first one is."""
    return f"{len(affected)} of {len(rows)} rows (first: {affected[0].source})"


# ------------------------------------------------------------------ end tokens


def _strip_if_most_have_end(rows: list[Row], say: Say) -> list[Row]:
    """Remove end tokens written as text if most rows have one. A majority suffices: truncated responses have none."""
    rows_with_end = [row for row in rows if _end_of(row)]
    if not rows_with_end:
        return rows
    token, count = _end_of(rows_with_end[0]), counted(rows_with_end, rows)
    # A token only in the rejected response does not count: the pair may teach the model not to write it.
    ended_in_target = [row for row in rows_with_end if _trailing_end_tokens(_responses(row)[0])]
    if 2 * len(ended_in_target) <= len(rows):
        say(f"warning: a response ends with the text {token} in {count}. If that only marks the end, delete it")
        return rows
    say(f"{token} is read as the end of the response in {count}")
    return [*map(_without_end, rows)]


def _trailing_end_tokens(text: str) -> str:
    """Return the end tokens that close a text, without white space around them."""
    text = body = text.rstrip()
    while body.endswith(_END_TOKENS):
        if body.endswith("</s>") and len(_OPENING_TAG.findall(body)) >= body.count("</s>"):
            break
        body = body[: body.rindex("<")].rstrip()
    return text[len(body) :].lstrip()


def _end_of(row: Row) -> str:
    """Return the end tokens of a row's response; "" if the prompt has the token too, as markup or as its topic."""
    end = next(filter(None, map(_trailing_end_tokens, _responses(row))), "")
    if not end:
        return ""
    token = end[: end.index(">") + 1]
    is_in_prompt = any(token in turn["content"] for turn in row.messages if turn["role"] != "assistant")
    return "" if is_in_prompt else end


def _without_end(row: Row) -> Row:
    if not _end_of(row):
        return row
    ends: list[str] = []

    def strip_end(text: str) -> str:
        end = _trailing_end_tokens(text)
        body = text.rstrip().removesuffix(end).rstrip() if end else text
        ends.append(text[len(body) :])
        return body

    return changed(_with_answers(row, strip_end), _typed_ends=tuple(ends))


def had_only_an_end(row: Row) -> bool:
    """Whether a response is empty without its end token."""
    return bool(row._typed_ends) and not all(_responses(row))


def with_end_tokens_restored(rows: Iterable[Row], template: str) -> Iterable[Row]:
    """Put the end tokens back for a policy with ``--template raw``, in which the data has its own markup."""
    return map(_with_end, rows) if template == "raw" else rows


def _with_end(row: Row) -> Row:
    if not row._typed_ends:
        return row
    ends = iter(row._typed_ends)
    return changed(_with_answers(row, lambda text: text + next(ends, "")), _typed_ends=())


def _with_answers(row: Row, change: Callable[[str], str]) -> Row:
    """Apply ``change`` to every assistant turn, the rejected side last.

    With this order, the ``_typed_ends`` of a pair still line up with its turns after ``Row.as_chosen``.
    """

    def change_turns(turns: Sequence[Message]) -> tuple[Message, ...]:
        return tuple(
            turn | {"content": change(turn["content"])} if turn["role"] == "assistant" else turn for turn in turns
        )

    messages = change_turns(row.messages)
    if row.chosen is None:
        return changed(row, messages=messages)
    before_chosen, chosen = change_turns(row.branches[0]), change(row.chosen)
    before_rejected, rejected = change_turns(row.branches[1]), change(row.rejected or "")
    return changed(row, messages=messages, chosen=chosen, rejected=rejected, branches=(before_chosen, before_rejected))


# ------------------------------------------------------------------ copies of the prompt


def _warn_of_copies(rows: Sequence[Row], say: Say) -> None:
    """Warn of responses that start with their prompt. They are kept, because edits and completions look the same."""
    copies = [*filter(_has_copy, rows)]
    if len(copies) >= max(_MIN_COPIES, len(rows) / 10):
        say(
            f"warning: a response begins with a copy of its prompt in {counted(copies, rows)}. Unless the model "
            "should repeat the prompt, delete the copies, or generate with return_full_text=False"
        )


def _has_copy(row: Row) -> bool:
    """Whether a response repeats the last question, and continues with words."""
    question = next((turn["content"] for turn in reversed(row.messages) if turn["role"] == "user"), "").strip()
    remainders = (text[len(question) :] for text in map(str.lstrip, _responses(row)) if text.startswith(question))
    return len(question) >= _MIN_PROMPT_CHARS and any(map(str.isalnum, "".join(remainders)))
