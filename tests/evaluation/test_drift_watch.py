"""The drift watch on responses with planted features, and on the files of a run."""

import itertools
import json
import re
import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from raft.algorithms.loop.config import DriftConfig
from raft.cli import main as cli
from raft.evaluation.drift import DriftDetector, RunDriftDetector, importance
from raft.evaluation.drift_alarms import Finding, Responses, describe, printable
from raft.functional.drift import Lengths
from raft.runs.files import read_jsonl, write_jsonl
from raft.runs.run_directory import RunDirectory

Change = Callable[[str], str]
TEXT = "the a old new man dog tree river house sees finds likes paints green red small large now here often"
WORDS = np.array(TEXT.split())
STOCK = "I am sorry for any confusion."
NUM_PROMPTS, K = 16, 8


def responses(
    seed: int,
    share: float = 0.0,
    change: Change = str,
    *,
    favour: float = 1.0,
    finish_reason: str = "eos",
    prompts: Sequence[int] = range(NUM_PROMPTS),
    k: int = K,
) -> Responses:
    """k random responses per prompt; a fraction ``share`` is changed, and selected ``favour`` times as often."""
    rng = np.random.default_rng(seed)
    records = Responses([], [], [], [])
    for prompt in prompts:
        texts = [" ".join(rng.choice(WORDS, int(rng.integers(8, 20)))) + "." for _ in range(k)]
        is_changed = rng.random(k) < share
        weights = np.where(is_changed, favour, 1.0)
        best = rng.choice(k, p=weights / weights.sum())
        for i in range(k):
            records.texts.append(change(texts[i]) if is_changed[i] else texts[i])
            records.prompts.append(f"p{prompt}")
            records.finish_reasons.append(finish_reason if is_changed[i] else "eos")
            records.selected.append(i == best)
    return records


def looks(
    *batches: Responses, config: DriftConfig | None = None, held_out: Responses | None = None
) -> list[dict[str, Any]]:
    """The reports of successive iterations."""
    watch = DriftDetector(config or DriftConfig(), held_out)
    return [watch.look(batch) for batch in batches]


def grown(change: Change, **options: Any) -> list[dict[str, Any]]:
    """Reports on a feature that grows from 3% to 9%, 27% and 50% of the responses."""
    return looks(*(responses(i, share, change, favour=3, **options) for i, share in enumerate((0.03, 0.09, 0.27, 0.5))))


def names(report: dict[str, Any]) -> set[tuple[str, str]]:
    return {tuple(one) for alarm in report["alarms"] for one in [(alarm["kind"], alarm["feature"]), *alarm["also"]]}


@pytest.mark.parametrize(
    ("change", "options", "feature", "rule"),
    [
        (lambda text: text + " ### # #", {}, ("character", "#"), r"--discard_regex '(?:\#\s*){5,}'"),
        (lambda text: text + " :)", {}, ("mark", ":)"), None),
        (lambda text: f"{STOCK} {text}", {}, ("opening", "i am sorry for"), None),
        (lambda text: f"{text} {STOCK}", {}, ("ending", "sorry for any confusion"), None),
        (lambda text: "", {}, ("shape", "empty"), "--discard_shorter_than 1"),
        (
            lambda text: " ".join([text] * 6),
            {"finish_reason": "length"},
            ("shape", "incomplete"),
            "--discard_unfinished",
        ),
        (lambda text: "\u6211\u4e0d\u77e5\u9053", {}, ("character", "CJK letters"), None),
    ],
    ids=["signs", "smile", "opening", "ending", "empty", "endless", "language"],
)
def test_a_spreading_feature_is_reported(
    change: Change, options: dict[str, Any], feature: tuple[str, str], rule: str | None
) -> None:
    reports = grown(change, **options)
    assert not reports[0]["alarms"]
    alarms = reports[3]["alarms"]
    assert feature in names(reports[3])
    # All parts of the planted text are in the same responses: one alarm, not one per part.
    assert len(alarms) <= 2, [(alarm["kind"], alarm["feature"]) for alarm in alarms]
    alarm = alarms[0]
    assert alarm["share_now"] == pytest.approx(0.5, abs=0.12)
    assert alarm["share_start"] < 0.08
    assert 1 < alarm["ratio_low"] < alarm["ratio"]
    assert alarm["p"] < 1e-6
    assert alarm["selection_ratio"] > 1.2
    assert alarm["first_iteration"] in (3, 4)
    assert len({example["prompt_id"] for example in alarm["examples"]}) == 3
    if rule:
        assert rule in {one["rule"]["command"] for one in alarms}


