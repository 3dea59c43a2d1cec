"""The reward flags of every command that scores.

A *source* is one ``--reward``: a model, rule, function or judge. A reward model's *contract* is its reward_model.json,
which records how the model reads texts, and the mean and std of its scores.
"""

from typing import Any, Literal

from raft.core.config import require
from raft.core.devices import Dtype
from raft.core.flags import Group, argument
from raft.core.resources import located, named
from raft.core.settings import flat_settings, is_given
from raft.rewards.combination import Combination, parse_combination
from raft.rewards.spec import RewardSpec, parse_specs

DEFAULT_MODEL = "raft:helpful"
EXAMPLE_PROMPTS = ("raft:prompts", "raft:held_out_prompts", "raft:prompts_0.1.0", "raft:held_out_prompts_0.1.0")
"""The data sets for which the example reward model is the default."""
BATCH_SIZE = 32
BATCH_SIZE_ON_GPU = 256
Normalization = Literal["none", "batch", "contract"]


class RewardConfig(Group):
    """Reward"""

    reward_model_or_path: str = argument(
        DEFAULT_MODEL,
        "Reward model to use without --reward: a sequence classifier (directory or hub name) or a LoRA adapter with "
        "score head (directory). The default is an example, and applies only to raft:prompts.",
        aliases=("reward_model_name_or_path",),
    )
    reward: list[str] = argument(
        [],
        "What scores the responses: a built-in rule such as rule:math, your own FILE.py:function, the directory or hub "
        "name of a reward model, a server at http://host:port, or an LLM judge at llm:http://host:port/v1,model=NAME. "
        "Repeat the flag to combine several. docs/rewards.md and docs/reward_models.md have their options.",
        metavar="SPEC",
        commas=False,
    )
    reward_combination: str = argument(
        "sum",
        'How several sources rank a response: sum (weighted), min, "mean - 0.5 * variance", or a gate that selects a '
        'source, such as "harmless if harmful else helpful": harmful is a column of the prompts, true or false, and '
        "harmless and helpful are names of sources.",
    )
    reward_weights: list[float] = argument([], "Weight of each --reward, in their order. Default: 1 each.")
    reward_normalization: list[Normalization] | None = argument(
        None,
        "How to normalise scores before weighting, once or per source. batch: subtract the mean and divide by the std "
        "of the iteration. contract: mean and std recorded with the reward model. Default: none; with another "
        "reward_combination than sum, contract for reward models.",
        resolved_at_start=True,
    )
    reward_base_model: str | None = argument(
        None,
        "Base model of a LoRA reward adapter. Default: the one recorded in the adapter.",
        reads="model",
    )
    reward_batch_size: int | None = argument(
        None,
        "Texts scored per batch on each rank, and per call of a function or server. Default: 32; 256 for a reward "
        "model on GPU, or fewer so that every rank has a batch.",
        on_resume="next_iteration",
        resolved_at_start=True,
        ge=1,
    )
    reward_dtype: Dtype = argument(
        "auto",
        "Compute dtype of the reward model; its head is fp32, unless it has its own code. auto: the policy's dtype in "
        "raft align, elsewhere bf16 where the hardware supports it natively, else fp32.",
        resolved_at_start=True,
    )
    reward_self_test: bool = argument(
        True, "Test the reward model on load (about a second) and fail if its scores are invalid.", on_resume="free"
    )
    reward_contract: str | None = argument(
        None,
        "Format texts as in this reward_model.json, not the one saved with the reward model.",
        metavar="FILE",
        reads="file",
    )
    reward_timeout: float = argument(
        60.0,
        "Timeout of a request to a remote scorer, in seconds. Unless you set this, a request to a language model may "
        "take 600.",
        on_resume="free",
        gt=0,
    )
    reward_retries: int | None = argument(
        None,
        "Retries when a remote scorer or judge does not answer, with pauses that grow to 30 seconds. Default: keep "
        "trying for ten minutes; 3 retries if it has never answered.",
        on_resume="free",
        ge=0,
    )
    reward_requests: int = argument(4, "Concurrent requests to a remote scorer per rank.", on_resume="free", ge=1)

    def check(self) -> None:
        require(
            not self.reward or self.reward_model_or_path == DEFAULT_MODEL,
            "--reward_model_or_path cannot be combined with --reward; write --reward "
            f"{self.reward_model_or_path} instead.",
        )
        num_sources = len(self.specs())
        expected = f"expected {num_sources}, one per reward source"
        num_weights = len(self.reward_weights)
        require(num_weights in (0, num_sources), f"--reward_weights: got {num_weights} values, {expected}.")
        num_methods = len(self.reward_normalization or ())  # a single method applies to all sources
        require(num_methods in (0, 1, num_sources), f"--reward_normalization: got {num_methods} values, {expected}.")
        self.combination()  # raises for an invalid value

    def specs(self) -> list[RewardSpec]:
        """Parse the sources, in order. Without ``--reward``, the only one is ``--reward_model_or_path``."""
        if self.reward:
            return parse_specs(self.reward)
        flag = "--reward_model_or_path"
        return [RewardSpec("reward_model", "model", located(self.reward_model_or_path, flag), flag=flag)]

    def refuse_unasked_example(self, config: Any) -> None:
        """Raise UserError if the default example model would score the user's own data.

        Without a reward flag, only the example prompts are allowed. A user who names the example model may use it on
        any data.

        Args:
            config: the command's full configuration, which has the data set paths.
        """
        if self.reward or self.reward_model_or_path != DEFAULT_MODEL or is_given(self, "reward_model_or_path"):
            return
        flags = flat_settings(config)
        paths = [named(flags[name]) for name in ("dataset_path", "eval_dataset_path") if flags.get(name)]
        user_paths = [path for path in paths if not set(path.split(",")).issubset(EXAMPLE_PROMPTS)]
        for_path = f" for {user_paths[0]}" if user_paths else ""
        require(
            bool(paths) and not user_paths,
            f"--reward: got none{for_path}, expected what scores the responses: a rule "
            "such as rule:math, FILE.py:function, a reward model or an LLM judge (docs/rewards.md). To try the small "
            f"example model, pass --reward {DEFAULT_MODEL}.",
        )

    def scoring_batch_size(self, *, on_gpu: bool) -> int:
        """Texts per batch; a reward model needs more to fill a GPU."""
        return self.reward_batch_size or (BATCH_SIZE_ON_GPU if on_gpu else BATCH_SIZE)

    def weights(self) -> list[float]:
        """The weight of each source."""
        return self.reward_weights or [1.0] * len(self.specs())

    def combination(self) -> Combination:
        """Parse ``--reward_combination``."""
        return parse_combination(self.reward_combination, [spec.name for spec in self.specs()])

    def normalizations(self) -> list[Normalization]:
        """The normalisation of each source. Unless the scores are summed, reward models default to ``contract``."""
        if self.reward_normalization is None and self.reward_combination != "sum":
            return ["contract" if spec.kind == "model" else "none" for spec in self.specs()]
        methods = self.reward_normalization or ["none"]
        return methods if len(methods) > 1 else methods * len(self.specs())


class RemoteCodeConfig(Group):
    """Code that comes with models"""

    trust_remote_code: bool = argument(False, "Run Python code that comes with the model. Read that code first.")
