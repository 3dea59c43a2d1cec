"""Save and load DeepSpeed's checkpoints: safely, without an engine, on another number of ranks, or at another stage.

Under ZeRO, each rank holds a shard of the fp32 master weights and of Adam's moments, and saves it in its own file. The
stages shard differently. With the weights ``AAAA`` and ``BB``, and two ranks:

    stages 1 and 2   concatenate all weights, then split the result     rank 0: AAA   rank 1: ABB
    stage 3          split each weight, then concatenate the pieces     rank 0: AAB   rank 1: AAB

DeepSpeed loads these files only on the same number of ranks. Its "universal checkpoints" lift that limit, but would
write every checkpoint two more times. Here, each rank memory-maps all files and copies its new shard out of them.

A *flat* is a 1D tensor that holds the values of several weights, one after the other.
"""

import math
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from glob import escape, glob
from pathlib import Path
from pickle import UnpicklingError
from typing import Any
from unittest import mock

import torch
from torch import nn
from torch.utils.serialization import config as serialization

from raft.core import distributed
from raft.core.errors import UserError
from raft.core.internals.of_deepspeed import set_master_weights, shard_of
from raft.core.internals.patching import patched
from raft.core.text_files import entries

Shard = Mapping[str, Any]  # the optimizer state that one rank saved
TAG = "engine"  # DeepSpeed's subfolder in a checkpoint
MOMENTS = ("exp_avg", "exp_avg_sq")  # the keys of Adam's two moments
MASTER = "master"  # names the fp32 master weights, as the keys in MOMENTS name Adam's moments
# With these variables, torch.load ignores the weights_only=False that DeepSpeed passes.
_WEIGHTS_ONLY_ENV = {"TORCH_FORCE_WEIGHTS_ONLY_LOAD": "1", "TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD": "0"}
_ENUM_LOADER = "builtins.getattr"  # some versions of Python pickle the member of an enum by this function


def saving_by(engine: Any, write: Callable[[Any, Path], object]) -> AbstractContextManager[None]:
    """Make DeepSpeed call ``write(state, path)`` instead of ``torch.save`` for each file of a checkpoint.

    The caller can then hash a file while it is written, or write it later.
    """
    return patched(engine.checkpoint_engine, {"save": lambda state_dict, path: write(state_dict, Path(path))})


def allow_any_folder_name(engine: Any) -> None:
    """Let DeepSpeed find checkpoints in a folder such as ``run[v1]``, which some versions read as a glob pattern.

    The other versions escape the name themselves, and find nothing if the name is already escaped.
    """
    find = engine._get_all_ckpt_names
    # Try the escaped name first, and then the plain name.
    engine._get_all_ckpt_names = lambda directory, tag: find(escape(str(directory)), tag) or find(directory, tag)


def loss_scalers() -> list[type]:
    """Return the only classes whose objects DeepSpeed takes from a checkpoint and keeps using."""
    from deepspeed.runtime.fp16.loss_scaler import DynamicLossScaler, LossScaler

    return [LossScaler, DynamicLossScaler]


class _Placeholder:
    """A stand-in for DeepSpeed's own classes in a checkpoint, so that reading the file runs none of their code."""

    def __init__(self, *arguments: Any) -> None:
        pass


@contextmanager
def loading_only_data(files: Iterable[Path], classes: Iterable[type] = ()) -> Iterator[None]:
    """Make every ``torch.load`` inside the ``with`` block create only tensors, plain values and these ``classes``.

    An object of any other class of DeepSpeed that occurs in the ``files`` is loaded as an empty ``_Placeholder``.

    Raises:
        UserError: if one of the ``files`` has an object that DeepSpeed does not write.
    """
    allowed: dict[str, Any] = {f"{kind.__module__}.{kind.__qualname__}": kind for kind in classes}
    for file in files:
        try:
            names = torch.serialization.get_unsafe_globals_in_checkpoint(file)
        except (UnpicklingError, ValueError) as error:
            raise _unsafe_file_error(file, "another kind of pickle") from error
        for name in names:
            if not name.startswith("deepspeed.") and name != _ENUM_LOADER:
                raise _unsafe_file_error(file, name)
            allowed.setdefault(name, _Placeholder)
    stand_ins = [(kind, name) for name, kind in allowed.items()]
    with mock.patch.dict(os.environ, _WEIGHTS_ONLY_ENV), torch.serialization.safe_globals([*stand_ins]):
        yield


