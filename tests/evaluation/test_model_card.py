"""Model cards: metadata that the hub accepts, and figures from the run's own files."""

from pathlib import Path
from typing import Any

import pytest
from huggingface_hub import ModelCard

from raft.core import text_files
from raft.evaluation.model_card import published_base, write_card
from raft.evaluation.onpolicy_summary import summarize
from raft.runs.files import write_json
from tests.evaluation.test_alignment import write_run

BASE = "---\nlicense: apache-2.0\nbase_model: HuggingFaceTB/SmolLM2-135M-Instruct\n---\n# A copy\n"


def finished_run(run: Path, **groups: Any) -> Path:
    """Write a run of raft align from 0.5 to 1.5 at its end, with 9.5 at its best, and without weights."""
    base = run.parent / "base"
    base.mkdir(parents=True, exist_ok=True)
    (base / "README.md").write_text(BASE)
    progress = write_run(run, 12 * [0.5], 12 * [1.5])
    config = {
        "model": {"model_name_or_path": str(base)},
        "raft": {"num_raft_iteration": 3, "dataset_path": f"{run}/secret/prompts.jsonl,trl-lib/tldr:plain"},
        "algorithm": {"algorithm": "grpo"},
        "reward": {"reward": ["rule:length,max=99"], "reward_model_or_path": "unused"},
        "held_out": {"group_by": None},
        **groups,
    }
    write_json(run / "config.yaml", config)
    arguments = ["align", "--dataset_path", f"{run}/secret/prompts.jsonl"]
    write_json(run / "environment.json", {"arguments": arguments, "packages": {"torch": "2.13", "vllm": None}})
    write_json(run / "summary.json", summarize(run, progress))
    (run / "plots").mkdir()
    (run / "plots/reward.png").write_bytes(b"a curve")
    for name in ("final", "best"):
        (run / name).mkdir()
        (run / name / "config.json").write_text("{}")
    return run


@pytest.fixture
def run(tmp_path: Path) -> Path:
    return finished_run(tmp_path / "run")


def test_the_card_has_metadata_figures_and_settings(run: Path) -> None:
    card = ModelCard.load(write_card(run))
    assert card.data.to_dict() == {
        "base_model": "HuggingFaceTB/SmolLM2-135M-Instruct",
        "datasets": ["trl-lib/tldr"],
        "library_name": "transformers",
        "license": "apache-2.0",
        "pipeline_tag": "text-generation",
        "tags": ["raft", "grpo"],
    }
    assert "mean reward 0.500 1.500 +1.000 all alike better" in " ".join(card.text.split())
    assert "Its reward: rule:length." in card.text
    assert 'pipeline("text-generation", "run/final", ' in card.text
    assert "```yaml\nalgorithm: grpo\nnum_raft_iteration: 3\n```" in card.text
    assert "secret" not in card.text
    assert str(run) not in card.text  # cards are published
    assert (run / "final/reward.png").read_bytes() == b"a curve"


def test_equal_runs_have_equal_cards(tmp_path: Path) -> None:
    """However long they took, wherever they are, and whether or not they were interrupted."""
    cards = []
    for name, seconds, start in (("one", 1.0, ()), ("other", 99.0, ("--resume", "auto", "--overwrite-output-dir"))):
        run = finished_run(tmp_path / name / "run", model={"model_name_or_path": "owner/base"})
        arguments = ["align", "--output_dir", str(run), "--seed", "1", *start, "--dataset_path=/home/me/data/a.jsonl"]
        write_json(run / "environment.json", {"arguments": arguments, "packages": {"torch": "2.13"}})
        summary = text_files.read_json_object(run / "summary.json")
        write_json(run / "summary.json", summary | {"seconds": {"sampling": seconds, "total": seconds}})
        cards.append(write_card(run).read_text())
    assert cards[0] == cards[1]
    assert 'pipeline("text-generation", "run/final", ' in cards[0]


@pytest.mark.parametrize(("caller", "name"), [("me/work", "models/run/final"), ("", "run/final")])
def test_a_card_has_the_paths_of_a_scripts_caller_but_not_the_home_folder(caller, name, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "me"))
    monkeypatch.setenv("RAFT_CALLER_DIR", str(tmp_path / caller))
    run = finished_run(tmp_path / "me/work/models/run")
    assert f'pipeline("text-generation", "{name}", ' in write_card(run).read_text()


