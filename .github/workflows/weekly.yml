# What is too slow for every commit, or changes without one: long tests, other libraries, new releases, and a Mac.
name: Weekly

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  libraries:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: reasoning-gym and Inspect
            command: bash tests/task_libraries.sh
          - name: vLLM
            command: bash tests/vllm.sh
          - name: parity with TRL
            command: bash tests/trl.sh
          - name: long tests
            command: bash scripts/run_tests.sh -m long
          - name: newest allowed libraries
            command: bash scripts/set_up.sh && .venv/bin/python -m tests.installed --all_tests
          - name: oldest allowed torch and transformers
            command: pip install -e '.[dev]' 'torch==2.13.*' 'transformers==5.19.*' && python -m pytest -n 2 --dist loadfile @tests/quick.txt
          - name: newest Python
            python: "3.15"
            command: pip install -e '.[dev]' && python -m pytest -n 2 --dist loadfile @tests/quick.txt
          - name: newest libraries above the bounds
            command: bash scripts/set_up.sh && .venv/bin/python -m tests.installed --above_bounds --all_tests
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu # the builds for CUDA would fill the disk
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python || '3.14' }}
      - run: ${{ matrix.command }}

  macos:
    name: the commands of the README on a Mac
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: bash scripts/run_raft_align.sh --config raft:sql_from_rows --output_dir output_models/sql
      - run: bash scripts/run_tests.sh
        if: ${{ !cancelled() }}
