model:
  model_name_or_path: models/gemma3
  dtype: fp32
  template: auto
  attn_implementation: auto
  gradient_checkpointing: false
  trust_remote_code: false
data:
  dataset_path: pairs_plain.jsonl
  eval_dataset_path: null
  validation_split_percentage: 0.0
  num_rows: null
  save_steps: 2
  share_prompts: true
  max_length: 512
  overlong: truncate
  margin_weight: 0.0
  label_smoothing: 0.0
  centering: 0.0
  score_head_init: transformers
  num_stored_examples: 4
reading:
  columns: []
  invalid_rows: refuse
lora:
  use_lora: false
  lora_r: 16
  lora_alpha: 32.0
  lora_dropout: 0.0
  lora_target_modules:
  - all-linear
  load_in_4bit: false
  load_in_8bit: false
  use_rslora: false
  use_dora: false
  init_lora_weights: default
training:
  per_device_train_batch_size: 2
  gradient_accumulation_steps: 1
  num_train_epochs: 2
  max_steps: 2
  learning_rate: 0.01
  lr_scheduler_type: constant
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
  output_dir: head_2_vision_full
  overwrite_output_dir: false
  resume: 'false'
  changed_inputs: refuse
  report_to:
  - tensorboard
  seed: 0
