"""Keep the token rows of a large data set in the run directory, so that a resumed run does not encode them again."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any

from raft import __version__
from raft.core._extras import extra
from raft.core.environment import growing_heap
from raft.core.terminal import note
from raft.data.chat.templates import ConversationTemplate
from raft.data.rows import Row
from raft.data.tally import Tally
from raft.data.tokens.compact import compacted
from raft.data.tokens.encoding import TokenRow
from raft.planning.machine import free_disk
from raft.runs.files import write_jsonl
from raft.runs.provenance import digest
from raft.runs.run_directory import RunDirectory

FILE = "token_rows.jsonl"
MIN_ROWS = 10_000
_BYTES_PER_TOKEN = 12
Encoding = tuple[list[TokenRow], Tally]


class KeptTokens:
    """A cache of the training rows. Its first line has a digest of all that they were made from."""

    def __init__(self, run: RunDirectory, template: ConversationTemplate) -> None:
        self.run, self.template, self.path = run, template, run.path / FILE
        self._unsaved: tuple[str, Encoding] | None = None

    def encoded(self, rows: Sequence[Row], encode: Callable[[], Encoding], settings: object) -> Encoding:
        """Return the kept result of ``encode``, or call it. ``settings``: its other inputs, as JSON values."""
        tokenizer = self.template.tokenizer
        if len(rows) < MIN_ROWS or not hasattr(tokenizer, "backend_tokenizer"):
            return encode()
        layout = self.template.template, tokenizer.chat_template, tokenizer.special_tokens_map
        key = digest(chain([__version__, settings, layout, tokenizer.backend_tokenizer.to_str()], map(repr, rows)))
        if self.run.resumes:
            with suppress(OSError, ValueError, KeyError, TypeError):  # a cache may be missing or damaged
                if kept := self._read(key):
                    return kept
        self._unsaved = key, encode()
        return self._unsaved[1]

    def save(self) -> None:
        """Write the file with the first checkpoint, because only then can the run be resumed."""
        unsaved, self._unsaved = self._unsaved, None
        if not (unsaved and self.run.writes):
            return
        key, (rows, counts) = unsaved
        if _BYTES_PER_TOKEN * sum(len(row.tokens) for row in rows) < free_disk(self.run.path) / 10:
            with extra(FILE):
                write_jsonl(self.path, _lines(key, rows, counts))
        else:
            note(f"{FILE} would take over a tenth of the free disk, so a resumed run encodes its rows again")

    def delete_if_useless(self) -> None:
        """Delete the file if the run has no checkpoint left."""
        if self.run.writes and not (self.run.path / "checkpoints").exists():
            self.path.unlink(missing_ok=True)

    def _read(self, key: str) -> Encoding | None:
        with self.path.open("rb") as file, growing_heap():
            head, counts = json.loads(file.readline()), Tally()
            if head["key"] != key:
                return None
            rows = [_token_row(**json.loads(line)) for line in file]
        counts.update(head["counts"])
        counts.first, counts.of_kept_rows = head["first"], set(head["remarks"])
        return (rows, counts) if len(rows) == head["num_rows"] else None


def _lines(key: str, rows: Sequence[TokenRow], counts: Tally) -> Iterator[dict[str, Any]]:
    yield {"key": key, "num_rows": len(rows), "counts": {**counts}, "first": counts.first, "remarks": counts.remarks}
    for row in rows:
        last = None if row.last_response is None else [row.last_response.start, row.last_response.stop]
        mask = bytes(row.loss_mask).hex()
        yield {"tokens": row.tokens, "mask": mask, "positions": row.positions, "source": row.source, "last": last}


def _token_row(mask: str, last: list[int] | None, **fields: Any) -> TokenRow:
    loss_mask = [*map(bool, bytes.fromhex(mask))]
    return compacted(TokenRow(loss_mask=loss_mask, last_response=range(*last) if last else None, **fields))
