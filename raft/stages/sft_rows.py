"""Tokenise the rows of `raft sft`, and cache them for a resumed run."""

import json
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import Any

from raft import __version__
from raft.algorithms.loop.config import SamplingConfig
from raft.core import distributed
from raft.core.environment import without_full_gc
from raft.core.model_identity import digest_of_origin
from raft.core.optional_work import extra
from raft.core.settings import is_given
from raft.core.terminal import note
from raft.data.chat.templates import ConversationTemplate
from raft.data.loading import Dataset
from raft.data.rows import Row, Tally
from raft.data.split import enough_to_hold_out, spread
from raft.data.tokens.conversations import WITH_MARKUP, is_as_sampled, last_span
from raft.data.tokens.encoding import encode_rows
from raft.data.tokens.token_rows import (
    SAMPLED_WITH_KEY,
    SampledWith,
    TokenRow,
    compacted,
    unpack,
    with_sampling_settings,
)
from raft.engine.build import isolates_documents
from raft.engine.export import adopt_template
from raft.models.auto import check_fits_context
from raft.models.pretrained import model_in
from raft.runs.files import write_jsonl
from raft.runs.resume_policy import digest
from raft.runs.run_directory import RunDirectory
from raft.runs.stored_run import sampler_of
from raft.stages.offline.data_set import encode_split, load_data_set
from raft.stages.offline_config import PairsConfig
from raft.stages.planning.machine import free_disk
from raft.stages.sft_config import SFTConfig

KINDS = {"conversation", "text"}


def load_data(
    config: SFTConfig,
    template: ConversationTemplate,
    run: RunDirectory | None = None,
    data: Dataset | None = None,
    kept: KeptTokens | None = None,
) -> tuple[list[TokenRow], list[TokenRow]]:
    """Load, split and tokenise the data, and print how many rows were skipped. Pass ``data`` if already loaded."""
    data = data or load_data_set(config, KINDS)
    adopt_template(template, (row.messages for row in data.rows if row.kind == "conversation"), run)

    names = ("max_length", "overlong", "packing", "train_on")
    options = {name: getattr(config.data, name) for name in names}

    def encode_part(rows: Sequence[Row]) -> tuple[list[TokenRow], Tally]:
        encoded = encode_rows(rows, template, compact=True, **options)
        return encoded.rows, encoded.counts

    def encode_or_read(rows: Sequence[Row]) -> tuple[list[TokenRow], Tally]:
        encode = partial(encode_part, rows)
        return kept.encoded(rows, encode, options) if kept and rows is data.rows else encode()

    def lengths(rows: Sequence[Row]) -> list[int]:
        return [len(row.tokens) for row in encode_part(rows)[0]]

    check_fits_context(config.model, data.rows, lengths, flags="--max_length")
    train, held_out = encode_split(data, encode_or_read)
    # Prompts and chat markup were not sampled, so training on them needs the plain next-token loss.
    if config.data.loss_distribution == "sampling" and config.data.train_on not in WITH_MARKUP:
        train = _with_sampling_settings(train, data.rows, template, config.model.model_name_or_path)
    return train, held_out


def _with_sampling_settings(
    encoded: list[TokenRow], rows: Sequence[Row], template: ConversationTemplate, model: str
) -> list[TokenRow]:
    """Give the model's own samples their sampling settings, as RAFT does. Edited or foreign samples get none."""
    records = {
        row.source: record
        for row in rows
        if "sample_id" in row.extra
        and (record := SampledWith.from_json(row.extra.get(SAMPLED_WITH_KEY), row.source))
        and is_as_sampled(row, template)
    }
    is_own = cache(partial(_was_sampled_by, model))
    own_records = {source: record for source, record in records.items() if is_own(record, source.rpartition(":")[0])}
    counts = Counter((records[row.source].model, row.source in own_records) for row in encoded if row.source in records)
    for (name, are_own), count in counts.items():
        if are_own:
            explanation = (
                "the model in training, and are fitted as they were sampled (--loss_distribution model: plainly)"
            )
        else:
            explanation = "which is not the model in training, and are fitted as plain texts"
        note(f"{count} of {len(encoded)} rows are samples of {name}, {explanation}")
    return with_sampling_settings(encoded, [own_records.get(row.source or "") for row in encoded])


def _was_sampled_by(model: str, record: SampledWith, file: str) -> bool:
    """Whether ``model`` generated the samples in ``file``."""
    folder = Path(model_in(model))
    has_same_name = Path(model_in(record.model)).resolve() == folder.resolve()
    if not (model_digest := digest_of_origin(folder)):
        return has_same_name
    if record.weights:
        return record.weights == model_digest
    return has_same_name or digest_of_origin(Path(model_in(sampler_of(record.model, Path(file))))) == model_digest


