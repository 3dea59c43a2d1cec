"""Map the keys of other tools to our flags, for `raft migrate` and for the hint about an unknown flag.

A key is in one of three tables, which are consulted in this order:

- ``NOT_NEEDED``: the key has no counterpart, and nothing is lost.
- ``RULES``: its value or its meaning differs. A *rule* is a function of the value and the ``Job``. It returns our
  settings, or a string that tells the user why there are none.
- ``NAMES_ELSEWHERE``: only its name differs.

A rule is named after the key that it converts, as ``RULES`` shows. It returns {} if the key needs no setting. "Here"
means this toolkit.
"""

import re
import shlex
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raft.core import text_files
from raft.core.flags import TRUE_WORDS
from raft.data.messages import ROLES, TOOL_ROLES

MIGRATION_HINT = "see docs/migration.md"
THINK_ANSWER_REWARD = r"rule:regex,pattern=(?s)\A(?!<think>.*</think>\s*<answer>.*</answer>\s*\Z)"
"""Open R1's reward "format": it penalises a response unless it has the form <think>...</think><answer>...</answer>."""
DEEPSPEED_CHAT_PPO = {"kl_coefficient": 0.1, "reward_clip": 5.0, "scale_rewards": False, "use_lora": False}
"""Settings that DeepSpeed-Chat's PPO hard-codes."""
UNEVALUATED_CODE = re.compile(r"\$[\w{(]|`")  # in a value that a script computes: $X, ${X}, $(...) or `...`
_MESSAGE_TAGS = {*ROLES, *TOOL_ROLES, "role", "content", "from", "value"}  # the keys and roles that our reader knows

# Our values, by those of other tools.
_DTYPES = {"bfloat16": "bf16", "bf16": "bf16", "float32": "fp32", "fp32": "fp32", "auto": "auto"}
_AGGREGATIONS = {"grpo": "sequence", "bnpo": "token", "dapo": "token"}
_COLUMNS = {"prompt": "instruction", "query": "input", "response": "output", "messages": "conversations"}
_MATH_REWARD = "rule:math,column=solution"
_REWARDS = {"accuracy_reward": _MATH_REWARD, "accuracy": _MATH_REWARD, "format": THINK_ANSWER_REWARD}
_FLASH = "flash_attention_2"
_ATTENTION = {"fa2": _FLASH, True: _FLASH, "sdpa": "sdpa", "disabled": "eager", "auto": "auto"}


@dataclass(frozen=True)
class Job:
    """The context of a rule: the other tool's settings and their folder, our command, and notes for the user."""

    settings: Mapping[str, Any]
    directory: Path
    command: str
    num_ranks: int | None = None
    notes: list[str] = field(default_factory=list)

    def prompts_per_iteration(self, per_device: int) -> int:
        """Convert prompts per device to prompts per iteration, and add a note that shows the product."""
        count = f"{self.num_ranks} processes" if self.num_ranks else "1 process (raft migrate --num_processes N)"
        self.notes.append(f"raft_batch_size is {per_device} per device x {count}")
        return int(per_device) * (self.num_ranks or 1)

    @property
    def adapter(self) -> str | None:
        """The adapter from an earlier stage that LLaMA-Factory loads onto its model."""
        return self.settings.get("checkpoint_dir") or self.settings.get("adapter_name_or_path")

    @property
    def rows_per_step(self) -> Any:
        """The rows of an optimizer step on one device, with the defaults of transformers."""
        return self.settings.get("per_device_train_batch_size", 8) * self.settings.get("gradient_accumulation_steps", 1)

    @property
    def has_grpo_keys(self) -> bool:
        return bool(self.settings.keys() & {"num_generations", "reward_funcs"})


Result = dict[str, Any] | str
"""New settings by name, or the reason why there are none."""
Rule = Callable[[Any, Job], Result]


def _no_settings(value: Any, job: Job) -> Result:
    """Accept a key that the rule of another key reads."""
    return {}


