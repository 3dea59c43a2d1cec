"""Search for a correct response to an unsolved prompt by branching off its wrong responses.

Most wrong responses are nearly correct, and sampling again mostly repeats them. An *exit* is a likely token that the
policy did not sample. A *branch* is a response's prefix up to that position, followed by the exit. For example, if the
policy wrote "2+2=5" and "4" was also likely, then "2+2=4" is a branch. Each round of the search decodes greedily from
the likeliest branches that no response starts with yet. The resulting response is the branch's *continuation*.

The *checker* is the reward that says whether a response is correct.

The choice of branches must be the same on all ranks and after a resume, so it depends only on the iteration's samples.
For that reason, work is counted in tokens, and not in seconds.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from statistics import median_low
from typing import Any

from raft.algorithms.loop.correctness import unsolved_prompts
from raft.data.chat.markup import end_tokens
from raft.data.tokens.prefix_tree import common_prefix_length
from raft.rewards.discard_rules import WRONG
from raft.rollout.generation import LONG_RESPONSE, Exit, SamplingParams
from raft.rollout.samples import POLICY, Sample, first_tries

NUM_ROUNDS = 2
MAX_BRANCHES = 4  # per prompt and round
MAX_TOKENS = 128  # the most tokens that a prompt's branches together are expected to decode in a round
MAX_COST_FRACTION = 1 / 3  # the cost of all rounds, as a fraction of an iteration without the search
TRAINING_COST = 3  # the cost of training on a token, as a multiple of a forward pass on it
# A branch that loops is cut off after this multiple of its prompt's usual length, but not before MIN_TOKENS.
MAX_LENGTH_RATIO, MIN_TOKENS = 4, 32


def are_too_long(samples: Sequence[Sample]) -> bool:
    """Whether a search would be futile, because three quarters of the first tries exceed ``LONG_RESPONSE`` tokens."""
    responses = first_tries(samples)
    num_long = sum(len(sample.response_tokens) > LONG_RESPONSE for sample in responses)
    return num_long >= 0.75 * len(responses)


def num_sampling_tokens(samples: Sequence[Sample], num_shared: int) -> int:
    """Count the tokens that sampling has prefilled and decoded. Each prompt is prefilled only once.

    Args:
        num_shared: the length of the prefix that all prompts share, which costs next to nothing.
    """
    prefill_lengths = {sample.prompt_index: len(sample.prompt.context) - num_shared for sample in samples}
    return sum(prefill_lengths.values()) + sum(len(sample.response_tokens) for sample in samples)


@dataclass(frozen=True)
class SpecialTokens:
    """The IDs of the tokens that a response's text omits, so that a checker cannot judge them.

    Attributes:
        ends: the tokens that end a response.
        others: the remaining special tokens, such as the header of a turn, or the tag of a tool call.
    """

    ends: Collection[int] = ()
    others: Collection[int] = ()

    @classmethod
    def from_tokenizer(cls, tokenizer: Any, stop: Sequence[str]) -> SpecialTokens:
        """Read a tokenizer's special tokens. A special token among the ``stop`` strings ends a response."""
        added = {token_id for token_id, token in tokenizer.added_tokens_decoder.items() if token.special}
        ends = {*end_tokens(tokenizer, stop=stop)}
        return cls(ends=ends, others={*added, *tokenizer.all_special_ids} - ends)


@dataclass(frozen=True)
class Branch:
    """A response prefix to continue.

    Attributes:
        parent: the wrong response that shares all of the prefix but its last token.
        beginning: the token IDs of the prefix.
        logprob: the log-probability of the whole prefix.
        usual_length: the median length of the responses to the prompt, in tokens.
    """

    parent: Sample
    beginning: tuple[int, ...]
    logprob: float
    usual_length: int

    def mark(self, sample: Sample) -> None:
        """Mark a sample as the continuation of this branch."""
        sample.is_retry, sample.branched_at = True, len(self.beginning) - 1
        # The decoder has summed only the tokens after the prefix. Add the prefix, so that all exits are comparable.
        sample.exits = [exit_._replace(logprob=self.logprob + exit_.logprob) for exit_ in sample.exits]


class _TokenBudget:
    """The tokens that an iteration's search may still prefill and decode.

    Args:
        samples: the policy's samples before the search. Their cost decides the budget.
    """

    def __init__(self, samples: Sequence[Sample]) -> None:
        self._num_shared = common_prefix_length([sample.prompt.context for sample in samples])
        one_per_prompt = [*{sample.prompt_index: sample for sample in samples}.values()]
        num_sampled = num_sampling_tokens(samples, self._num_shared)
        num_trained = num_sampling_tokens(one_per_prompt, self._num_shared)  # RAFT trains on one response per prompt
        self._tokens_left = MAX_COST_FRACTION * (num_sampled + TRAINING_COST * num_trained)

    def try_spending(self, branch: Branch, siblings: Sequence[Branch]) -> bool:
        """Pay for a branch if it fits. ``siblings`` are the round's earlier branches for the same prompt."""
        cost = max(branch.usual_length, len(branch.beginning))  # the expected length of the finished response
        if siblings:  # the prompt, and the prefix in common with a sibling, are prefilled only once
            cost -= max(common_prefix_length([branch.beginning, sibling.beginning]) for sibling in siblings)
        else:
            cost += len(branch.parent.prompt.context) - self._num_shared
        if cost > self._tokens_left:
            return False
        self._tokens_left -= cost
        return True


