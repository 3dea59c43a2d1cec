# LLaMA-Factory's examples/train_lora/llama3_lora_ppo.yaml, its settings in the same order.
# Untested; planned for one GPU of 40 GB.
# bash scripts/run_ppo.sh --config scripts/configs/llama_factory_ppo.yaml
model_name_or_path: meta-llama/Meta-Llama-3-8B-Instruct
reward_model_or_path: saves/llama3-8b/lora/reward # reward_model: an adapter with a score head, from raft reward
trust_remote_code: false # true there; Llama 3 brings no code

# stage: ppo and do_train are the command
use_lora: true # finetuning_type: lora
lora_r: 8 # lora_rank
lora_alpha: 16 # twice the rank by default there
lora_target_modules: [all-linear] # lora_target: all

dataset_path: data/identity.json,data/alpaca_en_demo.json # dataset: the files; responses in the data are ignored
eval_dataset_path: null # not supported there
template: chat # template: llama3 is the tokenizer's own
prompt_max_length: 2048 # cutoff_len
# max_samples, overwrite_cache, preprocessing_num_workers and dataloader_num_workers: nothing is preprocessed or cached

output_dir: saves/llama3-8b/lora/ppo
logging_steps: 10
save_every_n_iterations: 60 # save_steps: 500 optimizer steps
# plot_loss: always
overwrite_output_dir: false # true there; --resume continues a run
report_to: [] # none

per_device_train_batch_size: 1
gradient_accumulation_steps: 8
learning_rate: 1.0e-5
critic_learning_rate: 1.0e-5 # there a value head on the policy
raft_batch_size: 8 # a batch x ppo_buffer_size 1
num_raft_iteration: 409 # num_train_epochs: 3 passes over 1,091 prompts
lr_scheduler_type: cosine
warmup_ratio: 0.1
dtype: bf16
# ddp_timeout: 180000000 there; here a stuck rank ends the run after an hour

output_max_length: 512 # max_new_tokens
temperature: 0.95
top_k: 0
top_p: 1.0 # 0.9 there: the KL and the ratios would be of another distribution than was sampled from

# Defaults of the trainer there
num_train_epochs: 4 # ppo_epochs
kl_coefficient: 0.2 # adaptive
kl_target: 6.0 # ppo_target
scale_rewards: false # ppo_score_norm
