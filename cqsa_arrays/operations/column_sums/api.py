"""The public function."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from ...calls.options import Options
from ...calls.request import Request
from ...scoring.scores.score import Distance
from ..entry import operation
from .reduction import ColumnSums

if TYPE_CHECKING:
    from numpy.typing import ArrayLike

DEFAULTS = Options()


@operation
def column_sums(
    q: Any,
    k: Any,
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
) -> Request:
    """Compute the attention that each key receives: its softmax weights, summed over all queries.

    Parameters
    ----------
    q, k : array_like
        Queries and keys, as for `attention`.
    causal, mask, scale, softcap, score, bias, layout, memory, device : optional
        As for `attention`.
    out : array or path, optional
        An array to fill, or a new file, which gets /sums and two numbers of each query for `verify`.
    options : Options, optional
        Less common settings, such as jobs that can be resumed.

    Returns
    -------
    array, shape (batch, heads, Nk)
        The sums of each query head, without the axes that the layout lacks: float64 for float64 inputs, float32 for the
        others. Those of a head add up to the number of queries that see a key.

    Raises
    ------
    ArgumentError, BudgetError, DeviceError, StorageError
        As for `attention`.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> x = np.zeros((3, 8))
    >>> cqsa.column_sums(x, x, causal=True).round(2)  # 1 + 1/2 + 1/3, 1/2 + 1/3, 1/3
    array([1.83, 0.83, 0.33])
    """
    return Request(
        reduction=ColumnSums(), q=q, k=k, causal=causal, mask=mask, scale=scale, softcap=softcap, score=score,
        bias=bias, layout=layout, memory=memory, device=device, out=out, options=options,
    )  # fmt: skip
