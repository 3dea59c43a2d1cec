"""Search for a correct response to an unsolved prompt by branching off its wrong responses.

Most wrong responses are nearly right, and sampling again mostly repeats them. An *exit* is an alternative token at one
position of a response. A *branch* is the response's prefix up to that position, followed by the exit. Each round
decodes greedily from the likeliest branches that no response starts with yet.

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
# A branch that loops is cut off after this multiple of its prompt's usual length, but not before MIN_TOKENS.
MAX_LENGTH_RATIO, MIN_TOKENS = 4, 32


def are_too_long(samples: Sequence[Sample]) -> bool:
    """Whether three quarters of an iteration's plain responses are so long that a search would find no branch."""
    plain = first_tries(samples)
    return sum(len(sample.response_tokens) > LONG_RESPONSE for sample in plain) >= 0.75 * len(plain)


@dataclass(frozen=True)
class SpecialTokens:
    """The IDs of the tokens that a response's text omits, so that a checker cannot judge them.

    Attributes:
        ends: the tokens that end a response.
        others: such as the header of a turn, or the tag of a tool call.
    """

    ends: Collection[int] = ()
    others: Collection[int] = ()

    @classmethod
    def of(cls, tokenizer: Any, stop: Sequence[str]) -> SpecialTokens:
        """Read them from a tokenizer. A special token among the ``stop`` strings ends a response."""
        added = {token_id for token_id, token in tokenizer.added_tokens_decoder.items() if token.special}
        ends = {*end_tokens(tokenizer, stop=stop)}
        return cls(ends, {*added, *tokenizer.all_special_ids} - ends)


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
        """Mark a sample as the continuation of this branch, and add the prefix's log-probability to its exits."""
        sample.is_retry, sample.branched_at = True, len(self.beginning) - 1
        sample.exits = [exit_._replace(logprob=self.logprob + exit_.logprob) for exit_ in sample.exits]


