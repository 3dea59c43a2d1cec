"""The table of defaults: what each is, when, and why, for every trainer and for evaluation. Does not import torch.

A row is ``Default(flag, when, value, why)``, and later rows override earlier ones. ``--help`` and docs/defaults.md are
made from these rows: run scripts/write_defaults.py after a change. A value without a function is only described here.
``task_defaults.py`` measures the limits, ``raft.stages._learning_rate`` the rates, and ``raft.stages._sft`` the steps
and the anchor of SFT.
"""

from __future__ import annotations

import math
from collections import ChainMap
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

from raft.core.config import LoraConfig, TrainingConfig
from raft.core.resources import GYM, held_out_of
from raft.environments.config import ENVIRONMENT_REWARD, OWN_PROMPTS
from raft.onpolicy._anchoring import KL_BUDGET, KL_COEFFICIENT, SFT_COEFFICIENT, has_learned_reward, objection
from raft.onpolicy._teachers import TEACHERS
from raft.onpolicy.needs import ONLINE_DPO, needs_of
from raft.rewards._learned import has_checker

TARGET_STEP = 4.0
FIRST_RATE = {"lora": 1e-4, "full": 2e-6}  # of RAFT, for weights of the usual size
HIGHEST_RATE = {"lora": 1e-3, "full": 1e-4}  # of RAFT's search
ANY_LENGTH = 1_000_000  # tokens of a prompt
OF_A_TASK = ("dataset_path", "reward_model_or_path", "reward", "environment")  # without any, raft:default applies
_ADAPTER = "use_lora lora_alpha lora_r use_rslora"
_FILES = "dataset_path eval_dataset_path"
_ROWS, _TRAINED_ROWS = f"{_FILES} num_rows", "dataset_path num_rows"
_TEXTS = "template chat_template_kwargs system columns prompt_template tools environment sql_schema"
_PROMPTS = f"{_ROWS} model_name_or_path {_TEXTS}"
_SIZE = f"{_ROWS} raft_batch_size num_samples_per_prompt top_reward_percentage collection_strategy"
Flags = ChainMap[str, Any]
"""The given flags, and then the defaults of earlier rows. ``maps[0]`` has only the given ones."""


@dataclass(frozen=True)
class Derived:
    """A condition or a value that follows from other flags.

    Attributes:
        text: for the help and the manual. A condition completes "with ...".
        reads: the names of those flags, separated by spaces.
        function: None for a value that a command measures when it starts, from its data and its model.
    """

    text: str
    reads: str
    function: Callable[[Flags], Any] | None = None

    def holds(self, flags: Flags) -> bool:
        """Whether the flags meet this condition. They cannot meet one that needs a measurement."""
        return self.function is not None and bool(self.function(flags))


@dataclass(frozen=True)
class Default:
    """The default of a flag if all conditions in ``when`` hold. Later rows override earlier ones."""

    flag: str
    when: tuple[Derived, ...]
    value: Any
    why: str

    @property
    def reads(self) -> set[str]:
        """The flags on which the row depends."""
        return {name for part in (*self.when, self.value) if isinstance(part, Derived) for name in part.reads.split()}

    @property
    def is_measured(self) -> bool:
        """Whether a command works the value out when it starts."""
        return isinstance(self.value, Derived) and self.value.function is None

    def value_for(self, flags: Flags) -> Any:
        """Return the value of a row that needs no measurement."""
        if isinstance(self.value, Derived) and self.value.function:
            return self.value.function(flags)
        return self.value

    def follows(self, changed: set[str], flags: Flags) -> bool:
        """Whether the row reads a changed flag, and none of its other conditions rules it out."""
        if self.reads.isdisjoint(changed):
            return False
        others = [condition.function for condition in self.when if changed.isdisjoint(condition.reads.split())]
        return all(holds(flags) for holds in others if holds)


