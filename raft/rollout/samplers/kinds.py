"""Choose and load a sampler from a flag's value, such as ``llm:URL``. Imports torch only to load a sampler."""

import re
from dataclasses import dataclass, field
from pathlib import Path
from pkgutil import resolve_name

from raft.core.http_client import RemoteSettings
from raft.rewards.spec import FUNCTION
from raft.rollout.answering_config import LoadingConfig
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.samplers.interface import Sampler, as_sampler

KINDS = {
    "llm:": "raft.rollout.samplers.endpoint:Endpoint",
    "column:": "raft.rollout.samplers.text_sampler:Column",
}
"""The sampler class of each prefix. A class is called with the flag's value, the flag's name and the options."""
HELP = "llm:URL,model=NAME for an OpenAI-compatible endpoint, column:NAME for texts in the data, or FILE.py:CLASS"


@dataclass(frozen=True)
class SamplerOptions:
    """The settings that a sampler is loaded with; each kind reads its own.

    Attributes:
        batch_size: responses of a model per batch; None: as many as fit.
        is_guest: whether the model shares its device with a policy in training.
        length_flags: the flags that limit prompt and response length, for errors; "" if the user has set none.
    """

    loading: LoadingConfig = field(default_factory=LoadingConfig)
    backend: BackendConfig = field(default_factory=BackendConfig)
    remote: RemoteSettings = field(default_factory=lambda: RemoteSettings(timeout=600))
    batch_size: int | None = None
    is_guest: bool = False
    length_flags: str = "--prompt_max_length and --output_max_length"


def names_model(text: str) -> bool:
    """Whether a text names a model, an adapter or a run, and not another kind of sampler."""
    if text.startswith(tuple(KINDS)):
        return False
    looks_like_code = FUNCTION.fullmatch(text)  # such as FILE.py:CLASS
    return not looks_like_code or Path(text).exists()  # a model's folder may have such a name too


def short_name(text: str) -> str:
    """Shorten a flag's value to its last part: the folder, model, column or class.

    ``runs/sft/final`` gives ``sft``, ``llm:URL,model=org/qwen`` gives ``qwen``, and ``my.py:Bot`` gives ``Bot``.
    """
    if up_to_model := re.match("llm:.*?,model=[^,]*", text):  # drops the options after an endpoint's model
        text = up_to_model[0]
    text = re.sub(r"(/final|/best)?/*$", "", text)  # a run's model is named after the run
    return re.split("[/:=]", text)[-1]


def load_sampler(text: str, flag: str, options: SamplerOptions) -> Sampler:
    """Load the sampler that a flag names; raise UserError if it does not exist."""
    load = resolve_name(_kind_of(text))  # imports the sampler's module
    sampler = load(text, flag, options)
    return as_sampler(sampler)


def _kind_of(text: str) -> str:
    """Return the import path of the class or function that loads a sampler."""
    for prefix, kind in KINDS.items():
        if text.startswith(prefix):
            return kind
    if names_model(text):
        return "raft.rollout.samplers.saved_model:load"
    return "raft.rollout.samplers.text_sampler:UserSampler"
