# Questions about a database. The data has the rows that each query must return, but no query, so SFT has nothing to
# train on. rule:sql runs the model's queries and compares their rows (docs/checkers.md).
# Apart from LoRA and the length of the run, this file has no training setting, so you can copy it for any task.
# bash scripts/run_raft_align.sh --config raft:sql_from_rows
model_name_or_path: HuggingFaceTB/SmolLM2-360M-Instruct
dataset_path: raft:sql_rows
eval_dataset_path: raft:held_out_sql_rows
system: >-
  The database has the tables products(name, category, price, stock) and stores(name, city, staff, revenue).
  Answer with one SQL query only.
reward: ["rule:sql,database=raft:shop"]
use_lora: true
num_raft_iteration: 6
output_max_length: 26
eval_temperature: 0.0 # greedy
eval_every_n_iterations: 0 # only before and after training
