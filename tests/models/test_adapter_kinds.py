"""Every command that loads an adapter computes the logits of peft when it was saved, or rejects the adapter.

The cases are the table of kinds in docs/models.md.
"""

import json
import re
import shutil
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import fields
from functools import cache
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import (
    AutoModelForCausalLM,
    AutoModelForSequenceClassification,
    GPT2Config,
    GPT2LMHeadModel,
    LlamaForCausalLM,
    MixtralConfig,
    MixtralForCausalLM,
)
from transformers import LlamaConfig as Config

from raft.cli.arguments import parse
from raft.commands.merge import main as merge_main
from raft.commands.model_configs import MergeConfig
from raft.core.config import LoraConfig, ModelConfig
from raft.core.errors import UserError
from raft.models import adapter_settings, auto
from raft.models.adapter_loading import load_adapter, load_merged_config, merged_weights
from raft.models.adapter_settings import ADAPTER_WEIGHTS, adapter_base, read_settings
from raft.models.auto import load_causal_lm, load_merged
from raft.models.lora import attach
from raft.models.shared_base import SharedBase, load_on_shared_base
from raft.models.tokenizer import load_tokenizer
from raft.rewards.models.reward_model import load_reward_model
from raft.rollout.answering_config import LoadingConfig
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.decoding.vllm_backend import VllmBackend
from raft.rollout.samplers.responder import load_model
from raft.rollout.samplers.saved_model import find_sources, read_config
from raft.stages.planning.meta_device import language_model
from tests.conftest import build_tokenizer

DOCS = Path(__file__).parents[2] / "docs" / "models.md"
IDS = torch.tensor([[5, 9, 300, 11, 58, 3, 2, 260, 7]])
BASES = ("tied", "untied", "gpt2")
SMALL: dict[str, Any] = {
    "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "max_position_embeddings": 256, "initializer_range": 0.2,
}  # fmt: skip
LINEAR = {"tied": ["q_proj", "down_proj"], "untied": ["q_proj", "down_proj"], "gpt2": ["c_attn", "c_proj"]}
EMBEDDING = {"tied": "embed_tokens", "untied": "embed_tokens", "gpt2": "wte"}
NORM = {"tied": "norm", "untied": "norm", "gpt2": "ln_f"}

Settings = Callable[[str], dict[str, Any]]
# Names in docs/models.md -> settings of peft for a base.
KINDS: dict[str, list[Settings]] = {
    "LoRA of linear layers": [
        lambda base: {},
        lambda base: {"target_modules": "all-linear"},
        lambda base: {"layers_to_transform": [1]},
        lambda base: {"target_modules": r".*\.1\..*(q_proj|c_attn)"},
    ],
    "`use_rslora`, `rank_pattern`, `alpha_pattern`": [
        lambda base: {"use_rslora": True, "rank_pattern": {LINEAR[base][0]: 3}, "alpha_pattern": {LINEAR[base][1]: 5}}
    ],
    "`use_dora`": [
        lambda base: {"use_dora": True},
        lambda base: {"use_dora": True, "target_modules": ["lm_head"]},
        lambda base: {"use_dora": True, "target_modules": [EMBEDDING[base]]},
    ],
    "`bias` of `all` or `lora_only`": [lambda base: {"bias": "all"}, lambda base: {"bias": "lora_only"}],
    "`lora_bias`": [lambda base: {"lora_bias": True, "target_modules": LINEAR[base][:1]}],
    "`modules_to_save`": [
        lambda base: {"modules_to_save": [NORM[base]]},
        lambda base: {"modules_to_save": ["lm_head"]},
        lambda base: {"modules_to_save": [EMBEDDING[base]]},
        lambda base: {"modules_to_save": ["lm_head", EMBEDDING[base]]},
        lambda base: {"modules_to_save": [EMBEDDING[base]], "ensure_weight_tying": True},
    ],
    "LoRA of `lm_head` or the embeddings": [
        lambda base: {"target_modules": ["lm_head", *LINEAR[base]]},
        lambda base: {"target_modules": [EMBEDDING[base]]},
        lambda base: {"target_modules": ["lm_head", EMBEDDING[base]]},
        lambda base: {"target_modules": ["lm_head"], "init_lora_weights": "pissa"},
        lambda base: {"target_modules": ["lm_head"], "modules_to_save": [EMBEDDING[base]]},
    ],
    "`trainable_token_indices`": [
        lambda base: {"trainable_token_indices": [3, 58]},
        lambda base: {"trainable_token_indices": {"lm_head": [3, 7], EMBEDDING[base]: [58]}},
        lambda base: {"trainable_token_indices": {"lm_head": [3, 7]}},
    ],
    "`target_parameters`": [
        lambda base: {
            "target_modules": [],
            "target_parameters": ["c_attn.weight" if base == "gpt2" else "q_proj.weight"],
        }
    ],
    "`init_lora_weights` of `pissa` or `olora`": [
        lambda base: {"init_lora_weights": "pissa"},
        lambda base: {"init_lora_weights": "pissa" if base == "gpt2" else "olora"},  # peft has no olora for Conv1D
    ],
    "`init_lora_weights` of `gaussian`, `orthogonal`, `eva`, `mica`": [
        lambda base: {"init_lora_weights": "gaussian"},
        lambda base: {"init_lora_weights": "orthogonal"},
        lambda base: {"init_lora_weights": "eva"},
        lambda base: {"init_lora_weights": "mica"},
        lambda base: {"init_lora_weights": False},
    ],
}
# Kinds that depend on tied embeddings are tested on all bases.
ON_ALL = {"LoRA of `lm_head` or the embeddings", "`trainable_token_indices`", "`modules_to_save`", "`use_dora`"}
BY_LAYER = "LoRA of linear layers"  # it needs two layers, which only the untied base has
CASES = [
    pytest.param(base, make(base), id=f"{re.sub('[^A-Za-z_]+', ' ', name).strip()}-{i}-{base}")
    for name, variants in KINDS.items()
    for i, make in enumerate(variants)
    for base in BASES
    if base == ("untied" if name == BY_LAYER else "tied") or name in ON_ALL or (base == "gpt2" and not i)
]


