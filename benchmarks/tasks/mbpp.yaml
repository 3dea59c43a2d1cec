# MBPP: write a Python function that passes the tests in test_list. The first test shows the function's name.
dataset_path: train.jsonl
prompt_template: "{text}\nIt must pass this test: {test_list.0}"
columns: [response=code]
system: Answer with Python code only.
reward: [rule:code]
output_max_length: 160
