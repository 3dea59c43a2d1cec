"""The second try: look again for a correct response to each prompt that an iteration has not solved.

RAFT learns nothing from a prompt whose responses are all wrong. The second try has two steps:

1. A *branch* repeats the start of a wrong response, and continues with another likely token. See ``branches``.
2. The prompts that are still unsolved are sampled with few-shot examples, which this file chooses. The examples are
   the run's own *solutions*, its correct responses to similar prompts. Training uses the prompt without the examples.

Examples make prompts long, and do not help on every task. So with ``--second_try auto``, the run pauses the examples
if the same tokens, spent on new prompts, would give far more to learn from: see :class:`_CostBenefit`. It skips
both steps if the solutions are long: a branch then costs as much as a new response, and another problem's reasoning
rarely helps. With grades, it also waits for the run's first solution: partly right responses teach the model until
then, and a branch would have to mend all their faults at once.

*Correct* means ``Sample.solved`` here. *Thoughts* are a response's text in ``<think>`` tags.

The state changes only after an iteration's training, so a run that resumes inside an iteration repeats its choices.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple, dataclass, replace
from functools import partial
from operator import add
from statistics import median_low
from typing import Any

from raft.algorithms.loop.algorithm_config import starts_like_raft
from raft.algorithms.loop.branches import TRAINING_COST, are_too_long, num_sampling_tokens
from raft.algorithms.loop.config import AlignConfig, OnPolicyConfig
from raft.algorithms.loop.correctness import is_solution, solved_prompts, unsolved_prompts
from raft.algorithms.loop.progress import Progress
from raft.core.config import require
from raft.core.errors import UserError
from raft.data.chat.jinja_template import SETTINGS_KEY
from raft.data.chat.probes import PROBE
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.thoughts import read, with_thoughts
from raft.data.chat.tool_calls import schemas_of, with_calls
from raft.data.messages import PREFILL, Message, assistant, user
from raft.data.split import spread
from raft.data.tokens.prefix_tree import common_prefix_length
from raft.functional.resemblance import CommonText, Wording, WordingIndex, Words, distinct_words, resemblance
from raft.rewards.inferred import plain_functions
from raft.rewards.references import has_checker
from raft.rewards.rewards import Rewards
from raft.rollout.generation import LONG_RESPONSE
from raft.rollout.prompts import Guide, Prompt
from raft.rollout.samples import POLICY, Sample
from raft.runs.provenance import digest

# The solutions, and the choice of examples among them.
MAX_SOLUTIONS = 2000
NUM_EXAMPLES = 4  # per prompt
MAX_EXAMPLE_TOKENS = 1024  # the most tokens that all examples together add to a prompt
_MAX_CHARACTERS = 8 * MAX_EXAMPLE_TOKENS  # per solution; a longer one would not fit
_NUM_INSPECTED = 1000  # training prompts to inspect, to find the text that all prompts of a task share
_NUM_NEAREST = 64  # the most similar solutions, among which examples with different answers are chosen
_DUPLICATE_RESEMBLANCE = 0.7  # two answers that share at least this fraction of their words count as duplicates

# The pause.
LONG_SOLUTION = 96  # tokens; no task on which the second try has helped allows more
_ENOUGH_TRIES = 16  # prompts to retry before judging whether the examples pay off
_SOLVED_PROMPT_WEIGHT = 2  # a prompt solved only with examples teaches more than one solved now and then
_PAUSE_FACTOR = 4  # a pause that starts after iteration N lasts through iteration _PAUSE_FACTOR * N

# The keys in ``Progress.memory``.
_SOLUTIONS_KEY, _COST_BENEFIT_KEY, _TOO_LONG_KEY = "solutions", "second_try", "too_long_for_branches"
_HAS_SOLVED_KEY = "has_solved"  # the stored solutions may not show that: they omit those that cannot be examples


def may_have_second_try(config: OnPolicyConfig) -> bool:
    """Whether the flags allow a second try, before the rewards are loaded."""
    if not isinstance(config, AlignConfig) or config.pool.second_try == "false" or _conflict_with_flags(config):
        return False
    return has_checker(vars(config.reward)) or bool(plain_functions(config.reward))


def reason_against_second_try(config: AlignConfig, rewards: Rewards) -> str | None:
    """Say why the flags or the rewards rule out a second try. Raise UserError instead if the user asked for one."""
    mode = config.pool.second_try
    if mode == "false":
        return "--second_try is false"
    if conflict := _conflict_with_flags(config) or _conflict_with_rewards(rewards):
        require(mode == "auto", f"--second_try {mode}: {conflict}.")
        # "got --algorithm grpo, expected raft" gives "--algorithm grpo".
        obstacle = conflict.removeprefix("got ").partition(", expected ")[0]
        return f"it does not work with {obstacle}"
    paid_rewards = [reward.name for reward in rewards.sources if reward.source.is_paid]
    if paid_rewards and mode == "auto":
        return f"the scores of {paid_rewards[0]} may cost money. --second_try true forces it"
    return None


def _conflict_with_rewards(rewards: Rewards) -> str | None:
    """Describe rewards that rule out a second try, as "got X, expected Y"."""
    if not rewards.defines_solved:
        return "got no checker among the rewards, expected one such as rule:math or FUNCTION,correct=SCORE"
    if rewards.compares:
        return "got a reward that ranks responses against each other, expected one that scores each alone"
    return None


def _conflict_with_flags(config: AlignConfig) -> str | None:
    """Describe a flag that rules out a second try, as "got X, expected Y"."""
    if not starts_like_raft(config.algorithm.algorithm):
        return f"got --algorithm {config.algorithm.algorithm}, expected raft"
    if config.acting.acts:
        return "got tools, an environment or replies, expected single responses"
    if config.raft.collection_strategy != "local":
        return f"got --collection_strategy {config.raft.collection_strategy}, expected local"
    if config.rounds.sampling_strategy == "dynamic":
        return "got --sampling_strategy dynamic, which drops unsolved prompts, expected another strategy"
    return None


@dataclass(frozen=True)
class FewShotPrompt:
    """An unsolved prompt with examples before it, and the IDs of the examples' prompts."""

    prompt: Prompt
    example_ids: tuple[str, ...]


