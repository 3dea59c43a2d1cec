"""Reward models without a contract get the scores that the code of their cards computes."""

import json
import shutil
from pathlib import Path

import peft
import pytest
import torch
from tokenizers.processors import TemplateProcessing
from transformers import AutoConfig, AutoModelForSequenceClassification, AutoTokenizer

from raft.cli.main import main
from tests import published
from tests.conftest import CHAT_TEMPLATE
from tests.published import edit, raft, scores

DIALOGUES = [("Name a river.", "The Nile."), ("Name a planet, please.", "Mars, I think.")]
OWN_CODE = """
import torch
from transformers import LlamaModel, LlamaPreTrainedModel
from transformers.modeling_outputs import SequenceClassifierOutput

class {name}(LlamaPreTrainedModel):
    def __init__(self, config):
        super().__init__(config)
        self.model = LlamaModel(config)
        self.{head}, self.gate = torch.nn.Linear(32, {width}), torch.nn.Linear(32, {width})
        self.post_init()

    def forward(self, input_ids, attention_mask=None, **_):
        assert {any_text} or input_ids[0, 0] == 1, "expected the markup of the template"
        last = self.model(input_ids, attention_mask)[0][:, -1]
        return SequenceClassifierOutput(logits=(self.{head}(last) * self.gate(last).softmax(-1)).sum(-1))
"""


@pytest.fixture(autouse=True)
def _model(tiny_reward_model, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(tiny_reward_model, "rm")


def by_card(encode, **options):
    tokenizer = AutoTokenizer.from_pretrained("rm", **options)
    model = AutoModelForSequenceClassification.from_pretrained("rm", **options).eval()
    return pytest.approx([model(**encode(tokenizer, *one)).logits.item() for one in DIALOGUES], abs=1e-4)


def as_chat(tokenizer, prompt, response):
    chat = [{"role": "user", "content": prompt}, {"role": "assistant", "content": response}]
    return tokenizer.apply_chat_template(chat, return_tensors="pt")


@pytest.mark.parametrize("pad", [0, 2, None])
@pytest.mark.parametrize("end", ["<|im_end|>\n", "<|im_end|>", " <|im_end|>", "<|endoftext|>\n<|im_end|><|im_end|>"])
def test_a_chat_is_scored_where_transformers_scores_it(end, pad):
    """Also if EOS (2) is the pad token, which transformers skips."""
    Path("rm/chat_template.jinja").write_text(CHAT_TEMPLATE.replace("<|im_end|>\n", end))
    edit("rm/config.json", pad_token_id=pad)
    Path("typed.json").write_text('{"max_length": 400}')
    expected = by_card(as_chat)
    assert scores("rm", DIALOGUES) == expected
    assert scores("rm", DIALOGUES, "--reward_contract typed.json") == expected


def test_an_adapter_is_read_before_the_pad_token_of_its_tokenizer(tiny_model):
    """As TRL trains one: EOS pads, but the base's config.json does not say so."""
    tokenizer = AutoTokenizer.from_pretrained(tiny_model, pad_token="<|im_end|>")
    tokenizer.chat_template = CHAT_TEMPLATE.replace("<|im_end|>\n", "<|im_end|>")
    model = AutoModelForSequenceClassification.from_pretrained(tiny_model, pad_token_id=tokenizer.pad_token_id)
    model = peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS")).eval()
    model.save_pretrained("adapter")
    tokenizer.save_pretrained("adapter")
    expected = [model(**as_chat(tokenizer, *one)).logits.item() for one in DIALOGUES]
    raft("merge --adapter adapter --output_dir merged")
    for folder in ("adapter", "merged"):
        assert scores(folder, DIALOGUES) == pytest.approx(expected, abs=1e-4)


def test_a_contract_reads_the_score_at_eos():
    Path("eos.json").write_text('{"score_token": "eos"}')
    expected = by_card(lambda *given: {"input_ids": as_chat(*given).input_ids[:, :-1]})
    assert scores("rm", DIALOGUES) != expected
    assert scores("rm", DIALOGUES, "--reward_contract eos.json") == expected


def test_plain_text_gets_no_eos_that_the_tokenizer_does_not_add():
    expected = by_card(lambda tokenizer, prompt, response: tokenizer(f"{prompt} {response}", return_tensors="pt"))
    assert scores("rm,template=raw", DIALOGUES) == expected


def test_an_encoder_with_one_output_reads_a_pair_and_a_lone_text_as_one():
    shutil.rmtree("rm")
    published.build("BERT", Path("rm"))
    AutoModelForSequenceClassification.from_pretrained("rm", num_labels=1).save_pretrained("rm")
    assert scores("rm", DIALOGUES) == by_card(lambda tokenizer, *texts: tokenizer(*texts, return_tensors="pt"))
    Path("typed.json").write_text('{"max_length": 10}')
    cut = by_card(lambda tokenizer, *texts: tokenizer(*texts, truncation=True, max_length=10, return_tensors="pt"))
    assert scores("rm", DIALOGUES, "--reward_contract typed.json") == cut
    alone = scores("rm", [("", text) for _, text in DIALOGUES])
    assert alone == by_card(lambda tokenizer, _, text: tokenizer(text, return_tensors="pt"))


def with_own_code(name, head, width=5, *, any_text=True, auto="AutoModelForSequenceClassification"):
    code, names = OWN_CODE.format(name=name, head=head, width=width, any_text=any_text), {"__name__": __name__}
    exec(code.replace("from transformers import", "from transformers.models.llama import"), names)
    names[name].__module__ = "transformers.models.llama.modeling_llama"  # transformers reads its source
    torch.manual_seed(0)
    names[name](AutoConfig.from_pretrained("rm")).save_pretrained("rm")
    Path(f"rm/{head}_{width}.py").write_text(code)
    edit("rm/config.json", auto_map={auto: f"{head}_{width}.{name}"})


@pytest.mark.parametrize(
    ("name", "head", "any_text"),
    [("WeightedForSequenceClassification", "score", True), ("LlamaForRewardModelWithGating", "v_head", False)],
)
def test_the_forward_pass_of_a_models_own_code_is_used(name, head, any_text, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "modules"))
    with_own_code(name, head, any_text=any_text)
    run = ["score", "--dataset_path", "asked.jsonl", "--reward", "rm"]
    assert scores("rm", DIALOGUES, "--trust_remote_code") == by_card(as_chat, trust_remote_code=True)
    assert main(run) == 2
    assert "--trust_remote_code" in capsys.readouterr().err.splitlines()[-1]


