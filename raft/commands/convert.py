"""`raft convert`: copy a model or adapter from pickled ``.bin`` files to safetensors, or repair its files."""

import shutil
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

from raft.core import hub, text_files
from raft.core.argument import argument
from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.core.progress import tqdm
from raft.core.text_files import entries
from raft.models.model_files import INDEX, pickled_weights
from raft.models.pretrained import check_model_available, model_in
from raft.runs.files import atomic_directory, refuse_unwritable, write_json

OLD_INDEX = "pytorch_model.bin.index.json"
NOT_COPIED = (".bin", ".pt", ".pth", ".ckpt", ".h5", ".msgpack", ".ot", ".onnx", OLD_INDEX)


@dataclass(frozen=True)
class ConversionConfig:
    """Conversion"""

    model: str = argument(
        "", "Directory or hub name of a model or adapter.", metavar="MODEL", positional=True, required=True
    )
    output_dir: str = argument("", "New directory for the copy.", required=True)
    model_name_or_path: str | None = argument(
        None,
        "Repair MODEL: give it the tensor names and the tokenizer files of this model, from which it was trained.",
        metavar="BASE",
    )
    trust_remote_code: bool = argument(False, "Run Python code that comes with the model. Read that code first.")


@dataclass(frozen=True)
class ConvertConfig:
    """Copy a model or adapter with pytorch_model.bin or adapter_model.bin to safetensors.

    The files are read with torch.load(weights_only=True), which accepts tensors and refuses code. With
    --model_name_or_path, repair a model that other programs cannot load, as 1.4.0 and earlier saved some.
    """

    conversion: ConversionConfig = field(default_factory=ConversionConfig)

    examples: ClassVar[tuple[str, ...]] = ("raft convert old_model --output_dir output_models/converted",)


def main(config: ConvertConfig) -> str:
    """Write the copy, and return its directory."""
    name, output = config.conversion.model, Path(config.conversion.output_dir)
    if not Path(name).is_dir():
        check_model_available(name, "MODEL")
    refuse_unwritable(output, "--output_dir")
    if entries(output):
        raise UserError(f"--output_dir: {output} is not empty. Choose another directory.")
    if base := config.conversion.model_name_or_path:
        from raft.commands.repair import repair  # imports torch
        from raft.evaluation.verdict.text import refuse_worse

        refuse_worse(name, "MODEL")
        check_model_available(base, "--model_name_or_path")
        trust = config.conversion.trust_remote_code
        saved, original = (ModelConfig(model_in(path), trust_remote_code=trust) for path in (name, base))
        repair(saved, original, output)
        print(f"wrote {output}")
        return str(output)
    source = Path(name) if Path(name).is_dir() else hub.download(name, ignored=[f"*{end}" for end in NOT_COPIED[1:-1]])
    files = pickled_weights(source)
    if not files:
        raise UserError(
            f"{name} has no weights to convert, expected pytorch_model.bin or adapter_model.bin. To repair it, name "
            "the model that it was trained from: --model_name_or_path BASE."
        )
    index = text_files.read_json_object(source / OLD_INDEX) if (source / OLD_INDEX).is_file() else {}
    if missing := set(index.get("weight_map", {}).values()) - {file.name for file in files}:
        raise UserError(f"{name} lacks {min(missing)}, which {OLD_INDEX} lists (incomplete copy?).")
    with atomic_directory(output) as target:
        for file in entries(source):
            if file.is_file() and not file.name.endswith(NOT_COPIED):
                shutil.copyfile(file, target / file.name)
        new_names = {
            file.name: _convert(file, target) for file in tqdm(files, desc="converting", unit="file", leave=False)
        }
        if index:
            weight_map = {tensor: new_names[file] for tensor, file in index["weight_map"].items()}
            write_json(target / INDEX, {"metadata": {}, **index, "weight_map": weight_map})
    print(f"wrote {output}")
    return str(output)


def _convert(file: Path, target: Path) -> str:
    """Convert one file, and return its new name."""
    import torch
    from safetensors.torch import save_file

    try:
        tensors = torch.load(file, map_location="cpu", weights_only=True)
    except MemoryError:
        raise
    except Exception as error:  # torch raises unrelated types for invalid files
        raise UserError(f"{file} is damaged or has more than tensors ({type(error).__name__}); not read.") from error
    if not (isinstance(tensors, dict) and tensors and all(map(torch.is_tensor, tensors.values()))):
        raise UserError(f"{file}: got {repr(tensors)[:40]}, expected tensors by name.")
    is_head = file.stem == "pytorch_model" and all(name.startswith("v_head.") for name in tensors)
    new_name = ("value_head" if is_head else file.stem.removeprefix("pytorch_")) + ".safetensors"
    for name in tensors:  # safetensors refuses tensors that share memory, such as tied weights
        tensors[name] = tensors[name].clone(memory_format=torch.contiguous_format)
    save_file(tensors, target / new_name, metadata={"format": "pt"})
    return new_name
