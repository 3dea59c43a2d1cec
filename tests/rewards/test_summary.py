"""The reward of the summary example."""

from pathlib import Path

import pytest

from raft.core.resources import located
from raft.examples.summary import conveys, sentences
from raft.runs.files import read_jsonl

TEXT = "The pool has a cracked pipe. Repairs start on Monday. They take a week. Members may use the gym."
POINTS = ["Repairs start on Monday.", "The pool has a cracked pipe.", "Members may use the gym."]


@pytest.mark.parametrize(
    ("summary", "expected"),
    [
        ("Repairs start on Monday.", 0.6),
        ("The pool has a cracked pipe.", 0.2),
        ("The pool has a cracked pipe, so repairs start on Monday.", 0.8),  # two new pairs of words are free
        ("Repairs start on Friday.", 0.6 * (2 / 3) ** 2 - 0.04),
        ("Repairs start on Monday Monday.", 0.6 - 0.05),
        (TEXT, 1 - 3 * 0.3),
        ("The pool has a cracked pipe, so repairs start on Monday, but members may use the gym.", 1 - 0.1 - 2 * 0.015),
        ("a " * 30, -4 * 0.03 - 27 * 0.015),
        ("", 0),
    ],
)
def test_scores_by_hand(summary, expected):
    assert conveys([summary], [TEXT], [POINTS]) == pytest.approx([expected])


def test_a_single_point_has_all_the_weight():
    assert conveys([POINTS[0]], [TEXT], [POINTS[:1]]) == [1]


@pytest.mark.parametrize("points", [POINTS[0], [], None, ["It is."]])
def test_points_must_be_a_list_of_statements(points):
    with pytest.raises(ValueError, match="expected a list of statements"):
        conveys(["A summary."], [TEXT], [points])


@pytest.mark.parametrize("name", ["raft:texts", "raft:held_out_texts"])
def test_the_main_point_of_every_included_text_beats_a_copy_of_it(name):
    for row in read_jsonl(Path(located(name))):
        assert row["document"] in row["prompt"]
        point, copy = conveys([row["points"][0], row["document"]], [row["document"]] * 2, [row["points"]] * 2)
        assert point > max(copy, 0.35), row["prompt_id"]


def test_abbreviations_and_quotes_end_no_sentence():
    assert sentences('Dr. A comes at 5 p.m. today. "Good." Yes') == ["Dr. A comes at 5 p.m. today.", '"Good."', "Yes"]