def _unsafe_file_error(file: Path, item: str) -> UserError:
    return UserError(
        f"{file}: found {item}, which could run code, expected only tensors and plain values. Use another checkpoint."
    )


def save_states(engine: Any, directory: Path, client_state: dict[str, Any]) -> Callable[[], None]:
    """Save an engine's states on all ranks. Return a function that writes DeepSpeed's remaining small files.

    DeepSpeed would write those files between two barriers. A full disk would then stop one rank while the others wait.
    """
    folders: list[str] = []  # where DeepSpeed wants to copy its script zero_to_fp32.py; the copy is postponed
    with patched(engine, {"_copy_recovery_script": folders.append}):
        engine.save_checkpoint(
            str(directory), tag=TAG, client_state=client_state, save_latest=False, exclude_frozen_parameters=True
        )

    def write_other_files() -> None:
        for folder in folders:
            engine._copy_recovery_script(folder)
        if engine.global_rank == 0:
            (directory / "latest").write_text(TAG)

    return write_other_files


@contextmanager
def resharded_load(engine: Any) -> Iterator[None]:
    """Make DeepSpeed's engine load ZeRO checkpoints that any number of ranks have saved.

    Raises:
        UserError: on loading, if the layout of the optimizer state is not supported.
    """
    patches: dict[str, Any] = {
        "_get_all_ckpt_names": partial(_model_files_of_rank_0, engine),
        "_load_zero_checkpoint": partial(_load_zero_checkpoint, engine),
    }
    with patched(engine, patches):
        yield


def _model_files_of_rank_0(engine: Any, directory: str, tag: str) -> list[str]:
    """List the model files that rank 0 saved. Under stage 3, the files of other ranks have the same contents."""
    # The last arguments fill in the file name: any model-parallel rank ("*"), and the data-parallel rank 0.
    return glob(engine._get_ckpt_name(escape(str(directory)), tag, "*", "0"))


def _load_zero_checkpoint(engine: Any, directory: str, tag: str, load_optimizer_states: bool = True) -> bool:
    """Give the optimizer this rank's new shard. This replaces DeepSpeed's method of the same name."""
    paths = engine._get_all_zero_checkpoint_names(directory, tag, engine.bfloat16_enabled())
    with serialization.patch({"load.mmap": True}):  # type: ignore[attr-defined]
        files = [engine.checkpoint_engine.load(path, map_location="cpu") for path in paths]
    saved_shards = [file["optimizer_state_dict"] for file in files]
    if engine.zero_nvme_offload_optimizer():
        raise _unsupported("it is offloaded to NVMe")

    if engine.zero_optimization_stage() == 3:
        new_shard = reshard_stage_3(engine.optimizer, saved_shards)
    else:
        new_shard = reshard_stage_1_2(engine.optimizer, saved_shards)
    # DeepSpeed expects a shard for every rank, but reads only this rank's shard.
    engine.optimizer.load_state_dict(
        [new_shard] * distributed.world_size(),
        load_optimizer_states=load_optimizer_states,
        load_from_fp32_weights=True,
    )
    return True


def reshard_stage_1_2(optimizer: Any, shards: Sequence[Shard]) -> dict[str, Any]:
    """Build this rank's new shard under ZeRO 1 and 2, where all weights are concatenated and padded at the end."""
    if getattr(optimizer, "round_robin_gradients", True):
        raise _unsupported("round_robin_gradients is set")
    if not isinstance(shards[0]["base_optimizer_state"], dict):
        raise _unsupported("it was saved with elastic_checkpoint")

    masters: list[torch.Tensor] = []
    adam_states: dict[int, dict[str, Any]] = {}
    for group, partition in enumerate(optimizer.single_partition_of_fp32_groups):
        group_length = sum(weight.numel() for weight in optimizer.round_robin_bit16_groups[group])
        group_length += sum(optimizer.round_robin_bit16_padding[group])
        # DeepSpeed saves the master weights without the padding at the end.
        saved_masters = [shard["single_partition_of_fp32_groups"][group] for shard in shards]
        if sum(flat.numel() for flat in saved_masters) != group_length:
            raise _unsupported("its shards do not add up to the weights")

        start = distributed.rank() * partition.numel()
        part_of_this_rank = partial(copy_flat_range, start=start, length=partition.numel(), end=group_length)
        masters.append(part_of_this_rank(saved_masters))

        saved_states = [shard["base_optimizer_state"]["state"].get(group, {}) for shard in shards]
        if saved_states[0]:  # Adam has no state before the first step
            keys = [key for key in MOMENTS if key in saved_states[0]]
            moments = {key: part_of_this_rank([state[key] for state in saved_states]) for key in keys}
            adam_states[group] = moments | _without_moments(saved_states[0])

    adam = {**shards[0]["base_optimizer_state"], "state": adam_states}
    return {**shards[0], "single_partition_of_fp32_groups": masters, "base_optimizer_state": adam}


