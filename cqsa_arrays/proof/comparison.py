"""Compare an array with a reference: the errors, and whether they are within the tolerance.

Two errors must be small. The relative Frobenius error measures the whole array, but one wholly wrong row in a million
changes it by only 0.001; the relative error of the worst row finds that row. NaN never passes: an element that is NaN
or infinite in one array, and not the same in the other, counts as an infinite error.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from ..system.forks import LazyModule
from ..system.untraced import untraced
from .error_report import ErrorReport
from .tolerance import Tolerance
from .tuples import compare_results

if TYPE_CHECKING:
    from . import two_outputs
else:
    two_outputs = LazyModule(".two_outputs", __package__)  # arrays are compared without the engine


@untraced
def compare(out: Any, reference: Any, *, tolerance: Tolerance | float | None = None) -> ErrorReport | Any:
    """Return the errors of ``out`` against ``reference``: two arrays, two results of a call, or two output files.

    Parameters
    ----------
    out, reference : array-like, tuple of arrays, BlockStatistics, str or path-like
        NumPy or CuPy arrays, memory maps, h5py datasets, arrays of ``cqsa_arrays.open``, or any array with DLPack. They
        are read block by block, so they may be larger than memory. Rows are the vectors along the last axis. Of two
        output files of an operation, all results are compared. If they differ by more than the tolerance, the float64
        reference of their inputs decides whether rounding explains that. Tuples are compared array by array, and
        statistics by their output and log-sum-exp. Of the scores and indices of ``top_k``, keys with nearly equal
        scores may change places.
    tolerance : Tolerance or float, optional
        The relative Frobenius error that passes. The default depends on ``out.dtype`` and is for scores of moderate
        size: arrays do not show how large their scores were. ``verify`` takes that into account. Integers must be
        equal; a tolerance applies to them only outside tuples.

    Returns
    -------
    ErrorReport
        Print it to read it; ``report.passed`` is the verdict. The report on two output files has ``passed``,
        ``verdict``, ``to_json()``, the ``differences`` of each array, and any ``checks`` against float64. That on
        tuples also has a report on each array, as ``arrays``.

    Raises
    ------
    ArgumentError
        If the shapes differ, if an array is empty or masked, if a dataset belongs to a closed file or has attributes
        that change the meaning of its numbers, or if the dtype has no default tolerance.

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
