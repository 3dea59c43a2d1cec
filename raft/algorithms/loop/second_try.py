"""The second try: look again for a correct response to each prompt that an iteration has not solved.

RAFT strengthens only what the model already does now and then. The second try has two steps, which solve different
prompts. First, ``raft.algorithms.loop.branches`` searches next to the wrong responses. Then the remaining prompts are
sampled again, with the run's solutions to similar prompts as worked examples. Training uses the plain prompt, so the
model learns to answer without the examples.

Examples make prompts long, and do not help on every task. So with ``--second_try auto``, the run pauses the examples
while the same tokens would find far more to learn from among new prompts.

The state changes only after an iteration's training, so a run that resumes inside an iteration repeats its choices.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple, dataclass, replace
from operator import add
from typing import Any

from raft.algorithms.loop.algorithm_config import starts_like_raft
from raft.algorithms.loop.branches import TRAINING_COST, are_too_long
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
from raft.rewards.references import has_checker
from raft.rewards.rewards import Rewards
from raft.rollout.generation import LONG_RESPONSE
from raft.rollout.prompts import Guide, Prompt
from raft.rollout.samples import POLICY, Sample
from raft.runs.provenance import digest

MAX_EXAMPLE_TOKENS = 1024  # the most tokens that all examples together add to a prompt
# The keys in the run's progress.
_SOLUTIONS_KEY, _COST_BENEFIT_KEY, _TOO_LONG_KEY = "solutions", "second_try", "too_long_for_branches"
_NUM_INSPECTED = 1000  # training prompts to inspect, to find the text that all prompts of a task share
_ENOUGH_TRIES = 16  # prompts to retry before judging whether the examples pay off
_SOLVED_PROMPT_WEIGHT = 2  # a prompt solved only with examples teaches more than one solved now and then
_PAUSE_FACTOR = 4  # a pause that starts after iteration N lasts through iteration _PAUSE_FACTOR * N
_DO_NOT_FIT = f"no example fits before its prompt. Examples may add {MAX_EXAMPLE_TOKENS:,} tokens, within the context"


def may_have_second_try(config: OnPolicyConfig) -> bool:
    """Whether the flags allow a second try, before the rewards are loaded."""
    if not isinstance(config, AlignConfig) or config.pool.second_try == "false" or _objection_of_flags(config):
        return False
    return has_checker(vars(config.reward))


def reason_against_second_try(config: AlignConfig, rewards: Rewards) -> str | None:
    """Say why the flags or the rewards rule out a second try. Raise UserError instead if the user asked for one."""
    if config.pool.second_try == "false":
        return "--second_try is false"
    objection = _objection_of_flags(config) or _objection_of_rewards(rewards)  # "got X, expected Y"
    require(not objection or config.pool.second_try == "auto", f"--second_try {config.pool.second_try}: {objection}.")
    if objection:
        obstacle, _, _ = objection.removeprefix("got ").partition(", expected ")
        return f"it does not work with {obstacle}"
    paid = next((reward.name for reward in rewards.sources if reward.source.is_paid), None)
    if paid and config.pool.second_try == "auto":
        return f"the scores of {paid} may cost money. --second_try true forces it"
    return None


def _objection_of_rewards(rewards: Rewards) -> str | None:
    if not rewards.checkers:
        return "got no checker among the rewards, expected one such as rule:math or FUNCTION,correct=SCORE"
    if rewards.compares:
        return "got a reward that ranks responses against each other, expected one that scores each alone"
    return None


def _objection_of_flags(config: AlignConfig) -> str | None:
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
class Helped:
    """An unsolved prompt with worked examples, and the IDs of their prompts."""

    prompt: Prompt
    example_ids: tuple[str, ...]


@dataclass(frozen=True)
class _CostBenefit:
    """The benefit and the cost of the examples and of ordinary sampling, since the run last compared the two.

    Attributes:
        num_tried, num_solved, num_tokens: the prompts that got examples, those that were solved, and the tokens used.
        num_mixed: prompts with a right and a wrong plain response, from which the run learns without examples.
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
        return _CostBenefit(*map(add, astuple(self), astuple(other), strict=True))

    @property
    def num_missed(self) -> float:
        """The mixed prompts that the tokens of the examples would have found in ordinary iterations."""
        return self.num_mixed * self.num_tokens / max(1, self.num_plain_tokens)

    @property
    def pays(self) -> bool:
        return _SOLVED_PROMPT_WEIGHT * self.num_solved > self.num_missed


