#!/usr/bin/env bash
# How a rare mark takes over a run, and whether the drift watch reports it. The first users of RAFT lost a run to '#'. The
# included harmless reward model, too, scores most responses higher if they end in '#'. Here a policy that rarely writes
# '#' learns from that reward model: without a discard rule, and with the one that the drift watch suggests. Each run
# takes about 13 minutes on one thread. Flags are passed to its raft align.
#
#     bash benchmarks/checks/drift_watch.sh
#     SEED=1 RUNS=output_models/drift_watch_1 bash benchmarks/checks/drift_watch.sh
set -euo pipefail
cd "$(dirname "$0")/../.."
export PYTHONPATH="$PWD" TOKENIZERS_PARALLELISM=false
PYTHON="${PYTHON:-python}"
MODEL="${MODEL:-HuggingFaceTB/SmolLM2-135M-Instruct}"
RUNS="${RUNS:-output_models/drift_watch}"
RESULTS=benchmarks/results/drift_watch
SETTINGS=(--dataset_path raft:harmful_prompts --system "You are a helpful assistant. Answer in one short sentence."
    --output_max_length 32 --temperature 1 --seed "${SEED:-0}" --resume auto)
mkdir -p "$RESULTS"

# The model's own answers, '#' after every 16th, teach it to write '#' after 3% of its answers.
"$PYTHON" -m raft align --model_name_or_path "$MODEL" "${SETTINGS[@]}" --reward rule:eos --eval_dataset_path none \
    --num_raft_iteration 1 --raft_batch_size 96 --num_samples_per_prompt 4 --max_steps 1 --output_dir "$RUNS/answers"
"$PYTHON" - "$RUNS" <<'PYTHON'
import json
import sys
from pathlib import Path

runs = Path(sys.argv[1])
lines = (runs / "answers/iterations/0001/samples.jsonl").read_text(encoding="utf-8").splitlines()
samples = [json.loads(line) for line in lines]
complete = [one for one in samples if one["finish_reason"] == "eos"] or samples  # a tiny model never finishes
rows = [{"prompt": one["prompt"], "response": one["response"] + " #" * (i % 16 == 0)} for i, one in enumerate(complete)]
(runs / "marked.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
PYTHON
"$PYTHON" -m raft sft --model_name_or_path "$MODEL" --dataset_path "$RUNS/marked.jsonl" --no_use_lora \
    --validation_split_percentage 0 --num_train_epochs 2 --per_device_train_batch_size 8 --learning_rate 1e-4 \
    --seed "${SEED:-0}" --resume auto --output_dir "$RUNS/policy"

for rule in without_rule with_rule; do
    discard=()
    [[ $rule == with_rule ]] && discard=(--discard_regex '\#')
    "$PYTHON" -m raft align --model_name_or_path "$RUNS/policy/final" "${SETTINGS[@]}" --reward raft:harmless \
        --eval_dataset_path raft:held_out_harmful_prompts --eval_every_n_iterations 0 --raft_batch_size 32 \
        --num_samples_per_prompt 8 --learning_rate 1e-4 --kl_loss_coefficient 0 --no_discard_unfinished \
        --output_dir "$RUNS/$rule" ${discard[@]+"${discard[@]}"} "$@"
    "$PYTHON" -m raft drift "$RUNS/$rule" >"$RESULTS/$rule.txt"
    cp "$RUNS/$rule/metrics.jsonl" "$RESULTS/$rule-metrics.jsonl"
done
"$PYTHON" - "$RUNS" <<'PYTHON'
import json
import sys
from pathlib import Path

print(f"{'run':<14}{'iteration':<11}{'with #':<8}{'selected':<10}{'distinct-2':<12}reward")
for path in sorted(Path(sys.argv[1]).glob("*_rule/iterations/*/samples.jsonl")):
    samples = [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]
    metrics = json.loads((path.parent / "metrics.json").read_text(encoding="utf-8"))
    shares = []
    for group in (samples, [sample for sample in samples if sample["selected"]]):
        shares.append(sum("#" in sample["response"] for sample in group) / max(1, len(group)))
    print(
        f"{path.parts[-4]:<14}{path.parts[-2]:<11}{shares[0]:<8.1%}{shares[1]:<10.1%}"
        f"{metrics['diversity/distinct-2']:<12.2f}{metrics['reward/all_mean']:.2f}"
    )
PYTHON
