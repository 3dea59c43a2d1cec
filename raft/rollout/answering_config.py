"""Flags of the commands that answer messages: loading and generation."""

from dataclasses import dataclass, fields

from raft.core.argument import argument
from raft.core.config import ModelConfig, Template, require, template_settings_argument
from raft.core.devices import Dtype


@dataclass(frozen=True)
class LoadingConfig:
    """Loading"""

    dtype: Dtype = argument("auto", "Dtype of the weights. auto: bf16 where the hardware supports it, else fp32.")
    template: Template = argument(
        "auto", "How messages become text, as in training. auto: the tokenizer's own template, if it has one."
    )
    attn_implementation: str = argument(
        "auto",
        "Attention implementation of transformers: sdpa, eager or flash_attention_2. auto: sdpa if the model supports "
        "it, else eager.",
    )
    trust_remote_code: bool = argument(False, "Run Python code that comes with the model. Read that code first.")
    chat_template_kwargs: str | None = template_settings_argument()

    @classmethod
    def of(cls, model: ModelConfig) -> LoadingConfig:
        """Take these settings from the flags of a model."""
        return cls(**{flag.name: getattr(model, flag.name) for flag in fields(cls)})


@dataclass(frozen=True)
class AnswerConfig:
    """Generation (with the sampler of raft align)"""

    temperature: float = argument(0.85, "Sampling temperature; 0: greedy decoding.")
    top_p: float = argument(
        1.0, "Nucleus sampling: keep the smallest token set with this probability mass; 1 disables top-p."
    )
    top_k: int = argument(0, "Sample from the top_k most likely tokens; 0 disables top-k.")
    max_new_tokens: int = argument(256, "Maximum answer length in tokens.", aliases=("output_max_length",))
    stop: list[str] = argument(
        [], "Stop strings that end an answer, such as ###Human. Default: those of the model's training.", commas=False
    )
    system: str | None = argument(None, "System message of every conversation; none: no system message.")
    seed: int = argument(0, "Random seed; the same seed gives the same answers.")

    def __post_init__(self) -> None:
        require(self.temperature >= 0, f"--temperature: got {self.temperature}, expected a number >= 0.")
        require(0 < self.top_p <= 1, f"--top_p: got {self.top_p}, expected a number in (0, 1].")
        require(self.top_k >= 0, f"--top_k: got {self.top_k}, expected an integer >= 0.")
        require(self.max_new_tokens >= 1, f"--max_new_tokens: got {self.max_new_tokens}, expected an integer >= 1.")
        require(all(self.stop), "--stop: got an empty string, expected text.")
        require(0 <= self.seed < 2**31, f"--seed: got {self.seed}, expected an integer from 0 to 2147483647.")
