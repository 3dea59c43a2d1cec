"""The texts on which a run measures what a model forgets. No run trains on them."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

from raft.data.chat.templates import ConversationTemplate
from raft.data.tokens.encoding import TokenRow
from raft.engine.build import num_embeddings
from raft.engine.losses import next_token_loss
from raft.engine.sums import LossFn, Sums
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


class Forgetting:
    """A comparison with the model as it is when this is built. ``evaluate`` averages a loss of that model over rows."""

    def __init__(
        self, model: Any, template: ConversationTemplate, evaluate: Callable[[Sequence[TokenRow], LossFn], Sums]
    ) -> None:
        context, limit = max_context_length(model.config), num_embeddings(model)
        texts = (template.encode_document(text)[:-1][:context] for text in GENERAL_TEXTS)
        self.rows = [TokenRow(ids, [True] * len(ids)) for ids in texts if len(ids) > 1 and max(ids) < limit]
        self.evaluate = evaluate
        self.initial_loss = self._loss() if self.rows else math.nan

    def factor(self) -> float | None:
        """Measure the factor on the perplexity; None if the model cannot read the texts."""
        if not self.rows:
            return None
        return math.exp(min(self._loss() - self.initial_loss, 50.0))

    def _loss(self) -> float:
        return self.evaluate(self.rows, next_token_loss)["loss"]
