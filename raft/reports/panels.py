"""The one table of charts: ``raft.reports.curves`` draws them as PNG files, and the page shows them."""

from __future__ import annotations

from dataclasses import dataclass

from raft.reports.canvas import ALL, GREEN, HELD_OUT, INK, PURPLE, SELECTED, TRAIN, VERMILION


@dataclass(frozen=True)
class Panel:
    """Curves with a common y axis, each a tuple (label, colour, key in metrics.jsonl).

    Attributes:
        title: the page omits an explanation after a colon.
        figure: the PNG file that has the panel, if any.
        name: of the page's main chart, if it is one.
    """

    title: str
    curves: tuple[tuple[str, str, str], ...]
    height: float = 2.0  # inches
    smooth: bool = False
    figure: str = ""
    name: str = ""


def _three(all_key: str, selected_key: str, held_out_key: str) -> tuple[tuple[str, str, str], ...]:
    return (("all samples", ALL, all_key), ("selected", SELECTED, selected_key), ("held-out", HELD_OUT, held_out_key))


def _diversity(name: str) -> tuple[tuple[str, str, str], ...]:
    return _three(f"diversity/{name}", f"diversity/selected_{name}", f"held_out/{name}")


def _on_page(title: str, key: str, held_out_key: str = "") -> Panel:
    return Panel(title, (("held-out", HELD_OUT, held_out_key),) if held_out_key else (), name=key)


def _one(figure: str, title: str, curve: tuple[str, str, str], height: float = 2.0, *, smooth: bool = False) -> Panel:
    return Panel(title, (curve,), height, smooth, figure, name=curve[2])


