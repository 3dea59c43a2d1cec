#!/usr/bin/env bash
# Does raft dpo learn? Trains the default model on preference pairs with several seeds. Prints the accuracy on held-out
# pairs before and after training, and the included reward model's scores of the models' answers to the default held-out
# prompts. Flags are passed to raft dpo.
#
#     bash benchmarks/tasks/dpo.sh
#     PAIRS=pairs.jsonl SEEDS="0 1" bash benchmarks/tasks/dpo.sh --use_lora --learning_rate 5e-5 --num_rows 5000
set -euo pipefail
cd "$(dirname "$0")/../.."
export PYTHONPATH="$PWD" TOKENIZERS_PARALLELISM=false
PYTHON="${PYTHON:-python}"
PAIRS="${PAIRS:-../shared/data/hh_rlhf/harmless-base.jsonl.gz}"
MODEL="${MODEL:-HuggingFaceTB/SmolLM2-135M-Instruct}"
RUNS="${RUNS:-output_models/dpo_benchmark}"

runs=()
for seed in ${SEEDS:-0 1 2}; do
    run="$RUNS/seed_$seed"
    runs+=("$run")
    "$PYTHON" -m raft dpo --model_name_or_path "$MODEL" --dataset_path "$PAIRS" --eval_steps 100 --save_steps 100 "$@" \
        --seed "$seed" --output_dir "$run" --resume auto
done
"$PYTHON" -m raft compare "$MODEL" "${runs[@]}" --score --output_file "$RUNS/comparison.json" "$RUNS/comparison.md"

for run in "${runs[@]}"; do
    echo "$run, held-out pairs before and after training:"
    grep '"eval/accuracy"' "$run/metrics.jsonl" | sed -n '1p;$p' | grep -o '"eval/\(accuracy\|margin\|kl\)": [^,}]*' | paste -sd' '
done
echo "scores of the answers: $RUNS/comparison.md"
