"""The defaults of other tools for SFT, reward modelling and DPO, which `raft migrate` writes where a file omits them.

"Here" means this toolkit. ``DEFAULTS`` has only values that differ from ours, or that a run here would adapt to its
data. A default is written only if the file cannot have overridden it, which ``Recipe`` tells. The table's sources are
trl/trainer/*_config.py (1.21), llamafactory/hparams/, lmflow/args.py and the main.py of each step of DeepSpeed-Chat.
"""

import ast
import re
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol

from raft.cli.job_files import read_text
from raft.core import text_files
from raft.core.errors import UserError
from raft.models.config_json import context_in

UNKNOWN = None
OF_PEFT = "peft's choice for the model"  # placeholder, which ``_PEFT_TARGETS`` resolves by model type
_OPTIMIZER_FLAGS = ("learning_rate", "num_train_epochs", "per_device_train_batch_size")
_TRAINER = {"learning_rate": 5e-5, "num_train_epochs": 3, "per_device_train_batch_size": 8}
_PAIRS = {"lr_scheduler_type": "linear", "warmup_ratio": 0.0, "validation_split_percentage": 0.0}
_REWARD = _PAIRS | {"use_lora": False, "spoiled_pairs": False}
_LLAMA_FACTORY = _TRAINER | {"max_length": 2048, "use_lora": True}
_DS_CHAT = {"num_train_epochs": 1, "per_device_train_batch_size": 16, "max_length": 512}
_DS_CHAT_OPTIMIZER = {"lr_scheduler_type": "cosine", "adam_beta2": 0.95}

DEFAULTS: dict[str, dict[str, dict[str, Any]]] = {
    "TRL": {
        "sft": {**_TRAINER, "learning_rate": 2e-5, "max_length": 1024, "packing": False, "train_on": "by_format"},
        "reward": {**_TRAINER, **_REWARD, "learning_rate": 1e-4, "max_length": 1024, "overlong": "drop"},
        "dpo": {**_TRAINER, **_PAIRS, "learning_rate": 1e-6, "max_length": 1024},
        "lora": {"lora_dropout": 0.05, "lora_target_modules": OF_PEFT},
    },
    "LLaMA-Factory": {
        "sft": {**_LLAMA_FACTORY, "packing": False},
        "pt": {"packing": True},
        "reward": {**_REWARD, **_LLAMA_FACTORY},
        "dpo": {**_LLAMA_FACTORY, **_PAIRS},
        "simpo": {"beta": 0.1, "simpo_gamma": 0.5},
        "ppo": {"learning_rate": 5e-5},
        "lora": {"lora_r": 8, "lora_alpha": 16},
    },
    "LMFlow": {
        "sft": {**_TRAINER, "max_length": UNKNOWN, "packing": False},  # its limit depends on the tokenizer
        "reward": {**_TRAINER, **_REWARD, "max_length": UNKNOWN},
        "lora": {"lora_r": 8, "lora_dropout": 0.1, "lora_target_modules": OF_PEFT},
    },
    "DeepSpeed-Chat": {
        "sft": {**_DS_CHAT, **_DS_CHAT_OPTIMIZER, "learning_rate": 1e-3, "packing": False, "train_on": "all"},
        "reward": {**_REWARD, **_DS_CHAT, **_DS_CHAT_OPTIMIZER, "learning_rate": 5e-5},
        "lora": {"lora_alpha": 1},
    },
    "transformers": {
        "sft": _TRAINER,
        "reward": {**_TRAINER, **_REWARD},
        "dpo": {**_TRAINER, **_PAIRS},
        "ppo": {"learning_rate": 5e-5},
    },
    "peft": {"lora": {"lora_r": 8, "lora_alpha": 8, "lora_target_modules": OF_PEFT}},
}
"""By tool and command. The entries pt, simpo and lora also apply with that stage, that loss, or an adapter."""
_PEFT_TARGETS = {
    r"llama|smollm[-2]|qwen[23](?![._]5|.*(moe|-a\d))|qwen2\.5|mi[sx]tral|gemma|\bopt\b": ["q_proj", "v_proj"],
    "gpt2|gpt_bigcode": ["c_attn"],
    "bloom|gpt.neox|pythia|chatglm": ["query_key_value"],
}
_SHORT_CONTEXTS = {"(?<!modern)bert|electra": 512, "gpt2": 1024}
_ALSO_SET_BY = {  # by flag, further keys of other tools that may override its default
    "lora_alpha": "lora_rank",
    "lora_r": "r",
    "lora_target_modules": "target_modules",
    "max_length": "block_size",
    "num_train_epochs": "max_steps",
    "packing": "disable_group_texts",
    "train_on": "data_collator dataset_kwargs",
    "use_lora": "use_qlora",
    "validation_split_percentage": "eval_dataset eval_dataset_path",
}
# Alpaca's scripts and their descendants share a key with these tools, but not their defaults.
_LOOKALIKES = {  # tool -> (keys that confirm it, the tool to assume without them)
    "LLaMA-Factory": ("stage finetuning_type cutoff_len lora_target template", "transformers"),
    "DeepSpeed-Chat": ("data_split zero_stage num_padding_at_beginning lora_dim max_seq_len", "another tool"),
}
_TRUNCATION_NOTES = {
    ("TRL", "sft"): "a plain text over max_length becomes several rows here; TRL keeps only its start by default",
    ("LLaMA-Factory", "sft"): "a dialogue over max_length loses its end here; LLaMA-Factory also shortens its prompt",
    ("LLaMA-Factory", "dpo"): "a pair over max_length loses its end here; LLaMA-Factory also shortens its prompt",
    ("LMFlow", "sft"): "a plain text over max_length becomes several rows here; LMFlow truncates it by default",
}


