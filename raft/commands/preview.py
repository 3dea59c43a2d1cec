"""`raft preview`: show what a stage would train on, before training.

A *stage* is a command that trains: sft, reward, dpo, align or ppo. :func:`encode_data` tokenises the rows with that
stage's own functions, and :func:`text_lines` shows which tokens have a loss. Only the tokenizer is loaded. Plain texts
are shown one by one, although ``raft sft`` packs them.
"""

import shutil
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import replace
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np

from raft.algorithms.loop.config import SamplingConfig
from raft.algorithms.loop.task import Task, implied_settings, task_argument, usable_settings
from raft.algorithms.ppo_config import PPO_RUNS
from raft.core import text_files
from raft.core.config import ModelConfig, Template, require, template_settings_argument
from raft.core.errors import UserError
from raft.core.flags import Group, argument
from raft.core.settings import CommandConfig
from raft.core.terminal import note, visible
from raft.data.chat.jinja_template import set_defaults
from raft.data.chat.templates import ConversationTemplate
from raft.data.reading import ReadingConfig, ReadingWithSystem
from raft.data.rows import Row, Tally
from raft.data.tokens.conversations import Overlong, TrainOn, thinking_settings_for
from raft.data.tokens.encoding import (
    NO_LIMIT,
    encode_preferences,
    encode_rows,
    needed_length,
    rows_to_measure,
    without_lost_prompts,
)
from raft.models.config_json import context_in
from raft.models.pretrained import silence_libraries
from raft.models.tokenizer import load_tokenizer, special_in_messages, with_ordinary_tokens
from raft.rollout.prompts import encode_prompts
from raft.runs.files import json_line, json_safe
from raft.stages.offline.defaults import why_thinking_follows_data
from raft.stages.offline_config import PreferenceConfig, PreferenceDataConfig
from raft.stages.sft_config import SupervisedDataConfig

if TYPE_CHECKING:
    from rich.text import Text

    from raft.rewards.models.pair_reader import PairReader


# The kinds of rows that each stage trains on.
KINDS = {
    "sft": {"conversation", "text"},
    "reward": {"preference"},
    "dpo": {"preference"},
    "align": {"prompt"},
    "ppo": {"prompt"},
}


@dataclass(frozen=True)
class Tokens:
    """A token sequence with its loss mask.

    Attributes:
        token_ids: length L.
        loss_mask: length L; True for targets of the loss, or for the response in a preference.
    """

    token_ids: Sequence[int]
    loss_mask: Sequence[bool]


@dataclass(frozen=True)
class EncodedRow:
    """A row with its token sequences: "chosen" and "rejected" for a preference, else one with an empty name."""

    row: Row
    sequences: dict[str, Tokens]
    extra: dict[str, Any] = field(default_factory=dict)  # for a prompt: {"columns": the row's other columns}

    def as_json(self, index: int, tokenizer: Any) -> dict[str, Any]:
        """Convert to an object of ``--json``."""
        output: dict[str, Any] = {"row": index, "source": self.row.source, "kind": self.row.kind}
        for name, sequence in self.sequences.items():
            lists = {
                "tokens": tokenizer.convert_ids_to_tokens(list(sequence.token_ids)),
                "token_ids": list(sequence.token_ids),
                "loss_mask": [int(is_trained) for is_trained in sequence.loss_mask],
            }
            output |= {name: lists} if name else lists
        return output | self.extra


