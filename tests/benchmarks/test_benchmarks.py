"""Every benchmark runs with tiny models and small numbers, and writes its documented results.

The commands are those of the manual's pages (see tests/docs/test_docs_run.py), plus the first command of each other
benchmark in benchmarks/README.md. Their speed does not matter here.
"""

from __future__ import annotations

import ast
import importlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from transformers import AutoModelForSequenceClassification, LlamaConfig, LlamaForCausalLM

from benchmarks import phases
from benchmarks.checks import drift_watch
from benchmarks.common import Measurement, Work, load_tokenizer, prompt_batches
from benchmarks.speed import gpu, iteration, plain_loop
from benchmarks.tasks import sentiment_report
from raft.core.argument import with_settings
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


def test_the_plain_loop_keeps_responses_up_to_eos(work: Work) -> None:
    loop = plain_loop.build_plain(work, "bf16")
    eos = loop.tokenizer.eos_token_id
    ends = [[5, eos, eos, eos], [5, 6, 7, eos], [5, 6, 7, 8], [eos, 5, 6, 7]]

    def generate(input_ids: torch.Tensor, **options: object) -> torch.Tensor:
        return torch.cat([input_ids.repeat_interleave(2, 0), torch.tensor(ends)], 1)

    loop.policy = SimpleNamespace(eval=lambda: None, generate=generate)
    messages = [[{"role": "user", "content": text}] for text in ("hi", "a longer one")]
    samples = plain_loop.plain_sample(loop, messages)
    width = samples.prompt_width
    assert samples.mask[:, width:].tolist() == [[1, 1, 0, 0], [1, 1, 1, 1], [1, 1, 1, 1], [1, 0, 0, 0]]
    lengths = [len(loop.tokenizer.apply_chat_template(m, add_generation_prompt=True).input_ids) for m in messages]
    assert samples.mask[:, :width].sum(1).tolist() == [lengths[0]] * 2 + [lengths[1]] * 2
    assert samples.mask[:2, 0].tolist() == [0, 0]  # left padding


def test_the_plain_loop_trains_only_on_responses_up_to_eos(work: Work) -> None:
    loop = plain_loop.build_plain(work, "autocast")
    eos = loop.tokenizer.eos_token_id
    tokens = torch.tensor([[7, 8, 9, eos, 20], [7, 8, 9, 10, 11]])
    mask = torch.tensor([[0, 1, 1, 1, 0], [1, 1, 1, 1, 1]])
    with torch.no_grad(), torch.autocast("cpu", torch.bfloat16):
        logits = loop.policy(input_ids=tokens, attention_mask=mask).logits.float()
    logprobs = logits.log_softmax(-1)
    targets = [logprobs[0, 1, 9], logprobs[0, 2, eos], logprobs[1, 1, 9], logprobs[1, 2, 10], logprobs[1, 3, 11]]
    before = loop.policy.get_input_embeddings().weight.detach().clone()
    loss = plain_loop.plain_train(loop, plain_loop.Samples(tokens, mask, prompt_width=2), torch.tensor([0, 1]))
    assert loss == pytest.approx(-float(sum(targets)) / 5, rel=1e-5)
    assert not torch.equal(before, loop.policy.get_input_embeddings().weight)


def test_every_peer_gets_the_same_prompts_as_raft(work: Work) -> None:
    from raft.rollout.prompts import draw_prompts

    batches = prompt_batches(work, load_tokenizer(work.model_name_or_path))
    assert [len(batch) for batch in batches] == [3, 3, 3]
    texts = [messages[0]["content"] for batch in batches for messages in batch]
    rows = Path(work.dataset_path).read_text().splitlines()
    drawn = draw_prompts(len(rows), seed=work.seed, cursor=0, count=9)
    assert all(f'"prompt": "{text}"' in rows[i] for text, i in zip(texts, drawn, strict=True))