def unpack_if_unsupported(
    config: SFTConfig, module: Any, train: list[TokenRow], held_out: list[TokenRow]
) -> tuple[list[TokenRow], list[TokenRow]]:
    """Undo packing if the model does not support per-document attention."""
    if not any(row.is_packed for row in [*train, *held_out]):
        return train, held_out
    if isolates_documents(module, config.training):
        return train, held_out
    unpacked = unpack(train), unpack(held_out)
    if distributed.is_main():
        name = f"{config.model.model_name_or_path} ({module.config.model_type})"
        print(
            f"packing disabled: {name} does not support per-document attention; {len(train)} -> {len(unpacked[0])} "
            "training rows"
        )
    return unpacked


def advise_holding_out(config: SFTConfig, data: Dataset) -> None:
    """Advise holding out rows, because later stages need prompts that SFT has not trained on for their evaluation."""
    if data.held_out or is_given(config, "validation_split_percentage") or data.rows[0].kind == "text":
        return
    percentage = enough_to_hold_out(
        data.rows, PairsConfig.default("validation_split_percentage")
    )  # the largest default split
    note(
        "no rows are held out, so raft reward, dpo or align on the same data would evaluate prompts that the model "
        f"has seen. If one of them follows, pass --validation_split_percentage {percentage:g} here, or give every "
        "stage an --eval_dataset_path."
    )


def response_limit(train: Sequence[TokenRow], held_out: Sequence[TokenRow], context: int) -> int:
    """Choose the most response tokens for evaluating a model that was trained on these rows."""

    def last_response_length(row: TokenRow) -> int:
        return len(last_span(row.loss_mask) if row.last_response is None else row.last_response)

    wanted = math.ceil(1.25 * max(map(last_response_length, spread(train, 1000))))
    available = context - max((len(row.tokens) - last_response_length(row) for row in held_out), default=0)
    return max(SamplingConfig.default("output_max_length"), min(wanted, available))


# ----------------------------------------------------------------------------------------------------------------------
# Keep the token rows of a large data set in the run directory, so that a resumed run does not encode them again.

TOKENS_FILE = "token_rows.jsonl"
MIN_ROWS = 10_000
_BYTES_PER_TOKEN = 12
Encoding = tuple[list[TokenRow], Tally]


class KeptTokens:
    """A file cache of the tokenised training rows. Its first line has a digest of all inputs to tokenisation."""

    def __init__(self, run: RunDirectory, template: ConversationTemplate) -> None:
        self.run, self.template, self.path = run, template, run.path / TOKENS_FILE
        self._unsaved: tuple[str, Encoding] | None = None

    def encoded(self, rows: Sequence[Row], encode: Callable[[], Encoding], settings: object) -> Encoding:
        """Return the cached result of ``encode``, or call it. ``settings`` are its other inputs, as JSON values."""
        tokenizer = self.template.tokenizer
        if len(rows) < MIN_ROWS or not hasattr(tokenizer, "backend_tokenizer"):
            return encode()
        layout = self.template.template, tokenizer.chat_template, tokenizer.special_tokens_map
        key = digest(chain([__version__, settings, layout, tokenizer.backend_tokenizer.to_str()], map(repr, rows)))
        if self.run.resumes:
            with suppress(OSError, ValueError, KeyError, TypeError):  # a cache may be missing or corrupt
                if cached := self._read(key):
                    return cached
        self._unsaved = key, encode()
        return self._unsaved[1]

    def save(self) -> None:
        """Write the file with the first checkpoint, because only then can the run be resumed."""
        unsaved, self._unsaved = self._unsaved, None
        if not (unsaved and self.run.writes):
            return
        key, (rows, counts) = unsaved
        if _BYTES_PER_TOKEN * sum(len(row.tokens) for row in rows) < free_disk(self.run.path) / 10:
            with extra(TOKENS_FILE):
                write_jsonl(self.path, _lines(key, rows, counts))
        else:
            note(f"{TOKENS_FILE} would take over a tenth of the free disk, so a resumed run encodes its rows again")

    def delete_if_useless(self) -> None:
        """Delete the file if the run has no checkpoint left."""
        if self.run.writes and not (self.run.path / "checkpoints").exists():
            self.path.unlink(missing_ok=True)

    def _read(self, key: str) -> Encoding | None:
        with self.path.open("rb") as file, without_full_gc():
            header, counts = json.loads(file.readline()), Tally()
            if header["key"] != key:
                return None
            rows = [_token_row(**json.loads(line)) for line in file]
        counts.update(header["counts"])
        counts.first, counts.remark_reasons = header["first"], set(header["remarks"])
        return (rows, counts) if len(rows) == header["num_rows"] else None


def _lines(key: str, rows: Sequence[TokenRow], counts: Tally) -> Iterator[dict[str, Any]]:
    yield {"key": key, "num_rows": len(rows), "counts": {**counts}, "first": counts.first, "remarks": counts.remarks}
    for row in rows:
        last = None if row.last_response is None else [row.last_response.start, row.last_response.stop]
        mask = bytes(row.loss_mask).hex()
        yield {"tokens": row.tokens, "mask": mask, "positions": row.positions, "source": row.source, "last": last}


def _token_row(mask: str, last: list[int] | None, **fields: Any) -> TokenRow:
    loss_mask = [*map(bool, bytes.fromhex(mask))]
    return compacted(TokenRow(loss_mask=loss_mask, last_response=range(*last) if last else None, **fields))
