"""Formulas of users' own as vector code. Their numbers and tables are parameters, so new ones need no new code."""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import numpy as np

from ...scoring.expressions.formula import PRODUCT
from ...scoring.expressions.tree import Array, Node, of_tokens
from ...system.ir_builder import F64, I64, POINTER, Value
from .emitter import Emitter

# Rows past the last query of a panel read as many entries beyond a table.
_PADDING = 128
# Each step is an operation and its arguments: the numbers of earlier steps or, for a leaf, an offset in the parameters.
Steps = tuple[tuple[Any, ...], ...]


class Program:
    """A formula as ``steps`` and ``parameters``. These hold addresses, which are valid while this object exists."""

    def __init__(self, node: Node, dtype: str) -> None:
        self.steps: Steps = ()
        self.parameters, self._dtype = b"", dtype
        self._tables: list[Array] = []
        self._step_of: dict[Node, int] = {}
        self._add(node)

    def _add(self, node: Node) -> int:
        if isinstance(node, float) or node not in self._step_of:  # numbers that happen to be equal stay apart
            step = self._step(node)
            self._step_of[node], self.steps = len(self.steps), (*self.steps, step)
        return self._step_of[node]

    def _step(self, node: Node) -> tuple[Any, ...]:
        if (tokens := of_tokens(node)) is not None:
            return "tokens", self._offset("q", tokens[2]), *tokens[:2]
        match node:
            case str():
                return (node,)
            case ("table", index, table):
                (a, b, c), numbers = of_tokens(index) or (0, 0, 0), table.numbers.astype(self._dtype)
                if a < 0:  # the rows of a vector read a table forwards
                    a, b, c, numbers = -a, -b, len(table) - 1 - c, numbers[::-1]
                self._tables.append(padded := np.pad(numbers, _PADDING, mode="edge"))
                return "table", self._offset("3q", c, len(table), padded[_PADDING:].ctypes.data), a, b, index == "head"
            case (operation, *arguments):
                return operation, *map(self._add, arguments)
        return "number", self._offset("d", node)

    def _offset(self, codes: str, *numbers: Any) -> int:
        self.parameters += struct.pack(codes, *numbers)
        return len(self.parameters) - 8 * len(numbers)


program_of = lru_cache(maxsize=64)(Program)


def formula(e: Emitter, steps: Steps, parameters: Value, head: Value, query: Value) -> Callable[[Value, Value], Value]:
    """Return the function of a vector of scores and their key; ``query`` is the token of the first lane."""
    numbers = {s[1]: e.splat((parameters + s[1]).load(F64).astype(e.scalar)) for s in steps if s[0] == "number"}

    def evaluate(score: Value, key: Value) -> Value:
        values: list[Value] = []
        for step in steps:
            match step:
                case "number", at:
                    value = numbers[at]
                case "tokens", at, a, b:
                    first = query * a + key * b + (parameters + at).load(I64)
                    value = first.astype(e.scalar) + (e.lane_numbers() * a).astype(e.scalar)
                case "table", at, a, b, by_head:
                    first = head if by_head else query * a + key * b + (parameters + at).load(I64)
                    length, table = (parameters + at + 8).load(I64), (parameters + at + 16).load(POINTER)
                    entry = table + e.clip(first, -_PADDING, length) * e.itemsize
                    value = e.splat(entry.load(e.vector if a else e.scalar))
                case ("head",):
                    value = e.splat(head.astype(e.scalar))
                case (variable,):  # the score is a product, or minus the square of a distance
                    value = score if variable == PRODUCT else e.splat(0) - score
                case operation, *arguments:
                    value = _operate(e, operation, *(values[number] for number in arguments))
            values.append(value)
        return values[-1]

    return evaluate


def _operate(e: Emitter, operation: str, *arguments: Value) -> Value:
    """Return the value of an ``operation`` of ``formula.OPERATIONS``."""
    operations: dict[str, Callable[..., Value]] = {
        "add": lambda a, b: a + b,
        "subtract": lambda a, b: a - b,
        "multiply": lambda a, b: a * b,
        "divide": lambda a, b: a / b,
        "minimum": lambda a, b: e.where(a != a, a, e.minimum(a, b)),
        "maximum": lambda a, b: e.where(a != a, a, e.maximum(a, b)),
        "less": lambda a, b: e.where(a < b, e.splat(1), 0),
        "less_equal": lambda a, b: e.where(a <= b, e.splat(1), 0),
        "equal": lambda a, b: e.where(a == b, e.splat(1), 0),
        "not": lambda a: 1 - a,
        "negative": lambda a: -a,
        "where": lambda condition, a, b: e.where(condition != 0, a, b),
        "floor": lambda a: e.intrinsic("floor", a),
        "absolute": lambda a: e.intrinsic("fabs", a),
        "sqrt": lambda a: e.intrinsic("sqrt", a),
        "exp": e.exp_of_any,
        "log": e.log,
        "tanh": e.tanh,
    }
    return operations[{"and": "multiply", "or": "maximum"}.get(operation, operation)](*arguments)
