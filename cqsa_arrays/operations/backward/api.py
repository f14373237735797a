"""The public functions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from numpy.typing import ArrayLike

from ...calls.options import DEFAULTS, Options
from ...calls.request import Request
from ...scoring.scores.score import Distance
from ..entry import Array, Call, operation
from .column_sums import ColumnSums
from .forward import with_forward
from .reduction import KeyGradients


@operation
def attention_backward(
    q: Any,
    k: Any,
    v: Any,
    grad_output: Any,
    *,
    forward: Any = None,
    causal: bool = False,
    mask: Any = None,
    scale: ArrayLike | None = None,
    softcap: float | None = None,
    score: Distance | Callable[..., Any] | None = None,
    bias: Any = None,
    layout: str | None = None,
    memory: int | str | None = None,
    device: str | Sequence[str] = "auto",
    dtype: Any = None,
    out: Any = None,
    options: Options = DEFAULTS,
) -> Call[tuple[Array, Array, Array]]:
    """Compute the gradients of ``sum(attention(q, k, v) * grad_output)`` by q, k and v, in bounded memory.

    Parameters
    ----------
    q, k, v : array_like
        Queries, keys and values, as for `attention`.
    grad_output : array_like, shape (batch, heads, Nq, Dv)
        The gradient of a loss by the result of `attention`, in its layout. Its type is promoted with theirs.
    forward : BlockStatistics, path or DiskArray, optional
        What `statistics` returned, or the file that `attention` wrote, for the same inputs and keywords. Without it,
        or if it has fewer digits than the arithmetic, the forward pass runs first. A file is checked against the inputs
        and keywords, statistics only for their shape.
    causal, mask, scale, softcap, score, bias : optional
        As for `attention`. They are constants, and get no gradient.
    layout, memory, device, dtype : optional
        As for `attention`.
    out : tuple of three arrays or path, optional
        Arrays to fill, or a new file, which gets /dq, /dk, /dv and a few numbers of each query for `verify`.
    options : Options, optional
        Less common settings, such as jobs that can be resumed.

    Returns
    -------
    dq, dk, dv : arrays
        The gradients, with the shapes, layouts and libraries of ``q``, ``k`` and ``v``. A key head sums all its query
        heads. Queries that see no key, and keys that no query sees, have the gradient 0.

    Raises
    ------
    ArgumentError
        If an argument cannot be used, such as a ``grad_output`` of another shape or a file of other inputs.
    BudgetError, DeviceError, StorageError
        As for `attention`.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> q, k, v, grad_output = np.random.default_rng(0).standard_normal((4, 2, 100, 16))
    >>> forward = cqsa.statistics(q, k, v, causal=True)
    >>> dq, dk, dv = cqsa.attention_backward(q, k, v, grad_output, forward=forward, causal=True)
    >>> bool(np.isclose((dv * v).sum(), (forward.output() * grad_output).sum()))  # attention is linear in v
    True
    """
    request = Request(
        reduction=KeyGradients(), q=q, k=k, v=v, others={"grad_output": grad_output}, causal=causal, mask=mask,
        scale=scale, softcap=softcap, score=score, bias=bias, layout=layout, memory=memory, device=device, dtype=dtype,
        out=out, options=options,
    )  # fmt: skip
    if forward is not None:
        request = with_forward(request, forward)
    return Call(request)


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
) -> Call[Array]:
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
        others. Those of a head add up to the number of queries that see a key. The array is of the library of ``k``.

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
    request = Request(
        reduction=ColumnSums(), q=q, k=k, causal=causal, mask=mask, scale=scale, softcap=softcap, score=score,
        bias=bias, layout=layout, memory=memory, device=device, out=out, options=options,
    )  # fmt: skip
    return Call(request)