def reshard_stage_3(optimizer: Any, shards: Sequence[Shard]) -> dict[str, Any]:
    """Build this rank's new shard under ZeRO 3, where each weight is padded and split into equal pieces."""
    groups = optimizer.fp16_groups  # the parameters, whatever their dtype; ``ds_numel`` is the full size of each
    saved_masters = [shard["fp32_flat_groups"] for shard in shards]
    shard_length = sum(math.ceil(weight.ds_numel / len(shards)) for group in groups for weight in group)
    for flats in saved_masters:
        if sum(flat.numel() for flat in flats) != shard_length:
            raise _unsupported("its shards do not add up to the weights")

    saved_states = [shard["optimizer_state_dict"]["state"] for shard in shards]
    adam_states: dict[int, dict[str, Any]] = {}
    if saved_states[0]:  # Adam has no state before the first step
        moments = {}
        for key in MOMENTS:
            saved_moments = [[state[i][key] for i in sorted(state)] for state in saved_states]
            moments[key] = _pieces_of_this_rank(groups, saved_moments)
        for i in range(len(groups)):
            adam_states[i] = {key: moments[key][i] for key in MOMENTS} | _without_moments(saved_states[0][0])

    hyperparameters, *other_groups = shards[0]["optimizer_state_dict"]["param_groups"]
    assert not other_groups, "the engine makes one group of parameters"
    adam = {"state": adam_states, "param_groups": [{**hyperparameters, "params": list(range(len(groups)))}]}
    masters = _pieces_of_this_rank(groups, saved_masters)
    return {**shards[0], "fp32_flat_groups": masters, "optimizer_state_dict": adam}


def _pieces_of_this_rank(
    groups: Sequence[Sequence[Any]], saved: Sequence[Sequence[torch.Tensor]]
) -> list[torch.Tensor]:
    """Split the master weights, or one of the moments, for the new number of ranks under ZeRO 3.

    Args:
        groups: the partitioned parameters, in the groups that DeepSpeed flattens together.
        saved: the flat tensors of each rank that saved the checkpoint.

    Returns:
        This rank's flat tensor for each group.
    """
    new_flats = []
    old_start = 0  # where the current weight's piece starts in each saved shard
    for group in groups:
        new_pieces = []
        for weight in group:
            old_length = math.ceil(weight.ds_numel / len(saved))
            old_end = old_start + old_length
            old_pieces = [copy_flat_range(flats, start=old_start, length=old_length, end=old_end) for flats in saved]
            new_length = weight.partition_numel()
            new_start = distributed.rank() * new_length
            new_pieces.append(copy_flat_range(old_pieces, start=new_start, length=new_length, end=weight.ds_numel))
            old_start = old_end
        new_flats.append(torch.cat(new_pieces))
    return new_flats


def copy_flat_range(flats: Sequence[torch.Tensor], *, start: int, length: int, end: int) -> torch.Tensor:
    """Copy ``torch.cat(flats)[start : start + length]``, without building the concatenation.

    The result always has ``length`` values. Positions from ``end`` on are padding, and become zeros. For example, the
    flats [1, 2] and [3, 4] with ``start=1, length=3, end=3`` give [2, 3, 0].
    """
    copied = torch.zeros(length, dtype=flats[0].dtype)
    offset = 0  # where the current tensor starts in the concatenation
    for flat in flats:
        low = max(start, offset)
        high = min(start + length, offset + flat.numel(), end)
        if low < high:
            copied[low - start : high - start] = flat[low - offset : high - offset]
        offset += flat.numel()
    return copied


def _without_moments(state: Shard) -> dict[str, Any]:
    """Copy the entries of Adam's state that are the same on all ranks, such as the step count."""
    step_state = {key: value for key, value in state.items() if key not in MOMENTS}
    for key, value in step_state.items():
        if torch.is_tensor(value):
            step_state[key] = value.clone()  # torch increments the step in place, so groups must not share it
    return step_state


