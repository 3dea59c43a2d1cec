"""Determine the contract of a saved reward model, and check that contract, tokenizer and classifier match.

A *contract* (``RewardContract``) says how a reward model's inputs are formatted and where its score is read. A model
from another tool has none, so ``default_contract`` infers one. Scoring and further training both start at
``resolve_contract``.

The contract's ``score_token`` says where a decoder's score is read: at the closing EOS (``eos``), at the response's
last token (``last``), at the chat template's last token (``template``), or before the template's closing pad tokens
(``before_pad``). An encoder *pools* the whole text instead (``pooled``). A *value head* is a separate score layer, as
TRL, OpenRLHF and DeepSpeed-Chat save it; the loader marks such a classifier with the attribute ``raft_value_head``.
"""

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.core.internals.of_deepspeed import full_shape
from raft.data.chat.templates import ConversationTemplate, automatic_template
from raft.models.adapter_settings import is_adapter
from raft.models.classes import is_classifier, needs_remote_code, was_saved_by_remote_class
from raft.models.config_json import LENGTH, context_in
from raft.models.loading import Tokenizer
from raft.models.scoring import DEEPSPEED_CHAT, has_custom_forward, has_score_head, skip_padding
from raft.models.tokenizer import load_tokenizer, saved_pad_token_id
from raft.rewards.models.contract import ADDED_BOS, HELLO, TEMPLATE_SCORE_TOKENS, RewardContract, template_with_bos

UNLIMITED_CONTEXT = 2**20
"""The ``max_length`` assumed for a model without a context limit."""
HH_TEMPLATE = (
    "{% for m in messages %}"
    "{{ {'user': '\\n\\nHuman: ', 'assistant': '\\n\\nAssistant: '}.get(m.role, '') + m.content }}"
    "{% endfor %}{% if add_generation_prompt %}{{ '\\n\\nAssistant:' }}{% endif %}"
)
"""The "Human: ... Assistant: ..." markup of Anthropic's HH-RLHF data, on which DeepSpeed-Chat trains by default."""

SHOWN_FIELDS = ("score_token", "max_length", "truncation_side", "padding_side", "label", "function_to_apply", "sign")
"""The fields of an inferred contract that a warning lists."""


def default_contract(classifier: Any, tokenizer: Tokenizer, template: str = "auto") -> RewardContract:
    """Assume a contract for a classifier without one.

    Decoders use the tokenizer's chat template, or else ###Human/###Assistant markup. The score is read at the token
    where transformers reads it. Encoders pool. They get prompt and response as a text pair if they have one output, and
    otherwise as a single text.

    Args:
        template: the template that the user chose, such as ``chat``; ``auto``: choose one here.
    """
    max_length = default_max_length(classifier, tokenizer)
    if _is_from_deepspeed_chat(classifier):
        # DeepSpeed-Chat scores the token before the first pad token, and pads with EOS unless the model is a Llama.
        score_token = "eos" if classifier.config.model_type == "llama" else "last"
        # Start with BOS if the tokenizer itself starts a text, such as "a", with BOS.
        bos = "{{ bos_token }}" if tokenizer("a").input_ids[0] == tokenizer.bos_token_id else ""
        chat_template = None if tokenizer.chat_template else bos + HH_TEMPLATE
        return RewardContract(max_length=max_length, score_token=score_token, chat_template=chat_template)
    if has_score_head(classifier):  # a decoder, whose head scores one token
        score_token = _default_score_token(classifier, tokenizer, template)
        chat_template = template_with_bos(tokenizer) if score_token in TEMPLATE_SCORE_TOKENS else None
        return RewardContract(max_length=max_length, score_token=score_token, chat_template=chat_template)
    # An encoder, or a model with its own code.
    takes_text_pair = (
        classifier.config.num_labels == 1 and bool(tokenizer.sep_token) and not has_custom_forward(classifier)
    )
    if template == "auto" and tokenizer.chat_template:
        template = "chat"
    elif template == "auto":
        template = "pair" if takes_text_pair else "raw"
    side = "longest" if template == "pair" else "left"  # "longest" is what the tokenizer's truncation=True does
    return RewardContract(template=template, score_token="pooled", max_length=max_length, truncation_side=side)


def default_max_length(classifier: Any, tokenizer: Tokenizer) -> int:
    """Return ``max_length`` for a classifier without a contract: its full context, within the tokenizer's limit."""
    return int(min(context_length(classifier) or UNLIMITED_CONTEXT, tokenizer.model_max_length))


def _is_from_deepspeed_chat(classifier: Any) -> bool:
    """Whether a classifier was loaded from a reward model of DeepSpeed-Chat."""
    return getattr(classifier, "raft_value_head", None) == DEEPSPEED_CHAT


