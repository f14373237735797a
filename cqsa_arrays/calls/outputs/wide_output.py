"""Decide whether the argument ``dtype`` sets the arithmetic. As in NumPy, an array ``out`` alone does not."""

from __future__ import annotations

import numpy as np

from ...system.errors import ArgumentError
from ..arguments import resolve_dtype
from ..request import Request, unfinished_call


def asks_for_float64(request: Request) -> bool:
    """Whether a ``checked_request`` computes in float64 whatever its inputs are, because its caller names that dtype.

    A job keeps the arithmetic with which it began. Before 0.11.0, the dtype only widened the result.
    """
    if request.state.has_implied_dtype or not is_float64(request.dtype):
        return False
    record = unfinished_call(request)
    if record is None:
        return True
    # The record has the shape and the dtype of each input that kernels read.
    recorded = [record.problem.get(spec.name) for spec in request.reduction.inputs if spec.promoted]
    return all("float64" in entry for entry in recorded if isinstance(entry, list))


def is_float64(dtype: object) -> bool:
    """Whether the argument ``dtype`` names float64."""
    if dtype is None:
        return False
    try:
        return resolve_dtype(dtype, np.dtype(np.float64)) == np.float64
    except ArgumentError:  # ``map_rows`` takes integer types, and the check of the outputs refuses all others
        return False
