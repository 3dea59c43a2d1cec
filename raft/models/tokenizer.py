"""Check a tokenizer against its files on loading, and export the original files. Does not import torch.

transformers 5 rebuilds a tokenizer from its class. The result may split text differently from ``tokenizer.json``. If
there are no files, transformers builds an empty tokenizer.
"""

import json
import re
from collections.abc import Collection, Iterable, Iterator
from copy import copy
from dataclasses import dataclass, replace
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
from raft.models import tokenizer as tokenizer_files
from raft.models.adapter_settings import (
    adapter_base,
    is_adapter,
)
from raft.models.pretrained import (
    MODEL_FLAG,
    load_config,
    load_pretrained,
)
from raft.models.saved_task import TASK, keep_tags_of_model
from raft.runs.files import write_json

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

TOKENIZER_CONFIG, SPECIAL_TOKENS = "tokenizer_config.json", "special_tokens_map.json"
ADDED = "added_tokens.json"
VOCABULARIES = ("tokenizer.json", "*.model", "*.spm", "vocab.*", "merges.txt", "*.tiktoken", "tekken.json")
PROCESSORS = ("preprocessor_config.json", "video_preprocessor_config.json", "processor_config.json")
TURN_TOKENS = ("<|im_start|>", "<|start_header_id|>", "<start_of_turn>", "<|turn>", "<|assistant|>", "[INST]")
# Converters read these settings, but transformers 5 does not save them.
_CONVERTER_KEYS = ("add_bos_token", "add_eos_token", "add_prefix_space", "legacy")
WORDS = "the sea is cold"
TEST_TEXTS = (
    WORDS,
    " It's  12345.67,\n\n\t2 + 2 =  4 ",
    "if (aB):\r\n    return -1",
    "今天天气 café e\u0301 Привет 🙂",
)


@dataclass(frozen=True)
class Original:
    """The files that a tokenizer was loaded from, by name, with its size and special tokens at that time.

    Attributes:
        is_mended: whether loading has changed its special tokens, so that some files no longer describe it.
    """

    files: dict[str, bytes]
    size: int
    special_tokens: dict[str, Any]
    is_mended: bool = False


def refuse_missing(name: str, flag: str) -> None:
    """Raise UserError for a model directory without tokenizer files."""
    folder = Path(name)
    needs_no_vocabulary = any(
        re.search(rb"auto_map|ByT5|Canine", file.read_bytes()) for file in _files(folder, TOKENIZER_CONFIG)
    )
    if (folder / "config.json").is_file() and not needs_no_vocabulary and not _files(folder, *VOCABULARIES):
        raise _no_tokenizer_error(name, flag)


def is_bare_llama(name: str) -> bool:
    """Whether a Llama has only ``tokenizer.model``; ``AutoTokenizer`` would omit BOS and the leading space."""
    is_bare = [file.name for file in _files(Path(name), TOKENIZER_CONFIG, *VOCABULARIES)] == ["tokenizer.model"]
    model_types = {
        text_files.read_json_object(file).get("model_type") for file in _files(Path(name), "config.json") if is_bare
    }
    return bool(model_types & {"llama", "mistral", "mixtral"})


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
    is_changed = is_fast and _match_special_tokens_anywhere(tokenizer)
    files = _files(folder, TOKENIZER_CONFIG, SPECIAL_TOKENS, ADDED, *VOCABULARIES)
    settings = [text_files.read_json_object(file) for file in _files(folder, "config.json", "generation_config.json")]
    if Path(name).is_dir() or any("vision_config" in config for config in settings):
        files += filter(None, (hub.file_in(name, file) for file in (*PROCESSORS, "chat_template.json")))
    contents = {file.name: file.read_bytes() for file in files}
    tokenizer.raft_original = Original(contents, len(tokenizer), dict(tokenizer.special_tokens_map), is_changed)
    if generates:
        if (text := tokenizer.decode(_ids(tokenizer, WORDS))).strip() != WORDS:
            warn_once(f"the tokenizer of {name} loses text: {WORDS!r} comes back as {text!r}")
        _warn_of_eos_mismatch(tokenizer, [config.get("eos_token_id") for config in settings], name)


def _ids(tokenizer: Any, text: str) -> list[int]:
    return list(tokenizer(text, add_special_tokens=False).input_ids)


