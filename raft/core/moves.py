"""Released Python names and arguments that have moved, and the import hook that keeps them at their old places."""

from __future__ import annotations

import importlib
import inspect
import re
import sys
from collections.abc import Callable, Sequence
from functools import wraps
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from operator import attrgetter
from types import ModuleType
from typing import Any


def _modules(old: str, new: str, names: str) -> dict[str, str]:
    """List the moves of several modules, whose names follow the same old and new prefix."""
    return {old + name: new + name for name in names.split()}


def _names(old: str, new: str, names: str) -> dict[str, str]:
    """List the moves of several names from one module to another."""
    return {f"{old}:{name}": f"{new}:{name}" for name in names.split()}


_HELPERS, _STEPS = "api.released_helpers", "api.released_steps"
MOVES = {
    # From d378c353
    **_modules("onpolicy.", "onpolicy._settings.", "algorithm_config held_out_config rejection_config"),
    **_modules("onpolicy.", "onpolicy._settings.", "step_size_config task_defaults refusals"),
    **_modules("onpolicy.", "onpolicy._loading.", "task_setup task_file data assembly sampler_setup pass_rates"),
    **_modules("onpolicy.", "onpolicy._collecting.", "rounds until_correct candidates teacher_thoughts"),
    **_modules("onpolicy.", "onpolicy._collecting.", "scoring correctness cut_off decoys"),
    **_modules("onpolicy.", "onpolicy._training.", "schedule step_size time_budget stopping"),
    **_modules("onpolicy.", "onpolicy._measuring.", "evaluation metrics policy_metrics skills"),
    **_modules("onpolicy.", "onpolicy._records.", "progress checkpoints reporter"),
    "onpolicy.collecting": "onpolicy._collecting.collector",
    "onpolicy.training": "onpolicy._training.trainer",
    # From 44c89816
    "core.distributed:_from_rank_0": "core._rank_0:from_rank_0",
    "rewards.models.earlier": "rewards.models._earlier",
    **_names("onpolicy.cut_off", "rollout._cut_off", "MIN_EXCESS MIN_COUNT"),
    **_names("commands.task.evaluate_config", "runs._stored_run", "run_of"),
    "stages.earlier": "stages._earlier",
    **_names("models.end_token", "models._untrained_tokens", "MIN_DISTANCE"),
    **_names("models.quantization", "models._quantized_layer", "BLOCK_SIZE Linear8bit Ragged4bit keep_4bit_layout"),
    **_names("models.weights", "models._weight_files", "MAX_HEADER_BYTES"),
    **_names("onpolicy.checkpoints", "engine._keeping", "MAX_MINUTES"),
    **_names("stages.supervised", "stages._offline.data_set", "R load_data_set encode_split"),
    **_names("stages.reward_modeling", "stages._reward.export", "measured_contract"),
    **_names("stages.reward_modeling", "stages._reward.pairs", "padding_fraction"),
    **_names("stages.reward_modeling", "stages.reward_config", "PreferenceConfig"),
    # From 896c640c
    **_names("algorithms.raft", _STEPS, "earlier_rows"),
    **_names("cli.command_line", _STEPS, "read_script"),
    **_names("commands.before.evaluate_reward", _STEPS, "read_pairs"),
    **_names("commands.task.evaluate_prompts", _STEPS, "load_held_out"),
    **_names("commands.task.probe_trials", _STEPS, "run_trials"),
    **_names("environments.agent", _STEPS, "with_schemas"),
    **_names("models.packed_attention", _STEPS, "is_close"),
    **_names("onpolicy.correctness", _STEPS, "least_reward"),
    **_names("onpolicy.data", _STEPS, "read_prompts"),
    **_names("onpolicy.task_setup", _STEPS, "load_task"),
    **_names("reports.page.records", _STEPS, "read_changes"),
    **_names("rewards.answers.final", _STEPS, "lone_choice final_choice"),
    **_names("rewards.answers.rules", _STEPS, "compare_math"),
    **_names("rewards.columns", _STEPS, "reward_names"),
    **_names("onpolicy.algorithm_config", _HELPERS, "checker_defaults defaults_of WITH_A_CHECKER"),
    **_names("onpolicy.algorithm_config", _HELPERS, "LEARNING_RATE LORA_RATE_WITH_A_CHECKER"),
    **_names("onpolicy.step_size_config", _HELPERS, "step_size_defaults"),
    **_names("onpolicy.config", "environments.config", "ENVIRONMENT_REWARD"),
    # From 13bec043
    **_names("onpolicy.until_correct", "api.released", "may_choose saves_time"),
    **_names("data.other_columns", "data.earlier", "MAY_BE_ANSWERS UNLESS_PROMPT"),
    **_names("data.other_columns", _HELPERS, "reading_columns"),
    **_names("rewards.references", _HELPERS, "named_columns"),
    **_names("onpolicy.task_setup", _HELPERS, "reading_for run_reads"),
    **_names("onpolicy.setup", _HELPERS, "reading_for run_reads"),
    "onpolicy.task_setup:Task": "onpolicy._loading.task_setup:_Inputs",
    # From 839e3d97
    **_modules("rewards.answer_", "rewards.answers.", "check choices column equality marks numbers rules text"),
    **_modules("rewards.code_", "rewards.code.", "assertions blocks programs rule tests"),
    **_modules("rewards.sql_", "rewards.sql.", "expected process rule text"),
    "rewards.sql_databases": "data.databases",
    **_modules("rewards.instruction_", "rewards.instructions.", "checks language rule"),
    **_modules("rewards.", "rewards.judges.", "judge llm_judge group_judge rubric_judge rubrics"),
    **_modules("rewards.", "rewards.models.", "compatibility contract contract_tokenizer pair_reader reward_model"),
    **_modules("rewards.", "rewards.models.", "self_test usage"),
    **_modules("rewards.", "rewards.remote.", "protocol server"),
    **_modules("rewards.", "rewards.functions.", "function registered trl_arguments verl_functions"),
    **_modules("rewards.", "endpoints.", "http_client chat_endpoint chat_replies"),
    **_modules("data.", "data.files.", "arrow gym_tasks json_rows locations streams tables"),
    **_modules("data.", "data.chat.", "call_forms call_reading clock sampled_text template_settings templates"),
    **_modules("data.", "data.chat.", "thought_layout thoughts tokenizing tool_calls tool_syntax tool_turns"),
    **_modules("data.", "data.chat.", "turns typed_values"),
    **_modules("data.", "data.tokens.", "batching compact each_row encoding preferences prefix_tree"),
    **_modules("rollout.", "rollout.samplers.", "column endpoint kinds model_sampler own_sampler saved_model"),
    **_modules("rollout.", "rollout.samplers.", "responder served_template turns"),
    **_modules("rollout.", "rollout.decoding.", "backend backend_config host_syncs prefill recurrent rollout"),
    **_modules("rollout.", "rollout.decoding.", "shared_prompts slots turn_slots vllm_backend"),
    **_modules("tools.", "commands.task.", "chat chat_config evaluate evaluate_config evaluate_prompts probe"),
    **_modules("tools.", "commands.task.", "probe_config probe_data probe_trials"),
    **_modules("tools.", "commands.before.", "doctor preview preview_config plan plan_config evaluate_reward"),
    **_modules("tools.", "commands.before.", "evaluate_reward_config"),
    **_modules("tools.", "commands.results.", "watch report plot compare compare_config compare_served drift"),
    **_modules("tools.", "commands.results.", "diversity"),
    **_modules("tools.", "commands.models.", "merge_lora merge_lora_config push export export_config convert"),
    **_modules("tools.", "commands.models.", "prepare_model"),
    **_modules("tools.", "commands.steps.", "sample score score_config select pairs steps_config"),
    **_modules("tools.", "commands.", "serve_reward serve_reward_config"),
    "rewards.final_answer": "rewards.answers.final",
    "rewards.remote": "rewards.remote.client",
    "rewards.rules": "rewards.discard_rules",
    "data.files": "data.files.values",
    "rollout.samplers": "rollout.samplers.interface",
    "rollout.decoding": "rollout.decoding.steps",
    "rollout.sampler": "rollout.decoding.generate",
    "rollout.sampling": "rollout.parameters",
    "rewards.answer_check:plain_text": "rewards.answers.reading:plain_text",
    "rewards.answer_equality:squeezed": "rewards.answers.text:squeezed",
    **_names("rewards.answer_equality", "rewards.answers.symbolic", "TIME_LIMIT math_verify"),
    **_names("rewards.answer_text", "rewards.answers.prose", "Span expressions_in is_list_of_numbers masked"),
    **_names("data.turns", "data.chat.sampled_text", "answer_text answer_start"),
    "data.turns:lead_of": "data.chat.probes:lead_of",
    "data.loading:MAX_ROW": "data.row_reader:MAX_ROW",
    "rewards.builtin_rules:on_the_answer": "rewards.penalties:on_the_answer",
    "rewards.loading:METADATA_FIELDS": "rewards.models.reward_model:METADATA_FIELDS",
    **_names("onpolicy.setup", "onpolicy._loading.task_setup", "load_guide"),
    **_names("data.sampled_text", _HELPERS, "without_special"),
    **_names("data.thought_layout", _HELPERS, "ThoughtLayout"),
    **_names("data.tool_turns", _HELPERS, "ToolTurns"),
    "data.tool_turns:Renderer": "data.chat.templates:ConversationTemplate",
    **_names("data.turns", _HELPERS, "after_turn_end answer_marker"),
    **_names("engine.build", _HELPERS, "sorts_by_length"),
    **_names("environments.sessions", _HELPERS, "as_text"),
    **_names("rewards.answer_check", _HELPERS, "is_mathematics"),
    **_names("rewards.answer_choices", _HELPERS, "letter_and_text"),
    **_names("rewards.answer_equality", _HELPERS, "is_name is_numeric same_answer verify"),
    **_names("rewards.builtin_rules", _HELPERS, "start_rule"),
    **_names("rewards.columns", _HELPERS, "rule_reads"),
    **_names("rewards.sql_databases", _HELPERS, "databases_of"),
    "rollout.backend:Streaming": "rollout.decoding.backend_interface:Backend",
    **_names("rollout.model_sampler", _HELPERS, "sample_of"),
    **_names("rollout.rollout", _HELPERS, "default_rollout_batch_size"),
    **_names("tools.score", _HELPERS, "as_rivals"),
    # From 4e0ae99
    **_names("core.versions", _HELPERS, "follows_data_rules"),
    **_names("data.tool_calls", _HELPERS, "shown_response"),
    **_names("onpolicy.skills", _HELPERS, "accuracy"),
    **_names("stages.reward_modeling", _HELPERS, "encode_data"),
    "onpolicy.skills:pass_at": "onpolicy._collecting.correctness:pass_at",
    "rewards.llm_judge:ChatEndpoint": "endpoints.chat_endpoint:ChatEndpoint",
    "rewards.source:EpisodeCandidate": "rewards.candidate:Candidate",
    "onpolicy.run:Configured": "onpolicy.algorithm:Configured",
    "algorithms.switch": "onpolicy.phases",
    "rollout.calculator": "examples.calculator",
    "rewards.summary": "examples.summary",
    "rollout.acting_config": "environments.config",
    "rollout.rollout:PURPOSES": "rollout.samplers.interface:PURPOSES",
    # From 0.2.0
    "onpolicy.run:Algorithm": "onpolicy.algorithm:Algorithm",
    "onpolicy.run:with_group": "onpolicy._records.reporter:with_group",
    "onpolicy.algorithm_config:ONLINE_DPO": "onpolicy.needs:ONLINE_DPO",
    **{
        f"algorithms.policy_gradient:{name}": f"api.released:{name}"
        for name in ("NEEDS_SEVERAL", "NEEDS_SIGN", "COMPARES", "DEFAULT_AGGREGATION")
    },
    "rollout.samples:make_samples": "rollout.samplers.model_sampler:make_samples",
    "rollout.responder:TextStream": "rollout.text_stream:TextStream",
    **{
        f"rollout.responder:{name}": f"rollout.samplers.saved_model:{name}"
        for name in ("find_sources", "short_names", "read_config")
    },
    "tools.pairs:iterations": "api.released:iterations",
    "tools.pairs:reward_of": "api.released:reward_of",
    "tools.compare:sample": "api.released:sample",
    "tools.compare:held_out_responses": "api.released:held_out_responses",
    "data.locations:conversion": "api.released:conversion",
    "reports.model_card:example": "models.usage:example",
    "reports.model_card:public": "models.usage:public",
    "data.batching:BatchT": "api.released:BatchT",
    "data.files:MAX_EXPANSION": "data.files.streams:MAX_EXPANSION",
    "data.files:ALWAYS_ALLOWED": "data.files.streams:ALWAYS_ALLOWED",
    "rollout.backend_config:USE_VLLM_HINT": "api.released:USE_VLLM_HINT",
    **{
        f"reports.panels:{name}_PANELS": f"api.released:{name}_PANELS"
        for name in ("RANKING", "DIVERSITY", "LENGTH", "ENTROPY", "LOSS", "PREFERENCE", "UPDATE", "CRITIC")
    },
    "engine.deepspeed_patches": "internals.of_deepspeed",
    "engine.resharding": "internals.of_deepspeed",
    "models.adapter_vocabulary:splits_tied": "internals.of_peft:splits_tied",
    "models.kv_cache:has_recurrent_layers": "internals.of_transformers:has_recurrent_layers",
    "models.sharding:full_shape": "internals.of_deepspeed:full_shape",
    "rollout.compatibility:check_not_recurrent": "api.released:check_not_recurrent",
    "rollout.compatibility:check_supports_kv_cache": "api.released:check_supports_kv_cache",
    "data.encoding:PairRow": "api.released_batches:PairRow",
    "data.encoding:encode_pairs": "api.released_batches:encode_pairs",
    "stages.reward_modeling:encode": "api.released_batches:encode",
    "stages.reward_modeling:load_model": "stages.reward_setup:load_model",
    "stages.reward_modeling:card": "stages.reward_setup:card",
    "data.batching:PairBatch": "api.released_batches:PairBatch",
    "data.batching:collate_pairs": "api.released_batches:collate_pairs",
    "data.batching:pair_length": "api.released_batches:pair_length",
    "data.batching:shared_prefix_pair_length": "api.released_batches:shared_prefix_pair_length",
    "models.kv_cache:SharedPrefixLayer": "api.released_batches:SharedPrefixLayer",
    "models.kv_cache:with_shared_prefix": "api.released_batches:with_shared_prefix",
    "models.preferences:pair_attention_mask": "api.released_batches:pair_attention_mask",
    "models.preferences:pair_logits": "api.released_batches:pair_logits",
    "models.preferences:supports_shared_prompts": "api.released_batches:supports_shared_prompts",
    "data.preference_batching": "api.released_batches",
    "models.scoring:supports_pair_rows": "api.released_batches:supports_pair_rows",
    "models.scoring:supports_shared_prefix": "api.released_batches:supports_shared_prefix",
    "onpolicy.setup:check_policy_supported": "onpolicy._loading.sampler_setup:check_policy_supported",
    "onpolicy.setup:resolve_rollout_batch_size": "onpolicy._loading.sampler_setup:resolve_rollout_batch_size",
    "onpolicy.setup:resolve_sampling_weights": "onpolicy._loading.sampler_setup:resolve_sampling_weights",
    "onpolicy.setup:load_prompts": "onpolicy._loading.data:load_prompts",
    "onpolicy.setup:load_replayed_rows": "onpolicy._loading.data:load_replayed_rows",
    "onpolicy.setup:replay_of": "onpolicy._loading.data:replay_of",
    "onpolicy.setup:check_columns": "onpolicy._loading.data:check_columns",
    "onpolicy.setup:input_digests": "onpolicy._loading.data:input_digests",
    "analysis.drift": "analysis.drift.detector",
    "analysis.drift_records": "analysis.drift.records",
    "analysis.drift_rules": "analysis.drift.rules",
    "analysis.drift_run": "analysis.drift.run",
    "analysis.drift_text": "analysis.drift.text",
    "rewards.rule_source": "rewards.batches",
    "reports.learning_curve": "reports.metrics_log",
    "data.prefix_sharing": "data.tokens.prefix_tree",
    "rollout.streaming": "rollout.text_stream",
    "algorithms.kl_control": "algorithms.ppo",
    "engine.joint": "engine.loop",
    "models.preferences": "engine.preferences",
    "reports.reward_figure": "reports.reward_evaluation",
    "reports.page.payload": "reports.page.page",
    "rewards.examples": "rewards.models.self_test",
    "rewards.language": "rewards.builtin_rules",
    "tools.requirements": "commands.before.doctor",
    **{
        f"tools.{old}:{name}": f"core.requirements:{name}"
        for old in ("doctor", "requirements")
        for name in ("PROJECT", "ROOT")
    },
    "core.suggestions": "core.errors",
    "functional.correlation": "functional.statistics",
    "onpolicy.rounds_config": "onpolicy._settings.algorithm_config",
    "onpolicy.replay_config": "onpolicy._settings.algorithm_config",
    # From 0.1.0
    **_names("arguments", "core.argument", "argument to_dict to_yaml"),
    **_names("models.loading", "models.auto", "load_causal_lm load_classifier"),
    **_names("models.loading", "models.pretrained", "is_adapter load_tokenizer"),
    **_names("run_directory", "runs.files", "json_line read_jsonl sync_directory"),
    "arguments": "cli.arguments",
    "arguments:load_yaml": "core.yaml_file:load_yaml",
    "bars": "core.progress",
    "config": "core.config",
    "data.prefixes": "data.tokens.prefix_tree",
    "distributed": "core.distributed",
    "elsewhere": "cli.flag_aliases",
    "engine.around_deepspeed": "internals.of_deepspeed",
    "errors": "core.errors",
    "flag": "cli.flag",
    "flag:closest": "core.errors:closest",
    "functional.drift:likeness": "functional.drift:intraclass_correlation",
    "functional.drift:rise": "functional.drift:log_odds_increase",
    "functional.ranking:spreads": "functional.ranking:reward_stds",
    "functional.selection:Selection": "api.released:Selection",
    "functional.selection:select_local": "api.released:select_local",
    "functional.selection:select_random": "api.released:select_random",
    "functional.selection:select_top": "api.released:select_top",
    "help_page": "cli.help_page",
    "inputs": "runs.provenance",
    "journal": "runs.journal",
    "journal:share": "runs.journal:map_units",
    "json_file": "core.json_file",
    "lock": "runs.lock",
    "manifest": "runs.manifest",
    "memory": "core.memory",
    "models.documents": "models.packed_attention",
    "models.lora:load_merged": "models.auto:load_merged",
    "precision": "core.precision",
    "reports.drift": "analysis.drift.detector",
    "reports.drift:Watch": "analysis.drift.detector:DriftDetector",
    "reports.drift_records": "analysis.drift.records",
    "reports.drift_rules": "analysis.drift.rules",
    "reports.drift_run": "analysis.drift.run",
    "reports.drift_text": "analysis.drift.text",
    "reports.trackers": "runs.trackers",
    "resuming": "runs.resume_policy",
    "rewards.evaluation": "analysis.reward_evaluation",
    "rewards.fitting": "rewards.models.compatibility",
    "rewards.function:load_function": "rewards.functions.registered:load_function",
    "rewards.reading": "rewards.models.contract_tokenizer",
    "rewards.ready_rules": "rewards.builtin_rules",
    "rollout.cache": "models.kv_cache",
    "rollout.fitting": "rollout.compatibility",
    "rollout.logprobs": "models.logprobs",
    "rollout.logprobs:response_logprobs": "api.released:response_logprobs",
    "run_directory": "runs.run_directory",
    "signals": "core.signals",
    "stages.align_config": "onpolicy.config",
    "stages.align_measures": "onpolicy._measuring.policy_metrics",
    "stages.stopping": "onpolicy._training.stopping",
    "terminal": "core.terminal",
    "threads": "core.threads",
    "yaml_file": "core.yaml_file",
}
"""Old place -> new place, below ``raft``: a whole ``module``, or ``module:name``."""
_RULES_OF_839E3D97 = """
    ARROW_AS_DATASETS BEST_FIT_PACKING CELLS_AS_SHOWN CLASSIFIERS_BY_BODY FITTED_SCHEDULE ONE_SPLIT OTHER_COLUMNS
    OWN_PHASES PAIRS_OF_SEVERAL_TURNS PROMPT_SETTINGS QUERY_AS_ANSWER REFUSALS_WITHOUT_SIGNAL REWARDS_WITHOUT_SIGNAL
    ROWS_OF_0_2 SCHEMAS_AS_TEXT SIGNS_WITH_ENVIRONMENTS TOOLS_IN_DATA UNIQUE_TRACKER_NAMES WHOLE_THREADS
"""
MEMBERS = {
    **{f"core.versions:Since.{name}": f"Since.{name}" for name in _RULES_OF_839E3D97.split()},
    "core.versions:Since.RATE_BY_RULE": "Since.RATE_BY_RULE",
    "data.chat.templates:ConversationTemplate.render_chat": "render_chat",
    "endpoints.chat_endpoint:ChatEndpoint.complete": "complete",
    "onpolicy._collecting.candidates:Candidates.keeps_thoughts": "keeps_thoughts",
    "onpolicy.config:AlignConfig.checker_defaults_for": "checker_defaults_for",
    "onpolicy._measuring.evaluation:Evaluator.draw": "evaluator_draw",
    "onpolicy._measuring.evaluation:Evaluator.score": "evaluator_score",
    "onpolicy._records.progress:Progress.has_switched": "has_switched",
    "rewards.answers.question:Question.is_answered_by": "is_answered_by",
    "rewards.answers.reading:Response.ends_with_step": "ends_with_step",
    "rollout.decoding.backend_config:BackendConfig.vllm_fraction": "vllm_fraction",
    "rollout.samplers.column:Column.max_per_prompt": "max_per_prompt",
}
"""A member that a class has lost, at the class's current place -> its stand-in in ``raft.api.released_helpers``."""
ARGUMENTS = {
    "data.loading:load_rows": ("load_rows", "start"),
    "data.other_columns:OtherColumns.completed": ("completed", "used"),
    "data.other_columns:OtherColumns.notes": ("notes", "is_included"),
    "functional.diversity:distinct_n": ("distinct_n", "texts"),
    "functional.diversity:repetition_share": ("repetition_share", "texts n"),
    "onpolicy._collecting.candidates:Candidates.__init__": ("init_candidates", "keeps_thoughts"),
    "onpolicy._collecting.collector:Collector.ask_candidates": ("ask_candidates", "own"),
    "onpolicy._collecting.collector:Collector.take_candidates": ("take_candidates", "own"),
    "onpolicy._collecting.scoring:apply_discard_rules": ("apply_discard_rules", "rules"),
    "onpolicy.setup:load_run": ("load_run", "check"),
    "reports.probe_text:describe": ("describe", "verdict advice command"),
    "rewards.checkers:declared_by": ("declared_by", "owner"),
}
"""A function with new arguments -> its adapter in ``raft.api.released_helpers``, and the arguments that it has lost."""
_OLD_MODULES = {"raft." + place.partition(":")[0] for place in (*MOVES, *MEMBERS, *ARGUMENTS)}
_PARENTS = {"raft." + old.rpartition(".")[0] for old in MOVES if "." in old and ":" not in old}  # of moved modules
_OLD_PACKAGES = {"raft.tools"}  # all their modules have moved