@dataclass(frozen=True)
class _CostBenefit:
    """The benefit and the cost of the examples and of ordinary sampling, since the run last compared the two.

    Suppose that ordinary sampling finds 20 mixed prompts with 100,000 tokens, and the examples use 50,000. These would
    have found 10 more mixed prompts. A solved prompt counts twice, so the examples pay off if they solve more than 5.

    Attributes:
        num_tried: the prompts that got examples.
        num_solved: how many of those prompts were then solved.
        num_tokens: the tokens that sampling with examples has used.
        num_mixed: prompts with a correct and a wrong ordinary response, from which the run learns without examples.
        num_plain_tokens: the tokens of ordinary sampling and training.
        paused_until: the last iteration without examples.
    """

    num_tried: int = 0
    num_solved: int = 0
    num_tokens: int = 0
    num_mixed: int = 0
    num_plain_tokens: int = 0
    paused_until: int = 0

    def plus(self, other: _CostBenefit) -> _CostBenefit:
        """Add two records, field by field."""
        return _CostBenefit(*map(add, astuple(self), astuple(other), strict=True))

    @property
    def num_missed(self) -> float:
        """The mixed prompts that the tokens of the examples would have found in ordinary iterations."""
        return self.num_mixed * self.num_tokens / max(1, self.num_plain_tokens)

    @property
    def examples_pay_off(self) -> bool:
        """Whether the examples teach more than ordinary sampling would with the same tokens."""
        return _SOLVED_PROMPT_WEIGHT * self.num_solved > self.num_missed


