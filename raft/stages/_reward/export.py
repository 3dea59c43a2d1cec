"""Save a reward model with its contract and its card."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from raft.core._extras import failing_together
from raft.data import _seen
from raft.data.tokens.preferences import PreferencePair
from raft.engine.engine import Engine
from raft.engine.export import export
from raft.engine.sums import Sums
from raft.models.scoring import (
    ScoringModel,
)
from raft.rewards.models._head import watched_head
from raft.rewards.models.contract import RewardContract
from raft.rewards.models.contract_tokenizer import HELLO
from raft.rewards.models.reward_model import RewardModel
from raft.rewards.models.self_test import choose_examples
from raft.stages.reward_config import RewardModelingConfig
from raft.stages.reward_setup import (
    _usage,
    card,
    save_contract,
    with_metrics,
)


@dataclass(frozen=True)
class RewardExport:
    """Saves the reward models of one run.

    Attributes:
        base: the fingerprint of the base model.
        caveat: what the card must say about the held-out pairs.
        is_unproven: tells whether the verdict's rules for evidence leave the current model at chance.
    """

    config: RewardModelingConfig
    engine: Engine
    tokenizer: Any
    classifier: Any
    contract: RewardContract
    held_out: Sequence[PreferencePair]
    base: str
    seen: _seen.Digests
    caveat: str
    is_unproven: Callable[[], bool]

    def card_for(self, folder: Path) -> str:
        """Format the model card."""
        usage = _usage(self.contract, self.tokenizer, self.classifier, folder, self.config.lora.bits)
        return card(self.contract, self.config, usage, caveat=self.caveat)

    def complete(self, folder: Path) -> None:
        """Add the contract and the seen prompts to the weights."""
        save_contract(self.contract, folder)
        _seen.save(self.seen, folder)

    def save(self, folder: Path, metrics: Sums) -> RewardContract:
        """Save the model with the results of its evaluation, on all ranks together."""
        engine, tokenizer, name = self.engine, self.tokenizer, self.config.model.model_name_or_path
        contract = measured_contract(self.contract, self.config, engine, tokenizer, self.held_out, metrics, self.base)
        if not contract.chance_warning() and self.is_unproven():
            contract = replace(contract, is_unproven=True)
        measured = replace(self, contract=contract)
        export(engine, tokenizer, folder, base_model=name, card=measured.card_for(folder), complete=measured.complete)
        return contract


def measured_contract(
    contract: RewardContract,
    config: RewardModelingConfig,
    engine: Engine,
    tokenizer: Any,
    held_out: Sequence[PreferencePair],
    metrics: Sums,
    base: str,
) -> RewardContract:
    """Add the base model, the held-out results, a few held-out pairs and a few weights of the head to a contract."""
    contract = with_metrics(contract, metrics, len(held_out))
    if config.lora.use_lora:
        contract = replace(contract, base_model=config.model.model_name_or_path, base_model_fingerprint=base)
    # Without bitsandbytes, scoring uses the unquantised base, and only warns.
    std = None if config.lora.bits else contract.score_std
    with scoring(engine, tokenizer, contract) as scorer:
        if std is not None:
            count, max_length = config.data.num_stored_examples, config.data.max_length
            examples = choose_examples(held_out, scorer.score_rows, count=count, max_length=max_length, spread=std)
            contract = replace(contract, examples=examples)
        with watched_head(scorer.model) as head:
            scorer.score_rows([scorer.reader.encode(*HELLO)])
        contract = replace(contract, head_weights=head.weights)
    return contract


@contextmanager
def scoring(engine: Engine, tokenizer: Any, contract: RewardContract) -> Iterator[RewardModel]:
    """Score with the weights as they are exported, on all ranks together."""
    with engine.as_exported(), engine.generating(by_layer=True) as module, failing_together():
        assert isinstance(module, ScoringModel)
        yield RewardModel(module, tokenizer, contract, batch_size=engine.training.per_device_train_batch_size)
