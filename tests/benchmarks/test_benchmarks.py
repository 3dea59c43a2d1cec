"""Every benchmark runs with tiny models and small numbers, and writes its documented results.

The commands are those of the manual's pages (see tests/docs/test_docs_run.py). Their speed does not matter here.
"""

import ast
import importlib
import json
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from benchmarks import phases
from benchmarks.common import Measurement, Work, load_tokenizer, prompt_batches
from benchmarks.speed import gpu, iteration
from benchmarks.speed.sampling import Job, time_raft
from raft.cli.arguments import from_dict
from tests import documented
from tests.documented import BENCHMARKS, Printed, benchmark_of
from tests.shell import Result, Shell, furnish, with_flags

pytestmark = pytest.mark.benchmarks


@pytest.fixture
def work(tiny_model: str, tiny_reward_model: str, prompts: str) -> Work:
    return Work(
        model_name_or_path=tiny_model,
        reward_model_or_path=tiny_reward_model,
        dataset_path=prompts,
        num_prompts=3,
        num_samples_per_prompt=2,
        output_max_length=5,
        iterations=2,
        num_eval_prompts=2,
    )


def measurement(*totals: float) -> Measurement:
    laps = [{"sampling": 1.0, "total": total} for total in totals]
    return Measurement(laps, warm_up=laps[0], response_tokens=[4.0], peak_rss_mib=100.0, num_threads=1)


def test_every_peer_gets_the_same_prompts_as_raft(work: Work) -> None:
    from raft.rollout.prompts import draw_prompts

    batches = prompt_batches(work, load_tokenizer(work.model_name_or_path))
    assert [len(batch) for batch in batches] == [3, 3, 3]
    texts = [messages[0]["content"] for batch in batches for messages in batch]
    rows = Path(work.dataset_path).read_text().splitlines()
    drawn = draw_prompts(len(rows), seed=work.seed, cursor=0, count=9)
    assert all(f'"prompt": "{text}"' in rows[i] for text, i in zip(texts, drawn, strict=True))


def test_the_ratio_compares_medians_with_the_fastest_form() -> None:
    measured = {"raft": measurement(2.0, 4.0, 90.0), "trl bf16": measurement(9.0), "trl autocast": measurement(8.0)}
    assert iteration.ratios(measured) == {"trl": 2.0}
    table = iteration.describe(measured, {"other": "no time"})
    assert "trl takes 2.00 times as long as raft" in table
    assert "other: skipped, no time" in table


def test_without_trl_it_is_skipped_with_a_hint_how_to_install_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(iteration.util, "find_spec", lambda name: None)
    monkeypatch.setattr(iteration, "measure_apart", lambda *arguments: measurement(2.0))
    measuring = {"peers": ["trl"], "results_dir": str(tmp_path), "label": "here"}
    config = from_dict(iteration.BenchmarkConfig, measuring)
    result: dict[str, Any] = iteration.main(config)
    assert list(result["peers"]) == ["raft"]
    assert "bash benchmarks/speed/peers.sh" in capsys.readouterr().out
    written = (tmp_path / "iteration-here.json").read_text()
    assert str(Path.home()) not in written
    assert result["work"]["model_name_or_path"] == "SmolLM2-135M-Instruct"


def test_every_timed_response_has_the_same_length(tiny_model: str) -> None:
    prompts = [[{"role": "user", "content": text}] for text in ("a fox", "the dog")]
    _, num_tokens = time_raft(Job(tiny_model, prompts, length=5))
    assert num_tokens == 2 * 4 * 5


def test_the_bound_of_sampling_by_hand() -> None:
    """A model of one layer: a step reads 2 bytes per weight, and 2 x 3 columns of 4 values per row."""
    config = LlamaConfig(
        vocab_size=10, hidden_size=8, intermediate_size=4, num_hidden_layers=1, num_attention_heads=2,
        num_key_value_heads=1, tie_word_embeddings=True,
    )  # fmt: skip
    model = LlamaForCausalLM(config).to(torch.bfloat16)
    weights = 10 * 8 + 2 * 8 * 8 + 2 * 8 * 4 + 3 * 8 * 4 + 3 * 8  # embedding, q and o, k and v, MLP, norms
    assert gpu.matrix_parameters(model) == weights
    measuring = gpu.Measuring(prompt_tokens=2, output_max_length=2)
    limit = {"bytes_per_second": 1000.0, "bf16_flops_per_second": 1e12}
    seconds = (2 * weights + 5 * 3 * 2 * 4 * 2) / 1000
    assert gpu.sampling_bound(model, 5, measuring, limit) == pytest.approx(5 / seconds)
    slow = {"bytes_per_second": 1e12, "bf16_flops_per_second": 1000.0}
    assert gpu.sampling_bound(model, 5, measuring, slow) == pytest.approx(5 / (2 * weights * 5 / 1000))


# ---------------------------------------------------------------- the commands of the documentation

