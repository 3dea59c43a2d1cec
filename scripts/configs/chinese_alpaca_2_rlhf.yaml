# PPO as for Chinese-Alpaca-2-RLHF: step 3 of DeepSpeed-Chat on 3 machines with 8 GPUs.
# Untested at this size; planned for GPUs of 40 GB.
# On each machine: torchrun --nnodes 3 --nproc_per_node 8 --rdzv_backend c10d --rdzv_endpoint HOST:29500 --no-python \
#     bash scripts/run_ppo.sh --config scripts/configs/chinese_alpaca_2_rlhf.yaml --output_dir output_models/rlhf
# Set your own models and prompts.
model_name_or_path: hfl/chinese-alpaca-2-7b # actor_model_name_or_path
reward_model_or_path: my-reward-model # critic_model_name_or_path; the critic starts from it, as there
dataset_path: my-prompts.jsonl # data_path; data_split does not apply: name the prompts of this stage
eval_dataset_path: null

# Models
use_lora: false
dtype: bf16
deepspeed: raft:zero3 # actor_zero_stage 3
critic_deepspeed: raft:zero3 # critic_zero_stage 3
gradient_checkpointing: true # actor_gradient_checkpointing
critic_gradient_checkpointing: true
offload_reference_model: true

# Samples. There, LLaMA was sampled greedily; PPO needs samples of the policy that it trains.
raft_batch_size: 144 # per_device_generation_batch_size 6 x 24 ranks x generation_batches 1
num_raft_iteration: 178 # num_train_epochs 1 over its 25,600 prompts
prompt_max_length: 512 # max_prompt_seq_len
output_max_length: 512 # max_answer_seq_len

# Optimization
per_device_train_batch_size: 6 # per_device_training_batch_size
gradient_accumulation_steps: 1
num_train_epochs: 1 # ppo_epochs
learning_rate: 5.0e-6 # actor_learning_rate
critic_learning_rate: 2.0e-6
weight_decay: 0.1 # actor_weight_decay
critic_weight_decay: 0.1
lr_scheduler_type: cosine
warmup_ratio: 0.05
adam_beta2: 0.95 # fixed there, like the next four
adam_epsilon: 1.0e-8
kl_coefficient: 0.1
scale_rewards: false
reward_clip: 5.0

# Records. There, only the last model was saved.
save_every_n_iterations: 50
save_total_limit: 3
eval_every_n_iterations: 50 # best/ has the policy with the highest held-out reward
num_eval_prompts: 512
report_to: [tensorboard] # enable_tensorboard
seed: 1234

# Without a counterpart: actor_dropout (always 0), num_padding_at_beginning (the attention mask decides),
# enable_hybrid_engine (the policy samples from its own weights) and advantages that are not whitened (here they are).
