"""The texts on which a run measures what a model forgets. No run trains on them."""

from __future__ import annotations

import math
from typing import Any

from raft.data.chat.templates import ConversationTemplate
from raft.data.tokens.batching import Batching
from raft.data.tokens.encoding import TokenRow
from raft.engine.build import num_embeddings
from raft.engine.engine import Engine
from raft.engine.losses import next_token_loss
from raft.engine.micro_batches import evaluation_batches
from raft.models.loading import max_context_length

GENERAL_TEXTS = (
    "A river slows down where it meets the sea, and drops the sand that it has carried from the mountains. Over "
    "thousands of years, this builds a wide and fertile plain.",
    'She missed the last train, so she walked home through the rain. "You should have called me," her brother said, '
    "and put the kettle on without waiting for an answer.",
    "The city council voted on Tuesday to close the old bridge for repairs. The work is expected to take 18 months, "
    "and shop owners fear that they will lose customers.",
    "To free up disk space, open the settings and sort your files by size. Make a backup before you delete anything, "
    "because some programs will not start without their data.",
)


def general_rows(model: Any, template: ConversationTemplate) -> list[TokenRow]:
    """Encode the texts that a model can read."""
    context, limit = max_context_length(model.config), num_embeddings(model)
    texts = (template.encode_document(text)[:-1][:context] for text in GENERAL_TEXTS)
    return [TokenRow(ids, [True] * len(ids)) for ids in texts if len(ids) > 1 and max(ids) < limit]


def perplexity_factor(loss_before: float, loss_after: float) -> float:
    """Compute by how much the perplexity has grown."""
    return math.exp(min(loss_after - loss_before, 50.0))


class Forgetting:
    """A comparison with the model that the engine has when this is built. All ranks use it together."""

    def __init__(self, engine: Engine, template: ConversationTemplate, batching: Batching) -> None:
        self.engine, self.batching = engine, batching
        self.rows = general_rows(engine.module, template)
        self.initial_loss = self._loss() if self.rows else math.nan

    def factor(self) -> float | None:
        """Measure the factor on the perplexity; None if the model cannot read the texts."""
        if not self.rows:
            return None
        return perplexity_factor(self.initial_loss, self._loss())

    def _loss(self) -> float:
        batches = evaluation_batches(self.rows, self.batching, **self.engine.batch_limits)
        return self.engine.evaluate(batches, next_token_loss)["loss"]
