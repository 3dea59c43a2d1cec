"""Load and export tokenizers, so that training and every other program split a text alike. Does not import torch.

transformers 5 rebuilds a tokenizer from its class, and the result may differ from ``tokenizer.json``. Loading therefore
compares the two, and keeps the original files in the attribute ``raft_original``. An export writes those files back,
because converters and servers need files that transformers no longer saves.
"""

import json
import re
from collections.abc import Collection, Iterable, Iterator
from copy import replace
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from raft.core import hub, text_files
from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.core.text_files import entries
from raft.data.chat.jinja_template import set_defaults
from raft.data.chat.markup import SAMPLING, end_tokens, task_tokens, tokens_used_in
from raft.data.chat.tool_formats import TOOL_FORM
from raft.data.rows import Row
from raft.models.adapter_settings import (
    adapter_base,
    is_adapter,
)
from raft.models.model_files import read_optional_json
from raft.models.pretrained import (
    MODEL_FLAG,
    load_config,
    load_pretrained,
)
from raft.models.saved_task import TASK, as_exported, keep_tags_of_model
from raft.runs.files import write_json

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

TOKENIZER_CONFIG = "tokenizer_config.json"
SPECIAL_TOKENS_MAP = "special_tokens_map.json"
ADDED_TOKENS = "added_tokens.json"
VOCABULARIES = ("tokenizer.json", "*.model", "*.spm", "vocab.*", "merges.txt", "*.tiktoken", "tekken.json")
# These vocabulary files do not list added tokens, so they stay valid when a run adds tokens.
_BASE_VOCABULARIES = ("*.model", "*.spm", "vocab.*", "merges.txt", "*.tiktoken")
# The files of a vision-language model's image and video processors.
_PROCESSOR_FILES = (
    "preprocessor_config.json", "video_preprocessor_config.json", "processor_config.json", "chat_template.json",
)  # fmt: skip
_GENERIC_CLASS = "PreTrainedTokenizerFast"  # follows tokenizer.json exactly, in transformers 4 and 5
# Tokens that start a turn in common chat templates.
TURN_TOKENS = ("<|im_start|>", "<|start_header_id|>", "<start_of_turn>", "<|turn>", "<|assistant|>", "[INST]")
# Special tokens that end no turn, in the order in which they are tried for padding.
PAD_TOKENS = ("<pad>", "[PAD]", "<|pad|>", "<|finetune_right_pad_id|>", "<|endoftext|>", "<unk>")
# Converters read these settings, but transformers 5 does not save them.
_CONVERTER_KEYS = ("add_bos_token", "add_eos_token", "add_prefix_space", "legacy")
_PLAIN_TEXT = "the sea is cold"
TEST_TEXTS = (
    _PLAIN_TEXT,
    " It's  12345.67,\n\n\t2 + 2 =  4 ",
    "if (aB):\r\n    return -1",
    "今天天气 café e\u0301 Привет 🙂",
)


@dataclass(frozen=True)
class OriginalFiles:
    """The files that a tokenizer was loaded from, by name, with its size and special tokens at that time.

    Attributes:
        is_outdated: whether loading has changed its special tokens, so that some files no longer describe it.
    """

    files: dict[str, bytes]
    size: int
    special_tokens: dict[str, Any]
    is_outdated: bool = False