def is_supported_by_backends(base: str, settings: dict[str, Any]) -> bool:
    """Whether a rollout backend supports an adapter: plain LoRA, and not of tied embeddings."""
    plain = {"target_modules", "layers_to_transform", "use_rslora", "rank_pattern", "alpha_pattern"}
    is_added = settings.get("init_lora_weights") not in ("pissa", "olora", "mica")
    modules = settings.get("target_modules")
    tied = isinstance(modules, list) and bool(modules) and base != "untied"
    return settings.keys() <= plain | {"init_lora_weights", "target_parameters"} and is_added and not tied


def build_base(directory: Path, kind: str) -> None:
    tokenizer = build_tokenizer(directory)
    torch.manual_seed(0)
    ends: dict[str, Any] = {"vocab_size": len(tokenizer), "bos_token_id": 1, "eos_token_id": 2, "pad_token_id": 0}
    if kind == "gpt2":
        more = {"n_embd": 32, "n_layer": 1, "n_head": 4, "n_positions": 256, "initializer_range": 0.2}
        model: Any = GPT2LMHeadModel(GPT2Config(**ends, **more))
    else:
        sizes = SMALL | {"num_hidden_layers": 1} if kind == "tied" else SMALL
        model = LlamaForCausalLM(Config(**ends, **sizes, attention_bias=True, tie_word_embeddings=kind == "tied"))
    randomize(model, 0.1, where=lambda name: name.endswith("bias"))
    model.save_pretrained(directory)


def randomize(model: Any, std: float, *, where: Callable[[str], bool] = lambda name: True) -> None:
    """Add noise to trainable parameters: adapters start at zero, which would hide missing weights."""
    generator = torch.Generator().manual_seed(1)
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and where(name):
            parameter.data += std * torch.randn(parameter.shape, generator=generator)


