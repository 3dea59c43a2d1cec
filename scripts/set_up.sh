#!/usr/bin/env bash
# Set up .venv without running anything. On a login node without a GPU, name the build of torch that the jobs need:
#     bash scripts/set_up.sh gpu      # NVIDIA's driver 580 or later
#     bash scripts/set_up.sh cu126    # drivers from 525 on, and cards as old as the V100
# shellcheck source=scripts/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"
RAFT_TORCH="${1:-${RAFT_TORCH:-}}" RAFT_REPLACES_TORCH="${1:-}"
ensure_environment
say "the scripts use $PYTHON"
