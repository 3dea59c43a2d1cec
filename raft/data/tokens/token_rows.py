"""``TokenRow``, the token IDs and loss mask that training reads, and the operations that need no tokenizer.

Token rows can be paired as preferences, packed into longer rows, stored in arrays, and given the sampling settings of
their responses. This module does not import torch.
"""

import math
from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import pairwise
from typing import Any, Literal, cast

import numpy as np

from raft.core.errors import UserError, brief
from raft.core.flags import argument
from raft.data.rows import Row

SAMPLED_WITH_KEY = "sampled_with"  # in a row of samples.jsonl
NEUTRAL_SETTINGS = {"temperature": 1.0, "top_p": 1.0, "top_k": 0}
"""The settings that leave a model's distribution as it is. Token rows carry them under these names."""


class _ArrayField:
    """A descriptor that lets a row store a list field as a NumPy array, to save memory, and still read it as a list.

    :func:`compacted` moves the list ``tokens`` to an array ``_tokens``. The descriptor has no ``__set__``, so Python
    uses it only if the instance has no list of its own.
    """

    def __init__(self, name: str, dtype: str) -> None:
        self.key, self.dtype = f"_{name}", dtype

    def __get__(self, row: Any, owner: type) -> Any:
        return None if row is None else vars(row)[self.key].tolist()


def array_fields[T](**dtypes: str) -> Callable[[type[T]], type[T]]:
    """Declare the list fields of a dataclass that :func:`compacted` may move to arrays, each with its NumPy dtype.

    A token ID takes 4 bytes in an array, and 40 in a list. Each read of a compacted field returns a new list.
    """

    def declare(row_class: type[T]) -> type[T]:
        for name, dtype in dtypes.items():
            setattr(row_class, name, _ArrayField(name, dtype))
        return row_class

    return declare


def compacted[T](row: T, wanted: bool = True) -> T:
    """Move the lists that :func:`array_fields` has declared to arrays, in place. Do nothing unless ``wanted``."""
    if not wanted:
        return row
    values = vars(row)  # writing to the instance's dict also works for a frozen dataclass
    for name, descriptor in _array_fields_of(cast(type, type(row))):
        if values.get(name):
            values[descriptor.key] = np.array(values.pop(name), dtype=descriptor.dtype)
    return row


@cache
def _array_fields_of(row_class: type) -> list[tuple[str, _ArrayField]]:
    return [(name, field) for name, field in vars(row_class).items() if isinstance(field, _ArrayField)]


@array_fields(tokens="int32", loss_mask="bool", positions="int32")
@dataclass(frozen=True)
class TokenRow:
    """A tokenised training example. A *target* is a token with a loss.

    Attributes:
        tokens: token IDs, length L.
        loss_mask: length L; True where the token is a target of the loss.
        positions: length L for packed rows (restarting at each document), else None.
        source: file and line that the row is from, if any.
        values: named values per token, each of length L, that a loss needs besides the tokens, such as advantages.
            The value at position t belongs to token t, which is predicted from position t - 1.
        weight: the row's share of the weight that normalises the step's loss; None: its number of targets.
        last_response: the positions of the last response, set only if ``--train_on`` has changed the loss mask.
    """

    tokens: list[int]
    loss_mask: list[bool]
    positions: list[int] | None = None
    source: str | None = field(default=None, compare=False)
    values: Mapping[str, Sequence[float]] = field(default_factory=dict)
    weight: int | None = None
    last_response: range | None = field(default=None, compare=False, repr=False)

    def __post_init__(self) -> None:
        for name, values in self.values.items():
            assert len(values) == len(self.tokens), f"{name}: {len(values)} values for {len(self.tokens)} tokens"

    @classmethod
    def scored(cls, tokens: Sequence[int]) -> TokenRow:
        """Make a row without targets, which a reward model reads at its end."""
        return cls([*tokens], [False] * len(tokens))

    @property
    def is_packed(self) -> bool:
        """Whether the row holds several documents."""
        return self.positions is not None and self.positions.count(0) > 1

    @property
    def num_targets(self) -> int:
        """Number of tokens with a loss. The first token of a document is never predicted."""
        if (positions := self.positions) is None:
            return sum(self.loss_mask[1:])
        return sum(has_loss and position > 0 for has_loss, position in zip(self.loss_mask, positions, strict=True))


