"""In the second try, unsolved prompts are sampled after the run's own solutions, where that pays."""

import json
import shutil
import signal
import time
from pathlib import Path
from random import Random

import pytest
import torch
from transformers import AutoTokenizer

from benchmarks.same_run import differences
from raft.algorithms.loop import branches
from raft.algorithms.loop.branches import NUM_ROUNDS
from raft.algorithms.loop.second_try import MAX_SOLUTIONS, SolutionIndex, with_new_solutions
from raft.cli import main as cli
from raft.evaluation.page.records import text_of
from raft.functional.resemblance import CommonText, WordIndex, distinct_words, resemblance
from raft.rollout.prompts import Prompt
from raft.rollout.samplers import model_sampler
from raft.rollout.samples import Sample
from raft.runs.files import read_jsonl, write_jsonl
from tests.algorithms.test_policy_gradient import LEAN, rows_of, undrawn, weights  # noqa: F401
from tests.interruptions import interrupted
from tests.rollout import fake_vllm
from tests.stages.runs import run_many

REWARDS = """
def lucky(responses, kind):
    return [name == "easy" or sum(text.encode()) % 9 == 0 for text, name in zip(responses, kind)]

def never(responses, kind):
    return [name == "easy" for name in kind]

def with_help(responses, kind):
    '''A call without easy prompts is a second try.'''
    return [name == "easy" or "easy" not in kind for name in kind]

def rarely(responses, kind):
    passes = {"easy": True, "hard": False, "won": "easy" not in kind}
    return [passes.get(name, i % 2) for i, name in enumerate(kind)]

rarely.correct_score = 1

async def paid(responses, kind):
    return never(responses, kind)

def written(responses, kind):
    return [text == "written" for text in responses]

written.correct_score = 1
lucky.correct_score = never.correct_score = with_help.correct_score = paid.correct_score = 1

def length(responses):
    return [len(text) for text in responses]
"""
TOPICS = ("quick brown fox", "flour water salt", "fine thank you")
SMALL = "--num_samples_per_prompt 2 --output_max_length 6 --per_device_train_batch_size 24"
"""For the tests that only count second tries. Some responses must still end, or there would be no examples."""


@pytest.fixture(autouse=True)
def without_branches(monkeypatch):
    """Every unsolved prompt then reaches the examples. test_branches.py tests both steps together."""
    monkeypatch.setattr(branches, "NUM_ROUNDS", 0)


@pytest.fixture
def command(talkative_model, tmp_path, monkeypatch):
    """Each of three topics has four easy and four hard prompts, which differ by a number."""
    monkeypatch.chdir(tmp_path)
    Path("rewards.py").write_text(REWARDS)
    rows = [{"prompt": f"{TOPICS[i % 3]} {i}", "kind": ("easy", "hard")[i % 2], "prompt_id": i} for i in range(24)]
    write_jsonl(Path("rows.jsonl"), rows)
    write_jsonl(Path("held.jsonl"), [{"prompt": f"{topic} 99", "kind": "easy", "prompt_id": 99} for topic in TOPICS])

    def make(name, flags="", reward="lucky", lean=LEAN):
        return (
            f"align --model_name_or_path {talkative_model} --reward {tmp_path}/rewards.py:{reward} "
            f"--dataset_path {tmp_path}/rows.jsonl --eval_dataset_path {tmp_path}/held.jsonl --raft_batch_size 24 "
            "--num_raft_iteration 2 --output_max_length 10 --learning_rate 1e-4 --kl_num_responses 0 --dtype fp32 "
            "--eval_every_n_iterations 0 --drift_false_alarms 0 --report_to none --reward_batch_size 256 "
            f"--output_dir {tmp_path}/{name}/run {lean} {flags}"
        ).split()

    return make


def samples(name, iteration=1):
    return read_jsonl(Path(name, f"run/iterations/{iteration:04d}/samples.jsonl"))


def tries(name, iteration=1):
    return [row for row in samples(name, iteration) if "example_ids" in row]


def counts(name):
    return [row.get("second_try/num_prompts", 0) for row in rows_of(Path(name, "run"), "samples/num")]


