"""The worked examples that `raft probe` finds, and the row that `raft evaluate` gives them."""

import json
import shlex
from pathlib import Path

import pytest
import yaml
from transformers import AutoConfig

import raft
from raft.cli.main import main
from raft.runs.files import read_jsonl, write_jsonl
from tests.evaluation.page_runs import data_of

CODE = """
from raft.rollout.samples import Sample

class Pupil:
    '''Solves every second prompt. With more than four examples it solves all, and with fewer none.'''

    def sample(self, prompts, k, params, draw):
        samples = []
        for i, prompt in enumerate(prompts):
            number = prompt.extra["id"]
            shown = sum(turn["role"] == "assistant" for turn in prompt.messages)
            if shown and "is_too_long" in prompt.extra:
                raise ValueError("too long")
            for j in range(k):
                word = "right" if (shown > 4 if shown else number % 2 == 0 and j % 2 == 0) else "wrong"
                reason = "length" if "is_cut" in prompt.extra and j == 7 else "eos"
                samples.append(Sample(0, i, prompt, f"{word} {number} {j}", finish_reason=reason))
        return samples

class Shy(Pupil):
    '''Without examples, it is right in one attempt of 32.'''

    def sample(self, prompts, k, params, draw):
        samples = super().sample(prompts, k, params, draw)
        is_helped = any(turn["role"] == "assistant" for turn in prompts[0].messages)
        words = ("right" if is_helped or (k > 1 and i % 32 == 0) else "wrong" for i in range(len(samples)))
        return [Sample(0, one.prompt_index, one.prompt, f"{next(words)} {i}") for i, one in enumerate(samples)]

class Slow:
    '''Without examples, it is right in one attempt of four. With them, on the rows that are easy.'''

    def sample(self, prompts, k, params, draw):
        is_helped = any(turn["role"] == "assistant" for turn in prompts[0].messages)
        return [
            Sample(0, i, prompt, f"{'right' if (prompt.extra['easy'] if is_helped else j % 4 == 1) else 'wrong'} {j}")
            for i, prompt in enumerate(prompts)
            for j in range(k)
        ]

def right(responses): return [float(text.startswith("right")) for text in responses]
def late(responses): return [float(text.split()[2]) for text in responses]
def last(responses, answer): return [float(x.split()[-1] == str(a)) for x, a in zip(responses, answer)]
def length(responses): return [float(len(text)) for text in responses]
def counted(responses):
    with open("judged", "a") as file: file.write("x" * len(responses))
    return [0.0] * len(responses)
"""
TASK = {"model_name_or_path": "own.py:Pupil", "dataset_path": "rows.jsonl", "eval_dataset_path": "test.jsonl"}
TASK |= {"reward": "own.py:right,correct=1", "system": "Be right"}


@pytest.fixture(autouse=True)
def work(talkative_model, tmp_path, monkeypatch, no_reports, rough_probes):
    monkeypatch.chdir(tmp_path)
    # Pupil stands for the policy.
    monkeypatch.setattr("raft.evaluation.probe.verdict.names_model", lambda text: not text.startswith("llm:"))
    Path("model").symlink_to(talkative_model)
    Path("own.py").write_text(CODE)
    Path("task.yaml").write_text(yaml.safe_dump(TASK))
    write_rows()
    write_jsonl(Path("test.jsonl"), ({"prompt": f"T{i}", "id": i} for i in range(12)))


def write_rows(count=80, **columns):
    rows = ({"prompt": f"Q{i}", "id": i} | {name: of(i) for name, of in columns.items()} for i in range(count))
    write_jsonl(Path("rows.jsonl"), rows)


def probe(**flags):
    return raft.probe(**TASK | {"probe_dir": "output_models/p"} | flags)["worked_examples"]


def examples(directory="output_models/p"):
    return [[turn["content"] for turn in row["messages"]] for row in read_jsonl(Path(directory, "examples.jsonl"))]


def evaluate(line):
    assert main(["evaluate", *shlex.split(line), "--output_dir", "out"]) == 0
    return json.loads(Path("out/evaluation.json").read_text())


def names(line):
    report = evaluate(line)
    return [model["name"] for model in (*report["models"], report["prompt_to_beat"]) if model]


def refusal(line, capsys):
    capsys.readouterr()
    assert evaluate(line)["prompt_to_beat"] is None
    return capsys.readouterr().err


