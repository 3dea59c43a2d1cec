"""Removes the thoughts from a judge's reply. Unlike a policy, a judge often writes about tags and calls."""

from __future__ import annotations

import re

from raft.data.chat._unopened import unopened_thoughts
from raft.data.chat.thoughts import THINK, THOUGHT, opens_thoughts, read, split_thoughts, without_header

_OF_SERVERS = re.compile(r"(?s)\s*(?:<(reasoning|thought)>.*</\1>|<unused94>.*<unused95>)(?=\s*\S)")  # Bedrock, Gemma


def without_drafts(reply: str) -> str:
    """Return what follows the thoughts. Markup other than ``<think>`` counts only if the reply starts within it."""
    if thoughts := _OF_SERVERS.match(reply):
        reply = reply[thoughts.end() :]
    elif reply.lstrip().startswith("<|"):  # a header, such as a channel
        answer = without_header(reply)
        reply = answer if answer != reply else read(reply).answer or ""
    elif not reply.lstrip().startswith(THINK):
        split = split_thoughts(reply) if opens_thoughts(reply) else unopened_thoughts(reply)
        if split and (split.tags[0] or (split.rest or "").strip()):  # a last word is a mention
            reply = without_header(split.rest or "")
    reply = re.split(f"(?<!`){THINK}|{THINK}(?!`)", re.split(f"(?<!`){THOUGHT}|{THOUGHT}(?!`)", reply)[-1])[0]
    return re.sub(r"(?s)\A\s*<response>(.*)</response>\s*\Z", r"\1", reply)  # Granite
