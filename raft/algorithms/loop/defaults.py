"""The table of flag defaults for every trainer and for evaluation, with their reasons. Does not import torch.

A row is ``Default(flag, when, value, why)``, and later rows override earlier ones. ``raft.core.default_rules`` applies
the rows. ``--help`` and docs/defaults.md are generated from them too: run scripts/write_defaults.py after a change.
The table is at the end of this file, after the conditions, values and messages that its rows use.

A ``Derived`` is a condition or a value that is computed from the flags. ``flags.given`` holds the flags that the user
has set, and ``flags.facts`` holds measurements of the data and the model. The *anchor* is a KL term in the loss, and a
*checker* is a reward that verifies correctness.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from raft.algorithms.loop.algorithm_config import ONLINE_DPO, is_like_raft, needs_of, starts_like_raft
from raft.algorithms.loop.anchoring import (
    CHECKER_BUDGET,
    KL_BUDGET,
    KL_COEFFICIENT,
    SFT_COEFFICIENT,
    TEACHERS,
    has_learned_reward,
    objection,
)
from raft.core.config import LoraConfig, TrainingConfig
from raft.core.default_rules import Default, Derived, Facts, Flags, derive, unconditional_defaults
from raft.core.resources import GYM, held_out_of
from raft.rewards.references import has_checker
from raft.rollout.episodes.config import ENVIRONMENT_REWARD, OWN_PROMPTS

# ----------------------------------------------------------------------------------------------------------------------
# Scale default learning rates with the LoRA settings and with the size of the model's weights.
#
# Adam moves each weight by about the rate, however large the weight is. The usual rates come from models whose weights
# are near 0.02, so they hardly change a model whose weights are ten times that. See benchmarks/trainers.md.

USUAL_WEIGHT_RMS, MAX_USUAL_WEIGHT_RMS = 0.02, 0.06


def rate_scale(flags: Mapping[str, Any]) -> float:
    """Return the factor for the learning rate that gives these LoRA flags the step size of the default LoRA flags.

    A step of Adam changes the merged weights in proportion to alpha, whatever the rank. rsLoRA adds sqrt(rank).
    """
    alpha, rank = (
        flags.get("lora_alpha", LoraConfig.default("lora_alpha")),
        flags.get("lora_r", LoraConfig.default("lora_r")),
    )
    if not flags.get("use_lora"):
        return 1.0
    is_valid = 0 < alpha < math.inf and rank > 0
    if not is_valid:  # LoraConfig reports it
        return 1.0
    scale = float(LoraConfig.default("lora_alpha") / alpha)
    return scale / math.sqrt(rank) if flags.get("use_rslora") else scale


def has_large_weights(flags: Flags) -> bool:
    """Whether the model's files show weights for which the usual rates are too low."""
    return bool((flags.facts["weight_size"] or 0) > MAX_USUAL_WEIGHT_RMS)


def scaled_rate(flags: Flags, highest_factor: float) -> float:
    """Scale the usual rate with the size of the weights."""
    factor = min(flags.facts["weight_size"] / USUAL_WEIGHT_RMS, highest_factor)
    return float(f"{flags.facts['usual_rate'] * factor:.2g}")


def why_scaled(flags: Flags, rate: float) -> str:
    """Give the reason for a rate of :func:`scaled_rate`."""
    factor, size = rate / flags.facts["usual_rate"], flags.facts["weight_size"]
    because = f"the model's weights are large (RMS {size:.2g}, usually {USUAL_WEIGHT_RMS})"
    return f"{factor:.2g} times {_describe_usual_rate(flags['use_lora'])}, because {because}"


def why_usual(facts: Facts, *, use_lora: bool) -> str:
    """Give the reason for a rate that no row has scaled."""
    if not facts.is_measured("weight_size"):
        return _describe_usual_rate(use_lora)
    if (size := facts["weight_size"]) is None:
        return f"{_describe_usual_rate(use_lora)}, because the model's files do not show how large its weights are"
    return f"{_describe_usual_rate(use_lora)}, because the model's weights are not unusually large (RMS {size:.2g})"


def _describe_usual_rate(use_lora: bool) -> str:
    return f"the usual rate {'with' if use_lora else 'without'} LoRA"


# ----------------------------------------------------------------------------------------------------------------------
# Constants of the table. A string such as ``_FILE_FLAGS`` lists the flags that a default depends on, space-separated.

