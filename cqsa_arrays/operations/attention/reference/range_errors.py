"""What the limited range of a kernel's arithmetic may do to rows of attention: flushed weights, underflow, overflow."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from ...exact import finite
from ...float_limits import FloatLimits, split_errors
from .steps import Scores

# Above this many steps, a float16 weight has all its digits.
_SUBNORMAL_STEPS = 2.0**11
# So has a larger weight in two float16 parts.
_MIN_SPLIT_WEIGHT = 2.0**-17
# A small weight counts for this many keys around it, so that a longer block does not widen the errors.
_SPAN_KEYS = 4096


@dataclass(frozen=True, slots=True, eq=False)
class RangeErrors:
    """Each element of some rows may lie so far ``below`` or ``above`` its exact value, (..., R, Dv).

    The other arrays are (..., R). ``largest_value`` is the largest finite element of the blocks that a row sees. A row
    ``may_be_nan`` if one of its scores may overflow. It ``is_unbounded`` if overflow may remove a key that has weight.
    """

    below: np.ndarray
    above: np.ndarray
    largest_value: np.ndarray
    may_be_nan: np.ndarray
    is_unbounded: np.ndarray

    @classmethod
    def none(cls, shape: tuple[int, ...]) -> RangeErrors:
        """Return the record for rows that see no key."""
        rows = shape[:-1]
        return cls(np.zeros(shape), np.zeros(shape), np.zeros(rows), np.zeros(rows, bool), np.zeros(rows, bool))

    @classmethod
    def of_block(
        cls, pairs: Scores, shift: np.ndarray, weights: np.ndarray, values: np.ndarray, largest_value: float,
        limits: FloatLimits, score_error: float,
    ) -> RangeErrors:  # fmt: skip
        """Return the record for finite ``values`` (n, Dv), with the unnormalized ``weights`` exp(score - ``shift``)."""
        block = cls.none((*shift.shape, values.shape[1]))
        block.largest_value[...] = largest_value
        for errors in (block.below, block.above):
            errors += min(limits.term_step, largest_value) * len(values)
        smallest_near = _smallest_in_spans(weights)
        smallest = np.fmin.reduce(smallest_near)
        if smallest < limits.min_weight:
            block._add_flushed(weights, values, limits.min_weight)
        if smallest < _SUBNORMAL_STEPS * limits.weight_step:
            steps = np.where(smallest_near < _SUBNORMAL_STEPS * limits.weight_step, limits.weight_step, 0.0)
            block._add_rounded(np.minimum(finite(weights), steps), values)
        if smallest < _MIN_SPLIT_WEIGHT and limits.splits_weights:
            block._add_rounded(np.where(smallest_near < _MIN_SPLIT_WEIGHT, split_errors(finite(weights)), 0.0), values)
        if pairs.overflows is not None:
            visible = True if pairs.visible is None else pairs.visible
            errors = 2 * score_error * finite(pairs.sizes + np.abs(pairs.scores))
            is_negligible = pairs.scores + errors - shift[..., None] < np.log(limits.min_weight)
            block.may_be_nan[...] = (pairs.overflows.may_be_nan & visible).any(axis=-1)
            block.is_unbounded[...] = (pairs.overflows.may_drop & visible & ~is_negligible).any(axis=-1)
        return block

    def _add_flushed(self, weights: np.ndarray, values: np.ndarray, min_weight: float) -> None:
        """A weight that counts as 0 takes its term away, so the sign of its value tells which way the sum moves."""
        is_flushed = (weights > 0) & (weights < min_weight)
        if is_flushed.any():
            flushed = np.where(is_flushed, weights, 0.0)
            self.below[...] += flushed @ np.maximum(values, 0)
            self.above[...] += flushed @ np.maximum(-values, 0)

    def _add_rounded(self, weight_errors: np.ndarray, values: np.ndarray) -> None:
        errors = weight_errors @ np.abs(values)
        self.below[...] += errors
        self.above[...] += errors

    def merge(self, other: RangeErrors, rows: tuple[int | slice | np.ndarray, ...]) -> None:
        """Add the keys of ``other``, which has only the ``rows`` that this index selects."""
        self.below[rows] += other.below
        self.above[rows] += other.above
        self.largest_value[rows] = np.maximum(self.largest_value[rows], other.largest_value)
        self.may_be_nan[rows] |= other.may_be_nan
        self.is_unbounded[rows] |= other.is_unbounded

    def normalize(self, weight_sums: np.ndarray) -> None:
        """Divide the errors by the ``weight_sums`` (..., R) of their rows."""
        for errors in (self.below, self.above):
            errors[...] = finite(errors / weight_sums[..., None])


def _smallest_in_spans(weights: np.ndarray) -> np.ndarray:
    """Return for each key the smallest of the ``weights`` (..., n) in its span of ``_SPAN_KEYS`` keys, (n,)."""
    keys = weights.shape[-1]
    of_keys = np.fmin.reduce(weights.reshape(-1, keys), axis=0)
    of_spans = np.fmin.reduceat(of_keys, np.arange(0, keys, _SPAN_KEYS))
    return np.repeat(of_spans, min(keys, _SPAN_KEYS))[:keys]
