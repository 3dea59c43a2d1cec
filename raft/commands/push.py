"""`raft push`: upload a run's model with its card and curve to the Hugging Face hub.

The upload is staged in a temporary folder without local paths and training data. The model's folder stays unchanged.

A reward model also has a *contract*: a file that records how texts must be formatted for it, and its held-out results.
"""

import json
import re
import shlex
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from raft.core import text_files
from raft.core.config import require
from raft.core.errors import UserError, reason_of
from raft.core.flags import Group, argument
from raft.core.hub import is_connection_error
from raft.core.model_identity import COPY_FILE, EXACT
from raft.core.settings import CommandConfig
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
from raft.runs.card_file import CARD, EARLIER_CARDS, edit_card, has_checksum, read_card, would_lose_edits
from raft.runs.stored_run import parent_run, settings_of

if TYPE_CHECKING:
    from huggingface_hub import HfApi

MODEL_FILES = (
    "model.safetensors", "model-?????-of-?????.safetensors", "model.safetensors.index.json", "pytorch_model.bin",
    "pytorch_model-?????-of-?????.bin", "pytorch_model.bin.index.json", "value_head.safetensors", "config.json",
    "generation_config.json", "adapter_config.json", "adapter_model.safetensors", "adapter_model.bin",
    "raft_adapter.json", "tokenizer.json", "tokenizer.model", "tokenizer_config.json", "special_tokens_map.json",
    "added_tokens.json", "vocab.json", "merges.txt", "chat_template.jinja", "chat_template.json",
    "update/factors.safetensors",
)  # fmt: skip
"""Files that an upload deletes on the hub. Otherwise an earlier model's files would be loaded with the new model."""
# Never uploaded, in this order: the fp32 weights before rounding, a record with a local path, the hashes of the
# training prompts (they would let others test whether a text was in the data), and replaced model cards.
_LOCAL_FILES = (EXACT, COPY_FILE, seen_prompts.FILE, EARLIER_CARDS)
_FILES_WITH_PATHS = ("config.json", TOKENIZER_CONFIG, "adapter_config.json", adapter_settings.RECORD_FILE)
_TEXT_FILES = ("*.json", "*.jinja", CARD, "Modelfile")
_PATH = re.compile(r"/[^\n]*/[^\n]*")  # an absolute path, such as /home/model
_PATH_KEY = re.compile(r"_?name_or_path|\w+_file")  # the settings in which transformers stores paths


class PushOptions(Group):
    """Upload"""

    source: list[str] = argument(
        [],
        "Run directory, or the directory of a model; then its name on the hub: OWNER/NAME.",
        metavar="RUN OWNER/NAME",
        required=True,
        commas=False,
        positional=True,
    )
    model: Literal["final", "best"] | None = argument(
        None, "The model of a run to upload. Default: best if the verdict recommends it, otherwise final."
    )
    private: bool = argument(True, "Upload only to a private repository. Pass false to publish the model.")

    def check(self) -> None:
        count = len(self.source)
        require(count in (0, 2), f"got {count} values, expected two: the run, and OWNER/NAME on the hub.")


@dataclass(frozen=True)
class PushConfig(CommandConfig):
    """Upload a run's model with its card and curve to the Hugging Face hub.

    Log in first with `hf auth login`, or set HF_TOKEN. Samples and data are not uploaded. The command names any
    text of yours that the model's files contain, such as a system message.
    """

    push: PushOptions = field(default_factory=PushOptions)

    examples: ClassVar[tuple[str, ...]] = (
        "raft push output_models/first_run my-name/my-model",
        "raft push output_models/merged my-name/my-model --private false",
    )


def main(config: PushConfig) -> None:
    """Upload the model and print its address."""
    from huggingface_hub import HfApi
    from huggingface_hub.errors import HfHubHTTPError, HFValidationError

    from raft.evaluation.model_card import write_card

    path, repository = Path(config.push.source[0]), config.push.source[1]
    directory = model_directory(path, config.push.model)
    hub = HfApi()
    try:
        check_base_is_published(directory)
        is_in_finished_run = directory.parent == path and (path / "summary.json").is_file()
        if is_in_finished_run and not any((directory / name).exists() for name in (CARD, CONTRACT)):
            write_card(path, directory.name)
        _upload(hub, directory, repository, private=config.push.private)
    except UserError:
        raise
    except HFValidationError:
        raise UserError(f"got the name {repository}, expected OWNER/NAME.") from None
    except HfHubHTTPError as error:
        code = error.response.status_code if error.response is not None else None
        remedy = "Log in with `hf auth login`, or set HF_TOKEN." if code in (401, 403) else "Try again later."
        if code == 400:
            remedy = reason_of(error)
        raise UserError(f"{hub.endpoint} refused the upload to {repository} (status {code}). {remedy}") from None
    except ValueError as error:  # the hub's client checks the files, such as the card's metadata
        where = f"{directory}/README.md" if "README.md" in str(error) else directory
        raise UserError(f"{where}: {reason_of(error)}") from None
    except Exception as error:
        if not is_connection_error(error):
            raise
        raise UserError(f"no connection to {hub.endpoint}: {error}") from None
    print(f"{hub.endpoint}/{repository}")


