"""`raft merge`: merge a LoRA adapter into its base model; the result needs no peft.

Supports language and reward models. Weights are merged in fp32 and verified before the output directory appears: on a
few texts, the merged model and the saved files must reproduce the logits (or scores) of base and adapter. The
weights stay in their files (``on_disk``) and are read, merged and rounded *on demand*, each time a layer is used.
Merging therefore needs memory for only one layer of the result.

A reward model's *contract* records how texts must be formatted for it. The merged model keeps that record.
"""

import gc
import re
import shutil
from collections.abc import Callable, Sequence
from copy import replace
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch

from raft.commands.model_configs import MergeConfig
from raft.core import distributed
from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.core.internals.of_deepspeed import import_silently
from raft.core.model_identity import record_origin
from raft.core.progress import tqdm
from raft.core.terminal import note, warn_once
from raft.core.text_files import entries
from raft.data import seen_prompts
from raft.engine.export import set_generation_eos
from raft.engine.precision import at_risk_in_bf16
from raft.evaluation.document import card_warning
from raft.evaluation.model_card import front_matter, public_model
from raft.evaluation.verdict.finished_run import loss_warning
from raft.models import adapter_loading, on_disk, scoring
from raft.models.adapter_loading import load_adapter
from raft.models.adapter_settings import (
    adapter_base,
    adapter_task,
    is_adapter,
    needs_quantised_base,
    num_labels,
    refuse_headless_adapter,
)
from raft.models.auto import load_causal_lm, load_classifier, with_other_modalities
from raft.models.classes import as_base_of
from raft.models.config_json import complete_config
from raft.models.export_check import check_export, copy_unloaded_tensors, outputs_on_rows
from raft.models.loading import DTYPES
from raft.models.model_files import pickled_weights
from raft.models.pretrained import model_in, silence_libraries
from raft.models.quantization import read_update, update_after_merge, write_update
from raft.models.scoring import skip_padding
from raft.models.serving import write_modelfile
from raft.models.tokenizer import export_tokenizer, load_tokenizer, saved_pad_token_id
from raft.models.usage import answering_example, without_private_paths
from raft.rewards.models.card_snippet import describe_score_position, scoring_example
from raft.rewards.models.contract import ContractTokenizer, RewardContract
from raft.rewards.models.contract_resolution import resolve_label
from raft.runs.card_file import save_card
from raft.runs.files import atomic_directory, check_output_dir

# The (prompt, response) texts on which a merge is verified. Their lengths and languages differ, to use many weights.
PROBES = (
    ("What is the capital of France?", "The capital of France is Paris."),
    ("Write a haiku about rain.", "Soft rain on the roof,\nthe night forgets its own name,\nmorning finds it green."),
    ("def add(a, b):", "    return a + b  # 1 + 1 == 2"),
    ("Как дела? 你好吗?", "Хорошо, спасибо. 很好, 谢谢!"),
)
_QUANTISING_AGAIN = "If another program quantises the merged model in the same way, it rounds most of the update away."


@dataclass(frozen=True)
class Differences:
    """The maximum change of a logit or score at each step of a merge.

    Attributes:
        merging: from merging in fp32.
        rounding: from rounding to the output dtype.
        reading: from reloading the saved files.
        largest: the largest absolute logit or score, for scale.
    """

    merging: float
    rounding: float
    reading: float
    largest: float


def main(config: MergeConfig) -> str:
    """Merge, verify and write, on rank 0 only. Returns the new model's directory."""
    if not distributed.is_main():
        return config.merged.output_dir
    silence_libraries()
    resolved = model_in(config.adapter.adapter)  # a run directory stands for its final/ or best/
    if is_adapter(resolved):
        config = replace(config, adapter=replace(config.adapter, adapter=resolved))
    adapter, output = config.adapter.adapter, Path(config.merged.output_dir)
    is_reward = find_task(adapter) == "SEQ_CLS"
    base = adapter_base(adapter, base=config.adapter.model_name_or_path)
    check_output_dir(output, overwrite=config.merged.overwrite_output_dir, inputs=(adapter, base))
    contract = RewardContract.load(adapter) if is_reward else None
    changes = merge(config, base, is_reward=is_reward, contract=contract, output=output)
    unit = "score" if is_reward else "logit"
    print(f"max {unit} difference: merging {changes.merging:.1e}, reload {changes.reading:.1e}")
    if changes.rounding:
        rounded = f"by rounding the weights to {config.merged.dtype}"
        print(f"max {unit} difference {rounded}: {changes.rounding:.1e} (normal; raft evaluate shows its effect)")
    print(f"wrote {output}")
    if needs_quantised_base(adapter):
        note(f"{adapter} was trained on a quantised base. {_QUANTISING_AGAIN}")
    return str(output)


