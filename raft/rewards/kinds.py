"""The kinds of reward source: reward models, functions, LLM judges, remote scorers and rules.

A ``Kind`` describes one ``--reward`` before it is loaded: whether it exists, which columns it reads, and which scores
it gives. A source is a *checker* if it declares ``correct_score``, the score of a correct response.

``raft.rewards.spec.KINDS`` lists the kinds. Only ``Kind.load`` imports torch.

Three methods say how a source uses a column of the prompts, from the narrowest to the widest:

- ``reference_columns``: responses are checked against the column, as with ``rule:math,column=solution``.
- ``names``: the source asks for the column by name, as ``def reward(responses, topic)`` asks for ``topic``.
- ``reads``: the source may see the column. A server is sent all columns, although it names none.
"""

import inspect
import math
import os
import re
from collections.abc import Callable, Iterable, Sequence
from copy import replace
from dataclasses import dataclass
from functools import cached_property, partial
from numbers import Real
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

from raft.core.config import ModelConfig
from raft.core.errors import UserError, brief
from raft.core.http_client import RemoteSettings, check_reachable
from raft.core.settings import is_choice
from raft.models.adapter_settings import is_adapter
from raft.models.endpoints.hosted_services import TIMEOUT, DefaultTimeout
from raft.models.pretrained import check_model_available, is_encoder, load_config
from raft.models.tokenizer import load_tokenizer
from raft.rewards.builtin_rules import RULES, DeclaredRule, declared, load_rule, start_rule
from raft.rewards.config import RewardConfig
from raft.rewards.functions.loading import load_function, signature_of, source_text, takes_kwargs
from raft.rewards.functions.trl_and_verl import GROUND_TRUTH_COLUMNS, is_verl_function
from raft.rewards.source import RewardSource
from raft.rewards.spec import FILE_OPTIONS, KINDS, RewardSpec, suggest_target

if TYPE_CHECKING:
    from raft.models.shared_base import SharedBase

UNBOUNDED = (-math.inf, math.inf)
MODEL_SCORE_RANGES = {"softmax": (0.0, 1.0), "sigmoid": (0.0, 1.0), "log_softmax": (-math.inf, 0.0)}
"""The range of a reward model's scores for each value of the option ``function_to_apply``."""
CONTRACT_OPTIONS = ("template", "function_to_apply")
"""The options of a reward model that override a field of its ``reward_model.json``."""


@dataclass(frozen=True)
class Loading:
    """The settings with which a command loads its reward sources.

    Attributes:
        shared: the policy's base model, which matching LoRA reward models share.
        seed: decides the order in which a judge sees the responses that it compares.
    """

    config: RewardConfig
    trust_remote_code: bool = False
    shared: SharedBase | None = None
    seed: int = 0

    @property
    def batch_size(self) -> int:
        """The number of responses in one call of a function or a server."""
        return self.config.scoring_batch_size(on_gpu=False)

    @property
    def remote(self) -> RemoteSettings:
        """The timeout, retries, batch size and concurrency of requests to a server."""
        config = self.config
        return RemoteSettings(config.reward_timeout, config.reward_retries, self.batch_size, config.reward_requests)


class Kind:
    """An unloaded reward source: one value of ``--reward`` or ``--judge``. Every member has a default.

    A command builds this object several times, so the constructor must be cheap. A source that needs no loading can
    inherit from both ``Kind`` and ``RewardSource``.
    """

    def __init__(self, spec: RewardSpec) -> None:
        self.spec = spec

    @cached_property
    def correct_score(self) -> float | None:
        """The score of a correct response, which is the highest score; None if the source is not a checker."""
        if "correct" in self.spec.options:
            return float(self.spec.options["correct"])
        return None

    @cached_property
    def is_learned(self) -> bool:
        """Whether a model gives the scores. If so, RAFT adds a KL term, and reports also weigh KL and perplexity."""
        return False

    @cached_property
    def score_range(self) -> tuple[float, float]:
        """The lowest and the highest score, infinite where they are unknown."""
        if self.correct_score is None:
            return UNBOUNDED
        return -math.inf, self.correct_score

    def reference_columns(self) -> list[str]:
        """List the columns that responses are checked against. They never become part of a prompt."""
        return []

    def names(self, column: str) -> bool:
        """Whether the source asks for a column of the prompts by its name. A server reads columns, but names none."""
        return column in self.reference_columns()

    def reads(self, column: str) -> bool:
        """Whether the source may read a column of the prompts. A command warns about columns that nothing reads."""
        return self.names(column)

    def check_exists(self, *, base: str | None, connects: bool) -> None:
        """Raise UserError if loading the source would fail. Commands call this first, so it must be quick.

        Args:
            base: the value of ``--reward_base_model``.
            connects: whether servers must answer and sandboxes must start.
        """

    def load(self, loading: Loading) -> RewardSource:
        """Load the source, or raise UserError. By default, this object is the source."""
        if not isinstance(self, RewardSource):
            raise NotImplementedError(f"{type(self).__name__} must inherit from RewardSource, or have a method load")
        return self


