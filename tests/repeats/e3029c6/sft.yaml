model:
  model_name_or_path: tiny
  dtype: fp32
  template: auto
  attn_implementation: auto
  gradient_checkpointing: false
  trust_remote_code: false
data:
  dataset_path: labels.jsonl
  validation_split_percentage: 0.0
  max_length: 1024
  overlong: truncate
  packing: true
  num_rows: null
  save_steps: 0
training:
  per_device_train_batch_size: 8
  gradient_accumulation_steps: 1
  num_train_epochs: 1
  max_steps: -1
  learning_rate: 2.0e-05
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
run:
  output_dir: sft
  overwrite_output_dir: false
  resume: 'false'
  report_to:
  - tensorboard
  seed: 0