TARGET_STEP = 4.0
FIRST_RATE = {"lora": 1e-4, "full": 2e-6}  # RAFT's initial learning rate, for weights of the usual size
HIGHEST_RATE = {"lora": 1e-3, "full": 1e-4}  # the limit of RAFT's learning-rate search
ANY_LENGTH = 1_000_000  # a prompt length, in tokens, that stands for no limit
OF_A_TASK = ("dataset_path", "reward_model_or_path", "reward", "environment")  # if none is set, raft:default runs
_LORA_FLAGS = "use_lora lora_alpha lora_r use_rslora"
_FILE_FLAGS = "dataset_path eval_dataset_path"
_ROW_FLAGS, _TRAIN_ROW_FLAGS = f"{_FILE_FLAGS} num_rows", "dataset_path num_rows"
_TEXT_FLAGS = "template chat_template_kwargs system columns prompt_template tools environment sql_schema"
_PROMPTS = f"{_ROW_FLAGS} model_name_or_path {_TEXT_FLAGS}"
_RUN_SIZE_FLAGS = f"{_ROW_FLAGS} raft_batch_size num_samples_per_prompt top_reward_percentage collection_strategy"
RATE_AND_STEP_FLAGS = (
    *("learning_rate", "num_train_epochs", "max_steps"),
    *("per_device_train_batch_size", "gradient_accumulation_steps"),
)
ENOUGH_STEPS, MAX_EPOCHS, SMALL_BATCH = 150, 5, 4  # of SFT
_HIGHEST_FACTOR = 6.0  # the most that large weights multiply the usual learning rate by
_TRAINING_PER_HELD_OUT = 8  # responses that a run with --max_minutes samples for each held-out one
_CHECKED_PER_HELD_OUT = 4  # the same ratio for any run with checkers, whose training samples also show accuracy
_LIMITS_OF_BEST = ("best_min_distinct_2", "best_max_kl", "best_max_length_ratio")


def dependent_on(changed: set[str], rows: Sequence[Default], flags: Flags) -> set[str]:
    """Name the flags whose defaults may depend on the ``changed`` flags, directly or through other defaults."""
    if not flags.get("use_rslora"):  # otherwise the rank does not scale a step
        changed = changed - {"lora_r"}
    dependent: set[str] = set()
    while True:
        affected = {row.flag for row in rows if row.follows(changed | dependent, flags)}
        if affected <= dependent:
            return dependent
        dependent |= affected


# ------------------------------------------------------------------ conditions


def _given(flag: str) -> Derived:
    """Build the condition that the user has set ``flag`` to a true value."""
    return Derived(f"--{flag}", flag, lambda flags: flags.given.get(flag))


def _without(flag: str) -> Derived:
    """Build the condition that the user has not set ``flag``."""
    return Derived(f"no --{flag}", flag, lambda flags: flags.given.get(flag) is None)


def _algorithms(flags: Mapping[str, Any]) -> list[str]:
    return str(flags.get("algorithm", "raft")).split(",")


def _is_like_raft(flags: Flags) -> bool:
    return is_like_raft(",".join(_algorithms(flags)))


def _searches_rate(flags: Flags) -> bool:
    given = flags.given
    if not starts_like_raft(_algorithms(flags)[0]) or "learning_rate" in given:
        return False
    is_default_run = given.keys().isdisjoint({*OF_A_TASK, "model_name_or_path", "use_lora", "target_step"})
    if is_default_run:  # raft:default has a measured rate
        return False
    return bool(0 < given.get("target_step", TARGET_STEP) < math.inf)


def _has_raft_recipe(flags: Flags) -> bool:
    is_default_run = flags.given.keys().isdisjoint(OF_A_TASK)  # raft:default has settings of its own
    return _is_like_raft(flags) and not is_default_run


def _is_anchored(flags: Flags) -> bool:
    given = flags.given
    if not _has_raft_recipe(flags):
        return False
    is_asked = given.get("kl_budget") or given.get("kl_loss_coefficient")
    if not is_asked and objection(flags):
        return False
    return has_learned_reward(flags)


def _checks_free_text(flags: Flags) -> bool:
    return _may_anchor(flags) and not _why_no_anchor(flags)


def _may_anchor(flags: Flags) -> bool:
    """Whether this is RAFT with checkers, and neither the user nor a learned reward has decided its anchor."""
    is_set = flags["kl_loss_coefficient"] or "kl_loss_coefficient" in flags.fixed or "kl_budget" in flags.fixed
    is_decided = is_set or has_learned_reward(flags)
    return _is_like_raft(flags) and not is_decided and flags.facts["reason_to_move_far"] is not None