class ModelKind(Kind):
    """``PATH`` or ``HUB_NAME``: a sequence classifier, or a LoRA adapter with a score head."""

    is_learned = True

    @cached_property
    def score_range(self) -> tuple[float, float]:
        return MODEL_SCORE_RANGES.get(self.spec.options.get("function_to_apply", ""), UNBOUNDED)

    def check_exists(self, *, base: str | None, connects: bool) -> None:
        spec = self.spec
        if not Path(spec.target).is_dir() and (hint := suggest_target(spec.target)):
            raise UserError(f"{spec.flag}: directory not found: {spec.target}; {hint}.")
        check_model_available(spec.target, spec.flag, base=spec.options.get("base", base))

    def may_pool(self, policy: ModelConfig) -> bool:
        """Whether the model may give only one score for a whole text: it is an encoder, or has its own code.

        PPO's critic needs a value for each token, so it cannot start from such a model.
        """
        from raft.models.classes import needs_remote_code

        path = self.spec.target
        if is_adapter(path):
            return False
        if needs_remote_code(load_config(path, trust_remote_code=policy.trust_remote_code)):
            return True
        return is_encoder(replace(policy, model_name_or_path=path))

    def load(self, loading: Loading) -> RewardSource:
        """Load the model. The options in its ``--reward`` override the flags for all models."""
        from raft.core import distributed
        from raft.rewards.models.reward_model import load_reward_model

        spec, config = self.spec, loading.config
        try:
            model = load_reward_model(
                spec.target,
                base=spec.options.get("base", config.reward_base_model),
                dtype=config.reward_dtype,
                batch_size=config.scoring_batch_size(on_gpu=distributed.device().type == "cuda"),
                trust_remote_code=loading.trust_remote_code,
                label=spec.options.get("label"),
                overrides={name: value for name, value in spec.options.items() if name in CONTRACT_OPTIONS},
                contract_file=spec.options.get("contract", config.reward_contract),
                test=config.reward_self_test,
                shared=loading.shared,
                flag=spec.flag,
            )
        except UserError as error:
            message = str(error)
            if spec.flag in message:
                raise
            if " " in spec.flag:  # the flag is "--reward PATH", so do not repeat PATH
                message = message.removeprefix(f"{spec.target}: ")
            raise UserError(f"{spec.flag}: {message}") from error
        # The model may use smaller batches, so that every rank has one, unless the user has set their size.
        model.divides_batches = config.reward_batch_size is None
        return model


class FunctionKind(Kind):
    """``package.module:function`` or ``path/to/file.py:function``: a Python function.

    Its attribute ``correct_score`` or the option ``correct`` makes it a checker. Its attribute ``is_learned`` or the
    option ``learned`` says that it wraps a model.
    """

    @cached_property
    def function(self) -> Callable[..., Any]:
        return load_function(self.spec.target, self.spec.flag)

    @cached_property
    def correct_score(self) -> float | None:
        if "correct" in self.spec.options:
            return float(self.spec.options["correct"])
        return declared_correct_score(self.function, self.spec.flag)

    @cached_property
    def is_learned(self) -> bool:
        if "learned" in self.spec.options:
            return self.spec.options["learned"] == "true"
        wrapped = self.function.func if isinstance(self.function, partial) else self.function
        instance = getattr(wrapped, "__self__", None)  # if the function is a bound method
        owners: list[Any] = [self.function, wrapped, instance]
        is_learned = next((owner.is_learned for owner in owners if hasattr(owner, "is_learned")), False)
        if not isinstance(is_learned, bool):
            raise UserError(f"{self.spec.flag}: is_learned: got {brief(is_learned)}, expected True or False.")
        return is_learned

    @cached_property
    def score_range(self) -> tuple[float, float]:
        if self.correct_score is None:
            return UNBOUNDED
        is_built_in = self.spec.target.startswith("raft.")  # the toolkit's own checkers give a wrong answer 0
        return (0.0 if is_built_in else -math.inf), self.correct_score

    def names(self, column: str) -> bool:
        return function_reads(self.function, column)

    def check_exists(self, *, base: str | None, connects: bool) -> None:
        load_function(self.spec.target, self.spec.flag)

    def load(self, loading: Loading) -> RewardSource:
        from raft.rewards.functions.function import FunctionSource

        return FunctionSource(self.function, flag=self.spec.flag, batch_size=loading.batch_size)


