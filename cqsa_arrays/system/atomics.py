"""What threads of compiled code need to work together, as Numba intrinsics. Addresses are those of 64-bit integers."""

from __future__ import annotations

from llvmlite import ir
from numba import types
from numba.extending import intrinsic

_I64, _I32 = ir.IntType(64), ir.IntType(32)


@intrinsic
def add_atomic(typing_context, address, number):
    """Add to the integer at ``address``, and return what was there before."""

    def codegen(context, builder, signature, values):
        return builder.atomic_rmw("add", builder.inttoptr(values[0], _I64.as_pointer()), values[1], "seq_cst")

    return types.int64(types.int64, types.int64), codegen


@intrinsic
def load_atomic(typing_context, address):
    """The integer at ``address``, whoever has written it."""

    def codegen(context, builder, signature, values):
        return builder.load_atomic(builder.inttoptr(values[0], _I64.as_pointer()), "seq_cst", 8)

    return types.int64(types.int64), codegen


@intrinsic
def store_atomic(typing_context, address, number):
    """Write an integer to ``address``."""

    def codegen(context, builder, signature, values):
        builder.store_atomic(values[1], builder.inttoptr(values[0], _I64.as_pointer()), "seq_cst", 8)

    return types.void(types.int64, types.int64), codegen


@intrinsic
def call_c(typing_context, function, arguments):
    """Call the C function at the address ``function`` with a tuple of integers; return its int result."""

    def codegen(context, builder, signature, values):
        given = [builder.extract_value(values[1], i) for i in range(len(arguments))]
        kind = ir.FunctionType(_I32, [_I64] * len(given))
        return builder.sext(builder.call(builder.inttoptr(values[0], kind.as_pointer()), given), _I64)

    return types.int64(types.int64, arguments), codegen
