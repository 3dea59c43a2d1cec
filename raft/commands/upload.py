"""Collect the files that `raft push` uploads, without local paths and data, and leave the model's folder unchanged."""

import json
import re
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from huggingface_hub import HfApi

from raft.core import text_files
from raft.core.model_identity import COPY_FILE
from raft.core.precision import EXACT
from raft.core.terminal import note
from raft.core.text_files import is_leftover
from raft.data import seen_prompts
from raft.data.chat.markup import STOP_STRINGS, SYSTEM
from raft.models import adapter_settings
from raft.models.saved_task import ModelTask
from raft.models.tokenizer import TOKENIZER_CONFIG
from raft.models.usage import with_model_name
from raft.rewards.models.contract import FILE as CONTRACT
from raft.rewards.models.contract import RewardContract
from raft.runs import upgrade
from raft.runs.card_file import CARD, EARLIER_CARDS, has_checksum, read_card, rewritten, would_lose_edits
from raft.runs.stored_run import run_around, settings_of

# COPY_FILE has a local path. The digests of seen prompts would let others test whether a text was in the training data.
_LOCAL_FILES = (EXACT, COPY_FILE, seen_prompts.FILE, EARLIER_CARDS)
_FILES_WITH_PATHS = ("config.json", TOKENIZER_CONFIG, "adapter_config.json", adapter_settings.RECORD_FILE)
_TEXT_FILES = ("*.json", "*.jinja", CARD, "Modelfile")
_PATH = re.compile(r"/[^\n]*/[^\n]*")
_PATH_KEY = re.compile(r"_?name_or_path|\w+_file")


def stage(directory: Path, folder: Path, repository: str) -> None:
    """Fill ``folder`` with links to a model's files, and with cleaned copies of the files that hold private details."""
    texts = {name: _without_paths(directory / name) for name in _FILES_WITH_PATHS if (directory / name).is_file()}
    if card := read_card(directory):
        public = card if has_checksum(card) else upgrade.without_private_settings(card)
        if public != card:
            note("the card is uploaded without the flags and notes that an earlier version copied into it")
        texts[CARD] = rewritten(public, lambda text: with_model_name(_with_hub_base(text, directory), repository))
    for name, text in texts.items():
        (folder / name).write_text(text, encoding="utf-8")
    if contract := RewardContract.load(str(directory)):
        base = contract.base_model and _base_of(directory)
        replace(contract, examples=(), base_model=base).save(folder)  # its examples are held-out pairs
    for file in directory.rglob("*"):
        relative = file.relative_to(directory)
        if file.is_file() and str(relative) not in (*texts, CONTRACT) and not any(map(_is_local, relative.parts)):
            (folder / relative).parent.mkdir(parents=True, exist_ok=True)
            (folder / relative).symlink_to(file.resolve())


def keep_remote_card(hub: HfApi, repository: str, folder: Path) -> None:
    """Remove the model card from ``folder`` if uploading it would overwrite the user's edits on the hub."""
    if not ((card := read_card(folder)) and CARD in hub.list_repo_files(repository)):
        return
    with TemporaryDirectory() as cache:
        remote = read_card(Path(hub.hf_hub_download(repository, CARD, cache_dir=cache)).parent)
    if would_lose_edits(remote, card):
        (folder / CARD).unlink()
        if upgrade.is_earlier_card(remote) and (public := upgrade.without_private_settings(remote)) != remote:
            (folder / CARD).write_text(public, encoding="utf-8")
            note(f"removing the flags that an earlier version put into {repository}'s card; its history still has them")
        note(
            f"the {CARD} of {repository} may have your edits, so it is kept, with any figures of an earlier model. "
            "To replace it, delete it on the hub and push again"
        )


def own_texts(directory: Path, folder: Path) -> dict[str, str]:
    """Return the user's own texts, such as the system message, that occur in the files staged in ``folder``."""
    settings = (
        text_files.read_json_object(directory / TOKENIZER_CONFIG) if (directory / TOKENIZER_CONFIG).is_file() else {}
    )
    task, flags = ModelTask.read(settings, directory) or ModelTask(), settings_of(run_around(directory))
    texts = {
        "system message": settings.get(SYSTEM) or flags.get("system"),
        "prompt template": task.prompt_template or flags.get("prompt_template"),
        "start of each answer": task.prefill,
        "stop strings": settings.get(STOP_STRINGS),
        "database's name": task.sql_schema,
        "chat template's settings": flags.get("chat_template_kwargs"),
        "added tokens": flags.get("add_tokens"),
    }
    files = [file for pattern in _TEXT_FILES for file in folder.glob(pattern)]
    staged = "\n".join(file.read_text(encoding="utf-8", errors="replace") for file in files)
    return {kind: json.dumps(text, ensure_ascii=False) for kind, text in texts.items() if _occurs(text, staged)}


def _occurs(value: Any, staged: str) -> bool:
    """Whether a text, an item of a list, or the name of a setting in JSON is in the staged files."""
    if isinstance(value, list | dict):
        return any(_occurs(part, staged) for part in value)
    if not (value and isinstance(value, str)):
        return False
    if value.startswith("{") and any(name in staged for name in re.findall(r'"(\w+)"\s*:', value)):
        return True
    return any(form in staged for form in (value, json.dumps(value)[1:-1], json.dumps(value, ensure_ascii=False)[1:-1]))


def _is_local(name: str) -> bool:
    is_hidden = name.startswith(".") and name != ".gitattributes"  # such as .env or .git
    return is_hidden or is_leftover(name) or any(map(Path(name).match, _LOCAL_FILES))


def _without_paths(file: Path) -> str:
    """Return the text of a JSON settings file without the local paths from which its model was loaded."""

    def public(value: Any) -> Any:
        if not isinstance(value, dict):
            return value
        paths = [key for key, text in value.items() if _PATH_KEY.fullmatch(key) and _PATH.fullmatch(str(text))]
        return {key: public(part) for key, part in value.items() if key not in paths}

    settings = text_files.read_json_object(file)
    cleaned = public(settings)
    if file.name == adapter_settings.RECORD_FILE:
        cleaned.pop("base_model", None)  # a local base, which adapter_config.json no longer names
    return file.read_text(encoding="utf-8") if cleaned == settings else json.dumps(cleaned, indent=2) + "\n"


def _base_of(directory: Path) -> str | None:
    settings = directory / "adapter_config.json"
    return str(text_files.read_json_object(settings).get("base_model_name_or_path")) if settings.is_file() else None


def _with_hub_base(card: str, directory: Path) -> str:
    """Set the base model in a card's metadata to the name in adapter_config.json. The hub refuses a local path."""
    base, header = _base_of(directory), re.match(r"(?s)---\n.*?\n---", card)
    if not (base and header):
        return card
    metadata = re.sub(r"(?m)^(base_model: |- base_model:adapter:)\S.*", lambda line: line[1] + base, header[0])
    return metadata + card[header.end() :]
