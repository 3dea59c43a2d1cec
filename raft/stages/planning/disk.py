"""Disk space of a run, in bytes by kind of file."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raft.algorithms.loop.checkpoints import minutes_between_checkpoints
from raft.algorithms.loop.config import OnPolicyConfig
from raft.algorithms.loop.rounds import max_samples
from raft.core.settings import is_choice
from raft.engine.retention import checkpoint_size
from raft.stages.planning.parts import Model

BYTES_PER_TOKEN = 10
"""Bytes in samples.jsonl for the text and ID of one response token; 9.7 in English."""
BYTES_PER_SAMPLE = 1500
"""Bytes in samples.jsonl for the prompt, scores and names of one sample."""
REPORT_BYTES = 5 << 20
"""Metrics, plots and the HTML report."""


def training_disk(config: Any, *modules: Any, with_extras: bool = False) -> dict[str, int]:
    """Files of ``raft sft``, ``raft reward`` or ``raft dpo``.

    Args:
        modules: the trained models, on the meta device or in their engines.
        with_extras: also count default checkpoints and ``best/``, which a run omits on a full disk.
    """
    stopping = getattr(config, "stopping", None)
    minutes = getattr(stopping, "save_every_minutes", None)
    has_checkpoints = config.data.save_steps or minutes or (with_extras and has_default_checkpoints(config))
    num_kept, num_exports = getattr(stopping, "save_total_limit", 1) if has_checkpoints else 0, 1
    if with_extras and may_keep_best(config):
        num_exports += 1 + num_kept  # a checkpoint keeps the best model of its time
    return _file_bytes(config, modules, num_checkpoints=num_kept, num_exports=num_exports)


def on_policy_disk(
    config: OnPolicyConfig, *modules: Any, num_held_out: int, num_rows: int, with_extras: bool = True
) -> dict[str, int]:
    """Files of an on-policy run, whose ``best/`` and ``final/`` hold the first of its trained models.

    Args:
        num_rows: responses trained on per iteration, which ``selected.jsonl`` repeats.
        with_extras: see :func:`training_disk`.
    """
    raft, eval_interval = config.raft, config.held_out.eval_every_n_iterations
    num_evaluations = 2 + (raft.num_raft_iteration // eval_interval if eval_interval else 0)
    num_samples = max_samples(config) + num_rows
    num_samples = raft.num_raft_iteration * num_samples + num_evaluations * num_held_out
    sample_bytes = BYTES_PER_SAMPLE + BYTES_PER_TOKEN * config.sampling.output_max_length
    exports = raft.num_raft_iteration // raft.export_every_n_iterations if raft.export_every_n_iterations else 0
    minutes = minutes_between_checkpoints(raft, sum(Model("", module).num_trained for module in modules))
    has_checkpoints = raft.save_every_n_iterations or raft.save_every_minutes or (with_extras and minutes is not None)
    num_kept = raft.save_total_limit if has_checkpoints else 0
    if with_extras and "best" not in config.run.skip:
        # Each checkpoint may keep an earlier best model.
        exports += 1 + num_kept if minutes else max(1, num_kept)
    return _file_bytes(config, modules, num_checkpoints=num_kept, num_exports=1 + exports) | {
        "samples": num_samples * sample_bytes
    }


def _file_bytes(config: Any, modules: Sequence[Any], *, num_checkpoints: int, num_exports: int) -> dict[str, int]:
    models = [Model("", module, config.training) for module in modules]
    checkpoint = sum(map(checkpoint_bytes, models))
    tokenizer_bytes = sum(path.stat().st_size for path in Path(config.model.model_name_or_path).glob("*token*"))
    num_exported = models[0].num_trained if config.lora.use_lora else models[0].num_parameters
    export_bytes = models[0].width * num_exported + tokenizer_bytes
    if models[0].width == 4 and not config.lora.use_lora and config.training.export_rounding != "none":
        export_bytes *= 2  # an fp32 export also keeps its unrounded weights in exact/
    return {
        "checkpoints": num_checkpoints * checkpoint,
        "models": num_exports * export_bytes,
        "reports": REPORT_BYTES,
        "temporary files": max(checkpoint if num_checkpoints else 0, export_bytes),  # a new file replaces an old one
    }


def checkpoint_bytes(model: Model) -> int:
    """Bytes of a model in a checkpoint, over all ranks."""
    return checkpoint_size(model.module, model.zero_stage)


# ----------------------------------------------------------------------------------------------------------------------
# The files that SFT, reward modelling and DPO write without being asked.


def has_default_checkpoints(config: Any) -> bool:
    """Whether the run writes default checkpoints: no flag sets an interval. Custom configs may lack ``stopping``."""
    minutes = getattr(getattr(config, "stopping", None), "save_every_minutes", None)
    return minutes is None and not config.data.save_steps and not is_choice(config, "save_steps")


def may_keep_best(config: Any) -> bool:
    """Whether the run may write ``best/``, which requires an evaluation during training."""
    if "best" in config.run.skip:
        return False
    if config.training.eval_steps or config.data.export_steps:
        return True
    return not is_choice(config, "eval_steps")
