"""Expression trees, of which scores and conditions are made. They hold no code, so records can store them.

A node is a float, the name of a variable, or a tuple of an operation and its arguments. ``("table", index, Table)`` is
the entry at ``index``; the first and the last entry also apply beyond the ends.
"""

from __future__ import annotations

import base64
import math
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from ...system.binary_tables import BinaryTable
from ...system.caches import lazy_attribute
from ..meanings import Meaning

Node = float | str | tuple[Any, ...]
Array = Any  # numpy.ndarray, or a number
DIFFERENCE = ("subtract", "key", "query")
TRANSPOSED = {"query": "key", "key": "query"}
# The most operations in a tree. Parts that are used twice count twice: each use is a node of its own.
MAX_OPERATIONS = 200
# The lanes of a CPU kernel past the last query of a panel may read this many entries beyond either end of a table.
PADDING = 128
FLOAT32_HUGE = float(np.finfo("f4").max)
_FLOAT32_TINY = float(np.finfo("f4").tiny)
_SLICE_ENTRIES = 1 << 13
# The attributes of a table that follow from its numbers. Pickles leave them out.
_DERIVED = (
    "_buffer", "_copies", "_hash", "extremes", "is_finite", "magnitudes", "largest_rounded", "binary", "alias",
)  # fmt: skip

_UFUNCS = (
    np.add, np.subtract, np.multiply, np.divide, np.floor_divide, np.remainder, np.minimum, np.maximum, np.less,
    np.less_equal, np.equal, np.negative, np.absolute, np.floor, np.exp, np.log, np.sqrt, np.tanh, np.power,
)  # fmt: skip
FUNCTIONS: dict[str, Any] = {function.__name__: function for function in _UFUNCS}
FUNCTIONS |= {"and": np.logical_and, "or": np.logical_or, "not": np.logical_not, "where": np.where}
# The operations whose value is 0 or 1.
PREDICATES = ("less", "less_equal", "equal", "and", "or", "not")
_FLOAT_TYPE = "<f8"
_PACKED_TYPES = ("<i1", "<i2", "<i4")


