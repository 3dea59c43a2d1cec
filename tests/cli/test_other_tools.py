"""Commands, jobs and data in the forms that the write-ups of other systems show, with tiny numbers."""

import json
import os
import re
import shlex
import shutil
from pathlib import Path

import pytest
import torch
import yaml
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.cli.arguments import parse
from raft.cli.main import COMMANDS, main
from raft.core.errors import UserError
from raft.data.chat.templates import ConversationTemplate
from raft.data.loading import load_rows
from raft.data.tokens.batching import PACKED, batching_for_pairs, padded
from raft.data.tokens.encoding import encode_preferences, encode_scored_pairs
from raft.engine.losses import pair_logprobs
from tests import families
from tests.processes import ROOT

SMALL = "--num_raft_iteration 1 --raft_batch_size 2 --output_max_length 3 --validation_split_percentage 20"
BARE = f"{SMALL} --num_train_epochs 1 --kl_num_responses 0 --perplexity_num_texts 0 --drift_false_alarms 0 --skip best"
UNCHECKED = "--skip best checks"
CHAT_FLAGS = """--data_path pairs.jsonl --data_split 0,0,10 --actor_model_name_or_path tiny \\
  --critic_model_name_or_path rm --per_device_generation_batch_size 6 --generation_batches 1 \\
  --warmup_rate 0.05 \\ # a flag of our own
  # --enable_hybrid_engine \\
  --deepspeed --seed 7 --actor_zero_stage 3 --enable_tensorboard --dtype bf16 --output_dir out"""