def renamed(value: Any) -> Any:
    """Replace moved modules in the value of a flag, such as ``raft.rewards.summary:conveys``, by their new names."""
    if isinstance(value, list):
        return [*map(renamed, value)]
    if not isinstance(value, str):
        return value
    return re.sub(r"(?<![\w./])raft\.([\w.]+)", lambda old: "raft." + MOVES.get(old[1], old[1]), value)


def _is_submodule(package: ModuleType, name: str) -> bool:
    """Whether ``from package import name`` means a module, in a folder that has the name of a moved module."""
    folders = vars(package).get("__path__")
    return bool(folders and PathFinder.find_spec(f"{package.__name__}.{name}", folders))


def _forward_missing_names(module: ModuleType) -> None:
    old = module.__name__.removeprefix("raft.")

    def find(name: str) -> Any:
        if f"{old}.{name}" in MOVES:  # a package had this attribute as soon as anything imported the module
            return importlib.import_module(f"{module.__name__}.{name}")
        place = MOVES.get(f"{old}:{name}") or MOVES.get(old)
        is_special = name.startswith("__") and (name != "__all__" or old not in MOVES)
        if place is None or is_special or _is_submodule(module, name):
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        new, _, new_name = place.partition(":")
        target = importlib.import_module(f"raft.{new}")
        return (
            [key for key in vars(target) if key[0] != "_"] if name == "__all__" else getattr(target, new_name or name)
        )

    vars(module)["__getattr__"] = find


