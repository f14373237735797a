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

from ..system.ir_builder import F32, F64, I1, I8, I32, I64, POINTER, Builder, Value
from ..system.llvm_target import target
from ..system.machine_code import code_file, load_function

LANES = 8
# Where one or two instructions convert, the loop itself takes longer. So long rows take several vectors at once.
LONG_LANES = 32
I16, FLOAT16, BFLOAT16 = ir.IntType(16), np.dtype("f2"), np.dtype(ml_dtypes.bfloat16)
_WIDENINGS = [(half, np.dtype(wide)) for half in (FLOAT16, BFLOAT16) for wide in ("f4", "f8")]
_PAIRS = [*_WIDENINGS, *(pair[::-1] for pair in _WIDENINGS)]
_REALS = {32: F32, 64: F64}
# Takes bits and the width of the result. Returns its bits, and which lanes NumPy must convert again.
Conversion = Callable[[Value, int], tuple[Value, Value | None]]


def _from_float16(x: Value, width: int) -> tuple[Value, None]:
    """All is done in the upper 32 bits of the result: the others are 0."""
    where, x = x.builder.where, x.astype(I32)
    shift, rebias = (13, 127 - 15 << 23) if width == 32 else (10, 1023 - 15 << 20)
    size = x & 0x7FFF
    normal = (size << shift) + rebias + where(size >= 0x7C00, x.builder.value(rebias, x.type), 0)
    subnormal = (size.astype(F32) * 2.0**-24).view(I32)
    if width == 64:
        subnormal = where(size == 0, 0, (subnormal >> 3) + (1023 - 127 << 20))
    upper = where(size >= 0x400, normal, subnormal) | x & -(1 << 31)
    return upper if width == 32 else upper.astype(I64) << 32, None


def _to_float16(x: Value, _width: int) -> tuple[Value, Value]:
    """Round to nearest, ties to even. A subnormal result is rounded by adding a number whose last bit is 2^-24."""
    e, width = x.builder, x.type.element.width
    fraction, bias = (23, 127) if width == 32 else (52, 1023)
    size, dropped, infinity = x & (1 << width - 1) - 1, fraction - 10, 2 * bias + 1 << fraction
    kept = size >> dropped
    rounded = size + (kept & 1) + ((1 << dropped - 1) - 1 - (bias - 15 << fraction)) >> dropped
    subnormal = (size.view(_REALS[width]) + 2.0 ** (fraction - 24)).view(x.type.element) & 0x7FF
    number = e.where(size < bias - 14 << fraction, subnormal, e.minimum(rounded, 0x7C00))
    unsigned = e.where(size > infinity, e.maximum(kept & 0x7FFF, 0x7C01), number)
    return (unsigned | x >> width - 16 & 0x8000).astype(I16), (size < infinity) & (unsigned == 0x7C00)


def _from_f16c(x: Value, width: int) -> tuple[Value, Value]:
    """Unlike NumPy, the instruction makes a signalling NaN quiet."""
    e = x.builder
    wide = Value(e, e.build.fpext(x.view(ir.HalfType()), ir.VectorType(_REALS[width], x.type.count)))
    return wide.view(ir.IntType(width)), (x & 0x7FFF) + 0x200 > 0x7E00


def _to_f16c(x: Value, _width: int) -> tuple[Value, Value]:
    """The sum wraps around for a quiet NaN, so one comparison finds overflows and signalling NaN."""
    size = x & 0x7FFFFFFF
    return x.view(F32).astype(ir.HalfType()).view(I16), (size + 0x400000 >= 0x47BFF000) & (size != 0x7F800000)


def _from_bfloat16(x: Value, width: int) -> tuple[Value, None]:
    return (x.astype(I32) << 16).view(F32).astype(_REALS[width]).view(ir.IntType(width)), None


def _to_bfloat16(x: Value, _width: int) -> tuple[Value, Value]:
    """ml_dtypes, too, rounds float64 to float32 first."""
    width = x.type.element.width
    bits = x.view(_REALS[width]).astype(F32).view(I32)
    rounded = bits + (bits >> 16 & 1) + 0x7FFF >> 16
    y = x.builder.where(bits & 0x7FFFFFFF > 0x7F800000, bits >> 16 & 0x8000 | 0x7FC0, rounded)
    was_finite = x & (1 << width - 1) - 1 < (0x7F8 << 20 if width == 32 else 0x7FF << 52)
    return y.astype(I16), was_finite & (y & 0x7FFF == 0x7F80)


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
    convert, (source_bytes, out_bytes) = _conversion(*types), (dtype.itemsize for dtype in types)

    def convert_rows(lanes: int) -> Value:
        flags = e.variable(0, ir.VectorType(I1, lanes))
        with e.loop(rows) as row:
            source_row, out_row = source + row * source_stride, out + row * out_stride
            with e.loop(length, lanes) as start:
                at = e.minimum(start, length - lanes)  # the last vector overlaps the one before it
                x = (source_row + at * source_bytes).load(ir.VectorType(ir.IntType(8 * source_bytes), lanes))
                y, flagged = convert(x, 8 * out_bytes)
                (out_row + at * out_bytes).store(y)
                if flagged is not None:
                    flags.value = flags.value | flagged
        return e.reduce("or", flags.value).astype(I8)

    if convert in (_from_f16c, _to_f16c, _from_bfloat16):
        with e.when(length >= LONG_LANES):
            e.leave(convert_rows(LONG_LANES))
    return convert_rows(LANES)


def _module() -> ir.Module:
    """Return all loops, and the function "addresses", which writes theirs to an array."""

    def addresses(e: Builder, to: Value) -> None:
        for index, types in enumerate(_PAIRS):
            loop = e.define(f"loop_{index}", partial(_write_loop, types), [POINTER, POINTER, *[I64] * 4], I8)
            (to + 8 * index).store(Value(e, loop))

    (e := Builder()).define("addresses", addresses, [POINTER])
    return e.module


def load_loops() -> dict[tuple[np.dtype, np.dtype], Callable[..., int]]:
    """Return the loops by the types from and to which they convert. They release the GIL.

    A loop takes two addresses, rows, their length (at least ``LANES``), and two strides of rows in bytes. It returns
    nonzero if a finite number has become infinite, or a signalling NaN quiet.
    """
    file, addresses = code_file(load_loops, None), np.zeros(len(_PAIRS), "u8")
    ctypes.CFUNCTYPE(None, ctypes.c_void_p)(load_function(_module, "addresses", file))(addresses.ctypes.data)
    loop = ctypes.CFUNCTYPE(ctypes.c_uint8, *[ctypes.c_int64] * 6)
    return dict(zip(_PAIRS, map(loop, addresses.tolist()), strict=True))
