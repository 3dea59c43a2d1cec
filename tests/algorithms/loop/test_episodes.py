"""Tools in data and in rollouts, environments and replies."""

import io
import json
import threading
from contextlib import nullcontext
from pathlib import Path

import pytest
from transformers import AutoTokenizer

import raft
from raft.cli.main import main
from raft.core.errors import UserError
from raft.data.chat.templates import ConversationTemplate
from raft.data.formats import parse_row
from raft.data.loading import load_rows
from raft.data.tokens.encoding import encode_preferences, encode_rows, encode_scored_pairs
from raft.examples.calculator import calc
from raft.rewards.functions.loading import register
from raft.rollout.decoding.native_backend import Backend
from raft.rollout.episodes.agent import Agent
from raft.rollout.episodes.config import ActingConfig, schemas_for
from raft.rollout.episodes.episodes import with_episodes
from raft.rollout.generation import GeneratedResponse, SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw
from raft.rollout.samplers.model_sampler import LiveModel, ModelSampler, ReadyBackend
from raft.runs.files import read_jsonl, write_jsonl
from tests import families
from tests.algorithms.test_policy_gradient import LEAN

END, CALL, SCHEMAS = "<|im_end|>", {"name": "calc", "arguments": {"expression": "2*3"}}, schemas_for({"calc": calc})
TURNS = [
    {"role": "user", "content": "Q"},
    {"role": "assistant", "tool_calls": [{"function": CALL | {"arguments": '{"expression": "2*3"}'}}]},
    {"role": "tool", "content": "6"},
    {"role": "assistant", "content": "Six"},
]
ROW = {"messages": TURNS, "tools": [{"type": "function", "function": SCHEMAS[0]}]}
WRITTEN_CALL = f"<tool_call>\n{json.dumps(CALL)}\n</tool_call>"  # in a template without tools
SYNTAXES = {  # the template of a call, and what it writes
    "tags": (None, WRITTEN_CALL),
    "json": ("[use]{{ c.function | tojson }}[/use]", f"[use]{json.dumps(CALL)}[/use]"),
    "xml": (
        "<run {{ c.function.name }}>{% for k, v in c.function.arguments.items() %}<arg {{ k }}>{{ v }}</arg>"
        "{% endfor %}</run>",
        "<run calc><arg expression>2*3</arg></run>",
    ),
}


def template_of(model, syntax="tags", opened=""):
    tokenizer = AutoTokenizer.from_pretrained(model)
    if call := SYNTAXES[syntax][0]:
        tokenizer.chat_template = (
            "{{ tools | tojson if tools }}{% for m in messages %}<|im_start|>{{ m.role }}:{{ m.content }}"
            f"{{% for c in m.tool_calls %}}{call}{{% endfor %}}{END}{{% endfor %}}"
            f"{{% if add_generation_prompt %}}<|im_start|>assistant:{opened}{{% endif %}}"
        )
    return ConversationTemplate(tokenizer)


def own_text(template, tokens, mask):
    return template.tokenizer.decode([token for token, is_own in zip(tokens, mask, strict=True) if is_own])


class Script(Backend):
    """A policy that writes given turns letter by letter, which is not how the tokenizer would split them."""

    identity = ()

    def __init__(self, template, *turns):
        self.turns = [
            [t for letter in turn for t in template.texts.encode(letter)] + template.texts.encode(END) for turn in turns
        ]
        self.seen = []

    def sampling_from(self, policy):
        return policy

    def generate(self, prompts, rows, keys, sampling, on_tokens):
        turn, limit = self.turns[len(self.seen)], sampling.limit(keys[0])
        self.seen.append(prompts[0])
        return [GeneratedResponse(turn[:limit], "eos" if len(turn) <= limit else "length") for _ in rows]


def play(template, *turns, tool=calc, budget=500, count=1, **flags):
    agent, policy = Agent(ActingConfig([register(tool)], **flags)), Script(template, *turns)
    messages = agent.equipped(TURNS[:1], {})
    sampler = with_episodes(ModelSampler(template, LiveModel(ReadyBackend(policy, count), nullcontext, 10**9)), agent)
    prompt = Prompt("", messages, [], {}).encoded(template)
    return sampler.sample([prompt], count, SamplingParams(max_tokens=budget), Draw())[0], policy


@pytest.mark.parametrize(("syntax", "opened"), [("tags", ""), ("json", ""), ("xml", ""), ("json", "<think></think>")])
def test_data_and_episodes_have_the_same_text_with_a_loss_on_the_models_own(tiny_model, syntax, opened):
    template, call = template_of(tiny_model, syntax, opened), SYNTAXES[syntax][1]
    (row,) = encode_rows(parse_row(ROW, "row"), template, max_length=999).rows
    acted, policy = play(template, call, "Six")
    assert own_text(template, row.tokens, row.loss_mask) == f"{call}{END}Six{END}"
    assert own_text(template, acted.response_tokens, acted.loss_mask) == f"{call}{END}Six{END}"
    assert policy.seen[0] + acted.response_tokens == policy.seen[1] + policy.turns[1]
    assert acted.response_tokens[: len(policy.turns[0])] == policy.turns[0]
    text = template.tokenizer.decode(row.tokens)
    assert template.tokenizer.decode(policy.seen[0] + acted.response_tokens) == text
    assert "Compute an arithmetic" in text


