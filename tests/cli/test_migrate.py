"""``raft migrate``: settings files of other tools, as their examples have them, key by key."""

import json
from pathlib import Path
from typing import Any

import pytest

from raft.cli import migration_rules as rules
from raft.cli.arguments import parse
from raft.cli.job_files import read_launch
from raft.cli.main import COMMANDS, main
from raft.cli.migrate import lines_of, translate
from raft.cli.migration_defaults import Translation
from raft.core.config_files import load_yaml
from raft.core.errors import UserError

LLAMA_FACTORY = """
model_name_or_path: meta-llama/Meta-Llama-3-8B-Instruct
stage: sft
do_train: true
finetuning_type: lora
lora_rank: 8
lora_target: all
deepspeed: examples/deepspeed/ds_z3_offload_config.json
dataset: identity,alpaca_en
dataset_dir: lf_data
template: llama3
cutoff_len: 2048
max_samples: 1000
preprocessing_num_workers: 16
output_dir: saves/llama3
plot_loss: true
report_to: none
learning_rate: 1.0e-4
num_train_epochs: 3.0
warmup_steps: 20
bf16: true
resume_from_checkpoint: null
val_size: 0.1
eval_strategy: steps
galore_rank: 128
"""
TRL = """
model_name_or_path:
  Qwen/Qwen2.5-0.5B
dataset_name:
  stanfordnlp/imdb
dataset_config: plain_text
use_peft: true
report_to:
  none
learning_rate:
  0.0001
"""
GRPO = """
dataset_name: trl-lib/tldr
reward_funcs: my_rewards.py:correct
num_generations: 4
generation_batch_size: 64
max_completion_length: 256
beta: 0.01
use_vllm: true
torch_dtype: bfloat16
"""
LMFLOW = """
model_name_or_path: gpt2
dataset_path_list: [data/a, data/b]
conversation_template: llama3
num_raft_iteration: 3
random_seed: 42
num_output_sequences: 8
"""


def translated(tmp_path: Path, text: str, command: str = "auto") -> Translation:
    (tmp_path / "job.yaml").write_text(text)
    return translate(load_yaml(tmp_path / "job.yaml"), tmp_path, command=command)


def test_columns_of_llama_factory(tmp_path: Path) -> None:
    about = {"a": {"file_name": "a.json", "columns": {"prompt": "ask", "response": "output", "system": "role"}},
             "b": {"file_name": "b.json", "columns": {"prompt": "ask"}},
             "c": {"file_name": "c.json", "columns": {"prompt": "question"}}}  # fmt: skip
    (tmp_path / "data").mkdir()
    (tmp_path / "data/dataset_info.json").write_text(json.dumps(about))
    found = translated(tmp_path, "stage: sft\ndataset: a,b")
    assert found.settings["columns"] == ["instruction=ask", "system=role"]
    reason = "convert c: it has instruction in another column than the other data sets"
    assert translated(tmp_path, "stage: sft\ndataset: a,c").unmatched == {"dataset": reason}


def test_llama_factory(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "lf_data").mkdir()
    datasets = {"identity": {"file_name": "identity.json"}, "alpaca_en": {"hf_hub_url": "llamafactory/alpaca_en"}}
    (tmp_path / "lf_data/dataset_info.json").write_text(json.dumps(datasets))
    found = translated(tmp_path, LLAMA_FACTORY)
    assert (found.tool, found.command) == ("LLaMA-Factory", "sft")
    assert found.settings == {
        "model_name_or_path": "meta-llama/Meta-Llama-3-8B-Instruct",
        "use_lora": True,
        "lora_r": 8,
        "lora_target_modules": ["all-linear"],
        "deepspeed": "raft:zero3_offload",
        "dataset_path": f"{tmp_path}/lf_data/identity.json,llamafactory/alpaca_en",
        "max_length": 2048,
        "lora_alpha": 16,
        "output_dir": "saves/llama3",
        "report_to": [],
        "learning_rate": 1e-4,
        "num_train_epochs": 3,
        "dtype": "bf16",
        "validation_split_percentage": 10,
    }
    assert found.unmatched == {
        "max_samples": "it limits each data set; --num_rows limits all of them together",
        "warmup_steps": "set warmup_ratio, a fraction of all steps",
        "galore_rank": "no such setting",
    }
    assert found.not_needed.keys() == {"do_train", "template", "preprocessing_num_workers", "plot_loss"}

    assert main(["migrate", str(tmp_path / "job.yaml")]) == 0
    output, errors = capsys.readouterr()
    assert "lora_r: 8  # lora_rank: 8\n" in output
    assert errors.endswith("\nwithout a counterpart: max_samples, warmup_steps, galore_rank\n")
    (tmp_path / "run.yaml").write_text(output)
    config = parse(COMMANDS["sft"].load([])[0], ["--config", str(tmp_path / "run.yaml")], prog="raft sft")
    assert (config.lora.lora_r, config.training.deepspeed) == (8, "scripts/deepspeed/zero3_offload.json")


