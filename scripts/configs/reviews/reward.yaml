# Stage 2 of 3: a LoRA reward model learns to prefer the more favourable of two endings.
# These settings suit only this example. For your own task, start from the commands in README.md.
# bash scripts/run_reward_modeling.sh --config raft:reviews_reward
model_name_or_path: output_models/reviews_sft/final
dataset_path: raft:review_pairs
validation_split_percentage: 25
num_train_epochs: 2
learning_rate: 1.0e-3
output_dir: output_models/reviews_reward
spoiled_pairs: false
score_head_init: transformers
