# Questions about a database, answered by SQL queries. rule:sql runs them and compares their rows (docs/checkers.md).
# bash scripts/run_raft_align.sh --config raft:sql
# --benchmark raft:unseen_patterns also measures kinds of questions that training never sees.
model_name_or_path: HuggingFaceTB/SmolLM2-360M-Instruct
dataset_path: raft:sql_questions
eval_dataset_path: raft:held_out_sql_questions
system: >-
  The database has the tables products(name, category, price, stock) and stores(name, city, staff, revenue).
  Answer with one SQL query only.
reward: ["rule:sql,database=raft:shop"]
discard_unfinished: true
use_lora: true
num_raft_iteration: 5
raft_batch_size: 48
num_samples_per_prompt: 4
output_max_length: 26
temperature: 0.85
num_train_epochs: 1
per_device_train_batch_size: 4
learning_rate: 5.0e-4
kl_num_responses: 0
drift_false_alarms: 0.0 # no drift watch: no wording can make a wrong query correct
eval_temperature: 0.0 # greedy
eval_every_n_iterations: 0
save_every_n_iterations: 3
