"""Check a sample of the rows of finished outputs, and enlarge it if it holds no number."""

from __future__ import annotations

from functools import partial

from ..engine import Inputs
from .checks import Computation, RowChoice, StoredArrays, with_rows
from .error_report import ErrorReport
from .outputs_report import OutputsReport
from .row_search import MAX_PLACES, RowSearch, all_nan_outputs
from .verifiers import verifier_for


def check_sample(
    computation: Computation, outputs: Inputs, rows: RowChoice, *, seed: int | None, tolerance: float | None = None,
    progress: bool | None = False, arrays: StoredArrays | None = None, max_places: int = MAX_PLACES,
) -> ErrorReport | OutputsReport:  # fmt: skip
    """Like ``Verifier.check_rows``. If the ``rows`` of an output are all NaN, look at up to ``max_places`` others.

    ``seed`` is that of the sample, or None if all rows are checked.
    """
    verifier = verifier_for(computation.reduction)
    check = partial(
        verifier.check_rows, computation, outputs, seed=seed, tolerance=tolerance, progress=progress, arrays=arrays
    )
    report = check(rows)
    if seed is None:
        return report
    tokens = RowSearch(computation, outputs, arrays, rows, seed, max_places).find(all_nan_outputs(report))
    if not tokens.size:
        return report
    return check(with_rows(rows, tokens))
