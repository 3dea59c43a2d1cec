"""``rule:math`` minds a unit that both sides have, and reads a small number in words."""

import pytest

from tests.rewards.test_languages import scores

RIGHT = [
    *(("5 cm", r"\boxed{5}"), ("5", r"\boxed{5 m}"), ("5 h", r"\boxed{5 hrs}"), ("5 m", r"\boxed{5 metres}")),
    *(("5", r"\boxed{\text{Five}}"), ("21", "The answer is twenty-one."), ("0", "Zero")),
]
WRONG = [
    *(("5 cm", r"\boxed{5 m}"), (r"5\text{ kg}", "The answer is 5 g."), (r"2 \cdot m", r"\boxed{2}")),
    *(("5", r"\boxed{five or six}"), ("5", r"\boxed{five hundred}"), ("1", "That is a hard one."), ("5", "fifty")),
]


@pytest.mark.parametrize(("pairs", "score"), [(RIGHT, 0), (WRONG, -1)])
def test_units_and_words(pairs, score):
    assert scores("rule:math", pairs) == [score] * len(pairs)
