"""Block statistics: what is kept of the keys that a query row has seen, so that blocks combine exactly.

For a set of keys with scores ``s_j`` (natural units, scale included) and values ``v_j`` one row keeps a base m and

    l = sum_j exp(s_j - m)        acc = sum_j exp(s_j - m) * v_j

Two disjoint key sets merge by re-basing both on one m, and the row ends as

    output = acc / l     lse = m + log(l)

Any m is valid. Kernels and ``merge`` choose it so that l is near 1: acc is then a mean of values, so that large finite
values do not add up to infinity, and rounding errors do not all have the same sign.
``exp(lse)`` is never formed: it overflows float32 at a score of 88.7. Sources: Milakov and Gimelshein, "Online
normalizer calculation for softmax", arXiv 1805.02867; step 4 (result reconstruction) of Stream-CQSA, arXiv 2604.20819.

Every producer of a state follows these rules for edge cases:

==================================  ==============================  ================================
a row whose scores are              has the state                   and ends as
==================================  ==============================  ================================
none, or all -inf                   m = -inf, l = 0, acc = 0        output 0 or NaN, lse -inf
some -inf                           those keys weigh exactly 0      as without those keys
with a +inf                         m = +inf, l = NaN, acc = NaN    NaN (inf - inf in the formula)
with a NaN                          l = NaN; m is NaN or ignores it  NaN, through any later merge
==================================  ==============================  ================================

NaN and infinities of the values reach ``acc`` as in the formula (a visible key of weight 0 and value inf gives NaN).
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from ..system import exponentials
from ..system.errors import ArgumentError
from ..system.gpu_scope import is_cupy, scope_of, to_host
from ..system.lazy_loading import LazyModule
from ..system.untraced import untraced
from ..system.wording import type_phrase

if TYPE_CHECKING:
    from . import cuda_statistics
else:
    cuda_statistics = LazyModule(".cuda_statistics", __package__)

Array = Any  # numpy.ndarray or cupy.ndarray
# Rows whose logarithms are computed at once: float64 copies of all rows would be larger than the statistics.
LSE_ROWS = 1 << 16


def array_namespace(array: Array, argument: str = "array") -> ModuleType:
    """The module, numpy or cupy, whose functions take ``array``; CuPy is found but never imported.

    Raises ArgumentError, naming ``argument``, for any other type.

    >>> array_namespace(np.zeros(3)).__name__
    'numpy'
    """
    if isinstance(array, np.ndarray) and not isinstance(array, np.ma.MaskedArray):  # its mask would be lost
        return np
    if is_cupy(array):
        return sys.modules["cupy"]
    raise ArgumentError(
        argument, type_phrase(array), "a NumPy or CuPy array", "Convert it with numpy.asarray or cupy.asarray."
    )


class _WithNotes:
    """Room for what the three arrays do not tell. These are no fields, so statistics that are built by hand lack them.

    ``_origin`` describes the call that has computed the statistics. For ``_nan_rows``, see ``with_nan_rows``.
    """

    __slots__ = ("_nan_rows", "_origin")


def set_origin(statistics: BlockStatistics, origin: object) -> None:
    """Keep ``origin`` with new ``statistics``. A copy or pickle gets the result of its method ``plain``."""
    object.__setattr__(statistics, "_origin", origin)


def origin_of(statistics: BlockStatistics) -> Any:
    """Return what ``set_origin`` has kept, a dictionary for a copy, or None."""
    return getattr(statistics, "_origin", None)


def with_nan_rows(statistics: BlockStatistics, flags: bool | Array) -> BlockStatistics:
    """Return new ``statistics`` themselves, with the rows flagged whose output is NaN if they saw no key.

    There is one flag for all rows, or an array like ``m``.
    """
    object.__setattr__(statistics, "_nan_rows", flags)
    return statistics


class _NanMarks(NamedTuple):
    """An empty row gets NaN if it has one of the ``flags``, or if its ``first`` element is NaN.

    Each is one for all rows, or an array like ``m``. A GPU combines them within its kernels.
    """

    flags: bool | Array
    first: float | Array


def _nan_marks(statistics: BlockStatistics) -> _NanMarks:
    flags = getattr(statistics, "_nan_rows", None)
    if flags is None and statistics.acc.shape[-1]:  # built by hand, perhaps from an output, which has NaN in such rows
        return _NanMarks(False, statistics.acc[..., 0])
    return _NanMarks(False if flags is None else flags, 0.0)


def _nan_rows_of(statistics: BlockStatistics) -> bool | Array:
    flags, first = _nan_marks(statistics)
    return flags if isinstance(first, float) else array_namespace(first).isnan(first)


def _flagged_in_either(a: BlockStatistics, b: BlockStatistics) -> bool | Array:
    """Return the ``_nan_rows_of`` a merge. A query counts as padding only if it is so for all of its keys."""
    flags_a = _nan_rows_of(a)
    flags_b = _nan_rows_of(b)
    if flags_a is True or flags_b is False:
        return flags_a
    if flags_b is True or flags_a is False:
        return flags_b
    return flags_a | flags_b


@dataclass(frozen=True, slots=True, eq=False)
class BlockStatistics(_WithNotes):
    """The partial result of attention over a subset of the keys, returned by `statistics`.

    Parameters
    ----------
    acc : array, shape (..., rows, Dv)
        For each query, the sum of the values with the weights ``exp(score - m)``.
    m : array, shape (..., rows)
        The reference score that is subtracted to avoid overflow. It is close to the log-sum-exp of the scores.
    l : array, shape (..., rows)
        The sum of the weights.

    Raises
    ------
    ArgumentError
        Unless the three arrays have the same dtype, float32 or float64, and are all on the host or all on one GPU. The
        arrays are not copied.

    See Also
    --------
    merge : Combine the statistics of two sets of keys.

    Examples
    --------
    >>> left = BlockStatistics(acc=np.array([[2.0]]), m=np.array([0.0]), l=np.array([1.0]))
    >>> right = BlockStatistics(acc=np.array([[4.0]]), m=np.array([0.0]), l=np.array([1.0]))
    >>> both = left.merge(right)
    >>> both.output(), both.lse().round(3)
    (array([[3.]]), array([0.693]))
    """

    acc: Array
    m: Array
    l: Array  # noqa: E741 - the name in the papers

    def __post_init__(self) -> None:
        places = {name: _place(getattr(self, name), name) for name in ("acc", "m", "l")}
        if self.acc.dtype.name not in ("float32", "float64"):
            remedy = "Convert the output to a narrower type, not the statistics."
            raise ArgumentError("acc", self.acc.dtype, "float32 or float64", remedy)
        rows = self.acc.shape[:-1]
        for name, part in (("m", self.m), ("l", self.l)):
            if not rows or part.shape != rows or part.dtype != self.acc.dtype or places[name] != places["acc"]:
                found = f"{_describe(part)} with acc {_describe(self.acc)}"
                expected = "acc (..., rows, Dv), m and l (..., rows), of one dtype and one array library, on one device"
                sentence = f"it is {_describe(part)}, which does not fit acc, {_describe(self.acc)}"
                remedy = (
                    "acc needs the shape (..., rows, Dv), and m and l the shape (..., rows), with one dtype, array"
                    " library and device."
                )
                raise ArgumentError(name, found, expected, remedy, sentence=sentence)

    def __getstate__(self) -> dict[str, Any]:
        origin = origin_of(self)
        if origin is not None and not isinstance(origin, dict):
            origin = origin.plain()
        nan_rows = getattr(self, "_nan_rows", None)
        return {"acc": self.acc, "m": self.m, "l": self.l, "_nan_rows": nan_rows, "_origin": origin}

    def __setstate__(self, state: dict[str, Any] | list[Any]) -> None:
        if isinstance(state, list):  # releases before 0.14 pickled a list of the fields, and gave 0 for all empty rows
            state = dict(zip(("acc", "m", "l", "_nan_rows"), (*state, False), strict=True))
        for name, value in state.items():
            object.__setattr__(self, name, value)

    def __repr__(self) -> str:
        library = array_namespace(self.acc).__name__
        return f"<BlockStatistics of {library}: rows {self.m.shape}, Dv {self.acc.shape[-1]}, {self.acc.dtype}>"

    @classmethod
    def empty(cls, shape: tuple[int, ...], value_dim: int, dtype: Any, xp: Any = np) -> BlockStatistics:
        """Return the state of rows of ``shape`` that saw no key yet; ``xp`` is numpy or cupy."""
        return cls(
            xp.zeros((*shape, value_dim), dtype=dtype),
            xp.full(shape, -np.inf, dtype=dtype),
            xp.zeros(shape, dtype=dtype),
        )

    @property
    def saw_no_key(self) -> Array:
        """Boolean (..., rows): rows with no key of weight above 0. A row whose ``l`` is NaN did see one."""
        with scope_of(self.m):
            return (self.m == -np.inf) & (self.l >= 0)  # l is 1 in a state that is built from /out and /lse

    def merge(self, other: BlockStatistics) -> BlockStatistics:
        """Return ``merge(self, other)``."""
        return merge(self, other)

    @untraced
    def output(self, dtype: Any = None, out: Array | None = None) -> Array:
        """Return the result of attention, ``acc / l``, with shape (..., rows, Dv).

        A query without any weight gets what `attention` gives: NaN with a score of distances, and 0 with dot products
        or as padding. In statistics that were built by hand, it gets NaN if its ``acc`` is NaN, and otherwise 0.

        ``dtype`` is the dtype of the result, by default that of ``acc``. ``out`` is an optional array that receives the
        quotient, and must have the dtype of ``acc``. It may be ``acc`` itself, which makes the statistics invalid.
        """
        self._check_out(out)
        # Do not warn of 0 / 0 in rows that saw no key, of NaN rows, or of overflow in a narrow dtype.
        with scope_of(self.acc), np.errstate(all="ignore"):
            if is_cupy(self.acc):
                out = cuda_statistics.output(self, _nan_marks(self), out)
            else:
                nan_rows = _nan_rows_of(self)
                is_empty = self.saw_no_key
                out = np.divide(self.acc, self.l[..., None], out=out)
                out[is_empty] = np.nan if nan_rows is True else 0
                if not isinstance(nan_rows, bool):
                    out[is_empty & nan_rows] = np.nan
            return out if dtype is None else out.astype(dtype, copy=False)

    @untraced
    def lse(self, out: Array | None = None) -> Array:
        """Return the log-sum-exp, ``m + log(l)``, with shape (..., rows). It is -inf for a query that saw no key.

        ``out`` is an optional array that receives the result. It may be ``m`` itself.
        """
        self._check_out(out)
        if is_cupy(self.m):
            with scope_of(self.m):
                return cuda_statistics.lse(self, out)
        rows = max(1, self.m.shape[-1])
        step = max(1, LSE_ROWS * rows // max(1, self.m.size))  # about LSE_ROWS rows over all leading axes
        with np.errstate(all="ignore"):  # log(0) gives the intended -inf
            result = np.empty_like(self.m) if out is None else out
            for start in range(0, rows, step):
                part = (..., slice(start, start + step))
                result[part] = self.m[part] + exponentials.log(self.l[part].astype("f8"))
        return result

    def _check_out(self, out: Array | None) -> None:
        if out is not None and (is_cupy(out) or is_cupy(self.m)) and _place(out, "out") != _place(self.m):
            raise ArgumentError("out", _describe(out), f"an array of {_place(self.m)}", "Leave it out for a new one.")


@untraced
def merge(a: BlockStatistics, b: BlockStatistics) -> BlockStatistics:
    """Combine the statistics of the same queries over two disjoint sets of keys.

    .. versionadded:: 0.1.0

    Parameters
    ----------
    a, b : BlockStatistics
        Statistics of the same queries. No key may be in both sets.

    Returns
    -------
    BlockStatistics
        The statistics over the keys of both ``a`` and ``b``. If ``b`` is on a different GPU, it is copied to the GPU of
        ``a``. The dtype is float64 if either argument has it.

    Raises
    ------
    ArgumentError
        If the shapes or array libraries of ``a`` and ``b`` differ.

    Notes
    -----
    ``merge(a, b)`` and ``merge(b, a)`` agree bit for bit, except for the payloads of NaNs. Merging three or more
    statistics in a different order changes only the rounding. If a query saw no key in one argument, its statistics are
    copied unchanged from the other argument. That holds whatever its ``acc`` is, such as the NaN in an output file. If
    it saw no key in either, its ``output()`` is NaN if that of ``a`` or ``b`` is.

    References
    ----------
    Milakov and Gimelshein, "Online normalizer calculation for softmax", arXiv 1805.02867.

    Examples
    --------
    Compute attention over each half of the keys, and combine the results:

    >>> import numpy as np, cqsa_arrays as cqsa
    >>> q, k, v = np.random.default_rng(0).random((3, 100, 8))
    >>> first, second = cqsa.statistics(q, k[:50], v[:50]), cqsa.statistics(q, k[50:], v[50:])
    >>> np.allclose(cqsa.merge(first, second).output(), cqsa.attention(q, k, v))
    True
    """
    for argument, state in (("a", a), ("b", b)):
        if not isinstance(state, BlockStatistics):
            remedy = "For an output file, pass cqsa.BlockStatistics(out, lse, np.ones_like(lse)) of its two arrays."
            raise ArgumentError(argument, type_phrase(state), "the result of statistics", remedy)
    xp = array_namespace(a.acc)
    if (a.acc.shape, xp) != (b.acc.shape, array_namespace(b.acc)):
        raise ArgumentError(
            "b", _describe(b.acc), f"a state like a, {_describe(a.acc)}", "Merge states of the same query rows."
        )
    if a.acc.dtype != b.acc.dtype:  # the bias of only one piece of the keys may have needed float64
        a, b = _in_float64(a), _in_float64(b)
    if xp is not np:
        with scope_of(a.acc):
            if _place(b.acc) != _place(a.acc):  # copy through the host, which respects the current streams of both GPUs
                b = _on_current_gpu(b, xp)
            *arrays, flags = cuda_statistics.merge(a, _nan_marks(a), b, _nan_marks(b))
            return with_nan_rows(BlockStatistics(*arrays), flags)
    # Do not warn of NaN rows, or of -inf - -inf in rows that saw no key, which are replaced below.
    with np.errstate(all="ignore"):
        m, l, weight_a, weight_b = _merged_scalars(a, b)  # noqa: E741
        acc = np.multiply(a.acc, weight_a[..., None], out=np.empty_like(a.acc))
        acc += np.multiply(b.acc, weight_b[..., None], out=np.empty_like(b.acc))
    # If one side saw no key, select the other. A weighted sum would turn -0.0 into 0.0, and -inf - -inf into NaN.
    only_a, only_b = b.saw_no_key, a.saw_no_key
    acc = np.where(only_b[..., None], b.acc, np.where(only_a[..., None], a.acc, acc))
    acc[only_a & only_b] = 0  # an output file may have NaN there
    merged = BlockStatistics(
        acc=acc,
        m=np.where(only_b, b.m, np.where(only_a, a.m, m)),
        l=np.where(only_b, b.l, np.where(only_a, a.l, l)),
    )
    return with_nan_rows(merged, _flagged_in_either(a, b))


def _on_current_gpu(state: BlockStatistics, cupy: ModuleType) -> BlockStatistics:
    copy = BlockStatistics(*(cupy.asarray(to_host(part)) for part in (state.acc, state.m, state.l)))
    with scope_of(state.acc):
        flags = _nan_rows_of(state)
    return with_nan_rows(copy, flags if isinstance(flags, bool) else cupy.asarray(to_host(flags)))


def _in_float64(state: BlockStatistics) -> BlockStatistics:
    with scope_of(state.acc):
        wide = BlockStatistics(*(part.astype("f8", copy=False) for part in (state.acc, state.m, state.l)))
        return with_nan_rows(wide, _nan_rows_of(state))


def _merged_scalars(a: BlockStatistics, b: BlockStatistics) -> tuple[Array, Array, Array, Array]:
    """Return m and l of the merged state, and the float64 factors for ``acc`` of ``a`` and of ``b``.

    The merged l is near 1, so that ``acc`` is a mean of values and no larger than they are. The factors make up for the
    rounding of m and l.
    """
    m_a, m_b, l_a, l_b = (part.astype("f8") for part in (a.m, b.m, a.l, b.l))
    top = np.maximum(m_a, m_b)
    exp, log = exponentials.exp, exponentials.log  # the results of NumPy's own differ between processors
    weight_a, weight_b = exp(m_a - top), exp(m_b - top)
    total = l_a * weight_a + l_b * weight_b
    is_regular = (total > 0) & np.isfinite(top)
    # Move the base from ``top`` to the log-sum-exp, rounded to the dtype of the state.
    m = np.where(is_regular, top + log(total), top).astype(a.m.dtype)
    rescale = np.where(is_regular, exp(top - m), 1)
    l = (total * rescale).astype(a.l.dtype)  # noqa: E741
    rescale = np.where(is_regular, l / total, rescale)
    return m, l, weight_a * rescale, weight_b * rescale


def _place(array: Array, argument: str = "array") -> str:
    """Return the library of ``array``, with its GPU if it is on one."""
    return "numpy" if array_namespace(array, argument) is np else f"cupy on cuda:{array.data.device_id}"


def _describe(array: Array) -> str:
    return f"a {array.dtype} array of shape {array.shape} in {_place(array)}"