def _use_tokenizer_json(tokenizer: Any, file: Path) -> None:
    """Use the pipeline in ``tokenizer.json`` if the loaded tokenizer encodes or decodes test texts differently."""
    from tokenizers import Tokenizer

    from_file, backend = Tokenizer.from_file(str(file)), tokenizer.backend_tokenizer
    from_file.no_padding()
    from_file.no_truncation()
    for text in (*TEST_TEXTS, f"{tokenizer.eos_token or ''}{WORDS}"):
        ids = from_file.encode(text, add_special_tokens=False).ids
        if ids != _ids(tokenizer, text) or (from_file.decoder and from_file.decode(ids) != backend.decode(ids)):
            backend.normalizer, backend.pre_tokenizer = from_file.normalizer, from_file.pre_tokenizer
            backend.model, backend.decoder = from_file.model, from_file.decoder or backend.decoder
            return


def _match_special_tokens_anywhere(tokenizer: Any) -> bool:
    """Fix special tokens that are found only after a space (``normalized``); return whether there were any."""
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
    ids = [i for value in configured for i in (value if isinstance(value, list) else [value]) if isinstance(i, int)]
    if ids and tokenizer.eos_token_id not in (None, *ids) and set(ids).isdisjoint(end_tokens(tokenizer)):
        warn_once(
            f"{name}: the model's eos_token_id is {ids[0]}, its tokenizer's is {tokenizer.eos_token_id} "
            f"({tokenizer.eos_token}). Both end a response, and training writes the tokenizer's. Wrong tokenizer?"
        )


def saved_pad_token_id(tokenizer: Any) -> int | None:
    """Return the pad token in a tokenizer's files, which loading replaces if it is EOS or missing."""
    original = getattr(tokenizer, "raft_original", None)
    token = original.special_tokens.get("pad_token") if original else tokenizer.pad_token
    return tokenizer.convert_tokens_to_ids(token) if token else None


def notice_lost_template(tokenizer: Any, name: str) -> None:
    """Warn if a tokenizer has the tokens of a chat model, but no chat template."""
    if not tokenizer.chat_template and (tags := sorted(tokenizer.get_added_vocab().keys() & TURN_TOKENS)):
        warn_once(
            f"{name} has the token {tags[0]} but no chat template, so turns are written as ###Human and ###Assistant. "
            "For a chat model, copy its chat_template.jinja; for a base model, train or sample with "
            "--template human_assistant."
        )


def save_tokenizer(tokenizer: Any, directory: Path) -> None:
    """Write a tokenizer's original files and its chat template; only settings that must differ are changed."""
    tokenizer.save_pretrained(directory)
    original = getattr(tokenizer, "raft_original", None)
    changes: dict[str, Any] = {}
    if original and _is_as_loaded(tokenizer):
        for name, content in original.files.items():
            (directory / name).write_bytes(content)
        current = tokenizer.special_tokens_map
        changes = {role: token for role, token in current.items() if token != original.special_tokens.get(role)}
    elif original:
        _complete_changed(tokenizer, original, directory)
    for file in _files(directory, TOKENIZER_CONFIG, SPECIAL_TOKENS):
        before = text_files.read_json_object(file)
        settings = before | changes
        # The forms that both transformers 4 and 5 read.
        if settings.get("tokenizer_class") == "TokenizersBackend":
            settings["tokenizer_class"] = "PreTrainedTokenizerFast"
        if isinstance(settings.get("extra_special_tokens"), list):
            settings["additional_special_tokens"] = settings.pop("extra_special_tokens")
        if settings != before:
            write_json(file, settings)


def _is_as_loaded(tokenizer: Any) -> bool:
    return bool(tokenizer.raft_original.size == len(tokenizer) and not tokenizer.raft_original.is_mended)


def _complete_changed(tokenizer: Any, original: Original, directory: Path) -> None:
    """Add the files that transformers no longer writes, and list the added tokens for programs that read them."""
    vocabularies = kept_vocabularies(tokenizer)
    for name, content in original.files.items():
        if name in (*vocabularies, *PROCESSORS, "chat_template.json"):
            (directory / name).write_bytes(content)
    if not vocabularies:
        return
    added = tokenizer.added_tokens_decoder
    published = json.loads(original.files.get(TOKENIZER_CONFIG, b"{}"))
    settings = {name: published[name] for name in _CONVERTER_KEYS if name in published}
    settings |= text_files.read_json_object(directory / TOKENIZER_CONFIG)
    fields = ("content", "lstrip", "normalized", "rstrip", "single_word", "special")
    listed = {str(i): {name: getattr(token, name) for name in fields} for i, token in sorted(added.items())}
    write_json(directory / TOKENIZER_CONFIG, settings | {"added_tokens_decoder": listed})
    new_tokens = {token.content: i for i, token in added.items() if i >= original.size}
    if new_tokens := json.loads(original.files.get(ADDED, b"{}")) | new_tokens:
        write_json(directory / ADDED, new_tokens)


