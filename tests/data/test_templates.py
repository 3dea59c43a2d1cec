"""Prompts are prefixes of training rows, only responses have a loss, and BOS is never duplicated."""

from collections import Counter
from copy import deepcopy
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tokenizers.processors import TemplateProcessing
from transformers import AutoTokenizer

from raft.core.errors import UserError
from raft.data.chat.templates import OWN_ENDS, ConversationTemplate, joined

EOS = "<|im_end|>"
Messages = list[dict[str, str]]

# Like reasoning models: the thoughts of an answer are dropped when another turn follows.
FORGETFUL = (
    "{% for m in messages %}<|im_start|>{{ m['role'] }}\n"
    "{{ m['content'] if loop.last else m['content'].split('</think>')[-1] }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
# Like Llama: BOS is part of the text.
WITH_BOS = "{{ bos_token }}{% for m in messages %}[{{ m['role'] }}]{{ m['content'] }}{% if m['role'] == 'assistant' %}"
WITH_BOS += "{{ eos_token }}{% endif %}{% endfor %}{% if add_generation_prompt %}[assistant]{% endif %}"

# Like Mistral: a conversation must start with the user.
STRICT = "{% if messages[0]['role'] != 'user' %}{{ raise_exception('the user must start') }}{% endif %}" + WITH_BOS
# Like Gemma: system messages are rejected as well, and roles must alternate.
ALTERNATING = "{% for m in messages %}{% if (m['role'] == 'user') != (loop.index0 % 2 == 0) %}"
ALTERNATING += "{{ raise_exception('roles must alternate') }}{% endif %}{% endfor %}" + WITH_BOS


@pytest.fixture(scope="module")
def tokenizer(tiny_model: str) -> Any:
    return AutoTokenizer.from_pretrained(tiny_model)


@pytest.fixture(scope="module")
def bos_tokenizer(tiny_model: str) -> Any:
    """A tokenizer that prepends <|endoftext|> to every text, as Llama's does with its BOS."""
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    bos = "<|endoftext|>"
    tokenizer.bos_token = bos
    tokenizer.backend_tokenizer.post_processor = TemplateProcessing(
        single=f"{bos} $A", special_tokens=[(bos, tokenizer.convert_tokens_to_ids(bos))]
    )
    assert tokenizer("Hello").input_ids[0] == tokenizer.bos_token_id
    return tokenizer


def turns(*contents: str) -> Messages:
    return [{"role": ("user", "assistant")[i % 2], "content": content} for i, content in enumerate(contents)]


def runs(tokens: list[int], trained: list[bool]) -> list[list[int]]:
    """Return the contiguous runs of tokens with a loss."""
    found: list[list[int]] = [[]]
    for token, is_trained in zip(tokens, trained, strict=True):
        if is_trained:
            found[-1].append(token)
        elif found[-1]:
            found.append([])
    return [run for run in found if run]


# ---------------------------------------------------------------- the text


def test_chat_prompts_match_transformers(tokenizer: Any) -> None:
    messages = [{"role": "system", "content": "Be kind."}, *turns("Hello", "I am fine.", "Bread?")]
    template = ConversationTemplate(tokenizer, "chat")
    expected = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=True)["input_ids"]
    assert template.encode_prompt(messages) == expected


def test_human_assistant_text(tokenizer: Any) -> None:
    messages = [{"role": "system", "content": "Be kind."}, *turns("Hello", "I am fine.", "Bread?", "\nBake it.")]
    template = ConversationTemplate(tokenizer, "human_assistant")
    assert template.render_prompt(messages[:2]) == "Be kind.\n###Human: Hello\n###Assistant:"
    tokens, _ = template.encode(messages)
    assert tokenizer.decode(tokens) == (
        f"Be kind.\n###Human: Hello\n###Assistant: I am fine.{EOS}\n###Human: Bread?\n###Assistant:\nBake it.{EOS}"
    )


