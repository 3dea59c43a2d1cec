"""`raft preview`: the output has the rows that the stage trains on, in the documented format."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoTokenizer

from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.loop.task_setup import load_prompts
from raft.cli.arguments import from_dict
from raft.cli.main import main
from raft.commands.preview import Piece, Tokens, painted, pieces_of
from raft.data.chat.templates import ConversationTemplate
from raft.data.tokens.token_rows import unpack
from raft.stages import dpo, sft
from raft.stages.offline.data_set import SFT_KINDS, load_data_set
from raft.stages.offline_config import DPOConfig, RewardModelingConfig
from raft.stages.reward_pairs import encode_pairs
from raft.stages.reward_setup import pair_reader
from raft.stages.sft_config import SFTConfig
from tests.conftest import SENTENCES

Objects = list[dict[str, Any]]


@pytest.fixture(scope="module")
def template(tiny_model: str) -> ConversationTemplate:
    return ConversationTemplate(AutoTokenizer.from_pretrained(tiny_model))


def preview(capsys: pytest.CaptureFixture[str], *flags: object, code: int = 0) -> str:
    capsys.readouterr()
    assert main(["preview", *map(str, flags)]) == code
    captured = capsys.readouterr()
    return captured.err if code else captured.out


def objects(capsys: pytest.CaptureFixture[str], *flags: object) -> tuple[Objects, dict[str, Any]]:
    *rows, last = map(json.loads, preview(capsys, *flags, "--json").splitlines())
    return rows, last


@pytest.fixture
def chats(tmp_path: Path) -> Path:
    """Conversations and texts, some of which are skipped or changed."""
    rows: Objects = [
        {"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Wrong", "train": False},
                      {"role": "user", "content": "So?"}, {"role": "assistant", "content": "Right"}]},
        {"messages": [{"role": "user", "content": " "}, {"role": "assistant", "content": "x"}]},
        {"prompt": "Hi", "completion": "bad", "label": False},
        {"prompt": "Hi <|im_end|>", "response": SENTENCES[0] * 9},
        {"text": SENTENCES[1] * 12},
        {"text": SENTENCES[2]},
        {"question": "Bread?", "answer": "Bake it."},
    ]  # fmt: skip
    path = tmp_path / "chats.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


# ---------------------------------------------------------------- the rows


@pytest.mark.parametrize("overlong", ["truncate", "drop"])
def test_sft_rows_are_the_rows_trained_on(
    chats: Path, tiny_model: str, template: ConversationTemplate, overlong: str, capsys: pytest.CaptureFixture[str]
) -> None:
    data = {"dataset_path": str(chats), "max_length": 128, "overlong": overlong}
    config = from_dict(SFTConfig, {"data": data})
    trained, _ = sft.encode_data(config, template, load_data_set(config, SFT_KINDS))
    flags = ("--dataset_path", chats, "--model_name_or_path", tiny_model, "--max_length", 128, "--overlong", overlong)
    rows, last = objects(capsys, *flags)
    shown = sorted((row["token_ids"], [bool(mark) for mark in row["loss_mask"]]) for row in rows)
    assert shown == sorted((row.tokens, row.loss_mask) for row in unpack(trained))
    assert last["num_rows"] == len(rows)
    assert any(row.is_packed for row in trained) == (overlong == "truncate")


def test_without_a_stage_a_pair_shows_its_chosen_response(tiny_model, template, tmp_path, capsys) -> None:
    (path := tmp_path / "pairs.jsonl").write_text('{"prompt": "Hi", "chosen": "Hello.", "rejected": "What?"}\n')
    (row,), _ = objects(capsys, path, "--model_name_or_path", tiny_model)
    trained = [token for token, mark in zip(row["token_ids"], row["loss_mask"], strict=True) if mark]
    assert template.tokenizer.decode(trained) == "Hello.<|im_end|>"


def test_pairs_are_the_pairs_trained_on(
    preferences: str, tiny_model: str, template: ConversationTemplate, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = {"data": {"dataset_path": preferences, "max_length": 24, "validation_split_percentage": 0}}
    config = from_dict(RewardModelingConfig, settings | {"model": {"model_name_or_path": tiny_model}})
    data = load_data_set(config, {"preference"})
    trained, *_ = encode_pairs(config, data, pair_reader(config))
    flags = ("--stage", "reward", "--dataset_path", preferences, "--model_name_or_path", tiny_model, "--max_length", 24)
    rows, last = objects(capsys, *flags)
    assert [(row["chosen"]["token_ids"], row["rejected"]["token_ids"]) for row in rows] == [
        (list(pair.chosen.tokens), list(pair.rejected.tokens)) for pair in trained
    ]
    assert last["remarks"]["truncated"] > 0
    for row in rows:
        for side in (row["chosen"], row["rejected"]):
            response = [token for token, mark in zip(side["token_ids"], side["loss_mask"], strict=True) if mark]
            assert template.tokenizer.decode(response).startswith(("thank you very much", "runs away from it"))
            assert response[-1] == template.tokenizer.eos_token_id
            assert len(side["tokens"]) == len(side["token_ids"]) == len(side["loss_mask"])


def test_preferences_are_the_pairs_that_dpo_trains_on(
    preferences: str, tiny_model: str, template: ConversationTemplate, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = {"data": {"dataset_path": preferences, "max_length": 24, "validation_split_percentage": 0}}
    config = from_dict(DPOConfig, settings)
    trained, _ = dpo.encode_pairs(config, template, load_data_set(config, {"preference"}))
    flags = ("--stage", "dpo", "--dataset_path", preferences, "--model_name_or_path", tiny_model, "--max_length", 24)
    rows, last = objects(capsys, *flags)
    for side in ("chosen", "rejected"):
        shown = [(row[side]["token_ids"], [bool(mark) for mark in row[side]["loss_mask"]]) for row in rows]
        assert shown == [(getattr(pair, side).tokens, getattr(pair, side).loss_mask) for pair in trained]
    assert last["remarks"]["truncated"] > 0
    assert "⟦thank you very much" in preview(capsys, *flags, "--max_length", 99)


def test_prompts_are_the_prompts_sampled_from(
    tiny_model: str, template: ConversationTemplate, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "prompts.jsonl"
    path.write_text(
        "".join(json.dumps({"question": f"{i} + 1?", "answer": i + 1, "level": "easy"}) + "\n" for i in range(5))
    )
    settings = {"dataset_path": str(path), "eval_dataset_path": None, "validation_split_percentage": 20}
    sampled, held_out = load_prompts(from_dict(AlignConfig, settings), template)
    rows, _ = objects(capsys, "--stage", "align", "--dataset_path", path, "--model_name_or_path", tiny_model)
    assert [(row["token_ids"], row["columns"]) for row in rows] == [(p.tokens, p.extra) for p in [*sampled, *held_out]]
    assert rows[2]["columns"] == {"answer": 3, "level": "easy"}
    assert {mark for row in rows for mark in row["loss_mask"]} == {0}


def test_reward_rows_respect_the_context_length_of_the_model(
    preferences: str, tiny_model: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    short = Path(shutil.copytree(tiny_model, tmp_path / "short"))
    settings = json.loads((short / "config.json").read_text())
    (short / "config.json").write_text(json.dumps(settings | {"max_position_embeddings": 16}))
    rows, _ = objects(capsys, "--stage", "reward", "--dataset_path", preferences, "--model_name_or_path", short)
    assert max(len(row[side]["token_ids"]) for row in rows for side in ("chosen", "rejected")) == 16


# ---------------------------------------------------------------- the format


def test_an_object_per_row_and_the_counts(
    chats: Path, tiny_model: str, template: ConversationTemplate, capsys: pytest.CaptureFixture[str]
) -> None:
    rows, last = objects(capsys, "--dataset_path", chats, "--model_name_or_path", tiny_model, "--max_length", 128)
    first = rows[0]
    assert {key: first[key] for key in ("row", "source", "kind")} == {
        "row": 0, "source": f"{chats}:1", "kind": "conversation",
    }  # fmt: skip
    assert first["tokens"][:2] == ["<|im_start|>", template.tokenizer.convert_ids_to_tokens(first["token_ids"][1])]
    trained = [token for token, mark in zip(first["token_ids"], first["loss_mask"], strict=True) if mark]
    assert template.tokenizer.decode(trained) == "Right<|im_end|>"
    assert [row["row"] for row in rows] == list(range(len(rows)))
    assert last["left_out"] == {"empty prompt": 1, "response marked as a bad one": 1}
    reasons = {reason.partition(":")[0]: count for reason, count in last["remarks"].items()}
    assert reasons == {"truncated": 1, "cut into several rows": 1, "message that spells control tokens": 1}
    assert {row["kind"] for row in rows} == {"conversation", "text"}


def test_the_text_output(chats: Path, tiny_model: str, capsys: pytest.CaptureFixture[str]) -> None:
    text = preview(capsys, chats, "--model_name_or_path", tiny_model, "--max_length", 128, "--num_shown", 1)
    assert "1 x conversation, identified by column messages" in text
    assert "1 x conversation, identified by columns question, answer" in text
    assert f"row 0: {chats}:1," in text
    assert "‹<|im_start|>›assistant\nWrong‹<|im_end|>›\n" in text  # context
    assert "⟦Right‹<|im_end|>›⟧" in text
    assert f"1 x response marked as a bad one (first: {chats}:3)" in text
    assert f"1 x truncated (first: {chats}:4)" in text
    assert "longest 128" in text
    assert "row 1" not in text


def test_colours_and_markers_show_the_same() -> None:
    pieces = [Piece("Hi <|im_end|>"), Piece("<|im_end|>", is_control=True), Piece("Yes", is_trained=True)]
    assert painted(pieces, uses_colour=False).plain == "Hi <|im_end|>‹<|im_end|>›⟦Yes⟧"
    coloured = painted(pieces, uses_colour=True)
    assert [(coloured.plain[span.start : span.end], span.style) for span in coloured.spans] == [
        ("Hi <|im_end|>", "cyan"), ("<|im_end|>", "cyan reverse"), ("Yes", "green"),
    ]  # fmt: skip
    assert "\x1b" not in painted([Piece("\x1b[31m")], uses_colour=False).plain  # texts cannot control the terminal


def test_pieces_join_to_the_text(template: ConversationTemplate) -> None:
    tokens = template.encode_prompt([{"role": "user", "content": "Hello ☃"}])
    pieces = pieces_of(Tokens(tokens, [False] * len(tokens)), template)
    assert "".join(piece.text for piece in pieces) == template.tokenizer.decode(tokens)
    assert [piece.text for piece in pieces if piece.is_control] == ["<|im_start|>", "<|im_end|>", "<|im_start|>"]


def test_preview_needs_only_a_tokenizer_and_does_not_import_torch(tiny_model: str, chats: Path, tmp_path: Path) -> None:
    alone = tmp_path / "tokenizer"
    AutoTokenizer.from_pretrained(tiny_model).save_pretrained(alone)
    script = (
        "import sys; from raft.cli.main import main\n"
        f"sys.argv = ['raft', 'preview', {str(chats)!r}, '--model_name_or_path', {str(alone)!r}, '--json']\n"
        "assert main() == 0\nassert sys.modules['torch'] is None, 'torch was imported'\n"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert (json.loads(done.stdout.splitlines()[-1])["num_rows"], done.stderr) == (5, "")


def test_a_task_with_tools_is_shown_in_a_process_of_its_own(tiny_model):
    flags = ["--config=raft:calculator", f"--model_name_or_path={tiny_model}", "--num_rows=2", "--json"]
    done = subprocess.run([sys.executable, "-m", "raft", "preview", *flags], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.splitlines()[-1])["num_rows"] == 2


def test_user_errors_are_one_sentence(chats: Path, tiny_model: str, capsys: pytest.CaptureFixture[str]) -> None:
    flags = ("--dataset_path", chats, "--model_name_or_path", tiny_model)
    assert "found a conversation" in preview(capsys, *flags, "--stage", "reward", code=2)
    assert "--max_length: got 1, expected an integer >= 2." in preview(capsys, *flags, "--max_length", 1, code=2)
    assert "directory not found: nowhere" in preview(capsys, chats, "--model_name_or_path", "nowhere", code=2)


@pytest.mark.parametrize("last", ["2", "3"])
def test_the_zero_of_a_checker_is_not_a_thumb_down(tiny_model, tmp_path, capsys, last):
    rows = [{"prompt": "What is 1 + 1?", "answer": "2", "response": text} for text in ("2", "It is 2.", last)]
    asked, scored = tmp_path / "asked.jsonl", tmp_path / "scored.jsonl"
    asked.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    assert main(["score", f"--dataset_path={asked}", "--reward=rule:math", f"--output_file={scored}"]) == 0
    assert main(["preview", f"--model_name_or_path={tiny_model}", f"--dataset_path={scored}"]) == 0
    printed = capsys.readouterr().out
    assert "warning: score is" not in printed
    assert ("1 x response whose verdict is wrong" in printed) == (last == "3")
