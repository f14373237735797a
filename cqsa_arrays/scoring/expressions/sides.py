"""Rearrange a comparison of integers, so that the query and the key stand on different sides."""

from __future__ import annotations

from functools import reduce
from typing import NamedTuple

from .integers import is_of_difference
from .tree import Node, variables_of

_TOKENS = {"query", "key"}


class _Term(NamedTuple):
    """A part of a sum: ``factor * node``."""

    factor: float
    node: Node


def with_sides_apart(node: Node, *, only_mixed: bool = True) -> Node | None:
    """Return a comparison of a difference, such as ``abs(a[query] - b[key]) <= c``, in another form; else None.

    The result joins comparisons ``("less", a function of the query, a function of the key)`` by "and" or "or". It is
    the same condition as long as none of its numbers overflows. Unless ``only_mixed``, it also takes an inequality
    such as ``b[key] <= a[query]``, whose sides each have one of the tokens.
    """
    match node:
        case ("not", ("not", comparison)):
            return with_sides_apart(comparison)
        case ("less", a, b) if not only_mixed or _mixes_tokens(node):
            return _is_positive(_terms(("subtract", b, a)))
        case ("not", ("less", a, b) as comparison) if not only_mixed or _mixes_tokens(comparison):
            return _is_positive([*_terms(("subtract", a, b)), _Term(1.0, 1.0)])
        case ("equal", a, b) if _mixes_tokens(node):
            at_least = with_sides_apart(("not", ("less", a, b)))
            at_most = with_sides_apart(("not", ("less", b, a)))
            return _joined("and", at_least, at_most)
    return None


def _mixes_tokens(comparison: Node) -> bool:
    """Whether a side depends on both tokens, and the comparison on more than ``key - query``."""
    assert isinstance(comparison, tuple)
    return any(variables_of(side) >= _TOKENS for side in comparison[1:]) and not is_of_difference(comparison)


def _terms(node: Node, factor: float = 1.0) -> list[_Term]:
    """Return the terms whose sum is ``factor * node``."""
    match node:
        case ("add", a, b):
            return _terms(a, factor) + _terms(b, factor)
        case ("subtract", a, b):
            return _terms(a, factor) + _terms(b, -factor)
        case ("negative", a):
            return _terms(a, -factor)
        case ("multiply", float() as number, a) | ("multiply", a, float() as number):
            if abs(factor * number) < 2**53:  # the product of the floats is exact
                return _terms(a, factor * number)
    return [_Term(factor, node)]


def _is_positive(terms: list[_Term], *, may_have_absolute: bool = True) -> Node | None:
    """Return the condition that the sum of ``terms`` is above 0, with its sides apart; None if they cannot be."""
    mixed = [term for term in terms if variables_of(term.node) >= _TOKENS]
    rest = [term for term in terms if not variables_of(term.node) >= _TOKENS]
    match mixed:
        case []:
            return _compared(terms)
        case [_Term(factor, ("absolute", difference))] if may_have_absolute:
            # abs(d) is the larger of d and -d. So a sum that subtracts it must be positive with both, else with one.
            one = _is_positive(rest + _terms(difference, factor), may_have_absolute=False)
            other = _is_positive(rest + _terms(difference, -factor), may_have_absolute=False)
            return _joined("and" if factor < 0 else "or", one, other)
    return None


def _compared(terms: list[_Term]) -> Node:
    """Return ``0 < sum of terms`` with the terms of the key on the right, and all others on the left."""
    right = [term for term in terms if "key" in variables_of(term.node)]
    left = [_Term(-term.factor, term.node) for term in terms if "key" not in variables_of(term.node)]
    return "less", _sum(left), _sum(right)


def _sum(terms: list[_Term]) -> Node:
    products: list[Node] = [("multiply", term.factor, term.node) for term in terms]
    return reduce(lambda a, b: ("add", a, b), products)


def _joined(operation: str, one: Node | None, other: Node | None) -> Node | None:
    return None if one is None or other is None else (operation, one, other)
