"""Write a model card (README.md) without losing the user's edits, or files that the user added to the model's folder.

A run replaces ``final/`` and ``best/`` whenever it trains further. To recognise edits, a card has three parts::

    The generated text, from raft.evaluation.model_card.
    <!-- raft wrote the text above (CHECKSUM). Add your own below this line. -->
    The user's text, if any.
"""

import os
import re
import shutil
import zlib
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

from raft.core.model_identity import EXACT
from raft.core.terminal import note
from raft.core.text_files import entries
from raft.runs.files import write_text

CARD = "README.md"
EARLIER_CARDS = "README.earlier-*.md"
PUBLIC_SETTINGS = (
    "algorithm", "dtype", "use_lora", "lora_r", "lora_alpha", "load_in_4bit", "load_in_8bit", "learning_rate",
    "lr_scheduler_type", "num_train_epochs", "max_steps", "per_device_train_batch_size", "gradient_accumulation_steps",
    "weight_decay", "max_length", "validation_split_percentage", "beta", "loss_type", "num_raft_iteration",
    "raft_batch_size", "num_samples_per_prompt", "temperature", "top_p", "top_k", "prompt_max_length",
    "output_max_length", "kl_coefficient", "seed",
)  # fmt: skip
"""The settings that a card shows. None is free text, which could reveal a path or a secret."""
_CHECKSUM_COMMENT = "\n<!-- raft wrote the text above ({}). Add your own below this line. -->\n"
_CHECKSUM_PATTERN = re.compile(re.escape(_CHECKSUM_COMMENT).replace(re.escape("{}"), "([0-9a-f]{8})"))
_MODEL_FILES = (
    CARD, EXACT, "Modelfile", "reward.png", "loss.png", "raft_*", "reward_model.json", "update", "*.safetensors",
    "*.index.json", "pytorch_model*.bin", "adapter_model.bin", "config.json", "generation_config.json",
    "adapter_config.json", "*processor_config.json", "tokenizer*.json", "special_tokens_map.json", "added_tokens.json",
    "*.model", "*.spm", "*.tiktoken", "tekken.json", "vocab.*", "merges.txt", "chat_template.*",
)  # fmt: skip
"""The files that an export writes. Any other file in a model's folder is the user's."""
_CONVERTED_WEIGHTS = ("*.gguf", "*.onnx*")


class _Card(NamedTuple):
    """The parts of a card. Without the checksum comment, the whole card counts as ``generated``, and as edited."""

    generated: str
    checksum: str = ""
    user_text: str = ""

    @property
    def is_edited(self) -> bool:
        """Whether the user has changed the generated text."""
        return self.checksum != _checksum(self.generated)


def _parse(card: str) -> _Card:
    """Split a card into the text above the checksum comment, the checksum, and the text below."""
    return _Card(*_CHECKSUM_PATTERN.split(card, maxsplit=1))


def _format(generated: str, user_text: str) -> str:
    return generated + _CHECKSUM_COMMENT.format(_checksum(generated)) + user_text


def save_card(text: str, directory: Path, *, replaces: Path) -> None:
    """Write a card into ``directory``, which either is the folder ``replaces`` or is about to replace it.

    Text that the user added below the old card's checksum is kept at the end of the new card. If the old card has any
    other edit, it is saved as ``README.earlier-*.md``.
    """
    is_model_of_run = replaces.name in ("final", "best") and (replaces.parent / "config.yaml").is_file()
    if directory != replaces:  # the old folder will be deleted, so rescue the user's files from it
        if is_model_of_run:
            _copy_added_files(replaces, directory)
        else:  # any other folder keeps only the backups of its card
            for file in replaces.glob(EARLIER_CARDS):
                shutil.copyfile(file, directory / file.name)
    old_card = read_card(replaces)
    if old_card and _parse(old_card).is_edited:
        backup = _backup_name(old_card)
        (directory / backup).unlink(missing_ok=True)
        shutil.copyfile(replaces / CARD, directory / backup)
        note(f"{replaces / CARD} is replaced. The earlier card may have your edits, so it is kept as {backup}")
    write_text(directory / CARD, _format(text, _parse(old_card).user_text))


def _copy_added_files(model: Path, directory: Path) -> None:
    """Copy the files that the user added to ``model``, which is about to be deleted, into ``directory``.

    GGUF and ONNX conversions hold the old weights, so they go to a separate ``converted_from_*`` folder.
    """
    folders = (model.parent / f"converted_from_{model.name}_{number}" for number in count(1))
    converted_dir = next(folder for folder in folders if not folder.exists())
    for path in added_files(model):
        target = directory / path.name
        has_converted_weights = any(path.match(pattern) or any(path.rglob(pattern)) for pattern in _CONVERTED_WEIGHTS)
        if has_converted_weights:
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
    """Copy the user's files and edited card from ``model``, which is about to be deleted, into ``directory``."""
    _copy_added_files(model, directory)
    card = read_card(model)
    parts = _parse(card)
    if card and card != read_card(directory) and (parts.user_text or parts.is_edited):
        directory.mkdir(exist_ok=True)
        _link_or_copy(model / CARD, directory / _backup_name(card))


def _link_or_copy(file: str | Path, target: str | Path) -> None:
    """Create a hard link, which needs no disk space, or a copy if the file system has no links."""
    with suppress(OSError):
        os.link(file, target, follow_symlinks=False)
        return
    with suppress(shutil.SameFileError):
        shutil.copy(file, target, follow_symlinks=False)


def without_reward_names(verdict: str) -> str:
    """Remove the names of rewards and judges from a verdict's text, because they may reveal local file names.

    "the reward my_rm fell from 2" becomes "one of the rewards fell from 2".
    """
    verdict = re.sub(r"the held-out judge [\w.-]*\w", "a held-out judge", verdict)
    return re.sub(r"the reward [\w.-]+(?= (fell|rose|went) from )", "one of the rewards", verdict)


def read_card(directory: Path) -> str:
    """Read the card of a model; an empty text if it has none."""
    file = directory / CARD
    return file.read_text(encoding="utf-8", errors="replace") if file.is_file() else ""


def has_checksum(card: str) -> bool:
    """Whether a card has the checksum comment of :func:`save_card`. Such cards are generated without private data."""
    return bool(_CHECKSUM_PATTERN.search(card))


def edit_card(card: str, change: Callable[[str], str]) -> str:
    """Apply ``change`` to a card, and update its checksum unless the user has edited the generated text."""
    parts = _parse(card)
    return change(card) if parts.is_edited else _format(change(parts.generated), parts.user_text)


def would_lose_edits(old_card: str, new_card: str) -> bool:
    """Whether ``old_card`` has text of the user that ``new_card`` may lack."""
    if old_card.strip() in new_card:
        return False
    old = _parse(old_card)
    return old.is_edited or old.user_text.strip() not in _parse(new_card).user_text


def _backup_name(card: str) -> str:
    return EARLIER_CARDS.replace("*", _checksum(card))


def _checksum(text: str) -> str:
    return f"{zlib.crc32(text.encode(errors='replace')):08x}"
