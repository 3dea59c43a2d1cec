"""The control of the default run: the untrained model on the sums, with the best of three prompts.

    python benchmarks/tasks/sums.py

The prompt is chosen on training questions. Responses are greedy, in fp32.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.learning import MODEL, answers, conversation
from raft.core.resources import located
from raft.rewards.arithmetic import correct
from raft.runs.files import read_jsonl

MAX_TOKENS = 24
PROMPTS = {
    "the question alone": (None,),
    "an instruction": ("Repeat the problem, then give its result.",),
    "an example": (None, "State the final answer to the following arithmetic problem: 21 + 6 =", "21 + 6 = 27"),
}


def accuracy(rows: Sequence[dict[str, Any]], opening: Sequence[Any]) -> float:
    """Answer the questions after a system message and turns."""
    found = answers(MODEL, [conversation(*opening, row["prompt"]) for row in rows], MAX_TOKENS, torch.float32)
    return correct([one["response"] for one in found], [row["answer"] for row in rows]).count(1) / len(rows)


def main(arguments: Sequence[str] | None = None) -> None:
    """Choose the prompt, and print its accuracy on the held-out questions."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--num_questions", type=int, default=128)
    count = parser.parse_args(arguments).num_questions
    train, test = (read_jsonl(Path(located(name)))[:count] for name in ("raft:sums", "raft:held_out_sums"))
    best = max(PROMPTS, key=lambda name: accuracy(train, PROMPTS[name]))
    print(f"untrained, with {best}: {accuracy(test, PROMPTS[best]):.1%}")


if __name__ == "__main__":
    main()
