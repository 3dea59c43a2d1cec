# RAFT on Qwen2.5-Math-1.5B, with the settings of RLHFlow/Minimal-RL (arXiv 2504.11343).
# For eight GPUs. We have not run it at this size: see docs/recipes.md.
# bash scripts/run_raft_align.sh --nproc 8 --config raft:minimal_rl_raft
algorithm: raft
model_name_or_path: Qwen/Qwen2.5-Math-1.5B
dataset_path: ScaleML-RLHF/numina_math::train
eval_dataset_path: HuggingFaceH4/MATH-500::test

# The authors' prompt asks for a box, and only a marked answer counts.
system: Please reason step by step, and put your final answer within \boxed{}.
prompt_template: "{problem} Let's think step by step and output the final answer within \\boxed{}."
reward: ["rule:math,marked=true"]

# Samples
num_raft_iteration: 300 # the authors make one pass over the problems; their curves end at 300
raft_batch_size: 1024
num_samples_per_prompt: 4
keep_per_prompt: all # every correct response
second_try: false # as published
temperature: 1.0
prompt_max_length: 1024
output_max_length: 3072

# Evaluation
num_eval_prompts: null # all 500
eval_every_n_iterations: 5
eval_temperature: 0.0

# Training
kl_loss_coefficient: 0.0 # as published, without the anchor
loss_distribution: model # the published loss, also at another temperature
num_train_epochs: 1
learning_rate: 1.0e-6
lr_scheduler_type: constant
weight_decay: 0.01
# A step has 8 x 8 responses on each of eight GPUs. If half of all are correct, that makes the authors' four steps.
gradient_accumulation_steps: 8
