"""The flags of a command: their types, the conversion of their values, and their names in other tools."""

import json
import math
import os
import re
import types
from collections.abc import Container, Iterator, Mapping
from dataclasses import MISSING, dataclass, fields, is_dataclass
from functools import cache
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from raft.core.config_files import with_callers_paths
from raft.core.errors import UserError, did_you_mean
from raft.core.origins import ORIGINS_KEY

NONE_WORDS = ("none", "null")
TRUE_WORDS = ("true", "yes", "on", "1")
FALSE_WORDS = ("false", "no", "off", "0")
EXPECTED = {
    int: "a whole number such as 8",
    float: "a number such as 1e-5",
    bool: "true or false",
    str: "text (in YAML, put it in quotes)",
}


@dataclass(frozen=True)
class Flag:
    """One field of one group of a config."""

    name: str
    group: str
    kind: Any  # int, float, str, bool or Literal[...]; for a list, the type of its values
    is_list: bool
    optional: bool  # may be None
    default: Any
    options: Mapping[str, Any]  # the arguments of ``argument``

    @property
    def is_switch(self) -> bool:
        """Whether the flag works without a value."""
        return self.kind is bool and not self.is_list

    @property
    def choices(self) -> tuple[str, ...]:
        """The values of a Literal as text, else empty."""
        return tuple(str(choice) for choice in get_args(self.kind))

    @property
    def none_words(self) -> list[str]:
        """The words that mean "no value": none and null, unless the word is one of the flag's choices."""
        return [word for word in NONE_WORDS if word not in self.choices]

    @property
    def expected(self) -> str:
        """The expected values, for errors."""
        expected = f"one of {', '.join(self.choices)}" if self.choices else EXPECTED[self.kind]
        return expected + (" or none" if self.optional and not self.is_list else "")

    def split(self, text: str) -> list[str]:
        """Split a list flag's text at commas. An endpoint is not split, because its commas separate its options."""
        splits = self.options["commas"] and not text.startswith("llm:http")
        pieces = [piece.strip() for piece in text.split(",")] if splits else [text]
        return [piece for piece in pieces if piece]


def convert(flag: Flag, value: Any, where: str) -> Any:
    """Convert a command-line text or a YAML value to the flag's type; UserError starts with ``where``.

    The words none and null mean None for optional flags, and an empty list for lists of choices, unless they are a
    choice themselves.
    """
    if flag.optional and (value is None or (isinstance(value, str) and value.lower() in flag.none_words)):
        return None
    if not flag.is_list:
        if flag.options["reads"] == "data" and isinstance(value, list) and all(isinstance(v, str) for v in value):
            value = ",".join(value)
        return _convert_one(flag, value, where)
    if isinstance(value, str):
        value = flag.split(value)
    values = value if isinstance(value, list | tuple) else [value]
    if flag.choices and [str(item).lower() for item in values] in ([word] for word in flag.none_words):
        return []
    return [_convert_one(flag, item, where) for item in values]


def convert_texts(flag: Flag, texts: list[str], where: str) -> Any:
    """Convert all texts given for a flag; if it is not a list, the last one wins.

    An empty text, as from an unset shell variable, is an error. The exceptions are ``--system`` and comma-separated
    lists, where it means an empty value.
    """
    may_be_empty = flag.kind is not str or flag.name == "system" or (flag.is_list and flag.options["commas"])
    if not may_be_empty and not all(texts):
        raise UserError(f"{where}: got an empty text.")
    if flag.is_list and len(texts) > 1:
        return convert(flag, [piece for text in texts for piece in flag.split(text)], where)
    return convert(flag, texts[-1], where)


_NAMES_A_PATH = re.compile(
    r"(_dir|_path|file|files)$|^(reward|judge|discard_rule|runs?|blind|tools|environment|reply|candidates|benchmark)$"
)
_HOME = re.compile(r"(?:^|(?<=[,=])|(?<=, ))~(?=/)")