def page():
    return data_of(Path("out/report.html").read_text())["evaluation"]


def test_the_best_set_is_written_and_becomes_the_prompt_to_beat(capsys):
    found = probe(judge="own.py:counted")
    rows = read_jsonl(Path("output_models/p/samples.jsonl"))
    asked = {row["trial"]: {one["columns"]["id"] for one in rows if one["trial"] == row["trial"]} for row in rows}
    plain = sum(number % 2 == 0 for number in asked["no_examples"]) / 16
    assert (found["num_prompts"], found["plain"], found["best"]) == (16, plain, 1)
    assert [(one["score"], one["gain"]["mean"]) for one in found["sets"][:2]] == [(0, -plain), (1, 1 - plain)]
    assert asked["no_examples"] == asked["examples_1"] == asked["examples_2"]
    assert not asked["no_examples"] & asked["main"]
    solved = [number for number in asked["main"] if number % 2 == 0]
    assert len(examples()) == min(8, len(solved))
    assert all(example in [[f"Q{i}", f"right {i} 0"] for i in solved] for example in examples())
    assert len(Path("judged").read_text()) == 128 + 128 + 16  # a held-out judge is not paid for the search
    assert "so the figure is optimistic" in capsys.readouterr().out


def test_a_task_is_not_too_hard_if_the_examples_unlock_it():
    found = raft.probe(**TASK | {"model_name_or_path": "own.py:Shy", "probe_dir": "p"})
    assert (found["verdict"]["kind"], found["verdict"]["step"]) == ("slow_start", "align")
    assert (
        found["command"] == f"raft align --config p/align.yaml --sampling_examples {found['worked_examples']['file']}"
    )
    assert "scores 1 instead of 0" in found["verdict"]["sentence"]


@pytest.mark.parametrize(("hard_every", "kind"), [(1000, "prompt_suffices"), (2, "helps")])
def test_training_is_not_promised_if_the_examples_solve_the_task(hard_every, kind):
    write_rows(easy=lambda i: (i + 1) % hard_every > 0)
    found = raft.probe(**TASK | {"model_name_or_path": "own.py:Slow", "probe_dir": "p"})
    assert (found["verdict"]["kind"], found["verdict"]["step"]) == (kind, "align")
    assert ("100% of the prompts with the worked examples, and 0%" in found["verdict"]["sentence"]) == (kind != "helps")
    assert "--sampling_examples" not in found["command"]


def test_a_probe_adds_a_row_to_the_screen_and_the_page_and_changes_no_other_result(capsys):
    write_jsonl(Path("test.jsonl"), ({"prompt": f"T{i}", "id": i, "new": "right"} for i in range(12)))
    two, alone = "own.py:Pupil column:new", "own.py:Pupil"
    declined = "--with_initial false"

    def results(flags):
        report = evaluate(f"{flags} --config task.yaml")
        models = [model | {"seconds": 0} for model in report["models"]]
        return report | {"models": models, "prompt_to_beat": None}, Path("out/responses.jsonl").read_text()

    before = {flags: results(flags) for flags in (two, alone, declined, f"{declined} --sampling_system Hint")}
    file = probe()["file"]
    assert {flags: results(flags) for flags in before} == before
    assert names(f"--config task.yaml {declined} --sampling_examples {file}") == ["Pupil", "Pupil + prompt"]
    assert not Path("out/prompt_to_beat.jsonl").exists()

    capsys.readouterr()
    rival = evaluate(f"{two} --config task.yaml")["prompt_to_beat"]
    assert (rival["accuracy"], rival["accuracy_difference"]["mean"]) == (1, 0.5)
    assert rival["help"] == {"sampling_examples": file}
    assert [(one["against"], one["difference"]) for one in rival["comparisons"]] == [("Pupil + examples", 0)]
    assert [row["model"] for row in read_jsonl(Path("out/prompt_to_beat.jsonl"))] == ["Pupil + examples"] * 12
    screen = capsys.readouterr().out
    assert "\nPupil + examples    100.0%" in screen
    assert "Against Pupil, on 12 prompts: +50.0 points" in screen
    assert page()["sentence"] in screen
    assert page()["sentence"].endswith("Pupil + examples: accuracy 100.0% against 100.0%.")
    assert [one["score"] for one in page()["models"]] == [0.5, 1, 1]

    assert evaluate(f"{alone} --config task.yaml")["prompt_to_beat"]["comparisons"] == []
    screen = capsys.readouterr().out
    assert "\nPupil + examples    100.0%" in screen
    assert page()["sentence"] in screen
    assert page()["sentence"] == "The accuracy of Pupil is 50.0% on 12 prompts."
    assert [one["name"] for one in page()["models"]] == ["Pupil + examples", "Pupil"]
    assert [one["score"] for one in page()["models"]] == [1, 0.5]

    write_jsonl(Path("test.jsonl"), [{"prompt": "T", "id": 0, "is_too_long": True}])
    assert "warning: omitting Pupil + examples: " in refusal("--config task.yaml", capsys)