def load_tokenizer(
    config: ModelConfig, *, base: str | None = None, flag: str = MODEL_FLAG, needs_eos: bool = True, checks: bool = True
) -> PreTrainedTokenizerBase:
    """Load a model's tokenizer. The pad token differs from EOS if the vocabulary allows: see :func:`pad_token`.

    An adapter without a tokenizer gets the tokenizer of ``base``, or else of the base model that the adapter records.
    With ``checks``, the tokenizer is compared with its tokenizer.json, and corrected if they differ.

    Raises:
        UserError: if the tokenizer cannot be loaded, or lacks an EOS token and ``needs_eos`` is set (encoders do not
            need EOS).
    """
    from transformers import AutoTokenizer, LlamaTokenizer

    if is_adapter(config.model_name_or_path) and not (Path(config.model_name_or_path) / TOKENIZER_CONFIG).is_file():
        config = replace(config, model_name_or_path=adapter_base(config.model_name_or_path, base=base))
        return load_tokenizer(config, flag=flag, needs_eos=needs_eos, checks=checks)
    name = config.model_name_or_path
    _refuse_missing_files(name, flag)

    # Choose the class, and load.
    tokenizer_class: Any = AutoTokenizer
    options: dict[str, Any] = {}
    if _is_bare_llama(name):
        tokenizer_class, options = LlamaTokenizer, {"add_bos_token": True}
    if is_adapter(name) and not text_files.read_json_object(Path(name) / TOKENIZER_CONFIG, flag).get("tokenizer_class"):
        options |= _class_of_base(config, base, flag)
    tokenizer: Any = load_pretrained(tokenizer_class, name, flag, trust_remote_code=config.trust_remote_code, **options)

    # Check it, and apply the run's settings.
    if checks:
        verify_tokenizer(tokenizer, name, flag, generates=needs_eos)
    keep_tags_of_model(tokenizer, name)  # an older model may expect tool calls as tags, such as <calc>
    if needs_eos and config.template == "auto":
        _warn_of_lost_template(tokenizer, name)
    if config.chat_template_kwargs:
        set_defaults(tokenizer, config.chat_template_kwargs, warns=needs_eos)
    if tokenizer.eos_token_id is None and needs_eos:
        raise UserError(f"{flag}: the tokenizer of {config.model_name_or_path} has no EOS token, which ends responses.")
    if tokenizer.pad_token_id in (None, tokenizer.eos_token_id):
        tokenizer.pad_token = pad_token(tokenizer)
    return tokenizer


def _class_of_base(config: ModelConfig, base: str | None, flag: str) -> dict[str, Any]:
    """Return ``{"config": the base's config}``, from which AutoTokenizer infers an adapter's tokenizer class."""
    name = adapter_base(config.model_name_or_path, base=base)
    if is_adapter(name):
        return _class_of_base(replace(config, model_name_or_path=name), None, flag)
    flag = f"{flag}: base model of {config.model_name_or_path}"
    return {"config": load_config(name, trust_remote_code=config.trust_remote_code, flag=flag)}


def pad_token(tokenizer: PreTrainedTokenizerBase) -> str | None:
    """Select a pad token other than EOS, or fall back to EOS if the vocabulary has none.

    The toolkit finds padding by attention masks, but other programs mask every pad token. If that were EOS, they would
    never train EOS, and would read the score of a reward model one token too early.
    """
    vocabulary, eos = tokenizer.get_vocab(), tokenizer.eos_token
    return next((token for token in PAD_TOKENS if token in vocabulary and token != eos), eos)


def _refuse_missing_files(name: str, flag: str) -> None:
    """Raise UserError for a model directory without tokenizer files. transformers would build an empty tokenizer."""
    folder = Path(name)
    # ByT5 and Canine read bytes and characters, and remote code (auto_map) may have any files.
    needs_no_vocabulary = any(
        re.search(rb"auto_map|ByT5|Canine", file.read_bytes()) for file in _files(folder, TOKENIZER_CONFIG)
    )
    if (folder / "config.json").is_file() and not needs_no_vocabulary and not _files(folder, *VOCABULARIES):
        raise _no_tokenizer_error(name, flag)


def _is_bare_llama(name: str) -> bool:
    """Whether a Llama has only ``tokenizer.model``; ``AutoTokenizer`` would omit BOS and the leading space."""
    if [file.name for file in _files(Path(name), TOKENIZER_CONFIG, *VOCABULARIES)] != ["tokenizer.model"]:
        return False
    return read_optional_json(Path(name, "config.json")).get("model_type") in ("llama", "mistral", "mixtral")


def _no_tokenizer_error(name: str, flag: str) -> UserError:
    return UserError(
        f"{flag}: {name} has no tokenizer, expected tokenizer.json or tokenizer.model, and {TOKENIZER_CONFIG}. Copy "
        "them from the model that it was trained from."
    )


def _files(folder: Path, *patterns: str) -> list[Path]:
    return [file for pattern in patterns for file in entries(folder, pattern) if file.is_file()]