CHAT = {"dataset_path": "pairs.jsonl", "model_name_or_path": "tiny", "reward_model_or_path": "rm", "seed": 7}
CHAT |= {"warmup_ratio": 0.05, "deepspeed": "raft:zero3", "report_to": ["tensorboard"], "dtype": "bf16"}
CHAT |= {"kl_coefficient": 0.1, "reward_clip": 5, "scale_rewards": False, "use_lora": False}
TUNED = {"model_name_or_path": "tiny", "dataset_path": "chats.jsonl"}
STEPS = {"num_train_epochs": 3, "per_device_train_batch_size": 8}
TRL_SFT = TUNED | STEPS | {"max_length": 512, "packing": False, "train_on": "by_format"}
OF_PEFT = {"lora_target_modules": ["q_proj", "v_proj"]}
FILES = {
    "step3.sh": (
        f"gpus=8\ntorchrun --nnodes 3 --node_rank \\$RANK --nproc_per_node ${{gpus}} \\ \n main.py {CHAT_FLAGS}",
        "ppo", CHAT | {"raft_batch_size": 144},
    ),
    "colossal.sh": (
        'SFT="tiny" # of step 1\ndeclare -a prompts=(\n  pairs.jsonl\n  chats.jsonl\n)\n'
        "colossalai run --nproc_per_node 2 train_ppo.py --pretrain $SFT --rm_checkpoint_path rm --rm_pretrain $SFT "
        '--prompt_dataset ${prompts[@]} --plugin "zero2" --num_collect_steps 2 --experience_batch_size 4 '
        "--ptx_dataset chats.jsonl --ptx_coef 0.5 --lr 9e-6 --save_path out",
        "ppo",
        {"model_name_or_path": "tiny", "reward_model_or_path": "rm", "dataset_path": "pairs.jsonl,chats.jsonl",
         "deepspeed": "raft:zero2", "raft_batch_size": 16, "replay_dataset_path": "chats.jsonl", "replay_coef": 0.5,
         "learning_rate": 9e-6, "use_lora": False},
    ),
    "scripts/run_finetune_with_lora.sh": (
        'top=$(cd "$(dirname $0)"/..; pwd)\nmodel=$1\nmodel=${MODEL:-tiny}\nargs="--master_port=1"\n'
        "deepspeed ${args} examples/finetune.py --model_name_or_path $model --dataset_path ${top}/chats.jsonl "
        "--block_size 64 --use_lora 1 --lora_r 4 --save_aggregated_lora 0\\\n --output_dir out | tee log",
        "sft", TUNED | {"dataset_path": "./chats.jsonl", "max_length": 64, "use_lora": True, "lora_r": 4,
                        "learning_rate": 5e-5, "packing": False, "lora_dropout": 0.1, **STEPS, **OF_PEFT},
    ),
    "job.YAML": (
        "apiVersion: kubeflow.org/v1\nkind: PyTorchJob\nspec:\n  pytorchReplicaSpecs:\n    Master: &node\n"
        "      replicas: 1\n      template: {spec: {containers: [{command: [bash, -c], env: [{name: N, value: '4'}], "
        f"args: [{json.dumps('cd /app && torchrun --nproc_per_node $(N) main.py ' + CHAT_FLAGS)}]}}]}}}}\n"
        "    Worker: *node\n---\napiVersion: v1\nkind: Service\n",
        "ppo", CHAT | {"raft_batch_size": 48},
    ),
    "accelerate_job.yaml": (  # its --num_processes counts both nodes
        "apiVersion: batch/v1\nkind: Job\nspec:\n  parallelism: 2\n  template: {spec: {containers: [{"
        "command: [bash, -c], "
        f"args: [{json.dumps('accelerate launch --num_machines 2 --num_processes 8 main.py ' + CHAT_FLAGS)}]}}]}}}}\n",
        "ppo", CHAT | {"raft_batch_size": 48},
    ),
    "handbook.json": (
        '{\n\t"model_name_or_path": "tiny", "dataset_mixer": {"pairs.jsonl": 1.0}, "dataset_splits": ["train"],\n'
        '\t"beta": "0.01", "output_dir": "out"}',
        "dpo", TUNED | {"dataset_path": "pairs.jsonl", "beta": 0.01, "learning_rate": 1e-6, "max_length": 512,
                        "lr_scheduler_type": "linear", "warmup_ratio": 0, "validation_split_percentage": 0,
                        "template": "raw", **STEPS},
    ),
    "mixture.yaml": (
        "model_name_or_path: tiny\noutput_dir: out\ndataset_mixture:\n  datasets: [{id: chats.jsonl, split: train}]\n"
        "  test_split_size: 0.25",
        "sft", TRL_SFT | {"validation_split_percentage": 25, "learning_rate": 2e-5},
    ),
    "train.py": (
        "rate = 1e-4\nrows = load_dataset('json', data_files='chats.jsonl')\n"
        "settings = trl.SFTConfig(output_dir='out', learning_rate=rate, seed=draw())\n"
        "trl.SFTTrainer('tiny', args=settings, train_dataset=rows, peft_config=LoraConfig(r=4)).train()",
        "sft", TRL_SFT | OF_PEFT | {"learning_rate": 1e-4, "lora_alpha": 8, "lora_r": 4, "use_lora": True},
    ),
    "unsloth.py": (
        "rank = 4\nmodel, words = FastLanguageModel.from_pretrained(model_name='tiny', load_in_8bit=True)\n"
        "model = FastLanguageModel.get_peft_model(model, r=rank, lora_alpha=rank * 3 - 1,\n"
        "    use_gradient_checkpointing='unsloth')\nloop = loop + 1\n"
        "SFTTrainer(model=model, args=SFTConfig(output_dir='out', seed=loop), train_dataset='chats.jsonl')",
        "sft", TRL_SFT | {"use_lora": True, "lora_r": 4, "lora_alpha": 11, "load_in_8bit": True,
                        "gradient_checkpointing": True, "learning_rate": 2e-5},
    ),
}  # fmt: skip