@dataclass(frozen=True)
class PreferencePair:
    """Two responses to one prompt, as token rows: with a loss on the response, or none for a reward model.

    Attributes:
        chosen, rejected: begin with the same prompt tokens.
        reference_logprobs: log-probabilities of both responses under the reference policy, in nats; None without one.
        row: source of the pair, if it was read from a file.
        margin: how much higher a reward model should score the chosen response; None for a policy's pair.
        starts: the index at which each response starts in a reward model's rows.
        spoiled: a deliberately corrupted copy of the chosen response, which a reward model should also score lower.
        damage: how ``spoiled`` was corrupted, such as "a loop".
    """

    chosen: TokenRow
    rejected: TokenRow
    reference_logprobs: tuple[float, float] | None = None
    row: Row | None = field(default=None, compare=False)
    margin: float | None = None
    starts: tuple[int, int] = (0, 0)
    spoiled: TokenRow | None = None
    damage: str = field(default="", compare=False)

    def __post_init__(self) -> None:
        if not any(True in row.loss_mask for row in self.rows):  # a reward model's pair has no targets
            return
        length = self.prompt_length
        assert length == self.rejected.loss_mask.index(True), "chosen and rejected need the same prompt"
        assert self.chosen.tokens[:length] == self.rejected.tokens[:length], "chosen and rejected need the same prompt"

    @property
    def rows(self) -> tuple[TokenRow, TokenRow]:
        """The chosen and the rejected row."""
        return self.chosen, self.rejected

    @property
    def all_rows(self) -> tuple[TokenRow, ...]:
        """The chosen and the rejected row, and the spoiled row if there is one."""
        return self.rows if self.spoiled is None else (*self.rows, self.spoiled)

    @property
    def values(self) -> dict[str, Any]:
        """The values that a loss needs besides the rows, by name."""
        values = {"reference": self.reference_logprobs, "margin": self.margin}
        return {name: value for name, value in values.items() if value is not None}

    @property
    def prompt_length(self) -> int:
        """Number of prompt tokens, at least 1."""
        return self.chosen.loss_mask.index(True)


def refuse_unknown_ids(rows: Iterable[TokenRow], num_ids: int, *, name: str, flag: str = "--dataset_path") -> None:
    """Raise UserError for the first row with a token ID that the model ``name`` has no embedding for."""
    for row in rows:
        largest = max(row.tokens)
        if largest >= num_ids:
            raise UserError(
                f"{row.source or flag}: token ID {largest} is out of range: {name} has {num_ids} embeddings. Wrong "
                "tokenizer or response_tokens, or embeddings not resized?"
            )


def pack(documents: Sequence[Sequence[int]], max_length: int, *, compact: bool = False) -> list[TokenRow]:
    """Pack plain-text documents, each of at most ``max_length`` tokens, into rows with a loss on every token.

    Positions restart at every document, which prevents cross-document attention.
    """
    packed_rows = []
    for indices in _best_fit_bins([*map(len, documents)], max_length):
        rows = [TokenRow([*documents[i]], [True] * len(documents[i])) for i in indices]
        packed_rows.append(compacted(_concatenated(rows), compact))
    return packed_rows


def packed_chats(rows: Sequence[TokenRow], max_length: int) -> list[TokenRow]:
    """Pack encoded conversations as TRL's ``packing`` does, keeping their loss masks and values."""
    bins = _best_fit_bins([len(row.tokens) for row in rows], max_length)
    return [compacted(_concatenated([rows[i] for i in indices])) for indices in bins]


def _best_fit_bins(lengths: Sequence[int], max_length: int) -> list[list[int]]:
    """Return the document indices of each packed row: the longest document goes into the fullest row that has space.

    For example, the lengths [6, 3, 7, 4] with ``max_length`` 10 give [[2, 1], [0, 3]].
    """
    bins: list[list[int]] = []
    open_bins: list[tuple[int, int]] = []  # sorted (free tokens, index in bins)
    for document, length in sorted(enumerate(lengths), key=lambda item: -item[1]):
        first_fitting = bisect_left(open_bins, (length, -1))  # -1 sorts before every index
        if first_fitting == len(open_bins):
            num_free, index = max_length, len(bins)
            bins.append([])
        else:
            num_free, index = open_bins.pop(first_fitting)
        bins[index].append(document)
        if num_free > length:
            insort(open_bins, (num_free - length, index))
    return bins


def _concatenated(rows: Sequence[TokenRow]) -> TokenRow:
    """Join rows into one packed row, whose positions restart at each document."""
    tokens, loss_mask, positions = list[int](), list[bool](), list[int]()
    for row in rows:
        tokens += row.tokens
        loss_mask += row.loss_mask
        positions += row.positions or range(len(row.tokens))
    values = {name: [value for row in rows for value in row.values[name]] for name in rows[0].values}
    return TokenRow(tokens, loss_mask, positions, values=values)


