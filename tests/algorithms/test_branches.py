"""In the second try, an unsolved prompt is searched from the likeliest exits of its wrong responses."""

import signal
from itertools import groupby
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.same_run import differences
from raft.algorithms.loop import branches as search_module
from raft.algorithms.loop.branches import BranchSearch, SpecialTokens, discard_by_length, greedy_params
from raft.cli import main as cli
from raft.rollout.generation import Exit, SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers import model_sampler
from raft.rollout.samples import Sample
from raft.runs.files import read_jsonl, write_jsonl
from tests.algorithms.test_policy_gradient import rows_of, undrawn  # noqa: F401
from tests.algorithms.test_second_try import command, samples  # noqa: F401
from tests.interruptions import interrupted
from tests.stages.runs import run_many

ONE = "--num_raft_iteration 1 --per_device_train_batch_size 24"
PER_PROMPT = "--num_samples_per_prompt 2"
ONLY_BRANCHES = """
import torch

sizes = []

def only_branches(responses, kind):
    is_after_plain_responses = 48 in sizes
    sizes.append(len(responses))
    (2 * torch.ones((), requires_grad=True)).backward()  # a checker may need gradients
    return [is_after_plain_responses] * len(responses)

only_branches.correct_score = 1
"""


def branches(name, iteration=1):
    return [row for row in samples(name, iteration) if "branched_at" in row]


def with_few_hard_prompts():
    """The search then has enough tokens for all its branches."""
    rows = read_jsonl(Path("rows.jsonl"))
    write_jsonl(Path("rows.jsonl"), [row | {"kind": "hard" if i < 2 else "easy"} for i, row in enumerate(rows)])


@torch.no_grad()
def searched_plainly(model, tokenizer, prompt, wrong, length):
    """Two rounds of four branches, with whole forward passes and without any cache."""
    known, found = [*wrong], []

    def logprobs(tokens):
        return model(torch.tensor([prompt + tokens])).logits[0, len(prompt) - 1 :, : len(tokenizer)].log_softmax(-1)

    for _ in range(2):
        chances = {}
        for tokens in known:
            before = 0.0
            for position, step in enumerate(logprobs(tokens)[:-1]):
                for token in step.topk(8).indices.tolist():
                    chances[(*tokens[:position], token)] = before + step[token].item()
                before += step[tokens[position]].item()
        outside = [start for start in chances if all(tokens[: len(start)] != [*start] for tokens in known)]
        for start in sorted(outside, key=chances.get, reverse=True)[:4]:
            tokens = [*start]
            while tokens[-1] != tokenizer.eos_token_id and len(tokens) < length:
                tokens.append(logprobs(tokens)[-1].argmax().item())
            known.append(tokens)
            found.append((len(start) - 1, tokens))
    return found


@pytest.mark.parametrize("flags", ["", "--inference_batch_size_per_device 5"], ids=["one batch", "slots"])
def test_the_branches_are_those_of_a_plain_search(command, talkative_model, flags):  # noqa: F811
    with_few_hard_prompts()
    assert cli.main(command("run", f"{ONE} --output_min_length 0 {flags}", "never")) == 0
    model, tokenizer = (kind.from_pretrained(talkative_model) for kind in (AutoModelForCausalLM, AutoTokenizer))
    assert {row["prompt_id"] for row in branches("run")} == {"0", "1"}
    for prompt_id in "01":
        own = [row for row in samples("run") if row["prompt_id"] == prompt_id]
        text = tokenizer.apply_chat_template(own[0]["prompt"], add_generation_prompt=True, tokenize=False)
        prompt = tokenizer.encode(text, add_special_tokens=False)
        wrong = [row["response_tokens"] for row in own if not row.get("retry")]
        found = [(row["branched_at"], row["response_tokens"]) for row in own if "branched_at" in row]
        assert found == searched_plainly(model, tokenizer, prompt, wrong, 10)


def test_a_correct_branch_is_trained_on_and_ends_the_search(command, capsys):  # noqa: F811
    assert cli.main(command("on", f"{ONE} {PER_PROMPT}")) == 0
    printed = capsys.readouterr().out
    assert cli.main(command("off", f"{ONE} {PER_PROMPT} --second_try false")) == 0
    assert [row["response"] for row in samples("on")[:48]] == [row["response"] for row in samples("off")]
    won = {row["prompt_id"] for row in branches("on") if row["reward"] == 1}
    assert won == {row["prompt_id"] for row in branches("on") if row["selected"]} != set()
    assert not won & {row["prompt_id"] for row in samples("on") if "example_ids" in row}
    (on,), (off,) = (rows_of(Path(name, "run"), "samples/num") for name in ("on", "off"))
    assert on["second_try/num_solved_by_branches"] == len(won)
    assert on["samples/num_selected"] == off["samples/num_selected"] + on["second_try/num_solved"]
    assert on["samples/accuracy"] == off["samples/accuracy"]
    assert f"second try solved {on['second_try/num_solved']} of {on['second_try/num_prompts']}," in printed


