"""RAFT measures how far an iteration moves the policy, and finds its own learning rate."""

import json
import signal
from math import ceil, log, nan
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.same_run import differences
from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.loop.progress import Progress
from raft.algorithms.loop.step_size import Evidence, RateSearch
from raft.cli import main as cli
from raft.cli.arguments import parse
from raft.core.errors import UserError
from raft.data.tokens.token_rows import TokenRow
from raft.models.forward import kl_since
from raft.runs.config_file import to_yaml
from raft.runs.files import read_jsonl, write_jsonl
from tests.algorithms.test_policy_gradient import LEAN, rows_of, undrawn  # noqa: F401
from tests.algorithms.test_step_size_at_scale import ENGINE
from tests.conftest import SENTENCES, run_raft
from tests.interruptions import interrupted

REWARDS = """
from zlib import crc32

def noise(responses):
    return [crc32(text.encode()) / 2**32 + place / 1e6 for place, text in enumerate(responses)]
"""
WARNING = "moved the model by"
SMALL = "--raft_batch_size 8 --num_samples_per_prompt 2 --output_max_length 1"  # an iteration has two steps


@pytest.fixture
def command(talkative_model, prompts, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rewards.py").write_text(REWARDS)

    def make(name, flags="", data=prompts, lean=LEAN):
        return (
            f"align --model_name_or_path {talkative_model} --reward {tmp_path}/rewards.py:noise "
            "--raft_batch_size 32 --num_samples_per_prompt 4 --num_raft_iteration 2 --output_max_length 10 "
            "--num_train_epochs 1 --per_device_train_batch_size 4 --lr_scheduler_type constant --temperature 1 "
            "--no_discard_unfinished --kl_num_responses 0 --eval_every_n_iterations 0 --dtype fp32 --report_to none "
            f"--dataset_path {data} --output_dir {tmp_path}/{name}/run {lean} {flags}"
        ).split()

    return make


@pytest.fixture
def checked(command):
    """Make the reward a checker that passes all responses."""
    Path("rewards.py").write_text(REWARDS + "noise.correct_score = 0\n")
    return "--use_lora"


def logged(name, key):
    return [row[key] for row in rows_of(Path(name, "run"), key)]


def rates(name):
    return logged(name, "train/learning_rate")


@pytest.fixture
def sensitive_model(talkative_model, tmp_path):
    """The same function as the talkative model, but every step changes it far more: its inner weights are small."""
    model = AutoModelForCausalLM.from_pretrained(talkative_model)
    with torch.no_grad():
        for layer in model.model.layers:
            layer.post_attention_layernorm.weight *= 1000
            layer.mlp.gate_proj.weight /= 1000
            layer.mlp.up_proj.weight /= 1000
    model.save_pretrained(tmp_path / "sensitive")
    AutoTokenizer.from_pretrained(talkative_model).save_pretrained(tmp_path / "sensitive")
    return tmp_path / "sensitive"


def test_one_default_serves_a_sensitive_model_and_a_sluggish_one(command, sensitive_model, capsys):
    sensitive = f"--model_name_or_path {sensitive_model}"
    assert cli.main(command("sluggish")) == cli.main(command("sensitive", sensitive)) == 0
    assert WARNING not in capsys.readouterr().out
    assert rates("sluggish")[:3] == pytest.approx([2e-6, 2e-5, 2e-5]), "it rises tenfold after the first step"
    assert rates("sluggish")[-1] == pytest.approx(1e-4), "and ends at the highest rate"
    assert logged("sensitive", "step_size/target") == pytest.approx([4 * log(4)] * 2)
    assert 4 * log(4) / 4 < logged("sensitive", "step_size/kl")[-1] < 4 * log(4) * 2
    assert rates("sensitive")[-1] < 5e-5

    settings, flags = Path("fixed.yaml"), "--config fixed.yaml --output_min_length 10 --num_samples_per_prompt 2"
    flags += " --num_raft_iteration 1"
    settings.write_text("learning_rate: 0.3\ntarget_step: 0\n")
    assert cli.main(command("fixed", flags)) == 0
    assert {*rates("fixed")} == {0.3}
    assert logged("fixed", "step_size/kl")[0] > 8 * log(2)
    printed = capsys.readouterr().out
    assert printed.count(WARNING) == 1

    assert "Remove learning_rate from the command and from any --config file" in printed
    assert "start again with --target_step 4" in printed
    settings.write_text(settings.read_text().replace("learning_rate: 0.3\n", ""))
    assert cli.main(command("advised", f"{flags} --target_step 4")) == 0
    assert rates("advised")[0] == pytest.approx(2e-6)
    assert WARNING not in capsys.readouterr().out
    assert len({*rates("advised")}) > 1


def measuring(monkeypatch, steps):
    """The steps are fractions of the largest one: after the first step, and after iterations 1, 2 and 5."""
    measured = iter(steps)
    monkeypatch.setattr(
        "raft.algorithms.loop.step_size.kl_since",
        lambda record, model, rows, batching: next(measured) * 4 * log(2) * len(rows),
    )


@pytest.fixture
def control(monkeypatch):
    """Call the control as the trainer does, for six iterations of eight steps. Return their mean rates and warnings."""
    monkeypatch.setattr("raft.algorithms.loop.step_size.record_predictions", lambda *arguments: {})

    def run(steps, target_step=4, more=""):
        measuring(monkeypatch, steps)
        flags = f"--reward rule:math --raft_batch_size 32 --dtype fp32 --learning_rate 2e-6 --target_step {target_step}"
        config, progress = parse(AlignConfig, f"{flags} {more}".split(), prog=""), Progress()
        rows, means, warnings = [TokenRow([0, 0], [False, True])] * 32, [], []
        for _ in range(6):
            step_size = RateSearch(config, ENGINE, None, progress, rows, Evidence(log(2), 1, 0), num_steps=8)
            step_size.start()
            for _ in range(8):
                step_size.count_step(step_size.peak)
            metrics, warning = step_size.end()
            means.append(metrics["step_size/learning_rate"])
            warnings.append(warning)
        return means, warnings

    return run


def test_a_fixed_rate_that_is_far_too_high_gets_one_warning(control):
    means, warnings = control([1, 16, 16], target_step=0)
    assert means == pytest.approx([2e-6] * 6)
    assert [WARNING in warning for warning in warnings] == [False, True, False, False, False, False]


def test_a_large_first_step_does_not_end_the_search(control):
    """Eight steps like the first would reach half of the limit, but the iteration reaches a sixteenth."""
    means, _ = control([1 / 16, 1 / 16, 1 / 2, 1 / 2])
    assert means == pytest.approx([2e-6 * factor for factor in (1, 4, 4, 4, 4, 4)])


@pytest.mark.parametrize(
    ("flags", "highest"),
    [
        ("", 1e-4),
        ("--kl_budget 6", 2e-5),
        ("--kl_budget 6 --target_step 8", 4e-5),
        ("--kl_budget 6 --learning_rate 3e-5", 3e-5),
        ("--kl_budget 6 --use_lora --learning_rate 1e-4", 1e-3),
    ],
)
def test_an_anchor_limits_the_rate_of_all_weights(flags, highest, control):
    assert control([1e-6] * 20, more=flags)[0][-1] == pytest.approx(highest)


def test_a_run_names_that_limit(command, capsys):
    assert cli.main(command("run", f"{SMALL} --num_raft_iteration 1 --kl_budget 6")) == 0
    assert "the rate rises at most to 2e-05" in capsys.readouterr().out


def test_a_repeat_has_that_limit_too(command, monkeypatch):
    measuring(monkeypatch, [1e-9] * 20)
    assert cli.main(command("run", f"{SMALL} --kl_budget 6")) == 0
    assert cli.main(["align", "--config", "run/run/config.yaml", "--output_dir", "again/run"]) == 0
    assert [max(rates(name)) for name in ("run", "again")] == pytest.approx([2e-5, 2e-5])


def test_a_checker_of_conditions_keeps_that_limit_when_it_is_repeated_or_resumed(command, monkeypatch, capsys):
    measuring(monkeypatch, [1e-9] * 20)
    checker = "def noise(responses, word):\n    return [crc32(text.encode()) for text in responses]\n"
    Path("rewards.py").write_text(f"from zlib import crc32\n{checker}noise.correct_score = 0\n")
    words = [a + b for a in "abcdef" for b in "ghij"]
    write_jsonl(Path("rows.jsonl"), [{"prompt": f"Use {word}", "word": word} for word in words])
    flags = f"{SMALL} --num_raft_iteration 1 --save_every_n_iterations 1 --kl_num_responses 2"
    assert cli.main(command("run", flags, data="rows.jsonl")) == 0
    assert "the rate rises at most to 2e-05" in capsys.readouterr().out
    longer = ["align", "--num_raft_iteration", "2", "--output_dir"]
    assert cli.main([*longer, "again/run", "--config", "run/run/config.yaml"]) == 0
    assert cli.main([*longer, "run/run", "--resume"]) == 0
    assert [max(rates(name)) for name in ("run", "again")] == pytest.approx([2e-5, 2e-5])


def test_a_run_that_searches_recovers_from_a_lowered_rate(command, monkeypatch):
    measuring(monkeypatch, [4, 1e-6, 1e-6])
    assert cli.main(command("run", SMALL)) == 0
    assert rates("run") == pytest.approx([2e-6, 1e-6, 2e-6, 2e-6])


def test_a_checker_with_lora_searches_too_also_when_it_is_repeated_or_resumed(command, checked, monkeypatch, capsys):
    measuring(monkeypatch, [1e-6] * 5)
    assert cli.main(command("run", f"{SMALL} {checked} --num_raft_iteration 1 --save_every_n_iterations 1")) == 0
    assert cli.main(["align", "--config", "run/run/config.yaml", "--output_dir", "again/run"]) == 0
    assert cli.main(["align", "--output_dir", "run/run", "--resume", "--num_raft_iteration", "2"]) == 0
    assert rates("run") == pytest.approx([6e-4, 1e-3, 1e-3, 1e-3])
    assert rates("again") == rates("run")[:2]
    printed = capsys.readouterr().out
    assert "starts at 0.0006, and then follows" in printed
    assert "That is 6 times the usual rate with LoRA, because the model's weights are large" in printed
    assert "starts at 0.0001" not in printed


def test_a_resumed_run_keeps_searching_from_a_given_rate(command, checked, monkeypatch):
    monkeypatch.setattr("raft.algorithms.loop.step_size.kl_since", lambda *arguments: 1e-9)
    once = f"{SMALL} {checked} --num_raft_iteration 1 --save_every_n_iterations 1"
    assert cli.main(command("given", f"{once} --learning_rate 1e-6 --target_step 4")) == 0
    assert cli.main(["align", "--output_dir", "given/run", "--resume", "--num_raft_iteration", "2"]) == 0
    assert rates("given")[0] < rates("given")[1] < rates("given")[-1]


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([1 / 16, 1 / 2, 1e-6, 1e-6], [1, 1, 1, 1, 1, 1]),  # once a step was large enough, small ones raise nothing
        ([1 / 16, 16, 1e-6, 1e-6], [1, 1 / 4, 1 / 2, 1 / 2, 1 / 2, 1]),  # after a fall, it recovers by doubling
        ([1 / 16, 1 / 2, 1, 4], [1, 1, 1, 1, 1, 1 / 2]),
        ([4, 4, 1, 1], [9 / 16, *[(11 / 32 / 4) ** 0.5] * 5]),  # 1 step at 1 and 7 at 1/2 have a mean square of 11/32
        ([1e-6, 16 * 87.625 / 100, 1e-6, 1e-6], [8.875, *[2.5] * 5]),  # it never returns to a raised rate that overshot
    ],
)
def test_the_rate_changes_only_outside_the_range(steps, expected, control):
    assert control(steps)[0] == pytest.approx([2e-6 * factor for factor in expected])


