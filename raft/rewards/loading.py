"""Reward and judge flags -> loaded reward sources."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from raft.core import distributed
from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.core.resources import named
from raft.data.chat.templates import ConversationTemplate
from raft.endpoints.http_client import RemoteSettings
from raft.models import value_heads
from raft.models.loading import fingerprint
from raft.models.lora import ADAPTER_WEIGHTS
from raft.models.pretrained import load_tokenizer
from raft.models.shared_base import SharedBase
from raft.rewards.batches import RuleSource
from raft.rewards.builtin_rules import load_rule
from raft.rewards.checkers import correct_score
from raft.rewards.checks import check_sources_exist
from raft.rewards.combination import SUM, Combination
from raft.rewards.config import DEFAULT_MODEL, RewardConfig
from raft.rewards.functions.function import FunctionSource
from raft.rewards.functions.registered import load_function, source_code
from raft.rewards.judges.group_judge import GroupJudge
from raft.rewards.judges.judge import Judge
from raft.rewards.judges.llm_judge import LlmJudge
from raft.rewards.judges.rubric_judge import RubricJudge
from raft.rewards.models.reward_model import RewardModel, load_reward_model
from raft.rewards.remote.client import LlamaFactorySource, RemoteSource
from raft.rewards.rewards import NamedSource, Rewards, Scale
from raft.rewards.source import RewardSource
from raft.rewards.spec import FILE_OPTIONS, RewardSpec
from raft.runs.provenance import digest, digest_of_code, digest_of_file

METADATA_FIELDS = ("examples", "accuracy", "num_pairs", "score_mean", "score_std", "base_model")
"""Fields of a contract that do not affect scores, except that contract normalisation uses mean and std."""


def load_rewards(
    config: RewardConfig, *, trust_remote_code: bool = False, shared: SharedBase | None = None, seed: int = 0
) -> Rewards:
    """Load all reward sources of a run, or raise UserError.

    Args:
        shared: the policy's base model, which matching LoRA reward models share.
        seed: of the order in which a judge sees the responses that it compares.
    """
    check_sources_exist(config.specs(), base=config.reward_base_model)
    sources = []
    for spec, weight, normalization in zip(config.specs(), config.weights(), config.normalizations(), strict=True):
        source = load_source(spec, config, trust_remote_code=trust_remote_code, shared=shared, seed=seed)
        scale = contract_scale(source, spec) if normalization == "contract" else None
        identity = identify(source, spec, scale)
        correct = correct_score(spec)
        sources.append(NamedSource(spec.name, source, weight, normalization, scale, spec.flag, identity, correct))
    return Rewards(sources, config.combination())


def describe_default(config: RewardConfig, rewards: Rewards) -> str | None:
    """Say how weak the default reward model is, and how to choose another reward; None for any other reward."""
    source = rewards.sources[0].source
    if config.reward or named(config.specs()[0].target) != DEFAULT_MODEL or not isinstance(source, RewardModel):
        return None
    return (
        f"reward: {DEFAULT_MODEL}, the included 135M model, which is right on {source.contract.accuracy:.0%} of "
        "held-out pairs (chance: 50%)\n"
        "  to choose another: --reward_model_or_path MODEL, or --reward with a rule or a function (docs/rewards.md)"
    )


def load_judges(
    specs: Sequence[RewardSpec],
    config: RewardConfig,
    *,
    gate: Combination = SUM,
    trust_remote_code: bool = False,
    shared: SharedBase | None = None,
    seed: int = 0,
) -> Rewards:
    """Load reward sources as judges: see :func:`load_rewards`.

    The settings of the rewards apply, except for their contract and base model.

    A rule scores -1 at worst. As a judge its weight is -1, so that the mean is a rate, such as that of refusals.
    """
    judges, config = [], replace(config, reward_contract=None, reward_base_model=None)
    for spec in specs:
        source = load_source(spec, config, trust_remote_code=trust_remote_code, shared=shared, seed=seed)
        weight, identity = -1.0 if spec.kind == "rule" else 1.0, identify(source, spec)
        judges.append(NamedSource(spec.name, source, weight, flag=spec.flag, identity=identity))
    return Rewards(judges, gate)


def load_source(
    spec: RewardSpec,
    config: RewardConfig,
    *,
    trust_remote_code: bool = False,
    shared: SharedBase | None = None,
    seed: int = 0,
) -> RewardSource:
    """Load one reward source."""
    batch_size = config.scoring_batch_size(on_gpu=False)
    if spec.kind == "rule":
        return RuleSource(load_rule(spec.target, spec.options, spec.flag))
    if spec.kind == "function":
        return FunctionSource(load_function(spec.target, spec.flag), flag=spec.flag, batch_size=batch_size)
    settings = RemoteSettings(config.reward_timeout, config.reward_retries, batch_size, config.reward_requests)
    if spec.kind == "llm":
        judge: Judge = (
            GroupJudge(spec, settings, seed)
            if spec.compares
            else (RubricJudge if "rubric" in spec.options else LlmJudge)(spec, settings)
        )
        judge.check()
        return judge
    if spec.kind == "remote":
        remote = RemoteSource(spec.target, settings, flag=spec.flag)
        if name := spec.options.get("tokenizer"):
            tokenizer = load_tokenizer(ModelConfig(name, trust_remote_code=trust_remote_code), flag=spec.flag)
            remote = LlamaFactorySource(spec.target, settings, ConversationTemplate(tokenizer), flag=spec.flag)
        remote.check_health()
        return remote
    return load_model(spec, config, trust_remote_code=trust_remote_code, shared=shared)


def identify(source: RewardSource, spec: RewardSpec, scale: Scale | None = None) -> str | None:
    """Compute a digest of everything that determines a source's scores, wherever it is stored; None if unknown.

    For a function, it covers the function's file, but not what that file imports.
    """
    if isinstance(source, RemoteSource):
        return source.identity
    if isinstance(source, RewardModel):
        contract = {key: value for key, value in vars(source.contract).items() if key not in METADATA_FIELDS}
        if contract["time"] is None:  # keeps the digests of runs from before this field
            del contract["time"]
        if contract["format"] < 3:
            del contract["format"]
        adapter = Path(spec.target) / ADAPTER_WEIGHTS  # the same with a shared base model and without
        weights = digest_of_file(adapter) if adapter.is_file() else fingerprint(source.model, whole=True)
        if (head := Path(spec.target) / value_heads.FILE).is_file():
            weights += digest_of_file(head)
        return digest([contract, weights, scale])
    if spec.kind == "function":  # the toolkit's own code changes with an upgrade, like that of its rules
        return (
            None
            if spec.target.startswith(("raft.rewards.", "raft.examples."))
            else digest_of_code(source_code(spec.target))
        )
    options = {
        key: digest_of_file(Path(value)) if key in FILE_OPTIONS else value for key, value in spec.options.items()
    }
    for key, files in getattr(getattr(source, "rule", None), "files", {}).items():
        options[key] = digest(map(digest_of_file, files))
    if isinstance(source, RubricJudge) and source.criteria:
        options["rubric"] = digest([one.text, one.weight] for one in source.criteria)
    return digest([spec.target, options])


def load_model(
    spec: RewardSpec, config: RewardConfig, *, trust_remote_code: bool = False, shared: SharedBase | None = None
) -> RewardModel:
    """Load a reward model. The options in its ``--reward`` override the flags for all models."""
    try:
        return load_reward_model(
            spec.target,
            base=spec.options.get("base", config.reward_base_model),
            dtype=config.reward_dtype,
            batch_size=config.scoring_batch_size(on_gpu=distributed.device().type == "cuda"),
            trust_remote_code=trust_remote_code,
            label=spec.options.get("label"),
            overrides={key: value for key, value in spec.options.items() if key in ("template", "function_to_apply")},
            contract_file=spec.options.get("contract", config.reward_contract),
            test=config.reward_self_test,
            shared=shared,
            flag=spec.flag,
        )
    except UserError as error:
        if spec.flag in str(error):
            raise
        shown = f"{spec.target}: " if " " in spec.flag else ""
        raise UserError(f"{spec.flag}: {str(error).removeprefix(shown)}") from error


def contract_scale(source: RewardSource, spec: RewardSpec) -> Scale:
    """Return the mean and std of a reward model's scores from its contract; raise UserError if it has none."""
    contract = source.contract if isinstance(source, RewardModel) else None
    if contract is None or contract.score_mean is None or not contract.score_std:
        raise UserError(
            f"--reward_normalization contract: {spec.name} ({spec.target}) has no reward_model.json with score_mean "
            "and score_std; use batch or none."
        )
    return contract.score_mean, contract.score_std
