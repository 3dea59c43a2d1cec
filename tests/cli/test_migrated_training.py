"""A migrated script takes the steps and trains the tokens that it did in its own tool."""

import json
import shutil
from pathlib import Path

import pytest
import yaml
from transformers import AutoTokenizer

from raft.cli.main import main
from raft.runs.files import read_jsonl, write_jsonl
from tests.published import raft

pytestmark = pytest.mark.usefixtures("no_reports")
TURNS = [
    {"role": role, "content": content}
    for role, content in zip(["user", "assistant"] * 2, ["the cat", "sat on a mat", "a dog", "ran"], strict=True)
]
FIRST, LAST = "sat on a mat<|im_end|>", "ran<|im_end|>"
REST = f"{FIRST}\n<|im_start|>user\na dog<|im_end|>\n<|im_start|>assistant\n{LAST}\n"
ALL = f"user\nthe cat<|im_end|>\n<|im_start|>assistant\n{REST}"  # the first token is never predicted
MESSAGES, COMPLETION = {"messages": TURNS}, {"prompt": TURNS[:3], "completion": TURNS[3:]}


@pytest.fixture
def migrate(tiny_model, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("tiny").symlink_to(tiny_model)

    def translate(text):
        name = "train.py" if "Trainer(" in text else "train.sh" if " --" in text else "job.yaml"
        Path(name).write_text(text)
        capsys.readouterr()
        raft(f"migrate {name}")
        Path("run.yaml").write_text(printed := capsys.readouterr().out)
        return yaml.safe_load(printed), printed

    return translate


def trl(settings="", kind="SFT", more=""):
    return f"args = {kind}Config({settings})\n{kind}Trainer('tiny', args=args, train_dataset='rows.jsonl', {more})\n"


def logged(name):
    return [row[name] for row in read_jsonl(Path("run/metrics.jsonl")) if name in row]


@pytest.mark.parametrize(
    ("kind", "settings", "num_steps"),
    [("SFT", "", 9), ("SFT", "packing=True", 3), ("SFT", "max_steps=11", 11), ("Reward", "", 9), ("DPO", "", 9)],
)
def test_steps(migrate, kind, settings, num_steps):
    """17 rows are three batches of up to 8, or one if they are packed. A held-out split would leave two."""
    texts = [{"text": f"cat {i}"} for i in range(17)]
    pairs = [{"prompt": row["text"], "chosen": " sat", "rejected": " ran"} for row in texts]
    write_jsonl(Path("rows.jsonl"), texts if kind == "SFT" else pairs)
    migrate(trl(settings, kind))
    raft(f"{kind.lower()} --config run.yaml --output_dir run --skip checks")
    assert len(logged("train/loss")) == num_steps


@pytest.mark.parametrize(
    ("script", "row", "trained"),
    [
        (trl(), MESSAGES, ALL),
        (trl("assistant_only_loss=True"), MESSAGES, FIRST + LAST),
        (trl(), COMPLETION, f"{LAST}\n"),
        (trl(), {"prompt": TURNS[:1], "completion": TURNS[1:]}, REST),
        (trl("assistant_only_loss=True"), COMPLETION, LAST),
        (trl("completion_only_loss=False"), COMPLETION, ALL),
        ("stage: sft\nmask_history: true\ntrain_on_prompt: false", MESSAGES, LAST),
        ("stage: sft\ntrain_on_prompt: true", MESSAGES, ALL),
    ],
    ids=range(8),
)
def test_loss_mask(migrate, script, row, trained):
    write_jsonl(Path("rows.jsonl"), [row])
    migrate(script)
    raft("sft --config run.yaml --model_name_or_path tiny --dataset_path rows.jsonl --max_steps 1 --output_dir run")
    tokens = AutoTokenizer.from_pretrained("tiny").encode(trained, add_special_tokens=False)
    assert logged("train/weight") == [len(tokens)]
    (example,) = json.loads(Path("run/summary.json").read_text())["check"]["examples"]
    assert (example["prompt"], example["wanted"]) == ("a dog", "ran")


@pytest.mark.parametrize("train_on", ["all", None])
def test_a_run_resumes_with_its_mask(migrate, capsys, train_on):
    write_jsonl(Path("rows.jsonl"), [MESSAGES])
    flags = "--num_train_epochs 1000000000 --max_steps 3 --save_steps 2" + " --train_on all" * bool(train_on)
    raft(f"sft --model_name_or_path tiny --dataset_path rows.jsonl {flags} --skip checks --output_dir run")
    shutil.copytree("run", "resumed", ignore=shutil.ignore_patterns("final", "summary.json"))
    assert main(["sft", "--output_dir", "resumed", "--resume", "--train_on", "last_response"]) == 2
    assert f"the original run used {train_on or 'responses'}" in capsys.readouterr().err
    raft("sft --output_dir resumed --resume")
    assert Path("resumed/final/model.safetensors").read_bytes() == Path("run/final/model.safetensors").read_bytes()


@pytest.mark.parametrize(
    ("script", "expected", "note"),
    [
        ("SFTTrainer('a/b', train_dataset='c/d')", {"num_train_epochs": 3, "max_length": 1024}, "template: raw"),
        (trl("max_steps=40, warmup_steps=5"), {"warmup_ratio": 0.125}, "max_steps decides"),
        (trl("packing=True"), {"packing": True, "pack_conversations": True}, ""),
        (trl("max_length=None"), {"max_length": None}, "no max_length"),
        (trl("load_best_model_at_end=True"), {}, "use the run's best/"),
        (trl(kind="Reward"), {"use_lora": False, "spoiled_pairs": False, "overlong": "drop", "warmup_ratio": 0}, ""),
        (trl("", "DPO", "peft_config=LoraConfig(lora_dropout=0.1)"), {"lora_alpha": 8, "lora_dropout": 0}, ""),
        ("trl sft --dataset_name a --use_peft", {"lora_dropout": 0.05, "lora_r": None}, "set lora_target_modules"),
        ("stage: pt\nneat_packing: false", {"packing": True, "lora_r": 8, "lora_alpha": 16, "max_length": 2048}, ""),
        ("stage: dpo\npref_loss: simpo", {"beta": 0.1, "simpo_gamma": 0.5, "lr_scheduler_type": "linear"}, ""),
        ("deepspeed main.py --data_path a --zero_stage 2", {"train_on": "all", "adam_beta2": 0.95}, "data_split"),
        ("python alpaca.py --data_path a", {"learning_rate": None, "train_on": None}, "set learning_rate"),
        (trl() + "model.generate(**inputs)  # packing", {"packing": False}, ""),
        (trl() + "args.packing = True", {"packing": None, "num_train_epochs": 3}, "set packing to"),
        (trl("max_steps=count()"), {"num_train_epochs": None, "packing": False}, "set num_train_epochs to"),
        (trl(more="data_collator=mine"), {"train_on": None}, "set train_on to"),
        (trl("**settings"), {"packing": None}, "packing, train_on to"),
        ('trl sft --dataset_name a --seed 1 "$@"', {"packing": None}, "packing, train_on to"),
        ("trl sft --dataset_name a --seed 1 $MORE", {"packing": None}, "packing, train_on to"),
        ("stage: sft\nadditional_target: embed_tokens,lm_head", {}, "only the rows of added tokens"),
        (trl(more="peft_config=LoraConfig(modules_to_save=['lm_head', 'norm'])"), {}, "no whole modules"),
    ],
)
def test_defaults_are_written_only_where_they_applied(migrate, script, expected, note):
    settings, printed = migrate(script)
    assert {name: settings.get(name) for name in expected} == expected
    assert note in printed


@pytest.mark.parametrize(
    "script",
    [
        "stage: sft\nadd_tokens: a, b\nnew_special_tokens: <c>,<d>\nresize_vocab: true",
        trl() + "new = ['<c>']\nwords.add_tokens(['a'])\nwords.add_tokens('b')\n"
        "words.add_special_tokens({'additional_special_tokens': new})\nwords.add_tokens(['<d>'], special_tokens=True)",
    ],
)
def test_new_tokens(migrate, script):
    settings, printed = migrate(script)
    assert settings["add_tokens"] == ["a", "b", "<c>", "<d>"]
    assert "Without a counterpart" not in printed
