"""Reward models for scoring: a sequence classifier or a LoRA adapter.

``load_reward_model`` builds a ``RewardModel``. The model's *contract* (``reward_model.json``) says how inputs are
formatted and where the score is read. A contract is saved with the model, passed as a file, or *assumed*: inferred from
the model. A *handwritten* contract gives only some fields, and the others are assumed.

A *row* is the token IDs of a prompt and a response. The run's *journal* stores the scores of each finished batch, so
that a resumed run skips that batch. ``raft.runs.journal`` calls such a batch a *unit*.
"""

import json
from collections.abc import Mapping, Sequence
from copy import replace
from functools import cached_property
from pathlib import Path
from typing import Any

import torch

from raft.core import distributed, hub, text_files
from raft.core.config import ModelConfig
from raft.core.devices import Dtype, check_usable, resolve_dtype
from raft.core.errors import UserError
from raft.core.internals.of_torch import packed_weights
from raft.core.memory import halve_on_oom, is_out_of_memory
from raft.core.terminal import warn_once
from raft.data.tokens.batching import collate_packed, pad_left, pad_right
from raft.data.tokens.prefix_tree import plan_batches
from raft.data.tokens.token_rows import TokenRow
from raft.models.adapter_loading import load_adapter, merge
from raft.models.adapter_settings import (
    ADAPTER_WEIGHTS,
    adapter_base,
    is_adapter,
    num_labels,
    recorded_unquantised_fingerprint,
    refuse_headless_adapter,
)
from raft.models.auto import load_classifier
from raft.models.classes import is_classifier
from raft.models.config_json import crosses_rope_switch, rope_switch
from raft.models.forward import row_scores
from raft.models.loading import DTYPES, Tokenizer, fingerprint
from raft.models.model_files import refuse_pickled
from raft.models.pretrained import load_config
from raft.models.scoring import (
    VALUE_HEAD_FILE,
    ScoringModel,
    cast_body,
    find_value_head,
    has_custom_forward,
    has_score_head,
    scores_packed_rows,
    unknown_head,
    use_float32_head,
)
from raft.models.sharding import is_sharded, layer_by_layer, moved_to
from raft.models.shared_base import SharedBase, load_on_shared_base
from raft.rewards.batches import map_batches
from raft.rewards.models.contract import FILE, ContractTokenizer, RewardContract, read_as_complete
from raft.rewards.models.contract_resolution import (
    describe_contract,
    load_reward_tokenizer,
    pair_separator_id,
    refuse_untrusted_code,
    require_classifier,
    resolve_contract,
)
from raft.rewards.models.self_test import self_test
from raft.rewards.source import Candidate, RewardSource, Scale
from raft.rewards.spec import RewardSpec
from raft.runs import upgrade
from raft.runs.journal import flatten_units, unit_size
from raft.runs.provenance import digest, digest_of_file

FLAG = "--reward_model_or_path"
METADATA_FIELDS = (
    *("examples", "accuracy", "num_pairs", "score_mean", "score_std", "base_model", "split"),
    *("trained_probes", "margin", "is_unproven", "head_weights"),
)
"""Fields of a contract that do not affect scores, except that contract normalisation uses mean and std."""
MAX_LENGTH_IN_DIGEST = 2048
"""Cap on an assumed ``max_length`` in the digest from ``identify``. Such a length follows from the model anyway."""


