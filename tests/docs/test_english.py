"""Plain English: words that this project once used instead of the field's terms do not come back."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = ("raft", "tests", "docs", "scripts")
SUFFIXES = {".py", ".md", ".sh", ".js", ".html", ".yaml"}
TOKENIZED = "functional/(test_)?(tokens|diversity)|tests/conftest"  # texts that the word tokenizer is tested with

CHECKS = {  # what to write instead: (pattern, lines that are correct)
    "cannot": (r"\bcan not\b", TOKENIZED),
    "is not a": (
        r"\b(is|are|was|were) no [a-z]",
        "[Tt]here (is|are|was|were) no |no longer|no (more|fewer|larger) than",
    ),
    "N": (r"\bso (many|large a|long a|small a)\b", None),
    "reported, passed": (r"\btold\b", "told apart"),
    "after": (r"\bbehind\b", "left behind|leaves? .{0,30}behind|nothing behind|behind an? (proxy|OpenAI-|endpoint)"),
    "standard deviation": (r'(^|[^d] |[(=,"])deviations?\b', None),
    "prefill, KV cache, reference policy": (
        r"prompt[ _]pass|keys and values|initial policy|\bp0\b|\b(documents?|rows) apart\b",
        r"p0.*p[12]\b|p[12].*p0|p, p0|p - p0",
    ),
    "a docstring that starts with a verb or noun": (
        '"""(What|Which|How|Whose|Who|Of|From|In place of|Within this) ',
        None,
    ),
    "again, on, anyone, current": (r"\b(anew|upon|whoever|nobody|somebody|at hand|begun)\b", "Once upon"),
    "expected": (r"\ballowed (is|are)\b", None),
    "continue": (r"\b(go|goes|going|went) on\b", None),
    "skipped": (r"\b(leaves?|left|leaving|leave_) ?out\b", None),
    "none: Y": (r"(; |\. |, )(none|0|-1) (is|are) ", None),
}


def files() -> Iterator[Path]:
    for folder in FOLDERS:
        yield from (path for path in sorted((ROOT / folder).rglob("*")) if path.suffix in SUFFIXES)
    yield ROOT / "README.md"


NAMES = {path: str(path.relative_to(ROOT)) for path in files() if path != Path(__file__)}
LINES = [
    (f"{name}:{number}", line)
    for path, name in NAMES.items()
    if not name.startswith("tests/releases/")
    for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
]


@pytest.mark.parametrize("better", CHECKS)
def test_terms_of_the_field(better: str) -> None:
    pattern, correct = CHECKS[better]
    search = re.compile(pattern).search
    found = [
        f"{place}: {line.strip()[:120]}"
        for place, line in LINES
        if search(line) and not (correct and re.search(correct, place + line))
    ]
    assert not found, f"write {better}:\n" + "\n".join(found)