def verify_tokenizer(tokenizer: Any, name: str, flag: str, *, generates: bool) -> None:
    """Correct a loaded tokenizer where it differs from its files, and warn of mismatches with its model.

    Args:
        generates: whether the tokenizer belongs to a language model, and so must also decode correctly.

    Raises:
        UserError: if it has no vocabulary.
    """
    if tokenizer.vocab_size <= len(tokenizer.all_special_tokens) + 1:
        raise _no_tokenizer_error(name, flag)
    folder = hub.folder_of(name)
    is_fast = hasattr(tokenizer, "backend_tokenizer")
    if is_fast and (folder / "tokenizer.json").is_file():
        _use_tokenizer_json(tokenizer, folder / "tokenizer.json")
    is_changed = False
    if is_fast:
        is_changed = _match_special_tokens_anywhere(tokenizer)

    # Keep the original files for exports.
    files = _files(folder, TOKENIZER_CONFIG, SPECIAL_TOKENS_MAP, ADDED_TOKENS, *VOCABULARIES)
    settings = [text_files.read_json_object(file) for file in _files(folder, "config.json", "generation_config.json")]
    if Path(name).is_dir() or any("vision_config" in config for config in settings):
        files += filter(None, (hub.file_in(name, file) for file in _PROCESSOR_FILES))
    contents = {file.name: file.read_bytes() for file in files}
    tokenizer.raft_original = OriginalFiles(contents, len(tokenizer), dict(tokenizer.special_tokens_map), is_changed)

    if generates:
        if (text := tokenizer.decode(_ids(tokenizer, _PLAIN_TEXT))).strip() != _PLAIN_TEXT:
            warn_once(f"the tokenizer of {name} loses text: {_PLAIN_TEXT!r} comes back as {text!r}")
        _warn_of_eos_mismatch(tokenizer, [config.get("eos_token_id") for config in settings], name)


def _ids(tokenizer: Any, text: str) -> list[int]:
    return list(tokenizer(text, add_special_tokens=False).input_ids)


def _read_tokenizer_json(file: Path) -> Any:
    """Load ``tokenizer.json`` with the tokenizers library, which unlike transformers changes nothing in it."""
    from tokenizers import Tokenizer

    tokenizer = Tokenizer.from_file(str(file))
    tokenizer.no_padding()
    tokenizer.no_truncation()
    return tokenizer


def _use_tokenizer_json(tokenizer: Any, file: Path) -> None:
    """Use the pipeline in ``tokenizer.json`` if the loaded tokenizer encodes or decodes test texts differently."""
    from_file, backend = _read_tokenizer_json(file), tokenizer.backend_tokenizer
    for text in (*TEST_TEXTS, f"{tokenizer.eos_token or ''}{_PLAIN_TEXT}"):
        ids = from_file.encode(text, add_special_tokens=False).ids
        if ids != _ids(tokenizer, text) or (from_file.decoder and from_file.decode(ids) != backend.decode(ids)):
            backend.normalizer, backend.pre_tokenizer = from_file.normalizer, from_file.pre_tokenizer
            backend.model, backend.decoder = from_file.model, from_file.decoder or backend.decoder
            return


def _match_special_tokens_anywhere(tokenizer: Any) -> bool:
    """Make special tokens match directly after a letter, as in ``a</s>``; return whether any token needed this.

    A token with the setting ``normalized`` or ``single_word`` may be recognised only after a space.
    """
    from tokenizers import AddedToken

    fixed = [
        AddedToken(token.content, lstrip=token.lstrip, rstrip=token.rstrip, normalized=False, special=True)
        for token_id, token in tokenizer.added_tokens_decoder.items()
        if token.special and (token.normalized or token.single_word) and token_id not in _ids(tokenizer, f"a{token}")
    ]
    if fixed:
        tokenizer.backend_tokenizer.add_special_tokens(fixed)
    return bool(fixed)


def _warn_of_eos_mismatch(tokenizer: Any, configured: list[Any], name: str) -> None:
    """Warn if no ``eos_token_id`` of the model's settings, each an ID or a list, is an end token of the tokenizer."""
    ids = [i for value in configured for i in (value if isinstance(value, list) else [value]) if isinstance(i, int)]
    if not ids or tokenizer.eos_token_id is None:
        return
    if tokenizer.eos_token_id in ids:
        return
    if not set(ids).isdisjoint(end_tokens(tokenizer)):  # such as the chat template's end of turn
        return
    warn_once(
        f"{name}: the model's eos_token_id is {ids[0]}, its tokenizer's is {tokenizer.eos_token_id} "
        f"({tokenizer.eos_token}). Both end a response, and training writes the tokenizer's. Wrong tokenizer?"
    )


