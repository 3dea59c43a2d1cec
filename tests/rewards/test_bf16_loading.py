"""A reward model reaches bf16 without a copy in fp32, and has the weights that such a copy would give."""

import shutil
from pathlib import Path

import peft
import pytest
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from raft.cli.arguments import parse
from raft.functional.rounding import narrow
from raft.rewards.models.reward_model import load_reward_model
from raft.stages.offline_config import RewardModelingConfig
from raft.stages.reward_setup import load_model


def saved(source, folder, dtype):
    shutil.copytree(source, folder)
    AutoModelForSequenceClassification.from_pretrained(source, dtype=dtype).save_pretrained(folder)
    return str(folder)


def scorer(path, dtype):
    return load_reward_model(path, base=None, dtype=dtype, batch_size=2).model.classifier


@pytest.mark.parametrize("stored", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("has_adapter", [False, True])
def test_the_body_is_rounded_once_and_the_head_is_exact(tiny_reward_model, tmp_path, stored, has_adapter):
    path = saved(tiny_reward_model, tmp_path / "model", stored)
    if has_adapter:
        torch.manual_seed(0)
        base = AutoModelForSequenceClassification.from_pretrained(path, dtype=torch.float32)
        base.score.weight.data.normal_()
        lora, path = peft.LoraConfig(task_type="SEQ_CLS", init_lora_weights=False), str(tmp_path / "adapter")
        peft.get_peft_model(base, lora).save_pretrained(path)
    exact = scorer(path, "fp32").state_dict()
    expected = {name: weight if name == "score.weight" else narrow(weight) for name, weight in exact.items()}
    torch.testing.assert_close(dict(scorer(path, "bf16").state_dict()), expected, rtol=0, atol=0)


@pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="needs Linux")
def test_weights_stay_in_their_file_which_all_ranks_share(tiny_reward_model, tmp_path):
    path = saved(tiny_reward_model, tmp_path / "model", torch.bfloat16)
    config = parse(RewardModelingConfig, ["--model_name_or_path", path, "--dtype=bf16", "--dataset_path=x"], prog="")
    for model in (scorer(path, "bf16"), load_model(config, AutoTokenizer.from_pretrained(path))):
        lines = [line for line in Path("/proc/self/maps").read_text().splitlines() if path in line]
        places = [range(*(int(end, 16) for end in line.split()[0].split("-"))) for line in lines]
        matrices = [weight for weight in model.model.parameters() if weight.ndim == 2]
        assert all(any(weight.data_ptr() in place for place in places) for weight in matrices)
