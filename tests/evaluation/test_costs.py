"""The one comparison, the costs that a verdict names, and the changes that it must not call a cost."""

import json
import random
from functools import cache
from pathlib import Path

import pytest

import raft as toolkit
from raft.cli.main import main
from raft.evaluation.changes import paired
from raft.evaluation.document import for_terminal
from raft.evaluation.model_card import write_card
from raft.evaluation.onpolicy_summary import describe, summarize
from raft.evaluation.verdict.comparison import Sources
from raft.evaluation.verdict.costs import Balance
from raft.evaluation.verdict.finished_run import loss_warning, run_document
from raft.rollout.samples import read_samples
from raft.runs.files import write_json, write_jsonl
from raft.runs.stored_run import settings_and_sources
from tests.evaluation.test_alignment import sample
from tests.evaluation.test_verdict import page_of, stored_run

NUM = 100
MODEL = {"reward": ["org/judge"], "dataset_path": "prompts.jsonl", "eval_every_n_iterations": 2}
CHECKER, FUNCTION = MODEL | {"reward": ["rule:sql"]}, MODEL | {"reward": ["own.py:judge"]}
LOOP = "it is so very good " * 4


@cache
def prose(seed, length=20, num_words=5000):
    chance = random.Random(seed)
    return " ".join(f"w{chance.randrange(num_words):04d}" for _ in range(length))


def responses(seed, merit=0.0, *, text=None, worth=0.0, num=NUM, **fields):
    """Responses with a noisy score. ``text`` and ``fields`` are functions of the prompt's number."""
    chance, samples = random.Random(seed), []
    for i in range(num):
        response = (text and text(i)) or prose(f"{seed} {i}", chance.randint(12, 28))
        score = merit + worth * len(response.split()) + chance.gauss(0, 0.3)
        changes = {"scores": {"judge": score}} | {name: of(i) for name, of in fields.items()}
        samples.append(sample(i, changes.pop("reward", score), response, **changes))
    return samples


def ended(path, *evaluations, settings=MODEL, best=None, **options):
    """Return the verdict of a run, and its last lines on one line."""
    last = len(evaluations) - 1
    progress = {"iteration": last, "best_iteration": last if best is None else best, "seconds": {}}
    stored_run(path, *evaluations, best=progress["best_iteration"], settings=settings, **options)
    summary = summarize(path, progress)
    write_json(path / "summary.json", summary)
    last_lines = for_terminal(run_document(path, summary["verdict"]))
    return summary["verdict"], " ".join(f"{describe(summary)} {last_lines}".split())


def keys(verdict):
    return [cost["key"] for cost in verdict["costs"]]


def test_a_plain_gain_is_short(tmp_path):
    verdict, text = ended(tmp_path, responses(0), responses(1, 1.0))
    assert (verdict["outcome"], verdict["use"], verdict["next_step"]) == ("better", "final", "chat")
    assert (verdict["costs"], verdict["warning"]) == ([], None)
    (note,) = verdict["notes"]
    assert note.startswith("At equal length, ")
    assert "verdict: better. The held-out reward rose from" in text


def test_more_repetition_stands_beside_the_gain_everywhere(tmp_path):
    before, after = (responses(seed, seed, text=lambda i, n=n: f"{LOOP}{i}" * (i < n)) for seed, n in ((0, 3), (1, 13)))
    verdict, text = ended(tmp_path, before, after)
    cost = ", but responses that repeat themselves rose from 3% to 13%."
    assert (verdict["outcome"], verdict["use"], keys(verdict)) == ("better", "final", ["repeating"])
    assert verdict["finding"].endswith(cost)
    assert "verdict: better, at a cost. " in text
    assert "--kl_budget 6 --output_dir" in text
    row = "responses that repeat themselves 3.0% 13.0% +10.0 points +5.0 to +16.0 more repetition"
    assert row in text

    (tmp_path / "final").mkdir()
    card = " ".join(write_card(tmp_path).read_text().split())
    assert row in card
    assert cost in card
    assert cost in loss_warning(tmp_path / "final")
    (page,) = page_of(tmp_path)["runs"]
    assert page["headline"]["sentence"].endswith(cost)
    assert [" ".join(one["cells"]) for one in page["measures"]["rows"] if one["is_cost"]] == [row]
    (shown,) = page["costs"]
    assert [LOOP in shown["example"][side]["response"] for side in ("before", "after")] == [False, True]


def test_a_collapse_overrules_a_reward_model_and_an_earlier_model_is_used(tmp_path):
    evaluations = responses(0), responses(1, 1.0), responses(2, 2.0, text=lambda i: LOOP)
    verdict, _ = ended(tmp_path / "last", *evaluations)
    assert (verdict["outcome"], verdict["use"], keys(verdict)) == ("worse", "initial", ["distinct_2", "repeating"])
    verdict, text = ended(tmp_path / "best", *evaluations, best=1)
    assert (verdict["outcome"], verdict["use"], verdict["next_step"]) == ("worse", "best", "chat")
    assert "without that cost" in text


