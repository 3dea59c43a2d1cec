"""The anchor holds a run near its start: its numbers, its equivalences, and the runs that get it."""

from pathlib import Path
from statistics import fmean

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.ppo_config import PpoRunConfig
from raft.cli import main as cli
from raft.cli.arguments import parse
from raft.core.errors import UserError
from raft.functional.policy_loss import logprob_and_kl, sketch
from raft.runs.files import read_jsonl, write_jsonl
from tests.algorithms.test_policy_gradient import LEAN
from tests.interruptions import interrupted
from tests.stages.runs import run_many

pytestmark = pytest.mark.usefixtures("no_reports")
TIGHT = "--kl_loss_coefficient 0.5 --kl_budget 0.05"
RECIPES = Path(__file__).parents[2] / "scripts/configs"


@pytest.fixture
def command(talkative_model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rewards.py").write_text("def letters(responses):\n    return [text.count('o') for text in responses]")
    write_jsonl(Path("rows.jsonl"), ({"prompt": f"{i} dog" + " fox" * (i % 3)} for i in range(40)))
    usual = (
        f"align --model_name_or_path {talkative_model} --dtype fp32 --num_eval_prompts 2 "
        f"--dataset_path {tmp_path}/rows.jsonl --reward {tmp_path}/rewards.py:letters "
        "--output_max_length 8 --eval_every_n_iterations 0 --report_to none "
        "--num_train_epochs 1 --raft_batch_size 8 --num_samples_per_prompt 4 --num_raft_iteration 2 "
        "--learning_rate 3e-3 --lr_scheduler_type constant --no_discard_unfinished "
        "--per_device_train_batch_size 8 --temperature 1"
    )
    return lambda run, flags: f"{usual} {LEAN} --output_dir {tmp_path / run} {flags}".split()


def logged(run, name="train/loss"):
    return [row[name] for row in read_jsonl(Path(run, "metrics.jsonl")) if name in row and "reward/all_mean" in row]


def test_a_sketch_of_a_large_flat_vocabulary_has_the_exact_kl_on_average():
    generator = torch.Generator().manual_seed(0)
    reference = 2 * torch.randn(150_000, generator=generator)
    policy = reference + 0.5 * torch.randn(150_000, generator=generator)
    assert reference.softmax(0).topk(64).values.sum() < 0.15, "the likeliest tokens would miss most of it"
    exact = torch.nn.functional.kl_div(policy.log_softmax(0), reference.softmax(0), reduction="sum")
    sketches = sketch(reference.expand(100, -1), torch.full((100,), 149_999), torch.arange(100))
    logprobs, kl = logprob_and_kl(policy.expand(100, -1), sketches)
    assert kl.mean().item() == pytest.approx(exact.item(), rel=0.05)
    assert logprobs[0].item() == pytest.approx(policy.log_softmax(0)[-1].item())


def test_the_reference_itself_is_not_pulled_even_if_it_forbids_tokens():
    logits = torch.tensor([[1.0, 2.0, 0.5, -torch.inf, -torch.inf]], requires_grad=True)
    kl = logprob_and_kl(logits, sketch(logits.detach(), torch.tensor([2]), torch.tensor([0])))[1]
    assert kl == 0
    assert torch.autograd.grad(kl, logits)[0].abs().max() < 1e-7


@pytest.mark.parametrize(("temperature", "max_logits"), [(1, 1 << 26), (0.7, 5000)], ids=["whole", "cold in chunks"])
def test_the_loss_is_that_of_transformers(command, talkative_model, temperature, max_logits, monkeypatch, capsys):
    monkeypatch.setattr("raft.engine.losses.MAX_LOGITS", max_logits)
    monkeypatch.setattr("raft.functional.policy_loss.NUM_COMPARED", 1000)
    monkeypatch.setattr("raft.algorithms.loop.anchoring.BUDGET_TOKENS", 4)
    flags = f"{TIGHT} --export_every_n_iterations 1 --export_rounding none --temperature {temperature}"
    assert cli.main(command("run", flags)) == 0
    models = [AutoModelForCausalLM.from_pretrained(p) for p in (min(Path("run/exports").iterdir()), talkative_model)]
    tokenizer, total, count = AutoTokenizer.from_pretrained(talkative_model), 0, 0
    first, second = (
        fmean(len(row["response_tokens"]) for row in read_jsonl(Path(f"run/iterations/000{i}/samples.jsonl")))
        for i in (1, 2)
    )
    assert 4 < first != second
    budget = 0.05 * first / 4
    assert f"so the budget is {budget:.3g} nats each" in capsys.readouterr().out
    for row in read_jsonl(Path("run/iterations/0002/selected.jsonl")):
        prompt = tokenizer.apply_chat_template(row["prompt"], add_generation_prompt=True)["input_ids"]
        tokens = torch.tensor([prompt + row["response_tokens"]])
        now, initial = (model(tokens).logits[0, len(prompt) - 1 : -1].detach() for model in models)
        kl = torch.nn.functional.kl_div(now.log_softmax(-1), initial.softmax(-1), reduction="sum")
        total += torch.nn.functional.cross_entropy(now / temperature, tokens[0, len(prompt) :], reduction="sum")
        total += 0.5 * (kl + 5 * max(0, kl - budget) ** 2 / budget)
        count += len(now)
    assert logged("run", "train/over_kl_budget")[1] > 0
    assert logged("run")[1] == pytest.approx(total.item() / count, rel=1e-3)


def test_a_resumed_run_keeps_the_budget_of_its_first_responses(command, monkeypatch):
    monkeypatch.setattr("raft.algorithms.loop.anchoring.BUDGET_TOKENS", 4)
    flags = f"{TIGHT} --kl_num_responses 0 --save_every_n_iterations 1"
    assert cli.main(command("whole", flags)) == cli.main(command("parts", f"{flags} --num_raft_iteration 1")) == 0
    assert cli.main(command("parts", f"{flags} --resume")) == 0
    assert logged("parts") == logged("whole")


def test_a_long_run_gains_and_stays_at_its_budget(command, capsys):
    assert cli.main(command("budget", "--num_raft_iteration 22 --kl_budget 1")) == 0
    assert cli.main(command("constant", "--num_raft_iteration 14 --kl_loss_coefficient 0.1")) == 0
    assert "(--kl_loss_coefficient 0.1, rising beyond --kl_budget 1 nats" in capsys.readouterr().out
    held, free = (fmean(logged(run, "kl/per_response")[-8:]) for run in ("budget", "constant"))
    assert held < 2.5 < free / 2
    rewards = logged("budget", "reward/all_mean")
    assert fmean(rewards[-8:]) > 1.3 * rewards[0]


def test_accumulation_ranks_zero3_and_resuming_change_nothing(command, tmp_path):
    kinds = {"full": "", "lora": "--use_lora"}
    halves = "--per_device_train_batch_size 3 --gradient_accumulation_steps 2"
    singly = "--per_device_train_batch_size 1 --gradient_accumulation_steps 3"  # rank 0 alone takes two rounds
    on_two_ranks = {
        "full/two": singly,
        "full/shared": f"{singly} --offload_reference_model",
        "full/zero3": "--per_device_train_batch_size 3 --deepspeed raft:zero3",
        "lora/two": f"{singly} --offload_reference_model",  # an adapter has no copy to offload
        "lora/zero3": "--per_device_train_batch_size 2 --gradient_accumulation_steps 2 --deepspeed raft:zero3",
    }

    def of(run, flags=""):
        sizes = "--raft_batch_size 6 --num_train_epochs 2 --output_max_length 3 --kl_num_responses 0"
        return command(run, f"{TIGHT} {kinds[Path(run).parent.name]} {sizes} {flags}")

    for kind in kinds:
        assert cli.main(of(f"{kind}/plain")) == 0
        assert logged(f"{kind}/plain", "train/anchor_kl")[1] > 1e-3
        with interrupted("step", 4):
            assert cli.main(of(f"{kind}/resumed", "--save_steps 1")) != 0
        assert cli.main(["align", "--output_dir", f"{kind}/resumed", "--resume"]) == 0
        assert logged(f"{kind}/resumed") == logged(f"{kind}/plain")
    assert cli.main(of("full/accumulated", halves)) == 0
    run_many(tmp_path, [of(run, flags) for run, flags in on_two_ranks.items()], 2)

    for run in ("full/accumulated", *on_two_ranks):
        for name in ("train/loss", "train/anchor_kl"):
            assert logged(run, name) == pytest.approx(logged(Path(run).with_name("plain"), name), rel=2e-3), run


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--reward raft:helpful", (0.1, 6, 4, 1)),
        ("--dataset_path raft:prompts", (0.1, 6, 4, 1)),
        ("--reward llm:http://127.0.0.1:1/v1,model=m --reward rule:math", (0.1, 6, 4, 1)),
        ("--reward raft:helpful --kl_loss_coefficient 0.5", (0.5, 0, 4, 1)),
        ("--reward raft:helpful --kl_budget 0 --top_reward_percentage 0.5", (0.1, 0, 2, 1)),
        ("--reward raft:helpful --kl_loss_coefficient 0", (0, 0, 4, 1)),
        ("--reward raft:helpful --candidates column:gold", (0, 0, 4, 1)),
        ("--reward raft:helpful --kl_num_responses 0", (0, 0, 4, 1)),
        ("--reward raft:helpful --kl_num_responses 0 --use_lora", (0.1, 6, 4, 1)),
        ("--reward raft:helpful --algorithm raft,grpo --switch_when 2", (0, 0, 8, 2)),
        ("--reward rewards.py:letters,correct=1", (0, 0, 4, 1)),
        ("--reward rule:math", (0, 0, 4, 1)),
        ("--reward rule:math --kl_budget 3", (0.1, 3, 4, 1)),
        ("--reward rewards.py:letters,learned=true", (0.1, 6, 4, 1)),
        ("--reward rewards.py:letters,learned=true,correct=1", (0, 0, 4, 1)),
        ("--reward http://127.0.0.1:1,learned=True", (0.1, 6, 4, 1)),
        ("--reward http://127.0.0.1:1,protocol=llama-factory,tokenizer=t", (0.1, 6, 4, 1)),
        ("--reward http://127.0.0.1:1", (0, 0, 4, 1)),
        ("--reward rewards.py:letters", (0, 0, 4, 1)),
        ("--reward raft:helpful --kl_num_responses 0 --kl_budget 3", (0.1, 3, 4, 1)),
        ("", (0, 0, 4, 2)),
        ("--config {}/paper_hh_llama7b.yaml", (0, 0, 32, 2)),
        ("--config {}/hh_rlhf/raft.yaml --reward raft:helpful", (0, 0, 8, 4)),
    ],
)
def test_only_a_learned_reward_brings_the_anchor(command, flags, expected):
    config = parse(AlignConfig, [flag.format(RECIPES) for flag in flags.split()], prog="")
    anchor = config.algorithm
    assert (anchor.kl_loss_coefficient, anchor.kl_budget, config.raft.k, config.training.num_train_epochs) == expected