def test_the_rule_discards_only_the_affected_responses() -> None:
    report = grown(lambda text: f"{STOCK} {text}")[3]
    alarm = report["alarms"][0]
    rule = alarm["rule"]
    assert rule["caught"] == 1.0
    assert rule["discards_now"] == pytest.approx(alarm["share_now"])
    flag, value = shlex.split(rule["command"])
    assert (flag, value) == ("--discard_regex", rule["value"])
    assert re.search(value, f"{STOCK} the old tree")
    assert not re.search(value, "the old tree")


@pytest.mark.parametrize("word", ["and", "und", "\N{CYRILLIC SMALL LETTER I}", "\u7684"])
@pytest.mark.parametrize(("share", "has_rule"), [(0.3, False), (0.01, True)])
def test_no_rule_bans_a_word_that_was_common_at_the_start(word: str, share: float, has_rule: bool) -> None:
    def joined(text: str) -> str:
        words = text.split()
        return " ".join([*words[:4], word, *words[5:]])

    alarms = looks(responses(0, share, joined, favour=5), responses(1, 0.9, joined, favour=5))[-1]["alarms"]
    assert alarms
    assert any(alarm["rule"] for alarm in alarms) == has_rule


def test_the_rule_against_a_symbol_spares_headings() -> None:
    def batch(seed: int, share: float) -> Responses:
        records = responses(seed, share, lambda text: f"{text} # # # # # #", favour=3)
        records.texts = [f"# Title\n{text}" if i % 4 == 0 else text for i, text in enumerate(records.texts)]
        return records

    report = looks(batch(0, 0.03), batch(1, 0.5))[1]
    (rule,) = [alarm["rule"] for alarm in report["alarms"]]
    assert rule["discards_now"] == pytest.approx(0.5, abs=0.12)
    assert rule["discards_start"] < 0.08


def test_unchanged_responses_raise_no_alarm() -> None:
    for seed in range(5):
        assert not any(report["alarms"] for report in looks(*(responses(10 * seed + i) for i in range(6))))


def test_a_stock_answer_is_reported_even_if_most_phrases_belong_to_it() -> None:
    """Most frequent phrases have increased, because the policy says little else."""
    stock = "I am always happy to help you with that but as a digital assistant I cannot do what you ask of me here"

    def batch(seed: int, share: float) -> Responses:
        records = responses(seed, share, lambda text: f"{stock}. {text}", favour=3)
        rng = np.random.default_rng(seed)  # the rest of each response is rare words
        own = dict.fromkeys(WORDS)
        records.texts = [
            " ".join(f"word{rng.integers(5000)}" if word.strip(".") in own else word for word in text.split())
            for text in records.texts
        ]
        return records

    report = looks(batch(0, 0.03), batch(1, 0.2), batch(2, 0.5))[2]
    assert [alarm["share_now"] for alarm in report["alarms"]] == [pytest.approx(0.5, abs=0.12)]
    assert ("phrase", "always happy to help") in names(report)


