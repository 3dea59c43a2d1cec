"""Complete a translation of `raft migrate` with what the other tool's file does not state: its defaults and constants.

Without them, the translated run would train with our defaults. A default is written only if the file cannot have
overridden it. Otherwise a note asks the user to set the flag. "Here" means this toolkit.

``_DEFAULTS`` has only values that differ from ours, or that a run here would adapt to its data. Its sources are
trl/trainer/*_config.py (1.21), llamafactory/hparams/, lmflow/args.py and the main.py of each step of DeepSpeed-Chat.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raft.cli.job_files import Launch
from raft.cli.migration_rules import NAMES_ELSEWHERE
from raft.core import text_files
from raft.core.errors import UserError
from raft.models.config_json import context_in

_UNKNOWN = None  # a default that cannot be derived from the file
_PEFT_CHOICE = "peft's choice for the model"  # placeholder, which ``_PEFT_TARGETS`` resolves by model type
_OPTIMIZER_FLAGS = ("learning_rate", "num_train_epochs", "per_device_train_batch_size")
_TRANSFORMERS = {"learning_rate": 5e-5, "num_train_epochs": 3, "per_device_train_batch_size": 8}
_PREFERENCE = {"lr_scheduler_type": "linear", "warmup_ratio": 0.0, "validation_split_percentage": 0.0}
_REWARD = _PREFERENCE | {"use_lora": False, "spoiled_pairs": False}
_LLAMA_FACTORY = _TRANSFORMERS | {"max_length": 2048, "use_lora": True}
_DS_CHAT = {"num_train_epochs": 1, "per_device_train_batch_size": 16, "max_length": 512}
_DS_CHAT_OPTIMIZER = {"lr_scheduler_type": "cosine", "adam_beta2": 0.95}

_DEFAULTS: dict[str, dict[str, dict[str, Any]]] = {
    "TRL": {
        "sft": {**_TRANSFORMERS, "learning_rate": 2e-5, "max_length": 1024, "packing": False, "train_on": "by_format"},
        "reward": {**_TRANSFORMERS, **_REWARD, "learning_rate": 1e-4, "max_length": 1024, "overlong": "drop"},
        "dpo": {**_TRANSFORMERS, **_PREFERENCE, "learning_rate": 1e-6, "max_length": 1024},
        "lora": {"lora_dropout": 0.05, "lora_target_modules": _PEFT_CHOICE},
    },
    "LLaMA-Factory": {
        "sft": {**_LLAMA_FACTORY, "packing": False},
        "pt": {"packing": True},
        "reward": {**_REWARD, **_LLAMA_FACTORY},
        "dpo": {**_LLAMA_FACTORY, **_PREFERENCE},
        "simpo": {"beta": 0.1, "simpo_gamma": 0.5},
        "ppo": {"learning_rate": 5e-5},
        "lora": {"lora_r": 8, "lora_alpha": 16},
    },
    "LMFlow": {
        "sft": {**_TRANSFORMERS, "max_length": _UNKNOWN, "packing": False},  # its limit depends on the tokenizer
        "reward": {**_TRANSFORMERS, **_REWARD, "max_length": _UNKNOWN},
        "lora": {"lora_r": 8, "lora_dropout": 0.1, "lora_target_modules": _PEFT_CHOICE},
    },
    "DeepSpeed-Chat": {
        "sft": {**_DS_CHAT, **_DS_CHAT_OPTIMIZER, "learning_rate": 1e-3, "packing": False, "train_on": "all"},
        "reward": {**_REWARD, **_DS_CHAT, **_DS_CHAT_OPTIMIZER, "learning_rate": 5e-5},
        "lora": {"lora_alpha": 1},
    },
    "transformers": {
        "sft": _TRANSFORMERS,
        "reward": {**_TRANSFORMERS, **_REWARD},
        "dpo": {**_TRANSFORMERS, **_PREFERENCE},
        "ppo": {"learning_rate": 5e-5},
    },
    "peft": {"lora": {"lora_r": 8, "lora_alpha": 8, "lora_target_modules": _PEFT_CHOICE}},
}
"""By tool and command. The entries pt, simpo and lora also apply with that stage, that loss, or an adapter."""
_PEFT_TARGETS = {  # the layers that peft adapts by default, by a pattern for the model's type or name
    # The part for Qwen matches qwen2, qwen2.5 and qwen3, but neither qwen3.5 nor qwen3_moe nor qwen3-30b-a3b.
    r"llama|smollm[-2]|qwen[23](?![._]5|.*(moe|-a\d))|qwen2\.5|mi[sx]tral|gemma|\bopt\b": ["q_proj", "v_proj"],
    "gpt2|gpt_bigcode": ["c_attn"],
    "bloom|gpt.neox|pythia|chatglm": ["query_key_value"],
}
_SHORT_CONTEXTS = {"(?<!modern)bert|electra": 512, "gpt2": 1024}  # by the model's type or name; not ModernBERT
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


@dataclass
class Translation:
    """The settings of a raft command, and the keys that they came from.

    Attributes:
        tool: the name of the tool whose file was translated, or "another tool".
        origins: by setting, the comment on its line: the original line if that differs, or the reason for the value.
        unmatched: by original key, the reason why its effect is lost.
        not_needed: by original key, the reason why it needs no counterpart.
        notes: for the head of the file, such as a command to run first.
    """

    tool: str
    command: str
    settings: dict[str, Any] = field(default_factory=dict)
    origins: dict[str, str] = field(default_factory=dict)
    unmatched: dict[str, str] = field(default_factory=dict)
    not_needed: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    def set(self, name: str, value: Any, origin: str) -> None:
        """Set a flag, with the comment that explains its value."""
        self.settings[name] = value
        self.origins[name] = origin


def add_defaults(translation: Translation, launch: Launch) -> None:
    """Add the other tool's defaults to a translation, and notes on settings that are unknown or behave differently."""
    if translation.command not in ("sft", "reward", "dpo", "ppo"):
        return
    tool, is_offline = _actual_tool(translation, launch), translation.command != "ppo"
    if is_offline:
        _add_implied_settings(translation, launch, tool)
    stage_defaults = _stage_defaults(translation, launch, tool)
    unknown = _apply_defaults(translation, launch, tool, stage_defaults)
    if is_offline and translation.settings.get("use_lora"):
        library, lora_defaults = _lora_defaults(translation, launch, tool)
        unknown += _apply_defaults(translation, launch, library, lora_defaults)
    # Our SFT adds a KL loss by default, unless one of the optimizer flags is set. Other tools have no such loss.
    if translation.command == "sft" and translation.settings.keys().isdisjoint(_OPTIMIZER_FLAGS):
        translation.set("kl_loss_coefficient", 0.0, "plain SFT; set it to 1 to forget less")
    if unknown:
        translation.notes.append(f"set {', '.join(unknown)} to train as before: the file does not show what it used")
    if is_offline:
        row = _first_row(translation.settings.get("dataset_path"), launch.directory)
        if tool == "TRL":
            _match_trl_format(translation, launch, row)
        translation.notes += [*_truncation_notes(translation, tool, row), *_training_notes(translation, launch, tool)]


