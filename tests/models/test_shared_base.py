"""A policy, a reward model and the reference share one base model, with the same results as separate copies."""

import json
import shutil
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from raft.core.config import LoraConfig, ModelConfig, TrainingConfig
from raft.core.devices import Dtype, StoredDtype
from raft.core.errors import UserError
from raft.data.tokens.batching import padded
from raft.data.tokens.token_rows import TokenRow
from raft.engine.build import build_policy
from raft.engine.checkpoint import load_engine, save_engine
from raft.engine.engine import Engine
from raft.engine.export import export
from raft.models.auto import load_causal_lm
from raft.models.forward import response_logprobs
from raft.models.loading import DTYPES
from raft.models.lora import attach
from raft.models.shared_base import SharedBase, SharedBaseClassifier, active_adapter, load_on_shared_base
from raft.models.tokenizer import load_tokenizer
from raft.rewards.models.contract import RewardContract
from raft.rewards.models.reward_model import RewardModel, load_reward_model
from raft.rewards.source import Candidate
from tests.adapters import build_adapter
from tests.conftest import SENTENCES, build_model

WORDS = " ".join(SENTENCES).split()
CANDIDATES = [
    Candidate([{"role": "user", "content": " ".join(WORDS[i : i + 1 + 3 * i % 11])}], " ".join(WORDS[2 * i :][: 7 * i]))
    for i in range(14)
]
ROWS = [TokenRow([5, 60 + i, 61, 62, 200, 7 + i], [False] * 2 + [True] * 4) for i in range(6)]


@pytest.fixture(scope="module")
def reward(tiny_model: str, tmp_path_factory: pytest.TempPathFactory) -> str:
    return build_adapter(tiny_model, tmp_path_factory.mktemp("adapters") / "reward", reward=True, seed=5)


def build_engine(model: str, dtype: StoredDtype = "fp32", **lora: Any) -> Engine:
    """A LoRA policy whose adapter is not zero."""
    engine = build_policy(
        ModelConfig(model_name_or_path=model, dtype=dtype),
        LoraConfig(use_lora=True, lora_r=4, **lora),
        TrainingConfig(),
        seed=0,
        total_steps=4,
    )
    generator = torch.Generator().manual_seed(1)
    for name, parameter in engine.module.named_parameters():
        if "lora_B" in name:
            parameter.data += 0.2 * torch.randn(parameter.shape, generator=generator).to(parameter.dtype)
    return engine


def base_of(engine: Engine, model: str, dtype: StoredDtype = "fp32", *, required: bool = False) -> SharedBase:
    return SharedBase(engine.module, engine.generating, model, dtype, required)


def load(reward: str, shared: SharedBase | None, dtype: Dtype = "fp32") -> RewardModel:
    return load_reward_model(reward, base=None, dtype=dtype, batch_size=4, shared=shared)


def scores(model: RewardModel) -> list[float]:
    return model.score(CANDIDATES, name="test", progress=None)


def logprobs(model: Any) -> list[float]:
    return response_logprobs(model, ROWS, batching=padded(0), batch_size=4, name="test")


def with_settings(adapter: str, directory: Path, **settings: Any) -> str:
    """Copy an adapter and change its adapter_config.json."""
    file = Path(shutil.copytree(adapter, directory)) / "adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))
    return str(directory)


def state(engine: Engine) -> dict[str, Any]:
    """The state of a module, besides weights, that scoring must restore."""
    module: Any = engine.module
    return {
        "trained": {name for name, parameter in module.named_parameters() if parameter.requires_grad},
        "training": {name for name, part in module.named_modules() if part.training},
        "adapter": module.active_adapter,
        "adapters": {str(part.active_adapters) for part in module.modules() if hasattr(part, "lora_A")},
    }


# ------------------------------------------------------------------------------------------- equal results


def test_scores_equal_the_separate_models(tiny_model: str, reward: str) -> None:
    separate = scores(load(reward, None))
    shared = scores(load(reward, base_of(build_engine(tiny_model), tiny_model)))
    assert shared == pytest.approx(separate, abs=2e-5)
    assert max(separate) - min(separate) > 1, "they must differ"


def test_bf16_scores_are_as_close_to_fp32_as_those_of_separate_models(tiny_model: str, reward: str) -> None:
    """Merging in fp32 and rounding once is not exact either. The scores have a range of 4."""
    exact = torch.tensor(scores(load(reward, None)))
    separate = torch.tensor(scores(load(reward, None, "bf16")))
    model = load(reward, base_of(build_engine(tiny_model, "bf16"), tiny_model, "bf16"), "auto")
    shared = torch.tensor(scores(model))
    assert float((shared - exact).square().mean().sqrt()) < 0.05
    assert float((shared - separate).abs().max()) < 0.1
    assert model.model.dtype == torch.bfloat16
    assert len(set(shared.tolist())) == len(CANDIDATES), "the head computes in fp32: no ties"