class Translation(Protocol):
    """The parts of ``raft.cli.migrate.Translation`` that the defaults complete."""

    tool: str
    command: str
    settings: dict[str, Any]
    origins: dict[str, str]
    unmatched: dict[str, str]
    notes: list[str]


def add_defaults(translation: Translation, recipe: Recipe) -> None:
    """Add the other tool's defaults to a translation, and notes on settings that are unknown or behave differently."""
    if translation.command not in ("sft", "reward", "dpo", "ppo"):
        return
    tool, is_offline = _actual_tool(translation, recipe), translation.command != "ppo"
    if is_offline:
        _add_implied_settings(translation, recipe, tool)
    unknown = _write(translation, recipe, tool, _stage_defaults(translation, recipe, tool))
    if is_offline and translation.settings.get("use_lora"):
        unknown += _write(translation, recipe, *_lora_defaults(translation, recipe, tool))
    # Any of the optimizer flags already implies plain SFT.
    if translation.command == "sft" and translation.settings.keys().isdisjoint(_OPTIMIZER_FLAGS):
        _set(translation, "kl_loss_coefficient", 0.0, "plain SFT; set it to 1 to forget less")
    if unknown:
        translation.notes.append(f"set {', '.join(unknown)} to train as before: the file does not show what it used")
    if is_offline:
        row = first_row(translation.settings.get("dataset_path"), recipe.directory)
        if tool == "TRL":
            _match_trl_format(translation, recipe, row)
        translation.notes += [*_truncation_notes(translation, tool, row), *_training_notes(translation, recipe, tool)]


def _actual_tool(translation: Translation, recipe: Recipe) -> str:
    keys, otherwise = _LOOKALIKES.get(translation.tool, ("", translation.tool))
    return translation.tool if recipe.flags.keys() & keys.split() else otherwise


def _set(translation: Translation, name: str, value: Any, origin: str) -> None:
    translation.settings[name], translation.origins[name] = value, origin