def add_lmflow_constants(translation: Translation) -> None:
    """Set what LMFlow's RAFT aligner hard-codes. Its filters only get a note, because they can drop all of the data."""
    settings = translation.settings
    if translation.command != "align" or settings.get("algorithm", "raft") != "raft":
        return
    constants: dict[str, Any] = {"temperature": 0.85, "loss_distribution": "model"}
    if not settings.keys() & {"kl_loss_coefficient", "kl_budget"}:
        constants["kl_loss_coefficient"] = 0.0
        translation.notes.append("LMFlow has no anchor. To keep a long run near its start, remove kl_loss_coefficient")
    if "prompt_max_length" not in settings:
        translation.notes.append("LMFlow drops long prompts. To do the same, set prompt_max_length: 256")
    if "collection_strategy" not in settings:
        translation.notes.append("assuming collection_strategy: local. With top, LMFlow does not cut or discard")
    if settings.get("collection_strategy", "local") == "local":
        constants["stop"] = ["###Human"]
        if "discard_regex" not in settings:
            translation.notes.append("LMFlow discards responses with a #. To do the same, set discard_regex: ['#']")
    for name, value in constants.items():
        if name not in settings:
            translation.set(name, value, "hard-coded in LMFlow")


def _actual_tool(translation: Translation, launch: Launch) -> str:
    """Return the tool whose defaults apply. It differs from ``translation.tool`` for one of ``_LOOKALIKES``."""
    if translation.tool not in _LOOKALIKES:
        return translation.tool
    confirming_keys, fallback_tool = _LOOKALIKES[translation.tool]
    is_confirmed = launch.flags.keys() & confirming_keys.split()
    return translation.tool if is_confirmed else fallback_tool


