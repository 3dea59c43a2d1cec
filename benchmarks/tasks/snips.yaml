# Snips: turn a request into a call of one of five tools, or into none. The columns are query, tools and answers.
dataset_path: train.jsonl
reward: ["benchmarks.tasks.rewards:same_calls,correct=1"]
output_max_length: 64
