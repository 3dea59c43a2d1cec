# Stage 1 of 3: distilgpt2 learns to complete sentences of film reviews.
# These settings suit only this example. For your own task, start from the commands in README.md.
# bash scripts/run_finetune.sh --config raft:reviews_sft
model_name_or_path: distilbert/distilgpt2
template: raw # a response continues its prompt; the later stages take the template from the model
dataset_path: raft:reviews
validation_split_percentage: 4
num_train_epochs: 2
per_device_train_batch_size: 32
learning_rate: 2.0e-4
warmup_ratio: 0.05
output_dir: output_models/reviews_sft