def reason(capsys):
    """The only line that says why a run has no second try, or no examples."""
    lines = capsys.readouterr().out.splitlines()
    (line,) = (line for line in lines if "no second try" in line or "no examples" in line)
    return line


@pytest.fixture
def rollouts(monkeypatch):
    """The prompts and the batch size of each second try."""
    calls, rollout = [], model_sampler.rollout

    def watched(backend, prompts, **options):
        if options["purpose"] == "second_try":
            calls.append((prompts, options["rollout_batch_size"]))
        return rollout(backend, prompts, **options)

    monkeypatch.setattr(model_sampler, "rollout", watched)
    return calls


def test_unsolved_prompts_are_sampled_after_similar_solutions(command, rollouts, talkative_model, capsys):
    one_step = "--num_raft_iteration 1 --per_device_train_batch_size 24"
    assert cli.main(command("on", one_step)) == 0
    printed = capsys.readouterr().out
    assert cli.main(command("off", f"{one_step} --second_try false")) == 0
    first, again = samples("off"), tries("on")
    assert [row["response"] for row in samples("on")[:96]] == [row["response"] for row in first]

    solutions = {row["prompt_id"]: row for row in reversed(first) if row["reward"] == 1 and row["response"]}
    unsolved = {row["prompt_id"] for row in first} - {row["prompt_id"] for row in first if row["reward"] == 1}
    assert sorted(row["prompt_id"] for row in again) == sorted([*unsolved] * 4)
    tokenizer = AutoTokenizer.from_pretrained(talkative_model)
    for row, tokens in zip(again[::4], rollouts[0][0], strict=True):
        assert int(row["example_ids"][-1]) % 3 == int(row["prompt_id"]) % 3, "the nearest example is the last"
        shown = [solutions[key] for key in row["example_ids"]]
        turns = [turn for one in shown for turn in (*one["prompt"], {"role": "assistant", "content": one["response"]})]
        expected = tokenizer.apply_chat_template(turns + row["prompt"], add_generation_prompt=True, tokenize=False)
        assert tokenizer.decode(tokens) == expected

    assert text_of(Sample.from_json(again[0])).startswith("[second try] ")
    won = {row["prompt_id"] for row in again if row["selected"]}
    assert won == {row["prompt_id"] for row in again if row["reward"] == 1} != set()
    (on,), (off,) = (rows_of(Path(name, "run"), "samples/num") for name in ("on", "off"))
    assert on["samples/num_selected"] == off["samples/num_selected"] + len(won)
    assert on["samples/accuracy"] == off["samples/accuracy"]
    assert f"of 96 correct, second try solved {len(won)} of {len(unsolved)}," in printed


def test_training_sees_only_the_plain_prompt(command, talkative_model):
    one_step = "--per_device_train_batch_size 24 --lr_scheduler_type constant --loss_distribution model"
    assert cli.main(command("raft", f"--num_raft_iteration 1 {one_step}")) == 0
    assert any(row["selected"] for row in tries("raft"))
    flags = f"--model_name_or_path {talkative_model} --dataset_path raft/run/iterations/0001/selected.jsonl {one_step}"
    flags += " --learning_rate 1e-4 --num_train_epochs 1 --dtype fp32 --validation_split_percentage 0 --report_to none"
    assert cli.main(["sft", *flags.split(), "--skip", "best", "checks", "--output_dir", "sft/run"]) == 0
    torch.testing.assert_close(weights(Path("raft/run")), weights(Path("sft/run")), atol=3e-5, rtol=0)


def test_it_pauses_where_it_does_not_pay_and_continues_where_it_does(command, capsys):
    flags = f"--num_raft_iteration 9 --learning_rate 0 {SMALL}"
    assert cli.main(command("useless", flags, "never")) == 0
    assert counts("useless") == [12, 12, 0, 0, 0, 0, 0, 0, 12]
    assert "second try: examples are paused until iteration 9. They solved 0 of 24 prompts" in capsys.readouterr().out
    flags += " --num_raft_iteration 3"
    assert cli.main(command("useful", flags, "with_help")) == 0
    assert cli.main(command("forced", f"{flags} --second_try true", "never")) == 0
    assert counts("useful") == counts("forced") == [12] * 3