def main(config: PreviewConfig) -> None:
    """Print rows and counts, as text or JSON lines."""
    from rich.console import Console

    silence_libraries()
    options = config.preview
    model = ModelConfig(
        model_name_or_path=options.model_name_or_path,
        trust_remote_code=options.trust_remote_code,
        chat_template_kwargs=options.chat_template_kwargs,
    )
    reader = None  # a PairReader tokenises pairs in the format that the reward model expects
    if options.stage == "reward":
        from raft.rewards.models.pair_reader import PairReader  # imports torch

        reader = PairReader(replace(model, template=options.template), needs_weights=False)
        if reader.saved:  # the model is already a reward model, whose length limit is the default
            options = replace(options, max_length=options.max_length or reader.reading.max_length)
            config = replace(config, preview=options)
    template = reader.template if reader else ConversationTemplate(load_tokenizer(model), options.template)
    encoded_rows, counts = encode_data(config, template, reader)
    if options.json:
        for index, row in enumerate(encoded_rows):
            print(json_line(json_safe(row.as_json(index, template.tokenizer))))
        print(json_line({"num_rows": len(encoded_rows), "left_out": counts.left_out, "remarks": counts.remarks}))
    else:
        console = Console(highlight=False, markup=False, emoji=False)
        uses_colour = bool(console.color_system) and not console.no_color
        for line in text_lines(encoded_rows, counts, options, template, uses_colour=uses_colour):
            with console.capture() as text:
                console.print(line, soft_wrap=True)
            print(text.get(), end="")  # unlike the console's own output, this reports a closed pipe


def encode_data(
    config: PreviewConfig, template: ConversationTemplate, reader: PairReader | None
) -> tuple[list[EncodedRow], Tally]:
    """Encode the rows as the stage would; also return the counts of skipped and changed rows."""
    options = config.preview
    kinds, limit = KINDS[options.stage], max_length(options)
    say = note if options.json else lambda line: print(visible(line))  # with --json, messages go to stderr

    # Read the rows.
    task = Task.of(config)
    if "prompt" in kinds and task.acting.acts:  # the task has tools or an environment, which add to its prompts
        from raft.rollout.episodes.agent import load_agent

        task = replace(task, agent=load_agent(task.acting))
    data = task.rows(kinds, say=say)
    require(not data.ambiguity, data.ambiguity)  # the error message if the data can be read in several ways

    # Adapt the prompts or the template as the stage does.
    if "prompt" in kinds:
        data = replace(data, rows=task.as_asked(data.rows))  # adds the system message and the tools
        # Without --max_length, the limit rises to fit the prompts. The model's context (``room``) does not cap it here.
        task = replace(task, prompt_max_length=limit, is_limit_open=not options.max_length)
        limit = task.prompt_limit(data, template, room=sys.maxsize)
    elif options.stage != "reward":
        template = _fit_template_to_rows(template, data.rows, options, say)

    encoders: dict[str, Any] = {"sft": _encode_conversations, "dpo": _encode_dpo_pairs}
    if reader:
        encoders["reward"] = partial(_encode_reward_pairs, reader=reader)
    encode = encoders.get(options.stage, _encode_prompts)

    # For sft, reward and dpo, raise the default limit as training does: tokenise the longest rows in full, and make
    # room for them within the model's context.
    is_limit_automatic = "prompt" not in kinds and not options.max_length and options.overlong != "drop"
    if is_limit_automatic and (longest_rows := rows_to_measure(data.rows, limit)):
        with suppress(UserError):  # raised if all long rows are skipped; any other error is raised again below
            measured, _counts = encode(longest_rows, template, NO_LIMIT, options)
            lengths = (len(sequence.token_ids) for row in measured for sequence in row.sequences.values())
            limit = max(limit, needed_length(lengths, _context_length(options) or template.tokenizer.model_max_length))
    encoded_rows, counts = encode(data.rows, template, limit, options)
    return encoded_rows, data.skipped.merged(counts)


def _fit_template_to_rows(
    template: ConversationTemplate, rows: Sequence[Row], options: PreviewOptions, say: Callable[[str], None]
) -> ConversationTemplate:
    """Adapt the template to the data as SFT and DPO do.

    Without ``--chat_template_kwargs``, the rows decide the template's thinking mode, such as ``enable_thinking``. An
    added special token that occurs in the messages becomes an ordinary token.
    """
    if not options.chat_template_kwargs and (settings := thinking_settings_for(rows, template)):
        say(why_thinking_follows_data(settings))
        set_defaults(template.tokenizer, settings)
    model = ModelConfig(
        model_name_or_path=options.model_name_or_path,
        template=options.template,
        trust_remote_code=options.trust_remote_code,
    )
    if special := special_in_messages(template.tokenizer, model, rows):
        return ConversationTemplate(with_ordinary_tokens(template.tokenizer, model, special), options.template)
    return template