@pytest.mark.parametrize("bos", [False, True])
def test_human_assistant_markup_is_saved_as_a_chat_template(
    tiny_model: str, bos_tokenizer: Any, tmp_path: Path, bos: bool
) -> None:
    """A loaded tokenizer encodes a conversation as in training."""
    tokenizer = deepcopy(bos_tokenizer) if bos else AutoTokenizer.from_pretrained(tiny_model)
    tokenizer.chat_template = None
    trained = ConversationTemplate(tokenizer)
    trained.add_to_tokenizer()
    tokenizer.save_pretrained(tmp_path)
    saved = ConversationTemplate(AutoTokenizer.from_pretrained(tmp_path))
    assert trained.template == saved.template == "human_assistant"
    assert saved.tokenizer.chat_template
    for messages in (
        turns("Hello", "I am fine."),
        [{"role": "system", "content": "Be kind."}, *turns("Hello", "Fine.", "Bread?", "Bake it.")],
    ):
        assert saved.encode(messages) == trained.encode(messages)
        prompt = saved.tokenizer.apply_chat_template(messages[:-1], add_generation_prompt=True, return_dict=True)
        assert prompt["input_ids"] == trained.encode_prompt(messages[:-1]), "for other programs"
    unchanged = AutoTokenizer.from_pretrained(tiny_model)
    ConversationTemplate(unchanged, "human_assistant").add_to_tokenizer()
    assert unchanged.chat_template == AutoTokenizer.from_pretrained(tiny_model).chat_template


def test_raw_text(tokenizer: Any) -> None:
    tokens, _ = ConversationTemplate(tokenizer, "raw").encode(turns("Once upon", " a time.", " Then", " no more."))
    assert tokenizer.decode(tokens) == f"Once upon a time.{EOS} Then no more.{EOS}"


def test_auto_takes_the_chat_template_where_there_is_one(tiny_model: str) -> None:
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    assert ConversationTemplate(tokenizer).template == "chat"
    tokenizer.chat_template = None
    assert ConversationTemplate(tokenizer).template == "human_assistant"
    with pytest.raises(UserError, match="--template chat: the tokenizer has no chat template"):
        ConversationTemplate(tokenizer, "chat")


# ---------------------------------------------------------------- loss mask


def test_only_responses_and_their_eos_have_a_loss(tokenizer: Any) -> None:
    """Compared with ChatML assembled by hand."""

    def ids(text: str) -> list[int]:
        return tokenizer(text, add_special_tokens=False).input_ids

    tokens, trained = ConversationTemplate(tokenizer, "chat").encode(turns("Hello", "I am fine.", "Bread?", "Bake it."))
    pieces = [
        ("<|im_start|>user\nHello<|im_end|>\n<|im_start|>assistant\n", False),
        ("I am fine.<|im_end|>", True),
        ("\n<|im_start|>user\nBread?<|im_end|>\n<|im_start|>assistant\n", False),
        ("Bake it.<|im_end|>", True),
    ]
    assert tokens == [token for text, _ in pieces for token in ids(text)]
    assert trained == [is_response for text, is_response in pieces for _ in ids(text)]
    assert [run[-1] for run in runs(tokens, trained)] == [tokenizer.eos_token_id] * 2


@pytest.mark.parametrize("name", ["chat", "human_assistant", "raw"])
def test_last_only(tokenizer: Any, name: str) -> None:
    template = ConversationTemplate(tokenizer, name)  # type: ignore[arg-type]
    messages = turns("Hello", "I am fine.", "Bread?", "Bake it.")
    all_tokens, _ = template.encode(messages)
    tokens, trained = joined(template.encode_segments(template.segments(messages, last_only=True)))
    assert tokenizer.decode(tokens) == tokenizer.decode(all_tokens)
    (run,) = runs(tokens, trained)
    assert tokenizer.decode(run).strip() == f"Bake it.{EOS}"
    assert trained[-1]


def test_an_earlier_answer_that_has_lost_its_thoughts_has_no_loss(tiny_model: str) -> None:
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    tokenizer.chat_template = FORGETFUL
    template = ConversationTemplate(tokenizer)
    messages = turns("Hello", "<think>hm</think>Fine.", "Bread?", "<think>oh</think>Bake it.")
    tokens, trained = template.encode(messages)
    assert [*map(tokenizer.decode, runs(tokens, trained))] == [f"<think>oh</think>Bake it.{EOS}"]
    assert "hm" not in tokenizer.decode(tokens)  # the model did not see it in later turns
    prompt = template.encode_prompt(messages[:-1])
    assert tokens[: len(prompt)] == prompt
    # Without thoughts, the same template rewrites nothing, and both answers have a loss.
    assert len(runs(*template.encode(turns("Hello", "Fine.", "Bread?", "Bake it.")))) == 2


def started_by_the_assistant(*contents: str, system: str | None = None) -> Messages:
    lead = [] if system is None else [{"role": "system", "content": system}]
    return [*lead, {"role": "assistant", "content": "Welcome."}, *turns(*contents)]