def test_long_solutions_have_a_second_try_only_on_request(command, monkeypatch):
    monkeypatch.setattr("raft.algorithms.loop.second_try.LONG_SOLUTION", 0)
    flags = f"--num_raft_iteration 1 {SMALL}"
    assert cli.main(command("long", flags, "with_help")) == 0
    assert cli.main(command("forced", f"{flags} --second_try true", "with_help")) == 0
    assert (counts("long"), counts("forced")) == ([0], [12])


@pytest.mark.parametrize(("num_mixed", "expected"), [(0, [12, 12, 12]), (10, [12, 12, 0])])
def test_a_few_solved_prompts_pay_only_if_little_else_teaches(command, num_mixed, expected):
    rows = read_jsonl(Path("rows.jsonl"))
    kinds = ["mixed"] * num_mixed + ["easy"] * (12 - num_mixed) + ["won"] + ["hard"] * 11
    write_jsonl(Path("rows.jsonl"), [row | {"kind": kind} for row, kind in zip(rows, kinds, strict=True)])
    flags = f"--num_raft_iteration 3 --learning_rate 0 {SMALL}"
    assert cli.main(command("few", flags, "rarely")) == 0
    assert counts("few") == expected


@pytest.mark.parametrize(
    ("flags", "change", "expected"),
    [
        ("--second_try false", {}, "no second try, because --second_try is false"),
        ("--collection_strategy top", {}, "no second try, because it does not work with --collection_strategy top"),
        ("--second_try true", {"system": "{prompt}"}, "because no other solved prompt has the same system message"),
        ("", {"system": "{kind}"}, "in iteration 1, because no other solved prompt has the same system message"),
        ("--candidates mine.jsonl", {"prompt": "zq " * 100 + "{prompt}"}, "in iteration 1, because no example fits"),
    ],
    ids=["off", "another flag", "a system message each", "none of its system message", "too long"],
)
def test_a_run_without_one_says_why_once(command, flags, change, expected, capsys):
    rows = read_jsonl(Path("rows.jsonl"))[:12]
    write_jsonl(Path("rows.jsonl"), [row | {key: text.format(**row) for key, text in change.items()} for row in rows])
    write_jsonl(Path("mine.jsonl"), [read_jsonl(Path("rows.jsonl"))[0] | {"response": "a"}])
    flags += f" {SMALL} --raft_batch_size 12 --prompt_max_length 400"
    assert cli.main(command("none", flags, "never")) == 0
    assert counts("none") == [0, 0]
    assert expected in reason(capsys)


def test_a_prompt_with_its_own_system_message_gets_no_example(command):
    alone = {"system": "Be brief.", "prompt": "lazy dog", "kind": "hard"}
    write_jsonl(Path("rows.jsonl"), [*read_jsonl(Path("rows.jsonl"))[1:], alone])
    assert cli.main(command("one", f"{SMALL} --num_raft_iteration 1", "never")) == 0
    assert counts("one") == [12]


KINDS = ("total stock below {}?", "total price below {}?", "top stock below {}?", "top price above {}?")
TERMS = "total, top, stock, price, below and above"
CHINESE_KINDS = ("库存总和低于{}吗？", "价格总和低于{}吗？", "库存最高低于{}吗？", "价格最高高于{}吗？")


def asked(text, *earlier):
    turns = [{"role": ("user", "assistant")[i % 2], "content": turn} for i, turn in enumerate([*earlier, text])]
    return {"prompt": turns}


LAYOUTS = {  # the kinds of question, and a row for a question and its number among those of its kind
    "before and after": (KINDS, lambda text, n: asked(f"We use {TERMS}.\n{text}\nMind stock and price.")),
    "between fields": (KINDS, lambda text, n: asked(f"Shop {n} has total top stock price below above {text}")),
    "few-shot": (KINDS, lambda text, n: asked("".join(f"Q: {kind.format(1)} A: x\n" for kind in KINDS) + f"Q: {text}")),
    "one of three": (KINDS, lambda text, n: asked(f"{('We use', 'Here you find', 'Mind these')[n]} {TERMS}: {text}")),
    "earlier turn": (KINDS, lambda text, n: asked(text, f"We use {TERMS}.", "Yes.")),
    "chinese": (CHINESE_KINDS, lambda text, n: asked(f"库存总和低于，价格总和，库存最高低于，价格最高高于。{text}")),
}