GAIN_TITLE = "Held-out reward and judges, change in std"
REWARD = _three("reward/all_mean", "reward/selected_mean", "held_out/reward_mean")
ACCURACY = (("all samples", ALL, "samples/accuracy"), ("held-out", HELD_OUT, "held_out/accuracy"))
# In the order of the page, and within each figure.
PANELS = (
    Panel("Fraction of correct answers", ACCURACY, name="samples/accuracy"),
    Panel("Mean reward", REWARD, name="reward/mean"),
    _on_page(GAIN_TITLE, "gain/lines"),
    _on_page("Held-out reward and judges over KL, change in std", "gain/path"),
    Panel("Step size, nats per response: how far each iteration moved the policy",
          (("justified", ALL, "step_size/justified"), ("limit", SELECTED, "step_size/target"),
           ("moved", HELD_OUT, "step_size/kl")),
          3.0, figure="step_size", name="step_size/nats"),
    _one("step_size", "Learning rate, mean of each iteration", ("learning rate", INK, "step_size/learning_rate"), 1.6),
    Panel("distinct-2: fraction of distinct bigrams", _diversity("distinct-2"), 3.0, figure="diversity",
          name="diversity/distinct-2"),
    Panel("Self-BLEU: similarity between responses", _diversity("self_bleu-4"), figure="diversity"),
    Panel("Repetition: 4-grams repeated within a response", _diversity("repetition-4"), figure="diversity"),
    Panel("Tokens per response",
          _three("response/length_mean", "response/selected_length_mean", "held_out/length_mean"),
          3.0, figure="length", name="response/length_mean"),
    Panel("Finished responses: ended by EOS or a stop string",
          _three("response/eos_share", "response/selected_eos_share", "held_out/eos_share"),
          figure="length", name="response/eos_share"),
    _on_page("Mean reward over KL, nats per token", "kl/path"),
    _on_page("Fraction of correct answers over KL, nats per token", "kl/accuracy_path"),
    _on_page("KL to the reference policy, nats per token", "kl/per_token", "held_out/kl"),
    Panel("Entropy per token, nats",
          (("all samples", ALL, "entropy/policy"), ("held-out", HELD_OUT, "held_out/entropy")),
          3.0, figure="entropy", name="entropy/policy"),
    Panel("Perplexity of held-out reference texts", (("reference texts", VERMILION, "held_out/perplexity"),),
          figure="entropy"),
    Panel("Mean reward: selected, random choice, best of n",
          (("random choice", ALL, "ranking/random_mean"), ("best of n", VERMILION, "ranking/best_of_n_mean"),
           ("selected", SELECTED, "reward/selected_mean")),  # drawn last: equals the best of n with local selection
          3.0, figure="ranking"),
    Panel("Standard deviation of the reward",
          (("within a prompt", GREEN, "ranking/within_prompt_std"),
           ("between prompts", PURPLE, "ranking/between_prompt_std")),
          figure="ranking", name="ranking/spread"),
    Panel("Correlation of reward and length",
          (("all samples", ALL, "ranking/length_correlation"),
           ("within a prompt", GREEN, "ranking/length_correlation_within_prompt")),
          figure="ranking"),
    Panel("Loss", (("train", TRAIN, "train/loss"), ("held-out", HELD_OUT, "eval/loss")),
          3.0, smooth=True, figure="loss", name="train/loss"),
    Panel("Probability ratio to the old policy",
          (("mean", INK, "train/ratio"), ("maximum", VERMILION, "train/ratio_max"),
           ("minimum", GREEN, "train/ratio_min")),
          3.0, figure="update", name="train/ratio"),
    Panel("Fraction of clipped tokens", (("above", VERMILION, "train/clip_high"), ("below", GREEN, "train/clip_low")),
          figure="update"),
    _one("update", "KL to the old policy (k3), nats per token", ("KL", PURPLE, "train/kl_k3")),
    _on_page("Fraction of tokens clipped above", "train/clip_high"),
    _on_page("Algorithm in use (0 the first, 1 the second)", "algorithm/switched"),
    _on_page("Episodes with a call", "episodes/calling_share"),
    _on_page("Calls that fail", "episodes/failed_share"),
    _one("loss", "Loss of the supervised replay (PTX)", ("replay", GREEN, "train/replay_loss"), 1.6, smooth=True),
    _on_page("Gradient norm of the supervised replay / of the step", "train/replay_grad_fraction"),
    _on_page("Standard deviation of the advantages", "advantage/std"),
    _on_page("Fraction of prompts without signal", "advantage/no_signal_fraction"),
    _one("critic", "Explained variance of the critic", ("critic", INK, "critic/explained_variance"), 3.0),
    _one("critic", "Value loss", ("critic", VERMILION, "critic/loss")),
    Panel("Fraction of clipped values", (("critic", GREEN, "critic/clip_fraction"),), figure="critic"),
    _one("critic", "KL to the reference policy, nats per response", ("all samples", ALL, "kl/log_ratio_mean")),
    _one("loss", "Accuracy on held-out pairs", ("held-out", HELD_OUT, "eval/accuracy"), 1.6),
    Panel("Implicit reward of preference pairs",
          (("chosen", GREEN, "train/rewards/chosen"), ("rejected", VERMILION, "train/rewards/rejected"),
           ("held-out chosen", HELD_OUT, "eval/rewards/chosen"),
           ("held-out rejected", PURPLE, "eval/rewards/rejected")),
          3.0, smooth=True, figure="preferences"),
    _on_page("Implicit reward of the chosen responses", "train/rewards/chosen", "eval/rewards/chosen"),
    _on_page("Implicit reward of the rejected responses", "train/rewards/rejected", "eval/rewards/rejected"),
    Panel("Log-probability of held-out responses, in nats",
          (("chosen", HELD_OUT, "eval/logprobs/chosen"), ("rejected", PURPLE, "eval/logprobs/rejected")),
          figure="preferences"),
    _on_page("Log-probability of the chosen responses, nats", "train/logprobs/chosen", "eval/logprobs/chosen"),
    _one("preferences", "KL to the reference policy, nats per token", ("KL", HELD_OUT, "eval/kl")),
    _one("loss", "Learning rate", ("learning rate", INK, "train/learning_rate"), 1.0),
)  # fmt: skip


def panels_of(figure: str) -> list[Panel]:
    """List the panels of a PNG file, from top to bottom."""
    return [panel for panel in PANELS if panel.figure == figure]
