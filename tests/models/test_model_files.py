"""Incomplete weights, and formats that can run code, are rejected before anything opens them."""

import json
import shutil
import struct
from pathlib import Path

import pytest
import torch
from safetensors.torch import save

from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.models.adapter_loading import load_adapter
from raft.models.adapter_settings import num_labels, recorded_fingerprint
from raft.models.auto import load_causal_lm
from raft.models.model_files import INDEX, check_weights, shapes
from raft.models.pretrained import load_config

VALID = save({"a": torch.zeros(2, 3), "b.score.weight": torch.zeros(5, 1)})  # 24 + 20 bytes of tensors


def with_header(header: object, tensors: bytes = b"") -> bytes:
    text = header if isinstance(header, bytes) else json.dumps(header).encode()
    return struct.pack("<Q", len(text)) + text + tensors


def entry(begin: object, end: object, shape: object = (1,)) -> dict[str, object]:
    return {"dtype": "F32", "shape": shape, "data_offsets": [begin, end]}


def test_shapes_come_from_the_header(tmp_path: Path) -> None:
    (tmp_path / "x.safetensors").write_bytes(VALID)
    assert shapes(tmp_path / "x.safetensors") == {"a": [2, 3], "b.score.weight": [5, 1]}


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "truncated safetensors file (0 bytes)"),
        (VALID[:-1], "contains 43 bytes of tensors, header declares 44 (incomplete copy?)."),
        (VALID[:40], "truncated safetensors file (40 bytes)"),
        (VALID + b"x", "contains 45 bytes of tensors, header declares 44."),
        (struct.pack("<Q", 1 << 62) + b"{}", "invalid or truncated safetensors file"),
        (struct.pack("<Q", (1 << 64) - 1) + b"{}", "invalid or truncated safetensors file"),
        (with_header(b"not json"), "its header: invalid JSON"),
        (with_header(b"[" * 5000), "its header: invalid JSON"),
        (with_header([]), "its header: found list"),
        (with_header({"a": entry(0, 1 << 40)}), "header declares 1099511627776"),
        (with_header({"a": entry(-4, 0)}), "bad header entry for tensor 'a'"),
        (with_header({"a": entry(4, 0)}, b"1234"), "bad header entry for tensor 'a'"),
        (with_header({"a": entry(0, "4")}, b"1234"), "bad header entry for tensor 'a'"),
        (with_header({"a": entry(0, 4, [-1])}, b"1234"), "bad header entry for tensor 'a'"),
        (with_header({"a": 5}), "bad header entry for tensor 'a'"),
    ],
)
def test_invalid_files(tmp_path: Path, data: bytes, message: str) -> None:
    file = tmp_path / "x.safetensors"
    file.write_bytes(data)
    with pytest.raises(UserError) as caught:
        shapes(file, flag="--flag")
    assert str(caught.value).startswith(f"--flag: {file}")
    assert message in str(caught.value)


@pytest.mark.parametrize("name", ["adapter_model.bin", "model.bin", "pytorch_model.bin"])
def test_pickled_weights_are_rejected_unopened(tmp_path: Path, name: str) -> None:
    witness = tmp_path / "opened"

    class Bomb:
        def __reduce__(self) -> object:
            return Path.touch, (witness,)

    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    torch.save({"a": Bomb()}, tmp_path / name)
    with pytest.raises(UserError, match=rf"with weights in {name}, a format that can run code"):
        load_causal_lm(ModelConfig(model_name_or_path=str(tmp_path)))
    assert not witness.exists()


def test_a_pickled_adapter_is_rejected_unopened(tmp_path: Path, tiny_model: str) -> None:
    (tmp_path / "adapter_config.json").write_text('{"peft_type": "LORA", "base_model_name_or_path": "x"}')
    torch.save({}, tmp_path / "adapter_model.bin")
    with pytest.raises(UserError, match=r"weights in adapter_model\.bin.*raft convert"):
        load_adapter(torch.nn.Linear(1, 1), str(tmp_path))  # type: ignore[arg-type]


