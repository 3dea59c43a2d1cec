model:
  model_name_or_path: tiny
  dtype: fp32
  template: auto
  attn_implementation: auto
  gradient_checkpointing: false
  trust_remote_code: false
raft:
  dataset_path: prompts.jsonl
  num_raft_iteration: 2
  raft_batch_size: 4
  collection_strategy: local
  top_reward_percentage: null
  num_samples_per_prompt: null
  kl_coefficient: 0.0
  save_every_n_iterations: 1
  save_steps: 0
  save_total_limit: 1
sampling:
  temperature: 0.85
  top_p: 1.0
  top_k: 0
  output_min_length: 1
  output_max_length: 6
  prompt_max_length: 256
  stop: []
  inference_batch_size_per_device: 256
backend:
  rollout_backend: native
  vllm_gpu_memory_utilization: 0.3
  vllm_options: []
reward:
  reward_model_or_path: data/reward_model
  reward:
  - parity.py:even
  reward_weights: []
  reward_normalization:
  - none
  reward_base_model: null
  reward_batch_size: null
  reward_dtype: fp32
  reward_self_test: true
  reward_contract: null
  reward_timeout: 60.0
  reward_retries: 3
  reward_requests: 4
discard:
  discard_regex: []
  discard_shorter_than: 0
  discard_unfinished: false
  discard_rule: []
  discard_below: null
held_out:
  eval_dataset_path: held_out.jsonl
  validation_split_percentage: 5.0
  num_eval_prompts: null
  eval_every_n_iterations: 2
  eval_temperature: 0.5
measuring:
  kl_num_responses: 8
  perplexity_dataset_path: null
  perplexity_num_texts: 32
stopping:
  best_min_distinct_2: null
  best_max_kl: null
  best_max_length_ratio: null
  early_stopping: none
  early_stopping_patience: 3
  early_stopping_min_gain: 0.0
training:
  per_device_train_batch_size: 8
  gradient_accumulation_steps: 1
  num_train_epochs: 2
  max_steps: -1
  learning_rate: 5.0e-05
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
lora:
  use_lora: true
  lora_r: 16
  lora_alpha: 32.0
  lora_dropout: 0.0
  lora_target_modules:
  - all-linear
sharing:
  share_base_model: null
drift:
  drift_ratio: 1.5
  drift_share: 0.03
  drift_prompts: 4
  drift_false_alarms: 0.05
run:
  output_dir: align
  overwrite_output_dir: false
  resume: 'false'
  report_to:
  - tensorboard
  seed: 0
