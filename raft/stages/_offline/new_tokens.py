"""The added tokens of a run's data: which of them stop being special, and which get trained embeddings with LoRA."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import asdict, dataclass, field
from itertools import compress
from pathlib import Path
from typing import Any

from raft.core import json_file
from raft.core.config import LoraConfig
from raft.core.errors import UserError
from raft.core.terminal import note, warn_once
from raft.data.chat._own_tokens import own_tokens
from raft.data.chat.templates import ConversationTemplate
from raft.data.rows import Row
from raft.data.tokens.encoding import TokenRow
from raft.internals.of_deepspeed import full_shape
from raft.models._ordinary_tokens import special_in_messages
from raft.models._untrained_tokens import is_frozen, remedy_for_frozen_rows, untrained
from raft.models.end_token import end_to_train
from raft.runs.run_directory import RunDirectory

FILE = "new_tokens.json"


@dataclass
class NewTokens:
    """The choices of a run's first start. A resumed run and ``raft export`` repeat them, whatever the data is then.

    Attributes:
        ordinary: special tokens that the run's tokenizer has as ordinary ones.
        trained: IDs whose embeddings LoRA trains too, apart from the end token; None until they are chosen.
    """

    ordinary: list[str] = field(default_factory=list)
    trained: list[int] | None = field(default_factory=list)

    @classmethod
    def of_run(cls, run: Path) -> NewTokens:
        """Read the choices of a stored run; most have no file, because they have no such tokens."""
        stored = json_file.read_object(run / FILE) if (run / FILE).is_file() else {}
        return cls(stored.get("ordinary", []), stored.get("trained", []))

    @classmethod
    def find(cls, config: Any, run: RunDirectory, tokenizer: Any, rows: Iterable[Row]) -> NewTokens:
        """Begin the choices of a new run, or read those of a resumed one."""
        if run.resumes:
            return cls.of_run(run.path)
        named = getattr(config.data, "add_tokens", ())
        if named and (missing := sorted({*named} - tokenizer.get_vocab().keys())):
            raise UserError(f"--add_tokens: the model lacks {_listed(missing)}. Use raft.sft(), which adds them.")
        if ordinary := special_in_messages(tokenizer, config.model, rows, named):
            note(
                f"the data has the special tokens {_listed(ordinary)}. They are trained as single tokens, and saved as "
                "ordinary ones, so that decoding keeps them."
            )
        return cls(ordinary, None)

    def to_train(
        self,
        model: Any,
        lora: LoraConfig,
        template: ConversationTemplate,
        *,
        has_turns: bool,
        rows: Iterable[TokenRow] = (),
        named: Collection[str] | None = None,
    ) -> list[int]:
        """List the tokens whose embeddings LoRA trains too.

        Args:
            named: the values of ``--add_tokens``. None: only tokens that look untrained count, as suits a later stage.
        """
        end = end_to_train(model, lora, template, has_turns=has_turns)
        if self.trained is None:
            if markup := [text for text in named or () if text in template.texts.control_tokens]:
                warn_once(f"--add_tokens: in a message, {_listed(markup)} stays text, as all markup of the chat does")
            is_needed = lora.use_lora and is_frozen(model, model.get_output_embeddings(), lora)
            last = template.tokenizer.convert_tokens_to_ids((template.end if has_turns else template.eos).strip())
            self.trained = _choose(model, template.tokenizer, rows, named, last) if is_needed else []
        return [*dict.fromkeys([*end, *self.trained])]

    def save(self, run: RunDirectory) -> None:
        """Record the choices, if there are any."""
        if self.ordinary or self.trained:
            run.write_json(FILE, asdict(self))


def _choose(model: Any, tokenizer: Any, rows: Iterable[TokenRow], named: Collection[str] | None, end: int) -> list[int]:
    """Choose the user's tokens wherever they occur, and other added tokens if the model must write them but cannot."""
    head, read, written = model.get_output_embeddings(), set[int](), set[int]()
    for row in rows:
        read.update(tokens := row.tokens)
        written.update(compress(tokens, row.loss_mask))
    given = {*tokenizer.convert_tokens_to_ids([*(named or ())])}  # even if the chat template has them
    own = read & (given | {*own_tokens(tokenizer).values()} - {end}) if named is not None else set()
    others = (written & _added(tokenizer)) - own - {end, tokenizer.bos_token_id}
    chosen = sorted(token for token in {*own, *untrained(head, others)} if token < full_shape(head.weight)[0])
    if not chosen:
        return []
    problem = f"LoRA alone cannot teach the added tokens {_listed(tokenizer.convert_ids_to_tokens(chosen))}"
    if remedy := remedy_for_frozen_rows(model):
        warn_once(f"{problem}, and their embeddings cannot be trained here. If they are new, use one of: {remedy}.")
        return []
    note(f"{problem}: their embeddings are trained too. For vLLM, merge the adapter with raft merge.")
    return chosen


def warn_of_unreadable(classifier: Any, lora: LoraConfig, tokenizer: Any, rows: Iterable[TokenRow]) -> None:
    """Warn if a reward model with LoRA cannot tell the user's tokens apart."""
    layer, added = classifier.get_input_embeddings(), tokenizer.added_tokens_decoder
    own = {token for token in own_tokens(tokenizer).values() if not added[token].special}
    if own and is_frozen(classifier, layer, lora):
        found = untrained(layer, sorted(set().union(*(own.intersection(row.tokens) for row in rows))))
        if found:
            warn_once(
                f"the base model never learned the tokens {_listed(tokenizer.convert_ids_to_tokens(found))}, so they "
                "look alike to it. Start from the result of raft sft, or pass --no_use_lora."
            )


def _added(tokenizer: Any) -> set[int]:
    return {token for text, token in tokenizer.get_added_vocab().items() if text.strip()}


def _listed(tokens: Sequence[str]) -> str:
    return ", ".join(tokens[:5]) + f" and {len(tokens) - 5} more" * (len(tokens) > 5)
