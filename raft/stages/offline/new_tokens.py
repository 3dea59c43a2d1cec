"""Make sure that SFT and DPO can teach the tokens that a user has added to a model, such as ``<plan>``.

Such a token needs two things:

- It must be an ordinary token, because decoding removes special ones from a response.
- Its embedding must be trained. LoRA freezes the embeddings, so the run unfreezes those of the added tokens.

*Named* tokens are those that the user lists in ``--add_tokens``. The run detects other added tokens in the data, unless
``--skip embeddings`` is set. The *end token* closes a response. LoRA trains its embedding too if the model needs that.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import compress
from pathlib import Path
from typing import Any

from raft.core import text_files
from raft.core.config import LoraConfig, StageConfig
from raft.core.errors import UserError
from raft.core.internals.of_deepspeed import full_shape
from raft.core.settings import with_flags
from raft.core.terminal import note, warn_once
from raft.data.chat.markup import task_tokens
from raft.data.chat.templates import ConversationTemplate
from raft.data.rows import Row
from raft.data.tokens.token_rows import TokenRow
from raft.models.classes import stored_weights_lack
from raft.models.lora import UNTRAINED_END_TOKEN, VLLM_ADVICE, end_to_train, is_frozen, look_learned, untrained_tokens
from raft.models.tokenizer import special_in_messages
from raft.runs.run_directory import RunDirectory

FILE = "new_tokens.json"
_MAX_LISTED = 5  # tokens that a message names


@dataclass
class NewTokens:
    """A run's decisions about added tokens. A resumed run and ``raft export`` reuse them, even if the data changes.

    Attributes:
        ordinary: special tokens that the run's tokenizer treats as ordinary tokens.
        trained: IDs whose embeddings LoRA trains too, apart from the end token. None: :meth:`to_train` has yet to
            choose them, as in a new run. []: there are none.
        only_named: whether the run began with ``--skip embeddings``, and so trains only those of ``--add_tokens``.
        is_stored: whether these decisions were read from a run directory.
    """

    ordinary: list[str] = field(default_factory=list)
    trained: list[int] | None = field(default_factory=list)
    only_named: bool = False
    is_stored: bool = False

    @classmethod
    def of_run(cls, run: Path) -> NewTokens:
        """Read the decisions of a stored run. A run without added tokens has no file."""
        stored = text_files.read_json_object(run / FILE) if (run / FILE).is_file() else {}
        return cls(
            stored.get("ordinary", []), stored.get("trained", []), stored.get("only_named", False), is_stored=True
        )

    @classmethod
    def find(cls, config: Any, run: RunDirectory, tokenizer: Any, rows: Iterable[Row]) -> NewTokens:
        """Find the special tokens in the data of a new run, or read the decisions of a resumed run."""
        only_named = config.lora.use_lora and "embeddings" in config.run.skip
        if run.resumes:
            stored = cls.of_run(run.path)
            if only_named and not stored.only_named:
                warn_once("--skip embeddings applies only to a new run. This one keeps the adapter that it began with.")
            return stored
        named = getattr(config.data, "add_tokens", ())
        if named and (missing := sorted({*named} - tokenizer.get_vocab().keys())):
            raise UserError(f"--add_tokens: the model lacks {_listed(missing)}. Use raft.sft(), which adds them.")
        if ordinary := special_in_messages(tokenizer, config.model, rows, named):
            note(
                f"the data has the special tokens {_listed(ordinary)}. They are trained as single tokens, and saved as "
                "ordinary ones, so that decoding keeps them."
            )
        return cls(ordinary, trained=None, only_named=only_named)

    def recorded_in[C: StageConfig](self, config: C) -> C:
        """On resume, restore the original run's ``--skip embeddings`` setting, so that config.yaml still records it."""
        skip: list[str] = [name for name in config.run.skip if name != "embeddings"]
        if self.only_named:
            skip.append("embeddings")
        if not self.is_stored or {*skip} == {*config.run.skip}:
            return config
        return with_flags(config, {"skip": skip})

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
        """List the tokens whose embeddings LoRA trains too. A new run chooses them here, and sets ``trained``.

        Args:
            has_turns: whether responses end with the chat template's end token, and not with EOS.
            rows: the training rows.
            named: the values of ``--add_tokens``. Commands after SFT pass None, which selects only tokens whose
                embeddings look untrained.
        """
        tokenizer, head = template.tokenizer, model.get_output_embeddings()
        markup = [text for text in named or () if text in template.texts.control_tokens]
        if markup and self.trained is None:  # a new run names a token of the chat template, such as <|im_start|>
            warn_once(f"--add_tokens: in a message, {_listed(markup)} stays text, as all markup of the chat does")
        if not (lora.use_lora and is_frozen(model, head, lora)):  # the run trains or adapts the output layer anyway
            return []

        # Decide on the end token.
        end_token = (template.end if has_turns else template.eos).strip()
        end_id = tokenizer.convert_tokens_to_ids(end_token)
        # The end token also stays frozen on resuming a checkpoint without trained embeddings (``trainable_tokens``).
        is_end_frozen = self.only_named or stored_weights_lack("trainable_tokens")
        end_ids = [] if is_end_frozen else end_to_train(model, lora, template, has_turns=has_turns)
        if is_end_frozen and end_token not in (named or ()) and untrained_tokens(head, [end_id]):
            remedy = "A new run without --skip embeddings trains its embedding."
            warn_once(f"{UNTRAINED_END_TOKEN.format(end_token)}, so the result may not stop. {remedy}")

        # Decide on the added tokens.
        if self.trained is None:
            named_ids, detected_ids = _tokens_to_embed(
                model, tokenizer, rows, named, end_id, is_end_trained=bool(end_ids)
            )
            self.trained = self._choose(model, tokenizer, named_ids, detected_ids)
        return [*dict.fromkeys([*end_ids, *self.trained])]

    def _choose(self, model: Any, tokenizer: Any, named_ids: set[int], detected_ids: set[int]) -> list[int]:
        """Choose the tokens whose embeddings to train, and print the consequences."""

        def spelled_out(tokens: set[int]) -> str:
            return _listed(tokenizer.convert_ids_to_tokens(sorted(tokens)))

        if self.only_named and detected_ids:
            warn_once(f"--skip embeddings: LoRA alone may not teach the added tokens {spelled_out(detected_ids)}.")
        chosen = named_ids if self.only_named else named_ids | detected_ids
        if not chosen:
            return []
        problem = f"LoRA alone cannot teach the added tokens {spelled_out(chosen)}"
        advice = "For vLLM, merge the adapter with raft merge." if named_ids else VLLM_ADVICE
        note(f"{problem}: their embeddings are trained too. {advice}")
        return sorted(chosen)

    def save(self, run: RunDirectory) -> None:
        """Record the decisions, if there are any."""
        decisions = {"ordinary": self.ordinary, "trained": self.trained or [], "only_named": self.only_named}
        if any(decisions.values()):
            run.write_json(FILE, decisions)