def test_examples_of_another_model_or_task_are_not_used(capsys):
    probe()
    assert names("--config task.yaml") == ["Pupil", "Pupil + examples"]
    assert names("--config task.yaml --sampling_system Hint") == ["Pupil", "Pupil + prompt", "Pupil + examples"]
    assert names("--config task.yaml --sampling_examples none") == ["Pupil"]
    assert names("model --config task.yaml --output_max_length 1") == ["talkative"]
    assert "the reward differs" in refusal("--config task.yaml --reward own.py:late", capsys)
    for flags in ("--system Other", "--dataset_path other.jsonl"):
        write_jsonl(Path("other.jsonl"), [{"prompt": "O", "id": 0}])
        assert "differ from the data" in refusal(f"--config task.yaml {flags}", capsys)
    Path("output_models/p/probe.json").write_text("[]")
    assert names("--config task.yaml") == ["Pupil"]


def test_examples_with_outdated_answers_are_not_used(capsys):
    write_rows(answer=lambda i: 0, other=lambda i: "x")  # the last word of Pupil's first response is 0
    probe(reward="own.py:last,correct=1")
    write_jsonl(Path("test.jsonl"), [{"prompt": "T", "id": 0, "answer": 0, "other": "x"}])
    line = "--config task.yaml --reward own.py:last,correct=1"
    assert evaluate(line)["prompt_to_beat"]
    assert "differ from the data" in refusal(f"{line} --columns answer=other", capsys)
    Path("own.py").write_text(CODE.replace("== str(a)", "!= str(a)"))
    assert "the reward differs" in refusal(line, capsys)
    Path("own.py").write_text(CODE)
    for answer, other in (("x", 0), (0, "y")):
        write_rows(answer=lambda i, value=answer: value, other=lambda i, value=other: value)
        assert "differ from the data" in refusal(line, capsys)


def test_examples_are_never_held_out_rows(capsys):
    repeated = [{"prompt": f"Q{i}", "id": i} for i in range(0, 80, 4)]  # half of those that Pupil solves
    write_jsonl(Path("test.jsonl"), repeated)
    probe(probe_prompts=32)
    assert {int(prompt[1:]) % 4 for prompt, _ in examples()} == {2}
    assert evaluate("--config task.yaml")["prompt_to_beat"]
    write_jsonl(Path("test.jsonl"), [*repeated, {"prompt": examples()[0][0], "id": 0}])
    assert "show 1 of the held-out prompts" in refusal("--config task.yaml --num_eval_prompts 2", capsys)
    other_split = "--config task.yaml --eval_dataset_path none --validation_split_percentage 80"
    assert "of the held-out prompts" in refusal(other_split, capsys)


def test_a_graded_reward_gives_its_best_finished_responses():
    write_rows(is_cut=lambda i: True)
    probe(reward="own.py:late")
    assert {response.split()[2] for _, response in examples()} == {"6"}


def test_whole_responses_in_the_data_are_examples_and_bare_answers_are_not():
    write_rows(answer=lambda i: 1000 + i)
    assert "no finished response" in probe(reward="own.py:last,correct=1")["skipped"]
    write_rows(answer=lambda i: 1000 + i, steps=lambda i: f"We add one thousand to the number, and get {1000 + i}")
    assert {one["source"] for one in probe(reward="own.py:last,correct=1")["sets"]} == {"data"}
    assert all(response.startswith("We add") for _, response in examples())


def test_a_started_answer_is_part_of_its_example():
    write_rows(prompt=lambda i: [{"role": "user", "content": f"Q{i}"}, {"role": "assistant", "content": "So: "}])
    probe()
    assert all(response.startswith("So: right") for _, response in examples())
    assert "prefill" not in Path("output_models/p/examples.jsonl").read_text()


