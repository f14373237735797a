"""The exact results of some rows, and how far rounding may move them."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from ....planner.sample import Expected


@dataclass(frozen=True, slots=True, eq=False)
class Rounding:
    """The errors that rounding can cause in each row: (batch, heads, R) float64, 0 for rows that are not finite.

    ``out`` and ``lse`` bound how far rounded scores move the row's output (as a norm) and its log-sum-exp. ``spread``,
    sqrt(sum_j (p_j |v_j - out|)^2), is how far the output moves if each weight p_j has an independent relative error of
    1. ``running`` is the largest norm of the running sum of weighted values.
    """

    out: np.ndarray
    lse: np.ndarray
    spread: np.ndarray
    running: np.ndarray


@dataclass(frozen=True, slots=True, eq=False)
class ReferenceRows:
    """Exact results of R chosen query rows, the same for every batch and head.

    ``rows`` (R,) int64 are token numbers, ``out`` (batch, heads, R, Dv) and ``lse`` (batch, heads, R) are float64.
    ``rounding``, for ``arithmetic``, is None unless it was requested.
    """

    rows: np.ndarray
    out: np.ndarray
    lse: np.ndarray
    rounding: Rounding | None = None
    arithmetic: str | None = None


@dataclass(frozen=True, slots=True, eq=False)
class ExpectedAttention(Expected):
    """The output of attention, with the log-sum-exp and the further bounds that an ``ErrorReport`` needs."""

    exact: ReferenceRows