def test_the_schedule_reaches_its_end_if_samples_are_discarded(command, monkeypatch):
    monkeypatch.setattr("raft.algorithms.loop.step_size.kl_since", lambda *arguments: nan)  # the peak stays
    assert cli.main(command("few", "--lr_scheduler_type linear --discard_below 0.9 --output_max_length 2")) == 0
    first, second = (ceil(count / 4) for count in logged("few", "samples/num_selected"))
    assert first < 8, "of the planned steps"
    fractions = [step / first / 2 for step in range(first)] + [(1 + step / second) / 2 for step in range(second)]
    expected = [2e-6 * (1 - max(step / 16, fraction**2)) for step, fraction in enumerate(fractions)]
    assert rates("few") == pytest.approx(expected)
    assert rates("few")[-1] < 2e-6 * (1 - len(fractions) / 16)


def test_the_measured_step_is_the_kl_between_the_models(command, talkative_model):
    assert cli.main(command("one", "--raft_batch_size 4 --num_raft_iteration 1 --learning_rate 3e-3")) == 0
    tokenizer = AutoTokenizer.from_pretrained(talkative_model)
    models = [AutoModelForCausalLM.from_pretrained(path) for path in (talkative_model, "one/run/final")]
    total = 0.0
    for row in read_jsonl(Path("one/run/iterations/0001/selected.jsonl")):
        prompt = tokenizer.apply_chat_template(row["prompt"], add_generation_prompt=True)["input_ids"]
        tokens = torch.tensor([prompt + row["response_tokens"]])
        old, new = (model(tokens).logits[0, len(prompt) - 1 : -1].log_softmax(-1).detach() for model in models)
        for old_logprobs, new_logprobs in zip(old, new, strict=True):
            likeliest = old_logprobs.argsort(descending=True)
            p, q = (x[likeliest].exp().tolist() for x in (new_logprobs, old_logprobs))
            total += sum(a * log(a / b) for a, b in zip([*p[:8], sum(p[8:])], [*q[:8], sum(q[8:])], strict=True))
    assert logged("one", "step_size/kl") == [pytest.approx(total / 4, rel=1e-3)]
    assert logged("one", "step_size/justified") == [pytest.approx(log(4))]


