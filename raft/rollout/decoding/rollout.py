"""The rollout: sample responses to all prompts on all ranks.

With continuous batching (a *stream*), each rank samples a fixed share and writes every response to the *journal*, the
on-disk record from which a run resumes. Policies and backends that cannot stream sample in *chunks*: fixed batches that
the ranks pull from a shared counter, one at a time. The journal calls each stored piece of work a *unit*: here a chunk,
or a single response of a stream. A ``Draw`` identifies one sampling call, and ``draw.key`` gives a sample's seed.

The random numbers of a sample depend only on (run seed, purpose, iteration, sample). Ranks and chunk sizes therefore
do not change the samples, except through rounding.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, dataclass
from itertools import batched, pairwise
from typing import Any

from raft.core import distributed, signals
from raft.core.internals.patching import patched
from raft.core.progress import tqdm
from raft.data.tokens.prefix_tree import common_prefix_length
from raft.rollout.decoding.prefill import Prompts, reported_to
from raft.rollout.generation import Backend, GeneratedResponse, SamplingParams
from raft.rollout.samplers.interface import Draw
from raft.runs import journal

_PREFILL_SPEEDUP_ON_GPU = 8  # prefill tokens in the time of one decoded token; a guess, as decoding is memory-bound


@dataclass(frozen=True)
class Chunk:
    """A batch of samples: their IDs and the indices of their prompts."""

    sample_ids: list[int]
    prompt_indices: list[int]


def plan_chunks(prompt_lengths: Sequence[int], num_samples: int, rollout_batch_size: int) -> list[Chunk]:
    """Divide the samples of an iteration into chunks.

    Prompts of similar length share a chunk, for less padding. Sample j of prompt i has ID ``i * num_samples + j``.

    Args:
        prompt_lengths: in tokens.
        num_samples: responses per prompt.
        rollout_batch_size: maximum responses per chunk.
    """
    longest_first = sorted(range(len(prompt_lengths)), key=lambda i: (-prompt_lengths[i], i))
    sample_ids = [i * num_samples + j for i in longest_first for j in range(num_samples)]
    batches = batched(sample_ids, rollout_batch_size, strict=False)
    return [Chunk([*batch], [sample_id // num_samples for sample_id in batch]) for batch in batches]


def rollout(
    backend: Backend,
    prompts: Sequence[Sequence[int]],
    *,
    num_samples: int,
    sampling: SamplingParams,
    rollout_batch_size: int,
    seed: int,
    iteration: int,
    purpose: str = "sampling",
    attempt: str = "",
    first_id: int = 0,
    may_stream: bool = False,
    on_ended: Callable[[int, GeneratedResponse], None] | None = None,
    numbers: tuple[int, ...] = (),
    notes_exits: bool = False,
) -> list[GeneratedResponse]:
    """Sample ``num_samples`` responses to each prompt, distributed over all ranks.

    Args:
        backend: of the same kind on every rank; the caller has entered its ``sampling_from``.
        prompts: token IDs.
        seed, iteration, purpose, first_id, numbers: decide the random numbers; see :class:`Draw`.
        attempt: distinguishes calls with the same random numbers in the journal.
        notes_exits: whether to record likely alternative tokens; see :class:`raft.rollout.generation.Exit`.
        may_stream: whether to use continuous batching if the responses do not fit in one batch.
        on_ended: called once for each response of this rank as soon as it ends, with its ID counted from 0.

    Returns:
        On every rank, all responses, ordered by sample ID.
    """
    total = len(prompts) * num_samples
    draw = Draw(seed, purpose, iteration, first_id, attempt, numbers=numbers)
    streams = may_stream and total > rollout_batch_size and all(distributed.all_gather(backend.streams()))
    chunk_size = 1 if streams else rollout_batch_size
    chunks = plan_chunks([len(prompt) for prompt in prompts], num_samples, chunk_size)
    with (
        patched(backend, {"notes_exits": notes_exits}),
        shared_chunks(chunks, prompts, sampling, draw, backend.identity) as (units, on_tokens),
        _reporting(backend, draw, total, on_ended) as report,
    ):
        if streams:
            stream = _Stream(backend, prompts, sampling, draw, chunks, units, on_tokens, report)
            stream.sample(share_of_rank(total, num_samples), num_slots=rollout_batch_size)
        else:
            for number in units:  # each turn of the loop claims a chunk that no other rank has taken
                chunk = chunks[number]
                keys = [*map(draw.key, chunk.sample_ids)]
                responses = backend.generate(prompts, chunk.prompt_indices, keys, sampling, on_tokens)
                units.finish(number, [response.as_json() for response in responses])
                for key, response in zip(keys, responses, strict=True):
                    report(key, response)
    return [*map(GeneratedResponse.from_json, in_sample_order(chunks, units.results))]


@dataclass(frozen=True)
class _Stream:
    """One rank's continuous batching. Finished chunks go to the journal's ``units``, and responses to ``report``."""

    backend: Backend
    prompts: Sequence[Sequence[int]]
    sampling: SamplingParams
    draw: Draw
    chunks: Sequence[Chunk]
    units: journal.Units
    on_tokens: Callable[[int], None]
    report: Callable[[Sequence[int], GeneratedResponse], None]

    def sample(self, chunk_numbers: Sequence[int], num_slots: int) -> None:
        """Sample these chunks by continuous batching. Each has one response, which is stored as soon as it ends."""
        units, report = self.units, self.report
        prompts, keys = [], []
        resumed: dict[int, GeneratedResponse] = {}  # responses that the journal already has, by index in ``prompts``
        for i, number in enumerate(chunk_numbers):
            chunk = self.chunks[number]
            prompts.append(self.prompts[chunk.prompt_indices[0]])
            keys.append(self.draw.key(chunk.sample_ids[0]))
            if number in units.known:
                resumed[i] = GeneratedResponse.from_json(units.known[number][0])

        for ended in self.backend.stream(prompts, keys, self.sampling, resumed, num_slots, self.on_tokens):
            for i, response in ended.items():
                units.finish(chunk_numbers[i], [response.as_json()])
                report(keys[i], response)
            if signals.requested():  # the run was asked to stop
                break


@contextmanager
def _reporting(
    backend: Backend, draw: Draw, total: int, on_ended: Callable[[int, GeneratedResponse], None] | None
) -> Iterator[Callable[[Sequence[int], GeneratedResponse], None]]:
    """Yield a function ``report(random key, response)``, which calls ``on_ended`` once per response.

    A response can be reported twice: by the backend as soon as the response ends, and by the caller after its batch.
    """
    # The last item of a random key identifies the sample. With first_id 100, this is {100: 0, 101: 1, ...}.
    unreported = {draw.key(number)[-1]: number for number in range(total)}

    def report(key: Sequence[int], response: GeneratedResponse) -> None:
        if on_ended and key[-1] in unreported:
            on_ended(unreported.pop(key[-1]), response)

    with patched(backend, {"on_ended": report}) if on_ended else nullcontext():
        yield report


@contextmanager
def shared_chunks(
    chunks: Sequence[Chunk], prompts: Sequence[Sequence[int]], sampling: SamplingParams, draw: Draw, identity: list[Any]
) -> Iterator[tuple[journal.Units, Callable[[int], None]]]:
    """Distribute the chunks that the journal lacks over the ranks, and show a progress bar.

    Yields:
        The numbers of the chunks for this rank to sample and to store (see :func:`raft.runs.journal.share_units`), and
        a function that counts new tokens.
    """
    settings = asdict(sampling)

    def key(number: int) -> list[Any]:
        """List all that decides a chunk's responses. The journal reuses a stored chunk only if this is unchanged."""
        chunk = chunks[number]
        tokens = [list(prompts[i]) for i in chunk.prompt_indices]
        return [[*map(draw.key, chunk.sample_ids)], tokens, settings, *identity]

    num_responses, hide_bar = sum(len(chunk.sample_ids) for chunk in chunks), not distributed.is_main()
    label = f"{draw.purpose.replace('_', '-')}, {num_responses} responses"
    bar_format = "{l_bar}{bar}| [{elapsed}{postfix}]"  # without the time left, which depends on when the responses end
    costs = {} if hide_bar else _prefill_costs(prompts)
    total = num_responses * sampling.max_tokens + sum(costs.values())
    with tqdm(total=total, desc=label, bar_format=bar_format, miniters=0, leave=False, disable=hide_bar) as bar:
        progress = _SamplingBar(bar, sampling.max_tokens, costs)

        def finish(number: int) -> None:
            progress.finish([prompts[i] for i in chunks[number].prompt_indices])

        with (
            reported_to(None if hide_bar else progress.start_prefill),
            journal.share_units(draw.name, len(chunks), key=key, on_done=finish) as units,
        ):
            yield units, progress.add_tokens


