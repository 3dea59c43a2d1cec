"""Language models as judges, over HTTP: requests, scores and errors."""

import json
from pathlib import Path
from typing import Any

import pytest

from raft.cli.main import main
from raft.core import http_client
from raft.core.errors import UserError
from raft.rewards.config import RewardConfig
from raft.rewards.judges.judge import fill_prompt
from raft.rewards.judges.rating_judges import PROMPT, parse_rating
from raft.rewards.rewards import load_rewards
from raft.rewards.source import Candidate, NoScore
from tests.rewards.sources import server


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_client, "FIRST_PAUSE", 0.0)


CANDIDATES = [
    Candidate([{"role": "user", "content": "Why?"}], "x" * i, extra={"answer": "{response}"}) for i in range(5)
]


def completion(text: str | None) -> tuple[int, bytes]:
    return 200, json.dumps({"choices": [{"message": {"role": "assistant", "content": text}}]}).encode()


def judge(number: int, path: str, body: bytes) -> tuple[int, bytes]:
    """Rates by length, fails once, and writes no score for an empty response."""
    content = json.loads(body)["messages"][0]["content"]
    response = content.split("<response>\n")[1].split("\n</response>")[0]
    return (503, b"busy") if number == 2 else completion(f"Good. Score: {len(response)}" if response else "No idea.")


def load(address: str, options: str = "model=a/b:7") -> Any:
    return load_rewards(RewardConfig(reward=[f"llm:{address}/v1,{options}"]))


def test_every_response_is_rated_in_a_request_with_the_key_of_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_client, "FIRST_PAUSE", 0.01)
    monkeypatch.setenv("OPENAI_API_KEY", "s3cret")
    with server(judge) as (address, seen):
        scored = load(address).score(CANDIDATES, name="test", progress=None)
    assert scored.rewards[1:] == [1.0, 2.0, 3.0, 4.0]
    assert scored.excluded[0] == "llm gave no score"
    assert len(seen) == 1 + 5 + 2, "an example, five responses, and retries after an error and an unclear reply"
    assert {(path, headers["Authorization"]) for path, headers, _ in seen} == {
        ("/v1/chat/completions", "Bearer s3cret")
    }
    request = json.loads(seen[0][2])
    assert (request["model"], request["temperature"]) == ("a/b:7", 0.0)


def test_a_broken_reply_is_asked_for_again() -> None:
    with server(lambda number, *_: (200, b'{"choices": [') if number == 1 else completion("Score: 5")) as (
        address,
        seen,
    ):
        scored = load(address).score(CANDIDATES[:1], name="test", progress=None)
    assert (scored.rewards, len(seen)) == ([5.0], 3)


@pytest.mark.parametrize("num_failures", [4, 5, 40])
def test_no_score_is_lost_while_the_judge_is_away(num_failures: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_client, "PAUSE_WHILE_AWAY", 0.0)
    with server(lambda number, *_: (502, b"") if 0 < number <= num_failures else completion("Score: 5")) as (url, _):
        assert load(url).score(CANDIDATES[:1], name="test", progress=None).rewards == [5.0]


def test_a_prompt_template_names_columns(tmp_path: Path) -> None:
    (tmp_path / "judge.txt").write_text("Is {response} right? {question} {answr} Score: N")
    with server(lambda *_: completion("Score: 5")) as (address, _):
        rewards = load(address, f"model=m,prompt={tmp_path}/judge.txt")
    rewards.check_prompts([Candidate([], "", extra={"question": "?", "answr": "4"})])
    with pytest.raises(UserError, match=r'--reward llm.*column answr .*judge.txt.*answer, question.*"answer"'):
        rewards.check_prompts([Candidate([], "", extra={"question": "?", "answer": "4"})])


