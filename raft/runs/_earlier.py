"""The corrections that a run of an earlier release lacks, and the place where it started."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

from raft.core.versions import Since, rules

_RELEASES = ("0.1.0", "0.2.0", "0.3.0.dev0", "0.3.0.dev0", "0.3.0", "1.0.0", "1.1.0", "1.2.0", "1.3.0", "1.4.0")
"""By format."""
_ALL, _SAMPLING = "sft reward dpo align ppo", "align ppo"
CORRECTIONS = (  # the subject, the commands that it concerns, and its rules
    ("the search for a learning rate", "align", "PATIENT_SEARCH"),
    ("the second try", "align", "COMMON_TEXT UNLIKE_PROMPTS DECLARED_ALGORITHMS"),
    ("the rank of written responses", "align", "WRITTEN_FIRST"),
    ("the names of endpoints", _SAMPLING, "NAMED_ENDPOINTS"),
    ("reference calls, and tools in templates without them", _ALL, "REFERENCE_CALLS SERVED_CALLS"),
    ("contexts that RoPE scaling extends, and wrongly tied heads", _ALL, "SCALED_CONTEXT OWN_HEAD"),
    ("named experts and merged vision-language models", _ALL, "NAMED_WEIGHTS WHOLE_MERGE"),
    ("new tokens under ZeRO-3", "sft dpo", "ROWS_APART"),
    ("typed end tokens and votes in the data", _ALL, "PAIRS_AS_MEANT"),
    ("the self-test of the score head", "reward", "RECORDED_HEAD"),
    ("the KL budget of long responses", "align", "FIXED_BUDGET"),
    ("declared learned rewards", _SAMPLING, "DECLARED_REWARDS"),
    ("answers such as 4.0 in tables", _SAMPLING, "WHOLE_FLOATS"),
    ("the prompts of LLM judges", _SAMPLING, "JUDGES_MAY_TIE JUDGE_IN_JSON"),
    ("the loss on a model's own samples", "sft", "OWN_SAMPLES"),
    ("new tokens with LoRA", "sft", "TRAINED_INPUT_ROWS TRAINED_END_TOKEN"),
    ("quantised base models", _ALL, "QUANTISED_HANDOVER NARROW_REWARD_BASE"),
    ("collapsed models in best/", _SAMPLING, "STUCK_RESPONSES USABLE_BEST"),
    ("the split of changed data", _ALL, "KEPT_SPLIT"),
    ("cut-off responses", "align", "ANSWERS_FIRST RANKED_CUT_OFF WHOLE_CHARACTERS"),
    ("cut-off samples", "sft dpo", "CUT_OFF_TEXTS"),
    ("tool calls", _ALL, "MALFORMED_CALLS CALL_TOKENS LOGGED_MESSAGES ENVIRONMENTS_OF_TRL"),
    ("thoughts", _ALL, "COMPLETE_THOUGHTS OWN_THOUGHTS ONE_READING"),
    ("the input of reward models", "reward align ppo", "BOS_OF_TOKENIZER CONTINUED_REWARD_MODELS SCORES_OF_CARDS"),
    ("the step size", "align", "BOUNDED_STEPS"),
    ("LongRoPE", _ALL, "ROPE_BATCHES"),
    ("the roles of columns", _SAMPLING, "HIDDEN_REFERENCES CONVERSATIONS_IN_COLUMNS"),
    ("checkers and schedules", _SAMPLING, "CHECKERS TODAYS_LOOP"),
    ("tokenizers and templates", _ALL, "RAW_SPACE VERIFIED_TOKENIZER ANSWER_LEADS ANCHORED_ENCODING"),
    ("experts and multimodal models", _ALL, "WHOLE_MULTIMODAL LORA_LAYERS ROUTER_LOSS"),
    ("policy gradients with vLLM", _SAMPLING, "SAMPLER_CORRECTION"),
    ("the included prompts", _SAMPLING, "TODAYS_PROMPTS"),
)


def missing_corrections(command: str) -> str | None:
    """Name them in one line, the latest first. Rules that change only speed or memory do not count."""
    subjects = [
        subject
        for subject, commands, names in CORRECTIONS
        if command in commands.split() and not all(Since[name].applies() for name in names.split())
    ]
    if not subjects:
        return None
    release = _RELEASES[rules() - 1]
    return f"this run keeps the rules of {release}. Only a new run has the corrections to: {'; '.join(subjects)}"


def was_started_in(output_dir: Path, run: Path, environment: Mapping[str, Any]) -> bool:
    """Whether a run had this ``--output_dir``. Up to format 8, only its command line or its name can tell."""
    words = [part for word in environment.get("arguments") or () for part in str(word).split("=", 1)]
    recorded = environment.get("output_dir") or dict(pairwise(words)).get("--output_dir")
    return Path(recorded) == output_dir if recorded else run.resolve().name == output_dir.name
