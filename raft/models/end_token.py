"""An end token that pre-training never saw, such as <|im_end|> of many base models.

Its row of the output layer equals those of the other unused tokens. No change of the layers below can make it likelier
than they are, so a model with LoRA alone never learns to stop.
"""

from __future__ import annotations

from typing import Any

import torch

from raft.core.config import LoraConfig
from raft.core.terminal import note, warn_once
from raft.data.chat.templates import ConversationTemplate
from raft.models.sharding import full_weights, is_sharded

PROBLEM = "the base model never learned the end token {}, and LoRA cannot teach it"
MIN_DISTANCE = 0.1
"""Least distance from a trained token's row to any other, relative to the median distance from the mean row.

<|im_end|> has 0.02 in SmolLM2-135M and 0.2 in its instruction-tuned version; ordinary tokens have about 0.5 or more.
"""


def end_to_train(model: Any, lora: LoraConfig, template: ConversationTemplate, *, has_turns: bool) -> list[int]:
    """List the token that ends the training rows if its embedding must be trained next to LoRA, and print that.

    Args:
        has_turns: whether the rows are conversations in the template; other texts end with EOS.
    """
    text = (template.end if has_turns else template.eos).strip()
    tokens = _out_of_reach(model, lora, template.tokenizer, text)
    # peft's trainable tokens drop the bias of the output layer, and read weights that ZeRO-3 has not gathered.
    if tokens and (is_sharded(model) or getattr(model.get_output_embeddings(), "bias", None) is not None):
        remedy = "ZeRO-2, " * is_sharded(model) + "full fine-tuning, or --template human_assistant"
        warn_once(f"{PROBLEM.format(text)}, so the result may not stop. Use {remedy}.")
        return []
    if tokens:
        note(f"{PROBLEM.format(text)}: its embedding is trained too. For vLLM, merge the adapter with raft merge.")
    return tokens


def warn_of_untrained_end(model: Any, lora: LoraConfig, template: ConversationTemplate) -> None:
    """Warn if a policy that trains on its own samples can neither write the end of a turn nor learn it."""
    if _out_of_reach(model, lora, template.tokenizer, text := template.end.strip()):
        remedy = "Run raft sft first, or pass --template human_assistant."
        warn_once(f"{PROBLEM.format(text)}, so responses may not end. {remedy}")


@torch.no_grad()
def _out_of_reach(model: Any, lora: LoraConfig, tokenizer: Any, text: str) -> list[int]:
    """List the token if its row of a frozen output layer is nearly that of another token, or the mean of all."""
    if not lora.use_lora:
        return []
    head, token = model.get_output_embeddings(), tokenizer.convert_tokens_to_ids(text)
    names = [name for name, module in model.named_modules() if getattr(module, "weight", None) is head.weight]
    if any(f".{name}".endswith(f".{target}") for name in names for target in lora.lora_target_modules):
        return []
    with full_weights([head.weight]):
        if token is None or token >= len(head.weight) or not head.weight.is_floating_point():
            return []
        parts, row = head.weight.split(4096), head.weight[token].float()  # an fp32 copy of all would take gigabytes
        mean = torch.stack([part.float().sum(0) for part in parts]).sum(0) / len(head.weight)
        from_mean, from_row = (torch.cat([(part - one).norm(dim=1) for part in parts]) for one in (mean, row))
    from_row[token] = from_mean[token]
    return [token] if from_row.min() < MIN_DISTANCE * from_mean.median() else []