class RewardModel(RewardSource):
    """A reward model as a source. If it supports prefix sharing, a prompt is encoded once for all its responses.

    Args:
        model: in eval mode.
        tokenizer: the reward model's own; it may differ from the policy's, as candidates come as messages.
        contract: how texts become scores.
        batch_size: texts per batch.
        flag: the flag that named the model, for errors.

    Attributes:
        divides_batches: whether batches shrink so that no rank is idle: 8 rows on 4 ranks then make batches of 2.
        has_assumed_limit: whether the contract's ``max_length`` is the model's context, because no file sets it.
        contract_file: the file that was read as the whole contract, if any.
    """

    is_independent = True
    divides_batches = False
    has_assumed_limit = False
    contract_file: Path | None = None
    contract: RewardContract

    def __init__(
        self, model: ScoringModel, tokenizer: Tokenizer, contract: RewardContract, batch_size: int, flag: str = FLAG
    ) -> None:
        self.model, self.tokenizer, self.contract, self.batch_size = model, tokenizer, contract, batch_size
        self.flag = flag
        # A classifier of sentiment or toxicity does not judge whether a response fits its prompt. Such a model has
        # several labels, or reads one plain text.
        has_several_labels = not has_custom_forward(model.classifier) and model.classifier.config.num_labels > 1
        self.judges_relevance = contract.template != "raw" and not has_several_labels
        self.reader = ContractTokenizer(tokenizer, contract)
        self._has_warned = False
        self._oom_batch_sizes: set[int] = set()

    def score(self, candidates: Sequence[Candidate], *, name: str, progress: str | None = "scoring") -> list[float]:
        """Score candidates on all ranks together: see :class:`raft.rewards.source.RewardSource`."""
        rows = self._encode(candidates)
        batch_size = unit_size(name, len(rows), self.batch_size) if self.divides_batches else self.batch_size
        with (
            layer_by_layer(self.model),
            moved_to(self.model, distributed.device()),
            packed_weights(self.model, sum(map(len, rows))),
        ):
            batches = self._batches(candidates, rows, batch_size)
            scores = map_batches(
                name,
                batches,
                lambda batch: self._score_batch([rows[i] for i in batch]),
                key=lambda batch: [rows[i] for i in batch],
                progress=progress,
            )
        return flatten_units(batches, scores)

    def _batches(self, candidates: Sequence[Candidate], rows: Sequence[list[int]], batch_size: int) -> list[list[int]]:
        """Group the indices of the rows into batches.

        With prefix sharing, sort the rows by their tokens, so that those with the same prompt are batched together.
        Without it, or if the model uses LongRoPE, whose scaling depends on the length, ``plan_batches`` sorts by
        length. For LongRoPE, it still keeps the responses to a prompt together if that saves enough work.
        """
        if self.shares_prompts and rope_switch(self.model.classifier.config) is None:
            order = sorted(range(len(rows)), key=rows.__getitem__)
            return [order[start : start + batch_size] for start in range(0, len(order), batch_size)]
        # Label each row with its prompt's JSON. Candidates share their list of messages, so convert each list once.
        messages_by_id = {id(candidate.messages): candidate.messages for candidate in candidates}
        json_by_id = {key: json.dumps(messages) for key, messages in messages_by_id.items()}
        prompt_keys = [json_by_id[id(candidate.messages)] for candidate in candidates]
        return plan_batches(rows, prompt_keys, batch_size=batch_size, sharing=self.shares_prompts)

    def identify(self, spec: RewardSpec, scale: Scale | None) -> str | None:
        """Digest the contract, the weights and the scale, but not the path, so that the model may be moved."""
        contract = {name: value for name, value in vars(self.contract).items() if name not in METADATA_FIELDS}
        if self.has_assumed_limit:
            contract["max_length"] = min(self.contract.max_length, MAX_LENGTH_IN_DIGEST)
        adapter_file, head_file = Path(spec.target) / ADAPTER_WEIGHTS, Path(spec.target) / VALUE_HEAD_FILE
        if adapter_file.is_file():  # this file is the same whether or not the base model is shared
            weights_digest = digest_of_file(adapter_file)
        else:
            weights_digest = fingerprint(self.model, whole=True)
        if head_file.is_file():
            weights_digest += digest_of_file(head_file)
        return digest([upgrade.as_digested(contract), weights_digest, scale])

    def offload(self) -> None:
        """Keep the model in host memory between scoring calls. ZeRO-3 shards stay on their devices."""
        if not is_sharded(self.model):
            self.model.to("cpu")

    def _score_batch(self, rows: Sequence[Sequence[int]]) -> list[float]:
        """Call :meth:`score_rows`, with ever smaller parts of the batch if memory runs out."""
        return halve_on_oom(
            lambda part: self.score_rows(rows[part.start : part.stop]),
            len(rows),
            what="texts",
            failed=self._oom_batch_sizes,
        )

    @cached_property
    def shares_prompts(self) -> bool:
        """Whether prefix sharing works, which a trial forward pass must confirm on all ranks."""
        return all(distributed.all_gather(scores_packed_rows(self.model.classifier)))

    @torch.no_grad()
    def score_rows(self, rows: Sequence[Sequence[int]]) -> list[float]:
        """Score rows of token IDs on this rank only: as one packed or padded batch, unless the model needs it split."""
        device = next(self.model.parameters()).device
        if len(rows) > 1 and has_custom_forward(self.model.classifier):  # its code may not expect our padding
            return [score for row in rows for score in self.score_rows([row])]
        long_indices = [i for i, row in enumerate(rows) if crosses_rope_switch(self.model.classifier.config, len(row))]
        if 0 < len(long_indices) < len(rows):  # LongRoPE scales a batch by its longest row, so separate long from short
            parts = [long_indices, [i for i in range(len(rows)) if i not in long_indices]]
            return flatten_units(parts, [self.score_rows([rows[i] for i in part]) for part in parts])
        # A single row is never packed, so that the self-test can compare a batch with a plain forward pass.
        if len(rows) > 1 and scores_packed_rows(self.model.classifier):
            batch = collate_packed([TokenRow.scored(row) for row in rows]).to(device)
            return (self.contract.sign * row_scores(self.model, batch)).tolist()

        # Pad the rows. A decoder's score head needs right padding, so that positions start at 0.
        pads_left = self.contract.padding_side == "left" and not has_score_head(self.model.classifier)
        pad = pad_left if pads_left else pad_right
        input_ids, mask = pad([list(row) for row in rows], self.tokenizer.pad_token_id or 0)
        try:
            scores = self.model(input_ids=input_ids.to(device), attention_mask=mask.to(device))
        except Exception as error:
            if is_out_of_memory(error) or not has_custom_forward(self.model.classifier):
                raise
            remedy = "Try --reward_dtype fp32, or call the model from a function."
            if len(rows[0]) >= self.contract.max_length:  # ArmoRM fails if the response's start is cut off
                remedy = (
                    'It was truncated. In --reward_contract, raise "max_length", or set "truncation_side": "right".'
                )
            failure = f"the model's own code raised {error!r} for a text of {len(rows[0])} tokens"
            raise UserError(f"{self.flag}: {failure}. {remedy}") from error
        return (self.contract.sign * scores).tolist()

    def _encode(self, candidates: Sequence[Candidate]) -> list[list[int]]:
        """Encode candidates, and warn once if some are truncated."""
        try:
            rows = distributed.map_shares(  # each rank tokenises a part, and all ranks get all rows
                self.reader.encode_all, [(item.messages, item.continuation) for item in candidates]
            )
            if not self._has_warned and distributed.is_main():
                self._has_warned = self._warn_if_truncated(rows, candidates)
            return [
                self.reader.truncate(row, candidate.messages, candidate.continuation)
                for row, candidate in zip(rows, candidates, strict=True)
            ]
        except UserError as error:
            raise UserError(f"{self.flag}: {error}") from error

    def _warn_if_truncated(self, rows: Sequence[Sequence[int]], candidates: Sequence[Candidate]) -> bool:
        """Warn if some rows exceed the contract's ``max_length``; return whether a warning was printed."""
        limit, side = self.contract.max_length, self.contract.truncation_side
        overlong = [(row, candidate) for row, candidate in zip(rows, candidates, strict=True) if len(row) > limit]
        if not overlong:
            return False
        side_text = "at the end of the longer part" if side == "longest" else f"on the {side}"
        message = (
            f"{self.flag}: {len(overlong)} of {len(rows)} texts have more than {limit} tokens: truncated {side_text}"
        )
        if side == "left":
            num_without_prompt = sum(self.reader.loses_prompt(row, candidate.messages) for row, candidate in overlong)
            if num_without_prompt:
                message += f"; {num_without_prompt} lose the entire prompt and the start of the response"
        return warn_once(message)


