model:
  model_name_or_path: tiny
  dtype: fp32
  template: auto
  attn_implementation: auto
  gradient_checkpointing: false
  trust_remote_code: false
data:
  dataset_path: pairs.jsonl
  validation_split_percentage: 10.0
  max_length: 512
  overlong: truncate
  margin_weight: 0.0
  label_smoothing: 0.0
  centering: 0.0
  score_head_init: transformers
  share_prompts: true
  num_rows: null
  num_stored_examples: 4
  save_steps: 0
lora:
  use_lora: false
  lora_r: 16
  lora_alpha: 32.0
  lora_dropout: 0.0
  lora_target_modules:
  - all-linear
training:
  per_device_train_batch_size: 8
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
run:
  output_dir: reward
  overwrite_output_dir: false
  resume: 'false'
  report_to:
  - tensorboard
  seed: 0