def test_a_card_names_only_the_kinds_of_rewards(tmp_path: Path) -> None:
    judge = 'secret=llm:http://secret.test/v1,model=secret,extra_body={"a": "secret"}'
    rewards = [judge, "http://host.test/secret", "secret.py:f", "rule:regex,pattern=secret", "/secret/rm", "owner/rm"]
    text = write_card(finished_run(tmp_path / "run", reward={"reward": rewards})).read_text()
    assert "an LLM judge, a remote scorer, a Python function, rule:regex, a local reward model, owner/rm." in text
    assert "secret" not in text


def test_a_card_omits_the_notes_that_quote_a_text(run: Path) -> None:
    notes = ["That is optimistic.", "The phrase 'secret' spreads.", "This verdict lacks its judge: no secret answers."]
    verdict = {"outcome": "better", "use": "final", "next_step": "chat", "finding": "", "costs": [], "notes": notes}
    write_json(run / "summary.json", text_files.read_json_object(run / "summary.json") | {"verdict": verdict})
    assert "**Verdict: better.** That is optimistic.\n" in write_card(run).read_text()


def test_edits_survive_a_new_card(run: Path) -> None:
    card = write_card(run)
    card.write_text(card.read_text() + "Only for research.\n")
    assert write_card(run).read_text().endswith("-->\nOnly for research.\n")
    assert not [*card.parent.glob("README.*.md")]
    card.write_text(edited := card.read_text().replace("apache-2.0", "mit"))
    write_card(run)
    assert [copy.read_text() for copy in card.parent.glob("README.earlier-*.md")] == [edited]


def test_the_card_of_the_best_policy_has_its_own_figures(run: Path) -> None:
    text = write_card(run, "best").read_text()
    assert "This is iteration 2 of 3." in text
    assert "mean reward 0.500 9.000" in " ".join(text.split())


@pytest.mark.parametrize(("tags", "named"), [("", "HuggingFaceTB/SmolLM2-135M-Instruct"), ("tags: [raft]\n", None)])
def test_an_adapter_names_a_published_base_only_if_its_own_is_a_copy(run, tags, named):
    (run.parent / "base/README.md").write_text(BASE.replace("license", f"{tags}license"))
    (run / "final/adapter_config.json").write_text("{}")
    data = ModelCard.load(write_card(run)).data
    assert (data.base_model, data.license) == (named, "apache-2.0")


def test_an_adapter_for_a_model_of_the_hub(tmp_path: Path) -> None:
    base, system = {"model_name_or_path": "owner/base"}, {"system": 'Say "no".'}
    run = finished_run(tmp_path / "run", model=base, sampling=system)
    (run / "final/adapter_config.json").write_text("{}")
    (run / "final/chat_template.jinja").touch()
    card = ModelCard.load(write_card(run))
    assert (card.data.library_name, card.data.base_model, card.data.license) == ("peft", "owner/base", None)
    assert "A LoRA adapter for owner/base, trained with grpo." in card.text
    assert r'{"role": "system", "content": "Say \"no\"."},  # as in training' in card.text


def test_texts_in_the_example_stay_text(tmp_path: Path) -> None:
    """The run is of an earlier release: only its config.yaml has the prompt template."""
    run = finished_run(tmp_path / "run", reading={"prompt_template": "{q}\n```"})
    (run / "final/chat_template.jinja").touch()
    text = write_card(run).read_text()
    assert r'prompt = (row["q"] + "\n\x60\x60\x60").strip()' in text


@pytest.mark.parametrize("text", ["", "# no metadata", "---\n[\n---\n", "---\n- a\n---\n", "---\nlicense: [x]\n---\n"])
def test_any_card_of_a_base_model_is_accepted(tmp_path: Path, text: str) -> None:
    (tmp_path / "README.md").write_text(text)
    assert published_base(str(tmp_path)) == {}


def test_the_card_of_a_recommended_best_model_omits_the_findings_on_the_last_one(run: Path) -> None:
    notes = ["best/ has a held-out reward of 9.000.", "The perplexity is 3.94 times what it was."]
    verdict = {"outcome": "better", "use": "best", "next_step": "chat", "finding": "It fell to 2.033.", "notes": notes}
    write_json(
        run / "summary.json", text_files.read_json_object(run / "summary.json") | {"verdict": verdict | {"costs": []}}
    )
    best, final = (write_card(run, name).read_text() for name in ("best", "final"))
    assert f"This is the model to use, and not the run's last one. {notes[0]}\n" in best
    assert "2.033" in final
