"""The public function."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from numpy.typing import ArrayLike

from ...calls.arguments import checked_integer
from ...calls.options import DEFAULTS, Options
from ...calls.request import Request, describe_arguments
from ...scoring.scores.score import Distance
from ..entry import Array, Call, operation
from .reduction import MAX_COUNT, TopK


@operation
def top_k(
    q: Any,
    k: Any,
    count: int,
    *,
    causal: bool = False,
    mask: Any = None,
    scale: ArrayLike | None = None,
    softcap: float | None = None,
    score: Distance | Callable[..., Any] | None = None,
    bias: Any = None,
    layout: str | None = None,
    memory: float | str | None = None,
    device: str | Sequence[str] = "auto",
    out: Any = None,
    options: Options = DEFAULTS,
) -> Call[tuple[Array, Array]]:
    """Find the keys with the highest scores for each query, exactly and within a memory budget.

    These are the keys that receive the most attention. With ``score=laplacian(1)`` they are the nearest neighbours, and
    the scores are the negative Euclidean distances.

    .. versionadded:: 0.2.0

    Parameters
    ----------
    q, k : array_like
        Queries and keys, as for `attention`.
    count : int
        The number of keys to find for each query, at least 1. It may exceed the number of keys.
    causal, mask, scale, softcap, score, bias, layout, memory, device : optional
        As for `attention`. For unscaled dot products, pass ``scale=1``.
    out : tuple of two arrays, or path, optional
        Arrays to fill with the scores and the indices, or the path of a new file. A file contains /scores and /indices.
    options : Options, optional
        Less common settings, such as whether the call is a job that can be resumed.

    Returns
    -------
    scores : array, shape (batch, heads, Nq, count)
        The scores in descending order, in the layout and array library of ``q``. The dtype is float32, unless the
        inputs are float64 or a sample of them has scores outside the range of float32. Then it is float64.
    indices : array of int64, shape (batch, heads, Nq, count)
        The positions of these keys in ``k``. JAX converts them to int32 unless its 64-bit types are enabled. If an
        index would not fit in int32, they are returned as a NumPy or CuPy array instead.

    Raises
    ------
    ArgumentError
        As for `attention`, and if a query without NaN sees a key whose vector, bias or table entry is NaN, unless an
        input is on a GPU.
    BudgetError, DeviceError, StorageError
        As for `attention`.

    Notes
    -----
    If two keys have equal scores, the lower index comes first. A NaN score ranks above all others, so it is never lost.
    A score of -inf hides its key. If a query sees fewer than ``count`` keys, its remaining scores are -inf and its
    remaining indices are -1. A query with NaN has no neighbours: its scores are NaN, and its indices are -1.

    With `gaussian` or `laplacian` and no bias, in up to 15 dimensions and for a ``count`` of up to 256, a large call on
    the CPU searches a k-d tree of the keys. Points that exceed ``memory`` are sorted through scratch files. The mask
    may select keys and queries, show or hide `segments`, and hide a window, as ``~window(0, 0)`` does. The results are
    the same as without the tree.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> points = np.array([[6.0, 8.0], [0.0, 1.0], [3.0, 4.0]])
    >>> scores, indices = cqsa.top_k(np.zeros((1, 2)), points, 2, score=cqsa.laplacian(1))
    >>> -scores, indices
    (array([[1., 5.]]), array([[1, 2]]))
    """
    count = checked_integer(count, "count", 1, "It is the number of keys to find for each query.", MAX_COUNT)
    request = Request(
        reduction=TopK(count), arguments=describe_arguments(q=q, k=k, bias=bias), causal=causal, mask=mask, scale=scale,
        softcap=softcap, score=score, layout=layout, memory=memory, device=device, out=out, options=options,
    )  # fmt: skip
    return Call(request)
