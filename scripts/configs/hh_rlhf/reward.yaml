# Step 2: a LoRA reward model from the SFT model.
template: human_assistant # as models of this recipe have it; lmflow, in all stages, is the exact markup there
max_length: 512
num_train_epochs: 1
learning_rate: 3.0e-5
spoiled_pairs: false # the paper has none
score_head_init: transformers # and it does not fit the head
lora_r: 8
lora_alpha: 16
per_device_train_batch_size: 8
gradient_accumulation_steps: 2
gradient_checkpointing: true
deepspeed: raft:zero2
validation_split_percentage: 10
eval_steps: 400
save_steps: 500
