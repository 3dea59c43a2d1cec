"""A calculator as a tool: ``--tools raft.examples.calculator``.

It has numbers, ``+ - * /`` and brackets. Without powers, the limit on an expression's length also limits the time.
"""

import ast
import operator
import re
from fractions import Fraction
from typing import Any

MAX_LENGTH = 200
_ARITHMETIC = re.compile(r"[0-9\s.+*/()-]+")  # "(2 + 3) * 4"
_OPERATORS: dict[type, Any] = {ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul}
_OPERATORS |= {ast.Div: operator.truediv, ast.USub: operator.neg, ast.UAdd: operator.pos}


def calc(expression: str) -> str:
    """Compute an arithmetic expression.

    Args:
        expression: such as (2 + 3) * 4
    """
    if len(expression) > MAX_LENGTH or not _ARITHMETIC.fullmatch(expression):
        raise ValueError(f"expected up to {MAX_LENGTH} characters of numbers and + - * / ( )")
    value = _evaluate(ast.parse(expression.strip(), mode="eval").body)
    return str(value) if value.denominator == 1 else f"{float(value):.10g}"


def _evaluate(node: ast.expr) -> Fraction:
    if isinstance(node, ast.Constant) and isinstance(node.value, int | float):
        return Fraction(str(node.value))
    if isinstance(node, ast.BinOp | ast.UnaryOp) and type(node.op) in _OPERATORS:
        operands = (node.left, node.right) if isinstance(node, ast.BinOp) else (node.operand,)
        return Fraction(_OPERATORS[type(node.op)](*map(_evaluate, operands)))
    raise ValueError("expected numbers and + - * / ( )")
