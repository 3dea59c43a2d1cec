"""Fixtures: tiny models (width 32), their tokenizer, and small data files."""

import gc
import importlib.metadata
import json
import os
import sys
import tempfile
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

import hypothesis
import pytest
import yaml
from filelock import FileLock

if os.environ.get("RAFT_TEST_GPU") != "1":  # only tests/second_device/test_gpu.py needs a GPU
    os.environ |= {"CUDA_VISIBLE_DEVICES": "", "DS_ACCELERATOR": "cpu"}
os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
os.environ.setdefault("USE_HUB_KERNELS", "0")  # for the models that tests load themselves
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or every new process compiles the package again
os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")  # as the commands do
os.environ.setdefault("HF_DEACTIVATE_ASYNC_LOAD", "1")  # threads load tiny weights more slowly
os.environ.setdefault("OMP_NUM_THREADS", "1")  # threads do not speed up tiny models, and ranks would compete for cores

from tests.balance import pytest_collection_modifyitems as pytest_collection_modifyitems
from tests.balance import pytest_xdist_make_scheduler as pytest_xdist_make_scheduler
from tests.documented import NO_CURVES
from tests.processes import ROOT as ROOT  # after the environment is set, since forked processes inherit it
from tests.processes import run_forked, spare_time

hypothesis.settings.register_profile(  # no time limits; the seed is in pyproject.toml, also where CI is set
    "any machine", derandomize=False, deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("any machine")


def pytest_configure(config: pytest.Config) -> None:
    from raft.core.environment import limit_hub_timeout

    limit_hub_timeout()  # for the tests that download files themselves
    os.environ.pop("COLUMNS", None)
    # Not at import: the ranks that tests start import this file too, and need their launcher's variables.
    if "TORCHELASTIC_RUN_ID" not in os.environ:  # under `torchrun -m pytest`, this process is such a rank
        for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
            os.environ.pop(name, None)
    temporary = str(Path(config.option.basetemp or tempfile.gettempdir()).resolve())
    if any(character.isspace() for character in temporary):
        raise pytest.UsageError(
            f"the temporary directory {temporary!r} has a space in its path, and tests split command lines at spaces. "
            "Set TMPDIR or --basetemp to a path without one."
        )


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    from raft.core.environment import freezing_gc  # not above: compare_commits.py imports this file without raft

    with freezing_gc():
        return (yield)


def pytest_collection_finish() -> None:
    if "peft" in sys.modules or "raft.core.internals.of_peft" in sys.modules:
        from raft.core.internals.of_peft import import_bitsandbytes

        import_bitsandbytes()  # before a test imports it with its download
    spare_time()


NEWER_TRANSFORMERS = int(importlib.metadata.version("transformers").split(".")[1]) >= 27
SENTENCES = [
    "Hello there, how are you today? I am fine, thank you very much.",
    "Bread needs flour, water, salt and time. Bake it until it is brown.",
    "I can not help with that, but here is something better to do instead.",
    "The quick brown fox jumps over the lazy dog and runs away from it.",
]
CHAT_TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message['role'] }}\n{{ message['content'] }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def build_tokenizer(directory: Path) -> Any:
    """A byte-level BPE tokenizer with ChatML markup; pad and EOS differ."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
    from transformers import PreTrainedTokenizerFast

    raw = Tokenizer(models.BPE())
    raw.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    raw.decoder = decoders.ByteLevel()
    special = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=384, special_tokens=special, initial_alphabet=alphabet, show_progress=False
    )
    raw.train_from_iterator(SENTENCES, trainer)
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=raw, bos_token="<|im_start|>", eos_token="<|im_end|>", pad_token="<|endoftext|>"
    )
    tokenizer.chat_template = CHAT_TEMPLATE
    tokenizer.save_pretrained(directory)
    return tokenizer


def build_model(directory: Path, *, classifier: bool = False, seed: int = 0, num_layers: int = 2) -> None:
    """Save a randomly initialised Llama (or its sequence classifier) and its tokenizer."""
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM, LlamaForSequenceClassification

    tokenizer = build_tokenizer(directory)
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=num_layers,
        num_attention_heads=4,
        num_key_value_heads=2,
        max_position_embeddings=512,
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=tokenizer.eos_token_id,
        pad_token_id=tokenizer.pad_token_id,
        initializer_range=0.2,  # large enough for distinct logits
        tie_word_embeddings=True,
        num_labels=1,
    )
    torch.manual_seed(seed)
    (LlamaForSequenceClassification if classifier else LlamaForCausalLM)(config).save_pretrained(directory)


@pytest.fixture(scope="module")
def num_layers(request: pytest.FixtureRequest) -> int:
    """Layers of the tiny models: one makes the many runs of whole commands faster. A test file can override it."""
    of_parts = ("data", "engine", "evaluation", "functional", "models", "planning", "rewards", "rollout")
    return 2 if request.path.parent.name in of_parts else 1


@pytest.fixture(scope="session")
def made_once(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str, Callable[[Path], object]], str]:
    """Return the directory of a name; the first worker that asks fills it, with the given function."""
    base = tmp_path_factory.getbasetemp()
    root = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / "models"

    def directory(name: str, make: Callable[[Path], object]) -> str:
        with FileLock(root / f"{name}.lock"):
            if not (root / name).exists():
                make(root / name)
        return str(root / name)

    return directory


@pytest.fixture(scope="module")
def tiny_model(made_once, num_layers: int) -> str:
    """Directory of a tiny causal language model with its tokenizer."""
    return made_once(f"{num_layers}/tiny", partial(build_model, num_layers=num_layers))


def train_on_answers(model_directory: str, directory: Path, answer: Callable[[int], str]) -> str:
    """Fine-tune the tiny model a little on 250 answers, each ended by EOS; returns the path of the new one."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model_directory)
    model = AutoModelForCausalLM.from_pretrained(model_directory)
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
    words = " ".join(SENTENCES).split()
    for i in range(250):
        asked = [{"role": "user", "content": " ".join(words[i % 36 : i % 36 + 2 + i % 4])}]
        prompt = tokenizer.apply_chat_template(asked, tokenize=False, add_generation_prompt=True)
        text = prompt + answer(i) + tokenizer.eos_token
        ids, start = tokenizer(text, return_tensors="pt").input_ids, len(tokenizer(prompt).input_ids)
        labels = torch.where(torch.arange(ids.shape[1]) < start, -100, ids)
        model(input_ids=ids, labels=labels).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    model.save_pretrained(directory)
    tokenizer.save_pretrained(directory)
    return str(directory)


def two_words(number: int) -> str:
    """A short answer."""
    return " ".join(" ".join(SENTENCES).split()[7 * number % 36 :][:2])


@pytest.fixture(scope="module")
def talkative_model(made_once, num_layers: int, tiny_model: str) -> str:
    """The tiny model after a little training on short answers: it ends most responses by EOS, some at once."""
    train = partial(train_on_answers, tiny_model, answer=lambda i: two_words(i) if i % 12 else "")
    return made_once(f"{num_layers}/talkative", train)


@pytest.fixture(scope="module")
def tiny_reward_model(made_once, num_layers: int) -> str:
    """Directory of a tiny sequence classifier with its tokenizer."""
    return made_once(f"{num_layers}/tiny-reward", partial(build_model, classifier=True, seed=1, num_layers=num_layers))


@pytest.fixture(scope="session")
def conversations(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A file of 24 short conversations of different lengths."""
    path = tmp_path_factory.mktemp("data") / "conversations.jsonl"
    words = " ".join(SENTENCES).split()
    rows = [
        {
            "messages": [
                {"role": "user", "content": " ".join(words[i : i + 3 + i % 5])},
                {"role": "assistant", "content": " ".join(words[2 * i : 2 * i + 2 + i % 9])},
            ]
        }
        for i in range(24)
    ]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


@pytest.fixture(scope="session")
def preferences(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A file of 24 preference pairs: the chosen response is polite, the rejected one is not."""
    path = tmp_path_factory.mktemp("data") / "preferences.jsonl"
    words = " ".join(SENTENCES).split()
    rows = [
        {
            "prompt": " ".join(words[i : i + 3 + i % 5]),
            "chosen": "thank you very much " + " ".join(words[i : i + 1 + i % 3]),
            "rejected": "runs away from it " + " ".join(words[i : i + i % 4 + 1]),
        }
        for i in range(24)
    ]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


@pytest.fixture(scope="session")
def prompts(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A file of 12 prompts with IDs."""
    path = tmp_path_factory.mktemp("data") / "prompts.jsonl"
    words = " ".join(SENTENCES).split()
    rows = [{"prompt_id": f"p{i}", "prompt": " ".join(words[3 * i : 3 * i + 2 + i % 6])} for i in range(12)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def run_raft(*arguments: object, num_processes: int = 1, timeout: float = 300, check: bool = True) -> Any:
    """Run ``raft`` in separate processes, as a user would; return the CompletedProcess."""
    done = run_forked(("-m", "raft"), *arguments, num_processes=num_processes, timeout=timeout)
    if check and done.returncode:
        raise AssertionError(
            f"raft {' '.join(map(str, arguments))} exited with {done.returncode}:\n{done.stderr[-4000:]}"
        )
    return done


@pytest.fixture
def raft() -> Callable[..., Any]:
    """``run_raft`` as a fixture."""
    return run_raft


def run_ranks(script: str, num_processes: int, *arguments: object, timeout: float = 300) -> str:
    """Run a Python script's text on several ranks (or one); return rank 0's standard output."""
    # Rank 0 holds the store of the process group, so it must not exit while another rank still reads it.
    script += "\nimport torch.distributed as _d\nif _d.is_initialized(): _d.barrier()"
    done = run_forked(("-c", script), *arguments, num_processes=num_processes, timeout=timeout)
    assert done.returncode == 0, done.stderr[-4000:]
    return done.stdout


@pytest.fixture(autouse=True, scope="module")
def _earlier_files_are_not_collected_again():
    """DeepSpeed and statsmodels search for garbage often, and pytest keeps objects of every test."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def _runs_use_libyaml(request):
    """Every run writes and reads its settings. The other folders and all forks test that with PyYAML's own code."""
    with pytest.MonkeyPatch.context() as patch:
        folders = ("algorithms", "commands", "loop", "models", "pairs", "stages")
        if yaml.__with_libyaml__ and request.path.parent.name in folders:
            patch.setattr(yaml, "SafeLoader", yaml.CSafeLoader)
            patch.setattr(yaml, "SafeDumper", yaml.CSafeDumper)
        yield


@pytest.fixture(autouse=True)
def _answers_are_new(tmp_path_factory, monkeypatch):
    """A port may be that of an earlier test's server."""
    from raft.models.endpoints import answer_cache

    monkeypatch.setattr(answer_cache, "home", cache(partial(tmp_path_factory.mktemp, "answers")))


@pytest.fixture(autouse=True)
def _warnings_are_new():
    from raft.core.terminal import start_command

    start_command()


@pytest.fixture
def llama_server(tmp_path, monkeypatch):
    """The address of llama.cpp's server with a tiny random model, whose four slots share 3,072 tokens."""
    import subprocess
    import time

    from tests.every_command import INPUTS, write_gguf
    from tests.processes import free_port

    monkeypatch.chdir(tmp_path)
    Path("tiny").symlink_to(INPUTS / "tiny")
    write_gguf(context=4096)
    port, log = free_port(), tmp_path / "server.log"
    line = f"llama-server -m tiny.gguf --host 127.0.0.1 --port {port} -c 3072 -np 4 -kvu -t 1 --chat-template chatml"
    with log.open("w") as file, subprocess.Popen(line.split(), stdout=file, stderr=file) as server:
        while "listening" not in log.read_text(errors="replace"):
            assert server.poll() is None, log.read_text(errors="replace")
            time.sleep(0.1)
        yield f"http://127.0.0.1:{port}/v1"
        server.kill()


def skip_curves(patch: pytest.MonkeyPatch) -> None:
    """Draw no curves: they take longer than a tiny run, and have their own tests."""
    for name in ("draw_align_curves", "draw_training_curves"):
        patch.setattr(f"raft.evaluation.curves.{name}", lambda directory, **options: [])
    patch.setattr("raft.evaluation.plots.save", lambda figure, path: path.touch())
    patch.setattr("tests.processes.PRELUDE", NO_CURVES)


def skip_reports(patch: pytest.MonkeyPatch) -> None:
    """Write no page and no model cards either."""
    skip_curves(patch)
    patch.setattr("raft.evaluation.page.page.write_page", lambda runs: None)
    patch.setattr("raft.evaluation.model_card.write_card", lambda run, name="final": None)


@pytest.fixture
def no_curves(monkeypatch):
    skip_curves(monkeypatch)


@pytest.fixture
def no_reports(monkeypatch):
    skip_reports(monkeypatch)


@pytest.fixture
def in_chunks(monkeypatch):
    """Sample as models without slots do, for tests that count or interrupt chunks."""
    monkeypatch.setattr("raft.rollout.decoding.native_backend.takes_slots", lambda *_: False)