def test_samples_of_different_widths_in_one_tensor() -> None:
    short = plain_loop.Samples(torch.tensor([[1, 9, 8]]), torch.tensor([[1, 1, 1]]), prompt_width=1)
    long = plain_loop.Samples(torch.tensor([[2, 3, 7]]), torch.tensor([[1, 1, 1]]), prompt_width=2)
    both = plain_loop.stack([short, long], 0)
    assert both.tokens.tolist() == [[0, 1, 9, 8], [2, 3, 7, 0]]
    assert both.mask.tolist() == [[0, 1, 1, 1], [1, 1, 1, 0]]
    assert both.prompt_width == 2


def test_best_of_each_prompt() -> None:
    scores = torch.tensor([1.0, 3.0, 2.0, 9.0, 8.0, 7.0, 0.0, 0.5, 0.25])
    assert plain_loop.best_of_each(scores, 3).tolist() == [1, 3, 7]


def test_the_ratio_compares_medians_with_the_fastest_form() -> None:
    measured = {"raft": measurement(2.0, 4.0, 90.0), "trl bf16": measurement(9.0), "trl autocast": measurement(8.0)}
    assert iteration.ratios(measured) == {"trl": 2.0}
    table = iteration.describe(measured, {"plain": "no time"})
    assert "trl takes 2.00 times as long as raft" in table
    assert "plain: skipped, no time" in table


def test_without_trl_it_is_skipped_with_a_hint_how_to_install_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(iteration.util, "find_spec", lambda name: None)
    monkeypatch.setattr(iteration, "measure_apart", lambda *arguments: measurement(2.0))
    measuring = {"peers": ["trl"], "results_dir": str(tmp_path), "label": "here"}
    config = with_settings(iteration.BenchmarkConfig(), measuring=measuring)
    result: dict[str, Any] = iteration.main(config)
    assert list(result["peers"]) == ["raft"]
    assert "bash benchmarks/speed/peers.sh" in capsys.readouterr().out
    written = (tmp_path / "iteration-here.json").read_text()
    assert str(Path.home()) not in written
    assert result["work"]["model_name_or_path"] == "SmolLM2-135M-Instruct"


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
    "families.py": "test_families_speed.py",
    "false_gains.py": "../reports/test_offline_verdict.py",
    "verdicts.py": "../reports/test_costs.py",
}
NOT_RUN = {
    "peers.sh": "it installs TRL from the Internet",
    "stages.py": "it needs TRL, a real model and public dialogues",
    "bfcl_agreement.py": "it reads files of two public repositories",
    "dpo.sh": "three full runs of commands that docs/dpo.md has",
    "teacher.py": "a tiny teacher writes no correct query to train on",
    "variety.py": "its tasks name real models and public data",
    "anchor.py": "its tasks name real models and public data",
    "rates.py": "its tasks name real models and public data",
    "update_rates.py": "its tasks name real models and public data",
    "reward_head.py": "its tasks name real models and public data",
    "spoiled.py": "its tasks name real models and public data",
    "reward_loading.py": "it writes a model of 2 GB",
    "paper.py": "it trains for hours on public data",
    "overhead.py": "it needs a real tokenizer and public dialogues",
    "soak.py": "it needs bubblewrap, and minutes to teach a model its episode",
    "guards.py": "it reads files of four public repositories",
    "tricks.py": "a tiny model learns neither the tricks nor a correct response",
}
README = BENCHMARKS / "README.md"
FILES = {path.name: path for pattern in ("*.py", "*/*.py", "*/*.sh") for path in BENCHMARKS.glob(pattern)}
"""Scripts and modules by name. A script in a group replaces the file that forwards to it."""