def derive(rows: Iterable[Default], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults that follow from the given flags. The groups of a config have those without a condition."""
    defaults: dict[str, Any] = {}
    flags = ChainMap(dict(given), defaults)

    @cache  # a condition may import the user's reward
    def holds(condition: Derived) -> bool:
        return condition.holds(flags)

    for row in rows:
        if not row.when or row.is_measured:
            continue
        if all(map(holds, row.when)):
            defaults[row.flag] = row.value_for(flags)
    return defaults


def default_in(run: Mapping[str, Any], rows: Sequence[Default], flag: str, declared: Any) -> Any:
    """Return what a run with these flags gets if it omits ``flag``, or the description of a measured value."""
    given = {name: value for name, value in run.items() if name != flag}
    flags = ChainMap(given, derive(rows, given))
    for row in reversed(rows):
        if row.flag == flag and all(condition.holds(flags) for condition in row.when):
            return row.value.text if row.is_measured else flags.get(flag, row.value)
    return declared


def dependent_on(changed: set[str], rows: Sequence[Default], flags: Flags) -> set[str]:
    """Name the defaults that may follow a change of some flags, directly or through other defaults."""
    if not flags.get("use_rslora"):  # otherwise the rank does not scale a step
        changed = changed - {"lora_r"}
    dependent: set[str] = set()
    while True:
        found = {row.flag for row in rows if row.follows(changed | dependent, flags)}
        if found <= dependent:
            return dependent
        dependent |= found


def usual(rows: Iterable[Default]) -> dict[str, Any]:
    """Return the defaults that have no condition, for the groups of a config."""
    return {row.flag: row.value for row in rows if not row.when and not isinstance(row.value, Derived)}


# ------------------------------------------------------------------ conditions


def _given(flag: str) -> Derived:
    return Derived(f"--{flag}", flag, lambda flags: flags.maps[0].get(flag))


def _without(flag: str) -> Derived:
    return Derived(f"no --{flag}", flag, lambda flags: flags.maps[0].get(flag) is None)


def _algorithms(flags: Mapping[str, Any]) -> list[str]:
    return str(flags.get("algorithm", "raft")).split(",")


def _finds_its_rate(flags: Flags) -> bool:
    given = flags.maps[0]
    if _algorithms(flags)[0] != "raft" or "learning_rate" in given:
        return False
    is_default_run = given.keys().isdisjoint({*OF_A_TASK, "model_name_or_path", "use_lora", "target_step"})
    if is_default_run:  # raft:default has a measured rate
        return False
    return bool(0 < given.get("target_step", TARGET_STEP) < math.inf)


def _has_raft_recipe(flags: Flags) -> bool:
    is_default_run = flags.maps[0].keys().isdisjoint(OF_A_TASK)  # raft:default has settings of its own
    return _algorithms(flags) == ["raft"] and not is_default_run


def _is_anchored(flags: Flags) -> bool:
    given = flags.maps[0]
    if not _has_raft_recipe(flags):
        return False
    is_asked = given.get("kl_budget") or given.get("kl_loss_coefficient")
    if not is_asked and objection(flags):
        return False
    return has_learned_reward(flags)


def _has_generated_tasks(flags: Flags) -> bool:
    return str(flags.get("dataset_path") or flags.get("eval_dataset_path")).startswith(GYM)


LORA, ENVIRONMENT, TASK = _given("use_lora"), _given("environment"), _given("task")
OWN_DATA = Derived("--dataset_path", "dataset_path environment", lambda flags: flags.get("dataset_path"))
GENERATED = Derived("tasks of reasoning_gym", _FILES, _has_generated_tasks)
NO_MODEL = Derived("no reward model", "reward_model_or_path", lambda flags: not flags.get("reward_model_or_path"))
NO_THRESHOLD = Derived("--discard_below none", "discard_below", lambda flags: flags.get("discard_below", 0) is None)
RAFT = Derived("RAFT", "algorithm reward reward_model_or_path", _has_raft_recipe)
CHECKER = Derived("a checker", "reward", has_checker)
KEEPS_ONE = Derived(  # the best four of four would be no selection
    "--keep_per_prompt 1 or all", "keep_per_prompt", lambda flags: str(flags.get("keep_per_prompt", 1)) in ("1", "all")
)
LEARNED = Derived(
    "RAFT on a learned reward, such as a reward model or an LLM judge",
    " ".join(["algorithm use_lora kl_num_responses kl_coefficient", *OF_A_TASK, *TEACHERS]),
    _is_anchored,
)
FREE_TEXT = Derived("RAFT on checkers of conditions", " ".join(["algorithm reward tools", _FILES, *TEACHERS]))
_OF_THE_RATE = f"algorithm learning_rate target_step reward model_name_or_path {_ADAPTER}"  # both follow the same flags
ADAPTING = Derived("RAFT and no fixed rate", _OF_THE_RATE, _finds_its_rate)
DPO_FIRST = Derived(ONLINE_DPO, "algorithm", lambda flags: _algorithms(flags)[0] == ONLINE_DPO)
SWITCH = Derived("two algorithms", "algorithm", lambda flags: len(_algorithms(flags)) > 1)
SMALL_ADAPTER = Derived(
    "--use_lora, except PiSSA and OLoRA",
    "use_lora init_lora_weights",
    lambda flags: flags.get("use_lora") and flags.get("init_lora_weights") not in ("pissa", "olora"),
)
NO_CONFIG = Derived("no --config", "config", lambda flags: "config" not in flags)
TEMPERATURE = Derived("--temperature", "temperature", lambda flags: "temperature" in flags)
FILE = Derived("your data", _FILES, lambda flags: _evaluated_file(flags))
BUDGET, MANY = _given("max_minutes"), Derived("many held-out prompts", "")
LABELS = Derived("a task of labels or JSON objects", f"task {_TRAINED_ROWS}")
SHORT_RUN = Derived("fewer than 150 steps", _TRAINED_ROWS)
FEW_LABELS = Derived("a small set of labels, and no flag for the task, the rate or the steps", _TRAINED_ROWS)
UNTUNED_CHATS = Derived("conversations, and no flag for the rate or the steps", _TRAINED_ROWS)
LARGE_WEIGHTS = Derived("a model that has unusually large weights", "model_name_or_path")
MANY_PAIRS = Derived("over 1,000 pairs", _TRAINED_ROWS)
ALL_WEIGHTS = Derived("--no_use_lora", "use_lora", lambda flags: flags.get("use_lora") is False)

# ------------------------------------------------------------------ values


def rate_scale(flags: Mapping[str, Any]) -> float:
    """Return the factor by which a rate takes the same steps with these LoRA flags as with the default ones.

    A step of Adam changes the merged weights in proportion to alpha, whatever the rank. rsLoRA adds sqrt(rank).
    """
    alpha, rank = flags.get("lora_alpha", LoraConfig.lora_alpha), flags.get("lora_r", LoraConfig.lora_r)
    if not flags.get("use_lora"):
        return 1.0
    is_valid = 0 < alpha < math.inf and rank > 0
    if not is_valid:  # LoraConfig reports it
        return 1.0
    scale = float(LoraConfig.lora_alpha / alpha)
    return scale / math.sqrt(rank) if flags.get("use_rslora") else scale


def first_raft_rate(flags: Mapping[str, Any]) -> float:
    """Return the rate from which RAFT searches, for weights of the usual size."""
    rate = FIRST_RATE["lora" if flags.get("use_lora") else "full"]
    return float(flags["target_step"] / TARGET_STEP * rate_scale(flags) * rate)


def _second_rate(flags: Flags) -> float:
    alone = {"algorithm": _algorithms(flags)[1], "use_lora": flags.get("use_lora"), "target_step": 0}
    return float((usual(ALIGN) | of_align(alone))["learning_rate"])


def _evaluated_file(flags: Flags) -> Any:
    return flags.maps[0].get("eval_dataset_path") or flags.maps[0].get("dataset_path")


_HELD_OUT = Derived("the matching held-out prompts, or none", "", lambda flags: held_out_of(flags["dataset_path"]))
_FIRST = Derived("2e-6 at first, or 1e-4 with LoRA", "", first_raft_rate)
_OF_SECOND = Derived("the second algorithm's default", "use_lora", _second_rate)
_OF_SFT = Derived(
    "2e-4, or down to 2e-5 if --lora_alpha or --use_rslora enlarge the steps",
    _ADAPTER,
    lambda flags: max(2e-4 * min(1.0, rate_scale(flags)), TrainingConfig.learning_rate),
)
_WHOLE_FILE = Derived(
    "all your data, unless you set --validation_split_percentage",
    "",
    lambda flags: None if "validation_split_percentage" in flags else _evaluated_file(flags),
)
_SPLIT = Derived("5, or more for 100 to 4,000 rows", f"{_ROWS} model_name_or_path")
_PROMPT_LIMIT = Derived("at least 256, and enough for all but outliers", f"{_PROMPTS} output_max_length")
_RESPONSE_LIMIT = Derived(
    "measured on 16 trial responses",
    f"{_PROMPTS} stop sampling_system sampling_examples output_min_length output_max_length_from",
)
_ALL_PROMPTS = Derived("enough for all prompts", _SIZE)
_RARELY = Derived(
    "3 or more, so that evaluations sample a quarter as much as training",
    f"{_SIZE} num_eval_prompts early_stopping best_min_distinct_2 best_max_kl best_max_length_ratio",
)
_IN_BUDGET = Derived("enough that evaluations sample an eighth as much as training", f"{_SIZE} num_eval_prompts")
_ENOUGH_STEPS = Derived("enough for 150 steps, up to 5", "")
_WITHIN_CONTEXT = Derived("1,024, or more for long rows, within the model's context", f"{_PROMPTS} overlong")
_OF_REWARD_MODEL = Derived("512, or more for long pairs", f"{_PROMPTS} overlong")
_SCALED = Derived("up to 6 times the usual rate", "")
_SCALED_AT_FIRST = Derived("up to 6 times the usual rate at first", "")
_SCALED_FOR_SFT = Derived("up to 15 times the usual rate", "")
_MORE = Derived("up to 20", "")
_REFERENCES = Derived("those that the rewards read", "reward judge")
_OF_TRAINING = Derived("those of the model's training", "model_name_or_path")
_OF_POLICY = Derived("that of the policy", "dtype")
_EIGHT = Derived("8, or what --top_reward_percentage implies", "top_reward_percentage")
_SAME = Derived("the value of --temperature", "", lambda flags: flags["temperature"])

# ------------------------------------------------------------------ the table

_MORE_PROMPTS = "The same time then covers more prompts and more steps"
_DECISIONS = "benchmarks/decisions.md"
_RATES = "benchmarks/rates.md"
_LORA_NEEDS_MORE = "Adapters need higher rates"
_ENOUGH_ROWS = "Few rows show only large gains. Files of at least 100 rows hold out up to 20%, aiming at 200 rows"
_UNTUNED = "Common, but untuned"

_DATA = (
    Default("dataset_path", (ENVIRONMENT,), OWN_PROMPTS, "An environment poses its own tasks"),
    Default("eval_dataset_path", (OWN_DATA,), _HELD_OUT, "They must be like the training prompts"),
    Default("reward", (GENERATED, NO_MODEL), ["rule:reasoning_gym"], "These tasks have their own checker"),
    Default("reward", (ENVIRONMENT, NO_MODEL), [ENVIRONMENT_REWARD], "An environment scores its own episodes"),
    Default("reference_columns", (), _REFERENCES, "The model must not see the answers"),
    Default("reward_dtype", (), _OF_POLICY, "It suits the hardware"),
    Default("stop", (), _OF_TRAINING, "The model has learned to end with them"),
    Default("discard_wrong", (NO_THRESHOLD,), False, "That flag asks to keep every response"),
)
_LIMITS = (
    Default("validation_split_percentage", (), _SPLIT, _ENOUGH_ROWS),
    Default("prompt_max_length", (), _PROMPT_LIMIT, "A longer prompt is dropped"),
    Default("output_max_length", (), _RESPONSE_LIMIT, "It ranges from 64 to 256 on a CPU, or to 1,024 on a GPU"),
)
_TIME = (
    Default("num_raft_iteration", (BUDGET,), _ALL_PROMPTS, "The time then ends the run"),
    Default("eval_every_n_iterations", (BUDGET,), _IN_BUDGET, "It leaves more time for training"),
)
ON_POLICY = (*_DATA, *_LIMITS, *_TIME)
ALIGN = (
    *_DATA,
    *_LIMITS,
    Default("raft_batch_size", (RAFT,), 32, _DECISIONS),
    Default("num_samples_per_prompt", (), _EIGHT, "The smallest k of the paper"),
    Default("num_samples_per_prompt", (RAFT, _without("top_reward_percentage"), KEEPS_ONE), 4, _MORE_PROMPTS),
    Default("temperature", (RAFT,), 0.85, _DECISIONS),
    Default("loss_distribution", (RAFT, CHECKER), "model", f"One answer is right, so sharpening helps: {_DECISIONS}"),
    Default("num_train_epochs", (), 2, "An iteration has few responses to train on"),
    Default("num_train_epochs", (RAFT,), 1, _MORE_PROMPTS),
    Default("per_device_train_batch_size", (RAFT, _without("gradient_accumulation_steps")), 4, _MORE_PROMPTS),
    Default("kl_num_responses", (RAFT, CHECKER), 4, "Measuring takes less of a short iteration"),
    Default("eval_every_n_iterations", (RAFT, CHECKER), 3, "The training samples show the accuracy, too"),
    Default("eval_every_n_iterations", (RAFT, CHECKER, MANY), _RARELY, "Unless an evaluation can stop the run"),
    Default("kl_loss_coefficient", (LEARNED,), KL_COEFFICIENT, "Without the anchor, a long run ruins the model"),
    Default("kl_loss_coefficient", (_given("kl_budget"),), KL_COEFFICIENT, "The budget raises this weight"),
    Default("kl_budget", (LEARNED, _without("kl_loss_coefficient")), KL_BUDGET, _DECISIONS),
    Default("kl_loss_coefficient", (FREE_TEXT,), Derived(f"{KL_COEFFICIENT:g}", ""), "The checker may accept nonsense"),
    Default("kl_budget", (FREE_TEXT, _without("kl_loss_coefficient")), Derived(f"{KL_BUDGET:g}", ""), _DECISIONS),
    Default("lr_scheduler_type", (_given("restart_from_initial"),), "constant", "Every iteration starts afresh"),
    Default("target_step", (ADAPTING,), TARGET_STEP, f"No fixed rate suits every model: {_DECISIONS}"),
    Default("learning_rate", (), 1e-5, "A fixed rate for full fine-tuning"),
    Default("learning_rate", (LORA,), 5e-5, _LORA_NEEDS_MORE),
    Default("learning_rate", (DPO_FIRST,), 5e-7, "The rate of RLHFlow's recipe (arXiv 2405.07863)"),
    Default("learning_rate", (DPO_FIRST, LORA), 5e-6, _LORA_NEEDS_MORE),
    Default("learning_rate", (RAFT, LORA), 1e-4, "At 5e-4, some models got worse"),
    Default("learning_rate", (ADAPTING,), _FIRST, "Scaled by --target_step / 4, and by LoRA's effective scale"),
    Default("learning_rate", (ADAPTING, LORA, LARGE_WEIGHTS), _SCALED_AT_FIRST, _DECISIONS),
    Default("switch_learning_rate", (SWITCH, _without("learning_rate")), _OF_SECOND, "Each algorithm has its own"),
    *_TIME,
)
PPO_RATES = (
    Default("learning_rate", (), 1e-6, _UNTUNED),
    Default("learning_rate", (LORA,), 5e-5, _LORA_NEEDS_MORE),
    Default("learning_rate", (LORA, LARGE_WEIGHTS), _SCALED, _RATES),
    Default("critic_learning_rate", (), 1e-5, "The critic must learn faster than the policy changes"),
    Default("critic_learning_rate", (LORA,), 5e-5, _LORA_NEEDS_MORE),
)
SFT = (
    Default("learning_rate", (), TrainingConfig.learning_rate, _UNTUNED),
    Default("learning_rate", (SMALL_ADAPTER,), _OF_SFT, _RATES),
    Default("learning_rate", (LARGE_WEIGHTS,), _SCALED, _RATES),
    Default("learning_rate", (LORA, SHORT_RUN, LARGE_WEIGHTS), _SCALED_FOR_SFT, _RATES),
    Default("per_device_train_batch_size", (FEW_LABELS,), Derived("4", ""), _RATES),
    Default("num_train_epochs", (FEW_LABELS,), _ENOUGH_STEPS, _RATES),
    Default("num_train_epochs", (LABELS,), _ENOUGH_STEPS, "One pass over a small set does not teach them"),
    Default("kl_loss_coefficient", (UNTUNED_CHATS,), Derived(f"{SFT_COEFFICIENT:g}", ""), _RATES),
    Default("validation_split_percentage", (TASK,), 5.0, "As in raft align"),
    Default("validation_split_percentage", (TASK, Derived("a small file", _ROWS)), _MORE, "As in raft align"),
    Default("max_length", (), _WITHIN_CONTEXT, "A model cannot read more"),
)
REWARD = (
    Default("learning_rate", (), 3e-4, "With few pairs, a higher one gained nothing"),
    Default("learning_rate", (MANY_PAIRS, LARGE_WEIGHTS), Derived("9e-4", ""), "benchmarks/reward_models.md"),
    Default("learning_rate", (ALL_WEIGHTS,), 1e-5, _UNTUNED),
    Default("learning_rate", (ALL_WEIGHTS, LARGE_WEIGHTS), _SCALED, "As in raft sft"),
    Default("score_head_init", (), Derived("fitted", ""), "benchmarks/reward_models.md"),
    Default("max_length", (), _OF_REWARD_MODEL, "A shorter context lowers it. A trained reward model keeps its limit"),
)
DPO = (
    Default("learning_rate", (), 5e-7, _UNTUNED),
    Default("learning_rate", (LORA,), 5e-6, _LORA_NEEDS_MORE),
    Default("learning_rate", (LARGE_WEIGHTS,), _SCALED, _RATES),
    Default("max_length", (), _WITHIN_CONTEXT, "A model cannot read more"),
)
_ALL_ROWS = "All rows count as held out"
EVALUATE = (
    *_LIMITS,
    Default("eval_temperature", (NO_CONFIG, TEMPERATURE), _SAME, "Other commands use that name"),
    Default("dataset_path", (NO_CONFIG, FILE), "", "No rows are needed for training"),
    Default("eval_dataset_path", (NO_CONFIG, FILE), _WHOLE_FILE, _ALL_ROWS),
    Default("num_rows", (NO_CONFIG, FILE), None, _ALL_ROWS),
    Default("num_eval_prompts", (NO_CONFIG, FILE), None, _ALL_ROWS),
    Default("prompt_max_length", (NO_CONFIG, FILE), ANY_LENGTH, "Only the model's context limits a prompt"),
)


def of_align(given: Mapping[str, Any]) -> dict[str, Any]:
    """Derive the defaults of ``raft align``. An algorithm that a user has registered can bring its own."""
    needs = needs_of(given.get("algorithm", "raft"))
    first, *later = (one.lora_defaults if given.get("use_lora") else one.defaults for one in needs)
    defaults = derive(ALIGN, given) | dict(first)
    second_has_temperature = later and "temperature" in later[0]
    if second_has_temperature and "temperature" not in given:
        defaults["switch_temperature"] = later[0]["temperature"]
    return defaults


def of_raft(given: Mapping[str, Any]) -> dict[str, Any]:
    """Derive only the defaults in which RAFT differs from the other algorithms, apart from its rate and its anchor."""
    rows = (row for row in ALIGN if RAFT in row.when and row.flag != "learning_rate")
    return derive(rows, derive(ON_POLICY, given) | dict(given))
