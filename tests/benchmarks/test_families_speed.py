"""The comparison of families counts what the sampler and ``generate`` read."""

from types import SimpleNamespace

from transformers import AutoConfig

import benchmarks.speed.families as benchmark

NARROW = {"hidden_size": 64, "intermediate_size": 32, "num_attention_heads": 2, "num_key_value_heads": 1}
NARROW |= {"linear_num_key_heads": 1, "linear_num_value_heads": 2, "num_experts": 4, "moe_intermediate_size": 16}


def narrow_config(kind, **settings):
    return AutoConfig.for_model(kind, **{name: NARROW.get(name, value) for name, value in settings.items()})


def test_every_family_reads_the_beginning_once(capsys, monkeypatch):
    monkeypatch.setattr(benchmark, "NUM_NEW_TOKENS", 3)
    monkeypatch.setattr(benchmark, "NUM_RESPONSES", 1)
    monkeypatch.setattr(benchmark, "AutoConfig", SimpleNamespace(for_model=narrow_config))
    benchmark.main(["--num_prompts=2", "--num_common_tokens=260"])
    rows = [line.split(" | ") for line in capsys.readouterr().out.splitlines() if line.startswith("| ")][2:]
    once, twice = 260 + 20 + 21 + 2 * 2, 2 * (260 + 21 + 2)
    assert [(int(row[1]), int(row[3])) for row in rows] == [(once, twice)] * 5
