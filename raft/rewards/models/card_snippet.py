"""Write the code snippet in a reward model's card, which computes its scores without this toolkit."""

from typing import Any

from raft.data.chat.layouts import GLUED
from raft.data.chat.probes import PROBE
from raft.models.classes import has_classifier
from raft.models.usage import needed_packages, quantization_code
from raft.rewards.models.contract import HELLO, ContractTokenizer, RewardContract

ENCODER_OPTIONS = ', truncation_side="left", split_special_tokens=True'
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
    """Format a snippet for the model ``name``, whose transformers configuration is ``config``.

    Args:
        bits: the precision to which training quantised an adapter's base model; 0 if it was not quantised.
    """
    if not has_classifier(config):
        return f"transformers has no classifier for {config.model_type}: use `raft score` or `raft serve-reward`."
    reader = ContractTokenizer(tokenizer, contract)
    is_pooled = contract.score_token == "pooled"
    separator = reader.template.space_before([{"role": "user", "content": "a"}], "b")
    needs_space = bool(separator) and not reader.is_pair
    tokenizer_options = ENCODER_OPTIONS if is_pooled else ""
    if contract.truncation_side != "left":
        tokenizer_options = tokenizer_options.replace("left", "right")
    if reader.template.template == "chat":
        tokenizer_options = tokenizer_options.replace("True", "False")

    code = []
    if needs_space:
        code.append("import re")
    if is_bf16 := contract.body_dtype == "bf16":
        code.append("import torch")
    if contract.base_model:
        code.append("from peft import AutoPeftModelForSequenceClassification as Classifier")
    else:
        code.append("from transformers import AutoModelForSequenceClassification as Classifier")
    dtype = "auto" if not contract.base_model else "bfloat16" if is_bf16 else "float32"  # auto: as saved
    load_args = f'num_labels={config.num_labels}, dtype="{dtype}", device_map="auto"'
    if bits:
        skipped = 'llm_int8_skip_modules=["score", "classifier"]'
        load_args += f", quantization_config=BitsAndBytesConfig({quantization_code(bits, dtype)}, {skipped})"
    code += [
        f"from transformers import AutoTokenizer{', BitsAndBytesConfig' * bool(bits)}",
        "",
        f"name = {name!r}",
        f"tokenizer = AutoTokenizer.from_pretrained(name{tokenizer_options})",
        f"model = Classifier.from_pretrained(name, {load_args})  # {needed_packages(bool(contract.base_model), bits)}",
        "model.eval().requires_grad_(False)",
    ]
    if is_bf16:
        code += [
            "*_, head = (layer for layer in model.modules() if isinstance(layer, torch.nn.Linear))",
            "head.float().register_forward_pre_hook(lambda _, inputs: inputs[0].float())  # scores in bf16 would tie",
        ]
    if not is_pooled:
        code.append("model.config.get_text_config().pad_token_id = None  # the score is read at the last token")
    code += ["", "def score(prompt, response):"]
    if needs_space:
        code.append(f"    prompt += ' ' if re.fullmatch(r'{GLUED}', prompt[-1:] + response[:1]) else ''")
    code += [_inputs(reader), "    inputs = {key: value.to(model.device) for key, value in inputs.items()}"]
    code += [f"    return {_score(contract, config.num_labels)}"]

    remark = "" if is_pooled else "; `apply_chat_template` may end with another token"
    advice = f"With transformers, write the text as in training{remark}."
    if dtype == "bfloat16":
        advice += " In bf16, peft's scores can differ noticeably from those of `raft score`; in float32 they agree."
    return "\n".join([advice, "", "```python", *code, "```"])


def _score(contract: RewardContract, num_labels: int) -> str:
    """Format the expression that turns the snippet's ``inputs`` into a score."""
    outputs = "model(**inputs).logits"
    if contract.bias:
        outputs = f"({outputs} + {contract.bias!r})"
    if (function := contract.function_to_apply) != "none":
        outputs += f".{function}({'' if function == 'sigmoid' else -1})"
    if num_labels > 1:
        outputs += f"[0, {contract.label}]"
    return f"{'-' * (contract.sign < 0)}{outputs}.item()"


def _inputs(reader: ContractTokenizer) -> str:
    """Format the lines of the snippet that turn prompt and response into ``inputs``."""
    limit, side = reader.contract.max_length, reader.contract.truncation_side
    if reader.is_pair:
        return _pair_inputs_code(limit, side)

    # A dialogue of two placeholders shows what the template writes around prompt and response.
    # The prompt ends with ">" so that no space is added to a raw prompt.
    rendered = reader.text([{"role": "user", "content": f"{PROBE}>"}], PROBE)
    before, between, after = rendered.rsplit(PROBE, 2)
    between = between.removeprefix(">")
    is_pooled = reader.contract.score_token == "pooled"
    if not is_pooled and reader.template.encode_rendered(""):
        before = reader.tokenizer.bos_token + before
    text = f"    text = {before!r} + prompt + {between!r} + response + {after!r}\n"
    if is_pooled:
        options = ", add_special_tokens=False" * (reader.template.template == "chat")
        return f'{text}    inputs = tokenizer(text{options}, truncation=True, max_length={limit}, return_tensors="pt")'

    token_slice = f"[:, -{limit}:]" if side == "left" else f"[:, :{limit}]"
    if reader.contract.score_token == "before_pad":
        num_pads = len(reader.template.texts.encode(reader.text(*HELLO))) - len(reader.encode_full(*HELLO))
        token_slice = f"[:, :-{num_pads}]{token_slice}"
    return f"""{text}\
    ids = tokenizer(text, add_special_tokens=False, return_tensors="pt").input_ids
    inputs = {{"input_ids": ids{token_slice}}}"""


def _pair_inputs_code(limit: int, side: str) -> str:
    """Format the lines that build ``inputs`` for an encoder that takes prompt and response as a text pair."""
    lines = [f"texts, cut = (prompt, response), {'longest_first' if side == 'longest' else 'only_second'!r}"]
    if side == "left":
        lines = [
            f'fits = len(tokenizer("", response).input_ids) < {limit}  # a long text loses its start',
            'texts, cut = ((prompt, response), "only_first") if fits else (("", response), "only_second")',
        ]
    lines += [
        "texts, cut = (texts, cut) if prompt else ((response,), True)",
        f'inputs = tokenizer(*texts, truncation=cut, max_length={limit}, return_tensors="pt")',
    ]
    return "\n".join(f"    {line}" for line in lines)
