"""Memory and disk space that `raft plan` estimates, compared with those of the run, on a CPU.

python benchmarks/speed/plan.py
python benchmarks/speed/plan.py --settings sft-zero0 align-lora
"""

import json
import os
import platform
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import Any, ClassVar

from raft.core.flags import Group
from raft.core.settings import CommandConfig

ROOT = Path(__file__).resolve().parents[2]
if str(ROOT) not in sys.path:  # run as a script
    sys.path.insert(0, str(ROOT))

from benchmarks.common import in_own_process  # noqa: E402
from benchmarks.speed.iteration import cpu_model, machine_label, num_cores, version  # noqa: E402
from raft.cli.arguments import parse  # noqa: E402
from raft.core.errors import UserError  # noqa: E402
from raft.core.flags import argument  # noqa: E402
from raft.runs.files import write_json  # noqa: E402

MIB = 2**20
SMALL: dict[str, Any] = {"hidden_size": 384, "intermediate_size": 1024, "num_hidden_layers": 10}
SMALL |= {"num_attention_heads": 6, "num_key_value_heads": 2, "tie_word_embeddings": True}
TEXT = "bread needs flour water salt and time so bake it until it is brown and let it rest for an hour"

SFT = ("sft", "--dataset_path", "{data}/chats.jsonl", "--max_steps", "2", "--save_steps", "0", "--skip", "best")
ALIGN = ("align", "--dataset_path", "{data}/prompts.jsonl", "--eval_dataset_path", "{data}/held_out.jsonl",
         "--num_raft_iteration", "2", "--eval_every_n_iterations", "0", "--kl_num_responses", "4",
         "--num_train_epochs", "1")  # fmt: skip
DEFAULT_RUN = ("align", "--model_name_or_path", "{model}", "--dtype", "fp32", "--num_raft_iteration", "2",
               "--save_every_n_iterations", "1", "--num_eval_prompts", "8")  # fmt: skip
SETTINGS: dict[str, tuple[str, ...]] = {
    "sft-zero0": (*SFT, "--model_name_or_path", "{small}", "--dtype", "fp32", "--per_device_train_batch_size", "4",
                  "--max_length", "192"),
    "sft-zero2": (*SFT, "--model_name_or_path", "{small}", "--dtype", "fp32", "--per_device_train_batch_size", "2",
                  "--max_length", "128", "--deepspeed", "scripts/deepspeed/zero2.json"),
    "sft-lora-bf16": (*SFT, "--model_name_or_path", "{small}", "--dtype", "bf16", "--use_lora",
                      "--per_device_train_batch_size", "4", "--max_length", "128"),
    "align-full": (*ALIGN, "--model_name_or_path", "{small}", "--reward_model_or_path", "{reward}", "--dtype", "fp32",
                   "--reward_dtype", "fp32", "--no_reward_self_test", "--raft_batch_size", "4",
                   "--num_samples_per_prompt", "4", "--output_min_length", "32", "--output_max_length", "32",
                   "--per_device_train_batch_size", "4"),
    "align-lora": (*ALIGN, "--model_name_or_path", "{model}", "--reward_model_or_path", "data/reward_models/harmless",
                   "--reward_base_model", "{model}", "--use_lora", "--dtype", "fp32", "--reward_dtype", "fp32",
                   "--raft_batch_size", "2", "--num_samples_per_prompt", "2", "--output_min_length", "8",
                   "--output_max_length", "8", "--per_device_train_batch_size", "2"),
    "align-anchor": (*ALIGN, "--model_name_or_path", "tests/releases/44c89816/tiny", "--dtype", "fp32", "--kl_budget",
                     "6", "--reward", "rule:repetition", "--raft_batch_size", "768", "--num_samples_per_prompt", "2",
                     "--prompt_max_length", "200", "--output_min_length", "256", "--output_max_length", "256",
                     "--num_raft_iteration", "1", "--max_steps", "1"),
    "align-default": DEFAULT_RUN,
    "align-default-short-of-memory": (*DEFAULT_RUN, "--write_in_background", "false"),
    "sft-bf16-zero2": (*SFT, "--model_name_or_path", "{model}", "--dtype", "bf16", "--per_device_train_batch_size", "1",
                       "--max_length", "64", "--deepspeed", "scripts/deepspeed/zero2.json"),
    "sft-long": (*SFT, "--model_name_or_path", "{small}", "--dtype", "fp32", "--per_device_train_batch_size", "8",
                 "--max_length", "448"),
    "sft-checkpointing": (*SFT, "--model_name_or_path", "{small}", "--dtype", "fp32", "--gradient_checkpointing",
                          "--per_device_train_batch_size", "8", "--max_length", "448"),
    "sft-large": (*SFT, "--model_name_or_path", "{model}", "--dtype", "fp32", "--per_device_train_batch_size", "2",
                  "--max_length", "64"),
}  # fmt: skip


class Work(Group):
    """Work"""

    model_name_or_path: str = argument("HuggingFaceTB/SmolLM2-135M-Instruct", "The larger model, and the tokenizer.")
    settings: list[str] = argument([], "Names of the settings to run. Default: all.")
    num_processes: int = argument(1, "Ranks of each run. The largest one counts.")


class Result(Group):
    """Result"""

    label: str | None = argument(None, "Name of this machine in the result's file name. Default: its CPU and cores.")
    results_dir: str = argument("benchmarks/results", "Directory of the result.")