@pytest.fixture(autouse=True)
def work(tiny_model, tiny_reward_model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(tiny_model, "tiny")
    os.symlink(tiny_reward_model, "rm")
    os.mkdir("scripts")
    families.write_data(tmp_path)


def raft(line):
    assert families.run(shlex.split(line), Path("nowhere")) == families.YES


def new_prompts():
    """Return the flag for held-out prompts that no stage has trained on."""
    Path("new.jsonl").write_text('{"prompt": "New"}\n{"prompt": "Newer"}\n')
    return "--eval_dataset_path new.jsonl"


def migrate(name, text, capsys):
    Path(name).write_text(text)
    assert main(["migrate", name]) == 0
    Path("run.yaml").write_text(printed := capsys.readouterr().out)
    return printed


@pytest.mark.parametrize("name", FILES)
def test_a_translation_has_the_same_settings_and_runs(name, capsys):
    text, command, expected = FILES[name]
    printed = migrate(name, text, capsys)
    assert yaml.safe_load(printed) == expected | {"output_dir": "out"}
    assert f"raft {command} --config" in printed
    flags = f"{BARE} {new_prompts()}" if command == "ppo" else f"--max_steps 1 {UNCHECKED}"
    raft(f"{command} --config run.yaml {flags}")


def test_the_three_jobs_of_llama_factory(capsys):
    os.mkdir("data")
    rows = [{"instruction": f"问题 {i}", "input": "", "output": ["好的", "不"]} for i in range(10)]
    Path("data/ranked.json").write_text(json.dumps(rows))
    Path("data/dataset_info.json").write_text('{"ranked": {"file_name": "ranked.json", "ranking": true}}')
    later = "--checkpoint_dir=sft/final/ --resume_lora_training=False"
    for stage, command, flags in (("sft", "sft", ""), ("rm", "reward", later), ("ppo", "ppo", later)):
        flags += " --reward_model=reward/final" * (stage == "ppo")
        words = f"train_bash.py --stage={stage} --model_name_or_path=tiny --dataset=ranked --finetuning_type=lora "
        words += f"--per_device_train_batch_size=2 --gradient_accumulation_steps=3 --output_dir={command} {flags}"
        spec = {"config": {"slotsPerWorker": 4, "run": {"python": words.split()}}, "worker": {"replicas": 1}}
        printed = migrate("job.yaml", yaml.dump({"apiVersion": "v1", "kind": "DeepSpeedJob", "spec": spec}), capsys)
        if stage == "rm":
            raft(re.search("# first: raft (.*)", printed)[1])
        raft(f"{command} --config run.yaml {f'{BARE} {new_prompts()}' if stage == 'ppo' else UNCHECKED}")
    assert yaml.safe_load(printed).items() >= {"model_name_or_path": "sft/final_merged", "raft_batch_size": 24}.items()
    script = "python merge_lora.py --model_name_or_path tiny --lora_model_path sft/final --output_model_path merged"
    assert yaml.safe_load(migrate("merge.sh", script, capsys))["model_name_or_path"] == "tiny"
    raft("merge --config run.yaml")
    pair, prompt = (load_rows("data/ranked.json", kinds={kind}).rows[0] for kind in ("preference", "prompt"))
    assert (pair.chosen, pair.rejected, prompt.extra["output"]) == ("好的", "不", ["好的", "不"])


def test_all_unknown_flags_are_named_with_a_command_that_runs(capsys):
    assert main(["ppo", *re.sub(r"#.*|\\", "", CHAT_FLAGS).split()]) == 2
    error = capsys.readouterr().err
    assert re.search("unknown flags --data_path, --data_split, .*--enable_tensorboard", error)
    raft(f"{re.search('`raft (.*)`', error)[1]} {BARE}")


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("sft --exp_id x", "--output_dir"),
        ("ppo --checkpoint_dir x", "--model_name_or_path"),
        ("align --output_min_length 126", "--output_max_length_from"),
        ("migrate own.py", "raft.align("),
    ],
)
def test_hints(line, hint, capsys):
    Path("own.py").write_text("PPOTrainer(ppo_config=read()).train()")
    assert main(line.split()) == 2
    assert hint in capsys.readouterr().err


def test_checkpoints_that_were_turned_off_stay_off(capsys):
    printed = migrate("sft.sh", "trl sft --dataset_name d --save_strategy no --save_steps 5", capsys)
    assert {key: value for key, value in yaml.safe_load(printed).items() if "save" in key} == {"save_every_minutes": 0}


def test_a_translation_names_what_the_file_does_not_say(capsys):
    printed = migrate("raft.sh", "python raft_align.py --raft_batch_size 8 --exp_id x --output_min_length 96", capsys)
    lengths = {"output_max_length_from": 96, "output_max_length": 128}
    constants = {"temperature": 0.85, "loss_distribution": "model", "stop": ["###Human"], "kl_loss_coefficient": 0}
    assert yaml.safe_load(printed) == {"raft_batch_size": 8, **constants, **lengths}
    assert "# first: set reward" in printed
    line = "python raft_align.py --raft_batch_size 8 --exp_id x --max_new_tokens 200 --output_min_length 96"
    assert yaml.safe_load(migrate("raft.sh", line, capsys))["output_max_length"] == 200
    script = "GRPOTrainer('tiny', reward_funcs='rm/', args=GRPOConfig(max_steps=250), peft_config=chosen(flags))"
    printed = migrate("grpo.py", script, capsys)
    assert "use_lora" not in yaml.safe_load(printed)
    assert "set it: the script takes it from `chosen(flags)`" in printed
    assert "# first: set num_raft_iteration" in printed
    assert "set reward" not in printed


