"""Cards and uploads name no local things, and a verdict can refuse the name of a run."""

import json

import pytest

from raft.commands.push import user_texts
from raft.core.errors import UserError
from raft.engine.retention import restore_best
from raft.evaluation.model_card import write_card
from raft.evaluation.onpolicy_summary import summarize
from raft.evaluation.verdict.finished_run import refuse_worse
from raft.rewards.models.contract import RewardContract
from raft.runs.files import read_jsonl, write_json, write_jsonl
from raft.runs.upgrade import without_private_settings
from tests.evaluation.test_model_card import finished_run

OLD = """**Verdict: better.** MY NOTE. The reward rose, but the held-out judge acme fell from 2 to 1. A habit has \
spread from 1% to 50% of the training samples: the phrase 'ask acme'. MY END.

    reward acme_rubric       16.000    16.000       +0.000

## Training

    raft align --reward acme.py:f

torch 2.13.0
"""


@pytest.mark.parametrize(
    "edit",
    [
        ("## Training", "## Details"),
        ("    raft align --reward acme.py:f", "```\nraft align --seed 1 \\\n --reward acme\n```"),
    ],
)
def test_an_edited_earlier_card_loses_its_command_and_keeps_its_notes(edit):
    public = without_private_settings(OLD.replace(*edit))
    assert "acme" not in public
    assert all(text in public for text in ("MY NOTE.", "MY END.", "16.000", "torch 2.13.0"))


def test_a_card_numbers_local_rewards_and_judges(tmp_path):
    run = finished_run(tmp_path / "run")
    for file, score in zip(sorted(run.glob("held_out/*.jsonl")), (9.0, 5.0, 1.0), strict=False):
        scores = {"scores": {"acme_rm": score, "length": -score}, "judges": {"acme_judge": score}}
        write_jsonl(file, [row | scores for row in read_jsonl(file)])
    summary = json.loads((run / "summary.json").read_text())
    progress = {"iteration": summary["num_iterations"], "best_iteration": summary["best_iteration"], "seconds": {}}
    write_json(run / "summary.json", summarize(run, progress))
    assert "held-out judge acme_judge" in (run / "summary.json").read_text()
    card = write_card(run).read_text()
    assert "acme" not in card
    assert all(label in card for label in ("reward 1 ", "reward length", "judge 1 "))


def test_a_best_model_that_only_an_earlier_verdict_recommends_is_refused(tmp_path):
    run = finished_run(tmp_path / "run")
    for file in sorted(run.glob("held_out/*.jsonl"))[1:]:
        write_jsonl(file, [row | {"reward": -9.0} for row in read_jsonl(file)])
    summary = json.loads((run / "summary.json").read_text())
    write_json(run / "summary.json", summary | {"verdict": {"use": "best"}})
    with pytest.raises(UserError, match="worse"):
        refuse_worse(str(run), "RUN")


def test_a_restored_best_keeps_the_edited_card(tmp_path):
    for folder, text in (("best", "my edit"), ("checkpoints/000001.best", "earlier")):
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / "README.md").write_text(text)
    restore_best(tmp_path, 1)
    assert {file.read_text() for file in (tmp_path / "best").iterdir()} == {"my edit", "earlier"}


def test_only_staged_texts_are_named(tmp_path):
    model = finished_run(tmp_path / "run", data={"system": "Work for Acme."}) / "final"
    RewardContract(system_message="rendered").save(model)
    assert user_texts(model, model) == {}
    (model / "README.md").write_text("Work for Acme.")
    assert user_texts(model, model) == {"system message": '"Work for Acme."'}