def _add_implied_settings(translation: Translation, launch: Launch, tool: str) -> None:
    """Add the settings that a key implies in the other tool but not here: ``max_steps`` overrides the epochs there."""
    settings = translation.settings
    if (steps := settings.get("max_steps", -1)) > 0:
        # An epoch has at least one step, so with this many epochs, max_steps ends the run.
        translation.set("num_train_epochs", steps, "an upper bound, so that max_steps decides as it did there")
        translation.unmatched.pop("num_train_epochs", None)
        warmup = str(launch.flags.get("warmup_steps"))
        if warmup.isdigit() and 0 < int(warmup) <= steps:  # the other tool prefers warmup_steps to its warmup_ratio
            translation.set("warmup_ratio", int(warmup) / steps, f"warmup_steps: {warmup}")
    elif "max_steps" in translation.unmatched:
        translation.notes.append("if you set max_steps, raise num_train_epochs too: a run ends at the first of both")
    if translation.command == "sft" and settings.get("packing"):
        translation.set("pack_conversations", True, "packing")
    if "early_stopping_patience" in settings and "early_stopping" not in settings:
        translation.set("early_stopping", "level", "early_stopping_patience")
    if settings.get("lora_dropout") and _disables_dropout(translation, launch, tool):
        translation.set("lora_dropout", 0.0, "TRL's disable_dropout also applies to adapters")
    if translation.command == "sft" and "train_on_responses_only" in launch.calls:  # a function of Unsloth
        translation.set("train_on", "responses", "train_on_responses_only; it needs conversations, not plain texts")
    elif translation.command == "sft" and launch.flags.get("formatting_func") and "data_collator" not in launch.flags:
        translation.set("train_on", "all", "formatting_func makes plain texts")


def _disables_dropout(translation: Translation, launch: Launch, tool: str) -> bool:
    """Whether TRL would turn off all dropout, as its reward and DPO trainers do by default."""
    return tool == "TRL" and translation.command != "sft" and launch.flags.get("disable_dropout", True) is True


def _stage_defaults(translation: Translation, launch: Launch, tool: str) -> dict[str, Any]:
    """Return the tool's defaults for this command. For an unknown tool, list the important flags as unknown."""
    table, command = _DEFAULTS.get(tool, {}), translation.command
    if command not in table:
        if command == "ppo":
            return {"learning_rate": _UNKNOWN}
        flags_by_command = {"sft": ["packing", "train_on"], "reward": [*_REWARD], "dpo": [*_PREFERENCE]}
        return dict.fromkeys([*_OPTIMIZER_FLAGS, *flags_by_command[command]], _UNKNOWN)
    defaults = table[command] | table.get(translation.settings.get("loss_type", ""), {})  # such as the entry "simpo"
    if command == "sft" and launch.flags.get("stage") == "pt":
        defaults |= table.get("pt", {})
    if "TrainingArguments" in launch.calls:  # transformers' default rate may then apply instead of the tool's
        defaults["learning_rate"] = _UNKNOWN
    if "eval_dataset_path" in translation.settings:
        defaults.pop("validation_split_percentage", None)
    if tool == "TRL" and launch.flags.get("max_length", 0) is None:  # the file explicitly sets no limit
        del defaults["max_length"]
        defaults.pop("overlong", None)
        translation.notes.append("TRL had no max_length. Here it follows the data, within the context and the memory")
    return defaults


