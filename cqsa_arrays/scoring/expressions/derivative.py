"""Derivatives of the trees of scores."""

from __future__ import annotations

from ...system.caches import plan_cache
from .tree import PREDICATES, Node


@plan_cache(maxsize=256)
def derivative(node: Node, variable: str) -> Node:
    """Return the derivative of a tree by ``variable``; a float if it is constant.

    Steps have slope 0, as do ``abs`` and ``sqrt`` at 0. A tie of a minimum or maximum has the mean of both slopes.

    >>> derivative(("add", ("multiply", 3.0, "product"), "key"), "product")
    3.0
    >>> derivative(("log", "product"), "product")
    ('divide', 1.0, 'product')
    """
    # The variable itself has slope 1. Other leaves, tables, and steps such as comparisons have slope 0.
    if not isinstance(node, tuple) or node[0] in ("table", "floor", *PREDICATES):
        return float(node == variable)
    slopes = [derivative(argument, variable) for argument in node[1:]]
    if all(slope == 0 for slope in slopes):
        return 0.0
    # The first and the last argument, and their derivatives.
    a, b = node[1], node[-1]
    da, db = slopes[0], slopes[-1]
    match node[0]:
        case "add":
            return _sum(da, db)
        case "subtract":
            return _sum(da, _product(-1.0, db))
        case "negative":
            return _product(-1.0, da)
        case "multiply":
            return _sum(_product(da, b), _product(a, db))
        case "divide":
            if isinstance(b, float) and b != 0:
                return _product(1 / b, da)
            # A divisor that overflows, as in a sigmoid, must not give 0 * inf.
            by_divisor = _where(("equal", node, 0.0), 0.0, _product(("negative", node), db))
            return "divide", _sum(da, by_divisor), b
        case "minimum" | "maximum":
            if_less, if_greater = (da, db) if node[0] == "minimum" else (db, da)
            if_equal = _product(0.5, _sum(da, db))
            return _where(("less", a, b), if_less, _where(("less", b, a), if_greater, if_equal))
        case "where":  # a is the condition
            return _where(a, *slopes[1:])
        case "absolute":
            sign = "subtract", ("less", 0.0, a), ("less", a, 0.0)
            return _product(sign, da)
        case "exp":
            return _product(node, da)
        case "log":
            return "divide", da, a
        case "sqrt":
            return _where(("equal", a, 0.0), 0.0, ("divide", _product(0.5, da), node))
        case "tanh":
            return _product(("subtract", 1.0, ("multiply", node, node)), da)
    raise ValueError(f"{node[0]} has no derivative")


def _sum(a: Node, b: Node) -> Node:
    if isinstance(a, float) and isinstance(b, float):
        return a + b
    if a == 0:
        return b
    if b == 0:
        return a
    return "add", a, b


def _product(a: Node, b: Node) -> Node:
    if a == 0 or b == 0:
        return 0.0
    if isinstance(a, float) and isinstance(b, float):
        return a * b
    if a == 1:
        return b
    if b == 1:
        return a
    return "multiply", a, b


def _where(condition: Node, a: Node, b: Node) -> Node:
    return a if a == b else ("where", condition, a, b)
