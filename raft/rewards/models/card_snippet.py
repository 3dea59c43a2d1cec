"""Write the code snippet in a reward model's card, which computes its scores without this toolkit.

The snippet must format texts and read the score as the model's *contract* (``reward_model.json``) specifies.

``reader`` is a ``ContractTokenizer``, which formats texts by that contract. A decoder's score is read at one token,
while an encoder *pools* the whole text. Most functions here return lines of Python source for the snippet.
"""

from typing import Any

from raft.data.chat.layouts import GLUED
from raft.data.chat.probes import PROBE
from raft.models.classes import has_classifier
from raft.models.usage import needed_packages, quantization_code
from raft.rewards.models.contract import HELLO, ContractTokenizer, RewardContract

_SCORE_POSITIONS = {
    "eos": "the EOS that closes the response",
    "last": "the last token of the response",
    "template": "the last token of the chat template",
    "before_pad": "the last token of the chat template that is not the pad token",
}


def describe_score_position(contract: RewardContract) -> str:
    """Say how the score of a model that ``raft reward`` trained is read."""
    if contract.score_token == "pooled":
        return "the encoder pools the whole text"
    return f"the score is read at {_SCORE_POSITIONS[contract.score_token]}"


def scoring_example(contract: RewardContract, tokenizer: Any, config: Any, name: str, *, bits: int = 0) -> str:
    """Format a snippet, with its introduction, for the model ``name``, whose transformers configuration is ``config``.

    Args:
        bits: the precision to which training quantised an adapter's base model; 0 if it was not quantised.
    """
    if not has_classifier(config):
        return f"transformers has no classifier for {config.model_type}: use `raft score` or `raft serve-reward`."
    reader = ContractTokenizer(tokenizer, contract)
    # Ask the template whether it puts a space between the prompt "a" and the response "b".
    separates_words = bool(reader.template.space_before([{"role": "user", "content": "a"}], "b"))
    needs_space = separates_words and not reader.is_pair  # a raw prompt and its response must not run together

    code = ["import re"] if needs_space else []
    code += _loading_code(reader, name, config.num_labels, bits)
    code += ["", "def score(prompt, response):"]
    if needs_space:  # GLUED matches two characters that would merge the prompt's last word with the response's first
        code.append(f"    prompt += ' ' if re.fullmatch(r'{GLUED}', prompt[-1:] + response[:1]) else ''")
    code += [
        _inputs_code(reader),
        "    inputs = {key: value.to(model.device) for key, value in inputs.items()}",
        f"    return {_score_code(contract, config.num_labels)}",
    ]

    remark = "" if contract.score_token == "pooled" else "; `apply_chat_template` may end with another token"
    advice = f"With transformers, write the text as in training{remark}."
    if _loading_dtype(contract) == "bfloat16":
        advice += " In bf16, peft's scores can differ noticeably from those of `raft score`; in float32 they agree."
    return "\n".join([advice, "", "```python", *code, "```"])


def _loading_dtype(contract: RewardContract) -> str:
    """Choose ``dtype`` for ``from_pretrained``: as saved for a full model, and as in training for an adapter's base."""
    if not contract.base_model:
        return "auto"
    return "bfloat16" if contract.body_dtype == "bf16" else "float32"


def _loading_code(reader: ContractTokenizer, name: str, num_labels: int, bits: int) -> list[str]:
    """Format the lines of the snippet that load ``tokenizer`` and ``model``."""
    contract = reader.contract
    is_pooled, is_bf16 = contract.score_token == "pooled", contract.body_dtype == "bf16"
    tokenizer_options = ""
    if is_pooled:
        side = "left" if contract.truncation_side == "left" else "right"
        tokenizer_options = f', truncation_side="{side}", split_special_tokens={reader.template.template != "chat"}'
    dtype = _loading_dtype(contract)
    model_options = f'num_labels={num_labels}, dtype="{dtype}", device_map="auto"'
    imported_names = "AutoTokenizer"
    if bits:
        skipped = 'llm_int8_skip_modules=["score", "classifier"]'
        model_options += f", quantization_config=BitsAndBytesConfig({quantization_code(bits, dtype)}, {skipped})"
        imported_names += ", BitsAndBytesConfig"
    packages = needed_packages(bool(contract.base_model), bits)

    code = ["import torch"] if is_bf16 else []
    if contract.base_model:  # the model is a LoRA adapter
        code.append("from peft import AutoPeftModelForSequenceClassification as Classifier")
    else:
        code.append("from transformers import AutoModelForSequenceClassification as Classifier")
    code += [
        f"from transformers import {imported_names}",
        "",
        f"name = {name!r}",
        f"tokenizer = AutoTokenizer.from_pretrained(name{tokenizer_options})",
        f"model = Classifier.from_pretrained(name, {model_options})  # {packages}",
        "model.eval().requires_grad_(False)",
    ]
    if is_bf16:
        code += [
            "*_, head = (layer for layer in model.modules() if isinstance(layer, torch.nn.Linear))",
            "head.float().register_forward_pre_hook(lambda _, inputs: inputs[0].float())  # scores in bf16 would tie",
        ]
    if not is_pooled:
        code.append("model.config.get_text_config().pad_token_id = None  # the score is read at the last token")
    return code