def _dataset(value: Any, job: Job) -> Result:
    """Find the files or hub names of LLaMA-Factory's data sets in its dataset_info.json."""
    if "pretrain" in job.settings:  # a key of ColossalChat
        return {"dataset_path": value}
    directory = Path(str(job.settings.get("dataset_dir", "data")))
    folders = [folder for folder in (directory, job.directory / directory) if (folder / "dataset_info.json").is_file()]
    dataset_info = text_files.read_json_object(folders[0] / "dataset_info.json") if folders else {}
    # An entry of dataset_info.json has a data set's location, its columns, and *tags*: the keys and roles of messages.
    # {"file_name": "a.json", "columns": {"prompt": "q"}, "tags": {"user_tag": "human"}} gives the settings
    # dataset_path: data/a.json and columns: [instruction=q].
    our_names = _COLUMNS | ({"prompt": "text"} if job.settings.get("stage") == "pt" else {})
    paths, columns = [], dict[str, str]()
    names = value if isinstance(value, list) else str(value).split(",")
    for name in [name.strip() for name in names]:
        entry = dataset_info.get(name, {})
        tags = {text for tag, text in entry.get("tags", {}).items() if tag.endswith("_tag")}
        if tags - _MESSAGE_TAGS:
            return f"convert {name}: its messages use {', '.join(sorted(tags - _MESSAGE_TAGS))}"
        if "hf_hub_url" in entry:  # it outranks file_name: data/README.md of LLaMA-Factory
            paths.append(_hub_name(entry["hf_hub_url"], entry.get("subset"), entry.get("split")))
        elif "file_name" in entry:
            paths.append(str(folders[0] / entry["file_name"]))
        else:
            return f"set dataset_path: {directory}/dataset_info.json has no file for {name}"
        for their_name, column in entry.get("columns", {}).items():
            our_name = our_names.get(their_name, their_name)
            if not column:
                continue
            columns.setdefault(our_name, column)
            if columns[our_name] != column:
                return f"convert {name}: it has {our_name} in another column than the other data sets"
    renamed = [f"{our_name}={column}" for our_name, column in columns.items() if our_name != column]
    return {"dataset_path": ",".join(paths)} | ({"columns": renamed} if renamed else {})


def _eval_dataset(value: Any, job: Job) -> Result:
    converted = _dataset(value, job)
    return converted if isinstance(converted, str) else {"eval_dataset_path": converted["dataset_path"]}


def _hub_name(name: str, config: str | None, split: str | None) -> str:
    """Format ``owner/name:config:split``, omitting missing parts and the split ``train``."""
    if split and split != "train":
        return name + f":{config or ''}:{split}"
    return name + (f":{config}" if config else "")


def _hub_dataset(value: Any, job: Job) -> Result:
    """Convert TRL's ``dataset_name``, together with the keys that name its config and its splits."""
    get = job.settings.get
    test_split = get("dataset_test_split")
    held_out = {"eval_dataset_path": _hub_name(value, get("dataset_config"), test_split)} if test_split else {}
    return {"dataset_path": _hub_name(value, get("dataset_config"), get("dataset_train_split"))} | held_out


def _lora_dim(value: Any, job: Job) -> Result:
    """Convert DeepSpeed-Chat's ``lora_dim``, where 0 means full fine-tuning."""
    return {"use_lora": True, "lora_r": value} if value else {"use_lora": False}


def _deepspeed(value: Any, job: Job) -> Result:
    """Choose our ZeRO preset from the name of the other tool's DeepSpeed file. Its other keys are flags here."""
    if value in (None, True):  # --deepspeed without a file
        return {}
    stage = re.search(r"(?:z|zero|stage)_?([0-3])", Path(value).stem.lower())  # as in ds_z3_config.json
    if not stage:
        return f"use the ZeRO stage of {value}: raft:zero2, for example"
    if stage[1] == "0":
        return {}
    names_offloading = "offload" in value and "no_offload" not in value
    if names_offloading and stage[1] in ("2", "3"):
        return {"deepspeed": f"raft:zero{stage[1]}_offload"}
    return {"deepspeed": f"raft:zero{stage[1]}"}


def _beta(value: Any, job: Job) -> Result:
    """Convert ``beta``, which is the weight of the KL loss in GRPO, and keeps its name in DPO."""
    return {"kl_loss_coefficient" if job.command == "align" else "beta": value}


