"""--init_lora_weights orthogonal with the further adapters of a run."""

import pytest
import torch

from raft.algorithms import ppo
from raft.cli.main import main

pytestmark = pytest.mark.usefixtures("no_reports")


@pytest.fixture
def run(tiny_model, prompts, preferences, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sampling = "--num_raft_iteration 1 --raft_batch_size 2 --output_max_length 4 --kl_num_responses 0"

    def start(command, flags):
        data = f"--dataset_path {preferences}" if command == "reward" else f"--dataset_path {prompts} {sampling}"
        model = f"--model_name_or_path {tiny_model} --use_lora --dtype fp32"
        return main(f"{command} {model} {data} --max_steps 1 --skip checks --output_dir {command} {flags}".split())

    return start


@pytest.fixture(params=[4, 8])
def quantised(request):
    if request.param == 4:
        pytest.importorskip("bitsandbytes", reason="bitsandbytes is not installed")
    return f"--load_in_{request.param}bit"


def test_a_critic_starts_orthogonal_on_a_quantised_base(run, quantised, monkeypatch):
    build, matrices = ppo.build_critic, []

    def build_and_record(config, policy):
        critic = build(config, policy)
        matrices.extend(p.detach().clone() for key, p in policy.module.named_parameters() if "down_proj.lora_" in key)
        return critic

    monkeypatch.setattr(ppo, "build_critic", build_and_record)
    assert run("ppo", f"--reward rule:repetition --init_lora_weights orthogonal {quantised}") == 0
    _, down, _, up = matrices  # each follows the policy's
    assert down.any()
    assert up.any()
    torch.testing.assert_close(up @ down, torch.zeros(32, 64), atol=1e-6, rtol=0)


def test_such_a_reward_model_shares_a_quantised_base(run, quantised):
    assert run("reward", f"--init_lora_weights orthogonal {quantised}") == 0
    assert run("align", f"--reward reward/final --share_base_model {quantised}") == 0


@pytest.mark.parametrize(
    ("flag", "others"), [("lora_r", ""), ("critic_lora_r", ""), ("critic_lora_r", "--no_share_base_model")]
)
def test_an_odd_rank_is_refused_by_its_flag(run, flag, others, capsys):
    assert run("ppo", f"--reward rule:repetition --init_lora_weights orthogonal --{flag} 3 {others}") == 2
    assert f"--{flag}: got 3, expected an even number with --init_lora_weights orthogonal." in capsys.readouterr().err


def test_a_critic_that_continues_an_adapter_ignores_the_rank(run):
    assert run("reward", "") == 0
    assert run("ppo", "--reward reward/final --init_lora_weights orthogonal --critic_lora_r 3") == 0
