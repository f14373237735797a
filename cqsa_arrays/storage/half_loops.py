"""Vector loops that convert float16 and bfloat16 to and from float32 and float64, with the bits that NumPy gives.

They work on the bits as integers, so they serve every instruction set. This module imports LLVM.
"""

from __future__ import annotations

import ctypes
import re
from collections.abc import Callable

import numpy as np
from llvmlite import ir

from ..system.llvm_target import target
from ..system.machine_code import code_file, load_function

LANES = 8
# With F16C, the loop and its flags take longer than converting one vector. Long rows therefore take several at once.
LONG_LANES = 32

# Each conversion turns the bits %x into the bits %y. [t] is a vector of t, and [t n] is a vector filled with n.
_SPLIT_FLOAT16 = """
%extended = sext [i16] %x to [i32]
%sign = and [i32] %extended, [i32 -2147483648]
%size = and [i32] %extended, [i32 32767]
%moved = shl [i32] %size, [i32 {shift}]
%special = icmp sgt [i32] %size, [i32 31743]
%more = select [i1] %special, [i32] [i32 {rebias}], [i32] [i32 0]
%biased = add [i32] %moved, [i32 {rebias}]
%normal = add [i32] %biased, %more
%is_normal = icmp sgt [i32] %size, [i32 1023]
%steps = sitofp [i32] %size to [float]
%scaled = fmul [float] %steps, [float 0x3E70000000000000]
%subnormal = bitcast [float] %scaled to [i32]
"""
_FLOAT16_TO_32 = """
%unsigned = select [i1] %is_normal, [i32] %normal, [i32] %subnormal
%y = or [i32] %unsigned, %sign
"""
# The lower 32 bits of the result are 0.
_FLOAT16_TO_64 = f"""
%lowered = lshr [i32] %subnormal, [i32 3]
%rebiased = add [i32] %lowered, [i32 {1023 - 127 << 20}]
%is_zero = icmp eq [i32] %size, [i32 0]
%small = select [i1] %is_zero, [i32] [i32 0], [i32] %rebiased
%unsigned = select [i1] %is_normal, [i32] %normal, [i32] %small
%upper = or [i32] %unsigned, %sign
%long = zext [i32] %upper to [i64]
%y = shl [i64] %long, [i64 32]
"""
# With F16C, one instruction converts. Unlike NumPy, it makes signalling NaN quiet, so these are flagged.
_F16C = """
%half = bitcast [i16] %x to [half]
%wide = fpext [half] %half to [{real}]
%y = bitcast [{real}] %wide to [{y}]
%size = and [i16] %x, [i16 32767]
%wrapped = add [i16] %size, [i16 512]
%signals = icmp sgt [i16] %wrapped, [i16 32256]
%next_flags = or [i1] %flags, %signals
"""
_TO_F16C = """
%single = bitcast [i32] %x to [float]
%half = fptrunc [float] %single to [half]
%y = bitcast [half] %half to [i16]
%size = and [i32] %x, [i32 2147483647]
%wrapped = add [i32] %size, [i32 4194304]
%is_large = icmp sge [i32] %wrapped, [i32 1203761152]
%is_no_infinity = icmp ne [i32] %size, [i32 2139095040]
%overflows_or_signals = and [i1] %is_large, %is_no_infinity
%next_flags = or [i1] %flags, %overflows_or_signals
"""
_FROM_BFLOAT16 = """
%extended = zext [i16] %x to [i32]
{result} = shl [i32] %extended, [i32 16]
"""
_32_TO_64 = """
%single = bitcast [i32] %bits to [float]
%double = fpext [float] %single to [double]
%y = bitcast [double] %double to [i64]
"""
# ml_dtypes, too, rounds float64 to float32 first.
_64_TO_32 = """
%double = bitcast [i64] %x to [double]
%single = fptrunc [double] %double to [float]
%bits = bitcast [float] %single to [i32]
"""
_TO_BFLOAT16 = """
%upper = lshr [i32] {bits}, [i32 16]
%odd = and [i32] %upper, [i32 1]
%half = add [i32] %odd, [i32 32767]
%raised = add [i32] {bits}, %half
%rounded = lshr [i32] %raised, [i32 16]
%size = and [i32] {bits}, [i32 2147483647]
%is_nan = icmp sgt [i32] %size, [i32 2139095040]
%sign = and [i32] %upper, [i32 32768]
%nan = or [i32] %sign, [i32 32704]
%result = select [i1] %is_nan, [i32] %nan, [i32] %rounded
%y = trunc [i32] %result to [i16]
"""


