"""The built-in kinds of reward source: models, functions, LLM judges, remote scorers and rules.

Each ``Kind`` subclass handles one form of ``--reward``, which is shown above the class.
"""

import inspect
import math
import os
import re
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raft.core.config import ModelConfig
from raft.core.errors import UserError, brief
from raft.core.http_client import check_reachable
from raft.core.origins import Given
from raft.models.adapter_settings import is_adapter
from raft.models.endpoints.hosted_services import TIMEOUT, DefaultTimeout
from raft.models.pretrained import check_model_available, is_encoder, load_config
from raft.rewards.builtin_rules import RULES, DeclaredRule, declared, load_rule, start_rule
from raft.rewards.functions.loading import load_function
from raft.rewards.functions.trl_arguments import source_text
from raft.rewards.functions.verl_functions import TRUTHS, is_of_verl
from raft.rewards.kinds import Kind, Loading, checked_correct_score
from raft.rewards.source import RewardSource, signature_of
from raft.rewards.spec import suggest_target

if TYPE_CHECKING:
    from raft.rewards.models.reward_model import RewardModel


# ----------------------------------------------------------------------------------------------------------------------
# ``PATH`` or ``HUB_NAME``: a reward model.

SCORE_RANGES = {"softmax": (0.0, 1.0), "sigmoid": (0.0, 1.0), "log_softmax": (-math.inf, 0.0)}
"""The range of scores for each value of the option ``function_to_apply``."""
CONTRACT_OPTIONS = ("template", "function_to_apply")


class ModelKind(Kind):
    """A sequence classifier, or a LoRA adapter with a score head."""

    is_learned = True

    @cached_property
    def score_range(self) -> tuple[float, float]:
        return SCORE_RANGES.get(self.spec.options.get("function_to_apply", ""), (-math.inf, math.inf))

    def check_exists(self, *, base: str | None, connects: bool) -> None:
        spec = self.spec
        if not Path(spec.target).is_dir() and (hint := suggest_target(spec.target)):
            raise UserError(f"{spec.flag}: directory not found: {spec.target}; {hint}.")
        check_model_available(spec.target, spec.flag, base=spec.options.get("base", base))

    def may_pool(self, policy: ModelConfig) -> bool:
        """Whether the model may pool the whole text into one score, in which case it cannot initialise a critic."""
        from raft.models.classes import needs_remote_code

        path = self.spec.target
        if is_adapter(path):
            return False
        if needs_remote_code(load_config(path, trust_remote_code=policy.trust_remote_code)):
            return True
        return is_encoder(replace(policy, model_name_or_path=path))

    def load(self, loading: Loading) -> RewardModel:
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
            if " " in spec.flag:  # "--reward PATH" already names the model
                message = message.removeprefix(f"{spec.target}: ")
            raise UserError(f"{spec.flag}: {message}") from error
        model.divides_batches = config.reward_batch_size is None
        return model


# ----------------------------------------------------------------------------------------------------------------------
# ``package.module:function`` or ``path/to/file.py:function``: a Python function.

_LEARNED_ATTRIBUTE = "is_learned"


class FunctionKind(Kind):
    """A reward function. Its attribute ``correct_score`` or the option ``correct`` makes it a right/wrong checker.

    Its attribute ``is_learned`` or the option ``learned`` says that it wraps a model."""

    @cached_property
    def function(self) -> Callable[..., Any]:
        return load_function(self.spec.target, self.spec.flag)

    @cached_property
    def correct_score(self) -> float | None:
        if "correct" in self.spec.options:
            return float(self.spec.options["correct"])
        return checked_correct_score(getattr(self.function, "correct_score", None), self.spec.flag)

    def _says_learned(self) -> bool:
        if "learned" in self.spec.options:
            return self.spec.options["learned"] == "true"
        wrapped = self.function.func if isinstance(self.function, partial) else self.function
        owners = self.function, wrapped, getattr(wrapped, "__self__", None)  # __self__ is the instance of a method
        declared = next(
            (getattr(owner, _LEARNED_ATTRIBUTE) for owner in owners if hasattr(owner, _LEARNED_ATTRIBUTE)), False
        )
        if not isinstance(declared, bool):
            raise UserError(f"{self.spec.flag}: is_learned: got {brief(declared)}, expected True or False.")
        return declared

    @cached_property
    def score_range(self) -> tuple[float, float]:
        if self.correct_score is None:
            return -math.inf, math.inf
        if self.spec.target.startswith("raft."):  # the toolkit's own checkers give a wrong answer 0
            return 0.0, self.correct_score
        return -math.inf, self.correct_score

    def names(self, column: str) -> bool:
        """Whether the function asks for this column by name."""
        return function_reads(self.function, column)

    def check_exists(self, *, base: str | None, connects: bool) -> None:
        load_function(self.spec.target, self.spec.flag)

    def load(self, loading: Loading) -> RewardSource:
        from raft.rewards.functions.function import FunctionSource

        return FunctionSource(self.function, flag=self.spec.flag, batch_size=loading.batch_size)


def function_reads(function: Callable[..., Any], column: str) -> bool:
    """Whether a function has ``column`` as a parameter, or takes ``**kwargs`` and its file has the name in quotes."""
    try:
        parameters = signature_of(function).parameters
    except ValueError:  # a built-in function, which loading refuses
        return False
    if column in parameters:
        return True
    if is_of_verl(parameters) and column in ("reward_model", *TRUTHS):
        return True
    if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        return False
    return bool(re.search(rf"""["']{re.escape(column)}["']""", source_text(function) + _closure_repr(function)))


