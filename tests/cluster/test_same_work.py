"""Every command on several processes compares what decides its result, and accepts copies under other paths."""

import json
import os
import re
import shutil
import threading
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from raft.algorithms.loop import rank_checks
from raft.cli.commands import COMMANDS
from raft.core.errors import UserError
from raft.core.settings import CommandConfig
from tests.conftest import run_ranks, skip_curves

RANKS = """
import contextlib, io, json, os, shlex, sys
from pathlib import Path
import huggingface_hub.constants
import raft
from raft.cli.main import main
from raft.core import distributed
from raft.core.errors import UserError
from raft.runs import journal, nodes

rank = int(os.environ["RANK"])
os.environ["LOCAL_RANK"] = "0"  # the first rank of each node prints errors
distributed.SAME_ERROR_WITHIN_SECONDS = nodes.VISIBLE_WITHIN = 0.1
os.environ["HF_HUB_OFFLINE"] = "1"
os.environ["HF_HUB_CACHE"] = huggingface_hub.constants.HF_HUB_CACHE = f"{sys.argv[1]}/node{rank}/hub"
ends = {}
for name, lines in json.loads(sys.argv[2]).items():
    os.chdir(Path(sys.argv[1], "elsewhere" if "cache/" in lines[rank] else f"node{rank}"))
    distributed.renew_counters()
    with contextlib.redirect_stderr(io.StringIO()) as errors:
        code = main(shlex.split(lines[rank]))
    ends[name] = errors.getvalue().splitlines()[-1] if code else "done"
    distributed.barrier()
for start in ("first", "second"):  # each rank finds only its own units the second time
    distributed.renew_counters()
    with journal.use_journal(journal.Journal(Path("units"))):
        ends[start] = journal.map_units("squares", 4, lambda n: n * n, key=int)
tags, objects, REWARD = set(), [object(), object()], "vowels.py:share"
for tag in ["a", *range(0, 64, 8)][:: 1 - 2 * rank]:  # these numbers collide, so the order of adding them stays
    tags.add(tag)
raft.score([{"prompt": "Hi", "response": "e", "tags": tags, "own": objects[rank]}], reward=REWARD)
try:
    raft.score([{"prompt": "Hi", "response": "e" * (1 + rank)}], reward="vowels.py:share")
except UserError as error:
    ends["rows in Python"] = str(error)
print(json.dumps(distributed.all_gather(ends)))
"""
CODE = "def share(responses):\n    return [text.count('e') / 4 for text in responses]\n"
CODE += "def lengths(environments):\n    return [float(len(one.text)) for one in environments]\n"
CODE += "class Game:\n    def reset(self, prompt, **row):\n        self.text = prompt[0]['content']\n"
TASK = """
model_name_or_path: {model}
dataset_path: {rows}
reward: {code}:share
output_max_length: 4
validation_split_percentage: 25
"""
SHORT = "--output_max_length 4 --inference_batch_size_per_device 2"
MODEL = "--model_name_or_path {model}"
SAMPLE = f"sample {MODEL} --dataset_path {{rows}} --num_samples_per_prompt 2 {SHORT} --output_file"
EVALUATE = f"evaluate {{model}} --dataset_path {{rows}} --reward {{code}}:share {SHORT}"
ALIGN = (
    f"align {MODEL} --dataset_path {{rows}} --reward {{code}}:share {SHORT} --raft_batch_size 4 --deepspeed {{zero}} "
    "--num_samples_per_prompt 2 --kl_num_responses 0 --perplexity_num_texts 0 --validation_split_percentage 25 "
    "--no_discard_unfinished --save_every_n_iterations 1 --num_train_epochs 1 --skip report"
)
SFT = f"sft {MODEL} --dataset_path {{rows}} --deepspeed {{zero}} --output_dir ../refused"
SCORE = "score --dataset_path {rows} --reward {code}:share"
SAME = {
    "model": "model",
    "rows": "rows.jsonl",
    "code": "vowels.py",
    "zero": "zero.json",
    "more": "",
    "task": "task.yaml",
    "wait": 4,
}
MOVED = {
    "task": "cache/task.yaml",
    "model": "cache/copy",
    "rows": "cache/data.jsonl",
    "code": "cache/mine.py",
    "zero": "cache/ds.json",
    "wait": 1,
}
CACHED = f"hub/models--me--half/snapshots/{'a' * 40}"
REVERSED = {"rows": "reversed.jsonl"}
HONEST = {
    "sample": (f"{SAMPLE} shared.jsonl", {}),
    "sample, moved": (f"{SAMPLE} moved.jsonl", MOVED),
    "evaluate": (f"{EVALUATE} --output_dir same", {}),
    "evaluate, moved": (f"{EVALUATE} --output_dir moved --reward_requests {{wait}}", MOVED),
    "episodes": (f"{EVALUATE} --reward {{code}}:lengths --environment {{code}}:Game --output_dir episodes", MOVED),
    "align": (f"{ALIGN} --num_raft_iteration 1 --output_dir ../same", {}),
    "align, resumed": (f"{ALIGN} --num_raft_iteration 2 --output_dir ../same --resume", {}),
    "align, moved": (f"{ALIGN} --num_raft_iteration 1 --output_dir ../moved", MOVED),
    "align, moved and resumed": (f"{ALIGN} --num_raft_iteration 2 --output_dir ../moved --resume", MOVED),
    "teacher": (f"{ALIGN} --num_raft_iteration 1 --output_dir ../taught --candidates teacher={{model}}", MOVED),
    "sft of a task": ("sft --config {task} --max_steps 1 --skip report --output_dir ../sft", {}),
    "task": (f"sample --config {{task}} {SHORT} --num_samples_per_prompt 2 --output_file task.jsonl", MOVED),
    "card": ("evaluate-reward --dataset_path pairs.jsonl --reward {code}:share --update_card card.md", MOVED),
    "sheet": ("compare {model} column:response --dataset_path {rows} --max_new_tokens 4 --blind", MOVED),
    "sheet on one node": ("compare {model} column:response --dataset_path {rows} --blind", MOVED),
}
ROWS = r"--(eval_)?dataset_path: reversed.jsonl of rank 1 on \S+ differs from rows.jsonl of rank 0\. digest: got "
REFUSED = {
    "evaluate rows": (EVALUATE, REVERSED, ROWS),
    "score rows": (SCORE, REVERSED, ROWS),
    "sample rows": (f"{SAMPLE} refused.jsonl", REVERSED, ROWS),
    "compare rows": ("compare model --dataset_path {rows}", REVERSED, ROWS),
    "probe rows": (f"probe {MODEL} --dataset_path {{rows}} --reward {{code}}:share", REVERSED, ROWS),
    "pairs": ("evaluate-reward --dataset_path {rows} --reward {code}:share", REVERSED, ROWS),
    "stage": (SFT, {"zero": "zero3.json"}, r"--deepspeed: zero3.json .* zero_optimization.stage: got 3, expected 2\."),
    "weights": (EVALUATE, {"model": "trained"}, r"--models: trained .* model.safetensors: got "),
    "template": (SFT, {"model": "templated"}, r"--model_name_or_path: templated .* chat_template.jinja: got "),
    "code": (SCORE, {"code": "other.py"}, r"--reward: other.py:share .* code: got "),
    "missing rows": (SCORE, {"rows": "gone.jsonl"}, r"--dataset_path: gone.jsonl does not exist"),
    "missing model": (f"{SAMPLE} x.jsonl", {"model": "gone"}, r"rank 1 on \S+ cannot read it: directory not found"),
    "hub": (f"{SAMPLE} x.jsonl --model_name_or_path me/half", {}, r"rank 1 on \S+ is offline.* model.safetensors\."),
    "flag": (f"{SCORE} --num_rows {{wait}}", {"wait": 1}, r"--num_rows: rank 1 on \S+ got 1, rank 0 got 4\."),
    "default": (f"{SFT} {{more}}", {"more": "--seed 0"}, r"--seed: rank 1 on \S+ got this flag, but rank 0 did not"),
    "not shared": (f"{SFT} --output_dir run", {}, r"--output_dir: run is not shared: rank 1 "),
}


