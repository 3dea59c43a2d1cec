# The paper's settings for LLaMA-7B on HH-RLHF (arXiv 2304.06767): b=2048, K=32, lambda=1.0, two epochs per iteration,
# lr 2e-5 with linear decay, prompts up to 256 tokens, 128 new tokens. The paper repeats until the reward plateaus; the
# number of iterations, batch sizes and ZeRO stage are ours. Set your own models and data.
# Untested; planned for eight GPUs of 48 GB, as in the paper.
# bash scripts/run_raft_align.sh --nproc 8 --config scripts/configs/paper_hh_llama7b.yaml
reward_model_or_path: my-reward-model
dataset_path: Anthropic/hh-rlhf
eval_dataset_path: null
num_eval_prompts: 2048
num_raft_iteration: 10
raft_batch_size: 2048
num_samples_per_prompt: 32
collection_strategy: local
temperature: 1.0
prompt_max_length: 256
output_max_length: 128
kl_loss_coefficient: 0.0 # as published, without the anchor
loss_distribution: model # the published loss, also at another temperature
num_train_epochs: 2
learning_rate: 2.0e-5
lr_scheduler_type: linear
per_device_train_batch_size: 8
gradient_accumulation_steps: 4
gradient_checkpointing: true
deepspeed: raft:zero2
offload_reward_model: true # it is on the GPUs only while it scores