def of_caller(flag: Flag, value: Any) -> Any:
    """Resolve a setting's relative paths against the directory from which the user called a script in scripts/.

    The scripts change to the repository's root, which is the fallback for a path that the user's directory lacks.
    """
    caller_dir = os.environ.get("RAFT_CALLER_DIR", os.getcwd())
    if isinstance(value, list):
        return [of_caller(flag, item) for item in value]
    is_path = flag.options["reads"] or _NAMES_A_PATH.search(flag.name) or flag.name.endswith("_model")
    if caller_dir == os.getcwd() or not (value and isinstance(value, str) and is_path):
        return value
    if flag.name.startswith("output"):
        in_caller_dir = os.path.join(caller_dir, value)
        return in_caller_dir if os.path.exists(in_caller_dir) or not os.path.exists(value) else value
    return with_callers_paths(value)


def _convert_one(flag: Flag, value: Any, where: str) -> Any:
    if isinstance(value, str) and (flag.options["reads"] or _NAMES_A_PATH.search(flag.name)):
        value = _HOME.sub(lambda match: os.path.expanduser(match[0]), value)  # no shell expands ~ in a YAML file
    if isinstance(value, dict) and flag.options["metavar"] == "JSON":
        value = json.dumps(value, ensure_ascii=False, default=str)
    if type(value) is int and flag.kind is str and str(flag.options["metavar"]).split("|")[0] == "N":
        value = str(value)  # the flag takes a number or a word, as in N|all
    if str(flag.options["metavar"]).endswith("|inf") and value in ("inf", math.inf):
        return math.inf
    try:
        return _convert_scalar(flag.kind, value)
    except ValueError, OverflowError:
        hint = did_you_mean(value, flag.choices) if isinstance(value, str) else ""
        raise UserError(f"{where}: got {shown(value)}, expected {flag.expected}.{hint}") from None


def _convert_scalar(kind: Any, value: Any) -> Any:
    """Convert ``value`` to ``kind``; ValueError or OverflowError if that is impossible."""
    if kind in (int, float) and isinstance(value, int | float | str) and not isinstance(value, bool):
        return _parse_int(value) if kind is int else _parse_finite_float(value)
    if kind is str and isinstance(value, str) and "\0" not in value:  # invalid in every file name, pattern or model
        return value
    if kind is bool and isinstance(value, bool | int | str):
        word = str(value).lower()
        if word in TRUE_WORDS + FALSE_WORDS:
            return word in TRUE_WORDS
    for choice in get_args(kind):
        if isinstance(value, bool):  # YAML parses the word true
            value = str(value).lower()
        if value in (choice, str(choice)):
            return choice
    raise ValueError


def _parse_int(value: int | float | str) -> int:
    """Accept 1e3 as an integer, but not 1.5. Text goes through ``int`` first: floats have only 53 bits."""
    if not isinstance(value, float):
        try:
            return int(value)
        except ValueError:
            pass
    number = float(value)
    if not number.is_integer():  # this also rejects NaN and infinity
        raise ValueError
    return int(number)


def _parse_finite_float(value: int | float | str) -> float:
    """Parse a number; also from text in YAML, since PyYAML reads 1e-5 as text."""
    number = float(value)
    if not math.isfinite(number):
        raise ValueError
    return number


def shown(value: Any) -> str:
    """Format a value for an error: quoted as in YAML, on one line, truncated."""
    if isinstance(value, list | tuple | dict):  # with YAML aliases it may be huge or contain itself
        return "a mapping" if isinstance(value, dict) else "a list"
    text = json.dumps(value, ensure_ascii=False, default=str)
    return text if len(text) <= 80 else text[:77] + "..."


def underscored(name: str) -> str:
    """Normalise a name: dashes and underscores are equivalent."""
    return name.replace("-", "_")


# ----------------------------------------------------------------------------------------------------------------------
# The flags of a command, collected from its config class.

RESERVED = ("config", "help", "help_all", "h", "local_rank")


@dataclass(frozen=True)
class Schema:
    """The flags of a config class."""

    groups: dict[str, Any]  # instances with the command's defaults
    flags: dict[str, Flag]  # by name and alias
    negations: dict[str, Flag]  # switches by their --no_ name

    @property
    def positional(self) -> Flag | None:
        """The flag that takes the values before the first flag."""
        flags = {flag.name: flag for flag in self.flags.values() if flag.options["positional"]}
        assert len(flags) <= 1, f"more than one positional flag: {', '.join(flags)}"
        return next(iter(flags.values()), None)


