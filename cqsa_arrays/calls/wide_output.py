"""Warn of ``dtype="float64"`` in a call that computes in float32. In NumPy, that argument sets the arithmetic."""

from __future__ import annotations

import logging

import numpy as np

from .arguments import compute_dtype, resolve_dtype
from .request import Pass, Request, is_new

logger = logging.getLogger("cqsa_arrays")

FLOAT64_ADVICE = (
    'pass a float64 q. Use q.astype("float64") for an array, cqsa convert --dtype float64 for a file, or the dtype of'
    " cqsa.patches for a grid"
)

# Whether this process has warned. A loop may ask for the wider result on purpose.
_has_warned = False


def warn_of_wide_output(call: Request, checked: Pass) -> None:
    """Warn if a ``call`` on q and k asks for a float64 result, but its last pass, ``checked``, computes in float32.

    The request of a pass does not tell what the caller has asked for, because it also takes a dtype from ``out``.
    """
    global _has_warned
    if _has_warned or call.dtype is None or call.state.is_earlier_pass:  # ``verify`` repeats such a pass as a call
        return
    if not checked.inputs.named.keys() >= {"q", "k"}:
        return
    dtype = checked.inputs.q.dtype
    if compute_dtype(dtype) == "float64" or resolve_dtype(call.dtype, dtype) != np.float64:
        return
    if not is_new(checked.request):
        return
    _has_warned = True
    logger.warning(
        "the dtype float64 only widens the result: these inputs are computed in float32. To compute in float64, %s",
        FLOAT64_ADVICE,
    )
