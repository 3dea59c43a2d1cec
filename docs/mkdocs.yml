# The documentation site. scripts/build_docs.py collects the pages and builds it.
site_name: RAFT toolkit
site_description: Align language models by reward-ranked fine-tuning
docs_dir: pages
use_directory_urls: false # the site also works from a disk
strict: true # broken links, missing headings and pages outside the navigation are errors

theme:
  name: material
  font: false # no requests to other servers
  features: [navigation.tabs, navigation.top, navigation.footer, content.code.copy, search.highlight, toc.integrate]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Light mode}

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - pymdownx.superfences
  - pymdownx.highlight
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # as on GitHub

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options: {show_source: false, show_root_heading: true, show_root_full_path: false, heading_level: 2}

nav:
  - Start:
      - README.md
      - docs/results.md
      - docs/install.md
      - docs/first_model.md
      - docs/tasks.md
      - docs/probe.md
      - docs/evaluate.md
      - docs/recipes.md
      - docs/migration.md
      - docs/troubleshooting.md
  - The three stages:
      - docs/sft.md
      - docs/reward_models.md
      - docs/rejection_sampling.md
  - Data:
      - docs/data.md
      - docs/templates.md
  - Rewards:
      - docs/rewards.md
      - docs/checkers.md
      - docs/judges.md
  - Methods:
      - docs/unsolved.md
      - docs/variants.md
      - docs/endpoints.md
      - docs/calls.md
      - docs/tools.md
      - docs/algorithms.md
      - docs/dpo.md
  - During a run:
      - docs/run_directory.md
      - docs/metrics.md
      - docs/drift.md
      - docs/reliability.md
  - Models:
      - docs/models.md
      - docs/using.md
  - Hardware:
      - docs/memory.md
      - docs/performance.md
      - docs/clusters.md
  - Reference:
      - docs/commands.md
      - docs/defaults.md
      - docs/python.md
      - Flags: docs/flags.md
      - Python: docs/reference.md
      - CHANGELOG.md
  - Benchmarks:
      - benchmarks/README.md
      - benchmarks/scoreboard.md
      - benchmarks/paper.md
      - benchmarks/speed.md
      - benchmarks/checks.md
      - benchmarks/decisions.md
      - benchmarks/anchor.md
      - benchmarks/trainers.md
      - benchmarks/examples.md
  - Included data:
      - data/README.md
      - data/prompts/README.md
      - data/reasoning/README.md
      - data/sql/README.md
      - data/instructions/README.md
      - data/summaries/README.md
      - data/hh_rlhf/README.md
      - data/arithmetic/README.md
      - data/reviews/README.md
      - data/episodes/README.md
      - data/reward_model/README.md
      - data/reward_models/harmless/README.md
      - data/reward_models/harmless_judge/README.md
      - data/reward_models/helpful/README.md
      - data/reward_models/helpful_judge/README.md
  - For contributors:
      - CONTRIBUTING.md
      - docs/architecture.md
      - docs/extending.md
      - docs/guarantees.md
      - docs/papers.md