@pytest.fixture(scope="module")
def bases(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    directory = tmp_path_factory.mktemp("bases")
    for kind in BASES:
        build_base(directory / kind, kind)
    return {kind: str(directory / kind) for kind in BASES}


@torch.no_grad()
def logits(model: Any, ids: torch.Tensor = IDS) -> torch.Tensor:
    result: torch.Tensor = model.eval()(input_ids=ids).logits[0]
    return result


def train(base: str, directory: Path, *, tokens: int = 0, auto_class: Any = AutoModelForCausalLM, **more: Any) -> Any:
    """Save an adapter with random weights through peft, and return the PEFT model.

    Args:
        tokens: number of tokens to add to the base's vocabulary first.
    """
    torch.manual_seed(2)
    causal = auto_class is AutoModelForCausalLM
    model = base_model(base) if causal else auto_class.from_pretrained(base)
    saving = more.pop("save_embedding_layers", "auto")
    if tokens:
        model.resize_token_embeddings(model.config.vocab_size + tokens, mean_resizing=False)
        shutil.copytree(base, directory, ignore=lambda _, names: [name for name in names if "token" not in name])
    task = "CAUSAL_LM" if causal else "SEQ_CLS"
    settings = {"r": 2, "lora_alpha": 4, "target_modules": LINEAR[Path(base).name], "task_type": task, **more}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # from peft, about these settings; loading must not warn
        adapted = peft.get_peft_model(model, peft.LoraConfig(**settings))
        randomize(adapted, 0.2)
        adapted.create_or_update_model_card = lambda directory: None  # takes a third of the time
        adapted.save_pretrained(str(directory), save_embedding_layers=saving)
    return adapted.eval()


@cache
def loaded(base: str) -> Any:
    return load_causal_lm(ModelConfig(model_name_or_path=base))


def base_model(base: str) -> Any:
    return deepcopy(loaded(base))


def assert_same(actual: torch.Tensor, expected: torch.Tensor) -> None:
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-4)


def run_merge(adapter: Path, output: Path) -> None:
    merge_main(parse(MergeConfig, ["--adapter", str(adapter), "--output_dir", str(output)], prog="raft merge"))


# ------------------------------------------------------------------------------------------- supported kinds


@pytest.mark.parametrize(("base", "settings"), CASES)
def test_logits_equal_those_of_peft_when_it_saved(
    bases: dict[str, str], base: str, settings: dict[str, Any], tmp_path: Path
) -> None:
    adapted = train(bases[base], adapter := tmp_path / "adapter", **settings)
    expected, plain = logits(adapted), logits(loaded(bases[base]))
    assert (expected - plain).abs().max() > 0.2, "the adapter must matter"
    assert_same(logits(load_adapter(base_model(bases[base]), str(adapter))), expected)
    merged = load_merged(ModelConfig(model_name_or_path=str(adapter)), AutoModelForCausalLM, dtype=torch.float32)
    assert_same(logits(merged), expected)
    merged.tie_weights()  # libraries may call it at any time
    if not merged.config.tie_word_embeddings:
        merged.save_pretrained(tmp_path / "merged")  # as a run that starts from the adapter does
        assert_same(logits(AutoModelForCausalLM.from_pretrained(tmp_path / "merged")), expected)
    if is_supported_by_backends(base, settings):
        receiver = base_model(bases[base])
        receiver.load_state_dict(dict(merged_weights(adapted)))
        assert_same(logits(receiver), expected)
    else:
        with pytest.raises(UserError, match=r"^the policy's adapter: .+; only plain LoRA can be merged"):
            dict(merged_weights(adapted))


@pytest.mark.parametrize("base", BASES)
def test_raft_merge_and_chat_load_an_adapter_of_the_head(bases: dict[str, str], base: str, tmp_path: Path) -> None:
    expected = logits(train(bases[base], tmp_path / "adapter", target_modules=["lm_head", *LINEAR[base]]))
    run_merge(tmp_path / "adapter", tmp_path / "merged")
    assert_same(logits(AutoModelForCausalLM.from_pretrained(tmp_path / "merged")), expected)
    assert json.loads((tmp_path / "merged/config.json").read_text())["tie_word_embeddings"] is False
    (source,) = find_sources([("--model_name_or_path", str(tmp_path / "adapter"))])
    assert_same(logits(load_model(source, LoadingConfig(dtype="fp32"))), expected)


def test_vllm_rejects_an_adapter_that_unties_the_embeddings(bases: dict[str, str], tmp_path: Path) -> None:
    """vLLM builds the network from the base's files, which has no separate output layer."""
    train(bases["tied"], tmp_path / "adapter", target_modules=["lm_head"])
    config = ModelConfig(model_name_or_path=str(tmp_path / "adapter"), dtype="fp32")
    with pytest.raises(UserError, match=r"changes embeddings or output layer \(base_model\.model\.lm_head\."):
        VllmBackend(BackendConfig("vllm"), config, None, width=8)


