# WikiSQL from results alone: the rows have a question, a schema, a database and the expected rows, but no query.
dataset_path: train.jsonl
system: Answer with one SQL query only.
prompt_template: "{schema}\n{question}"
reward: [rule:sql]
output_max_length: 48
