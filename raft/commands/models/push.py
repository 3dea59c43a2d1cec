"""`raft push`: upload a run's model with its card and curve to the Hugging Face hub."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import ClassVar, Literal

from raft.core import json_file
from raft.core._identity import COPY_FILE
from raft.core.argument import argument
from raft.core.config import require
from raft.core.errors import UserError, reason_of
from raft.core.folders import LEFTOVERS
from raft.core.hub import is_connection_error
from raft.core.precision import EXACT
from raft.core.terminal import note

MODEL_FILES = (
    "model.safetensors", "model-?????-of-?????.safetensors", "model.safetensors.index.json", "pytorch_model.bin",
    "pytorch_model-?????-of-?????.bin", "pytorch_model.bin.index.json", "value_head.safetensors", "config.json",
    "generation_config.json", "adapter_config.json", "adapter_model.safetensors", "adapter_model.bin",
    "raft_adapter.json", "tokenizer.json", "tokenizer.model", "tokenizer_config.json", "special_tokens_map.json",
    "added_tokens.json", "vocab.json", "merges.txt", "chat_template.jinja", "chat_template.json",
    "update/factors.safetensors",
)  # fmt: skip
"""Files of an earlier model that would be loaded with the new one; ``HfApi.upload_folder`` deletes only on request."""


@dataclass(frozen=True)
class PushOptions:
    """Upload"""

    source: list[str] = argument(
        [],
        "Run directory, or the directory of a model; then its name on the hub: OWNER/NAME.",
        metavar="RUN OWNER/NAME",
        required=True,
        commas=False,
        positional=True,
    )
    model: Literal["final", "best"] = argument("final", "The policy of a run to upload: the last or the best one.")
    private: bool = argument(False, "Create a private repository, if it does not exist yet.")

    def __post_init__(self) -> None:
        count = len(self.source)
        require(count in (0, 2), f"got {count} values, expected two: the run, and OWNER/NAME on the hub.")


@dataclass(frozen=True)
class PushConfig:
    """Upload a run's model with its card and curve to the Hugging Face hub.

    Log in first with `hf auth login`, or set HF_TOKEN. The card shows the settings. Samples and data are not uploaded.
    """

    push: PushOptions = field(default_factory=PushOptions)

    examples: ClassVar[tuple[str, ...]] = (
        "raft push output_models/first_run my-name/my-model --private",
        "raft push output_models/merged my-name/my-model",
    )


def main(config: PushConfig) -> None:
    """Upload the directory and print its address."""
    from huggingface_hub import HfApi
    from huggingface_hub.errors import HfHubHTTPError, HFValidationError

    from raft.data import _seen
    from raft.models.usage import _renamed
    from raft.reports.model_card import write_card
    from raft.reports.verdict_text import loss_warning
    from raft.rewards.models.contract import FILE as CONTRACT
    from raft.rewards.models.contract import RewardContract
    from raft.runs.files import write_text

    path, repository = config.push.source
    run = Path(path)
    directory = model_directory(run, config.push.model)
    if warning := loss_warning(directory):
        note(f"warning: {directory}: {warning}")
    hub = HfApi()
    try:
        check_base_is_published(directory)
        hub.create_repo(repository, private=config.push.private or None, exist_ok=True)
        if (run / "summary.json").is_file() and not (directory / CONTRACT).is_file():
            write_card(run, config.push.model, published_as=repository)
        elif (card := directory / "README.md").is_file():
            text = card.read_text(encoding="utf-8")
            if (renamed := _renamed(_with_hub_base(text, directory), repository)) != text:
                write_text(card, renamed)
        message, contract = "Upload by raft push", RewardContract.load(str(directory))
        ignored = [
            f"{EXACT}/*",
            COPY_FILE,  # it has a local path
            _seen.FILE,  # it would let others test whether a text was in the training data
            *(f"{name}{inside}" for name in LEFTOVERS for inside in ("", "/*")),
            *([CONTRACT] if contract else []),
        ]
        hub.upload_folder(
            repo_id=repository,
            folder_path=directory,
            ignore_patterns=ignored,
            delete_patterns=[*MODEL_FILES, *([] if contract else [CONTRACT])],
            commit_message=message,
        )
        if contract:  # its examples are held-out pairs
            with TemporaryDirectory() as folder:
                replace(contract, examples=()).save(Path(folder))
                hub.upload_folder(repo_id=repository, folder_path=folder, commit_message=message)
    except UserError:
        raise
    except HFValidationError:
        raise UserError(f"got the name {repository}, expected OWNER/NAME.") from None
    except HfHubHTTPError as error:
        code = error.response.status_code if error.response is not None else None
        remedy = "Log in with `hf auth login`, or set HF_TOKEN." if code in (401, 403) else "Try again later."
        remedy = reason_of(error) if code == 400 else remedy
        raise UserError(f"{hub.endpoint} refused the upload to {repository} (status {code}). {remedy}") from None
    except ValueError as error:
        where = f"{directory}/README.md" if "README.md" in str(error) else directory
        raise UserError(f"{where}: {reason_of(error)}") from None
    except Exception as error:
        if not is_connection_error(error):
            raise
        raise UserError(f"no connection to {hub.endpoint}: {error}") from None
    print(f"{hub.endpoint}/{repository}")


def model_directory(path: Path, name: str) -> Path:
    """Return ``path/name`` of a run, or ``path`` if it has a model itself."""
    for directory in (path / name, path):
        if any((directory / file).is_file() for file in ("config.json", "adapter_config.json")):
            return directory
    raise UserError(f"got {path}, expected a run with {name}/, or the directory of a model.")


def check_base_is_published(directory: Path) -> None:
    """Raise UserError for an adapter whose base model exists only on this machine, as others could not load it."""
    from raft.models._base import recorded_base

    settings = directory / "adapter_config.json"
    if settings.is_file():
        base = str(json_file.read_object(settings).get("base_model_name_or_path"))
        if recorded_base(directory, base) or not _is_on_hub(base, directory):
            merge = f"raft merge --adapter {shlex.quote(str(directory))} --output_dir merged"
            raise UserError(f"{directory} is an adapter for {base}, which is not on the hub. Merge it first: {merge}")


def _with_hub_base(card: str, directory: Path) -> str:
    """Replace the base in the metadata of an adapter's card by that of its settings: the hub refuses a local path."""
    settings = directory / "adapter_config.json"
    header = re.match(r"(?s)---\n.*?\n---", card)
    if not (settings.is_file() and header):
        return card
    base = str(json_file.read_object(settings).get("base_model_name_or_path"))
    metadata = re.sub(r"(?m)^(base_model: |- base_model:adapter:)\S.*", lambda line: line[1] + base, header[0])
    return metadata + card[header.end() :]


def _is_on_hub(base: str, adapter: Path) -> bool:
    """Ask the hub about a base without a record, because a path such as ``models/sft`` looks like one of its names."""
    from huggingface_hub import HfApi
    from huggingface_hub.errors import GatedRepoError, HFValidationError, RepositoryNotFoundError

    from raft.models._base import local_base

    if base.count("/") > 1 or local_base(adapter, base):
        return False
    try:
        HfApi().auth_check(base)
    except (HFValidationError, RepositoryNotFoundError) as error:
        return isinstance(error, GatedRepoError)
    return True