def test_an_adapter_of_linear_layers_keeps_embeddings_tied(bases: dict[str, str], tmp_path: Path) -> None:
    train(bases["tied"], tmp_path / "adapter")
    merged = load_merged(
        ModelConfig(model_name_or_path=str(tmp_path / "adapter")), AutoModelForCausalLM, dtype=torch.float32
    )
    assert merged.config.tie_word_embeddings is True
    assert merged.lm_head.weight is merged.model.embed_tokens.weight


def test_experts_of_a_mixture(tmp_path: Path) -> None:
    torch.manual_seed(0)
    config = MixtralConfig(vocab_size=384, num_local_experts=3, num_experts_per_tok=2, **SMALL)
    MixtralForCausalLM(config).save_pretrained(tmp_path / "tied")
    targets = {"target_modules": ["q_proj"], "target_parameters": ["experts.gate_up_proj"]}
    expected = logits(train(str(tmp_path / "tied"), tmp_path / "adapter", **targets))
    merged = load_merged(
        ModelConfig(model_name_or_path=str(tmp_path / "adapter")), AutoModelForCausalLM, dtype=torch.float32
    )
    assert_same(logits(merged), expected)


# ------------------------------------------------------------------------------------------- resized embeddings

RESIZED: list[Settings] = [
    lambda base: {},
    lambda base: {"trainable_token_indices": [384, 385]},
    lambda base: {"modules_to_save": ["lm_head", EMBEDDING[base]]},
    lambda base: {"modules_to_save": ["lm_head", EMBEDDING[base]], "save_embedding_layers": False},
]


@pytest.mark.parametrize(("variant", "tokens"), [(0, 2), (0, -4), (1, 2), (2, 2), (3, 2)])
@pytest.mark.parametrize("base", BASES)
def test_the_base_is_resized_to_the_vocabulary_of_the_adapter(
    bases: dict[str, str], base: str, variant: int, tokens: int, tmp_path: Path
) -> None:
    settings = RESIZED[variant](base)
    rows = loaded(bases[base]).config.vocab_size
    if variant == 1:
        settings = {"trainable_token_indices": [rows + tokens - 1, 3]}
    adapted = train(bases[base], adapter := tmp_path / "adapter", tokens=tokens, **settings)
    ids = torch.cat([IDS, torch.tensor([[rows + tokens - 1, rows + tokens - 2]])], dim=1)
    expected = logits(adapted, ids)
    assert expected.shape[1] == rows + tokens
    assert_same(logits(load_adapter(base_model(bases[base]), str(adapter)), ids), expected)
    (source,) = find_sources([("--model_name_or_path", str(adapter))])
    assert_same(logits(load_model(source, LoadingConfig(dtype="fp32")), ids), expected)
    assert read_config(source, LoadingConfig()).vocab_size == rows + tokens
    assert language_model(ModelConfig(model_name_or_path=str(adapter))).config.vocab_size == rows + tokens
    if not variant:
        run_merge(adapter, tmp_path / "merged")
        assert_same(logits(AutoModelForCausalLM.from_pretrained(tmp_path / "merged"), ids), expected)


@pytest.mark.parametrize(
    ("base", "settings", "missing"),
    [
        ("untied", {"target_modules": ["lm_head"]}, "model.embed_tokens"),
        ("untied", {"modules_to_save": ["embed_tokens"], "save_embedding_layers": False}, "lm_head"),
        ("untied", {"target_modules": ["embed_tokens"]}, "lm_head"),
        ("tied", {"target_modules": ["lm_head"], "save_embedding_layers": False}, "model.embed_tokens"),
        ("gpt2", {"target_modules": ["wte"], "save_embedding_layers": False}, "transformer.wte"),
    ],
)
def test_new_tokens_without_saved_embeddings_are_rejected(
    bases: dict[str, str], base: str, settings: dict[str, Any], missing: str, tmp_path: Path
) -> None:
    train(bases[base], tmp_path / "adapter", tokens=2, **settings)
    rows = base_model(bases[base]).config.vocab_size
    with pytest.raises(UserError) as caught:
        load_causal_lm(ModelConfig(model_name_or_path=str(tmp_path / "adapter")))
    assert str(caught.value) == (
        f"{tmp_path / 'adapter'}: the adapter was trained with {rows + 2} tokens, its base model has {rows}, and "
        f"{ADAPTER_WEIGHTS} lacks the weights of {missing}. Save the adapter with peft's save_pretrained(..., "
        "save_embedding_layers=True)."
    )


