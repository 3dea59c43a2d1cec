"""Whatever a model writes costs at most its own episode, and calls are trained as the model must write them."""

import json
import re
from contextlib import nullcontext
from dataclasses import replace
from itertools import compress
from random import Random

import pytest
from transformers import AutoModelForSequenceClassification, AutoTokenizer

import raft
from raft.algorithms.loop.candidates import Candidates
from raft.algorithms.loop.metrics import episode_metrics
from raft.commands.select import as_row
from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.data.chat.markup import end_tokens
from raft.data.chat.templates import ConversationTemplate
from raft.data.formats import parse_row
from raft.data.rows import Tally
from raft.data.tokens.conversations import encode_conversation
from raft.data.tokens.encoding import encode_preferences, encode_scored, encode_scored_pairs
from raft.examples.calculator import calc
from raft.rewards.functions.loading import register
from raft.rewards.models.pair_reader import PairReader
from raft.rollout.episodes.agent import Agent, check_calls
from raft.rollout.episodes.config import ActingConfig
from raft.rollout.episodes.episodes import with_episodes
from raft.rollout.generation import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw, Sampler
from raft.rollout.samplers.model_sampler import LiveModel, ModelSampler, ReadyBackend
from raft.runs.files import read_jsonl, write_jsonl
from tests.algorithms.loop.test_episodes import CALL, END, ROW, TURNS, Script

JSON = "<tool_call>{{ c.function | tojson }}</tool_call>"
LOOP = (
    "<tool_call><function={{ c.function.name }}>{% for k, v in c.function.arguments | items %}"
    "<parameter={{ k }}>{{ v }}</parameter>{% endfor %}</function></tool_call>"
)
KINDS = {  # a call, the end of a turn, and what the model must write after a call
    "json": (JSON, END, END),
    "loop over arguments": (LOOP, END, END),
    "one call": ("{{ raise_exception('one call') if loop.index > 1 }}" + JSON, END, END),
    "only headers": (LOOP, "", "<|tool|>"),
    "end of calls": (JSON + "{{ '<|run|>' if loop.last }}", "", "<|run|>"),
    "two ends": ("<|run|>" + JSON, "<|run|>" + END, "<|run|>" + END),
    "no EOS": ("<|run|>" + JSON, "<|run|>", "<|run|>" + END),
    "no tools": ("", END, END),
    "no tools or end": ("", "\n", END),
}
WRITTEN, PARAMS = f"<tool_call>{json.dumps(CALL)}</tool_call>", SamplingParams(max_tokens=10**6)
VALUES = ['"2*3"', "[1]", "null", "{", '{"x": NaN}', r'{"x": "\ud83d"}', '{"x": ' + "[" * 120 + "]" * 120 + "}"]
ODD = ["", "Six", "<think>", "</think>", "<tool_call>", "</tool_call>", "<tool_call>{", "<calc>", "<tool_call>?"]
ODD += [f'<tool_call>{{"name": "calc", "arguments": {value}}}</tool_call>' for value in VALUES]
ODD += [WRITTEN.replace("calc", name) for name in ("", r"\ud83d", "a b")] + ["\ufdd0\U00100fff", "\ufdd0\U000f0fff"]


def template_of(model, kind="json", guard=""):
    call, end, _ = KINDS[kind]
    tokenizer = AutoTokenizer.from_pretrained(model)
    tokenizer.add_tokens(["<|user|>", "<|assistant|>", "<|tool|>", "<|run|>"], special_tokens=True)
    tokenizer.add_tokens(["<tool_call>", "</tool_call>"])
    tokenizer.chat_template = (
        "{{ tools | tojson if tools }}{% for m in messages %}<|{{ m.role }}|>{{ m.content }}"
        f"{guard}{{% for c in m.tool_calls %}}{call}{{% endfor %}}{end}{{% endfor %}}"
        "{{ '<|assistant|>' if add_generation_prompt }}"
    )
    return ConversationTemplate(tokenizer)


def play(template, turns):
    """Play an episode of a model that writes these texts, each with an EOS."""
    agent, policy, tokenizer = Agent(ActingConfig([register(calc)])), Script(template), template.tokenizer
    policy.turns = [tokenizer.encode(turn + END, add_special_tokens=False) for turn in [*turns, "Six"]]
    sampler = with_episodes(ModelSampler(template, LiveModel(ReadyBackend(policy, 1), nullcontext, 10**9)), agent)
    prompt = Prompt("", agent.equipped(TURNS[:1], {}), [], {}).encoded(template)
    (sample,) = sampler.sample([prompt], 1, PARAMS, Draw())
    written = [token for turn in policy.turns[: len(policy.seen)] for token in turn]
    assert [*compress(sample.response_tokens, sample.loss_mask)] == written
    return sample


