"""`raft prepare`: write the default model of 0.1.0, or the model of a GGUF file, as a directory with fp32 weights.

That model is SmolLM2-135M-Instruct, quantised to GGUF's Q4_1 (embeddings: Q8_0) and dequantised. Doing the same to the
hub's weights reproduces it bit for bit. ``data/reward_model`` and adapters from version 0.1.0 need it as their base.
"""

import hashlib
import re
import tempfile
import zipfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar

from raft.core import text_files
from raft.core.argument import argument
from raft.core.config import ModelConfig, require
from raft.core.errors import UserError
from raft.core.text_files import entries
from raft.models.pretrained import PREPARED, check_model_available, load_pretrained, silence_libraries
from raft.models.tokenizer import pad_token
from raft.runs.files import atomic_directory, refuse_unwritable, write_json, write_text

ORIGINAL = "HuggingFaceTB/SmolLM2-135M-Instruct"
FINGERPRINT = "13c60cf2a0557589"
GGUF_SHA256 = "b179c9523d0e6a0f98a330c7562b682750a6f8c8c15e5bc70ea373728110db53"
MARKER = "raft_prepared.json"


@dataclass(frozen=True)
class SourceConfig:
    """Source"""

    gguf: str | None = argument(
        None, "A .gguf file, or a wheel with one. Default: SmolLM2 from the hub.", metavar="FILE", reads="file"
    )
    sha256: str | None = argument(GGUF_SHA256, "SHA-256 that the .gguf file must have; none: any.", metavar="HEX")

    def __post_init__(self) -> None:
        is_valid = self.sha256 is None or bool(re.fullmatch("[0-9a-fA-F]{64}", self.sha256))
        require(is_valid, f"--sha256: got {self.sha256}, expected 64 hexadecimal digits or none.")


@dataclass(frozen=True)
class TargetConfig:
    """Target"""

    output_dir: str = argument(PREPARED, "Directory to write, new or empty.", metavar="DIRECTORY")


@dataclass(frozen=True)
class PrepareConfig:
    """Write the default model of 0.1.0, which its adapters need as their base, or convert a GGUF file."""

    source: SourceConfig = field(default_factory=SourceConfig)
    target: TargetConfig = field(default_factory=TargetConfig)

    examples: ClassVar[tuple[str, ...]] = ("raft prepare", "raft prepare --gguf my.gguf --sha256 none --output_dir my")


def main(config: PrepareConfig) -> None:
    """Write the directory atomically, unless it has this model already."""
    source, output = config.source, Path(config.target.output_dir)
    if is_prepared(output, source.sha256):
        print(f"{output} is there already")
        return
    refuse_unwritable(output, "--output_dir")
    if entries(output):
        raise UserError(f"--output_dir: {output} is not empty, and does not hold this model. Choose another.")
    if not source.gguf:
        check_model_available(ORIGINAL, "without --gguf")
    silence_libraries()
    name = Path(source.gguf).name if source.gguf else ORIGINAL
    print(f"converting {name}", flush=True)
    with tempfile.TemporaryDirectory() as scratch, atomic_directory(output) as directory:
        file = _unpacked(Path(source.gguf), scratch) if source.gguf else None
        sha256 = _checked_hash(file, source.sha256) if file else GGUF_SHA256
        _save(*(_from_gguf(file) if file else _from_hub()), directory)
        head = f"---\nlicense: apache-2.0\nbase_model: {ORIGINAL}\n---\n" if sha256 == GGUF_SHA256 else ""
        write_text(directory / "README.md", f"{head}Quantised weights of {name}, stored in fp32 by `raft prepare`.\n")
        sizes = {path.name: path.stat().st_size for path in entries(directory)}
        write_json(directory / MARKER, {"source": name, "sha256": sha256, "files": sizes})
    print(f"wrote {output}")


def is_prepared(directory: Path, sha256: str | None) -> bool:
    """Whether a directory has all files of the model with this hash. A hash of None accepts any prepared model."""
    record = text_files.read_json_object(directory / MARKER, "--output_dir") if (directory / MARKER).is_file() else {}
    if not isinstance(record.get("files"), dict) or (sha256 and record.get("sha256") != sha256.lower()):
        return False
    sizes = {path.name: path.stat().st_size for path in entries(directory)}
    return all(sizes.get(name) == size for name, size in record["files"].items())


