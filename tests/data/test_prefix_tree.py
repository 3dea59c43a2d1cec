"""Prefix sharing: the tree of a packed row, and batches that keep rows with a common prefix together."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft.data.tokens.prefix_tree import MIN_SHARED, Piece, common_prefix_length, plan_batches, prefix_tree

SYSTEM, FIRST, SECOND = [1, 2, 3, 4, 5], [6, 7, 8, 9], [16, 17, 18, 19, 20]


def test_a_tree_by_hand() -> None:
    """A system message, two prompts, and two responses to each."""
    rows = [[*SYSTEM, *FIRST, 30], [*SYSTEM, *FIRST, 31, 32], [*SYSTEM, *SECOND, 30], [*SYSTEM, *SECOND, 33]]
    assert prefix_tree(rows, [9, 9, 10, 10]) == [
        Piece(0, 0, 5, None),
        Piece(0, 5, 9, 0),
        Piece(0, 9, 10, 1),
        Piece(1, 9, 11, 1),
        Piece(2, 5, 10, 0),
        Piece(2, 10, 11, 4),
        Piece(3, 10, 11, 4),
    ]


def test_only_shareable_tokens_are_shared() -> None:
    rows = [[*SYSTEM, 6], [*SYSTEM, 6, 7]]
    assert prefix_tree(rows, [5, 4]) == [Piece(0, 0, 4, None), Piece(0, 4, 6, 0), Piece(1, 4, 7, 0)]
    assert prefix_tree(rows, [3, 4]) == [Piece(0, 0, 6, None), Piece(1, 0, 7, None)]
    assert prefix_tree([], []) == []


@given(data=st.data())
def test_rows_are_found_along_their_paths(data: st.DataObject) -> None:
    tokens = st.lists(st.integers(0, 1), min_size=1, max_size=14)
    rows = sorted(data.draw(st.lists(tokens, min_size=1, max_size=12)))
    shareable = [data.draw(st.integers(0, len(row) - 1)) for row in rows]
    pieces, paths = prefix_tree(rows, shareable), list[list[int]]()
    found = []
    for i, piece in enumerate(pieces):
        before = [] if piece.parent is None else paths[piece.parent]
        assert len(before) == piece.start
        paths.append([*before, *rows[piece.row][piece.start : piece.end]])
        if any(other.parent == i for other in pieces):
            assert piece.end - piece.start >= MIN_SHARED
        else:
            assert piece.start <= shareable[piece.row]
            found.append(paths[-1])
    assert found == rows


# Two prompts (7, 7, 7, 7 and 8, 8) with two responses each, by hand.
ROWS = [[7, 7, 7, 7, 1], [8, 8, 3, 2], [7, 7, 7, 7, 2, 3], [8, 8, 1]]
GROUPS = ["seven", "eight", "seven", "eight"]


@pytest.mark.parametrize(
    ("rows", "length"),
    [
        ([[1, 2, 3], [1, 2, 4]], 2),
        ([[1, 2, 3], [1, 2, 3]], 2),  # each keeps its last token, even if they are equal
        ([[1, 2, 3], [1, 2]], 1),
        ([[1, 2], [2, 2]], 0),
        ([[5]], 0),
        ([[5, 6, 7]], 2),
    ],
)
def test_common_prefix_length(rows: list[list[int]], length: int) -> None:
    assert common_prefix_length([row[:-1] for row in rows]) == length


def test_groups_stay_together_and_start_with_the_longest_prompt() -> None:
    """Plain: two batches of 2 x 6 and 2 x 4 positions, 20 in all. Shared: 4 + 2 x 2 and 2 + 2 x 2, 14."""
    plan = plan_batches(ROWS, GROUPS, batch_size=2)
    assert plan == [[2, 0], [1, 3]]


def test_a_group_may_span_several_batches() -> None:
    rows = [[1, 1, 1, 1, 1, n] for n in range(5)]
    plan = plan_batches(rows, ["one"] * 5, batch_size=2)
    assert plan == [[0, 1], [2, 3], [4]]


@pytest.mark.parametrize(
    ("rows", "groups"),
    [
        (ROWS, ["a", "b", "c", "d"]),  # nothing in common
        ([[7, 1, 2, 3, 4, 5], [7, 3, 2, 1, 4, 5]], ["one", "one"]),  # 1 + 2 x 5 positions, a small saving over 2 x 6
        ([[7, 7, 7, 1], [7, 7, 7, 2], [9], [9]], ["a", "a", "b", "b"]),  # a row of one token has nothing to share
        ([[1, 2, 3, 4], [9, 2, 3, 4]], ["a", "a"]),  # truncated on the left, at different positions
    ],
)
def test_without_sharing_rows_are_sorted_by_length(rows: list[list[int]], groups: list[str]) -> None:
    plan = plan_batches(rows, groups, batch_size=2)
    lengths = [[len(rows[row]) for row in batch] for batch in plan]
    assert [length for batch in lengths for length in batch] == sorted(map(len, rows), reverse=True)


def test_sharing_can_be_disabled() -> None:
    assert plan_batches(ROWS, GROUPS, batch_size=2, sharing=False) == [[2, 0], [1, 3]]
