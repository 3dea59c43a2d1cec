# A small model learns to turn requests into function calls, and to decline what no tool can do (docs/calls.md).
# For your own requests, add --dataset_path FILE. The same file and config work with raft sft.
# bash scripts/run_raft_align.sh --config raft:calls
model_name_or_path: ibm-granite/granite-4.0-350m
dataset_path: raft:requests
reward: ["rule:calls"]
use_lora: true
eval_temperature: 0.0 # greedy
