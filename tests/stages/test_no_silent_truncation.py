"""A new run cuts no text that fits, and trains on no probability, contract or thought that is known to be wrong."""

import json
import shutil
from pathlib import Path

import pytest
from transformers import AutoModelForCausalLM, AutoTokenizer

from raft.cli.main import main
from raft.runs.files import write_json, write_jsonl
from tests.algorithms.loop.test_rejection_sampling import work  # noqa: F401
from tests.data.test_templates import THINKING
from tests.published import edit, raft, scores
from tests.stages.test_long_rope import phi  # noqa: F401

pytestmark = pytest.mark.usefixtures("no_reports", "work")
QUICK = "--validation_split_percentage 0 --max_steps 1 --dtype fp32 --skip checks report"
ALIGN = (
    "align --dataset_path asked.jsonl --eval_dataset_path asked.jsonl --num_raft_iteration 1 --raft_batch_size 2 "
    "--num_samples_per_prompt 2 --kl_num_responses 0 --dtype fp32 --skip best report --output_dir run"
)


def limit_of(model):
    return json.loads(Path(model, "reward_model.json").read_text())["max_length"]


def write_pairs(prompt="Say"):
    write_jsonl(Path("two.jsonl"), [{"prompt": f"{prompt} {i}", "chosen": "yes", "rejected": "no"} for i in range(2)])


def test_a_reward_model_reads_its_whole_context_unless_the_user_set_a_limit():
    AutoModelForCausalLM.from_pretrained("tiny", max_position_embeddings=4096).save_pretrained("long")
    AutoTokenizer.from_pretrained("tiny", model_max_length=4096).save_pretrained("long")
    write_pairs()
    train = f"reward --dataset_path two.jsonl {QUICK} --score_head_init small --save_steps 1 --model_name_or_path"
    for name, flags, limit in (("whole", "", 4096), ("cut", "--max_length 512", 512)):
        raft(f"{train} long {flags} --output_dir {name}")
        assert limit_of(f"{name}/final") == limit
        raft(f"export {name} --output_dir {name}_exported")
        raft(f"reward --resume --max_steps 2 --output_dir {name}")
        assert limit_of(f"{name}_exported") == limit_of(f"{name}/final") == limit
    dialogues = [([{"role": "user", "content": f"{start} {'z' * 600}"}], "yes") for start in ("Good", "Evil")]
    assert [len({*scores(f"{name}/final", dialogues)}) for name in ("whole", "cut")] == [2, 1]

    write_pairs("z" * 600)
    raft(f"{train} cut/final --output_dir continued")
    assert limit_of("continued/final") == 4096
    assert "max_length: 512" not in Path("continued/config.yaml").read_text()


def test_an_answer_that_leaves_its_prompts_thoughts_open_is_skipped(capsys):
    tokenizer = AutoTokenizer.from_pretrained(shutil.copytree("tiny", "thinker"))
    tokenizer.chat_template = THINKING
    tokenizer.save_pretrained("thinker")
    answers = ["Fine.", "<think>Fine.", "<think></think>Fine.", "<think>hm</think>Fine.", "hm</think>\nFine."]
    write_jsonl(Path("rows.jsonl"), [{"prompt": f"Say {i}", "response": text} for i, text in enumerate(answers)])
    raft(f"sft --model_name_or_path thinker --dataset_path rows.jsonl {QUICK} --output_dir run")
    printed = "".join(capsys.readouterr())
    assert "training: 5 rows -> 4" in printed
    assert "does not close its thoughts" in printed


def test_a_new_run_refuses_a_contract_that_lacks_fields(tiny_reward_model, capsys):
    write_jsonl(Path("asked.jsonl"), [{"prompt": "Say a"}, {"prompt": "Say b"}])
    write_json(file := Path(shutil.copytree(tiny_reward_model, "scorer"), "reward_model.json"), {"max_length": 64})
    line = f"{ALIGN} --model_name_or_path tiny --reward scorer --output_max_length 2"
    assert main(line.split()) == 2
    assert "error: scorer/reward_model.json lacks fields" in capsys.readouterr().err
    edit(file, template="auto", score_token="eos", truncation_side="left", format=2)
    raft(line)
    write_json(file, {"max_length": 64})
    raft(f"{line} --resume --num_raft_iteration 2")


@pytest.mark.usefixtures("phi")
def test_a_policy_gradient_refuses_responses_across_the_original_context_of_longrope(capsys):
    write_jsonl(Path("asked.jsonl"), [{"prompt": "Say a"}, {"prompt": "Say b"}])
    line = f"{ALIGN} --model_name_or_path phi --reward rule:length,max=3 --overwrite_output_dir --output_max_length"
    assert main(f"{line} 60 --algorithm grpo".split()) == 2
    assert "a response can cross token 64" in capsys.readouterr().err
    raft(f"{line} 4 --algorithm grpo")
    raft(f"{line} 60")
    rope = json.loads(Path("phi/config.json").read_text())["rope_parameters"]
    edit("phi/config.json", rope_parameters=rope | {"short_factor": rope["long_factor"]})
    raft(f"{line} 60 --algorithm grpo")