def test_a_branch_ends_at_a_stop_string(command):  # noqa: F811
    assert cli.main(command("run", f"{ONE} --stop e", "never")) == 0
    assert "stop" in {row["finish_reason"] for row in branches("run")}
    assert not any("e" in row["response"] for row in branches("run"))


def test_long_solutions_get_no_branches(command, monkeypatch):  # noqa: F811
    with_few_hard_prompts()
    assert cli.main(command("short", f"{ONE} {PER_PROMPT}", "never")) == 0
    monkeypatch.setattr("raft.algorithms.loop.second_try.LONG_SOLUTION", 0)
    assert cli.main(command("long", f"{ONE} {PER_PROMPT}", "never")) == 0
    assert branches("short")
    assert not branches("long")


def test_tokens_bound_the_search(command):  # noqa: F811
    write_jsonl(Path("rows.jsonl"), [{"prompt": f"{i} fox", "kind": "easy" if i == 0 else "hard"} for i in range(24)])
    assert cli.main(command("hard", f"{ONE} {PER_PROMPT}", "never")) == 0
    assert 0 < len(branches("hard")) < 23 * 6, "two whole rounds have eight"
    for _, rows in groupby(branches("hard"), key=lambda row: row["prompt_id"]):
        responses = [tuple(row["response_tokens"]) for row in rows]
        assert len(responses) == len({*responses})


@pytest.mark.parametrize(("length", "expected"), [(32, 4), (60, 2), (150, 0)])
def test_long_responses_get_fewer_branches(length, expected):
    exits = [Exit(0, token, -1.0) for token in range(10, 18)]
    tree = [Sample(i, i, Prompt("p", (), [i], {}), "", [7] * length, correct=i > 0, exits=exits) for i in range(32)]
    assert len(BranchSearch(tree, SamplingParams(max_tokens=200), max_context=1000).next_round(tree)) == expected


def test_no_alternatives_are_recorded_after_long_responses(command, monkeypatch):  # noqa: F811
    rollout, asked = model_sampler.rollout, []

    def watched(*arguments, **options):
        if options["purpose"] == "sampling":
            asked.append(options["notes_exits"])
        return rollout(*arguments, **options)

    monkeypatch.setattr(model_sampler, "rollout", watched)
    flags = f"{ONE} {PER_PROMPT} --save_every_n_iterations 1"
    monkeypatch.setattr(search_module, "LONG_RESPONSE", 0)
    assert cli.main(command("run", flags, "never")) == 0
    monkeypatch.setattr(search_module, "LONG_RESPONSE", 10)
    assert cli.main(command("run", f"{flags} --num_raft_iteration 3 --resume", "never")) == 0
    assert asked == [True, False, True], "each iteration follows the lengths of the one before"
    assert [bool(branches("run", iteration)) for iteration in (1, 2, 3)] == asked
    monkeypatch.setattr("raft.algorithms.loop.second_try.LONG_RESPONSE", 0)
    assert cli.main(command("first", flags, "never")) == 0
    assert asked[3:] == [False], "the first iteration follows the held-out responses"


def with_only_branches_correct():
    with Path("rewards.py").open("a") as file:
        file.write(ONLY_BRANCHES)
    return "only_branches"


def test_a_run_in_which_only_branches_are_correct(command, capsys):  # noqa: F811
    assert cli.main(command("run", f"{ONE} {PER_PROMPT} --output_max_length 5", with_only_branches_correct())) == 0
    printed = capsys.readouterr().out
    assert "equal rewards" not in printed
    assert "the reward accepts responses that solve nothing" in printed
    (metrics,) = rows_of(Path("run/run"), "samples/num")
    assert metrics["samples/accuracy"] == 0 < metrics["second_try/num_solved_by_branches"]

    ending = {row["prompt_id"] for row in samples("run")[:48] if row["finish_reason"] != "length"}
    looping = [row for row in branches("run") if row["prompt_id"] in ending and row["finish_reason"] == "length"]
    assert {row["discarded"] for row in looping} == {"branch too long"}
    trained = {row["prompt_id"] for row in samples("run") if row["selected"]}
    unsolved = {row["prompt_id"] for row in read_jsonl(Path("run/run/unsolved.jsonl"))}
    assert unsolved == {row["prompt_id"] for row in samples("run")} - trained


def test_a_minimum_length_allows_early_exits_but_no_short_branch(command):  # noqa: F811
    assert cli.main(command("run", f"{ONE} {PER_PROMPT} --output_min_length 4", with_only_branches_correct())) == 0
    assert any(row["selected"] and row["branched_at"] < 3 for row in branches("run"))
    short = [row for row in branches("run") if len(row["response_tokens"]) <= 4]
    assert {row["discarded"] for row in short} == {"branch too short"}


