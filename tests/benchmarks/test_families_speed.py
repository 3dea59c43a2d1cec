"""The comparison of families counts what the sampler and ``generate`` read."""

import benchmarks.speed.families as benchmark


def test_every_family_reads_the_beginning_once(capsys, monkeypatch):
    monkeypatch.setattr(benchmark, "NUM_NEW_TOKENS", 3)
    monkeypatch.setattr(benchmark, "NUM_RESPONSES", 1)
    monkeypatch.setitem(benchmark.MIXTURE, "num_experts", 4)
    benchmark.main(["--num_prompts=2", "--num_common_tokens=260"])
    rows = [line.split(" | ") for line in capsys.readouterr().out.splitlines() if line.startswith("| ")][2:]
    once, twice = 260 + 20 + 21 + 2 * 2, 2 * (260 + 21 + 2)
    assert [(int(row[1]), int(row[3])) for row in rows] == [(once, twice)] * 5
