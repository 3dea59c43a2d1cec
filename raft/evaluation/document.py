"""The document in which a command reports its result, rendered for the terminal, the HTML page and the model card.

Training runs, `raft evaluate` and `raft probe` each build one :class:`Document`. The renderers decide only the layout.
A run's document shows its *verdict*: whether training helped, which model to use, and what to do next.
"""

import re
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass

from raft.core.terminal import table, visible
from raft.runs.card_file import without_reward_names

WIDTH = 110  # of a paragraph in the terminal
CARD_WARNING = "> **Warning:** "
_LABEL_WIDTH = len("verdict: ")
# Cards are published, so they omit the notes that may reveal the user's data or files.
_PRIVATE_NOTE = re.compile(
    r"""(^|\W)['"/]\S                       # a quotation or a path
        | ://                               # a URL
        | ^This\ verdict\ lacks             # the error of a failed check
        | gets\ its\ scores\ from\ a\ model # the name of a reward function
    """,
    re.VERBOSE,
)


@dataclass(frozen=True)
class Table:
    """A header row followed by rows of figures. With ``ends_with_words``, the last column is text, such as "better"."""

    rows: Sequence[Sequence[str]]
    ends_with_words: bool = False


Block = str | Table


@dataclass(frozen=True)
class Document:
    """A result as its reader sees it: the figures, the conclusion, and what to do next. Every part is optional.

    Attributes:
        details: the paragraphs and tables with the figures.
        title: the subject of ``outcome``, in lower case.
        outcome: the result in a few words, such as "better, at a cost".
        finding: the result in one sentence.
        notes: sentences that qualify the finding.
        warning: a statement that training has done harm.
        model: the model to use.
        command: the command to run next. ``purpose`` says what it does, as in "try the trained model".
    """

    details: Sequence[Block] = ()
    title: str = "verdict"
    outcome: str = ""
    finding: str = ""
    notes: Sequence[str] = ()
    warning: str = ""
    model: str = ""
    purpose: str = ""
    command: str = ""


def for_terminal(document: Document) -> str:
    """Render plain text. The conclusion comes last, so that it stays on the screen, and ends with the command."""
    lines = [sentence for sentence in (document.finding, *document.notes) if sentence]
    indent = " " * _LABEL_WIDTH
    if document.outcome:
        paragraph = " ".join([f"{document.title}: {document.outcome}.", *lines])
        lines = textwrap.wrap(paragraph, WIDTH, subsequent_indent=indent, break_on_hyphens=False)
    if document.warning:
        lines.append(f"warning: {document.warning}")
    if document.model:
        lines.append(f"use:     {document.model}")
    if document.command:
        lines += [f"next:    {document.purpose}:", indent + document.command]
    blocks = [*map(_block_text, document.details), "\n".join(lines)]
    return visible("\n\n".join(filter(None, blocks)))


def for_page(document: Document) -> dict[str, str]:
    """Render the data of the page's verdict box: see ``verdictBox`` in page/headline.js."""
    fields = {
        "outcome": document.outcome,
        "notes": " ".join([document.finding, *document.notes]).strip(),
        "warning": f"Warning: {document.warning}." if document.warning else "",
        "model": document.model,
        "purpose": document.purpose,
        "command": document.command,
    }
    return {name: text for name, text in fields.items() if text}


def for_card(document: Document) -> str:
    """Render Markdown for a model card. It omits the model's path, the command and private notes."""
    paragraphs = []
    if document.warning:
        paragraphs.append(card_warning(document.warning))
    if document.outcome:
        public_notes = [note for note in document.notes if not _PRIVATE_NOTE.search(note)]
        sentences = [f"**{document.title.capitalize()}: {document.outcome}.**", document.finding, *public_notes]
        paragraphs.append(without_reward_names(" ".join(filter(None, sentences))))
    paragraphs.append("## Results")
    paragraphs += [textwrap.indent(_block_text(block), "    ") for block in document.details]
    return "\n\n".join(paragraphs)


def card_warning(warning: str) -> str:
    """Format a warning as one line of a model card. Later commands find that line by its prefix, ``CARD_WARNING``."""
    return CARD_WARNING + without_reward_names(" ".join(warning.split()))


def table_text(figures: Table) -> str:
    """Render a table as plain text, with the figures aligned right and the words aligned left."""
    if not figures.ends_with_words:
        return table(figures.rows)
    lines = table([row[:-1] for row in figures.rows]).split("\n")
    return "\n".join(f"{line}  {row[-1]}".rstrip() for line, row in zip(lines, figures.rows, strict=True))


def _block_text(block: Block) -> str:
    return table_text(block) if isinstance(block, Table) else block


def counted(count: int, noun: str) -> str:
    """Write a count with its noun: "1 prompt", "1,200 prompts"."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"


def joined(clauses: Sequence[str]) -> str:
    """Join clauses as in "A, B, and C"."""
    *others, last = clauses
    if not others:
        return last
    return f"{', '.join(others)}, and {last}"