@pytest.mark.parametrize(
    ("text", "tool", "command", "settings"),
    [
        (TRL, "TRL", "sft", {"dataset_path": "stanfordnlp/imdb:plain_text", "use_lora": True, "report_to": []}),
        (
            GRPO,
            "TRL",
            "align",
            {"reward": ["my_rewards.py:correct"], "num_samples_per_prompt": 4, "raft_batch_size": 16, "dtype": "bf16",
             "output_max_length": 256, "algorithm": "grpo", "kl_loss_coefficient": 0.01, "rollout_backend": "vllm"},
        ),
        (
            "reward_funcs: [accuracy_reward]\nnum_generations: 8\nloss_type: dapo\nepsilon: 0.1\nepsilon_high: 0.3\n",
            "TRL",
            "align",
            {"reward": ["rule:math,column=solution"], "loss_aggregation": "token", "clip_low": 0.1, "clip_high": 0.3},
        ),
        ("reward_funcs: a.py:f\nloss_type: dr_grpo\n", "TRL", "align", {"algorithm": "dr-grpo"}),
        ("stage: sft\nquantization_bit: 4\n", "LLaMA-Factory", "sft", {"load_in_4bit": True}),
        (
            LMFLOW,
            "LMFlow",
            "align",
            {"dataset_path": "data/a,data/b", "num_raft_iteration": 3, "seed": 42, "num_samples_per_prompt": 8},
        ),
        ("stage: dpo\npref_beta: 0.2\npref_loss: ipo\n", "LLaMA-Factory", "dpo", {"beta": 0.2, "loss_type": "ipo"}),
        ("stage: rm\nval_size: 50\n", "LLaMA-Factory", "reward", {}),
        ("use_peft: true\nlora_task_type: CAUSAL_LM\n", "TRL", "sft", {"use_lora": True}),
        ("use_peft: true\nlora_task_type: SEQ_CLS\n", "TRL", "reward", {}),
    ],
)  # fmt: skip
def test_other_files(tmp_path: Path, text: str, tool: str, command: str, settings: dict[str, Any]) -> None:
    found = translated(tmp_path, text)
    assert (found.tool, found.command) == (tool, command)
    assert settings.items() <= found.settings.items()


DEEPSPEED_CHAT = r"""
#!/bin/bash
ACTOR=$1
OUTPUT=./output
if [ "$OUTPUT" == "" ]; then
    OUTPUT=elsewhere
fi
Actor_Lr=9.65e-6
deepspeed --master_port 12346 main.py \
   --data_path Dahoas/rm-static Dahoas/full-hh-rlhf --data_split 2,4,4 \
   --actor_model_name_or_path $ACTOR --critic_model_name_or_path out/rm \
   --per_device_generation_batch_size 4 --generation_batches 2 --max_answer_seq_len=256 \
   --actor_learning_rate ${Actor_Lr} --actor_gradient_checkpointing --deepspeed --actor_zero_stage 2 \
   --critic_zero_stage 0 --output_dir $OUTPUT \
    &> $OUTPUT/training.log
"""
CHINESE_ALPACA = r"""
lora_rank=64
lora_trainable="q_proj,v_proj"
torchrun --nproc_per_node 1 run_clm_sft_with_peft.py --deepspeed ds_zero2_no_offload.json --dataset_dir data/sft \
    --validation_file data/valid.json --max_seq_length 512 --lora_rank ${lora_rank} --lora_alpha 128 \
    --trainable ${lora_trainable} --do_train
"""
TRL_COMMAND = r"""
accelerate launch --config_file zero3.yaml trl/scripts/grpo.py --model_name_or_path "my model" \
    --dataset_name a/b --reward_funcs accuracy_reward format --beta 0.04 --no_remove_unused_columns --bf16 | tee log
"""