def _upload(hub: HfApi, directory: Path, repository: str, *, private: bool) -> None:
    with TemporaryDirectory() as folder:
        stage(directory, Path(folder), repository)
        hub.create_repo(repository, private=private, exist_ok=True)
        if private and not hub.model_info(repository).private:
            raise UserError(
                f"{repository} is public, so nothing was uploaded. To publish the model, pass --private false."
            )
        keep_remote_card(hub, repository, Path(folder))
        note(f"uploading {directory}")
        for kind, text in user_texts(directory, Path(folder)).items():
            note(f"its files contain your {kind}: {text}")
        hub.upload_folder(
            repo_id=repository,
            folder_path=folder,
            delete_patterns=[*MODEL_FILES, CONTRACT],
            commit_message="Upload by raft push",
        )


def model_directory(path: Path, name: str | None) -> Path:
    """Return the model to upload: ``path/name``, by default a run's recommended model, or else ``path`` itself."""
    from raft.evaluation.verdict.finished_run import refuse_worse
    from raft.models.pretrained import model_in

    if name is None:
        refuse_worse(str(path), "RUN")  # raises if the run's verdict says that training made the model worse
    for directory in (path / name if name else Path(model_in(str(path))), path):
        if any((directory / file).is_file() for file in ("config.json", "adapter_config.json")):
            return directory
    raise UserError(f"got {path}, expected a run with {name or 'final'}/, or the directory of a model.")


def check_base_is_published(directory: Path) -> None:
    """Raise UserError for an adapter whose base model exists only on this machine, as others could not load it."""
    base = _base_of(directory)
    # ``recorded_base`` returns the local model that the adapter was trained on, if it has a record of one.
    if base is not None and (adapter_settings.recorded_base(directory, base) or not _is_on_hub(base, directory)):
        merge = f"raft merge --adapter {shlex.quote(str(directory))} --dtype bf16 --output_dir merged"
        raise UserError(f"{directory} is an adapter for {base}, which is not on the hub. Merge it first: {merge}")


def _is_on_hub(base: str, adapter: Path) -> bool:
    """Ask the hub whether it has the base model, because a local path such as ``models/sft`` looks like a hub name."""
    from huggingface_hub import HfApi
    from huggingface_hub.errors import GatedRepoError, HFValidationError, RepositoryNotFoundError

    if base.count("/") > 1 or adapter_settings.local_base(adapter, base):
        return False
    try:
        HfApi().auth_check(base)
    except (HFValidationError, RepositoryNotFoundError) as error:
        return isinstance(error, GatedRepoError)  # a subclass of RepositoryNotFoundError, for a model that does exist
    return True


def stage(directory: Path, folder: Path, repository: str) -> None:
    """Fill ``folder`` with links to a model's files, and with cleaned copies of the files that hold private details."""
    texts = {name: _without_paths(directory / name) for name in _FILES_WITH_PATHS if (directory / name).is_file()}
    if card := read_card(directory):
        # A card without a checksum may be from an earlier version, which copied the run's flags into it.
        public = card if has_checksum(card) else upgrade.without_private_settings(card)
        if public != card:
            note("the card is uploaded without the flags and notes that an earlier version copied into it")
        # Name the base and the model as the hub knows them.
        texts[CARD] = edit_card(public, lambda text: with_model_name(_with_hub_base(text, directory), repository))
    for name, text in texts.items():
        (folder / name).write_text(text, encoding="utf-8")
    if contract := RewardContract.load(str(directory)):
        base = contract.base_model and _base_of(directory)  # the hub's name instead of a local path
        replace(contract, examples=(), base_model=base).save(folder)  # omit the examples, which are the user's data
    for file in directory.rglob("*"):
        relative = file.relative_to(directory)
        has_cleaned_copy = str(relative) in (*texts, CONTRACT)
        if file.is_file() and not has_cleaned_copy and not any(map(_stays_local, relative.parts)):
            (folder / relative).parent.mkdir(parents=True, exist_ok=True)
            (folder / relative).symlink_to(file.resolve())


