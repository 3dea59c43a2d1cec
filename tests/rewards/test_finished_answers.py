"""rule:math gives nothing to a response that has the right value but does not answer the question."""

import time

import pytest

import raft

pytest.importorskip("math_verify")

PRODUCT = "What is 17 * 23?"
INTEGRAL = r"Compute $\int_0^2 3x^2 dx$."
SYSTEM = "Given x + y = 5 and y = 0, find x."

# question, answer, responses that solve nothing, responses that solve it
CASES = [
    (
        PRODUCT,
        "391",
        [PRODUCT, r"\boxed{17 \times 23}", "Answer: 400 - 9", r"\boxed{782/2}", r"\boxed{389 \approx 391}"],
        ["17 * 23 = 391", rf"{PRODUCT} \boxed{{391}}", r"It is $17 \cdot 23$, or $391$.", r"$\mathbf{3 9 1}$"],
    ),
    (
        PRODUCT,
        "391",
        ["Maybe 389. Or 390. The answer is 391.", "389\n390\n391", "#### 390\n#### 391", "389, or 390, or 391"],
        ["The answer is 390. Wait, that is wrong. The answer is 391.", "17 * 20 = 340\n17 * 3 = 51\n391"],
    ),
    (INTEGRAL, "8", [INTEGRAL, r"\boxed{\int_0^2 3x^2 dx}", r"\boxed{2^3}"], [r"\boxed{\int_0^2 3x^2 dx = 8}"]),
    (SYSTEM, "5", ["x+y=5", r"\boxed{x + y = 5}", "We know that x + y = 5."], ["x = 5", "Thus we get $x + 0 = 5$."]),
    ("If x = 2 and y = 3, what is x + y?", "5", [], [r"\boxed{x + y = 5}"]),
    ("Factor $x^2 - 1$.", "(x-1)(x+1)", [r"\boxed{x^2 - 1}"], [r"\boxed{(x + 1)(x - 1)}"]),
    ("How many strings of 30 bits exist?", "1073741824", [], [r"\boxed{2^{30}}"]),
    (PRODUCT, "391", [r"\boxed{389}. Hmm. \boxed{391}. Done.", r"\boxed{389 \approx 390\% \approx 391}"], []),
    (
        "Solve 2x = 10.",
        "5",
        ["x = 3\nx = 4\nx = 5"],
        ["x = 5\n#### 5", "x = 10/2\nx = 5", "x = -5 or x = 5\n\\boxed{5}", "x = 5 or x = -2\nAnswer: x = 5"],
    ),
    ("How many minutes?", "90", [], ["x = 4\n#### 90", "It takes 1.5 hours.\nThe answer is 90 minutes."]),
    ("A square has perimeter 16. Find its area.", r"16 \text{ cm}^2", [], [r"\boxed{16}"]),
    (r"Invert $f(x) = \frac{1}{x}$.", "1/x", [], [r"\boxed{\frac{1}{x}}"]),
    ("Find $x^2+y^2$.", "13", [], [r"\boxed{x^{2} + y^{2} = 13}"]),
    ("Find the area.", r"25\pi", [r"\boxed{\int_0^5 2\pi r dr}"], [r"\boxed{\pi \cdot 25}"]),
    ("Find the limit.", r"\frac{1}{e}", [], [r"\boxed{e^{-1}}", r"\boxed{\exp(-1)}"]),
    ("Factor 12.", r"2^2 \times 3", [r"\boxed{12}"], [r"\boxed{2 \times 2 \times 3}"]),
    ("How many subsets has a set of ten?", "1024", [r"\boxed{32 \cdot 32}", r"\boxed{32 \cdot 32^1}"], ["2^{10}"]),
    ("Compute $2^{10}$.", "1024", [r"\boxed{2^{10}}"], []),
    ("In how many orders can seven books stand?", "5040", [], [r"\boxed{7!}"]),
    ("Find z.", "2", [r"\boxed{4 - 2}", r"\boxed{\sqrt{4}}"], [r"\boxed{\{2\}}", r"\boxed{2 + 0i}", r"\boxed{2/1}"]),
    ("Find the slope.", "-3/4", [r"\boxed{1/4 - 1}"], [r"\boxed{-{3 \over 4}}", r"\boxed{-\left(\frac34\right)}"]),
    ("Find the mean.", "5/2", [r"\boxed{3 - \frac12}"], [r"\boxed{2+\frac12}", r"\boxed{2 + 1/2}"]),
    ("What is the cube root of 27?", "3", [r"\boxed{\sqrt[3]{27}}"], []),
    ("What is the greatest common divisor of 6 and 18?", "6", [r"\boxed{\gcd(6,18)}"], []),
    (
        "How many minutes?",
        "90",
        ["Maybe 80.\n#### 90", "<answer>80</answer><answer>90</answer>", "<answer>\n80\n90\n</answer>"],
        ["1.5\n#### 90", "1.5\n<answer>\n90\n</answer>"],
    ),
    ("How many buses?", "24", ["Maybe 23. The answer is 24."], ["The result is 23.5. The answer is 24."]),
    ("How many has Tom?", "24", [], ["Let Sue have x.\n**Answer:** Tom has 2x = 24 apples."]),
    ("Find the cost.", "1250000", [r"\boxed{1200000 + 50000}", r"\boxed{(1250)(1000)}"], ["1.25 million"]),
    ("How many values has k?", "3", ["It is 4, or 5, or 3."], ["So k can be 3, 4, or 5\n\n**Final Answer:** $3$"]),
    ("What is the sum of the roots?", "5", [], [r"\boxed{x_1 + x_2 = 5}"]),
    ("Find the range of a.", r"\sqrt{5} < a < 3", [], [r"\boxed{(\sqrt{5}, 3)}"]),
    ("What is 1 divided by 3?", "1/3", [], [r"\boxed{\left( \frac{1}{3} \right)}"]),
    (
        PRODUCT,
        "391",
        ["Maybe 389. Or 390. So the answer is x = 391.", "I guess 389, maybe 390. The answer is 391."],
        [],
    ),
    ("Solve for x > 0.", "5", [], ["So x = 5 or x = -2.\nTherefore, x = 5.", "Pears:\n$2\nTotal:\n$5\n#### 5"]),
    ("What do the roots a and b add up to?", "5", [], [r"\boxed{a + b = 5}"]),
    (r"Write $32 \times 10^3$ in scientific notation.", r"3.2 \times 10^4", [r"\boxed{32 \times 10^3}"], []),
    ("Find it.", r"\ln \frac{3}{2}", [], [r"\boxed{\ln 3 - \ln 2}"]),
    ("What is the largest possible sum?", "12", [], [r"\boxed{a + b = 12}"]),
    ("Find the positive root.", "3", [], ["x = 3\nor x = -5\n\\boxed{3}"]),
    ("Solve x^3 = x.", "-1, 0, 1", ["x = 0 or x = 1"], ["Therefore, $x=0$ or $x=1$ or $x=-1$."]),
]


