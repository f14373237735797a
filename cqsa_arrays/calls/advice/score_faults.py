"""Advice for a score formula that is NaN or +inf for finite inputs. The formula shows which remedies can help."""

from __future__ import annotations

import numpy as np

from ...scoring.expressions.formula import SQUARE, evaluate
from ...scoring.expressions.tree import Node, nodes_of, tables_of, variables_of

# Squared distances at which a formula is tried: 0, and then steps of about 7 %.
_SQUARES = np.append(0.0, np.geomspace(1e-30, 1e30, 2001))

_NEGATIVE_ARGUMENT = (
    "If the score takes the logarithm or the root of a negative number, as a compact kernel does beyond its bandwidth,"
    " replace that number x by np.maximum(x, 0)"
)
_ZERO_DISTANCE = (
    "If the score is infinite or NaN at distance 0, there are two remedies. To interpolate, as in inverse distance"
    " weighting, put a floor under the distance, such as np.maximum(squared_distance, 1e-30), and keep any power"
    " outside the logarithm. If a point must not act on itself, return np.where(squared_distance > 0, score, -np.inf)"
)
_NON_FINITE_TABLE = "A table of the score holds NaN or an infinity: replace these entries, or leave out their tokens"
_ZERO_ENTRY = (
    "A table by which the score divides holds 0, first at index {}, as the bandwidths of coincident points do: put a"
    " floor under its entries, as in cqsa.table(np.maximum(values, smallest))"
)
_OTHER_CAUSE = "Look for an overflow, a division by 0 or the logarithm of 0 in the score"
_HIDE_PAIRS = "If such pairs must not count, return -np.inf for them: np.where(is_hidden, -np.inf, score)"
_OR_MASK = ", or hide them with a mask"


def nan_score_advice(formula: Node, *, takes_mask: bool = True) -> str:
    """Return the remedies for the causes of NaN that ``formula`` does not rule out, without the final period.

    ``takes_mask`` says whether the operation has the argument ``mask``.

    >>> nan_score_advice(("log", ("subtract", 1.0, SQUARE))) == _NEGATIVE_ARGUMENT
    True
    >>> nan_score_advice(("negative", ("log", SQUARE))) == _ZERO_DISTANCE
    True
    """
    arguments = [argument for name in ("log", "sqrt") for _, argument in nodes_of(formula, name)]
    divisors = [table for *_, divisor in nodes_of(formula, "divide") for table in tables_of(divisor)]
    remedies = [_ZERO_ENTRY.format(np.argmax(table.numbers == 0)) for table in divisors if not table.numbers.all()][:1]
    if not all(table.is_finite for table in tables_of(formula)):
        remedies.append(_NON_FINITE_TABLE)
    if _may_fail_at_positive_distance(formula) and any(map(_may_be_negative, arguments)):
        remedies.append(_NEGATIVE_ARGUMENT)
    if _may_fail_at_zero(formula):
        remedies.append(_ZERO_DISTANCE)
    if remedies and _values(formula) is not None:  # the values at all distances have shown the cause
        return ". ".join(remedies)
    if not remedies:
        remedies.append(_OTHER_CAUSE)
    remedies.append(_HIDE_PAIRS + _OR_MASK if takes_mask else _HIDE_PAIRS)
    return ". ".join(remedies)


def _values(node: Node) -> np.ndarray | None:
    """Return the values of ``node`` at ``_SQUARES``; None if it depends on more than the distance."""
    if variables_of(node) - {SQUARE}:
        return None
    with np.errstate(all="ignore"):
        values, _ = evaluate(node, {SQUARE: _SQUARES}, {})
    return np.broadcast_to(values, _SQUARES.shape)


def _may_be_negative(node: Node) -> bool:
    match node:
        case ("absolute" | "exp" | "sqrt", _):
            return False
        case ("multiply", first, second) if first == second:
            return False
        case ("maximum", first, second) if not (_may_be_negative(first) and _may_be_negative(second)):
            return False
    values = _values(node)
    return values is None or bool((values < 0).any())


def _may_fail_at_positive_distance(formula: Node) -> bool:
    values = _values(formula)
    return values is None or bool(np.isnan(values[1:]).any())


def _may_fail_at_zero(formula: Node) -> bool:
    """Whether ``formula`` may be NaN or +inf at distance 0, but not just above it."""
    if SQUARE not in variables_of(formula):
        return False
    values = _values(formula)
    if values is None:
        return True
    at_zero, above_zero = values[:2]
    return not at_zero < np.inf and not np.isnan(above_zero)
