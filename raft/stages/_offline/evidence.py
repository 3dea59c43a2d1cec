"""Tell which held-out rows of a run are independent evidence: one for each prompt that training has not had."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

from raft.data import _seen
from raft.data.chat.templates import ConversationTemplate
from raft.data.rows import Row
from raft.data.tokens.encoding import TokenRow, unpack
from raft.data.tokens.preferences import PreferencePair
from raft.reports._verdict.held_out_rows import HeldOutRows


def held_out_pairs(
    config: Any, pairs: Sequence[PreferencePair], trained: Sequence[Row], seen: _seen.Digests, *, starts_at_chance: bool
) -> HeldOutRows:
    """Describe held-out pairs, without their results; ``trained`` has the rows of this run.

    Earlier SFT on other responses to a pair's prompt does not give its label away.
    """
    rows = [pair.row for pair in pairs if pair.row]
    prompts = _prompts(config, rows, seen)
    if None in prompts:
        new_here = _prompts(config, rows, _seen.digests_of_rows(trained, config.reading.template))
        for i, row in enumerate(rows):
            if _seen.had_other_answers(row, config.reading.template, seen):
                prompts[i] = new_here[i]
    extra_lengths = [len(row.chosen or "") - len(row.rejected or "") for row in rows]
    return HeldOutRows(prompts, {}, extra_lengths, starts_at_chance)


def held_out_texts(
    config: Any, encoded: Sequence[TokenRow], rows: Sequence[Row], template: ConversationTemplate, seen: _seen.Digests
) -> HeldOutRows:
    """Do the same for the rows of SFT. Packing loses a text's source, so its pieces are found by their tokens."""
    by_source, by_tokens, length = {row.source: row for row in rows}, {}, config.data.max_length
    for row in rows:
        tokens = template.encode_document(row.text) if row.text is not None else []
        by_tokens.update({hash(tuple(tokens[at : at + length])): row for at in range(0, len(tokens), length)})
    origins = [by_source[one.source] if one.source else by_tokens[hash(tuple(one.tokens))] for one in unpack(encoded)]
    return HeldOutRows(_prompts(config, origins, seen), {})


def _prompts(config: Any, rows: Sequence[Row], seen: _seen.Digests) -> list[Hashable | None]:
    prompts = {id(row): row.as_prompt().messages for row in rows}  # a long text has many pieces
    were_seen = _seen.were_seen([*prompts.values()], config.reading.template, seen)
    unseen = {key: repr(prompts[key]) for key, was_seen in zip(prompts, were_seen, strict=True) if not was_seen}
    return [unseen.get(id(row)) for row in rows]