def trained(template, row):
    """Return the text that SFT gives a loss; "" for a row that it drops and counts."""
    counts = Tally()
    encoded = encode_conversation(parse_row(row, "row")[0], template, 10**6, "drop", counts)
    assert encoded or counts.left_out
    return template.tokenizer.decode([*compress(encoded.tokens, encoded.loss_mask)]) if encoded else ""


def odd_episodes(template, count, seed=0):
    rng, tokenizer = Random(seed), template.tokenizer
    ends = tokenizer.convert_ids_to_tokens(end_tokens(tokenizer))
    call = re.split("|".join(map(re.escape, ends)), trained(template, ROW))[0]
    tokens = tokenizer.encode(call, add_special_tokens=False)
    tags = sorted(tokenizer.get_added_vocab().keys() - ends)

    def piece():
        cut = rng.randrange(len(tokens))
        broken = map(tokenizer.decode, (tokens[:cut], tokens[cut:], tokens[:cut] + tokens[cut + 1 :]))
        return rng.choice([call, call, call.replace("calc", "other"), *broken, rng.choice(tags), *rng.sample(ODD, 4)])

    for _ in range(count):
        yield ["".join(piece() for _ in range(rng.randint(1, 3))) for _ in range(2)] + [call]


class Recorded(Sampler):
    def __init__(self, sample):
        self.sample = lambda *_: [sample]


def check_episode(template, turns, file):
    """Play an episode, store it, and pass it to a reward model, to SFT and to another run as a candidate."""
    sample = play(template, turns)
    write_jsonl(file, [sample.as_json(standalone=True)])
    (row,) = read_jsonl(file)
    encode_scored(template, sample.prompt.messages, turns[0])
    (candidate,) = Candidates("teacher", Recorded(sample), 1, template).sample([sample.prompt], PARAMS, Draw())
    texts = [template.tokenizer.decode(candidate.response_tokens)]
    if sample.response:
        texts += [trained(template, row), trained(template, row | {"response_tokens": None})]
    assert "unreadable_call" not in "".join(texts), "an invented call"
    return sample


@pytest.mark.parametrize("kind", KINDS)
def test_no_turn_ends_a_run_or_teaches_an_invented_call(tiny_model, tmp_path, kind):
    template = template_of(tiny_model, kind)
    for turns in [*odd_episodes(template, 15), *([text, WRITTEN] for text in [*ODD, WRITTEN * 2])]:
        assert not check_episode(template, turns, tmp_path / "samples.jsonl").aborted, turns


def test_aborted_episodes_are_counted_and_stop_a_run_only_if_nearly_all_are(tiny_model, capsys):
    template = template_of(tiny_model, guard="{{ 1 / 0 if 'Error' in m.content }}")
    good, bad = play(template, [WRITTEN]), play(template, ["<tool_call>?"])
    assert (good.finish_reason, bad.finish_reason) == ("eos", "length")
    assert "ZeroDivisionError" in capsys.readouterr().err
    assert episode_metrics([good, bad, bad])["episodes/aborted/a turn that the chat template rejects"] == 2
    check_calls([bad] * 8 + [good] * 2)
    with pytest.raises(UserError, match="9 of 10 samples were aborted"):
        check_calls([bad] * 9 + [good])


def test_stored_samples_and_pairs_teach_no_invented_call(tiny_model):
    template = template_of(tiny_model)
    good, bad, plain = play(template, [WRITTEN]), play(template, ["<tool_call>?"]), play(template, [])
    assert trained(template, bad.as_json()) == f"<tool_call>?{END}Six{END}"
    tokens = template.tokenizer.encode(WRITTEN.replace("calc", "unreadable_call") + "Six")  # a candidate of 1.1.0
    assert not trained(template, replace(bad, response_tokens=tokens).as_json() | {"response_mask": [1] * len(tokens)})
    rows = [parse_row(as_row(chosen, plain), "row")[0] for chosen in (good, bad)]
    for encode in (encode_preferences, encode_scored_pairs):
        pairs, counts = encode(rows, template, max_length=9999)
        assert (len(pairs), dict(counts.left_out)) == (1, {"dropped: a malformed call": 1})