class JudgeKind(Kind):
    """``llm:http://host:port/v1,model=NAME``: an LLM judge.

    It rates responses, ranks them (``compare=group``), checks criteria (``rubric=``), or says yes or no.
    """

    is_learned = True

    @cached_property
    def score_range(self) -> tuple[float, float]:
        options = self.spec.options
        if self.spec.compares or options.get("format") == "yes_no":
            return 0.0, 1.0
        if "rubric" in options:  # criteria may have negative weights
            return -math.inf, 1.0
        if "prompt" in options and "scale" not in options:
            return UNBOUNDED
        low, high = options.get("scale", "1-10").split("-")
        return float(low), float(high)

    def reference_columns(self) -> list[str]:
        rubric = self.spec.options.get("rubric")
        if rubric is None or os.path.isfile(rubric):
            return []
        return [rubric]

    def names(self, column: str) -> bool:
        rubric = self.spec.options.get("rubric", "")
        if column in (rubric, rubric.partition(".")[0]):  # rubric=meta.criteria names the column meta
            return True
        if column in self.spec.placeholders:
            return False
        prompt_file = Path(self.spec.options.get("prompt", ""))
        # A custom prompt names a column by a placeholder, such as {topic}.
        return prompt_file.is_file() and f"{{{column}}}" in prompt_file.read_text("utf-8", errors="replace")

    def check_exists(self, *, base: str | None, connects: bool) -> None:
        if connects:
            check_reachable(self.spec.target, self.spec.flag)

    def load(self, loading: Loading) -> RewardSource:
        from raft.rewards.judges.group_judge import GroupJudge
        from raft.rewards.judges.judge import Judge
        from raft.rewards.judges.rating_judges import LlmJudge, YesNoJudge
        from raft.rewards.judges.rubric_judge import RubricJudge

        user_set_timeout = is_choice(loading.config, "reward_timeout")
        remote = loading.remote
        if not user_set_timeout:  # a language model needs longer than a remote scorer
            # The class DefaultTimeout tells the client that it may shorten this timeout if the server is silent.
            remote = replace(DefaultTimeout(**vars(remote)), timeout=TIMEOUT)
        judge: Judge
        if self.spec.compares:
            judge = GroupJudge(self.spec, remote, loading.seed)
        elif "rubric" in self.spec.options:
            judge = RubricJudge(self.spec, remote)
        elif self.spec.options.get("format") == "yes_no":
            judge = YesNoJudge(self.spec, remote)
        else:
            judge = LlmJudge(self.spec, remote)
        judge.check()  # sends an example request
        return judge


class RemoteKind(Kind):
    """``http://host:port``: a ``raft serve-reward`` server or, with the option ``tokenizer``, one of LLaMA-Factory."""

    @cached_property
    def is_learned(self) -> bool:
        if "learned" in self.spec.options:
            return self.spec.options["learned"] == "true"
        return "tokenizer" in self.spec.options  # LLaMA-Factory serves only models

    def reads(self, column: str) -> bool:
        """Return True, because a request has all columns."""
        return True

    def check_exists(self, *, base: str | None, connects: bool) -> None:
        if connects:
            check_reachable(self.spec.target, self.spec.flag)

    def load(self, loading: Loading) -> RewardSource:
        from raft.data.chat.templates import ConversationTemplate
        from raft.rewards.remote_scorer import LlamaFactorySource, RemoteSource

        address, flag = self.spec.target, self.spec.flag
        source: RemoteSource
        if name := self.spec.options.get("tokenizer"):
            tokenizer = load_tokenizer(
                ModelConfig(model_name_or_path=name, trust_remote_code=loading.trust_remote_code), flag=flag
            )
            source = LlamaFactorySource(address, loading.remote, ConversationTemplate(tokenizer), flag=flag)
        else:
            source = RemoteSource(address, loading.remote, flag=flag)
        source.check_health()
        return source


