"""The values that the covering runs give to the flags of each trainer, and the pairs of them that are refused."""

from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from functools import cache
from itertools import product

from raft.algorithms.loop.algorithm_config import NEEDS
from raft.cli.commands import COMMANDS
from raft.cli.schema import schema_of
from raft.core.flags import Flag
from tests.pairs.covering import Pair, Row, Setting, Space

TRAINERS = ("sft", "reward", "dpo", "align", "ppo")
SEED = 0
UNSET = "unset"

# A key is a flag, or "TRAINERS:flag" for some trainers only. A text is tried in addition to leaving the flag unset.
# A tuple has all values, the plainest first. Switches and flags with choices need no entry. runs.py writes the files.
VALUES: dict[str, str | tuple[str, ...]] = {
    # model
    "sft reward dpo:model_name_or_path": ("chat", "base", "tuned"),
    "align ppo:model_name_or_path": ("chat", "untied", "tuned"),  # the responses of base never end
    "attn_implementation": "eager",
    "chat_template_kwargs": """'{"enable_thinking": false}'""",
    "add_tokens": "<pet>",
    "rope_scaling": "yarn:2",
    "lora_r": "2",
    "lora_alpha": "4",
    "lora_dropout": "0.1",
    "lora_target_modules": "q_proj,down_proj",
    # data
    "sft:dataset_path": ("chats.jsonl", "texts.jsonl"),
    "reward dpo:dataset_path": ("pairs.jsonl",),
    "align ppo:dataset_path": ("prompts.jsonl",),
    "sft:eval_dataset_path": "held_chats.jsonl",
    "reward dpo:eval_dataset_path": "held_pairs.jsonl",
    "align ppo:eval_dataset_path": "held_prompts.jsonl",
    "validation_split_percentage": ("25", "0"),
    "num_rows": "7",
    "max_length": "128",
    "columns": "prompt=question",
    "encoding": "windows-1252",
    "prompt_template": "'{question}?'",
    "sql_schema": "shop.db",
    "system": "Hello",
    # training
    "per_device_train_batch_size": ("4", "3"),
    "gradient_accumulation_steps": "2",
    "num_train_epochs": ("1", "2"),
    "sft reward dpo:max_steps": "2",
    "align ppo:max_steps": "5",
    "max_minutes": "600",
    "learning_rate": "1e-4",
    "warmup_ratio": "0.5",
    "weight_decay": "0.1",
    "adam_beta1": "0.5",
    "adam_beta2": "0.9",
    "adam_epsilon": "1e-4",
    "max_grad_norm": "0",
    "eval_steps": "2",
    "seed": "1",
    # losses
    "kl_loss_coefficient": (UNSET, "0", "0.1"),
    "margin_weight": "0.5",
    "label_smoothing": "0.2",
    "centering": "0.1",
    "num_stored_examples": "0",
    "beta": "0.5",
    "simpo_gamma": "0.5",
    "sft_coef": "0.5",
    "algorithm": (*NEEDS, "raft,grpo", "raft++,online-dpo"),
    "updates_per_iteration": "2",
    "clip_low": "0.1",
    "clip_high": "0.3",
    "entropy_coefficient": "0.01",
    "switch_when": "1",
    "switch_learning_rate": "2e-4",
    "switch_temperature": "0.8",
    "kl_budget": "0.5",
    "kl_coefficient": ("0", "0.1"),
    "update_reference_every_n_iterations": "0",
    "target_step": "2",
    "replay_dataset_path": "other_chats.jsonl",
    "replay_coef": "0.5",
    # sampling and selection
    "num_raft_iteration": ("2",),
    "raft_batch_size": ("3", "2"),
    "num_samples_per_prompt": ("4", UNSET),
    "top_reward_percentage": "0.25",
    "keep_per_prompt": (UNSET, "2", "all"),
    "skip_solved": "pass_rates.jsonl",
    "temperature": "1.3",
    "top_p": "0.9",
    "top_k": "20",
    "dpo:output_max_length": ("6", "12"),
    "align ppo:output_max_length": ("8", "48"),
    "output_min_length": "3",
    "output_max_length_from": "4",
    "prompt_max_length": ("600", "500"),
    "stop": "z",
    "inference_batch_size_per_device": "7",
    "max_samples_per_prompt": "8",
    "target_quantile": "0.5",
    "tools": "own.py:now",
    "environment": "own.py:Parity",
    "reply": "own.py:again",
    "max_turns": "1",
    "sampling_system": "Bread",
    "sampling_examples": "examples.jsonl",
    "candidates": (UNSET, "column:answer", "teacher=chat"),
    "candidates_per_prompt": "2",
    "pool_iterations": "2",
    # rewards
    "reward": ("own.py:mixed", "own.py:check,correct=1", "scorer", "adapter own.py:mixed"),
    "reward_combination": "min",
    "reward_weights": "1,0.5",
    "reward_batch_size": "5",
    "missing_eos_penalty": "0.25",
    "discard_regex": "^z",
    "discard_shorter_than": "2",
    "discard_rule": "repetition,n=3,max=0.5",
    "discard_below": "-100",
    # evaluation
    "kl_num_responses": ("2", "0"),
    "export_every_n_iterations": "2",
    "num_eval_prompts": ("2",),
    "eval_every_n_iterations": ("0",),
    # PPO
    "gamma": "0.9",
    "gae_lambda": "1",
    "dual_clip": "3",
    "value_clip": "none",
    "reward_clip": "0.5",
    "kl_target": "1",
    "kl_horizon": "100",
    "kl_limit": "0.001",
    "critic_init_path": (UNSET, "scorer", "adapter", "chat"),
    "critic_learning_rate": "1e-3",
    "critic_weight_decay": "0.1",
    "critic_warmup_ratio": "0.5",
    "critic_deepspeed": (UNSET, "raft:zero2", "raft:zero3"),
    "critic_lora_r": "4",
    "critic_lora_alpha": "8",
    "critic_warmup_iterations": "1",
    # These do not change the result, but the model's layers or the way that its weights are held.
    "deepspeed": (UNSET, "raft:zero2", "raft:zero3"),
    "gradient_checkpointing": "true",
    "micro_batch_tokens": "64",
    "merge_for_sampling": (UNSET, "true", "false"),
    "sampling_weights": "layers",
}

