"""Make this folder. Call it here, with OMP_NUM_THREADS=1, in this order:

PYTHONPATH=<checkout of d378c353> python make.py inputs
PYTHONPATH=<checkout of the format> python make.py FORMAT      (for 2, 3, 5, 7, 8, 9 and 10)
PYTHONPATH=<checkout of 74bf0028> python make.py expected

Importing this file runs nothing, so tests can use ``answer`` and ``serving``.
"""

import hashlib
import json
import os
import shutil
import signal
import sys
import tempfile
import threading
from collections import Counter
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest import mock

PORT = 18731
COMMON = "--dtype fp32 --per_device_train_batch_size 2"
LORA = "--use_lora --lora_r 2"
QV = f"{LORA} --lora_target_modules q_proj v_proj"
ALL = f"{LORA} --lora_target_modules all-linear"
ZERO_3 = "--deepspeed raft:zero3"
SFT = f"sft {COMMON} --learning_rate 0.01 --lr_scheduler_type constant"
SFT += " --num_train_epochs 2 --max_steps 2 --save_steps 2"
LAYERS = {  # name: format, base and flags
    "sft_2_experts": (2, "granite", ALL),
    "sft_2_down_proj": (2, "nemotron_h", f"{LORA} --lora_target_modules down_proj"),
    "sft_2_text_class": (2, "qwen3_5", ALL),
    "sft_2_vision": (2, "gemma3", ALL),
    "sft_2_text_class_full": (2, "qwen3_5", ""),
    "sft_2_vision_full": (2, "gemma3", "--weight_decay 0.1"),
    "sft_3_end_token": (3, "unlearned", QV),
    "sft_8_output_rows": (8, "unlearned", QV),
    "sft_8_4bit": (8, "llama", f"{QV} --load_in_4bit"),
    "sft_9_up_proj": (9, "nemotron_h", f"{LORA} --lora_target_modules up_proj"),
    "sft_9_zero3_tokens": (9, "unlearned", f"{QV} {ZERO_3} --dataset_path tags.jsonl"),
    "sft_10_zero3_head": (10, "own_head", ZERO_3),
}
HEADS = {  # runs of raft reward with their checkpoints. name: format, base and flags
    "head_2_vision": (2, "gemma3", ALL),
    "head_2_vision_full": (2, "gemma3", "--use_lora false"),
    "head_5_continued": (5, "classifier", QV),
}
REWARD = f"reward {COMMON} {QV} --learning_rate 0.01 --max_steps 2 --validation_split_percentage 0"
REWARDS = {  # name: format, base and the kind of data
    "reward_2_sentencepiece": (2, "sentencepiece", "plain"),
    "reward_2_lead": (2, "lead", "plain"),
    "reward_3_thoughts": (3, "thinker", "thoughts"),
    "reward_7_calls": (7, "llama", "calls"),
    "reward_10_calls": (10, "llama", "calls"),
}
SERVER = f"llm:http://127.0.0.1:{PORT}/v1"
ALIGN = f"align {COMMON} {QV} --learning_rate 0.003 --dataset_path prompts.jsonl --eval_dataset_path held.jsonl"
ALIGN += " --num_raft_iteration 3 --raft_batch_size 4 --num_samples_per_prompt 2 --num_train_epochs 2"
ALIGN += f" --output_max_length 12 --reward {SERVER},model=judge"
PAID = {  # name: format, base, flags, and the iteration in whose first optimizer step SIGTERM arrives
    "align_2_judge": (2, "talker", "--attn_implementation eager", 2),
    "align_5_judge": (5, "talker", "", 2),
    "align_8_judge": (8, "talker", "", 2),
    "align_8_teacher": (8, "talker", f"--candidates {SERVER},model=teacher", 2),
    "align_10_judge": (10, "talker", "", 2),
    "align_10_teacher": (10, "talker", f"--candidates {SERVER},model=teacher", 2),
    "align_10_no_whole": (10, "talker", "--save_every_minutes 1000", 3),
    "align_10_tools": (10, "caller", "--tools my_tools.py --output_max_length 96", 2),
}
WORDS = ["Blue.", "Red.", "Tea.", "Salt.", "Five.", "A cat.", "Rain.", "Bread."]
THINGS = ["colour", "drink", "number", "pet", "food", "spice", "town", "river", "tree", "bird", "game", "tool"]
SUM = {"type": "object", "properties": {"sum": {"type": "string"}}, "required": ["sum"]}
TOOLS = [{"type": "function", "function": {"name": "calc", "description": "Add.", "parameters": SUM}}]
MY_TOOLS = '''def calc(sum: str) -> str:
    """Add.

    Args:
        sum: such as 1 + 3
    """
    return str(len(sum))
'''
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
LEAD = CHATML.replace("{{ m.content }}", "{{ '<|to|>user<|says|>' if m.role == 'assistant' }}{{ m.content }}")
THOUGHTS = "{% if m.reasoning_content %}[THINK]{{ m.reasoning_content }}[/THINK]{% endif %}"
THINKER = CHATML.replace("{{ m.content }}", THOUGHTS + "{{ m.content }}")
SPACED = CHATML.replace("role }}\n", "role }}: ").replace("assistant\n", "assistant: ")


