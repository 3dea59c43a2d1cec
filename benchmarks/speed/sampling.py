"""Time the sampling of long responses in bf16 on a CPU: the built-in sampler, TRL's GRPOTrainer, or vLLM.

    OMP_NUM_THREADS=1 python -m benchmarks.speed.sampling raft --questions gsm8k/train.jsonl --length 150

Every response has the same length, so that all tools sample the same number of tokens. This toolkit and TRL sample from
a LoRA policy, as in training. vLLM gets the plain model, which spares it the adapter and the transfer of weights.
"""

import argparse
import os
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.common import Work, load_tokenizer, silence
from benchmarks.speed.peers import grpo_config, lora_config
from raft.data.files.raw_rows import iter_values

NUM_SAMPLES = 4  # per prompt, as in RAFT with a checker


@dataclass(frozen=True)
class Job:
    """A model, the prompts as messages, and the length of every response in tokens."""

    model: str
    prompts: list[list[dict[str, str]]]
    length: int

    def tokens(self) -> list[list[int]]:
        """Encode the prompts with the model's template."""
        options = {"add_generation_prompt": True, "return_dict": False}
        return [load_tokenizer(self.model).apply_chat_template(prompt, **options) for prompt in self.prompts]


Timing = tuple[float, int]  # CPU seconds, and the number of sampled tokens


def time_raft(job: Job) -> Timing:
    """Time the built-in sampler, including the copies of the weights that it makes for each rollout."""
    from peft import get_peft_model
    from transformers import AutoModelForCausalLM

    from raft.rollout.decoding.native_backend import NativeBackend
    from raft.rollout.generation import SamplingParams

    policy = get_peft_model(AutoModelForCausalLM.from_pretrained(job.model, dtype="bfloat16"), lora_config()).eval()
    backend, prompts = NativeBackend(load_tokenizer(job.model), merges=True), job.tokens()
    numbers = range(NUM_SAMPLES * len(prompts))
    rows, keys = [number // NUM_SAMPLES for number in numbers], [[number] for number in numbers]
    start = time.process_time()
    with backend.sampling_from(nullcontext(policy)):
        responses = backend.generate(prompts, rows, keys, SamplingParams(max_tokens=job.length, min_tokens=job.length))
    return time.process_time() - start, sum(len(response.tokens) for response in responses)


class _SampledError(Exception):
    """Ends TRL's step before it trains."""


def time_trl(job: Job) -> Timing:
    """Time GRPOTrainer from the start of its training to its first call of the reward."""
    from datasets import Dataset
    from trl import GRPOTrainer

    timings: list[Timing] = []

    def reward(completion_ids: list[list[int]], **columns: Any) -> list[float]:
        timings.append((time.process_time() - start, sum(map(len, completion_ids))))
        raise _SampledError

    work = Work(num_prompts=len(job.prompts), num_samples_per_prompt=NUM_SAMPLES, output_max_length=job.length)
    rows = Dataset.from_list([{"prompt": prompt} for prompt in job.prompts])
    with TemporaryDirectory() as folder, silence(), suppress(_SampledError):
        arguments = grpo_config(work, "bf16", folder)
        arguments.generation_kwargs = {"min_new_tokens": job.length}
        trainer = GRPOTrainer(job.model, reward, arguments, train_dataset=rows, peft_config=lora_config())
        start = time.process_time()
        trainer.train()
    return timings[0]


def time_vllm(job: Job) -> Timing:
    """Time vLLM after its start, its compilation and a warm-up. It runs in this process, whose time is measured."""
    os.environ.update(VLLM_ENABLE_V1_MULTIPROCESSING="0", VLLM_NO_USAGE_STATS="1", VLLM_CPU_KVCACHE_SPACE="2")
    os.environ.update(VLLM_CPU_OMP_THREADS_BIND="nobind", MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
    from vllm import LLM, SamplingParams

    prompts = job.tokens()
    width = max(map(len, prompts)) + job.length
    llm = LLM(
        job.model, dtype="bfloat16", max_model_len=width, seed=0, distributed_executor_backend="external_launcher"
    )
    llm.generate("Warm up.", SamplingParams(n=NUM_SAMPLES, max_tokens=2), use_tqdm=False)
    sampling = SamplingParams(n=NUM_SAMPLES, max_tokens=job.length, ignore_eos=True)
    start = time.process_time()
    results = llm.generate([{"prompt_token_ids": prompt} for prompt in prompts], sampling, use_tqdm=False)
    return time.process_time() - start, sum(len(output.token_ids) for result in results for output in result.outputs)


TOOLS: dict[str, Callable[[Job], Timing]] = {"raft": time_raft, "trl": time_trl, "vllm": time_vllm}


def main() -> None:
    """Time one tool, and print a line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tool", choices=TOOLS)
    parser.add_argument("--questions", required=True, help="a file with the column question")
    parser.add_argument("--model", default="ibm-granite/granite-4.0-350m")
    parser.add_argument("--num_prompts", type=int, default=16)
    parser.add_argument("--length", type=int, default=150, help="tokens of each response")
    options = parser.parse_args()
    rows: list[Any] = [row for _, row in iter_values(options.questions)][: options.num_prompts]
    prompts = [[{"role": "user", "content": row["question"]}] for row in rows]
    seconds, num_tokens = TOOLS[options.tool](Job(options.model, prompts, options.length))
    print(f"{options.tool}: {num_tokens} tokens in {seconds:.0f} CPU seconds, {num_tokens / seconds:.0f} per second")


if __name__ == "__main__":
    main()
