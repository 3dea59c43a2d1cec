"""`raft compare RUN llm:...`, and the Modelfile of an export."""

import json
import re
import shlex
import shutil
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from transformers import AutoTokenizer

from raft.cli.main import main
from raft.data.chat.jinja_template import with_defaults
from raft.data.chat.markup import record_sampling
from raft.models.serving import layout_of, write_modelfile
from raft.runs.files import read_jsonl, write_jsonl
from tests.conftest import skip_curves
from tests.other_programs.test_services import server  # noqa: F401

NUM = 40
HALF = "--num_rows 20"  # enough for a finding; the run has gained on 12 of them


@pytest.fixture(autouse=True)
def far(server, made_once, tiny_model, tmp_path, monkeypatch):  # noqa: F811
    """A run that has answered 8 of 40 prompts rightly before training and 32 after it, and a server with its model."""

    def train(folder):
        folder.mkdir(parents=True, exist_ok=True)
        with pytest.MonkeyPatch.context() as patch:
            skip_curves(patch)
            patch.chdir(folder)
            write_jsonl(Path("rows.jsonl"), ({"prompt": f"Q{i}", "answer": "good " * 50} for i in range(NUM)))
            Path("own.py").write_text(
                "def good(responses, answer): return [r == a[:4] for r, a in zip(responses, answer)]"
            )
            line = f"align --model_name_or_path {tiny_model} --dataset_path rows.jsonl --eval_dataset_path rows.jsonl "
            line += (
                "--reward own.py:good --num_raft_iteration 1 --raft_batch_size 1 --output_max_length 3 --stop '#\n' "
            )
            assert main(shlex.split(f"{line} --system Brief --eval_temperature 0.25 --output_dir run")) == 0
            for file, count in (("0000", 8), ("0001", 32)):
                rows = read_jsonl(path := Path(f"run/held_out/{file}.jsonl"))
                answers = [("good", 1) if i < count else ("bad", 0) for i in range(NUM)]
                known = [
                    {"response": x, "reward": n, "scores": {"good": n}, "finish_reason": "eos"} for x, n in answers
                ]
                write_jsonl(path, (row | one | {"as_sampled": None} for row, one in zip(rows, known, strict=True)))

    shutil.copytree(made_once("served", train), tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    tokenizer = AutoTokenizer.from_pretrained("run/final")
    server.write = partial(tokenizer.apply_chat_template, tokenize=False, add_generation_prompt=True)
    server.settings = {}
    server.say, server.shows = (lambda i: ("good" if i < 20 else "bad", "stop")), True

    def answer(body):
        prompt = server.write(body["messages"], **server.settings | body.get("chat_template_kwargs", {}))
        if "seed" not in body:
            return (200, {"prompt": prompt}, {}) if server.shows else (404, {}, {})
        text, reason = server.say(int(body["messages"][-1]["content"][1:]))
        usage = {"prompt_tokens": len(tokenizer(prompt, add_special_tokens=False).input_ids)}
        return 200, {"choices": [{"message": {"content": text}, "finish_reason": reason}], "usage": usage}, {}

    server.answer = answer
    return server


def compare(far, flags="", run="run", option=""):
    assert main(shlex.split(f"compare {run} 'llm:{far.url}/v1,model=far{option}' --output_file a.json {flags}")) == 0
    (served,) = json.loads(Path("a.json").read_text())["served"].values()
    return served


@pytest.mark.parametrize("run", ["run", "run/final"])
def test_the_share_of_the_gain_with_the_runs_prompts_and_reward_and_the_servers_defaults(far, run, capsys):
    Path("run/final/model.safetensors").write_bytes(b"")  # it is not read
    result = compare(far, run=run)
    assert (result["gain_kept"]["share"], result["findings"]) == ((20 - 8) / (32 - 8), [])
    assert result["gain_kept"]["ci95"] == pytest.approx([0.3, 0.7], abs=0.02)  # 12 of 24: 0.5 +- 1.96 * sqrt(.25 / 24)
    printed = capsys.readouterr().out
    assert "far keeps 50% of the gain (95% interval " in printed
    assert "measurably less than the trained model" in printed
    request = far.seen[-1][1]
    assert (request["max_tokens"], request["messages"][0]["content"]) == (3, "Brief")
    assert request.keys() == {"model", "messages", "max_tokens", "seed"}


@pytest.mark.parametrize(("field", "default", "own"), [("temperature", 1, 0.25), ("min_p", 0.05, 0)])
def test_a_servers_own_decoding_is_measured_and_named(far, field, default, own):
    far.say = lambda i: ("good" if far.seen[-1][1].get(field, default) == own else "bad", "stop")
    result = compare(far, f"{HALF} --reward_requests 1")
    assert result["gain_kept"]["share"] < 0
    assert "its default decoding differs from the run's" in result["findings"][0]
    assert f"{field} {own}" in result["findings"][0]
    flags, option = ("--temperature 0.25", "") if field == "temperature" else ("", ',extra_body={"min_p":0}')
    result = compare(far, f"{HALF} --reward_requests 1 {flags}", option=option)
    assert (result["gain_kept"]["share"], result["findings"]) == (1, [])


def test_a_run_on_rows_in_memory_is_checked_on_its_recorded_prompts(far, capsys):
    config, first = Path("run/config.yaml"), Path("run/held_out/0000.jsonl")
    config.write_text(re.sub(r"(\w*dataset_path): \S*rows.jsonl", r"\1: python:\1", config.read_text()))
    write_jsonl(first, [row | {"columns": {"answer": "good"}} for row in read_jsonl(first)])
    Path("rows.jsonl").unlink()
    assert compare(far)["gain_kept"]["share"] == 0.5
    assert "had its rows in memory" in capsys.readouterr().err


def test_a_server_that_ignores_the_seed_has_no_other_decoding(far):
    far.say = lambda i: (f"good{len(far.seen)}", "stop")
    assert compare(far, HALF)["findings"] == []


def test_a_server_that_turns_thinking_on_is_noticed_unless_the_user_sends_the_setting(far):
    off = '{"enable_thinking": false}'
    file, config = Path("run/final/chat_template.jinja"), Path("run/config.yaml")
    file.write_text(with_defaults(file.read_text() + "{{ 'Now' if enable_thinking is false }}", json.loads(off)))
    config.write_text(config.read_text().replace("chat_template_kwargs: null", f"chat_template_kwargs: '{off}'"))
    assert off in config.read_text()
    far.write = partial(far.write, chat_template=file.read_text())
    assert compare(far, HALF)["findings"] == []
    far.settings = {"enable_thinking": True}  # as llama-server
    (finding,) = compare(far, HALF)["findings"]
    assert "--reasoning off" in finding
    assert compare(far, f"{HALF} --chat_template_kwargs '{off}'")["findings"] == []


def test_a_small_loss_is_called_chance(far):
    far.say = lambda i: ("good" if i < 30 else "bad", "stop")
    assert compare(far)["verdict"].endswith("The interval includes 100%, so the difference may be chance.")


def test_another_reward_scores_all_three_and_other_sampling_is_named(far, capsys):
    assert compare(far, "--reward rule:length,max=3 --temperature 0")["gain_kept"]["share"] is None
    printed = capsys.readouterr()
    assert "no significant gain" in printed.out
    assert "another --temperature" in printed.err


@pytest.mark.parametrize(("shows", "finding"), [(True, "where training had"), (False, "tokens in a prompt that had")])
def test_another_template_is_noticed(far, shows, finding):
    write, far.shows = far.write, shows
    far.write = lambda messages: write(messages[1:])
    assert finding in compare(far, HALF)["findings"][0]


@pytest.mark.parametrize(
    ("say", "finding"),
    [
        (("good#\nmore", "length"), "does not stop at the stop strings of training: 40 of 40"),
        (("good<|im_end|>more", "stop"), "40 of 40 responses contain '<|im_end|>'"),
        (("good and more", "length"), "40 of its 40 responses reach the length limit"),
        (("go", "stop"), "32 of 40 responses end within"),
    ],
)
def test_other_stop_tokens_are_noticed(far, say, finding):
    far.say = lambda i: say
    (found,) = compare(far)["findings"]
    assert finding in found


def test_changed_data_is_refused(far, capsys):
    write_jsonl(Path("rows.jsonl"), [{"prompt": "Other", "answer": "a"}])
    assert main(["compare", "run", f"llm:{far.url},model=far"]) == 2
    assert "this prompt is no longer in rows.jsonl" in capsys.readouterr().err


def test_an_export_has_its_system_message_and_stop_strings_for_ollama():
    text = Path("run/final/Modelfile").read_text()
    assert 'SYSTEM """Brief"""\n' in text
    assert "\nPARSER passthrough\n" in text, "or Ollama 0.30 prefers the template in the GGUF"
    assert 'PARAMETER stop """<|im_end|>"""\nPARAMETER stop """#\n"""\n' in text


def test_a_system_message_that_cannot_be_quoted_stands_in_the_template(tmp_path):
    tokenizer = AutoTokenizer.from_pretrained("run/final")
    record_sampling(tokenizer, system='a"""\nPARAMETER x\xa0')
    settings = SimpleNamespace(eos_token_id=None, model_type="gpt_oss")
    write_modelfile(SimpleNamespace(config=settings, generation_config=settings), tokenizer, tmp_path)
    text = Path("Modelfile").read_text()
    assert "PARSER" not in text, "Ollama has its own for this type of model"
    assert r"a\x22\x22\x22\nPARAMETER x\U000000a0" in text
    assert (text.count('"""'), "SYSTEM" in text) == (2, False)


def test_a_template_that_numbers_its_turns_is_not_translated():
    tokenizer = AutoTokenizer.from_pretrained("run/final")
    assert layout_of(tokenizer)
    tokenizer.chat_template = "{% for m in messages %}[{{ loop.index }}]{{ m.content }}{% endfor %}"
    assert layout_of(tokenizer) is None
