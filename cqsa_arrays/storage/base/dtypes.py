"""The four element types of attention arrays, and conversions between them."""

from __future__ import annotations

from collections.abc import Collection
from functools import lru_cache
from itertools import permutations

import ml_dtypes
import numpy as np

from ...system.errors import ArgumentError
from . import halves
from .dtype_advice import dtype_advice

BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
SUPPORTED = {dtype.name: dtype for dtype in (np.dtype("f2"), BFLOAT16, np.dtype("f4"), np.dtype("f8"))}
NAMES = ", ".join(SUPPORTED)
# Pairs of types of which exactly one has 16 bits.
_HALF_CONVERSIONS = {(a, b) for a, b in permutations(SUPPORTED.values(), 2) if (a.itemsize == 2) != (b.itemsize == 2)}

INTEGERS = tuple(f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64))

VECTOR_INPUTS = ("q", "k", "v", "source")
"""Arguments that hold the vectors of tokens."""

NEVER_BOOLEAN = ("q", "k", "source")
"""Arguments for which booleans are a mistake, such as a mask in the wrong place. Values may be one-hot columns."""

SLICE_BYTES = 1 << 20
"""Maximum bytes converted at a time, so that a type conversion never needs a large temporary array."""


@lru_cache
def dtype_name(dtype: np.dtype) -> str:
    """Return ``dtype.name``, which NumPy takes microseconds to compute."""
    return dtype.name


def element_dtype(dtype: np.dtype, argument: str) -> np.dtype:
    """Return ``dtype`` if ``argument`` may have it: floats or integers in either byte order, or booleans for some.

    Raises ArgumentError, naming ``argument``, for other types.

    >>> element_dtype(np.dtype("float32"), "q")
    dtype('float32')
    """
    name = dtype_name(dtype)
    if name in SUPPORTED or name in INTEGERS or (name == "bool" and argument not in NEVER_BOOLEAN):
        return dtype
    raise ArgumentError(argument, f"dtype {dtype}", f"{NAMES} or integers", dtype_advice(dtype, argument))


def common_dtype(dtypes: Collection[np.dtype]) -> np.dtype:
    """Return the narrowest float type that holds all ``dtypes``, as in NumPy. Integers alone give float64.

    >>> [common_dtype([np.dtype("f2"), np.dtype(other)]).name for other in ("i1", BFLOAT16, ">f4", "i4")]
    ['float16', 'float32', 'float32', 'float64']
    """
    if all(dtype.kind in "iu" for dtype in dtypes):
        return SUPPORTED["float64"]
    return next(wide for wide in SUPPORTED.values() if all(np.can_cast(dtype, wide, "safe") for dtype in dtypes))


def check_widening(stored: np.dtype, compute: np.dtype, label: str) -> None:
    """Raise ArgumentError if reading ``stored`` elements as ``compute`` would lose precision."""
    if not np.can_cast(stored, compute, "safe"):
        remedy = f"Compute in {stored}, or convert the input explicitly."
        found = f"{stored} elements read as {compute}"
        sentence = f"its {stored} elements would lose digits in {compute}"
        raise ArgumentError(label, found, "a compute type at least as wide", remedy, sentence=sentence)


def copy_elements(out: np.ndarray, block: np.ndarray) -> None:
    """Copy ``block`` to ``out``, converting the type. Does not warn about signalling NaN: they are valid data."""
    is_large = out.size >= halves.MIN_ELEMENTS and isinstance(out, np.ndarray) and isinstance(block, np.ndarray)
    if is_large and (block.dtype, out.dtype) in _HALF_CONVERSIONS and halves.convert(out, block):
        return
    is_narrowed = block.dtype == np.int64 and out.dtype.kind in "bu"  # states hold all kinds of integers as int64
    with np.errstate(invalid="ignore"):
        np.copyto(out, block, casting="unsafe" if is_narrowed else "same_kind")


def block_rows(row_bytes: int) -> int:
    """Number of rows of ``row_bytes`` that are converted at a time: at least one.

    >>> block_rows(256)
    4096
    """
    return max(1, SLICE_BYTES // max(1, row_bytes))
