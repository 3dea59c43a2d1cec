# Requests with instructions such as "Use no commas", which rule:instructions verifies (docs/checkers.md).
# bash scripts/run_raft_align.sh --config raft:follow_instructions
model_name_or_path: HuggingFaceTB/SmolLM2-360M-Instruct
dataset_path: raft:instructions
# "." has no commas either, so penalties lower the reward of a near-empty response, a copy of the prompt and a loop.
# With n=5, "My answer is yes." is not a copy. No rule checks the topic: add a reward model for that.
reward: ["rule:instructions", "rule:length,min=2,unit=words", "rule:echo,n=5", "rule:repetition,n=4,max=0.5"]
discard_rule: ["length,min=2,unit=words", "echo,n=5", "repetition,n=4,max=0.5"] # even if it is the best response
discard_unfinished: true
use_lora: true
num_raft_iteration: 5
raft_batch_size: 64
num_samples_per_prompt: 8
output_max_length: 96
learning_rate: 5.0e-4
kl_loss_coefficient: 0.0 # this example has not been measured with the anchor
eval_temperature: 0.0 # greedy
