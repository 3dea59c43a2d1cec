"""Names of our flags in other tools, for the hint after an unknown flag.

The tables in docs/migration.md say where a meaning differs.
"""

from __future__ import annotations

from collections.abc import Container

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
"""One name can mean several flags: the command has only one of them."""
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
    return next((tool for tool, own in _KEYS_OF_TOOLS.items() if any(key in keys for key in own.split())), None)


def resolve_alias(name: str, flags: Container[str]) -> str | None:
    """Return the flag that another tool calls ``name``, or None if there is none among ``flags``."""
    names = NAMES_ELSEWHERE.items()
    return next((flag for flag, aliases in names if flag in flags and name in aliases.split()), None)
