"""reward_model.json: round trip, older files and validation."""

import json
from pathlib import Path

import pytest

from raft.core.errors import UserError
from raft.rewards.models.contract import FILE, RewardContract, ScoredPair

HELLO = {"role": "user", "content": "Hello"}


def write(directory: Path, **values: object) -> Path:
    path = directory / FILE
    path.write_text(json.dumps(values))
    return path


def test_round_trip(tmp_path: Path) -> None:
    contract = RewardContract(
        template="raw",
        max_length=99,
        truncation_side="right",
        padding_side="left",
        score_token="last",
        label=1,
        sign=-1,
        body_dtype="bf16",
        accuracy=0.7,
        num_pairs=10,
        score_mean=-0.1,
        examples=(ScoredPair((HELLO,), "Hi.", "\u4f60\u597d", 1.5, -0.25),),
    )
    contract.save(tmp_path)
    assert RewardContract.load(str(tmp_path)) == contract
    assert RewardContract.load(str(tmp_path / "nowhere")) is None


def test_contract_of_a_model_on_the_hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "raft.core.hub.download_file", lambda model, name, **_: {"me/reward": tmp_path / name}.get(model)
    )
    RewardContract(max_length=99).save(tmp_path)
    assert RewardContract.load("me/reward") == RewardContract(max_length=99)
    assert RewardContract.load("me/other") is None


def test_first_version_of_the_file_still_loads(tmp_path: Path) -> None:
    """Fields that it lacks get the values that were hard-coded then."""
    first = {
        "template": "chat",
        "max_length": 256,
        "score_token": "eos",
        "label": 0,
        "base_model": "output_models/base",
        "base_model_fingerprint": "13c60cf2a0557589",
        "accuracy": 0.71,
        "num_pairs": 201,
        "score_mean": 0.8,
        "score_std": 0.79,
    }
    contract = RewardContract.read(write(tmp_path, **first))
    assert {name: getattr(contract, name) for name in first} == first
    assert (contract.truncation_side, contract.padding_side, contract.sign) == ("left", "right", 1)
    assert contract.examples == ()
    assert contract.chat_template is contract.rendered_example is contract.body_dtype is None


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (
            {"template": "chatml"},
            'template: got "chatml", expected one of "auto", "chat", "human_assistant", ',
        ),
        (
            {"score_token": "cls"},
            'score_token: got "cls", expected one of "eos", "last", "template", "before_pad", "pooled".',
        ),
        ({"padding_side": None}, 'padding_side: got null, expected one of "right", "left".'),
        ({"truncation_side": "both"}, 'truncation_side: got "both", expected one of "left", "right", "longest".'),
        ({"sign": 0}, "sign: got 0, expected one of 1, -1."),
        ({"max_length": "512"}, 'max_length: got "512", expected an integer >= 1.'),
        ({"max_length": True}, "max_length: got true, expected an integer >= 1."),
        ({"label": -1}, "label: got -1, expected an integer >= 0, a name or null."),
        ({"label": 0.5}, "label: got 0.5, expected an integer >= 0"),
        ({"score_std": -1.0}, "score_std: got -1.0, expected a number >= 0 or null."),
        ({"score_std": float("nan")}, "score_std: got NaN, expected a number or null."),
        ({"score_std": float("inf")}, "score_std: got Infinity, expected a number or null."),
        ({"score_mean": float("-inf")}, "score_mean: got -Infinity, expected a number or null."),
        ({"accuracy": float("nan")}, "accuracy: got NaN, expected a number or null."),
        ({"examples": [{"chosen": "a"}]}, "examples: expected a list of objects with the fields chosen, chosen_score,"),
        ({"examples": "none"}, "examples: expected a list"),
        ({"time": "yesterday"}, 'time: got "yesterday", expected a time such as 2026-01-31T12:00:00, or null.'),
        ({"base_model": 3}, "base_model: got 3, expected a string or null."),
    ],
)
def test_invalid_values_are_reported_by_field(tmp_path: Path, values: dict[str, object], message: str) -> None:
    path = write(tmp_path, **values)
    with pytest.raises(UserError) as caught:
        RewardContract.load(str(tmp_path))
    assert str(caught.value).startswith(f"{path}: {message}")


def test_std_of_zero_is_valid(tmp_path: Path) -> None:
    RewardContract(score_mean=-1.0, score_std=0.0).save(tmp_path)
    assert RewardContract.load(str(tmp_path)) == RewardContract(score_mean=-1.0, score_std=0.0)


def test_missing_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"mine\.json: cannot be read \(No such file"):
        RewardContract.read(tmp_path / "mine.json")