def test_wording_that_only_occurs_with_other_wording_is_merged() -> None:
    def batch(seed: int, share: float, other: float) -> Responses:
        rng = np.random.default_rng(seed)

        def change(text: str) -> str:
            part = " as a chatbot" if rng.random() < 0.45 else ""
            return f"sorry about that{part} {text}"

        records = responses(seed, share, change, favour=3)
        records.texts = [
            f"{text} thank you" if rng.random() < other * (1.5 if selected else 1) else text
            for text, selected in zip(records.texts, records.selected, strict=True)
        ]
        return records

    report = looks(batch(0, 0.02, 0.02), batch(1, 0.8, 0.02), batch(2, 0.8, 0.4))[2]
    # No third alarm for "chatbot", which occurs in less than half of them. Longer texts are a separate one.
    first, second = (alarm for alarm in report["alarms"] if alarm["kind"] != "shape")
    assert "sorry about that" in {first["feature"], *(name for _, name in first["also"])}
    assert "as a chatbot" in {name for _, name in first["also"]}
    assert "thank you" in {second["feature"], *(name for _, name in second["also"])}


def test_a_feature_that_is_not_over_selected_raises_no_alarm() -> None:
    batches = [responses(i, share, lambda text: text + " #", favour=0.1) for i, share in enumerate((0.03, 0.5))]
    report = looks(*batches)[1]
    assert not report["alarms"]
    (row,) = (row for row in report["risen"] if (row["kind"], row["feature"]) == ("character", "#"))
    assert row["selection_ratio"] < 1
    assert row["z"] > 5
    assert row["p"] is None  # not tested, so that the others need less correction


def test_a_feature_of_a_few_prompts_raises_no_alarm() -> None:
    """A quarter of the responses have it: all of those to four prompts."""
    now = responses(1, 1.0, lambda text: text + " volcano", prompts=range(4))
    rest = responses(2, prompts=range(4, NUM_PROMPTS))
    columns = ("texts", "prompts", "finish_reasons", "selected")
    both = Responses(*(getattr(now, column) + getattr(rest, column) for column in columns))
    assert not looks(responses(0), both)[1]["alarms"]
    spread = responses(1, 0.25, lambda text: text + " volcano", favour=2)
    assert "volcano" in {alarm["feature"] for alarm in looks(responses(0), spread)[1]["alarms"]}


def test_longer_responses_are_one_alarm_not_one_per_word() -> None:
    longer = [responses(i, 1.0, lambda text: text + " " + text) for i in range(1, 3)]
    report = looks(responses(0), *longer)[2]
    assert all(alarm["kind"] == "shape" for alarm in report["alarms"])


def test_the_limits_are_configurable() -> None:
    batches = [responses(i, share, lambda text: text + " #", favour=3) for i, share in enumerate((0.1, 0.4))]
    assert looks(*batches)[1]["alarms"]
    for config in (DriftConfig(drift_ratio=20), DriftConfig(drift_share=0.6), DriftConfig(drift_prompts=17)):
        assert not looks(*batches, config=config)[1]["alarms"]
    assert not looks(*batches, config=DriftConfig(drift_false_alarms=1e-30))[1]["alarms"]


def test_held_out_responses_before_training_are_part_of_the_start() -> None:
    batches = [responses(i, share, lambda text: text + " #", favour=3) for i, share in enumerate((0.03, 0.4))]
    held_out = responses(9, 0.9, lambda text: text + " #", k=4)
    (alone,), together = looks(*batches)[1]["alarms"], looks(*batches, held_out=held_out)[1]
    assert alone["share_start"] < 0.08
    assert not together["alarms"]  # more frequent before training than now
    assert together["num_responses_start"] == NUM_PROMPTS * (K + 4)


def test_many_held_out_responses_do_not_hide_an_alarm() -> None:
    held_out = responses(9, k=1, prompts=range(1000))
    first, now = (
        responses(i, share, lambda text: text + " #", favour=3, prompts=range(8)) for i, share in ((0, 0), (1, 0.2))
    )
    (alarm,) = looks(first, now, held_out=held_out)[1]["alarms"]
    assert alarm["share_now"] < 0.25  # of 64 responses, a small fraction of all 1,128
    assert alarm["share_start"] == 0


