"""Decide which added tokens in a run's data stop being special, and which get trained embeddings with LoRA."""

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


@dataclass
class NewTokens:
    """The decisions of a run's first start. A resumed run and ``raft export`` reuse them, even if the data changes.

    Attributes:
        ordinary: special tokens that the run's tokenizer treats as ordinary tokens.
        trained: IDs whose embeddings LoRA trains too, apart from the end token; None until they are chosen.
        only_named: whether the run began with ``--skip embeddings``, and so trains only those of ``--add_tokens``.
        stored_in: the run that these choices were read from.
    """

    ordinary: list[str] = field(default_factory=list)
    trained: list[int] | None = field(default_factory=list)
    only_named: bool = False
    stored_in: Path | None = None

    @classmethod
    def of_run(cls, run: Path) -> NewTokens:
        """Read the choices of a stored run; most have no file, because they have no such tokens."""
        stored = text_files.read_json_object(run / FILE) if (run / FILE).is_file() else {}
        return cls(stored.get("ordinary", []), stored.get("trained", []), stored.get("only_named", False), run)

    @classmethod
    def find(cls, config: Any, run: RunDirectory, tokenizer: Any, rows: Iterable[Row]) -> NewTokens:
        """Begin the choices of a new run, or read those of a resumed one."""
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
        return cls(ordinary, None, only_named)

    def recorded_in[C: StageConfig](self, config: C) -> C:
        """On resume, restore the original run's ``--skip embeddings`` setting, so that config.yaml still records it."""
        skip: list[str] = [name for name in config.run.skip if name != "embeddings"]
        if self.only_named:
            skip.append("embeddings")
        if self.stored_in is None or {*skip} == {*config.run.skip}:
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
        """List the tokens whose embeddings LoRA trains too.

        Args:
            named: the values of ``--add_tokens``. Stages after SFT pass None, which selects only tokens whose
                embeddings look untrained.
        """
        tokenizer, head = template.tokenizer, model.get_output_embeddings()
        markup = [text for text in named or () if text in template.texts.control_tokens]
        if markup and self.trained is None:
            warn_once(f"--add_tokens: in a message, {_listed(markup)} stays text, as all markup of the chat does")
        if not (lora.use_lora and is_frozen(model, head, lora)):
            return []
        end_id = tokenizer.convert_tokens_to_ids(text := (template.end if has_turns else template.eos).strip())
        is_end_frozen = self.only_named or stored_weights_lack("trainable_tokens")
        end_ids = [] if is_end_frozen else end_to_train(model, lora, template, has_turns=has_turns)
        if is_end_frozen and text not in (named or ()) and untrained_tokens(head, [end_id]):
            remedy = "A new run without --skip embeddings trains its embedding."
            warn_once(f"{UNTRAINED_END_TOKEN.format(text)}, so the result may not stop. {remedy}")
        if self.trained is None:
            requested, detected = _tokens_to_embed(model, tokenizer, rows, named, end_id, trains_end=bool(end_ids))
            self.trained = self._choose(model, tokenizer, requested, detected)
        return [*dict.fromkeys([*end_ids, *self.trained])]

    def _choose(self, model: Any, tokenizer: Any, requested: set[int], detected: set[int]) -> list[int]:
        """Choose the tokens whose embeddings to train, and print the consequences."""

        def listed(tokens: set[int]) -> str:
            return _listed(tokenizer.convert_ids_to_tokens(sorted(tokens)))

        if self.only_named and detected:
            warn_once(f"--skip embeddings: LoRA alone may not teach the added tokens {listed(detected)}.")
        if not (chosen := requested if self.only_named else requested | detected):
            return []
        problem = f"LoRA alone cannot teach the added tokens {listed(chosen)}"
        advice = "For vLLM, merge the adapter with raft merge." if requested else VLLM_ADVICE
        note(f"{problem}: their embeddings are trained too. {advice}")
        return sorted(chosen)

    def save(self, run: RunDirectory) -> None:
        """Record the choices, if there are any."""
        choices = {"ordinary": self.ordinary, "trained": self.trained or [], "only_named": self.only_named}
        if any(choices.values()):
            run.write_json(FILE, choices)


def _tokens_to_embed(
    model: Any,
    tokenizer: Any,
    rows: Iterable[TokenRow],
    named: Collection[str] | None,
    end_id: int,
    *,
    trains_end: bool,
) -> tuple[set[int], set[int]]:
    """Find the data's tokens that ``--add_tokens`` names, and the other added ones that need trained embeddings."""
    head, input_ids, target_ids = model.get_output_embeddings(), set[int](), set[int]()
    for row in rows:
        input_ids.update(tokens := row.tokens)
        target_ids.update(compress(tokens, row.loss_mask))
    vocabulary_size = full_shape(head.weight)[0]
    input_ids = {token for token in input_ids if token < vocabulary_size}
    requested = input_ids & {*tokenizer.convert_tokens_to_ids([*(named or ())])}  # even if the chat template has them
    # ``custom`` holds the tokens that the user had added to the tokenizer before this run.
    custom = set() if named is None else (input_ids & {*task_tokens(tokenizer).values()}) - requested - {end_id}
    unlearned = {
        *untrained_tokens(
            head, (target_ids & _added_ids(tokenizer)) - requested - custom - {end_id, tokenizer.bos_token_id}
        )
    }
    if trains_end or requested or unlearned or not custom:  # extra embeddings are free once the adapter trains any
        return requested, custom | unlearned
    are_learned = look_learned(head, custom & target_ids) and not untrained_tokens(model.get_input_embeddings(), custom)
    if not are_learned:
        return requested, custom
    note(
        f"the model seems to know the added tokens {_listed(tokenizer.convert_ids_to_tokens(sorted(custom)))}, so the "
        "adapter stays plain. To train their embeddings too, name them in --add_tokens."
    )
    return requested, set()


def warn_of_untrained_tokens(classifier: Any, lora: LoraConfig, tokenizer: Any, rows: Iterable[TokenRow]) -> None:
    """Warn if a reward model with LoRA cannot tell the user's tokens apart."""
    layer, added = classifier.get_input_embeddings(), tokenizer.added_tokens_decoder
    user_tokens = {token for token in task_tokens(tokenizer).values() if not added[token].special}
    if user_tokens and is_frozen(classifier, layer, lora):
        ids = untrained_tokens(layer, sorted(set().union(*(user_tokens.intersection(row.tokens) for row in rows))))
        if ids:
            warn_once(
                f"the base model never learned the tokens {_listed(tokenizer.convert_ids_to_tokens(ids))}, so they "
                "look alike to it. Start from the result of raft sft, or pass --no_use_lora."
            )


def _added_ids(tokenizer: Any) -> set[int]:
    return {token for text, token in tokenizer.get_added_vocab().items() if text.strip()}


def _listed(tokens: Sequence[str]) -> str:
    return ", ".join(tokens[:5]) + f" and {len(tokens) - 5} more" * (len(tokens) > 5)