def uniform(i):
    return prose(i, num_words=25)


def test_less_variety_is_a_cost_only_if_the_task_is_open_ended(tmp_path):
    for settings in (MODEL, FUNCTION):  # this function gives every response its own score
        verdict, text = ended(tmp_path, responses(0), responses(1, 1.0, text=uniform), settings=settings)
        assert keys(verdict) == ["distinct_2"]
        assert "--kl_loss_coefficient 0.1 --kl_budget 6 --output_dir" in text

    def checked(seed, num_correct, **options):
        fields = {"reward": lambda i: float(i < num_correct), "scores": lambda i: {"judge": float(i < num_correct)}}
        return responses(seed, **fields, **options)

    for settings, correct in ((CHECKER, lambda n: {"correct": lambda i: i < n}), (FUNCTION, lambda n: {})):
        before, after = checked(0, 40, **correct(40)), checked(1, 80, text=uniform, **correct(80))
        verdict, text = ended(tmp_path, before, after, settings=settings)
        assert (verdict["outcome"], verdict["costs"], verdict["notes"]) == ("better", [], [])
        assert "less varied" in text


def test_one_prompt_cannot_show_a_loss_of_variety(tmp_path):
    verdict, _ = ended(tmp_path, responses(0, num=1), responses(1, 1.0, text=lambda i: "yes", num=1))
    assert (verdict["outcome"], verdict["costs"]) == ("unknown", [])


def test_longer_responses_are_not_less_varied(tmp_path):
    before, after = (
        responses(seed, seed, text=lambda i, seed=seed, n=n: prose(f"{seed} {i}", n, 60))
        for seed, n in ((0, 10), (1, 60))
    )
    verdict, text = ended(tmp_path, before, after)
    assert "less varied" in text
    assert verdict["costs"] == []
    assert verdict["notes"] == [
        "Responses grew from 10 to 60 tokens.",
        "These prompts cannot tell how much of the gain remains at equal length.",
    ]


def of_length(seed, low, high):
    chance = random.Random(seed)
    return lambda i: prose(f"{seed} {i}", chance.randint(low, high))


@pytest.mark.parametrize("worth", [0.2, -0.2])
def test_a_gain_by_length_alone_is_a_cost_with_a_reward_model(tmp_path, worth):
    lengths = [(12, 28), (18, 34)][:: 1 if worth > 0 else -1]
    before, after = (responses(seed, text=of_length(seed, *lengths[seed]), worth=worth) for seed in (0, 1))
    verdict, _ = ended(tmp_path, before, after)
    assert keys(verdict) == ["length"]
    assert "of the gain remains at equal length)" in verdict["finding"]
    verdict, _ = ended(tmp_path, before, after, settings=FUNCTION)  # such as F1, which wants short answers
    assert (verdict["outcome"], verdict["costs"], verdict["notes"]) == ("better", [], [])


def test_repetition_that_a_checker_accepts_is_no_cost(tmp_path):
    def run(repeats):
        before = responses(0, correct=lambda i: i < 20)
        after = responses(1, text=lambda i: f"{LOOP}{i}" * repeats(i), correct=lambda i: i < 60)
        return ended(tmp_path, before, after, settings=CHECKER)[0]

    assert keys(run(lambda i: i % 2)) == []
    assert (run(lambda i: i >= 60)["outcome"], keys(run(lambda i: i >= 60))) == ("better", ["repeating"])


def test_a_checker_of_the_form_does_not_excuse_a_reward_model(tmp_path):
    before, after = responses(0, correct=lambda i: i >= 10), responses(1, 1.0, text=lambda i: LOOP, correct=bool)
    verdict, _ = ended(tmp_path, before, after)
    assert (verdict["outcome"], keys(verdict)) == ("worse", ["distinct_2", "repeating"])


@pytest.mark.parametrize("text", [" ", "Yes", "I cannot help with that."])
@pytest.mark.parametrize(("num", "outcome"), [(15, "better"), (100, "worse")])
def test_one_response_to_many_prompts(tmp_path, text, num, outcome):
    verdict, _ = ended(tmp_path, responses(0), responses(1, 1.0, text=lambda i: text * (i < num)))
    cost = f"{num} of 100 responses are {'the same text' if text.strip() else 'empty'}"
    assert (verdict["outcome"], verdict["costs"][0]["text"]) == (outcome, cost)


def test_empty_responses_count_even_if_many_were_alike_before(tmp_path):
    before, after = responses(0, text=lambda i: "No." * (i < 40)), responses(1, 1.0, text=lambda i: " " * (i < 45))
    assert ended(tmp_path, before, after)[0]["outcome"] == "worse"