@pytest.mark.parametrize("system", [None, "Be kind."])
@pytest.mark.parametrize("name", ["chat", "human_assistant", "raw"])
def test_assistant_turn_before_the_first_user_turn_is_context(tokenizer: Any, name: str, system: str | None) -> None:
    template = ConversationTemplate(tokenizer, name)  # type: ignore[arg-type]
    messages = started_by_the_assistant("Hello", "I am fine.", "Bread?", "Bake it.", system=system)
    tokens, trained = template.encode(messages)
    assert [tokenizer.decode(run).strip() for run in runs(tokens, trained)] == [f"I am fine.{EOS}", f"Bake it.{EOS}"]
    assert "Welcome." in tokenizer.decode(tokens)
    for end in (-1, -3):
        prompt = template.encode_prompt(messages[:end])
        assert tokens[: len(prompt)] == prompt
    last, _ = joined(template.encode_segments(template.segments(messages, last_only=True)))
    assert tokenizer.decode(last) == tokenizer.decode(tokens)


@pytest.mark.parametrize("system", [None, "Be kind."])
@pytest.mark.parametrize("chat_template", [STRICT, ALTERNATING])
def test_leading_assistant_turn_is_dropped_if_the_chat_template_rejects_it(
    tiny_model: str, chat_template: str, system: str | None
) -> None:
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    tokenizer.chat_template = chat_template
    template = ConversationTemplate(tokenizer)
    contents = ("Hello", "I am fine.", "Bread?", "Bake it.")
    messages = started_by_the_assistant(*contents, system=system)
    without = [message for message in messages if message["content"] != "Welcome."]
    assert template.encode(messages) == template.encode(without)
    assert template.render_prompt(messages[:-1]) == template.render_prompt(without[:-1])
    assert len(runs(*template.encode(messages))) == 2


def test_other_errors_of_the_chat_template_are_raised(tiny_model: str) -> None:
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    tokenizer.chat_template = ALTERNATING
    message = "the chat template rejects a conversation of user, user: roles must alternate"
    with pytest.raises(UserError, match=f"^{message}$"):
        ConversationTemplate(tokenizer).render_prompt([*started_by_the_assistant("Hello"), *turns("Bread?")])


def test_conversation_of_no_messages_is_a_user_error(tokenizer: Any) -> None:
    with pytest.raises(UserError, match="the chat template rejects a conversation of no messages: Cannot apply"):
        ConversationTemplate(tokenizer, "chat").render_prompt([])


def test_sampled_tokens_are_used_unchanged(tokenizer: Any) -> None:
    """Even with an unusual tokenisation and without EOS."""
    template = ConversationTemplate(tokenizer)
    sampled = [tokenizer.convert_tokens_to_ids(letter) for letter in "Bread"]
    assert sampled != template.texts.encode("Bread")
    tokens, trained = template.encode(turns("Hello", "Bread"), response_tokens=sampled)
    assert tokens == template.encode_prompt(turns("Hello")) + sampled
    assert runs(tokens, trained) == [sampled]


@pytest.mark.parametrize("name", ["chat", "human_assistant", "raw"])
@settings(max_examples=40, deadline=None)
@given(contents=st.lists(st.text(max_size=30), min_size=1, max_size=3))
def test_prompt_is_a_prefix_of_the_row_and_decoding_gives_the_responses(
    tokenizer: Any, name: str, contents: list[str]
) -> None:
    """For any text and at every turn, sampling and training see the same tokens."""
    template = ConversationTemplate(tokenizer, name)  # type: ignore[arg-type]
    messages = turns(*[side for content in contents for side in ("q " + content, content)])
    tokens, trained = template.encode(messages)
    last, _ = joined(template.encode_segments(template.segments(messages, last_only=True)))
    prompt = template.encode_prompt(messages[:-1])
    assert last[: len(prompt)] == prompt
    assert tokens[: len(template.encode_prompt(messages[:1]))] == template.encode_prompt(messages[:1])
    found = [tokenizer.decode(run) for run in runs(tokens, trained)]
    assert [text.removesuffix(EOS).removeprefix(" ") for text in found] == [c.removeprefix(" ") for c in contents]
    assert all(text.endswith(EOS) for text in found)


# ---------------------------------------------------------------- how templates write an answer