# The mock server


def answer(request):
    """Return the text of the reply to a request. It depends on nothing else."""
    last = request["messages"][-1]["content"]
    if request["model"] == "teacher":
        return WORDS[_number(f"{last}{request.get('seed')}") % len(WORDS)]
    score = 1 + _number(last.partition("<response>")[2].partition("</response>")[0].strip()) % 10
    return json.dumps({"reason": "Fine.", "score": score}) if "response_format" in request else f"Fine. Score: {score}"


def _number(text):
    return hashlib.sha256(text.encode()).digest()[0]


@contextmanager
def serving(on_request, port=PORT):
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            on_request(request)
            message = {"role": "assistant", "content": answer(request)}
            body = json.dumps({"choices": [{"index": 0, "message": message, "finish_reason": "stop"}]}).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *arguments):
            pass

    with ThreadingHTTPServer(("127.0.0.1", port), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


# Data and base models


def write_rows(name, rows):
    Path(f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def said(role, content, **fields):
    return {"role": role, "content": content, **fields}


def call(text):
    function = {"name": "calc", "arguments": {"sum": text}}
    return said("assistant", "", tool_calls=[{"type": "function", "function": function}])


def make_data():
    asked = [f"Name a {thing}." for thing in THINGS]
    answered = [*zip(asked, WORDS, strict=False)]
    write_rows("prompts", [{"prompt": text} for text in asked])
    write_rows("held", [{"prompt": "Say a word."}, {"prompt": "Say a name."}])
    write_rows("chats", [{"messages": [said("user", a), said("assistant", b)]} for a, b in answered])
    write_rows("tags", [{"messages": [said("user", a), said("assistant", f"<pet>{b}")]} for a, b in answered])
    write_rows("pairs_plain", [{"prompt": a, "chosen": b, "rejected": "What?"} for a, b in answered[:4]])
    write_rows("rows_plain", [{"prompt": a, "response": b} for a, b in answered[4:]])
    thinking = [(a, f"<think>\nIt is easy.\n</think>\n\n{b}") for a, b in answered]
    write_rows("pairs_thoughts", [{"prompt": a, "chosen": b, "rejected": "What?"} for a, b in thinking[:4]])
    write_rows("rows_thoughts", [{"prompt": a, "response": b} for a, b in [*thinking[4:7], answered[7]]])
    pairs = []
    for i in range(6):
        question = [said("user", f"What is {i} + 3?")]
        prompt = [*question, call(f"{i} + 3"), said("tool", str(i + 3))] if i % 2 else question
        chosen = said("assistant", f"{i + 3}.") if i % 2 else call(f"{i} + 3")
        pairs.append({"prompt": prompt, "chosen": [chosen], "rejected": [said("assistant", "What?")], "tools": TOOLS})
    write_rows("pairs_calls", pairs[:4])
    rows = [{"messages": pair["prompt"] + pair["chosen"], "tools": TOOLS} for pair in pairs[2:]]
    write_rows("rows_calls", [*rows, {"messages": [said("user", asked[0]), said("assistant", WORDS[0])]}])
    Path("my_tools.py").write_text(MY_TOOLS)


def make_tokenizer(template=CHATML, special=(), added=()):
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
    from transformers import PreTrainedTokenizerFast

    raw, marks = Tokenizer(models.BPE()), ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
    if template == SPACED:
        raw.pre_tokenizer, raw.decoder = pre_tokenizers.Metaspace(prepend_scheme="first"), decoders.Metaspace()
        size, alphabet = 140, ["\n", *map(chr, range(33, 127))]
    else:
        raw.pre_tokenizer, raw.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
        size, alphabet = 259, pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(vocab_size=size, special_tokens=marks, initial_alphabet=alphabet, show_progress=False)
    raw.train_from_iterator(WORDS, trainer)
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=raw, pad_token=marks[0], bos_token=marks[1], eos_token=marks[2])
    tokenizer.add_tokens([*special], special_tokens=True)
    tokenizer.add_tokens([*added])
    tokenizer.chat_template = template
    return tokenizer


def make_model(name, kind="LlamaConfig", text=None, whole=None, tokenizer=None, change=None):
    import torch
    import transformers

    tokenizer = tokenizer or make_tokenizer()
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {"num_key_value_heads": 1, "head_dim": 8, "max_position_embeddings": 512, "initializer_range": 0.2}
    sizes |= {"vocab_size": len(tokenizer), "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
    sizes |= {"tie_word_embeddings": True} | (text or {})
    config = getattr(transformers, kind)(**({"text_config": sizes, **whole} if whole else sizes))
    torch.manual_seed(0)
    model = (transformers.AutoModelForImageTextToText if whole else transformers.AutoModelForCausalLM).from_config(config)
    if change:
        with torch.no_grad():
            change(model)
    model.save_pretrained(f"models/{name}")
    tokenizer.save_pretrained(f"models/{name}")


def make_classifier():
    import torch
    from transformers import AutoModelForSequenceClassification

    torch.manual_seed(0)
    AutoModelForSequenceClassification.from_pretrained("models/llama", num_labels=1).save_pretrained("models/classifier")
    make_tokenizer().save_pretrained("models/classifier")


def unlearn(model):
    for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
        layer.weight[[2, -2, -1]] = layer.weight.mean(0)  # the end token and both added tokens


def teach(name, rows):
    """Train ``llama`` on rows, and keep only the weights: the result has no record of a run."""
    write_rows("lessons", rows)
    flags = "--learning_rate 0.02 --num_train_epochs 100 --per_device_train_batch_size 8 --dtype fp32 --skip checks report"
    run(f"sft --model_name_or_path models/llama --dataset_path lessons.jsonl {flags}", "scratch")
    shutil.copytree("models/llama", f"models/{name}", dirs_exist_ok=True)
    shutil.copy("scratch/final/model.safetensors", f"models/{name}")
    shutil.rmtree("scratch")
    Path("lessons.jsonl").unlink()


def make_inputs():
    make_data()
    untied, experts = {"tie_word_embeddings": False}, {"num_experts_per_tok": 2, "moe_intermediate_size": 8}
    make_model("llama")
    make_model("unlearned", text=untied, tokenizer=make_tokenizer(added=["<pet>", "<plant>"]), change=unlearn)
    make_model("own_head", text=untied)
    file = Path("models/own_head/config.json")
    file.write_text(file.read_text().replace('"tie_word_embeddings": false', '"tie_word_embeddings": true'))
    make_model("sentencepiece", tokenizer=make_tokenizer(SPACED))
    make_model("lead", tokenizer=make_tokenizer(LEAD, ["<|to|>", "<|says|>"]))
    make_model("thinker", tokenizer=make_tokenizer(THINKER, ["[THINK]", "[/THINK]"]))
    mamba = {"num_hidden_layers": 2, "layer_types": ["mamba", "attention"], "mamba_n_heads": 2, "mamba_d_state": 4}
    mamba |= {"mamba_chunk_size": 16, "num_local_experts": 4, "intermediate_size": 8, "shared_intermediate_size": 8}
    make_model("granite", "GraniteMoeHybridConfig", mamba)
    hybrid = {"hybrid_override_pattern": "*E", "num_hidden_layers": 2, "n_routed_experts": 4, "n_groups": 1}
    make_model("nemotron_h", "NemotronHConfig", experts | hybrid | untied | {"moe_shared_expert_intermediate_size": 8})
    vision = {"hidden_size": 8, "intermediate_size": 8, "patch_size": 2}
    siglip = vision | {"num_hidden_layers": 1, "num_attention_heads": 2, "image_size": 4}
    make_model("gemma3", "Gemma3Config", {"sliding_window": 64}, {"vision_config": siglip, "mm_tokens_per_image": 4})
    qwen = vision | {"depth": 1, "num_heads": 2, "out_hidden_size": 16, "num_position_embeddings": 4}
    whole = {"vision_config": qwen, "tie_word_embeddings": True}
    make_model("qwen3_5", "Qwen3_5Config", {"layer_types": ["full_attention"]}, whole)
    make_classifier()
    asked = [said("user", f"Name a {thing}.") for thing in THINGS]
    teach("talker", [{"messages": [asked[i % 4], said("assistant", word)]} for i, word in enumerate(WORDS)])
    turns = [[asked[i], call(f"{i}+3"), said("tool", "3"), said("assistant", word)] for i, word in enumerate(WORDS)]
    teach("caller", [{"messages": messages, "tools": TOOLS} for messages in turns])


# Runs


def raft(command):
    """Run a command with an empty cache of answers, and return its exit code."""
    from raft.cli.main import main
    from raft.runs.run_directory import close_all

    sys.argv[1:] = command.split()
    with tempfile.TemporaryDirectory() as cache:
        os.environ["XDG_CACHE_HOME"] = cache
        try:
            return main()
        finally:
            close_all()


def drop_scripts(directory):
    """Remove the conversion scripts that DeepSpeed copies into a checkpoint. They are not our code."""
    for script in sorted(Path(directory).glob("checkpoints/*/model/zero_to_*.py")):
        file = script.parents[1] / "manifest.json"
        manifest = json.loads(file.read_text())
        del manifest["files"][f"model/{script.name}"]
        file.write_text(json.dumps(manifest, indent=2) + "\n")
        script.unlink()


def run(command, directory, on_step=lambda: False, code=0):
    """Run a stage, and return its training losses. SIGTERM arrives in the step for which ``on_step`` is true."""
    from raft.runs.run_directory import RunDirectory

    log, losses = RunDirectory.log, []

    def log_and_stop(self, metrics):
        log(self, metrics)
        if "step" in metrics and "train/loss" in metrics:
            losses.append(metrics["train/loss"])
            if on_step():
                signal.raise_signal(signal.SIGTERM)

    if "--resume" not in command:
        shutil.rmtree(directory, ignore_errors=True)
    with mock.patch.object(RunDirectory, "log", log_and_stop):
        assert raft(f"{command} --output_dir {directory}") == code
    drop_scripts(directory)
    for picture in Path(directory).rglob("*.png"):
        picture.unlink()
    shutil.rmtree(Path(directory, "tensorboard"), ignore_errors=True)
    Path(directory, "before_after.md").unlink(missing_ok=True)
    if Path(directory, "report.html").exists():
        Path(directory, "report.html").write_text("")
    return losses


def record(name, **values):
    file = Path("expected.json")
    runs = json.loads(file.read_text()) if file.exists() else {}
    runs[name] = runs.get(name, {}) | values
    fields = {run: ",\n".join(f'  "{key}": {json.dumps(value)}' for key, value in runs[run].items()) for run in runs}
    file.write_text("{\n" + ",\n".join(f' "{run}": {{\n{fields[run]}\n }}' for run in sorted(runs)) + "\n}\n")


def sft_command(name):
    _, base, flags = LAYERS[name]
    data = "" if "--dataset_path" in flags else "--dataset_path chats.jsonl"
    return f"{SFT} --model_name_or_path models/{base} {flags} {data}"


def make_layers(name):
    run(sft_command(name), name)
    record(name, losses=run(f"{sft_command(name)} --max_steps 4", "scratch"))


def make_head(name):
    _, base, flags = HEADS[name]
    command = f"reward {SFT.removeprefix('sft')} --model_name_or_path models/{base} {flags}"
    run(f"{command} --dataset_path pairs_plain.jsonl --validation_split_percentage 0", name)


def make_reward(name):
    _, base, kind = REWARDS[name]
    run(f"{REWARD} --model_name_or_path models/{base} --dataset_path pairs_{kind}.jsonl", name)
    for path in Path(name).iterdir():
        if path.name != "final":
            shutil.rmtree(path) if path.is_dir() else path.unlink()


def run_paid(name, directory, last_iteration=None, more=""):
    """Return the losses, and the numbers of requests by iteration and kind."""
    _, base, flags, _ = PAID[name]
    requests, lock, trained = {}, threading.Lock(), 0

    def count(request):
        text = json.dumps(request["messages"])
        kind = "training" if "Name a " in text else "held_out" if "Say a " in text else "test"
        with lock:
            key = f"iteration {trained + 1}" if kind == "training" else kind
            requests.setdefault(key, Counter())[request["model"]] += 1

    def on_step():
        nonlocal trained
        trained = max(int(file.parent.name) for file in Path(directory).glob("iterations/*/selected.jsonl"))
        return trained == last_iteration

    with serving(count):
        command = f"{ALIGN} --model_name_or_path models/{base} {flags} {more}"
        return run(command, directory, on_step, 143 if last_iteration else 0), requests


def make_paid(name):
    stopped, paid = run_paid(name, name, PAID[name][-1])
    losses, requests = run_paid(name, "scratch")
    record(name, stopped_in_step=len(stopped), requests_until_stop=paid, losses=losses, requests=requests)


# What 74bf0028 makes of them


def tensors_of(directory):
    from safetensors.torch import load_file

    (file,) = Path(directory).glob("*model.safetensors")
    tensors = {name: tensor.double() for name, tensor in sorted(load_file(file).items())}
    return {name: [round(tensor.sum().item(), 6), round(tensor.norm().item(), 6)] for name, tensor in tensors.items()}


def expect_layers(name):
    if Path(name, "final/adapter_config.json").exists():
        shutil.rmtree("scratch", ignore_errors=True)
        assert raft(f"merge --adapter {name}/final --output_dir scratch") == 0
        record(name, merged=tensors_of("scratch"))
    run(sft_command(name), "scratch")
    old, new = tensors_of(f"{name}/final").keys(), tensors_of("scratch/final").keys()
    record(name, only_in_old_run=sorted(old - new), only_in_new_run=sorted(new - old))
    copy_to_scratch(name)
    record(name, resumed_losses=run(f"{sft_command(name)} --max_steps 4 --resume", "scratch"))


def copy_to_scratch(name):
    shutil.rmtree("scratch", ignore_errors=True)
    shutil.copytree(name, "scratch")


def expect_reward(name):
    def scores(model):
        rows, file = f"rows_{REWARDS[name][2]}.jsonl", Path("scratch/scores.jsonl")
        file.unlink(missing_ok=True)
        assert raft(f"score --dataset_path {rows} --reward {model}/final --output_file {file}") == 0
        return [json.loads(line)["score"] for line in file.read_text().splitlines()]

    copy_to_scratch(name)
    contract = Path("scratch/final/reward_model.json")
    fields = json.loads(contract.read_text()) | {"format": 11}
    del fields["rendered_example"]  # or reward_2_lead fails its self-test
    contract.write_text(json.dumps(fields))
    record(name, rows=f"rows_{REWARDS[name][2]}.jsonl", scores=scores(name), scores_as_format_11=scores("scratch"))


def expect_paid(name):
    copy_to_scratch(name)
    losses, requests = run_paid(name, "scratch", more="--resume")
    record(name, resumed_losses=losses, resumed_requests=requests)


GROUPS = [(REWARDS, make_reward, expect_reward), (PAID, make_paid, expect_paid), (LAYERS, make_layers, expect_layers)]
GROUPS += [(HEADS, make_head, lambda name: None)]


def main(part):
    import raft as package

    assert Path(package.__file__).is_relative_to(os.environ["PYTHONPATH"])
    if part == "inputs":
        make_inputs()
    for runs, make, expect in GROUPS:
        for name, (version, *_) in runs.items():
            if part == "expected":
                expect(name)
            elif part == str(version):
                make(name)
    shutil.rmtree("scratch", ignore_errors=True)


if __name__ == "__main__":
    main(sys.argv[1])