@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_policy_and_reference_logprobs_are_bitwise_equal(tiny_model: str, reward: str, dtype: StoredDtype) -> None:
    engine = build_engine(tiny_model, dtype)
    with engine.generating() as policy:
        before = logprobs(policy)
    separate = load_causal_lm(ModelConfig(model_name_or_path=tiny_model), dtype=DTYPES[dtype]).eval()
    model = load(reward, base_of(engine, tiny_model, dtype), dtype)
    scores(model)
    with engine.generating() as policy:
        assert logprobs(policy) == before
        with policy.disable_adapter():
            assert logprobs(policy) == logprobs(separate)
        assert logprobs(policy) == before
    assert before != pytest.approx(logprobs(separate), abs=0.1)


def test_two_reward_models_on_one_base(tiny_model: str, reward: str, tmp_path: Path) -> None:
    other = build_adapter(tiny_model, tmp_path / "other", reward=True, seed=6)
    shared = base_of(build_engine(tiny_model, lora_target_modules=["q_proj"]), tiny_model)
    models = [load(path, shared) for path in (reward, other)]
    for path, model in zip((reward, other), models, strict=True):
        assert scores(model) == pytest.approx(scores(load(path, None)), abs=2e-5)


# ------------------------------------------------------------------------------------------- restored state


def test_training_state_is_restored(tiny_model: str, reward: str, tmp_path: Path) -> None:
    engine, separate = build_engine(tiny_model, lora_dropout=0.3), scores(load(reward, None))
    engine.deepspeed.train()
    before, random = state(engine), torch.get_rng_state()
    trained_with_dropout = with_settings(reward, tmp_path / "adapter", lora_dropout=0.3)
    model = load(trained_with_dropout, base_of(engine, tiny_model))
    loaded = state(engine)
    assert {name for name in loaded["training"] if ".reward_" not in name} == before["training"]
    assert {**loaded, "training": None} == {**before, "training": None}
    assert scores(model) == pytest.approx(separate, abs=2e-5)
    assert {name: value for name, value in state(engine).items() if name != "training"} == {
        name: value for name, value in before.items() if name != "training"
    }
    assert engine.module.training
    assert torch.equal(torch.get_rng_state(), random)
    assert not any(parameter.requires_grad for parameter in model.model.parameters())