def _warmup_steps(value: Any, job: Job) -> Result:
    steps = job.settings.get("max_steps")
    if job.command in ("sft", "reward", "dpo") and isinstance(steps, int) and 1 <= value <= steps:
        return {"warmup_ratio": value / steps}
    if 0 < value < 1:  # transformers reads this as a fraction
        return {"warmup_ratio": value}
    return {} if value == 0 else "set warmup_ratio, a fraction of all steps"


def _interval_unit(value: Any, job: Job) -> Result:
    """Convert a key such as ``eval_strategy``. Intervals are always in steps here."""
    return "set the interval in steps" if value == "epoch" else {}


def _save_strategy(value: Any, job: Job) -> Result:
    return {"save_every_minutes": 0} if value in ("no", False) else _interval_unit(value, job)


def _trackers(value: Any, job: Job) -> Result:
    names = [value] if isinstance(value, str) else value or []
    supported = [name for name in names if name in ("tensorboard", "wandb", "trackio")]
    return {"report_to": supported} if supported or names in ([], ["none"]) else "use tensorboard, wandb or trackio"


def _loss_type(value: Any, job: Job) -> Result:
    """Convert ``loss_type``. In TRL's GRPO it names the loss aggregation, and in TRL's DPO it may be a list."""
    value = value[0] if isinstance(value, list) and len(value) == 1 else value
    if job.command != "align":
        return {"loss_type": value}
    return {"algorithm": "dr-grpo"} if value == "dr_grpo" else {"loss_aggregation": _AGGREGATIONS.get(value, value)}


def _reward_funcs(value: Any, job: Job) -> Result:
    """Convert TRL's reward functions. An unknown name becomes ``rewards.py:NAME``, which the user must write."""
    names = [str(name) for name in (value if isinstance(value, list) else [value])]
    return {
        "reward": [_REWARDS.get(name, name if re.search("[:/.]", name) else f"rewards.py:{name}") for name in names]
    }


def _reward_model(value: Any, job: Job) -> Result:
    """Convert LLaMA-Factory's ``reward_model``, which is a model or the URL of its reward server."""
    if not str(value).startswith("http"):
        return {"reward_model_or_path": value}
    return {"reward": [f"{value},protocol=llama-factory,tokenizer={job.settings.get('model_name_or_path', 'MODEL')}"]}


def _other_scorer(value: Any, job: Job) -> Result:
    """Explain how to replace a key that names another tool's reward server or reward plugin."""
    return "serve the model with raft serve-reward, or call your server in a function: reward: rewards.py:NAME"


def _initial_model(value: Any, job: Job) -> Result:
    """Keep ``model_name_or_path``, unless the key of an earlier stage's model or adapter sets that flag."""
    if "sft_model_path" in job.settings:
        return {}
    if job.adapter and job.command != "merge":  # see _earlier_adapter
        return {}
    return {"model_name_or_path": value}


def _earlier_adapter(value: Any, job: Job) -> Result:
    """Convert LLaMA-Factory's key for the adapter of an earlier stage.

    Full fine-tuning starts from the adapter itself. LoRA starts from ``ADAPTER_merged``, and a note has the command
    that writes this model.
    """
    get = job.settings.get
    if "," in value:
        return "set model_name_or_path: merge the adapters one after the other with raft merge"
    if job.command == "merge":
        return {"adapter": value}
    if get("finetuning_type", "lora") != "lora":
        return {"model_name_or_path": value}
    merged, base = f"{value.rstrip('/')}_merged", get("model_name_or_path")
    words = ["--adapter", value, *(["--model_name_or_path", base] if base else []), "--output_dir", merged]
    job.notes.append(f"first: raft merge {shlex.join(words)}")
    settings = {"model_name_or_path": merged}
    trains_new_adapters = get("create_new_adapter") or get("resume_lora_training") is False
    has_reward_adapter = "reward_model" in job.settings and get("reward_model_type", "lora") == "lora"
    if trains_new_adapters and has_reward_adapter:  # so the reward adapter was trained on the merged model too
        settings["reward_base_model"] = merged
    return settings


def _stage(value: Any, job: Job) -> Result:
    """Apply the default ``ppo_buffer_size`` of LLaMA-Factory's PPO. The stage itself only selects the command."""
    return _ppo_buffer_size(1, job) if value == "ppo" and "ppo_buffer_size" not in job.settings else {}