def find_task(adapter: str) -> str:
    """Return the adapter's task, ``"CAUSAL_LM"`` or ``"SEQ_CLS"``.

    Raises:
        UserError: if there is no adapter, it has another task, or it is a reward adapter without a score head.
    """
    if not is_adapter(adapter):
        raise UserError(f"--adapter: {adapter} is not a LoRA adapter (no adapter_config.json).{_adapter_hint(adapter)}")
    task = adapter_task(adapter)
    for file in pickled_weights(Path(adapter)):
        if file.stem != "adapter_model":
            warn_once(f"{file} is not merged; if it has a value head, run `raft convert` first")
    if task not in ("CAUSAL_LM", "SEQ_CLS"):
        raise UserError(f"--adapter: got an adapter for {task}, expected one for CAUSAL_LM or SEQ_CLS.")
    if task == "SEQ_CLS":
        refuse_headless_adapter(adapter, flag="--adapter")
    return task


def _adapter_hint(directory: str) -> str:
    """Suggest an adapter in a subfolder, best/ or else the latest, or say that the directory has a full model."""
    subfolders = sorted(file.parent.name for file in entries(Path(directory), "*/adapter_config.json"))
    if "best" in subfolders:
        return f" Did you mean {directory}/best?"
    if subfolders:
        latest = max(subfolders, key=lambda name: int(re.sub(r"\D", "", name) or 0))  # 500 for checkpoint-500
        return f" Did you mean {directory}/{latest}?"
    model = model_in(directory)
    if Path(model, "config.json").is_file():
        return f" {model} is already a full model, so you can use it without merging."
    return ""


def merge(
    config: MergeConfig, base: str, *, is_reward: bool, contract: RewardContract | None, output: Path
) -> Differences:
    """Merge the adapter into ``base`` in fp32, write the model to ``output``, and verify it."""
    adapter, dtype = config.adapter.adapter, DTYPES[config.merged.dtype]

    # Load the tokenizer, and the base with its adapter.
    contract_or_default = contract or RewardContract()
    checks_tokenizer = contract_or_default.details.checks_tokenizer
    tokenizer = load_tokenizer(
        _model_config(config, adapter), base=base, needs_eos=not is_reward, checks=checks_tokenizer
    )
    load_model = _model_loader(adapter, is_reward=is_reward)
    with as_base_of(adapter):  # picks the model class that the adapter was trained on
        adapted = load_adapter(load_model(_model_config(config, base), base_of=adapter), adapter).eval()

    # Prepare the test, which compares logits, or one output (``label``) of a reward model.
    encoder = ContractTokenizer(tokenizer, contract_or_default)
    rows = [encoder.encode([{"role": "user", "content": prompt}], response) for prompt, response in PROBES]
    label = _label_to_compare(adapted, adapter, contract) if is_reward else None
    # Each pass reads all weights: before and after merging, to write them, after rounding, and from the new files.
    passes = tqdm(total=4 if dtype == torch.float32 else 5, desc="merging", unit="pass", leave=False, delay=1)

    def test_outputs(model: Any) -> torch.Tensor:
        result = outputs_on_rows(model, rows, label)
        passes.update()
        return result

    # Merge. Quantising the result of QLoRA again would round the update away, so keep its LoRA factors too.
    # ``read_update`` finds such factors in a base that is itself a merged QLoRA model.
    keeps_factors = needs_quantised_base(adapter) or read_update(adapted)
    lora_factors = update_after_merge(adapted) if keeps_factors else {}
    model, merged_outputs, merging_error = adapter_loading.merge_and_compare(adapted, adapter, test_outputs)
    if is_reward:  # a classifier finds its last token by the pad token's ID
        skip_padding(model, tokenizer.pad_token_id if contract else saved_pad_token_id(tokenizer))
    else:  # puts a merged text model back into its vision-language base, if it has one
        model = with_other_modalities(model, _model_config(config, base), partial(load_model, base_of=adapter))
    remarks = set_generation_eos(model, tokenizer)
    for remark in remarks:
        print(remark)
    if dtype == torch.float32 and at_risk_in_bf16(model.parameters()):
        print("other programs erase part of this update if they load it in bf16; for them, merge with --dtype bf16")

    with passes, atomic_directory(output) as directory:
        # Write the model.
        import_silently()  # saving would import DeepSpeed, which prints warnings
        on_disk.save(model, directory, dtype)
        write_update(lora_factors, directory)
        passes.update()
        _write_other_files(model, tokenizer, directory, (adapter, base), is_reward=is_reward)
        if contract is not None:
            contract = _merged_contract(contract, dtype)
            contract.save(directory)
        usage = _example_code(config, model, tokenizer, contract, directory, output.name, is_reward=is_reward)

        # Verify that the saved files give the outputs of the merged model with its weights rounded to ``dtype``.
        on_disk.round_on_demand(model, dtype)
        rounded_outputs = merged_outputs if dtype == torch.float32 else test_outputs(model)
        del model, adapted
        gc.collect()  # weights that merge on demand are in reference cycles
        reloaded_outputs = test_outputs(load_model(_model_config(config, str(directory))).eval())
        reading_error = adapter_loading.refuse_difference(
            rounded_outputs, reloaded_outputs, "--adapter: the saved model differs from the merged one"
        )
        changes = Differences(
            merging=merging_error,
            rounding=float((rounded_outputs - merged_outputs).abs().max()),
            reading=reading_error,
            largest=float(merged_outputs.abs().max()),
        )

        # Write the remaining files. The card reports the verification.
        _copy_value_head(adapter, directory, is_reward=is_reward)
        if not is_reward:
            record_origin(Path(adapter), directory)  # a hash of the adapter
        save_card(card(config, base, contract, changes, is_reward) + usage, directory, replaces=output)
    return changes


