"""Masks that select single pairs within intervals of keys, and the operators that combine all masks."""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import reduce
from typing import Any, ClassVar, Self

import numpy as np
from numpy.typing import NDArray

from ...system.caches import lazy_attribute
from ...system.errors import ArgumentError
from ...system.json_text import plain
from ...system.wording import type_phrase
from ..expressions import tree as expression
from ..expressions.integers import OPERATIONS, VARIABLES, values
from ..expressions.records import from_json, json_record
from ..expressions.tracing import trace_condition
from ..expressions.tree import MAX_OPERATIONS, TRANSPOSED, Node, nodes_of, substituted, variables_of
from ..ranges import Range
from ..recipes import keeps_labels
from . import algebra
from .base import IntervalMask, Mask, Operators, Sizes, joined
from .entry_bands import EntryBands
from .entry_layers import EntryLayers
from .grid import GridWindow
from .head_masks import HeadMasks
from .intervals import Causal, Full
from .segment_ids import with_factors

MAX_ARRAYS = 8
FIRST_ARRAY = ("array", 0)
_FULL = Full()


@dataclass(frozen=True, eq=False, slots=True)
class GivenArray:
    """A user's array in a mask. A call opens it as an input, and puts its number in its place."""

    array: Any
    is_transposed: bool = False

    def shifted(self, rows: int) -> GivenArray:
        """Return the array from row ``rows`` on."""
        array: Any = np.asarray(self.array) if isinstance(self.array, (list, tuple)) else self.array
        if not hasattr(array, "shape"):
            raise ValueError(f"the rows of {array} cannot be shifted: pass an open array")
        # The rows are the last axis of a transposed array, and otherwise the one before it.
        row_axis = -1 if self.is_transposed else -2
        if (1, 1, *array.shape)[row_axis] > 1:  # otherwise it is broadcast to all rows
            array = array[..., rows:] if self.is_transposed else array[..., rows:, :]
        return replace(self, array=array)


@dataclass(frozen=True)  # no slots: lazy attributes live in the instance's dictionary
class Condition(Mask):
    """The pairs of the ``intervals`` for which the tree ``node`` holds; see ``integers``."""

    node: Node
    intervals: Mask = _FULL
    kind: ClassVar[str] = "condition"

    def __post_init__(self) -> None:
        if expression.depth_of(self.node) > MAX_OPERATIONS:
            expected = f"at most {MAX_OPERATIONS} levels of operations"
            sentence = f"its operations are nested more than {MAX_OPERATIONS} levels deep"
            remedy = "Look the cases up in a cqsa.table."
            raise ArgumentError("mask", "too many nested masks", expected, remedy, sentence=sentence)

    def __setstate__(self, state: dict[str, Any] | list[Any]) -> None:
        if isinstance(state, list):  # release 2f2028e pickled a tree, and the operators to apply to it
            mask = Condition(from_json(state[0], VARIABLES, OPERATIONS))
            for operator, operand in state[1]:
                mask = operator(mask, operand)
            state = vars(mask)
        vars(self).update(state)

    @lazy_attribute
    def by_batch(self) -> bool:
        return self.intervals.by_batch or "batch" in variables_of(self.node)

    @lazy_attribute
    def by_head(self) -> bool:
        return self.intervals.by_head or "head" in variables_of(self.node)

    @property
    def shares_launches(self) -> bool:  # type: ignore[override]
        return self.intervals.shares_launches and not is_computed(self)  # a launch has one computed tile

    @property
    def arrays(self) -> list[Any]:
        """Its arrays: each a ``GivenArray``, or the number of an input."""
        return [array for _, array in nodes_of(self.node, "array")]

    @property
    def sizes(self) -> Sizes:
        return self.intervals.sizes

    @property
    def layers(self) -> tuple[IntervalMask, ...]:
        return self.intervals.layers

    def rows_of_tables(self, size_bytes: int) -> int:
        return self.intervals.rows_of_tables(size_bytes)

    def runs(self, rows: Range) -> tuple[Range, ...]:
        return self.intervals.runs(rows)

    def work(self, queries: Range, keys: Range) -> int:
        return self.intervals.work(queries, keys)

    def pairs(self, queries: Range, keys: Range) -> int:
        return sum(
            len(run & keys) for row in range(queries.start, queries.stop) for run in self.keys_of(row, keys.stop)
        )

    def keys_of(self, row: int, key_tokens: int) -> tuple[Range, ...]:
        runs = self.intervals.keys_of(row, key_tokens)
        if self.arrays or self.by_batch or self.by_head:  # the tree cannot be evaluated, so return an upper bound
            return runs
        edges = (true_runs(values(self.node, Range(row, row + 1), keys), keys) for keys in runs)
        return joined(Range(*run) for some in edges for run in some.tolist())

    def of(self, batch: int, head: int) -> Condition:
        if not (self.by_batch or self.by_head):
            return self
        node = substituted(self.node, {"batch": float(batch), "head": float(head)})
        return Condition(node, self.intervals.of(batch, head))

    def among(self, batch: Range, heads: Range) -> Mask:
        if self.shares_launches:
            return Condition(self.node, self.intervals.among(batch, heads))
        if self.count(len(batch), len(heads)) == 1:
            return self.of(batch.start, heads.start)
        indices = {"batch": ("add", "batch", float(batch.start)), "head": ("add", "head", float(heads.start))}
        return Condition(substituted(self.node, indices), self.intervals.among(batch, heads))

    def with_arrays(self, change: Callable[[GivenArray], Any]) -> Condition:
        """Return the mask with ``change(array)`` in the place of each given array."""
        changed = {array: change(array) for array in self.arrays if isinstance(array, GivenArray)}
        return self._with_leaves(changed)

    def with_aliases(self) -> Condition:
        """Return an equal mask for the caches of plans, which does not keep the caller's tables from ending."""
        return self._with_leaves({table: table.alias for table in expression.tables_of(self.node)})

    def _with_leaves(self, leaves: Mapping[Any, Any]) -> Condition:
        mask = replace(self, node=substituted(self.node, leaves))
        for name in ("_causal_offsets", "_query_lengths"):
            if name in vars(self):
                vars(mask)[name] = vars(self)[name]
        return mask

    def shifted(self, rows: int) -> Mask:
        node = self.with_arrays(lambda given: given.shifted(rows)).node
        return Condition(expression.shifted(node, rows), self.intervals.shifted(rows))

    @keeps_labels()
    def transposed(self) -> Mask:
        node = self.with_arrays(lambda given: replace(given, is_transposed=not given.is_transposed)).node
        return Condition(substituted(node, TRANSPOSED)) & self.intervals.transposed()

    def __str__(self) -> str:
        what = "a condition, computed by tiles" if is_computed(self) else "a mask array"
        return what if self.intervals == _FULL else f"{what}, within {self.intervals}"

    def to_dict(self) -> dict[str, Any]:
        return plain(self.json_record())

    def json_record(self) -> dict[str, Any]:
        return {"kind": self.kind, "node": json_record(self.node), "intervals": self.intervals.json_record()}

    @classmethod
    def from_fields(cls, stored: Mapping[str, Any]) -> Self:
        if stored.keys() != {"node", "intervals"}:
            raise ValueError(f"not a mask of kind {cls.kind!r}: {str(stored)[:200]}")
        return cls(from_json(stored["node"], VARIABLES, OPERATIONS, _read_leaf), Mask.from_dict(stored["intervals"]))