@pytest.mark.parametrize("quantised", ["CausalLM", "SequenceClassification"])
def test_a_script_keeps_the_trainers_seed_and_the_quantisation_of_the_trained_model(quantised, capsys):
    script = f"""
bits = BitsAndBytesConfig(load_in_4bit=True)
loaded = AutoModelFor{quantised}.from_pretrained('tiny', quantization_config=bits)
model = get_peft_model(model, r=2, random_state=3407)
GRPOTrainer(model, args=GRPOConfig(seed=1))
"""
    settings = yaml.safe_load(migrate("grpo.py", script, capsys))
    assert (settings["seed"], "load_in_4bit" in settings) == (1, quantised == "CausalLM")


@pytest.mark.parametrize(("template", "is_noted"), [("auto", True), ("raw", False), ("human_assistant", False)])
def test_a_base_model_is_told_that_its_prompts_get_markup(template, is_noted, capsys):
    Path("tiny/chat_template.jinja").unlink()
    line = f"plan align --model_name_or_path tiny --dataset_path pairs.jsonl --reward rule:eos --template {template}"
    assert main([*line.split(), *BARE.split()]) == 0
    assert ("add --template raw" in capsys.readouterr().out) == is_noted


def test_a_reward_from_a_notebook_must_be_saved_for_another_command(capsys):
    assert main(["score", "--dataset_path", "pairs.jsonl", "--reward", "__main__:polite"]) == 2
    assert "pass it as FILE.py:polite" in capsys.readouterr().err


def test_a_pair_of_several_turns_is_trained_from_where_it_differs():
    def turns(*texts):
        return [{"from": "human" if "?" in text else "assistant", "content": text} for text in texts]

    row = {"context": turns("A?"), "chosen": turns("B", "C?", "D", "E?", "F"), "rejected": turns("B", "C?", "G")}
    Path("long.json").write_text(json.dumps([row]))
    rows, tokenizer = load_rows("long.json", kinds={"preference"}).rows, AutoTokenizer.from_pretrained("tiny")
    (pair,), _ = encode_preferences(rows, ConversationTemplate(tokenizer), max_length=200)
    ids, mask = torch.tensor(pair.chosen.tokens), torch.tensor(pair.chosen.loss_mask)
    assert tokenizer.decode(ids[mask]) == "D<|im_end|>F<|im_end|>"
    (scored,), _ = encode_scored_pairs(rows, ConversationTemplate(tokenizer), max_length=200)
    assert scored.chosen.tokens == pair.chosen.tokens
    model = AutoModelForCausalLM.from_pretrained("tiny")
    expected = -4 * model(ids[None], labels=ids.where(mask, -100)[None]).loss
    for batching in (padded(0), PACKED):
        torch.testing.assert_close(
            pair_logprobs(model, batching_for_pairs(batching).collate([pair])).chosen[0], expected
        )
    Path("long.json").write_text(json.dumps([row]).replace('], "chosen', '] "chosen'))
    with pytest.raises(UserError, match=r"long\.json:1: column 51"):
        load_rows("long.json", kinds={"preference"})


def test_lmflows_markup_comes_back_exactly():
    text = "###Human: Q###Assistant: A###Human: R###Assistant:"
    Path("rows.json").write_text(json.dumps({"type": "text_only", "instances": [{"text": text}]}))
    (row,) = load_rows("rows.json", kinds={"prompt"}).rows
    raft("sft --model_name_or_path tiny --dataset_path chats.jsonl --template lmflow --output_dir out --max_steps 1")
    for model, name in (("tiny", "lmflow"), ("out/final", "auto")):
        assert ConversationTemplate(AutoTokenizer.from_pretrained(model), name).render_prompt(row.messages) == text