def _to_float16(bits: int) -> str:
    """Round to nearest, ties to even. A subnormal result is rounded by adding a number whose last bit is 2^-24."""
    real, fraction, bias = ("float", 23, 127) if bits == 32 else ("double", 52, 1023)
    i, dropped = f"i{bits}", fraction - 10
    return f"""
%size = and [{i}] %x, [{i} {(1 << bits - 1) - 1}]
%kept = lshr [{i}] %size, [{i} {dropped}]
%odd = and [{i}] %kept, [{i} 1]
%half = add [{i}] %odd, [{i} {(1 << dropped - 1) - 1 - (bias - 15 << fraction)}]
%raised = add [{i}] %size, %half
%rounded = lshr [{i}] %raised, [{i} {dropped}]
%fits = icmp slt [{i}] %rounded, [{i} 31744]
%normal = select [i1] %fits, [{i}] %rounded, [{i}] [{i} 31744]
%real = bitcast [{i}] %size to [{real}]
%sum = fadd [{real}] %real, [{real} {2.0 ** (fraction - 24)}]
%sum_bits = bitcast [{real}] %sum to [{i}]
%subnormal = and [{i}] %sum_bits, [{i} 2047]
%is_small = icmp slt [{i}] %size, [{i} {bias - 14 << fraction}]
%number = select [i1] %is_small, [{i}] %subnormal, [{i}] %normal
%payload = and [{i}] %kept, [{i} 32767]
%has_payload = icmp sgt [{i}] %payload, [{i} 31745]
%nan = select [i1] %has_payload, [{i}] %payload, [{i}] [{i} 31745]
%is_nan = icmp sgt [{i}] %size, [{i} {2 * bias + 1 << fraction}]
%unsigned = select [i1] %is_nan, [{i}] %nan, [{i}] %number
%upper = lshr [{i}] %x, [{i} {bits - 16}]
%sign = and [{i}] %upper, [{i} 32768]
%result = or [{i}] %unsigned, %sign
%y = trunc [{i}] %result to [i16]
"""


_CONVERSIONS = {
    ("float16", "float32"): _SPLIT_FLOAT16.format(shift=13, rebias=127 - 15 << 23) + _FLOAT16_TO_32,
    ("float16", "float64"): _SPLIT_FLOAT16.format(shift=10, rebias=1023 - 15 << 20) + _FLOAT16_TO_64,
    ("bfloat16", "float32"): _FROM_BFLOAT16.format(result="%y"),
    ("bfloat16", "float64"): _FROM_BFLOAT16.format(result="%bits") + _32_TO_64,
    ("float32", "float16"): _to_float16(32),
    ("float64", "float16"): _to_float16(64),
    ("float32", "bfloat16"): _TO_BFLOAT16.format(bits="%x"),
    ("float64", "bfloat16"): _64_TO_32 + _TO_BFLOAT16.format(bits="%bits"),
}

# The last vector of a row overlaps the one before it. The result says whether any element was flagged.
_LOOP = """
define i8 @{name}(i64 %source, i64 %out, i64 %rows, i64 %length, i64 %source_stride, i64 %out_stride) nounwind {{
entry:
%last = sub i64 %length, {lanes}
{branch}
row:
%r = phi i64 [ 0, %entry ], [ %next_r, %row_end ]
%source_row = phi i64 [ %source, %entry ], [ %next_source, %row_end ]
%out_row = phi i64 [ %out, %entry ], [ %next_out, %row_end ]
%row_flags = phi [i1] [ zeroinitializer, %entry ], [ %next_flags, %row_end ]
%sources = inttoptr i64 %source_row to {x}*
%outs = inttoptr i64 %out_row to {y}*
br label %vector
vector:
%i = phi i64 [ 0, %row ], [ %next_i, %vector ]
%flags = phi [i1] [ %row_flags, %row ], [ %next_flags, %vector ]
%inside = icmp slt i64 %i, %last
%at = select i1 %inside, i64 %i, i64 %last
%x_element = getelementptr {x}, {x}* %sources, i64 %at
%x_vector = bitcast {x}* %x_element to [{x}]*
%x = load [{x}], [{x}]* %x_vector, align 1
{conversion}
%y_element = getelementptr {y}, {y}* %outs, i64 %at
%y_vector = bitcast {y}* %y_element to [{y}]*
store [{y}] %y, [{y}]* %y_vector, align 1
{overflow}
%next_i = add i64 %i, {lanes}
br i1 %inside, label %vector, label %row_end
row_end:
%next_r = add i64 %r, 1
%next_source = add i64 %source_row, %source_stride
%next_out = add i64 %out_row, %out_stride
%done = icmp eq i64 %next_r, %rows
br i1 %done, label %end, label %row
end:
%any = bitcast [i1] %next_flags to i{lanes}
%is_flagged = icmp ne i{lanes} %any, 0
%flag = zext i1 %is_flagged to i8
ret i8 %flag
}}
"""
_BRANCH_TO_LONG = """
%is_long = icmp sge i64 %length, {lanes}
br i1 %is_long, label %long_rows, label %row
long_rows:
%long_flag = call i8 @{name}_long(i64 %source, i64 %out, i64 %rows, i64 %length, i64 %source_stride, i64 %out_stride)
ret i8 %long_flag
"""
_OVERFLOW = """
%x_size = and [{x}] %x, [{x} {unsigned}]
%y_size = and [i16] %y, [i16 32767]
%was_finite = icmp slt [{x}] %x_size, [{x} {x_infinity}]
%is_infinite = icmp eq [i16] %y_size, [i16 {y_infinity}]
%overflow = and [i1] %was_finite, %is_infinite
%next_flags = or [i1] %flags, %overflow
"""
_NO_OVERFLOW = "%next_flags = bitcast i8 0 to [i1]"