class SecondTry:
    """The part of a run that chooses prompts and examples for the second try. All ranks reach the same choices.

    Args:
        guide: the user's ``--sampling_system`` and ``--sampling_examples``, which the second try keeps.
        room: the most tokens that the policy's context has for a prompt.
    """

    def __init__(
        self,
        config: AlignConfig,
        progress: Progress,
        template: ConversationTemplate,
        guide: Guide,
        prompts: Sequence[Prompt],
        held_out: Sequence[Prompt],
        room: int,
    ) -> None:
        self._config, self._progress, self._template, self._guide, self.room = config, progress, template, guide, room
        self._compared = [*{key_of(prompt): prompt for prompt in spread(prompts, _NUM_INSPECTED)}.values()]
        self._common = CommonText([text_in(prompt.messages) for prompt in self._compared])
        self._index = SolutionIndex(self._common)
        self._num_shared = common_prefix_length([prompt.tokens for prompt in self._compared])
        self._shows_thoughts = shows_thoughts(template)
        self._held_out = {*map(key_of, held_out)}
        self._is_forced = config.pool.second_try == "true"
        self._longest = max(len(prompt.tokens) for prompt in prompts)
        self._has_explained = False
        self._lack = ""  # why the iteration's unsolved prompts have no examples

    @property
    def notes_exits(self) -> bool:
        """Whether the sampler must record alternative tokens for branches. That takes time in every decode step."""
        initial_length = self._progress.evaluations[0].length  # of the held-out responses before training
        return not self._progress.memory.get(_TOO_LONG_KEY, initial_length > LONG_RESPONSE)

    def prompts(self, samples: Sequence[Sample]) -> dict[int, Helped]:
        """Choose the prompts to sample again, by their number in the iteration, given its scored samples so far."""
        unsolved, self._lack = unsolved_prompts(samples), ""
        if not unsolved:
            return {}
        if self._progress.iteration <= (until := self._record.paused_until):
            self._lack = f"they solved too few prompts for their work, and are {self._describe_pause(until)}"
            return {}
        self._index.hold([solution for solution in self._solutions(samples) if solution.key not in self._held_out])
        examples = {number: self._index.examples_for(prompt) for number, prompt in unsolved.items()}
        chosen = {}
        for number, prompt in unsolved.items():
            if helped := self._with_fitting_examples(prompt, examples[number]):
                chosen[number] = helped
        if not chosen:
            self._lack = _DO_NOT_FIT if any(examples.values()) else self._reason_for_no_examples(samples)
        return chosen

    def _reason_for_no_examples(self, samples: Sequence[Sample]) -> str:
        if any(solution.key not in self._held_out for solution in self._solutions(samples)):
            return "no other solved prompt has the same system message and tools as an unsolved one"
        if solved_prompts(samples):
            return "the correct responses so far are too long or incomplete, and cannot be examples"
        return "the run has no correct response yet to show as an example"

    def batch_size(self, prompts: Iterable[Prompt], longest_beginning: int = 0) -> int:
        """Return the batch size at which the KV cache fits the plan, despite examples or a branch's prefix."""
        sampling, raft = self._config.sampling, self._config.raft
        num_planned = min(sampling.rollout_batch_size, raft.num_prompts * raft.k)
        num_tokens = num_planned * (self._longest + sampling.output_max_length)
        width = max(len(prompt.context) for prompt in prompts) + longest_beginning + sampling.output_max_length
        return max(1, num_tokens // width)

    def advance(self, samples: Sequence[Sample]) -> tuple[dict[str, int], str]:
        """Keep the solutions of a finished iteration. Return its metrics, and a line to print or ""."""
        self._progress.memory[_SOLUTIONS_KEY] = [vars(solution) for solution in self._solutions(samples)]
        self._progress.memory[_TOO_LONG_KEY] = are_too_long(samples)
        examples = self._cost_benefit_of(samples)
        line = self._decide_on_pause(examples) if examples.num_tried else self._explanation()
        if not (tries := [sample for sample in samples if sample.is_second_try]):
            return {}, line
        num_solved = len(solved_prompts(tries))
        metrics = {
            "second_try/num_prompts": len({sample.prompt_index for sample in tries}),
            "second_try/num_solved": num_solved,
            "second_try/num_solved_by_branches": num_solved - examples.num_solved,
        }
        return metrics, line

    def _decide_on_pause(self, latest: _CostBenefit) -> str:
        """Add an iteration's examples to the record. Return the line that announces a pause, or ""."""
        if self._is_forced:
            return ""
        record, line = self._judged(replace(self._record, paused_until=0).plus(latest))
        self._progress.memory[_COST_BENEFIT_KEY] = vars(record)
        if line:
            self._has_explained = True
        return line

    def _explanation(self) -> str:
        """Say why the unsolved prompts got no examples, the first time that this happens."""
        if self._has_explained or not self._lack:
            return ""
        self._has_explained = True
        return f"second try: no examples in iteration {self._progress.iteration}, because {self._lack}"

    def _judged(self, record: _CostBenefit) -> tuple[_CostBenefit, str]:
        """After enough tries, decide whether to pause. Return the record to keep, and a line to print or "".

        Pauses grow with the run, so the trials between them cost little.
        """
        if record.num_tried < _ENOUGH_TRIES:
            return record, ""
        if record.pays:
            return _CostBenefit(), ""
        until = _PAUSE_FACTOR * self._progress.iteration
        result = f"They solved {record.num_solved} of {record.num_tried} prompts"
        line = f"second try: examples are {self._describe_pause(until)}. {result}"
        if record.num_missed >= 1:
            line += f", and the same work finds about {record.num_missed:.0f} new prompts to learn from"
        return _CostBenefit(paused_until=until), line

    def _describe_pause(self, until: int) -> str:
        return "stopped" if until >= self._config.raft.num_raft_iteration else f"paused until iteration {until + 1}"

    def _cost_benefit_of(self, samples: Sequence[Sample]) -> _CostBenefit:
        helped = [sample for sample in samples if sample.example_ids]
        plain = [sample for sample in samples if sample.source == POLICY and not sample.is_second_try]
        wrong = {sample.prompt_index for sample in plain if sample.correct is False}
        trained_tokens = sum(self._num_tokens([sample]) for sample in plain if sample.selected)
        return _CostBenefit(
            num_tried=len({sample.prompt_index for sample in helped}),
            num_solved=len(solved_prompts(helped)),
            num_tokens=self._num_tokens(helped),
            num_mixed=len(solved_prompts(plain) & wrong),
            num_plain_tokens=self._num_tokens(plain) + TRAINING_COST * trained_tokens,
        )

    def _num_tokens(self, samples: Sequence[Sample]) -> int:
        """Count the work in tokens, since seconds would differ in a resumed run. Each prompt is prefilled only once."""
        prefill_lengths = {sample.prompt_index: len(sample.prompt.context) - self._num_shared for sample in samples}
        return sum(prefill_lengths.values()) + sum(len(sample.response_tokens) for sample in samples)

    @property
    def _record(self) -> _CostBenefit:
        return _CostBenefit(**self._progress.memory.get(_COST_BENEFIT_KEY, {}))

    def _solutions(self, samples: Sequence[Sample]) -> list[Solution]:
        stored = self._progress.memory.get(_SOLUTIONS_KEY, ())
        return with_new_solutions(stored, samples, keeps_thoughts=self._shows_thoughts)

    def _with_fitting_examples(self, prompt: Prompt, examples: Sequence[Solution]) -> Helped | None:
        """Prepend the examples that fit to a prompt, the most similar one last. Return None if none fits."""
        limit = min(self.room, len(prompt.context) + MAX_EXAMPLE_TOKENS)
        shown, helped = list[Solution](), prompt
        for example in examples:
            guide = replace(self._guide, examples=(*self._guide.examples, *self._turns([example, *shown])))
            with suppress(UserError):  # the chat template may reject an example's order of turns
                longer = guide.applied(prompt, self._template)
                if len(longer.context) <= limit:
                    shown, helped = [example, *shown], longer
        return Helped(helped, tuple(solution.prompt_id for solution in shown)) if shown else None

    def _turns(self, examples: Iterable[Solution]) -> list[Message]:
        turns: list[Message] = []
        for example in examples:
            space = self._template.space_before(example.turns, example.answer)
            turns += [*example.turns, assistant(space + example.answer)]
        return turns


MAX_SOLUTIONS = 2000
NUM_EXAMPLES = 4
_MAX_CHARACTERS = 8 * MAX_EXAMPLE_TOKENS  # per solution; a longer one would not fit
_NUM_NEAREST = 64  # the most similar solutions, among which examples with different answers are chosen
_DUPLICATE_RESEMBLANCE = 0.7  # two answers with at least this resemblance count as duplicates


@dataclass(frozen=True)
class Solution:
    """A training prompt with a correct answer. Checkpoints save its fields.

    Attributes:
        key: see :func:`key_of`.
        setting: see :func:`setting_of`.
        turns: the messages of the prompt, without its system message.
        is_written: whether the user wrote the answer.
    """

    prompt_id: str
    key: str
    setting: str
    turns: Sequence[Message]
    answer: str
    is_written: bool = False


def key_of(prompt: Prompt) -> str:
    """Identify a prompt by its messages, so that its copies in other rows count as the same prompt."""
    return digest([prompt.messages])


def text_in(messages: Iterable[Message]) -> str:
    """Join the messages of a prompt, without its system message."""
    return "\n".join(message["content"] for message in messages if message["role"] != "system")


def shows_thoughts(template: ConversationTemplate) -> bool:
    """Whether a template keeps the thoughts of earlier turns. The templates of reasoning models drop them."""
    try:
        return PROBE in template.render_prompt([user("a"), assistant(with_thoughts(PROBE, "b")), user("c")])
    except UserError:
        return False


def with_new_solutions(
    stored: Sequence[Mapping[str, Any]], samples: Sequence[Sample], *, keeps_thoughts: bool
) -> list[Solution]:
    """Add the best correct response to each prompt of an iteration, and keep the latest ``MAX_SOLUTIONS``.

    User-written solutions come last, so that they are the last to be evicted, and win a tie between examples.
    """
    solutions = {fields["key"]: Solution(**fields) for fields in stored}
    best: dict[int, Sample] = {}
    for sample in filter(_can_be_example, samples):
        rival = best.setdefault(sample.prompt_index, sample)
        if (sample.is_written, sample.reward or 0.0) > (rival.is_written, rival.reward or 0.0):
            best[sample.prompt_index] = sample
    for sample in best.values():
        solution = _solution_of(sample, _as_example(sample, keeps_thoughts))
        if solutions.get(solution.key, solution).is_written and not solution.is_written:
            continue
        if len(solution.answer) + sum(len(turn["content"]) for turn in solution.turns) <= _MAX_CHARACTERS:
            solutions.pop(solution.key, None)
            solutions[solution.key] = solution
    return sorted(solutions.values(), key=lambda solution: solution.is_written)[-MAX_SOLUTIONS:]


def _can_be_example(sample: Sample) -> bool:
    return is_solution(sample) and sample.finish_reason != "length" and bool(sample.reading.answer or sample._called)


def _as_example(sample: Sample, keeps_thoughts: bool) -> str:
    if called := sample._called:
        return called.text if keeps_thoughts else with_calls(read(called.content).answer or "", called.calls)
    return _whole_response(sample) if keeps_thoughts else sample.reading.answer or ""


def _whole_response(sample: Sample) -> str:
    """Prepend to a response the prefill or the opening text that the prompt or the template has supplied."""
    candidate = sample.as_candidate()
    if prefill := sample.prompt.messages[-1].get(PREFILL):
        return prefill + candidate.continuation
    return candidate.opening + sample.response


def _solution_of(sample: Sample, answer: str) -> Solution:
    prompt = sample.prompt
    turns = [{"role": turn["role"], "content": turn["content"]} for turn in prompt.messages if turn["role"] != "system"]
    return Solution(prompt.prompt_id, key_of(prompt), setting_of(prompt), turns, answer, sample.is_written)


def setting_of(prompt: Prompt) -> str:
    """Digest what a prompt and its examples must share: the system message, the tools and the template's settings."""
    system = [turn["content"] for turn in prompt.messages if turn["role"] == "system"]
    return digest(
        [system, schemas_of(prompt.messages), [turn[SETTINGS_KEY] for turn in prompt.messages if SETTINGS_KEY in turn]]
    )


class SolutionIndex:
    """An index that finds the solutions whose prompts are worded most like a given prompt.

    Args:
        common: the boilerplate that the task's prompts share, which does not count towards similarity.
    """

    def __init__(self, common: CommonText) -> None:
        self._common = common
        self._words: dict[str, Wording] = {}
        self._by_setting: dict[str, list[Solution]] = {}
        self._indexes: dict[str, WordingIndex] = {}

    def hold(self, solutions: Sequence[Solution]) -> None:
        """Index these solutions in place of the earlier ones. Only new prompts are split into words."""
        cached = self._words
        self._words = {
            solution.key: cached.get(solution.key) or self._common.wording(text_in(solution.turns))
            for solution in solutions
        }
        self._by_setting = defaultdict(list)
        for solution in solutions:
            self._by_setting[solution.setting].append(solution)
        self._indexes = {
            setting: WordingIndex([self._words[solution.key] for solution in group])
            for setting, group in self._by_setting.items()
        }

    def examples_for(self, prompt: Prompt) -> list[Solution]:
        """Return solutions of similar prompts, the most similar first. Those with duplicate answers come last."""
        setting, key = setting_of(prompt), key_of(prompt)
        if setting not in self._indexes:
            return []
        indices = self._indexes[setting].nearest(self._common.wording(text_in(prompt.messages)), _NUM_NEAREST)
        nearest = (self._by_setting[setting][i] for i in indices)
        distinct, duplicates, answers = list[Solution](), list[Solution](), list[Words]()
        for solution in (solution for solution in nearest if solution.key != key):
            answer = distinct_words(solution.answer)
            if any(resemblance(answer, shown) >= _DUPLICATE_RESEMBLANCE for shown in answers):
                duplicates.append(solution)
                continue
            distinct.append(solution)
            answers.append(answer)
            if len(distinct) == NUM_EXAMPLES:
                break
        return [*distinct, *duplicates][:NUM_EXAMPLES]
