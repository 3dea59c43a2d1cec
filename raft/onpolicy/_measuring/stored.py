"""Reuse the held-out responses that a run stored for the model that it started from.

The run records a digest of all that decided them. A trained model always answers again: what it exported is the thing
to check.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from raft.core import distributed, json_file
from raft.core.errors import UserError
from raft.core.terminal import note
from raft.models.loading import fingerprint
from raft.rollout._calls import with_calls_read
from raft.rollout.parameters import GeneratedResponse, SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Sampler
from raft.rollout.samplers.model_sampler import make_samples
from raft.rollout.samples import Sample, read_samples
from raft.runs.provenance import digest

KEY_FILE, RESPONSES = "first_responses.json", "held_out/0000.jsonl"


def key_of(model: Any, dtype: str, prompts: Sequence[Prompt], params: SamplingParams, seed: int) -> dict[str, str]:
    """Return the content of ``KEY_FILE``."""
    tokens = ([*prompt.context] for prompt in prompts)
    return {"digest": digest([fingerprint(model), dtype, asdict(params), seed, *tokens])}


@dataclass(frozen=True)
class StoredResponses:
    """The run that may have a model's responses, and the dtype in which that model is to answer."""

    run: Path
    dtype: str

    def read(self, sampler: Sampler, prompts: Sequence[Prompt], params: SamplingParams, seed: int) -> list[Sample]:
        """Return the run's first responses without their scores, if sampling would give the same; else nothing.

        All ranks call this. The sampler must be running. With vLLM, its weights cannot be compared.
        """
        stored, model = [], sampler.language_model
        if distributed.is_main() and model is not None:
            stored = self._with_key(key_of(model, self.dtype, prompts, params, seed))
        stored = distributed.broadcast(stored)
        if sampler.template is None or len(stored) != len(prompts):
            return []
        note(f"reusing its responses in {self.run / RESPONSES}")
        tokenizer = sampler.template.tokenizer
        generated = [GeneratedResponse.from_json([one.response_tokens, one.finish_reason]) for one in stored]
        samples = make_samples(dict(enumerate(prompts)), generated, 1, params.for_model(tokenizer), tokenizer)
        return [with_calls_read(sample, sampler.template) for sample in samples]

    def _with_key(self, key: dict[str, str]) -> list[Sample]:
        try:
            is_same = json_file.read_object(self.run / KEY_FILE) == key
            return [*read_samples(self.run / RESPONSES, ("response_tokens", "finish_reason"))] if is_same else []
        except (UserError, OSError):  # the model answers again
            return []
