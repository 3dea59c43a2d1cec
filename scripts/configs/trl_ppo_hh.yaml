# PPO as the RAFT experiments ran it with TRL 0.4, for comparison: LLaMA-7B on HH-RLHF.
# Untested; planned for eight GPUs of 40 GB.
# bash scripts/run_ppo.sh --nproc 8 --config scripts/configs/trl_ppo_hh.yaml --output_dir output_models/ppo_hh
# Set your own fine-tuned model. The reward model may have another tokenizer.
model_name_or_path: my-llama-7b-sft
reward_model_or_path: weqweasdas/hh_rlhf_rm_open_llama_3b
dataset_path: Anthropic/hh-rlhf
eval_dataset_path: null
num_eval_prompts: 512
template: human_assistant

# Samples
raft_batch_size: 256 # batch_size
num_raft_iteration: 320 # one pass over 82,147 prompts
prompt_max_length: 256
output_max_length_from: 64 # LengthSampler(64, 128)
output_max_length: 128
temperature: 1.0
stop: ["###Human"] # responses were truncated there after sampling, and EOS was disabled; here both end a response
discard_regex: ["#"] # also removes markdown headings; a narrower rule is '#\s*$'

# Optimization
use_lora: true
lora_r: 16
lora_alpha: 32
lora_dropout: 0.0 # 0.05 there, which changes the probability ratios
per_device_train_batch_size: 3 # mini_batch_size
num_train_epochs: 4 # ppo_epochs
learning_rate: 1.0e-5
critic_learning_rate: 1.0e-5 # there a value head on the policy, with vf_coef 0.1
lr_scheduler_type: constant
adam_epsilon: 1.0e-8
kl_coefficient: 0.001 # init_kl_coef
kl_target: 6.0 # target of adap_kl_ctrl
kl_horizon: 10000
scale_rewards: false
gradient_checkpointing: true
seed: 8888

# That run reached a KL of 500 to 600 nats per response.
kl_limit: 200.0
on_kl_limit: warn