def test_training_state_is_restored_after_an_exception(
    tiny_model: str, reward: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = build_engine(tiny_model)
    engine.deepspeed.train()
    model = load(reward, base_of(engine, tiny_model))
    before = state(engine)

    def fail(*arguments: object, **options: object) -> None:
        assert state(engine)["adapters"] == {"['reward_1']"}
        raise RuntimeError("out of memory")

    body: Any = engine.module
    monkeypatch.setattr(body.get_base_model().model.layers[1], "forward", fail)
    with pytest.raises(RuntimeError, match="out of memory"):
        scores(model)
    assert state(engine) == before


def test_the_classifier_owns_only_its_head(tiny_model: str, reward: str) -> None:
    """Changing a classifier on loading (eval, freeze, cast, move) must not affect the policy."""
    engine = build_engine(tiny_model)
    classifier = base_of(engine, tiny_model).classifier(reward)
    assert {name for name, _ in classifier.named_parameters()} == {"score.weight"}
    before = state(engine)
    classifier.eval().requires_grad_(False).to(torch.bfloat16)
    assert state(engine) == before
    assert next(engine.module.parameters()).dtype == torch.float32


@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_weights_in_memory_are_one_base_and_the_adapters(tiny_model: str, reward: str, dtype: StoredDtype) -> None:
    engine = build_engine(tiny_model, dtype)
    before = num_weights(engine.module)
    model = load(reward, base_of(engine, tiny_model, dtype), dtype)
    adapter = sum(tensor.numel() for tensor in load_file(Path(reward) / "adapter_model.safetensors").values())
    assert num_weights(engine.module) + num_weights(model.model) == before + adapter
    assert {parameter.dtype for parameter in engine.module.parameters()} == {DTYPES[dtype]}
    assert {parameter.dtype for parameter in model.model.parameters()} == {torch.float32}


def num_weights(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())


@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_a_policy_loaded_in_bf16_starts_as_one_rounded_by_the_engine(tiny_model: str, dtype: StoredDtype) -> None:
    config = ModelConfig(model_name_or_path=tiny_model, dtype=dtype)
    torch.manual_seed(0)
    module = attach(load_causal_lm(config), LoraConfig(use_lora=True), task="CAUSAL_LM")  # in fp32
    rounded = Engine(module, TrainingConfig(), total_steps=4, bf16=dtype == "bf16")
    engine = build_policy(config, LoraConfig(use_lora=True), TrainingConfig(), seed=0, total_steps=4)
    expected = dict(rounded.module.named_parameters())
    assert all(torch.equal(parameter, expected[name]) for name, parameter in engine.module.named_parameters())
    assert engine.module.raft_base_fingerprint == rounded.module.raft_base_fingerprint


def test_checkpoints_and_exports_contain_only_the_policy(tiny_model: str, reward: str, tmp_path: Path) -> None:
    engine, tokenizer = build_engine(tiny_model), load_tokenizer(ModelConfig(model_name_or_path=tiny_model))
    export(engine, tokenizer, tmp_path / "alone", card="", base_model=tiny_model)
    model = load(reward, base_of(engine, tiny_model))
    scores(model)
    export(engine, tokenizer, tmp_path / "shared", card="", base_model=tiny_model)
    files = [sorted(path.name for path in (tmp_path / name).iterdir()) for name in ("alone", "shared")]
    assert files[0] == files[1]
    for name in ("adapter_model.safetensors", "adapter_config.json", "raft_adapter.json"):
        assert (tmp_path / "alone" / name).read_bytes() == (tmp_path / "shared" / name).read_bytes()

    save_engine(engine, tmp_path / "state")
    saved = torch.load(tmp_path / "state/engine/mp_rank_00_model_states.pt", weights_only=True)["module"]
    assert not any("reward_" in name for name in saved)
    expected_scores, trained = scores(model), [p for p in engine.module.parameters() if p.requires_grad]
    expected = [parameter.detach().clone() for parameter in trained]
    for parameter in trained:
        parameter.data.zero_()
    load_engine(engine, tmp_path / "state")
    assert all(map(torch.equal, trained, expected, strict=True))
    assert scores(model) == expected_scores


# ------------------------------------------------------------------------------------------- separate loading


def policy_of(model: str) -> Any:
    return attach(load_causal_lm(ModelConfig(model_name_or_path=model)), LoraConfig(lora_r=2), task="CAUSAL_LM")


def incompatibility(model: str, adapter: str | Path, *, base: str | None = None, dtype: StoredDtype = "fp32") -> str:
    """The reason in the error if sharing is required; otherwise the model is loaded separately."""
    policy = policy_of(model)
    parts = set(dict(policy.named_modules()))
    shared = SharedBase(policy, lambda: nullcontext(policy), model, "fp32")
    assert load_on_shared_base(shared, str(adapter), base=base, dtype=dtype) is None
    assert set(dict(policy.named_modules())) == parts
    with pytest.raises(UserError) as caught:
        load_on_shared_base(
            SharedBase(policy, shared.inference, model, "fp32", required=True), str(adapter), base=base, dtype=dtype
        )
    assert str(caught.value).startswith(f"--share_base_model: {adapter} cannot share the policy's base model: ")
    return str(caught.value).split("base model: ", 1)[1]


def test_other_bases_full_models_and_other_dtypes_are_loaded_separately(
    tiny_model: str, tiny_reward_model: str, reward: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    build_model(tmp_path / "other", seed=7)
    assert "its base has fingerprint " in incompatibility(str(tmp_path / "other"), reward)
    assert "is loaded separately: its base has fingerprint" in capsys.readouterr().out
    assert incompatibility(tiny_model, tiny_reward_model) == "it is a full model, not a LoRA adapter."
    shared = SharedBase(policy := policy_of(tiny_model), lambda: nullcontext(policy), tiny_model, "fp32")
    assert load_on_shared_base(shared, reward, base=None, dtype="auto") is not None
    assert incompatibility(tiny_model, reward, dtype="bf16") == "it computes in bf16, the policy in fp32."


def test_without_a_fingerprint_the_base_is_compared_by_name(tiny_model: str, reward: str, tmp_path: Path) -> None:
    adapter = Path(shutil.copytree(reward, tmp_path / "adapter"))
    (adapter / "raft_adapter.json").unlink()
    policy = policy_of(tiny_model)
    shared = SharedBase(policy, lambda: nullcontext(policy), tiny_model, "fp32")
    assert isinstance(load_on_shared_base(shared, str(adapter), base=None, dtype="fp32"), SharedBaseClassifier)
    assert "raft_adapter.json" in incompatibility(tiny_model, adapter, base="another/model")


def test_the_fingerprint_may_be_only_in_the_contract(
    tiny_model: str, reward: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    adapter = Path(shutil.copytree(reward, tmp_path / "adapter"))
    (adapter / "raft_adapter.json").unlink()
    contract = RewardContract.load(reward)
    assert contract
    fingerprint = contract.base_model_fingerprint
    policy = policy_of(tiny_model)
    shared = SharedBase(policy, lambda: nullcontext(policy), tiny_model, "fp32")

    def printed(**options: Any) -> str:
        load_reward_model(str(adapter), base=None, dtype="fp32", batch_size=3, shared=shared, **options)
        return capsys.readouterr().out

    assert f"{adapter} shares the policy's base model" in printed()
    replace(contract, base_model_fingerprint="0123456789abcdef").save(adapter)
    with pytest.raises(UserError):  # loaded separately, it is rejected
        printed()
    reason = f"its base has fingerprint 0123456789abcdef, the policy's has {fingerprint}"
    assert f"{adapter} is loaded separately: {reason}" in capsys.readouterr().out
    # A separate contract file overrides it, as in scoring.
    contract.save(tmp_path)
    assert f"{adapter} shares the policy's base model" in printed(contract_file=str(tmp_path / "reward_model.json"))


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"use_dora": True}, "it is not plain LoRA: use_dora is True."),
        ({"init_lora_weights": "pissa"}, "it is not plain LoRA: init_lora_weights is pissa."),
        ({"bias": "all"}, "it is not plain LoRA: bias is all."),
    ],
)
def test_other_kinds_than_plain_lora_are_loaded_separately(
    tiny_model: str, reward: str, tmp_path: Path, settings: dict[str, Any], reason: str
) -> None:
    assert incompatibility(tiny_model, with_settings(reward, tmp_path / "adapter", **settings)) == reason


