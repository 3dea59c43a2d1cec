#!/usr/bin/env bash
# Install reasoning-gym and Inspect into .venv-tasks, and run the tests that need them. Arguments go to pytest.
# They conflict with constraints.txt, so the usual environment skips these tests.
#     bash tests/task_libraries.sh
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
if [ ! -f .venv-tasks/ready ]; then
    python3 -m venv .venv-tasks
    DS_BUILD_OPS=0 .venv-tasks/bin/python -m pip install --quiet "$(grep '^torch==' constraints.txt)" \
        inspect-ai pytest pytest-xdist hypothesis --editable '.[reasoning-gym]'
    touch .venv-tasks/ready
fi
.venv-tasks/bin/python -c 'import inspect_ai, reasoning_gym' # or pytest would skip the tests, and pass
exec .venv-tasks/bin/python -m pytest tests/rewards/test_task_libraries.py tests/rewards/test_arithmetic.py "$@"
