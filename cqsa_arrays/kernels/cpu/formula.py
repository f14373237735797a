"""Compiles formulas of users' own to vector code that the CPU kernel calls for each block of scores."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import numpy as np
from llvmlite import ir
from numba import cfunc, types
from numba.extending import intrinsic

from ...scoring.expression import DIFFERENCE, Array, Node, of_tokens, tables_of
from ...scoring.formula import PRODUCT, Formula
from .emitter import BYTES, I64, Emitter
from .intrinsics import host_tile

# Rows past the last query of a panel read as many entries beyond a table.
_PADDING = 128
_NAME = "cqsa_formula"
_SIGNATURE = types.void(types.voidptr, *[types.int64] * 4, types.voidptr, types.voidptr)


class Compiled:
    """A formula in machine code. ``arguments`` is valid as long as this object exists."""

    def __init__(self, node: Node, variable: str, dtype: str) -> None:
        self._tables = [_padded(index, np.array(numbers, dtype)) for _, index, numbers in tables_of(node)]
        tile = host_tile(dtype)

        def codegen(context: Any, builder: ir.IRBuilder, signature: Any, values: Any) -> None:
            kinds = [BYTES, I64, I64, I64, I64, BYTES, BYTES]
            function = ir.Function(builder.module, ir.FunctionType(ir.VoidType(), kinds), _NAME)
            function.linkage = "internal"
            function.attributes.add("noinline")  # else LLVM optimises it again in each of Numba's wrappers
            _Writer(Emitter(function, tile), node, variable).write()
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
def _compiled(node: Node, variable: str, dtype: str) -> Compiled:
    return Compiled(node, variable, dtype)


def compiled(formula: Formula, dtype: str) -> Compiled:
    """Return the machine code of ``formula`` for the arithmetic ``dtype``."""
    return _compiled(formula.node, formula.variable, dtype)


class _Writer:
    """Writes formula(in/out scores, key_count, head, first_query, first_key, tables, out maxima)."""

    def __init__(self, emitter: Emitter, node: Node, variable: str) -> None:
        self._e, self._node, self._variable, self._tables = emitter, node, variable, tables_of(node)
        scores, self._count, head, self._query, self._key, tables, self._maxima = emitter.function.args
        self._scores = scores
        self._head = emitter.splat(emitter.build.sitofp(head, emitter.scalar))
        self._bases = [self._address(tables, number) for number in range(len(self._tables))]
        self._head_offset = emitter.build.mul(head, I64(emitter.tile.itemsize))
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
                return self._head
            case str():  # a product, or minus half the square of a distance
                score = e.load(self._scores, i, v)
                return score if self._variable == PRODUCT else e.build.fmul(score, e.constant(-2.0))
            case ("table", index, _):
                base = self._bases[self._tables.index(node)]
                if index == DIFFERENCE:
                    return self._entry_of_difference(base, len(node[2]) // 2, i, v)
                return self._entry(base, index, i, v)
            case (operation, *arguments):
                return _operate(e, operation, *(self._value(one, i, v) for one in arguments))
            case float():
                return e.constant(node)
        raise ValueError(f"no code for {node}")

    def _of_tokens(self, tokens: tuple[int, int, int], i: ir.Value, v: int) -> ir.Value:
        """The number ``a * query + b * key + c``: the sum for the first row of a panel is an integer of 64 bits."""
        e, (of_query, of_key, more) = self._e, tokens
        key = e.build.mul(I64(of_key), e.build.add(self._key, i))
        first = e.build.add(e.build.add(e.build.mul(I64(of_query), self._query), key), I64(more))
        rows = [float(of_query * (v * e.tile.lanes + lane)) for lane in range(e.tile.lanes)]
        return e.build.fadd(e.splat(e.build.sitofp(first, e.scalar)), ir.Constant(e.vector, rows))

    def _entry(self, base: ir.Value, index: str, i: ir.Value, v: int) -> ir.Value:
        """The entries of a table for the rows of a vector and key ``i``."""
        e = self._e
        if index == "query":
            return e.load(e.address(base, self._query), 0, v, aligned=False)
        if index == "head":
            return e.splat(e.load_scalar(e.build.gep(base, [self._head_offset])))
        return e.splat(e.load_scalar(e.address(base, e.build.add(self._key, i))))

    def _entry_of_difference(self, base: ir.Value, reach: int, i: ir.Value, v: int) -> ir.Value:
        """The entries of a table by ``key - query`` from -reach to reach; see ``_padded``."""
        e, build = self._e, self._e.build
        row = build.add(self._query, I64(v * e.tile.lanes))
        first = build.add(build.sub(row, build.add(self._key, i)), I64(reach + _PADDING))
        for sign, limit in ((">", 2 * reach + _PADDING + 1), ("<", 0)):
            first = build.select(build.icmp_signed(sign, first, I64(limit)), I64(limit), first)
        return e.load(e.address(base, first), 0, 0, aligned=False)


def _padded(index: str, numbers: Array) -> Array:
    """Return a table as the code reads it: by differences backwards, for these fall from row to row."""
    if index == DIFFERENCE:
        return np.pad(numbers[::-1], _PADDING, mode="edge")
    return np.pad(numbers, (0, _PADDING))


def _operate(e: Emitter, operation: str, *arguments: ir.Value) -> ir.Value:
    """Return the value of an ``operation`` of ``expression.OPERATIONS``."""
    build, zero, one = e.build, e.constant(0.0), e.constant(1.0)
    match operation, arguments:
        case "add", (a, b):
            return build.fadd(a, b)
        case "subtract", (a, b):
            return build.fsub(a, b)
        case "multiply", (a, b):
            return build.fmul(a, b)
        case "divide", (a, b):
            return build.fdiv(a, b)
        case (("minimum" | "maximum"), (a, b)):
            first = build.fcmp_ordered("<" if operation == "minimum" else ">", a, b)
            chosen = build.select(first, a, b)
            return build.select(build.fcmp_unordered("uno", a, a), a, chosen)
        case "less", (a, b):
            return build.select(build.fcmp_ordered("<", a, b), one, zero)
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
