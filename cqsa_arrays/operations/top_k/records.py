"""The memory that the compiled search reads and keeps."""

from __future__ import annotations

from ...kernels.cpu.emitter import Emitter
from ...kernels.cpu.records import Call, Item, Panel, Strided
from ...system.ir_builder import POINTER, Field, Value
from .candidates import Entries, decode
from .sizes import ROW_BYTES


class SearchCall(Call):
    """A call that updates the state ``scores`` and ``indices``."""

    scores, indices, count, capacity = Field(Strided), Field(Strided), Field(), Field()
    # The keys are visited in ``segments``, a power of 2, at an odd step. If an item has only some of them, other items
    # have the same rows, and a ``mutex`` guards the state.
    segments, segment_step, item_segments, mutex = Field(), Field(), Field(), Field(POINTER)
    coordinate_factors = Field(POINTER)  # for ``pairs``: the scale, or those of a distance
    key_indices = Field(Strided)  # int32 (batch, key heads, keys), if the keys are sorted: the caller's index of each


class Rows:
    """What the rows of a panel keep: panel arrays of ``ROW_BYTES`` after the queries, and their candidates.

    The floor of a row is the entry that a key must beat. It precedes the candidates, and is also kept decoded.
    ``terms`` and their ``errors`` are those of ``screen``.
    """

    def __init__(self, e: Emitter, call: SearchCall, item: Item, panel: Panel, lists: Value, bits: int) -> None:
        self._e, self._bits, self._list_bytes = e, bits, (call.capacity + 1) * (bits // 8)
        self._lists = lists + (panel.first_row - item.first_row) * self._list_bytes
        first = e.at(panel.queries, call.head_dim)
        self.floor_scores, self.floor_indices, self.sizes, self.terms, self.errors = (
            first + at * e.tile.rows for at in range(0, ROW_BYTES, 8)
        )

    def candidates(self, row: Value) -> Entries:
        return Entries(self._lists + row * self._list_bytes + self._bits // 8, self._bits)

    def set_floor(self, row: Value, entry: Value) -> None:
        self.candidates(row)[-1], (score, index) = entry, decode(self._e, entry)
        (self.floor_scores + row * self._e.itemsize).store(score)
        (self.floor_indices + row * 8).store(index)
