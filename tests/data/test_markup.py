"""A tokenizer's markup is worked out once, and again when the tokenizer or the format changes."""

from raft.data.chat.markup import end_tokens, markup_of
from raft.data.chat.sampled_responses import sampled_texts
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tokenizing import Rendering
from raft.data.chat.tool_calls import with_tools
from raft.data.messages import assistant, user
from tests.thinkers import END, thinker

CHAT = [user("A"), assistant("B")]
CHANNEL = "<|channel|>final<|message|>"


def response_of(template):
    return template.segments(CHAT)[-1].text


def test_the_template_is_probed_once_for_all_readers(tiny_model, monkeypatch):
    tokenizer = thinker(tiny_model, "harmony")
    tokens = tokenizer(f"{CHANNEL}B{END}").input_ids
    asked = with_tools([user("A")], [{"name": "calc"}])

    def read():
        turn = ConversationTemplate(tokenizer).tool_turns.read(asked, tokens)
        return end_tokens(tokenizer), sampled_texts(tokenizer, tokens, ""), turn

    expected = [tokenizer.eos_token_id], ("B", "B"), ("B", [])
    assert read() == expected
    rendered, apply = [], tokenizer.apply_chat_template

    def counted(messages, **options):
        rendered.append(messages)
        return apply(messages, **options)

    monkeypatch.setattr(tokenizer, "apply_chat_template", counted)
    assert read() == expected
    assert rendered == []


def test_a_replaced_chat_template_is_probed_again(tiny_model):
    tokenizer = thinker(tiny_model, "harmony")
    template = ConversationTemplate(tokenizer)
    assert response_of(template) == f"{CHANNEL}B{END}"
    tokenizer.chat_template = tokenizer.chat_template.replace(END, "<|endoftext|>")
    assert markup_of(tokenizer).answer.end == tokenizer.convert_tokens_to_ids("<|endoftext|>")
    assert response_of(template) == response_of(ConversationTemplate(tokenizer)) == f"{CHANNEL}B<|endoftext|>"


def test_tokens_that_are_added_or_named_later_count(tiny_model):
    tokenizer = thinker(tiny_model)
    tokenizer.chat_template = tokenizer.chat_template.replace(END, "{{ pad_token }}")
    assert markup_of(tokenizer).answer.end == tokenizer.pad_token_id
    tokenizer.pad_token = "<|im_start|>"
    assert markup_of(tokenizer).answer.end == tokenizer.convert_tokens_to_ids("<|im_start|>")
    assert "<|new|>" not in ConversationTemplate(tokenizer).texts.control_tokens
    tokenizer.add_tokens(["<|new|>"], special_tokens=True)
    assert "<|new|>" in ConversationTemplate(tokenizer).texts.control_tokens


def test_two_renderings_share_a_tokenizer(tiny_model):
    tokenizer = thinker(tiny_model, "harmony")
    without_leads = ConversationTemplate(tokenizer, rendering=Rendering(has_leads=False))
    assert response_of(ConversationTemplate(tokenizer)) == f"{CHANNEL}B{END}"
    assert response_of(without_leads) == f"B{END}"