def _why_no_anchor(flags: Flags) -> str | None:
    return flags.facts["reason_to_move_far"] or objection(flags)


def _evaluates_too_often(flags: Flags) -> bool:
    """Whether evaluations sample too much relative to training. False if they drive early stopping or limit best/."""
    drives_decisions = flags["early_stopping"] != "none" or any(flags[name] is not None for name in _LIMITS_OF_BEST)
    is_too_often = _eval_interval(flags, _CHECKED_PER_HELD_OUT) > flags["eval_every_n_iterations"]
    return is_too_often and not drives_decisions


def _tuned_flags(flags: Flags) -> list[str]:
    return [name for name in RATE_AND_STEP_FLAGS if name in flags.given]


def _has_few_labels(flags: Flags) -> bool:
    """Whether the responses are labels, and one epoch over them has too few steps.

    A higher learning rate would also teach the labels, but the model would forget more. Free text gets no extra steps,
    because the model would memorise it.
    """
    if flags["task"] or "num_train_epochs" in flags.fixed:
        return False
    return _steps_per_epoch(flags, flags["per_device_train_batch_size"]) < ENOUGH_STEPS and flags.facts["are_labels"]


def _lacks_eval_file(flags: Flags) -> bool:
    return not flags.get("eval_dataset_path")


def _has_generated_tasks(flags: Flags) -> bool:
    return str(flags.get("dataset_path") or flags.get("eval_dataset_path")).startswith(GYM)


LORA, ENVIRONMENT, TASK = _given("use_lora"), _given("environment"), _given("task")
OWN_DATA = Derived("--dataset_path", "dataset_path environment", lambda flags: flags.get("dataset_path"))
GENERATED = Derived("tasks of reasoning_gym", _FILE_FLAGS, _has_generated_tasks)
NO_REWARD_MODEL = Derived(
    "no reward model", "reward_model_or_path", lambda flags: not flags.get("reward_model_or_path")
)
NO_THRESHOLD = Derived("--discard_below none", "discard_below", lambda flags: flags.get("discard_below", 0) is None)
RAFT = Derived("RAFT", "algorithm reward reward_model_or_path", _has_raft_recipe)
CHECKER = Derived("a checker", "reward", has_checker)
KEEPS_ONE = Derived(  # with k = 4, --keep_per_prompt 4 would keep every response
    "--keep_per_prompt 1 or all", "keep_per_prompt", lambda flags: str(flags.get("keep_per_prompt", 1)) in ("1", "all")
)
LEARNED = Derived(
    "RAFT on a learned reward, such as a reward model or an LLM judge",
    " ".join(["algorithm use_lora kl_num_responses kl_coefficient", *OF_A_TASK, *TEACHERS]),
    _is_anchored,
)
_CHECKER_FLAGS = " ".join(["algorithm reward tools", _FILE_FLAGS, *TEACHERS])
FREE_TEXT = Derived("RAFT on checkers of conditions", _CHECKER_FLAGS, _checks_free_text, "reason_to_move_far")
OTHER_CHECKERS = Derived(
    "RAFT on other checkers",
    _CHECKER_FLAGS,
    lambda flags: _may_anchor(flags) and _why_no_anchor(flags),
    "reason_to_move_far",
)
_RATE_FLAGS = f"algorithm learning_rate target_step reward model_name_or_path {_LORA_FLAGS}"  # also of --target_step
ADAPTING = Derived("RAFT without a fixed rate", _RATE_FLAGS, _searches_rate)
DPO_FIRST = Derived(ONLINE_DPO, "algorithm", lambda flags: needs_of(_algorithms(flags)[0])[0].pairs)
RANKS_ALL = Derived(
    "an algorithm other than raft and raft++",
    "algorithm",
    lambda flags: not needs_of(_algorithms(flags)[-1])[0].selects,
)
SWITCH = Derived("two algorithms", "algorithm", lambda flags: len(_algorithms(flags)) > 1)
SMALL_ADAPTER = Derived(
    "--use_lora, except PiSSA and OLoRA",
    "use_lora init_lora_weights",
    lambda flags: flags.get("use_lora") and flags.get("init_lora_weights") not in ("pissa", "olora"),
)
NO_CONFIG = Derived("no --config", "config", lambda flags: "config" not in flags)
TEMPERATURE = Derived("--temperature", "temperature", lambda flags: "temperature" in flags)
FILE = Derived("your data", _FILE_FLAGS, lambda flags: _evaluated_file(flags))
BUDGET = _given("max_minutes")
MANY = Derived(
    "many held-out prompts, without --early_stopping or a limit for best/",
    "",
    _evaluates_too_often,
    "held_out_share",
)
LABELS = Derived(  # the task's reward says whether only the data's own response is right
    "a task of labels or JSON objects",
    f"task {_TRAIN_ROW_FLAGS}",
    lambda flags: flags["task"] and flags.facts["has_one_answer"],
    "has_one_answer",
)
FEW_LABELS = Derived(
    "a small set of labels, and no flag for the task, the rate or the steps",
    _TRAIN_ROW_FLAGS,
    lambda flags: not _tuned_flags(flags) and _has_few_labels(flags),
    "are_labels num_trained_rows num_processes",
)
TUNED_LABELS = Derived(
    "a small set of labels, and a flag for the rate or the batch size",
    _TRAIN_ROW_FLAGS,
    lambda flags: _tuned_flags(flags) and "max_steps" not in _tuned_flags(flags) and _has_few_labels(flags),
    FEW_LABELS.facts,
)
UNTUNED_CHATS = Derived(
    "conversations, and no flag for the rate or the steps",
    _TRAIN_ROW_FLAGS,
    lambda flags: not _tuned_flags(flags) and not flags.facts["has_plain_texts"],
    "has_plain_texts",
)
SHORT_RUN = Derived(
    "fewer than 150 steps", _TRAIN_ROW_FLAGS, lambda flags: 0 < flags.facts["num_steps"] < ENOUGH_STEPS, "num_steps"
)
MANY_PAIRS = Derived("over 1,000 pairs", _TRAIN_ROW_FLAGS, lambda flags: flags.facts["num_pairs"] > 1000, "num_pairs")
LARGE_WEIGHTS = Derived(
    "a model that has unusually large weights", "model_name_or_path", has_large_weights, "weight_size"
)
SHORT_CONTEXT = Derived(
    "a model that reads fewer than 1,024 tokens",
    "model_name_or_path",
    lambda flags: flags.facts["context"] < flags["max_length"],
    "context",
)
KEEPS_LONG_ROWS = Derived("--overlong truncate", "overlong", lambda flags: flags.get("overlong") != "drop")
TRAINED_REWARD_MODEL = Derived(
    "another tool's reward model",
    "model_name_or_path",
    lambda flags: flags.facts["own_length"],
    "own_length",
)
ADAPTER = Derived("--use_lora", "use_lora", lambda flags: flags.get("use_lora"))  # also where that is the default
ALL_WEIGHTS = Derived("--no_use_lora", "use_lora", lambda flags: flags.get("use_lora") is False)

