"""Vector loops that convert float16 and bfloat16 to and from float32 and float64, with the bits that NumPy gives.

Without F16C they work on the bits as integers, so they serve every instruction set. This module imports LLVM.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from functools import partial

import ml_dtypes
import numpy as np
from llvmlite import ir

from ...system.ir_builder import F32, F64, I1, I8, I32, I64, POINTER, Builder, Value
from ...system.llvm_target import target
from ...system.machine_code import code_file, load_function

VECTOR_WIDTH = 8
# If a conversion takes only one or two instructions, the loop's overhead dominates. Long rows then take several vectors
# in each iteration.
LONG_VECTOR_WIDTH = 32
I16 = ir.IntType(16)
FLOAT16 = np.dtype("f2")
BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
_WIDENINGS = [(half, np.dtype(wide)) for half in (FLOAT16, BFLOAT16) for wide in ("f4", "f8")]
_PAIRS = [*_WIDENINGS, *(pair[::-1] for pair in _WIDENINGS)]
_REALS = {32: F32, 64: F64}
# Bit patterns of float16, which has a sign, 5 bits of exponent with the bias 15, and 10 bits of fraction.
_HALF_MAGNITUDE = 0x7FFF
_HALF_INFINITY = 0x7C00
_HALF_MIN_NORMAL = 0x400
# A conversion takes a vector of floats as integers, and the number of bits of a result. It returns the results as
# integers, and flags for the elements that NumPy must convert again (None if that is never needed).
Conversion = Callable[[Value, int], tuple[Value, Value | None]]


def _from_float16(x: Value, width: int) -> tuple[Value, None]:
    """Widen the float16 bits ``x`` to the bits of floats of ``width``, with integer arithmetic.

    Only the upper 32 bits of a float64 are computed: the others are 0. They hold 20 bits of its fraction, and an
    exponent with the bias 1023. A float32 has 23 bits of fraction, and the bias 127.
    """
    where = x.builder.where
    x = x.astype(I32)  # copies the sign into bit 31
    # ``shift`` aligns the fraction with that of the result, and ``rebias`` corrects the bias of the exponent.
    if width == 32:
        shift = 13
        rebias = (127 - 15) << 23
    else:
        shift = 10
        rebias = (1023 - 15) << 20
    magnitude = x & _HALF_MAGNITUDE
    normal = (magnitude << shift) + rebias
    # For infinity and NaN, adding it again sets all bits of the exponent.
    normal = normal + where(magnitude >= _HALF_INFINITY, x.builder.value(rebias, x.type), 0)
    # A subnormal float16 is its fraction times 2^-24, which is a normal float32.
    subnormal = (magnitude.astype(F32) * 2.0**-24).view(I32)
    if width == 64:  # turn that float32 into the upper half of a float64
        subnormal = where(magnitude == 0, 0, (subnormal >> 3) + ((1023 - 127) << 20))
    unsigned = where(magnitude >= _HALF_MIN_NORMAL, normal, subnormal)
    sign = x & -(1 << 31)
    upper = unsigned | sign
    if width == 32:
        return upper, None
    return upper.astype(I64) << 32, None


def _to_float16(x: Value, _width: int) -> tuple[Value, Value]:
    """Narrow with integer arithmetic: round to nearest, ties to even. Flags finite numbers that become infinite."""
    e = x.builder
    width = x.type.element.width
    fraction_bits = 23 if width == 32 else 52
    bias = 127 if width == 32 else 1023
    dropped_bits = fraction_bits - 10  # float16 keeps 10
    infinity = (2 * bias + 1) << fraction_bits
    min_normal = (bias - 14) << fraction_bits  # the smallest normal float16, in the type of x
    rebias = (bias - 15) << fraction_bits
    below_half = (1 << (dropped_bits - 1)) - 1

    magnitude = x & ((1 << (width - 1)) - 1)
    truncated = magnitude >> dropped_bits
    # Adding just under half a unit rounds to nearest. Adding the last kept bit then sends a tie to the even result.
    rounded = (magnitude + (truncated & 1) + (below_half - rebias)) >> dropped_bits
    # To round a subnormal result, add a float whose last bit is worth 2^-24. The low 11 bits of the sum are the result.
    subnormal = (magnitude.view(_REALS[width]) + 2.0 ** (fraction_bits - 24)).view(x.type.element) & 0x7FF
    number = e.where(magnitude < min_normal, subnormal, e.minimum(rounded, _HALF_INFINITY))
    # A NaN keeps the upper bits of its fraction, and stays a NaN if these are all 0.
    unsigned = e.where(magnitude > infinity, e.maximum(truncated & _HALF_MAGNITUDE, _HALF_INFINITY + 1), number)
    sign = (x >> (width - 16)) & 0x8000
    result = (unsigned | sign).astype(I16)
    overflowed = (magnitude < infinity) & (unsigned == _HALF_INFINITY)
    return result, overflowed


def _from_f16c(x: Value, width: int) -> tuple[Value, Value]:
    """Widen with the F16C instruction. Flags signalling NaN, which the instruction makes quiet and NumPy does not."""
    e = x.builder
    wide = Value(e, e.build.fpext(x.view(ir.HalfType()), ir.VectorType(_REALS[width], x.type.count)))
    result = wide.view(ir.IntType(width))
    is_signalling = (x & 0x7FFF) + 0x200 > 0x7E00  # the sum is negative for a quiet NaN
    return result, is_signalling


def _to_f16c(x: Value, _width: int) -> tuple[Value, Value]:
    """Narrow float32 with the F16C instruction. Flags overflows and signalling NaN."""
    magnitude = x & 0x7FFFFFFF
    result = x.view(F32).astype(ir.HalfType()).view(I16)
    # The sum wraps around for a quiet NaN, so one comparison finds both cases. The second excludes infinity.
    flagged = (magnitude + 0x400000 >= 0x47BFF000) & (magnitude != 0x7F800000)
    return result, flagged


def _from_bfloat16(x: Value, width: int) -> tuple[Value, None]:
    return (x.astype(I32) << 16).view(F32).astype(_REALS[width]).view(ir.IntType(width)), None


def _to_bfloat16(x: Value, _width: int) -> tuple[Value, Value]:
    """Round to nearest, ties to even, and flag overflows. Like ml_dtypes, this rounds float64 to float32 first."""
    width = x.type.element.width
    bits = x.view(_REALS[width]).astype(F32).view(I32)
    rounded = (bits + ((bits >> 16) & 1) + 0x7FFF) >> 16
    is_nan = (bits & 0x7FFFFFFF) > 0x7F800000
    quiet_nan = ((bits >> 16) & 0x8000) | 0x7FC0
    result = x.builder.where(is_nan, quiet_nan, rounded)
    infinity = 0x7F8 << 20 if width == 32 else 0x7FF << 52
    was_finite = (x & ((1 << (width - 1)) - 1)) < infinity
    return result.astype(I16), was_finite & ((result & 0x7FFF) == 0x7F80)


def _conversion(source: np.dtype, out: np.dtype) -> Conversion:
    has_f16c = {"+avx", "+f16c"} <= set(target().features.split(","))
    if source == FLOAT16:
        return _from_f16c if has_f16c else _from_float16
    if out == FLOAT16:
        return _to_f16c if has_f16c and source.itemsize == 4 else _to_float16
    return _from_bfloat16 if source == BFLOAT16 else _to_bfloat16


def _write_loop(
    types: tuple[np.dtype, np.dtype], e: Builder, source: Value, out: Value, rows: Value, length: Value,
    source_stride: Value, out_stride: Value,
) -> Value:  # fmt: skip
    """Emit the loop that converts ``rows`` of ``length`` elements from the first of the ``types`` to the second.

    ``source`` and ``out`` are addresses, and the strides of their rows are in bytes. ``length`` is at least
    ``VECTOR_WIDTH``. The loop returns nonzero if it has flagged an element that NumPy must convert again.
    """
    convert = _conversion(*types)
    source_bytes, out_bytes = (dtype.itemsize for dtype in types)

    def convert_rows(width: int) -> Value:
        flags = e.variable(0, ir.VectorType(I1, width))
        with e.loop(rows) as row:
            source_row, out_row = source + row * source_stride, out + row * out_stride
            with e.loop(length, width) as start:
                column = e.minimum(start, length - width)  # the last vector overlaps the one before it
                x = (source_row + column * source_bytes).load(ir.VectorType(ir.IntType(8 * source_bytes), width))
                y, flagged = convert(x, 8 * out_bytes)
                (out_row + column * out_bytes).store(y)
                if flagged is not None:
                    flags.value = flags.value | flagged
        return e.reduce("or", flags.value).astype(I8)

    if convert in (_from_f16c, _to_f16c, _from_bfloat16):  # the cheap conversions; see LONG_VECTOR_WIDTH
        with e.when(length >= LONG_VECTOR_WIDTH):
            e.leave(convert_rows(LONG_VECTOR_WIDTH))  # returns from the emitted function
    return convert_rows(VECTOR_WIDTH)


def _module() -> ir.Module:
    """Return all loops, and the function "addresses", which writes theirs to an array."""

    def addresses(e: Builder, to: Value) -> None:
        for index, types in enumerate(_PAIRS):
            loop = e.define(f"loop_{index}", partial(_write_loop, types), [POINTER, POINTER, *[I64] * 4], I8)
            (to + 8 * index).store(Value(e, loop))

    e = Builder()
    e.define("addresses", addresses, [POINTER])
    return e.module


def load_loops() -> dict[tuple[np.dtype, np.dtype], Callable[..., int]]:
    """Return the loops by (source type, result type). They release the GIL.

    A loop takes the addresses of source and result, the number of rows, their length (at least ``VECTOR_WIDTH``), and
    the row strides of source and result in bytes. It returns nonzero if a finite number became infinite, or a
    signalling NaN became quiet.
    """
    file = code_file(load_loops, None)
    addresses = np.zeros(len(_PAIRS), "u8")
    write_addresses = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(load_function(_module, "addresses", file))
    write_addresses(addresses.ctypes.data)
    loop_type = ctypes.CFUNCTYPE(ctypes.c_uint8, *[ctypes.c_int64] * 6)
    return dict(zip(_PAIRS, map(loop_type, addresses.tolist()), strict=True))