def test_adapters_with_other_modules_are_loaded_separately(tiny_model: str, reward: str, tmp_path: Path) -> None:
    adapter = Path(shutil.copytree(reward, tmp_path / "adapter"))
    weights = load_file(adapter / "adapter_model.safetensors")
    extra = {"base_model.model.model.norm.weight": torch.ones(32)}
    save_file({**weights, **extra}, adapter / "adapter_model.safetensors")
    assert "LoRA matrices and a score head: base_model.model.model.norm.weight" in incompatibility(tiny_model, adapter)
    save_file({name: weights[name] for name in weights if "score" not in name}, adapter / "adapter_model.safetensors")
    assert incompatibility(tiny_model, adapter) == "it has no score head."
    moved = {name.replace("layers.1", "layers.9"): tensor for name, tensor in weights.items()}
    save_file(moved, adapter / "adapter_model.safetensors")
    assert incompatibility(tiny_model, adapter).startswith("the policy has no model.layers.9.")
    (adapter / "adapter_model.safetensors").unlink()
    assert incompatibility(tiny_model, adapter) == "it has no adapter_model.safetensors."


def test_an_adapter_with_a_missing_matrix_is_rejected(tiny_model: str, reward: str, tmp_path: Path) -> None:
    adapter = Path(shutil.copytree(reward, tmp_path / "adapter"))
    weights = load_file(adapter / "adapter_model.safetensors")
    incomplete = {name: weights[name] for name in weights if "layers.1.mlp.up_proj.lora_A" not in name}
    save_file(incomplete, adapter / "adapter_model.safetensors")
    policy = policy_of(tiny_model)
    shared = SharedBase(policy, lambda: nullcontext(policy), tiny_model, "fp32")
    with pytest.raises(UserError, match=r"1 missing \(.*layers\.1\.mlp\.up_proj\.lora_A"):
        load_on_shared_base(shared, str(adapter), base=None, dtype="fp32")


def test_a_reward_adapter_is_never_trained(tiny_model: str, reward: str) -> None:
    policy = policy_of(tiny_model)
    SharedBase(policy, lambda: nullcontext(policy), tiny_model, "fp32").classifier(reward)
    with active_adapter(policy, "reward_1"):
        assert policy.base_model.active_adapter == "reward_1"
        assert not any(parameter.requires_grad for parameter in policy.parameters())
    assert policy.base_model.active_adapter == policy.active_adapter == "default"
    assert all("lora_" in name for name, parameter in policy.named_parameters() if parameter.requires_grad)