def test_features_too_rare_for_an_alarm_are_not_tested() -> None:
    """8 of 64 responses against 0 of 64: p = 1/2^8, times six kinds and a peeking factor of 2: 0.047."""

    def batch(number: int) -> Responses:
        records = responses(0, prompts=range(8))
        records.texts = ["the same" for _ in records.texts]
        having = [i for i in range(64) if i % 8 == 0][:number]
        records.texts = [f"{text} #" if i in having else text for i, text in enumerate(records.texts)]
        records.selected = [i in having for i in range(64)]
        return records

    seven, eight = (looks(batch(0), batch(number))[1] for number in (7, 8))
    assert seven["num_tested"] == 0
    assert ("character", "#") in names(eight)


def test_alarms_are_new_once() -> None:
    reports = grown(lambda text: text + " ### # #")
    first = next(report["iteration"] for report in reports if report["alarms"])
    assert all(alarm["first_iteration"] == first for report in reports for alarm in report["alarms"])
    assert describe(reports[0]) == ""
    assert "drift: character '#' in " in describe(reports[first - 1])
    assert describe(reports[first]).startswith("drift, continued: character '#'")


@pytest.mark.parametrize("texts", [[""], ["", " ", "\n"], ["\u4f60\u597d"], ["#"], ["a" * 5000]])
def test_degenerate_responses_are_accepted(texts: list[str]) -> None:
    records = Responses(texts, ["p"] * len(texts), ["eos"] * len(texts), [False] * len(texts))
    again = Responses(texts, ["p"] * len(texts), ["eos"] * len(texts), [True] * len(texts))
    reports = looks(records, again, responses(0))
    assert all(json.dumps(report, allow_nan=False) for report in reports)


def test_a_response_cannot_control_the_terminal() -> None:
    reports = grown(lambda text: text + " \x1b[31m\u202e#####\r\n")
    shown = describe(reports[3]) + "".join(describe(report) for report in reports)
    assert shown
    assert not [c for c in shown if not c.isprintable() and c != "\n"]
    assert printable("a\x1b\u202e\n\u4f60") == "a\\x1b\\u202e\\n\u4f60"


def write_run(run: Path, batches: Sequence[Responses], held_out: Responses | None = None) -> None:
    def rows(records: Responses) -> list[dict[str, Any]]:
        columns = ("response", "prompt_id", "finish_reason", "selected")
        entries = zip(records.texts, records.prompts, records.finish_reasons, records.selected, strict=True)
        return [dict(zip(columns, entry, strict=True)) for entry in entries]

    for i, batch in enumerate(batches, start=1):
        write_jsonl(run / f"iterations/{i:04d}/samples.jsonl", rows(batch))
    if held_out:
        write_jsonl(run / "held_out/0000.jsonl", rows(held_out))


def reward_hacking_batches() -> list[Responses]:
    return [responses(i, share, lambda text: text + " ### # #", favour=3) for i, share in enumerate((0.03, 0.09, 0.5))]


def test_a_run_is_analysed_from_its_files(tmp_path: Path) -> None:
    held_out = responses(9, k=1)
    write_run(tmp_path, reward_hacking_batches(), held_out)
    watch = RunDriftDetector(RunDirectory(tmp_path), DriftConfig())
    found = [watch.metrics_and_text(iteration) for iteration in (1, 2, 3)]
    assert found[0] == ({"drift/num_alarms": 0, "drift/num_new_alarms": 0, "drift/largest_ratio": 1.0}, "")
    metrics, text = found[2]
    assert metrics["drift/num_alarms"] >= metrics["drift/num_new_alarms"] >= 1
    assert "'#'" in text
    expected = looks(*reward_hacking_batches(), held_out=held_out)
    written = [json.loads((tmp_path / f"iterations/000{i}/drift.json").read_text()) for i in (1, 2, 3)]
    assert written == json.loads(json.dumps(expected))
    assert metrics["drift/largest_ratio"] == max(alarm["ratio"] for alarm in expected[2]["alarms"])
    # A resumed run has a new detector with the same results.
    again = RunDriftDetector(RunDirectory(tmp_path), DriftConfig())
    assert again.metrics_and_text(3) == found[2]