def test_sharegpts_form_and_pairs(tiny_model):
    texts = {"human": "Q", "function_call": json.dumps(CALL), "observation": "6", "gpt": "Six"}
    shared = {"conversations": [{"from": k, "value": v} for k, v in texts.items()], "tools": json.dumps(SCHEMAS)}
    assert parse_row(shared, "row") == parse_row(ROW, "row")
    template = template_of(tiny_model, "xml")
    for end, trained in ((2, ""), (4, f"Six{END}")):
        rows = parse_row({"prompt": TURNS[:1], "chosen": TURNS[1:end], "rejected": TURNS[3:], "tools": SCHEMAS}, "row")
        chosen = encode_preferences(rows, template, max_length=999)[0][0].chosen
        assert own_text(template, chosen.tokens, chosen.loss_mask) == SYNTAXES["xml"][1] + END + trained
        assert encode_scored_pairs(rows, template, max_length=999)[0][0].chosen.tokens == chosen.tokens


@pytest.mark.parametrize(
    ("call", "result"),
    [
        ('{"name": "calc", "arguments": {"expression": "1/0"}}', "Error: ZeroDivisionError"),
        ('{"name": "eval", "arguments": {}}', "Error: LookupError (no tool eval; available: calc)"),
        ('{"name": "calc", "arguments": {oops}}', "Error: SyntaxError (the call cannot be read)"),
        ('{"name": "calc", "parameters": {"expression": "1"}}', "Error: SyntaxError (the call cannot be read)"),
    ],
)
def test_an_error_goes_back_as_the_result(tiny_model, call, result):
    acted, _ = play(template_of(tiny_model, "json"), f"[use]{call}[/use]", "Sorry")
    assert (acted.turns[1].content[: len(result)], acted.episode.num_failed_calls, acted.response) == (
        result,
        1,
        "Sorry",
    )


def test_calls_run_side_by_side_within_limits(tiny_model):
    template, barrier = template_of(tiny_model), threading.Barrier(3, timeout=20)

    def meet() -> str:
        """Wait for the others."""
        barrier.wait()
        return END

    meeting = '<tool_call>{"name": "meet", "arguments": {}}</tool_call>'
    acted, _ = play(template, meeting, "A", tool=meet, count=3)
    assert (acted.episode.num_failed_calls, acted.response_tokens.count(template.tokenizer.eos_token_id)) == (0, 3)
    assert "no result within" in play(template, meeting, "A", tool=meet, tool_timeout=0.01)[0].turns[1].content
    barrier.abort()
    acted, policy = play(template, *[WRITTEN_CALL] * 3, max_turns=2)
    assert (acted.finish_reason, len(policy.seen)) == ("length", 2)
    assert len(play(template, WRITTEN_CALL, "A" * 199, budget=160)[0].response_tokens) == 160


def test_the_calculator_does_only_arithmetic():
    assert [calc(text) for text in ("347 * 589", "-(0.1 + 0.2) * 10", "1/8")] == ["204383", "-3", "0.125"]
    for text in ("9**9", "len([])", "1+" * 200 + "1", "(1)(2)", "..."):
        with pytest.raises(ValueError, match="expected"):
            calc(text)


# ---------------------------------------------------------------- whole runs


@pytest.fixture(scope="module")
def caller(tiny_model, tmp_path_factory):
    """A folder with a tiny model that mostly calls the calculator."""
    folder = tmp_path_factory.mktemp("caller")
    chats = (
        [TURNS[0] | {"content": q}, *TURNS[1:3], TURNS[3] | {"content": a}] for q in ("Q", "QQ") for a in ("Six", "No")
    )
    write_jsonl(folder / "rows.jsonl", (ROW | {"messages": chat} for chat in chats))
    line = f"sft --model_name_or_path {tiny_model} --dataset_path {folder}/rows.jsonl --dtype fp32"
    line += f" --output_dir {folder}/sft --skip best checks report"
    assert families.run([*line.split(), "--learning_rate=0.01", "--num_train_epochs=120"], folder) == families.YES
    return folder


def flags_of(caller, out):
    data = dict.fromkeys(("dataset_path", "eval_dataset_path"), caller / "rows.jsonl")
    sizes = {"num_raft_iteration": 1, "raft_batch_size": 2, "num_samples_per_prompt": 4, "output_max_length": 150}
    return data | sizes | {"model_name_or_path": caller / "sft/final", "prompt_max_length": 320, "output_dir": out}


