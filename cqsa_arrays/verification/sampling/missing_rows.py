"""References for the missing cells of patches in q, whose results must be missing."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from ...engine.missing_rows import missing_value
from ...operations.attention.reference.rows import ExpectedAttention, ReferenceRows, Rounding
from ...planner.sample import Expected


def expected_with_gaps(expected: Expected, is_missing: np.ndarray, dtype: np.dtype) -> Expected:
    """Return the ``expected`` rows of an output of ``dtype``. Those that are marked must be missing, without excuse."""

    def cleared(marks: np.ndarray | None) -> np.ndarray | None:
        return None if marks is None else _replaced(marks, is_missing, False)

    if isinstance(expected, ExpectedAttention):
        expected = replace(expected, exact=reference_with_gaps(expected.exact, is_missing))
    return replace(
        expected,
        values=_replaced(expected.values, is_missing, float(missing_value(dtype))),
        allowed=_replaced(expected.allowed, is_missing, 0.0),
        may_be_nan=cleared(expected.may_be_nan),
        may_overflow=cleared(expected.may_overflow),
        is_unbounded=cleared(expected.is_unbounded),
        is_open=cleared(expected.is_open),
        misorders_ties=cleared(expected.misorders_ties),
    )


def reference_with_gaps(reference: ReferenceRows, is_missing: np.ndarray) -> ReferenceRows:
    """Return the ``reference`` of attention with NaN, and no errors of rounding, in the marked rows."""
    bounds = reference.rounding.out, reference.rounding.lse, reference.rounding.spread, reference.rounding.running
    rounding = Rounding(*(_replaced(bound, is_missing, 0.0) for bound in bounds))
    out = _replaced(reference.out, is_missing, np.nan)
    lse = _replaced(reference.lse, is_missing, np.nan)
    out_if_hidden = None if reference.out_if_hidden is None else _replaced(reference.out_if_hidden, is_missing, np.nan)
    return replace(reference, out=out, lse=lse, rounding=rounding, out_if_hidden=out_if_hidden)


def _replaced(array: np.ndarray, is_missing: np.ndarray, value: float) -> np.ndarray:
    """Return a copy of ``array``, (batch, heads, rows, ...), with ``value`` in the marked rows."""
    copy = array.copy()
    copy[:, :, is_missing] = value
    return copy