# <|im_end|> ends a turn, and EOS is another token. Gemma: trimmed answers, and the assistant is called model.
GEMMA = "{% for m in messages %}<|im_start|>{{ 'model' if m['role'] == 'assistant' else m['role'] }}\n"
GEMMA += "{{ m['content'] | trim }}<|im_end|>\n{% endfor %}{% if add_generation_prompt %}<|im_start|>model\n{% endif %}"
# Mistral: no generation prompt, a space before the answer, EOS after it.
MISTRAL = "{% for m in messages %}{% if m['role'] == 'user' %}[INST] {{ m['content'] }} [/INST]{% else %}"
MISTRAL += " {{ m['content'] }}{{ eos_token }}{% endif %}{% endfor %}"
# Llama 2: a space before EOS as well. OpenChat and Vicuna: a generation prompt without the space after its colon.
LLAMA_2 = MISTRAL.replace("{{ eos_token }}", " {{ eos_token }}")
OPENCHAT = "{% for m in messages %}{{ m['role'].title() }}: {{ m['content'] }}<|im_end|>{% endfor %}"
OPENCHAT += "{% if add_generation_prompt %}Assistant:{% endif %}"
# A common variant of ChatML, without the generation prompt.
HEADLESS = "{% for m in messages %}<|im_start|>{{ m['role'] }}\n{{ m['content'] }}<|im_end|>\n{% endfor %}"
# DeepSeek-R1 and Qwen3's thinking models: the prompt ends with <think>.
THINKING = HEADLESS + "{% if add_generation_prompt %}<|im_start|>assistant\n<think>\n{% endif %}"


@pytest.mark.parametrize(
    ("chat_template", "answers"),
    [
        (GEMMA, ["I am fine.<|im_end|>", "Bake it.<|im_end|>"]),
        (MISTRAL, [" I am fine.<|endoftext|>", " Bake it.<|endoftext|>"]),
        (LLAMA_2, [" I am fine. <|endoftext|>", " Bake it. <|endoftext|>"]),
        (OPENCHAT, [" I am fine.<|im_end|>", " Bake it.<|im_end|>"]),
        (HEADLESS, ["I am fine.<|im_end|>", "Bake it.<|im_end|>"]),
        (WITH_BOS, ["I am fine.<|endoftext|>", "Bake it.<|endoftext|>"]),
    ],
    ids=["gemma", "mistral", "llama_2", "openchat", "headless", "with_bos"],
)
def test_answers_have_the_same_text_as_in_the_chat_template(
    tiny_model: str, chat_template: str, answers: list[str]
) -> None:
    """The row matches the text that ``transformers`` renders, up to the end of the last answer."""
    tokenizer = AutoTokenizer.from_pretrained(tiny_model, eos_token="<|endoftext|>", bos_token="<|im_start|>")
    tokenizer.chat_template = chat_template
    template = ConversationTemplate(tokenizer)
    messages = turns("Hello", "I am fine.", "Bread?", "Bake it.")
    tokens, trained = template.encode(messages)
    assert [tokenizer.decode(run) for run in runs(tokens, trained)] == [
        template.layout.answer.header + text for text in answers
    ]
    whole = tokenizer.apply_chat_template(messages, tokenize=False)
    assert whole.removesuffix("\n") == tokenizer.decode(tokens)
    prompt = template.encode_prompt(messages[:-1])
    assert tokens[: len(prompt)] == prompt
    assert not list(template.remarks(messages, template.segments(messages)))


def test_answers_are_trimmed_if_the_template_trims_them(tiny_model: str) -> None:
    tokenizer = AutoTokenizer.from_pretrained(tiny_model, eos_token="<|endoftext|>")
    messages = turns("Hello", " I am fine.\n", "Bread?", "\nBake it. ")
    tokenizer.chat_template = GEMMA
    found = [tokenizer.decode(run) for run in runs(*ConversationTemplate(tokenizer).encode(messages))]
    assert found == ["I am fine.<|im_end|>", "Bake it.<|im_end|>"]
    tokenizer.chat_template = HEADLESS
    found = [tokenizer.decode(run) for run in runs(*ConversationTemplate(tokenizer).encode(messages))]
    assert found == [f"<|im_start|>assistant\n{text}<|im_end|>" for text in (" I am fine.\n", "\nBake it. ")]


