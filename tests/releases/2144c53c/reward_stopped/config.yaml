model:
  model_name_or_path: tiny
  dtype: fp32
  template: auto
  attn_implementation: auto
  gradient_checkpointing: null
  trust_remote_code: false
  chat_template_kwargs: null
data:
  dataset_path: pairs.jsonl
  eval_dataset_path: null
  validation_split_percentage: 25.0
  num_rows: null
  save_steps: 0
  export_steps: 0
  check_memory: true
  share_prompts: true
  max_length: 512
  overlong: truncate
  margin_weight: 0.0
  label_smoothing: 0.0
  centering: 0.0
  score_head_init: fitted
  num_stored_examples: 4
  spoiled_pairs: auto
reading:
  columns: []
  invalid_rows: refuse
  encoding: null
  prompt_template: null
  reference_columns: []
  sql_schema: null
  system: null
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
  learning_rate: 0.0003
  lr_scheduler_type: cosine
  warmup_ratio: 0.03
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
run:
  output_dir: reward_stopped
  overwrite_output_dir: false
  resume: 'false'
  changed_inputs: refuse
  report_to:
  - tensorboard
  seed: 0
  ddp_timeout: 3600
  origins: chosen model_name_or_path=f8a9fb55 dtype=b8710c8f dataset_path=60c0f5e4 validation_split_percentage=7418f1cd
    use_lora=5dcee3b3 lora_r=f570d16c lora_target_modules=26bf0e9a per_device_train_batch_size=f570d16c; derived
    score_head_init=5384f0ac
  skip: []
stopping:
  max_minutes: null
  save_every_minutes: null
  early_stopping: none
  early_stopping_patience: 3
  early_stopping_min_gain: 0.0
  save_total_limit: 1
