# Word problems with the columns question and answer, as in SVAMP and GSM8K.
dataset_path: train.jsonl
reward: [rule:math]
output_max_length: 192
