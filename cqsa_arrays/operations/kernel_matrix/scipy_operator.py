"""The base class of a kernel matrix if SciPy is installed: a ``LinearOperator`` to which matrices can be added."""

from __future__ import annotations

from typing import Any

import numpy as np
import scipy
from scipy.sparse import issparse
from scipy.sparse.linalg import LinearOperator, aslinearoperator

from ...system.wording import type_phrase

_SCIPY = np.lib.NumpyVersion(scipy.__version__)


class Operator(LinearOperator):
    """SciPy does the arithmetic. It adds only operators, so results keep this class, as ``2 * K + ridge`` needs."""

    # Whether SciPy passes a batch of vectors to ``matvec``, with a vector in each row.
    _gets_batches = (_SCIPY.major, _SCIPY.minor) >= (1, 18)

    def __add__(self, other: Any) -> Any:
        return _wrapped(super().__add__(_as_term(other)))

    __radd__ = __add__

    def __sub__(self, other: Any) -> Any:
        return self + -_as_term(other)

    def __rsub__(self, other: Any) -> Any:
        return -self + other

    def __neg__(self) -> Any:
        return _wrapped(super().__neg__())

    def dot(self, x: Any) -> Any:
        return _wrapped(super().dot(x))

    def __rmul__(self, x: Any) -> Any:
        return _wrapped(super().__rmul__(x))

    def __truediv__(self, other: Any) -> Any:
        return _wrapped(super().__truediv__(other))

    def __pow__(self, p: Any) -> Any:
        return _wrapped(super().__pow__(p))

    @staticmethod
    def _is_operator(other: Any) -> bool:
        return isinstance(other, LinearOperator)


class Expression(Operator):
    """A sum, product, multiple or power of operators, which SciPy has made as ``operator``."""

    def __init__(self, operator: LinearOperator) -> None:
        super().__init__(operator.dtype, operator.shape)
        self.args = operator.args
        self._operator = operator

    def _matvec(self, x: np.ndarray) -> Any:
        if x.ndim == 1:
            return self._operator.matvec(x)
        # A column, or a batch of rows. Pass on columns, because a square batch is ambiguous to a kernel matrix.
        return self._matmat(x.reshape(-1, self.shape[1]).T).T

    def _matmat(self, x: Any) -> Any:
        return self._operator.matmat(x)

    def _adjoint(self) -> Any:
        return _wrapped(self._operator.H)

    def _transpose(self) -> Any:
        return _wrapped(self._operator.T)


def _wrapped(result: Any) -> Any:
    """Return an operator that SciPy has made as an ``Expression``, and anything else as it is."""
    if isinstance(result, LinearOperator) and not isinstance(result, Operator):
        return Expression(result)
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
