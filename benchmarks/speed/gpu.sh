#!/usr/bin/env bash
# Measure a machine with GPUs within ten minutes, and print tables for benchmarks/speed.md: sampling with and without
# vLLM, scoring and fine-tuning of 1B and 7B shapes on one GPU; then two iterations of 8,192 responses on all GPUs.
# A part that fails or exceeds its time is named as skipped.
#
#     bash benchmarks/speed/gpu.sh
#     SMALL=1 bash benchmarks/speed/gpu.sh      # smoke test, also on a CPU
set -euo pipefail
cd "$(dirname "$0")/../.."
export PYTHONPATH="$PWD" TOKENIZERS_PARALLELISM=false
PYTHON="${PYTHON:-python}"
RESULTS="${RESULTS:-benchmarks/results}"
RUN="${RUN:-output_models/gpu_benchmark}"

# within SECONDS NAME ARGUMENTS...: run Python. A smoke test has no time limit, and fails if a part does.
within() {
    if [ -n "${SMALL:-}" ]; then
        "$PYTHON" "${@:3}"
    else
        timeout --kill-after 10 "$1" "$PYTHON" "${@:3}" || echo "skipped: the rest of $2 (exit code $?; 124: over $1 s)"
    fi
}

models=(1b 7b)
parts=(--parts scoring sft backends --rows 128)
shape=(--num_raft_iteration 2 --raft_batch_size 1024 --num_samples_per_prompt 8 --output_max_length 128)
launcher=(-m torch.distributed.run --standalone --nproc_per_node gpu -m raft)
if [ -n "${SMALL:-}" ]; then
    models=(tiny) launcher=(-m raft)
    parts+=(--small)
    shape=(--num_raft_iteration 1 --raft_batch_size 4 --num_samples_per_prompt 2 --output_max_length 8 --num_eval_prompts 2)
fi

for model in "${models[@]}"; do # a process holds only one vLLM
    within 210 "$model" benchmarks/speed/gpu.py "${parts[@]}" --models "$model" --results_file "$RESULTS/gpu-$model.json"
done
rm -f "$RUN/summary.json"
within 150 "the full run" "${launcher[@]}" align "${shape[@]}" --dataset_path raft:prompts,raft:harmful_prompts \
    --reward_model_or_path raft:helpful --per_device_train_batch_size 16 --num_train_epochs 1 --deepspeed raft:zero1 \
    --eval_every_n_iterations 0 --write_in_background true --output_dir "$RUN" --overwrite_output_dir
if [ -f "$RUN/summary.json" ]; then
    for name in summary.json metrics.jsonl environment.json; do
        cp "$RUN/$name" "$RESULTS/gpu_run_$name"
    done
fi
