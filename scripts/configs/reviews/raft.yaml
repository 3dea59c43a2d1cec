# Stage 3 of 3: RAFT against that reward model, watched by a sentiment classifier.
# These settings suit only this example. For your own task, start from the commands in README.md.
# bash scripts/run_raft_align.sh --config raft:reviews_raft
model_name_or_path: output_models/reviews_sft/final
reward_model_or_path: output_models/reviews_reward/final
judge: ["sentiment=distilbert/distilbert-base-uncased-finetuned-sst-2-english,label=POSITIVE,function_to_apply=softmax"]
dataset_path: raft:openings
eval_dataset_path: raft:held_out_openings
discard_regex: ['(?i)\b(\w{4,})\b.*\b\1\b'] # a repeated word: the reward model likes "a fine, fine film"
discard_unfinished: true
num_raft_iteration: 3
raft_batch_size: 64
num_samples_per_prompt: 4
output_max_length: 24
temperature: 0.8
top_k: 40
num_train_epochs: 1
per_device_train_batch_size: 16
learning_rate: 4.0e-5
eval_temperature: 0.8
eval_every_n_iterations: 0
save_every_n_iterations: 3
output_dir: output_models/reviews_raft