def rewards(reward, question, answer, responses):
    rows = [{"question": question, "answer": answer, "response": response} for response in responses]
    scored = raft.score(dataset_path=rows, reward=reward)
    return {response: row["score"] for response, row in zip(responses, scored, strict=True)}


@pytest.mark.parametrize(("question", "answer", "empty", "solved"), CASES)
def test_only_one_finished_answer_is_correct(question, answer, empty, solved):
    expected = dict.fromkeys(empty, -1) | dict.fromkeys(solved, 0)
    assert rewards("rule:math", question, answer, [*expected]) == expected


def test_waiting_for_a_busy_processor_changes_no_verdict(monkeypatch):
    import math_verify

    response = r"\boxed{2\sqrt{2}}"
    rewards("rule:math", "How long is it?", r"\sqrt{8}", [response])  # the first use of the parser is slow

    def delayed(*arguments, **options):
        time.sleep(1.3)
        delays.append(arguments)
        until = time.thread_time() + 0.25  # the limit is checked only while the process computes
        while time.thread_time() < until:
            sum(range(10_000))
        return compare(*arguments, **options)

    compare, delays = math_verify.grader.sympy_expr_eq, []
    monkeypatch.setattr("raft.rewards.answers.symbolic.TIME_LIMIT", 1.2)
    monkeypatch.setattr(math_verify.grader, "sympy_expr_eq", delayed)
    assert rewards("rule:math", "How long is it?", r"\sqrt{8}", [response]) == {response: 0}
    assert delays


def test_a_marked_value_must_be_that_of_the_marked_choice():
    row = {"question": "How many?", "choices": ["11", "12"], "answer": "B"}
    rows = [row | {"response": rf"We get \boxed{{{value}}}, so \boxed{{B}}"} for value in (12, 11)]
    assert [row["score"] for row in raft.score(rows, reward="rule:math,marked=true")] == [0, -1]


def test_a_mark_can_be_demanded():
    unmarked = ["391", "The answer is 391.", r"<think>\boxed{391}</think>391", "#### Solution\nIt is 391."]
    marked = [r"So \boxed{391}.", "17 * 23 = 391\n#### 391", "<answer>391</answer>", "\\boxed{391}\nFinal answer: 391"]
    expected = dict.fromkeys(unmarked, -1) | dict.fromkeys(marked, 0)
    assert rewards("rule:math,marked=true", PRODUCT, "391", [*expected]) == expected
    assert set(rewards("rule:math", PRODUCT, "391", [*expected]).values()) == {0}


