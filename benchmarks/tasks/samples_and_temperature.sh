#!/usr/bin/env bash
# Do more responses per prompt (K) or other temperatures help? The default run with 16 prompts per iteration: K = 8, 16
# and 32 at temperature 1, and temperatures 0.7 and 0.85 with K = 8. Prints the held-out reward of each run before and
# after training, with the 95% interval of the change. Flags are passed to raft align.
#
#     bash benchmarks/tasks/samples_and_temperature.sh
#     SEEDS="0 1" bash benchmarks/tasks/samples_and_temperature.sh --num_raft_iteration 12
set -euo pipefail
cd "$(dirname "$0")/../.."
export PYTHONPATH="$PWD" TOKENIZERS_PARALLELISM=false
PYTHON="${PYTHON:-python}"
RUNS="${RUNS:-output_models/samples_and_temperature}"

for seed in ${SEEDS:-0}; do
    for setting in "8 1.0" "16 1.0" "32 1.0" "8 0.85" "8 0.7"; do
        read -r k temperature <<<"$setting"
        run="$RUNS/k_${k}_temperature_${temperature}_seed_$seed"
        "$PYTHON" -m raft align --raft_batch_size 16 --num_samples_per_prompt "$k" --temperature "$temperature" \
            --seed "$seed" --output_dir "$run" --resume auto "$@"
    done
done
"$PYTHON" - "$RUNS" <<'PYTHON'
import json
import sys
from pathlib import Path

for path in sorted(Path(sys.argv[1]).glob("*/summary.json")):
    reward = json.loads(path.read_text())["held_out_reward"]
    interval = " to ".join(f"{bound:+.3f}" for bound in reward["ci95"] or ())
    print(f"{path.parent.name:<40}{reward['initial']:.3f} -> {reward['final']:.3f} ({interval})")
PYTHON