def _from_hub() -> tuple[Any, Any]:
    import gguf
    import torch
    from tokenizers.pre_tokenizers import ByteLevel
    from transformers import AutoTokenizer

    from raft.models.auto import load_causal_lm
    from raft.models.loading import fingerprint

    model, kinds = load_causal_lm(ModelConfig(ORIGINAL)), gguf.GGMLQuantizationType
    for weight in model.parameters():
        if weight.ndim == 2:
            kind = kinds.Q8_0 if weight is model.get_input_embeddings().weight else kinds.Q4_1
            weight.data = torch.from_numpy(gguf.dequantize(gguf.quantize(weight.data.numpy(), kind), kind))
    if (actual := fingerprint(model)) != FINGERPRINT:
        raise UserError(f"{ORIGINAL}: got fingerprint {actual}, expected {FINGERPRINT}. Pass its GGUF file: --gguf.")
    tokenizer = load_pretrained(AutoTokenizer, ORIGINAL, "without --gguf")
    tokenizer.backend_tokenizer.pre_tokenizer = ByteLevel(add_prefix_space=False)  # the GGUF did not split digits
    model.config.unk_token_id = tokenizer.unk_token_id
    return model, tokenizer


def _from_gguf(file: Path) -> tuple[Any, Any]:
    import transformers

    folder, options = str(file.absolute().parent), dict[str, Any](gguf_file=file.name)
    tokenizer = load_pretrained(transformers.AutoTokenizer, folder, "--gguf", **options)
    if hasattr(transformers, "GgufConfig"):  # earlier versions always dequantise
        options["quantization_config"] = transformers.GgufConfig(dequantize=True)
    model = load_pretrained(transformers.AutoModelForCausalLM, folder, "--gguf", dtype="float32", **options)
    vars(model.config).pop("quantization_config", None)
    return model, tokenizer


def _save(model: Any, source_tokenizer: Any, directory: Path) -> None:
    """Save with the special tokens of the configuration: transformers 5.17 takes a wrong EOS from GGUF files."""
    from transformers import GenerationConfig, PreTrainedTokenizerFast

    from raft.core.internals.of_deepspeed import import_silently

    ids = {f"{name}_token": getattr(model.config, f"{name}_token_id", None) for name in ("bos", "eos", "unk", "pad")}
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=source_tokenizer.backend_tokenizer,
        chat_template=source_tokenizer.chat_template,
        model_max_length=model.config.max_position_embeddings,
        clean_up_tokenization_spaces=False,
        **{name: source_tokenizer.convert_ids_to_tokens(index) for name, index in ids.items() if index is not None},
    )
    if tokenizer.pad_token in (None, tokenizer.eos_token):
        tokenizer.pad_token = pad_token(tokenizer)
    model.config.pad_token_id = tokenizer.pad_token_id
    special = {f"{name}_token_id": getattr(tokenizer, f"{name}_token_id") for name in ("bos", "eos", "pad")}
    model.generation_config = GenerationConfig(**special)
    import_silently()
    model.save_pretrained(directory)
    tokenizer.save_pretrained(directory)


def _unpacked(path: Path, scratch: str) -> Path:
    if path.suffix == ".gguf":
        return path
    if zipfile.is_zipfile(path):
        with zipfile.ZipFile(path) as wheel:
            names = [name for name in wheel.namelist() if name.endswith(".gguf")]
            if len(names) == 1:
                return Path(wheel.extract(names[0], scratch))
    raise UserError(f"--gguf: got {path}, expected a .gguf file, or a wheel with exactly one.")


def _checked_hash(path: Path, expected: str | None) -> str:
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        while block := file.read(1 << 20):
            digest.update(block)
    if expected and digest.hexdigest() != expected.lower():
        raise UserError(f"--sha256: {path.name} has {digest.hexdigest()}, expected {expected}. none accepts any file.")
    return digest.hexdigest()