def _default_score_token(classifier: Any, tokenizer: Any, template: str) -> str:
    """Choose ``score_token`` for a decoder as its model card would: the last token that is not the pad token."""
    # A value head scores an appended EOS. The exception is the GRM family, whose config has vhead_layer_type.
    head_scores_eos = hasattr(classifier, "raft_value_head") and not hasattr(classifier.config, "vhead_layer_type")
    if head_scores_eos or template == "pair":
        return "eos"
    pad_id = getattr(classifier.config.get_text_config(), "pad_token_id", None)
    renderer = ConversationTemplate(tokenizer, template)  # type: ignore[arg-type]
    if renderer.template == "chat":
        messages, response = HELLO  # an example dialogue
        text = renderer.render_whole([*messages, {"role": "assistant", "content": response}])
        # transformers skips pad tokens at the end, even if the template has written them to close the response.
        return "before_pad" if renderer.texts.encode(text)[-1] == pad_id else "template"
    tokenizer_appends_eos = tokenizer("a").input_ids[-1] == tokenizer.eos_token_id
    return "eos" if tokenizer_appends_eos and tokenizer.eos_token_id != pad_id else "last"


def resolve_label(
    label: int | str | None, config: Any, *, name: str, source: str = "label", by_text: bool = False
) -> int:
    """Find the index of the classifier output that a label refers to.

    Args:
        label: an index, or a name from the model's config.json (exact match first, then ignoring case); None: the
            only output.
        name: the model's name, for errors.
        source: where the label came from, for errors.
        by_text: whether the label is command-line text. "1" may then be a name or an index, and "#1" is an index.

    With the outputs 0 (NEGATIVE) and 1 (POSITIVE), both "positive" and 1 give 1. Raises UserError with the available
    outputs unless exactly one matches.
    """
    labels = {int(index): text for index, text in config.id2label.items()}
    available = ", ".join(f"{index} ({text})" for index, text in sorted(labels.items()))
    if label is None:
        if len(labels) > 1:
            raise UserError(
                f"{name}: the model has several outputs: {available}. Select one by ,label=NAME after the model, or by "
                "label in its contract. A higher output counts as better. To get less of a label, such as toxicity, "
                'give the reward a weight of -1 in --reward_weights, or set "sign": -1 in the contract.'
            )
        return 0
    by_name, by_index = set[int](), set[int]()
    if isinstance(label, int):
        by_index = {label} & labels.keys()
    else:
        by_name = {i for i, text in labels.items() if text == label}
        by_name = by_name or {i for i, text in labels.items() if text.lower() == label.lower()}
        digits = label.removeprefix("#")
        if by_text and digits.isdecimal():
            by_index = {int(digits)} & labels.keys()
    matches = sorted(by_name | by_index)
    label_text = str(label) if by_text else json.dumps(label, ensure_ascii=False)
    if not matches:
        raise UserError(f"{name}: {source} {label_text}: no such output; available: {available}.")
    if len(matches) > 1:
        outputs = " and ".join(f"output {i} ({labels[i]}) by {'name' if i in by_name else 'index'}" for i in matches)
        choices = " or ".join(f"label=#{i}" if by_text else f"{i}" for i in matches)
        raise UserError(f"{name}: {source} {label_text} is ambiguous: {outputs}. Write {choices}.")
    return matches[0]


def context_length(classifier: Any) -> int | None:
    """Return the maximum number of tokens that a classifier has positions for; None: no limit."""
    config = classifier.config.get_text_config()
    length = context_in(config.to_dict()) or getattr(config, LENGTH, None) or getattr(config, "n_positions", None)
    for name, module in classifier.named_modules():
        # RoBERTa and its relatives start their positions after the padding index.
        if name.endswith("position_embeddings") and getattr(module, "padding_idx", None) is not None:
            return length and length - module.padding_idx - 1
    return length


def check_tokenizer_matches_classifier(classifier: Any, tokenizer: Tokenizer, *, where: str) -> None:
    """Raise UserError, starting with ``where``, if the tokenizer has token IDs outside the classifier's embedding."""
    num_rows = full_shape(classifier.get_input_embeddings().weight)[0]
    max_id = max(tokenizer.get_vocab().values())
    if max_id >= num_rows:
        raise UserError(
            f"{where}: the tokenizer has token IDs up to {max_id}, but the model has {num_rows} embeddings. Wrong "
            "tokenizer, or embeddings not resized?"
        )


def require_classifier(config: Any, *, where: str) -> None:
    """Raise UserError, starting with ``where``, for the config of a model that is not a sequence classifier."""
    architectures = config.architectures or ["a model without architecture"]
    if (
        "Reward" in architectures[0]
        and not is_classifier(config)
        and was_saved_by_remote_class(vars(config), "AutoModel")
    ):
        raise UserError(
            f"{where} is {architectures[0]}, whose own code has no AutoModelForSequenceClassification. Call it as its "
            "card says, in a function for --reward FILE.py:FUNCTION."
        )
    if not is_classifier(config):
        raise UserError(
            f"{where} is {', '.join(architectures)}, not a sequence classifier: its score head would be random. Train "
            "a reward model with `raft reward`, or name another model."
        )


