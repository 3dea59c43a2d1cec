"""Loading a model downloads no kernel unless the user asks, and ignores optional packages that do not fit."""

import os
import sys
from importlib.util import find_spec

import pytest
from transformers import AutoModelForCausalLM, MixtralConfig, MixtralForCausalLM

import raft
from raft.core.config import LoraConfig, ModelConfig
from raft.core.errors import UserError
from raft.engine.build import load_trainable
from raft.models.auto import load_causal_lm
from tests.conftest import NEWER_TRANSFORMERS

needs_kernels = pytest.mark.skipif(not NEWER_TRANSFORMERS, reason="this transformers downloads no kernel by default")


@pytest.fixture(autouse=True)
def _unset(monkeypatch):
    monkeypatch.delenv("USE_HUB_KERNELS", raising=False)


@pytest.fixture
def downloads(monkeypatch):
    """Record the kernels that libraries ask for, without contacting the hub."""
    names = []

    def get_kernel(name, **options):
        names.append(name)
        raise FileNotFoundError(name)

    monkeypatch.setattr("transformers.integrations.hub_kernels.get_kernel_hub", get_kernel)
    monkeypatch.setattr("transformers.integrations.hub_kernels._kernels_kernelize", lambda *_, **__: None)
    return names


@needs_kernels
@pytest.mark.parametrize(("value", "expected"), [(None, False), ("0", False), ("YES", True)])
def test_only_the_user_turns_kernels_on(tiny_model, downloads, monkeypatch, value, expected):
    if value:
        monkeypatch.setenv("USE_HUB_KERNELS", value)
    assert load_causal_lm(ModelConfig(tiny_model)).train().use_kernels is expected
    assert os.environ.get("USE_HUB_KERNELS") == value


@needs_kernels
def test_a_notebook_keeps_its_own_models(tiny_model, downloads):
    own, seen = AutoModelForCausalLM.from_pretrained(tiny_model), []

    def reward(responses):
        seen.append(AutoModelForCausalLM.from_pretrained(tiny_model).use_kernels)
        return [0.0] * len(responses)

    raft.score([{"prompt": "Hi", "response": "Hello"}], reward=[reward])
    load_causal_lm(ModelConfig(tiny_model))
    assert set(seen) == {False}
    assert own.train().use_kernels
    assert AutoModelForCausalLM.from_pretrained(tiny_model).use_kernels


@needs_kernels
@pytest.mark.parametrize(
    ("attention", "value", "num_downloads"),
    [("flash_attention_2", "0", 0), ("flash_attention_2", "1", 1), ("kernels-community/flash-attn2", "0", 1)],
)
def test_a_missing_flash_attention_is_not_downloaded(
    tiny_model, downloads, monkeypatch, attention, value, num_downloads
):
    monkeypatch.setenv("USE_HUB_KERNELS", value)
    with pytest.raises(UserError) as caught:
        load_causal_lm(ModelConfig(tiny_model, attn_implementation=attention))
    assert len(downloads) == num_downloads
    assert ("With USE_HUB_KERNELS=1" in str(caught.value)) == (num_downloads == 0)


def stand_in(folder, monkeypatch, name, version, code=""):
    """Put a package of one file in the place of an installed one."""
    (folder / f"{name}.py").write_text(code)
    (folder / f"{name}-{version}.dist-info").mkdir()
    (folder / f"{name}-{version}.dist-info/METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setitem(sys.modules, name, None)  # so that the test's end restores the entry
    del sys.modules[name]


@pytest.mark.skipif(not find_spec("kernels"), reason="needs the package kernels")
def test_bitsandbytes_finds_nothing_to_download_with(tiny_model, tmp_path, monkeypatch):
    code = "try:\n    from kernels import get_kernel\nexcept ImportError:\n    get_kernel = None\nnn = real_nn\n"
    load_trainable(ModelConfig(tiny_model), LoraConfig(use_lora=True), seed=0)  # peft imports its parts once
    nn = getattr(sys.modules.get("bitsandbytes"), "nn", None)
    monkeypatch.setattr("builtins.real_nn", nn, raising=False)
    stand_in(tmp_path, monkeypatch, "bitsandbytes", "0.51.0", code)
    load_trainable(ModelConfig(tiny_model), LoraConfig(use_lora=True), seed=0)
    assert sys.modules["bitsandbytes"].get_kernel is None


def test_lora_ignores_an_old_torchao(tiny_model, tmp_path, monkeypatch):
    from peft.import_utils import is_torchao_available

    stand_in(tmp_path, monkeypatch, "torchao", "0.10.0")
    is_torchao_available.cache_clear()
    assert load_trainable(ModelConfig(tiny_model), LoraConfig(use_lora=True), seed=0).active_adapter == "default"


def test_experts_keep_the_kernel_that_is_planned(tmp_path):
    sizes = {"vocab_size": 40, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
    MixtralForCausalLM(MixtralConfig(**sizes, num_attention_heads=2, num_key_value_heads=2)).save_pretrained(tmp_path)
    assert load_causal_lm(ModelConfig(str(tmp_path))).config._experts_implementation == "grouped_mm"
