"""What ``verify`` passes to the float64 reference of a reduction, and what that returns."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from ..scoring.attention import Attention
from ..storage.inputs import Inputs


@dataclass(frozen=True, slots=True, eq=False)
class Expected:
    """The exact ``values`` of the ``rows`` (R,) of an output, (batch, heads, R, width), and what errors they may have.

    ``allowed`` (batch, heads, R) bounds the norm of the error that the arithmetic causes in a row. Rounding to the type
    of the output is allowed in addition. ``may_be_nan`` marks infinite values that become NaN in a kernel that rounds a
    tiny weight to 0.

    Three more arrays, (batch, heads, R), mark rows in which finite inputs may leave the range of the arithmetic. If a
    row ``may_overflow``, it may hold NaN and infinities. If it ``is_unbounded``, or its bound has overflowed too, it
    may hold any numbers or infinities. Such rows are undetermined where they would otherwise fail. A row that
    ``is_open`` lacks a term that overflow has removed, also in ``values``: it keeps its bound, but never passes.
    """

    rows: np.ndarray
    values: np.ndarray
    allowed: np.ndarray
    may_be_nan: np.ndarray | None = field(default=None, kw_only=True)
    may_overflow: np.ndarray | None = field(default=None, kw_only=True)
    is_unbounded: np.ndarray | None = field(default=None, kw_only=True)
    is_open: np.ndarray | None = field(default=None, kw_only=True)

    def reshaped(self, shape: tuple[int, ...]) -> Expected:
        """Return the same rows with another ``shape`` of the values."""

        def marks(array: np.ndarray | None, axes: int) -> np.ndarray | None:
            return None if array is None else array.reshape(shape[:axes])

        return Expected(
            self.rows,
            self.values.reshape(shape),
            self.allowed.reshape(shape[:3]),
            may_be_nan=marks(self.may_be_nan, 4),
            may_overflow=marks(self.may_overflow, 3),
            is_unbounded=marks(self.is_unbounded, 3),
            is_open=marks(self.is_open, 3),
        )


@dataclass(frozen=True, slots=True, eq=False)
class Sample:
    """What a reference needs: the caller's ``inputs``, the ``outputs`` under test, and the ``attention`` of the call.

    ``rows(tokens)`` returns which of ``tokens`` rows to check. ``arithmetic`` is the narrowest type in which the device
    has multiplied. ``progress(share)`` reports how much is done, from 0 to 1. ``on_gpu`` says whether a GPU may have
    computed the outputs: its kernels have other limits.
    """

    inputs: Inputs
    outputs: Inputs
    attention: Attention
    rows: Callable[[int], np.ndarray]
    arithmetic: str
    progress: Callable[[float], None]
    on_gpu: bool = False
