"""Under ZeRO-3 no rank ever holds a full model: not while it loads, runs layer by layer, or is exported."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from raft.core.config import ModelConfig
from raft.stages.planning.estimate import Model
from raft.stages.planning.machine import Machine
from raft.stages.planning.meta_device import language_model
from tests.conftest import ROOT, build_tokenizer, run_ranks

SCRIPT = """
import gc, json, sys, threading, time
from pathlib import Path
import torch
from raft.core import distributed
from raft.core.config import LoraConfig, ModelConfig, TrainingConfig
from raft.engine.build import build_policy, load_frozen
from raft.engine.checkpoint import load_engine, save_engine
from raft.engine.export import export
from raft.engine.build import loading_for
from raft.models.critic import load_critic
from raft.models.tokenizer import load_tokenizer
from raft.models.sharding import layer_by_layer

def anonymous():  # resident memory without files, which the system can drop
    return 1024 * int(Path("/proc/self/status").read_text().split("RssAnon:")[1].split()[0])

class Peak:
    def __enter__(self):
        gc.collect()
        self.start = self.highest = anonymous()
        self.runs = True
        self.thread = threading.Thread(target=self.watch)
        self.thread.start()
        return self
    def watch(self):
        while self.runs:
            self.highest = max(self.highest, anonymous())
            time.sleep(0.002)
    def __exit__(self, *_):
        self.runs = False
        self.thread.join()
        peaks[name] = self.highest - self.start

directory, zero3 = Path(sys.argv[1]), sys.argv[2]
model, training, peaks = ModelConfig(str(directory / "model"), dtype="fp32"), TrainingConfig(deepspeed=zero3), {}
distributed.initialize()
ids = torch.load(directory / "ids.pt")
load_frozen(ModelConfig(sys.argv[3], dtype="fp32"), training)  # imports libraries
name = "loading"
with Peak():
    reference = load_frozen(model, training)
name = "running"
with Peak(), torch.no_grad(), layer_by_layer(reference):
    # Rank 0 runs more passes than rank 1, which waits for it in a collective operation.
    logits = [reference(input_ids=ids[i:i + 1]).logits for i in range(distributed.rank(), 3, 2)]
    logits = [one for own in distributed.all_gather(logits) for one in own]
del reference
engine = build_policy(model, LoraConfig(), training, seed=0, total_steps=1)
name = "exporting"
with Peak():
    export(engine, load_tokenizer(model), directory / "exported", card="", base_model="")
del engine
lora = LoraConfig(use_lora=True, lora_r=4)
name = "policy with adapters"
with Peak():
    engine = build_policy(model, lora, training, seed=0, total_steps=1)
save_engine(engine, directory / "state")
name = "resuming"
with Peak():
    load_engine(engine, directory / "state")
export(engine, load_tokenizer(model), directory / "adapter", card="", base_model=model.model_name_or_path)
del engine
name = "critic"
with Peak(), loading_for(training):
    critic = load_critic(model, lora)
del critic
name = "merging"
with Peak():
    load_frozen(ModelConfig(str(directory / "adapter"), dtype="fp32"), training)
peaks = distributed.all_gather(peaks)
if distributed.is_main():
    torch.save(torch.cat([logits[0], logits[2], logits[1]]), directory / "logits.pt")
    print(json.dumps(peaks))
distributed.shutdown()
"""


@pytest.mark.parametrize(
    ("width", "depth", "num_tokens", "allowance"),
    [(512, 10, 2_000, 40 << 20), pytest.param(1024, 18, 8_000, 128 << 20, marks=pytest.mark.long)],
    ids=["43M", "310M"],
)
def test_no_rank_holds_a_full_model(width, depth, num_tokens, allowance, tmp_path: Path, tiny_model: str) -> None:
    """The allowance above a share and a layer is for buffers, and the share of a head that is tied after loading."""
    from transformers import LlamaConfig, LlamaForCausalLM

    tokenizer = build_tokenizer(tmp_path / "model")
    config = LlamaConfig(
        vocab_size=num_tokens, hidden_size=width, intermediate_size=4 * width, num_hidden_layers=depth,
        num_attention_heads=8, max_position_embeddings=64, tie_word_embeddings=True,
        eos_token_id=tokenizer.eos_token_id,
    )  # fmt: skip
    torch.manual_seed(0)
    # Stored in another dtype, or a full model would only be a mapped file, which is not counted.
    LlamaForCausalLM(config).bfloat16().save_pretrained(tmp_path / "model")
    model = LlamaForCausalLM.from_pretrained(tmp_path / "model", dtype=torch.float32)
    ids = torch.arange(24).view(3, 8)
    torch.save(ids, tmp_path / "ids.pt")
    with torch.no_grad():
        expected = torch.cat([model(input_ids=row[None]).logits for row in ids])
    module = language_model(ModelConfig(str(tmp_path / "model"), dtype="fp32"))
    planned = Model("reference policy", module, is_sharded=True).memory(Machine(memory=0, num_processes=2))
    assert planned.weights == 2 * sum(parameter.numel() for parameter in model.parameters()) > 2 * allowance
    assert planned.layer == 4 * sum(parameter.numel() for parameter in model.model.layers[0].parameters())
    assert planned.weights > planned.layer + 1.5 * allowance, "a full model is far above the bounds"

    printed = run_ranks(SCRIPT, 2, tmp_path, ROOT / "scripts/deepspeed/zero3.json", tiny_model)
    for peaks in json.loads(printed.splitlines()[-1]):
        for name in ("loading", "policy with adapters", "critic", "merging"):
            assert peaks.pop(name) <= planned.weights + planned.layer + allowance, name
        for name in ("running", "exporting", "resuming"):
            assert peaks.pop(name) <= planned.layer + allowance, name
        assert not peaks
    assert torch.equal(torch.load(tmp_path / "logits.pt"), expected)
    exported, original = (load_file(tmp_path / name / "model.safetensors") for name in ("exported", "model"))
    assert exported.keys() == original.keys()
    assert all(torch.equal(exported[name], original[name].float()) for name in original)