def _add_implied_settings(translation: Translation, recipe: Recipe, tool: str) -> None:
    """Add the settings that a key implies in the other tool but not here: ``max_steps`` overrides the epochs there."""
    settings = translation.settings
    if (steps := settings.get("max_steps", -1)) > 0:  # an epoch has at least one step
        _set(translation, "num_train_epochs", steps, "an upper bound, so that max_steps decides as it did there")
        translation.unmatched.pop("num_train_epochs", None)
        if str(warmup := recipe.flags.get("warmup_steps")).isdigit() and 0 < int(str(warmup)) <= steps:
            _set(translation, "warmup_ratio", int(str(warmup)) / steps, f"warmup_steps: {warmup}")  # overrides a ratio
    elif "max_steps" in translation.unmatched:
        translation.notes.append("if you set max_steps, raise num_train_epochs too: a run ends at the first of both")
    if translation.command == "sft" and settings.get("packing"):
        _set(translation, "pack_conversations", True, "packing")
    if "early_stopping_patience" in settings and "early_stopping" not in settings:
        _set(translation, "early_stopping", "level", "early_stopping_patience")
    if settings.get("lora_dropout") and _disables_dropout(translation, recipe, tool):
        _set(translation, "lora_dropout", 0.0, "TRL's disable_dropout also applies to adapters")
    if translation.command == "sft" and "train_on_responses_only" in recipe.calls:  # a function of Unsloth
        _set(translation, "train_on", "responses", "train_on_responses_only; it needs conversations, not plain texts")
    elif translation.command == "sft" and recipe.flags.get("formatting_func") and "data_collator" not in recipe.flags:
        _set(translation, "train_on", "all", "formatting_func makes plain texts")


def _disables_dropout(translation: Translation, recipe: Recipe, tool: str) -> bool:
    return tool == "TRL" and translation.command != "sft" and recipe.flags.get("disable_dropout", True) is True


def _stage_defaults(translation: Translation, recipe: Recipe, tool: str) -> dict[str, Any]:
    table, command = DEFAULTS.get(tool, {}), translation.command
    if command not in table:
        others = {"sft": ["packing", "train_on"], "reward": [*_REWARD], "dpo": [*_PAIRS]}
        return dict.fromkeys(["learning_rate"] if command == "ppo" else [*_OPTIMIZER_FLAGS, *others[command]], UNKNOWN)
    defaults = table[command] | table.get(translation.settings.get("loss_type", ""), {})
    if command == "sft" and recipe.flags.get("stage") == "pt":
        defaults |= table.get("pt", {})
    if "TrainingArguments" in recipe.calls:
        defaults["learning_rate"] = UNKNOWN
    if "eval_dataset_path" in translation.settings:
        defaults.pop("validation_split_percentage", None)
    if tool == "TRL" and recipe.flags.get("max_length", 0) is None:
        del defaults["max_length"]
        defaults.pop("overlong", None)
        translation.notes.append("TRL had no max_length. Here it follows the data, within the context and the memory")
    return defaults


def _lora_defaults(translation: Translation, recipe: Recipe, tool: str) -> tuple[str, dict[str, Any]]:
    """Return the library that configures the adapter, and its defaults."""
    library = "peft" if "LoraConfig" in recipe.calls else "" if recipe.calls else tool
    defaults = dict(DEFAULTS.get(library, {}).get("lora") or dict.fromkeys(DEFAULTS["peft"]["lora"], UNKNOWN))
    if _disables_dropout(translation, recipe, tool):
        defaults.pop("lora_dropout", None)
    if defaults.get("lora_target_modules") == OF_PEFT:
        family = str(_model(translation, recipe)["model_type"])
        matches = (targets for pattern, targets in _PEFT_TARGETS.items() if re.search(pattern, family))
        defaults["lora_target_modules"] = next(matches, UNKNOWN)
    return library, defaults