RUN_ELSEWHERE = {
    "kill_test.py": "../runs/test_kill.py",
    "compare_commits.py": "test_compare_commits.py",
    "__main__.py": "test_scoreboard.py",
    "wikisql_data.py": "test_wikisql_data.py",
    "e2e.py": "test_e2e.py",
    "sampling.py": "test_benchmarks.py",
    "false_gains.py": "../evaluation/test_offline_verdict.py",
}
NOT_RUN = {
    "peers.sh": "it installs TRL from the Internet",
    "stages.py": "it needs TRL, a real model and public dialogues",
    "bfcl_agreement.py": "it reads files of two public repositories",
    "parser_agreement.py": "it needs vLLM and llama-server",
    "paper.py": "it trains for hours on public data",
    "second_round.py": "it trains real models on public data",
    "guards.py": "it reads files of four public repositories",
}
FILES = {path.name: path for pattern in ("*.py", "*/*.py", "*/*.sh") for path in BENCHMARKS.glob(pattern)}
"""Scripts and modules by name. A script in a group replaces the file that forwards to it."""


def commands() -> list[Printed]:
    return [one for one in documented.printed() if is_run_here(one)]


def is_run_here(printed: Printed) -> bool:
    return printed.is_benchmark and not printed.is_excluded and benchmark_of(printed.text) not in RUN_ELSEWHERE


def has_main(path: Path) -> bool:
    return path.suffix == ".sh" or '__name__ == "__main__"' in path.read_text(encoding="utf-8")


def imports(path: Path) -> set[str]:
    """The benchmark modules that a file imports."""
    found: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.ImportFrom) and node.module and node.module.partition(".")[0] == "benchmarks":
            is_folder = (BENCHMARKS.parent / node.module.replace(".", "/")).is_dir()
            names = [alias.name for alias in node.names] if is_folder else [node.module.rpartition(".")[2]]
            found |= {f"{name}.py" for name in names}
    return found


def test_every_file_is_run_here_or_imported_by_a_file_that_is() -> None:
    run = {benchmark_of(one.text) for one in commands()} | set(RUN_ELSEWHERE) | set(NOT_RUN)
    assert {name for name, path in FILES.items() if has_main(path)} == run
    reached, todo = {*run, "rewards.py"}, {name for name in run if name and name.endswith(".py")}
    while todo:  # only configs name rewards.py
        todo = imports(FILES[todo.pop()]) - reached | todo
        reached |= todo
    assert reached == set(FILES), f"no command uses {set(FILES) - reached}"


def test_other_tests_cover_the_benchmarks_that_are_not_run_here() -> None:
    for benchmark, test in RUN_ELSEWHERE.items():
        module = f"benchmarks.{FILES[benchmark].parent.name}.{Path(benchmark).stem}"
        assert module in (Path(__file__).parent / test).read_text(encoding="utf-8")


def test_every_flag_of_a_printed_command_exists() -> None:
    lines = {
        one.text: name for one in documented.printed() if (name := benchmark_of(one.text)) and name.endswith(".py")
    }
    assert len(lines) > 10
    of_raft = (BENCHMARKS.parent / "raft/cli/api_keywords.py").read_text(encoding="utf-8")
    for line, name in lines.items():
        source = FILES[name].read_text(encoding="utf-8")
        source += "".join(FILES[other].read_text(encoding="utf-8") for other in imports(FILES[name]))
        for word in shlex.split(line):
            known = source + of_raft if " " in word else source  # the name of a run has flags for raft
            for flag in re.findall(r"--(?:no_)?(\w+)", word):
                assert flag == "help" or re.search(rf"^    {flag}: |\"--{flag}\"", known, re.M), f"{line}: --{flag}"


@pytest.mark.parametrize("place", [*phases.PHASES, *phases.ITERATION], ids=".".join)
def test_every_phase_starts_with_an_existing_function(place: tuple[str, str, str]) -> None:
    module, owner, name = place
    found = importlib.import_module(module)
    assert callable(getattr(getattr(found, owner) if owner else found, name))


SMALLER = [
    ("speed/counts.py", "MICRO_BATCH = 1024,", "MICRO_BATCH = 256,"),
    ("speed/host.py", "Shape(16, 28,", "Shape(16, 1,"),
    ("speed/host.py", "default=1024", "default=16"),
    ("speed/plan.py", '"num_hidden_layers": 10', '"num_hidden_layers": 2'),
]
"""Sizes that no flag sets: the file, its text, and the text in the copy."""
NO_REPORTS = """
import raft.evaluation.model_card as card, raft.evaluation.page.page as page
page.write_page = card.write_card = lambda *arguments: None
"""


def tiny(program: str, arguments: list[str]) -> list[str]:
    """Also omit best/ and the checks after SFT, which no benchmark reads."""
    flags = {"skip": ["best", "checks"]} if program == "raft sft" else {}
    return with_flags(documented.tiny(program, arguments), flags)


def code_before(program: str, arguments: list[str]) -> str:
    """Code that omits what a program does not measure."""
    code = documented.NO_CURVES
    if program != "fuzz.py":  # it tests the report
        code += NO_REPORTS
    return code


