"""Every record of a benchmark can be traced to the page that explains it."""

import re

from tests.documented import BENCHMARKS, EXPERIMENTS


def test_a_page_links_to_every_result_file() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in EXPERIMENTS)
    folder = BENCHMARKS / "results"
    files = {path.relative_to(folder).as_posix() for path in folder.rglob("[!.]*") if path.is_file()}
    assert set(re.findall(r"\]\(results/([^)]+)\)", text)) == files