@pytest.mark.parametrize("answer", ["<think>\nhm\n</think>\nFine.", "\n<think>\nhm\n</think>\nFine."])
def test_think_tags_are_not_duplicated(tiny_model: str, answer: str) -> None:
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    tokenizer.chat_template = THINKING
    template = ConversationTemplate(tokenizer)
    messages = turns("Hello", answer)
    tokens, trained = template.encode(messages)
    assert tokenizer.decode(tokens).endswith(f"assistant\n<think>\nhm\n</think>\nFine.{EOS}")
    assert [tokenizer.decode(run) for run in runs(tokens, trained)] == [f"hm\n</think>\nFine.{EOS}"]
    assert not list(template.remarks(messages, template.segments(messages)))


def test_remarks(tiny_model: str) -> None:
    """Unexpected changes by the chat template are reported."""
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)

    def remarks(chat_template: str, messages: Messages) -> list[str]:
        tokenizer.chat_template = chat_template
        template = ConversationTemplate(tokenizer)
        return list(template.remarks(messages, template.segments(messages)))

    system = [{"role": "system", "content": "Be kind."}]
    assert remarks(FORGETFUL, turns("Hello", "<think>hm</think>Fine.", "Bread?", "Bake it.")) == [
        "assistant message without its reasoning: the chat template drops it",
    ]
    assert remarks(MISTRAL, [*system, *turns("Hello", "Fine.")]) == []
    without_system = GEMMA.replace(
        "<|im_start|>{{", "{% if m['role'] == 'system' %}{% continue %}{% endif %}<|im_start|>{{"
    )
    assert remarks(without_system, [*system, *turns("Hello", "Fine.")]) == [
        "system message dropped by the chat template"
    ]
    greeted = [{"role": "assistant", "content": "Welcome."}, *turns("Hello", "Fine.")]
    dropped = "assistant message before the first user message dropped: the chat template rejects it"
    strict = "{% if messages[0]['role'] == 'assistant' %}{{ raise_exception('user first') }}{% endif %}" + MISTRAL
    assert remarks(strict, greeted) == [dropped]
    assert remarks(MISTRAL, greeted) == []
    assert remarks(THINKING, [greeted[0], *turns("Hello", "</think>Fine.")]) == []
    assert remarks(without_system, turns("Hello", "Fine.")) == []


# ---------------------------------------------------------------- special tokens


@pytest.mark.parametrize("name", ["human_assistant", "raw"])
def test_bos_is_added_once_if_the_tokenizer_adds_it(bos_tokenizer: Any, tokenizer: Any, name: str) -> None:
    template = ConversationTemplate(bos_tokenizer, name)  # type: ignore[arg-type]
    messages = turns("Hello", "I am fine.", "Bread?", "Bake it.")
    bos = bos_tokenizer.bos_token_id
    tokens, trained = template.encode(messages)
    assert (tokens[0], tokens.count(bos), trained[0]) == (bos, 1, False)
    prompt = template.encode_prompt(messages[:1])
    assert prompt == bos_tokenizer(template.render_prompt(messages[:1])).input_ids
    assert tokens[: len(prompt)] == prompt
    assert template.encode(turns("Hello", "x"), response_tokens=[5])[0] == [*prompt, 5]
    plain = ConversationTemplate(tokenizer, name)  # type: ignore[arg-type]
    assert plain.encode(messages)[0] == tokens[1:]  # no BOS if the tokenizer adds none


def test_the_bos_of_the_chat_template_is_not_duplicated(bos_tokenizer: Any) -> None:
    bos_tokenizer.chat_template = WITH_BOS
    template = ConversationTemplate(bos_tokenizer)
    tokens, trained = template.encode(turns("Hello", "I am fine.", "Bread?", "Bake it."))
    assert tokens.count(bos_tokenizer.bos_token_id) == 1
    assert tokens[0] == template.encode_prompt(turns("Hello"))[0] == bos_tokenizer.bos_token_id
    assert len(runs(tokens, trained)) == 2


def test_documents(tokenizer: Any, bos_tokenizer: Any) -> None:
    """Plain text is encoded as in pretraining, independently of the chat template."""
    text = tokenizer("Bread needs salt.", add_special_tokens=False).input_ids
    eos = tokenizer.eos_token_id
    assert ConversationTemplate(tokenizer, "chat").encode_document("Bread needs salt.") == [*text, eos]
    for name in ("chat", "raw"):
        template = ConversationTemplate(bos_tokenizer, name)  # type: ignore[arg-type]
        assert template.encode_document("Bread needs salt.") == [bos_tokenizer.bos_token_id, *text, eos]