def _dataset_mixer(value: Any, job: Job) -> Result:
    """Convert alignment-handbook's ``dataset_mixer``, which maps data sets to fractions. All use the same splits."""
    splits = job.settings.get("dataset_splits", ["train", "test"])
    train = [_hub_name(name, None, split) for name in value for split in splits if "train" in split]
    test = [_hub_name(name, None, split) for name in value for split in splits if "test" in split]
    _note_fractions(value, job)
    return {"dataset_path": ",".join(train)} | ({"eval_dataset_path": ",".join(test)} if test else {})


def _dataset_mixture(value: Any, job: Job) -> Result:
    """Convert alignment-handbook's newer ``dataset_mixture``: data sets with their splits, and a held-out size."""
    weights = {
        _hub_name(entry["id"], entry.get("config"), entry.get("split")): entry.get("weight")
        for entry in value["datasets"]
    }
    _note_fractions(weights, job)
    size = value.get("test_split_size") or 0  # a fraction, or a number of rows
    if size >= 1:
        job.notes.append(f"test_split_size is {size} rows: set validation_split_percentage")
    return {"dataset_path": ",".join(weights)} | ({"validation_split_percentage": 100 * size} if size < 1 else {})


def _note_fractions(fractions: Mapping[str, Any], job: Job) -> None:
    job.notes.extend(
        f"all rows of {name} are used, not {fraction} of them"
        for name, fraction in fractions.items()
        if fraction not in (1, None)
    )


def _experience_batch_size(value: Any, job: Job) -> Result:
    """Convert ColossalChat's ``experience_batch_size``. An iteration samples ``num_collect_steps`` such batches."""
    return {"raft_batch_size": job.prompts_per_iteration(value * job.settings.get("num_collect_steps", 2))}


def _plugin(value: Any, job: Job) -> Result:
    """Choose the ZeRO preset that matches a plugin of ColossalAI."""
    stages = {"ddp": "0", "zero2": "2", "zero2_cpu": "2_offload", "gemini": "3", "gemini_auto": "3_offload"}
    return {"deepspeed": f"raft:zero{stages[value]}"} if value in stages else "set deepspeed: raft:zero3, for example"


def _max_samples(value: Any, job: Job) -> Result:
    names = job.settings.get("dataset", "")
    if len(names if isinstance(names, list) else str(names).split(",")) > 1:
        return "it limits each data set; --num_rows limits all of them together"
    return {"num_rows": value}


def _lora_rank(value: Any, job: Job) -> Result:
    """Convert ``lora_rank``, where 0 means full fine-tuning. Without ``finetuning_type``, any other rank means LoRA."""
    if not value:
        return {"use_lora": False}
    settings = {"lora_r": value}
    if "lora_alpha" not in job.settings:
        settings["lora_alpha"] = 2 * value  # LLaMA-Factory's default
    if "finetuning_type" not in job.settings:
        settings["use_lora"] = True
    return settings


def _ppo_buffer_size(value: Any, job: Job) -> Result:
    """Convert LLaMA-Factory's ``ppo_buffer_size``: an iteration samples the prompts of that many optimizer steps."""
    return {"raft_batch_size": job.prompts_per_iteration(value * job.rows_per_step)}


