"""Sample on the CPU and on the stand-in, and print the results: python -m tests.second_device.decoding MODEL"""

import json
import sys
from collections import ChainMap
from contextlib import nullcontext

from tests.second_device.installation import install
from tests.second_device.places import card, counts, refusals

card.name, card.major, card.minor, card.total_memory = "H100", 9, 0, 80 << 30
install()

import torch  # noqa: E402
from transformers import AutoTokenizer, MistralForCausalLM  # noqa: E402

from raft.rollout.decoding.native_backend import NativeBackend  # noqa: E402
from raft.rollout.generation import SamplingParams  # noqa: E402

PROMPTS = [[*range(5, 8 + i % 9)] for i in range(40)]
KEYS = [[i] for i in range(40)]


def sample(device, window, sampling):
    """Return the responses in one batch and in 36 slots, and what the device has counted for the batch."""
    model = MistralForCausalLM.from_pretrained(sys.argv[1], dtype=torch.float32, sliding_window=window)
    backend = NativeBackend(AutoTokenizer.from_pretrained(sys.argv[1]))
    with backend.sampling_from(nullcontext(model.to(device).eval())):
        in_slots = ChainMap(*backend.stream(PROMPTS, KEYS, sampling, {}, 36))
        counts.clear()
        in_batch = backend.generate(PROMPTS, range(40), KEYS, sampling)
    responses = [[(one.tokens, one.finish_reason) for one in both] for both in (in_batch, map(in_slots.get, range(40)))]
    return {"responses": responses, "counts": dict(counts)}


CASES = {
    "short": (None, SamplingParams(max_tokens=9, min_tokens=9, stop=("never",))),
    "long": (None, SamplingParams(max_tokens=41, min_tokens=41, stop=("never",))),
    "window": (6, SamplingParams(max_tokens=24, max_tokens_from=1, stop=("e", "t "))),
}
results = {name: {device: sample(device, *case) for device in ("cpu", "cuda")} for name, case in CASES.items()}
print(json.dumps(results | {"refused": [*refusals]}))