def test_a_model_with_older_code_of_its_own_trains_and_samples():
    Path("tiny/own.py").write_text(
        "import transformers\n"
        "class Config(transformers.LlamaConfig):\n    model_type = 'own'\n"
        "class Own(transformers.LlamaForCausalLM):\n    config_class = Config\n"
        "    def forward(self, input_ids, attention_mask=None, use_cache=None):\n"
        "        return super().forward(input_ids, attention_mask, use_cache=False)\n"
    )
    own = {"model_type": "own", "auto_map": {"AutoConfig": "own.Config", "AutoModelForCausalLM": "own.Own"}}
    Path("tiny/config.json").write_text(json.dumps(json.loads(Path("tiny/config.json").read_text()) | own))
    flags = "--model_name_or_path tiny --trust_remote_code --dataset_path chats.jsonl"
    raft(f"sft {flags} --output_dir sft")
    raft(f"align {flags} --reward rm {SMALL} --output_dir aligned")


def test_the_jobs_for_one_node_build_on_each_other():
    shutil.copytree("tiny", "output_models/base")
    os.mkdir("output_models/data")
    for name in ("chats", "pairs", "prompts"):
        text = Path("pairs.jsonl").read_text().replace('"prompt": "', f'"prompt": "{name} ')
        Path(f"output_models/data/{name}.jsonl").write_text(text)
    for stage, flags in {"sft": UNCHECKED, "merge": "", "reward": UNCHECKED, "align": BARE, "ppo": BARE}.items():
        settings, job = yaml.safe_load_all((ROOT / f"scripts/cluster/kubernetes/one_node/{stage}.yaml").read_text())
        pod = job["spec"]["template"]["spec"]
        assert pod["volumes"][0]["configMap"]["name"] == settings["metadata"]["name"]
        Path("run.yaml").write_text(settings["data"]["run.yaml"])
        raft(" ".join([*pod["containers"][0]["args"], flags]).replace("/settings/", ""))


def test_paths_in_a_settings_file_are_the_callers_then_the_repositorys(tmp_path, monkeypatch):
    Path("run.yaml").write_text("dataset_path: chats.jsonl,data/prompts/train.jsonl\nreward: [a=rm]\noutput_dir: out")
    assert Path(
        parse(COMMANDS["ppo"].load([])[0], ["--config", "raft:chinese_alpaca_2"], prog="").training.deepspeed
    ).is_file()
    monkeypatch.setenv("RAFT_CALLER_DIR", str(tmp_path))
    monkeypatch.chdir(ROOT)
    config = parse(COMMANDS["align"].load([])[0], ["--config", str(tmp_path / "run.yaml")], prog="")
    assert config.raft.dataset_path == f"{tmp_path}/chats.jsonl,data/prompts/train.jsonl"
    assert (config.reward.reward, config.run.output_dir) == ([f"a={tmp_path}/rm"], f"{tmp_path}/out")


@pytest.mark.parametrize("start", ["examples/raft_align.py", "own.py --output_reward_path rewards.txt"])
def test_what_lmflows_aligner_hard_codes_is_set_or_named(start, capsys):
    line = f"python {start} --raft_batch_size 8 --exp_id x --collection_strategy"
    printed = migrate("raft.sh", f"{line} local", capsys)
    settings = yaml.safe_load(printed)
    assert (settings["temperature"], settings["stop"]) == (0.85, ["###Human"])
    assert not settings.keys() & {"discard_regex", "prompt_max_length"}
    assert printed.count("set discard_regex: ['#']") == printed.count("set prompt_max_length: 256") == 1

    printed = migrate("raft.sh", f"{line} local --temperature 0.5 --stop END --prompt_max_length 64", capsys)
    settings = yaml.safe_load(printed)
    assert (settings["temperature"], settings["stop"]) == (0.5, ["END"])
    assert "256" not in printed

    printed = migrate("raft.sh", f"{line} top", capsys)
    assert "###Human" not in printed
    assert "discard_regex" not in printed
    assert "assuming" not in printed
    assert "assuming collection_strategy: local" in migrate("raft.sh", f"{line} $STRATEGY", capsys)


@pytest.mark.parametrize("line", ["reward_model_name_or_path: rm", "num_train_epochs: 1"])
def test_lmflows_other_pipelines_get_no_settings_of_its_aligner(line, capsys):
    assert "temperature" not in migrate("job.yaml", f"conversation_template: llama3\n{line}", capsys)
