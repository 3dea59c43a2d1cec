"""Decisions after held-out evaluations, also across a checkpoint."""

import json
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from raft.algorithms.loop.config import AlignConfig, StoppingConfig
from raft.algorithms.loop.progress import EvaluationDecision, Progress, read_history
from raft.cli.arguments import parse
from raft.core.errors import UserError
from raft.functional.statistics import mean_interval
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample
from raft.runs import upgrade
from raft.runs.files import json_safe

BOTH = StoppingConfig(early_stopping="both")


def held_out(*rewards: float | None) -> list[Sample]:
    prompts = [Prompt("p", ({"role": "user", "content": f"hi {i}"},), [1], {}) for i in range(len(rewards))]
    return [Sample(i, i, prompts[i], "a b", [1, 2], "eos", reward=reward) for i, reward in enumerate(rewards)]


def evaluate(
    progress: Progress, iteration: int, rewards: Sequence[float | None], config: StoppingConfig = BOTH, **metrics: Any
) -> EvaluationDecision:
    known = [reward for reward in rewards if reward is not None]
    mean = sum(known) / len(known) if known else math.nan
    progress.iteration = iteration
    found = {"held_out/reward_mean": mean} | {f"held_out/{name}": value for name, value in metrics.items()}
    return progress.add_evaluation(found, held_out(*rewards), config)


def over_fitted(**changes: Any) -> Progress:
    """A run whose rewards on 12 held-out prompts have all dropped since iteration 2."""
    progress = Progress()
    evaluate(progress, 0, [0.0] * 12)
    progress.training_reward = 1.0
    evaluate(progress, 2, [1.0 + i for i in range(12)])
    progress.training_reward = 1.5
    return progress


def test_a_significant_drop_stops_the_run() -> None:
    progress = over_fitted()
    losses = [0.1 * i for i in range(12)]
    judgement = evaluate(progress, 4, [1.0 + i - loss for i, loss in enumerate(losses)])
    low, high = mean_interval([-loss for loss in losses])
    assert progress.evaluations[-1].change == pytest.approx((low, high))
    assert high < 0
    assert progress.stopped is not None
    assert progress.stopped["rule"] == "falling"
    assert f"{low:+.3f} to {high:+.3f}), training 1.000 -> 1.500" in progress.stopped["reason"]
    assert judgement.lines() == [f"{progress.stopped['reason']}; stopping"]
    assert judgement.metrics == {"stopping/best_iteration": 2, "stopping/falling": progress.stopped["reason"]}


def test_changes_are_measured_from_the_best_evaluation() -> None:
    progress = over_fitted()
    for iteration, loss in ((4, 0.5), (6, 0.25)):
        evaluate(progress, iteration, [1.0 + i - loss for i in range(12)])
        assert progress.evaluations[-1].change == pytest.approx((-loss, -loss))


def test_prompts_without_a_reward_are_excluded() -> None:
    progress = over_fitted()
    evaluate(progress, 4, [None, None, *(0.5 + i for i in range(2, 12))])
    assert progress.evaluations[-1].change == (-0.5, -0.5)  # ten prompts, each half a point below
    progress = over_fitted()
    evaluate(progress, 4, [None, None, None, *(0.5 + i for i in range(3, 12))])
    assert progress.evaluations[-1].change is None
    assert progress.stopped is None


@pytest.mark.parametrize(
    ("rule", "stops"), [("none", None), ("level", None), ("falling", "falling"), ("both", "falling")]
)
def test_a_disabled_rule_only_reports(rule: Any, stops: str | None) -> None:
    progress, config = over_fitted(), StoppingConfig(early_stopping=rule)
    judgement = evaluate(progress, 4, [0.5 + i for i in range(12)], config)
    assert list(judgement.alarms) == ["falling"]
    assert (judgement.stopped or {}).get("rule") == stops
    assert (progress.stopped is None) == (stops is None)
    ending = "stopping" if stops else "--early_stopping falling would stop here"
    assert judgement.lines()[0].endswith(ending)


