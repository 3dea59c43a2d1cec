"""Measure the typical magnitude (RMS) of a model's weights, from small pieces of its files.

No model is loaded, so the result is the same at every ZeRO stage, in every dtype, and with ``--load_in_4bit``.
"""

import logging
import math
import re
from bisect import bisect
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from statistics import median
from typing import Any

import torch
from safetensors import safe_open

from raft.models.adapter_settings import adapter_base, is_adapter
from raft.models.model_files import check_weights, tensors_in, weight_files
from raft.models.pretrained import MODEL_FLAG

NUM_SAMPLED = 101  # matrices to measure; a prime, so that sampling does not pick the same matrix in every layer
NUM_PIECES, PIECE_LENGTH = 32, 1024  # each sampled matrix is read in 32 pieces of 1024 weights
_LAYER_NUMBER = re.compile(r"\.\d+\.")  # as in model.layers.7.mlp.up_proj.weight
_FLOATS = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}


@dataclass(frozen=True)
class _Matrix:
    """A weight matrix in a safetensors file.

    Attributes:
        start: the position of its first byte in the file.
        length: its number of weights. A quantised matrix has the dtype ``U8``, and its bytes count as weights.
    """

    name: str
    file: Path
    start: int
    dtype: str
    length: int


def weight_size(model: str) -> float | None:
    """Return the median root mean square of the matrices in a model's layers; for an adapter, measure its base.

    Each matrix counts by its number of weights, so routers and a vision tower hardly matter. Returns None if most
    matrices cannot be read, as in files that are quantised by GPTQ.
    """
    if is_adapter(model):
        model = adapter_base(model)
    if Path(model).is_dir():
        check_weights(Path(model), flag=MODEL_FLAG)
    files = weight_files(model)
    matrices = sorted((matrix for file in files for matrix in _matrices(file)), key=lambda matrix: matrix.name)
    if not matrices:
        return None
    # Sample at even distances among all weights, so that a large matrix is picked more often than a small one.
    ends = [*accumulate(matrix.length for matrix in matrices)]  # where each matrix ends, if all weights form one list
    sampled = [matrices[bisect(ends, (i + 0.5) / NUM_SAMPLED * ends[-1])] for i in range(NUM_SAMPLED)]
    rms = {matrix: _root_mean_square(matrix) for matrix in set(sampled)}
    finite = [rms[matrix] for matrix in sampled if math.isfinite(rms[matrix])]
    return median(finite) if 2 * len(finite) > NUM_SAMPLED else None


def _matrices(file: Path) -> Iterator[_Matrix]:
    """Yield the 2D weights and the 3D expert weights of numbered layers. Older files also have 4D attention masks."""
    tensors = tensors_in(file, flag=MODEL_FLAG)
    for name, tensor in tensors.items():
        if len(tensor.shape) in (2, 3) and all(tensor.shape) and _LAYER_NUMBER.search(name):
            dtype, length = tensor.dtype, math.prod(tensor.shape)
            if dtype in _FLOATS and f"{name}.absmax" in tensors:  # bitsandbytes can store 4-bit codes as floats
                dtype, length = "U8", length * _FLOATS[dtype].itemsize
            yield _Matrix(name, file, tensor.start, dtype, length)


def _root_mean_square(matrix: _Matrix) -> float:
    """Estimate the RMS of a matrix from a few pieces; NaN if its format is unknown."""
    if matrix.dtype not in _FLOATS:
        values = _dequantised(matrix)
        sample = torch.cat([values[piece.start : piece.stop] for piece in _pieces(len(values))])
    else:
        dtype, contents = _FLOATS[matrix.dtype], bytearray()
        with matrix.file.open("rb") as stream:
            for piece in _pieces(matrix.length):
                stream.seek(matrix.start + piece.start * dtype.itemsize)
                contents += stream.read(len(piece) * dtype.itemsize)
        sample = torch.frombuffer(contents, dtype=dtype)
    return sample.double().square().mean().sqrt().item()


def _pieces(length: int) -> list[range]:
    """Choose evenly spaced ranges of indices in a flattened matrix."""
    stride = max(PIECE_LENGTH, length // NUM_PIECES)
    return [range(start, min(start + PIECE_LENGTH, length)) for start in range(0, length, stride)]


def _dequantised(matrix: _Matrix) -> torch.Tensor:
    """Restore a flattened matrix that bitsandbytes has stored in 4 bits. Any other format gives NaN."""
    opened: Any = safe_open(matrix.file, "pt")
    with opened as file:
        scales = {key: file.get_tensor(key) for key in [*file.keys()] if key.startswith(f"{matrix.name}.")}
        if not any("bitsandbytes" in key for key in scales):
            return torch.tensor([torch.nan])
        packed = file.get_tensor(matrix.name)
    try:
        logging.getLogger("bitsandbytes").setLevel(logging.ERROR)  # it recommends further packages
        from bitsandbytes.functional import QuantState, dequantize_4bit

        state = QuantState.from_dict(scales, torch.device("cpu"))
    except ImportError, KeyError:  # loading reports the missing package; some scales may be in the next file
        return torch.tensor([torch.nan])
    values: torch.Tensor = dequantize_4bit(packed, state)
    return values.flatten()
