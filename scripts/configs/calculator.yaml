# The default model learns to call a calculator and to answer with its result (docs/tools.md).
# bash scripts/run_raft_align.sh --config raft:calculator
dataset_path: raft:calculations
eval_dataset_path: raft:held_out_calculations
tools: [raft.examples.calculator]
sampling_examples: raft:calculator_examples # training rows and held-out prompts have none
max_turns: 2
reward: ["raft.rewards.arithmetic:correct"]
discard_below: 1.0
discard_unfinished: true
num_raft_iteration: 3
raft_batch_size: 32
num_samples_per_prompt: 2
output_max_length: 128
temperature: 0.7
learning_rate: 5.0e-5
num_train_epochs: 2
per_device_train_batch_size: 8
eval_temperature: 0.0
eval_every_n_iterations: 0
save_every_n_iterations: 3
drift_false_alarms: 0.0