def test_trainable_tokens_beyond_the_vocabulary(bases: dict[str, str], tmp_path: Path) -> None:
    rows = base_model(bases["untied"]).config.vocab_size
    more = {"trainable_token_indices": [3, rows + 1], "save_embedding_layers": False}
    train(bases["untied"], tmp_path / "adapter", tokens=2, **more)
    with pytest.raises(UserError, match=rf"trainable_token_indices: got {rows + 1}, expected token IDs below {rows},"):
        load_causal_lm(ModelConfig(model_name_or_path=str(tmp_path / "adapter")))


def test_new_tokens_need_their_tokenizer(bases: dict[str, str], tmp_path: Path) -> None:
    train(bases["tied"], tmp_path / "adapter", tokens=2)
    (tmp_path / "adapter/tokenizer_config.json").unlink()
    with pytest.raises(UserError, match=r"tokenizer is missing"):
        load_causal_lm(ModelConfig(model_name_or_path=str(tmp_path / "adapter")))


def test_the_fingerprint_is_computed_before_the_base_is_resized(bases: dict[str, str], tmp_path: Path) -> None:
    adapted = train(bases["tied"], tmp_path / "adapter", tokens=2)
    record = attach(base_model(bases["tied"]), LoraConfig(), task="CAUSAL_LM").raft_base_fingerprint
    (tmp_path / "adapter/raft_adapter.json").write_text(json.dumps({"base_model_fingerprint": record}))
    assert_same(logits(load_causal_lm(ModelConfig(model_name_or_path=str(tmp_path / "adapter")))), logits(adapted))
    resized = base_model(bases["tied"])
    resized.resize_token_embeddings(resized.config.vocab_size + 2)
    with pytest.raises(UserError, match="was trained on another base model: its base has fingerprint"):
        load_adapter(resized, str(tmp_path / "adapter"))


def test_an_adapter_without_a_tokenizer_uses_that_of_its_base(bases: dict[str, str], tmp_path: Path) -> None:
    train(bases["tied"], tmp_path / "adapter")
    own, expected = (
        load_tokenizer(ModelConfig(model_name_or_path=str(path))) for path in (tmp_path / "adapter", bases["tied"])
    )
    assert own.get_vocab() == expected.get_vocab()
    assert own.chat_template == expected.chat_template


# ------------------------------------------------------------------------------------------- reward models


REWARD: dict[str, tuple[Settings, bool]] = {
    "plain": (lambda base: {}, True),
    "rslora": (KINDS["`use_rslora`, `rank_pattern`, `alpha_pattern`"][0], True),
    "gaussian": (lambda base: {"init_lora_weights": "gaussian"}, True),
    "dora": (lambda base: {"use_dora": True}, False),
    "pissa": (lambda base: {"init_lora_weights": "pissa"}, False),
    "bias": (lambda base: {"bias": "all"}, False),
    "embeddings": (lambda base: {"target_modules": [EMBEDDING[base]]}, False),
    "tokens": (lambda base: {"trainable_token_indices": [3, 58]}, False),
    "norm": (lambda base: {"modules_to_save": [NORM[base], "score"]}, False),
    "resized": (lambda base: {"tokens": 2}, False),
}


@pytest.mark.parametrize("kind", REWARD)
def test_reward_adapters_score_as_in_peft_with_and_without_a_shared_base(
    bases: dict[str, str], kind: str, tmp_path: Path
) -> None:
    settings, shares = REWARD[kind]
    options = {"auto_class": AutoModelForSequenceClassification, "save_embedding_layers": "auto"}
    adapted = train(bases["tied"], tmp_path / "adapter", **options, **settings("tied"))
    expected = float(logits(adapted)[0])
    policy = attach(base_model(bases["tied"]), LoraConfig(lora_r=2), task="CAUSAL_LM")
    randomize(policy, 0.2)
    shared = SharedBase(policy, lambda: nullcontext(policy), bases["tied"], "fp32")
    assert (load_on_shared_base(shared, str(tmp_path / "adapter"), base=None, dtype="fp32") is not None) == shares
    for base in (None, shared):
        model = load_reward_model(
            str(tmp_path / "adapter"), base=None, dtype="fp32", batch_size=1, label="0", shared=base, test=False
        )
        with torch.no_grad():
            score = model.model.eval()(input_ids=IDS, attention_mask=torch.ones_like(IDS))
        assert float(score) == pytest.approx(expected, abs=1e-4)


