"""Use the fake vLLM on the second device, and print what it leaves changed: python -m ...with_vllm TINY_MODEL"""

import gc
import sys
from contextlib import nullcontext, suppress

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.rollout.decoding import vllm_backend
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.decoding.native_backend import load_backend
from raft.rollout.generation import SamplingParams
from tests.rollout import fake_vllm
from tests.second_device.installation import install
from tests.second_device.places import refusals


def state():
    more = {"frozen": gc.get_freeze_count(), "random": torch.cuda.get_rng_state().tolist()}
    return fake_vllm.settings_of_process() | more


def main(name):
    install()
    torch.cuda.set_per_process_memory_fraction(0.9)  # the user's own
    tokenizer, policy = AutoTokenizer.from_pretrained(name), AutoModelForCausalLM.from_pretrained(name).cuda().eval()
    before, changed, weights_of = state(), {}, vllm_backend.merged_weights

    def compare(moment):
        changed.setdefault(moment, set()).update(key for key, value in state().items() if value != before[key])

    def start(*options):
        config = BackendConfig("vllm", vllm_options=[*options])
        return load_backend(config, ModelConfig(name, dtype="fp32"), tokenizer, width=32)

    def watched_weights(*arguments, **options):
        for weight in weights_of(*arguments, **options):
            compare("gathering weights")
            yield weight

    vllm_backend.merged_weights = watched_weights
    with fake_vllm.installed():
        with suppress(UserError):
            start("max_num_seqs=0")
        compare("failed start")
        changed["failed start"] |= {"weights"} if fake_vllm.CuMemAllocator.instance.is_mapped else set()
        backend = start()
        compare("start")
        with backend.sampling_from(nullcontext(policy)):
            compare("sync")
            backend.generate([[5, 6]], [0], [[0]], SamplingParams(max_tokens=2))
            compare("sampling")
        compare("sleep")
    print({moment: sorted(keys) for moment, keys in changed.items()}, refusals)


if __name__ == "__main__":
    main(sys.argv[1])
