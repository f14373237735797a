"""Emits the addresses of a work item's rows, which may belong to several heads.

A call may *fold* the query heads that share a key head. An item then numbers their rows consecutively, head after head,
so that one panel and one pass over the keys serve them all. Row r of an item is row ``r % call.rows`` of the head
``item.head + r // call.rows``. Nothing is copied for this, and the arrays may have any strides.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from ....system.ir_builder import POINTER, Field, Record, Value
from .emitter import Emitter
from .records import Item, KernelCall, Panel, Strided


class Place(NamedTuple):
    """A query head, and a row within that head."""

    head: Value
    row: Value


class Run(NamedTuple):
    """The rows ``start`` to ``stop`` of a panel, which belong to one ``head``. The first is the query ``token``."""

    head: Value
    token: Value
    start: Value
    stop: Value


class Rows(Record):
    """``count`` rows of an array, ``stride`` bytes apart.

    If ``gap`` is not 0, each further head begins that many bytes later than the stride says. A head then has
    ``head_rows`` rows, of which the first head has ``skipped_rows`` before ``first``.
    """

    first = Field(POINTER)
    stride = Field()
    count = Field()
    gap = Field()
    head_rows = Field()
    skipped_rows = Field()

    @property
    def are_one_row(self) -> Value:
        """Whether the array is broadcast along all these rows."""
        return (self.stride == 0) & (self.gap == 0)

    def at(self, e: Emitter, index: Value) -> Value:
        """Emit a pointer to a row."""
        pointer = e.variable(self.first + index * self.stride)
        with e.when(self.gap != 0):
            pointer.value += (self.skipped_rows + index) // self.head_rows * self.gap
        return pointer.value


def evenly_spaced(e: Emitter, first: Value, stride: Value, count: Value) -> Rows:
    """Emit the record of rows that are all ``stride`` bytes apart."""
    rows = Rows.on_stack(e)
    rows.first = first
    rows.stride = stride
    rows.count = count
    rows.gap = 0
    return rows


def place_of(e: Emitter, call: KernelCall, item: Item, row: Value) -> Place:
    """Emit the place of an item's ``row``."""
    earlier_heads = e.variable(0)
    with e.when(call.folded_heads > 1):  # other calls save the division
        earlier_heads.value = row // call.rows
    return Place(item.head + earlier_heads.value, row - earlier_heads.value * call.rows)


def row_of(e: Emitter, call: KernelCall, item: Item, array: Strided, row: Value) -> Value:
    """Emit a pointer to an item's ``row`` of an input."""
    return array.row(item.batch, *place_of(e, call, item, row))


def rows_of(
    e: Emitter, call: KernelCall, item: Item, array: Strided, row: Value, count: Value, batch: Value | None = None
) -> Rows:
    """Emit the record of ``count`` rows of an item, from ``row`` on. A ``batch`` replaces that of the item."""
    place = place_of(e, call, item, row)
    first = array.row(item.batch if batch is None else batch, *place)
    rows = evenly_spaced(e, first, array.row_stride, count)
    with e.when(call.folded_heads > 1):
        rows.stride = e.where(call.rows == 1, array.head_stride, array.row_stride)
        rows.gap = array.head_stride - call.rows * rows.stride
        rows.head_rows = call.rows
        rows.skipped_rows = place.row
    return rows


def blended(e: Emitter, lanes: Value, new: Value, old: Value) -> Value:
    """Emit a vector that is ``new`` in these ``lanes`` and ``old`` in the others, to be stored where ``old`` was."""
    # Without the addition of 0, LLVM makes this a masked store, which is slow on AMD processors.
    return e.where(lanes, new, old + 0)


def vector_rows(e: Emitter, call: KernelCall, item: Item, array: Strided, panel: Panel, v: Value) -> Rows:
    """Emit the record of a panel's rows of an input, from its vector ``v`` on."""
    return rows_of(e, call, item, array, panel.first_row + v * e.lanes, panel.rows - v * e.lanes)


def token_range(e: Emitter, call: KernelCall, row: Value, count: Value) -> tuple[Value, Value]:
    """Emit a range of query tokens that holds ``count`` rows from ``row`` on. With folded heads, it has all tokens."""
    is_folded = call.folded_heads > 1
    start = call.query_start + e.where(is_folded, 0, row)
    return start, start + e.where(is_folded, call.rows, count)


@contextmanager
def runs(e: Emitter, call: KernelCall, item: Item, panel: Panel, *, by_head: bool = True) -> Iterator[Run]:
    """Emit a loop over the heads of a panel, and yield the rows of each.

    Code that uses neither heads nor tokens need not go ``by_head``, and then gets all rows at once.
    """
    first = place_of(e, call, item, panel.first_row)
    if not by_head:
        yield Run(first.head, call.query_start + first.row, e.value(0), panel.rows)
        return
    head = e.variable(first.head)
    row = e.variable(first.row)
    start = e.variable(0)
    with e.repeat(lambda: start.value < panel.rows):
        stop = e.minimum(start.value + call.rows - row.value, panel.rows)
        yield Run(head.value, call.query_start + row.value, start.value, stop)
        head.value += 1
        row.value = 0
        start.value = stop


@contextmanager
def vectors_of(e: Emitter, run: Run, panel: Panel) -> Iterator[tuple[Value, Value]]:
    """Emit a loop over the vectors that hold a ``run``. Yield each with a mask of the run's lanes.

    The last run of a panel also gets the spare lanes after it.
    """
    stop = e.where(run.stop == panel.rows, e.tile.rows, run.stop)
    with e.loop((run.stop + (e.lanes - 1)) // e.lanes, start=run.start // e.lanes) as v:
        yield v, e.below(stop - v * e.lanes) & ~e.below(run.start - v * e.lanes)