def load_reward_model(
    path: str,
    *,
    base: str | None,
    dtype: Dtype,
    batch_size: int,
    trust_remote_code: bool = False,
    label: int | str | None = None,
    overrides: Mapping[str, str] | None = None,
    contract_file: str | None = None,
    test: bool = True,
    shared: SharedBase | None = None,
    flag: str = FLAG,
) -> RewardModel:
    """Load a reward model onto this rank's device and test it.

    Args:
        path: directory or hub name of a sequence classifier, or directory of a LoRA adapter.
        base: the adapter's base model; None: the one recorded in the adapter.
        dtype: compute dtype; the score head is always fp32.
        label: output that is the score, as on the command line: index or name; None: as in the contract.
        overrides: other fields of the contract to replace.
        contract_file: contract to use instead of the one saved with the model.
        test: run ``raft.rewards.models.self_test``.
        shared: base model in memory that a matching adapter uses instead of loading its own.
        flag: the flag that named the model, for errors.

    Raises:
        UserError: if it cannot be loaded, is not a reward model, does not match its contract or fails the self-test.
    """
    check_usable()
    handwritten_fields = _handwritten_fields(contract_file, path)
    contract = _read_contract(path, contract_file, is_partial=handwritten_fields is not None)

    # Load the tokenizer and the weights. ``load_on_shared_base`` returns None unless an adapter can use ``shared``.
    config = ModelConfig(model_name_or_path=path, trust_remote_code=trust_remote_code)
    base_fingerprint = contract.base_model_fingerprint if contract else None
    classifier: Any = load_on_shared_base(shared, path, base=base, dtype=dtype, fingerprint=base_fingerprint)
    tokenizer = load_reward_tokenizer(config, contract, base=base, flag=flag)
    is_bf16 = resolve_dtype(dtype) == "bf16"
    load_options: dict[str, Any] = {"flag": flag, "on_disk": is_bf16}
    if find_value_head(path, flag):
        classifier = load_classifier(config, base=base, **load_options)
    elif is_adapter(path):
        classifier = classifier or _load_merged_adapter(config, adapter_base(path, base=base), contract, **load_options)
    else:
        classifier = _load_full_classifier(config, **load_options)
    where = flag if " " in flag else f"{flag}: {path}"  # "--reward PATH" already names the model
    if has_custom_forward(classifier):
        tie_warning = " It does so in bf16, so close scores tie; --reward_dtype fp32 avoids that." if is_bf16 else ""
        warn_once(f"{where} computes its scores with its own code, one text at a time.{tie_warning}")

    # Complete the contract, and check it against the model.
    overrides = dict(overrides or {})
    if contract and handwritten_fields is not None:
        # A file such as {"max_length": 512} overrides only that field. All other fields are assumed.
        tokenizer.chat_template = contract.chat_template or tokenizer.chat_template
        overrides = {name: getattr(contract, name) for name in handwritten_fields} | overrides
        contract = None
    is_assumed = contract is None
    contract = resolve_contract(
        contract, classifier, tokenizer, name=path, where=where, overrides=overrides, label=label
    )
    if is_assumed:
        _warn_of_assumed_contract(path, contract, classifier, tokenizer)
    separator = pair_separator_id(contract, classifier, tokenizer, where=where)

    # Move the model to its device, and test it.
    scoring_model = prepare(classifier, dtype, contract, separator)
    model = RewardModel(scoring_model, tokenizer, contract, batch_size, flag)
    model.has_assumed_limit = is_assumed and "max_length" not in overrides
    if handwritten_fields is None:
        model.contract_file = Path(contract_file) if contract_file else hub.file_in(path, FILE)
    if test:
        with layer_by_layer(model.model):
            self_test(model, name=path, flag=flag)
    return model