def test_own_code_for_an_older_transformers_scores_and_is_planned(tiny_model, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "modules"))
    with_own_code("Older", "aspects", any_text=False)
    expected, code = by_card(as_chat, trust_remote_code=True), Path("rm/aspects_5.py")
    code.write_text(f"{code.read_text()}from transformers.models.llama.modeling_llama import LLAMA_INPUTS_DOCSTRING")
    plan = f"align --model_name_or_path {tiny_model} --trust_remote_code --dataset_path raft:sums --dry_run --reward"
    raft(f"{plan} rm")
    assert scores("rm", DIALOGUES, "--trust_remote_code") == expected
    scores("rm", DIALOGUES, "--trust_remote_code --reward_dtype bf16")
    assert "in bf16, so close scores tie" in capsys.readouterr().err

    code.write_text(f"{code.read_text()}, LlamaFlashAttention2")
    shutil.copytree("rm", "oldest")
    for command in (plan, "score --trust_remote_code --dataset_path asked.jsonl --reward"):
        assert main([*command.split(), "oldest"]) == 2
        assert "correct that import in a local copy" in capsys.readouterr().err


@pytest.mark.parametrize("start", ["", "\n", "{{ bos_token }}"])
def test_a_text_has_one_bos_if_the_tokenizer_adds_one(start, capsys):
    tokenizer = AutoTokenizer.from_pretrained("rm", bos_token="<|endoftext|>")
    tokenizer.backend_tokenizer.post_processor = TemplateProcessing("B $A", special_tokens=[("B", 0)])
    tokenizer.chat_template, lacks_bos = start + CHAT_TEMPLATE, "bos" not in start
    tokenizer.save_pretrained("rm")
    expected = by_card(lambda *one: {"input_ids": torch.nn.functional.pad(as_chat(*one).input_ids, (+lacks_bos, 0))})
    assert scores("rm", DIALOGUES) == expected
    assert ("after BOS" in capsys.readouterr().err) == lacks_bos
    as_written = by_card(as_chat)
    for contract in ('{"chat_template": null}', '{"format": 7}'):
        Path("own.json").write_text(contract)
        assert scores("rm", DIALOGUES, "--reward_contract own.json") == as_written


@pytest.mark.parametrize("template", ["chat", "human_assistant"])
@pytest.mark.parametrize(("how", "lead"), [("dropped", ""), ("merged", "Briefly.\n\n")])
def test_a_contract_drops_or_merges_the_system_message(template, how, lead):
    Path("own.json").write_text(json.dumps({"system_message": how, "template": template}))
    expected = scores(f"rm,template={template}", [(lead + prompt, response) for prompt, response in DIALOGUES])
    system = {"role": "system", "content": "Briefly."}
    dialogues = [([system, {"role": "user", "content": prompt}], response) for prompt, response in DIALOGUES]
    assert scores("rm", dialogues, "--reward_contract own.json") == expected


def test_own_code_without_a_classifier_is_refused_with_the_reason(capsys):
    with_own_code("LlamaForRewardModel", "v_head", 1, auto="AutoModel")
    with pytest.raises(AssertionError):
        raft("score --reward rm --trust_remote_code --dataset_path raft:calculator_examples")
    assert "whose own code has no AutoModelForSequenceClassification" in capsys.readouterr().err


def test_own_code_that_fails_on_a_truncated_text_gets_a_remedy(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "modules"))
    with_own_code("Strict", "strict", any_text=False)
    Path("long.jsonl").write_text(json.dumps({"prompt": "Count.", "response": "1 2 " * 2000}))
    assert main(["score", "--dataset_path=long.jsonl", "--reward=rm", "--trust_remote_code"]) == 2
    assert "It was truncated. In --reward_contract" in capsys.readouterr().err


def test_a_head_of_several_layers_scores_in_bf16(tmp_path, monkeypatch):
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "modules"))
    layers = "= torch.nn.Sequential(torch.nn.Linear(32, 8), torch.nn.ReLU(), torch.nn.Linear(8, 1)),"
    monkeypatch.setitem(globals(), "OWN_CODE", OWN_CODE.replace("= torch.nn.Linear(32, {width}),", layers))
    with_own_code("DeepForSequenceClassification", "score", width=1)
    exact, rounded = (scores("rm", DIALOGUES, f"--trust_remote_code --reward_dtype {one}") for one in ("fp32", "bf16"))
    assert rounded == pytest.approx(exact, abs=0.01)