# ------------------------------------------------------------------ values


def first_raft_rate(flags: Mapping[str, Any]) -> float:
    """Return the rate from which RAFT searches, for weights of the usual size."""
    rate = FIRST_RATE["lora" if flags.get("use_lora") else "full"]
    return float(flags["target_step"] / TARGET_STEP * rate_scale(flags) * rate)


def _second_rate(flags: Flags) -> float:
    second_flags = {"algorithm": _algorithms(flags)[1], "use_lora": flags.get("use_lora"), "target_step": 0}
    return float((unconditional_defaults(ALIGN) | of_align(second_flags))["learning_rate"])


def _evaluated_file(flags: Flags) -> Any:
    return flags.given.get("eval_dataset_path") or flags.given.get("dataset_path")


def _eval_interval(flags: Flags, training_per_held_out: int) -> int:
    """Return the iterations between evaluations that give at least this many training responses per held-out one.

    ``held_out_share`` is the number of responses in an evaluation, divided by the number in an iteration.
    """
    return int(max(flags["eval_every_n_iterations"], math.ceil(flags.facts["held_out_share"] * training_per_held_out)))


def _steps_per_epoch(flags: Flags, batch_size: int) -> int:
    rows_per_step = batch_size * flags["gradient_accumulation_steps"] * flags.facts["num_processes"]
    return int(-(-flags.facts["num_trained_rows"] // rows_per_step))


def _batch_size_for_labels(flags: Flags) -> int:
    """Return ``SMALL_BATCH``, unless the run has a ``--task`` or repeats an earlier run's batch size."""
    name = "per_device_train_batch_size"
    is_kept = flags["task"] or (name in flags.fixed and name not in flags.given)
    return int(flags[name]) if is_kept else SMALL_BATCH


def _enough_epochs(flags: Flags) -> int:
    return min(MAX_EPOCHS, math.ceil(ENOUGH_STEPS / _steps_per_epoch(flags, _batch_size_for_labels(flags))))


def _measured(text: str, reads: str, fact: str) -> Derived:
    """Build a value that is the measured ``fact``. ``text`` describes it, and ``reads`` lists its flags."""
    return Derived(text, reads, lambda flags: flags.facts[fact], fact)


def _scaled(text: str, highest_factor: float = _HIGHEST_FACTOR) -> Derived:
    return Derived(text, "", lambda flags: scaled_rate(flags, highest_factor), "usual_rate weight_size")


_HELD_OUT = Derived("the matching held-out prompts, or none", "", lambda flags: held_out_of(flags["dataset_path"]))
_FIRST_RAFT_RATE = Derived("2e-6 at first, or 1e-4 with LoRA", "", first_raft_rate)
_SECOND_ALGORITHM_RATE = Derived("the second algorithm's default", "use_lora", _second_rate)
_SFT_LORA_RATE = Derived(
    "2e-4, or down to 2e-5 if --lora_alpha or --use_rslora enlarge the steps",
    _LORA_FLAGS,
    lambda flags: max(2e-4 * min(1.0, rate_scale(flags)), TrainingConfig.default("learning_rate")),
)
_WHOLE_FILE = Derived(
    "all your data, unless you set --validation_split_percentage",
    "",
    lambda flags: None if "validation_split_percentage" in flags else _evaluated_file(flags),
)
_HELD_OUT_PERCENTAGE = _measured(
    "5, or more for 100 to 4,000 rows", f"{_ROW_FLAGS} model_name_or_path", "held_out_percentage"
)
_SFT_HELD_OUT_PERCENTAGE = _measured("5, or up to 20 for a small file", _ROW_FLAGS, "held_out_percentage")
_PROMPT_LIMIT = _measured(
    "at least 256, and enough for all but outliers", f"{_PROMPTS} output_max_length", "needed_by_prompts"
)
_RESPONSE_LIMIT = _measured(
    "measured on 16 trial responses",
    f"{_PROMPTS} stop sampling_system sampling_examples output_min_length output_max_length_from",
    "needed_by_responses",
)
_ALL_PROMPTS = Derived(
    "enough for all prompts",
    _RUN_SIZE_FLAGS,
    lambda flags: max(flags["num_raft_iteration"], flags.facts["iterations_per_pass"]),
    "iterations_per_pass",
)
_CHECKER_EVAL_INTERVAL = Derived(
    "3 or more, so that evaluations sample a quarter as much as training",
    " ".join([_RUN_SIZE_FLAGS, "num_eval_prompts early_stopping", *_LIMITS_OF_BEST]),
    lambda flags: _eval_interval(flags, _CHECKED_PER_HELD_OUT),
    "held_out_share",
)
_TIMED_EVAL_INTERVAL = Derived(
    "enough that evaluations sample an eighth as much as training",
    f"{_RUN_SIZE_FLAGS} num_eval_prompts",
    lambda flags: _eval_interval(flags, _TRAINING_PER_HELD_OUT),
    "held_out_share",
)
_ENOUGH_EPOCHS = Derived("enough for 150 steps, up to 5", "", _enough_epochs, "num_trained_rows num_processes")
_FOR_LONG_ROWS = _measured("1,024, or more for long rows, within the model's context", _PROMPTS, "needed_by_rows")
_FOR_LONG_PAIRS = _measured("512, or more for long pairs", _PROMPTS, "needed_by_rows")
_THINKING = _measured(
    "thinking on if any answer has thoughts, else off",
    f"{_TRAIN_ROW_FLAGS} model_name_or_path template columns",
    "thinking_of_data",
)
_CONTEXT = _measured("the model's context", "", "context")
_REWARD_MODEL_LIMIT = _measured("that model's limit", "", "own_length")
_SCALED_RATE = _scaled("up to 6 times the usual rate")
_SCALED_AT_FIRST = _scaled("up to 6 times the usual rate at first")
_SCALED_FOR_SFT = Derived(  # a short run tolerates a higher rate, since it has few steps in which to forget
    "up to 15 times the usual rate",
    "",
    lambda flags: scaled_rate(flags, min(15.0, _HIGHEST_FACTOR * math.sqrt(ENOUGH_STEPS / flags.facts["num_steps"]))),
    _SCALED_RATE.facts,
)
_REFERENCES = _measured("those that the rewards read", "reward judge", "references")
_TRAINED_STOP_STRINGS = _measured("those of the model's training", "model_name_or_path", "stop_strings")
_POLICY_DTYPE = _measured("that of the policy", "dtype", "policy_dtype")
_DEFAULT_K = Derived("8, or what --top_reward_percentage implies", "top_reward_percentage", lambda _: None)
_SAME_TEMPERATURE = Derived("the value of --temperature", "", lambda flags: flags["temperature"])

# ------------------------------------------------------------------ messages that a run prints


def _anchor_message(flags: Flags, value: float) -> str:
    if reason := _why_no_anchor(flags):
        return f"no anchor, because {reason}. To hold the model near its start, set --kl_budget {CHECKER_BUDGET:g}"
    return (
        "anchor: the checker only tests conditions and may accept nonsense, so the loss holds the model near its "
        f"start (--kl_budget {CHECKER_BUDGET:g}). If the model must move far, set --kl_loss_coefficient 0"
    )


def _steps_message(flags: Flags, value: int) -> str:
    advice = f"--per_device_train_batch_size {_batch_size_for_labels(flags)} --num_train_epochs {_enough_epochs(flags)}"
    if given := _tuned_flags(flags):
        return f"with --{given[0]}, this run takes one pass. A small set of labels often needs more steps: {advice}"
    return f"a small set of labels needs more steps, so this run has {advice}"


def why_thinking_follows_data(settings: str) -> str:
    """Announce the ``--chat_template_kwargs`` that a run has derived from its data."""
    return f"--chat_template_kwargs '{settings}': the model thinks by default only if answers in the data have thoughts"


def _length_message(flags: Flags, value: int) -> str:
    change = f"from {flags['max_length']} to {value}"
    if value < flags["max_length"]:
        return f"--max_length: lowered {change}, the model's context"
    return f"--max_length: raised {change}, for the long rows of the data" if value > flags["max_length"] else ""


def _response_limit_message(flags: Flags, value: int) -> str:
    reason = flags.facts.get("first_responses")
    return f"--output_max_length {value}: {reason}" if reason else ""


# ------------------------------------------------------------------ the table

_MORE_PROMPTS = "The same time then covers more prompts and more steps"
_DECISIONS = "benchmarks/decisions.md"
_TRAINERS = "benchmarks/trainers.md"
_LORA_NEEDS_MORE = "Adapters need higher rates"
_ENOUGH_ROWS = "Few rows show only large gains. Files of at least 100 rows hold out up to 20%, aiming at 200 rows"
_WHY_RESPONSE_LIMIT = "It ranges from 64 to 256 on a CPU, or to 1,024 on a GPU"
_WHY_LONG_ROWS = "A cut row may lose its answer"
_TIME_TO_TRAIN = "It leaves more time for training"
_MUST_STOP = "Favouring a response that was cut off teaches the model not to stop"
_UNTUNED = "Common, but untuned"

_DATA = (
    Default("dataset_path", (ENVIRONMENT,), OWN_PROMPTS, "An environment poses its own tasks"),
    Default("eval_dataset_path", (OWN_DATA,), _HELD_OUT, "They must be like the training prompts"),
    Default("reward", (GENERATED, NO_REWARD_MODEL), ["rule:reasoning_gym"], "These tasks have their own checker"),
    Default("reward", (ENVIRONMENT, NO_REWARD_MODEL), [ENVIRONMENT_REWARD], "An environment scores its own episodes"),
    Default("reference_columns", (), _REFERENCES, "The model must not see the answers"),
    Default("reward_dtype", (), _POLICY_DTYPE, "It suits the hardware"),
    Default("stop", (), _TRAINED_STOP_STRINGS, "The model has learned to end with them"),
    Default("discard_wrong", (NO_THRESHOLD,), False, "That flag asks to keep every response"),
)
_LIMITS = (
    Default("validation_split_percentage", (), _HELD_OUT_PERCENTAGE, _ENOUGH_ROWS),
    Default("prompt_max_length", (), _PROMPT_LIMIT, "A longer prompt is dropped"),
    Default("output_max_length", (), _RESPONSE_LIMIT, _WHY_RESPONSE_LIMIT, _response_limit_message),
)
_MODE = Default(
    "chat_template_kwargs",
    (),
    _THINKING,
    "The saved model then answers in the mode in which it was trained",
    lambda _, settings: why_thinking_follows_data(settings),
)
_LENGTH = (
    Default("max_length", (KEEPS_LONG_ROWS,), _FOR_LONG_ROWS, _WHY_LONG_ROWS, _length_message),
    Default("max_length", (SHORT_CONTEXT,), _CONTEXT, "A model cannot read more", _length_message),
)
_TIME = (
    Default("num_raft_iteration", (BUDGET,), _ALL_PROMPTS, "The time then ends the run"),
    Default("eval_every_n_iterations", (BUDGET,), _TIMED_EVAL_INTERVAL, _TIME_TO_TRAIN),
)
ON_POLICY = (*_DATA, *_LIMITS, *_TIME)
ALIGN = (
    *_DATA,
    *_LIMITS,
    Default("raft_batch_size", (RAFT,), 32, _DECISIONS),
    Default("num_samples_per_prompt", (), _DEFAULT_K, "The smallest k of the paper"),
    Default("num_samples_per_prompt", (RAFT, _without("top_reward_percentage"), KEEPS_ONE), 4, _MORE_PROMPTS),
    Default("temperature", (RAFT,), 0.85, _DECISIONS),
    Default("loss_distribution", (RAFT, CHECKER), "model", f"One answer is right, so sharpening helps: {_DECISIONS}"),
    Default("num_train_epochs", (), 2, "An iteration has few responses to train on"),
    Default("num_train_epochs", (RAFT,), 1, _MORE_PROMPTS),
    Default("per_device_train_batch_size", (RAFT, _without("gradient_accumulation_steps")), 4, _MORE_PROMPTS),
    Default("kl_num_responses", (RAFT, CHECKER), 4, "Measuring takes less of a short iteration"),
    Default("eval_every_n_iterations", (RAFT, CHECKER), 3, "The training samples show the accuracy, too"),
    Default("eval_every_n_iterations", (RAFT, CHECKER, MANY), _CHECKER_EVAL_INTERVAL, _TIME_TO_TRAIN),
    Default("kl_loss_coefficient", (LEARNED,), KL_COEFFICIENT, "Without the anchor, a long run ruins the model"),
    Default("kl_loss_coefficient", (_given("kl_budget"),), KL_COEFFICIENT, "The budget raises this weight"),
    Default("kl_budget", (LEARNED, _without("kl_loss_coefficient")), KL_BUDGET, _DECISIONS),
    Default("kl_loss_coefficient", (OTHER_CHECKERS,), 0.0, "The model may have to move far", _anchor_message),
    Default("kl_loss_coefficient", (FREE_TEXT,), KL_COEFFICIENT, "The checker may accept nonsense", _anchor_message),
    Default("kl_budget", (FREE_TEXT, _without("kl_loss_coefficient")), CHECKER_BUDGET, _DECISIONS),
    Default("missing_eos_penalty", (RANKS_ALL,), math.inf, _MUST_STOP),
    Default("lr_scheduler_type", (_given("restart_from_initial"),), "constant", "Every iteration starts afresh"),
    Default("target_step", (ADAPTING,), TARGET_STEP, f"No fixed rate suits every model: {_DECISIONS}"),
    Default("learning_rate", (), 1e-5, "A fixed rate for full fine-tuning"),
    Default("learning_rate", (LORA,), 5e-5, _LORA_NEEDS_MORE),
    Default("learning_rate", (DPO_FIRST,), 5e-7, "The rate of RLHFlow's recipe (arXiv 2405.07863)"),
    Default("learning_rate", (DPO_FIRST, LORA), 5e-6, _LORA_NEEDS_MORE),
    Default("learning_rate", (RAFT, LORA), 1e-4, "At 5e-4, some models got worse"),
    Default(
        "learning_rate", (ADAPTING,), _FIRST_RAFT_RATE, "Scaled by --target_step / 4, and by LoRA's effective scale"
    ),
    Default("learning_rate", (ADAPTING, LORA, LARGE_WEIGHTS), _SCALED_AT_FIRST, _DECISIONS, why_scaled),
    Default(
        "switch_learning_rate",
        (SWITCH, _without("learning_rate")),
        _SECOND_ALGORITHM_RATE,
        "Each algorithm has its own",
    ),
    *_TIME,
)
PPO_ENDS = Default("missing_eos_penalty", (Derived("any reward", "", lambda _: True),), math.inf, _MUST_STOP)
PPO_RATES = (
    Default("learning_rate", (), 1e-6, _UNTUNED),
    Default("learning_rate", (LORA,), 5e-5, _LORA_NEEDS_MORE),
    Default("learning_rate", (ADAPTER, LARGE_WEIGHTS), _SCALED_RATE, _TRAINERS, why_scaled),
    Default("critic_learning_rate", (), 1e-5, "The critic must learn faster than the policy changes"),
    Default("critic_learning_rate", (LORA,), 5e-5, _LORA_NEEDS_MORE),
)
SFT = (
    Default("learning_rate", (), TrainingConfig.default("learning_rate"), _UNTUNED),
    Default("learning_rate", (SMALL_ADAPTER,), _SFT_LORA_RATE, _TRAINERS),
    Default("learning_rate", (LARGE_WEIGHTS,), _SCALED_RATE, _TRAINERS, why_scaled),
    Default("learning_rate", (LORA, SHORT_RUN, LARGE_WEIGHTS), _SCALED_FOR_SFT, _TRAINERS, why_scaled),
    Default("per_device_train_batch_size", (FEW_LABELS,), SMALL_BATCH, _TRAINERS),
    Default("num_train_epochs", (FEW_LABELS,), _ENOUGH_EPOCHS, _TRAINERS, _steps_message),
    Default("num_train_epochs", (TUNED_LABELS,), 1, "A recipe has its own steps", _steps_message),
    Default("num_train_epochs", (LABELS,), _ENOUGH_EPOCHS, "One pass over a small set does not teach them"),
    Default("kl_loss_coefficient", (UNTUNED_CHATS,), SFT_COEFFICIENT, _TRAINERS),
    Default("validation_split_percentage", (TASK,), 5.0, "As in raft align"),
    Default(
        "validation_split_percentage",
        (TASK, Derived("no held-out file", "", _lacks_eval_file)),
        _SFT_HELD_OUT_PERCENTAGE,
        "As in raft align",
    ),
    _MODE,
    *_LENGTH,
)
REWARD = (
    Default("learning_rate", (), 3e-4, "With few pairs, a higher one gained nothing"),
    Default("learning_rate", (MANY_PAIRS, LARGE_WEIGHTS), _scaled("9e-4", 3), _TRAINERS, why_scaled),
    Default("learning_rate", (ALL_WEIGHTS,), 1e-5, _UNTUNED),
    Default("learning_rate", (ALL_WEIGHTS, LARGE_WEIGHTS), _SCALED_RATE, "As in raft sft", why_scaled),
    Default("score_head_init", (), Derived("fitted", "", lambda _: "fitted", "is_new_run"), _TRAINERS),
    Default(
        "max_length",
        (KEEPS_LONG_ROWS,),
        _FOR_LONG_PAIRS,
        f"{_WHY_LONG_ROWS}. A shorter context lowers it",
        _length_message,
    ),
    Default("max_length", (TRAINED_REWARD_MODEL,), _REWARD_MODEL_LIMIT, "It has learned to read that much"),
)
DPO = (
    Default("learning_rate", (), 5e-7, _UNTUNED),
    Default("learning_rate", (LORA,), 5e-6, _LORA_NEEDS_MORE),
    Default("learning_rate", (LARGE_WEIGHTS,), _SCALED_RATE, _TRAINERS, why_scaled),
    _MODE,
    *_LENGTH,
)
_ALL_ROWS = "All rows count as held out"
EVALUATE = (
    *_LIMITS,
    Default("eval_temperature", (NO_CONFIG, TEMPERATURE), _SAME_TEMPERATURE, "Other commands use that name"),
    Default("dataset_path", (NO_CONFIG, FILE), "", "No rows are needed for training"),
    Default("eval_dataset_path", (NO_CONFIG, FILE), _WHOLE_FILE, _ALL_ROWS),
    Default("num_rows", (NO_CONFIG, FILE), None, _ALL_ROWS),
    Default("num_eval_prompts", (NO_CONFIG, FILE), None, _ALL_ROWS),
    Default("prompt_max_length", (NO_CONFIG, FILE), ANY_LENGTH, "Only the model's context limits a prompt"),
)


def of_align(given: Mapping[str, Any]) -> dict[str, Any]:
    """Derive the defaults of ``raft align``. An algorithm that a user has registered can bring its own."""
    needs = needs_of(given.get("algorithm", "raft"))
    first, *later = (phase.lora_defaults if given.get("use_lora") else phase.defaults for phase in needs)
    defaults = derive(ALIGN, given) | dict(first)
    second_has_temperature = later and "temperature" in later[0]
    if second_has_temperature and "temperature" not in given:
        defaults["switch_temperature"] = later[0]["temperature"]
    return defaults


def of_raft(given: Mapping[str, Any]) -> dict[str, Any]:
    """Derive only the RAFT-specific defaults, except for the learning rate and the anchor."""
    rows = (row for row in ALIGN if RAFT in row.when and row.flag != "learning_rate")
    return derive(rows, derive(ON_POLICY, given) | dict(given))