def _read_leaf(stored: object) -> Node | None:
    match stored:
        case ["array", int() as number] if 0 <= number < MAX_ARRAYS:
            return "array", number
        case ["within", mask, *indices] if len(indices) == len(VARIABLES):
            return ("within", Mask.from_dict(mask), *(from_json(index, VARIABLES, ["add"]) for index in indices))
    return None


def true_runs(shown: Any, tokens: Range) -> NDArray[np.int64]:
    """Return start and stop, (runs, 2), of the runs of ``tokens`` at which ``shown`` is true."""
    flags = np.broadcast_to(np.ravel(shown).astype(bool), len(tokens))
    return np.flatnonzero(np.diff(flags, prepend=False, append=False)).reshape(-1, 2) + tokens.start


def is_computed(mask: Mask) -> bool:
    """Whether the booleans of a mask must be computed for the kernel. Kernels read a single array directly."""
    return isinstance(mask, Condition) and mask.node != FIRST_ARRAY


def intervals_of(mask: Mask) -> Mask:
    """Return the intervals that hold all pairs of ``mask``."""
    return mask.intervals if isinstance(mask, Condition) else mask


def grid_of(mask: Mask) -> GridWindow | None:
    """Return the window in a grid that holds all pairs of ``mask``, and whose lines are its layers; or else None."""
    intervals = intervals_of(mask)
    return intervals if isinstance(intervals, GridWindow) else None


def windows_in(mask: Mask) -> list[GridWindow]:
    """Return the windows in a grid that ``mask`` is made of."""
    parts = [intervals_of(mask)]
    if isinstance(mask, Condition):
        parts += [part for _, part, *_ in nodes_of(mask.node, "within")]
    return [part for part in parts if isinstance(part, GridWindow)]


def as_mask(given: Any) -> Mask:
    """Return the mask of a function, an array or the name of a dataset. Raises ArgumentError for other things."""
    if isinstance(given, Mask):
        return given
    if _is_array(given):
        return Condition(("array", GivenArray(given)))
    if callable(given):
        return Condition(trace_condition(given))
    found = repr(given) if isinstance(given, (str, int, float)) else type_phrase(given)
    expected = "a mask, such as causal(), a boolean array, or a dataset, such as file.h5:/mask"
    raise ArgumentError("mask", found, expected, "Leave it out to see all keys.")


def _is_array(given: Any) -> bool:
    """Whether ``given`` is an array, or names a file, a dataset or a pattern of files."""
    if isinstance(given, str):
        return ":" in given or os.path.exists(given) or any(wildcard in given for wildcard in "*?[")
    if isinstance(given, (list, tuple)):
        return True
    protocols = ("shape", "__dlpack__", "__array_interface__", "__cuda_array_interface__", "__fspath__")
    return any(hasattr(type(given), name) or hasattr(given, name) for name in protocols)


