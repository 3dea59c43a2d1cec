"""Write a model card (README.md) without losing the user's edits, or files that the user added to the model's folder.

A generated card ends with an HTML comment that holds the checksum of the text above it. Text below that comment is the
user's.
"""

import os
import re
import shutil
import zlib
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path

from raft.core.model_identity import EXACT
from raft.core.terminal import note
from raft.core.text_files import entries
from raft.runs.files import write_text

CARD = "README.md"
EARLIER_CARDS = "README.earlier-*.md"
_CHECKSUM_COMMENT = "\n<!-- raft wrote the text above ({}). Add your own below this line. -->\n"
_CHECKSUM_PATTERN = re.compile(re.escape(_CHECKSUM_COMMENT).replace(re.escape("{}"), "([0-9a-f]{8})"))
_MODEL_FILES = (
    CARD, EXACT, "Modelfile", "reward.png", "loss.png", "raft_*", "reward_model.json", "update", "*.safetensors",
    "*.index.json", "pytorch_model*.bin", "adapter_model.bin", "config.json", "generation_config.json",
    "adapter_config.json", "*processor_config.json", "tokenizer*.json", "special_tokens_map.json", "added_tokens.json",
    "*.model", "*.spm", "*.tiktoken", "tekken.json", "vocab.*", "merges.txt", "chat_template.*",
)  # fmt: skip
_CONVERTED = ("*.gguf", "*.onnx*")


def save_card(text: str, directory: Path, *, replaces: Path) -> None:
    """Write a card into ``directory``, which either is the folder ``replaces`` or is about to replace it.

    Text that the user added below the old card's checksum is kept at the end of the new card. If the old card has any
    other edit, it is saved as ``README.earlier-*.md``.
    """
    earlier = read_card(replaces)
    generated, checksum, user_text = _parts(earlier)
    if directory != replaces and replaces.name in ("final", "best") and (replaces.parent / "config.yaml").is_file():
        keep_added_files(replaces, directory)
    elif directory != replaces:
        for file in replaces.glob(EARLIER_CARDS):
            shutil.copyfile(file, directory / file.name)
    if earlier and checksum != _checksum(generated):
        copy = EARLIER_CARDS.replace("*", _checksum(earlier))
        (directory / copy).unlink(missing_ok=True)
        shutil.copyfile(replaces / CARD, directory / copy)
        note(f"{replaces / CARD} is replaced. The earlier card may have your edits, so it is kept as {copy}")
    write_text(directory / CARD, text + _CHECKSUM_COMMENT.format(_checksum(text)) + user_text)


def keep_added_files(model: Path, directory: Path) -> None:
    """Copy the files that the user added to ``model``, which is about to be deleted, into ``directory``.

    GGUF and ONNX conversions hold the old weights, so they go to a separate ``converted_from_*`` folder.
    """
    folders = (model.parent / f"converted_from_{model.name}_{number}" for number in count(1))
    converted_dir = next(folder for folder in folders if not folder.exists())
    for path in added_files(model):
        target = directory / path.name
        if any(path.match(pattern) or any(path.rglob(pattern)) for pattern in _CONVERTED):
            target = converted_dir / path.name
            note(f"{path} has the earlier weights, so it moves to {converted_dir}")
        target.parent.mkdir(exist_ok=True)
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(target, ignore_errors=True)
            shutil.copytree(path, target, symlinks=True, copy_function=_link_or_copy)
        else:
            target.unlink(missing_ok=True)
            _link_or_copy(path, target)


def added_files(model: Path) -> list[Path]:
    """List what a model's folder has in addition to the usual files of a model."""
    return [path for path in entries(model) if not any(map(path.match, _MODEL_FILES))]


def keep_edits(model: Path, directory: Path) -> None:
    """Call :func:`keep_added_files`, and also copy the card of ``model`` if the user may have edited it."""
    keep_added_files(model, directory)
    card = read_card(model)
    generated, checksum, user_text = _parts(card)
    if card and card != read_card(directory) and (user_text or checksum != _checksum(generated)):
        directory.mkdir(exist_ok=True)
        copy = EARLIER_CARDS.replace("*", _checksum(card))
        _link_or_copy(model / CARD, directory / copy)


def _link_or_copy(file: str | Path, target: str | Path) -> None:
    with suppress(OSError):
        return os.link(file, target, follow_symlinks=False)
    with suppress(shutil.SameFileError):
        shutil.copy(file, target, follow_symlinks=False)


def without_names(verdict: str) -> str:
    """Remove the names of rewards and judges from a verdict's text, because they may reveal local file names."""
    verdict = re.sub(r"the held-out judge [\w.-]*\w", "a held-out judge", verdict)
    return re.sub(r"the reward [\w.-]+(?= (fell|rose|went) from )", "one of the rewards", verdict)


def read_card(directory: Path) -> str:
    """Read the card of a model; an empty text if it has none."""
    file = directory / CARD
    return file.read_text(encoding="utf-8", errors="replace") if file.is_file() else ""


def has_checksum(card: str) -> bool:
    """Whether a card has the checksum comment of :func:`save_card`. Such cards are generated without private data."""
    return bool(_CHECKSUM_PATTERN.search(card))


def rewritten(card: str, change: Callable[[str], str]) -> str:
    """Apply ``change`` to a card, and update its checksum unless the user has edited the generated text."""
    generated, checksum, user_text = _parts(card)
    if checksum != _checksum(generated):
        return change(card)
    generated = change(generated)
    return generated + _CHECKSUM_COMMENT.format(_checksum(generated)) + user_text


def would_lose_edits(earlier: str, card: str) -> bool:
    """Whether an earlier card has text that the toolkit did not write, and that ``card`` may lack."""
    generated, checksum, user_text = _parts(earlier)
    return earlier.strip() not in card and (
        checksum != _checksum(generated) or user_text.strip() not in _parts(card)[2]
    )


def _parts(card: str) -> tuple[str, ...]:
    """Split a card into the text above its comment, the checksum, and the text below."""
    return (*_CHECKSUM_PATTERN.split(card, maxsplit=1), "", "")[:3]


def _checksum(text: str) -> str:
    return f"{zlib.crc32(text.encode(errors='replace')):08x}"
