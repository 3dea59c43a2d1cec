"""Warn if training will not fit into the memory of a machine without GPUs, whose system would kill the run.

A plan takes seconds, so a rough formula first decides whether a run is large enough to need one.
"""

from __future__ import annotations

from typing import Any

from transformers import AutoModelForCausalLM

from raft.core import distributed
from raft.core.errors import UserError, reason_of
from raft.core.terminal import warn_once
from raft.data.rows import Row
from raft.data.tokens.encoding import TokenRow
from raft.data.tokens.preferences import PreferencePair
from raft.engine.settings import deepspeed_config
from raft.models.lora import load_merged_config
from raft.planning.estimate import estimate
from raft.planning.machine import Machine, format_bytes
from raft.planning.memo import remembering
from raft.stages.plans import parts_of


def warn_if_too_large(config: Any, machine: Machine, data: Any) -> None:
    """Plan the training of a large run, and warn if it does not fit; ``data`` is that of ``parts_of``."""
    try:
        needed = needed_if_too_large(config, machine, data)
    except Exception as error:  # a model that cannot run without values; loading reports errors in the inputs
        warn_once(f"memory: nothing was checked, because planning failed: {reason_of(error)}")
        return
    if needed:
        warn_once(
            f"memory: training on the longest rows needs up to {format_bytes(needed)} of {machine.describe_free()}, "
            f"so the system may kill the run. To save memory: {', '.join(remedies_on_cpus(config))}. See --dry_run."
        )


def needed_if_too_large(config: Any, machine: Machine, data: Any) -> int:
    """Return the bytes that training needs, or 0 if they are free."""
    if machine.libraries + _rough_bytes(config, data) <= machine.free:
        return 0
    with distributed.alone(), remembering():
        needed = estimate(parts_of(config, machine, data, only_training=True), machine).peak
    return needed if needed > machine.free else 0


def _rough_bytes(config: Any, data: Any) -> int:
    """Overestimate the memory for training a dense transformer in fp32; 0 if its sizes are unknown."""
    if isinstance(data, int):
        longest = data + config.sampling.output_max_length
    else:
        longest = min(max(map(_num_tokens, data or ()), default=0), 2 * config.data.max_length)  # of a pair
    name, trust = config.model.model_name_or_path, config.model.trust_remote_code
    try:
        shape = load_merged_config(name, AutoModelForCausalLM, trust_remote_code=trust).get_text_config()
        hidden, num_layers, vocabulary = map(int, (shape.hidden_size, shape.num_hidden_layers, shape.vocab_size))
    except (UserError, AttributeError, TypeError, ValueError):  # an encoder's adapter; loading reports other errors
        return 0
    num_weights = (16 * hidden * num_layers + 2 * vocabulary) * hidden
    num_copies = 2 if config.lora.use_lora else 6  # with a frozen model, and with gradients and optimizer state
    num_activations = config.training.per_device_train_batch_size * longest * (32 * hidden * num_layers + vocabulary)
    return int(4 * (num_copies * num_weights + num_activations))


def _num_tokens(row: TokenRow | PreferencePair | Row) -> int:
    """Count the tokens of a row, or guess them if it is not tokenised yet."""
    if isinstance(row, Row):
        texts = (row.chosen, row.rejected, *(message["content"] for message in row.messages))
        return sum(len((text or "").encode(errors="replace")) for text in texts) // 3
    return len(row.tokens) if isinstance(row, TokenRow) else sum(map(_num_tokens, row.rows))


def remedies_on_cpus(config: Any) -> list[str]:
    """List the flags that save memory in training, unless the run has them or would refuse them."""
    lora = config.lora
    is_sharded = deepspeed_config(config.training, bf16=False)["zero_optimization"].get("stage") == 3
    is_open = {
        "--use_lora": not lora.use_lora,
        "--gradient_checkpointing": not config.model.gradient_checkpointing,
        "--load_in_4bit": lora.use_lora and not lora.bits and not is_sharded,
        "--deepspeed raft:zero3 on several GPUs": not lora.bits and not is_sharded,
    }
    return [*(flag for flag in is_open if is_open[flag]), "a smaller --micro_batch_tokens"]
