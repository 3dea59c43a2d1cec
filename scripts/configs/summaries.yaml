# One-sentence summaries of short texts, ranked by a checklist of their points (docs/results.md).
# bash scripts/run_raft_align.sh --config raft:summaries
dataset_path: raft:texts
eval_dataset_path: raft:held_out_texts
reward: ["raft.examples.summary:conveys"]
discard_unfinished: true
discard_below: 0.35 # the main point alone scores about 0.6, any other 0.2
num_raft_iteration: 11
raft_batch_size: 32
num_samples_per_prompt: 8
output_max_length: 40
temperature: 0.95
top_k: 6
num_train_epochs: 1
per_device_train_batch_size: 4
learning_rate: 4.0e-5
kl_num_responses: 0
drift_false_alarms: 0.0 # no drift watch: words such as "and" are meant to spread
eval_temperature: 0.0
eval_every_n_iterations: 0
save_every_n_iterations: 4