def in_sample_order(chunks: Sequence[Chunk], results: Sequence[Sequence[Any]]) -> list[Any]:
    """Order the results of chunks by sample ID."""
    return journal.flatten_units([chunk.sample_ids for chunk in chunks], results)


def share_of_rank(total: int, num_samples: int) -> list[int]:
    """Choose this rank's responses. Ranks get equal counts and mixed prompt lengths, and rarely split a prompt."""
    rank, num_ranks = distributed.rank(), distributed.world_size()
    # Deal the prompts to the ranks in turn, and then cut that order into equal slices. With 3 prompts of 2 responses
    # and 2 ranks, the order is 0 1 4 5 2 3: rank 0 gets the responses [0, 1, 4], and rank 1 gets [5, 2, 3].
    by_rank = sorted(range(total), key=lambda number: number // num_samples % num_ranks)
    return by_rank[total * rank // num_ranks : total * (rank + 1) // num_ranks]


class _SamplingBar:
    """A progress bar in tokens, since a whole batch may end in one step. An ended response counts as ``max_tokens``.

    A prompt adds its *cost* (:func:`_prefill_costs`) during its first prefill. vLLM does not report prefills, so it
    adds a prompt's cost when a response to that prompt ends.
    """

    def __init__(self, bar: Any, max_tokens: int, costs: dict[int, int]) -> None:
        self._bar, self._max_tokens = bar, max_tokens
        self._num_tokens, self._num_unfinished = 0, 0  # all sampled tokens, and those of running responses
        self._num_prefilled = 0
        self._uncounted = dict(costs)  # the _prefill_costs of the prompts that the bar has not counted yet

    def start_prefill(self, texts: Prompts) -> Callable[[float], None]:
        """Start counting a prefill, and return the callback for its progress: see ``prefill.Listener``."""
        cost, num_tokens, done = self._take_cost(texts), sum(map(len, texts)), 0.0

        def report(fraction: float) -> None:
            nonlocal done
            before, done = done, max(done, fraction)  # long tool results are encoded in several forward passes
            self._num_prefilled += int(num_tokens * done) - int(num_tokens * before)
            self._advance(int(cost * done) - int(cost * before))

        return report

    def add_tokens(self, num_tokens: int) -> None:
        self._num_tokens += num_tokens
        self._num_unfinished += num_tokens
        self._advance(num_tokens)

    def finish(self, prompts: Prompts) -> None:
        """Advance the bar to the full ``max_tokens`` of each ended response. ``prompts`` has the prompt of each."""
        # add_tokens() has already moved the bar by the sampled tokens. With max_tokens 100, a lone response that ends
        # after 30 tokens moves it by the other 70.
        counted = min(self._num_unfinished, len(prompts) * self._max_tokens)
        self._num_unfinished -= counted
        self._advance(len(prompts) * self._max_tokens - counted + self._take_cost(prompts))

    def _take_cost(self, prompts: Prompts) -> int:
        """Mark the prompts as counted, and return the cost of those that were not counted before."""
        return sum(self._uncounted.pop(_prompt_hash(prompt), 0) for prompt in prompts if self._uncounted)

    def _advance(self, num_tokens: int) -> None:
        if self._bar.disable:
            return
        counts = [f"{self._num_prefilled:,} tokens read"] if self._num_prefilled else []
        if self._num_tokens and (seconds := self._bar.format_dict["elapsed"]):
            counts.append(f"{self._num_tokens:,} sampled, {self._num_tokens / seconds:,.0f} tokens/s")
        self._bar.set_postfix_str(", ".join(counts), refresh=False)
        self._bar.update(min(num_tokens, self._bar.total - self._bar.n))  # a repeat after OOM must not overfill it


def _prefill_costs(prompts: Prompts) -> dict[int, int]:
    """Estimate each prompt's prefill time, in units of one decoded token. A shared prefix counts once."""
    speedup = _PREFILL_SPEEDUP_ON_GPU if distributed.device().type == "cuda" else 1
    distinct = sorted({*map(tuple, prompts)})
    return {
        _prompt_hash(prompt): (len(prompt) - common_prefix_length([previous, prompt])) // speedup
        for previous, prompt in pairwise([(), *distinct])
    }


def _prompt_hash(prompt: Sequence[int]) -> int:
    """Hash a prompt for use as a dictionary key, to avoid keeping a copy of its tokens."""
    return hash(tuple(prompt))
