"""Masks that a user's function defines, and tables of numbers that functions of masks and scores can look up."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from .scoring.expressions.advice import LARGE_INTEGERS
from .scoring.expressions.integers import INTEGER_LIMIT
from .scoring.expressions.tracing import trace_condition
from .scoring.expressions.tree import Table
from .scoring.masking.base import Mask
from .scoring.masking.condition import Condition
from .storage import as_floats, describe_argument
from .storage.arguments.meanings import is_stored, meaning_of, refuse_missing_entries
from .storage.arguments.parameter_labels import kept_axes
from .storage.base.kept_files import keeps_files
from .storage.libraries.sliced import as_block
from .system.errors import ArgumentError
from .system.untraced import untraced

_LARGEST = float(np.finfo(np.float64).max)
# Rounding may move an integer by this share of the usual gap between the integers of its table.
_MAX_GAP_SHARE = 1e-3


@untraced
@keeps_files
def table(values: Any) -> Table:
    """Return a table of numbers that a score function or a `visible` condition can look up, as in ``slopes[head]``.

    .. versionadded:: 0.1.0
       In the second release with this number, commit 2f2028e.

    Parameters
    ----------
    values : array_like, shape (n,)
        Numbers or booleans, such as one for each head, query or key. They are copied to float64, which rounds integers
        beyond 2^53. NaN and infinities are allowed if a score function indexes the table with ``query`` or ``key``.
        In a file, NaN counts as a missing entry.

    Returns
    -------
    Table
        Index it with ``head``, ``query``, ``key`` or ``key - query``. A condition may also index it with ``batch``.
        In one score function, the tables of ``head`` and of ``key - query`` may hold 65,536 numbers in total. Those of
        ``query`` and ``key`` have no limit, but beyond that total they count in the memory budget, unless the call
        skips distant points and can sort them through files.

    Raises
    ------
    ArgumentError
        If ``values`` is not a one-dimensional array of numbers, has missing entries, or if rounding would blur the
        differences of its integers. A function is refused if it compares tables of times in different units, or codes
        of different categories, or if the labels of a table contradict those of the inputs.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> q, k, v = np.random.default_rng(0).standard_normal((3, 2, 50, 8))
    >>> slopes = cqsa.table([0.5, 0.25])
    >>> out = cqsa.attention(q, k, v, score=lambda product, query, key, head: product - slopes[head] * abs(key - query))
    >>> bool(np.allclose(out, cqsa.attention(q, k, v, bias=cqsa.alibi([0.5, 0.25]))))
    True
    """
    given = describe_argument(values, "values").values()
    refuse_missing_entries(values, "values")
    numbers = given.astype(np.float32) if given.dtype.name == "bfloat16" else given
    if numbers.dtype.kind not in "biuf":
        numbers = as_floats(given, "values", _LARGEST)  # it words the refusal
    if numbers.ndim != 1 or not numbers.size:
        remedy = "Pass values.ravel() for one row or column. An array with an element for each pair is a mask or bias."
        raise ArgumentError("values", f"an array of shape {numbers.shape}", "a vector of numbers", remedy)
    _check_range(numbers)
    result = Table(numbers)
    result.units = tuple(map(str, describe_argument(values, "values").units))
    if type(values) is not np.ndarray:
        _check_missing(values, result)
        result.meaning = meaning_of(values, "values")
        result.axes = kept_axes(values, "values")
    _check_rounding(given, result)
    return result


def _check_range(numbers: np.ndarray) -> None:
    """Raise ArgumentError if a finite number is too large. In a table, a long double might become infinite."""
    is_finite = np.isfinite(numbers)
    for extreme in (numbers.min(where=is_finite, initial=0), numbers.max(where=is_finite, initial=0)):
        if abs(np.longdouble(extreme)) > _LARGEST:
            raise ArgumentError("values", extreme, f"numbers from -{_LARGEST:g} to {_LARGEST:g}")


def _check_missing(values: Any, result: Table) -> None:
    """Raise ArgumentError if a NaN of the table may stand for a masked entry of ``values``, or for a fill value."""
    if result.is_finite or not any(np.isnan(part).any() for part in result.slices()):
        return
    is_nullable = hasattr(getattr(values, "dtype", None), "na_value")  # pandas gives NaN for the nulls of such a column
    if is_stored(values) or _has_fill_value(values):  # reading has turned its fill values into NaN
        sentence = "it contains NaN or fill values"
        remedy = "If the table is meant to hold NaN, read the values first, and pass a NumPy array."
    elif is_nullable or _null_count(values) or np.ma.is_masked(as_block(values, "values")):
        sentence = "it has masked entries"
        remedy = "Say what they stand for: np.ma.filled(values, value), or fillna(value) in pandas."
    else:
        return
    raise ArgumentError("values", "missing entries", "a value for each", remedy, sentence=sentence)


def _has_fill_value(values: Any) -> bool:
    """Whether ``values`` are a variable of xarray that declares one."""
    names = {*getattr(values, "attrs", ()), *getattr(values, "encoding", ())}
    return bool(names & {"_FillValue", "missing_value"})


def _null_count(values: Any) -> int:
    """Return the nulls of a column of Arrow, which has an attribute, or of Polars, which has a method."""
    count = getattr(values, "null_count", 0)
    return int(count() if callable(count) else count)


def _check_rounding(given: np.ndarray, rounded: Table) -> None:
    """Raise ArgumentError if the table merges integers, such as ids, or blurs their differences, such as durations."""
    if given.dtype.kind not in "iu" or max(map(abs, rounded.extremes)) < INTEGER_LIMIT:
        return
    integers = np.unique(given).astype(object)  # Python's integers neither round nor overflow
    if len(integers) == 1:
        return
    errors = [int(float(integer)) - integer for integer in integers]
    is_merged = len(np.unique(rounded.numbers)) < len(integers)
    if is_merged or max(errors) - min(errors) > _MAX_GAP_SHARE * np.median(np.diff(integers)):
        sentence = "a table rounds integers beyond 2^53, which would change the differences between these"
        raise ArgumentError("values", "integers beyond 2^53", "smaller ones", LARGE_INTEGERS, sentence=sentence)


@untraced
def visible(function: Callable[..., Any]) -> Mask:
    """Return a mask that is defined by a condition, such as ``cqsa.visible(lambda query, key: key <= query)``.

    The function is called once, with symbolic arguments. The condition is then converted to intervals of visible keys
    for each query, so that hidden keys are neither read nor computed. If there would be many intervals, as for
    ``(query - key) % 2 == 0``, the condition is instead evaluated tile by tile, and fully hidden tiles are skipped.

    .. versionadded:: 0.1.0
       In the second release with this number, commit 2f2028e.

    Parameters
    ----------
    function : callable
        A function of any of the indices ``query``, ``key``, ``head`` and ``batch``. It returns True where the query
        sees the key. It may use ``+ - *``, comparisons, ``& | ^ ~``, ``abs``, ``np.minimum``, ``np.maximum``,
        ``np.clip``, ``np.where``, and a `table` of integers. It may also use ``// % **`` if the divisor or exponent is
        positive and depends on nothing but ``head`` and ``batch``. Its constants and tables must lie between -2^53 and
        2^53.

    Returns
    -------
    Mask
        Pass it as the ``mask`` argument of an operation.

    Raises
    ------
    ArgumentError
        If the function does anything else. The message shows the line. An operation that uses the mask raises it if a
        table does not have one number for each query, key or head, or if an integer could exceed 64 bits.

    Examples
    --------
    Each query sees its own position and every second key before it:

    >>> import numpy as np, cqsa_arrays as cqsa
    >>> q = k = np.zeros((5, 1))
    >>> v = np.array([[1.0], [2.0], [3.0], [4.0], [8.0]])
    >>> mask = cqsa.visible(lambda query, key: (key <= query) & ((query - key) % 2 == 0))
    >>> cqsa.attention(q, k, v, mask=mask).ravel()
    array([1., 2., 2., 3., 4.])
    """
    return Condition(trace_condition(function))