_replaced: dict[tuple[ModuleType, str], list[Any]] = {}  # the values that patches have replaced, the latest last


class _MovedModule(ModuleType):
    """The old place of a whole module. A patch there must reach the code, which runs at the new place."""

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("__"):  # such as those that the import system sets
            super().__setattr__(name, value)
            return
        module, new_name = self._place_of(name)
        earlier = _replaced.setdefault((module, new_name), [])
        if earlier and earlier[-1] is value:  # a patch that is undone by an assignment
            earlier.pop()
        elif new_name in vars(module):
            earlier.append(vars(module)[new_name])
        setattr(module, new_name, value)

    def __delattr__(self, name: str) -> None:
        if name.startswith("__"):
            super().__delattr__(name)
        elif earlier := _replaced.get(self._place_of(name)):  # mock ends a patch so, and expects the original back
            setattr(*self._place_of(name), earlier.pop())
        else:
            delattr(*self._place_of(name))

    def __reduce__(self) -> tuple[Any, ...]:
        return importlib.import_module, (self.__name__,)  # cloudpickle and dill know only the plain type of modules

    def _place_of(self, name: str) -> tuple[ModuleType, str]:
        old = self.__name__.removeprefix("raft.")
        new, _, new_name = MOVES.get(f"{old}:{name}", MOVES[old]).partition(":")
        return importlib.import_module(f"raft.{new}"), new_name or name


