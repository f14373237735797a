"""The function ``kernel_matrix``, and the linear operator that it returns."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from typing import Any, NamedTuple, NoReturn

import numpy as np

from ...calls.arguments import compute_dtype, named_array
from ...calls.options import DEFAULTS, Options
from ...calls.passes import check_call
from ...calls.prepare import checked_request
from ...calls.request import Pass, Request
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance
from ...storage import DeviceSource, HostSource, as_source, common_dtype, converted, like, unconverted
from ...storage.integrity.changes import ChangeWatch
from ...system.errors import ArgumentError
from ...system.gpu_scope import gpu_scope
from ...system.untraced import untraced
from ..attention.reduction import LogSumExp
from ..entry import Array
from .products import Products

# Attention checks the points, under its own names for them.
_NAMES = {"q": "x", "k": "y"}


class _Operand(NamedTuple):
    """A vector or matrix as a host ``array``, the ``dtype`` of its product, and the ``gpu`` that it came from."""

    array: np.ndarray
    dtype: np.dtype
    gpu: int | None


class KernelMatrix:
    """A kernel matrix that is never stored, returned by `kernel_matrix`. It supports ``K @ v``, ``u @ K`` and ``K.T``.

    It cannot be converted to an array, copied or pickled.

    Attributes
    ----------
    shape : tuple of int
        (N, M), the numbers of points in ``x`` and ``y``.
    dtype : numpy.dtype
        float64 if the points are float64 or integers, and float32 otherwise.
    """

    ndim = 2
    __array_ufunc__ = None  # NumPy and CuPy then leave ``u @ K`` to this class

    def __init__(self, products: Products, *, transposed: bool = False) -> None:
        self._products = products
        self._is_transposed = transposed
        rows, columns = products.shape
        self.shape = (columns, rows) if transposed else (rows, columns)
        self.dtype = products.dtype

    @property
    def T(self) -> KernelMatrix:
        """The transpose. Unless the matrix is symmetric, its first product searches the points again."""
        if self._products.is_symmetric:
            return self
        return KernelMatrix(self._products, transposed=not self._is_transposed)

    def __matmul__(self, v: Any) -> Array:
        return self.matvec(v)

    @untraced
    def __rmatmul__(self, u: Any) -> Array:
        operand = self._operand(u, "u")
        if operand.array.shape[-1] != self.shape[0]:
            self._refuse_shape("u", operand.array.shape, f"({self.shape[0]},) or (rows, {self.shape[0]})")
        product = self.T._product(operand.array.T, operand.dtype)
        return _for_caller(product.T, u, operand.gpu)

    @untraced
    def matvec(self, v: Any) -> Array:
        """Return ``K @ v``. SciPy calls this method."""
        operand = self._operand(v, "v")
        if operand.array.shape[0] != self.shape[1]:
            self._refuse_shape("v", operand.array.shape, f"({self.shape[1]},) or ({self.shape[1]}, columns)")
        product = self._product(operand.array, operand.dtype)
        return _for_caller(product, v, operand.gpu)

    def rmatvec(self, v: Any) -> Array:
        """Return ``K.T @ v``. SciPy calls this method."""
        return self.T.matvec(v)

    matmat = matvec
    rmatmat = rmatvec

    def __repr__(self) -> str:
        return f"<kernel matrix of shape {self.shape} and dtype {self.dtype}>"

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NoReturn:
        raise TypeError("a kernel matrix is never stored: write K @ v, or u @ K with a NumPy array u")

    def __reduce__(self) -> NoReturn:
        raise TypeError("a kernel matrix cannot be pickled or copied: call kernel_matrix in the process that uses it")

    def _product(self, v: np.ndarray, dtype: np.dtype) -> np.ndarray:
        columns = v[:, None] if v.ndim == 1 else v
        product = self._products.multiply(columns, dtype, transposed=self._is_transposed)
        return product[:, 0] if v.ndim == 1 else product

    def _operand(self, given: Any, name: str) -> _Operand:
        """Return the vector or matrix ``given``. It is copied unless it is on the host. Raises ArgumentError."""
        if isinstance(given, KernelMatrix):
            remedy = "Multiply the results of SciPy's aslinearoperator."
            raise ArgumentError(name, "another kernel matrix", "a vector or a matrix of numbers", remedy)
        if getattr(getattr(given, "dtype", None), "kind", "") == "c":
            remedy = f"Multiply {name}.real and {name}.imag separately."
            raise ArgumentError(name, f"dtype {given.dtype}", "real numbers", remedy)
        try:
            source = as_source(given, "v")
        except ArgumentError as error:
            raise error.renamed(name) from None
        with closing(source):
            if source.layout.name not in ("n", "nd"):
                self._refuse_shape(name, source.layout.order(source.shape), "a vector or a matrix")
            dtype = np.dtype(compute_dtype(common_dtype({self.dtype, source.dtype})))
            if isinstance(source, HostSource):
                block = source.array
            else:
                if isinstance(source, DeviceSource):
                    source.synchronize()
                block = np.empty(source.shape, dtype)
                reader = converted(source, dtype, name) if source.dtype.kind in "iu" else source
                reader.read(Range(0, 1), Range(0, 1), Range(0, source.shape[2]), block)
        array = block[0, 0] if source.layout.name == "nd" else block[0, 0, :, 0]
        return _Operand(array, dtype, unconverted(source).device_index)

    def _refuse_shape(self, name: str, shape: Sequence[int], expected: str) -> NoReturn:
        raise ArgumentError(name, f"shape {tuple(shape)}", expected, f"The matrix has the shape {self.shape}.")


def _for_caller(product: np.ndarray, model: Any, gpu: int | None) -> Array:
    """Return the ``product`` as an array of the library of ``model``, which is on the ``gpu`` if there is one."""
    if gpu is None:
        return like(product, model)
    import cupy

    with gpu_scope(gpu):
        return like(cupy.asarray(product), model)


@untraced
def kernel_matrix(
    x: Any,
    y: Any = None,
    *,
    score: Distance | Callable[..., Any],
    memory: int | str | None = None,
    device: str | Sequence[str] = "auto",
    options: Options = DEFAULTS,
) -> KernelMatrix:
    """Return the matrix ``K[i, j] = exp(score(x[i], y[j]))`` as a linear operator, without storing it.

    SciPy's ``cg``, ``eigsh``, ``svds`` and ``aslinearoperator`` accept the result. The points are sorted and searched
    for neighbours once, so that each product can skip the negligible entries.

    Parameters
    ----------
    x : array_like, shape (N, D)
        One point for each row of the matrix. It may be any array that `attention` accepts, including one on a GPU or in
        a file. A vector of shape (N,) is treated as (N, 1). The matrix keeps a copy, so later changes to ``x`` do not
        affect it. If the copy would take more than 1/16 of the budget, it is kept in a temporary file in
        ``options.scratch``.
    y : array_like, shape (M, D), optional
        One point for each column of the matrix. The default is ``x``.
    score : Distance or callable
        The logarithm of the kernel: the result of `gaussian` or `laplacian`, or a function of ``squared_distance`` as
        for `attention`.
    memory : int or str, optional
        The memory budget, as for `attention`. The matrix and its transpose share it. It does not include the vectors
        that you multiply or their products, which are held in host memory.
    device, options : optional
        As for `attention`, except that durable jobs are not supported.

    Returns
    -------
    KernelMatrix
        A matrix of shape (N, M). ``K @ v`` takes ``v`` of shape (M,) or (M, C), and ``u @ K`` takes ``u`` of shape (N,)
        or (C, N). A product is an array of the same library as the vector, without labels. It is computed in float64 if
        the matrix or the vector is float64.

    Raises
    ------
    ArgumentError, BudgetError, DeviceError, StorageError
        As for `attention`. A product can raise the same errors.

    Notes
    -----
    In each row, the skipped entries add up to less than the rounding error of the largest entry. The choice does not
    depend on ``v``, so the error of a product is small compared with the *largest* element of ``v``. This matters if
    the elements of ``v`` span many orders of magnitude, as in Sinkhorn's algorithm, because a tiny entry may then
    multiply a huge element. In that case, use `log_sum_exp` with ``bias=np.log(v)``, or pass ``Options(skip=False)``.
    Even then, entries below 2^-960 times the largest entry in their row (2^-100 in float32) are treated as 0.

    As with a sparse matrix, a NaN or an infinity in ``v`` may not affect the rows of distant points. An infinite entry
    of the matrix makes its row of the product NaN.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> x = np.array([0.0, 1.0, 9.0])
    >>> K = cqsa.kernel_matrix(x, score=cqsa.laplacian(1))
    >>> (K @ np.array([1.0, 0.0, 2.0])).round(3)
    array([1.   , 0.369, 2.   ])
    """
    if isinstance(options, Options) and options.durable:
        raise ArgumentError("durable", True, "False for a kernel matrix", "Leave it out.")
    request = Request(
        q=x, k=x if y is None else y, score=score, memory=memory, device=device, options=options, reduction=LogSumExp()
    )
    with ExitStack() as stack:
        checked = _checked_points(request, stack)
        watch = ChangeWatch(stack)
        watch.add(checked.inputs)
        products = Products(checked)
        watch.check()
    return KernelMatrix(products)


def _checked_points(request: Request, stack: ExitStack) -> Pass:
    """Return the pass of two sets of points, which ``stack`` closes. Errors call them x and y."""
    try:
        [checked] = check_call(checked_request(request), stack)
    except ArgumentError as error:
        if error.argument not in _NAMES:
            raise
        arrays = [named_array(request.argument(name), _NAMES[name], None, request.options) for name in _NAMES]
        if all(hasattr(array, "shape") for array in arrays):
            _check_shapes(*(tuple(array.shape) for array in arrays))
        raise error.renamed(_NAMES[error.argument]) from None
    _check_shapes(*(tuple(checked.inputs[name].layout.order(checked.inputs[name].shape)) for name in _NAMES))
    if not isinstance(checked.attention.score, Distance):
        found = "None" if request.score is None else "a function that does not use squared_distance"
        expected = "cqsa.gaussian(...), cqsa.laplacian(...) or a function of squared_distance"
        raise ArgumentError("score", found, expected, "For dot products, use cqsa.statistics.")
    return checked


def _check_shapes(x: tuple[int, ...], y: tuple[int, ...]) -> None:
    for name, shape in (("x", x), ("y", y)):
        if len(shape) not in (1, 2) or 0 in shape:
            expected = "(points, coordinates), with at least one of each"
            raise ArgumentError(name, f"shape {shape}", expected, "Make a matrix for each set of points.")
    x_dim = x[1] if len(x) == 2 else 1
    y_dim = y[1] if len(y) == 2 else 1
    if x_dim != y_dim:
        raise ArgumentError(
            "y", f"shape {y}", f"(points, {x_dim}), as x has the shape {x}", "Pass a row for each point."
        )