def commands() -> list[Printed]:
    """All of the documentation, and for benchmarks that it does not run, the first one in benchmarks/README.md."""
    found = [one for one in documented.printed() if is_run_here(one)]
    seen = {benchmark_of(one.text) for one in found}
    for one in documented.printed_in(README):
        if is_run_here(one) and (name := benchmark_of(one.text)) not in seen:
            found.append(one)
            seen.add(name)
    return found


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
    pages = [*documented.printed(), *documented.printed_in(README)]
    lines = {one.text: name for one in pages if (name := benchmark_of(one.text)) and name.endswith(".py")}
    assert len(lines) > 15
    of_raft = (BENCHMARKS.parent / "raft/api/keywords.py").read_text(encoding="utf-8")
    for line, name in lines.items():
        source = FILES[name].read_text(encoding="utf-8")
        source += "".join(FILES[other].read_text(encoding="utf-8") for other in imports(FILES[name]))
        for word in shlex.split(line):
            known = source + of_raft if " " in word else source  # the name of a run has flags for raft
            for flag in re.findall(r"--(?:no_)?(\w+)", word):
                assert flag == "help" or re.search(rf"^    {flag}: |\"--{flag}\"", known, re.M), f"{line}: --{flag}"


def test_the_released_commands_that_measure_a_gpu_still_work(tmp_path: Path) -> None:
    def output(*command: str | Path) -> str:
        environment = os.environ | {"PYTHON": "echo", "SMALL": "1", "RUN": str(tmp_path)}  # gpu.sh only prints
        return subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)

    assert "--results_file" in output(sys.executable, BENCHMARKS / "gpu.py", "--help")
    assert output("bash", BENCHMARKS / "gpu.sh").startswith("benchmarks/speed/gpu.py --parts")


@pytest.mark.parametrize("place", [*phases.PHASES, *phases.ITERATION], ids=".".join)
def test_every_phase_starts_with_an_existing_function(place: tuple[str, str, str]) -> None:
    module, owner, name = place
    found = importlib.import_module(module)
    assert callable(getattr(getattr(found, owner) if owner else found, name))


SMALLER = [
    ("speed/counts.py", "MICRO_BATCH = 1024,", "MICRO_BATCH = 256,"),
    ("speed/long_run.py", "NUM_WORDS = 30_000", "NUM_WORDS = 1000"),
    ("speed/plan.py", '"num_hidden_layers": 10', '"num_hidden_layers": 2'),
    ("speed/waiting.py", "--output_max_length 24", "--output_max_length 2"),
    ("tasks/sentiment.py", "TOP_K = 64, 48,", "TOP_K = 16, 16,"),
    ("tasks/sql.py", "MAX_TOKENS = 40", "MAX_TOKENS = 4"),
    ("tasks/summaries.py", "MAX_TOKENS = 40, 64", "MAX_TOKENS = 40, 4"),
]
"""Sizes that no flag sets: the file, its text, and the text in the copy."""
NO_REPORTS = """
import raft.reports.model_card as card, raft.reports.page.page as page
page.write_page = card.write_card = lambda *arguments: None
"""
ONE_PROCESS = """
import pathlib, sys
sys.path.insert(0, str(pathlib.Path.cwd()))
import benchmarks.common
def as_if_in_own_process(*call):
    import pickle
    function, *arguments = pickle.loads(pickle.dumps(call))
    return pickle.loads(pickle.dumps(function(*arguments)))
benchmarks.common.in_own_process = as_if_in_own_process
"""
"""Code that spares a benchmark of what is learned its many processes. Those of speed and memory keep them."""


def tiny(program: str, arguments: list[str]) -> list[str]:
    """Also omit best/ and the checks after SFT, which no benchmark reads."""
    flags = {"skip": ["best", "checks"]} if program == "raft sft" else {}
    return with_flags(documented.tiny(program, arguments), flags)


def code_before(program: str, arguments: list[str]) -> str:
    """Code that omits what a program does not measure."""
    code = documented.NO_CURVES
    if program not in ("long_run.py", "fuzz.py"):  # these test the report
        code += NO_REPORTS
    if (BENCHMARKS / "tasks" / program).is_file():
        code += ONE_PROCESS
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
    labels = {"num_labels": 3, "id2label": dict(enumerate(("contradiction", "entailment", "neutral")))}
    shutil.copytree(tiny_model, judge := shell.root / "cross-encoder/nli-deberta-v3-xsmall")  # of summaries.py
    AutoModelForSequenceClassification.from_config(LlamaConfig.from_pretrained(judge, **labels)).save_pretrained(judge)
    (shell.root / "imdb").mkdir()  # of sentiment.py
    for split in ("train", "test"):
        rows = [json.dumps({"text": f"Film {i} is good.<br />" + "It rains in it. " * 40}) for i in range(12)]
        (shell.root / f"imdb/{split}.jsonl").write_text("\n".join(rows))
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
    assert {name.split()[0] for name in written["peers"]} == {"raft", "plain", "old"} | installed("trl")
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
    assert "plain takes" in output