def _helper(name: str) -> Any:
    return attrgetter(name)(importlib.import_module(f"raft.{_HELPERS}"))


class _Member:
    """A lost member of a class. Its stand-in is imported at the first use, so commands never load it."""

    def __init__(self, stand_in: str) -> None:
        self._stand_in = stand_in

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        member = _helper(self._stand_in)
        return member.__get__(instance, owner) if hasattr(member, "__get__") else member


def _accepts(function: Callable[..., Any], arguments: Sequence[Any], keywords: dict[str, Any]) -> bool:
    try:
        inspect.signature(function).bind(*arguments, **keywords)
    except TypeError:
        return False
    return True


def _with_old_arguments(function: Callable[..., Any], adapter: str, lost: str) -> Callable[..., Any]:
    """Wrap a function, so that its adapter gets the calls that fit only the released arguments."""

    @wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        try:
            return function(*arguments, **keywords)
        except TypeError:
            if _accepts(function, arguments, keywords) or not _accepts(_helper(adapter), arguments, keywords):
                raise
        return _helper(adapter)(*arguments, **keywords)

    # help() and programs that inspect the function see the released arguments too.
    signature = inspect.signature(function)
    released = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None) for name in lost.split()]
    vars(call)["__signature__"] = signature.replace(parameters=[*signature.parameters.values(), *released])
    return call


