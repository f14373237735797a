"""Compiles a user's score formula to vector code.

``Program`` runs in Python and flattens the formula into steps; ``formula`` emits their code. Numbers and tables are
parameters of that code, so changing them compiles nothing.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from ....scoring.expressions.formula import PRODUCT
from ....scoring.expressions.tree import PADDING, Array, Node, of_tokens
from ....system.ir_builder import F64, I64, POINTER, Value
from .emitter import Emitter

# Each step is an operation and its arguments: the indices of earlier steps or, for a leaf, an offset in the parameters.
Steps = tuple[tuple[Any, ...], ...]
# The struct codes of parameters, each of 8 bytes.
_INT64, _FLOAT64 = "q", "d"


class Program:
    """A formula as ``steps`` and ``parameters``. The addresses in the parameters are valid while this object exists."""

    def __init__(self, node: Node, dtype: str) -> None:
        self.steps: Steps = ()
        self.parameters = b""
        self._dtype = dtype
        self._tables: list[Array] = []
        self._step_of: dict[Node, int] = {}
        self._add(node)

    def _add(self, node: Node) -> int:
        """Add the steps that compute ``node``, unless they exist. Return the index of its step."""
        if isinstance(node, float) or node not in self._step_of:  # numbers that happen to be equal stay apart
            step = self._step(node)
            self._step_of[node] = len(self.steps)
            self.steps = (*self.steps, step)
        return self._step_of[node]

    def _step(self, node: Node) -> tuple[Any, ...]:
        """Return the step of ``node``, after adding its arguments and parameters.

        An index of tokens is ``a * query + b * key + c``. The step holds a and b, and c is a parameter. The parameters
        of a table are the c of its index, its length and its address.
        """
        tokens = of_tokens(node)
        if tokens is not None:
            a, b, c = tokens
            return "tokens", self._append_parameters(_INT64, c), a, b
        match node:
            case str():  # a variable other than query and key
                return (node,)
            case ("table", index, table):
                a, b, c = of_tokens(index) or (0, 0, 0)  # the only other index is "head"
                is_reversed = a < 0  # the rows of a vector must read the table forwards
                if is_reversed:
                    a, b, c = -a, -b, len(table) - 1 - c
                padded = table.padded(self._dtype, is_reversed=is_reversed)
                self._tables.append(padded)  # keeps its address valid
                offset = self._append_parameters(3 * _INT64, c, len(table), padded[PADDING:].ctypes.data)
                return "table", offset, a, b, index == "head"
            case (operation, *arguments):
                return operation, *map(self._add, arguments)
        return "number", self._append_parameters(_FLOAT64, node)

    def _append_parameters(self, codes: str, *numbers: Any) -> int:
        """Append ``numbers`` to the parameters, packed by the struct ``codes``. Return their offset in bytes."""
        self.parameters += struct.pack(codes, *numbers)
        return len(self.parameters) - 8 * len(numbers)


program_of = lru_cache(maxsize=64)(Program)


def uses_rows(steps: Steps) -> bool:
    """Return whether a formula depends on the query's token or head. This emits no code."""
    for step in steps:
        match step:
            case ("head",) | ("table", _, _, _, True):
                return True
            case ("tokens" | "table", _, query_factor, *_) if query_factor:
                return True
    return False


def formula(
    e: Emitter, steps: Steps, parameters: Value, head: Value, query: Value, key_rise: int = 0
) -> Callable[[Value, Value], Value]:
    """Emit the loads of a formula's numbers, and return a function that emits the formula itself.

    That function takes a vector of scores and their key. ``query`` is the token of the first lane. With a ``key_rise``
    of 1, the lanes lie on a diagonal, and that key is the first lane's too.
    """
    number_offsets = [arguments[0] for kind, *arguments in steps if kind == "number"]
    numbers = {offset: e.splat((parameters + offset).load(F64).astype(e.scalar)) for offset in number_offsets}

    def evaluate(score: Value, key: Value) -> Value:
        """Emit all steps, and return the value of the last. Lane i has the query ``query + i``.

        An index of tokens is ``a * query + b * key + c``, with c at ``offset`` in the parameters. For a table, its
        length and its address follow.
        """
        values: list[Value] = []
        for step in steps:
            match step:
                case "number", offset:
                    value = numbers[offset]
                case "tokens", offset, a, b:
                    first = query * a + key * b + (parameters + offset).load(I64)
                    value = first.astype(e.scalar) + (e.lane_numbers() * (a + b * key_rise)).astype(e.scalar)
                case "table", offset, a, b, by_head:
                    first = head if by_head else query * a + key * b + (parameters + offset).load(I64)
                    length = (parameters + offset + 8).load(I64)
                    table = (parameters + offset + 16).load(POINTER)
                    entry = table + e.clip(first, -PADDING, length) * e.itemsize
                    # If the index rises from lane to lane, they read consecutive entries; else they share one.
                    value = e.splat(entry.load(e.vector if a + b * key_rise else e.scalar))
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
    """Emit an ``operation`` of ``formula.OPERATIONS``. Booleans are the numbers 0 and 1."""
    operations: dict[str, Callable[..., Value]] = {
        "add": lambda a, b: a + b,
        "subtract": lambda a, b: a - b,
        "multiply": lambda a, b: a * b,
        "divide": lambda a, b: a / b,
        # As in NumPy, a NaN on either side gives NaN.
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
    # On 0 and 1, "and" is a product and "or" is a maximum.
    return operations[{"and": "multiply", "or": "maximum"}.get(operation, operation)](*arguments)