@pytest.fixture
def taught(command, talkative_model):
    """A command whose only correct responses are written ones, to the first prompt of each kind."""
    shutil.copytree(talkative_model, "model")
    settings = json.loads(Path("model/config.json").read_text())
    Path("model/config.json").write_text(json.dumps(settings | {"max_position_embeddings": 2048}))

    def make(name, layout, flags=""):
        kinds, row_of = LAYOUTS[layout]
        rows = [
            row_of(text.format(n + 1), n) | {"prompt_id": f"{kind}-{n}", "kind": kind}
            for n in range(3)
            for kind, text in enumerate(kinds)
        ]
        write_jsonl(Path("rows.jsonl"), rows)
        write_jsonl(Path("mine.jsonl"), [row | {"response": "written"} for row in rows[:4]])
        usual = f"{SMALL} --model_name_or_path model --candidates mine.jsonl --raft_batch_size 12"
        return command(name, f"{usual} --num_raft_iteration 1 --output_max_length 8 {flags}", "written")

    return make


def of_same_kind(name, iteration=1):
    """For each prompt with a second try, whether its nearest example is of its kind."""
    nearest = {row["prompt_id"]: row["example_ids"][-1] for row in tries(name, iteration)}
    return [example[0] == prompt[0] for prompt, example in nearest.items()]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_common_text_does_not_spoil_the_choice_of_examples(taught, layout):
    assert cli.main(taught("common", layout)) == 0
    assert of_same_kind("common") == [True] * 8