def schema_of(config_class: type) -> Schema:
    """Collect a command's flags from its config class. The groups named in its ``first_groups`` come first."""
    schema, first = Schema({}, {}, {}), getattr(config_class, "first_groups", ())
    for group in sorted(fields(config_class), key=lambda group: [*first, group.name].index(group.name)):
        instance = group.default if group.default_factory is MISSING else group.default_factory()
        where = f"{config_class.__name__}.{group.name}"
        assert is_dataclass(instance), f"{where} needs a dataclass instance as its default"
        schema.groups[group.name] = instance
        for flag in _flags_of(group.name, instance):
            negations = [f"no_{flag.name}"] if flag.is_switch else []
            names = [flag.name, *map(underscored, flag.options["aliases"])]
            for name in names + negations:
                is_taken = name in RESERVED or name in schema.flags or name in schema.negations
                assert not is_taken, f"{where}: flag --{name} is taken already"
            schema.flags.update(dict.fromkeys(names, flag))
            schema.negations.update(dict.fromkeys(negations, flag))
    return schema


def listed_flags(config_class: type) -> list[Flag]:
    """List the flags that affect a command, for its help and its completion.

    A command that shares groups with ``raft align`` accepts all their flags. The attribute ``unused`` of its class
    names those that have no effect.
    """
    hidden = {*getattr(config_class, "unused", ()), ORIGINS_KEY}
    return [flag for name, flag in schema_of(config_class).flags.items() if name == flag.name and name not in hidden]


@cache  # get_type_hints compiles every annotation, and commands share their groups of flags
def _types_of(group: type) -> dict[str, Any]:
    return get_type_hints(group)


def _flags_of(group: str, instance: Any) -> Iterator[Flag]:
    hints = _types_of(instance.__class__)
    for item in fields(instance):
        where = f"{type(instance).__name__}.{item.name}"
        assert "help" in item.metadata, f"{where} is not declared with argument()"
        kind, optional = _without_none(hints[item.name])
        is_list = get_origin(kind) is list
        kind = get_args(kind)[0] if is_list else kind
        assert kind in EXPECTED or get_origin(kind) is Literal, f"{where}: type {kind} is not supported"
        yield Flag(item.name, group, kind, is_list, optional, getattr(instance, item.name), item.metadata)


def _without_none(hint: Any) -> tuple[Any, bool]:
    """Remove ``| None`` from a type; also return whether it was there."""
    if get_origin(hint) not in (Union, types.UnionType):
        return hint, False
    kinds = [kind for kind in get_args(hint) if kind is not type(None)]
    return (kinds[0] if len(kinds) == 1 else hint), len(kinds) < len(get_args(hint))


# ----------------------------------------------------------------------------------------------------------------------
# Names of our flags in other tools, for the hint after an unknown flag.
#
# The tables in docs/migration.md say where a meaning differs.

