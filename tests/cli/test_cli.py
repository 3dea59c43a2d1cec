import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import raft
from raft.cli.commands import COMMANDS_BY_HEADING
from raft.cli.main import ALGORITHMS, COMMANDS, Command, main
from raft.core.errors import UserError
from raft.core.flags import Group, argument
from raft.core.settings import CommandConfig


class Settings(Group):
    """Settings"""

    outcome: str = argument("fine", "What the command does.")


@dataclass(frozen=True)
class DemoConfig(CommandConfig):
    """A command for these tests."""

    settings: Settings = field(default_factory=Settings)


ROOT = Path(raft.__file__).parents[1]
SEEN: list[DemoConfig] = []
KNOWN = ", ".join(name for name in [*COMMANDS, "demo"] if name != "prepare")


def demo_main(config: DemoConfig) -> None:
    SEEN.append(config)
    if config.settings.outcome == "mistake":
        raise UserError('data.jsonl, line 3:\nfield "text" is missing')
    if config.settings.outcome == "interrupt":
        raise KeyboardInterrupt
    if config.settings.outcome == "bug":
        raise ValueError("a bug")


@pytest.fixture(autouse=True)
def demo(monkeypatch: pytest.MonkeyPatch) -> None:
    module: Any = ModuleType("demo_command")
    module.DemoConfig, module.main = DemoConfig, demo_main
    monkeypatch.setitem(sys.modules, "demo_command", module)
    monkeypatch.setitem(COMMANDS, "demo", Command("demo", "demo_command", "DemoConfig", "a demonstration"))
    monkeypatch.setitem(COMMANDS_BY_HEADING, "Tests", (COMMANDS["demo"],))
    monkeypatch.delenv("RANK", raising=False)
    SEEN.clear()


def test_the_deepspeed_launchers_local_rank_is_ignored() -> None:
    assert main(["--local_rank=1", "demo", "--outcome", "other"]) == 0
    assert [DemoConfig(Settings("other"))] == SEEN


def test_a_command_receives_its_config() -> None:
    assert main(["demo", "--outcome", "other"]) == 0
    assert [DemoConfig(Settings("other"))] == SEEN