def _lora_defaults(translation: Translation, launch: Launch, tool: str) -> tuple[str, dict[str, Any]]:
    """Return the library that configures the adapter, and its defaults."""
    library = tool
    if launch.calls:  # a Python script builds the adapter itself, with peft or with an unknown library
        library = "peft" if "LoraConfig" in launch.calls else ""
    # If the table lacks the library, then the rank, the alpha and the target modules are unknown.
    defaults = dict(_DEFAULTS.get(library, {}).get("lora") or dict.fromkeys(_DEFAULTS["peft"]["lora"], _UNKNOWN))
    if _disables_dropout(translation, launch, tool):
        defaults.pop("lora_dropout", None)
    if defaults.get("lora_target_modules") == _PEFT_CHOICE:
        family = str(_model_config(translation, launch)["model_type"])
        matches = (targets for pattern, targets in _PEFT_TARGETS.items() if re.search(pattern, family))
        defaults["lora_target_modules"] = next(matches, _UNKNOWN)
    return library, defaults


def _apply_defaults(translation: Translation, launch: Launch, tool: str, defaults: dict[str, Any]) -> list[str]:
    """Write the defaults that the other tool certainly used. Return the names of the settings that remain unknown."""
    unknown = []
    for name, value in defaults.items():
        if name in translation.settings:
            continue
        if name == "spoiled_pairs":  # our synthetic bad responses, which no other tool adds
            translation.set(name, False, "remove this line to also teach that loops and padding are bad")
        elif value is _UNKNOWN or _may_be_overridden(name, translation, launch):
            unknown.append(name)
        else:
            _set_default(translation, launch, tool, name, value)
    return unknown


def _may_be_overridden(name: str, translation: Translation, launch: Launch) -> bool:
    """Whether the file may set the flag ``name`` to a value that could not be read, as in ``--lr $RATE``."""
    if launch.is_incomplete:
        return True
    keys = f"{name} {NAMES_ELSEWHERE.get(name, '')} {_ALSO_SET_BY.get(name, '')}".split()
    return any(key in launch.unread or key in translation.unmatched for key in keys)


def _set_default(translation: Translation, launch: Launch, tool: str, name: str, value: Any) -> None:
    """Set a flag to the tool's default. Lower ``max_length`` to the model's context, such as BERT's 512 tokens."""
    if name == "max_length":
        context = _context_length(_model_config(translation, launch))
        if context and context < value:
            translation.set(name, context, f"the model's context; the default of {tool} is {value}")
            return
    translation.set(name, value, f"the default of {tool}")


def _model_config(translation: Translation, launch: Launch) -> dict[str, Any]:
    """Read the config.json of the file's model. If the model is not local, its name serves as ``model_type``."""
    if "model_name_or_path" not in translation.settings:
        return {"model_type": ""}
    # Prefer the file's model, because the translation may name a merged copy that is not written yet.
    name = str(launch.flags.get("model_name_or_path") or translation.settings["model_name_or_path"])
    config = {"model_type": Path(name).name.lower()}
    with suppress(UserError, OSError):
        if name:
            config |= text_files.read_json_object(Path(name, "config.json"))
    return config


def _context_length(config: dict[str, Any]) -> int | None:
    """Return the model's context length if its config or name shows it. A run may refuse a ``max_length`` above it."""
    sizes = [size for pattern, size in _SHORT_CONTEXTS.items() if re.search(pattern, str(config["model_type"]))]
    sizes += [size for size in (context_in(config), config.get("n_positions")) if isinstance(size, int)]
    return min(sizes, default=None)


def _match_trl_format(translation: Translation, launch: Launch, row: dict[str, Any]) -> None:
    """Set the chat template and the loss mask as TRL would choose them from the first row of the data."""
    response = row.get("completion", row.get("chosen"))  # a string, a list of messages, or None
    if isinstance(response, str) or not row:  # ``row`` is empty if the data is not a local file
        _match_trl_template(translation, launch, row, response)
    if isinstance(response, list):
        _match_trl_loss_mask(translation, launch, num_messages=len(response))
    if translation.command == "dpo" and not isinstance(response, str):
        translation.notes.append("a response ends at its end token here; TRL also counts a line break after it")


