"""Compare results of several arrays, such as gradients, or the scores and indices of ``top_k``."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from textwrap import indent
from typing import Any

import numpy as np

from ...scoring.block_statistics import BlockStatistics
from ...storage import describe_argument
from ...storage.arguments.pairing import axes_of, check_axes
from ...storage.arguments.same_arrays import refuse_same_array
from ...storage.libraries.recomputation import watching_recomputation
from ...system.errors import ArgumentError
from ...system.pickles import defaults_for_new_base_fields
from ...system.units import counted
from ..reading.block_reading import read_block
from ..reading.comparable import comparable, is_integer
from ..reports.coverage import is_only_nan, sum_of
from ..reports.error_report import ErrorReport
from ..reports.tolerance import HEADINGS, Tolerance, Verdict, worst_verdict
from .arrays import compare_arrays
from .ties import find_ties, score_differences


@defaults_for_new_base_fields
@dataclass(frozen=True, slots=True, repr=False)
class TupleReport(ErrorReport):
    """The `Report` of `compare` for results that consist of several arrays, such as gradients.

    It also has the attributes of an `ErrorReport`. Their counts are summed over all arrays. Their errors and tolerance
    describe the worst array, which has the worst verdict and then the largest error. Each index starts with the
    position of that array in the result.

    Attributes
    ----------
    arrays : tuple of ErrorReport
        One report for each array, in order.
    """

    arrays: tuple[ErrorReport, ...] = ()

    @property
    def verdict(self) -> Verdict:
        return worst_verdict(report.verdict for report in self.arrays)

    def __str__(self) -> str:
        lines = [f"{HEADINGS[self.verdict]}: {len(self.arrays)} arrays, each by the tolerance of its type"]
        lines += [indent(f"[{position}] {report}", "  ") for position, report in enumerate(self.arrays)]
        lines += [f"  {origin}" for origin in self.origins]
        return "\n".join(lines)


def has_several_arrays(result: Any, argument: str) -> bool:
    """Whether ``result`` is statistics, a tuple of arrays, or a list of arrays that are not the rows of one array."""
    if isinstance(result, BlockStatistics):
        return True
    if not isinstance(result, (tuple, list)) or not result:
        return False
    for item in result:
        describe_argument(item, argument).check_open()
        if not getattr(item, "shape", ()):  # a number, or a nested list
            return False
    kinds = {(tuple(item.shape), str(getattr(item, "dtype", ""))) for item in result}
    return isinstance(result, tuple) or len(kinds) > 1


@watching_recomputation()  # so that each Dask array is examined once, and not for each block
def compare_results(
    out: Any, reference: Any, tolerance: Tolerance | float | None, progress: bool | None = None
) -> ErrorReport:
    """Compare two arrays, or two results of several arrays, by position. Raises ArgumentError."""
    if has_several_arrays(out, "out") or has_several_arrays(reference, "reference"):
        return compare_tuples(out, reference, tolerance, progress)
    got = comparable(out, "out")
    expected = comparable(reference, "reference")
    refuse_other_order([(out, reference)])
    report = compare_arrays(got, expected, tolerance, progress=progress)
    refuse_same_array([(out, reference)])
    return report


def refuse_other_order(pairs: Iterable[tuple[Any, Any]]) -> None:
    """Raise ArgumentError if the dimensions or labels of a result contradict those of its reference."""
    for out, reference in pairs:
        check_axes(axes_of(out), axes_of(reference), "out", "reference")


def compare_tuples(out: Any, reference: Any, tolerance: Tolerance | float | None, progress: bool | None) -> TupleReport:
    """Compare each array of ``out`` with that of ``reference``. Integers must be equal, whatever the ``tolerance``."""
    got = _arrays_of(out, "out", reference)
    expected = _arrays_of(reference, "reference", out)
    if len(got) != len(expected):
        wanted = f"{len(expected)}, as the reference has"
        sentence = f"it has {counted(len(got), 'array')}, but the reference has {len(expected)}"
        remedy = "Compare results of the same function."
        raise ArgumentError("out", f"{len(got)} arrays", wanted, remedy, sentence=sentence)
    are_sequences = isinstance(out, (tuple, list)) and isinstance(reference, (tuple, list))
    if are_sequences:
        refuse_other_order(zip(out, reference, strict=True))
    reports: list[ErrorReport] = []
    for array, expected_array in zip(got, expected, strict=True):
        if not is_integer(array):
            lse = (got[1], expected[1]) if len(got) == 2 and not reports else None  # as in an output of attention
            reports.append(compare_arrays(array, expected_array, tolerance, lse, progress))
        elif _is_top_k(got) and _is_top_k(expected):
            indices = _IndicesUpToTies(got, expected, reports[0].tolerance.row)
            report = compare_arrays(indices, expected_array, None, progress=progress)
            reports.append(replace(report, undetermined=indices.undetermined_rows))
        else:
            reports.append(compare_arrays(array, expected_array, None, progress=progress))
    if are_sequences:
        if all(report.passed for report in reports):  # a failure of one array holds, even if another is shared
            refuse_same_array(zip(out, reference, strict=True))
    else:
        refuse_same_array([(out, reference)])
    return _joined(reports)


def _arrays_of(result: Any, argument: str, other: Any) -> list[Any]:
    """Return the arrays of ``result``. One array may be a stack of those that the ``other`` result has."""
    if isinstance(result, BlockStatistics):  # m, l and acc depend on the reference score that a kernel has picked
        arrays = [result.output(), result.lse()]
    elif isinstance(result, (tuple, list)):
        arrays = list(result)
    else:
        stack = comparable(result, argument)
        if not isinstance(other, (tuple, list)) or tuple(stack.shape) != (len(other), *other[0].shape):
            remedy = "Pass everything that both calls have returned, or one array of each."
            sentence = "it is a single array, but the other result has several"
            raise ArgumentError(argument, "one array", "several, as the other result has", remedy, sentence=sentence)
        arrays = [stack[position] for position in range(len(other))]
    return [comparable(array, argument) for array in arrays]


def _is_top_k(arrays: Sequence[Any]) -> bool:
    """Whether ``arrays`` are scores and their indices."""
    if len(arrays) != 2:
        return False
    scores, indices = arrays
    return tuple(scores.shape) == tuple(indices.shape) and not is_integer(scores) and is_integer(indices)


class _IndicesUpToTies:
    """The indices of ``top_k``. A row that differs from the reference only by near ties reads as the reference's.

    So does a row that ties may explain, but only the inputs can tell. Such rows count as ``undetermined_rows``, like
    those in which one score differs, although their norm may hide it.
    """

    def __init__(self, got: Sequence[Any], expected: Sequence[Any], tolerance: float) -> None:
        self._scores, self._indices = got
        self._expected_scores, self._expected = expected
        self.shape = self._indices.shape
        self.dtype = self._indices.dtype
        self.undetermined_rows = 0
        self._tolerance = tolerance

    def __getitem__(self, key: tuple[Any, ...]) -> np.ndarray:
        indices = read_block(self._indices, key, "out")
        expected = read_block(self._expected, key, "reference")
        scores = read_block(self._expected_scores, key, "reference").astype(np.float64)
        got_scores = read_block(self._scores, key, "out").astype(np.float64)
        indices = np.where(np.isnan(got_scores) & np.isnan(scores), expected, indices)  # these do not count
        ties = find_ties(indices, expected, scores, self._tolerance)
        self.undetermined_rows += int((ties.open | (score_differences(got_scores, scores) > self._tolerance)).sum())
        return np.where((ties.settled | ties.open)[..., None], expected, indices)


def _joined(reports: Sequence[ErrorReport]) -> TupleReport:
    verdict = worst_verdict(report.verdict for report in reports)
    positions = [position for position, report in enumerate(reports) if report.verdict == verdict]
    position = max(positions, key=lambda position: reports[position].frobenius)
    worst = reports[position]
    coverages = [report.coverage for report in reports]
    return TupleReport(
        frobenius=worst.frobenius,
        worst_row=replace(worst.worst_row, index=(position, *worst.worst_row.index)),
        worst_element=replace(worst.worst_element, index=(position, *worst.worst_element.index)),
        nans=sum(report.nans for report in reports),
        infs=sum(report.infs for report in reports),
        mismatches=sum(report.mismatches for report in reports),
        rows=sum(report.rows for report in reports),
        tolerance=worst.tolerance,
        undetermined=sum(report.undetermined for report in reports),
        coverage=sum_of(coverages, only_nan=any(map(is_only_nan, coverages))),
        arrays=tuple(reports),
    )