def test_unrelated_texts_get_the_examples_with_their_instructions(command):
    tasks = ("Say which of the two words is longer.", "Put both into a short and simple sentence.")
    rows = [
        {"prompt": f"{tasks[i // 6]} {'abcdefghijkl'[i]} {'uvwxyz'[i % 6]}", "kind": ("easy", "hard")[(i + i // 6) % 2]}
        for i in range(12)
    ]
    write_jsonl(Path("rows.jsonl"), [row | {"prompt_id": i} for i, row in enumerate(rows)])
    flags = f"{SMALL} --raft_batch_size 12 --num_raft_iteration 1 --second_try true"
    assert cli.main(command("two", flags, "never")) == 0
    assert {int(row["example_ids"][-1]) // 6 == int(row["prompt_id"]) // 6 for row in tries("two")} == {True}


def test_a_repeated_question_counts_for_more_than_the_names_before_it(command):
    questions = ("What is the mean of the two counts?", "Who has the larger of the two counts?")
    names = (("Sue", "pens"), ("Tom", "cups"), ("Ann", "hats"), ("Bob", "keys"))
    rows = [
        {"prompt_id": f"{kind}-{i}", "prompt": f"{name} has {i} {things} and then {kind + 5}. {question}"}
        | {"kind": ("easy", "hard")[(i + kind) % 2]}  # each unsolved prompt has a solved one with its names
        for kind, question in enumerate(questions)
        for i, (name, things) in enumerate(names)
    ]
    write_jsonl(Path("rows.jsonl"), rows)
    flags = f"{SMALL} --raft_batch_size 8 --num_raft_iteration 1 --second_try true"
    assert cli.main(command("names", flags, "never")) == 0
    assert {*of_same_kind("names")} == {True}


def test_unlike_prompts_get_one_also_in_a_resumed_run(command):
    names = [a + b for a in "abcdef" for b in "ghij"]
    rows = [{"prompt": f"Tell me: {name}", "kind": ("easy", "hard")[i % 2]} for i, name in enumerate(names)]
    write_jsonl(Path("rows.jsonl"), rows)
    flags = f"{SMALL} --save_every_n_iterations 1"
    assert cli.main(command("run", f"{flags} --num_raft_iteration 1", "never")) == 0
    assert cli.main(command("run", f"{flags} --num_raft_iteration 2 --resume", "never")) == 0
    assert counts("run") == [12, 12]


def test_a_written_response_is_not_displaced(command, rollouts, talkative_model):
    """Each easy prompt has correct samples, which the penalty ranks above the longer written response."""
    Path("penalty.py").write_text("def short(responses):\n    return [-(text == 'written') for text in responses]\n")
    write_jsonl(Path("mine.jsonl"), [{"prompt": f"{TOPICS[0]} 0", "response": "written"}])
    flags = f"{SMALL} --output_max_length 8 --candidates mine.jsonl --save_every_n_iterations 1 --second_try true"
    flags += " --reward rewards.py:never penalty.py:short"
    assert cli.main(command("mine", flags)) == 0
    assert cli.main(command("mine", f"{flags} --num_raft_iteration 3 --resume")) == 0

    def trained_on(iteration):
        its = [row for row in samples("mine", iteration) if row["prompt_id"] == "0"]
        assert len({row["reward"] for row in its if row["reward"] is not None}) == 2, "a sample has a higher reward"
        return [row.get("source", "policy") for row in its if row["selected"]]

    assert [*map(trained_on, (1, 2, 3))] == [["mine.jsonl"], ["mine.jsonl"], ["mine.jsonl"]]
    tokenizer = AutoTokenizer.from_pretrained(talkative_model)
    for iteration in (1, 2):
        shown = zip(tries("mine", iteration)[::2], rollouts[iteration - 1][0], strict=True)
        of_its_kind = [(row, tokens) for row, tokens in shown if int(row["prompt_id"]) % 3 == 0]
        assert [row["example_ids"][-1] for row, _ in of_its_kind] == ["0"] * 4
        assert all("written" in tokenizer.decode(tokens) for _, tokens in of_its_kind)


def test_a_resumed_run_remembers_its_pause(command, capsys):
    flags = f"--learning_rate 0 {SMALL} --num_raft_iteration 9 --save_every_n_iterations 3"
    with interrupted("record", 4):
        assert cli.main(command("paused", flags, "never")) == 130
    assert "no examples" not in capsys.readouterr().out, "the line of the pause has said why"
    assert cli.main(command("paused", f"{flags} --resume", "never")) == 0
    assert counts("paused") == [12, 12, 0, 0, 0, 0, 0, 0, 12]
    assert reason(capsys).endswith("are paused until iteration 9")


def test_a_prompt_of_a_new_kind_gets_one_too(command):
    write_jsonl(Path("rows.jsonl"), [*read_jsonl(Path("rows.jsonl"))[1:], {"prompt": "lazy dog", "kind": "hard"}])
    assert cli.main(command("new", f"{SMALL} --num_raft_iteration 1", "never")) == 0
    assert counts("new") == [13]


def test_a_paid_checker_gets_none_unasked(command, capsys):
    assert cli.main(command("paid", f"{SMALL} --num_raft_iteration 1", "paid")) == 0
    assert counts("paid") == [0]
    assert "no second try, because the scores of paid may cost money" in capsys.readouterr().out


def test_a_copy_of_a_prompt_or_of_a_held_out_row_is_no_example(command):
    rows = [{"prompt": "brown fox 1", "kind": kind} for kind in ("easy", "hard")]
    write_jsonl(Path("rows.jsonl"), [*rows, {"prompt": "brown fox 2", "kind": "hard"}])
    assert cli.main(command("copies", "--raft_batch_size 3 --second_try true", "never")) == 0
    assert counts("copies") == [1, 1], "only the other prompt has an example"
    # A prompt that is trained on stays held out only if the user measures the training rows.
    words = command("held_out", "--raft_batch_size 3 --second_try true", "never")
    assert cli.main([word.replace("held.jsonl", "rows.jsonl") for word in words]) == 0
    assert counts("held_out") == [0, 0]


def test_examples_fit_the_context_and_the_planned_cache(command, rollouts):
    rows = read_jsonl(Path("rows.jsonl"))
    write_jsonl(Path("rows.jsonl"), [row | {"prompt": row["prompt"] + " zq" * 45} for row in rows])
    assert cli.main(command("long", "--num_raft_iteration 1 --per_device_train_batch_size 24", "never")) == 0
    ((prompts, batch_size),) = rollouts
    assert {len(row["example_ids"]) for row in tries("long")} == {2}, "three would exceed 512 tokens"
    longest = max(map(len, prompts))
    assert 400 < longest <= 512 - 10
    assert batch_size * (longest + 10) <= 96 * (longest / 3 + 10) < (batch_size + 4) * (longest + 10)


@pytest.mark.parametrize(
    ("flags", "reward", "message"),
    [
        ("", "length", "--second_try true: got no checker"),
        ("--collection_strategy top", "never", "got --collection_strategy top, expected local"),
        ("--algorithm grpo", "never", "--second_try: got true with --algorithm grpo"),
    ],
)
def test_a_forced_second_try_that_cannot_work_is_refused(command, flags, reward, message, capsys):
    assert cli.main(command("refused", f"--second_try true {flags}", reward)) == 2
    assert message in capsys.readouterr().err
    assert not Path("refused/run/config.yaml").exists()


def test_it_resumes_exactly_and_does_not_depend_on_ranks(command, monkeypatch, tmp_path):
    monkeypatch.setattr(branches, "NUM_ROUNDS", NUM_ROUNDS)  # as in the other processes
    flags = "--raft_batch_size 12 --output_max_length 4 --lr_scheduler_type constant"
    assert cli.main(command("whole", flags, lean="")) == 0
    of_second = {row["prompt_id"] for row in samples("whole", 2)}
    assert any({*row["example_ids"]} - of_second for row in tries("whole", 2)), "an earlier iteration gave examples"

    rollout = model_sampler.rollout

    def stop_in_second_try(*arguments, **options):
        responses = rollout(*arguments, **options)
        if (options["purpose"], options["iteration"]) == ("second_try", 2) and options["num_samples"] > 1:
            raise KeyboardInterrupt
        return responses

    with monkeypatch.context() as patch:
        patch.setattr(model_sampler, "rollout", stop_in_second_try)
        assert cli.main(command("resumed", flags, lean="")) == 130
    with interrupted("step", by=signal.SIGTERM):
        assert cli.main(command("resumed", f"{flags} --resume", lean="")) == 128 + signal.SIGTERM
    assert cli.main(command("resumed", f"{flags} --resume", lean="")) == 0
    assert differences(Path("whole/run"), Path("resumed/run")) == []

    flags += " --per_device_train_batch_size 2 --save_every_n_iterations 1"
    in_parts = [command("longer", f"{flags} {part}") for part in ("--num_raft_iteration 1", "--resume")]
    run_many(tmp_path, [command("ranks", flags), *in_parts], num_processes=2)
    for iteration in (1, 2):
        assert tries("ranks", iteration) == tries("whole", iteration)
    assert samples("longer", 2) == samples("ranks", 2)
    torch.testing.assert_close(weights(Path("longer/run")), weights(Path("ranks/run")), atol=0, rtol=0)


def solved(text, answer, index=0, tail="", **keys):
    prompt = Prompt(text, ({"role": "user", "content": text, **keys},), [], {}, tail)
    return Sample(index, index, prompt, answer, reward=1.0, correct=True)


def index_of(samples):
    index = SolutionIndex(CommonText([]))
    index.rebuild(with_new_solutions([], samples, keeps_thoughts=True))
    return index


@pytest.mark.parametrize(
    "sample",
    [
        solved("q", "<think>a</think>b"),
        solved("q", "a</think>b", tail="<think>"),
        solved("q", "</think>b", tail="<think>a", prefill="<think>a"),
    ],
    ids=["its own", "opened by the template", "opened by the prompt"],
)
def test_an_example_has_whole_thoughts_or_none(sample):
    shown = [with_new_solutions([], [sample], keeps_thoughts=keeps)[0] for keeps in (True, False)]
    assert [solution.answer for solution in shown] == ["<think>a</think>b", "b"]
    assert shown[0].turns == [{"role": "user", "content": "q"}]


@pytest.mark.parametrize("keys", [{"tools": '[{"name": "f"}]'}, {"chat_template_kwargs": '{"enable_thinking": true}'}])
def test_examples_share_the_tools_and_the_settings_of_their_prompt(keys):
    index = index_of([solved("red fox", "a"), solved("red dog", "b", 1, **keys)])
    assert [one.answer for one in index.examples_for(solved("red cat", "", **keys).prompt)] == ["b"]


@pytest.mark.parametrize(
    ("asked", "near", "far"),
    [
        ("哪些产品的价格高于91元", "哪些产品的价格高于5元", "元高的产地在哪于品格价些"),
        ("สินค้าใดราคาแพงที่สุด", "สินค้าใดราคาถูกที่สุด", "ร้านมีพนักงานกี่คน"),
        ("Сколько стоит ЧАЙ?", "сколько стоит кофе", "Где находится магазин?"),
        ("सबसे महंगा उत्पाद कौन सा है", "सबसे सस्ता उत्पाद कौन सा है", "दुकान कहाँ है"),
    ],
)
def test_the_nearest_example_is_found_in_any_language(asked, near, far):
    index = index_of([solved(near, "a"), solved(far, "b", 1)])
    assert [one.prompt_id for one in index.examples_for(solved(asked, "").prompt)] == [near, far]


def test_answers_that_differ_only_in_numbers_come_last():
    index = index_of([solved("a b", "x"), solved("a b c d", "1 + 2", 1), solved("a b c", "3 + 4", 2)])
    assert [one.answer for one in index.examples_for(solved("a b c d e", "").prompt)] == ["1 + 2", "x", "3 + 4"]


def test_the_index_agrees_with_a_comparison_of_all_pairs():
    random = Random(0)
    texts = [distinct_words(" ".join(random.choices("abcdefghij", k=random.randrange(6)))) for _ in range(60)]
    for words in texts:
        expected = [resemblance(words, other) for other in texts]
        assert [*WordIndex(texts).resemblances(words)] == pytest.approx(expected)
    assert resemblance(distinct_words("Costs 12, or more?"), distinct_words("costs 7 or less")) == 3 / 5


def test_a_written_response_stays_in_the_store():
    mine = solved("q", "written")
    mine.is_written = True
    stored = [*map(vars, with_new_solutions([], [mine], keeps_thoughts=True))]
    later = [solved("q", "lucky"), *(solved(f"q {i}", "a", i) for i in range(1, MAX_SOLUTIONS + 1))]
    solutions = with_new_solutions(stored, later, keeps_thoughts=True)
    assert [one.answer for one in solutions if one.prompt_id == "q"] == ["written"]


def test_the_store_is_bounded_and_keeps_the_latest():
    random, stored = Random(0), []
    words = [a + b + c for a in "abcdefgh" for b in "abcdefgh" for c in "abcdefgh"]
    for _ in range(3):
        batch = [solved(" ".join(random.choices(words, k=30)), random.choice(words), i) for i in range(1500)]
        solutions = with_new_solutions(stored, batch, keeps_thoughts=True)
        stored = json.loads(json.dumps([*map(vars, solutions)]))
    assert len(solutions) == MAX_SOLUTIONS
    assert [one.prompt_id for one in solutions[-1500:]] == [sample.prompt.prompt_id for sample in batch]
    index, start = SolutionIndex(CommonText([])), time.process_time()
    index.rebuild(solutions)
    assert all(len(index.examples_for(sample.prompt)) == 4 for sample in batch[:200])
    assert time.process_time() - start < 2, "10 ms for each lookup"


def test_with_vllm_the_examples_end_at_the_switch_of_longrope(command, talkative_model, rollouts):
    file = Path(shutil.copytree(talkative_model, "long"), "config.json")
    config = json.loads(file.read_text())
    num_pairs = config["hidden_size"] // config["num_attention_heads"] // 2
    factors = {"short_factor": [1.0] * num_pairs, "long_factor": [2.0] * num_pairs}
    config["rope_parameters"] |= {"rope_type": "longrope", "original_max_position_embeddings": 100, **factors}
    file.write_text(json.dumps(config))
    flags = f"{SMALL} --model_name_or_path long --prompt_max_length 50 --num_raft_iteration 1 --rollout_backend vllm"
    with fake_vllm.installed():
        assert cli.main(command("run", f"{flags} --second_try true", "never")) == 0
    assert 50 < max(len(prompt) for prompts, _ in rollouts for prompt in prompts) <= 100 - 6
