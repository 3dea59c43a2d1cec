"""The prompts that a model was shown in training, by their content, so that no evaluation calls them held out.

A saved model has their digests in a file, together with those of the model that it was trained from. White space
does not count, and neither does the text of a prompt template. A system message counts only where it tells the
evaluated prompts apart.

Training that left no record is a mark among the digests, so every model that descends from it inherits the mark.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_64_intdigest

from raft.core import hub
from raft.core.config import require
from raft.data.dialogues import OWN_PROMPT, Message, user
from raft.data.prompt_template import PromptTemplate
from raft.data.rows import Row
from raft.runs import upgrade
from raft.runs._stored_run import run_of

FILE = "raft_seen_prompts.digests"
_STORED = "<u8"  # the file has the number of digests, and then the digests
Digests = NDArray[np.uint64]
NOTHING: Digests = np.empty(0, np.uint64)
UNRECORDED = 0  # marks fine-tuning without a record
FIVE_PERCENT = 1  # marks that this fine-tuning held out only 5% by default
_OF_FINE_TUNING = ("adapter_config.json", "training_args.bin", "trainer_state.json")


def digests_of(conversations: Iterable[Sequence[Message]], template: PromptTemplate | None = None) -> Digests:
    """Digest the prompts in conversations: each user message with all that precedes it."""
    found = array("Q")
    for messages in conversations:
        system = _of_system(messages)
        for digest in chain(*_at_each_question(messages, template)):
            found.append(digest)
            if system:
                found.append(digest ^ system)
    return np.unique(np.asarray(found, np.uint64))


def digests_of_rows(rows: Iterable[Row], template: PromptTemplate | None = None) -> Digests:
    """Do the same for rows. A plain text counts as a prompt, because a run can take it as one."""
    return digests_of((row.messages or [user(row.text or "")] for row in rows), template)


def digests_of_answers(rows: Iterable[Row], template: PromptTemplate | None) -> Digests:
    """Digest each answer with its prompt. The empty answer marks the prompts of SFT, whose answers are all known."""
    found = array("Q")
    for row in rows:
        for exchanges in _exchanges(row, template):
            for prompts, answer in exchanges:
                texts = (answer, "") if row.chosen is None else (answer,)
                found.extend(_of_answer(text, prompt) for prompt in prompts for text in texts)
    return np.unique(np.asarray(found, np.uint64))


def had_other_answers(pair: Row, template: PromptTemplate | None, seen: Digests) -> bool:
    """Whether SFT has had a pair's prompt, but no training either response."""
    last = sum(message["role"] == "user" for message in pair.messages) - 1
    (prompts, chosen), (_, rejected) = (exchanges[last] for exchanges in _exchanges(pair, template))

    def had(answer: str) -> bool:
        return any(_has(seen, _of_answer(answer, prompt)) for prompt in prompts)

    return had("") and not had(chosen) and not had(rejected)


def _of_answer(text: str, prompt: int) -> int:
    return _digest(text, prompt ^ 1)  # not the digest of a second user message with that text


def _exchanges(row: Row, template: PromptTemplate | None) -> Iterator[list[tuple[list[int], str]]]:
    """List the digests of each question with the next message, for a conversation or for each side of a pair."""
    for messages, reply in [(row.messages, "")] if row.chosen is None else row.sides():
        texts = [*(message["content"] for message in messages), reply]
        answers = (texts[i + 1] for i, message in enumerate(messages) if message["role"] == "user")
        yield [*zip(_at_each_question(messages, template), answers, strict=True)]


def were_seen(prompts: Sequence[Sequence[Message]], template: PromptTemplate | None, seen: Digests) -> list[bool]:
    """Tell for each prompt whether it is among the digests. A prompt that an environment poses never is."""
    if not len(seen):
        return [False] * len(prompts)
    systems = [*map(_of_system, prompts)]
    if len({*systems}) == 1:
        systems = [0] * len(prompts)
    answers = []
    for messages, system in zip(prompts, systems, strict=True):
        *_, digests = _at_each_question(messages, template)
        is_known = any(_has(seen, digest ^ system) for digest in digests)
        answers.append(is_known and messages[-1]["content"] != OWN_PROMPT)
    return answers


