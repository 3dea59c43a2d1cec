"""The peers of ``iteration.py``: an iteration of this toolkit, and a step of TRL's GRPOTrainer.

Each ``measure_*`` function runs in its own process and returns a :class:`Measurement`.
"""

import json
from math import gcd
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.common import (
    WEIGHTS,
    Measurement,
    Precision,
    Stopwatch,
    Work,
    classifier_of,
    command_line,
    load_tokenizer,
    prompt_batches,
    run_raft,
    silence,
)
from benchmarks.phases import ITERATION, announce_phases

MICRO_BATCH = 8  # sequences per micro-batch in training, for this toolkit and the plain loop
TRL_MICRO_BATCH = 16  # the same for TRL, which trains on all k responses
LONG_RESPONSE, TRL_LONG_MICRO_BATCH = 128, 4  # with 16 responses of up to 384 tokens, TRL takes over 14 GB

# ---------------------------------------------------------------- this toolkit


def measure_raft(work: Work) -> Measurement:
    """Run ``raft align`` from the command line; an iteration lasts from its first sample to its last plot.

    ``metrics.jsonl`` has the seconds of the phases. Plots are drawn after an iteration's row is written, so their time
    is only in the total.
    """
    from raft.runs.files import read_jsonl

    watch = Stopwatch()
    with TemporaryDirectory() as folder, silence():
        announce_phases(lambda name: watch.start() if name == "begin" else watch.lap(), ITERATION)
        run_raft("align", *align_flags(work, folder))
        rows = [row for row in read_jsonl(Path(folder, "run", "metrics.jsonl")) if "iteration" in row]
        summary = json.loads(Path(folder, "run", "summary.json").read_text(encoding="utf-8"))
    iterations = [row for row in rows if "response/length_mean" in row]  # the others are evaluations
    watch.laps = [seconds_of(row) | lap for row, lap in zip(iterations, watch.laps, strict=True)]
    inside = {"plots", *(phase for lap in watch.laps for phase in lap)}
    apart = {phase: value for phase, value in summary["seconds"].items() if phase not in inside}
    return watch.measurement(work, [row["response/length_mean"] for row in iterations], apart)


def seconds_of(row: dict[str, Any]) -> dict[str, float]:
    """The seconds of each phase in an iteration's row of metrics.jsonl."""
    prefix = "seconds/"
    found = {name.removeprefix(prefix): value for name, value in row.items() if name.startswith(prefix)}
    return {phase: value for phase, value in found.items() if phase != "plots"}  # those of the previous iteration


def align_flags(work: Work, folder: str) -> list[str]:
    """The flags of ``raft align`` for this workload: one step per iteration, evaluation only at start and end."""
    num_iterations = work.num_iterations
    micro_batch = gcd(work.num_prompts, MICRO_BATCH)
    shared = ["model_name_or_path", "reward_model_or_path", "reward_base_model", "dataset_path", "learning_rate"]
    shared += ["num_samples_per_prompt", "output_max_length", "prompt_max_length", "num_eval_prompts", "seed"]
    own = {
        "output_dir": f"{folder}/run",
        "num_raft_iteration": num_iterations,
        "raft_batch_size": work.num_prompts,
        "per_device_train_batch_size": micro_batch,
        "gradient_accumulation_steps": work.num_prompts // micro_batch,
        "num_train_epochs": 1,  # like the peers
        "kl_loss_coefficient": 0,
        "eval_every_n_iterations": 0,
        "save_every_n_iterations": num_iterations,
    }
    return command_line({name: getattr(work, name) for name in shared} | own)


# ---------------------------------------------------------------- TRL


def measure_trl(work: Work, precision: Precision) -> Measurement:
    """Steps of TRL's GRPOTrainer with N responses each; the reward adapter is merged."""
    from datasets import Dataset
    from trl import GRPOTrainer

    with TemporaryDirectory() as folder, silence():
        tokenizer = load_tokenizer(work.model_name_or_path)
        classifier, classifier_tokenizer = classifier_of(work, precision)
        batches, watch = prompt_batches(work, tokenizer), Stopwatch()
        trainer: Any = GRPOTrainer(
            model=work.model_name_or_path,
            reward_funcs=classifier,
            reward_processing_classes=classifier_tokenizer,
            processing_class=tokenizer,
            args=grpo_config(work, precision, folder),
            train_dataset=Dataset.from_list([{"prompt": messages} for batch in batches for messages in batch]),
            callbacks=[_lap_callback(watch)],
        )
        _time_phases(trainer, watch)
        trainer.train()
    lengths = [row["completions/mean_length"] for row in trainer.state.log_history if "completions/mean_length" in row]
    for lap in watch.laps:
        lap["training"] = lap["total"] - lap["sampling"] - lap["scoring"]
    return watch.measurement(work, lengths)


def grpo_config(work: Work, precision: Precision, folder: str) -> Any:
    """One optimizer step on N responses, without reference model, recomputation, saving and logs."""
    from trl import GRPOConfig

    num_responses = work.num_prompts * work.num_samples_per_prompt
    is_long = work.output_max_length > LONG_RESPONSE
    micro_batch = gcd(num_responses, TRL_LONG_MICRO_BATCH if is_long else TRL_MICRO_BATCH)
    return GRPOConfig(
        output_dir=folder,
        use_cpu=True,
        bf16=precision != "fp32",
        model_init_kwargs={"dtype": WEIGHTS[precision]},
        cache_implementation=work.cache_implementation,
        num_generations=work.num_samples_per_prompt,
        max_completion_length=work.output_max_length,
        temperature=1.0,
        top_k=0,
        top_p=1.0,
        beta=0.0,
        per_device_train_batch_size=micro_batch,
        gradient_accumulation_steps=num_responses // micro_batch,
        gradient_checkpointing=False,
        learning_rate=work.learning_rate,
        max_steps=work.num_iterations,
        shuffle_dataset=False,
        dataloader_pin_memory=False,
        seed=work.seed,
        save_strategy="no",
        logging_steps=1,
        report_to="none",
        disable_tqdm=True,
    )


def lora_config() -> Any:
    """The adapter of ``--use_lora``."""
    from peft import LoraConfig

    return LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")


def _lap_callback(watch: Stopwatch) -> Any:
    from transformers import TrainerCallback

    class LapCallback(TrainerCallback):
        """Time from the end of one step to the end of the next, so that nothing is missing."""

        def on_train_begin(self, *arguments: Any, **options: Any) -> None:
            watch.start()

        def on_step_end(self, *arguments: Any, **options: Any) -> None:
            watch.lap()

    return LapCallback()


def _time_phases(trainer: Any, watch: Stopwatch) -> None:
    """Time the two phases at the start of a GRPO step."""
    for phase, name in (("sampling", "_generate"), ("scoring", "_calculate_rewards")):
        setattr(trainer, name, watch.phase(phase)(getattr(trainer, name)))