def saved_pad_token_id(tokenizer: Any) -> int | None:
    """Return the pad token in a tokenizer's files, which loading replaces if it is EOS or missing."""
    original = getattr(tokenizer, "raft_original", None)
    token = original.special_tokens.get("pad_token") if original else tokenizer.pad_token
    return tokenizer.convert_tokens_to_ids(token) if token else None


def _warn_of_lost_template(tokenizer: Any, name: str) -> None:
    """Warn if a tokenizer has the tokens of a chat model, but no chat template."""
    if not tokenizer.chat_template and (tags := sorted(tokenizer.get_added_vocab().keys() & TURN_TOKENS)):
        warn_once(
            f"{name} has the token {tags[0]} but no chat template, so turns are written as ###Human and ###Assistant. "
            "For a chat model, copy its chat_template.jinja; for a base model, train or sample with "
            "--template human_assistant."
        )


def export_tokenizer(tokenizer: Any, directory: Path) -> None:
    """Add a tokenizer to the directory of a saved model, with the template, stop strings and task of its training.

    :func:`save_tokenizer` writes the files. This function then adds those settings, and checks that the files reload.
    """
    tokenizer = as_exported(tokenizer)
    save_tokenizer(tokenizer, directory)
    settings = _with_training_settings(text_files.read_json_object(directory / TOKENIZER_CONFIG), tokenizer)
    # Skip the check below for a slow tokenizer, and for remote code (auto_map), which may run only on request.
    if "auto_map" in settings or not hasattr(tokenizer, "backend_tokenizer"):
        _write_settings(directory, settings)
        return

    # Change as little as it takes for AutoTokenizer to reload the same tokenizer. First, try the settings as they are.
    if settings.get("tokenizer_class"):
        _write_settings(directory, settings)
        if _reloads_identically(tokenizer, directory):
            return

    # Second, state the class and the special tokens. AutoTokenizer takes them from config.json, which an adapter lacks.
    class_name = type(tokenizer).__name__.replace("TokenizersBackend", _GENERIC_CLASS)
    explicit = tokenizer.special_tokens_map | settings | {"tokenizer_class": class_name}
    _write_settings(directory, explicit)
    if _reloads_identically(tokenizer, directory):
        return

    # Third, save the tokenizer as it is in memory, and name the generic class, which follows that file exactly.
    tokenizer.backend_tokenizer.save(str(directory / "tokenizer.json"))
    _write_settings(directory, explicit | {"tokenizer_class": _GENERIC_CLASS})
    if not _reloads_identically(tokenizer, directory):
        warn_once(
            f"transformers builds the tokenizer of {tokenizer.name_or_path} in its own way, so some texts get other "
            f"tokens than in training. In other programs, load it with {_GENERIC_CLASS} instead of AutoTokenizer."
        )


def _with_training_settings(settings: dict[str, Any], tokenizer: Any) -> dict[str, Any]:
    """Replace the original's chat template, stop strings, system message and task in tokenizer_config.json."""
    keys = (*SAMPLING, TASK, TOOL_FORM)
    settings = {key: value for key, value in settings.items() if key not in keys}
    if "chat_template" in settings and isinstance(tokenizer.chat_template, str):  # older programs read only this one
        settings["chat_template"] = tokenizer.chat_template
    return settings | {key: value for key, value in getattr(tokenizer, "init_kwargs", {}).items() if key in keys}


def _write_settings(directory: Path, settings: dict[str, Any]) -> None:
    if settings != text_files.read_json_object(directory / TOKENIZER_CONFIG):
        write_json(directory / TOKENIZER_CONFIG, settings)


def _reloads_identically(tokenizer: Any, directory: Path) -> bool:
    """Whether ``AutoTokenizer`` reloads the directory with the same special tokens and the same IDs for test texts."""
    from transformers import AutoTokenizer

    def behaviour(candidate: Any) -> tuple[object, ...]:
        texts = [*TEST_TEXTS, f"a{tokenizer.eos_token or ''}b"]
        return candidate.special_tokens_map, candidate(texts, split_special_tokens=False).input_ids

    try:
        return behaviour(AutoTokenizer.from_pretrained(directory, trust_remote_code=False)) == behaviour(tokenizer)
    except MemoryError:
        raise
    except Exception:  # libraries raise unrelated types for a class that does not fit the files
        return False


