"""Files that come with the toolkit, by names such as ``raft:prompts`` that are accepted wherever a path is.

A wheel has them in ``raft/resources`` (see setup.py), a checkout in its own ``data`` and ``scripts``. Parsed flags hold
the paths. ``config.yaml`` and model cards hold the names, which are valid on every machine.
"""

from pathlib import Path
from typing import Any

from raft.core.errors import UserError, did_you_mean

PREFIX = "raft:"
GYM = "reasoning-gym:"  # prompts that raft.data.files.raw_rows generates
FILES = {
    "prompts": "data/prompts/train.jsonl",
    "held_out_prompts": "data/prompts/held_out.jsonl",
    "prompts_0.1.0": "data/prompts/0.1.0/train.jsonl",
    "held_out_prompts_0.1.0": "data/prompts/0.1.0/held_out.jsonl",
    "harmful_prompts": "data/prompts/harmful_train.jsonl",
    "held_out_harmful_prompts": "data/prompts/harmful_held_out.jsonl",
    "sums": "data/arithmetic/train.jsonl",
    "held_out_sums": "data/arithmetic/held_out.jsonl",
    "calculations": "data/calculator/train.jsonl",
    "held_out_calculations": "data/calculator/held_out.jsonl",
    "calculator_examples": "data/calculator/examples.jsonl",
    "requests": "data/calls/train.jsonl",
    "held_out_requests": "data/calls/held_out.jsonl",
    "sql_questions": "data/sql/train.jsonl",
    "held_out_sql_questions": "data/sql/held_out.jsonl",
    "unseen_patterns": "data/sql/unseen_patterns.jsonl",
    "sql_examples": "data/sql/examples.jsonl",
    "sql_rows": "data/sql/train_rows.jsonl",
    "held_out_sql_rows": "data/sql/held_out_rows.jsonl",
    "shop": "data/sql/databases",
    "instructions": "data/instructions/train.jsonl",
    "held_out_instructions": "data/instructions/held_out.jsonl",
    "episodes": "data/episodes/train.jsonl",
    "held_out_episodes": "data/episodes/held_out.jsonl",
    "texts": "data/summaries/train.jsonl",
    "held_out_texts": "data/summaries/held_out.jsonl",
    "reviews": "data/reviews/sentences.jsonl",
    "review_pairs": "data/reviews/pairs.jsonl",
    "openings": "data/reviews/train.jsonl",
    "held_out_openings": "data/reviews/held_out.jsonl",
    "equations": "data/reasoning/equations.jsonl",
    "families": "data/reasoning/families.jsonl",
    "json_prompts": "data/reasoning/json.jsonl",
    "answer_schema": "data/reasoning/answer.schema.json",
    "harmless": "data/reward_models/harmless",
    "helpful": "data/reward_models/helpful",
    "harmless_judge": "data/reward_models/harmless_judge",
    "helpful_judge": "data/reward_models/helpful_judge",
    "default": "scripts/configs/default.yaml",
    "assistant": "scripts/configs/assistant.yaml",
    "calculator": "scripts/configs/calculator.yaml",
    "calls": "scripts/configs/calls.yaml",
    "sql": "scripts/configs/sql.yaml",
    "sql_from_rows": "scripts/configs/sql_from_rows.yaml",
    "follow_instructions": "scripts/configs/follow_instructions.yaml",
    "summaries": "scripts/configs/summaries.yaml",
    "math": "scripts/configs/math.yaml",
    "exact": "scripts/configs/exact.yaml",
    "json": "scripts/configs/json.yaml",
    "llm_judge": "scripts/configs/llm_judge.yaml",
    "paper": "scripts/configs/paper_hh_llama7b.yaml",
    "reviews_sft": "scripts/configs/reviews/sft.yaml",
    "reviews_reward": "scripts/configs/reviews/reward.yaml",
    "reviews_raft": "scripts/configs/reviews/raft.yaml",
    "trl_ppo": "scripts/configs/trl_ppo_hh.yaml",
    "llama_factory_ppo": "scripts/configs/llama_factory_ppo.yaml",
    "chinese_alpaca_2": "scripts/configs/chinese_alpaca_2_rlhf.yaml",
    "minimal_rl_raft": "scripts/configs/minimal_rl_raft.yaml",
    "minimal_rl_raftpp": "scripts/configs/minimal_rl_raftpp.yaml",
    "verl_gsm8k": "scripts/configs/verl_gsm8k.yaml",
    "zero0": "scripts/deepspeed/zero0.json",
    "zero1": "scripts/deepspeed/zero1.json",
    "zero2": "scripts/deepspeed/zero2.json",
    "zero2_offload": "scripts/deepspeed/zero2_offload.json",
    "zero3": "scripts/deepspeed/zero3.json",
    "zero3_offload": "scripts/deepspeed/zero3_offload.json",
}

_PACKAGED = Path(__file__).parents[1] / "resources"
ROOT = _PACKAGED if _PACKAGED.is_dir() else Path(__file__).parents[2]


def held_out_of(path: str) -> str | None:
    """Return the held-out counterpart of included or generated prompts, or None for other data.

    For example, ``raft:sums`` gives ``raft:held_out_sums``. Several names may be separated by commas.
    """
    # Generated prompts are a list of "reasoning-gym:TASK", each followed by its options "NAME=VALUE". Each task gets
    # one more option: "reasoning-gym:maze,size=9" becomes "reasoning-gym:maze,size=9,split=test".
    is_generated = all(part.strip().startswith(GYM) or "=" in part for part in path.split(","))
    if path.startswith(GYM) and is_generated:
        return ",".join(f"{GYM}{task.strip(', ')},split=test" for task in path.split(GYM)[1:])
    names = [part.strip().replace(PREFIX, f"{PREFIX}held_out_") for part in path.split(",")]
    return ",".join(names) if all(name.removeprefix(PREFIX) in FILES for name in names) else None


def located(value: Any, flag: str = PREFIX) -> Any:
    """Replace every ``raft:NAME`` by its path, in a string, a comma-separated string, or a list.

    Raises:
        UserError: starting with ``flag``, for an unknown name.
    """
    if isinstance(value, list):
        return [located(item, flag) for item in value]
    if not isinstance(value, str) or PREFIX not in value:
        return value
    parts = [part.strip() if part.strip().startswith(PREFIX) else part for part in value.split(",")]
    return ",".join(_path(part, flag) if part.startswith(PREFIX) else part for part in parts)


def _path(value: str, flag: str) -> str:
    name = value.removeprefix(PREFIX)
    if name not in FILES:
        raise UserError(
            f"{flag}: got {value}, expected {PREFIX} and one of {', '.join(FILES)}.{did_you_mean(name, FILES)}"
        )
    path, cwd = ROOT / FILES[name], Path.cwd()
    return str(path.relative_to(cwd) if path.is_relative_to(cwd) else path)


def named(value: Any) -> Any:
    """Replace the paths of included files by their ``raft:NAME``. This undoes :func:`located`."""
    if isinstance(value, list):
        return [named(item) for item in value]
    if not isinstance(value, str):
        return value
    name_of_path = {_path(PREFIX + name, PREFIX): PREFIX + name for name, file in FILES.items() if file in value}
    return ",".join(name_of_path.get(part, part) for part in value.split(","))