@dataclass
class PlanBenchmark(CommandConfig):
    """Compare the estimates of raft plan with real runs."""

    work: Work = field(default_factory=Work)
    result: Result = field(default_factory=Result)

    examples: ClassVar[tuple[str, ...]] = ("python benchmarks/speed/plan.py",)


def main(config: PlanBenchmark) -> dict[str, Any]:
    """Plan and run every setting, print the table and write the result."""
    names, ranks = config.work.settings or list(SETTINGS), config.work.num_processes
    if unknown := set(names) - set(SETTINGS):
        raise UserError(f"--settings: got {', '.join(unknown)}, expected some of {', '.join(SETTINGS)}.")
    path = Path(config.result.results_dir) / f"plan-{config.result.label or machine_label()}.json"
    result: dict[str, Any] = {
        "machine": {"cpu": cpu_model(), "num_cores": num_cores(), "python": platform.python_version()},
        "packages": {name: version(name) for name in ("torch", "transformers", "deepspeed", "peft")},
        "settings": json.loads(path.read_text())["settings"] if config.work.settings and path.is_file() else {},
    }
    with TemporaryDirectory() as folder:
        places = in_own_process(prepare, Path(folder), config.work.model_name_or_path)
        for name in names:
            arguments = [word.format(**places) for word in SETTINGS[name]]
            estimated, measured = (
                plan([*arguments, f"--num_processes={ranks}"]),
                run(arguments, Path(folder, name), ranks),
            )
            ratios = {kind: estimated[kind] / measured[kind] for kind in measured}
            row = {"estimated": estimated, "measured": measured, "estimated / measured": ratios}
            result["settings"][name + f" on {ranks} ranks" * (ranks > 1)] = {"command": " ".join(SETTINGS[name]), **row}
            write_json(path, result)
            sizes = [f"{kind} {estimated[kind] / MIB:6.0f} {measured[kind] / MIB:6.0f}" for kind in measured]
            print(f"{name:<18}", *(f"{text} {ratios[text.split()[0]]:5.2f}" for text in sizes), sep="   ", flush=True)
    print(f"\nwritten to {path}")
    return result


def prepare(folder: Path, model: str) -> dict[str, str]:
    """Write a smaller model and reward model with random weights, and data that reaches the limits of the settings."""
    import torch
    from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM, LlamaForSequenceClassification

    tokenizer = AutoTokenizer.from_pretrained(model)
    shape = LlamaConfig(
        vocab_size=len(tokenizer), pad_token_id=tokenizer.pad_token_id, eos_token_id=tokenizer.eos_token_id,
        bos_token_id=tokenizer.bos_token_id, **SMALL,
    )  # fmt: skip
    shape.num_labels = 1
    torch.manual_seed(0)
    for name, kind in (("small", LlamaForCausalLM), ("reward", LlamaForSequenceClassification)):
        kind(shape).save_pretrained(folder / name)
        tokenizer.save_pretrained(folder / name)
    chats = [{"messages": [_turn("user", i, 20 + i), _turn("assistant", i + 1, 400)]} for i in range(8)]
    prompts = [{"prompt": _turn("user", i, 30 + i % 8)["content"]} for i in range(16)]
    for name, rows in (("chats", chats), ("prompts", prompts), ("held_out", prompts[:4])):
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return {"data": str(folder), "small": str(folder / "small"), "reward": str(folder / "reward"), "model": model}


def _turn(role: str, start: int, num_words: int) -> dict[str, str]:
    words = TEXT.split()
    return {"role": role, "content": " ".join(words[(start + 3 * i) % len(words)] for i in range(num_words))}


def plan(arguments: list[str]) -> dict[str, int]:
    """Estimated bytes: resident memory at the peak, and files at the end."""
    output, _ = run_raft("plan", *arguments, "--json")
    planned = json.loads(output.splitlines()[-1])
    return {"peak": planned["peak"], "disk": sum(planned["disk"].values()) - planned["disk"]["temporary files"]}


def run(arguments: list[str], directory: Path, ranks: int = 1) -> dict[str, int]:
    """The same bytes, measured."""
    _, peak = run_raft(*arguments, "--output_dir", str(directory), ranks=ranks)
    return {"peak": peak, "disk": sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())}


def run_raft(*arguments: str, ranks: int = 1) -> tuple[str, int]:
    """Run a ``raft`` command on one thread per rank of a CPU; return its output and the peak of its resident memory.

    Raises:
        RuntimeError: if it fails.
    """
    settings = {"PYTHONPATH": str(ROOT), "CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1"}
    launcher = ["-m", "torch.distributed.run", "--master_addr=127.0.0.1", f"--nproc_per_node={ranks}"] * (ranks > 1)
    command = [sys.executable, *launcher, "-m", "raft", *arguments]
    with TemporaryFile("w+") as file:
        process = subprocess.Popen(command, stdout=file, stderr=subprocess.STDOUT, env=os.environ | settings)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = status  # it is reaped
        file.seek(0)
        output = file.read()
    if status:
        raise RuntimeError(f"raft {' '.join(arguments)} failed: {output[-3000:]}")
    return output, usage.ru_maxrss * 1024


if __name__ == "__main__":
    try:
        print("MiB: estimated, measured, ratio")
        main(parse(PlanBenchmark, sys.argv[1:], prog="python benchmarks/speed/plan.py"))
    except UserError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