def save_tokenizer(tokenizer: Any, directory: Path) -> None:
    """Write a tokenizer's original files and its chat template; only settings that must differ are changed."""
    tokenizer.save_pretrained(directory)
    original = getattr(tokenizer, "raft_original", None)
    changes: dict[str, Any] = {}  # the special tokens that have changed since loading, such as pad_token
    if original and original.size == len(tokenizer) and not original.is_outdated:  # the original files still apply
        for name, content in original.files.items():
            (directory / name).write_bytes(content)
        current = tokenizer.special_tokens_map
        changes = {role: token for role, token in current.items() if token != original.special_tokens.get(role)}
    elif original:  # tokens were added or changed
        _complete_changed(tokenizer, original, directory)
    for file in _files(directory, TOKENIZER_CONFIG, SPECIAL_TOKENS_MAP):
        before = text_files.read_json_object(file)
        settings = before | changes
        # Replace two names of transformers 5 by names that transformers 4 reads too.
        if settings.get("tokenizer_class") == "TokenizersBackend":
            settings["tokenizer_class"] = _GENERIC_CLASS
        if isinstance(settings.get("extra_special_tokens"), list):
            settings["additional_special_tokens"] = settings.pop("extra_special_tokens")
        if settings != before:
            write_json(file, settings)


def _complete_changed(tokenizer: Any, original: OriginalFiles, directory: Path) -> None:
    """For a tokenizer that has changed since loading, add the original files that are valid, and list added tokens."""
    vocabularies = _base_vocabularies(tokenizer)
    for name, content in original.files.items():
        if name in (*vocabularies, *_PROCESSOR_FILES):
            (directory / name).write_bytes(content)
    if not vocabularies:
        return

    # Those vocabularies lack the added tokens, so list these in the two files where converters look for them.
    added = tokenizer.added_tokens_decoder
    published = json.loads(original.files.get(TOKENIZER_CONFIG, b"{}"))
    settings = {name: published[name] for name in _CONVERTER_KEYS if name in published}
    settings |= text_files.read_json_object(directory / TOKENIZER_CONFIG)
    fields = ("content", "lstrip", "normalized", "rstrip", "single_word", "special")
    listed = {str(i): {name: getattr(token, name) for name in fields} for i, token in sorted(added.items())}
    write_json(directory / TOKENIZER_CONFIG, settings | {"added_tokens_decoder": listed})
    new_tokens = {token.content: i for i, token in added.items() if i >= original.size}
    all_added = json.loads(original.files.get(ADDED_TOKENS, b"{}")) | new_tokens
    if all_added:
        write_json(directory / ADDED_TOKENS, all_added)


def _base_vocabularies(tokenizer: Any) -> dict[str, bytes]:
    """Return the original vocabulary files that stay valid when tokens are added, by name."""
    files = tokenizer.raft_original.files if hasattr(tokenizer, "raft_original") else {}
    return {name: files[name] for name in files if any(fnmatch(name, kind) for kind in _BASE_VOCABULARIES)}


def adopt_files(tokenizer: Any, base: Any) -> None:
    """Make a tokenizer's export include the files that only the tokenizer ``base`` has, such as tokenizer.model."""
    lost_vocabularies = _base_vocabularies(base).keys() - _base_vocabularies(tokenizer).keys()
    if lost_vocabularies:  # with is_outdated, an export copies only the base's vocabularies and processor files
        tokenizer.raft_original = replace(base.raft_original, is_outdated=True)
    else:  # take only the files of the image and video processors
        processors = {name: content for name, content in base.raft_original.files.items() if "processor" in name}
        tokenizer.raft_original = replace(tokenizer.raft_original, files=processors | tokenizer.raft_original.files)