def _closure_repr(function: Callable[..., Any]) -> str:
    """Return the ``repr`` of the strings and collections in a function's closure."""
    try:
        values = inspect.getclosurevars(function).nonlocals.values()
    except TypeError, ValueError:
        return ""
    return repr([value for value in values if isinstance(value, str | list | tuple | dict | set)])


# ----------------------------------------------------------------------------------------------------------------------
# ``llm:http://host:port/v1,model=NAME``: an LLM judge.


class JudgeKind(Kind):
    """A language model that rates or ranks (``compare``) responses, checks criteria (``rubric``), or says yes or no."""

    is_learned = True

    @cached_property
    def score_range(self) -> tuple[float, float]:
        options = self.spec.options
        if self.spec.compares or options.get("format") == "yes_no":
            return 0.0, 1.0
        if "rubric" in options:  # criteria may have negative weights
            return -math.inf, 1.0
        if "prompt" in options and "scale" not in options:
            return -math.inf, math.inf
        low, high = options.get("scale", "1-10").split("-")
        return float(low), float(high)

    def reference_columns(self) -> list[str]:
        rubric = self.spec.options.get("rubric")
        if rubric is None or os.path.isfile(rubric):
            return []
        return [rubric]

    def names(self, column: str) -> bool:
        rubric = self.spec.options.get("rubric", "")
        if column in (rubric, rubric.partition(".")[0]):
            return True
        prompt_file = Path(self.spec.options.get("prompt", ""))
        return prompt_file.is_file() and f"{{{column}}}" in prompt_file.read_text("utf-8", errors="replace")

    def check_exists(self, *, base: str | None, connects: bool) -> None:
        if connects:
            check_reachable(self.spec.target, self.spec.flag)

    def load(self, loading: Loading) -> RewardSource:
        from raft.rewards.judges.group_judge import GroupJudge
        from raft.rewards.judges.judge import Judge
        from raft.rewards.judges.llm_judge import LlmJudge
        from raft.rewards.judges.rubric_judge import RubricJudge
        from raft.rewards.judges.yes_no_judge import YesNoJudge

        user_set_timeout = Given._of_group(loading.config).is_choice("reward_timeout")
        remote = (
            loading.remote if user_set_timeout else replace(DefaultTimeout(**vars(loading.remote)), timeout=TIMEOUT)
        )
        judge: Judge
        if self.spec.compares:
            judge = GroupJudge(self.spec, remote, loading.seed)
        elif "rubric" in self.spec.options:
            judge = RubricJudge(self.spec, remote)
        elif self.spec.options.get("format") == "yes_no":
            judge = YesNoJudge(self.spec, remote)
        else:
            judge = LlmJudge(self.spec, remote)
        judge.check()
        return judge


# ----------------------------------------------------------------------------------------------------------------------
# ``http://host:port``: a remote scorer.


class RemoteKind(Kind):
    """A ``raft serve-reward`` server, or a LLaMA-Factory reward server if the option ``tokenizer`` is given."""

    def _says_learned(self) -> bool:
        declared = self.spec.options.get("learned")
        return declared == "true" if declared else "tokenizer" in self.spec.options  # LLaMA-Factory serves only models

    def reads(self, column: str) -> bool:
        """Return True, because a request has all columns."""
        return True

    def check_exists(self, *, base: str | None, connects: bool) -> None:
        if connects:
            check_reachable(self.spec.target, self.spec.flag)

    def load(self, loading: Loading) -> RewardSource:
        from raft.core.config import ModelConfig
        from raft.data.chat.templates import ConversationTemplate
        from raft.models.tokenizer import load_tokenizer
        from raft.rewards.remote.client import LlamaFactorySource, RemoteSource

        address, flag = self.spec.target, self.spec.flag
        source: RemoteSource
        if name := self.spec.options.get("tokenizer"):
            tokenizer = load_tokenizer(ModelConfig(name, trust_remote_code=loading.trust_remote_code), flag=flag)
            source = LlamaFactorySource(address, loading.remote, ConversationTemplate(tokenizer), flag=flag)
        else:
            source = RemoteSource(address, loading.remote, flag=flag)
        source.check_health()
        return source


# ----------------------------------------------------------------------------------------------------------------------
# ``rule:NAME[,option=value]``: a built-in rule.


class RuleKind(Kind):
    """A rule of ``raft.rewards.builtin_rules.RULES``."""

    @cached_property
    def rule(self) -> DeclaredRule:
        """The rule, built from its options."""
        return declared(load_rule(self.spec.target, self.spec.options, self.spec.flag))

    @cached_property
    def correct_score(self) -> float | None:
        return checked_correct_score(self.rule.correct_score, self.spec.flag)

    @cached_property
    def score_range(self) -> tuple[float, float]:
        return self.rule.score_range

    def reference_columns(self) -> list[str]:
        if column := self.spec.options.get("column"):
            return [column]
        row = RULES.get(self.spec.target)
        # The column ``answer`` is never added to a prompt, so it need not be listed.
        if row is None or row.default_column in ("", "answer"):
            return []
        return [row.default_column]

    def names(self, column: str) -> bool:
        return self.rule.reads(column)

    def check_exists(self, *, base: str | None, connects: bool) -> None:
        rule = self.rule  # raises for an unknown name or option
        if connects:
            start_rule(rule, self.spec.flag)

    def load(self, loading: Loading) -> RewardSource:
        from raft.rewards.batches import RuleSource

        return RuleSource(self.rule.score)
