"""Small chat templates in the markup of families that think, and tiny models that write a given text."""

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer

END = "<|im_end|>"
FAMILIES = {  # before the thoughts, after them, before every answer; tokens that are special
    "tags": ("<think>\n", "\n</think>\n\n", "", ""),
    "special tags": ("<think>", "</think>", "", "<think> </think>"),
    "seed": ("<seed:think>", "</seed:think>", "", ""),
    "ministral": ("[THINK]", "[/THINK]", "", "[THINK] [/THINK]"),
    "gemma": ("<|channel>thought\n", "\n<channel|>", "", "<|channel> <channel|>"),
    "harmony": (
        "<|channel|>analysis<|message|>",
        "<|end|><|start|>assistant",
        "<|channel|>final<|message|>",
        "<|channel|> <|message|> <|end|> <|start|>",
    ),
}


def thinker(model, family="tags", opens=False):
    """Load a tokenizer with a family's template; with ``opens``, its generation prompt opens the thoughts."""
    opening, closing, header, special = FAMILIES[family]
    tokenizer = AutoTokenizer.from_pretrained(model)
    tokenizer.add_tokens(special.split(), special_tokens=True)
    tokenizer.chat_template = (
        "{{ tools | tojson if tools }}{% for m in messages %}<|im_start|>{{ m.role }}:"
        f"{{% if m.reasoning_content %}}{{{{ {opening!r} + m.reasoning_content + {closing!r} }}}}{{% endif %}}"
        f"{{{{ {header!r} if m.role == 'assistant' }}}}{{{{ m.content }}}}"
        "{% for c in m.tool_calls %}<tool_call>{{ c.function | tojson }}</tool_call>{% endfor %}"
        f"{END}{{% endfor %}}{{% if add_generation_prompt %}}<|im_start|>assistant:"
        f"{{{{ {opening + closing!r} if enable_thinking is false else {opening * opens!r} }}}}{{% endif %}}"
    )
    return tokenizer


def teach(source, tokenizer, directory, answers, max_steps=120):
    """Save a model that continues prompts with their answers. ``answers`` has pairs of both."""
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_pretrained(source)
    model.resize_token_embeddings(len(tokenizer), mean_resizing=False)
    rows = [[tokenizer(text, add_special_tokens=False).input_ids for text in pair] for pair in answers]
    if rows:
        _fit(model, rows, max_steps)
    model.save_pretrained(directory)
    tokenizer.save_pretrained(directory)


def _fit(model, rows, max_steps):
    """Train until every token of the answers is far likelier than all others together."""
    tokens = pad_sequence([torch.tensor(prompt + answer) for prompt, answer in rows], batch_first=True)
    targets = [torch.tensor([-100] * (len(prompt) - 1) + answer) for prompt, answer in rows]
    targets = pad_sequence(targets, batch_first=True, padding_value=-100)
    is_answer, optimizer = targets >= 0, torch.optim.Adam(model.parameters(), 0.01)
    for _ in range(max_steps):
        hidden = model.model(tokens[:, :-1], use_cache=False).last_hidden_state
        logits = model.lm_head(hidden[is_answer])
        losses = torch.nn.functional.cross_entropy(logits, targets[is_answer], reduction="none")
        if losses.max() < 0.2:
            return
        losses.mean().backward()
        optimizer.step()
        optimizer.zero_grad()