def _unsupported(reason: str) -> UserError:
    return UserError(
        f"--resume: cannot re-shard the optimizer state for a different number of processes: {reason}. Resume with the "
        "original number."
    )


def read_trained_weights(directory: Path) -> dict[str, torch.Tensor]:
    """Read the trained weights in an engine's checkpoint, by name."""
    saved = SavedState(directory)
    if saved.is_stage_3:  # its model file has no weights, so they come from the optimizer's shards
        return {name: saved.full(name, MASTER) for name in saved.shapes}
    return dict(saved.model["module"])


def read_trained_names(directory: Path) -> list[str]:
    """List the names of the trained weights, without reading a tensor. Without ZeRO, buffers are listed too."""
    model = _read(min(entries(directory, "*model_states.pt")))  # the first file by name is that of rank 0
    return [name for group in model["param_shapes"] or [model["module"]] for name in group]


class SavedState:
    """A memory-mapped checkpoint, from which :meth:`full` assembles one tensor at a time.

    Attributes:
        names: the trained weights in the optimizer's order. A checkpoint without ZeRO does not store that order.
        model: the contents of DeepSpeed's model file: weights, schedule, counters and client state.
        shards: the state of DeepSpeed's optimizer on each rank. Without ZeRO there is only one.
        adam: the state of torch's optimizer inside each shard.
        shapes: the shape of each trained weight, by name. It is empty without ZeRO.
    """

    def __init__(self, directory: Path, names: Sequence[str] = ()) -> None:
        self.names = names
        model_file = min(entries(directory, "*model_states.pt"))
        self.model = _read(model_file)
        self.is_stage_3 = model_file.name.startswith("zero_pp")

        # Shorter names come first, so that rank 2 precedes rank 10.
        shard_files = sorted(entries(directory, "*optim_states.pt"), key=lambda file: (len(file.name), file.name))
        if shard_files:
            self.shards = [_read(file)["optimizer_state_dict"] for file in shard_files]
        else:
            self.shards = [self.model["optimizer"]]
        self.adam = [_adam_state(shard) for shard in self.shards]

        self.shapes: dict[str, torch.Size] = {}
        for group in self.model["param_shapes"] or ():
            self.shapes.update(group)
        self._stage_3_ranges: dict[str, tuple[int, int]] = {}  # where each weight's piece lies in every shard
        start = 0
        for name, shape in self.shapes.items():
            end = start + math.ceil(shape.numel() / len(self.shards))
            self._stage_3_ranges[name] = (start, end)
            start = end

    def full(self, name: str, kind: str) -> torch.Tensor:
        """Assemble an fp32 tensor in the shape of the weight ``name``. ``kind`` is ``MASTER`` or one of ``MOMENTS``."""
        if not self.shapes:  # saved without ZeRO
            return self._unsharded(name, kind)
        pieces = []
        for rank, shard in enumerate(self.shards):
            flats = self._flats(rank, kind)
            if self.is_stage_3:
                start, end = self._stage_3_ranges[name]
                pieces.append(copy_flat_range(flats, start=start, length=end - start, end=end))
            elif weight_slice := shard["param_slice_mappings"][0].get(name):  # a shard holds only some of the weights
                pieces.append(flats[0][weight_slice.start : weight_slice.start + weight_slice.numel])
        shape = self.shapes[name]
        return torch.cat(pieces)[: shape.numel()].view(shape)

    def _flats(self, rank: int, kind: str) -> Any:
        """Return the flat tensors in which a rank saved its master weights, or one of its moments."""
        if kind != MASTER:
            return [state[kind] for _, state in sorted(self.adam[rank]["state"].items())]
        if self.is_stage_3:
            return self.shards[rank]["fp32_flat_groups"]
        return self.shards[rank]["single_partition_of_fp32_groups"]

    def _unsharded(self, name: str, kind: str) -> torch.Tensor:
        """Read a tensor from a checkpoint without ZeRO."""
        index = self.names.index(name)
        if masters := self.shards[0].get("fp32_groups"):
            weight: torch.Tensor = masters[0][index]
        else:  # in fp32, the optimizer updates the model's weights directly
            weight = self.model["module"][name]
        if kind == MASTER:
            return weight
        moments = self.adam[0]["state"].get(index)
        if not moments:  # the weight has never had a gradient
            return torch.zeros_like(weight)
        return moments[kind]


