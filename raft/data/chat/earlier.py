"""Translate the format of a stored run or reward model into options for writing and reading conversations."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache

from raft.core.versions import Since, rules


@dataclass(frozen=True)
class ChatOptions:
    """The choices in which formats differ. The defaults are those of a new run.

    Attributes:
        has_leads: the text that a chat template writes before an answer, such as a channel, is trained on. It is not
            part of a sampled response.
        has_own_thoughts: thoughts in data are rewritten in the model's own markup.
        reads_any_markup: a response is read as thoughts, answer and calls, in the markup of any model. Otherwise it is
            plain text, with calls only in the syntax of its own template.
        anchors: texts that can be put before a separately encoded text, so that SentencePiece adds no space to it.
        raw_space: stands between the last word of a raw prompt and the first word of its response.
        drops_cut_characters: a response that is cut off inside a character loses that character.
        drops_cut_texts: a sample that was cut off is not trained on from its text, which would end with an EOS.
        drops_malformed_calls: a row that records a malformed call is trained on only in its sampled tokens.
        has_call_tokens: an answer's text keeps the tokens that mark calls, and a call's turn ends where sampling stops.
        completes_thoughts: thoughts that another model's prompt has opened are trained with their opening.
        serves_calls: tools and calls are written as servers write them. Otherwise a schema keeps all its fields, a call
            keeps the order of its arguments, and a template without tools gets tags such as ``<calc>``.
    """

    has_leads: bool = True
    has_own_thoughts: bool = True
    reads_any_markup: bool = True
    anchors: tuple[str, ...] = ("\n", "\x00")
    raw_space: str = " "
    drops_cut_characters: bool = True
    drops_cut_texts: bool = True
    drops_malformed_calls: bool = True
    has_call_tokens: bool = True
    completes_thoughts: bool = True
    serves_calls: bool = True


def chat_options() -> ChatOptions:
    """Return the options of the format that is being followed."""
    return _options_of(rules())


@cache
def _options_of(version: int) -> ChatOptions:
    options = ChatOptions(
        has_leads=Since.ANSWER_LEADS.applies(version),
        has_own_thoughts=Since.OWN_THOUGHTS.applies(version),
        reads_any_markup=Since.ONE_READING.applies(version),
        drops_cut_characters=Since.WHOLE_CHARACTERS.applies(version),
        drops_cut_texts=Since.CUT_OFF_TEXTS.applies(version),
        drops_malformed_calls=Since.MALFORMED_CALLS.applies(version),
        has_call_tokens=Since.CALL_TOKENS.applies(version),
        completes_thoughts=Since.COMPLETE_THOUGHTS.applies(version),
        serves_calls=Since.SERVED_CALLS.applies(version),
    )
    if not Since.ANCHORED_ENCODING.applies(version):
        options = replace(options, anchors=())
    if not Since.RAW_SPACE.applies(version):
        options = replace(options, raw_space="")
    return options