def tree_of(mask: Mask) -> Node:
    """Return the tree that holds for exactly the pairs of ``mask``."""
    if isinstance(mask, Condition):
        return mask.node if mask.intervals == _FULL else ("and", tree_of(mask.intervals), mask.node)
    batch = "batch" if mask.by_batch else 0.0
    head = "head" if mask.by_head else 0.0
    return "within", mask, "query", "key", batch, head


def joined_by(operation: str, nodes: list[Node]) -> Node:
    """Return the tree that joins ``nodes`` by "and" or "or"."""
    return reduce(lambda a, b: (operation, a, b), nodes)


def parts_of(operation: str, node: Node) -> list[Node]:
    """Return the parts that ``operation``, "and" or "or", joins in ``node``."""
    if isinstance(node, tuple) and node[0] == operation:
        return [part for side in node[1:] for part in parts_of(operation, side)]
    return [node]


def combined(operation: str, one: Mask, other: Any) -> Mask:
    """Return the intersection ("and") or the union ("or") of two masks."""
    other = as_mask(other)
    intervals, is_exact = algebra.combined(operation, intervals_of(one), intervals_of(other))
    if operation == "and" and is_exact:
        intervals = with_factors(intervals, intervals_of(one), intervals_of(other))
    nodes = [mask.node for mask in (one, other) if isinstance(mask, Condition)]
    if operation == "and" and isinstance(intervals, GridWindow):
        # The tree tests the other intervals, but never the edges of the grid that is computed.
        rest = [each for each in map(intervals_of, (one, other)) if each not in (intervals, _FULL)]
        nodes += map(tree_of, rest)
    elif not is_exact or (nodes and operation == "or"):
        # The combined intervals show too many pairs, so the tree must also test the intervals of each operand.
        nodes = [tree_of(one), tree_of(other)]
    mask = Condition(joined_by(operation, nodes), intervals) if nodes else intervals
    if operation == "and" and not isinstance(mask, Causal):
        offsets = _smaller_of_each(causal_offsets(one), causal_offsets(other))
        if offsets:
            mask = copy.copy(mask)  # it may be one of the operands
            vars(mask)["_causal_offsets"] = offsets
    lengths = _combined_lengths(operation, attached_query_lengths(one), attached_query_lengths(other))
    return mask if lengths == attached_query_lengths(mask) else with_query_lengths(mask, lengths)


def _combined_lengths(operation: str, first: tuple[int, ...], second: tuple[int, ...]) -> tuple[int, ...]:
    """Return the lengths of the queries of an intersection or a union, from those of its operands."""
    if operation == "and":
        return _smaller_of_each(first, second)
    return tuple(np.maximum(first, second).tolist()) if first and second else ()


def with_query_lengths(mask: Mask, lengths: tuple[int, ...]) -> Mask:
    """Return ``mask`` with a note of where the padding of its queries begins, which its intervals do not tell."""
    mask = copy.copy(mask)  # it may be shared
    vars(mask)["_query_lengths"] = lengths
    return mask


def attached_query_lengths(mask: Mask) -> tuple[int, ...]:
    """Return the lengths of ``with_query_lengths``; () for other masks."""
    return tuple(vars(mask).get("_query_lengths", ()))


def _smaller_of_each(first: tuple[int, ...], second: tuple[int, ...]) -> tuple[int, ...]:
    """Return the causal offsets or the lengths of an intersection, from those of its operands."""
    if first and second:
        return tuple(np.minimum(first, second).tolist())
    return first or second


def causal_offsets(mask: Mask) -> tuple[int, ...]:
    """Return the offsets of a causal mask, or of an intersection with one; () for other masks.

    There is one offset, or one for each batch entry. An offset gives the position of the queries, even if its diagonal
    hides no key. The record of a mask stores only its pairs, not these offsets.
    """
    if isinstance(mask, EntryBands):  # answer without making the mask of each entry
        if mask.call.function is Causal:
            return tuple(mask.call.arguments[0])
        if "_causal_offsets" in vars(mask) or not mask.may_be_causal:
            return tuple(vars(mask).get("_causal_offsets", ()))
    if isinstance(mask, EntryLayers):  # its entries fit one number of tokens, so none is a ``Causal``
        return tuple(vars(mask).get("_causal_offsets", ()))
    masks = [row[0] for row in mask.masks] if isinstance(mask, HeadMasks) and not mask.by_head else [mask]
    offsets = tuple(entry.offset for entry in masks if isinstance(entry, Causal))
    return offsets if len(offsets) == len(masks) else vars(mask).get("_causal_offsets", ())


def transposed(mask: Mask) -> Mask:
    """Return the transpose of a mask of intervals."""
    intervals, is_exact = algebra.transposed(mask)
    return intervals if is_exact else Condition(substituted(tree_of(mask), TRANSPOSED), intervals)


def inverted(mask: Mask) -> Mask:
    """Return the mask of the pairs that ``mask`` hides. Its intervals are found later, for the sizes of a call."""
    return Condition(("not", tree_of(mask)))


Mask.operators = Operators(as_mask, combined, inverted, transposed)