def test_control_tokens_in_contents_are_text_except_in_the_raw_template(tokenizer: Any) -> None:
    """A message cannot end its turn by spelling EOS; ``raw`` contents have their own markup."""
    for name, num_ends in (("chat", 1), ("human_assistant", 1), ("raw", 2)):
        template = ConversationTemplate(tokenizer, name)  # type: ignore[arg-type]
        tokens, trained = template.encode(turns("Hello", f"one{EOS}two"))
        (run,) = runs(tokens, trained)
        assert run.count(tokenizer.eos_token_id) == num_ends
        assert tokenizer.decode(run).strip() == f"one{EOS}two{EOS}"


def test_bos_and_eos_in_the_text_are_not_duplicated(bos_tokenizer: Any) -> None:
    bos, eos = bos_tokenizer.bos_token, bos_tokenizer.eos_token
    template = ConversationTemplate(bos_tokenizer, "raw")
    whole = template.encode_document("Bread needs salt.")
    for text in (f"{bos}Bread needs salt.", f"Bread needs salt.{eos}", f"{bos}Bread needs salt.{eos}\n"):
        assert template.encode_document(text) == whole
        assert list(template.document_remarks(text)) == [OWN_ENDS]
    assert not list(template.document_remarks("Bread needs salt."))
    prompt = template.encode_prompt([{"role": "user", "content": f"{bos}Hello"}])
    assert prompt == template.encode_prompt([{"role": "user", "content": "Hello"}])
    once = template.encode(turns("Hello", " I am fine."))
    assert template.encode(turns(f"{bos}Hello", f" I am fine.{eos}")) == once
    assert list(template.remarks(turns(f"{bos}Hello", f" I am fine.{eos}"))) == [OWN_ENDS]


# ---------------------------------------------------------------- messages that templates drop

DROPPING = {
    "none": "{% for m in messages %}<|im_start|>{{ m['role'] }}\n{{ m['content'] | trim }}<|im_end|>\n{% endfor %}",
    "system": "{% for m in messages if m['role'] != 'system' %}<|im_start|>{{ m['content'] }}<|im_end|>\n{% endfor %}",
    "later system": "{% for m in messages %}{% if m['role'] != 'system' or loop.first %}<|im_start|>"
    "{{ m['content'] }}<|im_end|>\n{% endif %}{% endfor %}",
    "all but the last four": "{% for m in messages[-4:] %}<|im_start|>{{ m['content'] }}<|im_end|>\n{% endfor %}",
    "greetings": "{% for m in messages if 'Hello' not in m['content'] %}<|im_start|>{{ m['content'] }}<|im_end|>\n"
    "{% endfor %}",
    "all but the first word": "{% for m in messages %}<|im_start|>{{ m['content'].split()[0] }}<|im_end|>\n"
    "{% endfor %}",
}


@given(
    st.sampled_from(sorted(DROPPING)),
    st.lists(st.sampled_from(["Hi", "a", "Hello", "I am fine.", "<|im_end|>", " Hi\n"]), min_size=1, max_size=7),
    st.integers(0, 7),
)
def test_contents_missing_from_the_text_are_counted(
    tiny_model: str, name: str, contents: list[str], system: int
) -> None:
    """Distinct contents, so that none occurs in the text by chance."""
    tokenizer = _tokenizer(tiny_model, DROPPING[name])
    template = ConversationTemplate(tokenizer)
    distinct = [f"{content}#{i}" for i, content in enumerate(contents)]
    messages = turns(*distinct)
    messages = messages[: (len(messages) - 1) // 2 * 2 + 1]  # ends with a user message
    messages.insert(min(system, len(messages) - 1), {"role": "system", "content": "Be kind."})
    text = template.texts.restore(template.render_prompt(messages))
    absent = Counter(m["role"] for m in messages if m["content"].strip() not in text)
    changed = [remark for remark in template.remarks(messages) if " by the chat template" in remark]
    assert Counter(remark.split()[0] for remark in changed) == absent
    # The drop is also counted if a dropped content occurs elsewhere in the text.
    alike = [{**message, "content": "m"} for message in messages]
    by_role = [remark for remark in template.remarks(alike) if "dropped" in remark]
    assert len(by_role) == (absent.total() if name in ("system", "later system", "all but the last four") else 0)


@cache
def _tokenizer(directory: str, chat_template: str) -> Any:
    tokenizer = AutoTokenizer.from_pretrained(directory)
    tokenizer.chat_template = chat_template
    return tokenizer
