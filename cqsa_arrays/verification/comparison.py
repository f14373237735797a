"""Compare an array with a reference: the errors, and whether they are within the tolerance.

Two errors must be small. The relative Frobenius error measures the whole array, but one wholly wrong row in a million
changes it by only 0.001; the relative error of the worst row finds that row. NaN never passes: an element that is NaN
or infinite in one array, and not the same in the other, counts as an infinite error.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, overload

from ..storage.base.kept_files import keeps_files
from ..system.lazy_loading import LazyModule
from ..system.lost_threads import warns_of_lost_threads
from ..system.untraced import untraced
from .comparing.tuples import compare_results
from .reports.error_report import ErrorReport
from .reports.tolerance import Report, Tolerance

if TYPE_CHECKING:
    from . import two_outputs
else:
    two_outputs = LazyModule(".two_outputs", __package__)  # arrays are compared without the engine


@overload
def compare(out: str | os.PathLike[str], reference: Any, *, tolerance: Tolerance | float | None = None) -> Report: ...
@overload
def compare(out: Any, reference: str | os.PathLike[str], *, tolerance: Tolerance | float | None = None) -> Report: ...
@overload
def compare(out: Any, reference: Any, *, tolerance: Tolerance | float | None = None) -> ErrorReport: ...
@untraced
@warns_of_lost_threads
@keeps_files
def compare(out: Any, reference: Any, *, tolerance: Tolerance | float | None = None) -> Report:
    """Compare two arrays, two results of an operation, or two output files.

    .. versionadded:: 0.1.0

    Parameters
    ----------
    out, reference : array_like, tuple of arrays, BlockStatistics, str or path-like
        The result to check, and the result to check it against. An array may be a NumPy or CuPy array, a memory map, an
        h5py dataset, a `DiskArray`, or any array that supports DLPack. Arrays are read block by block, so they may be
        larger than memory. A row is a vector along the last axis.
    tolerance : Tolerance or float, optional
        The largest relative Frobenius error that passes. The default depends on ``out.dtype``. It assumes scores of
        moderate size, because the arrays do not show how large the scores were. For large scores, use `verify`.
        Integers must be equal, unless you compare two single arrays and pass a tolerance.

    Returns
    -------
    Report
        An `ErrorReport` for two arrays, a `TupleReport` for tuples or statistics, and an `OutputComparison` for two
        output files. Two outputs that each open as one array, such as .npy files, give a `FirstArrayReport`.
        ``report.passed`` is True if every error is within the tolerance, unless an array is all NaN on both sides.
        Print the report for details.

    Raises
    ------
    ArgumentError
        If the shapes differ, if an array is empty or masked, or if the dtype has no default tolerance. Also if a
        dataset belongs to a closed file, or has attributes that change the meaning of its values. Also if an array is
        compared with itself: as one object, the same view of memory, or one stored array.

    Notes
    -----
    Elements are paired by position. Arrays that have their labels or named dimensions in different orders are refused.

    Tuples are compared array by array, and statistics by their output and log-sum-exp. In the results of `top_k`, keys
    with nearly equal scores may change places.

    For two output files, all results in the files are compared. If they differ by more than the tolerance, a float64
    reference is computed from their inputs to decide whether rounding explains the difference. The printed report
    ends with the device and the kernel that computed each file.

    Examples
    --------
    >>> import numpy as np
    >>> reference = np.linspace(1, 2, 12).reshape(3, 4)
    >>> compare((reference * (1 + 1e-7)).astype(np.float32), reference).passed
    True
    >>> indices = np.arange(12).reshape(3, 4)
    >>> [report.verdict for report in compare((reference, indices + 1), (reference, indices)).arrays]
    ['passed', 'failed']
    """
    if isinstance(out, (str, os.PathLike)) or isinstance(reference, (str, os.PathLike)):
        return two_outputs.compare_files(out, reference, tolerance=tolerance)
    return compare_results(out, reference, tolerance)
