"""The public function."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from numpy.typing import ArrayLike

from ...calls.arguments import checked_integer
from ...calls.options import DEFAULTS, Options
from ...calls.request import Request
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
    memory: int | str | None = None,
    device: str | Sequence[str] = "auto",
    out: Any = None,
    options: Options = DEFAULTS,
) -> Call[tuple[Array, Array]]:
    """Find the keys with the highest scores for each query, exactly and in bounded memory.

    These are the keys that get the most attention. With ``score=laplacian(1)`` they are the nearest neighbours, and the
    scores are minus their Euclidean distances.

    Parameters
    ----------
    q, k : array_like
        Queries and keys, as for `attention`.
    count : int
        Number of keys for each query, at least 1. It may exceed the number of keys.
    causal, mask, scale, softcap, score, bias, layout, memory, device : optional
        As for `attention`. For plain dot products pass ``scale=1``.
    out : tuple of two arrays, or path, optional
        Arrays to fill with the scores and the indices, or a new file, which gets them as /scores and /indices.
    options : Options, optional
        Less common settings, such as jobs that can be resumed.

    Returns
    -------
    scores : array, shape (batch, heads, Nq, count)
        Best first, in the layout and library of ``q``: float64 for float64 inputs, and if samples of the inputs show
        that scores leave the range of float32; otherwise float32.
    indices : array of int64, shape (batch, heads, Nq, count)
        Positions of these keys in ``k``. JAX makes them int32 unless its 64-bit types are enabled; if an index
        would not fit, they stay a NumPy or CuPy array.

    Raises
    ------
    ArgumentError, BudgetError, DeviceError, StorageError
        As for `attention`.

    Notes
    -----
    Of keys with equal scores, the lower index comes first. A NaN score ranks above all others, so it is never lost. A
    score of -inf hides its key. If a query sees fewer than ``count`` keys, the other places hold -inf and -1.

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
        q=q, k=k, causal=causal, mask=mask, scale=scale, softcap=softcap, score=score, bias=bias,
        layout=layout, memory=memory, device=device, out=out, options=options, reduction=TopK(count),
    )  # fmt: skip
    return Call(request)