# ------------------------------------------------------------------------------------------- unsupported kinds

REFUSED: dict[str, list[dict[str, Any]]] = {
    "`init_lora_weights` of `pissa_niter_N`, `corda`, `loftq`, `lora_ga`": [
        {"init_lora_weights": value} for value in ("pissa_niter_16", "corda", "loftq", "lora_ga", "of next year")
    ],
    "`alora_invocation_tokens`": [{"alora_invocation_tokens": [3, 2]}],
    "`layer_replication`": [{"layer_replication": [[0, 2], [0, 2]]}],
    "other settings of `LoraConfig`": [
        {"arrow_config": {"top_k": 3}}, {"kasa_config": {"beta": 0.1}}, {"megatron_config": {"a": 1}},
        {"monteclora_config": {"num_samples": 8}}, {"use_bdlora": {"nblocks": 2}}, {"use_qalora": True},
        {"velora_config": {"a": 1}}, {"of_next_year": 1},
    ],
    "other types than LoRA": [
        {"peft_type": kind.value} for kind in peft.PeftType if kind is not peft.PeftType.LORA
    ] + [{"peft_type": None}],
}  # fmt: skip


def write_settings(directory: Path, **settings: Any) -> str:
    directory.mkdir()
    plain = {"peft_type": "LORA", "task_type": "CAUSAL_LM", "base_model_name_or_path": "/nowhere"}
    (directory / "adapter_config.json").write_text(json.dumps(plain | settings))
    return str(directory)


@pytest.mark.parametrize("settings", [settings for kind in REFUSED.values() for settings in kind], ids=str)
def test_other_kinds_are_rejected_before_the_base_is_loaded(settings: dict[str, Any], tmp_path: Path) -> None:
    adapter = write_settings(tmp_path / "adapter", **settings)
    ((key, value),) = settings.items()
    message = rf"^{re.escape(adapter)}/adapter_config\.json: {key}: got {re.escape(str(value))}[,:] [^\n]+\.$"
    config = ModelConfig(model_name_or_path=adapter)
    policy: Any = object()
    loaders: list[Callable[[], Any]] = [
        lambda: load_causal_lm(config),
        lambda: load_tokenizer(config),
        lambda: load_adapter(policy, adapter),
        lambda: load_merged_config(adapter, AutoModelForCausalLM),
        lambda: find_sources([("--model_name_or_path", adapter)]),
        lambda: run_merge(Path(adapter), tmp_path / "merged"),
        lambda: load_reward_model(adapter, base=None, dtype="fp32", batch_size=1),
        lambda: SharedBase(policy, nullcontext, "/nowhere", "fp32").incompatibility(
            adapter, base=None, dtype="fp32", fingerprint=None
        ),
        lambda: language_model(config),
    ]
    for load in loaders:
        with pytest.raises(UserError, match=message):
            load()


@pytest.mark.parametrize("value", ["all", [1, "two"], [True], {"lm_head": 3}, 7], ids=str)
def test_invalid_trainable_token_indices(value: Any, tmp_path: Path) -> None:
    adapter = write_settings(tmp_path / "adapter", trainable_token_indices=value)
    message = (
        rf"adapter_config\.json: trainable_token_indices: got {re.escape(str(value))}, expected a list of token IDs"
    )
    with pytest.raises(UserError, match=message):
        load_causal_lm(ModelConfig(model_name_or_path=adapter))


@pytest.mark.parametrize("settings", [{"layers_pattern": "h"}, {"target_parameters": "q_proj.weight"}], ids=str)
def test_settings_that_peft_rejects_are_a_one_line_error(
    bases: dict[str, str], settings: dict[str, Any], tmp_path: Path
) -> None:
    train(bases["tied"], adapter := tmp_path / "adapter")
    file = adapter / "adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))
    with pytest.raises(UserError, match=rf"^{re.escape(str(file))}: .*{next(iter(settings))}[^\n]*$"):
        load_causal_lm(ModelConfig(model_name_or_path=str(adapter)))


