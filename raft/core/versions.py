"""The rules that have changed between formats: stored runs and reward models keep those that they had."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import Enum

FORMAT = 11
"""Recorded in environment.json. Formats 1 (raft 0.1.0) and 2 (0.2.0) are recognised by their settings."""

_FORMAT = ContextVar("format", default=FORMAT)


class Since(Enum):
    """The rules that an earlier format lacks: the first format that has each, and what it does.

    Only the modules named ``earlier``, and ``raft.runs.formats``, ask for these. Other code gets settings from them.
    """

    # Reading data. The readers of raft.data.earlier have the other rules that --data_rules chooses.
    TODAYS_PROMPTS = 2, "the included prompts are today's"
    LOGGED_MESSAGES = 4, "reasoning is read, results follow their calls' IDs, calls in a row are one turn, nulls go"
    CUT_OFF_TEXTS = 4, "samples that were cut off are trained on only in their own tokens, which lack the EOS"
    HIDDEN_REFERENCES = 5, "the columns that a reward checks against are not part of the prompt"
    MALFORMED_CALLS = 8, "rows and pairs that record a malformed call are dropped"
    KEPT_SPLIT = 8, "a run records its split, and keeps each prompt on its side when it resumes on changed data"
    WHOLE_FLOATS = 9, "the answer 4.0 in a table does not depend on blank cells in other rows"
    PAIRS_AS_MEANT = 10, "winners and thumbs are read, and responses lose typed end tokens"
    SEEN_ANSWERS = 10, "a model's digests also tell which answers it was trained on"
    REFERENCE_CALLS = 11, "a column of calls is a reply, and a prompt keeps the calls and results before its last turn"
    # Tokenizers and templates
    OWN_THOUGHTS = 4, "thoughts in data are trained in the model's own markup, and an answer keeps its channel"
    ONE_READING = 4, "a response is read as thoughts, answer and calls in any form; rules judge the answer"
    VERIFIED_TOKENIZER = 3, "a tokenizer follows its tokenizer.json"
    ANSWER_LEADS = 3, "all that a chat template writes before an answer is trained, and is not part of a response"
    ANCHORED_ENCODING = 3, "a text that is encoded separately gets no space from SentencePiece"
    WHOLE_CHARACTERS = 3, "a response that is cut off inside a character loses that character"
    RAW_SPACE = 4, "the raw template separates prompt and response by a space"
    COMPLETE_THOUGHTS = 8, "thoughts that another model's prompt has opened are trained with their opening"
    CALL_TOKENS = 8, "answers keep the tokens that mark calls, and a turn with calls ends where sampling stops"
    SERVED_CALLS = 11, "a template without tools shows them, and writes calls, in a form that servers parse"
    # Models
    WHOLE_MULTIMODAL = 3, "vision-language models keep their other modalities, and every classifier has a score head"
    LORA_LAYERS = 3, "LoRA reaches fused experts, and skips layers that are linear in name only"
    ROUTER_LOSS = 3, "mixtures of experts train with their load-balancing loss"
    TRAINED_END_TOKEN = 4, "LoRA also trains an end token that the base never learned"
    NARROW_REWARD_BASE = 8, "raft reward rounds the base to bf16 while it loads, and so before QLoRA quantises it"
    TRAINED_INPUT_ROWS = 9, "LoRA trains both embeddings of a new token, if they are not tied"
    QUANTISED_HANDOVER = 9, "an adapter is put on the quantised values of its base"
    SMALL_CPU_BATCHES = 9, "on CPUs, stages with fixed rows limit the tokens of a micro-batch"
    NAMED_WEIGHTS = 10, "a name in --lora_target_modules reaches every weight of the experts that has it"
    WHOLE_MERGE = 10, "an adapter of the text part is merged into the whole vision-language model"
    SAMPLED_WINDOWS = 10, "sampling ignores a window that no text reaches, and always reads a common beginning once"
    ROWS_APART = 10, "trained rows of tokens need no copy of their matrix, and work with ZeRO-3 and a bias"
    SHARED_BEGINNINGS = 11, "rows that begin alike share a micro-batch, whose limit counts their beginning once"
    SCALED_CONTEXT = 11, "the factor of RoPE scaling extends a model's context"
    OWN_HEAD = 11, "an output layer that differs from its tied embeddings is kept, also under ZeRO-3"
    FUSED_ADAPTERS = 9, "in fp32, training adds an adapter's output within one product"
    # Rewards
    JUDGE_IN_JSON = 3, "LLM judges are asked for JSON"
    JUDGES_MAY_TIE = 9, "a judge's prompt offers ties, and names the scale of its option"
    SCORES_OF_CARDS = 4, "reward models without a contract are read as their cards read them"
    CHECKERS = 4, "a source says which score is correct, and accuracy, pass@k, REINFORCE and the switch ask it"
    BOS_OF_TOKENIZER = 8, "a reward model without a contract gets the BOS that only its tokenizer adds"
    DIVIDED_SCORING = 8, "the default batches of a reward model shrink until every rank has one"
    DECLARED_REWARDS = 9, "a source says whether it is learned, and no report guesses that from a server's scores"
    RECORDED_HEAD = 11, "a reward model's contract has a few weights of its head, for the self-test"
    # Runs
    TREES_ON_GPUS = 3, "batches are not sorted by length for padding"
    SLOTS = 3, "responses stream through slots, and not in chunks"
    EPISODES_IN_SLOTS = 4, "so do episodes, which keep their KV cache between turns"
    SCORED_ONCE = 4, "equal responses are scored once, and servers are asked while the policy samples"
    SAMPLER_CORRECTION = 3, "policy gradients correct for the probabilities of vLLM"
    VLLM_SCHEDULES = 5, "the number of slots does not limit how many responses vLLM decodes together"
    TODAYS_LOOP = 4, "the schedule, the phases and the refusals are today's: see raft.onpolicy.earlier"
    CONVERSATIONS_IN_COLUMNS = 4, "a conversation in a column of candidates is one response"
    ENVIRONMENTS_OF_TRL = 4, "static methods are not tools, and a run stops if nearly all calls fail alike"
    BOUNDED_DIVERSITY = 5, "the diversity of many or long held-out responses is that of a subset"
    CHOSEN_MEMORY = 5, "a run on GPUs chooses its micro-batches, gradient checkpointing and ZeRO stage"
    RARE_EVALUATIONS = 6, "with checkers, the more prompts are held out, the less often RAFT evaluates"
    ROPE_BATCHES = 6, "with LongRoPE, no batch has rows from both sides of the original context"
    CONTINUED_REWARD_MODELS = 6, "raft reward reads a reward model that it starts from as scoring does"
    BOUNDED_STEPS = 7, "the step control takes neither rounding nor a low temperature for a justified step"
    RANKED_CUT_OFF = 7, "responses that were cut off are kept if discarding them would undo the ranking"
    ANSWERS_FIRST = 8, "a response that was cut off in its thoughts gives way to any other, whatever its reward"
    USABLE_BEST = 8, "best/ is never a model that the comparison calls worse"
    OWN_SAMPLES = 9, "raft sft knows a model's own samples after it has been moved or merged"
    STUCK_RESPONSES = 9, "responses that are stuck on one symbol or word keep a model out of best/"
    FIXED_BUDGET = 9, "the anchor's budget follows the lengths of the initial model, and not each response's own"
    PATIENT_SEARCH = 11, "a first step within the limit does not end the search for a rate, which an anchor caps"
    COMMON_TEXT = 11, "the second try compares prompts without their common text, whose words still count elsewhere"
    UNLIKE_PROMPTS = 11, "a run has the second try even if its prompts hardly resemble each other"
    NAMED_ENDPOINTS = 11, "an endpoint is named after its model, and not after the value of its last option"
    WRITTEN_FIRST = 11, "a correct response that the user has written ranks above the samples, also as an example"
    DECLARED_ALGORITHMS = 11, "RAFT under another name has the second try"

    def applies(self, version: int | None = None) -> bool:
        """Whether a format has this rule; by default, the format that is being followed."""
        return bool((version or _FORMAT.get()) >= self.value[0])


def rules() -> int:
    """Return the format whose rules apply now."""
    return _FORMAT.get()


@contextmanager
def following(version: int) -> Iterator[None]:
    """Apply the rules of a format within this context."""
    token = _FORMAT.set(version)
    try:
        yield
    finally:
        _FORMAT.reset(token)
