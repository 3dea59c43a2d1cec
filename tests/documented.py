"""Commands and Python snippets in the documentation, and how to run them at a tiny scale."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from tests.processes import ROOT, free_port
from tests.shell import with_flags

FENCE = re.compile(r"^```([^\n]*)\n(.*?)^```$", re.M | re.S)
INLINE = re.compile(r"`((?:python|bash) (?:benchmarks|scripts)/[^`\n]+)`")
INDENTED = re.compile(r"^    ((?:bash|python|\.venv-benchmarks/bin/python) .+)$", re.M)
SHELLS = ("bash", "sh", "shell", "console")
BENCHMARKS = ROOT / "benchmarks"
EXPERIMENTS = sorted(BENCHMARKS.glob("*.md"))
FIRST = ROOT / "docs/install.md"  # other pages use its run
PAGES = [FIRST, ROOT / "README.md", *sorted(set((ROOT / "docs").glob("*.md")) - {FIRST}), *EXPERIMENTS]

EXCLUDED = {
    "bash scripts/run_tests.sh": "runs these tests",
    "tests.installed": "the Internet; scripts/run_tests.sh runs it",
    "scripts/set_up.sh": "the Internet; tests/project/test_scripts.py",
    "--nnodes 2": "two machines",
    "deepspeed --num_gpus 8": "eight GPUs",
    "--hostfile": "two machines; tests/cluster/test_nodes.py runs such a command",
    "sbatch ": "a SLURM cluster; tests/cluster/test_slurm.py runs the first of these",
    "kubectl ": "a Kubernetes cluster",
    "RAFT_TEST_GPU=1": "a GPU",
    "raft doctor": "the hub, or a GPU; tests/commands/test_doctor.py and tests/second_device/test_second_device.py",
    "raft:minimal_rl": "models and data from the hub; tests/stages/test_recipes.py",
    "raft:verl_gsm8k": "a model and data from the hub; tests/stages/test_recipes.py",
    "pip install": "the Internet",
    "docker ": "a machine that can build images",
    "--rollout_backend vllm": "vLLM, which is optional",
    "bash tests/vllm.sh": "vLLM, which is optional",
    "llm:http": "a language model behind an endpoint; tests/other_programs/test_real_servers.py, and fake ones",
    "--reward rule:code": "bubblewrap; tests/rewards/test_code_rule.py",
    "programs.yaml": "bubblewrap; test_the_config_for_programs",
    "output_models/programs": "the same",
    "judged.yaml": "a language model behind an endpoint; test_the_config_for_a_judge",
    "output_models/judged": "the same",
    "reasoning-gym:": "reasoning-gym, which is optional; tests/rewards/test_task_libraries.py",
    "# inspect_reward.py": "Inspect, which is optional; tests/rewards/test_task_libraries.py",
    "bash benchmarks/speed/peers.sh": "the Internet: installs TRL",
    "hf download": "the Internet",
    "tensorboard --logdir": "a server that runs until it is stopped",
    "-m benchmarks.scoreboard": "it trains real models for hours; tests/benchmarks/test_scoreboard.py",
    "benchmarks/checks/guards.py": "it reads files of four public repositories",
    "benchmarks/checks/bfcl_agreement.py": "it reads files of two public repositories",
    "benchmarks/checks/parser_agreement.py": "it needs vLLM and llama-server",
    "-m benchmarks.speed.sampling": "it needs TRL or vLLM, a real model and public questions",
    "one_easy_question.jsonl": "it times a real model on public questions",
    "benchmarks/speed/stages.py": "it needs TRL, a real model and public dialogues",
    "raft sft --config raft:sql --eval": "an experiment with real models; docs/tasks.md has such commands",
    "raft sft --dataset_path helpful-base": "the same, with public data",
    "--model_name_or_path tiny ": "its page describes the model and the files; tests/stages/planning has such runs",
    "mine.jsonl": "the reader writes responses into that file; tests/algorithms/loop/test_unsolved.py",
    "week2.jsonl": "the reader's own run and rows; tests/stages/test_second_round.py",
    "benchmarks/second_round.py": "it trains real models on public data",
    "benchmarks/tasks/paper.py": "it trains for hours on public data",
    "--resume --max_minutes": "it takes that time; tests/cli/test_second_run.py",
    "raft watch": "a server that runs until it is stopped; tests/commands/test_watch.py",
    "vllm serve": "vLLM, which is optional",
    "convert_hf_to_gguf": "llama.cpp; tests/other_programs/test_real_servers.py",
    "from openai import": "llama.cpp; tests/other_programs/test_real_servers.py",
    "llama-quantize": "llama.cpp; tests/other_programs/test_real_servers.py",
    "llama-server": "llama.cpp; tests/other_programs/test_real_servers.py",
    "curl http://127.0.0.1:8080": "llama.cpp; tests/other_programs/test_real_servers.py sends such requests",
    "ollama ": "Ollama; tests/other_programs/test_real_servers.py",
    "bash tests/serving.sh": "the Internet: installs servers",
    "lm_eval run": "lm-eval, which is optional; tests/other_programs/test_lm_eval.py",
    "raft convert": "a pickled model; tests/models/test_foreign.py",
    "raft push": "the Internet; tests/commands/test_push.py",
}
"""Commands that are not run: a substring, and the reason. Each entry must match a command."""

SHORT = {"num_samples_per_prompt": 2, "output_max_length": 4}
TINY: dict[str, dict[str, object]] = {
    "raft align": {
        "raft_batch_size": 2, "num_samples_per_prompt": 2, "output_max_length": 4, "num_eval_prompts": 2,
        "num_raft_iteration": 1, "kl_num_responses": 2, "discard_unfinished": "false", "discard_below": -1,
        "num_train_epochs": 1,
    },
    "raft probe": {"raft_batch_size": 2, "num_samples_per_prompt": 2, "output_max_length": 4},
    "raft ppo": {
        "raft_batch_size": 2, "output_max_length": 4, "num_eval_prompts": 2, "num_raft_iteration": 1,
        "num_train_epochs": 1, "kl_num_responses": 2,
    },
    "raft sft": {"max_steps": 1, "per_device_train_batch_size": 2},
    "raft reward": {"max_steps": 1, "per_device_train_batch_size": 2},
    "raft dpo": {"max_steps": 1, "per_device_train_batch_size": 2, "kl_num_responses": 2, "output_max_length": 4},
    "raft evaluate-reward": {"num_probed_pairs": 2},
    "raft evaluate": {"num_eval_prompts": 2, "output_max_length": 4},
    "raft chat": {"max_new_tokens": 4},
    "raft compare": {"max_new_tokens": 4, "num_rows": 2},
    "raft plan": {},
    "raft pairs": {"min_margin": 0},
    "raft sample": {"output_max_length": 4},
    "counts.py": {},
    "fuzz.py": {"cases": 20},
    "gpu.py": {"small": None},
    "iteration.py": {"num_prompts": 2, **SHORT, "iterations": 1, "num_eval_prompts": 2},
    "plan.py": {"settings": "sft-zero0"},
}  # fmt: skip
"""Flags that replace those in the documentation, by command or benchmark."""
WITH_VERDICT = TINY["raft align"] | {"num_eval_prompts": 10}  # the fewest that a verdict needs
TINY_CALLS = f"""
import raft
raft.probe = lambda call=raft.probe, **flags: call(**flags | {TINY["raft probe"]})
raft.align = lambda call=raft.align, **flags: call(**flags | {WITH_VERDICT})
"""
"""Code that gives calls of the Python API the flags of ``TINY``, with enough held-out prompts for a verdict."""

NO_CURVES = """
import raft.evaluation.curves as curves
curves.draw_align_curves = curves.draw_training_curves = lambda directory, **options: []
import raft.evaluation.plots as canvas
canvas.save = curves.save
"""
"""Code to run first if pictures do not matter: they take most of the time of a tiny run."""
GRADED = """
import raft.rewards.arithmetic as sums
from tests.documented import graded
sums.correct = graded
"""
"""Code that puts :func:`graded` in the place of the checker of sums."""
NAMED = ("output_models/first_run", "output_models/seed_0")
"""Runs whose sixth iteration the pages use: they keep the default number of iterations."""


@dataclass(frozen=True)
class Printed:
    """A command line or Python snippet, as printed on a page."""

    where: str
    text: str
    language: str = "bash"

    @property
    def is_excluded(self) -> bool:
        """Whether it needs something that this machine may lack."""
        of_snippets = (part for part in EXCLUDED if part.endswith(("_reward.py", " import")))
        return any(part in self.text for part in (EXCLUDED if self.language == "bash" else of_snippets))

    @property
    def is_benchmark(self) -> bool:
        """Whether it runs a benchmark."""
        return "benchmarks/" in self.text and self.language == "bash"


def graded(responses: Sequence[str], **columns: object) -> list[float]:
    """Give the answers of a tiny model to sums different rewards: all of them are wrong."""
    return [len(response) % 5 / 4 for response in responses]


def with_few_prompts(code: str) -> str:
    """Let the code of docs/first_model.md write 20 prompts."""
    return code.replace("range(1000, 10000), 500)", "range(1000, 10000), 20)")


def without_comment(line: str) -> str:
    """Strip the comment from a shell line."""
    return re.sub(r"(^|\s)#.*$", "", line).strip()


def printed_in(page: Path) -> Iterator[Printed]:
    """Commands and snippets in the order of the page, without duplicates."""
    text, where = page.read_text(encoding="utf-8"), str(page.relative_to(ROOT))
    items: list[tuple[int, Printed]] = []  # with their positions
    for match in FENCE.finditer(text):
        language, block = match[1].strip(), match[2]
        if language == "python":
            items.append((match.start(), Printed(where, block, "python")))
        if language in SHELLS:
            lines = re.sub(r"\\\n\s*", " ", block).splitlines()
            commands = [line for line in map(without_comment, lines) if line]
            items += [(match.start() + i, Printed(where, line)) for i, line in enumerate(commands)]
    outside = FENCE.sub(lambda match: " " * len(match[0]), text)
    for pattern in (INLINE, INDENTED):
        items += [(match.start(), Printed(where, without_comment(match[1]))) for match in pattern.finditer(outside)]
    yield from dict.fromkeys(item for _, item in sorted(items, key=lambda pair: pair[0]))


def settings_in(page: Path) -> dict[str, str]:
    """The YAML files that a page asks the reader to save, by the name in their first line."""
    return dict(re.findall(r"^```yaml\n# (\S+\.yaml)\n(.*?)^```", page.read_text(encoding="utf-8"), re.M | re.S))


def printed() -> list[Printed]:
    """Commands and snippets of ``PAGES``, in their order, without duplicates."""
    return list(dict.fromkeys(item for page in PAGES for item in printed_in(page)))


def benchmark_of(line: str) -> str | None:
    """The name of the benchmark file that a command line runs, or None."""
    match = re.search(r"benchmarks/(?:\w+/)?(\w+\.(?:py|sh))", line)
    return match[1] if match else None


def tiny(program: str, arguments: Sequence[str]) -> list[str]:
    """Replace numbers in the arguments of a program by tiny ones."""
    if "--help" in arguments or program not in TINY:
        return list(arguments)
    if "--dry_run" in arguments:
        program = "raft plan"
    flags = dict(TINY[program])
    if program == "raft align" and any(argument.endswith(NAMED) for argument in arguments):
        flags |= {"num_raft_iteration": 6, "eval_every_n_iterations": 1, "learning_rate": 0.01}
    arguments = [re.sub(r"^num_hidden_layers=\d+$", "num_hidden_layers=2", argument) for argument in arguments]
    return with_flags(arguments, flags)


def with_free_ports(lines: Sequence[Printed]) -> list[Printed]:
    """Replace port 8000 by a free one."""
    port = str(free_port())
    return [replace(line, text=re.sub(r"\b8000\b", port, line.text)) for line in lines]