def _total_episodes(value: Any, job: Job) -> Result:
    """Convert TRL's ``total_episodes``, the responses of a whole run. An iteration samples one step's batch."""
    num_prompts = job.prompts_per_iteration(job.rows_per_step)
    return {"raft_batch_size": num_prompts, "num_raft_iteration": -(-value // num_prompts)}  # rounded up


def _generation_batches(value: Any, job: Job) -> Result:
    """Convert DeepSpeed-Chat's ``generation_batches``, the batches that each device samples per iteration."""
    return {
        "raft_batch_size": job.prompts_per_iteration(value * job.settings.get("per_device_generation_batch_size", 4))
    }


def _zero_stage(flag: str) -> Rule:
    """Make the rule that sets ``flag`` to the preset of a ZeRO stage: 2 gives raft:zero2, and 0 gives no setting."""
    return lambda value, job: {flag: f"raft:zero{value}"} if value else {}


def _must_be_off_with_ratios(name: str, off: float) -> Rule:
    """Make the rule for a setting that must equal ``off`` in methods with probability ratios, such as PPO and GRPO.

    For example, ``top_p: 0.9`` is kept for RAFT, but PPO gets the reason "ppo needs top_p 1".
    """

    def rule(value: Any, job: Job) -> Result:
        has_ratios = job.command == "ppo" or job.has_grpo_keys
        return {name: value} if not has_ratios or value == off else f"{job.command} needs {name} {off:g}"

    return rule


def _num_train_epochs(value: Any, job: Job) -> Result:
    if job.command == "ppo" or (job.command == "align" and "num_raft_iteration" not in job.settings):
        return "set num_raft_iteration: there it counts passes over the prompts, here over the samples of an iteration"
    return {"num_train_epochs": value}


def _mask_if(when: bool, train_on: str) -> Rule:
    """Make the rule for a switch that selects a loss mask if it has the value ``when``.

    For example, ``_mask_if(False, "all")`` turns ``completion_only_loss: false`` into ``train_on: all``.
    """

    def rule(value: Any, job: Job) -> Result:
        if _is_on(value) != when:
            return {}
        if job.command != "sft":  # only SFT has --train_on
            return "only responses are trained" if train_on == "all" else {}
        if _is_on(job.settings.get("assistant_only_loss")):  # this key overrides the other switches
            return {"train_on": "responses"}
        return {"train_on": train_on}

    return rule


def _is_on(value: Any) -> bool:
    return str(value).lower() in TRUE_WORDS


def _packing(value: Any, job: Job) -> Result:
    """Follow LLaMA-Factory, whose neat_packing turns packing on, but never off."""
    return {"packing": _is_on(job.settings.get("neat_packing")) or value}


def _best_model(value: Any, job: Job) -> Result:
    if _is_on(value):
        job.notes.append("load_best_model_at_end: use the run's best/ if it has one; final/ is always the last model")
    return {}


def _as_list(value: Any) -> list[str]:
    return [name.strip() for name in value.split(",")] if isinstance(value, str) else [*value]


def _rope_scaling(value: Any, job: Job) -> Result:
    if job.command != "sft":
        return "a model or adapter of raft sft --rope_scaling keeps its scaling. For another, see docs/models.md"
    settings = value if isinstance(value, dict) else {"type": value}  # a script passes those of config.json
    kind, factor = settings.get("rope_type") or settings.get("type"), settings.get("factor")
    if kind not in ("yarn", "linear", "dynamic"):
        return "a model keeps the scaling of its config.json. For another, edit a copy of that file"
    if others := ", ".join(sorted(settings.keys() - {"rope_type", "type", "factor"})):
        job.notes.append(f"rope_scaling loses {others}. To keep that, set the scaling in a copy of config.json instead")
    return {"rope_scaling": f"{kind}:{factor:g}" if isinstance(factor, int | float) else kind}


def _new_tokens(value: Any, job: Job) -> Result:
    """Join the lists under all three keys for new tokens. ``value`` is one of these lists.

    Another key's list is skipped if the script computes it. That key is then reported as one without a counterpart.
    """
    if job.command != "sft":
        return _embedding_rows_reason(value, job)
    all_tokens = []
    for key in ("add_tokens", "add_special_tokens", "new_special_tokens"):
        tokens = job.settings.get(key, [])
        is_other_key = tokens is not value
        if is_other_key and UNEVALUATED_CODE.search(str(tokens)):  # such as $SPECIAL_TOKENS
            continue
        all_tokens += _as_list(tokens)
    return {"add_tokens": all_tokens}


def _saved_modules(value: Any, job: Job) -> Result:
    """Explain what happens to ``modules_to_save``, which peft trains fully alongside an adapter."""
    names = [name for name in _as_list(value) if job.command != "reward" or name not in ("score", "classifier")]
    if not names:  # a reward model's head is always trained
        return {}
    if all(re.search(r"embed|lm_head$|wte$", name) for name in names):
        return _embedding_rows_reason(value, job)
    return "LoRA trains no whole modules here: add linear layers to lora_target_modules, or set use_lora: false"


def _embedding_rows_reason(value: Any, job: Job) -> Result:
    """Explain why a key that adds tokens or trains embeddings has no counterpart in this command."""
    if job.command == "sft":
        return "of the embeddings and lm_head, only the rows of added tokens are trained here, which needs no setting"
    return "add and train new tokens with raft sft first"


# A number that a rule uses for a missing key is the other tool's default, such as 8 for num_generations.
RULES: dict[str, Rule] = {
    "actor_lora_dim": _lora_dim,
    "actor_zero_stage": _zero_stage("deepspeed"),
    "adapter_name_or_path": _earlier_adapter,
    "add_special_tokens": _new_tokens,
    "add_tokens": _new_tokens,
    "additional_target": _saved_modules,
    "assistant_only_loss": _mask_if(True, "responses"),
    "attn_implementation": lambda value, job: {"attn_implementation": value or "auto"},
    "beta": _beta,
    "bf16": lambda value, job: {"dtype": "bf16"} if value else {},
    "checkpoint_dir": _earlier_adapter,
    "completion_only_loss": _mask_if(False, "all"),
    "critic_zero_stage": _zero_stage("critic_deepspeed"),
    "custom_reward_function": _other_scorer,
    "data_path": lambda value, job: {"dataset_path": ",".join(value) if isinstance(value, list) else value},
    "data_split": lambda value, job: "every stage uses all rows",
    "dataset": _dataset,
    "dataset_config": _no_settings,
    "dataset_dir": lambda value, job: {} if "dataset" in job.settings else {"dataset_path": value},
    "dataset_mixer": _dataset_mixer,
    "dataset_mixture": _dataset_mixture,
    "dataset_name": _hub_dataset,
    "dataset_path_list": lambda value, job: {"dataset_path": ",".join(value)},
    "dataset_prompt_column": lambda value, job: {"columns": [f"prompt={value}"]},
    "dataset_splits": _no_settings,
    "dataset_test_split": _no_settings,
    "dataset_text_field": lambda value, job: {"columns": [f"text={value}"]} if value != "text" else {},
    "dataset_train_split": _no_settings,
    "deepspeed": _deepspeed,
    "disable_group_texts": lambda value, job: {"packing": not _is_on(value)},
    "dtype": lambda value, job: {"dtype": _DTYPES.get(value, value)},
    "enable_tensorboard": lambda value, job: {"report_to": ["tensorboard"]},
    "enable_thinking": lambda value, job: {"chat_template_kwargs": {"enable_thinking": value}},
    "epsilon": lambda value, job: {"clip_low": value, "clip_high": job.settings.get("epsilon_high") or value},
    "epsilon_high": _no_settings,
    "eval_dataset": _eval_dataset,
    "eval_strategy": _interval_unit,
    "evaluation_strategy": _interval_unit,
    "experience_batch_size": _experience_batch_size,
    "external_plugins": _other_scorer,
    "finetuning_type": lambda value, job: (
        {"use_lora": {"lora": True, "full": False}.get(value, value)} if job.command != "merge" else {}
    ),
    "flash_attn": lambda value, job: {"attn_implementation": _ATTENTION.get(value, value)},
    "fp16": lambda value, job: "use dtype: fp16 is not supported" if value else {},
    "generation_batch_size": lambda value, job: {"raft_batch_size": value / job.settings.get("num_generations", 8)},
    "generation_batches": _generation_batches,
    "load_best_model_at_end": _best_model,
    "logging_strategy": _interval_unit,
    "lora_dim": _lora_dim,
    "lora_dropout": _must_be_off_with_ratios("lora_dropout", 0),
    "lora_modules_to_save": _saved_modules,
    "lora_rank": _lora_rank,
    "lora_target": lambda value, job: {"lora_target_modules": "all-linear" if value == "all" else value},
    "loss_type": _loss_type,
    "mask_history": _mask_if(True, "last_response"),
    "max_samples": _max_samples,
    "model_name_or_path": _initial_model,
    "modules_to_save": _saved_modules,
    "neat_packing": lambda value, job: {"packing": True} if _is_on(value) else {},
    "new_special_tokens": _new_tokens,
    "num_collect_steps": lambda value, job: (  # the rule of experience_batch_size (default 8) reads this key
        {} if "experience_batch_size" in job.settings else _experience_batch_size(8, job)
    ),
    "num_train_epochs": _num_train_epochs,
    "num_warmup_steps": _warmup_steps,
    "optim": lambda value, job: {} if "adamw" in value else "the optimizer is AdamW",
    "output_min_length": lambda value, job: {"output_max_length_from": value},  # a key of LMFlow
    "packing": _packing,
    "packing_strategy": lambda value, job: {} if value in ("bfd", "bfd_split") else "texts are packed as by bfd_split",
    "per_device_generation_batch_size": lambda value, job: (  # the rule of generation_batches (default 1) reads it
        {} if "generation_batches" in job.settings else _generation_batches(1, job)
    ),
    "plugin": _plugin,
    "ppo_buffer_size": _ppo_buffer_size,
    "ptx_coef": lambda value, job: {"replay_coef": value} if value else {},
    "quantization_bit": lambda value, job: {f"load_in_{value}bit": True} if value else {},
    "remote_rm_url": _other_scorer,
    "report_to": _trackers,
    "resume_from_checkpoint": lambda value, job: {"resume": "true"} if value else {},
    "reward_funcs": _reward_funcs,
    "reward_model": _reward_model,
    "reward_model_plugin": _other_scorer,
    "rm_pretrain": lambda value, job: {} if "rm_checkpoint_path" in job.settings else {"reward_model_or_path": value},
    "rope_scaling": _rope_scaling,
    "save_aggregated_lora": lambda value, job: "run raft merge afterwards" if value else {},
    "save_strategy": _save_strategy,
    "simpo_gamma": lambda value, job: {"simpo_gamma": value} if job.settings.get("pref_loss") == "simpo" else {},
    "stage": _stage,
    "top_k": _must_be_off_with_ratios("top_k", 0),
    "top_p": _must_be_off_with_ratios("top_p", 1),
    "torch_dtype": lambda value, job: {"dtype": _DTYPES.get(value, value)},
    "total_episodes": _total_episodes,
    "train_on_prompt": _mask_if(True, "all"),
    "trainable_token_indices": _embedding_rows_reason,
    "use_flash_attention": lambda value, job: {"attn_implementation": _ATTENTION.get(bool(value), "auto")},
    "use_vllm": lambda value, job: {"rollout_backend": "vllm"} if value else {},
    "use_wandb": lambda value, job: {"report_to": ["wandb"]} if value else {},
    "val_size": lambda value, job: (
        {"validation_split_percentage": 100 * value} if value < 1 else "set validation_split_percentage"
    ),
    "warmup_steps": _warmup_steps,
    "zero_stage": _zero_stage("deepspeed"),
}

_KEYS_BY_REASON = {
    "the command decides": "do_train do_eval do_predict reward_model_type",
    "responses end at EOS": "stop_token",
    "dropout is off by default": "disable_dropout disable_actor_dropout disable_critic_dropout "
    "actor_dropout critic_dropout",
    "the tokenizer decides about padding": "num_padding_at_beginning",
    "curves are always drawn": "plot_loss",
    "the tokenizer's own chat template is used": "template conversation_template",
    "there is no cache of processed data": "overwrite_cache",
    "one process is enough": "preprocessing_num_workers dataset_num_proc dataloader_num_workers",
    "evaluation uses per_device_train_batch_size": "per_device_eval_batch_size",
    "responses are always trained alone": "mask_prompt",
    "the embeddings grow when tokens are added": "resize_vocab",
    "raft push uploads a run": "push_to_hub hub_model_id hub_private_repo hub_strategy",
    "the run has the name of its directory": "run_name exp_id",
    "here it would delete the run in output_dir": "overwrite_output_dir",
    "models are saved as safetensors": "export_size export_device export_legacy_format",
    "scoring halves a batch that does not fit": "local_rollout_forward_batch_size",
    "it has no effect here": "save_only_model remove_unused_columns lora_task_type use_accelerator "
    "log_level gradient_checkpointing_kwargs local_rank",
    "TensorBoard's files are in the run directory": "tensorboard_path",
    "each stage trains a new adapter": "resume_lora_training create_new_adapter",
}
NOT_NEEDED = {name: reason for reason, names in _KEYS_BY_REASON.items() for name in names.split()}
"""Keys that have no counterpart because nothing is missing, with the reason."""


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
"""By flag, its names in other tools. If several flags list a name, it means the first flag that the command has."""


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