def _write(translation: Translation, recipe: Recipe, tool: str, defaults: dict[str, Any]) -> list[str]:
    """Write the defaults that the other tool certainly used. Return the names of the settings that remain unknown."""
    unknown, unread = [], recipe.unread | translation.unmatched.keys()
    for name, value in defaults.items():
        if name in translation.settings:
            continue
        keys = f"{name} {NAMES_ELSEWHERE.get(name, '')} {_ALSO_SET_BY.get(name, '')}".split()
        if name == "spoiled_pairs":
            _set(translation, name, False, "remove this line to also teach that loops and padding are bad")
        elif value is UNKNOWN or recipe.is_incomplete or unread.intersection(keys):
            unknown.append(name)
        elif name == "max_length" and (context := _context(_model(translation, recipe))) and context < value:
            _set(translation, name, context, f"the model's context; the default of {tool} is {value}")
        else:
            _set(translation, name, value, f"the default of {tool}")
    return unknown


def _model(translation: Translation, recipe: Recipe) -> dict[str, Any]:
    """Return the config of the model that the file names. The translation may name a merged copy not yet written."""
    name = recipe.flags.get("model_name_or_path") or translation.settings.get("model_name_or_path", "")
    return model_config(str(name) if "model_name_or_path" in translation.settings else "")


def _context(config: dict[str, Any]) -> int | None:
    """Return the model's context length if its config or name shows it. A run may refuse a ``max_length`` above it."""
    sizes = [size for pattern, size in _SHORT_CONTEXTS.items() if re.search(pattern, str(config["model_type"]))]
    sizes += [size for size in (context_in(config), config.get("n_positions")) if isinstance(size, int)]
    return min(sizes, default=None)


def _match_trl_format(translation: Translation, recipe: Recipe, row: dict[str, Any]) -> None:
    """Set the chat template and the loss mask as TRL would choose them from the first row of the data."""
    reason, reply = "TRL applies the chat template only to lists of messages", row.get("completion", row.get("chosen"))
    has_markup = re.search(r"Human:|<\|\w+\|>|\[INST\]", str(row))  # such strings are read as turns here
    is_rewritten = recipe.flags.get("formatting_func") or recipe.calls & {"map", "apply_chat_template"}
    if isinstance(reply, str) and isinstance(row.get("prompt"), str) and not (has_markup or is_rewritten):
        _set(translation, "template", "raw", reason)
        if translation.command == "reward":
            translation.notes.append("a classifier from another tool reads these strings without the EOS that TRL adds")
    elif isinstance(reply, str) or not row:
        translation.notes.append(f"{reason}. For prompts and responses in strings without markup, set template: raw")
    masks_prompt = recipe.flags.get("completion_only_loss") is not False
    if isinstance(reply, list) and masks_prompt and translation.settings.get("train_on") == "responses":
        if len(reply) == 1:
            _set(translation, "train_on", "last_response", "assistant_only_loss, within the completion")
        else:
            translation.notes.append("assistant turns in the prompt column are trained too, unlike in TRL")
    if translation.command == "dpo" and not isinstance(reply, str):
        translation.notes.append("a response ends at its end token here; TRL also counts a line break after it")


def _truncation_notes(translation: Translation, tool: str, row: dict[str, Any]) -> Iterator[str]:
    """Yield notes on how truncation and packing differ. ``row`` is the data's first row, or empty if unknown."""
    settings, command = translation.settings, translation.command
    is_text = "text" in row or any(column.startswith("text=") for column in settings.get("columns", ()))
    if (tool, command) in _TRUNCATION_NOTES and (tool != "TRL" or is_text or not row):
        yield _TRUNCATION_NOTES[tool, command]
    if command == "reward" and tool != "TRL":
        yield "a pair over max_length loses the start of its prompt here, and keeps the end of its responses"
    if settings.get("packing") and tool != "TRL":
        yield f"packed texts have no cross-document attention here, and may fill more rows than in {tool}"