def test_every_setting_of_the_installed_peft_is_known() -> None:
    """A later peft may have new, untested settings: they are rejected, and this test lists them."""
    known = adapter_settings.PLAIN_LORA_SETTINGS | adapter_settings.MERGEABLE_SETTINGS | adapter_settings.SUB_OPTIONS
    refused = {key for kind in REFUSED.values() for settings in kind for key in settings} - {"of_next_year"}
    assert {field.name for field in fields(peft.LoraConfig)} <= known | refused


def test_disabled_settings_are_accepted(tmp_path: Path) -> None:
    settings = json.loads(json.dumps(peft.LoraConfig(task_type="CAUSAL_LM").to_dict(), default=list))
    adapter = write_settings(tmp_path / "adapter", **settings | {"base_model_name_or_path": "mine"})
    assert adapter_base(adapter) == "mine"
    assert adapter_settings.non_plain_setting(read_settings(adapter)) is None


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"lora_bias": True, "target_modules": ["down_proj"]}, "because the base layer has no bias"),
        ({"target_modules": ["lm_head"], "trainable_token_indices": [3]}, "peft cannot merge both"),
        (
            {"target_modules": ["lm_head", "embed_tokens"], "ensure_weight_tying": True},
            "ensure_weight_tying: got true",
        ),
    ],
)
def test_adapters_that_the_base_cannot_merge_are_a_one_line_error(
    bases: dict[str, str], settings: dict[str, Any], message: str, tmp_path: Path
) -> None:
    train(bases["tied"], tmp_path / "adapter", **settings)
    with pytest.raises(UserError, match=message) as caught:
        load_causal_lm(ModelConfig(model_name_or_path=str(tmp_path / "adapter")))
    assert str(caught.value).startswith(f"{tmp_path / 'adapter'}")
    assert "\n" not in str(caught.value)


def test_a_merged_model_with_other_logits_is_rejected(
    bases: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    train(bases["tied"], tmp_path / "adapter")
    monkeypatch.setattr(peft.PeftModelForCausalLM, "merge_and_unload", lambda self: self.unload(), raising=False)
    with pytest.raises(UserError, match=r"adapter: the merged model differs .* by \d"):
        load_causal_lm(ModelConfig(model_name_or_path=str(tmp_path / "adapter")))


def test_untied_embeddings_in_the_file_of_a_tied_base(bases: dict[str, str], tmp_path: Path) -> None:
    train(bases["tied"], tmp_path / "adapter", save_embedding_layers=True)
    weights = load_file(tmp_path / "adapter" / ADAPTER_WEIGHTS)
    weights["base_model.model.lm_head.weight"] += 1
    save_file(weights, tmp_path / "adapter" / ADAPTER_WEIGHTS)
    with pytest.raises(UserError, match=r"has different weights for model\.embed_tokens and lm_head"):
        load_causal_lm(ModelConfig(model_name_or_path=str(tmp_path / "adapter")))


def test_a_directory_of_several_adapters_names_them(bases: dict[str, str], tmp_path: Path) -> None:
    for name in ("one", "two"):
        train(bases["tied"], tmp_path / "both" / name)
    with pytest.raises(UserError) as caught:
        load_causal_lm(ModelConfig(model_name_or_path=str(tmp_path / "both")))
    assert str(caught.value) == (
        f"--model_name_or_path: {tmp_path}/both has adapters in its subdirectories; use one of them: "
        f"{tmp_path}/both/one, {tmp_path}/both/two."
    )


def test_an_adapter_on_the_hub_is_rejected(
    bases: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """transformers would load the base with the adapter attached, from a directory as from the hub."""
    train(bases["tied"], tmp_path / "adapter")
    monkeypatch.setattr(auto, "is_adapter", lambda name: False)
    with pytest.raises(UserError, match=r"adapter on the hub"):
        load_causal_lm(ModelConfig(model_name_or_path=str(tmp_path / "adapter")))


# ------------------------------------------------------------------------------------------- documentation


def test_the_table_of_kinds_is_complete() -> None:
    rows = re.findall(r"^\| (.+?) \| (yes|no) \|", DOCS.read_text(encoding="utf-8"), re.M)
    assert [name for name, answer in rows if answer == "yes"] == [*KINDS, "more or fewer tokens than the base model"]
    assert [name for name, answer in rows if answer == "no"] == [*REFUSED]
