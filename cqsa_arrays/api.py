"""Attention and its relatives. Each function describes a call; ``operation`` checks, plans and runs it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from .calls.options import DEFAULTS, Options
from .calls.request import Request
from .operations.attention.reduction import LogSumExp, SoftmaxAttention, Statistics
from .operations.entry import Array, Call, operation
from .planner import Plan
from .scoring.block_statistics import BlockStatistics
from .scoring.scores.score import Distance
from .system.untraced import untraced

if TYPE_CHECKING:
    from numpy.typing import ArrayLike

_ATTENTION = SoftmaxAttention()


@operation
def attention(
    q: Any,
    k: Any,
    v: Any,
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
    dtype: Any = None,
    out: Any = None,
    options: Options = DEFAULTS,
) -> Call[Array]:
    """Compute exact softmax attention in bounded memory.

    The result is ``softmax(scale * q k^T) v``, where the softmax of a query runs over the keys that it sees.

    Parameters
    ----------
    q : array_like, shape (batch, heads, Nq, D)
        Queries: floats or integers. An array of NumPy, CuPy, h5py, xarray or any library with DLPack or slices, a
        DataFrame, a list, or an array in a file, such as "file.h5:/q". Arrays in memory may have several batch axes.
        The types of ``q``, ``k`` and ``v`` are promoted as in NumPy; integers alone give float64. A vector (N,) stands
        for (N, 1). Named dimensions and labels are matched by name.
    k : array_like, shape (batch, key_heads, Nk, D)
        Keys. ``heads`` must be a multiple of ``key_heads``: query head h uses key head
        ``h // (heads // key_heads)``.
    v : array_like, shape (batch, key_heads, Nk, Dv)
        Values.
    causal : bool, default False
        Whether query i sees only the keys ``j <= i``.
    mask : Mask or array of bool, optional
        The keys that each query sees, such as ``cqsa.causal(offset=2)``. By default it sees all of them. An array of
        booleans, or of the integers 0 and 1, that broadcasts to (batch, heads, Nq, Nk) is true where a key is seen.
        Masks and arrays combine by ``&`` and ``|``, and with ``causal``, ``score`` and ``bias``.
    scale : float or (heads,) floats, optional
        Factor of the scores, of all heads or of each. The default is ``1 / sqrt(D)``.
    softcap : float, optional
        Limit c of the scores: a scaled product s becomes ``c * tanh(s / c)``, before biases are added.
    score : Distance or function, optional
        What replaces the scores: `gaussian`, `laplacian`, or a function of ``product`` (the scaled products) or
        ``squared_distance``, and of ``query``, ``key`` and ``head``, which are numbers from 0. It may use Python's
        operators, ``abs``, and NumPy's minimum, maximum, clip, where, floor, exp, log, sqrt and tanh.
    bias : DistanceBias or array_like, optional
        What is added to the scores after scaling: `alibi`, `relative_bias`, or an array that broadcasts to (batch,
        heads, Nq, Nk), which is rounded to the precision of the scores. It may be in a file, like ``q``.
        ``+`` adds biases by distance to each other and to one array.
    layout : {"bhnd", "bnhd", "hnd", "nhd", "nd"}, optional
        Order of the axes of ``q``, ``k`` and ``v``: b = batch, h = heads, n = tokens, d = head dimension. By default it
        is the attribute ``layout`` of a data set, or else "bhnd", "hnd" or "nd" by the number of dimensions.
    memory : int or str, optional
        Memory budget in bytes, or as text such as "512MiB". It bounds what the call adds to the resident memory of the
        process, or the memory of the GPU that computes. Not counted are an ``out`` array, and the libraries and kernels
        that the first call loads. The default is half of the memory of the machine or GPU.
    device : str or list of str, default "auto"
        "cpu", "cuda:1", or "cuda" for all equal GPUs, of which a short call uses the first. A list such as ["cuda:0",
        "cuda:1"], or "cuda:0,cuda:1", names several that share the work. "auto" is the GPU that holds the arrays. For
        other arrays it is the first GPU that can be used, or the CPU if there is none or the work is too little.
    dtype : dtype_like, optional
        Element type of the result. The default is the common type of the inputs.
    out : array or path, optional
        A NumPy or CuPy array to fill, or the path of a new file. The extension chooses its format: .npy, .safetensors,
        .zarr (not for bfloat16), or else HDF5. The file gets the result as /out and the natural log-sum-exp of the
        scores as /lse.
    options : Options, optional
        Less common settings, such as jobs that can be resumed.

    Returns
    -------
    array, shape (batch, heads, Nq, Dv)
        The result in the layout of ``q``. It is ``out`` if that is an array, and the data set /out if that is a path.
        Otherwise it is a new array of the library of ``q`` (NumPy if ``q`` is in a file).

    Raises
    ------
    ArgumentError
        If an argument cannot be used.
    BudgetError
        If ``memory`` is too small for the smallest block of work. The message names the smallest budget.
    DeviceError
        If the GPU is missing, fails or has no room for the result, or if a kernel fails its self-test.
    StorageError
        If a file cannot be read or written. No incomplete output file is left behind.

    Notes
    -----
    The work is divided by CQS Divide of Stream-CQSA (Bian and Akey, arXiv 2604.20819) or by a rectangular tiling;
    `plan` shows which. The arithmetic is float64 for float64 inputs and float32 for the others.

    A query that sees no key has the result 0 and the log-sum-exp -inf. A NaN reaches exactly the rows that see it. A
    score of +inf makes its row NaN. Weights below 2^-100 of the largest weight in a row (2^-960 in float64) count as 0.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> rng = np.random.default_rng(0)
    >>> q, k, v = rng.standard_normal((3, 2, 100, 16)).astype("float32")
    >>> cqsa.attention(q, k, v, causal=True, memory="64MiB").shape
    (2, 100, 16)
    """
    request = Request(
        q=q, k=k, v=v, causal=causal, mask=mask, scale=scale, softcap=softcap, score=score, bias=bias,
        layout=layout, memory=memory, device=device, dtype=dtype, out=out, options=options, reduction=_ATTENTION,
    )  # fmt: skip
    return Call(request)


@untraced
def plan(
    q: Any,
    k: Any,
    v: Any,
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
    dtype: Any = None,
    out: Any = None,
    options: Options = DEFAULTS,
) -> Plan:
    """Return the plan that `attention` would run with the same arguments, without reading data.

    It is the only item of ``attention.plan(...)``. Every operation has that method, with a plan for each of its passes.

    Parameters
    ----------
    q, k, v : array_like
        Queries, keys and values, as for `attention`.
    causal, mask, scale, softcap, score, bias, layout, memory, dtype, options : optional
        As for `attention`.
    device : str, default "auto"
        "auto", "cpu", "cuda" or "cuda:1", or a GPU model that this machine lacks, such as "cuda:h200". On a machine
        without a GPU, "cuda" plans for an H100.
    out : array or path, optional
        Where `attention` would write the result. Nothing is written.

    Returns
    -------
    Plan
        The memory table, the expected time and the alternative that was rejected. ``print`` shows it as text, and
        ``to_json()`` returns it as JSON.

    Raises
    ------
    ArgumentError, BudgetError, DeviceError, StorageError
        As for `attention`.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> x = np.zeros((2, 1000, 16), "float32")
    >>> cqsa.plan(x, x, x, memory="64MiB").cover_name
    'cqs'
    """
    [only_pass] = attention.plan(
        q, k, v, causal=causal, mask=mask, scale=scale, softcap=softcap, score=score, bias=bias,
        layout=layout, memory=memory, device=device, dtype=dtype, out=out, options=options,
    )  # fmt: skip
    return only_pass


@operation
def statistics(
    q: Any,
    k: Any,
    v: Any,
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
    options: Options = DEFAULTS,
) -> Call[BlockStatistics]:
    """Compute attention over a part of the keys, as statistics that `merge` combines with those of the other parts.

    Parameters
    ----------
    q, k, v : array_like
        Queries, keys and values, as for `attention`.
    causal, mask, scale, softcap, score, bias, layout, memory, device, options : optional
        As for `attention`.

    Returns
    -------
    BlockStatistics
        Arrays ``acc`` (batch, heads, Nq, Dv), ``m`` and ``l`` (batch, heads, Nq), without the axes that the layout of
        ``q`` lacks: float64 for float64 inputs, float32 for the others. `merge` combines the statistics of disjoint
        sets of keys; ``output()`` and ``lse()`` return the results.

    Raises
    ------
    ArgumentError, BudgetError, DeviceError, StorageError
        As for `attention`.

    Notes
    -----
    ``m`` is a reference score of each row, ``l`` the sum of ``exp(score - m)`` and ``acc`` the sum of the values with
    these weights (Milakov and Gimelshein, "Online normalizer calculation for softmax", arXiv 1805.02867).

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> q, k, v = np.random.default_rng(0).standard_normal((3, 100, 16))
    >>> first = cqsa.statistics(q, k[:30], v[:30])
    >>> second = cqsa.statistics(q, k[30:], v[30:])
    >>> bool(np.allclose(cqsa.merge(first, second).output(), cqsa.attention(q, k, v)))
    True
    """
    request = Request(
        q=q, k=k, v=v, causal=causal, mask=mask, scale=scale, softcap=softcap, score=score, bias=bias,
        layout=layout, memory=memory, device=device, options=options, reduction=Statistics(),
    )  # fmt: skip
    return Call(request, lambda outputs: BlockStatistics(**outputs))


@operation
def log_sum_exp(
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
    """Compute the logarithm of the sum of ``exp(score)`` over the keys that each query sees.

    With ``score=gaussian(h)`` it is a log density: the logarithm of a sum of Gaussians around the keys. No values are
    read, and no matrix of scores is formed.

    Parameters
    ----------
    q, k : array_like
        Queries and keys, as for `attention`.
    causal, mask, scale, softcap, score, layout, memory, device, options : optional
        As for `attention`.
    bias : DistanceBias or array_like, optional
        What is added to the scores, as for `attention`. Logarithms of the weights of keys are a bias of shape (Nk,).
    out : array or path, optional
        An array to fill, or a new file, which gets the result as /lse; as for `attention`.

    Returns
    -------
    array, shape (batch, heads, Nq)
        Natural logarithms, without the axes that the layout of ``q`` lacks: float64 for float64 inputs, float32 for the
        others. A query that sees no key has -inf.

    Raises
    ------
    ArgumentError, BudgetError, DeviceError, StorageError
        As for `attention`.

    Examples
    --------
    The density of normal samples at the origin, beside the exact 0.159:

    >>> import numpy as np, cqsa_arrays as cqsa
    >>> samples, h = np.random.default_rng(0).standard_normal((200_000, 2)), 0.1
    >>> sums = cqsa.log_sum_exp(np.zeros((1, 2)), samples, score=cqsa.gaussian(h))
    >>> np.exp(sums - np.log(len(samples) * 2 * np.pi * h**2)).round(2)
    array([0.16])
    """
    request = Request(
        q=q, k=k, causal=causal, mask=mask, scale=scale, softcap=softcap, score=score, bias=bias,
        layout=layout, memory=memory, device=device, out=out, options=options, reduction=LogSumExp(),
    )  # fmt: skip
    return Call(request)