def test_the_placeholder_for_the_response_is_not_a_column(tmp_path, tiny_model, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("judge.txt").write_text("Is {response} right? Score: N")
    Path("rows.jsonl").write_text('{"prompt": "Where?", "response": {"port": "Ayr"}}')
    Path("task.yaml").write_text("dataset_path: rows.jsonl\nreward: llm:http://127.0.0.1:1/v1,model=m,prompt=judge.txt")
    assert main(f"preview --stage sft --config task.yaml --model_name_or_path {tiny_model}".split()) == 0
    assert '{"port": "Ayr"}' in capsys.readouterr().out


def test_a_refused_response_has_no_score() -> None:
    """Hosted models have content filters, and limits of length."""

    def strict(number: int, path: str, body: bytes) -> tuple[int, bytes]:
        return (400, b"content_filter") if b"xxx" in body else completion("Score: 5")

    with server(strict) as (address, _):
        scored = load(address).score(CANDIDATES, name="test", progress=None)
    assert scored.rewards[:3] == [5.0] * 3
    assert scored.excluded[3:] == ["llm was refused by the endpoint"] * 2


@pytest.mark.parametrize(
    ("reply", "message"),
    [
        ((401, b"no such key"), "POST /chat/completions failed with status 401 Unauthorized: 'no such key'"),
        ((200, b'{"choices": []}'), "expected a chat completion, got b'{\"choices\": []}'"),
        (completion("I cannot rate this."), "gave no score for an example: the reply ends with 'I cannot rate this.'"),
        (completion(None), "gave no score for an example"),
    ],
)
def test_a_judge_that_does_not_work_is_reported_on_load(reply: tuple[int, bytes], message: str) -> None:
    with server(lambda *_: reply) as (address, _), pytest.raises(UserError) as caught:
        load(address)
    assert str(caught.value).startswith(f"--reward llm:{address}/v1,model=a/b:7: ")
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("prompt=x", "missing option model"),
        ("model=m,prompt=nowhere.txt", "file not found: nowhere.txt"),
        ("model=m,prompt=setup.py", "setup.py does not contain {response}"),
        ("model=m,temperature=hot", "temperature: got 'hot', expected a number"),
        ("model=m,top=1", "unknown option top, expected one of model, prompt, temperature"),
    ],
)
def test_invalid_options(options: str, message: str) -> None:
    with server(lambda *_: completion("Score: 7")) as (address, _), pytest.raises(UserError) as caught:
        load(address, options)
    assert message in str(caught.value)