def unpack(rows: Iterable[TokenRow]) -> list[TokenRow]:
    """Split packed rows into one row per document."""
    documents: list[TokenRow] = []
    for row in rows:
        starts = [i for i, position in enumerate(row.positions or []) if position == 0]
        if len(starts) < 2:
            documents.append(row)
            continue
        for start, end in pairwise([*starts, len(row.tokens)]):
            values = {name: per_token[start:end] for name, per_token in row.values.items()}
            documents.append(TokenRow(row.tokens[start:end], row.loss_mask[start:end], values=values))
    return documents


@dataclass(frozen=True)
class SampledWith:
    """The model that sampled a response, and the settings that changed its distribution.

    samples.jsonl stores this record with each response, so that the loss can use the same settings. Samples from
    temperature 0.85 favour likely tokens, so a loss at temperature 1 would sharpen the model even if they were selected
    at random. With the sampling settings, the expected gradient is zero unless the selection prefers some responses.

    Attributes:
        weights: a digest by which a local model is recognised after it has been moved or merged.
    """

    model: str
    temperature: float = 1.0
    top_p: float = 1.0
    top_k: int = 0
    weights: str = ""

    @classmethod
    def of(cls, model: str, temperature: float, top_p: float, top_k: int) -> SampledWith | None:
        """Build a record. Return None for ``NEUTRAL_SETTINGS``, and for greedy decoding, which has no distribution."""
        record = cls(model, temperature, top_p, top_k)
        return record if record.changes and temperature > 0 and top_k != 1 else None

    @classmethod
    def from_json(cls, value: Any, where: str) -> SampledWith | None:
        """Read the value of ``SAMPLED_WITH_KEY``, which may be null. Tables store a missing setting as null, too."""
        if value is None:
            return None
        stored = {name: item for name, item in value.items() if item is not None} if isinstance(value, dict) else {}
        settings = [stored.get(name, neutral) for name, neutral in NEUTRAL_SETTINGS.items()]
        model, (temperature, top_p, top_k) = stored.get("model"), settings
        are_numbers = all(type(number) in (int, float) and 0 <= number < math.inf for number in settings)
        if not (isinstance(model, str) and are_numbers and 0 < top_p <= 1 and top_k % 1 == 0):
            raise UserError(
                f'{where}: "{SAMPLED_WITH_KEY}": found {brief(value)}, expected an object such as '
                '{"model": "my-model", "temperature": 0.85, "top_p": 0.9, "top_k": 50}.'
            )
        record = cls.of(model, temperature, top_p, int(top_k))
        return None if record is None else replace(record, weights=str(stored.get("weights", "")))

    @property
    def changes(self) -> dict[str, float]:
        """The settings that differ from ``NEUTRAL_SETTINGS``."""
        return {name: getattr(self, name) for name, plain in NEUTRAL_SETTINGS.items() if getattr(self, name) != plain}

    def as_json(self) -> dict[str, Any]:
        """Return the value of ``SAMPLED_WITH_KEY``."""
        return {"model": self.model, **self.changes} | ({"weights": self.weights} if self.weights else {})


def with_sampling_settings(rows: Sequence[TokenRow], records: Sequence[SampledWith | None]) -> list[TokenRow]:
    """Attach the sampling settings of each row as per-token values, which ``next_token_loss`` reads.

    A row without a record gets ``NEUTRAL_SETTINGS``. A setting that no row changes is omitted. If only one row differs,
    with temperature 0.85, it gets ``{"temperature": [0.85, ...]}``, and the others get ``{"temperature": [1.0, ...]}``.
    """
    changes = [record.changes if record else {} for record in records]
    neutral = {name: plain for name, plain in NEUTRAL_SETTINGS.items() if any(name in change for change in changes)}
    if not neutral:
        return [*rows]
    return [
        replace(row, values={name: [value] * len(row.tokens) for name, value in (neutral | change).items()})
        for row, change in zip(rows, changes, strict=True)
    ]


def loss_distribution_argument() -> Literal["sampling", "model"]:
    """Declare the flag ``loss_distribution``, which decides whether :func:`with_sampling_settings` is used."""
    declared: Literal["sampling", "model"] = argument(
        "sampling",
        "How the loss of RAFT and SFT fits a model's own samples. sampling: with the temperature, top-p and top-k that "
        "they were sampled with, so that only the selection moves the model. model: at temperature 1, as in the "
        "paper, which narrows the model if it samples below 1.",
    )
    return declared