def _score_code(contract: RewardContract, num_labels: int) -> str:
    """Format the expression that turns the snippet's ``inputs`` into a score."""
    outputs = "model(**inputs).logits"
    if contract.bias:
        outputs = f"({outputs} + {contract.bias!r})"
    if contract.function_to_apply == "sigmoid":
        outputs += ".sigmoid()"
    elif contract.function_to_apply != "none":
        outputs += f".{contract.function_to_apply}(-1)"
    if num_labels > 1:
        outputs += f"[0, {contract.label}]"
    sign = "-" if contract.sign < 0 else ""
    return f"{sign}{outputs}.item()"


def _inputs_code(reader: ContractTokenizer) -> str:
    """Format the lines of the snippet that turn prompt and response into ``inputs``."""
    limit, side = reader.contract.max_length, reader.contract.truncation_side
    if reader.is_pair:
        return _pair_inputs_code(limit, side)

    # Render a dialogue with the placeholder PROBE as prompt and response, to see what the template writes around them.
    # The prompt ends with ">" so that no space is added to a raw prompt. With ChatML, ``between`` is
    # "<|im_end|>\n<|im_start|>assistant\n".
    rendered = reader.text([{"role": "user", "content": f"{PROBE}>"}], PROBE)
    before, between, after = rendered.rsplit(PROBE, 2)
    between = between.removeprefix(">")
    is_pooled = reader.contract.score_token == "pooled"
    if not is_pooled and reader.template.encode_rendered(""):  # an empty text has a token only if BOS is added
        before = reader.tokenizer.bos_token + before
    text_line = f"    text = {before!r} + prompt + {between!r} + response + {after!r}\n"
    if is_pooled:
        options = ", add_special_tokens=False" if reader.template.template == "chat" else ""
        call = f'tokenizer(text{options}, truncation=True, max_length={limit}, return_tensors="pt")'
        return f"{text_line}    inputs = {call}"

    token_slice = f"[:, -{limit}:]" if side == "left" else f"[:, :{limit}]"
    if reader.contract.score_token == "before_pad":
        # The template ends with pad tokens, which scoring drops. Count them in the example dialogue HELLO.
        num_pads = len(reader.template.texts.encode(reader.text(*HELLO))) - len(reader.encode_full(*HELLO))
        token_slice = f"[:, :-{num_pads}]{token_slice}"
    return f"""{text_line}\
    ids = tokenizer(text, add_special_tokens=False, return_tensors="pt").input_ids
    inputs = {{"input_ids": ids{token_slice}}}"""


def _pair_inputs_code(limit: int, side: str) -> str:
    """Format the lines that build ``inputs`` for an encoder that takes prompt and response as a text pair.

    In the snippet, ``cut`` is the tokenizer's ``truncation``: "only_first" shortens the prompt, "only_second" the
    response, and "longest_first" the longer of the two.
    """
    if side != "left":
        truncation = "longest_first" if side == "longest" else "only_second"
        lines = [f"texts, cut = (prompt, response), {truncation!r}"]
    else:
        lines = [
            f'fits = len(tokenizer("", response).input_ids) < {limit}  # a long text loses its start',
            'texts, cut = ((prompt, response), "only_first") if fits else (("", response), "only_second")',
        ]
    lines += [
        "texts, cut = (texts, cut) if prompt else ((response,), True)",
        f'inputs = tokenizer(*texts, truncation=cut, max_length={limit}, return_tensors="pt")',
    ]
    return "\n".join(f"    {line}" for line in lines)