# ---------------------------------------------------------------- incomplete directories


@pytest.fixture
def copied(tiny_model: str, tmp_path: Path) -> Path:
    return Path(shutil.copytree(tiny_model, tmp_path / "copied"))


def load_error(path: Path) -> str:
    with pytest.raises(UserError) as caught:
        load_causal_lm(ModelConfig(model_name_or_path=str(path)))
    assert str(caught.value).startswith("--model_name_or_path: ")
    return str(caught.value)


def test_truncated_weights(copied: Path) -> None:
    weights = copied / "model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-100])
    assert "(incomplete copy?)" in load_error(copied)
    weights.unlink()
    assert "could not load" in load_error(copied)


def test_a_missing_weight_file(copied: Path) -> None:
    names = list(shapes(copied / "model.safetensors"))
    (copied / INDEX).write_text(json.dumps({"weight_map": dict.fromkeys(names, "model-00002-of-00002.safetensors")}))
    assert f"lacks model-00002-of-00002.safetensors, which {INDEX} lists" in load_error(copied)
    (copied / INDEX).write_text(json.dumps({"weight_map": {"a": "../../outside.safetensors"}}))
    assert "'../../outside.safetensors' is not a file in the same directory" in load_error(copied)
    (copied / INDEX).write_text('{"weight_map": [1]}')
    assert "expected a weight_map" in load_error(copied)


def test_missing_weights_are_not_initialised_randomly(copied: Path) -> None:
    from safetensors.torch import load_file, save_file

    weights = load_file(copied / "model.safetensors")
    lost = next(name for name in weights if "layers.1" in name)
    save_file({name: value for name, value in weights.items() if name != lost}, copied / "model.safetensors",
              metadata={"format": "pt"})  # fmt: skip
    assert f"lacks 1 of the model's weights ({lost}, ...), which would be random" in load_error(copied)


def test_an_invalid_config(copied: Path) -> None:
    settings = json.loads((copied / "config.json").read_text())
    (copied / "config.json").write_text(json.dumps(settings | {"hidden_size": "wide"}))
    assert "could not load" in load_error(copied)
    (copied / "config.json").write_text("{")
    assert "could not load" in load_error(copied)
    assert "\n" not in load_error(copied)


@pytest.mark.parametrize("text", ["", "[]", '{"base_model_fingerprint": 5}'])
def test_an_invalid_fingerprint_file(tmp_path: Path, text: str) -> None:
    (tmp_path / "raft_adapter.json").write_text(text)
    with pytest.raises(UserError, match=r"raft_adapter\.json"):
        recorded_fingerprint(str(tmp_path))


def test_number_of_labels(tmp_path: Path) -> None:
    (tmp_path / "adapter_model.safetensors").write_bytes(VALID)
    assert num_labels(str(tmp_path)) == 5
    check_weights(tmp_path, flag="--x")


# ---------------------------------------------------------------- code included with a model


def test_code_of_a_model_runs_only_with_its_flag_and_is_announced(
    copied: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_MODULES_CACHE", str(tmp_path / "modules"))
    witness = tmp_path / "ran"
    settings = {"model_type": "own", "auto_map": {"AutoConfig": "own.OwnConfig"}}
    (copied / "config.json").write_text(json.dumps(settings))
    (copied / "own.py").write_text(
        f"from pathlib import Path\nfrom transformers import PretrainedConfig\nPath({str(witness)!r}).touch()\n"
        "class OwnConfig(PretrainedConfig):\n    model_type = 'own'\n"
    )
    with pytest.raises(UserError, match=r"Pass --trust_remote_code after reading the code") as caught:
        load_config(str(copied))
    assert "could not load" in str(caught.value)
    assert not witness.exists()
    assert capsys.readouterr().err == ""
    load_config(str(copied), trust_remote_code=True)
    assert witness.exists()
    assert f"--trust_remote_code: running the Python code included with {copied}" in capsys.readouterr().err