def test_a_teacher_justifies_more_and_a_low_temperature_does_not(command, prompts):
    rows = [row | {"gold": "thank you very much"} for row in read_jsonl(Path(prompts))]
    Path("gold.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    Path("gold.py").write_text(
        "def gold(responses):\n    return [9 * (text == 'thank you very much') for text in responses]"
    )
    once = "--raft_batch_size 4 --num_raft_iteration 1 --output_max_length 32"
    taught = f"{once} --reward gold.py:gold --candidates column:gold"
    assert cli.main(command("taught", taught, "gold.jsonl")) == 0
    assert cli.main(command("cold", f"{once} --temperature 0.3")) == 0

    selected = read_jsonl(Path("taught/run/iterations/0001/selected.jsonl"))
    length = sum(len(row["response_tokens"]) for row in selected) / 4
    assert logged("taught", "step_size/justified") == [pytest.approx(log(5) + 0.05 * length)]
    assert logged("cold", "step_size/justified") == [pytest.approx(log(4))]


def test_the_rounding_of_bf16_does_not_count_as_a_step(command, monkeypatch):
    """Many tokens make the estimate exact enough. Given ones need no sampling."""
    texts = [" ".join([*SENTENCES[i:], *SENTENCES[:i]]) for i in range(4)]
    write_jsonl(Path("gold.jsonl"), ({"prompt": f"Say {i}", "gold": text} for i, text in enumerate(texts)))
    Path("rewards.py").write_text("def noise(responses):\n    return [len(text) for text in responses]")
    raw = []
    monkeypatch.setattr(
        "raft.algorithms.loop.step_size.kl_since", lambda *given: raw.append(kl_since(*given)) or raw[-1]
    )
    flags = "--dtype bf16 --raft_batch_size 4 --num_raft_iteration 1 --use_lora --learning_rate 1e-5"
    flags += " --candidates column:gold --output_max_length 200 --num_samples_per_prompt 1"
    assert cli.main(command("run", f"{flags} --eval_dataset_path gold.jsonl", "gold.jsonl")) == 0
    assert {row["source"] for row in read_jsonl(Path("run/run/iterations/0001/selected.jsonl"))} == {"gold"}
    (of_four_responses,) = raw
    assert logged("run", "step_size/kl")[0] < of_four_responses / 4 / 3