def installed(package: str) -> set[str]:
    return {package} if iteration.missing(package) is None else set()


def test_gpu_measures_every_part_even_without_a_gpu(session: Session) -> None:
    written = session.written("gpu.json")
    found = [(row["part"], row.get("backend")) for row in written["rows"]]
    assert found == [("sampling", "growing"), ("sampling", "generate"), ("scoring", None), ("sft", None)]
    assert min(written["limits"].values()) > 0
    for row in written["rows"]:
        assert row["seconds"] > 0
    sampled = written["rows"][0]
    assert sampled["tokens_per_second"] == pytest.approx(8 * 8 / sampled["seconds"])
    assert re.search(r"\| tiny \| backends native \| 8 \| \S+ tokens .*\n.*backends vllm", session.output("gpu.sh"))
    assert session.written("gpu_run_summary.json")["num_iterations"] == 1


def test_sentiment_is_compared_with_the_model_after_sft(session: Session) -> None:
    measured = session.written("sentiment.json")["runs"]
    assert [run["kl"] for run in measured["after SFT"]] == [0]
    assert all(runs[0]["kl"] > 0 for name, runs in measured.items() if name != "after SFT")
    start = [{"sentiment": [0.2, 0.6], "perplexity": 40, "kl": 0}, {"sentiment": [0.4, 0.8], "perplexity": 40, "kl": 0}]
    found = sentiment_report.point([{"sentiment": [0.7, 0.9], "perplexity": 50, "kl": 3}], start)
    assert (found.gain, found.rise, found.kl) == pytest.approx((0.3, 25, 3))


def test_a_plan_is_compared_with_its_run(session: Session) -> None:
    (setting,) = session.written("plan-*")["settings"].values()
    for kind in ("peak", "disk"):
        ratio = setting["estimated"][kind] / setting["measured"][kind]
        assert setting["estimated / measured"][kind] == pytest.approx(ratio)
    # Not the peak: here a command is a fork of a process that has imported the libraries, which are most of it.
    models = setting["estimated"]["disk"] - (5 << 20)  # for reports, of which this run writes hardly any
    assert 0.9 < models / setting["measured"]["disk"] / 2 < 1.1  # random weights need no exact/


def test_the_drift_watch_is_simulated_for_every_case(session: Session) -> None:
    written = session.written("drift_watch.json")
    cases = [one["case"] for one in written["summary"]]
    assert set(cases) == {*drift_watch.CLEAN, *drift_watch.PLANTS}
    assert all(one["num_runs"] == 1 for one in written["summary"])
    assert len(written["runs"]) == len(cases)
    output = session.output("drift_watch.py --likings")
    assert re.match(r"case +b\*k +liking +reported in time +delay +share +runs with a false alarm", output)


def test_real_runs_with_and_without_a_discard_rule(session: Session) -> None:
    output = session.output("drift_watch.sh")
    for run in ("without_rule", "with_rule"):
        assert re.search(rf"^{run} +0001 +[\d.]+% +[\d.]+% +[\d.]+ +-?[\d.]+$", output, re.M)
        assert (session.root / f"benchmarks/results/drift_watch/{run}-metrics.jsonl").stat().st_size


def test_invalid_input_is_counted_by_target(session: Session) -> None:
    written = session.written("fuzz.json")
    assert written["violations"] == 0
    assert "pairs" in [one["name"] for one in written["targets"]]
    output = session.output("python benchmarks/checks/fuzz.py")
    assert re.search(r"target +cases +accepted +refused +violations +seconds", output)
    assert all(re.search(rf"^{name} ", output, re.M) for name in ("pairs", "config files", "raft plot", "all"))