def pair_separator_id(contract: RewardContract, classifier: Any, tokenizer: Tokenizer, *, where: str) -> int | None:
    """Return the token ID that separates the two texts of a pair, for classifiers with token types.

    BERT reads "[CLS] a [SEP] b [SEP]" with the token types 0 0 0 1 1, so its separator is [SEP]. The result is None
    unless the template is ``pair``, and for models without token types, such as RoBERTa and DeBERTa. Raises UserError,
    starting with ``where``, if the token types follow another pattern, as XLNet's do.
    """
    if contract.template != "pair" or (getattr(classifier.config, "type_vocab_size", 2) or 0) < 2:
        return None
    example = tokenizer("a", "b")
    types = example.get("token_type_ids")
    if types is None or not any(types):
        return None
    ids, separator = example["input_ids"], tokenizer.sep_token_id
    if separator in ids:
        first_length = ids.index(separator) + 1
        if types == [0] * first_length + [1] * (len(ids) - first_length):
            return separator
    raise UserError(
        f"{where}: the tokenizer gives a pair the token types {types}, expected 0 up to the first separator and 1 "
        "after it. Use template raw instead of pair."
    )


def check_contract(contract: RewardContract, classifier: Any, tokenizer: Tokenizer, *, where: str) -> None:
    """Raise UserError, starting with ``where``, if contract, tokenizer and classifier do not match."""
    check_tokenizer_matches_classifier(classifier, tokenizer, where=where)
    length, function, score_token = context_length(classifier), contract.function_to_apply, contract.score_token
    if length is not None and contract.max_length > length:
        raise UserError(
            f"{where}: max_length in the contract is {contract.max_length}, but the model's context is {length}."
        )
    if "softmax" in function and classifier.config.num_labels == 1:
        raise UserError(
            f"{where}: function_to_apply: got {function}, expected none or sigmoid: with one output, {function} gives "
            "every text the same score."
        )
    if score_token in ("eos", "last") and tokenizer.eos_token_id is None:
        raise UserError(f"{where}: the tokenizer has no EOS token, which score_token {score_token} requires.")
    model_pools, contract_pools = not has_score_head(classifier), score_token == "pooled"
    if model_pools != contract_pools:
        expected = "eos, last or template: its head scores one token" if score_token == "pooled" else "pooled"
        raise UserError(f"{where}: score_token in the contract: got {score_token}, expected {expected}.")


def load_reward_tokenizer(model: ModelConfig, stored: RewardContract | None, **options: Any) -> Any:
    """Load a reward model's tokenizer by the rules of its contract. ``options`` are those of ``load_tokenizer``."""
    return load_tokenizer(model, needs_eos=False, checks=not stored or stored.details.checks_tokenizer, **options)


def resolve_contract(
    stored: RewardContract | None,
    classifier: Any,
    tokenizer: Any,
    *,
    name: str,
    where: str,
    overrides: Mapping[str, Any],
    label: int | str | None = None,
) -> RewardContract:
    """Resolve and validate a contract. Each field comes from ``overrides``, else ``stored``, else the model.

    Args:
        stored: the model's ``reward_model.json``; None: infer a contract with ``default_contract``.
        name: the model's path or hub name.
        where: the start of an error message.
        label: the output that the user chose on the command line; None: as in the contract.
    """
    if stored is None and is_adapter(name):
        # Tell the classifier its pad token. Other trainers set it in the base model's config, which they do not save.
        skip_padding(classifier, saved_pad_token_id(tokenizer))
    contract = stored or default_contract(classifier, tokenizer, overrides.get("template", "auto"))
    contract = replace(contract, **overrides)
    if label is None:
        index = resolve_label(contract.label, classifier.config, name=where, source="label of its contract")
    else:
        index = resolve_label(label, classifier.config, name=where, by_text=True)
    contract = replace(contract, label=index)
    check_contract(contract, classifier, tokenizer, where=where)
    return contract


def describe_contract(contract: RewardContract, tokenizer: Any) -> str:
    """List the fields of a contract that a user should compare with the model's card."""
    template = contract.template
    if template == "auto":
        template = "chat" if contract.chat_template else automatic_template(tokenizer)
    if template == "chat" and (contract.chat_template or "").startswith(ADDED_BOS):
        template += ' after BOS ("chat_template": null in a contract omits it)'
    return ", ".join([f"template {template}", *(f"{field} {getattr(contract, field)}" for field in SHOWN_FIELDS)])


def refuse_untrusted_code(config: Any, model: ModelConfig, flag: str) -> None:
    """Raise UserError if the model needs its own code but is not trusted: transformers would use a stock class."""
    if not model.trust_remote_code and needs_remote_code(config):
        raise UserError(
            f"{flag}: {model.model_name_or_path} is {config.architectures[0]}, which computes its scores with its "
            "own code. Pass --trust_remote_code after reading the code."
        )