def test_it_resumes_exactly_and_does_not_depend_on_ranks_or_zero(command, sensitive_model):
    flags = f"--model_name_or_path {sensitive_model} --raft_batch_size 12 --output_max_length 4"
    flags += " --lr_scheduler_type linear"
    assert cli.main(command("whole", flags, lean="")) == 0
    for steps in (1, 2, 2):  # after the early measurement, at an iteration's last step, and inside a later one
        with interrupted("step", steps, by=signal.SIGTERM):
            assert cli.main(command("resumed", f"{flags} --resume auto", lean="")) == 128 + signal.SIGTERM
    assert cli.main(command("resumed", f"{flags} --resume", lean="")) == 0
    assert differences(Path("whole/run"), Path("resumed/run")) == []

    run_raft(*command("ranks", f"{flags} --per_device_train_batch_size 2 --deepspeed raft:zero3"), num_processes=2)
    assert rates("ranks") == pytest.approx(rates("whole"), rel=0.02)
    # The rates alone would not show a wrong measurement, because they grow at most tenfold.
    assert logged("ranks", "step_size/kl")[0] == pytest.approx(logged("whole", "step_size/kl")[0], rel=0.02)


def settings(flags):
    config = parse(AlignConfig, flags.split(), prog="raft align")
    return config.step.target_step, config.training.learning_rate


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--reward rule:math", (4, 2e-6)),
        ("", (0, 3e-6)),
        ("--model_name_or_path other", (4, 2e-6)),
        ("--use_lora --reward rule:math", (4, 1e-4)),
        ("--reward rule:math --algorithm raft,grpo --switch_when 2", (4, 2e-6)),
        ("--use_lora --learning_rate 2e-5", (0, 2e-5)),
        ("--learning_rate 1e-4 --target_step 1", (1, 1e-4)),
        ("--use_lora --reward rule:math --target_step 2", (2, 5e-5)),
        ("--use_lora --reward rule:math --target_step 0", (0, 1e-4)),
        ("--use_lora --algorithm grpo", (0, 5e-5)),
        ("--config stored.yaml", (4, 2e-6)),
        ("--config stored.yaml --learning_rate 1e-4", (0, 1e-4)),
        ("--config stored.yaml --algorithm grpo", (0, 1e-5)),
    ],
)
def test_a_given_rate_is_obeyed(flags, expected, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("stored.yaml").write_text(to_yaml(parse(AlignConfig, ["--reward", "rule:math"], prog="")))
    assert settings(flags) == expected


def test_a_rate_that_is_edited_into_a_stored_config_is_not_overruled_in_silence(command, capsys):
    Path("edited.yaml").write_text("learning_rate: 1.0e-5\ntarget_step: 4\n")
    assert cli.main(command("edited", f"--config edited.yaml {SMALL} --num_raft_iteration 1")) == 0
    assert "warning: with --target_step 4, --learning_rate 1e-05 is only the first rate" in capsys.readouterr().out


def test_other_algorithms_refuse_the_flag():
    with pytest.raises(UserError, match=r"--target_step: got 1\.0 with --algorithm grpo, expected raft"):
        settings("--algorithm grpo --target_step 1")


def test_the_steps_of_lora_do_not_depend_on_its_scale(command):
    scales = {"usual": "", "small": "--lora_alpha 1", "large": "--use_rslora"}  # 1/32 and 4 times the usual one
    for name, flags in scales.items():
        assert cli.main(command(name, f"{SMALL} --use_lora --num_raft_iteration 1 --output_max_length 3 {flags}")) == 0
    assert [rates(name)[0] for name in scales] == pytest.approx([6e-4, 32 * 6e-4, 6e-4 / 4], rel=0.02)
    moved = [logged(name, "step_size/kl")[0] for name in scales]
    assert max(moved) < 10 * min(moved)  # the KL grows with the square of the scale


def test_an_iteration_of_ties_does_not_end_the_search(command):
    Path("rewards.py").write_text(
        REWARDS.replace("def noise", "def varied")
        + "def noise(responses, trainer_state, prompts):\n"
        + "    is_first = trainer_state.global_step == 0 and len(responses) > 8\n"
        + "    return [1.0] * len(responses) if is_first else varied(responses)\n"
    )
    assert cli.main(command("tied", f"{SMALL} --num_raft_iteration 3")) == 0
    assert logged("tied", "step_size/learning_rate") == pytest.approx([2e-6, 2e-6, 2e-5])