def _match_trl_template(translation: Translation, launch: Launch, row: dict[str, Any], response: Any) -> None:
    """Turn the chat template off if the data has plain strings, as TRL does. If that is uncertain, only add a note."""
    reason = "TRL applies the chat template only to lists of messages"
    has_strings = isinstance(row.get("prompt"), str) and isinstance(response, str)
    has_markup = re.search(r"Human:|<\|\w+\|>|\[INST\]", str(row))  # such strings are read as turns here
    script_rewrites_rows = launch.flags.get("formatting_func") or launch.calls & {"map", "apply_chat_template"}
    if not has_strings or has_markup or script_rewrites_rows:
        translation.notes.append(f"{reason}. For prompts and responses in strings without markup, set template: raw")
        return
    translation.set("template", "raw", reason)
    if translation.command == "reward":
        translation.notes.append("a classifier from another tool reads these strings without the EOS that TRL adds")


def _match_trl_loss_mask(translation: Translation, launch: Launch, num_messages: int) -> None:
    """Train only on the column "completion", as TRL does by default. That column has ``num_messages`` messages."""
    if launch.flags.get("completion_only_loss") is False:  # TRL trains on the prompt column too
        return
    if translation.settings.get("train_on") != "responses":
        return
    if num_messages == 1:
        translation.set("train_on", "last_response", "assistant_only_loss, within the completion")
    else:
        translation.notes.append("assistant turns in the prompt column are trained too, unlike in TRL")


def _truncation_notes(translation: Translation, tool: str, row: dict[str, Any]) -> Iterator[str]:
    """Yield notes on how truncation and packing differ. ``row`` is the data's first row, or empty if unknown."""
    settings, command = translation.settings, translation.command
    is_text = "text" in row or any(column.startswith("text=") for column in settings.get("columns", ()))
    may_be_text = is_text or not row
    is_relevant = tool != "TRL" or may_be_text  # TRL's note is only about plain texts
    if (tool, command) in _TRUNCATION_NOTES and is_relevant:
        yield _TRUNCATION_NOTES[tool, command]
    if command == "reward" and tool != "TRL":
        yield "a pair over max_length loses the start of its prompt here, and keeps the end of its responses"
    if settings.get("packing") and tool != "TRL":
        yield f"packed texts have no cross-document attention here, and may fill more rows than in {tool}"


def _training_notes(translation: Translation, launch: Launch, tool: str) -> Iterator[str]:
    """Yield notes on how optimizer steps and evaluation differ from the other tool's."""
    settings = translation.settings
    if launch.num_ranks and launch.num_ranks > 1:
        yield f"start {launch.num_ranks} processes, or raise gradient_accumulation_steps, to keep the rows per step"
    if settings.get("weight_decay") and not settings.get("use_lora"):
        yield "weight_decay also applies to biases and normalisation layers here"
    if tool == "DeepSpeed-Chat":
        yield "all rows are trained on here, in the chat template; DeepSpeed-Chat has a data_split and its own markup"
    if tool == "DeepSpeed-Chat" and settings.get("use_lora"):
        yield "only adapters are trained here: set learning_rate to the script's lora_learning_rate, by default 5e-4"
    strategy = launch.flags.get("eval_strategy") or launch.flags.get("evaluation_strategy")
    has_held_out = settings.get("eval_dataset_path") or settings.get("validation_split_percentage")
    if strategy in ("steps", "epoch") and not has_held_out:
        yield "set eval_dataset_path to the rows that the script evaluates on"


def _first_row(dataset_path: str | None, directory: Path) -> dict[str, Any]:
    """Read the first row of a local data file; return {} for any other data set."""
    from raft.data.files.raw_rows import iter_values

    name = (dataset_path or "").partition(",")[0]
    for path in (Path(name), directory / name):
        with suppress(UserError, OSError):
            if path.is_file():
                _, row = next(iter(iter_values(str(path))), ("", None))
                return row if isinstance(row, dict) else {}
    return {}
