"""The defaults of ``raft sft``, ``reward`` and ``dpo`` that depend on other flags, on the data or on the model.

Start at the three tables at the end of this file. A row is ``Default(flag, conditions, value, reason, message)``. It
applies if the user has not set the flag and all conditions hold, and a later row overrides an earlier one. The run
prints the optional message.

Conditions and computed values are functions of ``flags``, in which ``flags.facts`` has measurements of the data and the
model. In ``@derived(text, reads=..., facts=...)``, ``text`` appears in ``--help``, and the others name the flags and
measurements on which the function depends. ``raft.algorithms.loop.defaults`` has the details.

Run scripts/write_defaults.py after a change. This module does not import torch.
"""

import math

from raft.algorithms.loop.defaults import (
    LORA_FLAGS,
    LORA_NEEDS_MORE,
    MAX_RATE_FACTOR,
    PROMPT_FLAGS,
    ROW_FLAGS,
    TRAINER_BENCHMARK,
    UNTUNED,
    derived,
    explain_scaled_rate,
    large_weights,
    measured,
    rate_scale,
    scale_to_weights,
    scaled_rate,
    user_sets,
    with_lora,
)
from raft.core.config import TrainingConfig
from raft.core.default_rules import Default, Derived, Flags

ENOUGH_STEPS = 150  # optimizer steps that SFT needs to learn a small set of labels
MAX_EPOCHS = 5
SMALL_BATCH = 4
SFT_KL_COEFFICIENT = 1.0
# A run is *tuned* if the user has set any of these flags, and *untuned* otherwise.
_TUNING_FLAGS = (
    "learning_rate",
    "num_train_epochs",
    "max_steps",
    "per_device_train_batch_size",
    "gradient_accumulation_steps",
)
_TRAINING_ROW_FLAGS = "dataset_path num_rows"

# Learning rates


@derived("--use_lora, except PiSSA and OLoRA", reads="use_lora init_lora_weights")
def _ordinary_lora(flags: Flags) -> bool:
    return bool(flags.get("use_lora")) and flags.get("init_lora_weights") not in ("pissa", "olora")


@derived("2e-4, or down to 2e-5 if --lora_alpha or --use_rslora enlarge the steps", reads=LORA_FLAGS)
def _sft_lora_rate(flags: Flags) -> float:
    """Shrink the rate as LoRA's steps grow: twice the default ``--lora_alpha`` gives 1e-4, and half gives 2e-4."""
    return float(max(2e-4 * min(1.0, rate_scale(flags)), TrainingConfig.default("learning_rate")))


@derived("fewer than 150 steps", reads=_TRAINING_ROW_FLAGS, facts="num_steps")
def _short_run(flags: Flags) -> bool:
    return bool(0 < flags.facts["num_steps"] < ENOUGH_STEPS)


@derived("up to 15 times the usual rate", facts="usual_rate weight_size")
def _short_run_rate(flags: Flags) -> float:
    """Allow a higher rate in a short run, which has few steps in which to forget."""
    # ``max_factor`` limits how far large weights raise the rate: about 6 for 149 steps, and 12 for 37 steps.
    max_factor = MAX_RATE_FACTOR * math.sqrt(ENOUGH_STEPS / flags.facts["num_steps"])
    return scale_to_weights(flags, min(15.0, max_factor))


_without_lora = Derived("--no_use_lora", "use_lora", lambda flags: flags.get("use_lora") is False)
_many_pairs = Derived(
    "over 1,000 pairs", _TRAINING_ROW_FLAGS, lambda flags: flags.facts["num_pairs"] > 1000, "num_pairs"
)

# Steps for *labels*: data whose responses are a few recurring texts, as in classification


def _tuned_flags(flags: Flags) -> list[str]:
    """List the flags for the learning rate or the number of steps that the user has set."""
    return [name for name in _TUNING_FLAGS if name in flags.given]


def _steps_per_epoch(flags: Flags, batch_size: int) -> int:
    rows_per_step = batch_size * flags["gradient_accumulation_steps"] * flags.facts["num_processes"]
    num_rows: int = flags.facts["num_trained_rows"]
    return math.ceil(num_rows / rows_per_step)