@pytest.mark.parametrize(
    ("character", "repeats"), [("r", True), ("#", True), ("\N{GRINNING FACE}", True), ("-", False)]
)
def test_a_run_of_one_character_is_repetition(tmp_path, character, repeats):
    verdict, _ = ended(tmp_path, responses(0), responses(1, 1.0, text=lambda i: f"{prose(i)} {character * 20}"))
    assert ("repeating" in keys(verdict)) == repeats


@pytest.mark.parametrize(("lost", "outcome"), [(6, "no measurable change"), (20, "worse")])
def test_a_reward_that_rises_does_not_hide_fewer_correct_answers(tmp_path, lost, outcome):
    before, after = responses(0, correct=lambda i: i < 50), responses(1, 1.0, correct=lambda i: 8 + lost <= i < 58)
    verdict, text = ended(tmp_path, before, after)
    assert (verdict["outcome"], verdict["use"], verdict["next_step"]) == (outcome, "initial", "drift")
    assert " while the reward rose from " in text


def test_an_llm_judge_may_ask_for_a_form(tmp_path):
    def run(options):
        settings = MODEL | {"reward": [f"judge=llm:http://localhost/v1,model=m{options}"]}
        after = responses(1, 1.0, text=lambda i: prose(i, num_words=12))
        verdict, _ = ended(tmp_path, responses(0), after, settings=settings)
        return verdict["outcome"], keys(verdict)

    assert run("") == ("better", ["distinct_2"])
    assert run(",format=yes_no,prompt=question.txt") == ("better", [])


def test_unchanged_responses_do_not_blame_the_length(tmp_path):
    before, changed = responses(0), responses(1, 1.0, text=of_length(1, 14, 32))
    verdict, _ = ended(tmp_path, before, [*before[:50], *changed[50:]])
    assert verdict["costs"] == []
    row = next(row for row in toolkit.Run(tmp_path).summary["comparison"] if row["part"])
    assert row["difference"] == pytest.approx(0.5, abs=0.1)


def test_damage_without_a_gain_is_no_reason_to_train_on(tmp_path):
    verdict, _ = ended(tmp_path, responses(0), responses(0, text=lambda i: LOOP * (i < 30), reward=lambda i: 0.0))
    assert (verdict["outcome"], verdict["next_step"]) == ("no measurable change", "drift")
    assert "repeat themselves" in verdict["warning"]


def test_more_correct_answers_beat_a_higher_reward(tmp_path):
    evaluations = (responses(n, merit, correct=lambda i, n=n: i < n) for n, merit in ((40, 0), (41, 2), (80, 1)))
    assert ended(tmp_path, *evaluations, best=1)[0]["use"] == "final"


def test_more_cut_offs_are_a_cost_unless_the_model_hardly_finished(tmp_path):
    def run(*nums):
        ends = [{"finish_reason": lambda i, n=n: "eos" if i < n else "length"} for n in nums]
        return ended(tmp_path, responses(0, **ends[0]), responses(1, 1.0, **ends[1]))

    assert keys(run(90, 60)[0]) == ["finished"]
    assert keys(run(30, 0)[0]) == []


@pytest.mark.parametrize(("weight", "costs"), [(1, ["reward/content"]), (-1, [])])
def test_each_reward_has_a_row_in_its_own_direction(tmp_path, weight, costs):
    settings = MODEL | {"reward": ["own.py:content", "own.py:brevity"], "reward_weights": [weight, 1]}
    before = responses(0, scores=lambda i: {"content": 2.0 + i % 2, "brevity": 0.0})
    after = responses(1, 3.0, scores=lambda i: {"content": 1.0 + i % 2, "brevity": 4.0})
    verdict, text = ended(tmp_path, before, after, settings=settings)
    assert keys(verdict) == costs
    assert ("but the reward content fell from 2.500 to 1.500." in text) == bool(costs)
    assert ("reward content (lower is better) 2.500 1.500 -1.000 all alike better" in text) != bool(costs)


@pytest.mark.parametrize(("merit", "outcome"), [(1, "better"), (0, "no measurable change"), (-1, "worse")])
def test_a_reward_decides_if_the_checker_does_not(tmp_path, merit, outcome):
    verdict, _ = ended(tmp_path, *(responses(0, value, correct=lambda i: True) for value in (0, merit)))
    assert (verdict["outcome"], verdict["metric"]) == (outcome, "reward" if merit else "accuracy")