def make_node(folder: Path, model: str) -> None:
    rows = [json.dumps({"prompt": f"Add {i} and 3.", "response": f"See {i + 3}."}) + "\n" for i in range(8)]
    for name in ("model", "cache/copy", "trained", "templated"):
        shutil.copytree(model, folder / name)
    shutil.copytree(model, folder / CACHED)
    (folder / "hub/models--me--half/refs").mkdir()
    texts = {
        "hub/models--me--half/refs/main": "a" * 40,
        "rows.jsonl": "".join(rows), "cache/data.jsonl": "".join(rows), "reversed.jsonl": "".join(rows[::-1]),
        "pairs.jsonl": "".join(json.dumps({"prompt": i, "chosen": "yes", "rejected": "no"}) + "\n" for i in "abcd"),
        "vowels.py": CODE, "cache/mine.py": f"# a copy\n{CODE}", "other.py": CODE.replace("4", "5"),
        "zero.json": '{"zero_optimization": {"stage": 2}}', "cache/ds.json": '{\n"zero_optimization": {"stage":2}\n}',
        "zero3.json": '{"zero_optimization": {"stage": 3}}', "templated/chat_template.jinja": "{{ messages }}",
        "cache/copy/README.md": "Only here.", "cache/copy/trainer_state.json": "{}",
    }  # fmt: skip
    for name, text in texts.items():
        (folder / name).write_text(text)
    for paths in (SAME, MOVED):
        (folder / paths["task"]).write_text(TASK.format(**paths))
    weights = load_file(folder / "model/model.safetensors")
    weights[max(weights)] += 0.01
    save_file(weights, folder / "trained/model.safetensors")


