# A language model at an OpenAI-compatible endpoint rates the responses (docs/judges.md).
# vllm serve Qwen/Qwen3-8B --host 127.0.0.1 --port 8000
# bash scripts/run_raft_align.sh --config scripts/configs/llm_judge.yaml
dataset_path: raft:prompts
eval_dataset_path: raft:held_out_prompts
reward: ["llm:http://127.0.0.1:8000/v1,model=Qwen/Qwen3-8B"]
reward_requests: 16
num_raft_iteration: 6
raft_batch_size: 32
num_samples_per_prompt: 8
