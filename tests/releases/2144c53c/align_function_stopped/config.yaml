model:
  model_name_or_path: tiny
  dtype: fp32
  template: auto
  attn_implementation: auto
  gradient_checkpointing: null
  trust_remote_code: false
  chat_template_kwargs: null
raft:
  dataset_path: alike.jsonl
  num_raft_iteration: 3
  raft_batch_size: 4
  collection_strategy: local
  top_reward_percentage: null
  num_samples_per_prompt: 4
  deduplicate_responses: false
  kl_coefficient: 0.0
  missing_eos_penalty: 0.0
  save_every_n_iterations: null
  save_steps: 0
  save_total_limit: 1
  keep_per_prompt: '1'
  export_every_n_iterations: 0
  save_every_minutes: null
  write_in_background: null
  skip_solved: null
  max_minutes: null
  loss_distribution: model
reading:
  columns: []
  invalid_rows: refuse
  encoding: null
  prompt_template: null
  reference_columns: []
  sql_schema: null
sampling:
  system: null
  temperature: 0.85
  top_p: 1.0
  top_k: 0
  output_min_length: 1
  output_max_length: 8
  output_max_length_from: null
  prompt_max_length: 256
  stop:
  - e
  - t
  inference_batch_size_per_device: 256
rounds:
  sampling_strategy: fixed
  max_samples_per_prompt: null
  target_quantile: 0.75
backend:
  rollout_backend: native
  sampling_weights: auto
  vllm_gpu_memory_utilization: null
  vllm_tensor_parallel_size: 1
  vllm_options: []
  vllm_importance_sampling_cap: 2.0
  merge_for_sampling: 'false'
  vllm_adapter_only: false
reward:
  reward_model_or_path: raft:helpful
  reward:
  - my_rewards.py:rare
  reward_combination: sum
  reward_weights: []
  reward_normalization: null
  reward_base_model: null
  reward_batch_size: null
  reward_dtype: fp32
  reward_self_test: true
  reward_contract: null
  reward_timeout: 60.0
  reward_retries: null
  reward_requests: 4
discard:
  discard_regex: []
  discard_shorter_than: 0
  discard_unfinished: null
  discard_rule: []
  discard_below: null
  discard_wrong: null
held_out:
  eval_dataset_path: null
  validation_split_percentage: 25.0
  num_eval_prompts: 512
  eval_every_n_iterations: 3
  eval_temperature: 0.5
  judge: []
  judge_gate: null
  judge_samples: false
  group_by: null
  eval_samples_per_prompt: 1
  benchmark: []
  benchmark_rows: 200
measuring:
  kl_num_responses: 4
  perplexity_dataset_path: null
  perplexity_num_texts: 32
stopping:
  best_min_distinct_2: null
  best_max_kl: null
  best_max_length_ratio: null
  early_stopping: none
  early_stopping_patience: 3
  early_stopping_min_gain: 0.0
lora:
  use_lora: true
  lora_r: 2
  lora_alpha: 32.0
  lora_dropout: 0.0
  lora_target_modules:
  - q_proj
  - v_proj
  load_in_4bit: false
  load_in_8bit: false
  use_rslora: false
  use_dora: false
  init_lora_weights: default
training:
  per_device_train_batch_size: 2
  gradient_accumulation_steps: 1
  num_train_epochs: 1
  max_steps: -1
  learning_rate: 0.0006
  lr_scheduler_type: linear
  warmup_ratio: 0.0
  weight_decay: 0.0
  adam_beta1: 0.9
  adam_beta2: 0.999
  adam_epsilon: 1.0e-08
  max_grad_norm: 1.0
  nonfinite_steps: stop
  max_nonfinite_steps: 5
  deepspeed: null
  logging_steps: 1
  eval_steps: 0
  export_rounding: auto
  micro_batch_tokens: null
replay:
  replay_dataset_path: null
  replay_coef: 0.1
  replay_mix: add
sharing:
  share_base_model: null
  offload_reference_model: false
  offload_reward_model: false
  check_memory: true
drift:
  drift_ratio: 1.5
  drift_share: 0.03
  drift_prompts: 4
  drift_false_alarms: 0.05
run:
  output_dir: align_function_stopped
  overwrite_output_dir: false
  resume: 'false'
  changed_inputs: refuse
  report_to:
  - tensorboard
  seed: 4
  ddp_timeout: 3600
  origins: chosen model_name_or_path=f8a9fb55 dtype=b8710c8f dataset_path=865ed5f6 num_raft_iteration=f4b2bb5b raft_batch_size=f1fdadde
    output_max_length=f8e754ba stop=c6527100 reward=bd9821bd validation_split_percentage=7418f1cd use_lora=5dcee3b3
    lora_r=f570d16c lora_target_modules=26bf0e9a per_device_train_batch_size=f570d16c seed=f1fdadde; derived num_samples_per_prompt=f1fdadde
    loss_distribution=ae64dc2b temperature=a290348f inference_batch_size_per_device=d70eb4ca rollout_backend=29309f8c
    merge_for_sampling=774edeed reward_dtype=b8710c8f eval_dataset_path=dfa2aff1 eval_every_n_iterations=f4b2bb5b
    kl_num_responses=f1fdadde num_train_epochs=f7366f35 learning_rate=0ff58930 target_step=f1fdadde
  skip: []
acting:
  tools: []
  environment: []
  reply: null
  max_turns: 4
  tool_timeout: 30.0
algorithm:
  algorithm: raft
  updates_per_iteration: null
  loss_aggregation: null
  clip_low: 0.2
  clip_high: 0.2
  kl_loss_coefficient: 0.0
  entropy_coefficient: 0.0
  switch_when: null
  switch_learning_rate: null
  switch_temperature: null
  kl_budget: 0.0
dpo:
  loss_type: sigmoid
  beta: null
  label_smoothing: null
  simpo_gamma: null
  sft_coef: 0.0
  reference_free: false
  update_reference_every_n_iterations: 1
guidance:
  sampling_system: null
  sampling_examples: null
pool:
  candidates: []
  candidates_per_prompt: 1
  teacher_thoughts: null
  pool_iterations: 1
  restart_from_initial: false
  second_try: auto
step:
  target_step: 4.0
