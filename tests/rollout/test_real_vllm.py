"""Whole runs with vLLM itself, if it is installed: bash tests/vllm.sh"""

import json
import os
import pickle
import random
import shutil
import subprocess
import sys
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM

from raft.core import distributed
from raft.core.config import ModelConfig
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.decoding.native_backend import load_backend
from raft.rollout.decoding.rollout import rollout
from raft.rollout.decoding.vllm_process import shut_down_vllm
from raft.rollout.generation import SamplingParams
from tests.rollout.fake_vllm import settings_of_process
from tests.rollout.test_backends import HAS_VLLM, directories, greedy, models, tokenizer  # noqa: F401

pytestmark = pytest.mark.skipif(not HAS_VLLM, reason="no vLLM")
OPTIONS = ["enforce_eager=true", f"kv_cache_memory_bytes={64 * 2**20}"]


def test_vllm_decodes_more_responses_together_than_there_are_slots(directories, models, tokenizer):  # noqa: F811
    config = BackendConfig("vllm", vllm_options=OPTIONS)
    backend = load_backend(config, ModelConfig(directories[0], dtype="fp32"), tokenizer, width=64)
    engine, steps = backend._llm.llm_engine, []
    prompts, sampling = [[10 + i, 11] for i in range(14)], SamplingParams(max_tokens=40, max_tokens_from=1)
    with backend.sampling_from(nullcontext(models[0])):
        engine.step = lambda step=engine.step: steps.append(1) or step()
        options = {"num_samples": 3, "rollout_batch_size": 8, "seed": 0, "iteration": 1, "may_stream": True}
        lengths = [len(one.tokens) for one in rollout(backend, prompts, sampling=sampling, **options)]
    assert max(lengths) <= len(steps) < sum(lengths) / 8


def test_vllm_reads_the_context_of_yarn_and_leaves_the_process_alone(directories, tokenizer, tmp_path):  # noqa: F811
    file = shutil.copytree(directories[0], tmp_path / "yarn") / "config.json"
    settings = json.loads(file.read_text())
    settings["rope_parameters"] |= {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 128}
    file.write_text(json.dumps(settings))
    model, prompt = AutoModelForCausalLM.from_pretrained(file.parent).eval(), [10 + i % 97 for i in range(400)]

    def state():
        environment = dict(os.environ, _TORCHINDUCTOR_PYOBJECT_TENSOR_DATA_PTR="")  # torch's own, for compiled code
        return settings_of_process(), environment, random.getstate(), pickle.dumps(np.random.get_state())

    distributed.initialize()
    before = state()
    config = BackendConfig("vllm", vllm_options=OPTIONS)
    backend = load_backend(config, ModelConfig(str(file.parent), dtype="fp32"), tokenizer, width=512)
    sampling = SamplingParams(temperature=0.0, max_tokens=8, stop=tuple(f"never {i}" for i in range(5)))
    with backend.sampling_from(nullcontext(model)):
        (response,) = backend.generate([prompt], [0], [[0]], sampling)
    assert response.tokens == greedy(model, prompt, 8)
    shut_down_vllm()
    assert torch.distributed.is_initialized()
    assert state() == before


@pytest.mark.parametrize(
    ("flags", "limit"),
    [
        ("ppo --no_use_lora --dtype fp32 --output_min_length 2", 1e-4),
        ("align --algorithm grpo --use_lora --load_in_4bit --dtype fp32", 1e-4),
        ("align --algorithm raft++ --use_lora --vllm_adapter_only --dtype bf16 --discard_unfinished false", 0.1),
    ],
)
def test_vllm_follows_the_policy_in_training(flags, limit, directories, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")
    (tmp_path / "r.py").write_text("def size(responses): return [*map(len, responses)]")
    flags += (
        f" --model_name_or_path {directories[0]} --dataset_path raft:sums --reward {tmp_path}/r.py:size "
        "--num_raft_iteration 2 --raft_batch_size 4 --output_max_length 8 --prompt_max_length 110 --temperature 0.7 "
        f"--num_eval_prompts 2 --learning_rate 0.01 --output_dir {tmp_path}/run --rollout_backend vllm --vllm_options"
    )
    done = subprocess.run(
        [sys.executable, "-m", "raft", *flags.split(), *OPTIONS], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr[-3000:]
    metrics = json.loads((tmp_path / "run/iterations/0002/metrics.json").read_text())
    assert metrics["vllm/logprob_difference_mean"] < limit < metrics["kl/per_token"]
