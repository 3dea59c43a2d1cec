"""Episodes are trained with their arguments in the order that llama-server allows."""

import json
from itertools import compress
from pathlib import Path

from raft.algorithms.loop.run import OnPolicyRun
from raft.cli.main import main
from raft.data.chat.templates import ConversationTemplate
from raft.data.loading import load_rows
from raft.data.tokens.encoding import encode_rows
from raft.rollout.samples import read_samples
from raft.runs.files import write_jsonl
from tests.thinkers import teach, thinker

CODE = '''
def tide(port: str, days: int = 1):
    """Tide.

    Args:
        port: P
        days: D
    """
    return "High"

def one(completions):
    return [1.0] * len(completions)
'''
SAMPLED, SORTED = '{"days": 2, "port": "Ayr"}', '{"port": "Ayr", "days": 2}'


def test_raft_and_sft_sort_each_turn_and_keep_the_results(tiny_model, tmp_path, monkeypatch, no_reports):
    from transformers.utils import get_json_schema

    monkeypatch.chdir(tmp_path)
    Path("own.py").write_text(CODE)
    exec(CODE, functions := {})
    tokenizer, question = thinker(tiny_model), [{"role": "user", "content": "Tide?"}]
    tools = json.loads(json.dumps([get_json_schema(functions["tide"])]))
    prompt = tokenizer.apply_chat_template(question, tools=tools, tokenize=False, add_generation_prompt=True)
    call = f'<tool_call>\n{{"name": "tide", "arguments": {SAMPLED}}}\n</tool_call><|im_end|>'
    teach(tiny_model, tokenizer, Path("model"), [(prompt, call)])
    write_jsonl(Path("rows.jsonl"), [{"prompt": "Tide?"}])
    write_jsonl(Path("held.jsonl"), [{"prompt": "Wind?"}])
    trained, train = [], OnPolicyRun.train
    monkeypatch.setattr(
        OnPolicyRun, "train", lambda self, rows, *loss, **how: trained.extend(rows) or train(self, rows, *loss, **how)
    )
    line = (
        "align --model_name_or_path model --dataset_path rows.jsonl --eval_dataset_path held.jsonl --output_dir run "
        "--tools own.py:tide --reward own.py:one --num_raft_iteration 1 --raft_batch_size 1 --num_samples_per_prompt 2 "
        "--temperature 0.1 --learning_rate 1e-5 --output_max_length 200 --max_turns 2 --skip best checks report"
    )
    assert main(line.split()) == 0

    selected = Path("run/iterations/0001/selected.jsonl")
    (sample,) = read_samples(selected)
    rows = load_rows(str(selected), kinds={"conversation"}).rows
    trained += encode_rows(rows, ConversationTemplate(tokenizer), max_length=2000).rows
    results = [token for token, is_own in zip(sample.response_tokens, sample.loss_mask, strict=True) if not is_own]
    assert SAMPLED in tokenizer.decode(sample.response_tokens)
    assert len(trained) == 2
    for row in trained:
        own = tokenizer.decode([*compress(row.tokens, row.loss_mask)])
        assert SORTED in own
        assert SAMPLED not in own
        context = [token for token, has_loss in zip(row.tokens, row.loss_mask, strict=True) if not has_loss]
        assert context == tokenizer.encode(prompt, add_special_tokens=False) + results
    assert "High" in tokenizer.decode(results)