def _restore_members_and_arguments(module: ModuleType) -> None:
    for place in (*MEMBERS, *ARGUMENTS):
        module_name, _, path = place.partition(":")
        if module.__name__ != f"raft.{module_name}":
            continue
        class_name, _, name = path.rpartition(".")
        owner = getattr(module, class_name) if class_name else module
        if place in MEMBERS:
            setattr(owner, name, _Member(MEMBERS[place]))
        else:
            setattr(owner, name, _with_old_arguments(getattr(owner, name), *ARGUMENTS[place]))


class _Loader(SourceFileLoader):
    """A loader for a module that has lost names; without a path, for one that no longer has a file."""

    def exec_module(self, module: ModuleType) -> None:
        if self.path:
            super().exec_module(module)
        _forward_missing_names(module)
        _restore_members_and_arguments(module)
        if not self.path and module.__name__.removeprefix("raft.") in MOVES:
            module.__class__ = _MovedModule


class _Finder:
    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name in _OLD_PACKAGES:
            return ModuleSpec(name, _Loader(name, ""), is_package=True)
        if name not in _OLD_MODULES and name not in _PARENTS:
            return None
        spec = PathFinder.find_spec(name, path) or ModuleSpec(name, None)
        spec.loader = _Loader(name, spec.origin or "")
        return spec


def install() -> None:
    """Make the old places importable."""
    sys.meta_path.insert(0, _Finder())
