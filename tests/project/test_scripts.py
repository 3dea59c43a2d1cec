"""The shell scripts, run in a copy of the repository with a fake Python that records its calls: nothing is downloaded
or installed."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import time
import venv
from collections.abc import Callable
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SCRIPTS = sorted(path.name for path in (ROOT / "scripts").glob("*.sh"))
COMMANDS = {
    "run_finetune.sh": ["sft"],
    "run_finetune_with_lora.sh": ["sft", "--use_lora", "true"],
    "run_reward_modeling.sh": ["reward"],
    "run_dpo.sh": ["dpo"],
    "run_raft_align.sh": ["align"],
    "run_ppo.sh": ["ppo"],
    "run_merge_lora.sh": ["merge"],
    "run_score.sh": ["score"],
    "run_diversity.sh": ["diversity"],
    "run_chat.sh": ["chat"],
}

# Acts as the base interpreter and, copied by `-m venv`, as that of the environment. $LOG gets one line per call,
# $RECORD the exact arguments of `python -m raft ...`.
FAKE = """#!/usr/bin/env bash
case "$1 $2 $3" in
    "scripts/check_environment.py "*)
        if [ -e "${0%/python}/raft" ]; then [ ! -e "${0%/python}/emptied" ]; exit; fi
        printf '%s' "${LACKING-nothing is here}"; [ -z "${LACKING-missing}" ]; exit ;;
    "-c import platform"*) echo "${MACHINE:-arm64}" ;;
    "-c "*) exit 0 ;;
    "-m venv "*)
        echo "venv ${*:3}" >>"$LOG"
        for directory in "$@"; do :; done
        [ "$3" != --clear ] || rm -rf "$directory"
        mkdir -p "$directory/bin" && touch "$directory/pyvenv.cfg" && cp "$0" "$directory/bin/python" ;;
    "-m pip uninstall") echo "uninstall ${*:4}" >>"$LOG"; rm -r "${0%/bin/python}"/lib/*/site-packages/torch-* ;;
    "-m pip install")
        echo "pip ${*:4}" >>"$LOG"
        while [ -e "${PIP_WAITS_WHILE:-}" ]; do sleep 0.01; done
        if [ -n "${PIP_FAILS:-}" ]; then echo "No matching distribution"; exit 1; fi
        if [[ "$4" == torch==*+cu* ]]; then
            mkdir -p "${0%/bin/python}/lib/python3.14/site-packages/${4/==/-}.dist-info"
        fi
        if [[ "$*" == *" -e "* ]]; then touch "${0%/python}/raft" && rm -f "${0%/python}/emptied"; fi ;;
    "-m raft.core.devices "*) echo "${BUILD:-}"; [ "${BUILD:-}" != none ] ;;
    "-m raft "*)
        printf '%s\\0' "${@:3}" >"$RECORD"
        echo "threads ${OMP_NUM_THREADS:-unset}" >>"$LOG" ;;
    "-m raft.cli.launcher "*)
        echo "torchrun ${*:3}" >>"$LOG"
        echo "signals ${PET_SIGNALS_TO_HANDLE:-all} $TORCH_ELASTIC_SHUTDOWN_TIMEOUT" >>"$LOG"
        echo "threads ${OMP_NUM_THREADS:-unset}" >>"$LOG" ;;
    *) echo "${*:2}" >>"$LOG"; [ "$2" != "${FAILING:-}" ] ;;
esac
"""

Run = subprocess.CompletedProcess[str]


class Repository:
    """A copy of the files that the scripts need, with a fake Python."""

    def __init__(self, path: Path) -> None:
        self.root = path / "a repository"  # the scripts must support a path with a space
        self.root.mkdir()
        shutil.copytree(ROOT / "scripts", self.root / "scripts")
        for name in ("setup.py", "constraints.txt"):
            shutil.copy(ROOT / name, self.root)
        self.python = path / "fake" / "python"
        self.python.parent.mkdir()
        self.python.write_text(FAKE)
        self.python.chmod(0o755)
        self.log = path / "log"
        self.record = path / "record"
        self.venv = self.root / ".venv"
        outer = (
            "VIRTUAL_ENV",
            "CONDA_",
            "RAFT_",
            "RANK",
            "WORLD_SIZE",
            "NUM_PROCESSES",
            "OMP_",
            "DS_",
            "PIP_",
        )
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(outer)}
        self.env |= {"LOG": str(self.log), "RECORD": str(self.record), "RAFT_PYTHON": str(self.python)}
        self.env["DS_ACCELERATOR"] = "cpu"

    def command(self, script: str, *arguments: str) -> list[str]:
        return ["bash", str(self.root / "scripts" / script), *arguments]

    def run(self, script: str, *arguments: str, cwd: Path | None = None, **env: str) -> Run:
        return subprocess.run(
            self.command(script, *arguments),
            capture_output=True,
            text=True,
            cwd=cwd or self.root,
            env=self.env | env,
            timeout=60,
            check=False,
        )

    def dry(self, script: str, *arguments: str, cwd: Path | None = None, **env: str) -> list[str]:
        """The command that a script would run, after `python -m`."""
        result = self.run(script, *arguments, cwd=cwd, RAFT_DRY_RUN="1", **env)
        assert result.returncode == 0, result.stderr
        words = shlex.split(result.stdout)
        assert words[:2] == ["python", "-m"]
        return words[2:]

    def done(self, word: str = "") -> list[str]:
        """The recorded calls that start with ``word``."""
        lines = self.log.read_text().splitlines() if self.log.exists() else []
        return [line for line in lines if line.startswith(word)]


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    return Repository(tmp_path)


@pytest.fixture
def ready(repository: Repository) -> Repository:
    """A repository whose interpreter meets all requirements, like a user's active environment."""
    repository.env["LACKING"] = ""
    return repository


# ---------------------------------------------------------------- every script


@pytest.mark.parametrize("path", [*(f"scripts/{name}" for name in SCRIPTS), ".ci/run"])
def test_syntax(path: str) -> None:
    subprocess.run(["bash", "-n", path], cwd=ROOT, check=True)
    assert path == "scripts/common.sh" or os.access(ROOT / path, os.X_OK), "not executable"


def test_every_script_is_covered_here() -> None:
    assert {*COMMANDS, "common.sh", "run_hh_rlhf.sh", "run_tests.sh", "set_up.sh"} == set(SCRIPTS)


@pytest.mark.parametrize(("script", "command"), COMMANDS.items())
def test_scripts_start_their_command_from_anywhere(
    repository: Repository, tmp_path: Path, script: str, command: list[str]
) -> None:
    assert repository.dry(script, "--max_steps", "3", cwd=tmp_path) == ["raft", *command, "--max_steps", "3"]
    assert repository.done() == []  # a dry run installs, prepares and runs nothing


@pytest.mark.parametrize("script", COMMANDS)
def test_headers_show_how_to_call(script: str) -> None:
    lines = (ROOT / "scripts" / script).read_text().splitlines()
    header = [line for line in lines[1:8] if line.startswith("# ")]
    assert any(f"bash scripts/{script}" in line for line in header)


def test_arguments_are_passed_unchanged(ready: Repository) -> None:
    arguments = [
        "--stop_strings",
        "###Human",
        "\n\n",
        "a b",
        "",
        "*",
        "$HOME",
        "--suffix=x\n",
        "--empty=",
        '"q"',
    ]
    result = ready.run("run_raft_align.sh", *arguments)
    assert result.returncode == 0, result.stderr
    assert ready.record.read_text().split("\0") == ["align", *arguments, ""]


def test_the_steps_of_hh_rlhf_run_in_order_and_once(ready: Repository) -> None:
    steps = [("sft", "sft"), ("reward", "reward"), ("reward_merged", "merge"), ("raft", "align"), ("", "report")]
    call = ["run_hh_rlhf.sh", "--dataset_path=pairs.jsonl", "--model_name_or_path", "my model", "--output_dir", "runs"]
    lines = ready.run(*call, RAFT_DRY_RUN="1").stdout.splitlines()
    for line, (directory, command) in zip(lines, steps, strict=True):
        words = shlex.split(line)
        assert words[:4] == ["python", "-m", "raft", command]
        if directory:
            assert words[words.index("--output_dir") + 1] == f"runs/{directory}"
        if command in ("sft", "reward", "align"):
            assert words[words.index("--dataset_path") + 1] == "pairs.jsonl"
    assert "--model_name_or_path 'my model'" in lines[0].replace("my\\ model", "'my model'")
    assert not any("/final" in line for line in lines)  # only the name of a run is checked against its verdict
    for name in ("sft", "reward"):
        (ready.root / "runs" / name).mkdir(parents=True)
        (ready.root / "runs" / name / "summary.json").touch()
    assert [shlex.split(line)[3] for line in ready.run(*call, RAFT_DRY_RUN="1").stdout.splitlines()] == [
        "merge", "align", "report",
    ]  # fmt: skip
    ready.python.write_text(FAKE.replace('printf \'%s\\0\' "${@:3}" >"$RECORD"', 'echo "raft $3" >>"$LOG"; exit 3'))
    assert ready.run(*call).returncode == 3
    assert ready.done("raft") == ["raft merge"]  # a failed step ends the script
    assert "expected --config_dir" in ready.run("run_hh_rlhf.sh", "--seed", "1").stderr


def test_the_exit_code_is_that_of_the_command(ready: Repository) -> None:
    ready.python.write_text(FAKE.replace('printf \'%s\\0\' "${@:3}" >"$RECORD"', "exit 2"))
    assert ready.run("run_score.sh").returncode == 2


# ---------------------------------------------------------------- processes

TORCHRUN = ["raft.cli.launcher", "--standalone", "--nproc_per_node"]


@pytest.mark.parametrize(
    ("arguments", "env", "expected"),
    [
        ([], {}, ["raft", "sft"]),
        (["--nproc", "1", "--seed", "3"], {}, ["raft", "sft", "--seed", "3"]),
        (["--nproc", "2", "--seed", "3"], {}, [*TORCHRUN, "2", "-m", "raft", "sft", "--seed", "3"]),
        (["--seed", "3", "--nproc=4"], {}, [*TORCHRUN, "4", "-m", "raft", "sft", "--seed", "3"]),
        (["--seed", "3"], {"NUM_PROCESSES": "2"}, [*TORCHRUN, "2", "-m", "raft", "sft", "--seed", "3"]),
        (["--nproc", "3"], {"NUM_PROCESSES": "2"}, [*TORCHRUN, "3", "-m", "raft", "sft"]),
        ([], {"NUM_PROCESSES": "2", "RANK": "0", "WORLD_SIZE": "2"}, ["raft", "sft"]),
        (["--nproc", "2"], {"RANK": "1", "WORLD_SIZE": "2"}, ["raft", "sft"]),
    ],
)
def test_number_of_processes(
    repository: Repository, arguments: list[str], env: dict[str, str], expected: list[str]
) -> None:
    assert repository.dry("run_finetune.sh", *arguments, **env) == expected


@pytest.mark.parametrize(("hangup", "handled"), [(signal.SIG_DFL, "all"), (signal.SIG_IGN, "SIGTERM,SIGINT,SIGQUIT")])
def test_torchrun_respects_nohup_and_waits_for_a_checkpoint(ready: Repository, hangup: int, handled: str) -> None:
    before = signal.signal(signal.SIGHUP, hangup)
    try:
        result = ready.run("run_finetune.sh", "--model_name_or_path", "m", "--nproc", "2")
    finally:
        signal.signal(signal.SIGHUP, before)
    assert ready.done("signals") == [f"signals {handled} 600"]
    assert "Hangup" not in result.stderr


@pytest.mark.parametrize("number", ["0", "two", "-1", "", "1.5"])
def test_an_invalid_number_of_processes_is_refused(ready: Repository, number: str) -> None:
    result = ready.run("run_finetune.sh", "--model_name_or_path", "m", "--nproc", number)
    assert result.returncode == 1
    assert f'got "{number}", expected an integer >= 1' in result.stderr
    assert ready.run("run_finetune.sh", "--nproc").returncode == 1


def test_processes_share_the_cores(ready: Repository) -> None:
    cores = os.sysconf("SC_NPROCESSORS_ONLN")
    ready.run("run_finetune.sh", "--nproc", "2")
    assert ready.done("threads") == [f"threads {max(1, cores // 2)}"]
    ready.run("run_finetune.sh", "--nproc", "2", OMP_NUM_THREADS="7")
    ready.run("run_finetune.sh")
    assert ready.done("threads")[1:] == ["threads 7", "threads unset"]


# ---------------------------------------------------------------- paths of the caller


def test_paths_of_the_caller(repository: Repository, tmp_path: Path) -> None:
    caller = tmp_path / "caller"
    caller.mkdir()
    (caller / "mine.jsonl").touch()
    (caller / "linear").touch()
    words = repository.dry(
        "run_finetune.sh",
        *("--dataset_path", "mine.jsonl", "--output-dir=runs/one", "--model_name_or_path", "hub/name"),
        *("--eval_dataset_path", str(caller / "mine.jsonl"), "--lr_scheduler_type", "linear"),
        *("--prompt_path", "data/prompts", "--output_path", "/elsewhere/scores.jsonl"),
        cwd=caller,
    )
    assert words[2:] == [
        *("--dataset_path", f"{caller}/mine.jsonl", f"--output-dir={caller}/runs/one"),
        *("--model_name_or_path", "hub/name", "--eval_dataset_path", f"{caller}/mine.jsonl"),
        *(
            "--lr_scheduler_type",
            "linear",
            "--prompt_path",
            "data/prompts",
            "--output_path",
            "/elsewhere/scores.jsonl",
        ),
    ]


def test_rewards_and_lists_of_the_caller(repository: Repository, tmp_path: Path) -> None:
    caller = tmp_path / "caller"
    caller.mkdir()
    for name in ("mine.jsonl", "more.jsonl", "rewards.py"):
        (caller / name).touch()
    given = [
        *(
            "--dataset_path",
            "mine.jsonl,raft:prompts,more.jsonl",
            "--reward",
            "length=rewards.py:f,x=1",
            "raft:helpful",
        ),
        *("--judge", "rewards.py:g", "--discard_rule", "repetition,n=3", "--reward_contract", "more.jsonl"),
    ]
    assert repository.dry("run_raft_align.sh", *given, cwd=caller)[2:] == [
        *("--dataset_path", f"{caller}/mine.jsonl,raft:prompts,{caller}/more.jsonl"),
        *("--reward", f"length={caller}/rewards.py:f,x=1", "raft:helpful", "--judge", f"{caller}/rewards.py:g"),
        *("--discard_rule", "repetition,n=3", "--reward_contract", f"{caller}/more.jsonl"),
    ]


def test_values_before_the_first_flag_are_paths_of_the_caller(repository: Repository, tmp_path: Path) -> None:
    caller = tmp_path / "caller"
    caller.mkdir()
    (caller / "mine.txt").touch()
    words = repository.dry("run_diversity.sh", "mine.txt", "data/theirs.txt", "--json", cwd=caller)
    assert words == ["raft", "diversity", f"{caller}/mine.txt", "data/theirs.txt", "--json"]


def test_paths_are_unchanged_in_the_repository(repository: Repository) -> None:
    arguments = ["--dataset_path", "setup.py", "--output_dir", "output_models/x"]
    assert repository.dry("run_finetune.sh", *arguments)[2:] == arguments


# ---------------------------------------------------------------- the environment of the user


def activate(repository: Repository, name: str = "VIRTUAL_ENV") -> Path:
    """Activate a user environment with the fake as its Python."""
    del repository.env["RAFT_PYTHON"]
    prefix = repository.root.parent / "own"
    (prefix / "bin").mkdir(parents=True)
    shutil.copy(repository.python, prefix / "bin" / "python")
    repository.env[name] = str(prefix)
    # Without an active environment the scripts would find python3.14, so the fake replaces it too.
    shutil.copy(repository.python, repository.python.with_name("python3.14"))
    repository.env["PATH"] = f"{repository.python.parent}:{repository.env['PATH']}"
    return prefix


@pytest.mark.parametrize("name", ["VIRTUAL_ENV", "CONDA_PREFIX"])
def test_an_active_environment_is_used_unchanged(repository: Repository, name: str) -> None:
    activate(repository, name)
    result = repository.run("run_finetune.sh", "--model_name_or_path", "m", LACKING="")
    assert result.returncode == 0, result.stderr
    assert repository.record.exists()
    assert repository.done("pip") == []
    assert not repository.venv.exists()


def test_nothing_is_installed_into_an_active_environment(repository: Repository) -> None:
    prefix = activate(repository)
    result = repository.run("run_tests.sh", LACKING="peft>=0.18\ntorch>=2.6 (found 1.13)")
    assert result.returncode == 1
    assert "           peft>=0.18\n           torch>=2.6 (found 1.13)\n" in result.stderr
    assert f"{prefix}/bin/python -m pip install" in result.stderr
    assert f"-c '{repository.root}/constraints.txt' -e '{repository.root}[dev]'" in result.stderr
    assert repository.done() == []
    assert not repository.venv.exists()


def test_the_hint_for_an_active_environment_names_the_build_that_fits(repository: Repository) -> None:
    activate(repository)
    del repository.env["DS_ACCELERATOR"]
    shutil.copy(repository.python, repository.python.with_name("nvidia-smi"))
    path = f"{repository.python.parent}:{repository.env['PATH']}"
    result = repository.run("run_finetune.sh", PATH=path, LACKING="torch>=2.13", BUILD="torch==2.14.1+cu126")
    assert "-m pip install torch==2.14.1+cu126 -e " in result.stderr  # constraints.txt pins a newer torch


def test_an_active_environment_with_an_old_python_gets_no_advice_to_install(repository: Repository) -> None:
    activate(repository)
    result = repository.run("run_finetune.sh", LACKING="python>=3.14 (found 3.12.1)")
    assert result.returncode == 1
    assert "found 3.12.1" in result.stderr
    assert "pip install" not in result.stderr


def test_the_base_environment_of_conda_is_ignored(repository: Repository) -> None:
    activate(repository, "CONDA_PREFIX")
    assert repository.run("run_finetune.sh", CONDA_DEFAULT_ENV="base", LACKING="x").returncode == 0
    assert repository.venv.exists()
    assert repository.run("run_finetune.sh", CONDA_DEFAULT_ENV="mine", LACKING="x").returncode == 1


def test_an_interpreter_with_all_requirements_is_used(ready: Repository) -> None:
    assert ready.run("run_finetune.sh").returncode == 0
    assert not ready.venv.exists()


def test_a_missing_interpreter_is_refused(repository: Repository) -> None:
    result = repository.run("run_finetune.sh", RAFT_PYTHON="/no/python")
    assert result.returncode == 1
    assert "RAFT_PYTHON: got /no/python" in result.stderr


# ---------------------------------------------------------------- the managed environment


def installs(repository: Repository) -> list[str]:
    """The installations of the toolkit: one line per set-up."""
    return [line for line in repository.done("pip") if " -e " in line]


def test_the_first_run_sets_up_and_the_second_installs_nothing(repository: Repository) -> None:
    first = repository.run("run_finetune.sh")
    assert first.returncode == 0, first.stderr
    torch = re.search(r"^torch==(\S+)$", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    assert torch is not None
    assert repository.done("pip") == [
        f"pip -c constraints.txt torch=={torch.group(1)}+cpu",
        f"pip -c constraints.txt -e {repository.root}",
    ]
    assert "the environment is ready" in first.stderr
    second = repository.run("run_finetune.sh")
    assert len(repository.done("pip")) == 2
    assert second.stderr == ""
    assert len(installs(repository)) == 1


def test_with_an_accelerator_torch_comes_from_pypi(repository: Repository) -> None:
    del repository.env["DS_ACCELERATOR"]
    shutil.copy(repository.python, repository.python.with_name("nvidia-smi"))
    path = f"{repository.python.parent}:{repository.env['PATH']}"
    assert repository.run("run_finetune.sh", PATH=path).returncode == 0
    assert repository.done("pip") == [f"pip -c constraints.txt -e {repository.root}"]


@pytest.mark.parametrize("build", ["torch==2.14.1+cu126 --extra-index-url URL", "none"])
def test_torch_is_installed_in_the_build_that_fits_driver_and_card(repository: Repository, build: str) -> None:
    del repository.env["DS_ACCELERATOR"]
    shutil.copy(repository.python, repository.python.with_name("nvidia-smi"))
    result = repository.run("run_finetune.sh", PATH=f"{repository.python.parent}:{repository.env['PATH']}", BUILD=build)
    if build == "none":
        assert (result.returncode, repository.done("pip")) == (1, [])
        assert "RAFT_TORCH=cpu" in result.stderr
    else:
        assert repository.done("pip")[0] == f"pip {build}"
        assert f"pip install {build}" in result.stderr
        pins = (repository.venv / "constraints.txt").read_text()
        assert installs(repository) == [f"pip -c {repository.venv}/constraints.txt -e {repository.root}"]
        assert "\ntransformers==" in pins
        assert "\ntorch==" not in pins


def test_an_environment_with_an_old_python_is_recreated(repository: Repository) -> None:
    assert repository.run("run_finetune.sh").returncode == 0
    (repository.venv / "bin/python").write_text('#!/bin/sh\ncase "$*" in *version_info* | *check_env*) exit 1; esac\n')
    result = repository.run("run_finetune.sh")
    assert result.returncode == 0, result.stderr
    assert repository.done("venv")[-1] == f"venv --clear {repository.venv}"


@pytest.mark.parametrize(
    ("machine", "version", "refusal"),
    [("arm64", "14.0", ""), ("arm64", "13.7.1", "found macOS 13.7.1"), ("x86_64", "15.1", "is built for x86_64")],
)
def test_a_mac_without_a_torch_is_refused_before_pip(
    repository: Repository, machine: str, version: str, refusal: str
) -> None:
    for program, answer in (("uname", "Darwin"), ("sw_vers", version)):
        (fake := repository.python.with_name(program)).write_text(f"#!/bin/sh\necho {answer}\n")
        fake.chmod(0o755)
    path = f"{repository.python.parent}:{repository.env['PATH']}"
    result = repository.run("run_raft_align.sh", PATH=path, MACHINE=machine, DS_ACCELERATOR="")
    assert refusal in result.stderr
    assert (result.returncode, len(installs(repository))) == ((1, 0) if refusal else (0, 1))


def test_changed_requirements_are_installed(repository: Repository) -> None:
    repository.run("run_finetune.sh")
    for number, name in enumerate(("constraints.txt", "setup.py"), start=2):
        with open(repository.root / name, "a") as file:
            file.write("# newer\n")
        repository.run("run_finetune.sh")
        assert len(installs(repository)) == number, name
    assert len(repository.done("venv")) == 1  # into the existing environment


@pytest.mark.parametrize("loss", ["a library", "the toolkit"])
def test_packages_that_another_installer_has_removed_are_installed_again(repository: Repository, loss: str) -> None:
    repository.run("set_up.sh")
    if loss == "a library":
        (repository.venv / "bin/emptied").touch()
    else:
        (repository.venv / "bin/raft").unlink()
    assert repository.run("set_up.sh").returncode == 0
    assert len(installs(repository)) == 2


def test_a_complete_environment_of_uv_is_used_unchanged(repository: Repository) -> None:
    (repository.venv / "bin").mkdir(parents=True)
    (repository.venv / "pyvenv.cfg").write_text("uv = 0.14.0\n")
    shutil.copy(repository.python, repository.venv / "bin/python")
    (repository.venv / "bin/raft").touch()
    assert repository.run("run_finetune.sh").returncode == 0
    assert repository.done("pip") == []


@pytest.mark.parametrize("has_uv", [True, False])
def test_a_new_environment_gets_one_command_that_fits_it(repository: Repository, tmp_path: Path, has_uv: bool) -> None:
    (repository.root / "raft").symlink_to(ROOT / "raft")
    venv.create(prefix := tmp_path / "new", symlinks=True)  # without pip
    for program in ["nvidia-smi", *["uv"] * has_uv]:
        (prefix / "bin" / program).write_text("#!/bin/sh\necho 570.86.15, 8.9\n")
        (prefix / "bin" / program).chmod(0o755)
    for name in ("RAFT_PYTHON", "DS_ACCELERATOR", "PYTHONPATH"):
        repository.env.pop(name, None)
    path = f"{prefix}/bin:{os.defpath}"
    printed = repository.run("run_raft_align.sh", VIRTUAL_ENV=str(prefix), PATH=path).stderr
    assert "Traceback" not in printed
    assert "           peft>=" in printed
    installer = f"uv pip install --python {prefix}" if shutil.which("uv", path=path) else "python -m ensurepip && "
    assert re.search(rf"install them: .*{re.escape(installer)}.* torch==[\d.]+\+cu126 ", printed)


def test_extras_add_up(repository: Repository) -> None:
    repository.run("run_finetune.sh")
    repository.run("run_tests.sh")
    repository.run("run_tests.sh")
    repository.run("run_finetune.sh")
    assert [line.endswith("[dev]") for line in installs(repository)] == [False, True]
    (repository.root / "setup.py").write_text("# newer\n")
    repository.run("run_finetune.sh")
    assert installs(repository)[-1].endswith("[dev]")  # earlier extras are kept


def test_an_interrupted_set_up_restarts(repository: Repository) -> None:
    process = subprocess.Popen(
        repository.command("run_finetune.sh"),
        env=repository.env | {"PIP_WAITS_WHILE": str(repository.root)},
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        until(lambda: bool(repository.done("pip")))
    finally:
        os.killpg(process.pid, 9)
        process.wait()
    (repository.venv / "half").touch()
    result = repository.run("run_finetune.sh")
    assert result.returncode == 0, result.stderr
    assert "interrupted" in result.stderr
    assert not (repository.venv / "half").exists()
    assert repository.run("run_finetune.sh").stderr == ""


def test_a_failed_pip_is_reported_and_retried_in_the_next_run(repository: Repository) -> None:
    result = repository.run("run_finetune.sh", PIP_FAILS="1")
    assert result.returncode == 1
    assert "No matching distribution" in result.stderr
    assert "setup.log" in result.stderr
    assert "--extra-index-url" in repository.done("pip")[1]  # the CPU build of torch, from one index after the other
    assert "--extra-index-url" not in repository.done("pip")[2]
    assert not repository.record.exists()
    assert repository.run("run_finetune.sh").returncode == 0
    assert len(repository.done("venv")) == 1


def test_dead_interpreter_is_replaced(repository: Repository) -> None:
    repository.run("run_finetune.sh")
    (repository.venv / "bin" / "python").unlink()
    (repository.venv / "bin" / "python").symlink_to("/no/python")
    assert repository.run("run_finetune.sh").returncode == 0
    assert repository.done("venv")[1] == f"venv --clear {repository.venv}"


def test_a_directory_other_than_an_environment_is_unchanged(repository: Repository, tmp_path: Path) -> None:
    thesis = tmp_path / "thesis"
    thesis.mkdir()
    (thesis / "chapter").touch()
    result = repository.run("run_finetune.sh", RAFT_VENV=str(thesis))
    assert result.returncode == 1
    assert "is not a virtual environment" in result.stderr
    assert [path.name for path in thesis.iterdir()] == ["chapter"]


@pytest.mark.skipif(shutil.which("flock") is None, reason="simultaneous set-ups need flock")
def test_simultaneous_set_ups_install_once(repository: Repository, tmp_path: Path) -> None:
    busy, errors = tmp_path / "busy", tmp_path / "errors"
    busy.touch()
    command, env = repository.command("run_finetune.sh"), repository.env | {"PIP_WAITS_WHILE": str(busy)}
    with errors.open("a") as file:
        both = [subprocess.Popen(command, env=env, stderr=file) for _ in range(2)]
    try:
        until(lambda: "waiting for another script" in errors.read_text())
    finally:
        busy.unlink()
    assert [process.wait(60) for process in both] == [0, 0], errors.read_text()
    assert len(installs(repository)) == 1


def until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


# ---------------------------------------------------------------- the test command

PYTEST = f"pytest --numprocesses {min(4, os.sysconf('SC_NPROCESSORS_ONLN'))} --dist loadfile"


def test_run_tests_passes_arguments_to_pytest(ready: Repository) -> None:
    result = ready.run("run_tests.sh", "-k", "engine or data")
    assert result.returncode == 0, result.stderr
    ruff, *others = ready.done()
    assert ruff == "ruff check --no-cache ."
    assert sorted(others) == ["mypy", f"{PYTEST} -k engine or data"], "in parallel"
    assert re.findall(r"\[raft\] (\w+): passed in \d+ s", result.stderr) == ["ruff", "pytest", "mypy"]


@pytest.mark.parametrize("stage", ["ruff", "mypy", "pytest"])
def test_run_tests_fails_if_a_stage_fails_but_runs_the_others(ready: Repository, stage: str) -> None:
    result = ready.run("run_tests.sh", FAILING=stage)
    assert result.returncode == 1
    assert f"{stage}: FAILED (exit code 1)" in result.stderr
    assert result.stderr.endswith(f"failed: {stage}\n")
    assert sorted(ready.done()) == ["mypy", f"{PYTEST} @tests/quick.txt", "ruff check --no-cache ."]


@pytest.mark.parametrize(("module", "stage"), [("mypy", "mypy"), ("tests.installed", "installed")])
def test_ci_runs_the_test_command(repository: Repository, tmp_path: Path, module: str, stage: str) -> None:
    shutil.copytree(ROOT / ".ci", repository.root / ".ci")
    command = ["bash", str(repository.root / ".ci" / "run")]
    shutil.copy(repository.python, repository.python.with_name("chromedriver"))  # otherwise CI would install Chromium
    env = repository.env | {"FAILING": module, "PATH": f"{repository.python.parent}:{repository.env['PATH']}"}
    result = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, env=env, check=False)
    assert result.returncode == 1
    assert result.stderr.endswith(f"failed: {stage}\n")
    assert sorted(repository.done()[-4:]) == ["mypy", PYTEST, "ruff check --no-cache .", "tests.installed"]


# ---------------------------------------------------------------- DeepSpeed settings


@pytest.mark.parametrize("path", sorted((ROOT / "scripts" / "deepspeed").glob("*.json")), ids=lambda path: path.stem)
def test_zero_settings(path: Path) -> None:
    settings = json.loads(path.read_text())
    assert set(settings) == {"zero_optimization"}  # batch size, precision and clipping come from flags
    zero = settings["zero_optimization"]
    assert zero["stage"] == int(path.stem[4])
    assert ("offload_optimizer" in zero) == path.stem.endswith("_offload")
    assert ("offload_param" in zero) == (path.stem == "zero3_offload")
    config = pytest.importorskip("deepspeed.runtime.zero.config")
    assert config.DeepSpeedZeroConfig(**zero).stage == zero["stage"]
    with pytest.raises(ValueError, match="no_such_key"):
        config.DeepSpeedZeroConfig(**zero, no_such_key=1)  # DeepSpeed rejects unknown keys


def test_a_gpu_node_names_the_command_that_mends_torch_for_cpus(repository):
    assert repository.run("run_finetune.sh").returncode == 0  # on a login node
    site = repository.venv / "lib/python3.14/site-packages"
    (site / "torch-2.13.0+cpu.dist-info").mkdir(parents=True)
    shutil.copy(repository.python, repository.python.with_name("nvidia-smi"))
    node = {"PATH": f"{repository.python.parent}:{repository.env['PATH']}", "DS_ACCELERATOR": ""}
    assert repository.run("run_finetune.sh", RAFT_TORCH="cpu", **node).returncode == 0
    repository.log.unlink()
    refused = repository.run("run_finetune.sh", **node)
    assert (refused.returncode, repository.done()) == (1, [])
    subprocess.run(["bash", "-c", re.search(r"env RAFT.*", refused.stderr)[0]], env=repository.env, check=True)
    assert [line.split()[0] for line in repository.done()] == ["uninstall", "pip"]
    (site / "torch-2.13.0.dist-info").mkdir()
    assert repository.run("run_finetune.sh", **node).returncode == 0
    (repository.root / "setup.py").write_text("# newer\n")
    assert repository.run("run_finetune.sh").returncode == 0  # an update on the login node keeps that build
    assert "+cpu" not in repository.log.read_text()


def test_a_login_node_replaces_torch_by_the_build_for_old_drivers(repository):
    assert repository.run("run_finetune.sh").returncode == 0
    (repository.venv / "lib/python3.14/site-packages/torch-2.16.0.dist-info").mkdir(parents=True)
    repository.log.unlink()
    refused = repository.run("run_finetune.sh", RAFT_TORCH="cu126")
    assert (refused.returncode, repository.done()) == (1, [])
    assert "set_up.sh cu126" in refused.stderr
    assert repository.run("set_up.sh", "cu126", BUILD="torch==2.14.1+cu126").returncode == 0
    assert repository.done()[:2] == ["uninstall --yes torch", "pip torch==2.14.1+cu126"]
    assert repository.run("run_finetune.sh", RAFT_TORCH="cu126").returncode == 0
    repository.log.unlink()
    assert repository.run("set_up.sh", "gpu", BUILD="torch==2.14.1+cu126").returncode == 0  # on a node that needs it
    assert repository.run("set_up.sh", "gpu").returncode == 0
    assert [line.split()[0] for line in repository.done()] == ["uninstall", "pip"]