def tokenizer_faults(tokenizer: Any, directory: Path) -> Iterator[str]:
    """Describe each file of a saved tokenizer that is missing, or that would give other tokens than training had."""
    original = getattr(tokenizer, "raft_original", None)
    vocabularies = _base_vocabularies(tokenizer)
    for name, content in vocabularies.items():
        if not (directory / name).is_file():
            yield f"it lacks the base's {name}"
        elif (directory / name).read_bytes() != content:
            yield f"its {name} is not the base's"
    new_tokens = {text: i for text, i in tokenizer.get_added_vocab().items() if original and i >= original.size}
    if vocabularies and (unlisted := sorted(new_tokens.items() - _listed_added_tokens(directory).items())):
        yield f"programs that read {min(vocabularies)} cannot find the added token {unlisted[0][0]}"
    if hasattr(tokenizer, "backend_tokenizer") and (directory / "tokenizer.json").is_file():
        yield from _tokenisation_faults(tokenizer, directory / "tokenizer.json", [*new_tokens])


def _listed_added_tokens(directory: Path) -> dict[str, int]:
    """Read the added tokens as llama.cpp's converter does."""
    added = read_optional_json(directory / ADDED_TOKENS)
    tokens_by_id = read_optional_json(directory / TOKENIZER_CONFIG).get("added_tokens_decoder", {})
    return added | {token["content"]: int(token_id) for token_id, token in tokens_by_id.items()}


def _tokenisation_faults(tokenizer: Any, file: Path, new_tokens: list[str]) -> Iterator[str]:
    saved = _read_tokenizer_json(file)
    for text in (*TEST_TEXTS, *(f"a{token}b" for token in new_tokens)):
        trained = tokenizer(text, add_special_tokens=False, split_special_tokens=False).input_ids
        if saved.encode(text, add_special_tokens=False).ids != trained:
            yield f"its tokenizer.json splits {text!r} otherwise than training did"
            return


def special_in_messages(
    tokenizer: Any, model: ModelConfig, rows: Iterable[Row], named: Collection[str] = ()
) -> list[str]:
    """List the special tokens that the user has added to a model, and whose text occurs in the rows.

    A special token is markup: a message cannot contain it, and decoding removes it, also in servers. If training data
    has such a token in its messages, :func:`with_ordinary_tokens` must make the token an ordinary one.

    Args:
        named: the tokens that the user has listed in a flag.
    """
    if model.template == "raw":
        return []
    user_tokens = task_tokens(tokenizer, named)  # the IDs of tokens that were added for a task, such as <plan>
    added = tokenizer.added_tokens_decoder
    special = {text for text, token in user_tokens.items() if added[token].special} - {*PAD_TOKENS, *TURN_TOKENS}
    if not (occurring := tokens_used_in(rows, special, named)):
        return []
    reserved = [*_reserved_token_ids(model.model_name_or_path)]
    return sorted(text for text in occurring if user_tokens[text] not in reserved)


def _reserved_token_ids(model: str) -> Iterator[object]:
    """Yield the IDs that a model's settings name, such as those of its end tokens and of images."""
    for name in ("config.json", "generation_config.json"):
        for key, value in read_optional_json(hub.file_in(model, name)).items():
            if key.endswith(("_token_id", "_token_index")):
                yield from value if isinstance(value, list) else [value]


def with_ordinary_tokens(tokenizer: Any, model: ModelConfig, tokens: Collection[str]) -> Any:
    """Return a tokenizer in which these tokens are not special. This requires editing its files and reloading."""
    if not tokens:
        return tokenizer
    with TemporaryDirectory() as folder:
        export_tokenizer(tokenizer, Path(folder))
        files = [Path(folder, name) for name in ("tokenizer.json", TOKENIZER_CONFIG, SPECIAL_TOKENS_MAP)]
        for file in filter(Path.is_file, files):
            write_json(file, _unmark_special(text_files.read_json_object(file), tokens))
        changed = load_tokenizer(replace(model, model_name_or_path=folder, template="raw", chat_template_kwargs=None))
    changed.name_or_path = tokenizer.name_or_path
    return changed


def _unmark_special(settings: dict[str, Any], tokens: Collection[str]) -> dict[str, Any]:
    """Make ``tokens`` ordinary in the contents of one of a tokenizer's JSON files."""
    for token in (*settings.get("added_tokens", ()), *settings.get("added_tokens_decoder", {}).values()):
        if token["content"] in tokens:
            token["special"] = False
    for key in ("additional_special_tokens", "extra_special_tokens"):
        if isinstance(listed := settings.get(key), list):
            settings[key] = [
                item for item in listed if (item["content"] if isinstance(item, dict) else item) not in tokens
            ]
    return settings