def loop_text(source: np.dtype, out: np.dtype, features: str) -> str:
    """Return the LLVM IR of the loop."""
    x, y = (f"i{8 * dtype.itemsize}" for dtype in (source, out))
    conversion, overflow = _CONVERSIONS[source.name, out.name], _NO_OVERFLOW
    has_f16c = {"+avx", "+f16c"} <= set(features.split(","))
    if has_f16c and source == np.float32 and out == np.float16:
        conversion, overflow = _TO_F16C, ""
    elif has_f16c and source == np.float16:
        conversion, overflow = _F16C.format(y=y, real="float" if out == np.float32 else "double"), ""
    elif out.itemsize < source.itemsize:
        x_infinity, y_infinity = (np.array(np.inf, dtype).view(f"i{dtype.itemsize}") for dtype in (source, out))
        unsigned = np.iinfo(x_infinity.dtype).max
        overflow = _OVERFLOW.format(x=x, unsigned=unsigned, x_infinity=x_infinity, y_infinity=y_infinity)

    def loop(name: str, lanes: int, branch: str = "br label %row") -> str:
        text = _LOOP.format(name=name, x=x, y=y, lanes=lanes, branch=branch, conversion=conversion, overflow=overflow)
        text = re.sub(r"\[(\w+)\]", rf"<{lanes} x \1>", text)
        return re.sub(r"\[(\w+ [-.\w]+)\]", lambda match: f"<{', '.join([match[1]] * lanes)}>", text)

    name = f"{source}_{out}"
    if "[half]" not in conversion:
        return loop(name, LANES)
    return loop(f"{name}_long", LONG_LANES) + loop(name, LANES, _BRANCH_TO_LONG.format(name=name, lanes=LONG_LANES))


class _Module(ir.Module):
    """All loops, and the function "table", which returns an array of their addresses."""

    def __str__(self) -> str:
        loops = [loop_text(np.dtype(source), np.dtype(out), target().features) for source, out in _CONVERSIONS]
        kind, array = "i8 (i64, i64, i64, i64, i64, i64)*", f"[{len(loops)} x i64]"
        addresses = ", ".join(f"i64 ptrtoint ({kind} @{source}_{out} to i64)" for source, out in _CONVERSIONS)
        table = f"@loops = constant {array} [{addresses}]\ndefine {array}* @table() {{ ret {array}* @loops }}"
        return "\n".join([repr(self), *loops, table])


def load_loops() -> dict[tuple[np.dtype, np.dtype], Callable[..., int]]:
    """Return the loops by the types from and to which they convert. They release the GIL.

    A loop takes two addresses, rows, their length (at least ``LANES``), and two strides of rows in bytes. It returns
    nonzero if a finite number has become infinite, or a signalling NaN quiet.
    """
    table = load_function(_Module, "table", code_file(load_loops, None))
    addresses = ctypes.CFUNCTYPE(ctypes.POINTER(ctypes.c_uint64))(table)()
    loop = ctypes.CFUNCTYPE(ctypes.c_uint8, *[ctypes.c_int64] * 6)
    return {(np.dtype(source), np.dtype(out)): loop(addresses[i]) for i, (source, out) in enumerate(_CONVERSIONS)}
