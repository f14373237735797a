"""Compiles a user's score formula to vector code.

``Program`` runs in Python and flattens the formula into steps; ``formula`` emits their code. Numbers and tables are
parameters of that code, so changing them compiles nothing.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from ....scoring.expressions.formula import PRODUCT
from ....scoring.expressions.tree import PADDING, Node, Table, of_tokens
from ....system.caches import lazy_attribute, plan_cache
from ....system.ir_builder import F64, I64, POINTER, Value
from ..tiles import BLOCK_KEYS
from .emitter import Emitter

# Each step is an operation and its arguments: the indices of earlier steps or, for a leaf, an offset in the parameters.
Steps = tuple[tuple[Any, ...], ...]
# The struct codes of parameters, each of 8 bytes.
_INT64, _FLOAT64 = "q", "d"
_QUERY, _KEY = "query", "key"


class KeyRange(NamedTuple):
    """The ``length`` keys from the token ``first`` on. They are at least one, and at most ``BLOCK_KEYS``."""

    first: Value
    length: Value


class Program:
    """A formula as ``steps`` and ``parameters``. The addresses in the parameters are valid while this object exists."""

    def __init__(self, node: Node, dtype: str) -> None:
        self.steps: Steps = ()
        self._parameters = b""  # without the addresses of the tables
        self._dtype = dtype
        self._tables: list[tuple[int, Table, bool]] = []  # where each address belongs, and whether it is reversed
        self._step_of: dict[Node, int] = {}
        self._add(node)

    @lazy_attribute
    def parameters(self) -> bytes:
        """The packed parameters. Only these need copies of the tables, which a plan may have no room for."""
        parameters = bytearray(self._parameters)
        for offset, table, is_reversed in self._tables:
            padded = table.padded(self._dtype, is_reversed=is_reversed)  # it lives as long as the table
            struct.pack_into(_INT64, parameters, offset, padded[PADDING:].ctypes.data)
        return bytes(parameters)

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
                offset = self._append_parameters(2 * _INT64, c, len(table))
                self._tables.append((self._append_parameters(_INT64, 0), table, is_reversed))
                return "table", offset, a, b, index == "head"
            case (operation, *arguments):
                return operation, *map(self._add, arguments)
        return "number", self._append_parameters(_FLOAT64, node)

    def _append_parameters(self, codes: str, *numbers: Any) -> int:
        """Append ``numbers`` to the parameters, packed by the struct ``codes``. Return their offset in bytes."""
        self._parameters += struct.pack(codes, *numbers)
        return len(self._parameters) - 8 * len(numbers)


program_of = plan_cache(maxsize=64)(Program)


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
    e: Emitter, steps: Steps, parameters: Value, head: Value, query: Value, keys: KeyRange | None
) -> Callable[[Value, Value], Value]:
    """Emit the steps of a formula that are the same for many pairs, and return a function that emits the others.

    That function takes a vector of scores and their key, which is one of ``keys``. ``query`` is the token of the first
    lane. Without ``keys``, the lanes lie on a diagonal, and that key is the first lane's too.
    """
    inputs = _inputs_of(steps)
    emit = partial(_emit, e, steps, parameters, head, query)
    no_score = e.splat(0)
    without_keys = [n for n, used in enumerate(inputs) if used <= {_QUERY}]
    of_queries = emit(without_keys, known={}, score=no_score, key=e.value(0), key_rise=0)

    # Steps of a key alone, such as the logarithm of its radius, are computed for a vector of keys at once.
    of_keys = [] if keys is None else [n for n, used in enumerate(inputs) if used == {_KEY}]
    of_pairs = [n for n in range(len(steps)) if n not in of_queries and n not in of_keys]
    last = len(steps) - 1
    needed = {last}.union(*(_operands(steps[n]) for n in of_pairs))
    arrays = {n: e.stack(e.scalar, BLOCK_KEYS + e.lanes) for n in of_keys if n in needed}
    if keys is not None and arrays:
        with e.loop(keys.length, e.lanes) as place:
            values = emit(of_keys, known=of_queries, score=no_score, key=keys.first + place, key_rise=1)
            for number, array in arrays.items():
                (array + place * e.itemsize).store(values[number])

    def evaluate(score: Value, key: Value) -> Value:
        if keys is None:
            return emit(of_pairs, known=of_queries, score=score, key=key, key_rise=1)[last]
        offset = (key - keys.first) * e.itemsize
        of_key = {number: e.splat((array + offset).load(e.scalar)) for number, array in arrays.items()}
        return emit(of_pairs, known=of_queries | of_key, score=score, key=key, key_rise=0)[last]

    return evaluate


def _operands(step: tuple[Any, ...]) -> tuple[int, ...]:
    """Return the steps whose values a step takes."""
    return () if step[0] in ("number", "tokens", "table") else step[1:]


def _inputs_of(steps: Steps) -> list[set[str]]:
    """Return for each step what its value varies with, within one head."""
    inputs: list[set[str]] = []
    for step in steps:
        match step:
            case ("number", _) | ("head",) | ("table", _, _, _, True):
                inputs.append(set())
            case ("tokens" | "table", _, _, 0, *_):
                inputs.append({_QUERY})
            case ("table", _, 0, 1, _):
                inputs.append({_KEY})
            case ("tokens" | "table", *_) | (_,):  # other indices, and the score
                inputs.append({_QUERY, _KEY})
            case _:
                inputs.append(set().union(*(inputs[number] for number in _operands(step))))
    return inputs


def _emit(
    e: Emitter, steps: Steps, parameters: Value, head: Value, query: Value, chosen: list[int], *,
    known: dict[int, Value], score: Value, key: Value, key_rise: int,
) -> dict[int, Value]:  # fmt: skip
    """Emit the ``chosen`` steps, and return their values with the ``known`` ones.

    Lane i has the query ``query + i`` and the key ``key + i * key_rise``. An index of tokens is
    ``a * query + b * key + c``, with c at ``offset`` in the parameters. For a table, its length and its address follow.
    """
    values = dict(known)
    for index in chosen:
        match steps[index]:
            case "number", offset:
                value = e.splat((parameters + offset).load(F64).astype(e.scalar))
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
            case "log", operand if any(step[0] == "table" for step in steps):
                value = _log_unless_zero(e, values[operand])
            case operation, *operands:
                value = _operate(e, operation, *(values[operand] for operand in operands))
        values[index] = value
    return values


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


def _log_unless_zero(e: Emitter, argument: Value) -> Value:
    """Emit a logarithm that takes no time for a vector of zeros, as beyond the radii of a compact kernel.

    Radii that differ leave many such vectors. With one radius, the mispredicted branches may cost more than they save.
    """
    logarithm = e.variable(-np.inf, e.vector)
    with e.when(e.reduce("or", argument != 0)):
        logarithm.value = e.log(argument)
    return logarithm.value
