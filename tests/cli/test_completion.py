"""``raft completion``, as bash and zsh use it; and the two levels of --help."""

import shutil
import subprocess
from pathlib import Path

import pytest

from raft.cli.main import COMMANDS, main

TRY = """
source "$1"
shift
COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
_raft
echo "${COMPREPLY[*]}"
"""


@pytest.fixture(scope="module")
def script(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("completion") / "raft"
    with pytest.MonkeyPatch.context() as patch, path.open("w") as file:
        patch.setattr("sys.stdout", file)
        assert main(["completion", "bash"]) == 0
    return path


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["al"], "align"),
        (["align", "--num_raft"], "--num_raft_iteration"),
        (["align", "--dtype", ""], "auto bf16 fp32"),
        (["sft", "--no_p"], "--no_packing"),
        (["sft", "--dataset_path", ""], ""),  # bash then completes file names
    ],
)
def test_bash(script: Path, words: list[str], expected: str) -> None:
    command = ["bash", "-c", TRY, "bash", str(script), "raft", *words]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert (done.stdout.strip(), done.stderr) == (expected, "")


def test_zsh(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["completion", "zsh"]) == 0
    text = capsys.readouterr().out
    assert "'--num_raft_iteration:Iterations of sampling, ranking and fine-tuning." in text
    assert f"'align:{COMMANDS['align'].summary}'" in text
    if zsh := shutil.which("zsh"):
        (tmp_path / "raft").write_text(text)
        subprocess.run([zsh, "-n", tmp_path / "raft"], check=True)


def test_help_shows_the_common_flags_first(capsys: pytest.CaptureFixture[str]) -> None:
    pages = {}
    for flag in ("--help", "--help_all", "--help-all"):
        with pytest.raises(SystemExit):
            main(["align", flag])
        pages[flag] = capsys.readouterr().out
    assert "--target_quantile" not in pages["--help"]
    assert "--target_quantile" in pages["--help_all"] == pages["--help-all"]


@pytest.mark.parametrize("name", ["align", "ppo"])
def test_common_flags_exist(name: str) -> None:
    from raft.cli.schema import schema_of

    config_class = COMMANDS[name].load([])[0]
    assert set(config_class.common) <= set(schema_of(config_class).flags)