@pytest.fixture(scope="module")
def ends(tmp_path_factory: pytest.TempPathFactory, tiny_model: str) -> tuple[Path, list[dict[str, str]]]:
    """The folder of two nodes with their own disks, and how each command ended on each rank."""
    root = tmp_path_factory.mktemp("nodes")
    for node in ("node0", "node1"):
        make_node(root / node, tiny_model)
    shutil.copytree(root / "node1/cache", root / "elsewhere/cache")  # a second node that has only the moved files
    shutil.copy(root / "node1/pairs.jsonl", root / "elsewhere")
    (root / "node1" / CACHED / "model.safetensors").unlink()
    (root / "node0/card.md").write_text("# Card\n")
    lines = {
        name: [line.format(**SAME), line.format(**SAME | other)]
        for name, (line, other, *_) in (HONEST | REFUSED).items()
    }
    lines["command"] = [SCORE.format(**SAME), SFT.format(**SAME)]
    with pytest.MonkeyPatch.context() as patch:
        skip_curves(patch)
        return root, json.loads(run_ranks(RANKS, 2, root, json.dumps(lines)).splitlines()[-1])


def test_copies_under_other_paths_give_the_same_results(ends: tuple[Path, list[dict[str, str]]]) -> None:
    root, by_rank = ends
    for rank in by_rank:
        assert {name: rank[name] for name in HONEST} == dict.fromkeys(HONEST, "done")
    for same, moved in (
        ("node0/shared.jsonl", "node0/moved.jsonl"),
        ("node0/same/responses.jsonl", "node0/moved/responses.jsonl"),
        ("same/iterations/0002/samples.jsonl", "moved/iterations/0002/samples.jsonl"),
        ("same/final/model.safetensors", "moved/final/model.safetensors"),
    ):
        assert (root / same).read_bytes() == (root / moved).read_bytes(), same
    assert not list(root.glob("*/*.journal"))


@pytest.mark.parametrize("name", REFUSED)
def test_a_difference_stops_all_ranks(ends: tuple[Path, list[dict[str, str]]], name: str) -> None:
    root, by_rank = ends
    for rank in by_rank:
        assert re.search(REFUSED[name][2], rank[name]), rank[name]
    assert not (root / "refused").exists()


def test_other_commands_and_rows_in_python_are_refused(ends: tuple[Path, list[dict[str, str]]]) -> None:
    for rank in ends[1]:
        assert re.search(r"rank 1 on \S+ runs raft sft, rank 0 runs raft score\.", rank["command"])
        assert rank["rows in Python"].startswith("--dataset_path: python:rows of rank 1 ")


def test_a_journal_on_separate_disks_gives_all_results(ends: tuple[Path, list[dict[str, str]]]) -> None:
    assert [rank["second"] for rank in ends[1]] == [[0, 1, 4, 9]] * 2


def test_a_command_that_skips_the_check_does_not_join_a_group() -> None:
    for command in COMMANDS.values():
        source = Path(find_spec(command.module).origin).read_text()
        assert command.joins or "distributed.initialize" not in source, command.name


def test_every_flag_that_names_a_file_says_how_it_is_compared() -> None:
    known = {*rank_checks.FINGERPRINTER_BY_FLAG, *rank_checks.REWARD_FLAGS, *rank_checks.RANK_0_FLAGS}
    for command in (command for command in COMMANDS.values() if command.joins):
        config_class, _ = command.load(())
        groups = vars(config_class()).values()
        flags = [flag for group in groups for flag in group.flags().values() if flag.kind is str]
        assert config_class.inputs is not CommandConfig.inputs or "reward" not in {flag.name for flag in flags}, (
            command.name
        )
        for flag in flags:
            is_path = re.search(r"_(path|file|dir) |FILE|DIRECTORY|CODE|SPEC", f"{flag.name} {flag.options.metavar}")
            assert not is_path or flag.options.reads or flag.name in known, flag.name