def max_length(options: PreviewOptions) -> int:
    """Return ``--max_length``, or the stage's default before the data raises it.

    For sft, reward and dpo, that default is capped at the model's context.
    """
    limit = options.max_length or MAX_LENGTH[options.stage]
    if options.max_length or options.stage in ("align", "ppo"):
        return limit
    return min(limit, _context_length(options) or limit)


def _context_length(options: PreviewOptions) -> int | None:
    settings = Path(options.model_name_or_path) / "config.json"
    return context_in(text_files.read_json_object(settings)) if settings.is_file() else None


def _encode_conversations(
    rows: Sequence[Row], template: ConversationTemplate, limit: int, options: PreviewOptions
) -> tuple[list[EncodedRow], Tally]:
    encoded = encode_rows(rows, template, max_length=limit, overlong=options.overlong, train_on=options.train_on)
    by_source = {row.source: row for row in rows}
    encoded_rows = [
        EncodedRow(by_source[row.source or ""], {"": Tokens(row.tokens, row.loss_mask)}) for row in encoded.rows
    ]
    return encoded_rows, encoded.counts


def _encode_reward_pairs(
    rows: Sequence[Row], template: ConversationTemplate, limit: int, options: PreviewOptions, reader: PairReader
) -> tuple[list[EncodedRow], Tally]:
    pairs, counts = reader.encode(rows, max_length=limit, overlong=options.overlong)
    if not reader.pools:  # the model is a decoder, not an encoder: drop the pairs whose prompt was truncated away
        pairs = without_lost_prompts(pairs, counts, limit)
    encoded_rows = []
    for pair in pairs:
        assert pair.row is not None, "encoding keeps each pair's row"
        sides = zip(("chosen", "rejected"), pair.rows, pair.starts, strict=True)  # a start: where the response begins
        sequences = {
            name: Tokens(row.tokens, [i >= start for i in range(len(row.tokens))]) for name, row, start in sides
        }
        encoded_rows.append(EncodedRow(pair.row, sequences))
    return encoded_rows, counts


def _encode_dpo_pairs(
    rows: Sequence[Row], template: ConversationTemplate, limit: int, options: PreviewOptions
) -> tuple[list[EncodedRow], Tally]:
    pairs, counts = encode_preferences(rows, template, max_length=limit, overlong=options.overlong)
    encoded_rows = []
    for pair in pairs:
        assert pair.row is not None, "encode_preferences keeps each pair's row"
        sides = {"chosen": pair.chosen, "rejected": pair.rejected}
        encoded_rows.append(
            EncodedRow(pair.row, {name: Tokens(row.tokens, row.loss_mask) for name, row in sides.items()})
        )
    return encoded_rows, counts


def _encode_prompts(
    rows: Sequence[Row], template: ConversationTemplate, limit: int, options: PreviewOptions
) -> tuple[list[EncodedRow], Tally]:
    prompts, counts = encode_prompts(rows, template, max_length=limit, flag="--dataset_path")
    by_source = {row.source: row for row in rows}
    encoded_rows = [
        EncodedRow(
            by_source[prompt.source],
            {"": Tokens(prompt.tokens, [False] * len(prompt.tokens))},
            {"columns": prompt.extra},
        )
        for prompt in prompts
    ]
    return encoded_rows, counts


