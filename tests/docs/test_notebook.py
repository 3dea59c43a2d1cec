"""The notebook of docs/first_model.md runs from top to bottom, with a tiny model and tiny numbers."""

import json
import re
import shutil
from pathlib import Path

from tests import documented
from tests.docs.test_docs import anchors
from tests.processes import ROOT
from tests.shell import MODEL, Shell

PAGE = ROOT / "docs/first_model.md"
CELLS = json.loads(PAGE.with_suffix(".ipynb").read_text(encoding="utf-8"))["cells"]
WRITES_FILE = re.compile(r"%%writefile (\S+)\n(.*)", re.S)


def sources(kind: str) -> list[str]:
    return ["".join(cell["source"]) for cell in CELLS if cell["cell_type"] == kind]


def as_python(cell: str) -> str:
    """Translate the notebook's only magic, so that the test needs no Jupyter."""
    match = WRITES_FILE.fullmatch(cell)
    return f"__import__('pathlib').Path({match[1]!r}).write_text({match[2]!r})" if match else cell


def test_the_notebook_runs_from_top_to_bottom(tmp_path: Path, tiny_model: str) -> None:
    shell = Shell(tmp_path)
    shutil.copytree(tiny_model, shell.root / MODEL)
    shell.before = lambda program, arguments: documented.NO_CURVES + documented.TINY_CALLS
    code = "\n".join(map(as_python, sources("code")))
    (shell.root / "snippet.py").write_text(documented.with_few_prompts(code))
    result = shell.run("python snippet.py")
    shell.close()
    assert result.code == 0, result.errors[-3000:]
    assert "verdict: " in result.output
    assert "# Held-out responses before and after training" in result.output
    assert (shell.root / "output_models/shop_model/model.safetensors").is_file()


def test_the_notebook_has_the_steps_prompts_reward_and_server_of_its_page() -> None:
    page, text = PAGE.read_text(encoding="utf-8"), "\n".join(sources("markdown"))
    step = re.compile(r"^## \d\. .+$", re.M)
    assert step.findall(text) == step.findall(page)
    prompts, reward, *_ = sources("code")
    assert prompts in page
    assert reward.replace("%%writefile", "#") in page
    assert all(block[0] in page for block in documented.FENCE.finditer(text))


def test_the_links_of_the_notebook_work() -> None:
    for path, fragment in re.findall(r"\]\(([\w.]+)(?:#([\w-]+))?\)", "\n".join(sources("markdown"))):
        assert (PAGE.parent / path).is_file(), path
        assert not fragment or fragment in anchors(PAGE.parent / path), f"{path}#{fragment}"


def test_the_notebook_is_stored_without_output() -> None:
    assert not any(cell.get("outputs") or cell.get("execution_count") for cell in CELLS)
