#!/usr/bin/env bash
# Run ruff, mypy and tests. Without arguments, these are the quick tests of tests/quick.txt.
# --all runs every test, and then every command from a wheel with the newest allowed libraries.
# Other arguments go to pytest (-n 0 for one process), and choose among all tests.
#     bash scripts/run_tests.sh
#     bash scripts/run_tests.sh --all
#     bash scripts/run_tests.sh tests/rewards
#     bash scripts/run_tests.sh -k engine -x
# shellcheck source=scripts/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

FAILED=""
WITH_WHEEL=false
if [ "${1:-}" = --all ]; then
    shift
    [ $# -gt 0 ] || WITH_WHEEL=true
elif [ $# -eq 0 ]; then
    set -- @tests/quick.txt
fi

# stage NAME COMMAND...: run it and report the outcome in one line; the next stage runs in any case.
stage() {
    local name="$1" started=$SECONDS outcome=passed
    shift
    if dry_run; then
        print_command "$@"
        return
    fi
    "$@" || {
        outcome="FAILED (exit code $?)"
        FAILED="$FAILED $name"
    }
    say "$name: $outcome in $((SECONDS - started)) s"
}

ensure_environment dev
# The cache of ruff misses that a deleted module changes the order of imports in other files.
stage ruff "$PYTHON" -m ruff check --no-cache .
# mypy uses only one core, so it runs in parallel with the tests; its output follows theirs.
if dry_run; then
    stage mypy "$PYTHON" -m mypy
else
    TYPES="$(mktemp)"
    trap 'rm -f "$TYPES"' EXIT
    (FAILED="" && stage mypy "$PYTHON" -m mypy && [ -z "$FAILED" ]) >"$TYPES" 2>&1 &
fi
# One worker per core, four at most. A test file stays in one worker, because its tests share models and runs.
WORKERS=$(getconf _NPROCESSORS_ONLN)
[ "$WORKERS" -le 4 ] || WORKERS=4
stage pytest "$PYTHON" -m pytest --numprocesses "$WORKERS" --dist loadfile "$@"
if [ -n "${TYPES:-}" ]; then
    wait $! || FAILED="$FAILED mypy"
    cat "$TYPES" >&2
fi
if $WITH_WHEEL; then
    stage installed "$PYTHON" -m tests.installed
fi
[ -z "$FAILED" ] || die "failed:$FAILED"