def text_lines(
    encoded_rows: Sequence[EncodedRow],
    counts: Tally,
    options: PreviewOptions,
    template: ConversationTemplate,
    *,
    uses_colour: bool,
) -> Iterator[str | Text]:
    """Yield the lines of the text output."""
    width = min(shutil.get_terminal_size().columns, 100)
    mask_name = "of the response" if options.stage == "reward" else "trained"
    yield from _summary(encoded_rows, options, template)
    yield _legend(options.stage, uses_colour)
    for index, row in enumerate(encoded_rows[: options.num_shown]):
        for name, sequence in row.sequences.items():
            title = f"row {index}, {name}" if name else f"row {index}"
            title += f": {row.row.source}, {len(sequence.token_ids)} tokens"
            if num_targets := sum(sequence.loss_mask):
                title += f", {num_targets} {mask_name}"
            yield "\n" + f"── {title} ".ljust(width, "─")
            yield painted(pieces_of(sequence, template), uses_colour=uses_colour)
        for name, value in row.extra.get("columns", {}).items():
            yield visible(f"   column {name}: {value!r}"[:width])
    yield ""
    for title, reasons in (("skipped", counts.left_out), ("notes on kept rows", counts.remarks)):
        yield f"{title}: {sum(reasons.values()) or 'none'}"
        for reason, count in sorted(reasons.items(), key=lambda item: -item[1]):
            yield f"  {count} x {reason} (first: {counts.first.get(reason, 'unknown')})"


def _summary(
    encoded_rows: Sequence[EncodedRow], options: PreviewOptions, template: ConversationTemplate
) -> Iterator[str]:
    """Yield the detected kinds of rows, the settings, and the token lengths."""
    kinds = Counter((row.row.kind, row.row.columns) for row in encoded_rows)
    for (kind, columns), count in kinds.most_common():
        yield f"{count} x {kind}, identified by {'columns' if len(columns) > 1 else 'column'} {', '.join(columns)}"
    limits = f"--template {template.template}, --max_length {max_length(options)}"
    can_rise = options.stage in ("align", "ppo") or max_length(options) != _context_length(options)
    if can_rise and not options.max_length:
        limits += " or as the data needs"
    yield f"{limits}, tokenizer of {options.model_name_or_path}"
    for name in encoded_rows[0].sequences:
        lengths = [len(row.sequences[name].token_ids) for row in encoded_rows]
        median, p95 = np.percentile(lengths, [50, 95])
        label = f"tokens of {name}" if name else "tokens"
        yield f"{label}: median {median:.0f}, 95% {p95:.0f}, longest {max(lengths)}"


def _legend(stage: str, uses_colour: bool) -> Text:
    from rich.text import Text

    entries = [Piece("context"), Piece("control token", is_control=True)]
    if KINDS[stage] != {"prompt"}:
        label = "response, scored at its last token" if stage == "reward" else "trained"
        entries.insert(1, Piece(label, is_trained=True))
    return Text("legend: ") + Text("   ").join(painted([entry], uses_colour=uses_colour) for entry in entries)


@dataclass(frozen=True)
class Piece:
    """Text whose tokens are all trained or all context, or a single *control token*, such as ``<|im_end|>``."""

    text: str
    is_trained: bool = False
    is_control: bool = False


def pieces_of(sequence: Tokens, template: ConversationTemplate) -> list[Piece]:
    """Split the text of a sequence where the loss mask changes and at each control token.

    For example, ``<|im_start|>assistant Hi<|im_end|>`` has four pieces if the loss starts at "Hi": a control token,
    context, trained text and a trained control token.
    """
    tokenizer = template.tokenizer
    control = {tokenizer.convert_tokens_to_ids(token) for token in template.texts.control_tokens}
    group_keys = [  # a control token also gets its position, so that two in a row stay separate
        (is_trained, token in control, i if token in control else -1)
        for i, (token, is_trained) in enumerate(zip(sequence.token_ids, sequence.loss_mask, strict=True))
    ]
    pieces, end, decoded_so_far = [], 0, ""
    for (is_trained, is_control, _), group in groupby(group_keys):
        end += len(list(group))
        # Decode from the start, because a token's text can depend on the tokens before it.
        text = tokenizer.decode(sequence.token_ids[:end], skip_special_tokens=False)
        pieces.append(Piece(text[len(decoded_so_far) :], is_trained, is_control))
        decoded_so_far = text
    return pieces


