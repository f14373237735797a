"""The base class of a kernel matrix if SciPy is installed: a ``LinearOperator`` to which matrices can be added."""

from __future__ import annotations

from typing import Any

import numpy as np
import scipy
from scipy.sparse import issparse
from scipy.sparse.linalg import LinearOperator, aslinearoperator

from ...storage.arguments.pairing import Axis, check_labels
from ...system.wording import type_phrase
from .vectors import check_vector_labels

_SCIPY = np.lib.NumpyVersion(scipy.__version__)


class Operator(LinearOperator):
    """SciPy does the arithmetic. It adds only operators, so results keep this class, as ``2 * K + ridge`` needs."""

    # Whether SciPy passes a batch of vectors to ``matvec``, with a vector in each row.
    _gets_batches = (_SCIPY.major, _SCIPY.minor) >= (1, 18)
    # The labels of the points.
    _rows = _columns = Axis()

    def __add__(self, other: Any) -> Any:
        term = _as_term(other)
        rows, columns = _axes_of(term)
        rows = _common_axis(self._rows, rows)
        columns = _common_axis(self._columns, columns)
        return _wrapped(super().__add__(term), rows, columns)

    __radd__ = __add__

    def __sub__(self, other: Any) -> Any:
        return self + -_as_term(other)

    def __rsub__(self, other: Any) -> Any:
        return -self + other

    def __neg__(self) -> Any:
        return _wrapped(super().__neg__(), self._rows, self._columns)

    def dot(self, x: Any) -> Any:
        columns = self._columns
        if self._is_operator(x):
            inner, columns = _axes_of(x)
            _common_axis(self._columns, inner)
        else:
            _check_operand(x, self._columns)
        return _wrapped(super().dot(x), self._rows, columns)

    def __rmul__(self, x: Any) -> Any:
        check_vector_labels(x, "u", -1, self._rows)
        return _wrapped(super().__rmul__(x), _axes_of(x)[0] if self._is_operator(x) else self._rows, self._columns)

    def __truediv__(self, other: Any) -> Any:
        return _wrapped(super().__truediv__(other), self._rows, self._columns)

    def __pow__(self, p: Any) -> Any:
        _common_axis(self._columns, self._rows)
        return _wrapped(super().__pow__(p), self._rows, self._columns)

    @staticmethod
    def _is_operator(other: Any) -> bool:
        return isinstance(other, LinearOperator)


class Expression(Operator):
    """A sum, product, multiple or power of operators, which SciPy has made as ``operator``."""

    def __init__(self, operator: LinearOperator, rows: Axis, columns: Axis) -> None:
        super().__init__(operator.dtype, operator.shape)
        self.args = operator.args
        self._operator = operator
        self._rows = rows
        self._columns = columns

    # SciPy drops the labels of a vector before it calls the private methods.
    def matvec(self, x: Any) -> Any:
        _check_vectors(x, self._columns)
        return super().matvec(x)

    def rmatvec(self, x: Any) -> Any:
        _check_vectors(x, self._rows)
        return super().rmatvec(x)

    def matmat(self, x: Any) -> Any:
        _check_operand(x, self._columns)
        return super().matmat(x)

    def rmatmat(self, x: Any) -> Any:
        _check_operand(x, self._rows)
        return super().rmatmat(x)

    def _matvec(self, x: np.ndarray) -> Any:
        if x.ndim == 1:
            return self._operator.matvec(x)
        # A column, or a batch of rows. Pass on columns, because a square batch is ambiguous to a kernel matrix.
        return self._matmat(x.reshape(-1, self.shape[1]).T).T

    def _matmat(self, x: Any) -> Any:
        return self._operator.matmat(x)

    def _adjoint(self) -> Any:
        return _wrapped(self._operator.H, self._columns, self._rows)

    def _transpose(self) -> Any:
        return _wrapped(self._operator.T, self._columns, self._rows)


def _check_operand(x: Any, points: Axis) -> None:
    """Check the labels of a vector, of a matrix of columns, or of a stack of these."""
    check_vector_labels(x, "v", -2 if getattr(x, "ndim", 1) > 1 else 0, points)


def _check_vectors(x: Any, points: Axis) -> None:
    """Check the labels of a vector, of a single column, or of a batch of rows."""
    is_column = getattr(x, "shape", ())[1:] == (1,)
    check_vector_labels(x, "v", 0 if is_column else -1, points)


def _axes_of(operator: LinearOperator) -> tuple[Axis, Axis]:
    return (operator._rows, operator._columns) if isinstance(operator, Operator) else (Axis(), Axis())


def _common_axis(axis: Axis, other: Axis) -> Axis:
    """Return the axis with labels among two that are paired. Raises ArgumentError if their labels contradict that."""
    remedy = "Make both matrices from points in one order, or from their .values to pair them by position."
    check_labels(other, axis, "matrix", "the other matrix", remedy)
    return other if axis.labels is None else axis


def _wrapped(result: Any, rows: Axis, columns: Axis) -> Any:
    """Return an operator that SciPy has made as an ``Expression``, and anything else as it is."""
    if isinstance(result, LinearOperator) and not isinstance(result, Operator):
        return Expression(result, rows, columns)
    return result


def _as_term(other: Any) -> LinearOperator:
    """Return a term of a sum as an operator. Raises TypeError unless it is an operator or a matrix on the host."""
    if isinstance(other, LinearOperator):
        return other
    is_array = isinstance(other, np.ndarray) or issparse(other)
    if is_array and other.ndim == 2:
        return aslinearoperator(other)
    found = f"an array of shape {other.shape}" if is_array else type_phrase(other)
    raise TypeError(
        f"cannot add {found} to a kernel matrix: add a NumPy matrix, a sparse matrix, or a result of SciPy's"
        " aslinearoperator. For a ridge, write K + ridge * scipy.sparse.eye_array(K.shape[0])"
    )