def test_only_plain_responses_count_as_reasons_for_being_wrong(command):  # noqa: F811
    for file in map(Path, ("rows.jsonl", "held.jsonl")):
        write_jsonl(file, [row | {"answer": "7"} for row in read_jsonl(file)])
    words = ["rule:math" if "rewards.py" in word else word for word in command("run", f"{ONE} {PER_PROMPT}")]
    assert cli.main(words) == 0
    (metrics,) = rows_of(Path("run/run"), "samples/num")
    assert branches("run")
    assert sum(count for name, count in metrics.items() if name.startswith("reward_failed/")) == 48


def test_all_rounds_of_a_second_try_share_one_start_of_the_sampler(command, monkeypatch):  # noqa: F811
    start, starts = model_sampler.LiveModel.start, []
    monkeypatch.setattr(model_sampler.LiveModel, "start", lambda *given: starts.append(1) or start(*given))
    assert cli.main(command("off", f"{ONE} {PER_PROMPT} --second_try false", "never")) == 0
    num_plain_starts = len(starts)
    assert cli.main(command("on", f"{ONE} {PER_PROMPT}", "never")) == 0
    assert branches("on")
    assert any("example_ids" in row for row in samples("on"))
    assert len(starts) == 2 * num_plain_starts + 1


@pytest.mark.parametrize(("min_tokens", "expected"), [(0, [4, 6, 9]), (1, [4, 6])])
def test_a_special_token_is_an_exit_only_if_it_ends_the_response_or_the_policy_samples_it(min_tokens, expected):
    prompt, exits = Prompt("p", (), [5] * 400, {}), [Exit(0, token, -1.0) for token in (3, 4, 6, 9)]
    tree = [Sample(0, 0, prompt, "", [7, 4, 2], correct=False, exits=exits)]
    tree.append(Sample(1, 1, prompt, "", [7] * 50, correct=True))  # its tokens pay for the search
    params = SamplingParams(max_tokens=200, min_tokens=min_tokens)
    search = BranchSearch(tree, params, 1000, SpecialTokens(ends={2, 9}, others={3, 4}))
    assert [branch.beginning[0] for branch in search.next_round(tree)] == expected


def test_a_run_that_wants_cut_off_responses_keeps_such_branches(command):  # noqa: F811
    flags = f"{ONE} {PER_PROMPT} --output_max_length 5 --no_discard_unfinished"
    assert cli.main(command("run", flags, with_only_branches_correct())) == 0
    assert {row["discarded"] for row in branches("run") if row["finish_reason"] == "length"} == {None}


def test_prompts_without_any_example_are_searched(command):  # noqa: F811
    write_jsonl(Path("rows.jsonl"), [row | {"system": row["prompt"]} for row in read_jsonl(Path("rows.jsonl"))])
    assert cli.main(command("run", f"{ONE} {PER_PROMPT}", "never")) == 0
    assert branches("run")
    assert not any("example_ids" in row for row in samples("run"))


def test_a_response_that_loops_does_not_cost_its_prompt_the_search():
    prompt = Prompt("p", (), [5] * 400, {})
    wrong = [[7] * 200, [7, 8, 2], [7, 9, 2]]
    tree = [Sample(i, 0, prompt, "", tokens, correct=False, exits=[Exit(0, 6, -1.0)]) for i, tokens in enumerate(wrong)]
    params = SamplingParams(max_tokens=200)
    search = BranchSearch(tree, params, max_context=401)
    (branch,) = search.next_round(tree)
    assert branch.beginning == (6,)
    assert not BranchSearch(tree, params, max_context=400).next_round(tree)

    assert greedy_params(params, [branch]).max_tokens == 1 + 32, "the usual response has three tokens"
    abandoned = Sample(3, 0, prompt, "", [6] * greedy_params(params, [branch]).max_tokens, "length", reward=1.0)
    discard_by_length([abandoned], params, must_end=tree)
    assert (abandoned.discarded, abandoned.reward) == ("branch too long", None)


def test_it_resumes_exactly_and_does_not_depend_on_ranks(command, monkeypatch, tmp_path):  # noqa: F811
    flags = "--raft_batch_size 12 --output_max_length 4 --lr_scheduler_type constant"
    assert cli.main(command("whole", flags, lean="")) == 0
    assert branches("whole", 2)
    rollout = model_sampler.rollout

    def stop_in_search(*arguments, **options):
        responses = rollout(*arguments, **options)
        if (options["purpose"], options["iteration"]) == ("second_try", 2):
            raise KeyboardInterrupt
        return responses

    with monkeypatch.context() as patch:
        patch.setattr(model_sampler, "rollout", stop_in_search)
        assert cli.main(command("resumed", flags, lean="")) == 130
    with interrupted("step", by=signal.SIGTERM):
        assert cli.main(command("resumed", f"{flags} --resume", lean="")) == 128 + signal.SIGTERM
    assert cli.main(command("resumed", f"{flags} --resume", lean="")) == 0
    assert differences(Path("whole/run"), Path("resumed/run")) == []

    run_many(tmp_path, [command("ranks", f"{flags} --per_device_train_batch_size 2")], num_processes=2)
    assert branches("ranks") == branches("whole")