def test_a_checkpoint_preserves_the_decision() -> None:
    progress = over_fitted()
    state = json.loads(json.dumps(json_safe(vars(progress)), allow_nan=False))
    resumed = Progress()
    resumed.restore(state)
    resumed.reconsider_stopping(BOTH)
    assert [one[:3] for one in resumed.evaluations] == [one[:3] for one in progress.evaluations]
    assert resumed.best_rewards == progress.best_rewards
    for one in (progress, resumed):
        evaluate(one, 4, [0.5 + i for i in range(12)])
    assert resumed.stopped == progress.stopped is not None
    # The current flags decide whether the run stops.
    state = json.loads(json.dumps(json_safe(vars(progress)), allow_nan=False))
    again = Progress()
    again.restore(state)
    assert again.stopped is not None
    again.reconsider_stopping(StoppingConfig(early_stopping="level"))
    assert again.stopped is None


def test_an_evaluation_with_few_rewards_is_not_the_best() -> None:
    progress = Progress()
    evaluate(progress, 0, [0.0] * 10)
    judgement = evaluate(progress, 2, [5.0] * 8 + [None] * 2)
    assert judgement.best_iteration == 0
    assert judgement.refused == "8 held-out responses have a reward, below 0.9 of the initial 10"
    assert evaluate(progress, 4, [1.0] * 9 + [None]).best_iteration == 4


def test_checkpoints_of_earlier_versions_have_shorter_evaluations() -> None:
    (found,) = read_history([[2, None, 1.0, 0.5, 9.0, None, [0.1, 0.2]]])
    assert (found.iteration, found.kl, found.num_scored) == (2, None, None)
    assert math.isnan(found.reward)


def test_every_second_is_logged_once_also_after_a_checkpoint(tmp_path: Path) -> None:
    progress = Progress()
    progress.seconds = {"loading": 9.0, "evaluation": 4.0, "saving": 1.0}
    assert progress.new_seconds("evaluation") == {"seconds/evaluation": 4.0}
    progress.seconds |= {"sampling": 2.0, "evaluation": 4.5}
    resumed = Progress()
    resumed.restore(json.loads(json.dumps(vars(progress))))
    for one in (progress, resumed):
        assert one.new_seconds() == {"seconds/evaluation": 0.5, "seconds/saving": 1.0, "seconds/sampling": 2.0}
        assert one.new_seconds() == {}
    state = {name: value for name, value in vars(progress).items() if name != "seconds_told"}
    (tmp_path / "state.json").write_text(json.dumps(state))
    resumed.restore(upgrade.state(tmp_path))  # of an earlier version: the seconds so far count as logged
    assert resumed.new_seconds() == {}


def test_kl_limit() -> None:
    config, progress = StoppingConfig(best_max_kl=0.2), Progress()
    evaluate(progress, 0, [0.0], config, kl=0.0)
    judgement = evaluate(progress, 1, [1.0], config, kl=0.3)
    assert judgement.best_iteration == 0
    assert judgement.lines() == [
        "not saved to best/: the KL to the reference policy is 0.300 nats per token, above 0.2"
    ]
    assert evaluate(progress, 2, [0.5], config, kl=0.2).best_iteration == 2


def test_a_kl_limit_requires_measuring_the_kl() -> None:
    with pytest.raises(UserError, match=r"--best_max_kl requires --kl_num_responses > 0"):
        parse(AlignConfig, ["--best_max_kl", "0.1", "--kl_num_responses", "0"], prog="raft align")


@pytest.mark.parametrize(
    ("flag", "value"),
    [
        ("best_min_distinct_2", "1.1"),
        ("best_max_kl", "-0.1"),
        ("best_max_length_ratio", "0.9"),
        ("early_stopping_patience", "0"),
        ("early_stopping_min_gain", "-1"),
        ("early_stopping", "soon"),
    ],
)
def test_invalid_settings_are_refused(flag: str, value: str) -> None:
    with pytest.raises(UserError, match=f"--{flag}: (got|found)"):
        parse(AlignConfig, [f"--{flag}={value}"], prog="raft align")
