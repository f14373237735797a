"""Compiles formulas of users' own to vector code that the CPU kernel calls for each block of scores."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import numpy as np
from llvmlite import ir
from numba import cfunc, types
from numba.extending import intrinsic

from ...scoring.expressions.formula import PRODUCT
from ...scoring.expressions.tree import Array, Node, nodes_of, of_tokens
from .emitter import BYTES, I64, Emitter
from .intrinsics import host_tile

# Rows past the last query of a panel read as many entries beyond a table.
_PADDING = 128
_NAME = "cqsa_formula"
_SIGNATURE = types.void(types.voidptr, *[types.int64] * 4, types.voidptr, types.voidptr)


class Compiled:
    """A formula in machine code. ``arguments`` is valid as long as this object exists."""

    def __init__(self, node: Node, dtype: str) -> None:
        self._tables = [_padded(index, table.numbers.astype(dtype)) for _, index, table in nodes_of(node, "table")]
        tile = host_tile(dtype)

        def codegen(context: Any, builder: ir.IRBuilder, signature: Any, values: Any) -> None:
            kinds = [BYTES, I64, I64, I64, I64, BYTES, BYTES]
            function = ir.Function(builder.module, ir.FunctionType(ir.VoidType(), kinds), _NAME)
            function.linkage = "internal"
            function.attributes.add("noinline")  # else LLVM optimises it again in each of Numba's wrappers
            _Writer(Emitter(function, tile), node).write()
            builder.call(function, values)

        body: Any = intrinsic(lambda context, scores, count, head, query, key, tables, maxima: (_SIGNATURE, codegen))

        def formula(scores: int, count: int, head: int, query: int, key: int, tables: int, maxima: int) -> None:
            body(scores, count, head, query, key, tables, maxima)

        self._function = cfunc(_SIGNATURE)(formula)
        self._address = self._function.address

    def arguments(self, head: int, query: int) -> Array:
        """The argument ``formula`` of ``attend_group`` for a head and its first query: the code, both, the tables."""
        return np.array([self._address, head, query, *(table.ctypes.data for table in self._tables)], np.int64)


@lru_cache(maxsize=64)
def compiled(node: Node, dtype: str) -> Compiled:
    """Return the machine code of a formula for the arithmetic ``dtype``."""
    return Compiled(node, dtype)


class _Writer:
    """Writes formula(in/out scores, key_count, head, first_query, first_key, tables, out maxima)."""

    def __init__(self, emitter: Emitter, node: Node) -> None:
        self._e, self._node, self._tables = emitter, node, nodes_of(node, "table")
        self._scores, self._count, self._head, self._query, self._key, tables, self._maxima = emitter.function.args
        self._bases = [self._address(tables, number) for number in range(len(self._tables))]
        self._known: dict[Any, ir.Value] = {}

    def _address(self, tables: ir.Value, number: int) -> ir.Value:
        place = self._e.build.gep(tables, [I64(8 * number)])
        return self._e.build.inttoptr(self._e.build.load(self._e.build.bitcast(place, I64.as_pointer())), BYTES)

    def write(self) -> None:
        """Write the function: each score becomes the value of the formula."""
        e = self._e
        best = e.variables(e.tile.vectors, e.constant(-np.inf))
        with e.loop(self._count) as i:
            for v in range(e.tile.vectors):
                self._known = {}  # what is computed for one vector
                score = self._value(self._node, i, v)
                e.store(score, self._scores, i, v)
                e.build.store(e.maximum(score, e.build.load(best[v])), best[v])
        for v in range(e.tile.vectors):
            e.store(e.build.load(best[v]), self._maxima, 0, v)
        e.build.ret_void()

    def _value(self, node: Node, i: ir.Value, v: int) -> ir.Value:
        if node not in self._known:
            self._known[node] = self._computed(node, i, v)
        return self._known[node]

    def _computed(self, node: Node, i: ir.Value, v: int) -> ir.Value:
        e = self._e
        if (tokens := of_tokens(node)) is not None:
            return self._of_tokens(tokens, i, v)
        match node:
            case "head":
                return e.splat(e.build.sitofp(self._head, e.scalar))
            case str():  # a product, or minus the square of a distance
                score = e.load(self._scores, i, v)
                return score if node == PRODUCT else e.build.fsub(e.constant(0.0), score)
            case ("table", index, table):
                return self._entries(self._bases[self._tables.index(node)], index, len(table), i, v)
            case (operation, *arguments):
                return _operate(e, operation, *(self._value(one, i, v) for one in arguments))
            case float():
                return e.constant(node)
        raise ValueError(f"no code for {node}")

    def _first(self, of_query: int, of_key: int, more: int, i: ir.Value) -> ir.Value:
        """The 64-bit integer ``of_query * query + of_key * key + more`` of the first row of the panel and key ``i``."""
        build = self._e.build
        key = build.mul(I64(of_key), build.add(self._key, i))
        return build.add(build.add(build.mul(I64(of_query), self._query), key), I64(more))

    def _of_tokens(self, tokens: tuple[int, int, int], i: ir.Value, v: int) -> ir.Value:
        """The same for the rows of a vector, as floats."""
        e = self._e
        rows = [float(tokens[0] * (v * e.tile.lanes + lane)) for lane in range(e.tile.lanes)]
        return e.build.fadd(e.splat(e.build.sitofp(self._first(*tokens, i), e.scalar)), ir.Constant(e.vector, rows))

    def _entries(self, base: ir.Value, index: Node, count: int, i: ir.Value, v: int) -> ir.Value:
        """The entries of a table for the rows of a vector and key ``i``; see ``_padded``."""
        e, build, (a, b, c) = self._e, self._e.build, of_tokens(index) or (0, 0, 0)
        if a < 0:
            a, b, c = -a, -b, count - 1 - c
        first = self._head if index == "head" else self._first(a, b, c + a * v * e.tile.lanes, i)
        for sign, limit in ((">", count), ("<", -_PADDING)):
            first = build.select(build.icmp_signed(sign, first, I64(limit)), I64(limit), first)
        address = e.address(base, build.add(first, I64(_PADDING)))
        return e.load(address, 0, 0, aligned=False) if a else e.splat(e.load_scalar(address))


def _padded(index: Node, numbers: Array) -> Array:
    """Return a table as the code reads it: backwards if its index falls from row to row."""
    falls = (tokens := of_tokens(index)) is not None and tokens[0] < 0
    return np.pad(numbers[::-1] if falls else numbers, _PADDING, mode="edge")


def _operate(e: Emitter, operation: str, *arguments: ir.Value) -> ir.Value:
    """Return the value of an ``operation`` of ``formula.OPERATIONS``."""
    build, zero, one = e.build, e.constant(0.0), e.constant(1.0)
    match operation, arguments:
        case "add", (a, b):
            return build.fadd(a, b)
        case "subtract", (a, b):
            return build.fsub(a, b)
        case (("multiply" | "and"), (a, b)):
            return build.fmul(a, b)
        case "divide", (a, b):
            return build.fdiv(a, b)
        case (("minimum" | "maximum" | "or"), (a, b)):
            first = build.fcmp_ordered("<" if operation == "minimum" else ">", a, b)
            chosen = build.select(first, a, b)
            return build.select(build.fcmp_unordered("uno", a, a), a, chosen)
        case (("less" | "less_equal" | "equal"), (a, b)):
            sign = {"less": "<", "less_equal": "<=", "equal": "=="}[operation]
            return build.select(build.fcmp_ordered(sign, a, b), one, zero)
        case "not", (a,):
            return build.fsub(one, a)
        case "floor", (a,):
            return e.floor(a)
        case "negative", (a,):
            return build.fneg(a)
        case "absolute", (a,):
            return build.select(build.fcmp_ordered("<=", a, zero), build.fsub(zero, a), a)
        case "where", (condition, a, b):
            return build.select(build.fcmp_unordered("!=", condition, zero), a, b)
        case "sqrt", (a,):
            return e.root(a)
        case "exp", (a,):
            return e.exp_of_any(a)
        case "log", (a,):
            return e.log(a)
        case "tanh", (a,):
            return e.tanh(a)
    raise ValueError(f"no code for {operation}")