def test_an_adapter_is_compared_with_its_base_wherever_that_is(tmp_path: Path, tiny_model: str) -> None:
    described = []
    for node in ("a", "b", "c"):
        base = shutil.copytree(tiny_model, tmp_path / node / "base")
        (tmp_path / node / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": str(base), "r": 8}))
        save_file({"lora_A": torch.ones(8, 8)}, tmp_path / node / "adapter_model.safetensors")
        if node == "c":  # an interrupted copy
            os.truncate(base / "model.safetensors", (base / "model.safetensors").stat().st_size - 1)
        described.append(rank_checks.model_fingerprint(str(tmp_path / node), "--model_name_or_path"))
    first, copy, truncated = described
    assert first == copy
    assert [part for part in first if first[part] != truncated[part]] == ["model.safetensors of its base model"]


def test_a_model_of_the_hub_is_compared_by_its_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    for cache, commit in (("a", "1" * 40), ("b", "1" * 40), ("c", "2" * 40)):
        folder = tmp_path / cache / "models--owner--name"
        for name, text in (("refs/main", commit), (f"snapshots/{commit}/config.json", "{}")):
            (folder / name).parent.mkdir(parents=True)
            (folder / name).write_text(text)
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(folder.parent))
        missing = dict.fromkeys(("model.safetensors", "tokenizer"), rank_checks.NOT_CACHED)
        assert (
            rank_checks.model_fingerprint("owner/name", "--models")
            == {"hub name": "owner/name", "commit": commit} | missing
        )


def test_large_data_is_compared_by_size_and_pieces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def described(changed: int = -2, size: int = 200_000) -> rank_checks.Fingerprint:
        for name in ("a.jsonl", "b.jsonl"):
            (tmp_path / name).write_bytes(bytes(i == changed for i in range(size)))
        return rank_checks.data_fingerprint(str(tmp_path), "--dataset_path")

    assert described() != described(changed=5000)
    monkeypatch.setattr(rank_checks, "MAX_FULL_BYTES", 300_000)  # more than one file, less than both
    assert described() == described(changed=5000)  # between the first two pieces
    assert described() not in (described(changed=0), described(changed=199_999), described(size=200_001))


@pytest.mark.parametrize(("silence", "is_told"), [(30, False), (0.01, True)])
def test_a_rank_that_cannot_start_says_why_while_it_waits(
    silence: float, is_told: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def wait_for_the_notice(*_: object) -> None:
        for thread in set(threading.enumerate()) - earlier:
            thread.join(60)

    earlier = set(threading.enumerate())
    monkeypatch.setattr(rank_checks, "SILENT_SECONDS", silence)
    monkeypatch.setattr(rank_checks, "_join_group", wait_for_the_notice if is_told else lambda *_: None)
    rank_checks.report_failure(UserError("unknown flag --sed."))
    wait_for_the_notice()
    assert ("cannot start: unknown flag --sed." in capsys.readouterr().err) == is_told


@pytest.mark.parametrize(
    ("describe", "text", "file"),
    [
        (rank_checks.data_fingerprint, "{}", "train.jsonl"),
        (rank_checks.benchmark_fingerprint, "{}/sums.jsonl", "sums.jsonl"),
        (rank_checks.databases_fingerprint, "{}", "shop.sql"),
        (rank_checks.tool_fingerprint, "{}/tools.py", "tools.py"),
        (rank_checks.code_fingerprint, "shop={}/shop.py:Shop", "shop.py"),
        (rank_checks.candidates_fingerprint, "teacher={}/own.py:Parrot", "own.py"),
        (rank_checks.discard_rule_fingerprint, "json,schema={}/schema.json", "schema.json"),
        (rank_checks.discard_rule_fingerprint, "sql,database={}/shop.sql", "shop.sql"),
    ],
)
def test_an_input_is_its_contents(tmp_path: Path, describe: rank_checks.Fingerprinter, text: str, file: str) -> None:
    described = []
    for node, content in (("a", '{"n": 1}'), ("b", '{"n": 1}'), ("c", '{"n": 2}')):
        (tmp_path / node).mkdir()
        (tmp_path / node / file).write_text(content)
        described.append(describe(text.format(tmp_path / node), "--flag"))
    assert described[0] == described[1] != described[2]
