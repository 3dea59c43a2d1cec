"""The text that chat templates put between the generation prompt and the answer."""

import pytest

from raft.data.chat.sampled_responses import answer_text
from raft.data.chat.templates import ConversationTemplate
from raft.data.tokens.encoding import encode_scored
from raft.rewards.models.contract import ContractTokenizer, RewardContract
from raft.rollout.samplers.model_sampler import TextStream
from tests.conftest import build_tokenizer

END, CHANNEL, EMPTY = "<|im_end|>", "<|to|>user<|says|>", "<think>\n\n</think>\n\n"
CHAT = [{"role": role, "content": text} for role, text in zip(["user", "assistant"] * 2, "ABCD", strict=True)]


def tokenizer_with(folder, opened="", last="", earlier="", end=END):
    tokenizer = build_tokenizer(folder)
    tokenizer.add_tokens(["<|to|>", "<|says|>"], special_tokens=True)
    tokenizer.chat_template = (
        "{% for m in messages %}<|im_start|>{{ m.role }}:{% if m.role == 'user' %}{{ m.content }}{% else %}"
        f"{{{{ ({last!r} if loop.last else {earlier!r}) + m.content }}}}{end}"
        f"{{% endif %}}{{% endfor %}}{{% if add_generation_prompt %}}<|im_start|>assistant:{opened}{{% endif %}}"
    )
    return tokenizer


def trained(tokenizer, messages=CHAT):
    return [segment.text for segment in ConversationTemplate(tokenizer).segments(messages) if segment.is_response]


@pytest.mark.parametrize(
    ("form", "expected"),
    [
        ({"last": CHANNEL, "earlier": CHANNEL}, [f"{CHANNEL}B{END}", f"{CHANNEL}D{END}"]),
        ({"last": EMPTY}, [f"{EMPTY}D{END}"]),
        ({"opened": "<think>\n", "last": EMPTY}, [f"\n</think>\n\nD{END}"]),
        ({"opened": "<think>\n"}, [f"\n</think>\n\nD{END}"]),
        ({"opened": EMPTY}, [f"D{END}"]),
        ({"end": ""}, ["B", f"D{END}"]),
    ],
)
def test_training_sampling_and_rewards_agree(tmp_path, form, expected):
    tokenizer = tokenizer_with(tmp_path, **form)
    assert trained(tokenizer) == expected
    template = ConversationTemplate(tokenizer)
    row, prompt = template.encode(CHAT)[0], template.encode_prompt(CHAT[:3])
    assert row[: len(prompt)] == prompt
    assert encode_scored(template, CHAT[:3], "D")[0] == row
    for text in ("D", answer_text(tokenizer, row[len(prompt) :])):
        assert ContractTokenizer(tokenizer, RewardContract()).encode(CHAT[:3], text) == row


def test_an_answer_with_thoughts_gets_no_empty_ones(tmp_path):
    answer = CHAT[1] | {"content": "<think>Hm</think>B"}
    assert trained(tokenizer_with(tmp_path, last=EMPTY), [CHAT[0], answer]) == [answer["content"] + END]


def test_a_channel_is_not_part_of_the_answer(tmp_path):
    tokenizer, shown = tokenizer_with(tmp_path, last=CHANNEL), []
    stream = TextStream(tokenizer, [], shown.append)
    for token in (tokens := tokenizer(f"<|to|>self<|says|>Hm{CHANNEL}It is.{END}").input_ids):
        stream.add(token)
    assert answer_text(tokenizer, tokens) == "".join(shown) == "It is."


def test_a_stored_reward_model_keeps_its_rows(tmp_path):
    tokenizer = tokenizer_with(tmp_path, last=EMPTY)
    (tmp_path / "reward_model.json").write_text("{}")
    assert ContractTokenizer(tokenizer, RewardContract.load(str(tmp_path))).text(CHAT[:1], "B").endswith(f":B{END}")