def _read_contract(model: str, contract_file: str | None, *, is_partial: bool) -> RewardContract | None:
    """Read the user's contract file, or else the contract saved with the model; None if there is neither."""
    if not contract_file:
        return RewardContract.load(model)
    if is_partial:
        return RewardContract.read(Path(contract_file), is_partial=True)
    return read_as_complete(Path(contract_file))


def _handwritten_fields(contract_file: str | None, model: str) -> list[str] | None:
    """List the fields of a handwritten contract file, for a model without a saved contract. Otherwise return None.

    A file with ``rendered_example`` is not handwritten, since ``raft reward`` writes that field.
    """
    if not contract_file or hub.file_in(model, FILE):
        return None
    fields = [*upgrade.contract(text_files.read_json_object(Path(contract_file)), is_partial=True)]
    return None if "rendered_example" in fields else fields


def _warn_of_assumed_contract(name: str, contract: RewardContract, classifier: Any, tokenizer: Tokenizer) -> None:
    warning = f"{name} has no reward_model.json; assuming {describe_contract(contract, tokenizer)}"
    labels = classifier.config.id2label
    if len(labels) > 1:
        warning += f": {'more' if contract.sign > 0 else 'less'} of {labels[contract.label]} counts as better"
    warn_once(warning, in_trials=True)