class Search:
    """The search of one iteration.

    Args:
        samples: the iteration's scored samples before the search.
        params: the sampling parameters of those samples.
        room: the maximum length of a prompt plus a prefix, in tokens.
        special: one of its ``others`` can be an exit only if the policy has sampled that token too.
        expects_end: whether the run avoids training on responses that are cut off.
    """

    def __init__(
        self,
        samples: Sequence[Sample],
        params: SamplingParams,
        room: int,
        special: SpecialTokens = SpecialTokens(),
        *,
        expects_end: bool = True,
    ) -> None:
        self._params, self._room, self._ends = params, room, special.ends
        policy_samples = [sample for sample in samples if sample.source == POLICY]
        self._forbidden = set(special.others).difference(*(sample.response_tokens for sample in policy_samples))
        finished = [sample for sample in policy_samples if sample.finish_reason != "length"]
        self._ending_prompts = {sample.prompt_index for sample in finished if expects_end}
        self._num_shared = common_prefix_length([sample.prompt.context for sample in policy_samples])
        one_per_prompt = {sample.prompt_index: sample for sample in policy_samples}.values()
        num_sampled = sum(map(self._num_prefill_tokens, one_per_prompt)) + sum(
            len(sample.response_tokens) for sample in policy_samples
        )
        num_trained = sum(self._num_prefill_tokens(sample) + len(sample.response_tokens) for sample in one_per_prompt)
        self._tokens_left = MAX_COST_FRACTION * (num_sampled + TRAINING_COST * num_trained)

    def next_round(self, samples: Sequence[Sample]) -> list[Branch]:
        """Choose the likeliest branches that fit the remaining token budget, in the order of their prompts."""
        trees: dict[int, list[Sample]] = {prompt_index: [] for prompt_index in unsolved_prompts(samples)}
        for sample in samples:
            if sample.source == POLICY and sample.prompt_index in trees:
                trees[sample.prompt_index].append(sample)
        lengths = {
            prompt_index: median_low(len(sample.response_tokens) for sample in tree)
            for prompt_index, tree in trees.items()
            if tree
        }
        proposals = [
            branch
            for prompt_index in lengths
            for branch in self._branches_of(trees[prompt_index], lengths[prompt_index])
        ]
        chosen: dict[int, list[Branch]] = {prompt_index: [] for prompt_index in lengths}
        for branch in sorted(proposals, key=lambda branch: -branch.logprob):
            prompt_index = branch.parent.prompt_index
            if (num_tokens := self._cost(branch, chosen[prompt_index])) <= self._tokens_left:
                self._tokens_left -= num_tokens
                chosen[prompt_index].append(branch)
        return [branch for siblings in chosen.values() for branch in siblings]

    def params_for(self, branches: Sequence[Branch]) -> SamplingParams:
        """Return the greedy sampling parameters of a round. Their length limit cuts off a looping branch early."""
        usual_length = max(branch.usual_length for branch in branches)
        num_new_tokens = min(MAX_TOKENS, max(MIN_TOKENS, MAX_LENGTH_RATIO * usual_length))
        limit = min(self._params.max_tokens, max(len(branch.beginning) for branch in branches) + num_new_tokens)
        return replace(self._params, temperature=0.0, max_tokens=limit, min_tokens=0, max_tokens_from=None)

    def discard_by_length(self, samples: Sequence[Sample]) -> None:
        """Discard the scored branches that are cut off, or that end before ``--output_min_length``."""
        for sample in samples:
            if sample.discarded != WRONG and (reason := self._fault_of_length(sample)):
                sample.discarded, sample.reward, sample.low_reward = reason, None, None

    def _fault_of_length(self, sample: Sample) -> str | None:
        length = len(sample.response_tokens)
        if sample.finish_reason == "eos" and length <= self._params.min_tokens:
            return "branch too short"
        # If all plain responses to a prompt run up to the limit, a branch may do so too.
        should_have_ended = length < self._params.max_tokens or sample.prompt_index in self._ending_prompts
        return "branch too long" if sample.finish_reason == "length" and should_have_ended else None

    def _branches_of(self, tree: Sequence[Sample], length: int) -> list[Branch]:
        """List the likeliest new branches of one prompt's responses, assuming that each ends at ``length`` tokens.

        The likeliest exits of long responses are far from their end, so such a prompt gets few branches or none.
        """
        explored, branches, num_tokens = [(*sample.response_tokens,) for sample in tree], list[Branch](), 0
        exits = [(exit_, sample) for sample in tree for exit_ in sample.exits if self._is_allowed(exit_, sample)]
        for exit_, parent in sorted(exits, key=lambda pair: -pair[0].logprob):
            prefix = (*parent.response_tokens[: exit_.position], exit_.token)
            if any(other[: len(prefix)] == prefix for other in explored):
                continue
            num_tokens += max(1, length - exit_.position)
            if len(branches) == MAX_BRANCHES or num_tokens > MAX_TOKENS:
                break
            explored.append(prefix)
            branches.append(Branch(parent, prefix, exit_.logprob, length))
        return branches

    def _is_allowed(self, exit_: Exit, parent: Sample) -> bool:
        fits = len(parent.prompt.context) + exit_.position < self._room
        ends_too_early = exit_.token in self._ends and exit_.position < self._params.min_tokens
        return fits and not ends_too_early and exit_.token not in self._forbidden

    def _cost(self, branch: Branch, siblings: Sequence[Branch]) -> int:
        """Count the tokens to prefill and to decode. A prefix that a sibling branch shares is prefilled only once."""
        shared = [common_prefix_length([branch.beginning, other.beginning]) for other in siblings]
        num_tokens = max(branch.usual_length, len(branch.beginning))
        return num_tokens - max(shared) if shared else num_tokens + self._num_prefill_tokens(branch.parent)

    def _num_prefill_tokens(self, sample: Sample) -> int:
        return len(sample.prompt.context) - self._num_shared


TRAINING_COST = 3  # the cost of training on a token, as a multiple of a forward pass on it