class RuleKind(Kind):
    """``rule:NAME[,option=value]``: a rule of ``raft.rewards.builtin_rules.RULES``."""

    @cached_property
    def rule(self) -> DeclaredRule:
        """The rule, built from its options, with defaults for the attributes that it does not declare."""
        return declared(load_rule(self.spec.target, self.spec.options, self.spec.flag))

    @cached_property
    def correct_score(self) -> float | None:
        return declared_correct_score(self.rule, self.spec.flag)

    @cached_property
    def score_range(self) -> tuple[float, float]:
        return self.rule.score_range

    def reference_columns(self) -> list[str]:
        if column := self.spec.options.get("column"):
            return [column]
        rule_info = RULES.get(self.spec.target)
        # The column ``answer`` is never added to a prompt, so it need not be listed.
        if rule_info is None or rule_info.default_column in ("", "answer"):
            return []
        return [rule_info.default_column]

    def names(self, column: str) -> bool:
        return self.rule.reads(column)

    def check_exists(self, *, base: str | None, connects: bool) -> None:
        rule = self.rule  # raises for an unknown name or option
        if connects:
            start_rule(rule, self.spec.flag)

    def load(self, loading: Loading) -> RewardSource:
        from raft.rewards.batches import RuleSource

        return RuleSource(self.rule.score)


def kind_of(spec: RewardSpec) -> Kind:
    """Build the ``Kind`` for a spec, without loading the source."""
    kind_class = KINDS[spec.kind]
    if isinstance(kind_class, str):
        kind_class = resolve_name(kind_class)
    kind: Kind = kind_class(spec)
    return kind


def correct_score(spec: RewardSpec) -> float | None:
    """Return the score that a source gives to a correct answer; None if it is not a checker."""
    return kind_of(spec).correct_score


def score_range(spec: RewardSpec) -> tuple[float, float]:
    """Return the lowest and the highest score of a source, infinite where they are not known."""
    return kind_of(spec).score_range


def declared_correct_score(owner: object, flag: str) -> float | None:
    """Return the attribute ``correct_score`` of a function, rule or environment; raise UserError if it is invalid."""
    score = getattr(owner, "correct_score", None)
    if score is None:
        return None
    if not isinstance(score, Real) or not math.isfinite(score):
        raise UserError(f"{flag}: correct_score: got {brief(score)}, expected the number that a correct answer gets.")
    return float(score)


def check_sources_exist(specs: Sequence[RewardSpec], *, base: str | None = None, connects: bool = True) -> None:
    """Raise UserError for a missing source, a server that does not answer, or a missing base model of an adapter.

    Args:
        base: the base model for adapters without the option ``base``. None: the base recorded in the adapter.
        connects: whether servers must answer.
    """
    for spec in specs:
        for option in FILE_OPTIONS:
            file = spec.options.get(option)
            if file and not Path(file).is_file():
                raise UserError(f"{spec.flag}: file not found: {file}.")
        kind_of(spec).check_exists(base=base, connects=connects)


def reward_reads(config: RewardConfig, column: str) -> bool:
    """Whether a reward source, or a condition in ``--reward_combination``, reads a column."""
    gate_reads = any(condition.name == column for condition in config.combination().conditions)
    return gate_reads or sources_read(config.specs(), column)


def sources_read(specs: Iterable[RewardSpec], column: str) -> bool:
    """Whether one of the sources may read a column."""
    return any(kind_of(spec).reads(column) for spec in specs)


def sources_name(specs: Iterable[RewardSpec], column: str) -> bool:
    """Whether one of the sources asks for a column by its name."""
    return any(kind_of(spec).names(column) for spec in specs)


def function_reads(function: Callable[..., Any], column: str) -> bool:
    """Whether a function has ``column`` as a parameter, or takes ``**kwargs`` and its file has the name in quotes."""
    try:
        parameters = signature_of(function).parameters
    except ValueError:  # a built-in function, which loading refuses
        return False
    if column in parameters or (is_verl_function(parameters) and column in GROUND_TRUTH_COLUMNS):
        return True
    if not takes_kwargs(parameters):
        return False
    quoted_name = rf"""["']{re.escape(column)}["']"""
    return bool(re.search(quoted_name, source_text(function) + _closure_repr(function)))


def _closure_repr(function: Callable[..., Any]) -> str:
    """Return the ``repr`` of the strings and collections in a function's closure, which may name columns."""
    try:
        values = inspect.getclosurevars(function).nonlocals.values()
    except TypeError, ValueError:
        return ""
    return repr([value for value in values if isinstance(value, str | list | tuple | dict | set)])
