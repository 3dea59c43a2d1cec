# The hooks use the tools in .venv, which bash scripts/run_tests.sh sets up, so their versions are those of CI.
repos:
  - repo: local
    hooks:
      - id: ruff
        name: ruff
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types: [python]
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        files: ^(raft|benchmarks)/.*\.py$
        pass_filenames: false