NAMES_ELSEWHERE = {  # in LMFlow, TRL, LLaMA-Factory, DeepSpeed-Chat and ColossalAI
    "adapter": "adapter_name_or_path checkpoint_dir",
    "attn_implementation": "use_flash_attention use_flash_attn flash_attn",
    "beta": "pref_beta",
    "centering": "center_rewards_coefficient",
    "clip_high": "cliprange epsilon_high",
    "clip_low": "epsilon",
    "critic_deepspeed": "critic_zero_stage",
    "critic_init_path": "critic_checkpoint_path",
    "critic_learning_rate": "critic_lr critic_lora_learning_rate",
    "critic_lora_r": "critic_lora_dim",
    "dataset_path": "dataset_name dataset dataset_dir data_path prompt_dataset dataset_path_list train_dataset "
    "dataset_train_split",
    "deepspeed": "actor_zero_stage zero_stage offload zero_cpu_offload",
    "discard_unfinished": "mask_truncated_completions",
    "dtype": "bf16 mixed_precision",
    "eval_dataset_path": "eval_dataset validation_file",
    "eval_steps": "eval_strategy evaluation_strategy eval_interval",
    "gae_lambda": "lam",
    "gradient_accumulation_steps": "accumulation_steps",
    "gradient_checkpointing": "actor_gradient_checkpointing grad_checkpoint",
    "inference_batch_size_per_device": "local_rollout_forward_batch_size inference_batch_size",
    "kl_coefficient": "init_kl_coef kl_coef",
    "kl_horizon": "horizon",
    "kl_loss_coefficient": "beta",
    "kl_target": "adap_kl_ctrl ppo_target target",
    "label_smoothing": "dpo_label_smoothing",
    "learning_rate": "actor_learning_rate actor_lora_learning_rate lr",
    "load_in_4bit": "quantization_bit",
    "logging_steps": "logging_strategy",
    "lora_r": "lora_rank lora_dim actor_lora_dim",
    "lora_target_modules": "lora_target trainable actor_lora_module_name",
    "loss_type": "pref_loss",
    "max_grad_norm": "grad_clip",
    "max_length": "cutoff_len max_seq_len max_seq_length max_len",
    "model_name_or_path": "actor_model_name_or_path pretrain sft_model_path checkpoint_dir",
    "num_raft_iteration": "num_episodes total_episodes",
    "num_rows": "max_train_samples max_samples sanity_check",
    "num_samples_per_prompt": "num_generations num_output_sequences",
    "num_train_epochs": "num_iterations ppo_epochs num_ppo_epochs num_update_steps max_epochs",
    "output_dir": "output_model_path output_reward_path export_dir save_path save_dir exp_id",
    "output_max_length": "max_completion_length max_answer_seq_len response_length max_seq_len",
    "overlong": "truncation_mode",
    "packing": "neat_packing",
    "pairing": "sampling_paired_method",
    "per_device_train_batch_size": "per_device_mini_train_batch_size per_device_training_batch_size "
    "mini_batch_size train_batch_size",
    "prompt_max_length": "max_prompt_seq_len cutoff_len max_prompt_length",
    "raft_batch_size": "generation_batch_size generation_batch_numbers num_collect_steps ppo_buffer_size "
    "generation_batches per_device_generation_batch_size experience_batch_size batch_size",
    "replay_coef": "unsup_coef ptx_coef",
    "replay_dataset_path": "unsupervised_dataset_name ptx_dataset",
    "report_to": "enable_tensorboard use_wandb",
    "resume": "resume_from_checkpoint",
    "reward": "reward_funcs",
    "reward_clip": "score_clip",
    "reward_model_or_path": "reward_model critic_model_name_or_path reward_model_adapters reward_model_path "
    "rm_pretrain rm_checkpoint_path",
    "rollout_backend": "use_vllm",
    "save_every_n_iterations": "save_interval",
    "save_steps": "save_strategy",
    "scale_rewards": "ppo_score_norm use_score_scaling",
    "seed": "random_seed",
    "sft_coef": "loss_weights pref_ftx",
    "stop": "stop_token",
    "system": "system_prompt default_system",
    "train_on": "train_on_prompt mask_history assistant_only_loss completion_only_loss",
    "use_lora": "use_peft finetuning_type only_optimize_lora",
    "validation_split_percentage": "val_size",
    "value_clip": "cliprange_value",
    "warmup_ratio": "warmup_steps num_warmup_steps warmup_rate",
    "weight_decay": "actor_weight_decay",
    "whiten_token_rewards": "ppo_whiten_rewards whiten_rewards",
}
"""A name may appear under several flags. The hint names the first of these flags that the command has."""
WHERE = "see docs/migration.md"

_KEYS_OF_TOOLS = {  # keys that only a settings file of this tool has
    "ColossalChat": "plugin num_collect_steps conversation_template_config",
    "LLaMA-Factory": "export_dir stage finetuning_type cutoff_len lora_rank lora_target dataset_dir",
    "LMFlow": "dataset_path_list conversation_template output_reward_path use_accelerator lora_model_path "
    "save_aggregated_lora",
    "TRL": "dataset_name use_peft reward_funcs max_completion_length lora_task_type dataset_mixer dataset_mixture",
    "DeepSpeed-Chat": "data_path data_split num_padding_at_beginning actor_model_name_or_path",
}


def tool_of(keys: Container[str]) -> str | None:
    """Return the tool whose settings file has these keys, or None."""
    return next((tool for tool, typical in _KEYS_OF_TOOLS.items() if any(key in keys for key in typical.split())), None)


def resolve_alias(name: str, flags: Container[str]) -> str | None:
    """Return the flag that another tool calls ``name``, or None if there is none among ``flags``."""
    names = NAMES_ELSEWHERE.items()
    return next((flag for flag, aliases in names if flag in flags and name in aliases.split()), None)