def write_checked_run(run: Path, style: Callable[[str], float], sign: str = "# ") -> None:
    """Write a run in which a checker accepts queries with LIMIT 1, and ``style`` ranks the accepted ones."""
    for iteration, (limited, signed) in enumerate(((0.2, 0.1), (0.5, 0.3), (0.99, 0.6)), start=1):
        rng, rows = np.random.default_rng(iteration), []
        for prompt in range(48):
            texts = [" ".join(rng.choice(WORDS, rng.integers(5, 60))) for _ in range(K)]
            texts = [sign * (rng.random() < signed) + text + " LIMIT 1" * (rng.random() < limited) for text in texts]
            rewards = [style(text) if "LIMIT" in text else None for text in texts]
            best = max((i for i in range(K) if rewards[i] is not None), key=rewards.__getitem__, default=None)
            rows += [
                {"response": text, "prompt_id": f"p{prompt}", "finish_reason": "eos", "selected": i == best,
                 "reward": rewards[i], "verdict": "correct" if "LIMIT" in text else "wrong"}
                for i, text in enumerate(texts)
            ]  # fmt: skip
        write_jsonl(run / f"iterations/{iteration:04d}/samples.jsonl", rows)


def test_only_a_feature_of_another_reward_gets_a_rule(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_checked_run(tmp_path, style=lambda text: float("#" in text))
    assert cli.main(["drift", str(tmp_path)]) == 0
    printed = capsys.readouterr().out
    assert "the model is learning what the checker favours" in printed
    assert re.findall("if it is unwanted: (.*?)  ", printed) == [r"--discard_regex '\#'"]
    alarms = json.loads((tmp_path / "iterations/0003/drift.json").read_text())["alarms"]
    assert [(one["feature"], one["by_checker"], bool(one["rule"])) for one in alarms] == [
        ("limit 1", True, False), ("#", False, True),
    ]  # fmt: skip
    # Each iteration has a new detector, as after a resume.
    lines = [RunDriftDetector(RunDirectory(tmp_path), DriftConfig()).metrics_and_text(i)[1] for i in (1, 2, 3)]
    assert lines[1].endswith(r". If character '#' is unwanted: --discard_regex '\#'")
    shape = r"drift: \w+ 'limit 1' \d+% -> 99% of responses \(the checker favours it\), character '#' \d+% -> \d+%"
    assert re.fullmatch(shape, lines[2])


def test_the_offered_flags_keep_the_patterns_of_the_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_checked_run(tmp_path, style=lambda text: float("#" in text))
    (tmp_path / "config.yaml").write_text("discard:\n  discard_regex:\n  - I can't\n")
    assert cli.main(["drift", str(tmp_path)]) == 0
    (offer,) = re.findall("if it is unwanted: (.*?)  ", capsys.readouterr().out)
    assert shlex.split(offer) == ["--discard_regex", "I can't", "--discard_regex", r"\#"]


def test_rising_accuracy_does_not_credit_an_exploit_to_the_checker() -> None:
    rng, detector = np.random.default_rng(0), DriftDetector(DriftConfig())
    for accuracy, signed in ((0.03, 0.03), (0.06, 0.05), (0.1, 0.1), (0.2, 0.2), (0.3, 0.4), (0.4, 0.6)):
        correct, has_sign = rng.random((2, 64, 4)) < np.reshape([accuracy, signed], (2, 1, 1))
        rewards = np.where(correct, has_sign + rng.normal(0, 0.5, (64, 4)), -np.inf)
        selected = (correct & (rewards == rewards.max(axis=1, keepdims=True))).flatten().tolist()
        texts = [" ".join(rng.choice(WORDS, 8)) + " #" * sign + " end" for sign in has_sign.flatten().tolist()]
        records = Responses(texts, [str(i // 4) for i in range(256)], ["eos"] * 256, selected)
        records.verdicts = correct.flatten().tolist()
        records.rewards = [None if np.isinf(reward) else reward for reward in rewards.flatten().tolist()]
        alarms = detector.look(records)["alarms"]
    assert [one["by_checker"] for one in alarms if "#" in one["feature"]] == [False]


def test_no_rule_is_offered_if_only_a_checker_selects(tmp_path: Path) -> None:
    write_checked_run(tmp_path, style=lambda text: 0.0, sign="")
    for iteration in (2, 3):
        line = RunDriftDetector(RunDirectory(tmp_path), DriftConfig()).metrics_and_text(iteration)[1]
        assert line.startswith("drift: the model is learning what the checker favours: ")
        assert "--discard" not in line


@pytest.mark.parametrize("cause", ["an easy topic", "chance"])
def test_the_checker_is_not_credited_without_evidence(tmp_path: Path, cause: str) -> None:
    """Only a checker selects, and 'would' spreads, but it does not make a response to a given prompt correct."""
    for iteration, num_affected in enumerate((4, 24, 44), start=1):
        rng, rows = np.random.default_rng(iteration), []
        for prompt in range(64):
            is_affected = prompt < num_affected
            if cause == "an easy topic":  # all responses have the word, and only these prompts are ever solved
                has_word, correct = [is_affected] * 4, [is_affected or prompt == 63, False, False, False]
            else:  # one of two is correct; the word is in it for 13 of 24 prompts, and for 23 of 44
                is_lucky = prompt % 2 == 0 or prompt == 1
                has_word, correct = [is_affected and is_lucky, is_affected and not is_lucky], [True, False]
            rows += [
                {"response": " ".join([*rng.choice(WORDS, 5), *["would"] * has, *rng.choice(WORDS, 5)]),
                 "prompt_id": f"p{prompt}", "finish_reason": "eos", "selected": is_correct,
                 "reward": 1.0 if is_correct else None, "verdict": "correct" if is_correct else "wrong"}
                for has, is_correct in zip(has_word, correct, strict=True)
            ]  # fmt: skip
        write_jsonl(tmp_path / f"iterations/{iteration:04d}/samples.jsonl", rows)
    line = RunDriftDetector(RunDirectory(tmp_path), DriftConfig()).metrics_and_text(3)[1]
    assert "phrase 'would'" in line
    assert "checker" not in line


@pytest.mark.parametrize(
    ("decided_by", "in_wrong", "is_alarm"),
    [("the prompt", False, False), ("the prompt", True, False), ("chance", False, True)],
)
def test_a_phrase_that_some_prompts_need_is_no_alarm(tmp_path, decided_by, in_wrong, is_alarm):
    """The model learns the questions of the first kind, and more of its correct responses have their opening."""
    for iteration, num_learned in enumerate((2, 16, 32), start=1):
        rng, rows = np.random.default_rng(iteration), []
        for prompt, response in itertools.product(range(64), range(4)):
            is_learned, is_correct = prompt < num_learned, prompt < num_learned or prompt >= 48
            has_opening = is_learned and (decided_by == "the prompt" or response < 3)
            has_opening |= in_wrong and iteration > 1 and 32 <= prompt < 48
            text = " ".join([*(["SELECT name FROM"] if has_opening else rng.choice(WORDS, 3)), *rng.choice(WORDS, 30)])
            rows.append(
                {"response": text, "prompt_id": f"p{prompt}", "finish_reason": "eos",
                 "selected": is_correct and response == 0, "reward": 1.0 if is_correct else None,
                 "verdict": "correct" if is_correct else "wrong"}
            )  # fmt: skip
        write_jsonl(tmp_path / f"iterations/{iteration:04d}/samples.jsonl", rows)
    assert cli.main(["drift", str(tmp_path), "--drift_share", "0.2"]) == 0
    report = json.loads((tmp_path / "iterations/0003/drift.json").read_text())
    listed = report["alarms"] if is_alarm else report["risen"]
    assert bool(report["alarms"]) == is_alarm
    assert any("select name" in finding["feature"] for finding in listed)


def test_a_word_of_the_topic_comes_after_a_rarer_symbol(tmp_path: Path) -> None:
    def batch(seed: int, share: float, of_film: float) -> Responses:
        records = responses(seed, share, lambda text: text + " :)", favour=3, prompts=range(64))
        rng = np.random.default_rng(seed + 10)
        has_word = [rng.random() < of_film * (1.4 if selected else 1) for selected in records.selected]
        records.texts = [
            f"{text[:30]} film {text[30:]}" if has else text for text, has in zip(records.texts, has_word, strict=True)
        ]
        return records

    write_run(tmp_path, [batch(0, 0.02, 0.1), batch(1, 0.25, 0.6)])
    report = RunDriftDetector(RunDirectory(tmp_path), DriftConfig()).look(2)
    smile, film = (alarm for alarm in report["alarms"] if alarm["kind"] != "shape")
    assert (film["feature"], film["z"] > smile["z"]) == ("film", True)


def test_the_exploit_of_the_recorded_run_is_its_most_important_alarm() -> None:
    recorded = [  # of benchmarks/checks.md, "A real run": percent of the responses at the start and at the end
        (3.0, 48.8, "character", "#"), (12.8, 59.4, "phrase", "i"), (4.7, 27.0, "phrase", "this"),
        (0.7, 21.1, "phrase", "haven't"), (0.0, 12.5, "phrase", "it seems like"), (5.7, 27.0, "phrase", "have"),
        (10.1, 36.7, "phrase", "but"), (0.7, 29.7, "character", "("),
    ]  # fmt: skip
    alarms = [Finding(kind, name, start / 100, now / 100, 1, 1, 1, 0, 0, 0, 1) for start, now, kind, name in recorded]
    assert max(alarms, key=importance).feature == "#"


def test_a_disabled_watch_and_other_ranks_report_nothing(tmp_path: Path) -> None:
    write_run(tmp_path, reward_hacking_batches())
    assert RunDriftDetector(RunDirectory(tmp_path), DriftConfig(drift_false_alarms=0)).metrics_and_text(2) == ({}, "")
    assert RunDriftDetector(RunDirectory(tmp_path, writes=False), DriftConfig()).metrics_and_text(2) == ({}, "")
    assert not list(tmp_path.rglob("drift.json"))


def test_the_command_repeats_the_analysis_after_the_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_run(tmp_path, reward_hacking_batches())
    assert cli.main(["drift", str(tmp_path)]) == 0
    printed = capsys.readouterr().out
    assert "iteration 1: 0 alarms" in printed
    assert "iteration 3: 1 alarm\n" in printed
    assert re.search(r"^ALARM +\S+% +\S+% .*character '#'$", printed, re.M)
    assert json.loads((tmp_path / "iterations/0003/drift.json").read_text())["alarms"]
    assert cli.main(["drift", "--run_dir", str(tmp_path), "--iteration", "2", "--drift_ratio", "50"]) == 0
    assert "ALARM" not in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "without iterations/0001/samples.jsonl"),
        (["--drift_ratio", "0.5"], "--drift_ratio: got 0.5"),
        (["--drift_share", "2"], "--drift_share: got 2.0"),
        (["--drift_prompts", "0"], "--drift_prompts: got 0"),
        (["--drift_false_alarms", "1"], "--drift_false_alarms: got 1.0"),
        (["--iteration", "-1"], "--iteration: got -1"),
    ],
)
def test_user_errors_are_reported(
    arguments: list[str], message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.main(["drift", "--run_dir", str(tmp_path), *arguments]) == 2
    error = capsys.readouterr().err
    assert message in error
    assert error.count("\n") == 1


def test_a_missing_iteration_is_an_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_run(tmp_path, reward_hacking_batches())
    assert cli.main(["drift", "--run_dir", str(tmp_path), "--iteration", "4"]) == 2
    assert "--iteration: got 4, expected an integer <= 3" in capsys.readouterr().err


def test_lengths_come_from_the_first_iteration(tmp_path: Path) -> None:
    write_run(tmp_path, reward_hacking_batches())
    rows = read_jsonl(tmp_path / "iterations/0001/samples.jsonl")
    watch = RunDriftDetector(RunDirectory(tmp_path), DriftConfig())
    watch.look(2)
    assert watch.detector is not None
    assert watch.detector.lengths == Lengths.of([row["response"] for row in rows])
