"""The functions of ``vector_ir`` as Numba intrinsics, for the processor that Numba compiles for.

The first argument of each is the scratch array, whose dtype selects the arithmetic. Addresses are passed as integers,
because queries, keys, values and state are in different buffers.
"""
# The typing functions must name every argument: Numba reads their signatures.
# ruff: noqa: D103

from __future__ import annotations

from typing import Any

from llvmlite import ir
from numba import types
from numba.extending import intrinsic

from ...system.forks import once
from ...system.llvm_target import target
from .emitter import BYTES, I64
from .tiles import Tile, instruction_set, tile_for
from .vector_ir import vector_function


def _target_tile(dtype: str) -> Tile:
    """For the compiler's thread: the thread that waits for it holds the lock of ``once``."""
    return tile_for(instruction_set(target().triple, target().features), dtype)


@once
def host_tile(dtype: str) -> Tile:
    """The tile of this machine."""
    return _target_tile(dtype)


def _call(kind: str, scratch: Any, argument_count: int) -> tuple[Any, Any]:
    """Return the Numba signature and the code generator of the vector function ``kind``."""

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> None:
        function = vector_function(builder.module, _target_tile(str(scratch.dtype)), kind)
        values = [
            builder.inttoptr(value, kind) if isinstance(kind, ir.PointerType) else value
            for value, kind in zip(arguments[1:], function.function_type.args, strict=True)
        ]
        builder.call(function, values)

    return types.void(scratch, *[types.intp] * argument_count), codegen


def _size(name: str, scratch: Any) -> tuple[Any, Any]:
    """Return the same for the field ``name`` of the tile, which the compiled code has as a constant."""

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> ir.Value:
        return I64(getattr(_target_tile(str(scratch.dtype)), name))

    return types.intp(scratch), codegen


@intrinsic
def panel_rows(typing_context, scratch):
    """Query rows of one panel."""
    return _size("rows", scratch)


@intrinsic
def tile_columns(typing_context, scratch):
    """Value columns of one register tile."""
    return _size("keys", scratch)


@intrinsic
def vector_lanes(typing_context, scratch):
    """Elements of one vector."""
    return _size("lanes", scratch)


@intrinsic
def panel_queries(typing_context, scratch, rows, stride, count, head_dim, scale, panel):
    return _call("queries", scratch, 6)


@intrinsic
def panel_results(typing_context, scratch, sums, low, factors, count, value_dim, out, stride):
    return _call("results", scratch, 7)


@intrinsic
def row_scaled(typing_context, scratch, row, count, scale, out):
    return _call("row_scaled", scratch, 4)


@intrinsic
def row_output(typing_context, scratch, sums, low, value_dim, factors, before, acc):
    return _call("row_output", scratch, 6)


@intrinsic
def row_scores(typing_context, scratch, queries, keys, stride, count, head_dim, scores, tops, ahead):
    return _call("row_scores", scratch, 8)


@intrinsic
def row_sums(typing_context, scratch, scores, count, tops, values, stride, value_dim, factors, sums, ahead):
    return _call("row_sums", scratch, 9)


@intrinsic
def pair_scores(typing_context, scratch, queries, keys, stride, count, head_dim, scores, tops, ahead):
    return _call("pair_scores", scratch, 8)


@intrinsic
def pair_sums(typing_context, scratch, scores, count, tops, values, stride, value_dim, factors, sums, ahead):
    return _call("pair_sums", scratch, 9)


@intrinsic
def block_scores(typing_context, scratch, queries, keys, stride, count, head_dim, scores, maxima):
    return _call("scores", scratch, 7)


@intrinsic
def block_more_scores(typing_context, scratch, queries, keys, stride, count, head_dim, scores):
    return _call("more_scores", scratch, 6)


@intrinsic
def block_squares(typing_context, scratch, queries, keys, stride, count, head_dim, scores, maxima, factors):
    return _call("squares", scratch, 8)


@intrinsic
def block_more_squares(typing_context, scratch, queries, keys, stride, count, head_dim, scores, factors):
    return _call("more_squares", scratch, 7)


@intrinsic
def block_capped(typing_context, scratch, scores, count, caps, maxima):
    return _call("capped", scratch, 4)


@intrinsic
def block_roots(typing_context, scratch, scores, count, maxima):
    return _call("roots", scratch, 3)


@intrinsic
def block_formula(typing_context, scratch, code, scores, count, head, query, key, tables, maxima):
    """Call the machine code of ``formula.Compiled`` at the address ``code``."""
    kinds = [BYTES, I64, I64, I64, I64, BYTES, BYTES]

    def codegen(context: Any, builder: ir.IRBuilder, signature: Any, arguments: Any) -> None:
        function = builder.inttoptr(arguments[1], ir.FunctionType(ir.VoidType(), kinds).as_pointer())
        values = [
            builder.inttoptr(value, kind) if kind is BYTES else value
            for value, kind in zip(arguments[2:], kinds, strict=True)
        ]
        builder.call(function, values)

    return types.void(scratch, *[types.intp] * 8), codegen


@intrinsic
def block_bias(typing_context, scratch, scores, count, biases, step, maxima):
    return _call("bias", scratch, 5)


@intrinsic
def block_key_bias(typing_context, scratch, scores, count, biases, step, maxima):
    return _call("key_bias", scratch, 5)


@intrinsic
def block_mask(typing_context, scratch, scores, count, limits, maxima):
    return _call("mask", scratch, 4)


@intrinsic
def block_weights(typing_context, scratch, scores, count, maxima, m, normalizer, alpha):
    return _call("weights", scratch, 6)


@intrinsic
def block_values(typing_context, scratch, weights, values, stride, count, value_dim, alpha, limits, accumulator):
    return _call("values", scratch, 8)


@intrinsic
def block_masked_values(typing_context, scratch, weights, values, stride, count, value_dim, alpha, limits, accumulator):
    return _call("masked_values", scratch, 8)


@intrinsic
def block_copy(typing_context, scratch, values, stride, count, value_dim, out, out_stride, check):
    return _call("copy", scratch, 7)


@intrinsic
def block_totals(typing_context, scratch, sums, high, low, factors, columns):
    return _call("totals", scratch, 5)


@intrinsic
def block_checks(typing_context, scratch, high, columns, checks):
    return _call("checks", scratch, 3)
