"""Commands to run with their GPU defaults, and their inputs."""

import gc
import json
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import NamedTuple

H100, T4 = ("H100",), ("T4",)
BOTH = H100 + T4


class Case(NamedTuple):
    """A command, and where it runs.

    An H100 computes in bf16 and packs its rows; a T4 computes in fp32 and pads them. Every stage runs on both, and so
    do ZeRO-2, ZeRO-3 and two ranks. Most cases that only vary or combine these run on one.
    """

    cards: tuple[str, ...]
    command: str
    num_ranks: int = 1


TRAIN = "--model_name_or_path {model} --output_dir {out} --per_device_train_batch_size 5 --learning_rate 1e-3"
LOOP = (
    f"{TRAIN} --dataset_path {{data}}/prompts.jsonl --eval_dataset_path {{data}}/held_out.jsonl --num_eval_prompts 2 "
    "--num_raft_iteration 2 --raft_batch_size 4 --output_max_length 6 --prompt_max_length 64"
)
SCORED = f"{LOOP} --reward_model_or_path {{runs}}/reward/final"
ALIGN, PPO = f"align {SCORED} --num_samples_per_prompt 3", f"ppo {SCORED} --num_train_epochs 1"
SFT = f"sft {TRAIN} --dataset_path {{data}}/chats.jsonl"
REWARD, DPO = (f"{name} {TRAIN} --dataset_path {{data}}/pairs.jsonl" for name in ("reward", "dpo"))
SLOTS, LORA, FULL = "--inference_batch_size_per_device 4", "--use_lora true", "--use_lora false"
# One iteration of at least two steps. The evaluation after it samples from the updated policy.
ONCE = "--num_raft_iteration 1 --per_device_train_batch_size 2 --skip report"
UNPADDED = f"{SFT} {LORA} --per_device_train_batch_size 1 --max_steps 2 --skip checks report"
DEFAULTS = (  # the run chooses its lengths, learning rate and batches
    "align --model_name_or_path {data}/models/brief --output_dir {out} --dataset_path {data}/prompts.jsonl "
    "--eval_dataset_path {data}/held_out.jsonl --reward_model_or_path {runs}/reward/final --num_raft_iteration 2 "
    "--raft_batch_size 4 --num_samples_per_prompt 3"
)
CASES = {  # "reward" comes first, because others read its model; "defaults" come last, because their patches last
    "reward": Case(BOTH, f"{REWARD} {FULL}"),
    "reward-lora": Case(H100, f"{REWARD} {LORA}"),
    "sft": Case(BOTH, f"{SFT} {FULL}"),
    "sft-lora": Case(BOTH, f"{SFT} {LORA} --gradient_checkpointing true"),
    "dpo": Case(BOTH, f"{DPO} --output_max_length 6"),
    "chat": Case(BOTH, "chat {model} --output_max_length 10"),
    "align": Case(BOTH, ALIGN),
    "align-slots-lora": Case(BOTH, f"{ALIGN} {SLOTS} {LORA} --kl_coefficient 0.1"),
    "grpo": Case(H100, f"{ALIGN} {SLOTS} {ONCE} --algorithm grpo --kl_coefficient 0.1 --per_device_train_batch_size 6"),
    "online-dpo": Case(H100, f"{ALIGN} {ONCE} --algorithm online-dpo"),
    "ppo": Case(BOTH, f"{PPO} --num_train_epochs 2"),
    "ppo-full": Case(H100, f"{PPO} {FULL} {ONCE}"),
    "tools": Case(H100, f"{ALIGN} {ONCE} --tools raft.examples.calculator --prompt_max_length 480"),
    "offload": Case(BOTH, f"{ALIGN} {ONCE} --deepspeed raft:zero2_offload"),
    "align-2": Case(H100, f"{ALIGN} {SLOTS} --per_device_train_batch_size 2", num_ranks=2),
    "ppo-2-zero2": Case(H100, f"{PPO} {ONCE} --num_train_epochs 2 --deepspeed raft:zero2", num_ranks=2),
    "align-2-zero3": Case(T4, f"{ALIGN} {SLOTS} {ONCE} --raft_batch_size 6 --deepspeed raft:zero3", num_ranks=2),
    "encoder": Case(H100, f"{REWARD} --model_name_or_path {{data}}/models/encoder"),
    "dynamic-rope": Case(T4, f"{ALIGN} {SLOTS} {ONCE} --model_name_or_path {{data}}/models/rope"),
    "experts": Case(BOTH, f"{ALIGN} {ONCE} --model_name_or_path {{data}}/models/experts"),
    "unpadded": Case(BOTH, UNPADDED),
    "unpadded-fp32": Case(H100, f"{UNPADDED} --dtype fp32"),
    "defaults-lora": Case(BOTH, f"{DEFAULTS} {LORA} --reward_model_or_path {{data}}/trial-reward/final"),
    "defaults-2-zero3": Case(H100, f"{DEFAULTS} {FULL} --deepspeed raft:zero3", num_ranks=2),
    "defaults-vllm-zero3": Case(H100, f"{DEFAULTS} {FULL} --deepspeed raft:zero3 --rollout_backend vllm"),
}
TRIAL = {"trial-reward": CASES["reward"], "trial": CASES["defaults-lora"]}  # on a CPU, before all cases
AFTER_A_TRIAL = {"again": Case(H100, "align --config {data}/trial/config.yaml --output_dir {out}")}


