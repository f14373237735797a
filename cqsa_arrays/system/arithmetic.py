"""Integer division that rounds up. It uses no floats, so it is exact for integers of any size."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from fractions import Fraction

    from numpy.typing import NDArray


def ceil_div[Integers: (int, "NDArray[Any]")](dividend: Integers, divisor: int | Fraction) -> Integers:
    """Return ``dividend / divisor``, rounded up. A NumPy dividend must have a signed type."""
    return -(-dividend // divisor)


def round_up[Integers: (int, "NDArray[Any]")](number: Integers, unit: int) -> Integers:
    """Return the smallest multiple of the positive ``unit`` that is at least ``number``."""
    return ceil_div(number, unit) * unit
