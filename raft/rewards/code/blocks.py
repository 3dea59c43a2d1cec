"""Find the code in an answer."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Collection, Iterator

_OPENING = re.compile(r"(```+|^[ \t]*~~~+)[ \t]*([\w+#.-]*)(.*)")
_NAMED = re.compile(r"[ \t]*```+[A-Za-z]")


def fenced_blocks(answer: str, languages: Collection[str]) -> list[str]:
    """Return the Markdown blocks marked as one of the languages, or else the unmarked ones. The last may be open."""
    blocks = [*_blocks(answer)]
    marked = [text for language, text in blocks if language in languages]
    return [textwrap.dedent(text) for text in marked or [text for name, text in blocks if not name] if text.strip()]


def _blocks(answer: str) -> Iterator[tuple[str, str]]:
    """Yield the language and the text of each block. A fence at the end of a line of code closes it, too."""
    fence, language, lines, margin = "", "", list[str](), 0
    for line in answer.replace("\r\n", "\n").split("\n"):
        if not fence or (_NAMED.match(line) and not any(lines)):  # the last fence was only mentioned
            if opening := _OPENING.search(line):
                fence, language, lines = opening[1].strip(), opening[2].lower(), []
                margin = _indentation(line) + 3  # a fence further to the right is part of a docstring
                code, closed, _ = opening[3].partition(fence)
                if closed:
                    fence = ""
                    yield language, code
        elif line.lstrip().startswith(fence) and _indentation(line) <= margin:
            yield language, "\n".join(lines)
            fence = ""
        elif line.rstrip().endswith(fence) and line.strip() != fence and "#" not in line:
            yield language, "\n".join([*lines, line.rstrip().removesuffix(fence)])
            fence = ""
        else:
            lines.append(line)
    if fence:
        yield language, "\n".join(lines).rstrip().removesuffix(fence)


def _indentation(line: str) -> int:
    return len(line.expandtabs(4)) - len(line.expandtabs(4).lstrip())


def inside_tags(answer: str, *tags: str) -> str:
    """Narrow an answer to its last ``<tag>...</tag>``, for each of the tags. A stop string may have removed the end.

    An open tag is only a mention if it follows a code block or a box, or stands in a string.
    """
    for tag in tags:
        start, closed, _ = answer.rpartition(f"</{tag}>")
        before, opened, inner = (start if closed else answer).rpartition(f"<{tag}>")
        is_mention = before.endswith(("'", '"')) or (not closed and ("```" in before or "\\boxed" in before))
        answer = inner if opened and not is_mention else answer
    return answer
