"""Read a ranking, with its ties, in a judge's reply."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from raft.functional._unicode import composed, spaced
from raft.rewards.judges._verdicts import conclusion, prominence
from raft.rewards.judges.judge import as_object

Tiers = list[list[str]]
"""Groups of labels that are equally good, the best one first."""
TIED = "tied_with_place_{}"
_EQUAL = r"(?i)[^\w<>]*[=~\u2248\uff1d][^\w<>]*(?:response\W*)?"
# Not "x is equal to 4", "it ties the ideas together" or "there are no ties".
_SPEAKS_OF_TIES = re.compile(
    r"(?i)(?<!no )(?<!not )\b(?:(?:tied?|equal|equivalent)(?= ?[^\w ]|$| with| between| for| to RX*\d)"
    r"|equally|ties with)"
)


def read_tiers(reply: str, labels: Sequence[str]) -> Tiers:
    """Read a JSON object, or the text after "Ranking". The result is empty if the reply is unclear."""
    any_label = rf"\b(?:{'|'.join(labels)})\b"
    fields = {key.lower(): value for key, value in as_object(reply).items()}
    if "place_1" in fields or "ranking" in fields:
        line = _with_groups_joined(_in_object(fields, len(labels)), any_label)
        return _unless_tie_is_lost(_in_line(line, any_label), line)

    reply = _with_groups_joined(spaced(composed(reply)), any_label)
    heading_with_colon = r"\branking\b[^\n:]{0,30}:"  # "Ranking, best first:"
    bare_heading = r"\branking\b"
    only_labels = rf"\A(?=(?:\W*{any_label})+\W*\Z)"  # the whole reply is "R2 > R1"
    label_follows = rf"(?=[\W\d]*(?:response\W*)?{any_label})"  # "1. Response R2"
    ranking_start = rf"(?im)(?:{heading_with_colon}|{bare_heading}|{only_labels}){label_follows}"

    # A reply may have several rankings. One after a colon is clearest, and then the one with the most labels.
    by_clarity: dict[tuple[bool, int], list[tuple[int, Tiers]]] = {}
    for start in re.finditer(ranking_start, reply):
        order = _listed(reply[start.end() :], any_label)
        has_colon = start[0].endswith(":")
        count = sum(map(len, order)) or len(labels)  # an unclear ranking must not give way to a draft
        by_clarity.setdefault((has_colon, count), []).append((prominence(start), order))
    if not by_clarity:
        return []
    clearest = by_clarity[max(by_clarity)]
    return conclusion(clearest) or []


def _listed(text: str, label: str) -> Tiers:
    """Read the labels at the start of a text: one per line, or else all in the first line.

    Args:
        label: a regular expression that matches any label.
    """
    # Of a remark, only its word for a tie stays. "(R2)" is too short for a remark.
    without_remarks = re.sub(r"\([^()]{5,}\)", lambda remark: " tie;" * bool(_SPEAKS_OF_TIES.search(remark[0])), text)
    lines = [line for line in without_remarks.split("\n") if line.strip(" *")]
    if not lines:
        return []
    in_first_line = re.findall(label, lines[0])
    is_numbered = re.match(r"\W*\d", lines[0]) or re.match(r"\s*[-*] ", lines[0])
    tier = rf"[\s*]*{label}(?:[\s*]*=[\s*]*{label})*[\s*.]*"
    is_list = is_numbered or (lines[1:] and all(re.fullmatch(tier, line) for line in lines[:2]))
    if in_first_line[1:] and not is_list and re.fullmatch(rf"(?:\W*{label})+\W*", lines[0]):
        has_signs = re.search("[>=]", lines[0])  # then the other lines are only an explanation
        return _unless_tie_is_lost(_in_line(lines[0], label), "" if has_signs else "\n".join(lines[:2]))

    explanation = rf"\s+[-*]\s+(?!\W*(?i:response)?\W*{label})"  # an indented bullet that starts with no label
    list_item = rf"(?i:[^\w]*(\d*)[\W\d]*(?:response\W*)?){label}"
    items, last = [], 0
    for i, line in enumerate(lines):
        if i > 0 and re.match(explanation, line):
            continue
        item = re.match(list_item, line)
        if item is None:
            break
        items.append((item[1], line))
        last = i

    joined, last_number = "", ""
    for number, line in items:
        is_tied = (number and number == last_number) or "=" in re.split(label, line)[0]
        leading = (_in_line(line, label) or [re.findall(label, line)[:1]])[0]
        joined += (" = " if is_tied else " > ") + " = ".join(leading)
        last_number = number
    tiers, read = _in_line(joined, label), "\n".join(lines[: last + 2])
    if items[1:] and {number for number, _ in items} == {"1"} and not _SPEAKS_OF_TIES.search(read):
        return []  # a tie of all, or a list as Markdown allows it
    if len(items) < 2 or sum(map(len, tiers)) < max(2, len(set(in_first_line))):
        tiers = _in_line(lines[0], label)
        # Words of another script between the labels may mean "is worse than".
        listed = re.split(rf"\b{tiers[-1][-1]}\b", lines[0])[0] if tiers else ""
        if any(letter.isalpha() and not letter.isascii() for letter in listed):
            return []
    return _unless_tie_is_lost(tiers, read)


def _unless_tie_is_lost(tiers: Tiers, text: str) -> Tiers:
    """Words may mean a tie that was not read. The judge must then say it with signs."""
    return [] if _SPEAKS_OF_TIES.search(text) and all(len(tier) == 1 for tier in tiers) else tiers


def _with_groups_joined(text: str, label: str) -> str:
    """Write R2 > [R1, R3] and R2, (R1 = R3) without their brackets. Those around a whole list mean nothing."""

    def joined(group: re.Match[str]) -> str:
        around = text[: group.start()].rstrip()[-1:] + text[group.end() :].lstrip()[:1]
        is_part = ">" in around and {*re.findall(label, text)} > {*re.findall(label, group[1])}
        return group[1].replace(",", " =") if is_part else group[1] if "=" in group[1] else group[0]

    return re.sub(rf"[(\[{{]({label}(?: *[,=] *{label})+)[)\]}}]", joined, text)


def _in_object(fields: Mapping[str, Any], count: int) -> str:
    """Write the ranking of a JSON object as a line, such as R2 > R1 = R3."""

    def written(place: object) -> str:
        return " = ".join(map(str, place)) if isinstance(place, list) else str(place)

    line, ranking = "", fields.get("ranking")
    for n in range(1, count + 1):
        is_tied = str(fields.get(TIED.format(n - 1))).lower() == "true"
        line += f" {'=' if is_tied else '>'} {written(fields.get(f'place_{n}'))}"
    return spaced(" > ".join([line, *map(written, ranking if isinstance(ranking, list) else [ranking])]))


def _in_line(line: str, label: str) -> Tiers:
    """Read the labels of a line, of which = joins some; none if its signs are unclear, as in R1 > R2, R3 > R4."""
    parts, tiers, signs = re.split(f"({label})", line), Tiers(), set[str]()
    for gap, found in zip(parts[::2], parts[1::2], strict=False):
        if any(found in tier for tier in tiers):  # only its first place counts
            continue
        if tiers and re.fullmatch(_EQUAL, gap):
            tiers[-1].append(found)
            continue
        if tiers:
            signs.add(">" if ">" in gap else "unclear" if gap.strip(" *=") in ("<", "<<", "/") else "list")
        tiers.append([found])
    return [] if "unclear" in signs or len(signs) > 1 else tiers
