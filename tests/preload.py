"""Modules that the forked processes of the tests inherit, and results that libraries compute only once.

Nothing here may start a thread, which a fork would lose.
"""

import importlib
import io
import tempfile
import threading
from pathlib import Path

from raft.core.environment import freezing_gc

MODULES = [
    "datasets", "deepspeed", "deepspeed.module_inject.auto_ep_layer", "deepspeed.ops.op_builder.all_ops", "jinja2",
    "deepspeed.runtime.quantization.config", "raft.cli.model_copies",
    "numpy.ctypeslib", "peft", "setuptools", "torch.utils.tensorboard", "transformers.models.llama.modeling_llama",
    "transformers.models.llama.tokenization_llama",
    "transformers.optimization", "raft.cli.main", "raft.evaluation.page.page", "raft.stages.align", "raft.stages.dpo",
    "raft.stages.ppo", "raft.stages.reward_modeling", "raft.cli.sft", "raft.commands.compare",
    "raft.commands.merge", "raft.commands.plan",
]  # fmt: skip

with freezing_gc():
    for module in MODULES:
        importlib.import_module(module)


def compute_once() -> None:
    """Fill the caches of transformers (names of weights in checkpoints) and matplotlib (fonts), among others."""
    from transformers import conversion_mapping

    from raft.algorithms.loop.config import AlignConfig
    from raft.algorithms.ppo_config import PpoRunConfig
    from raft.cli.schema import schema_of
    from raft.core.internals.of_deepspeed import import_muon_uncompiled
    from raft.evaluation.plots import draw_curves, new_figure
    from raft.runs.nodes import _digest_of_code
    from raft.runs.provenance import package_versions

    import_muon_uncompiled()
    package_versions()
    _digest_of_code()
    for config in (AlignConfig, PpoRunConfig):
        schema_of(config)
    conversion_mapping.get_checkpoint_conversion_mapping("llama")
    figure, (axes,) = new_figure([2.0])
    draw_curves(axes, "title", [("label", "red", [1, 2], [1.0, 2.0])], height=2.0)
    figure.savefig(io.BytesIO(), format="png")


def load_once() -> None:
    """Load and save a model with an adapter, for the regular expressions, templates and imports of a first use."""
    import deepspeed
    import peft
    from transformers import AutoModelForCausalLM, AutoTokenizer, logging

    from raft.core.internals.of_peft import prepare_peft
    from tests.conftest import build_model

    prepare_peft()
    assert deepspeed.ops.__compatible_ops__  # runs the C compiler
    logging.disable_progress_bar()  # it has a thread
    with tempfile.TemporaryDirectory() as folder:
        build_model(Path(folder), num_layers=1)
        AutoTokenizer.from_pretrained(folder).apply_chat_template([{"role": "user", "content": "Hello"}])
        peft.get_peft_model(AutoModelForCausalLM.from_pretrained(folder), peft.LoraConfig()).save_pretrained(folder)
    logging.enable_progress_bar()
    tempfile.tempdir = None  # a test may set TMPDIR


compute_once()
load_once()
assert threading.active_count() == 1