RELEASES = Path(__file__).parents[1] / "releases"


@pytest.mark.parametrize(
    ("run", "lacks_the_flag"),
    [("e3029c6/align_complete", True), ("896c640c/align_complete", False), ("1642f5d5/align_defaults_stopped", False)],
)
def test_a_stored_run_stays_without_an_anchor_and_a_new_run_obeys_its_config(run, lacks_the_flag, capsys):
    folder = RELEASES / run
    assert not parse(AlignConfig, ["--output_dir", str(folder), "--resume"], prog="").is_anchored
    assert "data_rules" not in capsys.readouterr().err
    assert parse(AlignConfig, ["--config", str(folder / "config.yaml")], prog="").is_anchored == lacks_the_flag


def test_a_budget_replaces_a_stored_default_of_no_anchor(tmp_path):
    flags = ["--config", str(RELEASES / "1642f5d5/align_defaults_stopped/config.yaml"), "--use_lora"]
    (tmp_path / "budget.yaml").write_text("kl_budget: 6")
    assert parse(AlignConfig, [*flags, "--config", str(tmp_path / "budget.yaml")], prog="").is_anchored
    assert not parse(AlignConfig, flags, prog="").is_anchored
    assert parse(AlignConfig, [*flags, "--kl_budget", "6"], prog="").is_anchored


