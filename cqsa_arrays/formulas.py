"""Masks that a user's function defines, and tables of numbers that functions of masks and scores can look up."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from .scoring.expressions.tracing import trace_condition
from .scoring.expressions.tree import Table
from .scoring.masking.base import Mask
from .scoring.masking.condition import Condition
from .storage import as_floats, read_whole
from .storage.parameters import units_of
from .system.errors import ArgumentError
from .system.untraced import untraced

_LARGEST = 2.0**64


@untraced
def table(values: Any) -> Table:
    """Return numbers that a formula may look up: ``slopes = cqsa.table([0.5, 0.25])``, and in it ``slopes[head]``.

    Parameters
    ----------
    values : (n,) numbers or booleans
        One number for each head, each query or each key. The distinct tables of a score may have 65536 numbers.

    Returns
    -------
    Table
        To be indexed by ``head``, ``query``, ``key`` or ``key - query`` in a score function or in a condition of
        `visible`, there also by ``batch``.

    Raises
    ------
    ArgumentError
        If ``values`` are not finite numbers in one axis.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> q, k, v = np.random.default_rng(0).standard_normal((3, 2, 50, 8))
    >>> slopes = cqsa.table([0.5, 0.25])
    >>> out = cqsa.attention(q, k, v, score=lambda product, query, key, head: product - slopes[head] * abs(key - query))
    >>> bool(np.allclose(out, cqsa.attention(q, k, v, bias=cqsa.alibi([0.5, 0.25]))))
    True
    """
    numbers = read_whole(values, "values")
    if numbers.dtype != bool:
        numbers = as_floats(numbers, "values", _LARGEST)
    if numbers.ndim != 1 or not numbers.size:
        remedy = "Pass values.ravel() for one row or column. An array with an element for each pair is a mask or bias."
        raise ArgumentError("values", f"an array of shape {numbers.shape}", "numbers in one axis", remedy)
    result = Table(numbers)
    result.units = tuple(map(str, units_of(values, "values")))
    return result


@untraced
def visible(function: Callable[..., Any]) -> Mask:
    """Return the mask of the pairs for which ``function`` holds: ``cqsa.visible(lambda query, key: key <= query)``.

    The function is called once, with symbols. What each query sees becomes intervals of keys, so that hidden keys are
    neither read nor computed. Where these would be many, as for ``(query - key) % 2 == 0``, the condition is
    computed tile by tile, and empty tiles are skipped.

    Parameters
    ----------
    function : callable
        Its parameters are some of ``query``, ``key``, ``head`` and ``batch``, the numbers of each from 0. It returns a
        condition, made with ``+ - *``, ``// % **`` by positive constants, comparisons, ``& | ^ ~``, ``abs``,
        ``np.minimum``, ``np.maximum``, ``np.clip``, ``np.where`` and tables of whole numbers: see `table`. Divisors
        and exponents may also depend on ``head`` and ``batch``.

    Returns
    -------
    Mask
        For the ``mask`` argument of `attention`, `plan` and `statistics`. ``&`` and ``|`` combine it with masks.

    Raises
    ------
    ArgumentError
        If the function does anything else; the message names the line. A call with the mask raises it if a table does
        not have one number for each query, key or head, or if numbers could exceed 64 bits.

    Examples
    --------
    Each query sees every second key before it:

    >>> import numpy as np, cqsa_arrays as cqsa
    >>> q = k = np.zeros((5, 1))
    >>> v = np.array([[1.0], [2.0], [3.0], [4.0], [8.0]])
    >>> mask = cqsa.visible(lambda query, key: (key <= query) & ((query - key) % 2 == 0))
    >>> cqsa.attention(q, k, v, mask=mask).ravel()
    array([1., 2., 2., 3., 4.])
    """
    return Condition(trace_condition(function))