# A flag that declares on_resume="free" changes no sample and no step, and needs no entry here.
EXCLUDED = {
    "it needs vLLM": "rollout_backend vllm_options vllm_importance_sampling_cap vllm_adapter_only",
    "the tiny models have no code of their own": "trust_remote_code",
    "it is another way to name or read a model of --reward": "reward_model_or_path reward_base_model reward_contract",
    "it only measures the model": "eval_temperature eval_samples_per_prompt judge judge_gate judge_samples benchmark "
    "benchmark_rows perplexity_dataset_path perplexity_num_texts",
    "it only chooses best/": "best_min_distinct_2 best_max_kl best_max_length_ratio",
}

# Each word of a key needs each word of its value. A word is "flag" for all values but the first, "flag=A|B", or
# "flag!=A|B", where A and B may have wildcards. "TRAINERS:" limits a rule. A test shows each refusal.
REFUSED_WITHOUT = {
    "load_in_4bit load_in_8bit": "use_lora=true deepspeed!=*3 critic_deepspeed!=*3",
    "load_in_4bit": "load_in_8bit=false",
    "dpo align ppo:init_lora_weights=pissa|olora": "use_lora=false",
    "dpo align:label_smoothing": "loss_type=sigmoid|robust",
    "sft:columns prompt_template": "dataset_path=chats*",
    "rope_scaling": "model_name_or_path!=tuned",
    "simpo_gamma": "loss_type=simpo",
    "align ppo:validation_split_percentage=0": "eval_dataset_path",
    "loss_type beta label_smoothing simpo_gamma sft_coef reference_free update_reference_every_n_iterations": (
        "algorithm=*online-dpo"
    ),
    "updates_per_iteration loss_aggregation clip_low clip_high entropy_coefficient": "algorithm!=raft|online-dpo",
    "kl_loss_coefficient=0.1": "algorithm!=online-dpo",
    "kl_budget": "algorithm=raft",
    "target_step pool_iterations restart_from_initial teacher_thoughts": "algorithm=raft|raft,*",
    "candidates candidates_per_prompt sampling_system sampling_examples": "algorithm=raft|raft,*|online-dpo",
    "switch_when switch_learning_rate switch_temperature": "algorithm=*,*",
    "algorithm=*,*": "switch_when",
    "top_p top_k lora_dropout": "algorithm=raft|online-dpo",
    "keep_per_prompt deduplicate_responses sampling_strategy=until_correct": "algorithm=raft*",
    "keep_per_prompt sampling_strategy=dynamic algorithm=*grpo|*dpo|rloo|*rej": "collection_strategy!=top",
    "max_samples_per_prompt": "sampling_strategy=dynamic|adaptive|until_correct",
    "target_quantile": "sampling_strategy=adaptive",
    "sampling_strategy=until_correct second_try=true discard_wrong=true": "reward=*correct*",
    "sampling_strategy=until_correct": "collection_strategy=local keep_per_prompt=unset deduplicate_responses=false "
    "kl_coefficient=0 reward_normalization=unset|none environment=unset",
    "second_try=true": "algorithm=raft|raft,* tools=unset environment=unset reply=unset "
    "collection_strategy=local sampling_strategy!=dynamic",
    "reward_weights reward_combination": "reward=adapter*",
    "reward_normalization=contract": "reward=scorer",
    "discard_wrong=true": "algorithm=raft*|reinforce",
    "ppo:discard_wrong=true": "missing_eos_penalty",
    "ppo:sampling_strategy=dynamic": "num_samples_per_prompt=4",
    "kl_target": "kl_coefficient",
}
# The settings that a trainer refuses whatever the other flags are.
REFUSED = {
    "ppo": "top_reward_percentage top_p top_k lora_dropout keep_per_prompt deduplicate_responses "
    "sampling_strategy=until_correct",
}
# A third flag lifts these refusals, which no rule on pairs can say. Each text is a further run.
LIFTED = {
    "sft": ["rope_scaling model_name_or_path=tuned use_lora=true"],
    "align": [
        f"discard_wrong=true reward=*correct* missing_eos_penalty algorithm={name}" for name in ("grpo", "online-dpo")
    ],
}
# These are accepted without what they need, but then do nothing. So their pairs count only in runs that have it.
IDLE_WITHOUT = {
    "lora_r lora_alpha lora_dropout lora_target_modules use_rslora use_dora init_lora_weights": "use_lora=true",
    "merge_for_sampling=true critic_lora_r critic_lora_alpha": "use_lora=true",
    "critic_lora_r critic_lora_alpha": "critic_init_path!=adapter",
    "sampling_weights": "deepspeed=*3",
    "pack_conversations": "packing=true",
    "replay_coef replay_mix": "replay_dataset_path",
    "reward_dtype": "reward=scorer|adapter*",
    "candidates_per_prompt teacher_thoughts": "candidates=teacher*",
    "max_turns": "reply",
    "reply": "output_max_length=48",
    "kl_horizon": "kl_target",
}
# Each of these flags has seven values. Only the long tests have all their pairs.
LONG = "lr_scheduler_type critic_lr_scheduler_type"