def test_commands_in_shell_scripts(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def migrated(text: str) -> tuple[str, dict[Any, Any], str]:
        (tmp_path / "train.sh").write_text(text)
        assert main(["migrate", str(tmp_path / "train.sh")]) == 0
        output, errors = capsys.readouterr()
        (tmp_path / "run.yaml").write_text(output)
        return output.splitlines()[0], load_yaml(tmp_path / "run.yaml"), errors

    title, settings, errors = migrated(DEEPSPEED_CHAT)
    assert title == "# train.sh, translated from DeepSpeed-Chat: raft ppo --config run.yaml"
    assert settings == {
        "dataset_path": "Dahoas/rm-static,Dahoas/full-hh-rlhf", "reward_model_or_path": "out/rm",
        "raft_batch_size": 8, "output_max_length": 256, "learning_rate": 9.65e-6, "gradient_checkpointing": True,
        "deepspeed": "raft:zero2", "output_dir": "./output", **rules.DEEPSPEED_CHAT_PPO,
    }  # fmt: skip
    assert errors.endswith("--num_processes N)\nwithout a counterpart: data_split, actor_model_name_or_path\n")

    title, settings, _ = migrated(CHINESE_ALPACA)
    assert title == "# train.sh, translated from LLaMA-Factory: raft sft --config run.yaml"
    assert settings == {
        "deepspeed": "raft:zero2", "dataset_path": "data/sft", "eval_dataset_path": "data/valid.json",
        "max_length": 512, "use_lora": True, "lora_r": 64, "lora_alpha": 128,
        "lora_target_modules": ["q_proj", "v_proj"], "learning_rate": 5e-5, "num_train_epochs": 3,
        "per_device_train_batch_size": 8,
    }  # fmt: skip

    script = "NAME=x; \nOUT=out/$NAME\nDIR=$1\npython /my/reward/train.py --reward_funcs accuracy --top_p 0.9 "
    title, settings, errors = migrated(f"{script} --output_dir $OUT --model_name_or_path m/$DIR/x")
    assert title.endswith("raft align --config run.yaml")
    assert (settings["algorithm"], settings["output_dir"]) == ("grpo", "out/x")
    assert errors == "without a counterpart: top_p, model_name_or_path\n"

    _, settings, errors = migrated(
        "python train_grpo.py --num_train_epochs 2 --output_dir out/$(date) --run_name `date`"
    )
    assert settings == {"algorithm": "grpo"}
    assert errors.splitlines()[1] == "without a counterpart: num_train_epochs, output_dir"
    title, settings, _ = migrated(TRL_COMMAND)
    assert title == "# train.sh, translated from TRL: raft align --config run.yaml"
    assert (settings["model_name_or_path"], settings["dtype"], settings["algorithm"]) == ("my model", "bf16", "grpo")
    assert settings["reward"] == ["rule:math,column=solution", rules.THINK_ANSWER_REWARD]
    (tmp_path / "train.sh").write_text("make all")
    assert main(["migrate", str(tmp_path / "train.sh")]) == 2
    assert "has no command with flags" in capsys.readouterr().err


def test_what_is_lost_is_listed(tmp_path: Path) -> None:
    assert translated(tmp_path, "stage: dpo\ntrain_on_prompt: true\n").unmatched.keys() == {"train_on_prompt"}
    found = translated(tmp_path, "reward_funcs: [tag_count]\n")
    assert found.settings["reward"] == ["rewards.py:tag_count"], "which fails until there is such a file"


def test_epochs_over_the_prompts_are_not_those_of_ppo(tmp_path: Path) -> None:
    found = translated(tmp_path, "stage: ppo\nnum_train_epochs: 3.0\nppo_epochs: 2\n")
    assert found.settings["num_train_epochs"] == 2
    assert found.unmatched["num_train_epochs"].startswith("set num_raft_iteration")


def test_values_that_cannot_be_converted_are_listed(tmp_path: Path) -> None:
    text = "stage: sft\nval_size: [1]\ndataset: x\nfp16: true\nfinetuning_type: freeze\nnum_train_epochs: 0.5\n"
    found = translated(tmp_path, text)
    assert found.settings == {}
    assert found.unmatched == {
        "val_size": "cannot convert [1]",
        "dataset": "set dataset_path: data/dataset_info.json has no file for x",
        "fp16": "use dtype: fp16 is not supported",
        "finetuning_type": 'got "freeze", expected true or false.',
        "num_train_epochs": "got 0.5, expected a whole number such as 8.",
    }


def test_unknown_files_and_stages(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"not typical of .*--command"):
        translated(tmp_path, "learning_rate: 1")
    assert translated(tmp_path, "learning_rate: 1", "sft").settings == {"learning_rate": 1}
    with pytest.raises(UserError, match="stage: got kto"):
        translated(tmp_path, "stage: kto")


def test_texts_of_the_file_stay_in_comments(tmp_path: Path) -> None:
    found = translated(tmp_path, 'stage: sft\n"a\\nseed: 1": 2\nlora_target: "q\\nseed: 3"\n"\\e[2J": 1\n')
    lines = "\n".join(lines_of(found, tmp_path / "job\nseed: 4.yaml"))
    (tmp_path / "run.yaml").write_text(lines)
    assert load_yaml(tmp_path / "run.yaml") == {"lora_target_modules": ["q\nseed: 3"]}
    assert "\x1b" not in lines


def test_config_names_the_command_for_such_a_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "my job.yaml").write_text(LLAMA_FACTORY)
    assert main(["sft", "--config", str(tmp_path / "my job.yaml")]) == 2
    command = f"raft migrate '{tmp_path}/my job.yaml' > run.yaml"
    assert f"has settings of LLaMA-Factory. Translate them: {command}" in capsys.readouterr().err


def test_a_leading_zero_in_a_script_does_not_change_a_number(tmp_path: Path) -> None:
    (tmp_path / "train.sh").write_text("llamafactory-cli train --stage sft --finetuning_type lora --seed 010")
    assert int(read_launch(tmp_path / "train.sh").flags["seed"]) == 10