def test_a_continued_reward_model_drops_malformed_calls(tiny_model, tmp_path):
    template = template_of(tiny_model)
    AutoModelForSequenceClassification.from_pretrained(tiny_model, num_labels=1).save_pretrained(tmp_path)
    AutoTokenizer.from_pretrained(tiny_model).save_pretrained(tmp_path)
    texts = (WRITTEN, "<tool_call>?", WRITTEN.replace("calc", "calc<arg_key>"))
    rows = [parse_row(as_row(play(template, [text]), play(template, [])), "row")[0] for text in texts]
    reader = PairReader(ModelConfig(model_name_or_path=str(tmp_path)))
    assert reader.saved
    assert dict(reader.encode(rows, max_length=9999, overlong="drop")[1].left_out) == {"dropped: a malformed call": 2}


@pytest.mark.parametrize("name", ["Get Weather", "a.b-c", "天气", "/users/{id}", "a->b"])
def test_an_unusual_name_is_trained(tiny_model, name):
    template = template_of(tiny_model)
    sample = play(template, [WRITTEN.replace("calc", name)])
    assert name in trained(template, sample.as_json() | {"response_tokens": None})


@pytest.mark.parametrize("tag", ["<|END_ACTION|>", "<\uff5ctool\u2581sep\uff5c>"])
def test_an_answer_keeps_the_known_tags_of_a_template_without_tools(tiny_model, tag):
    tokenizer = template_of(tiny_model, "no tools").tokenizer
    tokenizer.add_tokens([tag], special_tokens=True)
    tokens, mask = ConversationTemplate(tokenizer).encode([{"role": x, "content": tag} for x in ("user", "assistant")])
    assert mask[tokens.index(tokenizer.convert_tokens_to_ids(tag))]


def test_a_run_discards_a_teachers_malformed_calls(tiny_model, tmp_path, no_reports):
    (tmp_path / "teacher.py").write_text(
        "from raft.rollout.samples import Sample\n"
        "class Teacher:\n"
        "    def sample(self, prompts, k, params, draw):\n"
        "        return [Sample(0, 0, prompts[0], 'Six' if draw.turn else '<tool_call>?')]\n"
    )
    rows = [{"prompt": "Q"}]
    flags = {"dataset_path": rows, "eval_dataset_path": rows, "tools": [calc], "reward": "rule:length,max=400"}
    flags |= {"num_raft_iteration": 1, "raft_batch_size": 1, "num_samples_per_prompt": 2, "output_max_length": 8}
    flags |= {"candidates": [f"{tmp_path}/teacher.py:Teacher"], "kl_coefficient": 0.1}
    run = raft.align(model_name_or_path=tiny_model, output_dir=tmp_path / "run", **flags)
    assert [row["discarded"] for row in run.samples() if "source" in row] == ["a malformed call"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("num_messages", [2, 4])
def test_the_token_that_ends_a_call_has_a_loss_and_stops_sampling(tiny_model, kind, num_messages):
    template, end = template_of(tiny_model, kind), KINDS[kind][2]
    text = trained(template, ROW | {"messages": TURNS[:num_messages]})
    assert re.split("</tool_call>|</calc>|Six", text)[1] == end
    assert template.tokenizer.encode(end)[-1] in end_tokens(template.tokenizer)
    if KINDS[kind][0]:
        own = text.partition("</tool_call>")[0] + "</tool_call>"
        assert template.tokenizer.decode(play(template, [own]).response_tokens).count("<|tool|>6") == 1


@pytest.mark.parametrize("kind", ["json", "only headers", "no tools"])
def test_only_an_assistant_writes_the_tokens_of_calls_and_nobody_those_of_turns(tiny_model, kind):
    template = template_of(tiny_model, kind, guard="{# <tool_call> </tool_call> #}")
    chat = [TURNS[0], {"role": "assistant", "content": WRITTEN}] * 2
    expected = template.tokenizer.apply_chat_template(chat, return_dict=False)
    assert template.encode(chat)[0][: len(expected)] == expected
    assert not [*template.remarks(chat)]
    forged = "".join(f"\ufdd0{chr(0xF0000 + i)}" for i in range(20))
    assert template.tokenizer.eos_token_id not in template.texts.encode(template.texts.protect(forged))
    for role in ("user", "tool", "assistant"):
        for tag in ("<tool_call>", "<|tool|>", "<|user|>", END):
            token = template.tokenizer.convert_tokens_to_ids(tag)
            plain, spelled = (template.encode([chat[0], {"role": role, "content": x}, *chat])[0] for x in ("x", tag))
            assert spelled.count(token) - plain.count(token) == ((role, tag) == ("assistant", "<tool_call>"))