_WITHOUT_ADDED_TOKENS = ("*.model", "*.spm", "vocab.*", "merges.txt", "*.tiktoken")


def kept_vocabularies(tokenizer: Any) -> dict[str, bytes]:
    """Return the vocabulary files by name, as they were when the tokenizer was loaded."""
    files = tokenizer.raft_original.files if hasattr(tokenizer, "raft_original") else {}
    return {name: files[name] for name in files if any(fnmatch(name, kind) for kind in _WITHOUT_ADDED_TOKENS)}


def adopt_files(tokenizer: Any, base: Any) -> None:
    """Make a tokenizer's export include the files of its base that the tokenizer has lost."""
    if kept_vocabularies(base).keys() - kept_vocabularies(tokenizer).keys():
        tokenizer.raft_original = replace(base.raft_original, is_mended=True)
    else:  # such as the processors of images
        processors = {name: content for name, content in base.raft_original.files.items() if "processor" in name}
        tokenizer.raft_original = replace(tokenizer.raft_original, files=processors | tokenizer.raft_original.files)


def tokenizer_faults(tokenizer: Any, directory: Path) -> Iterator[str]:
    """Yield a phrase for each file that is missing, or that would give a program other tokens."""
    original = getattr(tokenizer, "raft_original", None)
    vocabularies = kept_vocabularies(tokenizer)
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
    added, settings = (
        text_files.read_json_object(file) if file.is_file() else {}
        for file in (directory / ADDED, directory / TOKENIZER_CONFIG)
    )
    return added | {token["content"]: int(i) for i, token in settings.get("added_tokens_decoder", {}).items()}


def _tokenisation_faults(tokenizer: Any, file: Path, new_tokens: list[str]) -> Iterator[str]:
    from tokenizers import Tokenizer

    saved = Tokenizer.from_file(str(file))
    saved.no_padding()
    saved.no_truncation()
    for text in (*TEST_TEXTS, *(f"a{token}b" for token in new_tokens)):
        trained = tokenizer(text, add_special_tokens=False, split_special_tokens=False).input_ids
        if saved.encode(text, add_special_tokens=False).ids != trained:
            yield f"its tokenizer.json splits {text!r} otherwise than training did"
            return


GENERIC = "PreTrainedTokenizerFast"
"""The class that follows tokenizer.json as it is, in transformers 4 and 5."""