def _load_merged_adapter(
    config: ModelConfig, base: str, contract: RewardContract | None, *, flag: str, on_disk: bool = False
) -> Any:
    """Merge a LoRA adapter into its base model in fp32; raise UserError for a missing score head or a wrong base."""
    adapter = config.model_name_or_path
    refuse_headless_adapter(adapter, flag=flag)
    base_config = replace(config, model_name_or_path=base)
    model = load_classifier(
        base_config, flag="--reward_base_model", num_labels=num_labels(adapter), on_disk=on_disk, base_of=adapter
    )
    expected = contract and contract.base_model_fingerprint
    # Check the base's fingerprint, except for an adapter that was trained on a published quantised base.
    if expected and not recorded_unquantised_fingerprint(adapter) and (actual := fingerprint(model)) != expected:
        raise UserError(
            f"{flag}: {adapter} was trained on another base model: got {base} with fingerprint {actual}, expected "
            f"fingerprint {expected}. Set --reward_base_model to the original."
        )
    return merge(load_adapter(model, adapter), adapter)


def _load_full_classifier(config: ModelConfig, *, flag: str, on_disk: bool = False) -> Any:
    """Load a sequence classifier in fp32; raise UserError unless its file has all weights in the right shape."""
    name = config.model_name_or_path
    model_config = load_config(name, flag=flag, trust_remote_code=config.trust_remote_code)
    if Path(name).is_dir():
        refuse_pickled(Path(name), flag=flag)
    if not is_classifier(model_config) and (head := unknown_head(name, flag)):
        raise UserError(
            f"{flag}: {name} has the head {head}, which only its own code can compute. Call it as its card says, in a "
            "function for --reward FILE.py:FUNCTION."
        )
    require_classifier(model_config, where=f"{flag}: {name}")
    refuse_untrusted_code(model_config, config, flag)
    loaded: Any = load_classifier(config, flag=flag, output_loading_info=True, on_disk=on_disk)
    classifier, report = loaded
    if missing := sorted(report["missing_keys"]):
        heads = [key for key in missing if "score" in key or "classifi" in key]
        missing_text = f"its score head ({heads[0]})" if heads else f"{len(missing)} of its weights ({missing[0]}, ...)"
        unused = sorted(report["unexpected_keys"])
        hint = ""
        if unused:
            hint = (
                f" Its file has {unused[0]} instead, the head of another kind of model. Call it as its card says, in a "
                "function for --reward FILE.py:FUNCTION."
            )
        raise UserError(f"{flag}: {name} lacks {missing_text}, which would be random.{hint}")
    if report["mismatched_keys"]:
        key, in_file, in_model = min(report["mismatched_keys"])
        raise UserError(
            f"{flag}: {name} does not match its config.json: {key} has shape {tuple(in_file)}, expected "
            f"{tuple(in_model)}."
        )
    return classifier


def prepare(classifier: Any, dtype: Dtype, contract: RewardContract, separator: int | None) -> ScoringModel:
    """Prepare a classifier for inference on this rank's device: body in ``dtype``, score head in fp32.

    Encoders compute in fp32 throughout: their head is more than a linear layer on one token.
    """
    use_float32_head(classifier)
    cast_body(classifier, DTYPES[resolve_dtype(dtype)])
    assert isinstance(contract.label, int), "set by resolve_contract"
    classifier.eval().requires_grad_(False)
    model = ScoringModel(classifier, contract.label, contract.function_to_apply, separator, bias=contract.bias)
    return model.to(distributed.device())