def _model_loader(adapter: str, *, is_reward: bool) -> Callable[..., Any]:
    """Return the function that loads the adapter's kind of model, leaving the weights in their files."""
    if is_reward:
        return partial(load_classifier, num_labels=num_labels(adapter), on_disk=True)
    return partial(load_causal_lm, on_disk=True)


def _label_to_compare(model: Any, adapter: str, contract: RewardContract | None) -> int:
    """Choose the output of a reward model on which the merge is verified. Without a contract, any output will do."""
    label = contract.label if contract else 0
    return resolve_label(label, model.config, name=adapter, source="label of its contract")


def _merged_contract(contract: RewardContract, dtype: torch.dtype) -> RewardContract:
    """Adapt an adapter's contract to the merged model, which has no base model."""
    # ``body_dtype`` is the dtype in which the recorded scores were computed. Weights that are rounded to bf16 change
    # the scores as much as computing in bf16 does, so record "bf16", which relaxes the comparison with those scores.
    body_dtype = contract.body_dtype if dtype == torch.float32 else "bf16"
    return replace(contract, base_model=None, base_model_fingerprint=None, body_dtype=body_dtype)


def _example_code(
    config: MergeConfig,
    model: Any,
    tokenizer: Any,
    contract: RewardContract | None,
    directory: Path,
    name: str,
    *,
    is_reward: bool,
) -> str:
    """Return the model card's example of how to use the model; "" for a reward model without a recorded example."""
    if not is_reward:
        return f"\n{answering_example(directory, without_private_paths(str(Path(config.merged.output_dir))))}\n"
    if contract is not None and contract.rendered_example is not None:
        return f"\n{scoring_example(contract, tokenizer, model.config, name)}\n"
    return ""


def _write_other_files(model: Any, tokenizer: Any, directory: Path, sources: Sequence[str], *, is_reward: bool) -> None:
    """Write the files that accompany the weights; ``sources`` are the adapter and its base."""
    complete_config(model, directory)
    copy_unloaded_tensors(model, directory)
    export_tokenizer(tokenizer, directory)
    if not is_reward:
        write_modelfile(model, tokenizer, directory)
    check_export(model, tokenizer, directory)
    # Save the hashes of the training prompts, for later evaluations. A missing file would mean that they are unknown.
    seen_prompts.save(seen_prompts.seen_by(*sources), directory, even_if_empty=True)


def _copy_value_head(adapter: str, directory: Path, *, is_reward: bool) -> None:
    """Copy the adapter's value head, if it has one. A language model may score with it, and then has a contract."""
    if (head := Path(adapter, scoring.VALUE_HEAD_FILE)).is_file():
        shutil.copyfile(head, directory / head.name)
        if not is_reward and (contract := RewardContract.load(adapter)):
            replace(contract, base_model=None, base_model_fingerprint=None).save(directory)


def _model_config(config: MergeConfig, name: str) -> ModelConfig:
    return ModelConfig(model_name_or_path=name, trust_remote_code=config.adapter.trust_remote_code)


def card(config: MergeConfig, base: str, contract: RewardContract | None, changes: Differences, is_reward: bool) -> str:
    """Write the text of the merged model's README.md: its origin and verification."""
    unit = "scores" if is_reward else "logits"
    dtype = config.merged.dtype
    lines = [
        f"A LoRA adapter, merged into {public_model(base)} in fp32 by `raft merge`, and stored in {dtype}.",
        f"On {len(PROBES)} texts, {unit} of up to {changes.largest:.3g} differ by at most {changes.merging:.1e} from "
        "those of base and adapter.",
    ]
    if warning := loss_warning(Path(config.adapter.adapter)):
        lines.insert(1, card_warning(warning))
    if needs_quantised_base(config.adapter.adapter):
        lines.append(f"The adapter was trained on a quantised base. {_QUANTISING_AGAIN}")
    if changes.rounding:
        lines.append(f"Rounding the weights to {dtype} changes {unit} by up to {changes.rounding:.1e}.")
    if is_reward:
        where_to_read = f"; {describe_score_position(contract)}" if contract else ""
        lines.append(f"Reward model: higher is better{where_to_read}.")
    if contract is not None and contract.accuracy is not None:
        lines.append(f"Held-out accuracy of the adapter: {contract.accuracy:.1%} of {contract.num_pairs} pairs.")
    tags, task = (["reward-model"], "text-classification") if is_reward else ([], "text-generation")
    head = front_matter(base, tags=tags, datasets=[], is_adapter=False, task=task)
    return f"{head}# {Path(config.merged.output_dir).name}\n\n" + "\n\n".join(lines) + "\n"
