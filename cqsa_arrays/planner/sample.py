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
    """

    rows: np.ndarray
    values: np.ndarray
    allowed: np.ndarray
    may_be_nan: np.ndarray | None = field(default=None, kw_only=True)


@dataclass(frozen=True, slots=True, eq=False)
class Sample:
    """What a reference needs: the caller's ``inputs``, the ``outputs`` under test, and the ``attention`` of the call.

    ``rows(tokens)`` returns which of ``tokens`` rows to check. ``arithmetic`` is the narrowest type in which the device
    has multiplied. ``progress(share)`` reports how much is done, from 0 to 1.
    """

    inputs: Inputs
    outputs: Inputs
    attention: Attention
    rows: Callable[[int], np.ndarray]
    arithmetic: str
    progress: Callable[[float], None]
