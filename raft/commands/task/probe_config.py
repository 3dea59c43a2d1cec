"""The flags of ``raft probe``: those of ``raft align``, and how much to sample."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import ClassVar

from raft.commands.steps.steps_config import SampledModel
from raft.core.argument import argument
from raft.core.config import check_at_least, require
from raft.core.inputs import Inputs
from raft.onpolicy.config import AlignConfig

MOST_PROMPTS = 256  # by default, and in the trials beside the main one
FEWEST_PROMPTS = 16


@dataclass(frozen=True)
class ProbeOptions:
    """Probe"""

    probe_prompts: str | None = argument(
        None,
        "Training prompts to try, chosen at random. Default: as many as give the responses of one iteration; the "
        "comparisons cost at most one more.",
        metavar="N|all",
    )
    probe_samples: int | None = argument(
        None, "Responses to each of them. Default: k, or up to 16 if that is more and enough prompts remain."
    )
    probe_temperature: float | None = argument(
        None,
        "Temperature to compare with --temperature; 0: greedy. Default: a higher one if the responses repeat each "
        "other, else a lower one.",
    )
    probe_dir: str | None = argument(
        None,
        "Directory for the results. Default: --output_dir followed by _probe, or output_models/probe-DATE-TIME-ID.",
        metavar="DIRECTORY",
    )
    json: bool = argument(False, "Print the results as one JSON object.")

    def __post_init__(self) -> None:
        check_at_least(1, self, "probe_samples")
        check_at_least(0, self, "probe_temperature")
        require(
            self.probe_prompts is None or bool(re.fullmatch(r"[1-9]\d{0,8}|all", self.probe_prompts)),
            f"--probe_prompts: got {self.probe_prompts}, expected N >= 1 or all.",
        )

    def sizes(self, b: int, k: int, num_available: int) -> tuple[int, int]:
        """Return the number of prompts and of responses to each; by default no more than an iteration's b * k."""
        budget = b * k
        fewest = 8 if self.probe_prompts else min(8, budget // FEWEST_PROMPTS)
        n = self.probe_samples or max(k, fewest, min(max(16, 2 * k), budget // 32))
        if self.probe_prompts is None:
            return min(max(1, budget // n, FEWEST_PROMPTS * bool(self.probe_samples)), MOST_PROMPTS, num_available), n
        return num_available if self.probe_prompts == "all" else min(int(self.probe_prompts), num_available), n


@dataclass(frozen=True)
class ProbeConfig(AlignConfig):
    """Find out whether RAFT or SFT will help with a task, and with which settings, without training.

    Takes the flags and config files of raft align. Samples some prompts many times, and prints what selection gains.
    """

    model: SampledModel = field(default_factory=SampledModel)
    probe: ProbeOptions = field(default_factory=ProbeOptions)

    def inputs(self) -> Inputs:
        """See :class:`HasInputs`. The run directory is not used."""
        return replace(super().inputs(), run=None)

    also: ClassVar[tuple[tuple[str, str], ...]] = ()
    first_groups: ClassVar[tuple[str, ...]] = ("probe", "model", "raft")
    common: ClassVar[tuple[str, ...]] = (
        *vars(ProbeOptions()),
        *("model_name_or_path", "dataset_path", "reward", "judge", "raft_batch_size", "num_samples_per_prompt"),
        *("system", "temperature", "output_max_length", "sampling_system", "sampling_examples", "seed"),
    )
    examples: ClassVar[tuple[str, ...]] = (
        "raft probe --config raft:sql",
        "raft probe --model_name_or_path my-model --dataset_path questions.jsonl --reward rule:math",
    )
