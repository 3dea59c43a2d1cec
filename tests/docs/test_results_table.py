"""Every recorded result can be traced to a version and a command."""

import re

from tests.docs.test_docs import ROOT, tables


def test_every_result_file_has_a_version_and_a_command() -> None:
    page = (ROOT / "benchmarks/README.md").read_text(encoding="utf-8")
    listed: set[str] = set()
    for result, record, version, command in tables(page, "## Results and their versions"):
        assert re.search(r"\d+\.\d+\.\d+|preview \d", version), result
        assert command, result
        listed.update(re.findall(r"\]\(results/([^)]+)\)", record))
    folder = ROOT / "benchmarks/results"
    files = {path.relative_to(folder).as_posix() for path in folder.rglob("[!.]*") if path.is_file()}
    assert listed == files, "Update the table in benchmarks/README.md."
