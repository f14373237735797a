"""The vector loop that finds the ``RowNorms`` of two arrays in one pass. This module imports LLVM.

It shares no conversion and no sum with the kernels whose results it compares.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np
from llvmlite import ir

from ...storage.base.dtypes import BFLOAT16
from ...system.ir_builder import F32, F64, I32, I64, POINTER, Builder, Value
from ...system.llvm_target import target
from ...system.machine_code import code_file, load_function

Types = tuple[np.dtype, np.dtype]
Operation = Callable[[Value, Value], Value]


class LoopShape(NamedTuple):
    """What a loop is compiled for: the ``types`` of the two arrays, and ``dim``, which is 0 for all long rows.

    It takes ``lanes`` rows at a time, and gives NaN for a row with a float64 between 0 and ``tiny``.
    """

    types: Types
    dim: int
    lanes: int
    tiny: float


class _Terms(NamedTuple):
    """For each lane: the squared difference, the square of the reference, and the absolute difference."""

    errors: Value
    sizes: Value
    largest: Value


def can_read(dtype: np.dtype) -> bool:
    """Whether the loop can convert ``dtype`` on this processor."""
    if dtype == np.float16:  # without an instruction, LLVM would call a library that may be missing
        machine = target()
        return {"+avx", "+f16c"} <= set(machine.features.split(",")) or machine.triple.startswith(("aarch64", "arm64"))
    return dtype in (BFLOAT16, np.float32, np.float64) or (dtype.kind in "iu" and dtype.isnative)


def _load(address: Value, dtype: np.dtype, count: int) -> Value:
    """Read ``count`` elements as a vector of float64."""
    e = address.builder
    bits = address.load(ir.VectorType(ir.IntType(8 * dtype.itemsize), count))
    if dtype == BFLOAT16:
        return (bits.astype(I32) << 16).view(F32).astype(F64)
    if dtype.kind == "u":
        return Value(e, e.build.uitofp(bits, ir.VectorType(F64, count)))
    if dtype.kind == "i":
        return bits.astype(F64)
    if dtype == np.float16:
        return Value(e, e.build.fpext(bits.view(ir.HalfType()), ir.VectorType(F32, count))).astype(F64)
    return bits.view(F32 if dtype == np.float32 else F64).astype(F64)


def _terms(shape: LoopShape, got: Value, expected: Value, first: Value, count: int) -> _Terms:
    """Return the terms of ``count`` elements, from the element ``first`` on."""
    e = got.builder
    got_type, expected_type = shape.types
    reference = _load(expected + first * expected_type.itemsize, expected_type, count)
    difference = _load(got + first * got_type.itemsize, got_type, count) - reference

    def square(x: Value) -> Value:
        if shape.dim == 1:  # it is the norm, without a root
            return e.intrinsic("fabs", x)
        if np.float64 not in shape.types:  # the squares of all other types fit into float64
            return x * x
        return e.where((x != 0) & (e.intrinsic("fabs", x) < shape.tiny), np.nan, x * x)

    return _Terms(square(difference), square(reference), e.intrinsic("fabs", difference))


def _operations(e: Builder) -> tuple[Operation, Operation, Operation]:
    """Return what combines the lanes of each of the ``_Terms``."""
    return Value.__add__, Value.__add__, e.maximum


def _combined(x: Value, width: int, operation: Operation) -> Value:
    """Combine each ``width`` consecutive lanes into one."""
    if width == 1:
        return x
    e = x.builder
    step = 2 if width % 2 == 0 else width  # halving takes the fewest shuffles

    def lanes_from(first: int) -> Value:
        picks = list(range(first, x.type.count, step))
        return Value(e, e.build.shuffle_vector(x, x, ir.Constant(ir.VectorType(I32, len(picks)), picks)))

    result = lanes_from(0)
    for first in range(1, step):
        result = operation(result, lanes_from(first))
    return _combined(result, width // step, operation)


def _terms_of_long_rows(
    shape: LoopShape, got: Value, expected: Value, first_row: Value, rows: Value, dim: Value
) -> _Terms:
    """Return ``lanes`` partial terms for each of ``lanes`` rows. Those of rows beyond the last are undefined."""
    e = got.builder
    lanes = shape.lanes
    vector = ir.VectorType(F64, lanes)
    lane_numbers = Value(e, ir.Constant(ir.VectorType(I64, lanes), list(range(lanes))))
    partial_terms = [e.stack(F64, lanes * lanes) for _ in _Terms._fields]
    with e.loop(e.minimum(lanes, rows - first_row)) as row:
        first = (first_row + row) * dim
        # The last vector comes first. It overlaps the one before it, whose elements it leaves out.
        last_column = (dim - 1) // lanes * lanes
        is_new = lane_numbers + (dim - lanes) >= last_column
        last_terms = _terms(shape, got, expected, first + dim - lanes, lanes)
        sums = [e.variable(e.where(is_new, term, 0.0), vector) for term in last_terms]
        with e.loop(last_column, lanes) as column:
            terms = _terms(shape, got, expected, first + column, lanes)
            for total, term, operation in zip(sums, terms, _operations(e), strict=True):
                total.value = operation(total.value, term)
        for place, total in zip(partial_terms, sums, strict=True):
            (place + row * (8 * lanes)).store(total.value)
    return _Terms(*(place.load(ir.VectorType(F64, lanes * lanes)) for place in partial_terms))


def _write_loop(
    shape: LoopShape, e: Builder, got: Value, expected: Value, rows: Value, dim: Value, errors: Value, sizes: Value,
    largest: Value,
) -> None:  # fmt: skip
    """Emit the loop. The first two arguments are addresses of contiguous arrays, and so are the last three."""
    with e.loop(rows, shape.lanes) as start:
        if shape.dim:
            row = e.minimum(start, rows - shape.lanes)  # the last rows overlap those before them
            terms = _terms(shape, got, expected, row * shape.dim, shape.lanes * shape.dim)
        else:
            row = start
            terms = _terms_of_long_rows(shape, got, expected, row, rows, dim)
        width = shape.dim or shape.lanes
        of_rows = _Terms(*map(_combined, terms, [width] * len(terms), _operations(e)))
        for norms, squares in (errors, of_rows.errors), (sizes, of_rows.sizes):
            (norms + 8 * row).store(squares if shape.dim == 1 else e.intrinsic("sqrt", squares))
        (largest + 8 * row).store(of_rows.largest)


def load_loop(shape: LoopShape) -> Callable[..., None]:
    """Return the loop, which releases the GIL.

    It takes the addresses of both arrays, their numbers of rows and columns, and the addresses of the ``RowNorms``.
    Short rows must be at least ``lanes``. The results need room for a multiple of ``lanes``.
    """
    kinds = [POINTER, POINTER, I64, I64, POINTER, POINTER, POINTER]

    def module() -> ir.Module:
        e = Builder()
        e.define("row_norms", partial(_write_loop, shape), kinds)
        return e.module

    address = load_function(module, "row_norms", code_file(load_loop, repr(shape)))
    return ctypes.CFUNCTYPE(None, *[ctypes.c_int64] * len(kinds))(address)