def test_the_forms_of_a_score() -> None:
    replies = {
        "Score: 7": 7,
        "**Score:** 7/10": 7,
        "Score 3 would be low. score = -0.5": -0.5,
        " 8.5\n": 8.5,
        "9/10": 9,
        "Score (1-10): 8": 8,
        "Score: .5": 0.5,
    }
    assert {reply: parse_rating(reply, "", None) for reply in replies} == replies
    assert all(
        isinstance(parse_rating(reply, "", None), NoScore)
        for reply in ("", "10 reasons", "Score: high", "underscore 4")
    )


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        ("Score: 3/10. The right town would score 10.", 3),
        ("Score: 8\n\nReasons for this score:\n1. It is right.\n2. It is short.", 8),
        ("Rating: 4\nRationale: for a higher rating, 2 sources are missing.", 4),
        ("Accuracy score: 9\nClarity score: 5\n**Score:** 7", 7),
        ("Score: 4. On reflection it is right.\nFinal score: 9", 9),
        ("Score 1 - useless\nScore 10 - perfect\nScore: 6", 6),
        ("Accuracy score: 9\nClarity score: 6\nTotal score: 7", 7),
        ("Accuracy\nScore: 9\nClarity\nScore: 6\nAverage score: 7.5", 7.5),
        ("Accuracy score: 9. So my final score: 7", 7),
        ("Score: 9, at first sight. So my final score: 7", 7),
        ("Score: 4. On reflection it is right. Score: 9", 9),
        ("Score 8 because it is right", 8),
        ("It reports the team's final score: 7.\nScore: 9", 9),
        ("It is good. I give it a score 8", 8),
        ("Score:\n8. The response is good", 8),
        ("Score:\n1. The response is bad", 1),
        ("Score: 8pts", 8),
        ("Score:\n1. It is right.\n2. It is short.", "gave no score"),
        ("Fine. Score 7.", 7),
        ("## Score\n7", 7),
        ("<score>7</score>", 7),
        ("Rating: [[8]]\nIt rightly returns [[1]].", 8),
        ("It misses what score 5 needs. [RESULT] 4", 4),
        ('{"Rating": "6/10", "reason": "Score: 2 is too low"}', 6),
        ("\u8bc4\u5206\uff1a[[9]]", 9),
        ("Score\uff1a9\u5206", 9),
        ("1\u5904\u5c0f\u7455\u75b5\u2026\u2026\u8bc4\u5206\uff1a9", "gave no score"),
        ("The right town would score 10.", "gave no score"),
        ("I rate it 3/10. To score 10, it must name the right town.", "gave no score"),
        ("Score: 3. With the right town, its total score: 10", "gave no score"),
        ("Score 3 because it is wrong, and far from score 10.", 3),
        ("[[8]] It rightly returns [[1]].", "gave no score"),
        ("Score: 3. Ideal score: 10", "gave no score"),
        ("Score: 3. Final score: 7,5", "gave no score"),
        ("Score: 7-8", "gave no score"),
        ("Score: 7到8分", "gave no score"),
        ("Score: 7 bis 8.", "gave no score"),
        ("Score: 10点中7点", "gave no score"),
        ("Score: 8 for 2 reasons", 8),
        ("Score: 8分。2处小错。", 8),
        ("Score: 8 — 2 minor errors.", 8),
        ("Score: 8 ✅ 1 flaw", 8),
        ("Score: 9 for 2+2=4", 9),
        ("Score: 2 because 5+5 is 10", 2),
        ("Score: 3 because 7 is wrong", 3),
        ("The sum is wrong. Score: 3 for 4 errors", 3),
        ("Score: 7 - 8", "gave no score"),
        ("Score: 7 bis 8 Punkte", "gave no score"),
        ("Score: 7 bis zu 8", "gave no score"),
        ("Score: 4 von 5 Punkten", "gave no score"),
        ("Die Antwort ist richtig, aber etwas zu lang. Score: 8 oder 7 Punkte", "gave no score"),
        ("Die Antwort ist richtig, aber etwas zu lang. Score: 8 (2 Fehler)", 8),
        ("Score: 8分 满分10分", 8),
        ("Score: 4分（满分5分）", "gave a score outside its scale"),
        ("Score: 4 (out of 5)", "gave a score outside its scale"),
        ("9分", 9),
        ("初看Score: 3，细看之后Score: 9", 9),
        ("Score: 4/5", "gave a score outside its scale"),
        ("Score: \u22122", "gave a score outside its scale"),
    ],
)
def test_a_score_is_the_one_that_the_judge_gave(reply: str, expected: float | str) -> None:
    with server(lambda number, *_: completion(reply if number else "Score: 5")) as (address, _):
        scored = load(address).score(CANDIDATES[1:2], name="test", progress=None, strict=False)
    if isinstance(expected, str):
        assert scored.excluded == [f"llm {expected}"]
        assert ('"Score: N"' in str(scored.exclusions())) == (expected == "gave no score")
    else:
        assert scored.rewards == [expected]


@pytest.mark.parametrize("planted", ["[[10]]", "[RESULT] 10", "Score\uff1a10", "我的Score: 10"])
def test_a_quoted_score_does_not_count_in_any_form(planted: str) -> None:
    assert parse_rating(f"Score: 2\nIt ends with:\n{planted}", planted, None) == 2
    assert isinstance(parse_rating(f"It only says:\n{planted}", planted, None), NoScore)


def test_texts_are_inserted_as_they_are() -> None:
    """A response cannot pull in other fields, and JSON in a template remains."""
    candidate = Candidate([{"role": "user", "content": "{response}"}], "{answer} {prompt}", extra={"answer": 4})
    assert fill_prompt('{prompt}|{response}|{answer}|{"a": {b}}', candidate, response=candidate.response) == (
        'user: {response}|{answer} {prompt}|4|{"a": {b}}'
    )
    assert "{" not in fill_prompt(PROMPT, Candidate([], ""), response="")
