#!/usr/bin/env bash
# Compare our losses and gradients with TRL's. It installs TRL into a temporary folder, and leaves .venv as it is.
#     bash tests/trl.sh
# shellcheck source=scripts/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/../scripts/common.sh"

ensure_environment dev
FOLDER="$(mktemp -d)"
trap 'rm -rf "$FOLDER"' EXIT

# compare VERSION MODULE TESTS...
compare() {
    "$PYTHON" -m pip install --quiet --no-deps --target "$FOLDER/$1" "trl==$1"
    PYTHONPATH="$FOLDER/$1" "$PYTHON" -c "import $2" # or pytest would skip the tests, and pass
    PYTHONPATH="$FOLDER/$1" "$PYTHON" -m pytest "${@:3}"
}

compare 1.20.0 trl tests/*/test_trl_parity.py
compare 1.12.0 trl.experimental.ppo tests/algorithms/test_trl_ppo_parity.py # the last release with PPOTrainer