def prepare_defaults() -> None:
    """Give the process of a case a fake vLLM, and count the memory that ZeRO-3 expects and finds when it samples."""
    import torch

    from raft.algorithms.loop import sampler_setup
    from raft.rollout.decoding.native_backend import NativeBackend
    from tests.rollout import fake_vllm
    from tests.second_device.doctor import LASTING
    from tests.second_device.places import counts, device, state

    LASTING.enter_context(fake_vllm.installed())
    sys.modules["vllm"].__spec__ = ModuleSpec("vllm", None)
    state.of_other_programs = torch.empty(device().index << 20, dtype=torch.uint8, device=device())
    decide, sample = sampler_setup.can_gather_weights, NativeBackend.sampling_from

    def deciding(held, *sizes):
        counts["bytes expected"] = held
        return decide(held, *sizes)

    def sampling(backend, policy):
        gc.collect()
        counts["bytes found"] = state.allocated
        return sample(backend, policy)

    sampler_setup.can_gather_weights, NativeBackend.sampling_from = deciding, sampling


def write_models(model: str, folder: Path) -> None:
    """Write an encoder, two models whose decode step may wait for the GPU, and one that ends its responses early."""
    import transformers as t

    shape = {"vocab_size": 384, "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1}
    shape |= {"num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 512}
    rope = {"rope_type": "dynamic", "rope_theta": 1e4, "factor": 2.0}
    t.set_seed(0)
    tokenizer, brief = t.AutoTokenizer.from_pretrained(model), t.LlamaForCausalLM(t.LlamaConfig(**shape))
    brief.model.embed_tokens.weight.data[:, 0] = brief.lm_head.weight.data[tokenizer.eos_token_id, 0] = 1.0
    brief.generation_config.eos_token_id = tokenizer.eos_token_id
    for name, one in {
        "brief": brief,
        "encoder": t.BertForMaskedLM(t.BertConfig(**shape)),
        "rope": t.LlamaForCausalLM(t.LlamaConfig(**shape, rope_parameters=rope)),
        "experts": t.MixtralForCausalLM(t.MixtralConfig(**shape, num_local_experts=4)),
    }.items():
        one.save_pretrained(folder / name)
        tokenizer.save_pretrained(folder / name)


def write_data(folder: Path) -> None:
    """Write a few prompts, chats and preference pairs."""
    prompts = [f"What is {i} plus {'1' * (1 + i % 5)}?" for i in range(10)]
    turns = [[{"role": "user", "content": one}, {"role": "assistant", "content": one[8:]}] for one in prompts]
    files = {
        "prompts": [{"prompt": one} for one in prompts[4:]],
        "held_out": [{"prompt": one} for one in prompts[:4]],
        "chats": [{"messages": one} for one in turns],
        "pairs": [{"prompt": one, "chosen": f"It is {one[8:]}", "rejected": "No."} for one in prompts],
    }
    for name, rows in files.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