class BranchSearch:
    """The choice of the branches to decode in each round of one iteration.

    Args:
        samples: the iteration's scored samples before the search.
        params: the sampling parameters of those samples.
        max_context: the maximum length of a prompt plus a branch, in tokens.
    """

    def __init__(
        self,
        samples: Sequence[Sample],
        params: SamplingParams,
        max_context: int,
        special: SpecialTokens = SpecialTokens(),
    ) -> None:
        policy_samples = [sample for sample in samples if sample.source == POLICY]
        self.rounds_left = NUM_ROUNDS
        self._budget = _TokenBudget(policy_samples)
        self._min_tokens, self._max_context, self._end_tokens = params.min_tokens, max_context, special.ends
        # A checker does not see special tokens, so a branch must not introduce one that the policy never uses.
        used_tokens = {token for sample in policy_samples for token in sample.response_tokens}
        self._forbidden_tokens = set(special.others) - used_tokens

    def next_round(self, samples: Sequence[Sample]) -> list[Branch]:
        """Choose the likeliest branches that fit the budget, in the order of their prompts; [] if the search is over.

        Args:
            samples: the iteration's scored samples, including those of earlier rounds.
        """
        if not self.rounds_left:
            return []
        self.rounds_left -= 1

        # Collect the likeliest branches of each unsolved prompt.
        responses: dict[int, list[Sample]] = {prompt_index: [] for prompt_index in unsolved_prompts(samples)}
        for sample in samples:
            if sample.source == POLICY and sample.prompt_index in responses:
                responses[sample.prompt_index].append(sample)
        proposals = [branch for group in responses.values() if group for branch in self._likeliest_branches(group)]

        # Spend the budget on the likeliest branches of all prompts.
        chosen: dict[int, list[Branch]] = {prompt_index: [] for prompt_index in responses}
        for branch in sorted(proposals, key=lambda branch: -branch.logprob):
            siblings = chosen[branch.parent.prompt_index]
            if self._budget.try_spending(branch, siblings):
                siblings.append(branch)
        return [branch for siblings in chosen.values() for branch in siblings]

    def _likeliest_branches(self, responses: Sequence[Sample]) -> list[Branch]:
        """List the likeliest new branches of one prompt's responses, up to ``MAX_BRANCHES`` and ``MAX_TOKENS``.

        A branch is expected to end at the responses' median length. If that is 100 tokens, an exit at position 30
        leaves 70 tokens to decode. Likely exits are early, so a prompt with long responses gets few branches or none.
        """
        usual_length = median_low(len(sample.response_tokens) for sample in responses)
        explored = [tuple(sample.response_tokens) for sample in responses]
        exits = [(exit_, sample) for sample in responses for exit_ in sample.exits if self._is_allowed(exit_, sample)]
        branches: list[Branch] = []
        num_to_decode = 0
        for exit_, parent in sorted(exits, key=lambda pair: -pair[0].logprob):
            prefix = (*parent.response_tokens[: exit_.position], exit_.token)
            if any(tokens[: len(prefix)] == prefix for tokens in explored):
                continue
            num_to_decode += max(1, usual_length - exit_.position)
            if len(branches) == MAX_BRANCHES or num_to_decode > MAX_TOKENS:
                break
            explored.append(prefix)
            branches.append(Branch(parent, prefix, exit_.logprob, usual_length))
        return branches

    def _is_allowed(self, exit_: Exit, parent: Sample) -> bool:
        """Whether the branch of this exit fits the context, respects the minimum length, and has no forbidden token."""
        fits_context = len(parent.prompt.context) + exit_.position < self._max_context
        ends_too_early = exit_.token in self._end_tokens and exit_.position < self._min_tokens
        return fits_context and not ends_too_early and exit_.token not in self._forbidden_tokens


def greedy_params(params: SamplingParams, branches: Sequence[Branch]) -> SamplingParams:
    """Adapt the run's sampling parameters to a round of branches. A low length limit cuts off a loop early."""
    usual_length = max(branch.usual_length for branch in branches)
    longest_beginning = max(len(branch.beginning) for branch in branches)
    num_new_tokens = min(MAX_TOKENS, max(MIN_TOKENS, MAX_LENGTH_RATIO * usual_length))
    max_tokens = min(params.max_tokens, longest_beginning + num_new_tokens)
    return replace(params, temperature=0.0, max_tokens=max_tokens, min_tokens=0, max_tokens_from=None)


def discard_by_length(continuations: Sequence[Sample], params: SamplingParams, must_end: Sequence[Sample] = ()) -> None:
    """Discard the scored continuations of branches that end before ``--output_min_length``, or that are cut off.

    Args:
        params: the run's sampling parameters. By default, a continuation may run up to their length limit.
        must_end: the iteration's earlier samples, if the run discards cut-off responses. If one of the policy's has
            ended before the length limit, then a continuation for the same prompt is discarded if it reaches the limit.
    """
    finished = (sample for sample in must_end if sample.source == POLICY and sample.finish_reason != "length")
    prompts_that_end = {sample.prompt_index for sample in finished}
    for sample in continuations:
        if sample.discarded == WRONG:
            continue
        if reason := _length_fault(sample, params, prompt_must_end=sample.prompt_index in prompts_that_end):
            sample.discarded = reason
            sample.reward = sample.low_reward = None  # without a low_reward, it does not count in the mean reward


def _length_fault(sample: Sample, params: SamplingParams, *, prompt_must_end: bool) -> str | None:
    """Return the reason to discard a continuation for its length, or None."""
    length = len(sample.response_tokens)
    if sample.finish_reason == "eos":
        return "branch too short" if length <= params.min_tokens else None  # the length includes the EOS
    if sample.finish_reason != "length":  # a stop string has ended it
        return None
    if length < params.max_tokens:  # it was cut off at the lower limit of greedy_params, so it probably loops
        return "branch too long"
    return "branch too long" if prompt_must_end else None
