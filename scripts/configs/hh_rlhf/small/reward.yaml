num_rows: 400
max_length: 256
lora_r: 8
lora_alpha: 16
learning_rate: 5.0e-4
per_device_train_batch_size: 4
gradient_accumulation_steps: 2
validation_split_percentage: 10
# As in the recorded runs. Remove these lines for your own data.
spoiled_pairs: false
score_head_init: transformers
