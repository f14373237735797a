"""Check a sample of the rows of finished outputs, and enlarge it if it holds no number."""

from __future__ import annotations

from collections.abc import Mapping

from ...engine import Inputs
from ...planner.sample import Expected
from ...storage.arguments.changes import releasing_idle_files
from ..reports.coverage import out_of
from ..reports.error_report import ErrorReport
from ..reports.outputs_report import OutputsReport
from ..reports.tolerance import tolerance_error
from .attention_rows import attention_reference, compare_rows
from .checks import Computation, RowChoice, StoredArrays, compare_outputs, row_count, tolerance_dtype, with_rows
from .row_search import MAX_PLACES, RowSearch, all_nan_outputs


def check_sample(
    computation: Computation, outputs: Inputs, rows: RowChoice, *, seed: int | None, tolerance: float | None = None,
    progress: bool | None = False, arrays: StoredArrays | None = None, max_places: int = MAX_PLACES,
) -> ErrorReport | OutputsReport:  # fmt: skip
    """Compare ``rows`` of ``outputs`` with float64. If those of one are all NaN, look at up to ``max_places`` others.

    ``seed`` is that of the sample, or None if all rows are checked. ``arrays`` are the same outputs as arrays of a
    file, if they are in one.
    """
    if tolerance is not None and not tolerance >= 0:
        raise tolerance_error(tolerance)

    def check(rows: RowChoice) -> ErrorReport | OutputsReport:
        expected = computation.expected_without_bounds(outputs, rows, progress)
        if expected is not None:
            report = compare(expected)
            if _needs_no_bounds(report):
                return report
        return compare(computation.expected(outputs, rows, progress))

    def compare(expected: Mapping[str, Expected]) -> ErrorReport | OutputsReport:
        if not computation.is_softmax:
            return compare_outputs(computation, outputs, expected, tolerance=tolerance, arrays=arrays)
        reference = attention_reference(expected)
        out = computation.output_rows(outputs, arrays, "out", reference.rows)
        lse = None
        if "lse" in outputs.named:
            lse = computation.output_rows(outputs, arrays, "lse", reference.rows)[..., 0]
        dtype = tolerance_dtype(outputs["out"].dtype, computation.dtype, computation.device)
        report = compare_rows(
            out, lse, reference, dtype, seed=seed, tolerance=tolerance, stored=outputs["out"].dtype,
            of_distances=computation.has_distances,
        )  # fmt: skip
        return out_of(report, row_count(outputs["out"]))

    with releasing_idle_files([*computation.inputs.named.values(), *outputs.named.values()]):
        report = check(rows)
        if seed is None:
            return report
        tokens = RowSearch(computation, outputs, arrays, rows, seed, max_places).find(all_nan_outputs(report))
        if not tokens.size:
            return report
        return check(with_rows(rows, tokens))


def _needs_no_bounds(report: ErrorReport | OutputsReport) -> bool:
    """Whether a ``report`` without error bounds has the verdict of one with them.

    Beyond the plain tolerance of a row, an error that flushed weights explain would leave that row undetermined.
    """
    if isinstance(report, ErrorReport) and report.worst_row.error > report.tolerance.row:
        return False
    return report.passed