def _training_notes(translation: Translation, recipe: Recipe, tool: str) -> Iterator[str]:
    """Yield notes on how optimizer steps and evaluation differ from the other tool's."""
    settings = translation.settings
    if recipe.num_ranks > 1:
        yield f"start {recipe.num_ranks} processes, or raise gradient_accumulation_steps, to keep the rows per step"
    if settings.get("weight_decay") and not settings.get("use_lora"):
        yield "weight_decay also applies to biases and normalisation layers here"
    if tool == "DeepSpeed-Chat":
        yield "all rows are trained on here, in the chat template; DeepSpeed-Chat has a data_split and its own markup"
    if tool == "DeepSpeed-Chat" and settings.get("use_lora"):
        yield "only adapters are trained here: set learning_rate to the script's lora_learning_rate, by default 5e-4"
    strategy = recipe.flags.get("eval_strategy") or recipe.flags.get("evaluation_strategy")
    has_held_out = settings.get("eval_dataset_path") or settings.get("validation_split_percentage")
    if strategy in ("steps", "epoch") and not has_held_out:
        yield "set eval_dataset_path to the rows that the script evaluates on"


# ----------------------------------------------------------------------------------------------------------------------
# Inspect the other tool's file, data and model, without running or downloading anything.

_MORE_ARGUMENTS = re.compile(r"""\$\{?[@*]|(\.py|\btrain)[\s\\]+["']?(\$|[^\s-]\S*\.(ya?ml|json)\b)""")


@dataclass(frozen=True)
class Recipe:
    """Another tool's training file: the settings that were read from it, and hints that it sets more.

    Attributes:
        flags: the settings that were read from it.
        unread: other names that it may set, as in ``args.packing = True``.
        is_incomplete: whether it may take any setting from elsewhere, as with ``**settings`` or ``"$@"``.
        calls: names of the functions and classes that a Python script calls.
    """

    flags: Mapping[str, Any]
    directory: Path
    num_ranks: int
    unread: set[str] = field(default_factory=set)
    is_incomplete: bool = False
    calls: set[str] = field(default_factory=set)


def read_recipe(path: Path, flags: Mapping[str, Any], *, is_script: bool, num_ranks: int) -> Recipe:
    """Look for what a file may set in addition to ``flags``."""
    recipe = Recipe(flags, path.parent, num_ranks)
    if not is_script:
        return recipe
    if path.suffix.lower() == ".py":
        nodes = [*ast.walk(ast.parse(read_text(path)))]
        calls = [(ast.unparse(node.func).rpartition(".")[2], node) for node in nodes if isinstance(node, ast.Call)]
        is_incomplete = "**" in flags or any(_may_set_anything(name, call) for name, call in calls)
        unread = {*_names_set(nodes)} - flags.keys()
        return replace(recipe, unread=unread, is_incomplete=is_incomplete, calls={name for name, _ in calls})
    text = re.sub(r"(?m)(^|\s)#.*", "", read_text(path))
    unread = {name.replace("-", "_") for name in re.findall(r"--([\w-]+)", text)} - flags.keys()
    later_words = (str(word) for value in flags.values() if isinstance(value, list) for word in value[1:])
    has_more = _MORE_ARGUMENTS.search(text) or any(word.startswith("$") for word in later_words)
    return replace(recipe, unread=unread, is_incomplete="config" in flags or bool(has_more))


def _may_set_anything(name: str, call: ast.Call) -> bool:
    return name == "setattr" or (name == "replace" and any(keyword.arg is None for keyword in call.keywords))


def _names_set(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node.attr
        elif isinstance(node, ast.Call) and re.search(r"(replace|update|Config|\.set_\w+)$", ast.unparse(node.func)):
            yield from (keyword.arg for keyword in node.keywords if keyword.arg)


def first_row(dataset_path: str | None, directory: Path) -> dict[str, Any]:
    """Read the first row of a local data file; return {} for any other data set."""
    from raft.data.files.raw_rows import iter_values

    name = (dataset_path or "").partition(",")[0]
    for path in (Path(name), directory / name):
        with suppress(UserError, OSError):
            if path.is_file():
                _, row = next(iter(iter_values(str(path))), ("", None))
                return row if isinstance(row, dict) else {}
    return {}


def model_config(name: str) -> dict[str, Any]:
    """Read a local model's config.json. For any other model, use the last part of its name as ``model_type``."""
    config = {"model_type": Path(name).name.lower()}
    with suppress(UserError, OSError):
        if name:
            config |= text_files.read_json_object(Path(name, "config.json"))
    return config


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