def _has_few_labels(flags: Flags) -> bool:
    """Whether the responses are labels, and one epoch over them has too few steps.

    A higher learning rate would also teach the labels, but the model would forget more. Free text gets no extra steps,
    because the model would memorise it.
    """
    if flags["task"] or "num_train_epochs" in flags.fixed:  # a task has its own rule; a fixed flag may not change
        return False
    return _steps_per_epoch(flags, flags["per_device_train_batch_size"]) < ENOUGH_STEPS and flags.facts["are_labels"]


@derived(
    "a small set of labels, and no flag for the task, the rate or the steps",
    reads=_TRAINING_ROW_FLAGS,
    facts="are_labels num_trained_rows num_processes",
)
def _few_labels_untuned(flags: Flags) -> bool:
    return not _tuned_flags(flags) and _has_few_labels(flags)


@derived(
    "a small set of labels, and a flag for the rate or the batch size",
    reads=_TRAINING_ROW_FLAGS,
    facts="are_labels num_trained_rows num_processes",
)
def _few_labels_tuned(flags: Flags) -> bool:
    tuned = _tuned_flags(flags)
    return bool(tuned) and "max_steps" not in tuned and _has_few_labels(flags)


@derived("a task of labels or JSON objects", reads=f"task {_TRAINING_ROW_FLAGS}", facts="has_one_answer")
def _task_with_one_answer(flags: Flags) -> bool:
    """Whether the reward in the ``--task`` file accepts only the response that the data has."""
    return bool(flags["task"] and flags.facts["has_one_answer"])


def _batch_size_for_labels(flags: Flags) -> int:
    """Return ``SMALL_BATCH``, unless the run has a ``--task`` or repeats an earlier run's batch size."""
    name = "per_device_train_batch_size"
    is_inherited = name in flags.fixed and name not in flags.given  # from a stored run, and not from the user
    return int(flags[name]) if flags["task"] or is_inherited else SMALL_BATCH


@derived("enough for 150 steps, up to 5", facts="num_trained_rows num_processes")
def _enough_epochs(flags: Flags) -> int:
    return min(MAX_EPOCHS, math.ceil(ENOUGH_STEPS / _steps_per_epoch(flags, _batch_size_for_labels(flags))))


def _steps_message(flags: Flags, value: int) -> str:
    """Announce the extra steps for labels. A tuned run keeps one epoch, so there only recommend them."""
    batch_size, num_epochs = _batch_size_for_labels(flags), _enough_epochs.function(flags)
    advice = f"--per_device_train_batch_size {batch_size} --num_train_epochs {num_epochs}"
    if tuned := _tuned_flags(flags):
        return f"with --{tuned[0]}, this run takes one pass. A small set of labels often needs more steps: {advice}"
    return f"a small set of labels needs more steps, so this run has {advice}"


# Data and lengths

_no_eval_file = Derived("no held-out file", "", lambda flags: not flags.get("eval_dataset_path"))
_keeps_long_rows = Derived("--overlong truncate", "overlong", lambda flags: flags.get("overlong") != "drop")


@derived("conversations, and no flag for the rate or the steps", reads=_TRAINING_ROW_FLAGS, facts="has_plain_texts")
def _untuned_conversations(flags: Flags) -> bool:
    return not _tuned_flags(flags) and not flags.facts["has_plain_texts"]


@derived("a model that reads fewer than 1,024 tokens", reads="model_name_or_path", facts="context")
def _short_context(flags: Flags) -> bool:
    return bool(flags.facts["context"] < flags["max_length"])


@derived("another tool's reward model", reads="model_name_or_path", facts="own_length")
def _has_trained_length(flags: Flags) -> bool:
    """Whether training continues a reward model that records its maximum length, which is the fact ``own_length``."""
    return bool(flags.facts["own_length"])


def _length_message(flags: Flags, value: int) -> str:
    change = f"from {flags['max_length']} to {value}"
    if value < flags["max_length"]:
        return f"--max_length: lowered {change}, the model's context"
    if value > flags["max_length"]:
        return f"--max_length: raised {change}, for the long rows of the data"
    return ""