@pytest.mark.parametrize(("family", "is_noisy"), [("gpt2", False), ("falcon", True)])
def test_dropout_is_turned_off_or_refused(command, talkative_model, family, is_noisy, capsys):
    tokenizer = AutoTokenizer.from_pretrained(talkative_model)
    sizes = {"vocab_size": len(tokenizer), "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= dict.fromkeys(("bos_token_id", "eos_token_id"), tokenizer.eos_token_id)
    config = AutoConfig.for_model(family, **sizes, hidden_dropout=0.5, resid_pdrop=0.5, initializer_range=0.3)
    for part in (tokenizer, AutoModelForCausalLM.from_config(config)):
        part.save_pretrained("noisy")
    flags = f"{TIGHT} --model_name_or_path noisy --num_raft_iteration 1 --output_max_length 2"
    assert cli.main(command("run", flags)) == (2 if is_noisy else 0)
    assert ("before any training" in capsys.readouterr().err) == is_noisy
    assert is_noisy or logged("run", "train/anchor_kl")[0] <= 1e-6


def test_ppo_reads_a_recipe_that_turns_the_anchor_off():
    assert parse(PpoRunConfig, ["--config", f"{RECIPES}/hh_rlhf/raft.yaml"], prog="").raft.raft_batch_size == 1024


def test_other_algorithms_refuse_a_budget():
    with pytest.raises(UserError, match="--kl_budget: got 3 with --algorithm grpo, expected raft"):
        parse(AlignConfig, ["--algorithm", "grpo", "--kl_budget", "3"], prog="")
