# Step 5: RAFT with b=1024 and k=8 for 20 iterations, 8,192 samples each. Responses end at ###Human, and those with '#'
# are discarded: half of all responses had it in the write-up's first run, because the reward model did not mind.
template: human_assistant # as models of this recipe have it; lmflow, in all stages, is the exact markup there
num_raft_iteration: 20
raft_batch_size: 1024
num_samples_per_prompt: 8
collection_strategy: local
temperature: 0.85
prompt_max_length: 256
output_max_length: 128
output_max_length_from: 126 # output_min_length there
stop: ["###Human"]
discard_regex: ["#"]
eval_dataset_path: null
num_eval_prompts: 512
eval_every_n_iterations: 5
kl_loss_coefficient: 0.0 # as published, without the anchor
loss_distribution: model # the published loss; remove this line to keep more variety
num_train_epochs: 4
learning_rate: 2.0e-5
lr_scheduler_type: constant
per_device_train_batch_size: 8
gradient_accumulation_steps: 2
gradient_checkpointing: true
deepspeed: raft:zero3
offload_reward_model: true