def _tokens_to_embed(
    model: Any,
    tokenizer: Any,
    rows: Iterable[TokenRow],
    named: Collection[str] | None,
    end_id: int,
    *,
    is_end_trained: bool,
) -> tuple[set[int], set[int]]:
    """Find the added tokens in the rows whose embeddings should be trained.

    Args:
        named: see :meth:`NewTokens.to_train`.
        is_end_trained: whether the run trains the embedding of the end token, ``end_id``, in any case.

    Returns:
        The IDs of the tokens that ``--add_tokens`` names, and the IDs of the other such tokens.
    """
    head = model.get_output_embeddings()
    input_ids, target_ids = set[int](), set[int]()  # all tokens of the rows, and those with a loss
    for row in rows:
        tokens = row.tokens
        input_ids.update(tokens)
        target_ids.update(compress(tokens, row.loss_mask))
    vocabulary_size = full_shape(head.weight)[0]
    input_ids = {token for token in input_ids if token < vocabulary_size}

    # Sort the added tokens in the rows into three disjoint sets.
    named_ids = input_ids & {*tokenizer.convert_tokens_to_ids([*(named or ())])}  # even if the chat template has them
    user_added = set[int]()  # the tokens that the user had added to the tokenizer before this run
    if named is not None:  # only in SFT
        user_added = (input_ids & {*task_tokens(tokenizer).values()}) - named_ids - {end_id}
    # The model's makers add tokens too, such as <think>, and do not always train them.
    already_handled = named_ids | user_added | {end_id, tokenizer.bos_token_id}
    other_added = (target_ids & _added_ids(tokenizer)) - already_handled
    untrained = {*untrained_tokens(head, other_added)}

    # An adapter with any trained embedding must be merged for vLLM. Once it has one, further embeddings cost nothing.
    trains_embeddings_anyway = is_end_trained or named_ids or untrained
    if trains_embeddings_anyway:
        return named_ids, user_added | untrained

    # Otherwise keep the adapter *plain*, without embeddings, unless the model has yet to learn the user's tokens.
    if not user_added:
        return set(), set()
    if not _seems_to_know(model, inputs=user_added, targets=user_added & target_ids):
        return set(), user_added
    known_tokens = _listed(tokenizer.convert_ids_to_tokens(sorted(user_added)))
    note(
        f"the model seems to know the added tokens {known_tokens}, so the adapter stays plain. "
        "To train their embeddings too, name them in --add_tokens."
    )
    return set(), set()


def _seems_to_know(model: Any, *, inputs: set[int], targets: set[int]) -> bool:
    """Whether the weights look trained: the output layer's for ``targets``, and the embeddings of ``inputs``."""
    if not look_learned(model.get_output_embeddings(), targets):
        return False
    return not untrained_tokens(model.get_input_embeddings(), inputs)


def warn_of_untrained_tokens(classifier: Any, lora: LoraConfig, tokenizer: Any, rows: Iterable[TokenRow]) -> None:
    """Warn if the rows of a reward model have added tokens whose embeddings are untrained, and which LoRA freezes."""
    embeddings, added = classifier.get_input_embeddings(), tokenizer.added_tokens_decoder
    user_tokens = {token for token in task_tokens(tokenizer).values() if not added[token].special}
    if not user_tokens or not is_frozen(classifier, embeddings, lora):
        return
    tokens_in_rows = {token for row in rows for token in user_tokens.intersection(row.tokens)}
    if untrained := untrained_tokens(embeddings, sorted(tokens_in_rows)):
        warn_once(
            f"the base model never learned the tokens {_listed(tokenizer.convert_ids_to_tokens(untrained))}, so they "
            "look alike to it. Start from the result of raft sft, or pass --no_use_lora."
        )


def _added_ids(tokenizer: Any) -> set[int]:
    """Return the IDs of all added tokens, the user's and the model's own, except for pure whitespace."""
    return {token for text, token in tokenizer.get_added_vocab().items() if text.strip()}


def _listed(tokens: Sequence[str]) -> str:
    text = ", ".join(tokens[:_MAX_LISTED])
    return f"{text} and {len(tokens) - _MAX_LISTED} more" if len(tokens) > _MAX_LISTED else text