@pytest.mark.parametrize(
    "command", ["align --algorithm " + name for name in ("raft", "raft++", "grpo", "online-dpo")] + ["ppo"]
)
def test_every_algorithm_trains_on_the_masked_rows(caller, command, tmp_path):
    flags = [f"--{name}={value}" for name, value in flags_of(caller, tmp_path).items()]
    flags += ["--tools=raft.examples.calculator", "--reward=rule:regex,pattern=No", "--num_train_epochs=1"]
    flags += ["--kl_num_responses=2", "--num_eval_prompts=2", *LEAN.split()]
    assert families.run(command.split() + flags, caller) == families.YES
    metrics, file = (
        json.loads((tmp_path / "iterations/0001/metrics.json").read_text()),
        tmp_path / "iterations/0001/selected.jsonl",
    )
    assert metrics["episodes/calls"] > 0.5
    assert metrics["train/loss"] is not None
    assert "assistant calls calc(" in (tmp_path / "before_after.md").read_text()
    if command.endswith("raft"):
        num_own = sum(sum(row["response_mask"]) for row in read_jsonl(file))
        assert next(row for row in read_jsonl(tmp_path / "metrics.jsonl") if "step" in row)["train/weight"] == num_own
        again = encode_rows(
            load_rows(str(file), kinds={"conversation"}).rows, template_of(caller / "sft/final"), max_length=999
        )
        assert sum(row.num_targets for row in again.rows) == num_own


def test_an_environment_has_state_and_is_not_called_twice_on_resume(caller, tmp_path, no_reports):
    used, fails = [], [True]

    class Counting:
        def reset(self, start, **row):
            self.count = start
            return "Q"

        def calc(self, expression: str) -> str:
            """Compute an arithmetic expression.

            Args:
                expression: such as (2 + 3) * 4
            """
            used.append(self)
            self.count += 1
            return "6"

        def get_reward(self):
            return self.count

    def seen(environments, completions):
        return [one.count * 100 + len(turns) for one, turns in zip(environments, completions, strict=True)]

    def rule(responses):
        if fails and len(responses) > 1:
            raise UserError("not now")
        return [0] * len(responses)

    rows = [{"prompt": "Q", "environment": "a", "start": 10}]
    flags = flags_of(caller, tmp_path) | {"dataset_path": rows, "eval_dataset_path": rows, "reward": [seen, rule]}
    flags |= {"environment_factory": {"a": Counting}, "resume": "auto", "inference_batch_size_per_device": 4}
    flags["temperature"] = 0.85  # so that every call is well formed
    with pytest.raises(UserError, match="not now"):
        raft.align(**flags)
    fails.clear()
    raft.align(**flags)
    rows = [
        row
        for file in (*tmp_path.glob("held_out/*"), tmp_path / "iterations/0001/samples.jsonl")
        for row in read_jsonl(file)
    ]
    counts = [sum(turn["role"] == "tool" for turn in row["episode"]) for row in rows]
    assert len(used) == sum(counts) > 0
    for row, count in zip(rows, counts, strict=True):
        assert row["prompt"][-1]["content"] == "QQ"
        assert row["scores"] == {"seen": 100 * (10 + count) + len(row["episode"]), "rule": 0, "environment": 10 + count}


def test_chat_shows_calls_results_and_replies(caller, tmp_path, monkeypatch, capsys):
    Path(file := tmp_path / "tutor.py").write_text("def reply(messages): return 'Again' if len(messages) < 5 else None")
    monkeypatch.setattr("sys.stdin", io.StringIO("Q\n"))
    assert (
        main(
            f"chat {caller}/sft --tools raft.examples.calculator --reply {file}:reply "
            "--temperature 0 --max_new_tokens 190".split()
        )
        == 0
    )
    printed = capsys.readouterr().out
    assert printed.startswith("assistant calls calc(expression='2*3')\ntool: 6\nassistant: ")
    assert "\nuser: Again\nassistant" in printed


def test_a_reminder_after_the_conversation_and_the_id_of_an_earlier_call_are_not_the_models(tiny_model):
    tokenizer = template_of(tiny_model, "json").tokenizer
    reminder = "Choose one of the tools above. " * 5
    tokenizer.chat_template = tokenizer.chat_template.replace(
        "[/use]", "{{ ' id 7' if m != messages[-1] }}[/use]"
    ).replace("{% if add_gen", f"{reminder}{END}{{% if add_gen")
    from raft.data.chat.tool_calls import Call, with_calls, with_tools

    layout, asked = (
        ConversationTemplate(tokenizer).layout,
        with_tools([{"role": "user", "content": "Q"}], [{"name": "calc"}]),
    )
    answer = {"role": "assistant", "content": with_calls("", [Call(**CALL)])}
    assert (own := layout.markup.call_writer.write(asked, answer["content"])) == SYNTAXES["json"][1] + END
    assert layout.between_turns([*asked, answer], [{"role": "tool", "content": "6"}], own).startswith(
        "<|im_start|>tool:6"
    )