def painted(pieces: Sequence[Piece], *, uses_colour: bool) -> Text:
    """Format pieces with colours, or else with markers: ``⟦trained text⟧`` and ``‹control token›``."""
    from rich.text import Text

    painted = Text()
    for is_trained, group in groupby(pieces, key=lambda piece: piece.is_trained):
        before, after = ("⟦", "⟧") if is_trained and not uses_colour else ("", "")
        painted.append(before)
        for piece in group:
            text = visible(piece.text)
            if uses_colour:
                colour = "green" if is_trained else "cyan"
                painted.append(text, f"{colour} reverse" if piece.is_control else colour)
            else:
                painted.append(f"‹{text}›" if piece.is_control else text)
        painted.append(after)
    return painted


Stage = Literal["sft", "reward", "dpo", "align", "ppo"]
MAX_LENGTH: dict[str, int] = {
    "sft": SupervisedDataConfig.default("max_length"),
    "reward": PreferenceConfig.default("max_length"),
    "dpo": PreferenceDataConfig.default("max_length"),
    "align": SamplingConfig.default("prompt_max_length"),
    "ppo": SamplingConfig.default("prompt_max_length"),
}
"""Default maximum tokens of each stage: per row, or per prompt for ``align``."""


class PreviewOptions(Group):
    """Preview"""

    stage: Stage = argument("sft", "Stage that would read the data.")
    dataset_path: str = argument(
        "",
        "Data in any format of docs/data.md: file, directory or hub name.",
        required=True,
        positional=True,
        metavar="DATA",
        reads="data",
    )
    model_name_or_path: str = argument(
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        "Directory or hub name of the model; its tokenizer is enough, no weights are loaded.",
        reads="model",
    )
    template: Template = argument("auto", "How messages become text, as in the stage.")
    max_length: int | None = argument(
        None,
        "Maximum tokens per row, or per prompt for align. Default: the stage's own, "
        + ", ".join(f"{length} ({stage})" for stage, length in MAX_LENGTH.items())
        + ".",
        aliases=("prompt_max_length",),
        ge=2,
    )
    overlong: Overlong = argument("truncate", "Rows over max_length: truncate or drop, as in sft and reward.")
    num_rows: int | None = argument(None, "Read only the first N rows.")
    num_shown: int = argument(3, "Rows whose text is printed; --json prints every row.", ge=0)
    json: bool = argument(False, "Print one JSON object per row, and the counts in the last line.")  # type: ignore[assignment]
    trust_remote_code: bool = argument(False, "Run Python code that comes with the tokenizer. Read that code first.")
    chat_template_kwargs: str | None = template_settings_argument()
    task: list[str] = task_argument()
    train_on: TrainOn = argument("responses", "With --stage sft, the tokens that have a loss, as in raft sft.")


@dataclass(frozen=True)
class PreviewConfig(CommandConfig):
    """Show the rows that a stage would train on, before it does."""

    preview: PreviewOptions = field(default_factory=PreviewOptions)
    reading: ReadingConfig = field(default_factory=ReadingWithSystem)

    @property
    def _needs_torch(self) -> bool:
        """Whether the CLI must let this command import torch: for a reward model, or for a task's own code."""
        return self.preview.stage == "reward" or bool(self.preview.task)

    @classmethod
    def used_in_file(cls, settings: Mapping[str, Any]) -> Mapping[str, Any]:
        """Also accept a config file of ``raft align``, and then show its prompts."""
        return usable_settings(cls, settings, PPO_RUNS)

    @classmethod
    def implied_by_files(cls, files: Sequence[Mapping[str, Any]], values: Mapping[str, Any]) -> dict[str, Any]:
        """Derive the settings that a config file of ``raft align`` implies, so that rows are read as in its run."""
        implied = implied_settings(cls, files, values, trains=values.get("stage") == "sft")
        return {"stage": values.get("stage", "align"), **implied} if implied else {}

    examples: ClassVar[tuple[str, ...]] = (
        "raft preview chats.jsonl",
        "raft preview --stage reward --dataset_path pairs.jsonl --max_length 256",
        "raft preview --stage align --dataset_path prompts.jsonl --json > prompts_as_read.jsonl",
    )
