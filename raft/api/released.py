"""Released functions that the toolkit no longer uses, with their arguments of then: see ``raft.core.moves``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from raft.functional.selection import Rewards
from raft.reports.panels import panels_of
from raft.rollout.samples import Sample

BatchT = TypeVar("BatchT")
USE_VLLM_HINT = ", or --rollout_backend vllm"
NEEDS_SEVERAL, NEEDS_SIGN = ("reinforce-rej", "rloo", "grpo", "dr-grpo"), ("reinforce", "reinforce-rej")
COMPARES, DEFAULT_AGGREGATION = ("grpo", "reinforce-rej"), {"dr-grpo": "constant"}
RANKING_PANELS = tuple(panels_of("ranking"))
DIVERSITY_PANELS = tuple(panels_of("diversity"))
LENGTH_PANELS = tuple(panels_of("length"))
ENTROPY_PANELS = tuple(panels_of("entropy"))
LOSS_PANELS = tuple(panels_of("loss"))
PREFERENCE_PANELS = tuple(panels_of("preferences"))
UPDATE_PANELS = tuple(panels_of("update"))
CRITIC_PANELS = tuple(panels_of("critic"))


@dataclass(frozen=True)
class Selection:
    """Indices of the selected samples, ascending, and the prompts without any valid sample."""

    indices: list[int]
    skipped_prompts: list[Hashable]


def select_top(rewards: Rewards, prompt_ids: Sequence[Hashable], num_selected: int) -> Selection:
    """Keep the best samples over all prompts."""
    return _first(_best_first(rewards), prompt_ids, len(prompt_ids), num_selected)


def select_local(rewards: Rewards, prompt_ids: Sequence[Hashable], num_per_prompt: int = 1) -> Selection:
    """Keep the best samples of every prompt."""
    return _first(_best_first(rewards), prompt_ids, num_per_prompt, None)


def select_random(
    rewards: Rewards,
    prompt_ids: Sequence[Hashable],
    generator: np.random.Generator,
    num_selected: int | None = None,
    num_per_prompt: int = 1,
) -> Selection:
    """Keep random valid samples of every prompt."""
    order = generator.permutation(sorted(_best_first(rewards))).tolist()
    return _first(order, prompt_ids, num_per_prompt, num_selected)


def _best_first(rewards: Rewards) -> list[int]:
    values = np.asarray(rewards, dtype=np.float64)
    return [i for i in np.argsort(-values, kind="stable").tolist() if not np.isnan(values[i])]


def _first(order: Iterable[int], prompt_ids: Sequence[Hashable], per_prompt: int, total: int | None) -> Selection:
    indices, seen = [], Counter[Hashable]()
    for index in order:
        seen[prompt_ids[index]] += 1
        if seen[prompt_ids[index]] <= per_prompt:
            indices.append(index)
    return Selection(sorted(indices[:total]), [prompt for prompt in dict.fromkeys(prompt_ids) if prompt not in seen])


def response_logprobs(model: Any, rows: Sequence[Any], *, batch_size: int, pad_token_id: int, name: str) -> Any:
    """Compute the log-probability of each row's response, in padded batches."""
    from raft.data.tokens.batching import padded
    from raft.models import logprobs

    return logprobs.response_logprobs(model, rows, batching=padded(pad_token_id), batch_size=batch_size, name=name)


def conversion(path: str, *, texts: bool = False) -> str:
    """Return the advice on converting a file: none, since all formats that needed it are read directly."""
    return ""


def check_not_recurrent(config: Any, *, name: str, flag: str, advice: str = "") -> None:
    """Accept every configuration, as the sampler does."""


def check_supports_kv_cache(model: Any, *, name: str, flag: str, advice: str = "") -> None:
    """Accept every model, as the sampler does."""


def iterations(run: Path) -> Iterator[list[dict[str, Any]]]:
    """Read the samples of each iteration as rows."""
    from raft.commands.steps.pairs import samples_by_iteration

    return ([sample.as_json() for sample in samples] for samples in samples_by_iteration(run))


def reward_of(sample: dict[str, Any]) -> float | None:
    """Return the reward of a row, also if it was too low to train on."""
    return Sample.from_json(sample).known_reward


def held_out_responses(run: Path, count: int | None, seed: int) -> dict[str, list[dict[str, Any]]]:
    """Return the first and the last held-out responses of a run as rows, to ``count`` random prompts."""
    from raft.commands.results.compare import before_and_after

    return {name: [one.as_json() for one in its] for name, its in before_and_after(run, count, seed).items()}


def sample(config: Any, source: Any, template: Any, prompts: Sequence[Any], sampling: Any) -> list[Sample]:
    """Generate one answer per prompt, as ``raft compare`` does."""
    from raft.rollout.samplers.interface import Draw
    from raft.rollout.samplers.model_sampler import ModelSampler
    from raft.rollout.samplers.saved_model import SavedModel

    sampler = ModelSampler(template, SavedModel(source, template, config.sampler_options()))
    return sampler.sample(prompts, 1, sampling, Draw(config.answers.seed, "held_out", attempt=source.name))


def may_choose(config: Any, rewards: Any) -> bool:
    """Whether ``--sampling_strategy auto`` may sample until correct. It never does."""
    return False


def saves_time(config: Any, samples: Sequence[Sample]) -> bool:
    """Whether ``--sampling_strategy auto`` expects rounds to be faster. It never does."""
    return False