def _for(trainer: str, table: Mapping[str, str | tuple[str, ...]]) -> Iterator[tuple[str, str | tuple[str, ...]]]:
    for key, entry in table.items():
        trainers, _, rest = key.rpartition(":")
        if not trainers or trainer in trainers.split():
            yield rest, entry


@cache
def flags_of(trainer: str) -> dict[str, Flag]:
    """Return the flags of a trainer without their aliases."""
    config_class, _ = COMMANDS[trainer].load([])
    return {flag.name: flag for flag in schema_of(config_class).flags.values()}


def is_excluded(flag: Flag) -> bool:
    """Whether a flag changes neither the model, nor the data, nor the loss, or cannot run here."""
    return flag.options.on_resume == "free" or flag.name in " ".join(EXCLUDED.values()).split()


@cache
def values_of(trainer: str) -> dict[str, tuple[str, ...]]:
    """Return the values of each flag as they are typed, the plainest first."""
    listed, values = dict(_for(trainer, VALUES)), {}
    for name, flag in flags_of(trainer).items():
        if name in listed:
            entry = listed[name]
            values[name] = (UNSET, entry) if isinstance(entry, str) else entry
        elif (flag.is_switch or flag.choices) and not is_excluded(flag):
            default = UNSET if flag.default in (None, []) else str(flag.default).lower()
            values[name] = tuple(dict.fromkeys([default, *(flag.choices or ("false", "true"))]))
    return values