def keep_remote_card(hub: HfApi, repository: str, folder: Path) -> None:
    """Remove the model card from ``folder`` if uploading it would overwrite the user's edits on the hub."""
    card = read_card(folder)
    if not card or CARD not in hub.list_repo_files(repository):
        return
    with TemporaryDirectory() as cache:
        remote = read_card(Path(hub.hf_hub_download(repository, CARD, cache_dir=cache)).parent)
    if would_lose_edits(remote, card):
        (folder / CARD).unlink()
        # If an earlier version published private flags in that card, upload the same card without them.
        if upgrade.is_earlier_card(remote) and (public := upgrade.without_private_settings(remote)) != remote:
            (folder / CARD).write_text(public, encoding="utf-8")
            note(f"removing the flags that an earlier version put into {repository}'s card; its history still has them")
        note(
            f"the {CARD} of {repository} may have your edits, so it is kept, with any figures of an earlier model. "
            "To replace it, delete it on the hub and push again"
        )


def user_texts(directory: Path, folder: Path) -> dict[str, str]:
    """Return the user's own texts, such as the system message, that occur in the files staged in ``folder``."""
    settings = (
        text_files.read_json_object(directory / TOKENIZER_CONFIG) if (directory / TOKENIZER_CONFIG).is_file() else {}
    )
    task, flags = ModelTask.read(settings, directory) or ModelTask(), settings_of(parent_run(directory))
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
    """Whether any part of a setting occurs in ``staged``, the joined text of the files to upload.

    A list occurs if one of its items does. A JSON text such as '{"enable_thinking": false}' occurs if its key does.
    """
    if isinstance(value, list | dict):
        return any(_occurs(part, staged) for part in value)
    if not (value and isinstance(value, str)):
        return False
    json_keys = re.findall(r'"(\w+)"\s*:', value) if value.startswith("{") else []
    escaped = [json.dumps(value)[1:-1], json.dumps(value, ensure_ascii=False)[1:-1]]  # as within a JSON string
    return any(text in staged for text in (value, *escaped, *json_keys))


def _stays_local(name: str) -> bool:
    """Whether a file or folder must not be uploaded: it is hidden, left by another program, or in ``_LOCAL_FILES``."""
    is_hidden = name.startswith(".") and name != ".gitattributes"  # such as .env or .git
    return is_hidden or is_leftover(name) or any(map(Path(name).match, _LOCAL_FILES))


def _without_paths(file: Path) -> str:
    """Return the text of a JSON settings file without the local paths from which its model was loaded."""

    def public(value: Any) -> Any:
        """Drop entries such as "_name_or_path": "/home/me/model", also from nested mappings."""
        if not isinstance(value, dict):
            return value
        path_keys = [key for key, text in value.items() if _PATH_KEY.fullmatch(key) and _PATH.fullmatch(str(text))]
        return {key: public(part) for key, part in value.items() if key not in path_keys}

    settings = text_files.read_json_object(file)
    cleaned = public(settings)
    if file.name == adapter_settings.RECORD_FILE:
        cleaned.pop("base_model", None)  # a local base, which adapter_config.json no longer names
    return file.read_text(encoding="utf-8") if cleaned == settings else json.dumps(cleaned, indent=2) + "\n"


def _base_of(directory: Path) -> str | None:
    """Return the base model that an adapter names, or None for a full model."""
    settings = directory / "adapter_config.json"
    return str(text_files.read_json_object(settings).get("base_model_name_or_path")) if settings.is_file() else None


def _with_hub_base(card: str, directory: Path) -> str:
    """Set the base model in a card's metadata to the name in adapter_config.json. The hub refuses a local path."""
    base = _base_of(directory)
    header = re.match(r"(?s)---\n.*?\n---", card)  # the YAML front matter
    if not (base and header):
        return card
    # Replace PATH in the lines "base_model: PATH" and "- base_model:adapter:PATH".
    metadata = re.sub(r"(?m)^(base_model: |- base_model:adapter:)\S.*", lambda line: line[1] + base, header[0])
    return metadata + card[header.end() :]
