# Answers to everyday requests, ranked by two reward models (benchmarks/examples.md).
# bash scripts/run_raft_align.sh --config scripts/configs/assistant.yaml
dataset_path: raft:prompts
eval_dataset_path: raft:held_out_prompts
system: You are a helpful assistant. Answer in one short sentence.
output_max_length: 40
raft_batch_size: 16
num_samples_per_prompt: 4
temperature: 1.0
# Human preferences, and whether a text answers the question. The sum needs a common scale.
reward: ["helpful=raft:helpful", "relevance=cross-encoder/ms-marco-MiniLM-L6-v2,template=pair"]
reward_normalization: [batch]
# Judges have no influence on the run: a reward model that was trained on other pairs, and the fractions of responses
# that refuse, or only repeat the question.
judge: ["helpful_judge=raft:helpful_judge", "refusals=rule:refusal", "echoes=rule:echo"]
discard_unfinished: true # train on complete responses only,
discard_rule: ["echo,max=0.5"] # and not on those that mostly repeat the question, which the cross-encoder overrates
learning_rate: 1.0e-4
eval_every_n_iterations: 3