def export_tokenizer(tokenizer: Any, directory: Path) -> None:
    """Add a tokenizer to the directory of a saved model, with the template, stop strings and task of its training."""
    tokenizer = copy(tokenizer)
    tokenizer.chat_template = getattr(tokenizer, "raft_chat_template", tokenizer.chat_template)
    save_tokenizer(tokenizer, directory)
    settings = _with_training_settings(text_files.read_json_object(directory / TOKENIZER_CONFIG), tokenizer)
    if "auto_map" in settings or not hasattr(tokenizer, "backend_tokenizer"):  # remote code may run only on request
        _write_settings(directory, settings)
        return
    # AutoTokenizer takes the class, and with it the special tokens, from config.json, which an adapter lacks.
    name = type(tokenizer).__name__.replace("TokenizersBackend", GENERIC)
    complete = tokenizer.special_tokens_map | settings | {"tokenizer_class": name}
    for attempt in (settings, complete) if settings.get("tokenizer_class") else (complete,):
        _write_settings(directory, attempt)
        if _reloads_identically(tokenizer, directory):
            return
    tokenizer.backend_tokenizer.save(str(directory / "tokenizer.json"))
    _write_settings(directory, complete | {"tokenizer_class": GENERIC})
    if not _reloads_identically(tokenizer, directory):
        warn_once(
            f"transformers builds the tokenizer of {tokenizer.name_or_path} in its own way, so some texts get other "
            f"tokens than in training. In other programs, load it with {GENERIC} instead of AutoTokenizer."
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

    def behaviour(one: Any) -> tuple[object, ...]:
        texts = [*TEST_TEXTS, f"a{tokenizer.eos_token or ''}b"]
        return one.special_tokens_map, one(texts, split_special_tokens=False).input_ids

    try:
        return behaviour(AutoTokenizer.from_pretrained(directory, trust_remote_code=False)) == behaviour(tokenizer)
    except MemoryError:
        raise
    except Exception:  # libraries raise unrelated types for a class that does not fit the files
        return False


def special_in_messages(
    tokenizer: Any, model: ModelConfig, rows: Iterable[Row], named: Collection[str] = ()
) -> list[str]:
    """List the user's special tokens whose text occurs in the rows. With the raw template, the list is empty."""
    if model.template == "raw":
        return []
    user_tokens, added = task_tokens(tokenizer, named), tokenizer.added_tokens_decoder
    special = {text for text, token in user_tokens.items() if added[token].special} - {*PAD_TOKENS, *TURN_TOKENS}
    if not (occurring := tokens_used_in(rows, special, named)):
        return []
    reserved = [*_reserved_token_ids(model.model_name_or_path)]
    return sorted(text for text in occurring if user_tokens[text] not in reserved)


def _reserved_token_ids(model: str) -> Iterator[object]:
    """Yield the IDs that a model's settings name, such as those of its end tokens and of images."""
    for file in filter(None, (hub.file_in(model, name) for name in ("config.json", "generation_config.json"))):
        for key, value in text_files.read_json_object(file).items():
            if key.endswith(("_token_id", "_token_index")):
                yield from value if isinstance(value, list) else [value]


def with_ordinary_tokens(tokenizer: Any, model: ModelConfig, tokens: Collection[str]) -> Any:
    """Return a tokenizer in which these tokens are not special. This requires editing its files and reloading."""
    if not tokens:
        return tokenizer
    with TemporaryDirectory() as folder:
        export_tokenizer(tokenizer, Path(folder))
        for file in filter(
            Path.is_file, (Path(folder, name) for name in ("tokenizer.json", TOKENIZER_CONFIG, SPECIAL_TOKENS))
        ):
            write_json(file, _unmark_special(text_files.read_json_object(file), tokens))
        changed = load_tokenizer(replace(model, model_name_or_path=folder, template="raw", chat_template_kwargs=None))
    changed.name_or_path = tokenizer.name_or_path
    return changed


def _unmark_special(settings: dict[str, Any], tokens: Collection[str]) -> dict[str, Any]:
    for token in (*settings.get("added_tokens", ()), *settings.get("added_tokens_decoder", {}).values()):
        if token["content"] in tokens:
            token["special"] = False
    for key in ("additional_special_tokens", "extra_special_tokens"):
        if isinstance(listed := settings.get(key), list):
            settings[key] = [
                item for item in listed if (item["content"] if isinstance(item, dict) else item) not in tokens
            ]
    return settings


# Special tokens that end no turn, in the order in which they are used for padding.
PAD_TOKENS = ("<pad>", "[PAD]", "<|pad|>", "<|finetune_right_pad_id|>", "<|endoftext|>", "<unk>")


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
    tokenizer_files.refuse_missing(name, flag)
    options: dict[str, Any]
    tokenizer_class, options = (
        (LlamaTokenizer, {"add_bos_token": True}) if tokenizer_files.is_bare_llama(name) else (AutoTokenizer, {})
    )
    if is_adapter(name) and not text_files.read_json_object(Path(name) / TOKENIZER_CONFIG, flag).get("tokenizer_class"):
        options |= _class_of_base(config, base, flag)
    tokenizer: Any = load_pretrained(tokenizer_class, name, flag, trust_remote_code=config.trust_remote_code, **options)
    if checks:
        tokenizer_files.verify_tokenizer(tokenizer, name, flag, generates=needs_eos)
    keep_tags_of_model(tokenizer, name)
    if needs_eos and config.template == "auto":
        tokenizer_files.notice_lost_template(tokenizer, name)
    if config.chat_template_kwargs:
        set_defaults(tokenizer, config.chat_template_kwargs, warns=needs_eos)
    if tokenizer.eos_token_id is None and needs_eos:
        raise UserError(f"{flag}: the tokenizer of {config.model_name_or_path} has no EOS token, which ends responses.")
    if tokenizer.pad_token_id in (None, tokenizer.eos_token_id):
        tokenizer.pad_token = pad_token(tokenizer)
    return tokenizer


def _class_of_base(config: ModelConfig, base: str | None, flag: str) -> dict[str, Any]:
    """Return the option by which AutoTokenizer finds the class of an adapter's tokenizer, and with it its EOS."""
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