@pytest.mark.parametrize(
    ("answer", "rivals", "one_answer"),
    [
        (
            "1/2",
            [r"It may be \boxed{3}, but a second look gives \boxed{1/2}.", r"\boxed{3}. Wait, no. \boxed{1/2}"],
            [r"So \boxed{0.5}. The final answer is \boxed{\frac12}.", r"<think>\boxed{3}</think>\boxed{1/2}"],
        ),
        ("4", ["\\boxed{3} and then \\boxed{4}\n#### 4"], [r"\boxed{x = 4}, so the answer is \boxed{4}"]),
        (
            "5",
            ["\\boxed{7}\n#### 5", "#### 7\nSo we get \\boxed{5}", "<answer>7</answer> We get <answer>5</answer>"],
            [r"\boxed{2 + 3}, so \boxed{5}", "\\boxed{5}\n#### 5", r"So \boxed{5}. <answer>It is 5 cm.</answer>"],
        ),
        (
            "5",
            [r"\boxed{\text{no solution}}, but we get \boxed{5}", r"In \boxed{\text{answer 7}}, we get \boxed{5}"],
            [
                rf"I use {mark}. We get <answer>\boxed{{5}}</answer>"
                for mark in (r"\boxed{}", r"\boxed{\text{your answer}}", "<answer>...</answer>", r"\boxed{N}")
            ],
        ),
        ("3000000", [], ["\\boxed{3} million\n#### 3000000"]),
        ("(1,2)", [r"\boxed{x=3}, so \boxed{(1,2)}"], [r"\boxed{x=1}, \boxed{y=2}, so \boxed{(1,2)}"]),
        (r"(\sqrt2,1)", [r"\boxed{(1,\sqrt2)}, so \boxed{(\sqrt2,1)}"], [r"\boxed{x=\sqrt2}, so \boxed{(\sqrt2,1)}"]),
        (r"\pm 2", [], [r"One is \boxed{2}. One is \boxed{-2}. So: \boxed{\pm 2}"]),
        ("B", [], [r"The value is \boxed{12}, so \boxed{B}"]),
        ("B", [r"Some say \boxed{A}. I say \boxed{B}."], [r"\boxed{B}. Again: \boxed{\text{B}}"]),
        (
            "1, -2",
            [r"I first found \boxed{7}. The roots are \boxed{1, -2}."],
            [r"The roots are \boxed{-2} and \boxed{1}.", r"One is \boxed{1}. One is \boxed{-2}. So: \boxed{1, -2}"],
        ),
    ],
)
def test_different_marks_are_wrong_if_a_mark_is_demanded(answer, rivals, one_answer):
    expected, question = dict.fromkeys(rivals, -1) | dict.fromkeys(one_answer, 0), r"Solve it, and write \boxed{N}."
    assert rewards("rule:math,marked=true", question, answer, [*expected]) == expected
    assert set(rewards("rule:math", question, answer, [*expected]).values()) == {0}


@pytest.mark.parametrize(
    ("answer", "warns"),
    [
        ("A minimum at $(1,1)$, and a maximum at $(-1,-1)$", True),
        ("$3$ and $5$", False),
        ("She pays $5 and $6, so $11.", False),
        (r"Since $x = 2$, it is $\boxed{4}$.", False),
        ("Since $x = 2$, it is $4$.\n#### 4", False),
    ],
)
def test_a_reference_with_several_unmarked_formulas_warns(answer, warns, capsys):
    raft.score([{"prompt": "Solve it.", "response": "4", "answer": answer}], reward="rule:math")
    assert ("1 of 1 references have several formulas" in "".join(capsys.readouterr())) == warns


@pytest.mark.parametrize(
    ("answer", "response"),
    [
        ("42", "6*7=42\n\n#### 3. Final Answer\n\\boxed{42}"),
        ("42", "I put it between <answer> and </answer>. 6*7=42. <answer>42</answer>"),
        (r"(0,1) \cup (2,3)", r"First \boxed{(0,1)}, then \boxed{(2,3)}. So it is \boxed{(0,1) \cup (2,3)}."),
    ],
)
@pytest.mark.parametrize("rule", ["rule:math", "rule:math,marked=true"])
def test_headings_words_in_tags_and_parts_of_a_union_are_no_rivals(rule, answer, response):
    assert rewards(rule, "Solve it.", answer, [response]) == {response: 0}