@dataclass
class Session:
    """A copy of the repository in which all commands have run, and their results."""

    root: Path
    results: dict[Printed, Result]

    def written(self, benchmark: str) -> Any:
        """The JSON that a benchmark has written to benchmarks/results."""
        (path,) = (self.root / "benchmarks/results").glob(benchmark)
        return json.loads(path.read_text())

    def output(self, part: str) -> str:
        """The output of the first command that contains this text."""
        return next(result.output for one, result in self.results.items() if part in one.text)


@pytest.fixture(scope="module")
def session(
    tmp_path_factory: pytest.TempPathFactory, tiny_model: str, preferences: str, conversations: str, prompts: str
) -> Iterator[Session]:
    shell = Shell(tmp_path_factory.mktemp("benchmarks"))
    furnish(shell, tiny_model, preferences, conversations, prompts)
    for name, large, small in SMALLER:
        file = shell.root / "benchmarks" / name
        assert large in file.read_text(), name
        file.write_text(file.read_text().replace(large, small))
    shell.adapt, shell.before = tiny, code_before
    yield Session(
        shell.root, {one: shell.run("SMALL=1 " * ("gpu.sh" in one.text) + one.text, timeout=300) for one in commands()}
    )
    shell.close()


@pytest.mark.parametrize("printed", commands(), ids=lambda one: f"{one.where}: {one.text[:70]}")
def test_every_printed_command_runs(session: Session, printed: Printed) -> None:
    result = session.results[printed]
    assert result.code == 0, f"{printed.text}\n{result.output[-1500:]}\n{result.errors[-3000:]}"


# ---------------------------------------------------------------- their results


def test_every_machine_and_version_is_named(session: Session) -> None:
    for benchmark in ("iteration-*", "plan-*"):
        written = session.written(benchmark)
        assert written["machine"]["cpu"]
        assert written["machine"]["num_cores"] >= 1
        assert {"torch", "transformers"} <= set(written["packages"])
        assert str(session.root) not in json.dumps(written)  # no path of this machine


def test_an_iteration_of_every_peer_is_measured(session: Session) -> None:
    written = session.written("iteration-*-cores.json")
    assert written["work"]["model_name_or_path"] == "SmolLM2-135M-Instruct"
    assert {name.split()[0] for name in written["peers"]} == {"raft"} | installed("trl")
    for measured in written["peers"].values():
        assert len(measured["iterations"]) == len(measured["response_tokens"]) == 1
        for lap in measured["iterations"]:
            seconds = [lap[phase] for phase in iteration.PHASES]
            assert min(seconds) > 0
            assert sum(seconds) <= lap["total"]
        assert all(1 <= length <= 4 for length in measured["response_tokens"])
        assert measured["peak_rss_mib"] > 100  # torch alone needs more
    ours = written["peers"]["raft"]
    assert {"loading", "evaluation", "checkpoints", "saving"} <= set(ours["apart"])
    assert not set(ours["apart"]) & set(ours["iterations"][0])
    assert ours["iterations"][0]["total"] < 60
    output = session.output("benchmarks/speed/iteration.py")
    assert re.search(r"sampling +scoring +training +other +total +min-max +ratio +tokens +peak MiB", output)


def installed(package: str) -> set[str]:
    return {package} if iteration.missing(package) is None else set()


def test_gpu_measures_every_part_even_without_a_gpu(session: Session) -> None:
    written = session.written("gpu.json")
    found = [(row["part"], row.get("backend")) for row in written["rows"]]
    assert found == [("sampling", "raft"), ("sampling", "generate"), ("scoring", None), ("sft", None)]
    assert min(written["limits"].values()) > 0
    for row in written["rows"]:
        assert row["seconds"] > 0
    sampled = written["rows"][0]
    assert sampled["tokens_per_second"] == pytest.approx(8 * 8 / sampled["seconds"])
    assert re.search(r"\| tiny \| backends native \| 8 \| \S+ tokens .*\n.*backends vllm", session.output("gpu.sh"))
    assert session.written("gpu_run_summary.json")["num_iterations"] == 1


def test_a_plan_is_compared_with_its_run(session: Session) -> None:
    (setting,) = session.written("plan-*")["settings"].values()
    for kind in ("peak", "disk"):
        ratio = setting["estimated"][kind] / setting["measured"][kind]
        assert setting["estimated / measured"][kind] == pytest.approx(ratio)
    # Not the peak: here a command is a fork of a process that has imported the libraries, which are most of it.
    models = setting["estimated"]["disk"] - (5 << 20)  # for reports, of which this run writes hardly any
    assert 0.9 < models / setting["measured"]["disk"] / 2 < 1.1  # random weights need no exact/


def test_invalid_input_is_counted_by_target(session: Session) -> None:
    written = session.written("fuzz.json")
    assert written["violations"] == 0
    assert "pairs" in [one["name"] for one in written["targets"]]
    output = session.output("python benchmarks/checks/fuzz.py")
    assert re.search(r"target +cases +accepted +refused +violations +seconds", output)
    assert all(re.search(rf"^{name} ", output, re.M) for name in ("pairs", "config files", "raft plot", "all"))
