"""The public functions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from numpy.typing import ArrayLike

from ...calls.options import DEFAULTS, Options
from ...calls.request import Request, describe_arguments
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
    memory: float | str | None = None,
    device: str | Sequence[str] = "auto",
    dtype: Any = None,
    out: Any = None,
    options: Options = DEFAULTS,
) -> Call[tuple[Array, Array, Array]]:
    """Compute the gradients of a loss with respect to the queries, keys and values, within a memory budget.

    These are the gradients of ``sum(attention(q, k, v) * grad_output)``.

    .. versionadded:: 0.2.0

    Parameters
    ----------
    q, k, v : array_like
        Queries, keys and values, as for `attention`.
    grad_output : array_like, shape (batch, heads, Nq, Dv)
        The gradient of the loss with respect to the result of `attention`, in the layout of that result. Its dtype is
        promoted with the dtypes of ``q``, ``k`` and ``v``.
    forward : BlockStatistics, path or DiskArray, optional
        The forward pass for the same inputs and keywords: either the result of `statistics`, or a file that `attention`
        wrote. Both are refused if they record other keywords, and a file also if it records other inputs. If ``q``,
        ``k`` and ``v`` are in RAM, a few rows of the statistics are compared with them, or the forward pass runs again
        if that is faster. Statistics that were merged or built by hand are used as they are.

        The forward pass runs first if ``forward`` is omitted, or is less precise than the computation, or is a file
        whose inputs may have been edited. A full hash rules that out also for arrays in memory (see ``check_inputs`` in
        `Options`).
    causal, mask, scale, softcap, score, bias : optional
        As for `attention`. They are treated as constants, and have no gradient.
    layout, memory, device, dtype : optional
        As for `attention`.
    out : tuple of three arrays, or path, optional
        Arrays to fill, or the path of a new file. A file contains /dq, /dk and /dv, and a few numbers per query that
        `verify` needs.
    options : Options, optional
        Less common settings, such as whether the call is a job that can be resumed.

    Returns
    -------
    dq, dk, dv : arrays
        The gradients, with the same shapes, layouts and array libraries as ``q``, ``k`` and ``v``. If several query
        heads share a key head, their contributions are summed. The gradient is 0 for a query that sees no key, and for
        a key that no query sees.

    Raises
    ------
    ArgumentError
        If an argument is invalid, for example if ``grad_output`` has the wrong shape or ``forward`` was computed from
        other inputs.
    BudgetError, DeviceError, StorageError
        As for `attention`.

    References
    ----------
    The weights are recomputed from the statistics of the forward pass, as in Dao et al., "FlashAttention: Fast and
    Memory-Efficient Exact Attention with IO-Awareness", arXiv 2205.14135.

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
        reduction=KeyGradients(), arguments=describe_arguments(q=q, k=k, v=v, grad_output=grad_output, bias=bias),
        causal=causal, mask=mask, scale=scale, softcap=softcap, score=score, layout=layout, memory=memory,
        device=device, dtype=dtype, out=out, options=options,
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
    memory: float | str | None = None,
    device: str | Sequence[str] = "auto",
    out: Any = None,
    options: Options = DEFAULTS,
) -> Call[Array]:
    """Compute the attention that each key receives, which is the sum of its softmax weights over all queries.

    .. versionadded:: 0.2.0

    Parameters
    ----------
    q, k : array_like
        Queries and keys, as for `attention`.
    causal, mask, scale, softcap, score, bias, layout, memory, device : optional
        As for `attention`.
    out : array or path, optional
        An array to fill, or the path of a new file. A file contains /sums, and two numbers per query that `verify`
        needs.
    options : Options, optional
        Less common settings, such as whether the call is a job that can be resumed.

    Returns
    -------
    array, shape (batch, heads, Nk)
        One sum for each key and each query head, in the array library of ``k``. The sums of a head add up to the number
        of queries that see at least one key. The result has batch and head axes only if the inputs do. Its dtype is
        float64 for float64 inputs, and float32 otherwise.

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
        reduction=ColumnSums(), arguments=describe_arguments(q=q, k=k, bias=bias), causal=causal, mask=mask,
        scale=scale, softcap=softcap, score=score, layout=layout, memory=memory, device=device, out=out,
        options=options,
    )  # fmt: skip
    return Call(request)