def flag_in(word: str) -> str:
    """Return the flag that a word of a rule names."""
    return word.partition("=")[0].removesuffix("!")


def selected(trainer: str, words: str) -> list[Setting]:
    """List the settings that the words of a rule stand for."""
    settings = []
    for word in words.split():
        flag, patterns = flag_in(word), word.partition("=")[2]
        values = values_of(trainer).get(flag, ())
        matching = [value for value in values if any(fnmatchcase(value, one) for one in patterns.split("|"))]
        if "!=" in word:
            matching = [value for value in values if value not in matching]
        settings += [(flag, value) for value in (matching if patterns else values[1:])]
    return settings


def pairs_against(trainer: str, rules: Mapping[str, str]) -> list[Pair]:
    """List the pairs of settings that break a rule."""
    pairs: list[Pair] = []
    for words, needs in _for(trainer, rules):
        for need in str(needs).split():
            settings = [(flag_in(need), value) for value in values_of(trainer).get(flag_in(need), ())]
            others = [setting for setting in settings if setting not in selected(trainer, need)]
            pairs += product(selected(trainer, words), others)
    return [*dict.fromkeys(pairs)]


def refused_settings(trainer: str) -> list[Setting]:
    """List the settings that a trainer always refuses."""
    return selected(trainer, REFUSED.get(trainer, ""))


def space_without(trainer: str, pairs: list[Pair]) -> Space:
    """Return the runs that have none of these pairs, and no setting that is always refused."""
    refused = refused_settings(trainer)
    values = {
        flag: [value for value in values if (flag, value) not in refused] for flag, values in values_of(trainer).items()
    }
    return Space(values, [pair for pair in pairs if pair[0] not in refused and pair[1] not in refused])


@cache
def rows_of(trainer: str) -> tuple[list[Row], list[Row]]:
    """Return the runs of every test session, and the further ones of the long tests."""
    refused, idle = pairs_against(trainer, REFUSED_WITHOUT), pairs_against(trainer, IDLE_WITHOUT)
    effective, accepted = space_without(trainer, refused + idle), space_without(trainer, refused)
    rare = [setting for setting in effective.settings if setting[0] in LONG.split()]
    usual = effective.cover(SEED, skipped=rare)
    usual += accepted.cover(SEED, done=usual, skipped=rare)
    long = effective.cover(SEED, done=usual)
    long += accepted.cover(SEED, done=usual + long)
    plain = accepted.plainest() or {}
    return usual + [plain | dict(selected(trainer, words)) for words in LIFTED.get(trainer, ())], long


def refusals_of(trainer: str) -> Iterator[tuple[tuple[Setting, ...], Row]]:
    """Yield each setting or pair that is refused, with the plainest run that has no other reason to be refused."""
    refused = pairs_against(trainer, REFUSED_WITHOUT)
    plain = space_without(trainer, refused).plainest()
    assert plain
    for flag, value in refused_settings(trainer):
        yield ((flag, value),), plain | {flag: value}
    for pair in refused:
        space = space_without(trainer, [other for other in refused if {*other} != {*pair}])
        if {*pair} <= {*space.settings} and (row := space.plainest(*pair)):
            yield pair, row
