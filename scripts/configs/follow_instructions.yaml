# Requests with instructions such as "Use no commas", which rule:instructions verifies (docs/checkers.md).
# pip install -e '.[instructions]' && bash scripts/run_raft_align.sh --config raft:follow_instructions
model_name_or_path: HuggingFaceTB/SmolLM2-360M-Instruct
dataset_path: raft:instructions
reward: ["rule:instructions"]
discard_unfinished: true
use_lora: true
num_raft_iteration: 5
raft_batch_size: 64
num_samples_per_prompt: 8
output_max_length: 96
learning_rate: 5.0e-4
eval_temperature: 0.0 # greedy