def test_a_later_probe_keeps_the_advised_file_and_replaces_the_latest_unless_it_reads_it(capsys):
    advised, path = Path(probe()["file"]), Path("output_models/p/examples.jsonl")
    assert f"  --sampling_examples {advised}\n" in capsys.readouterr().out
    contents = path.read_text()
    assert Path(probe(seed=1)["file"]).read_text() == path.read_text() != contents
    assert "your own" in probe(sampling_examples=str(path))["skipped"]
    assert path.exists()
    write_rows(count=12)
    assert "other training prompts" in probe()["skipped"]
    assert not path.exists()
    assert advised.read_text() == contents


def test_a_run_is_compared_with_the_examples_of_its_probe(capsys):
    task = {"model_name_or_path": "model", "dtype": "fp32", "dataset_path": "rows.jsonl", "output_dir": "runs/a"}
    task |= {"reward": "rule:exact,column=label", "template": "human_assistant", "output_max_length": 3}
    write_rows(label=lambda i: "card" if i % 4 else "fee")
    Path("task.yaml").write_text(yaml.safe_dump(task | {"validation_split_percentage": 20}))
    result = raft.probe(**task, validation_split_percentage=20, probe_prompts=10, probe_samples=4)
    assert {response for _, response in examples("runs/a_probe")} == {"card", "fee"}
    assert main([*shlex.split(result["command"])[1:], "--max_steps", "1"]) == 0
    report = json.loads(Path("runs/a/evaluation/evaluation.json").read_text())
    assert [model["name"] for model in report["models"]] == ["talkative", "a"]
    assert [(one["model"], one["against"]) for one in report["prompt_to_beat"]["comparisons"]] == [
        ("a", "talkative + examples")
    ]
    write_jsonl(Path("test.jsonl"), [{"prompt": "T", "label": "fee"}])
    assert "talkative + examples" in names("runs/a --eval_dataset_path test.jsonl")

    # The file gives the prompts that the probe tried, and --prompt_max_length does not count the examples.
    tried = read_jsonl(Path("runs/a_probe/samples.jsonl"))
    tried = [row for row in tried if row["trial"] == f"examples_{result['worked_examples']['best'] + 1}"]
    write_jsonl(Path("test.jsonl"), ({"prompt": row["prompt"], **row["columns"]} for row in tried))
    given = "--sampling_examples runs/a_probe/examples.jsonl --prompt_max_length 30"
    evaluate(f"--config task.yaml --eval_dataset_path test.jsonl --eval_temperature 0 {given}")
    helped = [row for row in read_jsonl(Path("out/responses.jsonl")) if row["model"] == "talkative + prompt"]
    assert [row["response_tokens"] for row in helped] == [row["response_tokens"] for row in tried]

    room = AutoConfig.from_pretrained("model").max_position_embeddings - 30
    Path("test.jsonl").write_text(json.dumps({"prompt": "T", "label": "fee"}))
    capsys.readouterr()
    assert len(names(f"runs/a --eval_dataset_path test.jsonl --output_max_length {room} --stop a e i ' '")) == 2
    assert f"{result['worked_examples']['file']}: --sampling_examples: a prompt" in capsys.readouterr().err


def test_a_set_is_only_as_large_as_the_context_allows():
    context = AutoConfig.from_pretrained("model").max_position_embeddings
    write_rows(count=40, label=lambda i: "fee" if i % 2 else "card")
    flags = {"model_name_or_path": "model", "reward": "rule:exact,column=label", "probe_prompts": 10, "system": None}
    flags |= {"probe_samples": 4, "template": "human_assistant", "stop": [*"aeiou "], "dtype": "fp32"}
    found = probe(**flags, output_max_length=context - 90)
    assert all(1 <= one["num_examples"] < 4 for one in found["sets"])


def test_examples_that_lose_or_lack_their_system_message_are_described_as_such(capsys):
    write_rows(system=lambda i: f"Rule {i % 2}")
    Path("own.py").write_text(CODE.replace("shown > 4 if shown", "False if shown"))
    probe()
    screen = capsys.readouterr().out
    assert "Worked examples did not beat your own prompt: " in screen
    assert "Your prompts have different system messages" in screen
