# IFEval: follow instructions that a program can verify. It has no training rows, so training uses included prompts.
dataset_path: raft:instructions
reward: [rule:instructions]
output_max_length: 320