def why_thinking_follows_data(settings: str) -> str:
    """Announce the ``--chat_template_kwargs`` that a run has derived from its data."""
    return f"--chat_template_kwargs '{settings}': the model thinks by default only if answers in the data have thoughts"


# The tables

_MAY_LOSE_ANSWER = "A cut row may lose its answer"
# ``()`` means no condition, and ``measured(fact, text)`` takes the value from ``flags.facts[fact]``.
_SFT_AND_DPO_ROWS = (
    Default(
        "chat_template_kwargs",
        (),
        measured(
            "thinking_of_data",
            "thinking on if any answer has thoughts, else off",
            reads=f"{_TRAINING_ROW_FLAGS} model_name_or_path template columns",
        ),
        "The saved model then answers in the mode in which it was trained",
        lambda _, settings: why_thinking_follows_data(settings),
    ),
    Default(
        "max_length",
        (_keeps_long_rows,),
        measured("needed_by_rows", "1,024, or more for long rows, within the model's context", reads=PROMPT_FLAGS),
        _MAY_LOSE_ANSWER,
        _length_message,
    ),
    Default(
        "max_length",
        (_short_context,),
        measured("context", "the model's context"),
        "A model cannot read more",
        _length_message,
    ),
)
SFT = (
    Default("learning_rate", (), TrainingConfig.default("learning_rate"), UNTUNED),
    Default("learning_rate", (_ordinary_lora,), _sft_lora_rate, TRAINER_BENCHMARK),
    Default("learning_rate", (large_weights,), scaled_rate(), TRAINER_BENCHMARK, explain_scaled_rate),
    Default(
        "learning_rate", (with_lora, _short_run, large_weights), _short_run_rate, TRAINER_BENCHMARK, explain_scaled_rate
    ),
    Default("per_device_train_batch_size", (_few_labels_untuned,), SMALL_BATCH, TRAINER_BENCHMARK),
    Default("num_train_epochs", (_few_labels_untuned,), _enough_epochs, TRAINER_BENCHMARK, _steps_message),
    Default("num_train_epochs", (_few_labels_tuned,), 1, "A recipe has its own steps", _steps_message),
    Default(
        "num_train_epochs", (_task_with_one_answer,), _enough_epochs, "One pass over a small set does not teach them"
    ),
    Default("kl_loss_coefficient", (_untuned_conversations,), SFT_KL_COEFFICIENT, TRAINER_BENCHMARK),
    Default("validation_split_percentage", (user_sets("task"),), 5.0, "As in raft align"),
    Default(
        "validation_split_percentage",
        (user_sets("task"), _no_eval_file),
        measured("held_out_percentage", "5, or up to 20 for a small file", reads=ROW_FLAGS),
        "As in raft align",
    ),
    *_SFT_AND_DPO_ROWS,
)
REWARD = (
    Default("learning_rate", (), 3e-4, "With few pairs, a higher one gained nothing"),
    Default(
        "learning_rate",
        (_many_pairs, large_weights),
        scaled_rate("9e-4", max_factor=3),
        TRAINER_BENCHMARK,
        explain_scaled_rate,
    ),
    Default("learning_rate", (_without_lora,), 1e-5, UNTUNED),
    Default("learning_rate", (_without_lora, large_weights), scaled_rate(), "As in raft sft", explain_scaled_rate),
    Default("score_head_init", (), Derived("fitted", "", lambda _: "fitted", facts="is_new_run"), TRAINER_BENCHMARK),
    Default(
        "max_length",
        (_keeps_long_rows,),
        measured("needed_by_rows", "512, or more for long pairs", reads=PROMPT_FLAGS),
        f"{_MAY_LOSE_ANSWER}. A shorter context lowers it",
        _length_message,
    ),
    Default(
        "max_length",
        (_has_trained_length,),
        measured("own_length", "that model's limit"),
        "It has learned to read that much",
    ),
)
DPO = (
    Default("learning_rate", (), 5e-7, UNTUNED),
    Default("learning_rate", (with_lora,), 5e-6, LORA_NEEDS_MORE),
    Default("learning_rate", (large_weights,), scaled_rate(), TRAINER_BENCHMARK, explain_scaled_rate),
    *_SFT_AND_DPO_ROWS,
)
