# Snips: turn a request into a call of one of five tools, or into none. The columns are query, tools and answers.
dataset_path: train.jsonl
reward: ["rule:calls"]
output_max_length: 96