class SecondTry:
    """The part of a run that chooses prompts and examples for the second try. All ranks reach the same choices.

    Args:
        guide: the user's ``--sampling_system`` and ``--sampling_examples``, which the second try keeps.
        prompts, held_out: the training prompts and the held-out prompts. A held-out prompt is never an example.
        max_prompt_length: the most tokens that the policy's context has for a prompt.
    """

    def __init__(
        self,
        config: AlignConfig,
        progress: Progress,
        template: ConversationTemplate,
        guide: Guide,
        prompts: Sequence[Prompt],
        held_out: Sequence[Prompt],
        max_prompt_length: int,
    ) -> None:
        self._config, self._progress, self._template, self._guide = config, progress, template, guide
        self.max_prompt_length = max_prompt_length
        inspected = {_prompt_key(prompt): prompt for prompt in spread(prompts, _NUM_INSPECTED)}.values()
        self._index = SolutionIndex(CommonText([_prompt_text(prompt.messages) for prompt in inspected]))
        self._num_shared_tokens = common_prefix_length([prompt.tokens for prompt in inspected])
        self._longest_prompt = max(len(prompt.tokens) for prompt in prompts)
        self._keeps_thoughts = _template_keeps_thoughts(template)
        self._held_out_keys = {_prompt_key(prompt) for prompt in held_out}
        self._why_no_examples = ""  # set if the current iteration has unsolved prompts, and none gets examples
        self._has_explained = False  # the run gives such a reason only once
        self._has_explained_wait = False  # apart from those, because the wait ends and another reason may follow

    @property
    def notes_exits(self) -> bool:
        """Whether the sampler must record *exits*, the likely tokens that it did not sample, where branches start.

        Recording slows every decode step, so it is skipped while the responses are too long for branches.
        """
        initial_length = self._progress.evaluations[0].length  # of the held-out responses before training
        # The latest iteration's responses decide. Before the first iteration ends, the held-out ones do.
        were_too_long = self._progress.memory.get(_TOO_LONG_KEY, initial_length > LONG_RESPONSE)
        return not were_too_long

    def is_skipped(self, samples: Sequence[Sample]) -> bool:
        """Whether an iteration with these scored samples has no second try."""
        return self._has_long_solutions(samples) or self._awaits_first_solution(samples)

    def _has_long_solutions(self, samples: Sequence[Sample]) -> bool:
        lengths = [len(sample.response_tokens) for sample in filter(is_solution, samples) if not sample.is_second_try]
        return self._config.pool.second_try != "true" and median_low(lengths or [0]) > LONG_SOLUTION

    def _awaits_first_solution(self, samples: Sequence[Sample]) -> bool:
        responses = [sample for sample in samples if not sample.is_second_try]
        has_partial_credit = any(sample.is_partly_right and not sample.discarded for sample in responses)
        memory = self._progress.memory
        has_solution = memory.get(_SOLUTIONS_KEY) or memory.get(_HAS_SOLVED_KEY) or solved_prompts(responses)
        return self._config.pool.second_try != "true" and has_partial_credit and not has_solution

    def few_shot_prompts(self, samples: Sequence[Sample]) -> dict[int, FewShotPrompt]:
        """Choose the prompts to sample again, by their number in the iteration, given its scored samples so far."""
        self._why_no_examples = ""
        unsolved = unsolved_prompts(samples)
        if not unsolved:
            return {}
        paused_until = self._stored_cost_benefit.paused_until
        if self._progress.iteration <= paused_until:
            pause = self._describe_pause(paused_until)
            self._why_no_examples = f"they solved too few prompts for their work, and are {pause}"
            return {}

        solutions = [solution for solution in self._solutions(samples) if solution.key not in self._held_out_keys]
        self._index.rebuild(solutions)
        examples = {number: self._index.examples_for(prompt) for number, prompt in unsolved.items()}
        chosen = {}
        for number, prompt in unsolved.items():
            if few_shot_prompt := self._with_fitting_examples(prompt, examples[number]):
                chosen[number] = few_shot_prompt
        if not chosen:
            self._why_no_examples = _explain_lack_of_examples(samples, solutions, has_matches=any(examples.values()))
        return chosen

    def batch_size(self, prompts: Iterable[Prompt], longest_branch: int = 0) -> int:
        """Return the batch size at which the KV cache fits the memory plan, despite examples or a branch's prefix."""
        sampling, raft = self._config.sampling, self._config.raft
        planned_rows = min(sampling.rollout_batch_size, raft.num_prompts * raft.k)
        planned_tokens = planned_rows * (self._longest_prompt + sampling.output_max_length)
        tokens_per_row = max(len(prompt.context) for prompt in prompts) + longest_branch + sampling.output_max_length
        return max(1, planned_tokens // tokens_per_row)

    def advance(self, samples: Sequence[Sample]) -> tuple[dict[str, int], str]:
        """Store the solutions of a finished iteration. Return its metrics, and a line to print or ""."""
        self._progress.memory[_SOLUTIONS_KEY] = [vars(solution) for solution in self._solutions(samples)]
        if solved_prompts(samples):
            self._progress.memory[_HAS_SOLVED_KEY] = True
        has_long_solutions = self._has_long_solutions(samples)
        self._progress.memory[_TOO_LONG_KEY] = has_long_solutions or are_too_long(samples)
        cost_benefit = self._measure_cost_benefit(samples)
        line = ""
        if cost_benefit.num_tried and self._config.pool.second_try != "true":
            line = self._decide_on_pause(cost_benefit)
        elif has_long_solutions and not self._has_explained:
            line = f"second try: none while solutions have over {LONG_SOLUTION} tokens. --second_try true forces it"
        elif self._why_no_examples and not self._has_explained:
            line = f"second try: no examples in iteration {self._progress.iteration}, because {self._why_no_examples}"
        if line:
            self._has_explained = True
        elif self._awaits_first_solution(samples) and not self._has_explained_wait:
            line = "second try: none while the best responses are only partly right. --second_try true forces it"
            self._has_explained_wait = True

        tries = [sample for sample in samples if sample.is_second_try]
        if not tries:
            return {}, line
        num_solved = len(solved_prompts(tries))
        metrics = {
            "second_try/num_prompts": len({sample.prompt_index for sample in tries}),
            "second_try/num_solved": num_solved,
            "second_try/num_solved_by_branches": num_solved - cost_benefit.num_solved,
        }
        return metrics, line

    def _decide_on_pause(self, latest: _CostBenefit) -> str:
        """Add an iteration to the record, and judge it after enough tries. Return the announcement of a pause, or "".

        Pauses grow with the run, so retesting the examples between pauses costs little.
        """
        memory = self._progress.memory
        total = replace(self._stored_cost_benefit, paused_until=0).plus(latest)  # any earlier pause is over
        if total.num_tried < _ENOUGH_TRIES:  # too early to judge: keep counting
            memory[_COST_BENEFIT_KEY] = vars(total)
            return ""
        if total.examples_pay_off:  # no pause: count again from zero
            memory[_COST_BENEFIT_KEY] = vars(_CostBenefit())
            return ""
        paused_until = _PAUSE_FACTOR * self._progress.iteration
        memory[_COST_BENEFIT_KEY] = vars(_CostBenefit(paused_until=paused_until))
        line = f"second try: examples are {self._describe_pause(paused_until)}. "
        line += f"They solved {total.num_solved} of {total.num_tried} prompts"
        if total.num_missed >= 1:
            line += f", and the same work finds about {total.num_missed:.0f} new prompts to learn from"
        return line

    def _describe_pause(self, until: int) -> str:
        return "stopped" if until >= self._config.raft.num_raft_iteration else f"paused until iteration {until + 1}"

    def _measure_cost_benefit(self, samples: Sequence[Sample]) -> _CostBenefit:
        """Measure one iteration. The work is counted in tokens, because seconds would differ in a resumed run."""
        num_tokens = partial(num_sampling_tokens, num_shared=self._num_shared_tokens)
        few_shot = [sample for sample in samples if sample.example_ids]
        ordinary = [sample for sample in samples if sample.source == POLICY and not sample.is_second_try]
        prompts_with_wrong = {sample.prompt_index for sample in ordinary if sample.solved is False}
        num_trained_tokens = sum(num_tokens([sample]) for sample in ordinary if sample.selected)
        return _CostBenefit(
            num_tried=len({sample.prompt_index for sample in few_shot}),
            num_solved=len(solved_prompts(few_shot)),
            num_tokens=num_tokens(few_shot),
            num_mixed=len(solved_prompts(ordinary) & prompts_with_wrong),
            num_plain_tokens=num_tokens(ordinary) + TRAINING_COST * num_trained_tokens,
        )

    @property
    def _stored_cost_benefit(self) -> _CostBenefit:
        return _CostBenefit(**self._progress.memory.get(_COST_BENEFIT_KEY, {}))

    def _solutions(self, samples: Sequence[Sample]) -> list[Solution]:
        """Return the solutions of earlier iterations and of ``samples``."""
        stored = self._progress.memory.get(_SOLUTIONS_KEY, ())
        return with_new_solutions(stored, samples, keeps_thoughts=self._keeps_thoughts)

    def _with_fitting_examples(self, prompt: Prompt, examples: Sequence[Solution]) -> FewShotPrompt | None:
        """Prepend the examples that fit to a prompt, the most similar one last. Return None if none fits."""
        max_length = min(self.max_prompt_length, len(prompt.context) + MAX_EXAMPLE_TOKENS)
        included: list[Solution] = []
        result = None
        for example in examples:
            guide = replace(self._guide, examples=(*self._guide.examples, *self._as_messages([example, *included])))
            with suppress(UserError):  # the chat template may reject an example's order of turns
                longer_prompt = guide.applied(prompt, self._template)
                if len(longer_prompt.context) <= max_length:
                    included.insert(0, example)
                    result = FewShotPrompt(longer_prompt, tuple(solution.prompt_id for solution in included))
        return result

    def _as_messages(self, examples: Iterable[Solution]) -> list[Message]:
        messages: list[Message] = []
        for example in examples:
            space = self._template.space_before(example.turns, example.answer)
            messages += [*example.turns, assistant(space + example.answer)]
        return messages


def _explain_lack_of_examples(samples: Sequence[Sample], solutions: Sequence[Solution], *, has_matches: bool) -> str:
    """Explain why no unsolved prompt has examples. ``has_matches`` says that the index found some for a prompt."""
    if has_matches:
        return f"no example fits before its prompt. Examples may add {MAX_EXAMPLE_TOKENS:,} tokens, within the context"
    if solutions:
        return "no other solved prompt has the same system message and tools as an unsolved one"
    if solved_prompts(samples):
        return "the correct responses so far are too long or incomplete, and cannot be examples"
    return "the run has no correct response yet to show as an example"


@dataclass(frozen=True)
class Solution:
    """A training prompt with a correct answer. Checkpoints save its fields.

    Attributes:
        key: a digest of the prompt's messages.
        setting: a digest of the prompt's system message and tools. Only prompts with this setting get the example.
        turns: the messages of the prompt, without its system message.
        is_written: whether the user wrote the answer.
    """

    prompt_id: str
    key: str
    setting: str
    turns: Sequence[Message]
    answer: str
    is_written: bool = False


def _prompt_key(prompt: Prompt) -> str:
    """Identify a prompt by its messages, so that its copies in other rows count as the same prompt."""
    return digest([prompt.messages])


def _prompt_text(messages: Iterable[Message]) -> str:
    """Join the messages of a prompt, without its system message."""
    return "\n".join(message["content"] for message in messages if message["role"] != "system")


def _template_keeps_thoughts(template: ConversationTemplate) -> bool:
    """Whether a template keeps the thoughts of earlier turns. The templates of reasoning models drop them."""
    # PROBE is a marker text. Render it as the thoughts of an earlier turn, and see whether it survives.
    try:
        return PROBE in template.render_prompt([user("a"), assistant(with_thoughts(PROBE, "b")), user("c")])
    except UserError:
        return False


def with_new_solutions(
    stored: Sequence[Mapping[str, Any]], samples: Sequence[Sample], *, keeps_thoughts: bool
) -> list[Solution]:
    """Add the best correct response to each prompt of an iteration, and keep the latest ``MAX_SOLUTIONS``.

    User-written solutions come last, so that they are the last to be evicted, and win a tie between examples.

    Args:
        stored: the fields of the earlier solutions, oldest first.
    """
    by_prompt: dict[int, list[Sample]] = defaultdict(list)
    for sample in filter(_can_be_example, samples):
        by_prompt[sample.prompt_index].append(sample)

    solutions = {fields["key"]: Solution(**fields) for fields in stored}
    for group in by_prompt.values():
        best = max(group, key=lambda sample: (sample.is_written, sample.reward or 0.0))
        solution = _as_solution(best, keeps_thoughts)
        earlier = solutions.get(solution.key)
        if earlier and earlier.is_written and not solution.is_written:
            continue
        if len(solution.answer) + sum(len(turn["content"]) for turn in solution.turns) <= _MAX_CHARACTERS:
            solutions.pop(solution.key, None)  # so that the new solution goes to the end
            solutions[solution.key] = solution
    return sorted(solutions.values(), key=lambda solution: solution.is_written)[-MAX_SOLUTIONS:]


def _can_be_example(sample: Sample) -> bool:
    """Whether a response is correct and finished, and has an answer or tool calls (``called``)."""
    return is_solution(sample) and sample.finish_reason != "length" and bool(sample.reading.answer or sample.called)


def _as_solution(sample: Sample, keeps_thoughts: bool) -> Solution:
    prompt, answer = sample.prompt, _example_answer(sample, keeps_thoughts)
    turns = [{"role": turn["role"], "content": turn["content"]} for turn in prompt.messages if turn["role"] != "system"]
    return Solution(prompt.prompt_id, _prompt_key(prompt), _setting_key(prompt), turns, answer, sample.is_written)


def _example_answer(sample: Sample, keeps_thoughts: bool) -> str:
    """Return the text with which a response appears as the assistant's turn of an example."""
    if called := sample.called:  # the response has tool calls
        return called.text if keeps_thoughts else with_calls(read(called.content).answer or "", called.calls)
    if not keeps_thoughts:
        return sample.reading.answer or ""
    # The prompt or the template may have supplied the start of the response, such as "<think>".
    candidate = sample.as_candidate()
    if prefill := sample.prompt.messages[-1].get(PREFILL):
        return prefill + candidate.continuation
    return candidate.opening + sample.response


def _setting_key(prompt: Prompt) -> str:
    """Digest what a prompt and its examples must share: the system message, the tools and the template's settings."""
    system = [turn["content"] for turn in prompt.messages if turn["role"] == "system"]
    template_settings = [turn[SETTINGS_KEY] for turn in prompt.messages if SETTINGS_KEY in turn]
    return digest([system, schemas_of(prompt.messages), template_settings])


class SolutionIndex:
    """An index that finds the solutions whose prompts are worded most like a given prompt.

    Args:
        common: the boilerplate that the task's prompts share, which does not count towards similarity.
    """

    def __init__(self, common: CommonText) -> None:
        self._common = common
        self._wordings: dict[str, Wording] = {}
        self._by_setting: dict[str, list[Solution]] = {}
        self._indexes: dict[str, WordingIndex] = {}

    def rebuild(self, solutions: Sequence[Solution]) -> None:
        """Index these solutions in place of the earlier ones. Only new prompts are split into words."""
        cached = self._wordings
        self._wordings = {
            solution.key: cached.get(solution.key) or self._common.wording(_prompt_text(solution.turns))
            for solution in solutions
        }
        self._by_setting = defaultdict(list)
        for solution in solutions:
            self._by_setting[solution.setting].append(solution)
        self._indexes = {
            setting: WordingIndex([self._wordings[solution.key] for solution in group])
            for setting, group in self._by_setting.items()
        }

    def examples_for(self, prompt: Prompt) -> list[Solution]:
        """Return solutions of similar prompts, the most similar first. Those with duplicate answers come last."""
        setting, key = _setting_key(prompt), _prompt_key(prompt)
        if setting not in self._indexes:
            return []
        wording = self._common.wording(_prompt_text(prompt.messages))
        nearest = [self._by_setting[setting][i] for i in self._indexes[setting].nearest(wording, _NUM_NEAREST)]
        return _with_varied_answers([solution for solution in nearest if solution.key != key])


def _with_varied_answers(solutions: Sequence[Solution]) -> list[Solution]:
    """Take the first ``NUM_EXAMPLES`` solutions whose answers differ. If there are too few, fill up with duplicates."""
    distinct: list[Solution] = []
    duplicates: list[Solution] = []
    distinct_answers: list[Words] = []
    for solution in solutions:
        answer = distinct_words(solution.answer)
        if any(resemblance(answer, earlier) >= _DUPLICATE_RESEMBLANCE for earlier in distinct_answers):
            duplicates.append(solution)
            continue
        distinct.append(solution)
        distinct_answers.append(answer)
        if len(distinct) == NUM_EXAMPLES:
            return distinct
    return [*distinct, *duplicates][:NUM_EXAMPLES]
