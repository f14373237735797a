"""Check an output with another device: recompute rows there, and compare both results with float64."""

from __future__ import annotations

import os
from contextlib import ExitStack

from ..calls.arguments import checked_integer
from ..storage import Locking
from .api import opened_inputs
from .grid_reports import with_grid
from .tolerance import Report
from .verifiers import verifier_for


def compare_with_device(
    path: str | os.PathLike[str], device: str, *, rows: int = 256, seed: int = 0, locking: Locking = None
) -> Report:
    """Recompute ``rows`` consecutive rows of the output file ``path`` on ``device`` and compare both with float64.

    The first row is chosen with ``seed`` and is the same in every batch and head. The report is an
    ``OutputComparison``; for attention it is a ``PathComparison``. Raises the errors of ``verify`` and the operation.
    """
    rows = checked_integer(rows, "rows", 1, "256 rows are enough to find a systematic error.")
    seed = checked_integer(seed, "seed", 0, "Leave it out for 0.")
    with ExitStack() as stack:
        call = opened_inputs(os.fspath(path), locking)
        computation = call.computation(stack)
        outputs, arrays = call.outputs(computation, stack)
        verifier = verifier_for(call.reduction)
        all_arrays = {**call.arrays, **arrays}
        report = verifier.compare_with_device(computation, outputs, all_arrays, device=device, rows=rows, seed=seed)
    return with_grid(report, call.arrays.get("q"))