@pytest.mark.parametrize(
    ("argv", "line"),
    [
        (["demo", "--outcome", "mistake"], 'raft demo: error: data.jsonl, line 3: field "text" is missing'),
        (["demo", "--outcom", "x"], "raft demo: error: unknown flag --outcom. Did you mean --outcome?"),
        (
            ["algin"],
            f'raft: error: unknown command "algin", expected one of {KNOWN}. Did you mean "align"?',
        ),
        (
            ["--outcome"],
            f'raft: error: unknown command "--outcome", expected one of {KNOWN}.',
        ),
    ],
)
def test_user_errors_are_one_line_and_exit_code_2(
    argv: list[str], line: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(argv) == 2
    captured = capsys.readouterr()
    assert captured.err == line + "\n"
    assert captured.out == ""


def test_only_the_first_rank_of_a_node_prints_errors(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("LOCAL_RANK", "1")
    assert main(["demo", "--outcome", "mistake"]) == 2
    assert capsys.readouterr().err == ""
    monkeypatch.setenv("LOCAL_RANK", "0")  # the first rank of another node
    assert main(["demo", "--outcome", "mistake"]) == 2
    assert capsys.readouterr().err.startswith("rank 1 on ")
    monkeypatch.setenv("RANK", "0")
    assert main(["demo", "--outcome", "mistake"]) == 2
    assert capsys.readouterr().err != ""


def test_interrupts_exit_with_130_and_bugs_keep_their_traceback(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["demo", "--outcome", "interrupt"]) == 130
    assert capsys.readouterr().err == "raft demo: interrupted\n"
    with pytest.raises(ValueError, match="a bug"):
        main(["demo", "--outcome", "bug"])


@pytest.mark.parametrize("argv", [[], ["--help"], ["-h"], ["help"]])
def test_overview_names_every_command(argv: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(argv) == 0
    page = capsys.readouterr().out
    assert page.startswith("Align a language model by reward-ranked fine-tuning")
    shown = re.findall(r"^  ([a-z-]+)  ", page, re.MULTILINE)
    assert shown[:4] == ["probe", "sft", "align", "evaluate"]
    assert sorted([*shown, "prepare"]) == sorted(COMMANDS)  # only some stored adapters need it
    assert all(COMMANDS[name].summary in page for name in shown)


def test_help_of_a_command(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as stop:
        main(["demo", "--help"])
    assert stop.value.code == 0
    assert capsys.readouterr().out.startswith("A command for these tests.\n\nUsage: raft demo ")
    assert SEEN == []


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"raft {raft.__version__}\n"


def test_tokenizer_parallelism_is_disabled_unless_the_user_set_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "true")
    main(["demo"])
    assert os.environ["TOKENIZERS_PARALLELISM"] == "true"
    monkeypatch.delenv("TOKENIZERS_PARALLELISM")
    main(["demo"])
    assert os.environ["TOKENIZERS_PARALLELISM"] == "false"


PRINT_HELP = """
import contextlib, io, json, sys
from raft.cli.main import main
found = {}
for command in sys.argv[1:]:
    with contextlib.suppress(SystemExit), contextlib.redirect_stdout(io.StringIO()) as page:
        main([*command.split(), "--help"])
    heavy = {"torch", "transformers", "deepspeed", "datasets", "yaml", "httpx2"}
    found[command] = page.getvalue(), [*heavy & set(sys.modules)]
print(json.dumps(found))
"""


@pytest.fixture(scope="module")
def helps():
    """Each command's help and the heavy libraries imported so far, in one process: the first to fail is the cause."""
    return json.loads(subprocess.check_output([sys.executable, "-c", PRINT_HELP, "", *COMMANDS], cwd=ROOT))


@pytest.mark.parametrize("command", ["", *COMMANDS])
def test_help_imports_nothing_heavy(helps, command: str) -> None:
    page, imported = helps[command]
    assert "--help" in page
    assert imported == []
    assert not re.search(r"\b(?=\d*[a-f])(?=[a-f]*\d)[0-9a-f]{7,8}\b", page), "it names a commit"


@pytest.mark.parametrize("command", [["--help"], ["align", "--help"], ["--version"]])
def test_a_closed_pipe_is_not_an_error(command: list[str]) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    program = [sys.executable, "-m", "raft", *command]
    done = subprocess.run(program, stdout=writing, stderr=subprocess.PIPE, text=True, check=False, cwd=ROOT)
    os.close(writing)
    assert (done.returncode, done.stderr) == (141, "")


def test_python_dash_m_raft() -> None:
    command = [sys.executable, "-m", "raft", "nonsense"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
    assert done.returncode == 2
    assert done.stderr.startswith('raft: error: unknown command "nonsense"')
    assert "Traceback" not in done.stderr


def test_the_name_of_an_algorithm_is_not_a_command(capsys: pytest.CaptureFixture[str]) -> None:
    from raft.algorithms.registry import _ALGORITHMS

    assert set(ALGORITHMS) <= _ALGORITHMS.keys()
    assert len(ALGORITHMS) == 8
    assert main(["GRPO"]) == 2
    assert capsys.readouterr().err == 'raft: error: unknown command "GRPO": use raft align --algorithm grpo.\n'


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("align --nproc 2", "bash scripts/run_raft_align.sh --nproc N, or torchrun --nproc_per_node N -m raft align"),
        ("sft --nproc=2 --bf16", "bash scripts/run_finetune.sh --nproc N"),
        ("sample --nproc 2", "Only the scripts in scripts/ take it"),
        ("align --dry_run --nproc 2", "Use --num_processes."),
    ],
)
def test_nproc_points_to_the_scripts(line: str, hint: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(line.split()) == 2
    assert hint in capsys.readouterr().err