def union(*parts: Digests) -> Digests:
    return np.unique(np.concatenate([NOTHING, *parts]))


def seen_by(*models: str | None) -> Digests:
    """Return the digests of models or runs, with a mark if one was fine-tuned and has no record."""
    return union(*(recorded_in(Path(m)) if Path(m, FILE).is_file() else _without_record(m) for m in models if m))


def recorded_in(folder: Path, name: str = FILE) -> Digests:
    """Read the digests in the folder of a model or a run, if it has any."""
    if not (file := folder / name).is_file():
        return NOTHING
    contents = file.read_bytes()
    is_whole = len(contents) == 8 * (1 + int.from_bytes(contents[:8], "little"))
    require(is_whole, f"{file} is damaged. Copy it again, or delete it: only checks of held-out rows read it.")
    return union(np.frombuffer(contents, _STORED)[1:])


def as_bytes(digests: Digests) -> bytes:
    """Return the contents of a file that :func:`recorded_in` reads."""
    return len(digests).to_bytes(8, "little") + digests.astype(_STORED).tobytes()


def save(seen: Digests, folder: Path, *, even_if_empty: bool = False) -> None:
    """Write the digests into the folder of a model or a run."""
    if len(seen) or even_if_empty:
        part = folder / f"{FILE}.part"
        part.write_bytes(as_bytes(seen))
        part.replace(folder / FILE)


def _without_record(model: str) -> Digests:
    """Tell from its other files whether a model was fine-tuned by this toolkit or on this machine.

    Of a model on the hub, only the cached files count, because each request can delay an offline machine.
    """
    folder = hub.folder_of(model)

    def text_of(name: str) -> str:
        return file.read_text(encoding="utf-8", errors="replace") if (file := folder / name).is_file() else ""

    is_reward = (folder / "reward_model.json").is_file() or "margin_weight:" in text_of("config.yaml")
    if is_reward or '"training_task"' in text_of("tokenizer_config.json"):
        return np.array([UNRECORDED], np.uint64)
    if upgrade.held_out_five_percent(folder, run_of(str(folder))):
        return np.array([UNRECORDED, FIVE_PERCENT], np.uint64)
    # Many published models come with the files of their trainer.
    is_downloaded = folder.parent.name == "snapshots" or any(
        (folder / name).exists() for name in (".gitattributes", ".cache/huggingface")
    )
    is_fine_tuned = not is_downloaded and any((folder / name).is_file() for name in _OF_FINE_TUNING)
    return np.array([UNRECORDED], np.uint64) if is_fine_tuned else NOTHING


def _has(seen: Digests, digest: int) -> bool:
    place = seen.searchsorted(np.uint64(digest))
    return bool(place < len(seen) and int(seen[place]) == digest)


def _of_system(messages: Sequence[Message]) -> int:
    text = messages[0]["content"] if messages[0]["role"] == "system" else ""
    return _digest(text, 0) if text else 0


def _at_each_question(messages: Sequence[Message], template: PromptTemplate | None) -> Iterator[list[int]]:
    """Yield the digests up to each user message: of its text, and of that text without the template's own."""
    last = max((i for i, message in enumerate(messages) if message["role"] == "user"), default=-1)
    digest = 0
    for message in messages[: last + 1]:
        if message["role"] == "system":
            continue
        before, digest = digest, _digest(message["content"], digest)
        if message["role"] == "user":
            contents = template._contents_of(message["content"]) if template else []
            yield [digest, *(_digest(text, before) for text in contents)]


def _digest(text: str, before: int) -> int:
    return xxh3_64_intdigest(" ".join(text.split()).encode(errors="replace"), seed=before)