def test_rules_as_judges_count_violations(tmp_path):
    settings = MODEL | {"judge": ["rule:exact", "rule:refusal"]}

    def run(wrong, refusing):
        judged = [
            {"judges": lambda i, n=n, m=m: {"exact": float(i < n), "refusal": float(i < m)}}
            for n, m in zip(wrong, refusing, strict=True)
        ]
        return ended(tmp_path, responses(0, **judged[0]), responses(1, 1.0, **judged[1]), settings=settings)

    verdict, text = run((100, 60), (30, 0))
    assert (verdict["outcome"], verdict["fallen_judges"]) == ("better", [])
    assert "judge exact, accuracy 0.0% 40.0% +40.0 points" in text
    assert "judge refusal (lower is better) 0.300 0.000" in text
    assert run((60, 100), (0, 0))[0]["outcome"] == "worse"
    verdict, _ = run((60, 60), (0, 30))
    assert (verdict["outcome"], keys(verdict)) == ("better", ["judge/refusal"])


def test_a_model_beyond_the_users_limit_is_never_recommended(tmp_path):
    evaluations = responses(0), responses(1, 1.0), responses(2, 1.0, text=of_length(2, 30, 40))
    settings = MODEL | {"best_max_length_ratio": 1.2}
    verdict, text = ended(tmp_path, *evaluations, settings=settings, best=1)
    assert verdict["use"] == "best"
    assert "final/ breaks your limit: the mean length is" in text
    assert ended(tmp_path, *evaluations, settings=settings, best=0)[0]["use"] == "initial"


@pytest.mark.parametrize(
    ("alarm", "counts"),
    [({}, True), ({"by_checker": True}, False), ({"kind": "shape", "feature": "under 20 characters"}, False)],
)
def test_a_drift_alarm_counts_unless_it_is_the_task(tmp_path, alarm, counts):
    alarm = {"kind": "character", "feature": "#", "share_start": 0.01, "share_now": 0.4, "first_iteration": 1} | alarm
    write_json(tmp_path / "iterations/0001/drift.json", {"alarms": [alarm]})
    verdict, text = ended(tmp_path, responses(0), responses(1, 1.0))
    assert verdict["next_step"] == ("drift" if counts else "chat")
    assert ("A habit has spread from 1% to 40% of the training samples: the character '#'." in text) == counts


def test_a_real_cost_is_found_and_hardly_any_by_chance(tmp_path):
    ended(tmp_path, responses(0), responses(1, 1.0, text=lambda i: f"{LOOP}{i}" * (i < 20)))
    pairs = paired(*map(read_samples, sorted(tmp_path.glob("held_out/*.jsonl"))))
    sources = Sources.of(settings_and_sources(tmp_path))
    assert any("repeat themselves rose from 0% to 20%" in cost.text for cost in Balance(pairs, sources).costs)

    chances = map(random.Random, range(20))  # swapping the sides at random leaves no true difference
    nulls = [Balance([pair[::-1] if chance.random() < 0.5 else pair for pair in pairs], sources) for chance in chances]
    outcomes = [null.evidence.outcome for null in nulls]
    assert max(outcomes.count("better"), outcomes.count("worse"), sum(bool(null.costs) for null in nulls)) <= 2


# ------------------------------------------------------------------ through the commands


def test_evaluate_and_compare_show_the_same_comparison(tmp_path, monkeypatch, capsys, screen):
    monkeypatch.chdir(tmp_path)
    rows = ({"prompt": f"T{i}", "answer": "x", "old": prose(i), "new": LOOP * (i < 12) or prose(-i)} for i in range(40))
    write_jsonl(Path("rows.jsonl"), rows)
    Path("own.py").write_text("def praise(responses): return [float(text.count('good')) for text in responses]")
    flags = ["column:old", "column:new", "--dataset_path", "rows.jsonl", "--reward", "own.py:praise"]
    assert main(["evaluate", *flags, "--judge", "rule:exact", "--output_dir", "out"]) == 0
    printed = " ".join(capsys.readouterr().out.split())
    cost = "responses that repeat themselves rose from 0% to 30%"
    assert f"new scores higher than old: mean reward 1.200 against 0.000, but {cost}." in printed
    assert "judge exact 0.0% correct 0.0% correct" in printed
    assert "judge exact, accuracy 0.0% 0.0%" in printed

    assert main(["compare", "--models", *flags, "--num_rows", "40", "--output_file", "c.json", "c.md", "c.html"]) == 0
    evaluated = json.loads(Path("out/evaluation.json").read_text())["models"][1]["comparison"]
    compared = json.loads(Path("c.json").read_text())["models"]["new"]["comparison"]
    assert compared == [row for row in evaluated if row["key"] != "judge/exact"]
    assert all(
        f"new has a cost: {cost}." in Path(name).read_text().replace("&#58;", ":") for name in ("c.md", "c.html")
    )

    screen.open(Path("out/report.html"), width=390)
    assert screen.text("#costs h3") == f"{cost.capitalize()}."
    assert LOOP.strip() in screen.text("#costs")
    assert screen.text("#comparison tr.alarming").endswith("more repetition")
    assert screen.js("return document.documentElement.scrollWidth") == 390
    assert not screen.complaints()