def _adam_state(shard: Shard) -> Any:
    """Find the state of torch's optimizer. Each wrapper of DeepSpeed has its own key, and fp32 may have no wrapper."""
    return shard.get("base_optimizer_state") or shard.get("optimizer_state_dict", shard)


def _read(file: Path) -> Any:
    with loading_only_data([file]):
        return torch.load(file, map_location="cpu", weights_only=True, mmap=True)


def has_other_stage(directory: Path, stage: int) -> bool:
    """Whether a checkpoint has another layout than ZeRO ``stage`` needs. Only stages 1 and 2 share a layout."""
    if not directory.is_dir():
        return False
    if entries(directory, "*zero_pp*model_states.pt"):  # saved at stage 3, where each rank has a model file
        return stage != 3
    if entries(directory, "*zero_pp*optim_states.pt"):  # saved at stage 1 or 2
        return stage not in (1, 2)
    return stage != 0  # saved without ZeRO


@torch.no_grad()
def load_other_stage(engine: Any, trained: Sequence[nn.Parameter], directory: Path) -> Mapping[str, Any]:
    """Restore an engine's weights, Adam's moments, schedule and counters from a checkpoint of another ZeRO stage.

    Returns:
        The contents of the checkpoint's model file, which include the ``client_state`` that was saved with it.
    """
    if engine.zero_nvme_offload_optimizer() or (directory / "offloaded_tensors").exists():
        raise UserError("--deepspeed: the ZeRO stage cannot change on resume if the optimizer is offloaded to NVMe.")
    saved = SavedState(directory, [engine.param_names[parameter] for parameter in trained])
    if engine.zero_optimization_stage() == 3:
        engine.empty_partition_cache()

    _load_moments(engine.optimizer, trained, saved)  # first, because it overwrites the weights
    _load_into_weights(engine.optimizer, trained, saved, MASTER)

    for name, buffer in engine.module.named_buffers():
        buffer.copy_(saved.model["module"].get(name, buffer))
    engine.lr_scheduler.load_state_dict(saved.model["lr_scheduler"])
    for name in ("global_steps", "global_samples", "skipped_steps"):
        setattr(engine, name, saved.model[name])
    return dict(saved.model)


def _load_moments(optimizer: Any, trained: Sequence[nn.Parameter], saved: SavedState) -> None:
    """Restore Adam's moments and its step count. This overwrites the weights and the master weights.

    A moment is flattened and sharded exactly like the master weights, and DeepSpeed has functions to set master
    weights. Each moment is therefore written to the master weights, and then copied from there to Adam's state.
    """
    step_counts = [state["step"] for state in saved.adam[0]["state"].values()]
    if not step_counts:  # the checkpoint is from before the first step
        return
    adam = getattr(optimizer, "optimizer", optimizer)  # torch's optimizer, with or without a wrapper of DeepSpeed
    # ZeRO 3 keeps the master weights in an attribute. Otherwise they are the parameters of torch's optimizer.
    masters = getattr(optimizer, "fp32_partitioned_groups_flat", None) or adam.param_groups[0]["params"]
    for moment in MOMENTS:
        _load_into_weights(optimizer, trained, saved, moment)
        for master in masters:
            step = max(step_counts).to(master.device, copy=True)
            adam.state[master] |= {moment: master.detach().clone(), "step": step}


def _load_into_weights(optimizer: Any, trained: Sequence[nn.Parameter], saved: SavedState, kind: str) -> None:
    """Write the saved tensors of one kind to both the parameters and their master weights."""
    values = _copy_to_parameters(trained, saved, kind)  # lazy, so that the tensors are assembled one at a time
    set_master_weights(optimizer, trained, values)


def _copy_to_parameters(trained: Sequence[nn.Parameter], saved: SavedState, kind: str) -> Iterator[torch.Tensor]:
    """Copy the saved tensors of one kind to the parameters, and yield each. Under ZeRO-3, yield this rank's shard."""
    for name, parameter in zip(saved.names, trained, strict=True):
        value = saved.full(name, kind)
        shard = shard_of(parameter)
        if shard is None:
            parameter.copy_(value)
        else:
            start = distributed.rank() * len(shard)
            value = copy_flat_range([value.flatten()], start=start, length=len(shard), end=value.numel())
            shard.copy_(value)
        yield value