class Table:
    """Numbers that a score function or a mask condition can look up, returned by `table`."""

    units: tuple[str, ...] = ()  # the units in which the numbers were given
    meaning: Meaning = None
    axes: Any = ()  # the name and the labels of its axis, if the numbers were given with labels

    def __init__(self, numbers: Array) -> None:
        given = np.asarray(numbers)
        self.is_boolean = given.dtype == bool
        self._allocate(len(given))
        with np.errstate(invalid="ignore"):  # of a signalling NaN
            np.add(given, 0.0, out=self.numbers, dtype=np.float64)  # a copy, without -0
        self._finish()

    def _allocate(self, length: int) -> None:
        self._buffer = np.empty(PADDING + length + PADDING)
        self.numbers = self._buffer[PADDING:-PADDING]
        self._copies: dict[tuple[str, bool], Array] = {}  # see ``padded``

    def _finish(self) -> None:
        """Fill the padding, and set ``is_finite``, the hash, and the ``extremes`` of the finite numbers."""
        self.extremes: tuple[float, float] = self.numbers.min(), self.numbers.max()
        self.is_finite = all(map(math.isfinite, self.extremes))
        if not self.is_finite:
            for part in self.slices():
                part[np.isnan(part)] = np.nan  # tables are compared by their bytes, and NaN has many forms
            self.extremes = self._finite_extremes()
        self._buffer[:PADDING] = self.numbers[0]
        self._buffer[-PADDING:] = self.numbers[-1]
        self._hash = zlib.crc32(self.numbers.data)

    def _finite_extremes(self) -> tuple[float, float]:
        """Return the least and the largest finite number, or zeros if there is none."""
        least = min(part.min(where=np.isfinite(part), initial=np.inf) for part in self.slices())
        largest = max(part.max(where=np.isfinite(part), initial=-np.inf) for part in self.slices())
        return (least, largest) if least <= largest else (0.0, 0.0)

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name not in _DERIVED}

    def __setstate__(self, state: dict[str, Any]) -> None:
        if "_numbers" in state:  # release 2f2028e pickled it this way
            Table.__init__(self, state["_numbers"])
            return
        Table.__init__(self, state["numbers"])
        vars(self).update({name: value for name, value in state.items() if name not in ("numbers", *_DERIVED)})

    def __getitem__(self, index: Any) -> Any:
        if hasattr(index, "look_up"):  # a symbol, while a function is traced
            return index.look_up(self)
        entries = self.numbers[index]
        return entries != 0 if self.is_boolean else entries.copy()  # an edit would not change the hash

    def __len__(self) -> int:
        return len(self.numbers)

    def __eq__(self, other: object) -> bool:
        if other is self:
            return True
        if type(other) is not type(self) or other._hash != self._hash or len(other) != len(self):
            return False
        parts = zip(self.slices(), other.slices(), strict=True)
        return all(mine.tobytes() == theirs.tobytes() for mine, theirs in parts)

    def __hash__(self) -> int:
        return self._hash

    @property
    def by_difference(self) -> Node:
        """The index at which the middle entry belongs to ``key == query``."""
        return "add", DIFFERENCE, float(len(self) // 2)

    def at(self, indices: Array) -> Array:
        """Return the entries at ``indices``, which may lie beyond the ends."""
        return self.numbers.take(np.asarray(indices, np.int64), mode="clip")

    def slices(self) -> Iterator[Array]:
        """Yield the numbers as short views, so that a loop over them needs little memory."""
        for start in range(0, len(self), _SLICE_ENTRIES):
            yield self.numbers[start : start + _SLICE_ENTRIES]

    def permuted(self, order: Array) -> Table:
        """Return a table of ``numbers[order]``, without units or labels."""
        table = Table.__new__(Table)
        table.is_boolean = self.is_boolean
        table._allocate(len(order))
        for start in range(0, len(order), _SLICE_ENTRIES):  # NumPy converts all the indices that it gets to int64
            part = slice(start, start + _SLICE_ENTRIES)
            table.numbers[part] = self.numbers[order[part]]
        table._finish()
        return table

    def padded(self, dtype: str, *, is_reversed: bool = False) -> Array:
        """Return the numbers as kernels read them: the first and the last one are repeated ``PADDING`` times.

        In float64 and in order, this is no copy. Any other form is made once, and lives as long as the table.
        """
        if dtype == "float64" and not is_reversed:
            return self._buffer
        form = dtype, is_reversed
        if form not in self._copies:
            numbers = self._buffer[::-1] if is_reversed else self._buffer
            self._copies.setdefault(form, numbers.astype(dtype))  # another thread may already use its own copy
        return self._copies[form]

    @property
    def stored_dtype(self) -> str:
        """The type in which records store the numbers."""
        return _FLOAT_TYPE

    def to_text(self) -> str:
        """Return the stored type, and after a space the bytes of the numbers in Base64."""
        dtype = self.stored_dtype
        return f"{dtype} {base64.b64encode(np.asarray(self.numbers, dtype).data).decode()}"

    @lazy_attribute
    def alias(self) -> Table:
        """An equal table on the same memory. A cache can hold it, and the caller's table can still end."""
        alias = object.__new__(type(self))
        vars(alias).update(vars(self))
        return alias

    @lazy_attribute
    def binary(self) -> BinaryTable:
        """The table as records name it. It refers to the numbers and not to the table, so it makes no cycle."""
        return BinaryTable.of(self.numbers, np.dtype(self.stored_dtype).name)

    @lazy_attribute
    def magnitudes(self) -> tuple[float, float]:
        """The smallest and the largest magnitude of the finite numbers other than 0, or ones if there is none."""
        largest = max(map(abs, self.extremes))
        smallest = min(np.abs(part).min(where=np.abs(part) > 0, initial=largest) for part in self.slices())
        return (smallest, largest) if largest else (1.0, 1.0)

    @lazy_attribute
    def largest_rounded(self) -> float:
        """The largest magnitude of a finite number that float32 rounds; 0 if there is none."""
        with np.errstate(over="ignore"):
            return max(
                np.abs(part).max(where=np.isfinite(part) & (part != part.astype("f4")), initial=0.0)
                for part in self.slices()
            )


class PackedTable(Table):
    """A table of 32-bit integers, which records store in the narrowest type that holds them."""

    @property
    def stored_dtype(self) -> str:
        largest = max(map(abs, self.extremes))
        return next(name for name in _PACKED_TYPES if largest <= np.iinfo(name).max)


def table_from_text(text: str) -> Table:
    """Return the table that ``Table.to_text`` described. Raises ValueError."""
    dtype, _, encoded = text.partition(" ")
    if dtype not in (_FLOAT_TYPE, *_PACKED_TYPES) or not encoded:
        raise ValueError(f"not a table: {text[:200]}")
    return table_from_stored(np.frombuffer(base64.b64decode(encoded, validate=True), dtype))


def table_from_stored(numbers: Array) -> Table:
    """Return the table whose ``numbers`` have its ``stored_dtype``."""
    return Table(numbers) if numbers.dtype.kind == "f" else PackedTable(numbers)


def is_beyond_float32(number: float) -> bool:
    """Whether a number is finite and not 0, but outside the normal range of float32."""
    return bool(FLOAT32_HUGE < abs(number) < math.inf or 0 < abs(number) < _FLOAT32_TINY)


def walk(node: Node | None) -> Iterator[Any]:
    """Yield a tree and all its parts, from left to right."""
    waiting: list[Any] = [node]
    while waiting:
        part = waiting.pop()
        yield part
        if isinstance(part, tuple):
            waiting += part[:0:-1]  # the arguments, last first


def depth_of(node: Node) -> int:
    """Return the number of nested operations."""
    return 1 + max(map(depth_of, node[1:])) if isinstance(node, tuple) else 0


def nodes_of(node: Node, operation: str) -> list[tuple[Any, ...]]:
    """Return the distinct nodes with this ``operation``, in a fixed order."""
    return list({part: None for part in walk(node) if isinstance(part, tuple) and part[0] == operation})


def tables_of(node: Node) -> list[Table]:
    """Return the distinct tables of a tree, in a fixed order."""
    return list({part: None for part in walk(node) if isinstance(part, Table)})


def variables_of(node: Node) -> set[str]:
    """Return the variables on which a tree depends."""
    return {part for part in walk(node) if isinstance(part, str)}


def substituted(node: Node, leaves: Mapping[Any, Any]) -> Any:
    """Return the tree with some of its ``leaves`` replaced, all at once."""
    if isinstance(node, tuple):
        return (node[0], *[substituted(argument, leaves) for argument in node[1:]])
    return leaves.get(node, node)


def shifted(node: Node, rows: int) -> Node:
    """Return the tree of the queries from row ``rows`` on, which are then counted from 0."""
    return substituted(node, {"query": ("add", "query", float(rows))})


def of_tokens(node: Node) -> tuple[int, int, int] | None:
    """Return a, b and c if ``node`` is the integer ``a * query + b * key + c``; None for constants and others.

    Kernels compute it in 64-bit integers, and convert the result.
    """
    coefficients = _linear(node)
    if coefficients is None or coefficients[:2] == (0, 0):
        return None
    return coefficients


def _linear(node: Node) -> tuple[int, int, int] | None:
    """Like ``of_tokens``, but also for integer constants."""
    match node:
        case "query":
            return 1, 0, 0
        case "key":
            return 0, 1, 0
        case float() if node.is_integer() and abs(node) < 2**53:
            return 0, 0, int(node)
        case ("add" | "subtract" as operation, a, b):
            left, right = _linear(a), _linear(b)
            if left is not None and right is not None:
                sign = 1 if operation == "add" else -1
                return left[0] + sign * right[0], left[1] + sign * right[1], left[2] + sign * right[2]
    return None
