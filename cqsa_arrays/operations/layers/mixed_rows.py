"""Refuse a function of ``map_rows`` whose result for a row depends on the other rows of its block."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from ...system.errors import ArgumentError

# The same rows of each array.
Block = list[np.ndarray]
Apply = Callable[[Block], np.ndarray]

# Rows may differ by this share of the largest result, as after an iteration that ends when all rows have converged.
RESULT_TOLERANCE = 1e-3
# They may also differ by this many roundings of the largest argument, as after subtracting the maximum of a block.
ARGUMENT_ROUNDINGS = 16
# A function draws no random numbers if it repeats its results this often. A single draw may have only two outcomes.
REPEATS = 20


def refuse_mixed_rows(apply: Apply, first: Block, first_result: np.ndarray, other: Block) -> None:
    """Raise ArgumentError if rows have other results when the first row of ``other`` is that of ``first``.

    Each row keeps its place in a block of the same size, so a matrix product rounds it in the same way.
    """
    mixed = [_joined(*pair) for pair in zip(first, other, strict=True)]
    blocks = (first, other, mixed)
    try:
        with np.errstate(all="ignore"):
            results = (first_result, apply(other), apply(mixed))
            if not _differ(_joined(first_result, results[1]), results[2], mixed):
                return
            for block, result in [*zip(blocks, results, strict=True)] * REPEATS:
                if not np.array_equal(apply(block), result, equal_nan=True):
                    return
    except Exception:  # noqa: BLE001 - if these rows fail, they fail in the run too, which reports it
        return
    sentence = "its result for a row depends on the other rows of the block, so it would change with the blocks"
    remedy = "Compute what spans the rows first, as in mean = x.mean(axis=0), and pass lambda rows: rows - mean."
    raise ArgumentError("function", "one that mixes rows", "one that maps each row alone", remedy, sentence=sentence)


def _joined(first: np.ndarray, other: np.ndarray) -> np.ndarray:
    return np.concatenate([first[:1], other[1:]])


def _differ(expected: np.ndarray, result: np.ndarray, arguments: Block) -> bool:
    """Whether two results differ by more than their rounding. An infinity or a NaN proves nothing."""
    if np.array_equal(expected, result):
        return False
    if result.dtype.kind in "biu":
        return True
    allowed = RESULT_TOLERANCE * _largest(expected)
    for argument in arguments:
        if argument.dtype.kind == "f":
            allowed += ARGUMENT_ROUNDINGS * float(np.finfo(argument.dtype).eps) * _largest(argument)
    return _largest(result.astype(np.float64) - expected.astype(np.float64)) > allowed


def _largest(values: np.ndarray) -> float:
    return float(np.abs(values[np.isfinite(values)]).max(initial=0))
