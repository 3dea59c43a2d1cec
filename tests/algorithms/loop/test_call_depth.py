"""Few calls lead from the command line to the mathematics, so that a reader can follow them."""

import sys
from pathlib import Path
from typing import Any

import pytest

import raft
from raft.cli.main import main
from raft.rollout.decoding import drawing

PACKAGE = Path(raft.__file__).parent


class FirstToken(Exception):
    """Ends the run when the first token is to be drawn."""


def test_at_most_13_calls_lead_to_the_first_sampled_token(
    tiny_model: str, tiny_reward_model: str, prompts: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Counted are the functions of raft/ on the stack, ``main`` and ``draw_tokens`` included.

    Closures, lambdas and comprehensions count; functions of Python and of other libraries do not.
    """
    calls = ["draw_tokens"]

    def draw_tokens(*arguments: Any, **options: Any) -> None:
        frame = sys._getframe(1)
        while frame:
            if Path(frame.f_code.co_filename).is_relative_to(PACKAGE):
                calls.append(frame.f_code.co_name)
            frame = frame.f_back
        raise FirstToken

    monkeypatch.setattr(drawing, "draw_tokens", draw_tokens)
    flags = ["--model_name_or_path", tiny_model, "--reward_model_or_path", tiny_reward_model, "--dataset_path", prompts]
    flags += ["--output_max_length", "8"]  # so that the first token is one of the loop
    with pytest.raises(FirstToken):
        main(["align", *flags, "--eval_dataset_path", prompts, "--output_dir", str(tmp_path / "run")])
    assert calls[-1] == "main"
    assert len(calls) <= 13, " < ".join(calls)
