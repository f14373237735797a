"""The public functions that make biases, for the ``bias`` argument of `attention` and other operations."""

from __future__ import annotations

from typing import Any

import numpy as np

from .scoring.ranges import Range
from .scoring.scores.bias import DistanceBias
from .storage import as_floats, as_whole
from .storage.arguments.parameter_labels import keeps_all_labels
from .system.errors import ArgumentError
from .system.untraced import untraced

# Biases and slopes up to this size keep scores finite in float32, at any distance.
_LARGEST = 2.0**32
_OFFSETS = Range(-(1 << 60), (1 << 60) + 1)
_OFFSET_ADVICE = "An offset of Nk - Nq aligns the last query with the last key."


@untraced
@keeps_all_labels(by_position=True, slopes=("qh",))
def alibi(slopes: Any, offset: int = 0) -> DistanceBias:
    """Return the ALiBi bias, which adds ``-slopes[h] * abs(i + offset - j)`` to the score of query i and key j.

    .. versionadded:: 0.1.0
       In the second release with this number, commit 2f2028e.

    Parameters
    ----------
    slopes : float or array_like of shape (heads,)
        One slope for all heads, or one for each head h. If the number of heads is a power of 2, models usually use
        ``2.0 ** (-8 * np.arange(1, heads + 1) / heads)``.
    offset : int, default 0
        The position of the first query. ``Nk - Nq`` aligns the last query with the last key.

    Returns
    -------
    DistanceBias
        Pass it as the ``bias`` argument of an operation.

    Raises
    ------
    ArgumentError
        If ``slopes`` are not finite numbers, or ``offset`` is not an integer.

    References
    ----------
    Press, Smith and Lewis, "Train Short, Test Long: Attention with Linear Biases Enables Input Length Extrapolation",
    arXiv 2108.12409.

    Examples
    --------
    With a slope of log(2), the weight halves with each step away from the query:

    >>> import numpy as np, cqsa_arrays as cqsa
    >>> q = k = np.zeros((3, 1))
    >>> cqsa.attention(q, k, np.eye(3), bias=cqsa.alibi(np.log(2)), causal=True).round(3)
    array([[1.   , 0.   , 0.   ],
           [0.333, 0.667, 0.   ],
           [0.143, 0.286, 0.571]])
    """
    numbers = as_floats(slopes, "slopes", _LARGEST)
    if numbers.ndim > 1 or not numbers.size:
        expected = "a number, or one for each head"
        remedy = "Pass an array of shape (heads,), such as slopes.ravel()."
        raise ArgumentError("slopes", f"an array of shape {numbers.shape}", expected, remedy)
    # Each head has its slope on both sides, and a table with a single 0, at the distance ``offset``.
    both_sides = np.repeat(-numbers.reshape(-1, 1), 2, axis=1)
    return DistanceBias(np.pad(both_sides, ((0, 0), (0, 1))), as_whole(offset, "offset", _OFFSETS, _OFFSET_ADVICE))


@untraced
@keeps_all_labels(by_position=True, table=("qh", ""))
def relative_bias(table: Any, offset: int = 0) -> DistanceBias:
    """Return a bias that is looked up in a table by the position of the key relative to the query, as in T5 and Swin.

    If the table has ``2 * r + 1`` entries for each head h, it adds ``table[h, r + clip(j - i - offset, -r, r)]`` to the
    score of query i and key j.

    .. versionadded:: 0.1.0
       In the second release with this number, commit 2f2028e.

    Parameters
    ----------
    table : array_like, shape (2 * r + 1,) or (heads, 2 * r + 1)
        The bias for each relative position from ``-r`` to ``r``, either for all heads or for each head. The first and
        last entries also apply to keys that are further away.
    offset : int, default 0
        The position of the first query. ``Nk - Nq`` aligns the last query with the last key.

    Returns
    -------
    DistanceBias
        Pass it as the ``bias`` argument of an operation.

    Raises
    ------
    ArgumentError
        If ``table`` contains anything but finite numbers or has an even length, or if ``offset`` is not an integer.

    References
    ----------
    For T5: Raffel et al., "Exploring the Limits of Transfer Learning with a Unified Text-to-Text Transformer", arXiv
    1910.10683.

    Examples
    --------
    Give the key just before each query twice the weight of the other keys:

    >>> import numpy as np, cqsa_arrays as cqsa
    >>> q = k = np.zeros((3, 1))
    >>> cqsa.attention(q, k, np.eye(3), bias=cqsa.relative_bias([0, 0, np.log(2), 0, 0, 0, 0])).round(3)
    array([[0.333, 0.333, 0.333],
           [0.5  , 0.25 , 0.25 ],
           [0.25 , 0.5  , 0.25 ]])
    """
    numbers = as_floats(table, "table", _LARGEST)
    if numbers.ndim not in (1, 2) or not numbers.size or numbers.shape[-1] % 2 == 0:
        is_even = numbers.ndim in (1, 2) and numbers.size > 0
        expected = "2 r + 1 numbers, for the distances from -r to r, or a row of them for each head"
        remedy = "Repeat the first or the last number to make their count odd." if is_even else ""
        raise ArgumentError("table", f"an array of shape {numbers.shape}", expected, remedy)
    entries = np.atleast_2d(numbers)
    first = as_whole(offset, "offset", _OFFSETS, _OFFSET_ADVICE) - entries.shape[1] // 2
    return DistanceBias(np.pad(entries, ((0, 0), (2, 0))), first)  # the slopes on both sides of the table are 0
