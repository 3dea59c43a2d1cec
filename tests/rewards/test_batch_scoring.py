"""Many texts get the tokens that each has in isolation, and every rank scores some of them."""

import json
from random import Random

import pytest
from tokenizers import AddedToken, Regex, Tokenizer, models, normalizers, trainers
from tokenizers import pre_tokenizers as pre
from transformers import PreTrainedTokenizerFast
from transformers.models.qwen2.tokenization_qwen2 import PRETOKENIZE_REGEX

from raft.rewards.models.contract import ContractTokenizer, RewardContract
from tests.conftest import CHAT_TEMPLATE, run_ranks

ATOMS = [*"ab.1>'s  \n\t\u2581\u0301\u00a0中", " ", " a", " b", ". ", "<|im_end|>", "[r]", "[l]", "x y", "one"]
BYTES = pre.ByteLevel(add_prefix_space=False, use_regex=False)
MARKS = normalizers.Replace(" ", "\u2581")
STAGES = {
    "GPT-2": (None, pre.ByteLevel(add_prefix_space=False)),
    "SmolLM": (None, pre.Sequence([pre.Digits(True), pre.ByteLevel(add_prefix_space=False)])),
    "Qwen": (normalizers.NFC(), pre.Sequence([pre.Split(Regex(PRETOKENIZE_REGEX), "isolated"), BYTES])),
    "Granite": (None, pre.Sequence([pre.Split(Regex(PRETOKENIZE_REGEX), "removed", invert=True), BYTES])),
    "Llama 2": (None, pre.Metaspace(prepend_scheme="first", split=False)),
    "always a space": (None, pre.Metaspace(prepend_scheme="always")),
    "Gemma": (MARKS, pre.Split(" ", "merged_with_previous")),
    "legacy Llama": (normalizers.Sequence([normalizers.Prepend("\u2581"), MARKS]), None),
    "stripping": (normalizers.Strip(), pre.ByteLevel(add_prefix_space=False)),
    "phrases": (None, pre.Sequence([pre.Split(Regex(r"\S+ ?"), "isolated"), BYTES])),
    "no words": (None, BYTES),
}


@pytest.mark.parametrize("kind", STAGES)
@pytest.mark.parametrize(("template", "score_token"), [("chat", "template"), ("raw", "eos")])
def test_many_texts_have_the_tokens_of_few(kind, template, score_token, monkeypatch):
    monkeypatch.setattr("raft.core.internals.fast_tokenizing._MIN_TEXTS", 100)
    random, backend = Random(0), Tokenizer(models.BPE(unk_token="<unk>", fuse_unk=True))
    texts = ["".join(random.choices(ATOMS, k=random.randrange(16))) for _ in range(400)]
    backend.normalizer, backend.pre_tokenizer = STAGES[kind]
    special = ["<unk>", "<|im_start|>", "<|im_end|>"]
    plain = [text.replace("<|im_end|>", "") for text in texts]
    backend.train_from_iterator(plain, trainers.BpeTrainer(vocab_size=70, special_tokens=special, show_progress=False))
    backend.add_tokens([AddedToken("[r]", rstrip=True), AddedToken("[l", lstrip=True), "x y"])
    backend.add_tokens([AddedToken("  ", normalized=False)])
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<|im_end|>", chat_template=CHAT_TEMPLATE)
    reader = ContractTokenizer(tokenizer, RewardContract(template=template, score_token=score_token))
    dialogues = [([{"role": "user", "content": texts[i // 8]}], text) for i, text in enumerate(texts)]
    few = [row for start in range(0, len(texts), 50) for row in reader.encode_all(dialogues[start : start + 50])]
    assert reader.encode_all(dialogues) == few


SCORE = """
import json, sys
from pathlib import Path
from raft.core import distributed
from raft.rewards.source import Candidate
from raft.rewards.config import RewardConfig
from raft.rewards.rewards import load_rewards
from raft.runs.journal import Journal, use_journal

distributed.initialize()
journal, results = Journal(Path(sys.argv[2])), {}
journal.complete = sys.argv[3] == "resumed"
texts = [Candidate.from_text("Flour " * i, question="Bread?") for i in range(12)]
for name, size in (("default", None), ("given", 8), ("whole", 12)):
    with use_journal(journal):
        config = RewardConfig(sys.argv[1], reward_batch_size=size, reward_dtype="fp32", reward_self_test=False)
        scores = load_rewards(config).sources[0].source.score(texts, name=name)
    results[name] = sorted(len(unit) for *_, unit in journal.units_of(name)), scores
if distributed.is_main():
    print(json.dumps(results))
"""


def test_every_rank_has_a_batch_and_other_ranks_resume_with_them(tiny_reward_model, tmp_path):
    def scored(num_ranks, mode):
        return json.loads(run_ranks(SCORE, num_ranks, tiny_reward_model, tmp_path, mode).splitlines()[-1])

    first = scored(2, "new")
    assert [sizes for sizes, _ in first.values()] == [[6, 6], [4, 8], [12]]
    assert first["default"][1] == pytest.approx(first["whole"][1], abs=1e-5)
    assert scored(1, "resumed") == first
